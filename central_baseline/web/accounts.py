"""Routes for accounts: registration, sessions, profiles, balances, staff roles and shop
ownership.
"""

import re
import unicodedata
from dataclasses import replace

from aiohttp import web

from chandlery.central_baseline.db import accounts
from chandlery.central_baseline.db.accounts import (
    Account,
    AccountNotClosableError,
    NameTakenError,
    normalize_login_name,
)
from chandlery.central_baseline.db.logins import (
    LOGIN_FAILURE_WINDOW_S,
    admit_login_attempt,
)
from chandlery.central_baseline.web import sessions
from chandlery.central_baseline.web.client_address import client_address
from chandlery.central_baseline.web.messages import (
    BOOLEAN_FIELD,
    DELIVERY_ADDRESS_FIELD,
    TEXT_FIELD,
    ApiError,
    account_to_json,
    api_error_for_rejection,
    bad_request_error,
    json_response,
    read_body,
    text_field,
    to_hex,
)
from chandlery.central_baseline.web.services import (
    SharedServices,
    authenticate_request,
    choose_read_database,
    get_shared_services,
    shop_moved_error,
)
from chandlery.central_baseline.web.sessions import (
    SESSION_COOKIE,
    csrf_token,
    not_signed_in_error,
    set_session_cookie,
)
from chandlery.shop_contract.rules import Rejection, RejectionReason, ShopRole
from chandlery.shop_contract.rules.orders import delivery_address_rejection

# Account names may be email addresses, which have at most 254 characters.
MAX_ACCOUNT_NAME_LENGTH = 254
# A name may contain letters and digits of any script, and the punctuation used in
# personal names and email addresses.
ACCOUNT_NAME_PATTERN = re.compile(r"[^\W_][^\s!-&(-*,/:-?\[-^`{-~]{2,253}")
# Accept input of twice the maximum name length. Before Unicode normalization, an
# accented letter may consist of two code points.
ACCOUNT_NAME_FIELD = text_field(2 * MAX_ACCOUNT_NAME_LENGTH)
PASSWORD_FIELD = text_field(sessions.MAX_PASSWORD_CODE_POINTS)
BODY_FIELDS_TO_REGISTER_OR_LOG_IN = {
    "name": ACCOUNT_NAME_FIELD,
    "password": PASSWORD_FIELD,
}
BODY_FIELDS_TO_CHANGE_PASSWORD = {
    **BODY_FIELDS_TO_REGISTER_OR_LOG_IN,
    "new_password": PASSWORD_FIELD,
}
BODY_FIELDS_TO_SET_DELIVERY_ADDRESS = {"delivery": DELIVERY_ADDRESS_FIELD}
BODY_FIELDS_TO_SET_ROLE = {
    "name": TEXT_FIELD,
    "role": TEXT_FIELD,
    "enabled": BOOLEAN_FIELD,
}
BODY_FIELDS_TO_OFFER_OWNERSHIP = {
    "name": replace(TEXT_FIELD, schema={"type": ["string", "null"]}).optional()
}


async def register_account(request: web.Request) -> web.Response:
    """Create a customer account and sign it in."""
    services = get_shared_services(request)
    body = await read_body(request, BODY_FIELDS_TO_REGISTER_OR_LOG_IN)
    if services.settings.last_moved_account:
        raise shop_moved_error()
    name = _validate_new_account_name(body["name"])
    password_hash = await services.password_verifier.hash(
        _validate_new_password(body, "password")
    )
    try:
        account, token = await accounts.register_account(
            services.primary_database, name, password_hash
        )
    except NameTakenError as error:
        # The error message also suggests signing in. The client may have registered
        # this name successfully in an earlier request, but never received the response.
        message = "choose another name, or sign in if you have just chosen it"
        raise ApiError(409, "name_taken", message) from error
    return _login_response(request, account, token, 201)


async def log_in(request: web.Request) -> web.Response:
    """Open a session. A failure does not reveal whether the name exists."""
    services = get_shared_services(request)
    account = await _authenticate_with_password(
        request, **await read_body(request, BODY_FIELDS_TO_REGISTER_OR_LOG_IN)
    )
    if account is None:
        raise not_signed_in_error("name or password is wrong")
    return _login_response(
        request, account, await services.sessions.open_session(account), 200
    )


async def log_out(request: web.Request) -> web.Response:
    services, account = await authenticate_request(request)
    await services.sessions.close_session(request)
    await services.sessions.evict_account_and_wait_for_peers(account.id)
    return _logout_response()


async def change_password(request: web.Request) -> web.Response:
    """Set a new password, given the current password or a reset code, and end all other
    sessions of the account.
    """
    services = get_shared_services(request)
    body = await read_body(request, BODY_FIELDS_TO_CHANGE_PASSWORD)
    new_password = _validate_new_password(body, "new_password")
    name = body["name"]
    password = body["password"]
    account = await accounts.find_account_by_reset_code(
        services.read_router.primary, name, password
    )
    account = account or await _authenticate_with_password(request, name, password)
    if account is None:
        raise _wrong_password_error()
    if account.id <= services.settings.last_moved_account:
        raise shop_moved_error()
    password_hash = await services.password_verifier.hash(new_password)
    token = await accounts.change_password(
        services.primary_database, account.id, password_hash
    )
    await services.sessions.evict_account_and_wait_for_peers(account.id)
    return _login_response(request, account, token, 200)


async def close_account(request: web.Request) -> web.Response:
    """Close the caller's account permanently."""
    services, caller = await authenticate_request(request)
    body = await read_body(request, {"password": PASSWORD_FIELD})
    if (
        await _authenticate_with_password(request, caller.name, body["password"])
        is None
    ):
        raise _wrong_password_error()
    try:
        await accounts.close_account(services.primary_database, caller.id)
    except AccountNotClosableError as error:
        raise ApiError(
            409, "account_in_use", f"the account cannot be closed yet: {error}"
        ) from error
    await services.sessions.evict_account_and_wait_for_peers(caller.id)
    return _logout_response()


async def read_profile(request: web.Request) -> web.Response:
    _, account = await authenticate_request(request)
    profile = await accounts.read_profile(
        choose_read_database(request, account.id), account.id
    )
    document = account_to_json(account)
    document["delivery"] = (
        to_hex(profile.delivery_address) if profile.delivery_address else None
    )
    document["version"] = profile.version
    return json_response(document)


async def change_delivery_address(request: web.Request) -> web.Response:
    services, account = await authenticate_request(request)
    delivery = (await read_body(request, BODY_FIELDS_TO_SET_DELIVERY_ADDRESS))[
        "delivery"
    ]
    reason = delivery_address_rejection(delivery)
    if reason is not None:
        raise api_error_for_rejection(reason)
    version = await accounts.change_delivery_address(
        services.primary_database, account.id, delivery
    )
    if version is None:
        raise not_signed_in_error("this account has been closed")
    return json_response({"version": version})


async def read_withdrawable_balance(request: web.Request) -> web.Response:
    _, account = await authenticate_request(request)
    amount_owed = await accounts.read_withdrawable_balance(
        choose_read_database(request, account.id), account
    )
    return json_response({"amount": str(amount_owed)})


async def withdraw_balance(request: web.Request) -> web.Response:
    """Pay out what the shop owes the caller."""
    services, account = await authenticate_request(request)
    amount = await accounts.withdraw_balance(services.primary_database, account)
    if amount == 0:
        raise api_error_for_rejection(RejectionReason.NOTHING_OWED)
    return json_response({"amount": str(amount)})


async def _authenticate_with_password(
    request: web.Request, name: str, password: str
) -> Account | None:
    """Return the account if both name and password are correct, or else None. Raises a
    429 ApiError after too many failures.
    """
    services = get_shared_services(request)
    credentials = await accounts.find_account_by_name(
        services.read_router.primary, name
    )
    account, password_hash = credentials or (None, None)
    is_match = await services.password_verifier.is_password_correct(
        password, password_hash
    )
    address = client_address(request, services.settings)
    if not await admit_login_attempt(
        services.primary_database, normalize_login_name(name), address, is_match
    ):
        raise ApiError(
            429,
            "too_many_attempts",
            "too many wrong passwords for this name; wait a minute",
            {"Retry-After": str(LOGIN_FAILURE_WINDOW_S)},
        )
    return account if is_match else None


def _wrong_password_error() -> ApiError:
    return ApiError(403, "wrong_password", "name, password or code is wrong")


def _validate_new_account_name(raw_name: str) -> str:
    """Normalize and validate the name of a new account.

    Normalization is needed because keyboards may add a trailing space, or encode the
    same letter in different ways.
    """
    name = unicodedata.normalize("NFKC", raw_name).strip()
    if not ACCOUNT_NAME_PATTERN.fullmatch(name) or not name.isprintable():
        raise bad_request_error(
            f"'name' must be 3 to {MAX_ACCOUNT_NAME_LENGTH} letters, digits or "
            ". _ - + @ ' without spaces, such as an email address"
        )
    return name


def _validate_new_password(body: dict[str, str], field: str) -> str:
    password = body[field]
    min_length = sessions.MIN_PASSWORD_LENGTH
    max_length = sessions.MAX_PASSWORD_LENGTH
    if not min_length <= len(unicodedata.normalize("NFC", password)) <= max_length:
        raise bad_request_error(
            f"'{field}' must have {min_length} to {max_length} characters"
        )
    return password


def _logout_response() -> web.Response:
    response = web.Response(status=204)
    response.del_cookie(SESSION_COOKIE, path="/")
    return response


def _login_response(
    request: web.Request, account: Account, token: str, status: int
) -> web.Response:
    document = account_to_json(account)
    document.update(token=token, csrf_token=csrf_token(token))
    response = json_response(document, status)
    set_session_cookie(request, response, token)
    return response


async def set_role(request: web.Request) -> web.Response:
    """Grant or revoke an account's staff role: moulder (candle maker) or courier."""
    services = await require_owner(request)
    name, role, enabled = (await read_body(request, BODY_FIELDS_TO_SET_ROLE)).values()
    if role not in {ShopRole.MOULDER, ShopRole.COURIER}:
        raise bad_request_error("'role' must be moulder or courier")
    account = await accounts.change_role(
        services.primary_database, name, ShopRole(role), enabled
    )
    if account is None:
        raise api_error_for_rejection(RejectionReason.INVALID_ACCOUNT)
    services.sessions.evict_account(account.id)
    return json_response(account_to_json(account))


async def offer_ownership(request: web.Request) -> web.Response:
    """Offer the shop's ownership to the account named in the request body. If the name
    is null, withdraw the pending offer.
    """
    services, account = await authenticate_request(request)
    name = (await read_body(request, BODY_FIELDS_TO_OFFER_OWNERSHIP))["name"]
    rejection = await accounts.offer_ownership(services.primary_database, account, name)
    if rejection is not None:
        raise api_error_for_rejection(rejection.reason)
    return json_response({"offered_to": name})


async def accept_ownership(request: web.Request) -> web.Response:
    """Accept an offer of the shop's ownership."""
    services, account = await authenticate_request(request)
    result = await accounts.accept_ownership(services.primary_database, account)
    if isinstance(result, Rejection):
        raise api_error_for_rejection(result.reason)
    owner, old_owner_id = result
    for account_id in (owner.id, old_owner_id):
        services.sessions.evict_account(account_id)
    return json_response(account_to_json(owner))


async def require_owner(request: web.Request) -> SharedServices:
    """Check that the caller owns the shop, and return the web server's `SharedServices`
    object.

    Raises an ApiError (an HTTP error response) if the caller is not an owner.
    """
    services, account = await authenticate_request(request)
    if ShopRole.OWNER not in account.roles:
        raise api_error_for_rejection(RejectionReason.NOT_AUTHORIZED)
    return services
