"""Reads the declarations of a Vyper module: its types, variables and function headers.

The compiler's layout names a struct without listing its members, and its ABI omits
internal functions. Declarations are Python syntax, so Python's parser reads them.
"""

import ast
import contextlib
import io
import operator
import re
import tokenize
from collections.abc import Callable, Iterator
from typing import Any

from chandlery.contract_testing.sources.build_details import VyperSource
from chandlery.contract_testing.sources.source_map import SourcesError

TYPE_KEYWORDS = ("struct", "flag", "enum", "interface")
VARIABLE_MODIFIERS = ("public", "constant", "immutable", "transient", "reentrant")
BUILTIN_TYPE_PATTERN = re.compile(r"(?:u?int|bytes)\d+|address|bool|decimal")
INTEGER_OPERATORS: dict[type[ast.operator], Callable[[int, int], Any]] = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.Div: operator.floordiv,
    ast.FloorDiv: operator.floordiv,
    ast.Mod: operator.mod,
    ast.Pow: operator.pow,
    ast.LShift: operator.lshift,
    ast.RShift: operator.rshift,
}


class VyperModule:
    """The top-level declarations of a source that is known to compile."""

    def __init__(self, source: VyperSource) -> None:
        self.source = source
        self.variables: dict[str, ast.expr] = {}
        self.structs: dict[str, dict[str, ast.expr]] = {}
        self.keywords_by_type: dict[str, str] = {}
        self.internal_functions: dict[str, ast.FunctionDef] = {}
        self.imports: dict[str, VyperSource | None] = {}
        """The imported files by alias. A built-in interface has no file."""
        self.constant_types: dict[str, ast.expr] = {}
        self._constants: dict[str, ast.expr] = {}
        self._modules: dict[str, VyperModule] = {}
        self._read_declarations()

    def _read_declarations(self) -> None:
        members: dict[str, ast.expr] | None = None
        decorators: list[str] = []
        for is_indented, words in _logical_lines(self.source.text):
            line = " ".join(words)
            if is_indented:
                if members is not None and words[1:2] == [":"]:
                    members[words[0]] = ast.parse(" ".join(words[2:]), mode="eval").body
                continue
            members = None
            if words[0] in TYPE_KEYWORDS and words[1] != ":":
                self.keywords_by_type[words[1]] = words[0]
                if words[0] == "struct":
                    members = self.structs[words[1]] = {}
            elif words[0] == "@":
                decorators.append(line)
            elif words[0] == "def":
                if {"@ external", "@ deploy"}.isdisjoint(decorators):
                    body = " pass" if words[-1] == ":" else ""
                    self._declare("\n".join([*decorators, line + body]))
                decorators = []
            else:
                self._declare(line)

    def _declare(self, text: str) -> None:
        # Events and other declarations that are not Python syntax are not needed.
        with contextlib.suppress(SyntaxError):
            match ast.parse(text).body[0]:
                case ast.FunctionDef() as function:
                    self.internal_functions[function.name] = function
                case ast.AnnAssign(ast.Name(name), annotation, ast.expr() as value):
                    self.constant_types[name] = _without_modifiers(annotation)
                    self._constants[name] = value
                case ast.AnnAssign(ast.Name(name), annotation):
                    self.variables[name] = _without_modifiers(annotation)
                case ast.Import(aliases):
                    self._declare_imports(0, "", aliases)
                case ast.ImportFrom(package, aliases, dots):
                    self._declare_imports(dots, package or "", aliases)

    def _declare_imports(self, dots: int, package: str, names: list[ast.alias]) -> None:
        for alias in names:
            key = dots, f"{package}.{alias.name}".lstrip(".")
            self.imports[alias.asname or alias.name] = self.source.imports.get(key)

    def imported_module(self, alias: str) -> VyperModule:
        """Return the module that is imported as `alias`. Raises SourcesError."""
        if alias not in self._modules:
            if (source := self.imports.get(alias)) is None:
                raise SourcesError(f"the source of the module {alias} was not found")
            self._modules[alias] = VyperModule(source)
        return self._modules[alias]

    def resolve(self, reference: ast.expr) -> tuple[VyperModule, str]:
        """Return the module and the name to which `name` or `module.name` refers."""
        *aliases, name = ast.unparse(reference).split(".")
        module = self
        for alias in aliases:
            module = module.imported_module(alias)
        return module, name

    def evaluate_length(self, expression: ast.expr) -> int:
        """Return the value of the length in a type. Raises SourcesError."""
        match expression:
            case ast.Constant(int(value)):
                return value
            case ast.Name() | ast.Attribute():
                module, name = self.resolve(expression)
                if name in module._constants:
                    return module.evaluate_length(module._constants[name])
            case ast.BinOp(left, sign, right) if type(sign) in INTEGER_OPERATORS:
                operands = self.evaluate_length(left), self.evaluate_length(right)
                return int(INTEGER_OPERATORS[type(sign)](*operands))
            case ast.Call(ast.Name("min"), arguments):
                return min(map(self.evaluate_length, arguments))
            case ast.Call(ast.Name("max"), arguments):
                return max(map(self.evaluate_length, arguments))
            case ast.Call(ast.Name("max_value"), [ast.Name(kind)]):
                unsigned, _, bits = kind.partition("int")
                return (1 << (int(bits) if unsigned else int(bits) - 1)) - 1
        raise SourcesError(
            f"the length {ast.unparse(expression)} in {self.source.path.name} is not "
            "plain integer arithmetic"
        )


def _without_modifiers(annotation: ast.expr) -> ast.expr:
    match annotation:
        case ast.Call(ast.Name(modifier), [inner]) if modifier in VARIABLE_MODIFIERS:
            return _without_modifiers(inner)
    return annotation


def _logical_lines(text: str) -> Iterator[tuple[bool, list[str]]]:
    """Yield whether each statement is indented, and its tokens without comments."""
    tokens: list[tokenize.TokenInfo] = []
    for token in tokenize.generate_tokens(io.StringIO(text).readline):
        if token.type == tokenize.NEWLINE and tokens:
            yield tokens[0].start[1] > 0, [each.string for each in tokens]
            tokens = []
        elif token.type != tokenize.COMMENT and token.string.strip():
            tokens.append(token)
