"""`chandlery bench spof` finds the single points of failure of a target.

Each kind of fault is injected into each component in turn. The fault is then undone,
and the stored orders are checked. A fault lasts at least `fault_duration_s_min`
seconds. It ends once failover is complete, meaning that every operation works again, or
after `fault_duration_s_max` seconds. `fault_duration_s_max` must exceed the lease of a
primary database, because a new primary is elected only after the lease expires. If the
target is not healthy again before the next fault, it is replaced by a fresh instance.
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

from chandlery.bench.analysis.audit.answers import (
    is_wrong_answers_reason,
    wrong_answers_reason,
)
from chandlery.bench.analysis.audit.orders import (
    INVARIANT_CHECK_PREFIX,
    check_invariant,
    check_orders,
    check_writes,
)
from chandlery.bench.analysis.failures.spof import (
    SPOF_FILE,
    BrowserImpact,
    FaultResult,
    SpofMatrix,
    TimeSpan,
    baseline_browser_durations_s,
    baseline_p99s_ms,
    browser_impact,
    mark_data_loss_in_verdicts,
    operation_verdict,
    recovery_time_s,
    save_spof_matrices,
    spof_matrix_as_json,
)
from chandlery.bench.analysis.terms import profile_for_results, why_not_audited
from chandlery.bench.clients.control import wait_for_standbys
from chandlery.bench.commands.runs import update_report
from chandlery.bench.commands.steady_workload import choose_steady_targets
from chandlery.bench.errors import BenchError, check_range
from chandlery.bench.faults.injector import KINDS, FaultUnavailable
from chandlery.bench.progress import Terminal
from chandlery.bench.report.spof_matrix import format_spof_matrix
from chandlery.bench.results.descriptor import PRIMARY
from chandlery.bench.results.folder import HISTORY_FILE, open_or_create_results_folder
from chandlery.bench.results.samples import (
    BrowserAction,
    OperationRecord,
    iterate_records,
)
from chandlery.bench.running.session import (
    AUDITS_TO_CONFIRM_LOSS,
    PAUSE_BETWEEN_FAULTS_S,
    RECENT_SUCCESS_WINDOW_S,
    RECOVERY_TIMEOUT_S,
    AuditableSession,
    SteadyLoadPlan,
    SteadyLoadSession,
    UserLoad,
    open_steady_load_session,
    run_event_loop,
)
from chandlery.bench.targets.spec import (
    TargetSpec,
    describe_site_placements,
    target_roles_by_component,
)
from chandlery.bench.workload.fault_kinds import KIND_BY_NAME, MACHINE_LOSS_FAULT
from chandlery.bench.workload.profile import AUDIT_UNSUPPORTED_MESSAGE, WorkloadProfile
from chandlery.bench.workload.shop import SHOP_WORKLOAD
from chandlery.common.commands import ExitCode
from chandlery.common.install_info import extras_install_hint
from chandlery.common.settings import suggest_closest_name

if TYPE_CHECKING:
    from chandlery.bench.running.browser import SimulatedBrowserUsers

# Seconds of load before the first fault, used to measure normal latency.
BASELINE_DURATION_S = 4.0
SESSIONS_PER_S = 12.0
STAGE_FOLDER_TEMPLATE = "stage-{}"
TARGET_LIFETIME_S_MAX = 1500.0
FAULT_DURATION_S_MIN = 5.0
FAULT_DURATION_S_MAX = 600.0
DEFAULT_FAULTS = (MACHINE_LOSS_FAULT, "pause", "partition")
# Faults for a whole site: all its machines fail, or it is partitioned from the rest.
DEFAULT_SITE_FAULTS = (MACHINE_LOSS_FAULT, "partition")


def run(arguments: argparse.Namespace) -> int:
    """Run the command. Return 0 on success, 1 if a check failed, and 5 if a target
    could not be measured.
    """
    terminal = Terminal()
    # Even a rare operation needs requests during every fault.
    targets = choose_steady_targets(arguments, terminal, has_equal_weights=True)
    specs = targets.specs
    cities = getattr(arguments, "sites", "")
    default_faults = DEFAULT_SITE_FAULTS if cities else DEFAULT_FAULTS
    faults = tuple(dict.fromkeys(arguments.fault or default_faults))
    _reject_unknown_option_values("there is no fault", faults, KINDS)
    if disasters := [kind for kind in faults if KIND_BY_NAME[kind].is_disaster]:
        raise BenchError(
            f"spof does not check that {disasters[0]} took effect; use it in a "
            "scenario, such as `chandlery compare --scenario disasters`"
        )
    names = _parse_site_names(cities, specs)
    for spec in specs:
        known_names = [*target_roles_by_component(spec), *names]
        _reject_unknown_option_values(
            f"{spec.name} has no", arguments.component, known_names
        )
    check_range("--hold", arguments.hold, FAULT_DURATION_S_MIN, FAULT_DURATION_S_MAX)
    is_browser = arguments.shopper == "browser"
    if is_browser and targets.workload is not None:
        raise BenchError("--shopper browser works only with the built-in shop")
    if is_browser:
        _check_browser_support(specs)
    folder = open_or_create_results_folder("spof", arguments.into, Path(arguments.out))
    rate = targets.fit_rate(SESSIONS_PER_S, folder / "spof", terminal)
    plans = [
        SpofPlan(
            spec.text,
            folder / "spof" / spec.name,
            faults,
            tuple(arguments.component or names),
            FAULT_DURATION_S_MIN,
            arguments.hold,
            sessions_per_s=rate,
            user_load=targets.user_load(spec),
            uses_browser=is_browser,
            sites=cities,
        )
        for spec in specs
    ]
    matrices = []
    for plan in plans:
        terminal.activity_prefix = f"{plan.target}: "
        matrices.append(run_event_loop(run_fault_matrix(plan, terminal)))
        save_spof_matrices(folder / SPOF_FILE, matrices)
    terminal.activity_prefix = ""
    if arguments.json:
        json.dump(
            [spof_matrix_as_json(matrix) for matrix in matrices], sys.stdout, indent=2
        )
        print()
    else:
        for matrix in matrices:
            print("\n".join(["", *format_spof_matrix(matrix)]))
        print(f"\nwritten to {(folder / SPOF_FILE).resolve()}")
    if arguments.into is not None:
        terminal.print_line(update_report(folder))
    if any(_is_failed_check(m.failure_reason) for m in matrices) or any(
        result.has_lost_or_duplicated_orders
        for m in matrices
        for result in m.fault_results
    ):
        return ExitCode.CHECK_FAILED
    has_failed_audit = any(
        result.not_audited_reason
        not in ("", why_not_audited(plan.workload, AUDIT_UNSUPPORTED_MESSAGE))
        for plan, matrix in zip(plans, matrices, strict=True)
        for result in matrix.fault_results
    )
    if has_failed_audit or any(m.failure_reason is not None for m in matrices):
        return ExitCode.INVALID_MEASUREMENT
    return ExitCode.OK


def _is_failed_check(reason: str | None) -> bool:
    is_violation = reason is not None and reason.startswith(INVARIANT_CHECK_PREFIX)
    return is_violation or is_wrong_answers_reason(reason)


def _check_browser_support(specs: Sequence[TargetSpec]) -> None:
    """Raise BenchError unless a browser can be driven and every target has a page."""
    if find_spec("selenium") is None:
        raise BenchError(
            f"driving a browser needs selenium: {extras_install_hint('browser')}"
        )
    from chandlery.bench.running.browser import browser_paths

    browser_paths()
    for spec in specs:
        if spec.kind == "synthetic":
            raise BenchError(f"--shopper browser: {spec.name} has no page")


def _parse_site_names(cities: str, specs: Sequence[TargetSpec]) -> list[str]:
    """Return the site names in a `--sites` value. Raises BenchError if a target cannot
    span several sites.
    """
    if not cities:
        return []
    from chandlery.bench.workload.sites import parse_sites_option

    describe_site_placements(parse_sites_option(cities), specs)
    return [site.name for site in parse_sites_option(cities)]


def _reject_unknown_option_values(
    problem: str, names: Iterable[str], known_names: Iterable[str]
) -> None:
    known_names = list(known_names)
    for name in names:
        if name not in known_names:
            raise BenchError(
                f"{problem} '{name}'; there are {', '.join(known_names)}"
                f"{suggest_closest_name(name, known_names)}"
            )


@dataclass(frozen=True, slots=True)
class SpofPlan:
    """The faults to test on one target. An empty `components` means all of them."""

    target: str
    folder: Path
    faults: Sequence[str] = DEFAULT_FAULTS
    components: Sequence[str] = ()
    fault_duration_s_min: float = 5.0
    fault_duration_s_max: float = 30.0
    sessions_per_s: float = SESSIONS_PER_S
    uses_browser: bool = False
    """Whether browser users also visit the storefront."""
    sites: str = ""
    """A comma-separated list of cities for the target and its customers."""
    user_load: UserLoad | None = None

    @property
    def workload(self) -> WorkloadProfile:
        """The profile of the user's workload, or that of the shop."""
        if self.user_load is None:
            return SHOP_WORKLOAD
        return self.user_load.workload.workload_profile


@dataclass(slots=True)
class ResultsSinceTargetStart:
    """Results collected so far from one instance of the target."""

    fault_results: list[FaultResult] = field(default_factory=list)
    fault_free_spans: list[TimeSpan] = field(default_factory=list)
    lost_order_references: set[str] = field(default_factory=set)
    duplicated_order_references: set[str] = field(default_factory=set)
    browser_load_generator: "SimulatedBrowserUsers | None" = None
    operation_by_reference: dict[str, str] = field(default_factory=dict)
    violated_invariant: str | None = None
    """The first violation, which ends the test because it would outlast its cause."""


async def run_fault_matrix(plan: SpofPlan, terminal: Terminal) -> SpofMatrix:
    """Test every pair of component and fault on one target. If the target cannot be
    measured, the result's `failure_reason` field holds the reason.
    """
    results: list[FaultResult] = []
    matrix = SpofMatrix(
        plan.target, "", (), (), workload=profile_for_results(plan.workload)
    )
    number = 0
    try:
        is_complete = False
        while not is_complete:
            number += 1
            if (plan.folder / STAGE_FOLDER_TEMPLATE.format(number)).exists():
                continue  # The writes of an earlier command would count as lost.
            count_before = len(results)
            matrix, is_complete = await _start_target_and_run_faults(
                plan, number, results, terminal
            )
            if not is_complete:
                terminal.print_line(
                    "did not recover; the next fault gets a fresh target"
                )
            if len(results) == count_before:
                break
    except (BenchError, OSError) as error:
        terminal.print_line(f"could not be measured: {error}")
        # Wrong answers may have caused the error, and fail the test in any case.
        history = plan.folder / STAGE_FOLDER_TEMPLATE.format(number) / HISTORY_FILE
        reason = wrong_answers_reason(iterate_records(history)) or str(error)
        return dataclasses.replace(
            matrix, fault_results=tuple(results), failure_reason=reason
        )
    return matrix


async def _start_target_and_run_faults(
    plan: SpofPlan, number: int, tested: list[FaultResult], terminal: Terminal
) -> tuple[SpofMatrix, bool]:
    """Start the target and inject the untested faults, stopping if it fails to recover.

    Return the results so far, and whether they are final.
    """
    stage_name = STAGE_FOLDER_TEMPLATE.format(number)
    folder = plan.folder / stage_name
    rate = plan.sessions_per_s
    load = SteadyLoadPlan(
        plan.target,
        folder,
        TARGET_LIFETIME_S_MAX,
        rate,
        plan.faults,
        sites=plan.sites,
        user_load=plan.user_load,
    )
    instance = ResultsSinceTargetStart()
    async with AsyncExitStack() as stack:
        session = await stack.enter_async_context(
            open_steady_load_session(load, terminal)
        )
        if await session.wait_until_healthy(RECOVERY_TIMEOUT_S) is None:
            raise BenchError("not every operation worked before the first fault")
        if plan.uses_browser:
            from chandlery.bench.running.browser import open_browser_load

            terminal("opening the shop's page")
            browser_context = open_browser_load(session, load.folder)
            instance.browser_load_generator = await stack.enter_async_context(
                browser_context
            )
        baseline_start_s = session.now_s
        await session.wait(BASELINE_DURATION_S + _extra_time_s(session))
        instance.fault_free_spans.append(TimeSpan(baseline_start_s, session.now_s))
        has_primary = await session.component_with_role(PRIMARY) is not None
        for component, fault in _untested_faults(plan, session, tested, has_primary):
            # Otherwise, the next fault would be a second failure.
            if not await wait_for_standbys(session.running_target.folder, terminal):
                if not instance.fault_results:
                    raise BenchError("a standby was missing before the first fault")
                terminal.print_line("a database did not rejoin its cluster")
                break
            terminal(f"{fault} {component}")
            result = await _run_one_fault(plan, session, component, fault, instance)
            instance.fault_results.append(
                dataclasses.replace(result, stage_folder_name=stage_name)
            )
            if instance.violated_invariant is not None:
                instance.violated_invariant += f" (found after {fault} {component})"
                break
            if result.not_injected_reason is None and result.recovery_time_s is None:
                break
    # Evaluate the faults only after the load has ended, because operations in progress
    # have no record yet.
    baseline_p99s = baseline_p99s_ms(
        session.records, session.operation_names, instance.fault_free_spans
    )
    with_verdicts = _evaluate_operations(session, instance, baseline_p99s)
    with_verdicts, page_baseline_s = _evaluate_browser_load(instance, with_verdicts)
    tested += with_verdicts
    for result in with_verdicts:
        terminal.print_line(_fault_progress_line(result))
    matrix = SpofMatrix(
        plan.target,
        session.descriptor.durability,
        session.operation_names,
        tuple(tested),
        wrong_answers_reason(session.records) or instance.violated_invariant,
        baseline_p99s,
        page_baseline_s,
        profile_for_results(plan.workload),
        rate,
    )
    untested = list(_untested_faults(plan, session, tested, has_primary))
    return matrix, matrix.failure_reason is not None or not untested


def _extra_time_s(session: SteadyLoadSession) -> float:
    """Return how much longer it takes to see every operation at a low rate."""
    return session.success_window_s - RECENT_SUCCESS_WINDOW_S


def _untested_faults(
    plan: SpofPlan,
    session: SteadyLoadSession,
    tested: Sequence[FaultResult],
    has_primary: bool,
) -> Iterator[tuple[str, str]]:
    """Yield the (component, fault) pairs that have not been tested yet.

    "primary" is tested as an extra entry after the named components. It stands for
    whichever database is the primary at that time, which changes with each failover.
    """
    tested_pairs = {(result.component_selector, result.fault_kind) for result in tested}
    names = [component.name for component in session.descriptor.components]
    names += [PRIMARY] if has_primary else []
    names += [site.name for site in session.scenario.sites]
    for name in plan.components:
        if name not in names:
            raise BenchError(f"{plan.target} has no '{name}'; it has {names}")
    for name in plan.components or names:
        for fault in plan.faults:
            if (name, fault) not in tested_pairs:
                yield name, fault


async def _run_one_fault(
    plan: SpofPlan,
    session: SteadyLoadSession,
    component_or_role: str,
    fault: str,
    instance: ResultsSinceTargetStart,
) -> FaultResult:
    """Inject one fault, undo it, and check for lost or duplicated orders. The effect on
    each operation is added to the result later, by `add_operation_verdicts`.
    """
    browser_load = instance.browser_load_generator
    min_s, max_s = plan.fault_duration_s_min, plan.fault_duration_s_max
    limits_s = (max(min_s, min(min_s + _extra_time_s(session), max_s)), max_s)
    until = None if browser_load is None else browser_load.wait_for_browse_and_purchase
    result = await inject_and_recover(
        session, component_or_role, fault, limits_s, until
    )
    if result.not_injected_reason is not None:
        return result
    try:
        lost, duplicated = await find_new_order_anomalies(session, instance)
    except BenchError as error:
        if plan.user_load is None:
            raise
        # A service that stays down cannot answer its read-back, but that is a result.
        reason = why_not_audited(plan.workload, str(error)) or str(error)
        result = dataclasses.replace(result, not_audited_reason=reason)
        lost = duplicated = ()
    names = instance.operation_by_reference
    operations = {names[reference] for reference in lost if reference in names}
    browser = None
    if browser_load is not None:
        browser = BrowserImpact(
            {}, 0, *await browser_load.count_order_anomalies(session)
        )
    await session.wait(PAUSE_BETWEEN_FAULTS_S)
    return dataclasses.replace(
        result,
        lost_orders=lost,
        lost_operations=tuple(sorted(operations)),
        duplicated_orders=duplicated,
        browser_impact=browser,
    )


async def inject_and_recover(
    session: SteadyLoadSession,
    asked: str,
    fault: str,
    limits_s: tuple[float, float],
    until: Callable[[float, float], Awaitable[object]] | None = None,
) -> FaultResult:
    """Inject a fault, undo it, and wait for the target to recover.

    `asked` is a component name or "primary". `limits_s` holds the fault's minimum and
    maximum duration. Within those limits, the fault is undone as soon as every
    operation works again. The optional callback `until` is awaited before the fault is
    undone. The callback receives the fault's start time and the seconds left of the
    maximum duration.
    """
    primary = await session.component_with_role(PRIMARY)
    component = (primary or asked) if asked == PRIMARY else asked
    roles = {c.name: c.role for c in session.descriptor.components}
    held_role = PRIMARY if primary == component else ""
    result = FaultResult(component, roles.get(component, ""), held_role, fault, asked)
    if component == PRIMARY:
        return dataclasses.replace(
            result, not_injected_reason="nobody was the primary then"
        )
    try:
        begun_s, method = await session.begin_fault(fault, component)
    except FaultUnavailable as reason:
        return dataclasses.replace(result, not_injected_reason=str(reason))
    min_s, max_s = limits_s
    await session.wait(min_s)
    if max_s > min_s:
        session.report_progress("held until everything works again")
        await session.wait_until_healthy(begun_s + max_s - session.now_s)
    if until is not None:
        await until(begun_s, max(0.0, begun_s + max_s - session.now_s))
    ended_s = await session.end_fault()
    session.report_progress("undone; waiting until everything works")
    is_healthy = await session.wait_until_healthy(RECOVERY_TIMEOUT_S) is not None
    return dataclasses.replace(
        result,
        injection_method=method,
        began_at_s=begun_s,
        ended_at_s=ended_s,
        observed_until_s=session.now_s,
        recovery_time_s=0.0 if is_healthy else None,
    )


async def find_new_order_anomalies(
    source: AuditableSession, shown: ResultsSinceTargetStart
) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the orders that were lost, and those duplicated, since the last call. If
    orders seem lost, the stored orders are read again, because a node may only be
    lagging.
    """
    records = list(source.records)
    lost = set[str]()
    duplicated = set[str]()
    for attempt in range(AUDITS_TO_CONFIRM_LOSS):
        if attempt:
            await source.wait(PAUSE_BETWEEN_FAULTS_S)
        audit = await source.audit()
        if audit.writes is None:
            verdict = check_orders(records, audit.orders)
        else:
            verdict = check_writes(audit)
            shown.operation_by_reference = {
                w.reference: w.operation for w in audit.writes
            }
        for check in map(check_invariant, audit.invariants):
            if not check.passed and shown.violated_invariant is None:
                shown.violated_invariant = f"{check.name} has {check.detail}"
        lost = {*verdict.lost, *verdict.altered} - shown.lost_order_references
        duplicated = set(verdict.duplicated) - shown.duplicated_order_references
        if not lost:
            break
    shown.lost_order_references |= lost
    shown.duplicated_order_references |= duplicated
    return tuple(sorted(lost)), tuple(sorted(duplicated))


def add_operation_verdicts(
    cell: FaultResult,
    records: Sequence[OperationRecord],
    operations: Sequence[str],
    usual: dict[str, float | None],
    first_fault_s: float | None = None,
    workload: WorkloadProfile = SHOP_WORKLOAD,
) -> FaultResult:
    """Add the effect on each kind of operation to the result of one fault. `usual`
    holds each operation's p99 latency without faults, and `first_fault_s` is the time
    of the first fault in `records`.
    """
    if cell.not_injected_reason is not None:
        return cell
    span = TimeSpan(cell.began_at_s, cell.ended_at_s)
    verdicts = {
        name: operation_verdict(
            records, name, span, usual[name], cell.observed_until_s, first_fault_s
        )
        for name in operations
    }
    losing_operations = cell.lost_operations or workload.audited
    if len(workload.counted) > 1:
        usual_ms = max(usual.get(name) or 0.0 for name in workload.counted)
        counted = operation_verdict(
            records,
            workload.counted,
            span,
            usual_ms,
            cell.observed_until_s,
            first_fault_s,
        )
        cell = dataclasses.replace(cell, counted_verdict=counted)
    recovery_s = cell.recovery_time_s
    if recovery_s is not None:
        recovery_s = recovery_time_s(records, span, cell.observed_until_s)
    return dataclasses.replace(
        cell,
        verdicts_by_operation=mark_data_loss_in_verdicts(
            verdicts, cell.lost_orders, losing_operations
        ),
        recovery_time_s=recovery_s,
    )


def _evaluate_operations(
    session: SteadyLoadSession,
    instance: ResultsSinceTargetStart,
    baseline_p99s: dict[str, float | None],
) -> list[FaultResult]:
    """Return the instance's fault results with a verdict on each kind of operation."""
    injected = (r for r in instance.fault_results if r.not_injected_reason is None)
    first_fault_s = min((result.began_at_s for result in injected), default=None)
    return [
        add_operation_verdicts(
            result,
            session.records,
            session.operation_names,
            baseline_p99s,
            first_fault_s,
            session.scenario.workload,
        )
        for result in instance.fault_results
    ]


def _evaluate_browser_load(
    instance: ResultsSinceTargetStart, results: list[FaultResult]
) -> tuple[list[FaultResult], dict[str, float]]:
    """Return the results with each fault's impact on browser users, if there were any,
    and the baseline seconds of each browser action.
    """
    if instance.browser_load_generator is None:
        return results, {}
    actions = instance.browser_load_generator.recorded_actions
    baseline_s = baseline_browser_durations_s(actions, instance.fault_free_spans[0])
    with_impact = [
        _add_browser_impact(result, actions, baseline_s) for result in results
    ]
    return with_impact, baseline_s


def _add_browser_impact(
    result: FaultResult, actions: Sequence[BrowserAction], baseline_s: dict[str, float]
) -> FaultResult:
    """Add the delays that browser users experienced to the result of one fault."""
    if result.browser_impact is None:
        return result
    span = TimeSpan(result.began_at_s, result.ended_at_s)
    browser = browser_impact(actions, span, baseline_s, result.observed_until_s)
    counts = result.browser_impact.orders_duplicated, result.browser_impact.orders_lost
    return dataclasses.replace(
        result,
        browser_impact=BrowserImpact(
            browser.max_extra_delay_s_by_action, browser.failed_page_load_count, *counts
        ),
    )


def _fault_progress_line(result: FaultResult) -> str:
    label = f"{result.fault_kind} {result.component}" + (
        f" ({result.replication_role})" if result.replication_role else ""
    )
    if result.not_injected_reason is not None:
        return f"{label}: not run, {result.not_injected_reason}"
    return f"{label}: {result.worst_impact.value}"
