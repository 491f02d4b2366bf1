"""Tests that every released name can still be imported from its original module.

`released_names.txt` lists one module per line with its public names from all releases.
A name may leave the list only if its feature is gone and no document, message or
example ever showed it. Its rows in `former.txt` leave with it.
"""

import re
from contextlib import nullcontext
from functools import cache
from importlib import import_module
from inspect import getsource, signature
from pathlib import Path
from pkgutil import resolve_name
from typing import get_args

import pytest

from chandlery.bench.errors import BenchFieldReader
from chandlery.bench.running import session as sessions
from chandlery.bench.workload.scenario import ArrivalRatePoint
from chandlery.common.former import RENAME_TABLE_PATH, to_installed_path
from chandlery.released import TODAY

SIGNATURES = Path(__file__).with_name("released_signatures.txt")
ROWS = RENAME_TABLE_PATH.read_text().splitlines()
RELEASED = Path(__file__).with_name("released_names.txt").read_text().splitlines()
source = cache(getsource)
SUCCESSORS = {
    "bench.report.markup:Cell": "bench.results.document:ReportCell",
    "bench.adapters.names:TIMEOUT_S": "common.dns:QUERY_TIMEOUT_S",
    "bench.trial.giveup:LOOK_S": "bench.running.trial:SLO_CHECK_INTERVAL_S",
    "bench.run.early_stop:LOOK_S": "bench.running.trial:SLO_CHECK_INTERVAL_S",
    "bench.faults.stage:START_DELAY_S": "bench.running.session:LOAD_START_DELAY_S",
    "bench.run.testbed:START_DELAY_S": "bench.running.session:LOAD_START_DELAY_S",
    "central_baseline.operating:POLL_S": (
        "central_baseline.operations:DATABASE_POLL_INTERVAL_S"
    ),
    "central_baseline.cli.maintenance:POLL_S": (
        "central_baseline.operations:DATABASE_POLL_INTERVAL_S"
    ),
    "central_baseline.copying:ELECTION_S": (
        "central_baseline.operations:PG_DUMP_RETRY_TIMEOUT_S"
    ),
    "node.rpc.connections.answers:MAX_HELD_BYTES": (
        "node.rpc.gate:MAX_UNREAD_RESPONSE_BYTES"
    ),
    "node.rpc.connections.bodies:MAX_HELD_BYTES": (
        "node.rpc.gate:MAX_IN_FLIGHT_REQUEST_BYTES"
    ),
    "node.rpc.methods.repeated_calls:MAX_BYTES": "node.rpc.cache:MAX_CACHE_BYTES",
    "node.storage.lookups:SCHEMA": "node.storage.block_store:TRANSACTION_INDEX_SCHEMA",
}
"""Names whose spelling is now used for something else."""


def resolve_if_built(name):
    """Return None for what needs the native executor if that is missing. CI always
    builds it.
    """
    try:
        return resolve_name(name)
    except ModuleNotFoundError as error:
        if error.name == "chandlery_native" and "native" in name:
            return None
        raise


def missing_from_star_import(path, names):
    imported = {}
    exec(f"from {path} import *", imported)
    defined = vars(import_module(path))
    # A module's own `__all__` may leave out what the module itself defines.
    excluded = defined if "__all__" in defined else ()
    return [
        f"{path}.* lacks {name}"
        for name in names
        if name not in imported and name not in excluded
    ]


@pytest.mark.parametrize("room", TODAY)
def test_symbols_of_earlier_releases_still_import_from_their_original_modules(
    room: str,
) -> None:
    missing, different = [], []
    for line in RELEASED:
        path, *names = line.split()
        if path.split(".")[0] == room:
            if (module := resolve_if_built(f"{path}:")) is None:
                continue
            missing += [f"{path}.{name}" for name in names if not hasattr(module, name)]
            for spelling in (path, to_installed_path(path)):
                missing += missing_from_star_import(spelling, names)
            prefixed = import_module(to_installed_path(path))
            different += [
                f"{to_installed_path(path)}.{name}"
                for name in names
                if getattr(prefixed, name, ...) is not getattr(module, name, ...)
            ]
    assert not missing
    assert not different


@pytest.mark.parametrize("prefix", ["", "chandlery."])
@pytest.mark.parametrize(("old", "successor"), SUCCESSORS.items())
def test_name_with_an_unrelated_namesake_resolves_to_its_successor(
    prefix, old, successor
):
    assert resolve_name(prefix + old) is resolve_name(f"chandlery.{successor}")


@pytest.mark.parametrize("prefix", ["", "chandlery."])
def test_names_without_a_successor_keep_their_released_behaviour(prefix):
    def find(name):
        return resolve_name(prefix + name)

    assert find("bench.trial.source:START_DELAY_S") == 0.5
    assert find("bench.load.source:START_DELAY_S") == 0.5
    assert find("bench.report.failures:HEADER")[1] == "unserved"
    assert find("bench.report.setting:HEADER")[1] == "cores it may use"
    assert get_args(find("bench.clients.copies:Ask"))[0] == []
    assert find("central_baseline.web.bodies:WHOLE").fullmatch("-1")
    assert not find("central_baseline.web.bodies:AMOUNT").fullmatch("-1")
    assert find("node.networks.gateway.backend:KNOWN_ALREADY")[0] == "already known"
    markup = import_module(f"{prefix}bench.report.markup")
    assert "1 &lt; 2" in markup.table(["a"], [[markup.Cell("1 < 2", sort=1)]])
    assert "<tbody></tbody>" in markup.table(["a"], [])
    fields = BenchFieldReader({"sessions_per_s": 3}, "arrivals")
    for path in ("bench.scenario.tables", "bench.workload.scenario_tables"):
        assert find(f"{path}:arrivals_of")(fields, 1) == (ArrivalRatePoint(0, 3),)


@pytest.mark.parametrize(
    "opener", ["bench.faults.stage:open_stage", "bench.run.testbed:open_testbed"]
)
async def test_session_opened_by_a_former_name_has_control_and_injector_objects(
    opener, monkeypatch
):
    session = object.__new__(sessions.SteadyLoadSession)
    session.supervisor, session._injector = "supervisor", "injector"
    assert session.control == session.open_supervisor_client
    monkeypatch.setattr(
        sessions, "open_steady_load_session", lambda *_: nullcontext(session)
    )
    async with resolve_name(opener)(None, print) as testbed:
        assert (testbed.control, testbed.injector) == ("supervisor", "injector")
        assert isinstance(testbed, resolve_name("bench.run.testbed:Testbed"))


def test_rename_table_is_sorted_for_binary_search_and_does_not_grow():
    assert sorted(ROWS) == ROWS
    assert len(ROWS) <= 11_126


def test_documented_functions_still_accept_the_parameters_of_earlier_releases():
    for row in SIGNATURES.read_text().splitlines():
        name, *parameters = row.split()
        function = resolve_name(name)
        current = signature(getattr(function, "__func__", function))
        positional = [one for one in parameters if not one.endswith("=")]
        keywords = {one[:-1]: None for one in parameters if one.endswith("=")}
        assert list(current.parameters)[: len(positional)] == positional, name
        current.bind(*positional, **keywords)


def test_every_alias_of_a_renamed_class_member_resolves_to_an_existing_member():
    missing = []
    for old, new in map(str.split, ROWS):
        if "." in old.partition(":")[2]:
            owner = resolve_if_built(to_installed_path(old.rpartition(".")[0]))
            if owner is None:
                continue
            name = new.rpartition(".")[2]
            # Instance attributes exist only in the source of the class.
            if not hasattr(owner, name) and not re.search(
                rf"\b{name}\b", source(owner)
            ):
                missing.append(old)
    assert not missing


def test_subclass_implements_a_renamed_abstract_method_under_its_former_name():
    from chandlery.node.rpc.chain import Chain

    class ReleasedChain(Chain):
        async def submit(self, raws): ...

    implemented = Chain.__abstractmethods__ - ReleasedChain.__abstractmethods__
    assert implemented == {"submit_transactions"}
