"""Adapts each tool to the benchmark's tests, and measures their CPU time.

This file also runs in titanoboa's environment, where chandlery is not installed.
"""

import importlib
import json
import socket
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any, NamedTuple

import pytest

FOLDER = Path(__file__).parent
TESTS_PER_TURN = 10
"""A Hypothesis test has a turn to itself."""
RECEIPT_POLL_INTERVAL_S = 0.002


class Tool(NamedTuple):
    """What the tests need from a tool."""

    deploy: Callable[..., Any]
    reverts: Callable[[str], Any]
    friend: Any
    isolate_example: Callable[[], Any] = nullcontext
    """Only anvil needs this; the pytest plugins isolate each example themselves."""


class Web3Contract:
    """Makes a web3.py contract's functions callable as they are in the plugins."""

    def __init__(self, contract: Any) -> None:
        self._contract = contract
        self.address = contract.address

    def __getattr__(self, name: str) -> Callable[..., Any]:
        def run(*arguments: Any) -> Any:
            function = self._contract.functions[name](*arguments)
            if function.abi["stateMutability"] == "view":
                return function.call()
            return _transact(function)["status"]

        return run


def _transact(function: Any) -> Any:
    return function.w3.eth.wait_for_transaction_receipt(
        function.transact({"gas": function.estimate_gas()}),
        poll_latency=RECEIPT_POLL_INTERVAL_S,
    )


def _anvil_tool(url: str) -> Tool:
    from web3 import Web3
    from web3.exceptions import ContractLogicError

    from chandlery.common.endpoints import NO_PROXY_KWARGS
    from chandlery.contract_testing.sources.project import SmartContractProject

    # Without middleware, web3.py makes the fewest requests.
    w3: Any = Web3(Web3.HTTPProvider(url, NO_PROXY_KWARGS), middleware=[])
    w3.eth.default_account = w3.eth.accounts[0]

    def deploy(name: str, *arguments: Any) -> Web3Contract:
        compiled = SmartContractProject(FOLDER).find_contract(name)
        factory = w3.eth.contract(abi=compiled.abi, bytecode=compiled.creation_code_hex)
        receipt = _transact(factory.constructor(*arguments))
        return Web3Contract(factory(receipt["contractAddress"]))

    def reverts(reason: str) -> Any:
        return pytest.raises(ContractLogicError, match=reason)

    @contextmanager
    def isolate() -> Iterator[None]:
        snapshot = w3.testing.snapshot()
        yield
        w3.testing.revert(snapshot)

    return Tool(deploy, reverts, w3.eth.accounts[1], isolate)


@pytest.fixture(scope="module")
def tool(request: pytest.FixtureRequest) -> Tool:
    name = request.config.getoption("tool")
    if name == "anvil":
        return _anvil_tool(request.config.getoption("anvil_url"))
    if name == "chandlery":
        chain = request.getfixturevalue("devchain_session")
        return Tool(chain.deploy, chain.reverts, chain.accounts[1])
    boa = importlib.import_module("boa")

    def deploy(name: str, *arguments: Any) -> Any:
        return boa.load(FOLDER / f"{name}.vy", *arguments)

    return Tool(deploy, boa.reverts, boa.env.generate_address())


@pytest.hookimpl(wrapper=True)
def pytest_pyfunc_call(pyfuncitem: Any) -> Generator[None, object, object]:
    with pyfuncitem.funcargs["tool"].isolate_example():
        return (yield)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tool")
    parser.addoption("--anvil-url")
    parser.addoption("--turns", type=int)
    parser.addoption("--socket", type=int)


def _tests_per_turn(name: str) -> int:
    return 1 if name == "test_hypothesis" else TESTS_PER_TURN


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    count = metafunc.config.getoption("turns") * _tests_per_turn(
        metafunc.function.__name__
    )
    metafunc.parametrize("repetition", range(1, count + 1))


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(TurnTaker(config.getoption("socket")))


class TurnTaker:
    """Waits for each turn, and reports the CPU time of its tests afterwards."""

    def __init__(self, descriptor: int) -> None:
        self._socket = socket.socket(fileno=descriptor)
        self._started_s = 0.0

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_protocol(self, item: Any) -> Generator[None, object, object]:
        count = _tests_per_turn(item.originalname)
        position = (item.callspec.params["repetition"] - 1) % count
        if position == 0:
            if not self._socket.recv(1):
                pytest.exit("the benchmark was stopped")
            self._started_s = time.process_time()
        result = yield
        if position == count - 1:
            cpu_s = time.process_time() - self._started_s
            report = [item.originalname.removeprefix("test_"), count, cpu_s]
            self._socket.sendall(f"{json.dumps(report)}\n".encode())
        return result
