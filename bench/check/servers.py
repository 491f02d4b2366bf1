"""Runs a workload in every routing pattern, and compares two web servers directly.

There are two rounds, in which the servers swap roles. A round runs each operation in
each of its patterns, and sends the workload's reads to both servers, which also fills
their caches. Then it runs one write at a time on one server, and sends the reads to
both after each. A difference is reported only if it remains after the servers have had
time to agree.
"""

import asyncio
import re
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain, zip_longest
from time import monotonic
from typing import Literal

from chandlery.bench.analysis.judging.second_server import BUSY_STATUSES
from chandlery.bench.check.differences import (
    VOLATILE_WORD,
    WORD_PATTERN,
    Answer,
    Clue,
    ClueKind,
    DifferenceJudge,
    Place,
    Sample,
)
from chandlery.bench.harness.http import SAFE_METHODS, describe_route
from chandlery.bench.harness.routing import (
    Exchange,
    Pattern,
    Plan,
    Redactor,
    RequestRouter,
    record_exchange,
)
from chandlery.bench.harness.service import ServiceWorkload, ServiceWorkloadAdapter
from chandlery.bench.harness.settings import is_duration
from chandlery.bench.results.exchanges import RequestRecord

PATIENCE_S = 10.0
"""Seconds that two servers may disagree, unless the workload declares a delay."""
CONFIRMATIONS = 5
"""Number of further samples, spread over the patience, that must show a difference."""
BUSY_PAUSES_MAX = 15
"""Number of times that a comparison waits for a rate limit or a busy server."""
READS_MAX = 64
READS_PER_REQUEST_MAX = 12
"""Number of compared reads that stand for one request in an operation's code."""
LATEST_READS_PER_REQUEST = 2
"""The same after a single write: the read before it, and the one after it."""
SUSPECTS_PER_ROUTE_MAX = 3
NOTED_ROUTES_MAX = 3
WRITTEN_WORD_LENGTH_MIN = 3
FIELD_NAME_PATTERN = re.compile(r'"[^"]{0,64}"\s*:|(?<![\w\[\]])[\w\[\]]+=')
ReadKey = tuple[int | None, str, str, bytes | None]
"""A read's user, method, path and body."""


@dataclass(frozen=True, slots=True)
class Difference:
    """A read on which the servers disagree. `requests` has one for each server."""

    operation: str
    route: str
    kind: Literal["status", "content"]
    evidence: str
    requests: tuple[RequestRecord, ...]


@dataclass(slots=True)
class ServerComparison:
    """What a comparison found. `not_tested` says which situation did not occur."""

    differences: list[Difference] = field(default_factory=list)
    compared_reads: int = 0
    not_tested: str = ""
    is_undecided: bool = False
    """Whether the reason for `not_tested` lies in the run, and not in the workload."""
    notes: list[str] = field(default_factory=list)


def patience_for(adapter: ServiceWorkloadAdapter) -> float:
    """Return the seconds for which a workload allows its servers to disagree."""
    delay_s = adapter.workload.write_delay_s
    is_declared = delay_s is not ServiceWorkload.write_delay_s and is_duration(delay_s)
    return max(PATIENCE_S, delay_s if is_declared else adapter.write_delay_s([]))


def confirmation_pauses_s(patience_s: float) -> list[float]:
    """Return the pauses before the confirmations. Most differences soon vanish."""
    return [patience_s * 2**n / (2**CONFIRMATIONS - 1) for n in range(CONFIRMATIONS)]


async def compare_servers(
    router: RequestRouter,
    operations: Sequence[str],
    perform: Callable[[str, int], Awaitable[object]],
    redact: Redactor,
    settle: Callable[[], Awaitable[object]] | None = None,
    patience_s: float = PATIENCE_S,
) -> ServerComparison:
    """Compare the router's two servers. `perform` runs an operation as a user, and
    `settle` waits until the writes so far are stored. Without operations, the earlier
    reads are compared as they stand.
    """
    comparer = _Comparer(router, redact, patience_s)
    earlier = set(router.log)
    if not operations:
        await comparer.compare({}, 0)
    for home in range(len(router.servers) if operations else 0):
        for name in operations:
            for plan in router.plans_for(name, home):
                with router.following(plan):
                    await perform(name, home)
        if settle is not None:
            await settle()
        writer = 1 - home
        latest = before = await comparer.compare({}, writer)
        writes = {one.run.operation for one in router.log if one.run.is_write_operation}
        reads = [name for name in operations if name not in writes]
        for write in (name for name in operations if name in writes):
            with router.following(Plan(Pattern.WRITES_THERE, home)):
                for name in (write, *reads):
                    await perform(name, home)
            # The next write could clear what this one has left stale.
            latest = latest | await comparer.compare(latest, writer, is_brief=True)
        if settle is not None:
            await settle()
        await comparer.compare(before, writer)
    own = [exchange for exchange in router.log if exchange not in earlier]
    return comparer.conclude(operations, own)


class _Comparer:
    """Samples the reads in the router's log, and keeps the lasting differences."""

    def __init__(
        self, router: RequestRouter, redact: Redactor, patience_s: float
    ) -> None:
        self._router = router
        self._redact = redact
        self._patience_s = patience_s
        self._pause_s = patience_s / CONFIRMATIONS
        self._busy_pauses_left = BUSY_PAUSES_MAX
        self._written: dict[str, bool | None] = {}
        self._judge = DifferenceJudge(self._is_written)
        self._reads: dict[ReadKey, Exchange] = {}
        self._responses: dict[ReadKey, tuple[Exchange, Exchange]] = {}
        """The latest response of each server."""
        self._missed_writes: dict[tuple[str, Place], set[int]] = defaultdict(set)
        self._unconfirmed: set[str] = set()
        self._ignored: dict[str, list[tuple[int, Place, str]]] | None = None
        self._differences: dict[str, Difference] = {}

    async def compare(
        self, before: Mapping[ReadKey, Sample], writer: int, *, is_brief: bool = False
    ) -> dict[ReadKey, Sample]:
        """Compare a choice of reads and those in `before`, and return their samples. A
        brief comparison covers only the latest reads.
        """
        log = list(self._router.log)
        self._written = dict.fromkeys(chain.from_iterable(map(written_words, log)))
        share = LATEST_READS_PER_REQUEST if is_brief else READS_PER_REQUEST_MAX
        chosen = choose_reads(log, share)
        self._reads |= chosen
        samples = await self._sample_all(chosen if is_brief else {**before, **chosen})
        clues = self._judge.find_clues(samples, before, writer)
        for key, found in clues.items():
            route = samples[key].route
            found -= {  # Waiting for these again would prove nothing more.
                clue
                for clue in found
                if clue.kind is ClueKind.MISSED_WRITE
                and writer in self._missed_writes[route, clue.place]
            }
        suspects: dict[ReadKey, set[Clue]] = {}
        for key in sorted(filter(clues.get, clues), key=lambda k: _rank(clues[k])):
            route = samples[key].route
            rivals = sum(samples[other].route == route for other in suspects)
            if route not in self._differences and rivals < SUSPECTS_PER_ROUTE_MAX:
                suspects[key] = clues[key]
        samples |= await self._confirm(suspects, before, writer)
        if before and not is_brief:
            self._note_ignored(samples.values())
        return samples

    async def _confirm(
        self,
        suspects: dict[ReadKey, set[Clue]],
        before: Mapping[ReadKey, Sample],
        writer: int,
    ) -> dict[ReadKey, Sample]:
        """Sample reads until their clues vanish or have lasted. Return the samples."""
        latest: dict[ReadKey, Sample] = {}
        began_s = monotonic()
        missing = dict.fromkeys(suspects, CONFIRMATIONS)
        for pause_s in 2 * confirmation_pauses_s(self._patience_s):
            if not suspects:
                break
            await asyncio.sleep(pause_s)
            witnesses = {clue.witness for clues in suspects.values() for clue in clues}
            keys = [key for key in self._reads if key in suspects or key in witnesses]
            latest |= (samples := await self._sample_all(keys))
            found = self._judge.find_clues(samples, before, writer)
            for key in suspects.keys() & found.keys():
                suspects[key] = {clue for clue in suspects[key] if clue in found[key]}
                missing[key] -= 1
            for key in list(suspects):
                if suspects[key] and not missing[key]:
                    self._report(key, suspects[key], writer, monotonic() - began_s)
                if not (suspects[key] and missing[key]):
                    del suspects[key]
        self._unconfirmed.update(self._route_of(key) for key in suspects)
        return latest

    async def _sample_all(self, keys: Iterable[ReadKey]) -> dict[ReadKey, Sample]:
        samples = {}
        for key in keys:
            while (
                sample := await self._sample(key)
            ) is None and self._busy_pauses_left:
                self._busy_pauses_left -= 1
                await asyncio.sleep(self._pause_s)
            if sample is not None:
                samples[key] = sample
        return samples

    async def _sample(self, key: ReadKey) -> Sample | None:
        """Send a read to both servers. Return None if one was busy or absent."""
        answers: tuple[list[Answer], list[Answer]] = [], []
        responses = {}
        for index in (0, 1, 1, 0):
            server = self._router.servers[index]
            reply = await self._router.replay(self._reads[key], server)
            status = reply.status
            if status is None or status in BUSY_STATUSES or reply.server != server:
                return None
            responses[index] = reply
            answers[index].append(Answer(status, reply.text, reply.location))
            if answers[0] == answers[1]:
                break
        self._responses[key] = responses[0], responses[1]
        return Sample(self._route_of(key), answers)

    def _route_of(self, key: ReadKey) -> str:
        return describe_route(self._reads[key].request)

    def _is_written(self, word: str) -> bool:
        """Return whether the workload made a word up, rather than sent it back."""
        if word in self._written and self._written[word] is None:
            self._written[word] = next(
                (
                    word in one.sent_text
                    for one in self._router.log
                    if word in one.sent_text or word in one.text
                ),
                False,
            ) or any(word in one.run.public_words for one in self._router.log)
        return bool(self._written.get(word))

    def _report(
        self, key: ReadKey, clues: set[Clue], writer: int, lasted_s: float
    ) -> None:
        route = self._route_of(key)
        for clue in clues:
            if clue.kind is ClueKind.MISSED_WRITE:
                self._missed_writes[route, clue.place].add(writer)
        proven = [
            clue
            for clue in clues
            if clue.kind is not ClueKind.MISSED_WRITE
            or len(self._missed_writes[route, clue.place]) > 1
        ]
        if not proven or route in self._differences:
            return
        proven.sort(key=lambda c: (c.kind.value, c.word == VOLATILE_WORD, -len(c.word)))
        clue = proven[0]
        mask = self._router.masker(self._redact)
        # Where a server lacks the word, its excerpt shows its own word at that place.
        own = {c.server: c.word for c in proven[::-1] if c.place == clue.place}
        requests = tuple(
            record_exchange(response, mask, own.get(index, clue.place[0]))
            for index, response in enumerate(self._responses[key])
        )
        problem = _describe(clue, requests)
        if len({(request.status, request.excerpt) for request in requests}) == 1:
            problem += ", in a word that is masked because it looks like a token"
        self._differences[route] = Difference(
            self._reads[key].run.operation,
            mask(route),
            "status" if clue.kind is ClueKind.STATUS else "content",
            f"{mask(route)} still differs after {lasted_s:.0f} s: {problem}",
            requests,
        )

    def _note_ignored(self, samples: Iterable[Sample]) -> None:
        """Keep the differences that every round has ended with."""
        found = {
            sample.route: differences
            for sample in samples
            if (differences := self._judge.steady_differences(sample))
        }
        if self._ignored is not None:
            found = {route: found[route] for route in found if route in self._ignored}
        self._ignored = found

    def conclude(
        self, operations: Sequence[str], log: Sequence[Exchange]
    ) -> ServerComparison:
        """Return the result. `log` has the requests of the comparison's operations."""
        servers = self._router.servers
        result = ServerComparison(list(self._differences.values()))
        result.compared_reads = sum(
            any((response.status or 0) < 400 for response in responses)
            for responses in self._responses.values()
        )
        reached = {(one.run.operation, one.server) for one in log}
        one_sided = [
            name
            for name in operations
            if any((name, s) not in reached for s in servers)
        ]
        unanswered = sorted(
            {self._route_of(key) for key in self._reads}
            - {self._route_of(key) for key in self._responses}
            | self._unconfirmed - self._differences.keys()
        )
        mask = self._router.masker(self._redact)
        result.is_undecided = bool(one_sided or unanswered)
        if one_sided:
            result.not_tested = f"{', '.join(one_sided)} did not reach both web servers"
        elif unanswered:
            result.not_tested = (
                f"the servers were too busy to compare {mask(', '.join(unanswered))}; "
                "raise any rate limit for the check"
            )
        elif not result.compared_reads:
            result.not_tested = (
                "the workload has no read that can be sent to both servers; add a "
                "@read that shows what the writes change"
            )
        ignored = sorted((self._ignored or {}).keys() - self._differences.keys())
        if ignored:
            result.notes.append(
                f"In {mask(_list_routes(ignored))}, a difference that did not follow "
                "the writes, such as a host name, was ignored."
            )
        return result


def _list_routes(routes: Sequence[str]) -> str:
    more = " and other reads" * (len(routes) > NOTED_ROUTES_MAX)
    return ", ".join(routes[:NOTED_ROUTES_MAX]) + more


def _rank(clues: Iterable[Clue]) -> int:
    return min(clue.kind.value for clue in clues)


def _describe(clue: Clue, requests: Sequence[RequestRecord]) -> str:
    own, other = requests[clue.server], requests[1 - clue.server]
    match clue.kind:
        case ClueKind.STATUS:
            return (
                f"{own.server} answers {own.status}, and {other.server} {other.status}"
            )
        case ClueKind.WRITTEN:
            return f"{own.server} shows data of the workload that {other.server} lacks"
        case ClueKind.RECORD:
            return "the servers disagree in a way that depends on the record or user"
    return "a write changes the response only on the server that received the write"


def _key_of(read: Exchange) -> ReadKey:
    return read.run.user, read.request.method, read.request.path, read.request.body


def _is_replayable(exchange: Exchange) -> bool:
    """Return whether a request is an operation's read, which is safe to send again."""
    run = exchange.run
    if exchange.is_write or not run.operation or (exchange.status or 400) >= 400:
        return False
    if run.is_write_operation:
        return run.write_count > 0  # Otherwise one of its GET requests is the write.
    # A @read may search with POST, but signing in again could end the user's session.
    return exchange.request.method in SAFE_METHODS or not exchange.sets_cookie


def choose_reads(log: Sequence[Exchange], share: int) -> dict[ReadKey, Exchange]:
    """Return a share of the reads of every request in the workload's code. The latest
    take turns with those that name an id which a later write has named too.
    """
    seen: set[ReadKey] = set()
    written_later: set[str] = set()
    groups: dict[tuple[str, int, bool], list[Exchange]] = defaultdict(list)
    for exchange in reversed(log):
        if exchange.is_write:
            written_later.update(WORD_PATTERN.findall(exchange.sent_text))
        elif _is_replayable(exchange) and _key_of(exchange) not in seen:
            seen.add(_key_of(exchange))
            ids = [
                w for w in WORD_PATTERN.findall(exchange.sent_text) if not w.isalpha()
            ]
            is_affected = not written_later.isdisjoint(ids)
            groups[exchange.run.operation, exchange.index, is_affected].append(exchange)
    turns = zip_longest(*(reads[:share] for reads in groups.values()))
    reads = [read for read in chain.from_iterable(turns) if read is not None]
    return {_key_of(read): read for read in reads[: max(READS_MAX, len(groups))]}


def written_words(exchange: Exchange) -> list[str]:
    """Return the words in a write's values. A number may also be a port."""
    if not exchange.is_write:
        return []
    words = WORD_PATTERN.findall(FIELD_NAME_PATTERN.sub(" ", exchange.sent_text))
    return [
        word
        for word in (*words, *exchange.run.public_words)
        if len(word) >= WRITTEN_WORD_LENGTH_MIN and any(map(str.isalpha, word))
    ]
