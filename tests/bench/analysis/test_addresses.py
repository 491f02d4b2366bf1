"""Tests of the rule that decides whether an address change was lost."""

from dataclasses import replace
from hashlib import shake_128

import pytest

from chandlery.bench.analysis.audit.orders import run_correctness_checks
from chandlery.bench.errors import BenchError
from chandlery.bench.results.folder import write_json
from chandlery.bench.results.history import read_audit
from chandlery.bench.results.samples import (
    AuditSnapshot,
    OperationRecord,
    RequestAttempt,
    StoredAddress,
    audit_json,
    encode_record,
)
from chandlery.bench.shop.data import add_addresses_to_audit
from chandlery.bench.workload.shop import address_written_by_step
from chandlery.common.ethereum.keccak import keccak256

WITHOUT_ADDRESSES = AuditSnapshot((), None, None, None)


def change(session, sent_ns, final_ns, outcomes=("ok",)):
    return OperationRecord(
        session=session,
        step=2,
        customer=7,
        operation="change_address",
        reference=str(session),
        quantity=1,
        intended_ns=sent_ns,
        sent_ns=sent_ns,
        accepted_ns=None,
        final_ns=final_ns,
        outcome=outcomes[-1],
        order=None,
        amount=None,
        attempts=tuple(RequestAttempt(sent_ns, final_ns, o, None) for o in outcomes),
    )


def holding(session, customer=7):
    digest = keccak256(address_written_by_step(session, 2)).hex()
    return replace(WITHOUT_ADDRESSES, addresses=(StoredAddress(customer, digest),))


def address_check(records, audit):
    _, checks = run_correctness_checks(records, audit)
    return next((check for check in checks if "address" in check.name), None)


@pytest.mark.parametrize(
    ("other", "winners"),
    [
        pytest.param(change(2, 0, 9), [1], id="earlier"),
        pytest.param(change(2, 21, 30), [2], id="later"),
        pytest.param(change(2, 0, 10), [1, 2], id="touching"),
        pytest.param(change(2, 12, 15), [1, 2], id="concurrent"),
        pytest.param(change(2, 0, 9, ["unknown", "ok"]), [1, 2], id="retried"),
        pytest.param(change(2, 0, 9, ["unknown"]), [1, 2], id="earlier unknown"),
        pytest.param(change(2, 21, 30, ["unknown"]), [1, 2], id="later unknown"),
        pytest.param(change(2, 0, 9, ["failed"]), [1], id="earlier failed"),
        pytest.param(change(2, 21, 30, ["failed"]), [1], id="later failed"),
    ],
)
def test_only_a_change_that_may_have_been_applied_last_passes(other, winners):
    records = [change(1, 10, 20), other]
    assert [n for n in range(3) if address_check(records, holding(n)).passed] == winners


def test_a_missing_address_fails_and_names_the_customer():
    check = address_check([change(1, 0, 1)], holding(1, customer=8))
    assert check.passed is False
    assert check.detail == "1 of 1: customer 7"


def test_the_check_needs_addresses_and_an_acknowledged_change():
    assert address_check([change(1, 0, 1)], WITHOUT_ADDRESSES) is None
    assert address_check([change(1, 0, 1, ["unknown"])], holding(0)) is None


async def test_unreadable_addresses_are_not_audited():
    async def refuse():
        raise BenchError("no such route")

    audit = await add_addresses_to_audit(WITHOUT_ADDRESSES, refuse())
    check = address_check([change(1, 0, 1)], audit)
    assert check.passed is None
    assert "no such route" in check.detail


def test_addresses_are_stored_with_the_audit(tmp_path):
    write_json(tmp_path / "audit.json", audit_json(holding(1)))
    assert read_audit(tmp_path / "audit.json") == holding(1)


@pytest.mark.parametrize(("version", "passes"), [(4, True), (5, False)])
def test_address_without_an_envelopes_prefix_passes_only_in_an_old_audit(
    tmp_path, version, passes
):
    digest = keccak256(shake_128(b"address/1/3").digest(125)).hex()
    audit = replace(WITHOUT_ADDRESSES, addresses=(StoredAddress(7, digest),))
    write_json(tmp_path / "audit.json", audit_json(audit) | {"format": version})
    (tmp_path / "history.jsonl").write_bytes(encode_record(change(1, 0, 1)))
    check = address_check([change(1, 0, 1)], read_audit(tmp_path / "audit.json"))
    assert check.passed is passes
