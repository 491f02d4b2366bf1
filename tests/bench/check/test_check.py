"""Runs the check on a service with known defects."""

import json
import re
import shutil
from argparse import ArgumentParser
from dataclasses import replace
from pathlib import Path

import pytest

from chandlery.bench.check import restarts as check_restarts
from chandlery.bench.check import run as check
from chandlery.bench.check.lines import Step
from chandlery.bench.cli import configure_compare, configure_spof
from chandlery.bench.errors import BenchError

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
PAGES = """
    @write(audit=False)
    async def cover(self, user):
        await user.put(f"/covers/{user.key}", data=b"a picture")
        await user.http.get(f"/covers/{user.key}")

    @write(audit=False)
    async def edit_notice(self, user):
        await user.put("/notice", data=f"Closed for {user.key[-12:]}")

    @read
    async def notice(self, user):
        await user.http.get("/notice")

    @read
    async def librarians(self, user):
        await user.get("/librarians")
"""
EVERY_LINE = (
    WORKLOAD.replace("DEFECTS", "background DEFECTS")
    + PAGES
    + """
    invariants = {"no book is lost": "SELECT 1 FROM branches HAVING sum(books) <> 0"}

    @write
    async def reserve(self, user):
        await user.post("/reservations", json={"receipt": user.key})

    @write(audit=False)
    async def move(self, user):
        await user.post("/moves", json={"source": user.random.randrange(2)})
"""
)
TICKETS = (
    WORKLOAD.partition("    invariants")[0]
    + """
    invariants = {"not oversold": "SELECT 1 FROM loans HAVING count(*) > 12"}

    @write
    async def buy(self, user):
        await user.post("/tickets", json={"receipt": user.key}, expect=(201, 409))

    @read
    async def shelf(self, user):
        await user.get("/shelf")
"""
)
FINDINGS_BY_DEFECT = {
    "flaky": ("one_server", "shelf"),
    "stale-cache": ("two_web_servers", "notice"),
    "racy-receipts": ("repeated_write", "borrow"),
    "deadlock": ("concurrent_writes", "move"),
    "stale-reads": ("lagging_standby", "borrow"),
    "early-ack": ("web_server_loss", "reserve"),
    "listen-once": ("failover", "lost_listener"),
    "lead-once": ("failover", "lost_lock"),
    "abrupt-exit": ("rolling_restart", "interrupted"),
    "racy-migration": ("simultaneous_start", "start"),
}
"""The line that each defect fails, with the problem's subject or kind."""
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


def lines_with(status):
    return {step for step, line in checklist().items() if line["status"] == status}


def with_steps(stage, *steps):
    return replace(
        stage, steps={step: stage.steps[step] for step in steps}, continued={}
    )


def run_only(monkeypatch, *steps):
    """Run the stages that begin with these steps, after the shortest first stage."""
    first = with_steps(check.STAGES[0], Step.ONE_SERVER)
    stages = [stage for stage in check.STAGES if next(iter(stage.steps)) in steps]
    monkeypatch.setattr(check, "STAGES", [first, *stages])


def test_check_refuses_options_that_it_would_ignore(compare):
    with pytest.raises(BenchError, match="leave out --target"):
        compare("--scenario=check", "--target=single")


@pytest.mark.system
def test_each_defect_fails_its_own_line(compare, monkeypatch):
    monkeypatch.setattr(check, "STAGES", [*check.STAGES[:2], check.STAGES[3]])
    monkeypatch.setenv("REDIS_URL", "redis://users-own.invalid")
    monkeypatch.setenv("MAIL_PASSWORD", "the user's own")
    defects = "lost-update local-receipts abrupt-exit racy-migration"
    code, output = compare("--scenario=check", defects=defects)
    assert code == 1
    assert findings() == {
        ("concurrent_writes", "failed", "invariant", "all loans are counted"),
        ("repeated_write", "failed", "duplicated", "borrow"),
        ("rolling_restart", "failed", "interrupted", "borrow"),
        ("simultaneous_start", "failed", "start", ""),
    }
    assert "safe on several servers? No." in output
    assert "Guess: both servers create the same tables" in output
    assert "must stay in the foreground" not in output
    assert not any(
        "not judged" in text for text in checklist()["two_web_servers"]["details"]
    )
    [duplicate] = checklist()["repeated_write"]["problems"]
    assert {request["server"] for request in duplicate["requests"]} == {"app1", "app2"}
    for log in checklist()["rolling_restart"]["logs"]:
        assert Path("runs/latest", log).is_file()
    assert "Repeated write: works on one server, fails on two" in output
    page = Path("runs/latest/report.html").read_text()
    assert 'data-step="web_server_loss" data-status="passed"' in page


@pytest.mark.system
def test_no_line_passes_without_an_invariant_that_fails_on_one_server(
    compare, monkeypatch
):
    steps = (Step.ONE_SERVER, Step.REPEATED_WRITE)
    monkeypatch.setattr(check, "STAGES", [with_steps(check.STAGES[0], *steps)])
    workload = f"{WORKLOAD}\n    invariants = {{'no loans': 'SELECT id FROM loans'}}"
    code, output = compare("--scenario=check", workload=workload)
    assert code == 1
    assert findings() == {("one_server", "failed", "invariant", "no loans")}
    assert lines_with("passed") == set()
    assert "nothing failed apart from 'no loans'" in output


@pytest.mark.long
def test_no_later_line_passes_without_an_invariant_that_fails_on_two_servers(
    compare, monkeypatch
):
    first, second, *_ = check.STAGES
    stages = [
        with_steps(first, Step.ONE_SERVER),
        with_steps(second, Step.TWO_SERVERS, Step.CONCURRENT_WRITES),
    ]
    monkeypatch.setattr(check, "STAGES", stages)
    _, output = compare("--scenario=check", defects="local-count")
    assert lines_with("failed") == {"two_web_servers"}
    assert lines_with("passed") == {"one_server"}
    assert "nothing failed apart from 'all loans are counted'" in output


@pytest.mark.long
def test_broken_invariant_does_not_excuse_a_duplicate_on_two_servers(
    compare, monkeypatch
):
    stages = [
        with_steps(stage, next(iter(stage.steps)), Step.REPEATED_WRITE)
        for stage in check.STAGES[:2]
    ]
    monkeypatch.setattr(check, "STAGES", stages)
    workload = f"{WITHOUT_KEY}\n    invariants = {{'no loans': 'SELECT id FROM loans'}}"
    compare("--scenario=check", defects="local-receipts", workload=workload)
    assert checklist()["repeated_write"]["status"] == "failed"


@pytest.mark.system
def test_occasional_error_fails_on_one_server_and_quotes_the_logs(compare, monkeypatch):
    run_only(monkeypatch)
    code, output = compare("--scenario=check", defects="flaky")
    assert code == 1
    assert findings() == {("one_server", "failed", "error", "shelf")}
    assert "in: SELECT ? FROM missing_table" in output
    assert "marked" not in output


@pytest.mark.long
def test_secrets_that_a_response_quotes_are_not_shown(compare, monkeypatch):
    run_only(monkeypatch)
    workload = WORKLOAD + (
        "    @write(audit=False)\n    async def join(self, user):\n"
        "        await user.post('/members', json={'password': 'hunter two'})\n"
        "    @write(audit=False)\n    async def join_later(self, user):\n"
        "        path = '/members' if user.number > 1 else '/visits'\n"
        "        await user.post(path, json={'password': 'hunter two'})"
    )
    _, output = compare("--scenario=check", workload=workload)
    assert {(kind, name) for _, _, kind, name in findings()} == {
        ("setup", "join"),
        ("error", "join_later"),
    }
    stored = [Path("runs/latest", name) for name in ("checklist.json", "report.html")]
    for text in (output, *map(Path.read_text, stored)):
        assert "reset_link" in text
        assert "hunter" not in text


@pytest.mark.long
@pytest.mark.timeout(900)
def test_read_of_another_operations_local_file_fails_only_one_line(
    compare, monkeypatch
):
    stages = [with_steps(stage, next(iter(stage.steps))) for stage in check.STAGES]
    monkeypatch.setattr(check, "STAGES", [*stages[:2], stages[3]])
    workload = WORKLOAD + (
        "    @write(audit=False)\n    async def upload(self, user):\n"
        "        await user.put(f'/covers/{user.key}', data=b'a picture')\n"
        "        self.newest = user.key\n"
        "    @read\n    async def download(self, user):\n"
        "        await user.http.get(f'/covers/{self.newest}')"
    )
    compare("--scenario=check", defects="local-files", workload=workload)
    assert lines_with("failed") == {"two_web_servers"}
    assert "stay on one web server" in checklist()["simultaneous_start"]["summary"]


@pytest.mark.long
@pytest.mark.timeout(900)
def test_sigterm_between_two_requests_is_not_a_tested_restart(compare, monkeypatch):
    first, second, *_ = check.STAGES
    stages = [
        with_steps(first, Step.ONE_SERVER),
        with_steps(second, Step.TWO_SERVERS, Step.ROLLING_RESTART),
    ]
    monkeypatch.setattr(check, "STAGES", stages)
    monkeypatch.setattr(check_restarts, "REQUEST_ARRIVAL_TIMEOUT_S", 0)
    monkeypatch.setattr(check_restarts, "SETTLE_S", 0.5)
    workload = WORKLOAD.partition("    read_back")[0] + (
        "    @write\n    async def browse(self, user):\n"
        "        await user.post('/visits')\n"
        "        await asyncio.sleep(1.5)"
    )
    workload = f"import asyncio{workload}"
    compare("--scenario=check", defects="abrupt-exit", workload=workload)
    assert checklist()["rolling_restart"]["status"] == "not tested"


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
@pytest.mark.parametrize("seed", range(5))
def test_correct_service_passes_every_line(compare, seed):
    code, output = compare("--scenario=check", f"--seed={seed}", workload=EVERY_LINE)
    assert (code, findings()) == (0, set()), output
    assert lines_with("passed") >= {step for step, _ in FINDINGS_BY_DEFECT.values()}
    assert "safe on several servers? Yes." in output
    assert checklist()["failover"]["excused_errors"]


@pytest.mark.long
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("seed", range(5))
def test_each_line_finds_its_defect_without_assertions(compare, seed):
    workload = f"{EVERY_LINE}    invariants = {{}}"
    defects = " ".join(FINDINGS_BY_DEFECT)
    options = "--scenario=check", f"--seed={seed}"
    _, output = compare(*options, defects=defects, workload=workload)
    found = {
        (step, word)
        for step, status, *words in findings()
        for word in words
        if status == "failed"
    }
    assert set(FINDINGS_BY_DEFECT.values()) - found == set(), output


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("defects", ["", "oversell"])
def test_selling_out_is_no_error_but_overselling_is(compare, monkeypatch, defects):
    stages = [s for s in check.STAGES if Step.CONCURRENT_WRITES in s.steps]
    monkeypatch.setattr(check, "STAGES", [stages[0], stages[-1]])
    _, output = compare("--scenario=check", defects=defects, workload=TICKETS)
    oversold = ("concurrent_writes", "failed", "invariant", "not oversold")
    assert findings() == ({oversold} if defects else set()), output
    assert len(lines_with("passed")) == (2 if defects else 3), output


@pytest.mark.long
@pytest.mark.timeout(900)
def test_server_is_lost_before_its_writes_have_sold_out(compare, monkeypatch):
    later = [
        stage for stage in check.STAGES if [*stage.steps] == [Step.WEB_SERVER_LOSS]
    ]
    monkeypatch.setattr(check, "STAGES", [check.STAGES[0], *later])
    _, output = compare("--scenario=check", workload=TICKETS)
    assert "web_server_loss" in lines_with("passed"), output
    assert "refused" not in checklist()["web_server_loss"]["summary"]


@pytest.mark.long
@pytest.mark.timeout(900)
def test_defects_show_behind_others_that_fail_earlier(compare):
    defects = "local-files stale-cache stale-reads no-reconnect"
    code, output = compare(
        "--scenario=check", defects=defects, workload=WORKLOAD + PAGES
    )
    assert code == 1
    assert {(step, subject) for step, _, _, subject in findings()} == {
        ("two_web_servers", ""),
        ("two_web_servers", "cover"),
        ("two_web_servers", "notice"),
        ("lagging_standby", "borrow"),
        ("failover", "shelf"),
    }
    assert lines_with("not tested") >= {"rolling_restart", "web_server_loss"}
    assert "Guess: a file exists on only one server" in output
    assert "own disks, in cover-*." in output
    assert "Closed for ***" not in output
    assert "a stale cache or sessions in memory" in output
    assert "everything worked after a restart" in output


@pytest.mark.long
@pytest.mark.timeout(900)
def test_failover_finds_a_dead_listener_without_assertions(compare, monkeypatch):
    run_only(monkeypatch, Step.LAGGING_STANDBY)
    _, output = compare(
        "--scenario=check", defects="dead-listen no-standby", workload=WORKLOAD + PAGES
    )
    assert findings() == {
        ("failover", "failed", "difference", "notice"),
        ("failover", "failed", "lost_listener", ""),
    }
    assert "because a LISTEN no longer clears it" in output
    assert checklist()["lagging_standby"]["status"] == "not applicable"
    assert "$DATABASE_REPLICA_URL" in checklist()["lagging_standby"]["summary"]


@pytest.mark.long
@pytest.mark.timeout(900)
def test_broken_operation_does_not_hide_rows_that_are_seeded_twice(
    compare, monkeypatch
):
    run_only(monkeypatch, Step.SIMULTANEOUS_START)
    workload = WORKLOAD + '    prepare = "python library_service.py prepare"'
    code, _ = compare("--scenario=check", defects="broken racy-seed", workload=workload)
    assert code == 1
    assert findings() == {
        ("one_server", "failed", "setup", "shelf"),
        ("simultaneous_start", "failed", "duplicated", ""),
    }
    [broken] = checklist()["one_server"]["problems"]
    assert [request["url"] for request in broken["requests"]] == ["/shelf"]


@pytest.mark.long
@pytest.mark.timeout(900)
def test_sessions_in_memory_are_a_guess_and_their_token_is_not_shown(compare):
    code, output = compare("--scenario=check", defects="local-cards")
    assert code == 1
    assert {step for step, *_ in findings()} == {"two_web_servers"}
    assert lines_with("passed") == {"one_server"}
    for step in ("repeated_write", "concurrent_writes", "web_server_loss"):
        assert "first correct the operation borrow" in checklist()[step]["summary"]
    assert "Guess: the web servers do not share their sessions" in output
    assert not re.search("[0-9a-f]{64}", output)


@pytest.mark.long
@pytest.mark.timeout(900)
def test_repeated_write_without_a_key_is_only_a_warning(compare):
    workload = WITHOUT_KEY.replace("invariants", "unused")
    code, output = compare("--scenario=check", workload=workload)
    assert code == 5
    assert findings() == {("repeated_write", "warning", "duplicated", "borrow")}
    assert checklist()["concurrent_writes"]["status"] == "not tested"
    assert "updates were not checked" in output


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
def test_few_lines_pass_if_the_writes_avoid_postgresql(compare, monkeypatch):
    run_only(monkeypatch, Step.TWO_SERVERS, Step.LAGGING_STANDBY)
    workload = WORKLOAD.partition("    read_back")[0] + (
        "    @write\n    async def browse(self, user):\n"
        "        await user.post('/visits')"
    )
    _, output = compare("--scenario=check", workload=workload)
    assert "PostgreSQL committed nothing" in output
    assert lines_with("passed") == {"one_server", "web_server_loss"}
    assert "no request was in progress at SIGTERM" in output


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
