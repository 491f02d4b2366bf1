"""Tests that the CLI refuses settings votes that would halt the chain or have no
effect.
"""

import re
from pathlib import Path
from typing import Any

import pytest

from chandlery.common.commands import CommandError
from chandlery.common.jsonrpc import RpcResponseError
from chandlery.node.chain.changes import ChainSettingsChange
from chandlery.node.cli import changes
from chandlery.node.cli.main import main
from chandlery.node.networks import voting
from chandlery.node.networks.calibration import ExecutorCalibration
from tests.common.wording import mentions
from tests.node.app.statuses import LATER, MEMBERS, well

WORD = ChainSettingsChange.from_json(LATER).as_storage_word
OLD = {"wire_version": None}


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> list[bytes]:
    """Record the votes that commands send. Tests set `status`, `wishes` and `speed`."""
    (tmp_path / "node.toml").write_text("")
    votes: list[bytes] = []

    def send(*words: Any, **_: Any) -> dict[str, str]:
        votes.append(words[3])
        return {"blockNumber": "0xa"}

    monkeypatch.setattr(changes, "send_tx_with_node_key", send)
    monkeypatch.setattr(changes, "_is_voting_contract_deployed", lambda _: True)
    monkeypatch.setattr(changes, "_check_machine_speed", lambda *_: None)
    show(monkeypatch, well(chain_id=1, head={"hash": "0x"}), {})
    return votes


def show(
    monkeypatch: pytest.MonkeyPatch,
    status: dict[str, Any],
    wishes: dict[int, list[str]],
) -> None:
    monkeypatch.setattr(changes, "_fetch_node_status", lambda _: status)
    monkeypatch.setattr(changes, "_votes_by_proposal", lambda _: wishes)


def run(*words: str) -> int:
    return main(["changes", *words, "--node", "none"])


def test_proposing_a_new_gas_limit_keeps_the_other_chain_settings(
    sent: list[bytes],
) -> None:
    assert run("propose", "--at", "+41", "--gas-limit", "60000000") == 0
    assert [int.from_bytes(data[4:], "big") for data in sent] == [WORD]


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (("--at", "50"), "one setting that changes"),
        (("--at", "50", "--gas-limit", "30000000"), "one setting that changes"),
        (("--at", "29", "--gas-limit", "60000000"), "block 29 is too soon"),
        (("--at", "50", "--gas-limit", "-1"), "at most 40 bits"),
        (("--at", "50", "--gas-limit", str(1 << 40)), "at most 40 bits"),
    ],
)
def test_invalid_settings_proposal_prints_an_error_and_sends_no_transaction(
    sent: list[bytes],
    capsys: pytest.CaptureFixture[str],
    words: tuple[str, ...],
    said: str,
) -> None:
    assert run("propose", *words) == 2
    assert said in capsys.readouterr().err
    assert not sent


def test_propose_command_rejects_a_non_numeric_activation_height(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with pytest.raises(SystemExit):
        run("propose", "--at", "soon", "--gas-limit", "60000000")
    assert mentions(capsys.readouterr().err, "a height", "+1000")


def test_vote_for_a_change_that_would_halt_the_chain_needs_the_anyway_flag(
    sent: list[bytes],
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    wishes = {WORD: [MEMBERS[0]]}
    show(monkeypatch, well(rows={"0xbb": OLD, "0xcc": OLD}), wishes)
    assert run("vote") == 1
    assert "0xbb, 0xcc would stop at block 50" in capsys.readouterr().err
    assert not sent
    assert run("vote", "--anyway") == 0
    show(monkeypatch, well(rows={"0xbb": OLD}), wishes)
    assert run("vote") == 0
    assert "would continue" in capsys.readouterr().err
    assert len(sent) == 2


def test_vote_command_requires_an_activation_height_if_several_proposals_exist(
    sent: list[bytes],
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    other = ChainSettingsChange.from_json({**LATER, "height": 60}).as_storage_word
    over = ChainSettingsChange.from_json({**LATER, "height": 5}).as_storage_word
    wishes = {WORD: ["0xaa"], other: ["0xbb"], over: ["0xcc"], 0: ["0xdd"]}
    show(monkeypatch, well(), wishes)
    assert run("vote") == 1
    assert "open: block 50, block 60" in capsys.readouterr().err
    assert run("vote", "60") == 0
    assert int.from_bytes(sent[0][4:], "big") == other


def test_vote_too_close_to_activation_height_is_not_sent(
    sent: list[bytes],
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    soon = ChainSettingsChange.from_json({**LATER, "height": 29}).as_storage_word
    show(monkeypatch, well(), {soon: ["0xaa"]})
    assert run("vote") == 1
    assert mentions(capsys.readouterr().err, "block 29", "too soon", "9")
    assert not sent


@pytest.mark.parametrize(
    ("head", "said"),
    [(45, "block 50 .*too soon.* 45"), (10, "reverted: no validator")],
)
def test_vote_reverted_because_chain_advanced_is_reported_as_late(
    sent: list[bytes],
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    head: int,
    said: str,
) -> None:
    status = well()
    show(monkeypatch, status, {WORD: ["0xaa"]})

    def refused(*_: Any, **__: Any) -> None:
        status["head"]["height"] = head
        error = {"code": 3, "message": "execution reverted: no validator"}
        raise RpcResponseError("eth_call", error)

    monkeypatch.setattr(changes, "send_tx_with_node_key", refused)
    assert run("vote") == 1
    assert re.search(said, capsys.readouterr().err)


def test_reverted_vote_is_reported_with_its_reason(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def call(_: str, method: str, *__: Any) -> dict[str, str]:
        if method == "eth_getTransactionReceipt":
            return {"status": "0x0"}
        raise CommandError("execution reverted: too soon")

    monkeypatch.setattr(voting, "call", call)
    with pytest.raises(CommandError, match="reverted: too soon"):
        voting._wait_for_receipt("", "0x1", {})


def test_changes_list_command_shows_only_open_proposals_with_vote_counts(
    sent: list[bytes],
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    other = ChainSettingsChange.from_json({**LATER, "height": 60}).as_storage_word
    over = ChainSettingsChange.from_json({**LATER, "height": 5}).as_storage_word
    wishes = {WORD: ["0xaa", "0xbb"], other: ["0xcc"], over: ["0xdd"]}
    show(monkeypatch, well(next_settings=LATER, rows={"0xbb": OLD}), wishes)
    assert main(["changes", "list"]) == 0
    told = capsys.readouterr().out
    assert mentions(told, "block 50", "gas_limit 60000000", "30000000")
    assert mentions(told, "for block 60", "1 of 3 votes")
    assert "for block 5," not in told
    assert "for block 50," not in told
    assert mentions(told, "4 validators", "1 would stop", "would continue")


def test_gas_limit_too_high_for_this_machine_is_reported(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    change = ChainSettingsChange.from_json({**LATER, "gas_limit": 100_000_000})
    speed = ExecutorCalibration("pyevm", 10_000_000.0)
    problem = changes.machine_too_slow_message(change, 8, speed)
    assert mentions(problem, "10 s", "8 s", "80000000")
    assert not changes.machine_too_slow_message(
        change._replace(gas_limit=80_000_000), 8, speed
    )


NEW = {address: {"wire_version": 7} for address in MEMBERS}


def test_hardfork_proposal_requires_all_validators_to_be_upgraded(
    sent: list[bytes],
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    words = ("propose", "--at", "50", "--hardfork", "osaka")
    show(monkeypatch, well(rows={**NEW, "0xbb": {"wire_version": None}}), {})
    assert run(*words) == 1
    assert "0xbb would stop at block 50" in capsys.readouterr().err
    assert not sent
    show(monkeypatch, well(rows=NEW), {})
    assert run(*words) == 0
    assert "fork osaka instead of prague" in capsys.readouterr().out
    [vote] = [
        ChainSettingsChange.decode(int.from_bytes(data[4:], "big")) for data in sent
    ]
    assert vote == ChainSettingsChange.from_json(
        {**LATER, "gas_limit": 30_000_000, "fork": "osaka"}
    )


def test_hardfork_downgrade_proposal_is_rejected(
    sent: list[bytes],
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    show(monkeypatch, well(settings={"fork": "osaka"}, rows=NEW), {})
    assert run("propose", "--at", "50", "--hardfork", "prague") == 2
    assert mentions(capsys.readouterr().err, "osaka", "cannot go back")
    assert run("propose", "--at", "50", "--gas-limit", "60000000") == 0
    assert (
        ChainSettingsChange.decode(int.from_bytes(sent[0][4:], "big")).fork_name
        == "osaka"
    )


def test_list_shows_validators_that_a_proposed_hardfork_would_stop(
    sent: list[bytes],
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    osaka = ChainSettingsChange.from_json({**LATER, "fork": "osaka"}).as_storage_word
    rows = {**NEW, "0xdd": {"wire_version": None}}
    show(monkeypatch, well(rows=rows), {osaka: ["0xaa"]})
    assert main(["changes", "list"]) == 0
    told = capsys.readouterr().out
    assert mentions(told, "would stop: 0xdd", "would continue")
