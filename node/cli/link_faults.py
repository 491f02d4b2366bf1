"""`chandlery fault DIR partition`, `delay` and `heal`: faults in the links between the
nodes of a local network.
"""

import argparse
import re
import sys
from decimal import Decimal
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING, Any

from chandlery.common.commands import CommandError, ExitCode, add_json_flag, print_json
from chandlery.node.cli.arguments import parse_node_name

if TYPE_CHECKING:
    from chandlery.node.networks.link_faults import LinkFaults

RECONNECT_TIMEOUT_S = 30.0
POLL_INTERVAL_S = 0.2
MESSAGE_DELAYS_PER_ROUND = 4
"""A round carries the transaction, the PROPOSAL, the PREPAREs and the COMMITs."""
_DURATION_PATTERN = re.compile(r"([0-9]{1,9})|([0-9]{0,9}\.?[0-9]{1,9}) ?(ms|s)")


def add_link_fault_subcommands(actions: Any) -> None:
    """Add these operations to the subparsers of `chandlery fault`."""
    partition = actions.add_parser(
        "partition", help="split a local network into groups that cannot communicate"
    )
    partition.add_argument(
        "groups",
        nargs="+",
        metavar="GROUP",
        help="nodes joined by commas, such as node1,node2; the unlisted nodes form "
        "one more group, and an earlier partition is replaced",
    )
    delay = actions.add_parser(
        "delay", help="delay the messages between a local network's nodes"
    )
    delay.add_argument(
        "delay",
        metavar="MS",
        help="the one-way delay, such as 200, 200ms or 0.2s; at most 1s, and 0 ends it",
    )
    delay.add_argument(
        "nodes",
        nargs="*",
        metavar="NAME",
        help="the nodes whose links are delayed (default: all); a link has the "
        "greater delay of its two nodes",
    )
    heal = actions.add_parser("heal", help="end the partition and all delays")
    for op, parser in (("partition", partition), ("delay", delay), ("heal", heal)):
        add_json_flag(parser)
        parser.set_defaults(run=run, op=op)


def run(arguments: argparse.Namespace) -> int:
    """Change the faults, and return once the nodes' connections reflect them."""
    from chandlery.common.processes.control import (
        control_socket_path,
        send_blocking_request,
    )
    from chandlery.node.networks.link_faults import LinkFaults
    from chandlery.node.networks.supervisor import active_link_faults

    directory: Path = arguments.directory
    request = _build_fault_request(arguments)
    socket = control_socket_path(directory)
    if socket.parent != directory:
        raise CommandError(
            f"{arguments.op} works only on a local network; `chandlery bench faults` "
            "lists the faults that the benchmark injects into centralized topologies"
        )
    rows = send_blocking_request(socket, "list", sampled=False)["components"]
    # Trying the request here first makes a mistake in it a usage error.
    active_link_faults(directory).apply_fault_request(
        arguments.op, request, [row["name"] for row in rows]
    )
    response = send_blocking_request(socket, arguments.op, **request)
    faults = LinkFaults(**response["faults"])
    stopped = {r["name"]: r["state"] for r in rows if r["state"] in ("paused", "dead")}
    _wait_until_links_reflect_faults(
        directory, faults, response["routes"], set(stopped)
    )
    if arguments.op == "delay":
        _warn_if_timeouts_are_too_short(directory, request["delay_ms"])
    if arguments.json:
        print_json({"op": arguments.op, "faults": faults.as_json()})
        return int(ExitCode.OK)
    command = f"chandlery fault {quote(str(directory))}"
    lines = faults.describe()
    print("\n".join(lines) or "no partition or delay is active")
    if lines:
        print(f"run `{command} heal` to end {'them' if lines[1:] else 'it'}")
    for name, state in stopped.items():
        remedy = "resume" if state == "paused" else "restart"
        print(f"{name} is {state} until you run `{command} {remedy} {name}`")
    return int(ExitCode.OK)


def _warn_if_timeouts_are_too_short(directory: Path, delay_ms: int) -> None:
    from chandlery.node.chain.genesis import load_genesis
    from chandlery.node.networks.layout import read_network
    from chandlery.node.networks.membership import node_status

    for node in read_network(directory):
        # The validators may have changed the round timeout since the genesis.
        if settings := (node_status(node) or {}).get("settings"):
            break
    else:
        return
    factor = load_genesis(node.directory).consensus.round_timeout_cap_factor
    max_timeout_ms = settings["round_timeout_ms"] * factor
    max_delay_ms = max_timeout_ms // MESSAGE_DELAYS_PER_ROUND
    if delay_ms > max_delay_ms:
        print(
            f"warning: round timeouts are capped at {max_timeout_ms} ms, which is "
            f"enough for a delay of {max_delay_ms} ms; blocks may now need several "
            "rounds or stop",
            file=sys.stderr,
        )


def _build_fault_request(arguments: argparse.Namespace) -> dict[str, Any]:
    if arguments.op == "partition":
        return {"groups": parse_partition_groups(arguments.groups)}
    if arguments.op == "delay":
        nodes = [
            name for group in parse_partition_groups(arguments.nodes) for name in group
        ]
        return {"delay_ms": parse_delay_ms(arguments.delay), "nodes": nodes}
    return {}


def parse_partition_groups(args: list[str]) -> list[list[str]]:
    """Split the words into groups of names. A space next to a comma is ignored, and
    `|` separates groups as it does in the output of `network status`.
    """
    text = re.sub(r"\s*,\s*", ",", " ".join(args).replace("|", " "))
    return [
        [parse_node_name(n) for n in group.split(",") if n] for group in text.split()
    ]


def parse_delay_ms(text: str) -> int:
    """Return a delay in whole milliseconds. Raises CommandError."""
    if match := _DURATION_PATTERN.fullmatch(text.strip().lower()):
        ms = Decimal(match[1] or match[2]) * (1000 if match[3] == "s" else 1)
        if ms == int(ms):
            return int(ms)
    raise CommandError("the delay must be whole milliseconds, such as 200ms or 0.2s")


def _wait_until_links_reflect_faults(
    directory: Path,
    faults: "LinkFaults",
    routes: dict[str, list[str]],
    stopped: set[str],
) -> None:
    """Wait until no connection bypasses its relay, and the validators that may reach
    each other are connected. Warn if that does not happen in time.
    """
    from chandlery.common.timing import wait_until
    from chandlery.node.networks.layout import read_network
    from chandlery.node.networks.membership import node_status

    nodes = [p for p in read_network(directory) if p.name in routes.keys() - stopped]
    names = {f"0x{node.address.hex()}": node.name for node in nodes}

    def is_settled(name: str, status: dict[str, Any] | None) -> bool:
        if status is None:
            return False
        relays = dict(line.split("@") for line in routes.get(name, ()))
        peers = {peer["address"]: peer for peer in status["peers"]}
        members = {row["address"] for row in status["validators"]}
        for address, other in names.items():
            if (peer := peers.get(address)) is None:
                is_expected = other != name and {address, status["node"]} <= members
                if is_expected and not faults.is_link_cut(name, other):
                    return False
            elif faults.is_link_cut(name, other) or not (
                peer["inbound"] or relays.get(address) in (None, peer["endpoint"])
            ):
                return False
        return True

    def are_settled() -> bool:
        return all(is_settled(node.name, node_status(node)) for node in nodes)

    try:
        wait_until(are_settled, "the links", RECONNECT_TIMEOUT_S, POLL_INTERVAL_S)
    except TimeoutError:
        print(
            f"warning: after {RECONNECT_TIMEOUT_S:g} s, not all nodes have reconnected "
            f"accordingly; run `chandlery doctor {quote(str(directory))}`",
            file=sys.stderr,
        )
