"""Tests that the storefront of either backend stays away from a silent server."""

from collections.abc import Callable
from typing import Any

import pytest

SCRIPT = """
const { Api } = await load("central/api");
const { Rpc } = await load("chain/rpc");
const [realFetch, realNow, sent] = [window.fetch, Date.now, []];
window.fetch = (url, { method }) => {
  const isUp = url.startsWith("/other");
  sent.push(`${method} ${isUp ? "other" : "silent"}`);
  return new Promise((resolve) => isUp && resolve(Response.json({ result: "0x1" })));
};
try {
  const api = new Api(["/other"], () => {}, () => {});
  const rpc = new Rpc(["/silent", "/other"].map((url) => ({ name: url, url })));
  await REQUEST;
  Date.now = () => realNow() + 3_600_000;
  await REQUEST;
  return sent;
} finally {
  [window.fetch, Date.now] = [realFetch, realNow];
  (await load("kept")).inTab.set("chandlery server", "");
}
"""


@pytest.mark.parametrize(
    ("call", "expected"),
    [
        ('rpc.call("eth_chainId")', ["POST silent", "POST other", "POST other"]),
        ('api.ask("GET", "/api/profile")', ["GET silent", "GET other", "GET other"]),
        (
            'api.ask("POST", "/api/session", {})',
            ["GET silent", *["GET other", "POST other"] * 2],
        ),
    ],
)
def test_unresponsive_server_is_tried_once_and_gets_no_non_idempotent_request(
    in_modules: Callable[..., Any], call: str, expected: list[str]
) -> None:
    assert in_modules(SCRIPT.replace("REQUEST", call)) == expected
