"""The rule that nodes and gateways apply when the chain has two final histories.

A valid certificate that contradicts a final block is evidence of a fork, by whichever
path it arrives. Whoever holds evidence stores it, and confirms nothing until its
operator has chosen a branch.

Certificates are public, so anybody can present the abandoned branch again. A decision
therefore covers every block that is dated before it. A later contradicting block shows
that the other branch is still growing, and needs a new decision.
"""

from dataclasses import dataclass
from typing import TypedDict

from chandlery.node.chain.block import Header
from chandlery.node.chain.proofs import CertifiedHeader
from chandlery.node.chain.validators import (
    SignatureVerifier,
    SigningDomain,
    recover_signers,
)
from chandlery.node.primitives.types import hex_data


class ForkEvidence(TypedDict):
    """Two certified blocks that cannot be in one chain. Bytes are 0x-prefixed hex."""

    height: int
    """The lowest height at which the branches are known to differ."""
    own: str
    """The hash of a disputed block of the holder's branch, at that height if known."""
    other: str
    """The same for the other branch."""
    signers: list[str]
    """The validators whose seals are in both certificates."""
    is_first: bool
    """Whether the blocks have the same parent, so that the fork begins with them."""
    timestamp: int
    """The Unix time in the other branch's block."""
    proof: list[list[str]]
    """The encoded header and certificate of the own block, and of the other one."""


class ForkStatus(ForkEvidence):
    """The evidence as `qbft_status` reports it."""

    decided: bool


@dataclass(frozen=True, slots=True)
class ForkRecord:
    """The newest evidence, and the Unix time of the operator's latest decision."""

    evidence: ForkEvidence | None = None
    decided_at_s: int = 0
    abandoned: str | None = None
    """The hash of a block that the decision gave up. Peers may still offer it."""

    def is_decided(self, evidence: ForkEvidence) -> bool:
        """Return whether the operator's decision covers this evidence."""
        return evidence["timestamp"] <= self.decided_at_s

    @property
    def open_fork(self) -> ForkEvidence | None:
        """The evidence, if it awaits a decision."""
        evidence = self.evidence
        return evidence if evidence and not self.is_decided(evidence) else None

    def to_json(self) -> ForkStatus | None:
        """Return the field `fork` of `qbft_status`."""
        evidence = self.evidence
        return {**evidence, "decided": self.is_decided(evidence)} if evidence else None


class ChainForked(Exception):
    """A certificate contradicts a final block, and no decision covers it."""

    exit_code = 3

    def __init__(self, evidence: ForkEvidence) -> None:
        super().__init__(describe_fork(evidence))
        self.evidence = evidence


def contradicts(one: Header, other: Header) -> bool:
    """Return whether two headers alone show that they cannot be in one chain."""
    low, high = sorted((one, other), key=lambda header: header.number)
    if high.number - low.number > 1:
        return low.timestamp > high.timestamp  # No block is older than its ancestors.
    return _hash_at(high, low.number) != low.digest


def _hash_at(header: Header, height: int) -> bytes:
    return header.parent_hash if header.number == height + 1 else header.digest


def make_evidence(
    own: CertifiedHeader,
    other: CertifiedHeader,
    domain: SigningDomain,
    verifier: SignatureVerifier,
) -> ForkEvidence:
    """Return the evidence for two verified blocks that contradict each other."""
    height = min(own.header.number, other.header.number)
    own_signers, other_signers = (
        set(recover_signers(block.certificate, domain, verifier))
        for block in (own, other)
    )
    return {
        "height": height,
        "own": hex_data(_hash_at(own.header, height)),
        "other": hex_data(_hash_at(other.header, height)),
        "signers": [*map(hex_data, sorted(own_signers & other_signers))],
        "is_first": own.header.parent_hash == other.header.parent_hash,
        "timestamp": other.header.timestamp,
        "proof": [
            [hex_data(block.header.encoded), hex_data(block.certificate.encode())]
            for block in (own, other)
        ],
    }


def describe_fork(evidence: ForkEvidence) -> str:
    """Return a sentence with the height, both blocks and those who signed both."""
    where = "at" if evidence["is_first"] else "at or before"
    return (
        f"the chain forked {where} block {evidence['height']}: "
        f"{evidence['own']} is final here, and {evidence['other']} on another branch; "
        f"signed both: {', '.join(evidence['signers']) or 'unknown'}"
    )


NODE_FORK_REMEDY = (
    "This node confirms and signs nothing until its operator has decided. Agree on one "
    "of the two blocks with the other operators, stop all nodes, run `chandlery "
    "recover NODE_DIR --branch HASH` for each, and start them. Then remove those "
    "validators with `chandlery validators remove`"
)
