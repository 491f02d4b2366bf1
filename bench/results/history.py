"""Reads a trial's samples back, and keeps long histories compactly in memory.

    raw = read_trial(folder)  # raw.records: a Sequence[Record]
    served = filter_records(raw.records, lambda record: record.outcome == "ok")

A day at 100 sessions/s has 22 million operations, which take a kilobyte each as
objects. Histories longer than RECORD_OBJECTS_MAX are therefore stored in columns, at
112 bytes per record, and a selection from them holds only row indexes.
"""

from array import array
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import Any, overload

from chandlery.bench.results.folder import (
    AUDIT_FILE,
    COMPONENTS_FILE,
    EVENTS_FILE,
    HISTORY_FILE,
    LAG_FILE,
    MANUAL_ACTIONS_FILE,
    OBSERVATIONS_FILE,
    TRIAL_FILE,
    TRIAL_START_FILE,
    read_json,
    read_typed_json,
)
from chandlery.bench.results.records import TrialRecord
from chandlery.bench.results.samples import (
    NS_PER_S,
    Attempt,
    Audit,
    Record,
    iterate_records,
    read_lines,
)

RECORD_OBJECTS_MAX = 200_000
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


def read_history(path: Path) -> Sequence[Record]:
    """Read the operation records of a history.jsonl file. More than RECORD_OBJECTS_MAX
    records are stored in columns, to save memory.
    """
    records, first = iterate_records(path), list[Record]()
    for record in records:
        first.append(record)
        if len(first) > RECORD_OBJECTS_MAX:
            return History.from_records(chain(first, records))
    return first


def filter_records(
    records: Sequence[Record], keep: Callable[[Record], bool]
) -> Sequence[Record]:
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
        self.attempts_by_row: dict[int, tuple[Attempt, ...]] = {}
        """The attempts of operations that had retries or errors, by row."""

    def __len__(self) -> int:
        return len(self.orders)

    def append(self, record: Record) -> None:
        """Append a record as a new row."""
        row_index = len(self)
        order, reference = (
            _encode_order_id(record.order),
            _pack_idempotency_key(record.reference),
        )
        if order == OVERFLOW_SENTINEL:
            self.overflow_order_ids[row_index] = str(record.order)
        if reference is None:
            self.overflow_idempotency_keys[row_index] = record.reference
        at_once = Attempt(record.sent_ns, record.final_ns, record.outcome, None)
        if record.attempts != (at_once,):
            self.attempts_by_row[row_index] = record.attempts
        for name, column in self.integer_columns.items():
            number = getattr(record, name)
            column.append(NONE_SENTINEL if number is None else number)
        for name, column in self.interned_columns.items():
            column.append(self.intern_tables[name](getattr(record, name)))
        self.orders.append(order)
        self.packed_idempotency_keys += reference or bytes(IDEMPOTENCY_KEY_BYTES)

    def order(self, place: int) -> str | None:
        """Return the original order id of a row."""
        order = self.orders[place]
        if order == OVERFLOW_SENTINEL:
            return self.overflow_order_ids[place]
        return None if order == NONE_SENTINEL else str(order)

    def reference(self, place: int) -> str:
        """Return the order reference (idempotency key) of the row at index `place`."""
        if place in self.overflow_idempotency_keys:
            return self.overflow_idempotency_keys[place]
        start = place * IDEMPOTENCY_KEY_BYTES
        return self.packed_idempotency_keys[start : start + IDEMPOTENCY_KEY_BYTES].hex()


def _integer_property(name: str) -> property:
    return property(lambda row: row.columns.integer_columns[name][row.place])


def _interned_property(name: str) -> property:
    def value(row: Any) -> Any:
        columns = row.columns
        return columns.intern_tables[name].values[
            columns.interned_columns[name][row.place]
        ]

    return property(value)


def _row_accepted_at_ns(row: Any) -> int | None:
    accepted_ns: int = row.columns.integer_columns["accepted_ns"][row.place]
    return None if accepted_ns == NONE_SENTINEL else accepted_ns


def _row_attempts(row: Any) -> tuple[Attempt, ...]:
    attempts: tuple[Attempt, ...] | None = row.columns.attempts_by_row.get(row.place)
    if attempts is not None:
        return attempts
    return (Attempt(row.sent_ns, row.final_ns, row.outcome, None),)


def _init_row(row: Any, columns: _RecordColumns, row_index: int) -> None:
    object.__setattr__(row, "columns", columns)
    object.__setattr__(row, "place", row_index)


# A `Record` subclass that reads its fields from one row of the columns. Fields are
# decoded on access, because most are never read.
_Row: Callable[[_RecordColumns, int], Record] = type(
    "_Row",
    (Record,),
    {
        "__slots__": ("columns", "place"),
        "__init__": _init_row,
        **{name: _integer_property(name) for name in INTEGER_FIELDS},
        **{name: _interned_property(name) for name in INTERNED_FIELDS},
        "accepted_ns": property(_row_accepted_at_ns),
        "attempts": property(_row_attempts),
        "order": property(lambda row: row.columns.order(row.place)),
        "reference": property(lambda row: row.columns.reference(row.place)),
    },
)


class History(Sequence[Record]):
    """A sequence of operation records, stored in columns to save memory."""

    def __init__(self, columns: _RecordColumns, places: Sequence[int]) -> None:
        self._columns = columns
        self._row_indices = places

    @classmethod
    def from_records(cls, records: Iterator[Record]) -> "History":
        """Store the records in columns, in their given order."""
        columns = _RecordColumns()
        for record in records:
            columns.append(record)
        return cls(columns, range(len(columns)))

    def where(self, keep: Callable[[Record], bool]) -> "History":
        """Return a view of the records that satisfy `keep`."""
        columns = self._columns
        matching = (place for place in self._row_indices if keep(_Row(columns, place)))
        return History(columns, array("I", matching))

    def __len__(self) -> int:
        return len(self._row_indices)

    def __iter__(self) -> Iterator[Record]:
        columns = self._columns
        return (_Row(columns, place) for place in self._row_indices)

    @overload
    def __getitem__(self, at: int) -> Record: ...

    @overload
    def __getitem__(self, at: slice) -> "History": ...

    def __getitem__(self, at: int | slice) -> "Record | History":
        if isinstance(at, slice):
            return History(self._columns, self._row_indices[at])
        return _Row(self._columns, self._row_indices[at])


def _encode_order_id(order: str | None) -> int:
    if order is None:
        return NONE_SENTINEL
    is_plain = order.isascii() and order.isdecimal() and len(order) < 19
    return int(order) if is_plain and str(int(order)) == order else OVERFLOW_SENTINEL


def _pack_idempotency_key(reference: str) -> bytes | None:
    """Convert an order reference from hex to 32 bytes. Return None if converting back
    would not give exactly the same string.
    """
    try:
        packed = bytes.fromhex(reference)
    except ValueError:
        return None
    is_plain = len(packed) == IDEMPOTENCY_KEY_BYTES and packed.hex() == reference
    return packed if is_plain else None


@dataclass(frozen=True, slots=True)
class RawTrial:
    """All samples of one trial, as they were written."""

    records: Sequence[Record]
    lag_samples: list[dict[str, Any]]
    components: list[dict[str, Any]]
    events: list[dict[str, Any]]
    observations: list[dict[str, Any]]
    audit: Audit | None
    metadata: dict[str, Any]
    manual_action_count: int = 0
    """Number of times that a user manually injected or undid a fault in the trial."""

    @property
    def typed_metadata(self) -> TrialRecord:
        """`metadata`, typed and with the defaults of earlier releases."""
        return TrialRecord.from_json(self.metadata)

    def event_reasons(self, event: str) -> list[str]:
        """Return the reason of each event with this name."""
        return [line["reason"] for line in self.events if line["event"] == event]


def read_trial(folder: Path) -> RawTrial:
    """Read one trial's samples. Raises BenchError if a file is missing or invalid."""
    records, lag = read_history(folder / HISTORY_FILE), read_lines(folder / LAG_FILE)
    is_torn = (
        not (folder / TRIAL_FILE).exists() and (folder / TRIAL_START_FILE).exists()
    )
    return RawTrial(
        records=records,
        lag_samples=lag,
        components=read_lines(folder / COMPONENTS_FILE),
        events=read_lines(folder / EVENTS_FILE),
        observations=read_lines(folder / OBSERVATIONS_FILE),
        audit=read_audit(folder / AUDIT_FILE),
        metadata=_interrupted_trial_metadata(folder, records, lag)
        if is_torn
        else read_json(folder / TRIAL_FILE),
        manual_action_count=len(read_lines(folder / MANUAL_ACTIONS_FILE)),
    )


def _interrupted_trial_metadata(
    folder: Path, records: Sequence[Record], lag: list[dict[str, Any]]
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
    reason = "the run was interrupted before they were"
    return {
        **read_json(folder / TRIAL_START_FILE),
        "load": load,
        "audit_error": reason,
        "interrupted_s": end_s,
    }


def read_audit(path: Path) -> Audit | None:
    """Read the target's final orders, money and stock from a file; None if it is
    absent.
    """
    if not path.exists():
        return None
    audit: Audit = read_typed_json(path, Audit, "is not an audit")
    return audit
