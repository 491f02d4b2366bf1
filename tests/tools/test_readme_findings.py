"""Checks the README's findings and the published runs behind them."""

import pytest

from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.headline import headline_figures
from chandlery.bench.report.first_screen import first_table
from chandlery.bench.results.document import NOT_AVAILABLE, NOT_MEASURED
from tests.common.wording import count_words
from tools.republish import REPOSITORY_ROOT, published_runs

pytestmark = pytest.mark.lint


@pytest.fixture(scope="module")
def runs():
    return published_runs()


def test_readme_has_every_row_of_the_default_run_and_no_empty_cell(runs):
    readme = (REPOSITORY_ROOT / "README.md").read_text()
    findings = readme.partition("<!-- findings")[2].partition("<!-- end of findings")[0]
    for row in first_table(findings_of(runs["choose"])).rows:
        assert row[0] in findings
    assert NOT_MEASURED not in findings
    assert NOT_AVAILABLE not in findings


def test_no_published_trial_without_a_disaster_lost_an_order(runs):
    others = [run for name, run in runs.items() if name not in ("choose", "disasters")]
    lost = {
        headline_figures(r, t)["lost"].figure.value for r in others for t in r.targets
    }
    assert lost == {0}


def test_first_table_shows_the_goodput_of_a_load_above_the_peak(runs):
    findings = findings_of(runs["overload"])
    rows = {row[0]: row[1:] for row in first_table(findings).rows}
    targets = findings.latency.loads["twice the peak"].targets.values()
    goodputs = [target.medians["goodput_orders_per_s"].value for target in targets]
    cells = rows["Orders/s served at 200 % of the peak"]
    assert [*map(float, cells)] == pytest.approx(goodputs, rel=0.01)
    assert "Orders/s served at 50 % of the peak" not in rows


def test_readme_has_at_most_300_words_before_its_picture():
    readme = (REPOSITORY_ROOT / "README.md").read_text()
    assert count_words(readme.partition("![")[0]) <= 300


def test_highest_overload_is_four_times_the_best_goodput_seen_before(runs):
    loads = findings_of(runs["overload"]).latency.loads
    for name, highest in loads["four times the peak"].targets.items():
        best = loads["twice the peak"].targets[name].medians["goodput_orders_per_s"]
        assert highest.scheduled_orders_per_s == pytest.approx(4 * best.value, rel=0.2)
