"""Reads a trial's samples back, and keeps long histories compactly in memory.

    raw = read_trial(folder)  # raw.records: a Sequence[OperationRecord]
    served = filter_records(raw.records, lambda record: record.outcome == "ok")

A day at 100 sessions/s has 22 million operations, which take a kilobyte each as
objects. Histories longer than RECORDS_KEPT_AS_OBJECTS_MAX are therefore stored in
columns, at 112 bytes per record, and a selection from them holds only row indexes.
"""

from array import array
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import Any, overload

from chandlery.bench.results.folder import (
    AUDIT_FILE,
    BLOCK_OBSERVATIONS_FILE,
    COMPONENT_SAMPLES_FILE,
    EVENTS_FILE,
    GENERATOR_LAG_FILE,
    HISTORY_FILE,
    MANUAL_ACTIONS_FILE,
    TRIAL_FILE,
    TRIAL_START_FILE,
    convert_json_or_raise,
)
from chandlery.bench.results.records import TrialMetadata
from chandlery.bench.results.samples import (
    NS_PER_S,
    AuditSnapshot,
    OperationRecord,
    RequestAttempt,
    WriteRecord,
    iterate_records,
    read_json_lines,
)
from chandlery.bench.results.upgrade import AUDIT, read_trial_record

RECORDS_KEPT_AS_OBJECTS_MAX = 200_000
NONE_SENTINEL = -1  # stands for None in a column of times or order numbers
# Placeholder in the integer column of order ids. The real id is not an integer, and is
# stored separately.
OVERFLOW_SENTINEL = -2
IDEMPOTENCY_KEY_BYTES = 32
INTEGER_FIELDS = (
    "session",
    "customer",
    "intended_ns",
    "sent_ns",
    "accepted_ns",
    "final_ns",
)
INTERNED_FIELDS = ("step", "operation", "visit", "outcome", "quantity", "amount")


def read_history(path: Path) -> Sequence[OperationRecord]:
    """Read the operation records of a history.jsonl file. More than
    RECORDS_KEPT_AS_OBJECTS_MAX records are stored in columns, to save memory.
    """
    records = iterate_records(path)
    buffer = list[OperationRecord]()
    for record in records:
        buffer.append(record)
        if len(buffer) > RECORDS_KEPT_AS_OBJECTS_MAX:
            return History.from_records(chain(buffer, records))
    return buffer


def filter_records(
    records: Sequence[OperationRecord], keep: Callable[[OperationRecord], bool]
) -> Sequence[OperationRecord]:
    """Return the records for which `keep` is true. If `records` is a `History`, the
    result shares its storage instead of copying it.
    """
    if isinstance(records, History):
        return records.where(keep)
    return [record for record in records if keep(record)]


class _InternTable:
    """Maps each distinct value to a small integer, so that the value is stored once."""

    def __init__(self) -> None:
        self.values: list[Any] = []
        self._code_by_value: dict[Hashable, int] = {}

    def __call__(self, value: Hashable) -> int:
        code = self._code_by_value.get(value)
        if code is None:
            code = self._code_by_value[value] = len(self.values)
            self.values.append(value)
        return code


class _RecordColumns:
    """Records stored as one array per field. Values that do not fit their array are
    kept in dictionaries, by row.
    """

    def __init__(self) -> None:
        self.integer_columns = {name: array("q") for name in INTEGER_FIELDS}
        self.orders = array("q")
        self.packed_idempotency_keys = bytearray()
        self.interned_columns = {name: array("I") for name in INTERNED_FIELDS}
        self.intern_tables = {name: _InternTable() for name in INTERNED_FIELDS}
        self.overflow_order_ids: dict[int, str] = {}
        self.overflow_idempotency_keys: dict[int, str] = {}
        self.attempts_by_row: dict[int, tuple[RequestAttempt, ...]] = {}
        """The attempts of operations that had retries or errors, by row."""
        self.writes_by_row: dict[int, tuple[WriteRecord, ...]] = {}

    def __len__(self) -> int:
        return len(self.orders)

    def append(self, record: OperationRecord) -> None:
        """Append a record as a new row."""
        row_index = len(self)
        order = _encode_order_id(record.order)
        packed_key = _pack_idempotency_key(record.reference)
        if order == OVERFLOW_SENTINEL:
            self.overflow_order_ids[row_index] = str(record.order)
        if packed_key is None:
            self.overflow_idempotency_keys[row_index] = record.reference
        sole_attempt = RequestAttempt(
            record.sent_ns, record.final_ns, record.outcome, None
        )
        if record.attempts != (sole_attempt,):
            self.attempts_by_row[row_index] = record.attempts
        if record.writes:
            self.writes_by_row[row_index] = record.writes
        for name, column in self.integer_columns.items():
            number = getattr(record, name)
            column.append(NONE_SENTINEL if number is None else number)
        for name, column in self.interned_columns.items():
            column.append(self.intern_tables[name](getattr(record, name)))
        self.orders.append(order)
        self.packed_idempotency_keys += packed_key or bytes(IDEMPOTENCY_KEY_BYTES)

    def order_id_at(self, place: int) -> str | None:
        """Return the original order id of a row."""
        order = self.orders[place]
        if order == OVERFLOW_SENTINEL:
            return self.overflow_order_ids[place]
        return None if order == NONE_SENTINEL else str(order)

    def idempotency_key_at(self, place: int) -> str:
        """Return the order reference (idempotency key) of the row at index `place`."""
        if place in self.overflow_idempotency_keys:
            return self.overflow_idempotency_keys[place]
        start = place * IDEMPOTENCY_KEY_BYTES
        return self.packed_idempotency_keys[start : start + IDEMPOTENCY_KEY_BYTES].hex()


def _make_integer_column_property(name: str) -> property:
    return property(lambda row: row.columns.integer_columns[name][row.place])


def _make_interned_column_property(name: str) -> property:
    def get_value(row: Any) -> Any:
        columns = row.columns
        return columns.intern_tables[name].values[
            columns.interned_columns[name][row.place]
        ]

    return property(get_value)


def _read_acceptance_time_ns(row: Any) -> int | None:
    accepted_ns: int = row.columns.integer_columns["accepted_ns"][row.place]
    return None if accepted_ns == NONE_SENTINEL else accepted_ns


def _read_request_attempts(row: Any) -> tuple[RequestAttempt, ...]:
    attempts: tuple[RequestAttempt, ...] | None = row.columns.attempts_by_row.get(
        row.place
    )
    if attempts is not None:
        return attempts
    return (RequestAttempt(row.sent_ns, row.final_ns, row.outcome, None),)


def _init_column_backed_record(
    row: Any, columns: _RecordColumns, row_index: int
) -> None:
    object.__setattr__(row, "columns", columns)
    object.__setattr__(row, "place", row_index)


# An `OperationRecord` subclass that reads its fields from one row of the columns.
# Fields are decoded on access, because most are never read.
_ColumnBackedRecord: Callable[[_RecordColumns, int], OperationRecord] = type(
    "_ColumnBackedRecord",
    (OperationRecord,),
    {
        "__slots__": ("columns", "place"),
        "__init__": _init_column_backed_record,
        **{name: _make_integer_column_property(name) for name in INTEGER_FIELDS},
        **{name: _make_interned_column_property(name) for name in INTERNED_FIELDS},
        "accepted_ns": property(_read_acceptance_time_ns),
        "attempts": property(_read_request_attempts),
        "writes": property(lambda row: row.columns.writes_by_row.get(row.place, ())),
        "order": property(lambda row: row.columns.order_id_at(row.place)),
        "reference": property(lambda row: row.columns.idempotency_key_at(row.place)),
    },
)


class History(Sequence[OperationRecord]):
    """A sequence of operation records, stored in columns to save memory."""

    def __init__(self, columns: _RecordColumns, row_indices: Sequence[int]) -> None:
        self._columns = columns
        self._row_indices = row_indices

    @classmethod
    def from_records(cls, records: Iterator[OperationRecord]) -> History:
        """Store the records in columns, in their given order."""
        columns = _RecordColumns()
        for record in records:
            columns.append(record)
        return cls(columns, range(len(columns)))

    def where(self, keep: Callable[[OperationRecord], bool]) -> History:
        """Return a view of the records that satisfy `keep`."""
        columns = self._columns
        indices = (
            index
            for index in self._row_indices
            if keep(_ColumnBackedRecord(columns, index))
        )
        return History(columns, array("I", indices))

    def __len__(self) -> int:
        return len(self._row_indices)

    def __iter__(self) -> Iterator[OperationRecord]:
        columns = self._columns
        return (_ColumnBackedRecord(columns, index) for index in self._row_indices)

    @overload
    def __getitem__(self, at: int) -> OperationRecord: ...

    @overload
    def __getitem__(self, at: slice) -> History: ...

    def __getitem__(self, at: int | slice) -> OperationRecord | History:
        if isinstance(at, slice):
            return History(self._columns, self._row_indices[at])
        return _ColumnBackedRecord(self._columns, self._row_indices[at])


def _encode_order_id(order: str | None) -> int:
    if order is None:
        return NONE_SENTINEL
    fits_int64 = order.isascii() and order.isdecimal() and len(order) < 19
    return int(order) if fits_int64 and str(int(order)) == order else OVERFLOW_SENTINEL


def _pack_idempotency_key(reference: str) -> bytes | None:
    """Convert an order reference from hex to 32 bytes. Return None if converting back
    would not give exactly the same string.
    """
    try:
        packed = bytes.fromhex(reference)
    except ValueError:
        return None
    is_lossless = len(packed) == IDEMPOTENCY_KEY_BYTES and packed.hex() == reference
    return packed if is_lossless else None


@dataclass(frozen=True, slots=True)
class RawTrial:
    """All samples of one trial, as they were written."""

    records: Sequence[OperationRecord]
    generator_lag_samples: list[dict[str, Any]]
    component_samples: list[dict[str, Any]]
    events: list[dict[str, Any]]
    client_observations: list[dict[str, Any]]
    audit: AuditSnapshot | None
    metadata: dict[str, Any]
    manual_action_count: int = 0
    """Number of times that a user manually injected or undid a fault in the trial."""

    @property
    def typed_metadata(self) -> TrialMetadata:
        """`metadata` as a typed record."""
        return TrialMetadata.from_json(self.metadata)

    def list_reasons_for_event(self, event: str) -> list[str]:
        """Return the reason of each event with this name."""
        return [line["reason"] for line in self.events if line["event"] == event]


def read_trial(folder: Path) -> RawTrial:
    """Read one trial's samples. Raises BenchError if a file is missing or invalid."""
    records = read_history(folder / HISTORY_FILE)
    lag = read_json_lines(folder / GENERATOR_LAG_FILE)
    is_interrupted = (
        not (folder / TRIAL_FILE).exists() and (folder / TRIAL_START_FILE).exists()
    )
    return RawTrial(
        records=records,
        generator_lag_samples=lag,
        component_samples=read_json_lines(folder / COMPONENT_SAMPLES_FILE),
        events=read_json_lines(folder / EVENTS_FILE),
        client_observations=read_json_lines(folder / BLOCK_OBSERVATIONS_FILE),
        audit=read_audit(folder / AUDIT_FILE),
        metadata=_interrupted_trial_metadata(folder, records, lag)
        if is_interrupted
        else read_trial_record(folder / TRIAL_FILE),
        manual_action_count=len(read_json_lines(folder / MANUAL_ACTIONS_FILE)),
    )


def _interrupted_trial_metadata(
    folder: Path, records: Sequence[OperationRecord], lag: list[dict[str, Any]]
) -> dict[str, Any]:
    """Reconstruct the metadata of an interrupted trial, which has no trial.json.
    `interrupted_s` is set to the time of the trial's last record.
    """
    end_s = max((record.final_ns / NS_PER_S for record in records), default=0.0)
    load = {
        "sessions": len({record.session for record in records}),
        "dropped": 0,
        "cpu_s": sum(line["generator_cpu_ms"] for line in lag) / 1000,
        "wall_s": end_s,
    }
    reason = "the run was interrupted before the audit"
    return {
        **read_trial_record(folder / TRIAL_START_FILE),
        "load": load,
        "audit_error": reason,
        "interrupted_s": end_s,
    }


def read_audit(path: Path) -> AuditSnapshot | None:
    """Read the target's final orders, money and stock from a file; None if it is
    absent.
    """
    if not path.exists():
        return None
    return convert_json_or_raise(
        AUDIT.read(path), AuditSnapshot, f"{path} is not an audit"
    )
