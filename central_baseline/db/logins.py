"""Limits password guessing, with a count that all web servers share.

Failures are counted per account name and client address, so that guesses from one
address do not lock the account's owner out at another.
"""

import hashlib

from chandlery.central_baseline.db.database import Database

MAX_LOGIN_FAILURES = 5
LOGIN_FAILURE_WINDOW_S = 60

# Each failure deletes more expired rows than it adds, so the table stays small.
_COUNT_FAILURE_SQL = f"""
WITH swept AS (
    DELETE FROM login_failures WHERE key = ANY(ARRAY(
        SELECT key FROM login_failures WHERE expires_at < now() AND key <> $1
        ORDER BY expires_at LIMIT 8 FOR UPDATE SKIP LOCKED))
)
INSERT INTO login_failures AS f
VALUES ($1, 1, now() + interval '{LOGIN_FAILURE_WINDOW_S} s')
ON CONFLICT (key) DO UPDATE SET
    failures = CASE WHEN f.expires_at < now() THEN 1 ELSE f.failures + 1 END,
    expires_at = CASE WHEN f.expires_at < now() THEN excluded.expires_at
        ELSE f.expires_at END
RETURNING failures > {MAX_LOGIN_FAILURES} AS is_refused
"""
_COUNT_SUCCESS_SQL = f"""
WITH forgiven AS (
    DELETE FROM login_failures WHERE key = $1 AND failures < {MAX_LOGIN_FAILURES}
)
SELECT EXISTS (SELECT FROM login_failures WHERE key = $1 AND expires_at >= now()
    AND failures >= {MAX_LOGIN_FAILURES}) AS is_refused
"""


async def admit_login_attempt(
    database: Database, login: str, address: str, is_correct: bool
) -> bool:
    """Count an attempt, and return False if it is beyond the limit. A correct password
    is then refused too, so that the response does not reveal it.
    """
    key = hashlib.sha256(f"{address} {login}".encode()).digest()
    sql = _COUNT_SUCCESS_SQL if is_correct else _COUNT_FAILURE_SQL
    [row] = await database.write(sql, key)
    return not row["is_refused"]
