"""What compilers write is the same for both executors: one is enough here."""

import pytest


@pytest.fixture(autouse=True)
def executor() -> str:
    """That of `asking.EXECUTOR` by itself."""
    return "pyevm"
