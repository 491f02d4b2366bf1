"""Contracts of a dev chain as Python objects, deployed by name.

    vault = chain.deploy("Vault", owner, value=10)
    vault.deposit(value=5)
    assert vault.events.Deposited[-1].amount == 5
    with chain.reverts("too little"):
        vault.deposit(value=1)

A function that only reads is called; any other one is a transaction, which is in a
block when the call returns. Both return what the function returned. web3.py's object
for a contract is `vault.w3`.
"""

import re
import sys
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

from chandlery.common.documents import did_you_mean
from chandlery.node.devchain.output import Explained
from chandlery.node.devchain.sources.interfaces import (
    SELECTOR_BYTES,
    AbiEntry,
    Interface,
)
from chandlery.node.devchain.sources.interfaces import Abi as Entries
from chandlery.node.devchain.sources.project import Project, Sources, project_root
from chandlery.node.devchain.sources.source_map import Compiled, SourcesError
from chandlery.node.devchain.transact import TRANSACT
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.testing.abi import (
    ADDRESS,
    UNITS,
    Account,
    Address,
    Amount,
    ArgumentError,
    HasAddress,
    address_of,
    argument,
    wei_of,
)
from chandlery.node.testing.calls import (
    READS,
    Bound,
    bind,
    is_view,
    request_of,
    returned,
)
from chandlery.node.testing.events import Events, Log
from chandlery.node.testing.reverts import (
    KIND,
    REMARK,
    REVERTED,
    CaughtRevert,
    DevChainError,
    Reason,
    Reverted,
    chain_error,
    is_failure,
)

if TYPE_CHECKING:
    from web3 import Web3
    from web3.contract import Contract as Web3Contract

# Includes the names that earlier releases defined in this module.
__all__ = [
    "ADDRESS",
    "KIND",
    "NOT_MINED",
    "READS",
    "REMARK",
    "REVERTED",
    "TOP_CALL",
    "UNITS",
    "Account",
    "Amount",
    "CaughtRevert",
    "Contract",
    "Deploying",
    "DevChainError",
    "Entries",
    "Events",
    "Function",
    "Receipt",
    "Reverted",
    "address_of",
    "argument",
    "returned",
    "wei_of",
]

TOP_CALL = {"tracer": "callTracer", "tracerConfig": {"onlyTopCall": True}}
NOT_MINED = "the transaction is not in a block yet: call mine() first, or use automine"
NO_CONSTRUCTOR: Mapping[str, Any] = {"type": "constructor", "inputs": []}
BLUEPRINT_PREAMBLE = "fe7100"
"""ERC-5202: an invalid opcode, so that nobody can call a blueprint, and version 0."""
LIBRARY_PREFIX = "73" + "00" * 20
"""The runtime code of a Solidity library begins by pushing its own address."""


class Contract(HasAddress):
    """A contract at an address, which it equals. A function whose name is taken here,
    or one of several overloads, is `vault["deposit(uint256)"]`."""

    def __init__(
        self, chain: "Deploying", address: str, made: Compiled, first: int = 0
    ) -> None:
        """`first` is the first block that may have its events."""
        # Private names are mangled, because contracts have functions such as `_name`.
        self.__chain, self.__name, self.__first = chain, made.name, first
        self.address = address_of(address)
        self.abi = made.abi

    @cached_property
    def w3(self) -> "Web3Contract":
        """web3.py's object for this contract."""
        return self.__chain.w3.eth.contract(address=self.address, abi=self.abi)  # type: ignore[call-overload,no-any-return]

    @cached_property
    def events(self) -> Events:
        """The events that it has emitted."""
        return Events(self.abi, self.__logs)

    def __logs(self, topics: Sequence[str] | None) -> Sequence[Log]:
        self.__chain.require_code(self, "latest")
        request = {"address": self.address, "fromBlock": hex(self.__first)}
        only = {"topics": [topics]} if topics else {}
        logs: list[Log] = self.__chain.request("eth_getLogs", request | only)
        return logs

    def __repr__(self) -> str:
        return f"<{self.__name} at {self.address}>"

    def __getitem__(self, name: str) -> "Function":
        if not isinstance(name, str):
            raise TypeError(f"a function of {self.__name} is selected by its name")
        name = name.replace(" ", "")
        functions = self.__functions()
        named = [item for item in functions if item["name"] == name.partition("(")[0]]
        overloads = [
            item
            for item in named
            if name in (item["name"], AbiEntry.of(item).signature)
        ]
        if overloads:
            return Function(self.__chain, self, f"{self.__name}.{name}", overloads)
        known = {AbiEntry.of(item).signature for item in named}
        hint = did_you_mean(name, known or {item["name"] for item in functions})
        raise AttributeError(f"{self.__name} has no function {name}; {hint}")

    def __getattr__(self, name: str) -> "Function":
        if name == "abi" or name.endswith("__") or name.startswith("_Contract__"):
            raise AttributeError(name)  # copy and pickle ask before __init__ has run
        return self[name]

    def __dir__(self) -> Iterator[str]:
        yield from ("address", "abi", "events", "w3")
        yield from (item["name"] for item in self.__functions())

    def __functions(self) -> list[Mapping[str, Any]]:
        return [item for item in self.abi if item.get("type", "function") == "function"]


class Function:
    """A function of a contract, with all its overloads.

    Arguments are positional or named as in the contract. The keywords `sender` (by
    default the first account), `value` and `gas` describe the transaction, unless the
    function has a parameter of that name that is not given by position. All methods
    raise Reverted, DevChainError and ArgumentError.
    """

    def __init__(
        self, chain: "Deploying", contract: Contract, title: str, overloads: Entries
    ) -> None:
        self._chain, self._contract = chain, contract
        self._title, self._overloads = title.partition("(")[0], overloads

    def __call__(self, /, *arguments: Any, **named: Any) -> Any:
        """Call it if it only reads, else send a transaction; returns its result. A
        transaction that is not mined yet returns None."""
        bound = bind(self._title, self._overloads, arguments, named)
        if is_view(bound.item):
            return self._call(bound)
        receipt = self._transact(bound)
        has_result = bound.item.get("outputs") and receipt.is_mined
        return receipt.return_value if has_result else None

    def call(self, /, *arguments: Any, **named: Any) -> Any:
        """What it would return now, without a transaction."""
        return self._call(bind(self._title, self._overloads, arguments, named))

    def transact(self, /, *arguments: Any, **named: Any) -> "Receipt":
        """Send a transaction, also for a function that only reads; returns its
        receipt."""
        return self._transact(bind(self._title, self._overloads, arguments, named))

    def __repr__(self) -> str:
        return f"<function {self._title}>"

    def __bool__(self) -> bool:
        self._refuse_as_value()
        return True

    def __eq__(self, other: object) -> bool:
        if other is not None and not isinstance(other, Function):
            self._refuse_as_value()
        return self is other

    __hash__ = object.__hash__

    def _refuse_as_value(self) -> None:
        """`assert vault.paused`, without the parentheses, would always pass."""
        if any(is_view(item) and not item.get("inputs") for item in self._overloads):
            raise TypeError(f"{self._title} is a function: call it, as {self._title}()")

    def _request(self, bound: Bound) -> dict[str, str]:
        signature = AbiEntry.of(bound.item).signature
        data = keccak256(signature.encode())[:SELECTOR_BYTES] + bound.arguments
        request = request_of(bound.options, self._chain.default_sender)
        return request | {"to": self._contract.address, "data": f"0x{data.hex()}"}

    def _call(self, bound: Bound) -> Any:
        """A view runs in the newest block, at the time that was set since. Any other
        function runs where its transaction would: in the next block."""
        chain, request = self._chain, self._request(bound)
        block = "latest" if is_view(bound.item) else "pending"
        overrides = chain.view_overrides() if is_view(bound.item) else {}
        with self._own_errors():
            output = chain.request("eth_call", request, block, None, overrides)
        if output == "0x":
            chain.require_code(self._contract, block)
        return returned(bound.item.get("outputs") or (), output)

    def _transact(self, bound: Bound) -> "Receipt":
        request = self._request(bound)
        self._chain.require_code(self._contract, "pending")
        with self._own_errors():
            outputs = bound.item.get("outputs") or ()
            return self._chain.transact(request, self._contract.abi, outputs)

    @contextmanager
    def _own_errors(self) -> Iterator[None]:
        """Contracts may give different field names to errors of the same signature."""
        try:
            yield
        except Reverted as error:
            error.decode_with(Interface(self._contract.abi))
            raise


class Receipt:
    """A transaction that was sent. All but `hash` and `is_mined` need it to be in a
    block, and raise DevChainError until it is."""

    def __init__(
        self, chain: "Deploying", digest: str, entries: Entries, outputs: Entries
    ) -> None:
        self._chain, self._entries, self._outputs = chain, entries, outputs
        self._found: Mapping[str, Any] | None = None
        self.hash = digest

    def __repr__(self) -> str:
        return f"<Receipt {self.hash}>"

    @property
    def is_mined(self) -> bool:
        """Whether it is in a block."""
        if self._found is None:
            self._found = self._chain.request("eth_getTransactionReceipt", self.hash)
        return self._found is not None

    @property
    def raw(self) -> Mapping[str, Any]:
        """The receipt as JSON-RPC returns it."""
        if not self.is_mined or self._found is None:
            raise chain_error(NOT_MINED)
        return self._found

    @property
    def status(self) -> int:
        """1 if it succeeded, 0 if it failed."""
        return int(self.raw["status"], 16)

    @property
    def block_number(self) -> int:
        """The height of its block."""
        return int(self.raw["blockNumber"], 16)

    @property
    def gas_used(self) -> int:
        """The gas that it used, after refunds."""
        return int(self.raw["gasUsed"], 16)

    @property
    def fee(self) -> int:
        """What the sender paid for the gas, in wei."""
        return self.gas_used * int(self.raw["effectiveGasPrice"], 16)

    @property
    def events(self) -> Events:
        """Its events, also those that other known contracts emitted."""
        others = (item for made in self._chain.sources.contracts for item in made.abi)
        return Events([*self._entries, *others], lambda _: self.raw["logs"])

    @cached_property
    def return_value(self) -> Any:
        """What its function returned. Raises Reverted if it failed."""
        if not self.status:
            raise self._chain.failure_of(self.hash)
        trace = self._chain.request("debug_traceTransaction", self.hash, TOP_CALL)
        return returned(self._outputs, trace.get("output", "0x"))


class Deploying(ABC):
    """What a chain does with contracts: deploy them by name, send their transactions,
    and expect their failures."""

    def __init__(self, sources: Sources) -> None:
        self.sources = sources
        """The contracts whose failures are shown with a source line."""
        sources.more_errors = lambda: self.project.errors()
        self.last_receipt: Receipt | None = None
        """The newest transaction of `deploy` or of a contract's function."""
        self.last_failure: Explained | None = None
        """The newest call that failed, if it was traced."""
        self._libraries: dict[str, list[tuple[Address, str]]] = {}
        """Creation code -> (address, runtime code) of each deployment of a library."""

    @abstractmethod
    def request(self, method: str, *params: Any) -> Any:
        """The result of a JSON-RPC method."""

    @property
    @abstractmethod
    def w3(self) -> "Web3":
        """A web3.py client."""

    @property
    @abstractmethod
    def default_sender(self) -> str:
        """The address of the first account."""

    @abstractmethod
    def view_overrides(self) -> dict[str, str]:
        """The block overrides with which a view sees the time that was set."""

    @abstractmethod
    def explanation_of(self, transaction: str) -> Explained | None:
        """Why a transaction in a block failed."""

    @abstractmethod
    def failed_since(self, height: int) -> str | None:
        """The hash of the first transaction above a height that failed."""

    @cached_property
    def project(self) -> Project:
        """Where contracts are found: the project that the working directory is in."""
        return Project(project_root(Path.cwd()), self.sources)

    # -- deployment

    def deploy(
        self, name: str | Path | None = None, /, *arguments: Any, **named: Any
    ) -> Contract:
        """Deploy a contract of the project, such as "Vault" or "src/Vault.sol:Vault",
        with the arguments of its constructor and the keywords of `Function`. Raises
        Reverted, ArgumentError and SourcesError."""
        if name is None and (name := named.pop("name", None)) is None:
            raise ArgumentError("deploy needs the name of a contract")
        made = self.project.find(str(name))
        constructors = [item for item in made.abi if item.get("type") == "constructor"]
        bound = bind(made.name, constructors[:1] or [NO_CONSTRUCTOR], arguments, named)
        request = request_of(bound.options, self.default_sender)
        code = self._linked(made)
        receipt = self._create(request, code + bound.arguments.hex(), made.abi)
        address = address_of(receipt.raw["contractAddress"])
        if made.runtime.startswith(LIBRARY_PREFIX):
            self._remember_library(code, address)
        return Contract(self, address, made, receipt.block_number)

    def deploy_blueprint(
        self, name: str | Path, /, *, sender: Account = None
    ) -> Address:
        """Deploy a contract's creation code as an ERC-5202 blueprint, for Vyper's
        `create_from_blueprint`; returns its address."""
        code = BLUEPRINT_PREAMBLE + self._linked(self.project.find(str(name)))
        # PUSH3 size, DUP1, PUSH1 11, RETURNDATASIZE, CODECOPY, RETURNDATASIZE, RETURN
        loader = f"62{len(code) // 2:06x}80600b3d393df3"
        request = request_of({"sender": sender}, self.default_sender)
        return address_of(
            self._create(request, loader + code, ()).raw["contractAddress"]
        )

    def contract(self, name: str | Path, address: Account) -> Contract:
        """A contract that is deployed already, by the name of its code or interface."""
        return Contract(self, address, self.project.find(str(name)))

    def _create(self, request: Mapping[str, str], code: str, abi: Entries) -> Receipt:
        return self.transact({**request, "data": f"0x{code}"}, abi, ())

    def _linked(self, made: Compiled) -> str:
        """The creation code with the addresses of its libraries."""
        code = made.creation
        if not code:
            raise SourcesError(
                f"{made.name} is an interface, or abstract: without code"
            )
        for placeholder, library in sorted(self.project.libraries_of(made).items()):
            code = code.replace(placeholder, self._library(library)[2:].lower())
        return code

    def _library(self, made: Compiled) -> Address:
        """A library's address. It is deployed unless it is still on the chain:
        reverting to a snapshot may have removed it."""
        code = self._linked(made)
        for address, runtime in self._libraries.get(code, ()):
            if self.request("eth_getCode", address, "latest") == runtime:
                return address
        receipt = self._create(request_of({}, self.default_sender), code, made.abi)
        address = address_of(receipt.raw["contractAddress"])
        self._remember_library(code, address)
        return address

    def _remember_library(self, code: str, address: Address) -> None:
        deployment = address, self.request("eth_getCode", address, "latest")
        if deployment not in self._libraries.setdefault(code, []):
            self._libraries[code].append(deployment)

    # -- transactions

    def transact(
        self, request: Mapping[str, str], abi: Entries = (), outputs: Entries = ()
    ) -> Receipt:
        """Send a JSON-RPC transaction from any address, with ample gas unless it names
        some. Raises Reverted and DevChainError."""
        self.last_receipt = None
        sent = self.request(TRANSACT, request)
        receipt = self.last_receipt = Receipt(self, sent, abi, outputs)
        if receipt.is_mined and not receipt.status:
            raise self.failure_of(sent)
        return receipt

    def require_code(self, contract: Contract, block: str) -> None:
        """Raise DevChainError if there is no code at a contract's address. The EVM lets
        every call to such an address succeed."""
        for at in dict.fromkeys(("latest", block)):  # the pending block takes longer
            if self.request("eth_getCode", contract.address, at) != "0x":
                return
        raise chain_error(
            f"{contract!r} has no code: the address is wrong, or its deployment was "
            "undone by a revert or at the end of a test"
        )

    # -- failures

    def reverted(self, error: Mapping[str, Any], why: Explained | None) -> Reverted:
        """The exception for the JSON-RPC error of a contract that failed."""
        output = bytes.fromhex(str(error.get("data") or "0x")[2:])
        line, hints = (why.line, why.hints) if why else (None, ())
        return Reverted(error, self.sources.errors_for(output), line, hints)

    def failure_of(self, transaction: str) -> Reverted:
        """The exception for a transaction that failed in a block."""
        trace = self.request("debug_traceTransaction", transaction, TOP_CALL)
        message, data = trace.get("error", "failed"), trace.get("output", "0x")
        error = {"code": REVERTED, "message": message, "data": data}
        return self.reverted(error, self.explanation_of(transaction))

    @contextmanager
    def reverts(
        self, reason: Reason | None = None, *arguments: Any
    ) -> Iterator[CaughtRevert]:
        """A block in which a contract has to fail: for this reason, with this custom
        error and, if given, its arguments, with this panic code, or for any reason.
        Transactions sent with web3.py count too. Raises AssertionError."""
        __tracebackhide__ = True
        _check_expectation(reason, arguments)
        height, caught = int(self.request("eth_blockNumber"), 16), CaughtRevert()
        found: Reverted | None = None
        self.last_failure = None
        try:
            yield caught
        except Reverted as error:
            found = error
        except Exception as error:
            if (failure := _web3_failure(error)) is None:
                raise
            found = self.reverted(failure, self.last_failure)
        if found is None:  # with a gas limit, a failing transaction is mined
            if (failed := self.failed_since(height)) is None:
                raise AssertionError("nothing reverted")
            found = self.failure_of(failed)
        caught.value = found
        if reason is None and found.hints:
            raise AssertionError(f"it failed for the hard fork: {found}") from found
        if reason is not None and not found.is_for(reason, arguments):
            wanted = repr(getattr(reason, "pattern", reason))
            wanted = f"panic {reason:#04x}" if isinstance(reason, int) else wanted
            named = f" with {tuple(argument(arguments))}" if arguments else ""
            raise AssertionError(f"expected {wanted}{named}, but: {found}") from found


def _check_expectation(reason: object, arguments: Sequence[Any]) -> None:
    if isinstance(reason, bool) or not isinstance(
        reason, str | int | re.Pattern | None
    ):
        raise ArgumentError(
            "reverts takes a reason, the name of a custom error, a panic code or a "
            f"compiled regular expression, not {reason!r}"
        )
    if arguments and isinstance(reason, int | None):
        raise ArgumentError("reverts takes arguments only after the name of an error")


def _web3_failure(error: Exception) -> Mapping[str, Any] | None:
    """The JSON-RPC error behind an exception of web3.py, if a contract failed."""
    known = sys.modules.get("web3.exceptions")
    if known is not None and isinstance(error, known.ContractLogicError):
        data = error.data if isinstance(error.data, str) else "0x"
        data = data if data.startswith("0x") else "0x"
        return {"code": REVERTED, "message": str(error.message), "data": data}
    if known is not None and isinstance(error, known.Web3RPCError):
        found: Mapping[str, Any] = (error.rpc_response or {}).get("error") or {}
        return found if is_failure(found) else None
    return None
