"""Tests of a user's workload against an HTTP service in this process."""

import asyncio
import json
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from chandlery.bench.clients.interface import CustomerShard, Operation, TargetAdapter
from chandlery.bench.harness.loading import load_workload
from chandlery.bench.harness.mistakes import WorkloadError
from chandlery.bench.load.factory import make_adapter
from chandlery.bench.results.descriptor import Endpoint, TargetDescriptor
from chandlery.bench.workload.schedule import Session, SessionStep
from tests.bench.harness.files import (
    NOTES,
    SCENARIO,
    NotesService,
    line_of,
    notes_service,
    perform,
    saved,
)

PLAN = [
    Session(
        n, 0.0, n % 2, "add_note", (SessionStep("add_note", 0.0, 0, 1, f"{n:064x}"),)
    )
    for n in range(3)
]
COUNT = 'await user.get("/count")'
POST = 'await user.post("/notes", json={**note, "topic": self.topic})'
READ_BACK = '[note["key"] for note in await service.get("/notes")]'
LOOK_UP = 'await service.get(f"/notes/{key}")'


@pytest.fixture
async def service() -> AsyncIterator[NotesService]:
    async with notes_service() as running:
        yield running


@asynccontextmanager
async def opened(
    service: NotesService, folder: Path, text: str = NOTES
) -> AsyncIterator[TargetAdapter]:
    endpoints = (Endpoint(service.url, "http", "web1"),)
    descriptor = TargetDescriptor(
        "central", "by URL", endpoints, None, (), (), None, "", {}
    )
    workload = load_workload(saved(folder, text))
    adapter = make_adapter(descriptor, folder, workload=workload)
    await adapter.open()
    try:
        yield adapter
    finally:
        await adapter.close()


@asynccontextmanager
async def ready(
    service: NotesService, folder: Path, text: str = NOTES
) -> AsyncIterator[TargetAdapter]:
    async with opened(service, folder, text) as adapter:
        await adapter.setup(4, print)
        await adapter.prepare_for_sessions(PLAN, print)
        service.requests.clear()
        yield adapter


def attempt(number: int, count: int = 1) -> Operation:
    return Operation(PLAN[number], 0, PLAN[number].steps[0], None, attempt_number=count)


@pytest.mark.parametrize(
    ("status", "outcome", "is_retried"),
    [
        (204, "ok", False),
        (303, "unknown", False),
        (409, "failed", False),
        (429, "failed", True),
        (500, "unknown", True),
        (503, "unknown", True),
    ],
)
async def test_http_status_of_a_write_maps_to_an_ok_failed_or_unknown_outcome(
    service: NotesService, tmp_path: Path, status: int, outcome: str, is_retried: bool
) -> None:
    async with ready(service, tmp_path) as adapter:
        service.statuses = [(status, False)]
        answer = await adapter.perform(attempt(0))
    assert (answer.outcome, answer.retryable) == (outcome, is_retried)


async def test_retried_write_sends_the_same_idempotency_key_and_random_payload(
    service: NotesService, tmp_path: Path
) -> None:
    async with ready(service, tmp_path) as adapter:
        for operation in (attempt(0), attempt(0, 2), attempt(1)):
            await adapter.perform(operation)
    first, again, other = service.requests
    assert first == again
    assert first[0] == first[1]["key"] != other[0]
    assert first[1]["size"] != other[1]["size"]


async def test_idempotency_keys_differ_between_trials_with_the_same_seed(
    service: NotesService, tmp_path: Path
) -> None:
    for _ in range(2):
        async with ready(service, tmp_path) as adapter:
            operation = attempt(0)
            await adapter.perform(operation)
            audit = await adapter.audit()
        assert [fact.reference for fact in audit.orders] == [operation.idempotency_key]


@pytest.mark.parametrize(
    "failure", ['await user.post("/missing")', "assert self.topic != 'topic-1'"]
)
async def test_write_outcome_is_unknown_if_it_fails_after_its_first_request_succeeds(
    service: NotesService, tmp_path: Path, failure: str
) -> None:
    last = '"topic": self.topic})\n'
    text = NOTES.replace(last, f"{last}        if user.number: {failure}\n")
    async with ready(service, tmp_path, text) as adapter:
        assert (await adapter.perform(attempt(1))).outcome == "unknown"


@pytest.mark.parametrize(
    ("old", "new", "at", "cause"),
    [
        ('"/count"', '"/cont"', "", "GET /cont .* 404.*no such route"),
        ('"/topics"', '"/topic"', "", "in setup: POST /topic"),
        ("self.topic}", "self.topik}", "", "AttributeError"),
        (COUNT, f"time.sleep(0); {COUNT}", "", "blocks"),
        (COUNT, f"socket.socket().connect(ADDRESS); {COUNT}", "", "blocks"),
        (COUNT, 'user.get("/count").close()', "@read", "no request"),
        ('"key": user.key', '"key": "same"', "async def read_back", "user.key"),
        ('note["key"] for', "note for", "async def read_back", "not a dict"),
        ('[note["key"] for note in await service.get("/notes")]', "set()",
         "async def read_back", "applied twice"),
        (READ_BACK, f"{READ_BACK} * 2", "async def read_back", "2 times"),
        (READ_BACK, "service.keys", "async def read_back", "never written"),
        (READ_BACK, f"[{LOOK_UP} for key in service.keys]", "", "404.*catch"),
        (COUNT, 'await user.get("/count", headers={"a": "b\\n"})', "", "line breaks"),
        ('"/count"', '"/moved"', "", "status 307"),
        ('["topic"]\n', '["topic"]; self.f = lambda: 1\n', "async def setup", "self.f"),
    ],
)  # fmt: skip
@pytest.mark.filterwarnings("ignore::ResourceWarning")
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
async def test_workload_bug_is_reported_with_its_line_number_before_the_load_starts(
    service: NotesService, tmp_path: Path, old: str, new: str, at: str, cause: str
) -> None:
    address = ("127.0.0.1", int(service.url.rpartition(":")[2]))
    text = NOTES.replace(old, new) + f"import socket, time\nADDRESS = {address}\n"
    with pytest.raises(WorkloadError, match=cause) as caught:
        async with ready(service, tmp_path, text):
            pass
    assert f"workload.py:{line_of(text, at or new)}:" in str(caught.value)


@pytest.mark.parametrize(
    ("also_stored", "expected"),
    [
        (["{key}-2"], ["{key}", "{key}"]),
        (["{key}-part2"], ["{key}"]),
        (["{key}-part2", "{key}-part2"], ["{key}", "{key}"]),
        (["new"], ["{key}", "new"]),
    ],
)
async def test_audit_shows_a_write_that_was_stored_again_under_another_key(
    service: NotesService, tmp_path: Path, also_stored: list[str], expected: list[str]
) -> None:
    async with ready(service, tmp_path) as adapter:
        await adapter.perform(operation := attempt(0))
        service.notes += [
            {"key": key.format(key=operation.idempotency_key)} for key in also_stored
        ]
        audit = await adapter.audit()
    keys = [key.format(key=operation.idempotency_key) for key in expected]
    assert [fact.reference for fact in audit.orders] == keys


async def test_audit_ignores_the_keys_of_a_services_other_clients(
    service: NotesService, tmp_path: Path
) -> None:
    service.notes.append({"key": "before"})
    async with ready(service, tmp_path) as adapter:
        service.notes.append({"key": "during"})
        assert (await adapter.audit()).orders == ()


async def test_audit_by_key_lookup_returns_only_the_keys_that_the_service_stored(
    service: NotesService, tmp_path: Path
) -> None:
    text = NOTES.replace(
        READ_BACK, "[k for k in service.keys if await has(service, k)]"
    )
    text += (
        "from chandlery.workload import RequestError\n"
        "async def has(service, key):\n"
        f"    try: return {LOOK_UP}\n"
        "    except RequestError as error: assert error.status == 404\n"
    )
    async with ready(service, tmp_path, text) as adapter:
        await adapter.perform(operation := attempt(0))
        audit = await adapter.audit()
    assert [fact.reference for fact in audit.orders] == [operation.idempotency_key]


@pytest.mark.parametrize(
    ("statuses", "outcome"),
    [([409], "failed"), ([503, 409], "ok"), ([503, 503, 503], "unknown")],
)
async def test_write_whose_error_the_workload_catches_is_not_acknowledged(
    service: NotesService, tmp_path: Path, statuses: list[int], outcome: str
) -> None:
    text = NOTES.replace(POST, f"with suppress(Exception): {POST}")
    text += "from contextlib import suppress\n"
    async with ready(service, tmp_path, text) as adapter:
        service.statuses = [(status, False) for status in statuses]
        assert (await perform(adapter, "add_note")).outcome == outcome


async def test_concurrent_requests_of_one_write_get_different_idempotency_keys(
    service: NotesService, tmp_path: Path
) -> None:
    both = 'await gather(*(user.post("/notes", json=n) for n in (note, {"key": ""})))'
    text = NOTES.replace(POST, both) + "from asyncio import gather\n"
    async with ready(service, tmp_path, text) as adapter:
        await adapter.perform(operation := attempt(0))
    key = "0x" + operation.idempotency_key
    assert {header for header, _ in service.requests} == {key, f"{key}-part2"}


@pytest.mark.parametrize(
    ("statement", "start"),
    [
        ("int(self.headers['Authorization'])", "workload: workload.py:{line}: "),
        ("assert False", "workload.py:{line}: "),
    ],
)
async def test_workload_error_during_load_gives_its_line_number_without_secrets(
    service: NotesService, tmp_path: Path, statement: str, start: str
) -> None:
    text = NOTES.replace(POST, f"if user.number: {statement}\n        {POST}")
    text += "Notes.headers = {'Authorization': 'Bearer a-long-token'}\n"
    async with ready(service, tmp_path, text) as adapter:
        answer = await adapter.perform(attempt(1))
    assert answer.outcome == "failed"
    assert str(answer.error).startswith(start.format(line=line_of(text, "if user.n")))
    assert "a-long-token" not in str(answer.error)


async def test_second_load_generator_receives_the_state_created_by_workload_setup(
    service: NotesService, tmp_path: Path
) -> None:
    text = NOTES.replace(
        "    @write",
        "    async def setup_user(self, user):\n"
        "        user.state['n'] = user.number\n"
        "        SEEN.append(user.number)\n"
        "        Notes.count = len(SEEN)\n"
        "    @write",
    ).replace("{**note,", "{**note, 'all': [user.state['n'], SEEN, self.count],")
    text += "SEEN = []\n"
    async with opened(service, tmp_path, text) as first:
        setup = await first.setup(4, print)
    async with opened(service, tmp_path, text) as second:
        await second.adopt_setup_result(setup, CustomerShard(1, 2))
        await second.perform(attempt(1))
    note = service.notes[-1]
    assert (note["topic"], note["all"]) == ("topic-1", [3, [0, 1, 2, 3], 4])
    assert note["by"].endswith("-3")


async def test_workload_setup_is_not_repeated_for_a_second_client_of_the_same_server(
    service: NotesService, tmp_path: Path
) -> None:
    async with opened(service, tmp_path) as first:
        setup = await first.setup(4, print)
    async with opened(service, tmp_path) as second:
        await second.setup(4, print, setup)
        assert (await second.perform(attempt(0))).outcome == "ok"
    assert service.topics == 1


async def chandlery(folder: Path, *words: str) -> tuple[int | None, str, str]:
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "chandlery", *words),
        cwd=folder,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    out, err = await process.communicate()
    return process.returncode, out.decode(), err.decode()


@pytest.mark.long
@pytest.mark.system
async def test_report_of_a_custom_workload_run_does_not_execute_the_workload_file(
    service: NotesService, tmp_path: Path
) -> None:
    pytest.importorskip("distributed")
    path = saved(tmp_path / "my app", "import sizes\n" + NOTES)
    saved(path.parent, "", "sizes.py")
    saved(tmp_path, SCENARIO, "short.toml")
    _, _, err = await chandlery(
        tmp_path,
        *("compare", "--workload", "my app/workload.py", "--scenario", "short.toml"),
        *("--target", f"notes:service={service.url}", "--generators", "2"),
    )
    trial = tmp_path / "runs/latest/targets/notes/trial-1"
    assert (trial / "audit.json").exists(), err
    records = map(json.loads, (trial / "history.jsonl").read_text().splitlines())
    written = {r["reference"]: r for r in records if r["operation"] == "add_note"}
    stored = json.loads((trial / "audit.json").read_text())["orders"]
    assert sorted(fact["reference"] for fact in stored) == sorted(written) != []
    for note in service.notes[2:]:  # The check before the load repeats its write.
        assert note["by"].endswith(f"-{written[note['key'][2:]]['customer']}")

    first = trial.resolve()
    _, _, err = await chandlery(tmp_path, "bench", "reproduce", "runs/latest")
    assert trial.resolve() != first, err
    assert json.loads((trial / "audit.json").read_text())["orders"], err

    path.write_text("open('executed', 'w').close()\n")
    _, out, _ = await chandlery(tmp_path, "bench", "report")
    assert "add note" in out
    for words in (("compare", "--resume"), ("bench", "reproduce")):
        code, _, err = await chandlery(tmp_path, *words, "runs/latest")
        assert code != 0
        assert "workload.py changed" in err
    assert not (tmp_path / "executed").exists()
