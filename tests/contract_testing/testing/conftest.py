"""A fixture for a dev chain with an empty project, to which tests add contracts."""

import pytest

from chandlery.testing import DevChain
from tests.contract_testing.testing.handmade import write_artifact


@pytest.fixture
def project_chain(request, tmp_path, monkeypatch):
    """Yield the chain. Use indirect parametrization to change its settings."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / ".cache"))
    with DevChain(tmp_path, **getattr(request, "param", {})) as chain:
        yield chain


@pytest.fixture
def make(project_chain, tmp_path):
    """Return a function `make(runtime, *abi)` that deploys raw bytecode."""
    names = (f"Made{number}" for number in range(100))

    def deploy(runtime, *abi):
        write_artifact(tmp_path, name := next(names), abi, runtime)
        return project_chain.deploy(name)

    return deploy
