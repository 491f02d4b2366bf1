"""Tests of the verdicts and exit codes of `chandlery verify`."""

import json
from pathlib import Path
from typing import Any

import pytest

from chandlery.node.cli.main import main
from tests.common.wording import mentions
from tests.node.chain.made_chain import (
    RECORD,
    SHOP,
    MadeChain,
    continued_chain,
    moved_log,
    placed_log,
    receipt_of,
)
from tests.node.chain.test_proofs import ORDER, document_of


@pytest.fixture
def files(tmp_path: Path) -> tuple[Path, Path]:
    """Write a receipt with two events, and the trusted genesis file."""
    chain = MadeChain()
    chain.add(receipt_of(placed_log(ORDER)))
    chain.add(receipt_of(moved_log(ORDER, 3)))
    receipt, genesis = tmp_path / "order.json", tmp_path / "genesis.json"
    receipt.write_text(json.dumps(document_of(chain, (1, 0), (2, 0))))
    genesis.write_text(json.dumps(chain.genesis.to_json()))
    (tmp_path / "shop.json").write_text(json.dumps({"address": f"0x{SHOP.hex()}"}))
    return receipt, genesis


def verify(capsys: pytest.CaptureFixture[str], *words: object) -> tuple[int, str]:
    code = main(["verify", *map(str, words)])
    captured = capsys.readouterr()
    return code, captured.out + captured.err


def test_verify_command_prints_the_order_history_of_a_valid_receipt(
    files: tuple[Path, Path], capsys: pytest.CaptureFixture[str]
) -> None:
    receipt, genesis = files
    code, said = verify(capsys, receipt, "--trust", genesis)
    assert code == 0
    assert said.startswith("VALID ")
    assert mentions(said, f"order {ORDER}", f"0x{SHOP.hex()}")
    assert "block 2: moulding" in said
    assert "3 of 4 validators" in said
    assert "after its last event" in said


def test_json_option_reports_valid_and_invalid_receipts(
    files: tuple[Path, Path], capsys: pytest.CaptureFixture[str]
) -> None:
    receipt, genesis = files
    code, said = verify(capsys, receipt, "--trust", genesis, "--json")
    verdict: Any = json.loads(said)
    assert (code, verdict["valid"], verdict["status"]) == (0, True, "moulding")
    document = json.loads(receipt.read_text())
    document["events"][0]["buyer"] = "0x" + "12" * 20
    receipt.write_text(json.dumps(document))
    code, said = verify(capsys, receipt, "--trust", genesis, "--json")
    verdict = json.loads(said)
    assert (code, verdict["valid"]) == (1, False)
    assert "'buyer'" in verdict["reason"]


def test_verify_rejects_a_receipt_that_is_not_from_the_given_shop_address(
    files: tuple[Path, Path], capsys: pytest.CaptureFixture[str]
) -> None:
    receipt, genesis = files
    known = ("--trust", genesis, "--shop")
    assert verify(capsys, receipt, *known, "0x" + SHOP.hex().upper())[0] == 0
    code, said = verify(capsys, receipt, *known, "0x" + "12" * 20)
    assert code == 1
    assert said.startswith("INVALID  shop:")


def test_receipt_is_not_valid_unless_the_user_names_its_shop(files, capsys):
    receipt, genesis = files
    config = genesis.with_name("shop.json")
    config.write_text(json.dumps({"address": "0x" + "12" * 20}))
    assert verify(capsys, receipt, "--trust", genesis)[0] == 1
    config.unlink()
    code, said = verify(capsys, receipt, "--trust", genesis)
    assert (code, "--shop" in said, "VALID" in said) == (2, True, False)


@pytest.mark.parametrize("shop", ["0x12", f"0x{SHOP.hex()[:-1]}", "the candle shop"])
def test_malformed_shop_address_exits_with_code_2(
    files: tuple[Path, Path], capsys: pytest.CaptureFixture[str], shop: str
) -> None:
    receipt, genesis = files
    code, said = verify(capsys, receipt, "--trust", genesis, "--shop", shop)
    assert code == 2
    assert "is not an address" in said
    code, said = verify(
        capsys, receipt, "--trust", genesis, "--shop", SHOP.hex().upper()
    )
    assert code == 0, said


@pytest.mark.parametrize(
    ("text", "code", "words"),
    [
        ("", 2, ("not JSON",)),
        ("[]", 1, ("INVALID", "JSON object")),
        ("{}", 1, ("INVALID", "'format'")),
        (None, 2, ("cannot read",)),
    ],
)
def test_missing_or_malformed_receipt_file_is_reported(
    files: tuple[Path, Path],
    capsys: pytest.CaptureFixture[str],
    text: str | None,
    code: int,
    words: tuple[str, ...],
) -> None:
    receipt, genesis = files
    receipt.unlink()
    if text is not None:
        receipt.write_text(text)
    ended, said = verify(capsys, receipt, "--trust", genesis)
    assert ended == code
    assert mentions(said, *words)


def test_receipt_is_invalid_until_user_trusts_the_emergency_validator_change(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    chain = continued_chain()
    receipt, genesis = tmp_path / "order.json", tmp_path / "genesis.json"
    receipt.write_text(json.dumps(document_of(chain, (3, 0))))
    genesis.write_text(json.dumps(chain.genesis.to_json()))
    (tmp_path / "shop.json").write_text(json.dumps({"address": f"0x{SHOP.hex()}"}))
    code, said = verify(capsys, receipt, "--trust", genesis)
    assert code == 1
    assert said.startswith("INVALID ")
    assert mentions(said, "block 2", "continued", "2 of 4")
    accept = f"--continued {RECORD}"
    assert accept in said
    code, said = verify(capsys, receipt, "--trust", genesis, *accept.split())
    assert (code, "2 of 2 validators" in said) == (0, True)
    aloud = " ".join(RECORD[at : at + 4] for at in range(2, 66, 4))
    assert verify(capsys, receipt, "--trust", genesis, "--continued", aloud)[0] == 0
    code, said = verify(capsys, receipt, "--trust", genesis, "--continued", "0x12")
    assert (code, "64 digits" in said) == (2, True)
