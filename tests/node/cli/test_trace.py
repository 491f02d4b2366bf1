"""Tests of `chandlery trace` on a dev chain and on nodes without tracing."""

import argparse
import json
import sys
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread
from typing import Any

import pytest

from chandlery.common.commands import CommandError
from chandlery.common.node_urls import resolve_node_rpc_url
from chandlery.contract_testing.cli import trace
from chandlery.contract_testing.testing.chain import ChainCache, InProcessChain
from tests.contract_testing.sources.test_solidity import BUILD_INFO, SET

CODE = json.loads(BUILD_INFO.read_text())["output"]["contracts"]["src/Box.sol"]["Box"]
GAS = "0x20000"


@pytest.fixture(scope="module")
def chain() -> Iterator[InProcessChain]:
    cache = ChainCache()
    yield cache.get()
    cache.close()


@pytest.fixture(scope="module")
def box(chain: InProcessChain) -> str:
    """Deploy a contract that accepts values up to 100."""
    data = f"0x{CODE['evm']['bytecode']['object']}{100:064x}"
    made = chain.request("eth_sendTransaction", {"data": data})
    address: str = chain.request("eth_getTransactionReceipt", made)["contractAddress"]
    return address


def run(transaction: str, url: str, *words: str) -> int:
    parser = argparse.ArgumentParser()
    trace.configure(parser)
    return trace.run(parser.parse_args([transaction, "--url", url, *words]))


def test_piped_transaction_trace_shows_calls_events_and_gas_without_colour(
    chain: InProcessChain, box: str, capsys: pytest.CaptureFixture[str]
) -> None:
    sent = chain.request("eth_sendTransaction", {"to": box, "data": f"{SET}{7:064x}"})
    gas = int(chain.request("eth_getTransactionReceipt", sent)["gasUsed"], 16)
    assert run(sent, chain.serve(), "--sources", str(BUILD_INFO)) == 0
    found = capsys.readouterr().out
    payer = chain.accounts[0].address
    assert f"ok, {gas:,} gas, from {payer}" in found
    assert f"[{gas:,}] Box.set(newValue=7)\n" in found
    assert f"└─ emit Changed(who={payer}, value=14)\n" in found
    assert "\033" not in found


def test_trace_of_failed_transaction_shows_reason_and_source_line_in_colour(
    chain: InProcessChain,
    box: str,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delenv("NO_COLOR", raising=False)
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    request = {"to": box, "data": f"{SET}{101:064x}", "gas": GAS}
    sent = chain.request("eth_sendTransaction", request)
    run(sent, chain.serve(), "--sources", str(BUILD_INFO))
    found = capsys.readouterr().out
    reason = "✗ execution reverted: TooLarge(value=101, limit=100)"
    assert f"\033[31m{reason}\033[0m" in found
    assert "src/Box.sol:20 revert TooLarge(newValue, limit);" in found


def test_json_option_prints_the_raw_trace(
    chain: InProcessChain, box: str, capsys: pytest.CaptureFixture[str]
) -> None:
    sent = chain.request("eth_sendTransaction", {"to": box, "data": f"{SET}{7:064x}"})
    run(sent, chain.serve(), "--json")
    assert json.loads(capsys.readouterr().out)["to"] == box


def test_untraceable_transaction_is_reported_with_advice(chain: InProcessChain) -> None:
    with pytest.raises(CommandError, match="64 hexadecimal digits"):
        run("0x12", chain.serve())
    with pytest.raises(CommandError, match=r"no such transaction.*--url"):
        run("12" * 32, chain.serve())
    with chain.isolated():
        chain.request("evm_setAutomine", False)
        sent = chain.request("eth_sendTransaction", {"to": "0x" + "12" * 20})
        with pytest.raises(CommandError, match="waits for a block"):
            run(sent, chain.serve())
        chain.request("anvil_dropTransaction", sent)
        with pytest.raises(CommandError, match=r"dropped \(removed"):
            run(sent, chain.serve())


class Untraced(BaseHTTPRequestHandler):
    """A fake hosted node that serves receipts and rejects tracing with an
    HTTP error.
    """

    def do_POST(self) -> None:
        asked = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        answer: dict[str, Any] = {
            "jsonrpc": "2.0",
            "id": 1,
            "result": {"status": "0x1"},
        }
        status = 200
        if asked["method"].startswith("debug_"):
            text = "the method debug_traceTransaction does not exist/is not available"
            answer = {
                "jsonrpc": "2.0",
                "id": 1,
                "error": {"code": -32601, "message": text},
            }
            status = 400
        body = json.dumps(answer).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        """Suppress the request log."""


def test_node_without_tracing_gives_hint_to_use_an_archive_node() -> None:
    with HTTPServer(("127.0.0.1", 0), Untraced) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        try:
            with pytest.raises(CommandError, match=r"does not offer .*archive node"):
                run("12" * 32, f"http://127.0.0.1:{server.server_port}")
        finally:
            server.shutdown()


def test_the_help_does_not_show_a_default_url_that_holds_a_secret(monkeypatch):
    monkeypatch.setenv("CHANDLERY_ENDPOINT", "https://node.example/secret-key")
    parser = argparse.ArgumentParser()
    trace.configure(parser)
    assert resolve_node_rpc_url(parser.get_default("url")).endswith("secret-key")
    assert "secret-key" not in parser.format_help()
