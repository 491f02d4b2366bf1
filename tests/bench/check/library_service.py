"""A lending library, which is correct unless its arguments name defects."""

import asyncio
import itertools
import os
import secrets
import sys
import time
from contextlib import suppress
from pathlib import Path

import asyncpg
from aiohttp import web

DEFECTS = sys.argv[1:]
ERRORS = (OSError, asyncpg.PostgresError, asyncpg.InterfaceError)
SCHEMA = """
CREATE TABLE IF NOT EXISTS cards (token text PRIMARY KEY);
CREATE TABLE IF NOT EXISTS loans (id serial PRIMARY KEY, receipt text);
CREATE TABLE IF NOT EXISTS shelf AS SELECT 0 AS lent;
CREATE TABLE IF NOT EXISTS covers (name text PRIMARY KEY, picture bytea);
CREATE TABLE IF NOT EXISTS notices (card text PRIMARY KEY, notice text);
CREATE TABLE IF NOT EXISTS librarians (name text);
CREATE TABLE IF NOT EXISTS branches AS SELECT generate_series(0, 1) AS id, 0 AS books;
"""
MIGRATION_LOCK = "SELECT pg_advisory_xact_lock(1)"
RECEIPT_LOCK = "SELECT pg_advisory_xact_lock(hashtext($1))"
SEED = "INSERT INTO librarians SELECT 'head' WHERE NOT EXISTS (SELECT FROM librarians)"
PAGE = """<!doctype html><title>Library</title><p>Notice: {notice}</p>
<form><input type="hidden" name="csrf_token" value="{token}"></form>
<footer>Request {number} ({request_id}) at {time}, by process {process}</footer>
"""
routes = web.RouteTableDef()
cards_in_memory = set()
loans_in_memory = {}
notices_in_memory = {}
request_numbers = itertools.count(1)
loan_numbers = itertools.count(1)
database = {}
counter_lock = asyncio.Lock()
background_tasks = []


@routes.post("/cards")
async def issue_card(request):
    token = secrets.token_hex()
    cards_in_memory.add(token)
    await database["primary"].execute("INSERT INTO cards VALUES ($1)", token)
    return web.json_response(token)


@routes.post("/loans")
async def borrow(request):
    receipt = (await request.json()).get("receipt")
    card = request.headers["X-Card-Token"]
    async with database["primary"].acquire() as db, db.transaction():
        is_known = await db.fetchval("SELECT true FROM cards WHERE token = $1", card)
        if not is_known or ("local-cards" in DEFECTS and card not in cards_in_memory):
            return web.json_response(f"unknown card {card}", status=401)
        if "local-receipts" in DEFECTS:
            receipt = receipt or request.headers["Idempotency-Key"]
        if "racy-receipts" not in DEFECTS:
            await db.execute(RECEIPT_LOCK, receipt)
        if "local-receipts" in DEFECTS:
            loan = loans_in_memory.get(receipt)
        else:
            loan = await db.fetchval("SELECT id FROM loans WHERE receipt = $1", receipt)
        if loan is not None and "rate-limit" in DEFECTS:
            return web.json_response("not so fast", status=429)
        if loan is not None and "count-repeats" in DEFECTS:
            await count_loan(db)
        if loan is None:
            await count_loan(db)
            query = "INSERT INTO loans (receipt) VALUES ($1) RETURNING id"
            loan = loans_in_memory[receipt] = await db.fetchval(query, receipt)
    return web.json_response({"id": loan}, status=201)


@routes.post("/reservations")
async def reserve(request):
    receipt = (await request.json())["receipt"]

    async def store(delay_s):
        await asyncio.sleep(delay_s)
        async with database["primary"].acquire() as db, db.transaction():
            await db.execute(RECEIPT_LOCK, receipt)
            if not await db.fetchval(
                "SELECT id FROM loans WHERE receipt = $1", receipt
            ):
                await db.execute("INSERT INTO loans (receipt) VALUES ($1)", receipt)

    if "early-ack" in DEFECTS:
        background_tasks.append(asyncio.create_task(store(1)))
    else:
        await store(0)
    return web.json_response({}, status=201)


@routes.post("/moves")
async def move_book(request):
    source = (await request.json())["source"]
    changes = [(source, -1), (1 - source, 1)]
    query = "UPDATE branches SET books = books + $2 WHERE id = $1"
    try:
        async with database["primary"].acquire() as db, db.transaction():
            for change in changes if "deadlock" in DEFECTS else sorted(changes):
                await db.execute(query, *change)
    except asyncpg.DeadlockDetectedError:
        return web.json_response("try again", status=503)
    return web.Response(status=204)


@routes.post("/tickets")
async def sell_ticket(request):
    receipt = (await request.json())["receipt"]
    async with database["primary"].acquire() as db, db.transaction():
        if "oversell" in DEFECTS:
            await db.execute(RECEIPT_LOCK, receipt)
        else:
            await db.execute(RECEIPT_LOCK, "all tickets")
        sold = [row[0] for row in await db.fetch("SELECT receipt FROM loans")]
        if receipt not in sold:
            if len(sold) >= 12:
                return web.json_response("sold out", status=409)
            await db.execute("INSERT INTO loans (receipt) VALUES ($1)", receipt)
    return web.json_response({}, status=201)


@routes.post("/visits")
async def visit(request):
    return web.Response(status=204)


@routes.post("/members")
async def refuse_member(request):
    """Quote the input, as many validation libraries do."""
    answer = {"input": await request.json(), "reset_link": "/reset/hunter3x9k2"}
    return web.json_response(answer, status=422)


@routes.put("/covers/{name}")
async def store_cover(request):
    name, picture = request.match_info["name"], await request.read()
    if "local-files" in DEFECTS:
        await asyncio.to_thread(Path(f"cover-{name}").write_bytes, picture)
    else:
        query = "INSERT INTO covers VALUES ($1, $2) ON CONFLICT DO NOTHING"
        await database["primary"].execute(query, name, picture)
    return web.Response(status=204)


@routes.get("/covers/{name}")
async def show_cover(request):
    name = request.match_info["name"]
    if "local-files" in DEFECTS:
        return web.FileResponse(f"cover-{name}")
    query = "SELECT picture FROM covers WHERE name = $1"
    return web.Response(body=await database["primary"].fetchval(query, name))


@routes.put("/notice")
async def edit_notice(request):
    card = request.headers["X-Card-Token"]
    await database["primary"].execute(
        "INSERT INTO notices VALUES ($1, $2) "
        "ON CONFLICT (card) DO UPDATE SET notice = $2",
        card,
        await request.text(),
    )
    notices_in_memory.pop(card, None)
    if "dead-listen" in DEFECTS:
        await database["primary"].execute("NOTIFY notices")
    return web.Response(status=204)


@routes.get("/notice")
async def show_notice(request):
    card = request.headers["X-Card-Token"]
    is_cached = "stale-cache" in DEFECTS or "dead-listen" in DEFECTS
    if not (is_cached and (notice := notices_in_memory.get(card))):
        query = "SELECT notice FROM notices WHERE card = $1"
        notice = await database["primary"].fetchval(query, card)
        notices_in_memory[card] = notice
    page = PAGE.format(
        notice=notice,
        token=secrets.token_urlsafe(),
        number=next(request_numbers),
        request_id=secrets.token_hex(8),
        time=time.ctime(),
        process=os.getpid(),
    )
    return web.Response(text=page, content_type="text/html")


@routes.get("/librarians")
async def show_librarians(request):
    """These never change, so a standby may answer."""
    source = "primary" if "no-standby" in DEFECTS else "standby"
    return web.json_response(await count_librarians(source))


async def count_librarians(source):
    return await database[source].fetchval("SELECT count(*) FROM librarians")


async def count_loan(db):
    if "local-lock" in DEFECTS:
        async with counter_lock:
            lent = await database["single"].fetchval("SELECT lent FROM shelf")
            await asyncio.sleep(0.01)
            await database["single"].execute("UPDATE shelf SET lent = $1", lent + 1)
    elif "local-count" in DEFECTS:
        await db.execute("UPDATE shelf SET lent = $1", next(loan_numbers))
    elif "lost-update" in DEFECTS:
        lent = await db.fetchval("SELECT lent FROM shelf")
        await asyncio.sleep(0.01)
        await db.execute("UPDATE shelf SET lent = $1", lent + 1)
    else:
        await db.execute("UPDATE shelf SET lent = lent + 1")


@routes.get("/loans/{id}")
async def show_loan(request):
    pool = database["standby" if "stale-reads" in DEFECTS else "primary"]
    query = "SELECT id FROM loans WHERE id = $1"
    loan = await pool.fetchval(query, int(request.match_info["id"]))
    return web.json_response(loan, status=200 if loan else 404)


@routes.get("/shelf")
async def show_shelf(request):
    if "broken" in DEFECTS:
        return web.json_response("the shelf has collapsed", status=500)
    if "flaky" in DEFECTS and next(request_numbers) % 4 == 0:
        await database["primary"].execute("SELECT 'marked' FROM missing_table")
    async with database["lock"]:
        source = database["single" if "no-reconnect" in DEFECTS else "primary"]
        return web.json_response(await source.fetchval("SELECT lent FROM shelf"))


async def listen(connection):
    """The ping hides the LISTEN from pg_stat_activity."""
    await connection.add_listener("news", lambda *_: None)
    while True:
        await connection.execute("SELECT 1")
        await asyncio.sleep(1)


async def lead(connection):
    while True:
        await connection.execute("SELECT pg_try_advisory_lock(2)")
        await asyncio.sleep(1)


async def keep_connected(job, is_restarted):
    while True:
        with suppress(*ERRORS, asyncpg.InternalClientError):
            connection = await asyncpg.connect(os.environ["DATABASE_URL"], timeout=2)
            try:
                await job(connection)
            finally:
                connection.terminate()
        if not is_restarted:
            return
        await asyncio.sleep(1)


async def create_tables():
    connection = await asyncpg.connect(os.environ["DATABASE_URL"])
    await connection.execute(SCHEMA)
    await connection.close()


async def migrate():
    async with database["primary"].acquire() as db, db.transaction():
        if "racy-migration" not in DEFECTS:
            await db.execute(MIGRATION_LOCK)
        await db.execute(SCHEMA)
        if "racy-seed" not in DEFECTS:
            await db.execute(SEED)
    if "racy-seed" in DEFECTS and not await count_librarians("primary"):
        await database["primary"].execute("INSERT INTO librarians VALUES ('head')")


async def make_app():
    url = os.environ["DATABASE_URL"]
    replica_url = os.environ["DATABASE_REPLICA_URL"]
    database["primary"] = await asyncpg.create_pool(url, min_size=0, max_size=4)
    database["standby"] = await asyncpg.create_pool(replica_url, min_size=0, max_size=2)
    database["single"] = await asyncpg.connect(url)
    if "crash" in DEFECTS:
        database["single"].add_termination_listener(lambda _: os._exit(1))
    database["lock"] = asyncio.Lock()
    if "dead-listen" in DEFECTS:
        await database["single"].add_listener(
            "notices", lambda *_: notices_in_memory.clear()
        )
    await migrate()
    for job in (listen, lead) if "background" in DEFECTS else ():
        is_restarted = f"{job.__name__}-once" not in DEFECTS
        background_tasks.append(asyncio.create_task(keep_connected(job, is_restarted)))
    app = web.Application()
    app.add_routes(routes)
    return app


if __name__ == "__main__" and "prepare" in DEFECTS:
    asyncio.run(create_tables())
elif __name__ == "__main__":
    assert "MAIL_PASSWORD" not in os.environ
    assert "users-own" not in os.environ.get("REDIS_URL", "")
    address = {"host": os.environ["HOST"], "port": int(os.environ["PORT"])}
    Path(f"settings-{address['port']}.ini").write_text("written on every start")
    is_graceful = "abrupt-exit" not in DEFECTS
    web.run_app(make_app(), shutdown_timeout=5, handle_signals=is_graceful, **address)
