"""Tests of the Osaka EIPs that are added to py-evm."""

from typing import Any

import pytest
from eth.exceptions import OutOfGas, VMError

from chandlery.node.execution.reference import opcodes as osaka
from chandlery.node.execution.reference.opcodes import GasMeter, Message, Stack
from chandlery.node.primitives.types import Address


class Frame:
    """A minimal call frame for running a precompile or an opcode."""

    def __init__(self, data: bytes = b"", gas: int = 100_000) -> None:
        nobody = Address(bytes(20))
        self.msg = Message(gas, nobody, nobody, 0, data, b"")
        self._gas_meter = GasMeter(gas)
        self._stack = Stack()
        self.consume_gas = self._gas_meter.consume_gas
        self.output: Any = None

    def get_gas_remaining(self) -> int:
        return self._gas_meter.gas_remaining


@pytest.mark.parametrize(
    ("word", "zeros"),
    [(0, 256), (1, 255), (2**255, 0), (2**256 - 1, 0), (2**254, 1), (2**255 - 1, 1)],
)
def test_clz_counts_leading_zeros(word: int, zeros: int) -> None:
    frame = Frame()
    frame._stack.push_int(word)
    osaka.clz(frame)
    assert frame._stack.values == [zeros]


def numbers(*lengths: int, exponent: int = 0, given: bool = True) -> bytes:
    """Return MODEXP input with the given exponent, and ones for the other operands."""
    head = b"".join(length.to_bytes(32, "big") for length in lengths)
    base, exponent_bytes, modulus = lengths
    power = exponent.to_bytes(exponent_bytes, "big")
    return head + (b"\1" * base + power + b"\1" * modulus if given else b"")


@pytest.mark.parametrize(
    ("data", "gas"),
    [
        (numbers(64, 1, 64, exponent=2), 500),
        (numbers(64, 3, 64, exponent=0x10001), 2_048),
        (numbers(128, 3, 128, exponent=0x10001), 8_192),
        (numbers(256, 3, 256, exponent=0x10001), 32_768),
        (numbers(512, 3, 512, exponent=0x10001), 131_072),
        (numbers(1_024, 3, 1_024, exponent=0x10001), 524_288),
        (numbers(1, 32, 32, exponent=2**256 - 1), 4_080),
        (numbers(0, 64, 32, exponent=0), 16 * 16 * 32),
        (numbers(33, 0, 1), 500),
        (numbers(1_024, 40, 8, given=False), 2 * 128**2 * 16 * 8),
        (b"", 500),
    ],
)
def test_modexp_charges_the_gas_specified_by_eip_7883(data: bytes, gas: int) -> None:
    assert osaka.modexp_gas(data) == gas
    frame = Frame(data, 2**30)
    osaka.modexp(frame)
    assert frame.get_gas_remaining() == 2**30 - gas


@pytest.mark.parametrize("lengths", [(1_025, 1, 1), (1, 1_025, 1), (1, 1, 2**255)])
def test_modexp_rejects_operands_over_1024_bytes(lengths: tuple[int, int, int]) -> None:
    data = b"".join(length.to_bytes(32, "big") for length in lengths)
    with pytest.raises(VMError, match="at most 1024 bytes"):
        osaka.modexp(Frame(data))
    with pytest.raises(OutOfGas):
        osaka.modexp(Frame(data, gas=499))


SIGNED = bytes.fromhex(
    "4cee90eb86eaa050036147a12d49004b6b9c72bd725d39d4785011fe190f0b4d"
    "a73bd4903f0ce3b639bbbf6e8e80d16931ff4bcf5993d58468e8fb19086e8cac"
    "36dbcd03009df8c59286b162af3bd7fcc0450c9aa81be5d10d312af6c66b1d60"
    "4aebd3099c618202fcfe16ae7770b0c49ab5eadf74b754204a3bb6060e44eff3"
    "7618b065f9832de4ca6ca971a7a1adc826d0f7c00181a5fb2ddf79ae00b4e10e"
)
"""A test vector of daimo-eth/p256-verifier."""
P = 2**256 - 2**224 + 2**192 + 2**96 - 1


def changed(place: int, word: int) -> bytes:
    """Return SIGNED with one of its five words replaced."""
    at = 32 * place
    return SIGNED[:at] + word.to_bytes(32, "big") + SIGNED[at + 32 :]


@pytest.mark.parametrize(
    ("data", "is_valid"),
    [
        (SIGNED, True),
        (changed(0, 1), False),
        (changed(1, 0), False),
        (changed(2, 0), False),
        (changed(2, 2**256 - 1), False),
        (changed(3, P), False),
        (SIGNED[:96] + bytes(64), False),
        (SIGNED[:-1], False),
        (SIGNED + b"\0", False),
        (b"", False),
    ],
)
def test_p256verify_returns_output_only_for_valid_signatures(
    data: bytes, is_valid: bool
) -> None:
    frame = Frame(data)
    osaka.p256verify(frame)
    assert frame.output == (osaka.P256VERIFY_SUCCESS_OUTPUT if is_valid else b"")
    assert frame.get_gas_remaining() == 100_000 - 6_900
    with pytest.raises(OutOfGas):
        osaka.p256verify(Frame(data, gas=6_899))
