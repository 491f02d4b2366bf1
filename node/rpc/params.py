"""Parses parameters of JSON-RPC methods, as defined by the execution-apis schema.

An invalid parameter raises RpcError -32602 with the argument's name. Hex quantities
with leading zeros are accepted although the schema forbids them, because many clients
send them. Hex data with an odd number of digits is rejected.
"""

import binascii
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.rpc.errors import invalid_params

HEX_PREFIX = "0x"
BYTES32_HEX_LENGTH = 66
MAX_QUOTED_INPUT_CHARACTERS = 100
HEX_PATTERN = re.compile(r"0x[0-9a-fA-F]*\Z")
BLOCK_TAGS = ("latest", "earliest", "pending", "safe", "finalized")
MAX_UINT256 = 2**256 - 1
MAX_UINT64 = 2**64 - 1
MAX_FEE_WEI = 2**128 - 1
"""The highest fee per gas that the EVM implementations support."""


@dataclass(frozen=True, slots=True)
class BlockId:
    """A block reference: a tag, a number or a hash; exactly one is set."""

    tag: str = ""
    number: int | None = None
    digest: Hash32 | None = None


LATEST_BLOCK = BlockId(tag="latest")
PENDING_BLOCK = BlockId(tag="pending")


class Params:
    """The positional parameters of one request."""

    def __init__(self, raw: Any, max_count: int) -> None:
        """`raw` is the request's `params` member. `max_count` is the maximum number of
        parameters that the method takes.
        """
        if raw is None:
            raw = []
        if not isinstance(raw, list):
            raise invalid_params("non-array args")
        if len(raw) > max_count:
            raise invalid_params(f"too many arguments, want at most {max_count}")
        self._raw_values: Sequence[Any] = raw

    def raw_value(self, at: int) -> Any:
        """Return the JSON value at index `at`, or None if it is absent."""
        return self._raw_values[at] if at < len(self._raw_values) else None

    def required(self, at: int) -> Any:
        """Return the JSON value at index `at`, or raise RpcError if it is absent."""
        value = self.raw_value(at)
        if value is None:
            raise invalid_params(f"missing value for required argument {at}")
        return value

    def hex_bytes(self, at: int) -> bytes:
        """Parse the parameter as a 0x-prefixed hex string of any number of bytes."""
        return parse_hex_bytes(self.required(at), f"argument {at}")

    def hash(self, at: int) -> Hash32:
        """Parse the parameter as a 32-byte hash."""
        return parse_hash(self.required(at), f"argument {at}")

    def address(self, at: int) -> Address:
        """Parse the parameter as a 20-byte address."""
        return parse_address(self.required(at), f"argument {at}")

    def quantity(self, at: int, maximum: int = MAX_UINT256) -> int:
        """Parse the parameter as a hex-encoded integer. `maximum` is the highest valid
        value.
        """
        return parse_quantity(self.required(at), f"argument {at}", maximum)

    def flag(self, at: int) -> bool:
        """Parse the parameter as a boolean that defaults to false."""
        value = self.raw_value(at)
        if value is None:
            return False
        if not isinstance(value, bool):
            raise invalid_params(f"invalid argument {at}: expected a boolean")
        return value

    def block_id(self, at: int, default: BlockId | None = LATEST_BLOCK) -> BlockId:
        """Parse the parameter as a block tag, number, hash or EIP-1898 object."""
        value = self.raw_value(at)
        if value is None and default is not None:
            return default
        return parse_block_id(self.required(at), f"argument {at}")

    def object(self, at: int, optional: bool = False) -> Mapping[str, Any]:
        """Return the parameter, which must be a JSON object."""
        value = self.raw_value(at)
        if value is None and optional:
            return {}
        value = self.required(at)
        if not isinstance(value, dict):
            raise invalid_params(f"invalid argument {at}: expected an object")
        return value


def parse_hex_bytes(value: Any, name: str) -> bytes:
    """Parse a 0x-prefixed hex string into bytes."""
    if isinstance(value, str) and value.startswith(HEX_PREFIX):
        try:
            # Use unhexlify, because bytes.fromhex would accept whitespace.
            return binascii.unhexlify(value[2:])
        except ValueError:
            if HEX_PATTERN.match(value):
                message = f"invalid {name}: hex string of odd length"
                raise invalid_params(message) from None
            raise invalid_params(f"invalid {name}: invalid hex string") from None
    raise invalid_params(f"invalid {name}: hex string without 0x prefix")


def parse_hash(value: Any, name: str) -> Hash32:
    """Parse a 32-byte hash."""
    if isinstance(value, str) and not value.startswith(HEX_PREFIX):
        raise invalid_params(
            f"invalid {name}: json: cannot unmarshal hex string without 0x prefix "
            "into Go value of type common.Hash"
        )
    raw = parse_hex_bytes(value, name)
    if len(raw) != 32:
        raise invalid_params(
            f"invalid {name}: hex string has length {2 * len(raw)}, want 64 for "
            "common.Hash"
        )
    return Hash32(raw)


def parse_address(value: Any, name: str) -> Address:
    """Parse a 20-byte address."""
    raw = parse_hex_bytes(value, name)
    if len(raw) != 20:
        raise invalid_params(
            f"invalid {name}: hex string has length {2 * len(raw)}, want 40 for "
            "common.Address"
        )
    return Address(raw)


def parse_quantity(value: Any, name: str, maximum: int = MAX_UINT256) -> int:
    """Parse a hex quantity. A plain JSON integer is accepted too, as in anvil."""
    if isinstance(value, int) and not isinstance(value, bool):
        number = value
    elif isinstance(value, str) and HEX_PATTERN.match(value) and len(value) > 2:
        number = int(value, 16)
    elif isinstance(value, str) and value and not value.startswith(HEX_PREFIX):
        raise invalid_params(f"invalid {name}: hex string without 0x prefix")
    else:
        raise invalid_params(f"invalid {name}: expected a hex quantity")
    if not 0 <= number <= maximum:
        raise invalid_params(f"invalid {name}: number is out of range")
    return number


def parse_storage_word(value: Any, name: str) -> int:
    """Parse a storage slot or value of at most 32 bytes. Odd-length hex is accepted."""
    if isinstance(value, str) and value.startswith(HEX_PREFIX):
        if not HEX_PATTERN.match(value):
            raise invalid_params(
                f'invalid hex in {name}: "{truncate_for_error(value)}"'
            )
        if len(value) > BYTES32_HEX_LENGTH:
            raise invalid_params(
                f"{name} too long (want at most 32 bytes): "
                f'"{truncate_for_error(value)}"'
            )
    return parse_quantity(value, name)


def truncate_for_error(value: str) -> str:
    """Truncate a client's input for quoting in an error message."""
    if len(value) <= MAX_QUOTED_INPUT_CHARACTERS:
        return value
    return value[:MAX_QUOTED_INPUT_CHARACTERS] + "..."


def parse_block_id(value: Any, name: str) -> BlockId:
    """Parse a block tag, number, hash, or {blockNumber} / {blockHash} (EIP-1898)."""
    if isinstance(value, dict):
        digest = value.get("blockHash")
        number = value.get("blockNumber")
        if digest is not None and number is not None:
            raise invalid_params(
                f"invalid {name}: cannot specify both BlockHash and BlockNumber, "
                "choose one or the other"
            )
        if digest is not None:
            return BlockId(digest=parse_hash(digest, "blockHash"))
        if number is None:
            raise invalid_params(f"invalid {name}: needs blockNumber or blockHash")
        value = number
        name = "blockNumber"
        if isinstance(value, str) and len(value) == BYTES32_HEX_LENGTH:
            raise invalid_params(f"invalid {name}: number is out of range")
    if isinstance(value, str) and value in BLOCK_TAGS:
        return BlockId(tag=value)
    if isinstance(value, str) and HEX_PATTERN.match(value) and len(value) == 66:
        return BlockId(digest=parse_hash(value, name))
    return BlockId(number=parse_quantity(value, name, MAX_UINT64))
