"""The JSON-RPC method `chandlery_transact`, with which the Python test API sends
transactions.

Unlike eth_sendTransaction, it ensures that a transaction has the same outcome as the
equivalent eth_call. Without a `gas` field, the transaction gets ample gas, which saves
the runs of an estimate.

Any address can be the sender, and it keeps no ether that the chain supplies for fees.
The transaction pays no fee if the chain lacks the sender's key or the sender cannot
afford the fee. It also pays no fee if paying would change its outcome. That can happen
because the EVM deducts the cost of the whole gas limit from the sender's balance before
execution.

A transaction that pays no fee is mined at a base fee of zero. If that would change its
outcome, it is sponsored instead: it runs at the normal fees, and the chain supplies the
ether for them. Sponsoring needs automine.

Most transactions are executed once, in their block. Trial runs at different fees are
needed only if the executor has observed that the code could notice the fee.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from chandlery.contract_testing.devchain.blocks import is_failed_receipt
from chandlery.contract_testing.devchain.chain import MiningChain, SubmitResult
from chandlery.contract_testing.devchain.fees import (
    FailedExecution,
    simulation_gas_price,
    with_gas_price,
)
from chandlery.contract_testing.devchain.trials import TrialOutcome, TrialRunner
from chandlery.contract_testing.devchain.wallet import WalletMethods
from chandlery.node.chain.block import decode_receipt, gas_used_per_transaction
from chandlery.node.chain.hardforks import MAX_TRANSACTION_GAS, TRANSACTION_GAS_CAP_NOTE
from chandlery.node.chain.transaction import Transaction
from chandlery.node.execution.executor import (
    AccountOverride,
    BlockEnv,
    Call,
    CallResult,
    ExecutionResult,
    Observed,
    TxError,
)
from chandlery.node.execution.validation import has_gas_cost_overflow
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.primitives.types import Address, Hash32, hex_data
from chandlery.node.rpc.call_arguments import PreparedCall, parse_call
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

    def method_table(self) -> HandlersByMethod:
        """Return the handlers by method name."""
        return {TRANSACT_METHOD: self.transact}

    async def transact(self, raw: Any) -> str:
        """Send a transaction and return its hash. Params: [transaction].

        A transaction without a `gas` field is simulated first. If the simulation fails,
        its error is returned and nothing is sent.
        """
        chain = self._chain
        request = _drop_null_fields(Params(raw, 1).object(0))
        call = parse_call(request, self._gas_cap)
        if call.sender not in self._addresses_with_private_key:
            chain.impersonated_accounts |= {call.sender}
        async with self._wallet.sender_locks.lock_for_sender(call.sender):
            full_request = {"gas": hex(call.gas), **request}
            _, tx = await fill_transaction(chain, full_request, self._gas_cap)
            result: SubmitResult | None
            is_sponsored = False
            result = await self._mine_if_independent_of_fee(call, tx, "gas" in request)
            if result is None:
                result, is_sponsored = await self._try_and_submit(call, tx, request)
        if isinstance(result, TxError):
            raise transaction_rejection_error(result)
        (
            self.sponsored_transaction_hashes.add
            if is_sponsored
            else self.sponsored_transaction_hashes.discard
        )(hex_data(result))
        return hex_data(result)

    async def _mine_if_independent_of_fee(
        self, call: Call, tx: Transaction, has_gas: bool
    ) -> Hash32 | None:
        """Execute a transaction once, in its block, and return its hash.

        Return None, and change nothing, unless `_try_and_submit` is certain to do the
        same. Raises RpcError if a transaction without a gas limit of its own reverts.
        """
        chain = self._chain
        if chain.forked_block_header is not None or tx.blob_hashes:
            return None
        async with chain.lock:
            if not chain.automine or len(chain.pool):
                return None
            env, view = chain.next_block_env(), chain.view(chain.head.digest)
            balance = view.balance(call.sender)
            if not has_gas:
                tx = replace(tx, gas_limit=min(call.gas, view.scratch(env).max_gas))
            # The executor notes neither how a sender's own code uses its balance, nor
            # that prepaying the fee would overflow.
            has_code = tx.authorizations or view.code(call.sender)
            if has_code or balance > MAX_UINT256 // 2 or has_gas_cost_overflow(tx):
                return None
            price = simulation_gas_price(tx, env)
            gas = tx.gas_limit

            def as_call() -> PreparedCall:
                return with_gas_price(view, replace(call, gas=gas), env, price)

            is_free = not self._can_pay(call.sender, balance, tx)
            if is_free:
                tx = replace(tx, max_fee=0, priority_fee=0)
            raw = self._wallet.encode_raw_transaction(tx, call.sender)
            accepts = partial(_is_independent_of_fee, is_free, has_gas, as_call)
            return await chain.try_mine_transaction(raw, env, is_free, accepts)

    def _can_pay(self, sender: Address, balance: int, tx: Transaction) -> bool:
        cost = tx.gas_limit * tx.max_fee + tx.value
        return sender in self._addresses_with_private_key and balance >= cost

    async def _try_and_submit(
        self, call: Call, tx: Transaction, request: Mapping[str, Any]
    ) -> tuple[SubmitResult, bool]:
        """Find by trial runs who pays the fee, and submit the transaction to the pool.
        Return the result, and whether the chain has sponsored it.
        """
        chain = self._chain
        is_first_in_block = chain.forked_block_header is None and not len(chain.pool)
        parent = chain.head.digest if is_first_in_block else None
        env, view = await chain.state_for_next_transaction(call.sender)
        tx, payer = await chain.run_blocking(
            lambda: self._plan_gas_and_payer(
                call, tx, env, TrialRunner(view, env, parent), "gas" in request
            )
        )
        if "nonce" not in request:  # It may have changed in the meantime.
            nonce = await chain.read(lambda: chain.next_nonce(call.sender))
            tx = replace(tx, nonce=nonce)
        if payer == FEE_PAYER_SENDER:
            return await self._submit_transaction(tx, call.sender), False
        if payer == FEE_PAYER_CHAIN_SPONSORED:
            price = simulation_gas_price(tx, env)
            return await self._sponsor_gas_cost(tx, call.sender, price), True
        free_tx = replace(tx, max_fee=0, priority_fee=0)
        raw = self._wallet.encode_raw_transaction(free_tx, call.sender)
        return await chain.submit_zero_fee_transaction(raw), False

    def _plan_gas_and_payer(
        self,
        call: Call,
        tx: Transaction,
        env: BlockEnv,
        trials: TrialRunner,
        has_gas: bool,
    ) -> tuple[Transaction, str]:
        """Return the transaction with its gas limit, and who pays its fee.

        This method does blocking work. Raises RpcError if a transaction without a gas
        limit of its own would fail.
        """
        price = simulation_gas_price(tx, env)
        gas = call.gas if has_gas else min(call.gas, trials.max_gas)
        call = replace(call, gas=gas, gas_price=0)
        expected = None
        if not has_gas:
            expected = trials.run_prepaid(call, price)
            failure = expected.result
            if failure.error == "out of gas" and gas == MAX_TRANSACTION_GAS:
                failure = replace(
                    failure, error=f"out of gas; {TRANSACTION_GAS_CAP_NOTE}"
                )
            if failure.error:
                prepared = with_gas_price(trials.view, call, env, price)
                raise FailedExecution(prepared, failure)
            if not self._chain.automine:
                call = _with_sufficient_gas(call, trials, price, expected)
            tx = replace(tx, gas_limit=call.gas)
        can_pay = self._can_pay(call.sender, trials.view.balance(call.sender), tx)
        if can_pay and (
            expected is None or trials.run(replace(call, gas_price=price)) == expected
        ):
            return tx, FEE_PAYER_SENDER
        free = trials.run(call)
        if self._chain.automine and not len(self._chain.pool):
            expected = expected or trials.run_prepaid(call, price)
            payer = FEE_PAYER_NONE if free == expected else FEE_PAYER_CHAIN_SPONSORED
            return tx, payer
        if free.result.error and not has_gas:
            raise server_error(
                "the transaction fails at a base fee of zero, and its sender pays no "
                "fee: send it from a funded account, or turn automine on"
            )
        return tx, FEE_PAYER_NONE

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


def _is_independent_of_fee(
    is_free: bool,
    has_gas: bool,
    as_call: Callable[[], PreparedCall],
    result: ExecutionResult,
) -> bool:
    """Return whether to keep a transaction's block without any trial runs.

    Raises RpcError if the transaction has no gas limit of its own and has reverted.
    """
    if has_gas and not is_free:
        return True
    if result.observed & (Observed.SENDER_BALANCE | (Observed.FEES if is_free else 0)):
        return False
    if has_gas or not is_failed_receipt(result.receipts[0]):
        return True
    if result.observed & Observed.HALT:  # Only a call says why it has halted.
        return False
    reverted = CallResult(result.last_output, 0, "revert", observed=result.observed)
    raise FailedExecution(as_call(), reverted)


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
