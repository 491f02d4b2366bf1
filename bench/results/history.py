"""Reads a trial's samples back, and keeps long histories compactly in memory.

    raw = read_trial(folder)  # raw.records: a Sequence[Record]
    served = chosen(raw.records, lambda record: record.outcome == "ok")

A day at 100 sessions/s has 22 million operations, which take a kilobyte each as
objects. Histories longer than KEPT_MAX are therefore stored in columns, at 112 bytes
per record, and a selection from them holds only row indexes.
"""

from array import array
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import Any, overload

from chandlery.bench.results.folder import (
    AUDIT,
    BY_HAND,
    COMPONENTS,
    EVENTS,
    HISTORY,
    LAG,
    OBSERVATIONS,
    STARTED,
    WHOLE,
    read_json,
    read_typed,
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

KEPT_MAX = 200_000
NONE = -1  # stands for None in a column of times or order numbers
# Placeholder in the integer column of order ids. The real id is not an integer, and is
# stored separately.
ODD = -2
REFERENCE_BYTES = 32
NUMBERS = ("session", "customer", "intended_ns", "sent_ns", "accepted_ns", "final_ns")
REPEATED = ("step", "operation", "visit", "outcome", "quantity", "amount")


def read_history(path: Path) -> Sequence[Record]:
    """Read the operation records of a history.jsonl file. More than KEPT_MAX records
    are stored in columns, to save memory.
    """
    records, first = iterate_records(path), list[Record]()
    for record in records:
        first.append(record)
        if len(first) > KEPT_MAX:
            return History.of(chain(first, records))
    return first


def chosen(
    records: Sequence[Record], keep: Callable[[Record], bool]
) -> Sequence[Record]:
    """Return the records for which `keep` is true. If `records` is a `History`, the
    result shares its storage instead of copying it.
    """
    if isinstance(records, History):
        return records.where(keep)
    return [record for record in records if keep(record)]


class _Codes:
    """Maps each distinct value to a small integer, so that the value is stored once."""

    def __init__(self) -> None:
        self.values: list[Any] = []
        self._codes: dict[Hashable, int] = {}

    def __call__(self, value: Hashable) -> int:
        code = self._codes.get(value)
        if code is None:
            code = self._codes[value] = len(self.values)
            self.values.append(value)
        return code


class _Columns:
    """Records stored as one array per field. Values that do not fit their array are
    kept in dictionaries, by row.
    """

    def __init__(self) -> None:
        self.numbers = {name: array("q") for name in NUMBERS}
        self.orders = array("q")
        self.references = bytearray()
        self.codes = {name: array("I") for name in REPEATED}
        self.tables = {name: _Codes() for name in REPEATED}
        self.odd_orders: dict[int, str] = {}
        self.odd_references: dict[int, str] = {}
        self.attempts: dict[int, tuple[Attempt, ...]] = {}
        """The attempts of operations that had retries or errors, by row."""

    def __len__(self) -> int:
        return len(self.orders)

    def append(self, record: Record) -> None:
        """Append a record as a new row."""
        place = len(self)
        order, reference = _number(record.order), _packed(record.reference)
        if order == ODD:
            self.odd_orders[place] = str(record.order)
        if reference is None:
            self.odd_references[place] = record.reference
        at_once = Attempt(record.sent_ns, record.final_ns, record.outcome, None)
        if record.attempts != (at_once,):
            self.attempts[place] = record.attempts
        for name, column in self.numbers.items():
            number = getattr(record, name)
            column.append(NONE if number is None else number)
        for name, column in self.codes.items():
            column.append(self.tables[name](getattr(record, name)))
        self.orders.append(order)
        self.references += reference or bytes(REFERENCE_BYTES)

    def order(self, place: int) -> str | None:
        """Return the original order id of a row."""
        order = self.orders[place]
        if order == ODD:
            return self.odd_orders[place]
        return None if order == NONE else str(order)

    def reference(self, place: int) -> str:
        """Return the order reference (idempotency key) of the row at index `place`."""
        if place in self.odd_references:
            return self.odd_references[place]
        start = place * REFERENCE_BYTES
        return self.references[start : start + REFERENCE_BYTES].hex()


def _number_of(name: str) -> property:
    return property(lambda row: row.columns.numbers[name][row.place])


def _repeated(name: str) -> property:
    def value(row: Any) -> Any:
        columns = row.columns
        return columns.tables[name].values[columns.codes[name][row.place]]

    return property(value)


def _accepted_ns(row: Any) -> int | None:
    accepted_ns: int = row.columns.numbers["accepted_ns"][row.place]
    return None if accepted_ns == NONE else accepted_ns


def _attempts(row: Any) -> tuple[Attempt, ...]:
    found: tuple[Attempt, ...] | None = row.columns.attempts.get(row.place)
    if found is not None:
        return found
    return (Attempt(row.sent_ns, row.final_ns, row.outcome, None),)


def _begin(row: Any, columns: _Columns, place: int) -> None:
    object.__setattr__(row, "columns", columns)
    object.__setattr__(row, "place", place)


# A `Record` subclass that reads its fields from one row of the columns. Fields are
# decoded on access, because most are never read.
_Row: Callable[[_Columns, int], Record] = type(
    "_Row",
    (Record,),
    {
        "__slots__": ("columns", "place"),
        "__init__": _begin,
        **{name: _number_of(name) for name in NUMBERS},
        **{name: _repeated(name) for name in REPEATED},
        "accepted_ns": property(_accepted_ns),
        "attempts": property(_attempts),
        "order": property(lambda row: row.columns.order(row.place)),
        "reference": property(lambda row: row.columns.reference(row.place)),
    },
)


class History(Sequence[Record]):
    """A sequence of operation records, stored in columns to save memory."""

    def __init__(self, columns: _Columns, places: Sequence[int]) -> None:
        self._columns = columns
        self._places = places

    @classmethod
    def of(cls, records: Iterator[Record]) -> "History":
        """Store the records in columns, in their given order."""
        columns = _Columns()
        for record in records:
            columns.append(record)
        return cls(columns, range(len(columns)))

    def where(self, keep: Callable[[Record], bool]) -> "History":
        """Return a view of the records that satisfy `keep`."""
        columns = self._columns
        found = (place for place in self._places if keep(_Row(columns, place)))
        return History(columns, array("I", found))

    def __len__(self) -> int:
        return len(self._places)

    def __iter__(self) -> Iterator[Record]:
        columns = self._columns
        return (_Row(columns, place) for place in self._places)

    @overload
    def __getitem__(self, at: int) -> Record: ...

    @overload
    def __getitem__(self, at: slice) -> "History": ...

    def __getitem__(self, at: int | slice) -> "Record | History":
        if isinstance(at, slice):
            return History(self._columns, self._places[at])
        return _Row(self._columns, self._places[at])


def _number(order: str | None) -> int:
    if order is None:
        return NONE
    is_plain = order.isascii() and order.isdecimal() and len(order) < 19
    return int(order) if is_plain and str(int(order)) == order else ODD


def _packed(reference: str) -> bytes | None:
    """Convert an order reference from hex to 32 bytes. Return None if converting back
    would not give exactly the same string.
    """
    try:
        packed = bytes.fromhex(reference)
    except ValueError:
        return None
    is_plain = len(packed) == REFERENCE_BYTES and packed.hex() == reference
    return packed if is_plain else None


@dataclass(frozen=True, slots=True)
class RawTrial:
    """All samples of one trial, as they were written."""

    records: Sequence[Record]
    lag: list[dict[str, Any]]
    components: list[dict[str, Any]]
    events: list[dict[str, Any]]
    observations: list[dict[str, Any]]
    audit: Audit | None
    facts: dict[str, Any]
    by_hand: int = 0
    """Number of times that a user manually injected or undid a fault in the trial."""

    @property
    def record(self) -> TrialRecord:
        """`facts`, typed and with the defaults of earlier releases."""
        return TrialRecord.of(self.facts)

    def reasons(self, event: str) -> list[str]:
        """Return the reason of each event with this name."""
        return [line["reason"] for line in self.events if line["event"] == event]


def read_trial(folder: Path) -> RawTrial:
    """Read one trial's samples. Raises BenchError if a file is missing or invalid."""
    records, lag = read_history(folder / HISTORY), read_lines(folder / LAG)
    is_torn = not (folder / WHOLE).exists() and (folder / STARTED).exists()
    return RawTrial(
        records=records,
        lag=lag,
        components=read_lines(folder / COMPONENTS),
        events=read_lines(folder / EVENTS),
        observations=read_lines(folder / OBSERVATIONS),
        audit=read_audit(folder / AUDIT),
        facts=_torn_facts(folder, records, lag)
        if is_torn
        else read_json(folder / WHOLE),
        by_hand=len(read_lines(folder / BY_HAND)),
    )


def _torn_facts(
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
    why = "the run was interrupted before they were"
    return {
        **read_json(folder / STARTED),
        "load": load,
        "audit_error": why,
        "interrupted_s": end_s,
    }


def read_audit(path: Path) -> Audit | None:
    """Read the target's final orders, money and stock from a file; None if it is
    absent.
    """
    if not path.exists():
        return None
    audit: Audit = read_typed(path, Audit, "is not an audit")
    return audit
