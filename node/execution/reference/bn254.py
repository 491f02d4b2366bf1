"""The precompiles for the curve BN254, also called alt_bn128 (EIP-196, 197 and 1108).

py-evm computes them with py_ecc, whose pairing takes far more time than its gas pays
for. No maintained Python package has a compiled version, so this module computes on
plain integers. All inputs are public, so the code need not run in constant time.

An element of Fp2 = Fp[i] is a pair (real, imaginary). An element of Fp12 is the list of
its 12 coefficients in Fp[w], where w ** 6 = 9 + i. The point at infinity is None.
"""

from collections.abc import Sequence
from functools import cache
from typing import Any

from eth.exceptions import VMError

BN_CURVE_PARAMETER = 4_965_661_367_192_848_881
"""The parameter from which the curve's primes are derived."""
FIELD_MODULUS = (
    36 * BN_CURVE_PARAMETER**4
    + 36 * BN_CURVE_PARAMETER**3
    + 24 * BN_CURVE_PARAMETER**2
    + 6 * BN_CURVE_PARAMETER
    + 1
)
SUBGROUP_ORDER = FIELD_MODULUS - 6 * BN_CURVE_PARAMETER**2
GAS_ADD = 150
GAS_MULTIPLY = 6_000
GAS_PAIRING_BASE = 45_000
GAS_PER_PAIR = 34_000
WORD_BYTES = 32
POINT_PAIR_BYTES = 192

Fp2 = tuple[int, int]
Fp12 = list[int]
G1Point = tuple[int, int]
G2Point = tuple[Fp2, Fp2]
FP2_NON_RESIDUE = (9, 1)
FP12_ONE = [1] + [0] * 11


def ecadd(frame: Any) -> None:
    """Run ECADD. Raises VMError."""
    frame.consume_gas(GAS_ADD, "ECADD")
    x1, y1, x2, y2 = _read_words(frame.msg.data, 4)
    frame.output = _encode_g1_point(_add_g1(_decode_g1(x1, y1), _decode_g1(x2, y2)))


def ecmul(frame: Any) -> None:
    """Run ECMUL. Raises VMError."""
    frame.consume_gas(GAS_MULTIPLY, "ECMUL")
    x, y, scalar = _read_words(frame.msg.data, 3)
    frame.output = _encode_g1_point(
        _multiply_g1(_decode_g1(x, y), scalar % SUBGROUP_ORDER)
    )


def check_pairing(frame: Any) -> None:
    """Run ECPAIRING, which outputs 1 if the product of the pairings is 1, and otherwise
    0. Raises VMError.
    """
    data = frame.msg.data
    frame.consume_gas(
        GAS_PAIRING_BASE + len(data) // POINT_PAIR_BYTES * GAS_PER_PAIR, "ECPAIRING"
    )
    if len(data) % POINT_PAIR_BYTES:
        raise VMError("bad elliptic curve pairing size")
    pairs = []
    for offset in range(0, len(data), POINT_PAIR_BYTES):
        coordinates = _read_words(data[offset : offset + POINT_PAIR_BYTES], 6)
        g1 = _decode_g1(*coordinates[:2])
        g2 = _decode_g2(coordinates[2:])
        if g1 is not None and g2 is not None:
            pairs.append((g1, g2))
    is_identity = not pairs or _is_one_after_final_exponentiation(_miller_loop(pairs))
    frame.output = int(is_identity).to_bytes(WORD_BYTES)


def _read_words(data: bytes, count: int) -> list[int]:
    size = count * WORD_BYTES
    padded = bytes(data[:size]).ljust(size, b"\0")
    starts = range(0, size, WORD_BYTES)
    return [int.from_bytes(padded[i : i + WORD_BYTES]) for i in starts]


def _encode_g1_point(point: G1Point | None) -> bytes:
    x, y = point or (0, 0)
    return x.to_bytes(WORD_BYTES) + y.to_bytes(WORD_BYTES)


# -- G1: the points of y ** 2 = x ** 3 + 3 over Fp


def _decode_g1(x: int, y: int) -> G1Point | None:
    if not x and not y:
        return None
    if max(x, y) >= FIELD_MODULUS or (y * y - x**3 - 3) % FIELD_MODULUS:
        raise VMError("the point is not on the curve")
    return x, y


def _add_g1(first: G1Point | None, second: G1Point | None) -> G1Point | None:
    if first is None or second is None:
        return first or second
    (x1, y1), (x2, y2) = first, second
    if x1 == x2 and y1 != y2:
        return None
    rise, run = (3 * x1 * x1, 2 * y1) if x1 == x2 else (y2 - y1, x2 - x1)
    slope = rise * pow(run, -1, FIELD_MODULUS) % FIELD_MODULUS
    x = (slope * slope - x1 - x2) % FIELD_MODULUS
    return x, (slope * (x1 - x) - y1) % FIELD_MODULUS


def _multiply_g1(point: G1Point | None, scalar: int) -> G1Point | None:
    """Double and add in Jacobian coordinates. The scalar must be below SUBGROUP_ORDER,
    so that no addition meets equal or opposite points.
    """
    if point is None or not scalar:
        return None
    x, y, z = *point, 1
    for bit in f"{scalar:b}"[1:]:
        slope = 3 * x * x % FIELD_MODULUS
        yy = y * y % FIELD_MODULUS
        scaled = 4 * x * yy % FIELD_MODULUS
        z = 2 * y * z % FIELD_MODULUS
        x = (slope * slope - 2 * scaled) % FIELD_MODULUS
        y = (slope * (scaled - x) - 8 * yy * yy) % FIELD_MODULUS
        if bit == "1":
            zz = z * z % FIELD_MODULUS
            run = (point[0] * zz - x) % FIELD_MODULUS
            rise = (point[1] * zz * z - y) % FIELD_MODULUS
            square = run * run % FIELD_MODULUS
            cube = square * run % FIELD_MODULUS
            scaled = x * square % FIELD_MODULUS
            z = z * run % FIELD_MODULUS
            x = (rise * rise - cube - 2 * scaled) % FIELD_MODULUS
            y = (rise * (scaled - x) - y * cube) % FIELD_MODULUS
    inverse = pow(z, -1, FIELD_MODULUS)
    return x * inverse**2 % FIELD_MODULUS, y * inverse**3 % FIELD_MODULUS


# -- Fp2, and G2: a subgroup of the points of y ** 2 = x ** 3 + 3 / XI over Fp2


def _fp2_multiply(a: Fp2, b: Fp2) -> Fp2:
    return (a[0] * b[0] - a[1] * b[1]) % FIELD_MODULUS, (
        a[0] * b[1] + a[1] * b[0]
    ) % FIELD_MODULUS


def _fp2_subtract(a: Fp2, b: Fp2) -> Fp2:
    return (a[0] - b[0]) % FIELD_MODULUS, (a[1] - b[1]) % FIELD_MODULUS


def _fp2_divide(a: Fp2, b: Fp2) -> Fp2:
    inverse = pow((b[0] * b[0] + b[1] * b[1]) % FIELD_MODULUS, -1, FIELD_MODULUS)
    return _fp2_multiply(
        a, (b[0] * inverse % FIELD_MODULUS, -b[1] * inverse % FIELD_MODULUS)
    )


@cache
def _frobenius_factor(degree: int) -> Fp2:
    """Return (w ** degree) ** (FIELD_MODULUS - 1), which lies in Fp2."""
    power = (1, 0)
    for bit in f"{degree * (FIELD_MODULUS - 1) // 6:b}":
        power = _fp2_multiply(power, power)
        power = _fp2_multiply(power, FP2_NON_RESIDUE) if bit == "1" else power
    return power


def _frobenius_coefficient(a: Fp2, degree: int) -> Fp2:
    """Return the coefficient of w ** degree in (a * w ** degree) ** FIELD_MODULUS."""
    return _fp2_multiply((a[0], -a[1]), _frobenius_factor(degree))


def _frobenius_g2(point: G2Point) -> G2Point:
    return _frobenius_coefficient(point[0], 2), _frobenius_coefficient(point[1], 3)


def _decode_g2(coordinates: Sequence[int]) -> G2Point | None:
    if not any(coordinates):
        return None
    point = x, y = (coordinates[1], coordinates[0]), (coordinates[3], coordinates[2])
    constant = _fp2_subtract(_fp2_multiply(y, y), _fp2_multiply(_fp2_multiply(x, x), x))
    if max(coordinates) >= FIELD_MODULUS or _fp2_multiply(
        constant, FP2_NON_RESIDUE
    ) != (3, 0):
        raise VMError("the point is not on the curve")
    # The Frobenius map multiplies exactly the points of G2 by FIELD_MODULUS -
    # SUBGROUP_ORDER. Source: El Housni, Guillevic and Piellard, "Co-factor clearing and
    # subgroup membership testing on pairing-friendly curves".
    if _multiply_g2(point, FIELD_MODULUS - SUBGROUP_ORDER) != _frobenius_g2(point):
        raise VMError("the point is not in the subgroup")
    return point


def _add_g2_with_slope(first: G2Point, second: G2Point) -> tuple[Fp2, G2Point]:
    """Return the slope of the line through two points, and their sum. The points must
    not be opposite.
    """
    (x1, y1), (x2, y2) = first, second
    if x1 == x2:
        slope = _fp2_divide(
            _fp2_multiply(x1, (3 * x1[0], 3 * x1[1])), (2 * y1[0], 2 * y1[1])
        )
    else:
        slope = _fp2_divide(_fp2_subtract(y2, y1), _fp2_subtract(x2, x1))
    x = _fp2_subtract(_fp2_subtract(_fp2_multiply(slope, slope), x1), x2)
    return slope, (x, _fp2_subtract(_fp2_multiply(slope, _fp2_subtract(x1, x)), y1))


def _add_g2(first: G2Point | None, second: G2Point | None) -> G2Point | None:
    if first is None or second is None:
        return first or second
    # The curve has an odd number of points, so no point is its own opposite.
    if first[0] == second[0] and first[1] != second[1]:
        return None
    return _add_g2_with_slope(first, second)[1]


def _multiply_g2(point: G2Point, scalar: int) -> G2Point | None:
    total = None
    for bit in f"{scalar:b}":
        total = _add_g2(total, total)
        total = _add_g2(total, point) if bit == "1" else total
    return total


# -- Fp12 and the optimal ate pairing


def _fp12_multiply(sparse: Fp12, other: Fp12) -> Fp12:
    terms = [0] * 23
    for shift, factor in enumerate(sparse):
        if factor:
            for degree, coefficient in enumerate(other, shift):
                terms[degree] += factor * coefficient
    for degree in range(22, 11, -1):  # w ** 12 = 18 * w ** 6 - 82
        terms[degree - 6] += 18 * terms[degree]
        terms[degree - 12] -= 82 * terms[degree]
    return [term % FIELD_MODULUS for term in terms[:12]]


def _embed_in_fp12(terms: Sequence[Fp2]) -> Fp12:
    """Convert the six coefficients of a polynomial in w over Fp2 to Fp12."""
    return [(a - 9 * b) % FIELD_MODULUS for a, b in terms] + [b for _, b in terms]


def _frobenius_fp12(value: Fp12) -> Fp12:
    """Return value ** FIELD_MODULUS."""
    terms = ((value[i] + 9 * value[i + 6], value[i + 6]) for i in range(6))
    return _embed_in_fp12(
        [_frobenius_coefficient(term, i) for i, term in enumerate(terms)]
    )


def _miller_step(
    value: Fp12, g1: G1Point, total: G2Point, addend: G2Point
) -> tuple[Fp12, G2Point]:
    """Multiply `value` by the line through `total` and `addend`, evaluated at the point
    `g1`. Return the product and the sum of the two points.
    """
    slope, result = _add_g2_with_slope(total, addend)
    linear = _fp2_multiply(slope, (-g1[0], 0))
    cubic = _fp2_subtract(_fp2_multiply(slope, total[0]), total[1])
    line = _embed_in_fp12([(g1[1], 0), linear, (0, 0), cubic, (0, 0), (0, 0)])
    return _fp12_multiply(line, value), result


def _miller_loop(pairs: Sequence[tuple[G1Point, G2Point]]) -> Fp12:
    value = FP12_ONE
    totals = [g2 for _, g2 in pairs]
    for bit in f"{6 * BN_CURVE_PARAMETER + 2:b}"[1:]:
        value = _fp12_multiply(value, value)
        for index, (g1, g2) in enumerate(pairs):
            value, totals[index] = _miller_step(value, g1, totals[index], totals[index])
            if bit == "1":
                value, totals[index] = _miller_step(value, g1, totals[index], g2)
    for (g1, g2), total in zip(pairs, totals, strict=True):
        mapped = _frobenius_g2(g2)
        value, total = _miller_step(value, g1, total, mapped)
        x, y = _frobenius_g2(mapped)
        value, _ = _miller_step(value, g1, total, (x, _fp2_subtract((0, 0), y)))
    return value


def _is_one_after_final_exponentiation(value: Fp12) -> bool:
    """Return whether value ** ((FIELD_MODULUS ** 12 - 1) // SUBGROUP_ORDER) is 1.

    That is so exactly if value ** ((FIELD_MODULUS ** 6 + 1) // SUBGROUP_ORDER) lies in
    Fp6, which means that it has no odd powers of w. The larger factor of this exponent
    is written in base FIELD_MODULUS, because the Frobenius map gives the powers of
    FIELD_MODULUS almost for free.
    """
    base = _fp12_multiply(_frobenius_fp12(_frobenius_fp12(value)), value)
    exponent = (FIELD_MODULUS**4 - FIELD_MODULUS**2 + 1) // SUBGROUP_ORDER
    digits = [exponent // FIELD_MODULUS**i % FIELD_MODULUS for i in range(4)]
    subset_products = [FP12_ONE]
    for _ in digits:
        subset_products += [_fp12_multiply(factor, base) for factor in subset_products]
        base = _frobenius_fp12(base)
    power = FP12_ONE
    for bit in reversed(range(FIELD_MODULUS.bit_length())):
        subset = sum((digit >> bit & 1) << i for i, digit in enumerate(digits))
        power = _fp12_multiply(subset_products[subset], _fp12_multiply(power, power))
    return not any(power[1::2])
