"""The client interface through which the load generator drives every workload.

An adapter turns one attempt at an operation into the requests that a real client would
send. Timeouts and retries follow the scenario, so they are the same for every
target. An attempt has one of three outcomes. `ok` means that the target acknowledged
it. `failed` means that it certainly had no effect. `unknown` means that it may have had
an effect, and must never be reported as `failed`.

Source of the three outcomes: Jepsen's ok, fail and info.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from chandlery.bench.clients.retries import RequestJournal
from chandlery.bench.errors import BenchError
from chandlery.bench.results.samples import (
    AuditSnapshot,
    OperationRecord,
    RequestOutcome,
)
from chandlery.bench.workload.schedule import Session, SessionStep

ProgressCallback = Callable[[str], None]


@dataclass(slots=True)
class Operation:
    """A step of a client session that is in progress.

    The adapter stores intermediate results in this object, so that they survive an
    attempt that times out. `order_id` is the id that an earlier write of the session
    returned. `accepted_at_ns` is the monotonic time at which a node or server first
    confirmed receipt. `idempotency_key` is the idempotency key that the adapter uses,
    if it is not the step's reference.
    """

    session: Session
    step_index: int
    step: SessionStep
    order_id: str | None
    attempt_number: int = 0
    accepted_at_ns: int | None = None
    idempotency_key: str = ""
    journal: RequestJournal | None = None
    """If set, the adapter retries single requests, and `perform` is called once."""


@dataclass(frozen=True, slots=True)
class AttemptResult:
    """The result of one attempt at an operation.

    `retryable` says whether retrying with the same idempotency key could succeed.
    `order_id` and `order_amount` are the id and value of a stored write. A read of
    that write gives only `order_amount`.
    `acknowledged_at_ns` is when the target's acknowledgement arrived; None means that
    it arrived just now. `retry_after_s` is the delay that the target has asked for.
    """

    outcome: RequestOutcome
    retryable: bool = False
    order_id: str | None = None
    order_amount: int | None = None
    error: str | None = None
    acknowledged_at_ns: int | None = None
    retry_after_s: float | None = None


EMPTY_SUCCESS_RESULT = AttemptResult(RequestOutcome.OK)
"""The result of a successful attempt that returns no data."""


class InconclusiveAudit(BenchError):
    """Writes are missing, but that does not show a loss. A retry would not help."""


class RequestError(BenchError):
    """A request of a workload failed, was refused or reverted.

    `status` is the HTTP status of a service's response, or None. Unless the workload
    catches this error, `answer` becomes the result of the operation.
    """

    response: Any = None
    """The service's `Response`, if one arrived."""
    retry_after_s: float | None = None
    """The delay that the response's `Retry-After` header asks for."""

    def __init__(
        self, answer: AttemptResult, text: str = "", status: int | None = None
    ):
        super().__init__(text or answer.error or answer.outcome.value)
        self.answer = answer
        self.status = status
        self.retry_after_s = answer.retry_after_s


@dataclass(frozen=True, slots=True)
class SetupResult:
    """The result of a workload's setup, which every load generator receives.

    `catalogue_items` describes what the steps of a session choose from, most popular
    first. `adapter_state` is whatever else the adapter needs, in a format of its own.
    """

    catalogue_items: tuple[dict[str, Any], ...] = ()
    adapter_state: bytes = field(default=b"", repr=False)
    notices: tuple[str, ...] = ()
    """What the run's summary must say about how the workload was interpreted."""

    @property
    def catalogue_size(self) -> int:
        """The number of values that `SessionStep.catalogue_index` can take."""
        return max(1, len(self.catalogue_items))


@dataclass(frozen=True, slots=True)
class CustomerShard:
    """The group of customers that one adapter serves, out of `count` groups."""

    index: int
    count: int


ALL_CUSTOMERS_SHARD = CustomerShard(0, 1)


class TargetAdapter(Protocol):
    """A benchmark client for one target. It is opened before the customers are created,
    and closed after the stored writes have been read back.

    One adapter per trial calls `setup`, `prepare_for_sessions` and `audit`. An adapter
    that sends load calls `provision`, after `adopt_setup_result` unless it ran the
    setup itself.
    """

    # The source that this client trusts for reads: "server", "node" (a single node),
    # "quorum" (several nodes) or "proof" (verified responses).
    reads: str

    async def open(self) -> None:
        """Connect to the target. Raises BenchError if the target is unusable."""

    async def setup(
        self, users: int, progress: ProgressCallback, earlier: SetupResult | None = None
    ) -> SetupResult:
        """Prepare the target for a trial. `earlier` is the result of a previous call
        on the same running target, which the adapter may reuse.
        """

    async def adopt_setup_result(
        self, setup: SetupResult, shard: CustomerShard
    ) -> None:
        """Take over the result of another adapter's `setup`, to serve one shard."""

    async def prepare_for_sessions(
        self, plan: Sequence[Session], progress: ProgressCallback
    ) -> None:
        """Learn the sessions of the whole trial, such as to fund them."""

    async def provision(
        self, plan: Sequence[Session], customers: int, progress: ProgressCallback
    ) -> dict[str, float]:
        """Create the accounts, logins, keys, funds and signatures that customers need
        before the load. Return statistics about this work, by name.
        """

    def accounts(self) -> dict[str, int]:
        """Map each of the target's account identifiers to its customer number."""

    def adopt(self, accounts: dict[str, int]) -> None:
        """Use the accounts that other client instances created, so that `audit`
        recognises their writes.

        `accounts` maps each account to its customer number. Call this method instead of
        `provision`.
        """

    async def perform(self, operation: Operation) -> AttemptResult:
        """Make one attempt at an operation. Raises nothing except cancellation."""

    def adopt_history(self, records: Iterable[OperationRecord]) -> None:
        """Learn what all load generators have sent, which `audit` then looks for. The
        shop does not need this.
        """

    async def audit(self) -> AuditSnapshot:
        """Read back the writes that the target has stored."""

    def observations(self) -> list[dict[str, Any]]:
        """Return extra data collected during the load, such as a chain's blocks."""

    async def close(self) -> None:
        """Close connections; the target keeps running."""
