from pathlib import Path

import pytest

from chandlery.node.compiled import loading


@pytest.fixture
def place(monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the build directory of the current sources, and let subprocesses
    use it.
    """
    monkeypatch.delenv(loading.FORCE_INTERPRETED_ENV_VAR, raising=False)
    found = loading.get_build_directory(loading.read_build_sources())
    if not found.is_dir():
        pytest.skip("the node is not compiled")
    return found
