"""Tests that the pool's journal stays small and restores accepted transactions after a
clean shutdown or a crash.
"""

import logging
from pathlib import Path

import pytest

from chandlery.node.chain.validators import Secp256k1Verifier, SigningDomain
from chandlery.node.damage import DamageLog
from chandlery.node.gossip.records import RecordKind, sign_record
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.primitives.types import ZERO_HASH, Hash32
from chandlery.node.storage.journals import (
    COMPACTION_THRESHOLD_BYTES,
    KNOWN_NODES_FILE,
    KnownNodesFile,
    TxPoolJournalFile,
)

RAWS = [bytes([n]) * (100 + n) for n in range(1, 6)]


def named(*raws: bytes) -> dict[Hash32, bytes]:
    return {keccak256(raw): raw for raw in raws}


def written(path: Path, *raws: bytes) -> TxPoolJournalFile:
    journal = TxPoolJournalFile(path)
    journal.add(named(*raws))
    journal.write()
    return journal


def test_transaction_added_to_the_pool_journal_reaches_disk_only_when_flushed(
    tmp_path: Path,
) -> None:
    path = tmp_path / "journal"
    journal = written(path, RAWS[0])
    journal.add(named(RAWS[1]))
    assert journal.has_unwritten_changes
    assert TxPoolJournalFile(path).load() == [RAWS[0]]
    journal.write()
    assert TxPoolJournalFile(path).load() == [RAWS[0], RAWS[1]]
    journal.close()


def test_journal_loads_transactions_in_accepted_order(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    journal = written(path, *RAWS[:3])
    journal.add(named(RAWS[3]))
    assert journal.has_unwritten_changes
    journal.write()  # Omitting `close` simulates a killed process.
    assert not journal.has_unwritten_changes
    assert TxPoolJournalFile(path).load() == RAWS[:4]


def test_transactions_removed_from_the_pool_journal_are_not_reloaded(
    tmp_path: Path,
) -> None:
    path = tmp_path / "journal"
    journal = written(path, *RAWS)
    journal.remove([keccak256(RAWS[1]), keccak256(b"of another node's clients")])
    journal.close()
    assert TxPoolJournalFile(path).load() == [RAWS[0], *RAWS[2:]]


def test_torn_journal_tail_loses_only_the_last_record(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    written(path, *RAWS[:2])
    two = path.read_bytes()
    written(path, *RAWS[:3])
    three = path.read_bytes()
    for length in range(len(two), len(three)):
        path.write_bytes(three[:length])
        assert TxPoolJournalFile(path).load() == RAWS[:2], length


def test_records_appended_after_a_torn_tail_are_loaded(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    written(path, *RAWS[:2])
    path.write_bytes(path.read_bytes()[:-1])
    again = TxPoolJournalFile(path)
    assert again.load() == RAWS[:1]
    again.add(named(RAWS[4]))
    again.write()
    assert TxPoolJournalFile(path).load() == [RAWS[0], RAWS[4]]


def test_corrupted_journal_record_is_not_loaded(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    written(path, RAWS[0])
    damaged = bytearray(path.read_bytes())
    damaged[40] ^= 1
    path.write_bytes(damaged)
    assert TxPoolJournalFile(path).load() == []


def test_journal_is_compacted_as_transactions_are_removed(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    journal = written(path, RAWS[0])
    for number in range(60):
        raw = number.to_bytes(2, "big") * 50_000
        journal.add(named(raw))
        journal.write()
        journal.remove([keccak256(raw)])
        assert path.stat().st_size < COMPACTION_THRESHOLD_BYTES + 300_000
    journal.close()
    assert TxPoolJournalFile(path).load() == [RAWS[0]]


def test_failed_journal_write_is_logged_and_retried(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    path = tmp_path / "folder" / "journal"
    with caplog.at_level(logging.ERROR):
        journal = written(path, RAWS[0])  # The directory does not exist.
    assert "may not survive a restart" in caplog.text
    path.parent.mkdir()
    journal.add(named(RAWS[1]))
    journal.write()
    assert TxPoolJournalFile(path).load() == RAWS[:2]


DOMAIN = SigningDomain(7_001, ZERO_HASH)
VERIFIER = Secp256k1Verifier()
RECORDS = [
    sign_record(
        PrivateKey(bytes([n]) * 32),
        DOMAIN,
        RecordKind.PEER_ENDPOINTS,
        n,
        f"10.0.0.{n}:1",
    )
    for n in range(1, 4)
]


def test_known_node_records_round_trip_through_file(tmp_path: Path) -> None:
    kept = KnownNodesFile(tmp_path)
    assert kept.load(DOMAIN, VERIFIER) == []
    kept.save(RECORDS)
    assert kept.load(DOMAIN, VERIFIER) == RECORDS
    kept.save(RECORDS[1:])
    assert KnownNodesFile(tmp_path).load(DOMAIN, VERIFIER) == RECORDS[1:]


def test_saved_peer_records_are_skipped_if_corrupt_or_from_another_chain(
    tmp_path: Path,
) -> None:
    KnownNodesFile(tmp_path).save(RECORDS)
    path = tmp_path / KNOWN_NODES_FILE
    first, second, third = path.read_text().splitlines()
    changed = second.replace("30", "31", 1)
    path.write_text("\n".join([first[:40], changed, "zz", "", third]))
    assert KnownNodesFile(tmp_path).load(DOMAIN, VERIFIER) == RECORDS[2:]
    other = SigningDomain(7_002, ZERO_HASH)
    assert KnownNodesFile(tmp_path).load(other, VERIFIER) == []
    path.write_bytes(b"\xff\xfe")
    assert KnownNodesFile(tmp_path).load(DOMAIN, VERIFIER) == []


def test_damaged_record_loses_only_its_own_transaction(tmp_path: Path) -> None:
    path, damage = tmp_path / "pool.journal", DamageLog()
    raws = [b"first", b"second", b"third"]
    journal = TxPoolJournalFile(path)
    journal.add({keccak256(raw): raw for raw in raws})
    journal.close()
    path.write_bytes(path.read_bytes().replace(b"second", b"secont"))
    for _ in range(2):
        journal = TxPoolJournalFile(path, damage)
        assert journal.load() == [b"first", b"third"]
        journal.close()
    assert damage.counters()["repairs"] == {"pool journal": 1}
