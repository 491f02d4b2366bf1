"""SQL for accounts: names, sessions, passwords, roles, balances and shop ownership.

Names are case-insensitive, so "Nina" and "nina" cannot both register. A database from
an earlier release may contain both names. In that case an exact match wins, and any
other spelling finds the older account. Session tokens are stored only as SHA-256
hashes, and sessions expire by the database's clock.

Changing the password or closing the account ends all its sessions. A closed account
keeps its id, orders and payments for accounting, but its name, password and addresses
are erased. Registering the name again creates a new account.

To transfer the shop's ownership, the owner makes an offer and the recipient accepts it.
Revenue earned before the transfer still belongs to the old owner.
"""

import hashlib
import itertools
import secrets
import unicodedata
from collections.abc import Sequence
from dataclasses import dataclass

import asyncpg

from chandlery.central_baseline.db.database import (
    Database,
    DatabaseReader,
    Row,
    retry_on_conflict,
    treat_lock_timeout_as_in_progress,
)
from chandlery.shop_contract.rules import Rejection, RejectionReason, ShopRole
from chandlery.shop_contract.rules.orders import (
    FINAL_STATUSES,
    Ownership,
    apply_ownership_acceptance,
    apply_ownership_offer,
)

SESSION_LIFETIME_HOURS = 12
SESSION_TOKEN_BYTES = 24
REVENUE_ACCOUNT_NAME = "till"
# This query finds an account that has not been closed, by name. $1 is the name as
# typed, and $2 is its case-folded form from `normalize_login_name`.
ACCOUNT_ID_BY_NAME_SQL = """
SELECT id FROM accounts WHERE (name = $1 OR login = $2) AND closed_at_s IS NULL
    AND name <> 'till' ORDER BY name = $1 DESC LIMIT 1
"""
# This SQL fragment deletes expired sessions, skipping locked rows. Each statement that
# creates sessions may delete a few more than it creates. The table therefore cannot
# grow without limit, and no login pays for a backlog of other customers' sessions.
_DELETE_EXPIRED_SESSIONS_TEMPLATE = """
swept AS (
    DELETE FROM sessions WHERE token_hash = ANY(ARRAY(
        SELECT token_hash FROM sessions WHERE expires_at < now()
        ORDER BY expires_at LIMIT 8 + {created} FOR UPDATE SKIP LOCKED))
)
"""
DELETE_EXPIRED_SESSIONS_SQL = _DELETE_EXPIRED_SESSIONS_TEMPLATE.format(created=1)
_REGISTER_ACCOUNT_SQL = f"""
WITH {DELETE_EXPIRED_SESSIONS_SQL}, made AS (
    INSERT INTO accounts (name, login, password_hash) VALUES ($1, $2, $3) RETURNING id
), opened AS (
    INSERT INTO sessions (token_hash, account_id, expires_at)
    SELECT $4, id, now() + make_interval(hours => $5) FROM made
)
SELECT id FROM made
"""
# This statement creates or updates accounts in bulk. The `login` column holds the
# case-folded account name. The column is left NULL if another account already has the
# same case-folded name. An account with a password belongs to whoever chose it, so it
# is neither changed nor returned.
_PROVISION_ACCOUNTS_SQL = """
INSERT INTO accounts (name, login, roles, delivery)
SELECT name, CASE WHEN NOT EXISTS (SELECT FROM accounts a WHERE a.login = new.login)
    THEN login END, $3, $4
FROM unnest($1::text[], $2::text[]) AS new (name, login)
ON CONFLICT (name) DO UPDATE SET roles = excluded.roles,
    delivery = coalesce(excluded.delivery, accounts.delivery)
WHERE accounts.password_hash IS NULL
RETURNING id, name
"""


class NameTakenError(Exception):
    """Another account was registered under this name first."""


@dataclass(frozen=True)
class Account:
    """An account's id, name and roles."""

    id: int
    name: str
    roles: frozenset[ShopRole]


@dataclass(frozen=True)
class AccountProfile:
    """An account's delivery address. `version` increases with each change."""

    delivery_address: bytes | None
    version: int


def normalize_login_name(name: str) -> str:
    """Return the case-folded, NFKC-normalized form by which names are compared."""
    folded = unicodedata.normalize("NFKC", name).casefold()
    return unicodedata.normalize("NFKC", folded).strip()


def token_digest(token: str) -> bytes:
    """Return the hash under which a session token is stored."""
    return hashlib.sha256(token.encode()).digest()


async def register_account(
    database: Database, name: str, password_hash: str
) -> tuple[Account, str]:
    """Create a customer account and its first session atomically, and return the
    account and the session token. Raises NameTakenError.
    """
    token = secrets.token_urlsafe(SESSION_TOKEN_BYTES)
    values = (
        name,
        normalize_login_name(name),
        password_hash,
        token_digest(token),
        SESSION_LIFETIME_HOURS,
    )
    try:
        with treat_lock_timeout_as_in_progress():
            rows = await database.write(_REGISTER_ACCOUNT_SQL, *values)
    except asyncpg.UniqueViolationError as error:
        raise NameTakenError(name) from error
    return Account(rows[0]["id"], name, frozenset()), token


async def find_account_by_name(
    database: DatabaseReader, name: str
) -> tuple[Account, str | None] | None:
    """Return the account named `name` and its password hash, or None."""
    row = await database.read_row(
        "SELECT id, name, roles, password_hash FROM accounts WHERE id = "
        f"({ACCOUNT_ID_BY_NAME_SQL})",
        name,
        normalize_login_name(name),
    )
    return (account_from_row(row), row["password_hash"]) if row else None


async def change_role(
    database: Database, name: str, role: ShopRole, enabled: bool
) -> Account | None:
    """Grant or revoke one role. Return the account, or None if it does not exist."""
    rows = await database.write(
        "WITH changed AS (UPDATE accounts SET roles = CASE WHEN $4 "
        "THEN array_append(array_remove(roles, $3), $3) "
        "ELSE array_remove(roles, $3) END "
        f"WHERE id = ({ACCOUNT_ID_BY_NAME_SQL}) RETURNING id, name, roles) "
        "SELECT changed.* FROM changed, note_change(id)",
        name,
        normalize_login_name(name),
        role.value,
        enabled,
    )
    return account_from_row(rows[0]) if rows else None


async def open_session(database: Database, account: Account) -> str:
    """Create a session that is valid for `SESSION_LIFETIME_HOURS`, and return its
    token.
    """
    token = secrets.token_urlsafe(SESSION_TOKEN_BYTES)
    await database.write(
        f"WITH {DELETE_EXPIRED_SESSIONS_SQL} INSERT INTO sessions (token_hash, "
        "account_id, expires_at) VALUES ($1, $2, now() + make_interval(hours => $3))",
        token_digest(token),
        account.id,
        SESSION_LIFETIME_HOURS,
    )
    return token


# Lookups use a subquery instead of a join. If the statistics predate the newest
# accounts, the planner can choose a merge join, which reads every older account.
_ACCOUNT_BY_SESSION_SQL = (
    "SELECT id, name, roles FROM accounts WHERE id = ("
    "SELECT account_id FROM sessions WHERE token_hash = $1 AND expires_at > now())"
)
WARM_UP_READS = ((_ACCOUNT_BY_SESSION_SQL, b""),)


async def find_account_by_session_token(
    database: DatabaseReader, token: str
) -> Account | None:
    """Return a session's account, or None if the token is unknown or expired."""
    row = await database.read_row(_ACCOUNT_BY_SESSION_SQL, token_digest(token))
    return account_from_row(row) if row else None


async def read_recent_account_changes(
    database: DatabaseReader,
) -> tuple[int, list[int]]:
    """Return the total number of session and role changes so far, and the ids of the
    most recently changed accounts.
    """
    # The cast spares each new connection asyncpg's slow lookup of the type bigint[].
    sql = "SELECT changes, changed_accounts::text[] FROM shop_state"
    [row] = await database.read(sql)
    return row["changes"], [*map(int, row["changed_accounts"])]


async def close_session(database: Database, token: str) -> None:
    """End a session."""
    await database.write(
        "WITH ended AS ("
        "DELETE FROM sessions WHERE token_hash = $1 RETURNING account_id) "
        "SELECT note_change(account_id) FROM ended",
        token_digest(token),
    )


async def read_profile(database: DatabaseReader, account_id: int) -> AccountProfile:
    """Return an account's profile. When reading from a standby to which the account has
    not been replicated yet, return an empty profile.
    """
    rows = await database.read(
        "SELECT delivery, profile_version FROM accounts WHERE id = $1", account_id
    )
    if not rows:
        return AccountProfile(None, 0)
    return AccountProfile(rows[0]["delivery"], rows[0]["profile_version"])


async def read_delivery_addresses_page(
    database: DatabaseReader, after: int, limit: int
) -> dict[int, bytes]:
    """Return the first `limit` addresses of accounts with ids above `after`, by id."""
    rows = await database.read(
        "SELECT id, delivery FROM accounts WHERE id > $1 AND delivery IS NOT NULL "
        "ORDER BY id LIMIT $2",
        after,
        limit,
    )
    return {row["id"]: row["delivery"] for row in rows}


async def change_delivery_address(
    database: Database, account_id: int, delivery: bytes
) -> int | None:
    """Set the delivery address. Return the profile's new version, or None if the
    account is closed.
    """
    rows = await database.write(
        "UPDATE accounts SET delivery = $2, profile_version = profile_version + 1 "
        "WHERE id = $1 AND closed_at_s IS NULL RETURNING profile_version",
        account_id,
        delivery,
    )
    return rows[0]["profile_version"] if rows else None


async def read_withdrawable_balance(database: DatabaseReader, account: Account) -> int:
    """Return the amount that the shop owes an account. For the shop's owner, the amount
    includes the shop's revenue.
    """
    rows = await database.read(
        "SELECT sum(owed) AS owed FROM accounts WHERE id = $1 OR ($2 AND name = $3)",
        account.id,
        ShopRole.OWNER in account.roles,
        REVENUE_ACCOUNT_NAME,
    )
    # The query returns NULL if it runs on a standby database that has not received this
    # account yet.
    amount_owed: int = rows[0]["owed"] or 0
    return amount_owed


async def withdraw_balance(database: Database, account: Account) -> int:
    """Pay out the account's whole balance and return the amount, which may be 0."""
    with treat_lock_timeout_as_in_progress():
        rows = await database.write(
            "SELECT withdraw_owed($1, $2) AS amount",
            account.id,
            ShopRole.OWNER in account.roles,
        )
    amount: int = rows[0]["amount"]
    return amount


async def provision_accounts(
    database: Database,
    names: Sequence[str],
    roles: Sequence[str],
    delivery: bytes | None,
) -> list[tuple[int, str, str]]:
    """Create accounts in bulk, with one session each. Return (account id, name, session
    token) for each account.

    If an account already exists, it keeps its id. Its roles and delivery address are
    set to the given values, but it keeps its address if `delivery` is None. If one has
    a password, NameTakenError is raised and nothing changes.
    """
    try:
        return await _insert_accounts(database, names, roles, delivery)
    # A concurrent request created the same accounts, so retry.
    except asyncpg.UniqueViolationError:
        return await _insert_accounts(database, names, roles, delivery)


@retry_on_conflict
async def _insert_accounts(
    database: Database,
    names: Sequence[str],
    roles: Sequence[str],
    delivery: bytes | None,
) -> list[tuple[int, str, str]]:
    tokens = [secrets.token_urlsafe(SESSION_TOKEN_BYTES) for _ in names]
    async with database.transaction() as connection:
        logins = [normalize_login_name(name) for name in names]
        rows = await connection.fetch(
            _PROVISION_ACCOUNTS_SQL, names, logins, roles, delivery
        )
        ids = {row["name"]: row["id"] for row in rows}
        if registered := [name for name in names if name not in ids]:
            raise NameTakenError(registered[0])
        sweep = _DELETE_EXPIRED_SESSIONS_TEMPLATE.format(created=len(names))
        await connection.execute(
            f"WITH {sweep} INSERT INTO sessions (token_hash, "
            "account_id, expires_at) SELECT t, a, now() + make_interval(hours => $3) "
            "FROM unnest($1::bytea[], $2::bigint[]) AS new (t, a)",
            [token_digest(token) for token in tokens],
            [ids[name] for name in names],
            SESSION_LIFETIME_HOURS,
        )
    return [(ids[name], name, token) for name, token in zip(names, tokens, strict=True)]


def account_from_row(row: Row) -> Account:
    """Convert a row of the `accounts` table to an Account."""
    return Account(row["id"], row["name"], frozenset(ShopRole(r) for r in row["roles"]))


RESET_CODE_LIFETIME_HOURS = 24
# Characters used in password reset codes. Look-alikes such as 0/o and 1/l are left out.
RESET_CODE_ALPHABET = "abcdefghjkmnpqrstuvwxyz23456789"
_CHANGE_PASSWORD_SQL = """
WITH changed AS (
    UPDATE accounts SET password_hash = $2, code_hash = NULL, code_expires_at = NULL
    WHERE id = $1 AND closed_at_s IS NULL RETURNING id
), ended AS (
    DELETE FROM sessions WHERE account_id = $1
)
INSERT INTO sessions (token_hash, account_id, expires_at)
SELECT $3, id, now() + make_interval(hours => $4) FROM changed, note_change(id)
"""
_CLOSE_ACCOUNT_SQL = """
UPDATE accounts SET name = id || ' (closed)', login = NULL, password_hash = NULL,
    code_hash = NULL, code_expires_at = NULL, roles = '{}', delivery = NULL,
    closed_at_s = shop_now()
WHERE id = $1
"""


class AccountNotClosableError(Exception):
    """The account cannot be closed yet. The message says what must happen first."""


@dataclass(frozen=True)
class ResetCode:
    """A single-use password reset code for the account `name`."""

    name: str
    text: str
    expires_at_s: int


async def issue_reset_code(database: Database, name: str) -> ResetCode | None:
    """Issue a password reset code, replacing any earlier one. Return None if the
    account does not exist.
    """
    groups = ("".join(map(secrets.choice, [RESET_CODE_ALPHABET] * 4)) for _ in range(4))
    code = "-".join(groups)
    rows = await database.write(
        "UPDATE accounts SET code_hash = $3, "
        "code_expires_at = now() + make_interval(hours => $4) "
        f"WHERE id = ({ACCOUNT_ID_BY_NAME_SQL}) "
        "RETURNING name, extract(epoch FROM code_expires_at)::bigint AS expires_at_s",
        name,
        normalize_login_name(name),
        _reset_code_digest(code),
        RESET_CODE_LIFETIME_HOURS,
    )
    return ResetCode(rows[0]["name"], code, rows[0]["expires_at_s"]) if rows else None


async def find_account_by_reset_code(
    database: DatabaseReader, name: str, text: str
) -> Account | None:
    """Return the account called `name` if `text` is a valid password reset code for
    that account. Otherwise return None.
    """
    row = await database.read_row(
        f"SELECT id, name, roles FROM accounts WHERE id = ({ACCOUNT_ID_BY_NAME_SQL}) "
        "AND code_hash = $3 AND code_expires_at > now()",
        name,
        normalize_login_name(name),
        _reset_code_digest(text),
    )
    return account_from_row(row) if row else None


async def change_password(
    database: Database, account_id: int, password_hash: str
) -> str:
    """Set the password, end all sessions, and return the token of a new session."""
    token = secrets.token_urlsafe(SESSION_TOKEN_BYTES)
    await database.write(
        _CHANGE_PASSWORD_SQL,
        account_id,
        password_hash,
        token_digest(token),
        SESSION_LIFETIME_HOURS,
    )
    return token


@retry_on_conflict
async def close_account(database: Database, account_id: int) -> None:
    """Close an account permanently. Raises AccountNotClosableError if it has open
    orders or a balance, or owns the shop.
    """
    async with database.transaction() as connection:
        # Lock the `shop_state` row before the account's row (the SQL function
        # `note_change` takes the first lock). Transfers of the shop's ownership lock
        # the rows in the same order, which avoids deadlocks.
        await connection.execute("SELECT note_change($1)", account_id)
        await connection.execute(
            "UPDATE shop_state SET offered_by = NULL, offered_to = NULL "
            "WHERE offered_to = $1",
            account_id,
        )
        account = await connection.fetchrow(
            "SELECT owed, roles FROM accounts WHERE id = $1 FOR UPDATE", account_id
        )
        # Count the account's open orders. The account's row is locked, so the account
        # cannot place a new order after this count.
        open_orders = await connection.fetchval(
            "SELECT count(*) FROM orders WHERE account_id = $1 AND status <> ALL($2)",
            account_id,
            FINAL_STATUSES,
        )
        if open_orders:
            raise AccountNotClosableError(
                f"{open_orders} of its orders are still open: cancel them, or wait"
            )
        if account["owed"]:
            raise AccountNotClosableError(
                f"the shop owes it {account['owed']}: withdraw that first"
            )
        if ShopRole.OWNER in account["roles"]:
            raise AccountNotClosableError(
                "it owns the shop: transfer the ownership first"
            )
        await connection.execute(_CLOSE_ACCOUNT_SQL, account_id)
        await connection.execute(
            "UPDATE orders SET delivery = NULL "
            "WHERE account_id = $1 AND delivery IS NOT NULL",
            account_id,
        )
        await connection.execute(
            "DELETE FROM sessions WHERE account_id = $1", account_id
        )


def _reset_code_digest(code: str) -> bytes:
    """Hash a reset code, ignoring dashes and case."""
    characters = "".join(filter(str.isalnum, normalize_login_name(code)))
    return hashlib.sha256(characters.encode()).digest()


_LOCK_SHOP_STATE_SQL = "SELECT FROM shop_state FOR UPDATE"
_IS_OWNER_SQL = "SELECT 'owner' = ANY(roles) FROM accounts WHERE id = $1"
# This query returns the pending offer to transfer the shop's ownership. It ignores an
# offer made by an account that no longer owns the shop.
_OWNERSHIP_OFFER_SQL = """
SELECT s.offered_by, s.offered_to FROM shop_state s
WHERE (SELECT 'owner' = ANY(roles) FROM accounts WHERE id = s.offered_by)
"""
_REVOKE_OWNER_SQL = """
UPDATE accounts SET roles = array_remove(roles, 'owner'),
    owed = owed + (SELECT owed FROM accounts WHERE name = $2)
WHERE id = $1
"""
_GRANT_OWNER_SQL = """
UPDATE accounts SET roles = array_append(array_remove(roles, 'owner'), 'owner')
WHERE id = $1 RETURNING id, name, roles
"""
# Provisioning can add further owners. A person's own account comes before those.
_PRESENT_OWNER_SQL = """
SELECT id, name, roles FROM accounts WHERE 'owner' = ANY(roles)
ORDER BY password_hash IS NULL, id LIMIT 1
"""
_CREATE_OWNER_SQL = """
INSERT INTO accounts (name, login, roles) VALUES ($1, $1, '{owner,moulder,courier}')
ON CONFLICT DO NOTHING RETURNING id, name, roles
"""


@retry_on_conflict
async def find_or_create_owner(database: Database) -> Account:
    """Return the shop's present owner. A shop without one gets a new account with all
    roles, under the first free name of `owner-0`, `owner-1` and so on.
    """
    async with database.transaction() as connection:
        await connection.execute(_LOCK_SHOP_STATE_SQL)
        row = await connection.fetchrow(_PRESENT_OWNER_SQL)
        numbers = itertools.count()
        while row is None:
            row = await connection.fetchrow(_CREATE_OWNER_SQL, f"owner-{next(numbers)}")
    return account_from_row(row)


@retry_on_conflict
async def offer_ownership(
    database: Database, account: Account, to: str | None
) -> Rejection | None:
    """Offer to transfer the shop's ownership to another account.

    The parameter `to` is the recipient's account name. Pass None to withdraw the
    pending offer.
    """
    async with database.transaction() as connection:
        await connection.execute(_LOCK_SHOP_STATE_SQL)
        is_owner = await connection.fetchval(_IS_OWNER_SQL, account.id)
        account_id = str(account.id)
        ownership = apply_ownership_offer(
            Ownership(account_id if is_owner else ""), account_id, to
        )
        if isinstance(ownership, Rejection):
            return ownership
        new_owner = None
        if to is not None:
            new_owner = await connection.fetchval(
                ACCOUNT_ID_BY_NAME_SQL, to, normalize_login_name(to)
            )
            if new_owner is None:
                return Rejection(RejectionReason.INVALID_ACCOUNT)
        await connection.execute(
            "UPDATE shop_state SET offered_by = $1, offered_to = $2",
            None if new_owner is None else account.id,
            new_owner,
        )
    return None


@retry_on_conflict
async def accept_ownership(
    database: Database, account: Account
) -> tuple[Account, int] | Rejection:
    """Accept an ownership offer. Return the new owner and the old owner's id."""
    async with database.transaction() as connection:
        await connection.execute(_LOCK_SHOP_STATE_SQL)
        row = await connection.fetchrow(_OWNERSHIP_OFFER_SQL)
        if row is None:
            return Rejection(RejectionReason.NOT_AUTHORIZED)
        offer = Ownership(str(row["offered_by"]), str(row["offered_to"]))
        ownership = apply_ownership_acceptance(offer, str(account.id))
        if isinstance(ownership, Rejection):
            return ownership
        owner = await _transfer_ownership(connection, row["offered_by"], account.id)
        return owner, row["offered_by"]


async def _transfer_ownership(
    connection: asyncpg.Connection, old_id: int, new_id: int
) -> Account:
    # Accounts are always locked in the order of their ids, to avoid deadlocks.
    await connection.execute(
        "SELECT FROM accounts WHERE id IN ($1, $2) OR name = $3 ORDER BY id FOR UPDATE",
        old_id,
        new_id,
        REVENUE_ACCOUNT_NAME,
    )
    await connection.execute(_REVOKE_OWNER_SQL, old_id, REVENUE_ACCOUNT_NAME)
    await connection.execute(
        "UPDATE accounts SET owed = 0 WHERE name = $1", REVENUE_ACCOUNT_NAME
    )
    await connection.execute(
        "UPDATE shop_state SET offered_by = NULL, offered_to = NULL"
    )
    await connection.execute("SELECT note_change($1), note_change($2)", old_id, new_id)
    row = await connection.fetchrow(_GRANT_OWNER_SQL, new_id)
    roles = frozenset(ShopRole(role) for role in row["roles"])
    return Account(row["id"], row["name"], roles)
