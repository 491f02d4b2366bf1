"""Tells a read-back that returns a single page from a target that has lost writes.

The two can look alike: a failover loses the newest records, and an emptied table the
oldest. But only a complete list grows when a record is added, so a suspicious read-back
is tested with further writes. The result is "lost" or "not audited", and never a pass.

A read-back is suspicious if its list has a usual page size, or lacks only the oldest
writes. Other incomplete lists are not recognized.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

from chandlery.bench.clients.interface import InconclusiveAudit
from chandlery.bench.errors import BenchError
from chandlery.bench.harness.matching import SentOperation, WriteMatcher
from chandlery.bench.results.samples import AuditedWrite

USUAL_PAGE_SIZES = (10, 12, 15, 20, 24, 25, 30, 40, 50, 100, 200, 250, 500, 1000, 10000)
TEST_WRITES_MAX = 3
"""One write is not enough, because a faulty target may lose that one too."""


async def require_more_than_a_page(
    matcher: WriteMatcher,
    sent: Sequence[SentOperation],
    find_stored: Callable[[Sequence[SentOperation]], Awaitable[Counter[str]]],
    write_like: Callable[[AuditedWrite], Awaitable[SentOperation]],
) -> None:
    """Raise InconclusiveAudit if the missing writes may be on further pages."""
    lost = matcher.lost
    before = after = await find_stored(sent)
    has_usual_size = before.total() in USUAL_PAGE_SIZES
    if not has_usual_size and not _lacks_only_oldest(matcher, sent):
        return
    operations = list(sent)
    # If the test cannot be made, the size of the list decides.
    with suppress(BenchError):
        for _ in range(TEST_WRITES_MAX):
            operations.append(await write_like(lost[0]))
            after = await find_stored(operations)
            if after.total() != before.total():
                return
    if has_usual_size or after != before:
        raise InconclusiveAudit(
            f"not audited: the read-back misses {len(lost):,} write(s), but stays at "
            f"{before.total():,} records, so it looks like a single page; make "
            "read_back an SQL query, or let it fetch every page"
        )


def _lacks_only_oldest(matcher: WriteMatcher, sent: Sequence[SentOperation]) -> bool:
    """Return whether no stored write ended before a missing one of its kind began."""
    lost = matcher.lost
    name = lost[0].operation
    newest_lost_ns = max(write.sent_ns for write in lost if write.operation == name)
    stored_keys = {
        w.operation_key for w in matcher.writes if w.outcome == "ok" and w.copies
    }
    ends_ns = [op.ended_ns for op in sent if op.name == name and op.key in stored_keys]
    return bool(ends_ns) and min(ends_ns) > newest_lost_ns
