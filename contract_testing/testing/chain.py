"""An in-process dev chain for tests, scripts and notebooks."""

import json
import sys
import textwrap
import traceback
import warnings
from collections import deque
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self, TypeAlias, TypeVar

import orjson

from chandlery.common.ethereum.reverts import revert_reason
from chandlery.contract_testing.devchain.blocks import ChainChange, is_failed_receipt
from chandlery.contract_testing.devchain.clock import AUTO_CLOCK_MODE
from chandlery.contract_testing.devchain.fees import StateViewWithGasPrice
from chandlery.contract_testing.devchain.hardhat_errors import to_geth_error
from chandlery.contract_testing.devchain.history import (
    Checkpoints,
    RecordedChainChange,
    pair_changes_with_receipts,
    replay_chain_changes,
)
from chandlery.contract_testing.devchain.node import DevNode, DevSettings
from chandlery.contract_testing.devchain.output import (
    ETH_SEND_TRANSACTION_METHOD,
    RPC_METHODS_TRACED_ON_FAILURE,
    ExecutionExplanation,
)
from chandlery.contract_testing.devchain.token_storage import (
    SlotWrite,
    UnsupportedToken,
    plan_balance_change,
)
from chandlery.contract_testing.devchain.transact import TRANSACT_METHOD
from chandlery.contract_testing.sources.build_tools import default_gas_cap_setting
from chandlery.contract_testing.sources.folders import project_root
from chandlery.contract_testing.sources.interfaces import AbiDecoder, parse_address
from chandlery.contract_testing.sources.project import SmartContractProject
from chandlery.contract_testing.sources.registry import ContractRegistry
from chandlery.contract_testing.testing.abi import (
    Account,
    Amount,
    ArgumentError,
    to_address,
    to_wei,
)
from chandlery.contract_testing.testing.accounts import account_from_key
from chandlery.contract_testing.testing.background import BackgroundLoop
from chandlery.contract_testing.testing.calls import params_to_json
from chandlery.contract_testing.testing.contracts import (
    Contract,
    ContractApiMixin,
    KnownSuccess,
)
from chandlery.contract_testing.testing.isolated import (
    Isolated,
    SavedChainState,
    call_before_hypothesis_examples,
)
from chandlery.contract_testing.testing.lazy_imports import (
    defer_ecc_pairing_imports,
    import_web3,
)
from chandlery.contract_testing.testing.reverts import (
    DevChainError,
    Reverted,
    is_execution_failure,
    make_client_side_error,
)
from chandlery.contract_testing.testing.time_reads import TimeReadWatcher
from chandlery.node.chain.block import decode_receipt
from chandlery.node.execution.executor import BlockEnv, TraceError, UnknownState
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.primitives.types import Address, Hash32, hex_data
from chandlery.node.rpc.call_arguments import PreparedCall
from chandlery.node.rpc.errors import RpcError
from chandlery.node.rpc.formats import PrecedingTransactionTotals, receipt_json
from chandlery.node.rpc.params import LATEST_BLOCK, MAX_UINT256

if TYPE_CHECKING:
    from eth_account.signers.local import LocalAccount
    from web3 import AsyncWeb3

    from chandlery.contract_testing.testing.web3_clients import InProcessWeb3

ResultT = TypeVar("ResultT")
FailureExplainer: TypeAlias = Callable[[], ExecutionExplanation]
"""A function that explains a failure, and may first have to trace it."""

MAX_REPORTED_FAILURES = 20
"""Limits the size of a failed test's report. The report lists at most this many failed
calls, and the failed transactions of at most this many blocks.
"""
SETTING_NAMES = {field.name for field in fields(DevSettings)}
ACCEPTED_TYPES_BY_ANNOTATION: dict[object, tuple[type, ...]] = {
    bool: (bool, int),
    bool | None: (bool, int, type(None)),
    int: (int,),
    int | None: (int, type(None)),
    float: (float, int, type(None)),
}
"""Maps a DevSettings field's type annotation to the Python types accepted for it."""
ETHER_AMOUNT_SETTINGS = ("balance", "base_fee", "gas_price")
"""The settings that take an amount such as "1 gwei"."""
FORK_SETTING_PREFIX = "fork_"
OPEN_CHAINS: list[InProcessChain] = []
"""All open dev chains in this process. The pytest plugin restores their state after
each test.
"""
CURRENT_REQUEST_TRACES: ContextVar[list[FailureExplainer] | None] = ContextVar(
    "CURRENT_REQUEST_TRACES", default=None
)
"""Collects the failed executions of the JSON-RPC request in progress, so that an error
can show the failing source line.
"""


class HardforkWarning(UserWarning):
    """A call succeeded, but it used a precompile or opcode that the chain's hard fork
    lacks.
    """


class InProcessChain(ContractApiMixin):
    """An in-process dev chain, as the `devchain` fixture provides it.

    All methods can be called from any thread. Use `DevChain` to create a chain
    yourself.
    """

    def __init__(
        self,
        background: BackgroundLoop,
        settings: DevSettings,
        on_open: Callable[[DevNode], None] | None = None,
    ) -> None:
        self._background_loop = background
        with defer_ecc_pairing_imports():
            self._node = background.run(DevNode.open(settings))
        if on_open is not None:
            on_open(self._node)
        self._checkpoints = Checkpoints(self._node.snapshots)
        self.is_closed = False
        self._request_count = 0
        self._last_saved_state: SavedChainState | None = None
        self._test_start_height = 0
        self._console_lines: deque[str] = deque()
        self._failed_calls: deque[tuple[str, FailureExplainer]] = deque(
            maxlen=MAX_REPORTED_FAILURES
        )
        self._node.activity_logger.explanation_topic.subscribe(
            self._record_execution_diagnostics
        )
        self._url: str | None = None
        self._web3_client: "InProcessWeb3 | None" = None
        self._queued_warnings: deque[str] = deque()
        self._node.activity_logger.should_log_hints = False
        self._node.eth_call_methods.serves_tests = True
        self._node.chain.runs_blocking_work_inline = True
        self._is_in_hypothesis_example = False
        self._has_gas_cap = settings.has_gas_cap
        # A stored chain's earlier blocks are not recorded, so they cannot be replayed.
        if settings.directory is None:
            self._node.activity_logger.on_untraced_revert = self._record_untraced_revert
        self._time_reads = TimeReadWatcher(self._node)
        self._has_start_timestamp = settings.timestamp is not None
        super().__init__(settings.sources)
        OPEN_CHAINS.append(self)

    def close(self) -> None:
        """Close the chain and its server. Closing it again does nothing."""
        if not self.is_closed:
            self.is_closed = True
            OPEN_CHAINS.remove(self)
            self._background_loop.run(self._node.close())

    # -- clients

    def request(self, method: str, *params: Any) -> Any:
        """Call a JSON-RPC method, such as "evm_mine", and return its JSON result.

        `params` may contain accounts, contracts, bytes and amounts such as "1 ether".
        Raises Reverted if a contract fails, DevChainError for any other error response,
        and TypeError if a parameter cannot be encoded as JSON.
        """
        json_params = params_to_json(method, params)
        request = {"jsonrpc": "2.0", "id": 1, "method": method, "params": json_params}
        # Use orjson, because it raises an error for input that would crash the process
        # in the standard json module.
        body = orjson.dumps(request, option=orjson.OPT_NON_STR_KEYS)
        traces: list[FailureExplainer] = []
        response = json.loads(self._handle_rpc_request(body, traces))
        if "error" not in response:
            return response["result"]
        raise self._to_exception(response["error"], traces)

    def _call_method(self, method: str, *params: Any) -> Any:
        """Call a JSON-RPC method's handler directly, on the calling thread."""
        self._isolate_hypothesis_example()
        traces: list[FailureExplainer] = []
        try:
            return self._run(self._run_handler(method, list(params), traces))
        except RpcError as rpc_error:
            error = rpc_error.to_json()
        finally:
            self._flush_console_output()
        raise self._to_exception(error, traces)

    def _call_cheat_method(self, method: str, *params: Any) -> Any:
        return self._call_method(method, *params)

    async def _run_handler(
        self, method: str, params: list[Any], traces: list[FailureExplainer]
    ) -> Any:
        self._request_count += 1
        CURRENT_REQUEST_TRACES.set(traces)
        try:
            return await self._node.dispatcher.handlers([method])[method](params)
        finally:
            await self._node.activity_logger.wait_until_idle()

    def _run(self, work: Coroutine[Any, Any, ResultT]) -> ResultT:
        if self._url is not None:  # Only the loop's own thread may write to sockets.
            return self._background_loop.run(work)
        return self._background_loop.run_directly(work)

    def _to_exception(
        self, error: Mapping[str, Any], traces: Sequence[FailureExplainer]
    ) -> DevChainError:
        error = to_geth_error(error)
        if not is_execution_failure(error):
            return DevChainError(error)

        def trace() -> Reverted:
            return self.to_reverted_error(error, traces[0]() if traces else None)

        if traces and isinstance(traces[0], _AlreadyTraced):
            return trace()
        output = bytes.fromhex(str(error.get("data") or "0x")[2:])
        if not output or revert_reason(output):
            return Reverted(error, AbiDecoder(()), None, trace_later=trace)
        # A selector gives a custom error's name and types, whichever ABI declares it.
        decoder = self.sources.error_decoder_for(output)
        untraced = Reverted(error, decoder, None, trace_later=trace)
        return untraced if untraced.name else trace()

    def require_contract_deployed(self, contract: Contract, block: str) -> None:
        chain = self._node.chain
        if chain.forked_block_header is None:
            with suppress(UnknownState):  # Another thread may have undone the block.
                if chain.view(chain.head.digest).code(parse_address(contract.address)):
                    return
        super().require_contract_deployed(contract, block)

    def _known_success(self, transaction: str) -> KnownSuccess | None:
        mined = self._node.chain.mined_blocks[-1]
        is_alone = mined.transaction_hashes == (bytes.fromhex(transaction[2:]),)
        if not is_alone or is_failed_receipt(mined.receipts[0]):
            return None

        def format_receipt() -> dict[str, Any]:
            header = mined.header
            blob_fee = self._node.chain.blob_base_fee(
                header.excess_blob_gas, header.number
            )
            receipt = decode_receipt(mined.receipts[0])
            preceding = PrecedingTransactionTotals(0, 0)
            return receipt_json(
                mined.block, 0, receipt, mined.senders[0], preceding, blob_fee
            )

        return KnownSuccess(hex_data(mined.last_output), format_receipt)

    @property
    def w3(self) -> "InProcessWeb3":
        """A web3.py client for this chain that sends from the first account.

        It needs no socket. Call it, as in `chain.w3()`, to get an independent client.
        """
        if self._web3_client is None:
            import_web3()
            from chandlery.contract_testing.testing.web3_clients import InProcessWeb3

            self._web3_client = InProcessWeb3(
                self._handle_rpc_request, self._account_addresses[0]
            )
        return self._web3_client

    def client(self) -> "InProcessWeb3":
        return self.w3

    def async_w3(self) -> "AsyncWeb3[Any]":
        """Return a new AsyncWeb3 client that sends from the first account."""
        import_web3()
        from web3 import AsyncWeb3, Web3

        from chandlery.contract_testing.testing.web3_clients import (
            AsyncInProcessProvider,
        )

        client: "AsyncWeb3[Any]" = AsyncWeb3(
            AsyncInProcessProvider(self._handle_rpc_request_async)
        )
        client.eth.default_account = Web3.to_checksum_address(
            self._account_addresses[0]
        )
        return client

    def serve(self) -> str:
        """Serve HTTP and WebSocket on a free local port, and return the http:// URL.

        Later calls return the same URL.
        """
        if self._url is None:
            self._node.chain.runs_blocking_work_inline = False
            self._url = self._background_loop.run(self._node.serve())
        # The server's thread cannot see that a request belongs to an example.
        call_before_hypothesis_examples(_isolate_served_chains)
        self._isolate_hypothesis_example()
        return self._url

    @property
    def executor(self) -> str:
        """The name of the EVM implementation in use: "native" or "pyevm"."""
        return self._node.chain.executor.name

    @property
    def accounts(self) -> "list[LocalAccount]":
        """The funded accounts, as eth_account LocalAccounts that equal their address.

        By default there are ten, with 10,000 ether each.
        """
        return [account_from_key(key.secret) for key in self._node.account_private_keys]

    # -- shortcuts for cheat methods

    def mine(self, blocks: int = 1, interval_s: int | None = None) -> None:
        """Mine `blocks` blocks, advancing the clock by `interval_s` seconds for each.

        Long runs of empty blocks are not executed, so millions of blocks are cheap.
        Raises DevChainError for more than 10**10 blocks.
        """
        self.request("anvil_mine", blocks, interval_s)

    def snapshot(self) -> str:
        """Save the current state, and return a hex snapshot id for `revert`."""
        return str(self.request("evm_snapshot"))

    def revert(self, snapshot: str) -> None:
        """Restore a snapshot, which deletes it and all later snapshots.

        Raises DevChainError if the snapshot no longer exists.
        """
        if not self.request("evm_revert", snapshot):
            used_up_message = (
                f"snapshot {snapshot} is used up: each can be reverted to once"
            )
            raise make_client_side_error(used_up_message)

    def isolated(self) -> Isolated:
        """Return a context manager that undoes all changes to the chain on exit.

        Even resets are undone. If the `with` body raises an exception, a note on that
        exception lists the failed transactions. Exiting raises CheckpointRestoreError
        if the earlier state cannot be restored.
        """
        return Isolated(self)

    def failures(self) -> str:
        """Describe the transactions that failed since the start of the current test or
        `with chain.isolated()` block.

        Source lines are included where known, and the last failure has its call tree.
        Return "" if no transaction failed.
        """
        all_failures = [
            *((source, explain()) for source, explain in list(self._failed_calls)),
            *self._run(self._describe_failed_transactions()),
        ]
        lines = [_format_execution_failure(*failure) for failure in all_failures]
        if all_failures and (failed_call := all_failures[-1][1].failed_call):
            lines.append(
                textwrap.indent(
                    self._known_contracts.make_call_tree_formatter(failed_call)(),
                    "    ",
                )
            )
        return "\n".join(lines)

    def set_balance(self, account: Account, wei: Amount) -> None:
        """Set the balance of any address, in wei or as a string such as "1.5 ether".

        Raises ArgumentError for an invalid address or amount.
        """
        self.request("anvil_setBalance", to_address(account), hex(to_wei(wei)))

    def deal(
        self,
        token: Account,
        account: Account,
        amount: Amount,
        *,
        adjust_supply: bool = True,
    ) -> None:
        """Set an account's balance of an ERC-20 token, whose source is not needed.

        A `totalSupply` that the token stores changes by the same amount, unless
        `adjust_supply` is False. Raises DevChainError, and changes nothing, if the
        two values cannot be set exactly or other balances would change too, as with a
        token that is based on shares.
        """
        token_address, holder = (
            parse_address(to_address(each)) for each in (token, account)
        )
        if (balance := to_wei(amount)) > MAX_UINT256:
            raise ArgumentError(f"the amount {balance} does not fit into a uint256")
        for address, slot, word in self._run(
            self._plan_deal(token_address, holder, balance, adjust_supply)
        ):
            self.request("anvil_setStorageAt", address, hex(slot), f"0x{word:064x}")

    async def _plan_deal(
        self, token: Address, holder: Address, balance: int, adjust_supply: bool
    ) -> list[SlotWrite]:
        header, view = await self._node.chain.state_at(LATEST_BLOCK)
        env = BlockEnv.from_header(header)
        # A balance may depend on the time, so use the time that view functions see.
        if time := self.block_overrides_for_calls().get("time"):
            env = replace(env, timestamp=int(time, 16))
        others = [Address(address) for address in self._account_addresses]
        try:
            return await self._node.chain.run_blocking(
                lambda: plan_balance_change(
                    view, env, token, holder, balance, adjust_supply, others
                )
            )
        except UnsupportedToken as error:
            raise make_client_side_error(str(error)) from None

    def set_code(self, account: Account, code: bytes | str) -> None:
        """Replace the code at an address, and keep its storage and balance."""
        self.request("anvil_setCode", to_address(account), code)

    def make_address(self, label: str) -> str:
        """Return an unfunded address that depends only on `label`.

        It equals the result of forge's `makeAddr`, and can be any call's `sender`.
        """
        if not isinstance(label, str):
            raise ArgumentError(f"an address's label must be a str, not {label!r}")
        return to_address(PrivateKey(keccak256(label.encode())).address)

    def set_time(self, timestamp: int) -> None:
        """Set the Unix time that view functions and the next block see.

        Raises DevChainError unless it is later than the latest block's timestamp.
        """
        self.request("evm_setNextBlockTimestamp", timestamp)

    def impersonate(self, account: Account) -> None:
        """Allow `eth_sendTransaction` to send from `account` without its key."""
        self.request("anvil_impersonateAccount", to_address(account))

    def increase_time(self, seconds: int) -> None:
        """Advance the clock by `seconds` without mining a block.

        Contracts' view functions and the next block see the new time. Unless the
        setting `clock` is "wall", the seconds count from the latest block, and the wall
        clock no longer affects the time. If nothing has read the chain's time, they
        count from the start of the test at the earliest, for deadlines that come from
        `time.time()`. Time never falls behind a timestamp that a call has seen.
        """
        self.request("evm_increaseTime", seconds)

    # -- saving and restoring the state, for `isolated()`

    def save_state(self) -> SavedChainState:
        """Save the chain's current state; pass the result to `restore_state` later."""
        if (
            self._last_saved_state is None
            or self._last_saved_state.request_count_when_saved != self._request_count
            or self._can_state_change_externally
        ):
            self._last_saved_state = self._run(self._capture_chain_state())
        self._test_start_height = self._node.chain.head.number
        self._failed_calls.clear()
        return self._last_saved_state

    def restore_state(self, rest: SavedChainState) -> None:
        """Restore a state that `save_state` returned. Raises CheckpointRestoreError."""
        if (
            rest.request_count_when_saved != self._request_count
            or self._can_state_change_externally
        ):
            self._run(self._restore_saved_state(rest))
            self._last_saved_state = rest._replace(
                request_count_when_saved=self._request_count
            )
        self._web3_client = self.last_receipt = None

    def is_in_state(self, rest: SavedChainState) -> bool:
        """Return whether the chain is still in the saved state `rest`."""
        return self._run(self._capture_chain_state())[1:] == rest[1:]

    @property
    def steps(self) -> list[ChainChange]:
        """The changes (blocks, edits and so on) that led to the current state."""
        return self._checkpoints.chain_changes

    def attach_receipts(
        self, steps: Sequence[ChainChange]
    ) -> list[RecordedChainChange]:
        """Attach the transaction receipts to each block in `steps`.

        `steps` must be the most recent changes to the chain. Pass the result to
        `replay_steps` to replay those changes.
        """
        return pair_changes_with_receipts(self._node.chain, steps)

    def replay_steps(self, made: Sequence[RecordedChainChange]) -> bool:
        """Replay blocks and state edits that were undone.

        Return False, and change nothing, if a transaction would get a different
        receipt.
        """
        self._request_count += 1
        return self._background_loop.run(replay_chain_changes(self._node.chain, made))

    @property
    def _can_state_change_externally(self) -> bool:
        """Whether the chain can change without a request from this process.

        That is possible if the chain serves HTTP or mines blocks at an interval.
        """
        return self._url is not None or self._node.interval_miner.interval_s > 0

    async def _capture_chain_state(self) -> SavedChainState:
        chain = self._node.chain
        interval_s = self._node.interval_miner.interval_s
        settings = chain.automine, interval_s, chain.impersonates_all_accounts
        return SavedChainState(
            self._request_count, await self._checkpoints.capture(), *settings
        )

    async def _restore_saved_state(self, state: SavedChainState) -> None:
        chain = self._node.chain
        miner = self._node.interval_miner
        await self._node.activity_logger.wait_until_idle()
        if miner.interval_s != state.mining_interval_s:
            miner.set_interval(state.mining_interval_s)
        chain.automine, chain.impersonates_all_accounts = (
            state.automine,
            state.impersonates_all_accounts,
        )
        await self._checkpoints.restore(state.checkpoint)

    # -- internals

    @property
    def _account_addresses(self) -> list[bytes]:
        return [key.address for key in self._node.account_private_keys]

    def _handle_rpc_request(
        self, body: bytes, traces: list[FailureExplainer] | None = None
    ) -> bytes:
        self._isolate_hypothesis_example()
        response = self._background_loop.run(self._dispatch_rpc_request(body, traces))
        self._flush_console_output()
        return response

    async def _handle_rpc_request_async(self, body: bytes) -> bytes:
        self._isolate_hypothesis_example()
        response = await self._background_loop.call(self._dispatch_rpc_request(body))
        self._flush_console_output()
        return response

    async def _dispatch_rpc_request(
        self, body: bytes, traces: list[FailureExplainer] | None = None
    ) -> bytes:
        self._request_count += 1
        CURRENT_REQUEST_TRACES.set(traces)
        response = await self._node.dispatcher.handle_message(body) or b""
        await self._node.activity_logger.wait_until_idle()
        return response

    def _record_execution_diagnostics(
        self, labelled_trace: tuple[str, ExecutionExplanation]
    ) -> None:
        source, explanation = labelled_trace
        self._console_lines += explanation.console_output
        if explanation.failure_reason:
            self._record_failure(source, _AlreadyTraced(explanation))
        # Issue hard fork hints as warnings only if the call succeeded. A failed call
        # already has the hints in its exception.
        else:
            self._queued_warnings += explanation.hardfork_hints

    def _record_failure(self, source: str, explain: FailureExplainer) -> None:
        self._explain_last_failure = explain
        if (traces := CURRENT_REQUEST_TRACES.get()) is not None:
            traces.append(explain)
        if source in RPC_METHODS_TRACED_ON_FAILURE:
            self._failed_calls.append((source, explain))

    def _record_untraced_revert(self, method: str, prepared: PreparedCall) -> None:
        """Record a revert without tracing it, because most reverts are expected."""
        open_view = self._checkpoints.retain_latest_state(self._has_gas_cap)
        explainer = self._node.activity_logger.explainer
        explanation: ExecutionExplanation | None = None

        def trace() -> ExecutionExplanation:
            call_view = view = open_view()
            original_view: object = prepared.state_view
            if isinstance(original_view, StateViewWithGasPrice):
                call_view = original_view.on_state(view)
            try:
                return explainer.explain_earlier_call(
                    prepared._replace(state_view=call_view), view
                )
            except TraceError as error:
                return ExecutionExplanation(
                    [], f"execution reverted (no trace: {error})"
                )

        def explain() -> ExecutionExplanation:
            nonlocal explanation
            if explanation is None:
                explanation = (
                    trace()
                    if self.is_closed
                    else self._run(self._node.chain.run_blocking(trace))
                )
            return explanation

        self._record_failure(method, explain)

    def on_test_started(self) -> None:
        """Note the time at which a test starts. The pytest plugin calls this."""
        if not self._has_start_timestamp:
            self._time_reads.on_test_started()

    def _flush_console_output(self) -> None:
        """Print the contracts' queued console output, and issue queued warnings.

        This runs on the test's thread, so that pytest captures both.
        """
        while self._console_lines:
            print(self._console_lines.popleft())
        while self._queued_warnings:
            warnings.warn(
                self._queued_warnings.popleft(),
                HardforkWarning,
                _stacklevel_of_user_code(),
            )

    def explain_transaction(self, transaction: str) -> ExecutionExplanation | None:
        """Return a mined transaction's console output and failure reason, or None if it
        cannot be traced.
        """
        return self._run(
            self._explain_mined_transaction(bytes.fromhex(transaction[2:]))
        )

    def line_of(self, transaction: str) -> str | None:
        """Return the source line at which a mined transaction failed, if known.

        `transaction` is its hash as a hex string.
        """
        explanation = self.explain_transaction(transaction)
        return explanation.failing_source_line if explanation else None

    def first_failed_tx_hash_after(self, height: int) -> str | None:
        """Return the hash of the first failed transaction above `height`, or None."""
        for block in self._node.chain.mined_blocks.blocks_above(height):
            for transaction, receipt in zip(
                block.transaction_hashes, block.receipts, strict=True
            ):
                if is_failed_receipt(receipt):
                    return f"0x{transaction.hex()}"
        return None

    @property
    def default_sender(self) -> str:
        return f"0x{self._node.account_private_keys[0].address.hex()}"

    def first_local_block(self) -> int:
        return self._node.chain.mined_blocks.first_height + 1

    def is_gas_sponsored(self, transaction: str) -> bool:
        return (
            transaction in self._node.transact_rpc_methods.sponsored_transaction_hashes
        )

    def block_overrides_for_calls(self) -> dict[str, str]:
        chain = self._node.chain
        if not chain.clock.state.is_adjusted_since_last_block:
            return {}
        return {"time": hex(chain.clock.next_timestamp(chain.head.timestamp))}

    async def _explain_mined_transaction(
        self, transaction: bytes
    ) -> ExecutionExplanation | None:
        location = self._node.chain.mined_blocks.locate_transaction(Hash32(transaction))
        mined_block = (
            self._node.chain.block_and_receipts(location[0]) if location else None
        )
        if location is None or mined_block is None:
            return None
        explanations = await self._node.activity_logger.explainer.explain_block(
            mined_block.block
        )
        return explanations[location[1]] if explanations else None

    async def _describe_failed_transactions(
        self,
    ) -> list[tuple[str, ExecutionExplanation]]:
        failures = []
        new_blocks = self._node.chain.mined_blocks.blocks_above(self._test_start_height)
        failed_blocks = [
            block for block in new_blocks if any(map(is_failed_receipt, block.receipts))
        ]
        for mined_block in failed_blocks[-MAX_REPORTED_FAILURES:]:
            explanations = await self._node.activity_logger.explainer.explain_block(
                mined_block.block
            )
            for transaction, explanation in zip(
                mined_block.transaction_hashes, explanations, strict=False
            ):
                if explanation.failure_reason:
                    failures.append((f"0x{transaction.hex()}", explanation))
        return failures

    def _isolate_hypothesis_example(self) -> None:
        """Make sure that the chain is restored after the current Hypothesis example.

        The state is saved when the example makes its first request, or at its start if
        the chain serves HTTP. In a stateful test, one whole run of the state machine
        counts as one example.
        """
        control = sys.modules.get("hypothesis.control")
        if control is None or self._is_in_hypothesis_example:
            return
        if not control.currently_in_test_context():
            return
        state = self.save_state()
        self._is_in_hypothesis_example = True

        def restore() -> None:
            self._is_in_hypothesis_example = False
            if not self.is_closed:
                # Record the failed transactions now, because restoring the chain
                # removes them. pytest needs them for the test's report, which it writes
                # after the last Hypothesis example.
                if self.first_failed_tx_hash_after(self._test_start_height):
                    self._failed_calls += (
                        (source, _AlreadyTraced(explanation))
                        for source, explanation in self._run(
                            self._describe_failed_transactions()
                        )
                    )
                self.restore_state(state)

        control.cleanup(restore)


def _isolate_served_chains() -> None:
    for chain in OPEN_CHAINS:
        if chain._url is not None:
            chain._isolate_hypothesis_example()


@dataclass(frozen=True)
class _AlreadyTraced:
    """A FailureExplainer that has nothing left to trace."""

    explanation: ExecutionExplanation

    def __call__(self) -> ExecutionExplanation:
        return self.explanation


def _stacklevel_of_user_code() -> int:
    """Return the `stacklevel` of the nearest caller outside chandlery and web3.py."""
    for level, (frame, _) in enumerate(traceback.walk_stack(sys._getframe(1)), 1):
        if not frame.f_globals.get("__name__", "").startswith(("chandlery.", "web3.")):
            return level
    return 1


def _format_execution_failure(source: str, explanation: ExecutionExplanation) -> str:
    source = ETH_SEND_TRANSACTION_METHOD if source == TRANSACT_METHOD else source
    details = filter(
        None, (explanation.failing_source_line, *explanation.hardfork_hints)
    )
    return "\n    ".join((f"{source}: {explanation.failure_reason}", *details))


def group_fork_settings(settings: dict[str, Any]) -> dict[str, Any]:
    """Return the settings with all `fork_*` entries combined into one `fork` entry."""
    fork_options = {
        name.removeprefix(FORK_SETTING_PREFIX): value
        for name, value in settings.items()
        if name.startswith(FORK_SETTING_PREFIX)
    }
    if not fork_options:
        return settings
    from chandlery.contract_testing.devchain.fork_settings import (
        fork_settings_from_kwargs,
    )

    rest = {k: v for k, v in settings.items() if not k.startswith(FORK_SETTING_PREFIX)}
    return {
        **rest,
        "fork": fork_settings_from_kwargs(fork_options, settings.get("chain_id")),
    }


def build_dev_settings(named: dict[str, Any]) -> DevSettings:
    """Build the settings of an in-process chain from keyword arguments.

    Raises TypeError for an unknown setting or a value of the wrong type.
    """
    settings = group_fork_settings(named)
    unknown = sorted(set(settings) - SETTING_NAMES)
    if unknown:
        setting_names = ", ".join(sorted(SETTING_NAMES))
        raise TypeError(
            f"unknown settings {unknown} of a dev chain; known: {setting_names}"
        )
    amounts = {
        key: to_wei(settings[key]) for key in ETHER_AMOUNT_SETTINGS if settings.get(key)
    }
    settings = {"clock": AUTO_CLOCK_MODE, **settings, **amounts}
    _check_setting_types(settings)
    resolved = DevSettings(**settings)
    return replace(resolved, rpc=replace(resolved.rpc, port=0))


def _check_setting_types(settings: dict[str, Any]) -> None:
    """Raise TypeError if a setting has the wrong type.

    For example, `automine="no"` would otherwise count as True.
    """
    for field in fields(DevSettings):
        kinds = ACCEPTED_TYPES_BY_ANNOTATION.get(field.type)
        value = settings.get(field.name, field.default)
        if kinds and not isinstance(value, kinds):
            # Show only the value's type, because the value may be a secret mnemonic.
            kind = type(value).__name__
            raise TypeError(
                f"the setting {field.name} of a dev chain takes {kinds[0].__name__}, "
                f"not {kind}"
            )


class ChainCache:
    """A cache with one dev chain for each distinct combination of settings."""

    def __init__(
        self,
        on_open: Callable[[DevNode], None] | None = None,
        open_project: Callable[[ContractRegistry], SmartContractProject] | None = None,
    ) -> None:
        """Create an empty cache. `on_open` is called with each new chain's node, and
        `open_project` returns the project in which that chain looks for contracts.
        """
        self._open_project = open_project
        self._on_node_opened = on_open
        self._background_loop = BackgroundLoop()
        self._chains: dict[tuple[tuple[str, Any], ...], InProcessChain] = {}

    def get(self, **settings: Any) -> InProcessChain:
        """Return the chain with these DevSettings fields, creating it if necessary."""
        __tracebackhide__ = True  # Otherwise --showlocals would print the mnemonic.
        settings = group_fork_settings(settings)
        key = tuple(sorted(settings.items()))
        chain = self._chains.get(key)
        if chain is None:
            resolved = build_dev_settings(settings)
            new_chain = InProcessChain(
                self._background_loop, resolved, self._on_node_opened
            )
            chain = self._chains[key] = new_chain
            if self._open_project is not None:
                chain.project = self._open_project(chain.sources)
        return chain

    def close(self) -> None:
        """Close all chains and stop their event loop."""
        for chain in self._chains.values():
            chain.close()
        self._background_loop.stop()


class DevChain(InProcessChain):
    """An in-process dev chain for scripts, notebooks and custom fixtures.

        with chandlery.DevChain() as chain:
            vault = chain.deploy("Vault", chain.accounts[0], value=10**18)

    `project` is the folder in which `deploy` looks for contracts. It defaults to the
    project that contains the working directory. `install_compilers` allows downloading
    the solc or Vyper release that a contract's pragma needs.

    The other keywords are the options of `chandlery dev`: the fields of DevSettings,
    such as `hardfork="cancun"` or `balance="100 ether"`, and those of ForkSettings with
    the prefix `fork_`, such as `fork_url` and `fork_block`.

    Raises TypeError for an unknown setting or a value of the wrong type, and ValueError
    for an unknown hard fork. A fork raises InvalidForkSettings for invalid settings and
    RemoteChainError if its upstream node fails.
    """

    def __init__(
        self,
        project: str | Path | None = None,
        *,
        install_compilers: bool = False,
        **settings: Any,
    ) -> None:
        root = project_root(Path.cwd()) if project is None else Path(project)
        settings = default_gas_cap_setting(root, settings.get("hardfork")) | settings
        background = BackgroundLoop()
        try:
            super().__init__(background, build_dev_settings(settings))
        except BaseException:
            background.stop()
            raise
        if project is not None or install_compilers:
            self.project = SmartContractProject(root, self.sources, install_compilers)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the chain and stop its thread. Closing it again does nothing.

        The state is lost unless the chain has a `directory`.
        """
        if not self.is_closed:
            super().close()
            self._background_loop.stop()
