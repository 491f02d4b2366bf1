"""Learns of new blocks from every upstream node, and advances the verified head.

Each node is followed by its own task, so no node can delay or hide the blocks of the
others. A node is followed in the first of these ways that it supports:

1. The subscription `certifiedBlocks` delivers each header with its certificate.
2. The subscription `newHeads` delivers the block's number, and the rest is fetched.
3. The node's block number is polled, and the rest is fetched.
"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any

import aiohttp

from chandlery.common.endpoints import is_private_host
from chandlery.node.chain.block import Header
from chandlery.node.chain.validators import CommitCertificate
from chandlery.node.execution.dev import RemoteChainError
from chandlery.node.gateway.chain import (
    MAX_HEIGHT,
    VerifiedChain,
    parse_height,
    parse_hex_data,
)
from chandlery.node.gateway.channel import MAX_MESSAGE_BYTES, WebSocketChannel
from chandlery.node.gateway.nodes import (
    BAD_RESPONSE_ERRORS,
    DataUnavailable,
    UpstreamNode,
    log,
)

NEW_BLOCK_POLL_INTERVAL_S = 0.5
POLLS_BETWEEN_SUBSCRIPTION_ATTEMPTS = 10
HEAD_CHECK_INTERVAL_S = 2.0
"""Seconds between comparisons of the verified head with the heights of all nodes. They
find blocks that cannot be verified, and blocks that no subscription delivered.
"""
SUBSCRIBE_TIMEOUT_S = 5.0
HEARTBEAT_INTERVAL_S = 10.0
CLOSE_TIMEOUT_S = 0.5
CERTIFIED_BLOCKS = "certifiedBlocks"
SUBSCRIPTION_KINDS = (CERTIFIED_BLOCKS, "newHeads")


class BlockFollower:
    """Keeps a `VerifiedChain` at the latest block while `run` is running."""

    def __init__(self, chain: VerifiedChain) -> None:
        self._chain = chain
        self._nodes = chain.upstream_nodes

    async def run(self, poll_interval_s: float = NEW_BLOCK_POLL_INTERVAL_S) -> None:
        """Follow all nodes until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._check_head())
            for node in self._nodes.all:
                tasks.create_task(self._follow(node, poll_interval_s))

    async def _check_head(self) -> None:
        while True:
            await asyncio.sleep(HEAD_CHECK_INTERVAL_S)
            await self._chain.run_on_worker(self._chain.update_head)

    async def _follow(self, node: UpstreamNode, poll_interval_s: float) -> None:
        while True:
            if not node.is_distrusted:
                await self._follow_subscription(node)
            for _ in range(POLLS_BETWEEN_SUBSCRIPTION_ATTEMPTS):
                await self._poll(node)
                await asyncio.sleep(poll_interval_s)

    async def _poll(self, node: UpstreamNode) -> None:
        try:
            [number] = await node.require([("eth_blockNumber", [])])
        except (DataUnavailable, RemoteChainError):
            return  # `update_head` warns if the head falls behind.
        await self._on_height(node, parse_height(number))

    async def _on_height(self, node: UpstreamNode, height: int) -> None:
        node.height = height
        if height > self._chain.head_header.number:
            with suppress(RemoteChainError):  # `update_head` reports the reason.
                await self._chain.run_on_worker(partial(self._chain.header, height))

    async def _follow_subscription(self, node: UpstreamNode) -> None:
        """Process a node's announcements until its connection fails, or until one of
        them cannot be verified.
        """
        url = node.client.url
        try:
            async with aiohttp.ClientSession(
                timeout=aiohttp.ClientTimeout(SUBSCRIBE_TIMEOUT_S),
                trust_env=not is_private_host(url),
            ) as session:
                socket = await session.ws_connect(
                    url,
                    timeout=aiohttp.ClientWSTimeout(ws_close=CLOSE_TIMEOUT_S),
                    heartbeat=HEARTBEAT_INTERVAL_S,
                    max_msg_size=MAX_MESSAGE_BYTES,
                )
                async with socket:
                    channel = WebSocketChannel(socket)
                    reader = self._nodes.start(channel.read())
                    try:
                        await self._read_announcements(node, channel)
                    except BAD_RESPONSE_ERRORS as error:
                        # Report it now, because the node can delay the closing.
                        node.report_false_response(error)
                    finally:
                        reader.cancel()
        except (aiohttp.ClientError, OSError, RemoteChainError) as error:
            # The error's text may contain the URL with its secrets.
            log.debug("polling %s after %s", node.masked_url, type(error).__name__)
        except BAD_RESPONSE_ERRORS as error:
            node.report_false_response(error)
        finally:
            node.is_subscribed = False
            node.client.channel = None

    async def _read_announcements(
        self, node: UpstreamNode, channel: WebSocketChannel
    ) -> None:
        async with asyncio.timeout(SUBSCRIBE_TIMEOUT_S):
            kind = await _subscribe(channel)
        # A server without this subscription may not answer requests on its WebSocket.
        request_channel = channel if kind == CERTIFIED_BLOCKS else None
        node.client.channel = request_channel
        node.is_subscribed = True
        await self._poll(node)  # A block may have been missed before the subscription.
        while True:
            announcement = await channel.next_notification()
            node.client.channel = request_channel  # A timeout may have removed it.
            if kind == CERTIFIED_BLOCKS:
                await self._on_certified_block(node, announcement)
            else:
                await self._on_height(node, parse_height(announcement["number"]))

    async def _on_certified_block(
        self, node: UpstreamNode, announcement: Mapping[str, Any]
    ) -> None:
        chain = self._chain
        encoded = parse_hex_data(announcement["header"])
        if encoded == chain.head_header.encoded:
            node.height = chain.head_header.number
            return
        header = Header.decode(encoded)
        node.height = min(header.number, MAX_HEIGHT)
        known = chain.header_cache.get(header.number)
        if known is not None and known.digest == header.digest:
            return
        if known is None and header.number <= chain.head_header.number:
            return  # The node is catching up.
        certificate = CommitCertificate.decode(
            parse_hex_data(announcement["certificate"])
        )
        body = None
        if "transactions" in announcement:
            body = (
                tuple(map(parse_hex_data, announcement["transactions"])),
                tuple(map(parse_hex_data, announcement["receipts"])),
            )
        await chain.add_announced_block(node, header, certificate, body)


async def _subscribe(channel: WebSocketChannel) -> str:
    """Start the first subscription that the node supports, and return its kind."""
    request = {"jsonrpc": "2.0", "id": 0, "method": "eth_subscribe"}
    for kind in SUBSCRIPTION_KINDS:
        if "result" in await channel.exchange(request | {"params": [kind]}):
            return kind
    raise RemoteChainError("the node has no subscription for new blocks")
