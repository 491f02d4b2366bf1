"""The errors of a dev chain, and what `reverts` matches a failure by."""

import contextlib
import re
from collections.abc import Mapping, Sequence
from typing import Any, TypeAlias

from chandlery.node.devchain.sources.interfaces import SELECTOR_BYTES, Interface, shown
from chandlery.node.execution.calls import PANIC, revert_reason
from chandlery.node.testing import abi

REVERTED = 3
"""The code of JSON-RPC errors for the opcode REVERT."""
HALTS = (
    *("out of gas", "invalid opcode", "invalid jump destination", "stack underflow"),
    *("stack limit reached", "write protection", "return data out of bounds"),
    *("max code size exceeded", "invalid code", "contract address collision"),
    *("max call depth exceeded", "execution failed"),
)
"""How the messages of the EVM's other failures begin."""
SYNONYMS = {
    "gas required exceeds allowance": "out of gas",
    "Out of stack": "stack limit reached",
}
"""What gas estimates and traces call some of them."""
KIND = re.compile(r"^\S+:\d+ \((?P<kind>[^)]*)\) ")
"""What Vyper calls the failure of a line."""
REMARK = re.compile(r"(?:#|//)\s*dev:\s*(?P<text>.*)$")
PANICS = Interface(
    [
        {
            "type": "error",
            "name": "Panic",
            "inputs": [{"name": "code", "type": "uint256"}],
        }
    ]
)

Reason: TypeAlias = str | int | re.Pattern[str]
"""A reason, the name of a custom error, a panic code, or a pattern for the reason."""


def halt_of(message: str) -> str:
    """Which of HALTS an error message reports; empty for any other message."""
    known = {halt: halt for halt in HALTS} | SYNONYMS
    return next((halt for at, halt in known.items() if message.startswith(at)), "")


def is_failure(error: Mapping[str, Any]) -> bool:
    """Whether a JSON-RPC error says that a contract ran and failed, as opposed to a
    request that the chain refused."""
    return error.get("code") == REVERTED or bool(halt_of(str(error.get("message"))))


class DevChainError(Exception):
    """The chain answered with an error; `code` and `data` are as in JSON-RPC."""

    def __init__(self, error: Mapping[str, Any]) -> None:
        super().__init__(error["message"])
        self.code = int(error["code"])
        self.data = error.get("data")


def chain_error(message: str) -> DevChainError:
    """An error that the client found, with the code of a server error."""
    return DevChainError({"code": -32000, "message": message})


class Reverted(DevChainError):
    """A contract failed: it reverted, ran out of gas or hit an invalid opcode.

    `reason` says why, and `line` where, if the source is known. A custom error or a
    panic has a `name` and `arguments`. `hints` name what it needs of a later hard fork.
    """

    def __init__(
        self,
        error: Mapping[str, Any],
        errors: Interface,
        line: str | None,
        hints: Sequence[str] = (),
    ) -> None:
        super().__init__(error)
        self.output = bytes.fromhex(str(self.data or "0x")[2:])
        self.line, self.hints = line, tuple(hints)
        halt = halt_of(self.args[0])
        # Only REVERT and INVALID are failures that the line itself asked for.
        source = line or "" if halt in ("", "invalid opcode") else ""
        kind, remark = KIND.match(source), REMARK.search(source)
        self._remark = remark["text"].strip() if remark else ""
        self.kind = kind["kind"] if kind else ""
        self.name, self.arguments = "", abi.struct_of((), ())
        self._parameters: Sequence[Any] = ()
        self.reason = halt or self._remark
        self.decode_with(PANICS if self.output.startswith(PANIC) else errors)
        self.reason = revert_reason(self.output) or self.reason
        self._halt = halt

    def decode_with(self, errors: Interface) -> None:
        """Take name and arguments from this interface, if it declares the error."""
        entry = errors.error_entry(self.output)
        if entry is None:
            return
        with contextlib.suppress(ValueError):  # it is shown undecoded
            self.arguments = abi.decode(entry.inputs, self.output[SELECTOR_BYTES:])
            self.name, self._parameters = entry.name, entry.inputs
            known = revert_reason(self.output) or errors.error(self.output)
            self.reason = known or entry.name

    def __str__(self) -> str:
        text, reason = str(self.args[0]), self.reason
        if self.name == "Panic":
            text += "" if reason in text else f": {reason}"
            reason = f"panic {self.arguments[0]:#04x}"
        elif self.output and not reason:
            reason = f"unknown error {shown(self.output)}"
        if reason not in text:
            text = f"{text}: {reason}"
        hints = [hint for hint in self.hints if hint not in text]
        return "\n    ".join(filter(None, (text, self.line, *hints)))

    def is_for(self, reason: Reason, arguments: Sequence[Any]) -> bool:
        """Whether it is the expected failure: by its whole reason, the name of a custom
        error, a panic code, or what the compiler calls it."""
        if isinstance(reason, int):
            return self.name == "Panic" and self.arguments == (reason,)
        if isinstance(reason, re.Pattern):
            is_named = bool(reason.search(self.reason))
        elif reason:
            said = self._remark if self._halt else self.reason
            known = (self.reason, self.name, self.kind, said, f"dev: {said}")
            is_named = reason in known
        else:
            is_named = not self.reason and not self.name
        return is_named and (not arguments or self._has(arguments))

    def _has(self, arguments: Sequence[Any]) -> bool:
        if len(arguments) != len(self._parameters):
            return False
        with contextlib.suppress(abi.ArgumentError):  # such as bytes given as hex
            arguments = abi.decode(
                self._parameters, abi.encode(self._parameters, arguments)
            )
        return self.arguments == tuple(arguments)


class CaughtRevert:
    """What `reverts` found, once its block has ended."""

    value: Reverted
