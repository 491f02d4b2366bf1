"""The blobs that come along with a transaction (EIP-4844): checked, and taken off.

A block names blobs by their hashes alone. Whoever sends some adds for each a KZG
commitment, whose hash that is, and a proof, or one for each of its 128 cells
(EIP-7594). ckzg checks them, the library that eth-account makes them with.
"""

import hashlib
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any, NamedTuple

from chandlery.common.ethereum import rlp
from chandlery.common.installed import how_to_get
from chandlery.node.chain.transaction import BLOB, FIELD_COUNTS, decode_transaction
from chandlery.node.execution.executor import ErrorKind, TxError
from chandlery.node.execution.validation import BLOB_VERSION
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Hash32
from chandlery.node.rpc.call_arguments import HASHES
from chandlery.node.rpc.errors import invalid_params
from chandlery.node.rpc.params import parse_data

BLOB_BYTES = 131_072
POINT_BYTES = 48
CELLS = 128
MAX_BLOBS = 32
"""More than any block has: nobody need wait for the proofs of more."""
PREFIX = bytes((BLOB,))
PARTS = 3
VERSION = b"\x01"
"""Stands before blobs that have a proof for each cell."""
LIST = 0xC0
"""From here on, a first byte is that of a list."""


class BlobsRefused(ValueError):
    """Blobs do not fit their transaction, or cannot be checked; the text says why."""


def has_blobs(raw: bytes) -> bool:
    """Whether a raw transaction is of the type that has some."""
    return raw.startswith(PREFIX)


def without_blobs(raw: bytes) -> bytes | TxError:
    """A blob transaction as blocks have it, from what its sender gave. Takes seconds
    the first time, when ckzg begins."""
    try:
        signed, *rest = rlp.split_list(raw[1:], FIELD_COUNTS[BLOB])
        if signed[0] < LIST:
            raise BlobsRefused("blob transaction without its blobs")
        if len(rest) == PARTS + 1 and rest[0] == VERSION:
            del rest[0]
        if len(rest) != PARTS:
            raise rlp.RlpError("expected blobs, commitments and proofs")
        parts = (rlp.to_list(rlp.decode(each)) for each in rest)
        sidecar = Sidecar(*(list(map(rlp.to_bytes, each)) for each in parts))
        sidecar.check(decode_transaction(PREFIX + signed).blob_hashes)
    except rlp.RlpError as error:
        return TxError(keccak256(raw), ErrorKind.MALFORMED, f"not decodable: {error}")
    except BlobsRefused as error:
        return TxError(keccak256(raw), ErrorKind.BLOBS, str(error))
    return PREFIX + signed


class Sidecar(NamedTuple):
    """Blobs with their commitments and proofs, in the same order."""

    blobs: Sequence[bytes]
    commitments: Sequence[bytes]
    proofs: Sequence[bytes]

    @classmethod
    def of_request(cls, request: Mapping[str, Any]) -> "Sidecar":
        """What `eth_sendTransaction` is given; commitments and proofs may be left out,
        as viem does. Raises RpcError."""
        blobs, commitments, proofs = (
            _datas(request, name) for name in ("blobs", "commitments", "proofs")
        )
        proofs = proofs or _datas(request, "cellProofs")
        try:
            if not commitments and not proofs:
                sidecar = cls.of_blobs(blobs)
            else:
                sidecar = cls(blobs, commitments, proofs)
                sidecar.check(sidecar.hashes)
        except BlobsRefused as error:
            raise invalid_params(str(error)) from None
        named = _datas(request, HASHES)
        if named and named != list(sidecar.hashes):
            raise invalid_params("blobVersionedHashes are not those of the blobs")
        return sidecar

    @classmethod
    def of_blobs(cls, blobs: Sequence[bytes]) -> "Sidecar":
        """Makes commitments and proofs. Raises BlobsRefused."""
        _check_sizes("blob", blobs, BLOB_BYTES)
        ckzg, setup = _library()
        try:
            commitments = [ckzg.blob_to_kzg_commitment(blob, setup) for blob in blobs]
            pairs = zip(blobs, commitments, strict=True)
            proofs = [ckzg.compute_blob_kzg_proof(*pair, setup) for pair in pairs]
        except (ValueError, RuntimeError) as error:
            raise BlobsRefused(f"invalid blob: {error}") from None
        return cls(blobs, commitments, proofs)

    @property
    def hashes(self) -> tuple[Hash32, ...]:
        """By which a transaction names them."""
        return tuple(
            Hash32(bytes((BLOB_VERSION,)) + hashlib.sha256(each).digest()[1:])
            for each in self.commitments
        )

    def check(self, hashes: Sequence[Hash32]) -> None:
        """Raise BlobsRefused unless these are the blobs of a transaction."""
        count = len(self.blobs)
        if not count == len(self.commitments) == len(hashes):
            raise BlobsRefused(
                f"{count} blobs and {len(self.commitments)} commitments for "
                f"{len(hashes)} blob hashes"
            )
        if len(self.proofs) not in (count, CELLS * count):
            raise BlobsRefused(f"{len(self.proofs)} proofs for {count} blobs")
        if self.hashes != tuple(hashes):
            raise BlobsRefused("a blob hash is not that of its commitment")
        _check_sizes("blob", self.blobs, BLOB_BYTES)
        _check_sizes("commitment", self.commitments, POINT_BYTES)
        _check_sizes("proof", self.proofs, POINT_BYTES)
        if not self._is_proven():
            raise BlobsRefused(
                "invalid KZG proof: a blob is not that of its commitment"
            )

    def _is_proven(self) -> bool:
        ckzg, setup = _library()
        blobs, commitments, proofs = self
        try:
            if len(proofs) == len(blobs):
                joined = (b"".join(each) for each in (blobs, commitments, proofs))
                return bool(ckzg.verify_blob_kzg_proof_batch(*joined, setup))
            cells = [cell for blob in blobs for cell in ckzg.compute_cells(blob, setup)]
            owners = [each for each in commitments for _ in range(CELLS)]
            places = list(range(CELLS)) * len(blobs)
            return bool(
                ckzg.verify_cell_kzg_proof_batch(owners, places, cells, proofs, setup)
            )
        except (ValueError, RuntimeError) as error:
            raise BlobsRefused(f"invalid KZG proof: {error}") from None

    def sent_with(self, signed: bytes) -> bytes:
        """A signed transaction as it is sent, with its blobs."""
        lists = (rlp.encode(list(each)) for each in self)
        version = () if len(self.proofs) == len(self.blobs) else (VERSION,)
        return PREFIX + rlp.encode_list((signed[1:], *version, *lists))


def _datas(request: Mapping[str, Any], name: str) -> list[bytes]:
    given = request.get(name) or []
    if not isinstance(given, list):
        raise invalid_params(f"invalid {name}: expected a list")
    return [parse_data(each, name) for each in given]


def _check_sizes(what: str, parts: Sequence[bytes], size: int) -> None:
    if len(parts) > MAX_BLOBS * CELLS or (what == "blob" and len(parts) > MAX_BLOBS):
        raise BlobsRefused(f"{len(parts)} {what}s: at most {MAX_BLOBS} blobs are taken")
    for at, part in enumerate(parts):
        if len(part) != size:
            raise BlobsRefused(f"{what} {at} has {len(part)} bytes, not {size}")


@cache
def _library() -> tuple[Any, Any]:
    """ckzg and the points of the ceremony, which eth-account has."""
    try:
        import ckzg
        from eth_account.typed_transactions.base import TRUSTED_SETUP
    except ImportError as error:
        raise BlobsRefused(
            f"blobs cannot be checked without ckzg ({error}): {how_to_get('ckzg')}"
        ) from None
    return ckzg, ckzg.load_trusted_setup(TRUSTED_SETUP, 0)
