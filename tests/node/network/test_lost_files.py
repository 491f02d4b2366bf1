"""Tests that a truncated, emptied or missing node file is repaired or reported.

Each file is damaged in turn. The quick test opens one node in process. The long test
starts the network, sends a transfer and checks that the node recovers.
"""

import asyncio
import json
import shutil
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from eth_account import Account

from chandlery.common.commands import CommandError
from chandlery.common.jsonrpc import call
from chandlery.common.processes.control import (
    CONTROL_SOCKET_FILE,
    send_blocking_request,
)
from chandlery.common.timing import wait_until
from chandlery.node.app.main import _open_node_components
from chandlery.node.chain.genesis import load_genesis
from chandlery.node.config import load_config
from chandlery.node.networks.layout import NetworkPlan, create_network
from chandlery.node.networks.repair import repair_network
from chandlery.node.storage.keystore import load_node_key
from tools.cluster import run_chandlery

NODE = "node4"
NOT_MENDED = ("key.json", "password", "safety.log", "blocks.db")
"""Files that cannot be repaired automatically, so the node prints instructions."""
BACK_S = 60.0


def cut(path: Path) -> None:
    content = path.read_bytes()
    path.write_bytes(content[: len(content) // 2])


def empty(path: Path) -> None:
    path.write_bytes(b"")


DAMAGES: tuple[Callable[[Path], None], ...] = (cut, empty, Path.unlink)


async def opened(node: Path) -> str:
    """Open the node's files as its process would. Return the error message, if any."""
    async with AsyncExitStack() as stack:
        try:
            genesis, key = load_genesis(node), load_node_key(node)
            ports, *_ = _open_node_components(stack, load_config(node), genesis, key)
        except Exception as error:
            if getattr(error, "exit_code", None) is None:
                raise  # This is a bug, not a user-facing error.
            return str(error)
        can_sign = ports.safety_log.load().can_sign
        return "" if can_sign else "safety.log is missing: `chandlery recover`"


@pytest.mark.long
def test_each_damaged_node_file_is_repaired_or_reported_with_advice(
    tmp_path: Path,
) -> None:
    made = tmp_path / "made"
    create_network(made, NetworkPlan(rpc_port=0, p2p_port=0, accounts=1))
    assert asyncio.run(opened(made / NODE)) == ""
    files = sorted(path for path in (made / NODE).rglob("*") if path.is_file())
    assert len(files) > 10
    network = tmp_path / "net"
    shutil.copytree(made, network)
    for file in files:
        for damage in DAMAGES:
            damage(network / file.relative_to(made))
            messages = repair_network(network)
            if file.name == "node.toml" and damage is cut:
                # What remains of the file may hold the user's edits.
                assert "move it away" in messages[0]
                (network / NODE / file.name).unlink()
                repair_network(network)
            said = asyncio.run(opened(network / NODE))
            if said or file.name in NOT_MENDED:
                assert file.name in NOT_MENDED, (file, damage, said)
                assert file.name in said, (file, damage, said)
                assert "chandlery" in said or "restore" in said, said
            shutil.rmtree(network / NODE)
            shutil.copytree(made / NODE, network / NODE)


@pytest.mark.long
@pytest.mark.timeout(3_600)
def test_network_starts_and_takes_orders_after_losing_any_one_file(
    tmp_path: Path,
) -> None:
    made = tmp_path / "made"
    up(made, "--rpc-port", "0", "--p2p-port", "0")
    sell(made)
    kill_all(made)
    files = [
        path.relative_to(made)
        for path in sorted(made.rglob("*"))
        if path.is_file() and (path.parent == made or made / NODE in path.parents)
    ]
    for file in files:
        if file.name == "accounts.json":
            continue  # The test needs these accounts.
        for damage in DAMAGES:
            network = tmp_path / "net"
            shutil.copytree(made, network)
            damage(network / file)
            said = up(network)
            try:
                height = sell(network)
                if file.name not in said:
                    wait_until(
                        lambda at=height, net=network: head(net) >= at,  # type: ignore[misc]
                        f"{NODE} is back without {file} ({damage})",
                        BACK_S,
                    )
            finally:
                run_chandlery("network", "down", str(network))
            print(f"{file} {damage.__name__}: {said.strip() or 'back'}", flush=True)
            shutil.rmtree(network)


def kill_all(network: Path) -> None:
    """Kill all nodes, leaving SQLite's write-ahead logs as a power failure would."""
    for node in network.glob("node*"):
        socket = network / CONTROL_SOCKET_FILE
        send_blocking_request(socket, "kill", component=node.name, restart_after_s=-1)
    run_chandlery("network", "down", str(network))


def up(network: Path, *options: str) -> str:
    """Start the network and return its stderr, which reports damaged files."""
    ended = run_chandlery("network", "up", str(network), *options, check=False)
    assert ended.returncode in (0, 1), ended.stderr
    return ended.stderr


def url(network: Path, at: int) -> str:
    descriptor = json.loads((network / "descriptor.json").read_text())
    return str(descriptor["endpoints"][at]["url"])


def head(network: Path) -> int:
    """Return the damaged node's height, or -1 if it does not respond."""
    try:
        return int(call(url(network, 3), "eth_blockNumber"), 16)
    except CommandError:
        return -1


def sell(network: Path, at: int = 0) -> int:
    """Send a transfer, wait until it is final, and return its block number."""
    there = url(network, at)
    account = Account.from_key(
        json.loads((network / "accounts.json").read_text())[0]["private_key"]
    )
    transaction = {
        "nonce": int(call(there, "eth_getTransactionCount", account.address), 16),
        "chainId": int(call(there, "eth_chainId"), 16),
        "to": account.address,
        "gas": 21_000,
        "maxFeePerGas": 10**12,
        "maxPriorityFeePerGas": 10**9,
    }
    raw = account.sign_transaction(transaction).raw_transaction.to_0x_hex()
    digest = call(there, "eth_sendRawTransaction", raw)
    receipt = wait_until(
        lambda: call(there, "eth_getTransactionReceipt", digest), "it is final", BACK_S
    )
    return int(receipt["blockNumber"], 16)
