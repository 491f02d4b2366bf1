"""Runs the check on a service with known defects."""

import json
import re
import shutil
from argparse import ArgumentParser
from pathlib import Path

import pytest

from chandlery.bench.cli import configure_compare, configure_spof
from chandlery.bench.errors import BenchError
from chandlery.bench.running import check

WORKLOAD = """
from chandlery.workload import ServiceWorkload, read, write

class Library(ServiceWorkload):
    command = "python library_service.py DEFECTS"
    read_back = "SELECT receipt FROM loans"
    invariants = {
        "all loans are counted":
            "SELECT lent FROM shelf WHERE lent <> (SELECT count(*) FROM loans)"
    }

    async def setup_user(self, user):
        user.headers["X-Card-Token"] = await user.post("/cards")

    @write
    async def borrow(self, user):
        loan = await user.post("/loans", json={"receipt": user.key})
        await user.get(f"/loans/{loan['id']}")
        return loan["id"]

    @read
    async def shelf(self, user):
        await user.get("/shelf")
"""
WITHOUT_KEY = WORKLOAD.replace('"receipt": user.key', "").replace(
    "SELECT receipt", "SELECT id"
)


@pytest.fixture
def compare(tmp_path, monkeypatch, capsys):
    """Return a function that runs `compare`, and returns its exit code and output."""
    shutil.copy(Path(__file__).with_name("library_service.py"), tmp_path)
    monkeypatch.chdir(tmp_path)

    def run(*options, defects="", workload=WORKLOAD):
        Path("workload.py").write_text(workload.replace("DEFECTS", defects))
        parser = ArgumentParser()
        configure_compare(parser)
        arguments = parser.parse_args(["--workload=workload.py", *options])
        return arguments.run(arguments), " ".join(capsys.readouterr().out.split())

    return run


def checklist():
    document = json.loads(Path("runs/latest/checklist.json").read_text())
    return {line["step"]: line for line in document["checklist"]}


def findings():
    return {
        (step, line["status"], problem["kind"], problem["subject"])
        for step, line in checklist().items()
        for problem in line["problems"]
    }


def test_check_refuses_options_that_it_would_ignore(compare):
    with pytest.raises(BenchError, match="leave out --target"):
        compare("--scenario=check", "--target=single")


@pytest.mark.system
def test_lost_update_and_keys_in_memory_are_both_named(compare, monkeypatch):
    monkeypatch.setattr(check, "STAGES", check.STAGES[:2])
    code, output = compare("--scenario=check", defects="lost-update local-receipts")
    assert code == 1
    assert findings() == {
        ("concurrent_writes", "failed", "invariant", "all loans are counted"),
        ("repeated_write", "failed", "duplicated", "borrow"),
    }
    assert "Repeated write: works on one server, fails on two" in output
    page = Path("runs/latest/report.html").read_text()
    assert 'data-step="web_server_loss" data-status="passed"' in page


@pytest.mark.system
def test_occasional_error_fails_on_one_server_and_quotes_the_logs(compare):
    code, output = compare("--scenario=check", defects="flaky")
    assert code == 1
    assert findings() == {("one_server", "failed", "error", "shelf")}
    assert "in: SELECT ? FROM missing_table" in output
    assert "marked" not in output
    assert checklist()["failover"]["status"] == "not tested"


@pytest.mark.system
def test_comparison_fails_on_an_invariant_and_quotes_the_logs(compare):
    Path("short.toml").write_text(
        'extends = "smoke"\nphases = { warmup_s = 0, baseline_s = 1 }\n'
        "arrivals = { sessions_per_s = 30 }\ncustomers = 2\n"
    )
    code, output = compare(
        *("--scenario=short.toml", "--target=single"),
        defects="flaky",
        workload=WORKLOAD.replace("lent <>", "lent ="),
    )
    assert code == 1
    assert "FAILED the check 'invariant: all loans are counted'" in output
    for text in (output, Path("runs/latest/report.html").read_text()):
        assert "in: SELECT ? FROM missing_table" in text


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("defects", "expected"),
    [
        ("", set()),
        (
            "stale-reads no-reconnect",
            {("lagging_standby", "borrow"), ("failover", "shelf")},
        ),
    ],
)
def test_whole_check_fails_only_on_the_defects(compare, defects, expected):
    code, _ = compare("--scenario=check", defects=defects)
    assert code == bool(expected)
    assert {(step, subject) for step, _, _, subject in findings()} == expected


@pytest.mark.long
@pytest.mark.timeout(900)
def test_sessions_in_memory_are_a_guess_and_their_token_is_not_shown(compare):
    code, output = compare("--scenario=check", defects="local-cards")
    assert code == 1
    assert {step for step, *_ in findings()} == {"two_web_servers"}
    assert "Guess: the web servers do not share their sessions" in output
    assert not re.search("[0-9a-f]{64}", output)


@pytest.mark.long
@pytest.mark.timeout(900)
def test_repeated_write_without_a_key_is_only_a_warning(compare):
    workload = WITHOUT_KEY.replace("invariants", "unused")
    code, output = compare("--scenario=check", workload=workload)
    assert code == 0
    assert findings() == {("repeated_write", "warning", "duplicated", "borrow")}
    assert checklist()["concurrent_writes"]["status"] == "not tested"
    assert "updates were not checked" in output


@pytest.mark.long
@pytest.mark.timeout(900)
def test_write_that_is_acknowledged_early_is_lost_with_its_server(compare, monkeypatch):
    monkeypatch.setattr(check, "STAGES", check.STAGES[:2])
    workload = WORKLOAD.partition("    invariants")[0] + (
        "    @write\n    async def reserve(self, user):\n"
        "        await user.post('/reservations', json={'receipt': user.key})"
    )
    code, output = compare("--scenario=check", workload=workload)
    assert code == 1
    assert ("web_server_loss", "failed", "lost", "reserve") in findings()
    assert "will_delete" in output


@pytest.mark.long
@pytest.mark.timeout(900)
def test_invariant_that_a_repeat_broke_still_finds_a_lost_update(compare, monkeypatch):
    monkeypatch.setattr(check, "STAGES", check.STAGES[:2])
    compare("--scenario=check", defects="count-repeats local-lock")
    assert {step for step, *_ in findings()} == {"concurrent_writes", "repeated_write"}


@pytest.mark.long
@pytest.mark.timeout(900)
def test_rate_limit_and_crash_show_in_their_own_lines(compare, monkeypatch):
    monkeypatch.setattr(check, "STAGES", check.STAGES[::2])
    compare("--scenario=check", defects="rate-limit crash")
    assert checklist()["repeated_write"]["status"] == "not tested"
    assert findings() == {("failover", "warning", "deployment", "")}


@pytest.mark.long
@pytest.mark.timeout(900)
def test_failover_does_not_pass_if_the_writes_avoid_postgresql(compare, monkeypatch):
    monkeypatch.setattr(check, "STAGES", check.STAGES[::2])
    workload = WORKLOAD.partition("    read_back")[0] + (
        "    @write\n    async def browse(self, user):\n"
        "        await user.post('/visits')"
    )
    _, output = compare("--scenario=check", workload=workload)
    assert "PostgreSQL committed nothing" in output
    for step in ("lagging_standby", "failover"):
        assert checklist()[step]["status"] == "not tested"


@pytest.mark.long
@pytest.mark.timeout(900)
def test_spof_fails_on_an_invariant(compare, capsys):
    workload = WORKLOAD.replace("DEFECTS", "").replace("lent <>", "lent =")
    Path("workload.py").write_text(workload)
    parser = ArgumentParser()
    configure_spof(parser)
    arguments = parser.parse_args(
        ["single", "--workload=workload.py", "--fault=kill", "--hold=5"]
    )
    assert arguments.run(arguments) == 1
    assert "all loans are counted" in " ".join(capsys.readouterr().out.split())


@pytest.mark.long
@pytest.mark.parametrize(
    ("query", "reason"),
    [
        ("SELECT lent FROM nowhere", "nowhere"),
        ("SELECT 1 = 1", "selects a condition"),
        ("-- to do", "selects nothing"),
        ("DELETE FROM loans RETURNING id", "read-only"),
    ],
)
def test_faulty_invariant_is_a_mistake_in_the_workload(compare, query, reason):
    workload = f"{WORKLOAD}\n    invariants = {{'mine': {query!r}}}"
    code, output = compare("--scenario=check", workload=workload)
    assert code == 2
    assert "the invariant 'mine'" in output
    assert reason in output
