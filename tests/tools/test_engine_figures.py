"""Tests that a small run of the engine benchmark reports every engine and size, memory
and progress.
"""

import pytest

from tools.engine_figures import BLOCK_PROCESSING_PHASES, main

NATIVE = "the native executor is not installed"


def test_evm_benchmark_prints_the_time_of_each_processing_phase_per_block_size(capsys):
    pytest.importorskip("chandlery_native", reason=NATIVE)
    pytest.importorskip("eth", reason="py-evm is not installed")
    sizes = ["--slots", "50", "--blocks", "1", "10"]
    assert main([*sizes, "--orders", "20", "--pyevm-orders", "4"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert lines[1].split()[4:] == [*BLOCK_PROCESSING_PHASES, "sum", "process"]
    [recovery] = [line.split() for line in lines if "recovery" in line]
    assert recovery[4:7] == ["20", "at", "once,"]
    assert float(recovery[2]) > 0 < float(recovery[7])
    rows = [line.split() for line in lines[2:] if ":" not in line and "MiB" not in line]
    assert [row[:4] for row in rows] == [
        ["native", "50", "1", "20"],
        ["native", "50", "10", "2"],
        ["pyevm", "50", "1", "4"],
        ["pyevm", "50", "10", "1"],
    ]
    for row in rows:
        recover, execute, roots, persist, total, process = map(float, row[4:])
        assert min(recover, execute, roots) > 0
        assert total == pytest.approx(recover + execute + roots + persist, abs=0.3)
        assert process > recover


def test_memory_benchmark_prints_memory_use_at_increasing_order_counts(capsys):
    pytest.importorskip("chandlery_native", reason=NATIVE)
    assert main(["--memory", "1500"]) == 0
    rows = [line.split() for line in capsys.readouterr().out.splitlines()[3:]]
    assert [row[0] for row in rows] == ["0", "1,000", "2,000"]
    assert all(int(row[2].replace(",", "")) > 0 for row in rows)


@pytest.mark.parametrize("text", ["0", "-5", "many"])
def test_invalid_order_count_argument_is_rejected(capsys, text):
    with pytest.raises(SystemExit):
        main([f"--memory={text}"])
    assert f"{text!r} is not a number of orders" in capsys.readouterr().err
