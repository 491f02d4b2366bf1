"""Contracts of a dev chain as Python objects, deployed by name.

    vault = chain.deploy("Vault", owner, value=10)
    vault.deposit(value=5)
    assert vault.events.Deposited[-1].amount == 5
    with chain.reverts("too little"):
        vault.deposit(value=1)

A function that only reads is called; any other one is a transaction, which is in a
block when the call returns. Both return what the function returned. What web3.py has
for a contract is at `vault.w3`.
"""

import re
import sys
from abc import ABC, abstractmethod
from collections import namedtuple
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from decimal import Decimal
from functools import cache, cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

from chandlery.node.devchain.sources.interfaces import Interface
from chandlery.node.devchain.sources.project import (
    Project,
    Sources,
    project_root,
)
from chandlery.node.devchain.sources.source_map import Compiled, SourcesError
from chandlery.node.execution.calls import revert_reason
from chandlery.node.primitives.keccak import to_checksum_address
from chandlery.node.primitives.types import Address

if TYPE_CHECKING:
    from web3 import Web3
    from web3.contract import Contract as Web3Contract


ADDRESS = re.compile(r"0x(?:[0-9a-f]{40}|[0-9A-F]{40})")
"""In one case, without a checksum, which web3.py wants."""

Entries = Sequence[Mapping[str, Any]]
"""Types and names, as interfaces have them."""


Amount: TypeAlias = int | str
"""In wei, or as text with its unit: "1.5 ether"."""
UNITS = {"wei": 0, "gwei": 9, "ether": 18}


def wei_of(amount: Amount) -> int:
    """An amount in wei. Raises ValueError for one below 0, and for text without a
    number or a unit."""
    if not isinstance(amount, str):
        if amount < 0:
            raise ValueError(f"{amount} wei is less than nothing")
        return amount
    number, _, unit = amount.replace("_", "").partition(" ")
    try:
        return int(Decimal(number) * 10 ** UNITS[unit.strip()])
    except (ArithmeticError, LookupError):
        raise ValueError(f"{amount!r} is no amount such as '1.5 ether'") from None


def argument(value: Any) -> Any:
    """As web3.py takes it: accounts and contracts stand for their address."""
    if isinstance(value, Mapping):
        return {name: argument(item) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return list(map(argument, value))
    value = getattr(value, "address", value)
    if isinstance(value, str) and ADDRESS.fullmatch(value):
        return to_checksum_address(Address(bytes.fromhex(value[2:])))
    return value


def returned(outputs: Entries, data: str) -> Any:
    """What a function returned: nothing, a value, or a tuple of several. Structs are
    named tuples."""
    from eth_abi.abi import decode

    found = decode([_kind(entry) for entry in outputs], bytes.fromhex(data[2:]))
    values = tuple(map(_native, outputs, found))
    return values[0] if len(values) == 1 else values or None


def _kind(entry: Mapping[str, Any]) -> str:
    kind = str(entry["type"])
    if not kind.startswith("tuple"):
        return kind
    parts = ",".join(map(_kind, entry["components"]))
    return f"({parts}){kind.removeprefix('tuple')}"


def _native(entry: Mapping[str, Any], value: Any) -> Any:
    kind = str(entry["type"])
    if kind.endswith("]"):
        inner = {**entry, "type": kind[: kind.rindex("[")]}
        return [_native(inner, item) for item in value]
    if kind == "tuple":
        parts = entry["components"]
        names = tuple(str(part["name"]) for part in parts)
        return _struct(names)(*map(_native, parts, value))
    if kind == "address":
        return to_checksum_address(Address(bytes.fromhex(value[2:])))
    return value


@cache
def _struct(names: tuple[str, ...]) -> Any:
    return namedtuple("Struct", names, rename=True)


Account: TypeAlias = Any
"""An address, or what has one: an account with its key, or a contract."""
READS = ("view", "pure")


class Contract:
    """A contract at an address. A function whose name is taken here, or one of
    several of a name, is `vault["deposit(uint256)"]`."""

    def __init__(
        self, chain: "Deploying", address: str, made: Compiled, first: int = 0
    ) -> None:
        """`first` is the block from which on it has events."""
        self._chain = chain
        self._name = made.name
        self.address = address
        self.abi = made.abi
        self.w3: Web3Contract = chain.w3.eth.contract(address=address, abi=made.abi)  # type: ignore[call-overload]
        self.events = Events(self.w3, first)

    def __repr__(self) -> str:
        return f"<{self._name} at {self.address}>"

    def __getitem__(self, name: str) -> "Function":
        entries = [
            entry
            for entry in self.abi
            if entry["type"] == "function" and name.partition("(")[0] == entry["name"]
        ]
        if not entries:
            raise AttributeError(f"{self._name} has no function {name}")
        return Function(self._chain, self.w3, name)

    def __getattr__(self, name: str) -> "Function":
        if name.startswith("__"):
            raise AttributeError(name)
        return self[name]

    def __dir__(self) -> Iterator[str]:
        yield from ("address", "abi", "events", "w3")
        yield from (entry["name"] for entry in self.abi if entry["type"] == "function")


class Function:
    """One function of a contract."""

    def __init__(self, chain: "Deploying", w3: "Web3Contract", name: str) -> None:
        self._chain = chain
        self._w3 = w3
        self._name = name

    def __call__(
        self,
        *arguments: Any,
        sender: Account = None,
        value: Amount = 0,
        gas: int | None = None,
        **named: Any,
    ) -> Any:
        """Run it; `value` is in wei, and the first account sends by default. Raises
        Reverted."""
        entry, request = self._request(arguments, named, sender, value)
        if gas is not None:
            request["gas"] = hex(gas)
        if entry.get("stateMutability") in READS:
            output = self._chain.request("eth_call", request, "latest")
        else:
            output = self._chain.send(request, has_answer=bool(entry.get("outputs")))
        return None if output is None else returned(entry.get("outputs", ()), output)

    def call(
        self, *arguments: Any, sender: Account = None, value: Amount = 0, **named: Any
    ) -> Any:
        """What it would return now, without a transaction. Raises Reverted."""
        entry, request = self._request(arguments, named, sender, value)
        output = self._chain.request("eth_call", request, "latest")
        return returned(entry.get("outputs", ()), output)

    def _request(
        self,
        arguments: Sequence[Any],
        named: Mapping[str, Any],
        sender: Account,
        value: Amount,
    ) -> tuple[Mapping[str, Any], dict[str, Any]]:
        """The function that takes these arguments, and what runs it."""
        from web3.utils.abi import get_abi_element_info

        given = [argument(value) for value in arguments]
        names = {name: argument(value) for name, value in named.items()}
        codec = self._w3.w3.codec
        found = get_abi_element_info(
            self._w3.abi, self._name, *given, abi_codec=codec, **names
        )
        data = self._w3.encode_abi(self._name, given, names)
        plain = self._chain.transaction(sender, value)
        return found["abi"], {**plain, "to": self._w3.address, "data": data}


class Events:
    """The events of a contract by name: lists, the newest last."""

    def __init__(self, w3: "Web3Contract", first: int) -> None:
        self._w3 = w3
        self._first = first

    def __getattr__(self, name: str) -> list[Any]:
        names = [entry["name"] for entry in self._w3.abi if entry["type"] == "event"]
        if name not in names:
            raise AttributeError(f"there is no event {name}; known: {', '.join(names)}")
        found = self._w3.events[name].get_logs(from_block=self._first)
        return [log["args"] for log in found]

    __getitem__ = __getattr__


REVERTED = 3
"""The code of JSON-RPC errors that come from a contract."""
KIND = re.compile(r"^\S+:\d+ \((?P<kind>[^)]*)\) ")
"""What Vyper calls the failure of a line."""
REMARK = re.compile(r"(?:#|//)\s*dev:\s*(?P<text>.*)$")


class DevChainError(Exception):
    """The chain answered with an error; `code` and `data` as in JSON-RPC."""

    def __init__(self, error: dict[str, Any]) -> None:
        super().__init__(error["message"])
        self.code = int(error["code"])
        self.data = error.get("data")


class Reverted(DevChainError):
    """A contract refused: `reason` is what it said, and `line` where, if the source is
    known."""

    def __init__(self, error: dict[str, Any], errors: Interface, line: str | None):
        super().__init__(error)
        output = bytes.fromhex(str(self.data or "0x")[2:])
        is_refusal = self.args[0].startswith("execution reverted")
        kind = KIND.match(line or "") if is_refusal else None
        remark = REMARK.search(line or "") if is_refusal else None
        self.line = line
        self.name, self.arguments = errors.error_parts(output) or ("", ())
        """The name and arguments of a custom error."""
        self.reason = revert_reason(output) or errors.error(output) or ""
        if not self.reason and remark:
            self.reason = remark["text"].strip()
        self.kind = kind["kind"] if kind else ""

    def __str__(self) -> str:
        text = str(self.args[0])
        if self.reason and self.reason not in text:
            text = f"{text}: {self.reason}"
        return f"{text}\n    {self.line}" if self.line else text

    def is_for(self, reason: str | re.Pattern[str], arguments: Sequence[Any]) -> bool:
        """Whether it is the expected one: by its reason as a whole, by the name of a
        custom error, or by what the compiler calls it."""
        if isinstance(reason, re.Pattern):
            return bool(reason.search(self.reason))
        known = (self.reason, self.name, self.kind, f"dev: {self.reason}")
        return reason in known and (not arguments or _same(arguments, self.arguments))


def _same(wanted: Sequence[Any], found: Sequence[Any]) -> bool:
    """Addresses are equal however they are spelt."""
    return list(map(_plain, wanted)) == list(map(_plain, found))


def _plain(value: Any) -> Any:
    value = getattr(value, "address", value)
    if isinstance(value, str) and value.startswith("0x"):
        return value.lower()
    return list(map(_plain, value)) if isinstance(value, list | tuple) else value


TOP_CALL = {"tracer": "callTracer", "tracerConfig": {"onlyTopCall": True}}
NOT_MINED = "the deployment waits for a block: mine() first makes one, or use automine"


class Deploying(ABC):
    """What every chain can do with contracts: deploy them by name, and expect that they
    revert."""

    sources: Sources
    """Contracts whose failures have a line."""
    refused_line: str | None = None
    """Where the newest call that failed did so."""

    @abstractmethod
    def request(self, method: str, *params: Any) -> Any:
        """The result of a JSON-RPC method."""

    @property
    @abstractmethod
    def w3(self) -> "Web3":
        """A web3.py client."""

    @abstractmethod
    def line_of(self, transaction: str) -> str | None:
        """Where a transaction in a block failed, if the source is known."""

    @cached_property
    def project(self) -> Project:
        """Where contracts are found: the project that the working directory is in."""
        return Project(project_root(Path.cwd()), self.sources)

    def deploy(
        self,
        name: str,
        *arguments: Any,
        sender: Account = None,
        value: Amount = 0,
        **named: Any,
    ) -> Contract:
        """Deploy a contract of the project, such as "Vault" or "src/Vault.sol:Vault",
        with the arguments of its constructor. Raises Reverted and SourcesError."""
        made = self.project.find(name)
        data = self._creation(made, arguments, named)
        receipt = self._sent({**self.transaction(sender, value), "data": data})
        if receipt is None:
            raise DevChainError({"code": -32000, "message": NOT_MINED})
        first = int(receipt["blockNumber"], 16)
        return Contract(self, address_of(receipt["contractAddress"]), made, first)

    def contract(self, name: str, address: Account) -> Contract:
        """A contract that is there already, by the name of its interface."""
        return Contract(self, address_of(address), self.project.find(name))

    def _creation(
        self, made: Compiled, arguments: Sequence[Any], named: Mapping[str, Any]
    ) -> str:
        """What deploys a contract, once its libraries are there."""
        code = made.creation
        if not code:
            raise SourcesError(
                f"{made.name} is an interface, or abstract: without code"
            )
        for placeholder, library in self.project.libraries_of(made).items():
            at = self.deploy(library.full_name).address
            code = code.replace(placeholder, at[2:].lower())
        factory = self.w3.eth.contract(abi=made.abi, bytecode=f"0x{code}")
        names = {name: argument(value) for name, value in named.items()}
        constructor = factory.constructor(*map(argument, arguments), **names)
        return str(constructor.data_in_transaction)

    # -- transactions

    def transaction(self, sender: Account, value: Amount) -> dict[str, Any]:
        """The beginning of a request for one. Any account may send: the chain acts in
        its name."""
        accounts = self.request("eth_accounts")
        source = accounts[0] if sender is None else address_of(sender).lower()
        if source not in accounts:
            self.request("anvil_impersonateAccount", source)
        return {"from": source, "value": hex(wei_of(value))}

    def send(self, request: Mapping[str, Any], has_answer: bool) -> str | None:
        """Send a transaction; what its function returned, if it is in a block. Raises
        Reverted."""
        receipt = self._sent(request)
        if receipt is None or not has_answer:
            return None
        at = receipt["transactionHash"]
        return str(self.request("debug_traceTransaction", at, TOP_CALL)["output"])

    def _sent(self, request: Mapping[str, Any]) -> Mapping[str, Any] | None:
        """The receipt, once there is one."""
        sent = self.request("eth_sendTransaction", request)
        receipt: Mapping[str, Any] | None
        receipt = self.request("eth_getTransactionReceipt", sent)
        if receipt is not None and receipt["status"] == "0x0":
            raise self._why(sent)
        return receipt

    def _why(self, transaction: str) -> Reverted:
        """Why a transaction in a block failed."""
        trace = self.request("debug_traceTransaction", transaction, TOP_CALL)
        words, data = trace.get("error", "failed"), trace.get("output", "0x")
        return self._reverted(words, data, self.line_of(transaction))

    def _reverted(self, words: str, data: Any, line: str | None = None) -> Reverted:
        error = {"code": REVERTED, "message": words, "data": data}
        return Reverted(error, self.sources.errors, line)

    # -- reverts

    @contextmanager
    def reverts(
        self, reason: str | re.Pattern[str] | None = None, *arguments: Any
    ) -> Iterator["CaughtRevert"]:
        """A block in which a contract has to revert: for this reason, with this custom
        error and, if named, its arguments, or for any reason. Transactions sent with
        web3.py count, too. Raises AssertionError."""
        __tracebackhide__ = True
        height, refusal = int(self.request("eth_blockNumber"), 16), CaughtRevert()
        found: Reverted | None = None
        try:
            yield refusal
        except Reverted as error:
            found = error
        except Exception as error:
            found = self._from_web3(error)
            if found is None:
                raise
        found = found or self._failure_since(height)
        if found is None:
            raise AssertionError("nothing reverted")
        refusal.value = found
        if reason is not None and not found.is_for(reason, arguments):
            wanted = getattr(reason, "pattern", reason)
            named = f" with {arguments}" if arguments else ""
            raise AssertionError(f"expected {wanted!r}{named}, but: {found}") from found

    def _from_web3(self, error: Exception) -> Reverted | None:
        """web3.py has exceptions of its own for what a contract says."""
        known = sys.modules.get("web3.exceptions")
        if known is None or not isinstance(error, known.ContractLogicError):
            return None
        data = error.data if isinstance(error.data, str) else "0x"
        return self._reverted(str(error.message), data, self.refused_line)

    def _failure_since(self, height: int) -> Reverted | None:
        """Why a transaction failed that was mined all the same, as with a gas limit."""
        for number in range(height + 1, int(self.request("eth_blockNumber"), 16) + 1):
            for receipt in self.request("eth_getBlockReceipts", hex(number)):
                if receipt["status"] == "0x0":
                    return self._why(receipt["transactionHash"])
        return None


class CaughtRevert:
    """What `reverts` found, once its block has ended."""

    value: Reverted


def address_of(account: Account) -> str:
    """The address of whatever has one, with its checksum."""
    at = str(getattr(account, "address", account))
    return to_checksum_address(Address(bytes.fromhex(at.removeprefix("0x"))))
