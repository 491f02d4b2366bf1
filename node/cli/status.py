"""`chandlery status` shows the state of a node or local network, and `chandlery doctor`
diagnoses its problems.
"""

import argparse
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING, Any, cast

from chandlery.common.commands import (
    CommandError,
    Exit,
    add_json_flag,
    print_json,
    print_table,
)
from chandlery.common.jsonrpc import NoAnswer, call
from chandlery.common.node_urls import folder_of, is_node, named_node
from chandlery.node.app.diagnosis import (
    LOOK,
    countdown,
    diagnose,
    least_wait_ms,
    network_findings,
    own_findings,
    remarks,
    slow_python,
)
from chandlery.node.app.status_types import (
    Status,
    ValidatorStatus,
)
from chandlery.node.cli.arguments import add_node_argument, node_argument

if TYPE_CHECKING:
    from chandlery.node.networks.layout import NodePlace


PARTS = {"head": dict, "consensus": dict, "pool": dict, "validators": list}


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `chandlery status`."""
    parser.description = "Show a node's height, consensus round, peers and pool."
    add_node_argument(parser)
    add_json_flag(parser)
    parser.set_defaults(run=run)


def run(arguments: argparse.Namespace) -> int:
    """Print the status of a node, or a table of a local network's nodes."""
    arguments.url = named_node(node_argument(arguments))
    folder = folder_of(arguments.url)
    if folder is not None:
        if not is_node(folder):
            from chandlery.node.cli.network import run_status

            return run_status(argparse.Namespace(directory=folder, json=arguments.json))
        arguments.url = places_of(folder)[0].rpc_url
    status = status_of(arguments.url, folder)
    if arguments.json:
        print_json(status)
        return 0
    status = network_status(status, arguments.url)
    for name, value in summary(status):
        print(f"{name:<12}{value}")
    print()
    print_table(
        ("validator", "connected", "round trip", "signs", "heard in this round"),
        [
            (
                row["address"],
                _yes(row["connected"]),
                _trip(row),
                "-" if row.get("self") else _yes(row.get("signs", True)),
                ", ".join(row["heard"]) or "-",
            )
            for row in status["validators"]
        ],
    )
    return 0


def places_of(folder: Path) -> "list[NodePlace]":
    """Return the nodes in `folder`, which holds either a local network or a single
    node.
    """
    from chandlery.node.networks.layout import read_network, read_node

    return [read_node(folder)] if is_node(folder) else read_network(folder)


def status_of(url: str, node: Path | None = None) -> Any:
    """Call `qbft_status` at `url`. If a node directory is given, authenticate with the
    RPC token from its node.toml.
    """
    token = None
    if node is not None:
        from chandlery.node.config import load_config

        token = load_config(node, environment={}).rpc.token
    return call(url, "qbft_status", token=token)


def network_status(status: Any, url: str) -> Status:
    """Return `status` if it comes from a validator or follower. Raises CommandError for
    a dev chain or any other server.
    """
    if isinstance(status, dict):
        if status.get("dev"):
            raise CommandError(
                f"{url} is a development chain, which has no validator network"
            )
        if all(isinstance(status.get(name), kind) for name, kind in PARTS.items()):
            return cast("Status", status)
    raise CommandError(f"{url} returned a status that this version does not understand")


def summary(status: Status) -> list[tuple[str, str]]:
    """Return the labels and values that `status` prints above the validator table."""
    consensus = status["consensus"]
    head = status["head"]
    when, ms = countdown(status), least_wait_ms(status)
    return [
        *([("not started", when)] if when else []),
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
        *([("min latency", f"{ms:.0f} ms per order (network delay)")] if ms else []),
    ]


def _trip(row: ValidatorStatus) -> str:
    """Format the round-trip time to a validator."""
    ms = row.get("round_trip_ms")
    return "-" if ms is None or row.get("self") else f"{ms} ms"


def _yes(value: bool) -> str:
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
    arguments.url = named_node(node_argument(arguments))
    folder = folder_of(arguments.url)
    if folder is not None:
        faults, notes = _examine(folder)
    else:
        status = network_status(status_of(arguments.url), arguments.url)
        faults = diagnose(status)
        notes = [*remarks(status), *slow_python({"this node": status})]
    if arguments.json:
        document = {"healthy": not faults, "findings": faults, "remarks": notes}
        print_json(document)
    else:
        for sentence in [*(faults or ["all is well"]), *notes]:
            print(sentence)
    return int(Exit.CHECK_FAILED if faults else Exit.OK)


def _examine(directory: Path) -> tuple[list[str], list[str]]:
    """Diagnose all nodes in a directory, and return a list of problems and a list of
    informational remarks.

    Each node's status is checked for that node's own problems. Network-wide problems
    are taken from the status of the node with the highest block.
    """
    faults, notes = [], []
    found: list[tuple[NodePlace, Status]] = []
    places = places_of(directory)
    for place in places:
        try:
            status = status_of(place.rpc_url, place.directory)
        except NoAnswer:
            remedy = _remedy_for_silence(place)
            faults.append(f"{place.name} does not answer at {place.rpc_url}: {remedy}")
        else:
            found.append((place, network_status(status, place.rpc_url)))
    if found:
        _, witness = max(found, key=lambda item: int(item[1]["head"]["height"]))
        faults += [
            _with_node_names(f.sentence, places) for f in network_findings(witness)
        ]
    for place, status in found:
        faults += [f"{place.name}: {f.sentence}" for f in own_findings(status)]
        notes += [f"{place.name}: {sentence}" for sentence in remarks(status)]
    notes += slow_python({place.name: status for place, status in found})
    look = _running_nodes_advice(directory)
    notes += _injected_faults(directory)
    return [fault.replace(LOOK, look) for fault in faults], notes


def _injected_faults(directory: Path) -> list[str]:
    """Describe the faults that `chandlery fault` has put into a network's links."""
    from chandlery.common.processes.children import ControlError
    from chandlery.node.networks.supervisor import active_faults

    try:
        lines = active_faults(directory).sentences()
    except ControlError:  # No supervisor runs these nodes.
        return []
    heal = f"`chandlery fault {quote(str(directory))} heal` ends it"
    return [f"{line}; {heal}" for line in lines]


def _running_nodes_advice(directory: Path) -> str:
    """Return advice on how to investigate validators that are not running.

    For a local network, the advice names a command that lists its nodes. For a single
    node, the advice refers the user to the other validators' operators.
    """
    if is_node(directory):
        return "their operators can find the cause with `chandlery doctor`"
    return f"`chandlery network status {quote(str(directory))}` shows which nodes run"


def _remedy_for_silence(place: "NodePlace") -> str:
    """Return advice for a node of a local network that does not respond."""
    from chandlery.common.processes.children import ControlError
    from chandlery.common.processes.control import CONTROL_SOCKET, call_control

    network, log = place.directory.parent, place.directory / "logs/node.log"
    where = quote(str(network))
    try:
        rows = call_control(network / CONTROL_SOCKET, "list")["components"]
    except ControlError:
        command = f"chandlery start {quote(str(place.directory))}"
        if (network / "descriptor.json").exists():
            command = f"chandlery network up {where}"
    else:
        state = next((row["state"] for row in rows if row["name"] == place.name), "")
        if state == "paused":
            return f"it is paused; run `chandlery fault {where} resume {place.name}`"
        if state in {"starting", "running"}:
            return f"its process runs and may still be starting; see {log}"
        command = f"chandlery fault {where} restart {place.name}"
    return f"start it with `{command}`, and see {log} for why it stopped"


def _with_node_names(sentence: str, places: "list[NodePlace]") -> str:
    """Insert each node's name before its address in a sentence."""
    for place in places:
        address = "0x" + place.address.hex()
        sentence = sentence.replace(address, f"{place.name} {address}")
    return sentence
