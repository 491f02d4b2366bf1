"""Tests that web3 clients sign locally for accounts that the node does not know."""

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from eth_account import Account
from web3 import AsyncHTTPProvider, AsyncWeb3, HTTPProvider, Web3
from web3.exceptions import Web3RPCError

from chandlery.contract_testing.testing.chain import ChainCache, InProcessChain
from chandlery.contract_testing.testing.web3_clients import AccountSigner
from chandlery.node.networks.mnemonic import derive_accounts

TO = "0x" + "11" * 20


@pytest.fixture(scope="module")
def chain() -> Iterator[InProcessChain]:
    cache = ChainCache()
    # With a different mnemonic, the node cannot sign for any sender in these tests.
    words = (
        "legal winner thank year wave sausage worth useful legal winner thank yellow"
    )
    made = cache.get(mnemonic=words)
    yield made
    cache.close()


@pytest.fixture
def signer(chain: InProcessChain) -> Iterator[AccountSigner]:
    accounts = [Account.from_key(key.secret) for key in derive_accounts()[:2]]
    for account in accounts:
        chain.set_balance(account.address, 10**18)
    made = AccountSigner(accounts)
    with chain.isolated():
        yield made
    made.close()


def client_of(chain: InProcessChain, signer: AccountSigner) -> Web3:
    url = chain.serve()
    client = Web3(HTTPProvider(url))
    signing: Any = signer.middleware(url)
    client.middleware_onion.inject(signing, layer=0)
    return client


def test_concurrent_threads_and_clients_get_distinct_nonces(
    chain: InProcessChain, signer: AccountSigner
) -> None:
    clients = [client_of(chain, signer) for _ in range(2)]
    sender = signer._accounts[0].address
    payment = {"from": sender, "to": TO, "value": 1}
    with ThreadPoolExecutor(4) as pool:
        sends = [clients[at % 2].eth.send_transaction for at in range(12)]
        sent = list(pool.map(lambda send: send(payment), sends))
    found = [clients[0].eth.get_transaction(at) for at in sent]
    assert sorted(transaction["nonce"] for transaction in found) == list(range(12))


async def test_async_tasks_get_consecutive_nonces_despite_a_rejected_send(
    chain: InProcessChain, signer: AccountSigner
) -> None:
    url = chain.serve()
    client: AsyncWeb3[Any] = AsyncWeb3(AsyncHTTPProvider(url))
    signing: Any = signer.middleware(url)
    client.middleware_onion.inject(signing, layer=0)
    sender = signer._accounts[1].address
    payments = [{"from": sender, "to": TO, "value": 1, "gas": 21_000} for _ in range(5)]
    payments[1]["value"] = 10**20
    answers = await asyncio.gather(
        *(client.eth.send_transaction(at) for at in payments),
        return_exceptions=True,
    )
    refused = answers.pop(1)
    assert isinstance(refused, Web3RPCError)
    assert "insufficient funds" in str(refused)
    found = [await client.eth.get_transaction(at) for at in answers]
    assert sorted(transaction["nonce"] for transaction in found) == list(range(4))
    await client.provider.disconnect()


def test_transaction_from_a_node_managed_account_is_signed_by_the_node(
    chain: InProcessChain, signer: AccountSigner
) -> None:
    client = client_of(chain, signer)
    own = client.eth.accounts[0]
    sent = client.eth.send_transaction({"from": own, "to": TO, "value": 1})
    assert client.eth.get_transaction(sent)["from"] == own


@pytest.mark.slow
def test_web3_normalizes_ens_names():
    """web3.py cannot do this with version 18 of pyunormalize."""
    from ens.utils import normalize_name

    assert normalize_name("Cafe\u0301.ETH") == "caf\u00e9.eth"
