"""Runs the commands of the documentation, as they stand on the pages.

A page's commands run in order in an empty folder. They use the default ports, so each
page gets a network namespace of its own.
"""

import json
import os
import re
import signal
from datetime import UTC, datetime
from pathlib import Path

import pytest
import tomlkit

from chandlery.common.timing import wait_until
from chandlery.node.config import load_config
from chandlery.node.networks.supervisor import (
    is_supervisor_running,
    stop_background_network,
)
from tests.bench.made_run import make_series
from tests.manual.reader import (
    FILE_TO_SAVE,
    ROOT,
    WITHIN_S,
    Promise,
    Reader,
    block_of,
    command_of,
    lines_of,
    typed,
)

EXCEPTIONS = {
    r"chandlery shop demo": Promise("#key=.*Ctrl-C", stays=True),
    r"chandlery (story|dev)\b": Promise(r"http://127\.0\.0\.1", stays=True),
    r"chandlery doctor": Promise("", code=1),  # The tutorial has just killed a node.
}
"""Expectations, by command prefix, for commands that do not simply exit with code 0."""


@pytest.mark.timeout(600)
def test_each_command_of_the_dev_chain_guide_succeeds(reader: Reader) -> None:
    assert typed("docs/devchain.md")
    for text in typed("docs/devchain.md"):
        reader.types(text, promise_of(text))


def follow_readme_example(reader: Reader, heading: str) -> list[str]:
    """Save the files of one of the README's examples, and return its commands."""
    readme = (ROOT / "README.md").read_text()
    section = readme.split(f"### {heading}\n")[1].split("\n##")[0]
    for name, content in FILE_TO_SAVE.findall(section):
        (reader.folder / name).write_text(content)
    commands = re.findall(r"(?m)^ {4}(\S.*)", FILE_TO_SAVE.sub("", section))
    # The tests' own environment already has the packages.
    return [command for command in commands if not command.startswith("pip install ")]


@pytest.mark.timeout(600)
def test_readme_network_makes_blocks_without_the_killed_validator(
    reader: Reader,
) -> None:
    up, kill, status, down = follow_readme_example(reader, "Run a local network")

    def height() -> int:
        said = reader.types(status, Promise(""))
        return int(re.findall(r"(?m)^head +(\d+)", said)[0])

    try:
        reader.types(up, Promise(r"node1 +running.*http://127\.0\.0\.1:8545"))
        reader.types(kill, Promise("node2"))
        before = height()
        wait_until(lambda: height() > before + 1, "new blocks", WITHIN_S)
        reader.types(down, Promise("stopped"))
    finally:
        if is_supervisor_running(reader.folder / "net"):
            stop_background_network(reader.folder / "net")


def test_readme_contract_test_passes(reader: Reader) -> None:
    [command] = follow_readme_example(reader, "Test a contract")
    reader.types(command, Promise("1 passed"))


@pytest.mark.long
@pytest.mark.timeout(900)
def test_readme_application_passes_the_check(tmp_path: Path) -> None:
    """It needs no namespace, because it uses free ports."""
    reader = Reader(tmp_path)
    copy, check = follow_readme_example(reader, "Check your own application")
    reader.types(copy, Promise("service.py"))
    reader.types(check, Promise(r"servers\? Yes\..*^8 passed", within_s=800))


@pytest.mark.long
@pytest.mark.timeout(600)
def test_readme_quick_start_compares_both_backends(tmp_path: Path) -> None:
    readme = (ROOT / "README.md").read_text()
    [command] = re.findall(r"`\.venv/bin/(chandlery compare .*?)`", readme)
    Reader(tmp_path).types(command, Promise(r"report\.html", within_s=500))
    figures = json.loads((tmp_path / "runs" / "latest" / "figures.json").read_text())
    assert [target["name"] for target in figures["targets"]] == [
        "single",
        "validators-4",
    ]
    assert figures["complete"]


def promise_of(text: str) -> Promise:
    special = (EXCEPTIONS[start] for start in EXCEPTIONS if re.match(start, text))
    return next(special, Promise(""))


@pytest.mark.long
@pytest.mark.timeout(600)
def test_first_steps_tutorial_commands_give_the_documented_results(
    reader: Reader,
) -> None:
    page = "docs/first-steps.md"
    (reader.folder / "state.json").write_text(block_of(page, "storage"))
    up, program, add, partition, halted, heal, resumed, *rest = typed(page)

    def heights(command: str, promise: Promise) -> list[int]:
        table = reader.types(command, promise)
        return [int(n) for n in re.findall(r"(?m)^node\d +running +\d+ +(\d+)", table)]

    try:
        reader.types(up, Promise("node4 +running"))
        reader.types(program, Promise("^7101 42$"))
        reader.types(add, Promise("node5 is a validator.*4 of 5"))
        reader.types(partition, Promise("partition"))
        # The nodes may still finish a block that was decided before the partition.
        seen = [max(heights(halted, Promise("halted", code=1))) for _ in range(6)]
        assert seen[-1] <= seen[0] + 1
        reader.types(heal, Promise("no partition"))
        wait_until(
            lambda: min(heights(resumed, Promise(""))) > seen[-1] + 1, heal, WITHIN_S
        )
        for text in rest:
            reader.types(text, promise_of(text))
    finally:
        if is_supervisor_running(reader.folder / "net"):
            stop_background_network(reader.folder / "net")


def test_the_example_network_file_creates_a_network(tmp_path: Path) -> None:
    (tmp_path / "state.json").write_text(block_of("docs/first-steps.md", "storage"))
    (tmp_path / "network.toml").write_text(block_of("docs/local-networks.md", "[fund]"))
    command = "chandlery init net --config network.toml"
    Reader(tmp_path).types(command, Promise("^node5 "))


def founded(reader: Reader) -> list[Reader]:
    """Return four users who have followed the guide up to the first start."""
    new = command_of("docs/multi-operator.md", "chandlery node new")
    agree = command_of("docs/multi-operator.md", "chandlery genesis agree")
    names = ("anna", "ben", "carla", "dan")
    friends = [reader.in_folder(name) for name in names]
    lines = [
        friend.types(new.replace("anna", name), Promise(f"^0x[0-9a-f]{{40}}@{name}"))
        for friend, name in zip(friends, names, strict=True)
    ]
    hashes = set()
    for friend in friends:
        sent = [
            line for said in lines for line in said.splitlines() if line[:2] == "0x"
        ]
        (friend.folder / "lines.txt").write_text("\n".join(sent))
        hashes.add(friend.types(agree, Promise("^genesis 0x")).splitlines()[0])
    assert len(hashes) == 1
    return friends


def test_multi_operator_guide_creates_a_four_validator_chain(reader: Reader) -> None:
    anna, *_ = founded(reader)
    genesis = json.loads((anna.folder / "me/genesis.json").read_text())
    assert genesis["config"]["qbft"]["fork_schedule"][0]["fork"] == "osaka"
    pytest.importorskip("chandlery_native", reason="no native executor")
    anna.types("chandlery start me", Promise('"message":"ready"', stays=True))


@pytest.mark.long
@pytest.mark.timeout(600)
def test_multi_operator_guide_adds_a_validator_and_changes_settings(
    reader: Reader,
) -> None:
    """All nodes run on one machine, as members of a local network."""
    accept, propose, vote = (
        command_of("docs/multi-operator.md", f"chandlery {words}")
        for words in ("validators accept", "changes propose", "changes vote")
    )
    reader.types("chandlery network up net", Promise("explorer"))
    network = reader.folder / "net"
    friends = [reader.in_folder(name) for name in ("anna", "ben", "carla")]
    for number, friend in enumerate(friends, start=1):
        (friend.folder / "me").symlink_to(network / f"node{number}")
    fifth = reader.in_folder("eve")
    (fifth.folder / "genesis.json").write_bytes((network / "genesis.json").read_bytes())
    made = json.loads((network / "descriptor.json").read_text())["components"][0]
    peer = f"{made['address']}@127.0.0.1:30301"
    join = f"chandlery join genesis.json --peer {peer} --no-start"
    said = fifth.types(join, Promise("Your node 0x"))
    address = next(
        word for word in said.split() if word[:2] == "0x" and len(word) == 42
    )
    friends[0].types(f"chandlery peers allow me {address}", Promise(""))
    node = fifth.folder / "my-node"  # An absolute path lets clean-up find the process.
    fifth.types(f"chandlery start {node} > log 2>&1 &", Promise(""))
    for friend, verb in zip(friends, ("propose", "vote", "vote"), strict=True):
        friend.types(f"chandlery validators {verb} {address} --node me", Promise(""))
    fifth.types(accept, Promise(""))
    for friend, command in zip(friends, (propose, vote, vote), strict=True):
        friend.types(command, Promise(""))
    friends[0].types("chandlery changes list", Promise("60,?000,?000"))
    os.kill(int((node / "LOCK").read_text()), signal.SIGTERM)
    reader.types("chandlery network down net", Promise("stopped"))


WEB3 = """
from web3 import Web3
w3 = Web3(Web3.HTTPProvider("http://127.0.0.1:%d"))
"""


@pytest.mark.timeout(600)
def test_dev_chain_script_is_traced_and_forked(reader: Reader) -> None:
    page = "docs/devchain.md"
    (reader.folder / "anvil").write_text(block_of(page, "--compat anvil"))
    (reader.folder / "Shop.vy").write_text(
        "@external\ndef __default__():\n    raise 'closed'\n"
    )
    (reader.folder / "build").mkdir()
    reader.types("vyper -f combined_json Shop.vy > build/Shop.json", Promise(""))
    buy = """
import json
code = json.load(open("build/Shop.json"))["Shop.vy"]["bytecode"]
w3.eth.default_account = w3.eth.accounts[0]
receipt = w3.eth.wait_for_transaction_receipt(w3.eth.send_transaction({"data": code}))
sent = w3.eth.send_transaction({"to": receipt.contractAddress, "gas": 100_000})
print(sent.to_0x_hex(), w3.eth.wait_for_transaction_receipt(sent).blockNumber)
"""
    [trace] = lines_of(page, "chandlery trace")
    [fork] = lines_of(page, "--fork-url")
    fork = fork.replace("https://NODE", "http://127.0.0.1:8545")
    with reader.keeps_running("sh anvil", "127.0.0.1:8545"):
        sent, height = reader.types(WEB3 % 8545 + buy, Promise("^0x")).split()
        reader.types(trace.replace("HASH", sent), Promise(r"Shop\.vy:3.*closed"))
        fork = f"env XDG_CACHE_HOME={reader.folder} {fork} --port 8546"
        with reader.keeps_running(fork.replace("21000000", height), "127.0.0.1:8546"):
            nonce = "print(w3.eth.get_transaction_count(w3.eth.accounts[0]))"
            reader.types(WEB3 % 8546 + nonce, Promise("^2$"))


@pytest.mark.long
@pytest.mark.timeout(600)
def test_local_network_is_configured_changed_and_verified(reader: Reader) -> None:
    """One network serves the examples of four pages, because it starts slowly."""
    table = (ROOT / "docs/local-networks.md").read_text().replace("DIR", "net")
    add, remove, partition, delay, heal, logs = re.findall(r"(?m)^\| `(.*?)`", table)
    init, compose, _ = lines_of("docs/operating.md", "--format compose")
    deployer = reader.in_folder("containers")
    deployer.types(init, Promise("^node4 "))
    deployer.types(compose, Promise("net-compose"))
    assert "node4" in (deployer.folder / "net-compose/compose.yaml").read_text()
    funded = "0xf39Fd6e51aad88F6F4ce6aB8827279cffFb92266"
    reader.types(f"{init} --fund {funded}=1", Promise("^node4 "))
    (reader.folder / "me").symlink_to("net/node1")
    [unit] = lines_of("docs/operating.md", "node manifests me")
    reader.types(unit, Promise("^ExecStart="))

    path = reader.folder / "me/node.toml"
    settings = tomlkit.loads(path.read_text())
    for example in (
        block_of("docs/operating.md", "[storage]"),
        block_of("docs/multi-operator.md", "[txpool]"),
    ):
        for name, values in tomlkit.loads(example).unwrap().items():
            settings.setdefault(name, {}).update(values)
    path.write_text(tomlkit.dumps(settings))
    assert load_config(path.parent).storage.keep_blocks == 100_000

    [gateway] = lines_of("docs/security.md", "chandlery gateway")
    for port, name in enumerate(("anna", "ben", "cleo"), 8545):
        gateway = gateway.replace(f"https://{name}.example", f"http://127.0.0.1:{port}")
    pay = """
from eth_account import Account
Account.enable_unaudited_hdwallet_features()
payer = Account.from_mnemonic("test " * 11 + "junk", account_path="m/44'/60'/0'/0/%d")
payment = dict(to=payer.address, gas=21_000, gasPrice=10**10, nonce=0)
signed = payer.sign_transaction(payment | {"chainId": w3.eth.chain_id})
try:
    sent = w3.eth.send_raw_transaction(signed.raw_transaction)
    print("status", w3.eth.wait_for_transaction_receipt(sent).status)
except Exception as error:
    print(error)
"""
    status = "chandlery network status net"
    try:
        reader.types("chandlery network up net", Promise("explorer"))
        reader.types(WEB3 % 8545 + pay % 1, Promise("does not allow 0x7099"))
        gateway = gateway.replace("genesis.json", "net/genesis.json")
        with reader.keeps_running(gateway, "127.0.0.1:8555"):
            reader.types(WEB3 % 8555 + pay % 0, Promise("^status 1$"))
        reader.types(add, Promise("node5 is a validator"))
        reader.types(partition, Promise(r"node1,node2 \| node3 \| node4,node5"))
        reader.types(delay, Promise("200 ms"))
        reader.types(heal, Promise("no partition"))
        reader.types(remove, Promise("node2"))
        assert (reader.folder / "net/removed/node2/key.json").exists()
        assert "node2" not in reader.types(status, Promise("node5 +running"))
        reader.types(logs, Promise("node5", stays=True))
    finally:
        if is_supervisor_running(reader.folder / "net"):
            stop_background_network(reader.folder / "net")


@pytest.mark.timeout(600)
def test_restore_keeps_the_earlier_order_and_discards_the_later(reader: Reader) -> None:
    page, disk = "central_baseline/README.md", str(reader.folder)
    [up] = lines_of(page, "--backup /mnt")
    down, restore, up_again = lines_of(page, "central restore")
    [undelete] = lines_of(page, "central undelete")
    buy = block_of(page, "import requests")
    orders = buy.partition("candle =")[0].replace("/accounts", "/session")
    orders += 'listed = requests.get(f"{api}/orders", headers=headers).json()\n'
    orders += 'print(len(listed["orders"]))'
    try:
        reader.types(up.replace("/mnt/other-disk", disk), Promise("127.0.0.1:8080"))
        reader.types(buy, Promise("^1 paid$"))
        moment = datetime.now(UTC).isoformat()
        reader.types(buy.replace("/accounts", "/session"), Promise(r"^\d+ paid$"))
        undelete = re.sub(r"--time \S+", f"--time {moment}", undelete)
        reader.types(undelete, Promise("nothing was brought back"))
        reader.types(orders, Promise("^2$"))
        reader.types(down, Promise("stopped"))
        restore = re.sub(r"--time \S+", f"--time {moment}", restore)
        reader.types(restore.replace("/mnt/other-disk", disk), Promise("restored"))
        reader.types(up_again, Promise("127.0.0.1:8080"))
        reader.types(orders, Promise("^1$"))
    finally:
        reader.types(down, Promise(""))


@pytest.mark.long
@pytest.mark.timeout(600)
def test_simulation_is_repeatable_and_is_replayed(tmp_path: Path) -> None:
    reader = Reader(tmp_path)
    many, record, replay = lines_of("docs/simulation.md", "chandlery replay")
    reader.types(many.replace("100", "2"), Promise("seed 2"))
    logs = set()
    for _ in range(2):
        reader.types(record, Promise("seed 7"))
        logs.add((tmp_path / "run.log").read_bytes())
    assert len(logs) == 1
    reader.types(replay, Promise("Commit"))


@pytest.mark.timeout(600)
def test_finished_runs_are_reported_published_and_gated(tmp_path: Path) -> None:
    reader, runs = Reader(tmp_path), tmp_path / "runs"
    for name, latency_ms in (("A", 10.0), ("B", 30.0)):
        (runs / name).symlink_to(make_series(runs, {"single": [latency_ms]}).path)
    report, _, publish = lines_of("docs/benchmarking.md", "bench reproduce")
    reader.types(report, Promise(r"report\.html"))
    reader.types(publish, Promise(r"results/README\.md"))
    diff, gate = lines_of("docs/regressions.md", "bench diff")
    reader.types(diff, Promise("worse"))
    reader.types(gate, Promise("^FAILS.*latency", code=1))
    keep, gate = lines_of("docs/regressions.md", "--to baseline")
    reader.types(keep, Promise("baseline"))
    reader.types(gate, Promise("the run passed"))
    assert not list((tmp_path / "baseline").rglob("*.jsonl"))
