"""Random walks through an operator's life; `walk.py` has the steps and the checks."""

from contextlib import closing
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from tests.node.network.operated import CONSENSUS, Network, shorten_history
from tests.node.network.walk import Walk

WALKS = [*((seed, 2, True) for seed in range(50)), (50, 2, False)]
"""Each walk's seed, its number of random steps, and whether nodes keep fewer blocks."""


@pytest.mark.long
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize(("seed", "steps", "is_scaled"), WALKS)
def test_chain_and_shop_invariants_hold_after_random_operator_actions(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    seed: int,
    steps: int,
    is_scaled: bool,
) -> None:
    if is_scaled:
        shorten_history(monkeypatch)
    random = Random(seed)
    # Fewer empty blocks save CPU time, and give a node longer before its peers prune.
    consensus = replace(CONSENSUS, empty_block_period_ms=2_500, round_timeout_ms=2_000)
    with closing(Network(tmp_path, random.choice([3, 4, 4, 5]), consensus)) as network:
        walk = Walk(network, random)
        walk.take(steps)
        walk.check()
