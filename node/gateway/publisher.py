"""Passes every verified block, in order, to the filters and subscriptions."""

import asyncio
import math
from collections.abc import Callable
from contextlib import suppress

from chandlery.node.driver.heads import FinalBlock
from chandlery.node.execution.dev import RemoteChainError
from chandlery.node.gateway.chain import VerifiedChain
from chandlery.node.gateway.nodes import HistoryPruned, log
from chandlery.node.rpc.chain import Chain

READ_AHEAD_BLOCKS = 32
"""Number of blocks that are fetched together when they are read in sequence."""
RETRY_AFTER_S = 0.5


class BlockPublisher:
    """Publishes the blocks of `chain` on the topics of `topics` while `run` is running.
    It skips a block only if nobody listens, or after it has ended all filters and
    subscriptions.
    """

    def __init__(self, chain: VerifiedChain, topics: Chain) -> None:
        self._chain = chain
        self._nodes = chain.upstream_nodes
        self._topics = topics
        self._published = chain.head_header.number
        self._failure = ""

    async def require_head_published(self) -> None:
        """Raise RemoteChainError unless the filters get the current head shortly."""
        head = self._chain.head_header.number
        if not await self._nodes.wait_until(lambda: self._published >= head):
            raise RemoteChainError(
                f"filters have reached block {self._published} of {head}, and lose "
                f"nothing if you ask again later{self._failure}"
            )

    async def run(self, has_listeners: Callable[[], bool]) -> None:
        """Publish until cancelled."""
        while True:
            await self._nodes.wait_until(
                lambda: self._published < self._chain.head_header.number, math.inf
            )
            head = self._chain.head_header.number
            try:
                if has_listeners():
                    await self._publish(range(self._published + 1, head + 1))
                else:
                    self._published = head
                self._failure = ""
            except HistoryPruned as error:
                log.error("all filters and subscriptions are ended: %s", error)
                self._topics.missed_blocks_topic.publish(None)
                self._published = head
            except RemoteChainError as error:
                if not self._failure:
                    log.warning("filters and subscriptions are delayed: %s", error)
                self._failure = f" ({error})"
                await asyncio.sleep(RETRY_AFTER_S)
            self._nodes.notify()
            await asyncio.sleep(0)

    async def _publish(self, unpublished: range) -> None:
        chain = self._chain
        numbers = unpublished[:READ_AHEAD_BLOCKS]
        if len(numbers) > 1:
            with suppress(RemoteChainError):  # The blocks before a bad one may be good.
                await asyncio.gather(*map(chain.certificate, numbers))
                await chain.prefetch_blocks(numbers)
        for number in numbers:
            block = await chain.block(number)
            certificate = await chain.certificate(number)
            chain.require_no_fork()
            members = chain.validator_set_for_block(number + 1)
            self._topics.new_heads_topic.publish(
                FinalBlock(
                    block.block, block.receipts, members, certificate=certificate
                )
            )
            self._published = number
