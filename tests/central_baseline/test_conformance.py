"""Runs the shared and random conformance vectors against the web API on
real servers.
"""

import asyncio
from collections.abc import Iterator
from contextlib import closing

import pytest

from chandlery.central_baseline import daemon
from chandlery.shop_contract.conformance import (
    ConformanceTestVector,
    ShopCapability,
    load_vectors,
    run_vector,
)
from chandlery.shop_contract.conformance.random_vectors import generate_random_vector
from tests.central_baseline.client import UpRung
from tests.central_baseline.conftest import up
from tests.central_baseline.web_shop import WebShop

LONG = pytest.mark.long


@pytest.fixture(scope="module")
def rung(tmp_path_factory: pytest.TempPathFactory) -> Iterator[UpRung]:
    """Yield a dedicated topology, because vectors empty the shop and freeze
    its clock.
    """
    folder = tmp_path_factory.mktemp("vectors")
    yield up(folder, "database")
    daemon.stop_deployment(folder)


@pytest.mark.parametrize("vector", load_vectors(), ids=str)
def test_web_shop_passes_the_conformance_vectors(
    rung: UpRung, vector: ConformanceTestVector
) -> None:
    ask_all(rung, vector)


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(n, marks=LONG) for n in range(1, 6))]
)
@pytest.mark.parametrize("two_steps", [False, True])
def test_web_shop_matches_the_reference_model_on_random_vectors(
    rung: UpRung, seed: int, two_steps: bool
) -> None:
    ask_all(rung, generate_random_vector(seed, 40, two_steps))


def test_web_shop_declares_every_optional_feature_of_the_conformance_suite() -> None:
    assert WebShop.abilities == frozenset(ShopCapability)


def ask_all(rung: UpRung, vector: ConformanceTestVector) -> None:
    with asyncio.Runner() as runner:
        shop = WebShop(rung, runner.run)
        with closing(shop):
            assert run_vector(vector, shop) == []
            assert shop.books_balance()
