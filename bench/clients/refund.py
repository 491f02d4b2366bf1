"""Returns the money of generated accounts to the accounts that funded them.

The chain is the only source of truth, so a refund works after any failure, and can be
repeated. It runs in rounds. Each round waits for the accounts' pending transactions,
because they may still spend money or pay it into a contract. It then takes back what a
contract holds or, if there is nothing, empties the accounts. A transaction that was
queued behind a missing nonce can run late; the next round sees its effect.
"""

import asyncio
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import zip_longest
from typing import Protocol

from chandlery.bench.clients.funds import (
    non_urgent_fees,
    read_balances,
    read_balances_or_nonces,
)
from chandlery.bench.clients.interface import ProgressCallback
from chandlery.bench.clients.nodes import (
    NODE_STALL_TIMEOUT_S,
    SEND_TRANSACTION_RPC_METHOD,
    NodeClient,
    RpcRefusal,
)
from chandlery.bench.clients.transactions import (
    ALREADY_KNOWN_TX_ERRORS,
    error_contains_any_phrase,
    estimate_gas,
    read_fees,
)
from chandlery.bench.clients.wallets import (
    TRANSFER_GAS,
    Account,
    Fees,
    UnsignedTransaction,
)

GET_NONCE_RPC_METHOD = "eth_getTransactionCount"
REFUND_ROUNDS_MAX = 12
NONCE_POLL_INTERVAL_S = 0.25
PENDING_TXS_PER_ACCOUNT_MAX = 16  # geth guarantees this many pool slots per account
PENDING_TRANSACTIONS_MAX = 2000
ACCOUNT_SCAN_BATCH_SIZE = 16
NO_TRANSACTION_INCLUDED_MESSAGE = (
    f"no transaction was included for {NODE_STALL_TIMEOUT_S:g} s"
)
UnsignedTransactionsByAccount = dict[Account, list[UnsignedTransaction]]


class Escrow(Protocol):
    """A contract that holds money of the generated accounts."""

    async def build_refund_calls(
        self, nodes: NodeClient, accounts: Sequence[Account], fees: Fees
    ) -> UnsignedTransactionsByAccount:
        """Return the next calls that take money back, or none if none is worth its
        fee. This is asked again after the calls have been executed.
        """

    async def held_wei(self, nodes: NodeClient) -> int:
        """Return the wei that the contract still holds."""


@dataclass(frozen=True, slots=True)
class RefundResult:
    """The result of a refund, in wei. `incomplete_reason` says why it is incomplete, or
    is "".
    """

    returned_wei: int
    left_in_accounts_wei: int
    left_in_escrow_wei: int
    incomplete_reason: str


class AccountRefunder:
    """One refund through the first node of `nodes`.

    `funders` maps each funder's address to its balance before the trial. Each account
    is emptied to the funder that is furthest below that balance.
    """

    def __init__(
        self, nodes: NodeClient, funders: Mapping[str, int], progress: ProgressCallback
    ) -> None:
        self._nodes = nodes
        self._initial_balance_by_funder = funders
        self._report_progress = progress
        self._nonces: dict[str, int] = {}
        self._refusal_message = ""

    async def wait_for_funding_transfers(self) -> bool:
        """Wait for pending funding transfers. Return False if some remain pending."""
        return await self._wait_for_pending_transactions(
            list(self._initial_balance_by_funder)
        )

    async def run(
        self, accounts: Sequence[Account], escrow: Escrow | None
    ) -> RefundResult:
        """Return all money that is worth the fee. Raises BenchError or RequestFailed if
        the node does not answer.
        """
        nodes = self._nodes
        addresses = [account.address for account in accounts]
        returned_wei = 0
        problem = f"money was left after {REFUND_ROUNDS_MAX} rounds"
        emptied: set[str] = set()
        for _ in range(REFUND_ROUNDS_MAX):
            # An emptied account cannot pay for its pending transactions any more.
            await self._wait_for_pending_transactions(
                [a for a in addresses if a not in emptied]
            )
            fees = non_urgent_fees(await read_fees(nodes))
            calls = (
                await escrow.build_refund_calls(nodes, accounts, fees) if escrow else {}
            )
            if calls and await self._send_transactions_in_batches(
                calls, "releasing the contract's money"
            ):
                continue
            # An account keeps its money for gas while the contract holds more for it.
            drainable = [account for account in accounts if account not in calls]
            transfers = await self._build_refund_transfers(drainable, fees)
            included = await self._send_transactions_in_batches(
                transfers, "emptying the accounts", fees
            )
            returned_wei += sum(call.value for _, call in included)
            emptied |= {sender for sender, _ in included}
            if not included:
                is_complete = not calls and not transfers
                problem = (
                    ""
                    if is_complete
                    else self._refusal_message or NO_TRANSACTION_INCLUDED_MESSAGE
                )
                break
        remaining_wei = sum(await read_balances(nodes, addresses))
        return RefundResult(
            returned_wei,
            remaining_wei,
            await escrow.held_wei(nodes) if escrow else 0,
            problem,
        )

    async def _build_refund_transfers(
        self, accounts: Sequence[Account], fees: Fees
    ) -> UnsignedTransactionsByAccount:
        """Return the transfer that empties each account that can pay for one."""
        nodes = self._nodes
        funders = list(self._initial_balance_by_funder)
        balances = await read_balances(nodes, [account.address for account in accounts])
        if max(balances, default=0) <= TRANSFER_GAS * fees.max_fee:
            return {}
        richest = accounts[balances.index(max(balances))]
        funder_wei = await read_balances(nodes, funders)
        owed = {
            a: self._initial_balance_by_funder[a] - wei
            for a, wei in zip(funders, funder_wei, strict=True)
        }
        gas: dict[str, int] = {}
        transfers: UnsignedTransactionsByAccount = {}
        for account, balance in zip(accounts, balances, strict=True):
            funder = max(owed, key=owed.__getitem__)
            to = bytes.fromhex(funder[2:])
            if funder not in gas:  # A funder may have code, which costs more gas.
                gas[funder] = await estimate_gas(
                    nodes, richest, UnsignedTransaction(to, 1, b"", 0)
                )
            if (wei := balance - gas[funder] * fees.max_fee) > 0:
                transfers[account] = [UnsignedTransaction(to, wei, b"", gas[funder])]
                owed[funder] -= wei
        return transfers

    async def _send_transactions_in_batches(
        self,
        calls: UnsignedTransactionsByAccount,
        description: str,
        fees: Fees | None = None,
    ) -> list[tuple[str, UnsignedTransaction]]:
        """Send calls in waves that fit a transaction pool, and return the included ones
        with their senders. Without `fees`, each wave offers the current gas price.
        """
        queues = (
            [(account, call) for call in queue] for account, queue in calls.items()
        )
        interleaved = [entry for row in zip_longest(*queues) for entry in row if entry]
        max_pending = (
            self._nodes.declared_limits.pending_per_account
            or PENDING_TXS_PER_ACCOUNT_MAX
        )
        all_included: list[tuple[str, UnsignedTransaction]] = []
        total = len(interleaved)
        while interleaved:
            self._report_progress(
                f"{description}: {len(all_included)} of {total} transactions"
            )
            wave: UnsignedTransactionsByAccount = {}
            count = 0
            for account, call in interleaved[:PENDING_TRANSACTIONS_MAX]:
                if len(wave.setdefault(account, [])) == max_pending:
                    break
                wave[account].append(call)
                count += 1
            wave_fees = fees or non_urgent_fees(await read_fees(self._nodes))
            if not (included := await self._send_transaction_batch(wave, wave_fees)):
                break
            all_included = all_included + included
            interleaved = interleaved[count:]
        return all_included

    async def _send_transaction_batch(
        self, wave: UnsignedTransactionsByAccount, fees: Fees
    ) -> list[tuple[str, UnsignedTransaction]]:
        """Send calls from each account's first unused nonce, and return the included
        ones. That nonce replaces a transaction that is stuck at a lower gas price.
        """
        planned = [
            (account.address, call, account.sign(fees, nonce, call))
            for account, calls in wave.items()
            for nonce, call in enumerate(calls, self._nonces[account.address])
        ]
        sends = [
            (SEND_TRANSACTION_RPC_METHOD, (signed.raw_hex,)) for _, _, signed in planned
        ]
        results = await self._nodes.call_batch(0, sends)
        end_nonces = {
            account.address: self._nonces[account.address] for account in wave
        }
        accepted = []
        for (address, call, signed), result in zip(planned, results, strict=True):
            is_refused = isinstance(result, RpcRefusal)
            if is_refused and not error_contains_any_phrase(
                str(result).lower(), ALREADY_KNOWN_TX_ERRORS
            ):
                self._refusal_message = f"the chain refuses a transaction: {result}"
            elif end_nonces[address] == signed.nonce:
                end_nonces[address] += 1
                accepted.append((address, call, signed.nonce))
        await self._wait_until_nonces_reached(end_nonces)
        return [(a, call) for a, call, nonce in accepted if nonce < self._nonces[a]]

    async def _wait_for_pending_transactions(self, addresses: Sequence[str]) -> bool:
        end_nonces = await read_balances_or_nonces(
            self._nodes, 0, GET_NONCE_RPC_METHOD, addresses, "pending"
        )
        return await self._wait_until_nonces_reached(
            dict(zip(addresses, end_nonces, strict=True))
        )

    async def _wait_until_nonces_reached(self, end_nonces: Mapping[str, int]) -> bool:
        """Wait until each address has reached a nonce. Return False if the chain
        includes none of the awaited transactions for NODE_STALL_TIMEOUT_S seconds.
        """
        waiting, last_count, progress_at_s = list(end_nonces), -1, time.monotonic()
        while True:
            nonces = await read_balances_or_nonces(
                self._nodes, 0, GET_NONCE_RPC_METHOD, waiting
            )
            self._nonces.update(zip(waiting, nonces, strict=True))
            waiting = [
                sender
                for sender in waiting
                if self._nonces[sender] < end_nonces[sender]
            ]
            if not (
                pending_count := sum(
                    end_nonces[sender] - self._nonces[sender] for sender in waiting
                )
            ):
                return True
            if pending_count != last_count:
                last_count = pending_count
                progress_at_s = time.monotonic()
                self._report_progress(
                    f"returning funds: waiting for {pending_count} transactions"
                )
            elif time.monotonic() - progress_at_s > NODE_STALL_TIMEOUT_S:
                return False
            await asyncio.sleep(NONCE_POLL_INTERVAL_S)


async def used_accounts(nodes: NodeClient, seed: str, count: int) -> list[Account]:
    """Return the accounts of a seed that have money or have sent a transaction. The
    numbers from -1 to `count` are searched, and more while the last one is used.
    """
    used: list[Account] = []
    numbers = range(-1, count + 1)
    while True:
        accounts = [Account.from_seed(seed, number) for number in numbers]
        addresses = [account.address for account in accounts]
        balances = await read_balances(nodes, addresses)
        nonces = await read_balances_or_nonces(
            nodes, 0, GET_NONCE_RPC_METHOD, addresses
        )
        states = zip(accounts, balances, nonces, strict=True)
        used += [account for account, wei, nonce in states if wei or nonce]
        if not (balances[-1] or nonces[-1]):
            return used
        numbers = range(numbers.stop, numbers.stop + ACCOUNT_SCAN_BATCH_SIZE)
