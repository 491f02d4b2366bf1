"""Gives the users of a chain the money that their transactions need.

On a chain that belongs to somebody else, a user gets what its planned transactions can
cost at most. The module `refund` returns what is left.
"""

from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from decimal import Decimal
from pathlib import Path

from chandlery.bench.clients.interface import ProgressCallback
from chandlery.bench.clients.nodes import NodeClient, RpcRefusal
from chandlery.bench.clients.transactions import (
    GAS_LIMIT_MARGIN_FACTOR,
    MAX_FEE_TO_GAS_PRICE_RATIO,
    estimate_gas,
    read_next_nonces,
    send_transactions,
)
from chandlery.bench.clients.wallets import (
    TRANSFER_GAS,
    Account,
    Fees,
    UnsignedTransaction,
)
from chandlery.bench.clients.watcher import BlockWatcher
from chandlery.bench.errors import BenchError, read_errors_as_bench_errors
from chandlery.common.documents import read_json

FUNDS_FILE = "funds.json"
NON_URGENT_MAX_FEE_FACTOR = 2
"""The fee limit of transactions outside the load, as a multiple of the gas price."""
LOW_FUNDS_HINT = (
    "Add funds, lower the scenario's customers or arrival rate, or name a file of "
    'funded accounts with --accounts: [{"private_key": "0x.."}, ..]'
)


def account_seed(folder: Path) -> str | None:
    """Return the secret seed of the users' accounts on a chain that belongs to somebody
    else, or None on a chain that the benchmark started.
    """
    if not (folder / FUNDS_FILE).is_file():
        return None
    with read_errors_as_bench_errors():
        return str(read_json(folder / FUNDS_FILE)["seed"])


def format_ether(wei: int) -> str:
    """Format an amount in ether, with at least four significant digits."""
    amount = Decimal(wei).scaleb(-18)
    if amount > 10**12:  # The account of `geth --dev` holds about 10^59 ether.
        return f"{amount:.3e} ether"
    digits = f"{amount:,.{max(1, 3 - amount.adjusted())}f}"
    return f"{digits.rstrip('0').rstrip('.')} ether"


def non_urgent_fees(fees: Fees) -> Fees:
    """Convert the fee limits of the load to those of transactions that can wait."""
    if fees.priority_fee is None:
        return fees
    max_fee = fees.max_fee // MAX_FEE_TO_GAS_PRICE_RATIO * NON_URGENT_MAX_FEE_FACTOR
    return Fees(
        fees.chain_id, max_fee, min(fees.priority_fee, max_fee), fees.named_price
    )


async def read_balances_or_nonces(
    nodes: NodeClient,
    node: int,
    method: str,
    addresses: Sequence[str],
    tag: str = "latest",
) -> list[int]:
    """Return each address's balance or nonce, depending on `method`."""
    results = await nodes.call_batch(
        node, [(method, (address, tag)) for address in addresses]
    )
    for result in results:
        if isinstance(result, RpcRefusal):
            raise result
        if not isinstance(result, str):
            raise BenchError(f"the node answers {method} without a number")
    return [int(result, 16) for result in results]


async def read_balances(
    nodes: NodeClient, addresses: Sequence[str], node: int = 0
) -> list[int]:
    """Return the balance of each address in wei."""
    return await read_balances_or_nonces(nodes, node, "eth_getBalance", addresses)


class FundingAccounts:
    """The funded accounts from which users get their money."""

    def __init__(
        self, nodes: NodeClient, watcher: BlockWatcher, funders: Sequence[Account]
    ) -> None:
        self._nodes = nodes
        self._watcher = watcher
        self._funders = list({funder.address: funder for funder in funders}.values())

    async def top_up(
        self,
        required_wei: Mapping[Account, int],
        fees: Fees,
        progress: ProgressCallback,
    ) -> None:
        """Top each account up to the wei that it needs, from the funders in turn. If
        they cannot afford all of it, nothing is sent and BenchError is raised.
        """
        nodes = self._nodes
        funders = self._funders
        required_wei = {account: wei for account, wei in required_wei.items() if wei}
        balances = await read_balances(
            nodes, [account.address for account in required_wei]
        )
        shortfalls = {
            account.address_bytes: need - balance
            for (account, need), balance in zip(
                required_wei.items(), balances, strict=True
            )
            if need > balance
        }
        if not shortfalls:
            return
        budgets = await read_balances(nodes, [funder.address for funder in funders])
        gas = TRANSFER_GAS
        if any(budgets):
            # Some chains charge more than TRANSFER_GAS for a transfer to a new account.
            richest = funders[budgets.index(max(budgets))]
            sample_call = UnsignedTransaction(next(iter(shortfalls)), 1, b"", gas)
            gas = int(
                GAS_LIMIT_MARGIN_FACTOR
                * await estimate_gas(nodes, richest, sample_call)
            )
        shares = list(
            _assign_transfers_to_funders(shortfalls, budgets, gas * fees.max_fee)
        )
        nonces = await read_next_nonces(nodes, funders)
        transfers = []
        for funder, address, wei in shares:
            call = UnsignedTransaction(address, wei, b"", gas)
            transfers.append(funders[funder].sign(fees, nonces[funder], call))
            nonces[funder] += 1
        await send_transactions(
            nodes, self._watcher, transfers, "accounts funded", progress
        )


def _assign_transfers_to_funders(
    shortfalls: Mapping[bytes, int], budgets: Sequence[int], fee: int
) -> Iterator[tuple[int, bytes, int]]:
    """Yield the funder's index, the recipient and the wei of each transfer. Funders
    take turns, and one that runs out leaves the rest of a transfer to the next.
    """
    funder_queue = deque(
        (n, budget) for n, budget in enumerate(budgets) if budget > fee
    )
    for address, wei in shortfalls.items():
        remaining_wei = wei
        while remaining_wei and funder_queue:
            funder, budget = funder_queue.popleft()
            share = min(remaining_wei, budget - fee)
            yield funder, address, share
            remaining_wei = remaining_wei - share
            budget = budget - share - fee
            if budget > fee:
                funder_queue.append((funder, budget))
        if remaining_wei:
            # Splitting a transfer costs another fee, at most once per funder.
            needed_wei = sum(shortfalls.values()) + fee * (
                len(shortfalls) + len(budgets) - 1
            )
            raise BenchError(
                f"the planned transactions need up to {format_ether(needed_wei)}, and "
                f"the funded accounts hold {format_ether(sum(budgets))}. "
                f"{LOW_FUNDS_HINT}"
            )
