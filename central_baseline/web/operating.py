"""Routes for operators: provisioning, audits and metrics on the private listener, and
health checks on both listeners.

The /admin routes require the topology's admin token, which is stored in a file that
only the operator can read.
"""

import asyncio
import hmac

from aiohttp import web
from aiohttp.typedefs import Handler

from chandlery.central_baseline.db import accounts, orders
from chandlery.central_baseline.db.database import DatabaseUnavailable, Overloaded
from chandlery.central_baseline.web.messages import (
    DELIVERY,
    TEXT,
    WHOLE,
    Refusal,
    answer,
    malformed,
    order_document,
    query_integer,
    read_body,
    shop_refusal,
    text,
    texts,
)
from chandlery.central_baseline.web.orders import MAX_ID
from chandlery.central_baseline.web.services import Services, services_of
from chandlery.common.processes.placement import ACCESS_HEADER
from chandlery.shop_contract.rules import Party, Reason

MAX_PROVISIONED = 5_000  # One request can provision at most this many accounts.
AUDIT_PAGE = 10_000
MAX_BODY = 1024 * 1024
PROVISION = {
    "prefix": text(48),
    "count": WHOLE,
    "roles": texts(len(Party)).optional(()),
    "delivery": DELIVERY.optional(),
}
HEALTH_CHECKS = ("/health", "/ready")


def add_admin_routes(router: web.UrlDispatcher) -> None:
    router.add_post("/admin/provision", provision)
    router.add_post("/admin/codes", issue_code)
    router.add_get("/admin/orders", all_orders)
    router.add_get("/admin/ledger", ledger)
    router.add_get("/admin/copies", copies)
    router.add_get("/metrics", metrics)


async def provision(request: web.Request) -> web.Response:
    """Create accounts in bulk, and return a session token for each. The accounts get no
    passwords, because password hashing is slow.
    """
    services = _operators(request)
    body = await read_body(request, PROVISION, MAX_BODY)
    prefix, count, roles, delivery = body.values()
    if not 1 <= count <= MAX_PROVISIONED:
        raise malformed(f"'count' must be between 1 and {MAX_PROVISIONED}")
    for role in roles:
        if role not in {Party.OWNER, Party.MOULDER, Party.COURIER}:
            raise malformed(f"there is no role '{role[:40]}'")
    names = [f"{prefix}{number}" for number in range(count)]
    made = await accounts.provision(services.primary, names, roles, delivery)
    return answer(
        {
            "accounts": [
                {"account": str(number), "name": name, "token": token}
                for number, name, token in made
            ]
        }
    )


async def issue_code(request: web.Request) -> web.Response:
    """Issue a password reset code for a customer."""
    services = _operators(request)
    name = (await read_body(request, {"name": TEXT}))["name"]
    code = await accounts.issue_code(services.primary, name)
    if code is None:
        raise shop_refusal(Reason.INVALID_ACCOUNT)
    return answer(
        {"name": code.name, "code": code.text, "expires_at_s": code.expires_at_s}
    )


async def all_orders(request: web.Request) -> web.Response:
    """Return a page of all buyers' orders, sorted by id, each with its retry count."""
    services = _operators(request)
    after = query_integer(request, "after", 0, MAX_ID)
    limit = max(1, query_integer(request, "limit", AUDIT_PAGE, AUDIT_PAGE))
    page = await orders.page_of_orders(services.reads.primary, after, limit)
    return answer(
        {
            "orders": [
                {**order_document(stored), "replays": stored.replays} for stored in page
            ],
            "next_after": page[-1].id if len(page) == limit else None,
        }
    )


async def ledger(request: web.Request) -> web.Response:
    return answer(await orders.read_ledger(_operators(request).reads.primary))


async def copies(request: web.Request) -> web.Response:
    """Return each database node's WAL position and a checksum of its orders, for
    comparing the replicas with the primary.

    The entry of a node that does not respond is null. The primary is read first.
    """
    reads = _operators(request).reads
    primary = await orders.read_copy(reads.primary)
    found = await asyncio.gather(*map(orders.read_copy, reads.copies))
    return answer({"primary": primary, "copies": found})


async def metrics(request: web.Request) -> web.Response:
    if services_of(request).settings.metrics_need_token:
        _operators(request)
    text, content_type = services_of(request).metrics.text()
    return web.Response(body=text, headers={"Content-Type": content_type})


def _operators(request: web.Request) -> Services:
    services = services_of(request)
    sent = request.headers.get("Authorization", "")
    wanted = f"Bearer {services.settings.admin_token}"
    if not hmac.compare_digest(sent.encode(), wanted.encode()):
        raise Refusal(401, "not_signed_in", "send the admin token from admin.json")
    return services


@web.middleware
async def require_access_key(
    request: web.Request, handler: Handler
) -> web.StreamResponse:
    """Refuse a request that lacks the shop's access key, except for a health check."""
    sent = request.headers.get(ACCESS_HEADER, "").encode(errors="replace")
    wanted = str(services_of(request).settings.access_key).encode()
    if request.path not in HEALTH_CHECKS and not hmac.compare_digest(sent, wanted):
        raise Refusal(401, "not_signed_in", f"send the header {ACCESS_HEADER}")
    return await handler(request)


async def live(_: web.Request) -> web.Response:
    """Report liveness, which requires only that the process responds."""
    return answer({"live": True})


async def ready(request: web.Request) -> web.Response:
    """Report readiness, which requires a reachable database with the shop's tables."""
    try:
        await services_of(request).reads.primary.read("SELECT FROM shop_state")
    except (DatabaseUnavailable, Overloaded) as error:
        return answer({"ready": False, "because": str(error)}, 503)
    return answer({"ready": True})


async def health(request: web.Request) -> web.Response:
    """Respond to the load balancer's health check.

    A server that is shutting down, or is waiting for a schema migration, returns 404.
    HAProxy then sends it no new requests, but lets its running requests finish.
    """
    services = services_of(request)
    if services.draining or services.is_behind:
        return answer({"draining": services.draining}, 404)
    return answer({"draining": False})
