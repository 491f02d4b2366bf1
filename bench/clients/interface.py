"""The interface to a target, which is the same for both backends.

An adapter turns one attempt at an operation into the requests that a real client would
send. Timeouts and retries belong to the load generator, so they are the same for every
target. There are three outcomes: `ok` is acknowledged with the target's durability,
`failed` certainly had no effect, and `unknown` may have had one. An unknown outcome
must never be reported as a failure.

Source of the three outcomes: Jepsen's ok, fail and info.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from chandlery.bench.results.folder import Audit, Outcome
from chandlery.bench.workload.scenario import Session, Step

Progress = Callable[[str], None]


@dataclass(slots=True)
class Operation:
    """One step in progress. The adapter records what it learns here, so that it is kept
    if the attempt is cancelled at its deadline.

    `order` is the order to track. `accepted_ns` is when a node or server first
    confirmed receipt, on the monotonic clock.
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
    """The result of one attempt. `retryable` says that a retry with the same key makes
    sense; `order` and `amount` are those of the placed order; `final_ns` is when the
    target's acknowledgement arrived, if not now."""

    outcome: Outcome
    retryable: bool = False
    order: str | None = None
    amount: int | None = None
    error: str | None = None
    final_ns: int | None = None


@dataclass(frozen=True, slots=True)
class Design:
    """One design on sale: its three options and the unit price."""

    shape: int
    size: int
    scent: int
    price: int


class Adapter(Protocol):
    """A client of one target. Opened before provisioning and closed after the audit."""

    reads: str  # How reads are trusted: "server", "node", "quorum" or "proof".

    async def open(self) -> None:
        """Connect; BenchError says what is wrong with the target."""

    async def catalogue(self) -> Sequence[Design]:
        """Return the designs on sale, sorted by shape, size and scent."""

    async def provision(
        self, plan: Sequence[Session], customers: int, progress: Progress
    ) -> dict[str, float]:
        """Create the accounts, logins, keys, funds and signatures that customers need
        before the load. Return statistics about this work, by name.
        """

    def accounts(self) -> dict[str, int]:
        """Return the customer number of each of the target's account identifiers."""

    def adopt(self, accounts: dict[str, int]) -> None:
        """Use customers that other clients provisioned, instead of calling provision(),
        so that this client's audit recognises their orders.
        """

    async def perform(self, operation: Operation) -> Answer:
        """Make one attempt at an operation. Raises nothing except cancellation."""

    async def audit(self) -> Audit:
        """Read back every order, the money and the stock."""

    def observations(self) -> list[dict[str, Any]]:
        """Return other records of the load, such as a chain's blocks."""

    async def close(self) -> None:
        """Close connections; the target keeps running."""
