"""Shared fixtures for the transport tests."""

import logging
from collections.abc import Iterator

import pytest

from tests.node.transport.loopback import LogWatch


@pytest.fixture
def logged() -> Iterator[LogWatch]:
    """Capture the transport's log."""
    logger = logging.getLogger("chandlery.node.transport")
    watch = LogWatch()
    level = logger.level
    logger.addHandler(watch)
    logger.setLevel(logging.INFO)
    yield watch
    logger.removeHandler(watch)
    logger.setLevel(level)
