"""Parses and checks arguments that several commands share."""

import argparse
import re
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from chandlery.common.commands import CommandError

if TYPE_CHECKING:
    from chandlery.node.chain.genesis import Genesis
    from chandlery.node.primitives.types import Address, Hash32


def add_node_argument(parser: argparse.ArgumentParser) -> None:
    """Add the node to query, as a positional argument `url` or as `--rpc`."""
    from chandlery.common.node_urls import URL_ARGUMENT_HELP

    exclusive_group = parser.add_mutually_exclusive_group()
    exclusive_group.add_argument(
        "url", nargs="?", metavar="URL|DIR", help=URL_ARGUMENT_HELP
    )
    exclusive_group.add_argument(
        "--rpc", metavar="URL|DIR", help="the same, as an option"
    )


def get_node_url_or_directory(arguments: argparse.Namespace) -> str | None:
    """Return the value of the argument that `add_node_argument` added."""
    text: str | None = arguments.rpc if arguments.url is None else arguments.url
    return text


def parse_node_name(text: str) -> str:
    """Return the name of a local network's node, given as `node2`, `2` or its path."""
    name = Path(text.strip()).name.lower()
    return f"node{name}" if name.isdecimal() else name


def add_trusted_genesis_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options that tell a command what to trust when it verifies proofs.

    `--trust` names the genesis file. `--continued` gives a hash printed by `chandlery
    genesis continue`, the command that resumes a chain after validator keys were lost.
    """
    parser.add_argument(
        "--trust",
        type=Path,
        required=True,
        metavar="genesis.json",
        help="the network's genesis file, from a source that you trust",
    )
    parser.add_argument(
        "--continued",
        action="append",
        default=[],
        metavar="0x...",
        help="also trust this record hash from `chandlery genesis continue`, by "
        "which the chain resumed after losing its quorum (repeatable)",
    )


def load_trusted_genesis(arguments: argparse.Namespace) -> "Genesis":
    """Load the genesis file named by `--trust`, and attach the `--continued` hashes.

    Each hash identifies a record from `chandlery genesis continue`. Such a record
    replaces the validator set after too many keys were lost. Raises CommandError,
    GenesisError or UnreadableInputError.
    """
    from chandlery.common.documents import read_bytes
    from chandlery.node.chain.genesis import MAX_GENESIS_FILE_BYTES, parse_genesis

    trusted_hashes = frozenset(map(_parse_chain_restart_hash, arguments.continued))
    path = arguments.trust
    genesis = parse_genesis(read_bytes(path, MAX_GENESIS_FILE_BYTES), str(path))
    if not trusted_hashes:
        return genesis  # A copy would compute the state root again.
    return replace(genesis, trusted_chain_restart_hashes=trusted_hashes)


def _parse_chain_restart_hash(text: str) -> "Hash32":
    """Parse a `--continued` value: a 32-byte hex hash, which may contain spaces."""
    from chandlery.node.primitives.types import Hash32

    digits = "".join(text.split()).lower().removeprefix("0x")
    if not re.fullmatch("[0-9a-f]{64}", digits):
        raise CommandError(
            "--continued takes the 64 digits that `chandlery genesis continue` printed"
        )
    return Hash32(bytes.fromhex(digits))


def parse_account_address(text: str) -> "Address":
    """Parse an account address that a user typed. Raises CommandError if the address is
    malformed or has a wrong checksum.
    """
    from chandlery.node.primitives.keccak import parse_address

    try:
        return parse_address(text)
    except ValueError as error:
        # Text longer than an address may be a private key, so keep it out of the error
        # message.
        label = f"'{text}'" if len(text) <= 42 else "the value"
        raise CommandError(f"{label} is not an address: {error}") from None


def flag_name(name: str) -> str:
    """Return the command-line option for a setting, such as --rpc-port for rpc_port."""
    return "--" + name.replace("_", "-")


def check_option_in_range(
    flag: str, value: int | None, minimum: int, maximum: int
) -> None:
    """Raise CommandError if an option was given and its value is out of bounds."""
    if value is not None and not minimum <= value <= maximum:
        raise CommandError(
            f"{flag} must be between {minimum} and {maximum}, not {value}"
        )


def non_empty_arguments_by_name(
    arguments: argparse.Namespace, names: Iterable[str]
) -> dict[str, Any]:
    """Return the named arguments that have a non-empty, non-zero value."""
    return {name: value for name in names if (value := getattr(arguments, name))}


def first_conflicting_setting(
    asked: Mapping[str, Any], there: Mapping[str, Any]
) -> str | None:
    """Return the name of the first setting whose value in `asked` differs from its
    value in `there`, or None if all are equal.

    The settings of an existing chain cannot be changed. Callers use this function to
    reject a conflicting option instead of silently ignoring it.
    """
    return next((name for name in asked if asked[name] != there[name]), None)
