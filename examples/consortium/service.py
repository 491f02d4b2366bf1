"""The consortium's ledger on PostgreSQL. It reads HOST, PORT and DATABASE_URL.

A request is acknowledged after its commit, and a retry with the same key changes
nothing. The service believes the name in the header X-User, and whoever runs it can
change any record; the contract has neither weakness.
"""

import json
import os
from collections.abc import AsyncIterator

import asyncpg
from aiohttp import web
from aiohttp.typedefs import Handler

SCHEMA = """
-- Servers that start together must not create the same tables at the same time.
SELECT pg_advisory_xact_lock(1);
CREATE TABLE IF NOT EXISTS companies (
    id integer PRIMARY KEY,  -- 1 is the retailer
    balance bigint NOT NULL CHECK (balance >= 0)
);
CREATE TABLE IF NOT EXISTS staff (
    name text PRIMARY KEY,
    company integer NOT NULL REFERENCES companies
);
CREATE TABLE IF NOT EXISTS items (
    id integer PRIMARY KEY,
    supplier integer NOT NULL REFERENCES companies,
    supply bigint NOT NULL,
    sold bigint NOT NULL DEFAULT 0
);
CREATE TABLE IF NOT EXISTS orders (
    id bigserial PRIMARY KEY,
    item integer NOT NULL REFERENCES items,
    supplier integer NOT NULL REFERENCES companies,
    waits_for integer,  -- the company that must ship or pay next
    ordered text NOT NULL,  -- the key of each step's request
    shipped text,
    settled text
);
CREATE INDEX IF NOT EXISTS queues ON orders (waits_for, id) WHERE waits_for > 0;
CREATE TABLE IF NOT EXISTS requests (key text PRIMARY KEY, retries integer NOT NULL);

CREATE OR REPLACE FUNCTION trade(step text, who text, request text, wanted integer)
RETURNS void AS $$
DECLARE
    own integer := (SELECT company FROM staff WHERE name = who);
    repeats integer;
    seller integer;
    number bigint;
BEGIN
    IF own IS NULL OR (own = 1) = (step = 'ship') THEN
        RAISE insufficient_privilege USING MESSAGE = 'not your role';
    END IF;
    -- A retry writes too, so that it waits until the first attempt is on a standby.
    INSERT INTO requests VALUES (request, 0)
    ON CONFLICT (key) DO UPDATE SET retries = requests.retries + 1
    RETURNING retries INTO repeats;
    IF repeats > 0 THEN
        RETURN;
    END IF;
    IF step = 'order' THEN
        UPDATE items SET sold = sold + 1 WHERE id = wanted AND sold < supply
        RETURNING supplier INTO seller;
        IF NOT FOUND THEN
            RAISE 'sold out';
        END IF;
        INSERT INTO orders (item, supplier, waits_for, ordered)
        VALUES (wanted, seller, seller, request);
        RETURN;
    END IF;
    SELECT id, supplier INTO number, seller FROM orders
    WHERE waits_for = own AND waits_for > 0 ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED;
    IF NOT FOUND THEN
        RAISE 'no open order';
    ELSIF step = 'ship' THEN
        UPDATE orders SET shipped = request, waits_for = 1 WHERE id = number;
    ELSE
        UPDATE orders SET settled = request, waits_for = NULL WHERE id = number;
        UPDATE companies SET balance = balance - 100 WHERE id = 1;
        UPDATE companies SET balance = balance + 100 WHERE id = seller;
    END IF;
END $$ LANGUAGE plpgsql;
"""
FOUND_SQL = """
WITH new_companies AS (
    INSERT INTO companies
    SELECT id, CASE id WHEN 1 THEN $1::bigint ELSE 0 END FROM generate_series(1, 4) id
    ON CONFLICT DO NOTHING
), new_items AS (
    INSERT INTO items
    SELECT number - 1, (item ->> 0)::integer, (item ->> 1)::bigint
    FROM json_array_elements($2) WITH ORDINALITY AS listed (item, number)
    ON CONFLICT DO NOTHING
)
INSERT INTO staff SELECT key, value::integer FROM json_each_text($3)
"""
POOL = web.AppKey("pool", asyncpg.Pool)
DATABASE_ERRORS = (
    asyncpg.PostgresError,
    asyncpg.InterfaceError,
    asyncpg.InternalClientError,
    OSError,
)


async def found(request: web.Request) -> web.Response:
    body = await request.json()
    values = body["deposit"], json.dumps(body["items"]), json.dumps(body["staff"])
    await request.app[POOL].execute(FOUND_SQL, *values)
    return web.json_response({}, status=201)


async def trade(request: web.Request) -> web.Response:
    body = await request.json()
    step, user = request.match_info["step"], request.headers["X-User"]
    query = "SELECT trade($1, $2, $3, $4)"
    await request.app[POOL].execute(query, step, user, body["key"], body.get("item"))
    return web.json_response({}, status=201)


async def get_balance(request: web.Request) -> web.Response:
    query = "SELECT balance FROM companies JOIN staff ON company = id WHERE name = $1"
    balance = await request.app[POOL].fetchval(query, request.headers["X-User"])
    if balance is None:
        return web.json_response({"error": "no such user"}, status=403)
    return web.json_response({"balance": balance})


@web.middleware
async def errors(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Answer 4xx if a request had no effect, and 503 if the client should retry."""
    try:
        return await handler(request)
    except asyncpg.RaiseError as error:
        return web.json_response({"error": error.message}, status=409)
    except asyncpg.InsufficientPrivilegeError as error:
        return web.json_response({"error": error.message}, status=403)
    except asyncpg.IntegrityConstraintViolationError as error:
        return web.json_response({"error": error.message}, status=422)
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
    app.router.add_post("/found", found)
    app.router.add_post("/{step:order|ship|settle}", trade)
    app.router.add_get("/balance", get_balance)
    host = os.environ.get("HOST", "127.0.0.1")
    port = int(os.environ["PORT"])
    web.run_app(app, host=host, port=port, access_log=None, shutdown_timeout=2)


if __name__ == "__main__":
    main()
