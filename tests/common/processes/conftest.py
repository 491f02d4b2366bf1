"""Fixtures for running a supervisor inside the test process."""

from collections.abc import AsyncIterator

import pytest

from chandlery.common.processes.children import Processes
from chandlery.common.processes.meter import Meter


@pytest.fixture
def meter() -> Meter:
    return Meter()


@pytest.fixture
async def processes(meter: Meter) -> AsyncIterator[Processes]:
    with Processes(meter.on_death) as found:
        yield found
