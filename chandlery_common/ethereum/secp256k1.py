"""Recoverable ECDSA signatures on secp256k1, using libsecp256k1.

    signature = sign(digest, secret)  # 65 bytes: r, s, recovery id
    assert recover_public_key(digest, signature) == public_key(secret)

Signing is deterministic (RFC 6979) and produces low-s signatures. The C interface is
called directly, because it is more stable than the Python packages that wrap it. The
library comes from btclib-secp256k1.

Source: secp256k1.h and secp256k1_recovery.h of bitcoin-core/secp256k1.
"""

from btclib_secp256k1 import ffi, lib
from btclib_secp256k1.context import ctx as _context

CURVE_ORDER = 0xFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFEBAAEDCE6AF48A03BBFD25E8CD0364141
_FORMAT_FLAG_BY_KEY_LENGTH = {33: 0x102, 65: 0x002}
"""Maps the length of a serialized public key to the library's flag for that format
(SECP256K1_EC_COMPRESSED or SECP256K1_EC_UNCOMPRESSED).
"""
_PUBLIC_KEY_CTYPE = ffi.typeof("secp256k1_pubkey *")
_SIGNATURE_CTYPE = ffi.typeof("secp256k1_ecdsa_recoverable_signature *")
_BYTE_ARRAY_CTYPE = ffi.typeof("unsigned char[]")


def public_key(secret: bytes, compressed: bool = False) -> bytes:
    """Return the public key of `secret`: 65 bytes, or 33 if compressed.

    Raises ValueError if `secret` is not a valid private key.
    """
    point = ffi.new(_PUBLIC_KEY_CTYPE)
    _check_length(secret, 32, "a private key")
    if not lib.secp256k1_ec_pubkey_create(_context, point, secret):
        raise ValueError(
            "a private key must be greater than 0 and less than the curve order"
        )
    return _serialize_public_key(point, 33 if compressed else 65)


def sign(digest: bytes, secret: bytes) -> bytes:
    """Sign a 32-byte digest. Raises ValueError for an invalid digest or key."""
    _check_length(digest, 32, "a digest")
    _check_length(secret, 32, "a private key")
    signature_buffer = ffi.new(_SIGNATURE_CTYPE)
    if not lib.secp256k1_ecdsa_sign_recoverable(
        _context, signature_buffer, digest, secret, ffi.NULL, ffi.NULL
    ):
        raise ValueError(
            "a private key must be greater than 0 and less than the curve order"
        )
    signature = ffi.new(_BYTE_ARRAY_CTYPE, 65)
    recovery_id = ffi.new("int *")
    lib.secp256k1_ecdsa_recoverable_signature_serialize_compact(
        _context, signature, recovery_id, signature_buffer
    )
    signature[64] = recovery_id[0]
    return bytes(ffi.buffer(signature))


def recover_public_key(digest: bytes, signature: bytes) -> bytes:
    """Return the signer's 65-byte public key, or raise ValueError if there is none.

    Like the ECRECOVER precompile, this accepts both low-s and high-s signatures.
    """
    _check_length(digest, 32, "a digest")
    _check_length(signature, 65, "a signature")
    signature_buffer = ffi.new(_SIGNATURE_CTYPE)
    point = ffi.new(_PUBLIC_KEY_CTYPE)
    if (
        signature[64] > 3
        or not lib.secp256k1_ecdsa_recoverable_signature_parse_compact(
            _context, signature_buffer, signature, signature[64]
        )
        or not lib.secp256k1_ecdsa_recover(_context, point, signature_buffer, digest)
    ):
        raise ValueError("no public key can be recovered from the signature")
    return _serialize_public_key(point, 65)


def _serialize_public_key(point: object, length: int) -> bytes:
    output = ffi.new(_BYTE_ARRAY_CTYPE, length)
    size = ffi.new("size_t *", length)
    lib.secp256k1_ec_pubkey_serialize(
        _context, output, size, point, _FORMAT_FLAG_BY_KEY_LENGTH[length]
    )
    return bytes(ffi.buffer(output))


def _check_length(value: bytes, length: int, name: str) -> None:
    """Raise ValueError unless `value` has exactly `length` bytes. libsecp256k1 does not
    check the lengths of its input buffers.
    """
    if len(value) != length:
        raise ValueError(f"{name} must be {length} bytes long")
