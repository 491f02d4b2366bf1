"""Runs two real validators, and damages the files of one of them.

Both validators must sign every block, so a new block shows that the damaged one is in
full service. The nodes are forked from a process that has imported them, which makes a
start several times cheaper than `chandlery start`.
"""

import gc
import json
import os
import random
import shutil
import signal
import sqlite3
import subprocess
import sys
import tempfile
import traceback
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from functools import wraps
from pathlib import Path
from threading import Lock
from typing import Any

import psutil

from chandlery.common.commands import CommandError
from chandlery.common.jsonrpc import call
from chandlery.common.ports import find_free_ports
from chandlery.common.timing import wait_until
from chandlery.node.app.main import load_or_restore_config, run_node
from chandlery.node.chain.genesis import ConsensusConfig
from chandlery.node.chain.genesis_state import GenesisAccount
from chandlery.node.config import MIN_RETAINED_BLOCKS, ConfigError
from chandlery.node.damage import DamageLog
from chandlery.node.networks.founding import create_node, install_genesis
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Address
from chandlery.node.storage.directory import StateDirectory
from tests.node.app.history import LOGGER, VALIDATORS, _transactions
from tests.node.execution.local_chain import genesis_for
from tests.node.execution.signing import Draft, address_of, key_of
from tools.chain_writer import ChainWriter

DEADLINE_S = 120.0
PAGE_BYTES = 4_096
ECHO = Address(b"\xa2" * 20)
"""A contract that logs its input."""
PREIMAGE = b"1 Wick Lane"
VICTIM, PEER = VALIDATORS


def overwrite_as_a_disk_does(path: Path, data: bytes | bytearray) -> None:
    """Change a file's content, but not its modification time."""
    before = path.stat()
    with path.open("r+b") as file:
        file.write(data)
        file.truncate()
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def flip_bit(path: Path, chance: random.Random) -> None:
    """Flip a bit of a byte that is not zero, because most zeros are unused space."""
    data = bytearray(path.read_bytes())
    if page_starts := _used_pages(data):
        start = chance.choice(page_starts)
        page = data[start : start + PAGE_BYTES]
        offset = chance.choice([at for at, byte in enumerate(page) if byte])
        data[start + offset] ^= 1 << chance.randrange(8)
    overwrite_as_a_disk_does(path, data)


def zero_page(path: Path, chance: random.Random) -> None:
    if page_starts := _used_pages(bytearray(path.read_bytes())):
        zero_page_at(path, chance.choice(page_starts))


def zero_page_at(path: Path, start: int) -> None:
    data = bytearray(path.read_bytes())
    data[start : start + PAGE_BYTES] = bytes(min(PAGE_BYTES, len(data) - start))
    overwrite_as_a_disk_does(path, data)


def truncate(path: Path, chance: random.Random) -> None:
    data = path.read_bytes()
    overwrite_as_a_disk_does(path, data[: chance.randrange(len(data) or 1)])


def delete(path: Path, chance: random.Random) -> None:
    path.unlink()


def lose_sector(path: Path, chance: random.Random) -> None:
    """Make a page unreadable for the nodes that preload bad_sector.c."""
    if page_starts := _used_pages(bytearray(path.read_bytes())):
        os.setxattr(path, "user.bad_sector", b"%d" % chance.choice(page_starts))


def _used_pages(data: bytearray) -> list[int]:
    starts = range(0, len(data), PAGE_BYTES)
    return [at for at in starts if data[at : at + PAGE_BYTES].strip(b"\0")]


Damage = Callable[[Path, random.Random], None]
DAMAGES: tuple[Damage, ...] = (flip_bit, zero_page, truncate, delete)


def until_corrupt(damage: Damage) -> Damage:
    """Repeat the damage of a database until SQLite's own check finds it in the data. A
    random page may be unused, or have a newer copy in the write-ahead log.
    """

    @wraps(damage)
    def repeated(path: Path, chance: random.Random) -> None:
        assert _has_intact_data(path)
        while _has_intact_data(path):
            damage(path, chance)

    return repeated


def _has_intact_data(path: Path) -> bool:
    with tempfile.TemporaryDirectory() as folder:
        # Opening the original would move its write-ahead log into the database.
        copy = shutil.copytree(path.parent, Path(folder) / "copy") / path.name
        with closing(sqlite3.connect(copy)) as database:
            try:
                [(result,)] = database.execute("PRAGMA integrity_check(1)")
            except sqlite3.DatabaseError:
                return False
    # The list of unused pages is not read until a write needs one of them.
    return result == "ok" or "freelist" in result.lower()


class Forker:
    """Starts nodes. Any thread may use it."""

    def __init__(self, **environment: str) -> None:
        self._lock = Lock()
        self._process = subprocess.Popen(
            [sys.executable, "-m", __name__],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            cwd=Path(__file__).parents[3],
            env=os.environ | environment,
        )

    def start(self, directory: Path, settings: dict[str, Any]) -> psutil.Process:
        with self._lock:
            print(
                json.dumps([str(directory), settings]),
                file=self._process.stdin,
                flush=True,
            )
            node = psutil.Process(int(self._process.stdout.readline()))
            print(file=self._process.stdin, flush=True)  # The node may now run and end.
            return node

    def close(self) -> None:
        self._process.communicate()


class Pair:
    """The folders of two validators with a history, and copies of them to damage."""

    def __init__(self, folder: Path, forker: Forker, executor: str, is_pruned: bool):
        self.name = f"{executor} {'pruned' if is_pruned else 'full'}"
        self.victim = folder / VICTIM
        self._folder, self._forker = folder, forker
        self._original = folder.with_name(f"{folder.name}.original")
        self.height = 60 + is_pruned * MIN_RETAINED_BLOCKS
        ports = iter(find_free_ports(4))
        self._p2p_ports = {word: next(ports) for word in VALIDATORS}
        self._rpc_ports = {word: next(ports) for word in VALIDATORS}
        self._processes: dict[str, psutil.Process] = {}
        storage = {"storage.archive": False, "storage.keep_blocks": MIN_RETAINED_BLOCKS}
        for word, kind in ((VICTIM, executor), (PEER, "auto")):
            settings = {"executor.kind": kind, "executor.checkpoint_blocks": 8}
            self._write_history(word, settings | (storage if is_pruned else {}))
        self._run_once(is_pruned)
        shutil.copytree(folder, self._original)

    def _write_history(self, word: str, settings: dict[str, Any]) -> None:
        consensus = ConsensusConfig(
            gathering_ms=0, min_block_interval_ms=1, round_timeout_ms=500
        )
        plain = genesis_for(("alice", "bob", "carol", "v2"), consensus=consensus)
        contracts = {
            LOGGER: GenesisAccount(nonce=1, code=bytes.fromhex("5f35805f555f5fa100")),
            ECHO: GenesisAccount(nonce=1, code=bytes.fromhex("365f5f37365fa000")),
        }
        directory = self._folder / word
        endpoint = f"127.0.0.1:{self._p2p_ports[word]}"
        create_node(directory, endpoint, self._addresses(word) | settings, key_of(word))
        install_genesis(directory, replace(plain, alloc=plain.alloc | contracts), [])
        logged = keccak256(PREIMAGE) + (64).to_bytes(32) + len(PREIMAGE).to_bytes(32)
        echo = Draft(ECHO, data=logged + PREIMAGE.ljust(32, b"\0"), gas=100_000)
        with closing(ChainWriter(directory, [*map(key_of, VALIDATORS)])) as writer:
            self.blocks = [
                writer.append_block(
                    [echo.sign("carol")] if at == 3 else _transactions(at)
                )
                for at in range(1, self.height + 1)
            ]

        with closing(StateDirectory.open(directory)) as opened:
            # The safety log must account for the signatures in those blocks.
            _, empty_log = opened.recover_safety_log(
                writer.genesis.digest, address_of(word), self.height, "old"
            )
        empty_log.unlink()

    def _addresses(self, word: str) -> dict[str, Any]:
        """Return the settings that keep a node on its own ports of this machine, even
        if its node.toml is damaged.
        """
        other = PEER if word == VICTIM else VICTIM
        return {
            **{f"{part}.host": "127.0.0.1" for part in ("p2p", "rpc", "metrics")},
            "p2p.port": self._p2p_ports[word],
            "p2p.address": f"127.0.0.1:{self._p2p_ports[word]}",
            "p2p.peers": [
                f"0x{address_of(other).hex()}@127.0.0.1:{self._p2p_ports[other]}"
            ],
            "rpc.port": self._rpc_ports[word],
            "metrics.port": 0,
        }

    def _run_once(self, is_pruned: bool) -> None:
        """Let the nodes write all their files, and record the true answers. The second
        run ends with a kill, which leaves the write-ahead logs behind.
        """
        with self.running(signal.SIGTERM):
            self.wait(self.makes_a_block, "a first block")
            if is_pruned:
                self.wait(
                    lambda: self.ask("eth_getBlockByNumber", "0x28", False) is Error,
                    "pruning",
                )
        with self.running():
            self.wait(self.makes_a_block, "a second block")
            gapped = Draft(LOGGER, 99, gas=100_000).sign("carol")
            assert self.ask("eth_sendRawTransaction", f"0x{gapped.hex()}") is not Error
            self.wait(self.is_intact, "a check of the undamaged node")
            assert self.status()["damage"]["found"] == 0
            questions = list(self._questions(is_pruned))
            self.truth = [(q, self.ask(*q, of=PEER)) for q in questions]
            assert all(answer not in (Error, None, []) for _, answer in self.truth), (
                self.truth
            )
            assert self.answers_all()

    def _questions(self, is_pruned: bool) -> Iterator[tuple[Any, ...]]:
        first = self.height - 49
        yield (
            "eth_getLogs",
            {
                "address": f"0x{LOGGER.hex()}",
                "fromBlock": hex(first),
                "toBlock": hex(self.height),
            },
        )
        yield "eth_getBalance", f"0x{address_of('alice').hex()}", "latest"
        # A state that comes from a peer's snapshot has no history.
        block = "latest" if is_pruned else hex(self.height - 20)
        yield "eth_getStorageAt", f"0x{LOGGER.hex()}", "0x0", block
        yield "qbft_getValidatorsByBlockNumber", "0x1e"
        if is_pruned:
            yield "chandlery_getPreimage", f"0x{keccak256(PREIMAGE).hex()}"
        for final in self.blocks[first:]:
            for digest in final.block.transaction_hashes():
                yield "eth_getBlockByHash", f"0x{final.header.digest.hex()}", True
                yield "eth_getTransactionByHash", f"0x{digest.hex()}"
                yield "eth_getTransactionReceipt", f"0x{digest.hex()}"

    def reset(self) -> None:
        """Undo all that has happened to the two folders."""
        shutil.rmtree(self._folder)
        shutil.copytree(self._original, self._folder)

    def files(self) -> list[str]:
        """Return the paths of all files of the victim."""
        folder = self._original / VICTIM
        paths = sorted(path for path in folder.rglob("*") if path.is_file())
        return [str(path.relative_to(folder)) for path in paths]

    @contextmanager
    def running(self, stop_signal: int = signal.SIGKILL, words=(PEER, VICTIM)):
        self._payment = None
        try:
            for word in words:
                self.start(word)
            yield
        finally:
            processes = [self._processes.pop(word) for word in list(self._processes)]
            for process in processes:
                with suppress(psutil.NoSuchProcess):
                    process.send_signal(stop_signal)
            psutil.wait_procs(processes, DEADLINE_S)

    def start(self, word: str) -> None:
        self._processes[word] = self._forker.start(
            self._folder / word, self._addresses(word)
        )

    def ask(self, method: str, *params: Any, of: str = VICTIM) -> Any:
        """Return the result, or `Error`."""
        try:
            return call(self.url(of), method, *params, timeout_s=DEADLINE_S)
        except CommandError:
            return Error

    def url(self, word: str = VICTIM) -> str:
        return f"http://127.0.0.1:{self._rpc_ports[word]}"

    def status(self) -> Any:
        status = self.ask("qbft_status")
        return None if status is Error else status

    def output(self) -> str:
        """Return what the victim has logged."""
        path = self._folder / f"{VICTIM}.out"
        return path.read_text(errors="replace") if path.exists() else ""

    def has_exited(self) -> bool:
        return not self._processes[VICTIM].is_running()

    def answers_all(self) -> bool:
        """Assert that each answer is true or an error. Return whether all are true."""
        has_error = False
        for question, expected in self.truth:
            answer = self.ask(*question)
            if answer is Error and not self.status():
                return False
            assert answer in (expected, Error), (question, answer, self.output())
            has_error |= answer is Error
        return not has_error

    def makes_a_block(self) -> bool:
        """Send a payment to the victim, and return whether it is final there."""
        if self._payment is None:
            sender = f"0x{address_of('bob').hex()}"
            nonce = self.ask("eth_getTransactionCount", sender, "latest", of=PEER)
            if nonce is Error:
                return False
            self._payment = Draft(ECHO, int(nonce, 16), gas=100_000).sign("bob")
        digest = f"0x{keccak256(self._payment).hex()}"
        if self.ask("eth_getTransactionReceipt", digest) in (None, Error):
            self.ask("eth_sendRawTransaction", f"0x{self._payment.hex()}")
            return False
        return True

    def is_intact(self) -> bool:
        """Have the victim check all its data, and return whether that found nothing."""
        before, started = self.status(), self.ask("admin_checkStoredData")
        if not before or started is Error or before["damage"]["unrepaired"]:
            return False
        self.wait(
            lambda: (
                not (now := self.status())
                or now["damage"]["scrubs"] >= started["scrubs"]
            ),
            "the end of the check",
        )
        after = self.status()
        return bool(after) and after["damage"]["found"] == before["damage"]["found"]

    def is_in_full_service(self) -> bool:
        return self.answers_all() and self.makes_a_block() and self.is_intact()

    def wait(self, condition: Callable[[], Any], what: str) -> None:
        try:
            wait_until(condition, what, DEADLINE_S, 0.15)
        except Exception as error:
            error.add_note(f"{self.status()}\n{self.output()[-6000:]}")
            raise


class Error:
    """Stands for an error response, or for none."""


def _serve_forks() -> None:
    import chandlery.node.execution.pyevm  # noqa: F401 - once for all nodes

    gc.freeze()  # A collection in a node would copy all inherited memory.
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    for line in sys.stdin:
        directory, settings = json.loads(line)
        gate, gate_opener = os.pipe()
        if pid := os.fork():
            print(pid, flush=True)
            sys.stdin.readline()
            os.close(gate)
            os.close(gate_opener)
            continue
        os.close(gate_opener)
        os.read(gate, 1)
        output = os.open(f"{directory}.out", os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
        os.dup2(output, 1)
        os.dup2(output, 2)
        try:
            damage = DamageLog()
            config = load_or_restore_config(Path(directory), settings, damage, {})
            run_node(config, damage)
        except ConfigError as error:
            print(f"the node ends: {error}", file=sys.stderr)
        except BaseException:
            traceback.print_exc()
        finally:
            sys.stderr.flush()
            os._exit(0)


if __name__ == "__main__":
    _serve_forks()
