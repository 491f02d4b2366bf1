"""Tests of a node's executor settings: state retention, cross-verification and running
without py-evm.
"""

import json
import subprocess
import sys
import urllib.request
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from chandlery.common.timing import wait_until
from chandlery.node.chain.genesis import ConsensusConfig
from chandlery.node.networks.layout import (
    DEMO_BALANCE_WEI,
    LocalNode,
    NetworkPlan,
    create_network,
)
from tests.common.wording import mentions
from tests.node.execution.assembler import code, initcode
from tests.node.execution.signing import CHAIN_ID, Draft, address_of, key_of

# The node runs in a subprocess, started by a small program that can patch the process
# first.

START_S = 60.0
SETTLED_S = 30.0
ANSWER_S = 10.0
RUN = "\nimport sys\nfrom chandlery.node.cli.main import main\nsys.exit(main())\n"


class OneNode:
    """A single-validator network in which `alice` and `bob` (`signing.key_of`) are
    funded. `log` holds the node's output.
    """

    def __init__(self, directory: Path, settings: Mapping[str, Any]) -> None:
        plan = NetworkPlan(
            validators=1,
            chain_id=CHAIN_ID,
            rpc_port=0,
            p2p_port=0,
            account_keys=(key_of("alice"), key_of("bob")),
            # A proposer skips any transaction that exceeds the build time limit.
            consensus=ConsensusConfig(
                empty_block_period_ms=60_000, build_time_ms=30_000
            ),
            settings={"log.format": "json", **settings},
        )
        self.place: LocalNode = create_network(directory, plan)[0]
        self.process: subprocess.Popen[bytes] | None = None
        self._log = directory / "node.log"

    def start(self, *words: str, before: str = "") -> None:
        """Run the code in `before`, start the node and wait until it is ready."""
        with self._log.open("ab") as log:
            starts = len(self.ready_at)
            self.process = subprocess.Popen(
                self._command(words, before),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        wait_until(self._is_answering, "the node answers", START_S)
        # The node serves RPC shortly before it logs its executor and handles SIGTERM.
        wait_until(lambda: len(self.ready_at) > starts, "the node is ready", START_S)

    def run(self, *words: str, before: str = "") -> subprocess.CompletedProcess[str]:
        """Run the node until it exits, with stderr merged into `stdout`."""
        return subprocess.run(
            self._command(words, before),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=SETTLED_S,
            check=False,
        )

    def _command(self, words: Sequence[str], before: str) -> list[str]:
        program = [sys.executable, "-c", before + RUN]
        return [*program, "start", str(self.place.directory), *words]

    def _is_answering(self) -> bool:
        assert self.process is not None
        assert self.process.poll() is None, self.log
        try:
            return bool(self.ask("eth_chainId") == hex(CHAIN_ID))
        except OSError:
            return False

    def stop(self) -> int:
        """Send SIGTERM and return the exit code."""
        assert self.process is not None
        self.process.terminate()
        return self.process.wait(SETTLED_S)

    def end(self) -> None:
        """Kill the process if it is still running."""
        if self.process is not None and self.process.poll() is None:
            self.process.kill()
            self.process.wait()

    @property
    def log(self) -> str:
        return self._log.read_text()

    @property
    def ready_at(self) -> list[int]:
        """Return the node's height at each start, before it produced any block."""
        lines = [line for line in self.log.splitlines() if '"message":"ready"' in line]
        return [json.loads(line)["height"] for line in lines]

    def answer(self, method: str, *params: Any) -> dict[str, Any]:
        """Return the full response to a JSON-RPC request. May raise OSError."""
        body = {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}
        request = urllib.request.Request(
            self.place.rpc_url,
            json.dumps(body).encode(),
            {"Content-Type": "application/json"},
        )
        with urllib.request.urlopen(request, timeout=ANSWER_S) as answered:
            return dict(json.loads(answered.read()))

    def ask(self, method: str, *params: Any) -> Any:
        """Return the result of a JSON-RPC request, asserting that it succeeded."""
        answer = self.answer(method, *params)
        assert "error" not in answer, answer
        return answer["result"]

    def signed(self, to: bytes = b"", **fields: Any) -> str:
        """Return alice's next transaction, signed and encoded."""
        alice = "0x" + address_of("alice").hex()
        nonce = int(self.ask("eth_getTransactionCount", alice, "pending"), 16)
        draft = Draft(to, nonce, max_fee=10**12, **fields)
        return "0x" + draft.sign("alice").hex()

    def send(self, to: bytes = b"", **fields: Any) -> str:
        """Send a transaction from alice and return its hash."""
        return str(self.ask("eth_sendRawTransaction", self.signed(to, **fields)))

    def receipt(self, digest: str) -> dict[str, Any]:
        """Wait for the transaction's receipt and return it."""
        return dict(
            wait_until(
                lambda: self.ask("eth_getTransactionReceipt", digest),
                f"the receipt of {digest}",
                SETTLED_S,
            )
        )

    def pay(self, wei: int = 1) -> int:
        """Transfer wei from alice to bob and return the block number."""
        receipt = self.receipt(self.send(address_of("bob"), value=wei, gas=21_000))
        assert receipt["status"] == "0x1"
        return int(receipt["blockNumber"], 16)


pytest.importorskip("chandlery_native", reason="the native executor is not installed")

BOB = "0x" + address_of("bob").hex()
BLOCKS = 6
# This patch raises Keccak's gas cost per word in py-evm only.
COSTLIER_KECCAK = """
import eth.constants
eth.constants.GAS_SHA3WORD += 1
"""
HASHING = code(32, 0, "KECCAK256", 0, "SSTORE")  # init code
# These packages are installed only because py-evm needs them.
WITHOUT_PYEVM = """
import sys

ABSENT = {"eth", "py_ecc", "ckzg", "eth_bloom", "trie", "lru", "cached_property"}


class Without:
    def __init__(self, finder):
        self.finder = finder

    def __getattr__(self, name):
        return getattr(self.finder, name)

    def find_spec(self, name, path=None, target=None):
        if name.split(".")[0] in ABSENT:
            return None
        return self.finder.find_spec(name, path, target)


sys.meta_path[:] = [Without(finder) for finder in sys.meta_path]
"""

# Each executor's own tests cover both settings, so these variants run only nightly.
LONG_PYEVM = pytest.param("pyevm", marks=pytest.mark.long)

Make = Callable[..., OneNode]


@pytest.fixture
def node_with(tmp_path: Path) -> Iterator[Make]:
    """Yield a factory for nodes that are stopped when the test ends."""
    made: list[OneNode] = []

    def make(**settings: Any) -> OneNode:
        named = {key.replace("__", "."): value for key, value in settings.items()}
        made.append(OneNode(tmp_path / "net", named))
        return made[-1]

    yield make
    for node in made:
        node.end()


def balances(node: OneNode) -> list[int | str]:
    """Return bob's balance at each block since genesis, or the error for that block."""
    found: list[int | str] = []
    for height in range(BLOCKS + 1):
        answer = node.answer("eth_getBalance", BOB, hex(height))
        if "error" in answer:
            found.append(answer["error"]["message"])
        else:
            found.append(int(answer["result"], 16) - DEMO_BALANCE_WEI)
    return found


@pytest.mark.parametrize("kind", ["native", LONG_PYEVM])
@pytest.mark.slow
def test_archive_node_serves_state_of_every_block(node_with: Make, kind: str) -> None:
    node = node_with(
        executor__kind=kind, storage__archive=True, storage__state_window=1
    )
    node.start()
    assert [node.pay() for _ in range(BLOCKS)] == list(range(1, BLOCKS + 1))
    assert balances(node) == list(range(BLOCKS + 1))
    assert node.stop() == 0
    node.start()
    assert balances(node) == list(range(BLOCKS + 1))


@pytest.mark.parametrize("kind", ["native", LONG_PYEVM])
@pytest.mark.slow
def test_state_outside_retention_window_is_reported_as_pruned(
    node_with: Make, kind: str
) -> None:
    node = node_with(
        executor__kind=kind, storage__archive=False, storage__state_window=2
    )
    node.start()
    for _ in range(BLOCKS):
        node.pay()
    for _ in range(2):
        *gone, before, last = balances(node)
        assert (before, last) == (BLOCKS - 1, BLOCKS)
        for height, message in enumerate(gone):
            assert f"the state of block {height} is pruned" in str(message)
            assert "[storage] archive = true keeps all" in str(message)
        assert node.stop() == 0
        node.start()


@pytest.mark.slow
def test_node_halts_if_its_two_evm_implementations_disagree_on_a_block(
    node_with: Make,
) -> None:
    node = node_with()
    words = ("--executor", "native", "--verify-with", "pyevm")
    node.start(*words, before=COSTLIER_KECCAK)
    assert node.pay() == 1  # The executors agree as long as nothing is hashed.
    hashing = node.signed(data=HASHING, gas=200_000)
    with suppress(OSError):  # The node may halt before it responds.
        node.answer("eth_sendRawTransaction", hashing)
    assert node.process is not None
    assert node.process.wait(SETTLED_S) == 3
    report = node.log.splitlines()[-1]
    assert mentions(report, "executors disagree", "built at 2")
    assert "native says valid, state root 0x" in report
    assert "pyevm says invalid: block 2: " in report
    assert "gas used is" in report
    # The disputed block was not committed, so the node continues without the patch.
    node.start(*words)
    assert node.ready_at == [0, 1]  # Block 2 is then built from the pool's journal.
    created = node.receipt(node.send(data=HASHING, gas=200_000))
    assert created["status"] == "0x1"
    assert node.stop() == 0


@pytest.mark.slow
def test_native_executor_node_runs_without_py_evm(node_with: Make) -> None:
    node = node_with()
    node.start(before=WITHOUT_PYEVM)
    assert "on executor native" in node.log
    seven = code(7, 0, "MSTORE", 32, 0, "RETURN")
    made = node.receipt(node.send(data=initcode(seven), gas=200_000))
    at = made["contractAddress"]
    call = {"from": BOB, "to": at}
    assert int(node.ask("eth_call", call, "latest"), 16) == 7
    assert int(node.ask("eth_estimateGas", call), 16) > 21_000
    assert node.ask("eth_createAccessList", call)["accessList"] == []
    assert node.ask("eth_getProof", at, ["0x0"], "latest")["address"] == at
    receipt = node.receipt(node.send(bytes.fromhex(at[2:]), gas=50_000))
    assert (receipt["status"], receipt["to"]) == ("0x1", at)
    digest = receipt["transactionHash"]
    steps = node.ask("debug_traceTransaction", digest)["structLogs"]
    assert [step["op"] for step in steps][-1] == "RETURN"
    tree = node.ask("debug_traceTransaction", digest, {"tracer": "callTracer"})
    assert int(tree["output"], 16) == 7
    assert node.stop() == 0
    ended = node.run("--verify-with", "pyevm", before=WITHOUT_PYEVM)
    assert ended.returncode == 2
    assert "py-evm is not installed" in ended.stdout
