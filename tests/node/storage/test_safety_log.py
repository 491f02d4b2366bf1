"""Tests that the safety log survives crashes, or fails with a clear error."""

import os
from pathlib import Path

import pytest

from chandlery.node.chain.validators import MessageCode
from chandlery.node.consensus.safety import SafetyRecord
from chandlery.node.driver.ports import DiskFull, StorageFailed
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.storage import safety_log
from chandlery.node.storage.memory import MemorySafetyLog
from chandlery.node.storage.safety_log import (
    HEADER_BYTES,
    FileSafetyLog,
    SafetyLogCorrupt,
    SafetyLogOwner,
)
from tests.node.storage.samples import BINDING, prepared_record, record

PREPARE = record(5, 0, MessageCode.PREPARE, keccak256(b"block 5"))
COMMIT = prepared_record(5, 0)


def created(path: Path) -> Path:
    log = path / "safety.log"
    FileSafetyLog.create(log, BINDING)
    return log


def append(log: Path, *batches: list[SafetyRecord]) -> None:
    opened = FileSafetyLog(log, BINDING)
    for batch in batches:
        opened.append(batch)
    opened.close()


def reload(log: Path) -> FileSafetyLog:
    opened = FileSafetyLog(log, BINDING)
    opened.close()
    return opened


def test_empty_safety_log_allows_signing(tmp_path: Path) -> None:
    state = reload(created(tmp_path)).load()
    assert (state.records, state.signs_only_above_height, state.can_sign) == (
        (),
        0,
        True,
    )


def test_reopened_safety_log_restores_votes_and_the_prepared_certificate(
    tmp_path: Path,
) -> None:
    log = created(tmp_path)
    append(log, [PREPARE], [COMMIT])
    state = reload(log).load()
    assert state.records == (PREPARE, COMMIT)
    assert state.prepared_certificate == COMMIT.prepared
    assert state.height == 5


def test_load_returns_only_records_of_the_newest_height(tmp_path: Path) -> None:
    log = created(tmp_path)
    later = record(6, 0, MessageCode.PROPOSAL, keccak256(b"block 6"))
    append(log, [PREPARE, COMMIT], [later])
    assert reload(log).load().records == (later,)


def test_safety_log_state_in_memory_matches_its_file_after_appends(
    tmp_path: Path,
) -> None:
    opened = FileSafetyLog(created(tmp_path), BINDING)
    opened.append([PREPARE])
    opened.append([COMMIT])
    opened.forbid_signing(9)
    assert opened.load() == FileSafetyLog(tmp_path / "safety.log", BINDING).load()
    opened.close()


def test_minimum_signing_height_survives_restart_and_never_decreases(
    tmp_path: Path,
) -> None:
    log = created(tmp_path)
    opened = FileSafetyLog(log, BINDING)
    opened.forbid_signing(12)
    opened.forbid_signing(7)
    opened.append([PREPARE])
    opened.close()
    assert reload(log).load().signs_only_above_height == 12


def test_missing_safety_log_disables_signing_and_is_not_recreated(
    tmp_path: Path,
) -> None:
    path = tmp_path / "safety.log"
    opened = FileSafetyLog(path, BINDING)
    assert not opened.load().can_sign
    assert "missing" in opened.signing_refusal_reason
    assert not path.exists()
    with pytest.raises(StorageFailed, match="missing"):
        opened.append([PREPARE])


@pytest.mark.parametrize("field", ["store_id", "validator_address", "genesis_hash"])
def test_safety_log_of_another_node_does_not_allow_signing(
    tmp_path: Path, field: str
) -> None:
    log = created(tmp_path)
    append(log, [PREPARE])
    before = log.read_bytes()
    values = {name: getattr(BINDING, name) for name in SafetyLogOwner.__slots__}
    values[field] = bytes(len(values[field]))
    opened = FileSafetyLog(log, SafetyLogOwner(**values))
    assert not opened.load().can_sign
    assert "another node" in opened.signing_refusal_reason
    with pytest.raises(StorageFailed, match="another node"):
        opened.append([COMMIT])
    assert log.read_bytes() == before


def test_create_does_not_overwrite_an_existing_log(tmp_path: Path) -> None:
    log = created(tmp_path)
    with pytest.raises(StorageFailed, match="not replaced"):
        FileSafetyLog.create(log, BINDING)


def test_safety_log_drops_a_last_record_truncated_at_any_byte(tmp_path: Path) -> None:
    log = created(tmp_path)
    append(log, [PREPARE])
    before = log.stat().st_size
    append(log, [COMMIT])
    whole = log.read_bytes()
    for size in range(before, len(whole)):
        log.write_bytes(whole[:size])
        assert reload(log).load().records == (PREPARE,), size
        assert log.stat().st_size == before
        append(log, [COMMIT])
        assert log.read_bytes() == whole


def test_safety_log_drops_a_last_record_with_a_zero_filled_tail(tmp_path: Path) -> None:
    """The file has its new length, but the last bytes were never written and read as
    zeros.
    """
    log = created(tmp_path)
    append(log, [PREPARE])
    before = log.stat().st_size
    append(log, [COMMIT])
    whole = log.read_bytes()
    for size in range(before, len(whole) - 16):
        if before < size < before + 8:
            continue  # A disk writes the small frame header atomically.
        log.write_bytes(whole[:size].ljust(len(whole), b"\0"))
        assert reload(log).load().records == (PREPARE,), size


def test_safety_log_with_a_zero_filled_tail_keeps_its_complete_records(
    tmp_path: Path,
) -> None:
    """The zeros may start at any sector, including within a frame or checksum."""
    log = created(tmp_path)
    ends = [log.stat().st_size]
    digest = keccak256(b"block 8")
    records = [record(8, n, MessageCode.PREPARE, digest) for n in range(120)]
    for record_ in records:
        append(log, [record_])
        ends.append(log.stat().st_size)
    whole = log.read_bytes()
    in_frame, in_checksum = 0, 0
    for cut in range(512, len(whole), 512):
        log.write_bytes(whole[:cut].ljust(len(whole), b"\0"))
        complete = sum(end <= cut for end in ends) - 1
        assert reload(log).load().records == tuple(records[:complete]), cut
        in_frame += 0 < cut - ends[complete] < 8
        in_checksum += 0 < ends[complete + 1] - cut < 16
    assert in_frame
    assert in_checksum


def test_safety_log_keeps_the_complete_records_of_a_partly_written_batch(
    tmp_path: Path,
) -> None:
    log = created(tmp_path)
    append(log, [PREPARE, COMMIT])
    log.write_bytes(log.read_bytes()[:-1])
    assert reload(log).load().records == (PREPARE,)


def test_bit_flip_in_any_byte_of_the_safety_log_is_detected_as_corruption(
    tmp_path: Path,
) -> None:
    log = created(tmp_path)
    append(log, [PREPARE], [COMMIT])
    whole = log.read_bytes()
    for at in range(len(whole)):
        damaged = bytearray(whole)
        damaged[at] ^= 1 << (at % 8)
        log.write_bytes(damaged)
        with pytest.raises(SafetyLogCorrupt, match="damaged at byte") as caught:
            FileSafetyLog(log, BINDING)
        assert caught.value.exit_code == 3
        assert log.read_bytes() == damaged


def test_safety_log_missing_its_first_record_is_rejected_as_corrupt(
    tmp_path: Path,
) -> None:
    log = created(tmp_path)
    append(log, [PREPARE])
    first_end = log.stat().st_size
    append(log, [COMMIT])
    whole = log.read_bytes()
    log.write_bytes(whole[:HEADER_BYTES] + whole[first_end:])
    with pytest.raises(SafetyLogCorrupt):
        FileSafetyLog(log, BINDING)


@pytest.mark.parametrize("size", [0, 10, HEADER_BYTES - 1])
def test_safety_log_with_a_truncated_header_is_rejected_as_corrupt(
    tmp_path: Path, size: int
) -> None:
    log = created(tmp_path)
    log.write_bytes(log.read_bytes()[:size])
    with pytest.raises(SafetyLogCorrupt, match="header"):
        FileSafetyLog(log, BINDING)


def test_compaction_drops_records_of_old_heights(
    tmp_path: Path,
) -> None:
    log = created(tmp_path)
    opened = FileSafetyLog(log, BINDING, compact_bytes=2_000)
    opened.forbid_signing(3)
    sizes = []
    for height in range(4, 40):
        opened.append([record(height, 0, MessageCode.PREPARE, keccak256(b"b"))])
        opened.append([prepared_record(height, 0)])
        sizes.append(log.stat().st_size)
    opened.close()
    assert max(sizes) < 3_000
    state = reload(log).load()
    assert state.records[-1] == prepared_record(39, 0)
    assert len(state.records) == 2
    assert state.signs_only_above_height == 3


def test_compaction_keeps_all_records_of_the_current_height(
    tmp_path: Path,
) -> None:
    log = created(tmp_path)
    opened = FileSafetyLog(log, BINDING, compact_bytes=300)
    for round_ in range(9):
        opened.append([prepared_record(8, round_)])
    opened.close()
    state = reload(log).load()
    assert [r.round for r in state.records] == list(range(9))


def test_append_on_a_full_disk_leaves_the_safety_log_unchanged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = created(tmp_path)
    opened = FileSafetyLog(log, BINDING)
    opened.append([PREPARE])
    before = log.read_bytes()
    real = os.pwrite

    def half(file: int, data: bytes, at: int) -> int:
        if at > len(before):
            raise OSError(28, "No space left on device")
        return real(file, bytes(data)[:50], at)

    with monkeypatch.context() as patched:
        patched.setattr(safety_log.os, "pwrite", half)
        with pytest.raises(DiskFull, match="no room"):
            opened.append([COMMIT])
    assert log.read_bytes() == before
    assert opened.load().records == (PREPARE,)
    opened.append([COMMIT])
    opened.close()
    assert reload(log).load().records == (PREPARE, COMMIT)


def test_failed_fsync_is_fatal_and_not_treated_as_disk_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a failed fsync, the disk's contents are unknown, whatever the
    error code.
    """
    opened = FileSafetyLog(created(tmp_path), BINDING)

    def fail(_: int) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(safety_log.os, "fdatasync", fail)
    with pytest.raises(StorageFailed) as caught:
        opened.append([PREPARE])
    assert not isinstance(caught.value, DiskFull)
    assert opened.load().records == ()
    monkeypatch.undo()
    with pytest.raises(StorageFailed, match="failed before"):
        opened.append([PREPARE])


def test_in_memory_safety_log_survives_simulated_restart() -> None:
    log = MemorySafetyLog(BINDING)
    log.append([PREPARE, COMMIT])
    log.forbid_signing(4)
    again = MemorySafetyLog(BINDING, log.log_bytes)
    assert again.load() == log.load()
    assert again.load().records == (PREPARE, COMMIT)
    stranger = SafetyLogOwner(
        bytes(16), BINDING.validator_address, BINDING.genesis_hash
    )
    assert not MemorySafetyLog(stranger, log.log_bytes).load().can_sign


def test_clearing_the_prepared_block_keeps_the_records_of_signed_votes(
    tmp_path: Path,
) -> None:
    log = created(tmp_path)
    append(log, [PREPARE], [COMMIT])
    opened = FileSafetyLog(log, BINDING)
    opened.clear_prepared_block(5)
    opened.close()
    state = reload(log).load()
    assert state.prepared_certificate is None
    signed = [(r.round, r.code, r.digest) for r in state.records]
    assert signed[:2] == [(r.round, r.code, r.digest) for r in (PREPARE, COMMIT)]
    assert signed[2] == (1, MessageCode.ROUND_CHANGE, None)


def test_clearing_the_prepared_block_of_another_height_changes_nothing(
    tmp_path: Path,
) -> None:
    log = created(tmp_path)
    append(log, [PREPARE], [COMMIT])
    opened = FileSafetyLog(log, BINDING)
    opened.clear_prepared_block(6)
    opened.close()
    assert reload(log).load().prepared_certificate == COMMIT.prepared
