"""Tests of funding and refunding, against a fake chain with a transaction pool."""

from pathlib import Path
from typing import Any, cast

import pytest
import rlp
from eth_account import Account as EthAccount

from chandlery.bench.clients import funds, refund
from chandlery.bench.clients.budget import assumed_workload_costs
from chandlery.bench.clients.funds import FundingAccounts, format_ether
from chandlery.bench.clients.http import JsonResponse
from chandlery.bench.clients.nodes import NodeClient
from chandlery.bench.clients.refund import AccountRefunder, RefundResult, used_accounts
from chandlery.bench.clients.wallets import (
    TRANSFER_GAS,
    Account,
    Fees,
    SignedTransaction,
    UnsignedTransaction,
)
from chandlery.bench.errors import BenchError
from chandlery.bench.progress import Terminal
from chandlery.bench.targets.funds import ExternalChainFunds
from chandlery.bench.targets.funds_record import FundsRecord, FundsRecordFile
from chandlery.common.redaction import redact_url

FEES = Fees(1, 1, None)
FEE = TRANSFER_GAS
USERS = [Account.from_seed("seed", number) for number in range(24)]
FUNDERS = [Account.from_seed("funders", number) for number in range(3)]
ELSEWHERE = b"\x11" * 20


class FakeChain:
    """A chain before London. Each request first makes a block with at most one
    transaction of each account.
    """

    def __init__(self, balances: dict[Account, int]) -> None:
        self.balances = {account.address: wei for account, wei in balances.items()}
        self.nonces: dict[str, int] = {}
        self.pool: dict[tuple[str, int], tuple[int, str, int]] = {}
        self.is_halted = False
        self.price = 1
        self.nodes = NodeClient(["http://node"])
        self.nodes._http = cast("Any", self)

    def add(self, raw: str) -> None:
        nonce, price, _, to, value, *_ = rlp.decode(bytes.fromhex(raw[2:]))
        key = EthAccount.recover_transaction(raw).lower(), int.from_bytes(nonce)
        if key not in self.pool or self.pool[key][0] < int.from_bytes(price):
            self.pool[key] = (
                int.from_bytes(price),
                "0x" + to.hex(),
                int.from_bytes(value),
            )

    def mine(self) -> None:
        for key in [key for key in self.pool if key[1] == self.nonces.get(key[0], 0)]:
            (sender, nonce), (price, to, value) = key, self.pool[key]
            if price >= self.price and self.balances[sender] >= value + FEE * price:
                del self.pool[key]
                self.balances[sender] -= value + FEE * price
                self.balances[to] = self.balances.get(to, 0) + value
                self.nonces[sender] = nonce + 1

    async def request(
        self, _: str, __: str, body: Any, is_write: bool = False
    ) -> JsonResponse:
        if not self.is_halted:
            self.mine()
        answers = [
            {"id": call["id"], "result": self._answer(call["method"], *call["params"])}
            for call in (body if isinstance(body, list) else [body])
        ]
        return JsonResponse(200, answers if isinstance(body, list) else answers[0], {})

    def _answer(self, method: str, first: Any = "", tag: Any = "") -> Any:
        if method == "eth_sendRawTransaction":
            return self.add(first)
        if method == "eth_getBalance":
            return hex(self.balances.get(first, 0))
        if method == "eth_getTransactionCount":
            nonce = self.nonces.get(first, 0)
            while tag == "pending" and (first, nonce) in self.pool:
                nonce += 1
            return hex(nonce)
        numbers = {"eth_chainId": 1, "eth_gasPrice": self.price, "eth_estimateGas": FEE}
        return hex(numbers[method]) if method in numbers else {"hash": "0xaa"}

    def spend(self, account: Account, nonce: int, wei: int) -> None:
        self.add(
            account.sign(
                FEES, nonce, UnsignedTransaction(ELSEWHERE, wei, b"", FEE)
            ).raw_hex
        )

    async def refund(self, *before: int) -> RefundResult:
        funders = {one.address: wei for one, wei in zip(FUNDERS, before, strict=False)}
        accounts = await used_accounts(self.nodes, "seed", 3)
        return await AccountRefunder(self.nodes, funders, lambda text: None).run(
            accounts, None
        )


@pytest.fixture(autouse=True)
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(refund, "NONCE_POLL_INTERVAL_S", 0)
    monkeypatch.setattr(refund, "NODE_STALL_TIMEOUT_S", 0)


async def provided(
    chain: FakeChain, needs: dict[Account, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def send(
        _: NodeClient, __: Any, transfers: list[SignedTransaction], *more: Any
    ) -> None:
        for transfer in transfers:
            chain.add(transfer.raw_hex)
            chain.mine()

    monkeypatch.setattr(funds, "send_transactions", send)
    source = FundingAccounts(chain.nodes, cast("Any", None), FUNDERS)
    await source.top_up(needs, FEES, lambda text: None)


async def test_accounts_are_fully_funded_from_several_funders_with_unequal_balances(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    chain = FakeChain({FUNDERS[1]: 10**6, FUNDERS[2]: 4 * 10**6, USERS[0]: 10**6})
    needs = dict.fromkeys(USERS[:3], 1_800_000)
    await provided(chain, needs, monkeypatch)
    assert {user: chain.balances[user.address] for user in needs} == needs


async def test_no_account_is_funded_if_the_funders_cannot_cover_the_total(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    chain = FakeChain({FUNDERS[0]: 10**18})
    with pytest.raises(BenchError, match=r"up to 1\.5 ether.* hold 1 ether"):
        await provided(chain, dict.fromkeys(USERS[:3], 10**18 // 2), monkeypatch)
    assert chain.balances == {FUNDERS[0].address: 10**18}


async def test_refund_returns_each_funders_contribution() -> None:
    chain = FakeChain(dict.fromkeys(USERS, 10**6 + FEE))
    assert await chain.refund(14 * 10**6, 10**7) == RefundResult(24 * 10**6, 0, 0, "")
    assert [chain.balances[one.address] for one in FUNDERS[:2]] == [14 * 10**6, 10**7]


async def test_refund_empties_accounts_that_have_pending_or_queued_transactions() -> (
    None
):
    chain = FakeChain(dict.fromkeys(USERS[:2], 10**6))
    for nonce in range(8):
        chain.spend(USERS[0], nonce, 1000)
    chain.spend(USERS[1], 1, 1000)  # It waits for nonce 0, which the refund uses.
    returned = 2 * 10**6 - 8 * (1000 + FEE) - 2 * FEE
    assert await chain.refund(0) == RefundResult(returned, 0, 0, "")


async def test_refund_replaces_a_pending_transaction_whose_gas_price_is_too_low() -> (
    None
):
    chain = FakeChain({USERS[0]: 10**6})
    chain.price = 2
    chain.spend(USERS[0], 0, 1000)
    assert await chain.refund(0) == RefundResult(10**6 - 2 * FEE, 0, 0, "")


async def test_failed_refund_succeeds_once_the_halted_chain_resumes() -> None:
    chain = FakeChain({USERS[0]: 10**6})
    chain.is_halted = True
    first = await chain.refund(0)
    assert (first.returned_wei, first.left_in_accounts_wei) == (0, 10**6)
    assert "no transaction was included" in first.incomplete_reason
    chain.is_halted = False
    assert (await chain.refund(0)).incomplete_reason == ""
    assert chain.balances[FUNDERS[0].address] == 10**6 - FEE


@pytest.mark.parametrize(
    ("url", "block_hash", "is_returned", "is_kept"),
    [
        pytest.param("http://node", "0xaa", True, False, id="same chain"),
        pytest.param("http://node", "0xbb", True, False, id="reorganized block"),
        pytest.param("http://other", "0xaa", True, True, id="possibly a fork"),
        pytest.param("http://other", "0xbb", False, True, id="another chain"),
    ],
)
async def test_record_of_leftover_funds_is_kept_until_refund_via_the_same_rpc_url(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    url: str,
    block_hash: str,
    is_returned: bool,
    is_kept: bool,
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    owner = FUNDERS[0]
    chain = FakeChain({Account.from_seed(owner.secret_seed("ab"), 0): 10**6})
    funders = {owner.address: str(10**6)}
    file = FundsRecordFile("ab")
    file.save(
        FundsRecord(redact_url(url), 1, block_hash, owner.address, "ab", 1, funders)
    )
    file.close(is_settled=False)
    user_funds = ExternalChainFunds(
        chain.nodes.urls, None, [owner], assumed_workload_costs(None), Terminal()
    )
    await user_funds._recover_abandoned_funds(chain.nodes)
    assert (owner.address in chain.balances) == is_returned
    assert file.path.exists() == is_kept


def test_account_seed_differs_for_each_funder_key_and_salt() -> None:
    seeds = {funder.secret_seed(salt) for funder in FUNDERS for salt in "ab"}
    assert len(seeds) == 6


@pytest.mark.parametrize(
    ("wei", "text"),
    [
        (0, "0"),
        (1, "0.000000000000000001"),
        (12_345 * 10**12, "0.01234"),
        (10**21, "1,000"),
        (2**256, "1.158e+59"),
    ],
)
def test_amounts_are_shown_in_ether(wei: int, text: str) -> None:
    assert format_ether(wei) == f"{text} ether"
