"""Reads a new network's initial state from the files of other tools.

The file may be a genesis of geth, Besu or chandlery, its bare `alloc` object, or a
state dump of the dev chain or anvil. Only the accounts are used, and `describe_import`
lists everything else.
"""

import gzip
import io
import re
import textwrap
import zlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from difflib import get_close_matches
from functools import lru_cache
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
    padded_predeploys,
    predeploys,
    settings_contract_code,
    validator_contract_code,
)
from chandlery.node.chain.genesis import (
    MAX_GENESIS_FILE_BYTES,
    ConsensusConfig,
    parse_alloc,
)
from chandlery.node.chain.genesis_state import GenesisAccount
from chandlery.node.chain.hardforks import TRANSACTION_GAS_CAP_NOTE
from chandlery.node.primitives.types import Address, hex_data

GZIP_MAGIC = b"\x1f\x8b"
MAX_NONCE = 2**64 - 1
_ANVIL_STATE_DUMP_PATTERN = re.compile(r'\s*"?0x(1f8b[0-9a-f]*)"?\s*')
"""The result of `anvil_dumpState`: a gzipped dump in hex."""
_DELEGATION_CODE_PATTERN = re.compile(b"\xef\x01\x00.{20}", re.DOTALL)
CONSENSUS_SECTIONS = ("qbft", "ibft2", "istanbul", "clique")
_INTEGER_PATTERN = re.compile(r"0|[1-9][0-9]{0,19}|0x[0-9a-fA-F]{1,64}")
_SHORT_ADDRESS_PATTERN = re.compile(r"(?:0x)?([0-9a-fA-F]{1,39})")
MAX_LISTED_SETTINGS = 40
MAX_LISTED_ADDRESSES = 10


class ImportedState(dict[Address, GenesisAccount]):
    """The accounts that are taken from a file, and a record of its other parts."""

    def __init__(self, path: Path, settings: Mapping[str, Any]) -> None:
        super().__init__()
        self.path = path
        self.ignored_settings = settings
        """The file's other values by key, such as `chainId` or `qbft.epochlength`."""
        self.ignored_system_contracts: list[Address] = []
        self.ignored_empty_accounts = 0
        self.padded_addresses: list[str] = []
        """The addresses that the file gave with fewer than 40 digits."""


def read_alloc(path: Path) -> ImportedState:
    """Return a file's accounts, except for empty ones and the system contracts, whose
    storage describes the chain that the file came from. Raises UnreadableInputError.
    """
    document = parse_json(_decompressed_text(path), str(path))
    system_codes = {
        VALIDATOR_CONTRACT_ADDRESS: {validator_contract_code()},
        SETTINGS_CONTRACT_ADDRESS: {settings_contract_code()},
    }
    for entry in (*predeploys(), *padded_predeploys()):
        system_codes.setdefault(entry.address, set()).add(entry.code)
    try:
        table, settings = _split_accounts_and_settings(document)
        # Only a genesis can be Besu's. In any other file, a short address is a typo.
        is_genesis = "config" in document or "genesis" in document
        padded = _pad_short_addresses(table) if is_genesis else []
        accounts = parse_alloc(
            {address: _normalize_account(row) for address, row in table.items()}
        )
        for address, account in accounts.items():
            _validate_account(
                f"alloc.{hex_data(address)}", account, system_codes.get(address)
            )
    except ValueError as error:
        raise UnreadableInputError(f"{path}: {error}") from None
    for row in table.values():
        for name in filter(_is_annotation, row):
            settings[f"the accounts' {name}"] = None
    state = ImportedState(path, settings)
    state.padded_addresses = padded
    for address, account in accounts.items():
        if address in system_codes:
            state.ignored_system_contracts.append(address)
        elif _is_empty_account(account):
            state.ignored_empty_accounts += 1
        else:
            storage = {slot: value for slot, value in account.storage.items() if value}
            state[address] = replace(account, storage=storage)
    return state


def describe_import(
    state: ImportedState, chain_id: int, consensus: ConsensusConfig
) -> Iterator[str]:
    """Yield lines that say what a network with these settings takes from a file, what
    it ignores, which options would apply the ignored settings, and what will behave
    differently.
    """
    contracts = sum(bool(account.code) for account in state.values())
    slots = sum(len(account.storage) for account in state.values())
    yield f"From {state.path}:"
    yield (
        f"  imported accounts: {len(state):,} (with code: {contracts:,}; "
        f"storage slots: {slots:,})"
    )
    for padded in state.padded_addresses[:MAX_LISTED_ADDRESSES]:
        yield f"  padded a short address with zeros, as Besu does: {padded}"
    if unlisted := state.padded_addresses[MAX_LISTED_ADDRESSES:]:
        yield f"  further padded addresses: {len(unlisted):,}"
    if state.ignored_empty_accounts:
        yield f"  ignored empty accounts: {state.ignored_empty_accounts:,}"
    for address in state.ignored_system_contracts:
        yield f"  ignored {hex_data(address)}: the network has its own system contract"
    options = _options_by_setting(chain_id, consensus)
    other_keys = []
    for key, value in state.ignored_settings.items():
        option = options.get(key.rpartition(".")[2].lower())
        if key.lower() == "zerobasefee" and value is True:
            if not consensus.zero_base_fee:
                yield f"  ignored {key} (a new network takes --zero-base-fee)"
        elif option and (number := _integer_or_zero(value)):
            wanted = number * option.scale
            if wanted != option.value:
                flag = f"{option.flag} {wanted}"
                yield f"  ignored {key} {number} (a new network takes {flag})"
        else:
            other_keys.append(key[:40] if key.isprintable() else ascii(key[:40]))
    if other_keys:
        names = ", ".join(other_keys[:MAX_LISTED_SETTINGS])
        if len(other_keys) > MAX_LISTED_SETTINGS:
            names += f" and {len(other_keys) - MAX_LISTED_SETTINGS} more"
        yield from textwrap.wrap(
            f"  also ignored: {names}", 88, subsequent_indent="    "
        )
    if state.ignored_settings:
        fork = consensus.initial_evm_rules.fork.lowercase_name
        yield f"The network has chain id {chain_id}, {fork} rules and new validators."
        if consensus.gas_limit > consensus.initial_evm_rules.max_transaction_gas:
            note = f"{TRANSACTION_GAS_CAP_NOTE}. The cap cannot be removed later."
            yield from textwrap.wrap(note, 88, break_on_hyphens=False)
    yield from textwrap.wrap(restart_warning(state), 88, subsequent_indent="  ")


def restart_warning(state: ImportedState) -> str:
    """Return a warning if the state was saved after block 0, or an empty string."""
    settings = state.ignored_settings
    # A dump describes its block in `block`, and a genesis at its top level.
    block = settings["block"] if isinstance(settings.get("block"), dict) else settings
    number = _integer_or_zero(settings.get("best_block_number") or block.get("number"))
    if not number:
        return ""
    origin = f"block {number:,}"
    if timestamp := _integer_or_zero(block.get("timestamp")):
        origin += f" ({_format_timestamp(timestamp)})"
    return (
        f"Warning: this state was saved at {origin}, but the network starts at block 0 "
        "and at the current time. Contracts that stored a block number or a time, such "
        "as vote checkpoints and vesting schedules, may revert or give wrong results. "
        "Deploy those contracts again on the network."
    )


def _format_timestamp(timestamp: int) -> str:
    try:
        return f"{datetime.fromtimestamp(timestamp, UTC):%Y-%m-%d %H:%M:%S} UTC"
    except OverflowError, OSError, ValueError:  # A test may have skipped millennia.
        return f"Unix time {timestamp}"


def _integer_or_zero(value: object) -> int:
    return int(str(value), 0) if _INTEGER_PATTERN.fullmatch(str(value)) else 0


@dataclass(frozen=True, slots=True)
class _Option:
    """An option that corresponds to another client's setting, and its current value."""

    flag: str
    value: float
    scale: int = 1
    """The number of the option's units in one unit of the setting."""


def _options_by_setting(
    chain_id: int, consensus: ConsensusConfig
) -> dict[str, _Option]:
    """Return options by lower-case key, because Besu ignores the case of keys."""
    block_time = _Option("--block-time", consensus.min_block_interval_ms / 1000)
    code_size = _Option("--code-size-limit", consensus.initial_evm_rules.max_code_bytes)
    return {
        "chainid": _Option("--chain-id", chain_id),
        "gaslimit": _Option("--gas-limit", consensus.gas_limit),
        "contractsizelimit": code_size,
        "max_code_bytes": code_size,
        "blockperiodseconds": block_time,
        "period": block_time,
        "requesttimeoutseconds": _Option(
            "--round-timeout-ms", consensus.round_timeout_ms, 1000
        ),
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


def _split_accounts_and_settings(
    document: Any,
) -> tuple[dict[str, Any], dict[str, Any]]:
    settings: dict[str, Any] = {}
    # Besu's `operator generate-blockchain-config` reads its genesis from `genesis`.
    for key in ("genesis", "alloc", "accounts"):
        if isinstance(document, dict) and key in document:
            if key == "genesis" and "engine" in document:
                raise ValueError(
                    "this is a Nethermind chainspec; use the network's genesis.json"
                )
            settings |= {name: value for name, value in document.items() if name != key}
            document = document[key]
    if not isinstance(document, dict) or "config" in document:
        raise ValueError("expected an object `alloc` that maps addresses to accounts")
    if isinstance(settings.get("config"), dict):
        settings = settings.pop("config") | settings
    for section in CONSENSUS_SECTIONS:
        if isinstance(settings.get(section), dict):
            for name, value in settings.pop(section).items():
                settings[f"{section}.{name}"] = value
    return document, settings


def _pad_short_addresses(table: dict[str, Any]) -> list[str]:
    """Pad the table's short addresses with leading zeros, like Besu's
    `Address.fromHexString`, and return the results. Raises ValueError.
    """
    padded = []
    for text in list(table):
        if match := _SHORT_ADDRESS_PATTERN.fullmatch(text):
            address = "0x" + match[1].zfill(40)
            if address in table:
                raise ValueError(f"alloc: {address} is listed twice")
            table[address] = table.pop(text)
            padded.append(address)
    return padded


@lru_cache
def _is_annotation(name: str) -> bool:
    """Return whether a key of an account, such as `comment`, is neither one of its
    fields nor a misspelling of one.
    """
    return not get_close_matches(name.lower(), GenesisAccount.__slots__, cutoff=0.7)


def _normalize_account(account: Any) -> Any:
    """Drop an account's annotations and blank fields, and mark its storage as hex. geth
    reads slots and their values as hex even without 0x.
    """
    if not isinstance(account, dict):
        return account
    set_fields = {
        key.lower(): value
        for key, value in account.items()
        if value not in (None, "") and not _is_annotation(key)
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
    key: str, account: GenesisAccount, system_codes: set[bytes] | None
) -> None:
    if system_codes and account.code and account.code not in system_codes:
        raise ValueError(
            f"{key}.code: a system contract with other code has this address; "
            "remove the account from the file"
        )
    if account.nonce > MAX_NONCE:
        raise ValueError(f"{key}.nonce: expected a number below 2^64")
    if account.code.startswith(b"\xef") and not _DELEGATION_CODE_PATTERN.fullmatch(
        account.code
    ):
        raise ValueError(f"{key}.code: code must not start with 0xef (EIP-3541)")
    if _is_empty_account(account) and any(account.storage.values()):
        raise ValueError(f"{key}.storage: the account needs code, a nonce or a balance")
