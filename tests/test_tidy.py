"""Checks of the project's structural rules: import direction and purity.

ARCHITECTURE.md gives the reasons for the rules. `pytest tests/test_tidy.py -k FOLDER`
checks one folder.
"""

import ast
import re
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.conftest import SHARING
from tests.tiers import SLOW, SYSTEM

pytestmark = pytest.mark.lint

ROOT = Path(__file__).resolve().parent.parent
PACKAGES = (
    "node",
    "contract_testing",
    "shop_contract",
    "central_baseline",
    "bench",
    "chandlery_common",
)

# A module may import from its own subpackage and from those with a lower layer number.
NODE_ROOMS = {
    "primitives": 0,
    "compiled": 0,
    "damage": 0,
    "chain": 1,
    "consensus": 2,
    "execution": 2,
    "txpool": 2,
    "gossip": 2,
    "config": 2,
    "metrics": 2,
    "driver": 3,
    "storage": 4,
    "transport": 4,
    "rpc": 4,
    "upstream": 4,
    "repair": 5,
    "app": 6,
    "networks": 7,
    "simulation": 7,
    "gateway": 7,
    "cli": 8,
    "__main__": 9,
}
CONTRACT_TESTING_ROOMS = {"sources": 0, "devchain": 1, "testing": 2, "cli": 3}
# The benchmark is a pipeline in which data flows from lower to higher layers.
BENCH_ROOMS = {
    "errors": 0,
    "progress": 0,
    "machine": 1,
    "workload": 1,
    "cli": 2,
    "results": 2,
    "clients": 3,
    "analysis": 4,
    "harness": 4,
    "capacity": 5,
    "shop": 5,
    "report": 5,
    "load": 6,
    "faults": 6,
    "live": 7,
    "targets": 7,
    "cluster": 8,
    "running": 9,
    "check": 10,
    "commands": 11,
    "teaching": 12,
    "__main__": 13,
}
SHOP_ROOMS = {
    "rules": 0,
    "artifact": 1,
    "jsonrpc": 0,
    "storefront": 0,
    "keys": 1,
    "build": 1,
    "deploy": 2,
    "page": 2,
    "receipt": 2,
    "conformance": 3,
    "demo": 3,
    "cli": 4,
}
CENTRAL_ROOMS = {
    "errors": 0,
    "dsn": 0,
    "addresses": 1,
    "delivery_keys": 1,
    "generated": 1,
    "rungs": 1,
    "supervisor": 1,
    "db": 1,
    "config": 2,
    "shop": 2,
    "dns": 2,
    "record": 3,
    "web": 3,
    "servers": 4,
    "backup": 5,
    "composition": 6,
    "daemon": 7,
    "database_status": 7,
    "manifests": 7,
    "operations": 8,
    "benchmark": 8,
    "copying": 9,
    "cli": 10,
    "__main__": 11,
}
ROOMS = {
    "node": NODE_ROOMS,
    "contract_testing": CONTRACT_TESTING_ROOMS,
    "bench": BENCH_ROOMS,
    "shop_contract": SHOP_ROOMS,
    "central_baseline": CENTRAL_ROOMS,
}
CONFIG_ROOMS = ("config", "metrics")
PURE = ("node/consensus/", "node/txpool/", "node/gossip/")
PURE_FILES = (
    "node/repair/policy.py",
    "node/transport/frames.py",
    "node/transport/handshake.py",
)
IMPURE = {"asyncio", "time", "random", "os", "socket", "logging", "threading"}
COMMON = "chandlery_common"  # Every package may import this one.
SIBLINGS_ALLOWED = {
    COMMON: set(),
    "node": {COMMON},
    "shop_contract": {COMMON},
    "central_baseline": {COMMON, "shop_contract"},
    "contract_testing": {COMMON, "node"},
    "bench": {COMMON, "shop_contract", "contract_testing"},
}
HTTP_CLIENT = "chandlery_common/http_connection.py"  # It parses only responses.
KNOW_THE_SHOP = (
    *("bench/shop/", "bench/workload/shop.py", "bench/teaching/"),
    *("bench/commands/sustained/", "bench/running/browser.py"),
    "bench/faults/compromise.py",  # It tampers with the shop's orders.
    "bench/faults/corruption.py",  # It damages the shop's orders.
    "bench/faults/owner.py",  # It acts as the shop's owner.
    # These start the shop, or imitate it.
    *("bench/targets/launch.py", "bench/targets/synthetic_target.py"),
    # These deploy the shop on a user's chain, and take its escrow back.
    *("bench/targets/remote.py", "bench/targets/funds.py"),
)
CHOOSES_THE_VOCABULARY = "bench/analysis/terms.py"
PRESENTATION = ("bench.results.document", "html", "jinja2", "matplotlib", "textwrap")
SHOP_FACTORY_IMPORT = "bench/load/factory.py", "bench.shop.factory"
SHOP_WORDS = re.compile(
    r"candle|\b(place_order|read_profile|change_address)\b|^(browse|track)$", re.I
)


class Source:
    """A module, parsed once for all rules."""

    def __init__(self, name: str, text: str) -> None:
        self.name = name
        self.package = name.split("/")[0]
        self.tree = ast.parse(text)
        self.statements = list(statements_of(self.tree))
        self.imports = list(imports_of(self.statements))


def statements_of(tree: ast.AST, with_types: bool = True) -> Iterator[ast.AST]:
    """Yield every statement, including nested ones, without descending into
    expressions. Skip TYPE_CHECKING blocks unless `with_types` is set.
    """
    for part in ("body", "orelse", "finalbody", "handlers", "cases"):
        inner = getattr(tree, part, None)
        for item in inner if isinstance(inner, list) else ():
            if with_types or not is_for_types(item):
                yield item
                yield from statements_of(item, with_types)


def is_for_types(item: ast.AST) -> bool:
    test = item.test if isinstance(item, ast.If) else None
    return isinstance(test, ast.Name) and test.id == "TYPE_CHECKING"


def imports_of(statements: list[ast.AST]) -> Iterator[str]:
    """Yield the imported modules, with the project's own relative to the repository
    root.
    """
    for item in statements:
        if isinstance(item, ast.Import):
            yield from (within(alias.name) for alias in item.names)
        elif isinstance(item, ast.ImportFrom) and item.module == "chandlery":
            yield from (within(f"chandlery.{alias.name}") for alias in item.names)
        elif isinstance(item, ast.ImportFrom) and item.module:
            yield within(item.module)


def within(module: str) -> str:
    """Map `chandlery.node.chain` to `node.chain`."""
    path = module.removeprefix("chandlery.")
    return re.sub(r"^common\b", COMMON, path) if path != module else module


def imports_point_one_way(source: Source) -> Iterator[str]:
    rooms = ROOMS.get(source.package)
    room = source.name.removesuffix(".py").split("/")[1]
    if rooms is None or room == "__init__":
        return
    for module in source.imports:
        is_own = module.startswith(f"{source.package}.")
        target = module.split(".")[1] if is_own else room
        if target != room and rooms[target] >= rooms[room]:
            yield f"{room} imports {module}"


def only_the_driver_and_what_follows_reads_settings(source: Source) -> Iterator[str]:
    room = source.name.removesuffix(".py").split("/")[1]
    if source.package != "node" or room == "__init__" or room in CONFIG_ROOMS:
        return
    for module in source.imports:
        is_settings = module.startswith(tuple(f"node.{name}" for name in CONFIG_ROOMS))
        if is_settings and NODE_ROOMS[room] < NODE_ROOMS["driver"]:
            yield f"{room} reads {module}"


def packages_know_only_the_siblings_they_may(source: Source) -> Iterator[str]:
    for module in source.imports:
        sibling = module.split(".")[0]
        known = {source.package, *SIBLINGS_ALLOWED[source.package]}
        if sibling in PACKAGES and sibling not in known:
            yield f"{source.package} imports {module}"


def central_baseline_takes_only_the_rules_of_the_shop(source: Source) -> Iterator[str]:
    for module in source.imports if source.package == "central_baseline" else ():
        is_shop = module.startswith("shop_contract")
        if is_shop and not module.startswith("shop_contract.rules"):
            yield f"{module} is more than the rules of the shop"


def pure_modules_neither_act_nor_depend_on_chance(source: Source) -> Iterator[str]:
    if not source.name.startswith(PURE) and source.name not in PURE_FILES:
        return
    for module in source.imports:
        if module.split(".")[0] in IMPURE:
            yield f"a pure module imports {module}"
    for item in ast.walk(source.tree):
        if isinstance(item, ast.For | ast.comprehension) and is_set(item.iter):
            yield f"it iterates a set: {ast.unparse(item.iter)}"


def is_set(value: ast.expr) -> bool:
    return isinstance(value, ast.Set | ast.SetComp) or (
        isinstance(value, ast.Call)
        and isinstance(value.func, ast.Name)
        and value.func.id in {"set", "frozenset"}
    )


def simulation_never_touches_a_socket_library(source: Source) -> Iterator[str]:
    if source.name.startswith("node/simulation/"):
        for module in source.imports:
            if module.split(".")[0] in {"aiohttp", "socket", "ssl"}:
                yield f"simulation imports {module}"


def only_the_json_rpc_front_parses_requests_itself(source: Source) -> Iterator[str]:
    """A second HTTP server would need all the limits of the first."""
    is_client = source.package == "bench" or source.name == HTTP_CLIENT
    is_front = source.name == "node/rpc/http.py"
    if not (is_client or is_front) and "httptools" in source.imports:
        yield "it parses HTTP itself; serve every request from an aiohttp handler"


def only_the_shops_workload_knows_the_shop(source: Source) -> Iterator[str]:
    """Docstrings may use the shop as an example, and released metric keys remain."""
    if source.package != "bench" or source.name.startswith(KNOW_THE_SHOP):
        return
    for module in source.imports:
        is_factory = (source.name, module) == SHOP_FACTORY_IMPORT
        if module.startswith(("bench.shop", "shop_contract")) and not is_factory:
            yield f"it imports {module}"
    docstrings = [s.value for s in source.statements if isinstance(s, ast.Expr)]
    for item in ast.walk(source.tree):
        if not isinstance(item, ast.Constant) or item in docstrings:
            continue
        if word := SHOP_WORDS.search(str(item.value)):
            yield f"line {item.lineno} names the shop's {word[0]}"


def wording_comes_from_the_workload(source: Source) -> Iterator[str]:
    if source.package != "bench" or source.name == CHOOSES_THE_VOCABULARY:
        return
    for item in ast.walk(source.tree):
        if isinstance(item, ast.Attribute) and item.attr == "is_builtin":
            yield f"line {item.lineno} branches on the shop; use the workload's wording"


def analysis_leaves_tables_and_formatting_to_the_report(
    source: Source,
) -> Iterator[str]:
    """It still words what a run stores as text, such as the reason for a verdict."""
    if source.name.startswith("bench/analysis/"):
        for module in source.imports:
            if module.startswith(PRESENTATION):
                yield f"analysis imports {module}; return figures instead"


RULES: tuple[Callable[[Source], Iterator[str]], ...] = (
    imports_point_one_way,
    only_the_driver_and_what_follows_reads_settings,
    packages_know_only_the_siblings_they_may,
    central_baseline_takes_only_the_rules_of_the_shop,
    pure_modules_neither_act_nor_depend_on_chance,
    simulation_never_touches_a_socket_library,
    only_the_json_rpc_front_parses_requests_itself,
    only_the_shops_workload_knows_the_shop,
    wording_comes_from_the_workload,
    analysis_leaves_tables_and_formatting_to_the_report,
)


def circle(graph: dict[str, set[str]]) -> list[str]:
    """Return the names along a dependency cycle, or an empty list if there is none."""
    done: set[str] = set()

    def search(name: str, way: list[str]) -> list[str]:
        if name in way:
            return way[way.index(name) :]
        if name in done:
            return []
        for other in sorted(graph.get(name, ())):
            if found := search(other, [*way, name]):
                return found
        done.add(name)
        return []

    return next(filter(None, (search(name, []) for name in sorted(graph))), [])


def modules_used(path: Path, modules: set[str]) -> set[str]:
    """Return the modules that a file imports, including local and type-only imports."""
    used: set[str] = set()
    for item in statements_of(ast.parse(path.read_text())):
        if isinstance(item, ast.Import):
            used.update(within(alias.name) for alias in item.names)
        elif isinstance(item, ast.ImportFrom) and item.module:
            for alias in item.names:
                name = within(f"{item.module}.{alias.name}")
                used.add(name if name in modules else within(item.module))
    return used & modules


def breaches(name: str, text: str) -> list[str]:
    """Return the file's rule violations."""
    source = Source(name, text)
    return [breach for rule in RULES for breach in rule(source)]


def sources(*folders: str) -> list[Path]:
    """Return the Python files below the folders, excluding the Rust distribution."""
    found: list[Path] = []
    for folder in folders:
        found += [
            path
            for path in sorted((ROOT / folder).rglob("*.py"))
            if "rust" not in path.parts and "__pycache__" not in path.parts
        ]
    return found


def name_of(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


FOLDERS = sorted({path.parent for path in sources(*PACKAGES)})
"""The folders to check. One test per file would take four times as long."""


@pytest.mark.parametrize("folder", FOLDERS, ids=name_of)
def test_source_files_pass_the_structural_rules(folder: Path) -> None:
    found = {
        name_of(path): breaches(name_of(path), path.read_text())
        for path in sorted(folder.glob("*.py"))
    }
    assert {name: wrong for name, wrong in found.items() if wrong} == {}


def test_source_modules_have_no_import_cycles() -> None:
    paths = {
        name_of(path)
        .removesuffix(".py")
        .removesuffix("/__init__")
        .replace("/", "."): path
        for path in sources(*PACKAGES)
    }
    graph = {
        name: modules_used(path, {*paths}) - {name} for name, path in paths.items()
    }
    assert circle(graph) == []


def test_paths_in_the_test_groups_exist() -> None:
    named = [ROOT / part for group in (*SHARING, SYSTEM, SLOW) for part in group]
    assert [path for path in named if not path.exists()] == []


def test_cycle_detector_finds_cycles_and_accepts_acyclic_graphs() -> None:
    assert circle({"a": {"b"}, "b": {"c"}, "c": {"d"}, "d": {"b"}}) == ["b", "c", "d"]
    assert circle({"a": {"b", "c"}, "b": {"c"}, "c": set()}) == []


@pytest.mark.parametrize(
    ("name", "text", "breach"),
    [
        (
            "node/chain/a.py",
            "import chandlery.node.storage.system",
            "chain imports node.storage",
        ),
        (
            "node/config.py",
            "from chandlery.node.driver import loop",
            "config imports node.dri",
        ),
        (
            "bench/load/a.py",
            "import chandlery.bench.running.trial",
            "load imports bench.running",
        ),
        (
            "bench/workload/a.py",
            "import chandlery.bench.results",
            "workload imports bench.results",
        ),
        (
            "central_baseline/db/a.py",
            "import chandlery.central_baseline.web",
            "db imports cen",
        ),
        (
            "shop_contract/rules/a.py",
            "import chandlery.shop_contract.cli",
            "rules imports sh",
        ),
        (
            "node/gossip/a.py",
            "from chandlery.node.config import Config",
            "gossip reads node.config",
        ),
        (
            "chandlery_common/a.py",
            "import chandlery.node",
            "chandlery_common imports node",
        ),
        (
            "central_baseline/a.py",
            "import chandlery.node.chain",
            "central_baseline imports node",
        ),
        (
            "central_baseline/a.py",
            "import chandlery.shop_contract.artifact",
            "more than the rules",
        ),
        ("node/gossip/a.py", "def f():\n    import time", "imports time"),
        ("node/transport/frames.py", "from os import path", "imports os"),
        ("node/txpool/a.py", "[x for x in {1, 2}]", "iterates a set: {1, 2}"),
        ("node/txpool/a.py", "for x in set(y): ...", "iterates a set: set(y)"),
        ("bench/report/a.py", "x = workload.is_builtin", "branches on the shop"),
        (
            "bench/analysis/a.py",
            "import chandlery.bench.results.document",
            "return figures",
        ),
        ("node/rpc/a.py", "import httptools", "parses HTTP itself"),
        ("node/simulation/a.py", "import aiohttp", "simulation imports aiohttp"),
    ],
)
def test_source_structure_linter_detects_a_violation_of_each_rule(
    name: str, text: str, breach: str
) -> None:
    assert any(breach in found for found in breaches(name, text))
