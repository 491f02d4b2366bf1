"""Tests the real `restore` and `recover` code in simulated networks."""

import pytest

from chandlery.node.simulation.plan import RESTORE_FAULTS, Fault, FaultKind
from tests.node.simulation.test_run import run, signed_by


@pytest.mark.parametrize("kind", RESTORE_FAULTS, ids=lambda kind: kind.name)
def test_validator_resumes_signing_automatically_after_its_storage_is_repaired(
    kind: FaultKind,
) -> None:
    _, world = run(Fault(2.0, 2.5, kind, ("A",), 0.5))
    assert signed_by(world, "A", 2_500)
    has_waited = any(
        "restarts to sign above" in line for line in world.history.log_lines
    )
    assert has_waited == (kind is not FaultKind.LOST_BLOCKS)


def test_all_validators_resume_signing_after_backup_restore_in_commit_phase() -> None:
    _, world = run(Fault(2.0, 2.5, FaultKind.RESTORE_ALL_HOSTS, (), 0.5, "COMMIT"))
    assert sum("restored at" in line for line in world.history.log_lines) == 4
    assert all(signed_by(world, name, 5_000) for name in "ABCD")
