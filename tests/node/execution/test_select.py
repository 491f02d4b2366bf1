"""Tests of executor selection and of the errors when an executor cannot be opened."""

import subprocess
import sys

import pytest

from chandlery.node.execution import select
from chandlery.node.execution.pyevm import PyEvmExecutor
from chandlery.node.execution.select import (
    ExecutorUnavailable,
    choose_executor,
    open_executor,
)
from tests.node.execution.local_chain import genesis_for


def without(*absent: str):
    """Return a fake find_spec that finds every module except these."""
    return lambda name: None if name in absent else object()


def test_automatic_executor_selection_prefers_native_and_falls_back_to_py_evm(
    monkeypatch,
):
    monkeypatch.setattr(select, "find_spec", without())
    monkeypatch.setattr(select, "_is_native_executor_outdated", lambda: False)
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


def test_outdated_native_build_is_not_used(monkeypatch):
    native = pytest.importorskip("chandlery_native", reason="no native executor")
    monkeypatch.delattr(native, "Scratch")
    assert choose_executor("auto") == "pyevm"
    with pytest.raises(ExecutorUnavailable, match="older build: run `make native`"):
        choose_executor("native")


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
