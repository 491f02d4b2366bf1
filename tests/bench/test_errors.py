"""Tests of the bounds on numeric command-line arguments."""

import pytest

from chandlery.bench.errors import BenchError, check_range


@pytest.mark.parametrize("value", [float("nan"), float("inf"), 0.0, -1.0])
def test_numeric_option_outside_its_range_is_rejected(value: float) -> None:
    assert check_range("--rate", 5.0, 1, 10) == 5.0
    with pytest.raises(BenchError, match="--rate: a number from 1 to 10, not"):
        check_range("--rate", value, 1, 10)
