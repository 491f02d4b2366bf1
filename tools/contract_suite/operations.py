"""Repeats the operations that the benchmark names on a socket, and times them."""

import socket
import time
from typing import Any

import pytest

OPERATIONS_PER_TURN = 50


def test_operations(tool: Any, token: Any, pytestconfig: pytest.Config) -> None:
    def revert() -> None:
        with tool.reverts():
            token.burn(2**255)

    operations: dict[str, Any] = {
        "transfer": lambda: token.transfer(tool.friend, 1),
        "deployment": lambda: tool.deploy("SuiteToken", 1),
        "revert": revert,
    }
    descriptor = pytestconfig.getoption("socket")
    with socket.socket(fileno=descriptor) as peer, peer.makefile() as lines:
        for name in lines:
            operation = operations[name.strip()]
            with tool.isolated():  # titanoboa slows down as its changes pile up.
                started_s = time.process_time()
                for _ in range(OPERATIONS_PER_TURN):
                    operation()
                cpu_s = time.process_time() - started_s
            peer.sendall(f"{cpu_s / OPERATIONS_PER_TURN}\n".encode())
