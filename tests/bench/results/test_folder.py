"""Tests that a run's folder is written atomically and reads back unchanged."""

import dataclasses
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from chandlery.bench.errors import BenchError, StorageError
from chandlery.bench.results import samples
from chandlery.bench.results.folder import RunFolder, read_json, write_json
from chandlery.bench.results.history import History, filter_records, read_history
from chandlery.bench.results.machine import (
    collect_machine_info,
    measure_fsync_latency,
    package_versions,
)
from chandlery.bench.results.samples import (
    LineWriter,
    OperationRecord,
    RequestAttempt,
    encode_record,
    read_json_lines,
)


def test_latest_symlink_points_to_the_newest_run_folder(tmp_path: Path) -> None:
    first = RunFolder.create(tmp_path, "quick")
    second = RunFolder.create(tmp_path, "quick")
    assert first.path != second.path
    assert (tmp_path / "latest").resolve() == second.path.resolve()
    assert not (tmp_path / "latest").readlink().is_absolute()


def test_failure_to_create_the_run_folder_suggests_another_output_folder(
    tmp_path: Path,
) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(BenchError, match="name another folder with --out") as caught:
        RunFolder.create(tmp_path / "file", "quick")
    assert caught.value.exit_code == 4


def test_trial_listing_ignores_folders_with_a_copy_or_backup_suffix(
    tmp_path: Path,
) -> None:
    run = RunFolder.create(tmp_path, "quick")
    for name in ("trial-2", "trial-10", "trial-2 (copy)", "trial-2.bak", "trial-"):
        (run.target_folder("single") / name).mkdir()
    assert [number for number, _ in run.numbered_folders("single", "trial")] == [2, 10]


def test_json_file_is_written_atomically(tmp_path: Path) -> None:
    path = tmp_path / "a.json"
    write_json(path, {"b": 1, "a": [2]})
    assert read_json(path) == {"b": 1, "a": [2]}
    with pytest.raises(TypeError):
        write_json(path, {"no": object()})
    assert read_json(path) == {"b": 1, "a": [2]}
    path.write_text("{")
    with pytest.raises(BenchError, match="not valid JSON"):
        read_json(path)
    with pytest.raises(BenchError, match="incomplete"):
        read_json(tmp_path / "absent.json")


def test_machine_metadata_describes_hardware_without_identifying_the_user(
    tmp_path: Path,
) -> None:
    facts = collect_machine_info(tmp_path)
    assert facts["cores"] >= 1
    assert facts["memory_bytes"] > 10**8
    assert set(facts) == {
        "cpu",
        "cores",
        "cores_by_kind",
        "quota_cores",
        "filesystem",
        "memory_bytes",
        "kernel",
        "machine",
        "python",
        "disk_free_bytes",
        "load_average_1min",
        "fsync_ms",
    }
    assert str(tmp_path) not in repr(facts)
    assert "aiohttp" in package_versions()


def test_fsync_probe_measures_latency_and_leaves_no_file(tmp_path: Path) -> None:
    probe = measure_fsync_latency(tmp_path)
    assert 0 < probe["median"] <= probe["worst"]
    assert list(tmp_path.iterdir()) == []


RECORD = OperationRecord(
    session=3,
    step=1,
    customer=9,
    operation="place_order",
    reference="ab" * 32,
    quantity=2,
    intended_ns=10,
    sent_ns=12,
    accepted_ns=20,
    final_ns=90,
    outcome="ok",
    order="17",
    amount=2**127,
    attempts=(RequestAttempt(12, 90, "ok", None),),
)


def write(path: Path, count: int) -> list[OperationRecord]:
    records = [dataclasses.replace(RECORD, session=n) for n in range(count)]
    writer = LineWriter(path)
    for record in records:
        writer.write_operation(record)
    writer.close()
    return records


def test_request_records_round_trip_through_a_jsonl_file(tmp_path: Path) -> None:
    path = tmp_path / "history.jsonl"
    assert write(path, 5) == read_history(path)
    assert (RECORD.latency_ns, RECORD.service_time_ns, RECORD.send_lag_ns) == (
        80,
        78,
        2,
    )


def test_truncated_last_line_of_a_request_history_file_is_skipped(
    tmp_path: Path,
) -> None:
    path = tmp_path / "history.jsonl"
    records = write(path, 3)
    whole = path.read_bytes()
    for cut in range(1, len(whole.splitlines(keepends=True)[-1])):
        path.write_bytes(whole[:-cut])
        assert read_history(path) == records[:2]


def test_corrupt_line_in_a_request_history_file_raises_with_its_line_number(
    tmp_path: Path,
) -> None:
    path = tmp_path / "history.jsonl"
    write(path, 3)
    lines = path.read_bytes().splitlines(keepends=True)
    path.write_bytes(lines[0] + b"{}\n" + lines[2])
    with pytest.raises(BenchError, match=r"history.jsonl, line 2 is not a sample"):
        read_history(path)


def test_large_history_file_is_gzipped_and_reads_back_unchanged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(samples, "COMPRESS_ABOVE_BYTES", 1000)
    path = tmp_path / "history.jsonl"
    records = write(path, 20)
    assert not path.exists()
    assert path.with_name("history.jsonl.gz").exists()
    assert read_history(path) == records


def test_missing_sample_file_reads_as_empty(tmp_path: Path) -> None:
    assert read_json_lines(tmp_path / "absent.jsonl") == []


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="no /dev/full here")
def test_full_disk_error_names_the_file() -> None:
    writer = LineWriter(Path("/dev/full"))
    writer.write_operation(RECORD)
    with pytest.raises(StorageError, match="/dev/full: No space left on device"):
        writer.flush()
    with pytest.raises(StorageError, match="/dev/full"):
        writer.close()


# Records round-trip through the columnar storage.

MOMENTS = st.integers(min_value=0, max_value=2**62)
OUTCOMES = st.sampled_from(["ok", "failed", "unknown"])
ERRORS = st.none() | st.text(max_size=5)
RECORDS = st.builds(
    OperationRecord,
    session=st.integers(0, 2**40),
    step=st.integers(0, 9),
    customer=st.integers(0, 10**6),
    operation=st.sampled_from(["browse", "place_order"]),
    reference=st.binary(min_size=32, max_size=32).map(bytes.hex)
    | st.sampled_from(["", "ab", "AB" * 32, "no hex"]),
    quantity=st.integers(1, 9),
    intended_ns=MOMENTS,
    sent_ns=MOMENTS,
    accepted_ns=st.none() | MOMENTS,
    final_ns=MOMENTS,
    outcome=OUTCOMES,
    order=st.none()
    | st.integers(0, 2**70).map(str)
    | st.sampled_from(["", "007", "12-again", "-1", "٣"]),
    amount=st.none() | st.integers(0, 2**90),
    attempts=st.lists(
        st.builds(RequestAttempt, MOMENTS, MOMENTS, OUTCOMES, ERRORS), max_size=3
    ).map(tuple),
    visit=st.sampled_from(["", "buyer"]),
)


@settings(max_examples=30, deadline=None)
@given(st.lists(RECORDS, max_size=6))
@pytest.mark.slow
def test_columnar_history_returns_every_record_unchanged(
    records: list[OperationRecord],
) -> None:
    history = History.from_records(iter(records))
    assert [*map(encode_record, history)] == [*map(encode_record, records)]
    assert [r.latency_ns for r in history] == [r.latency_ns for r in records]
    assert [r.is_interrupted for r in history] == [r.is_interrupted for r in records]


def record(number: int) -> OperationRecord:
    at_ns, outcome = number * 1000, "ok" if number % 3 else "failed"
    attempts = (RequestAttempt(at_ns, at_ns + 5, outcome, None),)
    text = f"{number:064x}"
    moments = (at_ns, at_ns, None, at_ns + 5)
    return OperationRecord(
        number, 0, 7, "browse", text, 1, *moments, outcome, None, 3, attempts
    )


def test_filtering_columnar_history_matches_filtering_a_list(
    tmp_path: Path, monkeypatch
) -> None:  # type: ignore[no-untyped-def]
    writer = LineWriter(tmp_path / "history.jsonl")
    for number in range(50):
        writer.write_operation(record(number))
    writer.close()
    few = read_history(tmp_path / "history.jsonl")
    monkeypatch.setattr(
        "chandlery.bench.results.history.RECORDS_KEPT_AS_OBJECTS_MAX", 10
    )
    many = read_history(tmp_path / "history.jsonl")
    assert (type(few), type(many)) == (list, History)
    for records in (few, many):
        served = filter_records(records, lambda r: r.outcome == "ok")
        late = filter_records(served, lambda r: r.intended_ns > 40_000)
        assert [r.session for r in late] == [41, 43, 44, 46, 47, 49]
        assert [r.session for r in late[1:3]] == [43, 44]
        assert len(records) == 50


@pytest.mark.parametrize("line", [b'{"half', b"\xff", b"7"])
def test_corrupt_json_line_raises_an_error_that_names_file_and_line(
    tmp_path: Path, line: bytes
) -> None:
    path = tmp_path / "events.jsonl"
    path.write_bytes(b"{}\n" + line + b"\n")
    with pytest.raises(BenchError, match=r"events\.jsonl, line 2"):
        read_json_lines(path)
