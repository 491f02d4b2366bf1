"""Tests of BLOCKHASH in calls at blocks that a dev chain added without execution."""

import pytest

from chandlery.contract_testing.devchain.fork_settings import ForkSettings
from tests.contract_testing.devchain.asking import Asker, dev_chain

AT = "0x" + "77" * 20
BLOCKHASH = {AT: {"code": "0x5f35405f5260205ff3"}}


async def assert_hashes(ask: Asker, *heights: int) -> None:
    """Assert that a call at each height sees exactly the 256 blocks before it."""
    for height in heights:
        for wanted in (height - back for back in (0, 1, 2, 100, 255, 256, 257)):
            if wanted < 0:
                continue
            expected = "0x" + "00" * 32
            if 1 <= height - wanted <= 256:
                expected = (await ask.block(hex(wanted)))["hash"]
            call = {"to": AT, "data": f"0x{wanted:064x}"}
            found = await ask("eth_call", call, hex(height), BLOCKHASH)
            assert found == expected, (height, wanted)


async def test_blockhash_is_correct_in_and_around_bulk_mined_blocks():
    async with dev_chain() as ask:
        await ask("anvil_mine", 3)
        await ask("anvil_mine", 2_000)
        await ask("anvil_mine", 2_000)
        await assert_hashes(ask, 4, 5, 6, 200, 1_000, 1_747, 1_900, 2_002, 2_003)
        await assert_hashes(ask, 2_004, 2_005, 2_100, 4_002, 4_003)


@pytest.mark.parametrize("depth", [1, 500, 1_900])
async def test_blockhash_is_correct_after_rollback_into_bulk_mined_blocks(depth):
    async with dev_chain() as ask:
        await ask("anvil_mine", 2_000)
        await ask("anvil_rollback", depth)
        await assert_hashes(ask, 2_000 - depth)
        await ask.send(to=AT, value="0x5")
        await assert_hashes(ask, 1_999 - depth, 2_000 - depth, 2_001 - depth)


async def test_blockhash_in_bulk_mined_fork_returns_upstream_hashes(origin, door):
    await origin("anvil_mine", 5)
    async with dev_chain(fork=ForkSettings(door.url)) as ask:
        await ask("anvil_mine", 2_000)
        await assert_hashes(ask, 7, 102, 1_000, 2_004)
