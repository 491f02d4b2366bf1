"""Tests that damage to a state is found and the state set aside, but not after a mere
disk failure.
"""

import os
import shutil
import sqlite3
from contextlib import closing, suppress
from importlib.util import find_spec
from itertools import product
from pathlib import Path
from random import Random

import pytest

from chandlery.node.chain.block import Block, Header
from chandlery.node.damage import DamageLog
from chandlery.node.execution import select
from chandlery.node.execution.executor import (
    ExecutorFailed,
    StateDamaged,
    StateSettings,
    UnknownState,
)
from chandlery.node.execution.select import open_executor, verify_stored_state
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Address
from tests.node.execution.local_chain import LocalChain, genesis_for
from tests.node.execution.signing import Draft, address_of

GENESIS = genesis_for({})
FUNDED = genesis_for()

NATIVE = pytest.param(
    "native",
    marks=pytest.mark.skipif(
        find_spec("chandlery_native") is None, reason="no native executor"
    ),
)


def torn(data: bytes) -> bytes:
    return data[: len(data) // 3 + 100]


def torn_between_pages(data: bytes) -> bytes:
    return data[: len(data) // 2 // 4_096 * 4_096]


def scribbled(data: bytes) -> bytes:
    half = len(data) // 2
    return data[:half] + bytes(byte ^ 0x5A for byte in data[half:])


def foreign(data: bytes) -> bytes:
    return b"?" * len(data)


@pytest.mark.parametrize("damage", [torn, torn_between_pages, scribbled, foreign])
@pytest.mark.parametrize("kind", [NATIVE, "pyevm"])
def test_damaged_state_is_moved_aside_and_recreated(
    kind: str, damage: object, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    open_executor(kind, tmp_path, GENESIS).close()
    (file,) = (path for path in (tmp_path / kind).iterdir() if path.stat().st_size)
    damaged = damage(file.read_bytes())  # type: ignore[operator]
    file.write_bytes(damaged)
    executor = open_executor(kind, tmp_path, GENESIS)
    assert executor.head == (0, GENESIS.digest)
    executor.close()
    assert (tmp_path / f"{kind}.damaged" / file.name).is_file()
    assert "computed again from the blocks" in caplog.text


def test_disk_io_error_is_not_treated_as_state_corruption(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise ExecutorFailed(f"state store: I/O error: {os.strerror(5)}")

    monkeypatch.setattr(select, "_open_executor_without_repair", fail)
    with pytest.raises(ExecutorFailed, match="Input/output"):
        open_executor("pyevm", tmp_path, GENESIS)
    assert not list(tmp_path.iterdir())


STORE_CALLDATA = bytes.fromhex("5f355f5560ff60ff5050")
"""Stores the first word of the input in slot 0."""


def write_state(kind: str, folder: Path) -> tuple[list[Header], Address]:
    """Commit some blocks that change a contract, and return their headers with it."""
    with closing(open_executor(kind, folder, FUNDED)) as executor:
        chain = LocalChain(executor, FUNDED)
        contract = chain.deploy(STORE_CALLDATA)
        for value in range(1, 7):
            chain.send("alice", Draft(contract, data=value.to_bytes(32), gas=100_000))
    return [Block.decode(block).header for block in chain.blocks], contract


def read_history(executor, headers: list[Header], contract: Address) -> list[object]:
    """Return many reads of each block's state. A read that fails gives None."""
    reads = (
        lambda view: view.slot(contract, 0),
        lambda view: view.code(contract),
        lambda view: view.accounts([address_of("alice")]),
        lambda view: view.proof(contract, [0]),
    )
    answers = []
    for header, read in product(headers, reads):
        try:
            answers.append(read(executor.view(header.digest)))
        except StateDamaged, UnknownState:
            answers.append(None)
    return answers


def verify_all(executor) -> None:
    cursor = b""
    while cursor is not None:
        cursor = executor.verify_slice(cursor)


def state_file(folder: Path, kind: str) -> Path:
    return folder / kind / ("state.redb" if kind == "native" else "state.sqlite")


def damage_at_random(random: Random, data: bytes) -> bytes:
    """Flip a bit of a nonzero byte, zero its page, or truncate the file there."""
    while not data[at := random.randrange(len(data))]:
        pass
    page = at // 4_096 * 4_096
    flipped = data[:at] + bytes([data[at] ^ 1 << random.randrange(8)]) + data[at + 1 :]
    zeroed = data[:page] + bytes(4_096) + data[page + 4_096 :]
    return random.choices([flipped, zeroed, data[:at]], [8, 2, 1])[0]


@pytest.mark.slow
@pytest.mark.parametrize("rounds", [100, pytest.param(3_000, marks=pytest.mark.long)])
@pytest.mark.parametrize("kind", [NATIVE, "pyevm"])
def test_every_read_of_a_damaged_state_is_true_or_an_error(kind, rounds, tmp_path):
    headers, contract = write_state(kind, tmp_path)
    intact = state_file(tmp_path, kind).read_bytes()
    with closing(open_executor(kind, tmp_path, FUNDED)) as executor:
        truth = read_history(executor, headers, contract)
        verify_all(executor)
    assert None not in truth
    found_count = 0
    for seed in range(rounds):
        shutil.rmtree(tmp_path)
        (tmp_path / kind).mkdir(parents=True)
        state_file(tmp_path, kind).write_bytes(damage_at_random(Random(seed), intact))
        damage = DamageLog()
        executor = open_executor(kind, tmp_path, FUNDED, damage=damage)
        with closing(executor):
            answers = read_history(executor, headers, contract)
            with suppress(StateDamaged):
                verify_all(executor)
            is_found = damage.is_damaged("state") or bool(executor.damage)
        for answer, true in zip(answers, truth, strict=True):
            assert answer == true or (answer is None and is_found), seed
        found_count += is_found
    assert found_count > rounds // 4


@pytest.mark.parametrize("harm", ["flip", "truncate", "delete"])
@pytest.mark.parametrize("kind", [NATIVE, "pyevm"])
def test_verification_finds_damage_that_occurs_after_opening(kind, harm, tmp_path):
    write_state(kind, tmp_path)
    file = state_file(tmp_path, kind)
    executor = open_executor(kind, tmp_path, FUNDED)
    verify_all(executor)
    assert not executor.damage
    if harm == "delete":
        file.unlink()
    elif harm == "truncate":
        os.truncate(file, 4_096)
    else:
        file.write_bytes(file.read_bytes().replace(STORE_CALLDATA, bytes(10)))
    with pytest.raises(StateDamaged):
        verify_all(executor)
    assert "damaged" in executor.damage
    with suppress(ExecutorFailed):
        executor.close()


@pytest.mark.parametrize("kind", [NATIVE])
def test_old_state_is_not_read_from_a_page_that_changed_after_opening(kind, tmp_path):
    headers, contract = write_state(kind, tmp_path)
    file = state_file(tmp_path, kind)
    without_cache = StateSettings(memory_budget_bytes=0)
    executor = open_executor(kind, tmp_path, FUNDED, settings=without_cache)
    assert executor.view(headers[3].digest).slot(contract, 0) == 3
    undo_of_slot = keccak256(bytes(32)) + b"\x01"
    data = file.read_bytes()
    assert undo_of_slot + b"\x03" in data
    file.write_bytes(data.replace(undo_of_slot + b"\x03", undo_of_slot + b"\x07"))
    with pytest.raises(StateDamaged):
        executor.view(headers[3].digest).slot(contract, 0)
    assert "checksum" in executor.damage
    executor.close()


@pytest.mark.parametrize("kind", [NATIVE, "pyevm"])
def test_state_without_its_first_page_is_kept_and_so_is_an_earlier_one(kind, tmp_path):
    for suffix in ("damaged", "damaged.2"):
        write_state(kind, tmp_path)
        file = state_file(tmp_path, kind)
        file.write_bytes(damaged := bytes(4_096) + file.read_bytes()[4_096:])
        with pytest.raises(StateDamaged):
            verify_stored_state(kind, tmp_path, FUNDED)
        open_executor(kind, tmp_path, FUNDED).close()
        assert (tmp_path / f"{kind}.{suffix}" / file.name).read_bytes() == damaged
    assert (tmp_path / f"{kind}.damaged").is_dir()


def test_damaged_code_is_not_blamed_on_the_transaction_that_calls_it(tmp_path):
    headers, contract = write_state("pyevm", tmp_path)
    with closing(sqlite3.connect(state_file(tmp_path, "pyevm"))) as db, db:
        db.execute("DELETE FROM codes WHERE code = ?", (STORE_CALLDATA,))
    with closing(open_executor("pyevm", tmp_path, FUNDED)) as executor:
        chain = LocalChain(executor, FUNDED)
        chain.header = headers[-1]
        with pytest.raises(StateDamaged):
            chain.build([Draft(contract, gas=100_000).sign("bob")])


def test_pyevm_state_in_format_1_is_migrated(tmp_path):
    headers, contract = write_state("pyevm", tmp_path)
    with closing(sqlite3.connect(state_file(tmp_path, "pyevm"))) as db:
        db.executescript("ALTER TABLE heads DROP checksum; PRAGMA user_version = 1")
    verify_stored_state("pyevm", tmp_path, FUNDED)
    with closing(open_executor("pyevm", tmp_path, FUNDED)) as executor:
        values = [executor.view(header.digest).slot(contract, 0) for header in headers]
    assert values == [*range(7)]
