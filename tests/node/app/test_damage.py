"""Tests that a validator with a damaged file answers truly and returns to service.

`TESTS_DAMAGE_SEED` selects other bits, pages and lengths.
"""

import os
import random
import re
import shutil
import sqlite3
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import cache
from itertools import product
from pathlib import Path

import pytest

from chandlery.node.cli.main import main
from chandlery.node.execution.select import choose_executor
from chandlery.node.repair.repairer import POLL_INTERVAL_S
from tests.node.app.damaged_nodes import (
    DAMAGES,
    PAGE_BYTES,
    PEER,
    VICTIM,
    Damage,
    Error,
    Forker,
    Pair,
    delete,
    flip_bit,
    lose_sector,
    truncate,
    until_corrupt,
    zero_page,
    zero_page_at,
)
from tests.node.network.test_mixed_releases import check_out

pytestmark = [pytest.mark.slow, pytest.mark.system]

SEED = os.environ.get("TESTS_DAMAGE_SEED", "1")
EXECUTORS = sorted({choose_executor("auto"), "pyevm"})
RELEASE_WITHOUT_REPAIR = "70e6cac"
NEED_AN_OPERATOR = {
    "key.json": "your copy",
    "password": "your copy",
    "safety.log": "safety.log",
}
"""The files that a node may be unable to repair, with a pattern of its advice."""


@pytest.fixture(scope="module")
def pairs(tmp_path_factory: pytest.TempPathFactory) -> Iterator:
    """Return a function that gives the two validators for a kind of node."""
    with closing(Forker()) as forker:

        @cache
        def pair_of(executor: str = EXECUTORS[0], is_pruned: bool = False) -> Pair:
            folder = root / f"{executor}-{is_pruned}"
            return Pair(folder, forker, executor, is_pruned)

        root = tmp_path_factory.mktemp("damage")
        yield pair_of


@pytest.fixture
def pair(pairs) -> Pair:
    pair = pairs(EXECUTORS[0], False)
    pair.reset()
    return pair


def damage_and_restart(pair: Pair, name: str, damage: Damage) -> str:
    """Run one case, and return its outcome in words."""
    pair.reset()
    damage(pair.victim / name, random.Random(f"{SEED} {pair.name} {name}"))

    def advises() -> bool:
        if name not in NEED_AN_OPERATOR:
            assert not pair.has_exited()
            return False
        said = pair.output() if pair.has_exited() else str(pair.status())
        return re.search(NEED_AN_OPERATOR[name], said) is not None

    with pair.running():
        pair.wait(lambda: advises() or pair.is_in_full_service(), "full service")
        assert "Traceback" not in pair.output(), pair.output()
        if advises():
            return "advises the operator"
        assert not pair.ask("qbft_status", of=PEER)["evidence"]
        return "repairs" if "repaired" in pair.output() else "is unharmed"


@pytest.mark.parametrize(
    ("executor", "is_pruned", "name", "damage"),
    [
        (EXECUTORS[0], False, "blocks/blocks.db", until_corrupt(truncate)),
        (EXECUTORS[0], False, "genesis.json", flip_bit),
        (EXECUTORS[0], False, "node.toml", flip_bit),
        (EXECUTORS[0], False, "blocks/index.db", delete),
        pytest.param("pyevm", True, "blocks/blocks.db", delete, marks=pytest.mark.long),
        pytest.param(
            "pyevm",
            True,
            "blocks/blocks.db",
            until_corrupt(zero_page),
            marks=pytest.mark.long,
        ),
    ],
)
def test_sample_of_damaged_files_is_repaired(pairs, executor, is_pruned, name, damage):
    assert damage_and_restart(pairs(executor, is_pruned), name, damage) == "repairs"


def test_validator_with_a_damaged_safety_log_does_not_start(pair):
    assert damage_and_restart(pair, "safety.log", flip_bit) == "advises the operator"


@pytest.mark.long
@pytest.mark.timeout(3_600)
def test_each_damage_of_each_file_is_repaired_or_explained(pairs):
    try_each_file(pairs, DAMAGES, list(product(EXECUTORS, (False, True))))


@pytest.mark.long
@pytest.mark.timeout(3_600)
def test_each_zeroed_page_of_a_pruned_block_database_is_repaired_or_unused(pairs):
    pair, name = pairs("pyevm", True), "blocks/blocks.db"
    pair.reset()
    outcomes = [
        damage_and_restart(pair, name, lambda path, _, at=at: zero_page_at(path, at))
        for at in range(0, (pair.victim / name).stat().st_size, PAGE_BYTES)
    ]
    assert outcomes.count("repairs") > len(outcomes) / 2


@pytest.mark.long
@pytest.mark.needs("cc")
@pytest.mark.timeout(3_600)
def test_unreadable_sector_of_each_file_is_repaired_or_explained(tmp_path):
    source, library = Path(__file__).with_name("bad_sector.c"), tmp_path / "library.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source], check=True)
    with closing(Forker(LD_PRELOAD=str(library))) as forker:
        try_each_file(
            lambda kind, is_pruned: Pair(tmp_path / kind, forker, kind, is_pruned),
            [lose_sector],
            [(executor, False) for executor in EXECUTORS],
        )


def try_each_file(pairs, damages, kinds: list[tuple[str, bool]]) -> None:
    def try_all(kind: tuple[str, bool]) -> list[str]:
        pair, failures, outcomes = pairs(*kind), [], set()
        for name, damage in product(pair.files(), damages):
            case = f"{pair.name}, {damage.__name__} {name}"
            try:
                outcomes.add(outcome := damage_and_restart(pair, name, damage))
            except (AssertionError, TimeoutError) as error:
                outcome = "FAILS"
                failures.append(f"{case}: {error} {getattr(error, '__notes__', '')}")
            print(f"{case}: {outcome}", flush=True)
        assert {"repairs", "advises the operator"} <= outcomes
        return failures

    with ThreadPoolExecutor(len(kinds)) as threads:
        failures = [text for texts in threads.map(try_all, kinds) for text in texts]
    assert not failures, "\n\n".join(failures)


def corrupt(pair: Pair, column: str, where: str, word: str = VICTIM, table="blocks"):
    """Flip a bit near the end of stored values."""
    path = pair.victim.with_name(word) / "blocks/blocks.db"
    with closing(sqlite3.connect(path)) as database, database:
        query = f"SELECT rowid, {column} FROM {table} WHERE {where}"
        rows = database.execute(query).fetchall()
        assert rows
        for row_id, value in rows:
            flipped = value[:-9] + bytes([value[-9] ^ 4]) + value[-8:]
            update = f"UPDATE {table} SET {column} = ? WHERE rowid = ?"
            database.execute(update, (flipped, row_id))


def test_scrub_finds_and_repairs_every_part_of_a_block_unasked(pair):
    parts = {1: "header", 10: "block", 20: "receipts", 30: "certificate", 40: "header"}
    for height, column in parts.items():
        corrupt(pair, column, f"height = {height}")
    corrupt(pair, "certificate", "height = (SELECT max(height) FROM blocks)")
    with pair.running():
        pair.wait(
            lambda: (status := pair.status()) and status["damage"]["repaired"] >= 6,
            "six repairs",
        )
        pair.wait(pair.is_in_full_service, "full service")
        assert "block database" not in pair.output()


@pytest.mark.long
@pytest.mark.parametrize(
    ("table", "column", "where", "repaired"),
    [
        ("blocks", "receipts", "height = 300", "block 300: from peer"),
        ("validator_sets", "addresses", "true", r"block \d+: from peer"),
        ("preimages", "value", "true", "the data of pruned blocks"),
    ],
)
def test_pruned_node_gets_from_a_pruned_peer_what_it_cannot_compute(
    pairs, table, column, where, repaired
):
    pair = pairs("pyevm", True)
    pair.reset()
    corrupt(pair, column, where, table=table)
    with pair.running():
        pair.wait(pair.is_in_full_service, "full service")
        assert re.search(f"repaired {repaired}", pair.output())


def test_entries_that_the_indexes_lose_between_two_scrubs_are_not_missed(pair):
    with pair.running():
        pair.wait(pair.is_intact, "a scrub")
        for name, table in (("logs.db", "logs"), ("index.db", "transactions")):
            with (
                closing(sqlite3.connect(pair.victim / "blocks" / name)) as index,
                index,
            ):
                assert index.execute(f"DELETE FROM {table}").rowcount
        assert not pair.answers_all()
        pair.wait(pair.is_in_full_service, "full service")
        assert "the log index is damaged" in pair.output()
        assert "repaired the transaction index" in pair.output()


@pytest.mark.long
def test_node_keeps_serving_while_no_peer_offers_the_snapshot_that_it_needs(pairs):
    pair = pairs("pyevm", True)
    pair.reset()
    for word in (VICTIM, PEER):
        corrupt(pair, "value", "true", word, "preimages")
    peer_output = pair.victim.with_name(f"{PEER}.out")
    with pair.running():
        pair.wait(lambda: "got no snapshot" in peer_output.read_text(), "a refusal")
        time.sleep(2 * POLL_INTERVAL_S)
        pair.wait(pair.makes_a_block, "a block")
        assert pair.status()["damage"]["unrepaired"] == 1
        assert "asking the peers for a snapshot" not in pair.output()


@pytest.mark.long
def test_peer_that_runs_the_last_release_supplies_damaged_blocks(pair, tmp_path):
    peer = pair.victim.with_name(PEER)
    shutil.rmtree(peer / "state")  # The release computes one in its own format.
    (peer / "pool.journal").unlink(missing_ok=True)
    parts = {1: "header", 10: "block", 20: "receipts", 30: "certificate"}
    for height, column in parts.items():
        corrupt(pair, column, f"height = {height}")
    source = check_out(RELEASE_WITHOUT_REPAIR, tmp_path) / "src"
    with subprocess.Popen(
        [sys.executable, "-m", "chandlery", "start", peer, "--executor", "pyevm"],
        env=os.environ | {"PYTHONPATH": str(source)},
        cwd=tmp_path,
    ) as process:
        try:
            with pair.running(words=[VICTIM]):
                pair.wait(pair.is_in_full_service, "full service")
                assert "damage" not in pair.ask("qbft_status", of=PEER)
                for height in parts:
                    assert f"repaired block {height}: from peer" in pair.output()
        finally:
            process.kill()


def test_block_that_no_peer_has_is_an_error_and_is_kept(pair, capsys):
    for word in (VICTIM, PEER):
        corrupt(pair, "block", "height = 10", word)
    with pair.running():
        pair.wait(lambda: "chandlery restore" in str(pair.status()), "the advice")
        pair.wait(pair.makes_a_block, "a block")
        assert pair.ask("eth_getBlockByNumber", "0xa", True) is Error
        assert main(["doctor", pair.url(), "--full"]) == 1
        assert "block 10 is damaged" in capsys.readouterr().out
    corrupt(pair, "block", "height = 10")  # The bit flips back.
    with pair.running(words=[VICTIM]):
        pair.wait(pair.is_intact, "an intact node")


@pytest.mark.parametrize("column", ["block", "certificate", "receipts"])
def test_stopped_node_with_a_damaged_block_fails_doctor_and_snapshot(
    pair, tmp_path, capsys, column
):
    node, backup = str(pair.victim), tmp_path / "backup"
    assert main(["snapshot", node, str(backup)]) == 0
    earlier = backup.read_bytes()
    main(["doctor", node, "--full"])
    assert "is intact" in capsys.readouterr().out
    corrupt(pair, column, "height = 10")
    assert main(["doctor", node, "--full"]) == 1
    said = capsys.readouterr().out
    assert "block 10" in said
    assert "is intact" not in said
    assert main(["snapshot", node, str(backup)]) == 4
    assert "block 10" in capsys.readouterr().err
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [earlier]


def test_snapshot_of_a_node_that_lacks_a_block_fails(pair, tmp_path, capsys):
    with (
        closing(sqlite3.connect(pair.victim / "blocks/blocks.db")) as database,
        database,
    ):
        database.execute("DELETE FROM blocks WHERE height = 12")
    assert main(["snapshot", str(pair.victim), str(tmp_path / "backup")]) == 4
    assert "block 12 is missing" in capsys.readouterr().err
