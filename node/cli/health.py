"""Diagnoses the nodes in a directory, for `doctor`, `status` and `network status`.

`node.app.diagnosis` judges each node's own status. This module adds what no node knows:
which processes run, which directories exist, and which faults are injected.
"""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from shlex import quote
from typing import Any

from chandlery.common.commands import CommandError
from chandlery.common.jsonrpc import NoResponseError, call
from chandlery.common.node_urls import is_node_directory
from chandlery.common.processes import control
from chandlery.common.processes.children import ControlRequestError
from chandlery.node.app.diagnosis import (
    NETWORK_STATUS_COMMAND_HINT,
    describe_faults,
    has_open_fork,
    informational_messages,
    is_chain_halted,
    is_converging,
    local_node_faults,
    network_wide_faults,
    unoptimized_python_notices,
)
from chandlery.node.app.status_types import NodeStatusJson, validate_node_status
from chandlery.node.chain.branches import NODE_FORK_REMEDY, describe_fork
from chandlery.node.config import load_config
from chandlery.node.networks.layout import LocalNode, read_node_directory
from chandlery.node.networks.link_faults import LinkFaults
from chandlery.node.networks.repair import explain_how_to_recover_lost_nodes
from chandlery.node.networks.roster import known_nodes
from chandlery.node.primitives.types import hex_data
from chandlery.node.storage.directory import HALT_MARKER_FILE
from chandlery.node.storage.fork_files import load_fork_record

STATUS_TIMEOUT_S = 5.0
CONVERGENCE_TIMEOUT_S = 5.0
"""Seconds that the nodes of a network get to connect and catch up before that counts as
a problem. They need a moment after a start or a healed partition.
"""
CONVERGENCE_POLL_INTERVAL_S = 0.2
PARTITION_HALT_PREFIX = "the chain is halted: the largest group has"


@dataclass(frozen=True, slots=True)
class NodeObservation:
    """One node's process and status."""

    node: LocalNode
    process: dict[str, Any]
    """The supervisor's row for the node, which is empty without a supervisor."""
    status: NodeStatusJson | None = None
    error: str = ""
    """What was wrong with the response, if the node's port gave one."""


@dataclass(frozen=True, slots=True)
class Diagnosis:
    """The state of a node or local network, which is healthy if it has no findings."""

    observations: list[NodeObservation]
    link_faults: LinkFaults
    findings: list[str]
    remarks: list[str]

    @property
    def is_halted_by_partition(self) -> bool:
        """Whether an injected partition leaves no group with a quorum."""
        return any(text.startswith(PARTITION_HALT_PREFIX) for text in self.findings)

    @property
    def has_outage(self) -> bool:
        """Whether a node is missing or does not respond, or the chain is halted."""
        statuses = [seen.status for seen in self.observations if seen.status]
        if len(statuses) < len(self.observations) or self.is_halted_by_partition:
            return True
        # An isolated node sees a halt even while the others make blocks, and followers
        # notice a real one later than validators.
        validators = [s for s in statuses if s["role"] == "validator"]
        return all(map(is_chain_halted, validators or statuses))


def diagnose_directory(directory: Path) -> Diagnosis:
    """Diagnose a local network or a single node."""
    is_network = not is_node_directory(directory)
    nodes = known_nodes(directory) if is_network else [read_node_directory(directory)]
    listing: dict[str, Any] = {}
    # Nodes run by `chandlery start` have no supervisor.
    with suppress(ControlRequestError):
        socket = nodes[0].directory.parent / control.CONTROL_SOCKET_FILE
        listing = control.send_blocking_request(socket, "list")
    processes = {row["name"]: row for row in listing.get("components", ())}
    faults = LinkFaults(**listing.get("faults", {})) if is_network else LinkFaults()
    wait_s = CONVERGENCE_TIMEOUT_S if is_network and not faults.partition else 0.0
    observations = _observe_nodes(nodes, processes, wait_s)
    statuses = {seen.node.name: seen.status for seen in observations if seen.status}
    findings = explain_how_to_recover_lost_nodes(directory) if is_network else []
    findings += [problem for problem in map(_process_problem, observations) if problem]
    if statuses and not any(map(has_open_fork, statuses.values())):
        advice = _stopped_validators_advice(directory)
        findings += [
            _name_addresses(finding, nodes).replace(NETWORK_STATUS_COMMAND_HINT, advice)
            for finding in _network_findings(statuses, faults)
        ]
    for name, status in statuses.items():
        findings += [f"{name}: {fault.message}" for fault in local_node_faults(status)]
    if not findings:
        # A node that is behind may see a problem that the most advanced one does not.
        for name, status in statuses.items():
            findings += [f"{name}: {fault}" for fault in describe_faults(status)]
    remarks = _remarks(directory, statuses, faults)
    return Diagnosis(observations, faults, findings, remarks)


def _observe_nodes(
    nodes: list[LocalNode], processes: dict[str, dict[str, Any]], wait_s: float
) -> list[NodeObservation]:
    """Ask all nodes. If all respond, give them up to `wait_s` to converge."""
    deadline_s = time.monotonic() + wait_s
    rows = [processes.get(node.name, {}) for node in nodes]
    with ThreadPoolExecutor(len(nodes)) as threads:
        while True:
            observations = list(threads.map(_observe_node, nodes, rows))
            statuses = [seen.status for seen in observations if seen.status]
            may_improve = len(statuses) == len(nodes) and any(
                map(is_converging, statuses)
            )
            if not may_improve or time.monotonic() >= deadline_s:
                return observations
            time.sleep(CONVERGENCE_POLL_INTERVAL_S)


def _observe_node(node: LocalNode, process: dict[str, Any]) -> NodeObservation:
    if process.get("state") == "paused":
        return NodeObservation(node, process)
    has_config = node.directory.exists() and not node.fault
    token = load_config(node.directory).rpc.token if has_config else ""
    try:
        response = call(
            node.rpc_url, "qbft_status", timeout_s=STATUS_TIMEOUT_S, token=token
        )
        status = validate_node_status(response, node.rpc_url)
    except NoResponseError:
        return NodeObservation(node, process)
    except CommandError as error:
        return NodeObservation(node, process, error=str(error))
    if status["node"] != hex_data(node.address):
        return NodeObservation(node, process, error="another node has this port")
    return NodeObservation(node, process, status)


def _process_problem(seen: NodeObservation) -> str:
    """Describe a node that has a directory, but damaged files or no status."""
    node = seen.node
    if node.fault:
        return f"{node.name}: {node.fault}"
    if seen.status or not node.directory.exists():
        return ""
    advice = seen.error or _unresponsive_node_advice(node, seen.process.get("state"))
    return f"{node.name} does not answer at {node.rpc_url}: {advice}"


def _unresponsive_node_advice(node: LocalNode, state: str | None) -> str:
    network = quote(str(node.directory.parent))
    log_path = node.directory / "logs/node.log"
    halt_marker = node.directory / HALT_MARKER_FILE
    if fork := load_fork_record(node.directory).open_fork:
        return f"{describe_fork(fork)}. {NODE_FORK_REMEDY}"
    if halt_marker.exists():
        return f"it has halted, for the reason that is in {halt_marker}"
    if state == "paused":
        return f"it is paused; run `chandlery fault {network} resume {node.name}`"
    if state in {"starting", "running"}:
        return f"its process runs and may still be starting; see {log_path}"
    if state is not None:
        command = f"chandlery fault {network} restart {node.name}"
    elif (node.directory.parent / "descriptor.json").exists():
        command = f"chandlery network up {network}"
    else:
        command = f"chandlery start {quote(str(node.directory))}"
    return f"start it with `{command}`, and see {log_path} for why it stopped"


def _network_findings(
    statuses: dict[str, NodeStatusJson], faults: LinkFaults
) -> list[str]:
    """Return the network-wide problems, as the best-informed node sees them."""
    newest = max(
        statuses.values(),
        key=lambda s: (
            s["head"]["height"],
            s["role"] == "validator",
            len(s["peers"]),
        ),
    )
    signers = [
        name
        for name, status in statuses.items()
        if any(row["self"] for row in status["validators"])
        and status["consensus"]["can_sign"]
    ]
    largest_group = len(faults.largest_connected_group(signers))
    findings = []
    if faults.partition and largest_group < newest["quorum"]:
        findings.append(
            f"{PARTITION_HALT_PREFIX} {largest_group} of "
            f"{len(newest['validators'])} validators signing, and {newest['quorum']} "
            "are needed"
        )
    # Each node knows only the transactions that it has dropped itself.
    disputes = {
        row["hash"]: row
        for status in statuses.values()
        for row in status.get("disputed_transactions", ())
    }
    slow_transactions = {
        row["hash"]: row
        for status in statuses.values()
        for row in status.get("slow_transactions", ())
    }
    combined = newest.copy()
    combined["slow_transactions"] = list(slow_transactions.values())
    combined["disputed_transactions"] = list(disputes.values())
    return findings + [fault.message for fault in network_wide_faults(combined)]


def _remarks(
    directory: Path, statuses: dict[str, NodeStatusJson], faults: LinkFaults
) -> list[str]:
    remarks = [
        f"{name}: {notice}"
        for name, status in statuses.items()
        for notice in informational_messages(status)
    ]
    remarks += unoptimized_python_notices(statuses)
    heal_hint = f"`chandlery fault {quote(str(directory))} heal` ends it"
    return remarks + [f"{line}; {heal_hint}" for line in faults.describe()]


def _stopped_validators_advice(directory: Path) -> str:
    """Return advice on how to investigate validators that are not running."""
    if is_node_directory(directory):
        return "their operators can find the cause with `chandlery doctor`"
    return f"`chandlery network status {quote(str(directory))}` shows which nodes run"


def _name_addresses(message: str, nodes: list[LocalNode]) -> str:
    """Insert each node's name before its address in a sentence."""
    for node in nodes:
        address = hex_data(node.address)
        message = message.replace(address, f"{node.name} {address}")
    return message
