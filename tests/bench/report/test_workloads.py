"""Tests of the analysis and the reports of a stored run of a user's workload."""

import argparse
import json
import re
import shutil
import tomllib
from collections.abc import Callable
from dataclasses import asdict, replace
from html import escape
from pathlib import Path

import pytest
import tomlkit

from chandlery.bench.analysis.comparing.setting_changes import manifest_differences
from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.published import read_run
from chandlery.bench.analysis.run import RunResult, analyse_run
from chandlery.bench.cli import configure
from chandlery.bench.commands.runs import publish_report
from chandlery.bench.errors import BenchError
from chandlery.bench.live.server import WatchedTarget
from chandlery.bench.report.audit import audit_section, audit_summary
from chandlery.bench.report.condition import gate_exit_code
from chandlery.bench.report.figures import run_as_json
from chandlery.bench.report.markdown import escape_markdown
from chandlery.bench.report.page import (
    markdown_report,
    summary_lines,
    write_html_report,
)
from chandlery.bench.results.folder import MANIFEST_FILE, RunFolder, write_json
from chandlery.bench.results.samples import (
    AuditedWrite,
    AuditSnapshot,
    LineWriter,
    audit_json,
    iterate_records,
)
from chandlery.bench.running.trial_progress import trial_progress_line
from chandlery.bench.workload.adapting import adapt_scenario_to_workload
from chandlery.bench.workload.profile import (
    OperationProfile,
    SourceFileDigest,
    WorkloadProfile,
)
from chandlery.bench.workload.reading import parse_scenario
from chandlery.common.commands import ExitCode
from tests.bench import made_run
from tests.bench.reporting import evaluate_gate_conditions, metric_changes, with_peaks

TOKENS = WorkloadProfile(
    name="tokens",
    operations=(
        OperationProfile("transfer", "write"),
        OperationProfile("get_balance", "read"),
    ),
    counted=("transfer",),
    audited=("transfer",),
    main_read="get_balance",
    noun="transfer",
    plural="transfers",
    file="/nowhere/workload.py",
    digests=(SourceFileDigest("workload.py", "a" * 64),),
)
UNAUDITED = replace(TOKENS, audited=())
SHOP_WORDS = re.compile(
    r"\b(orders?|buyers?|shop|shoppers?|customers?|candles?|catalogue|browse|stock|"
    r"money|place_order|bought|buying|browsing|purchases?|visits?|visitors?|holiday)\b",
    re.IGNORECASE,
)
Keys = Callable[[list[str]], list[str]]


def profile(kind: str, first: str, second: str) -> WorkloadProfile:
    """Return a workload with two counted operations of one kind."""
    return replace(
        TOKENS,
        operations=(OperationProfile(first, kind), OperationProfile(second, kind)),
        counted=(first, second),
        audited=(first, second) if kind == "write" else (),
        main_read=first if kind == "read" else "",
        noun=kind,
        plural=f"{kind}s",
    )


def stored_run(
    root: Path, workload: WorkloadProfile, read_back: Keys = list, has_chain=False
) -> RunFolder:
    """Store a run of one server that is down for 6 s. Each of the workload's two
    operations runs ten times a second; the first takes 10 ms, and the second 30 ms.
    `read_back` turns the acknowledged keys into the stored ones. `has_chain` adds a
    chain with the same history.
    """
    tables = tomllib.loads(made_run.SCENARIO.source) | {"summary": "A test."}
    text = tomlkit.dumps(
        adapt_scenario_to_workload(tables, "made.toml", True, workload)
    )
    run = RunFolder.create(root, "made")
    (run.path / "scenario.toml").write_text(text)
    made_run.add_target(
        run, made_run.descriptor("central", "single", ["server"]), 10, 6
    )
    trial = run.trial_folder("single", 1)
    records = [
        replace(
            record,
            session=2 * record.session + record.step,
            step=0,
            operation=workload.operation_names[record.step],
            visit=workload.operation_names[record.step],
            final_ns=record.final_ns + record.step * 20 * made_run.MS,
            order=None,
            amount=None,
        )
        for record in iterate_records(trial / "history.jsonl")
    ]
    for name in ("history.jsonl", "audit.json"):
        (trial / name).unlink()
    history = LineWriter(trial / "history.jsonl")
    for record in records:
        history.write_operation(record)
    history.close()
    if workload.audited:
        written = [r for r in records if r.operation in workload.audited]
        keys = read_back([r.reference for r in written if r.outcome == "ok"])
        write_json(
            trial / "audit.json", audit_json(AuditSnapshot.from_idempotency_keys(keys))
        )
    names = ["single"]
    if has_chain:
        names.append("validators-4-proven")
        chain = made_run.descriptor("chain", names[1], ["validator"] * 4)
        made_run.add_target(run, chain, 10, 6)
        copy = run.trial_folder(names[1], 1)
        for name in ("history.jsonl", "audit.json"):
            (copy / name).unlink()
            if (trial / name).exists():
                shutil.copy(trial / name, copy)
    scenario = asdict(parse_scenario(text, "made.toml"))
    del scenario["source"]
    manifest = made_run.manifest_of(run, names, text) | {"scenario": scenario}
    write_json(run.path / MANIFEST_FILE, manifest)
    return run


def main(words: list[str]) -> int:
    """Run a command of `chandlery bench` in this process, and return its exit code."""
    parser = argparse.ArgumentParser()
    configure(parser)
    arguments = parser.parse_args(words)
    return int(arguments.run(arguments))


def outputs_of(result: RunResult) -> dict[str, str]:
    """Return the text that a reader sees in each format."""
    page = write_html_report(
        findings_of(result), result.folder / "report.html"
    ).read_text()
    hidden = r"<(script|style|pre)\b.*?</\1>|<[^>]*>"
    gate = evaluate_gate_conditions(result, result)
    return {
        "html": re.sub(hidden, " ", page, flags=re.DOTALL),
        "markdown": markdown_report(findings_of(result)),
        "terminal": " ".join(summary_lines(findings_of(result))),
        "progress": trial_progress_line(result.targets[0].trials[0]),
        "gate": " ".join(f"{one.name}: {one.detail}" for one in gate),
    }


@pytest.mark.parametrize(
    "workload",
    [
        TOKENS,
        UNAUDITED,
        profile("write", "mint", "burn"),
        profile("read", "get", "find"),
    ],
    ids=["one write", "no read-back", "two writes", "only reads"],
)
def test_reports_of_a_custom_workload_contain_no_shop_terminology(
    tmp_path: Path, workload: WorkloadProfile
) -> None:
    result = analyse_run(stored_run(tmp_path, workload, has_chain=True))
    outputs = outputs_of(result)
    for name, text in outputs.items():
        assert SHOP_WORDS.findall(text) == [], name
        assert workload.plural in text, name
        assert ("not audited" in text) is (not workload.audited), name
    outputs["diff"] = " ".join(one.label for one in metric_changes(result, result))
    for name in ("html", "markdown", "terminal", "diff"):
        assert all(
            operation in outputs[name] for operation in workload.operation_names
        ), name


def test_load_sweep_of_a_custom_workload_is_reported_without_shop_terminology(tmp_path):
    run = stored_run(tmp_path, TOKENS, has_chain=True)
    with (run.path / "scenario.toml").open("a") as scenario:
        scenario.write("\n[knee]\n")
    outputs = outputs_of(with_peaks(analyse_run(run), 100, 200))
    assert "Peak transfers/s" in outputs["html"]
    for name, text in outputs.items():
        assert SHOP_WORDS.findall(text) == [], name


async def test_live_page_takes_its_words_from_the_workload(tmp_path):
    own = await WatchedTarget(stored_run(tmp_path, TOKENS), "single").live_page_state()
    assert all("transfer" in text for text in own["words"].values())
    assert own["picture"]["shoppers"]["plural"] == "transfers"
    shop = await WatchedTarget(made_run.make_run(tmp_path), "single").live_page_state()
    assert shop["words"]["completed_plural"] == "candles sold"


def test_names_that_a_user_chose_keep_their_spelling_even_if_the_shop_uses_them(
    tmp_path,
):
    workload = replace(
        profile("write", "place_order", "browse"),
        name="candle shop",
        noun="eTicket",
        plural="eTickets",
    )
    outputs = outputs_of(analyse_run(stored_run(tmp_path, workload, has_chain=True)))
    for name, text in outputs.items():
        assert set(re.findall("(?i)eticket", text)) == {"eTicket"}, name
        assert set(SHOP_WORDS.findall(text)) <= {"place_order", "browse"}, name
    assert "place_order latency" in outputs["html"]
    assert "browse latency" in outputs["html"]


def test_workload_without_writes_has_no_audit_section(tmp_path):
    result = analyse_run(stored_run(tmp_path, profile("read", "get", "find")))
    assert audit_section(findings_of(result).audit).blocks == []


@pytest.mark.parametrize("kind", ["write", "read"])
def test_overall_throughput_and_latency_combine_both_operations_of_a_workload(
    tmp_path: Path, kind: str
) -> None:
    figures = run_as_json(
        findings_of(analyse_run(stored_run(tmp_path, profile(kind, "a", "b"))))
    )
    (target,) = figures["targets"]
    medians = {
        name: one["median"] for name, one in target["medians"]["declared"].items()
    }
    assert medians["goodput_orders_per_s"] == pytest.approx(20, rel=0.01)
    assert medians["a.latency_ms_p50"] == pytest.approx(10, rel=0.01)
    assert medians["b.latency_ms_p50"] == pytest.approx(30, rel=0.01)
    assert medians["order_latency_ms_p95"] == pytest.approx(30, rel=0.01)
    assert target["outages"][0]["outage_s"] == pytest.approx(6, abs=0.2)
    assert target["outages"][0]["left"] == 120


@pytest.mark.parametrize(
    ("read_back", "kind", "words"),
    [
        (lambda keys: keys[:-2], "lost", "2 lost"),
        (lambda keys: keys + keys[-2:], "duplicated", "2 duplicated"),
        (lambda keys: [*keys, "x", "y"], "unexpected", "2 unexpected"),
    ],
)
def test_audit_detects_lost_duplicated_and_unexpected_writes_by_key(
    tmp_path: Path, read_back: Keys, kind: str, words: str
) -> None:
    run = stored_run(tmp_path, profile("write", "mint", "burn"), read_back)
    result = analyse_run(run)
    counts = run_as_json(findings_of(result))["targets"][0]["trials"][0]["orders"]
    wrong = {name: counts[name] for name in ("lost", "duplicated", "unexpected")}
    assert wrong == dict.fromkeys(wrong, 0) | {kind: 2}
    assert counts["altered"] is None
    assert words in audit_summary(findings_of(result).audit)
    assert (
        gate_exit_code(evaluate_gate_conditions(result, None)) is ExitCode.CHECK_FAILED
    )


def test_report_of_an_unaudited_workload_makes_no_claim_about_lost_writes(
    tmp_path: Path,
) -> None:
    result = analyse_run(stored_run(tmp_path, UNAUDITED))
    for name, text in outputs_of(result).items():
        assert not re.search(
            r"none lost|\b0 of \S+ transfers lost|\bpass(ed)?\b(?! --)", text
        ), name
    figures = run_as_json(findings_of(result))
    (target,) = figures["targets"]
    assert figures["audited"] is False
    assert target["outages"][0]["orders_lost"] is None
    assert target["trials"][0]["orders"] is None
    assert result.is_valid
    assert result.passes_all_checks


def test_ci_gate_fails_a_run_with_unaudited_writes_unless_explicitly_allowed(
    tmp_path: Path,
) -> None:
    path = str(stored_run(tmp_path, UNAUDITED).path)
    assert main(["gate", path]) == ExitCode.INVALID_MEASUREMENT
    assert main(["gate", path, "--allow-unaudited"]) == ExitCode.OK
    assert (
        main(["gate", str(stored_run(tmp_path, profile("read", "a", "b")).path)])
        == ExitCode.OK
    )


@pytest.mark.parametrize(
    ("operation", "limit", "code"),
    [
        ("transfer", "quantile = 0.5\nlatency_ms = 20", ExitCode.OK),
        ("get_balance", "quantile = 0.5\nlatency_ms = 20", ExitCode.CHECK_FAILED),
        ("get_balance", "success_share = 1", ExitCode.OK),
        ("transfer", "quantile = 0.999\nlatency_ms = 20", ExitCode.INVALID_MEASUREMENT),
    ],
)
def test_gate_judges_each_operation_by_its_threshold(tmp_path, operation, limit, code):
    path = stored_run(tmp_path, TOKENS).path
    with (path / "scenario.toml").open("a") as scenario:
        scenario.write(f'\n[[threshold]]\noperation = "{operation}"\n{limit}\n')
    assert main(["gate", str(path)]) == code


def test_threshold_needs_a_known_operation_and_a_limit():
    with pytest.raises(BenchError, match=r"(?s)brwose.*set latency_ms"):
        parse_scenario('threshold = [{ operation = "brwose" }]', "limits.toml")


def test_report_lists_a_lost_request_with_its_id_as_text(tmp_path):
    run = stored_run(tmp_path, TOKENS)
    kept = AuditedWrite("1", "ok", 1, "POST /notes", "transfer", "a" * 64, 3)
    lost = replace(kept, reference="<b>2", copies=0, request="POST /tags")
    audit = replace(AuditSnapshot.from_idempotency_keys(["1"]), writes=(kept, lost))
    write_json(run.trial_folder("single", 1) / "audit.json", audit_json(audit))
    assert main(["report", str(run.path)]) == ExitCode.CHECK_FAILED
    page = (run.path / "report.html").read_text()
    assert "2 acknowledged writes found 1 lost" in page
    assert "POST /tags" in page
    assert "&lt;b&gt;2" in page


def test_audit_summary_names_write_operations_that_were_not_audited(
    tmp_path: Path,
) -> None:
    workload = replace(profile("write", "mint", "ping"), audited=("mint",))
    result = analyse_run(stored_run(tmp_path, workload))
    assert result.passes_all_checks
    assert "ping were not audited" in audit_summary(findings_of(result).audit)
    assert "not audited: ping" in [
        one.detail for one in evaluate_gate_conditions(result, None)
    ]


def test_run_of_an_audited_workload_fails_if_its_audit_file_is_missing(
    tmp_path: Path,
) -> None:
    run = stored_run(tmp_path, TOKENS)
    (run.trial_folder("single", 1) / "audit.json").unlink()
    result = analyse_run(run)
    assert not result.passes_all_checks
    assert "Not audited" in audit_summary(findings_of(result).audit)
    assert "lost" not in audit_summary(findings_of(result).audit)


def test_markup_in_workload_names_is_escaped_in_every_report_format(
    tmp_path: Path,
) -> None:
    markup = "<img src=x>[a](b)|*c*"
    workload = replace(
        profile("write", f"{markup}1", "b"),
        name=markup,
        noun=markup,
        plural=f"{markup}s\x1b",
    )
    result = analyse_run(stored_run(tmp_path, workload))
    page = write_html_report(findings_of(result), tmp_path / "report.html").read_text()
    assert "<img" not in page
    assert escape(markup) in page
    markdown = publish_report(result, tmp_path / "page").read_text()
    assert escape_markdown(markup) == r"\<img src=x\>\[a\](b)&#124;\*c\*"
    assert escape_markdown(markup) in markdown
    assert not re.search(r"(?<!\\)<img|\|\*c", markdown)
    assert "\x1b" not in "".join(summary_lines(findings_of(result)))


def test_publishing_keeps_the_summary_if_operation_and_field_names_collide(
    tmp_path: Path,
) -> None:
    result = analyse_run(stored_run(tmp_path, profile("write", "curve", "workload")))
    publish_report(result, tmp_path / "page")
    published = read_run(RunFolder.open(tmp_path / "page"))
    assert summary_lines(findings_of(published)) == summary_lines(findings_of(result))


def test_published_run_does_not_reveal_the_local_path_of_the_workload_file(
    tmp_path: Path,
) -> None:
    workload = replace(TOKENS, file="/home/zoë/private/workload.py")
    publish_report(analyse_run(stored_run(tmp_path, workload)), tmp_path / "page")
    for file in (tmp_path / "page").iterdir():
        assert "/private/" not in file.read_text(encoding="utf-8"), file
    assert read_run(RunFolder.open(tmp_path / "page")).workload.file == "workload.py"


def test_commands_on_a_stored_run_do_not_execute_its_workload(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file, marker = tmp_path / "workload.py", tmp_path / "executed"
    file.write_text(f"open({str(marker)!r}, 'w').close()\n")
    run = stored_run(tmp_path, replace(TOKENS, file=str(file))).path
    (run / "workload.py").write_text(file.read_text())
    assert main(["report", str(run), "--json"]) == ExitCode.OK
    assert json.loads(capsys.readouterr().out)["workload"]["counted"] == ["transfer"]
    assert main(["publish", str(run), "--to", str(tmp_path / "page")]) == ExitCode.OK
    assert main(["diff", str(run), str(tmp_path / "page")]) == ExitCode.OK
    assert main(["gate", str(run)]) == ExitCode.OK
    assert not marker.exists()


def test_runs_can_be_compared_after_the_workloads_code_changed(tmp_path: Path) -> None:
    edited = replace(TOKENS, digests=(SourceFileDigest("workload.py", "b" * 64),))
    before, after = (analyse_run(stored_run(tmp_path, one)) for one in (TOKENS, edited))
    (line,) = manifest_differences(before.manifest, after.manifest)
    assert line.startswith("workload file workload.py")
    assert any(
        "transfer latency p50" in one.name
        for one in evaluate_gate_conditions(after, before)
    )


def test_runs_of_different_workloads_are_not_compared(tmp_path: Path) -> None:
    tokens = analyse_run(stored_run(tmp_path, TOKENS))
    shop = analyse_run(made_run.make_run(tmp_path))
    assert metric_changes(shop, tokens) == metric_changes(tokens, shop) == []
    assert "workload name: candle shop and tokens" in manifest_differences(
        shop.manifest, tokens.manifest
    )
    with pytest.raises(BenchError, match="different workloads"):
        evaluate_gate_conditions(tokens, shop)
