"""Fast simulated signatures, and the names of hosts.

A signature is a keyed hash that takes about a microsecond to check. Hosts are named A,
B, C, ... in order of address. A second host with A's key (a twin) is named A2.
"""

from functools import lru_cache
from hashlib import blake2b

from chandlery.node.primitives.secp256k1 import SignatureError
from chandlery.node.primitives.types import Address, Hash32, Signature

HOST_NAMES = "ABCDEFGHIJKLMNOPQRSTUV"
FOLLOWER_HOST_NAMES = ("X", "Y")
"""The names of hosts that never become validators."""
KEY_FOR_SIMULATED_SIGNATURES = b"simulated signatures"


def host_signer_address(name: str) -> Address:
    """Return a host's validator address. Hosts "A" and "A2" share one key, so they have
    the same address.
    """
    return Address(bytes([0xA0 + ord(name[0]) - ord("A")]) * 20)


NAMES_BY_ADDRESS: dict[Address, str] = {
    host_signer_address(name): name for name in (*HOST_NAMES, *FOLLOWER_HOST_NAMES)
}


def host_name(address: Address) -> str:
    """Return the name of the host with this address, or "?" if there is none."""
    return NAMES_BY_ADDRESS.get(address, "?")


# Cached, because every receiving host verifies the same signature.
@lru_cache(maxsize=1024)
def _keyed_hash(address: Address, digest: Hash32) -> bytes:
    return blake2b(
        address + digest, key=KEY_FOR_SIMULATED_SIGNATURES, digest_size=44
    ).digest()


class SimulatedSigner:
    """A `node.chain.validators.Signer` that signs with a keyed hash."""

    def __init__(self, name: str) -> None:
        self.address = host_signer_address(name)

    def sign(self, digest: Hash32) -> Signature:
        """Return a 65-byte signature: the address, the keyed hash and a zero byte."""
        return Signature(self.address + _keyed_hash(self.address, digest) + b"\0")


class SimulatedVerifier:
    """A `node.chain.validators.SignatureVerifier` for the signatures of
    SimulatedSigner.
    """

    def recover_signer(self, digest: Hash32, signature: bytes) -> Address:
        """Return the address that signed `digest`. Raises SignatureError.

        As with ECDSA, a signature of another digest yields an unrelated address.
        """
        if signature[64:] != b"\0":
            raise SignatureError("not a signature")
        author = Address(bytes(signature[:20]))
        if signature[20:64] != _keyed_hash(author, digest):
            return Address(blake2b(digest + signature, digest_size=20).digest())
        return author
