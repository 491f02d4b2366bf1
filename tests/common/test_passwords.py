"""Tests that a password matches however it was typed, saved or Unicode-encoded."""

import codecs
import unicodedata
from pathlib import Path

import pytest

from chandlery.common.documents import ExposedSecretError, UnreadableInputError
from chandlery.common.passwords import (
    candidate_password_encodings,
    password_from_environment,
    password_from_file,
    prompt_password,
)

WORD = "pässword"


def test_password_is_tried_first_as_unnormalized_utf_8() -> None:
    typed = unicodedata.normalize("NFD", WORD)
    assert candidate_password_encodings("10€")[0] == b"10\xe2\x82\xac"
    assert candidate_password_encodings(typed)[0] == typed.encode()


def test_ascii_password_is_tried_in_only_one_encoding() -> None:
    # A wrong password then costs only one key derivation.
    assert candidate_password_encodings("plain") == [b"plain"]


@pytest.mark.parametrize("form", ["NFC", "NFD"])
def test_password_is_tried_in_the_same_encodings_whether_typed_as_nfc_or_nfd(
    form: str,
) -> None:
    typed = unicodedata.normalize(form, WORD)  # type: ignore[arg-type]
    composed, old = WORD.encode(), WORD.encode("latin-1")
    assert {composed, old, unicodedata.normalize("NFD", WORD).encode()} == set(
        candidate_password_encodings(typed)
    )


def test_password_is_also_tried_with_nfkc_normalization() -> None:
    assert b"file" in candidate_password_encodings("\ufb01le")


def test_undecodable_password_bytes_from_the_environment_are_kept(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv(
        "CHANDLERY_PASSWORD", b"p\xe4ss".decode("utf-8", "surrogateescape")
    )
    assert b"p\xe4ss" in (password_from_environment() or [])
    monkeypatch.delenv("CHANDLERY_PASSWORD")
    assert password_from_environment() is None


@pytest.mark.parametrize(
    "data",
    [
        WORD.encode(),
        WORD.encode() + b"\n",
        WORD.encode() + b"\r\n",
        codecs.BOM_UTF8 + WORD.encode() + b"\r\n",
    ],
    ids=["bare", "line end", "windows", "marked"],
)
def test_password_is_read_from_files_of_different_encodings_and_line_endings(
    data: bytes, tmp_path: Path
) -> None:
    assert password_from_file(private(tmp_path, data))[0] == WORD.encode()


def test_password_file_is_tried_with_and_without_surrounding_spaces(
    tmp_path: Path,
) -> None:
    assert password_from_file(private(tmp_path, b" two words \n")) == [
        b" two words ",
        b"two words",
    ]


def test_password_file_is_tried_with_and_without_its_bom(tmp_path: Path) -> None:
    data = codecs.BOM_UTF8 + b"plain"
    assert password_from_file(private(tmp_path, data + b"\r\n")) == [b"plain", data]


def test_password_file_readable_by_others_is_rejected(tmp_path: Path) -> None:
    path = private(tmp_path, b"hunter2")
    path.chmod(0o644)
    with pytest.raises(ExposedSecretError, match=r"mode 0644.*chmod 600"):
        password_from_file(path)


def test_password_prompt_without_a_terminal_suggests_the_environment_variable(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def nobody(prompt: str) -> str:
        raise EOFError

    monkeypatch.setattr("getpass.getpass", nobody)
    with pytest.raises(UnreadableInputError, match=r"no terminal.*CHANDLERY_PASSWORD"):
        prompt_password("password: ")


def private(folder: Path, data: bytes) -> Path:
    path = folder / "password"
    path.touch(mode=0o600)
    path.write_bytes(data)
    return path
