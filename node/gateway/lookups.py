"""Answers the questions whose answer a node may withhold or cannot prove.

A transaction or block that exists is verified, so one node's word is enough. That it
does not exist cannot be proven, and neither can anything about a pool. Such an answer
needs at least half of the nodes, and counts only those that have the verified head and
have pruned nothing. Every coroutine raises RemoteChainError without them.
"""

from collections.abc import Awaitable, Callable
from statistics import median_low
from typing import Any

from chandlery.node.chain.proofs import ProofInvalid
from chandlery.node.gateway.chain import VerifiedChain
from chandlery.node.gateway.follower import BlockFollower
from chandlery.node.gateway.nodes import DataUnavailable, UpstreamNode
from chandlery.node.gateway.responses import parse_height, parse_hex_data
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Address, Hash32, hex_data
from chandlery.node.txpool.queues import DropReason
from chandlery.node.upstream.client import RpcRequest

STATUS_METHOD = "chandlery_getTransactionStatus"
"""Unlike a request for the receipt, a node answers this one at once."""


async def _require_whole_history(node: UpstreamNode) -> None:
    """Raise HistoryPruned if the node may have forgotten what it calls unknown. Even a
    pruned node keeps its first blocks, but it refuses to search them for logs.
    """
    await node.require([("eth_getLogs", [{"fromBlock": "0x0", "toBlock": "0x0"}])])


class Lookups:
    """Asks all nodes on behalf of one `VerifiedChain`."""

    def __init__(self, chain: VerifiedChain, follower: BlockFollower) -> None:
        self._chain = chain
        self._nodes = chain.upstream_nodes
        self._follower = follower

    async def _ask[ValueT](
        self,
        request: RpcRequest,
        parse: Callable[[UpstreamNode, Any], Awaitable[ValueT]],
        is_proven: Callable[[ValueT], bool] = lambda value: value is not None,
    ) -> list[ValueT]:
        """Return one proven answer, or else the answers of at least half the nodes."""
        nodes = self._nodes
        height = self._chain.head_header.number

        async def attempt(node: UpstreamNode) -> ValueT:
            requests: list[RpcRequest] = [("eth_blockNumber", []), request]
            its_height, response = await node.require(requests, accepts_null=True)
            value = await parse(node, response)
            if not is_proven(value) and parse_height(its_height) < height:
                raise DataUnavailable(f"{node.masked_url} lacks block {height}")
            return value

        await nodes.wait_until(
            lambda: sum(node.height >= height for node in nodes.all) >= nodes.quorum
        )
        values = await nodes.ask_all(attempt, is_proven)
        if not is_proven(values[0]):
            await self._follower.require_fresh()
        return values

    async def _verify_claimed_height(self, node: UpstreamNode, text: str) -> int:
        if (number := parse_height(text)) > self._chain.head_header.number:
            await self._chain.fetch_header_from(node, number)
        return number

    async def locate_transaction(self, digest: Hash32) -> tuple[int, int] | None:
        """Return the number of a transaction's block and its index there, or None."""

        async def parse(node: UpstreamNode, status: Any) -> tuple[int, int] | None:
            if status["status"] == "unknown":
                await _require_whole_history(node)
            if status["status"] != "included":
                return None
            number = await self._verify_claimed_height(node, status["blockNumber"])
            hashes = (await self._chain.block(number)).block.transaction_hashes()
            if digest not in hashes:
                raise ProofInvalid(f"{hex_data(digest)} is not in block {number}")
            return number, hashes.index(digest)

        index = self._chain.transaction_index
        if digest in index:
            return index[digest]
        [location, *_] = await self._ask((STATUS_METHOD, [hex_data(digest)]), parse)
        return location or index.get(digest)

    async def block_number_by_hash(self, digest: Hash32) -> int | None:
        """Return the number of the block with this hash, or None."""

        async def parse(node: UpstreamNode, block: Any) -> int | None:
            if block is None:
                await _require_whole_history(node)
                return None
            number = await self._verify_claimed_height(node, block["number"])
            if (await self._chain.header(number)).digest != digest:
                raise ProofInvalid(f"block {number} has another hash")
            return number

        if digest in self._chain.block_numbers_by_hash:
            return self._chain.block_numbers_by_hash[digest]
        request: RpcRequest = "eth_getBlockByHash", [hex_data(digest), False]
        return (await self._ask(request, parse))[0]

    async def preimage(self, method: str, digest: Hash32) -> bytes | None:
        """Return the bytes with this hash, which `method` looks up, or None."""

        async def parse(_: UpstreamNode, text: Any) -> bytes | None:
            value = None if text is None else parse_hex_data(text)
            if value is not None and keccak256(value) != digest:
                raise ProofInvalid(f"{method} does not match the hash")
            return value

        return (await self._ask((method, [hex_data(digest)]), parse))[0]

    async def drop_reason(self, digest: Hash32) -> DropReason | None:
        """Return why a transaction was dropped, if any node gives a reason."""

        async def parse(_: UpstreamNode, status: Any) -> DropReason | None:
            return DropReason.__members__.get(str(status["reason"]).upper())

        request: RpcRequest = STATUS_METHOD, [hex_data(digest)]
        reasons = await self._ask(request, parse, lambda _: False)
        return next(filter(None, reasons), None)

    async def next_nonce(self, sender: Address, verified_nonce: int) -> int:
        """Return the sender's next nonce, including its pending transactions.

        The median stops a dishonest node from inflating the nonce, which would leave
        the next transaction stuck. `verified_nonce` must be read before this call.
        """

        async def parse(node: UpstreamNode, text: Any) -> int:
            if (nonce := parse_height(text)) < verified_nonce:
                raise DataUnavailable(f"{node.masked_url} reports a used nonce")
            return nonce

        request: RpcRequest = "eth_getTransactionCount", [hex_data(sender), "pending"]
        return median_low(await self._ask(request, parse, lambda _: False))
