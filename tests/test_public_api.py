"""Tests of the public modules.

After changing the public API, run `python -m tests.test_public_api` to record it in
`public_api.txt`. A change that breaks a documented call needs an upgrade step.
"""

import inspect
import re
from enum import EnumType
from pathlib import Path

from tools.reference import python as reference

PINNED = Path(__file__).with_name("public_api.txt")


def parameters_of(function):
    """Return a signature without annotations, whose text varies with the Python."""
    parameters = []
    for parameter in inspect.signature(function).parameters.values():
        default = parameter.default
        if not isinstance(default, int | float | str | tuple | type | None):
            default = ...
        if not parameter.name.startswith("_"):
            parameters.append(
                parameter.replace(annotation=parameter.empty, default=default)
            )
    return str(inspect.Signature(parameters))


def member_lines(cls):
    page = "\n".join(reference._render_class_section(cls, cls.__module__))
    for name in re.findall(r"(?m)^\| `(\w+)", page):
        member = getattr(cls, name, None)
        yield name + (parameters_of(member) if inspect.isfunction(member) else "")


def public_api_lines():
    for module in reference.PUBLIC_MODULES:
        for name in module.__all__:
            value = getattr(module, name)
            path = f"{module.__name__}.{name}"
            if isinstance(value, EnumType):
                yield from (f"{path}.{member}" for member in value.__members__)
                continue
            function = value.__init__ if isinstance(value, type) else value
            yield path + (
                parameters_of(function) if inspect.isfunction(function) else ""
            )
            is_workload = module is reference.workload and isinstance(value, type)
            if is_workload or value in reference.DOCUMENTED_CLASSES:
                yield from (f"{path}.{line}" for line in member_lines(value))


def test_public_names_and_signatures_equal_the_pinned_ones():
    assert [*public_api_lines()] == PINNED.read_text().splitlines()


if __name__ == "__main__":
    PINNED.write_text("".join(f"{line}\n" for line in public_api_lines()))
