"""Refuses a client's transaction if executing it would take too long for one consensus
round.

The block gas limit suits ordinary transactions, whose gas mostly pays for storage. A
single transaction that spends that much gas on computation would outlast the round
timeout. So a transaction whose gas limit exceeds a cap is first simulated, and is
accepted only if it really uses no more than the cap. The cap applies only to the
transaction pool and does not affect the validity of blocks.
"""

from collections.abc import Sequence
from functools import partial

from chandlery.common.ethereum import rlp
from chandlery.node.chain.transaction import Authorization, decode_transaction
from chandlery.node.driver.driver import Driver
from chandlery.node.execution.executor import Call, TxError
from chandlery.node.primitives.types import Hash32
from chandlery.node.rpc.chain import Chain
from chandlery.node.txpool.queues import RefusalReason

NATIVE_GAS_PER_MS = 120_000
PYEVM_GAS_PER_MS = 2_000
"""Gas that a transaction may use per millisecond of the round timeout, for the native
executor and for py-evm.
"""
MIN_GAS_CAP = 8_000_000
"""Lower bound of the per-transaction gas cap. It is enough to deploy a contract of the
maximum size.
"""
SIMULATION_TIMEOUT_MS = 30_000
"""Time limit for simulating a transaction to measure its gas use. The simulation
normally runs out of gas long before this limit.
"""
MAX_OVER_GAS_CAP_SIMULATIONS = 4
"""Maximum number of simulated transactions per request that may exceed the gas cap. At
this count, the node stops simulating the request's transactions. It refuses any
remaining transaction whose gas limit is above the cap.
"""

SubmitResult = Hash32 | TxError


def gas_cap(executor_name: str, round_timeout_ms: int) -> int:
    """Return the most gas that a submitted transaction may use."""
    per_ms = PYEVM_GAS_PER_MS if "pyevm" in executor_name else NATIVE_GAS_PER_MS
    return max(MIN_GAS_CAP, per_ms * round_timeout_ms)


async def submit_with_gas_cap(
    chain: Chain, driver: Driver, raws: Sequence[bytes]
) -> list[SubmitResult]:
    """Submit a client's transactions to the pool, refusing those whose execution would
    use more gas than `gas_cap` allows.
    """
    cap = gas_cap(driver.executor.name, driver.consensus.round_timeout_ms)
    answers = await driver.submit(raws, cap)
    passed: list[int] = []
    refused = 0
    for index, answer in enumerate(answers):
        if not isinstance(answer, TxError) or answer.kind is not RefusalReason.GAS_CAP:
            continue
        if refused >= MAX_OVER_GAS_CAP_SIMULATIONS:
            reason = (
                f"{RefusalReason.POOL_FULL}: too many heavy transactions in one request"
            )
            answers[index] = TxError(answer.hash, RefusalReason.POOL_FULL, reason)
        elif await _simulate_gas_used(chain, raws[index], cap) <= cap:
            passed.append(index)
        else:
            refused += 1
            driver.metrics.refused_transaction_counts[str(RefusalReason.GAS_CAP)] += 1
    if passed:
        admitted = await driver.submit([raws[at] for at in passed])
        for index, answer in zip(passed, admitted, strict=True):
            answers[index] = answer
    return answers


async def _simulate_gas_used(chain: Chain, raw: bytes, cap: int) -> int:
    """Run a transaction as a call and return the gas that it uses before refunds."""
    tx, [sender] = decode_transaction(raw), chain.recover_senders([raw])
    call = Call(
        sender=sender,
        to=tx.to,
        data=tx.data,
        value=tx.value,
        # Simulate with one eighth more gas than the cap. A transaction can fail for
        # lack of gas and still leave some gas unused, because each calling contract
        # keeps 1/64 of its gas (EIP-150). With exactly the cap, that transaction would
        # appear to need less than the cap.
        gas=min(tx.gas_limit, cap + cap // 8),
        access_list=tuple(
            (account, tuple(int.from_bytes(slot, "big") for slot in slots))
            for account, slots in tx.access_list
        ),
        authorizations=tuple(map(_encode_authorization, tx.authorizations)),
        timeout_ms=SIMULATION_TIMEOUT_MS,
    )
    env, view = await chain.state_for_next_transaction(sender)
    result = await chain.run_blocking(partial(view.call, call, env, {}))
    return max(result.gas_used, result.gas_used_before_refunds)


def _encode_authorization(authorization: Authorization) -> bytes:
    numbers = map(
        rlp.from_int,
        (authorization.nonce, authorization.y_parity, authorization.r, authorization.s),
    )
    return rlp.encode(
        [rlp.from_int(authorization.chain_id), authorization.address, *numbers]
    )
