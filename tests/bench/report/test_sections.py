"""The decision guide: each column computed, nobody in it who was not asked."""

import dataclasses
from pathlib import Path

import pytest

from chandlery.bench.analysis.run import RunResult, analyse_run
from chandlery.bench.report.limits import calibration_sentence
from chandlery.bench.report.sections import NEEDS, guide_table, sections_of
from tests.bench.made_run import make_run, make_series
from tests.common.wording import mentions


@pytest.fixture
def result(tmp_path: Path) -> RunResult:
    return analyse_run(make_run(tmp_path))


def rows_of(result: RunResult) -> dict[str, tuple[str, str]]:
    """By the key of each requirement: who met it, and who did not."""
    table = guide_table(result)
    assert any(table in section.blocks for section in sections_of(result))
    cells = {need: (yes.text, no.text) for need, yes, no in table.rows}
    return {key: cells[need] for key, need in NEEDS.items()}


def test_who_showed_what_and_who_did_not(result: RunResult) -> None:
    rows = rows_of(result)
    for need in ("tamper-proof", "available", "recovers"):
        assert rows[need] == ("validators-4", "single")
    assert rows["durable"][1] == "n/a"
    assert rows["objective"][0] == "single and validators-4"


def test_who_was_not_asked_is_in_neither_column(tmp_path: Path) -> None:
    rows = rows_of(analyse_run(make_series(tmp_path, {"single": [10.0, 11.0]})))
    assert rows["recovers"] == ("n/a", "n/a")


def test_a_run_without_a_calibration_says_so(result: RunResult) -> None:
    assert "not calibrated" in calibration_sentence(result)
    told = {"requests_per_cpu_s": 10_000.0, "floor_ms_p50": 0.1, "floor_ms_p99": 0.3}
    known = {**result.manifest, "calibration": told}
    words = calibration_sentence(dataclasses.replace(result, manifest=known))
    assert mentions(words, "10,000 requests", "20 requests", "0.2 %", "one core")
