"""Tests of the sentences and bars that open a report, on runs with known figures."""

import re
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from chandlery.bench.analysis.comparing.comparison import Figure
from chandlery.bench.analysis.findings import findings_of
from chandlery.bench.analysis.judging.conditions import PY_EVM_LABEL
from chandlery.bench.analysis.published import read_run
from chandlery.bench.analysis.run import RunResult, analyse_run
from chandlery.bench.analysis.setups import run_setup
from chandlery.bench.analysis.throughput.peak import PeakRound
from chandlery.bench.analysis.throughput.sweep import ServerLoad
from chandlery.bench.report.failures.finding import failure_finding
from chandlery.bench.report.findings import finding_statements
from chandlery.bench.report.latency import latency_finding
from chandlery.bench.report.markdown import escape_markdown
from chandlery.bench.report.overview import build_overview
from chandlery.bench.report.page import html_report, markdown_report, summary_lines
from chandlery.bench.report.setups import NODE_LAG, Setup, describe_setups
from chandlery.bench.report.standings import (
    Standings,
    entry_with_figure,
    entry_without_figure,
)
from chandlery.bench.report.throughput import throughput_finding, throughput_rows
from chandlery.bench.results.allowance import CPU_ALLOWANCE_KEY, CPU_LIMITED_BY_QUOTA
from chandlery.bench.results.document import ReportTable, as_terminal_lines
from chandlery.bench.results.folder import RunFolder, to_json_data
from chandlery.bench.results.records import parse_detection_timeouts
from chandlery.bench.workload.scenario import LoadLevel, SessionMix, SweepSettings
from tests.bench.made_run import make_run, make_series
from tests.bench.released_runs import released_run
from tests.bench.report.test_choice import (
    FOR_GOOD_S,
    Shop,
    loses_an_order,
    make,
    refuses,
)
from tests.bench.report.test_page import first_screen_of
from tests.bench.reporting import repeated
from tests.common.wording import mentions

SERVER = "Single PostgreSQL server"
CHAIN = "4-validator blockchain"


@pytest.fixture(scope="module")
def result(tmp_path_factory):
    return analyse_run(make_run(tmp_path_factory.mktemp("run")))


def labels(finding):
    return [bar.label for bar in finding.bars]


def places(finding):
    return [label.rpartition(": ")[0] for label in labels(finding)]


def with_peaks(result, *rates, method=CPU_LIMITED_BY_QUOTA):
    """Keep one target per rate, and give it two rounds around that rate."""
    targets = []
    servers = [ServerLoad(name, "server", 0.1, 0.2) for name in "ab"]
    for target, rate in zip(result.targets, rates, strict=False):
        rounds = [
            PeakRound(number, "default", number, 8, rate + offset, rate, rate, servers)
            for number, offset in enumerate((-2, 2), 1)
        ]
        targets.append(replace(target, peak_rounds=rounds))
    manifest = result.manifest | {CPU_ALLOWANCE_KEY: {"method": method, "cores": 0.2}}
    return replace(result, targets=targets, manifest=manifest)


def test_each_finding_puts_the_best_setup_first(result):
    throughput, latency, failure = build_overview(
        findings_of(with_peaks(repeated(result), 100, 200))
    ).findings
    assert labels(throughput) == labels(failure) == [f"1st: {CHAIN}", f"2nd: {SERVER}"]
    assert labels(latency) == [f"1st: {SERVER}", f"2nd: {CHAIN}"]
    assert throughput.bars[0].spread == pytest.approx((168, 239), abs=0.5)
    assert mentions(throughput.sentence, CHAIN, "highest")
    assert mentions(latency.sentence, SERVER, "lowest")
    assert (throughput.bars[0].text, latency.bars[0].text) == ("200 orders/s", "10 ms")
    assert mentions(failure.sentence, CHAIN, "lowest downtime")
    assert failure.bars[1].text == "6 s"
    assert failure.bars[1].note == "60 buyers failed"


def test_all_formats_open_with_the_same_sentences_in_the_same_order(result):
    result = with_peaks(result, 100, 200)
    overview = build_overview(findings_of(result))
    assert mentions(overview.title, "PostgreSQL", "blockchain", "candle shop")
    parts = [overview.title, "One trial", "Servers", "No fault:"]
    parts += [finding.sentence for finding in overview.findings]
    parts += [overview.conclusion, overview.audit]
    terminal = summary_lines(findings_of(result))
    assert max(map(len, terminal)) <= 100
    html = first_screen_of(html_report(findings_of(result)))
    for text in (html, markdown_report(findings_of(result)), " ".join(terminal)):
        positions = [" ".join(text.split()).index(part) for part in parts]
        assert positions == sorted(positions)


@pytest.mark.parametrize("is_tie", [True, False])
@pytest.mark.parametrize("unranked_count", [0, 1, 3])
@pytest.mark.parametrize("count", [1, 2, 9])
def test_ranking_of_many_long_titles_is_one_short_sentence(
    count, unranked_count, is_tie
):
    title = "Replicated PostgreSQL with 4 web servers and a cache (2x database CPU)"
    entries = []
    for number in range(count + unranked_count):
        failure = f"failed the check {number}" if number >= count else ""
        setup = Setup(f"t{number}", title, "", "", None, failure)
        figure = Figure([1 if is_tie else 3**number] * 4)
        entries.append(entry_with_figure(setup, figure, "1 ms"))
    standings = Standings(entries, "median order latency", 1.1)
    sentence = standings.sentence("At 10 orders/s on average, ")
    assert len(sentence.split()) <= 25
    assert sentence.count(".") == 1
    assert ("cannot be ranked" in sentence) is bool(unranked_count)
    assert ("tied" in sentence) is (is_tie and count > 1)


@pytest.mark.parametrize("ranked_count", [0, 2])
def test_sentence_without_room_for_every_remark_keeps_the_first(ranked_count):
    setups = [Setup(f"setup-{n}", f"Setup {n}", "", "", None, "") for n in range(5)]
    remarks = ["did not recover", *(f"got no figure (reason {n} of 4)" for n in "1234")]
    entries = [
        replace(entry_without_figure(setup, ""), remark=remark)
        for setup, remark in zip(setups[ranked_count:], remarks, strict=False)
    ]
    entries += [
        entry_with_figure(setup, Figure([10**n]), "")
        for n, setup in enumerate(setups[:ranked_count])
    ]
    sentence = Standings(entries, "downtime", 1.1).sentence("After a server crash, ")
    assert len(sentence.split()) <= 25
    assert f"setup-{ranked_count} did not recover" in sentence
    assert ("cannot be ranked" in sentence) is bool(ranked_count)


def test_examples_of_earlier_releases_still_take_a_run(result):
    sentences = [
        finding.sentence for finding in build_overview(findings_of(result)).findings
    ]
    assert [
        finding.sentence for finding in finding_statements(findings_of(result))
    ] == sentences
    assert {SERVER, CHAIN} <= {
        setup.title for setup in describe_setups(run_setup(result))
    }


def test_close_peaks_of_two_rounds_tie(result):
    finding = throughput_finding(findings_of(with_peaks(result, 100, 108)).throughput)
    assert places(finding) == ["1st (tie)"] * 2
    assert "tied" in finding.sentence
    assert "too close" in finding.spread_note
    assert mentions(finding.sentence, "0.2 core per server")
    ranked = throughput_finding(findings_of(with_peaks(result, 100, 200)).throughput)
    assert "too close" not in ranked.spread_note


def test_distant_peaks_that_are_not_distinguished_do_not_tie(result):
    finding = throughput_finding(findings_of(with_peaks(result, 100, 140)).throughput)
    assert places(finding) == ["1st to 2nd"] * 2
    assert "too short to rank" in finding.sentence


def test_throughput_without_equal_allowances_is_stated_but_not_ranked(result):
    finding = throughput_finding(
        findings_of(with_peaks(result, 100, 200, method="")).throughput
    )
    assert labels(finding) == [SERVER, CHAIN]
    assert mentions(finding.sentence, "not ranked", "allowance")
    assert [bar.value for bar in finding.bars] == [100, 200]


def test_report_says_that_the_cpu_limit_does_not_apply_to_latency():
    result = released_run("standard")
    assert (
        "without faults or CPU limits"
        in latency_finding(findings_of(result).latency).note
    )
    assert "; workers sized for" in markdown_report(findings_of(result))


def test_slo_is_not_claimed_for_the_peaks_of_a_scaling_run():
    overview = build_overview(findings_of(released_run("scaling")))
    assert overview.conclusion.startswith("Outside the throughput measurement")


def test_latency_on_a_busy_machine_is_stated_but_not_ranked(result, monkeypatch):
    monkeypatch.setattr(RunResult, "is_machine_busy", lambda *_: True)
    finding = latency_finding(findings_of(result).latency)
    assert not any(places(finding))
    assert mentions(finding.sentence, "not ranked", "busy")
    assert [bar.text for bar in finding.bars[:2]] == ["10 ms", "900 ms"]


def test_latency_at_different_loads_is_not_ranked(result):
    load = LoadLevel(result.load_level_names[0], None, 0.5, with_fault=False)
    unequal = replace(result, scenario=replace(result.scenario, loads=(load,)))
    assert mentions(
        latency_finding(findings_of(unequal).latency).sentence,
        "not ranked",
        "different loads",
    )


def test_only_setup_gets_figures_but_no_place(result):
    for finding in build_overview(findings_of(with_peaks(result, 100))).findings:
        assert labels(finding) == [SERVER]
        assert finding.bars[0].text in finding.sentence
        assert not re.search("highest|lowest", finding.sentence)


def test_missing_setup_is_named_and_missing_measurement_is_left_out(result):
    assert [
        finding.key for finding in build_overview(findings_of(result)).findings
    ] == [
        "latency",
        "failure",
    ]
    for finding in build_overview(findings_of(repeated(result))).findings:
        assert places(finding) == ["1st", "2nd", ""]
        assert mentions(finding.sentence, "cdn", "not measured")


def test_setups_of_which_only_neighbours_overlap_are_not_called_tied(tmp_path):
    run = make_series(tmp_path, {"a": [10.0] * 2, "b": [13.0] * 2, "c": [17.0] * 2})
    [finding] = build_overview(findings_of(analyse_run(run))).findings
    assert places(finding) == ["1st to 3rd"] * 3
    assert not mentions(finding.sentence, "tie")


@pytest.mark.parametrize("defect", [loses_an_order, refuses])
def test_setup_that_loses_or_refuses_orders_is_not_the_fastest(tmp_path, defect):
    shops = {"single": Shop(spoil=defect), "v": Shop((900.0,), validators=4)}
    finding = latency_finding(findings_of(make(tmp_path, shops)).latency)
    assert mentions(finding.sentence.split(";")[1], SERVER)
    assert not mentions(finding.sentence, "lowest")


def test_setup_that_does_not_recover_comes_last(tmp_path):
    shops = {"single": Shop(outage_s=FOR_GOOD_S), "v": Shop(outage_s=30, validators=4)}
    finding = failure_finding(findings_of(repeated(make(tmp_path, shops))).failures)
    assert labels(finding) == [f"1st: {CHAIN}", f"2nd: {SERVER}"]
    assert finding.bars[1].is_endless
    assert mentions(finding.sentence, f"{SERVER} did not recover")


@pytest.fixture(scope="module")
def standard():
    return released_run("standard")


def test_different_timeouts_are_not_ranked_and_the_matching_run_is_named():
    finding = failure_finding(findings_of(released_run("world")).failures)
    assert not any(places(finding))
    assert mentions(finding.sentence, "validators-4 recovered")
    assert mentions(finding.sentence, "did not recover")
    assert mentions(finding.caveat, "not ranked", "--scenario matched")
    assert not mentions(finding.sentence, "lowest")


def with_timeouts(result, *trials):
    """Build a run from the chain's fault trial. Each of `trials` gives the name of a
    target, the name of its trial, and its detection timeout.
    """
    chain = result.targets[1]
    [model] = chain.trials
    by_target = {}
    for name, load, timeout in trials:
        role = "primary" if timeout.startswith("lease") else "validator"
        trial = replace(
            model,
            load_name=load,
            faults=[replace(fault, role=role) for fault in model.faults],
            raw_metadata=model.raw_metadata
            | {"timeouts": to_json_data(parse_detection_timeouts(timeout or ""))},
        )
        by_target.setdefault(name, []).append(trial)
    targets = [replace(chain, name=n, trials=own) for n, own in by_target.items()]
    loads = dict.fromkeys(load for _, load, _ in trials)
    faults = tuple(replace(result.scenario.faults[0], trial=load) for load in loads)
    scenario = replace(result.scenario, faults=faults)
    return repeated(replace(result, targets=targets, scenario=scenario))


@pytest.mark.parametrize("direction", [1, -1])
@pytest.mark.parametrize(("suffix", "trial"), [("", "short"), ("-detect-3s", "usual")])
def test_equal_timeouts_lead_and_defaults_follow(result, suffix, trial, direction):
    trials = [
        (f"shop{suffix}", trial, "lease 3 s (experimental)"),
        (f"chain{suffix}", trial, "round timer 3 s"),
        ("shop", "usual", "lease 20 s"),
        ("chain", "usual", "round timer 0.5 s"),
    ]
    finding = failure_finding(
        findings_of(with_timeouts(result, *trials[::direction])).failures
    )
    assert places(finding) == ["1st (tie)", "1st (tie)", "", ""]
    assert mentions(finding.sentence, "equal 3 s timeouts")
    assert {bar.group for bar in finding.bars[2:]} == {"Default settings, not ranked"}
    assert mentions(finding.caveat, "experiment", "Patroni")


def test_downtime_bar_shows_only_a_timeout_that_expired(standard):
    bars = [
        bar
        for bar in failure_finding(findings_of(standard).failures).bars
        if bar.target == "redundant"
    ]
    assert bars[-1].hollow_part == 20 < bars[-1].value
    assert "(20 + " in bars[-1].text
    crashes = [
        replace(t, trials=t.valid_trials_at("process crash")) for t in standard.targets
    ]
    bars = failure_finding(
        findings_of(replace(standard, targets=crashes)).failures
    ).bars
    assert [bar.hollow_part for bar in bars if bar.target == "redundant"] == [0]


def test_each_mix_names_its_bottleneck_and_has_a_bar(result):
    result = with_peaks(result, 100, 200)

    def rounds(target, mix, web_cores, database_cores):
        servers = [ServerLoad(name, "web", web_cores, 0.2) for name in "ab"]
        servers.append(ServerLoad("db", "database", database_cores, 0.2))
        return [replace(r, mix=mix, server_loads=servers) for r in target.peak_rounds]

    targets = [
        replace(
            t,
            peak_rounds=rounds(t, "default", 0.2, 0.1) + rounds(t, "orders", 0.1, 0.2),
        )
        for t in result.targets
    ]
    mix = SessionMix("orders", result.scenario.sessions)
    scenario = replace(result.scenario, knee=SweepSettings(), mixes=(mix,))
    throughput = findings_of(
        replace(result, targets=targets, scenario=scenario)
    ).throughput
    finding = throughput_finding(throughput)
    assert finding.bars[0].note == "3 servers · limit: web server"
    assert "(orders)" in finding.bars[1].text
    rows = {row[0]: row for row in throughput_rows(throughput) if isinstance(row, list)}
    assert mentions(rows["Limited by, orders"][1], "database")
    assert [bar.value for bar in finding.bars] == [200, 200, 100, 100]
    assert [bar.is_secondary for bar in finding.bars] == [False, True, False, True]
    unsaturated = throughput_finding(findings_of(result).throughput)
    assert "limit" not in unsaturated.bars[0].note


def test_equal_timeouts_are_not_quoted_if_the_timeouts_never_differed(result):
    trials = [(name, "usual", "lease 20 s") for name in "ab"]
    finding = failure_finding(findings_of(with_timeouts(result, *trials)).failures)
    assert all(places(finding))
    assert "timeout" not in finding.sentence


def test_setup_that_lost_an_order_gets_no_credit_under_equal_timeouts(tmp_path):
    [lossy] = make(tmp_path, {"single": Shop(spoil=loses_an_order)}).targets
    result = released_run("standard")
    *others, chain = result.targets
    chain = replace(chain, trials=[*chain.trials, *lossy.trials])
    finding = failure_finding(
        findings_of(replace(result, targets=[*others, chain])).failures
    )
    assert mentions(finding.sentence.split(";")[-1], "cannot be ranked")
    assert CHAIN not in finding.sentence.split(";")[0]
    assert f"Not ranked: {CHAIN}" in labels(finding)


def test_cpu_limit_and_equal_timeouts_are_as_prominent_as_the_rankings():
    result = released_run("standard")
    bold = " ".join(re.findall("<b>(.*?)</b>", html_report(findings_of(result))))
    assert mentions(bold, "core per server", "with equal", "timeouts")


def test_throughput_claims_no_common_cpu_limit_if_one_setup_has_larger_servers():
    result = released_run("standard")
    first, *others = result.targets
    cores = 2 * result.cpu_allowance.cores
    larger = [ServerLoad("server", "server", cores, cores)]
    rounds = [replace(counted, server_loads=larger) for counted in first.peak_rounds]
    first = replace(first, peak_rounds=rounds, probes=[])
    finding = throughput_finding(
        findings_of(replace(result, targets=[first, *others])).throughput
    )
    assert not mentions(finding.sentence, "per server")


def test_read_latency_is_mentioned_if_another_setup_wins_it(tmp_path):
    result = repeated(analyse_run(make_run(tmp_path)))
    assert "Reads" not in latency_finding(findings_of(result).latency).note
    result.targets[1].trials[0].operations["browse"].latency.quantiles_ms[0.5] = 1.0
    note = latency_finding(findings_of(result).latency).note
    assert mentions(note, "Reads", "validators-4", NODE_LAG)


def with_first_audit(result, **changes):
    first, *others = result.targets
    [trial] = first.trials
    trial = replace(trial, order_verdict=replace(trial.order_verdict, **changes))
    return replace(result, targets=[replace(first, trials=[trial]), *others])


def openings(result):
    html = first_screen_of(html_report(findings_of(result)))
    texts = (
        html,
        markdown_report(findings_of(result)),
        " ".join(summary_lines(findings_of(result))),
    )
    return [" ".join(text.split()) for text in texts]


@pytest.mark.parametrize("anomaly", ["duplicated", "altered", "unexpected"])
def test_setup_that_stores_wrong_data_takes_no_place(result, anomaly):
    overview = build_overview(
        findings_of(with_first_audit(result, **{anomaly: ("order",)}))
    )
    assert "1 was" in overview.audit
    for finding in overview.findings:
        assert f"Not ranked: {SERVER}" in labels(finding)


def test_many_good_reads_do_not_hide_refused_writes(tmp_path):
    result = analyse_run(make_run(tmp_path))
    operations = result.targets[0].trials[0].operations
    orders = operations["place_order"]
    operations["place_order"] = replace(orders, failure_count=orders.count // 2)
    operations["browse"] = replace(operations["browse"], count=1000 * orders.count)
    assert f"Not ranked: {SERVER}" in labels(
        latency_finding(findings_of(result).latency)
    )


def test_every_format_warns_of_py_evm_and_of_an_unused_database(result, monkeypatch):
    monkeypatch.setattr(
        "chandlery.bench.analysis.judging.conditions.executor_names",
        lambda _: [PY_EVM_LABEL],
    )
    doubt = "PostgreSQL committed nothing"
    for text in openings(with_first_audit(result, findings=(doubt,))):
        assert mentions(text, "py-evm", doubt)


@pytest.mark.parametrize(
    ("kind", "phrase"),
    [("one-way", "a one-way partition"), ("fsync-error", "an fsync error")],
)
def test_fault_is_named_by_its_kind_and_its_trial_is_quoted(result, kind, phrase):
    name = "Unplug Frankfurt"
    target = result.targets[0]
    [trial] = target.trials
    faults = [replace(fault, kind=kind) for fault in trial.faults]
    target = replace(target, trials=[replace(trial, load_name=name, faults=faults)])
    planned = replace(result.scenario.faults[0], trial=name)
    scenario = replace(result.scenario, faults=(planned,))
    finding = failure_finding(
        findings_of(replace(result, targets=[target], scenario=scenario)).failures
    )
    assert finding.sentence.startswith(f"After {phrase}, ")
    assert f'"{name}"' in finding.note


def test_external_targets_keep_their_names_and_nothing_is_guessed(result, monkeypatch):
    names = ["mysql-app", "besu-plain"]
    monkeypatch.setattr(type(result.typed_manifest), "external_targets", names)
    targets = [replace(t, name=n) for t, n in zip(result.targets, names, strict=False)]
    overview = build_overview(findings_of(replace(result, targets=targets)))
    texts = [f"{one.sentence} {labels(one)}" for one in overview.findings]
    for text in (overview.title, *texts):
        assert all(name in text for name in names)
        assert "PostgreSQL" not in text
        assert "TLS" not in text


def test_opening_says_why_only_an_earlier_cdn_does_not_speed_up_reads(tmp_path):
    current = latency_finding(findings_of(released_run("world")).latency)
    assert not mentions(current.note, "not prices")
    shutil.unpack_archive(Path(__file__).with_name("released_results_v3.zip"), tmp_path)
    finding = latency_finding(
        findings_of(read_run(RunFolder.open(tmp_path / "world"))).latency
    )
    assert mentions(finding.note, "CDN", "not prices")


def test_escape_codes_reach_neither_a_terminal_table_nor_markdown():
    name = "a\x1b[2Jb"
    table = ReportTable((name, name), [[name, name]], has_numeric_columns=True)
    assert "\x1b" not in "".join(as_terminal_lines([table])) + escape_markdown(name)


@pytest.mark.slow
def test_missing_recovery_names_its_limit_if_another_setup_needed_longer():
    result = released_run("world")
    failures = findings_of(result).failures
    main = failures.faults[0]
    outcomes = [replace(one, outlasted_all_recoveries=False) for one in main.outcomes]
    brief = replace(failures, faults=[replace(main, outcomes=outcomes)])
    assert mentions(failure_finding(brief).sentence, "did not recover within 100 s")
    assert "within" not in failure_finding(failures).sentence
