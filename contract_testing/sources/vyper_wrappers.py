"""Generates external functions for the internal functions and constants of a contract.

The wrappers are appended to the contract's source. The ordinary compiler then builds a
contract with the same variables, external functions and line numbers.
"""

import ast
import re
from collections.abc import Sequence
from functools import reduce

from chandlery.contract_testing.sources.vyper_declarations import (
    BUILTIN_TYPE_PATTERN,
    VyperModule,
)

NONREENTRANCY_PRAGMA_PATTERN = re.compile(r"^#\s*pragma\s+nonreentrancy\s+on\b", re.M)
WRAPPER_DECORATORS = {"pure": "@view", "view": "@view", "payable": "@payable"}
"""Maps the decorator of an internal function to that of its wrapper."""


def generate_wrappers(
    contract: VyperModule, aliases: Sequence[str], function: ast.FunctionDef
) -> dict[str, str]:
    """Return the source of each wrapper by name: one for each number of arguments.

    `aliases` lead from the contract to the module that defines `function`.
    """
    prefix = "".join(f"{alias}." for alias in aliases)
    decorators = ["@external"]
    for decorator in map(ast.unparse, function.decorator_list):
        if decorator in WRAPPER_DECORATORS:
            decorators.append(WRAPPER_DECORATORS[decorator])
    # Otherwise the wrapper would take a lock that the function itself does not take.
    if NONREENTRANCY_PRAGMA_PATTERN.search(contract.source.text):
        decorators.append("@reentrant")
    module = reduce(VyperModule.imported_module, aliases, contract)
    # The function's own parameter names may mean something else in the contract.
    names = [f"{parameter.arg}__" for parameter in function.args.args]
    parameters = [
        f"{name}: {_qualified_type(parameter.annotation, module, prefix)}"
        for name, parameter in zip(names, function.args.args, strict=True)
        if parameter.annotation
    ]
    call = f"{prefix or 'self.'}{function.name}"
    result = ""
    if function.returns:
        call = f"return {call}"
        result = f" -> {_qualified_type(function.returns, module, prefix)}"
    wrappers = {}
    for count in range(len(names) - len(function.args.defaults), len(names) + 1):
        name = "_".join(["internal", *aliases, function.name, str(count)])
        header = f"def {name}({', '.join(parameters[:count])}){result}:"
        body = f"    {call}({', '.join(names[:count])})"
        wrappers[name] = "\n".join(["", *decorators, header, body, ""])
    return wrappers


def generate_getters(contract: VyperModule, aliases: Sequence[str]) -> dict[str, str]:
    """Return the source of a getter for each constant of a module, by getter name.

    `aliases` lead from the contract to that module.
    """
    prefix = "".join(f"{alias}." for alias in aliases)
    module = reduce(VyperModule.imported_module, aliases, contract)
    getters = {}
    for name, annotation in module.constant_types.items():
        header = (
            f"def constant_{name}() -> {_qualified_type(annotation, module, prefix)}:"
        )
        lines = ["", "@external", "@view", header, f"    return {prefix}{name}", ""]
        getters[f"constant_{name}"] = "\n".join(lines)
    return getters


def _qualified_type(annotation: ast.expr, module: VyperModule, prefix: str) -> str:
    """Return a module's type as the contract that imports the module must write it."""
    if not prefix:
        return ast.unparse(annotation)

    def qualify(inner: ast.expr) -> str:
        return _qualified_type(inner, module, prefix)

    match annotation:
        case ast.Tuple(items):
            return f"({', '.join(map(qualify, items))},)"
        case ast.Subscript(ast.Name("DynArray"), ast.Tuple([item, length])):
            return f"DynArray[{qualify(item)}, {module.evaluate_length(length)}]"
        case ast.Subscript(item, length):
            return f"{qualify(item)}[{module.evaluate_length(length)}]"
    name = ast.unparse(annotation)
    is_builtin = name in ("String", "Bytes") or BUILTIN_TYPE_PATTERN.fullmatch(name)
    return name if is_builtin else prefix + name
