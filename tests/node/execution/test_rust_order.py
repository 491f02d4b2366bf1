"""Tests that the native executor's modules follow the layering stated in `lib.rs`.

The tests only read the source text, so they need no Rust toolchain.
"""

import re
from collections.abc import Iterator, Mapping
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

SOURCES = Path(__file__).parents[3] / "node/execution/rust/src"
ORDER = re.compile(r"^//! ```text\n(.*?)^//! ```$", re.MULTILINE | re.DOTALL)
"""Matches the list at the top of `lib.rs`, which names lower layers first."""
USED = re.compile(r"\b(crate|super)::([\w:]*)(?:\{([^;]*)\};)?")
INLINE_TESTS = "#[cfg(test)]\nmod tests {"

Modules = Mapping[str, str]
"""Source text by module path, such as `trie::node`."""


def modules_in(folder: Path) -> Modules:
    """Return all modules except the root and the tests, which may use anything."""
    files = [file for file in folder.rglob("*.rs") if file.stem not in {"lib", "tests"}]
    return {path_of(file.relative_to(folder)): file.read_text() for file in files}


def path_of(file: Path) -> str:
    return "::".join(part for part in file.with_suffix("").parts if part != "mod")


def needed_by(module: str, modules: Modules) -> Iterator[str]:
    """Yield the modules that this one uses via `crate::`, `super::` or as children."""
    text = re.sub(r"//.*", "", modules[module]).partition(INLINE_TESTS)[0]
    parent = module.rpartition("::")[0]
    for start, path, group in USED.findall(text):
        base = f"{parent}::{path}" if start == "super" else path
        for name in re.findall(r"\w+", group) or [""]:
            yield from owner_of(f"{base}::{name}", modules)
    for child in modules:
        above, _, name = child.rpartition("::")
        if above == module and re.search(rf"(?<!::)\b{name}::", text):
            yield child


def owner_of(path: str, modules: Modules) -> Iterator[str]:
    """Yield the module that contains the item, or nothing for items of the root."""
    parts = [part for part in path.split("::") if part]
    while parts and "::".join(parts) not in modules:
        parts.pop()
    if parts:
        yield "::".join(parts)


def circle_in(modules: Modules) -> list[str]:
    """Return the modules of a dependency cycle, if there is one."""
    needs = {name: {*needed_by(name, modules)} - {name} for name in modules}
    try:
        TopologicalSorter(needs).prepare()
    except CycleError as error:
        found: list[str] = error.args[1]
        return found
    return []


def out_of_order(order: list[str], modules: Modules) -> list[str]:
    """Return the dependencies on top-level modules that come later in the order."""
    found = []
    for module in modules:
        place = order.index(module.partition("::")[0])
        needed = {name.partition("::")[0] for name in needed_by(module, modules)}
        found += [f"{module}: {name}" for name in needed - {*order[: place + 1]}]
    return found


def test_rust_modules_have_no_dependency_cycles() -> None:
    assert circle_in(modules_in(SOURCES)) == []


def test_rust_module_dependencies_follow_the_documented_order() -> None:
    [stated] = ORDER.findall((SOURCES / "lib.rs").read_text())
    order = re.findall(r"\w+", stated)
    modules = modules_in(SOURCES)
    assert sorted(order) == sorted({name.partition("::")[0] for name in modules})
    assert out_of_order(order, modules) == []


@pytest.mark.parametrize(
    "text",
    [
        "use crate::b::Thing;",
        "use crate::{c, b};",
        "use super::b::{self, Thing};",
        "fn f() { crate::b::g() }",
    ],
)
def test_dependency_check_recognizes_every_rust_import_form(text: str) -> None:
    modules = {"a": text, "b": "use crate::a;", "c": "// crate::a\nuse std::{a, b};"}
    assert {*circle_in(modules)} == {"a", "b"}
    assert out_of_order(["c", "a", "b"], modules) == ["a: b"]


def test_cycle_between_module_and_submodule_is_detected() -> None:
    modules = {"a": "mod b;\nuse b::Thing;", "a::b": "use super::Other;"}
    assert {*circle_in(modules)} == {"a", "a::b"}
    assert circle_in({**modules, "a": "mod b;"}) == []
