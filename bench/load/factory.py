"""Creates the client that runs a workload against a running target."""

from pathlib import Path
from typing import TYPE_CHECKING, Any

from chandlery.bench.clients.interface import TargetAdapter
from chandlery.bench.clients.service import ServiceClient
from chandlery.bench.errors import BenchError, read_errors_as_bench_errors
from chandlery.bench.harness.service import ServiceWorkloadAdapter
from chandlery.bench.harness.service_files import ServiceFiles
from chandlery.bench.results.descriptor import FOLLOWER, TargetDescriptor
from chandlery.bench.shop.factory import shop_adapter
from chandlery.bench.workload.scenario import HTTP_CLIENT_LIBRARIES
from chandlery.common.documents import read_json
from chandlery.common.processes.placement import SHOP_ACCESS_KEY_HEADER

if TYPE_CHECKING:
    from chandlery.bench.harness.loading import WorkloadFile


def make_adapter(
    descriptor: TargetDescriptor,
    folder: Path,
    client: str = HTTP_CLIENT_LIBRARIES[0],
    asks_first: bool = False,
    workload: "WorkloadFile | None" = None,
) -> TargetAdapter:
    """Return an unopened adapter for a user's workload, or by default for the shop.

    `folder` holds the clients' credentials and funded accounts, and `client` names the
    HTTP transport. With `asks_first`, all customers use the first (nearest)
    endpoint.
    """
    if workload is None:
        return shop_adapter(descriptor, folder, client, asks_first)
    if descriptor.world == "chain":
        return _chain_adapter(descriptor, folder, client, asks_first, workload)
    if workload.service_workload_class is None:
        raise BenchError(f"{workload.source.path.name} defines no ServiceWorkload")
    service_workload = workload.service_workload_class()
    admin = _read_admin_config(folder)
    headers = dict(service_workload.headers)
    if key := admin.get("access_key"):
        # The proxies of a cluster refuse requests without this header.
        headers[SHOP_ACCESS_KEY_HEADER] = str(key)
    # Health checks follow no redirect, which could take the headers to another host.
    health_path = service_workload.health_path
    service = ServiceClient(
        descriptor, client, headers, asks_first, health_path, is_plain=True
    )
    return ServiceWorkloadAdapter(
        service_workload,
        service,
        workload.user_code,
        _service_database_dsn(descriptor, admin),
        ServiceFiles.recorded_in(folder),
    )


def _chain_adapter(
    descriptor: TargetDescriptor,
    folder: Path,
    client: str,
    prefers_first: bool,
    workload: "WorkloadFile",
) -> TargetAdapter:
    # These imports are deferred because the signing libraries load slowly.
    from chandlery.bench.clients.chain import ChainClient, read_gateway_file
    from chandlery.bench.clients.funds import account_seed
    from chandlery.bench.clients.transactions import read_funders
    from chandlery.bench.harness.chain import ChainWorkloadAdapter

    if workload.chain_workload_class is None:
        raise BenchError(f"{workload.source.path.name} defines no ChainWorkload")
    owner, *funders = read_funders(folder / "accounts.json")
    chain = ChainClient(
        [endpoint.url for endpoint in descriptor.endpoints],
        [endpoint.component for endpoint in descriptor.endpoints],
        funders,
        client,
        read_gateway_file(folder),
        prefers_first,
        descriptor.limits,
        [c.name for c in descriptor.components if c.role == FOLLOWER],
    )
    seed = account_seed(folder)
    return ChainWorkloadAdapter(
        workload.chain_workload_class(), chain, owner, seed, workload.user_code
    )


def _service_database_dsn(descriptor: TargetDescriptor, admin: dict[str, Any]) -> str:
    """Return the read-only login to the database that a service was given, or ""."""
    dsn: str = admin.get("dsn", "") if admin.get("service") else ""
    if not dsn or descriptor.has_external_database:
        return dsn
    # These options override the user's PG variables, which are for other databases.
    options = "sslmode=disable&sslnegotiation=postgres&target_session_attrs=primary"
    return f"{dsn.partition('?')[0]}?{options}"


def _read_admin_config(folder: Path) -> dict[str, Any]:
    """Return a topology's admin.json. A service that is given by URL has none."""
    if not (folder / "admin.json").is_file():
        return {}
    with read_errors_as_bench_errors():
        return dict(read_json(folder / "admin.json"))
