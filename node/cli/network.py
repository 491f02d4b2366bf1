"""`chandlery network`, `init` and `fault`: manage a local network of node processes.

`fault` asks a supervisor process to kill, pause, resume or restart a component. The
PostgreSQL-based shop has the same kind of supervisor, so these operations also work on
its servers. `network_nodes` and `link_faults` hold further actions of these commands.
"""

import argparse
import sys
from contextlib import suppress
from dataclasses import asdict
from importlib.metadata import entry_points
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING, Any

from chandlery.common.commands import (
    CommandError,
    ExitCode,
    add_json_flag,
    print_json,
    print_table,
)
from chandlery.node.app.diagnosis import describe_genesis_countdown
from chandlery.node.cli.link_faults import add_link_fault_subcommands
from chandlery.node.cli.network_nodes import add_node_subcommands
from chandlery.node.cli.network_options import (
    add_network_arguments,
    network_plan_from_arguments,
    network_settings_from_arguments,
)
from chandlery.node.cli.node import mention_rpc_token

if TYPE_CHECKING:
    from collections.abc import Iterator

    from chandlery.node.cli.health import Diagnosis, NodeObservation
    from chandlery.node.networks.layout import LocalNode


def configure_init(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `chandlery init`."""
    parser.description = "Create the directories of a new local network."
    parser.add_argument(
        "directory", type=Path, help="the directory in which to create the network"
    )
    add_network_arguments(parser)
    add_json_flag(parser)
    parser.set_defaults(run=run_init)


def run_init(arguments: argparse.Namespace) -> int:
    """Create the network's directories and list its nodes."""
    from chandlery.node.networks.layout import create_network

    nodes = create_network(arguments.directory, network_plan_from_arguments(arguments))
    mention_rpc_token(nodes[0].directory)
    if arguments.json:
        print_json(
            [
                {key: _to_json_value(value) for key, value in asdict(node).items()}
                for node in nodes
            ]
        )
        return 0
    print_table(
        ("node", "address", "JSON-RPC", "peers"),
        [(p.name, f"0x{p.address.hex()}", p.rpc_url, p.p2p_address) for p in nodes],
    )
    print(f"\nStart it with `chandlery network up {quote(str(arguments.directory))}`.")
    return 0


def _to_json_value(value: object) -> object:
    if isinstance(value, bytes):
        return "0x" + value.hex()
    return str(value) if isinstance(value, Path) else value


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `chandlery network`."""
    parser.description = "Start, stop, change or inspect a local network of validators."
    actions = parser.add_subparsers(metavar="ACTION", required=True)

    up = actions.add_parser(
        "up", help="start the network, creating it first if it does not exist"
    )
    up.add_argument("directory", type=Path, help="the network's directory")
    up.add_argument(
        "--foreground",
        action="store_true",
        help="run in the foreground; Ctrl-C stops all nodes",
    )
    up.add_argument(
        "--keep-alive", action="store_true", help="also restart nodes that were killed"
    )
    add_network_arguments(up)
    add_json_flag(up)
    up.set_defaults(run=run_up)

    for name, run, text in (
        ("down", run_down, "stop all nodes and their supervisor"),
        (
            "status",
            run_status,
            "show each node's process and height, active faults and problems",
        ),
    ):
        action = actions.add_parser(name, help=text)
        action.add_argument("directory", type=Path, help="the network's directory")
        add_json_flag(action)
        action.set_defaults(run=run)
    add_node_subcommands(actions)


def run_up(arguments: argparse.Namespace) -> int:
    """Start the network, and return once its nodes respond.

    With --foreground, run until Ctrl-C instead. The exit code is 1 if a node that has
    a directory does not respond, or if a partition halts the chain.
    """
    from chandlery.node.cli.health import diagnose_directory
    from chandlery.node.networks.creation import is_free_for_network
    from chandlery.node.networks.layout import (
        create_network,
        first_node_with_readable_config,
        read_network,
        rewrite_descriptor_if_moved,
    )
    from chandlery.node.networks.planning import check_settings_match_network
    from chandlery.node.networks.supervisor import (
        is_supervisor_running,
        run_network_in_foreground,
        starting_background_network,
        wait_for_abandoned_nodes,
    )

    directory: Path = arguments.directory
    wait_for_abandoned_nodes(directory)
    if is_free_for_network(directory):
        created = create_network(directory, network_plan_from_arguments(arguments))
        mention_rpc_token(created[0].directory)
    elif is_supervisor_running(directory):
        check_settings_match_network(
            directory, network_settings_from_arguments(arguments)
        )
    else:
        _prepare_stopped_network(directory, arguments)
    nodes = read_network(directory)
    rewrite_descriptor_if_moved(directory, nodes)
    _warn_if_slow_executor(first_node_with_readable_config(nodes))
    if arguments.foreground:
        run_network_in_foreground(directory, nodes, arguments.keep_alive)
        return 0
    with starting_background_network(directory, nodes, arguments.keep_alive) as errors:
        diagnosis = diagnose_directory(directory)
    rows = list(map(_node_row, diagnosis.observations))
    for message in (*errors, *_quorum_status_lines(directory, rows)):
        print(message, file=sys.stderr)
    _print_network_status(directory, diagnosis, arguments.json)
    if not arguments.json:
        _print_next_steps(directory, rows)
    has_started = all(
        seen.status or not seen.node.directory.exists()
        for seen in diagnosis.observations
    )
    is_up = has_started and not diagnosis.is_halted_by_partition
    return int(ExitCode.OK if is_up else ExitCode.CHECK_FAILED)


def _prepare_stopped_network(directory: Path, arguments: argparse.Namespace) -> None:
    """Repair the network, check it against the options, and replace busy ports."""
    from chandlery.node.config import ConfigError
    from chandlery.node.networks.layout import NetworkError
    from chandlery.node.networks.planning import check_settings_match_network
    from chandlery.node.networks.repair import (
        explain_how_to_recover_lost_nodes,
        reassign_busy_ports,
        repair_network,
    )

    for message in (
        *repair_network(directory),
        *explain_how_to_recover_lost_nodes(directory),
    ):
        print(message, file=sys.stderr)
    settings = network_settings_from_arguments(arguments)
    check_settings_match_network(directory, settings)
    for section in ("rpc", "p2p"):
        if getattr(settings.values, f"{section}_port") == 0:
            reassign_busy_ports(directory, section)
    # If a node's metrics port is in use, give the node a free port. Ignore errors
    # here, because they are reported again when the nodes start.
    with suppress(NetworkError, ConfigError):
        reassign_busy_ports(directory, "metrics")


def _print_next_steps(directory: Path, rows: list[dict[str, Any]]) -> None:
    url = next((row["url"] for row in rows if row["height"] is not None), "")
    quoted_dir = quote(str(directory))
    has_shop = (directory / "shop.json").exists()
    shop = (
        f"{url}/shop/" if has_shop else f"chandlery shop deploy --network {quoted_dir}"
    )
    print(
        f"\n  explorer  {url}/explorer/\n"
        f"  accounts  {directory / 'accounts.json'} (funded demo accounts)\n"
        f"  shop      {shop}\n  stop      chandlery network down {quoted_dir}"
    )


def _quorum_status_lines(
    directory: Path, rows: list[dict[str, Any]]
) -> "Iterator[str]":
    """Yield messages about whether the running validators form a quorum.

    A running validator does not count if it cannot sign, for example because it lost
    its safety log (the record of what it has signed).
    """
    from chandlery.node.chain.validators import quorum

    rows = _validator_rows(rows)
    non_signing = [row for row in rows if row["silent"]]
    for row in non_signing:
        yield f"{row['name']} is running, but does not sign: {row['silent']}"
    running = [row for row in rows if row["height"] is not None]
    signer_count = len(running) - len(non_signing)
    needed = quorum(len(rows))
    if signer_count < needed:
        yield (
            f"No quorum: {signer_count} of {len(rows)} validators sign and {needed} "
            "are needed, so no blocks are produced; run `chandlery doctor "
            f"{quote(str(directory))}`"
        )
    elif signer_count < len(rows):
        yield "The other validators form a quorum, so the chain continues."


def _validator_rows(rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
    return [row for row in rows if row.get("role") != "follower"]


def _warn_if_slow_executor(node: "LocalNode") -> None:
    from chandlery.node.config import load_config
    from chandlery.node.execution.select import slow_executor_hint

    hint = slow_executor_hint(load_config(node.directory, environment={}).executor.kind)
    if hint:
        print(f"The nodes use py-evm, but {hint}.", file=sys.stderr)


def run_down(arguments: argparse.Namespace) -> int:
    """Stop all nodes, and print which were stopped."""
    from chandlery.node.networks.supervisor import stop_background_network

    stopped = stop_background_network(arguments.directory)
    if arguments.json:
        print_json({"stopped": stopped})
    else:
        print(f"stopped: {', '.join(stopped) or 'nothing was running'}")
    return 0


def run_status(arguments: argparse.Namespace) -> int:
    """Print one row per node, the active faults and the findings of `doctor`. The exit
    code is 1 if a node is missing or does not respond, or if the chain is halted.
    """
    from chandlery.node.cli.health import diagnose_directory

    diagnosis = diagnose_directory(arguments.directory)
    _print_network_status(arguments.directory, diagnosis, arguments.json)
    return int(ExitCode.CHECK_FAILED if diagnosis.has_outage else ExitCode.OK)


def _print_network_status(
    directory: Path, diagnosis: "Diagnosis", as_json: bool
) -> None:
    from chandlery.node.networks.roster import read_roles_of_partly_added_nodes

    rows = list(map(_node_row, diagnosis.observations))
    faults = diagnosis.link_faults
    if as_json:
        print_json(
            {
                "nodes": rows,
                "healthy": not diagnosis.findings,
                "findings": diagnosis.findings,
                "faults": faults.as_json(),
            }
        )
        return
    keys = ("name", "state", "pid", "height", "round", "peers", "url")
    print_table(
        ("node", *keys[1:-1], "JSON-RPC"),
        [["-" if row[key] is None else row[key] for key in keys] for row in rows],
    )
    followers = [row["name"] for row in rows if row["role"] == "follower"]
    notes = [
        followers and f"followers: {', '.join(followers)}",
        *{row["starts"] for row in rows},
        *(
            f"{name} is being added; if that was interrupted, run `chandlery network "
            f"add {quote(str(directory))}{' --follower' if role == 'follower' else ''}`"
            for name, role in read_roles_of_partly_added_nodes(directory).items()
        ),
        *faults.describe(),
        *diagnosis.findings,
    ]
    for note in filter(None, notes):
        print(note)


def _node_row(seen: "NodeObservation") -> dict[str, Any]:
    """Return a node's row, whose height is None if the node did not respond."""
    from chandlery.node.networks.layout import FOLLOWER_ROLE, VALIDATOR_ROLE

    node = seen.node
    default_state = "not supervised" if node.directory.exists() else "missing"
    row: dict[str, Any] = {
        "name": node.name,
        "address": "0x" + node.address.hex(),
        "role": node.role,
        "url": node.rpc_url,
        "fault": node.fault,
        "state": seen.process.get("state", default_state),
        "pid": seen.process.get("pid"),
        "exit": seen.process.get("exit"),
        "height": None,
        "round": None,
        "peers": None,
        "silent": None,
        "validators": None,
        "starts": "",
    }
    if status := seen.status:
        row["height"] = status["head"]["height"]
        row["round"] = status["consensus"]["round"]
        row["peers"] = len(status["peers"])
        row["validators"] = len(status["validators"])
        is_member = any(member["self"] for member in status["validators"])
        row["role"] = VALIDATOR_ROLE if is_member else FOLLOWER_ROLE
        if is_member and not status["consensus"]["can_sign"]:
            row["silent"] = status["consensus"]["signing"]
        row["starts"] = describe_genesis_countdown(status)
    return row


FAULT_OPERATION_HELP = {
    "kill": "kill a component with SIGKILL; it stays down until `restart`",
    "pause": "pause a component's processes with SIGSTOP",
    "resume": "resume a paused component",
    "restart": "start a stopped component, or restart a running one",
}
FAULT_RESULT_MESSAGES = {
    "kill": "killed {name}; it stays down until you run `{fault} restart {name}`",
    "pause": "paused {name} until you run `{fault} resume {name}`",
    "resume": "resumed {name}",
    "restart": "restarted {name}; it may need a few seconds to catch up",
}
FAULT_ENTRY_POINT_GROUP = "chandlery.fault_operations"
"""Other packages add operations through this group. Each entry is a function that takes
argparse's object for the subcommands.
"""
SUPERVISOR_RESPONSE_TIMEOUT_S = 120.0
"""Seconds to wait for the supervisor's response. The timeout is long because a
restarted database may have to run crash recovery first.
"""


def configure_fault(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `chandlery fault`."""
    parser.description = (
        "Kill or pause a node or server, damage its data, or partition or delay a "
        "network."
    )
    parser.add_argument(
        "directory",
        type=Path,
        help="the directory of a local network or of a centralized topology",
    )
    actions = parser.add_subparsers(metavar="OPERATION", required=True)
    for name, text in FAULT_OPERATION_HELP.items():
        action = actions.add_parser(name, help=text)
        action.add_argument(
            "component",
            metavar="NAME",
            help="a name from `network status` or `central status`, such as node2 or "
            "db1",
        )
        add_json_flag(action)
        action.set_defaults(run=run_fault_on_component, op=name)
    add_link_fault_subcommands(actions)
    for entry in entry_points(group=FAULT_ENTRY_POINT_GROUP):
        entry.load()(actions)


def run_fault_on_component(arguments: argparse.Namespace) -> int:
    """Ask the supervisor to kill, pause, resume or restart a component."""
    from chandlery.common.documents import did_you_mean_hint
    from chandlery.common.processes.control import (
        control_socket_path,
        send_blocking_request,
    )

    op = arguments.op
    name = arguments.component
    socket = control_socket_path(arguments.directory)
    states = {
        row["name"]: row.get("state")
        for row in send_blocking_request(socket, "list")["components"]
    }
    if name not in states:
        target_kind = "node" if socket.parent == arguments.directory else "component"
        raise CommandError(
            f"there is no {target_kind} '{name}'; {did_you_mean_hint(name, states)}"
        )
    if states[name] == "dead" and op in {"pause", "resume"}:
        raise CommandError(
            f"{name} is not running; restart it first", ExitCode.CHECK_FAILED
        )
    extra = {"restart_after_s": -1} if op == "kill" else {}
    send_blocking_request(
        socket, op, SUPERVISOR_RESPONSE_TIMEOUT_S, component=name, **extra
    )
    if arguments.json:
        print_json({"op": op, "component": name})
    else:
        command = f"chandlery fault {quote(str(arguments.directory))}"
        print(FAULT_RESULT_MESSAGES[op].format(name=name, fault=command))
    return 0
