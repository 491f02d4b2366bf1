"""Fixtures for topologies with real servers, shared by tests that do not break them."""

from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from chandlery.central_baseline import daemon
from chandlery.central_baseline.config import Layout, Settings
from chandlery.common.processes.supervisor import leftovers
from tests.central_baseline.client import Client, UpRung, client_of

UP_TIMEOUT_S = 90


def up(folder: Path, rung: str, servers: int | None = None) -> UpRung:
    """Start a topology in the directory."""
    daemon.up(Settings(rung, folder, servers=servers), UP_TIMEOUT_S)
    return UpRung(rung, folder)


@pytest.fixture(scope="package")
def database_rung(tmp_path_factory: pytest.TempPathFactory) -> Iterator[UpRung]:
    """Yield the `database` topology. Tests may add orders but must undo
    other changes.
    """
    folder = tmp_path_factory.mktemp("database")
    yield up(folder, "database")
    daemon.down(folder)


@pytest.fixture(scope="package")
def whole_rung(tmp_path_factory: pytest.TempPathFactory) -> Iterator[UpRung]:
    """Yield the `cdn` topology, which has every component. Tests restart what they
    kill.
    """
    folder = tmp_path_factory.mktemp("cdn")
    yield up(folder, "cdn")
    daemon.down(folder)
    assert leftovers(folder) == []
    assert not Layout(folder).control.exists()


@pytest.fixture
async def shop(database_rung: UpRung) -> AsyncIterator[Client]:
    """Yield a client for the shared topology."""
    async with client_of(database_rung) as client:
        yield client
