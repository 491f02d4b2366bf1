"""The client of an HTTP service, with failover between its public addresses.

Users fail over between edge servers or load balancers by the rule in `failover`.
"""

from collections.abc import Mapping
from functools import partial

from chandlery.bench.clients.edges import CACHE_STATUS_HEADER, EdgeHitCounter
from chandlery.bench.clients.failover import FailoverEndpoints, HealthChecker
from chandlery.bench.clients.http import HttpClient, JsonResponse
from chandlery.bench.clients.web import WebClient
from chandlery.bench.results.descriptor import TargetDescriptor

HEALTH_PATH = "/health"


class ServiceEndpoints(FailoverEndpoints):
    """The public addresses of a service. `http` sends their health checks."""

    def __init__(
        self,
        descriptor: TargetDescriptor,
        http: HttpClient,
        health_path: str = HEALTH_PATH,
    ) -> None:
        super().__init__(
            [endpoint.url.rstrip("/") for endpoint in descriptor.endpoints]
        )
        self.components = [endpoint.component for endpoint in descriptor.endpoints]
        self._roles = {c.name: c.role for c in descriptor.components}
        self._http = http
        self._health_path = health_path
        self.edges = [
            index
            for index, name in enumerate(self.components)
            if self._roles.get(name) == "edge"
        ]
        """The indices of the edge caches."""

    async def is_healthy(self, node: int) -> bool:
        """Return whether an entrance can serve requests. A proxy responds by itself,
        so that one silent web server does not fail the checks of every proxy.
        """
        # A database that clients connect to has a load balancer on its machine.
        role = self._roles.get(self.components[node])
        is_proxy = role in ("balancer", "edge", "database")
        path = "/edge-health" if is_proxy else self._health_path
        return (await self._http.request("GET", self.urls[node] + path)).status < 500


class ServiceClient:
    """The connections to one service. `headers` are sent with every request, and
    `is_plain` is that of `HttpClient`.
    """

    def __init__(
        self,
        descriptor: TargetDescriptor,
        client: str,
        headers: Mapping[str, str],
        prefers_first: bool = False,
        health_path: str = HEALTH_PATH,
        is_plain: bool = False,
    ) -> None:
        urls = [endpoint.url for endpoint in descriptor.endpoints]
        self.http_client = HttpClient(urls, client, headers, is_plain)
        # Health checks have their own connections, so that they do not queue behind
        # users' requests.
        self.health_check_http_client = HttpClient(urls, client, headers, is_plain)
        self.endpoints = ServiceEndpoints(
            descriptor, self.health_check_http_client, health_path
        )
        self.edge_hits = EdgeHitCounter(self.endpoints.edges)
        self.web_client = WebClient(urls, headers, self.edge_hits)
        """Sends the requests of a user's workload; the shop uses `http_client`."""
        self.prefers_first_endpoint = prefers_first
        self._health_checker = HealthChecker(self.endpoints)

    async def open(self) -> None:
        """Make the connection pools and start the health checks."""
        await self.http_client.open()
        await self.health_check_http_client.open()
        self._health_checker.open()

    async def close(self) -> None:
        """Close all connections."""
        await self._health_checker.close()
        await self.health_check_http_client.close()
        await self.http_client.close()
        await self.web_client.close()

    def preferred_endpoint(self, customer: int) -> int:
        """Return the index of the entrance that a user prefers. With several geographic
        sites, the nearest entrance is listed first. Otherwise users are spread evenly,
        and only over the edge caches if there are any, as DNS would send them.
        """
        if self.prefers_first_endpoint:
            return 0
        entrances = self.endpoints.edges or range(len(self.endpoints.urls))
        return entrances[customer % len(entrances)]

    async def request(
        self,
        home: int,
        attempt: int,
        method: str,
        path: str,
        body: object = None,
        headers: Mapping[str, str] | None = None,
        is_write: bool = False,
        expected_key: bytes = b"",
    ) -> JsonResponse:
        """Send a request to the entrance that the failover rule selects for this
        attempt. The other arguments are those of `HttpClient.request`.
        """
        send = partial(
            self._send_to_endpoint, method, path, body, headers, is_write, expected_key
        )
        return await self.endpoints.send_with_failover(home, attempt, send)

    async def _send_to_endpoint(
        self,
        method: str,
        path: str,
        body: object,
        headers: Mapping[str, str] | None,
        is_write: bool,
        expected_key: bytes,
        endpoint: int,
    ) -> JsonResponse:
        url = self.endpoints.urls[endpoint] + path
        reply = await self.http_client.request(
            method, url, body, headers, is_write, expected_key
        )
        if reply.status < 500:
            self.endpoints.record_activity(endpoint)
        if endpoint in self.edge_hits.entrances:
            self.edge_hits.record(reply.header(CACHE_STATUS_HEADER))
        return reply
