"""Starts and stops local targets by name.

    launcher = Launcher("validators-4", logs, faults={"delay"})
    running = await launcher.start()
    await launcher.stop()

This module also deploys the shop, copies orders and prepares the storefront.

Every target is started with the commands that users type, in a new temporary folder
on a disk, which is deleted afterwards. The target's process supervisor runs in its own
process group. Ctrl-C therefore reaches only the benchmark, which then stops the target
cleanly. If the benchmark is killed, Linux sends the supervisor SIGTERM
(PR_SET_PDEATHSIG), and the folder is deleted once the supervisor has exited.

Fault injection is prepared before the start. To inject network faults into a chain, TCP
proxies ("relays") can be put between its nodes by replacing the peer addresses in each
node's settings. Either node of a pair may dial, so each direction has its own relay.
"""

import asyncio
import json
import math
import os
import re
import shutil
import tempfile
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack, nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from chandlery.bench.capacity.quota import find_v2_quota_parent
from chandlery.bench.clients.control import (
    SupervisorClient,
    SupervisorRequestError,
    make_primary_db_lookup,
)
from chandlery.bench.clients.http import HttpClient, RequestFailed
from chandlery.bench.clients.interface import ProgressCallback
from chandlery.bench.clients.nodes import NodeClient, RpcRefusal
from chandlery.bench.errors import BenchError
from chandlery.bench.faults.cgroups import Cgroups, why_no_cgroups
from chandlery.bench.faults.compromise import install_dishonest_node
from chandlery.bench.faults.devices import (
    ClockShifter,
    DiskStaller,
    FillableTmpfsDisk,
    merge_preload_environments,
    why_no_preload_library,
    why_no_tmpfs,
)
from chandlery.bench.faults.equipment import FaultTools, LinkRelays
from chandlery.bench.faults.loop_disk import LoopDisk, why_no_loop_disk
from chandlery.bench.faults.storage import DATABASE_ROLES, NODE_ROLES, ServerStorage
from chandlery.bench.machine.cleanup import (
    UNMOUNT_SCRIPT,
    Watcher,
    remove_abandoned_folders,
    remove_folder_if_killed,
)
from chandlery.bench.results.descriptor import (
    BACKUP,
    DETECTION_TIMEOUTS_KEY,
    GUEST_ROLES_BY_TOPOLOGY,
    PRIMARY,
    TargetDescriptor,
    load_descriptor,
)
from chandlery.bench.targets.application import (
    SERVICE_START_TIMEOUT_S,
    WEB_ROLES,
    inherited_variables,
    parse_service_start_error,
    python_hint,
    read_log_end,
    save_service_logs,
    service_environment,
    service_options,
    write_prepared_sql,
)
from chandlery.bench.targets.preparation import (
    PREPARING_MESSAGE,
    prepare_in_copy,
    reset_database,
)
from chandlery.bench.targets.processes import (
    ChildProcess,
    ServiceStartError,
    TargetError,
    find_chandlery_executable,
    run_command,
)
from chandlery.bench.targets.programs import programs_of_target, provide_programs
from chandlery.bench.targets.service_disks import ServiceDisks
from chandlery.bench.targets.service_warnings import restart_warnings
from chandlery.bench.targets.snapshots import Snapshots
from chandlery.bench.targets.spec import (
    PROVEN_READS_OPTION,
    TargetSpec,
    parse_target,
    target_roles_by_component,
)
from chandlery.bench.workload.fault_kinds import (
    COMPROMISE_FAULT,
    FAULT_KINDS_USING_CGROUPS,
    KIND_BY_NAME,
    POWER_LOSS_FAULT,
    InjectionTool,
    fault_kinds_injectable_by,
    fault_kinds_injectable_only_by,
)
from chandlery.bench.workload.scenario import Scenario
from chandlery.common.disks import find_data_root
from chandlery.common.documents import read_json
from chandlery.common.durable_files import write_durably
from chandlery.common.endpoints import NODE_URL_ENV_VAR
from chandlery.common.install_info import PYTHON_MODULE_COMMAND
from chandlery.common.ports import LOOPBACK_HOST, find_free_ports
from chandlery.common.processes.children import CGROUP_ENV_VAR
from chandlery.common.server_disk import disks_environment
from chandlery.common.service_variables import secret_values

if TYPE_CHECKING:
    from chandlery.bench.faults.distances import SiteNetwork
    from chandlery.bench.workload.sites import Site

TARGET_START_TIMEOUT_S = 120.0
TCP_CONNECT_TIMEOUT_S = 2.0
READINESS_POLL_INTERVAL_S = 0.1
LISTENING_URL_PATTERN = re.compile(r"^(http://127\.0\.0\.1:[0-9]+)$", re.MULTILINE)
NETWORK_INIT_TIMEOUT_S = 90.0
# Matches a peer in the [p2p] section of node.toml: "0x<address>@host:port".
PEER_ADDRESS_PATTERN = re.compile(r'"(0x[0-9a-fA-F]{40})@([^:"]+):(\d+)"')
OPERATOR_COMMAND_TIMEOUT_S = 300.0
DEPLOY_TIMEOUT_S = 90.0
COPY_ORDERS_TIMEOUT_S = 90.0
STOREFRONT_SETUP_TIMEOUT_S = 120.0
ACCOUNTS_FILE = "accounts.json"
SHOP_DEPLOYMENT_FILE = "shop.json"


@dataclass(frozen=True, slots=True)
class RunningTarget:
    """A target that is running and ready.

    `folder` holds the files that its clients need, such as credentials. `fault_tools`
    holds the fault-injection tools. `site_network` emulates the delays between its
    geographic sites. Each trial runs within `make_trial_funding_context`, which checks
    and returns the funds on a chain that belongs to the user. `snapshots` is set for a
    chain with backups.
    """

    name: str
    descriptor: TargetDescriptor
    folder: Path
    fault_tools: FaultTools = field(default_factory=FaultTools)
    site_network: "SiteNetwork | None" = None
    make_trial_funding_context: Callable[
        [Scenario], AbstractAsyncContextManager[None]
    ] = lambda scenario: nullcontext()
    snapshots: Snapshots | None = None
    is_external: bool = False
    """Whether the user runs the target, so that only a fault that names it may hit."""


class Launcher:
    """Starts one target with support for the given kinds of faults, and stops it again.

    `name` is the target's name, or its parsed form, which may carry an application.
    `has_cgroups` puts each component into a cgroup. By default, cgroups are used if
    `faults` includes one that drops packets. `sites` spreads the components over
    several geographic sites. `cores` is the CPU allowance of a server of the standard
    size. The servers size their workers and threads to it, but the caller enforces it.
    `has_own_disks` gives each web server of a user's service its own disk, even if its
    workload does not declare `shared_folders`.
    """

    def __init__(
        self,
        name: str | TargetSpec,
        log_folder: Path,
        synthetic_settings: str | None = None,
        faults: Collection[str] = (),
        has_cgroups: bool | None = None,
        sites: "Sequence[Site]" = (),
        cores: float | None = None,
        has_own_disks: bool = False,
    ) -> None:
        self.spec = parse_target(name) if isinstance(name, str) else name
        self._cpu_allowance_cores = None if cores is None else cores * self.spec.size
        self._sites = sites
        self._site_network: "SiteNetwork | None" = None
        # The configuration of a synthetic target, as JSON.
        self._synthetic_settings = synthetic_settings
        self._temp_folder = make_temp_folder_for_sockets(
            f"chandlery-{self.spec.text[:12]}-"
        )
        # Let other users enter the folder. Servers that refuse to run as root are
        # started as another user.
        self._temp_folder.chmod(0o711)
        self._log_folder = log_folder
        self._fault_kinds = faults
        needs_cgroups = not {*FAULT_KINDS_USING_CGROUPS}.isdisjoint(faults)
        self._has_cgroups = needs_cgroups if has_cgroups is None else has_cgroups
        self._target_process: ChildProcess | None = None
        self._verifying_gateway_process: ChildProcess | None = None
        self._environment: dict[str, str] = {}
        self._fault_tools = FaultTools()
        self._exit_stack = ExitStack()
        self._disk_stack = ExitStack()
        # The target inherits these, so that its files outlast it if this process dies.
        self._watcher_fds: list[int] = []
        self._service = self.spec.application if self.spec.kind == "central" else None
        self._has_own_disks = has_own_disks
        has_backup = self.spec.has_backup and self.spec.backend
        self._backup_folder = self._temp_folder / BACKUP if has_backup else None
        self.disks: ServiceDisks | None = None
        """The files of a user's service; `start` sets this."""
        self.warnings: list[str] = []
        """What a user's service did that its figures do not show; `stop` sets this."""

    async def prepare(self, progress: ProgressCallback = lambda text: None) -> None:
        """Run the `prepare` command of a user's service, unless an earlier target has
        done so. `start` does this too, but silently.
        """
        if self._service is not None and self._service.needs_preparing:
            progress(PREPARING_MESSAGE)
            await prepare_in_copy(self._service, self._log_folder)

    async def start(self) -> RunningTarget:
        """Start the target and wait until it is ready, or raise TargetError."""
        folder_watcher = self._exit_stack.enter_context(
            remove_folder_if_killed(self._temp_folder)
        )
        await asyncio.to_thread(remove_abandoned_folders, self._temp_folder.parent)
        for program in (await provide_programs(programs_of_target(self.spec))).values():
            if "problem" in program:
                raise TargetError(program["problem"])
        await self.prepare()
        target_dir = self._temp_folder / "t"
        if self.spec.kind == "synthetic":
            target_dir.mkdir()
        # Mount namespaces come first, or they would keep the target's disks mounted.
        service_folder = await asyncio.to_thread(self._create_service_disks)
        await self._prepare_fault_tools(target_dir)
        storage = await self._prepare_storage(target_dir)
        argv = up_command(
            self.spec, target_dir, self._cpu_allowance_cores, service_folder
        )
        if self._site_network is not None and self.spec.kind == "central":
            self._site_network.load_balancer_address = (
                LOOPBACK_HOST,
                find_free_ports(1)[0],
            )
            argv += ["--port", str(self._site_network.load_balancer_address[1])]
        snapshots = None
        if self._backup_folder and self.spec.kind == "central":
            argv += ["--backup", str(self._backup_folder)]
        elif self._backup_folder:
            snapshots = Snapshots(storage, self._backup_folder)
        if self._synthetic_settings is not None:
            argv.append(self._synthetic_settings)
        if (service := self._service) is not None:
            self._environment = self._environment | service_environment(service.env)
            if service.prepared is not None:
                argv += write_prepared_sql(
                    service.prepared.sql, self._temp_folder, service.prepare_timeout_s
                )
        log = self._log_folder / "up.log"
        inherited = (
            os.environ
            if service is None
            else inherited_variables([*argv, *service.env.values()])
        )
        child = ChildProcess(argv, log, self._environment, inherited)
        self._target_process = child
        await child.start(pass_fds=[folder_watcher.pipe_fd, *self._watcher_fds])
        await self._wait_until_serving(child, target_dir)
        descriptor = load_descriptor(target_dir / "descriptor.json")
        if self._backup_folder:
            descriptor = _descriptor_with_backup(descriptor)
        if (relays := self._fault_tools.relays) is not None:
            links = relays.proxied_links(descriptor.links)
            descriptor = replace(descriptor, links=links)
        if descriptor.world == "chain":
            descriptor = await descriptor_with_node_versions(descriptor)
        if descriptor.world == "chain" and self.spec.application is None:
            if COMPROMISE_FAULT in self._fault_kinds:
                await _prepare_first_validator_to_lie(descriptor, target_dir)
            url = descriptor.endpoints[0].url
            await deploy_shop(
                url,
                target_dir / ACCOUNTS_FILE,
                target_dir / SHOP_DEPLOYMENT_FILE,
                self._log_folder,
            )
        if PROVEN_READS_OPTION in self.spec.options:
            port = await self._start_verifying_gateway(descriptor, target_dir)
            storage.restart_gateway = partial(
                self._start_verifying_gateway, descriptor, target_dir, port
            )
        if self._site_network is not None:
            await self._ensure_first_db_is_primary(
                target_dir, self._site_network.site_by_component
            )
        if self.disks is not None:
            self.disks.service_files().record_in(target_dir)
            await asyncio.to_thread(self.disks.watch)
        return RunningTarget(
            self.spec.name,
            descriptor,
            target_dir,
            self._fault_tools,
            self._site_network,
            snapshots=snapshots,
        )

    async def reset_service(self) -> None:
        """Stop the web servers of a user's service, and put their disks and the
        database back to their state before the first start. The servers stay stopped.
        The target must have one database server, on a machine of its own. Raises
        BenchError.
        """
        assert self._service is not None, "the target runs a user's service"
        assert self.disks is not None, "the target has started"
        target_dir = self._temp_folder / "t"
        descriptor = load_descriptor(target_dir / "descriptor.json")
        assert descriptor.control is not None, "a topology has a supervisor"
        control = SupervisorClient(descriptor.control)
        try:
            for name in web_server_names(self.spec):
                await control.request("stop", component=name)
        finally:
            await control.close()
        await asyncio.to_thread(self.disks.reset)
        await reset_database(self._service, target_dir, self._log_folder)

    def _create_service_disks(self) -> str:
        """Return the working directory of a user's service, or "" if there is none."""
        if self._service is None:
            return ""
        disks = ServiceDisks(
            self._service,
            web_server_names(self.spec),
            self._temp_folder / "files",
            [self._log_folder, self._temp_folder],
            self._has_own_disks or self._service.shared_folders is not None,
        )
        self._exit_stack.callback(disks.close)
        disks.create()
        self.disks = disks
        self._environment = self._environment | disks_environment(disks.disk_by_server)
        return str(disks.first_folder)

    async def _wait_until_serving(self, child: ChildProcess, target_dir: Path) -> None:
        """Wait until the target serves. Raises TargetError if it exits or times out."""
        timeout_s = target_start_timeout_s(self.spec)
        try:
            async with asyncio.timeout(timeout_s):
                while not await _is_target_serving(target_dir / "descriptor.json"):
                    if child.exit_code is not None:
                        raise self._start_error(child)
                    await asyncio.sleep(READINESS_POLL_INTERVAL_S)
        except TimeoutError:
            raise TargetError(
                f"'{child.command_line}' was not ready within {timeout_s:g} s; "
                f"output: {child.log_tail()}"
            ) from None

    def _start_error(self, child: ChildProcess) -> TargetError:
        reason = parse_service_start_error(child.read_output())
        if reason and self._service is not None:
            hint = python_hint(self._service, "command", "worker")
            return ServiceStartError(reason + hint)
        return TargetError(
            f"'{child.command_line}' ended with exit code {child.exit_code}; "
            f"output: {child.log_tail()}"
        )

    async def _set_up_sites(self) -> None:
        """Assign the components to sites, and set up the proxies that delay traffic
        between the sites.
        """
        from chandlery.bench.faults.distances import SiteNetwork
        from chandlery.bench.workload.sites import assign_components_to_sites

        site_of = assign_components_to_sites(
            self._sites, target_roles_by_component(self.spec)
        ).site_by_component
        network = await SiteNetwork.open(self._temp_folder, self._sites, site_of)
        self._site_network, self._fault_tools.sites = (
            network,
            network.site_fault_tools,
        )
        self._preload(network.environment)

    def _preload(self, environment: Mapping[str, str]) -> None:
        self._environment = merge_preload_environments(self._environment, environment)

    async def _ensure_first_db_is_primary(
        self, target_dir: Path, site_of: Mapping[str, int]
    ) -> None:
        """Make sure that the first database is the primary, switching over if
        necessary. The placement of components on sites assumes this.
        """
        locate = make_primary_db_lookup(target_dir)
        first_database = next((name for name in site_of if name.startswith("db")), "")
        if locate is None or await locate(PRIMARY) in (first_database, None):
            return
        arguments = [
            "central",
            "switchover",
            "--dir",
            str(target_dir),
            "--to",
            first_database,
        ]
        await run_command(
            arguments, self._log_folder / "switchover.log", TARGET_START_TIMEOUT_S
        )
        if self.spec.application is not None:
            # A service has no known write to wait for, so give it new connections.
            restart = ["central", "restart", "--dir", str(target_dir)]
            restart += [f"--component={name}" for name in web_server_names(self.spec)]
            log = self._log_folder / "switchover.log"
            await run_command(restart, log, target_start_timeout_s(self.spec))
            return
        async with asyncio.timeout(TARGET_START_TIMEOUT_S):
            while True:
                if await _accepts_writes(target_dir):
                    return
                await asyncio.sleep(READINESS_POLL_INTERVAL_S)

    async def _prepare_fault_tools(self, target_dir: Path) -> None:
        """Set up the cgroups, TCP proxies, small disks and preloaded libraries that the
        planned faults need. Tools that this machine or the target does not support are
        skipped.
        """
        tools = self._fault_tools
        tools.folder = target_dir
        faults = set(self._fault_kinds)
        if self._has_cgroups and why_no_cgroups() is None:
            # With cgroup v2 alone, these cgroups must also carry the CPU quotas.
            parent = find_v2_quota_parent() if self._cpu_allowance_cores else None
            cgroups = Cgroups.with_unique_folder(parent)
            tools.cgroups = self._exit_stack.enter_context(cgroups)
            # Another target may change this process's variable before this one starts.
            self._environment[CGROUP_ENV_VAR] = str(cgroups.folder)
        if (
            faults.intersection(fault_kinds_injectable_by(InjectionTool.CLOCK))
            and why_no_preload_library() is None
        ):
            tools.clock_shifter = await asyncio.to_thread(
                ClockShifter, self._temp_folder
            )
            self._preload(tools.clock_shifter.environment)
        if (
            faults.intersection(fault_kinds_injectable_by(InjectionTool.FLUSH))
            and why_no_preload_library() is None
        ):
            tools.disk_staller = await asyncio.to_thread(DiskStaller, self._temp_folder)
            self._preload(tools.disk_staller.environment)
        if self._sites:
            await self._set_up_sites()
        if self._cpu_allowance_cores is not None and self.spec.kind == "validators":
            threads = {
                "CHANDLERY_EXECUTOR_THREADS": str(math.ceil(self._cpu_allowance_cores))
            }
            self._environment = self._environment | threads
        kinds_for_tool = (
            fault_kinds_injectable_only_by
            if tools.cgroups
            else fault_kinds_injectable_by
        )
        has_relays = not faults.isdisjoint(kinds_for_tool(InjectionTool.TCP_PROXY))
        # A target with several geographic sites needs no extra TCP proxies. The links
        # between its sites already have them.
        has_relays = has_relays and not self._sites
        has_disks = (
            faults.intersection(fault_kinds_injectable_by(InjectionTool.DISK))
            and why_no_tmpfs() is None
        )
        needs_folders = has_relays or has_disks or POWER_LOSS_FAULT in faults
        if self.spec.kind != "validators" or not needs_folders:
            return
        arguments = ["init", str(target_dir), *chain_network_cli_options(self.spec)]
        await run_command(
            arguments, self._log_folder / "init.log", NETWORK_INIT_TIMEOUT_S
        )
        if has_relays:
            tools.relays = await route_peers_through_proxies(target_dir)
        if has_disks:
            for node in load_descriptor(target_dir / "descriptor.json").components:
                disk = await asyncio.to_thread(
                    FillableTmpfsDisk.mount_at, target_dir / node.name
                )
                tools.fillable_disk_by_component[node.name] = disk
                watcher = Watcher(UNMOUNT_SCRIPT, target_dir / node.name)
                self._exit_stack.enter_context(watcher)

    async def _prepare_storage(self, target_dir: Path) -> ServerStorage:
        """Give faults access to the data folders. For a power loss, put each of them on
        a loop device, or record why this machine cannot.
        """
        roles = target_roles_by_component(self.spec)
        storage = ServerStorage(
            target_dir, roles, self._run_as_operator, self._backup_folder
        )
        self._fault_tools.storage = storage
        if POWER_LOSS_FAULT not in self._fault_kinds or self.spec.kind == "synthetic":
            return storage
        reason = why_no_loop_disk()
        if self._fault_tools.fillable_disk_by_component:
            reason = "a disk that can be filled is in memory, and has no power to cut"
        try:
            if reason:
                raise BenchError(reason)
            for name in storage.with_role((*NODE_ROLES, *DATABASE_ROLES)):
                await self._mount_loop_disk(storage, name)
        except BenchError as error:
            storage.no_loop_disk_reason = str(error)
        return storage

    async def _mount_loop_disk(self, storage: ServerStorage, name: str) -> None:
        disk = LoopDisk(storage.folder_of(name), self._temp_folder / f"{name}.disk")
        disk.folder.mkdir(parents=True, exist_ok=True)
        self._disk_stack.callback(disk.close)
        self._watcher_fds.append(disk.unmount_if_killed())
        await asyncio.to_thread(disk.mount)
        storage.loop_disks[name] = disk

    async def _run_as_operator(self, arguments: Sequence[str]) -> str:
        log = self._log_folder / "operator.log"
        child = await run_command(arguments, log, OPERATOR_COMMAND_TIMEOUT_S)
        return child.read_output()

    async def _start_verifying_gateway(
        self, descriptor: TargetDescriptor, target_dir: Path, port: int = 0
    ) -> int:
        """Start `chandlery gateway`, the client-side proxy that verifies the nodes'
        responses, write its address to a file, and return its port. It replaces an
        earlier gateway, and remembers none of its blocks.
        """
        # Imported here because it loads slowly.
        from chandlery.bench.clients.chain import GATEWAY_FILE

        assert descriptor.chain is not None
        if self._verifying_gateway_process is not None:
            await self._verifying_gateway_process.stop()
            assert self._target_process is not None, "it starts before its gateway"
            await self._wait_until_serving(self._target_process, target_dir)
        arguments = [
            "gateway",
            "--trust",
            descriptor.chain.genesis,
            "--port",
            str(port),
        ]
        arguments += ["--dir", tempfile.mkdtemp(dir=self._temp_folder)]
        for endpoint in descriptor.endpoints:
            arguments += ["--node", endpoint.url]
        log = self._log_folder / "gateway.log"
        log.unlink(missing_ok=True)
        child = self._verifying_gateway_process = ChildProcess(
            [*find_chandlery_executable(), *arguments], log
        )
        await child.start()
        async with asyncio.timeout(TARGET_START_TIMEOUT_S):
            while not (match := LISTENING_URL_PATTERN.search(log.read_text())):
                if child.exit_code is not None:
                    raise TargetError(f"no gateway; output: {child.log_tail()}")
                await asyncio.sleep(READINESS_POLL_INTERVAL_S)
        gateway_info = {"url": match[1], "pid": child.pid}
        (target_dir / GATEWAY_FILE).write_text(json.dumps(gateway_info))
        return int(match[1].rpartition(":")[2])

    async def stop(self) -> None:
        """Stop the target, remove its folder and release the fault-injection tools."""
        for child in (self._verifying_gateway_process, self._target_process):
            if child is not None:
                await child.stop()
        tools = self._fault_tools
        for disk in tools.fillable_disk_by_component.values():
            disk.unmount()
        try:
            if self.spec.kind == "central":
                self._save_logs_and_warnings()
            elif any(KIND_BY_NAME[kind].is_disaster for kind in self._fault_kinds):
                self._save_node_logs()
        finally:
            self._disk_stack.close()
            await asyncio.to_thread(
                shutil.rmtree, self._temp_folder, ignore_errors=True
            )
            for relays in (tools.relays, self._site_network):
                if relays is not None:
                    await relays.stop()
            self._exit_stack.close()

    def _save_node_logs(self) -> None:
        if (storage := self._fault_tools.storage) is None:
            return
        for name in storage.with_role(NODE_ROLES):
            with (self._log_folder / f"{name}.log").open("a", encoding="utf-8") as log:
                log.writelines(read_log_end(one, ()) for one in storage.node_logs(name))

    def _save_logs_and_warnings(self) -> None:
        target_dir, service = self._temp_folder / "t", self._service
        secrets = secret_values(service.env) if service else ()
        save_service_logs(target_dir, self._log_folder, service is not None, secrets)
        if service is None:
            return
        self.warnings += restart_warnings(self._log_folder)
        if self.disks is not None:
            self.warnings += self.disks.warnings()
            self.disks.keep_logs()
            if self.disks.limitation:
                self.warnings.append(self.disks.limitation)


def make_temp_folder_for_sockets(prefix: str) -> Path:
    """Create a private temporary folder on the disk that reports describe. Its path is
    short enough for sockets.
    """
    return Path(tempfile.mkdtemp(prefix=prefix, dir=find_data_root()))


def web_server_names(spec: TargetSpec) -> list[str]:
    """Return the names of a target's components that run the shop or the service."""
    return [
        name
        for name, role in target_roles_by_component(spec).items()
        if role in WEB_ROLES
        or (role == "database" and spec.topology in GUEST_ROLES_BY_TOPOLOGY)
    ]


def target_start_timeout_s(spec: TargetSpec) -> float:
    """Return the seconds that a target may take to start."""
    application = spec.application
    if application is None or spec.kind != "central":
        return TARGET_START_TIMEOUT_S
    servers_s = len(web_server_names(spec)) * SERVICE_START_TIMEOUT_S
    restore_s = application.prepare_timeout_s if application.prepare else 0
    return TARGET_START_TIMEOUT_S + servers_s + restore_s


def up_command(
    spec: TargetSpec, home: Path, cores: float | None = None, service_folder: str = ""
) -> list[str]:
    """Return the command that starts a target in the foreground. `cores` is the CPU
    allowance of each of its servers. `service_folder` names a copy of the application's
    folder, in which its service then runs.
    """
    if spec.kind == "synthetic":
        return [
            *PYTHON_MODULE_COMMAND,
            "chandlery.bench.targets.synthetic_target",
            str(home),
        ]
    if spec.kind == "central":
        arguments = ["central", "up", spec.topology, "--dir", str(home), "--foreground"]
        for flag, value in (
            ("--servers", spec.web),
            ("--replicas", spec.replicas),
            ("--cores", cores),
            ("--detection-s", spec.detection_timeout_s),
        ):
            if value:
                arguments += [flag, str(value)]
        if spec.application is not None:
            arguments += service_options(spec.application, service_folder)
        return [*find_chandlery_executable(), *arguments]
    arguments = [
        "network",
        "up",
        str(home),
        *chain_network_cli_options(spec),
        "--foreground",
    ]
    return [*find_chandlery_executable(), *arguments]


def chain_network_cli_options(spec: TargetSpec) -> list[str]:
    """Return the target's configuration as options of `network up` and `init`."""
    options = [
        "--validators",
        str(spec.validator_count),
        "--rpc-port",
        "0",
        "--p2p-port",
        "0",
    ]
    if spec.followers:
        options += ["--followers", str(spec.followers)]
    if spec.block_time_ms:
        options += ["--block-time", f"{spec.block_time_ms / 1000:.3f}"]
    for option in spec.options:
        # This option affects only the clients, so it is not passed to the nodes.
        if option == PROVEN_READS_OPTION:
            continue
        is_plain = option == "plain"
        options += ["--no-peer-tls"] if is_plain else ["--executor", option]
    if spec.detection_timeout_s:
        options += ["--round-timeout-ms", str(1000 * spec.detection_timeout_s)]
    return options


async def _prepare_first_validator_to_lie(
    descriptor: TargetDescriptor, folder: Path
) -> None:
    """Spare the default victim of a compromise a restart under load. That would make
    clients and gateways turn to other nodes before it has told its first lie.
    """
    assert descriptor.control is not None, "the launcher has started a supervisor"
    control = SupervisorClient(descriptor.control)
    try:
        await install_dishonest_node(folder, control, descriptor.components[0].name)
    finally:
        await control.close()


def _descriptor_with_backup(descriptor: TargetDescriptor) -> TargetDescriptor:
    """Describe the backup, which is another disk and not another server."""
    is_chain = descriptor.world == "chain"
    text = "daily snapshots" if is_chain else "daily base backup and WAL archive"
    return replace(
        descriptor,
        components=tuple(c for c in descriptor.components if c.role != BACKUP),
        software={**descriptor.software, BACKUP: text},
    )


async def _is_target_serving(descriptor_path: Path) -> bool:
    """Return whether all components run and all endpoints accept connections."""
    if not descriptor_path.exists():
        return False
    descriptor = load_descriptor(descriptor_path)
    if descriptor.control is not None:
        control = SupervisorClient(descriptor.control)
        try:
            states = await control.components()
        except SupervisorRequestError:
            return False
        finally:
            await control.close()
        if not states or any(state.state != "running" for state in states):
            return False
    return all(
        [await accepts_connection(endpoint.url) for endpoint in descriptor.endpoints]
    )


async def _accepts_writes(target_dir: Path) -> bool:
    """Return whether every web server can commit a write, by creating an account."""
    admin = read_json(target_dir / "admin.json")
    headers = {"Authorization": f"Bearer {admin['token']}"}
    account = {"prefix": "nobody-", "count": 1}
    http = HttpClient(admin["urls"])
    await http.open()
    try:
        for url in admin["urls"]:
            path = f"{url}/admin/provision"
            if (await http.request("POST", path, account, headers)).status >= 300:
                return False
    except RequestFailed:
        return False
    finally:
        await http.close()
    return True


async def accepts_connection(url: str) -> bool:
    """Return whether the URL's host accepts a TCP connection."""
    parts = urlsplit(url)
    port = parts.port or (443 if parts.scheme == "https" else 80)
    try:
        async with asyncio.timeout(TCP_CONNECT_TIMEOUT_S):
            _, writer = await asyncio.open_connection(parts.hostname, port)
    except OSError, TimeoutError:
        return False
    writer.close()
    return True


async def route_peers_through_proxies(folder: Path) -> LinkRelays:
    """Route all peer connections of the network in `folder` through TCP proxies, by
    editing each node's settings. The network must exist but must not be running yet.
    """
    descriptor = load_descriptor(folder / "descriptor.json")
    names = {
        (component.address or "").lower(): component.name
        for component in descriptor.components
    }
    relays = LinkRelays()
    try:
        for component in descriptor.components:
            path = folder / component.name / "node.toml"
            await _redirect_peers(relays, component.name, path, names)
    except BaseException:
        await relays.stop()
        raise
    return relays


async def _redirect_peers(
    relays: LinkRelays, source: str, path: Path, names: dict[str, str]
) -> None:
    text = path.read_text(encoding="utf-8")
    peer_matches = list(PEER_ADDRESS_PATTERN.finditer(text))
    if not peer_matches and len(names) > 1:
        raise BenchError(f"{path} lists no peers, so no relay can be inserted")
    for peer in peer_matches:
        address, host, port = peer.groups()
        target = names.get(address.lower(), address)
        proxy_port = await relays.add_relay(source, target, host, int(port))
        text = text.replace(peer.group(0), f'"{address}@127.0.0.1:{proxy_port}"')
    write_durably(path, text)


# Helpers for local and remote targets


async def deploy_shop(
    url: str,
    accounts: Path,
    shop_file: Path,
    log_folder: Path,
    options: Sequence[str] = (),
    timeout_s: float = DEPLOY_TIMEOUT_S,
) -> None:
    """Deploy the shop contract, and write the deploy command's JSON output to
    `shop_file`. `options` are added to the command. Raises TargetError on failure.
    """
    arguments = ["shop", "deploy", "--accounts", str(accounts), "--json", *options]
    log = log_folder / "deploy.log"
    log.unlink(missing_ok=True)
    # Pass the URL in an environment variable. It may contain a secret, and command
    # lines are visible to every user of the machine.
    child = await run_command(arguments, log, timeout_s, {NODE_URL_ENV_VAR: url})
    write_durably(shop_file, child.read_json_output())


async def copy_orders_between_shops(
    source: RunningTarget, target: RunningTarget, log_folder: Path
) -> int:
    """Copy orders and customers into a new centralized shop, and return its number of
    orders. Raises TargetError.
    """
    folder_options = ["--dir", str(source.folder), "--to", str(target.folder)]
    arguments = ["central", "copy", *folder_options, "--no-backup", "--json"]
    log = log_folder / "copy.log"
    child = await run_command(arguments, log, COPY_ORDERS_TIMEOUT_S)
    return int(json.loads(child.read_json_output())["orders"])


@dataclass(frozen=True, slots=True, repr=False)
class StorefrontAccess:
    """The URL of the storefront. On a chain, `demo_private_key` is the private key of a
    funded demo account. It is empty for the centralized shop, where customers register
    on the page.
    """

    url: str
    demo_private_key: str = ""

    @property
    def sign_in_url_fragment(self) -> str:
        """The URL fragment that signs the customer in."""
        return f"#key={self.demo_private_key}" if self.demo_private_key else ""


def prepare_storefront(running: RunningTarget) -> StorefrontAccess:
    """Return the storefront's URL and demo key. On a chain, first set the public key
    for encrypting delivery addresses, and tell the storefront the contract's address.
    Raises BenchError on failure.
    """
    url = running.descriptor.endpoints[0].url.rstrip("/")
    if running.descriptor.world == "central":
        return StorefrontAccess(f"{url}/")
    # Only chains need the signing libraries, which load slowly.
    from cryptography.hazmat.primitives.asymmetric import ec

    from chandlery.common.keystore import uncompressed_public_key
    from chandlery.shop_contract.artifact import encode_call
    from chandlery.shop_contract.deploy import (
        SETUP_CALL_GAS_LIMIT,
        ShopDeployment,
        TransactionSender,
        write_shop_json,
    )
    from chandlery.shop_contract.jsonrpc import JsonRpcClient, ShopError
    from chandlery.shop_contract.keys import load_demo_accounts
    from chandlery.shop_contract.rules.catalogue import DEFAULT_STOREFRONT_INFO

    try:
        owner, *others = load_demo_accounts(running.folder / ACCOUNTS_FILE)
        # The page needs the shop's address and a key to encrypt delivery addresses.
        key = uncompressed_public_key(
            ec.generate_private_key(ec.SECP256R1()).public_key()
        )
        sender = TransactionSender(
            JsonRpcClient(url), owner, STOREFRONT_SETUP_TIMEOUT_S
        )
        shop = read_json(running.folder / SHOP_DEPLOYMENT_FILE)
        call = encode_call("set_delivery_key", key)
        to = shop["address"]
        sender.wait_for_receipt(
            sender.send(bytes.fromhex(to[2:]), call, SETUP_CALL_GAS_LIMIT)
        )
        write_shop_json(running.folder, ShopDeployment(**shop), DEFAULT_STOREFRONT_INFO)
    except ShopError as error:
        raise BenchError(f"the shop's page cannot be opened: {error}") from None
    return StorefrontAccess(
        f"{url}/shop/", "0x" + others[-1].key.hex().removeprefix("0x")
    )


async def descriptor_with_node_versions(
    descriptor: TargetDescriptor,
) -> TargetDescriptor:
    """Return the descriptor with more entries in `software`: the nodes' versions,
    whether they are compiled, and the consensus round timeout.
    """
    urls = [endpoint.url for endpoint in descriptor.endpoints]
    nodes = NodeClient(urls, limits=descriptor.limits).with_retry_on_limits()
    await nodes.open()
    versions: dict[str, None] = {}
    build_modes: set[str] = set()
    try:
        for node in range(len(nodes.urls)):
            try:
                client_version = await nodes.call(node, "web3_clientVersion")
            except (RequestFailed, RpcRefusal) as error:
                client_version = f"not told: {error}"
            versions[str(client_version)] = None
            if str(client_version).startswith("chandlery/"):
                with suppress(RequestFailed, RpcRefusal, KeyError, TypeError):
                    status = await nodes.call(node, "qbft_status")
                    build_modes.add("compiled" if status["compiled"] else "interpreted")
    finally:
        await nodes.close()
    software = {**descriptor.software, "client": ", ".join(versions)}
    if build_modes:
        software["node"] = " or ".join(sorted(build_modes))
    timeout_s = read_round_timeout_s(descriptor)
    if timeout_s is not None:
        software[DETECTION_TIMEOUTS_KEY] = f"round timer {timeout_s:g} s"
    return replace(descriptor, software=software)


def read_round_timeout_s(descriptor: TargetDescriptor) -> float | None:
    """Return the round timeout from the genesis file, or None if it is unavailable."""
    if descriptor.chain is None or not descriptor.chain.genesis:
        return None
    try:
        genesis = read_json(Path(descriptor.chain.genesis))
        return float(genesis["config"]["qbft"]["round_timeout_ms"]) / 1000
    except ValueError, LookupError, TypeError:
        return None
