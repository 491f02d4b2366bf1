"""The JSON-RPC method `chandlery_transact`, with which the Python test API sends
transactions.

Unlike eth_sendTransaction, it ensures that a transaction has the same outcome as the
equivalent eth_call. Without a `gas` field, the transaction gets ample gas instead of an
estimated minimum. With the minimum, an inner call could run out of gas unnoticed, if
the contract catches that failure.

Any address can be the sender, and its balance is never topped up. Instead, the
transaction pays no fee if the chain lacks the sender's key or the sender cannot afford
the fee. It also pays no fee if paying would change its outcome. That can happen because
the EVM deducts the cost of the whole gas limit from the sender's balance before
execution.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from chandlery.node.devchain.chain import MiningChain
from chandlery.node.devchain.wallet import WalletMethods
from chandlery.node.execution.executor import (
    TOUCH_TRACER,
    AccountOverride,
    BlockEnv,
    Call,
    CallResult,
    Overrides,
    StateView,
    TracerConfig,
    TxError,
)
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.rpc.call_arguments import parse_call, raise_on_failure
from chandlery.node.rpc.dispatch import Methods
from chandlery.node.rpc.errors import refused
from chandlery.node.rpc.formats import hex_data
from chandlery.node.rpc.params import Params
from chandlery.node.rpc.signing import fill

TRANSACT = "chandlery_transact"
SPARE_GAS = 50_000
"""Gas added to a transaction's estimate when automine is off. Other transactions in the
same block may change the state and make this one more expensive.
"""


class AnySenderMethods:
    """Implements the method `chandlery_transact`."""

    def __init__(
        self,
        chain: MiningChain,
        keys: Sequence[PrivateKey],
        wallet: WalletMethods,
        gas_cap: int,
    ) -> None:
        self._chain, self._wallet, self._gas_cap = chain, wallet, gas_cap
        self._with_keys = {key.address for key in keys}

    def table(self) -> Methods:
        """Return the handlers by method name."""
        return {TRANSACT: self.transact}

    async def transact(self, raw: Any) -> str:
        """Send a transaction and return its hash. Params: [transaction].

        A transaction without a `gas` field is simulated first. If the simulation fails,
        its error is returned and nothing is sent.
        """
        chain, request = self._chain, dict(Params(raw, 1).object(0))
        call = parse_call(request, self._gas_cap)
        has_key = call.sender in self._with_keys
        if not has_key:
            chain.impersonated |= {call.sender}
        async with self._wallet.sender_locks.of(call.sender):
            env, view = await chain.state_to_come(call.sender)
            expected = None
            if request.get("gas") is None:
                call, expected = await chain.blocking(
                    partial(self._with_gas, call, env, view)
                )
                request["gas"] = hex(call.gas)
            _, tx = await fill(chain, request, self._gas_cap)
            balance = await chain.read(lambda: view.balance(call.sender))
            left = balance - tx.gas_limit * tx.max_fee
            pays = has_key and left >= tx.value
            if pays and expected is not None:
                prepaid = {call.sender: AccountOverride(balance=left)}
                run = partial(_outcome, view, call, env, prepaid)
                pays = await chain.blocking(run) == expected
            if pays:
                [answer] = await chain.submit_any(
                    [self._wallet.encode(tx, call.sender)]
                )
            else:
                free = replace(tx, max_fee=0, priority_fee=0)
                answer = await chain.submit_free(self._wallet.encode(free, call.sender))
        if isinstance(answer, TxError):
            raise refused(answer)
        return hex_data(answer)

    def _with_gas(
        self, call: Call, env: BlockEnv, view: StateView
    ) -> tuple[Call, CallResult]:
        """Choose a gas limit for `call`. Return the updated call and its outcome.

        With automine, the call gets the maximum gas. Without automine, several
        transactions must fit into one block. The call then gets a smaller limit,
        provided that its outcome stays the same. This method does blocking work. Raises
        RpcError if the call fails.
        """
        call = replace(call, gas=min(call.gas, view.scratch(env).max_gas))
        ample = _outcome(view, call, env, {})
        # Rerun the call without a tracer to get the standard error message.
        if ample.error:
            raise_on_failure(view.call(call, env, {}))
        gas = max(ample.gas_spent, ample.gas_used) * 3 // 2 + SPARE_GAS
        while gas < call.gas and not self._chain.automine:
            if _outcome(view, replace(call, gas=gas), env, {}) == ample:
                return replace(call, gas=gas), ample
            gas *= 2
        return call, ample


def _outcome(
    view: StateView, call: Call, env: BlockEnv, overrides: Overrides
) -> CallResult:
    """Run a call and return its result. The result's `trace` field holds the storage
    slots that the call accessed.
    """
    scratch = view.scratch(env)
    if overrides:
        scratch.edit(overrides)
    result = scratch.run(call, TracerConfig(TOUCH_TRACER))
    accounts = result.trace["accounts"] if result.trace else {}
    return replace(result, trace={at: each["slots"] for at, each in accounts.items()})
