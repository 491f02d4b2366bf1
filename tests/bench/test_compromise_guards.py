"""What the fault `compromise` refuses to touch, and whom it censors."""

import json
from types import SimpleNamespace

import pytest

from chandlery.bench.errors import BenchError
from chandlery.bench.faults.compromise import (
    Deeds,
    choose_censored_customer,
    compromised,
    victims_of_fork,
)
from chandlery.bench.faults.equipment import FaultTools
from chandlery.bench.faults.injector import FaultInjector, FaultUnavailable
from chandlery.bench.faults.storage import ServerStorage
from chandlery.bench.results.descriptor import parse_descriptor
from chandlery.bench.workload.fault_kinds import CREDENTIAL_FAULTS
from chandlery.bench.workload.schedule import Session, SessionStep

SHOP = {"database": "database", "app1": "web"}
CHAIN = {"node1": "validator", "node2": "validator"}


def descriptor_of(roles):
    """Return a descriptor with port 0, to which nobody can connect."""
    endpoint = {"url": "http://127.0.0.1:0", "protocol": "http"}
    chain = {"chain": {"chain_id": 1, "genesis_hash": "0x"}} if roles is CHAIN else {}
    return {
        "schema": 1,
        "world": "chain" if chain else "central",
        "rung": "test",
        "durability": "none",
        "endpoints": [endpoint | {"component": name} for name in roles],
        "components": [{"name": name, "role": role} for name, role in roles.items()],
        **chain,
    }


@pytest.mark.parametrize("kind", ["compromise", *CREDENTIAL_FAULTS])
async def test_a_target_that_chandlery_did_not_start_is_refused(kind):
    injector = FaultInjector(None, SimpleNamespace(links=()), FaultTools())
    with pytest.raises(FaultUnavailable, match="that chandlery started"):
        await injector.begin(kind, "node1")


@pytest.mark.parametrize(
    ("roles", "admin", "component", "account", "reason"),
    [
        ({"app1": "web"}, {}, "app1", "", "did not start this database"),
        (SHOP, {"service": True}, "database", "", "built-in shop"),
        (CHAIN, {}, "node1", "", "built-in shop"),
        (SHOP, {}, "app1", "", "neither a validator nor a database"),
        (SHOP, {}, "db9", "", "there is no"),
        (SHOP, {}, "database", "anna", "account number"),
        (SHOP, {}, "database", "9" * 30, "account number"),
    ],
)
async def test_anything_but_a_server_of_the_shop_is_refused_before_any_request(
    tmp_path, roles, admin, component, account, reason
):
    (tmp_path / "descriptor.json").write_text(json.dumps(descriptor_of(roles)))
    (tmp_path / "admin.json").write_text(json.dumps(admin))
    with pytest.raises(BenchError, match=reason):
        async with compromised(tmp_path, None, [component], account, Deeds()):
            pytest.fail("the fault began")


@pytest.mark.parametrize(
    ("kind", "roles", "admin", "reason"),
    [
        ("mistaken-write", {"app1": "web"}, {}, "did not start this database"),
        ("mistaken-write", CHAIN, {}, "built-in shop"),
        ("stolen-credentials", {"app1": "web"}, {}, "did not start this database"),
        ("stolen-credentials", SHOP, {"service": True}, "built-in shop"),
    ],
)
async def test_credentials_are_not_used_on_a_foreign_database_or_application(
    tmp_path, kind, roles, admin, reason
):
    (tmp_path / "descriptor.json").write_text(json.dumps(descriptor_of(roles)))
    (tmp_path / "admin.json").write_text(json.dumps(admin))
    tools = FaultTools(folder=tmp_path, storage=ServerStorage(tmp_path, roles))
    with pytest.raises(FaultUnavailable, match=reason):
        await FaultInjector(None, None, tools).begin(kind, next(iter(roles)))


@pytest.mark.parametrize(
    ("size", "dishonest", "victims"), [(4, 1, 0), (4, 2, 1), (7, 2, 0), (7, 3, 2)]
)
def test_validators_try_a_fork_only_if_both_halves_can_reach_a_quorum(
    tmp_path, size, dishonest, victims
):
    names = [f"node{n}" for n in range(size)]
    components = [{"name": name, "role": "validator"} for name in names]
    descriptor = descriptor_of(CHAIN) | {"components": components}
    (tmp_path / "descriptor.json").write_text(json.dumps(descriptor))
    assert len(victims_of_fork(tmp_path, names[:dishonest])) == victims


def test_an_operator_who_did_nothing_leaves_no_evidence():
    assert not Deeds(by_validators=True).describe()
    assert Deeds(false_answers_sent=1).describe()


@pytest.mark.parametrize(("component", "customer"), [("node1", 2), ("node2", 1)])
def test_the_censored_customer_orders_at_the_liar_during_the_fault(component, customer):
    def session(start_s, customer, operation="place_order"):
        return Session(0, start_s, customer, "", (SessionStep(operation, 0, 0, 1, ""),))

    early = [session(1, 4), session(2, 4)]
    during = [session(14, 6, "browse"), session(15, 2), session(15, 1), session(16, 1)]
    descriptor = parse_descriptor(descriptor_of(CHAIN))
    sessions = [*early, *during, session(25, 4)]
    period_s = (10, 20)
    assert (
        choose_censored_customer(sessions, period_s, descriptor, component) == customer
    )
    assert choose_censored_customer(early, period_s, descriptor, component) is None
