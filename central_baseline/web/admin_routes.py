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
from chandlery.central_baseline.db.database import (
    DatabaseOverloaded,
    DatabaseUnavailable,
)
from chandlery.central_baseline.web.messages import (
    DELIVERY_ADDRESS_FIELD,
    INTEGER_FIELD,
    TEXT_FIELD,
    ApiError,
    api_error_for_rejection,
    bad_request_error,
    json_response,
    order_to_json,
    read_body,
    read_integer_query_parameter,
    text_field,
    text_list_field,
)
from chandlery.central_baseline.web.orders import MAX_ORDER_ID
from chandlery.central_baseline.web.services import SharedServices, get_shared_services
from chandlery.common.processes.placement import SHOP_ACCESS_KEY_HEADER
from chandlery.shop_contract.rules import RejectionReason, ShopRole
from chandlery.shop_contract.rules.orders import delivery_address_rejection

# One request can provision at most this many accounts.
MAX_PROVISIONED_ACCOUNTS = 5_000
AUDIT_PAGE_SIZE = 10_000
ADDRESS_PAGE_SIZE = 2_000
MAX_ACCOUNT_ID = 2**63 - 1
MAX_ADMIN_REQUEST_BODY_BYTES = 1024 * 1024
BODY_FIELDS_TO_PROVISION_ACCOUNTS = {
    "prefix": text_field(48),
    "count": INTEGER_FIELD,
    "roles": text_list_field(len(ShopRole)).optional(()),
    "delivery": DELIVERY_ADDRESS_FIELD.optional(),
}
HEALTH_CHECK_PATHS = ("/health", "/ready")


def add_admin_routes(router: web.UrlDispatcher) -> None:
    router.add_post("/admin/provision", provision_accounts)
    router.add_post("/admin/owner", sign_in_as_owner)
    router.add_post("/admin/codes", issue_password_reset_code)
    router.add_get("/admin/orders", list_all_orders)
    router.add_get("/admin/addresses", list_delivery_addresses)
    router.add_get("/admin/ledger", read_ledger)
    router.add_get("/admin/copies", read_order_checksums_by_node)
    router.add_get("/metrics", serve_metrics)


async def provision_accounts(request: web.Request) -> web.Response:
    """Create accounts in bulk, and return a session token for each. The accounts get no
    passwords, because password hashing is slow.
    """
    services = _require_admin_token(request)
    body = await read_body(
        request, BODY_FIELDS_TO_PROVISION_ACCOUNTS, MAX_ADMIN_REQUEST_BODY_BYTES
    )
    prefix, count, roles, delivery = body.values()
    if not 1 <= count <= MAX_PROVISIONED_ACCOUNTS:
        raise bad_request_error(
            f"'count' must be between 1 and {MAX_PROVISIONED_ACCOUNTS}"
        )
    for role in roles:
        if role not in {ShopRole.OWNER, ShopRole.MOULDER, ShopRole.COURIER}:
            raise bad_request_error(f"there is no role '{role[:40]}'")
    if delivery is not None and (reason := delivery_address_rejection(delivery)):
        raise api_error_for_rejection(reason)
    names = [f"{prefix}{number}" for number in range(count)]
    try:
        new_accounts = await accounts.provision_accounts(
            services.primary_database, names, roles, delivery
        )
    except accounts.NameTakenError as name:
        message = f"somebody has registered '{name}'; choose another prefix"
        raise ApiError(409, "name_taken", message) from None
    return json_response(
        {
            "accounts": [
                {"account": str(account_id), "name": name, "token": token}
                for account_id, name, token in new_accounts
            ]
        }
    )


async def sign_in_as_owner(request: web.Request) -> web.Response:
    """Return a session token for the shop's present owner."""
    services = _require_admin_token(request)
    owner = await accounts.find_or_create_owner(services.primary_database)
    token = await services.sessions.open_session(owner)
    return json_response({"account": str(owner.id), "name": owner.name, "token": token})


async def issue_password_reset_code(request: web.Request) -> web.Response:
    """Issue a password reset code for a customer."""
    services = _require_admin_token(request)
    name = (await read_body(request, {"name": TEXT_FIELD}))["name"]
    code = await accounts.issue_reset_code(services.primary_database, name)
    if code is None:
        raise api_error_for_rejection(RejectionReason.INVALID_ACCOUNT)
    return json_response(
        {"name": code.name, "code": code.text, "expires_at_s": code.expires_at_s}
    )


async def list_all_orders(request: web.Request) -> web.Response:
    """Return a page of all buyers' orders, sorted by id, each with its retry count."""
    services = _require_admin_token(request)
    after = read_integer_query_parameter(request, "after", 0, MAX_ORDER_ID)
    limit = max(
        1,
        read_integer_query_parameter(
            request, "limit", AUDIT_PAGE_SIZE, AUDIT_PAGE_SIZE
        ),
    )
    page = await orders.read_orders_page(services.read_router.primary, after, limit)
    return json_response(
        {
            "orders": [
                {**order_to_json(stored), "replays": stored.purchase_retry_count}
                for stored in page
            ],
            "next_after": page[-1].id if len(page) == limit else None,
        }
    )


async def list_delivery_addresses(request: web.Request) -> web.Response:
    """Return a page of the encrypted delivery addresses, by account id."""
    services = _require_admin_token(request)
    after = read_integer_query_parameter(request, "after", 0, MAX_ACCOUNT_ID)
    page = await accounts.read_delivery_addresses_page(
        services.read_router.primary, after, ADDRESS_PAGE_SIZE
    )
    return json_response(
        {
            "addresses": {
                str(account_id): "0x" + address.hex()
                for account_id, address in page.items()
            },
            "next_after": max(page) if len(page) == ADDRESS_PAGE_SIZE else None,
        }
    )


async def read_ledger(request: web.Request) -> web.Response:
    return json_response(
        await orders.read_ledger(_require_admin_token(request).read_router.primary)
    )


async def read_order_checksums_by_node(request: web.Request) -> web.Response:
    """Return each database node's WAL position and a checksum of its orders, for
    comparing the replicas with the primary.

    The entry of a node that does not respond is null. The primary is read first.
    """
    router = _require_admin_token(request).read_router
    primary = await orders.read_orders_table_digest(router.primary)
    digests = await asyncio.gather(
        *map(orders.read_orders_table_digest, router.per_node_connection_pools)
    )
    return json_response({"primary": primary, "copies": digests})


async def serve_metrics(request: web.Request) -> web.Response:
    if get_shared_services(request).settings.metrics_need_token:
        _require_admin_token(request)
    text, content_type = get_shared_services(request).metrics.text()
    return web.Response(body=text, headers={"Content-Type": content_type})


def _require_admin_token(request: web.Request) -> SharedServices:
    services = get_shared_services(request)
    header = request.headers.get("Authorization", "")
    expected = f"Bearer {services.settings.admin_token}"
    if not hmac.compare_digest(
        header.encode(errors="surrogateescape"), expected.encode()
    ):
        raise ApiError(401, "not_signed_in", "send the admin token from admin.json")
    return services


@web.middleware
async def require_access_key(
    request: web.Request, handler: Handler
) -> web.StreamResponse:
    """Refuse a request that lacks the shop's access key, except for a health check."""
    header = request.headers.get(SHOP_ACCESS_KEY_HEADER, "").encode(errors="replace")
    expected = str(get_shared_services(request).settings.access_key).encode()
    if request.path not in HEALTH_CHECK_PATHS and not hmac.compare_digest(
        header, expected
    ):
        raise ApiError(
            401, "not_signed_in", f"send the header {SHOP_ACCESS_KEY_HEADER}"
        )
    return await handler(request)


async def check_liveness(_: web.Request) -> web.Response:
    """Report liveness, which requires only that the process responds."""
    return json_response({"live": True})


async def check_readiness(request: web.Request) -> web.Response:
    """Report readiness, which requires a reachable database with the shop's tables."""
    try:
        await get_shared_services(request).read_router.primary.read(
            "SELECT FROM shop_state"
        )
    except (DatabaseUnavailable, DatabaseOverloaded) as error:
        return json_response({"ready": False, "because": str(error)}, 503)
    return json_response({"ready": True})


async def answer_balancer_health_check(request: web.Request) -> web.Response:
    """Respond to the load balancer's health check.

    A server that is shutting down, or is waiting for a schema migration, returns 404.
    HAProxy then sends it no new requests, but lets its running requests finish.
    """
    services = get_shared_services(request)
    if services.is_draining or services.is_schema_outdated:
        return json_response({"draining": services.is_draining}, 404)
    return json_response({"draining": False})
