"""Runs the nodes of a local network, in the foreground or in the background.

    missing = start_background_network(DIR, places, keep_alive=False)
    stop_background_network(DIR)

A node that crashes is restarted. A node that was killed, or that refused to start,
stays down. `RestartOnCrash` implements and explains this policy.
"""

import asyncio
import json
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from http import HTTPStatus
from pathlib import Path
from shlex import quote
from typing import Any

from chandlery.common.disks import refuse_windows_drive
from chandlery.common.install_info import PYTHON_MODULE_COMMAND
from chandlery.common.jsonrpc import NoResponseError, call
from chandlery.common.log_files import reopen_logs_on_sighup
from chandlery.common.ports import is_port_in_use
from chandlery.common.processes.children import (
    Command,
    ControlRequestError,
    ProcessManager,
    ProcessStartError,
)
from chandlery.common.processes.component import (
    Component,
    ImmediatelyReadyServer,
    RunState,
)
from chandlery.common.processes.control import (
    CONTROL_SOCKET_FILE,
    send_blocking_request,
)
from chandlery.common.processes.launching import (
    launch_supervisor,
    start_lock,
    wait_for_earlier_start,
)
from chandlery.common.processes.meter import ResourceMeter, is_process_alive
from chandlery.common.processes.supervisor import (
    ComponentSupervisor,
    LogCallback,
    RestartOnCrash,
    find_leftover_pids,
)
from chandlery.common.timing import wait_until
from chandlery.node.chain.validators import quorum
from chandlery.node.networks.layout import (
    VALIDATOR_ROLE,
    LocalNode,
    NetworkError,
    nodes_from_descriptor,
    read_network,
)
from chandlery.node.networks.link_faults import LinkFaultInjector, LinkFaults

DISHONEST_NODE_MODULE = "chandlery.contract_testing.testing.dishonest"
"""The test program that a `restart` request with `dishonest` runs instead of the node,
until the next `restart`.
"""


class ManagedProcess(Component):
    """A supervised component that consists of one process. It counts as ready as soon
    as the process has started.
    """

    def __init__(
        self,
        name: str,
        role: str,
        command: Sequence[str],
        log_path: Path,
        environment: Mapping[str, str] | None = None,
    ) -> None:
        node = Command(
            tuple(command),
            environment or {},
            log_path=log_path,
            # SIGTERM lets the node close its files.
            parent_death_signal=signal.SIGTERM,
        )
        super().__init__(name, role, [ImmediatelyReadyServer(name, node)])


class Supervisor(ComponentSupervisor):
    """Runs the nodes until `stop` is called or a shutdown is requested."""

    unknown_component_message = "no component '{name}'; there are: {known}"

    def __init__(
        self, directory: Path, processes: Sequence[Component], say: LogCallback
    ) -> None:
        meter = ResourceMeter(str(directory.absolute()))
        super().__init__(
            ProcessManager(meter.on_process_exit), meter, RestartOnCrash(), say
        )
        for process in processes:
            self.register(process)
        self._control_socket_path = directory / CONTROL_SOCKET_FILE

    async def run(self, ready: Callable[[], None], keep_alive: bool = False) -> None:
        """Start all nodes, call `ready`, and serve the control socket until shutdown.
        Then stop all nodes.
        """
        self.restart_policy = RestartOnCrash(restarts_on_intentional_exit=keep_alive)
        stopped = await self.supervise(self._control_socket_path, ready)
        self.log_callback(f"stopped: {', '.join(stopped) or 'nothing was running'}")

    async def start(self) -> None:
        """Start all nodes concurrently. If one exits early, the others keep running."""
        with suppress(ProcessStartError):
            await super().start()

    async def handle_request(self, op: str, request: dict[str, Any]) -> dict[str, Any]:
        """Handle one request from the control socket."""
        if (
            op in {"kill", "pause", "resume"}
            and self.find_component(request).pid is None
        ):
            name = request["component"]
            raise ControlRequestError(f"{name} is not running; restart it first")
        return await super().handle_request(op, request)

    def describe_component(self, component: Component) -> dict[str, Any]:
        """Return a component's row for the control socket's `list` operation."""
        row = super().describe_component(component)
        return row if row["pid"] is None else {**row, "exit": None}

    def format_start_message(self, component: Component, took_s: float) -> str:
        return f"{component.name}: started, pid {component.pid}"

    def format_exit_message(self, component: Component, after_s: float | None) -> str:
        name = component.name
        consequence = (
            f"stays down; see logs/ of {name}, start it with the control op `restart`"
            if after_s is None
            else f"again in {after_s:g} s"
        )
        return f"{name}: ended ({component.exit_description}), {consequence}"


class NetworkSupervisor(Supervisor):
    """A supervisor that also adds and removes nodes, and injects faults into links."""

    network_change_operations = ("add", "remove", "partition", "delay", "heal")
    operations = (*Supervisor.operations, *network_change_operations)

    def __init__(
        self, directory: Path, nodes: Sequence[LocalNode], log_line: LogCallback
    ) -> None:
        self._directory = directory
        self._nodes = {node.name: node for node in nodes}
        self._link_faults = LinkFaults()
        self._link_fault_injector = LinkFaultInjector(directory)
        self._change_lock = asyncio.Lock()
        super().__init__(
            directory, [self._make_node_process(node) for node in nodes], log_line
        )

    def _make_node_process(
        self, node: LocalNode, is_dishonest: bool = False
    ) -> ManagedProcess:
        program = [DISHONEST_NODE_MODULE] if is_dishonest else ["chandlery", "start"]
        return ManagedProcess(
            name=node.name,
            role=node.role,
            command=[*PYTHON_MODULE_COMMAND, *program, str(node.directory)],
            log_path=node.directory / "logs" / "node.log",
            environment={
                "PYTHONUNBUFFERED": "1",
                "CHANDLERY_P2P_ROUTES": str(
                    self._link_fault_injector.routes_file_path(node.name)
                ),
            },
        )

    async def start(self) -> None:
        """Delete the routes that a killed supervisor has left, and start all nodes."""
        await self._apply_faults(LinkFaults())
        await super().start()

    async def _stop_all_components(self) -> list[str]:
        async with self._change_lock:
            stopped = await super()._stop_all_components()
            await self._apply_faults(LinkFaults())
        return stopped

    async def handle_request(self, op: str, request: dict[str, Any]) -> dict[str, Any]:
        """Handle one request from the control socket."""
        if op == "list":
            self._read_node_roles()
            return await super().handle_request(op, request) | {
                "faults": self._link_faults.as_json()
            }
        if op == "restart":
            component = self.find_component(request)
            node, is_dishonest = self._nodes[component.name], request.get("dishonest")
            process = self._make_node_process(node, is_dishonest is True)
            component.server_processes = process.server_processes
        if op not in self.network_change_operations:
            return await super().handle_request(op, request)
        async with self._change_lock:
            if self._stop_requested_event.is_set():
                raise ControlRequestError("the network is stopping")
            await self._handle_network_change(op, request)
            return {
                "faults": self._link_faults.as_json(),
                "routes": self._link_fault_injector.relay_routes_by_node,
            }

    def _read_node_roles(self) -> None:
        """Take the roles from descriptor.json, which `network add` keeps current."""
        if any(c.role != VALIDATOR_ROLE for c in self.components.values()):
            for name, node in nodes_from_descriptor(self._directory).items():
                if name in self.components:
                    self.components[name].role = node.role

    async def _handle_network_change(self, op: str, request: dict[str, Any]) -> None:
        faults = self._link_faults
        names = list(self._nodes)
        match op:
            case "partition" | "delay" | "heal":
                await self._apply_faults(faults.apply_fault_request(op, request, names))
            case "add":
                await self._add_node(request["component"], request["beside"])
            case "remove" if (name := request["component"]) in self._nodes:
                await self.stop_and_remove(name)
                del self._nodes[name]
                await self._apply_faults(faults.without_node(name))
                self.log_callback(f"{name}: removed")

    async def _add_node(self, name: str, source_name: str) -> None:
        """Run a node of the network's directory, on the side of the node
        `source_name`.
        """
        if name not in self._nodes:
            nodes = {node.name: node for node in read_network(self._directory)}
            self._nodes[name] = nodes[name]
            self.register(self._make_node_process(nodes[name]))
        await self._apply_faults(
            self._link_faults.with_node_added_to_partition(name, source_name)
        )
        if self.components[name].state in (RunState.STOPPED, RunState.DEAD):
            self._cancel_restart(name)
            await self._start_and_log_component(self.components[name])

    async def _apply_faults(self, faults: LinkFaults) -> None:
        """Put faults into force. After an error, the earlier ones stay in force."""
        nodes = list(self._nodes.values())
        try:
            await self._link_fault_injector.apply_faults(faults, nodes)
        except OSError:
            await self._link_fault_injector.apply_faults(self._link_faults, nodes)
            raise
        if faults != self._link_faults:
            self.log_callback("; ".join(faults.describe()) or "no partition or delay")
        self._link_faults = faults


def active_link_faults(directory: Path) -> LinkFaults:
    """Return the faults in a running network's links. Raises ControlRequestError if no
    supervisor runs.
    """
    response = send_blocking_request(
        directory / CONTROL_SOCKET_FILE, "list", sampled=False
    )
    return LinkFaults(**response["faults"])


START_TIMEOUT_S = 60.0
START_TIMEOUT_S_PER_GENESIS_MB = 10.0
"""Extra time for each megabyte that a node must load as its initial state."""
START_PROGRESS_INTERVAL_S = 15.0
STOP_TIMEOUT_S = 20.0
START_STOP_POLL_INTERVAL_S = 0.1
LOG_TAIL_LINES = 12


def run_network_in_foreground(
    directory: Path, places: Sequence[LocalNode], keep_alive: bool
) -> None:
    """Run and supervise the nodes as child processes, until SIGINT or SIGTERM."""
    reopen_logs_on_sighup()
    supervisor = NetworkSupervisor(directory, places, _print_line)

    def on_ready() -> None:
        for node in places:
            _print_line(f"{node.name}: JSON-RPC at {node.rpc_url}")
        quoted_dir = quote(str(directory))
        _print_line(
            f"Ctrl-C stops all; `chandlery network status {quoted_dir}` shows their "
            "state"
        )

    asyncio.run(supervisor.run(on_ready, keep_alive))


def start_background_network(
    directory: Path, places: Sequence[LocalNode], keep_alive: bool
) -> list[str]:
    """Start a background supervisor and wait until the nodes answer JSON-RPC.

    Return an error message for each node that failed to start. Raises NetworkError if
    the remaining nodes are not a quorum.
    """
    with starting_background_network(directory, places, keep_alive) as startup_errors:
        return startup_errors


@contextmanager
def starting_background_network(
    directory: Path, nodes: Sequence[LocalNode], keep_alive: bool
) -> Iterator[list[str]]:
    """Yield the result of `start_background_network`. The network stops again unless
    the block completes, even if this process is killed.
    """
    refuse_windows_drive(directory)
    command = [*PYTHON_MODULE_COMMAND, "chandlery", "network", "up", str(directory)]
    command += ["--foreground"] + (["--keep-alive"] if keep_alive else [])
    with start_lock(directory) as lock:
        if is_supervisor_running(directory):
            raise NetworkError(
                f"the network in {directory} is running; stop it with "
                f"`chandlery network down {quote(str(directory))}`"
            )
        _raise_if_a_port_is_taken(directory, nodes)
        with launch_supervisor(command, directory / "supervisor.log", lock) as process:
            yield _wait_until_nodes_respond(directory, nodes, process)


def wait_for_abandoned_nodes(directory: Path) -> None:
    """Wait until the nodes of an interrupted start or a killed supervisor have exited.
    They stop automatically, but hold their ports and files until then.
    """
    wait_for_earlier_start(directory)
    has_socket = (directory / CONTROL_SOCKET_FILE).exists()
    if has_socket and not is_supervisor_running(directory):
        with suppress(TimeoutError):  # The start then names the port that is in use.
            wait_until(
                lambda: not find_leftover_pids(directory.absolute()),
                "the exit of the nodes",
                STOP_TIMEOUT_S,
                START_STOP_POLL_INTERVAL_S,
            )


def stop_background_network(directory: Path) -> list[str]:
    """Stop all nodes and their supervisor, and wait until they have exited. Return the
    names of the nodes that were running. Raises ControlRequestError.
    """
    socket = directory / CONTROL_SOCKET_FILE
    rows = send_blocking_request(socket, "list")["components"]
    running = [row["name"] for row in rows if row["pid"] is not None]
    pid = send_blocking_request(socket, "shutdown")["pid"]

    def has_ended() -> bool:
        return not (socket.exists() or is_process_alive(pid))

    try:
        wait_until(has_ended, "its end", STOP_TIMEOUT_S, START_STOP_POLL_INTERVAL_S)
    except TimeoutError:
        raise ControlRequestError(
            f"the supervisor of {directory} does not end; see supervisor.log there"
        ) from None
    return running


def is_supervisor_running(directory: Path) -> bool:
    """Return whether a supervisor responds on the directory's control socket."""
    try:
        send_blocking_request(directory / CONTROL_SOCKET_FILE, "list")
    except ControlRequestError:
        return False
    return True


def _raise_if_a_port_is_taken(directory: Path, nodes: Sequence[LocalNode]) -> None:
    """Raise NetworkError if a node's JSON-RPC port is already in use.

    Without this check, another program could answer on that port, and the node would
    wrongly appear to have started.
    """
    for node in nodes:
        host, _, port = node.rpc_url.removeprefix("http://").rpartition(":")
        if is_port_in_use(host.strip("[]"), int(port)):
            raise NetworkError(
                f"{node.name}: something listens at {node.rpc_url} already: end it, "
                "or take free ports with `chandlery network up "
                f"{quote(str(directory))} --rpc-port 0 --p2p-port 0`"
            )


def _wait_until_nodes_respond(
    directory: Path, nodes: Sequence[LocalNode], supervisor: subprocess.Popen[bytes]
) -> list[str]:
    genesis_files = directory.glob("node*/genesis.json")
    genesis_mb = sum(path.stat().st_size // 1_000_000 for path in genesis_files)
    timeout_s = START_TIMEOUT_S + START_TIMEOUT_S_PER_GENESIS_MB * genesis_mb
    deadline = time.monotonic() + timeout_s
    next_progress = time.monotonic() + START_PROGRESS_INTERVAL_S
    pending, errors = list(nodes), dict[str, str]()
    validators = {node.name for node in nodes if node.role == VALIDATOR_ROLE}
    while pending:
        pending = [node for node in pending if not _is_rpc_responding(node.rpc_url)]
        if supervisor.poll() is not None:
            tail = _log_tail(directory / "supervisor.log")
            raise NetworkError(f"the supervisor ended:\n{tail}")
        errors |= _startup_errors(directory, pending)
        if time.monotonic() > deadline:
            for node in pending:
                tail = _log_tail(node.directory / "logs" / "node.log")
                errors.setdefault(
                    node.name,
                    f"{node.name} does not answer after {timeout_s:.0f} s:\n{tail}",
                )
        if errors and len(validators - errors.keys()) < quorum(len(validators)):
            raise NetworkError("\n".join(errors.values()))
        pending = [node for node in pending if node.name not in errors]
        if genesis_mb and pending and time.monotonic() > next_progress:
            next_progress = time.monotonic() + START_PROGRESS_INTERVAL_S
            names = ", ".join(node.name for node in pending)
            print(f"waiting for {names} to load the genesis state", file=sys.stderr)
        time.sleep(START_STOP_POLL_INTERVAL_S)
    return list(errors.values())


def _startup_errors(directory: Path, pending: Sequence[LocalNode]) -> dict[str, str]:
    """Return the logged error message of each node that exited during startup, by node
    name. Only the nodes in `pending` are checked.
    """
    try:
        rows = send_blocking_request(directory / CONTROL_SOCKET_FILE, "list")[
            "components"
        ]
    except ControlRequestError:
        return {}  # The supervisor is not listening yet.
    dead_names = {row["name"] for row in rows if row["state"] == "dead"}
    return {
        node.name: f"{node.name}: {node_exit_reason(node.directory / 'logs/node.log')}"
        for node in pending
        if node.name in dead_names
    }


def _is_rpc_responding(url: str) -> bool:
    try:
        call(url, "eth_chainId", timeout_s=1)
    except NoResponseError as error:
        # HTTP 401 means that the node is up and requires its RPC token.
        return error.status == HTTPStatus.UNAUTHORIZED
    return True


def node_exit_reason(path: Path) -> str:
    """Return the error with which a node exited, or else the tail of its log."""
    tail = _log_tail(path)
    try:
        last_entry = json.loads(tail.rpartition("\n")[2])
        if last_entry["level"] == "error" and "traceback" not in last_entry:
            return str(last_entry["message"])
    except ValueError, LookupError, TypeError:
        pass
    return f"it ended:\n{tail}"


def _log_tail(path: Path) -> str:
    try:
        lines = path.read_text(errors="replace").splitlines()
    except OSError:
        return f"({path} cannot be read)"
    return "\n".join(lines[-LOG_TAIL_LINES:])


def _print_line(line: str) -> None:
    print(line, flush=True)
