"""Compares the codec for flat ABI values with eth_abi."""

import random

import eth_abi

from chandlery.contract_testing.sources import flat_abi

KINDS = ["address", "bool", "uint8", "uint256", "bytes4", "bytes32", "bytes"]


def random_value(dice, kind):
    if kind == "bool":
        return dice.random() < 0.5
    if kind.startswith("uint"):
        return dice.getrandbits(int(kind[4:]))
    size = 20 if kind == "address" else int(kind[5:] or dice.choice([0, 1, 32, 33]))
    return dice.randbytes(size)


def test_flat_values_are_encoded_as_by_eth_abi_and_damage_is_left_to_it():
    dice = random.Random(1)
    outcomes = set()
    for _ in range(500):
        kinds = dice.choices(KINDS, k=dice.randint(1, 4))
        values = [random_value(dice, kind) for kind in kinds]
        data = flat_abi.encode(kinds, values)
        assert data == eth_abi.encode(kinds, values)
        assert flat_abi.decode(kinds, data) == values
        assert flat_abi.decode(kinds, data[:-1]) is None
        damaged = bytearray(data)
        damaged[dice.randrange(len(data))] ^= 1 << dice.randrange(8)
        decoded = flat_abi.decode(kinds, bytes(damaged))
        outcomes.add(decoded is None)
        assert decoded is None or eth_abi.encode(kinds, decoded) == damaged
    assert outcomes == {True, False}
