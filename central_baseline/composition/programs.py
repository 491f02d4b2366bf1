"""Finds or installs the server programs that a deployment needs, and no others."""

from chandlery.central_baseline.config import DeploymentSettings
from chandlery.central_baseline.rungs import find_topology
from chandlery.central_baseline.servers.binaries import (
    ETCD,
    HAPROXY,
    NGINX,
    POSTGRES,
    VALKEY,
    find_executable,
    postgres_data_folders,
    read_executable_version,
)


def provide_programs(settings: DeploymentSettings) -> dict[str, str]:
    """Return the version of each program, by its name in reports. Raises UsageError."""
    topology = find_topology(settings.rung)
    paths = {}
    if settings.database_dsn is None:
        data = postgres_data_folders(settings.folder)
        paths["postgresql"] = find_executable(POSTGRES, data)
    if topology.replica_count and not settings.uses_external_etcd:
        paths["etcd"] = find_executable(ETCD)
    if topology.has_cache:
        paths["valkey"] = find_executable(VALKEY)
    if topology.edge_regions:
        paths["nginx"] = find_executable(NGINX)
    if topology.has_load_balancer:
        paths["haproxy"] = find_executable(HAPROXY)
    return {name: read_executable_version(path) for name, path in paths.items()}
