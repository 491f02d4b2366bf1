"""Finds state that the processes of one web server do not share.

One read is sent many times, each on a new connection, so that it reaches all processes.
If they disagree, the same few responses take turns although nothing is written. A page
with a random choice does that too, so the server is then restarted: a random choice
goes on varying, whereas processes without any state agree.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection
from itertools import chain

from chandlery.bench.analysis.judging.second_server import BUSY_STATUSES
from chandlery.bench.check.differences import Answer, Place
from chandlery.bench.check.servers import (
    Difference,
    choose_reads,
    confirmation_pauses_s,
    written_words,
)
from chandlery.bench.harness.http import describe_route
from chandlery.bench.harness.routing import (
    Exchange,
    Redactor,
    RequestRouter,
    record_exchange,
)
from chandlery.bench.results.exchanges import Masker

CONNECTIONS = 8
BURSTS_PER_SAMPLE = 3
STATUS: Place = ("", "the status")
WRITTEN: Place = ("", "all written words")
Spot = tuple[Exchange, Place]
"""A place in the responses to one read."""
Variants = dict[frozenset[str], Exchange]
"""Each set of words that a place has had, with a response that shows it."""


async def compare_processes(
    router: RequestRouter,
    restart: Callable[[str], Awaitable[object]],
    redact: Redactor,
    patience_s: float,
) -> list[Difference]:
    """Return the reads on which the processes of one of the servers disagree."""
    reads = choose_reads(list(router.log), share=1).values()
    written = set(chain.from_iterable(map(written_words, router.log)))
    pauses_s = [0.0, *confirmation_pauses_s(patience_s)]
    random: set[tuple[str, Place]] = set()
    for server in router.servers:
        first = await _sample(router, server, reads, written)
        suspects = {
            (read, place): variants
            for (read, place), variants in first.items()
            if len(variants) > 1 and (describe_route(read.request), place) not in random
        }
        # Times, tokens and counters drop out here, because their values do not return.
        for pause_s in pauses_s:
            await asyncio.sleep(pause_s if suspects else 0)
            seen = await _sample(router, server, {r for r, _ in suspects}, written)
            recurring = {
                spot: {v: reply for v, reply in variants.items() if v in seen[spot]}
                for spot, variants in suspects.items()
            }
            suspects = {s: found for s, found in recurring.items() if len(found) > 1}
        if not suspects:
            continue
        random |= {(describe_route(read.request), place) for read, place in suspects}
        await restart(server)
        fresh: dict[Spot, set[frozenset[str]]] = defaultdict(set)
        for pause_s in pauses_s:
            await asyncio.sleep(pause_s if suspects else 0)
            seen = await _sample(router, server, {r for r, _ in suspects}, written)
            for spot in list(suspects):
                fresh[spot].update(seen[spot])
                # A word that is new after the restart is one such as a process id.
                is_data = spot[1] in (STATUS, WRITTEN) or (
                    all(fresh[spot]) and fresh[spot] <= suspects[spot].keys()
                )
                if len(fresh[spot]) > 1 or not is_data:
                    del suspects[spot]
        if proven := {spot: suspects[spot] for spot in suspects if fresh[spot]}:
            return _describe(proven, router.masker(redact))
    return []


async def _sample(
    router: RequestRouter, server: str, reads: Collection[Exchange], written: set[str]
) -> dict[Spot, Variants]:
    found: dict[Spot, Variants] = defaultdict(dict)
    for read in reads:
        replies: list[Exchange] = []
        for _ in range(BURSTS_PER_SAMPLE):
            replies += await asyncio.gather(
                *(
                    router.replay(read, server, closes_connection=True)
                    for _ in range(CONNECTIONS)
                )
            )
        answers = {
            Answer(reply.status, reply.text, reply.location): reply
            for reply in replies
            if reply.status and reply.status not in BUSY_STATUSES
            if reply.server == server
        }
        places = {place for answer in answers for place in answer.words_by_place}
        for answer, reply in answers.items():
            found[read, STATUS][frozenset([str(answer.status)])] = reply
            found[read, WRITTEN][frozenset(written & answer.words.keys())] = reply
            for place in places:
                found[read, place][frozenset(answer.words_at(place))] = reply
    return found


def _describe(proven: dict[Spot, Variants], mask: Masker) -> list[Difference]:
    differences: dict[str, Difference] = {}
    for (read, _), variants in proven.items():
        route = mask(describe_route(read.request))
        (words, reply), (other_words, other_reply), *_ = variants.items()
        requests = (
            record_exchange(reply, mask, min(words - other_words, default="")),
            record_exchange(other_reply, mask, min(other_words - words, default="")),
        )
        evidence = (
            f"in {route}, data comes and goes on {reply.server} until that server is "
            "restarted, so its processes disagree"
        )
        difference = Difference(
            read.run.operation, route, "content", evidence, requests
        )
        differences.setdefault(route, difference)
    return list(differences.values())
