"""Dishonest validators that pool their keys to make two blocks final at one height.

When their leader proposes a block with transactions, it sends that block to half of the
honest validators, and an empty block to the other half, who are the victims. Each half
also gets the coalition's PREPAREs for its block. The coalition holds its COMMITs back
until every honest validator has committed, so that neither half learns of the other's
block in time. It then stays on the side of the first block.

The victims halt until an operator discards their blocks. Use this only in tests.
"""

from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

from chandlery.common.ethereum import rlp
from chandlery.node.app.main import Node
from chandlery.node.chain.block import Header
from chandlery.node.chain.genesis import Genesis
from chandlery.node.chain.validators import SigningDomain
from chandlery.node.consensus.codec import sign_draft_message
from chandlery.node.consensus.messages import (
    BlockReference,
    Commit,
    CommitDraft,
    CommitMessage,
    MessageDraft,
    Prepare,
    PrepareDraft,
    PrepareMessage,
    Proposal,
    ProposalDraft,
    ProposalMessage,
)
from chandlery.node.driver.ports import WireMessage
from chandlery.node.execution.dev import RemoteChainError
from chandlery.node.execution.executor import BlockEnv, BuildLimits
from chandlery.node.gateway.chain import VerifiedChain
from chandlery.node.gateway.follower import BlockFollower
from chandlery.node.gateway.nodes import UpstreamNodes
from chandlery.node.gossip.messages import Blocks, Status
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.primitives.types import Address, Hash32

EMPTY_BLOCK_LIMITS = BuildLimits(max_gas=0, max_bytes=10_000, timeout_ms=1_000)


class Coalition:
    """One member's part in the attack. The owner of the first key leads."""

    def __init__(
        self, node: Node, keys: Sequence[PrivateKey], victims: Collection[bytes]
    ) -> None:
        self._driver = node.consensus_driver
        self._context = self._driver.peer_dispatcher.context
        self._send = node.peer_mesh.send
        self._receive = self._driver.peer_dispatcher.on_message
        self._keys = keys
        validators = self._driver.head.validators.members
        self._honest = {*validators} - {key.address for key in keys}
        self._victims = victims
        self._proposals: dict[Address, Proposal] = {}
        """What each honest validator was offered in the latest attempt."""
        self._committed: set[Address] = set()
        self.conflict_count = 0
        self.forked_height = 0

    def intercepts(self, message: WireMessage) -> bool:
        """Return whether the attack replaces a message that the node is sending."""
        if not isinstance(message, ProposalMessage | PrepareMessage | CommitMessage):
            return False
        turn = message.signed.payload.height, message.signed.payload.round
        if any((p.height, p.round) == turn for p in self._proposals.values()):
            return True
        if (
            self.forked_height
            or not isinstance(message, ProposalMessage)
            or message.signed.author != self._keys[0].address
            or message.block.header.parent_hash != self._driver.head.header.digest
            or message.prepares
            or not message.block.transaction_hashes
        ):
            return False
        self._propose_two_blocks(message)
        return True

    def on_message(self, peer: Address, message: WireMessage) -> None:
        """Receive a peer's message in place of the node."""
        if isinstance(message, CommitMessage) and not self.forked_height:
            author = message.signed.author
            offer = self._proposals.get(author)
            if offer is not None and offer.digest == message.signed.payload.digest:
                self._committed.add(author)
                if len(self._committed) == len(self._honest):
                    self._commit_both_blocks()
        if peer not in self._victims or not isinstance(message, Status | Blocks):
            self._receive(peer, message)

    def _propose_two_blocks(self, first: ProposalMessage) -> None:
        parent, header = self._driver.head.header, first.block.header
        env = BlockEnv.for_next_block(
            parent,
            self._context.header_rules,
            timestamp=header.timestamp,
            coinbase=header.coinbase,
        )
        state = self._driver.executor.view(parent.digest)
        built, _ = state.build(parent, env, (), EMPTY_BLOCK_LIMITS)
        empty = BlockReference(Header.decode(rlp.split_list(built.block)[0]), ())
        self._committed.clear()
        for peer in self._honest:
            block = empty if peer in self._victims else first.block
            offer = replace(first.signed.payload, digest=block.digest)
            self._proposals[peer] = offer
            proposal = ProposalDraft(offer, block, first.round_changes)
            self._sign_and_send(peer, proposal, self._keys[:1])
            vote = PrepareDraft(Prepare(offer.height, offer.round, offer.digest))
            self._sign_and_send(peer, vote, self._keys)

    def _commit_both_blocks(self) -> None:
        for peer, offer in self._proposals.items():
            vote = CommitDraft(Commit(offer.height, offer.round, offer.digest))
            self._sign_and_send(peer, vote, self._keys)
            self.forked_height = offer.height

    def _sign_and_send(
        self, peer: Address, draft: MessageDraft, keys: Sequence[PrivateKey]
    ) -> None:
        genesis = self._context.genesis
        domain = SigningDomain(genesis.chain_id, genesis.digest)
        for key in keys:
            self._send(peer, sign_draft_message(draft, domain, key))
            self.conflict_count += peer in self._victims


class VerifyingClients:
    """The gateway's light clients, each of which follows one honest node. They must be
    there before the fork, because a victim halts as soon as it sees the next block.
    """

    def __init__(self, genesis: Genesis, urls: Sequence[str]) -> None:
        self._clients = [VerifiedChain(genesis, UpstreamNodes([url])) for url in urls]
        self._period_s = genesis.consensus.empty_block_period_ms / 1000

    async def start(self) -> None:
        """Start following, and wait until each client has verified a block."""

        async def period_s(_: Header) -> float:
            return self._period_s

        for client in self._clients:
            client.upstream_nodes.start(BlockFollower(client).run(period_s))
        for nodes in (client.upstream_nodes for client in self._clients):
            await nodes.wait_until(partial(getattr, nodes, "verified_height"))

    async def stop(self, height: int) -> set[Hash32]:
        """Stop following, and return the blocks that they accept at a height."""
        accepted = set()
        for client in self._clients:
            with suppress(RemoteChainError):  # This client accepts no block there.
                accepted.add((await client.header(height)).digest)
            await client.upstream_nodes.close()
        return accepted
