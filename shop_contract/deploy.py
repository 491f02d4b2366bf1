"""Deploys the shop contract through any JSON-RPC endpoint, and sets up its catalogue,
stock and staff.

Transactions are signed locally, so the endpoint never sees a key. The setup
transactions are sent in nonce order without waiting for receipts, and all receipts are
checked afterwards.
"""

import json
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from eth_account.signers.local import LocalAccount
from eth_utils.address import to_canonical_address, to_checksum_address

from chandlery.common.documents import UnreadableInputError, read_json
from chandlery.common.ethereum.fees import validate_fee
from chandlery.common.user_files import write_with_backup
from chandlery.shop_contract.artifact import encode_call, load_artifact
from chandlery.shop_contract.jsonrpc import (
    JsonRpcClient,
    RpcRejectedError,
    ShopError,
    call_rpc_for_integer,
)
from chandlery.shop_contract.rules.catalogue import Catalogue, OptionKind
from chandlery.shop_contract.rules.reasons import MAX_CHANGES_PER_CALL

DEPLOY_GAS_LIMIT = 5_000_000
SETUP_CALL_GAS_LIMIT = 200_000
# Additional gas for each price or stock change in a batched call.
GAS_PER_CATALOGUE_CHANGE = 35_000
RECEIPT_POLL_INTERVAL_S = 0.1
CANCUN_PROBE_CODE = "0x5f5f5f5e5f5ff3"
"""Contract creation code that uses PUSH0 (Shanghai) and MCOPY (Cancun) and deploys
nothing. Calling it tests whether a chain supports these opcodes.
"""


@dataclass(frozen=True)
class InitialShopState:
    """The initial state of the shop. Accounts are checksummed addresses."""

    catalogue: Catalogue
    moulders: tuple[str, ...]
    couriers: tuple[str, ...]
    delivery_public_key: bytes | None = None


@dataclass(frozen=True)
class ShopDeployment:
    """A deployed shop. `block` is the block in which the contract was created."""

    address: str
    owner: str
    chain_id: int
    block: int
    transactions: int
    gas_used: int


ProgressCallback = Callable[[str], None]


def encode_shop_setup_calls(opening: InitialShopState) -> Iterator[tuple[bytes, int]]:
    """Yield (call data, gas limit) for each call that sets up a new shop."""
    catalogue = opening.catalogue
    for position, kind in enumerate(OptionKind):
        for name in catalogue.option_names(kind):
            yield encode_call("add_option", position, name), SETUP_CALL_GAS_LIMIT
    skus = [sku for _, sku in sorted(catalogue.skus.items())]
    for start in range(0, len(skus), MAX_CHANGES_PER_CALL):
        batch = skus[start : start + MAX_CHANGES_PER_CALL]
        designs = [(s.design.shape, s.design.size, s.design.scent) for s in batch]
        gas = SETUP_CALL_GAS_LIMIT + GAS_PER_CATALOGUE_CHANGE * len(batch)
        prices = [(*d, s.price) for d, s in zip(designs, batch, strict=True)]
        yield encode_call("set_prices", prices), gas
        stocks = [(*d, s.stock) for d, s in zip(designs, batch, strict=True)]
        yield encode_call("adjust_stock", stocks), gas
    for moulder in opening.moulders:
        call = encode_call("set_moulder", to_canonical_address(moulder), True)
        yield call, SETUP_CALL_GAS_LIMIT
    for courier in opening.couriers:
        call = encode_call("set_courier", to_canonical_address(courier), True)
        yield call, SETUP_CALL_GAS_LIMIT
    if opening.delivery_public_key is not None:
        yield (
            encode_call("set_delivery_key", opening.delivery_public_key),
            SETUP_CALL_GAS_LIMIT,
        )


def deploy_shop(
    rpc: JsonRpcClient,
    owner: LocalAccount,
    opening: InitialShopState,
    report: ProgressCallback,
    timeout_s: float = 60.0,
    pending_max: int = 0,
) -> ShopDeployment:
    """Deploy and set up a shop. Raises ShopError, which says which step failed. If
    `pending_max` is set, at most that many transactions are pending at a time.
    """
    sender = TransactionSender(rpc, owner, timeout_s)
    report(f"deploying the contract as {owner.address} on chain {sender.chain_id}")
    calls = list(encode_shop_setup_calls(opening))
    try:
        code = select_shop_creation_code(rpc)
        gas = sender.gas_limit_for(b"", code, DEPLOY_GAS_LIMIT)
        sender.validate_fee(gas + sum(call_gas for _, call_gas in calls))
        deploy_receipt = sender.wait_for_receipt(sender.send(b"", code, gas))
    except RpcRejectedError as refusal:
        if "insufficient funds" not in str(refusal):
            raise
        raise ShopError(
            f"{refusal}. Send {owner.address} some money first. On a local network, "
            "the accounts in accounts.json are funded"
        ) from None
    address = to_checksum_address(deploy_receipt["contractAddress"])
    report(f"opening the shop at {address}: {len(calls)} transactions")
    try:
        contract = to_canonical_address(address)
        receipts = [
            deploy_receipt,
            *_send_setup_calls(sender, contract, calls, pending_max),
        ]
    except ShopError as error:
        raise ShopError(
            f"the contract at {address} is deployed but not fully set up: {error}. "
            "Fix the cause and deploy again, which costs only gas"
        ) from None
    return ShopDeployment(
        address=address,
        owner=owner.address,
        chain_id=sender.chain_id,
        block=int(deploy_receipt["blockNumber"], 16),
        transactions=len(receipts),
        gas_used=sum(int(receipt["gasUsed"], 16) for receipt in receipts),
    )


def _send_setup_calls(
    sender: TransactionSender,
    shop: bytes,
    calls: list[tuple[bytes, int]],
    pending_max: int,
) -> Iterator[dict[str, Any]]:
    """Send the setup calls, each as (call data, gas limit), and yield the receipts."""
    if sender.gas_limit_for(shop, *calls[0]) > calls[0][1]:
        # This chain charges more for storage, as `geth --dev` does. A call can only be
        # estimated once the calls before it have been executed.
        for call, gas in calls:
            yield sender.wait_for_receipt(
                sender.send(shop, call, sender.gas_limit_for(shop, call, gas))
            )
        return
    size = pending_max if pending_max > 0 else len(calls)
    for start in range(0, len(calls), size):
        hashes = [sender.send(shop, *tx) for tx in calls[start : start + size]]
        yield from map(sender.wait_for_receipt, hashes)


def select_shop_creation_code(rpc: JsonRpcClient) -> bytes:
    """Return the contract's creation code: the normal build if the chain supports the
    Cancun opcodes, and otherwise the build for older EVMs.
    """
    artifact = load_artifact()
    try:
        rpc.call("eth_call", {"data": CANCUN_PROBE_CODE}, "latest")
    except RpcRejectedError:
        return artifact.older_bytecode
    return artifact.bytecode


class TransactionSender:
    """Signs and sends one account's transactions, tracking the nonce locally."""

    def __init__(
        self, rpc: JsonRpcClient, account: LocalAccount, timeout_s: float
    ) -> None:
        self._rpc = rpc
        self._account = account
        self._timeout_s = timeout_s
        self.chain_id = call_rpc_for_integer(rpc, "eth_chainId")
        self._next_nonce = call_rpc_for_integer(
            rpc, "eth_getTransactionCount", account.address, "pending"
        )
        block = rpc.call("eth_getBlockByNumber", "latest", False)
        if "baseFeePerGas" not in block:  # The chain predates EIP-1559 (London).
            self._fee_fields = {"gasPrice": call_rpc_for_integer(rpc, "eth_gasPrice")}
            return
        tip = call_rpc_for_integer(rpc, "eth_maxPriorityFeePerGas")
        # The base fee rises by at most an eighth per block. Offering twice the current
        # base fee is therefore enough even after several full blocks.
        max_fee = 2 * int(block["baseFeePerGas"], 16) + tip
        self._fee_fields = {"maxFeePerGas": max_fee, "maxPriorityFeePerGas": tip}

    def gas_limit_for(self, to: bytes, data: bytes, usual: int) -> int:
        """Return a transaction's usual gas limit, or the node's estimate with a margin
        if that limit is too low.
        """
        request = {"from": self._account.address, "data": f"0x{data.hex()}"}
        if to:
            request["to"] = f"0x{to.hex()}"
        try:
            estimate = call_rpc_for_integer(self._rpc, "eth_estimateGas", request)
        except ShopError:
            return usual  # Sending the transaction reports what is wrong with it.
        return usual if estimate <= usual else estimate + estimate // 10

    def validate_fee(self, gas: int) -> None:
        """Raise ShopError if this much gas could cost more than the fee cap."""
        validate_fee(gas, max(self._fee_fields.values()), ShopError)

    def send(self, to: bytes, data: bytes, gas: int, value: int = 0) -> str:
        """Send a transaction and return its hash. An empty `to` creates a contract."""
        self.validate_fee(gas)
        fields: dict[str, Any] = {
            "chainId": self.chain_id,
            "nonce": self._next_nonce,
            **self._fee_fields,
            "gas": gas,
            "value": value,
            "data": data,
        }
        if to:
            fields["to"] = to
        signed = self._account.sign_transaction(fields)
        raw = "0x" + signed.raw_transaction.hex().removeprefix("0x")
        tx_hash: str = self._rpc.call("eth_sendRawTransaction", raw)
        self._next_nonce += 1
        return tx_hash

    def wait_for_receipt(self, transaction_hash: str) -> dict[str, Any]:
        """Wait for a transaction's receipt. Raises ShopError on failure or timeout."""
        deadline = time.monotonic() + self._timeout_s
        while time.monotonic() < deadline:
            tx_receipt = self._rpc.call("eth_getTransactionReceipt", transaction_hash)
            if tx_receipt is not None:
                return self._require_successful_receipt(tx_receipt)
            time.sleep(RECEIPT_POLL_INTERVAL_S)
        raise ShopError(
            f"{transaction_hash} was not included in a block within "
            f"{self._timeout_s:.0f} s: check with `chandlery status` that the network "
            "produces blocks"
        )

    def _require_successful_receipt(self, receipt: dict[str, Any]) -> dict[str, Any]:
        if int(receipt["status"], 16) == 1:
            return receipt
        gas_used = int(receipt["gasUsed"], 16)
        raise ShopError(
            f"transaction {receipt['transactionHash']} failed after {gas_used} gas"
        )


def _storefront_network_info(network: Path) -> dict[str, Any]:
    """Return the network's genesis hash and list of nodes, for the storefront.

    The storefront queries these nodes, and verifies their proofs against the genesis
    hash.
    """
    try:
        descriptor = read_json(network / "descriptor.json")
        addresses = {
            c["name"]: c.get("address") for c in descriptor.get("components", ())
        }
        return {
            "genesis": descriptor["chain"]["genesis_hash"],
            "nodes": [
                {
                    "name": e["component"],
                    "url": e["url"],
                    "address": addresses.get(e["component"]),
                }
                for e in descriptor["endpoints"]
            ],
        }
    except UnreadableInputError, LookupError, TypeError:
        return {"nodes": []}


def write_shop_json(
    network: Path, deployment: ShopDeployment, facts: Mapping[str, Any] | None = None
) -> None:
    """Write the file `shop.json`, which gives the storefront the contract's address.

    One copy goes into the local network's directory, and one into each node's
    directory. `facts` holds extra details to display, such as a contact address.
    """
    config: dict[str, Any] = {
        "address": deployment.address.lower(),
        "block": deployment.block,
        **_storefront_network_info(network),
        **(facts or {}),
    }
    text = json.dumps(config) + "\n"
    nodes = [path.parent for path in network.glob("*/node.toml")]
    # The network's copy comes last, because it shows that the shop is complete.
    for folder in (*nodes, network):
        write_with_backup(folder / "shop.json", text.encode())


def storefront_url(network: Path) -> str:
    """Return a shareable storefront URL.

    The URL contains the genesis hash and the contract address, so that a node cannot
    substitute another chain or shop.
    """
    config = read_json(network / "shop.json")
    query = {"genesis": config.get("genesis"), "shop": config["address"]}
    set_params = {name: value for name, value in query.items() if value}
    node_url = next((node["url"] for node in config["nodes"]), "")
    return f"{node_url}/shop/?{urlencode(set_params)}"
