"""Tests that mutations reach every field, and forge no other node's signature."""

from contextlib import suppress
from dataclasses import dataclass, replace
from random import Random
from typing import Any

from chandlery.node.chain.block import HEADER_FIELD_NAMES, Block
from chandlery.node.chain.validators import SigningDomain
from chandlery.node.consensus.codec import sign_draft_message
from chandlery.node.consensus.messages import BlockReference, Proposal, ProposalDraft
from chandlery.node.gossip.messages import BlockByDigest
from chandlery.node.simulation.machine.keys import SimulatedSigner, host_signer_address
from chandlery.node.simulation.machine.network import encode_and_decode_message
from chandlery.node.simulation.mutations import MessageMutator
from chandlery.node.simulation.world import CHAIN_ID, simulation_genesis
from chandlery.node.transport.frames import FrameError

HEADER = simulation_genesis(4).header
DOMAIN = SigningDomain(CHAIN_ID, HEADER.digest)
DRAFT = ProposalDraft(
    Proposal(1, 0, HEADER.digest), BlockReference(HEADER, (HEADER.digest,))
)


def mutations_by_a(message: object, count: int) -> list[Any]:
    mutator = MessageMutator(Random(1), DOMAIN, SimulatedSigner("A"))
    return [mutator.mutate_random_field(message) for _ in range(count)]


def received_proposals(author: str, count: int) -> list[Any]:
    """Return what peers decode after A has mutated a PROPOSAL by `author`."""
    found = []
    for made in mutations_by_a(
        sign_draft_message(DRAFT, DOMAIN, SimulatedSigner(author)), count
    ):
        with suppress(FrameError):
            found.append(encode_and_decode_message(made, DOMAIN))
    return found


def test_mutator_changes_one_field_at_a_time_in_any_message_type() -> None:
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


def test_fuzzer_can_alter_and_re_sign_every_header_field_of_its_own_proposal() -> None:
    changed = {
        name
        for message in received_proposals("A", 3_000)
        for name in HEADER_FIELD_NAMES
        if message.signed.author == host_signer_address("A")
        and getattr(message.block.header, name) != getattr(HEADER, name)
    }
    assert changed == set(HEADER_FIELD_NAMES)


def test_mutator_cannot_forge_signed_payload_of_another_validator() -> None:
    by_b = [
        m
        for m in received_proposals("B", 300)
        if m.signed.author == host_signer_address("B")
    ]
    assert {message.signed.payload for message in by_b} == {DRAFT.payload}
    assert any(message.block != DRAFT.block for message in by_b)


def test_mutator_changes_fields_inside_an_encoded_block() -> None:
    block = Block(HEADER, (b"\x02transaction",))
    padded = replace(block, transactions=(*block.transactions, b""))
    made = mutations_by_a(BlockByDigest(1, block.encode()), 200)
    assert BlockByDigest(1, padded.encode()) in made
