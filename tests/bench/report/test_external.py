"""Tests of what reports say about the trust and the resources of external targets."""

import json
from pathlib import Path
from typing import Any

import pytest

from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.published import read_run
from chandlery.bench.analysis.run import RunResult, analyse_run
from chandlery.bench.analysis.setups import run_setup
from chandlery.bench.commands.runs import publish_report
from chandlery.bench.report.figures import run_as_json
from chandlery.bench.report.page import (
    markdown_report,
    summary_lines,
    write_html_report,
)
from chandlery.bench.report.targets import targets_section
from chandlery.bench.results.folder import (
    MANIFEST_FILE,
    RunFolder,
    read_json,
    write_json,
)
from tests.bench.made_run import make_series
from tests.bench.report.test_headline import cell, rewrite

CHAIN = "validators-4"
BY_URL = {"rung": "by URL", "components": [], "control": None}


def external(
    root: Path, name: str, changes: dict[str, Any], chain_ms=900.0
) -> RunFolder:
    """Return a run of a server and a chain, in which the target `name` is external."""
    run = make_series(root, {"single": [10.0] * 2, CHAIN: [chain_ms] * 2})
    manifest = read_json(run.path / MANIFEST_FILE)
    texts = [f"{n}:chain=FILE" if n == name else n for n in manifest["targets"]]
    write_json(run.path / MANIFEST_FILE, manifest | {"target_texts": texts})
    facts = read_json(run.target_folder(name) / "target.json")
    facts["descriptor"] |= changes
    write_json(run.target_folder(name) / "target.json", facts)
    if facts["descriptor"]["control"] is None:
        for samples in run.target_folder(name).glob("*/components.jsonl"):
            rewrite(samples, lambda lines: [])
    return run


def target_of(result: RunResult, name: str) -> dict[str, Any]:
    return next(
        t for t in run_as_json(findings_of(result))["targets"] if t["name"] == name
    )


@pytest.mark.parametrize(
    ("consensus", "trusted"),
    [
        ({"validators": 4}, "3 of 4 operators"),
        ({"validators": 3}, "every validator"),
        ({"validators": 7, "protocol": "clique"}, "every validator"),
        (None, "unknown"),
    ],
)
def test_external_chain_counts_as_bft_only_with_four_or_more_bft_validators(
    tmp_path, consensus, trusted
) -> None:
    run = external(tmp_path, CHAIN, BY_URL | {"consensus": consensus}, chain_ms=10.0)
    table = targets_section(run_setup(analyse_run(run))).blocks[0]
    assert table.rows[-1][-1].startswith(trusted)


@pytest.mark.parametrize(
    ("name", "changes", "part"),
    [
        (CHAIN, BY_URL, "all components"),
        (
            "single",
            {"components": [{"name": "server1", "role": "web"}]},
            "the external database",
        ),
    ],
)
def test_cpu_and_disk_totals_are_shown_as_not_measured_if_components_lack_data(
    tmp_path, name, changes, part
) -> None:
    result = analyse_run(external(tmp_path, name, changes))
    publish_report(result, tmp_path / "published")
    for shown in (result, read_run(RunFolder.open(tmp_path / "published"))):
        for row in ("CPU per order", "Disk writes"):
            assert cell(shown, row, name) == "not measured"
        figures = target_of(shown, name)
        assert figures["not_measured"]["cpu_ms_per_order"] == part
        assert figures["medians"]["low"]["cpu_ms_per_order"]["median"] is None
        assert "cpu_ms_per_order" not in json.dumps(
            run_as_json(findings_of(shown))["ratios"]
        )
    page = write_html_report(findings_of(result), tmp_path / "report.html").read_text()
    for text in (
        page,
        markdown_report(findings_of(result)),
        "\n".join(summary_lines(findings_of(result))),
    ):
        assert "CPU and disk were not measured" in text


def test_rate_limit_hits_of_all_load_generators_are_summed(tmp_path) -> None:
    run = external(tmp_path, CHAIN, BY_URL)
    line = json.dumps({"limit": "rate", "requests": 3, "message": "slow down"})
    (run.trial_folder(CHAIN, 1) / "observations.jsonl").write_text(f"{line}\n{line}\n")
    result = analyse_run(run)
    assert [hit["requests"] for hit in target_of(result, CHAIN)["limits_hit"]] == [6]
    assert "rate limit 6 times" in " ".join(summary_lines(findings_of(result)))
