"""Use one executor here, because compiler output does not depend on the executor."""

import pytest


@pytest.fixture(autouse=True)
def executor() -> str:
    """Return the default of `asking.EXECUTOR`."""
    return "pyevm"
