"""Rewrites a module's source so that it behaves the same after mypyc compiles it.

- Coroutines stay interpreted, and compiled code calls them. In mypyc 2.4, compiled
  coroutines share one "current exception". After an `await` in a `finally` block, a
  coroutine could therefore lose its own exception or raise another coroutine's.
- Dataclasses always become native (C struct) classes; otherwise `==` would compare
  identities. Simple dataclasses get an explicit `__init__`, because the generated one
  would be interpreted. They are not frozen at run time, since mypy already rejects
  assignments to their fields.
- Upper-case names become `Final`, so that compiled code need not look them up.
  Constants that are plain decimal numbers are exempt, because tests patch them.
- Other classes with a base class (errors, enums, protocols) stay Python classes.
- Slice bounds may not call functions with side effects, because mypyc evaluates some
  bounds twice: `rest[os.write(file, rest) :]` would write twice.

Line numbers are preserved, so tracebacks match the source. This module does no I/O.
"""

import ast
import re

INJECTED_IMPORTS = "import typing; from mypy_extensions import mypyc_attr"
NON_NATIVE_DECORATOR = "@mypyc_attr(native_class=False)"
SUBCLASSABLE_DECORATOR = "@mypyc_attr(allow_interpreted_subclasses=True)"
SUBCLASSED_CLASSES = "BlockAndReceipts", "HeaderRules"
"""The compiled classes that interpreted modules subclass."""
DECORATORS_WITHOUT_AUTO_INIT = {
    "dataclass(frozen=True, slots=True)": "dataclass(init=False, unsafe_hash=True)",
    "dataclass(slots=True)": "dataclass(init=False)",
}
CONSTANT_PATTERN = re.compile(r"^(_?[A-Z][A-Z_0-9]+) = (?![\d._]+$)")
COMPLEX_DATACLASS_MARKERS = "field(", "__post_init__", "InitVar", "KW_ONLY"
PURE_BUILTINS = "len", "max", "min"


def rewrite_for_mypyc(source: str, path: str) -> str:
    """Return the rewritten source text that mypyc should compile.

    Raises ValueError for unsupported code. The rewrite puts extra code on the blank
    lines around classes and after the module docstring, so it also raises ValueError if
    one of those blank lines is missing.
    """
    tree, copy = ast.parse(source), _SplitModule(source)
    copy.set_line(_line_number_after(tree.body[0]), INJECTED_IMPORTS)
    for item in tree.body:
        if isinstance(item, ast.AsyncFunctionDef):
            copy.leave_interpreted(item, "")
        elif isinstance(item, ast.ClassDef):
            copy.prepare_class(item)
        elif isinstance(item, ast.Assign):
            copy.mark_constant_final(item)
    _check_compilable(ast.parse("\n".join(copy.compiled_lines[1:])))
    interpreted = "\n".join(copy.interpreted_lines[1:])
    running = f"exec(compile({interpreted!r}, {path!r}, 'exec'), globals())"
    return "\n".join([*copy.compiled_lines[1:], running, ""])


class _SplitModule:
    """A module split into compiled and interpreted lines, indexed by line number."""

    def __init__(self, source: str) -> None:
        self.compiled_lines = ["", *source.split("\n")]
        self.interpreted_lines = [""] * len(self.compiled_lines)
        self.interpreted_lines[1] = "from __future__ import annotations"

    def set_line(self, number: int, text: str) -> None:
        if number >= len(self.compiled_lines) or self.compiled_lines[number].strip():
            raise ValueError(f"line {number} is not empty")
        self.compiled_lines[number] = text

    def mark_constant_final(self, item: ast.Assign) -> None:
        line = self.compiled_lines[item.lineno]
        self.compiled_lines[item.lineno] = CONSTANT_PATTERN.sub(
            r"\1: typing.Final = ", line
        )

    def prepare_class(self, item: ast.ClassDef) -> None:
        decorator = " ".join(map(ast.unparse, item.decorator_list))
        bases = {ast.unparse(base).partition("[")[0] for base in item.bases}
        if decorator and not decorator.startswith("dataclass"):
            raise ValueError(f"the class {item.name} has another decorator")
        if item.name in SUBCLASSED_CLASSES:
            self.set_line(
                item.lineno - 1 - len(item.decorator_list), SUBCLASSABLE_DECORATOR
            )
            # Declare the fields in `__slots__`. Otherwise a dataclass subclass would
            # create its own slots, which would hide the compiled fields.
            slots = tuple(_annotated_fields(item, is_shared=False))
            self.compiled_lines.append(f"setattr({item.name}, '__slots__', {slots})")
        elif bases - {"Generic"}:
            if not decorator:
                self.set_line(item.lineno - 1, NON_NATIVE_DECORATOR)
        elif decorator in DECORATORS_WITHOUT_AUTO_INIT and _is_simple_dataclass(item):
            self._generate_init(item, DECORATORS_WITHOUT_AUTO_INIT[decorator])
        for part in item.body:
            if isinstance(part, ast.AsyncFunctionDef):
                self.interpreted_lines[item.lineno] = "if True:"
                self.leave_interpreted(part, item.name)

    def _generate_init(self, item: ast.ClassDef, decorator: str) -> None:
        fields, name = _annotated_fields(item, is_shared=False), item.name
        parameters = ", ".join(["self", *fields.values()])
        body = "; ".join(f"self.{field} = {field}" for field in fields) or "pass"
        self.set_line(
            _line_number_after(item), f"    def __init__({parameters}) -> None: {body}"
        )
        self.compiled_lines[item.lineno - 1] = "" if item.bases else f"@{decorator}"
        # For a Generic class, apply `dataclass` at run time, because mypyc's own
        # dataclass support fails on such classes.
        if item.bases:
            names = dict.fromkeys(fields)
            self.compiled_lines.append(f"setattr({name}, '__annotations__', {names})")
            self.compiled_lines.append(f"{decorator}({name})")
        # mypyc wrongly treats ClassVars as dataclass fields, so remove them.
        for shared in _annotated_fields(item, is_shared=True):
            self.compiled_lines.append(
                f"del vars({name})['__dataclass_fields__'][{shared!r}]"
            )

    def leave_interpreted(self, item: ast.AsyncFunctionDef, owner: str) -> None:
        name, parameters = f"_{owner}_{item.name}", item.args
        if (
            item.decorator_list
            or parameters.vararg
            or parameters.kwarg
            or not item.returns
        ):
            raise ValueError(
                f"the coroutine {item.name} needs a return type, and may have no "
                "decorator, *args or **kwargs"
            )
        first, end = item.lineno, _line_number_after(item)
        self.interpreted_lines[first:end] = self.compiled_lines[first:end]
        header = self.compiled_lines[first].replace(f"def {item.name}(", f"def {name}(")
        self.interpreted_lines[first] = header
        parameter_names = [
            each.arg for each in (*parameters.posonlyargs, *parameters.args)
        ]
        parameter_names += [f"{each.arg}={each.arg}" for each in parameters.kwonlyargs]
        kind = f"typing.Coroutine[typing.Any, typing.Any, {ast.unparse(item.returns)}]"
        self.compiled_lines[first:end] = [""] * (end - first)
        self.compiled_lines[first] = (
            f"{' ' * item.col_offset}def {item.name}({ast.unparse(parameters)}) -> "
            f"{kind}: return globals()[{name!r}]({', '.join(parameter_names)})"
        )


def _check_compilable(compiled: ast.Module) -> None:
    for item in ast.walk(compiled):
        if isinstance(item, ast.Await | ast.AsyncFor | ast.AsyncWith):
            raise ValueError(f"line {item.lineno} awaits in an inner function")
        if isinstance(item, ast.Slice):
            calls = [part for part in ast.walk(item) if isinstance(part, ast.Call)]
            if any(ast.unparse(call.func) not in PURE_BUILTINS for call in calls):
                raise ValueError(f"line {item.lineno} has a call in a slice")


def _line_number_after(item: ast.stmt) -> int:
    return (item.end_lineno or item.lineno) + 1


def _is_simple_dataclass(item: ast.ClassDef) -> bool:
    text = ast.unparse(item)
    return not any(word in text for word in COMPLEX_DATACLASS_MARKERS)


def _annotated_fields(item: ast.ClassDef, is_shared: bool) -> dict[str, str]:
    """Return a class's field declarations by name, or its ClassVars if `is_shared`."""
    return {
        ast.unparse(part.target): ast.unparse(part)
        for part in item.body
        if isinstance(part, ast.AnnAssign)
        and ast.unparse(part.annotation).startswith("ClassVar") == is_shared
    }
