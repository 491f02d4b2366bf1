"""Tests that every fault is listed with its mechanism or the reason it
is unavailable.
"""

from chandlery.bench.faults.cgroups import why_no_cgroups
from chandlery.bench.faults.injector import KINDS, capabilities, format_capabilities


def test_list_of_fault_injection_capabilities_includes_every_fault_kind() -> None:
    assert set(KINDS) <= {item.name for item in capabilities()}


def test_each_fault_kind_states_how_it_is_injected_or_why_it_is_unavailable() -> None:
    for item in capabilities():
        assert item.mechanism or item.unavailable_reason, item.name


def test_kernel_faults_are_offered_only_when_cgroups_work() -> None:
    offered = {
        item.unavailable_reason
        for item in capabilities()
        if item.mechanism.startswith("kernel")
    }
    assert why_no_cgroups() in offered


def test_capability_table_gives_a_reason_for_unavailable_faults() -> None:
    text = "\n".join(format_capabilities())
    assert "fsync-error" in text
    (lies,) = [line for line in format_capabilities() if line.startswith("lies")]
    assert "no" in lies.split()
    assert "chandlery simulate" in lies
