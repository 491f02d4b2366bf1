"""`chandlery status` shows the state of a node or local network, and `chandlery doctor`
diagnoses its problems.
"""

import argparse
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING, Any, cast

from chandlery.common.commands import (
    CommandError,
    ExitCode,
    add_json_flag,
    print_json,
    print_table,
)
from chandlery.common.jsonrpc import NoResponseError, call
from chandlery.common.node_urls import (
    is_node_directory,
    node_argument_or_default,
    parse_directory_argument,
)
from chandlery.node.app.diagnosis import (
    NETWORK_STATUS_COMMAND_HINT,
    describe_faults,
    describe_genesis_countdown,
    informational_messages,
    local_node_faults,
    min_network_latency_ms,
    network_wide_faults,
    unoptimized_python_notices,
)
from chandlery.node.app.status_types import (
    NodeStatusJson,
    ValidatorStatus,
)
from chandlery.node.cli.arguments import (
    add_node_argument,
    get_node_url_or_directory,
)

if TYPE_CHECKING:
    from chandlery.node.networks.layout import LocalNode


STATUS_FIELD_TYPES = {"head": dict, "consensus": dict, "pool": dict, "validators": list}


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `chandlery status`."""
    parser.description = "Show a node's height, consensus round, peers and pool."
    add_node_argument(parser)
    add_json_flag(parser)
    parser.set_defaults(run=run)


def run(arguments: argparse.Namespace) -> int:
    """Print the status of a node, or a table of a local network's nodes."""
    arguments.url = node_argument_or_default(get_node_url_or_directory(arguments))
    folder = parse_directory_argument(arguments.url)
    if folder is not None:
        if not is_node_directory(folder):
            from chandlery.node.cli.network import run_status

            return run_status(argparse.Namespace(directory=folder, json=arguments.json))
        arguments.url = read_nodes_in_directory(folder)[0].rpc_url
    status = fetch_node_status(arguments.url, folder)
    if arguments.json:
        print_json(status)
        return 0
    status = validate_node_status(status, arguments.url)
    for name, value in status_summary_rows(status):
        print(f"{name:<12}{value}")
    print()
    print_table(
        ("validator", "connected", "round trip", "signs", "heard in this round"),
        [
            (
                row["address"],
                _format_yes_no(row["connected"]),
                _format_rtt(row),
                "-" if row.get("self") else _format_yes_no(row.get("signs", True)),
                ", ".join(row["heard"]) or "-",
            )
            for row in status["validators"]
        ],
    )
    return 0


def read_nodes_in_directory(folder: Path) -> "list[LocalNode]":
    """Return the nodes in `folder`, which holds either a local network or a single
    node.
    """
    from chandlery.node.networks.layout import read_network, read_node_directory

    return (
        [read_node_directory(folder)]
        if is_node_directory(folder)
        else read_network(folder)
    )


def fetch_node_status(url: str, node: Path | None = None) -> Any:
    """Call `qbft_status` at `url`. If a node directory is given, authenticate with the
    RPC token from its node.toml.
    """
    token = None
    if node is not None:
        from chandlery.node.config import load_config

        token = load_config(node, environment={}).rpc.token
    return call(url, "qbft_status", token=token)


def validate_node_status(status: Any, url: str) -> NodeStatusJson:
    """Return `status` if it comes from a validator or follower. Raises CommandError for
    a dev chain or any other server.
    """
    if isinstance(status, dict):
        if status.get("dev"):
            raise CommandError(
                f"{url} is a development chain, which has no validator network"
            )
        if all(
            isinstance(status.get(name), kind)
            for name, kind in STATUS_FIELD_TYPES.items()
        ):
            return cast("NodeStatusJson", status)
    raise CommandError(f"{url} returned a status that this version does not understand")


def status_summary_rows(status: NodeStatusJson) -> list[tuple[str, str]]:
    """Return the labels and values that `status` prints above the validator table."""
    consensus = status["consensus"]
    head = status["head"]
    time_left, latency_ms = (
        describe_genesis_countdown(status),
        min_network_latency_ms(status),
    )
    return [
        *([("not started", time_left)] if time_left else []),
        ("chain", str(status["chain_id"])),
        ("head", f"{head['height']}  {head['hash']}  {head['age_s']:.1f} s old"),
        ("consensus", f"height {consensus['height']}, round {consensus['round']}"),
        ("role", status.get("role", "-")),
        ("signing", consensus["signing"]),
        ("executor", status["executor"]),
        ("node", "compiled" if status.get("compiled") else "interpreted"),
        ("hard fork", status.get("settings", {}).get("fork", "-")),
        ("pool", f"{status['pool']['executable']} executable"),
        ("peers", str(len(status["peers"]))),
        *(
            [("min latency", f"{latency_ms:.0f} ms per order (network delay)")]
            if latency_ms
            else []
        ),
    ]


def _format_rtt(row: ValidatorStatus) -> str:
    """Format the round-trip time to a validator."""
    ms = row.get("round_trip_ms")
    return "-" if ms is None or row.get("self") else f"{ms} ms"


def _format_yes_no(value: bool) -> str:
    return "yes" if value else "no"


def configure_doctor(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `chandlery doctor`."""
    parser.description = (
        "Diagnose a node or network, and suggest how to fix each problem.\n"
        "The exit code is 1 if there is a problem."
    )
    add_node_argument(parser)
    add_json_flag(parser)
    parser.set_defaults(run=run_doctor)


def run_doctor(arguments: argparse.Namespace) -> int:
    """Print the diagnosis. The exit code is 1 if there is a problem."""
    arguments.url = node_argument_or_default(get_node_url_or_directory(arguments))
    folder = parse_directory_argument(arguments.url)
    if folder is not None:
        faults, notes = _diagnose_nodes(folder)
    else:
        status = validate_node_status(fetch_node_status(arguments.url), arguments.url)
        faults = describe_faults(status)
        notes = [
            *informational_messages(status),
            *unoptimized_python_notices({"this node": status}),
        ]
    if arguments.json:
        document = {"healthy": not faults, "findings": faults, "remarks": notes}
        print_json(document)
    else:
        for message in [*(faults or ["all is well"]), *notes]:
            print(message)
    return int(ExitCode.CHECK_FAILED if faults else ExitCode.OK)


def _diagnose_nodes(directory: Path) -> tuple[list[str], list[str]]:
    """Diagnose all nodes in a directory, and return a list of problems and a list of
    informational remarks.

    Each node's status is checked for that node's own problems. Network-wide problems
    are taken from the status of the node with the highest block.
    """
    faults, notes = [], []
    statuses: list[tuple[LocalNode, NodeStatusJson]] = []
    nodes = read_nodes_in_directory(directory)
    for node in nodes:
        try:
            status = fetch_node_status(node.rpc_url, node.directory)
        except NoResponseError:
            remedy = _unresponsive_node_advice(node)
            faults.append(f"{node.name} does not answer at {node.rpc_url}: {remedy}")
        else:
            statuses.append((node, validate_node_status(status, node.rpc_url)))
    if statuses:
        _, newest_status = max(
            statuses, key=lambda item: int(item[1]["head"]["height"])
        )
        faults += [
            _prefix_addresses_with_names(f.message, nodes)
            for f in network_wide_faults(newest_status)
        ]
    for node, status in statuses:
        faults += [f"{node.name}: {f.message}" for f in local_node_faults(status)]
        notes += [f"{node.name}: {notice}" for notice in informational_messages(status)]
    notes += unoptimized_python_notices(
        {node.name: status for node, status in statuses}
    )
    advice = _stopped_validators_advice(directory)
    notes += _describe_injected_faults(directory)
    return [
        fault.replace(NETWORK_STATUS_COMMAND_HINT, advice) for fault in faults
    ], notes


def _describe_injected_faults(directory: Path) -> list[str]:
    """Describe the faults that `chandlery fault` has put into a network's links."""
    from chandlery.common.processes.children import ControlRequestError
    from chandlery.node.networks.supervisor import active_link_faults

    try:
        lines = active_link_faults(directory).describe()
    except ControlRequestError:  # No supervisor runs these nodes.
        return []
    heal_hint = f"`chandlery fault {quote(str(directory))} heal` ends it"
    return [f"{line}; {heal_hint}" for line in lines]


def _stopped_validators_advice(directory: Path) -> str:
    """Return advice on how to investigate validators that are not running.

    For a local network, the advice names a command that lists its nodes. For a single
    node, the advice refers the user to the other validators' operators.
    """
    if is_node_directory(directory):
        return "their operators can find the cause with `chandlery doctor`"
    return f"`chandlery network status {quote(str(directory))}` shows which nodes run"


def _unresponsive_node_advice(node: "LocalNode") -> str:
    """Return advice for a node of a local network that does not respond."""
    from chandlery.common.processes.children import ControlRequestError
    from chandlery.common.processes.control import (
        CONTROL_SOCKET_FILE,
        send_blocking_request,
    )

    network_dir, log_path = node.directory.parent, node.directory / "logs/node.log"
    quoted_dir = quote(str(network_dir))
    try:
        rows = send_blocking_request(network_dir / CONTROL_SOCKET_FILE, "list")[
            "components"
        ]
    except ControlRequestError:
        command = f"chandlery start {quote(str(node.directory))}"
        if (network_dir / "descriptor.json").exists():
            command = f"chandlery network up {quoted_dir}"
    else:
        state = next((row["state"] for row in rows if row["name"] == node.name), "")
        if state == "paused":
            return (
                f"it is paused; run `chandlery fault {quoted_dir} resume {node.name}`"
            )
        if state in {"starting", "running"}:
            return f"its process runs and may still be starting; see {log_path}"
        command = f"chandlery fault {quoted_dir} restart {node.name}"
    return f"start it with `{command}`, and see {log_path} for why it stopped"


def _prefix_addresses_with_names(message: str, nodes: "list[LocalNode]") -> str:
    """Insert each node's name before its address in a sentence."""
    for node in nodes:
        address = "0x" + node.address.hex()
        message = message.replace(address, f"{node.name} {address}")
    return message
