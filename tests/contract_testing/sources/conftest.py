"""Use one executor here, because compiler output does not depend on the executor."""

import shutil

import pytest


@pytest.fixture(autouse=True)
def executor() -> str:
    """Return the default of `asking.EXECUTOR`."""
    return "pyevm"


@pytest.fixture
def no_compilers(tmp_path_factory, monkeypatch):
    """Hide this machine's compilers and caches. Return the only folder on PATH."""
    home = tmp_path_factory.mktemp("home")
    for name in ("git", "sh"):
        if found := shutil.which(name):
            (home / name).symlink_to(found)
    for variable in ("HOME", "PATH", "XDG_CACHE_HOME"):
        monkeypatch.setenv(variable, str(home))
    return home
