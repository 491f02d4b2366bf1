"""Finds, reads and validates scenario files."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, TypeAlias

from chandlery.bench.errors import (
    BenchError,
    Fields,
    converting_read_errors,
    format_redacted_value,
    suggest_closest_name,
)
from chandlery.bench.workload.adapting import with_workload
from chandlery.bench.workload.profile import WorkloadProfile
from chandlery.bench.workload.scenario import (
    ARRIVAL_CURVES_BY_NAME,
    DEFAULT_FAULT_ROLES,
    FIRST_PORT,
    HOST_FAULTS,
    HTTP_CLIENT_LIBRARIES,
    LOAD_DURATION_S_MAX,
    NAME_LENGTH_MAX,
    PRELOADED_ORDERS_MAX,
    PRIMARY_METRICS,
    RATE_MAX,
    SCENARIO_FILE_BYTES_MAX,
    SCENARIO_SIZES,
    SEED_MAX,
    SERVER_CORES_MIN,
    SITE_FAULTS,
    TOP_LEVEL_KEYS,
    ExternalChain,
    Fault,
    HostAssignment,
    LoadLevel,
    Objective,
    Phases,
    RatePoint,
    RetryRule,
    Scenario,
    SessionKind,
    SweepSettings,
    ThinkTime,
    TrialSettings,
    ValidityLimits,
    daily_arrival_curve,
    load_levels,
    trial_scenario,
)
from chandlery.bench.workload.settings import (
    SHIPPED_SCENARIOS_DIR,
    ErrorCollectingFields,
    ScenarioErrors,
    TomlTables,
    with_defaults,
)
from chandlery.bench.workload.shop import SHOP
from chandlery.common.documents import parse_toml, read_text
from chandlery.common.settings import NumberRange, OneOf

if TYPE_CHECKING:
    from chandlery.bench.workload.sites import Site


def find_scenario(name: str) -> Path:
    """Return the path of a shipped scenario or a file, or raise BenchError."""
    shipped = SHIPPED_SCENARIOS_DIR / f"{name}.toml"
    if shipped.is_file():
        return shipped
    path = Path(name)
    if path.is_file():
        return path
    names = sorted(p.stem for p in SHIPPED_SCENARIOS_DIR.glob("*.toml"))
    raise BenchError(
        f"there is no scenario '{name}'; shipped are {', '.join(names)}, or name a "
        f"file{suggest_closest_name(name, names)}"
    )


ScenarioCheck: TypeAlias = Callable[[Scenario], Iterable[str]]


def load_scenario(
    path: Path,
    cities: str = "",
    check: ScenarioCheck | None = None,
    workload: WorkloadProfile = SHOP,
) -> Scenario:
    """Read and validate the scenario file of a new run.

    A setting that has no effect is an error. `cities` is a comma-separated list of
    sites to add. The callback `check` returns further errors in the scenario's targets
    and faults. Raises one BenchError that lists all errors.
    """
    with converting_read_errors():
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
    if not workload.is_builtin:
        import tomlkit

        tables, is_shipped = (
            parse_toml(text, path.name),
            path.parent == SHIPPED_SCENARIOS_DIR,
        )
        text = tomlkit.dumps(with_workload(tables, path.name, is_shipped, workload))
    scenario, problems = _parse_with_errors(text, path.name)
    _run_checks(scenario, path.name, problems, NEW_RUN_CHECKS)
    problems.messages += _conflicting_setting_errors(
        file_tables, scenario, problems.invalid_settings, path.name
    )
    if check is not None and problems.invalid_settings.isdisjoint(
        ("targets", "fault", "site")
    ):
        problems.messages += check(scenario)
    problems.raise_all()
    return scenario


def parse_scenario(text: str, where: str) -> Scenario:
    """Parse a scenario's text, such as that of a stored run. Unlike `load_scenario`,
    this allows settings that have no effect. Raises one BenchError that lists all
    errors.
    """
    scenario, problems = _parse_with_errors(text, where)
    problems.raise_all()
    return scenario


@dataclass(frozen=True, slots=True)
class GeneralSettings:
    """The top-level settings of a scenario file, outside any TOML table."""

    name: str
    """The name of the scenario and of its runs' directories. It defaults to the file's
    name.
    """
    size: Annotated[str, OneOf(*SCENARIO_SIZES)]
    """A label for the scenario's length, which reports show. It also determines the
    default of `knee.repeats`.
    """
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
    --against` passes only if the data shows that they are no worse than in the earlier
    run. Choose from `place_order_latency_ms`, `browse_latency_ms`,
    `goodput_orders_per_s`, `cpu_ms_per_order`, `availability_rto_s` or `orders_lost`.
    """
    targets: tuple[str, ...]
    """The targets to measure, unless `--target` is given."""
    client: Annotated[str, OneOf(*HTTP_CLIENT_LIBRARIES)] = HTTP_CLIENT_LIBRARIES[0]
    """The HTTP library that the load generator uses. The default is `aiohttp` in a
    fully specified scenario file, meaning one that sets every non-optional setting.
    """
    past_orders: Annotated[int, NumberRange(0, PRELOADED_ORDERS_MAX)] = 0
    """Number of orders that are placed before the load starts, to give the shop a
    history.
    """
    first_port: Annotated[int, NumberRange(1024, 65_000)] = FIRST_PORT
    """With `--cluster`: the first TCP port that components listen on. Each component of
    a target takes the next three ports.
    """


@dataclass(frozen=True, slots=True)
class ProductChoice:
    """How clients choose products from the catalogue."""

    zipf_exponent: Annotated[float, NumberRange(0, 5)]
    """The exponent of the Zipf distribution of product popularity; 0 makes all products
    equally popular.
    """
    quantity_max: Annotated[int, NumberRange(1, 1000)]
    """Maximum number of items in an order. The quantity is drawn uniformly between 1
    and this number.
    """


def _parse_with_errors(text: str, where: str) -> tuple[Scenario, ScenarioErrors]:
    """Parse a scenario, and return it with its errors. Invalid settings become None."""
    with converting_read_errors():
        file_tables = parse_toml(text, where)
    tables, problems = with_defaults(file_tables, where), ScenarioErrors()
    if tables != file_tables:
        import tomlkit

        text = tomlkit.dumps(tables)
    fields = ErrorCollectingFields.for_table(tables, where, problems, "")
    fields.declare_field_names((*TOP_LEVEL_KEYS, "extends", "workload"))
    general = fields.read_dataclass(GeneralSettings)

    def table(name: str, kind: type, **defaults: object) -> Any:
        return fields.read(
            name, lambda: fields.read_table(name).read_dataclass(kind, **defaults)
        )

    def each(name: str, read: Callable[[ErrorCollectingFields], object]) -> Any:
        return fields.read(name, lambda: tuple(map(read, fields.read_tables(name, []))))

    sessions = each("session", lambda item: item.read_dataclass(SessionKind))
    if sessions == ():
        problems.add("session", f"{where}: at least one [[session]] is needed")
    steps = 1.0
    if "session" not in problems.invalid_settings:
        weight = sum(kind.weight for kind in sessions)
        steps = sum(kind.weight * len(kind.steps) for kind in sessions) / weight
    sites = fields.read("site", lambda: _read_sites(Fields(tables, where))) or ()
    arrivals = fields.read(
        "arrivals", lambda: _read_arrivals(fields.read_table("arrivals"), steps, sites)
    ) or ((), ())
    repeats, has = 1 if general.size == "quick" else 3, fields.has_field
    scenario = Scenario(
        **asdict(general),
        **asdict(table("designs", ProductChoice) or ProductChoice(0, 1)),
        phases=table("phases", Phases),
        arrivals=arrivals[0],
        think=table("think", ThinkTime),
        retry=table("retry", RetryRule),
        sessions=sessions,
        faults=each("fault", lambda item: _read_fault(item, bool(sites))),
        objective=table("objective", Objective),
        validity=table("validity", ValidityLimits),
        trials=table("trials", TrialSettings) if has("trials") else TrialSettings(),
        loads=each("load", _read_load),
        knee=table("knee", SweepSettings, repeats=repeats) if has("knee") else None,
        source=text,
        sites=sites,
        site_arrivals=arrivals[1],
        hosts=each("host", lambda item: item.read_dataclass(HostAssignment)),
        externals=each("external", lambda item: item.read_dataclass(ExternalChain)),
        workload=table("workload", WorkloadProfile)
        if "workload" in file_tables
        else SHOP,
    )
    _run_checks(scenario, where, problems, CONSTRAINT_CHECKS)
    return scenario, problems


def _read_sites(fields: Fields) -> "tuple[Site, ...]":
    if not fields.has_field("site"):
        return ()
    from chandlery.bench.workload.sites import read_sites

    return read_sites(fields.read_tables("site"))


def _read_arrivals(
    fields: Fields, requests_per_session: float, sites: "Sequence[Site]"
) -> tuple[tuple[RatePoint, ...], tuple[tuple[RatePoint, ...], ...]]:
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
        fields.reject_unknown()
        raise BenchError(f"{fields.table_name}: set sessions_per_s, curve or points")
    if fields.has_field("sessions_per_s"):
        rate = fields.read_number("sessions_per_s", low=0.001, high=RATE_MAX)
        fields.reject_unknown()
        return (RatePoint(0.0, rate),), ()
    if fields.has_field("curve"):
        curve = fields.read_choice("curve", tuple(ARRIVAL_CURVES_BY_NAME))
        per_day = fields.read_number("requests_per_day", low=1.0)
        day_s = fields.read_number("day_s", low=24.0, high=LOAD_DURATION_S_MAX)
        fields.reject_unknown()
        if not sites:
            return daily_arrival_curve(curve, per_day, day_s, requests_per_session), ()
        weight = sum(site.share for site in sites)
        by_site = tuple(
            daily_arrival_curve(
                *(curve, per_day * site.share / weight, day_s, requests_per_session),
                utc_offset_h=site.utc_offset_h,
            )
            for site in sites
        )
        return _sum_rate_curves(by_site), by_site
    return _read_rate_points(fields), ()


def _read_rate_points(fields: Fields) -> tuple[RatePoint, ...]:
    strict = Fields({"points": fields.read_raw("points")}, fields.table_name)
    points = tuple(
        item.read_dataclass(RatePoint) for item in strict.read_tables("points")
    )
    fields.reject_unknown()
    moments = [point.at_s for point in points]
    if not points or moments != sorted(set(moments)):
        raise BenchError(
            f"{fields.table_name}.points: moments must rise from point to point"
        )
    if max(point.sessions_per_s for point in points) <= 0:
        raise BenchError(
            f"{fields.table_name}.points: at least one rate must be above 0"
        )
    return points


def _sum_rate_curves(curves: Sequence[Sequence[RatePoint]]) -> tuple[RatePoint, ...]:
    """Sum rate curves that have their points at the same times."""
    return tuple(
        RatePoint(points[0].at_s, sum(point.sessions_per_s for point in points))
        for points in zip(*curves, strict=True)
    )


def _read_fault(fields: ErrorCollectingFields, has_sites: bool) -> Fault:
    roles = (
        ()
        if fields.has_field("site") or fields.has_field("inject")
        else DEFAULT_FAULT_ROLES
    )
    fault = fields.read_dataclass(Fault, at_s=0.0, roles=roles)
    if not has_sites or "fault" in fields.errors.invalid_settings:
        return fault
    hold_s = fault.hold_s and fault.hold_s + fault.later_with_sites_s
    return replace(fault, at_s=fault.at_s + fault.later_with_sites_s, hold_s=hold_s)


def _read_load(fields: Fields) -> LoadLevel:
    """Read a `[[load]]` table. If it sets both `of_knee` and `sessions_per_s`, as an
    old stored run may, `of_knee` wins.
    """
    if fields.has_field("of_knee"):
        load = fields.read_dataclass(LoadLevel, sessions_per_s=None, with_fault=False)
        return replace(load, sessions_per_s=None)
    if not fields.has_field("sessions_per_s"):
        fields.read_dataclass(
            LoadLevel, sessions_per_s=None, of_knee=None, with_fault=False
        )
        raise BenchError(f"{fields.table_name}: set sessions_per_s or of_knee")
    return fields.read_dataclass(LoadLevel, of_knee=None, with_fault=False)


# Checks that involve several settings. Each check yields error messages, to which the
# file name is prepended. A check runs only if the settings that it needs are valid.


def _run_checks(
    scenario: Scenario,
    where: str,
    problems: ScenarioErrors,
    checks: Mapping[ScenarioCheck, str],
) -> None:
    for check, needs in checks.items():
        if problems.invalid_settings.isdisjoint(needs.split()):
            problems.messages += [f"{where}{line}" for line in check(scenario)]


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


def _check_steps(
    steps: Sequence[str], workload: WorkloadProfile, location: str
) -> Iterator[str]:
    yield from _unknown_name_errors(
        steps, workload.operation_names, f"{location}.steps"
    )
    for one in workload.operations:
        if not one.needs or one.name not in steps:
            continue
        if one.needs not in steps[: steps.index(one.name)]:
            yield (
                f".{location}.steps: '{one.name}' needs an {workload.noun}; put "
                f"'{one.needs}' before it"
            )


def _check_sessions(scenario: Scenario) -> Iterator[str]:
    for number, kind in enumerate(scenario.sessions):
        yield from _check_steps(kind.steps, scenario.workload, f"session[{number}]")


def _check_customers(scenario: Scenario) -> Iterator[str]:
    if scenario.customers < len(scenario.sites):
        yield ".customers: at least one for each [[site]] is needed"


def _check_loads(scenario: Scenario) -> Iterator[str]:
    if len({load.name for load in scenario.loads}) < len(scenario.loads):
        yield ": two [[load]] have the same name"
    if scenario.knee is None and any(load.of_knee for load in scenario.loads):
        yield ": a load has of_knee; add [knee] to say how to search it"
    for number, load in enumerate(scenario.loads):
        yield from _check_steps(load.steps, scenario.workload, f"load[{number}]")


def _check_sweep(scenario: Scenario) -> Iterator[str]:
    if (sweep := scenario.knee) is None:
        return
    if sweep.start_sessions_per_s > sweep.sessions_per_s_max:
        yield ".knee: the sweep starts above its own maximum"
    if sweep.start_sessions_per_s < (sweep.sessions_per_s_min or 0):
        yield ".knee: the sweep starts below its own minimum"
    if 0 < (sweep.server_cores or 0) < SERVER_CORES_MIN:
        yield f".knee.server_cores: set at least {SERVER_CORES_MIN}, or 0 for no limit"
    if sweep.server_cores and any(load.of_knee for load in scenario.loads):
        yield ".knee.server_cores: a load with of_knee needs a sweep without a limit"
    if sweep.repeats % 2 == 0:
        yield ".knee.repeats: a majority needs an odd number"
    if scenario.orders_per_session <= 0:
        counted = " or ".join(scenario.workload.counted)
        yield f".knee: no session has a step to judge by; add {counted}"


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
        target_scenario = trial_scenario(
            replace(scenario, loads=()), target, None, True, fault.trial
        )
        held_s = target_scenario.phases.after_fault_s
        needed_s = fault.latest_start_at_s + 4 * (fault.duration_s or 0.0)
        if fault.latest_start_at_s >= held_s:
            yield (
                f"{location}: a '{fault.kind}' may begin {fault.latest_start_at_s:g} s "
                f"after the baseline, when the load of {held_s:g} s is over: raise "
                "phases.after_fault_s, or the fault's hold_s"
            )
        elif held_s < needed_s:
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


def _check_names(scenario: Scenario) -> Iterator[str]:
    if "/" in scenario.name or len(scenario.name) > NAME_LENGTH_MAX:
        yield (
            f".name: it names a folder: no slash, and at most {NAME_LENGTH_MAX} "
            "characters"
        )
    if len({kind.name for kind in scenario.sessions}) < len(scenario.sessions):
        yield ": two [[session]] have the same name"


def _check_faults_take_effect(scenario: Scenario) -> Iterator[str]:
    loads, trials = load_levels(scenario), scenario.trials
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
        if fault.kind == "crash" and fault.duration_s and not fault.inject:
            yield f"{location}.duration_s: no effect, as a crashed process is restarted"
        if fault.detection_s and not fault.trial:
            yield f"{location}.detection_s: it needs a separate trial; set 'trial'"
        if fault.repeats > 1 and not fault.trial:
            yield f"{location}.repeats: needs 'trial'; otherwise set trials.with_fault"
        if fault.trial in (load.name for load in loads):
            yield f"{location}.trial: a load has the same name"


def _check_arrivals(scenario: Scenario) -> Iterator[str]:
    if len(scenario.arrivals) < 2:
        return
    if scenario.loads:
        yield ".arrivals: the curve has no effect, because each [[load]] sets a rate"
    phases = scenario.phases
    held_s = max([phases.after_fault_s, *(f.hold_s or 0 for f in scenario.faults)])
    if scenario.arrivals[-2].at_s >= (load_s := phases.fault_at_s + held_s):
        yield (
            f".arrivals: the curve lasts {scenario.arrivals[-1].at_s:g} s, but the "
            f"load ends after {load_s:g} s; raise phases.baseline_s"
        )


CONSTRAINT_CHECKS: dict[ScenarioCheck, str] = {
    _check_primary_metrics: "primary",
    _check_sessions: "session workload",
    _check_customers: "customers",
    _check_loads: "load knee workload",
    _check_sweep: "knee session load workload",
    _check_faults: "fault phases site",
    _check_fault_commands: "fault",
}
NEW_RUN_CHECKS: dict[ScenarioCheck, str] = {
    _check_names: "name session",
    _check_faults_take_effect: "fault load trials",
    _check_arrivals: "arrivals load phases fault",
}
"""Checks that apply only to new runs, so that older stored runs stay readable."""


def _conflicting_setting_errors(
    file_tables: TomlTables, scenario: Scenario, broken: set[str], where: str
) -> Iterator[str]:
    """Yield an error for each setting in the file that conflicts with another one."""

    def written(name: str, empty: Any) -> Any:
        return empty if name in broken else file_tables.get(name) or empty

    for number, load in enumerate(written("load", [])):
        if "of_knee" in load and "sessions_per_s" in load:
            yield f"{where}.load[{number}]: set sessions_per_s or of_knee, not both"
    timeout_ms = written("retry", {}).get("attempt_timeout_ms", 0)
    if "patience_ms" not in broken and timeout_ms > scenario.patience_ms:
        yield f"{where}.retry.attempt_timeout_ms: no effect above patience_ms"
    mean_ms = written("think", {}).get("mean_ms", 0)
    if mean_ms and mean_ms > scenario.think.max_ms:
        yield f"{where}.think.mean_ms: it is above max_ms"
    trips: dict[frozenset[str], float] = {}
    for site in written("site", []):
        for other, ms in site.get("round_trips_ms", {}).items():
            if trips.setdefault(frozenset((site["name"], other)), ms) != ms:
                yield (
                    f"{where}: two different round trips between "
                    f"{format_redacted_value(site['name'])} "
                    f"and {format_redacted_value(other)}"
                )
