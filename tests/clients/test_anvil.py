"""Tests that the dev chain and anvil respond alike to the same request sequences.

Responses are normalized by `comparable`. Error messages are not compared, because the
dev chain uses geth's wording.
"""

import contextlib
import json
import os
import socket
import subprocess
import urllib.request
from collections.abc import Iterator, Sequence
from typing import Any

import pytest

from chandlery.common.timing import wait_until
from tests.clients.anvil_sequences import SEQUENCES, Earlier, Step, comparable, sequence
from tests.clients.chains import dev_process
from tests.programs import foundry

WITHIN_S = 20.0
FIRST_SEED = int(os.environ.get("CHANDLERY_FUZZ_SEED", "1"))
SEEDS = 8
FROM_THE_CLOCK = ("anvil_setTime",)


@contextlib.contextmanager
def anvil_process() -> Iterator[str]:
    """Run anvil on a free port and yield its URL."""
    binary = foundry("anvil")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    command = [str(binary), "--port", str(port), "--hardfork", "osaka", "--silent"]
    process = subprocess.Popen(command)
    url = f"http://127.0.0.1:{port}"

    def is_ready() -> bool:
        try:
            return "result" in ask(url, "eth_chainId", [])
        except OSError:
            return False

    try:
        wait_until(is_ready, "anvil answers", WITHIN_S)
        yield url
    finally:
        process.terminate()
        process.wait(10)


def ask(url: str, method: str, params: Sequence[Any]) -> dict[str, Any]:
    body = {"jsonrpc": "2.0", "id": 1, "method": method, "params": list(params)}
    request = urllib.request.Request(
        url, json.dumps(body).encode(), {"Content-Type": "application/json"}
    )
    with urllib.request.urlopen(request, timeout=WITHIN_S) as response:
        answer: dict[str, Any] = json.load(response)
        return answer


def play(url: str, steps: Sequence[Step]) -> list[Any]:
    """Run the steps and return the normalized responses."""
    answers: list[dict[str, Any]] = []
    for method, params in steps:
        given = [
            answers[p.step].get("result") if isinstance(p, Earlier) else p
            for p in params
        ]
        answers.append(ask(url, method, given))
        if method.startswith("eth_send"):
            wait_until(lambda: is_sealed(url), "the transaction is sealed", WITHIN_S)
    asked = zip(steps, answers, strict=True)
    return [_shown(method, answer) for (method, _), answer in asked]


def _shown(method: str, answer: dict[str, Any]) -> Any:
    if "error" in answer:
        return "error"
    return "seconds" if method in FROM_THE_CLOCK else comparable(answer["result"])


def is_sealed(url: str) -> bool:
    """Return whether automine has finished. anvil responds before it mines."""
    if not ask(url, "anvil_getAutomine", [])["result"]:
        return True
    return bool(ask(url, "txpool_status", [])["result"]["pending"] == "0x0")


@pytest.fixture(scope="module")
def urls() -> Iterator[tuple[str, str]]:
    with anvil_process() as theirs, dev_process("--compat", "anvil") as ours:
        yield ours, theirs


@pytest.mark.parametrize("name", SEQUENCES)
def test_fixed_request_sequence_gets_the_same_responses_as_anvil(
    urls: tuple[str, str], name: str
) -> None:
    assert differences(urls, SEQUENCES[name]) == []


@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + SEEDS))
def test_random_request_sequence_gets_the_same_responses_as_anvil(
    urls: tuple[str, str], seed: int
) -> None:
    assert differences(urls, sequence(seed))[:1] == []


def differences(urls: tuple[str, str], steps: Sequence[Step]) -> list[str]:
    """Run the steps on both chains and return the differences in their responses."""
    ours, theirs = urls
    for url in urls:
        ask(url, "anvil_dropAllTransactions", [])
        ask(url, "anvil_reset", [])
        ask(url, "evm_setAutomine", [True])
        ask(url, "anvil_setChainId", [31_337])
        ask(url, "evm_setBlockGasLimit", [hex(30_000_000)])
    played = zip(steps, play(ours, steps), play(theirs, steps), strict=True)
    return [
        f"{method} {params}: ours {a}, anvil's {b}"
        for (method, params), a, b in played
        if not is_same(method, a, b)
    ]


def is_same(method: str, ours: Any, theirs: Any) -> bool:
    """Compare results, allowing for the real time that passes between the two chains'
    runs after `anvil_setTime`.
    """
    if method == "evm_increaseTime" and "error" not in (ours, theirs):
        return abs(int(ours) - int(theirs)) <= WITHIN_S
    return bool(ours == theirs)
