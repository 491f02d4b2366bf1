"""A service for tests. It records its start in the database, and has no health route.

Its schema statement waits inside a transaction, so that concurrent starts would fail.
"""

import asyncio
import os
import subprocess
import sys

import asyncpg
from aiohttp import web

SCHEMA = """
CREATE TABLE IF NOT EXISTS requests (path text);
SELECT pg_sleep(1);
"""
BURN_ONE_SECOND = "import time\nwhile time.process_time() < 1: pass"


async def query(statement: str, *values: object) -> object:
    connection = await asyncpg.connect(os.environ["DATABASE_URL"])
    try:
        return await connection.fetchval(statement, *values)
    finally:
        await connection.close()


async def environment(request: web.Request) -> web.Response:
    return web.json_response({"cwd": os.getcwd(), "argv": sys.argv, **os.environ})


async def record(request: web.Request) -> web.Response:
    await query("INSERT INTO requests VALUES ($1)", request.path)
    if request.path == "/record/drop" and request.transport is not None:
        request.transport.close()
    return web.json_response({})


async def count(request: web.Request) -> web.Response:
    path = f"/record/{request.match_info['name']}"
    statement = "SELECT count(*) FROM requests WHERE path = $1"
    return web.json_response(await query(statement, path))


async def asset(request: web.Request) -> web.Response:
    headers = {"Cache-Control": "max-age=600", **request.query}
    return web.Response(text="asset", headers=headers)


async def burn(request: web.Request) -> web.Response:
    await asyncio.to_thread(subprocess.run, [sys.executable, "-c", BURN_ONE_SECOND])
    return web.json_response({})


async def application() -> web.Application:
    connection = await asyncpg.connect()  # This connection uses the PG variables.
    await connection.execute(SCHEMA)
    await connection.close()
    app = web.Application()
    app.router.add_get("/environment", environment)
    app.router.add_route("*", "/record/{name}", record)
    app.router.add_get("/count/{name}", count)
    app.router.add_get("/asset", asset)
    app.router.add_post("/burn", burn)
    return app


if __name__ == "__main__":
    web.run_app(application(), host=os.environ["HOST"], port=int(os.environ["PORT"]))
