"""Authentication: bearer tokens, session cookies with CSRF tokens, and passwords.

A session token identifies an account until the session ends or expires. Token lookups
are cached for `CACHE_TTL_S` seconds. Every `POLL_S` seconds, each web server polls the
database for logouts and role changes made on other servers. A write that is
authenticated by cookie also needs a CSRF token, because browsers send cookies
automatically.

Passwords are normalized to NFKC before hashing, so that they work from any keyboard.
Earlier releases hashed them as typed, so that form is tried as well. The hash is
argon2id with OWASP's minimum parameters, and each check deliberately costs tens of
milliseconds and 19 MiB. At most `PARALLEL` checks run concurrently and at most
`MAX_WAITING` are pending. Further logins are rejected, so that a flood of logins cannot
starve other requests.
"""

import asyncio
import hashlib
import hmac
import time
import unicodedata
from collections import OrderedDict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from typing import TypeVar

from aiohttp import web
from argon2 import PasswordHasher
from argon2.exceptions import InvalidHashError, VerificationError

from chandlery.central_baseline.db import accounts
from chandlery.central_baseline.db.accounts import Account
from chandlery.central_baseline.db.database import (
    NOBODY,
    Database,
    DatabaseUnavailable,
    Overloaded,
    ReadRouter,
    urgent,
)
from chandlery.central_baseline.web.messages import RETRY_AFTER_S, Refusal
from chandlery.common.passwords import spellings

COOKIE = "session"
# This request key holds the caller's account id.
ACCOUNT = web.RequestKey("account_id", int)
CSRF_HEADER = "X-CSRF-Token"
CACHE_TTL_S = 10.0
POLL_S = 0.2
# After a logout or a role change, sessions are looked up on the primary database for
# this many seconds. That is longer than the maximum lag of a replica that serves reads.
PRIMARY_READS_S = 5.0
MAX_REMEMBERED = 20_000
MAX_TOKEN_LENGTH = 64
SAFE_METHODS = frozenset({"GET", "HEAD", "OPTIONS"})


class Sessions:
    """Resolves tokens to accounts, with a short-lived cache."""

    def __init__(self, database: Database, reads: ReadRouter) -> None:
        self._database = database
        self._reads = reads
        self._remembered: OrderedDict[str, tuple[Account, float]] = OrderedDict()
        # The database counts all changes to sessions and roles. This attribute holds
        # the count from the last poll, or None before the first poll.
        self._changes: int | None = None
        self._changed_at = -PRIMARY_READS_S

    async def watch(self) -> None:
        """Poll for sessions ended and roles changed on other servers."""
        while True:
            await self.look()
            await asyncio.sleep(POLL_S)

    async def look(self) -> None:
        """Poll the database for accounts whose sessions or roles have changed, and
        remove those accounts from the session cache.
        """
        try:
            with urgent():
                changes, latest = await accounts.read_changes(self._reads.primary)
        except (DatabaseUnavailable, Overloaded):
            # Skip this poll. Sessions and roles cannot change while the primary
            # database is unavailable.
            return
        new = 0 if self._changes is None else changes - self._changes
        self._changes = changes
        # The list `latest` holds only the most recently changed accounts. If there were
        # more changes than that, or if the database was replaced, the changed accounts
        # are unknown. Clear the whole session cache in that case.
        if not 0 <= new <= len(latest):
            self._remembered.clear()
        for account_id in latest[len(latest) - new :] if new > 0 else ():
            self.forget(account_id)

    async def account_of(self, request: web.Request) -> Account:
        """Return the account of the request's session.

        Raises a Refusal with HTTP status 401 if there is no valid session, or with
        status 403 if a required CSRF token is missing or wrong.
        """
        token = _token_of(request)
        account = self._recall(token)
        if account is None:
            # Shortly after a logout or a role change, look up the session on the
            # primary database. A replica may still have the old data.
            is_sure = time.monotonic() >= self._changed_at + PRIMARY_READS_S
            primary = self._reads.primary
            reader = self._reads.reader(NOBODY) if is_sure else primary
            # For write requests such as purchases, give the session lookup priority in
            # the connection pool, so that it does not wait behind queued reads.
            with nullcontext() if request.method in SAFE_METHODS else urgent():
                account = await accounts.session_account(reader, token)
                if account is None and reader is not primary:
                    account = await accounts.session_account(primary, token)
            if account is None:
                raise not_signed_in("this session has ended or is unknown")
            self._remember(token, account)
        request[ACCOUNT] = account.id
        return account

    async def open(self, account: Account) -> str:
        """Create a session and return its token."""
        return await accounts.open_session(self._database, account)

    async def close(self, request: web.Request) -> None:
        """End the caller's session."""
        await accounts.close_session(self._database, _token_of(request))

    async def end(self, account_id: int) -> None:
        """Remove an account's ended sessions from this web server's session cache.

        Then sleep for two polling intervals. The delay gives the other web servers time
        to poll the database and update their own caches.
        """
        self.forget(account_id)
        await asyncio.sleep(2 * POLL_S)

    def forget(self, account_id: int) -> None:
        """Drop cached data of an account whose sessions or roles have changed."""
        stale = [t for t, (a, _) in self._remembered.items() if a.id == account_id]
        for token in stale:
            del self._remembered[token]
        self._changed_at = time.monotonic()

    def _recall(self, token: str) -> Account | None:
        account, until = self._remembered.get(token, (None, 0.0))
        return account if time.monotonic() < until else None

    def _remember(self, token: str, account: Account) -> None:
        self._remembered[token] = (account, time.monotonic() + CACHE_TTL_S)
        self._remembered.move_to_end(token)
        while len(self._remembered) > MAX_REMEMBERED:
            self._remembered.popitem(last=False)


def csrf_token(token: str) -> str:
    """Return a session's CSRF token. It is derived from the session token, so it need
    not be stored.
    """
    return hashlib.blake2b(b"csrf " + token.encode(), digest_size=16).hexdigest()


def set_cookie(response: web.Response, token: str) -> None:
    """Set the session cookie, which scripts cannot read and cross-site forms do not
    send.
    """
    response.set_cookie(
        COOKIE,
        token,
        max_age=accounts.SESSION_HOURS * 3600,
        httponly=True,
        samesite="Lax",
        path="/",
    )


def _token_of(request: web.Request) -> str:
    header = request.headers.get("Authorization")
    if header is not None:
        scheme, _, token = header.partition(" ")
        if scheme.lower() != "bearer" or not 1 <= len(token) <= MAX_TOKEN_LENGTH:
            raise not_signed_in("send 'Authorization: Bearer TOKEN'")
        return token
    token = request.cookies.get(COOKIE, "")
    if not 1 <= len(token) <= MAX_TOKEN_LENGTH:
        raise not_signed_in("log in first: POST /api/session")
    if request.method not in SAFE_METHODS:
        sent = request.headers.get(CSRF_HEADER, "")
        if not hmac.compare_digest(sent.encode(), csrf_token(token).encode()):
            raise Refusal(
                403,
                "csrf_token_missing",
                f"send the session's CSRF token in {CSRF_HEADER}",
            )
    return token


def not_signed_in(message: str) -> Refusal:
    return Refusal(401, "not_signed_in", message)


PARALLEL = 2
MAX_WAITING = 32
# Maximum number of failed logins per account name within `FAILURE_WINDOW_S` seconds.
MAX_FAILURES = 5
FAILURE_WINDOW_S = 60.0
MAX_NAMES_WATCHED = 10_000
MIN_LENGTH = 10
MAX_LENGTH = 128
# Maximum length of a password before Unicode normalization, when an accented letter may
# consist of several code points.
MAX_CODE_POINTS = 4 * MAX_LENGTH

T = TypeVar("T")


def normalised(password: str) -> str:
    """Return the NFKC form of a password, which is the form that is hashed."""
    return unicodedata.normalize("NFKC", password)


class Passwords:
    """Hashes and verifies passwords, and rate-limits failed logins per name."""

    def __init__(self) -> None:
        self._hasher = PasswordHasher(time_cost=2, memory_cost=19 * 1024, parallelism=1)
        self._threads = ThreadPoolExecutor(PARALLEL, thread_name_prefix="argon2")
        self._waiting = 0
        self._failures: OrderedDict[str, tuple[float, int]] = OrderedDict()
        # A login with an unknown name is checked against this hash, so that timing does
        # not reveal whether an account exists.
        self._decoy = self._hasher.hash("nobody has this password")

    async def hash(self, password: str) -> str:
        """Return the encoded argon2id hash of a password."""
        return await self._run(self._hasher.hash, normalised(password))

    async def matches(self, name: str, password: str, encoded: str | None) -> bool:
        """Return True if the password matches the hash `encoded`.

        Raises a 429 Refusal after too many failed attempts for `name`.
        """
        self._refuse_guessing(name)
        right = await self._run(self._verify, encoded or self._decoy, password)
        if right and encoded is not None:
            self._failures.pop(name, None)
            return True
        self._count_failure(name)
        return False

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)

    async def _run(self, function: Callable[..., T], *values: str) -> T:
        if self._waiting >= MAX_WAITING:
            raise Refusal(
                503,
                "overloaded",
                "too many concurrent logins; try again",
                {"Retry-After": RETRY_AFTER_S},
            )
        self._waiting += 1
        try:
            loop = asyncio.get_running_loop()
            return await loop.run_in_executor(self._threads, function, *values)
        finally:
            self._waiting -= 1

    def _verify(self, encoded: str, password: str) -> bool:
        ours = normalised(password).encode()
        return any(
            self._is_hashed(encoded, spelling)
            for spelling in dict.fromkeys([ours, *spellings(password)])
        )

    def _is_hashed(self, encoded: str, password: bytes) -> bool:
        try:
            return self._hasher.verify(encoded, password)
        except (VerificationError, InvalidHashError):
            return False

    def _refuse_guessing(self, name: str) -> None:
        since, count = self._failures.get(name, (0.0, 0))
        if time.monotonic() - since > FAILURE_WINDOW_S:
            self._failures.pop(name, None)
        elif count >= MAX_FAILURES:
            raise Refusal(
                429,
                "too_many_attempts",
                "too many wrong passwords for this name; wait a minute",
                {"Retry-After": str(int(FAILURE_WINDOW_S))},
            )

    def _count_failure(self, name: str) -> None:
        since, count = self._failures.get(name, (time.monotonic(), 0))
        self._failures[name] = (since, count + 1)
        while len(self._failures) > MAX_NAMES_WATCHED:
            self._failures.popitem(last=False)
