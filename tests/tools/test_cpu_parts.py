"""Tests of attributing a block's CPU time to jobs, after subtracting the idle cost."""

import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from chandlery.node.primitives import secp256k1
from tools import cluster, cpu_parts
from tools.cpu_floor import ProtocolOperationCost, measure_required_operation_costs
from tools.cpu_parts import (
    CpuBreakdown,
    CpuReading,
    cpu_breakdown_between_readings,
    format_cpu_table,
)
from tools.profiler import OTHER_CATEGORY, call_stack_category


class Caller:
    """An object that inspects the stack when it is called."""

    def __init__(self) -> None:
        self.job = ""

    def __len__(self) -> int:
        self.job = call_stack_category(sys._getframe())
        return 0


def test_profiler_attributes_a_stack_in_secp256k1_to_the_signatures_category() -> None:
    signature = Caller()
    with pytest.raises(secp256k1.SignatureError):
        secp256k1.recover_signer_address(bytes(32), signature)  # type: ignore[arg-type]
    assert signature.job == "signatures"
    assert call_stack_category(sys._getframe()) == OTHER_CATEGORY


def reading(at_s: float, loop_s: float, evm_s: float) -> CpuReading:
    return CpuReading(
        at_s, 0, Counter(loop=loop_s), Counter({OTHER_CATEGORY: loop_s}), evm_s
    )  # type: ignore[arg-type]


def test_idle_cpu_time_is_subtracted_from_the_cost_per_order() -> None:
    rested, before, after = reading(0, 1, 0), reading(10, 2, 0), reading(20, 5, 0.5)
    idle = cpu_breakdown_between_readings(rested, before, 10)
    assert idle.cpu_us_by_thread == {"loop": pytest.approx(100_000)}
    found = cpu_breakdown_between_readings(before, after, 4, idle)
    assert list(found.cpu_us_by_thread.values()) == list(
        found.cpu_us_by_category.values()
    )
    assert found.total_cpu_us == pytest.approx(500_000), "3 s, of which 1 s is idle"
    assert found.evm_cpu_us == pytest.approx(125_000)


def test_cpu_report_shows_the_time_spent_above_the_theoretical_minimum() -> None:
    parts = CpuBreakdown(
        {"loop": 800, "disk": 200}, {"driver": 3, OTHER_CATEGORY: 1}, 0
    )
    shown = format_cpu_table(
        "one block", parts, [ProtocolOperationCost("signatures made", 5, 50)]
    )
    assert "one block: 1,000 us" in shown
    rows = [line.split() for line in shown.splitlines()]
    assert ["driver", "600"] in rows
    assert ["signatures", "made", "5", "x", "50.0", "250"] in rows
    assert ["above", "the", "floor", "750", "(4.0", "times)"] in rows


def test_cpu_cost_model_counts_no_fewer_operations_for_one_order_than_for_none(
    tmp_path: Path,
) -> None:
    empty, one = (
        measure_required_operation_costs(tmp_path, 0, orders=0),
        measure_required_operation_costs(tmp_path, 0, orders=1),
    )
    for less, more in zip(empty, one, strict=True):
        assert less.count_per_block <= more.count_per_block
    assert all(
        need.cpu_us_per_operation > 0 for need in empty if need.name != "EVM and state"
    )


def test_cpu_comparison_runs_half_the_nodes_with_another_python(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cpu_parts, "WARM_UP_BLOCKS", 1)
    other, started = tmp_path / "python", tmp_path / "started"
    other.write_text(
        f'#!/bin/sh\necho "$@" >>"{started}"\nexec "{sys.executable}" "$@"'
    )
    other.chmod(0o700)
    told = cpu_parts.compare_interpreters(tmp_path / "net", 1, str(other))
    assert re.fullmatch(r"its nodes \(.+\) take \d+\.\d\d of the CPU of these .+", told)
    assert sorted(re.findall(r"(node\d)\n", started.read_text())) == ["node1", "node3"]


def test_nodes_that_fail_to_start_in_time_are_killed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster, "START_TIMEOUT_S", 0.1)
    started = []

    def start(_: object) -> "subprocess.Popen[bytes]":
        started.append(subprocess.Popen(["sleep", "60"]))
        return started[-1]

    with pytest.raises(TimeoutError):
        cpu_parts.ValidatorNetwork(
            tmp_path / "net", cpu_parts.CONSENSUS_CONFIG_FOR_EMPTY_BLOCKS, start
        )
    assert [process.returncode for process in started] == [-9] * 4


@pytest.mark.parametrize("program", ["false", "no-such-python"])
def test_python_without_chandlery_is_rejected_with_exit_code_2(program: str) -> None:
    command = [sys.executable, "-m", "tools.cpu_parts", "--python", program]
    root = Path(cpu_parts.__file__).parents[1]
    ended = subprocess.run(command, cwd=root, capture_output=True, text=True)
    assert ended.returncode == 2
    assert f"{program} is not a Python that can import chandlery" in ended.stderr
