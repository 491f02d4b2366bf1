"""Tests that a run on the user's chain checks the funds first and returns them."""

import json
import re
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from chandlery.bench.targets.funds_record import funds_records_folder
from chandlery.bench.targets.processes import find_chandlery_executable
from chandlery.bench.targets.remote import development_accounts
from chandlery.common.jsonrpc import call
from chandlery.common.ports import find_free_ports
from chandlery.common.timing import wait_until
from chandlery.shop_contract.artifact import event_topic
from tests import programs
from tests.bench.targets.test_remote import serving

pytestmark = [pytest.mark.system, pytest.mark.timeout(900)]

ETHER = 10**18
PLACED = "0x" + event_topic("OrderPlaced").hex()
SCENARIO = """
customers = {customers}
patience_ms = 60000
phases = {{ warmup_s = 0, baseline_s = {seconds} }}
arrivals = {{ sessions_per_s = {rate} }}
retry = {{ attempts_max = 3, attempt_timeout_ms = 20000 }}
objective = {{ success_share = 0.5, order_latency_ms = 60000, order_quantile = 0.5 }}
{more}

[validity]
lag_p99_ms = 60000
generator_cpu_share = 1
reruns_max = 0
"""
BUYERS = 'session = [{ name = "buyer", weight = 1, steps = ["place_order"] }]'
WORKLOAD = """
from chandlery.workload import ChainWorkload, write

class Pings(ChainWorkload):
    async def setup(self, chain):
        self.contract = await chain.deploy("Ping.json")

    async def setup_user(self, user):
        await user.transact(self.contract.ping())

    @write
    async def ping(self, user):
        await user.transact(self.contract.ping())
        {last_line}
"""
# The deployed code is a single STOP.
PING = {"abi": [{"type": "function", "name": "ping"}], "bytecode": "0x60016000f3"}


@pytest.fixture(autouse=True)
def own_records(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Run a dev chain whose ten accounts hold one ether each."""
    [port] = find_free_ports(1)
    argv = [*find_chandlery_executable(), "dev", "--port", port, "--balance", 1]
    with serving(argv, port, tmp_path_factory.mktemp("chain")) as found:
        yield found


@contextmanager
def benchmark(
    folder: Path, url: str, *more: object, **load: object
) -> Iterator[subprocess.Popen[str]]:
    """Run a benchmark of the chain, with its output in `folder`/output."""
    settings = {"customers": 6, "seconds": 2, "rate": 5, "more": BUYERS, **load}
    (folder / "own.toml").write_text(SCENARIO.format(**settings))
    words = ("compare", "--scenario=own.toml", "--target", f"own:chain={url}", *more)
    argv = [*find_chandlery_executable(), *map(str, words)]
    with (
        (folder / "output").open("w") as log,
        subprocess.Popen(argv, stdout=log, stderr=log, cwd=folder, text=True) as run,
    ):
        try:
            yield run
        finally:
            run.kill()
            print((folder / "output").read_text())


def balance(url: str, address: str) -> int:
    return int(call(url, "eth_getBalance", address, "latest"), 16)


class Ledger:
    """Reads from a chain's blocks what happened to the money of its own accounts."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._own = {address.lower() for address in call(url, "eth_accounts")}
        self._first = self._height() + 1
        self._before = self._held()

    def _height(self) -> int:
        return int(call(self._url, "eth_blockNumber"), 16)

    def _held(self) -> int:
        return sum(balance(self._url, address) for address in self._own)

    def spent(self) -> int:
        return self._before - self._held()

    def transactions(self) -> list[dict[str, Any]]:
        numbers = map(hex, range(self._first, self._height() + 1))
        blocks = (call(self._url, "eth_getBlockByNumber", n, True) for n in numbers)
        return [one for block in blocks for one in block["transactions"]]

    def orders(self) -> int:
        wanted = {"fromBlock": "0x0", "toBlock": "latest", "topics": [PLACED]}
        logs = call(self._url, "eth_getLogs", wanted)
        return sum(int(log["blockNumber"], 16) >= self._first for log in logs)

    def is_all_returned(self) -> bool:
        """Return whether no other account or contract holds more than a few fees."""
        sent = self.transactions()
        fee = 21_000 * max(
            int(one["maxFeePerGas"], 16)
            for one in sent
            if one["input"] == "0x" and one["from"] not in self._own
        )
        others = {one["to"] for one in sent if one["to"]} - self._own
        return all(balance(self._url, address) <= fee for address in others)


def printed(folder: Path, what: str) -> float:
    found = re.findall(rf"([\d.,]+) ether {what}", (folder / "output").read_text())
    return sum(float(amount.replace(",", "")) for amount in found)


def files_with(folder: Path, secret: str) -> list[Path]:
    files = [folder / "output", *filter(Path.is_file, (folder / "runs").rglob("*"))]
    return [path for path in files if secret.encode() in path.read_bytes()]


def test_trial_refunds_all_ether_except_transaction_fees(
    url: str, tmp_path: Path
) -> None:
    ledger = Ledger(url)
    with benchmark(tmp_path, url) as run:
        assert run.wait() == 0
    assert ledger.orders() > 0
    assert ledger.is_all_returned()
    assert printed(tmp_path, "spent") == pytest.approx(ledger.spent() / ETHER, 0.001)
    assert not list(funds_records_folder().iterdir())


def test_trial_with_insufficient_ether_is_refused_before_any_transaction(
    url: str, tmp_path: Path
) -> None:
    ledger = Ledger(url)
    with benchmark(tmp_path, url, rate=100, seconds=60) as run:
        assert run.wait() != 0
    assert ledger.transactions() == []
    amounts = r"hold [\d.]+ ether but the trial needs up to [\d.]+ ether"
    assert re.search(amounts, (tmp_path / "output").read_text())


@pytest.mark.long
@pytest.mark.parametrize("stop", [signal.SIGINT, signal.SIGTERM])
def test_interrupted_trial_refunds_its_unspent_ether(
    url: str, tmp_path: Path, stop: signal.Signals
) -> None:
    ledger = Ledger(url)
    with benchmark(tmp_path, url, rate=1, seconds=100) as run:
        wait_until(lambda: ledger.orders() > 1, "two orders", 600)
        run.send_signal(stop)
        assert run.wait() == 128 + stop
    assert ledger.is_all_returned()
    assert printed(tmp_path, "returned") > 0


def test_next_run_refunds_the_unspent_ether_of_a_killed_run(
    url: str, tmp_path: Path
) -> None:
    ledger = Ledger(url)
    with benchmark(tmp_path, url, rate=1, seconds=100):
        wait_until(lambda: ledger.orders() > 1, "two orders", 600)
    [record] = funds_records_folder().glob("*.json")
    salt = json.loads(record.read_text())["salt"]
    assert ledger.spent() > ETHER // 2
    assert not files_with(tmp_path, salt)
    # This run is refused, but it returns the funds first.
    with benchmark(tmp_path, url, rate=100, seconds=60) as run:
        assert run.wait() != 0
    assert ledger.is_all_returned()
    assert not list(funds_records_folder().iterdir())


@pytest.mark.parametrize(
    ("last_line", "works"),
    [("1 / 0", False), pytest.param("pass", True, marks=pytest.mark.long)],
)
def test_funder_is_refunded_even_if_the_workload_fails(
    url: str, tmp_path: Path, last_line: str, works: bool
) -> None:
    (tmp_path / "pings.py").write_text(WORKLOAD.format(last_line=last_line))
    (tmp_path / "Ping.json").write_text(json.dumps(PING))
    key = development_accounts()[-1]["private_key"]
    (tmp_path / "key.json").write_text(json.dumps([key]))
    ledger, words = Ledger(url), ("--workload=pings.py", "--accounts=key.json")
    with benchmark(tmp_path, url, *words, more="") as run:
        assert (run.wait() == 0) == works
    assert printed(tmp_path, "returned") > 0
    assert ledger.is_all_returned()
    assert not files_with(tmp_path, key[2:])
    assert "is not returned" in (tmp_path / "output").read_text()


@pytest.mark.long
def test_unspent_ether_is_refunded_after_every_step_of_a_load_sweep(
    url: str, tmp_path: Path
) -> None:
    knee = "sessions_per_s_max = 8, rounds = 1, steps = [1], after_trial = true"
    more = f"{BUYERS}\nknee = {{ {knee}, orders = 20, warmup_s = 0, measured_s = 2 }}"
    ledger = Ledger(url)
    with benchmark(tmp_path, url, "--generators=2", more=more) as run:
        assert run.wait() == 0
    assert (tmp_path / "output").read_text().count("ether spent") == 3
    assert ledger.is_all_returned()


@pytest.mark.long
@pytest.mark.needs("geth-1.12")
@pytest.mark.parametrize("rate", [10, 150])
def test_all_mined_orders_are_acknowledged_on_geth_without_block_receipts(
    tmp_path: Path, rate: int
) -> None:
    [port] = find_free_ports(1)
    argv = [
        *(programs.geth("geth-1.12"), "--dev", "--dev.period=1"),
        *("--dev.gaslimit=100000000", "--miner.gaslimit=100000000", "--ipcdisable"),
        *("--nodiscover", "--maxpeers=0", "--nat=none", "--authrpc.port=0"),
        *("--http", "--http.addr=127.0.0.1", f"--http.port={port}", "--verbosity=2"),
    ]
    with serving(argv, port, tmp_path) as node:
        ledger = Ledger(node)
        with benchmark(tmp_path, node, customers=100, rate=rate, seconds=10) as run:
            assert run.wait() == 0
        figures = json.loads((tmp_path / "runs/latest/figures.json").read_text())
        orders = figures["targets"][0]["trials"][0]["operations"]["place_order"]
        print(f"{orders['ok']} acknowledged, {ledger.orders()} in blocks")
        assert orders["ok"] == orders["count"] == ledger.orders() > 0
        assert ledger.is_all_returned()
        print(f"{ledger.spent() / ETHER} ether spent")
