"""Gives the users of a chain the money that their transactions need."""

from collections.abc import Mapping, Sequence
from pathlib import Path

from chandlery.bench.clients.interface import Progress
from chandlery.bench.clients.nodes import Nodes, RpcRefusal
from chandlery.bench.clients.transactions import (
    GAS_MARGIN,
    estimate_gas,
    nonces_of,
    send_transactions,
)
from chandlery.bench.clients.wallets import TRANSFER_GAS, Account, Call, Fees
from chandlery.bench.clients.watcher import Watcher
from chandlery.bench.errors import reading
from chandlery.common.documents import read_json

FUNDS = "funds.json"


def account_seed(folder: Path) -> str | None:
    """Return the seed of the users' accounts on a chain that belongs to somebody else,
    or None on a chain that the benchmark started.
    """
    if not (folder / FUNDS).is_file():
        return None
    with reading():
        return str(read_json(folder / FUNDS)["seed"])


class Funds:
    """The funded accounts from which users get their money."""

    def __init__(
        self, nodes: Nodes, watcher: Watcher, funders: Sequence[Account]
    ) -> None:
        self._nodes = nodes
        self._watcher = watcher
        self._funders = funders

    async def provide(
        self, needs: Mapping[Account, int], fees: Fees, progress: Progress
    ) -> None:
        """Top each account up to the wei that it needs, from the funders in turn."""
        calls = [("eth_getBalance", (account.address, "latest")) for account in needs]
        missing = {}
        balances = await self._nodes.batch(0, calls)
        for (account, need), balance in zip(needs.items(), balances, strict=True):
            if isinstance(balance, RpcRefusal):
                raise balance
            if need > int(balance, 16):
                missing[account.address_bytes] = need - int(balance, 16)
        if not missing:
            return
        funders = self._funders
        nonces = await nonces_of(self._nodes, funders)
        # Some chains charge more than TRANSFER_GAS for a transfer to a new account.
        first = Call(next(iter(missing)), 1, b"", TRANSFER_GAS)
        gas = int(GAS_MARGIN * await estimate_gas(self._nodes, funders[0], first))
        transfers = []
        for number, (address, wei) in enumerate(missing.items()):
            funder = number % len(funders)
            call = Call(address, wei, b"", gas)
            transfers.append(funders[funder].sign(fees, nonces[funder], call))
            nonces[funder] += 1
        await send_transactions(
            self._nodes, self._watcher, transfers, "accounts funded", progress
        )
