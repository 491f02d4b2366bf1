"""The settings for forking another chain, with anvil's names and defaults.

The URL and the HTTP headers may contain a provider's API key, so they are never shown.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace
from typing import Any

from chandlery.common.documents import UnreadableInputError, did_you_mean_hint
from chandlery.common.endpoints import parse_endpoint_url

LATEST_BLOCK_TAG = "latest"
TRANSACTION_HASH_PATTERN = re.compile("0x[0-9a-fA-F]{64}")


class InvalidForkSettings(Exception):
    """The fork settings are invalid or contradictory."""

    exit_code = 2


@dataclass(frozen=True, slots=True)
class ForkSettings:
    """The chain and block to fork, and how to connect to the upstream node."""

    url: str = field(repr=False)
    """The JSON-RPC URL of the upstream node. `URL@BLOCK` also selects the block."""
    block: int | None = None
    """The number of the block to fork; None selects the latest block."""
    transaction_hash: str | None = None
    """The transaction right after which the fork starts, instead of a block number."""
    chain_id: int | None = None
    """The upstream's chain id. If it is None, the node is asked for it."""
    own_chain_id: int | None = None
    """The fork's own chain id; None keeps the upstream's."""
    headers: tuple[str, ...] = field(default=(), repr=False)
    """HTTP headers in the form "Name: value", sent with each request."""
    timeout_ms: int = 45_000
    """The timeout of each request to the upstream node."""
    retries: int = 5
    """Maximum number of retries of a request that gets no response."""
    retry_backoff_ms: int = 1_000
    """The delay before a retry."""
    compute_units_per_second: int = 330
    """The provider's rate limit, used to pace retries after a rate limit error. 0 means
    unlimited.
    """
    caches: bool = True
    """Whether to cache upstream responses on disk."""

    def __post_init__(self) -> None:
        """Raise InvalidForkSettings if `transaction_hash` is malformed or combined with
        `block`.
        """
        if self.transaction_hash is None:
            return
        if self.block is not None:
            raise InvalidForkSettings(
                "a fork begins at a block or at a transaction: name only one of them"
            )
        if not TRANSACTION_HASH_PATTERN.fullmatch(self.transaction_hash):
            raise InvalidForkSettings(
                "the transaction to fork at must be given by its hash: 0x and 64 hex "
                "digits"
            )
        object.__setattr__(self, "transaction_hash", self.transaction_hash.lower())

    def with_fork_point(self, start: Mapping[str, Any]) -> ForkSettings:
        """Return a copy of these settings with a different fork point.

        `start` may have the key "block" or "transaction_hash". With neither, the fork
        starts at the latest block. Raises InvalidForkSettings.
        """
        changes: dict[str, Any] = {"block": None, "transaction_hash": None, **start}
        return replace(self, **changes)

    @property
    def parsed_http_headers(self) -> dict[str, str]:
        """The headers by name. Raises InvalidForkSettings if one is malformed."""
        headers = {}
        for text in self.headers:
            name, colon, value = text.partition(":")
            if not colon or not name.strip() or not name.isprintable():
                raise InvalidForkSettings('a fork\'s header has the form "Name: value"')
            headers[name.strip()] = value.strip()
        return headers


def fork_settings_from_kwargs(
    named: Mapping[str, Any], own_chain_id: int | None
) -> ForkSettings:
    """Build ForkSettings from the `fork_*` keyword arguments of a test's dev chain.

    The keys of `named` have the "fork_" prefix already removed. Raises TypeError or
    InvalidForkSettings.
    """
    field_names = [f.name for f in fields(ForkSettings)]
    for name in named:
        if name not in field_names:
            hint = did_you_mean_hint(
                f"fork_{name}", [f"fork_{known_name}" for known_name in field_names]
            )
            raise TypeError(f"unknown setting fork_{name} of a dev chain; {hint}")
    if not isinstance(named.get("url"), str):
        raise TypeError("a fork needs a fork_url")
    options = {**named, "headers": tuple(named.get("headers", ()))}
    return ForkSettings(
        **{"own_chain_id": own_chain_id, **split_url_and_block(options)}
    )


def split_url_and_block(named: Mapping[str, Any]) -> dict[str, Any]:
    """Split a `URL@BLOCK` setting into `url` and `block`. Raises InvalidForkSettings.

    An explicit block or transaction hash takes precedence over the URL's block.
    """
    url, block = parse_fork_url(named["url"])
    has_tx_hash = named.get("transaction_hash") is not None
    return {"block": None if has_tx_hash else block, **named, "url": url}


def parse_fork_url(text: str) -> tuple[str, int | None]:
    """Parse `URL` or `URL@BLOCK`, as anvil does. Raises InvalidForkSettings."""
    url, at_sign, block = text.strip().rpartition("@")
    is_block = bool(at_sign) and (block.isdecimal() or block == LATEST_BLOCK_TAG)
    if not is_block:
        url = text
        block = LATEST_BLOCK_TAG
    try:
        return parse_endpoint_url(url), None if block == LATEST_BLOCK_TAG else int(
            block
        )
    except UnreadableInputError as error:
        raise InvalidForkSettings(f"the URL to fork: {error}") from None
