"""Fixtures for running a supervisor inside the test process."""

from collections.abc import AsyncIterator

import pytest

from chandlery.common.processes.children import ProcessManager
from chandlery.common.processes.meter import ResourceMeter


@pytest.fixture
def meter() -> ResourceMeter:
    return ResourceMeter()


@pytest.fixture
async def processes(meter: ResourceMeter) -> AsyncIterator[ProcessManager]:
    with ProcessManager(meter.on_process_exit) as found:
        yield found
