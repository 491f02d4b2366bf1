"""Refuses a client's transaction if executing it would take too long for one consensus
round.

The block gas limit suits ordinary transactions, whose gas mostly pays for storage. A
single transaction that spends that much gas on computation would outlast the round
timeout. So a transaction whose gas limit exceeds a cap is first simulated, and is
accepted only if it really uses no more than the cap. The cap applies only to the
transaction pool and does not affect the validity of blocks.

The simulation also enforces the CPU time budget of `node.driver.builder`. A follower
builds no blocks, and would never learn that the validators have dropped a slow
transaction. It therefore simulates every transaction above MIN_GAS_CAP.
"""

import time
from collections.abc import Sequence

from chandlery.common.ethereum import rlp
from chandlery.node.chain.transaction import Authorization, decode_transaction
from chandlery.node.driver.builder import time_budget_message
from chandlery.node.driver.driver import Driver
from chandlery.node.driver.transactions import gas_cap_refusal
from chandlery.node.execution.executor import Call, TxError
from chandlery.node.primitives.keccak import keccak256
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
MAX_GAS_CAP_REFUSALS_PER_REQUEST = 4
"""Maximum number of simulated transactions per request that may exceed the gas cap. At
this count, the node stops simulating the request's transactions. It refuses any
remaining transaction whose gas limit is above the cap.
"""

TxHashOrError = Hash32 | TxError


def per_transaction_gas_cap(executor_name: str, round_timeout_ms: int) -> int:
    """Return the most gas that a submitted transaction may use."""
    gas_per_ms = PYEVM_GAS_PER_MS if "pyevm" in executor_name else NATIVE_GAS_PER_MS
    return max(MIN_GAS_CAP, gas_per_ms * round_timeout_ms)


async def submit_txs_within_gas_cap(
    chain: Chain, driver: Driver, raws: Sequence[bytes]
) -> list[TxHashOrError]:
    """Submit a client's transactions to the pool, refusing those whose execution would
    use more gas than `per_transaction_gas_cap` allows, or too much CPU time.
    """
    cap = per_transaction_gas_cap(
        driver.executor.name, driver.consensus_config.round_timeout_ms
    )
    unchecked_gas = cap if driver.is_validator else min(cap, MIN_GAS_CAP)
    results = await driver.submit_transactions(raws, unchecked_gas)
    passed_indexes: list[int] = []
    refusal_count = 0
    for index, result in enumerate(results):
        if (
            not isinstance(result, TxError)
            or result.kind is not RefusalReason.EXCEEDS_TX_GAS_CAP
        ):
            continue
        if refusal_count >= MAX_GAS_CAP_REFUSALS_PER_REQUEST:
            reason = (
                f"{RefusalReason.POOL_FULL}: too many heavy transactions in one request"
            )
            results[index] = TxError(result.hash, RefusalReason.POOL_FULL, reason)
        elif refusal := await _check_by_simulation(chain, driver, raws[index], cap):
            results[index] = refusal
            refusal_count += 1
            driver.metrics.refused_transaction_counts[str(refusal.kind)] += 1
        else:
            passed_indexes.append(index)
    if passed_indexes:
        retry_results = await driver.submit_transactions(
            [raws[index] for index in passed_indexes]
        )
        for index, result in zip(passed_indexes, retry_results, strict=True):
            results[index] = result
    return results


async def _check_by_simulation(
    chain: Chain, driver: Driver, raw: bytes, cap: int
) -> TxError | None:
    """Return a refusal if the transaction exceeds the gas cap or its time budget."""
    tx_hash = keccak256(raw)
    gas_used, cpu_ms = await _simulate(chain, raw, cap)
    if gas_used > cap:
        return gas_cap_refusal(tx_hash, cap)
    budget_ms = driver.consensus_config.round_timeout_ms
    # One measurement is not enough to refuse a transaction that uses little gas.
    if gas_used <= MIN_GAS_CAP or cpu_ms <= budget_ms:
        return None
    driver.on_slow_transaction(tx_hash, budget_ms)
    kind = RefusalReason.QUARANTINED
    return TxError(tx_hash, kind, f"{kind}: {time_budget_message(budget_ms)}")


async def _simulate(chain: Chain, raw: bytes, cap: int) -> tuple[int, float]:
    """Run a transaction as a call. Return the gas that it uses before refunds, and its
    CPU time in milliseconds.
    """
    tx = decode_transaction(raw)
    [sender] = chain.recover_senders([raw])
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

    def measure() -> tuple[int, float]:
        started_s = time.thread_time()
        result = view.call(call, env, {})
        cpu_ms = (time.thread_time() - started_s) * 1000
        return max(result.gas_used, result.gas_used_before_refunds), cpu_ms

    return await chain.run_blocking(measure)


def _encode_authorization(authorization: Authorization) -> bytes:
    numbers = map(
        rlp.from_int,
        (authorization.nonce, authorization.y_parity, authorization.r, authorization.s),
    )
    return rlp.encode(
        [rlp.from_int(authorization.chain_id), authorization.address, *numbers]
    )
