"""Tests of `chandlery doctor` and its exit codes, given a node URL or a directory."""

import json
import shutil
from base64 import b64encode
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import pytest

from chandlery.common.commands import CommandError
from chandlery.node.app.status_types import validate_node_status
from chandlery.node.cli.link_faults import _warn_if_timeouts_are_too_short
from chandlery.node.cli.main import main
from chandlery.node.networks.layout import LocalNode, NetworkPlan, create_network
from tests.common.wording import mentions
from tests.node.app.statuses import changed, follower, standing, well

TOKEN = "a-token-of-the-nodes-folder"
BASIC_AUTH = "Basic " + b64encode(f"token:{TOKEN}".encode()).decode()


class Answering(ThreadingHTTPServer):
    """A fake node that serves one method and requires a token."""

    status: dict[str, Any]
    address = "0xaa"


class Handler(BaseHTTPRequestHandler):
    server: Answering

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        is_known = self.headers.get("Authorization") in (f"Bearer {TOKEN}", BASIC_AUTH)
        status = {**self.server.status, "node": self.server.address}
        answer = {"jsonrpc": "2.0", "id": 1, "result": status}
        body = json.dumps(answer).encode()
        self.send_response(200 if is_known else 401)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: Any) -> None:
        pass


@pytest.fixture
def node() -> Iterator[Answering]:
    server = Answering(("127.0.0.1", 0), Handler)
    thread = Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
    thread.start()
    yield server
    server.shutdown()
    thread.join()
    server.server_close()


@pytest.fixture
def places(tmp_path: Path, node: Answering) -> list[LocalNode]:
    """Create two nodes, of which only the first responds."""
    settings = {"rpc.token": TOKEN}
    plan = NetworkPlan(2, rpc_port=0, p2p_port=0, accounts=1, settings=settings)
    places = create_network(tmp_path / "net", plan)
    file = places[0].directory / "node.toml"
    port = places[0].rpc_url.rpartition(":")[2]
    file.write_text(file.read_text().replace(port, str(node.server_port)))
    node.address = "0x" + places[0].address.hex()
    return places


def test_doctor_checks_each_node_of_a_network_directory(
    places: list[LocalNode], node: Answering, capsys: pytest.CaptureFixture[str]
) -> None:
    address = "0x" + places[1].address.hex()
    node.status = changed(well(evidence=1), quorum=1)
    node.status["validators"][1].update(address=address, signs=False)
    assert main(["doctor", str(places[0].directory.parent)]) == 1
    lines = capsys.readouterr().out.splitlines()
    assert lines[0].startswith("node2 does not answer at http://127.0.0.1:")
    assert f"missing: node2 {address}" in lines[1]
    assert mentions(lines[2], "node1:", "1 double signature")


@pytest.mark.parametrize(
    ("state", "advice"),
    [("dead", "restart node2"), ("paused", "resume node2"), ("running", "starting")],
)
def test_doctor_advises_restarting_a_dead_node_and_resuming_a_paused_one(
    places, node, capsys, monkeypatch, state, advice
):
    listed = {"components": [{"name": "node2", "state": state}]}
    monkeypatch.setattr(
        "chandlery.common.processes.control.send_blocking_request", lambda *_: listed
    )
    node.status = well()
    assert main(["doctor", str(places[0].directory.parent)]) == 1
    assert advice in capsys.readouterr().out.splitlines()[0]


def test_doctor_suggests_start_command_for_a_standalone_node(
    places: list[LocalNode], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["doctor", str(places[1].directory)]) == 1
    assert "chandlery network up" in capsys.readouterr().out
    alone = places[1].directory.rename(tmp_path / "me")
    assert main(["doctor", str(alone)]) == 1
    assert f"chandlery start {alone}" in capsys.readouterr().out


def test_doctor_exits_with_code_0_for_a_healthy_non_validator_node(
    places: list[LocalNode], node: Answering, capsys: pytest.CaptureFixture[str]
) -> None:
    node.status = follower()
    assert main(["doctor", str(places[0].directory), "--json"]) == 0
    said = json.loads(capsys.readouterr().out)
    assert said["healthy"]
    assert said["findings"] == []
    [remark] = said["remarks"]
    assert mentions(remark, "node1", "follows")


@pytest.mark.parametrize("is_optimized", [True, False])
@pytest.mark.parametrize("by_url", [True, False])
def test_doctor_mentions_an_unoptimized_python_build_but_exits_with_code_0(
    places, node, capsys, monkeypatch, is_optimized, by_url
):
    monkeypatch.setenv("CHANDLERY_RPC_TOKEN", TOKEN)
    node.status = {**well(), "python_optimized": is_optimized}
    url = f"http://127.0.0.1:{node.server_port}"
    assert main(["doctor", url if by_url else str(places[0].directory), "--json"]) == 0
    found = json.loads(capsys.readouterr().out)["remarks"]
    assert ["unoptimized" in each for each in found] == ([] if is_optimized else [True])


@pytest.mark.parametrize("typed", ["{}/nowhere", "nett", "runs/nett/node1"])
def test_doctor_and_status_report_a_nonexistent_path_as_a_missing_directory(
    typed: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for command in ("doctor", "status"):
        assert main([command, typed.format(tmp_path)]) == 2
        assert "there is no such folder" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("status", "words"),
    [
        ({"dev": True, "consensus": None}, "is a development chain"),
        ({"head": [], "consensus": {}}, "does not understand"),
        (None, "does not understand"),
    ],
)
def test_node_status_check_rejects_a_dev_chain_or_a_malformed_response(
    status: Any, words: str
) -> None:
    with pytest.raises(CommandError, match=words):
        validate_node_status(status, "http://127.0.0.1:8545")


DISPUTE = {"hash": "0xd15b", "height": 7, "reason": "state root"}
SLOW = {"hash": "0x510e", "height": 7, "budget_ms": 500}


@pytest.mark.parametrize(
    ("status", "cause"),
    [
        (well(), ""),
        (standing(), "no block"),
        (well(rows={"0xbb": {"signs": False}}), "missing: 0xbb"),
        (well(ready=False), "not ready"),
        (well(disputed_transactions=[DISPUTE]), "transaction 0xd15b"),
        (well(slow_transactions=[SLOW]), "transaction 0x510e"),
        (well(slow_transactions=[SLOW]), "time_budget_ms"),
    ],
)
def test_all_commands_give_the_same_diagnosis(
    places, node, capsys, monkeypatch, status, cause
):
    monkeypatch.setattr("chandlery.node.cli.health.CONVERGENCE_TIMEOUT_S", 0)
    network = places[0].directory.parent
    shutil.rmtree(places[1].directory)
    (network / "descriptor.json").unlink()
    node.status = status
    for *command, directory in (
        ("doctor", network),
        ("network", "status", network),
        ("status", network),
        ("status", places[0].directory),
    ):
        code = main([*command, str(directory), "--json"])
        said = json.loads(capsys.readouterr().out)
        if command == ["doctor"]:
            assert code == int(bool(cause))
        else:
            assert code == int(status["head"]["overdue"] and directory == network)
        assert said["healthy"] == (not cause)
        assert [cause in text for text in said["findings"]] == ([True] if cause else [])


def test_network_status_lists_a_validator_whose_directory_is_lost(places, node, capsys):
    node.status = well()
    shutil.rmtree(places[1].directory)
    assert main(["network", "status", str(places[0].directory.parent), "--json"]) == 1
    said = json.loads(capsys.readouterr().out)
    assert [row["state"] for row in said["nodes"]] == ["not supervised", "missing"]
    assert mentions(said["findings"][0], "node2", "chandlery restore")


@pytest.mark.parametrize(("delay_ms", "is_too_long"), [(200, False), (201, True)])
def test_delay_is_judged_by_the_current_round_timeout(
    places, node, capsys, delay_ms, is_too_long
):
    node.status = well(settings={"round_timeout_ms": 100})
    _warn_if_timeouts_are_too_short(places[0].directory.parent, delay_ms)
    assert ("capped at 800 ms" in capsys.readouterr().err) == is_too_long
