"""The raw samples of a trial, and their line-based files."""

import gzip
from collections.abc import Iterable, Iterator
from dataclasses import asdict, dataclass, field, fields
from enum import StrEnum
from operator import attrgetter
from pathlib import Path
from typing import Any

import orjson

from chandlery.bench.errors import BenchError, StorageError
from chandlery.bench.results.folder import iterate_complete_lines
from chandlery.bench.results.upgrade import AUDIT
from chandlery.common.commands import ExitCode
from chandlery.common.durable_files import open_durably

NS_PER_S = 1_000_000_000
NS_PER_MS = 1_000_000
# The error text of a request that was cancelled because the run was stopped.
INTERRUPTED_ERROR_TEXT = "interrupted"
REPEATED_WRITE_OUTCOME = "repeated"
"""Marks a stored record that only the retry of another write can have created."""
DELETED_WRITE_OUTCOME = "deleted"
"""Marks an acknowledged write whose record the workload has or may have deleted."""
NOTHING_SENT_TEXT = "nothing was sent"
"""The error text of an operation that found nothing to do. No history stores one."""
WORKLOAD_ERROR_PREFIX = "workload: "
"""Starts the error text of an attempt that failed because of the workload's code."""


@dataclass(frozen=True, slots=True)
class RequestAttempt:
    """One request of an operation: when it was sent, when it ended, and its outcome."""

    sent_ns: int
    ended_ns: int
    outcome: str
    error: str | None


@dataclass(slots=True)
class WriteRecord:
    """One write request of a user's workload: an HTTP request or a transaction."""

    request: str
    """The contract function, or the HTTP method and route, as in `PUT /notes/*`."""
    outcome: str = "failed"
    unanswered: int = 0
    """Number of sends that may have been applied without an acknowledgement."""
    header_suffix: str | None = None
    """What follows the operation's key in the header `Idempotency-Key`."""
    content_suffixes: list[str] = field(default_factory=list)
    """What follows the operation's key wherever the workload put it in the request."""
    ids: list[str | int] = field(default_factory=list)
    """The ids that the server gave to the records that this request created."""
    transaction_hash: str = ""
    gas_used: int = 0
    is_deferred: bool = False
    """Whether the response was 202, which promises to apply the write later."""
    url_deletes: str = ""
    """The record that the request deletes, judging by its method and URL."""
    deletes: list[str] = field(default_factory=list)
    """The records that the request deletes, according to the workload."""


@dataclass(frozen=True, slots=True)
class OperationRecord:
    """One operation of one client session, stored as a line of `history.jsonl`.

    Times are nanoseconds since the start of the load, on the load generator's monotonic
    clock. All latencies are computed from these times, so anybody can check a result.

    `intended_ns` is the scheduled start, and `sent_ns` the time of the first request.
    `accepted_ns` is when the target first confirmed receipt, or None if it did not.
    `final_ns` is when the outcome was known or the customer gave up. `visit` is the
    session type, or "" if it is unknown. `writes` is stored only for a user's workload,
    because each of the shop's operations is a single request.
    `order` is the id that a write returned. `amount` is the total that a response gave
    for the session's order, whether it was placed or read.
    """

    session: int
    step: int
    customer: int
    operation: str
    reference: str
    quantity: int
    intended_ns: int
    sent_ns: int
    accepted_ns: int | None
    final_ns: int
    outcome: str
    order: str | None
    amount: int | None
    attempts: tuple[RequestAttempt, ...]
    visit: str = ""
    writes: tuple[WriteRecord, ...] = ()

    @property
    def latency_ns(self) -> int:
        """The time from the intended start until the outcome was known."""
        return self.final_ns - self.intended_ns

    @property
    def service_time_ns(self) -> int:
        """The time from the first request until the outcome was known."""
        return self.final_ns - self.sent_ns

    @property
    def send_lag_ns(self) -> int:
        """How long after its scheduled time the first request was sent."""
        return self.sent_ns - self.intended_ns

    @property
    def is_skipped(self) -> bool:
        """Whether the workload's method found nothing to do."""
        return bool(self.attempts) and self.attempts[-1].error == NOTHING_SENT_TEXT

    @property
    def is_interrupted(self) -> bool:
        """Whether stopping the run interrupted this operation."""
        return bool(self.attempts) and self.attempts[-1].error == INTERRUPTED_ERROR_TEXT


RECORD_FIELD_NAMES = tuple(field.name for field in fields(OperationRecord))
_get_record_field_values = attrgetter(*RECORD_FIELD_NAMES)


def encode_record(record: OperationRecord) -> bytes:
    """Encode a record as a JSON line. Amounts are strings, because JSON readers lose
    digits beyond 2**53.
    """
    data = dict(zip(RECORD_FIELD_NAMES, _get_record_field_values(record), strict=True))
    # Build the dictionaries by hand, because orjson is slow with slotted dataclasses.
    data["attempts"] = [
        {
            "sent_ns": a.sent_ns,
            "ended_ns": a.ended_ns,
            "outcome": a.outcome,
            "error": a.error,
        }
        for a in record.attempts
    ]
    data["amount"] = None if record.amount is None else str(record.amount)
    if not record.writes:
        del data["writes"]
    return orjson.dumps(data, option=orjson.OPT_APPEND_NEWLINE)


def decode_record(line: bytes, where: str) -> OperationRecord:
    """Decode one JSON line. Raises BenchError, quoting `where`, if it is invalid."""
    try:
        data: dict[str, Any] = orjson.loads(line)
        amount = data.pop("amount")
        attempts = tuple(RequestAttempt(**attempt) for attempt in data.pop("attempts"))
        if "writes" in data:
            data["writes"] = tuple(WriteRecord(**write) for write in data["writes"])
        return OperationRecord(
            **data, amount=None if amount is None else int(amount), attempts=attempts
        )
    except (ValueError, TypeError, KeyError, AttributeError) as error:
        raise _corrupt_sample_error(where, str(error)) from None


def _corrupt_sample_error(where: str, reason: str) -> BenchError:
    return BenchError(
        f"{where} is not a sample ({reason}); restore the run's folder from a copy",
        ExitCode.STORAGE_ERROR,
    )


WRITE_BUFFER_BYTES = 1 << 16
COMPRESS_ABOVE_BYTES = 16 << 20


class LineWriter:
    """Appends JSON lines to one file. Write errors raise StorageError."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._file = path.open("ab", buffering=WRITE_BUFFER_BYTES)

    def write_operation(self, record: OperationRecord) -> None:
        """Append one operation."""
        self._write_encoded_line(encode_record(record))

    def write_line(self, data: dict[str, Any]) -> None:
        """Append one object."""
        self._write_encoded_line(orjson.dumps(data, option=orjson.OPT_APPEND_NEWLINE))

    def _write_encoded_line(self, line: bytes) -> None:
        try:
            self._file.write(line)
        except OSError as error:
            raise StorageError(self._path, error) from None

    def flush(self) -> None:
        """Flush the buffer, so that readers of the file see every line."""
        try:
            self._file.flush()
        except OSError as error:
            raise StorageError(self._path, error) from None

    def close(self) -> None:
        """Close the file, and compress it if it is large and disk space allows."""
        try:
            self._file.close()
        except OSError as error:
            raise StorageError(self._path, error) from None
        if self._path.stat().st_size > COMPRESS_ABOVE_BYTES:
            self._compress()

    def _compress(self) -> None:
        gzip_path = self._path.with_name(self._path.name + ".gz")
        try:
            with (
                self._path.open("rb") as source,
                open_durably(gzip_path) as file,
                gzip.GzipFile(self._path.name, "wb", 6, file) as out,
            ):
                while block := source.read(1 << 20):
                    out.write(block)
        except OSError:
            # Compression failed; keep the uncompressed file, which is complete.
            gzip_path.unlink(missing_ok=True)
        else:
            self._path.unlink()


def iterate_records(path: Path) -> Iterator[OperationRecord]:
    """Yield the complete records of a history file, which may be compressed."""
    for number, line in enumerate(iterate_complete_lines(path), 1):
        yield decode_record(line, f"{path.name}, line {number}")


def read_json_lines(path: Path) -> list[dict[str, Any]]:
    """Return the complete JSON lines of a file, or none if it does not exist. Raises
    BenchError if a line is not a JSON object.
    """
    return [
        _decode_object(line, f"{path.name}, line {number}")
        for number, line in enumerate(iterate_complete_lines(path), 1)
    ]


def _decode_object(line: bytes, where: str) -> dict[str, Any]:
    try:
        data = orjson.loads(line)
    except orjson.JSONDecodeError as error:
        raise _corrupt_sample_error(where, str(error)) from None
    if not isinstance(data, dict):
        raise _corrupt_sample_error(where, "expected a JSON object")
    return data


class RequestOutcome(StrEnum):
    """The outcome of an operation or of one attempt."""

    OK = "ok"
    FAILED = "failed"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class StoredOrder:
    """One order as the target reports it after the run.

    `customer` is -1 if the buyer is not one of the run's customers. `amount` is in the
    currency's smallest unit.
    """

    order_id: str
    reference: str
    customer: int
    status: str
    amount: int
    quantity: int


@dataclass(frozen=True, slots=True)
class StoredAddress:
    """A customer's delivery address as the target reports it after the run."""

    customer: int
    digest: str
    """The Keccak-256 hash of the encrypted address, in hex without a prefix."""


@dataclass(frozen=True, slots=True)
class ReplicaState:
    """The state that one node or database replica reports, for comparison with the
    others: its order count, its position in the log or chain, and a digest.
    """

    component: str
    order_count: int
    replication_position: str
    digest: str


@dataclass(frozen=True, slots=True)
class AuditedWrite:
    """A write of a user's workload that the audit looked for."""

    reference: str
    """The key, id or transaction hash under which the target stores the write."""
    outcome: str
    copies: int
    """Number of times that the target has applied the write."""
    request: str = ""
    operation: str = ""
    operation_key: str = ""
    """The `reference` of the operation's record, or "" if the operation is unknown."""
    user: int = -1
    sent_ns: int = 0


@dataclass(frozen=True, slots=True)
class InvariantResult:
    """The rows that violate one of a workload's invariants."""

    name: str
    violation_count: int
    examples: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class AuditSnapshot:
    """The target's state after the run, read through its own interface.

    `total_funds_held` is what the target reports for all orders together, and
    `sold_item_count` comes from its own stock figures.
    """

    orders: tuple[StoredOrder, ...]
    total_funds_held: int | None
    sold_item_count: int | None
    lowest_stock_level: int | None
    replica_states: tuple[ReplicaState, ...] = ()
    writes: tuple[AuditedWrite, ...] | None = None
    """The audited requests, or None if each operation counts as one write."""
    unidentified_count: int = 0
    """Number of acknowledged writes whose operation ended before it gave their ids."""
    findings: tuple[str, ...] = ()
    """The warnings of the check before the load."""
    addresses: tuple[StoredAddress, ...] | None = None
    """The delivery addresses of the shop's customers, or None if they were not read."""
    address_error: str = ""
    """Why reading the addresses failed."""
    hidden_losses_max: int = 0
    """Number of losses that could go unnoticed if the target has reused their ids."""
    invariants: tuple[InvariantResult, ...] = ()

    @classmethod
    def from_idempotency_keys(
        cls, keys: Iterable[str], replica_states: Iterable[ReplicaState] = ()
    ) -> AuditSnapshot:
        """Return the audit of a read-back that gave one idempotency key for each time
        that a write was applied.
        """
        orders = tuple(StoredOrder(key, key, -1, "applied", 0, 0) for key in keys)
        return cls(orders, None, None, None, tuple(replica_states))


def audit_json(audit: AuditSnapshot) -> dict[str, Any]:
    """Return an `AuditSnapshot` as JSON data for storage, with amounts as strings."""
    data = AUDIT.header | asdict(audit)
    if audit.total_funds_held is not None:
        data["total_funds_held"] = str(audit.total_funds_held)
    for order in data["orders"]:
        order["amount"] = str(order["amount"])
    return data


BROWSER_ACTIONS_FILE = "page.jsonl"
BROWSER_ACTION_KINDS = ("buy", "look")


@dataclass(frozen=True, slots=True)
class BrowserAction:
    """One action in the browser, stored as a line of `page.jsonl`.

    Times are seconds since the start of the load. `ended_at_s` is None if the action
    never finished. `order_number` is the one that the page showed.
    """

    kind: str
    began_at_s: float
    ended_at_s: float | None
    has_page_load_failed: bool = False
    order_number: int = 0
