"""The derivation path and the balances of a dev chain's funded accounts."""

import re

from chandlery.node.networks.mnemonic import DERIVATION_PATH, HARDENED_INDEX_OFFSET
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.primitives.types import Address

DEFAULT_BALANCE_WEI = 10_000 * 10**18


def parse_derivation_path(text: str) -> tuple[int, ...]:
    """Parse a derivation path without the account index, such as m/44'/60'/0'/0.

    An empty string selects that default path. Raises ValueError.
    """
    if not text:
        return DERIVATION_PATH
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
