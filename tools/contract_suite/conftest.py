"""Adapts chandlery and titanoboa to the benchmark's tests.

This file also runs in titanoboa's environment, where chandlery is not installed.
"""

import importlib
import json
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import pytest

FOLDER = Path(__file__).parent
SUPPLY = 10**24


class Tool(NamedTuple):
    """What the tests need from a tool."""

    deploy: Callable[..., Any]
    reverts: Callable[..., Any]
    friend: Any
    isolated: Callable[[], Any]


def _titanoboa() -> Tool:
    boa = importlib.import_module("boa")
    boa.interpret.set_cache_dir(FOLDER / ".cache/titanoboa")
    load = cache(boa.load_partial)

    def deploy(name: str, *arguments: Any) -> Any:
        if (source := FOLDER / f"{name}.vy").exists():
            return load(str(source)).deploy(*arguments)
        # titanoboa cannot compile Solidity, so the benchmark has done that for it.
        abi, code = json.loads((FOLDER / f"{name}.compiled").read_text())
        words = b"".join(argument.to_bytes(32) for argument in arguments)
        address, _ = boa.env.deploy_code(bytecode=bytes.fromhex(code) + words)
        return boa.loads_abi(json.dumps(abi), name=name).at(address)

    return Tool(deploy, boa.reverts, boa.env.generate_address(), boa.env.anchor)


@pytest.fixture(scope="module")
def tool(request: pytest.FixtureRequest) -> Tool:
    if request.config.getoption("tool") == "titanoboa":
        return _titanoboa()
    chain = request.getfixturevalue("devchain_session")
    return Tool(chain.deploy, chain.reverts, chain.accounts[1], chain.isolated)


@pytest.fixture(scope="module")
def token(tool: Tool, request: pytest.FixtureRequest) -> Any:
    return tool.deploy(request.config.getoption("token"), SUPPLY)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tool")
    parser.addoption("--token", default="SuiteToken")
    parser.addoption("--repetitions", type=int, default=1)
    parser.addoption("--socket", type=int)


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "repetition" in metafunc.fixturenames:
        count = metafunc.config.getoption("repetitions")
        metafunc.parametrize("repetition", range(1, count + 1))
