"""A chain with an empty project, into which a test writes its contracts."""

import pytest

from chandlery.testing import DevChain
from tests.node.testing.handmade import write_artifact


@pytest.fixture
def project_chain(request, tmp_path, monkeypatch):
    """Parametrize it indirectly for other settings."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / ".cache"))
    with DevChain(tmp_path, **getattr(request, "param", {})) as chain:
        yield chain


@pytest.fixture
def make(project_chain, tmp_path):
    """`make(runtime, *abi)` deploys hand-written code."""
    names = (f"Made{number}" for number in range(100))

    def deploy(runtime, *abi):
        write_artifact(tmp_path, name := next(names), abi, runtime)
        return project_chain.deploy(name)

    return deploy
