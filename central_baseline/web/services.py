"""The shared objects and the middleware used by all requests to a web server.

Every request gets a response. An unexpected error returns status 500, and its traceback
goes only to the log.

The server sheds load by limiting the number of requests in progress. Further requests
are rejected immediately with `Retry-After` instead of being queued. Reads have a lower
limit, so that they cannot crowd out purchases. A request whose client has already
disconnected is not started.

Every request is counted in the metrics. Writes and failures are logged. Successful
reads are not logged, which matches the blockchain nodes that this shop is compared
with.
"""

import asyncio
import logging
import random
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import BinaryIO

import orjson
from aiohttp import web
from aiohttp.typedefs import Handler
from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram
from prometheus_client.exposition import CONTENT_TYPE_LATEST, generate_latest

from chandlery.central_baseline.db.accounts import Account
from chandlery.central_baseline.db.database import (
    ANONYMOUS_ACCOUNT_ID,
    Database,
    DatabaseOverloaded,
    DatabaseReader,
    DatabaseUnavailable,
    ReadRouter,
    UnusableIdempotencyKeyError,
    WriteOutcomeUnknown,
)
from chandlery.central_baseline.shop.catalogue_view import (
    CachingCatalogueReader,
    ReadThroughCache,
)
from chandlery.central_baseline.shop.order_service import OrderService
from chandlery.central_baseline.web.messages import (
    RETRY_AFTER_S,
    ApiError,
    closed_idempotency_key_error,
    database_failure_error,
    json_response,
)
from chandlery.central_baseline.web.sessions import (
    REQUEST_KEY_FOR_ACCOUNT_ID,
    SAFE_METHODS,
    SESSION_COOKIE,
    PasswordVerifier,
    SessionStore,
    is_https,
)
from chandlery.central_baseline.web.settings import WebSettings
from chandlery.common.redaction import format_redacted_traceback

LATENCY_BUCKETS_S = (
    0.001,
    0.0025,
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1,
    2.5,
    10,
)


class Metrics:
    """The Prometheus metrics of one web server.

    Each instance has its own registry, so that tests can run several servers in one
    process.
    """

    def __init__(self) -> None:
        self._registry = CollectorRegistry()
        self._request_counter = Counter(
            "shop_requests_total",
            "Completed requests, by method, route and status",
            ("method", "route", "status"),
            registry=self._registry,
        )
        self._latency_histogram = Histogram(
            "shop_request_seconds",
            "Request latency in seconds, by route",
            ("route",),
            buckets=LATENCY_BUCKETS_S,
            registry=self._registry,
        )
        self._request_metrics_by_labels: dict[
            tuple[str, str, int], tuple[Counter, Histogram]
        ] = {}
        self.in_flight_requests_gauge = Gauge(
            "shop_requests_in_flight", "Requests in progress", registry=self._registry
        )
        self.acknowledged_order_counter = Counter(
            "shop_orders_total",
            "Acknowledged orders, either new or retried (again)",
            ("answer",),
            registry=self._registry,
        )
        self._new_order_counter, self._replayed_order_counter = map(
            self.acknowledged_order_counter.labels, ("new", "again")
        )
        self._cache_hits_and_misses_gauge = Gauge(
            "shop_cache_total",
            "Catalogue reads served by the cache (hit) or by the database (miss)",
            ("result",),
            registry=self._registry,
        )

    def export_cache_counters(self, cache: ReadThroughCache) -> None:
        """Export the cache's hit and miss counters."""
        self._cache_hits_and_misses_gauge.labels("hit").set_function(
            lambda: float(cache.hits)
        )
        self._cache_hits_and_misses_gauge.labels("miss").set_function(
            lambda: float(cache.misses)
        )

    def record_request(
        self, method: str, route: str, status: int, seconds: float
    ) -> None:
        """Record a completed request and its latency."""
        key = (method, route, status)
        if key not in self._request_metrics_by_labels:
            # Cache the result of `labels()` for each method, route and status. Calling
            # `labels()` costs more than updating the metric, and there are few
            # combinations.
            self._request_metrics_by_labels[key] = (
                self._request_counter.labels(method, route, str(status)),
                self._latency_histogram.labels(route),
            )
        counter, histogram = self._request_metrics_by_labels[key]
        counter.inc()
        histogram.observe(seconds)

    def count_orders(self, number: int, replayed: bool) -> None:
        """Count acknowledged orders."""
        (self._replayed_order_counter if replayed else self._new_order_counter).inc(
            number
        )

    def text(self) -> tuple[bytes, str]:
        """Return the metrics in Prometheus text format, and their content type."""
        return generate_latest(self._registry), CONTENT_TYPE_LATEST


ACCESS_LOG_FLUSH_INTERVAL_S = 0.1
# The access log is flushed early when this many lines are buffered.
MAX_BUFFERED_LOG_LINES = 500


class AccessLog:
    """A buffered access log with one JSON line per request.

    Buffering saves CPU time, because a write call costs as much as formatting the line.
    The buffer is flushed within `ACCESS_LOG_FLUSH_INTERVAL_S` seconds, when it is full,
    and before a graceful shutdown. A killed server loses at most the last
    `ACCESS_LOG_FLUSH_INTERVAL_S` seconds of its log.
    """

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._buffered_lines: list[bytes] = []

    def log_request(self, fields: Mapping[str, object]) -> None:
        """Log one request."""
        if not self._buffered_lines:
            asyncio.get_running_loop().call_later(
                ACCESS_LOG_FLUSH_INTERVAL_S, self.flush
            )
        self._buffered_lines.append(
            orjson.dumps(fields, option=orjson.OPT_APPEND_NEWLINE)
        )
        if len(self._buffered_lines) >= MAX_BUFFERED_LOG_LINES:
            self.flush()

    def flush(self) -> None:
        """Write the buffered lines."""
        if self._buffered_lines:
            lines = self._buffered_lines
            self._buffered_lines = []
            self._file.write(b"".join(lines))
            self._file.flush()


@dataclass
class SharedServices:
    """The objects shared by all requests, created once when the server starts."""

    settings: WebSettings
    primary_database: Database
    read_router: ReadRouter
    order_service: OrderService
    sessions: SessionStore
    password_verifier: PasswordVerifier
    cache: ReadThroughCache
    catalogue_view: CachingCatalogueReader
    access_log: AccessLog
    metrics: Metrics = field(default_factory=Metrics)
    is_draining: bool = False
    # True while the database's schema is older than this program's.
    is_schema_outdated: bool = False
    in_flight_request_count: int = 0
    in_flight_read_count: int = 0

    def __post_init__(self) -> None:
        self.metrics.in_flight_requests_gauge.set_function(
            lambda: self.in_flight_request_count
        )


SHARED_SERVICES_APP_KEY = web.AppKey("services", SharedServices)


# This header carries the time of the client's last write, in milliseconds since the
# epoch.
LAST_WRITE_TIME_HEADER = "X-Written"
LAST_WRITE_TIME_COOKIE = "written"
LAST_WRITE_TIME_COOKIE_MAX_AGE_S = 10
"""Edges forward every request that has the cookie, so it expires once every standby and
cache has the write. The storefront sends the header for as long.
"""


def choose_read_database(
    request: web.Request, account_id: int = ANONYMOUS_ACCOUNT_ID
) -> DatabaseReader:
    """Choose the database for this request's reads (see `ReadRouter`)."""
    return get_shared_services(request).read_router.choose_reader(
        account_id, seconds_since_last_write(request)
    )


def seconds_since_last_write(request: web.Request) -> float | None:
    """Return the seconds since the client's last write, or None if the request does not
    report one.
    """
    timestamp = request.headers.get(LAST_WRITE_TIME_HEADER) or request.cookies.get(
        LAST_WRITE_TIME_COOKIE
    )
    if (
        timestamp is not None
        and timestamp.isascii()
        and timestamp.isdigit()
        and len(timestamp) < 16
    ):
        return max(0.0, time.time() - int(timestamp) / 1000)
    return None


def get_shared_services(request: web.Request) -> SharedServices:
    return request.app[SHARED_SERVICES_APP_KEY]


async def authenticate_request(request: web.Request) -> tuple[SharedServices, Account]:
    """Authenticate a request, and return the web server's `SharedServices` object and
    the caller's account.

    Raises an ApiError (an HTTP error response) if the request has no valid session.
    """
    services = get_shared_services(request)
    account = await services.sessions.authenticate(request)
    is_moved = account.id <= services.settings.last_moved_account
    if is_moved and request.method not in SAFE_METHODS and request.path != SESSION_PATH:
        raise shop_moved_error()
    return services, account


def shop_moved_error() -> ApiError:
    """The status tells a client to repeat its purchase with the same reference, because
    an earlier attempt may be among the copied orders.
    """
    message = "this shop has moved, and accepts no changes at this address"
    return ApiError(503, "shop_moved", message, {"Retry-After": RETRY_AFTER_S})


MAX_REQUESTS_IN_FLIGHT = 512
"""Maximum number of requests in progress in one process."""
MAX_READS_IN_FLIGHT = 384
"""Maximum number of concurrent read requests in one process.

The limit can be high because catalogue requests share one database query. Serving such
a request is as cheap as rejecting it.
"""
# Every 401 response must include a challenge (RFC 9110, 15.5.2).
WWW_AUTHENTICATE_CHALLENGE = 'Bearer realm="shop"'
REQUEST_ID_HEADER = "X-Request-Id"
# Key for storing a purchase's database time, in milliseconds, on the aiohttp request.
# The access log reports this value.
REQUEST_KEY_FOR_DB_TIME_MS = web.RequestKey("database_ms", float)
MAX_REQUEST_ID_LENGTH = 64
# Requests to these health check paths are never rejected because of overload, and never
# logged.
HEALTH_CHECK_PATHS = frozenset({"/health", "/live", "/ready"})
# A price quote changes nothing, so this route counts as a read although its method is
# POST.
QUOTE_PATH = "/api/quote"
SESSION_PATH = "/api/session"

ERROR_LOG = logging.getLogger("chandlery.web")

_ERROR_REASON_BY_HTTP_STATUS = {
    404: "no_such_page",
    405: "method_not_allowed",
    413: "body_too_large",
}


@web.middleware
async def request_middleware(
    request: web.Request, handler: Handler
) -> web.StreamResponse:
    """Shed load, turn exceptions into error responses, and record each request.

    This is the outermost middleware, so it also handles errors from the others.
    """
    services = get_shared_services(request)
    started_s = time.perf_counter()
    request_id = _request_id(request)
    is_read = request.method in SAFE_METHODS or request.path == QUOTE_PATH
    services.in_flight_request_count += 1
    services.in_flight_read_count += is_read
    is_shed = (
        _is_overloaded(services, is_read) or is_disconnected(request)
    ) and request.path not in HEALTH_CHECK_PATHS
    try:
        if is_shed:
            message = "too many concurrent requests; this one had no effect"
            raise ApiError(503, "overloaded", message, {"Retry-After": RETRY_AFTER_S})
        response = await handler(request)
    except ApiError as rejection:
        response = _error_response(rejection)
    except UnusableIdempotencyKeyError:
        response = _error_response(closed_idempotency_key_error())
    except (DatabaseUnavailable, WriteOutcomeUnknown, DatabaseOverloaded) as db_error:
        api_error = database_failure_error(db_error)
        ERROR_LOG.warning("%s: %s", api_error.reason, db_error)
        response = _error_response(api_error)
    except web.HTTPException as error:
        reason = _ERROR_REASON_BY_HTTP_STATUS.get(error.status, "refused")
        # Keep headers such as Allow on a 405, but replace the body with the API's error
        # format.
        error_headers = {
            n: v for n, v in error.headers.items() if not n.startswith("Content-")
        }
        response = _error_response(
            ApiError(error.status, reason, error.reason, error_headers)
        )
    except Exception as error:
        # Log the traceback with possible secrets redacted. A library's error message
        # may repeat the library's input, such as a password.
        trace = format_redacted_traceback(error)
        ERROR_LOG.error("unexpected error, request %s\n%s", request_id, trace)
        response = _error_response(
            ApiError(500, "internal_error", "internal error; see the log")
        )
    finally:
        services.in_flight_request_count -= 1
        services.in_flight_read_count -= is_read
    response.headers[REQUEST_ID_HEADER] = request_id
    _record_time_of_last_write(services, request, response)
    if services.is_draining:
        response.force_close()
    is_routine = is_read and response.status < 400 and not services.settings.log_reads
    elapsed_s = time.perf_counter() - started_s
    _record_metrics_and_access_log(
        services, request, response, elapsed_s, not (is_routine or is_shed)
    )
    return response


def is_disconnected(request: web.Request) -> bool:
    """Return whether the client has closed its connection, as it does on a timeout."""
    return request.transport is None or request.transport.is_closing()


def _is_overloaded(services: SharedServices, is_read: bool) -> bool:
    too_many_reads = is_read and services.in_flight_read_count > MAX_READS_IN_FLIGHT
    return too_many_reads or services.in_flight_request_count > MAX_REQUESTS_IN_FLIGHT


def _error_response(error: ApiError) -> web.Response:
    response = json_response(error.json_body, error.status)
    response.headers.update(error.headers)
    if error.status == 401:
        response.headers["WWW-Authenticate"] = WWW_AUTHENTICATE_CHALLENGE
    return response


def _record_time_of_last_write(
    services: SharedServices, request: web.Request, response: web.StreamResponse
) -> None:
    """Record that a request may have written to the database.

    This function adds the current time to the response as a header. The client sends
    this timestamp with its later reads. Any web server can then avoid replicas that
    have not received the write yet.
    """
    if request.method in SAFE_METHODS:
        return
    router = services.read_router
    # Record the write even if the request failed, because a failed request may still
    # have committed.
    if REQUEST_KEY_FOR_ACCOUNT_ID in request:
        router.record_write(request[REQUEST_KEY_FOR_ACCOUNT_ID])
    elif not router.has_replicas:
        # Skip the last-write timestamp for this unauthenticated request (a login or a
        # price quote, for example). There are no replicas, so all reads go to the
        # primary anyway.
        return
    now_ms = str(int(time.time() * 1000))
    response.headers[LAST_WRITE_TIME_HEADER] = now_ms
    if SESSION_COOKIE in request.cookies and isinstance(response, web.Response):
        response.set_cookie(
            LAST_WRITE_TIME_COOKIE,
            now_ms,
            max_age=LAST_WRITE_TIME_COOKIE_MAX_AGE_S,
            httponly=True,
            secure=is_https(request),
            samesite="Lax",
        )


def _record_metrics_and_access_log(
    services: SharedServices,
    request: web.Request,
    response: web.StreamResponse,
    elapsed_s: float,
    is_logged: bool,
) -> None:
    resource = request.match_info.route.resource
    route = resource.canonical if resource is not None else "unknown"
    services.metrics.record_request(request.method, route, response.status, elapsed_s)
    if is_logged and route not in HEALTH_CHECK_PATHS:
        line = {
            "at": time.time(),
            "server": services.settings.name,
            "request": response.headers[REQUEST_ID_HEADER],
            "method": request.method,
            "route": route,
            "status": response.status,
            "ms": round(elapsed_s * 1000, 3),
        }
        if REQUEST_KEY_FOR_DB_TIME_MS in request:
            line["database_ms"] = request[REQUEST_KEY_FOR_DB_TIME_MS]
        services.access_log.log_request(line)


def _request_id(request: web.Request) -> str:
    """Return the request's X-Request-Id header if it is short and has only letters,
    digits and hyphens. Otherwise return a new random id.
    """
    header_value = request.headers.get(REQUEST_ID_HEADER, "")
    if (
        1 <= len(header_value) <= MAX_REQUEST_ID_LENGTH
        and header_value.replace("-", "").isalnum()
    ):
        return header_value
    return new_request_id()


def new_request_id() -> str:
    """Return a random id for finding a request in the logs. It is not a secret."""
    return f"{random.getrandbits(64):016x}"
