"""Fixtures for topologies with real servers, shared by tests that do not break them."""

from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from chandlery.central_baseline import daemon
from chandlery.central_baseline.config import DeploymentSettings, DirectoryLayout
from chandlery.common.processes.supervisor import find_leftover_pids
from tests.central_baseline.client import Client, UpRung, client_of

UP_TIMEOUT_S = 90


def up(folder: Path, rung: str, servers: int | None = None) -> UpRung:
    """Start a topology in the directory."""
    daemon.start_daemon(DeploymentSettings(rung, folder, servers=servers), UP_TIMEOUT_S)
    return UpRung(rung, folder)


@pytest.fixture(scope="package")
def database_rung(tmp_path_factory: pytest.TempPathFactory) -> Iterator[UpRung]:
    """Yield the `database` topology. Tests may add orders but must undo
    other changes.
    """
    folder = tmp_path_factory.mktemp("database")
    yield up(folder, "database")
    daemon.stop_deployment(folder)


@pytest.fixture(scope="package")
def whole_rung(tmp_path_factory: pytest.TempPathFactory) -> Iterator[UpRung]:
    """Yield the `cdn` topology, which has every component. Tests restart what they
    kill.
    """
    folder = tmp_path_factory.mktemp("cdn")
    yield up(folder, "cdn")
    daemon.stop_deployment(folder)
    assert find_leftover_pids(folder) == []
    assert not DirectoryLayout(folder).control_socket.exists()


@pytest.fixture
async def shop(database_rung: UpRung) -> AsyncIterator[Client]:
    """Yield a client for the shared topology."""
    async with client_of(database_rung) as client:
        yield client
