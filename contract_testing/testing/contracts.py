"""Contracts on a dev chain as Python objects, deployed by name.

    vault = chain.deploy("Vault", owner, value=10)
    vault.deposit(value=5)
    assert vault.events.Deposited[-1].amount == 5
    with chain.reverts("too little"):
        vault.deposit(value=1)

Calling a view or pure function runs it without a transaction. Calling any other
function sends a transaction, which automine mines before the call returns. Both return
the function's decoded result. `vault.w3` is the web3.py object for the same contract.
"""

import re
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from chandlery.common.documents import did_you_mean_hint
from chandlery.common.ethereum.reverts import ERROR_STRING_SELECTOR, PANIC_SELECTOR
from chandlery.contract_testing.devchain.hardhat_errors import to_geth_error
from chandlery.contract_testing.devchain.output import ExecutionExplanation
from chandlery.contract_testing.devchain.transact import TRANSACT_METHOD
from chandlery.contract_testing.sources.folders import project_root
from chandlery.contract_testing.sources.inline import compile_source_text
from chandlery.contract_testing.sources.interfaces import (
    SELECTOR_BYTES,
    AbiDecoder,
    AbiEntry,
)
from chandlery.contract_testing.sources.interfaces import Abi as Entries
from chandlery.contract_testing.sources.project import SmartContractProject
from chandlery.contract_testing.sources.registry import ContractRegistry
from chandlery.contract_testing.sources.source_map import CompiledContract, SourcesError
from chandlery.contract_testing.sources.vyper import make_abi_only_contract
from chandlery.contract_testing.sources.vyper_compilation import validate_settings
from chandlery.contract_testing.testing.abi import (
    Account,
    Address,
    ArgumentError,
    HasAddress,
    to_address,
    to_web3_argument,
)
from chandlery.contract_testing.testing.calls import (
    BoundContractCall,
    bind_arguments,
    decode_return_data,
    is_view,
    options_to_transaction_fields,
    to_transaction_object,
)
from chandlery.contract_testing.testing.comparable import (
    AmountComparableInt,
    HexComparableBytes,
    HexString,
)
from chandlery.contract_testing.testing.emitters import (
    KnownContracts,
    LogAbiResolver,
    failing_source_line,
    find_custom_error_decoder,
    is_custom_error,
    is_interface,
    reverting_address,
)
from chandlery.contract_testing.testing.events import Events, Log
from chandlery.contract_testing.testing.internals import (
    BuildInternals,
    ContractInternals,
)
from chandlery.contract_testing.testing.reverts import (
    REVERT_ERROR_CODE,
    CaughtRevert,
    DevChainError,
    Reason,
    Reverted,
    is_execution_failure,
    make_client_side_error,
)
from chandlery.node.primitives import types
from chandlery.node.primitives.keccak import keccak256

if TYPE_CHECKING:
    from web3 import Web3
    from web3.contract import Contract as Web3Contract


TRACER_WITHOUT_SUBCALLS = {
    "tracer": "callTracer",
    "tracerConfig": {"onlyTopCall": True},
}
NOT_MINED_MESSAGE = (
    "the transaction is not in a block yet: call mine() first, or use automine"
)
DEFAULT_CONSTRUCTOR_ABI: Mapping[str, Any] = {"type": "constructor", "inputs": []}
BLUEPRINT_PREAMBLE = "fe7100"
"""The prefix of an ERC-5202 blueprint contract, in hex: an invalid opcode that prevents
calls (fe), a marker byte (71) and the version (00).
"""
LIBRARY_BYTECODE_PREFIX = "73" + "00" * 20
"""The runtime code of a Solidity library begins by pushing its own address."""
CONTRACT_NAME_PATTERN = re.compile(r"\S+|.*\.(?:sol|vyi?|json)(?::\w+)?")
"""Matches a contract's name or path, and so tells it from source text."""
CODE_SIZE_ERROR_PATTERN = re.compile("max (?:init)?code size exceeded")
CODE_SIZE_ADVICE = (
    "; to optimize Vyper for size, run `pytest -o devchain_vyper=optimize=codesize`"
)
MISSING_LINE_NOTE = (
    "the source map does not give the failing line; it is exact only if the source is "
    "compiled without the optimizer and without via-IR"
)
INTERNALS_ATTRIBUTES = ("storage", "immutables", "constants", "internal")


class _InternalsUnavailable(SourcesError, AttributeError):
    """A build lacks what an attribute needs, so that `hasattr` returns False."""


class Contract(HasAddress):
    """A deployed contract, as `deploy` and `contract` return it.

    Each ABI function is an attribute, such as `vault.deposit` (see Function). Use
    `vault["deposit(uint256)"]` to select one overload, or a function whose name is
    `address`, `abi`, `events` or `w3`. An unknown function raises AttributeError.

    `address` is the checksummed address and `abi` the JSON ABI entries. A contract
    compares equal to its address and is accepted wherever an address is.

    `storage` reads and writes the contract's variables by name (see StorageStruct). For
    Vyper, `constants` reads the constants. From Vyper 0.4 on, `immutables` reads the
    immutables, and `internal` has the internal functions. They raise SourcesError if
    the build lacks what they need. A function with one of these four names takes
    precedence; append an underscore, as in `vault.storage_`, to reach the attribute.
    """

    def __init__(
        self,
        chain: ContractApiMixin,
        address: str,
        made: CompiledContract,
        first: int = 0,
    ) -> None:
        """Wrap the contract at `address`.

        `first` is the number of the first block that is searched for its events.
        """
        # Use double underscores, so that these attributes cannot hide a contract
        # function such as `_user_name`.
        self.__chain = chain
        self.__name = made.name
        self.__first = first
        self.__made = made
        self.__found: dict[str, Function] = {}
        self.address = to_address(address)
        self.abi = made.abi

    @cached_property
    def w3(self) -> "Web3Contract":
        """The web3.py contract object for the same address and ABI."""
        return self.__chain.client().eth.contract(address=self.address, abi=self.abi)  # type: ignore[call-overload,no-any-return]

    @cached_property
    def events(self) -> Events:
        """All events that the contract has emitted, as in `vault.events.Deposited`.

        Each lookup queries the chain and returns a list of Event, oldest first.
        """
        make_resolver = partial(
            self.__chain.log_abi_resolver, self.address, self.__made, "latest"
        )
        return Events(self.abi, self.__logs, make_resolver)

    def __logs(self, topics: Sequence[str] | None) -> Sequence[Log]:
        self.__chain.require_contract_deployed(self, "latest")
        request = {"address": self.address, "fromBlock": hex(self.__first)}
        topic_filter = {"topics": [topics]} if topics else {}
        logs: list[Log] = self.__chain.request("eth_getLogs", request | topic_filter)
        return logs

    def __repr__(self) -> str:
        return f"<{self.__name} at {self.address}>"

    def __getitem__(self, name: str) -> Function:
        if not isinstance(name, str):
            raise TypeError(f"a function of {self.__name} is selected by its name")
        if name not in self.__found:
            self.__found[name] = self.__function(name.replace(" ", ""))
        return self.__found[name]

    def __function(self, name: str) -> Function:
        functions = self.__functions()
        same_name = [
            item for item in functions if item["name"] == name.partition("(")[0]
        ]
        overloads = [
            item
            for item in same_name
            if name in (item["name"], AbiEntry.from_json(item).signature)
        ]
        if overloads:
            display_name = f"{self.__name}.{name}"
            return Function(self.__chain, self, display_name, overloads, self.__made)
        signatures = {AbiEntry.from_json(item).signature for item in same_name}
        hint = did_you_mean_hint(
            name, signatures or {item["name"] for item in functions}
        )
        raise AttributeError(f"{self.__name} has no function {name}; {hint}")

    def __getattr__(self, name: str) -> Any:
        if name == "abi" or name.endswith("__") or name.startswith("_Contract__"):
            # Avoid infinite recursion: copy and pickle look up attributes on instances
            # whose __init__ has not run.
            raise AttributeError(name)
        if name.removesuffix("_") in INTERNALS_ATTRIBUTES and not any(
            item["name"] == name for item in self.__functions()
        ):
            try:
                return getattr(self.__internals(), name.removesuffix("_"))()
            except SourcesError as error:
                raise _InternalsUnavailable(str(error)) from None
        return self[name]

    def __internals(self) -> ContractInternals:
        chain = self.__chain
        make_function = partial(_InternalFunction, chain, self, self.__made)
        build = chain._build_internals(self.__made)
        return ContractInternals(chain, self, build, make_function)

    def __dir__(self) -> Iterator[str]:
        yield from ("address", "abi", "events", "w3")
        yield from (item["name"] for item in self.__functions())

    def __functions(self) -> list[Mapping[str, Any]]:
        return [item for item in self.abi if item.get("type", "function") == "function"]


class Function:
    """A contract function with all its overloads.

    Pass arguments by position or by their names in the contract. Three more keywords
    describe the transaction, unless they name a parameter that was not passed by
    position:

    - `sender`: any address, account or contract; by default the first account.
    - `value`: the ether to send, in wei or as a string such as "1.5 ether".
    - `gas`: the gas limit; by default the transaction gets ample gas.

    A result is None, one value, or a Struct of several. Addresses are checksummed
    strings, arrays are lists, and structs are Structs.

    Every way of calling raises ArgumentError if the arguments do not fit, Reverted if
    the contract fails, and DevChainError if there is no code at the address or the
    chain rejects the request.
    """

    def __init__(
        self,
        chain: ContractApiMixin,
        contract: Contract,
        title: str,
        overloads: Entries,
        compiled_contract: CompiledContract,
    ) -> None:
        self._compiled_contract = compiled_contract
        self._chain = chain
        self._contract = contract
        self._display_name = title.partition("(")[0]
        self._overloads = overloads

    def __call__(self, /, *arguments: Any, **kwargs: Any) -> Any:
        """Run the function and return its result.

        A view or pure function is called; any other is sent as a transaction. The
        result is None if that transaction is not mined yet.
        """
        bound = bind_arguments(self._display_name, self._overloads, arguments, kwargs)
        if is_view(bound.item):
            return self._eth_call_and_decode(bound)
        receipt = self._transact(bound)
        has_result = bound.item.get("outputs") and receipt.is_mined
        return receipt.return_value if has_result else None

    def call(self, /, *arguments: Any, **kwargs: Any) -> Any:
        """Simulate the function without a transaction, and return its result."""
        return self._eth_call_and_decode(
            bind_arguments(self._display_name, self._overloads, arguments, kwargs)
        )

    def transact(self, /, *arguments: Any, **kwargs: Any) -> Receipt:
        """Send a transaction, even for a view function, and return its Receipt."""
        return self._transact(
            bind_arguments(self._display_name, self._overloads, arguments, kwargs)
        )

    def calldata(self, /, *arguments: Any, **kwargs: Any) -> bytes:
        """Return the encoded call, such as the initializer's data for a proxy."""
        bound = bind_arguments(self._display_name, self._overloads, arguments, kwargs)
        if bound.options:
            options = ", ".join(bound.options)
            raise ArgumentError(
                f"{self._display_name}: calldata does not include {options}"
            )
        return HexComparableBytes(_calldata(bound))

    def __repr__(self) -> str:
        return f"<function {self._display_name}>"

    def __bool__(self) -> bool:
        self._raise_if_getter_used_as_value()
        return True

    def __eq__(self, other: object) -> bool:
        if other is not None and not isinstance(other, Function):
            self._raise_if_getter_used_as_value()
        return self is other

    __hash__ = object.__hash__

    def _raise_if_getter_used_as_value(self) -> None:
        """Raise TypeError if a getter is used as a value without being called.

        Otherwise `assert vault.paused`, without parentheses, would always pass.
        """
        if any(is_view(item) and not item.get("inputs") for item in self._overloads):
            raise TypeError(
                f"{self._display_name} is a function: "
                f"call it, as {self._display_name}()"
            )

    def _build_transaction_request(self, bound: BoundContractCall) -> dict[str, str]:
        data = _calldata(bound)
        request = options_to_transaction_fields(
            bound.options, self._chain._current_sender
        )
        return request | {"to": self._contract.address, "data": f"0x{data.hex()}"}

    def _eth_call_and_decode(self, bound: BoundContractCall) -> Any:
        """Run the function with eth_call and decode its result.

        A view or pure function runs on the latest block. If the test has moved the
        clock since that block, the function sees the new time. Any other function runs
        on the pending block, as a transaction would.
        """
        chain = self._chain
        request = self._build_transaction_request(bound)
        block = "latest" if is_view(bound.item) else "pending"
        with self._decode_contract_errors():
            output = chain.run_eth_call(request, is_view(bound.item))
        if output == "0x":
            chain.require_contract_deployed(self._contract, block)
        return decode_return_data(bound.item.get("outputs") or (), output)

    def _transact(self, bound: BoundContractCall) -> Receipt:
        request = self._build_transaction_request(bound)
        self._chain.require_contract_deployed(self._contract, "pending")
        with self._decode_contract_errors():
            outputs = bound.item.get("outputs") or ()
            return self._chain.transact_with_contract(
                request, self._compiled_contract, outputs
            )

    @contextmanager
    def _decode_contract_errors(self) -> Iterator[None]:
        """Catch Reverted, and decode an error of this contract with its own ABI.

        The ABI of the code that raised the error takes precedence, unless the user has
        chosen an interface.
        """
        try:
            yield
        except Reverted as error:
            if not error.output.startswith((ERROR_STRING_SELECTOR, PANIC_SELECTOR)):
                error._when_traced(self._decode_own_error)
            raise

    def _decode_own_error(self, error: Reverted) -> None:
        is_emitter = error.emitter is None or error.emitter == self._contract
        prefers_abi = (
            is_interface(self._compiled_contract)
            or not error.is_decoded_with_emitter_abi
        )
        if is_emitter and prefers_abi:
            error.decode_custom_error(AbiDecoder(self._contract.abi))


class _InternalFunction(Function):
    """An internal function, whose wrapper is installed for the length of each call."""

    def __init__(
        self,
        chain: ContractApiMixin,
        contract: Contract,
        compiled: CompiledContract,
        title: str,
        overloads: Entries,
        install_wrapper: Callable[[], AbstractContextManager[None]],
    ) -> None:
        super().__init__(chain, contract, title, overloads, compiled)
        self._install_wrapper = install_wrapper

    def calldata(self, /, *arguments: Any, **kwargs: Any) -> bytes:
        raise ArgumentError(f"{self._display_name} is internal, and has no calldata")

    def _eth_call_and_decode(self, bound: BoundContractCall) -> Any:
        with self._install_wrapper():
            return super()._eth_call_and_decode(bound)

    def _transact(self, bound: BoundContractCall) -> Receipt:
        if not self._chain._call_cheat_method("anvil_getAutomine"):
            raise make_client_side_error(
                f"a transaction to {self._display_name} needs automine"
            )
        with self._install_wrapper():
            return super()._transact(bound)


def _calldata(bound: BoundContractCall) -> bytes:
    return keccak256(bound.signature.encode())[:SELECTOR_BYTES] + bound.arguments


def _abi_only_contract(abi: Entries) -> CompiledContract:
    return make_abi_only_contract("contract", tuple(abi))


def _address_bytes(address: str) -> types.Address:
    return types.Address(bytes.fromhex(address[2:]))


class KnownSuccess(NamedTuple):
    """The outcome of a successful transaction, for which no request is needed."""

    output: str
    format_receipt: Callable[[], Mapping[str, Any]]


class Receipt:
    """A sent transaction and, once it is mined, its outcome.

    `hash` is the transaction hash as a hex string. Every other attribute except
    `is_mined` raises DevChainError until the transaction is mined.
    """

    def __init__(
        self,
        chain: ContractApiMixin,
        digest: str,
        outputs: Entries,
        compiled_contract: CompiledContract,
    ) -> None:
        self._chain = chain
        self._abi_outputs = outputs
        self._compiled_contract = compiled_contract
        self._receipt_json: Mapping[str, Any] | None = None
        self._is_gas_sponsored = chain.is_gas_sponsored(digest)
        self._known_success = chain._known_success(digest)
        self.hash = HexString(digest)

    def __repr__(self) -> str:
        return f"<Receipt {self.hash}>"

    @property
    def is_mined(self) -> bool:
        """Whether the transaction is in a block."""
        if self._known_success:
            return True
        if self._receipt_json is None:
            self._receipt_json = self._chain._call_method(
                "eth_getTransactionReceipt", self.hash
            )
        return self._receipt_json is not None

    @property
    def raw(self) -> Mapping[str, Any]:
        """The result of eth_getTransactionReceipt, with hex strings for numbers."""
        if self._known_success and self._receipt_json is None:
            self._receipt_json = self._known_success.format_receipt()
        if not self.is_mined or self._receipt_json is None:
            raise make_client_side_error(NOT_MINED_MESSAGE)
        return self._receipt_json

    @property
    def status(self) -> int:
        """The status code: 1 for success and 0 for failure."""
        return 1 if self._known_success else int(self.raw["status"], 16)

    @property
    def block_number(self) -> int:
        """The number of the block that contains the transaction."""
        return int(self.raw["blockNumber"], 16)

    @property
    def gas_used(self) -> int:
        """The gas that the transaction used, after refunds."""
        return int(self.raw["gasUsed"], 16)

    @property
    def fee(self) -> int:
        """The fee that the sender paid for gas, in wei."""
        price = 0 if self._is_gas_sponsored else int(self.raw["effectiveGasPrice"], 16)
        return AmountComparableInt(self.gas_used * price)

    @property
    def events(self) -> Events:
        """The transaction's events by name, as in `receipt.events.Transfer[0]`.

        The events of all contracts are included, each decoded by its emitter's ABI.
        Iterating gives all of them in order.
        """

        def make_resolver() -> LogAbiResolver:
            address = self.raw["to"] or self.raw["contractAddress"] or "0x"
            block = {"blockHash": self.raw["blockHash"]}
            return self._chain.log_abi_resolver(address, self._compiled_contract, block)

        logs = lambda _: self.raw["logs"]  # noqa: E731
        return Events(self._compiled_contract.abi, logs, make_resolver, is_receipt=True)

    @cached_property
    def return_value(self) -> Any:
        """The function's decoded result. Raises Reverted if the transaction failed."""
        if self._known_success:
            return decode_return_data(self._abi_outputs, self._known_success.output)
        if not self.status:
            raise self._chain.revert_error_for_transaction(self.hash)
        trace = self._chain._call_method(
            "debug_traceTransaction", self.hash, TRACER_WITHOUT_SUBCALLS
        )
        return decode_return_data(self._abi_outputs, trace.get("output", "0x"))


class ContractApiMixin(ABC):
    """The contract methods that a dev chain and a network of validators share."""

    def __init__(self, sources: ContractRegistry) -> None:
        self.sources = sources
        """The contracts whose failures are shown with a source line."""
        sources.load_fallback_error_decoder = lambda: self.project.error_decoder()
        self.last_receipt: Receipt | None = None
        """The Receipt of the latest deployment or contract transaction, if any."""
        self._explain_last_failure: Callable[[], ExecutionExplanation | None] | None = (
            None
        )
        self._deployed_libraries: dict[str, list[tuple[Address, str]]] = {}
        """Maps a library's creation code to a list of its deployments. Each deployment
        is a pair (address, runtime code).
        """
        self._known_contracts = KnownContracts(sources, lambda: self.project)
        self._internals_by_build_id: dict[int, BuildInternals] = {}
        self._prank_sender: ContextVar[str | None] = ContextVar("prank", default=None)

    @abstractmethod
    def request(self, method: str, *params: Any) -> Any:
        """Call a JSON-RPC method and return its result."""

    def _call_method(self, method: str, *params: Any) -> Any:
        """Like `request`, for parameters that are already plain JSON values."""
        return self.request(method, *params)

    def _call_cheat_method(self, method: str, *params: Any) -> Any:
        """Like `_call_method`, for a method that only a dev chain has."""
        raise make_client_side_error(
            "writing variables and calling internal functions need a dev chain, "
            "because validators have no cheat methods"
        )

    def _build_internals(self, compiled: CompiledContract) -> BuildInternals:
        # Each entry keeps its build alive, so the id cannot be reused.
        return self._internals_by_build_id.setdefault(
            id(compiled), BuildInternals(compiled, self.project)
        )

    def _known_success(self, transaction: str) -> KnownSuccess | None:
        """Return the outcome of the transaction that was just sent, if it is known."""
        return None

    @property
    def last_execution_failure(self) -> ExecutionExplanation | None:
        """The failure reason and source line of the latest failed call, if it was
        traced.
        """
        return self._explain_last_failure() if self._explain_last_failure else None

    @abstractmethod
    def client(self) -> "Web3":
        """Return the web3.py client that a contract's `w3` attribute uses."""

    @property
    @abstractmethod
    def default_sender(self) -> str:
        """The address of the first account, which sends by default."""

    @abstractmethod
    def block_overrides_for_calls(self) -> dict[str, str]:
        """Return the block overrides for an eth_call of a view function.

        If the test has moved the clock since the latest block, the overrides set the
        new time.
        """

    @abstractmethod
    def explain_transaction(self, transaction: str) -> ExecutionExplanation | None:
        """Return a mined transaction's console output and failure reason, or None if it
        cannot be traced.
        """

    @abstractmethod
    def first_failed_tx_hash_after(self, height: int) -> str | None:
        """Return the hash of the first failed transaction above `height`, or None."""

    @cached_property
    def project(self) -> SmartContractProject:
        """The project in which `deploy` looks for contracts. By default, it is the
        project that contains the working directory.
        """
        return SmartContractProject(project_root(Path.cwd()), self.sources)

    @contextmanager
    def prank(self, sender: Account) -> Iterator[None]:
        """Return a context manager in which `sender` is the default sender.

        It applies to the contract calls, deployments and `transact` calls of the
        current thread or task, but not to web3.py. `sender=` still takes precedence.
        Raises ArgumentError for an invalid address.
        """
        previous = self._prank_sender.get()
        self._prank_sender.set(str(to_address(sender)))
        try:
            yield
        finally:
            self._prank_sender.set(previous)

    @property
    def _current_sender(self) -> str:
        return self._prank_sender.get() or self.default_sender

    @property
    def timestamp(self) -> int:
        """The chain's time in Unix seconds, as a view function sees it.

        It is the latest block's timestamp, or the next block's if the test has moved
        the clock since.
        """
        block = self._call_method("eth_getBlockByNumber", "latest", False)
        return int(self.block_overrides_for_calls().get("time", block["timestamp"]), 16)

    def balance(self, account: Account) -> int:
        """Return the balance of an address, account or contract, in wei."""
        wei = self._call_method("eth_getBalance", to_address(account), "latest")
        return AmountComparableInt(wei, 16)

    def code_at(self, account: Account) -> bytes:
        """Return the code at an address, which is empty for an ordinary account."""
        code = self._call_method("eth_getCode", to_address(account), "latest")
        return HexComparableBytes.fromhex(code[2:])

    def first_local_block(self) -> int:
        """Return the number of the first block that is not on an upstream chain."""
        return 0

    def log_abi_resolver(
        self, address: str, compiled: CompiledContract, block: str | Mapping[str, str]
    ) -> LogAbiResolver:
        """Return the ABI lookup for the logs that involve the contract `compiled`."""
        target = _address_bytes(address), compiled
        return LogAbiResolver(
            self._known_contracts,
            self.request,
            target,
            block,
            self.first_local_block(),
        )

    # -- deployment

    def deploy(
        self, name: str | Path | None = None, /, *arguments: Any, **kwargs: Any
    ) -> Contract:
        """Deploy a contract of the project, and return it as a Contract.

        `name` is a contract name such as "Vault", "src/Vault.sol:Vault" or
        "src/Vault.vy", or the path of a JSON artifact. The other arguments go to the
        constructor, with `sender`, `value` and `gas` as in Function. Solidity libraries
        are deployed and linked automatically.

        Raises SourcesError if the contract is missing, ambiguous, outdated or does not
        compile, ArgumentError if the arguments do not fit, and Reverted if the
        constructor fails. Raises DevChainError if the transaction is rejected or
        automine is off.
        """
        if name is None and (name := kwargs.pop("name", None)) is None:
            raise ArgumentError("deploy needs the name of a contract")
        compiled = self.project.find_contract(str(name))
        return self._deploy_compiled(compiled, arguments, kwargs)

    def deploy_source(self, source: str, /, *arguments: Any, **kwargs: Any) -> Contract:
        """Compile and deploy Vyper or Solidity source text, such as a mock.

        The text may be indented, and imports as a file in the project's root would. Of
        several Solidity contracts, the last deployable one is used. The other arguments
        and the errors are as in `deploy`.
        """
        if not isinstance(source, str):
            raise ArgumentError(
                "deploy_source takes source text: pass a file to deploy"
            )
        return self._deploy_compiled(
            self._compile_source_text(source), arguments, kwargs
        )

    def _compile_source_text(self, source: str) -> CompiledContract:
        compiled = compile_source_text(source, self.project)
        self.sources.add_for_tracing([compiled], self.project.root)
        return compiled

    @contextmanager
    def vyper_settings(self, **settings: str | bool) -> Iterator[None]:
        """Return a context manager in which Vyper sources compile with these settings.

            with chain.vyper_settings(optimize="codesize"):
                pool = chain.deploy("Pool")

        The settings are `optimize`, `evm_version`, `experimental_codegen`,
        `enable_decimals` and `debug`. They take precedence over the ini option
        `devchain_vyper` and over foundry.toml, but not over a source's pragmas. Raises
        SourcesError for an unknown setting.
        """
        current = self.project.vyper_settings
        previous = current.copy()
        current |= validate_settings(settings)
        try:
            yield
        finally:
            current.clear()
            current |= previous

    def _deploy_compiled(
        self,
        compiled: CompiledContract,
        arguments: Sequence[Any],
        kwargs: Mapping[str, Any],
    ) -> Contract:
        constructors = [
            item for item in compiled.abi if item.get("type") == "constructor"
        ]
        bound = bind_arguments(
            compiled.name,
            constructors[:1] or [DEFAULT_CONSTRUCTOR_ABI],
            arguments,
            kwargs,
        )
        request = options_to_transaction_fields(bound.options, self._current_sender)
        code = self._linked_creation_code(compiled)
        receipt = self._send_creation_transaction(
            request, code + bound.arguments.hex(), compiled
        )
        address = to_address(receipt.raw["contractAddress"])
        if compiled.runtime_code_hex.startswith(LIBRARY_BYTECODE_PREFIX):
            self._record_library_deployment(code, address)
        return Contract(self, address, compiled, receipt.block_number)

    def deploy_blueprint(
        self, name: str | Path, /, *, sender: Account = None
    ) -> Address:
        """Deploy a contract as an ERC-5202 blueprint, and return its address.

        Vyper's `create_from_blueprint` takes such an address. `name` is a name as in
        `deploy`, or source text as in `deploy_source`. `sender` and the errors are as
        in `deploy`.
        """
        if isinstance(name, Path) or CONTRACT_NAME_PATTERN.fullmatch(name):
            compiled = self.project.find_contract(str(name))
        else:
            compiled = self._compile_source_text(name)
        code = BLUEPRINT_PREAMBLE + self._linked_creation_code(compiled)
        # EVM creation code that deploys the bytes that follow it: PUSH3 size, DUP1,
        # PUSH1 11, RETURNDATASIZE, CODECOPY, RETURNDATASIZE, RETURN.
        loader = f"62{len(code) // 2:06x}80600b3d393df3"
        request = options_to_transaction_fields(
            {"sender": sender}, self._current_sender
        )
        blueprint = make_abi_only_contract(compiled.path, ())
        receipt = self._send_creation_transaction(
            request, loader + code, blueprint, f"a blueprint of {compiled.name}"
        )
        return to_address(receipt.raw["contractAddress"])

    def contract(self, name: str | Path, address: Account) -> Contract:
        """Return a Contract for an existing `address`, such as one on a fork.

        `name` selects the contract or interface that supplies the ABI, as in `deploy`.
        Raises SourcesError if it is not found, and ArgumentError for an invalid
        address.
        """
        compiled = self.project.find_contract(str(name))
        contract = Contract(self, address, compiled)
        # An unreachable upstream node is reported when the contract is used.
        with suppress(DevChainError):
            code = bytes(self.code_at(contract))
            self._known_contracts.record_abi_for_address(
                _address_bytes(contract.address), code, compiled
            )
        return contract

    def _send_creation_transaction(
        self,
        request: Mapping[str, str],
        code: str,
        compiled: CompiledContract,
        title: str = "",
    ) -> Receipt:
        try:
            receipt = self.transact_with_contract(
                {**request, "data": f"0x{code}"}, compiled, ()
            )
            address = receipt.raw["contractAddress"]
        except DevChainError as error:
            message = f"{error.args[0]} (while deploying {title or compiled.name})"
            if CODE_SIZE_ERROR_PATTERN.search(message):
                message += CODE_SIZE_ADVICE
            error.args = (message,)
            raise
        self._known_contracts.record_deployment(
            _address_bytes(address), bytes(self.code_at(address)), compiled
        )
        return receipt

    def _linked_creation_code(self, compiled: CompiledContract) -> str:
        """Return the creation code in hex, linked with its libraries' addresses."""
        code = compiled.creation_code_hex
        if not code:
            raise SourcesError(
                f"{compiled.name} is an interface or abstract, so it has no code to "
                "deploy"
            )
        for placeholder, library in sorted(
            self.project.linked_libraries(compiled).items()
        ):
            code = code.replace(placeholder, self._library_address(library)[2:].lower())
        return code

    def _library_address(self, compiled: CompiledContract) -> Address:
        """Return a Solidity library's address, deploying the library if necessary.

        An earlier deployment is reused unless a revert to a snapshot has removed it.
        """
        code = self._linked_creation_code(compiled)
        for address, runtime in self._deployed_libraries.get(code, ()):
            if self._call_method("eth_getCode", address, "latest") == runtime:
                return address
        receipt = self._send_creation_transaction(
            options_to_transaction_fields({}, self.default_sender), code, compiled
        )
        address = to_address(receipt.raw["contractAddress"])
        self._record_library_deployment(code, address)
        return address

    def _record_library_deployment(self, code: str, address: Address) -> None:
        deployment = address, self._call_method("eth_getCode", address, "latest")
        if deployment not in self._deployed_libraries.setdefault(code, []):
            self._deployed_libraries[code].append(deployment)

    # -- transactions

    def transact(
        self, request: Mapping[str, Any], abi: Entries = (), outputs: Entries = ()
    ) -> Receipt:
        """Send a JSON-RPC transaction object from any address; return its Receipt.

        Its fields take what web3.py takes, and also accounts, contracts and amounts.
        Without a `gas` field, it gets ample gas. `abi` and `outputs` decode the
        receipt's events and return value. Raises Reverted if the contract fails, and
        DevChainError if the chain rejects the transaction.
        """
        fields = to_transaction_object(request, self._current_sender)
        return self.transact_with_contract(fields, _abi_only_contract(abi), outputs)

    def transact_with_contract(
        self, request: Mapping[str, Any], compiled: CompiledContract, outputs: Entries
    ) -> Receipt:
        """Send a JSON-RPC transaction to the contract `compiled`, like `transact`."""
        self.last_receipt = None
        tx_hash = self.send(request)
        receipt = self.last_receipt = Receipt(self, tx_hash, outputs, compiled)
        if receipt.is_mined and not receipt.status:
            raise self.revert_error_for_transaction(tx_hash)
        return receipt

    def send(self, request: Mapping[str, Any]) -> str:
        """Send a JSON-RPC transaction object, and return the transaction's hash."""
        return str(self._call_method(TRANSACT_METHOD, request))

    def is_gas_sponsored(self, transaction: str) -> bool:
        """Return whether the chain paid the fee of the transaction with this hash."""
        return False

    def run_eth_call(self, request: Mapping[str, Any], is_view: bool) -> str:
        """Run a call on the latest or else the pending block; return its output."""
        if is_view:
            overrides = self.block_overrides_for_calls()
            return str(
                self._call_method("eth_call", request, "latest", None, overrides)
            )
        return str(self._call_method("eth_call", request, "pending"))

    def require_contract_deployed(self, contract: Contract, block: str) -> None:
        """Raise DevChainError if there is no code at a contract's address.

        Without this check the mistake would go unnoticed, because in the EVM a call to
        an address without code always succeeds.
        """
        # Check the latest block first, because the pending block is slower to read.
        for block_tag in dict.fromkeys(("latest", block)):
            if self._call_method("eth_getCode", contract.address, block_tag) != "0x":
                return
        raise make_client_side_error(
            f"{contract!r} has no code: the address is wrong, or its deployment was "
            "undone by a revert or at the end of a test"
        )

    # -- failures

    def to_reverted_error(
        self, error: Mapping[str, Any], why: ExecutionExplanation | None
    ) -> Reverted:
        """Build the Reverted exception for a JSON-RPC error from a failed contract."""
        output = bytes.fromhex(str(error.get("data") or "0x")[2:])
        line, hints = (
            (why.failing_source_line, why.hardfork_hints) if why else (None, ())
        )
        if why is None or (failure := why.failed_call) is None:
            return Reverted(error, self.sources.error_decoder_for(output), line, hints)
        emitters = self._known_contracts.possible_reverting_contracts(failure)
        emitter_decoder = None
        decoder = None
        if is_custom_error(failure, (ERROR_STRING_SELECTOR, PANIC_SELECTOR)):
            emitter_decoder = find_custom_error_decoder(emitters, output)
            decoder = emitter_decoder or find_custom_error_decoder(
                self._known_contracts.iter_contracts(), output
            )
        if line is None and emitters:
            line = failing_source_line(failure, emitters[0])
        tree = self._known_contracts.make_call_tree_formatter(failure)
        reverted = Reverted(error, decoder or AbiDecoder(()), line, hints, tree)
        if emitters and emitters[0].path.endswith(".sol"):
            reverted._missing_line_note = MISSING_LINE_NOTE
        address = reverting_address(failure)
        reverted.emitter = to_address(address) if address else None
        reverted.is_decoded_with_emitter_abi = emitter_decoder is not None
        return reverted

    def revert_error_for_transaction(self, transaction: str) -> Reverted:
        """Build the Reverted exception for a mined transaction that failed."""
        trace = self._call_method(
            "debug_traceTransaction", transaction, TRACER_WITHOUT_SUBCALLS
        )
        message = trace.get("error", "failed")
        data = trace.get("output", "0x")
        error = {"code": REVERT_ERROR_CODE, "message": message, "data": data}
        return self.to_reverted_error(error, self.explain_transaction(transaction))

    @contextmanager
    def reverts(
        self, reason: Reason | None = None, *arguments: Any
    ) -> Iterator[CaughtRevert]:
        """Return a context manager that asserts that a contract fails in its block.

            with chain.reverts("TooLittle", 1, 5) as caught:
                vault.deposit(value=1)

        `reason` is the whole revert reason, a custom error's name, a panic code (int)
        or a compiled regular expression. None accepts any failure. `arguments`, if
        given, must equal the custom error's. Transactions sent with web3.py count too.
        After the block, `caught.value` is the Reverted exception.

        Raises AssertionError if nothing fails or the reason differs, and ArgumentError
        if `reason` has another type.
        """
        __tracebackhide__ = True
        _validate_expected_revert(reason, arguments)
        height = int(self._call_method("eth_blockNumber"), 16)
        caught = CaughtRevert()
        revert: Reverted | None = None
        self._explain_last_failure = None
        try:
            yield caught
        except Reverted as error:
            revert = error
        except Exception as error:
            if (failure := _extract_web3_revert_error(error)) is None:
                raise
            revert = self.to_reverted_error(failure, self.last_execution_failure)
        # The `with` body raised no exception, but a transaction may still have failed.
        # A transaction with an explicit gas limit is mined even if it fails. So search
        # the new blocks for a failed transaction.
        if revert is None:
            if (tx_hash := self.first_failed_tx_hash_after(height)) is None:
                raise AssertionError("nothing reverted")
            revert = self.revert_error_for_transaction(tx_hash)
        caught.value = revert
        if reason is None and revert.hints:
            raise AssertionError(
                f"it failed because of the chain's hard fork: {revert}"
            ) from revert
        if reason is not None and not revert.matches(reason, arguments):
            expected = repr(getattr(reason, "pattern", reason))
            expected = f"panic {reason:#04x}" if isinstance(reason, int) else expected
            arguments_note = (
                f" with {tuple(to_web3_argument(arguments))}" if arguments else ""
            )
            raise AssertionError(
                f"expected {expected}{arguments_note}, but: {revert}"
            ) from revert


def _validate_expected_revert(reason: object, arguments: Sequence[Any]) -> None:
    if isinstance(reason, bool) or not isinstance(
        reason, str | int | re.Pattern | None
    ):
        raise ArgumentError(
            "reverts takes a reason, the name of a custom error, a panic code or a "
            f"compiled regular expression, not {reason!r}"
        )
    if arguments and isinstance(reason, int | None):
        raise ArgumentError("reverts takes arguments only after the name of an error")


def _extract_web3_revert_error(error: Exception) -> Mapping[str, Any] | None:
    """Return the JSON-RPC error behind a web3.py exception, if a contract failed."""
    exceptions = sys.modules.get("web3.exceptions")
    if exceptions is not None and isinstance(error, exceptions.ContractLogicError):
        if isinstance(error.data, dict) and {"message", "data"} <= error.data.keys():
            return to_geth_error({"message": error.data["message"], "data": error.data})
        data = error.data if isinstance(error.data, str) else "0x"
        data = data if data.startswith("0x") else "0x"
        return {"code": REVERT_ERROR_CODE, "message": str(error.message), "data": data}
    if exceptions is not None and isinstance(error, exceptions.Web3RPCError):
        rpc_error = to_geth_error((error.rpc_response or {}).get("error") or {})
        return rpc_error if is_execution_failure(rpc_error) else None
    return None
