"""The admin HTTP server: /live, /ready and /metrics, for supervisors and Prometheus.

On a loopback address it refuses unknown host names, to prevent DNS rebinding. On any
other address, anyone who can reach the port may read it.
"""

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, cast

from aiohttp import web

from chandlery.common.ports import bind_error_advice, describe_bind_error
from chandlery.node.app.diagnosis import describe_faults
from chandlery.node.config import MetricsConfig, is_loopback_host
from chandlery.node.metrics import NodeCollector, render_metrics
from chandlery.node.rpc.access import HostAllowlist, is_ip_literal

if TYPE_CHECKING:
    from chandlery.node.app.status_types import NodeStatusJson

PROMETHEUS_CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"


class AdminAddressTaken(Exception):
    """The admin port cannot be bound. The message suggests a remedy."""

    exit_code = 2


class AdminServer:
    """The admin server. After `start`, `port` is the bound port."""

    def __init__(
        self,
        config: MetricsConfig,
        status: Callable[[], dict[str, Any]],
        collector: NodeCollector,
        allowed_hosts: Iterable[str] = (),
    ) -> None:
        """`allowed_hosts` lists the names that are accepted in a request's Host header,
        in addition to localhost and IP addresses.
        """
        self._metrics_config = config
        self._get_node_status = status
        self._metrics_collector = collector
        self._host_allowlist = HostAllowlist((*allowed_hosts, "localhost"))
        self._app_runner: web.AppRunner | None = None
        self.port = config.port

    async def start(self) -> None:
        """Start listening. Raises AdminAddressTaken."""
        middlewares = (
            [self._check_host_header]
            if is_loopback_host(self._metrics_config.host)
            else []
        )
        app = web.Application(middlewares=middlewares)
        app.router.add_get("/live", self._serve_liveness)
        app.router.add_get("/ready", self._serve_readiness)
        app.router.add_get("/metrics", self._serve_metrics)
        self._app_runner = web.AppRunner(app, access_log=None, auto_decompress=False)
        await self._app_runner.setup()
        host = self._metrics_config.host
        port = self._metrics_config.port
        try:
            await web.TCPSite(self._app_runner, host, port).start()
        except OSError as error:
            await self._app_runner.cleanup()
            raise AdminAddressTaken(
                f"the admin port cannot listen on {host}:{port} "
                f"({describe_bind_error(error)}): "
                + bind_error_advice(
                    error, "choose another with --metrics-port, or 0 for a free one"
                )
            ) from None
        self.port = self._app_runner.addresses[0][1]

    async def stop(self) -> None:
        """Stop listening and close all connections."""
        if self._app_runner is not None:
            await self._app_runner.cleanup()

    @web.middleware
    async def _check_host_header(
        self, request: web.Request, handler: Any
    ) -> web.StreamResponse:
        if not (
            is_ip_literal(request.host) or self._host_allowlist.is_allowed(request.host)
        ):
            reason = "this name is not in [rpc] allowed_hosts\n"
            return web.Response(status=403, text=reason)
        response: web.StreamResponse = await handler(request)
        return response

    async def _serve_liveness(self, request: web.Request) -> web.Response:
        """Answer 200 whenever the process is running."""
        return web.json_response({"live": True})

    async def _serve_readiness(self, request: web.Request) -> web.Response:
        """Answer 200 only while the node knows that it is at the head of the chain."""
        status = self._get_node_status()
        ready = status["ready"]
        body = {"ready": ready, "height": status["head"]["height"]}
        if not ready:
            body["findings"] = describe_faults(cast("NodeStatusJson", status))
        return web.json_response(body, status=200 if ready else 503)

    async def _serve_metrics(self, request: web.Request) -> web.Response:
        headers = {"Content-Type": PROMETHEUS_CONTENT_TYPE}
        return web.Response(
            body=render_metrics(self._metrics_collector), headers=headers
        )
