"""Reads what a `ServiceWorkload` declares about its application.

A declaration is used, or refused by name. A method declares nothing, so an operation
may have the name of a setting.
"""

import math
import os
import shlex
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any

from chandlery.bench.harness.invariants import (
    EXPECTED_INVARIANTS_FORMAT,
    are_valid_invariants,
)
from chandlery.common.service_variables import are_valid_variables


def is_duration(value: Any) -> bool:
    """Return whether a workload's attribute is a number of seconds."""
    return type(value) in (int, float) and 0 <= value < math.inf


def _are_paths(value: Any) -> bool:
    return isinstance(value, list | tuple | set | frozenset) and all(
        isinstance(path, str | os.PathLike) and str(path) and "\0" not in str(path)
        for path in value
    )


def _is_command(value: Any) -> bool:
    with suppress(ValueError):
        return isinstance(value, str) and shlex.split(value) is not None
    return False


CHECK_BY_SERVICE_SETTING: dict[str, tuple[str, Callable[[Any], bool]]] = {
    "name": ("a string", lambda value: isinstance(value, str)),
    "env": ("a dict of variables", lambda value: isinstance(value, Mapping)),
    "prepare": ("a string", lambda value: isinstance(value, str)),
    "prepare_timeout_s": (
        "a positive number",
        lambda value: is_duration(value) and value > 0,
    ),
    "worker": ("a string", lambda value: isinstance(value, str)),
    "migrate": ("a command", _is_command),
    "job_timeout_s": ("a number of seconds", is_duration),
    "per_server_tables": ('a list of tables, such as ["heartbeats"]', _are_paths),
    "shared_folders": ('a list of paths, such as ["uploads"]', _are_paths),
    "write_delay_s": ("a number of seconds", is_duration),
    "invariants": (EXPECTED_INVARIANTS_FORMAT, are_valid_invariants),
    "keeps_cookies": ("True or False", lambda value: isinstance(value, bool)),
}
"""What each setting must be, and the test for that."""
COMMAND_SETTINGS = ("prepare", "worker")


@dataclass(frozen=True, slots=True, repr=False)
class Declarations:
    """The settings of a service. One that is not declared is missing from `values`."""

    values: dict[str, Any] = field(default_factory=dict)
    errors: list[str] = field(default_factory=list)
    """Why a declaration is refused."""


def read_declarations(service: type) -> Declarations:
    """Return what a subclass of `ServiceWorkload` declares. No message quotes a value,
    which may be a secret.
    """
    declared = Declarations()

    def refuse(label: str, expected: str) -> None:
        declared.errors.append(f"{service.__name__}.{label} must be {expected}")

    for name, (expected, is_valid) in CHECK_BY_SERVICE_SETTING.items():
        value = getattr(service, name)
        if callable(value) or hasattr(value, "__get__"):
            continue
        if value is None and name != "keeps_cookies":
            continue
        if not is_valid(value):
            refuse(name, expected)
        elif name == "shared_folders":
            declared.values[name] = tuple(map(os.fsdecode, value))
        else:
            declared.values[name] = value
    variables = {}
    for variable, value in declared.values.get("env", {}).items():
        text = _as_text(value)
        if not are_valid_variables({variable: ""}):
            # What follows an equals sign is a value.
            start = "".join(str(variable).partition("=")[:2])
            refuse(f"env[{start!r}]", "named with letters, digits and _")
        elif not are_valid_variables({variable: text}):
            refuse(f"env[{variable!r}]", "a string, a number or a path")
        else:
            variables[variable] = text
    declared.values["env"] = variables
    return declared


def _as_text(value: object) -> object:
    """Convert a number or a path. True has no text that all programs understand."""
    if isinstance(value, os.PathLike):
        return os.fsdecode(value)
    is_number = isinstance(value, int | float | Decimal) and not isinstance(value, bool)
    return str(value) if is_number else value
