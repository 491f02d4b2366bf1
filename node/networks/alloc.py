"""Reads a new network's initial state from the files of other tools.

The file may be a genesis of geth, Besu or chandlery, its bare `alloc` object, or a
state dump of the dev chain or anvil. Only the accounts are used.
"""

import gzip
import io
import re
import zlib
from dataclasses import replace
from pathlib import Path
from typing import Any

from chandlery.common.documents import (
    UnreadableInputError,
    decode_text,
    parse_json,
    read_bytes,
)
from chandlery.node.chain.changes import SETTINGS_CONTRACT_ADDRESS
from chandlery.node.chain.contracts import (
    VALIDATOR_CONTRACT_ADDRESS,
    predeploys,
    settings_contract_code,
    validator_contract_code,
)
from chandlery.node.chain.genesis import (
    MAX_GENESIS_FILE_BYTES,
    GenesisAccount,
    parse_alloc,
)
from chandlery.node.primitives.types import Address, hex_data

GZIP_MAGIC = b"\x1f\x8b"
MAX_NONCE = 2**64 - 1
_ANVIL_STATE_DUMP_PATTERN = re.compile(r'\s*"?0x(1f8b[0-9a-f]*)"?\s*')
"""The result of `anvil_dumpState`: a gzipped dump in hex."""
_DELEGATION_CODE_PATTERN = re.compile(b"\xef\x01\x00.{20}", re.DOTALL)


def read_alloc(path: Path) -> dict[Address, GenesisAccount]:
    """Return a file's accounts, except for empty ones and the system contracts, whose
    storage describes the chain that the file came from. Raises UnreadableInputError.
    """
    document = parse_json(_decompressed_text(path), str(path))
    system_codes = {entry.address: entry.code for entry in predeploys()}
    system_codes |= {
        VALIDATOR_CONTRACT_ADDRESS: validator_contract_code(),
        SETTINGS_CONTRACT_ADDRESS: settings_contract_code(),
    }
    try:
        table = {
            address: _normalize_account(row)
            for address, row in _extract_accounts(document).items()
        }
        accounts = parse_alloc(table)
        for address, account in accounts.items():
            _validate_account(
                f"alloc.{hex_data(address)}", account, system_codes.get(address)
            )
    except ValueError as error:
        raise UnreadableInputError(f"{path}: {error}") from None
    return {
        address: replace(
            account, storage={k: v for k, v in account.storage.items() if v}
        )
        for address, account in accounts.items()
        if address not in system_codes and not _is_empty_account(account)
    }


def _decompressed_text(path: Path) -> str:
    data = read_bytes(path, MAX_GENESIS_FILE_BYTES)
    hex_match = None
    if not data.startswith(GZIP_MAGIC):
        text = decode_text(data, str(path))
        if not (hex_match := _ANVIL_STATE_DUMP_PATTERN.fullmatch(text)):
            return text
    try:
        compressed = bytes.fromhex(hex_match[1]) if hex_match else data
        with gzip.open(io.BytesIO(compressed)) as file:
            data = file.read(MAX_GENESIS_FILE_BYTES + 1)
    except (OSError, EOFError, ValueError, zlib.error) as error:
        raise UnreadableInputError(f"{path} cannot be unpacked: {error}") from None
    if len(data) > MAX_GENESIS_FILE_BYTES:
        raise UnreadableInputError(
            f"{path} unpacks to more than {MAX_GENESIS_FILE_BYTES:,} bytes"
        )
    return decode_text(data, str(path))


def _extract_accounts(document: Any) -> dict[str, Any]:
    # Besu's `operator generate-blockchain-config` reads its genesis from `genesis`.
    for key in ("genesis", "alloc", "accounts"):
        if isinstance(document, dict):
            document = document.get(key, document)
    if not isinstance(document, dict) or "config" in document:
        raise ValueError("expected an object `alloc` that maps addresses to accounts")
    return document


def _normalize_account(account: Any) -> Any:
    """Drop an account's blank fields, and mark its storage as hex. geth reads slots and
    their values as hex even without 0x.
    """
    if not isinstance(account, dict):
        return account
    set_fields = {
        key: value for key, value in account.items() if value not in (None, "")
    }
    if isinstance(storage := set_fields.get("storage"), dict):
        set_fields["storage"] = {
            _normalize_hex_word(k): _normalize_hex_word(v) for k, v in storage.items()
        }
    return set_fields


def _normalize_hex_word(word: Any) -> Any:
    if not isinstance(word, str):
        return word
    return "0x" + (word.strip().lower().removeprefix("0x") or "0")


def _is_empty_account(account: GenesisAccount) -> bool:
    """Return whether the EVM treats the account as absent (EIP-161)."""
    return not (account.balance or account.nonce or account.code)


def _validate_account(
    key: str, account: GenesisAccount, system_code: bytes | None
) -> None:
    if system_code is not None and account.code not in (b"", system_code):
        raise ValueError(f"{key}.code: a system contract has this address")
    if account.nonce > MAX_NONCE:
        raise ValueError(f"{key}.nonce: expected a number below 2^64")
    if account.code.startswith(b"\xef") and not _DELEGATION_CODE_PATTERN.fullmatch(
        account.code
    ):
        raise ValueError(f"{key}.code: code must not start with 0xef (EIP-3541)")
    if _is_empty_account(account) and any(account.storage.values()):
        raise ValueError(f"{key}.storage: the account needs code, a nonce or a balance")
