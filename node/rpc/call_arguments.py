"""Parses the arguments of eth_call and related methods: the call, its block, gas price,
limits, and state and block overrides.

    asked = await prepare_call(chain, limits, request, block_id, overrides)
    arguments = asked.args_for_state_view
    result = await asked.run_off_event_loop(
        chain, lambda: asked.state_view.call(*arguments)
    )

Sources: go-ethereum internal/ethapi/transaction_args.go (CallDefaults, ToMessage) and
internal/ethapi/override/override.go; execution-apis, the examples of eth_simulateV1.
"""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple, TypeVar

import orjson

from chandlery.common.ethereum import rlp
from chandlery.common.ethereum.reverts import revert_reason
from chandlery.node.chain.transaction import Authorization
from chandlery.node.execution.calls import CALL_TIMEOUT_MESSAGE_PREFIX
from chandlery.node.execution.executor import (
    CALL_TIME_LIMIT_MS,
    AccountOverride,
    BlockEnv,
    Call,
    CallResult,
    StateView,
    TracerConfig,
)
from chandlery.node.primitives.keccak import to_checksum_address
from chandlery.node.primitives.types import ZERO_ADDRESS, Address, Hash32, hex_data
from chandlery.node.rpc.chain import Chain
from chandlery.node.rpc.errors import (
    EXECUTION_REVERTED,
    RpcError,
    invalid_params,
    name_binding_limit,
    server_error,
)
from chandlery.node.rpc.params import (
    MAX_FEE_WEI,
    MAX_UINT64,
    MAX_UINT256,
    BlockId,
    parse_address,
    parse_hash,
    parse_hex_bytes,
    parse_quantity,
    parse_storage_word,
)

SPELLINGS_OF_BLOB_TX_TYPE = (3, "0x3", "0x03")
BLOB_HASHES_FIELD = "blobVersionedHashes"
BLOB_FEE_FIELD = "maxFeePerBlobGas"
SIDECAR_FIELDS = ("blobs", "commitments", "proofs")
OPCODE_TRACER_CONFIG = TracerConfig("", {"disableStack": True, "disableStorage": True})


def refuse_blob_transaction(request: Mapping[str, Any]) -> None:
    """Raise RpcError for a transaction object that asks for a blob transaction."""
    has_blobs = any(
        request.get(name) is not None for name in (BLOB_HASHES_FIELD, *SIDECAR_FIELDS)
    )
    if has_blobs or request.get("type") in SPELLINGS_OF_BLOB_TX_TYPE:
        raise _unsupported_type_error(
            "it has blobs (EIP-4844), and this chain has none"
        )


def apply_blob_fields_to_call(call: Call, request: Mapping[str, Any]) -> Call:
    """Return the call with the request's blob hashes and blob fee, for chains that
    support blobs. Raises RpcError.
    """
    if request.get(BLOB_HASHES_FIELD) is None:
        has_blob_hashes(request)
        return call
    if call.authorizations:
        raise invalid_params("a transaction has blobs or an authorizationList")
    fee = _parse_quantity_or_zero(
        request.get(BLOB_FEE_FIELD), BLOB_FEE_FIELD, MAX_FEE_WEI
    )
    return replace(
        call,
        blob_hashes=_blob_hashes(request[BLOB_HASHES_FIELD]),
        max_fee_per_blob_gas=fee,
    )


def _blob_hashes(value: Any) -> tuple[Hash32, ...]:
    if not isinstance(value, list):
        raise invalid_params(f"invalid {BLOB_HASHES_FIELD}: expected a list of hashes")
    return tuple(parse_hash(item, BLOB_HASHES_FIELD) for item in value)


def has_blob_hashes(request: Mapping[str, Any]) -> bool:
    """Return whether the transaction object lists any blob hashes (EIP-4844). Raise
    RpcError if the hashes are invalid or if it includes the blobs themselves.
    """
    for name in SIDECAR_FIELDS:
        if request.get(name) is not None:
            raise server_error(f'"{name}" is not supported for this RPC method')
    hashes = request.get(BLOB_HASHES_FIELD)
    return hashes is not None and bool(_blob_hashes(hashes))


def refuse_call_that_uses_blobhash(
    view: StateView,
    call: Call,
    env: BlockEnv,
    overrides: Mapping[Address, AccountOverride],
) -> None:
    """Trace the call, and raise RpcError if it executes the BLOBHASH opcode.

    This check is for chains without blob support. Such a chain ignores the blob hashes
    in a request, which is only safe if the call never reads them.
    """
    try:
        steps = view.trace_call(call, env, overrides, OPCODE_TRACER_CONFIG)[
            "structLogs"
        ]
    except ValueError as error:
        raise server_error(str(error)) from None
    if any(step["op"] == "BLOBHASH" for step in steps):
        raise _unsupported_type_error(
            "the call asks for blobs (EIP-4844), and this chain has none"
        )


def _unsupported_type_error(reason: str) -> RpcError:
    return server_error(f"transaction type not supported: {reason}")


PRECOMPILE_MOVED_TO_SELF_ERROR_CODE = -38022
PRAGUE_PRECOMPILE_ADDRESSES = frozenset(
    Address(bytes(19) + bytes((number,))) for number in range(1, 18)
)
P256VERIFY_ADDRESS = Address((0x100).to_bytes(20, "big"))
"""The address of the P256VERIFY precompile, which exists from the Osaka hard fork on.
"""


def parse_state_overrides(raw: Mapping[str, Any]) -> dict[Address, AccountOverride]:
    """Parse the state overrides of a call, keyed by account address. Overriding a
    precompile's code, or moving the precompile, disables it at its original address.
    Raises RpcError.
    """
    for change in raw.values():
        if not isinstance(change, dict):
            raise invalid_params("invalid state override: expected an object")
    moves = _parse_precompile_moves(raw)
    overrides = {
        parse_address(address, "override address"): _parse_account_override(
            address, change
        )
        for address, change in raw.items()
    }
    return overrides | {
        address: AccountOverride(moved_precompile_address=precompile)
        for address, precompile in moves.items()
    }


def _parse_account_override(label: str, change: Mapping[str, Any]) -> AccountOverride:
    state = change.get("state")
    state_diff = change.get("stateDiff")
    if state is not None and state_diff is not None:
        raise server_error(f"account {label} has both 'state' and 'stateDiff'")
    code = _parse_optional_field(change, "code", parse_hex_bytes)
    is_replaced = code is not None or change.get("movePrecompileToAddress") is not None
    return AccountOverride(
        balance=_parse_optional_field(change, "balance", parse_quantity),
        nonce=_parse_optional_field(change, "nonce", _parse_uint64),
        code=code,
        state=None if state is None else _parse_storage_overrides(state),
        state_diff={} if state_diff is None else _parse_storage_overrides(state_diff),
        moved_precompile_address=ZERO_ADDRESS if is_replaced else None,
    )


def _parse_optional_field(change: Mapping[str, Any], name: str, parse: Any) -> Any:
    value = change.get(name)
    return None if value is None else parse(value, name)


def _parse_uint64(value: Any, name: str) -> int:
    return parse_quantity(value, name, MAX_UINT64)


def _parse_storage_overrides(raw: Any) -> dict[int, int]:
    if not isinstance(raw, dict):
        raise invalid_params("invalid state override: storage is an object")
    return {
        parse_storage_word(slot, "slot"): parse_storage_word(value, "slot value")
        for slot, value in raw.items()
    }


def _parse_precompile_moves(accounts: Mapping[str, Any]) -> dict[Address, Address]:
    """Parse the `movePrecompileToAddress` overrides into {destination: precompile}. If
    two precompiles have the same destination, the last one wins. Raises RpcError.
    """
    overridden = {parse_address(key, "override address") for key in accounts}
    moves: dict[Address, Address] = {}
    for address, change in accounts.items():
        destination = change.get("movePrecompileToAddress")
        if destination is None:
            continue
        source = parse_address(address, "override address")
        target = parse_address(destination, "movePrecompileToAddress")
        if source not in {*PRAGUE_PRECOMPILE_ADDRESSES, P256VERIFY_ADDRESS}:
            address_text = to_checksum_address(source)
            raise server_error(f"account {address_text} is not a precompile")
        if target == source:
            message = f"account 0x{source.hex()} is moved to itself"
            raise RpcError(PRECOMPILE_MOVED_TO_SELF_ERROR_CODE, message)
        if target in overridden:
            address_text = to_checksum_address(target)
            raise server_error(f"account {address_text} is already overridden")
        moves[target] = source
    return moves


def apply_block_overrides(env: BlockEnv, raw: Mapping[str, Any]) -> BlockEnv:
    """Return the block environment with the request's block overrides applied. Both
    geth's field names and those of the execution-apis specification are accepted.
    Raises RpcError.
    """
    if not raw:
        return env
    for name in ("beaconRoot", "withdrawals"):
        if raw.get(name) is not None:
            message = f'block override "{name}" is not supported for this RPC method'
            raise server_error(message)
    changes: dict[str, Any] = {}
    for name, field, parse in (
        ("number", "number", _parse_uint64),
        ("time", "timestamp", _parse_uint64),
        ("gasLimit", "gas_limit", _parse_uint64),
        ("feeRecipient", "coinbase", parse_address),
        ("coinbase", "coinbase", parse_address),
        ("prevRandao", "prev_randao", parse_hash),
        ("random", "prev_randao", parse_hash),
        ("baseFeePerGas", "base_fee_per_gas", _parse_uint64),
        ("baseFee", "base_fee_per_gas", _parse_uint64),
    ):
        if raw.get(name) is not None:
            changes[field] = parse(raw[name], name)
    return replace(env, **changes)


EIP1559_FEE_FIELDS = ("maxFeePerGas", "maxPriorityFeePerGas")
"""The fee fields of EIP-1559; legacy requests have gasPrice."""


class CallLimits(NamedTuple):
    """The configured limits on the gas and the duration of one eth_call or similar
    request.
    """

    gas: int
    time_ms: int = CALL_TIME_LIMIT_MS


LIGHT_CALL_GAS, LIGHT_CALL_TIME_LIMIT_MS = 1_000_000, 1_000
"""The limits of the trial run that tells a light call from a heavy one."""

ResultT = TypeVar("ResultT")


class PreparedCall(NamedTuple):
    """A parsed call, with the state and the block environment in which it will run."""

    state_view: StateView
    call: Call
    block_env: BlockEnv
    overrides: Mapping[Address, AccountOverride]

    @property
    def args_for_state_view(
        self,
    ) -> tuple[Call, BlockEnv, Mapping[Address, AccountOverride]]:
        """The positional arguments for `StateView.call`, `estimate_gas` and similar
        methods.
        """
        return self.call, self.block_env, self.overrides

    def is_light(self) -> bool:
        """Return whether the call ends with gas to spare if it gets LIGHT_CALL_GAS.
        This executes the call, and so blocks.
        """
        probe = replace(
            self.call,
            gas=min(self.call.gas, LIGHT_CALL_GAS),
            timeout_ms=min(self.call.timeout_ms, LIGHT_CALL_TIME_LIMIT_MS),
        )
        result = self.state_view.call(probe, self.block_env, self.overrides)
        if result.error.startswith((CALL_TIMEOUT_MESSAGE_PREFIX, "intrinsic")):
            return False
        # A caller whose callee runs out of gas keeps a little for itself.
        gas_spent = max(result.gas_used, result.gas_used_before_refunds)
        return gas_spent < LIGHT_CALL_GAS // 2

    def run_off_event_loop(
        self, chain: Chain, work: Callable[[], ResultT]
    ) -> Awaitable[ResultT]:
        """Run `work`, which executes this call once or several times."""
        return chain.run_execution(work, lambda: work() if self.is_light() else None)

    async def estimate_gas(self, chain: Chain) -> int:
        """Return the gas limit that the call needs. Raises RpcError if none works."""
        estimate = partial(
            self.state_view.estimate_gas,
            *self.args_for_state_view,
            chain.gas_estimate_tolerance,
        )
        result = await self.run_off_event_loop(chain, estimate)
        if isinstance(result, CallResult):
            raise_on_call_failure(result)
            raise server_error("gas required exceeds allowance")
        return result


MAX_CALL_BYTES_TO_PARSE_INLINE = 16_384
"""Calls whose JSON exceeds this size are parsed on a worker thread. Parsing the largest
calls would block the event loop for almost a second.
"""


async def prepare_call(
    chain: Chain,
    limits: CallLimits,
    request: Mapping[str, Any],
    block_id: BlockId | None,
    overrides: tuple[Mapping[str, Any], Mapping[str, Any]],
) -> PreparedCall:
    """Parse a transaction object, and load the state on which the call will run.

    The call runs on the state after block `block_id`. If `block_id` is None, the call
    runs as if it were the sender's next transaction. `overrides` is the pair (state
    overrides, block overrides). Raises RpcError.
    """
    check_chain_id(chain.chain_id, request)

    def parse() -> tuple[Call, dict[Address, AccountOverride]]:
        call = parse_call(request, limits.gas, limits.time_ms)
        return call, parse_state_overrides(overrides[0])

    is_large = (
        len(orjson.dumps((request, overrides[0]))) > MAX_CALL_BYTES_TO_PARSE_INLINE
    )
    call, changes = await chain.run_blocking(parse) if is_large else parse()
    env, view = await chain.state_for_call(call.sender, block_id)
    env = apply_block_overrides(env, overrides[1])
    if chain.supports_blobs:
        call = apply_blob_fields_to_call(call, request)
    prepared_call = PreparedCall(
        view, apply_effective_gas_price(call, request, env), env, changes
    )
    if not chain.supports_blobs and has_blob_hashes(request):
        await chain.run_history_scan(
            lambda: refuse_call_that_uses_blobhash(*prepared_call)
        )
    return prepared_call


def check_chain_id(own_id: int, request: Mapping[str, Any]) -> None:
    """Raise RpcError for a transaction object that is for another chain."""
    if request.get("chainId") is None:
        return
    chain_id = parse_quantity(request["chainId"], "chainId", MAX_UINT64)
    if chain_id != own_id:
        raise invalid_params(
            f"chainId does not match node's (have={chain_id}, want={own_id})"
        )


def apply_effective_gas_price(
    call: Call, request: Mapping[str, Any], env: BlockEnv
) -> Call:
    """Return the call with its effective gas price: base fee plus tip, capped at
    maxFeePerGas. Without maxFeePerGas the call is unchanged. Raises RpcError.
    """
    if request.get("maxFeePerGas") is None:
        return call
    tip_field = request.get("maxPriorityFeePerGas")
    name = "maxPriorityFeePerGas"
    tip = 0 if tip_field is None else parse_quantity(tip_field, name, MAX_FEE_WEI)
    if tip > call.gas_price:
        raise server_error(
            "max priority fee per gas higher than max fee per gas: "
            f"maxPriorityFeePerGas: {tip}, maxFeePerGas: {call.gas_price}"
        )
    if call.gas_price < env.base_fee_per_gas:
        # The gas price is below the base fee, so leave the decision to the executor.
        # The executor runs the call for free if the price is zero, and rejects the call
        # otherwise.
        return call
    return replace(call, gas_price=min(call.gas_price, env.base_fee_per_gas + tip))


def parse_call(
    request: Mapping[str, Any], gas_cap: int, time_ms: int = CALL_TIME_LIMIT_MS
) -> Call:
    """Parse the transaction object of eth_call. Raises RpcError."""
    data_fields = [
        request[name] for name in ("input", "data") if request.get(name) is not None
    ]
    data = parse_hex_bytes(data_fields[0], "input") if data_fields else b""
    if len(data_fields) == 2 and parse_hex_bytes(data_fields[1], "data") != data:
        raise invalid_params('both "data" and "input" are set and not equal')
    price = request.get("gasPrice")
    if price is None:
        price = request.get("maxFeePerGas")
    elif any(request.get(name) is not None for name in EIP1559_FEE_FIELDS):
        raise server_error(
            "both gasPrice and (maxFeePerGas or maxPriorityFeePerGas) specified"
        )
    gas = request.get("gas")
    to = request.get("to")
    return Call(
        sender=_parse_optional_address(request.get("from"), "from") or ZERO_ADDRESS,
        to=_parse_optional_address(to, "to"),
        data=data,
        value=_parse_quantity_or_zero(request.get("value"), "value"),
        gas=gas_cap
        if gas is None
        else min(parse_quantity(gas, "gas", MAX_UINT64), gas_cap),
        gas_price=_parse_quantity_or_zero(price, "gasPrice", MAX_FEE_WEI),
        access_list=_parse_access_list(request.get("accessList")),
        authorizations=_parse_authorizations(request.get("authorizationList")),
        timeout_ms=time_ms,
    )


def _parse_optional_address(value: Any, name: str) -> Address | None:
    return None if value in (None, "") else parse_address(value, name)


def _parse_quantity_or_zero(value: Any, name: str, maximum: int = MAX_UINT256) -> int:
    return 0 if value is None else parse_quantity(value, name, maximum)


def _parse_access_list(raw: Any) -> tuple[tuple[Address, tuple[int, ...]], ...]:
    if raw is None:
        return ()
    try:
        return tuple(
            (
                parse_address(entry["address"], "accessList address"),
                tuple(
                    parse_storage_word(k, "storage key") for k in entry["storageKeys"]
                ),
            )
            for entry in raw
        )
    except TypeError, KeyError:
        raise invalid_params("invalid accessList") from None


def _parse_authorizations(raw: Any) -> tuple[bytes, ...]:
    if raw is None:
        return ()
    try:
        parsed = [
            Authorization(
                chain_id=parse_quantity(entry["chainId"], "chainId"),
                address=parse_address(entry["address"], "address"),
                nonce=parse_quantity(entry["nonce"], "nonce", MAX_UINT64),
                y_parity=parse_quantity(entry.get("yParity", "0x0"), "yParity", 1),
                r=parse_quantity(entry["r"], "r"),
                s=parse_quantity(entry["s"], "s"),
            )
            for entry in raw
        ]
    except TypeError, KeyError, AttributeError:
        raise invalid_params("invalid authorizationList") from None
    return tuple(
        rlp.encode(
            [
                rlp.from_int(a.chain_id),
                a.address,
                *(rlp.from_int(n) for n in (a.nonce, a.y_parity, a.r, a.s)),
            ]
        )
        for a in parsed
    )


def raise_on_call_failure(result: CallResult) -> None:
    """Raise geth's error if the call failed."""
    if result.error == "revert":
        raise revert_error(result)
    if result.error:
        raise server_error(name_binding_limit(result.error))


def revert_error(result: CallResult) -> RpcError:
    """Return geth's error for a reverted call, with the revert reason if present."""
    reason = revert_reason(result.output)
    message = f"execution reverted: {reason}" if reason else "execution reverted"
    return RpcError(EXECUTION_REVERTED, message, hex_data(result.output))
