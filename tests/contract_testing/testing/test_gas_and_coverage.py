"""Tests of gas reports and line coverage, collected from both executors' traces."""

import json
import shutil
from collections import Counter
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from chandlery.contract_testing.sources.registry import ContractRegistry
from chandlery.contract_testing.sources.source_map import SourceMap
from chandlery.contract_testing.testing.chain import ChainCache
from chandlery.contract_testing.testing.gas_coverage import (
    DEPLOYMENT_LABEL,
    Branch,
    GasCoverageRecorder,
    branches_taken,
    coverage_report_lines,
    executed_program_counters,
    format_function_and_branch_totals,
    gas_report_lines,
    lcov,
    line_hit_counts,
    zeroed_branch_counts,
)
from tests.contract_testing.devchain.asking import dev_chain
from tests.contract_testing.sources.test_solidity import BUILD_INFO
from tests.node.execution.assembler import call_to, code

CALLEE, CALLER = b"\xbb" * 20, b"\xaa" * 20
IDENTITY = bytes(19) + b"\4"
RUNTIME = code(1, 2, "ADD", "POP", "STOP")
NOTHING = code(0, 0, 0, "CREATE", "POP")
POOR = call_to(CALLEE, value=1) + code("POP")
"""Code for a call that fails to start because the balance is too low."""
EMPTY = b"\xee" * 20


@pytest.mark.parametrize("executor", ["native", "pyevm"])
async def test_trace_steps_are_attributed_to_the_call_that_ran_them(
    executor: str,
) -> None:
    pytest.importorskip("chandlery_native" if executor == "native" else "eth")
    # Mix calls to accounts with and without code.
    each = (EMPTY, IDENTITY, CALLEE, EMPTY, CALLEE)
    outer = b"".join(call_to(at) + code("POP") + NOTHING + POOR for at in each)
    async with dev_chain(executor=executor) as ask:
        for at, runtime in ((CALLEE, RUNTIME), (CALLER, outer + code("STOP"))):
            await ask("anvil_setCode", f"0x{at.hex()}", f"0x{runtime.hex()}")
        sent = await ask.send(to=f"0x{CALLER.hex()}", gas="0x100000")
        options = ({"tracer": "callTracer"}, {"disableStack": True})
        tree, steps = [
            await ask("debug_traceTransaction", sent["transactionHash"], option)
            for option in options
        ]
    codes = (f"0x{CALLEE.hex()}", f"0x{CALLER.hex()}")
    ran = list(
        executed_program_counters(
            tree,
            steps["structLogs"],
            lambda call: call["to"] in codes and not call.get("error"),
        )
    )
    callees = [counters for call, counters in ran if call["to"] == f"0x{CALLEE.hex()}"]
    assert callees == [{0, 2, 4, 5, 6}] * 2
    assert [call["to"] for call, _ in ran[2:]] == [f"0x{CALLER.hex()}"]


def test_steps_after_a_nested_call_ends_are_attributed_to_the_caller() -> None:
    def step(pc: int, op: str, depth: int) -> dict[str, Any]:
        return {"pc": pc, "op": op, "depth": depth}

    nobody, last = {"to": "nobody"}, {"to": "last"}
    tree = {"to": "top", "calls": [{"to": "first"}, nobody, last]}
    steps = [
        step(0, "CALL", 1),
        step(1, "CALL", 2),  # out of gas
        step(2, "CALL", 1),
        step(3, "CALL", 1),
        step(4, "STOP", 2),
    ]
    ran = executed_program_counters(tree, steps, lambda call: call is not nobody)
    found = {call["to"]: counters for call, counters in ran}
    assert found == {"first": {1}, "last": {4}, "top": {0, 2, 3}}


@pytest.mark.parametrize("executor", ["auto", "pyevm"])
@pytest.mark.parametrize("is_jump", [False, True])
def test_an_if_without_else_covers_only_the_branch_that_ran(
    tmp_path: Path, executor: str, is_jump: bool
) -> None:
    # CALLDATASIZE, PUSH1 6, JUMPI, a body of PC and POP, JUMPDEST, STOP
    runtime = bytes.fromhex("3660065758505b00")
    (tmp_path / "a.vy").touch()
    source_map = SourceMap("a.vy", runtime, {3: 1}, {}, (), branches_by_pc={3: (0, 6)})
    recorder = GasCoverageRecorder(ContractRegistry([source_map]), with_lines=True)
    with closing(ChainCache(recorder.attach_to_dev_node)) as chains:
        chain = chains.get(executor=executor)
        chain.set_code(CALLEE, runtime)
        chain.transact({"to": CALLEE, "data": "0x01" if is_jump else "0x"})
    recorder.finish(set(), tmp_path)
    taken = recorder.branch_hit_counts.elements()
    assert [branch.is_jump_taken for branch in taken] == [is_jump]


def test_gas_and_coverage_data_of_workers_is_merged() -> None:
    recorders = [
        GasCoverageRecorder(ContractRegistry(), with_lines=True) for _ in range(2)
    ]
    for gas, recorder in enumerate(recorders, 7):
        recorder.gas_histograms_by_function["Shop", DEPLOYMENT_LABEL, "transaction"] = (
            Counter({gas: 1, 9: 2})
        )
        recorder.line_hit_counts["Shop.vy", 3] = gas
        recorder.untraced_call_count = 1
    first, second = recorders
    first.merge_worker_data(second.export_worker_data())
    assert first.gas_histograms_by_function == {
        ("Shop", DEPLOYMENT_LABEL, "transaction"): Counter({7: 1, 8: 1, 9: 4})
    }
    assert (first.line_hit_counts, first.untraced_call_count) == (
        {("Shop.vy", 3): 15},
        2,
    )


def contract(path: str, *lines: int) -> SourceMap:
    return SourceMap(path, bytes(9), dict(enumerate(lines)), {}, ())


def test_coverage_report_shows_missed_lines_as_ranges() -> None:
    sources = ContractRegistry(
        [contract("a.vy", 3, 4, 9, 11, 12, 20), contract("long.vy", 1)]
    )
    ran = Counter({("a.vy", 11): 2, ("long.vy", 1): 1, ("elsewhere.vy", 1): 1})
    hits = line_hit_counts(sources, ran)
    assert list(coverage_report_lines(hits)) == [
        "a.vy         1 of 6      16%  3-9, 12-20",
        "long.vy      1 of 1     100%",
        "total        2 of 7      28%",
    ]
    assert lcov(hits).splitlines()[:4] == ["TN:", "SF:a.vy", "DA:3,0", "DA:4,0"]
    assert lcov(hits).endswith("SF:long.vy\nDA:1,1\nLF:1\nLH:1\nend_of_record\n")


def test_coverage_excludes_dependency_sources() -> None:
    paths = (
        "lib/a.sol",
        "node_modules/a/b.sol",
        "/x/site-packages/a.vy",
        "src/lib.sol",
    )
    sources = ContractRegistry([contract(path, 1) for path in paths])
    assert list(line_hit_counts(sources, {})) == ["src/lib.sol"]


def test_incomplete_coverage_is_not_rounded_up_to_100_percent() -> None:
    hits = {"a.vy": dict.fromkeys(range(1, 1_001), 1) | {500: 0}}
    assert next(coverage_report_lines(hits)).endswith(" 99%  500")


def test_gas_report_has_one_table_per_contract() -> None:
    gas = {
        ("Shop", "buy(uint256)", "transaction"): Counter({40_000: 3, 80_000: 1}),
        ("Shop", "buy(uint256)", "call"): Counter({900: 1}),
        ("A", "(deployment)", "transaction"): Counter({100_000: 1}),
    }
    assert list(gas_report_lines(gas)) == [
        "A             by           times      min     mean   median      max",
        "(deployment)  transaction      1  100,000  100,000  100,000  100,000",
        "",
        "Shop          by           times      min     mean   median      max",
        "buy(uint256)  call             1      900      900      900      900",
        "buy(uint256)  transaction      4   40,000   50,000   40,000   80,000",
        "",
    ]


pytest_plugins = ("pytester",)

SUITE = """
import json
from pathlib import Path

import pytest
from chandlery.contract_testing.testing.chain import DevChainError

OUTPUT = json.loads(Path("out/build.json").read_text())["output"]
CODE = OUTPUT["contracts"]["src/Box.sol"]
SET = "0x60fe47b1"

@pytest.fixture(scope="module")
def box(devchain_session):
    ask = devchain_session.request
    code = CODE["Box"]["evm"]["bytecode"]["object"]
    made = ask("eth_sendTransaction", {"data": f"0x{code}{100:064x}"})
    return ask("eth_getTransactionReceipt", made)["contractAddress"]

@pytest.mark.parametrize("value", [1, 2, 3, 4])
def test_set(devchain, box, value):
    devchain.request("eth_sendTransaction", {"to": box, "data": f"{SET}{value:064x}"})

def test_refused(devchain, box):
    with pytest.raises(DevChainError):
        devchain.request("eth_estimateGas", {"to": box, "data": f"{SET}{101:064x}"})
"""


@pytest.fixture
def suite(pytester: pytest.Pytester) -> pytest.Pytester:
    pytester.makeini(
        """
        [pytest]
        asyncio_default_fixture_loop_scope = function
        devchain_sources = */build.json
        """
    )
    (pytester.path / "out").mkdir()
    shutil.copy(BUILD_INFO, pytester.path / "out" / "build.json")
    pytester.makepyfile(SUITE)
    return pytester


def test_gas_and_coverage_reports_are_printed_after_the_run(
    suite: pytest.Pytester,
) -> None:
    words = ("--chandlery-gas", "--chandlery-coverage", "--chandlery-lcov=ran.lcov")
    result = suite.runpytest_inprocess("-q", *words)
    result.assert_outcomes(passed=5)
    result.stdout.fnmatch_lines(
        [
            "set(uint256) *transaction *4 *",
            "src/Box.sol * 5 of 8 * 62%  27-35",
            "src/Math.sol * 1 of 1 *100%",
            "functions 0 of 0, branches 2 of 4",
            "written to ran.lcov",
        ]
    )
    record = (suite.path / "ran.lcov").read_text().split("end_of_record")[0]
    assert {"SF:src/Box.sol", "DA:20,1", "DA:22,4", "DA:27,0", "BRH:2"} <= set(
        record.split()
    )


def test_gas_report_shows_function_selectors_if_no_contract_sources_are_known(
    suite: pytest.Pytester,
) -> None:
    suite.makeini(f"[pytest]\ndevchain_project = {suite.mkdir('empty')}")
    words = ("-pno:asyncio", "--chandlery-gas", "--chandlery-coverage")
    result = suite.runpytest_inprocess(*words)
    result.assert_outcomes(passed=5)
    result.stdout.fnmatch_lines(
        ["0x60fe47b1 *transaction *4 *", "*devchain_sources = *"]
    )
    assert not (suite.path / "lcov.info").exists()


def test_invalid_compiler_output_is_a_pytest_usage_error(
    suite: pytest.Pytester,
) -> None:
    (suite.path / "out" / "build.json").write_text(json.dumps({"a.sol": 5}))
    result = suite.runpytest_inprocess("--chandlery-gas")
    assert result.ret == pytest.ExitCode.USAGE_ERROR
    result.stderr.fnmatch_lines(["*devchain_sources: *build.json*"])


SOURCE = """@external
def ran(x: uint256):
    if x > 1: pass

@external
def idle(): pass
"""


def test_branch_coverage_counts_only_taken_branches(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("a.vy").write_text(SOURCE)
    known = SourceMap("a.vy", bytes(9), {4: 3}, {}, (), branches_by_pc={4: (4, 8)})
    fell, jumped = Branch("a.vy", 3, 4, False), Branch("a.vy", 3, 4, True)
    branches = Counter(zeroed_branch_counts(ContractRegistry([known])))
    assert branches == {fell: 0, jumped: 0}
    branches.update(branches_taken(known, {3, 4, 8}))
    branches.update(branches_taken(known, {3, 4, 8}))
    assert branches == {fell: 0, jumped: 2}
    hits = {"a.vy": {3: 2, 6: 0}}
    assert (
        format_function_and_branch_totals(hits, branches)
        == "functions 1 of 2, branches 1 of 2"
    )
    record = lcov(hits, branches).split()
    assert {"FN:2,ran", "FNDA:2,ran", "FNDA:0,idle", "FNH:1"} <= set(record)
    assert {"BRDA:3,4,0,0", "BRDA:3,4,1,2", "BRF:2", "BRH:1"} <= set(record)
