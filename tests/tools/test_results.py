"""Tests when `make results` measures, resumes and refuses."""

import os
import signal
from dataclasses import replace
from pathlib import Path

import pytest

from chandlery.bench.errors import BenchError
from chandlery.bench.results.allowance import CpuAllowance
from chandlery.bench.results.folder import (
    MANIFEST_FILE,
    RunFolder,
    read_json,
    write_json,
)
from chandlery.bench.workload.reading import find_scenario, load_scenario
from tools import results
from tools.results import (
    PROVENANCE_FILE,
    PythonModuleRunner,
    git,
    locked_work_dir,
    record_or_verify_provenance,
    run_unfinished_measurements,
)

COMPONENTS = ["contracts", "executors", "devchain", "history"]
STEPS = [*COMPONENTS, "sites", "overload", "disasters", "choose"]


def commit(root: Path, name: str, text: str = "changed") -> None:
    (root / name).parent.mkdir(parents=True, exist_ok=True)
    (root / name).write_text(text)
    git(root, "add", name)
    who = ("-c", "user.name=test", "-c", "user.email=test@example.org")
    git(root, *who, "-c", "commit.gpgsign=false", "commit", "-m", name)


@pytest.fixture
def root(tmp_path: Path, monkeypatch) -> Path:
    monkeypatch.setattr(results, "set_installed_version", lambda _: None)
    git(tmp_path, "init", "code")
    commit(tmp_path / "code", "node/main.py", "first")
    return tmp_path / "code"


@pytest.fixture
def work(tmp_path: Path) -> Path:
    (tmp_path / "work").mkdir()
    return tmp_path / "work"


class FakeRunner:
    """Records the measurements that are asked for, and writes their last files.
    `outcomes` lists what goes wrong in the next attempts at a scenario.
    """

    def __init__(self, **outcomes: list[str]) -> None:
        self.calls: list[str] = []
        self.outcomes = outcomes

    def __call__(self, module: str, *words) -> int:
        if module != "chandlery":
            self.calls.append(words[-1].parent.name)
            return 0
        is_new = words[1] == "--scenario"
        run = RunFolder.create(words[4], "run").path if is_new else words[2]
        name = run.parent.name
        has_sites = any(str(word).startswith("--sites=") for word in words)
        assert has_sites == (is_new and name == "sites")
        self.calls.append(name if is_new else f"resume {name}")
        outcome = (self.outcomes.get(name) or [""]).pop(0)
        is_finished = outcome not in ("crash", "interrupt")
        write_json(run / MANIFEST_FILE, {"is_finished": is_finished})
        (run / "report.html").touch()  # the early report
        if not outcome.startswith("crash"):
            missing = "no such program" if outcome == "missing" else None
            targets = [{"name": "single", "missing": missing}]
            is_valid = outcome not in ("missing", "invalid")
            figures = {"valid": is_valid, "complete": is_valid, "targets": targets}
            write_json(run / "figures.json", figures)
            state = {"failures": ["timed out"] * (outcome == "error")}
            write_json(RunFolder(run).target_folder("single") / "target.json", state)
        if outcome == "interrupt":
            raise KeyboardInterrupt
        return {"crash": 1, "failed check": 1, "missing": 5, "invalid": 5}.get(
            outcome, 0
        )


def test_published_default_scenario_differs_only_in_its_trials(tmp_path):
    shipped = load_scenario(find_scenario("choose"))
    published = load_scenario(results.scenario_to_publish("choose", tmp_path))
    assert published.trials.count == published.knee.rounds == 6
    assert published.knee.steps == 6 * shipped.knee.steps
    assert all(fault.repeats == 6 for fault in published.faults)
    assert tuple(replace(f, repeats=1) for f in published.faults) == shipped.faults
    assert (published.targets, published.loads) == (shipped.targets, shipped.loads)


def test_interrupted_measurement_resumes_without_repeating_finished_runs(root, work):
    run = FakeRunner(disasters=["interrupt"], overload=["failed check"])
    with pytest.raises(KeyboardInterrupt):
        run_unfinished_measurements(root, work, run)
    first = git(root, "rev-parse", "HEAD")
    for name in ("README.md", "node/README.md", "docs/a.svg", "bench/report/page.py"):
        commit(root, name)
    (root / "README.md").write_text("not committed")
    assert run_unfinished_measurements(root, work, run)["commit"] == first
    run_unfinished_measurements(root, work, run)
    assert run.calls == [*STEPS[:7], "resume disasters", *STEPS[7:]]


def test_parts_are_measured_on_their_own_and_are_not_repeated_later(root, work):
    run = FakeRunner()
    run_unfinished_measurements(root, work, run, ["disasters", "components"])
    assert run.calls == ["disasters", *COMPONENTS]
    run_unfinished_measurements(root, work, run)
    assert run.calls[5:] == ["sites", "overload", "choose"]


@pytest.mark.parametrize("crash", ["crash", "crash in the analysis"])
def test_crashed_benchmark_run_is_resumed_on_the_next_invocation(root, work, crash):
    run = FakeRunner(overload=["interrupt", crash])
    with pytest.raises(KeyboardInterrupt):
        run_unfinished_measurements(root, work, run)
    with pytest.raises(BenchError, match="broke off"):
        run_unfinished_measurements(root, work, run)
    run_unfinished_measurements(root, work, run)
    assert run.calls.count("resume overload") == 2


def test_benchmark_with_a_missing_program_is_retried_once_before_raising(root, work):
    run = FakeRunner(overload=["missing"], disasters=["missing", "missing"])
    with pytest.raises(BenchError, match="single: no such program"):
        run_unfinished_measurements(root, work, run)
    assert run.calls[5:] == [
        "overload",
        "resume overload",
        "disasters",
        "resume disasters",
    ]


@pytest.mark.parametrize("outcome", ["invalid", "error"])
def test_incomplete_benchmark_run_is_resumed_at_most_once(root, work, outcome):
    run = FakeRunner(disasters=[outcome] * 3)
    run_unfinished_measurements(root, work, run)
    run_unfinished_measurements(root, work, run)
    assert run.calls == [*STEPS[:7], "resume disasters", *STEPS[7:]]


@pytest.mark.parametrize("name", ["node/main.py", "node/new.py"])
def test_benchmark_refuses_to_run_with_uncommitted_code_changes(root, work, name):
    (root / name).write_text("edited")
    with pytest.raises(BenchError, match=f"(?s)uncommitted.*{name}"):
        record_or_verify_provenance(root, work)
    assert not (work / PROVENANCE_FILE).exists()


def test_benchmark_refuses_to_resume_after_the_source_code_changed(root, work):
    record_or_verify_provenance(root, work)
    commit(root, "node/main.py")
    with pytest.raises(BenchError, match=r"node/main\.py has changed"):
        record_or_verify_provenance(root, work)


@pytest.mark.parametrize(("part", "key"), [("machine", "cpu"), ("packages", "orjson")])
def test_benchmark_refuses_to_resume_with_another_cpu_or_package_version(
    root, work, part, key
):
    record_or_verify_provenance(root, work)
    origin = read_json(work / PROVENANCE_FILE)
    origin[part][key] = "another"
    write_json(work / PROVENANCE_FILE, origin)
    with pytest.raises(BenchError, match=f"{key}: another"):
        record_or_verify_provenance(root, work)


def test_second_benchmark_cannot_lock_a_work_directory_that_is_in_use(work):
    with (
        locked_work_dir(work),
        pytest.raises(BenchError, match="still measuring"),
        locked_work_dir(work),
    ):
        pass


def test_sigterm_is_forwarded_to_the_benchmark_subprocess_and_stops_its_parent(
    work, monkeypatch
):
    (work / "stopping.py").write_text(
        "import os, pathlib, signal\n"
        "signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])\n"
        "os.kill(os.getppid(), signal.SIGTERM)\n"
        "signal.sigwait([signal.SIGTERM])\n"
        "pathlib.Path(__file__).with_name('stopped').touch()\n"
    )
    monkeypatch.setenv("PYTHONPATH", str(work), prepend=os.pathsep)
    before = signal.getsignal(signal.SIGTERM)
    with locked_work_dir(work) as lock, pytest.raises(KeyboardInterrupt):
        PythonModuleRunner(lock)("stopping")
    assert (work / "stopped").exists()
    assert signal.getsignal(signal.SIGTERM) is before


def test_machine_that_is_too_small_is_refused_before_any_measurement(
    tmp_path, monkeypatch, capsys
):
    monkeypatch.setattr("sys.argv", ["results"])
    monkeypatch.setattr(results, "WORK_DIR", tmp_path)
    monkeypatch.setattr(results, "package_versions", lambda: {"chandlery-native": "1"})
    monkeypatch.delattr(results, "run_unfinished_measurements")
    monkeypatch.setattr(
        "chandlery.bench.commands.machine_plan.largest_server_cores", lambda *_: 0.05
    )
    assert results.main() == 2
    assert "at most 0.05 fits this machine" in capsys.readouterr().err


@pytest.mark.parametrize("part", ["choose", "overload"])
def test_throughput_is_not_measured_without_a_cpu_limit(part, monkeypatch):
    monkeypatch.setattr(
        "chandlery.bench.commands.machine_plan.plan_cpu_allowance",
        lambda *_: CpuAllowance(reason="no cgroup"),
    )
    results.check_cpu_allowance(["components", "disasters"])
    with pytest.raises(BenchError, match="no cgroup"):
        results.check_cpu_allowance([part])
