"""Keccak-256 as used by Ethereum, which differs from SHA3-256 in its padding.

If the optional Rust extension `chandlery_native` is installed, its implementation is
used instead of pycryptodome's. It is ten times faster, which matters because every
consensus message and transaction is hashed.
"""

from collections.abc import Callable

try:
    from chandlery_native import keccak256 as _keccak
except ImportError:
    from Crypto.Hash import keccak

    def _keccak(data: bytes) -> bytes:
        return bytes(keccak.new(data=data, digest_bits=256).digest())


keccak256: Callable[[bytes], bytes] = _keccak
"""Return the 32-byte Keccak-256 hash of the given bytes."""
