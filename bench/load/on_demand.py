"""A load generator without a schedule, which runs an operation when it is asked to."""

import hashlib
from itertools import count

from chandlery.bench.clients.interface import Operation, TargetAdapter
from chandlery.bench.load.generator import LoadClock, LoadGenerator
from chandlery.bench.results.samples import LineWriter, OperationRecord
from chandlery.bench.workload.scenario import Scenario
from chandlery.bench.workload.schedule import Session, SessionStep


class OnDemandGenerator(LoadGenerator):
    """Runs single operations, and records them in `history` for the audit."""

    def __init__(
        self,
        scenario: Scenario,
        adapter: TargetAdapter,
        clock: LoadClock,
        history: LineWriter,
    ) -> None:
        super().__init__(scenario, adapter, ())
        self._clock = clock
        self._history_writer = history
        self._numbers = count()

    async def perform(self, name: str, customer: int) -> OperationRecord:
        """Run one operation as one of the scenario's users, and return its record."""
        number = next(self._numbers)
        key = hashlib.sha256(f"{self._scenario.seed}/{number}".encode()).hexdigest()
        step = SessionStep(name, 0.0, 0, 1, key)
        session = Session(number, 0.0, customer, name, (step,))
        operation = Operation(session, 0, step, None)
        record = await self._run_operation(operation, self._clock.now_ns())
        if not record.is_skipped:
            self._history_writer.write_operation(record)
        return record

    def close(self) -> None:
        """Stop the timer of the operations' deadlines."""
        self._deadlines.close()
