"""Tests that the artifact matches the contract source and the gas table."""

import hashlib
import json
import subprocess
import sys

import pytest

from chandlery.shop_contract.artifact import (
    ORDER_STATUS_BY_INDEX,
    decode_event,
    encode_call,
    event_topic,
    load_artifact,
    revert_reason,
)
from chandlery.shop_contract.build import (
    ARTIFACT_PATH,
    SOURCE_PATH,
    compile_source,
    main,
)
from chandlery.shop_contract.rules import OrderStatus
from chandlery.shop_contract.rules.catalogue import OptionKind
from tests.shop_contract.chain_shop import EvmShop
from tests.shop_contract.evm import Evm
from tests.shop_contract.gas import TABLE, measure


def test_artifact_source_hash_matches_the_contract_source() -> None:
    """A change to the bytecode alone would be caught by the gas table."""
    source = hashlib.sha256(SOURCE_PATH.read_bytes()).hexdigest()
    assert json.loads(ARTIFACT_PATH.read_text())["source_sha256"] == source


@pytest.mark.long
def test_artifact_matches_a_fresh_compilation() -> None:
    assert json.loads(ARTIFACT_PATH.read_text()) == compile_source(
        SOURCE_PATH.read_text()
    )


def test_build_check_detects_a_stale_artifact(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    compiled = json.loads(ARTIFACT_PATH.read_text())
    monkeypatch.setattr(
        "chandlery.shop_contract.build.compile_source", lambda source: compiled
    )
    assert main(["--check"]) == 0
    stale = ARTIFACT_PATH.parent.parent / "gas.json"
    monkeypatch.setattr("chandlery.shop_contract.build.ARTIFACT_PATH", stale)
    assert main(["--check"]) == 1
    assert "build it again" in capsys.readouterr().out


def test_creation_code_deploys_the_recorded_runtime_bytecode() -> None:
    evm = Evm()
    created = evm.transact(b"\x01" * 20, b"", load_artifact().bytecode)
    assert created.success
    assert created.output == load_artifact().deployed_bytecode
    assert len(created.output) <= 24_576  # EIP-170


def test_contract_artifact_loads_without_vyper_installed() -> None:
    program = (
        "import sys; sys.modules['vyper'] = None\n"
        "from chandlery.shop_contract.artifact import load_artifact\n"
        "from chandlery.shop_contract.artifact import encode_call\n"
        "print(load_artifact().compiler, encode_call('withdraw').hex())"
    )
    run = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    )
    assert run.stdout.split() == ["0.4.3+commit.bff19ea2", "3ccfd60b"]


# The gas table must match the deployed code, and placing an order must stay cheap.


def test_recorded_gas_costs_of_contract_calls_match_a_fresh_measurement() -> None:
    """Regenerate the table with `python -m tests.shop_contract.gas`."""
    assert json.loads(TABLE.read_text()) == measure()


def test_placing_an_order_stays_within_its_gas_budget() -> None:
    """The chain's capacity planning relies on this budget."""
    table = json.loads(TABLE.read_text())
    assert table["place, to the profile's address"] < 21_000 + 5 * 22_100
    assert table["place, envelope of 192 bytes"] < 21_000 + 6 * 22_100


# These tests cover the encoding of calls, revert reasons and events.

ERROR = bytes.fromhex("08c379a0")


def test_encode_call_selects_overloads_by_argument_count() -> None:
    assert encode_call("withdraw").hex() == "3ccfd60b"
    assert encode_call("withdraw", b"\x11" * 20)[:4].hex() == "51cff8d9"
    with pytest.raises(KeyError):
        encode_call("withdraw", 1, 2)


@pytest.mark.parametrize(
    "data", [b"", b"\x4e\x48\x7b\x71" + bytes(32), ERROR, ERROR + b"\xff" * 40]
)
def test_revert_data_without_a_message_decodes_to_none(data: bytes) -> None:
    assert revert_reason(data) is None


def test_logs_of_other_contracts_decode_to_none() -> None:
    assert decode_event([], b"") is None
    assert decode_event([b"\x01" * 32], b"") is None


def test_event_topic_matches_the_emitted_log() -> None:
    chain = EvmShop()
    [(_, topics, _)] = chain.transact("owner", encode_call("set_paused", True)).logs
    assert topics[0] == event_topic("PausedSet")


def test_contract_constants_match_the_python_enum_positions() -> None:
    chain = EvmShop()
    for status in list(OrderStatus)[1:]:
        _, output = chain.evm.call(chain.shop, encode_call(status.name))
        assert ORDER_STATUS_BY_INDEX[int.from_bytes(output, "big")] is status
    for position, kind in enumerate(OptionKind):
        _, output = chain.evm.call(chain.shop, encode_call(kind.name))
        assert int.from_bytes(output, "big") == position
