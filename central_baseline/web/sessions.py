"""Authentication: bearer tokens, session cookies with CSRF tokens, and passwords.

A session token identifies an account until the session ends or expires. Lookups are
cached for `CACHE_TTL_S`. Every `POLL_S`, each server polls the database for sessions
that were ended and roles that were changed on other servers. A cookie alone cannot
authorize a write, because browsers send it automatically.

Passwords are hashed in NFKC form, so that they work from any keyboard. Earlier versions
hashed them as typed, so that form is tried as well. The parameters are OWASP's minimum
for argon2id, and each check deliberately costs tens of milliseconds and 19 MiB. At most
`PARALLEL` checks run concurrently and at most `MAX_WAITING` are pending. Further logins
are rejected, so that a flood of them cannot starve the shop.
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
# Sessions are read from the primary for this long after a change, which exceeds the lag
# of any replica in rotation.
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
        # The change counter is None until the first poll.
        self._changes: int | None = None
        self._changed_at = -PRIMARY_READS_S

    async def watch(self) -> None:
        """Poll for sessions ended and roles changed on other servers."""
        while True:
            await self.look()
            await asyncio.sleep(POLL_S)

    async def look(self) -> None:
        """Evict from the cache the accounts that have changed since the last poll."""
        try:
            with urgent():
                changes, latest = await accounts.read_changes(self._reads.primary)
        except (DatabaseUnavailable, Overloaded):
            return  # No session or role can change while the primary is unavailable.
        new = 0 if self._changes is None else changes - self._changes
        self._changes = changes
        # There were more changes than the list holds, or the database was replaced.
        if not 0 <= new <= len(latest):
            self._remembered.clear()
        for account_id in latest[len(latest) - new :] if new > 0 else ():
            self.forget(account_id)

    async def account_of(self, request: web.Request) -> Account:
        """Return the caller's account. Raises a 401 Refusal without a valid session,
        and a 403 Refusal without a required CSRF token.
        """
        token = _token_of(request)
        account = self._recall(token)
        if account is None:
            # A replica may not have seen the start or end of a session yet.
            is_sure = time.monotonic() >= self._changed_at + PRIMARY_READS_S
            primary = self._reads.primary
            reader = self._reads.reader(NOBODY) if is_sure else primary
            # An order's session lookup must not queue behind a backlog of reads.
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
        """Evict an account whose sessions have ended, and wait long enough for the
        other servers to notice.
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
MAX_FAILURES = 5  # Each name may have this many failed logins within FAILURE_WINDOW_S.
FAILURE_WINDOW_S = 60.0
MAX_NAMES_WATCHED = 10_000
MIN_LENGTH = 10
MAX_LENGTH = 128
# Before normalization, an accented letter may take several code points.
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
