"""Measures targets under a scenario: `chandlery compare`, `bench run` and `reproduce`.

A run is either new, resumed after an interruption (`--resume`), or repeated from
another run's manifest. Resuming needs only the run's folder, and is refused if the
scenario, seed or library versions have changed.
"""

import argparse
import dataclasses
import signal
import sys
import time
import tomllib
from collections.abc import Coroutine, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, nullcontext
from dataclasses import asdict, dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from chandlery.bench.analysis.comparing.changes import figure_changes
from chandlery.bench.analysis.comparing.setting_changes import manifest_differences
from chandlery.bench.capacity.delegation import logout_warning
from chandlery.bench.cli import (
    CUSTOM_RUN_OPTIONS,
    CUSTOM_RUN_SCENARIO,
    DEFAULT_SCENARIO,
)
from chandlery.bench.clients.transactions import read_funders
from chandlery.bench.cluster import placement
from chandlery.bench.cluster.launch import open_cluster
from chandlery.bench.cluster.preflight import ClusterPlan, preflight
from chandlery.bench.commands import check
from chandlery.bench.commands.machine_plan import (
    allowance_notices,
    check_same_cpu_allowance,
    check_same_filesystem,
    choose_run_cpu_allowance,
    default_worker_settings,
    describe_data_root,
    server_size_warnings,
    validate_scenario_server_cores,
    validate_server_cores,
)
from chandlery.bench.commands.notices import (
    describe_external_targets,
    find_unmet_requests,
)
from chandlery.bench.commands.runs import (
    format_list_with_heading,
    print_headline_changes,
    read_run_result,
    write_report,
)
from chandlery.bench.commands.workload_options import (
    NO_WORKLOAD_OPTIONS,
    SERVICE_DIGEST_KEY,
    VARIANTS_DIGEST_KEY,
    ChosenWorkload,
    WorkloadOptions,
    apply_workload_to_targets,
    load_chosen_workload,
    load_stored_workload,
    targets_for_variants,
)
from chandlery.bench.errors import (
    BenchError,
    BenchFieldReader,
    StorageError,
    check_range,
)
from chandlery.bench.faults.commands import (
    find_external_target_errors,
    redact_fault_commands,
    restore_fault_commands,
)
from chandlery.bench.harness.loading import compile_contracts
from chandlery.bench.live.server import serve_live_page
from chandlery.bench.load.actors import WorkerLost
from chandlery.bench.load.generator import calibrate_http_client
from chandlery.bench.load.workers import (
    WorkerSettings,
    open_worker_pool,
    worker_settings,
    worker_settings_for_resume,
)
from chandlery.bench.progress import Terminal
from chandlery.bench.report.throughput import describe_cpu_allowance
from chandlery.bench.results.allowance import (
    CPU_ALLOWANCE_KEY,
    cpu_allowance_from_manifest,
)
from chandlery.bench.results.descriptor import (
    PRIMARY,
    ROLES_INCLUDING_PRIMARY,
    STANDBY,
    RoleByComponent,
)
from chandlery.bench.results.folder import (
    MANIFEST_FILE,
    SCENARIO_FILE,
    RunFolder,
    to_json_data,
)
from chandlery.bench.results.machine import collect_machine_info, package_versions
from chandlery.bench.results.records import Manifest
from chandlery.bench.results.upgrade import MANIFEST, read_scenario_text
from chandlery.bench.running.background_install import BackgroundPackageInstall
from chandlery.bench.running.campaign import Campaign
from chandlery.bench.running.fitting import falls_back_to_pyevm
from chandlery.bench.running.planning import plan_fault_trials
from chandlery.bench.running.resuming import resume_hint
from chandlery.bench.running.session import run_event_loop
from chandlery.bench.running.time_estimate import expected_run_minutes
from chandlery.bench.targets.programs import check_platform
from chandlery.bench.targets.remote import apply_accounts_file_to_targets
from chandlery.bench.targets.service_record import record_service
from chandlery.bench.targets.spec import (
    CENTRAL_RUNGS,
    TargetSpec,
    describe_site_placements,
    distinct_component_roles,
    is_local_target,
    parse_target,
    parse_targets,
    spec_with_detection_timeout,
    target_roles_by_component,
    upgrade_targets_to_multi_region,
)
from chandlery.bench.workload.fitting import LOAD_FIT_KEY, LoadFit, plan_load_fit
from chandlery.bench.workload.profile import WorkloadProfile
from chandlery.bench.workload.reading import (
    CHECK_SCENARIO,
    find_scenario,
    load_scenario,
    parse_scenario,
    user_setting_names,
    without_unrequested_sweep,
)
from chandlery.bench.workload.scenario import (
    LOAD_GENERATOR_ROLE,
    SEED_MAX,
    SESSIONS_PER_S_MAX,
    VALIDATOR_ONLY_FAULTS,
    Fault,
    Scenario,
    faults_for_target,
)
from chandlery.bench.workload.settings import ScenarioErrorCollector
from chandlery.bench.workload.shop import SHOP_WORKLOAD
from chandlery.common.disks import find_data_root
from chandlery.common.durable_files import write_durably
from chandlery.common.install_info import rust_extension_install_hint
from chandlery.common.redaction import REDACTED, redact_urls_in_text
from chandlery.common.settings import format_redacted_value, suggest_closest_name

SIGNAL_EXIT_BASE = 128  # Exit codes from 128 up mean that a signal stopped the run.


def run(arguments: argparse.Namespace) -> int:
    """Start or resume a run, and print its report."""
    _require_report_libraries()
    if arguments.scenario == CHECK_SCENARIO:
        return check.run(arguments)
    terminal = Terminal()
    if warning := logout_warning():
        terminal.print_line(warning)
    cluster = getattr(arguments, "cluster", "")
    workers = worker_settings(arguments.generators, arguments.workers, cluster)
    if getattr(arguments, "resume", None) is not None:
        profile = _stored_scenario(arguments.resume).workload
        named_scenario = _user_specified_scenario(arguments, profile)
        _check_resume_options_unchanged(arguments, named_scenario)
        resumed_run = resume(
            arguments.resume,
            terminal,
            workers,
            named_scenario,
            WorkloadOptions.from_arguments(arguments),
            arguments.target or (),
        )
        return measure_and_report(resumed_run, arguments.resume, arguments.json)
    workload = load_chosen_workload(WorkloadOptions.from_arguments(arguments))
    scenario, targets = _scenario_and_targets(arguments, workload)
    specs = apply_workload_to_targets(parse_targets(targets), workload)
    defaults = targets_for_variants(
        _default_targets(arguments, scenario, workload),
        WorkloadOptions.from_arguments(arguments),
    )
    if not arguments.target and len(targets) < len(defaults) and workload:
        terminal.print_line(
            f"of the scenario's targets, {', '.join(targets)} can run the workload"
        )
    if scenario.sites and not cluster:
        _validate_multi_site_generators(workers, len(scenario.sites))
        for line in describe_site_placements(scenario.sites, specs):
            terminal.print_line(line)
    if arguments.accounts:
        if not any(spec.is_remote for spec in specs):
            raise BenchError("--accounts is for chains that run elsewhere (chain=URL)")
        read_funders(Path(arguments.accounts))
    if workload is not None and any(spec.backend == "chain" for spec in specs):
        compile_contracts(workload.loaded_file.source)
    seed = scenario.seed if arguments.seed is None else arguments.seed
    if abs(seed) > SEED_MAX:
        raise BenchError("--seed must be an integer of at most 2^63")
    server_cores = getattr(arguments, "server_cores", None)
    if server_cores is not None:
        validate_server_cores(server_cores, scenario, specs, bool(cluster))
    else:
        path = scenario_path(arguments)
        validate_scenario_server_cores(path, scenario, specs, bool(cluster))
    load_fit = _requested_load_fit(arguments, scenario, workload, specs)
    terminal.print_line(
        f"scenario {scenario.name} ({scenario.size}), seed {seed}, "
        f"{len(targets)} target(s), about {expected_run_minutes(scenario, targets)} min"
    )
    path = scenario_path(arguments)
    not_run = [*find_unmet_requests(scenario, path, specs, bool(cluster))]
    for text in not_run:
        terminal.print_line(f"not run: {text}")
    if _has_slow_chain(arguments, specs):
        terminal.print_line(
            "the chain runs on py-evm, which is much slower than the native executor; "
            f"to get that, {rust_extension_install_hint()}"
        )
    request = RunRequest(
        scenario,
        targets,
        Path(arguments.out),
        seed,
        str(arguments.accounts),
        workers,
        getattr(arguments, "beside", 0),
        # Only `chandlery compare` serves a web page with live progress. That command is
        # recognised by its --resume option.
        serves_live_page=hasattr(arguments, "resume"),
        is_generator_count_automatic=workers is None,
        workload=workload,
        server_cores=server_cores,
        load_fit=load_fit,
        not_run=not_run,
        writes_early_report=True,
    )
    request = add_cluster_plan(request, terminal)
    folder = create_run_folder(request)
    work = measure_all_targets(request, terminal, folder)
    return measure_and_report(work, folder.path, arguments.json)


def _require_report_libraries() -> None:
    """Fail now, not after the measurement, when the report first imports these. The
    command line adds how to install them.
    """
    for name in ("jinja2", "matplotlib"):
        if find_spec(name) is None:
            raise ModuleNotFoundError(f"No module named '{name}'", name=name)


def scenario_path(arguments: argparse.Namespace) -> Path:
    """Return the file of a new run's scenario."""
    is_custom = any(getattr(arguments, name, None) for name in CUSTOM_RUN_OPTIONS)
    default = CUSTOM_RUN_SCENARIO if is_custom else DEFAULT_SCENARIO
    return find_scenario(arguments.scenario or default)


def _default_targets(
    arguments: argparse.Namespace, scenario: Scenario, workload: ChosenWorkload | None
) -> tuple[str, ...]:
    """Return the scenario's targets. Those of `first_load_only` are extras for the shop
    on one machine, and may not be able to run anywhere else.
    """
    options = (getattr(arguments, name, "") for name in ("sites", "cluster", "workers"))
    is_plain_run = workload is None and not any(options)
    return scenario.targets if is_plain_run else scenario.main_targets


def _scenario_and_targets(
    arguments: argparse.Namespace, workload: ChosenWorkload | None
) -> tuple[Scenario, tuple[str, ...]]:
    """Read and check the scenario of a new run, and choose its targets."""
    path = scenario_path(arguments)
    sites = getattr(arguments, "sites", "")

    def choose_targets(scenario: Scenario) -> tuple[str, ...]:
        defaults = _default_targets(arguments, scenario, workload)
        if sites:
            defaults = upgrade_targets_to_multi_region(defaults)
        targets = targets_for_variants(
            arguments.target or defaults, WorkloadOptions.from_arguments(arguments)
        )
        if workload is not None and not arguments.target:
            return workload.supported_targets(targets)
        return targets

    scenario = load_scenario(
        path,
        sites,
        lambda parsed: target_and_fault_errors(
            parsed, choose_targets(parsed), path.name
        ),
        SHOP_WORKLOAD if workload is None else workload.loaded_file.workload_profile,
    )
    targets = choose_targets(scenario)
    if any(spec.is_remote for spec in parse_targets(targets)):
        scenario = without_unrequested_sweep(scenario, path)
    return scenario, targets


def _requested_load_fit(
    arguments: argparse.Namespace,
    scenario: Scenario,
    workload: ChosenWorkload | None,
    specs: Sequence[TargetSpec],
) -> LoadFit | None:
    """Return the fit for `--max-rate`, or one whose rate is still to be measured.
    Return None if the scenario's rates apply as they are.
    """
    path = scenario_path(arguments)
    fit = LoadFit(user_setting_names(path))
    has_curve = len(scenario.arrivals) > 1
    if (rate := getattr(arguments, "max_rate", None)) is not None:
        check_range("--max-rate", rate, 0.001, SESSIONS_PER_S_MAX)
        if has_curve:
            raise BenchError(f"--max-rate: {scenario.name} has no constant rate")
        return plan_load_fit(scenario, fit, rate)
    has_own_rate = "arrivals" in fit.user_settings or "load" in fit.user_settings
    is_capacity_unknown = workload is not None or _has_slow_chain(arguments, specs)
    return fit if is_capacity_unknown and not (has_own_rate or has_curve) else None


def _has_slow_chain(arguments: argparse.Namespace, specs: Sequence[TargetSpec]) -> bool:
    """Return whether a chain is certain to fall back to py-evm."""
    # A cluster's machines, or a build in the background, may have the native executor.
    if getattr(arguments, "cluster", None) or getattr(arguments, "beside", None):
        return False
    return any(map(falls_back_to_pyevm, specs))


def _stored_scenario(run: Path) -> Scenario:
    return parse_scenario(read_scenario_text(RunFolder.open(run).path), SCENARIO_FILE)


def add_cluster_plan(request: RunRequest, terminal: Terminal) -> RunRequest:
    """Check the cluster, if the run has one, and add its plan to the request."""
    scenario = request.scenario
    workers = request.workers
    if workers is None or not workers.is_cluster:
        if scenario.hosts or any(fault.whole_host for fault in scenario.faults):
            raise BenchError("the scenario's [[host]] and whole_host need --cluster")
        return request
    specs = apply_workload_to_targets(
        parse_targets(tuple(request.targets)), request.workload
    )
    plan = run_event_loop(preflight(workers, scenario, specs, terminal))
    return dataclasses.replace(request, cluster_plan=plan)


def _user_specified_scenario(
    arguments: argparse.Namespace, workload: WorkloadProfile
) -> Scenario | None:
    """Return the scenario that the user named for a stored run, if any."""
    if getattr(arguments, "scenario", None) is None:
        return None
    return load_scenario(
        find_scenario(arguments.scenario),
        getattr(arguments, "sites", ""),
        None,
        workload,
    )


def _validate_multi_site_generators(
    workers: WorkerSettings | None, site_count: int
) -> None:
    """Check that the load generator settings suit a run with several geographic sites.

    The generators must be local, because they connect through TCP proxies on this
    machine. Each generator serves one site, so their number must be a multiple of the
    number of sites. Raises BenchError otherwise.
    """
    if workers is None:
        return
    if workers.scheduler_address:
        raise BenchError("--workers cannot be used with several sites")
    if workers.count is None or workers.count % site_count:
        raise BenchError(
            f"--generators: each generator serves one site, so {site_count} sites "
            f"need a multiple of {site_count}"
        )


def measure_and_report(run: Coroutine[Any, Any, Any], path: Path, as_json: bool) -> int:
    """Execute a benchmark run and report its results. If the run is interrupted, the
    disk is full or a worker is lost, report the partial results and print the command
    that resumes it.
    """
    reason = ""
    stop_code = 0
    try:
        run_event_loop(run)
    except KeyboardInterrupt:
        reason, stop_code = "stopped by Ctrl-C", 128 + signal.SIGINT
    except SystemExit as system_exit:
        reason, stop_code = "stopped by a signal", int(system_exit.code or 0)
    except StorageError as storage_error:
        reason, stop_code = (
            f"{storage_error}; make room there",
            int(storage_error.exit_code),
        )
    except WorkerLost as worker_error:
        reason, stop_code = (
            f"{worker_error}; start it again",
            int(worker_error.exit_code),
        )
    if stop_code and not (path / MANIFEST_FILE).is_file():
        print(f"\nchandlery: {reason} before anything was measured", file=sys.stderr)
        return stop_code
    code = write_report(path, as_json)
    if reason:
        print(f"\nchandlery: {reason}. {resume_hint(path)}", file=sys.stderr)
    return stop_code or code


def _check_resume_options_unchanged(
    arguments: argparse.Namespace, named_scenario: Scenario | None
) -> None:
    """Raise BenchError if an option given with --resume differs from the value that the
    run was started with. The new value would otherwise be silently ignored.
    """
    run: Path = RunFolder.open(arguments.resume).path
    manifest = MANIFEST.read(run / MANIFEST_FILE)
    targets = stored_targets = None
    if arguments.target:
        targets = targets_for_variants(
            arguments.target, WorkloadOptions.from_arguments(arguments)
        )
        fields = BenchFieldReader(manifest, MANIFEST_FILE)
        stored_targets = stored_target_arguments(fields, targets)
        # It is enough to repeat those whose credentials the run lacks.
        if {*targets} == {*stored_targets} - {*fields.read_strings("target_texts")}:
            targets = None
    cities = getattr(arguments, "sites", "")
    sites = manifest.get("scenario", {}).get("sites", ())
    options: dict[str, tuple[object, object]] = {
        "--sites": (cities or None, ",".join(site["name"] for site in sites)),
        "--target": (targets, stored_targets),
        "--seed": (arguments.seed, manifest.get("seed")),
        "--accounts": (arguments.accounts or None, manifest.get("accounts")),
        "--max-rate": (
            getattr(arguments, "max_rate", None),
            manifest.get(LOAD_FIT_KEY, {}).get("sessions_per_s"),
        ),
        "--server-cores": (
            getattr(arguments, "server_cores", None),
            cpu_allowance_from_manifest(manifest).cores,
        ),
    }
    if named_scenario is not None:
        named_scenario = scenario_without_secrets(
            named_scenario, parse_targets(named_scenario.targets)
        )
        options["--scenario"] = (
            tomllib.loads(named_scenario.source),
            tomllib.loads(_stored_scenario(run).source),
        )
    for flag, (given, stored) in options.items():
        if given is not None and given != stored:
            raise BenchError(
                f"{run} was started with another {flag.strip('-')}, which it must "
                f"keep: leave out {flag}, or start a new run"
            )


def reproduce(arguments: argparse.Namespace) -> int:
    """Repeat a run from its manifest, and compare the new results with the old."""
    _require_report_libraries()
    path: Path = arguments.manifest
    if path.is_dir():
        path = path / MANIFEST_FILE
    manifest = MANIFEST.read(path)
    for field in ("scenario_source", "target_texts", "seed"):
        if field not in manifest:
            raise BenchError(
                f"{path} does not hold '{field}': the run is too old to be "
                "reproduced; use a newer run"
            )
    fields = BenchFieldReader(manifest, str(path))
    source = fields.read_string("scenario_source")
    texts = stored_target_arguments(fields, arguments.target or ())
    if not {*texts}.issuperset(arguments.target or ()):
        raise BenchError(
            "--target can only repeat one of the run's own targets; to measure another "
            "one, use `chandlery compare`"
        )
    seed = fields.read_integer("seed", low=-SEED_MAX, high=SEED_MAX)
    current = {
        "packages": package_versions(),
        "machine": collect_machine_info(find_data_root()),
    }
    run_changes = manifest_differences({k: manifest[k] for k in current}, current)
    terminal = Terminal()
    if warning := logout_warning():
        terminal.print_line(warning)
    heading = "This run differs from the original in"
    differences = format_list_with_heading(heading, run_changes, "nothing recorded")
    terminal.print_line(differences.strip())
    stored = parse_scenario(source, "manifest's scenario")
    named_scenario = _user_specified_scenario(arguments, stored.workload)
    if named_scenario and not any(fault.inject for fault in stored.faults):
        raise BenchError("--scenario is for runs whose faults had shell commands")
    scenario = restore_fault_commands(stored, named_scenario)
    request = RunRequest(
        scenario,
        texts,
        Path(arguments.out),
        seed,
        str(manifest.get("accounts", "")),
        worker_settings_for_resume(
            manifest.get("generators"),
            worker_settings(None, arguments.workers, getattr(arguments, "cluster", "")),
        ),
        workload=load_stored_workload(
            stored.workload,
            manifest,
            path.parent,
            WorkloadOptions.from_arguments(arguments),
            terminal.print_line,
        ),
        server_cores=cpu_allowance_from_manifest(manifest).cores,
        load_fit=Manifest.from_json(manifest, str(path)).load_fit,
        not_run=manifest.get("not_run", ()),
        writes_early_report=True,
    )
    request = add_cluster_plan(request, terminal)
    folder = create_run_folder(request)
    work = measure_all_targets(request, terminal, folder)
    code = measure_and_report(work, folder.path, arguments.json)
    is_complete = code < SIGNAL_EXIT_BASE
    if is_complete and (path.parent / "targets").is_dir() and not arguments.json:
        runs = read_run_result(path.parent), read_run_result(folder.path)
        heading = "New results relative to the original run"
        print_headline_changes(figure_changes(*runs), heading)
    return code


@dataclass(frozen=True, slots=True)
class RunRequest:
    """The parameters of a benchmark run.

    `accounts_file` names a file of funded accounts, for chains that the benchmark does
    not start. `workers` holds the settings of the load generator processes.
    `background_install_pgid` is the process group of a background installation, which
    is paused during measurements.
    """

    scenario: Scenario
    targets: Sequence[str]
    output_folder: Path
    seed: int
    accounts_file: str = ""
    workers: WorkerSettings | None = None
    background_install_pgid: int = 0
    serves_live_page: bool = False
    """Whether to serve a web page that shows the run's progress."""
    cluster_plan: ClusterPlan | None = None
    """The hosts on which the targets run, as `add_cluster_plan` plans them."""
    is_generator_count_automatic: bool = False
    """Whether the machine's spare cores decide the number of load generators."""
    workload: ChosenWorkload | None = None
    """The user's workload. The default is the built-in shop."""
    server_cores: float | None = None
    """The CPU allowance of each server, if it overrides the scenario's."""
    load_fit: LoadFit | None = None
    """The limit on the scenario's rates. If it has no rate yet, the run chooses one."""
    not_run: Sequence[str] = ()
    """What the scenario's file asks for, but this run leaves out."""
    writes_early_report: bool = False
    """Whether to write a report as soon as every target has a trial."""


def create_run_folder(request: RunRequest) -> RunFolder:
    """Create the folder of a new run and store its scenario."""
    # Unknown target names are refused before anything is created.
    specs = parse_targets(tuple(request.targets))
    if request.cluster_plan is None:
        check_platform(specs)
    folder = RunFolder.create(request.output_folder, request.scenario.name)
    source = scenario_without_secrets(request.scenario, specs).source
    write_durably(folder.path / SCENARIO_FILE, source)
    return folder


async def measure_all_targets(
    request: RunRequest, terminal: Terminal, folder: RunFolder | None = None
) -> RunFolder:
    """Measure every target and return the run's folder, without the final report.

    A caller that needs the folder even after an interruption should create it with
    `create_run_folder` and pass it in.
    """
    folder = folder or create_run_folder(request)
    specs = apply_accounts_file_to_targets(
        parse_targets(tuple(request.targets)), request.accounts_file
    )
    specs = apply_workload_to_targets(specs, request.workload)
    manifest = new_manifest(request.scenario, specs, request.seed, folder)
    manifest["accounts"] = request.accounts_file
    manifest["not_run"] = list(request.not_run)
    for line in describe_external_targets(request.scenario, specs):
        terminal.print_line(line)
    if request.load_fit is not None:
        manifest[LOAD_FIT_KEY] = to_json_data(request.load_fit)
    if request.workload is not None and request.workload.service_digest:
        manifest[SERVICE_DIGEST_KEY] = request.workload.service_digest
    if request.workload is not None and request.workload.variants_digest:
        manifest[VARIANTS_DIGEST_KEY] = request.workload.variants_digest
    if request.scenario.knee is not None:
        allowance = choose_run_cpu_allowance(
            request.scenario,
            specs,
            request.cluster_plan is not None,
            request.server_cores,
        )
        manifest[CPU_ALLOWANCE_KEY] = asdict(allowance)
        if request.cluster_plan is None:
            terminal.print_line(describe_cpu_allowance(allowance))
    allowance = cpu_allowance_from_manifest(manifest)
    workers = request.workers
    for warning in server_size_warnings(specs, allowance):
        terminal.print_line(warning)
    if request.is_generator_count_automatic:
        workers = default_worker_settings(request.scenario, allowance)
    for notice in allowance_notices(allowance, workers):
        terminal.print_line(notice)
    if request.cluster_plan is None and not all(spec.is_remote for spec in specs):
        terminal.print_line(describe_data_root())
    page = (
        serve_live_page(folder.path, terminal)
        if request.serves_live_page
        else nullcontext()
    )
    async with page:
        terminal("calibrating the load generator")
        manifest["calibration"] = asdict(
            await calibrate_http_client(request.scenario.client)
        )
        campaign = Campaign(request.scenario, specs, folder, manifest, terminal)
        campaign.background_install = BackgroundPackageInstall(
            request.background_install_pgid
        )
        campaign.workload = request.workload.loaded_file if request.workload else None
        campaign.is_early_report_wanted = request.writes_early_report
        await _run_remaining_trials(campaign, workers, manifest, request.cluster_plan)
    return folder


async def resume(
    path: Path,
    terminal: Terminal,
    crew: WorkerSettings | None = None,
    named: Scenario | None = None,
    options: WorkloadOptions = NO_WORKLOAD_OPTIONS,
    targets: Sequence[str] = (),
) -> RunFolder:
    """Resume an interrupted run. If the run uses remote load generators, `crew` gives
    their current address. If its faults have shell commands, `named` supplies them.
    `targets` supplies the credentials of its URLs.
    """
    folder, stored, manifest = reopen_run(path)
    scenario = restore_fault_commands(stored, named)
    specs = stored_target_specs(BenchFieldReader(manifest, MANIFEST_FILE), targets)
    specs = apply_accounts_file_to_targets(specs, manifest.get("accounts", ""))
    workload = load_stored_workload(
        stored.workload, manifest, path, options, terminal.print_line
    )
    specs = apply_workload_to_targets(specs, workload)
    settings = worker_settings_for_resume(manifest.get("generators"), crew)
    plan = None
    if settings is not None and settings.is_cluster:
        plan = await preflight(settings, scenario, specs, terminal)
        plan.check_matches_manifest(manifest["cluster"])
    elif not all(spec.is_remote for spec in specs):
        check_same_filesystem(manifest["machine"])
    check_same_cpu_allowance(cpu_allowance_from_manifest(manifest), specs)
    for line in describe_external_targets(scenario, specs):
        terminal.print_line(line)
    terminal.print_line("reading what was measured")
    campaign = Campaign(scenario, specs, folder, manifest, terminal)
    campaign.workload = workload.loaded_file if workload else None
    campaign.is_early_report_wanted = True
    async with serve_live_page(folder.path, terminal):
        await _run_remaining_trials(campaign, settings, manifest, plan)
    return folder


async def _run_remaining_trials(
    campaign: Campaign,
    settings: WorkerSettings | None,
    manifest: dict[str, Any],
    plan: ClusterPlan | None,
) -> None:
    """Run the remaining trials, with a pool of load generators if one is configured."""
    async with AsyncExitStack() as stack:
        if settings is not None:
            if plan is None:
                pool = await stack.enter_async_context(open_worker_pool(settings))
            else:
                cluster_context = open_cluster(plan, settings.count)
                campaign.cluster = await stack.enter_async_context(cluster_context)
                pool = campaign.cluster.load_worker_pool
                manifest.setdefault("cluster", plan.as_manifest_entry())
            manifest["generators"] = settings.as_manifest_entry(len(pool))
            campaign.worker_pool = pool
        campaign.save_manifest()
        await campaign.run()


# The manifest


def new_manifest(
    scenario: Scenario, specs: list[TargetSpec], seed: int, folder: RunFolder
) -> dict[str, Any]:
    """Return the manifest of a new run. It includes the scenario's text, so that the
    manifest alone is enough to repeat the run.
    """
    scenario = scenario_without_secrets(scenario, specs)
    data = dataclasses.asdict(scenario)
    source = data.pop("source")
    return {
        **MANIFEST.header,
        "run": folder.path.name,
        "started_at": time.time(),
        "targets": [spec.name for spec in specs],
        "target_texts": [spec.redacted_text for spec in specs],
        "services": {
            spec.name: asdict(record_service(spec.application))
            for spec in specs
            if spec.kind == "central" and spec.application is not None
        },
        "seed": seed,
        "machine": collect_machine_info(find_data_root()),
        "packages": package_versions(),
        "scenario": data,
        "scenario_source": source,
        "spent_s": 0.0,
        "left_out": [],
        "resumed": [],
    }


def scenario_without_secrets(scenario: Scenario, specs: list[TargetSpec]) -> Scenario:
    """Return the scenario without its commands and its URLs' secrets, for storage."""
    scenario = redact_fault_commands(scenario)
    source = scenario.source
    for spec in specs:
        source = source.replace(spec.text, spec.redacted_text)
    # The file may also have targets that `--target` has replaced, or comments.
    source = redact_urls_in_text(source)
    redacted = {spec.text: spec.redacted_text for spec in specs}
    targets = tuple(redact_urls_in_text(redacted.get(t, t)) for t in scenario.targets)
    return dataclasses.replace(scenario, source=source, targets=targets)


def stored_target_arguments(
    manifest: BenchFieldReader, given: Sequence[str] = ()
) -> tuple[str, ...]:
    """Return a stored run's targets as the user typed them. A run keeps no secrets of a
    URL, so such a target must be among the `given` ones again.
    """
    typed = {parse_target(text).redacted_text: text for text in given}
    texts = tuple(typed.get(t, t) for t in manifest.read_strings("target_texts"))
    for text in texts:
        if REDACTED in text:
            raise BenchError(
                f"{text} was given with a secret, which runs do not store; repeat the "
                "run's --target options"
            )
    return texts


def stored_target_specs(
    manifest: BenchFieldReader, given: Sequence[str] = ()
) -> list[TargetSpec]:
    """Return the targets of a resumed run, with the names stored in its manifest. The
    stored names are used because a newer release might derive different names from
    URLs.
    """
    texts_and_names = zip(
        stored_target_arguments(manifest, given),
        manifest.read_strings("targets"),
        strict=True,
    )
    return [
        dataclasses.replace(parse_target(text), name=name)
        for text, name in texts_and_names
    ]


def reopen_run(path: Path) -> tuple[RunFolder, Scenario, dict[str, Any]]:
    """Open an interrupted run in order to resume it.

    Raises BenchError if library versions have changed since the run began while
    chandlery's own version has not. If chandlery's version has changed, the run is
    resumed whatever else changed, and the manifest records the new versions.
    """
    folder = RunFolder.open(path)
    manifest = MANIFEST.read(path / MANIFEST_FILE)
    if "target_texts" not in manifest:
        raise BenchError(f"{path} was made before runs could be resumed; run it again")
    versions = package_versions()
    changed = sorted(
        name
        for name in {*versions, *manifest["packages"]}
        if versions.get(name) != manifest["packages"].get(name)
    )
    if "chandlery" in changed:
        resumed_with = manifest.setdefault("resumed_with", [])
        resumed_with += [] if versions in resumed_with else [versions]
    elif changed:
        raise BenchError(
            f"{path} was started with other versions of {', '.join(changed)}; results "
            "of two versions cannot be mixed: start a new run, or install the "
            "manifest's versions"
        )
    manifest["resumed"].append(time.time())
    # Trials were skipped for lack of time, so give the resumed run a new time budget.
    if manifest["left_out"]:
        manifest["spent_s"] = 0.0
        manifest["left_out"] = []
    return folder, _stored_scenario(path), manifest


# Checks for unknown targets and for faults that match no component


def target_and_fault_errors(
    scenario: Scenario, texts: Sequence[str], where: str
) -> list[str]:
    """Return error messages for invalid target names and for invalid faults."""
    problems = ScenarioErrorCollector()
    specs = []
    for text in texts:
        with problems.catch_and_record_error("targets"):
            specs.append(parse_target(text))
    if has_all_targets := not problems.messages:
        external = [spec.name for spec in specs if spec.is_remote]
        problems.messages += find_external_target_errors(scenario, external, where)
        named = {name for f in scenario.faults if not f.inject for name in f.targets}
        problems.messages += [
            f"give the external target {name} another name, or it would get the "
            "faults of chandlery's own target of that name"
            for name in external
            if name in named and is_local_target(name)
        ]
    fault_errors = _scenario_fault_errors(
        scenario, specs, where, has_all_targets
    ).messages
    host_errors = [*placement.host_assignment_errors(scenario.hosts or (), where)]
    if has_all_targets and not host_errors:
        host_errors += _unknown_component_errors(scenario, specs, where)
    return [*problems.messages, *fault_errors, *host_errors]


def _unknown_component_errors(
    scenario: Scenario, specs: Sequence[TargetSpec], file_name: str
) -> Iterator[str]:
    """Yield an error for each name in a `holds` list that is no component or role. The
    scenario's own targets count too, so that `--target` can select some of them.
    """
    default_specs = [
        parse_target(text) for text in scenario.targets if is_local_target(text)
    ]
    components = [
        component
        for spec in (*specs, *default_specs)
        for component in target_roles_by_component(spec).items()
    ]
    known_names = {name for component in components for name in component} - {PRIMARY}
    tables = [
        ("site", number, site.holds) for number, site in enumerate(scenario.sites)
    ]
    tables += [("host", n, host.holds) for n, host in enumerate(scenario.hosts or ())]
    for table, number, holds in tables:
        for name in holds:
            if name not in known_names and (table, name) != (
                "host",
                LOAD_GENERATOR_ROLE,
            ):
                yield (
                    f"{file_name}.{table}[{number}].holds: no target has a component "
                    f"or role {format_redacted_value(name)}; there are "
                    f"{', '.join(sorted(known_names))}"
                    f"{suggest_closest_name(name, known_names)}"
                )


def _scenario_fault_errors(
    scenario: Scenario, specs: Sequence[TargetSpec], file_name: str, is_whole: bool
) -> ScenarioErrorCollector:
    """Collect the errors in a scenario's faults.

    `is_whole` says whether `specs` contains all targets of the run. Only then is it an
    error for a fault to match no component.
    """
    problems = ScenarioErrorCollector()
    if not scenario.faults:
        return problems
    target_roles = {spec.name: target_roles_by_component(spec) for spec in specs}
    for number, fault in enumerate(scenario.faults):
        if fault.inject:
            continue  # A command needs no component.
        location = f"{file_name}.fault[{number}]"
        with problems.catch_and_record_error("fault"):
            for spec in specs:
                is_affected = fault.site or fault.matches_any_role(
                    distinct_component_roles([target_roles[spec.name]])
                )
                if is_affected and fault in faults_for_target(
                    scenario, spec.name, fault.trial
                ):
                    spec_with_detection_timeout(spec, fault.detection_s)
            # Two kinds of fault need not match a component. A fault with `site` set
            # always affects that site. A fault with `trial` set is skipped if nothing
            # matches, so that --target works with any shipped scenario.
            if not fault.site:
                _check_fault_targets_and_roles(fault, target_roles, location)
            if is_whole and not fault.site and not fault.trial:
                _check_fault_matches_component(scenario, fault, target_roles, location)
    if problems.messages or not is_whole or not any(target_roles.values()):
        return problems
    is_shared = any(faults_for_target(scenario, name) for name in target_roles)
    if not is_shared and not plan_fault_trials(scenario, specs, 0):
        fault_targets = dict.fromkeys(
            n for f in scenario.faults for n in f.targets or f.roles
        )
        problems.add(
            "fault",
            f"{file_name}: nothing would be broken: its faults are for "
            f"{', '.join(fault_targets)}, and this run has {', '.join(target_roles)}",
        )
    return problems


def _check_fault_targets_and_roles(
    fault: Fault, target_roles: Mapping[str, RoleByComponent], location: str
) -> None:
    for name in fault.targets:
        if name not in target_roles and not is_local_target(name):
            known_names = [*target_roles, *CENTRAL_RUNGS]
            raise BenchError(
                f"{location}.targets: there is no target '{name}'; this run has "
                f"{', '.join(target_roles)}{suggest_closest_name(name, known_names)}"
            )
    roles = ROLES_INCLUDING_PRIMARY.union(
        [STANDBY], distinct_component_roles(target_roles.values())
    )
    for role in fault.roles:
        if role not in roles:
            raise BenchError(
                f"{location}.roles: there is no role '{role}'; there are "
                f"{', '.join(sorted(roles))}{suggest_closest_name(role, roles)}"
            )


def _check_fault_matches_component(
    scenario: Scenario,
    fault: Fault,
    target_roles: Mapping[str, RoleByComponent],
    location: str,
) -> None:
    """Raise BenchError if a fault matches no component of the targets it is for."""
    affected = {
        name: target_roles[name]
        for name in target_roles
        if fault in faults_for_target(scenario, name)
    }
    available_roles = distinct_component_roles(affected.values())
    if (
        affected
        and fault.kind in VALIDATOR_ONLY_FAULTS
        and "validator" not in available_roles
    ):
        raise BenchError(
            f"{location}.kind: nothing would be broken: '{fault.kind}' works only on "
            f"validators, but its targets are {', '.join(affected)}"
        )
    if not affected or fault.matches_any_role(available_roles):
        return
    if available_roles:
        raise BenchError(
            f"{location}.roles: nothing would be broken: {', '.join(affected)} has no "
            f"{' or '.join(fault.roles)}, only {', '.join(available_roles)}"
        )
    if fault.targets:
        raise BenchError(
            f"{location}.targets: nothing can be broken in {', '.join(affected)}, "
            "which is "
            "known by its URL alone; give the fault 'inject' and 'heal' commands"
        )
