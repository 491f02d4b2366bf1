"""Sends transactions so that no single node can drop them.

A transaction goes to one node, which passes it to its peers. It goes to all nodes if
that node refuses it, or if it is in no block after RESEND_AFTER_S. Sending every
transaction to all nodes at once would multiply the nodes' work.
"""

import asyncio
import time
from collections.abc import Collection, Sequence
from itertools import takewhile
from statistics import mode
from typing import Any, NamedTuple

from chandlery.node.chain.proofs import ProofInvalid
from chandlery.node.execution.dev import RemoteChainError
from chandlery.node.gateway.chain import VerifiedChain
from chandlery.node.gateway.nodes import SharedFetches, UpstreamNode, log
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Hash32, hex_data
from chandlery.node.rpc.errors import RpcError
from chandlery.node.txpool.queues import RefusalReason
from chandlery.node.upstream.client import RpcFailure, RpcRequest

RESEND_AFTER_S = 1.0
MAX_UNCONFIRMED_TRANSACTIONS = 4_096
"""While this many transactions await their block, new ones go to all nodes at once."""
ALREADY_KNOWN_TX_MESSAGE = "already known"
LACK_OF_ROOM_MESSAGES = (
    RefusalReason.POOL_FULL,
    RefusalReason.SENDER_LIMIT,
    RefusalReason.TOO_MANY_NONCE_GAPPED,
)


class _Unconfirmed(NamedTuple):
    """A transaction that only `node` has accepted."""

    raw: bytes
    node: UpstreamNode
    resend_at_s: float


class TransactionSender:
    """Sends transactions to the nodes. `run` must be running."""

    def __init__(self, chain: VerifiedChain) -> None:
        self._chain = chain
        self._nodes = chain.upstream_nodes
        self._first_attempts = SharedFetches(self._nodes, self._send_to_one, True)
        self._unconfirmed: dict[Hash32, _Unconfirmed] = {}

    async def send(self, raw: bytes) -> Hash32:
        """Return the hash of a transaction once a node has accepted it.

        Raises RpcError with the most common error if at least half of the nodes refuse
        it, and RemoteChainError if its fate is unknown. A lack of room counts only if
        all nodes have responded, because a slower one may have room.
        """
        digest = keccak256(raw)
        refusals: dict[UpstreamNode, list[Any]] = {}

        async def attempt(node: UpstreamNode) -> Any:
            results = await node.request(_requests([raw]), refusals.get(node))
            _check_hashes([raw], results)
            return results[0]

        try:
            if len(self._unconfirmed) < MAX_UNCONFIRMED_TRANSACTIONS:
                [(first, results)] = await self._first_attempts.fetch([raw])
                if _is_accepted(results[raw]):
                    return digest
                refusals[first] = [results[raw]]
            answers = await self._nodes.ask_all(attempt, _is_accepted)
        except RemoteChainError as error:
            raise _unknown_outcome_error(digest, str(error)) from None
        # A node that responded too slowly may have got the transaction into a block.
        if _is_accepted(answers[0]) or digest in self._chain.transaction_index:
            return digest
        message = mode(failure.message for failure in answers)
        refusal = next(failure for failure in answers if failure.message == message)
        firm_count = sum(not _lacks_room(failure) for failure in answers)
        if firm_count < self._nodes.quorum and len(answers) < len(self._nodes.all):
            raise _unknown_outcome_error(digest, message)
        raise RpcError(refusal.code, refusal.message, refusal.data)

    async def _send_to_one(
        self, raws: list[bytes]
    ) -> tuple[UpstreamNode, dict[bytes, Any]]:
        async def attempt(node: UpstreamNode) -> tuple[UpstreamNode, list[Any]]:
            results = await node.request_once(_requests(raws))
            _check_hashes(raws, results)
            return node, results

        node, results = await self._nodes.first_valid(attempt)
        resend_at_s = time.monotonic() + RESEND_AFTER_S
        for raw, result in zip(raws, results, strict=True):
            if _is_accepted(result):
                entry = _Unconfirmed(raw, node, resend_at_s)
                self._unconfirmed.setdefault(keccak256(raw), entry)
        return node, dict(zip(raws, results, strict=True))

    async def wait_for_block(self, digest: Hash32) -> None:
        """Wait briefly for the block of a transaction that was just sent. That answers
        a poll for its receipt without any request to the nodes.
        """
        chain = self._chain
        await self._nodes.wait_until(
            lambda: (
                digest not in self._unconfirmed
                or digest in chain.transaction_index
                or not chain.cached_block(chain.head_header.number)
            )
        )

    async def run(self) -> None:
        """Resend overdue transactions until cancelled."""
        entries = self._unconfirmed
        while True:
            await asyncio.sleep(RESEND_AFTER_S / 4)
            due = takewhile(
                lambda h: entries[h].resend_at_s < time.monotonic(), entries
            )
            await self._resend(list(due), demotes=True)

    async def flush(self) -> None:
        """Send the transactions that only one node has accepted to all nodes."""
        await self._resend(list(self._unconfirmed))

    async def _resend(self, digests: Collection[Hash32], demotes: bool = False) -> None:
        index = self._chain.transaction_index
        entries = [self._unconfirmed[h] for h in digests if h not in index]

        async def attempt(node: UpstreamNode) -> None:
            missed = [entry for entry in entries if entry.node is not node]
            results = await node.request(_requests([entry.raw for entry in missed]))
            for entry, result in zip(missed, results, strict=True):
                if demotes and not isinstance(result, RpcFailure):
                    entry.node.demote()  # It has not passed the transaction on.
            if refusal := next(filter(_lacks_room, results), None):
                log.warning("%s refused a resend: %s", node.masked_url, refusal.message)

        try:
            if entries:
                await self._nodes.ask_all(attempt)
        except RemoteChainError as error:
            log.warning("%d transactions were not resent: %s", len(entries), error)
        for digest in digests:
            self._unconfirmed.pop(digest, None)


def _requests(raws: Sequence[bytes]) -> list[RpcRequest]:
    return [("eth_sendRawTransaction", [hex_data(raw)]) for raw in raws]


def _check_hashes(raws: Sequence[bytes], results: Sequence[Any]) -> None:
    for raw, result in zip(raws, results, strict=True):
        if not isinstance(result, RpcFailure) and result != hex_data(keccak256(raw)):
            raise ProofInvalid(f"another hash for {hex_data(keccak256(raw))}")


def _is_accepted(result: Any) -> bool:
    is_failure = isinstance(result, RpcFailure)
    return not is_failure or ALREADY_KNOWN_TX_MESSAGE in result.message


def _lacks_room(result: Any) -> bool:
    """Return whether a node has refused a transaction only because of its own load."""
    return isinstance(result, RpcFailure) and (
        result.retry_after_s is not None
        or result.message.startswith(LACK_OF_ROOM_MESSAGES)
    )


def _unknown_outcome_error(digest: Hash32, cause: str) -> RemoteChainError:
    return RemoteChainError(
        f"it is unknown whether a node has received {hex_data(digest)}: send the same "
        f"signed transaction again, not a new one ({cause})"
    )
