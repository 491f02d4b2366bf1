"""Reads and writes state dumps in anvil's format: gzipped JSON of the accounts.

`accounts` maps each address to {nonce, balance, code, storage}. Dumps from `anvil
--dump-state` and `anvil_dumpState` can be loaded, gzipped or not. Their blocks belong
to another genesis, so only the latest block's number and timestamp are used.

The size limits bound the memory needed to unpack and parse a dump. They apply to both
writing and loading, so every dump written here can be loaded.
"""

import asyncio
import gzip
import zlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import orjson

from chandlery.common.documents import parse_json, read_bytes
from chandlery.common.durable_files import write_durably
from chandlery.common.redaction import format_redacted_error
from chandlery.common.user_files import rewrite_file
from chandlery.contract_testing.devchain.chain import MiningChain
from chandlery.node.chain.genesis_state import GenesisAccount
from chandlery.node.execution.executor import AccountOverride
from chandlery.node.primitives.types import Address, address_from_bytes
from chandlery.node.rpc.params import MAX_UINT64, MAX_UINT256

GZIP_MAGIC = b"\x1f\x8b"
GZIP_LEVEL = 1
"""The gzip level. Higher levels take three times as long and save only 5 %."""
MAX_DUMP_BYTES = 256_000_000
"""Maximum size of the unpacked JSON, enough for two million accounts or slots."""
MAX_COMPRESSED_DUMP_BYTES = 125_000_000
"""Maximum size of a gzipped dump. In a JSON-RPC request the dump is hex-encoded, so it
takes twice this size.
"""
BASE_LIMIT_ON_JSON_VALUES = 1_000_000
MIN_BYTES_PER_JSON_VALUE = 16
"""Limits the number of JSON values in a state dump. The maximum is
BASE_LIMIT_ON_JSON_VALUES plus the dump's size divided by MIN_BYTES_PER_JSON_VALUE.

The limit bounds the memory used for parsing. For example, an empty list takes two bytes
in JSON but seventy bytes in memory.
"""
MAX_TIMESTAMP = 2**43
MAX_BLOCKS_MINED_ON_DUMP_LOAD = 10_000


class DumpTooLarge(Exception):
    """The state exceeds the limits of a dump. The message suggests an alternative."""


class StateFileError(Exception):
    """A state dump file cannot be read or written."""

    exit_code = 2


def dump_state(chain: MiningChain) -> bytes:
    """Return a gzipped dump of the latest state. Raises DumpTooLarge."""
    head = chain.head
    rules = chain.header_rules
    # A genesis account may have been deleted since the chain started. Write it as an
    # empty account, so that loading the dump deletes the account again.
    genesis_alloc = {} if chain.forked_block_header else chain.genesis.alloc
    empty_accounts = dict.fromkeys(genesis_alloc, GenesisAccount())
    document = {
        "block": {
            "number": hex(head.number),
            "beneficiary": "0x" + chain.block_settings.coinbase.hex(),
            "timestamp": hex(head.timestamp),
            "gas_limit": chain.block_settings.gas_limit,
            "basefee": min(rules.base_fee_after(head), MAX_UINT64),
            "difficulty": "0x0",
            "prevrandao": "0x" + head.prev_randao.hex(),
            "blob_excess_gas_and_price": {"excess_blob_gas": 0, "blob_gasprice": 1},
        },
        "accounts": {
            "0x" + address.hex(): {
                "nonce": account.nonce,
                "balance": hex(account.balance),
                "code": "0x" + account.code.hex(),
                "storage": {
                    f"0x{slot:064x}": f"0x{value:064x}"
                    for slot, value in account.storage.items()
                },
            }
            for address, account in {**empty_accounts, **chain.executor.dump()}.items()
        },
        "best_block_number": head.number,
        "blocks": [],
        "transactions": [],
        "historical_states": None,
    }
    text = orjson.dumps(document)
    compressed = gzip.compress(text, GZIP_LEVEL)
    if len(text) > MAX_DUMP_BYTES or len(compressed) > MAX_COMPRESSED_DUMP_BYTES:
        raise DumpTooLarge(
            f"the state is too large for a dump ({len(text):,} bytes of JSON, at most "
            f"{MAX_DUMP_BYTES:,}): keep the chain with `chandlery dev --dir DIR`"
        )
    return compressed


class StateDump(NamedTuple):
    """A parsed dump: its accounts as overrides, its height and its timestamp."""

    accounts: dict[Address, AccountOverride]
    height: int
    timestamp_s: int


async def merge_dump(chain: MiningChain, dump: StateDump) -> None:
    """Merge a dump's accounts into the latest state.

    If the chain is at most MAX_BLOCKS_MINED_ON_DUMP_LOAD blocks below the dump's
    height, empty blocks are first mined up to that height. If the clock is behind the
    dump's timestamp, the clock is advanced.
    """
    block_gap = dump.height - chain.head.number
    if 0 < block_gap <= MAX_BLOCKS_MINED_ON_DUMP_LOAD:
        await chain.mine(block_gap, is_empty=True)
    await chain.merge_dumped_accounts(dump.accounts)
    if dump.timestamp_s >= chain.next_block_env().timestamp:
        chain.clock.set_time(dump.timestamp_s + 1)


async def load_dump_file(chain: MiningChain, path: Path) -> None:
    """Merge a dump file's accounts into the state. Raises StateFileError."""
    try:
        dump = parse_state_dump(read_bytes(path, MAX_DUMP_BYTES))
    except ValueError as error:
        raise StateFileError(f"{path} is not a state dump: {error}") from None
    await merge_dump(chain, dump)


def _replace_file(path: Path, compressed: bytes) -> None:
    # The state would be lost at exit if a read-only earlier dump refused the write.
    write = rewrite_file if path.is_file() and not path.is_symlink() else write_durably
    write(path, gzip.decompress(compressed))


async def write_dump_file(chain: MiningChain, path: Path) -> None:
    """Durably write the state as plain JSON, which anvil can read.

    Raises StateFileError.
    """
    try:
        compressed = await chain.run_blocking(lambda: dump_state(chain))
        await asyncio.to_thread(_replace_file, path, compressed)
    except (OSError, DumpTooLarge) as error:
        raise StateFileError(f"{path} cannot be written: {error}") from None


def parse_state_dump(data: bytes) -> StateDump:
    """Parse a dump, gzipped or not. Raises ValueError."""
    document = parse_json(_decompress_dump(data), "its JSON")
    if not isinstance(document, dict) or not isinstance(document.get("accounts"), dict):
        raise ValueError("it has no accounts")
    block = document.get("block")
    if not isinstance(block, dict):
        block = {}
    height = document.get("best_block_number")
    if height is None:  # Older anvil dumps lack `best_block_number`.
        height = block.get("number", 0)
    try:
        return StateDump(
            {
                address_from_bytes(
                    bytes.fromhex(key.removeprefix("0x"))
                ): _parse_account(account)
                for key, account in document["accounts"].items()
            },
            _parse_int(height),
            _parse_int(block.get("timestamp", 0), MAX_TIMESTAMP),
        )
    except (KeyError, TypeError, AttributeError) as error:
        raise ValueError(
            f"an account or its block is malformed: {format_redacted_error(error)}"
        ) from None


def _parse_account(account: Mapping[str, Any]) -> AccountOverride:
    storage = account.get("storage") or {}
    return AccountOverride(
        balance=_parse_int(account["balance"]),
        nonce=_parse_int(account["nonce"], MAX_UINT64 - 1),
        code=bytes.fromhex((account.get("code") or "0x").removeprefix("0x")),
        state_diff={
            _parse_int(slot): _parse_int(value) for slot, value in storage.items()
        },
    )


def _parse_int(value: str | int, maximum: int = MAX_UINT256) -> int:
    number = value if isinstance(value, int) else int(value, 0)
    if not 0 <= number <= maximum:
        raise ValueError("a number is out of range")
    return number


def _decompress_dump(data: bytes) -> bytes:
    text = data
    if data.startswith(GZIP_MAGIC):
        unpacker = zlib.decompressobj(wbits=31)
        try:
            text = unpacker.decompress(data, MAX_DUMP_BYTES + 1)
        except zlib.error as error:
            raise ValueError(f"it cannot be unpacked: {error}") from None
    if len(text) > MAX_DUMP_BYTES:
        raise ValueError(f"it is larger than {MAX_DUMP_BYTES:,} bytes")
    value_count = sum(map(text.count, (b",", b"[", b"{")))
    if value_count > BASE_LIMIT_ON_JSON_VALUES + len(text) // MIN_BYTES_PER_JSON_VALUE:
        raise ValueError(
            f"it has too many values ({value_count:,} in {len(text):,} bytes)"
        )
    return text
