"""Fixtures that run each test in this directory on every installed executor."""

from collections.abc import AsyncIterator
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.contract_testing.devchain import asking
from tests.contract_testing.devchain.asking import Asker, dev_chain
from tests.contract_testing.devchain.door import Door

MODULES = {"native": "chandlery_native", "pyevm": "eth"}


@pytest.fixture(params=MODULES, autouse=True)
def executor(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """Select the executor for this run of the test."""
    kind: str = request.param
    if find_spec(MODULES[kind]) is None:
        pytest.skip(f"the {kind} executor is not installed")
    monkeypatch.setattr(asking, "EXECUTOR", [kind])
    return kind


@pytest.fixture
def caches(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Redirect the fork cache to a temporary directory."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    return tmp_path


@pytest.fixture
async def origin(caches: Path) -> AsyncIterator[Asker]:
    """Yield a chain to fork from."""
    async with dev_chain() as ask:
        yield ask


@pytest.fixture
async def door(origin: Asker) -> AsyncIterator[Door]:
    """Yield a proxy for the origin chain that counts requests and injects faults."""
    made = Door(origin)
    await made.open()
    yield made
    await made.close()
