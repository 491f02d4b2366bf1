"""Tests that the precompiles of py-evm agree with those of the native executor."""

import hashlib
from random import Random

import pytest
from py_arkworks_bls12381 import G1Point, G2Point, Scalar
from py_ecc import optimized_bn128 as bn128
from py_ecc.bls.hash_to_curve import map_to_curve_G1, map_to_curve_G2
from py_ecc.optimized_bls12_381 import FQ, FQ2, normalize

from chandlery.node.chain.hardforks import Hardfork
from chandlery.node.execution.executor import Call
from chandlery.node.execution.reference import bls12_381, bn254
from chandlery.node.primitives.types import Address
from tests.node.execution.faulty_programs import SENDER
from tests.node.execution.precompile_cases import (
    costliest_precompile_cases,
    encode_bls12_point,
    encode_evm_words,
)
from tests.node.execution.test_trace_differential import executors_at

CASES = {case.name: case for case in costliest_precompile_cases()}
TRUE, FALSE = encode_evm_words(1), encode_evm_words(0)
KZG = CASES["kzg point evaluation"].input_data


@pytest.fixture(scope="module")
def run():
    """Return a function that gives a precompile's output, or None if it fails, after
    asserting that both executors agree.
    """
    with executors_at(Hardfork.OSAKA) as both:

        def run(address: int, data: bytes, gas: int = 10_000_000) -> bytes | None:
            to = Address(address.to_bytes(20))
            call = Call(SENDER, to, data, gas=gas, timeout_ms=600_000)
            first, second = (view.call(call, both.env, {}) for view in both.views)
            assert first == second, (address, data.hex())
            return None if first.error else first.output

        yield run


def damaged(random: Random, data: bytes) -> bytes:
    """Change the length, a bit or an aligned part of the data."""
    at, size = random.randrange(len(data)), random.choice((16, 32, 48, 64, 128, 256))
    start = at - at % size
    part = bytes((random.choice((0, 0, 255)),)) * len(data[start : start + size])
    return random.choice(
        (
            data[:at],
            data + b"\0",
            data[:at] + bytes((data[at] ^ 1 << random.randrange(8),)) + data[at + 1 :],
            data[:start] + part + data[start + size :],
        )
    )


def compare_damaged(run, rounds: int) -> None:
    random = Random(rounds)
    for case in CASES.values():
        assert run(case.address, case.input_data) is not None
        if case.address > 5 and len(case.input_data) < 1_000:
            for _ in range(rounds):
                gas = random.choice((300_000, 300_000, 300_000, 45_000))
                run(case.address, damaged(random, case.input_data), gas)


def test_executors_agree_on_valid_and_corrupted_precompile_inputs(run):
    compare_damaged(run, 15)


@pytest.mark.long
def test_executors_agree_on_many_corrupted_precompile_inputs(run):
    compare_damaged(run, 1_000)


def bn254_point(generator, scalar: int) -> bytes:
    x, y = bn128.normalize(bn128.multiply(generator, scalar % bn254.SUBGROUP_ORDER))
    if generator is bn128.G1:
        return encode_evm_words(x.n, y.n)
    return encode_evm_words(*map(int, (*x.coeffs[::-1], *y.coeffs[::-1])))


def test_bn254_add_and_mul_are_correct_for_infinity_and_boundary_scalars(run):
    point, opposite = bn254_point(bn128.G1, 7), bn254_point(bn128.G1, -7)
    assert run(6, point + opposite) == bytes(64)
    assert run(6, point * 2) == bn254_point(bn128.G1, 14)
    assert run(6, point) == run(6, bytes(64) + point) == point
    assert run(6, encode_evm_words(1 + bn254.FIELD_MODULUS, 2)) is None
    order = bn254.SUBGROUP_ORDER
    for scalar in (1, 2, 3, order - 2, order - 1, order + 1, order + 2, 2**256 - 1):
        assert run(7, point + encode_evm_words(scalar)) == bn254_point(
            bn128.G1, 7 * scalar
        )
    assert run(7, point) == run(7, point + encode_evm_words(order)) == bytes(64)


@pytest.mark.parametrize("seed", range(3))
def test_bn254_pairing_is_bilinear(run, seed):
    random = Random(seed)
    a, b, c = (random.randrange(1, bn254.SUBGROUP_ORDER) for _ in range(3))
    first = bn254_point(bn128.G1, a * c) + bn254_point(bn128.G2, b)
    second = bn254_point(bn128.G1, -a * b) + bn254_point(bn128.G2, c)
    assert run(8, first + second) == TRUE
    assert run(8, first + bytes(64) + first[64:] + second) == TRUE
    assert run(8, first + second + second) == FALSE


def test_bn254_pairing_refuses_a_point_outside_the_subgroup(run):
    # This is a square root in Fp2 for a prime that is 3 modulo 4.
    x = bn128.FQ2((1, 0))
    square = x**3 + bn128.b2
    norm = square ** ((bn254.FIELD_MODULUS - 1) // 2)
    factor = (norm + bn128.FQ2.one()) ** ((bn254.FIELD_MODULUS - 1) // 2)
    y = factor * square ** ((bn254.FIELD_MODULUS + 1) // 4)
    assert y * y == square
    outside = encode_evm_words(0, 1, *map(int, y.coeffs[::-1]))
    assert (
        run(8, encode_evm_words(1, 2) + outside) is run(8, bytes(64) + outside) is None
    )


def test_bls12_point_outside_the_subgroup_is_accepted_only_for_addition(run):
    x, y = normalize(map_to_curve_G1(FQ(5)))
    first = x.n.to_bytes(64) + y.n.to_bytes(64)
    x, y = normalize(map_to_curve_G2(FQ2((5, 6))))
    second = b"".join(int(part).to_bytes(64) for part in (*x.coeffs, *y.coeffs))
    of_order_three = bytes(64) + (2).to_bytes(64)
    for address, point in ((11, first), (11, of_order_three), (13, second)):
        assert run(address, point * 2) is not None
        assert run(address, point + bytes(len(point))) == point
        assert run(address + 1, point + encode_evm_words(0)) is None
    assert run(15, first + bytes(256)) is run(15, bytes(128) + second) is None


def test_bls12_precompiles_are_correct_for_infinity_and_boundary_values(run):
    first, second, six = G1Point(), G2Point(), Scalar(6)
    for address, point in ((11, first), (13, second)):
        zero = bytes(len(encode_bls12_point(point)))
        assert (
            run(address, encode_bls12_point(point) + encode_bls12_point(-point)) == zero
        )
        terms = (
            encode_bls12_point(point)
            + encode_evm_words(bls12_381.SUBGROUP_ORDER + 6)
            + zero
            + encode_evm_words(2**256 - 1)
        )
        assert run(address + 1, terms) == encode_bls12_point(point * six)
        assert (
            run(address + 1, (encode_bls12_point(point) + encode_evm_words(0)) * 129)
            == zero
        )
    pairs = (
        encode_bls12_point(first * six)
        + encode_bls12_point(second)
        + encode_bls12_point(-first)
        + encode_bls12_point(second * six)
    )
    assert run(15, pairs) == run(15, pairs + bytes(384)) == TRUE
    assert run(15, pairs[:384]) == FALSE
    for value in (0, 1, bls12_381.FIELD_MODULUS - 1, bls12_381.FIELD_MODULUS):
        element = value.to_bytes(64)
        outputs = run(16, element), run(17, element * 2), run(17, bytes(64) + element)
        assert (None in outputs) == (value == bls12_381.FIELD_MODULUS)


def test_bls12_map_to_g1_precompile_succeeds_on_edge_case_inputs(run):
    prime = bls12_381.FIELD_MODULUS
    # The simplified SWU map would divide by zero at the square roots of -1 / 11.
    root = pow(-pow(11, -1, prime), (prime + 1) // 4, prime)
    assert (11 * root * root + 1) % prime == 0
    assert run(16, root.to_bytes(64)) is not None
    in_isogeny_kernel = bytes.fromhex(
        "0ec1d2551f80abe70136a7f42e52133ebddf9b619a88147a"
        "e422a98e57581f2b0961dc019c74599f12a1b5513649a2e8"
    )
    assert run(16, bytes(16) + in_isogeny_kernel) == bytes(128)


def evaluation(commitment: bytes, z: int, y: int, proof: bytes) -> bytes:
    versioned_hash = b"\x01" + hashlib.sha256(commitment).digest()[1:]
    return versioned_hash + encode_evm_words(z, y) + commitment + proof


def test_point_evaluation_accepts_only_canonical_valid_proofs(run):
    identity, proof, order = KZG[96:144], KZG[144:], bls12_381.SUBGROUP_ORDER
    infinity = b"\xc0" + bytes(47)
    assert run(10, evaluation(identity, 5, 5, proof)) == encode_evm_words(4_096, order)
    assert run(10, evaluation(infinity, 5, 0, infinity)) == encode_evm_words(
        4_096, order
    )
    assert run(10, evaluation(identity, 5, 6, proof)) is None
    assert run(10, evaluation(identity, 5 + order, 5, proof)) is None
    assert run(10, evaluation(identity, 5, 5 + order, proof)) is None
    for flags in range(0, 256, 32):
        for last in (0, 1):
            point = bytes((flags,)) + bytes(46) + bytes((last,))
            for pair in ((point, infinity), (infinity, point)):
                output = run(10, evaluation(pair[0], 0, 0, pair[1]))
                assert (output is not None) == (point == infinity)
