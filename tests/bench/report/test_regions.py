"""Tests of the report for a multi-site run."""

from html import escape
from pathlib import Path

import pytest

from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.latency.regions import site_results
from chandlery.bench.analysis.run import RunResult, analyse_run
from chandlery.bench.report.regions import (
    LINK_DELAY_EXPLANATIONS,
    regions_section,
    regions_table,
)
from chandlery.bench.results.document import Chart
from chandlery.bench.results.folder import (
    LINKS_DELAYED_BY_RELAY,
    LINKS_DELAYED_PER_PACKET,
)
from chandlery.bench.workload.reading import load_scenario
from chandlery.bench.workload.sites import site_toml_for_cities
from tests.bench.made_run import QUICK, attempted, make_run
from tests.bench.reporting import as_html


@pytest.fixture
def result(tmp_path: Path) -> RunResult:
    """Return a synthetic run with customers in London and Tokyo."""
    run = make_run(tmp_path)
    path = run.path / "scenario.toml"
    path.write_text(path.read_text() + site_toml_for_cities("london,tokyo"))
    return analyse_run(run)


def test_latency_is_attributed_to_the_region_of_the_customer(tmp_path: Path) -> None:
    path = tmp_path / "own.toml"
    path.write_text(QUICK)
    scenario = load_scenario(path, "london,tokyo")
    records = [
        attempted("place_order", 10, 10 + wait_s, customer=customer, session=number)
        for number in range(30)
        for customer, wait_s in ((0, 0.1), (1, 0.3), (2, 0.1))
    ]
    left = attempted("browse", 40, 41, "failed", customer=1, session=99)
    london, tokyo = site_results([*records, left], records, scenario, 35.0)
    assert (london.name, london.order_count) == ("london", 60)
    assert (tokyo.name, tokyo.order_count) == ("tokyo", 30)
    assert london.order_p50_ms == pytest.approx(100, rel=0.01)
    assert tokyo.order_p50_ms == pytest.approx(300, rel=0.01)
    assert (
        london.sessions_after_fault,
        tokyo.sessions_after_fault,
        tokyo.sessions_served_after_fault,
    ) == (0, 1, 0)


def test_region_table_has_a_row_per_region(result: RunResult) -> None:
    table = regions_table(findings_of(result).regions)
    assert [row[0] for row in table.rows[1:3]] == ["london", "tokyo"]
    section = regions_section(findings_of(result).regions)
    assert [type(b) for b in section.blocks if isinstance(b, Chart)] == [Chart]
    assert "nearest to the clients" in as_html(section.blocks)


def test_report_claims_packet_level_network_delay_only_if_all_trials_used_it(
    result: RunResult,
) -> None:
    *others, last = [
        trial for target in result.measured_targets for trial in target.trials
    ]
    for trial in others:
        trial.raw_metadata["links"] = "packets"
    assert escape(LINK_DELAY_EXPLANATIONS[LINKS_DELAYED_BY_RELAY]) in as_html(
        regions_section(findings_of(result).regions).blocks
    )
    last.raw_metadata["links"] = "packets"
    assert escape(LINK_DELAY_EXPLANATIONS[LINKS_DELAYED_PER_PACKET]) in as_html(
        regions_section(findings_of(result).regions).blocks
    )


def test_single_site_run_has_no_regions_section(tmp_path: Path) -> None:
    result = analyse_run(make_run(tmp_path))
    assert regions_section(findings_of(result).regions).blocks == []
