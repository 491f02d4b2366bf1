"""Loads the system contracts' code, and reads the validator set from storage.

The genesis state contains the system contracts that Ethereum's EIPs define, the CREATE2
factory and the validator contract. The contract for votes on settings is deployed
later, by the first such vote. The sources and compiled code are in
`node/chain/contract`.
"""

import json
from collections.abc import Callable
from functools import cache
from importlib.resources import files
from itertools import pairwise
from typing import Any, NamedTuple

from chandlery.node.primitives.types import Address, address_from_bytes


class Predeploy(NamedTuple):
    """A contract that exists from block 0."""

    address: Address
    nonce: int
    code: bytes


@cache
def predeploys() -> tuple[Predeploy, ...]:
    """Return the contracts of EIP-4788, 2935, 7002, 7251 and the CREATE2 deployer."""
    return tuple(
        Predeploy(
            address_from_bytes(_hex_to_bytes(entry["address"])),
            entry["nonce"],
            _hex_to_bytes(entry["code"]),
        )
        for entry in json.loads(_read_resource("predeploys.json"))
    )


def padded_predeploys() -> tuple[Predeploy, ...]:
    """Return `predeploys` with two unreachable zero bytes after the code of EIP-7251.
    These bytes are part of the genesis hash that `genesis agree` derives in every
    release.
    """
    address = bytes.fromhex("0000bbddc7ce488642fb579f8b00f3a590007251")
    return tuple(
        entry._replace(code=entry.code + bytes(2))
        if entry.address == address
        else entry
        for entry in predeploys()
    )


@cache
def validator_contract_artifact() -> dict[str, Any]:
    """Return the artifact of Validators.vy: its ABI, bytecode and storage layout."""
    artifact: dict[str, Any] = json.loads(_read_resource("Validators.json"))
    return artifact


def validator_contract_code() -> bytes:
    """Return the runtime code of the validator contract."""
    return _hex_to_bytes(validator_contract_artifact()["deployed_bytecode"])


def settings_contract_initcode() -> bytes:
    """Return the creation code of the settings contract (`node.chain.changes`)."""
    return _hex_to_bytes(json.loads(_read_resource("Changes.json"))["bytecode"])


@cache
def settings_contract_code() -> bytes:
    """Return the runtime code of the settings contract (`node.chain.changes`)."""
    return _hex_to_bytes(
        json.loads(_read_resource("Changes.json"))["deployed_bytecode"]
    )


def _read_resource(name: str) -> str:
    return files("chandlery.node.chain.contract").joinpath(name).read_text()


def _hex_to_bytes(text: str) -> bytes:
    return bytes.fromhex(text.removeprefix("0x"))


VALIDATOR_CONTRACT_ADDRESS = Address(
    bytes.fromhex("0000000000000000000000000000000000007101")
)
MAX_VALIDATORS = 64
CANDIDATES_SLOT = 67
"""The first storage slot of the validator contract's array `candidates`. The array
lists the addresses that have been proposed as new validators, oldest first.
"""


def read_validators(slot: Callable[[int], int]) -> tuple[Address, ...] | None:
    """Read the validators from the validator contract's storage, in ascending order.

    `slot` returns the value of a storage slot. The validators of block h + 1 are read
    from the state after block h. Reading slots directly, instead of calling the
    contract, needs no gas and gives the same result in every executor.

    The contract's first variable is `validators: DynArray[address, MAX_VALIDATORS]`,
    with its length in slot 0 and its sorted members from slot 1 on. Return None if this
    storage is malformed, in which case the chain keeps its current validators. Source:
    contract/Validators.vy.
    """
    length = slot(0)
    if not 1 <= length <= MAX_VALIDATORS:
        return None
    slot_values = [slot(position) for position in range(1, length + 1)]
    ascending = all(a < b for a, b in pairwise(slot_values))
    if not ascending or slot_values[0] == 0 or slot_values[-1] >= 1 << 160:
        return None
    return tuple(Address(word.to_bytes(20, "big")) for word in slot_values)


def read_candidates(slot: Callable[[int], int]) -> tuple[Address, ...]:
    """Return the addresses that have been proposed as validators but have not joined
    yet. A candidate joins once it has enough votes and has accepted the role.
    """
    length = min(slot(CANDIDATES_SLOT), MAX_VALIDATORS)
    slot_values = [
        slot(CANDIDATES_SLOT + position) for position in range(1, length + 1)
    ]
    return tuple(Address(word.to_bytes(32, "big")[12:]) for word in slot_values)
