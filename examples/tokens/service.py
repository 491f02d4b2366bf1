"""A token ledger on PostgreSQL. It reads HOST, PORT and DATABASE_URL.

A transfer is acknowledged after its commit, and a retry with the same key changes no
balance. Statements have no timeout, because cancelling a commit that waits for a
standby would leave it committed on the primary alone.
"""

import os
from collections.abc import AsyncIterator

import asyncpg
from aiohttp import web
from aiohttp.typedefs import Handler

SCHEMA = """
CREATE TABLE IF NOT EXISTS accounts (
    id text PRIMARY KEY,
    balance bigint NOT NULL CHECK (balance >= 0)
);
CREATE TABLE IF NOT EXISTS transfers (
    key text PRIMARY KEY,
    sender text NOT NULL REFERENCES accounts,
    recipient text NOT NULL REFERENCES accounts,
    amount bigint NOT NULL CHECK (amount > 0),
    retries integer NOT NULL DEFAULT 0
);
CREATE OR REPLACE FUNCTION transfer(text, text, text, bigint) RETURNS void AS $$
BEGIN
    INSERT INTO transfers VALUES ($1, $2, $3, $4) ON CONFLICT DO NOTHING;
    IF NOT FOUND THEN
        -- The first attempt may not have reached a standby. A write waits until it has.
        UPDATE transfers SET retries = retries + 1 WHERE key = $1;
        RETURN;
    END IF;
    -- Lock both accounts in a fixed order, so that transfers cannot deadlock.
    PERFORM FROM accounts WHERE id IN ($2, $3) ORDER BY id FOR NO KEY UPDATE;
    UPDATE accounts SET balance = balance - $4 WHERE id = $2;
    UPDATE accounts SET balance = balance + $4 WHERE id = $3;
END $$ LANGUAGE plpgsql;
"""
POOL = web.AppKey("pool", asyncpg.Pool)
DATABASE_ERRORS = (
    asyncpg.PostgresError,
    asyncpg.InterfaceError,
    asyncpg.InternalClientError,
    OSError,
)


async def create_accounts(request: web.Request) -> web.Response:
    body = await request.json()
    query = "INSERT INTO accounts SELECT unnest($1::text[]), $2 ON CONFLICT DO NOTHING"
    await request.app[POOL].execute(query, body["names"], body["balance"])
    return web.json_response({}, status=201)


async def get_account(request: web.Request) -> web.Response:
    query = "SELECT balance FROM accounts WHERE id = $1"
    balance = await request.app[POOL].fetchval(query, request.match_info["id"])
    if balance is None:
        return web.json_response({"error": "no such account"}, status=404)
    return web.json_response({"balance": balance})


async def create_transfer(request: web.Request) -> web.Response:
    body = await request.json()
    values = body["key"], body["from"], body["to"], body["amount"]
    await request.app[POOL].execute("SELECT transfer($1, $2, $3, $4)", *values)
    return web.json_response({}, status=201)


async def list_transfers(request: web.Request) -> web.Response:
    rows = await request.app[POOL].fetch("SELECT key FROM transfers")
    return web.json_response([dict(row) for row in rows])


@web.middleware
async def errors(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Answer 4xx if a request had no effect, and 503 if the client should retry."""
    try:
        return await handler(request)
    except asyncpg.IntegrityConstraintViolationError as error:
        return web.json_response({"error": error.message}, status=409)
    except (asyncpg.DataError, KeyError, TypeError, ValueError):
        return web.json_response({"error": "malformed request"}, status=400)
    except DATABASE_ERRORS as error:
        return web.json_response({"error": type(error).__name__}, status=503)


async def keep_session(connection: asyncpg.Connection) -> None:
    """Skip the pool's reset query, because no request changes its session."""


async def database(app: web.Application) -> AsyncIterator[None]:
    """Open a connection pool, which reconnects after a failover."""
    url = os.environ["DATABASE_URL"]
    async with asyncpg.create_pool(url, max_size=16, reset=keep_session) as pool:
        await pool.execute(SCHEMA)
        app[POOL] = pool
        yield


def main() -> None:
    app = web.Application(middlewares=[errors])
    app.cleanup_ctx.append(database)
    app.router.add_post("/accounts", create_accounts)
    app.router.add_get("/accounts/{id}", get_account)
    app.router.add_post("/transfers", create_transfer)
    app.router.add_get("/transfers", list_transfers)
    host = os.environ.get("HOST", "127.0.0.1")
    port = int(os.environ["PORT"])
    web.run_app(app, host=host, port=port, access_log=None, shutdown_timeout=2)


if __name__ == "__main__":
    main()
