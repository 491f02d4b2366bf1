"""Runs every fixed and random vector against the rules and the deployed contract."""

from typing import Any

import pytest

from chandlery.shop_contract.conformance import (
    ConformanceTestVector,
    ContractAdapter,
    ModelAdapter,
    load_vectors,
    run_vector,
)
from chandlery.shop_contract.conformance.random_vectors import generate_random_vector
from chandlery.shop_contract.conformance.runner import parse_integer, parse_vectors
from chandlery.shop_contract.rules import OrderAction, RejectionReason
from tests.shop_contract.chain_shop import EvmShop

VECTORS = load_vectors()
# No vector can trigger these reasons. Hostile receivers are tested in test_hostile.py,
# and the zero address in test_contract.py.
OUT_OF_REACH = {RejectionReason.PAYMENT_FAILED, RejectionReason.INVALID_ACCOUNT}


@pytest.mark.parametrize("vector", VECTORS, ids=str)
def test_reference_model_passes_the_conformance_vectors(
    vector: ConformanceTestVector,
) -> None:
    assert run_vector(vector, ModelAdapter()) == []


@pytest.mark.parametrize(
    "vector",
    [
        v
        for v in VECTORS
        if v.required_capabilities <= ContractAdapter.DEFAULT_CAPABILITIES
    ],
    ids=str,
)
def test_contract_passes_the_conformance_vectors(vector: ConformanceTestVector) -> None:
    assert run_vector(vector, ContractAdapter(EvmShop())) == []


def test_vectors_cover_every_reachable_rejection_reason() -> None:
    expected = {
        step["expect"].removeprefix("rejected: ")
        for vector in VECTORS
        for step in vector.steps
        if step.get("expect", "ok") != "ok"
    }
    assert expected == set(RejectionReason) - OUT_OF_REACH


def test_contract_supports_all_conformance_vectors_except_deferred_payment() -> None:
    left_out = [
        v
        for v in VECTORS
        if not v.required_capabilities <= ContractAdapter.DEFAULT_CAPABILITIES
    ]
    assert {v.name.split(":")[0] for v in left_out} == {"two_steps"}


# Random vectors come from a seed, with the rules supplying the expected results.

LENGTH = 50
SEEDS = range(8)


def test_random_conformance_vector_is_deterministic_for_a_seed() -> None:
    assert generate_random_vector(7, 30) == generate_random_vector(7, 30)
    assert generate_random_vector(7, 30) != generate_random_vector(8, 30)


@pytest.mark.slow
def test_random_vectors_include_accepted_and_rejected_operations() -> None:
    steps = [
        s for seed in range(60) for s in generate_random_vector(seed, 60, True).steps
    ]
    taken = {step["op"] for step in steps if "expect" not in step}
    refused = {step["op"] for step in steps if "expect" in step}
    assert set(OrderAction) < taken & refused
    assert {"place", "place_batch", "place_unpaid", "withdraw"} < taken & refused
    assert {"transfer_ownership", "accept_ownership"} < taken & refused


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.slow
def test_contract_matches_the_reference_model_on_random_vectors(seed: int) -> None:
    vector = generate_random_vector(seed, LENGTH)
    assert run_vector(vector, ContractAdapter(EvmShop())) == []


def test_reference_model_passes_its_own_random_vectors() -> None:
    assert run_vector(generate_random_vector(1, LENGTH, True), ModelAdapter()) == []


# In user-written vectors, a misspelt field must not silently disable a check.

PLACE = {"op": "place", "by": "ada", "reference": "a", "payment": "1000"}


def parse(step: dict[str, Any]) -> None:
    vector = {"name": "mine", "steps": [step]}
    parse_vectors({"form": 1, "vectors": [vector]}, "mine.json")


@pytest.mark.parametrize(
    ("step", "told"),
    [
        ({**PLACE, "expct": "rejected"}, "step 1: place .*'expct'.*'expect'"),
        ({"op": "plce"}, "'plce'.*'place'"),
        (
            {"op": "place_batch", "orders": [{"quantty": 2}]},
            "order .*'quantty'.*'quantity'",
        ),
    ],
)
def test_conformance_vector_with_a_misspelt_field_or_operation_is_rejected(
    step: dict[str, Any], told: str
) -> None:
    parse(PLACE)
    with pytest.raises(ValueError, match=told):
        parse(step)


@pytest.mark.parametrize("value", [1.5, True, "1_000", "\u0661", "1.0", None])
def test_non_integer_number_in_a_conformance_vector_is_rejected(value: object) -> None:
    assert (parse_integer("-3"), parse_integer(3)) == (-3, 3)
    with pytest.raises(ValueError, match="must be integers"):
        parse_integer(value)
