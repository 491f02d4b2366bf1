"""Tests the consortium's governance, and that both backends can fail the audit."""

import json
import shutil

import pytest

from chandlery.node.cli.main import main
from tests.test_packaging import ROOT

EXAMPLE = ROOT / "examples/consortium"
SCENARIO = """
extends = "smoke"
phases = { warmup_s = 0, baseline_s = 5 }
arrivals = { sessions_per_s = 30 }
objective = { order_latency_ms = 9000 }
"""
OVERSELLING = {
    "Consortium.vy": ("].sold < self.items[item].supply", "].sold < 10**9"),
    "service.py": (" AND sold < supply", ""),
    "workload.py": ("Consortium.json", "Consortium.vy"),
}
PAY_OUT, SET_MEMBER = 1, 4


@pytest.mark.long
@pytest.mark.system
@pytest.mark.parametrize("oversells", [False, True])
def test_audit_fails_on_each_backend_only_if_it_oversells(
    tmp_path, monkeypatch, oversells
):
    monkeypatch.chdir(shutil.copytree(EXAMPLE, tmp_path / "consortium"))
    for name, (right, wrong) in OVERSELLING.items() if oversells else ():
        text = (EXAMPLE / name).read_text()
        assert right in text
        (tmp_path / "consortium" / name).write_text(text.replace(right, wrong))
    (tmp_path / "short.toml").write_text(SCENARIO)
    code = main(["compare", "--workload=workload.py", "--scenario=../short.toml"])
    figures = json.loads((tmp_path / "consortium/runs/latest/figures.json").read_text())
    assert len(figures["targets"]) == 2
    for target in figures["targets"]:
        trial = target["trials"][-1]
        failed = [name for name, c in trial["checks"].items() if c["passed"] is False]
        assert ["oversold" in name for name in failed] == [True] * oversells
        assert {*trial["operations"]} == {"order", "ship", "settle", "balance"}
    assert code == oversells


@pytest.mark.slow
def test_artifact_matches_a_fresh_compilation_of_its_source():
    """To update it, copy the output of `vyper -f abi,bytecode Consortium.vy`."""
    compiler = pytest.importorskip("vyper.compiler")
    source = (EXAMPLE / "Consortium.vy").read_text()
    built = compiler.compile_code(source, output_formats=["abi", "bytecode"])
    artifact = json.loads((EXAMPLE / "Consortium.json").read_text())
    assert artifact == {"contractName": "Consortium", **built}


@pytest.mark.slow
def test_money_and_keys_move_only_with_three_different_members(devchain):
    founder, thief, *members = devchain.accounts[:6]
    artifact = str(EXAMPLE / "Consortium.json")
    ledger = devchain.deploy(artifact, members, [(2, 5, 0)], value=1000)
    ledger.open()
    with devchain.reverts("only the founder"):
        ledger.enrol([thief], 1, sender=founder)
    theft = PAY_OUT, 1, thief, 1000
    for member in members[:2]:
        ledger.vote(*theft, sender=member)
    with devchain.reverts("already voted"):
        ledger.vote(*theft, sender=members[0])
    for member in members[1:]:
        ledger.vote(SET_MEMBER, 1, founder, 0, sender=member)
    with devchain.reverts("only a member"):
        ledger.vote(*theft, sender=members[0])
    ledger.vote(*theft, sender=members[2])  # The earlier votes are void.
    assert ledger.balances(1) == 1000
    for member in (founder, members[3]):
        ledger.vote(*theft, sender=member)
    assert ledger.balances(1) == 0
