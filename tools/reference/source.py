"""Reads docstrings and signatures from the syntax tree of the source code.

Runtime introspection is not enough: Python discards the docstrings of fields and
constants, and different Python versions format signatures differently.
"""

import ast
import inspect
import re
import sys
from functools import cache
from itertools import pairwise
from pathlib import Path
from types import ModuleType
from typing import Any

REPOSITORY_ROOT = Path(__file__).resolve().parents[2]
NO_DESCRIPTION_TEXT = "**No description.**"
"""The text that stands in for a missing description."""

FunctionDefNode = ast.FunctionDef | ast.AsyncFunctionDef


@cache
def module_or_class_statements(owner: type | ModuleType) -> list[ast.stmt]:
    """Return the statements of a module or of a top-level class."""
    if isinstance(owner, ModuleType):
        return ast.parse(inspect.getsource(owner)).body
    module = sys.modules[owner.__module__]
    classes = (
        node
        for node in module_or_class_statements(module)
        if isinstance(node, ast.ClassDef)
    )
    return next(node for node in classes if node.name == owner.__name__).body


def read_docstring(owner: Any) -> str:
    """Return the docstring of a module, class or function, without its indentation."""
    if isinstance(owner, type):
        # Read the source instead of `__doc__`, because `dataclass` generates a
        # `__doc__` for a class that has no docstring.
        return _docstring_from_statement(module_or_class_statements(owner)[0])
    return inspect.cleandoc(owner.__doc__ or NO_DESCRIPTION_TEXT).strip()


def docstrings_by_name(owner: type | ModuleType) -> dict[str, str]:
    """Return the docstring of each name that a module or class defines."""
    docstrings = {}
    for node, next_node in pairwise([*module_or_class_statements(owner), ast.Pass()]):
        match node:
            case ast.Assign([ast.Name(name)]) | ast.AnnAssign(ast.Name(name)):
                docstrings[name] = _docstring_from_statement(next_node)
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                docstrings[node.name] = _docstring_from_statement(node.body[0])
    return docstrings


def _docstring_from_statement(node: ast.stmt) -> str:
    match node:
        case ast.Expr(ast.Constant(str(text))):
            return inspect.cleandoc(text).strip()
    return NO_DESCRIPTION_TEXT


def docstring_summary(text: str) -> str:
    """Return the first paragraph of a docstring."""
    return text.partition("\n\n")[0]


def docstring_after_summary(text: str) -> str:
    """Return a docstring without its first paragraph."""
    return text.partition("\n\n")[2].strip("\n")


def decorator_source_texts(function: FunctionDefNode) -> str:
    """Return a function's decorators as source text."""
    return " ".join(map(ast.unparse, function.decorator_list))


def format_method_signature(function: FunctionDefNode) -> str:
    """Return a method's parameters and result type, or only the type of a property."""
    result = ast.unparse(function.returns) if function.returns else "None"
    if "property" in decorator_source_texts(function):
        return ": " + result.replace("'", "")
    parameters = re.sub(r"^self(, /)?(, )?", "", ast.unparse(function.args))
    parameters = parameters.replace("=", " = ")
    ending = "" if result == "None" else " -> " + result.replace("'", "")
    return f"({parameters}){ending}"
