"""Checks the README's explanations against the published data.

If new measurements fail one of these tests, rewrite the finding. Do not measure again.
"""

import pytest

from chandlery.bench.analysis.comparison import Outcome, compare
from chandlery.bench.analysis.headline import headline_figures
from tools.readme_findings import (
    FAILOVER_TARGETS,
    failover_experiments,
    findings_blocks,
    rounded,
)
from tools.republish import published_runs


@pytest.fixture(scope="module")
def runs():
    return published_runs()


def figures(run, key):
    return {t.name: headline_figures(run, t)[key].figure for t in run.targets}


@pytest.mark.parametrize(
    ("value", "text"),
    [(0.47, "0.5"), (6.71, "6.7"), (9.97, "10"), (22.6, "23"), (133, "130")],
)
def test_figures_are_rounded_to_their_accuracy(value, text):
    assert rounded(value) == text


@pytest.mark.lint
def test_the_chain_has_the_highest_latency(runs):
    latencies = figures(runs["standard"], "order_latency_ms_p50")
    chain = latencies.pop("validators-4")
    outcomes = {compare(chain, other).outcome for other in latencies.values()}
    assert outcomes == {Outcome.WORSE}


@pytest.mark.lint
@pytest.mark.parametrize(
    ("before", "after"),
    [("horizontal-web-1", "horizontal-web-4"), ("validators-4", "validators-4-size-2")],
)
def test_web_servers_scale_by_number_and_validators_by_size(runs, before, after):
    peaks = figures(runs["scaling"], "peak")
    assert compare(peaks[after], peaks[before]).outcome is Outcome.BETTER


@pytest.mark.lint
@pytest.mark.parametrize("target", FAILOVER_TARGETS)
def test_replicated_backends_survive_a_machine_loss(runs, target):
    run = runs["standard"]
    outages = [o for e in failover_experiments(run) for o in e.valid_outages(target)]
    assert {outage.has_recovered for outage in outages} == {True}


@pytest.mark.lint
def test_stated_downtime_covers_every_replicated_database(runs):
    run = runs["standard"]
    experiment = failover_experiments(run)[0]
    names = {target.name for target in run.targets} - {"single", "validators-4"}
    worst_s = max(max(experiment.downtimes_s(name)) for name in names)
    assert f"down for up to {rounded(worst_s)} s" in str(findings_blocks(run))


@pytest.mark.lint
def test_no_published_run_lost_an_order(runs):
    lost = {f.value for run in runs.values() for f in figures(run, "lost").values()}
    assert lost == {0}
