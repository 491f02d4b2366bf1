"""Tests of how a process reports the CPU time of its native executors."""

import sys

import pytest

from chandlery.node.execution import select as cpu_usage
from chandlery.node.execution.select import open_executor
from tests.node.execution.local_chain import LocalChain, genesis_for
from tests.node.execution.signing import Draft, address_of


def test_cpu_time_is_reported_for_every_block_processing_phase(tmp_path):
    pytest.importorskip("chandlery_native", reason="the native executor is not there")
    genesis = genesis_for()
    chain = LocalChain(open_executor("native", tmp_path, genesis), genesis)
    before = cpu_usage.native_cpu_seconds()
    chain.add(Draft(address_of("bob"), value=1, gas=21_000).sign("alice"))
    after = cpu_usage.native_cpu_seconds()
    chain.executor.close()
    for phase in ("recover", "execute", "roots", "commit"):
        assert after[phase] > before[phase]


def test_no_native_cpu_times_are_reported_if_the_rust_extension_is_not_loaded(
    monkeypatch,
):
    monkeypatch.delitem(sys.modules, "chandlery_native", raising=False)
    assert cpu_usage.native_cpu_seconds() == {}
