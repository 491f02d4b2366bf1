"""The call frames, opcodes and precompiles of the reference executor's EVM.

These are faster versions of py-evm's classes and functions. The stack holds only
integers. Bytecode is scanned once for jump targets and padded with STOP opcodes. Stack
operations and jumps, which are three quarters of all steps, access the stack's list
directly. Two py-evm bugs are fixed: CREATE and CREATE2 check the initcode size first
(EIP-3860), and MODEXP with an empty base returns 1 for 0 ** 0.

py-evm supports no fork after Prague, so this module adds Osaka: the CLZ opcode, the
P256VERIFY precompile, and MODEXP's new prices and limit (EIP-7823, 7883, 7939, 7951).

The precompiles for elliptic curves are replaced by those of `bn254` and `bls12_381`.
A precompile cannot be interrupted. When an execution has a deadline, a precompile is
therefore not started if its estimated time on a slow CPU would exceed the deadline. A
block that the validators have already finalized has no deadline.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import cache, lru_cache
from importlib.util import find_spec
from typing import Any, NamedTuple

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ec import (
    ECDSA,
    SECP256R1,
    EllipticCurvePublicNumbers,
)
from cryptography.hazmat.primitives.asymmetric.utils import (
    Prehashed,
    encode_dss_signature,
)
from cryptography.hazmat.primitives.hashes import SHA256
from eth import constants
from eth.abc import OpcodeAPI
from eth.exceptions import (
    FullStack,
    Halt,
    InsufficientStack,
    InvalidJumpDestination,
    OutOfGas,
    VMError,
)
from eth.precompiles.blake2 import blake2b_fcompress
from eth.precompiles.modexp import extract_lengths
from eth.precompiles.modexp import modexp as py_evm_modexp
from eth.vm import mnemonics
from eth.vm.forks.berlin.computation import _compute_modexp_gas_fee_eip_2565
from eth.vm.forks.cancun.computation import CancunComputation
from eth.vm.forks.cancun.opcodes import CANCUN_OPCODES
from eth.vm.forks.london.opcodes import LONDON_OPCODES
from eth.vm.forks.paris.opcodes import PARIS_OPCODES
from eth.vm.forks.prague.computation import PragueComputation
from eth.vm.forks.prague.opcodes import PRAGUE_OPCODES
from eth.vm.forks.shanghai.computation import ShanghaiComputation
from eth.vm.forks.shanghai.logic import Create2EIP3860, CreateEIP3860
from eth.vm.forks.shanghai.opcodes import SHANGHAI_OPCODES
from eth.vm.logic.invalid import InvalidOpcode
from eth.vm.logic.system import CreateOpcodeStackData
from eth.vm.opcode import _FastOpcode

from chandlery.common.ethereum import eth_keys_backend
from chandlery.node.chain.hardforks import EvmRules, Hardfork
from chandlery.node.execution.executor import Observed
from chandlery.node.execution.reference import bls12_381, bn254
from chandlery.node.execution.reference import opcodes as osaka
from chandlery.node.execution.validation import PRAGUE_RULES
from chandlery.node.primitives.types import Address

STACK_LIMIT = 1_024
JUMP_TARGET_CACHE_SIZE = 512
PUSH1 = 0x60
PUSH32 = 0x7F
JUMPDEST = 0x5B
CODE_END_PADDING = bytes(33)


class Message:
    """The parameters of a message call, named as in py-evm.

    py-evm's class checks the type and length of every field. That is unnecessary here,
    because the fields come from a validated transaction or from py-evm's opcodes.
    """

    __slots__ = (
        "code",
        "code_address",
        "data",
        "depth",
        "gas",
        "is_create",
        "is_static",
        "refund",
        "sender",
        "should_transfer_value",
        "storage_address",
        "to",
        "value",
    )

    def __init__(
        self,
        gas: int,
        to: Address,
        sender: Address,
        value: int,
        data: bytes,
        code: bytes,
    ) -> None:
        """Create a top-level call; `to` is empty for a contract creation."""
        self.gas = gas
        self.to = to
        self.sender = sender
        self.value = value
        self.data = data
        self.code = code
        self.depth = 0
        self.is_create = not to
        self.storage_address = to
        self.code_address = to
        """The called address. If it is the address of a precompile, that precompile
        runs.

        This address does not follow EIP-7702 delegations. An account that delegates to
        a precompile therefore does not run the precompile.
        """
        self.should_transfer_value = True
        self.is_static = False
        self.refund = 0

    @property
    def data_as_bytes(self) -> bytes:
        """The call data."""
        return self.data


class BytecodeStream:
    """A frame's code and program counter, with py-evm's interface."""

    __slots__ = ("bytecode", "jump_targets", "padded_code", "program_counter")

    def __init__(self, code: bytes) -> None:
        self.program_counter = 0
        self.bytecode = code
        self.padded_code, self.jump_targets = analyse_jump_targets(code)

    def __len__(self) -> int:
        return len(self.bytecode)

    def __iter__(self) -> Iterator[int]:
        padded = self.padded_code
        while True:
            pc = self.program_counter
            self.program_counter = pc + 1
            yield padded[pc]

    def read(self, size: int) -> bytes:
        """Read up to `size` bytes and advance the program counter."""
        start = self.program_counter
        self.program_counter = end = start + size
        return self.bytecode[start:end]

    def peek(self) -> int:
        """Return the next opcode, or STOP past the end of the code."""
        pc = self.program_counter
        return self.bytecode[pc] if pc < len(self.bytecode) else 0

    def is_valid_opcode(self, position: int) -> bool:
        """Return whether a position is a valid target for JUMP and JUMPI."""
        return position in self.jump_targets

    @contextmanager
    def seek(self, program_counter: int) -> Iterator[BytecodeStream]:
        """Move the program counter for the duration of a `with` block. py-evm's
        CODECOPY uses this to read the code.
        """
        saved_pc = self.program_counter
        self.program_counter = program_counter
        yield self
        self.program_counter = saved_pc


@lru_cache(JUMP_TARGET_CACHE_SIZE)
def analyse_jump_targets(code: bytes) -> tuple[bytes, frozenset[int]]:
    """Return the code padded with STOPs, and its valid jump targets."""
    targets = []
    pc = 0
    while pc < len(code):
        opcode = code[pc]
        if opcode == JUMPDEST:
            targets.append(pc)
        elif PUSH1 <= opcode <= PUSH32:
            pc += opcode - PUSH1 + 1
        pc += 1
    return code + CODE_END_PADDING, frozenset(targets)


class GasMeter:
    """The gas accounting of one frame, with py-evm's interface."""

    __slots__ = ("gas_refunded", "gas_remaining", "start_gas")

    def __init__(self, start_gas: int) -> None:
        self.start_gas = start_gas
        self.gas_remaining = start_gas
        self.gas_refunded = 0

    def consume_gas(self, amount: int, reason: str) -> None:
        """Charge gas, or raise OutOfGas."""
        if amount > self.gas_remaining:
            raise OutOfGas(reason)
        self.gas_remaining -= amount

    def return_gas(self, amount: int) -> None:
        """Give back the gas that a child frame did not use."""
        self.gas_remaining += amount

    def refund_gas(self, amount: int) -> None:
        """Add to the refund counter. The amount may be negative (EIP-2200)."""
        self.gas_refunded += amount


class Stack:
    """The EVM stack of at most 1,024 integers, with py-evm's interface."""

    __slots__ = ("values",)

    def __init__(self) -> None:
        self.values: list[int] = []

    def push_int(self, value: int) -> None:
        """Push an integer. Raises FullStack."""
        if len(self.values) >= STACK_LIMIT:
            raise FullStack("the stack is full")
        self.values.append(value)

    def push_bytes(self, value: bytes) -> None:
        """Push big-endian bytes as an integer. Raises FullStack."""
        self.push_int(int.from_bytes(value, "big"))

    def pop1_int(self) -> int:
        """Pop an integer. Raises InsufficientStack."""
        try:
            return self.values.pop()
        except IndexError:
            raise InsufficientStack("the stack is empty") from None

    def pop1_bytes(self) -> bytes:
        """Pop a value as minimal big-endian bytes. Raises InsufficientStack."""
        return _int_to_minimal_bytes(self.pop1_int())

    def pop_ints(self, count: int) -> tuple[int, ...]:
        """Pop `count` integers, topmost first. Raises InsufficientStack."""
        values = self.values
        if count > len(values):
            raise InsufficientStack(f"{len(values)} items where {count} are needed")
        popped = tuple(values[: -count - 1 : -1])
        del values[-count:]
        return popped

    def pop_bytes(self, count: int) -> tuple[bytes, ...]:
        """Pop `count` values as bytes, topmost first. Raises InsufficientStack."""
        return tuple(_int_to_minimal_bytes(value) for value in self.pop_ints(count))

    def swap(self, position: int) -> None:
        """Execute SWAPn. Raises InsufficientStack."""
        values = self.values
        try:
            values[-1], values[-position - 1] = values[-position - 1], values[-1]
        except IndexError:
            raise InsufficientStack(f"too few items for SWAP{position}") from None

    def dup(self, position: int) -> None:
        """Execute DUPn. Raises InsufficientStack and FullStack."""
        values = self.values
        if len(values) < position:
            raise InsufficientStack(f"too few items for DUP{position}")
        self.push_int(values[-position])


def _int_to_minimal_bytes(value: int) -> bytes:
    return value.to_bytes((value.bit_length() + 7) // 8 or 1, "big")


CLZ = 0x1E
GAS_CLZ = 5
P256VERIFY_ADDRESS = 0x100
GAS_P256VERIFY = 6_900
P256VERIFY_INPUT_BYTES = 160
"""The input size of the P256VERIFY precompile: the message hash, the signature's r and
s, and the public key's x and y.
"""
P256VERIFY_SUCCESS_OUTPUT = (1).to_bytes(32, "big")
MIN_GAS_MODEXP = 500
MAX_MODEXP_OPERAND_BYTES = 1_024
"""Maximum length of MODEXP's base, exponent and modulus (EIP-7823)."""
MODEXP_HEADER_BYTES = 96


def clz(frame: Any) -> None:
    """Execute CLZ, which counts the leading zero bits of a word."""
    values = frame._stack.values
    if not values:
        raise InsufficientStack("CLZ")
    values[-1] = 256 - values[-1].bit_length()


def modexp(frame: Any) -> Any:
    """Run MODEXP at Osaka's prices. Raises VMError if an operand is too long."""
    if frame.get_gas_remaining() < MIN_GAS_MODEXP:
        raise OutOfGas("MODEXP")
    if max(extract_lengths(frame.msg.data_as_bytes)) > MAX_MODEXP_OPERAND_BYTES:
        raise VMError(
            f"MODEXP takes numbers of at most {MAX_MODEXP_OPERAND_BYTES} bytes"
        )
    return py_evm_modexp(frame, gas_calculator=modexp_gas)


def modexp_gas(data: bytes) -> int:
    """Return MODEXP's gas cost from the operand lengths and the exponent's top bits."""
    base_bytes, exponent_bytes, modulus_bytes = map(int, extract_lengths(data))
    words = -(-max(base_bytes, modulus_bytes) // 8)
    complexity = 2 * words**2 if words > 4 else 16
    head_bytes = min(exponent_bytes, 32)
    head = data[MODEXP_HEADER_BYTES + base_bytes :][:head_bytes].ljust(
        head_bytes, b"\0"
    )
    leading_bits = int.from_bytes(head, "big").bit_length()
    iterations = 16 * (exponent_bytes - head_bytes) + max(leading_bits - 1, 0)
    return max(MIN_GAS_MODEXP, complexity * max(iterations, 1))


def p256verify(frame: Any) -> Any:
    """Run the P256VERIFY precompile, which checks a secp256r1 signature. It outputs the
    32-byte value 1 for a valid signature, and nothing otherwise.
    """
    frame.consume_gas(GAS_P256VERIFY, "P256VERIFY")
    frame.output = (
        P256VERIFY_SUCCESS_OUTPUT
        if _is_valid_p256_signature(frame.msg.data_as_bytes)
        else b""
    )
    return frame


def _is_valid_p256_signature(data: bytes) -> bool:
    if len(data) != P256VERIFY_INPUT_BYTES:
        return False
    digest, *signature_parts = (
        data[i : i + 32] for i in range(0, P256VERIFY_INPUT_BYTES, 32)
    )
    r, s, x, y = (int.from_bytes(word, "big") for word in signature_parts)
    try:
        key = EllipticCurvePublicNumbers(x, y, SECP256R1()).public_key()
        key.verify(encode_dss_signature(r, s), digest, ECDSA(Prehashed(SHA256())))
    except ValueError, InvalidSignature:
        return False
    return True


OpcodeHandler = Callable[[Any], None]
OPCODES_BY_FORK = {
    Hardfork.LONDON: LONDON_OPCODES,
    Hardfork.PARIS: PARIS_OPCODES,
    Hardfork.SHANGHAI: SHANGHAI_OPCODES,
    Hardfork.CANCUN: CANCUN_OPCODES,
    Hardfork.PRAGUE: PRAGUE_OPCODES,
    # Osaka has Prague's opcodes plus CLZ, which `opcode_table` adds.
    Hardfork.OSAKA: PRAGUE_OPCODES,
}
BALANCE = 0x31
GASPRICE = 0x3A
TIMESTAMP = 0x42
BASEFEE = 0x48
OBSERVED_BY_OPCODE = {
    GASPRICE: Observed.FEES,
    BASEFEE: Observed.FEES,
    TIMESTAMP: Observed.TIME,
}
POP = 0x50
JUMP = 0x56
JUMPI = 0x57
JUMPDEST = 0x5B
PUSH0 = 0x5F
DUP1 = 0x80
SWAP1 = 0x90
CREATE = 0xF0
CREATE2 = 0xF5
CALLCODE = 0xF2
DELEGATECALL = 0xF4
SELFDESTRUCT = 0xFF
GAS_BASE = 2
GAS_VERY_LOW = 3
GAS_MID = 8
GAS_HIGH = 10
GAS_JUMPDEST = 1


def _wrap_with_gas_charge(logic: OpcodeHandler, gas: int) -> OpcodeHandler:
    """Wrap an opcode's logic so that it first charges a constant amount of gas."""

    def run(frame: Any) -> None:
        meter = frame._gas_meter
        gas_left = meter.gas_remaining - gas
        if gas_left < 0:
            raise OutOfGas("out of gas")
        meter.gas_remaining = gas_left
        logic(frame)

    return run


def _push(size: int) -> OpcodeHandler:
    gas = GAS_VERY_LOW if size else GAS_BASE

    def push(frame: Any) -> None:
        meter = frame._gas_meter
        gas_left = meter.gas_remaining - gas
        if gas_left < 0:
            raise OutOfGas("PUSH")
        meter.gas_remaining = gas_left
        values = frame._stack.values
        if len(values) >= STACK_LIMIT:
            raise FullStack("PUSH")
        code = frame.code
        pc = code.program_counter
        code.program_counter = end = pc + size
        values.append(int.from_bytes(code.padded_code[pc:end], "big"))

    return push


def _dup(position: int) -> OpcodeHandler:
    def dup(frame: Any) -> None:
        values = frame._stack.values
        if len(values) < position:
            raise InsufficientStack("DUP")
        if len(values) >= STACK_LIMIT:
            raise FullStack("DUP")
        values.append(values[-position])

    return _wrap_with_gas_charge(dup, GAS_VERY_LOW)


def _swap(position: int) -> OpcodeHandler:
    other = -position - 1

    def swap(frame: Any) -> None:
        values = frame._stack.values
        if len(values) <= position:
            raise InsufficientStack("SWAP")
        values[-1], values[other] = values[other], values[-1]

    return _wrap_with_gas_charge(swap, GAS_VERY_LOW)


def _pop(frame: Any) -> None:
    values = frame._stack.values
    if not values:
        raise InsufficientStack("POP")
    values.pop()


def _jump(frame: Any) -> None:
    values = frame._stack.values
    if not values:
        raise InsufficientStack("JUMP")
    _jump_to(frame.code, values.pop())


def _jumpi(frame: Any) -> None:
    values = frame._stack.values
    if len(values) < 2:
        raise InsufficientStack("JUMPI")
    target = values.pop()
    if values.pop():
        _jump_to(frame.code, target)


def _jump_to(code: Any, target: int) -> None:
    if target not in code.jump_targets:
        raise InvalidJumpDestination("no JUMPDEST")
    code.program_counter = target


def _jumpdest(frame: Any) -> None:
    """Execute JUMPDEST, which has no effect."""


def _wrap_with_code_source(call: OpcodeHandler) -> OpcodeHandler:
    """Record the address that CALLCODE or DELEGATECALL names, because py-evm passes on
    only the target of that address's delegation.
    """

    def run(frame: Any) -> None:
        stack = frame._stack.values
        if len(stack) >= 2:
            frame.code_source = stack[-2].to_bytes(32, "big")[-20:]
        call(frame)
        frame.code_source = None

    return run


def _wrap_with_note(opcode: OpcodeHandler, bit: Observed) -> OpcodeHandler:
    def run(frame: Any) -> None:
        frame.state.observed |= bit
        opcode(frame)

    return run


def _wrap_with_sender_check(balance: OpcodeHandler) -> OpcodeHandler:
    """Make BALANCE note that it reads the balance of the transaction's sender."""

    def run(frame: Any) -> None:
        stack = frame._stack.values
        if stack and stack[-1].to_bytes(32)[-20:] == frame.transaction_context.origin:
            frame.state.observed |= Observed.SENDER_BALANCE
        balance(frame)

    return run


class BalanceOverflow(VMError):
    """An account cannot hold the ether that is sent to it."""


def _wrap_with_overflow_check(selfdestruct: OpcodeHandler) -> OpcodeHandler:
    """Make SELFDESTRUCT fail if the beneficiary cannot hold the contract's balance."""

    def run(frame: Any) -> None:
        state = frame.state
        contract = frame.msg.storage_address
        stack = frame._stack.values
        beneficiary = stack[-1].to_bytes(32, "big")[-20:] if stack else contract
        overflows = (
            state.uses_current_rules
            and beneficiary != contract
            and not state.can_receive(beneficiary, state.get_balance(contract))
        )
        try:
            selfdestruct(frame)
        except Halt:
            # Other errors, such as a lack of gas, take precedence.
            if overflows:
                raise BalanceOverflow("the beneficiary's balance overflows") from None
            raise

    return run


def _check_initcode_size(data: CreateOpcodeStackData, max_bytes: int) -> None:
    if data.memory_length > max_bytes:
        raise OutOfGas("initcode is too large")


class Create(CreateEIP3860):
    """The CREATE opcode. It checks the initcode size limit before the balance, unlike
    py-evm's.
    """

    mnemonic = mnemonics.CREATE
    gas_cost = constants.GAS_CREATE

    def __init__(
        self, max_initcode_bytes: int = PRAGUE_RULES.max_initcode_bytes
    ) -> None:
        super().__init__()
        self.max_initcode_bytes = max_initcode_bytes

    def get_gas_cost(self, data: CreateOpcodeStackData) -> int:
        _check_initcode_size(data, self.max_initcode_bytes)
        return int(super().get_gas_cost(data))


class Create2(Create2EIP3860):
    """The CREATE2 opcode. It checks the initcode size limit before the balance, unlike
    py-evm's.
    """

    mnemonic = mnemonics.CREATE2
    gas_cost = constants.GAS_CREATE

    def __init__(
        self, max_initcode_bytes: int = PRAGUE_RULES.max_initcode_bytes
    ) -> None:
        super().__init__()
        self.max_initcode_bytes = max_initcode_bytes

    def get_gas_cost(self, data: CreateOpcodeStackData) -> int:
        _check_initcode_size(data, self.max_initcode_bytes)
        return int(super().get_gas_cost(data))


@lru_cache(maxsize=16)
def opcode_table(rules: EvmRules) -> list[OpcodeHandler]:
    """Return the table of opcode implementations, indexed by byte value."""
    table: list[OpcodeHandler] = [InvalidOpcode(value) for value in range(256)]
    for value, entry in OPCODES_BY_FORK[rules.fork].items():
        opcode = getattr(entry, "__wrapped__", entry)
        if isinstance(opcode, _FastOpcode):
            opcode = _wrap_with_gas_charge(opcode.logic_fn, opcode.gas_cost)
        elif isinstance(opcode, OpcodeAPI):
            # Store the bound method, because calling the object itself would go through
            # an extra C function.
            opcode = opcode.__call__
        table[value] = opcode
    has_push0 = rules.fork >= Hardfork.SHANGHAI
    for size in range(0 if has_push0 else 1, 33):
        table[PUSH0 + size] = _push(size)
    for position in range(1, 17):
        table[DUP1 + position - 1] = _dup(position)
        table[SWAP1 + position - 1] = _swap(position)
    table[POP] = _wrap_with_gas_charge(_pop, GAS_BASE)
    table[JUMP] = _wrap_with_gas_charge(_jump, GAS_MID)
    table[JUMPI] = _wrap_with_gas_charge(_jumpi, GAS_HIGH)
    table[JUMPDEST] = _wrap_with_gas_charge(_jumpdest, GAS_JUMPDEST)
    for value in (CALLCODE, DELEGATECALL):
        table[value] = _wrap_with_code_source(table[value])
    table[BALANCE] = _wrap_with_sender_check(table[BALANCE])
    for value, bit in OBSERVED_BY_OPCODE.items():
        table[value] = _wrap_with_note(table[value], bit)
    table[SELFDESTRUCT] = _wrap_with_overflow_check(table[SELFDESTRUCT])
    if rules.fork >= Hardfork.OSAKA:
        table[CLZ] = _wrap_with_gas_charge(clz, GAS_CLZ)
    if rules.fork >= Hardfork.SHANGHAI:
        table[CREATE] = Create(rules.max_initcode_bytes).__call__
        table[CREATE2] = Create2(rules.max_initcode_bytes).__call__
    return table


class _PrecompileCost(NamedTuple):
    bytes_per_input_item: int
    gas_per_input_item: int
    seconds_per_input_item: float


Precompiles = Mapping[bytes, Callable[[Any], Any]]
MODEXP_ADDRESS = 0x05
MIN_GAS_MODEXP_EIP_2565 = 200
# Worst-case running time of the MODEXP precompile, in seconds per unit of gas. The
# worst case is Python's `pow` on 64-bit operands.
MODEXP_SECONDS_PER_GAS = 5e-7
BLAKE2_ADDRESS = 0x09
BLAKE2_INPUT_BYTES = 213
# py-evm computes BLAKE2F in pure Python on platforms without the package blake2b-py.
BLAKE2_SECONDS_PER_ROUND = 5e-8 if find_spec("blake2b") else 8e-6
SLOW_PRECOMPILE_COSTS = {
    0x08: _PrecompileCost(192, 34_000, 0.05),  # pairing on alt_bn128
    0x0C: _PrecompileCost(
        160, 6_200, 0.001
    ),  # multi-scalar multiplication on BLS12-381
    0x0E: _PrecompileCost(288, 11_700, 0.002),
    0x0F: _PrecompileCost(384, 32_600, 0.004),  # pairing on BLS12-381
}


def _blake2(frame: Any) -> None:
    """Run BLAKE2F. Like geth, this reports missing gas before an invalid final flag."""
    data = frame.msg.data
    if len(data) == BLAKE2_INPUT_BYTES and int.from_bytes(data[:4]) > frame.msg.gas:
        raise OutOfGas("BLAKE2F")
    blake2b_fcompress(frame)


REPLACEMENT_PRECOMPILES = {
    0x06: bn254.ecadd,
    0x07: bn254.ecmul,
    0x08: bn254.check_pairing,
    BLAKE2_ADDRESS: _blake2,
    0x0A: bls12_381.evaluate_point,
    0x0B: bls12_381.G1.add,
    0x0C: bls12_381.G1.multi_scalar_multiply,
    0x0D: bls12_381.G2.add,
    0x0E: bls12_381.G2.multi_scalar_multiply,
    0x0F: bls12_381.check_pairing,
    0x10: bls12_381.G1.map_to_curve,
    0x11: bls12_381.G2.map_to_curve,
}


def patch_precompiles(precompiles: Precompiles) -> Precompiles:
    """Return py-evm's precompiles with a corrected MODEXP, a faster ECRECOVER and the
    replacements in REPLACEMENT_PRECOMPILES.
    """
    eth_keys_backend.install_as_default_backend()
    precompiles = {
        address: REPLACEMENT_PRECOMPILES.get(int.from_bytes(address), run)
        for address, run in precompiles.items()
    }
    modexp_address = MODEXP_ADDRESS.to_bytes(20, "big")
    modexp = precompiles[modexp_address]

    def patched_modexp(frame: Any) -> Any:
        base_bytes, _, modulus_bytes = extract_lengths(frame.msg.data_as_bytes)
        if modexp is not osaka.modexp and max(base_bytes, modulus_bytes) >> 64:
            # No gas is enough for this call. Fail with the native executor's reason.
            raise (
                VMError()
                if frame.msg.gas >= MIN_GAS_MODEXP_EIP_2565
                else OutOfGas("MODEXP")
            )
        modexp(frame)
        power = _modexp_result_if_base_is_empty(frame.msg.data_as_bytes)
        if power is not None:
            frame.output = power
        return frame

    return {**precompiles, modexp_address: patched_modexp}


@cache
def precompiles_for_fork(fork: Hardfork) -> Precompiles:
    """Return a hard fork's precompiles by address."""
    prague: Precompiles = PragueComputation.get_precompiles()
    if fork >= Hardfork.OSAKA:
        modexp_address, p256verify = (
            n.to_bytes(20, "big") for n in (MODEXP_ADDRESS, osaka.P256VERIFY_ADDRESS)
        )
        return patch_precompiles(
            {**prague, modexp_address: osaka.modexp, p256verify: osaka.p256verify}
        )
    if fork == Hardfork.PRAGUE:
        return patch_precompiles(prague)
    if fork == Hardfork.CANCUN:
        return patch_precompiles(CancunComputation.get_precompiles())
    # Before Cancun, all supported hard forks have the same precompiles.
    return patch_precompiles(ShanghaiComputation.get_precompiles())


def _modexp_result_if_base_is_empty(data: bytes) -> bytes | None:
    """Return MODEXP's result for an empty base, or None if the base is not empty.

    The caller must charge the gas first. The gas cost is what keeps the operands from
    being arbitrarily long.
    """
    base_bytes, exponent_bytes, modulus_bytes = extract_lengths(data)
    if base_bytes or not modulus_bytes:
        return None
    operands = data[MODEXP_HEADER_BYTES:].ljust(exponent_bytes + modulus_bytes, b"\0")
    modulus = int.from_bytes(operands[exponent_bytes:][:modulus_bytes], "big")
    is_result_one = modulus > 1 and not any(operands[:exponent_bytes])
    return int(is_result_one).to_bytes(modulus_bytes, "big")


def estimate_precompile_duration_s(address: bytes, data: bytes, gas: int) -> float:
    """Estimate an upper bound on a precompile's running time in seconds. A call with
    too little gas or with input of an invalid length fails at once.
    """
    number = int.from_bytes(address, "big")
    if number == MODEXP_ADDRESS:
        fee = int(_compute_modexp_gas_fee_eip_2565(data))
        return fee * MODEXP_SECONDS_PER_GAS if fee <= gas else 0.0
    if number == BLAKE2_ADDRESS:
        rounds = int.from_bytes(data[:4], "big")
        is_run = rounds <= gas and len(data) == BLAKE2_INPUT_BYTES and data[-1] <= 1
        return rounds * BLAKE2_SECONDS_PER_ROUND if is_run else 0.0
    cost = SLOW_PRECOMPILE_COSTS.get(number)
    if cost is None:
        return 0.0
    units, remainder = divmod(len(data), cost.bytes_per_input_item)
    is_run = not remainder and units * cost.gas_per_input_item <= gas
    return units * cost.seconds_per_input_item if is_run else 0.0
