"""Checks the consensus messages that honest hosts sign.

A host must never sign conflicting messages, even across crashes, and must record each
message on disk before sending it. The checks use only the recorded messages. The rules
for justified proposals are implemented here independently of the code under test.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from chandlery.node.chain.block import Header
from chandlery.node.consensus.messages import (
    Commit,
    Prepare,
    ProposalMessage,
    RoundChange,
)
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.simulation.history import (
    SafetyLogRecoveryRecord,
    SentMessageRecord,
    SimulationHistory,
)
from chandlery.node.simulation.plan import quorum_size

MAX_PLAUSIBLE_ROUND = 100_000
"""A round number that no honest host reaches by timeouts within a simulation."""

ValidatorSetsByHeight = Mapping[int, tuple[Address, ...]]


def exclude_messages_erased_by_recovery(
    signed: Sequence[SentMessageRecord], recovered: Sequence[SafetyLogRecoveryRecord]
) -> list[SentMessageRecord]:
    """Return the signed messages that must be checked for conflicts.

    `chandlery recover` makes a host forget what it signed above a given height.
    Messages that the host forgot in this way are left out.
    """
    return [
        record
        for record in signed
        if not any(
            record.host == recovery.host
            and record.at_ms <= recovery.at_ms
            and record.message.signed.payload.height > recovery.sign_above_height
            for recovery in recovered
        )
    ]


def check_no_double_signing(signed: Sequence[SentMessageRecord]) -> Iterator[str]:
    """Check that a host signs at most one payload per height, round and type."""
    first_payloads: dict[tuple[str, int, int, str], object] = {}
    for record in signed:
        payload = record.message.signed.payload
        key = (record.host, payload.height, payload.round, payload.code.name)
        if first_payloads.setdefault(key, payload) != payload:
            yield f"contradiction: {key[0]} signed two {key[3]} at {key[1]}/{key[2]}"


def check_commit_locks_preserved(signed: Sequence[SentMessageRecord]) -> Iterator[str]:
    """Check that no host forgets a block for which it sent a COMMIT.

    After a COMMIT in round r, the host's later ROUND_CHANGE messages for that height
    must report a prepared round of at least r.
    """
    commit_rounds: dict[tuple[str, int], int] = {}
    for record in signed:
        payload = record.message.signed.payload
        key = (record.host, payload.height)
        if isinstance(payload, Commit):
            commit_rounds[key] = max(payload.round, commit_rounds.get(key, -1))
        elif isinstance(payload, RoundChange) and key in commit_rounds:
            prepared = payload.prepared_round
            prepared_round = -1 if prepared is None else prepared
            if payload.round > commit_rounds[key] > prepared_round:
                label = f"{payload.height}/{payload.round}"
                yield (
                    f"lock: {record.host} forgot its COMMIT in the ROUND_CHANGE {label}"
                )


def check_persisted_before_sending(
    signed: Sequence[SentMessageRecord],
) -> Iterator[str]:
    """Check that hosts write to disk before they send a consensus message.

    Every message must be in the safety log, the on-disk record of what the host has
    signed. For a COMMIT, the block's body must be stored too. At every message, the
    log must yield the lock that the host holds in memory.
    """
    for record in signed:
        payload = record.message.signed.payload
        label = f"{payload.code.name} {payload.height}/{payload.round} of {record.host}"
        if not record.is_in_safety_log:
            yield (f"durability: {label} was sent before its safety record was on disk")
        if not record.is_block_body_stored:
            yield (f"durability: {label} was sent before its block's body was on disk")
        if not record.is_prepared_certificate_durable:
            yield f"lock: a restart after {label} would restore a different lock"


def check_rounds_are_plausible(signed: Sequence[SentMessageRecord]) -> Iterator[str]:
    """Check that no honest host jumps to an implausibly high consensus round.

    Byzantine validators try to cause such jumps.
    """
    for record in signed:
        payload = record.message.signed.payload
        if payload.round > MAX_PLAUSIBLE_ROUND:
            yield f"rounds: {record.host} was carried to round {payload.round}"
            return


@dataclass(frozen=True, slots=True)
class FinalizedChain:
    """The final headers and validator sets, which are needed to check proposals."""

    validator_sets_by_height: ValidatorSetsByHeight
    headers: Mapping[int, Header]
    """The final headers by height, including the genesis header."""

    def is_proposal_justified(self, message: ProposalMessage) -> bool:
        """Return whether a PROPOSAL satisfies QBFT's justification rules.

        Return True if the validators or the parent block for its height are unknown.
        """
        height = message.signed.payload.height
        if (
            height not in self.validator_sets_by_height
            or height - 1 not in self.headers
        ):
            return True
        members = self.validator_sets_by_height[height]
        return is_proposal_justified(message, members, self.headers[height - 1])


def check_proposals_justified(
    signed: Sequence[SentMessageRecord], chain: FinalizedChain
) -> Iterator[str]:
    """Check that every PROPOSAL from an honest host is justified."""
    for record in signed:
        message = record.message
        if not isinstance(message, ProposalMessage):
            continue
        payload = message.signed.payload
        if not chain.is_proposal_justified(message):
            label = f"{payload.height}/{payload.round}"
            yield f"justification: {record.host} sent an unjustified PROPOSAL {label}"


def check_prepares_justified(
    history: SimulationHistory,
    signed: Sequence[SentMessageRecord],
    chain: FinalizedChain,
) -> Iterator[str]:
    """Check that a host sends a PREPARE only after receiving a justified PROPOSAL."""
    for record in signed:
        payload = record.message.signed.payload
        if (
            not isinstance(payload, Prepare)
            or payload.height not in chain.validator_sets_by_height
        ):
            continue
        key = (record.host, payload.height, payload.round, payload.digest)
        round_proposals = history.received_proposals.get(key, [])
        if not any(
            chain.is_proposal_justified(proposal) for proposal in round_proposals
        ):
            reason = (
                "an unjustified PROPOSAL"
                if round_proposals
                else "no PROPOSAL of that round"
            )
            label = f"{payload.height}/{payload.round}"
            yield f"justification: {record.host} sent PREPARE {label} on {reason}"


def expected_proposer(
    members: tuple[Address, ...], parent: Header, round_: int
) -> Address:
    """Return the proposer of `round_`. Validators take turns in address order, starting
    after the proposer of the parent block.
    """
    later_members = [member for member in members if member > parent.coinbase]
    rotation = [
        *later_members,
        *(member for member in members if member <= parent.coinbase),
    ]
    return rotation[round_ % len(rotation)]


def is_proposal_justified(
    message: ProposalMessage, members: tuple[Address, ...], parent: Header
) -> bool:
    """Return whether a PROPOSAL satisfies `isProposalJustification` in the QBFT
    specification.
    """
    proposal = message.signed.payload
    quorum = quorum_size(len(members))
    proposer = expected_proposer(members, parent, proposal.round)
    is_fresh = message.block.header.coinbase == proposer and not message.prepares
    if message.signed.author != proposer:
        return False
    if proposal.round == 0:
        return is_fresh and not message.round_changes
    authors = [s.author for s in message.round_changes if s.author in members]
    if len(dict.fromkeys(authors)) < quorum:
        return False
    locks: list[tuple[int, Hash32]] = []
    for signed in message.round_changes:
        claim = signed.payload
        if (claim.height, claim.round) != (proposal.height, proposal.round):
            return False
        if claim.prepared_round is not None and claim.prepared_digest is not None:
            locks.append((claim.prepared_round, claim.prepared_digest))
    if not locks:
        return is_fresh
    highest = max(round_ for round_, _ in locks)
    if (highest, proposal.digest) not in locks or highest >= proposal.round:
        return False
    expected = Prepare(proposal.height, highest, proposal.digest)
    voters = [
        s.author
        for s in message.prepares
        if s.payload == expected and s.author in members
    ]
    return len(dict.fromkeys(voters)) >= quorum
