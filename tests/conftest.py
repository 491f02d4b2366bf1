"""Settings that all tests share: Hypothesis profiles, tiers, scheduling and clean-up.

Every run tries the same Hypothesis examples, so that only a change can make it fail.
`make fresh` and the long tests look for new examples. Examples have no deadline,
because their duration depends on the machine.

Under pytest-xdist, one worker runs a whole file, or all files that share a running
network, database or browser. The longest groups start first.

Tests that need the Vyper compiler are skipped until `make programs` has installed it.
"""

import asyncio
import gc
import os
from collections.abc import Generator
from typing import TYPE_CHECKING, Any

import pytest
from hypothesis import settings

import tests.closed_port  # noqa: F401 - before the workers, which share its port
from tests.programs import lacking, require
from tests.session import (
    MUST_RUN,
    end_leftovers,
    hear_as_in_a_terminal,
    hide_certificate_authorities,
    provide_server_programs,
    untried,
)
from tests.tiers import assign_tiers

if TYPE_CHECKING:
    from xdist.scheduler import LoadScopeScheduling

hear_as_in_a_terminal()
hide_certificate_authorities()

settings.register_profile("fresh", deadline=None, print_blob=True)
settings.register_profile("same", deadline=None, derandomize=True)
settings.load_profile("same")

# In debug mode, a loop rejects calls from other threads. These patches keep that check
# but stop futures and callbacks from recording their creation stack, which took a third
# of the CPU time. Coroutines record one frame instead of ten.
asyncio.BaseEventLoop.get_debug = lambda loop: False  # type: ignore[method-assign]
asyncio.constants.DEBUG_STACK_DEPTH = 1  # type: ignore[attr-defined]

CENTRAL = "tests/central_baseline/"
SHARING = (
    ("tests/node/network/",),
    (
        "tests/shop_contract/storefront/",
        "tests/node/rpc/explorer/",
        "tests/bench/report/test_chart_rendering.py",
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
"""Groups of tests that share running resources (validators, a browser, the `cdn` and
`database` topologies), slowest first.
"""
LONG = (
    *(part for shared in SHARING for part in shared),
    # These mostly wait, and so leave the CPU to the browser and the validators above.
    "tests/bench/test_peak.py",
    "tests/bench/test_campaign.py",
    "tests/node/compiled/",
    CENTRAL + "test_",
    "tests/contract_testing/testing/",
    "tests/clients/",
    "tests/bench/cluster/",
    "tests/test_installation.py",
    "tests/manual/",
    "tests/node/networks/test_running.py",
)
"""Paths of slow tests, in the order in which they are started."""


def group_of(nodeid: str) -> str:
    """Return the test's scheduling group: its file, or the group that
    shares resources.
    """
    for shared in SHARING:
        if nodeid.startswith(shared):
            return shared[0]
    return nodeid.split("::", 1)[0]


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Pause the garbage collector, which would rescan the growing list of tests."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


@pytest.hookimpl(tryfirst=True)  # `-m` must see the markers.
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Assign tiers, and start long tests first so that no worker is left with one."""
    assign_tiers(items)

    def rank(item: pytest.Item) -> int:
        starts = [item.nodeid.startswith(part) for part in LONG]
        return starts.index(True) if True in starts else len(LONG)

    items.sort(key=rank)


def pytest_collection_finish(session: pytest.Session) -> None:
    """Exclude imported objects from garbage collection, reset the umask, and provide
    the centralized shop's servers if a selected test may need them.

    Importing Patroni sets the umask to 077, which would hide code that fails to make
    its files private.
    """
    gc.freeze()
    os.umask(0o022)
    if not all(
        item.nodeid.startswith(("tests/node/", "tests/deployment/"))
        or item.get_closest_marker("lint")
        for item in session.items
    ):
        provide_server_programs()


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(
    config: pytest.Config, log: Any
) -> "LoadScopeScheduling":
    """Return a scheduler that distributes groups in collection order."""
    from xdist.scheduler import LoadScopeScheduling

    class Groups(LoadScopeScheduling):
        def _split_scope(self, nodeid: str) -> str:
            return group_of(nodeid)

    config.option.loadscopereorder = False
    return Groups(config, log)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_sessionfinish(session: pytest.Session) -> Generator[None]:
    """Print a summary of the skipped tests after pytest's last line."""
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
    """Stop leftover processes, since workers get only a few seconds after Ctrl-C."""
    folders = getattr(config, "_tmp_path_factory", None)
    if folders is not None and not hasattr(config, "workerinput"):
        end_leftovers(folders.getbasetemp())


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item: pytest.Item) -> Generator[None]:
    """Skip a test that lacks a program before any of its fixtures starts."""
    for marker in item.iter_markers("needs"):
        require(*marker.args)
    if "chromium" in getattr(item, "fixturenames", ()):
        require("chromium")
    return (yield from pytest_runtest_call())


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None]:
    """Skip a test that imports the Vyper compiler where there is none."""
    try:
        return (yield)
    except ModuleNotFoundError as error:
        if error.name != "vyper":
            raise
        lacking("the Vyper compiler")
