"""Reads the votes in the validator contract, and sends transactions that a node's key
signs.
"""

import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from chandlery.common.commands import (
    CommandError,
    ExitCode,
)
from chandlery.common.ethereum.fees import fee_cap_wei, validate_fee
from chandlery.common.jsonrpc import NoResponseError, RpcResponseError, call
from chandlery.common.node_urls import check_node_genesis_hash
from chandlery.common.rpc_limits import (
    LIMIT_EXCEEDED_CODE,
    TOTAL_RETRY_TIMEOUT_S,
    Backoff,
)
from chandlery.common.timing import wait_until
from chandlery.node.chain.contracts import VALIDATOR_CONTRACT_ADDRESS
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Address

VALIDATOR_CONTRACT_HEX = "0x" + VALIDATOR_CONTRACT_ADDRESS.hex()
WORD_HEX_DIGITS = 64


def _call_patiently(url: str, method: str, *params: Any) -> Any:
    """Like `call`, but wait for an overloaded node. A vote may be its remedy."""
    backoff = Backoff(TOTAL_RETRY_TIMEOUT_S)
    while True:
        try:
            return call(url, method, *params)
        except RpcResponseError as error:
            wait_s = backoff.next_wait_s(error.retry_after_s)
            if error.code != LIMIT_EXCEEDED_CODE or wait_s is None:
                raise
        time.sleep(wait_s)


class ValidatorContractReader:
    """Reads the candidates and votes from the validator contract at one block."""

    def __init__(self, url: str, block: str) -> None:
        self._url = url
        self._block_tag = block

    def candidates(self) -> list[str]:
        """Return the proposed validators that still need votes, or that have not yet
        accepted their election.
        """
        abi_words = split_abi_words(
            self._call_validator_contract(encode_call_data("get_candidates()"))
        )
        return ["0x" + word[-40:] for word in abi_words[2:]]

    def validators(self) -> list[str]:
        """Return the validators that sign the block after this one."""
        abi_words = split_abi_words(
            self._call_validator_contract(encode_call_data("get_validators()"))
        )
        return ["0x" + word[-40:] for word in abi_words[2:]]

    def candidate_proposed_by(self, validator: str) -> str:
        """Return the last candidate that a validator has proposed."""
        return (
            "0x"
            + self._call_validator_contract(
                encode_call_data("proposed_by(address)", validator)
            )[-40:]
        )

    def vote_count(self, subject: str) -> int:
        """Return the number of votes to add a candidate, or to remove a validator."""
        return int(
            self._call_validator_contract(
                encode_call_data("votes_on(address)", subject)
            ),
            16,
        )

    def quorum(self) -> int:
        """Return the number of votes that a decision needs."""
        return int(self._call_validator_contract(encode_call_data("quorum()")), 16)

    def validators_who_voted(self, subject: str, members: Sequence[str]) -> list[str]:
        """Return the validators that have voted to add the candidate `subject`, or to
        remove `subject` if it is a validator.
        """
        if not self.vote_count(subject):
            return []
        verb = "vote_against" if subject in members else "vote_for"
        data = encode_call_data(f"{verb}(address)", subject)
        return [member for member in members if self._has_voted(member, data)]

    def _has_voted(self, member: str, data: str) -> bool:
        """Return whether a validator has already voted.

        The contract has no list of voters. This method therefore simulates the vote,
        and checks whether the contract rejects it as a duplicate.
        """
        try:
            self._call_validator_contract(data, member)
        except RpcResponseError as error:
            return "already voted" in str(error)
        return False

    def _call_validator_contract(self, data: str, sender: str | None = None) -> str:
        transaction = {"to": VALIDATOR_CONTRACT_HEX, "data": data} | (
            {"from": sender} if sender else {}
        )
        return str(_call_patiently(self._url, "eth_call", transaction, self._block_tag))


def encode_call_data(signature: str, address: str | None = None) -> str:
    """Return the call data for a function that takes one address or no arguments."""
    selector = "0x" + keccak256(signature.encode())[:4].hex()
    if address is None:
        return selector
    return selector + address.removeprefix("0x").rjust(WORD_HEX_DIGITS, "0")


def split_abi_words(data: str) -> list[str]:
    """Split a call's result into 32-byte words, each as hex digits."""
    digits = data.removeprefix("0x")
    return [
        digits[offset : offset + WORD_HEX_DIGITS]
        for offset in range(0, len(digits), WORD_HEX_DIGITS)
    ]


VOTE_GAS_LIMIT = 500_000
RECEIPT_TIMEOUT_S = 60.0
RECEIPT_POLL_INTERVAL_S = 0.2
VOTES_TO_BUDGET_GAS_FOR = 100
SYNC_TOLERANCE_IN_BLOCKS = 3
"""Number of blocks by which a node may lag and still count as synced, because the
newest blocks may be in transit.
"""


def estimate_wei_needed_by_candidate(url: str) -> int:
    """Return the wei with which a candidate can pay for accepting and for voting.
    The node names the price, so the amount is limited like a fee.
    """
    price = int(_call_patiently(url, "eth_gasPrice"), 16)
    return min(VOTES_TO_BUDGET_GAS_FOR * VOTE_GAS_LIMIT * price, fee_cap_wei())


def send_tx_with_node_key(
    url: str,
    node: Path,
    to: Address,
    data: bytes,
    wei: int = 0,
    gas: int = VOTE_GAS_LIMIT,
) -> dict[str, Any]:
    """Send a transaction signed with a node's key, and return its final receipt.

    Raises CommandError, which includes the reason if the contract reverts.
    """
    from eth_account import Account

    from chandlery.node.primitives.keccak import to_checksum_address
    from chandlery.node.storage.keystore import load_node_key

    key = load_node_key(node)
    chain_id, block_time_s = _verify_and_read_chain_params(url, node)
    sender = to_checksum_address(key.address)
    tx_request = {
        "from": sender,
        "to": to_checksum_address(to),
        "data": "0x" + data.hex(),
        "value": hex(wei),
    }
    # Simulate the transaction first. If it would revert, this call raises an error with
    # the reason.
    _call_patiently(url, "eth_call", tx_request, "latest")
    tip = int(_call_patiently(url, "eth_maxPriorityFeePerGas"), 16)
    max_fee = 2 * int(_call_patiently(url, "eth_gasPrice"), 16)
    validate_fee(gas, max(tip, max_fee))
    transaction = {
        **tx_request,
        "nonce": int(
            _call_patiently(url, "eth_getTransactionCount", sender, "pending"), 16
        ),
        "chainId": chain_id,
        "gas": gas,
        "maxPriorityFeePerGas": tip,
        "maxFeePerGas": max_fee,
    }
    signed = Account.sign_transaction(transaction, key.secret)
    tx_hash = _call_patiently(
        url, "eth_sendRawTransaction", signed.raw_transaction.to_0x_hex()
    )
    return _wait_for_receipt(
        url, tx_hash, tx_request, RECEIPT_TIMEOUT_S + 2 * block_time_s
    )


def _verify_and_read_chain_params(url: str, node_dir: Path) -> tuple[int, float]:
    """Check that `url` serves the node's chain, and return that chain's id and minimum
    block interval in seconds.
    """
    from chandlery.node.chain.genesis import load_genesis

    if (
        not (node_dir / "genesis.json").exists()
        and not (node_dir / "node.toml").exists()
    ):
        print(
            f"warning: {node_dir} holds only a key; copy the network's genesis.json "
            "there to have the chain checked before signing",
            file=sys.stderr,
        )
        return int(_call_patiently(url, "eth_chainId"), 16), 0.0
    genesis = load_genesis(node_dir)
    check_node_genesis_hash(url, "0x" + genesis.digest.hex(), node_dir)
    return genesis.chain_id, genesis.consensus.min_block_interval_ms / 1000


def _wait_for_receipt(
    url: str,
    tx_hash: str,
    tx_request: dict[str, Any],
    timeout_s: float = RECEIPT_TIMEOUT_S,
) -> dict[str, Any]:
    failure = ""

    def poll() -> Any:
        nonlocal failure
        failure = ""
        try:
            return _call_patiently(url, "eth_getTransactionReceipt", tx_hash)
        except NoResponseError as error:  # A node that restarts keeps the transaction.
            failure = f" ({error})"
            return None

    try:
        receipt: dict[str, Any] = wait_until(
            poll, "the receipt", timeout_s, RECEIPT_POLL_INTERVAL_S
        )
    except TimeoutError:
        raise CommandError(
            f"{tx_hash} is not final after {timeout_s:.0f} s{failure}: run "
            "`chandlery doctor` to check that there is a quorum",
            ExitCode.CHECK_FAILED,
        ) from None
    if receipt["status"] != "0x1":
        # The transaction reverted, but a receipt holds no revert reason. Repeat the
        # transaction with `eth_call`, so that the node reports the reason as an error.
        _call_patiently(url, "eth_call", tx_request, "latest")
        raise CommandError(
            "the contract rejected the vote, because another vote came first in the "
            "same block; check the votes and try again",
            ExitCode.CHECK_FAILED,
        )
    return receipt
