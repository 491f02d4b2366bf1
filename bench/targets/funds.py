"""Looks after the user's money on a chain that the benchmark did not start.

    funds = ExternalChainFunds(urls, limits, accounts, costs, terminal)
    await funds.prepare_funding(scenario, folder)  # refuses if funds are insufficient
    async with funds.trial_funding_context(scenario):
        ...
    await funds.refund_and_close()  # also after a failure or Ctrl-C

The first of the user's accounts deploys contracts, and the others fund the simulated
users. The first one funds them too if the others cannot. A development node that
manages an account itself, such as `geth --dev`, can lend the money instead.
"""

import asyncio
import secrets
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path

from chandlery.bench.clients.budget import OnChainWorkloadCosts, required_user_funds_wei
from chandlery.bench.clients.funds import (
    FUNDS_FILE,
    LOW_FUNDS_HINT,
    format_ether,
    non_urgent_fees,
    read_balances,
)
from chandlery.bench.clients.nodes import (
    NodeClient,
    RpcRefusal,
    node_with_highest_block,
    open_node_client,
)
from chandlery.bench.clients.refund import (
    NO_TRANSACTION_INCLUDED_MESSAGE,
    AccountRefunder,
    RefundResult,
    used_accounts,
)
from chandlery.bench.clients.transactions import read_fees
from chandlery.bench.clients.wallets import Account
from chandlery.bench.errors import BenchError
from chandlery.bench.progress import Terminal
from chandlery.bench.shop.funds import ShopEscrow
from chandlery.bench.targets.funds_record import (
    FundsRecord,
    FundsRecordFile,
    abandoned_funds_records,
)
from chandlery.bench.targets.launch import ACCOUNTS_FILE
from chandlery.bench.targets.processes import TargetError
from chandlery.bench.workload.chain_settings import DeclaredNodeLimits
from chandlery.bench.workload.scenario import Scenario
from chandlery.common.documents import write_json
from chandlery.common.redaction import redact_url, redact_urls_in_text

# Chain ids of development chains: 1337 is geth --dev, and 31337 is anvil, Hardhat and
# `chandlery dev`.
DEVELOPMENT_CHAIN_IDS = (1337, 31337)
BORROWING_HEADROOM_FACTOR = 10
"""A development node lends this multiple of the estimate, as it may charge more gas."""
FUNDING_TIMEOUT_S = 30.0
BALANCE_POLL_INTERVAL_S = 0.1
BORROWER_ACCOUNT_INDEX = -1  # the number of the generated account that receives a loan
REFUND_ON_NEXT_RUN_HINT = (
    "the next run on this chain with the same accounts returns them"
)
UNREFUNDED_PAYMENTS_WARNING = (
    "funds: the estimate covers typical gas only; ether that the workload sends with "
    "`value` is extra, and is not returned"
)


class ExternalChainFunds:
    """The user's money during one start of a target.

    `may_borrow` says that `accounts` are the standard development accounts, which the
    user did not choose.
    """

    def __init__(
        self,
        urls: Sequence[str],
        limits: DeclaredNodeLimits | None,
        accounts: Sequence[Account],
        costs: OnChainWorkloadCosts,
        terminal: Terminal,
        may_borrow: bool = False,
    ) -> None:
        self._node_urls = urls
        self._node_limits = limits
        self._accounts = list({a.address: a for a in accounts}.values())
        self._root_account = accounts[0]
        self._workload_costs = costs
        self._terminal = terminal
        self._may_borrow_from_dev_node = may_borrow
        self._lender_address = ""
        self._funds_record = FundsRecord("", 0, "", "", "", 0, {})
        self._funds_record_file: FundsRecordFile | None = None
        self._has_outstanding_funds = False
        """Whether money may have been spent since the last refund."""
        self._are_all_funds_returned = True

    async def prepare_funding(self, scenario: Scenario | None, folder: Path) -> None:
        """Return the funds of killed runs, check that the money suffices for the
        deployment and a trial of `scenario`, and write the clients' files to `folder`.
        Raises TargetError.
        """
        async with self._connect_most_synced_node() as nodes:
            await self._recover_abandoned_funds(nodes)
            deploy_wei, load_wei = await self._estimate_required_wei(
                nodes, scenario, self._workload_costs.deploy_gas
            )
            addresses = [account.address for account in self._accounts]
            balances = await read_balances(nodes, addresses)
            if balances[0] < deploy_wei or sum(balances) < deploy_wei + load_wei:
                self._lender_address = await self._find_lender(nodes)
            if self._lender_address:
                addresses = [self._lender_address]
                balances = await read_balances(nodes, addresses)
            self._check_sufficient_funds(addresses, balances, deploy_wei, load_wei)
            if load_wei and not self._workload_costs.includes_payments:
                self._terminal.print_line(UNREFUNDED_PAYMENTS_WARNING)
            head = await nodes.call(0, "eth_getBlockByNumber", "latest", False)
            self._funds_record = FundsRecord(
                redact_url(self._node_urls[0]),
                int(head["number"], 16),
                str(head["hash"]),
                self._root_account.address,
                secrets.token_hex(16),
                scenario.customers if scenario else 0,
                dict(zip(addresses, map(str, balances), strict=True)),
            )
            self._save_funds_record()
            self._write_account_and_seed_files(
                folder, sum(balances[1:]) > BORROWING_HEADROOM_FACTOR * load_wei
            )
            self._has_outstanding_funds = True
            self._are_all_funds_returned = False
            # Without a scenario the load is unknown, so the loan is generous.
            reserve_wei = 0 if scenario else sum(balances) // BORROWING_HEADROOM_FACTOR
            await self._borrow_from_dev_node(nodes, deploy_wei + load_wei + reserve_wei)

    def record_shop_address(self, address: str) -> None:
        """Record the shop that will hold the customers' payments."""
        self._funds_record.shop = address
        if self._funds_record_file is not None:
            self._funds_record_file.save(self._funds_record)

    @asynccontextmanager
    async def trial_funding_context(self, scenario: Scenario) -> AsyncIterator[None]:
        """Check the money before a trial, and return it after the trial. If the trial
        fails, `refund_and_close` returns it.
        """
        # `prepare_funding` has checked the first trial.
        if not self._has_outstanding_funds:
            async with self._connect_most_synced_node() as nodes:
                _, load_wei = await self._estimate_required_wei(nodes, scenario, 0)
                addresses = list(self._funds_record.funders)
                balances = await read_balances(nodes, addresses)
                self._check_sufficient_funds(addresses, balances, 0, load_wei)
                self._has_outstanding_funds = True
                self._are_all_funds_returned = False
                await self._borrow_from_dev_node(nodes, load_wei)
        yield
        await self._return_funds_and_report()

    async def refund_and_close(self) -> None:
        """Return what is still out. The first Ctrl-C does not stop this."""
        task = asyncio.current_task()
        was_interrupted = task is not None and task.cancelling() > 0
        try:
            try:
                await self._return_funds_and_report(was_interrupted)
            except asyncio.CancelledError:
                if not was_interrupted:
                    await self._return_funds_and_report(is_interrupted=True)
                raise
        finally:
            if self._has_outstanding_funds:
                self._terminal.print_line(
                    f"funds are left in generated accounts; {REFUND_ON_NEXT_RUN_HINT}"
                )
            if self._funds_record_file is not None:
                self._funds_record_file.close(self._are_all_funds_returned)
            self._funds_record_file = None
            self._has_outstanding_funds = False

    @asynccontextmanager
    async def _connect_most_synced_node(self) -> AsyncIterator[NodeClient]:
        """Connect to one node that has the newest block. Raises TargetError."""
        try:
            async with open_node_client(self._node_urls, self._node_limits) as nodes:
                url = self._node_urls[
                    await node_with_highest_block(nodes) if self._node_urls[1:] else 0
                ]
            async with open_node_client([url], self._node_limits) as nodes:
                yield nodes
        except TargetError:
            raise
        except (BenchError, OSError) as error:
            url = redact_url(self._node_urls[0])
            raise TargetError(f"{url}: {redact_urls_in_text(str(error))}") from None

    # Before a trial

    async def _estimate_required_wei(
        self, nodes: NodeClient, scenario: Scenario | None, deploy_gas: int
    ) -> tuple[int, int]:
        """Return the most wei that the deployment and the load can need."""
        fees = await read_fees(nodes)
        load_wei = (
            required_user_funds_wei(scenario, self._workload_costs, fees)
            if scenario
            else 0
        )
        return deploy_gas * non_urgent_fees(fees).max_fee, load_wei

    def _check_sufficient_funds(
        self,
        addresses: Sequence[str],
        balances: Sequence[int],
        deploy_wei: int,
        load_wei: int,
    ) -> None:
        cost_text = format_ether(deploy_wei + load_wei)
        balance_wei = sum(balances)
        if balance_wei < deploy_wei + load_wei:
            balance_text = (
                f"hold {format_ether(balance_wei)}"
                if balance_wei
                else "have no money there"
            )
            problem = (
                f"the accounts {balance_text} but the trial needs up to {cost_text}"
            )
        elif balances[0] < deploy_wei:
            problem = (
                f"the first account, {addresses[0]}, holds {format_ether(balances[0])} "
                f"but needs up to {format_ether(deploy_wei)} to deploy contracts"
            )
        else:
            self._terminal.show_status(
                f"funds: up to {cost_text} needed, {format_ether(balance_wei)} held"
            )
            return
        raise TargetError(
            f"{redact_url(self._node_urls[0])}: {problem}, so nothing was spent on it. "
            f"{LOW_FUNDS_HINT}"
        )

    def _save_funds_record(self) -> None:
        try:
            self._funds_record_file = FundsRecordFile(self._funds_record.salt)
            self._funds_record_file.save(self._funds_record)
        except OSError as error:
            self._terminal.print_line(
                f"funds cannot be recovered if this process is killed: {error}; set "
                "XDG_STATE_HOME to a writable folder"
            )

    def _write_account_and_seed_files(
        self, folder: Path, do_others_suffice: bool
    ) -> None:
        """Write the deploying account followed by the funders, and the users' seed."""
        seed = self._root_account.secret_seed(self._funds_record.salt)
        owner, *others = self._accounts
        if self._lender_address:
            owner = Account.from_seed(seed, BORROWER_ACCOUNT_INDEX)
            others = []
        rows = [owner, *others] if do_others_suffice else [owner, *others, owner]
        write_json(folder / ACCOUNTS_FILE, [account.as_json() for account in rows])
        write_json(folder / FUNDS_FILE, {"seed": seed})

    async def _find_lender(self, nodes: NodeClient) -> str:
        """Return the account that a development node manages, or ""."""
        chain_id = int(await nodes.call(0, "eth_chainId"), 16)
        if self._may_borrow_from_dev_node and chain_id in DEVELOPMENT_CHAIN_IDS:
            with suppress(RpcRefusal):
                addresses = [
                    str(a).lower() for a in await nodes.call(0, "eth_accounts")
                ]
                return (
                    ""
                    if self._root_account.address in addresses
                    else next(iter(addresses), "")
                )
        return ""

    async def _borrow_from_dev_node(self, nodes: NodeClient, needed_wei: int) -> None:
        """Have the node send money to the generated account that deploys and funds."""
        if not self._lender_address or not needed_wei:
            return
        borrower = Account.from_seed(
            self._root_account.secret_seed(self._funds_record.salt),
            BORROWER_ACCOUNT_INDEX,
        ).address
        [balance] = await read_balances(nodes, [self._lender_address])
        wei = min(BORROWING_HEADROOM_FACTOR * needed_wei, (balance + needed_wei) // 2)
        loan = {"from": self._lender_address, "to": borrower, "value": hex(wei)}
        try:
            await nodes.call(0, "eth_sendTransaction", loan)
        except RpcRefusal as refusal:
            raise BenchError(
                f"its account lends nothing: {refusal}. {LOW_FUNDS_HINT}"
            ) from None
        deadline_s = time.monotonic() + FUNDING_TIMEOUT_S
        while (await read_balances(nodes, [borrower]))[0] < wei:
            if time.monotonic() > deadline_s:
                raise BenchError(
                    f"a transfer is not final after {FUNDING_TIMEOUT_S:g} s"
                )
            await asyncio.sleep(BALANCE_POLL_INTERVAL_S)

    # After a trial

    async def _return_funds_and_report(self, is_interrupted: bool = False) -> None:
        """Return the funds and print what was spent. A failure is printed too, because
        it does not affect the trial's results.
        """
        if not self._has_outstanding_funds:
            return
        if is_interrupted:
            self._terminal.print_line("returning the funds (Ctrl-C again: leave now)")
        record = self._funds_record
        try:
            async with self._connect_most_synced_node() as nodes:
                result = await self._drain_generated_accounts(
                    nodes, record
                ) or RefundResult(0, 0, 0, "")
                balances = await read_balances(nodes, list(record.funders))
        except TargetError as error:
            self._terminal.print_line(
                f"the funds could not be returned: {error}; {REFUND_ON_NEXT_RUN_HINT}"
            )
        else:
            spent_wei = sum(map(int, record.funders.values())) - sum(balances)
            record.funders = dict(zip(record.funders, map(str, balances), strict=True))
            self._are_all_funds_returned = not result.incomplete_reason
            self._terminal.print_line(
                f"funds: {format_ether(max(0, spent_wei))} spent, "
                f"{_refund_summary(result)}"
            )
        self._has_outstanding_funds = False

    async def _drain_generated_accounts(
        self, nodes: NodeClient, record: FundsRecord
    ) -> RefundResult | None:
        """Return a record's money. The result is None if it has no used accounts."""
        funders = {address: int(wei) for address, wei in record.funders.items()}
        refund = AccountRefunder(nodes, funders, self._terminal)
        is_funded = await refund.wait_for_funding_transfers()
        seed = self._root_account.secret_seed(record.salt)
        if not (accounts := await used_accounts(nodes, seed, record.accounts)):
            return (
                None
                if is_funded
                else RefundResult(0, 0, 0, NO_TRANSACTION_INCLUDED_MESSAGE)
            )
        escrow = ShopEscrow(record.shop) if record.shop else None
        result = await refund.run(accounts, escrow)
        # A pending transfer can still bring money to an account.
        return (
            result
            if is_funded
            else replace(result, incomplete_reason=NO_TRANSACTION_INCLUDED_MESSAGE)
        )

    async def _recover_abandoned_funds(self, nodes: NodeClient) -> None:
        """Return the funds that killed runs left on this chain."""
        for file, record in abandoned_funds_records():
            is_settled = False
            try:
                if isinstance(record, str):
                    self._terminal.print_line(
                        f"{file.path} is not a funds record: {record}"
                    )
                elif record.owner == self._root_account.address:
                    is_settled = await self._recover_funds_of_earlier_run(nodes, record)
            finally:
                file.close(is_settled)

    async def _recover_funds_of_earlier_run(
        self, nodes: NodeClient, record: FundsRecord
    ) -> bool:
        """Return a record's money if it is on this chain. The result says whether the
        record may be deleted, which loses the keys of its accounts.

        Neither the block nor the URL identifies the chain alone. A local fork has the
        same blocks, a reorganization replaces one, and a port can serve another chain.
        """
        has_url = record.url in map(redact_url, self._node_urls)
        has_block = await self._is_recorded_block_on_chain(nodes, record)
        if not has_url and not has_block:
            return False
        result = await self._drain_generated_accounts(nodes, record)
        if result is None:
            return has_url and has_block
        if has_url or result.returned_wei or result.incomplete_reason:
            summary = _refund_summary(result)
            self._terminal.print_line(f"funds of an earlier run: {summary}")
        return has_url and not result.incomplete_reason

    async def _is_recorded_block_on_chain(
        self, nodes: NodeClient, record: FundsRecord
    ) -> bool:
        with suppress(RpcRefusal):
            block = await nodes.call(
                0, "eth_getBlockByNumber", hex(record.block), False
            )
            return bool(block and block["hash"] == record.block_hash)
        return False


def _refund_summary(result: RefundResult) -> str:
    line = f"{format_ether(result.returned_wei)} returned"
    if result.incomplete_reason:
        remaining = format_ether(
            result.left_in_accounts_wei + result.left_in_escrow_wei
        )
        return (
            f"{line}, {remaining} not returned because {result.incomplete_reason}; "
            f"{REFUND_ON_NEXT_RUN_HINT}"
        )
    if result.left_in_escrow_wei:
        in_escrow = format_ether(result.left_in_escrow_wei)
        return f"{line}; {in_escrow} stays in the contract, as the fees would exceed it"
    return line
