"""Tests of the commands' errors and exit codes, and that Ctrl-C leaves no processes."""

import argparse
import contextlib
import io
import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from chandlery.bench.__main__ import main
from chandlery.bench.cli import configure_compare
from chandlery.bench.errors import BenchError
from chandlery.bench.results.folder import read_json, write_json
from chandlery.bench.targets.processes import find_chandlery_executable
from tests.bench.made_run import QUICK, make_run
from tests.bench.test_campaign import tiny
from tests.common.wording import mentions

DEADLINE_S = 60


def bench(*words: str) -> subprocess.CompletedProcess[str]:
    """Run `python -m chandlery.bench` in this process."""
    out, err = io.StringIO(), io.StringIO()
    with (
        contextlib.redirect_stdout(out),
        contextlib.redirect_stderr(err),
        pytest.MonkeyPatch.context() as patched,
    ):
        patched.setattr(sys, "argv", ["bench", *words])
        code = main()
    return subprocess.CompletedProcess(words, code, out.getvalue(), err.getvalue())


def short_scenario(folder: Path, load_s: int) -> Path:
    """Write a version of the quick scenario that lasts a few seconds and has
    no fault.
    """
    text = QUICK
    fault = text[text.index("[[fault]]") : text.index("[objective]")]
    text = text.replace(fault, "")
    for old, new in (
        ("warmup_s = 4", "warmup_s = 0"),
        ("baseline_s = 30", f"baseline_s = {load_s}"),
        ("guard_s = 1", "guard_s = 0"),
        ("mean_ms = 600", "mean_ms = 0"),
        ("after_fault_s = 16", "after_fault_s = 0"),
    ):
        assert old in text
        text = text.replace(old, new)
    path = folder / "short.toml"
    path.write_text(text)
    return path


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (("run", "sprint"), "no scenario 'sprint'"),
        (("run", "quick", "--target", "castle"), "no target 'castle'"),
        (("report", "nowhere"), "is not a run"),
    ],
)
def test_invalid_command_exits_with_code_2_and_a_message_without_traceback(
    words: tuple[str, ...], message: str, tmp_path: Path
) -> None:
    ran = bench(*words)
    assert ran.returncode == 2
    assert message in ran.stderr
    assert "Traceback" not in ran.stderr


def test_report_command_regenerates_the_report_and_sets_the_exit_code(
    tmp_path: Path,
) -> None:
    run = make_run(tmp_path)
    ran = bench("report", str(tmp_path / "latest"))
    assert ran.returncode == 5, "a target is missing"
    assert str(run.path / "report.html") in ran.stdout
    assert (run.path / "report.html").stat().st_size < 1_000_000

    manifest = read_json(run.path / "manifest.json")
    write_json(
        run.path / "manifest.json",
        {**manifest, "targets": ["single", "validators-4"]},
    )
    ran = bench("report", str(run.path), "--json")
    assert ran.returncode == 0
    assert json.loads(ran.stdout)["checks_pass"] is True

    path = run.path / "targets/single/trial-1/audit.json"
    audit = read_json(path)
    write_json(path, {**audit, "orders": audit["orders"][1:]})
    assert bench("report", str(run.path)).returncode == 1


@pytest.mark.parametrize(
    ("words", "flag"),
    [
        (("--target", "cdn"), "--target"),
        (("--seed", "8"), "--seed"),
        (("--scenario", "ladder"), "--scenario"),
        (("--accounts", "mine.json"), "--accounts"),
    ],
)
def test_resume_rejects_options_that_differ_from_the_stored_run(
    words: tuple[str, ...], flag: str, tmp_path: Path
) -> None:
    kept = {"target_texts": ["single"], "seed": 7, "accounts": ""}
    write_json(tmp_path / "manifest.json", kept)
    (tmp_path / "scenario.toml").write_text(QUICK)
    parser = argparse.ArgumentParser()
    configure_compare(parser)
    arguments = parser.parse_args(["--resume", str(tmp_path), *words])
    with pytest.raises(BenchError, match=f"leave out {flag}"):
        arguments.run(arguments)


@pytest.mark.smoke
def test_run_command_measures_a_target_and_writes_a_report(tmp_path: Path) -> None:
    path = short_scenario(tmp_path, load_s=2)
    words = ["run", str(path), "--target", "synthetic", "--out", str(tmp_path / "r")]
    ran = subprocess.run(
        [sys.executable, "-m", "chandlery.bench", *words, "--json"],
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    results = json.loads(ran.stdout)
    assert ran.returncode in (0, 5), ran.stderr  # 5 means the machine was busy.
    (target,) = results["targets"]
    assert target["trials"][0]["orders"]["lost"] == 0
    assert Path(results["report"]).is_file()
    assert (tmp_path / "r/latest/manifest.json").is_file()


# An interrupted run stops what it started and reports its partial results.


@pytest.mark.system
@pytest.mark.parametrize(
    "stop", [signal.SIGINT, pytest.param(signal.SIGTERM, marks=pytest.mark.long)]
)
def test_signal_stops_the_target_and_reports_partial_results(
    tmp_path: Path, stop: signal.Signals
) -> None:
    scenario, temporary = tmp_path / "long.toml", tmp_path / "tmp"
    scenario.write_text(tiny(baseline_s="300", time_budget_s="900").source)
    temporary.mkdir()
    words = ["bench", "run", str(scenario), "--target", "synthetic"]
    command = subprocess.Popen(
        [*find_chandlery_executable(), *words, "--out", str(tmp_path / "runs")],
        env={**os.environ, "TMPDIR": str(temporary)},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    assert command.stderr is not None
    family = []
    for line in command.stderr:
        sys.stdout.write(line)  # shown if the test fails
        if re.search(r"baseline [0-9]+/", line):
            family = psutil.Process(command.pid).children(recursive=True)
            command.send_signal(stop)
            break
    told, errors = command.communicate(timeout=120)
    assert command.returncode == 128 + stop, errors
    assert "Traceback" not in errors
    assert mentions(errors, "interrupted", "being stopped")
    gone, alive = psutil.wait_procs(family, timeout=10)
    assert alive == []
    assert len(gone) == 3, "the supervisor, the server and the watcher of their folder"
    assert mentions(told, "was interrupted")
    assert "--resume" in errors.splitlines()[-1]
    assert [path.name for path in temporary.glob("chandlery-*")] == []
