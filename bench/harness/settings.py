"""Reads what a `ServiceWorkload` declares about its application.

A workload may use a name such as `env` or `worker` for a constant or method of its own.
An attribute that cannot be a declaration therefore leaves the setting at its default.
"""

import ast
import inspect
from collections.abc import Callable
from typing import Any

from chandlery.bench.harness.service import ServiceWorkload, is_duration
from chandlery.common.service_variables import are_valid_variables

CHECK_BY_SERVICE_SETTING: dict[str, tuple[str, Callable[[Any], bool]]] = {
    "name": ("a string", lambda value: isinstance(value, str)),
    "env": ("a dict of variable names and strings", are_valid_variables),
    "prepare": ("a string", lambda value: isinstance(value, str)),
    "prepare_timeout_s": (
        "a positive number",
        lambda value: is_duration(value) and value > 0,
    ),
    "worker": ("a string", lambda value: isinstance(value, str)),
    "write_delay_s": ("a number of seconds", is_duration),
    "keeps_cookies": ("True or False", lambda value: isinstance(value, bool | None)),
}
"""What each setting must be, and the test for that."""
COMMAND_SETTINGS = ("prepare", "worker")


def service_setting(service: type[ServiceWorkload], name: str) -> Any:
    """Return a setting such as `prepare`, or its default if it is not declared."""
    return getattr(ServiceWorkload if _why_ignored(service, name) else service, name)


def ignored_setting_warnings(service: type[ServiceWorkload]) -> list[str]:
    """Return a warning for each ignored constant, which may be a faulty declaration."""
    warnings = []
    for name in CHECK_BY_SERVICE_SETTING:
        value = getattr(service, name)
        is_code = callable(value) or hasattr(value, "__get__")
        if not is_code and (reason := _why_ignored(service, name)):
            warnings.append(
                f"{service.__name__}.{name} is not used as a setting, because {reason}"
            )
    return warnings


def _why_ignored(service: type[ServiceWorkload], name: str) -> str:
    expected, is_valid = CHECK_BY_SERVICE_SETTING[name]
    value = getattr(service, name)
    if not is_valid(value):
        return f"it is not {expected}"
    is_word = name in COMMAND_SETTINGS and len(value.split()) == 1 and "/" not in value
    if is_word and _is_read_by_workload(service, name):
        return "it is a single word that the workload's own code reads"
    return ""


def _is_read_by_workload(service: type[ServiceWorkload], name: str) -> bool:
    """Return whether the file reads a name, as in `f"gunicorn -k {worker}"`."""
    with open(inspect.getfile(service), "rb") as file:
        tree = ast.parse(file.read())
    return any(
        (node.id if isinstance(node, ast.Name) else node.attr) == name
        for node in ast.walk(tree)
        if isinstance(node, ast.Name | ast.Attribute) and isinstance(node.ctx, ast.Load)
    )
