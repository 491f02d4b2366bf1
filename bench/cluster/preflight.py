"""Inspects a cluster before any load, and plans where everything will run.

    plan = await preflight(settings, scenario, specs, terminal)

A host is one IPv4 address with one or more Dask workers. The preflight checks versions,
programs, ports, reachability and clocks, and reports all problems in one error.
"""

import asyncio
import ipaddress
import re
from collections.abc import Awaitable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from importlib.metadata import version
from pathlib import Path
from typing import Any, TypeVar
from urllib.parse import urlsplit

import psutil

from chandlery.bench.analysis.throughput.hosts import HOST_CPU_KEY
from chandlery.bench.cluster import placement
from chandlery.bench.cluster.host import HostAgent, HostReachability, check_routes
from chandlery.bench.errors import BenchError
from chandlery.bench.load.actors import ActorGroup, connect_scheduler
from chandlery.bench.load.workers import WorkerSettings, measure_clock_offset
from chandlery.bench.progress import Terminal
from chandlery.bench.results.descriptor import load_descriptor
from chandlery.bench.results.document import format_count, join_with_and
from chandlery.bench.targets.application import (
    executables_required_by_service,
    service_files,
)
from chandlery.bench.targets.launch import web_server_names
from chandlery.bench.targets.programs import programs_of_target
from chandlery.bench.targets.spec import (
    PROVEN_READS_OPTION,
    TargetSpec,
    target_roles_by_component,
)
from chandlery.bench.workload.fault_kinds import (
    KIND_BY_NAME,
    InjectionTool,
    fault_kinds_injectable_by,
)
from chandlery.bench.workload.scenario import Scenario
from chandlery.bench.workload.settings import ScenarioErrorCollector
from chandlery.common.disks import MEMORY_FILESYSTEMS
from chandlery.common.processes.placement import MultiHostPlacement
from chandlery.common.redaction import format_redacted_error
from chandlery.common.settings import suggest_closest_name

PREFLIGHT_CHECK_TIMEOUT_S = 120.0
PROGRAM_INSTALL_TIMEOUT_S = 1800.0
CLOCK_OFFSET_MS_MAX = 1000.0
"""A larger offset would delay blocks, and let the shop serve stale reads."""
DEFAULT_PORTS = {"http": 80, "https": 443}
HOST_NAME_PATTERN = r"[A-Za-z][\w.-]{0,62}"
LOCAL_HOST_LABEL = "this machine"
ResultT = TypeVar("ResultT")


@dataclass(slots=True)
class Host:
    """One host. `workers` holds the addresses of its Dask workers, and `system_info`
    holds what the report says about it.
    """

    name: str
    address: str
    workers: list[str]
    system_info: dict[str, Any] = field(default_factory=dict)


@dataclass(slots=True)
class ClusterPlan:
    """The hosts by name, the hosts that generate the load, and the host of each
    component by target name.
    """

    scheduler_address: str
    hosts: dict[str, Host]
    first_port: int
    generator_hosts: list[str] = field(default_factory=list)
    placements: dict[str, dict[str, str]] = field(default_factory=dict)
    placement_summary_lines: list[str] = field(default_factory=list)

    @property
    def generator_workers(self) -> dict[str, str]:
        """The host name of each worker that can generate load, by worker address."""
        return {
            worker: name
            for name in self.generator_hosts
            for worker in self.hosts[name].workers
        }

    def machine_number_of(self, host: str) -> int:
        """Return the number of a host's machine. Namespaces can share a machine."""
        return int(self.hosts[host].system_info["machine_number"])

    def placement_for_target(self, target: str, secret: str = "") -> MultiHostPlacement:
        """Return a target's placement in the form that its supervisors read."""
        hosts = {
            name: self.hosts[host] for name, host in self.placements[target].items()
        }
        return MultiHostPlacement(
            {name: host.address for name, host in hosts.items()},
            {host.address: host.system_info.get("cores", 1) for host in hosts.values()},
            self.first_port,
            secret,
        )

    def as_manifest_entry(self) -> dict[str, Any]:
        """Return the plan for the run's manifest."""
        return {
            "hosts": {name: host.system_info for name, host in self.hosts.items()},
            "generators": self.generator_hosts,
            "placements": self.placements,
            "why": self.placement_summary_lines,
            HOST_CPU_KEY: True,
        }

    def check_matches_manifest(self, recorded: Mapping[str, Any]) -> None:
        """Raise BenchError unless a resumed run has its earlier hosts and placement."""

        def fingerprint(plan: Mapping[str, Any]) -> object:
            hosts = plan["hosts"].items()
            hardware = {name: (info["cpu"], info["cores"]) for name, info in hosts}
            return hardware, plan["generators"], plan["placements"]

        if fingerprint(recorded) != fingerprint(self.as_manifest_entry()):
            raise BenchError(
                f"this run began on the hosts {join_with_and([*recorded['hosts']])}, "
                "and "
                "needs them again with the same hardware and placement: start the "
                "missing workers, or begin a new run"
            )


async def preflight(
    settings: WorkerSettings,
    scenario: Scenario,
    specs: Sequence[TargetSpec],
    terminal: Terminal,
) -> ClusterPlan:
    """Check the cluster and print the placement. Raises BenchError."""
    problems = ScenarioErrorCollector()
    _check_targets(scenario, specs, problems)
    problems.raise_all()
    terminal("checking the cluster, and installing missing server programs")
    async with connect_scheduler(settings.scheduler_address) as actors:
        hosts = _group_workers_by_host(await actors.wait_for_workers())
        plan = ClusterPlan(settings.scheduler_address, hosts, scenario.first_port)
        _plan_placement(plan, scenario, specs, problems)
        if (settings.count or 0) > len(plan.generator_workers):
            problems.add(
                "generators",
                f"--generators {settings.count} needs that many workers on "
                f"{join_with_and(plan.generator_hosts)}: use `dask worker --nworkers`",
            )
        await _PreflightChecks(plan, specs, actors, problems).run()
    problems.raise_all()
    terminal.print_line(
        f"{format_count(len(hosts), 'host')} passed the preflight checks"
    )
    for line in (
        *plan.placement_summary_lines,
        *_cluster_warnings(plan, scenario),
    ):
        terminal.print_line(line)
    return plan


def _check_targets(
    scenario: Scenario, specs: Sequence[TargetSpec], problems: ScenarioErrorCollector
) -> None:
    if scenario.sites:
        problems.add("site", "--cluster cannot be used with emulated sites")
    for spec in specs:
        has_dns = (
            spec.kind == "central" and "dns" in target_roles_by_component(spec).values()
        )
        if has_dns or spec.kind == "synthetic" or PROVEN_READS_OPTION in spec.options:
            problems.add(
                "targets",
                f"{spec.name} depends on the loopback addresses of one machine, so it "
                "cannot run with --cluster",
            )
        if spec.application is not None and spec.kind == "central":
            try:
                service_files(spec.application.folder, spec.application.private_files)
                executables_required_by_service(spec.application)
            except (BenchError, OSError) as error:
                problems.add("targets", f"{spec.name}: {error}")
        if spec.size != 1 or spec.dbsize != 1:
            problems.add(
                "targets",
                f"{spec.name}: with --cluster, a server has the size of its host; "
                "remove -size-N and -dbsize-N, and choose a larger host with [[host]]",
            )


def _group_workers_by_host(workers: Mapping[str, Mapping[str, Any]]) -> dict[str, Host]:
    """Group workers by address. A host takes the `--name` of its workers, if any."""
    by_address: dict[ipaddress.IPv4Address, list[str]] = {}
    for worker, worker_info in workers.items():
        try:
            address = ipaddress.IPv4Address(worker_info["host"])
        except ValueError:
            raise BenchError(
                f"the worker {worker} has no IPv4 address: start it with --host ADDRESS"
            ) from None
        by_address.setdefault(address, []).append(worker)
    hosts: dict[str, Host] = {}
    for address, host_workers in sorted(by_address.items()):
        # With --nworkers, Dask appends a number to each worker's name.
        names = {str(workers[worker]["name"]) for worker in host_workers}
        stems = (
            {name.rpartition("-")[0] for name in names} if host_workers[1:] else names
        )
        name = stems.pop()
        is_usable = (
            not stems and name not in hosts and re.fullmatch(HOST_NAME_PATTERN, name)
        )
        name = name if is_usable else str(address)
        hosts[name] = Host(name, str(address), host_workers)
    return hosts


def _plan_placement(
    plan: ClusterPlan,
    scenario: Scenario,
    specs: Sequence[TargetSpec],
    problems: ScenarioErrorCollector,
) -> None:
    names = {host.address: name for name, host in plan.hosts.items()}
    hints: dict[str, list[str]] = {}
    for assignment in scenario.hosts:
        if (name := names.get(assignment.name, assignment.name)) in plan.hosts:
            hints.setdefault(name, []).extend(assignment.holds)
        else:
            problems.add(
                "host",
                f"the scenario's host '{name}' has no worker; the cluster has "
                f"{', '.join(plan.hosts)}{suggest_closest_name(name, plan.hosts)}",
            )
    local = (addr.address for addrs in psutil.net_if_addrs().values() for addr in addrs)
    local_host = next((names[address] for address in local if address in names), None)
    plan.generator_hosts = placement.generator_hosts([*plan.hosts], hints, local_host)
    servers = placement.server_hosts([*plan.hosts], plan.generator_hosts)
    plan.placements = {
        spec.name: placement.place_components(
            target_roles_by_component(spec), servers, hints
        )
        for spec in specs
        if not spec.is_remote
    }
    plan.placement_summary_lines = placement.explain_placement(
        plan.placements, plan.generator_hosts, hints
    )


def _cluster_warnings(plan: ClusterPlan, scenario: Scenario) -> list[str]:
    lines = []
    hosts = plan.hosts.values()
    if volatile := [
        host.name
        for host in hosts
        if host.system_info["filesystem"] in MEMORY_FILESYSTEMS
    ]:
        lines.append(
            f"warning: data is kept in memory on {join_with_and(volatile)}, where "
            "fsync costs "
            "nothing; start those workers with --local-directory on a disk"
        )
    kinds = {fault.kind for fault in scenario.faults if not fault.inject}
    if unsupported := sorted(k for k in kinds if not KIND_BY_NAME[k].works_on_cluster):
        lines.append(
            f"warning: {join_with_and(unsupported)} cannot be injected on a cluster"
        )
    lines += [
        f"warning: no network faults on {host.name}: "
        f"{host.system_info['no_partitions']}"
        for host in hosts
        if host.system_info["no_partitions"]
        and kinds.intersection(fault_kinds_injectable_by(InjectionTool.PACKET_FILTER))
    ]
    return lines


class _PreflightChecks:
    """The checks of one cluster. A host that fails to answer is not checked further."""

    def __init__(
        self,
        plan: ClusterPlan,
        specs: Sequence[TargetSpec],
        actors: ActorGroup,
        problems: ScenarioErrorCollector,
    ) -> None:
        self._plan = plan
        self._target_specs = specs
        self._actor_group = actors
        self._problems = problems
        self._agent_by_host: dict[str, HostAgent] = {}

    async def run(self) -> None:
        hosts = self._plan.hosts.values()
        await self._check_scheduler()
        await asyncio.gather(
            *(self._call_host(h.name, self._inspect_host(h)) for h in hosts)
        )
        live_hosts = [host for host in hosts if host.name in self._agent_by_host]
        await asyncio.gather(
            *(
                self._call_host(
                    host.name, self._check_programs(host), PROGRAM_INSTALL_TIMEOUT_S
                )
                for host in live_hosts
            )
        )
        self._compare_packages(live_hosts)
        # Hosts with the same boot id share a machine. Number the machines instead of
        # recording their ids.
        machines: dict[str, int] = {}
        for host in live_hosts:
            boot_id = host.system_info.pop("boot_id")
            host.system_info["machine_number"] = machines.setdefault(
                boot_id, len(machines)
            )
            await self._call_host(host.name, self._check_clock(host))
        await self._check_network(live_hosts)
        for spec in (spec for spec in self._target_specs if spec.is_remote):
            for name in (
                n for n in self._plan.generator_hosts if n in self._agent_by_host
            ):
                await self._call_host(
                    name, self._check_target(self._agent_by_host[name], spec)
                )

    async def _call_host(
        self, name: str, call: Awaitable[ResultT], timeout_s: float | None = None
    ) -> ResultT | None:
        """Return a call's result, or record its failure as a problem of this host."""
        try:
            async with asyncio.timeout(timeout_s or PREFLIGHT_CHECK_TIMEOUT_S):
                return await call
        except (BenchError, OSError) as error:
            self._add_problem(name, str(error) or "it does not answer")
            return None

    def _add_problem(self, name: str, problem: str) -> None:
        self._problems.add("host", f"{name}: {problem}")

    async def _check_scheduler(self) -> None:
        scheduler_version: object = None
        with suppress(ImportError):
            scheduler_version = await self._actor_group.dask_client.run_on_scheduler(
                version, "chandlery"
            )
        if problem := _version_problem(scheduler_version):
            self._add_problem("the scheduler", problem)

    async def _inspect_host(self, host: Host) -> None:
        # Call a function of the standard library first, which works without chandlery.
        versions = await self._actor_group.dask_client.run(
            version, "chandlery", workers=host.workers, on_error="return"
        )
        for problem in filter(None, map(_version_problem, versions.values())):
            raise BenchError(problem)
        agent = await self._actor_group.start_actor(
            HostAgent, host.workers[0], host.name
        )
        host.system_info = await agent.read_system_info()
        self._agent_by_host[host.name] = agent

    async def _check_programs(self, host: Host) -> None:
        agent = self._agent_by_host[host.name]
        needed = {
            program
            for spec in self._target_specs
            if host.name in self._plan.placements.get(spec.name, {}).values()
            for program in programs_of_target(spec)
        }
        programs = await agent.check_server_programs(sorted(needed))
        for name in sorted(needed):
            if "problem" in programs[name]:
                self._add_problem(host.name, programs[name]["problem"])
            else:
                host.system_info.setdefault("programs", {})[name] = programs[name][
                    "version"
                ]
        for program in sorted(self._executables_needed_by_service(host)):
            if not await agent.has_program(program):
                self._add_problem(
                    host.name, f"the service needs {program}: install it there"
                )

    def _executables_needed_by_service(self, host: Host) -> set[str]:
        """Return the programs that start a user's service on this host."""
        programs = (
            executables_required_by_service(spec.application)
            for spec in self._target_specs
            if spec.application is not None and spec.kind == "central"
            for name in web_server_names(spec)
            if self._plan.placements[spec.name][name] == host.name
        )
        return set().union(*programs)

    def _compare_packages(self, hosts: Sequence[Host]) -> None:
        """Require the same packages and programs on all hosts that run components."""
        used_hosts = {
            name for hosts in self._plan.placements.values() for name in hosts.values()
        }
        servers = [host for host in hosts if host.name in used_hosts]
        versions: dict[str, dict[str, list[str]]] = {}
        packages = {name for host in servers for name in host.system_info["packages"]}
        for host in servers:
            host_packages = (
                dict.fromkeys(packages, "not installed") | host.system_info["packages"]
            )
            for name, installed in (
                host_packages | host.system_info.get("programs", {})
            ).items():
                versions.setdefault(name, {}).setdefault(installed, []).append(
                    host.name
                )
        for name, by_version in sorted(versions.items()):
            if len(by_version) > 1:
                details = (
                    f"{release} on {join_with_and(names)}"
                    for release, names in by_version.items()
                )
                self._add_problem(
                    name, f"{'; '.join(details)}: install the same everywhere"
                )

    async def _check_clock(self, host: Host) -> None:
        offset = await measure_clock_offset(self._agent_by_host[host.name].now)
        host.system_info["clock_offset_ms"] = offset.wall_ms
        host.system_info["clock_known_to_ms"] = offset.uncertainty_ms
        if abs(offset.wall_ms) - offset.uncertainty_ms > CLOCK_OFFSET_MS_MAX:
            self._add_problem(
                host.name,
                f"its clock differs from this machine's by {offset.wall_ms / 1000:.1f} "
                "s; synchronize the clocks, for example with chrony",
            )

    async def _check_network(self, hosts: Sequence[Host]) -> None:
        """Listen on every port that will be used, and connect to it from every host."""
        ports = {host.address: {self._plan.first_port} for host in hosts}
        for target in self._plan.placements:
            placement = self._plan.placement_for_target(target)
            for component, address in placement.hosts.items():
                ports.get(address, set()).update(placement.reserved_ports(component))
        open_ports: dict[str, list[int]] = {}
        for host in hosts:
            host_ports = sorted(ports[host.address])
            listen_call = self._agent_by_host[host.name].listen_on_ports(
                host.address, host_ports
            )
            errors = await self._call_host(host.name, listen_call) or {}
            for port, error in errors.items():
                advice = "free it, or set the scenario's first_port"
                self._add_problem(host.name, f"port {port}: {error}; {advice}")
            open_ports[host.address] = [
                port for port in host_ports if port not in errors
            ]
        route_checks = {
            host.name: self._agent_by_host[host.name].check_reachability(open_ports)
            for host in hosts
        }
        results = await asyncio.gather(
            *(
                self._call_host(*call)
                for call in (
                    route_checks | {LOCAL_HOST_LABEL: check_routes(open_ports)}
                ).items()
            )
        )
        routes = dict(zip([*route_checks, LOCAL_HOST_LABEL], results, strict=True))
        for host in hosts:
            self._record_host_reachability(
                host, {n: r[host.address] for n, r in routes.items() if r}
            )

    async def _check_target(self, agent: HostAgent, spec: TargetSpec) -> None:
        """Raise BenchError if a host cannot reach a target that the user runs."""
        urls = spec.remote_location.split(",")
        if spec.kind == "descriptor":
            urls = [
                e.url for e in load_descriptor(Path(spec.remote_location)).endpoints
            ]
        for url in map(urlsplit, urls):
            host = str(url.hostname)
            port = url.port or DEFAULT_PORTS[url.scheme]
            if (await agent.check_reachability({host: [port]}))[host].unreachable_ports:
                raise BenchError(f"it cannot reach {spec.name} at {host}:{port}")

    def _record_host_reachability(
        self, host: Host, routes: Mapping[str, HostReachability]
    ) -> None:
        """Record the round trips to a host, and the ports that cannot be reached."""
        host.system_info["round_trips_ms"] = {
            name: route.round_trip_ms
            for name, route in routes.items()
            if name not in (LOCAL_HOST_LABEL, host.name)
        }
        if failing := [
            name for name, route in routes.items() if route.unreachable_ports
        ]:
            closed = sorted(
                {port for name in failing for port in routes[name].unreachable_ports}
            )
            self._add_problem(
                host.name,
                f"{join_with_and(failing)} cannot reach {host.address} on TCP "
                f"{'ports' if closed[1:] else 'port'} {', '.join(map(str, closed))}; "
                "check the routes and the firewall",
            )


def _version_problem(reported: object) -> str | None:
    """Describe what is wrong with the chandlery version that a process reported."""
    own_version = version("chandlery")
    if reported == own_version:
        return None
    if isinstance(reported, OSError):
        return f"it does not answer: {format_redacted_error(reported)}"
    installed = f"chandlery {reported}" if isinstance(reported, str) else "no chandlery"
    return (
        f"it has {installed}, but this machine has {own_version}: install the same "
        "everywhere"
    )
