"""Generates the Python API reference. The lists in this module define which names are
public.
"""

import ast
import importlib
from collections.abc import Iterator
from dataclasses import MISSING, fields
from typing import Any, Self, cast

from chandlery import testing, workload
from chandlery.bench.harness import definition
from chandlery.node.cli import main
from chandlery.node.devchain.fork_settings import ForkSettings
from chandlery.node.devchain.node import DevSettings
from chandlery.node.testing import (
    abi,
    contracts,
    events,
    network,
    plugin,
    reverts,
    simulated,
)
from tools.reference.markdown import table
from tools.reference.source import (
    Function,
    decorator_source_texts,
    docstring,
    docstring_details,
    docstring_summary,
    docstrings_by_name,
    module_or_class_statements,
    signature,
)

DOCUMENTED_CLASSES: tuple[type, ...] = (
    testing.DevChain,
    testing.Contract,
    contracts.Function,
    testing.Receipt,
    events.Events,
    events.Event,
    abi.Struct,
    testing.Address,
    reverts.CaughtRevert,
    network.QbftNetwork,
    network.Validator,
    simulated.QbftSimulation,
    testing.Reverted,
    testing.DevChainError,
    testing.ArgumentError,
    testing.HardforkWarning,
    network.NetworkFailed,
    simulated.SimulationFailed,
)
INTERNAL_MEMBER_NAMES = {
    *("attach_receipts", "batch", "client", "decode_with", "default_sender"),
    *("explain_transaction", "first_failure_since", "first_local_block", "is_in_state"),
    *("is_sponsored", "log_emitters", "matches", "project", "replay_steps"),
    *("require_code", "restore_state", "run_call", "save_state", "send"),
    *("send_sigterm", "steps", "terminate", "title", "to_reverted_error"),
    *("transact_with", "transaction_failure", "view_overrides"),
}
"""Class members that the API reference omits, because only the pytest plugin uses them.
"""
EXTENSION_POINTS = {
    "chandlery.central_baseline.rungs": ("RUNGS",),
    "chandlery.bench.targets.spec": ("CENTRAL_RUNGS", "TargetSpec"),
    "chandlery.bench.results.descriptor": ("COMPONENTS_BY_TOPOLOGY",),
    "chandlery.bench.targets.launch": ("up_command", "Launcher"),
    "chandlery.bench.workload.fault_kinds": ("KIND_BY_NAME",),
    "chandlery.bench.faults.effects": ("EFFECT_BY_KIND",),
    "chandlery.bench.workload.scenario": ("FAULT_KINDS",),
    "chandlery.bench.faults.injector": ("KINDS", "FaultInjector", "capabilities"),
}
"""The names that the API reference lists as extension points, by module. Developers use
them to add a topology, a benchmark target or a kind of fault.
"""
INTRODUCTION = """\
This page defines chandlery's public Python API. The [testing guide](../testing.md) has
examples. Anything that neither page shows is internal. `DevChain` can also be
imported from `chandlery` itself."""


def blocks() -> Iterator[str]:
    """Yield the Markdown blocks of the Python API reference."""
    yield INTRODUCTION
    yield from _pytest_plugin_blocks()
    yield "## Dev chain settings"
    yield "These are the keywords of `DevChain` and of the `devchain` mark."
    settings = [*_setting_rows(DevSettings, ""), *_setting_rows(ForkSettings, "fork_")]
    yield table(("Keyword", "Default", "Description"), settings)
    yield "## Classes"
    for class_ in DOCUMENTED_CLASSES:
        yield from _class_section(class_)
    yield from _workload_api_blocks()
    yield "## Extension points"
    yield docstring_details(docstring(main))
    yield "To add a topology, a kind of target or a fault, change these in a checkout."
    rows = []
    for path, names in EXTENSION_POINTS.items():
        texts = docstrings_by_name(importlib.import_module(path))
        rows += [(f"`{path}.{name}`", docstring_summary(texts[name])) for name in names]
    yield table(("Name", "Description"), rows)


def _workload_api_blocks() -> Iterator[str]:
    yield "## Workloads"
    yield "The [workload guide](../workloads.md) has an example."
    texts = docstrings_by_name(definition)
    names = "read", "write"
    yield table(("Decorator", "Description"), ((f"`@{n}`", texts[n]) for n in names))
    for name in workload.__all__:
        if isinstance(class_ := getattr(workload, name), type):
            yield from _class_section(class_, workload.__name__)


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
    yield table(
        ("Fixture", "Description"),
        (
            (f"`{node.name}`", texts[node.name])
            for node in module_or_class_statements(plugin)
            if isinstance(node, Function) and _is_public(node.name)
            if "pytest.fixture" in decorator_source_texts(node)
        ),
    )
    marks = (mark.split(": ", 1) for mark in plugin.PYTEST_MARKER_DEFINITIONS)
    yield table(("Mark", "Description"), ((f"`{m}`", text) for m, text in marks))
    recorder = _OptionRecorder()
    plugin.pytest_addoption(cast("Any", recorder), cast("Any", recorder))
    yield table(("Command-line option", "Description"), recorder.flags)
    yield table(("Ini option", "Description"), recorder.ini_keys)


def _setting_rows(record: type, prefix: str) -> Iterator[tuple[str, str, str]]:
    texts = docstrings_by_name(record)
    for field in fields(record):
        default = "" if field.default is MISSING else f"`{field.default!r}`"
        yield f"`{prefix}{field.name}`", default, texts[field.name]


def _class_section(class_: type, module: str = "") -> Iterator[str]:
    """Yield a class's section, with the public methods that it defines or inherits."""
    name = class_.__name__
    usual = testing.__name__ if name in testing.__all__ else class_.__module__
    is_workload, module = bool(module), module or usual
    yield f"### {name}"
    yield f"`{module}.{name}`"
    yield docstring(class_)
    members: dict[str, tuple[str, str]] = {}
    for base in reversed(class_.__mro__):
        if not base.__module__.startswith("chandlery."):
            continue
        texts = docstrings_by_name(base)
        for node in module_or_class_statements(base):
            if isinstance(node, Function) and _is_public(node.name):
                members[node.name] = f"`{node.name}{signature(node)}`", texts[node.name]
            elif is_workload and isinstance(node, ast.Assign | ast.AnnAssign):
                target = (
                    node.targets[0] if isinstance(node, ast.Assign) else node.target
                )
                if (field := ast.unparse(target)) in texts and _is_public(field):
                    members[field] = f"`{field}`", texts[field]
    if members:
        yield table(("Member", "Description"), sorted(members.values()))


def _is_public(name: str) -> bool:
    return not name.startswith("_") and name not in INTERNAL_MEMBER_NAMES
