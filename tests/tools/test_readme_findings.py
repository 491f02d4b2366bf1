"""Checks the README's explanations against the published data.

If new measurements fail one of these tests, rewrite the finding. Do not measure again.
"""

import pytest

from chandlery.bench.analysis.comparing.comparison import Outcome, compare
from chandlery.bench.analysis.failures.disasters import analyse_disasters
from chandlery.bench.analysis.headline import headline_figures
from chandlery.bench.analysis.throughput.scaling import (
    scaling_steps,
    session_rate_figure,
    steps_with_equal_cores,
)
from tools.readme_findings import (
    FAILOVER_TARGETS,
    ORDERING_MIX,
    failover_experiments,
    findings_blocks,
    peak_of,
    rounded,
)
from tools.republish import REPOSITORY_ROOT, published_runs

CHAINS = ("validators-4", "validators-4-proven")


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
    chains = [latencies.pop(name) for name in CHAINS]
    outcomes = {
        compare(chain, database).outcome
        for chain in chains
        for database in latencies.values()
    }
    assert outcomes == {Outcome.WORSE}


@pytest.mark.lint
def test_six_web_servers_have_a_higher_peak_than_the_chain(runs):
    names = ("replicated-web-6", "validators-4")
    peaks = (session_rate_figure(peak_of(runs["standard"], name)) for name in names)
    assert compare(*peaks).outcome is Outcome.BETTER


@pytest.mark.lint
@pytest.mark.parametrize(
    ("mix", "outcome"),
    [(None, Outcome.NOT_DISTINGUISHED), (ORDERING_MIX, Outcome.BETTER)],
)
def test_replicated_postgresql_leads_the_chain_only_with_orders_alone(
    runs, mix, outcome
):
    peaks = (peak_of(runs["standard"], name, mix) for name in FAILOVER_TARGETS)
    assert compare(*map(session_rate_figure, peaks)).outcome is outcome


@pytest.mark.lint
def test_with_equal_cores_the_chain_has_the_higher_peak(runs):
    database, chain = steps_with_equal_cores(scaling_steps(runs["scaling"]))
    assert database.total_cores == pytest.approx(chain.total_cores)
    assert database.saturated_role == "web"
    peaks = (session_rate_figure(step.peak) for step in (chain, database))
    assert compare(*peaks).outcome is Outcome.BETTER


@pytest.mark.lint
def test_only_verifying_clients_survive_a_dishonest_operator(runs):
    [effects] = [
        disaster.effect_by_target
        for disaster in analyse_disasters(runs["disasters"]).disasters
        if disaster.name == "one operator is dishonest"
    ]
    assert not any(effect.not_measured_reason for effect in effects.values())
    survivors = {name for name, effect in effects.items() if effect.is_survived}
    assert survivors == {"validators-4-proven"}
    assert effects["redundant"].changed_count
    assert not any(target.descriptor.has_backup for target in runs["disasters"].targets)


@pytest.mark.lint
@pytest.mark.parametrize("target", FAILOVER_TARGETS)
def test_replicated_backends_survive_a_machine_loss(runs, target):
    run = runs["standard"]
    outages = [o for e in failover_experiments(run) for o in e.valid_outages(target)]
    assert {outage.has_recovered for outage in outages} == {True}


@pytest.mark.lint
def test_the_chain_fails_over_sooner_than_every_replicated_database(runs):
    run = runs["standard"]
    names = {target.name for target in run.targets} - {"single", *CHAINS}
    for experiment in failover_experiments(run):
        downtimes_s = [s for name in names for s in experiment.downtimes_s(name)]
        assert max(experiment.downtimes_s("validators-4")) < min(downtimes_s)
        assert f"{round(max(downtimes_s), 1):g} s" in str(findings_blocks(runs))


@pytest.mark.lint
def test_no_published_run_without_a_disaster_lost_an_order(runs):
    others = [run for name, run in runs.items() if name != "disasters"]
    assert {f.value for run in others for f in figures(run, "lost").values()} == {0}


@pytest.mark.lint
def test_findings_are_short():
    readme = (REPOSITORY_ROOT / "README.md").read_text()
    findings = readme.partition("<!-- findings")[2].partition("<!-- end of findings")[0]
    words = [word for word in findings.split() if any(map(str.isalnum, word))]
    assert 0 < len(words) <= 330
