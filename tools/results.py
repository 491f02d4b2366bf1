"""Measures everything that the documentation publishes, and regenerates its pages.

    make results
    make results PARTS="components overload"

The measurements are kept in `runs/results`. After an interruption, the same command
continues where it stopped, and it never repeats a finished measurement. Nothing is
published until all requested parts are finished. Each scenario runs as it ships, except
that the default one, which the README shows, gets more trials. The part `sites` is the
scenario that `compare --sites` runs.

All measurements must come from one version of the code on one machine. The command
therefore refuses to run with uncommitted code, and refuses to continue after the code,
the machine or the installed packages have changed. The files in
`PATHS_NOT_AFFECTING_RESULTS` may change at any time.
"""

import argparse
import fcntl
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from importlib.metadata import version
from pathlib import Path
from typing import IO, Any

import tomlkit

from chandlery.bench.analysis.comparing.setting_changes import manifest_differences
from chandlery.bench.cli import CUSTOM_RUN_SCENARIO, DEFAULT_SCENARIO
from chandlery.bench.commands.machine_plan import (
    choose_run_cpu_allowance,
    validate_server_cores,
)
from chandlery.bench.errors import BenchError
from chandlery.bench.results.folder import (
    FIGURES_FILE,
    MANIFEST_FILE,
    read_json,
    write_json,
)
from chandlery.bench.results.machine import collect_machine_info, package_versions
from chandlery.bench.running.time_estimate import expected_run_minutes
from chandlery.bench.targets.spec import parse_targets, upgrade_targets_to_multi_region
from chandlery.bench.workload.reading import find_scenario, load_scenario
from chandlery.common.commands import ExitCode
from chandlery.common.disks import find_data_root
from tools import republish
from tools.republish import PUBLISHED_RUN_NAMES, REPOSITORY_ROOT, SITES_RUN

WORK_DIR = REPOSITORY_ROOT / "runs" / "results"
COMPONENT_FIGURE_GROUPS = ("executors", "devchain", "history")
"""The groups of figures that `tools.component_figures` measures."""
CONTRACT_TESTS_STEP = "contracts"
COMPONENTS_PART = "components"
PARTS = (COMPONENTS_PART, *reversed(PUBLISHED_RUN_NAMES))
"""What can be measured and published on its own. The short parts come first, so that a
broken installation is noticed early.
"""
PATHS_NOT_AFFECTING_RESULTS = (
    "*.md",
    "docs",
    "tests",
    "bench/report",
    "tools/report_picture.py",
    "tools/republish.py",
)
"""Git pathspecs of the files that cannot affect a measurement: documents, tests, and
the code that only formats results.
"""
README_TRIAL_COUNT = 6
"""The fewest trials that give a median a confidence interval."""
SITES_OPTION = "--sites=frankfurt,virginia,tokyo,sydney"
PROVENANCE_FILE = "origin.json"
FINISHED_MARKER_FILE = "finished"
MEASUREMENT_ATTEMPTS = 2
"""Maximum number of times that a benchmark run is started or resumed while it is
incomplete. A resumed run keeps every valid trial, and measures only what is lacking.
"""
DEFAULT_INSTALLATION_ENV = {"CHANDLERY_INTERPRETED": "1", "PYTHONDONTWRITEBYTECODE": ""}
"""Environment variables that cache bytecode and ignore a compiled node."""
SETTING_ENV_VAR_PATTERN = re.compile(r"CHANDLERY_.*(?<!_BIN)")
"""The environment variables that override defaults, except for programs' paths."""
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
# Exit codes from 128 up mean that a signal stopped the command.
SIGNAL_EXIT_CODE_BASE = 128


def git(root: Path, *args: str) -> str:
    """Run git in `root` and return its output. Raises BenchError."""
    result = subprocess.run(["git", *args], cwd=root, capture_output=True, text=True)
    if result.returncode:
        raise BenchError(f"git {args[0]} failed in {root}: {result.stderr.strip()}")
    return result.stdout.rstrip()


def record_or_verify_provenance(root: Path, work_dir: Path) -> dict[str, Any]:
    """Return the commit, release, machine and packages of the measurements in
    `work_dir`.

    The first call records them. Raises BenchError if the code in `root` is uncommitted,
    or if anything that affects a measurement differs from the record.
    """
    pathspecs = (
        "--",
        ".",
        *(f":(exclude){pattern}" for pattern in PATHS_NOT_AFFECTING_RESULTS),
    )
    if dirty := git(root, "status", "--porcelain", *pathspecs):
        raise BenchError(f"commit or remove these uncommitted changes first:\n{dirty}")
    machine = collect_machine_info(find_data_root())
    packages = package_versions()
    # The kernel reports a slightly different amount of memory after each boot.
    machine["memory_gib"] = round(machine.pop("memory_bytes") / 2**30)
    # chandlery's own version also changes with commits that only edit documents.
    del packages["chandlery"]
    environment = {"machine": machine, "packages": packages}
    if not (work_dir / PROVENANCE_FILE).exists():
        commit = git(root, "rev-parse", "HEAD")
        write_json(
            work_dir / PROVENANCE_FILE,
            {"commit": commit, "release": _checkout_release_version(), **environment},
        )
    provenance: dict[str, Any] = read_json(work_dir / PROVENANCE_FILE)
    changed_paths = git(
        root, "diff", "--name-only", provenance["commit"], "HEAD", *pathspecs
    )
    causes = [f"{path} has changed" for path in changed_paths.splitlines()]
    if causes := causes + manifest_differences(provenance, environment):
        raise BenchError(
            f"{work_dir} holds measurements of commit {provenance['commit'][:8]}, "
            "which cannot be mixed with new ones. Undo these differences, or move that "
            "directory away to measure everything again:\n- " + "\n- ".join(causes)
        )
    return provenance


def _checkout_release_version() -> str:
    """Return the version number that the checked-out commit gets when it is built."""
    command = [sys.executable, "-c", "import version; print(version.release())"]
    return subprocess.check_output(command, cwd=REPOSITORY_ROOT, text=True).strip()


def set_installed_version(release: str) -> None:
    """Make the installed chandlery report the version `release`. An editable
    installation otherwise keeps the version of the commit at which it was installed.
    """
    if version("chandlery") != release:
        pip = [sys.executable, "-m", "pip", "install", "--disable-pip-version-check"]
        pip += [
            "--quiet",
            "--no-deps",
            "--no-build-isolation",
            "-e",
            str(REPOSITORY_ROOT),
        ]
        if subprocess.call(pip, env={**os.environ, "CHANDLERY_RELEASE": release}):
            raise BenchError(f"pip could not install chandlery {release}")


@contextmanager
def locked_work_dir(work_dir: Path) -> Iterator[IO[str]]:
    """Create and lock `work_dir`. Raises BenchError if another process holds it."""
    work_dir.mkdir(parents=True, exist_ok=True)
    with (work_dir / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise BenchError(
                f"another process is still measuring in {work_dir}"
            ) from None
        yield lock


class PythonModuleRunner:
    """Runs Python modules in new processes, as in a default installation."""

    def __init__(self, lock: IO[str]) -> None:
        self._work_dir_lock_file = lock

    def __call__(self, module: str, *args: object) -> int:
        """Run a module and return its exit code. A signal is passed on to the module,
        and raises KeyboardInterrupt once the module has stopped its servers.
        """
        env = {
            k: v
            for k, v in os.environ.items()
            if not SETTING_ENV_VAR_PATTERN.fullmatch(k)
        }
        # Every measurement uses the disk that the provenance describes.
        env["TMPDIR"] = str(find_data_root())
        stop_signals = [
            s for s in STOP_SIGNALS if signal.getsignal(s) is not signal.SIG_IGN
        ]
        received: list[int] = []
        children: list[subprocess.Popen[bytes]] = []

        def forward(number: int, _: object) -> None:
            # `make` repeats SIGTERM, but only a second Ctrl-C may abort the clean-up.
            if children and (number == signal.SIGINT or not received):
                children[0].send_signal(number)
            received.append(number)

        old_handlers = {
            number: signal.signal(number, forward) for number in stop_signals
        }
        try:
            # The child has its own session so that it gets each signal only once. It
            # shares the lock, in case it outlives this process.
            child = subprocess.Popen(
                [sys.executable, "-m", module, *map(str, args)],
                cwd=REPOSITORY_ROOT,
                env=env | DEFAULT_INSTALLATION_ENV,
                start_new_session=True,
                pass_fds=[self._work_dir_lock_file.fileno()],
            )
            children.append(child)
            if received:  # A signal arrived while the child was starting.
                child.send_signal(received[0])
            code = child.wait()
        finally:
            for number, handler in old_handlers.items():
                signal.signal(number, handler)
        if received or code >= SIGNAL_EXIT_CODE_BASE:
            raise KeyboardInterrupt
        return code


def measure_group_of_components(
    group: str, folder: Path, run: PythonModuleRunner
) -> None:
    """Measure one group of component figures into `folder`. Raises BenchError."""
    if group == CONTRACT_TESTS_STEP:
        code = run("tools.contract_figures", "--to", folder / FIGURES_FILE)
    else:
        code = run("tools.component_figures", group, "--to", folder / FIGURES_FILE)
    if code:
        raise BenchError(f"measuring '{group}' failed with exit code {code}")


def check_cpu_allowance(parts: Sequence[str]) -> None:
    """Raise BenchError unless this machine can enforce the CPU allowance of each
    scenario that measures throughput.
    """
    for name in parts:
        if name not in PUBLISHED_RUN_NAMES:
            continue
        scenario = load_scenario(shipped_scenario(name))
        if scenario.knee is None:
            continue
        targets = scenario.targets
        if name == SITES_RUN:
            targets = upgrade_targets_to_multi_region(targets)
        specs = parse_targets(targets)
        if cores := scenario.knee.server_cores:
            validate_server_cores(cores, scenario, specs, is_cluster=False)
        allowance = choose_run_cpu_allowance(scenario, specs, is_cluster=False)
        if not allowance.method:
            message = f"{name}: {allowance.reason}. {allowance.remedy}"
            raise BenchError(message.strip())


def shipped_scenario(name: str) -> Path:
    """Return the scenario file on which the published run `name` is based."""
    return find_scenario(CUSTOM_RUN_SCENARIO if name == SITES_RUN else name)


def scenario_to_publish(name: str, folder: Path) -> Path:
    """Return the value of `--scenario`. For the default scenario, it is a copy in
    `folder` with more trials.
    """
    if name != DEFAULT_SCENARIO:
        return shipped_scenario(name)
    tables = tomlkit.loads(find_scenario(name).read_text(encoding="utf-8")).unwrap()
    tables["time_budget_s"] *= README_TRIAL_COUNT
    tables["trials"]["count"] = tables["knee"]["rounds"] = README_TRIAL_COUNT
    tables["knee"]["steps"] *= README_TRIAL_COUNT
    for fault in tables["fault"]:
        fault["repeats"] = README_TRIAL_COUNT
    path = folder / f"{name}.toml"
    path.write_text(tomlkit.dumps(tables), encoding="utf-8")
    return path


def measure_scenario(name: str, folder: Path, run: PythonModuleRunner) -> None:
    """Start or resume the benchmark run in `folder`.

    A run is finished even if a trial stayed invalid or a check failed; its page then
    says so. Raises BenchError if the run broke off or a target could not be measured.
    """
    latest, scenario = folder / "latest", scenario_to_publish(name, folder)
    options = [SITES_OPTION] if name == SITES_RUN else []
    for _ in range(MEASUREMENT_ATTEMPTS):
        args: tuple[object, ...] = ("--scenario", scenario, "--out", folder, *options)
        if (latest / MANIFEST_FILE).is_file():
            args = ("--resume", latest.resolve())
        (latest / FIGURES_FILE).unlink(missing_ok=True)
        code = run("chandlery", "compare", *args)
        if code == ExitCode.STORAGE_ERROR or not _has_reached_its_end(latest):
            raise BenchError(f"the run of '{name}' broke off with exit code {code}")
        figures = read_json(latest / FIGURES_FILE)
        # An error that a target survived may still have cut its load sweep short.
        states = map(read_json, latest.glob("targets/*/target.json"))
        had_errors = any(state["failures"] for state in states)
        if figures["valid"] and figures["complete"] and not had_errors:
            return
    targets = figures["targets"]
    if missing := [f"{t['name']}: {t['missing']}" for t in targets if t["missing"]]:
        raise BenchError(f"'{name}' could not measure {'; '.join(missing)}")


def _has_reached_its_end(run_dir: Path) -> bool:
    """Return whether a run has finished and written its figures. The exit code cannot
    tell, because a crash and a failed check have the same one.
    """
    has_figures = (run_dir / FIGURES_FILE).is_file()
    return has_figures and bool(read_json(run_dir / MANIFEST_FILE).get("is_finished"))


def run_unfinished_measurements(
    root: Path, work_dir: Path, run: PythonModuleRunner, parts: Sequence[str] = PARTS
) -> dict[str, Any]:
    """Make the unfinished measurements of `parts`, and return the result of
    `record_or_verify_provenance`.
    """
    provenance = record_or_verify_provenance(root, work_dir)
    component_steps = (CONTRACT_TESTS_STEP, *COMPONENT_FIGURE_GROUPS)
    steps = [
        step
        for part in parts
        for step in (component_steps if part == COMPONENTS_PART else [part])
    ]
    for number, name in enumerate(steps, 1):
        folder = work_dir / name
        title = f"== {number}/{len(steps)} {name}"
        if (folder / FINISHED_MARKER_FILE).exists():
            print(f"{title}: already measured", flush=True)
            continue
        print(f"\n{title}{_time_left_text(steps[number - 1 :], work_dir)}", flush=True)
        set_installed_version(provenance["release"])
        folder.mkdir(exist_ok=True)
        step = (
            measure_scenario
            if name in PUBLISHED_RUN_NAMES
            else measure_group_of_components
        )
        step(name, folder, run)
        record_or_verify_provenance(root, work_dir)
        (folder / FINISHED_MARKER_FILE).touch()
    return provenance


def _time_left_text(steps: Sequence[str], work_dir: Path) -> str:
    scenarios = [
        load_scenario(scenario_to_publish(step, work_dir))
        for step in steps
        if step in PUBLISHED_RUN_NAMES
    ]
    minutes = sum(
        expected_run_minutes(scenario, scenario.targets) for scenario in scenarios
    )
    return f" (the unfinished benchmark runs take about {minutes} min in all)"


def store_measurements(
    work_dir: Path, provenance: dict[str, Any], parts: Sequence[str]
) -> None:
    """Replace the data of `parts` in docs/results with the finished measurements."""
    for name in parts:
        if name == COMPONENTS_PART:
            _store_component_figures(work_dir, provenance)
            continue
        print(f"analysing {name}", flush=True)
        run_dir = work_dir / name / "latest"
        manifest = read_json(run_dir / MANIFEST_FILE)
        write_json(
            run_dir / MANIFEST_FILE, {**manifest, "commit": provenance["commit"]}
        )
        republish.store_run(name, run_dir)


def _store_component_figures(work_dir: Path, provenance: dict[str, Any]) -> None:
    figures = [
        f
        for name in COMPONENT_FIGURE_GROUPS
        for f in read_json(work_dir / name / FIGURES_FILE)
    ]
    packages = {"chandlery": provenance["release"], **provenance["packages"]}
    data = {"commit": provenance["commit"], "machine": provenance["machine"]}
    data |= {"packages": packages, "figures": figures}
    write_json(republish.COMPONENT_FIGURES_PATH, data)
    contracts = read_json(work_dir / CONTRACT_TESTS_STEP / FIGURES_FILE)
    write_json(
        republish.CONTRACT_FIGURES_PATH, {**contracts, "commit": provenance["commit"]}
    )


def main() -> int:
    """Measure and publish, and return the exit code."""
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument(
        "--parts", nargs="+", choices=PARTS, default=PARTS, help="default: all"
    )
    parts = parser.parse_args().parts
    try:
        if "chandlery-native" not in package_versions():
            raise BenchError("the native executor is missing; run `make native`")
        check_cpu_allowance(parts)
        with locked_work_dir(WORK_DIR) as lock:
            run = PythonModuleRunner(lock)
            provenance = run_unfinished_measurements(
                REPOSITORY_ROOT, WORK_DIR, run, parts
            )
            store_measurements(WORK_DIR, provenance, parts)
            # Only a new process sees formatting code that was edited meanwhile.
            if run("tools.republish"):
                raise BenchError("the data is stored, but `make republish` failed")
    except BenchError as error:
        print(f"results: {error}", file=sys.stderr)
        return int(error.exit_code)
    except KeyboardInterrupt:
        print("results: interrupted; the same command continues", file=sys.stderr)
        return SIGNAL_EXIT_CODE_BASE + signal.SIGINT
    print("The results are published. Review and commit README.md and docs.")
    return 0


if __name__ == "__main__":
    sys.exit(main())
