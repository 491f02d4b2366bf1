"""What all tests share: examples of Hypothesis, who runs what, and that nothing stays.

Every run tries the same examples, so that a change is judged by what it changed. `make
fresh` and the long tests look for new ones. There are no deadlines: how long an example
takes depends on the machine.

Under pytest-xdist a file stays with one worker, and so do the files of a folder that
share a running network, database or browser. Those that take longest begin.

Python 3.14 and newer have no Vyper compiler; what compiles contracts is skipped there.
"""

import asyncio
import gc
import os
from collections.abc import Generator
from typing import TYPE_CHECKING, Any

import pytest
from hypothesis import settings

import tests.closed_port  # noqa: F401 - before the workers, which share its port
from tests.session import MUST_RUN, end_leftovers, hear_as_in_a_terminal, untried

if TYPE_CHECKING:
    from xdist.scheduler import LoadScopeScheduling

hear_as_in_a_terminal()

settings.register_profile("fresh", deadline=None, print_blob=True)
settings.register_profile("same", deadline=None, derandomize=True)
settings.load_profile("same")

# In debug mode a loop refuses calls from another thread. Each future and callback would
# also remember where it was made, if `get_debug` said so: a third of all computing. A
# coroutine remembers one line of ten.
asyncio.BaseEventLoop.get_debug = lambda loop: False  # type: ignore[method-assign]
asyncio.constants.DEBUG_STACK_DEPTH = 1  # type: ignore[attr-defined]

# No test asks a public server. Every process that can speak HTTP reads all authorities
# when it starts: a tenth of what it costs to start a node.
os.environ["SSL_CERT_FILE"] = os.environ["SSL_CERT_DIR"] = os.devnull

CENTRAL = "tests/central_baseline/"
SHARING = (
    ("tests/node/network/",),
    (
        "tests/shop_contract/storefront/",
        "tests/node/rpc/explorer/",
        "tests/bench/report/test_drawings.py",
    ),
    (
        CENTRAL + "test_replicated.py",
        CENTRAL + "test_cdn.py",
        CENTRAL + "test_cache_saves.py",
        CENTRAL + "test_last_candles.py",
        CENTRAL + "cli/test_maintenance.py",
        CENTRAL + "web/routes/",
        CENTRAL + "db/",
    ),
)
"""Tests that share what was started (validators, a browser, the rungs `cdn` and
`database`), those that take longest first."""
LONG = (
    *(part for shared in SHARING for part in shared),
    "tests/node/compiled/",
    CENTRAL + "test_",
    "tests/node/testing/",
    "tests/clients/",
)
"""Where single files take long, after each other."""


def group_of(nodeid: str) -> str:
    """What one worker runs as a whole: a file, or all that share."""
    for shared in SHARING:
        if nodeid.startswith(shared):
            return shared[0]
    return nodeid.split("::", 1)[0]


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Have the long ones begin, so that no worker ends alone with one of them."""

    def rank(item: pytest.Item) -> int:
        starts = [item.nodeid.startswith(part) for part in LONG]
        return starts.index(True) if True in starts else len(LONG)

    items.sort(key=rank)


def pytest_collection_finish() -> None:
    """What has been imported stays: nobody looks for garbage in it again.

    Importing Patroni sets the umask to 077, under which every file is private whether
    or not the code sees to it.
    """
    gc.freeze()
    os.umask(0o022)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(
    config: pytest.Config, log: Any
) -> "LoadScopeScheduling":
    """Distribute groups in the order of the tests."""
    from xdist.scheduler import LoadScopeScheduling

    class Groups(LoadScopeScheduling):
        def _split_scope(self, nodeid: str) -> str:
            return group_of(nodeid)

    config.option.loadscopereorder = False
    return Groups(config, log)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_sessionfinish(session: pytest.Session) -> Generator[None]:
    """After pytest's last line, say what was not tried."""
    yield
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    if reporter is None or hasattr(session.config, "workerinput"):
        return
    skipped = reporter.stats.get("skipped", ())
    line, is_mendable = untried(report.longrepr[2] for report in skipped)
    if line:
        reporter.write_line(line)
    if is_mendable and os.environ.get(MUST_RUN) and session.exitstatus == 0:
        session.exitstatus = pytest.ExitCode.TESTS_FAILED


@pytest.hookimpl(trylast=True)
def pytest_unconfigure(config: pytest.Config) -> None:
    """End what is left running: after Ctrl-C workers have a few seconds."""
    folders = getattr(config, "_tmp_path_factory", None)
    if folders is not None and not hasattr(config, "workerinput"):
        end_leftovers(folders.getbasetemp())


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup() -> Generator[None]:
    """Skip a test that needed the compiler, itself or in a fixture."""
    try:
        return (yield)
    except ModuleNotFoundError as error:
        if error.name != "vyper":
            raise
        pytest.skip("there is no Vyper compiler for this Python")


pytest_runtest_call = pytest_runtest_setup
