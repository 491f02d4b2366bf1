"""Finds state that shows only in the responses to writes, such as a limit on attempts.

A write cannot be sent to both servers as a read can, because it changes the answer.
New users therefore run it equally often: half of them each stay on one server, and the
others change the server with every request. With shared state, both halves agree.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence

from chandlery.bench.check.differences import Answer, Place
from chandlery.bench.check.processes import STATUS
from chandlery.bench.check.servers import Difference
from chandlery.bench.check.session import USERS, CheckSession
from chandlery.bench.harness.http import describe_route
from chandlery.bench.harness.routing import Exchange, Pattern, Plan, record_exchange

RUNS = 8
STAYING_USERS = (0, 3, 4, 7)
"""In this order, neither a change over time nor a counter separates the two halves."""
DIFFERING_RUNS_MIN = 2
"""A random response separates the halves in one run of 128, but hardly ever twice."""


async def compare_write_responses(session: CheckSession, name: str) -> list[Difference]:
    """Return a difference if a write's responses depend on how it is routed."""
    router = session.router
    runs_by_word: dict[tuple[int, Place, str], int] = defaultdict(int)
    for run in range(RUNS):
        replies: dict[int, dict[int, Exchange]] = defaultdict(dict)
        for user in range(USERS):
            plan = Plan(Pattern.OTHER, home=(user + run) % 2)
            if user in STAYING_USERS:
                plan = Plan(Pattern.SAME, home=user % 2)
            with router.following(plan):
                record = await session.perform(name, user, is_spare_user=True)
            for one in router.log:
                if one.run.session == record.session and (one.status or 500) < 500:
                    replies[one.index][user] = one
        for index, by_user in replies.items():
            if len(by_user) < USERS or not by_user[0].is_write:
                continue
            staying = [by_user.pop(user) for user in STAYING_USERS]
            moving = list(by_user.values())
            for place, word in _separating_words(staying, moving):
                runs_by_word[index, place, word] += 1
                if runs_by_word[index, place, word] >= DIFFERING_RUNS_MIN:
                    return [_describe(session, staying[0], moving[0], word)]
    return []


def _separating_words(
    first: Sequence[Exchange], second: Sequence[Exchange]
) -> Iterator[tuple[Place, str]]:
    """Yield what all responses of one half contain, and none of the other."""
    halves = [[*map(_placed_words, half)] for half in (first, second)]
    for own, other in (halves, halves[::-1]):
        yield from sorted(set.intersection(*own).difference(*other))


def _placed_words(reply: Exchange) -> set[tuple[Place, str]]:
    places = Answer(reply.status or 0, reply.text, reply.location).words_by_place
    words = {(place, word) for place in places for word in places[place]}
    return words | {(STATUS, str(reply.status))}


def _describe(
    session: CheckSession, staying: Exchange, moving: Exchange, word: str
) -> Difference:
    mask = session.router.masker(session.redact)
    route = mask(describe_route(staying.request))
    evidence = (
        f"{route} gets one response if a user stays on one server, and another if the "
        "servers take turns, so each server counts or remembers for itself"
    )
    requests = tuple(record_exchange(one, mask, word) for one in (staying, moving))
    return Difference(staying.run.operation, route, "content", evidence, requests)
