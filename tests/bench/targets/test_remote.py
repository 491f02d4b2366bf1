"""Tests that measure chains that the benchmark does not start."""

import json
import subprocess
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from shlex import join
from typing import Any

import pytest

from chandlery.bench.targets.processes import find_chandlery_executable
from chandlery.common.http_client import fetch
from chandlery.common.jsonrpc import NoResponseError, call
from chandlery.common.ports import find_free_ports
from chandlery.common.timing import wait_until
from chandlery.node.networks.layout import update_node_toml
from tests import programs

pytestmark = [pytest.mark.system, pytest.mark.timeout(600)]

SCENARIO = """
customers = 12
patience_ms = 60000
phases = { warmup_s = 0, baseline_s = 2, guard_s = 0, after_fault_s = 2 }
arrivals = { sessions_per_s = 5 }
think = { mean_ms = 0, max_ms = 0 }
retry = { attempts_max = 1000, attempt_timeout_ms = 20000, backoff_ms = 300 }
objective = { success_share = 0.5, order_latency_ms = 60000, order_quantile = 0.5 }
session = [{ name = "buyer", weight = 1, steps = ["browse", "place_order"] }]

[validity]
lag_p99_ms = 60000
generator_cpu_share = 1
reruns_max = 0
"""


def chandlery(*words: object) -> subprocess.CompletedProcess[str]:
    argv = [*find_chandlery_executable(), *map(str, words)]
    return subprocess.run(argv, capture_output=True, text=True, check=False)


def measured(
    folder: Path, target: str, more: str = "", codes: tuple[int, ...] = (0,)
) -> dict[str, Any]:
    """Measure a target under the name "mine", and return its figures."""
    (folder / "own.toml").write_text(SCENARIO + more)
    words = ("--scenario", folder / "own.toml", "--out", folder / "runs")
    done = chandlery("compare", *words, "--target", f"mine:chain={target}")
    print(done.stderr, done.stdout)
    assert done.returncode in codes
    figures = json.loads((folder / "runs/latest/figures.json").read_text())
    assert figures["checks_pass"]
    if done.returncode == 1:
        # Only the target's rate limit may be the reason for missing the SLO.
        [trial] = figures["targets"][0]["trials"]
        assert trial["objective"]["held"] is False
        assert {one["reason"] for one in trial["failures"]} == {"Too Many Requests"}
    return figures["targets"][0]


@contextmanager
def serving(argv: list[Any], port: int, folder: Path, login: str = "") -> Iterator[str]:
    """Run a node, and yield its URL once it answers."""
    url = f"http://{login}127.0.0.1:{port}"

    def answers() -> bool:
        with suppress(NoResponseError):
            return bool(call(url, "eth_chainId"))
        return False

    with (
        (folder / f"{port}.log").open("w") as log,
        subprocess.Popen([*map(str, argv)], stdout=log, stderr=log, cwd=folder) as node,
    ):
        try:
            wait_until(answers, "the node", 120)
            yield url
        finally:
            node.terminate()


@contextmanager
def provider(
    url: str, batch_calls: int, calls_per_s: int, receipts_s: float = 0
) -> Iterator[str]:
    """Put a hosted provider's batch, rate and log range limits in front of a node. A
    block's receipts take `receipts_s` seconds.
    """
    admitted, lock = deque[float](), threading.Lock()

    def reply(body: bytes) -> tuple[int, bytes]:
        asked = json.loads(body)
        calls = asked if isinstance(asked, list) else [asked]
        if len(calls) > batch_calls:
            return 413, b"<html>too large</html>"
        with lock:
            while admitted and admitted[0] < time.monotonic() - 1:
                admitted.popleft()
            if len(admitted) + len(calls) > calls_per_s:
                return 429, b"<html>slow down</html>"
            admitted.extend([time.monotonic()] * len(calls))
        if calls[0]["method"] == "eth_getBlockReceipts":
            time.sleep(receipts_s)
        query = calls[0]["params"][0] if calls[0]["method"] == "eth_getLogs" else None
        if query and int(query["toBlock"], 16) - int(query["fromBlock"], 16) > 4:
            return 200, b'{"id":0,"error":{"code":-32005,"message":"limit exceeded"}}'
        return 200, fetch(url, body, timeout_s=60).body

    class Handler(BaseHTTPRequestHandler):
        def log_message(self, *_: object) -> None:
            pass

        def do_POST(self) -> None:
            status, body = reply(self.rfile.read(int(self.headers["Content-Length"])))
            self.send_response(status)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


@pytest.fixture(scope="module")
def network(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Run two validators as their manifests would, and yield the manifests' folder."""
    folder = tmp_path_factory.mktemp("own")
    net, out = folder / "net", folder / "manifests"
    ports = ("--rpc-port", 0, "--p2p-port", 0)
    assert chandlery("init", net, "--validators", 2, *ports).returncode == 0
    nodes = [net / "node1", net / "node2"]
    update_node_toml(nodes[0] / "node.toml", {"rpc.token": "hunter2/" * 2})
    for node in nodes:
        assert chandlery("node", "manifests", node, "--out", out).returncode == 0
    endpoints = json.loads((out / "descriptor.json").read_text())["endpoints"]
    with ExitStack() as stack:
        for node, endpoint in zip(nodes, endpoints, strict=True):
            port = int(endpoint["url"].rpartition(":")[2])
            login = endpoint["url"].removeprefix("http://").partition("127.0.0.1")[0]
            stack.enter_context(
                serving(
                    [*find_chandlery_executable(), "start", node], port, folder, login
                )
            )
        yield out


def commands(inject: str, heal: str) -> str:
    return f"[[fault]]\nkind = 'pause'\ntargets = ['mine']\n{inject = }\n{heal = }\n"


@pytest.mark.long
def test_external_chain_is_benchmarked_with_a_fault_injected_by_shell_command(
    network: Path, tmp_path: Path
) -> None:
    note = join(["tee", "-a", str(tmp_path / "done")])
    fault = commands(f"TOKEN=hunter2; echo down $TOKEN | {note}", f"echo up | {note}")
    found = measured(tmp_path, str(network / "descriptor.json"), fault)
    assert (found["consensus"]["validators"], found["byzantine_tolerated"]) == (2, 0)
    assert [(o["fault"], o["orders_lost"]) for o in found["outages"]] == [("pause", 0)]
    run = tmp_path / "runs/latest"
    assert "down ***" in (run / "targets/mine/trial-1/commands.log").read_text()
    assert not [
        p for p in run.rglob("*") if p.is_file() and b"hunter2" in p.read_bytes()
    ]
    assert chandlery("bench", "publish", run, "--to", tmp_path / "page").returncode == 0
    assert "not measured" in (tmp_path / "page/README.md").read_text()
    for again in (("bench", "reproduce", run), ("compare", "--resume", run)):
        refused = chandlery(*again)
        assert (refused.returncode, "--scenario FILE" in refused.stderr) == (2, True)
    assert (tmp_path / "done").read_text() == "down hunter2\nup\n"
    allowed = ("--scenario", tmp_path / "own.toml", "--out", tmp_path / "again")
    assert chandlery("bench", "reproduce", run, *allowed).returncode == 0
    assert (tmp_path / "done").read_text() == "down hunter2\nup\n" * 2


def test_failed_fault_injection_invalidates_the_trial_and_records_no_outage(
    network: Path, tmp_path: Path
) -> None:
    fault = commands("exit 3", "exit 4") + "[trials]\ncount = 2\n"
    found = measured(tmp_path, str(network / "descriptor.json"), fault, (5,))
    [trial] = found["trials"]
    assert (trial["valid"], trial["gates"]["failed commands"]["found"]) == (False, 2)
    assert (found["outages"], "healed" in found["missing"]) == ([], True)


@pytest.mark.long
@pytest.mark.parametrize(
    "declared", ["", "limits = {batch_calls = 4, calls_per_s = 12}"]
)
def test_chain_behind_a_rate_limited_rpc_provider_can_be_benchmarked(
    tmp_path: Path, declared: str
) -> None:
    [port] = find_free_ports(1)
    argv = [*find_chandlery_executable(), "dev", "--port", port]
    with serving(argv, port, tmp_path) as node, provider(node, 4, 12) as url:
        # The rate limit may refuse enough reads to miss the SLO, which gives code 1.
        external = f"[[external]]\ntarget = 'mine'\n{declared}"
        found = measured(tmp_path, url, external, (0, 1))
    hits = {hit["limit"]: hit["message"] for hit in found["limits_hit"]}
    assert hits.keys() == {"rate", "batch"}
    assert ("declared" in hits["rate"]) == bool(declared)


@pytest.mark.long
def test_trial_is_invalid_if_a_slow_rpc_provider_delays_reading_receipts(
    tmp_path: Path,
) -> None:
    [port] = find_free_ports(1)
    argv = [*find_chandlery_executable(), "dev", "--port", port, "--block-time", 1]
    (tmp_path / "own.toml").write_text(
        SCENARIO.replace("ncy_ms = 60000", "ncy_ms = 2000")
    )
    words = ("--scenario", tmp_path / "own.toml", "--out", tmp_path / "runs")
    with serving(argv, port, tmp_path) as node, provider(node, 99, 999, 1.3) as url:
        done = chandlery("compare", *words, "--target", f"chain={url}")
    print(done.stderr, done.stdout)
    figures = json.loads((tmp_path / "runs/latest/figures.json").read_text())
    [trial] = figures["targets"][0]["trials"]
    assert (done.returncode, trial["valid"]) == (5, False)
    assert "blocks too slowly" in done.stderr


def assert_sold(found: dict[str, Any], client: str) -> None:
    [trial] = found["trials"]
    orders = trial["operations"]["place_order"]
    assert orders["ok"] == orders["count"] > 0
    assert found["executors"][0].lower().startswith(client)
    assert found["not_measured"]["cpu_ms_per_order"] == "all components"


@pytest.mark.long
@pytest.mark.needs("geth")
def test_geth_with_rpc_batch_limits_can_be_benchmarked_by_url(tmp_path: Path) -> None:
    [port] = find_free_ports(1)
    argv = [
        *(programs.geth(), "--dev", "--dev.period=1", "--dev.gaslimit=100000000"),
        *("--nodiscover", "--maxpeers=0", "--nat=none", "--ipcdisable"),
        *("--http", "--http.addr=127.0.0.1", f"--http.port={port}"),
        *("--rpc.batch-request-limit=4", "--rpc.rangelimit=2"),
    ]
    with serving(argv, port, tmp_path) as url:
        found = measured(tmp_path, url)
    assert_sold(found, "geth")
    assert [hit["limit"] for hit in found["limits_hit"]] == ["batch"]
    assert found["byzantine_tolerated"] == "unknown"


@pytest.mark.long
@pytest.mark.needs("anvil")
def test_anvil_can_be_benchmarked_by_url_with_a_declared_validator_count(
    tmp_path: Path,
) -> None:
    [port] = find_free_ports(1)
    argv = [programs.foundry("anvil"), "--host=127.0.0.1", f"--port={port}", "-b", 1]
    declared = "[[external]]\ntarget = 'mine'\nconsensus = { validators = 1 }"
    with serving(argv, port, tmp_path) as url:
        found = measured(tmp_path, url, declared)
    assert_sold(found, "anvil")
    assert found["byzantine_tolerated"] == 0
