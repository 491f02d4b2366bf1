"""Tests that importing by a former path returns the current module."""

import pickle
import runpy
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import asdict, replace
from importlib import import_module, invalidate_caches
from pathlib import Path

import pytest

from chandlery import released
from chandlery.common import former

TABLE = """\
shop_that_moved.adapters shop_that_moved.clients
shop_that_moved.adapters.http shop_that_moved.clients.http
shop_that_moved.adapters.wire shop_that_moved.clients.http
shop_that_moved.adapters.wire:BOUND shop_that_moved.run:PACE_LIMIT
shop_that_moved.adapters.trial shop_that_moved.run
shop_that_moved.adapters.trial:start shop_that_moved.run:begin
shop_that_moved.clients.http:BOUND shop_that_moved.run:LIMIT
shop_that_moved.clients.pool:Pool.most shop_that_moved.clients.pool:Pool.size
shop_that_moved.clients.pool:Pool.room shop_that_moved.clients.pool:Pool.free
shop_that_moved.clients.pool:Span.a shop_that_moved.clients.pool:Span.start
shop_that_moved.clients.pool:Span.b shop_that_moved.clients.pool:Span.end
shop_that_moved.clients.pool:State.FREE shop_that_moved.clients.pool:State.IDLE
shop_that_moved.clients.pool:State.label shop_that_moved.clients.pool:State.describe
shop_that_moved.clients.pool:Peer.h shop_that_moved.clients.pool:Peer.host
shop_that_moved.clients.pool:Peer.index shop_that_moved.clients.pool:Peer.port
shop_that_moved.instrument shop_that_moved.tool
shop_that_moved.instrument.__main__ shop_that_moved.tool.__main__
shop_that_moved.run.pace shop_that_moved.run
shop_that_moved.run.pace:LIMIT shop_that_moved.run:PACE_LIMIT
"""
FILES = {
    "__init__.py": "",
    "clients/__init__.py": "KIND = 'clients'",
    "clients/http.py": "class Client: ...",
    "clients/pool.py": """\
from dataclasses import dataclass
from enum import IntEnum
from typing import NamedTuple
class State(IntEnum):
    IDLE = 0
    def describe(self): return self.name.lower()
class Peer(NamedTuple):
    host: str
    port: int = 80
    scheme: str = "http"
@dataclass(slots=True)
class Pool:
    size: int
    def free(self, used): return self.size - used
@dataclass(frozen=True)
class Span:
    start: int
    end: int
""",
    "run.py": "LIMIT = 3\nPACE_LIMIT = 4\ndef begin(): ...",
    "tool/__init__.py": "",
    "tool/__main__.py": "print('tool of', __name__)",
}
NOW = "chandlery.shop_of_today"


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Create a renamed package in which `adapters` became `clients` and the subpackage
    `run` became a module.
    """
    import chandlery

    folder: Path = tmp_path_factory.mktemp("path")
    for path, text in FILES.items():
        file = folder / NOW.partition(".")[2] / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
    chandlery.__path__.append(str(folder))
    invalidate_caches()
    released.TODAY["shop_that_moved"] = NOW
    table = former.rename_table
    former.rename_table = former.RenameTable("".join(sorted(TABLE.splitlines(True))))
    yield "shop_that_moved"
    former.rename_table = table
    del released.TODAY["shop_that_moved"]
    chandlery.__path__.remove(str(folder))


def test_old_import_path_returns_the_current_module(shop: str) -> None:
    today = import_module(f"{NOW}.clients.http")
    assert import_module(f"{shop}.adapters.http") is today
    assert import_module(f"{NOW}.adapters.http") is today
    assert today.__spec__ is not None
    assert today.__spec__.name == f"{NOW}.clients.http"


def test_renamed_method_and_field_work_under_their_former_names(shop):
    pool = import_module(f"{shop}.clients.pool").Pool(most=5)
    assert (pool.most, pool.room(2)) == (5, 3)
    pool.most = 7
    assert asdict(pool) == {"size": 7}
    assert replace(pool, most=9).size == 9


def test_constructor_accepts_the_old_names_of_several_renamed_fields(shop):
    span = import_module(f"{shop}.clients.pool").Span
    assert span(a=1, b=2) == span(1, b=2) == span(a=1, end=2) == span(1, 2)
    assert not hasattr(span.__init__.__wrapped__, "__wrapped__")


def test_subclass_overrides_a_renamed_method_under_its_former_name(shop):
    class Reserving(import_module(f"{shop}.clients.pool").Pool):
        def room(self, used):
            return super().room(used) - 1

    class Halving(Reserving):
        def room(self, used):
            return super().room(used) // 2

    assert Reserving(9).free(2) == Reserving(9).room(2) == 6
    assert Halving(9).free(2) == Halving(9).room(2) == 3


def test_mixin_overrides_a_renamed_method_under_its_former_name(shop):
    class Reserving:
        def room(self, used):
            return super().room(used) - 1

    class Pool(Reserving, import_module(f"{shop}.clients.pool").Pool): ...

    assert Pool(9).free(2) == Pool(9).room(2) == 6


def test_former_method_name_calls_an_override_with_the_current_name(shop):
    class Full(import_module(f"{shop}.clients.pool").Pool):
        def free(self, used):
            return 0

    assert Full(9).room(2) == 0


def test_renamed_enum_member_is_found_by_its_former_name(shop):
    state = import_module(f"{shop}.clients.pool").State
    assert state["FREE"] is state.FREE is state.IDLE
    assert [member.label() for member in state] == ["idle"]
    with pytest.raises(KeyError):
        state["label"]


def test_renamed_named_tuple_fields_work_under_their_former_names(shop):
    peer_type = import_module(f"{shop}.clients.pool").Peer
    peer = peer_type(h="a", index=1)
    assert peer == peer_type("a", index=1) == peer_type(host="a", port=1)
    assert (peer.h, peer.index) == ("a", 1)
    assert peer._replace(h="b", port=2) == ("b", 2, "http")
    assert pickle.loads(pickle.dumps(peer)).h == "a"


def test_named_tuple_with_renamed_fields_keeps_its_defaults(shop):
    peer_type = import_module(f"{shop}.clients.pool").Peer
    assert peer_type("a") == peer_type(h="a") == ("a", 80, "http")
    assert peer_type("a", 1) == peer_type("a", 1, "http") == ("a", 1, "http")


@pytest.mark.parametrize(
    ("positional", "keywords"),
    [
        ((), {}),
        (("a", 1, "http", 2), {}),
        (("a",), {"h": "b"}),
        ((), {"h": "a", "host": "b"}),
        (("a",), {"unknown": 1}),
    ],
)
def test_named_tuple_with_renamed_fields_rejects_wrong_arguments(
    shop, positional, keywords
):
    with pytest.raises(TypeError):
        import_module(f"{shop}.clients.pool").Peer(*positional, **keywords)


@pytest.mark.parametrize("package", ["shop_that_moved", NOW])
def test_own_alias_of_a_module_takes_precedence_over_that_of_a_merged_module(
    shop, package
):
    assert import_module(f"{package}.clients.http").BOUND == 3
    assert import_module(f"{package}.adapters.wire").BOUND == 4


def test_old_package_path_exposes_its_moved_modules(shop: str) -> None:
    scope: dict[str, object] = {}
    exec(f"from {shop}.adapters import KIND, http, trial", scope)
    assert scope["KIND"] == "clients"
    assert scope["trial"] is import_module(f"{NOW}.run")


def test_old_attribute_name_resolves_to_the_renamed_one(shop: str) -> None:
    today = import_module(f"{NOW}.run")
    assert import_module(f"{shop}.adapters.trial").start is today.begin
    assert import_module(f"{shop}.clients.http").BOUND == 3
    assert import_module(f"{NOW}.clients.http").BOUND == 3


@pytest.mark.parametrize("package", ["shop_that_moved", NOW])
def test_same_name_in_two_merged_modules_resolves_by_its_old_import_path(
    shop: str, package: str
) -> None:
    assert import_module(f"{package}.run").LIMIT == 3
    assert import_module(f"{package}.run.pace").LIMIT == 4
    assert import_module(f"{package}.run.pace").begin


def test_import_aliases_do_not_hide_errors_for_unknown_modules_or_attributes(
    shop: str,
) -> None:
    with pytest.raises(ModuleNotFoundError):
        import_module(f"{shop}.adapters.nothing")
    with pytest.raises(ModuleNotFoundError):
        import_module(f"{NOW}.nothing")
    for path in ("adapters", "adapters.trial", "clients.http"):
        with pytest.raises(AttributeError, match="nothing"):
            import_module(f"{shop}.{path}").nothing  # noqa: B018


def test_moved_module_still_runs_under_its_old_name(
    shop: str, capsys: pytest.CaptureFixture[str]
) -> None:
    runpy.run_module(f"{shop}.instrument", run_name="__main__", alter_sys=True)
    assert capsys.readouterr().out == "tool of __main__\n"


def test_submodule_of_a_renamed_package_imports_under_the_old_package_name(
    shop: str,
) -> None:
    assert import_module(f"{shop}.tool") is not import_module(f"{NOW}.clients")
    assert import_module(f"{shop}.tool.__main__").__name__ == f"{NOW}.tool.__main__"


def test_user_module_takes_precedence_over_an_old_package_alias(
    tmp_path: Path,
) -> None:
    (tmp_path / "node.py").write_text("class Node: ...")
    (tmp_path / "bench").mkdir()
    (tmp_path / "bench/__init__.py").write_text("SPEED = 3")
    program = """
from node import Node
import bench
assert bench.SPEED == 3
for name in ("node.testing", "bench.workload"):
    try:
        __import__(name)
    except ModuleNotFoundError:
        continue
    raise SystemExit(f"{name} is somebody else's")
import shop_contract.rules
"""
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True)


def test_data_directory_does_not_shadow_an_old_package_alias(tmp_path: Path) -> None:
    """Python treats any directory as a namespace package."""
    (tmp_path / "node").mkdir()
    program = "import node.primitives.rlp, node.testing"
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True)
