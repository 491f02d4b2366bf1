"""Tests of group commit, in which each caller still gets its own result."""

import asyncio
from collections.abc import Sequence

import pytest

from chandlery.central_baseline.db.database import DatabaseOverloaded
from chandlery.central_baseline.shop import order_service
from chandlery.central_baseline.shop.order_service import (
    MAX_COMMIT_GROUP_SIZE,
    MIN_WRITES_TO_DELAY_COMMIT,
    QUEUE_LENGTH_THAT_FORCES_COMMIT,
    GroupCommit,
)


class Commits:
    """A fake commit that finishes on demand. It rejects odd numbers, and 99 fails the
    whole group.
    """

    def __init__(self) -> None:
        self.groups: list[list[int]] = []
        self.ends: list[asyncio.Event] = []
        self._begun = asyncio.Semaphore(0)

    async def commit(self, numbers: Sequence[int]) -> list[int | BaseException]:
        self.groups.append(list(numbers))
        self.ends.append(asyncio.Event())
        self._begun.release()
        await self.ends[-1].wait()
        if 99 in numbers:
            raise ConnectionError
        return [ValueError(number) if number % 2 else number for number in numbers]

    async def next(self) -> None:
        """Wait for the next group to start."""
        await self._begun.acquire()


@pytest.fixture
async def commits() -> Commits:
    return Commits()


def shared(monkeypatch: pytest.MonkeyPatch, commits: Commits) -> GroupCommit[int, int]:
    """Return a GroupCommit that allows only one group in flight."""
    monkeypatch.setattr(order_service, "MAX_CONCURRENT_COMMITS", 1)
    return GroupCommit(commits.commit)


async def test_writes_arriving_during_a_commit_share_the_next_commit(
    commits: Commits, monkeypatch: pytest.MonkeyPatch
) -> None:
    gathered = shared(monkeypatch, commits)
    sent = [asyncio.create_task(gathered.submit(0))]
    await commits.next()
    sent += [
        asyncio.create_task(gathered.submit(n))
        for n in range(1, MAX_COMMIT_GROUP_SIZE + 3)
    ]
    for number in range(3):
        commits.ends[number].set()
        if number < 2:
            await commits.next()
    answers = await asyncio.gather(*sent, return_exceptions=True)
    assert [len(group) for group in commits.groups] == [1, MAX_COMMIT_GROUP_SIZE, 2]
    assert [answer for answer in answers if isinstance(answer, int)] == [
        *range(0, MAX_COMMIT_GROUP_SIZE + 3, 2)
    ]
    assert [str(a) for a in answers if isinstance(a, ValueError)] == [
        str(number) for number in range(1, MAX_COMMIT_GROUP_SIZE + 3, 2)
    ]


async def test_only_a_full_batch_starts_committing_before_the_previous_commit_ends(
    commits: Commits, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(order_service, "SLOW_COMMIT_THRESHOLD_S", 60)
    monkeypatch.setattr(order_service, "STUCK_COMMITS_THRESHOLD_S", 60)
    gathered = GroupCommit(commits.commit)
    sent = [asyncio.create_task(gathered.submit(0))]
    await commits.next()
    for number in (2, 4):  # one after the other
        sent.append(asyncio.create_task(gathered.submit(number)))
        await asyncio.sleep(0)
    commits.ends[0].set()
    await commits.next()
    assert commits.groups == [[0], [2, 4]]
    # A full group starts without waiting.
    more = range(6, 6 + 2 * QUEUE_LENGTH_THAT_FORCES_COMMIT, 2)
    sent += [asyncio.create_task(gathered.submit(number)) for number in more]
    await commits.next()
    assert commits.groups == [[0], [2, 4], [*more]]
    for end in commits.ends:
        end.set()
    assert await asyncio.gather(*sent) == [0, 2, 4, *more]


async def send_together(
    gathered: GroupCommit[int, int], commits: Commits, numbers: Sequence[int]
) -> None:
    """Send all the numbers concurrently and let their group finish."""
    sent = [asyncio.create_task(gathered.submit(number)) for number in numbers]
    await commits.next()
    commits.ends[-1].set()
    await asyncio.gather(*sent)


async def test_commit_waits_for_as_many_writes_as_the_previous_batch_had(
    commits: Commits, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(order_service, "GROUP_COMMIT_LINGER_S", 60)
    gathered = GroupCommit(commits.commit)
    many = range(0, 2 * MIN_WRITES_TO_DELAY_COMMIT, 2)
    await send_together(gathered, commits, many)
    sent = []
    for number in many:  # one after the other
        assert commits.groups == [[*many]]
        sent.append(asyncio.create_task(gathered.submit(number)))
        await asyncio.sleep(0)
    await commits.next()
    commits.ends[-1].set()
    assert await asyncio.gather(*sent) == [*many]
    assert commits.groups == [[*many], [*many]]


async def test_group_commit_stops_waiting_for_more_writes_after_the_load_drops(
    commits: Commits, monkeypatch: pytest.MonkeyPatch
) -> None:
    gathered = GroupCommit(commits.commit)
    many = range(0, 2 * MIN_WRITES_TO_DELAY_COMMIT, 2)
    await send_together(gathered, commits, many)
    await send_together(gathered, commits, [2])
    monkeypatch.setattr(order_service, "GROUP_COMMIT_LINGER_S", 60)
    await send_together(gathered, commits, [4])
    assert commits.groups == [[*many], [2], [4]]


async def test_slow_commit_does_not_block_later_writes(commits: Commits) -> None:
    gathered = GroupCommit(commits.commit)
    slow = asyncio.create_task(gathered.submit(0))
    await commits.next()
    next_one = asyncio.create_task(gathered.submit(2))
    await commits.next()
    commits.ends[1].set()
    assert await next_one == 2
    assert not slow.done()
    commits.ends[0].set()
    assert await slow == 0


async def test_database_on_which_every_commit_is_slow_gets_one_at_a_time(
    commits: Commits, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(order_service, "SLOW_COMMIT_THRESHOLD_S", 0.001)
    monkeypatch.setattr(order_service, "STUCK_COMMITS_THRESHOLD_S", 3600)
    gathered = GroupCommit(commits.commit)
    sent = [asyncio.create_task(gathered.submit(0))]
    await commits.next()
    loop = asyncio.get_running_loop()
    clock = loop.time
    monkeypatch.setattr(loop, "time", lambda: clock() + 60)
    commits.ends[0].set()
    await sent[0]
    for number in (2, 4, 6):
        sent.append(asyncio.create_task(gathered.submit(number)))
        await asyncio.sleep(0.01)
    for number in (1, 2):
        await commits.next()
        commits.ends[number].set()
    assert commits.groups == [[0], [2], [4, 6]]
    assert await asyncio.gather(*sent) == [0, 2, 4, 6]


async def test_writes_behind_two_slow_commits_are_batched_until_one_of_them_ends(
    commits: Commits, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(order_service, "SLOW_COMMIT_THRESHOLD_S", 0.001)
    monkeypatch.setattr(order_service, "STUCK_COMMITS_THRESHOLD_S", 3600)
    gathered = GroupCommit(commits.commit)
    sent = []
    for number in (0, 2):
        sent.append(asyncio.create_task(gathered.submit(number)))
        await commits.next()
    for number in (4, 6, 8):
        sent.append(asyncio.create_task(gathered.submit(number)))
        await asyncio.sleep(0.01)
    commits.ends[0].set()
    await commits.next()
    assert commits.groups == [[0], [2], [4, 6, 8]]
    for end in commits.ends:
        end.set()
    assert await asyncio.gather(*sent) == [0, 2, 4, 6, 8]


async def test_write_that_is_abandoned_in_the_queue_is_never_sent(
    commits: Commits, monkeypatch: pytest.MonkeyPatch
) -> None:
    gathered = shared(monkeypatch, commits)
    first = asyncio.create_task(gathered.submit(0))
    await commits.next()
    has_left = asyncio.Event()
    abandoned = asyncio.create_task(gathered.submit(2, has_left.is_set))
    wanted = asyncio.create_task(gathered.submit(4))
    await asyncio.sleep(0)
    has_left.set()
    commits.ends[0].set()
    await commits.next()
    commits.ends[1].set()
    assert await asyncio.gather(first, wanted) == [0, 4]
    assert commits.groups == [[0], [4]]
    with pytest.raises(DatabaseOverloaded):
        await abandoned


async def test_write_that_times_out_in_the_queue_is_never_sent(
    commits: Commits, monkeypatch: pytest.MonkeyPatch
) -> None:
    gathered = shared(monkeypatch, commits)
    slow = asyncio.create_task(gathered.submit(0))
    await commits.next()
    monkeypatch.setattr(order_service, "COMMIT_QUEUE_TIMEOUT_S", 0.0)
    with pytest.raises(DatabaseOverloaded):
        await gathered.submit(2)
    commits.ends[0].set()
    assert await slow == 0
    assert commits.groups == [[0]]


async def test_group_commit_at_its_concurrency_limit_resumes_when_one_commit_ends(
    commits: Commits, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(order_service, "MAX_CONCURRENT_COMMITS", 2)
    monkeypatch.setattr(order_service, "SLOW_COMMIT_THRESHOLD_S", 0.001)
    gathered = GroupCommit(commits.commit)
    slow = []
    for _ in range(2):
        slow.append(asyncio.create_task(gathered.submit(0)))
        await commits.next()
    with monkeypatch.context() as patch:
        patch.setattr(order_service, "COMMIT_QUEUE_TIMEOUT_S", 0.0)
        with pytest.raises(DatabaseOverloaded):
            await gathered.submit(2)
    commits.ends[0].set()
    await slow[0]
    later = asyncio.create_task(gathered.submit(4))
    await commits.next()
    for end in commits.ends:
        end.set()
    assert [await later, await slow[1]] == [4, 0]


async def test_commit_failure_affects_only_the_writes_in_its_batch(
    commits: Commits,
) -> None:
    gathered = GroupCommit(commits.commit)
    broken, with_it = (asyncio.create_task(gathered.submit(n)) for n in (99, 2))
    await commits.next()
    other = asyncio.create_task(gathered.submit(4))
    await commits.next()
    for end in commits.ends:
        end.set()
    for one in (broken, with_it):
        with pytest.raises(ConnectionError):
            await one
    assert await other == 4


async def test_cancelled_caller_does_not_affect_others_in_its_batch(
    commits: Commits,
) -> None:
    gathered = GroupCommit(commits.commit)
    sent = [asyncio.create_task(gathered.submit(number)) for number in (0, 2)]
    await commits.next()
    sent[0].cancel()
    commits.ends[0].set()
    assert await sent[1] == 2
    assert commits.groups == [[0, 2]]  # The item may already have been read.
