"""Tests that user-saved files are read, or rejected with the cause but not their
contents.
"""

import contextlib
import json
import re
import sys
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from chandlery.common.documents import (
    UnreadableInputError,
    did_you_mean_hint,
    exceeds_nesting_depth,
    parse_json,
    parse_toml,
    read_json,
    read_text,
    read_toml,
)

TEXT = "name = 'Café'\r\nprice = 3\r\n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_toml_file_that_windows_saved_as_utf_8_loads(
    encoding: str, tmp_path: Path
) -> None:
    path = tmp_path / "settings.toml"
    path.write_bytes(TEXT.encode(encoding))
    assert read_toml(path) == {"name": "Café", "price": 3}


def test_non_utf8_file_error_names_file_and_line_but_not_content(
    tmp_path: Path,
) -> None:
    path = tmp_path / "accounts.json"
    path.write_bytes('["plain",\n"Andr\xe9 hunter2"]'.encode("cp1252"))
    with pytest.raises(UnreadableInputError) as caught:
        read_json(path)
    assert "accounts.json is not UTF-8 (line 2)" in str(caught.value)
    assert "hunter2" not in str(caught.value)
    assert caught.value.__cause__ is None  # The cause would contain the file's bytes.
    assert caught.value.__suppress_context__


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_file_in_another_encoding_is_refused_with_the_remedy(
    encoding: str, tmp_path: Path
) -> None:
    path = tmp_path / "node.toml"
    path.write_bytes("port = 1".encode(encoding))
    with pytest.raises(UnreadableInputError, match=r"not UTF-8.*save it as UTF-8"):
        read_toml(path)


def test_file_above_the_size_limit_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "large.txt"
    path.write_bytes(b"x" * 11)
    with pytest.raises(UnreadableInputError, match="larger than 10 bytes"):
        read_text(path, max_bytes=10)
    assert read_text(path, max_bytes=11) == "x" * 11


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ('{"a": 1,}', "line 1"),
        ("[1,\n 2", "line 2"),
        ("[NaN]", "not valid JSON"),
        ('{"price": 1, "price": 2}', "twice.*'price'"),
        ("[" * 65 + "]" * 65, "at most 64 levels"),
        ("[" * 900 + "]" * 900, "at most 64 levels"),
        ("[" * 100_000 + "]" * 100_000, "not valid JSON"),
        ("[" + "9" * 5000 + "]", "not valid JSON"),
    ],
)
def test_invalid_json_is_rejected_with_its_cause(text: str, cause: str) -> None:
    # py-evm and the compiler raise the recursion limit, and the parser recurses in C.
    before = sys.getrecursionlimit()
    sys.setrecursionlimit(200_000)
    try:
        with pytest.raises(UnreadableInputError) as caught:
            parse_json(text, "a file")
    finally:
        sys.setrecursionlimit(before)
    assert re.search(cause, str(caught.value))


def test_duplicate_key_is_detected_in_a_very_large_object() -> None:
    names = ",".join(f'"{number}":0' for number in range(300_000))
    with pytest.raises(UnreadableInputError, match="twice"):
        parse_json("{" + names + ',"299999":0}', "it")


def test_duplicate_key_that_may_be_secret_is_not_shown() -> None:
    with pytest.raises(UnreadableInputError) as caught:
        parse_json('{"0xac09": 1, "0xac09": 2}', "a file")
    assert "ac09" not in str(caught.value)


def test_invalid_or_too_deeply_nested_toml_is_rejected() -> None:
    with pytest.raises(UnreadableInputError, match="line 1"):
        parse_toml("a = \nb = 1", "a file")
    with pytest.raises(UnreadableInputError, match="at most 64 levels"):
        parse_toml("a = " + "[" * 5_000 + "]" * 5_000, "a file")


DOCUMENTS = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(max_size=5),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(st.text(max_size=3), inner, max_size=3)
    ),
    max_leaves=8,
)


@given(DOCUMENTS)
@pytest.mark.slow
def test_any_json_document_round_trips_unchanged(document: object) -> None:
    assert parse_json(json.dumps(document), "it") == document


@given(DOCUMENTS, st.integers(0, 6))
def test_nesting_depth_check_matches_a_recursive_count(
    document: object, depth: int
) -> None:
    def count(value: object) -> int:
        if not isinstance(value, list | dict):
            return 0
        inner = value.values() if isinstance(value, dict) else value
        return 1 + max(map(count, inner), default=0)

    assert exceeds_nesting_depth(document, depth) == (count(document) > depth)


@given(st.binary(max_size=40))
def test_arbitrary_bytes_parse_as_json_or_raise_unreadable_input_error(
    data: bytes,
) -> None:
    with contextlib.suppress(UnreadableInputError):
        parse_json(data, "it")


def test_did_you_mean_suggests_the_closest_name() -> None:
    known = ["validator", "server", "database"]
    assert did_you_mean_hint("validater", known) == "did you mean 'validator'?"
    assert did_you_mean_hint("Server", known) == "did you mean 'server'?"
    assert did_you_mean_hint("xyz", known) == "known: database, server, validator"
