"""Authentication: bearer tokens, session cookies with CSRF tokens, and passwords.

A session token identifies an account until the session ends or expires. Token lookups
are cached for `SESSION_CACHE_TTL_S` seconds. Every `ACCOUNT_CHANGE_POLL_INTERVAL_S`
seconds, each web server polls the database for logouts and role changes made on other
servers. A write that is authenticated by cookie also needs a CSRF token, because
browsers send cookies automatically.

Passwords are normalized to NFKC before hashing, so that they work from any keyboard.
Earlier releases hashed them as typed, so that form is tried as well. The hash is
argon2id with OWASP's minimum parameters, and each check deliberately costs tens of
milliseconds and 19 MiB. At most `HASHING_THREADS` checks run concurrently and at most
`MAX_PENDING_PASSWORD_HASHES` are pending. Further logins are rejected, so that a flood
of logins cannot starve other requests.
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
    ANONYMOUS_ACCOUNT_ID,
    Database,
    DatabaseOverloaded,
    DatabaseUnavailable,
    ReadRouter,
    prioritize_database_queries,
)
from chandlery.central_baseline.web.messages import RETRY_AFTER_S, ApiError
from chandlery.common.passwords import candidate_password_encodings

SESSION_COOKIE = "session"
# This request key holds the caller's account id.
REQUEST_KEY_FOR_ACCOUNT_ID = web.RequestKey("account_id", int)
CSRF_HEADER = "X-CSRF-Token"
SESSION_CACHE_TTL_S = 10.0
ACCOUNT_CHANGE_POLL_INTERVAL_S = 0.2
# After a logout or a role change, sessions are looked up on the primary database for
# this many seconds. That is longer than the maximum lag of a replica that serves reads.
READ_PRIMARY_AFTER_AUTH_CHANGE_S = 5.0
MAX_CACHED_SESSIONS = 20_000
MAX_TOKEN_LENGTH = 64
SAFE_METHODS = frozenset({"GET", "HEAD", "OPTIONS"})


class SessionStore:
    """Resolves tokens to accounts, with a short-lived cache."""

    def __init__(self, database: Database, reads: ReadRouter) -> None:
        self._database = database
        self._read_router = reads
        self._account_and_expiry_by_token: OrderedDict[str, tuple[Account, float]] = (
            OrderedDict()
        )
        # The database counts all changes to sessions and roles. This attribute holds
        # the count from the last poll, or 0 before the first poll.
        self._last_seen_account_change_count = 0
        self._account_changed_at_s = -READ_PRIMARY_AFTER_AUTH_CHANGE_S
        self._eviction_count = 0

    async def poll_account_changes_loop(self) -> None:
        """Poll for sessions ended and roles changed on other servers."""
        while True:
            await self.evict_changed_accounts()
            await asyncio.sleep(ACCOUNT_CHANGE_POLL_INTERVAL_S)

    async def evict_changed_accounts(self) -> None:
        """Poll the database for accounts whose sessions or roles have changed, and
        remove those accounts from the session cache.
        """
        try:
            with prioritize_database_queries():
                change_count, recent_ids = await accounts.read_recent_account_changes(
                    self._read_router.primary
                )
        except DatabaseUnavailable, DatabaseOverloaded:
            # Skip this poll. Sessions and roles cannot change while the primary
            # database is unavailable.
            return
        new_count = change_count - self._last_seen_account_change_count
        self._last_seen_account_change_count = change_count
        # The list `recent_ids` holds only the most recently changed accounts. If there
        # were more changes than that, or if the database was replaced, the changed
        # accounts are unknown. Clear the whole session cache in that case.
        if not 0 <= new_count <= len(recent_ids):
            self._account_and_expiry_by_token.clear()
            self._account_changed_at_s = time.monotonic()
            self._eviction_count += 1
        for account_id in (
            recent_ids[len(recent_ids) - new_count :] if new_count > 0 else ()
        ):
            self.evict_account(account_id)

    async def authenticate(self, request: web.Request) -> Account:
        """Return the account of the request's session.

        Raises an ApiError with HTTP status 401 if there is no valid session, or with
        status 403 if a required CSRF token is missing or wrong.
        """
        token = _session_token(request)
        account = self._cached_account(token)
        if account is None:
            evictions_before_lookup = self._eviction_count
            # Shortly after a logout or a role change, look up the session on the
            # primary database. A replica may still have the old data.
            may_use_replica = (
                time.monotonic()
                >= self._account_changed_at_s + READ_PRIMARY_AFTER_AUTH_CHANGE_S
            )
            primary = self._read_router.primary
            reader = (
                self._read_router.choose_reader(ANONYMOUS_ACCOUNT_ID)
                if may_use_replica
                else primary
            )
            # For write requests such as purchases, give the session lookup priority in
            # the connection pool, so that it does not wait behind queued reads.
            with (
                nullcontext()
                if request.method in SAFE_METHODS
                else prioritize_database_queries()
            ):
                account = await accounts.find_account_by_session_token(reader, token)
                if account is None and reader is not primary:
                    account = await accounts.find_account_by_session_token(
                        primary, token
                    )
            if account is None:
                raise not_signed_in_error("this session has ended or is unknown")
            # A logout or role change during the lookup may have made the result stale.
            if self._eviction_count == evictions_before_lookup:
                self._cache_account(token, account)
        request[REQUEST_KEY_FOR_ACCOUNT_ID] = account.id
        return account

    async def open_session(self, account: Account) -> str:
        """Create a session and return its token."""
        return await accounts.open_session(self._database, account)

    async def close_session(self, request: web.Request) -> None:
        """End the caller's session."""
        await accounts.close_session(self._database, _session_token(request))

    async def evict_account_and_wait_for_peers(self, account_id: int) -> None:
        """Remove an account's ended sessions from this web server's session cache.

        Then sleep for two polling intervals. The delay gives the other web servers time
        to poll the database and update their own caches.
        """
        self.evict_account(account_id)
        await asyncio.sleep(2 * ACCOUNT_CHANGE_POLL_INTERVAL_S)

    def evict_account(self, account_id: int) -> None:
        """Drop cached data of an account whose sessions or roles have changed."""
        tokens = [
            t
            for t, (a, _) in self._account_and_expiry_by_token.items()
            if a.id == account_id
        ]
        for token in tokens:
            del self._account_and_expiry_by_token[token]
        self._account_changed_at_s = time.monotonic()
        self._eviction_count += 1

    def _cached_account(self, token: str) -> Account | None:
        account, expires_s = self._account_and_expiry_by_token.get(token, (None, 0.0))
        return account if time.monotonic() < expires_s else None

    def _cache_account(self, token: str, account: Account) -> None:
        self._account_and_expiry_by_token[token] = (
            account,
            time.monotonic() + SESSION_CACHE_TTL_S,
        )
        self._account_and_expiry_by_token.move_to_end(token)
        while len(self._account_and_expiry_by_token) > MAX_CACHED_SESSIONS:
            self._account_and_expiry_by_token.popitem(last=False)


def csrf_token(token: str) -> str:
    """Return a session's CSRF token. It is derived from the session token, so it need
    not be stored.
    """
    return hashlib.blake2b(b"csrf " + token.encode(), digest_size=16).hexdigest()


def is_https(request: web.Request) -> bool:
    """Return whether the browser or a proxy says that the client used HTTPS. A client
    that lies about this affects only its own cookies.
    """
    schemes = (
        request.headers.get("Origin", ""),
        request.headers.get("X-Forwarded-Proto", ""),
        *(proxy.get("proto", "") for proxy in request.forwarded),
    )
    return any(scheme.lower().startswith("https") for scheme in schemes)


def set_session_cookie(
    request: web.Request, response: web.Response, token: str
) -> None:
    """Set the session cookie, which scripts cannot read and cross-site forms do not
    send.
    """
    response.set_cookie(
        SESSION_COOKIE,
        token,
        max_age=accounts.SESSION_LIFETIME_HOURS * 3600,
        httponly=True,
        secure=is_https(request),
        samesite="Lax",
        path="/",
    )


def _is_well_formed_token(token: str) -> bool:
    return 1 <= len(token) <= MAX_TOKEN_LENGTH and token.isascii()


def _session_token(request: web.Request) -> str:
    header = request.headers.get("Authorization")
    if header is not None:
        scheme, _, token = header.partition(" ")
        if scheme.lower() != "bearer" or not _is_well_formed_token(token):
            raise not_signed_in_error("send 'Authorization: Bearer TOKEN'")
        return token
    token = request.cookies.get(SESSION_COOKIE, "")
    if not _is_well_formed_token(token):
        raise not_signed_in_error("log in first: POST /api/session")
    if request.method not in SAFE_METHODS:
        csrf_header = request.headers.get(CSRF_HEADER, "").encode(errors="replace")
        if not hmac.compare_digest(csrf_header, csrf_token(token).encode()):
            raise ApiError(
                403,
                "csrf_token_missing",
                f"send the session's CSRF token in {CSRF_HEADER}",
            )
    return token


def not_signed_in_error(message: str) -> ApiError:
    return ApiError(401, "not_signed_in", message)


HASHING_THREADS = 2
MAX_PENDING_PASSWORD_HASHES = 32
MIN_PASSWORD_LENGTH = 10
MAX_PASSWORD_LENGTH = 128
# Maximum length of a password before Unicode normalization, when an accented letter may
# consist of several code points.
MAX_PASSWORD_CODE_POINTS = 4 * MAX_PASSWORD_LENGTH

ResultT = TypeVar("ResultT")


def normalize_password(password: str) -> str:
    """Return the NFKC form of a password, which is the form that is hashed."""
    return unicodedata.normalize("NFKC", password)


class PasswordVerifier:
    """Hashes and verifies passwords."""

    def __init__(self) -> None:
        self._hasher = PasswordHasher(time_cost=2, memory_cost=19 * 1024, parallelism=1)
        self._hashing_pool = ThreadPoolExecutor(
            HASHING_THREADS, thread_name_prefix="argon2"
        )
        self._pending_hash_count = 0
        # A login with an unknown name is checked against this hash, so that timing does
        # not reveal whether an account exists.
        self._dummy_hash = self._hasher.hash("nobody has this password")

    async def hash(self, password: str) -> str:
        """Return the encoded argon2id hash of a password."""
        return await self._run_in_thread(
            self._hasher.hash, normalize_password(password)
        )

    async def is_password_correct(self, password: str, encoded: str | None) -> bool:
        """Return True if the password matches the hash `encoded`."""
        is_match = await self._run_in_thread(
            self._any_encoding_matches_hash, encoded or self._dummy_hash, password
        )
        return is_match and encoded is not None

    def close(self) -> None:
        self._hashing_pool.shutdown(wait=False, cancel_futures=True)

    async def _run_in_thread(
        self, function: Callable[..., ResultT], *values: str
    ) -> ResultT:
        if self._pending_hash_count >= MAX_PENDING_PASSWORD_HASHES:
            raise ApiError(
                503,
                "overloaded",
                "too many concurrent logins; try again",
                {"Retry-After": RETRY_AFTER_S},
            )
        self._pending_hash_count += 1
        try:
            loop = asyncio.get_running_loop()
            return await loop.run_in_executor(self._hashing_pool, function, *values)
        finally:
            self._pending_hash_count -= 1

    def _any_encoding_matches_hash(self, password_hash: str, password: str) -> bool:
        normalised_bytes = normalize_password(password).encode()
        return any(
            self._password_bytes_match_hash(password_hash, candidate)
            for candidate in dict.fromkeys(
                [normalised_bytes, *candidate_password_encodings(password)]
            )
        )

    def _password_bytes_match_hash(self, password_hash: str, password: bytes) -> bool:
        try:
            return self._hasher.verify(password_hash, password)
        except VerificationError, InvalidHashError:
            return False
