from pathlib import Path

import pytest

from chandlery.node.compiled import loading


@pytest.fixture
def place(monkeypatch: pytest.MonkeyPatch) -> Path:
    """What was compiled of today's sources; processes that are started may use it."""
    monkeypatch.delenv(loading.SWITCH, raising=False)
    found = loading.place_of(loading.sources())
    if not found.is_dir():
        pytest.skip("the node is not compiled")
    return found
