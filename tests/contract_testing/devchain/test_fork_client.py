"""Tests of the errors that a fork reports when its upstream node fails."""

import asyncio
import logging
import re
import sqlite3
from base64 import b64encode
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from chandlery.contract_testing.devchain.fork_client import ForkClient
from chandlery.contract_testing.devchain.fork_settings import (
    ForkSettings,
    InvalidForkSettings,
)
from chandlery.contract_testing.devchain.node import DevNode, DevSettings
from chandlery.node.execution.dev import RemoteChainError
from tests.contract_testing.devchain import asking
from tests.contract_testing.devchain.asking import Asked, Asker, dev_chain
from tests.contract_testing.devchain.door import Answer, Door
from tests.contract_testing.devchain.test_fork import deployed
from tests.node.execution.assembler import code

KEY = "s3cretKey99"
STRANGER = "0x" + "55" * 20
STATE = ("eth_getBalance", "eth_getTransactionCount", "eth_getCode")


@pytest.fixture(autouse=True)
def executor(monkeypatch: pytest.MonkeyPatch) -> str:
    """Use one executor, because executors never contact the upstream node."""
    monkeypatch.setattr(asking, "EXECUTOR", ["pyevm"])
    return "pyevm"


def quick(door: Door, **more: Any) -> ForkSettings:
    url = f"{door.url}/v3/{KEY}"
    pace = {"retries": 2, "retry_backoff_ms": 1, "compute_units_per_second": 10**6}
    return ForkSettings(url, **{**pace, **more})


def errors(code: int, message: str, methods: tuple[str, ...] = STATE) -> Answer:
    """Return a responder that fails a whole batch if it has one of these methods."""

    def answer(questions: list[dict[str, Any]]) -> web.Response | None:
        if not any(question["method"] in methods for question in questions):
            return None
        error = {"code": code, "message": message}
        told = [{"jsonrpc": "2.0", "id": q["id"], "error": error} for q in questions]
        return web.json_response(told if len(told) > 1 else told[0])

    return answer


def status(number: int, text: str = "") -> Answer:
    return lambda _: web.Response(status=number, text=text)


@pytest.mark.parametrize(
    ("answer", "said"),
    [
        (errors(-32000, "missing trie node"), "use an archive node or a newer"),
        (status(429), "its rate limit after 3 tries"),
        (errors(429, "slow down"), "its rate limit"),
        (errors(-32002, "request timed out"), "its rate limit"),
        (errors(-32002, "No state available for block 0x10"), "use an archive node"),
        (errors(-32005, "project ID request rate exceeded"), "its rate limit"),
        (errors(-32012, "credits limited to 6000/sec"), "its rate limit"),
        (errors(-32000, "header not found"), "does not have the block yet"),
        (status(503), "answers 503 .*after 3 tries"),
        (status(401), "check the API key"),
        (status(200, "<html>"), "does not answer as an Ethereum node does"),
        (lambda _: web.json_response([]), "does not answer as an Ethereum node does"),
    ],
)
async def test_upstream_error_names_the_cause_and_hides_the_api_key(
    door: Door, answer: Answer, said: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    door.instead = answer
    with pytest.raises(RemoteChainError, match=said) as failed:
        async with dev_chain(fork=quick(door)):
            pass
    assert "http://127.0.0.1" in str(failed.value)
    assert KEY not in str(failed.value) + caplog.text


async def test_api_key_echoed_by_upstream_is_redacted(door: Door, caches: Any) -> None:
    door.instead = errors(-32000, f"project {KEY} has no archive")
    with pytest.raises(RemoteChainError, match=re.escape("project *** has no archive")):
        async with dev_chain(fork=quick(door)):
            pass
    assert KEY not in repr(quick(door))
    for file in caches.rglob("*"):
        assert KEY not in file.name
        assert file.is_dir() or KEY.encode() not in file.read_bytes()


async def test_request_is_retried_after_429_and_503(door: Door) -> None:
    refused = iter((429, 503))

    def twice(_: list[dict[str, Any]]) -> web.Response | None:
        number = next(refused, None)
        return None if number is None else web.Response(status=number)

    door.instead = twice
    async with dev_chain(fork=quick(door)) as ask:
        assert await ask.balance(STRANGER) == 0


@pytest.mark.parametrize(("most", "is_array"), [(1, False), (7, False), (2, True)])
async def test_batch_size_shrinks_to_the_upstream_limit(
    door: Door, most: int, is_array: bool
) -> None:
    sizes = []

    def small(questions: list[dict[str, Any]]) -> web.Response | None:
        sizes.append(len(questions))
        if len(questions) <= most:
            return None
        error = {"code": -32600, "message": "batch too large"}
        answer = {"jsonrpc": "2.0", "id": None, "error": error}
        return web.json_response([answer] if is_array else answer)

    door.instead = small
    async with dev_chain(fork=quick(door)) as ask:
        assert await ask.balance(STRANGER) == 0
    assert max(sizes) > most


async def test_null_response_for_pruned_state_is_not_cached(door: Door) -> None:
    def pruned(questions: list[dict[str, Any]]) -> web.Response | None:
        if not any(question["method"] in STATE for question in questions):
            return None
        told = [{"jsonrpc": "2.0", "id": q["id"], "result": None} for q in questions]
        return web.json_response(told)

    door.instead = pruned
    for _ in range(2):
        with pytest.raises(RemoteChainError, match="use an archive node"):
            async with dev_chain(fork=quick(door, block=0)):
                pass
    door.instead = None
    async with dev_chain(fork=quick(door, block=0)) as ask:
        assert await ask.balance(STRANGER) == 0


async def test_upstream_failure_fails_only_the_affected_request(
    origin: Asker, door: Door
) -> None:
    async with dev_chain(fork=quick(door)) as ask:
        door.instead = status(401)
        with pytest.raises(Asked, match="check the API key"):
            await ask.balance(STRANGER)
        with pytest.raises(Asked, match="check the API key"):
            await ask.send(to=STRANGER)
        assert await ask.balance(ask.accounts[0])
        door.instead = None
        assert (await ask.send(to=STRANGER, value="0x1"))["status"] == "0x1"
        assert await ask.balance(STRANGER) == 1


async def test_forking_a_nonexistent_block_is_rejected(door: Door) -> None:
    with pytest.raises(
        RemoteChainError, match="has no block 9: pass an existing block"
    ):
        async with dev_chain(fork=quick(door, block=9)):
            pass


async def test_uncached_state_read_fails_after_upstream_reorgs_the_forked_block(
    origin: Asker, door: Door
) -> None:
    await origin("anvil_mine", "0x2")
    async with dev_chain(fork=quick(door, block=1)):
        pass
    await origin("anvil_rollback", 2)
    await origin("evm_increaseTime", 100)
    await origin("anvil_mine", "0x2")
    door.instead = status(503)
    async with dev_chain(fork=quick(door, block=1)) as ask:
        door.instead = None
        with pytest.raises(Asked, match="block 1 has a different hash"):
            await ask.balance(STRANGER)
    async with dev_chain(fork=quick(door, block=1)) as ask:
        assert await ask.block("0x1") == await origin.block("0x1")


async def test_upstream_quantity_0x_is_read_as_zero(door: Door) -> None:
    def empty(questions: list[dict[str, Any]]) -> web.Response | None:
        if not all(question["method"] in STATE for question in questions):
            return None
        told = [{"jsonrpc": "2.0", "id": q["id"], "result": "0x"} for q in questions]
        return web.json_response(told)

    async with dev_chain(fork=quick(door)) as ask:
        door.instead = empty
        assert await ask.balance(STRANGER) == 0


async def test_a_password_in_the_url_is_sent_as_a_header(door: Door) -> None:
    url = door.url.replace("//", "//me:word@")
    async with dev_chain(fork=ForkSettings(url, retries=0)):
        pass
    assert door.headers["Authorization"] == "Basic " + b64encode(b"me:word").decode()


async def test_custom_headers_are_sent_upstream(door: Door) -> None:
    headers = ("X-Api-Key: abc", "User-Agent: me")
    async with dev_chain(fork=quick(door, headers=headers)):
        pass
    assert (door.headers["X-Api-Key"], door.headers["User-Agent"]) == ("abc", "me")
    with pytest.raises(InvalidForkSettings, match="Name: value") as refused:
        async with dev_chain(fork=replace(quick(door), headers=(KEY,))):
            pass
    assert KEY not in str(refused.value)


@pytest.mark.parametrize(
    "harm", [lambda f: f.write_bytes(b"x" * 9_000), lambda f: None]
)
async def test_fork_starts_and_reads_state_despite_a_corrupt_cache_file(
    door: Door, caches: Any, harm: Callable[[Any], Any]
) -> None:
    for _ in range(2):
        async with dev_chain(fork=quick(door)) as ask:
            assert await ask.balance(STRANGER) == 0
        [file] = caches.rglob("*.sqlite")
        harm(file)
    assert door.asked


async def test_closing_the_chain_does_not_wait_for_upstream(
    origin: Asker, door: Door
) -> None:
    """Closing fails the pending call with a reason, although upstream
    never responds.
    """
    never = asyncio.Event()
    async with dev_chain(fork=quick(door)) as ask:
        door.hold = never
        call = asyncio.create_task(ask("eth_call", {"to": STRANGER}, "latest"))
        await door.holds("eth_getCode")
    with pytest.raises(Asked, match="is closed"):
        await call
    opening = asyncio.create_task(
        DevNode.open(DevSettings(fork=quick(door, caches=False)))
    )
    await door.holds("eth_getBlockByNumber")
    opening.cancel()
    with pytest.raises(asyncio.CancelledError):
        await opening
    never.set()


async def test_cache_is_refreshed_after_upstream_chain_is_reset(
    origin: Asker, door: Door
) -> None:
    counter = await deployed(origin, code(1, 0, "SSTORE"))
    async with dev_chain(fork=quick(door, block=1)) as ask:
        await ask.send(to=counter)
    await origin("anvil_rollback", 1)
    await origin("evm_increaseTime", 100)
    assert await deployed(origin, code(2, 0, "SSTORE")) == counter
    async with dev_chain(fork=quick(door, block=1)) as ask:
        assert await ask.block() == await origin.block()
        await ask.send(to=counter)
        assert await ask.number("eth_getStorageAt", counter, "0x0", "latest") == 2
    await origin("anvil_rollback", 1)
    with pytest.raises(RemoteChainError, match="has no block 1"):
        async with dev_chain(fork=quick(door, block=1)):
            pass


async def test_cached_fork_follows_a_new_chain_id_of_its_upstream(
    origin: Asker, door: Door
) -> None:
    for chain_id in (5, 6):
        await origin("anvil_setChainId", chain_id)
        async with dev_chain(fork=quick(door, block=0)) as ask:
            assert await ask.number("eth_chainId") == chain_id


async def test_cache_of_format_0_answers_offline(
    origin: Asker, door: Door, caches: Path
) -> None:
    await origin.send(to=STRANGER, value="0x7")
    async with dev_chain(fork=quick(door, block=1)) as ask:
        await ask.balance(STRANGER)
    [file] = caches.rglob("*.sqlite")
    with closing(sqlite3.connect(file)) as db:
        db.executescript(
            "UPDATE OR REPLACE answers SET block = 1 WHERE typeof(block) = 'blob';"
            "PRAGMA user_version = 0"
        )
    await door.close()
    async with dev_chain(fork=quick(door, block=1)) as ask:
        assert await ask.balance(STRANGER) == 7


@pytest.mark.parametrize(
    "header", ["Authorization: Bearer {}", 'Cookie: a=b; key="{}"; c=d']
)
async def test_token_within_header_echoed_by_upstream_is_redacted(
    door: Door, header: str
) -> None:
    token = f"{KEY}-and/more"
    door.instead = errors(-32000, f"token {token} has expired")
    with pytest.raises(RemoteChainError, match=re.escape("token *** has expired")):
        async with dev_chain(fork=quick(door, headers=(header.format(token),))):
            pass


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (f"key {KEY}", "key ***"),
        ({KEY: [{"key": KEY}, 7, None]}, {"***": [{"key": "***"}, 7, None]}),
        ("0x08c379a0", "0x08c379a0"),
    ],
)
async def test_upstream_error_data_is_kept_with_secrets_masked(
    door: Door, data: Any, expected: Any
) -> None:
    error = {"code": 3, "message": "refused", "data": data}
    door.instead = lambda _: web.json_response({"id": 0, "error": error})
    with closing(ForkClient(quick(door))) as client:
        [failure] = await asyncio.to_thread(client.request_batch, [("eth_call", [])])
    assert failure.data == expected


def parse_upstream_error(error, url="http://127.0.0.1:1", headers=()):
    with closing(ForkClient(ForkSettings(url, headers=headers))) as client:
        return client._parse_failure(error)


def test_percent_encoded_key_is_masked_if_upstream_echoes_it_decoded():
    url = "http://127.0.0.1:1/?key=abc%2Bdef%2Fghi123"
    failure = parse_upstream_error({"message": "bad key abc+def/ghi123"}, url)
    assert failure.message == "bad key ***"


def test_revert_data_is_not_masked_if_it_contains_a_part_of_the_url():
    panic = f"0x4e487b71{0x11:064x}"
    failure = parse_upstream_error({"data": panic}, "http://127.0.0.1:1/00000000")
    assert failure.data == panic


def test_rate_limit_is_recognized_if_a_header_shares_a_word_with_its_message():
    error = {"message": "too many requests"}
    failure = parse_upstream_error(error, headers=("X-Client: my requests",))
    assert failure.retry_after_s is not None
