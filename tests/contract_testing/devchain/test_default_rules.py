"""New dev chains run osaka with its gas cap; stored chains keep their rules."""

import logging

import pytest

from chandlery.contract_testing.devchain.fork_settings import ForkSettings
from tests.contract_testing.devchain.asking import Asked, dev_chain
from tests.contract_testing.devchain.door import Door

AT = "0x" + "77" * 20
CLZ = {"data": "0x60011e5f5260205ff3"}
ABOVE_THE_CAP = hex(2**24 + 1)


async def rules_of(ask):
    """Return the hard fork, and whether transaction gas is capped."""
    fork = (await ask("anvil_nodeInfo"))["hardFork"].lower()
    try:
        assert (await ask.send(to=AT, gas=ABOVE_THE_CAP))["status"] == "0x1"
    except Asked as error:
        assert "--disable-tx-gas-limit" in str(error)  # noqa: PT017
        return fork, True
    return fork, False


@pytest.mark.parametrize(
    ("settings", "rules"),
    [
        ({}, ("osaka", True)),
        ({"enable_tx_gas_limit": False}, ("osaka", False)),
        ({"compat": "anvil"}, ("osaka", False)),
        ({"compat": "anvil", "enable_tx_gas_limit": True}, ("osaka", True)),
        ({"hardfork": "prague"}, ("prague", False)),
    ],
)
async def test_chain_keeps_its_hardfork_rules_after_restart(settings, rules, tmp_path):
    async with dev_chain(directory=tmp_path, **settings) as ask:
        assert await rules_of(ask) == rules
    for later in ({}, {"hardfork": "osaka"}):
        async with dev_chain(directory=tmp_path, **later) as ask:
            assert await rules_of(ask) == rules


@pytest.mark.parametrize("fork", ["prague", "osaka"])
async def test_fork_uses_upstream_hardfork_rules_even_offline(caches, fork):
    async with dev_chain(hardfork=fork) as origin:
        await origin("anvil_mine")
        door = Door(origin)
        await door.open()
        settings = ForkSettings(door.url, block=1, retries=0)
        try:
            async with dev_chain(fork=settings) as ask:
                assert await rules_of(ask) == (fork, fork == "osaka")
        finally:
            await door.close()
    async with dev_chain(fork=settings) as ask:
        assert await rules_of(ask) == (fork, fork == "osaka")


async def test_opcode_or_precompile_of_a_later_hardfork_suggests_the_hardfork_flag(
    caplog,
):
    async with dev_chain() as ask:
        assert await ask.number("eth_call", CLZ) == 255
    async with dev_chain(hardfork="shanghai") as ask:
        for code, fork in [(CLZ, "osaka"), ({"data": "0x5f5c"}, "cancun")]:
            with pytest.raises(Asked, match=f"^invalid opcode.*--hardfork {fork}"):
                await ask("eth_call", code)
        with pytest.raises(Asked, match=r"^invalid opcode$"):
            await ask("eth_call", {"data": "0xfe"})
        for address, fork in [(0x100, "osaka"), (0x0B, "prague"), (0x0A, "cancun")]:
            with caplog.at_level(logging.WARNING):
                call = {"to": f"0x{address:040x}", "data": "0x01"}
                assert await ask("eth_call", call) == "0x"
            assert f"--hardfork {fork}" in caplog.messages[-1]
