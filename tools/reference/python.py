"""Generates the Python API reference. The lists in this module define which names are
public.
"""

import ast
from collections.abc import Iterator
from dataclasses import MISSING, fields
from typing import Any, Self, cast

from chandlery import qbft, testing, workload
from chandlery.bench.harness import definition
from chandlery.contract_testing.devchain.clock import AUTO_CLOCK_MODE
from chandlery.contract_testing.devchain.fork_settings import ForkSettings
from chandlery.contract_testing.devchain.node import DevSettings
from chandlery.contract_testing.testing import plugin
from chandlery.node.cli import main
from tools.reference.markdown import format_table
from tools.reference.source import (
    FunctionDefNode,
    decorator_source_texts,
    docstring_after_summary,
    docstrings_by_name,
    format_method_signature,
    module_or_class_statements,
    read_docstring,
)

PUBLIC_MODULES = (testing, qbft, workload)
DOCUMENTED_CLASSES: tuple[type, ...] = (
    testing.DevChain,
    testing.Contract,
    testing.Function,
    testing.Receipt,
    testing.Events,
    testing.Event,
    testing.Struct,
    testing.StorageStruct,
    testing.StorageArray,
    testing.StorageMapping,
    testing.Address,
    testing.CaughtRevert,
    qbft.QbftNetwork,
    qbft.Validator,
    qbft.QbftSimulation,
    testing.Reverted,
    testing.DevChainError,
    testing.ArgumentError,
    testing.HardforkWarning,
    qbft.NetworkFailed,
    qbft.SimulationFailed,
)
INTERNAL_MEMBER_NAMES = {
    "last_execution_failure",
    "on_test_started",
    "attach_receipts",
    "batch",
    "client",
    "decode_custom_error",
    "default_sender",
    "explain_transaction",
    "first_failed_tx_hash_after",
    "first_local_block",
    "is_decoded_with_emitter_abi",
    "is_in_state",
    "is_gas_sponsored",
    "log_abi_resolver",
    "matches",
    "project",
    "replay_steps",
    "require_contract_deployed",
    "restore_state",
    "run_eth_call",
    "save_state",
    "send",
    "send_sigterm",
    "steps",
    "terminate",
    "title",
    "to_reverted_error",
    "transact_with_contract",
    "revert_error_for_transaction",
    "block_overrides_for_calls",
}
"""Class members that the API reference omits, because only the pytest plugin uses them.
"""
DEVCHAIN_DEFAULTS = {"clock": AUTO_CLOCK_MODE}
"""The defaults in which `DevChain` differs from `DevSettings`."""
INTRODUCTION = """\
This page defines chandlery's public Python API. The [testing guide](../testing.md) has
examples. Any name that the manual does not show is internal. `DevChain` can also be
imported from `chandlery` itself. The [configuration reference](configuration.md) lists
the fields of `RpcConfig` under `[rpc]`, and those of `ConsensusConfig` with the genesis
file."""


def markdown_blocks() -> Iterator[str]:
    """Yield the Markdown blocks of the Python API reference."""
    yield INTRODUCTION
    exports = [
        (f"`{module.__name__}`", ", ".join(f"`{name}`" for name in module.__all__))
        for module in PUBLIC_MODULES
    ]
    yield format_table(("Module", "Names"), exports)
    yield from _pytest_plugin_blocks()
    yield "## Dev chain settings"
    yield "These are the keywords of `DevChain` and of the `devchain` mark."
    settings = [
        *_devchain_setting_table_rows(DevSettings, ""),
        *_devchain_setting_table_rows(ForkSettings, "fork_"),
    ]
    yield format_table(("Keyword", "Default", "Description"), settings)
    yield "## Classes"
    for class_ in DOCUMENTED_CLASSES:
        yield from _render_class_section(class_)
    yield from _workload_api_blocks()
    yield "## Adding a command"
    yield docstring_after_summary(read_docstring(main))


def _workload_api_blocks() -> Iterator[str]:
    yield "## Workloads"
    yield "The [workload guide](../workloads.md) has an example."
    texts = docstrings_by_name(definition)
    names = "read", "write"
    yield format_table(
        ("Decorator", "Description"), ((f"`@{n}`", texts[n]) for n in names)
    )
    for name in workload.__all__:
        if isinstance(class_ := getattr(workload, name), type):
            yield from _render_class_section(class_, workload.__name__)


class _OptionRecorder:
    """Stands in for pytest's parser, plugin manager and configuration, and records the
    options that the plugin adds.
    """

    def __init__(self) -> None:
        self.flags: list[tuple[str, str]] = []
        self.ini_keys: list[tuple[str, str]] = []

    def getgroup(self, name: str) -> Self:
        return self

    get_plugin = getgroup

    def list_name_plugin(self) -> list[object]:
        return []

    def getini(self, name: str) -> None:
        raise ValueError(name)

    def addoption(self, flag: str, help: str, metavar: str = "", **_: object) -> None:
        self.flags.append((f"`{f'{flag} {metavar}'.strip()}`", help))

    def addini(self, name: str, help: str, **_: object) -> None:
        self.ini_keys.append((f"`{name}`", help))


def _pytest_plugin_blocks() -> Iterator[str]:
    yield "## pytest plugin"
    texts = docstrings_by_name(plugin)
    yield format_table(
        ("Fixture", "Description"),
        (
            (f"`{node.name}`", texts[node.name])
            for node in module_or_class_statements(plugin)
            if isinstance(node, FunctionDefNode) and _is_public(node.name)
            if "pytest.fixture" in decorator_source_texts(node)
        ),
    )
    marks = (mark.split(": ", 1) for mark in plugin.PYTEST_MARKER_DEFINITIONS)
    yield format_table(("Mark", "Description"), ((f"`{m}`", text) for m, text in marks))
    recorder = _OptionRecorder()
    plugin.pytest_addoption(cast("Any", recorder), cast("Any", recorder))
    yield format_table(("Command-line option", "Description"), recorder.flags)
    yield format_table(("Ini option", "Description"), recorder.ini_keys)


def _devchain_setting_table_rows(
    class_: type, prefix: str
) -> Iterator[tuple[str, str, str]]:
    texts = docstrings_by_name(class_)
    for field in fields(class_):
        value = DEVCHAIN_DEFAULTS.get(prefix + field.name, field.default)
        default = "" if value is MISSING else f"`{value!r}`"
        yield f"`{prefix}{field.name}`", default, texts[field.name]


def _render_class_section(class_: type, module: str = "") -> Iterator[str]:
    """Yield a class's section, with the public methods that it defines or inherits."""
    name = class_.__name__
    default_module = testing.__name__ if name in testing.__all__ else qbft.__name__
    is_workload = bool(module)
    module = module or default_module
    yield f"### {name}"
    yield f"`{module}.{name}`"
    yield read_docstring(class_)
    members: dict[str, tuple[str, str]] = {}
    for base in reversed(class_.__mro__):
        if not base.__module__.startswith("chandlery."):
            continue
        texts = docstrings_by_name(base)
        for node in module_or_class_statements(base):
            if isinstance(node, FunctionDefNode) and _is_public(node.name):
                if ".setter" in decorator_source_texts(node):
                    continue
                mark = " (`async`)" if isinstance(node, ast.AsyncFunctionDef) else ""
                members[node.name] = (
                    f"`{node.name}{format_method_signature(node)}`{mark}",
                    texts[node.name],
                )
            elif is_workload and isinstance(node, ast.Assign | ast.AnnAssign):
                target = (
                    node.targets[0] if isinstance(node, ast.Assign) else node.target
                )
                if (field := ast.unparse(target)) in texts and _is_public(field):
                    members[field] = f"`{field}`", texts[field]
    if members:
        yield format_table(("Member", "Description"), sorted(members.values()))


def _is_public(name: str) -> bool:
    return not name.startswith("_") and name not in INTERNAL_MEMBER_NAMES
