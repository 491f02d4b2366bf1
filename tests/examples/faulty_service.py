"""The example's service with one deliberate bug, which the first argument names.

The tests copy this file next to the example's service.py.
"""

import sys

import service
from aiohttp import web

ANSWER_503_EVERY = 5
pending: list[dict] = []
list_committed = service.list_transfers


async def acknowledge_before_commit(request: web.Request) -> web.Response:
    """Buffer a transfer in memory until the next listing, so that a kill loses it."""
    pending.append(await request.json())
    return web.json_response({}, status=201)


async def commit_and_list(request: web.Request) -> web.Response:
    while pending:
        body = pending.pop()
        values = body["key"], body["from"], body["to"], body["amount"]
        query = "SELECT transfer($1, $2, $3, $4)"
        await request.app[service.POOL].execute(query, *values)
    return await list_committed(request)


def losing_responses(handler: service.Handler) -> service.Handler:
    """Answer 503 after committing every fifth new key, which forces its retry."""
    seen: set[str] = set()

    async def handle(request: web.Request) -> web.StreamResponse:
        key = (await request.json())["key"]
        is_new = key not in seen
        seen.add(key)
        is_lost = is_new and len(seen) % ANSWER_503_EVERY == 0
        response = await handler(request)
        return web.json_response({}, status=503) if is_lost else response

    return handle


if __name__ == "__main__":
    if sys.argv[1] == "acknowledges-early":
        service.create_transfer = acknowledge_before_commit
        service.list_transfers = commit_and_list
    else:
        service.create_transfer = losing_responses(service.create_transfer)
    if sys.argv[1] == "applies-twice":
        service.SCHEMA = service.SCHEMA.replace("key text PRIMARY KEY", "key text")
    service.main()
