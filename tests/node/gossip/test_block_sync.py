"""Tests that block sync verifies every block, retries other peers and stays within its
limits.
"""

import random
from dataclasses import dataclass, replace
from itertools import pairwise

import pytest

from chandlery.node.chain.block import Block, Header, HeaderRules, derive_prev_randao
from chandlery.node.chain.validators import (
    CommitCertificate,
    MessageCode,
    Secp256k1Verifier,
    SigningDomain,
    ValidatorSet,
    commit_payload,
)
from chandlery.node.gossip import block_sync
from chandlery.node.gossip.block_sync import (
    MAX_SYNC_PEERS,
    ApplyBlock,
    BlockRefused,
    BlockSync,
    BlockVerificationContext,
    RequestBlocks,
    SyncEffect,
    SyncLimits,
    body_matches_header,
    verify_certified_block,
)
from chandlery.node.gossip.messages import MAX_BLOCKS_PER_RESPONSE, Blocks
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.primitives.trie import ordered_trie_root
from chandlery.node.primitives.types import Address, Hash32
from tests.node.storage.samples import GENESIS, child_of

# The test chains have real keys and seals, and empty blocks.

DOMAIN = SigningDomain(7_001, GENESIS.digest)
CHECKS = BlockVerificationContext(
    DOMAIN, Secp256k1Verifier(), HeaderRules(30_000_000, True, 15)
)
KEYS = [PrivateKey(bytes([3]) * 31 + bytes([n])) for n in range(1, 8)]


def set_of(keys: list[PrivateKey]) -> ValidatorSet:
    return ValidatorSet.from_addresses([key.address for key in keys])


FIRST = KEYS[:4]
LATER = KEYS[2:6]


@dataclass(frozen=True, slots=True)
class Link:
    """An encoded block with its certificate, and the validator set of the
    next block.
    """

    header: Header
    block: bytes
    certificate: bytes
    validators: ValidatorSet

    @property
    def pair(self) -> tuple[bytes, bytes]:
        """Return the block and its certificate in wire format."""
        return self.block, self.certificate


def seal(height: int, digest: Hash32, keys: list[PrivateKey]) -> bytes:
    """Return an encoded certificate signed with these keys."""
    signed = DOMAIN.hash_to_sign(MessageCode.COMMIT, commit_payload(height, 0, digest))
    seals = tuple(key.sign(signed) for key in keys)
    return CommitCertificate(height, 0, digest, seals).encode()


def chain(length: int, change_at: int = 0) -> list[Link]:
    """Return blocks 1 to `length`. LATER signs the blocks after `change_at`."""
    links: list[Link] = []
    parent = GENESIS
    signing = FIRST
    for height in range(1, length + 1):
        following = LATER if change_at and height >= change_at else FIRST
        raws = (b"\x02transaction %d" % height,)
        header = child_of(
            parent,
            base_fee_per_gas=0,
            prev_randao=derive_prev_randao(parent.digest, height),
            transactions_root=ordered_trie_root(raws),
            withdrawals_root=GENESIS.withdrawals_root,
            extra_data=set_of(following).digest,
        )
        certificate = seal(height, header.digest, signing[:3])
        block = Block(header, raws).encode()
        links.append(Link(header, block, certificate, set_of(following)))
        parent, signing = header, following
    return links


LIMITS = SyncLimits(
    sync_start_delay_ms=300, request_timeout_ms=3_000, initial_backoff_ms=1_000
)
PEERS = [Address(bytes([n]) * 20) for n in range(1, 7)]


class World:
    """A BlockSync state machine with fake peers and a manual clock."""

    def __init__(self) -> None:
        first = set_of(FIRST)
        self.machine = BlockSync(GENESIS, first, CHECKS, LIMITS)
        self.now_ms = 0
        self.chains: dict[Address, list[Link]] = {}
        self.silent: set[Address] = set()
        self.blamed: list[tuple[Address, str]] = []
        self.applied: list[Link] = []
        self.asked: list[RequestBlocks] = []
        self.truth: list[Link] = []

    def announce(self, peer: Address, links: list[Link]) -> None:
        self.chains[peer] = links
        self.perform(self.machine.on_status(peer, len(links), self.now_ms))

    def perform(self, effects: list[SyncEffect]) -> None:
        """Answer requests and apply blocks until no effects remain."""
        waiting = list(effects)
        while waiting:
            effect = waiting.pop(0)
            if isinstance(effect, RequestBlocks):
                self.asked.append(effect)
                waiting += self.answer(effect)
            elif isinstance(effect, ApplyBlock):
                waiting += self.apply(effect)
            else:
                self.blamed.append((effect.peer, effect.reason))

    def answer(self, ask: RequestBlocks) -> list[SyncEffect]:
        if ask.peer in self.silent:
            return []
        first, count = ask.request.first, ask.request.count
        links = self.chains[ask.peer][first - 1 : first - 1 + count]
        blocks = Blocks(ask.request.request_id, tuple(link.pair for link in links))
        return self.machine.on_blocks(ask.peer, blocks, self.now_ms)

    def apply(self, effect: ApplyBlock) -> list[SyncEffect]:
        block = effect.certified_block.block
        if not body_matches_header(block):
            return self.machine.on_apply_block_failed("forged body", self.now_ms)
        link = self.truth[block.header.number - 1]
        assert link.header == block.header
        self.applied.append(link)
        return self.machine.on_head(link.header, link.validators, self.now_ms)

    def wait(self, until_ms: int) -> None:
        """Advance the clock, firing every deadline on the way."""
        while True:
            deadline = self.machine.next_tick_at_ms()
            if deadline is None or deadline > until_ms:
                break
            self.now_ms = max(self.now_ms, deadline)
            self.perform(self.machine.on_tick(self.now_ms))
        self.now_ms = until_ms

    @property
    def height(self) -> int:
        return self.machine.head_header.number


@pytest.fixture(scope="module")
def links() -> list[Link]:
    return chain(40)


@pytest.fixture
def world(links: list[Link]) -> World:
    made = World()
    made.truth = links
    return made


def test_no_blocks_are_requested_when_no_peer_is_ahead(world: World) -> None:
    world.announce(PEERS[0], [])
    world.wait(60_000)
    assert world.asked == []
    assert world.machine.next_tick_at_ms() is None


def test_blocks_announced_by_a_peer_are_synced_in_order_after_the_start_delay(
    world: World, links: list[Link]
) -> None:
    world.announce(PEERS[0], links)
    assert world.asked == []
    world.wait(LIMITS.sync_start_delay_ms)
    assert world.applied == links
    assert world.blamed == []
    assert not world.machine.is_sync_in_progress


def test_sync_does_not_start_while_consensus_keeps_up(
    world: World, links: list[Link]
) -> None:
    """In normal operation, some peer is often one block ahead for a moment."""
    for link in links[:10]:
        world.announce(PEERS[0], links[: link.header.number])
        world.wait(world.now_ms + LIMITS.sync_start_delay_ms - 1)
        effects = world.machine.on_head(link.header, link.validators, world.now_ms)
        world.perform(effects)
    assert world.asked == []


def test_block_ranges_are_requested_from_several_peers_in_parallel(
    world: World,
) -> None:
    world.truth = long = chain(MAX_BLOCKS_PER_RESPONSE + 5)
    world.silent = set(PEERS)
    for peer in PEERS[:3]:
        world.announce(peer, long)
    world.wait(LIMITS.sync_start_delay_ms)
    asked = [(a.request.first, a.request.count) for a in world.asked]
    assert asked == [(1, MAX_BLOCKS_PER_RESPONSE), (MAX_BLOCKS_PER_RESPONSE + 1, 5)]
    assert world.asked[0].peer != world.asked[1].peer


def test_in_flight_requests_and_buffered_blocks_are_bounded(
    world: World, links: list[Link], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(block_sync, "MAX_BLOCKS_PER_RESPONSE", 2)
    monkeypatch.setattr(block_sync, "MAX_BUFFERED_BLOCKS", 6)
    world.silent = set(PEERS)
    for peer in PEERS:
        world.announce(peer, links)
    world.wait(LIMITS.sync_start_delay_ms)
    assert len(world.asked) == 3  # six blocks
    monkeypatch.setattr(block_sync, "MAX_BUFFERED_BLOCKS", 600)
    monkeypatch.setattr(block_sync, "MAX_REQUESTS_IN_FLIGHT", 4)
    world.perform(world.machine.on_status(PEERS[0], 40, world.now_ms))
    assert len(world.asked) == 4


def test_unresponsive_sync_peer_is_replaced_without_penalty(
    world: World, links: list[Link]
) -> None:
    world.silent = {PEERS[0]}
    world.announce(PEERS[0], links)
    world.wait(LIMITS.sync_start_delay_ms)
    world.announce(PEERS[1], links)
    world.wait(LIMITS.sync_start_delay_ms + LIMITS.request_timeout_ms)
    assert world.blamed == []
    assert world.applied == links


def test_block_request_times_out_even_if_peer_sends_status_at_the_deadline(
    world: World, links: list[Link]
) -> None:
    """A status that arrives exactly at the deadline must not hide the timeout."""
    world.silent = {PEERS[0]}
    world.announce(PEERS[0], links)
    world.wait(LIMITS.sync_start_delay_ms)
    world.now_ms += LIMITS.request_timeout_ms
    world.announce(PEERS[0], links)
    assert world.machine.next_tick_at_ms() == world.now_ms
    world.announce(PEERS[1], links)
    world.wait(world.now_ms)
    assert [ask.peer for ask in world.asked] == [PEERS[0], PEERS[1]]
    assert world.height == len(links)


def test_sync_switches_to_another_peer_after_disconnect(
    world: World, links: list[Link]
) -> None:
    world.silent = {PEERS[0]}
    world.announce(PEERS[0], links)
    world.wait(LIMITS.sync_start_delay_ms)
    world.perform(world.machine.on_disconnected(PEERS[0], world.now_ms))
    world.announce(PEERS[1], links)
    world.wait(world.now_ms + LIMITS.sync_start_delay_ms)
    assert world.applied == links


def test_sync_target_ignores_the_height_of_a_peer_that_serves_no_blocks(
    world: World, links: list[Link]
) -> None:
    world.chains[PEERS[0]] = []
    world.perform(world.machine.on_status(PEERS[0], 10**18, 0))
    world.wait(LIMITS.sync_start_delay_ms)
    assert world.blamed == []
    assert world.machine.peer_lacks_next_block(PEERS[0])
    assert world.machine.target_height == 0
    world.announce(PEERS[1], links)
    world.wait(world.now_ms + LIMITS.sync_start_delay_ms)
    assert world.applied == links


def lie(links: list[Link], at: int, block: bytes, certificate: bytes) -> list[Link]:
    told = list(links)
    true = links[at]
    told[at] = Link(true.header, block, certificate, true.validators)
    return told


def lies(links: list[Link]) -> dict[str, list[Link]]:
    """Return chains that each have one invalid block."""
    at, height = 10, 11
    true = links[at]
    other = Block(true.header, (b"\x02another",)).encode()
    header = replace(true.header, timestamp=true.header.timestamp + 1)
    forged = Block(header, (b"\x02transaction %d" % height,)).encode()
    sealed = seal(height, true.header.digest, FIRST[:2])
    stranger = seal(height, true.header.digest, [*FIRST[:2], LATER[-1]])
    twice = seal(height, true.header.digest, [FIRST[0], FIRST[0], FIRST[1]])
    return {
        "too few seals": lie(links, at, true.block, sealed),
        "a stranger's seal": lie(links, at, true.block, stranger),
        "one seal twice": lie(links, at, true.block, twice),
        "another height's seals": lie(links, at, true.block, links[9].certificate),
        "another height's block": lie(links, at, *links[9].pair),
        "another block under the true seals": lie(links, at, forged, true.certificate),
        "no block": lie(links, at, b"\xc0", true.certificate),
        "no certificate": lie(links, at, true.block, b""),
        "a forged body": lie(links, at, other, true.certificate),
    }


@pytest.mark.parametrize("name", list(lies(chain(12))))
def test_peer_serving_invalid_block_is_penalized_and_replaced(
    world: World, links: list[Link], name: str
) -> None:
    world.announce(PEERS[0], lies(links)[name])
    world.wait(LIMITS.sync_start_delay_ms)
    assert [peer for peer, _ in world.blamed] == [PEERS[0]]
    assert world.height == 10
    world.announce(PEERS[1], links)
    world.wait(world.now_ms + LIMITS.sync_start_delay_ms)
    assert world.applied == links
    assert [peer for peer, _ in world.blamed] == [PEERS[0]]


def test_buffered_blocks_from_a_penalized_peer_are_discarded(
    world: World, links: list[Link]
) -> None:
    told = lies(links)["too few seals"]
    world.announce(PEERS[0], told)
    world.wait(LIMITS.sync_start_delay_ms)
    assert world.height == 10
    assert world.machine._buffered_blocks_by_height == {}


def test_sync_verifies_blocks_across_a_validator_set_change(world: World) -> None:
    world.truth = changing = chain(12, change_at=6)
    world.announce(PEERS[0], changing)
    world.wait(LIMITS.sync_start_delay_ms)
    assert world.applied == changing
    assert world.machine.next_block_validators == set_of(LATER)


def test_block_sealed_by_former_validator_set_is_rejected(world: World) -> None:
    world.truth = changing = chain(12, change_at=6)
    stale = seal(7, changing[6].header.digest, FIRST[:3])
    world.announce(PEERS[0], lie(changing, 6, changing[6].block, stale))
    world.wait(LIMITS.sync_start_delay_ms)
    assert world.height == 6
    assert len(world.blamed) == 1


def test_retry_backoff_for_a_failing_peer_grows(world: World) -> None:
    world.chains[PEERS[0]] = []
    asked_at = []
    for now_ms in range(0, 20_000, 100):
        world.now_ms = now_ms
        world.perform(world.machine.on_status(PEERS[0], 5, now_ms))
        world.perform(world.machine.on_tick(now_ms))
        if len(world.asked) > len(asked_at):
            asked_at.append(now_ms)
    waits = [b - a for a, b in pairwise(asked_at)]
    assert len(waits) >= 3
    assert waits == sorted(waits)
    assert waits[-1] >= 2 * waits[0]


def test_block_sync_ignores_unsolicited_and_late_responses(
    world: World, links: list[Link]
) -> None:
    world.silent = {PEERS[0]}
    world.announce(PEERS[0], links)
    stray = Blocks(99, (links[0].pair,))
    assert world.machine.on_blocks(PEERS[0], stray, 0) == []
    assert world.machine.on_blocks(PEERS[1], stray, 0) == []
    world.wait(LIMITS.sync_start_delay_ms)
    request = world.asked[0].request
    world.wait(LIMITS.sync_start_delay_ms + LIMITS.request_timeout_ms)
    late = Blocks(request.request_id, (links[0].pair,))
    assert world.machine.on_blocks(PEERS[0], late, world.now_ms) == []
    assert world.height == 0


def test_response_to_a_timed_out_block_request_is_ignored_after_a_retry(
    world: World, links: list[Link]
) -> None:
    world.silent = {PEERS[0]}
    world.announce(PEERS[0], links)
    world.wait(
        LIMITS.sync_start_delay_ms
        + LIMITS.request_timeout_ms
        + LIMITS.initial_backoff_ms
    )
    world.announce(PEERS[0], links)
    world.wait(world.now_ms + LIMITS.sync_start_delay_ms)
    first, _ = (ask.request for ask in world.asked)
    late = Blocks(first.request_id, (links[0].pair,))
    assert world.machine.on_blocks(PEERS[0], late, world.now_ms) == []


def test_blocks_beyond_the_requested_count_are_ignored(
    world: World, links: list[Link]
) -> None:
    world.silent = {PEERS[0]}
    world.announce(PEERS[0], links[:3])
    world.wait(LIMITS.sync_start_delay_ms)
    request = world.asked[0].request
    answer = Blocks(request.request_id, tuple(link.pair for link in links))
    world.perform(world.machine.on_blocks(PEERS[0], answer, world.now_ms))
    assert world.height == 3


def test_number_of_tracked_sync_peers_is_bounded(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(block_sync, "MAX_SYNC_PEERS", 2)
    for peer in PEERS:
        world.machine.on_status(peer, 0, 0)
    assert len(world.machine._peers) == 2


@pytest.mark.parametrize("seed", range(20))
def test_sync_reaches_the_head_with_at_least_one_honest_peer(
    links: list[Link], seed: int
) -> None:
    rng = random.Random(seed)
    world = World()
    world.truth = links
    bad = list(lies(links).values())
    world.silent = {PEERS[0]}
    for peer in PEERS[:-1]:
        world.announce(peer, rng.choice([*bad, links[: rng.randrange(40)]]))
        world.wait(world.now_ms + rng.randrange(400))
    for _ in range(40):
        for peer in PEERS:
            world.announce(peer, links if peer == PEERS[-1] else world.chains[peer])
        world.wait(world.now_ms + 1_000)
    assert world.applied == links
    assert PEERS[-1] not in [peer for peer, _ in world.blamed]


def test_peer_ahead_gets_one_block_request_after_the_start_delay(world: World) -> None:
    assert world.machine.on_status(PEERS[0], 10, 0) == []
    [effect] = world.machine.on_tick(LIMITS.sync_start_delay_ms)
    assert isinstance(effect, RequestBlocks)
    assert effect.peer == PEERS[0]


# These tests cover each check that a block must pass before it is executed.

FIRST_LINK, SECOND_LINK = chain(2)


def refusal(block: bytes, certificate: bytes) -> str:
    """Return why the block is rejected as a child of the genesis block."""
    with pytest.raises(BlockRefused) as refused:
        verify_certified_block(block, certificate, GENESIS, set_of(FIRST), CHECKS)
    return str(refused.value)


def sealed(link: Link, **fields: object) -> bytes:
    """Return the link's certificate with some fields replaced."""
    true = CommitCertificate.decode(link.certificate)
    return replace(true, **fields).encode()  # type: ignore[arg-type]


def test_valid_block_and_certificate_pass_verification() -> None:
    found = verify_certified_block(*FIRST_LINK.pair, GENESIS, set_of(FIRST), CHECKS)
    assert found.block.encode() == FIRST_LINK.block
    assert body_matches_header(found.block)


def test_certificate_for_another_block_is_rejected() -> None:
    header = replace(FIRST_LINK.header, timestamp=FIRST_LINK.header.timestamp + 1)
    forged = Block(header, Block.decode(FIRST_LINK.block).transactions).encode()
    true = FIRST_LINK.certificate
    assert "another block" in refusal(forged, true)
    relabelled = sealed(FIRST_LINK, digest=header.digest)
    assert refusal(forged, relabelled).startswith("sealed by")


def test_certificate_for_another_height_is_rejected() -> None:
    assert "another height" in refusal(FIRST_LINK.block, SECOND_LINK.certificate)
    assert "another height" in refusal(FIRST_LINK.block, sealed(FIRST_LINK, height=2))


def test_certificate_needs_quorum_of_distinct_current_validators() -> None:
    digest = FIRST_LINK.header.digest
    few = seal(1, digest, FIRST[:2])
    assert refusal(FIRST_LINK.block, few).startswith("no quorum: only 2 seals")
    assert "no quorum" in refusal(FIRST_LINK.block, seal(1, digest, []))
    strangers = seal(1, digest, [*FIRST[:2], LATER[-1]])
    assert "not a validator" in refusal(FIRST_LINK.block, strangers)
    twice = seal(1, digest, [FIRST[0], FIRST[0], FIRST[1]])
    assert "sealed twice" in refusal(FIRST_LINK.block, twice)


def test_block_that_does_not_follow_its_parent_is_rejected() -> None:
    assert refusal(*SECOND_LINK.pair) != ""


def test_body_that_does_not_match_the_header_is_detected() -> None:
    block = Block.decode(FIRST_LINK.block)
    assert not body_matches_header(Block(block.header, ()))


def test_a_peer_is_not_asked_for_blocks_that_it_has_pruned(
    world: World, links: list[Link]
) -> None:
    world.perform(world.machine.on_oldest_block(PEERS[0], 11, 0))
    world.announce(PEERS[0], links)
    world.wait(60_000)
    assert not world.asked
    assert world.machine.peer_lacks_next_block(PEERS[0])
    world.announce(PEERS[1], links[:10])
    world.wait(120_000)
    assert (world.applied, world.blamed) == (links, [])


def test_sync_prefers_a_validator_over_followers(
    world: World, links: list[Link]
) -> None:
    followers = [Address(n.to_bytes(20, "big")) for n in range(MAX_SYNC_PEERS + 1)]
    world.silent = set(followers)
    for peer in (*followers, world.machine.next_block_validators.addresses[0]):
        world.announce(peer, links)
    world.wait(LIMITS.sync_start_delay_ms)
    assert world.applied == links
