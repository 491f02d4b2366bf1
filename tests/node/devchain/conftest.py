"""Every test of this folder runs on both executors, where they are installed."""

from collections.abc import AsyncIterator
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.node.devchain import asking
from tests.node.devchain.asking import Asker, dev_chain
from tests.node.devchain.door import Door

MODULES = {"native": "chandlery_native", "pyevm": "eth"}


@pytest.fixture(params=MODULES, autouse=True)
def executor(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """The executor of this run of the test."""
    kind: str = request.param
    if find_spec(MODULES[kind]) is None:
        pytest.skip(f"the executor {kind} is not installed")
    monkeypatch.setattr(asking, "EXECUTOR", [kind])
    return kind


@pytest.fixture
def caches(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Where this test's forks keep what they fetched."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    return tmp_path


@pytest.fixture
async def origin(caches: Path) -> AsyncIterator[Asker]:
    """A chain to fork."""
    async with dev_chain() as ask:
        yield ask


@pytest.fixture
async def door(origin: Asker) -> AsyncIterator[Door]:
    """A node of that chain, behind a door that counts and lies on demand."""
    made = Door(origin)
    await made.open()
    yield made
    await made.close()
