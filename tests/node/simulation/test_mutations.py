"""Tests that mutations reach every field, and forge no other node's signature."""

from contextlib import suppress
from dataclasses import dataclass, replace
from random import Random
from typing import Any

from chandlery.node.chain.block import NAMES, Block
from chandlery.node.chain.validators import SigningDomain
from chandlery.node.consensus.codec import sign_draft
from chandlery.node.consensus.messages import BlockReference, Proposal, ProposalDraft
from chandlery.node.gossip.messages import BlockByDigest
from chandlery.node.simulation.machine.keys import SimulatedSigner, address_of
from chandlery.node.simulation.machine.network import decoded
from chandlery.node.simulation.mutations import Mutator
from chandlery.node.simulation.world import CHAIN_ID, genesis_of
from chandlery.node.transport.frames import FrameError

HEADER = genesis_of(4).header
DOMAIN = SigningDomain(CHAIN_ID, HEADER.digest)
DRAFT = ProposalDraft(
    Proposal(1, 0, HEADER.digest), BlockReference(HEADER, (HEADER.digest,))
)


def mutations_by_a(message: object, count: int) -> list[Any]:
    mutator = Mutator(Random(1), DOMAIN, SimulatedSigner("A"))
    return [mutator.mutate(message) for _ in range(count)]


def received_proposals(author: str, count: int) -> list[Any]:
    """Return what peers decode after A has mutated a PROPOSAL by `author`."""
    found = []
    for made in mutations_by_a(
        sign_draft(DRAFT, DOMAIN, SimulatedSigner(author)), count
    ):
        with suppress(FrameError):
            found.append(decoded(made, DOMAIN))
    return found


def test_unknown_message_type_is_mutated_one_field_at_a_time() -> None:
    @dataclass(frozen=True)
    class Novel:
        number: int = 5
        flag: bool = True
        items: tuple[bytes, ...] = (b"one", b"two")

    changed = {
        tuple(
            name for name, value in vars(made).items() if value != getattr(Novel, name)
        )
        for made in mutations_by_a(Novel(), 100)
    }
    assert changed == {("number",), ("flag",), ("items",)}


def test_own_proposal_is_signed_again_after_a_change_to_any_header_field() -> None:
    changed = {
        name
        for message in received_proposals("A", 3_000)
        for name in NAMES
        if message.signed.author == address_of("A")
        and getattr(message.block.header, name) != getattr(HEADER, name)
    }
    assert changed == set(NAMES)


def test_foreign_proposal_keeps_its_author_only_if_unsigned_data_changed() -> None:
    by_b = [
        m for m in received_proposals("B", 300) if m.signed.author == address_of("B")
    ]
    assert {message.signed.payload for message in by_b} == {DRAFT.payload}
    assert any(message.block != DRAFT.block for message in by_b)


def test_encoded_block_is_mutated_by_its_fields() -> None:
    block = Block(HEADER, (b"\x02transaction",))
    padded = replace(block, transactions=(*block.transactions, b""))
    made = mutations_by_a(BlockByDigest(1, block.encode()), 200)
    assert BlockByDigest(1, padded.encode()) in made
