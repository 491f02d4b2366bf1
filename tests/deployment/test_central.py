"""Tests that the centralized shop keeps its orders in Docker Compose."""

import json
import os
import time
from http.client import HTTPException
from ipaddress import ip_address
from typing import Any
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

import pytest

from chandlery.central_baseline.manifests.blueprint import (
    ETCD_MEMBER_NAMES,
    PATRONI_API_PORT,
    WEB_PORT,
)
from chandlery.central_baseline.manifests.writing import READABLE
from chandlery.common.timing import wait_until
from tests.central_baseline.client import ANSWER_TIMEOUT_S, DESIGN, fresh_reference
from tests.deployment.compose import WAIT_S, ComposeProject, docker

pytestmark = [pytest.mark.long, pytest.mark.timeout(1_200, func_only=True)]

DATABASES = ("db1", "db2", "db3")
EDGES = ("edge-eu", "edge-us", "edge-ap")
READ_PATRONI_STATUS = (
    "import urllib.request as r; "
    f'print(r.urlopen("http://127.0.0.1:{PATRONI_API_PORT}/patroni").read().decode())'
)


class Customer:
    """A customer who orders through every entrance, and remembers the orders."""

    def __init__(self, project: ComposeProject, *entrances: str) -> None:
        self._urls = {
            name: f"http://127.0.0.1:{project.host_port(name, WEB_PORT)}"
            for name in entrances
        }
        self._headers = {"Content-Type": "application/json"}
        self._orders: list[dict[str, Any]] = []
        login = {"name": "ada", "password": "correct horse battery"}
        token = self._ask(entrances[0], "/api/accounts", login)["token"]
        self._headers["Authorization"] = f"Bearer {token}"

    def order_everywhere(self) -> None:
        for entrance in self._urls:
            candle = {"design": DESIGN, "quantity": 1}
            price = self._ask(entrance, "/api/quote", candle)["unit_price"]
            order = {
                **candle,
                "reference": fresh_reference(),
                "maximum_price": price,
                "payment": price,
                "delivery": "0x0a",
            }
            self._orders.append(self._ask(entrance, "/api/orders", order))

    def find_every_order(self) -> None:
        """Check that each entrance lists the acknowledged orders, and no others."""
        assert self._orders
        for entrance in self._urls:
            assert self._ask(entrance, "/api/orders?after=0")["orders"] == self._orders

    def _ask(self, entrance: str, path: str, body: object = None) -> Any:
        """Send a request, and repeat it while the shop is unavailable. An order's
        reference makes that safe.
        """
        data = None if body is None else json.dumps(body).encode()
        request = Request(self._urls[entrance] + path, data, self._headers)
        opener = build_opener(ProxyHandler({}))
        deadline = time.monotonic() + WAIT_S
        while True:
            try:
                with opener.open(request, timeout=ANSWER_TIMEOUT_S) as response:
                    # Reads then see this write, even if a standby lags behind.
                    if written := response.headers.get("X-Written"):
                        self._headers["X-Written"] = written
                    return json.load(response)
            except HTTPError as error:
                with error:
                    problem = f"{entrance} {path}: HTTP {error.code} {error.read()!r}"
                if error.code < 500:
                    pytest.fail(problem)
            except (OSError, HTTPException) as error:
                problem = f"{entrance} {path}: {error}"
            assert time.monotonic() < deadline, problem
            time.sleep(0.5)


def find_primary(project: ComposeProject) -> str | None:
    for name in DATABASES:
        text = project.compose("exec", "-T", name, "python", "-c", READ_PATRONI_STATUS)
        if json.loads(text)["role"] == "primary":
            return name
    return None


def public_addresses(project: ComposeProject, *services: str) -> dict[str, str]:
    """Return the IP address of each service in the network `public`."""
    return {
        service: network["IPAddress"]
        for service, container in project.containers().items()
        for name, network in container["NetworkSettings"]["Networks"].items()
        if service in services and name.endswith("_public")
    }


def add_third_app_server(project: ComposeProject, *command: str) -> None:
    """Change the running shop's configuration, and leave only the new server up."""

    def start_times() -> set[tuple[str, str]]:
        containers = project.containers()
        return {(name, containers[name]["State"]["StartedAt"]) for name in DATABASES}

    before = start_times()
    project.generate(*command, "--servers", "3")
    project.up()
    assert len(before - start_times()) <= 1, "the databases restarted together"
    project.compose("stop", "app1-web1", "app2-web1")


def replace_patroni_settings(project: ComposeProject, database: str) -> None:
    """Replace a database's configuration file, as the manifests of a new release do."""
    path = project.folder / "secrets" / database / "patroni-patroni.json"
    text = path.read_text()
    path.unlink()
    path.write_text(text + "\n")
    path.chmod(READABLE)


def test_redundant_keeps_orders_through_failover_restart_and_reconfiguration(
    project: ComposeProject,
) -> None:
    command = ("central", "manifests", "redundant")
    project.generate(*command)
    project.up()
    customer = Customer(project, "balancer", "balancer2")
    customer.order_everywhere()

    primary = wait_until(lambda: find_primary(project), "a primary", WAIT_S)
    project.compose("kill", primary)
    customer.order_everywhere()

    project.restart_everything()
    customer.order_everywhere()

    add_third_app_server(project, *command)
    customer.order_everywhere()

    # Only upgrade.sh gives the databases a new configuration. This one also adds a
    # database node and removes the third app server.
    project.generate(*command, "--replicas", "3")
    for name in DATABASES:
        replace_patroni_settings(project, name)
    primary = wait_until(lambda: find_primary(project), "a primary", WAIT_S)
    before = project.containers()
    project.run("./upgrade.sh")
    after = project.containers()
    assert all(after[name]["Id"] != before[name]["Id"] for name in DATABASES)
    assert max(DATABASES, key=lambda name: after[name]["Created"]) == primary
    assert after["etcd1"]["Id"] == before["etcd1"]["Id"]
    assert after["db4"]["State"]["Health"]["Status"] == "healthy"
    assert "app3" in before.keys() - after.keys()
    customer.order_everywhere()
    customer.find_every_order()


def test_replicated_keeps_orders_when_its_lease_store_is_lost(
    project: ComposeProject,
) -> None:
    project.generate("central", "manifests", "replicated")
    project.up()
    customer = Customer(project, "balancer")
    customer.order_everywhere()

    def delete_volumes(*services: str) -> None:
        containers = project.containers()
        mounts = [mount for name in services for mount in containers[name]["Mounts"]]
        project.compose("rm", "--stop", "--force", *services)
        docker(
            "volume", "rm", *(one["Name"] for one in mounts if one["Type"] == "volume")
        )

    # The other members admit a replacement.
    delete_volumes("etcd2")
    project.up()

    # db1 misses an order, and then no store remembers that.
    project.compose("stop", "db1")
    customer.order_everywhere()
    project.compose("stop", *DATABASES)
    delete_volumes(*ETCD_MEMBER_NAMES)
    project.up()
    customer.order_everywhere()
    customer.find_every_order()


def test_cdn_keeps_orders_through_a_moved_balancer_restart_and_reconfiguration(
    project: ComposeProject,
) -> None:
    # With --address, Docker chooses the containers' own addresses.
    sites = ("origin", "eu", "us", "ap")
    command = ("central", "manifests", "cdn")
    addresses = [f"--address={site}=127.0.0.1" for site in sites]
    project.generate(*command, *addresses)
    project.up()
    customer = Customer(project, *EDGES)
    customer.order_everywhere()

    # Docker assigns the lowest free address, so this order makes them swap addresses.
    before = public_addresses(project, "balancer", "dns1")
    project.compose("kill", *before)
    for name in sorted(before, key=lambda name: ip_address(before[name]), reverse=True):
        project.compose("start", name)
    assert public_addresses(project, "balancer")["balancer"] != before["balancer"]
    customer.order_everywhere()

    project.restart_everything()
    customer.order_everywhere()

    add_third_app_server(project, *command, *addresses)
    customer.order_everywhere()
    customer.find_every_order()


def test_database_without_patroni_keeps_orders_through_a_restart(
    project: ComposeProject,
) -> None:
    project.generate("central", "manifests", "database")
    project.up()
    customer = Customer(project, "app1")
    customer.order_everywhere()

    project.restart_everything()
    customer.find_every_order()


@pytest.mark.parametrize(
    ("topology", "entrance"), [("database", "app1"), ("replicated", "balancer")]
)
def test_backup_restores_all_orders_onto_empty_volumes(
    project, image, tmp_path, topology, entrance
):
    backup = tmp_path / "backup"
    backup.mkdir(mode=0o700)

    def give_backup_to(user):
        mount = ("--user", "0", "--volume", f"{backup}:/backup")
        docker("run", "--rm", *mount, image, "chown", "-R", str(user), "/backup")

    def is_archived(time_s):
        index = project.compose("exec", "-T", "backup", "cat", "/backup/backup.json")
        return json.loads(index)["generations"][-1]["until_s"] > time_s

    project.generate("central", "manifests", topology, "--backup", str(backup))
    give_backup_to(project.services["backup"]["user"])
    try:
        project.up()
        customer = Customer(project, entrance)
        customer.order_everywhere()
        ordered_at_s = time.time()
        wait_until(lambda: is_archived(ordered_at_s), "the order's WAL", WAIT_S)

        project.compose("down", "--volumes")
        project.compose("create")
        project.compose("run", "--rm", "-T", "restore")
        project.up()
        customer.order_everywhere()
        customer.find_every_order()
    finally:
        give_backup_to(os.getuid())
