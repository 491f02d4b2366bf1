"""The JSON-RPC method `chandlery_transact`, with which the Python test API sends
transactions.

Unlike eth_sendTransaction, it ensures that a transaction has the same outcome as the
equivalent eth_call. Without a `gas` field, the transaction gets ample gas instead of an
estimated minimum. With the minimum, an inner call could run out of gas unnoticed, if
the contract catches that failure.

Any address can be the sender, and it keeps no ether that the chain supplies for fees.
The transaction pays no fee if the chain lacks the sender's key or the sender cannot
afford the fee. It also pays no fee if paying would change its outcome. That can happen
because the EVM deducts the cost of the whole gas limit from the sender's balance before
execution.

A transaction that pays no fee is mined at a base fee of zero. If that would change its
outcome, it is sponsored instead: it runs at the normal fees, and the chain supplies the
ether for them. Sponsoring needs automine.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from chandlery.contract_testing.devchain.blocks import SealedBlock
from chandlery.contract_testing.devchain.chain import MiningChain, SubmitResult
from chandlery.contract_testing.devchain.fees import (
    simulation_gas_price,
)
from chandlery.contract_testing.devchain.trials import TrialOutcome, TrialRunner
from chandlery.contract_testing.devchain.wallet import WalletMethods
from chandlery.node.chain.block import decode_receipt, gas_used_per_transaction
from chandlery.node.chain.transaction import Transaction
from chandlery.node.execution.executor import (
    AccountOverride,
    BlockEnv,
    Call,
    TxError,
)
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.primitives.types import Address, hex_data
from chandlery.node.rpc.call_arguments import parse_call, raise_on_call_failure
from chandlery.node.rpc.dispatch import HandlersByMethod
from chandlery.node.rpc.errors import server_error, transaction_rejection_error
from chandlery.node.rpc.params import LATEST_BLOCK, MAX_UINT256, Params
from chandlery.node.rpc.signing import fill_transaction

TRANSACT_METHOD = "chandlery_transact"
FEE_PAYER_SENDER, FEE_PAYER_CHAIN_SPONSORED, FEE_PAYER_NONE = (
    "sender",
    "chain",
    "nobody",
)
"""The possible payers of a transaction's fee."""
EXTRA_GAS_ADDED_TO_ESTIMATE = 50_000
"""Gas added to a transaction's estimate when automine is off. Other transactions in the
same block may change the state and make this one more expensive.
"""


class KnownOutput(NamedTuple):
    """A block with one successful transaction, and that transaction's return data."""

    block: SealedBlock
    output: bytes


class ChandleryTransactHandler:
    """Implements the method `chandlery_transact`."""

    def __init__(
        self,
        chain: MiningChain,
        keys: Sequence[PrivateKey],
        wallet: WalletMethods,
        gas_cap: int,
    ) -> None:
        self._chain = chain
        self._wallet = wallet
        self._gas_cap = gas_cap
        self._addresses_with_private_key = {key.address for key in keys}
        self.sponsored_transaction_hashes: set[str] = set()
        """The hashes of the transactions whose fee the chain has paid."""
        self.last_known_output: KnownOutput | None = None
        """The latest transaction's output, if it was mined exactly as it was tried."""

    def method_table(self) -> HandlersByMethod:
        """Return the handlers by method name."""
        return {TRANSACT_METHOD: self.transact}

    async def transact(self, raw: Any) -> str:
        """Send a transaction and return its hash. Params: [transaction].

        A transaction without a `gas` field is simulated first. If the simulation fails,
        its error is returned and nothing is sent.
        """
        chain = self._chain
        request = dict(Params(raw, 1).object(0))
        call = parse_call(request, self._gas_cap)
        has_gas = "gas" in _drop_null_fields(request)
        if call.sender not in self._addresses_with_private_key:
            chain.impersonated_accounts |= {call.sender}
        async with self._wallet.sender_locks.lock_for_sender(call.sender):
            self.last_known_output = None
            is_first_in_block = chain.forked_block_header is None and not len(
                chain.pool
            )
            parent = chain.head.digest if is_first_in_block else None
            snapshot_id = chain.executor.mark() if is_first_in_block else None
            env, view = await chain.state_for_next_transaction(call.sender)
            full_request = {"gas": hex(call.gas), **_drop_null_fields(request)}
            _, tx = await fill_transaction(chain, full_request, self._gas_cap)
            tx, payer, tried = await chain.run_blocking(
                lambda: self._plan_gas_and_payer(
                    call, tx, env, TrialRunner(view, env, parent), has_gas
                )
            )
            if request.get("nonce") is None:  # It may have changed in the meantime.
                nonce = await chain.read(lambda: chain.next_nonce(call.sender))
                if nonce != tx.nonce:
                    tx = replace(tx, nonce=nonce)
            if payer == FEE_PAYER_SENDER:
                result = await self._submit_transaction(tx, call.sender)
                mined = chain.mined_blocks[-1]
                if (
                    tried is not None
                    and not tx.blob_hashes
                    and mined.transaction_hashes == (result,)
                    and mined.pre_state_snapshot_id == snapshot_id
                    and BlockEnv.from_header(mined.header) == env
                    and mined.header.gas_used == tried.result.gas_used
                ):
                    self.last_known_output = KnownOutput(mined, tried.result.output)
            elif payer == FEE_PAYER_CHAIN_SPONSORED:
                result = await self._sponsor_gas_cost(
                    tx, call.sender, simulation_gas_price(tx, env)
                )
            else:
                free_tx = replace(tx, max_fee=0, priority_fee=0)
                result = await chain.submit_zero_fee_transaction(
                    self._wallet.encode_raw_transaction(free_tx, call.sender)
                )
        if isinstance(result, TxError):
            raise transaction_rejection_error(result)
        (
            self.sponsored_transaction_hashes.add
            if payer == FEE_PAYER_CHAIN_SPONSORED
            else self.sponsored_transaction_hashes.discard
        )(hex_data(result))
        return hex_data(result)

    def _plan_gas_and_payer(
        self,
        call: Call,
        tx: Transaction,
        env: BlockEnv,
        trials: TrialRunner,
        has_gas: bool,
    ) -> tuple[Transaction, str, TrialOutcome | None]:
        """Return the transaction with its gas limit, who pays its fee, and its expected
        outcome if it was tried.

        This method does blocking work. Raises RpcError if a transaction without a gas
        limit of its own would fail.
        """
        price = simulation_gas_price(tx, env)
        gas = call.gas if has_gas else min(call.gas, trials.max_gas)
        call = replace(call, gas=gas, gas_price=0)
        expected = None
        if not has_gas:
            expected = trials.run_prepaid(call, price)
            raise_on_call_failure(expected.result)
            if not self._chain.automine:
                call = _with_sufficient_gas(call, trials, price, expected)
            tx = replace(tx, gas_limit=call.gas)
        can_pay = (
            call.sender in self._addresses_with_private_key
            and trials.view.balance(call.sender) >= tx.gas_limit * tx.max_fee + tx.value
        )
        if can_pay and (
            expected is None or trials.run(replace(call, gas_price=price)) == expected
        ):
            return tx, FEE_PAYER_SENDER, expected
        free = trials.run(call)
        if self._chain.automine and not len(self._chain.pool):
            expected = expected or trials.run_prepaid(call, price)
            payer = FEE_PAYER_NONE if free == expected else FEE_PAYER_CHAIN_SPONSORED
            return tx, payer, expected
        if free.result.error and not has_gas:
            raise server_error(
                "the transaction fails at a base fee of zero, and its sender pays no "
                "fee: send it from a funded account, or turn automine on"
            )
        return tx, FEE_PAYER_NONE, free

    async def _submit_transaction(
        self, tx: Transaction, sender: Address
    ) -> SubmitResult:
        raw = self._wallet.encode_raw_transaction(tx, sender)
        return await self._chain.submit_unbatched(raw)

    async def _sponsor_gas_cost(
        self, tx: Transaction, sender: Address, price: int
    ) -> SubmitResult:
        """Give the sender the cost of the gas limit, and take back what is left."""
        tx = replace(tx, max_fee=price, priority_fee=min(tx.priority_fee, price))
        await self._add_balance(sender, tx.gas_limit * price)
        gas_used = 0
        try:
            result = await self._submit_transaction(tx, sender)
            location = (
                None
                if isinstance(result, TxError)
                else self._chain.locate_transaction(result)
            )
            if location and (sealed := self._chain.block_and_receipts(location[0])):
                receipts = [decode_receipt(raw) for raw in sealed.receipts]
                gas_used = list(gas_used_per_transaction(receipts))[location[1]]
            return result
        finally:
            await self._add_balance(sender, (gas_used - tx.gas_limit) * price)

    async def _add_balance(self, account: Address, wei: int) -> None:
        current_balance = await self._chain.read_state(
            LATEST_BLOCK, lambda view: view.balance(account)
        )
        balance = min(max(0, current_balance + wei), MAX_UINT256)
        await self._chain.apply_account_overrides(
            {account: AccountOverride(balance=balance)}
        )


def _with_sufficient_gas(
    call: Call, trials: TrialRunner, price: int, expected: TrialOutcome
) -> Call:
    """Lower a call's gas limit, provided that its outcome stays the same.

    Without automine, several transactions must fit into one block.
    """
    gas_used = max(expected.result.gas_used_before_refunds, expected.result.gas_used)
    gas = gas_used * 3 // 2 + EXTRA_GAS_ADDED_TO_ESTIMATE
    while gas < call.gas:
        if trials.run_prepaid(replace(call, gas=gas), price) == expected:
            return replace(call, gas=gas)
        gas *= 2
    return call


def _drop_null_fields(request: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in request.items() if value is not None}
