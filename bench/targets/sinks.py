"""A mail server and a webhook receiver for a user's service, which deliver nothing.

They run if the workload's `env` refers to `$MAIL_SINK_PORT` or `$WEBHOOK_SINK_URL`.
Both variables are then in this process's environment, so `setup` can read them too.
"""

import asyncio
import logging
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field

from aiohttp import web

from chandlery.common.ports import LOOPBACK_HOST

MAIL, WEBHOOK = "mail", "webhook"
PORT_VARIABLE, URL_VARIABLE = "MAIL_SINK_PORT", "WEBHOOK_SINK_URL"


async def accept_message(kind: str) -> bool:
    """Accept every message."""
    return True


@dataclass
class Sinks:
    """The sinks. `on_message` gets MAIL or WEBHOOK, and returns whether to accept."""

    variables: dict[str, str] = field(default_factory=dict)
    on_message: Callable[[str], Awaitable[bool]] = accept_message

    async def handle_DATA(self, *_: object) -> str:
        """Respond to a mail. aiosmtpd calls this by its name."""
        return "250 OK" if await self.on_message(MAIL) else "451 Try again later"

    async def handle_webhook(self, request: web.BaseRequest) -> web.Response:
        """Respond to a request with any method and path."""
        await request.release()
        is_accepted = await self.on_message(WEBHOOK)
        return web.json_response({}, status=200 if is_accepted else 503)


@asynccontextmanager
async def open_sinks(env_values: Iterable[str]) -> AsyncIterator[Sinks]:
    """Run the sinks during the block, if one of these values names them."""
    sinks = Sinks()
    if not any(PORT_VARIABLE in text or URL_VARIABLE in text for text in env_values):
        yield sinks
        return
    from aiosmtpd.smtp import SMTP, AuthResult

    logging.getLogger("mail.log").setLevel(logging.ERROR)  # It warns of every login.

    def smtp() -> SMTP:
        return SMTP(
            sinks,
            hostname="localhost",
            enable_SMTPUTF8=True,
            auth_require_tls=False,
            authenticator=lambda *_: AuthResult(success=True),
        )

    ports = []
    async with AsyncExitStack() as stack:
        for protocol in (smtp, web.Server(sinks.handle_webhook, access_log=None)):
            loop = asyncio.get_running_loop()
            server = await loop.create_server(protocol, LOOPBACK_HOST, 0)
            stack.callback(server.close)
            ports.append(server.sockets[0].getsockname()[1])
        url = f"http://{LOOPBACK_HOST}:{ports[1]}"
        sinks.variables = {PORT_VARIABLE: str(ports[0]), URL_VARIABLE: url}
        for name, value in sinks.variables.items():
            os.environ[name] = value
            stack.callback(os.environ.pop, name, None)
        yield sinks
