"""`chandlery network add`, `remove` and `logs`: the actions on a network's nodes."""

import argparse
import json
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from chandlery.common.commands import CommandError, Exit, add_json_flag, print_json
from chandlery.node.cli.arguments import check_bounds, node_name

if TYPE_CHECKING:
    from chandlery.node.networks.logs import Entry

LOG_POLL_S = 0.2
MAX_LOG_LINES = 10_000


def add_node_actions(actions: Any) -> None:
    """Add these actions to the subparsers of `chandlery network`."""

    def action(name: str, text: str) -> argparse.ArgumentParser:
        parser: argparse.ArgumentParser = actions.add_parser(name, help=text)
        parser.add_argument("directory", type=Path, help="the network's directory")
        return parser

    add = action("add", "add a validator or follower to the running network")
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
    add.set_defaults(run=run_add)

    remove = action("remove", "vote a node out of the running network, and stop it")
    remove.add_argument("name", metavar="NAME", help="the node, such as node2")
    add_json_flag(remove)
    remove.set_defaults(run=run_remove)

    logs = action("logs", "print the logs of all nodes, and follow them until Ctrl-C")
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
    logs.set_defaults(run=run_logs)


def run_add(arguments: argparse.Namespace) -> int:
    """Add a node, and return once it has the chain's blocks and its role."""
    from chandlery.node.networks.layout import FOLLOWER, VALIDATOR
    from chandlery.node.networks.membership import changing

    role = FOLLOWER if arguments.follower else VALIDATOR
    name = arguments.name and node_name(arguments.name)
    with changing(arguments.directory, _progress) as network:
        place = network.add(name, role)
    address, count = f"0x{place.address.hex()}", network.validators
    if arguments.json:
        node = {"name": place.name, "address": address, "url": place.rpc_url}
        print_json({**node, "role": role, "validators": count})
    else:
        print(f"{place.name} is a {role} at {place.rpc_url}; {_size(count)}")
    return int(Exit.OK)


def run_remove(arguments: argparse.Namespace) -> int:
    """Remove a node, and say where its directory is kept."""
    from chandlery.node.networks.layout import REMOVED
    from chandlery.node.networks.membership import changing

    name = node_name(arguments.name)
    with changing(arguments.directory, _progress) as network:
        network.remove(name)
    kept: Path = arguments.directory / REMOVED / name
    if arguments.json:
        directory = str(kept) if kept.exists() else None
        print_json(
            {"name": name, "directory": directory, "validators": network.validators}
        )
    else:
        where = f", and its files are in {kept}" if kept.exists() else ""
        print(f"{name} is removed{where}; {_size(network.validators)}")
    return int(Exit.OK)


def _size(validators: int) -> str:
    from chandlery.node.chain.validators import quorum

    return f"the quorum is {quorum(validators)} of {validators} validators"


def _progress(line: str) -> None:
    print(line, file=sys.stderr, flush=True)


def run_logs(arguments: argparse.Namespace) -> int:
    """Print the nodes' recent log lines, and then new ones as they are written."""
    from chandlery.node.networks.layout import read_network
    from chandlery.node.networks.link_faults import check_names
    from chandlery.node.networks.logs import NetworkLogs

    check_bounds("--lines", arguments.lines, 0, MAX_LOG_LINES)
    names = list(dict.fromkeys(map(node_name, arguments.names)))
    check_names(names, [place.name for place in read_network(arguments.directory)])
    logs = NetworkLogs(arguments.directory, names)
    with suppress(KeyboardInterrupt):
        _print_entries(logs.recent(arguments.lines), arguments.json)
        while arguments.follow:
            time.sleep(LOG_POLL_S)
            if not arguments.directory.exists():
                raise CommandError(f"{arguments.directory} was deleted", Exit.STORAGE)
            _print_entries(logs.news(), arguments.json)
    return int(Exit.OK)


def _print_entries(entries: "list[Entry]", as_json: bool) -> None:
    from chandlery.node.networks.logs import format_entry

    for entry in entries:
        print(json.dumps(entry) if as_json else format_entry(entry))
    sys.stdout.flush()
