"""Validator sets, signing domains and commit certificates.

This module also defines `ChainRestartRecord`, the record with which the remaining
validators restart a chain after too many validator keys are lost.
"""

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any, Protocol

from chandlery.common.ethereum import rlp
from chandlery.node.chain.block import Header
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.secp256k1 import (
    PrivateKey,
    SignatureError,
    recover_signer_address,
)
from chandlery.node.primitives.types import (
    Address,
    Hash32,
    Signature,
    hash32_from_bytes,
)


def max_faulty(n: int) -> int:
    """Return f, the number of Byzantine validators that a set of `n` tolerates."""
    return (n - 1) // 3


def quorum(n: int) -> int:
    """Return the quorum size for `n` validators: two thirds, rounded up."""
    return -(-2 * n // 3)


def validator_set_hash(addresses: Iterable[Address]) -> Hash32:
    """Return the Keccak-256 hash of the concatenated addresses."""
    return keccak256(b"".join(addresses))


@dataclass(frozen=True, slots=True)
class ValidatorSet:
    """A non-empty set of validator addresses, in ascending order."""

    addresses: tuple[Address, ...]
    members: frozenset[Address] = field(init=False, repr=False, compare=False)
    quorum: int = field(init=False, repr=False, compare=False)
    """The number of validator signatures that are needed to finalize a block."""

    def __post_init__(self) -> None:
        if not self.addresses:
            raise ValueError("a validator set needs at least one member")
        if list(self.addresses) != sorted(set(self.addresses)):
            raise ValueError("validators must be sorted and distinct")
        object.__setattr__(self, "members", frozenset(self.addresses))
        object.__setattr__(self, "quorum", quorum(len(self.addresses)))

    @classmethod
    def from_addresses(
        cls, addresses: list[Address] | tuple[Address, ...]
    ) -> ValidatorSet:
        """Return the set of `addresses`. Raises ValueError if empty or duplicated."""
        return cls(tuple(sorted(addresses)))

    def __len__(self) -> int:
        return len(self.addresses)

    def __contains__(self, address: Address) -> bool:
        return address in self.members

    @property
    def max_faulty(self) -> int:
        """The number of faulty validators tolerated."""
        return max_faulty(len(self.addresses))

    @property
    def digest(self) -> Hash32:
        """The hash of this validator set. A header's `extra_data` holds this hash for
        the set that signs the next block.
        """
        return validator_set_hash(self.addresses)

    def proposer(self, parent_coinbase: Address, round_: int) -> Address:
        """Return the validator that proposes a block in consensus round `round_`.

        `parent_coinbase` is the proposer of the previous block. In round 0, the
        validator with the next higher address proposes, even if the previous proposer
        has left the set. Each later round moves on by one validator, wrapping around.
        """
        index = bisect_left(self.addresses, parent_coinbase)
        if parent_coinbase in self.members:
            index += 1
        return self.addresses[(index + round_) % len(self.addresses)]

    def validators_that_missed_turn(
        self, parent_coinbase: Address, coinbase: Address
    ) -> list[Address]:
        """Return the validators that missed their turn to propose a block. `coinbase`
        is the block's actual proposer, and `parent_coinbase` is the previous block's.
        """
        missed: list[Address] = []
        if coinbase in self.members:
            while (proposer := self.proposer(parent_coinbase, len(missed))) != coinbase:
                missed.append(proposer)
        return missed


SIGNING_DOMAIN_TAG = b"chandlery/qbft/1"


class MessageCode(IntEnum):
    """The types of signed consensus messages. The numbers are part of the peer
    protocol.
    """

    PROPOSAL = 0
    PREPARE = 1
    COMMIT = 2
    ROUND_CHANGE = 3


@dataclass(frozen=True, slots=True)
class SigningDomain:
    """Binds consensus signatures to one chain and one message type.

    A validator signs keccak(rlp([SIGNING_DOMAIN_TAG, chain id, genesis hash, code,
    payload])). Its signature therefore cannot be reused on another chain, for another
    type of message, or for a transaction. A validator's signature of a COMMIT message
    is called its seal of the block.
    """

    chain_id: int
    genesis_hash: Hash32
    _head: bytes = field(init=False, repr=False, compare=False)
    """The encoded prefix that every signed message on this chain shares."""

    def __post_init__(self) -> None:
        parts = [SIGNING_DOMAIN_TAG, rlp.from_int(self.chain_id), self.genesis_hash]
        object.__setattr__(self, "_head", b"".join(map(rlp.encode, parts)))

    def hash_to_sign(self, code: MessageCode, payload: bytes) -> Hash32:
        """Return the hash to sign for an RLP-encoded payload of type `code`."""
        items = self._head, rlp.encode_int(code), payload
        return keccak256(rlp.encode_list(items))


class Signer(Protocol):
    """An interface for signing with one validator's key. Real nodes use secp256k1, and
    simulations use a cheap keyed hash.
    """

    @property
    def address(self) -> Address:
        """The address of the signing validator."""
        ...

    def sign(self, digest: Hash32) -> Signature:
        """Sign a 32-byte digest."""
        ...


class SignatureVerifier(Protocol):
    """Recovers the address that made a signature."""

    def recover_signer(self, digest: Hash32, signature: bytes) -> Address:
        """Return the signer. Raises node.primitives.secp256k1.SignatureError."""
        ...


class Secp256k1Verifier:
    """Recovers the signer of a secp256k1 signature.

    Pass the expected signer as `expected_signer` to speed up the check of that signer's
    signatures.
    """

    def __init__(self, expected_signer: Address | None = None) -> None:
        self._expected_signer = expected_signer

    def recover_signer(self, digest: Hash32, signature: bytes) -> Address:
        """Return the address that signed `digest`. Raises SignatureError."""
        return recover_signer_address(digest, signature, self._expected_signer)


def signer_from_private_key(secret: bytes) -> Signer:
    """Return a secp256k1 signer for `secret`. Raises ValueError for an invalid key."""
    return PrivateKey(secret)


MAX_COMMIT_SEALS = 256
MAX_CERTIFICATE_BYTES = 128 + 67 * MAX_COMMIT_SEALS


class CertificateError(ValueError):
    """The certificate does not prove that the block is final."""


@dataclass(frozen=True, slots=True)
class CommitCertificate:
    """The commit certificate, which proves that a block is final.

    It contains the height, the consensus round, the block hash and the COMMIT
    signatures (`seals`) of at least a quorum of validators. Two certificates for the
    same height may differ in round and signers, but not in block hash. A block can be
    verified from its header, its certificate and the validator set at that height.
    """

    height: int
    round: int
    digest: Hash32
    seals: tuple[Signature, ...]

    def encode(self) -> bytes:
        """Return the RLP of [height, round, digest, [seal, ...]]."""
        return rlp.encode(
            [
                rlp.from_int(self.height),
                rlp.from_int(self.round),
                self.digest,
                list(self.seals),
            ]
        )

    @classmethod
    def decode(cls, data: bytes) -> CommitCertificate:
        """Decode a certificate without verifying its signatures. Raises RlpError."""
        if len(data) > MAX_CERTIFICATE_BYTES:
            raise rlp.RlpError(f"longer than {MAX_CERTIFICATE_BYTES} bytes")
        height, round_, digest, seals = rlp.require_list(rlp.decode(data), 4)
        raw_seals = rlp.require_list(seals)
        if len(raw_seals) > MAX_COMMIT_SEALS:
            raise rlp.RlpError(f"more than {MAX_COMMIT_SEALS} seals")
        return cls(
            rlp.to_int(height, 8),
            rlp.to_int(round_, 8),
            hash32_from_bytes(rlp.require_bytes(digest, 32)),
            tuple(Signature(rlp.require_bytes(raw, 65)) for raw in raw_seals),
        )


def commit_payload(height: int, round_: int, digest: Hash32) -> bytes:
    """Return the RLP payload that a validator signs in a COMMIT message."""
    return rlp.encode([rlp.from_int(height), rlp.from_int(round_), digest])


def recover_signers(
    certificate: CommitCertificate, domain: SigningDomain, verifier: SignatureVerifier
) -> list[Address]:
    """Return the address behind each signature in the certificate, in order. Raises
    CertificateError.
    """
    payload = commit_payload(certificate.height, certificate.round, certificate.digest)
    signed_hash = domain.hash_to_sign(MessageCode.COMMIT, payload)
    try:
        return [
            verifier.recover_signer(signed_hash, seal) for seal in certificate.seals
        ]
    except SignatureError as error:
        raise CertificateError(f"a seal is not a valid signature: {error}") from error


def validate_certificate(
    certificate: CommitCertificate,
    validators: ValidatorSet,
    domain: SigningDomain,
    verifier: SignatureVerifier,
) -> list[Address]:
    """Return the certificate's signers if they are a quorum of `validators`.

    Raises CertificateError otherwise.
    """
    if len(certificate.seals) > len(validators):
        raise CertificateError("more seals than validators")
    signers = recover_signers(certificate, domain, verifier)
    if len(set(signers)) != len(signers):
        raise CertificateError("a validator sealed twice")
    non_validators = _non_validator_signers(signers, validators)
    if non_validators:
        raise CertificateError(
            f"sealed by 0x{non_validators[0].hex()}, not a validator"
        )
    if len(signers) < validators.quorum:
        raise CertificateError(
            f"no quorum: only {len(signers)} seals for {len(validators)} validators"
        )
    return signers


def _non_validator_signers(
    signers: Iterable[Address], validators: ValidatorSet
) -> list[Address]:
    return [signer for signer in signers if signer not in validators]


CHAIN_RESTART_HASH_DOMAIN = b"chandlery/continued/1"
MIN_VALIDATORS_SLOT = 65
"""The validator contract's storage slot for the minimum number of validators. A restart
of the chain after a loss of validator keys resets this minimum to 1.
"""
CHAIN_RESTART_HASH_SLOT = int.from_bytes(keccak256(CHAIN_RESTART_HASH_DOMAIN), "big")
"""The validator contract's storage slot for the hash of the latest
`ChainRestartRecord`. A `ChainRestartRecord` records a restart of the chain after a loss
of validator keys.
"""


@dataclass(frozen=True, slots=True)
class ChainRestartRecord:
    """A record with which the remaining validators restart a halted chain.

    It is needed when so many validator keys are permanently lost that no quorum is
    left. Each remaining validator writes the same record into its genesis file, and the
    operators compare the record's hash. Only these validators sign the next block. That
    block starts by writing the new validator set and the record's hash into the
    validator contract. A node without the record rejects the block.

        "config": {"continued": [{"block": 7, "hash": "0x...", "validators": ["0x..."],
                                  "lost": ["0x..."], "storage": {"0x0": "0x2", ...}}]}

    `validator_contract_storage` is derived from the other fields, and is included for
    the Rust executor to read (`continuation.rs`). `genesis_hash` binds the record to
    its chain.
    """

    genesis_hash: Hash32
    height: int
    """The number of the last block before the chain is restarted with fewer validators.
    """
    parent: Hash32
    """The hash of the block at `height`."""
    validators: ValidatorSet
    lost: tuple[Address, ...]

    @property
    def digest(self) -> Hash32:
        """The hash of this record. The operators of the remaining validators compare it
        to confirm that they all have the same record.
        """
        block = [self.genesis_hash, rlp.from_int(self.height), self.parent]
        members = [*self.validators.addresses, b"", *self.lost]
        return keccak256(rlp.encode([CHAIN_RESTART_HASH_DOMAIN, *block, *members]))

    @property
    def validator_contract_storage(self) -> dict[int, int]:
        """The validator contract's storage slots and values that install the remaining
        validators. The first block after the chain's restart writes these values.
        """
        members = [
            int.from_bytes(member, "big") for member in self.validators.addresses
        ]
        slot_values = [len(members), *members, *(0 for _ in self.lost)]
        record_hash = int.from_bytes(self.digest, "big")
        return {
            **dict(enumerate(slot_values)),
            MIN_VALIDATORS_SLOT: 1,
            CHAIN_RESTART_HASH_SLOT: record_hash,
        }

    def to_json(self) -> dict[str, Any]:
        """Return the record as it appears in the genesis file."""
        return {
            "block": self.height,
            "hash": f"0x{self.parent.hex()}",
            "validators": [f"0x{member.hex()}" for member in self.validators.addresses],
            "lost": [f"0x{member.hex()}" for member in self.lost],
            "storage": {
                hex(slot): hex(word)
                for slot, word in self.validator_contract_storage.items()
            },
        }


def reconstruct_chain_restart(
    genesis_hash: Hash32, block: Header, members: ValidatorSet, left: ValidatorSet
) -> ChainRestartRecord | None:
    """Reconstruct the record of a chain restart that happened after `block`.

    A chain is restarted when too many validators have lost their keys. `members` is the
    validator set before the restart, and `left` is the set after it. Return None unless
    all of these conditions hold:

    - The hash of `members` matches the block's header.
    - `left` is a subset of `members`.
    - `left` is smaller than a quorum of `members`.

    The shop's web page implements the same rule in
    storefront/pages/static/chain/finality.js.
    """
    lost = tuple(member for member in members.addresses if member not in left)
    is_valid_split = (
        len(left) + len(lost) == len(members) and len(left) < members.quorum
    )
    if block.extra_data != members.digest or not is_valid_split:
        return None
    return ChainRestartRecord(genesis_hash, block.number, block.digest, left, lost)


def validators_after_chain_restart(
    continued: Sequence[ChainRestartRecord], height: int, digest: Hash32
) -> ValidatorSet | None:
    """Return the validators that restarted the chain after the given block, or None if
    there was no restart at that block.

    `continued` lists the chain's restarts. `height` and `digest` are the block's number
    and hash.
    """
    for restart in continued:
        if (restart.height, restart.parent) == (height, digest):
            return restart.validators
    return None


def find_validators_for_block(
    continued: Sequence[ChainRestartRecord],
    above: int,
    number: int,
    signers: ValidatorSet,
) -> ValidatorSet:
    """Return the validator set that signs block `number`, taking chain restarts into
    account.

    `above` is the number of an earlier block, and `signers` is the validator set after
    that block. `continued` lists the chain's restarts. If a restart lies between the
    two blocks, return the validators of the last such restart. Otherwise return
    `signers`.
    """
    for restart in continued:
        if above <= restart.height < number:
            signers = restart.validators
    return signers
