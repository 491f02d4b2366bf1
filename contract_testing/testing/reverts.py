"""The exceptions of a dev chain, and the matching rules of `chain.reverts`."""

import contextlib
import re
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from typing import Any, TypeAlias

from chandlery.common.ethereum.reverts import (
    ERROR_STRING_SELECTOR,
    PANIC_SELECTOR,
    revert_reason,
)
from chandlery.contract_testing.devchain.output import (
    ESTIMATE_FAILED_MESSAGE,
    EVM_HALT_ERROR_PREFIXES,
)
from chandlery.contract_testing.sources.interfaces import (
    SELECTOR_BYTES,
    AbiDecoder,
    format_scalar_value,
)
from chandlery.contract_testing.testing import abi
from chandlery.contract_testing.testing.comparable import HexComparableBytes

REVERT_ERROR_CODE = 3
"""The JSON-RPC error code for a call that executed REVERT."""
EVM_HALT_MESSAGE_SYNONYMS = {
    ESTIMATE_FAILED_MESSAGE: "out of gas",
    "Out of stack": "stack limit reached",
    "gas uint64 overflow": "out of gas",
    "contract creation code storage out of gas": "out of gas",
    "out of gas: write protection": "write protection",
    "precompiled failed": "execution failed",
}
"""Maps alternative wordings of EVM failures to the standard wording in
EVM_HALT_ERROR_PREFIXES. Gas estimates and traces use the alternative wordings.
"""
FAILURE_KIND_PATTERN = re.compile(r"^\S+:\d+ \((?P<kind>[^)]*)\) ")
"""Extracts the kind of failure from a Vyper error location, which has the form
"path:line (kind) source text".
"""
DEV_COMMENT_PATTERN = re.compile(r"(?:#|//)\s*dev:\s*(?P<text>.*)$")
PANIC_DECODER = AbiDecoder(
    [
        {
            "type": "error",
            "name": "Panic",
            "inputs": [{"name": "code", "type": "uint256"}],
        }
    ]
)

Reason: TypeAlias = str | int | re.Pattern[str]
"""A revert reason, a custom error's name, a panic code or a pattern for the reason."""


def classify_evm_halt(message: str) -> str:
    """Return the kind of EVM failure that an error message reports, such as "out of
    gas". Return "" if it matches no entry of EVM_HALT_ERROR_PREFIXES.
    """
    halts_by_name = EVM_HALT_MESSAGE_SYNONYMS | {
        halt: halt for halt in EVM_HALT_ERROR_PREFIXES
    }
    return next(
        (halt for text, halt in halts_by_name.items() if message.startswith(text)), ""
    )


def is_execution_failure(error: Mapping[str, Any]) -> bool:
    """Return whether a JSON-RPC error means that a contract ran and failed.

    The result is False for a request that the chain rejected.
    """
    return error.get("code") == REVERT_ERROR_CODE or bool(
        classify_evm_halt(str(error.get("message")))
    )


class DevChainError(Exception):
    """The chain rejected a request.

    `code` is the JSON-RPC error code, and `data` is the error's data or None.
    """

    def __init__(self, error: Mapping[str, Any]) -> None:
        super().__init__(error["message"])
        self.code = int(error["code"])
        self.data = error.get("data")


def make_client_side_error(message: str) -> DevChainError:
    """Return a DevChainError for a problem that was detected on the client side.

    It has the generic JSON-RPC server error code, -32000.
    """
    return DevChainError({"code": -32000, "message": message})


class Reverted(DevChainError):
    """A contract failed: it reverted, ran out of gas or hit an invalid opcode.

    - `name` is the name of a custom error, or "Panic". Otherwise it is empty.
    - `output` is the raw revert data as bytes.
    - `hints` lists the features of later hard forks that the contract tried to use.
    - `call_tree` shows the calls that led to the failure; empty if it was not traced.
    """

    def __init__(
        self,
        error: Mapping[str, Any],
        errors: AbiDecoder,
        line: str | None,
        hints: Sequence[str] = (),
        format_tree: Callable[[], str] = str,
        trace_later: Callable[[], Reverted] | None = None,
    ) -> None:
        """`trace_later` returns the same failure with its trace. It is called when the
        source line, the emitter, the call tree or the parameter names of a custom
        error are first needed.
        """
        super().__init__(error)
        self.output = HexComparableBytes.fromhex(str(self.data or "0x")[2:])
        self.hints = tuple(hints)
        self.name = ""
        self._arguments = abi.make_struct((), ())
        self._line = line
        self._format_call_tree = format_tree
        self._trace_later = trace_later
        self._custom_error_signature = ""
        self._error_parameters: Sequence[Any] = ()
        self._evm_halt_kind = classify_evm_halt(self.args[0])
        self._decoded_reason = ""
        self._decode(
            PANIC_DECODER if self.output.startswith(PANIC_SELECTOR) else errors
        )

    @cached_property
    def _traced(self) -> Reverted | None:
        return self._trace_later() if self._trace_later else None

    def _when_traced(self, action: Callable[[Reverted], None]) -> None:
        """Apply `action` to the traced failure, without causing it to be traced."""
        trace = self._trace_later
        if trace is None or "_traced" in vars(self):
            action(self._traced or self)
            return

        def trace_and_apply() -> Reverted:
            traced = trace()
            action(traced)
            return traced

        self._trace_later = trace_and_apply

    @cached_property
    def reason(self) -> str:
        """The revert reason, the formatted custom error, or a text such as "out of
        gas". It is empty for a bare revert.
        """
        if reason := revert_reason(self.output):
            return reason
        if self._traced:
            return self._traced.reason
        return self._decoded_reason or self._evm_halt_kind or self._dev_comment

    @cached_property
    def arguments(self) -> abi.Struct:
        """The arguments of a custom error or a "Panic", as their emitter names them."""
        if self._arguments and self.name != "Panic" and self._traced:
            return self._traced.arguments
        return self._arguments

    @cached_property
    def is_decoded_with_emitter_abi(self) -> bool:
        return self._traced is not None and self._traced.is_decoded_with_emitter_abi

    @cached_property
    def line(self) -> str | None:
        """The failing line as "path:number text", or None if it is unknown."""
        return self._traced.line if self._traced else self._line

    @cached_property
    def _missing_line_note(self) -> str:
        return self._traced._missing_line_note if self._traced else ""

    @cached_property
    def emitter(self) -> abi.Address | None:
        """The address of the contract in which the failure began, or None."""
        return self._traced.emitter if self._traced else None

    @cached_property
    def call_tree(self) -> str:
        """The decoded calls, each with its arguments, result and source line."""
        return self._traced.call_tree if self._traced else self._format_call_tree()

    @property
    def _line_of_failed_check(self) -> str:
        """The source line, if the failure was deliberate (REVERT or INVALID)."""
        return self.line or "" if self._evm_halt_kind in ("", "invalid opcode") else ""

    @cached_property
    def kind(self) -> str:
        """Vyper's name for the failed built-in check, such as "safesub", or ""."""
        match = FAILURE_KIND_PATTERN.match(self._line_of_failed_check)
        return match["kind"] if match else ""

    @property
    def _dev_comment(self) -> str:
        match = DEV_COMMENT_PATTERN.search(self._line_of_failed_check)
        return match["text"].strip() if match else ""

    def decode_custom_error(self, errors: AbiDecoder) -> None:
        """Decode the revert data as a custom error, if the ABI `errors` declares it.

        On success, this sets `name`, `arguments` and `reason`.
        """
        if self._decode(errors):
            self.arguments = self._arguments
            self.reason = revert_reason(self.output) or self._decoded_reason

    def _decode(self, errors: AbiDecoder) -> bool:
        entry = errors.find_error_definition(self.output)
        if entry is None:
            return False
        try:
            self._arguments = abi.decode(entry.inputs, self.output[SELECTOR_BYTES:])
        except ValueError:  # Malformed data is shown undecoded.
            return False
        self.name, self._error_parameters = entry.name, entry.inputs
        self._custom_error_signature = entry.signature
        self._decoded_reason = errors.error(self.output) or entry.name
        return True

    def __str__(self) -> str:
        text = str(self.args[0])
        reason = self.reason
        if self.name == "Panic":
            text += "" if reason in text else f": {reason}"
            reason = f"panic {self.arguments[0]:#04x}"
        elif self.output and not reason:
            reason = f"unknown error {format_scalar_value(self.output)}"
        if reason not in text:
            text = f"{text}: {reason}"
        tree = self.call_tree.splitlines()
        hints = [hint for hint in self.hints if hint not in text]
        line = self.line or self._missing_line_note
        return "\n    ".join(filter(None, (text, line, *hints, *tree)))

    def matches(self, reason: Reason, arguments: Sequence[Any]) -> bool:
        """Return whether this failure matches the arguments of `chain.reverts`.

        A string `reason` must equal one of these: the whole revert reason, the custom
        error's name or signature, Vyper's name for the kind of failure, or the `dev:`
        comment on the failing source line.
        """
        if isinstance(reason, int):
            return self.name == "Panic" and self.arguments == (reason,)
        if isinstance(reason, re.Pattern):
            is_match = bool(reason.search(self.reason))
        elif reason and reason in (self.name, self._custom_error_signature):
            is_match = True
        elif reason:
            message = self._dev_comment if self._evm_halt_kind else self.reason
            descriptions = self.reason, message, f"dev: {message}"
            is_match = reason in descriptions or reason == self.kind
        else:  # An error that no known ABI declares is a reason too.
            is_bare = not self.output or self.output.startswith(ERROR_STRING_SELECTOR)
            is_match = is_bare and not self.reason and not self.name
        return is_match and (not arguments or self._matches_error_arguments(arguments))

    def _matches_error_arguments(self, arguments: Sequence[Any]) -> bool:
        if len(arguments) != len(self._error_parameters):
            return False
        # A struct may be given as a dict, whose keys only the emitter's ABI defines.
        has_struct = any(parameter.components for parameter in self._error_parameters)
        if has_struct and self._traced:
            return self._traced._matches_error_arguments(arguments)
        # Encode and decode the expected arguments, so that they have the same form as
        # the actual ones. For example, hex strings become bytes.
        with contextlib.suppress(abi.ArgumentError):
            arguments = abi.decode(
                self._error_parameters, abi.encode(self._error_parameters, arguments)
            )
        try:
            return self._arguments == tuple(arguments)
        except TypeError:  # An expected argument has a form that its type cannot take.
            return False


class CaughtRevert:
    """The object that `with chain.reverts() as caught` yields. After the block,
    `caught.value` is the Reverted exception.
    """

    value: Reverted
