"""Writes the `descriptor.json` and `admin.json` with which the benchmark measures a
shop that was deployed from manifests.

The benchmark creates customers and reads orders back through the admin API. Compose
files publish that port only if the user names a host. In Kubernetes it stays private,
and the user forwards it to the benchmark's machine.
"""

from collections.abc import Callable
from importlib.metadata import version
from pathlib import Path
from shlex import quote
from urllib.parse import urlsplit

from chandlery.central_baseline.errors import UsageError
from chandlery.central_baseline.manifests.blueprint import (
    ADMIN_PORT,
    LOOPBACK_HOST,
    PUBLIC_WEB_PORT,
    WEB_PORT,
    ContainerPort,
    DeploymentModel,
    DeploymentUnit,
    ManifestOptions,
)
from chandlery.common.documents import read_json, write_json
from chandlery.common.endpoints import format_host_port
from chandlery.common.processes.descriptor import write_deployment_descriptor

FIRST_ADMIN_PORT = 18_081
FIRST_KUBECTL_FORWARDED_PORT = 18_001
HostPortResolver = Callable[[DeploymentUnit, ContainerPort], int]


def admin_ports(blueprint: DeploymentModel) -> dict[str, int]:
    """Return the port at which the benchmark reaches each web server's admin API."""
    apps = [unit.name for unit in blueprint.units if unit.role in ("web", "server")]
    return {name: port for port, name in enumerate(apps, FIRST_ADMIN_PORT)}


def customer_facing_units(blueprint: DeploymentModel) -> list[DeploymentUnit]:
    """Return the units to which customers send their requests."""
    public = [u for u in blueprint.units if u.is_public and u.role != "dns"]
    return [unit for unit in public if unit.role == "edge"] or public


def shop_urls_for_compose(
    blueprint: DeploymentModel,
    hosts: tuple[str, ...],
    published: HostPortResolver,
) -> dict[str, str]:
    """Return the URL of each entrance on the machine that runs the Compose file."""
    if len(hosts) > 1:
        raise UsageError("--host: a Compose file runs on one machine, so name one host")
    host = hosts[0] if hosts else LOOPBACK_HOST
    return {
        unit.name: "http://"
        + format_host_port(host, published(unit, unit.public_ports[0]))
        for unit in customer_facing_units(blueprint)
    }


def shop_urls_for_kubernetes(
    blueprint: DeploymentModel, hosts: tuple[str, ...]
) -> dict[str, str]:
    """Return the URL of each entrance in Kubernetes. An entrance without a known
    address gets a local port, which the user forwards.
    """
    units = customer_facing_units(blueprint)
    if hosts and len(hosts) != len(units):
        names = ", ".join(f"{unit.name}-public" for unit in units)
        raise UsageError(f"--host: give one address for each of the services {names}")
    urls = {}
    for index, unit in enumerate(units):
        host = hosts[index] if hosts else unit.fixed_ip
        port = PUBLIC_WEB_PORT if host else FIRST_KUBECTL_FORWARDED_PORT + index
        urls[unit.name] = f"http://{format_host_port(host or LOOPBACK_HOST, port)}"
    return urls


def write_benchmark_target_files(
    folder: Path,
    blueprint: DeploymentModel,
    urls: dict[str, str],
    admin_host: str,
    token: str,
) -> Path:
    """Write `descriptor.json` and the private `admin.json`. Return the former."""
    ports = admin_ports(blueprint).values()
    admin_urls = [f"http://{format_host_port(admin_host, port)}" for port in ports]
    write_json(folder / "admin.json", {"token": token, "urls": admin_urls})
    write_deployment_descriptor(
        folder,
        "central",
        blueprint.topology_name,
        protocol="http",
        urls=[(blueprint.unit(n).machine or n, url) for n, url in urls.items()],
        components=[
            {"name": unit.name, "role": unit.role}
            for unit in blueprint.units
            if unit.role not in ("setup", "etcd", "restore")
            and unit.machine in (None, unit.name)
        ],
        durability=blueprint.durability_description,
        software={"chandlery": version("chandlery")},
        control=None,
    )
    return folder / "descriptor.json"


def benchmark_instructions(
    options: ManifestOptions, form: str, descriptor: Path
) -> str:
    """Return the instructions for benchmarking the deployment."""
    lines = ["To benchmark this deployment:"]
    if form == "kubernetes":
        forward = (
            f"  kubectl -n chandlery-{options.topology.name} port-forward service/"
        )
        app = "server" if options.topology.is_single_machine else "app1"
        lines.append(f"{forward}{app} {FIRST_ADMIN_PORT}:{ADMIN_PORT} &")
        topology = options.topology
        services = {topology.machine_of(name): name for name in topology.balancer_names}
        for endpoint in read_json(descriptor)["endpoints"]:
            if (port := urlsplit(endpoint["url"]).port) != PUBLIC_WEB_PORT:
                service = services.get(endpoint["component"], endpoint["component"])
                lines.append(f"{forward}{service} {port}:{WEB_PORT} &")
    elif not options.benchmark_target_hosts:
        lines.append("  write it with --host HOST, which publishes its admin port")
    target = quote(f"central={descriptor}")
    return "\n".join([*lines, f"  chandlery compare --target {target}"])
