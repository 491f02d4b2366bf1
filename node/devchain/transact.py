"""`chandlery_transact`: the transactions of the Python contract API.

It differs from eth_sendTransaction in two ways, so that a transaction does what its
call does. Without a `gas` field it gets ample gas: the least gas with which the
outermost call succeeds may starve an inner call whose failure is caught. And any
address can send it: one without a key, or without enough ether for the gas, pays no
fee, so that no balance has to be topped up.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from chandlery.node.devchain.chain import MiningChain
from chandlery.node.devchain.wallet import WalletMethods
from chandlery.node.execution.executor import BlockEnv, Call, StateView, TxError
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.rpc.call_arguments import parse_call, raise_on_failure
from chandlery.node.rpc.dispatch import Methods
from chandlery.node.rpc.errors import refused
from chandlery.node.rpc.formats import hex_data
from chandlery.node.rpc.params import Params
from chandlery.node.rpc.signing import fill

TRANSACT = "chandlery_transact"
SPARE_GAS = 50_000
"""Added for transactions that share a block, whose state may still change."""


class AnySenderMethods:
    """The method `chandlery_transact`."""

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
        """Name -> handler."""
        return {TRANSACT: self.transact}

    async def transact(self, raw: Any) -> str:
        """[transaction]; returns its hash. Unless it names its gas, a transaction that
        would fail is refused with the error of its call."""
        chain, request = self._chain, dict(Params(raw, 1).object(0))
        call = parse_call(request, self._gas_cap)
        has_key = call.sender in self._with_keys
        if not has_key:
            chain.impersonated |= {call.sender}
        async with self._wallet.sender_locks.of(call.sender):
            env, view = await chain.state_to_come(call.sender)
            if request.get("gas") is None:
                gas = await chain.blocking(partial(self._gas_for, call, env, view))
                request["gas"] = hex(gas)
            _, tx = await fill(chain, request, self._gas_cap)
            balance = await chain.read(lambda: view.balance(call.sender))
            if has_key and balance >= tx.value + tx.gas_limit * tx.max_fee:
                [answer] = await chain.submit_any(
                    [self._wallet.encode(tx, call.sender)]
                )
            else:
                free = replace(tx, max_fee=0, priority_fee=0)
                answer = await chain.submit_free(self._wallet.encode(free, call.sender))
        if isinstance(answer, TxError):
            raise refused(answer)
        return hex_data(answer)

    def _gas_for(self, call: Call, env: BlockEnv, view: StateView) -> int:
        """All the gas that a transaction may have. Without automine, transactions have
        to share a block, so it gets an amount that gives the same result. Blocks.
        Raises RpcError if the call fails."""
        most = min(call.gas, view.scratch(env).max_gas)
        ample = view.call(replace(call, gas=most), env, {})
        raise_on_failure(ample)
        if self._chain.automine:
            return most
        gas = max(ample.gas_spent, ample.gas_used) * 3 // 2 + SPARE_GAS
        while gas < most and view.call(replace(call, gas=gas), env, {}) != ample:
            gas *= 2
        return min(gas, most)
