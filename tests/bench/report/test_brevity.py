"""Tests that reports say each thing briefly and once, and draw only comparisons."""

import re
from dataclasses import replace
from functools import cache
from html import unescape

import pytest

from chandlery.bench.analysis.findings import RunFindings, findings_of
from chandlery.bench.report.caveats import all_caveats
from chandlery.bench.report.overview import build_overview
from chandlery.bench.report.page import html_report, summary_lines
from chandlery.bench.report.sections import detail_chapters
from chandlery.bench.results.document import Chart, CollapsedDetails
from tests.bench.released_runs import released_run

pytestmark = pytest.mark.slow

SCENARIOS = ["standard", "recovery", "scaling", "world"]
TERMINAL_WORDS_MAX = 660
"""The limit for `standard`, whose four setups and six faults give the longest table."""


@cache
def published(scenario: str, target_count: int | None = None) -> RunFindings:
    result = released_run(scenario)
    return findings_of(replace(result, targets=result.targets[:target_count]))


def sentences(text: str) -> list[str]:
    return re.split(r"(?<=\.) (?=[A-Z])", text) if text else []


@pytest.mark.parametrize("target_count", [None, 1, 2])
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_each_finding_is_one_sentence_of_at_most_25_words(scenario, target_count):
    findings = build_overview(published(scenario, target_count)).findings
    assert findings
    for finding in findings:
        assert sentences(finding.sentence) == [finding.sentence]
        assert len(finding.sentence.split()) <= 25, finding.sentence


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_each_caveat_appears_once_on_the_page(scenario):
    findings = published(scenario)
    overview = build_overview(findings)
    texts = [*all_caveats(findings), *overview.warnings, overview.audit]
    texts += [text for f in overview.findings for text in (f.caveat, f.spread_note)]
    page = " ".join(unescape(re.sub("<[^>]*>", "", html_report(findings))).split())
    caveats = [sentence for text in texts for sentence in sentences(text)]
    assert len(caveats) > 5
    assert {caveat for caveat in caveats if page.count(caveat) != 1} == set()


@pytest.mark.parametrize(
    ("scenario", "words"),
    [("recovery", "more than half"), ("world", "timeouts(, which)? differ")],
)
def test_caveats_do_not_repeat_why_a_finding_has_no_ranking(scenario, words):
    assert len(re.findall(words, html_report(findings_of(released_run(scenario))))) == 1


@pytest.mark.parametrize("scenario", ["standard", "world"])
def test_single_setup_gets_no_chart_with_a_single_value(scenario):
    findings = published(scenario, 1)
    [latency] = re.findall(
        r'data-finding="latency".*?</article>', html_report(findings), re.DOTALL
    )
    assert "<svg" not in latency
    blocks = [
        inner
        for chapter in detail_chapters(findings)
        for block in chapter.blocks
        for inner in (block.blocks if isinstance(block, CollapsedDetails) else [block])
    ]
    charts = [block for block in blocks if isinstance(block, Chart)]
    assert charts
    assert [chart.title for chart in charts if len(chart.data_table.rows) < 2] == []


def test_terminal_summary_stays_short():
    words = " ".join(summary_lines(published("standard"))).split()
    assert len(words) <= TERMINAL_WORDS_MAX
