"""Signed notices in which a validator says that it has given up on a transaction.

A notice is signed so that any peer can pass it on, for example to a follower that is
connected to only one validator. The validator's key signs keccak(rlp([SIGNING_DOMAIN,
chain id, genesis hash, transaction hash, cause, budget, timestamp])).
"""

from dataclasses import dataclass, replace
from enum import IntEnum

from chandlery.common.ethereum import rlp
from chandlery.node.chain.validators import SignatureVerifier, Signer, SigningDomain
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.secp256k1 import SignatureError
from chandlery.node.primitives.types import Address, Hash32, Signature

SIGNING_DOMAIN = b"chandlery/drop/1"
UNSIGNED = Signature(b"")


class DropCause(IntEnum):
    """Why a validator gave up. The numbers are part of the peer protocol."""

    TOO_SLOW = 0
    DISPUTED = 1
    REFUSED_BY_EXECUTOR = 2
    BLOCKS_KEEP_FAILING = 3


@dataclass(frozen=True, slots=True)
class DropNotice:
    """One validator's statement that it no longer proposes a transaction."""

    validator: Address
    tx_hash: Hash32
    cause: DropCause
    budget_ms: int
    """The validator's time budget."""
    timestamp: int
    """The timestamp of the validator's newest block, so that all nodes agree on the
    notice's age whatever their clocks say.
    """
    signature: Signature = UNSIGNED

    def signed_by(self, signer: Signer, domain: SigningDomain) -> DropNotice:
        """Return this notice with a signature."""
        return replace(self, signature=signer.sign(self._digest(domain)))

    def has_valid_signature(
        self, domain: SigningDomain, verifier: SignatureVerifier
    ) -> bool:
        """Return whether the notice is signed by the validator that it names."""
        try:
            signer = verifier.recover_signer(self._digest(domain), self.signature)
        except SignatureError:
            return False
        return signer == self.validator

    def _digest(self, domain: SigningDomain) -> Hash32:
        chain = [SIGNING_DOMAIN, rlp.from_int(domain.chain_id), domain.genesis_hash]
        numbers = map(rlp.from_int, (self.cause, self.budget_ms, self.timestamp))
        return keccak256(rlp.encode([*chain, self.tx_hash, *numbers]))
