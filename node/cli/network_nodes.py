"""`chandlery network add`, `remove` and `logs`: the actions on a network's nodes."""

import argparse
import json
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from chandlery.common.commands import CommandError, ExitCode, add_json_flag, print_json
from chandlery.node.cli.arguments import check_option_in_range, parse_node_name

if TYPE_CHECKING:
    from chandlery.node.networks.logs import LogEntry

LOG_POLL_INTERVAL_S = 0.2
MAX_LOG_LINES = 10_000


def add_node_subcommands(actions: Any) -> None:
    """Add these actions to the subparsers of `chandlery network`."""

    def add_action(name: str, text: str) -> argparse.ArgumentParser:
        parser: argparse.ArgumentParser = actions.add_parser(name, help=text)
        parser.add_argument("directory", type=Path, help="the network's directory")
        return parser

    add = add_action("add", "add a validator or follower to the running network")
    add.add_argument(
        "name",
        nargs="?",
        metavar="NAME",
        help="the new node's name, or a follower that is to become a validator "
        "(default: the node whose addition was interrupted, or else the next name)",
    )
    add.add_argument(
        "--follower", action="store_true", help="add a node that does not vote"
    )
    add_json_flag(add)
    add.set_defaults(run=run_add_node)

    remove = add_action("remove", "vote a node out of the running network, and stop it")
    remove.add_argument("name", metavar="NAME", help="the node, such as node2")
    add_json_flag(remove)
    remove.set_defaults(run=run_remove_node)

    logs = add_action(
        "logs", "print the logs of all nodes, and follow them until Ctrl-C"
    )
    logs.add_argument(
        "names", nargs="*", metavar="NAME", help="the nodes to show (default: all)"
    )
    logs.add_argument(
        "--lines",
        "-n",
        type=int,
        default=20,
        metavar="N",
        help="number of earlier lines per node (default: 20)",
    )
    logs.add_argument(
        "--follow",
        "-f",
        action=argparse.BooleanOptionalAction,
        default=True,
        help="whether to wait for new lines (default: wait)",
    )
    logs.add_argument("--json", action="store_true", help="print one object per line")
    logs.set_defaults(run=run_print_node_logs)


def run_add_node(arguments: argparse.Namespace) -> int:
    """Add a node, and return once it has the chain's blocks and its role."""
    from chandlery.node.networks.layout import FOLLOWER_ROLE, VALIDATOR_ROLE
    from chandlery.node.networks.membership import lock_membership

    role = FOLLOWER_ROLE if arguments.follower else VALIDATOR_ROLE
    name = arguments.name and parse_node_name(arguments.name)
    with lock_membership(arguments.directory, _print_progress) as network:
        new_node = network.add_node(name, role)
    address = f"0x{new_node.address.hex()}"
    count = network.validator_count
    if arguments.json:
        node = {"name": new_node.name, "address": address, "url": new_node.rpc_url}
        print_json({**node, "role": role, "validators": count})
    else:
        print(
            f"{new_node.name} is a {role} at {new_node.rpc_url}; "
            f"{_describe_quorum(count)}"
        )
    return int(ExitCode.OK)


def run_remove_node(arguments: argparse.Namespace) -> int:
    """Remove a node, and say where its directory is kept."""
    from chandlery.node.networks.layout import REMOVED_NODES_FOLDER
    from chandlery.node.networks.membership import lock_membership

    name = parse_node_name(arguments.name)
    with lock_membership(arguments.directory, _print_progress) as network:
        network.remove_node(name)
    removed_dir: Path = arguments.directory / REMOVED_NODES_FOLDER / name
    if arguments.json:
        directory = str(removed_dir) if removed_dir.exists() else None
        print_json(
            {
                "name": name,
                "directory": directory,
                "validators": network.validator_count,
            }
        )
    else:
        files_note = (
            f", and its files are in {removed_dir}" if removed_dir.exists() else ""
        )
        print(
            f"{name} is removed{files_note}; "
            f"{_describe_quorum(network.validator_count)}"
        )
    return int(ExitCode.OK)


def _describe_quorum(validators: int) -> str:
    from chandlery.node.chain.validators import quorum

    return f"the quorum is {quorum(validators)} of {validators} validators"


def _print_progress(line: str) -> None:
    print(line, file=sys.stderr, flush=True)


def run_print_node_logs(arguments: argparse.Namespace) -> int:
    """Print the nodes' recent log lines, and then new ones as they are written."""
    from chandlery.node.networks.layout import read_network
    from chandlery.node.networks.link_faults import require_known_node_names
    from chandlery.node.networks.logs import NetworkLogs

    check_option_in_range("--lines", arguments.lines, 0, MAX_LOG_LINES)
    names = list(dict.fromkeys(map(parse_node_name, arguments.names)))
    require_known_node_names(
        names, [node.name for node in read_network(arguments.directory)]
    )
    logs = NetworkLogs(arguments.directory, names)
    with suppress(KeyboardInterrupt):
        _print_log_entries(logs.recent_entries(arguments.lines), arguments.json)
        while arguments.follow:
            time.sleep(LOG_POLL_INTERVAL_S)
            if not arguments.directory.exists():
                raise CommandError(
                    f"{arguments.directory} was deleted", ExitCode.STORAGE_ERROR
                )
            _print_log_entries(logs.read_new_entries(), arguments.json)
    return int(ExitCode.OK)


def _print_log_entries(entries: "list[LogEntry]", as_json: bool) -> None:
    from chandlery.node.networks.logs import format_entry

    for entry in entries:
        print(json.dumps(entry) if as_json else format_entry(entry))
    sys.stdout.flush()
