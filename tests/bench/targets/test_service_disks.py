"""Tests of the disks that the web servers of a user's service get."""

import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import asyncpg
import pytest

from chandlery.bench.clients.control import SupervisorClient
from chandlery.bench.harness.mistakes import WorkloadError
from chandlery.bench.machine.cleanup import OWNER_LOCK_FILE
from chandlery.bench.targets import service_disks
from chandlery.bench.targets.service_disks import ServiceDisks
from chandlery.bench.workload.profile import UserApplication
from tests.bench.targets.test_declaration import ENV, MIGRATION, declare, launcher_for
from tests.central_baseline.waiting import until

SERVERS = ("app1", "app2")
Create = Callable[..., ServiceDisks]


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A directory with a home, a workload's folder and a stand-in for /tmp."""
    machine = tmp_path.resolve() / "a, b:c"
    for name in ("tmp/old", "home/.cache", "home/app/uploads"):
        (machine / name).mkdir(parents=True)
    for name in ("tmp/old/seed", "home/.apprc", "home/app/uploads/seed"):
        (machine / name).write_text("seed")
    monkeypatch.setenv("HOME", str(machine / "home"))
    monkeypatch.setenv("FIXED_TMP", str(machine / "tmp"))
    monkeypatch.setattr(tempfile, "tempdir", str(machine / "tmp"))
    monkeypatch.setattr(service_disks, "TEMP_DIRECTORIES", (machine / "tmp",))
    return machine


@pytest.fixture
def create(machine: Path) -> Iterator[Create]:
    def create(*shared: str) -> ServiceDisks:
        application = UserApplication(machine / "home/app", shared_folders=shared)
        disks = ServiceDisks(application, SERVERS, machine / "tmp/run", [], True)
        stack.callback(disks.close)
        disks.create()
        disks.watch()
        return disks

    with ExitStack() as stack:
        yield create


@pytest.fixture
def mounts(tmp_path: Path) -> None:
    """Skip a test unless other tools can create an overlay here."""
    for name in "luw":
        (tmp_path / name).mkdir()
    mount = "mount -t overlay -o lowerdir=l,upperdir=u,workdir=w,userxattr overlay l"
    script = f"command -v nsenter && unshare -Urm {mount} && chmod 700 w/work"
    if subprocess.run(["sh", "-c", script], cwd=tmp_path, check=False).returncode:
        pytest.skip("no overlay in a user namespace here")


@pytest.fixture
def no_mounts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A machine without nsenter."""
    (tmp_path / "bin").mkdir()
    for name in ("sh", "cat", "mkdir"):
        (tmp_path / "bin" / name).symlink_to(str(shutil.which(name)))
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))


def run(disks: ServiceDisks, server: str, script: str) -> str:
    disk = disks.disk_by_server[server]
    argv = [*disk.command_prefix, "sh", "-c", script]
    env = os.environ | disk.variables
    result = subprocess.run(
        argv, cwd=disk.folder, env=env, capture_output=True, text=True, check=False
    )
    return result.stdout


def servers_that_see_upload(disks: ServiceDisks, folder: str) -> list[str]:
    run(disks, "app1", f'mkdir -p "{folder}" && printf photo > "{folder}/1"')
    return [s for s in SERVERS if run(disks, s, f'cat "{folder}/1"') == "photo"]


@pytest.mark.usefixtures("mounts")
def test_upload_stays_on_its_server(machine: Path, create: Create) -> None:
    disks = create()
    for folder in ("uploads", "$TMPDIR", "$HOME", "$FIXED_TMP/new", "$FIXED_TMP/old"):
        assert servers_that_see_upload(disks, folder) == ["app1"], folder
    assert run(disks, "app2", 'cat uploads/* ~/.apprc "$FIXED_TMP"/old/*') == "seed" * 3
    assert run(disks, "app2", "id -u") == f"{os.geteuid()}\n"
    assert not (machine / "tmp/old/1").exists()
    assert not (machine / "home/1").exists()
    assert disks.limitation == ""
    assert f"{machine}/tmp/old/, uploads/, ~/1" in disks.written_names()
    [warning] = disks.warnings()
    assert "own folder (uploads/)" in warning


@pytest.mark.slow
@pytest.mark.usefixtures("mounts")
def test_upload_stays_on_its_server_without_root(tmp_path: Path) -> None:
    if os.geteuid() != 0:
        pytest.skip("all tests here are run by an ordinary user")
    ordinary = ("unshare", "--user", "--map-user=1000", "--map-group=1000")
    options = f"--basetemp={tmp_path}/t", "-k", "(stays or links_for) and not root"
    argv = [*ordinary, sys.executable, "-m", "pytest", *options, __file__]
    result = subprocess.run(argv, capture_output=True, text=True, check=False)
    assert "2 passed" in result.stdout


@pytest.mark.usefixtures("no_mounts")
def test_machine_without_mounts_says_what_the_servers_share(
    machine: Path, create: Create
) -> None:
    disks = create()
    for folder in ("uploads", "$TMPDIR", "$HOME/.app", "$HOME/.cache/app"):
        assert servers_that_see_upload(disks, folder) == ["app1"], folder
    assert run(disks, "app2", 'cat "$HOME/.apprc"') == "seed"
    assert servers_that_see_upload(disks, "$FIXED_TMP") == list(SERVERS)
    assert f"shared ~, {machine}/tmp (nsenter" in disks.limitation


@pytest.mark.parametrize("kind", ["mounts", "no_mounts"])
def test_declared_folders_are_shared_without_a_warning(
    machine: Path, create: Create, request: pytest.FixtureRequest, kind: str
) -> None:
    request.getfixturevalue(kind)
    disks = create("uploads", "uploads/a", "var/new/", "~/nfs", f"{machine}/tmp/nfs")
    for folder in ("uploads", "var/new", "$HOME/nfs", "$TMPDIR/nfs", "$FIXED_TMP/nfs"):
        assert servers_that_see_upload(disks, folder) == list(SERVERS), folder
    assert run(disks, "app2", "cat uploads/seed") == "seed"
    assert (disks.warnings(), disks.written_names()) == ([], "")
    assert servers_that_see_upload(disks, "var") == ["app1"]
    own_files = sorted(path.name for path in (machine / "home/app").rglob("*"))
    assert own_files == ["seed", "uploads"]


def test_session_id_in_a_file_name_is_not_shown(create: Create) -> None:
    disks = create()
    run(disks, "app1", "echo ann > sess_k3v9qzm2h7tu5rw8n1xpy4s6jg")
    assert disks.written_names() == "sess_*"


def test_whole_folder_can_be_shared(create: Create) -> None:
    disks = create(".")
    assert servers_that_see_upload(disks, "uploads") == list(SERVERS)
    assert disks.warnings() == []


def test_file_is_refused_as_a_shared_folder(create: Create) -> None:
    with pytest.raises(WorkloadError, match="uploads/seed cannot be used as a folder"):
        create("uploads/seed")


@pytest.mark.usefixtures("mounts")
@pytest.mark.parametrize("neighbour", ["cache.pid", OWNER_LOCK_FILE])
def test_service_reaches_a_temporary_socket_unless_another_target_owns_it(
    monkeypatch: pytest.MonkeyPatch, create: Create, neighbour: str
) -> None:
    with (
        tempfile.TemporaryDirectory(dir="/tmp") as name,  # A socket's path is short.
        socket.create_server(f"{name}/cache", family=socket.AF_UNIX),
    ):
        monkeypatch.setattr(service_disks, "TEMP_DIRECTORIES", (Path(name),))
        code = f"import socket; print(socket.socket(1).connect_ex('{name}/cache'))"
        Path(name, neighbour).touch()
        error = int(run(create(), "app1", f'"{sys.executable}" -c "{code}"'))
        assert bool(error) == (neighbour == OWNER_LOCK_FILE)


@pytest.mark.usefixtures("mounts")
async def test_setup_sees_the_first_server_and_the_audit_sees_all(
    machine: Path, create: Create
) -> None:
    disks = create()
    for server in SERVERS:
        paths = f'token out/{server} ~/token "$TMPDIR/a" "$FIXED_TMP/old/b"'
        run(disks, server, f"mkdir out; printf {server} | tee {paths}")
    written = disks.service_files()
    assert written is not None
    written.record_in(machine)
    files = written.recorded_in(machine)
    assert files is not None
    tokens = [
        machine / n for n in ("home/app/token", "home/token", "tmp/a", "tmp/old/b")
    ]
    async with files.shown_in_folder():
        assert {path.read_text() for path in tokens} == {"app1"}
    async with files.shown_to_audit():
        stored = sorted((machine / "home/app/out").iterdir())
        assert [path.read_text() for path in stored] == list(SERVERS)
    assert not any(map(os.path.lexists, [*tokens, machine / "home/app/out"]))


@pytest.mark.usefixtures("mounts")
async def test_links_for_the_setup_do_not_share_a_folder_with_the_second_server(
    create: Create,
) -> None:
    disks = create()
    run(disks, "app1", 'mkdir ~/seeded "$FIXED_TMP/old/seeded"')
    files = disks.service_files()
    assert files is not None
    async with files.shown_in_folder():
        assert disks.written_names() == ""
        for folder in ("$HOME/seeded", "$FIXED_TMP/old/seeded"):
            assert servers_that_see_upload(disks, folder) == ["app1"], folder


def test_shared_folders_must_be_a_list(tmp_path: Path) -> None:
    with pytest.raises(WorkloadError, match="shared_folders must be a list"):
        declare(tmp_path, 'shared_folders = "uploads"')


@pytest.mark.long
@pytest.mark.system
async def test_workers_use_their_servers_disks_which_a_reset_renews_with_the_database(
    tmp_path: Path,
) -> None:
    (tmp_path / "migrate.py").write_text(MIGRATION)
    script = "echo $PORT >> $TMPDIR/p; cat $TMPDIR/p >> nfs/$PORT; exec sleep 600"
    lines = 'shared_folders = ["nfs"]', f"worker = \"sh -c '{script}'\""
    chosen = declare(tmp_path, ENV, 'prepare = "python migrate.py"', *lines)
    launcher = launcher_for("horizontal", chosen.application)

    async def expect_first_start() -> None:
        await until(lambda: sum(bool(p.read_text()) for p in shared.iterdir()) == 2)
        assert all(path.read_text() == f"{path.name}\n" for path in shared.iterdir())
        connection = await asyncpg.connect(dsn)
        assert await connection.execute("DELETE FROM words") == "DELETE 500"
        await connection.close()

    try:
        running = await launcher.start()
        dsn = json.loads((running.folder / "admin.json").read_text())["dsn"]
        assert launcher.disks is not None
        shared = launcher.disks.first_folder / "nfs"
        await expect_first_start()
        await launcher.reset_service()
        assert running.descriptor.control is not None
        control = SupervisorClient(running.descriptor.control)
        for server in SERVERS:
            await control.request("restart", component=server)
        await control.close()
        await expect_first_start()
    finally:
        await launcher.stop()
    assert not shared.exists()


@pytest.mark.system
async def test_service_and_worker_get_sigterm_together(tmp_path: Path) -> None:
    # The worker ends only once the service has, so it would be killed if it came first.
    worker = """
import os, signal, socket, sys, time
def stop(*_):
    while not socket.socket().connect_ex((os.environ["HOST"], int(os.environ["PORT"]))):
        time.sleep(0.05)
    sys.exit("outlived the service")
signal.signal(signal.SIGTERM, stop)
print("handles SIGTERM", flush=True)
time.sleep(600)
"""
    (tmp_path / "work.py").write_text(worker)
    application = declare(tmp_path, 'worker = "python work.py"').application
    launcher = launcher_for("single", application)
    try:
        running = await launcher.start()
        log = running.folder / "logs/server-worker.log"
        await until(lambda: "handles SIGTERM" in log.read_text())
    finally:
        await launcher.stop()
    assert "outlived" in (tmp_path / "logs/server-worker.log").read_text()


@pytest.mark.long
async def test_target_stops_completely_if_the_service_ignores_sigterm(
    tmp_path: Path,
) -> None:
    script = "trap : TERM; python3 -m http.server -b $HOST $PORT; sleep 600"
    application = declare(tmp_path, f"command = \"sh -c '{script}'\"").application
    launcher = launcher_for("horizontal", application)
    try:
        await launcher.start()
    finally:
        await launcher.stop()
    log = (tmp_path / "logs/up.log").read_text()
    assert all(f"{name} has stopped" in log for name in (*SERVERS, "database"))
