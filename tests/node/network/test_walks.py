"""Random walks through an operator's life; `walk.py` has the steps and the checks."""

from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from tests.node.network.operated import Network
from tests.node.network.walk import Walk

SHORT = [(seed, 1) for seed in (101, 102)]
LONG = [pytest.param(seed, 5, marks=pytest.mark.long) for seed in range(50)]


@pytest.mark.timeout(1_200)
@pytest.mark.parametrize(("seed", "steps"), [*SHORT, *LONG])
def test_the_chain_and_the_shop_work_after_a_walk(
    tmp_path: Path, seed: int, steps: int
) -> None:
    random = Random(seed)
    with closing(Network(tmp_path, random.choice([3, 4, 4, 5]))) as network:
        walk = Walk(network, random)
        walk.take(steps)
        walk.check()
