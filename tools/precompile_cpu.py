"""Measures the CPU time of every precompile against its gas, on one executor.

    python -m tools.precompile_cpu [--fork osaka] [--executor native] [NAME ...]

Each precompile gets the inputs that cost the most time per gas. A contract calls it in
a loop, so the figures include the calls, as they would in a transaction. The first row
is a loop of ordinary opcodes, for comparison. The last column is the CPU time of a
block of 30 million gas that holds nothing else.
"""

import argparse
import hashlib
import time
from collections.abc import Iterator
from typing import NamedTuple

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.utils import decode_dss_signature
from cryptography.hazmat.primitives.hashes import SHA256
from py_arkworks_bls12381 import G1Point, G2Point
from py_ecc.optimized_bn128 import optimized_curve

from chandlery.node.chain.genesis import ConsensusConfig, make_genesis
from chandlery.node.chain.hardforks import ForkActivation, Hardfork
from chandlery.node.execution.executor import AccountOverride, BlockEnv, Call, StateView
from chandlery.node.execution.reference import bls12_381
from chandlery.node.execution.select import choose_executor, open_dev_executor
from chandlery.node.primitives.types import Address

BLOCK_GAS_LIMIT = 30_000_000
MIN_MEASURED_CPU_S = 0.1
"""A loop is lengthened until it takes this long, or until it uses half a block."""
SENDER_ADDRESS = Address(b"\xaa" * 20)
LOOP_CONTRACT_ADDRESS = Address(b"\xbb" * 20)
NO_PRECOMPILE_SENTINEL = 0


class PrecompileCase(NamedTuple):
    """A precompile's address with a valid input."""

    name: str
    address: int
    input_data: bytes
    activation_fork: Hardfork = Hardfork.LONDON


def encode_evm_words(*numbers: int) -> bytes:
    """Encode each number as 32 bytes."""
    return b"".join(number.to_bytes(32) for number in numbers)


def _modexp_case(size: int, exponent: bytes) -> PrecompileCase:
    operands = b"\xfd" * size + exponent + b"\xfe" * (size - 1) + b"\xff"
    name = f"modexp, {size} bytes, {int.from_bytes(exponent).bit_length()}-bit exponent"
    return PrecompileCase(
        name, 5, encode_evm_words(size, len(exponent), size) + operands
    )


def _bn254_cases() -> Iterator[PrecompileCase]:
    x, y = optimized_curve.normalize(
        optimized_curve.multiply(optimized_curve.G1, 3**99)
    )
    point = encode_evm_words(x.n, y.n)
    g2_coeffs = (coord.coeffs[::-1] for coord in optimized_curve.G2[:2])
    pair = point + encode_evm_words(*(int(c) for coeffs in g2_coeffs for c in coeffs))
    yield PrecompileCase("bn254 add", 6, point + encode_evm_words(1, 2))
    yield PrecompileCase("bn254 multiply", 7, point + encode_evm_words(2**253 - 1))
    for count in (1, 10):
        yield PrecompileCase(f"bn254 pairing of {count}", 8, pair * count)


def encode_bls12_point(point: G1Point | G2Point) -> bytes:
    """Encode a point of BLS12-381 as EIP-2537 requires."""
    raw = point.to_xy_bytes_be()
    return b"".join(bytes(16) + raw[i : i + 48] for i in range(0, len(raw), 48))


def _bls12_cases() -> Iterator[PrecompileCase]:
    g1 = encode_bls12_point(G1Point())
    g2 = encode_bls12_point(G2Point())
    prague = Hardfork.PRAGUE
    scalar = encode_evm_words(bls12_381.SUBGROUP_ORDER * 2 // 3)
    for name, point, add_address, map_address in (
        ("G1", g1, 11, 16),
        ("G2", g2, 13, 17),
    ):
        yield PrecompileCase(f"bls12 {name} add", add_address, point * 2, prague)
        yield PrecompileCase(
            f"bls12 {name} map", map_address, point[: len(point) // 2], prague
        )
        for count in (1, 128):
            data = (point + scalar) * count
            yield PrecompileCase(
                f"bls12 {name} multiply {count}", add_address + 1, data, prague
            )
    for count in (1, 10):
        yield PrecompileCase(f"bls12 pairing of {count}", 15, (g1 + g2) * count, prague)


def _kzg_case() -> PrecompileCase:
    """Return the proof that the polynomial p(x) = x has the value z at z. Its
    commitment is the point KZG_SETUP_G1_MONOMIAL[1] of the trusted setup.
    """
    commitment = bytes.fromhex(
        "ad3eb50121139aa34db1d545093ac9374ab7bca2c0f3bf28"
        "e27c8dcd8fc7cb42d25926fc0c97b336e9f0fb35e5a04c81"
    )
    z = bls12_381.SUBGROUP_ORDER * 2 // 3
    versioned_hash = b"\x01" + hashlib.sha256(commitment).digest()[1:]
    data = (
        versioned_hash
        + encode_evm_words(z, z)
        + commitment
        + G1Point().to_compressed_bytes()
    )
    return PrecompileCase("kzg point evaluation", 10, data, Hardfork.CANCUN)


def _p256_case() -> PrecompileCase:
    key = ec.derive_private_key(3**99, ec.SECP256R1())
    r, s = decode_dss_signature(key.sign(b"", ec.ECDSA(SHA256())))
    public = key.public_key().public_numbers()
    data = hashlib.sha256(b"").digest() + encode_evm_words(r, s, public.x, public.y)
    return PrecompileCase("p256 verify", 0x100, data, Hardfork.OSAKA)


def costliest_precompile_cases() -> Iterator[PrecompileCase]:
    """Yield the most expensive inputs of every precompile."""
    yield PrecompileCase(
        "ecrecover", 1, encode_evm_words(2**255 // 3, 27, 1, 2**255 // 5)
    )
    for name, address in (("sha256", 2), ("ripemd160", 3), ("identity", 4)):
        for size in (0, 16_384):
            yield PrecompileCase(f"{name}, {size} bytes", address, b"\xff" * size)
    for size, exponent_bytes in ((8, 75), (8, 1_024), (32, 32), (256, 32), (1_024, 1)):
        yield _modexp_case(size, b"\xff" * exponent_bytes)
    yield _modexp_case(1_024, b"\x03")
    yield from _bn254_cases()
    for rounds in (0, 12, 100_000):
        yield PrecompileCase(
            f"blake2f, {rounds} rounds", 9, rounds.to_bytes(4) + b"\1" * 209
        )
    yield _kzg_case()
    yield from _bls12_cases()
    yield _p256_case()


def precompile_loop_bytecode(address: int, count: int) -> bytes:
    """Return code that passes its call data to a precompile `count` times, and fails if
    a call fails. With NO_PRECOMPILE_SENTINEL, the loop makes no calls.
    """
    # CALLDATACOPY(0, 0, CALLDATASIZE), PUSH4 count, JUMPDEST
    head = bytes.fromhex(f"3660006000 37 63{count:08x} 5b")
    # STATICCALL(GAS, address, 0, CALLDATASIZE, 0, 0), ISZERO, then JUMPI to the invalid
    # destination 0.
    call = bytes.fromhex(f"6000600036600061{address:04x}5afa 15 600057")
    # Subtract 1 from the count, and JUMPI to the JUMPDEST.
    tail = bytes.fromhex(f"60019003 80 60{len(head) - 1:02x}57")
    return head + (b"" if address == NO_PRECOMPILE_SENTINEL else call) + tail


def measure_gas_and_cpu_s(
    view: StateView, env: BlockEnv, case: PrecompileCase
) -> tuple[float, float]:
    """Return the gas and the CPU seconds of one turn of the loop."""

    def run(count: int) -> tuple[int, float]:
        scratch = view.scratch(env)
        scratch.edit(
            {
                LOOP_CONTRACT_ADDRESS: AccountOverride(
                    code=precompile_loop_bytecode(case.address, count)
                )
            }
        )
        call = Call(
            SENDER_ADDRESS,
            LOOP_CONTRACT_ADDRESS,
            case.input_data,
            gas=2 * BLOCK_GAS_LIMIT,
            timeout_ms=600_000,
        )
        start = time.process_time()
        result = scratch.run(call)
        seconds = time.process_time() - start
        if result.error:
            raise SystemExit(f"{case.name} failed: {result.error}")
        return result.gas_used_before_refunds, seconds

    gas = run(2)[0] - run(1)[0]
    count = 1
    while (
        seconds := run(count)[1]
    ) < MIN_MEASURED_CPU_S and gas * count < BLOCK_GAS_LIMIT // 2:
        count *= 2
    return gas, seconds / count


def print_executor_table(executor_name: str, fork: Hardfork, names: list[str]) -> None:
    """Print the table of one executor."""
    consensus = ConsensusConfig(fork_schedule=(ForkActivation(0, fork.lowercase_name),))
    genesis = make_genesis(1, [SENDER_ADDRESS], {}, consensus, 0)
    executor = open_dev_executor(choose_executor(executor_name), genesis)
    view = executor.view(genesis.header.digest)
    env = BlockEnv.from_header(genesis.header)
    title = f"{executor_name}, {fork.lowercase_name}"
    print(f"{title:<42}{'gas':>10}  ms per call  ns per gas  s per block")
    for case in (
        PrecompileCase("ordinary opcodes", NO_PRECOMPILE_SENTINEL, b""),
        *costliest_precompile_cases(),
    ):
        if case.activation_fork <= fork and (
            not names or any(n in case.name for n in names)
        ):
            gas, seconds = measure_gas_and_cpu_s(view, env, case)
            print(
                f"{case.name:<42}{gas:>10,}{seconds * 1e3:>13.3f}"
                f"{seconds / gas * 1e9:>12.0f}{seconds / gas * BLOCK_GAS_LIMIT:>13.2f}",
                flush=True,
            )
    executor.close()


def main() -> None:
    """Measure the precompiles that the command line names."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("names", nargs="*", help="measure only rows with these words")
    parser.add_argument(
        "--fork", choices=[f.lowercase_name for f in Hardfork], default="prague"
    )
    parser.add_argument("--executor", choices=("pyevm", "native"), default="pyevm")
    options = parser.parse_args()
    print_executor_table(
        options.executor, Hardfork[options.fork.upper()], options.names
    )


if __name__ == "__main__":
    main()
