"""Methods that read state: balances, code, storage, proofs, calls, gas estimates."""

import time
from binascii import hexlify
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from itertools import takewhile
from typing import Any, TypeVar

import orjson

from chandlery.node.execution.calls import BaseStateView
from chandlery.node.execution.dev import RemoteChainError
from chandlery.node.execution.executor import CALL_TIME_LIMIT_MS, Call
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import ZERO_HASH, hex_data
from chandlery.node.rpc.call_arguments import (
    CallLimits,
    PreparedCall,
    parse_call,
    prepare_call,
    raise_on_call_failure,
)
from chandlery.node.rpc.chain import Chain
from chandlery.node.rpc.dispatch import (
    BATCH_TIME_LIMIT_S,
    MAX_BATCH_RESPONSE_BYTES,
    BulkHandler,
    HandlersByMethod,
)
from chandlery.node.rpc.errors import (
    BATCH_RESPONSE_TOO_LARGE,
    BATCH_TIMED_OUT,
    RpcError,
    invalid_params,
    server_error,
)
from chandlery.node.rpc.params import BlockId, Params, parse_storage_word

ResultT = TypeVar("ResultT")

RECENT_STATE_WINDOW_BLOCKS = 128
MAX_PROOF_SLOTS = 1_024
CALL_BATCH_TIME_SLICE_S = 0.005
"""The eth_call requests of a batch run on a worker thread in time slices of this many
seconds. Other work can use the thread between slices.
"""
MAX_INLINE_CALL_GAS = 300_000
"""Gas limit for an eth_call that runs directly on the event loop.

A typical call within this limit is faster than a hand-off to a worker thread. In the
worst case, the call takes as long as executing a small block.
"""
SIMPLE_CALL_FIELDS = frozenset({"from", "to", "data", "input"})
"""The fields that the transaction object of a simple eth_call may have. Only simple
calls may run directly on the event loop. Web pages read contracts with such calls.
"""
PARSED_CALL_CACHE_SIZE = 128


class StateMethods:
    """Handlers for account state, proofs, calls and gas estimates."""

    def __init__(
        self, chain: Chain, gas_cap: int, timeout_ms: int = CALL_TIME_LIMIT_MS
    ) -> None:
        self._chain = chain
        self._call_limits = CallLimits(gas_cap, timeout_ms)

    def method_table(self) -> HandlersByMethod:
        """Return the handlers by method name."""
        return {
            "eth_getBalance": self.get_balance,
            "eth_getTransactionCount": self.get_transaction_count,
            "eth_getCode": self.get_code,
            "eth_getStorageAt": self.get_storage_at,
            "eth_getAccount": self.get_account,
            "eth_getAccountInfo": self.get_account_info,
            "eth_getProof": self.get_proof,
            "eth_call": self.call,
            "eth_estimateGas": self.estimate_gas,
            "eth_createAccessList": self.create_access_list,
        }

    def bulk_handlers(self) -> Mapping[str, BulkHandler]:
        """Return the handlers that serve many requests of a batch together, by method
        name.
        """
        return {"eth_call": self.eth_call_batch}

    async def get_balance(self, raw: Any) -> str:
        params = Params(raw, 2)
        account = params.address(0)
        return hex(
            await self._chain.read_state(
                params.block_id(1), lambda v: v.balance(account)
            )
        )

    async def get_transaction_count(self, raw: Any) -> str:
        params = Params(raw, 2)
        account = params.address(0)
        block_id = params.block_id(1)
        if block_id.tag == "pending":
            # Take the nonce from the pool, without executing its transactions.
            return hex(await self._chain.read(lambda: self._chain.next_nonce(account)))
        return hex(await self._chain.read_state(block_id, lambda v: v.nonce(account)))

    async def get_code(self, raw: Any) -> str:
        params = Params(raw, 2)
        account = params.address(0)
        return hex_data(
            await self._chain.read_state(params.block_id(1), lambda v: v.code(account))
        )

    async def get_storage_at(self, raw: Any) -> str:
        params = Params(raw, 3)
        account = params.address(0)
        slot = parse_storage_word(params.required(1), "storage key")
        word = await self._chain.read_state(
            params.block_id(2), lambda view: view.slot(account, slot)
        )
        return f"0x{word:064x}"

    async def get_account(self, raw: Any) -> dict[str, str]:
        """Return {balance, nonce, codeHash, storageRoot}. Params: [address, block]."""
        params = Params(raw, 2)
        account = params.address(0)
        header, view = await self._chain.state_at(params.block_id(1))

        def read() -> dict[str, str]:
            # The storage root stays zero on a chain that was forked from a remote chain
            # if the root is unknown, because only part of the storage is local.
            root = ZERO_HASH
            with suppress(RemoteChainError):
                if isinstance(view, BaseStateView):
                    root = view.storage_root(account)
                else:
                    root = view.proof(account, []).storage_root
            return {
                "balance": hex(view.balance(account)),
                "nonce": hex(view.nonce(account)),
                "codeHash": hex_data(keccak256(view.code(account))),
                "storageRoot": hex_data(root),
            }

        return await self._read_trie_off_event_loop(header.number, read)

    def _read_trie_off_event_loop(
        self, number: int, work: Callable[[], ResultT]
    ) -> Awaitable[ResultT]:
        """Run the function `work` off the event loop. `work` reads the state trie of
        block `number`.

        The trie of an old block is slow to rebuild. For an old block, `work` is
        therefore queued with the expensive queries, such as log scans.
        """
        is_recent = self._chain.head.number - number < RECENT_STATE_WINDOW_BLOCKS
        return (
            self._chain.run_blocking(work)
            if is_recent
            else self._chain.run_history_scan(work)
        )

    async def get_account_info(self, raw: Any) -> dict[str, str]:
        """Return {balance, nonce, code}. Params: [address, block]."""
        params = Params(raw, 2)
        account = params.address(0)
        return await self._chain.read_state(
            params.block_id(1),
            lambda view: {
                "balance": hex(view.balance(account)),
                "nonce": hex(view.nonce(account)),
                "code": hex_data(view.code(account)),
            },
        )

    async def get_proof(self, raw: Any) -> dict[str, Any]:
        params = Params(raw, 3)
        account = params.address(0)
        keys = params.required(1)
        if not isinstance(keys, list) or len(keys) > MAX_PROOF_SLOTS:
            raise invalid_params(f"invalid argument 1: at most {MAX_PROOF_SLOTS} keys")
        slots = [parse_storage_word(key, "storage key") for key in keys]
        block_id = params.block_id(2)
        if block_id.tag == "pending":
            raise server_error(
                "a proof needs a block that is final, not the pending one: name "
                '"latest"'
            )
        header, view = await self._chain.state_at(block_id)
        proof = await self._read_trie_off_event_loop(
            header.number, lambda: view.proof(account, slots)
        )
        return {
            "address": hex_data(account),
            "accountProof": [hex_data(node) for node in proof.account_proof],
            "balance": hex(proof.balance),
            "codeHash": hex_data(proof.code_hash),
            "nonce": hex(proof.nonce),
            "storageHash": hex_data(proof.storage_root),
            "storageProof": [
                {
                    "key": _format_proof_storage_key(key),
                    "value": hex(value),
                    "proof": [hex_data(node) for node in nodes],
                }
                for key, (_, value, nodes) in zip(
                    keys, proof.storage_proofs, strict=True
                )
            ],
        }

    async def call(self, raw: Any) -> str:
        prepared_call = await self._prepare_call_from_params(raw)
        return await prepared_call.run_off_event_loop(
            self._chain, lambda: _run_call(prepared_call)
        )

    def try_eth_call_inline(self, params: bytes) -> bytes | None:
        """Try to run a cheap eth_call on the latest state without a worker thread.

        The parameters and the result are encoded JSON. Return None if the request needs
        the regular eth_call handler. The state must be stored locally.
        """
        call = parse_simple_call(
            params, min(MAX_INLINE_CALL_GAS, self._call_limits.gas)
        )
        if call is None:
            return None
        head = self._chain.head
        view = self._chain.view(head.digest)
        output = (
            view.try_inline_call(call, head)
            if isinstance(view, BaseStateView)
            else None
        )
        return None if output is None else b'"0x%b"' % hexlify(output)

    async def eth_call_batch(self, raws: list[Any]) -> list[Any]:
        """Run many eth_call requests, and return the output or RpcError of each. They
        are handed to a worker thread together, because one hand-off costs more than a
        short call.
        """
        errors: list[Any] = []
        calls: list[PreparedCall] = []
        for raw in raws:
            try:
                calls.append(await self._prepare_call_from_params(raw))
                errors.append(None)
            except RpcError as error:
                errors.append(error)
        outputs = iter(await self._run_call_batch(calls))
        return [next(outputs) if failure is None else failure for failure in errors]

    async def _run_call_batch(
        self, calls: Sequence[PreparedCall]
    ) -> list[str | RpcError]:
        """Run the calls on a worker thread, a few at a time, and return their outputs.
        Once the batch's time or size limit is exceeded, the remaining calls get errors.
        """
        outputs: list[str | RpcError] = []
        deadline_s = time.monotonic() + BATCH_TIME_LIMIT_S
        size = 0
        while len(outputs) < len(calls):
            remaining = len(calls) - len(outputs)
            if time.monotonic() > deadline_s:
                outputs += [RpcError(BATCH_TIMED_OUT, "request timed out")] * remaining
            elif size > MAX_BATCH_RESPONSE_BYTES:
                outputs += [
                    RpcError(BATCH_RESPONSE_TOO_LARGE, "response too large")
                ] * remaining
            else:
                batch_outputs = await self._run_calls_until_time_limit(
                    calls[len(outputs) :]
                )
                size += sum(
                    len(output) for output in batch_outputs if isinstance(output, str)
                )
                outputs += batch_outputs
        return outputs

    async def _run_calls_until_time_limit(
        self, calls: Sequence[PreparedCall]
    ) -> list[str | RpcError]:
        """Run calls from the start of the list on a worker thread for about
        CALL_BATCH_TIME_SLICE_S seconds. Return the outputs of the calls that ran.
        """
        try:
            return await self._chain.run_execution(
                partial(_run_calls_until_time_limit, self._chain, calls),
                partial(_run_light_calls_until_time_limit, calls),
            )
        # One error has failed the whole group of calls. For example, a forked chain
        # could not reach its remote node. Retry with only the first call.
        except RpcError as error:
            return (
                [error]
                if len(calls) == 1
                else await self._run_calls_until_time_limit(calls[:1])
            )

    async def _prepare_call_from_params(self, raw: Any) -> PreparedCall:
        params = Params(raw, 4)
        return await self._prepare_call(params, params.block_id(1))

    async def estimate_gas(self, raw: Any) -> str:
        """Return the gas that a transaction needs. If no block is given, the estimate
        is for the next block, as in anvil. The transaction may depend on the next
        block's timestamp or base fee, or on its sender's pending transactions. As in
        geth, the result may be 1.5 % above the minimum; on a dev chain it is exact. If
        the time limit ends the search, the result is the lowest limit that has worked.
        """
        params = Params(raw, 4)
        block_id = None if params.raw_value(1) is None else params.block_id(1)
        prepared_call = await self._prepare_call(params, block_id)
        return hex(await prepared_call.estimate_gas(self._chain))

    async def _prepare_call(
        self, params: Params, block_id: BlockId | None
    ) -> PreparedCall:
        """Prepare a call from [call, block, state overrides, block overrides]."""
        overrides = params.object(2, optional=True), params.object(3, optional=True)
        return await prepare_call(
            self._chain, self._call_limits, params.object(0), block_id, overrides
        )

    async def create_access_list(self, raw: Any) -> dict[str, Any]:
        params = Params(raw, 3)
        prepared_call = await self._prepare_call(params, params.block_id(1))
        result, access_list = await prepared_call.run_off_event_loop(
            self._chain,
            lambda: prepared_call.state_view.access_list(
                *prepared_call.args_for_state_view
            ),
        )
        response: dict[str, Any] = {
            "accessList": [
                {
                    "address": hex_data(address),
                    "storageKeys": [f"0x{slot:064x}" for slot in slots],
                }
                for address, slots in access_list
            ],
            "gasUsed": hex(result.gas_used),
        }
        if result.error:
            is_revert = result.error == "revert"
            response["error"] = "execution reverted" if is_revert else result.error
        return response


@lru_cache(PARSED_CALL_CACHE_SIZE)
def parse_simple_call(params: bytes, gas: int) -> Call | None:
    """Parse the encoded parameters of a simple eth_call: one for the latest block, with
    only the fields in SIMPLE_CALL_FIELDS and no overrides. Return None for any other
    call.
    """
    match orjson.loads(params):
        case [dict(call_object)] | [dict(call_object), "latest"] if (
            call_object.keys() <= SIMPLE_CALL_FIELDS
        ):
            with suppress(RpcError):
                return parse_call(call_object, gas)
    return None


def _run_calls_until_time_limit(
    chain: Chain, calls: Sequence[PreparedCall]
) -> list[str | RpcError]:
    """Run calls in order until CALL_BATCH_TIME_SLICE_S seconds have passed, and return
    their outputs.
    """
    chain.prefetch_call_state((c.state_view, c.call, c.block_env) for c in calls)
    return _run_calls_for_one_time_slice(calls)


def _run_light_calls_until_time_limit(
    calls: Sequence[PreparedCall],
) -> list[str | RpcError] | None:
    """Do the same for the light calls at the start of the list, if there are any."""
    light_calls = takewhile(PreparedCall.is_light, calls)
    return _run_calls_for_one_time_slice(light_calls) or None


def _run_calls_for_one_time_slice(
    calls: Iterable[PreparedCall],
) -> list[str | RpcError]:
    outputs: list[str | RpcError] = []
    deadline_s = time.monotonic() + CALL_BATCH_TIME_SLICE_S
    for prepared_call in calls:
        try:
            outputs.append(_run_call(prepared_call))
        except RpcError as error:
            outputs.append(error)
        if time.monotonic() > deadline_s:
            break
    return outputs


def _run_call(prepared_call: PreparedCall) -> str:
    """Run a call and return its output as hex. Raises RpcError if it fails."""
    result = prepared_call.state_view.call(*prepared_call.args_for_state_view)
    raise_on_call_failure(result)
    return hex_data(result.output)


def _format_proof_storage_key(key: Any) -> Any:
    """Format a storage key for eth_getProof as geth does. A key that was given as 32
    full bytes is returned unchanged. A shorter key is returned as a hex quantity.
    """
    is_full_word = isinstance(key, str) and len(key) == 66
    return key if is_full_word else hex(parse_storage_word(key, "storage key"))
