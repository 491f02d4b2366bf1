"""Measures the CPU time that a dev chain's process needs for requests over HTTP."""

import time
from collections.abc import Callable, Sequence
from typing import Any

from chandlery.contract_testing.sources.project import SmartContractProject
from chandlery.node.primitives.keccak import keccak256
from tools.contract_runs import SUITE
from tools.devchain_client import (
    RESPONSE_TIMEOUT_S,
    BlockingRpcClient,
    DevChainClientError,
    DevChainProcess,
)

CALLS_PER_TURN = 300
RECEIPT_POLL_INTERVAL_S = 0.002
TRANSFER_TOPIC = "0x" + keccak256(b"Transfer(address,address,uint256)").hex()


def startup_cpu_s(command: Sequence[str]) -> float:
    """Return the CPU seconds that a dev chain uses until it listens."""
    with DevChainProcess(command) as process:
        return process.cpu_time_used_s()


class TokenRequests:
    """Deploys the suite's token. Each method returns the CPU seconds per request."""

    def __init__(self, process: DevChainProcess, client: BlockingRpcClient) -> None:
        self._process = process
        self._call_rpc = client.call_rpc
        self._owner, self._friend = client.call_rpc("eth_accounts")[:2]
        code = SmartContractProject(SUITE).find_contract("SuiteToken").creation_code_hex
        receipt = self._send({"from": self._owner, "data": f"0x{code}{10**24:064x}"})
        self._token = receipt["contractAddress"]
        self._transfer_count = 1  # The constructor logs one.

    def send(self, count: int) -> float:
        """Send transfers, each in a block, and get their receipts."""
        self._transfer_count += count
        return self._repeat(count, lambda _: self._send(self._transfer(1)))

    def call(self) -> float:
        """Read the balances of different addresses."""

        def read(holder: int) -> None:
            request = self._request("balanceOf(address)", holder)
            self._call_rpc("eth_call", request, "latest")

        return self._repeat(CALLS_PER_TURN, read)

    def estimate(self) -> float:
        """Estimate the gas of different transfers."""
        return self._repeat(
            CALLS_PER_TURN,
            lambda amount: self._call_rpc("eth_estimateGas", self._transfer(amount)),
        )

    def get_logs(self) -> float:
        """Get the logs of all transfers. Raises DevChainClientError."""
        query = {"address": self._token, "topics": [TRANSFER_TOPIC], "fromBlock": "0x0"}

        def get(_: int) -> None:
            if len(self._call_rpc("eth_getLogs", query)) != self._transfer_count:
                raise DevChainClientError("eth_getLogs has missed a transfer")

        return self._repeat(1, get)

    def _repeat(self, count: int, request: Callable[[int], object]) -> float:
        started_s = self._process.cpu_time_used_s()
        for number in range(1, count + 1):
            request(number)
        return (self._process.cpu_time_used_s() - started_s) / count

    def _transfer(self, amount: int) -> dict[str, str]:
        return self._request("transfer(address,uint256)", int(self._friend, 16), amount)

    def _request(self, signature: str, *words: int) -> dict[str, str]:
        data = keccak256(signature.encode())[:4].hex()
        data += "".join(f"{word:064x}" for word in words)
        return {"from": self._owner, "to": self._token, "data": f"0x{data}"}

    def _send(self, transaction: dict[str, str]) -> Any:
        sent = self._call_rpc("eth_sendTransaction", transaction)
        deadline_s = time.monotonic() + RESPONSE_TIMEOUT_S
        # anvil answers before it has mined the transaction.
        while (receipt := self._call_rpc("eth_getTransactionReceipt", sent)) is None:
            if time.monotonic() > deadline_s:
                raise DevChainClientError(f"{sent} was not mined")
            time.sleep(RECEIPT_POLL_INTERVAL_S)
        if receipt["status"] != "0x1":
            raise DevChainClientError(f"a transaction failed: {receipt}")
        return receipt
