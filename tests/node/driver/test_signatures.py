"""Tests that a validator uses its peers' records to detect an outdated safety log."""

from typing import Any

import pytest

from chandlery.node.chain.validators import Secp256k1Verifier, SigningDomain
from chandlery.node.consensus import codec
from chandlery.node.consensus.messages import (
    BlockReference,
    Commit,
    CommitDraft,
    Message,
    Prepare,
    PrepareDraft,
    Proposal,
    ProposalDraft,
    RoundChange,
    RoundChangeDraft,
)
from chandlery.node.driver.context import (
    DriverContext,
    DriverPorts,
    DriverSettings,
    DriverTasks,
)
from chandlery.node.driver.heads import FinalBlock
from chandlery.node.driver.ports import PeerInfo, WireMessage, WorkerThreads
from chandlery.node.driver.signatures import (
    ObservedSignatures,
    SafetyLogAuditor,
)
from chandlery.node.gossip.messages import (
    MAX_SIGNATURES_PER_RESPONSE,
    GetSignatures,
    Signatures,
    Status,
)
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import ZERO_HASH, Address
from chandlery.node.storage.memory import MemoryBlockStore, MemorySafetyLog
from chandlery.node.storage.safety_log import SafetyLogOwner
from chandlery.node.storage.system import SystemClock
from chandlery.node.txpool.pool import TxPool
from tests.node.driver.cluster import CHAIN_ID, genesis_of, inline, key_of
from tests.node.storage.samples import finals

DOMAIN = SigningDomain(CHAIN_ID, genesis_of(1).digest)
KEY = key_of(0)
DIGEST = keccak256(b"block")


def held(observed: ObservedSignatures) -> list[bytes]:
    return list(
        observed.build_signatures_response(GetSignatures(1, KEY.address)).messages
    )


def prepare(height: int, round_: int) -> Message:
    payload = Prepare(height, round_, DIGEST)
    return codec.sign_draft_message(PrepareDraft(payload), DOMAIN, KEY)


def test_recorded_votes_of_a_validator_are_sorted_and_from_its_newest_height() -> None:
    observed = ObservedSignatures()
    commit = codec.sign_draft_message(CommitDraft(Commit(5, 0, DIGEST)), DOMAIN, KEY)
    change = codec.sign_draft_message(RoundChangeDraft(RoundChange(5, 1)), DOMAIN, KEY)
    for message in (prepare(4, 9), change, prepare(5, 0), commit, prepare(3, 0)):
        observed.record_message(message)
    wanted = [codec.encode_message(m) for m in (prepare(5, 0), commit, change)]
    assert held(observed) == wanted


def test_recorded_votes_of_a_validator_are_limited_to_its_newest_rounds() -> None:
    observed = ObservedSignatures()
    for round_ in range(40):
        observed.record_message(prepare(7, round_))
    rounds = range(40 - MAX_SIGNATURES_PER_RESPONSE, 40)
    assert held(observed) == [codec.encode_message(prepare(7, r)) for r in rounds]


def test_observed_proposal_is_stored_without_transaction_hashes() -> None:
    header = finals(1)[0].header
    payload = Proposal(1, 0, header.digest)
    block = BlockReference(header, (DIGEST,) * 5_000)
    message = codec.sign_draft_message(ProposalDraft(payload, block), DOMAIN, KEY)
    observed = ObservedSignatures()
    observed.record_message(message)
    [raw] = held(observed)
    assert len(raw) < 1_000
    decoded = codec.decode_message(raw, DOMAIN, Secp256k1Verifier())
    assert decoded.signed == message.signed


def test_validator_that_sent_no_messages_has_no_recorded_votes() -> None:
    assert held(ObservedSignatures()) == []


class Asking:
    """A starting validator whose peers respond only when the test says so."""

    def __init__(self, validators: int) -> None:
        genesis = genesis_of(validators)
        self.others = [key_of(n).address for n in range(1, validators)]
        self.asked: dict[Address, int] = {}
        self.begun_after: list[int] = []
        self.answers = 0
        unused: Any = None
        ports = DriverPorts(
            SystemClock(),
            WorkerThreads(inline, inline, inline, inline),  # type: ignore[arg-type]
            MemoryBlockStore(),
            MemorySafetyLog(SafetyLogOwner(bytes(16), KEY.address, genesis.digest)),
            unused,
            self,  # type: ignore[arg-type]
            KEY,
            Secp256k1Verifier(),
        )
        self.context = DriverContext(
            genesis=genesis,
            ports=ports,
            settings=DriverSettings(),
            pool=TxPool(),
            tasks=DriverTasks(unused),
            post_event=unused,
            head=FinalBlock.from_genesis(genesis),
        )
        self.own = SafetyLogAuditor(self.context, self._on_enough)

    def _on_enough(self) -> None:
        self.begun_after.append(self.answers)

    # The Network interface
    def peers(self) -> list[PeerInfo]:
        return [PeerInfo(peer, "memory", False, 0) for peer in self.others]

    def send(self, peer: Address, message: WireMessage) -> None:
        assert isinstance(message, GetSignatures)
        self.asked[peer] = message.request_id

    def answer(self, peer: Address, height: int = 0) -> bool:
        """Have the peer report no signatures. Return whether the log is
        now confirmed.
        """
        self.own.on_peer_status(peer, Status(height, ZERO_HASH, 0, True))
        self.answers += 1
        self.own.on_signatures_response(peer, Signatures(self.asked[peer], ()))
        return self.own.has_quorum_responded


@pytest.mark.parametrize(("validators", "needed"), [(2, 1), (4, 2), (5, 3), (7, 4)])
async def test_double_sign_check_at_startup_waits_for_replies_from_a_quorum(
    validators: int, needed: int
) -> None:
    """With one response fewer, all members of an earlier quorum could be silent."""
    asking = Asking(validators)
    asking.own.start()
    assert sorted(asking.asked) == sorted(asking.others)
    assert not asking.own.has_quorum_responded
    enough = [asking.answer(peer) for peer in asking.others[:needed]]
    assert enough == [False] * (needed - 1) + [True]
    assert asking.begun_after == [needed]
    await asking.context.tasks.close()


async def test_double_sign_check_ignores_non_validators_and_duplicate_replies() -> None:
    asking = Asking(4)
    asking.own.start()
    stranger = key_of(9).address
    asking.own.on_connected(stranger)
    first, second, _ = asking.others
    assert not any(asking.answer(peer) for peer in (stranger, first, first))
    asking.own.on_connected(first)
    assert not asking.answer(first)
    assert asking.answer(second)
    await asking.context.tasks.close()


async def test_double_sign_check_does_not_count_a_reply_from_a_peer_that_is_ahead() -> (
    None
):
    asking = Asking(4)
    asking.own.start()
    ahead, level, last = asking.others
    assert not asking.answer(ahead, height=10**9)
    assert not asking.answer(level)
    assert asking.answer(last)
    await asking.context.tasks.close()


async def test_double_sign_check_of_a_single_validator_needs_no_peer_replies() -> None:
    assert Asking(1).own.has_quorum_responded
