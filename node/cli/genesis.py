"""`chandlery genesis`: creates a network together with other operators, or resumes one.

With `genesis agree`, each founding operator derives the same genesis file on their own
machine. With `genesis continue`, the remaining validators resume a chain that has lost
too many validator keys to form a quorum. In both cases, all operators run the same
command and compare the hash that it prints.
"""

import argparse
import re
import sys
import time
from datetime import datetime
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING, Any

from chandlery.common.commands import CommandError, ExitCode, add_json_flag, print_json
from chandlery.common.user_files import write_with_backup
from chandlery.node.cli.arguments import flag_name, parse_account_address

if TYPE_CHECKING:
    from chandlery.node.chain.genesis import Genesis
    from chandlery.node.networks.founding import FoundingValidator
    from chandlery.node.primitives.types import Address


CONSENSUS_TIMER_SETTING_NAMES = (
    "empty_block_period_ms",
    "min_block_interval_ms",
    "round_timeout_ms",
)
CONSENSUS_OPTION_MINIMUMS = {
    "gas_limit": 21_000,
    **dict.fromkeys(CONSENSUS_TIMER_SETTING_NAMES, 1),
}
"""The minimum value of each integer option."""
CONSENSUS_OPTION_HELP = {
    "gas_limit": "the block gas limit",
    "empty_block_period_ms": "time between blocks while there are no transactions",
    "min_block_interval_ms": "minimum time between blocks; 100 selects on-demand block "
    "production",
    "round_timeout_ms": "timeout of the first consensus round",
}
MAX_CHAIN_START_DELAY_S = 366 * 24 * 3600
WEI_PER_ETHER = 10**18


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `chandlery genesis`."""
    parser.description = "Create a network's genesis together with other operators."
    actions = parser.add_subparsers(metavar="ACTION", required=True)
    agree = actions.add_parser(
        "agree",
        help="derive the genesis; the same lines and options give every operator the "
        "same one",
    )
    agree.add_argument(
        "lines",
        nargs="+",
        metavar="LINES",
        help="each founder's peer line from `chandlery node new`, or files with "
        "those lines",
    )
    agree.add_argument(
        "--time",
        required=True,
        metavar="T",
        help="the chain's start time, as 2027-01-31T18:00Z or in seconds since 1970",
    )
    agree.add_argument(
        "--node",
        type=Path,
        metavar="DIR",
        help="your node's directory (default: the founder's node in the working "
        "directory or one level below it)",
    )
    agree.add_argument(
        "--out", type=Path, metavar="FILE", help="also write genesis.json to this file"
    )
    agree.add_argument(
        "--chain-id",
        type=int,
        metavar="ID",
        help="the chain id (default: a ten-digit id that is derived from the lines and "
        "the options)",
    )
    agree.add_argument(
        "--fund",
        action="append",
        default=[],
        metavar="ADDRESS=ETHER",
        help="give an account an initial balance (repeatable)",
    )
    _add_consensus_arguments(agree)
    add_json_flag(agree)
    agree.set_defaults(run=run_derive_shared_genesis)
    add_chain_restart_subcommand(actions)


def _add_consensus_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of `genesis agree` for the consensus settings."""
    from chandlery.node.chain.genesis import ConsensusConfig
    from chandlery.node.chain.hardforks import HARDFORKS_FOR_NEW_NETWORKS

    defaults = ConsensusConfig()
    parser.add_argument(
        "--hardfork",
        type=str.lower,
        choices=HARDFORKS_FOR_NEW_NETWORKS,
        default=defaults.fork_schedule[0].fork,
        help="the EVM rules (default: %(default)s)",
    )
    parser.add_argument(
        "--open",
        action="store_true",
        help="let anyone connect a follower node (default: only invited nodes)",
    )
    parser.add_argument(
        "--zero-base-fee", action="store_true", help="make transactions free"
    )
    for name in CONSENSUS_OPTION_MINIMUMS:
        metavar = "GAS" if name == "gas_limit" else "MS"
        flag = flag_name(name)
        parser.add_argument(
            flag,
            type=int,
            metavar=metavar,
            help=f"{CONSENSUS_OPTION_HELP[name]} (default: {getattr(defaults, name)})",
        )


def run_derive_shared_genesis(arguments: argparse.Namespace) -> int:
    """Derive the genesis, install it in the user's node, and print its hash."""
    from chandlery.node.networks.founding import (
        build_founding_genesis,
        install_genesis,
        parse_founders,
    )
    from chandlery.node.storage.directory import may_have_unlogged_signatures

    founders = parse_founders(arguments.lines)
    if arguments.chain_id is not None and not 1 <= arguments.chain_id < 2**53:
        raise CommandError("--chain-id must be between 1 and 2^53 - 1")
    genesis = build_founding_genesis(
        founders,
        parse_timestamp(arguments.time),
        arguments.chain_id,
        dict(map(_parse_fund_argument, arguments.fund)),
        _consensus_config_from_arguments(arguments),
    )
    node_dir = arguments.node or _find_local_node_directory(founders)
    if node_dir is not None:
        _check_node_is_genesis_validator(node_dir, founders)
        # No key can have signed on a chain that has not begun.
        has_begun = genesis.timestamp <= time.time()
        install_genesis(
            node_dir,
            genesis,
            founders,
            has_begun and may_have_unlogged_signatures(node_dir),
        )
    if arguments.out is not None:
        write_with_backup(arguments.out, genesis.encoded)
    digest = "0x" + genesis.digest.hex()
    if arguments.json:
        print_json(
            {
                "genesis_hash": digest,
                "chain_id": genesis.chain_id,
                "validators": [founder.peer_line for founder in founders],
                "time": genesis.timestamp,
                "node": None if node_dir is None else str(node_dir),
            }
        )
        return 0
    _print_genesis_summary(genesis, founders, node_dir, arguments.out)
    return 0


def _print_genesis_summary(
    genesis: "Genesis",
    founders: "list[FoundingValidator]",
    node_dir: Path | None,
    out_path: Path | None,
) -> None:
    digits = genesis.digest.hex()
    groups = " ".join(digits[i : i + 4] for i in range(0, len(digits), 4))
    start = datetime.fromtimestamp(genesis.timestamp).astimezone()
    print(f"genesis 0x{digits}")
    print(f"\nEvery operator must get the same hash. To read aloud:\n  {groups}\n")
    print(f"Chain {genesis.chain_id} has {len(founders)} validators and starts on")
    print(f"{start:%A, %d %B %Y, %H:%M:%S} ({start:%Z}), this machine's local time.")
    if node_dir is not None:
        print(f"\nThen run `chandlery start {quote(str(node_dir))}`.")
    elif out_path is None:
        print(
            "\nNo node here matches any of the lines, so nothing was written: give "
            "your node with --node DIR, or a file with --out FILE.",
            file=sys.stderr,
        )


def parse_timestamp(text: str) -> int:
    """Parse a Unix time, or an ISO 8601 date with a time zone. Raises CommandError."""
    text = text.strip()
    if re.fullmatch("[0-9]{1,18}", text):
        seconds = int(text)
    else:
        try:
            parsed = datetime.fromisoformat(text.upper())
        except ValueError:
            raise CommandError(
                "--time must be a date such as 2027-01-31T18:00Z, or seconds since 1970"
            ) from None
        if parsed.tzinfo is None:
            raise CommandError(
                "--time needs a time zone, because the founders may be in different "
                f"ones: {text}Z is UTC, and {text}+01:00 is an hour ahead of UTC"
            )
        seconds = int(parsed.timestamp())
    if seconds <= 0:
        raise CommandError("--time must be after the start of 1970")
    if seconds >= time.time() + MAX_CHAIN_START_DELAY_S:
        raise CommandError("--time is more than a year ahead; are these milliseconds?")
    return seconds


def _consensus_config_from_arguments(arguments: argparse.Namespace) -> Any:
    """Return the consensus settings that the options of `genesis agree` select."""
    from chandlery.node.chain.genesis import ConsensusConfig
    from chandlery.node.chain.hardforks import ForkActivation

    settings: dict[str, Any] = {}
    for name, minimum in CONSENSUS_OPTION_MINIMUMS.items():
        value = getattr(arguments, name)
        if value is not None:
            if not minimum <= value < 2**53:
                flag = flag_name(name)
                raise CommandError(f"{flag} must be at least {minimum}")
            settings[name] = value
    return ConsensusConfig(
        fork_schedule=(ForkActivation(0, arguments.hardfork),),
        zero_base_fee=arguments.zero_base_fee,
        open_to_followers=arguments.open,
        **settings,
    )


def _parse_fund_argument(text: str) -> "tuple[Address, int]":
    address, _, ether = text.partition("=")
    match = re.fullmatch(r"([0-9]{1,15})(?:\.([0-9]{1,18}))?", ether.strip())
    if match is None:
        raise CommandError(f"--fund takes ADDRESS=ETHER, such as {address[:42]}=100")
    fraction = (match[2] or "").ljust(18, "0")
    return parse_account_address(address), int(match[1]) * WEI_PER_ETHER + int(fraction)


def _find_local_node_directory(founders: "list[FoundingValidator]") -> Path | None:
    """Find the user's node: a directory that holds the key of one of `founders`.

    The working directory and its direct subdirectories are searched. Return None if
    there is no such node. Raises CommandError if there are several.
    """
    from chandlery.node.storage.keystore import (
        KEY_FILE,
        KeyFileError,
        read_node_key_address,
    )

    members = {founder.address for founder in founders}
    node_dirs = []
    for key_path in (Path(KEY_FILE), *sorted(Path().glob(f"*/{KEY_FILE}"))):
        try:
            if key_path.exists() and read_node_key_address(key_path.parent) in members:
                node_dirs.append(key_path.parent)
        except KeyFileError:
            continue  # This file is not a chandlery key file.
    if len(node_dirs) > 1:
        names = ", ".join(map(str, node_dirs))
        raise CommandError(f"several nodes here are in the lines ({names}): add --node")
    return node_dirs[0] if node_dirs else None


def _check_node_is_genesis_validator(
    node_dir: Path, founders: "list[FoundingValidator]"
) -> None:
    from chandlery.node.storage.keystore import read_node_key_address

    own_address = read_node_key_address(node_dir)
    if own_address not in {founder.address for founder in founders}:
        raise CommandError(
            f"the node in {node_dir} (0x{own_address.hex()}) is not among the lines: "
            f"add its line, which `chandlery node line {quote(str(node_dir))}` prints"
        )


CHAIN_RESTART_WARNING = """\
Use this only for a chain that can never reach a quorum again. The consequences:

- From the next block, the remaining validators decide alone. Nobody can verify that the
  others are gone, so everyone who follows or verifies the chain has to trust you, and
  needs the new genesis.json or the record's hash from you.
- If the other validators are only unreachable, the chain splits in two.
- A block that only the lost machines had is gone. Nodes that still have its
  transactions send them again.

Stop this node, make sure that all remaining nodes have the same newest block, and run
this command with --i-understand."""


def add_chain_restart_subcommand(actions: Any) -> None:
    """Add the subcommand `chandlery genesis continue`."""
    action = actions.add_parser(
        "continue",
        help="resume a chain without validators whose keys are permanently lost",
        description=CHAIN_RESTART_WARNING,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    action.add_argument(
        "--node", type=Path, required=True, metavar="DIR", help="your node's directory"
    )
    action.add_argument(
        "--without",
        action="append",
        required=True,
        metavar="0x...",
        help="the address of a validator whose key is lost (repeatable)",
    )
    action.add_argument(
        "--i-understand",
        action="store_true",
        help="confirm that you accept these consequences; required",
    )
    add_json_flag(action)
    action.set_defaults(run=run)


def run(arguments: argparse.Namespace) -> int:
    """Run `genesis continue`: record that the chain resumes without the lost
    validators, and print the record's hash so that the operators can compare it.
    """
    from chandlery.node.networks.founding import resume_without_lost_validators

    lost = [parse_account_address(text) for text in arguments.without]
    if not arguments.i_understand:
        raise CommandError(CHAIN_RESTART_WARNING, ExitCode.UNSAFE_OPERATION_REFUSED)
    record = resume_without_lost_validators(arguments.node, lost)
    if arguments.json:
        print_json({**record.to_json(), "record": f"0x{record.digest.hex()}"})
        return 0
    digits = record.digest.hex()
    groups = " ".join(digits[i : i + 4] for i in range(0, len(digits), 4))
    members = ", ".join(f"0x{member.hex()}" for member in record.validators.addresses)
    quoted_dir = quote(str(arguments.node))
    print(f"record 0x{digits}\n")
    print(f"Every operator must get the same hash. To read aloud:\n  {groups}\n")
    print(
        f"From block {record.height + 1}, the validators are: {members}.\n"
        "If the hashes differ, someone named other validators or lacks a block. Run "
        "the nodes\nuntil all have the same newest block, stop them, and run this "
        f"command again.\n\nThen run `chandlery start {quoted_dir}`. Followers need "
        f"{quoted_dir}/genesis.json, and resume\n"
        "by running `chandlery join` with it and their directory. Give the record "
        "hash to your\ncustomers: the storefront, `chandlery gateway` and `chandlery "
        "verify` ask for it."
    )
    return 0
