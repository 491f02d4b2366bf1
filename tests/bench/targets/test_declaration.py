"""Tests of an application that declares variables, a preparation and a worker."""

import json
import os
import signal
import sys
from argparse import Namespace
from dataclasses import replace
from pathlib import Path

import asyncpg
import pytest

from chandlery.bench.clients.control import SupervisorClient
from chandlery.bench.commands import example
from chandlery.bench.commands.workload_options import (
    ChosenWorkload,
    WorkloadOptions,
    load_chosen_workload,
)
from chandlery.bench.errors import BenchError
from chandlery.bench.harness.mistakes import WorkloadError
from chandlery.bench.targets import launch
from chandlery.bench.targets.application import (
    executables_required_by_service,
    inherited_variables,
    python_hint,
)
from chandlery.bench.targets.launch import Launcher
from chandlery.bench.targets.processes import TargetError
from chandlery.bench.targets.service_warnings import FolderWatch, restart_warnings
from chandlery.bench.targets.spec import parse_target
from chandlery.bench.workload.profile import UserApplication
from chandlery.bench.workload.wording import derive_wording
from chandlery.common.service_variables import secret_values
from tests.central_baseline.waiting import until

WORKLOAD = """
from chandlery.workload import ServiceWorkload, read
class Site(ServiceWorkload):
    command = "python -m http.server --bind $HOST $PORT"
    @read
    async def home(self, user): pass
"""
MIGRATION = """
import asyncio, asyncpg, os
async def main():
    connection = await asyncpg.connect(os.environ["DB"])
    await connection.execute('''
        CREATE EXTENSION pg_trgm;
        CREATE TABLE words AS SELECT md5(n::text) FROM generate_series(1, 500) AS n;
        ALTER TABLE words SET (autovacuum_enabled = false);
        CREATE INDEX ON words USING gin (md5 gin_trgm_ops);
        CREATE SCHEMA "My app";
        ALTER DATABASE service SET search_path = "My app", public;
        ALTER ROLE service SET application_name = 'a=b';
        CREATE TABLE "My app".notes (id serial, text text);
        INSERT INTO "My app".notes (text) VALUES ('é');
        ALTER TABLE "My app".notes ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
    ''')
    open("prepared.txt", "w").close()
    print("migrated", os.environ["DB"], os.environ["API_KEY"])
asyncio.run(main())
"""
ENV = 'env = {"DB": "$DATABASE_URL", "API_KEY": "marked-secret"}'


def declare(folder: Path, *lines: str) -> ChosenWorkload:
    path = folder / "workload.py"
    path.write_text(WORKLOAD + "".join(f"    {line}\n" for line in lines))
    chosen = load_chosen_workload(WorkloadOptions(path))
    assert chosen is not None
    return chosen


def launcher_for(name: str, application: UserApplication) -> Launcher:
    logs = application.folder / "logs"
    logs.mkdir(exist_ok=True)
    return Launcher(replace(parse_target(name), application=application), logs)


def test_numbers_and_paths_in_env_become_text(tmp_path: Path) -> None:
    env = "env = {'A': 'a', 'B': 2, 'C': 0.5, 'D': Path('x/y')}"
    chosen = declare(tmp_path, "from pathlib import Path", env)
    assert chosen.application.env == {"A": "a", "B": "2", "C": "0.5", "D": "x/y"}


@pytest.mark.parametrize(
    ("line", "name"),
    [
        ("name = 1\n    def greet(self, name): return name", "name"),
        ("env = {'A': 'a', 'DEBUG': False}", "env['DEBUG']"),
        ("env = {}; env['TOKEN'] = ['marked']", "env['TOKEN']"),
        ("env = {'A=marked': ''}", "env['A=']"),
        ("env = 'marked'", "env"),
        ("env = 'marked'\n    def url(self): return self.env", "env"),
        ("worker = ['a']", "worker"),
        ("invariants = ['SELECT 1']", "invariants"),
        ("prepare_timeout_s = 0", "prepare_timeout_s"),
    ],
)
def test_faulty_declaration_is_refused_by_name(
    tmp_path: Path, line: str, name: str
) -> None:
    with pytest.raises(WorkloadError) as error:
        declare(tmp_path, line)
    assert f"Site.{name} must be" in str(error.value)
    assert "marked" not in str(error.value)


def test_invariants_that_no_audit_would_check_are_refused(tmp_path: Path) -> None:
    with pytest.raises(WorkloadError, match=r"Site\.invariants .* read_back"):
        declare(tmp_path, "invariants = {'none': 'SELECT 1'}")


def test_worker_may_be_a_single_word(tmp_path: Path) -> None:
    chosen = declare(tmp_path, "worker = 'sidekiq'", "label = f'with {worker}'")
    assert chosen.application.worker == ("sidekiq",)


def test_methods_may_have_the_names_of_settings(tmp_path: Path) -> None:
    chosen = declare(
        tmp_path, "@read", "async def prepare(self, user): pass", "def name(self): pass"
    )
    assert list(chosen.application.commands) == ["command"]
    assert chosen.loaded_file.workload_profile.declared_name == ""


def test_miniflux_example_is_short_named_and_audited(tmp_path: Path) -> None:
    example.run(Namespace(folder=tmp_path / "miniflux"))
    path = tmp_path / "miniflux/workload.py"
    profile = load_chosen_workload(WorkloadOptions(path)).loaded_file.workload_profile
    assert derive_wording(profile).title == "Miniflux"
    assert profile.audited == ("article",)
    assert len(path.read_text().splitlines()) <= 40


def test_folder_watch_names_written_files_but_not_logs(tmp_path: Path) -> None:
    def write(*names: str) -> None:
        for name in names:
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            with (tmp_path / name).open("a") as file:
                file.write("more")

    write("app.py", "sessions.db")
    watch = FolderWatch(tmp_path, [tmp_path / "results"])
    write("log/production.log", "__pycache__/app.pyc", "results/trial.json")
    write("server.log", "logs/server.info.2027-01-02")
    assert watch.warnings() == []
    write("sessions.db", "uploads/1", "uploads/2")
    assert "(sessions.db, uploads/)" in watch.warnings()[0]


@pytest.mark.system
async def test_targets_share_one_preparation_and_keep_logs_without_secrets(
    tmp_path: Path,
) -> None:
    (tmp_path / "migrate.py").write_text(MIGRATION)
    application = declare(tmp_path, ENV, 'prepare = "python migrate.py"').application
    for name, warning_count in (("single", 0), ("horizontal", 1)):
        launcher = launcher_for(name, replace(application))
        try:
            running = await launcher.start()
            dsn = json.loads((running.folder / "admin.json").read_text())["dsn"]
            connection = await asyncpg.connect(dsn)
            await connection.execute("ALTER TABLE notes DISABLE ROW LEVEL SECURITY")
            await connection.execute("INSERT INTO notes (text) VALUES ($1)", name)
            rows = await connection.fetch("SELECT * FROM notes ORDER BY id")
            assert dict(rows) == {1: "é", 2: name}
            assert await connection.fetchval("SHOW application_name") == "a=b"
            assert await connection.fetchval("SELECT similarity('a', 'a')") == 1
            analyzed = "SELECT relname FROM pg_stat_user_tables WHERE analyze_count > 0"
            assert [row[0] for row in await connection.fetch(analyzed)] == ["words"]
            await connection.close()
            assert launcher.disks is not None
            copy = launcher.disks.first_folder
            assert sorted(path.name for path in copy.glob("*.txt")) == ["prepared.txt"]
            (copy / "upload.txt").write_text(name)
        finally:
            await launcher.stop()
        assert len(launcher.warnings) == warning_count
    assert not (tmp_path / "prepared.txt").exists()
    (line,) = (tmp_path / "logs/prepare.log").read_text().splitlines()
    assert line.startswith("migrated postgresql://service:***@")
    assert line.endswith("/service ***")
    assert (tmp_path / "logs/database.log").exists()
    assert (tmp_path / "logs/balancer.log").exists()


@pytest.mark.system
@pytest.mark.parametrize(
    ("script", "timeout_s", "reason"),
    [
        ("echo bad $API_KEY; exit 3", 60, r"code 3\. Its last output:\nbad \*\*\*$"),
        ("sleep 600", 0.1, "raise prepare_timeout_s"),
    ],
)
async def test_failed_preparation_is_an_error_of_the_workload(
    tmp_path: Path, script: str, timeout_s: float, reason: str
) -> None:
    lines = (f"prepare = \"sh -c '{script}'\"", f"prepare_timeout_s = {timeout_s}")
    launcher = launcher_for("single", declare(tmp_path, ENV, *lines).application)
    try:
        with pytest.raises(WorkloadError, match=reason):
            await launcher.start()
    finally:
        await launcher.stop()


@pytest.mark.system
async def test_worker_that_cannot_start_fails_the_target(tmp_path: Path) -> None:
    application = declare(tmp_path, ENV, 'worker = "echo no $API_KEY"').application
    launcher = launcher_for("single", application)
    try:
        with pytest.raises(TargetError, match=r"(?s)worker did not keep.*no \*\*\*"):
            await launcher.start()
    finally:
        await launcher.stop()
    assert restart_warnings(tmp_path / "logs")
    assert not any("marked" in log.read_text() for log in tmp_path.glob("logs/*"))


def test_start_error_says_which_commands_use_chandlerys_python(tmp_path: Path) -> None:
    lines = "prepare = 'A=1 python3 migrate.py'", "worker = 'env python work.py'"
    application = declare(tmp_path, *lines).application
    hint = python_hint(application, *application.commands)
    assert "In command and prepare, `python` means" in hint
    assert not python_hint(application, "worker")


def test_service_inherits_only_its_tools_and_what_the_workload_names(monkeypatch):
    names = "PATH", "JAVA_HOME", "IN_ENV", "IN_SCRIPT"
    others = (
        "REDIS_URL",
        "AWS_SECRET_ACCESS_KEY",
        "CHANDLERY_RPC_TOKEN",
        "SSH_AUTH_SOCK",
    )
    for name in (*names, *others):
        monkeypatch.setenv(name, "marked")
    inherited = inherited_variables(["$IN_ENV", "sh -c 'exec app ${IN_SCRIPT:-1}'"])
    assert {name for name in inherited if inherited[name] == "marked"} == set(names)


def test_inherited_secret_that_a_variable_uses_is_redacted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("API_TOKEN", "marked-secret")
    monkeypatch.setenv("PWD", "/srv/application")
    declared = {"JAVA_TOOL_OPTIONS": "-Dapi=${API_TOKEN} -Dhome=$PWD"}
    assert secret_values(declared) == ["marked-secret"]


def test_cluster_accepts_programs_that_only_the_host_can_find(tmp_path: Path) -> None:
    application = UserApplication(
        tmp_path,
        ("build/serve",),
        env={"JAVA": "$JAVA_HOME/bin/java"},
        prepare=("make",),
        worker=("$JAVA",),
    )
    assert executables_required_by_service(application) == {"make"}
    with pytest.raises(BenchError, match="bin/migrate is not among"):
        executables_required_by_service(replace(application, prepare=("bin/migrate",)))


@pytest.mark.system
@pytest.mark.parametrize(
    "is_shell_script", [False, pytest.param(True, marks=pytest.mark.long)]
)
async def test_worker_gets_dotted_variables_that_were_expanded_in_order(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_shell_script: bool
) -> None:
    if is_shell_script:  # pip installs such a script if Python's path has a space.
        argv = ["/bin/sh", "-c", 'exec "$@"', "sh", *launch.find_chandlery_executable()]
        monkeypatch.setattr(launch, "find_chandlery_executable", lambda: argv)
    script = "import os, time\nprint(os.environ['db.name'])\ntime.sleep(600)"
    (tmp_path / "work.py").write_text(script)
    env = 'env = {"B": "$PGDATABASE", "A": "$B", "C": "$A", "db.name": "$C"}'
    application = declare(tmp_path, env, 'worker = "python work.py"').application
    launcher = launcher_for("single", application)
    try:
        log = (await launcher.start()).folder / "logs/server-worker.log"
        await until(lambda: "\n" in log.read_text())
    finally:
        await launcher.stop()
    assert (tmp_path / "logs" / log.name).read_text() == "service\n"
    assert launcher.warnings == []


@pytest.mark.system
async def test_exit_of_the_service_is_reported_but_an_injected_fault_is_not(
    tmp_path: Path,
) -> None:
    script = (
        f"echo $$ > {tmp_path}/pid; exec {sys.executable} -m http.server -b $HOST $PORT"
    )
    launcher = launcher_for("single", UserApplication(tmp_path, ("sh", "-c", script)))
    log = tmp_path / "logs/up.log"
    try:
        running = await launcher.start()
        control = SupervisorClient(running.descriptor.control)
        await control.kill("server", 0)
        await control.close()
        await until(lambda: "running again" in log.read_text())
        assert restart_warnings(log.parent) == []
        os.kill(int((tmp_path / "pid").read_text()), signal.SIGTERM)
        await until(lambda: "dead (signal 15)" in log.read_text())
    finally:
        await launcher.stop()
    warning, about_files = launcher.warnings
    assert "own folder (pid)" in about_files
    assert "service exited" in warning
