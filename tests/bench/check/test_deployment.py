"""Runs the lines "Background work" and "Upgrade under load" on a help desk, whose
workload has no assertions.
"""

import json
import shutil
from argparse import ArgumentParser
from pathlib import Path

import pytest

from chandlery.bench.check import run as check
from chandlery.bench.check.lines import Step
from chandlery.bench.cli import configure_compare
from chandlery.bench.errors import BenchError

WORKLOAD = """
from chandlery.workload import ServiceWorkload, read, write

class Desk(ServiceWorkload):
    command = "python desk_service.py web {defects}"
    prepare = "python desk_service.py migrate"
    read_back = "SELECT key FROM tickets"
    job_timeout_s = 20

    @write
    async def open_ticket(self, user):
        await user.post("/tickets", data=user.key)

    @read
    async def newest(self, user):
        await user.get("/tickets")
"""
WORKER = '    worker = "python desk_service.py worker {defects}"\n'
MAIL = '    env = {{"SMTP_PORT": "$MAIL_SINK_PORT"}}\n'
WEBHOOK = '    env = {{"HOOK": "$WEBHOOK_SINK_URL/tickets"}}\n'
RENAME = "ALTER TABLE tickets RENAME title TO subject"
ADD_COLUMN = "ALTER TABLE tickets ADD owner text NOT NULL DEFAULT ''"
DROP_DEFAULT = f"{ADD_COLUMN}; ALTER TABLE tickets ALTER owner DROP DEFAULT"
INDEX = "CREATE INDEX by_title ON tickets (title)"
SAFE_MIGRATIONS = {
    "expand": "ALTER TABLE tickets ADD subject text",
    "default": ADD_COLUMN,
    "index": INDEX.replace("INDEX", "INDEX CONCURRENTLY"),
    "table": "CREATE TABLE tags (id int REFERENCES tickets); CREATE INDEX ON tags (id)",
}
pytestmark = pytest.mark.timeout(900)
FIVE_RUNS = pytest.mark.parametrize("run", range(5))


@pytest.fixture
def run_line(tmp_path, monkeypatch):
    """Return a function that runs the stage of one line, and returns that line."""
    monkeypatch.chdir(tmp_path)

    def run(step, *, defects="", declarations="", migrations=None, options=()):
        stages = [stage for stage in check.STAGES if step in stage.steps]
        monkeypatch.setattr(check, "STAGES", stages)
        for folder in ("old", "new"):
            Path(folder).mkdir()
            shutil.copy(Path(__file__).with_name("desk_service.py"), folder)
        workload = (WORKLOAD + declarations).format(defects=defects)
        Path("old/workload.py").write_text(workload)
        if migrations is not None:
            options = ["--variant=old=old", "--variant=new=new", *options]
            for name, sql in migrations.items():
                Path(f"new/{name}.sql").write_text(sql)
        parser = ArgumentParser()
        configure_compare(parser)
        words = ["--workload=old/workload.py", "--scenario=check", *options]
        arguments = parser.parse_args(words)
        arguments.run(arguments)
        document = json.loads(Path("runs/latest/checklist.json").read_text())
        return next(line for line in document["checklist"] if line["step"] == step)

    return run


def assert_fails(line, *findings):
    """Assert that each pair of a kind and some words matches one of the problems."""
    assert line["status"] == "failed", line
    for kind, words in findings:
        assert any(
            problem["kind"] == kind and words in problem["evidence"]
            for problem in line["problems"]
        ), line
    assert {p["kind"] for p in line["problems"]} == {kind for kind, _ in findings}, line


def test_upgrade_with_one_version_does_not_apply(run_line):
    assert run_line(Step.UPGRADE)["status"] == "not applicable"


def test_check_with_three_versions_is_refused(run_line):
    with pytest.raises(BenchError, match="give --variant twice"):
        run_line(Step.UPGRADE, migrations={}, options=["--variant=third=new"])


@pytest.mark.long
@pytest.mark.system
def test_upgrade_reports_the_failed_requests_and_the_blocking_statement(run_line):
    line = run_line(Step.UPGRADE, migrations={"index": INDEX, "rename": RENAME})
    assert_fails(line, ("error", "after the rollback"), ("blocked", INDEX))
    assert not any("on the new version" in detail for detail in line["details"])


@pytest.mark.long
@FIVE_RUNS
@pytest.mark.parametrize(
    ("name", "sql", "finding"),
    [
        ("rename", RENAME, ("error", "failed on the old version")),
        ("not_null", DROP_DEFAULT, ("error", "failed on the old version")),
        ("index", INDEX, ("blocked", INDEX)),
    ],
    ids=["rename", "not_null", "index"],
)
def test_unsafe_migration_fails_the_upgrade(run_line, name, sql, finding, run):
    assert_fails(run_line(Step.UPGRADE, migrations={name: sql}), finding)


@pytest.mark.long
@FIVE_RUNS
def test_safe_migrations_pass_the_upgrade(run_line, run):
    line = run_line(Step.UPGRADE, migrations=SAFE_MIGRATIONS, declarations=WORKER)
    assert line["status"] == "passed", line


@pytest.mark.long
@pytest.mark.parametrize(
    ("sql", "finding"),
    [
        ("ALTER TABLE tickets ADD owner text NOT NULL", ("error", "the migration")),
        (f"{ADD_COLUMN}; UPDATE tickets SET owner = key", ("blocked", "`UPDATE")),
        ("LOCK tickets; SELECT pg_sleep(3)", ("blocked", "a request waited")),
        ("DELETE FROM tickets WHERE id < 20", ("lost", "not stored")),
    ],
    ids=["refused", "backfill", "long_lock", "deletion"],
)
def test_other_harm_of_a_migration_fails_the_upgrade(run_line, sql, finding):
    assert_fails(run_line(Step.UPGRADE, migrations={"harm": sql}), finding)


@pytest.mark.long
def test_operation_that_the_old_version_lacks_does_not_fail_the_upgrade(run_line):
    added = "    @read\n    async def tags(self, user): await user.get('/tags')"
    line = run_line(Step.UPGRADE, migrations={}, declarations=added)
    assert line["status"] == "not tested", line
    assert "the old version must first work" in line["summary"]


@pytest.mark.long
@FIVE_RUNS
def test_correct_jobs_pass_background_work(run_line, run):
    line = run_line(
        Step.BACKGROUND_WORK, declarations=WORKER + (MAIL, WEBHOOK, "")[run % 3]
    )
    assert line["status"] == "passed", line
    assert "`INSERT digests`" in line["summary"]
    assert any("workers were killed" in detail for detail in line["details"])


@pytest.mark.long
@FIVE_RUNS
def test_doubled_and_stopped_jobs_fail_background_work(run_line, run):
    line = run_line(
        Step.BACKGROUND_WORK,
        defects="no-leader lost-leader early-ack dead-listen",
        declarations=WORKER + MAIL,
    )
    assert_fails(
        line,
        ("duplicated", "`INSERT digests`"),
        ("lost", "with its worker: `mail`"),
        ("not_recovered", "`INSERT digests`"),
        ("not_recovered", "`mail`"),
    )


@pytest.mark.long
@pytest.mark.parametrize(
    ("defects", "sink", "findings"),
    [
        ("no-claim", WEBHOOK, [("duplicated", "`webhook`")]),
        (
            "two-leaders early-ack",
            "",
            [("duplicated", "after the failover"), ("lost", "`INSERT notices`")],
        ),
    ],
    ids=["no_claim", "two_leaders"],
)
def test_other_defects_fail_background_work(run_line, defects, sink, findings):
    line = run_line(Step.BACKGROUND_WORK, defects=defects, declarations=WORKER + sink)
    assert_fails(line, *findings)
