"""The example's service with a deliberate bug: it loses some responses.

The tests copy this file next to the example's service.py.
"""

import service
from aiohttp import web

ANSWER_503_EVERY = 5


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
    service.create_transfer = losing_responses(service.create_transfer)
    service.main()
