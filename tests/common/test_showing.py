"""Tests that URLs and third-party errors are printed, logged and stored without
secrets.
"""

import pytest

from chandlery.common.showing import (
    shown_error,
    shown_text,
    shown_traceback,
    shown_url,
)


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("http://127.0.0.1:8545", "http://127.0.0.1:8545"),
        ("http://127.0.0.1:8545/", "http://127.0.0.1:8545"),
        ("https://me:hunter2@node.example/v3/hunter2", "https://***@node.example/***"),
        ("https://node.example?apikey=hunter2", "https://node.example/***"),
        ("https://node.example#hunter2", "https://node.example/***"),
        ("http://[::1]:8545/hunter2", "http://[::1]:8545/***"),
        (
            "postgresql://me:hunter2@one:1,two:2/shop?password=hunter2",
            "postgresql://***@one:1,two:2/***",
        ),
        ("https://me:hunter/2@node.example", "https://***"),
        ("https://me:hunter2", "https://***"),
        ("me:hunter2@node.example", "***"),
        ("http://HOST:PORT", "http://HOST:PORT"),
    ],
)
def test_a_url_is_shown_by_its_host(url: str, shown: str) -> None:
    assert shown_url(url) == shown
    if url.startswith("http") and " " not in url:
        said = f"one at {url}, and ({url}): down"
        assert shown_text(said) == f"one at {shown}, and ({shown}): down"


def test_each_url_of_a_list_is_shown() -> None:
    urls = "chain=https://one.example/hunter2,https://two.example/hunter2"
    assert shown_text(urls) == "chain=https://one.example/***,https://two.example/***"


def test_errors_of_others_are_shown_without_their_values() -> None:
    errors: list[Exception] = []
    for fails in (
        lambda: int("hunter2"),
        lambda: {}["hunter2"],
        lambda: b"hunter2 \xe9".decode(),
        lambda: {}["qbft"],
    ):
        try:
            fails()
        except Exception as error:
            errors.append(error)
    assert [shown_error(error) for error in errors] == [
        "ValueError: invalid literal for int() with base 10: '***'",
        "KeyError: '***'",
        "UnicodeDecodeError: '***' codec can't decode byte 0xe9 in position 8: "
        "unexpected end of data",
        "KeyError: 'qbft'",
    ]
    assert shown_error(ValueError("ab" * 32)) == "ValueError: ***"


def test_a_traceback_names_every_place_and_no_value() -> None:
    def outer() -> None:
        try:
            int("hunter2")
        except ValueError as error:
            raise ExceptionGroup("several", [KeyError("hunter2")]) from error

    with pytest.raises(ExceptionGroup) as caught:
        outer()
    text = shown_traceback(caught.value)
    assert "ValueError: invalid literal for int() with base 10: '***'" in text
    assert "KeyError: '***'" in text
    assert 'in outer\n    int("hunter2")' in text, "lines of the source stay"
