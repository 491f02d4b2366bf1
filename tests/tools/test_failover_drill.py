"""Tests that the failover drills run, and that the short lease loses no order."""

import os

import pytest

from tools.failover_drill import main

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="cgroups need root")


def test_target_without_standbys_is_refused(capsys: pytest.CaptureFixture) -> None:
    assert main(["faults", "--target", "single"]) == 1
    assert "with standbys" in capsys.readouterr().err


@needs_root
@pytest.mark.long
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("command", ["faults", "saturation --seconds 20"])
def test_short_lease_loses_no_acknowledged_order(command: str) -> None:
    assert main(command.split()) == 0
