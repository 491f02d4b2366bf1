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
    AccountInUse,
    NameTaken,
    login_of,
)
from chandlery.central_baseline.web import sessions
from chandlery.central_baseline.web.messages import (
    DELIVERY,
    FLAG,
    TEXT,
    Refusal,
    account_document,
    answer,
    hex_of,
    malformed,
    read_body,
    shop_refusal,
    text,
)
from chandlery.central_baseline.web.services import (
    Services,
    asked_by,
    reader_of,
    services_of,
)
from chandlery.central_baseline.web.sessions import (
    COOKIE,
    csrf_token,
    not_signed_in,
    set_cookie,
)
from chandlery.shop_contract.rules import Party, Reason, Rejected
from chandlery.shop_contract.rules.orders import delivery_refusal

# Account names may be email addresses, which have at most 254 characters.
LONGEST_NAME = 254
# A name may contain letters and digits of any script, and the punctuation used in
# personal names and email addresses.
NAME = re.compile(r"[^\W_][^\s!-&(-*,/:-?\[-^`{-~]{2,253}")
# Accept input of twice the maximum name length. Before Unicode normalization, an
# accented letter may consist of two code points.
TYPED_NAME = text(2 * LONGEST_NAME)
PASSWORD = text(sessions.MAX_CODE_POINTS)
CREDENTIALS = {"name": TYPED_NAME, "password": PASSWORD}
NEW_PASSWORD = {**CREDENTIALS, "new_password": PASSWORD}
ADDRESS = {"delivery": DELIVERY}
ROLE = {"name": TEXT, "role": TEXT, "enabled": FLAG}
OFFER = {"name": replace(TEXT, schema={"type": ["string", "null"]}).optional()}


async def register(request: web.Request) -> web.Response:
    """Create a customer account and sign it in."""
    services = services_of(request)
    body = await read_body(request, CREDENTIALS)
    name = _new_name(body["name"])
    encoded = await services.passwords.hash(_new_password(body, "password"))
    try:
        account, token = await accounts.register(services.primary, name, encoded)
    except NameTaken as error:
        # The error message also suggests signing in. The client may have registered
        # this name successfully in an earlier request, but never received the response.
        message = "choose another name, or sign in if you have just chosen it"
        raise Refusal(409, "name_taken", message) from error
    return _signed_in(account, token, 201)


async def log_in(request: web.Request) -> web.Response:
    """Open a session. A failure does not reveal whether the name exists."""
    services = services_of(request)
    account = await _authenticate(services, **await read_body(request, CREDENTIALS))
    if account is None:
        raise not_signed_in("name or password is wrong")
    return _signed_in(account, await services.sessions.open(account), 200)


async def log_out(request: web.Request) -> web.Response:
    services, account = await asked_by(request)
    await services.sessions.close(request)
    await services.sessions.end(account.id)
    return _signed_out()


async def change_password(request: web.Request) -> web.Response:
    """Set a new password, given the current password or a reset code, and end all other
    sessions of the account.
    """
    services = services_of(request)
    body = await read_body(request, NEW_PASSWORD)
    chosen = _new_password(body, "new_password")
    name, password = body["name"], body["password"]
    account = await accounts.by_code(services.reads.primary, name, password)
    account = account or await _authenticate(services, name, password)
    if account is None:
        raise _wrong_password()
    encoded = await services.passwords.hash(chosen)
    token = await accounts.change_password(services.primary, account.id, encoded)
    await services.sessions.end(account.id)
    return _signed_in(account, token, 200)


async def close_account(request: web.Request) -> web.Response:
    """Close the caller's account permanently."""
    services, caller = await asked_by(request)
    body = await read_body(request, {"password": PASSWORD})
    if await _authenticate(services, caller.name, body["password"]) is None:
        raise _wrong_password()
    try:
        await accounts.close_account(services.primary, caller.id)
    except AccountInUse as error:
        raise Refusal(
            409, "account_in_use", f"the account cannot be closed yet: {error}"
        ) from error
    await services.sessions.end(caller.id)
    return _signed_out()


async def read_profile(request: web.Request) -> web.Response:
    _, account = await asked_by(request)
    profile = await accounts.read_profile(reader_of(request, account.id), account.id)
    document = account_document(account)
    document["delivery"] = hex_of(profile.delivery) if profile.delivery else None
    document["version"] = profile.version
    return answer(document)


async def change_delivery(request: web.Request) -> web.Response:
    services, account = await asked_by(request)
    delivery = (await read_body(request, ADDRESS))["delivery"]
    refusal = delivery_refusal(delivery)
    if refusal is not None:
        raise shop_refusal(refusal)
    version = await accounts.change_delivery(services.primary, account.id, delivery)
    if version is None:
        raise not_signed_in("this account has been closed")
    return answer({"version": version})


async def read_owed(request: web.Request) -> web.Response:
    _, account = await asked_by(request)
    owed = await accounts.read_owed(reader_of(request, account.id), account)
    return answer({"amount": str(owed)})


async def withdraw(request: web.Request) -> web.Response:
    """Pay out what the shop owes the caller."""
    services, account = await asked_by(request)
    amount = await accounts.withdraw(services.primary, account)
    if amount == 0:
        raise shop_refusal(Reason.NOTHING_OWED)
    return answer({"amount": str(amount)})


async def _authenticate(services: Services, name: str, password: str) -> Account | None:
    """Return the account if both name and password are correct, or else None."""
    found = await accounts.by_name(services.reads.primary, name)
    account, encoded = found or (None, None)
    right = await services.passwords.matches(login_of(name), password, encoded)
    return account if right else None


def _wrong_password() -> Refusal:
    return Refusal(403, "wrong_password", "name, password or code is wrong")


def _new_name(typed: str) -> str:
    """Normalize and validate the name of a new account.

    Normalization is needed because keyboards may add a trailing space, or encode the
    same letter in different ways.
    """
    name = unicodedata.normalize("NFKC", typed).strip()
    if not NAME.fullmatch(name) or not name.isprintable():
        raise malformed(
            f"'name' must be 3 to {LONGEST_NAME} letters, digits or . _ - + @ ' "
            "without spaces, such as an email address"
        )
    return name


def _new_password(body: dict[str, str], field: str) -> str:
    password = body[field]
    shortest, longest = sessions.MIN_LENGTH, sessions.MAX_LENGTH
    if not shortest <= len(unicodedata.normalize("NFC", password)) <= longest:
        raise malformed(f"'{field}' must have {shortest} to {longest} characters")
    return password


def _signed_out() -> web.Response:
    response = web.Response(status=204)
    response.del_cookie(COOKIE, path="/")
    return response


def _signed_in(account: Account, token: str, status: int) -> web.Response:
    document = account_document(account)
    document.update(token=token, csrf_token=csrf_token(token))
    response = answer(document, status)
    set_cookie(response, token)
    return response


async def set_role(request: web.Request) -> web.Response:
    """Grant or revoke an account's staff role: moulder (candle maker) or courier."""
    services = await owners_of(request)
    name, role, enabled = (await read_body(request, ROLE)).values()
    if role not in {Party.MOULDER, Party.COURIER}:
        raise malformed("'role' must be moulder or courier")
    account = await accounts.change_role(services.primary, name, Party(role), enabled)
    if account is None:
        raise shop_refusal(Reason.INVALID_ACCOUNT)
    services.sessions.forget(account.id)
    return answer(account_document(account))


async def offer_shop(request: web.Request) -> web.Response:
    """Offer the shop's ownership to the account named in the request body. If the name
    is null, withdraw the pending offer.
    """
    services, account = await asked_by(request)
    name = (await read_body(request, OFFER))["name"]
    refused = await accounts.offer_shop(services.primary, account, name)
    if refused is not None:
        raise shop_refusal(refused.reason)
    return answer({"offered_to": name})


async def accept_shop(request: web.Request) -> web.Response:
    """Accept an offer of the shop's ownership."""
    services, account = await asked_by(request)
    accepted = await accounts.accept_shop(services.primary, account)
    if isinstance(accepted, Rejected):
        raise shop_refusal(accepted.reason)
    owner, former = accepted
    for number in (owner.id, former):
        services.sessions.forget(number)
    return answer(account_document(owner))


async def owners_of(request: web.Request) -> Services:
    """Check that the caller owns the shop, and return the web server's `Services`
    object.

    Raises a Refusal (an HTTP error response) if the caller is not an owner.
    """
    services, account = await asked_by(request)
    if Party.OWNER not in account.roles:
        raise shop_refusal(Reason.NOT_AUTHORIZED)
    return services
