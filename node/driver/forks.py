"""Finds evidence of a fork in what peers claim and send (see `node.chain.branches`).

A peer's word proves nothing. If it names another block than this node has, it is asked
for that block and its certificate. With evidence, the node stops, and starts again
without consensus and block sync. It then still serves its blocks, so that the nodes of
the other branch get their evidence too, and searches for the fork's first block.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from chandlery.common.ethereum.rlp import RlpError
from chandlery.node.chain.branches import (
    ChainForked,
    ForkEvidence,
    contradicts,
    make_evidence,
)
from chandlery.node.chain.proofs import CertifiedHeader
from chandlery.node.chain.validators import (
    CertificateError,
    validate_certificate,
    validators_after_chain_restart,
)
from chandlery.node.damage import DataDamaged
from chandlery.node.driver.context import DriverContext, PendingRequests
from chandlery.node.gossip.messages import Blocks, GetBlocks, Status
from chandlery.node.primitives.types import Address, Hash32

FIRST_REQUEST_ID = 2**47
"""Block sync, which also receives `Blocks`, uses lower ids."""


class ForkDetector:
    """Compares peers' blocks with this node's, and calls `stop` with ChainForked."""

    def __init__(
        self, context: DriverContext, stop: Callable[[Exception], None]
    ) -> None:
        self._context = context
        self._stop = stop
        self._record = context.ports.fork_record
        self._searched_peers: set[Address] = set()
        self.requests = PendingRequests[Blocks](
            context.ports.network, context.settings.sync_timeout_ms, FIRST_REQUEST_ID
        )

    def on_peer_status(self, peer: Address, status: Status) -> None:
        """Compare a peer's newest block. Block sync deals with a peer that is ahead."""
        head = self._context.head.header
        if fork := self._record.open_fork:
            if not fork["is_first"]:
                self.search(peer, min(status.height, fork["height"]))
        elif 0 < status.height <= head.number and status.digest not in (
            head.digest,
            head.parent_hash,
        ):
            with suppress(DataDamaged):  # The store has recorded the damage.
                own = self._context.ports.store.header_at(status.height)
                if own is not None and own.digest != status.digest:
                    self.search(peer, status.height)

    def on_next_block(self, other: CertifiedHeader) -> None:
        """Examine a certified block that does not follow this node's newest one."""
        with suppress(DataDamaged):
            self._report(self._find_evidence(self._context.head_height, other))

    def search(self, peer: Address, height: int) -> None:
        """Look for a contradicting block of this peer at or below `height`."""
        if peer not in self._searched_peers:
            self._searched_peers.add(peer)
            self._context.tasks.spawn(self._search_and_pause(peer, height))

    async def _search_and_pause(self, peer: Address, height: int) -> None:
        with suppress(DataDamaged, RlpError):
            self._report(await self._bisect(peer, height))
        # The pause limits the work that false claims can cause.
        await asyncio.sleep(self._context.settings.status_interval_ms / 1000)
        self._searched_peers.remove(peer)

    async def _bisect(self, peer: Address, height: int) -> ForkEvidence | None:
        """Return the first evidence, or the lowest if the node has stopped already.

        A block that differs may have a certificate that this node cannot verify,
        because the other branch has changed its validators. Its first block cannot.
        """
        store = self._context.ports.store
        agreed, differing = store.oldest - 1, height + 1
        lowest = None
        while agreed < height < differing:
            answer = await self.requests.request(
                peer, partial(GetBlocks, first=height, count=1)
            )
            if answer is None:
                break
            other = CertifiedHeader.decode(*answer.blocks[0]) if answer.blocks else None
            if other is None or other.header == store.header_at(height):
                agreed = height  # The peer may also have pruned the block.
            else:
                differing = height
                lowest = self._find_evidence(height, other) or lowest
                if lowest and not self._record.open_fork:
                    break
            height = (agreed + differing) // 2
        return lowest

    def _find_evidence(
        self, height: int, other: CertifiedHeader
    ) -> ForkEvidence | None:
        """Return evidence if `other` contradicts this node's block at `height`, and the
        validators that this node knows for its height have certified it.
        """
        context, header, certificate = self._context, other.header, other.certificate
        store, genesis = context.ports.store, context.genesis
        stored = store.block_at(height)
        if stored is None:
            return None
        own = CertifiedHeader.decode(stored.block, stored.certificate)
        if (
            (certificate.height, certificate.digest) != (header.number, header.digest)
            or header.number not in (height, height + 1)
            or not contradicts(own.header, header)
        ):
            return None
        is_first = header.number == 1
        parent = genesis.header if is_first else store.header_at(header.number - 1)
        if parent is None:
            return None  # It has been pruned.
        validators = validators_after_chain_restart(
            genesis.chain_restarts, parent.number, parent.digest
        ) or store.validators_by_hash(Hash32(parent.extra_data))
        if is_first:
            validators = validators or genesis.validators
        if validators is None:
            return None
        domain, verifier = context.signing_domain, context.ports.signature_verifier
        try:
            validate_certificate(certificate, validators, domain, verifier)
        except CertificateError:
            return None
        return make_evidence(own, other, domain, verifier)

    def _report(self, evidence: ForkEvidence | None) -> None:
        if evidence is None or self._record.is_decided(evidence):
            return
        known = self._record.open_fork
        if (
            known is None
            or evidence["is_first"]
            or evidence["height"] < known["height"]
        ):
            self._stop(ChainForked(evidence))
