"""eth_simulateV1: executes hypothetical blocks of calls on top of an existing block.

Each call runs on the state that the previous call left. A simulated block behaves like
a real one: system contracts are called, BLOCKHASH covers simulated and real ancestors,
and the header has the resulting trie roots. Transaction signatures and the header's
extra data are empty, so the block hash differs from that of a real block. The state
root is left out if the executor cannot compute it, as on a fork or a very old block.

A call that reverts is a normal result. A call that would be an invalid transaction
fails the whole request, with the specification's error codes (-38010 to -38025).

Source: execution-apis, eth_simulateV1; go-ethereum internal/ethapi/simulate.go.
"""

import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from chandlery.node.chain.block import (
    BLOOM_BYTES,
    PARENT_BEACON_BLOCK_ROOT,
    Block,
    Header,
    HeaderRules,
    Log,
    Receipt,
    bloom_bits,
    encode_receipt,
)
from chandlery.node.chain.transaction import Transaction
from chandlery.node.execution.executor import (
    CALL_TIME_LIMIT_MS,
    AccountOverride,
    BlockEnv,
    Call,
    CallResult,
    StateView,
    TraceError,
    TracerConfig,
    WritableStateCopy,
)
from chandlery.node.primitives.keccak import keccak256, to_checksum_address
from chandlery.node.primitives.trie import ordered_trie_root
from chandlery.node.primitives.types import ZERO_HASH, Address, Hash32, hex_data
from chandlery.node.rpc.call_arguments import (
    apply_blob_fields_to_call,
    apply_block_overrides,
    check_chain_id,
    parse_call,
    parse_state_overrides,
    refuse_blob_transaction,
    revert_error,
)
from chandlery.node.rpc.chain import Chain
from chandlery.node.rpc.dispatch import HandlersByMethod
from chandlery.node.rpc.errors import (
    INTERNAL_ERROR,
    RpcError,
    invalid_params,
    server_error,
)
from chandlery.node.rpc.formats import (
    PositionInBlock,
    block_json,
    log_json,
    transaction_json,
)
from chandlery.node.rpc.params import (
    MAX_FEE_WEI,
    MAX_UINT64,
    Params,
    parse_hash,
    parse_quantity,
)
from chandlery.node.rpc.signing import (
    build_unsigned_transaction,
    encode_signed_transaction,
    infer_transaction_type,
)

MAX_SIMULATED_BLOCKS = 256
MAX_SIMULATED_CALLS = 5_000
BLOCK_TIME_S = 12
"""The default interval between simulated blocks, as in geth."""

INVALID_BLOCK_NUMBER = -38020
INVALID_BLOCK_TIMESTAMP = -38021
TOO_MANY_BLOCKS = -38026

BOOLEAN_OPTION_NAMES = ("validation", "traceTransfers", "returnFullTransactions")


@dataclass(frozen=True, slots=True)
class RequestedBlock:
    """One block that an eth_simulateV1 request asks to simulate: its number, timestamp,
    overrides and calls.
    """

    number: int
    timestamp: int
    block_overrides: Mapping[str, Any]
    """The request's unparsed `blockOverrides`, without `number`, `time` and
    `beaconRoot`, which have their own fields.
    """
    state_overrides: Mapping[Address, AccountOverride]
    calls: tuple[Mapping[str, Any], ...]
    beacon_root: Hash32 = PARENT_BEACON_BLOCK_ROOT


@dataclass(frozen=True, slots=True)
class SimulationRequest:
    """A parsed eth_simulateV1 request: the blocks to simulate and the options."""

    blocks: tuple[RequestedBlock, ...]
    validate_transactions: bool = False
    trace_transfers: bool = False
    full_transactions: bool = False


def parse_simulation_request(raw: Mapping[str, Any], base: Header) -> SimulationRequest:
    """Parse an eth_simulateV1 request. `base` is the header of the real block that the
    simulated blocks follow. Raises RpcError.
    """
    block_calls = raw.get("blockStateCalls")
    if not isinstance(block_calls, list) or not block_calls:
        raise invalid_params("empty input: blockStateCalls is a list of blocks")
    if len(block_calls) > MAX_SIMULATED_BLOCKS:
        raise RpcError(
            TOO_MANY_BLOCKS, f"too many blocks: at most {MAX_SIMULATED_BLOCKS}"
        )
    for name in BOOLEAN_OPTION_NAMES:
        if not isinstance(raw.get(name, False), bool):
            raise invalid_params(f"invalid {name}: expected a boolean")
    blocks = [_parse_requested_block(item) for item in block_calls]
    if sum(len(block.calls) for block in blocks) > MAX_SIMULATED_CALLS:
        raise RpcError(
            TOO_MANY_BLOCKS, f"too many calls: at most {MAX_SIMULATED_CALLS}"
        )
    return SimulationRequest(
        _assign_block_numbers_and_times(blocks, base),
        raw.get("validation", False),
        raw.get("traceTransfers", False),
        raw.get("returnFullTransactions", False),
    )


def _parse_requested_block(raw: Any) -> RequestedBlock:
    if not isinstance(raw, dict):
        raise invalid_params("invalid blockStateCalls: expected objects")
    overrides = dict(_parse_optional_object(raw, "blockOverrides"))
    if overrides.pop("withdrawals", None):
        raise server_error("withdrawals are not simulated: this chain has none")
    number = overrides.pop("number", None)
    time = overrides.pop("time", None)
    root = overrides.pop("beaconRoot", None)
    accounts = _parse_optional_object(raw, "stateOverrides")
    calls = raw.get("calls") or []
    if not isinstance(calls, list) or not all(isinstance(c, dict) for c in calls):
        raise invalid_params("invalid calls: expected a list of objects")
    return RequestedBlock(
        number=-1 if number is None else parse_quantity(number, "number", MAX_UINT64),
        timestamp=-1 if time is None else parse_quantity(time, "time", MAX_UINT64),
        block_overrides=overrides,
        state_overrides=parse_state_overrides(accounts),
        calls=tuple(calls),
        beacon_root=PARENT_BEACON_BLOCK_ROOT
        if root is None
        else parse_hash(root, "beaconRoot"),
    )


def _parse_optional_object(raw: Mapping[str, Any], name: str) -> Mapping[str, Any]:
    value = raw.get(name)
    if value is None:
        return {}
    if not isinstance(value, dict):
        raise invalid_params(f"invalid {name}: expected an object")
    return value


def _assign_block_numbers_and_times(
    blocks: list[RequestedBlock], base: Header
) -> tuple[RequestedBlock, ...]:
    """Assign numbers and timestamps to the simulated blocks. If the request skips block
    numbers, insert empty blocks for them, as geth does. Raises RpcError.
    """
    numbered_blocks: list[RequestedBlock] = []
    number = base.number
    time = base.timestamp
    for block in blocks:
        target_number = number + 1 if block.number < 0 else block.number
        if target_number <= number:
            message = f"block numbers must be in order: {target_number} <= {number}"
            raise RpcError(INVALID_BLOCK_NUMBER, message)
        if target_number - base.number > MAX_SIMULATED_BLOCKS:
            raise RpcError(
                TOO_MANY_BLOCKS, f"too many blocks: at most {MAX_SIMULATED_BLOCKS}"
            )
        for gap_number in range(number + 1, target_number):
            time += BLOCK_TIME_S
            numbered_blocks.append(RequestedBlock(gap_number, time, {}, {}, ()))
        timestamp = time + BLOCK_TIME_S if block.timestamp < 0 else block.timestamp
        if timestamp <= time:
            message = f"block timestamps must be in order: {timestamp} <= {time}"
            raise RpcError(INVALID_BLOCK_TIMESTAMP, message)
        if timestamp > MAX_UINT64:
            raise RpcError(
                INVALID_BLOCK_TIMESTAMP, f"block timestamp {timestamp} is out of range"
            )
        number = target_number
        time = timestamp
        numbered_blocks.append(replace(block, number=number, timestamp=time))
    return tuple(numbered_blocks)


NONCE_TOO_LOW = -38010
NONCE_TOO_HIGH = -38011
FEE_TOO_LOW = -38012
INTRINSIC_GAS_TOO_LOW = -38013
INSUFFICIENT_FUNDS = -38014
BLOCK_GAS_EXCEEDED = -38015
INITCODE_TOO_LARGE = -38025
EXECUTION_FAILED = -32015

ERROR_CODES_BY_MESSAGE = (
    ("max fee per gas less than block base fee", FEE_TOO_LOW),
    ("intrinsic gas too low", INTRINSIC_GAS_TOO_LOW),
    ("insufficient funds for gas * price + value", INSUFFICIENT_FUNDS),
    ("max initcode size exceeded", INITCODE_TOO_LARGE),
)


def prepare_simulated_call(
    request: Mapping[str, Any],
    env: BlockEnv,
    state: WritableStateCopy,
    chain_id: int,
    gas: int,
    used: int,
    has_blobs: bool = False,
) -> tuple[Call, Transaction]:
    """Parse one call of a simulated block, and return it with the equivalent unsigned
    transaction. `gas` is the most gas that the call may use. `used` is the gas that the
    block's earlier calls have used. Raises RpcError.
    """
    check_chain_id(chain_id, request)
    if not has_blobs:
        refuse_blob_transaction(request)
    call = parse_call(request, gas)
    if has_blobs:
        call = apply_blob_fields_to_call(call, request)
    gas_left = env.gas_limit - used
    if request.get("gas") is not None:
        requested_gas = parse_quantity(request["gas"], "gas", MAX_UINT64)
        if requested_gas > gas_left:
            message = (
                f"block gas limit reached: remaining: {gas_left}, "
                f"required: {requested_gas}"
            )
            raise RpcError(BLOCK_GAS_EXCEEDED, message)
    nonce = state.nonce(call.sender)
    if request.get("nonce") is not None:
        nonce = parse_quantity(request["nonce"], "nonce", MAX_UINT64)
    tip, max_fee = _parse_fees(request, call)
    tx = build_unsigned_transaction(
        call, infer_transaction_type(request, call), chain_id, nonce, (tip, max_fee)
    )
    return replace(call, gas_price=tx.effective_gas_price(env.base_fee_per_gas)), tx


def _parse_fees(request: Mapping[str, Any], call: Call) -> tuple[int, int]:
    """Return the priority fee and the maximum fee. Omitted fees default to 0."""
    if request.get("gasPrice") is not None:
        return call.gas_price, call.gas_price
    tip_field = request.get("maxPriorityFeePerGas")
    name = "maxPriorityFeePerGas"
    tip = 0 if tip_field is None else parse_quantity(tip_field, name, MAX_FEE_WEI)
    if tip > call.gas_price and request.get("maxFeePerGas") is not None:
        raise server_error(
            f"maxFeePerGas ({call.gas_price}) < maxPriorityFeePerGas ({tip})"
        )
    return tip, max(call.gas_price, tip)


def check_nonce_fee_and_balance(
    state: WritableStateCopy,
    env: BlockEnv,
    call: Call,
    tx: Transaction,
    validation: bool,
) -> None:
    """Check a simulated transaction's nonce, fee and balance before it runs, in the
    same order as geth. Raises RpcError.
    """
    problem = _sender_validation_error(state, call, tx) if validation else None
    problem = problem or _fee_validation_error(state, env, call, tx, validation)
    if problem:
        code, message = problem
        raise RpcError(code, f"err: {message} (supplied gas {call.gas})")


def _sender_validation_error(
    state: WritableStateCopy, call: Call, tx: Transaction
) -> tuple[int, str] | None:
    sender_text = to_checksum_address(call.sender)
    nonce = state.nonce(call.sender)
    if tx.nonce != nonce:
        is_low = tx.nonce < nonce
        code = NONCE_TOO_LOW if is_low else NONCE_TOO_HIGH
        direction = "low" if is_low else "high"
        return code, (
            f"nonce too {direction}: address {sender_text}, tx: {tx.nonce} state: "
            f"{nonce}"
        )
    if nonce == MAX_UINT64:
        return (
            INTERNAL_ERROR,
            f"nonce has max value: address {sender_text}, nonce: {nonce}",
        )
    return None


def _fee_validation_error(
    state: WritableStateCopy,
    env: BlockEnv,
    call: Call,
    tx: Transaction,
    validation: bool,
) -> tuple[int, str] | None:
    """Check the transaction's maximum fee and the sender's balance. Return (error code,
    message) if either is too low, and None otherwise.

    A maximum fee of zero is accepted unless the request sets `validation`.
    """
    sender_text = to_checksum_address(call.sender)
    base_fee = env.base_fee_per_gas
    if (validation or tx.max_fee) and tx.max_fee < base_fee:
        return FEE_TOO_LOW, (
            f"max fee per gas less than block base fee: address {sender_text}, "
            f"maxFeePerGas: {tx.max_fee}, baseFee: {base_fee}"
        )
    balance = state.balance(call.sender)
    cost = call.value + call.gas * tx.max_fee
    if balance < cost:
        return INSUFFICIENT_FUNDS, (
            f"insufficient funds for gas * price + value: address {sender_text} have "
            f"{balance} want {cost}"
        )
    return None


def raise_if_call_aborts_simulation(result: CallResult, call: Call) -> None:
    """Raise RpcError if the result shows that the call was an invalid transaction or
    timed out. These failures abort the whole simulation.
    """
    for fragment, code in ERROR_CODES_BY_MESSAGE:
        if result.error.startswith(fragment):
            message = f"err: {result.error} (supplied gas {call.gas})"
            raise RpcError(code, message)
    if result.error.startswith("execution timeout"):
        raise server_error(result.error)


def call_error_json(result: CallResult) -> dict[str, Any]:
    """Return the `error` member for a call that ran and failed."""
    if result.error != "revert":
        return {"code": EXECUTION_FAILED, "message": result.error}
    return revert_error(result).to_json()


ETHER_PSEUDO_TOKEN_ADDRESS = Address(b"\xee" * 20)
TRANSFER_TOPIC = keccak256(b"Transfer(address,address,uint256)")
NON_TRANSFER_CALL_TYPES = ("DELEGATECALL", "CALLCODE", "STATICCALL")


def logs_with_transfers(root: Mapping[str, Any]) -> tuple[Log, ...]:
    """Return the logs of a callTracer result in execution order, with an added log for
    each ether transfer.

    This implements the `traceTransfers` option. A transfer is reported as an ERC-20
    Transfer event from the address 0xeeee...ee. Failed calls are skipped. Source:
    go-ethereum internal/ethapi/logtracer.go.
    """
    return tuple(_walk_call_tree(root))


def _walk_call_tree(node: Mapping[str, Any]) -> Iterator[Log]:
    if node.get("error"):
        return
    value = int(node.get("value") or "0x0", 16)
    if value and node["type"] not in NON_TRANSFER_CALL_TYPES:
        yield _transfer_log(node["from"], node["to"], value)
    calls = node.get("calls", ())
    logs = list(node.get("logs", ()))
    for index, call in enumerate(calls):
        while logs and int(logs[0]["position"], 16) <= index:
            yield _parse_log(logs.pop(0))
        yield from _walk_call_tree(call)
    yield from map(_parse_log, logs)


def _transfer_log(sender: str, to: str, value: int) -> Log:
    topics = (
        Hash32(bytes(12) + bytes.fromhex(address[2:])) for address in (sender, to)
    )
    return Log(
        ETHER_PSEUDO_TOKEN_ADDRESS,
        (TRANSFER_TOPIC, *topics),
        value.to_bytes(32, "big"),
    )


def _parse_log(entry: Mapping[str, Any]) -> Log:
    return Log(
        Address(bytes.fromhex(entry["address"][2:])),
        tuple(Hash32(bytes.fromhex(topic[2:])) for topic in entry["topics"]),
        bytes.fromhex(entry["data"][2:]),
    )


SIMULATION_TIME_LIMIT_S = 10.0
CALL_TRACER_CONFIG = TracerConfig("callTracer", {"withLog": True})


@dataclass(slots=True)
class _SimulatedCall:
    """A simulated call and its result. `logs` includes ether transfers if the request
    set `traceTransfers`.
    """

    transaction: Transaction
    call: Call
    result: CallResult
    logs: tuple[Log, ...]


@dataclass(slots=True)
class BlockSimulation:
    """The execution of one eth_simulateV1 request. `run` is a blocking call."""

    request: SimulationRequest
    base_header: Header
    header_rules: HeaderRules
    chain_id: int
    gas_left: int
    """The gas that remains for all further calls of the simulation together."""
    base_state_view: StateView
    time_limit_s: float = SIMULATION_TIME_LIMIT_S
    has_blobs: bool = False
    monotonic_deadline_s: float = field(init=False)

    def __post_init__(self) -> None:
        self.monotonic_deadline_s = time.monotonic() + self.time_limit_s

    def run(self) -> list[dict[str, Any]]:
        """Simulate the blocks and return one result per block. Raises RpcError."""
        parent = self.base_header
        results = []
        scratch = self.base_state_view.scratch(BlockEnv.from_header(parent))
        for block in self.request.blocks:
            parent, result = self._simulate_block(scratch, block, parent)
            results.append(result)
        return results

    def _simulate_block(
        self, scratch: WritableStateCopy, block: RequestedBlock, parent: Header
    ) -> tuple[Header, dict[str, Any]]:
        self._check_deadline()
        scratch.edit(block.state_overrides)
        env = self._block_env(block, parent)
        scratch.begin_block(env, parent.digest, block.beacon_root)
        calls: list[_SimulatedCall] = []
        gas_used = 0
        for request in block.calls:
            calls.append(self._simulate_call(scratch, request, env, gas_used))
            gas_used += calls[-1].result.gas_used
        scratch.end_block()
        roots = scratch.root(), block.beacon_root
        return _build_simulated_block(
            parent, env, calls, roots, self.request.full_transactions
        )

    def _check_deadline(self) -> None:
        if time.monotonic() > self.monotonic_deadline_s:
            raise server_error(
                "execution timeout: the simulation ran longer than "
                f"{self.time_limit_s:g} s"
            )

    def _block_env(self, block: RequestedBlock, parent: Header) -> BlockEnv:
        fee = (
            self.header_rules.base_fee_after(parent)
            if self.request.validate_transactions
            else 0
        )
        env = BlockEnv(
            number=block.number,
            timestamp=block.timestamp,
            coinbase=parent.coinbase,
            gas_limit=parent.gas_limit,
            base_fee_per_gas=fee,
            prev_randao=ZERO_HASH,
            excess_blob_gas=self.header_rules.excess_blob_gas_after(parent),
        )
        return apply_block_overrides(env, block.block_overrides)

    def _simulate_call(
        self,
        scratch: WritableStateCopy,
        request: Mapping[str, Any],
        env: BlockEnv,
        gas_used: int,
    ) -> _SimulatedCall:
        self._check_deadline()
        gas = min(env.gas_limit - gas_used, self.gas_left)
        call, tx = prepare_simulated_call(
            request, env, scratch, self.chain_id, gas, gas_used, self.has_blobs
        )
        check_nonce_fee_and_balance(
            scratch, env, call, tx, self.request.validate_transactions
        )
        tracer = CALL_TRACER_CONFIG if self.request.trace_transfers else None
        try:
            result = scratch.run(call, tracer)
        except TraceError as error:
            raise server_error(str(error)) from None
        raise_if_call_aborts_simulation(result, call)
        logs = tuple(Log(*entry) for entry in result.logs)
        if tracer is not None:
            logs = logs_with_transfers(result.trace)
        self.gas_left -= result.gas_used
        return _SimulatedCall(tx, call, result, logs)


def _build_simulated_block(
    parent: Header,
    env: BlockEnv,
    calls: list[_SimulatedCall],
    roots: tuple[Hash32, Hash32],
    full_txs: bool,
) -> tuple[Header, dict[str, Any]]:
    """Return a simulated block's header and JSON result. `roots` holds the state root
    and the parent beacon block root.
    """
    receipts = []
    gas_used = 0
    bloom = 0
    for sim_call in calls:
        gas_used += sim_call.result.gas_used
        logs = tuple(Log(*entry) for entry in sim_call.result.logs)
        bits = bloom_bits(logs)
        bloom |= bits
        receipt = Receipt(
            sim_call.transaction.type,
            not sim_call.result.error,
            gas_used,
            bits.to_bytes(BLOOM_BYTES, "big"),
            logs,
        )
        receipts.append(encode_receipt(receipt))
    raw_txs = tuple(
        encode_signed_transaction(entry.transaction, 0, 0, 0) for entry in calls
    )
    header = Header(
        parent_hash=parent.digest,
        coinbase=env.coinbase,
        state_root=roots[0],
        transactions_root=ordered_trie_root(raw_txs),
        receipts_root=ordered_trie_root(receipts),
        logs_bloom=bloom.to_bytes(BLOOM_BYTES, "big"),
        number=env.number,
        gas_limit=env.gas_limit,
        gas_used=gas_used,
        timestamp=env.timestamp,
        extra_data=b"",
        prev_randao=env.prev_randao,
        base_fee_per_gas=env.base_fee_per_gas,
        blob_gas_used=sum(entry.transaction.blob_gas for entry in calls),
        excess_blob_gas=env.excess_blob_gas,
        parent_beacon_block_root=roots[1],
    )
    result = block_json(Block(header, raw_txs), None)
    if header.state_root == ZERO_HASH:
        del result["stateRoot"]
    result["calls"] = _call_results_json(header, raw_txs, calls)
    if full_txs:
        result["transactions"] = [
            transaction_json(
                replace(entry.transaction, hash=keccak256(raw)),
                entry.call.sender,
                _transaction_position(header, position),
                header,
            )
            for position, (entry, raw) in enumerate(zip(calls, raw_txs, strict=True))
        ]
    return header, result


def _call_results_json(
    header: Header, raw_txs: tuple[bytes, ...], calls: list[_SimulatedCall]
) -> list[dict[str, Any]]:
    results = []
    log_index = 0
    for position, (raw, sim_call) in enumerate(zip(raw_txs, calls, strict=True)):
        result: dict[str, Any] = {
            # Revert data goes into `error`, as in the execution-apis examples.
            "returnData": "0x"
            if sim_call.result.error
            else hex_data(sim_call.result.output),
            "logs": [
                log_json(
                    log,
                    keccak256(raw),
                    _transaction_position(header, position),
                    log_index + offset,
                )
                for offset, log in enumerate(sim_call.logs)
            ],
            "gasUsed": hex(sim_call.result.gas_used),
            "maxUsedGas": hex(
                max(sim_call.result.gas_used_before_refunds, sim_call.result.gas_used)
            ),
            "status": hex(not sim_call.result.error),
        }
        log_index += len(sim_call.logs)
        if sim_call.result.error:
            result["error"] = call_error_json(sim_call.result)
        results.append(result)
    return results


def _transaction_position(header: Header, position: int) -> PositionInBlock:
    return PositionInBlock(header.digest, header.number, position, header.timestamp)


class SimulationMethods:
    """The handler for eth_simulateV1."""

    def __init__(
        self, chain: Chain, gas_cap: int, timeout_ms: int = CALL_TIME_LIMIT_MS
    ) -> None:
        """`timeout_ms` is the time limit of one eth_call. A whole simulation may take
        twice as long.
        """
        self._chain = chain
        self._gas_cap = gas_cap
        self._time_limit_s = 2 * timeout_ms / 1_000

    def method_table(self) -> HandlersByMethod:
        """Return the handlers by method name."""
        return {"eth_simulateV1": self.simulate}

    async def simulate(self, raw: Any) -> list[dict[str, Any]]:
        """Execute a sequence of hypothetical blocks, and return them with the results
        of their calls. Params: [{blockStateCalls, validation, traceTransfers,
        returnFullTransactions}, block].
        """
        params = Params(raw, 2)
        header, view = await self._chain.state_at(params.block_id(1))
        options = params.object(0)
        simulation = BlockSimulation(
            request=await self._chain.run_blocking(
                lambda: parse_simulation_request(options, header)
            ),
            base_header=header,
            header_rules=self._chain.header_rules,
            chain_id=self._chain.chain_id,
            gas_left=self._gas_cap,
            base_state_view=view,
            time_limit_s=self._time_limit_s,
            has_blobs=self._chain.supports_blobs,
        )
        return await self._chain.run_execution(simulation.run, lambda: None)
