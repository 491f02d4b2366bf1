"""Tests of the report's sections below the first screen."""

import dataclasses
from pathlib import Path

import pytest

from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.run import RunResult, analyse_run
from chandlery.bench.report.method import describe_generator_calibration
from tests.bench.made_run import make_run
from tests.common.wording import mentions


@pytest.fixture
def result(tmp_path: Path) -> RunResult:
    return analyse_run(make_run(tmp_path))


def test_report_describes_only_a_calibration_that_was_made(result: RunResult) -> None:
    assert describe_generator_calibration(findings_of(result).method) == ""
    told = {"requests_per_cpu_s": 10_000.0, "floor_ms_p50": 0.1, "floor_ms_p99": 0.3}
    known = {**result.manifest, "calibration": told}
    calibrated = dataclasses.replace(result, manifest=known)
    words = describe_generator_calibration(findings_of(calibrated).method)
    assert mentions(words, "10,000 requests", "20 requests", "0.2 %", "1 core")
