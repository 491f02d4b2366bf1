"""Tests that solc's optimizer settings do not change the source line of a failure."""

import json
import os
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

import chandlery
from chandlery.testing import Reverted
from tests.contract_testing.sources.failing import NUMBERS, Writer
from tests.programs import javascript

pytestmark = pytest.mark.slow  # Every test runs solc.

SOLC = Path(__file__).parents[2] / "clients/kit/solc.cjs"
OPTIMIZED = {"optimizer": {"enabled": True}}
CODES = [f"evm.{code}" for code in ("bytecode", "deployedBytecode")]
CONTRACTS = 3
TIMEOUT_S = 300


def compiled(sources: Mapping[str, Any], settings: Mapping[str, Any]) -> dict[str, Any]:
    """Compile the sources and return the build-info."""
    node, packages = javascript("foundry")
    selection = {"*": {"*": ["abi", *CODES]}}
    asked = {
        "language": "Solidity",
        "sources": sources,
        "settings": {**settings, "outputSelection": selection},
    }
    ran = subprocess.run(
        [node, SOLC],
        input=json.dumps(asked),
        env={**os.environ, "NODE_PATH": str(packages)},
        capture_output=True,
        check=True,
        text=True,
        timeout=TIMEOUT_S,
    )
    return {"input": asked, "output": json.loads(ran.stdout)}


def failures(folder: Path, build: Mapping[str, Any]) -> dict[str, str | None]:
    """Return the source line of each failing call."""
    (folder / "build.json").write_text(json.dumps(build))
    found = {}
    with chandlery.DevChain(folder) as chain:
        for path in build["input"]["sources"]:
            chain.deploy(f"{path}:Other")  # Deploying it registers its source map.
            contract = chain.deploy(f"{path}:Failing")
            for name in filter(lambda name: name.startswith("f"), dir(contract)):
                for number in range(NUMBERS):
                    try:
                        contract[name].call(number)
                    except Reverted as error:
                        found[f"{path} {name}({number})"] = error.line
                        assert error.line or "does not give the" in str(error)  # noqa: PT017
    return found


@pytest.mark.long
@pytest.mark.parametrize("seed", range(40))
def test_failure_in_optimized_code_is_never_mapped_to_a_wrong_source_line(
    seed: int, tmp_path: Path
) -> None:
    numbers = range(seed * CONTRACTS, (seed + 1) * CONTRACTS)
    sources = {f"C{at}.sol": {"content": Writer(at).contract()} for at in numbers}
    plain = failures(tmp_path, compiled(sources, {}))
    assert len(plain) > CONTRACTS
    assert None not in plain.values()
    for settings, share in ((OPTIMIZED, 0.4), ({**OPTIMIZED, "viaIR": True}, 0)):
        found = failures(tmp_path, compiled(sources, settings))
        assert found.keys() == plain.keys()
        wrong = {
            call: (line, plain[call])
            for call, line in found.items()
            if line not in (None, plain[call])
        }
        assert not wrong
        named = {plain[call] for call, line in found.items() if line}
        assert len(named) >= share * len({*plain.values()})
