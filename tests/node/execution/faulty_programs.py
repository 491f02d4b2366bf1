"""Seeded contracts that call each other and fail in as many ways as possible."""

from random import Random
from typing import NamedTuple

from chandlery.node.chain.hardforks import Hardfork
from chandlery.node.execution.executor import AccountOverride, Call, TracerConfig
from chandlery.node.execution.faults import INSTRUCTIONS
from chandlery.node.execution.validation import DELEGATION_PREFIX
from chandlery.node.primitives.types import Address
from tests.node.execution.assembler import code
from tests.node.execution.programs import CALLS, CONTRACTS, INITCODES, UNUSED

SENDER, DELEGATOR = Address(b"\xaa" * 20), Address(b"\xdd" * 20)
PRECOMPILES = tuple(Address(n.to_bytes(20)) for n in (*range(1, 18), 0x100))
TRACERS = (
    TracerConfig("", {"enableMemory": True, "enableReturnData": True}),
    TracerConfig("callTracer", {"withLog": True}),
    TracerConfig("callTracer", {"withLog": True, "onlyTopCall": True}),
    TracerConfig("4byteTracer"),
    TracerConfig("noopTracer"),
)
HUGE = (2**20, 2**32, 2**37, 2**40, 2**64 - 32, 2**64 - 1, 2**64, 2**256 - 1)
GAS = (0, 1, 2, 3, 5, 9, 20, 50, 99, 120, 400, 2_200, 2_400, 3_000, 4_000, 5_100)
GAS += (7_000, 9_000, 12_000, 21_000, 30_000, 33_000, 40_000, 70_000, 100_000, 300_000)
# BLOCKHASH depends on the chain, and a PUSH would swallow the code after it.
PLAIN = [
    opcode
    for opcode, known in INSTRUCTIONS.items()
    if known.name != "BLOCKHASH" and not 0x60 <= opcode < 0x80
]
COSTLY = [0x20, 0x31, 0x37, 0x3B, 0x3C, 0x3E, 0x54, 0x55, 0x55, 0x5D, 0x5E, 0xA0, 0xA2]
CONSTRUCTORS = (
    *INITCODES,
    code(1, 0, "RETURN"),
    code(500, 0, "RETURN"),
    code(0, 0, "LOG0", 32, 0, "REVERT"),
)


class Scenario(NamedTuple):
    """A call and the accounts that it runs on."""

    call: Call
    accounts: dict[Address, AccountOverride]


def scenario(seed: int, fork: Hardfork = Hardfork.OSAKA) -> Scenario:
    """Return the scenario of a seed."""
    random = Random(seed)
    accounts = {
        at: AccountOverride(
            balance=random.choice((0, 5)),
            nonce=random.choice((1, 1, 1, 1, 2**64 - 2, 2**64 - 1)),
            code=_program(random, CONTRACTS[position + 1 :]),
            state={0: 1, 1: 2},
        )
        for position, at in enumerate(CONTRACTS)
    }
    if fork >= Hardfork.PRAGUE:
        accounts[DELEGATOR] = AccountOverride(code=DELEGATION_PREFIX + CONTRACTS[-1])
    gas = random.choice((80_000, 300_000, 1_000_000, 6_000_000))
    if random.random() < 0.1:
        data = random.choice((*CONSTRUCTORS, accounts[CONTRACTS[0]].code))
        return Scenario(Call(SENDER, None, data, gas=gas), accounts)
    return Scenario(Call(SENDER, CONTRACTS[0], random.randbytes(8), gas=gas), accounts)


def _program(random: Random, callees: tuple[Address, ...]) -> bytes:
    """Return a contract's code. Only the first contract rarely fails by itself, so that
    it reaches its calls.
    """
    is_first = len(callees) == len(CONTRACTS) - 1
    weights = (1, 12, 1, 1) if is_first else (6, 3, 1, 2)
    kinds = random.choices((_instruction, _call, _creation, _effect), weights, k=6)
    count = 6 if is_first else random.randint(0, 3)
    body = b"".join(kind(random, callees) for kind in kinds[:count])
    endings = (
        code("STOP"),
        code(_number(random), _number(random), random.choice(("RETURN", "REVERT"))),
        code(_account(random), "SELFDESTRUCT"),
        random.choice((b"\xfe", b"\x0c", b"\x61\x01")),
    )
    return body + random.choice(endings)


def _number(random: Random) -> int:
    if random.random() < 0.1:
        return random.choice(HUGE)
    return random.choice((0, 0, 0, 1, 1, 2, 4, 32, 36, 128, 213, 256, 384))


def _account(random: Random) -> Address:
    return random.choice((*CONTRACTS, UNUSED, UNUSED, DELEGATOR, SENDER))


def _instruction(random: Random, _: tuple[Address, ...]) -> bytes:
    """Return one instruction with random operands, of which some may be missing."""
    opcode = random.choice(random.choice((PLAIN, COSTLY)))
    count = INSTRUCTIONS[opcode].pop_count
    if random.random() < 0.1:
        count = random.randint(0, count)
    operands = [_number(random) for _ in range(count)]
    return code(*operands) + bytes((opcode,))


def _effect(random: Random, _: tuple[Address, ...]) -> bytes:
    slot, value = random.randint(0, 2), random.randint(0, 2)
    return random.choice(
        (
            code(value, slot, "SSTORE"),
            code(0, slot, "SSTORE", value, slot, "SSTORE"),
            code(value, 4, 0, "LOG1"),
            code(_account(random), "BALANCE"),
        )
    )


def _call(random: Random, callees: tuple[Address, ...]) -> bytes:
    kind = random.choice((*CALLS, "CALL", "STATICCALL"))
    others = (UNUSED, random.choice(PRECOMPILES), *([DELEGATOR] if callees else []))
    target = random.choice(callees if callees and random.random() < 0.8 else others)
    ranges = [random.choice((0, 4, 36)) for _ in range(4)]
    if random.random() < 0.3:
        ranges[random.randrange(4)] = _number(random)
    value = [random.choice((0, 0, 1, 9))] if kind in ("CALL", "CALLCODE") else []
    return code(*ranges, *value, target, random.choice(GAS), kind)


def _creation(random: Random, _: tuple[Address, ...]) -> bytes:
    """Return one or two equal creations. With CREATE2, the second one collides."""
    constructor = random.choice(CONSTRUCTORS)
    stored = code(constructor[:32].ljust(32, b"\0"), 0, "MSTORE")
    size = random.choice((len(constructor),) * 8 + (49_153, _number(random)))
    salt, kind = random.choice((((), "CREATE"), ((0,), "CREATE2")))
    creation = code(*salt, size, 0, random.choice((0, 0, 1, 9)), kind)
    return stored + creation * random.randint(1, 2)
