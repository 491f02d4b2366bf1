"""Tests that a password matches however it was typed, saved or Unicode-encoded."""

import codecs
import unicodedata
from pathlib import Path

import pytest

from chandlery.common.documents import Exposed, Unreadable
from chandlery.common.passwords import ask, from_environment, from_file, spellings

WORD = "pässword"


def test_a_password_is_utf_8_as_it_was_typed() -> None:
    typed = unicodedata.normalize("NFD", WORD)
    assert spellings("10€")[0] == b"10\xe2\x82\xac"
    assert spellings(typed)[0] == typed.encode()


def test_a_password_in_ascii_has_one_spelling() -> None:
    # A wrong password then costs only one key derivation.
    assert spellings("plain") == [b"plain"]


@pytest.mark.parametrize("form", ["NFC", "NFD"])
def test_every_keyboard_types_the_same_password(form: str) -> None:
    typed = unicodedata.normalize(form, WORD)  # type: ignore[arg-type]
    composed, old = WORD.encode(), WORD.encode("latin-1")
    assert {composed, old, unicodedata.normalize("NFD", WORD).encode()} == set(
        spellings(typed)
    )


def test_ethers_takes_a_ligature_for_its_letters() -> None:
    assert b"file" in spellings("\ufb01le")


def test_bytes_that_the_environment_could_not_decode_are_kept(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv(
        "CHANDLERY_PASSWORD", b"p\xe4ss".decode("utf-8", "surrogateescape")
    )
    assert b"p\xe4ss" in (from_environment() or [])
    monkeypatch.delenv("CHANDLERY_PASSWORD")
    assert from_environment() is None


@pytest.mark.parametrize(
    "data",
    [
        WORD.encode(),
        WORD.encode() + b"\n",
        WORD.encode() + b"\r\n",
        codecs.BOM_UTF8 + WORD.encode() + b"\r\n",
        codecs.BOM_UTF16_LE + (WORD + "\r\n").encode("utf-16-le"),
        (WORD + "\r\n").encode("cp1252"),
    ],
    ids=["bare", "line end", "windows", "marked", "powershell", "old code page"],
)
def test_a_file_holds_the_password_that_was_meant(data: bytes, tmp_path: Path) -> None:
    assert from_file(private(tmp_path, data))[0] == WORD.encode()


def test_blanks_are_part_of_a_password_and_may_be_missing(tmp_path: Path) -> None:
    assert from_file(private(tmp_path, b" two words \n")) == [
        b" two words ",
        b"two words",
    ]


def test_what_geth_takes_of_a_marked_file_is_tried_as_well(tmp_path: Path) -> None:
    data = codecs.BOM_UTF8 + b"plain"
    assert from_file(private(tmp_path, data + b"\r\n")) == [b"plain", data]


def test_a_file_that_others_can_read_is_refused(tmp_path: Path) -> None:
    path = private(tmp_path, b"hunter2")
    path.chmod(0o644)
    with pytest.raises(Exposed, match=r"mode 0644.*chmod 600"):
        from_file(path)


def test_without_a_terminal_one_is_told_what_to_set(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def nobody(prompt: str) -> str:
        raise EOFError

    monkeypatch.setattr("getpass.getpass", nobody)
    with pytest.raises(Unreadable, match=r"no terminal.*CHANDLERY_PASSWORD"):
        ask("password: ")


def private(folder: Path, data: bytes) -> Path:
    path = folder / "password"
    path.touch(mode=0o600)
    path.write_bytes(data)
    return path
