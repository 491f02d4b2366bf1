"""Tests of the command line's output, and that it leaves no processes behind."""

import contextlib
import io
import json
import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from chandlery.central_baseline import cli, daemon
from tests.common.wording import mentions

COMMAND = [sys.executable, "-m", "chandlery.central_baseline"]


def run(*words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [*COMMAND, *words], capture_output=True, text=True, timeout=90, check=False
    )


def told(*words: str) -> subprocess.CompletedProcess[str]:
    """Run a command in this process. Use it only for commands that start nothing."""
    out, err = io.StringIO(), io.StringIO()
    with (
        contextlib.redirect_stdout(out),
        contextlib.redirect_stderr(err),
        pytest.MonkeyPatch.context() as patched,
    ):
        patched.setattr(sys, "argv", ["central_baseline", *words])
        code = cli.main()
    return subprocess.CompletedProcess(words, code, out.getvalue(), err.getvalue())


def processes_of(folder: Path) -> list[psutil.Process]:
    """Return the processes whose command line contains the directory."""
    found = []
    for process in psutil.process_iter():
        try:
            if str(folder) in " ".join(process.cmdline()):
                found.append(process)
        except psutil.NoSuchProcess, psutil.AccessDenied:
            continue
    return found


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[Path]:
    yield tmp_path / "rung"
    daemon.stop_deployment(tmp_path / "rung")


@pytest.mark.smoke
def test_up_status_and_down_leave_no_processes(folder: Path) -> None:
    up = run("up", "single", "--dir", str(folder), "--json")
    assert up.returncode == 0, up.stderr
    url = json.loads(up.stdout)["urls"][0]
    assert url.startswith("http://127.0.0.1:")

    status = run("status", "single", "--dir", str(folder), "--json")
    assert status.returncode == 0
    seen = json.loads(status.stdout)
    assert (seen["up"], seen["urls"]) == (True, [url])
    assert [c["state"] for c in seen["components"]] == ["running"]

    again = run("up", "single", "--dir", str(folder))
    assert again.returncode == 3
    assert "already up" in again.stderr

    short = run("status", "--dir", str(folder))
    assert short.returncode == 0
    assert short.stdout.startswith(f"single at {url}")

    down = run("down", "--dir", str(folder))
    assert (down.returncode, down.stdout) == (0, "stopped server\n")
    assert processes_of(folder) == []
    gone = run("status", "single", "--dir", str(folder))
    assert (gone.returncode, gone.stdout) == (1, "single is not running\n")


def test_ctrl_c_in_foreground_stops_and_reports_all_servers(folder: Path) -> None:
    with subprocess.Popen(
        [*COMMAND, "up", "single", "--dir", str(folder), "--foreground"],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        assert process.stdout is not None
        assert "single is up at http://" in process.stdout.readline()
        assert len(processes_of(folder)) > 1
        process.send_signal(signal.SIGINT)
        output, errors = process.communicate(timeout=60)
    assert (process.returncode, output) == (0, "stopped server\n")
    up, down = errors.splitlines()
    assert re.fullmatch(r"\S+Z server .*\bup\b.* \d+\.\d s", up)
    assert re.fullmatch(r"\S+Z server .*stopped.* \d+\.\d s", down)
    assert processes_of(folder) == []


def test_ctrl_c_during_startup_leaves_no_processes(folder: Path) -> None:
    with subprocess.Popen(
        [*COMMAND, "up", "database", "--dir", str(folder), "--foreground"],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    ) as process:
        supervisor = psutil.Process(process.pid)
        while not supervisor.children():
            assert process.poll() is None
        process.send_signal(signal.SIGINT)
        process.communicate(timeout=60)
    assert process.returncode == 128 + signal.SIGINT
    assert processes_of(folder) == []


@pytest.mark.long
def test_killing_the_supervisor_also_ends_its_servers(folder: Path) -> None:
    assert run("up", "single", "--dir", str(folder)).returncode == 0
    below = processes_of(folder)
    daemon = next(
        p for p in below if "chandlery.central_baseline.daemon" in p.cmdline()
    )
    tree = [daemon, *daemon.children(recursive=True)]
    daemon.kill()
    _, alive = psutil.wait_procs(tree, timeout=20)
    assert [p for p in alive if p.status() != psutil.STATUS_ZOMBIE] == []
    # The next start reuses the existing data.
    assert run("up", "single", "--dir", str(folder)).returncode == 0


def test_up_and_down_commands_succeed_without_root_privileges(folder: Path) -> None:
    """Root runs as an ordinary user inside a user namespace."""
    if os.geteuid() != 0:
        pytest.skip("all tests here are run by an ordinary user")
    ordinary = ("unshare", "--user", "--map-user=1000", "--map-group=1000")
    try:
        subprocess.run([*ordinary, "true"], check=True, capture_output=True)
    except (OSError, subprocess.CalledProcessError) as error:
        pytest.skip(f"no user namespaces here: {error}")
    words = [*ordinary, *COMMAND, "up", "single", "--dir", str(folder)]
    up = subprocess.run(words, capture_output=True, text=True, check=False)
    assert up.returncode == 0, up.stderr
    assert run("down", "--dir", str(folder)).returncode == 0
    assert processes_of(folder) == []


def test_up_reports_port_in_use_before_starting_servers(folder: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        up = told("up", "single", "--dir", str(folder), "--port", str(port))
    assert up.returncode == 3
    assert f"port {port} on 127.0.0.1 is taken" in up.stderr
    assert "Traceback" not in up.stderr
    assert processes_of(folder) == []


def test_up_command_rejects_a_directory_created_for_another_topology(
    folder: Path,
) -> None:
    folder.mkdir()
    (folder / "rung.json").write_text('{"format": 1, "rung": "database"}')
    up = told("up", "single", "--dir", str(folder))
    assert up.returncode == 3
    assert "holds the topology 'database'" in up.stderr


def test_up_rejects_directory_with_unrelated_files(folder: Path) -> None:
    folder.mkdir()
    (folder / "thesis.txt").write_text("irreplaceable")
    up = told("up", "single", "--dir", str(folder))
    assert up.returncode == 3
    assert "not a topology's directory" in up.stderr
    assert os.listdir(folder) == ["thesis.txt"]


def test_unknown_topology_error_lists_the_valid_names(tmp_path: Path) -> None:
    up = told("up", "cloud", "--dir", str(tmp_path))
    assert up.returncode == 2
    assert "there are single, database" in up.stderr


def test_commands_infer_the_topology_from_the_directory(folder: Path) -> None:
    folder.mkdir()
    unknown = told("down", "--dir", str(folder))
    assert unknown.returncode == 2
    assert "is not a topology's directory" in unknown.stderr
    (folder / "rung.json").write_text('{"format": 1, "rung": "cached"}')
    for words in (["--dir", str(folder)], [str(folder)]):
        down = told("down", *words)
        assert (down.returncode, down.stderr) == (0, "")
        assert mentions(down.stdout, "cached", "not running", str(folder))
    other = told("status", "single", "--dir", str(folder))
    assert other.returncode == 3
    assert "holds the topology 'cached'" in other.stderr
    neither = told("status")
    assert neither.returncode == 2
    assert "name a topology" in neither.stderr


@pytest.mark.parametrize(
    ("rung", "host", "cause"),
    [
        ("single", "192.0.2.1", "an IPv4 address or a name of this machine"),
        ("single", "127.0.0.1:8000", "without a port"),
        ("single", "::", "IPv4"),
        ("cdn", "0.0.0.0", "central manifests cdn"),
    ],
)
def test_up_rejects_unusable_host_before_writing_files(
    rung: str, host: str, cause: str, tmp_path: Path
) -> None:
    ran = told("up", rung, "--host", host, "--dir", str(tmp_path / "shop"))
    assert ran.returncode == 2
    assert cause in ran.stderr
    assert not (tmp_path / "shop").exists()
