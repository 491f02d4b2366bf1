"""Tests that URLs and third-party errors are printed, logged and stored without
secrets.
"""

import pytest

from chandlery.common.redaction import (
    format_redacted_error,
    format_redacted_traceback,
    redact_url,
    redact_urls_in_text,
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
def test_redacted_url_keeps_its_host_and_hides_secrets(url: str, shown: str) -> None:
    assert redact_url(url) == shown
    if url.startswith("http") and " " not in url:
        said = f"one at {url}, and ({url}): down"
        assert redact_urls_in_text(said) == f"one at {shown}, and ({shown}): down"


def test_each_url_in_a_list_is_redacted() -> None:
    urls = "chain=https://one.example/hunter2,https://two.example/hunter2"
    assert (
        redact_urls_in_text(urls)
        == "chain=https://one.example/***,https://two.example/***"
    )


def test_values_in_third_party_error_messages_are_redacted() -> None:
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
    assert [format_redacted_error(error) for error in errors] == [
        "ValueError: invalid literal for int() with base 10: '***'",
        "KeyError: '***'",
        "UnicodeDecodeError: '***' codec can't decode byte 0xe9 in position 8: "
        "unexpected end of data",
        "KeyError: 'qbft'",
    ]
    assert format_redacted_error(ValueError("ab" * 32)) == "ValueError: ***"


def test_redacted_traceback_keeps_frames_and_hides_values() -> None:
    def outer() -> None:
        try:
            int("hunter2")
        except ValueError as error:
            raise ExceptionGroup("several", [KeyError("hunter2")]) from error

    with pytest.raises(ExceptionGroup) as caught:
        outer()
    text = format_redacted_traceback(caught.value)
    assert "ValueError: invalid literal for int() with base 10: '***'" in text
    assert "KeyError: '***'" in text
    assert 'in outer\n    int("hunter2")' in text, "lines of the source stay"
