"""A small application that takes the place of the manual's Rails and Java programs.

It gets its settings only in the ways that the examples pass them.
"""

import asyncio
import os
import smtplib
import sys
import time
from pathlib import Path
from urllib.request import urlopen

import asyncpg
from aiohttp import web

ENV = os.environ
COMMAND = " ".join(sys.argv[1:])


def connect():
    if url := ENV.get("SPRING_DATASOURCE_URL"):
        user, password = (
            ENV[f"SPRING_DATASOURCE_{n}"] for n in ("USERNAME", "PASSWORD")
        )
        return asyncpg.connect(url.removeprefix("jdbc:"), user=user, password=password)
    return asyncpg.connect(ENV["DATABASE_URL"])


async def execute(*query):
    connection = await connect()
    await connection.execute(*query)
    await connection.close()


def notify():
    urlopen(ENV["HOOK"], b"paid").close()
    with smtplib.SMTP(ENV["SMTP_HOST"], int(ENV["SMTP_PORT"]), "shop") as mail:
        mail.sendmail("shop@example.org", "ada@example.org", "Subject: paid")


async def handle(request):
    if request.method == "POST":
        await execute("INSERT INTO notes VALUES ($1)", (await request.json())["title"])
        if "HOOK" in ENV:
            await asyncio.to_thread(notify)
    return web.json_response({})


if __name__ == "__main__":
    if "migrate" in COMMAND:
        asyncio.run(execute("CREATE TABLE notes (title text)"))
    elif "worker" in COMMAND:
        print("working", flush=True)
        time.sleep(600)
    else:
        port = Path(sys.argv[2]).read_text() if "--config" in COMMAND else sys.argv[-1]
        application = web.Application()
        application.router.add_route("*", "/{path:.*}", handle)
        web.run_app(application, host=ENV["HOST"], port=int(port.split("=")[-1]))
