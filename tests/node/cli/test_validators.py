"""Tests that a candidate is voted in only when its node is ready to validate."""

import argparse
from pathlib import Path
from typing import Any

import pytest

from chandlery.common.jsonrpc import NoResponseError, RpcResponseError
from chandlery.node.chain.genesis import save_genesis
from chandlery.node.cli import validators
from chandlery.node.cli.main import main
from chandlery.node.networks import voting
from chandlery.node.networks.founding import create_node
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.storage import keystore
from tests.node.execution.local_chain import genesis_for
from tests.shop_contract.rpc_node import RpcNode

THERE = "http://there.example:8545"
LOST_LOG = {"can_sign": False, "signing": "its safety log was lost"}


@pytest.fixture
def node(tmp_path: Path) -> Path:
    (tmp_path / "node.toml").write_text("[rpc]\nport = 8600\n")
    save_genesis(tmp_path, genesis_for())
    return tmp_path


def status(height: int, reached: int, others: int = 4) -> dict[str, Any]:
    """Return the status that the candidate's node reports."""
    rows = [{"self": False, "connected": at < reached} for at in range(others)]
    return {
        "head": {"height": height},
        "validators": rows,
        "executor": "pyevm",
        "consensus": {"can_sign": True},
    }


@pytest.mark.parametrize(
    ("own", "said"),
    [
        (status(40, 4), "40 of 100 blocks"),
        (status(99, 2), "2 of 4 validators, but needs 3"),
        (None, "does not answer"),
        (status(99, 4) | {"consensus": LOST_LOG}, "cannot sign yet"),
        (status(99, 3), ""),
    ],
)
def test_joining_the_validator_set_is_refused_if_it_could_halt_the_chain(
    node: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    own: dict[str, Any] | None,
    said: str,
) -> None:
    def answer(url: str, method: str, **_: object) -> dict[str, Any]:
        assert method == "qbft_status"
        if url == THERE:
            return status(100, 4)
        if own is None:
            raise NoResponseError("nobody is there")
        return own

    def send(arguments: argparse.Namespace) -> int:
        sent.append(arguments.signature)
        return 0

    sent: list[str] = []
    monkeypatch.setattr(validators, "call", answer)
    monkeypatch.setattr(validators, "CANDIDATE_READY_TIMEOUT_S", 0)
    monkeypatch.setattr(validators, "POLL_INTERVAL_S", 0)
    monkeypatch.setattr(validators, "run_vote", send)
    words = ["validators", "accept", "--node", str(node), "--rpc", THERE]
    if said:
        assert main(words) == 1
        assert said in capsys.readouterr().err
        assert not sent
        assert main([*words, "--anyway"]) == 0
    else:
        assert main(words) == 0
    assert sent == ["accept()"]


def test_waiting_for_a_receipt_survives_a_restart_of_the_node(monkeypatch) -> None:
    answers = [{"status": "0x1"}, None, NoResponseError("connection refused")]

    def answer(*_: object) -> object:
        if isinstance(found := answers.pop(), NoResponseError):
            raise found
        return found

    monkeypatch.setattr(voting, "call", answer)
    assert voting._wait_for_receipt(THERE, "0x01", {}) == {"status": "0x1"}


@pytest.mark.parametrize(
    "refused", ["eth_call", "eth_sendRawTransaction", "eth_getTransactionReceipt"]
)
def test_vote_waits_for_an_overloaded_node(tmp_path, monkeypatch, refused) -> None:
    refusals = [{"code": -32005, "message": "the node is overloaded"}]
    call = voting.call

    def answer(url: str, method: str, *params: object) -> object:
        if method == refused and refusals:
            raise RpcResponseError(method, refusals.pop(), 429)
        return call(url, method, *params)

    monkeypatch.setattr(voting, "call", answer)
    monkeypatch.setattr(keystore, "load_node_key", lambda _: PrivateKey(b"\x07" * 32))
    with RpcNode() as node:
        receipt = voting.send_tx_with_node_key(node.url, tmp_path, b"\x12" * 20, b"")
    assert [*node.receipts.values()] == [receipt]
    assert not refusals


VOTED, STRANGER = "0x" + "12" * 20, "0x" + "34" * 20


@pytest.mark.parametrize("others", [[], [STRANGER]])
def test_validator_candidate_can_be_dropped_only_if_no_one_else_votes_for_it(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    others: list[str],
) -> None:
    own = create_node(tmp_path / "me", "127.0.0.1:30301").address
    sent: list[bytes] = []

    class Votes:
        def __init__(self, *_: object) -> None: ...

        def validators_who_voted(self, *_: object) -> list[str]:
            return [f"0x{own.hex()}", *others]

    def send(_: str, __: Path, ___: object, data: bytes) -> dict[str, str]:
        sent.append(data[:4])
        return {"blockNumber": "0x7"}

    monkeypatch.setattr(validators, "call", lambda *_, **__: [])
    monkeypatch.setattr(validators, "ValidatorContractReader", Votes)
    monkeypatch.setattr(validators, "send_tx_with_node_key", send)
    words = ["validators", "drop", VOTED, "--node", str(tmp_path / "me")]
    assert main([*words, "--rpc", THERE]) == (2 if others else 0)
    if others:
        assert f"validators retract {VOTED}" in capsys.readouterr().err
        assert not sent
    else:
        calls = ("retract(address)", "drop(address)")
        assert sent == [keccak256(name.encode())[:4] for name in calls]
