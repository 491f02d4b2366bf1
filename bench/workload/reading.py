"""Finds, reads and validates scenario files."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, TypeAlias

from chandlery.bench.errors import (
    BenchError,
    BenchFieldReader,
    read_errors_as_bench_errors,
)
from chandlery.bench.workload.adapting import adapt_scenario_to_workload
from chandlery.bench.workload.profile import WorkloadProfile
from chandlery.bench.workload.scenario import (
    ALL_COMPONENTS,
    ARRIVAL_CURVES_BY_NAME,
    DEFAULT_CLUSTER_BASE_PORT,
    DEFAULT_FAULT_ROLES,
    HOST_FAULTS,
    HTTP_CLIENT_LIBRARIES,
    LOAD_DURATION_S_MAX,
    PRELOADED_ORDERS_MAX,
    PRIMARY_METRICS,
    SCENARIO_FILE_BYTES_MAX,
    SCENARIO_NAME_LENGTH_MAX,
    SCENARIO_SIZES,
    SEED_MAX,
    SERVER_CORES_MIN,
    SESSIONS_PER_S_MAX,
    SITE_FAULTS,
    TOP_LEVEL_SCENARIO_KEYS,
    ArrivalRatePoint,
    ClientRetryPolicy,
    ExternalChain,
    Fault,
    HostAssignment,
    LoadGeneratorLimits,
    LoadLevel,
    OperationThreshold,
    PhaseDurations,
    Scenario,
    ServiceLevelObjective,
    SessionKind,
    SessionMix,
    SweepSettings,
    ThinkTime,
    TrialSettings,
    daily_arrival_curve,
    derive_scenario_for_trial,
    get_load_levels,
    load_level_named,
    mix_of_load,
)
from chandlery.bench.workload.settings import (
    SHIPPED_SCENARIOS_DIR,
    ErrorCollectingTomlReader,
    ScenarioErrorCollector,
    TomlTables,
    fill_in_scenario_defaults,
)
from chandlery.bench.workload.shop import SHOP_WORKLOAD
from chandlery.common.documents import parse_toml, read_text
from chandlery.common.settings import (
    NumberRange,
    OneOf,
    format_redacted_value,
    suggest_closest_name,
)

if TYPE_CHECKING:
    from chandlery.bench.workload.sites import Site


CHECK_SCENARIO = "check"
"""The name of the check of an application, which has fixed steps instead of a file."""


def find_scenario(name: str) -> Path:
    """Return the path of a shipped scenario or a file, or raise BenchError."""
    shipped_path = SHIPPED_SCENARIOS_DIR / f"{name}.toml"
    if shipped_path.is_file():
        return shipped_path
    path = Path(name)
    if path.is_file():
        return path
    if name == CHECK_SCENARIO:
        raise BenchError("the check is run only by `compare --scenario check`")
    names = sorted(
        [CHECK_SCENARIO, *(p.stem for p in SHIPPED_SCENARIOS_DIR.glob("*.toml"))]
    )
    raise BenchError(
        f"there is no scenario '{name}'; shipped are {', '.join(names)}, or name a "
        f"file{suggest_closest_name(name, names)}"
    )


ScenarioCheck: TypeAlias = Callable[[Scenario], Iterable[str]]


def load_scenario(
    path: Path,
    cities: str = "",
    check: ScenarioCheck | None = None,
    workload: WorkloadProfile = SHOP_WORKLOAD,
) -> Scenario:
    """Read and validate the scenario file of a new run.

    A setting that has no effect is an error. `cities` is a comma-separated list of
    sites to add. The callback `check` returns further errors in the scenario's targets
    and faults. Raises one BenchError that lists all errors.
    """
    with read_errors_as_bench_errors():
        text = read_text(path, SCENARIO_FILE_BYTES_MAX)
        file_tables = parse_toml(text, path.name)
    if "workload" in file_tables:
        raise BenchError(
            f"{path.name}.workload: only a stored run has this table; remove it, and "
            "name the file with --workload"
        )
    if cities:
        from chandlery.bench.workload.sites import site_toml_for_cities

        if "site" in file_tables:
            raise BenchError(f"--sites: {path.name} has a [[site]] of its own")
        text = f"{text.rstrip()}\n{site_toml_for_cities(cities)}"
    if workload != SHOP_WORKLOAD:  # The defaults name the shop's operations.
        import tomlkit

        tables = parse_toml(text, path.name)
        is_shipped = path.parent == SHIPPED_SCENARIOS_DIR
        text = tomlkit.dumps(
            adapt_scenario_to_workload(tables, path.name, is_shipped, workload)
        )
    scenario, errors = _parse_scenario_collecting_errors(text, path.name)
    _run_scenario_checks(scenario, path.name, errors, CHECKS_FOR_NEW_RUNS)
    errors.messages += _conflicting_setting_errors(
        file_tables, scenario, errors.invalid_settings, path.name
    )
    if check is not None and errors.invalid_settings.isdisjoint(
        ("targets", "fault", "site")
    ):
        errors.messages += check(scenario)
    errors.raise_all()
    return scenario


def user_settings(path: Path) -> TomlTables:
    """Return what a scenario file states itself, or nothing if it is a shipped one."""
    if path.parent == SHIPPED_SCENARIOS_DIR:
        return {}
    with read_errors_as_bench_errors():
        return parse_toml(read_text(path, SCENARIO_FILE_BYTES_MAX), path.name)


def user_setting_names(path: Path) -> tuple[str, ...]:
    """Return the top-level keys of a scenario file, or none if it is a shipped one."""
    return tuple(user_settings(path))


def without_unrequested_sweep(scenario: Scenario, path: Path) -> Scenario:
    """Return a scenario for external targets, without the load sweep that would
    saturate them. The sweep stays if the user's file at `path` asks for it, or if the
    scenario is about overload. Raises BenchError if the loads need a sweep anyway.
    """
    import tomlkit

    asking = {"knee", "mix", *(("load", "fault") if scenario.has_relative_load else ())}
    if (
        scenario.knee is None
        or asking.intersection(user_setting_names(path))
        or any(load.is_overload for load in scenario.loads)
    ):
        return scenario
    if scenario.has_relative_load:
        raise BenchError(
            f"{scenario.name} would saturate an external target to find its peak; to "
            "allow that, extend it in a scenario file with `knee = {}`"
        )
    tables = parse_toml(scenario.source, path.name)
    del tables["knee"]
    tables.pop("mix", None)
    return parse_scenario(tomlkit.dumps(tables), path.name)


def parse_scenario(text: str, where: str) -> Scenario:
    """Parse a scenario's text, such as that of a stored run. Unlike `load_scenario`,
    this allows settings that have no effect. Raises one BenchError that lists all
    errors.
    """
    scenario, errors = _parse_scenario_collecting_errors(text, where)
    errors.raise_all()
    return scenario


@dataclass(frozen=True, slots=True)
class TopLevelScenarioSettings:
    """The top-level settings of a scenario file, outside any TOML table."""

    name: str
    """The name of the scenario and of its runs' directories. It defaults to the file's
    name.
    """
    size: Annotated[str, OneOf(*SCENARIO_SIZES)]
    """A label for the scenario's length, which reports show."""
    summary: str
    """A one-sentence description for reports."""
    seed: Annotated[int, NumberRange(0, SEED_MAX)]
    """The random seed for the arrival times and the clients' choices. Every target gets
    the same arrivals and choices.
    """
    time_budget_s: Annotated[float, NumberRange(1)]
    """The time budget of the whole run. The first trial of each load and target always
    runs; further trials are skipped if they would exceed the budget.
    """
    customers: Annotated[int, NumberRange(1, 1_000_000)]
    """Number of customer accounts, which the sessions use in turn."""
    patience_ms: Annotated[float, NumberRange(1, 600_000)]
    """The time after which a client gives up on an operation, including its retries."""
    primary: tuple[str, ...]
    """The metrics that matter most, declared before the measurement. `bench gate
    --against` checks them along with the headline figures, and does not pass if one was
    not measured. Choose from `place_order_latency_ms`, `browse_latency_ms`,
    `goodput_orders_per_s`, `cpu_ms_per_order`, `availability_rto_s` or `orders_lost`.
    """
    targets: tuple[str, ...]
    """The targets to measure, unless `--target` is given."""
    client: Annotated[str, OneOf(*HTTP_CLIENT_LIBRARIES)]
    """The HTTP library that the load generator uses."""
    first_load_only: tuple[str, ...] = ()
    """Those of `targets` that are measured only at the first load, without faults or a
    load sweep. This does not apply if `--target` chooses other targets. They are left
    out with `--sites`, `--cluster`, `--workers` or `--workload`, and a file that
    extends this one does not inherit them. With more than four targets, their figures
    are in the report, but not in the terminal's table.
    """
    past_orders: Annotated[int, NumberRange(0, PRELOADED_ORDERS_MAX)] = 0
    """Number of orders that are placed before the load starts, to give the shop a
    history.
    """
    backups: bool = False
    """Whether each local target has a backup, unless its name has `-nobackup`: a base
    backup with a WAL archive for PostgreSQL, and a daily snapshot of each node of a
    chain. Its CPU time and writes count as cost, and the operator restores from it
    after a disaster. Targets on a `--cluster` have none.
    """
    first_port: Annotated[int, NumberRange(1024, 65_000)] = DEFAULT_CLUSTER_BASE_PORT
    """With `--cluster`: the first TCP port that components listen on. Each component of
    a target takes the next four ports.
    """


@dataclass(frozen=True, slots=True)
class ProductSelectionSettings:
    """How clients choose products from the catalogue."""

    zipf_exponent: Annotated[float, NumberRange(0, 5)]
    """The exponent of the Zipf distribution of product popularity; 0 makes all products
    equally popular.
    """
    quantity_max: Annotated[int, NumberRange(1, 1000)]
    """Maximum number of items in an order. The quantity is drawn uniformly between 1
    and this number.
    """


def _parse_scenario_collecting_errors(
    text: str, source: str
) -> tuple[Scenario, ScenarioErrorCollector]:
    """Parse a scenario, and return it with its errors. Invalid settings become None."""
    text, tables, has_workload = _parse_toml_and_fill_defaults(text, source)
    errors = ScenarioErrorCollector()
    fields = ErrorCollectingTomlReader.for_table(tables, source, errors, "")
    fields.declare_field_names((*TOP_LEVEL_SCENARIO_KEYS, "extends", "workload"))
    general = fields.read_dataclass(TopLevelScenarioSettings)

    def read_table(name: str, kind: type, **defaults: object) -> Any:
        return fields.read(
            name, lambda: fields.read_table(name).read_dataclass(kind, **defaults)
        )

    def read_list(
        name: str, read: Callable[[ErrorCollectingTomlReader], object]
    ) -> Any:
        return fields.read(name, lambda: tuple(map(read, fields.read_tables(name, []))))

    sessions = read_list("session", lambda item: item.read_dataclass(SessionKind))
    if sessions == ():
        errors.add("session", f"{source}: at least one [[session]] is needed")
    has_valid_sessions = "session" not in errors.invalid_settings
    mean_steps = _mean_steps_per_session(sessions) if has_valid_sessions else 1.0
    sites = fields.read("site", lambda: _read_sites(tables, source)) or ()
    arrivals = fields.read(
        "arrivals",
        lambda: _read_arrivals(fields.read_table("arrivals"), mean_steps, sites),
    ) or ((), ())
    has_trials = fields.has_field("trials")
    has_sweep = fields.has_field("knee")
    designs = read_table("designs", ProductSelectionSettings)
    scenario = Scenario(
        **asdict(general),
        **asdict(designs or ProductSelectionSettings(0, 1)),
        phases=read_table("phases", PhaseDurations),
        arrivals=arrivals[0],
        think=read_table("think", ThinkTime),
        retry=read_table("retry", ClientRetryPolicy),
        sessions=sessions,
        faults=read_list("fault", lambda item: _read_fault(item, bool(sites))),
        objective=read_table("objective", ServiceLevelObjective),
        validity=read_table("validity", LoadGeneratorLimits),
        trials=read_table("trials", TrialSettings) if has_trials else TrialSettings(),
        loads=read_list("load", _read_load_level),
        knee=read_table("knee", SweepSettings) if has_sweep else None,
        mixes=read_list("mix", lambda item: item.read_dataclass(SessionMix)),
        source=text,
        sites=sites,
        site_arrivals=arrivals[1],
        hosts=read_list("host", lambda item: item.read_dataclass(HostAssignment)),
        thresholds=read_list(
            "threshold", lambda item: item.read_dataclass(OperationThreshold)
        ),
        externals=read_list("external", _read_external_chain),
        workload=read_table("workload", WorkloadProfile)
        if has_workload
        else SHOP_WORKLOAD,
    )
    _run_scenario_checks(scenario, source, errors, CHECKS_FOR_ALL_RUNS)
    return scenario, errors


def _parse_toml_and_fill_defaults(
    text: str, source: str
) -> tuple[str, dict[str, Any], bool]:
    """Return a scenario's text and tables with the omitted settings filled in, and
    whether the original text has a `[workload]` table.
    """
    with read_errors_as_bench_errors():
        file_tables = parse_toml(text, source)
    tables = fill_in_scenario_defaults(file_tables, source)
    if tables != file_tables:
        import tomlkit

        text = tomlkit.dumps(tables)
    return text, tables, "workload" in file_tables


def _mean_steps_per_session(sessions: Sequence[SessionKind]) -> float:
    """Return the weighted mean of the number of steps in a session."""
    total_weight = sum(kind.weight for kind in sessions)
    return sum(kind.weight * len(kind.steps) for kind in sessions) / total_weight


def _read_sites(tables: dict[str, Any], source: str) -> "tuple[Site, ...]":
    fields = BenchFieldReader(tables, source)
    if not fields.has_field("site"):
        return ()
    from chandlery.bench.workload.sites import read_sites

    return read_sites(fields.read_tables("site"))


def _read_external_chain(fields: ErrorCollectingTomlReader) -> ExternalChain:
    return fields.read_dataclass(ExternalChain)


def _read_arrivals(
    fields: BenchFieldReader, requests_per_session: float, sites: "Sequence[Site]"
) -> tuple[tuple[ArrivalRatePoint, ...], tuple[tuple[ArrivalRatePoint, ...], ...]]:
    """Return the total arrival rate as points, and each site's rate if it follows a
    daily curve.

    Sessions arrive as a Poisson process, whatever the target does (an open-loop load).
    Give the rate in exactly one of three forms:

    - `sessions_per_s`: a constant rate, 0.001 to 100,000. The default is 24.
    - `curve`, `requests_per_day` and `day_s`: a daily pattern (`constant`, `ramp`,
      `day`, `holiday` or `burst`), the number of requests in that day, and the time
      into which the day is compressed, 24 to 86,400 seconds.
    - `points`: a piecewise linear curve.
    """
    forms = [
        name for name in ("sessions_per_s", "curve", "points") if fields.has_field(name)
    ]
    if len(forms) > 1:
        raise BenchError(
            f"{fields.table_name}: {' and '.join(forms)} exclude each other"
        )
    if not forms:
        fields.declare_field_names(
            ("sessions_per_s", "curve", "points", "requests_per_day", "day_s")
        )
        fields.reject_unknown_fields()
        raise BenchError(f"{fields.table_name}: set sessions_per_s, curve or points")
    if fields.has_field("sessions_per_s"):
        rate = fields.read_number("sessions_per_s", low=0.001, high=SESSIONS_PER_S_MAX)
        fields.reject_unknown_fields()
        return (ArrivalRatePoint(0.0, rate),), ()
    if fields.has_field("curve"):
        curve = fields.read_choice("curve", tuple(ARRIVAL_CURVES_BY_NAME))
        per_day = fields.read_number("requests_per_day", low=1.0)
        day_s = fields.read_number("day_s", low=24.0, high=LOAD_DURATION_S_MAX)
        fields.reject_unknown_fields()
        if not sites:
            return daily_arrival_curve(curve, per_day, day_s, requests_per_session), ()
        total_share = sum(site.share for site in sites)
        by_site = tuple(
            daily_arrival_curve(
                curve,
                per_day * site.share / total_share,
                day_s,
                requests_per_session,
                utc_offset_h=site.utc_offset_h,
            )
            for site in sites
        )
        return _sum_rate_curves(by_site), by_site
    return _read_rate_points(fields), ()


def _read_rate_points(fields: BenchFieldReader) -> tuple[ArrivalRatePoint, ...]:
    reader = BenchFieldReader(
        {"points": fields.read_raw_value("points")}, fields.table_name
    )
    points = tuple(
        item.read_dataclass(ArrivalRatePoint) for item in reader.read_tables("points")
    )
    fields.reject_unknown_fields()
    times_s = [point.at_s for point in points]
    if not points or times_s != sorted(set(times_s)):
        raise BenchError(
            f"{fields.table_name}.points: moments must rise from point to point"
        )
    if max(point.sessions_per_s for point in points) <= 0:
        raise BenchError(
            f"{fields.table_name}.points: at least one rate must be above 0"
        )
    return points


def _sum_rate_curves(
    curves: Sequence[Sequence[ArrivalRatePoint]],
) -> tuple[ArrivalRatePoint, ...]:
    """Sum rate curves that have their points at the same times."""
    return tuple(
        ArrivalRatePoint(points[0].at_s, sum(point.sessions_per_s for point in points))
        for points in zip(*curves, strict=True)
    )


def _read_fault(fields: ErrorCollectingTomlReader, has_sites: bool) -> Fault:
    needs_no_role = (
        fields.has_field("site")
        or fields.has_field("inject")
        or fields.read_raw_value("count", 1) == ALL_COMPONENTS
    )
    roles = () if needs_no_role else DEFAULT_FAULT_ROLES
    fault = fields.read_dataclass(Fault, at_s=0.0, roles=roles)
    if not has_sites or "fault" in fields.errors.invalid_settings:
        return fault
    hold_s = fault.hold_s and fault.hold_s + fault.later_with_sites_s
    return replace(fault, at_s=fault.at_s + fault.later_with_sites_s, hold_s=hold_s)


def _read_load_level(fields: BenchFieldReader) -> LoadLevel:
    """Read a `[[load]]` table. If it sets both `of_knee` and `sessions_per_s`, as an
    old stored run may, `of_knee` wins.
    """
    if fields.has_field("of_knee"):
        load = fields.read_dataclass(LoadLevel, sessions_per_s=None, with_fault=False)
        return replace(load, sessions_per_s=None)
    load = fields.read_dataclass(
        LoadLevel, sessions_per_s=None, of_knee=None, with_fault=False
    )
    if not (fields.has_field("sessions_per_s") or fields.has_field("of_peak")):
        raise BenchError(f"{fields.table_name}: set sessions_per_s, of_peak or of_knee")
    return load


# Checks that involve several settings. Each check yields error messages, to which the
# file name is prepended. A check runs only if the settings that it needs are valid.


def _run_scenario_checks(
    scenario: Scenario,
    source: str,
    errors: ScenarioErrorCollector,
    checks: Mapping[ScenarioCheck, str],
) -> None:
    for check, prerequisites in checks.items():
        if errors.invalid_settings.isdisjoint(prerequisites.split()):
            errors.messages += [f"{source}{line}" for line in check(scenario)]


def _unknown_name_errors(
    names: Iterable[str], known_names: Sequence[str], location: str
) -> Iterator[str]:
    for name in names:
        if name not in known_names:
            allowed = ", ".join(known_names)
            yield (
                f".{location}: {format_redacted_value(name)} is none of "
                f"{allowed}{suggest_closest_name(name, known_names)}"
            )


def _check_primary_metrics(scenario: Scenario) -> Iterator[str]:
    return _unknown_name_errors(scenario.primary, PRIMARY_METRICS, "primary")


def _check_thresholds(scenario: Scenario) -> Iterator[str]:
    names = scenario.workload.operation_names
    for number, threshold in enumerate(scenario.thresholds):
        location = f"threshold[{number}]"
        yield from _unknown_name_errors(
            [threshold.operation], names, f"{location}.operation"
        )
        if threshold.latency_ms is None and threshold.success_share is None:
            yield f".{location}: set latency_ms, success_share or both"


def _check_steps(
    steps: Sequence[str], workload: WorkloadProfile, location: str, role: str = ""
) -> Iterator[str]:
    if role and not workload.roles:
        yield f".{location}.role: the workload declares no `roles`"
    elif role:
        names = [one.name for one in workload.roles]
        yield from _unknown_name_errors([role], names, f"{location}.role")
    if len(roles := workload.roles_of(steps) | {role} - {""}) > 1:
        yield (
            f".{location}: a session has one user, who cannot be "
            f"{' and '.join(sorted(roles))}; give each role its own sessions"
        )
    yield from _unknown_name_errors(
        steps, workload.operation_names, f"{location}.steps"
    )
    for op in workload.operations:
        if not op.needs or op.name not in steps:
            continue
        if op.needs not in steps[: steps.index(op.name)]:
            yield (
                f".{location}.steps: '{op.name}' needs an {workload.noun}; put "
                f"'{op.needs}' before it"
            )


def _check_sessions(scenario: Scenario) -> Iterator[str]:
    for number, kind in enumerate(scenario.sessions):
        location = f"session[{number}]"
        yield from _check_steps(kind.steps, scenario.workload, location, kind.role)


def _check_customer_count(scenario: Scenario) -> Iterator[str]:
    if scenario.customers < len(scenario.sites):
        yield ".customers: at least one for each [[site]] is needed"
    if scenario.customers < len(scenario.workload.roles):
        yield ".customers: at least one for each of the workload's roles is needed"


def _check_load_levels(scenario: Scenario) -> Iterator[str]:
    if len({load.name for load in scenario.loads}) < len(scenario.loads):
        yield ": two [[load]] have the same name"
    if scenario.knee is None and any(load.of_knee for load in scenario.loads):
        yield ": a load has of_knee; add [knee] to say how to search it"
    for number, load in enumerate(scenario.loads):
        location = f"load[{number}]"
        yield from _check_steps(load.steps, scenario.workload, location)
        if load.of_peak and scenario.knee is None:
            yield f".{location}.of_peak: add [knee], whose load sweep counts the peak"
        times_s = [point.at_s for point in load.trace]
        if times_s != sorted(set(times_s)):
            yield f".{location}.trace: the times must rise from point to point"
        if load.trace and not any(point.factor for point in load.trace):
            yield f".{location}.trace: at least one factor must be above 0"


def _check_fault_loads(scenario: Scenario) -> Iterator[str]:
    for number, fault in enumerate(scenario.faults):
        location = f".fault[{number}].of_peak"
        if fault.of_peak is None:
            continue
        if not fault.trial:
            yield f"{location}: set 'trial', or move of_peak to a [[load]]"
        elif fault.of_peak != load_level_named(scenario, fault.trial).of_peak:
            yield f"{location}: the faults of one trial must have the same load"
        if scenario.knee is None:
            yield f"{location}: add [knee], whose load sweep counts the peak"


def _check_sweep(scenario: Scenario) -> Iterator[str]:
    if (sweep := scenario.knee) is None:
        return
    if 0 < (sweep.server_cores or 0) < SERVER_CORES_MIN:
        yield f".knee.server_cores: set at least {SERVER_CORES_MIN}, or 0 for no limit"
    if not sweep.steps and any(load.of_knee for load in scenario.loads):
        yield ".knee.steps: a load with of_knee needs at least one step"
    if scenario.orders_per_session <= 0:
        step_names = " or ".join(scenario.workload.counted)
        yield f".knee: no session has a step to judge by; add {step_names}"


def _check_mixes(scenario: Scenario) -> Iterator[str]:
    if len(set(scenario.mix_names)) < len(scenario.mix_names):
        yield ": two mixes have the same name"
    counted = scenario.workload.counted
    for number, mix in enumerate(scenario.mixes):
        for index, kind in enumerate(mix.session):
            location = f"mix[{number}].session[{index}]"
            yield from _check_steps(kind.steps, scenario.workload, location, kind.role)
        if not any(step in counted for kind in mix.session for step in kind.steps):
            step_names = " or ".join(counted)
            yield f".mix[{number}]: no session has a step to count; add {step_names}"


def _check_faults(scenario: Scenario) -> Iterator[str]:
    sites = [site.name for site in scenario.sites]
    for number, fault in enumerate(scenario.faults):
        location = f".fault[{number}]"
        if fault.times > 1 and not fault.within_s:
            yield (
                f"{location}.times: say in 'within_s' over how many seconds they occur"
            )
        if fault.site and (fault.site not in sites or fault.kind not in SITE_FAULTS):
            yield (
                f"{location}: a '{fault.kind}' of the site "
                f"{format_redacted_value(fault.site)}: there are "
                "the sites "
                f"{', '.join(sites) or '(none)'}"
                f"{suggest_closest_name(fault.site, sites)}"
                f", and their faults are {', '.join(SITE_FAULTS)}"
            )
        target = fault.targets[0] if fault.targets else ""
        target_scenario = derive_scenario_for_trial(
            replace(scenario, loads=()), target, None, True, fault.trial
        )
        after_fault_s = target_scenario.phases.after_fault_s
        needed_s = fault.latest_start_at_s + 4 * (fault.duration_s or 0.0)
        if fault.latest_start_at_s >= after_fault_s:
            yield (
                f"{location}: a '{fault.kind}' may begin {fault.latest_start_at_s:g} s "
                f"after the baseline, when the load of {after_fault_s:g} s is over: "
                "raise phases.after_fault_s, or the fault's hold_s"
            )
        elif after_fault_s < needed_s:
            yield (
                f"{location}: load must be held through a fault of "
                f"{fault.duration_s:g} s "
                f"and three times its length after; raise phases.after_fault_s (or "
                f"the fault's hold_s) to {needed_s:g} at least"
            )


def _check_fault_commands(scenario: Scenario) -> Iterator[str]:
    for number, fault in enumerate(scenario.faults):
        location = f".fault[{number}]"
        if bool(fault.inject) != bool(fault.heal):
            yield f"{location}: set both 'inject' and 'heal'; 'true' does nothing"
        if "\0" in fault.inject + fault.heal:
            yield f"{location}: a command cannot contain a NUL character"
        if fault.inject and not fault.targets:
            yield f"{location}.targets: name the external target that 'inject' breaks"
        if fault.inject and (fault.site or fault.detection_s or fault.whole_host):
            yield f"{location}: inject excludes site, detection_s and whole_host"


def _check_scenario_and_session_names(scenario: Scenario) -> Iterator[str]:
    if "/" in scenario.name or len(scenario.name) > SCENARIO_NAME_LENGTH_MAX:
        yield (
            ".name: it names a folder: no slash, and at most "
            f"{SCENARIO_NAME_LENGTH_MAX} characters"
        )
    if len({kind.name for kind in scenario.sessions}) < len(scenario.sessions):
        yield ": two [[session]] have the same name"


def _check_faults_take_effect(scenario: Scenario) -> Iterator[str]:
    loads = get_load_levels(scenario)
    trials = scenario.trials
    if any(not fault.trial for fault in scenario.faults):
        if not any(load.with_fault for load in loads):
            yield ": no fault would be injected: no [[load]] has with_fault = true"
        if not 0 < trials.with_fault <= trials.count:
            yield f".trials: {trials.with_fault} with a fault of {trials.count} in all"
    elif any(load.with_fault for load in scenario.loads):
        yield ": a [[load]] has with_fault = true, but there is no [[fault]] for it"
    for number, fault in enumerate(scenario.faults):
        location = f".fault[{number}]"
        if fault.whole_host and (fault.site or fault.kind not in HOST_FAULTS):
            yield f"{location}.whole_host: use {', '.join(HOST_FAULTS)}, without a site"
        if fault.site and fault.roles:
            yield f"{location}.roles: no effect, because the whole site is hit"
        if fault.count != 1 and (fault.site or fault.inject):
            yield f"{location}.count: no effect on a site or on a command"
        if fault.kind == "crash" and fault.duration_s and not fault.inject:
            yield f"{location}.duration_s: no effect, as a crashed process is restarted"
        if fault.detection_s and not fault.trial:
            yield f"{location}.detection_s: it needs a separate trial; set 'trial'"
        if fault.skip_targets and not fault.trial:
            yield f"{location}.skip_targets: it needs a separate trial; set 'trial'"
        if fault.repeats > 1 and not fault.trial:
            yield f"{location}.repeats: needs 'trial'; otherwise set trials.with_fault"
        if fault.trial in (load.name for load in loads):
            yield f"{location}.trial: a load has the same name"


def _check_skipped_targets(scenario: Scenario) -> Iterator[str]:
    for number, fault in enumerate(scenario.faults):
        location = f"fault[{number}].skip_targets"
        yield from _unknown_name_errors(fault.skip_targets, scenario.targets, location)
    for number, mix in enumerate(scenario.mixes):
        location = f"mix[{number}].targets"
        yield from _unknown_name_errors(mix.targets, scenario.targets, location)
    names = scenario.first_load_only
    yield from _unknown_name_errors(names, scenario.targets, ".first_load_only")
    if names and not scenario.main_targets:
        yield ".first_load_only: at least one of the targets must get every load"
    if names and get_load_levels(scenario)[0].is_relative:
        yield ".first_load_only: the first load needs a rate of its own, not a share"


def _check_relative_loads(scenario: Scenario) -> Iterator[str]:
    for number, load in enumerate(scenario.loads):
        if load.of_peak and mix_of_load(scenario, load) is None and scenario.knee:
            yield (
                f".load[{number}].steps: of_peak needs the peak of these steps; add a "
                "[[mix]] whose only session has them"
            )


def _check_traces(scenario: Scenario) -> Iterator[str]:
    for number, load in enumerate(scenario.loads):
        phases = scenario.phases
        end_s = phases.warmup_s + phases.baseline_s
        if load.with_fault:
            holds_s = [phases.after_fault_s, *(f.hold_s or 0 for f in scenario.faults)]
            end_s = phases.fault_at_s + max(holds_s)
        if len(load.trace) > 1 and load.trace[-2].at_s >= end_s:
            yield (
                f".load[{number}].trace: it lasts {load.trace[-1].at_s:g} s, but the "
                f"load ends after {end_s:g} s; raise phases.baseline_s"
            )


def _check_arrivals(scenario: Scenario) -> Iterator[str]:
    if len(scenario.arrivals) < 2:
        return
    if scenario.loads:
        yield ".arrivals: the curve has no effect, because each [[load]] sets a rate"
    phases = scenario.phases
    after_fault_s = max(
        [phases.after_fault_s, *(f.hold_s or 0 for f in scenario.faults)]
    )
    if scenario.arrivals[-2].at_s >= (load_s := phases.fault_at_s + after_fault_s):
        yield (
            f".arrivals: the curve lasts {scenario.arrivals[-1].at_s:g} s, but the "
            f"load ends after {load_s:g} s; raise phases.baseline_s"
        )


CHECKS_FOR_ALL_RUNS: dict[ScenarioCheck, str] = {
    _check_primary_metrics: "primary",
    _check_sessions: "session workload",
    _check_thresholds: "threshold workload",
    _check_customer_count: "customers workload",
    _check_load_levels: "load knee workload",
    _check_sweep: "knee session load workload",
    _check_mixes: "mix knee workload",
    _check_faults: "fault phases site",
    _check_fault_commands: "fault",
    _check_fault_loads: "fault load knee",
}
CHECKS_FOR_NEW_RUNS: dict[ScenarioCheck, str] = {
    _check_scenario_and_session_names: "name session",
    _check_faults_take_effect: "fault load trials",
    _check_skipped_targets: "fault mix targets first_load_only load",
    _check_relative_loads: "load mix knee session",
    _check_traces: "load phases fault",
    _check_arrivals: "arrivals load phases fault",
}
"""Checks that apply only to new runs, so that older stored runs stay readable."""


def _conflicting_setting_errors(
    file_tables: TomlTables, scenario: Scenario, invalid_keys: set[str], source: str
) -> Iterator[str]:
    """Yield an error for each setting in the file that conflicts with another one."""

    def file_value(name: str, default: Any) -> Any:
        return default if name in invalid_keys else file_tables.get(name) or default

    for number, load in enumerate(file_value("load", [])):
        rates = [key for key in ("sessions_per_s", "of_peak", "of_knee") if key in load]
        if len(rates) > 1:
            yield f"{source}.load[{number}]: set {rates[0]} or {rates[1]}, not both"
    if file_value("mix", []) and "knee" not in invalid_keys and scenario.knee is None:
        yield f"{source}.mix: no effect without a load sweep; add [knee]"
    timeout_ms = file_value("retry", {}).get("attempt_timeout_ms", 0)
    if "patience_ms" not in invalid_keys and timeout_ms > scenario.patience_ms:
        yield f"{source}.retry.attempt_timeout_ms: no effect above patience_ms"
    mean_ms = file_value("think", {}).get("mean_ms", 0)
    if mean_ms and mean_ms > scenario.think.max_ms:
        yield f"{source}.think.mean_ms: it is above max_ms"
    rtts_ms: dict[frozenset[str], float] = {}
    for site in file_value("site", []):
        for other, ms in site.get("round_trips_ms", {}).items():
            if rtts_ms.setdefault(frozenset((site["name"], other)), ms) != ms:
                yield (
                    f"{source}: two different round trips between "
                    f"{format_redacted_value(site['name'])} "
                    f"and {format_redacted_value(other)}"
                )
