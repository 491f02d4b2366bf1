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
from chandlery.node.app.status_types import STATUS_FIELD_TYPES as STATUS_FIELD_TYPES
from chandlery.node.app.status_types import (
    NodeStatusJson,
    ValidatorStatus,
)
from chandlery.node.app.status_types import validate_node_status as validate_node_status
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
                "-" if row.get("self") else _format_yes_no(row.get("signs", True)),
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
        from chandlery.node.cli.health import diagnose_directory

        diagnosis = diagnose_directory(folder)
        faults = diagnosis.findings
        notes = diagnosis.remarks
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
