"""Tests that a dev chain withstands bad parameters and concurrent clients."""

import asyncio
import itertools
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from chandlery.common.ethereum import rlp
from chandlery.node.networks.mnemonic import derive_accounts
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.secp256k1 import PrivateKey
from tests.contract_testing.devchain.asking import Asked, Asker, dev_chain
from tools.devchain_client import (
    BlockingRpcClient,
    DevChainProcess,
    chandlery_dev_command,
    encode_rpc_batch,
    parse_rpc_result,
)
from tools.sample_orders import CHAIN_ID

AT = "0x" + "77" * 20
VALUES: list[Any] = [
    None,
    True,
    -1,
    1.5,
    "",
    "0x",
    "0xzz",
    "0x" + "f" * 63,
    "0x" + "f" * 64,
    "0x" + "f" * 65,
    2**63,
    AT,
    [],
    [AT],
    {},
    {"from": AT},
    {"from": 5, "to": AT},
    {"from": AT, "to": AT, "value": "0x" + "f" * 64},
    {"from": AT, "to": AT, "gas": "0x" + "f" * 16},
    {"from": AT, "data": "0x" + "00" * 60_000},
    {"depth": "0x" + "f" * 20},
    {"blocks": "0x" + "f" * 20},
    {"timestamp": "0x" + "f" * 16},
    {"tracer": [], "tracerConfig": 5},
    "latest",
]
INTERNAL = -32603


async def code_of(ask: Asker, method: str, params: list[Any]) -> int:
    """Return the call's error code, or 0 if it succeeds."""
    try:
        await ask(method, *params)
    except Asked as error:
        return int(error.code)
    return 0


async def dev_methods() -> list[str]:
    """Return all method names, without the aliases of dev methods."""
    async with dev_chain() as ask:
        names = sorted(ask.node.dispatcher.method_names)
    kept = [name for name in names if not name.startswith(("evm_", "hardhat_"))]
    return [*kept, "evm_mine", "evm_mine_detailed"]


METHODS = asyncio.run(dev_methods())


@pytest.mark.parametrize("method", METHODS)
async def test_malformed_rpc_parameters_never_cause_an_internal_error(
    method: str,
) -> None:
    async with dev_chain() as ask:
        await ask("anvil_setBalance", AT, "0x" + "f" * 64)
        await ask("anvil_autoImpersonateAccount", True)
        some = [[a] for a in VALUES]
        some += [[AT, a] for a in VALUES]
        some += [[AT, a, b] for a, b in itertools.product(VALUES[4:12], repeat=2)]
        broken = [p for p in ([], *some) if await code_of(ask, method, p) == INTERNAL]
        assert broken == []
        # The chain still works after all those calls.
        await ask("anvil_reset")
        await ask("evm_mine")
        assert await ask.height() == 1


# With concurrent clients, every transaction must eventually be mined. Each client uses
# its own account and a shared one, whose nonces therefore arrive out of order.

CLIENTS = 8
TURNS = {"native": (300, 200), "pyevm": (30, 20)}
"""Number of transactions per client: from its own account, and from the shared one."""
TO = b"\x11" * 20
CHUNK = 50


def payment(key: PrivateKey, nonce: int) -> str:
    """Return a signed transfer of 1 wei."""
    numbers = (CHAIN_ID, nonce, 10**9, 10**11, 21_000)
    fields: list[rlp.RlpItem] = [*map(rlp.from_int, numbers), TO, b"\x01", b"", []]
    signature = key.sign(keccak256(b"\x02" + rlp.encode(fields)))
    halves = (signature[:32].lstrip(b"\0"), signature[32:64].lstrip(b"\0"))
    raw = b"\x02" + rlp.encode([*fields, rlp.from_int(signature[64]), *halves])
    return "0x" + raw.hex()


def plan(own_turns: int, shared_turns: int) -> list[list[str]]:
    """Return each client's transactions, in sending order."""
    shared, *own = derive_accounts()
    plans = []
    for at in range(CLIENTS):
        mine = [payment(own[at], nonce) for nonce in range(own_turns)]
        common = [payment(shared, turn * CLIENTS + at) for turn in range(shared_turns)]
        mixed = zip(mine[:shared_turns], common, strict=True)
        plans.append([raw for pair in mixed for raw in pair] + mine[shared_turns:])
    return plans


def send_all(url: str, raws: Sequence[str]) -> list[str]:
    with BlockingRpcClient(url) as client:
        return [client.call_rpc("eth_sendRawTransaction", raw) for raw in raws]


@pytest.mark.slow
@pytest.mark.parametrize(
    "executor", [pytest.param("native", marks=pytest.mark.long), "pyevm"], indirect=True
)
def test_every_transaction_of_many_clients_gets_its_receipt(executor: str) -> None:
    plans = plan(*TURNS[executor])
    total = sum(map(len, plans))
    with DevChainProcess(chandlery_dev_command(executor)) as dev:
        with ThreadPoolExecutor(CLIENTS) as pool:
            sent = list(pool.map(send_all, [dev.url] * CLIENTS, plans))
        hashes = [at for each in sent for at in each]
        assert len(set(hashes)) == total
        with BlockingRpcClient(dev.url) as client:
            for start in range(0, total, CHUNK):
                asked = encode_rpc_batch(
                    "eth_getTransactionReceipt", hashes[start : start + CHUNK]
                )
                found = parse_rpc_result(client.post_request_body(asked))
                assert [receipt["status"] for receipt in found] == ["0x1"] * CHUNK
            balance = client.call_rpc("eth_getBalance", "0x" + TO.hex(), "latest")
            assert int(balance, 16) == total
            status = client.call_rpc("txpool_status")
            assert status == {"pending": "0x0", "queued": "0x0"}
