"""Tests of number formatting."""

import pytest

from chandlery.bench.results.document import (
    format_count,
    format_milliseconds,
    format_number,
    format_percent,
    format_seconds,
    join_with_and,
    quantile_name,
)


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (None, "n/a"),
        (0, "0"),
        (0.012345, "0.0123"),
        (1.5, "1.5"),
        (99.96, "100"),
        (123.4, "123"),
        (1234567.0, "1,234,567"),
        (0.00000123, "0.00000123"),
    ],
)
def test_numbers_are_formatted_with_three_significant_digits(
    value: float | None, text: str
) -> None:
    assert format_number(value) == text


def test_durations_switch_from_milliseconds_to_seconds_at_one_second() -> None:
    assert format_milliseconds(12.34) == "12.3 ms"
    assert format_milliseconds(1234.0) == "1.23 s"
    assert (format_milliseconds(None), format_seconds(None)) == ("n/a", "n/a")
    assert format_seconds(6.04) == "6.04 s"


def test_fraction_below_one_is_never_rounded_to_100_percent() -> None:
    assert format_percent(1.0) == "100 %"
    assert format_percent(0.999999) == "> 99.99 %"
    assert format_percent(0.98765) == "98.77 %"


def test_formatters_render_percentile_labels_plurals_and_lists_in_english() -> None:
    assert [quantile_name(q) for q in (0.5, 0.99, 0.999)] == ["p50", "p99", "p99.9"]
    assert [format_count(n, "order") for n in (1, 2000)] == ["1 order", "2,000 orders"]
    assert join_with_and(["a", "b", "c"]) == "a, b and c"
