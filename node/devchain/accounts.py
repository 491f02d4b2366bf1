"""The ten funded accounts of every dev chain, derived from the well-known test
mnemonic.

Sources: BIP-39 (seed), BIP-32 (derivation), BIP-44 (m/44'/60'/0'/0/n).
"""

import hashlib
import hmac
import re
import unicodedata
from dataclasses import dataclass

from chandlery.common.ethereum import secp256k1
from chandlery.node.primitives.secp256k1 import CURVE_ORDER, PrivateKey
from chandlery.node.primitives.types import Address

DEFAULT_MNEMONIC = "test test test test test test test test test test test junk"
DEFAULT_BALANCE_WEI = 10_000 * 10**18
DEFAULT_ACCOUNT_COUNT = 10
SEED_PBKDF2_ROUNDS = 2_048
HARDENED_INDEX_OFFSET = 1 << 31
DEFAULT_DERIVATION_PATH = (
    HARDENED_INDEX_OFFSET + 44,
    HARDENED_INDEX_OFFSET + 60,
    HARDENED_INDEX_OFFSET,
    0,
)


@dataclass(frozen=True, slots=True, repr=False)
class _ExtendedKey:
    secret: bytes
    chain_code: bytes

    def child(self, index: int) -> "_ExtendedKey":
        """Derive the child private key at `index` (CKDpriv in BIP-32)."""
        is_hardened = index >= HARDENED_INDEX_OFFSET
        if is_hardened:
            data = b"\0" + self.secret
        else:
            data = secp256k1.public_key(self.secret, compressed=True)
        digest = hmac.digest(self.chain_code, data + index.to_bytes(4, "big"), "sha512")
        number = int.from_bytes(digest[:32], "big") + int.from_bytes(self.secret, "big")
        return _ExtendedKey((number % CURVE_ORDER).to_bytes(32, "big"), digest[32:])


def derive_accounts(
    mnemonic: str = DEFAULT_MNEMONIC,
    count: int = DEFAULT_ACCOUNT_COUNT,
    path: tuple[int, ...] = DEFAULT_DERIVATION_PATH,
) -> list[PrivateKey]:
    """Return the first `count` keys of a mnemonic, as wallets derive them."""
    mnemonic_bytes = unicodedata.normalize("NFKD", mnemonic).encode()
    seed = hashlib.pbkdf2_hmac(
        "sha512", mnemonic_bytes, b"mnemonic", SEED_PBKDF2_ROUNDS
    )
    master = hmac.digest(b"Bitcoin seed", seed, "sha512")
    node = _ExtendedKey(master[:32], master[32:])
    for index in path:
        node = node.child(index)
    return [PrivateKey(node.child(index).secret) for index in range(count)]


def parse_derivation_path(text: str) -> tuple[int, ...]:
    """Parse a derivation path without the account index, such as m/44'/60'/0'/0.

    An empty string selects that default path. Raises ValueError.
    """
    if not text:
        return DEFAULT_DERIVATION_PATH
    root, *parts = text.strip().removesuffix("{}").rstrip("/").split("/")
    matches = [re.fullmatch(r"([0-9]{1,10})(['hH]?)", part) for part in parts]
    steps = [
        (int(m[1]), bool(m[2]))
        for m in matches
        if m and int(m[1]) < HARDENED_INDEX_OFFSET
    ]
    if root != "m" or len(steps) != len(parts):
        raise ValueError("a derivation path has the form m/44'/60'/0'/0")
    return tuple(
        index + HARDENED_INDEX_OFFSET * is_hardened for index, is_hardened in steps
    )


def initial_balances(
    keys: list[PrivateKey], wei: int = DEFAULT_BALANCE_WEI
) -> dict[Address, int]:
    """Return a mapping that gives each key's address a balance of `wei`."""
    return {key.address: wei for key in keys}
