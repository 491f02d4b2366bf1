"""Tests that commands which use the secrets given to them do not leak them."""

import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from urllib.request import Request, urlopen

import psutil
import pytest

from chandlery.bench.load.generator import HttpClientCalibration
from chandlery.node.cli.main import main
from chandlery.node.networks.mnemonic import derive_accounts
from tests.bench.test_cli import short_scenario
from tests.node.cli.test_dev import DevProcess
from tests.secrets import marked
from tests.secrets.marked import files_below, found_in, parts_of, told_by
from tests.shop_contract.rpc_node import RpcNode
from tools.cluster import run_chandlery

Told = Callable[[], str]
UP = ("network", "up", "--validators", "1", "--rpc-port", "0", "--p2p-port", "0")


@pytest.fixture
def told(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> Told:
    """Provide a function that returns new output, asserting that it has no secret."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CHANDLERY_DEBUG", "1")
    monkeypatch.setenv("CHANDLERY_PASSWORD", marked.PASSWORD)

    def printed() -> str:
        text = "".join(capfd.readouterr())
        secrets = found_in(text.encode())
        assert not secrets, text[-2_000:]
        return text

    return printed


def secret_url(url: str) -> str:
    """Add credentials and an API key to the URL, as hosted providers do."""
    place = url.removeprefix("http://")
    return f"http://me:{marked.TOKEN}@{place}/v3/{marked.KEY}"


def test_shop_deploy_does_not_print_its_secrets(tmp_path: Path, told: Told) -> None:
    key = marked.private(tmp_path / "key.json", marked.keystore())
    pem = tmp_path / "delivery.pem"
    with RpcNode() as node:
        words = ["shop", "deploy", "--rpc", secret_url(node.url), "--key", str(key)]
        assert main([*words, "--delivery-key", str(pem)]) == 0
    secret = "".join(pem.read_text().splitlines()[1:-1])
    text = told()
    assert "address" in text
    assert not found_in(text.encode(), parts_of([secret]))


def test_key_import_does_not_print_or_store_the_plaintext_key(
    tmp_path: Path, told: Told, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("chandlery.node.storage.keystore.STRONG_SCRYPT_N", 2)
    raw = marked.private(tmp_path / "raw.txt", marked.KEY.encode())
    assert main(["keys", "import", "--from", str(raw), "made.json"]) == 0
    assert main(["keys", "show", "made.json"]) == 0
    raw.unlink()
    told()
    assert not found_in((tmp_path / "made.json").read_bytes())


def test_benchmark_with_unfunded_accounts_does_not_leak_their_keys(
    tmp_path: Path, told: Told, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def calibrate(client: str) -> HttpClientCalibration:
        # Calibration is slow and reads no secret.
        return HttpClientCalibration(1.0, 1.0, 1.0)

    monkeypatch.setattr(
        "chandlery.bench.commands.compare.calibrate_http_client", calibrate
    )
    accounts = tmp_path / "accounts.json"
    with RpcNode() as node:
        for data in marked.FILES.values():
            marked.private(accounts, data)
            words = ["bench", "run", "quick", "--accounts", str(accounts)]
            assert main([*words, "--target", f"chain={secret_url(node.url)}"]) != 0
            told()
    accounts.unlink()
    assert list(tmp_path.glob("runs/*/report.html"))
    assert not told_by(tmp_path)


def test_dev_chain_does_not_leak_its_mnemonic_or_token(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("CHANDLERY_RPC_TOKEN", marked.TOKEN)
    folder = tmp_path / "chain"
    started = DevProcess("--mnemonic", marked.MNEMONIC, "--dir", str(folder))
    assert started.stop() == 0
    keys = [key.secret.hex() for key in derive_accounts(marked.MNEMONIC)]
    parts = parts_of([*keys, marked.MNEMONIC, marked.TOKEN])
    assert "Accounts of your mnemonic" in started.text
    assert not found_in(started.text.encode(), parts)
    assert not [f for f in files_below(folder) if found_in(f.read_bytes(), parts)]


def test_local_network_stores_secrets_only_in_key_files(tmp_path: Path) -> None:
    folder, said = tmp_path / "network", ""
    for words in (
        UP,
        ("shop", "deploy", "--network"),
        ("network", "down"),
    ):
        if words[1] == "down":
            lines = [p.info["cmdline"] or [] for p in psutil.process_iter(["cmdline"])]
        ended = run_chandlery(*words, str(folder))
        said += ended.stdout + ended.stderr
    rows = json.loads((folder / "accounts.json").read_text())
    pems = [folder / "delivery.pem", folder / "node1/tls/key.pem"]
    secrets = [
        (folder / "node1/password").read_text().strip(),
        *(row["private_key"].removeprefix("0x") for row in rows),
        *("".join(pem.read_text().splitlines()[1:-1]) for pem in pems),
    ]
    parts = parts_of(secrets, step=1_000)
    assert not found_in(f"{said} {lines}".encode(), parts)
    assert not told_by(folder, parts)


class Provider:
    """A fake hosted provider that forwards to a node only if given the secrets."""

    def __init__(self, node: str) -> None:
        wanted = f"/v3/{marked.KEY}"

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def do_POST(self) -> None:
                body = self.rfile.read(int(self.headers["Content-Length"]))
                is_known = self.path == wanted and "Authorization" in self.headers
                answer = b"{}"
                if is_known:
                    asked = Request(node, body, {"Content-Type": "application/json"})
                    with urlopen(asked) as response:
                        answer = response.read()
                self.send_response(200 if is_known else 401)
                self.send_header("Content-Length", str(len(answer)))
                self.end_headers()
                self.wfile.write(answer)

            def log_message(self, format: str, *arguments: object) -> None:
                """Suppress the request log."""

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.url = secret_url(f"http://127.0.0.1:{self._server.server_port}")
        Thread(target=self._server.serve_forever, daemon=True).start()

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()


@pytest.fixture
def provider() -> Iterator[Provider]:
    dev = DevProcess("--quiet")
    made = Provider(dev.url)
    yield made
    made.close()
    dev.stop()


@pytest.mark.long
def test_running_and_resuming_a_benchmark_does_not_leak_the_provider_url(
    provider: Provider, tmp_path: Path, told: Told
) -> None:
    scenario = short_scenario(tmp_path, load_s=3)
    target = ["--target", f"chain={provider.url}"]
    commands = (
        ["bench", "run", str(scenario), *target],
        ["compare", "--resume", "runs/latest", *target],
        ["bench", "reproduce", "runs/latest", *target],
        ["bench", "report"],
        ["bench", "publish", "--to", "page"],
    )
    for words in commands:
        ended = subprocess.run(
            [sys.executable, "-m", "chandlery", *words],
            capture_output=True,
            text=True,
            check=False,
        )
        said = ended.stdout + ended.stderr
        assert ended.returncode in (0, 1, 5), said  # The result is irrelevant here.
        assert "could not be measured" not in said
        assert not found_in(said.encode()), said
    assert list(tmp_path.glob("runs/*/targets/*/trial-1/trial.json"))
    assert not told_by(tmp_path)
