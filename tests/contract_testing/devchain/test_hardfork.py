"""Tests of hard fork rules and of oversized contracts on a dev chain."""

from pathlib import Path

import pytest

from chandlery.node.chain.hardforks import Hardfork
from tests.contract_testing.devchain.asking import Asked, dev_chain
from tests.node.execution.assembler import code

AT = "0x" + "77" * 20
ONE, BYTE = code(1), b"\x60\x01"
PUSH0 = b"\x5f\x5f"
MCOPY = BYTE * 3 + b"\x5e"
CLZ = BYTE + b"\x1e"
SINCE = {PUSH0: Hardfork.SHANGHAI, MCOPY: Hardfork.CANCUN, CLZ: Hardfork.OSAKA}


@pytest.fixture(params=list(Hardfork), ids=lambda fork: fork.lowercase_name)
def fork(request: pytest.FixtureRequest) -> Hardfork:
    """Run the test once per hard fork."""
    found: Hardfork = request.param
    return found


async def test_opcodes_are_available_from_their_hardfork(fork: Hardfork) -> None:
    async with dev_chain(hardfork=fork.lowercase_name) as ask:
        for program, since in SINCE.items():
            await ask("anvil_setCode", AT, "0x" + program.hex())
            receipt = await ask.send(to=AT, gas="0x20000")
            assert (receipt["status"] == "0x1") == (fork >= since), program.hex()
        info = await ask("anvil_nodeInfo")
        assert info["hardFork"].lower() == fork.lowercase_name


async def test_calldata_floor_applies_from_prague_and_initcode_gas_from_shanghai(
    fork: Hardfork,
) -> None:
    data = "0x" + "01" * 1_000
    async with dev_chain(hardfork=fork.lowercase_name) as ask:
        paid = await ask.send(to=AT, data=data)
        floor = 40 if fork >= Hardfork.PRAGUE else 16
        assert int(paid["gasUsed"], 16) == 21_000 + 1_000 * floor
        # These 32 words of initcode stop immediately, so execution costs no gas.
        made = await ask.send(data="0x" + "00" * 1_024)
        initcode = 64 if fork >= Hardfork.SHANGHAI else 0
        usual = 53_000 + 1_024 * 4 + initcode
        assert int(made["gasUsed"], 16) == usual
        [row] = await ask("trace_transaction", made["transactionHash"])
        assert row["result"]["gasUsed"] == "0x0"


async def test_selfdestruct_deletes_code_only_before_cancun(fork: Hardfork) -> None:
    async with dev_chain(hardfork=fork.lowercase_name) as ask:
        await ask("anvil_setCode", AT, "0x33ff")  # CALLER SELFDESTRUCT
        await ask.send(to=AT, gas="0x20000")
        is_there = await ask("eth_getCode", AT, "latest") != "0x"
        assert is_there == (fork >= Hardfork.CANCUN)


async def test_eth_config_matches_the_active_hardfork(fork: Hardfork) -> None:
    async with dev_chain(hardfork=fork.lowercase_name) as ask:
        current = (await ask("eth_config"))["current"]
        beacon = current["systemContracts"].get("BEACON_ROOTS_ADDRESS")
        assert (beacon is not None) == (fork >= Hardfork.CANCUN)
        assert ("P256VERIFY" in current["precompiles"]) == (fork >= Hardfork.OSAKA)
        if beacon:
            assert await ask("eth_getCode", beacon, "latest") != "0x"
        # Every fork has the SHA-256 precompile. Here it hashes empty input.
        found = await ask("eth_call", {"to": "0x" + f"{2:040x}"}, "latest")
        assert found.startswith("0xe3b0c442")


async def test_dump_from_newer_hardfork_loads_on_older_hardfork(fork: Hardfork) -> None:
    async with dev_chain() as ask:
        dump = await ask("anvil_dumpState")
    async with dev_chain(hardfork=fork.lowercase_name) as ask:
        assert await ask("anvil_loadState", dump)
        assert (await ask.send(to=AT))["status"] == "0x1"


async def test_transaction_gas_cap_applies_from_osaka(fork: Hardfork) -> None:
    async with dev_chain(hardfork=fork.lowercase_name) as ask:
        if fork < Hardfork.OSAKA:
            await ask.send(to=AT, gas=hex(2**24 + 1))
            return
        await ask.send(to=AT, gas=hex(2**24))
        with pytest.raises(Asked, match="16777216"):
            await ask.send(to=AT, gas=hex(2**24 + 1))
        await ask("eth_call", {"to": AT, "gas": hex(2**25)}, "latest")


def creating(size: int) -> str:
    """Return initcode that deploys `size` zero bytes: PUSH3 size PUSH1 0 RETURN."""
    return f"0x62{size:06x}6000f3"


async def test_code_size_limit_option_allows_larger_contracts(executor: str) -> None:
    async with dev_chain(code_size_limit=40_000, gas_limit=10**8) as ask:
        made = await ask.send(data=creating(40_000), gas=hex(10**7))
        found = await ask("eth_getCode", made["contractAddress"], "latest")
        assert len(found) == 2 + 2 * 40_000
        refused = await ask.send(data=creating(40_001), gas=hex(10**7))
        assert refused["status"] == "0x0"
        with pytest.raises(Asked, match="size"):
            await ask("eth_estimateGas", {"data": creating(40_001)})
        initcode = creating(1) + "00" * (80_000 - 7)
        assert (await ask.send(data=initcode, gas=hex(10**7)))["status"] == "0x1"
        with pytest.raises(Asked, match="initcode"):
            await ask.send(data=initcode + "00", gas=hex(10**7))


async def test_persisted_chain_keeps_its_hardfork(
    tmp_path: Path, executor: str
) -> None:
    if executor != "pyevm":
        pytest.skip("what is kept is the same")
    async with dev_chain(directory=tmp_path, hardfork="london") as ask:
        await ask("anvil_setCode", AT, "0x5f")
        assert (await ask.send(to=AT, gas="0x20000"))["status"] == "0x0"
    async with dev_chain(directory=tmp_path) as ask:
        assert (await ask.send(to=AT, gas="0x20000"))["status"] == "0x0"
        assert await ask.height() == 2
