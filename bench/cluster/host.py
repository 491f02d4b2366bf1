"""The Dask actor that inspects one host, and runs a target's components on it.

The components run under the same supervisor as on a single machine, so a cluster needs
no agent protocol of its own. The supervisor is a child of the Dask worker. If the
worker is killed, Linux sends the supervisor SIGTERM, and it stops its components. Their
data is kept in the worker's `--local-directory`.
"""

import asyncio
import shutil
import socket
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from chandlery.bench.clients.control import machine_cores_and_cpu_time
from chandlery.bench.cluster.traffic import SentBytesCounter
from chandlery.bench.errors import BenchError
from chandlery.bench.faults.cgroups import Cgroups, why_no_cgroups
from chandlery.bench.faults.effects import drop_packets
from chandlery.bench.load.actors import Actor, import_distributed
from chandlery.bench.results.machine import collect_machine_info, package_versions
from chandlery.bench.targets.application import (
    inherited_variables,
    pack_service,
    parse_service_start_error,
    read_log_end,
    service_environment,
    unpack_service,
    write_prepared_sql,
)
from chandlery.bench.targets.launch import (
    READINESS_POLL_INTERVAL_S,
    TARGET_START_TIMEOUT_S,
    make_temp_folder_for_sockets,
)
from chandlery.bench.targets.preparation import PreparationOutcome, run_preparation
from chandlery.bench.targets.processes import (
    ChildProcess,
    TargetError,
    find_chandlery_executable,
)
from chandlery.bench.targets.programs import provide_programs
from chandlery.bench.workload.profile import UserApplication
from chandlery.common.documents import write_json
from chandlery.common.durable_files import PRIVATE_MODE, write_transient
from chandlery.common.ports import describe_bind_error
from chandlery.common.processes.children import ControlRequestError
from chandlery.common.processes.control import (
    control_socket_path,
    request_over_new_connection,
)
from chandlery.common.processes.placement import (
    PLACEMENT_ENV_VAR,
    MultiHostPlacement,
)
from chandlery.common.processes.supervisor import kill_leftover_processes
from chandlery.common.service_variables import secret_values

TARGET_FOLDER_PLACEHOLDER = "{folder}"
"""A placeholder for the target's folder in `LaunchRequest.arguments`."""
SERVICE_FOLDER_PLACEHOLDER = "{service folder}"
"""A placeholder for the folder where `LaunchRequest.service_archive` is unpacked."""
CONNECT_TIMEOUT_S = 3.0
RTT_SAMPLES = 9
LISTEN_BACKLOG = 4096
# Dask sets this variable for its workers. It makes memory allocation slower in all
# programs except the validators, which set their own threshold.
UNSET_MALLOC_TRIM_COMMAND = ("env", "-u", "MALLOC_TRIM_THRESHOLD_")
BOOT_ID_PATH = Path("/proc/sys/kernel/random/boot_id")


@dataclass(frozen=True, slots=True)
class LaunchRequest:
    """The instructions for starting one host's share of a target.

    `command_arguments` are the arguments of the `chandlery` command. `input_files` are
    first written into the target's folder; None stands for a directory. The components
    are up once they all run and the files in `expected_output_files` exist.
    `service_archive` is an archive of the folder of a user's service, `service_env` has
    its variables, and `service_sql` its prepared database.
    """

    command_arguments: Sequence[str]
    placement: MultiHostPlacement
    expected_output_files: Sequence[str] = ()
    input_files: Mapping[str, bytes | None] = field(default_factory=dict, repr=False)
    has_cgroups: bool = False
    service_archive: bytes | None = field(default=None, repr=False)
    timeout_s: float = TARGET_START_TIMEOUT_S
    service_env: Mapping[str, str] = field(default_factory=dict, repr=False)
    service_sql: bytes | None = field(default=None, repr=False)


@dataclass(frozen=True, slots=True)
class HostReachability:
    """The result of connecting to another host's ports. `round_trip_ms` is the median
    time of a TCP handshake, or None if no port could be reached.
    """

    round_trip_ms: float | None
    unreachable_ports: list[int]


class HostAgent(Actor):
    """Runs the components of one target at a time on a worker's host."""

    def __init__(self) -> None:
        self._worker_directory = Path(
            import_distributed().get_worker().local_directory
        ).absolute()
        # The listening sockets, folders and cgroups in use.
        self._exit_stack = ExitStack()
        self._lifecycle_lock = asyncio.Lock()
        self._supervisor_process: ChildProcess | None = None
        self._launch_folder = Path()
        self._cgroups: Cgroups | None = None
        self._packet_filters_by_fault: dict[int, Cgroups] = {}
        self._sent_bytes_counter = SentBytesCounter()
        self._service_secrets: list[str] = []
        self._preparation: asyncio.Task[PreparationOutcome] | None = None

    # Preflight

    async def read_system_info(self) -> dict[str, Any]:
        """Return the host's hardware and package versions."""
        return {
            **await asyncio.to_thread(collect_machine_info, self._worker_directory),
            "packages": package_versions(),
            "boot_id": BOOT_ID_PATH.read_text().strip(),
            "no_partitions": why_no_cgroups(),
        }

    async def check_server_programs(
        self, names: Sequence[str] = ("postgres", "haproxy", "valkey-server")
    ) -> dict[str, dict[str, str]]:
        """Find or install programs. Return the "version" or the "problem" of each."""
        return await provide_programs(names)

    async def has_program(self, program: str) -> bool:
        """Return whether the host has a program that a user's service needs."""
        return shutil.which(program) is not None

    async def listen_on_ports(
        self, address: str, ports: Sequence[int]
    ) -> dict[int, str]:
        """Listen on these ports until `stop`. Return the errors by port."""
        errors = {}
        for port in ports:
            try:
                server = socket.create_server((address, port), backlog=LISTEN_BACKLOG)
                self._exit_stack.enter_context(server)
            except OSError as error:
                errors[port] = describe_bind_error(error)
        return errors

    async def check_reachability(
        self, ports: Mapping[str, Sequence[int]]
    ) -> dict[str, HostReachability]:
        """Call `check_routes` on this host."""
        return await check_routes(ports)

    # Running a target

    async def prepare(
        self, application: UserApplication, archive: bytes
    ) -> PreparationOutcome:
        """Run an application's `prepare` command in a copy of its folder. The outcome
        has a new archive, which includes the files that the command wrote.
        """
        with tempfile.TemporaryDirectory(dir=self._worker_directory) as parent:
            folder = Path(parent, "service")
            await asyncio.to_thread(unpack_service, archive, folder)
            self._preparation = asyncio.create_task(
                run_preparation(replace(application, folder=folder))
            )
            outcome = await self._preparation
            if outcome.error:
                return outcome
            archive = await asyncio.to_thread(pack_service, folder)
        return replace(outcome, archive=archive)

    async def start(self, launch: LaunchRequest) -> dict[str, bytes]:
        """Start the components and wait until they run. Return the content of the
        files in `launch.expected_output_files`. Raises TargetError.
        """
        await self.stop()
        async with self._lifecycle_lock:
            folder = self._prepare_target_folder(launch)
            service = self._launch_folder / "service"
            if launch.service_archive is None:
                service.mkdir()
            else:
                await asyncio.to_thread(unpack_service, launch.service_archive, service)
            arguments = [
                arg.replace(TARGET_FOLDER_PLACEHOLDER, str(folder)).replace(
                    SERVICE_FOLDER_PLACEHOLDER, str(service)
                )
                for arg in launch.command_arguments
            ]
            if launch.service_sql is not None:
                arguments += write_prepared_sql(
                    launch.service_sql, self._launch_folder, launch.timeout_s
                )
            self._service_secrets = secret_values(launch.service_env)
            environment = service_environment(launch.service_env) | {
                PLACEMENT_ENV_VAR: str(self._launch_folder / "placement.json")
            }
            log = self._launch_folder / "up.log"
            child = self._supervisor_process = ChildProcess(
                [
                    *UNSET_MALLOC_TRIM_COMMAND,
                    *find_chandlery_executable(),
                    *arguments,
                ],
                log,
                environment,
                inherited_variables([*arguments, *launch.service_env.values()]),
            )
            await child.start()
        deadline = time.monotonic() + launch.timeout_s
        while True:
            states = await self._component_states()
            is_written = all(
                (folder / name).exists() for name in launch.expected_output_files
            )
            if is_written and states == {"running"}:
                return {
                    name: (folder / name).read_bytes()
                    for name in launch.expected_output_files
                }
            has_failed = child.exit_code is not None
            if has_failed or time.monotonic() > deadline:
                problem = (
                    "failed" if has_failed else f"took over {launch.timeout_s:g} s"
                )
                raise TargetError(
                    parse_service_start_error(child.read_output())
                    or f"the start {problem}; output: {child.log_tail()}"
                )
            await asyncio.sleep(READINESS_POLL_INTERVAL_S)

    def _prepare_target_folder(self, launch: LaunchRequest) -> Path:
        """Create the target's folder, files and cgroups, and return the folder."""
        data_dir = Path(
            tempfile.mkdtemp(prefix="chandlery-", dir=self._worker_directory)
        )
        # Unix sockets need short paths, so the data is reached through a short link.
        link_dir = make_temp_folder_for_sockets("chandlery-host-")
        for folder in (data_dir, link_dir):
            folder.chmod(0o711)
            self._exit_stack.callback(shutil.rmtree, folder, ignore_errors=True)
        self._launch_folder = link_dir / "d"
        self._launch_folder.symlink_to(data_dir)
        write_json(self._launch_folder / "placement.json", asdict(launch.placement))
        self._target_folder.mkdir()
        for name, content in launch.input_files.items():
            if content is None:
                (self._target_folder / name).mkdir(mode=0o700)
            else:
                write_transient(self._target_folder / name, content, PRIVATE_MODE)
        if launch.has_cgroups and why_no_cgroups() is None:
            self._cgroups = self._exit_stack.enter_context(Cgroups.with_unique_folder())
        self._sent_bytes_counter = SentBytesCounter()
        return self._target_folder

    @property
    def _target_folder(self) -> Path:
        return self._launch_folder / "t"

    async def _component_states(self) -> set[str]:
        try:
            response = await request_over_new_connection(
                control_socket_path(self._target_folder), "list", sampled=False
            )
        except ControlRequestError:
            return set()  # The supervisor is not listening yet.
        return {component["state"] for component in response["components"]}

    async def send_supervisor_request(
        self, op: str, fields: dict[str, Any]
    ) -> dict[str, Any]:
        """Pass a request to the supervisor. Raises ControlRequestError.

        The response to `list` also gets the bytes that each component has sent.
        """
        response = await request_over_new_connection(
            control_socket_path(self._target_folder),
            op,
            TARGET_START_TIMEOUT_S,
            **fields,
        )
        if op == "list" and fields.get("sampled", True):
            pids = {row["name"]: row["pids"] for row in response["components"]}
            # Without sock_diag, the report shows the traffic as not measured.
            with suppress(OSError):
                sent_bytes = self._sent_bytes_counter.sample(pids)
                for row in response["components"]:
                    row["sent_bytes"] = sent_bytes[row["name"]]
        return response

    async def read_cores_and_cpu_time(self) -> dict[str, float]:
        """Return the number of cores, and the CPU seconds used by all programs."""
        return machine_cores_and_cpu_time()

    async def drop_packets(self, kind: str, component: str, fault: int) -> None:
        """Drop a component's packets until `heal` is called with the same `fault`."""
        if self._cgroups is None:
            raise BenchError(
                why_no_cgroups() or "the target was started without cgroups"
            )
        filters = self._packet_filters_by_fault.setdefault(
            fault, Cgroups(self._cgroups.folder)
        )
        drop_packets(filters, kind, component)

    async def heal(self, fault: int) -> None:
        """Remove the packet filters of one fault."""
        if (filters := self._packet_filters_by_fault.pop(fault, None)) is not None:
            filters.close()

    async def stop(self) -> dict[str, str]:
        """Stop the components and delete their data. Return their logs by file name."""
        if self._preparation is not None:
            self._preparation.cancel()
            await asyncio.wait([self._preparation])
            self._preparation = None
        async with self._lifecycle_lock:
            child = self._supervisor_process
            self._supervisor_process = None
            self._cgroups = None
            try:
                for fault in list(self._packet_filters_by_fault):
                    await self.heal(fault)
                if child is None:
                    return {}
                await child.stop()
                # PostgreSQL can outlive a supervisor that had to be killed.
                await asyncio.to_thread(kill_leftover_processes, self._target_folder)
                return await asyncio.to_thread(self._collect_logs)
            finally:
                await asyncio.to_thread(self._exit_stack.close)

    def _collect_logs(self) -> dict[str, str]:
        paths = {path.name: path for path in self._target_folder.glob("logs/*.log")}
        for path in self._target_folder.glob("node*/logs/node.log"):
            paths[f"{path.parent.parent.name}.log"] = path
        paths["up.log"] = self._launch_folder / "up.log"
        return {
            name: read_log_end(path, self._service_secrets)
            for name, path in paths.items()
        }

    async def close(self) -> None:
        await self.stop()


async def check_routes(
    ports: Mapping[str, Sequence[int]],
) -> dict[str, HostReachability]:
    """Connect to the listed ports of each address, and measure the round-trip time."""
    attempts = {
        address: asyncio.gather(
            *(_accepts_connection(address, port) for port in host_ports)
        )
        for address, host_ports in ports.items()
    }
    await asyncio.gather(*attempts.values())
    routes = {}
    for address, host_ports in ports.items():
        results = dict(zip(host_ports, attempts[address].result(), strict=True))
        rtt_ms = None
        if open_ports := [port for port in host_ports if results[port]]:
            rtt_ms = await asyncio.to_thread(_round_trip_ms, address, open_ports[0])
        routes[address] = HostReachability(
            rtt_ms, [port for port in host_ports if not results[port]]
        )
    return routes


async def _accepts_connection(address: str, port: int) -> bool:
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            _, writer = await asyncio.open_connection(address, port)
    except OSError:
        return False
    writer.close()
    return True


def _round_trip_ms(address: str, port: int) -> float | None:
    rtts_ms = []
    for _ in range(RTT_SAMPLES):
        # A handshake that fails here is a lost packet, which the median ignores.
        with suppress(OSError), socket.socket() as probe:
            probe.settimeout(CONNECT_TIMEOUT_S)
            start_s = time.perf_counter()
            probe.connect((address, port))
            rtts_ms.append((time.perf_counter() - start_s) * 1000)
    return sorted(rtts_ms)[len(rtts_ms) // 2] if rtts_ms else None
