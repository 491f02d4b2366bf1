"""Tests that URLs are validated, and that invalid URLs are not echoed."""

import pytest

from chandlery.common.documents import UnreadableInputError
from chandlery.common.endpoints import (
    is_private_host,
    local_url,
    parse_endpoint_url,
)
from tests.common.wording import mentions


@pytest.mark.parametrize(
    ("text", "url"),
    [
        ("http://127.0.0.1:8545", "http://127.0.0.1:8545"),
        (" HTTPS://node.example/v3/Key\r", "https://node.example/v3/Key"),
        ("http://me:Pass@[::1]:8545/", "http://me:Pass@[::1]:8545/"),
    ],
)
def test_user_entered_endpoint_url_is_normalized(text: str, url: str) -> None:
    assert parse_endpoint_url(text) == url


@pytest.mark.parametrize(
    ("text", "nearest"),
    [
        ("127.0.0.1:8545", "http://127.0.0.1:8545"),
        ("localhost", "http://localhost"),
        ("ws://node.example", "http://node.example"),
        ("http:/localhost", "http://HOST:PORT"),
        ("", "http://HOST:PORT"),
        ("http://node.example:99999", "http://HOST:PORT"),
        ("hunter2", "http://HOST:PORT"),
        ("ftp://node.example/hunter2", "http://HOST:PORT"),
        ("http://", "http://HOST:PORT"),
        ("http://me:hunter2@node.example:port", "http://HOST:PORT"),
        ("http://me:hunter/2@node.example", "http://HOST:PORT"),
        ("http://me:hunter 2@node.example", "http://HOST:PORT"),
        ("me:hunter2@node.example", "http://HOST:PORT"),
        ("http://[hunter2", "http://HOST:PORT"),
    ],
)
def test_invalid_endpoint_is_rejected_with_a_suggested_form(
    text: str, nearest: str
) -> None:
    with pytest.raises(UnreadableInputError) as caught:
        parse_endpoint_url(text)
    said = str(caught.value)
    assert mentions(said, "endpoint", f"like {nearest}")
    assert "hunter" not in said
    assert ("percent-encoded" in said) == ("@" in text)


@pytest.mark.parametrize(
    ("host", "url"),
    [
        ("127.0.0.1", "http://127.0.0.1:8545"),
        ("anna.example", "http://anna.example:8545"),
        ("fd12::1", "http://[fd12::1]:8545"),
        ("0.0.0.0", "http://127.0.0.1:8545"),
        ("::", "http://[::1]:8545"),
    ],
)
def test_listen_address_converts_to_a_valid_local_url(host: str, url: str) -> None:
    assert local_url(host, 8545) == url
    assert parse_endpoint_url(url) == url


@pytest.mark.parametrize(
    ("url", "near"),
    [
        ("http://127.0.0.1:8545", True),
        ("http://[::1]:8545", True),
        ("http://10.1.2.3", True),
        ("http://192.168.0.9:80/path", True),
        ("http://[fe80::1%25eth0]/", True),
        ("http://node1:8545", True),
        ("http://host.docker.internal", True),
        ("https://user:pass@mainnet.example.com/v3/key", False),
        ("http://8.8.8.8", False),
        ("http://localhost.example.com", False),
    ],
)
def test_only_urls_of_local_or_private_network_hosts_are_classified_as_private(
    url: str, near: bool
) -> None:
    assert is_private_host(url) is near
