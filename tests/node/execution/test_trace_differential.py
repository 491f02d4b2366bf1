"""Tests that both executors give the same traces, and that these are geth's."""

import json
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import pytest
from web3 import Web3

from chandlery.common.ports import find_free_ports
from chandlery.node.chain.genesis import ConsensusConfig
from chandlery.node.chain.hardforks import ForkActivation, Hardfork
from chandlery.node.execution.executor import (
    AccountOverride,
    BlockEnv,
    Call,
    TraceError,
    TracerConfig,
)
from chandlery.node.execution.select import open_dev_executor
from chandlery.node.primitives.types import hex_data
from chandlery.node.rpc.methods.tracing import (
    choose_underlying_tracer,
    convert_to_tracer_format,
)
from tests import programs
from tests.node.execution.assembler import call_to, code
from tests.node.execution.faulty_programs import (
    PRECOMPILES,
    SENDER,
    TRACERS,
    Scenario,
    scenario,
)
from tests.node.execution.local_chain import genesis_for
from tests.node.execution.programs import CONTRACTS, UNUSED
from tests.node.execution.signing import CHAIN_ID

pytest.importorskip("chandlery_native", reason="the native executor is not installed")

OUTER, INNER = CONTRACTS[:2]
STEPS, CALL_TREE = TracerConfig(), TracerConfig("callTracer")
PRESTATES = (
    TracerConfig("prestateTracer"),
    TracerConfig("prestateTracer", {"diffMode": True}),
)


class BothExecutors:
    """Traces calls on both executors, and asserts that the traces are equal."""

    def __init__(self, fork: Hardfork) -> None:
        schedule = (ForkActivation(0, fork.lowercase_name),)
        genesis = genesis_for(consensus=ConsensusConfig(fork_schedule=schedule))
        self.env = BlockEnv.from_header(genesis.header)
        self.executors = [open_dev_executor(n, genesis) for n in ("pyevm", "native")]
        self.views = [each.view(genesis.header.digest) for each in self.executors]

    def trace(self, case: Scenario, tracer: TracerConfig) -> Any:
        call, asked = (
            replace(case.call, timeout_ms=600_000),
            choose_underlying_tracer(tracer),
        )
        first, second = (
            convert_to_tracer_format(
                tracer, view.trace_call(call, self.env, case.accounts, asked)
            )
            for view in self.views
        )
        assert_same(first, second, case)
        return first


def assert_same(first: Any, second: Any, case: Scenario) -> None:
    """Compare two traces, beginning with the first step that differs."""
    steps = (trace.get("structLogs", ()) for trace in (first, second))
    for one, other in zip(*steps, strict=False):
        assert one == other, case
    assert first == second, case


@contextmanager
def executors_at(fork: Hardfork) -> Iterator[BothExecutors]:
    both = BothExecutors(fork)
    try:
        yield both
    finally:
        for executor in both.executors:
            executor.close()


@pytest.fixture(scope="module")
def both() -> Iterator[BothExecutors]:
    with executors_at(Hardfork.OSAKA) as opened:
        yield opened


def compare_seeds(fork: Hardfork, seeds: range) -> None:
    with executors_at(fork) as both:
        for seed in seeds:
            for tracer in (*TRACERS, *PRESTATES):
                both.trace(scenario(seed, fork), tracer)


@pytest.mark.slow
@pytest.mark.parametrize("fork", Hardfork, ids=lambda fork: fork.lowercase_name)
def test_executors_give_the_same_traces_of_failing_programs(fork):
    compare_seeds(fork, range(fork * 60, (fork + 1) * 60))


@pytest.mark.long
@pytest.mark.timeout(3_600)
@pytest.mark.parametrize("fork", Hardfork, ids=lambda fork: fork.lowercase_name)
def test_executors_give_the_same_traces_of_many_random_programs(fork):
    compare_seeds(fork, range((fork + 1) * 10_000, (fork + 1) * 10_000 + 3_000))


def calling(runtime: bytes, kind: str = "CALL", gas: int = 100_000) -> Scenario:
    """Return a scenario in which a contract calls `runtime` with the given gas."""
    caller = code(0, 0, 0, 0, *([0] if kind == "CALL" else []), INNER, gas, kind)
    accounts = {
        OUTER: AccountOverride(code=caller),
        INNER: AccountOverride(code=runtime, state={0: 1}),
    }
    return Scenario(Call(SENDER, OUTER, gas=1_000_000), accounts)


FAILURES = {
    # Each row has the scenario, the frame's error and the last step's gas cost.
    "value in a static call": (
        calling(call_to(UNUSED, value=1), "STATICCALL"),
        "out of gas: write protection",
        100,
    ),
    "log in a static call": (
        calling(code(0, 0, "LOG0"), "STATICCALL"),
        "write protection",
        375,
    ),
    "short stack": (calling(code(1, "SWAP2")), "stack underflow (1 <=> 3)", 3),
    "full stack": (
        calling(code(0) * 1_025),
        "stack limit reached 1024 (1023)",
        2,
    ),
    "invalid opcode": (calling(b"\xfe"), "invalid opcode: INVALID", 0),
    "invalid jump": (calling(code(0, "JUMP")), "invalid jump destination", 8),
    "cold slot": (calling(code(0, "SLOAD"), gas=2_000), "out of gas", 2_100),
    "cleared slot": (
        calling(code(0, 0, "SSTORE"), gas=4_000),
        "out of gas",
        5_000,
    ),
    "sentry": (
        calling(code(0, 0, "SSTORE"), gas=2_300),
        "out of gas: not enough gas for reentrancy sentry",
        0,
    ),
    "huge offset": (calling(code(2**64, "MLOAD")), "gas uint64 overflow", 3),
}


@pytest.mark.parametrize("name", FAILURES)
def test_a_failed_instruction_has_geths_error_and_gas_cost(both, name):
    case, error, cost = FAILURES[name]
    assert both.trace(case, CALL_TREE)["calls"][0]["error"] == error
    *_, last, _ = both.trace(case, STEPS)["structLogs"]
    assert (last["gasCost"], last["error"]) == (cost, error)


def test_traced_gas_cost_includes_forwarded_gas_for_call_but_not_for_create(both):
    case = calling(call_to(UNUSED, gas=700, value=1) + code(0, 0, 0, "CREATE"))
    steps = both.trace(case, STEPS)["structLogs"]
    costs = [step["gasCost"] for step in steps if step["op"] in ("CALL", "CREATE")]
    assert costs == [2_600 + 100_000, 2_600 + 9_000 + 25_000 + 700, 32_000]
    refused = both.trace(case, CALL_TREE)["calls"][0]["calls"][0]
    assert refused["error"] == "insufficient balance for transfer"
    assert (int(refused["gas"], 16), refused["gasUsed"]) == (700 + 2_300, "0x0")


def test_a_call_above_the_depth_limit_is_traced(both):
    recursive = AccountOverride(code=code(0, 0, 0, 0, 0, "ADDRESS", "GAS", "CALL"))
    call = Call(SENDER, OUTER, gas=10**12, timeout_ms=600_000)
    for view in both.views:
        frame = view.trace_call(call, both.env, {OUTER: recursive}, CALL_TREE)
        for _ in range(1_025):
            [frame] = frame["calls"]
        assert (frame["error"], frame["gasUsed"]) == ("max call depth exceeded", "0x0")


def test_a_transaction_that_creates_at_an_occupied_address_is_traced(both):
    call = Call(SENDER, None, gas=100_000)
    created = bytes.fromhex(both.trace(Scenario(call, {}), CALL_TREE)["to"][2:])
    case = Scenario(call, {created: AccountOverride(nonce=1)})
    assert both.trace(case, CALL_TREE)["error"] == "contract address collision"


def test_a_tracer_option_of_the_wrong_type_is_refused(both):
    tracer = TracerConfig("callTracer", {"withLog": "no"})
    for view in both.views:
        with pytest.raises(TraceError, match="withLog"):
            view.trace_call(Call(SENDER, OUTER), both.env, {}, tracer)


@pytest.fixture
def geth(both, tmp_path) -> Iterator[Web3]:
    """Start geth on a genesis block that has the executors' block environment."""
    blocks = ("homestead", "eip150", "eip155", "eip158", "byzantium", "constantinople")
    blocks += ("petersburg", "istanbul", "berlin", "london")
    blobs = {"target": 6, "max": 9, "baseFeeUpdateFraction": 5_007_716}
    config = {
        "chainId": CHAIN_ID,
        "terminalTotalDifficulty": 0,
        "blobSchedule": dict.fromkeys(("cancun", "prague", "osaka"), blobs),
        **{f"{name}Block": 0 for name in blocks},
        **{f"{name}Time": 0 for name in ("shanghai", "cancun", "prague", "osaka")},
    }
    env = both.env
    genesis = {
        "config": config,
        "alloc": {},
        "difficulty": "0x0",
        "gasLimit": hex(env.gas_limit),
        "timestamp": hex(env.timestamp),
        "coinbase": hex_data(env.coinbase),
        "mixHash": hex_data(env.prev_randao),
    }
    (tmp_path / "genesis.json").write_text(json.dumps(genesis))
    command = [programs.geth(), f"--datadir={tmp_path}", "--verbosity=1"]
    subprocess.run([*command, "init", tmp_path / "genesis.json"], check=True)
    port, engine_port = find_free_ports(2)
    command += [
        "--nodiscover",
        "--maxpeers=0",
        "--nat=none",
        "--port=0",
        "--ipcdisable",
    ]
    command += ["--http", "--http.addr=127.0.0.1", f"--http.port={port}", "--cache=64"]
    command += ["--http.api=debug,web3", f"--authrpc.port={engine_port}"]
    with subprocess.Popen(command) as process:
        try:
            client = Web3(Web3.HTTPProvider(f"http://127.0.0.1:{port}"))
            while not client.is_connected():
                assert process.poll() is None
                time.sleep(0.2)
            yield client
        finally:
            process.terminate()


def trace_on_geth(geth: Web3, case: Scenario, tracer: TracerConfig) -> Any:
    call, overrides = case.call, {}
    for at, account in case.accounts.items():
        slots = (account.state or {}).items()
        overrides[hex_data(at)] = {
            "balance": hex(account.balance or 0),
            "nonce": hex(account.nonce or 0),
            "code": hex_data(account.code or b""),
            "state": {f"0x{slot:064x}": f"0x{value:064x}" for slot, value in slots},
        }
    request = {
        "from": hex_data(call.sender),
        "to": call.to and hex_data(call.to),
        "input": hex_data(call.data),
        "gas": hex(call.gas),
    }
    options = dict(tracer.options)
    if tracer.name:
        options = {"tracer": tracer.name, "tracerConfig": options}
    params = [request, "latest", {**options, "stateOverrides": overrides}]
    return geth.provider.make_request("debug_traceCall", params)["result"]


OMITTED_FROM_GETHS_STEPS = ("invalid", "write protection", "return data")


def shorten_precompile_errors(frame: Any) -> None:
    """Replace geth's detailed errors of precompiles, which the executors lack."""
    error = frame.get("error", "out of gas")
    has_details = not error.startswith(("out of gas", "insufficient balance"))
    if has_details and frame.get("to") in map(hex_data, PRECOMPILES):
        frame["error"] = "precompiled failed"
    for call in frame.get("calls", ()):
        shorten_precompile_errors(call)


@pytest.mark.long
@pytest.mark.timeout(3_600)
@pytest.mark.needs("geth")
def test_traces_match_those_of_geth(both, geth):
    for case in (*(row[0] for row in FAILURES.values()), *map(scenario, range(2_000))):
        for tracer in TRACERS:
            expected = trace_on_geth(geth, case, tracer)
            shorten_precompile_errors(expected)
            found = both.trace(case, tracer)
            for step in found.get("structLogs", ()):
                if step.get("error", "").startswith(OMITTED_FROM_GETHS_STEPS):
                    del step["error"]
            assert_same(found, expected, case)
