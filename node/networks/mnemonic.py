"""Reads a mnemonic, and derives its accounts as wallets do.

Sources: BIP-39 (seed), BIP-32 (derivation), BIP-44 (m/44'/60'/0'/0/n).
"""

import hashlib
import hmac
import unicodedata
from dataclasses import dataclass

from chandlery.common.commands import CommandError
from chandlery.common.ethereum import secp256k1
from chandlery.node.primitives.secp256k1 import CURVE_ORDER, PrivateKey

DEFAULT_MNEMONIC = "test test test test test test test test test test test junk"
MNEMONIC_WORD_COUNTS = (12, 15, 18, 21, 24)
DEFAULT_ACCOUNT_COUNT = 10
SEED_PBKDF2_ROUNDS = 2_048
HARDENED_INDEX_OFFSET = 1 << 31
DERIVATION_PATH = (
    HARDENED_INDEX_OFFSET + 44,
    HARDENED_INDEX_OFFSET + 60,
    HARDENED_INDEX_OFFSET,
    0,
)


@dataclass(frozen=True, slots=True, repr=False)
class _ExtendedKey:
    secret: bytes
    chain_code: bytes

    def child(self, index: int) -> _ExtendedKey:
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
    path: tuple[int, ...] = DERIVATION_PATH,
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


def normalize_mnemonic(text: str | None, source: str = "--mnemonic") -> str | None:
    """Normalise the whitespace in a mnemonic, as wallets do.

    Raises CommandError for a misspelt word, which would otherwise silently derive
    different accounts. The error gives only the word's position, because the words are
    secret.
    """
    words = (text or "").split()
    if len(words) in MNEMONIC_WORD_COUNTS:
        from eth_account.hdaccount.mnemonic import Mnemonic
        from eth_account.types import Language

        wordlist = Mnemonic(Language.ENGLISH).wordlist
        unknown_positions = [
            position for position, word in enumerate(words, 1) if word not in wordlist
        ]
        # Report an unknown word only if at least three quarters of the words are in the
        # English word list. Otherwise the mnemonic is probably in another language.
        if unknown_positions and len(unknown_positions) <= len(words) // 4:
            raise CommandError(
                f"{source}: word {unknown_positions[0]} is not in the English BIP-39 "
                "word list"
            )
    return " ".join(words) or None
