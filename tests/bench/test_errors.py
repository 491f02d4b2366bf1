"""Tests of the bounds on numeric command-line arguments."""

import pytest

from chandlery.bench.errors import BenchError, within


@pytest.mark.parametrize("value", [float("nan"), float("inf"), 0.0, -1.0])
def test_a_number_of_the_command_line_keeps_to_its_bounds(value: float) -> None:
    assert within("--rate", 5.0, 1, 10) == 5.0
    with pytest.raises(BenchError, match="--rate: a number from 1 to 10, not"):
        within("--rate", value, 1, 10)
