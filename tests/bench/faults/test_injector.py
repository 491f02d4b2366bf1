"""Tests that every fault is listed with its mechanism or the reason it
is unavailable.
"""

from chandlery.bench.faults.cgroups import no_cgroups
from chandlery.bench.faults.injector import KINDS, capabilities, lines


def test_every_kind_that_can_be_asked_for_is_listed() -> None:
    assert set(KINDS) <= {item.name for item in capabilities()}


def test_each_has_means_or_a_reason() -> None:
    for item in capabilities():
        assert item.means or item.why_not, item.name


def test_the_kernel_is_offered_exactly_where_it_answers() -> None:
    offered = {
        item.why_not for item in capabilities() if item.means.startswith("kernel")
    }
    assert no_cgroups() in offered


def test_the_table_says_no_with_a_reason() -> None:
    text = "\n".join(lines())
    assert "fsync-error" in text
    (lies,) = [line for line in lines() if line.startswith("lies")]
    assert "no" in lies.split()
    assert "chandlery simulate" in lies
