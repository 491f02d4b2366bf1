"""Fixtures for running a supervisor inside the test process."""

from tests.common.processes.conftest import meter, processes

__all__ = ["meter", "processes"]
