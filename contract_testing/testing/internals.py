"""What a test sees inside a contract: its variables, constants and functions.

On an internal function's first use, a copy of the contract with an external wrapper for
that function is compiled and cached. This copy replaces the contract's code for the
length of each call, and keeps its address, storage and immutables. Constants are read
from a copy with getters, so the compiler itself evaluates them.
"""

import ast
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import cached_property, partial
from typing import Any, Literal, NamedTuple, Protocol

from chandlery.common.documents import did_you_mean_hint
from chandlery.contract_testing.devchain.frames import walk_frames
from chandlery.contract_testing.sources.build_details import (
    SolidityDetails,
    VyperDetails,
)
from chandlery.contract_testing.sources.interfaces import (
    SELECTOR_BYTES,
    WORD_BYTES,
    Abi,
)
from chandlery.contract_testing.sources.project import SmartContractProject
from chandlery.contract_testing.sources.solidity_layout import solidity_storage
from chandlery.contract_testing.sources.source_map import CompiledContract, SourcesError
from chandlery.contract_testing.sources.storage_types import StructType
from chandlery.contract_testing.sources.vyper_compilation import (
    GENERATED_CODE_MARK,
    compile_vyper,
    describe_compilation,
)
from chandlery.contract_testing.sources.vyper_declarations import VyperModule
from chandlery.contract_testing.sources.vyper_layout import (
    immutables_in,
    storage_slots,
    vyper_immutables,
    vyper_storage,
)
from chandlery.contract_testing.sources.vyper_wrappers import (
    generate_getters,
    generate_wrappers,
)
from chandlery.contract_testing.testing.abi import Account
from chandlery.contract_testing.testing.calls import decode_return_data
from chandlery.contract_testing.testing.reverts import make_client_side_error
from chandlery.contract_testing.testing.storage import Location, StorageStruct
from chandlery.node.primitives.keccak import keccak256

UNUSED_SELECTOR = "0xffffffff"
GETTERS_ADDRESS = "0x" + "c0" * 20
"""The address at which a call finds the getters of constants."""
_CODE_REPLACEMENT_LOCK = threading.RLock()
"""Keeps one thread from mistaking another's wrapper for the contract's own code."""


class InspectedChain(Protocol):
    """The methods of a chain with which its contracts are inspected."""

    def code_at(self, account: Account) -> bytes: ...

    def require_contract_deployed(self, contract: Any, block: str) -> None: ...

    def _call_method(self, method: str, *params: Any) -> Any: ...

    def _call_cheat_method(self, method: str, *params: Any) -> Any: ...


class Wrapper(NamedTuple):
    """A build of a contract in which generated functions can be called."""

    runtime_code: bytes
    overloads: Abi


class BuildInternals:
    """The variables and internal functions of a build, which its deployments share.

    Each is loaded on first use, and raises SourcesError if it is unavailable.
    """

    def __init__(
        self, compiled: CompiledContract, project: SmartContractProject
    ) -> None:
        self.compiled = compiled
        self._project = project
        self._root = project.contract_registry.project_root_of(compiled) or project.root
        self._wrappers: dict[tuple[str, ...], Wrapper] = {}

    @cached_property
    def _details(self) -> SolidityDetails | VyperDetails:
        if (details := self.compiled.load_build_details()) is None:
            raise SourcesError(
                f"only the ABI of {self.compiled.name} is known: name the contract's "
                "source instead, as in contract(NAME, address)"
            )
        return details

    @cached_property
    def storage(self) -> StructType:
        """The storage variables."""
        if isinstance(self._details, VyperDetails):
            return vyper_storage(self.vyper_layout, self.vyper_module)
        return solidity_storage(self.compiled.name, self._details, self._root)

    @property
    def _vyper_details(self) -> VyperDetails:
        if not isinstance(self._details, VyperDetails):
            raise SourcesError(
                f"immutables, constants and internal functions need Vyper source, "
                f"which {self.compiled.name} lacks: in Solidity, pass a derived "
                "contract that exposes them to deploy_source"
            )
        return self._details

    @property
    def vyper_layout(self) -> Mapping[str, Any]:
        """The output of `vyper -f layout`."""
        if (layout := self._vyper_details.layout) is None:
            raise SourcesError(f"the build of {self.compiled.name} has no layout")
        return layout

    @cached_property
    def vyper_module(self) -> VyperModule:
        """The declarations in the contract's own file."""
        if (source := self._vyper_details.source) is None:
            raise SourcesError(f"the source {self.compiled.path} was not found")
        return VyperModule(source)

    def wrapper(self, aliases: Sequence[str], function: ast.FunctionDef) -> Wrapper:
        """Return the wrapper of a function in the module to which `aliases` lead."""
        key = *aliases, function.name
        if key not in self._wrappers:
            sources = generate_wrappers(self.vyper_module, aliases, function)
            code, entries = self._compile_with(sources)
            overloads = [_with_parameter_names(item, function) for item in entries]
            self._wrappers[key] = Wrapper(code, overloads)
        return self._wrappers[key]

    def getters(self, aliases: Sequence[str]) -> Wrapper:
        """Return the getters of the constants in the module to which `aliases` lead."""
        key = *aliases, ""
        if key not in self._wrappers:
            sources = generate_getters(self.vyper_module, aliases)
            self._wrappers[key] = self._compile_with(sources)
        return self._wrappers[key]

    def _compile_with(self, functions: Mapping[str, str]) -> Wrapper:
        """Compile the contract as it was deployed, with these functions appended."""
        source = self.vyper_module.source
        build = compile_vyper(
            describe_compilation(
                self.compiled.path,
                self._root,
                self._project.may_install_compilers,
                self._vyper_details.settings,
                source.text + GENERATED_CODE_MARK + "".join(functions.values()),
            )
        )
        rebuilt = BuildInternals(build, self._project)
        if rebuilt.vyper_module.source.imports != source.imports:
            raise SourcesError(
                f"a file that {self.compiled.path} imports has changed: deploy it again"
            )
        if storage_slots(rebuilt.vyper_layout) != storage_slots(self.vyper_layout):
            raise SourcesError(
                f"{self.compiled.path} now compiles to another storage layout than the "
                "deployed contract has"
            )
        self._project.contract_registry.add_for_tracing([build], self._root)
        entries = [item for item in build.abi if item.get("name") in functions]
        return Wrapper(bytes.fromhex(build.runtime_code_hex), entries)


def _with_parameter_names(
    item: Mapping[str, Any], function: ast.FunctionDef
) -> dict[str, Any]:
    pairs = zip(item["inputs"], function.args.args, strict=False)
    return {**item, "inputs": [{**entry, "name": node.arg} for entry, node in pairs]}


FunctionFactory = Callable[[str, Abi, Callable[[], AbstractContextManager[None]]], Any]
"""Makes a callable from its name, its overloads and the context in which it runs."""


class ContractInternals:
    """Applies the internals of a build to one deployed contract."""

    def __init__(
        self,
        chain: InspectedChain,
        contract: Account,
        build: BuildInternals,
        make_function: FunctionFactory,
    ) -> None:
        self._chain = chain
        self._contract = contract
        self._address = str(contract.address)
        self._build = build
        self._name = build.compiled.name
        self._make_function = make_function

    def storage(self) -> StorageStruct:
        """Return a view of the storage variables."""
        self._chain.require_contract_deployed(self._contract, "latest")
        kind = self._build.storage
        path = f"{self._name}.storage"
        location = Location(self._read_slot, self._write_slots, path, kind)
        return StorageStruct(location, kind)

    def _read_slot(self, slot: int) -> int:
        word = self._chain._call_method(
            "eth_getStorageAt", self._address, hex(slot), "latest"
        )
        return int(word, 16)

    def _write_slots(self, words: Mapping[int, int]) -> None:
        for slot, word in words.items():
            self._chain._call_cheat_method(
                "anvil_setStorageAt", self._address, hex(slot), f"0x{word:064x}"
            )

    def immutables(self) -> StorageStruct:
        """Return a read-only view of the immutables."""
        kind = vyper_immutables(self._build.vyper_layout, self._build.vyper_module)
        with _CODE_REPLACEMENT_LOCK:
            _, code = self._find_implementation()
        data = immutables_in(code, self._build.vyper_layout)
        path = f"{self._name}.immutables"

        def read_word(index: int) -> int:
            return int.from_bytes(data[index * WORD_BYTES : (index + 1) * WORD_BYTES])

        def refuse_write(_words: Mapping[int, int]) -> None:
            raise AttributeError(f"{path} cannot be changed")

        return StorageStruct(Location(read_word, refuse_write, path, kind), kind)

    def internal(self) -> ModuleMembers:
        """Return the internal functions."""
        module = self._build.vyper_module
        # Only Vyper 0.4 and later have a source map of the creation code.
        if self._build.compiled.source_map.creation_source_map is None:
            raise SourcesError(f"{self._name}.internal needs Vyper 0.4 or later")
        return ModuleMembers(module, (), "internal function", self._internal_function)

    def constants(self) -> ModuleMembers:
        """Return the constants."""
        return ModuleMembers(self._build.vyper_module, (), "constant", self._constant)

    def _constant(self, aliases: Sequence[str], _: VyperModule, name: str) -> Any:
        code, getters = self._build.getters(aliases)
        [getter] = (item for item in getters if item["name"] == f"constant_{name}")
        selector = keccak256(f"{getter['name']}()".encode())[:SELECTOR_BYTES]
        call = {"to": GETTERS_ADDRESS, "data": f"0x{selector.hex()}"}
        overrides = {GETTERS_ADDRESS: {"code": f"0x{code.hex()}"}}
        output = self._chain._call_method("eth_call", call, "latest", overrides)
        return decode_return_data(getter["outputs"], output)

    def _internal_function(
        self, aliases: Sequence[str], module: VyperModule, name: str
    ) -> Any:
        node = module.internal_functions[name]
        wrapper = self._build.wrapper(aliases, node)
        title = ".".join([self._name, "internal", *aliases, node.name])
        install = partial(self._replace_code, wrapper.runtime_code)
        return self._make_function(title, wrapper.overloads, install)

    @contextmanager
    def _replace_code(self, runtime_code: bytes) -> Iterator[None]:
        """Run the contract with other code, but with its own storage and immutables."""
        with _CODE_REPLACEMENT_LOCK:
            address, original = self._find_implementation()
            code = runtime_code + immutables_in(original, self._build.vyper_layout)
            set_code = partial(self._chain._call_cheat_method, "anvil_setCode", address)
            set_code(f"0x{code.hex()}")
            try:
                yield
            finally:
                set_code(f"0x{original.hex()}")

    def _find_implementation(self) -> tuple[str, bytes]:
        """Return the address and the code of the build, also behind a proxy."""
        runtime_code = bytes.fromhex(self._build.compiled.runtime_code_hex)
        for address in self._addresses_of_code():
            code = bytes(self._chain.code_at(address))
            if code.startswith(runtime_code):
                return address, code
        self._chain.require_contract_deployed(self._contract, "latest")
        raise make_client_side_error(
            f"the code at {self._address} is neither this build of {self._name} nor a "
            "proxy for it"
        )

    def _addresses_of_code(self) -> Iterator[str]:
        yield self._address
        call = {"to": self._address, "data": UNUSED_SELECTOR}
        trace = self._chain._call_method(
            "debug_traceCall", call, "latest", {"tracer": "callTracer"}
        )
        for frame in walk_frames(trace):
            if frame["type"] == "DELEGATECALL":
                yield frame["to"]


class ModuleMembers:
    """The internal functions or the constants of a Vyper module and of its imports."""

    def __init__(
        self,
        module: VyperModule,
        aliases: Sequence[str],
        kind: Literal["internal function", "constant"],
        bind: Callable[[Sequence[str], VyperModule, str], Any],
    ) -> None:
        # These names are mangled, so that they cannot hide a function such as `_bind`.
        self.__module = module
        self.__aliases = aliases
        self.__kind = kind
        self.__names = (
            module.constant_types if kind == "constant" else module.internal_functions
        )
        self.__bind = bind

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_ModuleMembers__"):
            raise AttributeError(name)
        module = self.__module
        if name in self.__names:
            return self.__bind(self.__aliases, module, name)
        if name in module.imports:
            imported = module.imported_module(name)
            aliases = *self.__aliases, name
            return ModuleMembers(imported, aliases, self.__kind, self.__bind)
        hint = did_you_mean_hint(name, dir(self)) if dir(self) else "it has none"
        raise AttributeError(
            f"{module.source.path.name} has no {self.__kind} {name}; {hint}"
        )

    def __dir__(self) -> list[str]:
        modules = [
            alias
            for alias, source in self.__module.imports.items()
            if source and source.path.suffix == ".vy"
        ]
        return [*self.__names, *modules]
