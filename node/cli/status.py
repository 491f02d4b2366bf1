"""`chandlery status` shows the state of a node or local network, and `chandlery doctor`
diagnoses its problems.
"""

import argparse
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from chandlery.common.commands import (
    CommandError,
    ExitCode,
    add_json_flag,
    print_json,
    print_table,
)
from chandlery.common.jsonrpc import call
from chandlery.common.node_urls import (
    is_node_directory,
    node_argument_or_default,
    parse_directory_argument,
)
from chandlery.node.app.diagnosis import (
    describe_faults,
    describe_genesis_countdown,
    informational_messages,
    min_network_latency_ms,
    unoptimized_python_notices,
)
from chandlery.node.app.status_types import (
    NodeStatusJson,
    ValidatorStatus,
    validate_node_status,
)
from chandlery.node.cli.arguments import (
    add_node_argument,
    get_node_url_or_directory,
)

if TYPE_CHECKING:
    from chandlery.node.networks.layout import LocalNode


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
        # The status of a dev chain is printed without a diagnosis.
        with suppress(CommandError):
            findings = describe_faults(validate_node_status(status, arguments.url))
            status = {**status, "healthy": not findings, "findings": findings}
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
                "-" if row.get("self") else _format_yes_no(row["signs"]),
                ", ".join(row["heard"]) or "-",
            )
            for row in status["validators"]
        ],
    )
    if findings := describe_faults(status):
        print()
        print("\n".join(findings))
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


def status_summary_rows(status: NodeStatusJson) -> list[tuple[str, str]]:
    """Return the labels and values that `status` prints above the validator table."""
    consensus = status["consensus"]
    head = status["head"]
    time_left = describe_genesis_countdown(status)
    latency_ms = min_network_latency_ms(status)
    return [
        *([("not started", time_left)] if time_left else []),
        ("chain", str(status["chain_id"])),
        ("head", f"{head['height']}  {head['hash']}  {head['age_s']:.1f} s old"),
        ("consensus", f"height {consensus['height']}, round {consensus['round']}"),
        ("role", status["role"]),
        ("signing", consensus["signing"]),
        ("executor", status["executor"]),
        ("node", "compiled" if status.get("compiled") else "interpreted"),
        ("hard fork", status["settings"]["fork"]),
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
    parser.add_argument(
        "--full",
        action="store_true",
        help="first read and verify all stored data, of running and stopped nodes",
    )
    add_json_flag(parser)
    parser.set_defaults(run=run_doctor)


def run_doctor(arguments: argparse.Namespace) -> int:
    """Print the diagnosis. The exit code is 1 if there is a problem."""
    arguments.url = node_argument_or_default(get_node_url_or_directory(arguments))
    folder = parse_directory_argument(arguments.url)
    is_full = getattr(arguments, "full", False)
    faults = _check_stored_data(arguments.url, folder) if is_full else []
    full_check = ("damaged" if faults else "intact") if is_full else ""
    if folder is not None:
        from chandlery.node.cli.health import diagnose_directory

        diagnosis = diagnose_directory(folder)
        faults += diagnosis.findings
        notes = diagnosis.remarks
        statuses = [seen.status for seen in diagnosis.observations]
    else:
        status = validate_node_status(fetch_node_status(arguments.url), arguments.url)
        faults += describe_faults(status)
        notes = [
            *informational_messages(status),
            *unoptimized_python_notices({"this node": status}),
        ]
        statuses = [status]
    stored_data = _stored_data_verdict(statuses, full_check)
    if arguments.json:
        document = {"healthy": not faults, "findings": faults, "remarks": notes}
        print_json({**document, "stored_data": stored_data})
    else:
        lines = faults or [SUMMARIES[stored_data]]
        if faults and stored_data == "intact":
            lines = [*faults, "all stored data was read, and is intact"]
        print("\n".join([*lines, *notes]))
    return int(ExitCode.CHECK_FAILED if faults else ExitCode.OK)


SUMMARIES = {
    "intact": "all is well; all stored data was read, and is intact",
    "scrubbed": "all is well; the stored data was intact at its last scrub",
    "unchecked": "running well, but the stored data is unchecked; --full checks it",
}
"""What `doctor` prints if it has no finding, by what is known of the stored data."""


def _check_stored_data(url: str, folder: Path | None) -> list[str]:
    """Check all data of the nodes, and return the findings that no status shows."""
    from chandlery.node.cli.data_check import check_local_node, check_running_node
    from chandlery.node.cli.snapshots import progress_printer
    from chandlery.node.networks.roster import known_nodes

    progress = progress_printer()
    if folder is None:
        check_running_node(url, None, progress)
        return []
    is_node = is_node_directory(folder)
    nodes = read_nodes_in_directory(folder) if is_node else known_nodes(folder)
    return [finding for node in nodes for finding in check_local_node(node, progress)]


def _stored_data_verdict(statuses: list[NodeStatusJson | None], full_check: str) -> str:
    """Return "damaged", or else a key of SUMMARIES. `full_check` is the
    result of `--full`, or "".
    """
    damages = [status.get("damage") if status else None for status in statuses]
    if any(damage and damage["unrepaired"] for damage in damages):
        return "damaged"
    if full_check:
        return full_check
    is_scrubbed = all(damage and damage["scrubs"] for damage in damages)
    return "scrubbed" if is_scrubbed else "unchecked"
