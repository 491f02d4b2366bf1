"""Verifies and strips the blob sidecar of an EIP-4844 transaction.

A block contains only the blobs' versioned hashes. With each blob, the sender submits
the KZG commitment from which that hash is derived, and either one proof or a proof for
each of the blob's 128 cells (EIP-7594). They are verified with ckzg, the library that
eth-account uses to create them.
"""

import hashlib
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any, NamedTuple

from chandlery.common.ethereum import rlp
from chandlery.common.install_info import pip_install_hint
from chandlery.node.chain.transaction import (
    BLOB_TX_TYPE,
    FIELD_COUNTS_BY_TYPE,
    decode_transaction,
)
from chandlery.node.execution.executor import ErrorKind, TxError
from chandlery.node.execution.validation import BLOB_HASH_VERSION
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Hash32
from chandlery.node.rpc.call_arguments import BLOB_HASHES_FIELD
from chandlery.node.rpc.errors import invalid_params
from chandlery.node.rpc.params import parse_hex_bytes

BLOB_BYTES = 131_072
KZG_POINT_BYTES = 48
CELLS_PER_BLOB = 128
MAX_BLOBS_PER_REQUEST = 32
"""Maximum number of blobs in one JSON-RPC request.

The limit is higher than the number of blobs that fit in a block. It serves to reject
oversized requests before their proofs are verified, which is slow.
"""
BLOB_TRANSACTION_TYPE_PREFIX = bytes((BLOB_TX_TYPE,))
SIDECAR_FIELD_COUNT = 3
SIDECAR_VERSION = b"\x01"
"""The sidecar version byte, which marks blobs with cell proofs (EIP-7594)."""
MIN_RLP_LIST_PREFIX = 0xC0
"""An RLP item is a list if its first byte is at least this value."""


class BlobVerificationError(ValueError):
    """The blobs do not match their transaction, or cannot be verified."""


def has_blobs(raw: bytes) -> bool:
    """Return whether `raw` is a blob transaction (type 3)."""
    return raw.startswith(BLOB_TRANSACTION_TYPE_PREFIX)


def verify_and_strip_sidecar(raw: bytes) -> bytes | TxError:
    """Verify a submitted blob transaction, and return it without its sidecar.

    The first call takes seconds, because ckzg loads its trusted setup.
    """
    try:
        signed_tx, *fields = rlp.split_list(raw[1:], FIELD_COUNTS_BY_TYPE[BLOB_TX_TYPE])
        if signed_tx[0] < MIN_RLP_LIST_PREFIX:
            raise BlobVerificationError("blob transaction without its blobs")
        if len(fields) == SIDECAR_FIELD_COUNT + 1 and fields[0] == SIDECAR_VERSION:
            del fields[0]
        if len(fields) != SIDECAR_FIELD_COUNT:
            raise rlp.RlpError("expected blobs, commitments and proofs")
        parts = (rlp.require_list(rlp.decode(field)) for field in fields)
        sidecar = Sidecar(*(list(map(rlp.require_bytes, items)) for items in parts))
        sidecar.verify_against_hashes(
            decode_transaction(BLOB_TRANSACTION_TYPE_PREFIX + signed_tx).blob_hashes
        )
    except rlp.RlpError as error:
        return TxError(keccak256(raw), ErrorKind.MALFORMED, f"not decodable: {error}")
    except BlobVerificationError as error:
        return TxError(keccak256(raw), ErrorKind.INVALID_BLOBS, str(error))
    return BLOB_TRANSACTION_TYPE_PREFIX + signed_tx


class Sidecar(NamedTuple):
    """Blobs with their commitments and proofs, in the same order."""

    blobs: Sequence[bytes]
    commitments: Sequence[bytes]
    proofs: Sequence[bytes]

    @classmethod
    def from_request(cls, request: Mapping[str, Any]) -> Sidecar:
        """Parse the sidecar of an `eth_sendTransaction` request. Raises RpcError.

        Commitments and proofs are computed if the request omits them, as viem does.
        """
        blobs, commitments, proofs = (
            _parse_hex_bytes_list(request, name)
            for name in ("blobs", "commitments", "proofs")
        )
        proofs = proofs or _parse_hex_bytes_list(request, "cellProofs")
        try:
            if not commitments and not proofs:
                sidecar = cls.from_blobs(blobs)
            else:
                sidecar = cls(blobs, commitments, proofs)
                sidecar.verify_against_hashes(sidecar.versioned_hashes)
        except BlobVerificationError as error:
            raise invalid_params(str(error)) from None
        listed_hashes = _parse_hex_bytes_list(request, BLOB_HASHES_FIELD)
        if listed_hashes and listed_hashes != list(sidecar.versioned_hashes):
            raise invalid_params("blobVersionedHashes do not match the blobs")
        return sidecar

    @classmethod
    def from_blobs(cls, blobs: Sequence[bytes]) -> Sidecar:
        """Compute the commitments and proofs of `blobs`.

        Raises BlobVerificationError.
        """
        _check_sidecar_part_sizes("blob", blobs, BLOB_BYTES)
        ckzg, setup = _load_kzg()
        try:
            commitments = [ckzg.blob_to_kzg_commitment(blob, setup) for blob in blobs]
            pairs = zip(blobs, commitments, strict=True)
            proofs = [ckzg.compute_blob_kzg_proof(*pair, setup) for pair in pairs]
        except (ValueError, RuntimeError) as error:
            raise BlobVerificationError(f"invalid blob: {error}") from None
        return cls(blobs, commitments, proofs)

    @property
    def versioned_hashes(self) -> tuple[Hash32, ...]:
        """The versioned hashes by which a transaction refers to the blobs."""
        return tuple(
            Hash32(
                bytes((BLOB_HASH_VERSION,)) + hashlib.sha256(commitment).digest()[1:]
            )
            for commitment in self.commitments
        )

    def verify_against_hashes(self, hashes: Sequence[Hash32]) -> None:
        """Raise BlobVerificationError unless the sidecar is valid and matches
        `hashes`.
        """
        count = len(self.blobs)
        if not count == len(self.commitments) == len(hashes):
            raise BlobVerificationError(
                f"{count} blobs and {len(self.commitments)} commitments for "
                f"{len(hashes)} blob hashes"
            )
        if len(self.proofs) not in (count, CELLS_PER_BLOB * count):
            raise BlobVerificationError(f"{len(self.proofs)} proofs for {count} blobs")
        if self.versioned_hashes != tuple(hashes):
            raise BlobVerificationError("a blob hash does not match its commitment")
        _check_sidecar_part_sizes("blob", self.blobs, BLOB_BYTES)
        _check_sidecar_part_sizes("commitment", self.commitments, KZG_POINT_BYTES)
        _check_sidecar_part_sizes("proof", self.proofs, KZG_POINT_BYTES)
        if not self._has_valid_proofs():
            raise BlobVerificationError(
                "invalid KZG proof: a blob does not match its commitment"
            )

    def _has_valid_proofs(self) -> bool:
        ckzg, setup = _load_kzg()
        blobs, commitments, proofs = self
        try:
            if len(proofs) == len(blobs):
                joined = (b"".join(items) for items in (blobs, commitments, proofs))
                return bool(ckzg.verify_blob_kzg_proof_batch(*joined, setup))
            cells = [cell for blob in blobs for cell in ckzg.compute_cells(blob, setup)]
            cell_commitments = [c for c in commitments for _ in range(CELLS_PER_BLOB)]
            cell_indexes = list(range(CELLS_PER_BLOB)) * len(blobs)
            return bool(
                ckzg.verify_cell_kzg_proof_batch(
                    cell_commitments, cell_indexes, cells, proofs, setup
                )
            )
        except (ValueError, RuntimeError) as error:
            raise BlobVerificationError(f"invalid KZG proof: {error}") from None

    def network_encoding(self, signed: bytes) -> bytes:
        """Return the network encoding of a signed transaction with this sidecar."""
        lists = (rlp.encode(list(items)) for items in self)
        version = () if len(self.proofs) == len(self.blobs) else (SIDECAR_VERSION,)
        return BLOB_TRANSACTION_TYPE_PREFIX + rlp.encode_list(
            (signed[1:], *version, *lists)
        )


def _parse_hex_bytes_list(request: Mapping[str, Any], name: str) -> list[bytes]:
    values = request.get(name) or []
    if not isinstance(values, list):
        raise invalid_params(f"invalid {name}: expected a list")
    return [parse_hex_bytes(value, name) for value in values]


def _check_sidecar_part_sizes(label: str, parts: Sequence[bytes], size: int) -> None:
    if len(parts) > MAX_BLOBS_PER_REQUEST * CELLS_PER_BLOB or (
        label == "blob" and len(parts) > MAX_BLOBS_PER_REQUEST
    ):
        raise BlobVerificationError(
            f"{len(parts)} {label}s: at most {MAX_BLOBS_PER_REQUEST} blobs are accepted"
        )
    for index, part in enumerate(parts):
        if len(part) != size:
            raise BlobVerificationError(
                f"{label} {index} has {len(part)} bytes, not {size}"
            )


@cache
def _load_kzg() -> tuple[Any, Any]:
    """Return the ckzg module and the trusted setup that eth-account ships."""
    try:
        import ckzg
        from eth_account.typed_transactions.base import TRUSTED_SETUP
    except ImportError as error:
        raise BlobVerificationError(
            f"blobs cannot be checked without ckzg ({error}): "
            f"{pip_install_hint('ckzg')}"
        ) from None
    return ckzg, ckzg.load_trusted_setup(TRUSTED_SETUP, 0)
