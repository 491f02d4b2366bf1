"""The precompiles for the curve BLS12-381 (EIP-2537), and KZG point evaluation
(EIP-4844), computed by the arkworks library.

py-evm's versions take far more time than their gas pays for. They compute in pure
Python, and its point evaluation loads the whole trusted setup on every call. Lengths
and gas are checked in the same order as in the native executor, so that both report the
same error.
"""

import hashlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from eth.exceptions import VMError
from eth.precompiles.bls12_381 import constants
from py_arkworks_bls12381 import GT, G1Point, G2Point, Scalar

FIELD_MODULUS = int(
    "1a0111ea397fe69a4b1ba7b6434bacd764774b84f38512bf"
    "6730d2a0f6b0f6241eabfffeb153ffffb9feffffffffaaab",
    16,
)
SUBGROUP_ORDER = 0x73EDA753299D7D483339D80809A1D80553BDA402FFFE5BFEFFFFFFFF00000001
FIELD_ELEMENT_BYTES = 48
PADDED_FIELD_ELEMENT_BYTES = 64
WORD_BYTES = 32
FIELD_ELEMENT_PADDING = bytes(PADDED_FIELD_ELEMENT_BYTES - FIELD_ELEMENT_BYTES)
GAS_PAIRING_BASE = 37_700
GAS_PER_PAIR = 32_600


@dataclass(frozen=True, slots=True)
class CurveGroup:
    """G1 or G2, with its precompiles and their gas costs."""

    point_class: Any
    """The library's class for the group's points."""
    field_element_to_point: Callable[[bytes], Any]
    point_bytes: int
    add_gas: int
    map_to_curve_gas: int
    multiply_gas: int
    msm_discounts_per_mille: Sequence[int]
    """The price of a multiplication in thousandths, by the number of points."""

    def add(self, frame: Any) -> None:
        """Add two points, which need not be in the subgroup. Raises VMError."""
        frame.consume_gas(self.add_gas, "BLS12 addition")
        data = _require_input_length(frame.msg.data, 2 * self.point_bytes)
        size = self.point_bytes
        frame.output = self._encode_point(
            self._decode_point(data[:size]) + self._decode_point(data[size:])
        )

    def multi_scalar_multiply(self, frame: Any) -> None:
        """Run a multi-scalar multiplication. Raises VMError."""
        size = self.point_bytes
        items = _split_into_chunks(frame.msg.data, size + WORD_BYTES)
        discount = self.msm_discounts_per_mille[
            min(len(items), len(self.msm_discounts_per_mille)) - 1
        ]
        gas = len(items) * self.multiply_gas * discount // constants.MSM_MULTIPLIER
        frame.consume_gas(gas, "BLS12 multiplication")
        points = [self.decode_in_subgroup(item[:size]) for item in items]
        scalars = [Scalar.from_be_bytes_mod_order(item[size:]) for item in items]
        frame.output = self._encode_point(
            self.point_class.multiexp_unchecked(points, scalars)
        )

    def map_to_curve(self, frame: Any) -> None:
        """Map a field element to a point of the subgroup. Raises VMError."""
        frame.consume_gas(self.map_to_curve_gas, "BLS12 mapping")
        element = _strip_padding(
            _require_input_length(frame.msg.data, self.point_bytes // 2)
        )
        frame.output = self._encode_point(self.field_element_to_point(element))

    def decode_in_subgroup(self, data: bytes) -> Any:
        """Decode a point that must be in the subgroup. Raises VMError."""
        point = self._decode_point(data)
        if not point.is_in_subgroup():
            raise VMError("the point is not in the subgroup")
        return point

    def _decode_point(self, data: bytes) -> Any:
        if not any(data):
            return self.point_class.identity()
        try:
            return self.point_class.from_xy_bytes_unchecked_be(_strip_padding(data))
        except ValueError:
            raise VMError("the point is not on the curve") from None

    def _encode_point(self, point: Any) -> bytes:
        if point == self.point_class.identity():
            return bytes(self.point_bytes)
        elements = _split_into_chunks(point.to_xy_bytes_be(), FIELD_ELEMENT_BYTES)
        return b"".join(FIELD_ELEMENT_PADDING + element for element in elements)


G1 = CurveGroup(
    G1Point,
    G1Point.map_from_fp_be,
    2 * PADDED_FIELD_ELEMENT_BYTES,
    constants.BLS12_G1_ADD_GAS,
    constants.BLS12_MAP_FP_G1_GAS,
    constants.BLS12_G1_MSM_GAS,
    constants.G1_MSM_DISCOUNTS,
)
G2 = CurveGroup(
    G2Point,
    G2Point.map_from_fp2_be,
    4 * PADDED_FIELD_ELEMENT_BYTES,
    constants.BLS12_G2_ADD_GAS,
    constants.BLS12_MAP_FP2_G2_GAS,
    constants.BLS12_G2_MSM_GAS,
    constants.G2_MSM_DISCOUNTS,
)


def check_pairing(frame: Any) -> None:
    """Output 1 if the product of the pairings is 1, and otherwise 0. Raises VMError."""
    size = G1.point_bytes
    pairs = _split_into_chunks(frame.msg.data, size + G2.point_bytes)
    frame.consume_gas(GAS_PAIRING_BASE + GAS_PER_PAIR * len(pairs), "BLS12 pairing")
    g1_points = [G1.decode_in_subgroup(pair[:size]) for pair in pairs]
    g2_points = [G2.decode_in_subgroup(pair[size:]) for pair in pairs]
    frame.output = int(GT.pairing_check(g1_points, g2_points)).to_bytes(WORD_BYTES)


def _require_input_length(data: bytes, size: int) -> bytes:
    if len(data) != size:
        raise VMError("invalid input length")
    return data


def _split_into_chunks(data: bytes, size: int) -> list[bytes]:
    if not data or len(data) % size:
        raise VMError("invalid input length")
    return [data[i : i + size] for i in range(0, len(data), size)]


def _strip_padding(data: bytes) -> bytes:
    elements = _split_into_chunks(data, PADDED_FIELD_ELEMENT_BYTES)
    if any(int.from_bytes(element) >= FIELD_MODULUS for element in elements):
        raise VMError("invalid field element")
    return b"".join(element[len(FIELD_ELEMENT_PADDING) :] for element in elements)


GAS_POINT_EVALUATION = 50_000
POINT_EVALUATION_INPUT_BYTES = 192
VERSIONED_HASH_VERSION_KZG = b"\x01"
FIELD_ELEMENTS_PER_BLOB = 4_096
KZG_TRUSTED_SETUP_G2 = G2Point.from_compressed_bytes(
    bytes.fromhex(
        "b5bfd7dd8cdeb128843bc287230af38926187075cbfbefa81009a2ce615ac53d"
        "2914e5870cb452d2afaaab24f3499f72185cbfee53492714734429b7b38608e2"
        "3926c911cceceac9a36851477ba4c60b087041de621000edc98edada20c1def2"
    )
)
"""KZG_SETUP_G2_MONOMIAL[1], the only point of Ethereum's trusted setup that is needed
to verify a proof.
"""


def evaluate_point(frame: Any) -> None:
    """Verify a KZG proof that a committed polynomial has the value y at z. Raises
    VMError if the proof is invalid.

    Source: `verify_kzg_proof_impl` in the consensus specification of Deneb.
    """
    frame.consume_gas(GAS_POINT_EVALUATION, "point evaluation")
    data = _require_input_length(frame.msg.data, POINT_EVALUATION_INPUT_BYTES)
    versioned_hash, *scalars = _split_into_chunks(data[: 3 * WORD_BYTES], WORD_BYTES)
    points = _split_into_chunks(data[3 * WORD_BYTES :], FIELD_ELEMENT_BYTES)
    if (
        versioned_hash
        != VERSIONED_HASH_VERSION_KZG + hashlib.sha256(points[0]).digest()[1:]
    ):
        raise VMError("mismatched versioned hash")
    if any(int.from_bytes(word) >= SUBGROUP_ORDER for word in scalars):
        raise VMError("invalid field element")
    z, y = map(Scalar.from_be_bytes, scalars)
    commitment, proof = map(_decompress_point, points)
    g1_points = [commitment - G1Point() * y + proof * z, proof]
    if not GT.pairing_check(g1_points, [-G2Point(), KZG_TRUSTED_SETUP_G2]):
        raise VMError("error verifying kzg proof")
    frame.output = FIELD_ELEMENTS_PER_BLOB.to_bytes(
        WORD_BYTES
    ) + SUBGROUP_ORDER.to_bytes(WORD_BYTES)


def _decompress_point(data: bytes) -> G1Point:
    try:
        point = G1Point.from_compressed_bytes(data)
    except ValueError:
        raise VMError("the point is not in the subgroup") from None
    if point.to_compressed_bytes() != data:
        raise VMError("the point is not encoded canonically")
    return point
