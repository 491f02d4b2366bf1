"""End-to-end tests that every node has the same orders and that they are provably
final.

The certificate check is independent: it uses only pyrlp, eth_keys and eth_hash, and no
code from `node`.
"""

import json
from pathlib import Path
from typing import Any

import pytest
import rlp
from eth_hash.auto import keccak
from eth_keys import keys
from hexbytes import HexBytes
from web3 import Web3
from web3.contract import Contract

from chandlery.shop_contract.artifact import load_artifact
from tools.cluster import Cluster, run_chandlery

ORDERS = 200
ORDER_GAS = 300_000
DELIVERY = bytes(192)
BATCH = 50  # requests per JSON-RPC batch


@pytest.fixture
def shop(cluster: Cluster) -> Contract:
    answer = run_chandlery(
        *("shop", "deploy", "--rpc", cluster.rpc_urls[0], "--json", "--stock", "1000"),
        *("--accounts", str(cluster.directory / "accounts.json")),
    )
    address = json.loads(answer.stdout)["address"]
    abi = load_artifact().abi
    return cluster.web3_clients[0].eth.contract(address=address, abi=abi)


def send_all(cluster: Cluster, raws: list[bytes]) -> list[str]:
    """Send the transactions, spread over all nodes, and return their hashes."""
    count = len(cluster.web3_clients)
    hashes = []
    for at in range(count):
        share = ["0x" + raw.hex() for raw in raws[at::count]]
        hashes += ask_all(cluster, at, "eth_sendRawTransaction", share)
    return hashes


def ask_all(cluster: Cluster, at: int, method: str, values: list[str]) -> list[Any]:
    """Call the method for each value, in batches, and return the results."""
    provider: Any = cluster.web3_clients[at].provider
    results = []
    for start in range(0, len(values), BATCH):
        batch = [(method, [value]) for value in values[start : start + BATCH]]
        for answer in provider.make_batch_request(batch):
            assert "error" not in answer
            results.append(answer["result"])
    return results


def assert_final_everywhere(cluster: Cluster, hashes: list[str]) -> list[Any]:
    """Assert that every node has the same receipts, and return them."""
    node = cluster.web3_clients[0]
    for transaction_hash in hashes:
        node.eth.wait_for_transaction_receipt(HexBytes(transaction_hash))
    cluster.wait_for_height(node.eth.block_number)
    first, *others = (
        ask_all(cluster, at, "eth_getTransactionReceipt", hashes)
        for at in range(len(cluster.web3_clients))
    )
    assert {receipt["status"] for receipt in first} == {"0x1"}
    assert all(receipts == first for receipts in others)
    return first


def test_200_orders_are_finalized_on_every_node(
    cluster: Cluster, shop: Contract
) -> None:
    buyers = cluster.accounts[5:9]
    price = shop.functions.sku(0, 0, 0).call()
    unit = price[0] if isinstance(price, list | tuple) else price
    nonces = [
        cluster.web3_clients[0].eth.get_transaction_count(b.address) for b in buyers
    ]
    raws = []
    for count in range(1, ORDERS + 1):
        at = count % len(buyers)
        reference = count.to_bytes(32, "big")
        data = shop.encode_abi("place", [0, 0, 0, 1, unit, reference, DELIVERY])
        fields = {"to": shop.address, "data": data, "value": unit, "gas": ORDER_GAS}
        raws.append(cluster.sign_transaction(buyers[at], fields, nonces[at]))
        nonces[at] += 1
    for receipt in assert_final_everywhere(cluster, send_all(cluster, raws)):
        assert {log["address"] for log in receipt["logs"]} == {shop.address.lower()}


def test_all_nodes_agree_on_every_block(cluster: Cluster) -> None:
    assert cluster.assert_agreement() > 1


def test_commit_certificates_pass_independent_verification(
    cluster: Cluster,
) -> None:
    genesis_hash = bytes(cluster.web3_clients[0].eth.get_block(0)["hash"])
    newest = cluster.web3_clients[0].eth.block_number
    cluster.wait_for_height(newest)
    for height in range(1, newest + 1):
        members = _validators(cluster.web3_clients[0], height - 1)
        block_hash = bytes(cluster.web3_clients[1].eth.get_block(height)["hash"])
        certificate = _ask(
            cluster.web3_clients[2], "qbft_getCommitCertificate", hex(height)
        )
        signers = _signers(certificate, cluster.chain_id, genesis_hash, block_hash)
        assert len(signers) >= -(-2 * len(members) // 3)
        assert signers <= members


def _ask(node: Web3, method: str, *params: Any) -> Any:
    return node.provider.make_request(method, list(params))["result"]  # type: ignore[arg-type]


def _validators(node: Web3, height: int) -> set[bytes]:
    members = _ask(node, "qbft_getValidatorsByBlockNumber", hex(height))
    return {bytes.fromhex(member[2:]) for member in members}


def _signers(
    certificate: dict[str, Any], chain_id: int, genesis_hash: bytes, block_hash: bytes
) -> set[bytes]:
    height, round_ = int(certificate["height"], 16), int(certificate["round"], 16)
    signed = [b"chandlery/qbft/1", chain_id, genesis_hash, 2]
    payload = [height, round_, block_hash]
    digest = keccak(rlp.encode([*signed, payload]))
    signers = set()
    for seal in certificate["seals"]:
        signature = keys.Signature(bytes.fromhex(seal[2:]))
        public_key = signature.recover_public_key_from_msg_hash(digest)
        signers.add(public_key.to_canonical_address())
    assert len(signers) == len(certificate["seals"])
    return signers


def test_raw_header_hashes_to_the_reported_block_hash(
    cluster: Cluster,
) -> None:
    raw = _ask(cluster.web3_clients[0], "debug_getRawHeader", "latest")
    number = int.from_bytes(rlp.decode(bytes.fromhex(raw[2:]))[8], "big")
    block = cluster.web3_clients[0].eth.get_block(number)
    assert keccak(bytes.fromhex(raw[2:])) == bytes(block["hash"])


def test_total_balance_plus_burned_fees_equals_the_genesis_supply(
    cluster: Cluster,
) -> None:
    """The total balance changes only by the burned base fees."""
    node = cluster.web3_clients[0]
    head = node.eth.block_number
    genesis: dict[str, Any] = json.loads(
        Path(cluster.directory / "genesis.json").read_text()
    )
    minted = sum(int(account["balance"], 16) for account in genesis["alloc"].values())
    burned = 0
    for height in range(1, head + 1):
        block = node.eth.get_block(height)
        burned += block["gasUsed"] * block["baseFeePerGas"]
    known = {Web3.to_checksum_address(at) for at in genesis["alloc"]}
    for height in range(head + 1):
        block = node.eth.get_block(height, True)
        known.add(block["miner"])
        for transaction in block["transactions"]:
            known.add(transaction["from"])
            created = node.eth.get_transaction_receipt(transaction["hash"])
            known.add(transaction.get("to") or created["contractAddress"])
    known.discard(None)
    held = sum(node.eth.get_balance(at, head) for at in known)
    assert held + burned == minted
