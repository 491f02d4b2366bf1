"""Tests of maximum sustained throughput as shown in the report's table."""

from dataclasses import replace
from pathlib import Path

import pytest

from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.judging.validity import ValidityCheck
from chandlery.bench.analysis.run import RunResult, analyse_run
from chandlery.bench.analysis.throughput.sweep import (
    ProbeResult,
)
from chandlery.bench.report.peak import peak_section
from chandlery.bench.results.folder import MANUAL_ACTIONS_FILE
from tests.bench.made_run import make_run, make_series

FULL = [ValidityCheck("generator CPU", 0.93, 0.8, "of a core")]


def probe(rate: float, p95_ms: float = 20, gates=(), why: str = "") -> ProbeResult:
    return ProbeResult(
        number=1,
        sessions_per_s=rate,
        offered_orders_per_s=rate / 2,
        goodput_orders_per_s=rate / 2,
        order_p50_ms=10.0,
        latency_at_slo_quantile_ms=p95_ms,
        backlog_in_first_third=1.0,
        min_backlog_in_last_third=1.0,
        aborted_at_s=None,
        validity_checks=[*gates],
        reasons_not_sustained=[why] if why else [],
    )


@pytest.fixture(scope="module")
def result(tmp_path_factory: pytest.TempPathFactory) -> RunResult:
    return analyse_run(make_series(tmp_path_factory.mktemp("knee"), {"single": [10.0]}))


MISSED = probe(400, why="slow")


@pytest.mark.parametrize(
    ("probes", "shown"),
    [
        ([probe(100), probe(200, 300), MISSED], ("50 to 100", "100 to 200")),
        ([probe(200, 300), MISSED], ("below 100", "100 to 200")),
        ([probe(100)], ("at least 50", "at least 50")),
        (
            [probe(100), probe(200, gates=FULL, why="slow")],
            ("at least 50", "at least 50"),
        ),
        ([probe(200), MISSED, probe(400), MISSED], ("100 to 200", "100 to 200")),
        ([MISSED], ("below 200", "below 200")),
        (
            [probe(100, gates=FULL, why="slow")],
            ("not measured", "not measured"),
        ),
    ],
)
def test_report_shows_max_throughput_for_each_latency_limit(
    result: RunResult, probes: list[ProbeResult], shown: tuple[str, ...]
) -> None:
    target = replace(result.targets[0], probes=probes)
    run = replace(result, targets=[target])
    [table] = peak_section(findings_of(run).throughput).blocks
    assert tuple(cell for _, cell in table.rows) == shown


def test_manual_fault_does_not_mark_the_machine_as_busy(tmp_path: Path) -> None:
    run = make_run(tmp_path)
    (run.trial_folder("single", 1) / MANUAL_ACTIONS_FILE).write_text("{}\n")
    trial = analyse_run(run).targets[0].trials[0]
    assert not trial.is_valid
    assert not trial.machine_load.is_busy
