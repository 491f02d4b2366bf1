"""Hostile contract accounts that refuse payment, re-enter, burn gas or return huge
data.
"""

from copy import copy
from enum import IntEnum
from functools import cache
from pathlib import Path
from typing import Any

from eth_abi.abi import decode, encode
from eth_hash.auto import keccak

from tests.shop_contract.evm import Evm, Result


class Mode(IntEnum):
    ACCEPT = 0
    REFUSE = 1
    REENTER = 2
    BURN = 3
    SHOUT = 4


CODE = Path(__file__).with_name("Hostile.hex")
"""The precompiled initcode, because Vyper is not available on every Python version."""


def compiled() -> str:
    """Compile the source and return what Hostile.hex should contain."""
    import vyper

    output: Any = vyper.compile_code(
        CODE.with_suffix(".vy").read_text(), output_formats=["bytecode"]
    )
    return str(output["bytecode"])


@cache
def _creation() -> bytes:
    return bytes.fromhex(CODE.read_text().strip().removeprefix("0x"))


def _call(signature: str, *arguments: object) -> bytes:
    types = signature[signature.index("(") + 1 : -1]
    selector = keccak(signature.encode())[:4]
    return selector + encode(types.split(",") if types else [], arguments)


class Hostile:
    """A hostile contract at `address`, controlled by the account `puppeteer`."""

    def __init__(self, evm: Evm, puppeteer: bytes) -> None:
        self._evm = evm
        self._puppeteer = puppeteer
        self.address = evm.transact(puppeteer, b"", _creation()).created

    def on(self, evm: Evm) -> Hostile:
        """Return a handle on the same account in a copy of its EVM."""
        twin = copy(self)
        twin._evm = evm
        return twin

    def run(self, target: bytes, data: bytes, value: int = 0) -> Result:
        """Make the contract call the target. The puppeteer supplies the value."""
        call = _call("run(address,bytes)", target, data)
        result = self._evm.transact(self._puppeteer, self.address, call, value)
        if not result.success:
            return result
        (output,) = decode(["bytes"], result.output)
        return Result(True, output, result.gas_used, result.logs, b"")

    def arm(
        self,
        mode: Mode,
        target: bytes = bytes(20),
        payload: bytes = b"",
        money: int = 0,
    ) -> None:
        signature = "arm(uint256,address,bytes,uint256)"
        call = _call(signature, int(mode), target, payload, money)
        assert self._evm.transact(self._puppeteer, self.address, call).success

    def reentered(self) -> tuple[int, int]:
        """Return the number of re-entry attempts, and how many succeeded."""
        return self._number("reentered()"), self._number("succeeded()")

    def answer(self) -> bytes:
        """Return the output of the last re-entry attempt."""
        _, output = self._evm.call(self.address, _call("answer()"))
        (answer,) = decode(["bytes"], output)
        return bytes(answer)

    def _number(self, signature: str) -> int:
        _, output = self._evm.call(self.address, _call(signature))
        return int.from_bytes(output, "big")
