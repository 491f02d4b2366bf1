"""Tests that the default scenario's first screen is short and fits a terminal."""

from dataclasses import replace

import pytest

from chandlery.bench.analysis.failures.disasters import DisasterFindings, FaultTrial
from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.judging.choice import analyse_choice
from chandlery.bench.report.page import markdown_report, summary_lines
from chandlery.bench.workload.reading import find_scenario, load_scenario
from tests.bench.report.test_choice import CHAIN, Shop, make
from tests.bench.report.test_disaster_table import FAILED, WHOLE
from tests.bench.report.test_findings import with_peaks

pytestmark = pytest.mark.slow

WORDS_MAX = 150
DOWN = replace(WHOLE, has_stopped=True, turned_away_count=178)
SLOW = replace(WHOLE, downtime_s=0.6, delayed_count=11)
LOSS = replace(WHOLE, **FAILED, lost_count=6, money_lost_share=0.07)
EFFECTS = [
    (DOWN, SLOW, SLOW, SLOW),
    (LOSS, SLOW, WHOLE, WHOLE),
    (LOSS, LOSS, LOSS, LOSS),
    (LOSS, LOSS, LOSS, SLOW),
    (LOSS, LOSS, LOSS, LOSS),
]
"""The usual kinds of outcome, by fault trial and target."""


@pytest.fixture(scope="module")
def findings(tmp_path_factory):
    shops = {
        "single": Shop(),
        "replicated": Shop(),
        "validators-4": replace(CHAIN, clients_verify=False),
        "validators-4-proven": CHAIN,
    }
    result = with_peaks(make(tmp_path_factory.mktemp("run"), shops), 89, 225, 280, 113)
    for target in result.targets:
        target.descriptor.software["backup"] = "daily"
    replicated = result.targets[1].descriptor
    larger = replace(replicated, components=replicated.components * 2)
    result.targets[1] = replace(result.targets[1], descriptor=larger)
    names = load_scenario(find_scenario("choose")).fault_trial_names
    disasters = DisasterFindings(
        [
            FaultTrial(name, dict(zip(shops, effects, strict=True)))
            for name, effects in zip(names, EFFECTS, strict=True)
        ]
    )
    found = findings_of(result)
    choice = analyse_choice(result, found.throughput, disasters)
    return replace(found, disasters=disasters, choice=choice)


def test_first_screen_has_few_words_beside_its_table(findings):
    screen = markdown_report(findings).partition("## Findings")[0]
    text = " ".join(line for line in screen.splitlines() if not line.startswith("|"))
    assert "113 orders/s against 280" in text
    assert sum(word not in "#-·" for word in text.split()) <= WORDS_MAX


def test_terminal_shows_the_four_setups_side_by_side(findings):
    rows = [line.split() for line in summary_lines(findings)]
    assert ["Servers", "1", "8", "4", "4"] in rows
