"""Workload files and a small service for the tests of the harness."""

import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path
from typing import Any

from aiohttp import web

from chandlery.bench.analysis.audit.orders import check_writes
from chandlery.bench.clients.interface import Operation
from chandlery.bench.clients.retries import RequestJournal
from chandlery.bench.results.samples import OperationRecord, RequestAttempt
from chandlery.bench.workload.scenario import ClientRetryPolicy
from chandlery.bench.workload.schedule import Session, SessionStep

SESSION_NUMBERS = count(100)

NOTES = """\
from chandlery.workload import ServiceWorkload, read, write


class Notes(ServiceWorkload):
    async def setup(self, service):
        self.topic = (await service.post("/topics"))["topic"]

    @write(weight=2)
    async def add_note(self, user):
        note = {"key": user.key, "by": user.id, "size": user.random.randrange(10**9)}
        await user.post("/notes", json={**note, "topic": self.topic})

    @read
    async def count_notes(self, user):
        await user.get("/count")

    async def read_back(self, service):
        return [note["key"] for note in await service.get("/notes")]
"""
SCENARIO = """\
customers = 6
phases = { warmup_s = 0, baseline_s = 1.5 }
objective = { order_latency_ms = 10000 }

[validity]
lag_p99_ms = 10000
generator_cpu_share = 1.0
reruns_max = 0
"""


def saved(folder: Path, text: str = NOTES, name: str = "workload.py") -> Path:
    """Write a workload's file, and return its path."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / name).write_text(text, encoding="utf-8")
    return folder / name


def line_of(text: str, words: str) -> int:
    """Return the number of the first line that contains the words."""
    return text[: text.index(words)].count("\n") + 1


class NotesService:
    """Stores notes. `statuses` holds the responses to the next writes, after each of
    which the note is stored if the second value is true.
    """

    def __init__(self) -> None:
        self.url = ""
        self.topics = 0
        self.notes: list[dict[str, Any]] = []
        self.requests: list[tuple[str | None, dict[str, Any]]] = []
        self.statuses: list[tuple[int, bool]] = []

    async def handle(self, request: web.Request) -> web.Response:
        """Serve any request."""
        if request.path == "/topics":
            self.topics += 1
            return web.json_response({"topic": f"topic-{self.topics}"})
        if request.path == "/count":
            return web.json_response(len(self.notes))
        if request.path == "/moved":
            return web.Response(status=307, headers={"Location": "/count"})
        if (key := request.path.removeprefix("/notes/")) in (
            note["key"] for note in self.notes
        ):
            return web.json_response(key)
        if request.path != "/notes":
            return web.json_response({"error": "no such route"}, status=404)
        if request.method == "GET":
            return web.json_response(self.notes)
        note = await request.json()
        self.requests.append((request.headers.get("Idempotency-Key"), note))
        status, is_stored = self.statuses.pop(0) if self.statuses else (201, True)
        self.notes += [note] * is_stored
        return web.Response(status=status)


@asynccontextmanager
async def notes_service() -> AsyncIterator[NotesService]:
    """Run a NotesService on a free loopback port."""
    service = NotesService()
    async with serving(service.handle) as service.url:
        yield service


@asynccontextmanager
async def serving(handler):
    """Serve every path on a free loopback port, and yield the URL."""
    application = web.Application()
    application.router.add_route("*", "/{path:.*}", handler)
    runner = web.AppRunner(application, shutdown_timeout=0.1)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        yield f"http://127.0.0.1:{runner.addresses[0][1]}"
    finally:
        await runner.cleanup()


async def perform(adapter, name, user=0):
    """Run one operation with up to three attempts per request. Return its record."""
    number = next(SESSION_NUMBERS)
    step = SessionStep(name, 0.0, 0, 1, f"{number:064x}")
    policy = ClientRetryPolicy(attempts_max=3, attempt_timeout_ms=60_000, backoff_ms=0)
    journal = RequestJournal(policy, time.monotonic_ns(), deadline_ns=10**12)
    session = Session(number, 0.0, user, name, (step,))
    operation = Operation(session, 0, step, None, attempt_number=1, journal=journal)
    sent_ns = time.monotonic_ns()
    result = await adapter.perform(operation)
    return OperationRecord(
        session=number,
        step=0,
        customer=user,
        operation=name,
        reference=operation.idempotency_key,
        quantity=1,
        intended_ns=0,
        sent_ns=sent_ns,
        accepted_ns=None,
        final_ns=time.monotonic_ns(),
        outcome=result.outcome,
        order=None,
        amount=None,
        attempts=(
            *journal.retried_attempts,
            RequestAttempt(0, 0, result.outcome, result.error),
        ),
        writes=tuple(journal.writes),
    )


async def verdict_of(adapter, *records):
    adapter.adopt_history(records)
    return check_writes(await adapter.audit())
