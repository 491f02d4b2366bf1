"""Runs the steps of docs/multi-operator.md and docs/operating.md on computers behind
routers, using the generated systemd units.
"""

import json
import shutil
import subprocess
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from chandlery.common.timing import wait_until
from chandlery.node.storage.directory import has_lost_safety_log_marker
from tests.lint.sources import ROOT
from tests.node.network.computers import Computer, internet

WAIT_S = 90.0
UNIT = "chandlery-me.service"
HEIGHT = """curl -s -m 3 -H content-type:application/json \
  -d '{"jsonrpc":"2.0","id":1,"method":"eth_blockNumber"}'"""
PUBLIC = """
[public]
port = 443
certificate = "fullchain.pem"
key = "privkey.pem"
url = "https://anna.example"
"""
FORMER = f"""
mkdir /etc/former && tar -xf /home/*/former.tar -C /etc/former &&
mkdir /etc/systemd/system/{UNIT}.d && cd /etc/systemd/system/{UNIT}.d &&
printf '[Service]\\nEnvironment=PYTHONPATH=/etc/former/src\\n' > former.conf
"""
"""The computers share one Python, so this puts a release ahead of the installed one."""
ENVIRONMENT = f"cat /proc/$(systemctl show -P MainPID {UNIT})/environ"
RENEW = """
mkdir -p /etc/letsencrypt/live/anna.example && cd /etc/letsencrypt/live/anna.example &&
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90 \
  -subj /CN=anna.example -addext subjectAltName=DNS:anna.example \
  -keyout privkey.pem -out fullchain.pem &&
install -o anna -m 600 fullchain.pem privkey.pem /home/anna/me/ && cat fullchain.pem
"""


@pytest.fixture
def computers(tmp_path: Path) -> Iterator[list[Computer]]:
    """Yield the computers. Carla and Dora have no IP version in common."""
    with internet(tmp_path) as net:
        made = [
            net.add("anna", has_router=True),
            net.add("ben", has_router=True),
            net.add("carla", has_router=True, has_6=False),
            net.add("dora", has_router=False, has_4=False),
            net.add("emil", has_router=True),
        ]
        net.boot()
        yield made


def height(computer: Computer, url: str = "http://127.0.0.1:8545") -> int:
    """Return the node's height, or 0 if it does not respond."""
    code, output, _ = computer.tried(f"{HEIGHT} {url}")
    return 0 if code else int(json.loads(output).get("result", "0"), 16)


def goes_on(computers: Sequence[Computer], what: str) -> None:
    """Wait until every computer has a block newer than any current one."""
    newest = max(map(height, computers))
    wait_until(lambda: min(map(height, computers)) > newest, what, WAIT_S, 1.0)
    print(f"{what}: beyond block {newest}")


def run_for_good(computer: Computer) -> None:
    unit = computer.run("chandlery node manifests me")
    (computer.disk / "units" / UNIT).write_text(unit)
    computer.run(f"systemctl daemon-reload && systemctl enable --now {UNIT}", True)


def found(founders: Sequence[Computer]) -> list[str]:
    """Found a network and return the founders' peer lines."""
    pytest.importorskip("chandlery_native", reason="no native executor")
    lines = [
        each.run(f"chandlery node new me --address {each.name}.example:30301").strip()
        for each in founders
    ]
    agree = f"chandlery genesis agree lines.txt --time {int(time.time())}"
    hashes = set()
    for each in founders:
        (each.home / "lines.txt").write_text("\n".join(lines))
        hashes.add(each.run(agree).splitlines()[0])
        run_for_good(each)
    assert len(hashes) == 1
    goes_on(founders, "founded")
    return lines


def join(computer: Computer, member: Computer, line: str, more: str = "") -> str:
    """Join the network and return the new node's address."""
    shutil.copyfile(member.home / "me/genesis.json", computer.home / "genesis.json")
    computer.run(
        f"chandlery join genesis.json --peer {line} --dir me --no-start "
        f"--address {computer.name}.example:30301 {more}"
    )
    run_for_good(computer)
    wait_until(lambda: not computer.tried("chandlery status me")[0], "runs", WAIT_S)
    return str(json.loads(computer.run("chandlery status me --json"))["node"])


def reboot_each(computers: Sequence[Computer]) -> None:
    for number, each in enumerate(computers):
        if number % 2:
            each.run(f"systemctl stop {UNIT}", as_root=True)
        each.cut_power()
        goes_on([other for other in computers if other is not each], f"no {each.name}")
        each.boot()
        goes_on(computers, f"{each.name} is back")


def open_to_everybody(anna: Computer, reader: Computer) -> None:
    """Open the public RPC port, then renew its certificate."""

    def renew() -> None:
        (reader.home / "anna.pem").write_text(anna.run(RENEW, as_root=True))

    def is_read() -> bool:
        return height(reader, "--cacert anna.pem https://anna.example") > 0

    with (anna.home / "me/node.toml").open("a") as settings:
        settings.write(PUBLIC)
    renew()
    anna.run(f"systemctl restart {UNIT}", as_root=True)
    goes_on([anna, reader], "anna's unit is the old one")
    assert "chandlery node manifests" in anna.tried("chandlery doctor me")[1]
    run_for_good(anna)
    anna.run(f"systemctl restart {UNIT}", as_root=True)
    wait_until(is_read, "the public port", WAIT_S, 1.0)
    process = anna.run(f"systemctl show -p MainPID {UNIT}", as_root=True)
    renew()
    wait_until(is_read, "the renewed certificate", WAIT_S, 1.0)
    assert anna.run(f"systemctl show -p MainPID {UNIT}", as_root=True) == process


def former_release() -> bytes:
    """Return the previous release's sources as an archive."""
    words = ("git", "-C", str(ROOT), "archive", "27a93e0f")
    ended = subprocess.run(words, capture_output=True)
    if ended.returncode:
        pytest.skip("an upgrade needs the history of the repository")
    return ended.stdout


def change_release(computers: Sequence[Computer], line: str, what: str) -> None:
    """Switch releases one node at a time, waiting until each signs again."""
    for number, each in enumerate(computers):
        again = f"systemctl daemon-reload && systemctl restart {UNIT}"
        each.run(f"{line.strip()} && {again}", as_root=True)
        goes_on(computers, f"{each.name} runs {what}")
        seen = each.run(ENVIRONMENT, as_root=True)
        assert ("/etc/former/src" in seen) == (line == FORMER)
        other = computers[number - 1]
        other.run(f"systemctl stop {UNIT}", as_root=True)
        goes_on([one for one in computers if one is not other], f"{each.name} signs")
        other.run(f"systemctl start {UNIT}", as_root=True)
        goes_on(computers, f"{other.name} is back")


@pytest.mark.long
@pytest.mark.timeout(1_200)
def test_chain_stays_live_through_downgrade_and_upgrade(
    computers: list[Computer],
) -> None:
    founders, archive = computers[:4], former_release()
    found(founders)
    for each in founders:
        (each.home / "former.tar").write_bytes(archive)
    change_release(founders, FORMER, "the former release")
    change_release(founders, f"rm -r /etc/systemd/system/{UNIT}.d", "this release")


@pytest.mark.long
@pytest.mark.timeout(1_200)
def test_chain_stays_live_through_reboots_while_a_quorum_is_up(
    computers: list[Computer],
) -> None:
    anna, ben, carla, dora, emil = computers
    lines = found(computers[:4])
    reboot_each(computers[:4])
    open_to_everybody(anna, reader=dora)

    carla.run("mkdir backup && cp me/key.json me/password backup")
    carla.run(f"systemctl stop {UNIT} && rm -r me", as_root=True)
    join(carla, anna, lines[0], "--key backup/key.json")
    assert has_lost_safety_log_marker(carla.home / "me")
    wait_until(
        lambda: not has_lost_safety_log_marker(carla.home / "me"),
        "a new safety log",
        WAIT_S,
        1.0,
    )
    goes_on(computers[:4], "the one block that the new log forbids")
    ben.cut_power()
    goes_on([anna, carla, dora], "carla signs again")
    ben.boot()

    newcomer = join(emil, anna, lines[0])
    anna.run(f"chandlery peers allow me {newcomer}")
    goes_on(computers, "emil follows")
    anna.run(f"chandlery validators propose {newcomer} --node me")
    for each in (ben, carla):
        each.run(f"chandlery validators vote {newcomer} --node me")
    emil.run("chandlery validators accept --node me")
    anna.cut_power()
    goes_on(computers[1:], "four of five, emil among them")
    anna.boot()
    goes_on(computers, "all five")
