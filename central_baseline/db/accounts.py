"""SQL for accounts: names, sessions, passwords, roles, money owed, and who owns the
shop.

A name is taken also in other capitals ("Nina" beside "nina"). Shops that had both
before this was so keep both: each is found by its exact name, any other way of writing
it leads to the older one. The table stores only the SHA-256 of session tokens.
Lifetimes use the database's clock.

A replaced password and a closed account end all sessions. A closed account keeps its
number, its orders and their money, for the books; name, password and addresses are
erased. Whoever registers the name again gets an account of its own.

The shop changes hands by an offer and its acceptance. Ownership is a role: the new
owner gets that of the one who offered; revenue up to that moment still belongs to the
old owner.
"""

import hashlib
import secrets
import unicodedata
from collections.abc import Sequence
from dataclasses import dataclass

import asyncpg

from chandlery.central_baseline.db.database import (
    Database,
    Readable,
    Row,
    one_at_a_time,
    retried_on_conflict,
)
from chandlery.shop_contract.rules import Party, Reason, Rejected
from chandlery.shop_contract.rules.orders import FINAL, Ownership, accept, offer

SESSION_HOURS = 12
TOKEN_BYTES = 24
TILL = "till"
# The open account of a name $1, whose `login_of` is $2.
NAMED = """
SELECT id FROM accounts WHERE (name = $1 OR login = $2) AND closed_at_s IS NULL
    AND name <> 'till' ORDER BY name = $1 DESC LIMIT 1
"""
# Each login deletes more expired sessions than it adds, skipping locked rows.
SWEPT = """
swept AS (
    DELETE FROM sessions WHERE token_hash IN (
        SELECT token_hash FROM sessions WHERE expires_at < now()
        ORDER BY expires_at LIMIT 10000 FOR UPDATE SKIP LOCKED)
)
"""
_REGISTER = f"""
WITH {SWEPT}, made AS (
    INSERT INTO accounts (name, login, password_hash) VALUES ($1, $2, $3) RETURNING id
), opened AS (
    INSERT INTO sessions (token_hash, account_id, expires_at)
    SELECT $4, id, now() + make_interval(hours => $5) FROM made
)
SELECT id FROM made
"""
# Without a login where somebody has the name in other capitals.
_PROVISION = """
INSERT INTO accounts (name, login, roles, delivery)
SELECT name, CASE WHEN NOT EXISTS (SELECT FROM accounts a WHERE a.login = new.login)
    THEN login END, $3, $4
FROM unnest($1::text[], $2::text[]) AS new (name, login)
ON CONFLICT (name) DO UPDATE SET roles = excluded.roles,
    delivery = coalesce(excluded.delivery, accounts.delivery)
RETURNING id, name
"""


class NameTaken(Exception):
    """Another account was registered under this name first."""


@dataclass(frozen=True)
class Account:
    """The caller: number, name and roles."""

    id: int
    name: str
    roles: frozenset[Party]


@dataclass(frozen=True)
class Profile:
    """An account's own data; `version` rises with each change."""

    delivery: bytes | None
    version: int


def login_of(name: str) -> str:
    """What two names have in common that differ only in capitals, or in the signs that
    a keyboard makes of a letter."""
    folded = unicodedata.normalize("NFKC", name).casefold()
    return unicodedata.normalize("NFKC", folded).strip()


def token_digest(token: str) -> bytes:
    """The stored form of a token."""
    return hashlib.sha256(token.encode()).digest()


async def register(
    database: Database, name: str, password_hash: str
) -> tuple[Account, str]:
    """Create a customer account and its first session atomically, and return the token;
    NameTaken if the name is in use."""
    token = secrets.token_urlsafe(TOKEN_BYTES)
    values = name, login_of(name), password_hash, token_digest(token), SESSION_HOURS
    try:
        with one_at_a_time():
            rows = await database.write(_REGISTER, *values)
    except asyncpg.UniqueViolationError as error:
        raise NameTaken(name) from error
    return Account(rows[0]["id"], name, frozenset()), token


async def by_name(database: Readable, name: str) -> tuple[Account, str | None] | None:
    """The account and its password hash; None if there is none of this name."""
    row = await database.read_row(
        f"SELECT id, name, roles, password_hash FROM accounts WHERE id = ({NAMED})",
        name,
        login_of(name),
    )
    return (account_from(row), row["password_hash"]) if row else None


async def change_role(
    database: Database, name: str, role: Party, enabled: bool
) -> Account | None:
    """Grant or revoke one role; None if there is no account of this name."""
    rows = await database.write(
        "WITH changed AS (UPDATE accounts SET roles = CASE WHEN $4 "
        "THEN array_append(array_remove(roles, $3), $3) "
        "ELSE array_remove(roles, $3) END "
        f"WHERE id = ({NAMED}) RETURNING id, name, roles) "
        "SELECT changed.* FROM changed, note_change(id)",
        name,
        login_of(name),
        role.value,
        enabled,
    )
    return account_from(rows[0]) if rows else None


async def open_session(database: Database, account: Account) -> str:
    """A new token for the account, valid for `SESSION_HOURS`."""
    token = secrets.token_urlsafe(TOKEN_BYTES)
    await database.write(
        f"WITH {SWEPT} INSERT INTO sessions (token_hash, account_id, expires_at) "
        "VALUES ($1, $2, now() + make_interval(hours => $3))",
        token_digest(token),
        account.id,
        SESSION_HOURS,
    )
    return token


async def session_account(database: Readable, token: str) -> Account | None:
    """The account of a token; None if it is unknown, ended or expired."""
    row = await database.read_row(
        "SELECT a.id, a.name, a.roles FROM sessions s "
        "JOIN accounts a ON a.id = s.account_id "
        "WHERE s.token_hash = $1 AND s.expires_at > now()",
        token_digest(token),
    )
    return account_from(row) if row else None


async def read_changes(database: Readable) -> tuple[int, list[int]]:
    """How often sessions ended or roles changed, and the latest accounts concerned."""
    rows = await database.read("SELECT changes, changed_accounts FROM shop_state")
    return rows[0]["changes"], rows[0]["changed_accounts"]


async def close_session(database: Database, token: str) -> None:
    """End a session."""
    await database.write(
        "WITH ended AS ("
        "DELETE FROM sessions WHERE token_hash = $1 RETURNING account_id) "
        "SELECT note_change(account_id) FROM ended",
        token_digest(token),
    )


async def read_profile(database: Readable, account_id: int) -> Profile:
    """The profile of an account that exists; that of a new one, from a standby that has
    not heard of it yet."""
    rows = await database.read(
        "SELECT delivery, profile_version FROM accounts WHERE id = $1", account_id
    )
    if not rows:
        return Profile(None, 0)
    return Profile(rows[0]["delivery"], rows[0]["profile_version"])


async def change_delivery(
    database: Database, account_id: int, delivery: bytes
) -> int | None:
    """Set the delivery address; returns the profile's new version, None for an account
    that has been closed."""
    rows = await database.write(
        "UPDATE accounts SET delivery = $2, profile_version = profile_version + 1 "
        "WHERE id = $1 AND closed_at_s IS NULL RETURNING profile_version",
        account_id,
        delivery,
    )
    return rows[0]["profile_version"] if rows else None


async def read_owed(database: Readable, account: Account) -> int:
    """The balance owed to the account; for an owner, including the shop's revenue."""
    rows = await database.read(
        "SELECT sum(owed) AS owed FROM accounts WHERE id = $1 OR ($2 AND name = $3)",
        account.id,
        Party.OWNER in account.roles,
        TILL,
    )
    owed: int = rows[0]["owed"] or 0  # a standby may not have heard of the account yet
    return owed


async def withdraw(database: Database, account: Account) -> int:
    """Pay out the whole balance; 0 if there was none."""
    with one_at_a_time():
        rows = await database.write(
            "SELECT withdraw_owed($1, $2) AS amount",
            account.id,
            Party.OWNER in account.roles,
        )
    amount: int = rows[0]["amount"]
    return amount


async def provision(
    database: Database,
    names: Sequence[str],
    roles: Sequence[str],
    delivery: bytes | None,
) -> list[tuple[int, str, str]]:
    """Create accounts with a session each: (account, name, token).

    Existing accounts keep their number and get the given roles and delivery address.
    """
    try:
        return await _provision(database, names, roles, delivery)
    except asyncpg.UniqueViolationError:  # another request was making them
        return await _provision(database, names, roles, delivery)


@retried_on_conflict
async def _provision(
    database: Database,
    names: Sequence[str],
    roles: Sequence[str],
    delivery: bytes | None,
) -> list[tuple[int, str, str]]:
    tokens = [secrets.token_urlsafe(TOKEN_BYTES) for _ in names]
    async with database.transaction() as connection:
        logins = [login_of(name) for name in names]
        rows = await connection.fetch(_PROVISION, names, logins, roles, delivery)
        ids = {row["name"]: row["id"] for row in rows}
        await connection.execute(
            f"WITH {SWEPT} INSERT INTO sessions (token_hash, account_id, expires_at) "
            "SELECT t, a, now() + make_interval(hours => $3) "
            "FROM unnest($1::bytea[], $2::bigint[]) AS new (t, a)",
            [token_digest(token) for token in tokens],
            [ids[name] for name in names],
            SESSION_HOURS,
        )
    return [(ids[name], name, token) for name, token in zip(names, tokens, strict=True)]


def account_from(row: Row) -> Account:
    """The record from one row of `accounts`."""
    return Account(row["id"], row["name"], frozenset(Party(r) for r in row["roles"]))


CODE_HOURS = 24
CODE_SIGNS = "abcdefghjkmnpqrstuvwxyz23456789"  # none that looks like another
_CHANGE = """
WITH changed AS (
    UPDATE accounts SET password_hash = $2, code_hash = NULL, code_expires_at = NULL
    WHERE id = $1 AND closed_at_s IS NULL RETURNING id
), ended AS (
    DELETE FROM sessions WHERE account_id = $1
)
INSERT INTO sessions (token_hash, account_id, expires_at)
SELECT $3, id, now() + make_interval(hours => $4) FROM changed, note_change(id)
"""
_CLOSE = """
UPDATE accounts SET name = id || ' (closed)', login = NULL, password_hash = NULL,
    code_hash = NULL, code_expires_at = NULL, roles = '{}', delivery = NULL,
    closed_at_s = shop_now()
WHERE id = $1
"""


class AccountInUse(Exception):
    """The account cannot be closed yet; says what comes first."""


@dataclass(frozen=True)
class Code:
    """Lets the holder of the name choose a new password, once."""

    name: str
    text: str
    expires_at_s: int


async def issue_code(database: Database, name: str) -> Code | None:
    """A new code for the account of this name, instead of an earlier one; None if there
    is no such account."""
    groups = ("".join(map(secrets.choice, [CODE_SIGNS] * 4)) for _ in range(4))
    text = "-".join(groups)
    rows = await database.write(
        "UPDATE accounts SET code_hash = $3, "
        "code_expires_at = now() + make_interval(hours => $4) "
        f"WHERE id = ({NAMED}) "
        "RETURNING name, extract(epoch FROM code_expires_at)::bigint AS expires_at_s",
        name,
        login_of(name),
        _code_digest(text),
        CODE_HOURS,
    )
    return Code(rows[0]["name"], text, rows[0]["expires_at_s"]) if rows else None


async def by_code(database: Readable, name: str, text: str) -> Account | None:
    """The account of this name, if this is its code and still valid."""
    row = await database.read_row(
        f"SELECT id, name, roles FROM accounts WHERE id = ({NAMED}) "
        "AND code_hash = $3 AND code_expires_at > now()",
        name,
        login_of(name),
        _code_digest(text),
    )
    return account_from(row) if row else None


async def change_password(
    database: Database, account_id: int, password_hash: str
) -> str:
    """Set the password, and end all sessions but a new one: its token."""
    token = secrets.token_urlsafe(TOKEN_BYTES)
    await database.write(
        _CHANGE, account_id, password_hash, token_digest(token), SESSION_HOURS
    )
    return token


@retried_on_conflict
async def close_account(database: Database, account_id: int) -> None:
    """Close the account for good; AccountInUse while somebody still needs it."""
    async with database.transaction() as connection:
        # In the sequence in which a shop that changes hands locks them.
        await connection.execute("SELECT note_change($1)", account_id)
        await connection.execute(
            "UPDATE shop_state SET offered_by = NULL, offered_to = NULL "
            "WHERE offered_to = $1",
            account_id,
        )
        account = await connection.fetchrow(
            "SELECT owed, roles FROM accounts WHERE id = $1 FOR UPDATE", account_id
        )
        # Now no purchase is being committed, and none can begin.
        waiting = await connection.fetchval(
            "SELECT count(*) FROM orders WHERE account_id = $1 AND status <> ALL($2)",
            account_id,
            FINAL,
        )
        if waiting:
            raise AccountInUse(
                f"{waiting} of its orders are under way: cancel them, or wait"
            )
        if account["owed"]:
            raise AccountInUse(f"the shop owes it {account['owed']}: withdraw that")
        if Party.OWNER in account["roles"]:
            raise AccountInUse("the shop is its own: hand it over")
        await connection.execute(_CLOSE, account_id)
        await connection.execute(
            "UPDATE orders SET delivery = NULL "
            "WHERE account_id = $1 AND delivery IS NOT NULL",
            account_id,
        )
        await connection.execute(
            "DELETE FROM sessions WHERE account_id = $1", account_id
        )


def _code_digest(text: str) -> bytes:
    """The hash of a code as people type it: with or without dashes or capitals."""
    signs = "".join(filter(str.isalnum, login_of(text)))
    return hashlib.sha256(signs.encode()).digest()


_LOCK = "SELECT FROM shop_state FOR UPDATE"
_IS_OWNER = "SELECT 'owner' = ANY(roles) FROM accounts WHERE id = $1"
# An offer expires when its author is no longer the owner.
_OFFER = """
SELECT s.offered_by, s.offered_to FROM shop_state s
JOIN accounts a ON a.id = s.offered_by AND 'owner' = ANY(a.roles)
"""
_STEP_DOWN = """
UPDATE accounts SET roles = array_remove(roles, 'owner'),
    owed = owed + (SELECT owed FROM accounts WHERE name = $2)
WHERE id = $1
"""
_STEP_UP = """
UPDATE accounts SET roles = array_append(array_remove(roles, 'owner'), 'owner')
WHERE id = $1 RETURNING id, name, roles
"""


@retried_on_conflict
async def offer_shop(
    database: Database, account: Account, to: str | None
) -> Rejected | None:
    """Offer the shop to the account of this name; None withdraws the offer."""
    async with database.transaction() as connection:
        await connection.execute(_LOCK)
        owns = await connection.fetchval(_IS_OWNER, account.id)
        by = str(account.id)
        held = offer(Ownership(by if owns else ""), by, to)
        if isinstance(held, Rejected):
            return held
        heir = None
        if to is not None:
            heir = await connection.fetchval(NAMED, to, login_of(to))
            if heir is None:
                return Rejected(Reason.INVALID_ACCOUNT)
        await connection.execute(
            "UPDATE shop_state SET offered_by = $1, offered_to = $2",
            None if heir is None else account.id,
            heir,
        )
    return None


@retried_on_conflict
async def accept_shop(
    database: Database, account: Account
) -> tuple[Account, int] | Rejected:
    """Accept the offer; returns the new owner and the old owner's number."""
    async with database.transaction() as connection:
        await connection.execute(_LOCK)
        row = await connection.fetchrow(_OFFER)
        if row is None:
            return Rejected(Reason.NOT_AUTHORIZED)
        offered = Ownership(str(row["offered_by"]), str(row["offered_to"]))
        held = accept(offered, str(account.id))
        if isinstance(held, Rejected):
            return held
        owner = await _hand_over(connection, row["offered_by"], account.id)
        return owner, row["offered_by"]


async def _hand_over(
    connection: asyncpg.Connection, old_id: int, new_id: int
) -> Account:
    # Accounts are always locked in the order of their ids, to avoid deadlocks.
    await connection.execute(
        "SELECT FROM accounts WHERE id IN ($1, $2) OR name = $3 ORDER BY id FOR UPDATE",
        old_id,
        new_id,
        TILL,
    )
    await connection.execute(_STEP_DOWN, old_id, TILL)
    await connection.execute("UPDATE accounts SET owed = 0 WHERE name = $1", TILL)
    await connection.execute(
        "UPDATE shop_state SET offered_by = NULL, offered_to = NULL"
    )
    await connection.execute("SELECT note_change($1), note_change($2)", old_id, new_id)
    row = await connection.fetchrow(_STEP_UP, new_id)
    roles = frozenset(Party(role) for role in row["roles"])
    return Account(row["id"], row["name"], roles)
