"""Advances the verified head, and knows for how long it may be served as the latest.

Each node is asked for its height twice a second. It must prove a height above the head,
and have the verified block at any other. Its subscription `certifiedBlocks`, if it has
one, only delivers the same proof sooner. Each node has its own tasks, so none can delay
or hide the blocks of the others.

No proof shows that a newer block does not exist. `fresh_until_s` states what the
gateway relies on instead.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from statistics import median_low
from typing import Any

import aiohttp

from chandlery.node.chain.block import Header
from chandlery.node.chain.proofs import CertifiedHeader, UntrustedChainRestart
from chandlery.node.chain.validators import CommitCertificate
from chandlery.node.execution.dev import RemoteChainError
from chandlery.node.gateway.chain import VerifiedChain
from chandlery.node.gateway.channel import MAX_MESSAGE_BYTES, WebSocketChannel
from chandlery.node.gateway.nodes import (
    ATTEMPT_ERRORS,
    UpstreamNode,
    describe_failure,
    log,
)
from chandlery.node.gateway.responses import parse_height, parse_hex_data

MAX_STALENESS_S = 10.0
"""The head is served for this long after it was last known to be the latest block."""
MAX_BLOCK_DELAY_S = 20.0
"""The head is not served once the next block is this much overdue. With the default
timeouts, replacing three proposers in a row takes 14 s.
"""
POLL_INTERVAL_S = 0.5
RESUBSCRIBE_AFTER_S = 5.0
HEARTBEAT_INTERVAL_S = 10.0
CLOSE_TIMEOUT_S = 0.5


def fresh_until_s(
    made_at_s: float, confirmed_at_s: Iterable[float], quorum: int, period_s: float
) -> float:
    """Return the Unix time until which a block may be served as the latest one.

    `confirmed_at_s` holds the last time at which each node named it as its latest
    block. Those nodes may lie or be cut off from the validators, but cannot extend the
    second limit. That rests on the block's signed time `made_at_s`, and on the rule
    that an idle chain makes a block every `period_s` seconds.
    """
    times_s = sorted(confirmed_at_s, reverse=True)
    was_latest_at_s = max([made_at_s, *times_s[quorum - 1 : quorum]])
    return min(
        was_latest_at_s + MAX_STALENESS_S, made_at_s + period_s + MAX_BLOCK_DELAY_S
    )


class BlockFollower:
    """Keeps a `VerifiedChain` at the latest block while `run` is running."""

    def __init__(self, chain: VerifiedChain) -> None:
        self._chain = chain
        self._nodes = chain.upstream_nodes
        self._period_s = chain.genesis.consensus.empty_block_period_ms / 1000
        self._reports: dict[UpstreamNode, tuple[int, float]] = {}
        """Each node's latest proven height, and the Unix time at which it was asked."""
        self._failures: dict[UpstreamNode, Exception] = {}
        self._fresh_until_s = 0.0
        self.restart_error = ""
        """Names a restart of the chain without the signatures of a validator quorum.
        The gateway follows such a restart only if the user has accepted it.
        """

    @property
    def median_height(self) -> int:
        """The median of the nodes' unverified heights. A minority cannot inflate it."""
        return median_low(node.height for node in self._nodes.all)

    @property
    def is_fresh(self) -> bool:
        """Whether the head may be served as the latest block."""
        is_refused = self.restart_error or self._chain.fork_record.open_fork
        return time.time() < self._fresh_until_s and not is_refused

    async def require_fresh(self) -> None:
        """Raise RemoteChainError unless the head is fresh, or becomes so shortly."""
        if not await self._nodes.wait_until(lambda: self.is_fresh):
            raise RemoteChainError(self.describe_staleness())

    def describe_staleness(self) -> str:
        """Return why the head is not known to be the latest block."""
        if refusal := self._chain.fork_error or self.restart_error:
            return refusal
        head = self._chain.head_header
        reasons = [describe_failure(*item) for item in self._failures.items()]
        reasons += (
            f"{node.masked_url} is at block {node.height}"
            for node in self._nodes.all
            if node not in self._failures
        )
        return (
            f"the latest block is unknown, because no block after {head.number} can be "
            f"verified, and that one is {time.time() - head.timestamp:.0f} s old "
            f"({'; '.join(reasons)}): check the nodes and this computer's clock"
        )

    async def run(self, load_period_s: Callable[[Header], Awaitable[float]]) -> None:
        """Follow all nodes until cancelled. `load_period_s` returns the time after a
        block at which an idle chain makes the next one.
        """
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._watch_freshness(load_period_s))
            for node in self._nodes.all:
                tasks.create_task(self._keep_polling(node))
                tasks.create_task(self._keep_subscribed(node))

    async def _watch_freshness(
        self, load_period_s: Callable[[Header], Awaitable[float]]
    ) -> None:
        was_fresh = True
        while True:
            head = self._chain.head_header
            # Validators can vote for another period, which matters only to an old head.
            if time.time() - head.timestamp > MAX_STALENESS_S:
                with suppress(RemoteChainError):  # The last known period stands.
                    if (period_s := await load_period_s(head)) != self._period_s:
                        self._period_s, self._fresh_until_s = period_s, 0.0
                        self._update_freshness()
            if was_fresh and not self.is_fresh:
                log.error(self.describe_staleness())
            elif self.is_fresh and not was_fresh:
                log.info("the latest block is known again")
            was_fresh = self.is_fresh
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _keep_polling(self, node: UpstreamNode) -> None:
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            await self.poll(node)

    async def poll(self, node: UpstreamNode) -> None:
        """Ask a node for its height, and verify its latest block."""
        asked_at_s = time.time()
        try:
            [text] = await node.require([("eth_blockNumber", [])])
            height = node.height = parse_height(text)
            if height > self._chain.head_header.number:
                await self._chain.fetch_header_from(node, height)
            elif height:
                await self._chain.compare_block_of(node, height)
        except ATTEMPT_ERRORS as error:
            self._on_failure(node, error)
        else:
            self._reports[node] = height, asked_at_s
            self._failures.pop(node, None)
            self._update_freshness()

    async def _keep_subscribed(self, node: UpstreamNode) -> None:
        while True:
            try:
                if not node.is_distrusted:
                    await self._read_subscription(node)
            except (aiohttp.ClientError, OSError) as error:
                # The error's text may contain the URL with its secrets.
                log.debug("polling %s after %s", node.masked_url, type(error).__name__)
            await asyncio.sleep(RESUBSCRIBE_AFTER_S)

    async def _read_subscription(self, node: UpstreamNode) -> None:
        """Process a node's announcements until its connection fails, or until one of
        them cannot be verified.
        """
        client = node.client
        async with client.session.ws_connect(
            client.url,
            timeout=aiohttp.ClientWSTimeout(ws_close=CLOSE_TIMEOUT_S),
            heartbeat=HEARTBEAT_INTERVAL_S,
            max_msg_size=MAX_MESSAGE_BYTES,
        ) as socket:
            channel = WebSocketChannel(socket)
            reader = self._nodes.start(channel.read())
            request = {"jsonrpc": "2.0", "id": 0, "method": "eth_subscribe"}
            try:
                async with asyncio.timeout(client.timeout_s):
                    reply = await channel.exchange(
                        request | {"params": ["certifiedBlocks"]}
                    )
                node.is_subscribed = "result" in reply
                while node.is_subscribed:
                    client.channel = channel  # A timeout may have removed it.
                    await self._on_announcement(node, await channel.next_notification())
            except ATTEMPT_ERRORS as error:
                self._on_failure(node, error)
            finally:
                reader.cancel()
                node.is_subscribed, client.channel = False, None

    async def _on_announcement(
        self, node: UpstreamNode, announcement: Mapping[str, Any]
    ) -> None:
        chain = self._chain
        encoded = parse_hex_data(announcement["header"])
        header = chain.head_header
        if encoded != header.encoded:
            header = Header.decode(encoded)
        known = chain.cached_header(header.number)
        if header.number > chain.head_header.number or known not in (None, header):
            seals = CommitCertificate.decode(
                parse_hex_data(announcement["certificate"])
            )
            await chain.add_header(node, CertifiedHeader(header, seals))
            known = header
        if (
            known
            and "transactions" in announcement
            and not chain.cached_block(known.number)
        ):
            chain.add_body(
                known,
                tuple(map(parse_hex_data, announcement["transactions"])),
                tuple(map(parse_hex_data, announcement["receipts"])),
            )
        node.height = header.number
        self._update_freshness()

    def _on_failure(self, node: UpstreamNode, error: Exception) -> None:
        if node not in self._failures and isinstance(error, RemoteChainError):
            log.warning(error)
        node.judge(error)
        self._failures[node] = error.with_traceback(None)
        self._update_freshness()

    def _update_freshness(self) -> None:
        head = self._chain.head_header
        until_s = fresh_until_s(
            min(head.timestamp, self._chain.head_arrived_at_s or head.timestamp),
            (at_s for height, at_s in self._reports.values() if height == head.number),
            self._nodes.quorum,
            self._period_s,
        )
        self._fresh_until_s = max(self._fresh_until_s, until_s)
        # A node that still follows the verified chain outweighs news of a restart.
        is_followed = any(
            node.height and node not in self._failures for node in self._reports
        )
        errors = () if is_followed else self._failures.values()
        restarts = (str(e) for e in errors if isinstance(e, UntrustedChainRestart))
        self.restart_error = next(restarts, "")
        self._nodes.notify()
