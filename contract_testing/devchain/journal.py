"""Saves a dev chain as a journal: one JSON line per change, replayed on restart.

The first line holds the genesis and, for a fork, the forked block. The other lines
record blocks, series of skipped empty blocks, state edits, chain id changes and
rewinds, in order. Each line is written after its change, so the journal survives a
process crash. It is flushed only when it is created and closed, so a power loss may
take the newest changes. Settings for future blocks (coinbase, time, gas limit, base
fee) are not saved.

A marker file beside the journal tells a lost journal from a new directory.
"""

import json
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from chandlery.common.documents import UnreadableInputError, parse_json
from chandlery.common.durable_files import flush_tree, make_folder, write_durably
from chandlery.common.redaction import format_redacted_error
from chandlery.contract_testing.devchain.blocks import (
    ChainChange,
    genesis_with_block_number,
)
from chandlery.contract_testing.devchain.chain import MiningChain
from chandlery.contract_testing.devchain.fork_settings import (
    ForkSettings,
    InvalidForkSettings,
)
from chandlery.node.chain.block import Block
from chandlery.node.chain.genesis import Genesis, GenesisError, parse_genesis
from chandlery.node.chain.hardforks import HARDFORKS
from chandlery.node.execution.executor import (
    AccountOverride,
    BlockInvalid,
    ExecutorFailed,
)
from chandlery.node.primitives.types import Address, address_from_bytes
from chandlery.node.rpc.params import MAX_UINT64

JOURNAL_FILE_NAME = "devchain.jsonl"
HAS_CHAIN_MARKER = "has-chain"
HAS_CHAIN_MARKER_TEXT = (
    "This directory has held a dev chain. While this file exists, a lost journal is\n"
    "not replaced with an empty chain.\n"
)
TX_GAS_CAP_JSON_KEY = "tx_gas_cap"
DAMAGED_JOURNAL_EXCEPTIONS = (
    BlockInvalid,
    ExecutorFailed,
    AttributeError,
    LookupError,
    OverflowError,
    TypeError,
    ValueError,
)
"""The exceptions that indicate a bad journal line during replay. The line is either
corrupt or from another chain.
"""


class JournalError(Exception):
    """The journal's directory cannot be used, or the journal is damaged."""

    exit_code = 4


class ChainJournal:
    """The file that records every change to a dev chain.

    Call `open` and then `replay_and_start_recording`. After that, each change is
    appended to the file.
    """

    def __init__(self, path: Path, steps: list[dict[str, Any]]) -> None:
        self._path = path
        self._entries = steps
        self.genesis: Genesis | None = None
        if steps:
            try:
                self.genesis = parse_genesis(
                    json.dumps(steps[0]["genesis"]), forks=HARDFORKS
                )
                if "number" in steps[0]:
                    self.genesis = genesis_with_block_number(
                        self.genesis, _parse_uint64(steps[0]["number"])
                    )
            except (KeyError, ValueError, GenesisError) as error:
                raise _damaged_journal_error(
                    path, f"it has no genesis: {error}"
                ) from None

    @classmethod
    def open(cls, directory: Path) -> ChainJournal:
        """Read the journal in `directory`, if there is one. Raises JournalError."""
        path = directory / JOURNAL_FILE_NAME
        try:
            make_folder(directory)
            data = path.read_bytes() if path.exists() else b""
            *lines, partial_line = data.split(b"\n")
            if not lines and (marker := directory / HAS_CHAIN_MARKER).exists():
                raise JournalError(
                    f"{path} is missing or empty, although this directory has held a "
                    f"chain. Restore it, or delete {marker} to start an empty chain"
                )
            if partial_line:
                with path.open("r+b") as file:  # A crash left a partial last line.
                    file.truncate(len(data) - len(partial_line))
        except OSError as error:
            raise JournalError(f"{directory} cannot be used: {error}") from None
        try:
            entries = [
                parse_json(line, f"line {number}")
                for number, line in enumerate(lines, 1)
            ]
        except UnreadableInputError as error:
            raise _damaged_journal_error(path, str(error)) from None
        if not all(isinstance(entry, dict) for entry in entries):
            raise _damaged_journal_error(path, "a line is not a JSON object")
        return cls(path, entries)

    def fork_settings(self, asked: ForkSettings | None) -> ForkSettings | None:
        """Return the fork settings of the saved chain, or None if it is not a fork.

        `asked` holds the settings that the user requested. They are returned unchanged
        if no chain is saved yet. Raises InvalidForkSettings if they contradict the
        journal.
        """
        if not self._entries:
            return asked
        journal_dir = self._path.parent
        fork_block = self._entries[0].get("forked")
        if fork_block is None and asked is not None:
            raise InvalidForkSettings(
                f"the chain in {journal_dir} is not a fork: use a new directory"
            )
        if fork_block is None:
            return None
        number = fork_block["number"]
        if asked is None:
            raise InvalidForkSettings(
                f"the chain in {journal_dir} is a fork from block {number}: pass its "
                "--fork-url"
            )
        transaction = fork_block.get("transaction")
        pinned_settings = asked.with_fork_point(
            {"transaction_hash": transaction} if transaction else {"block": number}
        )
        if asked not in (pinned_settings, asked.with_fork_point({})):
            fork_point = (
                f"transaction {transaction}" if transaction else f"block {number}"
            )
            raise InvalidForkSettings(
                f"the chain in {journal_dir} is a fork from {fork_point}: omit "
                "--fork-block and --fork-transaction-hash, or use a new directory"
            )
        return pinned_settings

    @property
    def l1_block_number_offset(self) -> int | None:
        """The saved offset from a block's real number to Solidity's `block.number`.

        Forks of Arbitrum need this offset. It is 0 if the journal records no offset,
        and None if no chain is saved yet.
        """
        if not self._entries:
            return None
        return int(self._entries[0].get("forked", {}).get("number_ahead", 0))

    @property
    def has_gas_cap(self) -> bool | None:
        """Whether the saved chain caps the gas per transaction (EIP-7825); None if no
        chain is saved yet.
        """
        return (
            self._entries[0].get(TX_GAS_CAP_JSON_KEY) is not False
            if self._entries
            else None
        )

    def replay_and_start_recording(
        self, chain: MiningChain, has_gas_cap: bool = True
    ) -> None:
        """Replay the saved changes on `chain`, then start recording new changes.

        Raises JournalError.
        """
        header = _journal_header_line(chain) | (
            {} if has_gas_cap else {TX_GAS_CAP_JSON_KEY: False}
        )
        if self._entries and _forked_block_hash(self._entries[0]) != _forked_block_hash(
            header
        ):
            raise JournalError(
                f"the chain in {self._path.parent} is a fork of another chain than the "
                "one at --fork-url"
            )
        for line_number, entry in enumerate(self._entries[1:], 2):
            try:
                _replay_journal_entry(chain, entry)
            except DAMAGED_JOURNAL_EXCEPTIONS as error:
                raise _damaged_journal_error(
                    self._path, f"line {line_number}: {format_redacted_error(error)}"
                ) from None
        self._entries = []
        if self.genesis is None:
            write_durably(self._path, json.dumps(header) + "\n")
        if not (marker := self._path.with_name(HAS_CHAIN_MARKER)).exists():
            write_durably(marker, HAS_CHAIN_MARKER_TEXT)
        file = self._path.open("a", buffering=1)

        def write(change: ChainChange) -> None:
            file.write(json.dumps(_encode_journal_entry(change)) + "\n")

        def close() -> None:
            file.close()
            with suppress(FileNotFoundError):  # The user has deleted the directory.
                flush_tree(self._path)

        chain.chain_change_topic.subscribe(write)
        chain.after_close_callbacks.append(close)


def _journal_header_line(chain: MiningChain) -> dict[str, Any]:
    """Return the journal's first line, which describes the chain's starting point."""
    line: dict[str, Any] = {"genesis": chain.genesis.to_json()}
    if chain.genesis.header.number:
        line["number"] = chain.genesis.header.number
    if chain.forked_block_header is not None:
        block: dict[str, Any] = {
            "number": chain.forked_block_header.number,
            "hash": chain.forked_block_header.digest.hex(),
        }
        first_block = chain.mined_blocks.block_at(chain.initial_restore_point.height)
        if first_block is not None and first_block.transaction_hashes:
            # The fork starts at a transaction.
            block["transaction"] = f"0x{first_block.transaction_hashes[-1].hex()}"
        # Only the executor of a forked chain has `number_ahead`.
        offset = getattr(chain.executor, "number_ahead", 0)
        if offset:
            block["number_ahead"] = offset
        line["forked"] = block
    return line


def _forked_block_hash(header: Mapping[str, Any]) -> Any:
    return header.get("forked", {}).get("hash")


def _replay_journal_entry(chain: MiningChain, entry: Mapping[str, Any]) -> None:
    if "block" in entry:
        chain.apply_chain_change(("block", Block.decode(bytes.fromhex(entry["block"]))))
    elif "skip" in entry:
        chain.apply_chain_change(
            ("skip", (_parse_uint64(entry["skip"]), _parse_uint64(entry["spacing_s"])))
        )
    elif "edit" in entry:
        edit = {_parse_address(k): _parse_override(v) for k, v in entry["edit"].items()}
        chain.apply_chain_change(("edit", edit))
    elif "chain_id" in entry:
        chain.apply_chain_change(("chain_id", _parse_uint64(entry["chain_id"])))
    else:
        chain.apply_chain_change(
            ("rewind", (_parse_uint64(entry["height"]), _parse_uint64(entry["rewind"])))
        )


def _encode_journal_entry(change: ChainChange) -> dict[str, Any]:
    kind, content = change
    if kind == "block":
        return {"block": content.encode().hex()}
    if kind == "skip":
        return {"skip": content[0], "spacing_s": content[1]}
    if kind == "edit":
        return {
            "edit": {
                account.hex(): _account_override_to_json(c)
                for account, c in content.items()
            }
        }
    if kind == "chain_id":
        return {"chain_id": content}
    height, snapshot_id = content
    return {"rewind": snapshot_id, "height": height}


def _account_override_to_json(override: AccountOverride) -> dict[str, Any]:
    document: dict[str, Any] = {}
    if override.balance is not None:
        document["balance"] = hex(override.balance)
    if override.nonce is not None:
        document["nonce"] = override.nonce
    if override.code is not None:
        document["code"] = override.code.hex()
    if override.state_diff:
        document["slots"] = {hex(k): hex(v) for k, v in override.state_diff.items()}
    return document


def _parse_override(data: Mapping[str, Any]) -> AccountOverride:
    code = data.get("code")
    return AccountOverride(
        balance=int(data["balance"], 16) if "balance" in data else None,
        nonce=_parse_uint64(data["nonce"]) if "nonce" in data else None,
        code=None if code is None else bytes.fromhex(code),
        state_diff={int(k, 16): int(v, 16) for k, v in data.get("slots", {}).items()},
    )


def _parse_address(text: str) -> Address:
    return address_from_bytes(bytes.fromhex(text))


def _parse_uint64(number: object) -> int:
    if not isinstance(number, int) or not 0 <= number <= MAX_UINT64:
        raise ValueError(f"{number!r:.40} is not an unsigned 64-bit integer")
    return number


def _damaged_journal_error(path: Path, reason: str) -> JournalError:
    return JournalError(
        f"{path} is damaged ({reason}): use another directory, or delete the file to "
        "start a new chain"
    )
