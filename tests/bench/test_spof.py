"""Tests of the failure matrix with real kills, and of distinguishing lost orders from
late ones.
"""

import argparse
from collections.abc import Sequence
from pathlib import Path

import pytest

from chandlery.bench.analysis.failures.spof import OperationImpact, SpofMatrix
from chandlery.bench.cli import configure_spof
from chandlery.bench.commands.spof import (
    ResultsSinceTargetStart,
    SpofPlan,
    find_new_order_anomalies,
    run_fault_matrix,
)
from chandlery.bench.errors import BenchError
from chandlery.bench.faults.cgroups import why_no_cgroups
from chandlery.bench.progress import Terminal
from chandlery.bench.results.samples import (
    AuditSnapshot,
    LineWriter,
    OperationRecord,
    StoredOrder,
)
from chandlery.bench.running.session import run_event_loop
from tests.bench.made_run import attempted
from tests.common.wording import mentions


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("chandlery.bench.commands.spof.BASELINE_DURATION_S", 1.0)
    monkeypatch.setattr("chandlery.bench.commands.spof.PAUSE_BETWEEN_FAULTS_S", 0.2)
    monkeypatch.setattr(
        "chandlery.bench.running.session.FAILURE_FREE_DURATION_S_MIN", 0.5
    )


def test_fault_injection_identifies_a_lone_server_as_a_single_point_of_failure(
    tmp_path: Path,
) -> None:
    plan = SpofPlan(
        "synthetic",
        tmp_path,
        ("kill", "partition", "delay"),
        fault_duration_s_min=2.5,
        fault_duration_s_max=3.0,
        sessions_per_s=24.0,  # Every operation then runs during each fault.
    )
    earlier_history = tmp_path / "stage-1" / "history.jsonl"
    earlier_history.parent.mkdir()
    earlier_history.write_text("of an earlier command\n")
    matrix = run_event_loop(run_fault_matrix(plan, Terminal()))
    assert isinstance(matrix, SpofMatrix)
    assert matrix.failure_reason is None
    killed, cut, delayed = matrix.fault_results
    assert killed.injection_method == "supervisor"
    words = {
        name: verdict.impact for name, verdict in killed.verdicts_by_operation.items()
    }
    # Whether any client had an order to track is random. All other operations must
    # stop.
    words.pop("track")
    assert set(words.values()) == {OperationImpact.STOPS}
    assert killed.lost_orders == killed.duplicated_orders == ()
    assert killed.recovery_time_s is not None
    assert matrix.single_points_of_failure == ["server"]
    if why_no_cgroups() is None:
        assert cut.injection_method == "kernel"
        assert cut.verdicts_by_operation["browse"].impact is OperationImpact.STOPS
        assert cut.verdicts_by_operation["browse"].success_count == 0
        assert cut.recovery_time_s is not None
    else:
        assert cut.not_injected_reason is not None
    assert delayed.not_injected_reason is not None
    assert delayed.verdicts_by_operation == {}
    assert killed.stage_folder_name == "stage-2"
    assert (tmp_path / "stage-2" / "history.jsonl").stat().st_size > 0
    assert earlier_history.read_text() == "of an earlier command\n"


def test_wrong_answers_are_reported_even_if_the_test_ends_with_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def never_healthy(*_: object) -> None:
        (tmp_path / "stage-1").mkdir()
        history = LineWriter(tmp_path / "stage-1/history.jsonl")
        error = "workload.py:7: in home: AssertionError"
        history.write_operation(attempted("home", 0, 1, "failed", error))
        history.close()
        raise BenchError("not every operation worked before the first fault")

    monkeypatch.setattr(
        "chandlery.bench.commands.spof._start_target_and_run_faults", never_healthy
    )
    matrix = run_event_loop(run_fault_matrix(SpofPlan("single", tmp_path), Terminal()))
    assert mentions(matrix.failure_reason, "wrong answers", "workload.py:7")


def acknowledged(reference: str) -> OperationRecord:
    told = {"reference": reference, "order": "1", "amount": 5}
    return attempted("place_order", 0.0, 1e-9, **told)


def there(reference: str, amount: int = 5) -> StoredOrder:
    return StoredOrder("1", reference, 0, "paid", amount, 1)


class Books:
    """A fake target that returns the given audits in turn, repeating the last."""

    def __init__(self, told: Sequence[str], *audits: Sequence[StoredOrder]) -> None:
        self.records = [acknowledged(reference) for reference in told]
        self._audits = [tuple(audit) for audit in audits]
        self.looks = 0

    async def audit(self) -> AuditSnapshot:
        audit = self._audits[min(self.looks, len(self._audits) - 1)]
        self.looks += 1
        return AuditSnapshot(audit, None, None, None)

    async def wait(self, seconds: float) -> None:
        """Return immediately."""


async def test_missing_order_is_not_reported_as_lost_if_a_recheck_finds_it() -> None:
    books = Books("ab", [there("a")], [there("a"), there("b")])
    assert await find_new_order_anomalies(books, ResultsSinceTargetStart()) == (
        (),
        (),
    )
    assert books.looks == 2


async def test_missing_order_is_reported_as_lost_only_once_across_audits() -> None:
    books, shown = Books("ab", [there("a")]), ResultsSinceTargetStart()
    assert await find_new_order_anomalies(books, shown) == (("b",), ())
    assert await find_new_order_anomalies(books, shown) == ((), ())


async def test_altered_order_counts_as_lost_and_repeated_order_as_duplicated() -> None:
    books = Books("ab", [there("a", 4), there("b"), there("b")])
    assert await find_new_order_anomalies(books, ResultsSinceTargetStart()) == (
        ("a",),
        ("b",),
    )


# Invalid matrix options are rejected before anything starts.


@pytest.mark.parametrize(
    ("words", "told"),
    [
        ("single --fault kil", "'kil'.*'kill'"),
        ("replicated --component bd1", "'bd1'.*'db1'"),
        ("replicated single --component db1", "single .*'db1'.* server"),
        ("single --hold nan", "--hold.* 5 to 600.* nan"),
        ("chain=http://a:1", "runs elsewhere"),
    ],
)
def test_spof_command_rejects_invalid_arguments(words: str, told: str) -> None:
    parser = argparse.ArgumentParser()
    configure_spof(parser)
    arguments = parser.parse_args(words.split())
    with pytest.raises(BenchError, match=told):
        arguments.run(arguments)
