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
- A function may not catch different exception types under one name, because mypyc gives
  that name the first type, and raises TypeError for the others.

Line numbers are preserved, so tracebacks match the source. This module does no I/O.
"""

import ast
import re

INJECTED_IMPORTS = "import typing; from mypy_extensions import mypyc_attr"
NON_NATIVE_CLASS_DECORATOR = "@mypyc_attr(native_class=False)"
SUBCLASSABLE_DECORATOR = "@mypyc_attr(allow_interpreted_subclasses=True)"
CLASSES_WITH_PYTHON_SUBCLASSES = "BlockAndReceipts", "HeaderRules"
"""The compiled classes that interpreted modules subclass."""
DATACLASS_DECORATOR_REPLACEMENTS = {
    "dataclass(frozen=True, slots=True)": "dataclass(init=False, unsafe_hash=True)",
    "dataclass(slots=True)": "dataclass(init=False)",
}
CONSTANT_ASSIGNMENT_PATTERN = re.compile(r"^(_?[A-Z][A-Z_0-9]+) = (?![\d._]+$)")
CUSTOM_DATACLASS_INIT_MARKERS = "field(", "__post_init__", "InitVar", "KW_ONLY"
PURE_BUILTINS = "len", "max", "min"


def rewrite_for_mypyc(source: str, path: str) -> str:
    """Return the rewritten source text that mypyc should compile.

    Raises ValueError for unsupported code. The rewrite puts extra code on the blank
    lines around classes and after the module docstring, so it also raises ValueError if
    one of those blank lines is missing.
    """
    tree = ast.parse(source)
    rewriter = _MypycSourceRewriter(source)
    rewriter.replace_blank_line(
        _line_number_after_statement(tree.body[0]), INJECTED_IMPORTS
    )
    for item in tree.body:
        if isinstance(item, ast.AsyncFunctionDef):
            rewriter.keep_coroutine_interpreted(item, "")
        elif isinstance(item, ast.ClassDef):
            rewriter.rewrite_class(item)
        elif isinstance(item, ast.Assign):
            rewriter.mark_constant_final(item)
    _check_compilable(ast.parse("\n".join(rewriter.lines_to_compile[1:])))
    interpreted = "\n".join(rewriter.lines_to_interpret[1:])
    exec_line = f"exec(compile({interpreted!r}, {path!r}, 'exec'), globals())"
    return "\n".join([*rewriter.lines_to_compile[1:], exec_line, ""])


class _MypycSourceRewriter:
    """A module split into compiled and interpreted lines, indexed by line number."""

    def __init__(self, source: str) -> None:
        self.lines_to_compile = ["", *source.split("\n")]
        self.lines_to_interpret = [""] * len(self.lines_to_compile)
        self.lines_to_interpret[1] = "from __future__ import annotations"

    def replace_blank_line(self, number: int, text: str) -> None:
        if (
            number >= len(self.lines_to_compile)
            or self.lines_to_compile[number].strip()
        ):
            raise ValueError(f"line {number} is not empty")
        self.lines_to_compile[number] = text

    def mark_constant_final(self, item: ast.Assign) -> None:
        line = self.lines_to_compile[item.lineno]
        self.lines_to_compile[item.lineno] = CONSTANT_ASSIGNMENT_PATTERN.sub(
            r"\1: typing.Final = ", line
        )

    def rewrite_class(self, item: ast.ClassDef) -> None:
        decorator = " ".join(map(ast.unparse, item.decorator_list))
        bases = {ast.unparse(base).partition("[")[0] for base in item.bases}
        if decorator and not decorator.startswith("dataclass"):
            raise ValueError(f"the class {item.name} has another decorator")
        if item.name in CLASSES_WITH_PYTHON_SUBCLASSES:
            self.replace_blank_line(
                item.lineno - 1 - len(item.decorator_list), SUBCLASSABLE_DECORATOR
            )
            # Declare the fields in `__slots__`. Otherwise a dataclass subclass would
            # create its own slots, which would hide the compiled fields.
            slots = tuple(_annotated_fields(item, is_shared=False))
            self.lines_to_compile.append(f"setattr({item.name}, '__slots__', {slots})")
        elif bases:
            if not decorator:
                self.replace_blank_line(item.lineno - 1, NON_NATIVE_CLASS_DECORATOR)
        elif decorator in DATACLASS_DECORATOR_REPLACEMENTS and _is_simple_dataclass(
            item
        ):
            self._generate_init(item, DATACLASS_DECORATOR_REPLACEMENTS[decorator])
        for member in item.body:
            if isinstance(member, ast.AsyncFunctionDef):
                self.lines_to_interpret[item.lineno] = "if True:"
                self.keep_coroutine_interpreted(member, item.name)

    def _generate_init(self, item: ast.ClassDef, decorator: str) -> None:
        fields = _annotated_fields(item, is_shared=False)
        name = item.name
        parameters = ", ".join(["self", *fields.values()])
        body = "; ".join(f"self.{field} = {field}" for field in fields) or "pass"
        self.replace_blank_line(
            _line_number_after_statement(item),
            f"    def __init__({parameters}) -> None: {body}",
        )
        is_generic = bool(item.type_params)
        self.lines_to_compile[item.lineno - 1] = "" if is_generic else f"@{decorator}"
        # For a generic class, apply `dataclass` at run time, because mypyc's own
        # dataclass support fails on such classes.
        if is_generic:
            names = dict.fromkeys(fields)
            self.lines_to_compile.append(f"setattr({name}, '__annotations__', {names})")
            self.lines_to_compile.append(f"{decorator}({name})")
        # mypyc wrongly treats ClassVars as dataclass fields, so remove them.
        for class_var in _annotated_fields(item, is_shared=True):
            self.lines_to_compile.append(
                f"del vars({name})['__dataclass_fields__'][{class_var!r}]"
            )

    def keep_coroutine_interpreted(
        self, item: ast.AsyncFunctionDef, owner: str
    ) -> None:
        name = f"_{owner}_{item.name}"
        parameters = item.args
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
        first = item.lineno
        end = _line_number_after_statement(item)
        self.lines_to_interpret[first:end] = self.lines_to_compile[first:end]
        header = self.lines_to_compile[first].replace(
            f"def {item.name}(", f"def {name}("
        )
        self.lines_to_interpret[first] = header
        parameter_names = [
            param.arg for param in (*parameters.posonlyargs, *parameters.args)
        ]
        parameter_names += [f"{p.arg}={p.arg}" for p in parameters.kwonlyargs]
        return_type = (
            f"typing.Coroutine[typing.Any, typing.Any, {ast.unparse(item.returns)}]"
        )
        self.lines_to_compile[first:end] = [""] * (end - first)
        self.lines_to_compile[first] = (
            f"{' ' * item.col_offset}def {item.name}({ast.unparse(parameters)}) -> "
            f"{return_type}: return globals()[{name!r}]({', '.join(parameter_names)})"
        )


def _check_compilable(compiled: ast.Module) -> None:
    for item in ast.walk(compiled):
        if isinstance(item, ast.Await | ast.AsyncFor | ast.AsyncWith):
            raise ValueError(f"line {item.lineno} awaits in an inner function")
        if isinstance(item, ast.Slice):
            calls = [node for node in ast.walk(item) if isinstance(node, ast.Call)]
            if any(ast.unparse(call.func) not in PURE_BUILTINS for call in calls):
                raise ValueError(f"line {item.lineno} has a call in a slice")
        if isinstance(item, ast.FunctionDef):
            caught = {
                (node.name, ast.unparse(node.type))
                for node in ast.walk(item)
                if isinstance(node, ast.ExceptHandler) and node.name and node.type
            }
            if len(caught) > len(dict(caught)):
                raise ValueError(f"{item.name} catches two types under one name")


def _line_number_after_statement(item: ast.stmt) -> int:
    return (item.end_lineno or item.lineno) + 1


def _is_simple_dataclass(item: ast.ClassDef) -> bool:
    text = ast.unparse(item)
    return not any(word in text for word in CUSTOM_DATACLASS_INIT_MARKERS)


def _annotated_fields(item: ast.ClassDef, is_shared: bool) -> dict[str, str]:
    """Return a class's field declarations by name, or its ClassVars if `is_shared`."""
    return {
        ast.unparse(member.target): ast.unparse(member)
        for member in item.body
        if isinstance(member, ast.AnnAssign)
        and ast.unparse(member.annotation).startswith("ClassVar") == is_shared
    }
