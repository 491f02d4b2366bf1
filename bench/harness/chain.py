"""Workloads for a chain.

The account `owner` deploys contracts. Every user has an account of its own, which is
funded for its planned writes. The gas limit of each contract function is estimated
before the load if possible, and again for a call with longer arguments. Transactions
are encoded and signed during the load, so their latency includes that work.
"""

import asyncio
import secrets
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, ClassVar

from chandlery.bench.clients.chain import ChainClient, ViewFunctionCall
from chandlery.bench.clients.funds import format_ether
from chandlery.bench.clients.interface import (
    AttemptResult,
    ProgressCallback,
    RequestError,
    SetupResult,
)
from chandlery.bench.clients.nodes import (
    RpcRefusal,
    newest_height,
    wait_for_height_on_all_nodes,
)
from chandlery.bench.clients.state import (
    find_applied_transactions,
    has_pruned_block,
    largest_agreeing_node_group,
    read_block_hashes,
    read_logs,
    read_newest_states,
)
from chandlery.bench.clients.transactions import (
    USER_BALANCE_WEI,
    estimate_gas,
    read_fees,
    read_next_nonces,
)
from chandlery.bench.clients.wallets import (
    Account,
    Fees,
    UnsignedTransaction,
    UnsignedTransactionFactory,
    Wallets,
)
from chandlery.bench.clients.watcher import FinalizedTransaction
from chandlery.bench.errors import BenchError
from chandlery.bench.harness.adapter import NO_USER_CODE, WorkloadAdapter
from chandlery.bench.harness.definition import Workload
from chandlery.bench.harness.invariants import check_invariants
from chandlery.bench.harness.keys import find_key_suffixes
from chandlery.bench.harness.matching import SentOperation
from chandlery.bench.harness.mistakes import UserCode, WorkloadError
from chandlery.bench.harness.owner import (
    OwnerTransactions,
    gas_limit_with_margin,
)
from chandlery.bench.harness.reverts import (
    ERROR_TEXT_LENGTH_MAX,
    REVERT_PREFIX,
    explain_revert,
    refusal_error,
)
from chandlery.bench.harness.user import User
from chandlery.bench.progress import Terminal
from chandlery.bench.results.samples import (
    AuditSnapshot,
    InvariantResult,
    RequestOutcome,
    WriteRecord,
)
from chandlery.bench.workload.contracts import (
    Contract,
    ContractCall,
    decode_event,
    event_topic,
    find_artifact,
    read_abi,
)
from chandlery.bench.workload.schedule import Session
from chandlery.common.ethereum import rlp
from chandlery.common.ethereum.keccak import keccak256

CALLDATA_GROWTH_BEFORE_REESTIMATE = 1.25
"""A call is estimated again if its data is this much longer than any before."""
OUT_OF_GAS_THRESHOLD_FRACTION = 0.9
"""A failed transaction that used this share of its limit ran out of gas. Each level of
nested calls keeps 1/64 of the remaining gas (EIP-150).
"""
STEPS_PER_SESSION_MAX = 1 << 20  # more than any session has steps


class Event(dict[str, Any]):
    """The fields of an event, and the `transaction_hash` and `block` of its log."""

    def __init__(self, contract: Contract, name: str, log: dict[str, Any]) -> None:
        super().__init__(decode_event(contract, name, log))
        self.transaction_hash: str = log["transactionHash"]
        self.block = int(log["blockNumber"], 16)


@dataclass(frozen=True, slots=True)
class Receipt:
    """A successful transaction in a final block, or a refusal that was expected."""

    block: int
    """The number of the block, or 0 if the gas estimate was already refused."""
    logs: Sequence[dict[str, Any]]
    """The transaction's logs, in the format of JSON-RPC."""
    transaction_hash: str = ""
    """The transaction's hash, as `0x` hex."""
    gas_used: int = 0
    """The gas that the transaction used, or 0 if the node gave only its logs."""
    refusal: str = ""
    """The reason of a revert that `expect` has accepted, or "" after a success."""

    def events(self, contract: Contract, name: str) -> list[Event]:
        """Return the fields of each event `name` that the contract emitted."""
        topic = event_topic(contract, name)
        address = contract.address.lower()
        return [
            Event(contract, name, log)
            for log in self.logs
            if log["topics"][:1] == [topic] and log["address"].lower() == address
        ]


class Chain:
    """The chain, as `setup` and `read_back` see it. Its requests are not measured.

    `owner` is the address that deploys contracts and sends this object's transactions.
    Those that are started together, as with `asyncio.gather`, can share a block.
    """

    def __init__(self, adapter: ChainWorkloadAdapter, owner: Account) -> None:
        self._adapter = adapter
        self._owner_account = owner
        self._sender = OwnerTransactions(adapter.client, owner)
        self.owner = owner.address

    @property
    def keys(self) -> Sequence[str]:
        """The keys that writes have sent, for a read-back that looks each one up."""
        return self._adapter.keys

    async def deploy(self, name: str, *arguments: Any, value: int = 0) -> Contract:
        """Deploy a contract by its name or path, as the pytest plugin names it."""
        # With the lock, concurrent deployments are all compiled before one is sent.
        async with self._sender.lock:
            artifact = await asyncio.to_thread(
                find_artifact, name, self._workload_folder
            )
        call = UnsignedTransaction(
            b"", value, artifact.encode_deployment(*arguments), 0
        )
        signed, _ = await self._sender.send(
            call, f"deploying {artifact.name}", artifact.abi
        )
        creation = [
            rlp.encode(self._owner_account.address_bytes),
            rlp.encode_int(signed.nonce),
        ]
        address = keccak256(rlp.encode_list(creation))[-20:]
        return Contract("0x" + address.hex(), artifact.abi, artifact.name)

    def contract(self, address: str, abi: Sequence[Any] | str | Path) -> Contract:
        """Return a contract that is already deployed. `abi` is a list, a JSON file or a
        contract's name.
        """
        return Contract(address, read_abi(abi, self._workload_folder))

    async def transact(
        self, call: ContractCall, *, value: int = 0, gas: int | None = None
    ) -> Receipt:
        """Send a transaction from `owner`, and wait until it is final."""
        _require_contract_call(call)
        transaction = UnsignedTransaction(call.to, value, call.data, gas or 0)
        signed, final = await self._sender.send(transaction, call.name, call.abi)
        return Receipt(final.block_number, final.logs, signed.tx_hash, final.gas_used)

    async def call(self, call: ContractCall) -> Any:
        """Return the result of a read-only contract function."""
        method, params = _build_eth_call_request(self.owner, call)
        try:
            result = await self._adapter.trusted_nodes.call_any_node(method, *params)
        except RpcRefusal as refusal:
            raise refusal_error(refusal, call.name, call.abi) from None
        return _decode_contract_call_result(call, result)

    async def events(self, contract: Contract, name: str) -> list[Event]:
        """Return the fields of each event `name` that the contract has emitted since
        the setup began, oldest first.
        """
        log_filter = {
            "address": contract.address,
            "topics": [event_topic(contract, name)],
        }
        nodes = self._adapter.trusted_nodes
        height = int(await nodes.call_any_node("eth_blockNumber"), 16)
        logs = await read_logs(
            nodes, log_filter, self._adapter.setup_start_height, height
        )
        return [Event(contract, name, log) for log in logs]

    @property
    def _workload_folder(self) -> Path:
        return self._adapter.code.files[0].parent


class ChainUser(User):
    """A simulated user of the chain, with a funded account."""

    _adapter: ChainWorkloadAdapter
    _transaction_count = 0

    @property
    def id(self) -> str:
        """The address of the user's account."""
        wallets = self._adapter.client.wallets
        return wallets.accounts[self.operation.session.customer].address

    async def transact(
        self,
        call: ContractCall,
        *,
        value: int = 0,
        gas: int | None = None,
        expect: str | Sequence[str] = (),
    ) -> Receipt:
        """Send a transaction with `value` wei, and wait until it is final. Raises
        RequestError if it is refused or reverts. A retry sends the same signed bytes.

        `expect` names one or more correct refusals, each by a part of the revert's
        message or by the name of a custom error. Such a revert counts as served.
        """
        _require_contract_call(call)
        reasons = [expect] if isinstance(expect, str) else list(expect)
        if not all(isinstance(reason, str) and reason for reason in reasons):
            raise TypeError('expect takes the reasons of reverts, such as "sold out"')
        adapter = self._adapter
        client = adapter.client
        slot = self._next_slot()
        write = WriteRecord(call.name)
        try:
            transaction = await self._retry(
                lambda attempt: adapter.build_call_with_gas_limit(
                    self, call, value, gas
                )
            )
        except RequestError as error:
            refusal = self._accept_refusal(error, reasons)
            self._write_records.append(write)
            return Receipt(0, (), refusal=refusal)
        key = self.operation.idempotency_key
        if bytes.fromhex(key) in call.data:
            write.content_suffixes = [""]
        else:
            write.content_suffixes = find_key_suffixes(key, call.data)

        def make_call(session: Session, slot: int) -> UnsignedTransaction:
            return transaction

        async def send(attempt: int) -> FinalizedTransaction:
            session = self.operation.session
            # The hash changes only if no node has accepted the earlier attempt.
            signed = client.wallets.transaction_for_step(session, slot, make_call)
            write.transaction_hash = signed.tx_hash
            return await client.transact(self.operation, slot, make_call)

        try:
            final = await self._write(write, send)
        except RequestError as error:
            if "insufficient funds" in str(error):
                raise _out_of_funds_error(call) from None
            raise RequestError(error.answer, f"{call.name}: {error}") from None
        # The receipt settles all earlier attempts, which sent the same transaction.
        write.unanswered = 0
        write.gas_used = final.gas_used
        self.acknowledged_at_ns = final.final_at_ns
        receipt = Receipt(
            final.block_number, final.logs, write.transaction_hash, final.gas_used
        )
        if not final.succeeded:
            write.outcome = RequestOutcome.FAILED
            revert = await self._revert_error(
                call, transaction, write.transaction_hash, final
            )
            return replace(receipt, refusal=self._accept_refusal(revert, reasons))
        self.writes += 1
        return receipt

    def _accept_refusal(self, error: BenchError, expected: Sequence[str]) -> str:
        """Return the reason of a revert that is expected, or else raise the error."""
        text = error.answer.error if isinstance(error, RequestError) else None
        _, _, reason = (text or "").partition(REVERT_PREFIX)
        if not any(part in reason for part in expected):
            raise error
        self._expected_refusals += 1
        return reason

    async def _revert_error(
        self,
        call: ContractCall,
        transaction: UnsignedTransaction,
        transaction_hash: str,
        final: FinalizedTransaction,
    ) -> BenchError:
        if final.gas_used >= OUT_OF_GAS_THRESHOLD_FRACTION * transaction.gas:
            return BenchError(
                f"{call.name} used up its {transaction.gas:,} gas; pass a higher gas= "
                "to transact()"
            )
        client = self._adapter.client
        account = client.wallets.accounts[self.operation.session.customer]
        error = await explain_revert(
            client, account, transaction, transaction_hash, final, call.name, call.abi
        )
        self._failed_write = error.answer
        return error

    async def call(self, call: ContractCall) -> Any:
        """Return the result of a read-only contract function, from a node that has this
        user's writes. Raises RequestError if the function reverts.
        """
        view = _build_eth_call_request(self.id, call)
        self.requests += 1
        self.acknowledged_at_ns = None

        async def send(attempt: int) -> Any:
            [result] = await self._adapter.client.send_read_calls(
                self.operation, [view]
            )
            if isinstance(result, RpcRefusal):
                raise refusal_error(result, call.name, call.abi)
            return result

        return _decode_contract_call_result(call, await self._retry(send))

    def _next_slot(self) -> int:
        """Return the number that identifies a new transaction within the session."""
        if not self._is_write_operation:
            raise BenchError("a @read cannot send a transaction; mark it with @write")
        self.requests += 1
        slot = (
            self.operation.step_index + self._transaction_count * STEPS_PER_SESSION_MAX
        )
        self._transaction_count += 1
        return slot

    async def send(self, make_call: UnsignedTransactionFactory) -> FinalizedTransaction:
        """Send a transaction of the shop, which may have been signed in advance."""
        slot = self._next_slot()
        final = await self._adapter.client.transact(self.operation, slot, make_call)
        self.acknowledged_at_ns = final.final_at_ns
        if not final.succeeded:
            reverted = AttemptResult(
                RequestOutcome.FAILED,
                error="reverted",
                acknowledged_at_ns=final.final_at_ns,
            )
            raise RequestError(reverted)
        self.writes += 1
        return final

    async def batch(
        self, calls: Sequence[ViewFunctionCall], is_own: bool = True
    ) -> list[Any]:
        """Send JSON-RPC reads in one request, and return their raw results. Without
        `is_own`, the node need not have this user's writes yet.
        """
        self.requests = self.requests + 1
        self.acknowledged_at_ns = None
        results = await self._adapter.client.send_read_calls(
            self.operation, calls, is_own
        )
        for result in results:
            if isinstance(result, RpcRefusal):
                raise RequestError(result.as_attempt_result())
        return results


def _out_of_funds_error(call: ContractCall) -> BenchError:
    return BenchError(f"the user cannot pay for {call.name}; raise wei_per_write")


def _require_contract_call(call: object) -> None:
    if not isinstance(call, ContractCall):
        raise TypeError(
            "pass a contract function with its arguments, such as token.balanceOf(id)"
        )


def _build_eth_call_request(sender: str, call: ContractCall) -> ViewFunctionCall:
    _require_contract_call(call)
    request = {
        "from": sender,
        "to": "0x" + call.to.hex(),
        "data": "0x" + call.data.hex(),
    }
    return "eth_call", (request, "latest")


def _decode_contract_call_result(call: ContractCall, result: Any) -> Any:
    return call.decode(bytes.fromhex(str(result).removeprefix("0x")))


class ChainWorkload(Workload[Chain, ChainUser]):
    """An application's operations on a chain."""

    wei_per_write = 0
    """Extra money for each write. Users get what the write needed when it was tried
    before the load, so set this if some writes send a larger `value` than others.
    """
    invariants: ClassVar[Mapping[str, Callable[..., Awaitable[Iterable[Any]]]]] = {}
    """Methods `async def rule(self, chain)` by name, each of which returns a list of
    what violates a rule. Every audit fails if a list is not empty.
    """


class ChainWorkloadAdapter(WorkloadAdapter):
    """Runs a `ChainWorkload` against one chain.

    `seed` determines the users' accounts on a chain that belongs to somebody else.
    There, users get only the money that they need.
    """

    user_type = ChainUser
    workload: ChainWorkload

    def __init__(
        self,
        workload: ChainWorkload,
        client: ChainClient,
        owner: Account | None = None,
        seed: str | None = None,
        code: UserCode = NO_USER_CODE,
    ) -> None:
        super().__init__(workload, code)
        self.client = client
        self.reads = client.read_trust_mode
        self.seed = seed
        self.is_shared = seed is not None
        self.fees = Fees(0, 0, None)
        self.setup_start_height = 0
        self.trusted_nodes = client.direct_node_client
        """The nodes that the setup and the read-back ask."""
        self._owner_account = owner
        self._user_balance_min_wei = USER_BALANCE_WEI if seed is None else 0
        self._gas_limits: dict[bytes, int] = {}
        self._estimated_lengths: dict[bytes, int] = {}
        self._required_setup_wei: Counter[tuple[str, int]] = Counter()
        """The wei that each operation of each user has needed during the setup."""
        self._paid_wei_by_operation: Counter[str] = Counter()
        """The wei that each operation sent to contracts during the setup."""
        self._audit_height = 0
        self._applied_by_node: dict[int, set[str]] = {}
        """The hashes that each responding node has shown during the audit."""
        self._funding_lock = asyncio.Lock()
        self._report_progress: ProgressCallback = lambda text: None

    async def open(self) -> None:
        """Connect to the nodes and start watching for new blocks."""
        await self.client.open()

    async def close(self) -> None:
        """Close all connections."""
        await self.client.close()

    def target(self) -> Chain:
        """Return the argument of the workload's `setup` and `read_back`."""
        assert self._owner_account is not None, (
            "the adapter of a user's workload has an owner"
        )
        return Chain(self, self._owner_account)

    # Before the load

    async def setup(
        self, users: int, progress: ProgressCallback, earlier: SetupResult | None = None
    ) -> SetupResult:
        """Run the setup. It is never reused, because users' funds do not outlive a
        trial.
        """
        self._report_progress = progress
        return await super().setup(users, progress)

    async def check_before_load(self, progress: ProgressCallback) -> None:
        """Try the workload. A faulty invariant ends the run now, whereas a violation is
        the audit's to report.
        """
        await super().check_before_load(progress)
        await self._check_invariants(delay_s=None)

    async def create_users(self, count: int, progress: ProgressCallback) -> list[str]:
        """Derive the users' accounts, and return their addresses."""
        self.seed = self.seed or secrets.token_hex(32)
        self.setup_start_height = await self.wait_for_common_height() + 1
        self.fees = await read_fees(self.client.direct_node_client)
        wallets = await self.open_wallets(self.seed, count)
        await self._fund_accounts(
            dict.fromkeys(wallets.accounts, self._user_balance_min_wei)
        )
        return [account.address for account in wallets.accounts]

    async def wait_for_common_height(self) -> int:
        """Wait until every node has the newest block, and return its height."""
        height = await newest_height(self.client.direct_node_client)
        await wait_for_height_on_all_nodes(self.client.direct_node_client, height)
        return height

    async def open_wallets(self, seed: str, customers: int) -> Wallets:
        """Give the client the accounts of this shard, with their current nonces."""
        numbers = range(
            self.shard.index, customers * self.shard.count, self.shard.count
        )
        accounts = [Account.from_seed(seed, number) for number in numbers]
        wallets = self.client.wallets = Wallets(accounts, self.fees)
        wallets.set_nonces(
            await read_next_nonces(self.client.direct_node_client, accounts)
        )
        return wallets

    async def _fund_accounts(self, required_wei: dict[Account, int]) -> None:
        async with self._funding_lock:
            await self.client.funding_accounts.top_up(
                required_wei, self.fees, self._report_progress
            )

    async def build_call_with_gas_limit(
        self, user: ChainUser, call: ContractCall, value: int, gas: int | None
    ) -> UnsignedTransaction:
        """Return a user's call with its gas limit. During the setup, also make sure
        that the user can pay for it.
        """
        if not isinstance(value, int) or value < 0:
            raise ValueError(f"value is a whole number of wei, not {value!r}")
        function = call.to + call.data[:4]
        transaction = UnsignedTransaction(call.to, value, call.data, 0)
        is_setup = user.operation.session.number < 0
        if is_setup and value:
            self._paid_wei_by_operation[user.operation.step.operation] += value
            # The estimate needs the value.
            await self._fund_user_for_setup(user, value)
        length = self._estimated_lengths.get(function, 0)
        if not gas and (
            is_setup or len(call.data) > CALLDATA_GROWTH_BEFORE_REESTIMATE * length
        ):
            try:
                limit = await self._estimate_gas(user, call, transaction, is_setup)
            except RequestError:
                # The node may lag behind the state that the call needs.
                if is_setup or not length:
                    raise
            else:
                limits = self._gas_limits
                lengths = self._estimated_lengths
                limits[function] = max(limit, limits.get(function, 0))
                lengths[function] = max(len(call.data), lengths.get(function, 0))
        transaction = UnsignedTransaction(
            call.to, value, call.data, gas or self._gas_limits[function]
        )
        if is_setup:
            await self._fund_user_for_setup(user, transaction.gas * self.fees.max_fee)
        return transaction

    async def _estimate_gas(
        self,
        user: ChainUser,
        call: ContractCall,
        transaction: UnsignedTransaction,
        is_setup: bool,
    ) -> int:
        account = self.client.wallets.accounts[user.operation.session.customer]
        if is_setup and user.writes:
            # The call may depend on the previous one.
            await self.wait_for_common_height()
        nodes = self.client.direct_node_client
        if not is_setup:
            # The node with the newest block is up, and has the user's earlier writes.
            heights = self.client.watcher.node_heights
            numbers = range(len(heights))
            nodes = nodes.restricted_to(sorted(numbers, key=lambda n: -heights[n]))
        try:
            estimate = await estimate_gas(nodes, account, transaction)
        except RpcRefusal as refusal:
            if "insufficient funds" in str(refusal).lower():
                raise _out_of_funds_error(call) from None
            raise refusal_error(refusal, call.name, call.abi) from None
        except BenchError as error:  # No node responds.
            text = str(error)[:ERROR_TEXT_LENGTH_MAX]
            raise RequestError(
                AttemptResult(RequestOutcome.FAILED, True, error=text)
            ) from None
        return gas_limit_with_margin(estimate)

    async def _fund_user_for_setup(self, user: ChainUser, wei: int) -> None:
        """Add to what a user needs during the setup, and provide it."""
        name = user.operation.step.operation
        number = user.number
        self._required_setup_wei[name, number] += wei
        total_wei = self._required_setup_wei[name, number]
        accounts = self.client.wallets.accounts
        if not name and not number:
            # All users will run the same `setup_user`, so one round funds them all.
            await self._fund_accounts(dict.fromkeys(accounts, total_wei))
        elif name or total_wei > self._required_setup_wei[name, 0]:
            await self._fund_accounts({accounts[number]: total_wei})

    async def wait_for_replication(self) -> None:
        """Wait until every node has the transactions of the setup."""
        await self.wait_for_common_height()

    def state_for_load_generators(self) -> dict[str, Any]:
        """Return the attributes that `adopt_setup_result` sets in other load
        generators.
        """
        chain_state = {
            "seed": self.seed,
            "fees": self.fees,
            "_gas_limits": self._gas_limits,
            "_estimated_lengths": self._estimated_lengths,
        }
        return super().state_for_load_generators() | chain_state

    async def prepare_for_sessions(
        self, plan: Sequence[Session], progress: ProgressCallback
    ) -> None:
        """Fund the users for their planned writes."""
        await super().prepare_for_sessions(plan, progress)
        if not self._required_setup_wei:
            return
        costs = {
            name: wei + self.workload.wei_per_write
            for (name, _), wei in self._required_setup_wei.items()
        }
        accounts = self.client.wallets.accounts
        required_wei = Counter[Account]()
        for session in plan:
            for step in session.steps:
                required_wei[accounts[session.customer]] += costs.get(step.operation, 0)
        paid_wei = sum(
            self._paid_wei_by_operation[step.operation]
            for s in plan
            for step in s.steps
        )
        if paid_wei and self.is_shared:
            report = progress.print_line if isinstance(progress, Terminal) else progress
            report(
                f"funds: the planned writes pay about {format_ether(paid_wei)} into "
                "contracts, which is not returned"
            )
        await self._fund_accounts(dict(required_wei))

    async def provision(
        self, plan: Sequence[Session], customers: int, progress: ProgressCallback
    ) -> dict[str, float]:
        """Read the nonces of this shard's users."""
        assert self.seed is not None, "setup() or adopt_setup_result() comes first"
        await self.wait_for_common_height()
        await self.open_wallets(self.seed, customers)
        self.client.discard_setup_observations()
        return {"accounts": float(customers)}

    def adopt(self, accounts: dict[str, int]) -> None:
        """Use the accounts that other adapters created, so that `audit` knows them."""
        super().adopt(accounts)
        self.client.discard_setup_observations()

    # After the load

    async def audit(self) -> AuditSnapshot:
        """Compare all nodes at one block height, and look for every transaction on each
        of them. A read-back runs on the largest group of nodes that agree.
        """
        client = self.client
        client.limit_hits_during_load()
        height, node_states = await read_newest_states(
            client.direct_node_client,
            client.watcher.highest_seen_height,
            partial(read_block_hashes, client.direct_node_client, client.components),
        )
        self.trusted_nodes = largest_agreeing_node_group(
            client.direct_node_client, node_states
        )
        self._audit_height = height
        self._applied_by_node = {
            node: set() for node, state in enumerate(node_states) if state.digest
        }
        audit = await super().audit()
        replicas = list(node_states)
        for node, applied in self._applied_by_node.items():
            replicas[node] = replace(replicas[node], order_count=len(applied))
        try:
            invariants = await self._check_invariants(delay_s=0.0)
        except WorkloadError as error:
            # They ran before the load, so the target is the likely cause.
            raise BenchError(str(error)) from None
        return replace(audit, replica_states=tuple(replicas), invariants=invariants)

    async def _check_invariants(
        self, delay_s: float | None
    ) -> tuple[InvariantResult, ...]:
        async def find_violations(name: str) -> list[str]:
            rule = self.workload.invariants[name]
            with self.code.add_location_to_errors(rule):
                found = await rule(self.workload, self.target())
                if isinstance(found, str) or not isinstance(found, Iterable):
                    raise BenchError(
                        f"the invariant {name!r} must return a list of what violates "
                        "it, which is empty if it holds"
                    )
                return [str(violation) for violation in found]

        return await check_invariants(
            self.workload.invariants, find_violations, self.code.redact, delay_s
        )

    async def find_transactions(self, sent: Sequence[SentOperation]) -> set[str]:
        """Return the hashes that most nodes show as successful. A node that differs
        from the others fails the comparison of the copies, unless it has pruned blocks
        of this trial. Raises BenchError if pruning may hide an acknowledged write.
        """
        nodes = self.client.direct_node_client
        outcomes = {
            write.transaction_hash: write.outcome
            for operation in sent
            for write in operation.writes
            if write.outcome != RequestOutcome.FAILED
        }
        first_height = min(self.setup_start_height, self._audit_height)
        complete: list[set[str]] = []
        pruned: list[set[str]] = []

        async def ask(node: int) -> None:
            applied = self._applied_by_node[node]
            missing = [digest for digest in outcomes if digest not in applied]
            applied |= await find_applied_transactions(
                nodes, node, missing, self._audit_height
            )
            has_all = applied.issuperset(missing)
            if not has_all and await has_pruned_block(nodes, node, first_height):
                pruned.append(applied)
            else:
                complete.append(applied)

        lookups = map(ask, self._applied_by_node)
        for error in await asyncio.gather(*lookups, return_exceptions=True):
            if error is not None:
                raise error
        votes = Counter(digest for applied in complete or pruned for digest in applied)
        found = {digest for digest, count in votes.items() if 2 * count > len(complete)}
        missing_outcomes = {outcomes[digest] for digest in outcomes.keys() - found}
        if not complete and RequestOutcome.OK in missing_outcomes:
            raise BenchError(
                "every node has pruned blocks of this trial, so a missing receipt "
                "proves no loss; let one node keep more blocks"
            )
        for applied in pruned:
            applied.update(found)  # Only the block hash of such a node can be compared.
        return found

    def observations(self) -> list[dict[str, Any]]:
        """Return the blocks seen during the load, and the limits that it hit."""
        return self.client.observations_during_load()
