"""Typed secp256k1 keys and recoverable signatures.

Signing is deterministic (RFC 6979) and produces a low s value. `recover_signer_address`
rejects high s values, so signatures are not malleable. If the native executor's package
is installed, it speeds up recovery for addresses that sign repeatedly.
"""

import secrets

from chandlery.common.ethereum import secp256k1
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Address, Hash32, Signature

try:
    from chandlery_native import recover_signer
except ImportError:

    def recover_signer(digest: bytes, signature: bytes, likely: bytes) -> bytes | None:
        return None


CURVE_ORDER = secp256k1.CURVE_ORDER
HALF_CURVE_ORDER = CURVE_ORDER // 2


class SignatureError(ValueError):
    """The signature is malformed, or no public key can be recovered from it."""


class PrivateKey:
    """A secp256k1 private key. Its repr never shows the secret."""

    def __init__(self, secret: bytes) -> None:
        """Wrap a 32-byte secret. Raises ValueError if it is not a valid key."""
        self.address = public_key_address(secp256k1.public_key(secret))
        self.secret = secret

    @classmethod
    def generate(cls) -> PrivateKey:
        """Return a new key from the operating system's random number generator."""
        while True:
            secret = secrets.token_bytes(32)
            if 0 < int.from_bytes(secret, "big") < CURVE_ORDER:
                return cls(secret)

    def sign(self, digest: Hash32) -> Signature:
        """Sign a 32-byte digest."""
        return Signature(secp256k1.sign(digest, self.secret))

    def __repr__(self) -> str:
        return f"PrivateKey(address=0x{self.address.hex()})"


def public_key_address(point: bytes) -> Address:
    """Return the address of an uncompressed public key."""
    return Address(keccak256(point[1:])[12:])


def recover_signer_address(
    digest: Hash32, signature: bytes, likely: Address | None = None
) -> Address:
    """Return the address that signed `digest`. Raises SignatureError.

    The optional argument `likely` is a guess at the signer's address. A correct guess
    makes recovery faster.
    """
    if likely is not None and (signer := recover_signer(digest, signature, likely)):
        return Address(signer)
    if len(signature) != 65 or signature[64] > 1:
        raise SignatureError("a signature is 65 bytes and ends with 0 or 1")
    if int.from_bytes(signature[32:64], "big") > HALF_CURVE_ORDER:
        raise SignatureError("s is in the upper half")
    try:
        return public_key_address(secp256k1.recover_public_key(digest, signature))
    except ValueError as error:
        raise SignatureError(str(error)) from error
