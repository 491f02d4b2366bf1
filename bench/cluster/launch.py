"""Starts and stops a target whose components are spread over a cluster's hosts.

    async with open_cluster(plan, count) as cluster:
        launcher = ClusterLauncher(cluster, spec, spec.name, log_folder, False)
        running = await launcher.start()

Each host runs an ordinary supervisor for its own components. This module serves one
local control socket that forwards requests to them, so metering and process faults work
as they do on one machine.

Every start has new passwords. They reach the hosts through Dask, and are removed from
the logs that come back.
"""

import asyncio
import re
import secrets
import shutil
from collections.abc import AsyncIterator, Awaitable, Collection, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import tomlkit

from chandlery.bench.clients.http import HttpClient, RequestFailed
from chandlery.bench.clients.interface import ProgressCallback
from chandlery.bench.cluster.host import (
    SERVICE_FOLDER_PLACEHOLDER,
    TARGET_FOLDER_PLACEHOLDER,
    HostAgent,
    LaunchRequest,
)
from chandlery.bench.cluster.preflight import ClusterPlan
from chandlery.bench.errors import BenchError
from chandlery.bench.faults.equipment import FaultTools
from chandlery.bench.load.actors import connect_scheduler
from chandlery.bench.load.workers import WorkerPool, start_load_generators
from chandlery.bench.results.descriptor import (
    Component,
    TargetDescriptor,
    load_descriptor,
    parse_descriptor,
)
from chandlery.bench.results.document import format_count
from chandlery.bench.targets.application import pack_service
from chandlery.bench.targets.launch import (
    ACCOUNTS_FILE,
    NETWORK_INIT_TIMEOUT_S,
    READINESS_POLL_INTERVAL_S,
    SHOP_DEPLOYMENT_FILE,
    TARGET_START_TIMEOUT_S,
    TCP_CONNECT_TIMEOUT_S,
    RunningTarget,
    chain_network_cli_options,
    deploy_shop,
    descriptor_with_node_versions,
    make_temp_folder_for_sockets,
    target_start_timeout_s,
    up_command,
    web_server_names,
)
from chandlery.bench.targets.preparation import PREPARING_MESSAGE, preparation_timeout_s
from chandlery.bench.targets.processes import TargetError, run_command
from chandlery.bench.targets.service_warnings import restart_warnings
from chandlery.bench.targets.spec import TargetSpec, target_roles_by_component
from chandlery.bench.workload.profile import UserApplication
from chandlery.common.documents import read_json
from chandlery.common.durable_files import PRIVATE_MODE, write_transient
from chandlery.common.processes.children import ControlRequestError, SupervisionError
from chandlery.common.processes.control import CONTROL_SOCKET_FILE, ControlServer
from chandlery.common.redaction import REDACTED

HOST_CALL_TIMEOUT_S = TARGET_START_TIMEOUT_S + 60.0
CHAIN_ID_REQUEST = {"jsonrpc": "2.0", "id": 1, "method": "eth_chainId", "params": []}
CENTRALIZED_TARGET_OUTPUT_FILES = ("descriptor.json", "admin.json", "secrets.json")
# Every password of a target is 40 hexadecimal digits; account addresses start with 0x.
PASSWORD_PATTERN = re.compile(r"(?<![0-9a-fx])[0-9a-f]{40}(?![0-9a-f])")


@dataclass(frozen=True, slots=True)
class Cluster:
    """A connected cluster: its plan, each host's agent, and the load generators."""

    plan: ClusterPlan
    agents: Mapping[str, HostAgent]
    load_worker_pool: WorkerPool


@asynccontextmanager
async def open_cluster(plan: ClusterPlan, count: int | None) -> AsyncIterator[Cluster]:
    """Start an agent on each host, and `count` load generators (None: one on each
    worker of the generators' hosts).
    """
    async with connect_scheduler(plan.scheduler_address) as actors:
        agents = await asyncio.gather(
            *(
                actors.start_actor(HostAgent, h.workers[0], h.name)
                for h in plan.hosts.values()
            )
        )
        pool = await start_load_generators(
            actors, dict([*plan.generator_workers.items()][:count])
        )
        yield Cluster(plan, dict(zip(plan.hosts, agents, strict=True)), pool)


async def _call_host[ResultT](
    host: str, call: Awaitable[ResultT], timeout_s: float = HOST_CALL_TIMEOUT_S
) -> ResultT:
    """Await a call to a host's agent. Raises TargetError, which names the host."""
    try:
        async with asyncio.timeout(timeout_s):
            return await call
    except (BenchError, SupervisionError, OSError) as error:
        text = PASSWORD_PATTERN.sub(REDACTED, str(error)) or "no answer"
        raise TargetError(f"{host}: {text}") from None


async def _call_hosts[ResultT](
    calls: Iterable[tuple[str, Awaitable[ResultT]]],
    timeout_s: float = HOST_CALL_TIMEOUT_S,
) -> list[ResultT]:
    """Await calls to several hosts. The first failure cancels the other calls."""
    tasks = [
        asyncio.ensure_future(_call_host(host, call, timeout_s)) for host, call in calls
    ]
    try:
        return await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


class RemoteComponents:
    """Forwards control requests and network faults to the hosts of a target."""

    def __init__(self, cluster: Cluster, host_of: Mapping[str, str]) -> None:
        self.host_of = host_of
        self.can_filter_packets = not any(
            cluster.plan.hosts[host].system_info["no_partitions"]
            for host in host_of.values()
        )
        self._agents = cluster.agents
        self._machine_number_of_host = cluster.plan.machine_number_of
        self._generator_machines = {
            self._machine_number_of_host(host) for host in cluster.plan.generator_hosts
        }
        # Meter one host of each machine in use, because namespaces share their cores.
        hosts = [*host_of.values(), *cluster.plan.generator_hosts]
        self._cpu_sample_host_by_machine = {
            self._machine_number_of_host(host): host for host in hosts
        }

    async def handle_control_request(
        self, op: str, request: dict[str, Any]
    ) -> dict[str, Any]:
        """Handle one request from the local control socket."""
        fields = {key: request[key] for key in request.keys() - {"id", "op"}}
        try:
            if op == "list":
                return await self._list_components(fields)
            host = self._host_of_component(str(fields.get("component")))
            await _call_host(
                host, self._agents[host].send_supervisor_request(op, fields)
            )
        except BenchError as error:
            raise ControlRequestError(str(error)) from None
        return {}

    async def _list_components(self, fields: dict[str, Any]) -> dict[str, Any]:
        hosts = dict.fromkeys(self.host_of.values())
        listings, machines = await asyncio.gather(
            _call_hosts(
                (host, self._agents[host].send_supervisor_request("list", fields))
                for host in hosts
            ),
            _call_hosts(
                (host, self._agents[host].read_cores_and_cpu_time())
                for host in self._cpu_sample_host_by_machine.values()
            ),
        )
        rows = {
            row["name"]: row for listing in listings for row in listing["components"]
        }
        total = {key: sum(usage[key] for usage in machines) for key in machines[0]}
        per_machine = []
        # For each machine without a load generator: the CPU seconds per core that other
        # programs have used.
        other_cpu_s = []
        for number, use in zip(self._cpu_sample_host_by_machine, machines, strict=True):
            host_of = {
                name: host
                for name, host in self.host_of.items()
                if self._machine_number_of_host(host) == number
            }
            per_machine.append({**use, "host_of": host_of})
            if number not in self._generator_machines:
                target_cpu_s = sum(rows[name]["cpu_seconds"] for name in host_of)
                other_cpu_s.append((use["cpu_s"] - target_cpu_s) / use["cores"])
        return {
            # Leave out the process ids, which would be mistaken for local ones.
            "components": [rows[n] | {"pid": None, "pids": []} for n in self.host_of],
            "machine": {**total, "others_s": other_cpu_s, "machines": per_machine},
        }

    async def drop(self, kind: str, component: str, fault: int) -> None:
        """Inject a network fault into a component. Raises BenchError if its host cannot
        filter packets.
        """
        host = self._host_of_component(component)
        await _call_host(host, self._agents[host].drop_packets(kind, component, fault))

    async def heal(self, component: str, fault: int) -> None:
        """Undo a network fault on a component's host."""
        host = self._host_of_component(component)
        await _call_host(host, self._agents[host].heal(fault))

    def _host_of_component(self, component: str) -> str:
        if component not in self.host_of:
            raise BenchError(f"the target has no component '{component[:40]}'")
        return self.host_of[component]


class ClusterLauncher:
    """Starts one target on a cluster, and stops it again. `name` is the target's name
    in the plan, and `has_cgroups` prepares it for network faults.
    """

    def __init__(
        self,
        cluster: Cluster,
        spec: TargetSpec,
        name: str,
        log_folder: Path,
        has_cgroups: bool,
    ) -> None:
        self._cluster = cluster
        self._target_spec = spec
        self._log_folder = log_folder
        self._host_by_component = cluster.plan.placements[name]
        self._hosts = list(dict.fromkeys(self._host_by_component.values()))
        self._placement = cluster.plan.placement_for_target(name, secrets.token_hex(32))
        self._has_cgroups = has_cgroups
        self._temp_folder = make_temp_folder_for_sockets("chandlery-cluster-")
        self._target_folder = self._temp_folder / "t"
        self._remote_components = RemoteComponents(cluster, self._host_by_component)
        self._control_socket_path = self._temp_folder / CONTROL_SOCKET_FILE
        self._control_server = ControlServer(
            self._control_socket_path, self._remote_components.handle_control_request
        )
        self.warnings: list[str] = []
        """What a user's service did that its figures do not show; `stop` sets this."""

    async def prepare(self, progress: ProgressCallback = lambda text: None) -> None:
        """Run the `prepare` command of a user's service on the first web server's host,
        unless an earlier target has done so. `start` does this too, but silently.
        """
        spec = self._target_spec
        service = spec.application if spec.kind == "central" else None
        if service is None or not service.needs_preparing:
            return
        progress(PREPARING_MESSAGE)
        host = self._host_by_component[web_server_names(spec)[0]]
        call = self._cluster.agents[host].prepare(
            replace(service, prepared_by_folder={}), await _archive_of(service)
        )
        timeout_s = preparation_timeout_s(service) + HOST_CALL_TIMEOUT_S
        outcome = await _call_host(host, call, timeout_s)
        outcome.keep(service, self._log_folder)

    async def start(self) -> RunningTarget:
        """Start the target and wait until it is ready, or raise TargetError."""
        await self.prepare()
        is_chain = self._target_spec.kind == "validators"
        descriptor = await (
            self._start_chain() if is_chain else self._start_central_target()
        )
        await self._control_server.open()
        descriptor = replace(descriptor, control=str(self._control_socket_path))
        fault_tools = FaultTools(cluster_fault_injector=self._remote_components)
        return RunningTarget(
            self._target_spec.name, descriptor, self._target_folder, fault_tools
        )

    async def _launch_on_hosts(
        self, launches: Mapping[str, LaunchRequest]
    ) -> list[dict[str, bytes]]:
        agents = self._cluster.agents
        starts = (
            (host, agents[host].start(launch)) for host, launch in launches.items()
        )
        margin_s = HOST_CALL_TIMEOUT_S - TARGET_START_TIMEOUT_S
        return await _call_hosts(
            starts, target_start_timeout_s(self._target_spec) + margin_s
        )

    def _launch_request_for(
        self, host: str, arguments: list[str], **options: Any
    ) -> LaunchRequest:
        host_placement = replace(
            self._placement, here=self._cluster.plan.hosts[host].address
        )
        timeout_s = target_start_timeout_s(self._target_spec)
        return LaunchRequest(
            arguments,
            host_placement,
            has_cgroups=self._has_cgroups,
            timeout_s=timeout_s,
            **options,
        )

    async def _start_central_target(self) -> TargetDescriptor:
        _, *args = up_command(
            self._target_spec,
            Path(TARGET_FOLDER_PLACEHOLDER),
            None,
            SERVICE_FOLDER_PLACEHOLDER,
        )
        application = self._target_spec.application
        options_by_host = {}
        if application is not None:
            prepared = application.prepared
            options = {
                "service_archive": await _archive_of(application),
                "service_env": application.env,
                "service_sql": None if prepared is None else prepared.sql,
            }
            options_by_host = {
                self._host_by_component[name]: options
                for name in web_server_names(self._target_spec)
            }
        results = await self._launch_on_hosts(
            {
                host: self._launch_request_for(
                    host,
                    args,
                    expected_output_files=CENTRALIZED_TARGET_OUTPUT_FILES,
                    **options_by_host.get(host, {}),
                )
                for host in self._hosts
            }
        )
        self._target_folder.mkdir(mode=0o700)
        # All hosts write the same files, except that each lists only its components.
        for name, content in results[0].items():
            write_transient(self._target_folder / name, content, PRIVATE_MODE)
        descriptor_json = read_json(self._target_folder / "descriptor.json")
        roles = target_roles_by_component(self._target_spec)
        descriptor_json["components"] = [
            {"name": n, "role": roles[n]} for n in self._host_by_component
        ]
        # Keep the description of a topology whose servers are pinned to single cores.
        if descriptor_json["software"]["cores"].startswith("all"):
            descriptor_json["software"]["cores"] = self._describe_host_cores()
        descriptor = parse_descriptor(descriptor_json)
        urls = read_json(self._target_folder / "admin.json")["urls"]
        urls += [endpoint.url for endpoint in descriptor.endpoints]
        if application is None:
            await _wait_until_urls_ready([f"{url}/ready" for url in urls])
        elif descriptor.count_running("balancer"):
            await _wait_until_urls_ready([f"{url}/edge-health" for url in urls])
        return descriptor

    async def _start_chain(self) -> TargetDescriptor:
        arguments = [
            "init",
            str(self._target_folder),
            *chain_network_cli_options(self._target_spec),
        ]
        await run_command(
            arguments, self._log_folder / "init.log", NETWORK_INIT_TIMEOUT_S
        )
        descriptor = load_descriptor(self._target_folder / "descriptor.json")
        # The file has loopback addresses, which `shop deploy` would use.
        (self._target_folder / "descriptor.json").unlink()
        for node in descriptor.components:
            self._configure_validator(node.name, descriptor.components)
        arguments = ["network", "up", TARGET_FOLDER_PLACEHOLDER, "--foreground"]
        await self._launch_on_hosts(
            {
                host: self._launch_request_for(
                    host, arguments, input_files=self._input_files_for_host(host)
                )
                for host in self._hosts
            }
        )
        url_prefix = f"http://token:{self._placement.derive_password('rpc')}@"
        endpoints = tuple(
            replace(
                endpoint,
                url=url_prefix + self._component_address(endpoint.component, 0),
            )
            for endpoint in descriptor.endpoints
        )
        descriptor = replace(
            descriptor,
            endpoints=endpoints,
            links=tuple(
                replace(link, address=self._component_address(link.target, 1))
                for link in descriptor.links
            ),
            software={**descriptor.software, "cores": self._describe_host_cores()},
        )
        await _wait_until_urls_ready(
            [endpoint.url for endpoint in endpoints], CHAIN_ID_REQUEST
        )
        if self._target_spec.application is None:
            accounts = self._target_folder / ACCOUNTS_FILE
            shop = self._target_folder / SHOP_DEPLOYMENT_FILE
            await deploy_shop(endpoints[0].url, accounts, shop, self._log_folder)
        return await descriptor_with_node_versions(descriptor)

    def _component_address(self, component: str, port_index: int) -> str:
        """Return HOST:PORT for the port with this index among a component's ports."""
        host = self._placement.hosts[component]
        return f"{host}:{self._placement.reserved_ports(component)[port_index]}"

    def _configure_validator(self, name: str, nodes: Collection[Component]) -> None:
        """Rewrite a validator's node.toml for its host."""
        placement = self._placement
        path = self._target_folder / name / "node.toml"
        host = placement.hosts[name]
        (rpc, p2p, metrics) = placement.reserved_ports(name)[:3]
        others = (node for node in nodes if node.name != name)
        peers = [
            f"{node.address}@{self._component_address(node.name, 1)}" for node in others
        ]
        machines = [
            self._cluster.plan.machine_number_of(host)
            for host in self._host_by_component.values()
        ]
        colocated_count = machines.count(
            self._cluster.plan.machine_number_of(self._host_by_component[name])
        )
        changes: dict[str, dict[str, Any]] = {
            "p2p": {
                "host": host,
                "port": p2p,
                "address": f"{host}:{p2p}",
                "peers": peers,
            },
            "rpc": {
                "host": host,
                "port": rpc,
                "allowed_hosts": [host],
                "token": placement.derive_password("rpc"),
            },
            "metrics": {"port": metrics},  # This port stays on loopback.
            "executor": {"threads": max(1, placement.cores[host] // colocated_count)},
        }
        document = tomlkit.parse(path.read_text(encoding="utf-8"))
        for section, values in changes.items():
            document.setdefault(section, tomlkit.table()).update(values)
        write_transient(path, tomlkit.dumps(document), PRIVATE_MODE)

    def _input_files_for_host(self, host: str) -> dict[str, bytes | None]:
        """Return the genesis file and the folders of one host's validators."""
        paths = [self._target_folder / "genesis.json"]
        for name in (
            name
            for name, node_host in self._host_by_component.items()
            if node_host == host
        ):
            paths += [
                self._target_folder / name,
                *sorted((self._target_folder / name).rglob("*")),
            ]
        return {
            str(path.relative_to(self._target_folder)): None
            if path.is_dir()
            else path.read_bytes()
            for path in paths
        }

    def _describe_host_cores(self) -> str:
        plan = self._cluster.plan
        cores = {
            plan.machine_number_of(host): plan.hosts[host].system_info["cores"]
            for host in self._hosts
        }
        return f"{sum(cores.values())} on {format_count(len(cores), 'machine')}"

    async def stop(self) -> None:
        """Stop the target everywhere, and store its logs in the run's folder."""
        stop_task = asyncio.ensure_future(self._stop())
        try:
            await asyncio.shield(stop_task)
        except asyncio.CancelledError:
            # A lost worker cancels the run, but the other hosts' logs are still wanted.
            await stop_task
            raise

    async def _stop(self) -> None:
        try:
            await self._control_server.close()
            await asyncio.gather(*map(self._stop_host, self._hosts))
            self.warnings = restart_warnings(self._log_folder)
        finally:
            shutil.rmtree(self._temp_folder, ignore_errors=True)

    async def _stop_host(self, host: str) -> None:
        try:
            logs = await _call_host(host, self._cluster.agents[host].stop())
        except TargetError as error:
            logs = {"up.log": f"The logs could not be fetched from {error}\n"}
        folder = self._log_folder / "hosts" / host
        folder.mkdir(parents=True, exist_ok=True)
        for name, text in logs.items():
            with (folder / Path(name).name).open("a", encoding="utf-8") as log:
                log.write(PASSWORD_PATTERN.sub(REDACTED, text))


async def _archive_of(application: UserApplication) -> bytes:
    """Return the application's folder, with any files that its preparation wrote."""
    if application.prepared is not None and application.prepared.archive is not None:
        return application.prepared.archive
    return await asyncio.to_thread(
        pack_service, application.folder, application.private_files
    )


async def _wait_until_urls_ready(urls: list[str], body: object = None) -> None:
    """Wait until every URL answers a GET, or a POST of `body`. Raises TargetError."""
    http = HttpClient(urls)
    await http.open()
    pending_urls = list(urls)
    try:
        async with asyncio.timeout(TARGET_START_TIMEOUT_S):
            while pending_urls:
                with suppress(RequestFailed, TimeoutError):
                    request = http.request(
                        "POST" if body else "GET", pending_urls[0], body
                    )
                    async with asyncio.timeout(TCP_CONNECT_TIMEOUT_S):
                        response = await request
                    if response.status == 200:
                        del pending_urls[0]
                        continue
                await asyncio.sleep(READINESS_POLL_INTERVAL_S)
    except TimeoutError:
        raise TargetError(
            f"{pending_urls[0].rpartition('@')[2]} was not ready within "
            f"{TARGET_START_TIMEOUT_S:g} s; see the logs in the run's folder"
        ) from None
    finally:
        await http.close()
