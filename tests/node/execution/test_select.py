"""Tests of executor selection and of the errors when an executor cannot be opened."""

import subprocess
import sys

import pytest

from chandlery.node.execution import select
from chandlery.node.execution.pyevm import PyEvmExecutor
from chandlery.node.execution.select import ExecutorUnavailable, choose, open_executor
from tests.node.execution.local_chain import genesis_for


def without(*absent: str):
    """Return a fake find_spec that finds every module except these."""
    return lambda name: None if name in absent else object()


def test_auto_prefers_the_native_one(monkeypatch):
    monkeypatch.setattr(select, "find_spec", without())
    assert choose("auto") == "native"
    monkeypatch.setattr(select, "find_spec", without("chandlery_native"))
    assert choose("auto") == "pyevm"


@pytest.mark.parametrize(
    ("kind", "absent", "says"),
    [
        ("geth", (), "auto, native, pyevm"),
        ("native", ("chandlery_native",), "run `make native`"),
        ("pyevm", ("eth",), "pip install py-evm"),
    ],
)
def test_what_cannot_be_opened_says_what_to_do(monkeypatch, kind, absent, says):
    monkeypatch.setattr(select, "find_spec", without(*absent))
    with pytest.raises(ExecutorUnavailable, match=says):
        choose(kind)


def test_an_older_build_of_the_native_one_is_not_used(monkeypatch):
    native = pytest.importorskip("chandlery_native", reason="no native executor")
    monkeypatch.delattr(native, "Scratch")
    assert choose("auto") == "pyevm"
    with pytest.raises(ExecutorUnavailable, match="older build: run `make native`"):
        choose("native")


def test_an_executor_does_not_verify_itself(tmp_path):
    with pytest.raises(ExecutorUnavailable, match="cannot verify itself"):
        open_executor("pyevm", tmp_path, genesis_for(), verify_with="pyevm")
    again = open_executor("pyevm", tmp_path, genesis_for())  # The failure closed it.
    assert isinstance(again, PyEvmExecutor)
    again.close()


def test_choosing_loads_no_py_evm():
    program = (
        "import sys, node.execution.select, node.execution.verifying;"
        "import chandlery.node.execution.validation;"
        "print([m for m in ('eth',) if m in sys.modules])"
    )
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    )
    assert done.stdout.strip() == "[]"
