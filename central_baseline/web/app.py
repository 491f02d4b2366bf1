"""The web server process: its two HTTP listeners, static files and graceful shutdown.

The public listener serves customers, possibly through a load balancer. The private
listener serves metrics, account provisioning and audits. On SIGTERM, /health returns
404 for `drain_s` seconds, so that the load balancer stops sending requests. The server
then stops accepting connections and completes the running requests. SIGINT skips the
waiting period.

Static files may be cached for a minute, and served stale while the shop is unreachable.
`/static/config.json` tells the storefront which backend and topology it is using.

If an edge cache or load balancer stops responding, the storefront fails over to another
of the public origins listed in the web server's settings:

    "page": {"entrances": ["https://eu.shop.example", "https://us.shop.example"], ...}

Browsers do not share cookies between these origins, so the storefront sends its session
token in a header.
"""

import asyncio
import contextlib
import gc
import logging
import signal
import sys
from collections.abc import AsyncIterator, Iterable, Mapping
from typing import Any

import orjson
import uvloop
from aiohttp import web

from chandlery.central_baseline.db.database import (
    REPLICA_READ_TIMEOUT_S,
    Database,
    ReadRouter,
)
from chandlery.central_baseline.db.migrations import has_pending_migrations
from chandlery.central_baseline.db.warm_up import keep_pools_warm
from chandlery.central_baseline.shop.catalogue_view import (
    CachingCatalogueReader,
    ReadThroughCache,
)
from chandlery.central_baseline.shop.order_service import OrderService
from chandlery.central_baseline.web import admin_routes, openapi
from chandlery.central_baseline.web.catalogue import EDGE_REFRESH_S_MAX
from chandlery.central_baseline.web.messages import (
    MAX_BATCH_BODY_BYTES,
    reduce_stock_in_catalogue_json,
    serialize_catalogue,
)
from chandlery.central_baseline.web.services import (
    LAST_WRITE_TIME_HEADER,
    SHARED_SERVICES_APP_KEY,
    AccessLog,
    SharedServices,
    get_shared_services,
    request_middleware,
)
from chandlery.central_baseline.web.sessions import PasswordVerifier, SessionStore
from chandlery.central_baseline.web.settings import WebSettings
from chandlery.common.listener import TcpListener, bind_all_addresses
from chandlery.common.pages import (
    BASE_SECURITY_HEADERS,
    StaticFile,
    file_response,
    load_static_files,
)

KEEP_ALIVE_TIMEOUT_S = 75.0
LISTEN_BACKLOG = 1024
SHUTDOWN_TIMEOUT_S = 10.0
SCHEMA_POLL_INTERVAL_S = 0.5


def public_app(services: SharedServices) -> web.Application:
    """Build the application with the public routes."""
    app = _base_application(services, MAX_BATCH_BODY_BYTES)
    openapi.add_api_and_health_routes(app.router)
    if origins := services.settings.page.get("entrances"):
        enable_cors(app, origins)
    add_storefront_routes(app)
    return app


def admin_app(services: SharedServices) -> web.Application:
    """Build the application with the operator's private routes."""
    app = _base_application(services, admin_routes.MAX_ADMIN_REQUEST_BODY_BYTES)
    openapi.add_api_and_health_routes(app.router, api=False)
    admin_routes.add_admin_routes(app.router)
    return app


def _base_application(services: SharedServices, max_body: int) -> web.Application:
    app = web.Application(middlewares=[request_middleware], client_max_size=max_body)
    if services.settings.access_key is not None:
        app.middlewares.append(admin_routes.require_access_key)
    app[SHARED_SERVICES_APP_KEY] = services
    return app


def make_shared_services(settings: WebSettings) -> SharedServices:
    """Create the objects that a web server's requests share, such as database pools and
    caches. No connection is opened yet.
    """
    dsn = settings.primary_dsn
    name = settings.name
    primary = Database(
        dsn, settings.connections, name, is_primary=True, has_only_lookups=True
    )
    # Reads get their own connection pool. Otherwise, commits that are waiting for a
    # standby could occupy every connection and block the reads.
    read_pool = Database(dsn, settings.reading_connections, name, is_primary=True)
    replicas = [
        Database(replica, settings.connections, name, REPLICA_READ_TIMEOUT_S)
        for replica in settings.replica_dsns
    ]
    router = ReadRouter(read_pool, replicas)
    cache = ReadThroughCache(settings.cache_address)
    return SharedServices(
        settings,
        primary,
        router,
        OrderService(primary),
        SessionStore(primary, router),
        PasswordVerifier(),
        cache,
        CachingCatalogueReader(
            router, cache, serialize_catalogue, reduce_stock_in_catalogue_json
        ),
        AccessLog(sys.stderr.buffer),
    )


async def serve_http_until_shutdown(settings: WebSettings) -> None:
    """Serve HTTP requests until SIGTERM or SIGINT, and then shut down gracefully."""
    services = make_shared_services(settings)
    services.metrics.export_cache_counters(services.cache)
    services.is_schema_outdated = True
    background = asyncio.gather(
        services.read_router.monitor_replicas(),
        services.catalogue_view.keep_fallback_copy_refreshed(),
        _run_tasks_that_need_the_schema(services),
    )
    async with (
        serve_app(
            public_app(services), settings.host, settings.port, settings.share_port
        ),
        serve_app(admin_app(services), settings.admin_host, settings.admin_port),
    ):
        # Freeze the startup objects, so that full garbage collections do not rescan all
        # imported modules.
        gc.freeze()
        drain_s = await _wait_for_shutdown_signal(settings.drain_s, background)
        services.is_draining = True
        await asyncio.sleep(drain_s)
    background.cancel()
    await services.read_router.close()
    await services.primary_database.close()
    await services.cache.close()
    services.password_verifier.close()
    services.access_log.flush()
    with contextlib.suppress(asyncio.CancelledError):
        await background


async def _run_tasks_that_need_the_schema(services: SharedServices) -> None:
    await wait_for_current_schema(services)
    await asyncio.gather(
        services.sessions.poll_account_changes_loop(),
        keep_pools_warm(services.primary_database, services.read_router),
    )


async def wait_for_current_schema(services: SharedServices) -> None:
    """Wait until the database schema is up to date, and then let /health succeed.

    During a rolling update, a new web server may start before the schema migration has
    finished. Its failing health check keeps traffic on the old servers until then.
    """
    while services.is_schema_outdated:
        services.is_schema_outdated = await has_pending_migrations(
            services.read_router.primary
        )
        await asyncio.sleep(
            SCHEMA_POLL_INTERVAL_S if services.is_schema_outdated else 0
        )


async def _wait_for_shutdown_signal(
    drain_s: float, background: asyncio.Future[Any]
) -> float:
    """Wait for a shutdown signal, and return how many more seconds to serve requests.

    The delay lets the load balancer move traffic to other servers.

    A failed background task also ends the wait. Without its background tasks, the
    server could serve stale data. The server therefore exits, and the supervisor
    restarts it.
    """
    loop = asyncio.get_running_loop()
    stop_requests: asyncio.Queue[float] = asyncio.Queue()

    def on_done(future: asyncio.Future[Any]) -> None:
        if not future.cancelled() and future.exception() is not None:
            stop_requests.put_nowait(drain_s)

    background.add_done_callback(on_done)
    loop.add_signal_handler(signal.SIGTERM, stop_requests.put_nowait, drain_s)
    loop.add_signal_handler(signal.SIGINT, stop_requests.put_nowait, 0.0)
    return await stop_requests.get()


@contextlib.asynccontextmanager
async def serve_app(
    app: web.Application, host: str, port: int, share_port: bool = False
) -> AsyncIterator[None]:
    """Serve an application during the block. On exit, finish requests in progress."""
    runner = web.AppRunner(
        app,
        access_log=None,
        keepalive_timeout=KEEP_ALIVE_TIMEOUT_S,
        shutdown_timeout=SHUTDOWN_TIMEOUT_S,
    )
    await runner.setup()
    assert runner.server is not None, "setup() has created it"
    sockets = bind_all_addresses(host, port, LISTEN_BACKLOG, share_port)
    listener = TcpListener(runner.server, sockets, LISTEN_BACKLOG)
    try:
        yield
    finally:
        await listener.close()
        await runner.cleanup()


def run(settings: WebSettings) -> None:
    """Run a web server in this process until it shuts down."""
    logging.basicConfig(stream=sys.stderr, level=logging.WARNING, format="%(message)s")
    uvloop.run(serve_http_until_shutdown(settings))


STATIC_FILE_HEADERS = {
    "Cache-Control": (
        f"public, max-age=60, stale-while-revalidate={EDGE_REFRESH_S_MAX}, "
        "stale-if-error=86400"
    ),
    "Referrer-Policy": "same-origin",
    **BASE_SECURITY_HEADERS,
}
CSP_HEADER = "Content-Security-Policy"
STATIC_FILES_APP_KEY = web.AppKey("pages", Mapping[str, StaticFile])


def add_storefront_routes(app: web.Application) -> None:
    """Add the storefront's routes: `/`, `/worker.js` and `/static/PATH`."""
    app[STATIC_FILES_APP_KEY] = load_static_files("shop")
    app.router.add_get("/", serve_index)
    app.router.add_get("/worker.js", serve_service_worker_script)
    app.router.add_get("/static/config.json", serve_storefront_config)
    app.router.add_get("/static/{path:.+}", serve_static_file)


async def serve_index(request: web.Request) -> web.Response:
    return _static_response(request, "index.html")


async def serve_service_worker_script(request: web.Request) -> web.Response:
    return _static_response(request, "worker.js")


async def serve_static_file(request: web.Request) -> web.Response:
    return _static_response(request, "static/" + request.match_info["path"])


async def serve_storefront_config(request: web.Request) -> web.Response:
    """Serve the storefront's config.json. CDN caches may store it, because it is the
    same for every client and every web server.
    """
    return web.Response(
        body=orjson.dumps(get_shared_services(request).settings.page),
        content_type="application/json",
        headers=STATIC_FILE_HEADERS,
    )


def _static_response(request: web.Request, name: str) -> web.Response:
    file = request.app[STATIC_FILES_APP_KEY].get(name)
    if file is None:
        raise web.HTTPNotFound
    return file_response(request, file, static_file_headers(request, file))


def static_file_headers(request: web.Request, file: StaticFile) -> Mapping[str, str]:
    """Return the HTTP headers for a static file.

    The Content-Security-Policy header allows the file's inline scripts and styles. It
    also allows requests to the shop's other public origins, for failover.
    """
    entry_points = get_shared_services(request).settings.page.get("entrances")
    connect_src = f"connect-src 'self' {' '.join(entry_points)}" if entry_points else ""
    policy = "; ".join(
        filter(
            None,
            (BASE_SECURITY_HEADERS[CSP_HEADER], file.extra_csp_directives, connect_src),
        )
    )
    return {**STATIC_FILE_HEADERS, CSP_HEADER: policy}


API_PREFIX = "/api/"
CORS_EXPOSED_HEADERS = f"{LAST_WRITE_TIME_HEADER}, Age, X-Cache-Status"
CORS_PREFLIGHT_HEADERS = {
    "Access-Control-Allow-Methods": "GET, POST, PUT, DELETE",
    "Access-Control-Allow-Headers": (
        f"Authorization, Content-Type, {LAST_WRITE_TIME_HEADER}"
    ),
    "Access-Control-Max-Age": "600",
}


def enable_cors(app: web.Application, origins: Iterable[str]) -> None:
    """Enable CORS for these origins on the API routes that are already registered."""
    allowed_origins = frozenset(origins)

    async def preflight(request: web.Request) -> web.Response:
        return web.Response(status=204, headers=CORS_PREFLIGHT_HEADERS)

    async def allow_origin(request: web.Request, response: web.StreamResponse) -> None:
        origin = request.headers.get("Origin")
        if origin in allowed_origins and request.path.startswith(API_PREFIX):
            response.headers["Access-Control-Allow-Origin"] = str(origin)
            response.headers["Access-Control-Expose-Headers"] = CORS_EXPOSED_HEADERS

    for resource in app.router.resources():
        if resource.canonical.startswith(API_PREFIX):
            assert isinstance(resource, web.Resource)
            resource.add_route("OPTIONS", preflight)
    app.on_response_prepare.append(allow_origin)
