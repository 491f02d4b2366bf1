"""Tests that the source prepared for compilation behaves like the original when
interpreted.
"""

import ast
import dataclasses
import inspect
import traceback
from importlib import import_module
from typing import Any

import pytest

from chandlery.node.compiled.loading import (
    MODULES,
    PACKAGE_DIRECTORY,
    read_build_sources,
)
from chandlery.node.compiled.preparing import (
    CLASSES_WITH_PYTHON_SUBCLASSES,
    rewrite_for_mypyc,
)

SOURCE = '''"""A module."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Box[T]:
    content: T
    count: int = 1


class Teller:
    async def share(
        self, amount: int, /, among: int = 2, *, fee: int = 0
    ) -> int:
        return await divided(amount - fee, among)


async def divided(amount: int, by: int) -> int:
    return amount // by
'''


def module() -> dict[str, Any]:
    names: dict[str, Any] = {"__name__": __name__}
    exec(rewrite_for_mypyc(SOURCE, "teller.py"), names)
    return names


@pytest.mark.parametrize("name", MODULES)
def test_source_rewritten_for_mypyc_contains_no_async_def_or_await(name: str) -> None:
    source = inspect.getsource(import_module(name))
    kinds = {type(item) for item in ast.walk(ast.parse(rewrite_for_mypyc(source, "")))}
    assert not kinds & {ast.AsyncFunctionDef, ast.Await}


async def test_coroutines_rewritten_for_mypyc_keep_their_arguments_and_defaults() -> (
    None
):
    teller = module()["Teller"]()
    sharing = teller.share(10)
    assert inspect.iscoroutine(sharing)
    assert await sharing == 5
    assert await teller.share(10, among=3, fee=4) == 2


async def test_tracebacks_of_code_rewritten_for_mypyc_keep_original_line_numbers() -> (
    None
):
    with pytest.raises(ZeroDivisionError) as raised:
        await module()["Teller"]().share(1, 0)
    frames = [f for f in traceback.extract_tb(raised.tb) if f.filename == "teller.py"]
    assert [SOURCE.splitlines()[f.lineno - 1].strip() for f in frames] == [
        "return await divided(amount - fee, among)",
        "return amount // by",
    ]


@pytest.mark.slow
def test_compiled_classes_with_interpreted_subclasses_are_marked_subclassable() -> None:
    """An interpreted subclass would fail only when it is first instantiated."""
    structs, bases = set(), set()
    testing = (PACKAGE_DIRECTORY / "contract_testing").rglob("*.py")
    sources = read_build_sources() | {str(path): path.read_bytes() for path in testing}
    for name, text in sources.items():
        classes = [c for c in ast.walk(ast.parse(text)) if isinstance(c, ast.ClassDef)]
        for item in classes:
            own = {ast.unparse(base).partition("[")[0] for base in item.bases}
            if f"chandlery.{name[:-3].replace('/', '.')}" not in MODULES:
                bases |= own - {other.name for other in classes}
            elif item.decorator_list or not own:
                structs.add(item.name)
    assert structs & bases == set(CLASSES_WITH_PYTHON_SUBCLASSES)


def test_source_rewrite_marks_tuple_constants_final_but_not_numbers() -> None:
    text = 'KINDS = (1, 2)\nMOST = 1_000\nT = TypeVar("T")'
    assert rewrite_for_mypyc(f'"""A module."""\n\n{text}\n', "").splitlines()[2:5] == [
        "KINDS: typing.Final = (1, 2)",
        *text.splitlines()[1:],
    ]


def test_dataclass_rewritten_for_mypyc_keeps_equality_hash_and_replace() -> None:
    box = module()["Box"]
    assert len({box("wax"), box(content="wax", count=1), box("wax", 2)}) == 2
    assert dataclasses.replace(box("wax"), count=2) == box("wax", 2)


@pytest.mark.parametrize(
    ("text", "why"),
    [
        (
            "def f():\n    async def g():\n        await f()",
            "line 5 awaits in an inner",
        ),
        ("async def f(*many) -> None: ...", "f needs a return type"),
        ("@cache\nasync def f() -> None: ...", "f needs a return type"),
        ("@total_ordering\nclass A: ...", "A has another decorator"),
        ("rest = rest[write(rest) :]", "line 3 has a call in a slice"),
        (
            "def f():\n try: ...\n except A as e: ...\n except B as e: ...",
            "f catches two types under one name",
        ),
        ("x = 1\nclass A(Exception): ...", "line 3 is not empty"),
    ],
)
def test_source_that_would_change_meaning_when_compiled_is_rejected(
    text: str, why: str
) -> None:
    with pytest.raises(ValueError, match=why):
        rewrite_for_mypyc(f'"""A module."""\n\n{text}\n', "")
