"""The client interface that the centralized shop and the chain both implement.

An adapter turns one attempt at an operation into the requests that a real client would
send. The load generator handles timeouts and retries, so they are the same for every
target. An attempt has one of three outcomes. `ok` means that the target acknowledged
it. `failed` means that it certainly had no effect. `unknown` means that it may have had
an effect, and must never be reported as `failed`.

Source of the three outcomes: Jepsen's ok, fail and info.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from chandlery.bench.results.samples import Audit, Outcome
from chandlery.bench.workload.schedule import Session, Step

Progress = Callable[[str], None]


@dataclass(slots=True)
class Operation:
    """A step of a client session that is in progress.

    The adapter stores intermediate results in this object, so that they survive an
    attempt that times out. `order` is the id of the order that a `track` step looks up.
    `accepted_ns` is the monotonic time at which a node or server first confirmed
    receipt.
    """

    session: Session
    position: int
    step: Step
    order: str | None
    attempt: int = 0
    accepted_ns: int | None = None
    memory: dict[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Answer:
    """The result of one attempt at an operation.

    `retryable` says whether retrying with the same idempotency key could succeed.
    `order` and `amount` are the id and total of a placed order. `final_ns` is when the
    target's acknowledgement arrived; None means that it arrived just now.
    """

    outcome: Outcome
    retryable: bool = False
    order: str | None = None
    amount: int | None = None
    error: str | None = None
    final_ns: int | None = None


SERVED = Answer(Outcome.OK)
"""The result of a successful attempt that returns no data."""


@dataclass(frozen=True, slots=True)
class Design:
    """A candle design on sale: its shape, size and scent, and its unit price."""

    shape: int
    size: int
    scent: int
    price: int


class Adapter(Protocol):
    """A benchmark client for one target. It is opened before the customers are created,
    and closed after the stored orders have been read back.
    """

    # The source that this client trusts for reads: "server", "node" (a single node),
    # "quorum" (several nodes) or "proof" (verified responses).
    reads: str

    async def open(self) -> None:
        """Connect to the target. Raises BenchError if the target is unusable."""

    async def catalogue(self) -> Sequence[Design]:
        """Return the designs on sale, sorted by shape, size and scent."""

    async def provision(
        self, plan: Sequence[Session], customers: int, progress: Progress
    ) -> dict[str, float]:
        """Create the accounts, logins, keys, funds and signatures that customers need
        before the load. Return statistics about this work, by name.
        """

    def accounts(self) -> dict[str, int]:
        """Map each of the target's account identifiers to its customer number."""

    def adopt(self, accounts: dict[str, int]) -> None:
        """Use the accounts that other client instances created, so that `audit`
        recognises their orders.

        `accounts` maps each account to its customer number. Call this method instead of
        `provision`.
        """

    async def perform(self, operation: Operation) -> Answer:
        """Make one attempt at an operation. Raises nothing except cancellation."""

    async def audit(self) -> Audit:
        """Read back every order, the money and the stock."""

    def observations(self) -> list[dict[str, Any]]:
        """Return extra data collected during the load, such as a chain's blocks."""

    async def close(self) -> None:
        """Close connections; the target keeps running."""
