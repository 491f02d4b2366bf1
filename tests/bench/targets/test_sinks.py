"""Sends mails and webhooks to the sinks."""

import asyncio
import os
import smtplib

import aiohttp
import pytest

from chandlery.bench.targets.sinks import open_sinks


def send_mail():
    with smtplib.SMTP("127.0.0.1", int(os.environ["MAIL_SINK_PORT"]), "client") as smtp:
        smtp.login("anybody", "anything")
        smtp.sendmail("a@example.com", "b@example.com", "Hello")


async def send_webhook():
    url = os.environ["WEBHOOK_SINK_URL"] + "/any/path"
    async with aiohttp.request("PUT", url, data=b"x" * 2**19) as response:
        return response.status


async def test_sinks_accept_messages_unless_their_observer_refuses():
    kinds = []

    async def refuse(kind):
        kinds.append(kind)
        return False

    async with open_sinks(["smtp://127.0.0.1:${MAIL_SINK_PORT}"]) as sinks:
        await asyncio.to_thread(send_mail)
        assert await send_webhook() == 200
        sinks.on_message = refuse
        with pytest.raises(smtplib.SMTPDataError, match="451"):
            await asyncio.to_thread(send_mail)
        assert await send_webhook() == 503
    assert kinds == ["mail", "webhook"]
    assert "MAIL_SINK_PORT" not in os.environ


async def test_sinks_do_not_run_unless_env_names_them():
    async with open_sinks(["$PGHOST"]) as sinks:
        assert not sinks.variables
