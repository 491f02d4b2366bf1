"""Tests that the pool's journal stays small and restores accepted transactions after a
clean shutdown or a crash.
"""

import logging
from pathlib import Path

import pytest

from chandlery.node.app.journals import (
    MAX_OBSOLETE_BYTES,
    NODES_FILE,
    FilePoolJournal,
    KnownNodes,
)
from chandlery.node.chain.validators import Secp256k1Verifier, SigningDomain
from chandlery.node.gossip.records import RecordKind, sign_record
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.primitives.types import ZERO_HASH, Hash32

RAWS = [bytes([n]) * (100 + n) for n in range(1, 6)]


def named(*raws: bytes) -> dict[Hash32, bytes]:
    return {keccak256(raw): raw for raw in raws}


def written(path: Path, *raws: bytes) -> FilePoolJournal:
    journal = FilePoolJournal(path)
    journal.add(named(*raws))
    journal.write()
    return journal


def test_only_write_touches_the_disk(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    journal = written(path, RAWS[0])
    journal.add(named(RAWS[1]))
    assert journal.is_behind
    assert FilePoolJournal(path).load() == [RAWS[0]]
    journal.write()
    assert FilePoolJournal(path).load() == [RAWS[0], RAWS[1]]
    journal.close()


def test_what_was_accepted_is_loaded_in_its_order(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    journal = written(path, *RAWS[:3])
    journal.add(named(RAWS[3]))
    assert journal.is_behind
    journal.write()  # Omitting `close` simulates a killed process.
    assert not journal.is_behind
    assert FilePoolJournal(path).load() == RAWS[:4]


def test_what_left_the_pool_does_not_come_back(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    journal = written(path, *RAWS)
    journal.forget([keccak256(RAWS[1]), keccak256(b"of another node's clients")])
    journal.close()
    assert FilePoolJournal(path).load() == [RAWS[0], *RAWS[2:]]


def test_a_tail_torn_at_any_byte_costs_only_the_last_record(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    written(path, *RAWS[:2])
    two = path.read_bytes()
    written(path, *RAWS[:3])
    three = path.read_bytes()
    for length in range(len(two), len(three)):
        path.write_bytes(three[:length])
        assert FilePoolJournal(path).load() == RAWS[:2], length


def test_after_a_torn_tail_new_records_are_read(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    written(path, *RAWS[:2])
    path.write_bytes(path.read_bytes()[:-1])
    again = FilePoolJournal(path)
    assert again.load() == RAWS[:1]
    again.add(named(RAWS[4]))
    again.write()
    assert FilePoolJournal(path).load() == [RAWS[0], RAWS[4]]


def test_a_changed_byte_is_noticed(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    written(path, RAWS[0])
    damaged = bytearray(path.read_bytes())
    damaged[40] ^= 1
    path.write_bytes(damaged)
    assert FilePoolJournal(path).load() == []


def test_the_file_does_not_grow_with_what_has_left(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    journal = written(path, RAWS[0])
    for number in range(60):
        raw = number.to_bytes(2, "big") * 50_000
        journal.add(named(raw))
        journal.write()
        journal.forget([keccak256(raw)])
        assert path.stat().st_size < MAX_OBSOLETE_BYTES + 300_000
    journal.close()
    assert FilePoolJournal(path).load() == [RAWS[0]]


def test_a_disk_that_fails_is_logged_and_made_good(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path = tmp_path / "folder" / "journal"
    with caplog.at_level(logging.ERROR):
        journal = written(path, RAWS[0])  # The directory does not exist.
    assert "may not survive a restart" in caplog.text
    path.parent.mkdir()
    journal.add(named(RAWS[1]))
    journal.write()
    assert FilePoolJournal(path).load() == RAWS[:2]


DOMAIN = SigningDomain(7_001, ZERO_HASH)
VERIFIER = Secp256k1Verifier()
RECORDS = [
    sign_record(
        PrivateKey(bytes([n]) * 32), DOMAIN, RecordKind.PEERS, n, f"10.0.0.{n}:1"
    )
    for n in range(1, 4)
]


def test_records_come_back_from_the_file(tmp_path: Path) -> None:
    kept = KnownNodes(tmp_path)
    assert kept.load(DOMAIN, VERIFIER) == []
    kept.save(RECORDS)
    assert kept.load(DOMAIN, VERIFIER) == RECORDS
    kept.save(RECORDS[1:])
    assert KnownNodes(tmp_path).load(DOMAIN, VERIFIER) == RECORDS[1:]


def test_damaged_and_foreign_lines_are_left_out(tmp_path: Path) -> None:
    KnownNodes(tmp_path).save(RECORDS)
    path = tmp_path / NODES_FILE
    first, second, third = path.read_text().splitlines()
    changed = second.replace("30", "31", 1)
    path.write_text("\n".join([first[:40], changed, "zz", "", third]))
    assert KnownNodes(tmp_path).load(DOMAIN, VERIFIER) == RECORDS[2:]
    other = SigningDomain(7_002, ZERO_HASH)
    assert KnownNodes(tmp_path).load(other, VERIFIER) == []
    path.write_bytes(b"\xff\xfe")
    assert KnownNodes(tmp_path).load(DOMAIN, VERIFIER) == []
