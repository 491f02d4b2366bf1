"""Reads a chain's state for an audit: its logs, and whether its nodes agree."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

from chandlery.bench.clients.nodes import Nodes, RpcRefusal, behind
from chandlery.bench.errors import BenchError
from chandlery.bench.results.samples import Witness
from chandlery.common.rpc_limits import RATE

LOG_SPAN_BLOCKS = 500
NO_DIGEST = ""
CountWrites = Callable[[int], Awaitable[int]]
"""Returns the number of writes that the node with this index has stored."""


async def read_logs(
    nodes: Nodes, wanted: Mapping[str, Any], first: int, last: int
) -> list[Any]:
    """Return the logs that match a filter in a range of blocks, oldest first."""
    logs, span = [], nodes.limits.log_blocks or LOG_SPAN_BLOCKS
    for start in range(first, last + 1, span):
        logs += await _logs_in(nodes, wanted, start, min(start + span - 1, last))
    return logs


async def _logs_in(
    nodes: Nodes, wanted: Mapping[str, Any], first: int, last: int
) -> list[Any]:
    """Query a range of blocks, in halves if it exceeds the node's limit."""
    try:
        blocks = {"fromBlock": hex(first), "toBlock": hex(last)}
        return list(await nodes.anywhere("eth_getLogs", {**wanted, **blocks}))
    except RpcRefusal as refusal:
        if first == last or refusal.limit == RATE:
            raise
    middle = (first + last) // 2
    earlier = await _logs_in(nodes, wanted, first, middle)
    return earlier + await _logs_in(nodes, wanted, middle + 1, last)


async def read_block_hashes(
    nodes: Nodes,
    components: Sequence[str],
    height: int,
    count: CountWrites | None = None,
) -> tuple[Witness, ...]:
    """Return each node's block hash at one height. For a node that does not reach the
    height, the entry holds the reason instead.
    """

    async def witness(node: int, component: str) -> Witness:
        problem = await behind(nodes, node, height)
        if problem is None:
            try:
                tag = hex(height)
                block = await nodes.call(node, "eth_getBlockByNumber", tag, False)
                writes = 0 if count is None else await count(node)
                return Witness(component, writes, f"block {height}", str(block["hash"]))
            except (BenchError, TypeError, KeyError) as error:
                problem = f"shows no block {height}: {error}"
        return Witness(component, -1, problem, NO_DIGEST)

    return tuple(
        await asyncio.gather(*map(witness, range(len(components)), components))
    )


def agreeing(nodes: Nodes, witnesses: Sequence[Witness]) -> Nodes:
    """Return the largest group of nodes that report the same state."""
    told = [witness.digest for witness in witnesses]
    digests = Counter(digest for digest in told if digest != NO_DIGEST)
    if not digests:
        positions = "; ".join(f"{w.component} {w.position}" for w in witnesses)
        raise BenchError(f"no node shows the chain's newest block: {positions}")
    most = digests.most_common(1)[0][0]
    return nodes.only([node for node, digest in enumerate(told) if digest == most])
