"""Tests of raw key formats and password prompts in `chandlery keys`."""

import subprocess
import sys
from pathlib import Path

import pytest

from chandlery.node.cli.main import main
from tests.common.wording import mentions

KEY = "ac0974bec39a17e36ba4a6b4d238ff944bacb478cbed5efcae784d7bf4f2ff80"
ADDRESS = "0xf39Fd6e51aad88F6F4ce6aB8827279cffFb92266"


@pytest.fixture(autouse=True)
def settings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CHANDLERY_PASSWORD", "10€")
    monkeypatch.setattr("chandlery.node.storage.keystore.STRONG_SCRYPT_N", 2)


@pytest.mark.parametrize("text", [KEY, f"0x{KEY}\n", f"\ufeff{KEY.upper()}\r\n"])
def test_raw_key_is_imported_from_common_text_formats(
    text: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    source, made = tmp_path / "raw.txt", tmp_path / "key.json"
    source.write_text(text, encoding="utf-8", newline="")
    assert main(["keys", "import", "--from", str(source), str(made)]) == 0
    assert main(["keys", "show", str(made)]) == 0
    assert capsys.readouterr().out.split() == [ADDRESS, ADDRESS]


def test_malformed_raw_key_is_rejected_without_echoing_it(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    source = tmp_path / "raw.txt"
    source.write_text(KEY[2:])
    assert main(["keys", "import", "--from", str(source), str(tmp_path / "key")]) == 2
    said = capsys.readouterr().err
    assert mentions(said, str(source), "private key", "64 hexadecimal")
    assert KEY[8:24] not in said


def test_keys_show_warns_when_key_file_is_world_readable(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    made = tmp_path / "key.json"
    assert main(["keys", "new", str(made)]) == 0
    made.chmod(0o644)
    assert main(["keys", "show", str(made)]) == 0
    told = capsys.readouterr()
    assert len(set(told.out.split())) == 1
    assert f"chmod 600 {made}" in told.err


def test_keys_new_does_not_overwrite_an_existing_file(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    made = tmp_path / "key.json"
    made.write_text("mine")
    assert main(["keys", "new", str(made)]) == 2
    assert "never overwritten" in capsys.readouterr().err
    assert made.read_text() == "mine"


def test_password_prompt_fails_without_a_terminal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("CHANDLERY_PASSWORD")
    ended = subprocess.run(
        [sys.executable, "-m", "chandlery", "keys", "new", str(tmp_path / "key.json")],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        start_new_session=True,  # Detach from the test run's terminal.
        check=False,
    )
    assert ended.returncode == 2
    assert mentions(ended.stderr, "no terminal", "CHANDLERY_PASSWORD")


def test_mismatched_password_confirmation_writes_no_key(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.delenv("CHANDLERY_PASSWORD")
    typed = iter(["plain", "plian"])
    monkeypatch.setattr("getpass.getpass", lambda prompt: next(typed))
    monkeypatch.setattr("sys.stdin.isatty", lambda: True, raising=False)
    assert main(["keys", "new", str(tmp_path / "key.json")]) == 2
    assert "differ" in capsys.readouterr().err
    assert not (tmp_path / "key.json").exists()
