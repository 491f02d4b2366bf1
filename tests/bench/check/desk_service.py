"""A help desk with background work, whose defects its arguments switch on.

    python desk_service.py web|worker|migrate [DEFECT...]

The leader among the web servers writes a digest every second. The worker sends a mail
and a webhook for each ticket. `migrate` applies the SQL files in the current folder.
"""

import asyncio
import os
import smtplib
import sys
from contextlib import suppress
from pathlib import Path

import aiohttp
import asyncpg
from aiohttp import web

ROLE, *DEFECTS = sys.argv[1:]
DSN = os.environ["DATABASE_URL"]
ERRORS = (OSError, asyncpg.PostgresError, asyncpg.InterfaceError, aiohttp.ClientError)
ERRORS += (asyncpg.InternalClientError,)  # A server that shuts down may cause this.
SCHEMA = """
CREATE TABLE IF NOT EXISTS migrations (name text PRIMARY KEY);
CREATE TABLE IF NOT EXISTS tickets (id serial PRIMARY KEY, key text UNIQUE, title text);
CREATE TABLE IF NOT EXISTS jobs (ticket int PRIMARY KEY, leased_until timestamptz);
CREATE TABLE IF NOT EXISTS notices (ticket int);
CREATE TABLE IF NOT EXISTS digests (at timestamptz DEFAULT now());
CREATE TABLE IF NOT EXISTS servers (port text PRIMARY KEY, seen_at timestamptz);
CREATE TABLE IF NOT EXISTS health_checks (at timestamptz DEFAULT now());
"""
OPEN_TICKET = """
WITH new AS (
  INSERT INTO tickets (key, {}) VALUES ($1, 'Help') ON CONFLICT DO NOTHING RETURNING id
), job AS (INSERT INTO jobs SELECT id FROM new) SELECT pg_notify('jobs', '')
"""
HEARTBEAT = """
INSERT INTO servers VALUES ($1, now()) ON CONFLICT (port) DO UPDATE SET seen_at = now()
"""
NEXT_JOB = """
SELECT ticket FROM jobs WHERE coalesce(leased_until < now(), true)
ORDER BY ticket LIMIT 1 FOR UPDATE SKIP LOCKED
"""
LEASE_JOB = f"""
UPDATE jobs SET leased_until = now() + '8 s'
WHERE ticket = ({NEXT_JOB}) RETURNING ticket
"""
POP_JOB = f"DELETE FROM jobs WHERE ticket = ({NEXT_JOB}) RETURNING ticket"
FINISH_JOB = """
WITH done AS (DELETE FROM jobs WHERE ticket = $1) INSERT INTO notices VALUES ($1)
"""


async def migrate():
    connection = await asyncpg.connect(DSN)
    await connection.execute(SCHEMA)
    for path in sorted(Path().glob("*.sql")):
        query = "INSERT INTO migrations VALUES ($1) ON CONFLICT DO NOTHING RETURNING 1"
        if await connection.fetchval(query, path.name):
            await connection.execute(path.read_text())


async def write_digests(pool):
    connection, is_leader = None, False
    while True:
        with suppress(*ERRORS):
            await pool.execute(HEARTBEAT, os.environ["PORT"])
            if connection is None or connection.is_closed():
                if connection is not None and "lost-leader" in DEFECTS:
                    return
                connection = await asyncpg.connect(DSN)
                is_leader = is_leader and "two-leaders" in DEFECTS
                await asyncio.sleep(2 * is_leader)
            if not is_leader:
                is_leader = await connection.fetchval("SELECT pg_try_advisory_lock(1)")
            if is_leader or "no-leader" in DEFECTS:
                await connection.execute("INSERT INTO digests DEFAULT VALUES")
        await asyncio.sleep(1)


async def create_app():
    pool = await asyncpg.create_pool(DSN, min_size=1)
    column = "subject" if any(Path().glob("rename*.sql")) else "title"

    async def open_ticket(request):
        await pool.execute(OPEN_TICKET.format(column), await request.text())
        return web.json_response({})

    async def newest(request):
        query = f"SELECT {column} FROM tickets ORDER BY id DESC LIMIT 1"
        return web.json_response(await pool.fetchval(query))

    async def health(request):
        with suppress(*ERRORS):
            await pool.execute("INSERT INTO health_checks DEFAULT VALUES")
        return web.Response()

    app = web.Application()
    app.add_routes([web.post("/tickets", open_ticket), web.get("/tickets", newest)])
    app.add_routes([web.get("/health", health)])
    app["digests"] = asyncio.create_task(write_digests(pool))
    return app


async def notify(ticket):
    if port := os.environ.get("SMTP_PORT"):
        with smtplib.SMTP("127.0.0.1", int(port), "desk") as smtp:
            smtp.sendmail("desk@example.com", "user@example.com", f"Ticket {ticket}")
    if url := os.environ.get("HOOK"):
        async with aiohttp.request("POST", url, json=ticket, raise_for_status=True):
            pass


async def work():
    claim = POP_JOB if "early-ack" in DEFECTS else LEASE_JOB
    claim = NEXT_JOB if "no-claim" in DEFECTS else claim
    pool = await asyncpg.create_pool(DSN, min_size=1)
    listener, has_news = None, asyncio.Event()
    while True:
        with suppress(*ERRORS):
            if listener is None or listener.is_closed():
                if listener is not None and "dead-listen" in DEFECTS:
                    await asyncio.Event().wait()  # It hears nothing any more.
                listener = await asyncpg.connect(DSN)
                await listener.add_listener("jobs", lambda *_: has_news.set())
            while ticket := await pool.fetchval(claim):
                await notify(ticket)
                await pool.execute(FINISH_JOB, ticket)
        has_news.clear()
        with suppress(TimeoutError):
            await asyncio.wait_for(has_news.wait(), 0.5)


if ROLE == "web":
    web.run_app(create_app(), host=os.environ["HOST"], port=int(os.environ["PORT"]))
else:
    asyncio.run(work() if ROLE == "worker" else migrate())
