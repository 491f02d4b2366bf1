"""`chandlery bench spof` finds the single points of failure of a target.

Each kind of fault is injected into each component in turn. The fault is then undone,
and the stored orders are checked. A fault lasts at least `hold_s_min` seconds. It ends
once failover is complete, meaning that every operation works again, or after
`hold_s_max` seconds. `hold_s_max` must exceed the lease of a primary database, because
a new primary is elected only after the lease expires. If the target is not healthy
again before the next fault, it is replaced by a fresh instance.
"""

import argparse
import dataclasses
import json
import sys
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

from chandlery.bench.analysis.orders import check_orders
from chandlery.bench.analysis.spof import (
    SPOF_FILE,
    Cell,
    Matrix,
    Seen,
    Span,
    as_json,
    operation_verdict,
    save,
    seen_of,
    usual_p99s,
    usual_s,
    well_again_s,
    with_loss,
)
from chandlery.bench.analysis.spof import lines as table_of
from chandlery.bench.errors import BenchError, Exit, nearest, within
from chandlery.bench.faults.injector import KINDS, NotRun
from chandlery.bench.progress import Terminal
from chandlery.bench.results.descriptor import PRIMARY
from chandlery.bench.results.folder import folder_for
from chandlery.bench.results.samples import Act, Record
from chandlery.bench.running.session import (
    AGAIN_S,
    BETWEEN_S,
    LOOKS,
    OrderSource,
    SteadyLoad,
    SteadySession,
    run_loop,
    steady_load,
)
from chandlery.bench.targets.spec import (
    TargetSpec,
    components_of,
    parse_local_targets,
    standing,
)
from chandlery.bench.workload.fault_kinds import MACHINE_LOSS
from chandlery.common.installed import how_to_get_extras

if TYPE_CHECKING:
    from chandlery.bench.running.browser import PageVisits

QUIET_S = 4.0  # Seconds of load before the first fault, used to measure normal latency.
STAGE_S_MAX = 1500.0
HOLD_S_MIN, HOLD_S_LONGEST = 5.0, 600.0
FAULTS = (MACHINE_LOSS, "pause", "partition")
# Faults for a whole site: all its machines fail, or it is partitioned from the rest.
FAULTS_OF_SITES = (MACHINE_LOSS, "partition")


def run(arguments: argparse.Namespace) -> int:
    """Run the command. Return 0 on success, 1 if an order was lost or duplicated, and 5
    if a target could not be measured.
    """
    specs = parse_local_targets(tuple(arguments.targets))
    cities = getattr(arguments, "sites", "")
    usual = FAULTS_OF_SITES if cities else FAULTS
    faults = tuple(dict.fromkeys(arguments.fault or usual))
    _check_known("there is no fault", faults, KINDS)
    names = _sites_of(cities, specs)
    for spec in specs:
        known = [*components_of(spec), *names]
        _check_known(f"{spec.name} has no", arguments.component, known)
    within("--hold", arguments.hold, HOLD_S_MIN, HOLD_S_LONGEST)
    is_browser = arguments.shopper == "browser"
    if is_browser:
        if find_spec("selenium") is None:
            raise BenchError(
                f"driving a browser needs selenium: {how_to_get_extras('browser')}"
            )
        from chandlery.bench.running.browser import browser_paths

        browser_paths()
        for spec in specs:
            if spec.kind == "synthetic":
                raise BenchError(f"--shopper browser: {spec.name} has no page")
    folder = folder_for("spof", arguments.into, Path(arguments.out))
    terminal = Terminal()
    plans = [
        SpofPlan(
            spec.text,
            folder / "spof" / spec.name,
            faults,
            tuple(arguments.component or names),
            HOLD_S_MIN,
            arguments.hold,
            browser=is_browser,
            sites=cities,
        )
        for spec in specs
    ]
    matrices = []
    for plan in plans:
        terminal.prefix = f"{plan.target}: "
        matrices.append(run_loop(run_matrix(plan, terminal)))
        save(folder / SPOF_FILE, matrices)
    terminal.prefix = ""
    if arguments.json:
        json.dump([as_json(matrix) for matrix in matrices], sys.stdout, indent=2)
        print()
    else:
        for matrix in matrices:
            print("\n".join(["", *table_of(matrix)]))
        print(f"\nwritten to {(folder / SPOF_FILE).resolve()}")
    if any(cell.has_wrong_orders for m in matrices for cell in m.cells):
        return Exit.CHECK_FAILED
    if any(matrix.missing is not None for matrix in matrices):
        return Exit.INVALID_MEASUREMENT
    return Exit.OK


def _sites_of(cities: str, specs: Sequence[TargetSpec]) -> list[str]:
    """Return the site names in a `--sites` value. Raises BenchError if a target cannot
    span several sites.
    """
    if not cities:
        return []
    from chandlery.bench.workload.sites import sites_of

    standing(sites_of(cities), specs)
    return [site.name for site in sites_of(cities)]


def _check_known(lacking: str, names: Iterable[str], known: Iterable[str]) -> None:
    known = list(known)
    for name in names:
        if name not in known:
            raise BenchError(
                f"{lacking} '{name}'; there are {', '.join(known)}"
                f"{nearest(name, known)}"
            )


@dataclass(frozen=True, slots=True)
class SpofPlan:
    """The faults to test on one target. An empty `components` means all of them."""

    target: str
    folder: Path
    faults: Sequence[str] = FAULTS
    components: Sequence[str] = ()
    hold_s_min: float = 5.0
    hold_s_max: float = 30.0
    sessions_per_s: float = 12.0
    browser: bool = False
    """Whether browser users also visit the storefront."""
    sites: str = ""
    """A comma-separated list of cities for the target and its customers."""


@dataclass(slots=True)
class Shown:
    """Results collected so far from one instance of the target."""

    cells: list[Cell] = field(default_factory=list)
    quiet: list[Span] = field(default_factory=list)
    lost: set[str] = field(default_factory=set)
    duplicated: set[str] = field(default_factory=set)
    visits: "PageVisits | None" = None


async def run_matrix(plan: SpofPlan, terminal: Terminal) -> Matrix:
    """Test every pair of component and fault on one target. If the target cannot be
    measured, the result's `missing` field holds the reason.
    """
    done: list[Cell] = []
    matrix = Matrix(plan.target, "", (), ())
    number = 0
    try:
        is_complete = False
        while not is_complete:
            number += 1
            before = len(done)
            matrix, is_complete = await _one_stage(plan, number, done, terminal)
            if not is_complete:
                terminal.say("did not recover; the next fault gets a fresh target")
            if len(done) == before:
                break
    except (BenchError, OSError) as error:
        terminal.say(f"could not be measured: {error}")
        return dataclasses.replace(matrix, cells=tuple(done), missing=str(error))
    return matrix


async def _one_stage(
    plan: SpofPlan, number: int, done: list[Cell], terminal: Terminal
) -> tuple[Matrix, bool]:
    """Start the target and inject the untested faults, stopping if it fails to recover.

    Return the results so far, and whether all faults have been tested.
    """
    stage_name = f"stage-{number}"
    load = SteadyLoad(
        plan.target,
        plan.folder / stage_name,
        STAGE_S_MAX,
        plan.sessions_per_s,
        plan.faults,
        sites=plan.sites,
    )
    shown = Shown()
    async with AsyncExitStack() as stack:
        session = await stack.enter_async_context(steady_load(load, terminal))
        if await session.well(AGAIN_S) is None:
            raise BenchError("not every operation worked before the first fault")
        if plan.browser:
            from chandlery.bench.running.browser import open_page_visits

            terminal("opening the shop's page")
            opened = open_page_visits(session, load.folder)
            shown.visits = await stack.enter_async_context(opened)
        quiet_s = session.now_s
        await session.wait(QUIET_S)
        shown.quiet.append(Span(quiet_s, session.now_s))
        has_primary = await session.holder(PRIMARY) is not None
        for asked, fault in _todo(plan, session, done, has_primary):
            terminal(f"{fault} {asked}")
            cell = await _one_cell(plan, session, asked, fault, shown)
            shown.cells.append(dataclasses.replace(cell, stage=stage_name))
            if cell.not_run is None and cell.well_again_s is None:
                break
    # Evaluate the faults only after the load has ended, because operations in progress
    # have no record yet.
    usual = usual_p99s(session.records, session.operations, shown.quiet)
    judged = [
        judge(cell, session.records, session.operations, usual) for cell in shown.cells
    ]
    page_usual_s: dict[str, float] = {}
    if shown.visits is not None:
        page_usual_s = usual_s(shown.visits.acts, shown.quiet[0])
        judged = [_with_page(cell, shown.visits.acts, page_usual_s) for cell in judged]
    done += judged
    for cell in judged:
        terminal.say(_line(cell))
    matrix = Matrix(
        plan.target,
        session.descriptor.durability,
        session.operations,
        tuple(done),
        None,
        usual,
        page_usual_s,
    )
    return matrix, not list(_todo(plan, session, done, has_primary))


def _todo(
    plan: SpofPlan, session: SteadySession, done: Sequence[Cell], has_primary: bool
) -> Iterator[tuple[str, str]]:
    """Yield the (component, fault) pairs that have not been tested yet.

    "primary" is tested as an extra entry after the named components. It stands for
    whichever database is the primary at that time, which changes with each failover.
    """
    have = {(cell.asked, cell.fault) for cell in done}
    names = [component.name for component in session.descriptor.components]
    names += [PRIMARY] if has_primary else []
    names += [site.name for site in session.scenario.sites]
    for name in plan.components:
        if name not in names:
            raise BenchError(f"{plan.target} has no '{name}'; it has {names}")
    for name in plan.components or names:
        for fault in plan.faults:
            if (name, fault) not in have:
                yield name, fault


async def _one_cell(
    plan: SpofPlan, session: SteadySession, asked: str, fault: str, shown: Shown
) -> Cell:
    """Inject one fault, undo it, and check for lost or duplicated orders. The effect on
    each operation is added to the result later, by `judge`.
    """
    visits, limits_s = shown.visits, (plan.hold_s_min, plan.hold_s_max)
    until = None if visits is None else visits.succeed
    cell = await break_part(session, asked, fault, limits_s, until)
    if cell.not_run is not None:
        return cell
    lost, duplicated = await new_losses(session, shown)
    seen = None
    if visits is not None:
        seen = Seen({}, 0, *await visits.count_orders(session))
    await session.wait(BETWEEN_S)
    return dataclasses.replace(cell, lost=lost, duplicated=duplicated, seen=seen)


async def break_part(
    session: SteadySession,
    asked: str,
    fault: str,
    limits_s: tuple[float, float],
    until: Callable[[float, float], Awaitable[object]] | None = None,
) -> Cell:
    """Inject a fault, undo it, and wait for the target to recover.

    `asked` is a component name or "primary". `limits_s` holds the fault's minimum and
    maximum duration. Within those limits, the fault is undone as soon as every
    operation works again. The optional callback `until` is awaited before the fault is
    undone. The callback receives the fault's start time and the seconds left of the
    maximum duration.
    """
    holder = await session.holder(PRIMARY)
    component = (holder or asked) if asked == PRIMARY else asked
    roles = {part.name: part.role for part in session.descriptor.components}
    held_role = PRIMARY if holder == component else ""
    cell = Cell(component, roles.get(component, ""), held_role, fault, asked)
    if component == PRIMARY:
        return dataclasses.replace(cell, not_run="nobody was the primary then")
    try:
        begun_s, method = await session.begin(fault, component)
    except NotRun as reason:
        return dataclasses.replace(cell, not_run=str(reason))
    at_least_s, at_most_s = limits_s
    await session.wait(at_least_s)
    if at_most_s > at_least_s:
        session.progress("held until everything works again")
        await session.well(begun_s + at_most_s - session.now_s)
    if until is not None:
        await until(begun_s, max(0.0, begun_s + at_most_s - session.now_s))
    ended_s = await session.end()
    session.progress("undone; waiting until everything works")
    is_well = await session.well(AGAIN_S) is not None
    return dataclasses.replace(
        cell,
        method=method,
        begun_s=begun_s,
        ended_s=ended_s,
        watched_to_s=session.now_s,
        well_again_s=0.0 if is_well else None,
    )


async def new_losses(
    source: OrderSource, shown: Shown
) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the orders that were lost, and those duplicated, since the last call. If
    orders seem lost, the stored orders are read again, because a node may only be
    lagging.
    """
    settled = list(source.records)
    lost, twice = set[str](), set[str]()
    for look in range(LOOKS):
        if look:
            await source.wait(BETWEEN_S)
        verdict = check_orders(settled, (await source.audit()).orders)
        lost = {*verdict.lost, *verdict.altered} - shown.lost
        twice = set(verdict.duplicated) - shown.duplicated
        if not lost:
            break
    shown.lost |= lost
    shown.duplicated |= twice
    return tuple(sorted(lost)), tuple(sorted(twice))


def judge(
    cell: Cell,
    records: Sequence[Record],
    operations: Sequence[str],
    usual: dict[str, float | None],
) -> Cell:
    """Add the effect on each kind of operation to the result of one fault. `usual`
    holds each operation's p99 latency without faults.
    """
    if cell.not_run is not None:
        return cell
    span = Span(cell.begun_s, cell.ended_s)
    verdicts = {
        name: operation_verdict(records, name, span, usual[name], cell.watched_to_s)
        for name in operations
    }
    again_s = cell.well_again_s
    if again_s is not None:
        again_s = well_again_s(records, span, cell.watched_to_s)
    return dataclasses.replace(
        cell, operations=with_loss(verdicts, cell.lost), well_again_s=again_s
    )


def _with_page(cell: Cell, acts: Sequence[Act], usual: dict[str, float]) -> Cell:
    """Add the delays that browser users experienced to the result of one fault."""
    if cell.seen is None:
        return cell
    span = Span(cell.begun_s, cell.ended_s)
    seen = seen_of(acts, span, usual, cell.watched_to_s)
    counts = cell.seen.orders_doubled, cell.seen.orders_lost
    return dataclasses.replace(
        cell, seen=Seen(seen.without_s, seen.pages_lost, *counts)
    )


def _line(cell: Cell) -> str:
    who = f"{cell.fault} {cell.component}" + (f" ({cell.office})" * bool(cell.office))
    if cell.not_run is not None:
        return f"{who}: not run, {cell.not_run}"
    return f"{who}: {cell.worst.value}"
