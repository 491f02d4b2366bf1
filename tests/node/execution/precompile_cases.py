"""Valid inputs of every precompile, which cost the most time per gas."""

import hashlib
from collections.abc import Iterator
from typing import NamedTuple

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.utils import decode_dss_signature
from cryptography.hazmat.primitives.hashes import SHA256
from py_arkworks_bls12381 import G1Point, G2Point
from py_ecc.optimized_bn128 import optimized_curve

from chandlery.node.execution.reference import bls12_381


class PrecompileCase(NamedTuple):
    """A precompile's address with a valid input."""

    name: str
    address: int
    input_data: bytes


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
    scalar = encode_evm_words(bls12_381.SUBGROUP_ORDER * 2 // 3)
    for name, point, add_address, map_address in (
        ("G1", g1, 11, 16),
        ("G2", g2, 13, 17),
    ):
        yield PrecompileCase(f"bls12 {name} add", add_address, point * 2)
        yield PrecompileCase(f"bls12 {name} map", map_address, point[: len(point) // 2])
        for count in (1, 128):
            data = (point + scalar) * count
            yield PrecompileCase(
                f"bls12 {name} multiply {count}", add_address + 1, data
            )
    for count in (1, 10):
        yield PrecompileCase(f"bls12 pairing of {count}", 15, (g1 + g2) * count)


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
    return PrecompileCase("kzg point evaluation", 10, data)


def _p256_case() -> PrecompileCase:
    key = ec.derive_private_key(3**99, ec.SECP256R1())
    r, s = decode_dss_signature(key.sign(b"", ec.ECDSA(SHA256())))
    public = key.public_key().public_numbers()
    data = hashlib.sha256(b"").digest() + encode_evm_words(r, s, public.x, public.y)
    return PrecompileCase("p256 verify", 0x100, data)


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
