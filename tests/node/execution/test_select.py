"""Tests of executor selection and of the errors when an executor cannot be opened."""

import subprocess
import sys
import tomllib
from types import SimpleNamespace

import pytest

from chandlery.node.execution import select
from chandlery.node.execution.pyevm import PyEvmExecutor
from chandlery.node.execution.select import (
    ExecutorUnavailable,
    choose_executor,
    open_executor,
)
from tests.lint.sources import ROOT
from tests.node.execution.local_chain import genesis_for


def without(*absent: str):
    """Return a fake find_spec that finds every module except these."""
    return lambda name: None if name in absent else object()


def test_automatic_executor_selection_prefers_native_and_falls_back_to_py_evm(
    monkeypatch,
):
    monkeypatch.setattr(select, "find_spec", without())
    native = SimpleNamespace(__version__=select.REQUIRED_NATIVE_VERSION)
    monkeypatch.setitem(sys.modules, "chandlery_native", native)
    assert choose_executor("auto") == "native"
    monkeypatch.setattr(select, "find_spec", without("chandlery_native"))
    assert choose_executor("auto") == "pyevm"


@pytest.mark.parametrize(
    ("kind", "absent", "says"),
    [
        ("geth", (), "auto, native, pyevm"),
        ("native", ("chandlery_native",), "run `make native`"),
        ("pyevm", ("eth",), "pip install py-evm"),
    ],
)
def test_unavailable_executor_error_explains_how_to_fix_it(
    monkeypatch, kind, absent, says
):
    monkeypatch.setattr(select, "find_spec", without(*absent))
    with pytest.raises(ExecutorUnavailable, match=says):
        choose_executor(kind)


@pytest.mark.parametrize("kind", ["auto", "native"])
@pytest.mark.parametrize("version", ["0.6.0", "99.0.0"])
def test_native_executor_of_another_version_is_refused_and_never_called(
    monkeypatch, kind, version
):
    monkeypatch.setattr(select, "find_spec", without())
    native = SimpleNamespace(__version__=version)
    monkeypatch.setitem(sys.modules, "chandlery_native", native)
    with pytest.raises(ExecutorUnavailable, match=f"{version}.*: run `make native`"):
        choose_executor(kind)
    assert choose_executor("pyevm") == "pyevm"
    select.select_crypto_backend("avx2")
    assert select.native_cpu_seconds() == {}


def test_required_native_version_is_that_of_the_rust_sources():
    cargo = tomllib.loads((ROOT / "node/execution/rust/Cargo.toml").read_text())
    assert cargo["workspace"]["package"]["version"] == select.REQUIRED_NATIVE_VERSION


def test_cross_checking_an_executor_against_the_same_kind_is_rejected(tmp_path):
    with pytest.raises(ExecutorUnavailable, match="cannot verify itself"):
        open_executor("pyevm", tmp_path, genesis_for(), verify_with="pyevm")
    again = open_executor("pyevm", tmp_path, genesis_for())  # The failure closed it.
    assert isinstance(again, PyEvmExecutor)
    again.close()


def test_importing_executor_selection_does_not_import_py_evm():
    program = (
        "import sys, node.execution.select, node.execution.verifying;"
        "import chandlery.node.execution.validation;"
        "print([m for m in ('eth',) if m in sys.modules])"
    )
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    )
    assert done.stdout.strip() == "[]"
