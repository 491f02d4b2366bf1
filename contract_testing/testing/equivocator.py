"""An equivocating validator. Run this module with a node's directory as its argument.

It runs a real node with that node's key. Whenever the node sends a PROPOSAL, PREPARE or
COMMIT, half of its peers also receive a validly signed message for a different block.
The extra message bypasses the safety log, which normally prevents double signing.
Honest validators keep producing blocks and store the evidence. Use this only in tests,
because a single conflicting message proves that the key's owner misbehaved.
"""

import asyncio
import signal
import sys
from dataclasses import replace
from pathlib import Path

from chandlery.node.app.logs import configure_logging
from chandlery.node.app.main import open_node
from chandlery.node.chain.genesis import load_genesis
from chandlery.node.chain.validators import SigningDomain
from chandlery.node.config import load_config
from chandlery.node.consensus.codec import sign_draft_message
from chandlery.node.consensus.messages import (
    BlockReference,
    CommitDraft,
    CommitMessage,
    MessageDraft,
    PrepareDraft,
    PrepareMessage,
    ProposalDraft,
    ProposalMessage,
)
from chandlery.node.driver.ports import WireMessage
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.storage.keystore import load_node_key
from chandlery.node.transport.mesh import Mesh


class Equivocator:
    """Intercepts a node's broadcasts to its peers, and adds conflicting messages."""

    def __init__(self, mesh: Mesh, key: PrivateKey, domain: SigningDomain) -> None:
        self._mesh = mesh
        self._key = key
        self._signing_domain = domain
        self._original_broadcast = mesh.broadcast
        mesh.broadcast = self.broadcast  # type: ignore[method-assign]

    def broadcast(self, message: WireMessage) -> None:
        """Send a conflicting message to half of the peers, then the real one to all."""
        conflict = self._conflicting_message(message)
        if conflict is not None:
            peers = sorted(peer.address for peer in self._mesh.peers())
            for peer in peers[::2]:
                self._mesh.send(peer, conflict)
        self._original_broadcast(message)

    def _conflicting_message(self, message: WireMessage) -> WireMessage | None:
        draft = conflicting_unsigned_message(message)
        if draft is None or message.signed.author != self._key.address:  # type: ignore[union-attr]
            return None
        return sign_draft_message(draft, self._signing_domain, self._key)


def conflicting_unsigned_message(message: WireMessage) -> MessageDraft | None:
    """Return an unsigned message like `message`, but for a different block.

    Return None unless `message` is a PROPOSAL, PREPARE or COMMIT.
    """
    if isinstance(message, ProposalMessage):
        header = message.block.header
        block = BlockReference(replace(header, timestamp=header.timestamp + 1), ())
        payload = replace(message.signed.payload, digest=block.digest)
        return ProposalDraft(payload, block, message.round_changes, message.prepares)
    if isinstance(message, PrepareMessage):
        prepare = message.signed.payload
        return PrepareDraft(replace(prepare, digest=keccak256(prepare.digest)))
    if isinstance(message, CommitMessage):
        commit = message.signed.payload
        return CommitDraft(replace(commit, digest=keccak256(commit.digest)))
    return None


async def run_equivocator(directory: Path) -> None:
    """Run the node in `directory` as an equivocator until SIGINT or SIGTERM."""
    config = load_config(directory)
    configure_logging(config.log)
    genesis = load_genesis(directory)
    key = load_node_key(directory)
    async with open_node(config, genesis, key) as node:
        Equivocator(
            node.peer_mesh, key, SigningDomain(genesis.chain_id, genesis.digest)
        )
        loop = asyncio.get_running_loop()
        for signum in (signal.SIGINT, signal.SIGTERM):
            loop.add_signal_handler(signum, node.consensus_driver.stop)
        await node.consensus_driver.run()


if __name__ == "__main__":
    asyncio.run(run_equivocator(Path(sys.argv[1])))
