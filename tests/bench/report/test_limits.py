"""What explains a figure: the executor, and who else used the machine."""

import json
import re
from dataclasses import replace
from pathlib import Path

import pytest

from chandlery.bench.analysis.run import analyse_run
from chandlery.bench.report.limits import (
    conditions_of_table,
    limits_of,
    remarks,
    size_caveat,
)
from chandlery.bench.report.page import figures_of, summary_lines
from chandlery.bench.results.folder import RunFolder, read_json, write_json
from tests.bench.made_run import QUICK, SCENARIO, make_run, make_series
from tests.bench.report.test_page import line_of_single
from tests.common.wording import figures_in, mentions

CHAIN = "targets/validators-4"


@pytest.fixture
def run(tmp_path: Path) -> RunFolder:
    return make_run(tmp_path / "runs")


def told(run: RunFolder) -> str:
    return " ".join(remarks(analyse_run(run)))


def executed_by(run: RunFolder, client: str, **more: str) -> None:
    path = run.path / CHAIN / "target.json"
    facts = read_json(path)
    facts["descriptor"]["software"] |= {"client": client, **more}
    write_json(path, facts)


def others_take(run: RunFolder, trial: str, cores: float) -> None:
    """As if the meter had seen others beside the target, which takes a tenth of a core
    for each component, and the generator with its twentieth."""
    path = run.path / trial / "components.jsonl"
    lines = [json.loads(line) for line in path.read_text().splitlines()]
    for line in lines:
        own = len(line["components"]) / 10 + 0.05
        used_s = 1000 + line["at_ns"] / 1e9 * (own + cores)
        line["machine"] = {"cores": 2, "cpu_s": used_s}
    path.write_text("".join(json.dumps(line) + "\n" for line in lines))


def orders_take_ms(run: RunFolder, trial: str, wait_ms: int) -> None:
    path = run.path / trial / "history.jsonl"
    lines = [json.loads(line) for line in path.read_text().splitlines()]
    for line in lines:
        line["final_ns"] = line["intended_ns"] + wait_ms * 1_000_000
    path.write_text("".join(json.dumps(line) + "\n" for line in lines))


@pytest.mark.parametrize(
    ("client", "executor"),
    [
        ("chandlery/v0.1.0/pyevm", "py-evm"),
        ("chandlery/v0.1.0/native", "native executor"),
        ("chandlery/v1/native, chandlery/v1/pyevm", "native executor and py-evm"),
        ("Geth/v1.16.1-stable/linux-amd64/go1.24", "Geth/v1.16.1-stable"),
    ],
)
def test_a_chain_is_named_with_what_executed_its_blocks(
    client: str, executor: str, run: RunFolder
) -> None:
    executed_by(run, client)
    result = analyse_run(run)
    lines = "\n".join(summary_lines(result))
    assert f"- validators-4 ({executor}) " in lines
    assert re.search(r"^- single [^(]", lines, re.MULTILINE)
    assert " and ".join(figures_of(result)["targets"][1]["executors"]) == executor


@pytest.mark.parametrize("form", ["compiled", "interpreted", "compiled or interpreted"])
def test_a_report_tells_whether_nodes_were_compiled(form: str, run: RunFolder) -> None:
    assert "compile" not in conditions_of_table(analyse_run(run))
    executed_by(run, "chandlery/v0.1.0/native", node=form)
    said = conditions_of_table(analyse_run(run))
    assert ("was compiled" in said) == (form == "compiled")
    assert ("`chandlery compile`" in said) == (form != "compiled")


def test_of_a_quiet_machine_nothing_is_remarked(run: RunFolder) -> None:
    assert told(run) == ""
    others_take(run, "targets/single/trial-1", 0.1)
    assert told(run) == ""


def test_other_programs_on_the_machine_are_remarked_with_what_they_took(
    run: RunFolder,
) -> None:
    others_take(run, "targets/single/trial-1", 0.9)
    said = told(run)
    assert mentions(said, "busy", "single", "2 cores", "took 0.1", "programs 0.9")
    assert said in limits_of(analyse_run(run))
    assert said in summary_lines(analyse_run(run))
    machine = figures_of(analyse_run(run))["targets"][0]["trials"][0]["machine"]
    assert machine["other_cores"] == pytest.approx(0.9)


def test_a_generator_at_its_limit_after_a_fault_is_a_limit(run: RunFolder) -> None:
    before = limits_of(analyse_run(run))
    path = run.path / "targets/single/trial-1/lag.jsonl"
    lines = [json.loads(line) for line in path.read_text().splitlines()]
    at = int(SCENARIO.phases.fault_at_s)
    for line in lines[at - 1 : at + 3]:
        line["generator_cpu_ms"] = 950
    path.write_text("".join(json.dumps(line) + "\n" for line in lines))
    [added] = [line for line in limits_of(analyse_run(run)) if line not in before]
    assert mentions(added, "single", "trial 1", "load generator", "limit", "3 s")


def test_a_slow_chain_on_py_evm_says_why(run: RunFolder) -> None:
    executed_by(run, "chandlery/v0.1.0/pyevm")
    orders_take_ms(run, f"{CHAIN}/trial-1", 9000)
    others_take(run, f"{CHAIN}/trial-1", 0.7)
    [remark] = remarks(analyse_run(run))
    assert mentions(remark, "validators-4", "slow", "py-evm")
    assert figures_in(remark) == [4, 2, 0.4, 0.7]


def test_on_a_busy_machine_the_quick_size_remarks_it_and_stays_valid(
    run: RunFolder,
) -> None:
    path = run.path / "targets/single/trial-1/lag.jsonl"
    lines = [json.loads(line) for line in path.read_text().splitlines()]
    for line in lines:
        line["lags_us"] = [*line["lags_us"][:90], *[20_000] * 10]
    path.write_text("".join(json.dumps(line) + "\n" for line in lines))
    single = analyse_run(run).targets[0]
    assert not single.shown.is_valid, "with the gates of a measurement"
    (run.path / "scenario.toml").write_text(QUICK)
    single = analyse_run(run).targets[0]
    assert single.shown.is_valid
    assert mentions(told(run), "busy", "single", "generator lag p99")


def test_who_gave_up_was_acknowledged_nothing(run: RunFolder) -> None:
    path = run.path / "targets/single/trial-1/history.jsonl"
    lines = [json.loads(line) for line in path.read_text().splitlines()]
    for line in lines[::4]:  # every second order; the lines between are looks
        line["outcome"] = line["attempts"][0]["outcome"] = "unknown"
    path.write_text("".join(json.dumps(line) + "\n" for line in lines))
    sentence = line_of_single(run)
    assert mentions(sentence, "10 ms", "50 %", "gave up")
    for line in lines[2::40]:
        line["outcome"] = line["attempts"][0]["outcome"] = "unknown"
    path.write_text("".join(json.dumps(line) + "\n" for line in lines))
    sentence = line_of_single(run)
    assert mentions(sentence, "135 of 300 orders", "gave up")
    for line in lines:
        line["outcome"] = line["attempts"][0]["outcome"] = "unknown"
    path.write_text("".join(json.dumps(line) + "\n" for line in lines))
    sentence = line_of_single(run)
    assert mentions(sentence, "none of 300 orders", "gave up")


def test_a_handful_of_orders_has_no_median(run: RunFolder) -> None:
    path = run.path / "targets/single/trial-1/history.jsonl"
    lines = path.read_text().splitlines(keepends=True)
    path.write_text("".join(lines[::60]))  # every 30th order
    sentence = line_of_single(run)
    assert mentions(sentence, "10 of 10 orders", "too few")


def test_the_quick_size_speaks_of_one_trial_only_where_there_was_one(
    run: RunFolder, tmp_path: Path
) -> None:
    (run.path / "scenario.toml").write_text(QUICK)
    assert mentions(size_caveat(analyse_run(run)), "quick", "one short trial")
    several = analyse_run(make_series(tmp_path, {"single": [5.0, 5.0, 5.0]}))
    several = replace(several, scenario=replace(several.scenario, size="quick"))
    assert mentions(size_caveat(several), "quick", "short trials")


def test_where_nothing_explains_a_slow_target_nothing_is_made_up(
    run: RunFolder,
) -> None:
    executed_by(run, "chandlery/v0.1.0/native")
    orders_take_ms(run, f"{CHAIN}/trial-1", 9000)
    assert told(run) == ""


def test_of_many_trials_it_is_told_how_many_shared_the_machine(tmp_path: Path) -> None:
    run = make_series(tmp_path, {"single": [5.0, 5.0, 5.0]})
    others_take(run, "targets/single/trial-2", 1.0)
    assert mentions(told(run), "busy", "single", "1 of 3 trials")
    assert figures_in(told(run)) == [1, 3, 2, 0.1, 1]


def test_each_world_s_price_of_the_same_page_is_told(run: RunFolder) -> None:
    for name, milliseconds in (("single", 0.18), ("validators-4", 2.5)):
        [path] = (run.path / "targets" / name).rglob("trial.json")
        facts = read_json(path)
        facts["provisioning"]["shelf_cpu_ms"] = milliseconds
        write_json(path, facts)
    assert mentions(told(run), "CPU", "single 0.18 ms", "validators-4 2.5 ms")


def test_what_shoppers_spend_on_verifying_is_told_apart(run: RunFolder) -> None:
    assert "verify" not in told(run)
    path = run.path / CHAIN / "trial-1" / "observations.jsonl"
    block = {"final_ns": 10**9, "transactions": 40}
    spent = [{"at_ns": at, "verifying_cpu_s": float(at)} for at in (0, 2)]
    path.write_text("".join(json.dumps(line) + "\n" for line in [block, *spent]))
    assert mentions(told(run), "verify", "50 ms", "CPU")
