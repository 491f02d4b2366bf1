"""Tests that both executors agree on calls with moved or replaced precompiles.

Each test uses random overrides and a program that calls every overridden address in
every way, returning the results and their gas costs.
"""

import random
from pathlib import Path

import pytest

from chandlery.node.execution.executor import (
    AccountOverride,
    Call,
    StateView,
    TracerConfig,
)
from chandlery.node.execution.select import open_executor
from chandlery.node.primitives.types import ZERO_ADDRESS, Address
from tests.node.execution.assembler import code
from tests.node.execution.differential import genesis_with
from tests.node.execution.local_chain import LocalChain
from tests.node.execution.programs import CONTRACTS, PEOPLE

PRECOMPILES = [Address(bytes(19) + bytes((at,))) for at in range(1, 18)]
PLACES = [Address(bytes((0xA0 + at,)) * 20) for at in range(3)]
CODES = (b"", code(42, 0, "MSTORE", 32, 0, "RETURN"), code(0, 0, "REVERT"))
WAYS = {"CALL": (0,), "CALLCODE": (0,), "DELEGATECALL": (), "STATICCALL": ()}
CALLS = TracerConfig("callTracer")
ANSWER_AT, DATA_BYTES = 0x200, 160


def overrides_from(seed: random.Random) -> dict[Address, AccountOverride]:
    """Return overrides that move some precompiles and replace others with code."""
    chosen = seed.sample(PRECOMPILES, 5)
    moved = dict(zip(seed.sample([*PLACES, chosen[0]], 2), chosen[1:3], strict=True))
    changes = {
        at: AccountOverride(
            moved_precompile_address=ZERO_ADDRESS, code=seed.choice((None, *CODES))
        )
        for at in chosen[1:]
    }
    delegation = b"\xef\x01\x00" + seed.choice([*chosen, *moved])
    changes[CONTRACTS[1]] = AccountOverride(code=delegation)
    changes |= {
        at: AccountOverride(
            moved_precompile_address=source, code=seed.choice((None, *CODES))
        )
        for at, source in moved.items()
    }
    return changes


def program(targets: list[Address], seed: random.Random) -> bytes:
    """Return code that calls each target and returns each status, output and
    gas left.
    """
    steps: list[str | int | bytes] = [DATA_BYTES, 0, 0, "CALLDATACOPY"]
    at = ANSWER_AT
    for target in targets:
        way = seed.choice(list(WAYS))
        steps += [32, at, DATA_BYTES, 0, *WAYS[way], bytes(target), 200_000, way]
        steps += [at + 32, "MSTORE", "RETURNDATASIZE", at + 64, "MSTORE"]
        steps += ["GAS", at + 96, "MSTORE"]
        at += 128
    return code(*steps, at - ANSWER_AT, ANSWER_AT, "RETURN")


@pytest.mark.parametrize("number", range(12))
def test_executors_agree_on_calls_with_moved_precompiles(
    number: int, tmp_path: Path
) -> None:
    pytest.importorskip("chandlery_native")
    seed = random.Random(number)
    changes = overrides_from(seed)
    targets = [*changes, *seed.sample(PRECOMPILES, 3), *PLACES]
    genesis = genesis_with([program(targets, seed), b""])
    # Use lengths that MODEXP accepts, because the executors' error messages differ.
    lengths = b"".join(seed.randrange(33).to_bytes(32, "big") for _ in range(3))
    data = lengths + seed.randbytes(DATA_BYTES - len(lengths))

    def answers(view: StateView, chain: LocalChain) -> list[object]:
        env = chain.env()
        found: list[object] = []
        for to in (CONTRACTS[0], *changes):
            call = Call(PEOPLE[0], to, data, gas=9_000_000)
            found += [
                view.call(call, env, changes),
                view.estimate_gas(call, env, changes),
                view.access_list(call, env, changes),
            ]
        whole = Call(PEOPLE[0], CONTRACTS[0], data, gas=9_000_000)
        trace = view.trace_call(whole, env, changes, CALLS)
        return [*found, trace["output"], view.root(changes)]

    both = []
    for kind in ("native", "pyevm"):
        chain = LocalChain(open_executor(kind, tmp_path / kind, genesis), genesis)
        both.append(answers(chain.view(), chain))
        chain.executor.close()
    assert both[0] == both[1]
