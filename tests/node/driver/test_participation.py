"""Tests of tracking validator participation from messages and blocks, and across
restarts.
"""

from pathlib import Path

import pytest

from chandlery.node.chain.block import Block, Header
from chandlery.node.chain.validators import ValidatorSet
from chandlery.node.driver.heads import FinalBlock
from chandlery.node.driver.participation import (
    INACTIVITY_THRESHOLD_MS,
    ParticipationTracker,
)
from chandlery.node.primitives.types import Address
from tests.node.driver.cluster import Cluster, genesis_of

A, B, C, D = (Address(bytes([n]) * 20) for n in range(1, 5))
GENESIS: Header = genesis_of(1).header


class Clock:
    def __init__(self) -> None:
        self.now_ms = 0


def head_at(height: int, *members: Address) -> FinalBlock:
    """Return a final block at this height."""
    fields = {n: getattr(GENESIS, n) for n in Header.__dataclass_fields__}
    kept = {n: v for n, v in fields.items() if n not in ("encoded", "digest", "number")}
    block = Block(Header(number=height, **kept), ())
    return FinalBlock(block, (), ValidatorSet(members or (A, B, C, D)))


def begun(height: int = 10) -> tuple[ParticipationTracker, Clock]:
    clock = Clock()
    participation = ParticipationTracker(lambda: clock.now_ms)
    participation.on_head(head_at(height))
    return participation, clock


def test_connected_validator_is_inactive_after_missing_blocks_for_too_long() -> None:
    participation, clock = begun()
    assert participation.is_signing(B, head_at(99), True), "too soon"
    clock.now_ms = INACTIVITY_THRESHOLD_MS
    assert participation.is_signing(B, head_at(12), True), "only two blocks"
    assert not participation.is_signing(B, head_at(13), True)
    participation.record_signers_at_height((B,), 13)
    assert participation.is_signing(B, head_at(13), True)


def test_disconnected_validator_is_inactive_only_after_missing_its_turn() -> None:
    participation, clock = begun()
    clock.now_ms = INACTIVITY_THRESHOLD_MS
    assert participation.is_signing(B, head_at(18), False)
    assert not participation.is_signing(B, head_at(19), False)


def test_disconnected_validator_is_active_again_after_signing_a_later_block() -> None:
    participation, _ = begun()
    participation.on_disconnected(B, head_at(10))
    participation.record_signers_at_height(
        (B,), 11
    )  # This is the last message that B sent.
    assert not participation.is_signing(B, head_at(11), False)
    participation.record_signers_at_height(
        (B,), 12
    )  # Another node relays a block that B proposed.
    assert participation.is_signing(B, head_at(12), False)


def test_newly_added_validator_counts_as_active_before_it_has_signed() -> None:
    participation, clock = begun()
    clock.now_ms = INACTIVITY_THRESHOLD_MS
    participation.on_head(head_at(50, A, C, Address(b"\5" * 20)))
    assert participation.is_signing(Address(b"\5" * 20), head_at(52, A), True)
    participation.on_head(head_at(60))
    assert participation.is_signing(B, head_at(61), True), "it begins anew"


@pytest.mark.slow
async def test_restarted_node_still_knows_which_validators_signed_recent_blocks(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, 4) as cluster:
        last = cluster.nodes[3]
        await cluster.nodes[0].reach(2)
        await last.kill()
        at = cluster.nodes[0].driver.head.header.number
        await cluster.nodes[0].reach(at + 9)
        await cluster.nodes[0].kill()
        await cluster.nodes[0].start()
        report = cluster.nodes[0].driver.status().validator_signing_report
    others = [node.address for node in cluster.nodes[1:3]]
    assert all(
        report.last_signature_by_validator[address][0] > at for address in others
    )
    assert last.address in report.silent_validators
