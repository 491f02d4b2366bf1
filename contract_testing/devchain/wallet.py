"""The JSON-RPC methods that sign and send with the dev chain's accounts."""

import asyncio
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import orjson

from chandlery.common.documents import (
    MAX_NESTING_DEPTH,
    exceeds_nesting_depth,
    parse_json,
)
from chandlery.contract_testing.devchain.blobs import Sidecar
from chandlery.contract_testing.devchain.chain import MiningChain
from chandlery.contract_testing.devchain.fees import fill_transaction_with_fees
from chandlery.node.chain.transaction import (
    BLOB_TX_TYPE,
    DYNAMIC_FEE_TX_TYPE,
    SET_CODE_TX_TYPE,
    Transaction,
    decode_transaction,
)
from chandlery.node.execution.dev import IMPERSONATED_TX_S_VALUE
from chandlery.node.execution.executor import TxError
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.primitives.types import Address, Hash32, hex_data
from chandlery.node.rpc.call_arguments import BLOB_HASHES_FIELD
from chandlery.node.rpc.dispatch import HandlersByMethod
from chandlery.node.rpc.errors import (
    RpcError,
    invalid_params,
    transaction_rejection_error,
)
from chandlery.node.rpc.formats import PENDING_TX_POSITION, transaction_json
from chandlery.node.rpc.params import Params, parse_address
from chandlery.node.rpc.signing import (
    SenderLocks,
    encode_signed_transaction,
    signing_payload,
)

MAX_TYPED_DATA_CHARACTERS = 1_000_000
MAX_TYPED_DATA_VALUES = 100_000
MAX_TYPE_DEFINITION_BYTES = 65_536
EIP712_DOMAIN_TYPE_NAME = "EIP712Domain"
EIP712_DOMAIN_FIELD_TYPES = {
    "name": "string",
    "version": "string",
    "chainId": "uint256",
    "verifyingContract": "address",
    "salt": "bytes32",
}
"""The standard EIP712Domain fields, used when a request does not define the type."""
STRINGS_PARSED_AS_FALSE = ("", "0", "false", "False")

_ARRAY_TYPE_PATTERN = re.compile(r"(.+)\[(\d*)\]", re.DOTALL)
_INT_OR_BYTES_TYPE_PATTERN = re.compile(r"(uint|int|bytes)([1-9]\d{0,2})?")
_NUMBER_PATTERN = re.compile(r"-?[0-9]+|0[xX][0-9a-fA-F]+")
_ADDRESS_PATTERN = re.compile(r"0[xX][0-9a-fA-F]{40}")
_HEX_PATTERN = re.compile(r"0[xX]([0-9a-fA-F]*)")

Eip712StructFields = list[tuple[str, str]]
"""The fields of a struct type, as (name, type) pairs."""


def typed_data_digest(document: object) -> Hash32:
    """Return the EIP-712 digest of typed data, given as an object or as JSON text.

    Types and values are untrusted and may be recursive, so they are limited by
    MAX_NESTING_DEPTH, MAX_TYPED_DATA_VALUES and MAX_TYPE_DEFINITION_BYTES. Values are
    accepted in the forms that wallets use: numbers also as strings, and bytes also as
    text or a number. Floating-point numbers are rejected, because JSON may have rounded
    them and the signature would be for another amount. Raises ValueError.
    """
    if isinstance(document, str):
        if len(document) > MAX_TYPED_DATA_CHARACTERS:
            raise ValueError(
                f"its text has over {MAX_TYPED_DATA_CHARACTERS:,} characters"
            )
        document = parse_json(document, "its text")
    if not isinstance(document, dict):
        raise ValueError(
            "it is not an object with types, primaryType, domain and message"
        )
    if exceeds_nesting_depth(document, MAX_NESTING_DEPTH):
        raise ValueError(
            f"it is nested too deeply: at most {MAX_NESTING_DEPTH} levels are read"
        )
    domain = document.get("domain") or {}
    primary_type = document.get("primaryType")
    encoder = _TypedDataEncoder(_parse_types(document, domain))
    preimage = b"\x19\x01" + encoder.hash_struct(EIP712_DOMAIN_TYPE_NAME, domain)
    if primary_type != EIP712_DOMAIN_TYPE_NAME:
        preimage += encoder.hash_struct(primary_type, document.get("message"))
    return keccak256(preimage)


def _parse_types(
    document: Mapping[str, Any], domain: object
) -> dict[str, Eip712StructFields]:
    declared_types = document.get("types")
    try:
        if len(orjson.dumps(declared_types)) > MAX_TYPE_DEFINITION_BYTES:
            raise ValueError(f"its types have over {MAX_TYPE_DEFINITION_BYTES:,} bytes")
        types = {
            name: [(str(field["name"]), str(field["type"])) for field in fields]
            for name, fields in declared_types.items()  # type: ignore[union-attr]
        }
    except (AttributeError, KeyError, TypeError):
        raise ValueError("its types are not lists of {name, type}") from None
    if EIP712_DOMAIN_TYPE_NAME not in types and isinstance(domain, dict):
        types[EIP712_DOMAIN_TYPE_NAME] = [
            pair for pair in EIP712_DOMAIN_FIELD_TYPES.items() if pair[0] in domain
        ]
    return types


class _TypedDataEncoder:
    """Encodes and hashes values of the given EIP-712 types."""

    def __init__(self, types: dict[str, Eip712StructFields]) -> None:
        self._types = types
        self._type_hashes: dict[str, bytes] = {}
        self._remaining_value_budget = MAX_TYPED_DATA_VALUES

    def hash_struct(self, name: Any, value: object) -> bytes:
        """Return EIP-712's hashStruct of `value`, ignoring fields not in its type."""
        if not isinstance(name, str) or name not in self._types:
            raise ValueError("its primaryType is not one of its types")
        if not isinstance(value, dict):
            raise ValueError(
                f"a value of the type {_truncate_for_error_message(name)} "
                "is not an object"
            )
        encoded_fields = [
            self._encode_value(
                kind,
                value.get(field),
                f"{_truncate_for_error_message(name)}.{_truncate_for_error_message(field)}",
            )
            for field, kind in self._types[name]
        ]
        return keccak256(self._type_hash(name) + b"".join(encoded_fields))

    def _encode_value(self, kind: str, value: Any, field_path: str) -> bytes:
        self._remaining_value_budget -= 1
        if self._remaining_value_budget < 0:
            raise ValueError(f"it has more than {MAX_TYPED_DATA_VALUES:,} values")
        array = _ARRAY_TYPE_PATTERN.fullmatch(kind)
        if array is not None:
            if not isinstance(value, list) or int(array[2] or len(value)) != len(value):
                raise ValueError(f"{field_path} is not a list of the type's length")
            return keccak256(
                b"".join(self._encode_value(array[1], v, field_path) for v in value)
            )
        if kind in self._types:
            return bytes(32) if value is None else self.hash_struct(kind, value)
        if value is None:
            raise ValueError(f"{field_path} has no value")
        return _encode_eip712_primitive(kind, value, field_path)

    def _type_hash(self, name: str) -> bytes:
        """Return EIP-712's typeHash of a struct type. The hash also covers the
        definitions of all struct types that it refers to, sorted by name.
        """
        cached = self._type_hashes.get(name)
        if cached is None:
            referenced = {name}
            stack = [name]
            while stack:
                fields = self._types[stack.pop()]
                field_types = {kind.partition("[")[0] for _, kind in fields}
                new_types = (field_types & self._types.keys()) - referenced
                referenced |= new_types
                stack += new_types
            order = [name, *sorted(referenced - {name})]
            text = "".join(map(self._struct_type_definition, order))
            cached = self._type_hashes[name] = keccak256(text.encode())
        return cached

    def _struct_type_definition(self, name: str) -> str:
        return f"{name}({','.join(f'{kind} {key}' for key, kind in self._types[name])})"


def _encode_eip712_primitive(kind: str, value: Any, field_path: str) -> bytes:
    """Return the 32-byte encoding of a value that is neither struct nor array."""
    if kind == "bool":
        return (value not in STRINGS_PARSED_AS_FALSE and bool(value)).to_bytes(
            32, "big"
        )
    if kind == "string":
        text = (
            value.encode()
            if isinstance(value, str)
            else _eip712_value_to_bytes(value, field_path)
        )
        return keccak256(text)
    if kind == "address":
        if not isinstance(value, str) or not _ADDRESS_PATTERN.fullmatch(value):
            raise ValueError(f"{field_path} is not an address")
        return bytes.fromhex(value[2:]).rjust(32, b"\0")
    match = _INT_OR_BYTES_TYPE_PATTERN.fullmatch(kind)
    if match is None:
        raise ValueError(
            f"{field_path} has the type {_truncate_for_error_message(kind)}, "
            "which is not defined"
        )
    name = match[1]
    size = int(match[2] or 0)
    if name == "bytes":
        raw = _eip712_value_to_bytes(value, field_path)
        if not size:
            return keccak256(raw)
        if len(raw) > size or size > 32:
            raise ValueError(f"{field_path} does not fit into {kind}")
        return raw.ljust(32, b"\0")
    return _encode_eip712_integer(name == "int", size or 256, value, field_path)


def _encode_eip712_integer(
    is_signed: bool, bits: int, value: Any, field_path: str
) -> bytes:
    if isinstance(value, str) and len(value) < 100 and _NUMBER_PATTERN.fullmatch(value):
        value = int(value, 16 if value[:2] in ("0x", "0X") else 10)
    if not isinstance(value, int) or isinstance(value, bool):
        raise ValueError(
            f"{field_path} is not a whole number; pass large numbers as strings"
        )
    minimum, end = (-1 << bits - 1, 1 << bits - 1) if is_signed else (0, 1 << bits)
    if bits > 256 or bits % 8 or not minimum <= value < end:
        raise ValueError(
            f"{field_path} does not fit into {'int' if is_signed else 'uint'}{bits}"
        )
    return value.to_bytes(32, "big", signed=is_signed)


def _eip712_value_to_bytes(value: Any, field_path: str) -> bytes:
    if isinstance(value, int) and value >= 0:
        return value.to_bytes(max(1, (value.bit_length() + 7) // 8), "big")
    if not isinstance(value, str):
        raise ValueError(f"{field_path} is not a string")
    digits = _HEX_PATTERN.fullmatch(value)
    if digits is None:
        return value.encode()
    return bytes.fromhex(digits[1].rjust(len(digits[1]) + len(digits[1]) % 2, "0"))


def _truncate_for_error_message(name: str) -> str:
    """Truncate a name for an error message."""
    return name if len(name) <= 40 else name[:40] + "..."


TransactionEncoder = Callable[[Transaction, Address], bytes]
"""A function that takes a transaction and its sender, and returns the raw bytes to
submit to the transaction pool.
"""

PERSONAL_SIGN_PREFIX = b"\x19Ethereum Signed Message:\n"


class WalletMethods:
    """eth_accounts, eth_sendTransaction, the signing methods and related methods."""

    def __init__(
        self, chain: MiningChain, keys: Sequence[PrivateKey], gas_cap: int
    ) -> None:
        self._chain = chain
        self._keys = {key.address: key for key in keys}
        self._gas_cap = gas_cap
        self.sender_locks = SenderLocks()

    def method_table(self) -> HandlersByMethod:
        """Return the handlers by method name."""
        return {
            "eth_accounts": self.accounts,
            "personal_listAccounts": self.accounts,
            "eth_requestAccounts": self.accounts,
            "eth_sendTransaction": self.send_transaction,
            "eth_sendUnsignedTransaction": self.send_unsigned_transaction,
            "eth_signTransaction": self.sign_transaction,
            "eth_sign": self.sign,
            "personal_sign": self.personal_sign,
            "eth_signTypedData_v4": self.sign_typed_data,
            "eth_signTypedData": self.sign_typed_data,
        }

    async def accounts(self, raw: Any) -> list[str]:
        """Return the addresses of the funded accounts."""
        Params(raw, 0)
        return [hex_data(address) for address in self._keys]

    async def send_transaction(self, raw: Any) -> str:
        return _transaction_hash_or_raise(
            await self.submit_transaction_request(Params(raw, 1).object(0))
        )

    async def submit_transaction_request(
        self, request: Mapping[str, Any]
    ) -> Hash32 | TxError:
        """Send a request's transaction from a known or impersonated account.

        Raises RpcError.
        """
        sender = parse_address(self._fill_in_default_sender(request)["from"], "from")
        if not self._is_impersonated(sender):
            # Look up the sender's key now. An unknown sender is then reported as such,
            # instead of causing an error about funds or gas.
            self._private_key_for(sender)
            has_blobs = request.get("blobs") is not None
            if (
                self._chain.supports_blobs
                and request.get(BLOB_HASHES_FIELD)
                and not has_blobs
            ):
                raise invalid_params("blob transaction without its blobs")
        return await self._submit_tx_under_sender_lock(
            request, self.encode_raw_transaction
        )

    async def send_unsigned_transaction(self, raw: Any) -> str:
        """Send a transaction from any account, without a signature."""
        return _transaction_hash_or_raise(
            await self._submit_tx_under_sender_lock(
                Params(raw, 1).object(0), _encode_impersonated_transaction
            )
        )

    async def sign_transaction(self, raw: Any) -> str | dict[str, Any]:
        """Sign a transaction and return {raw, tx}, as geth does and web3.py expects.

        In anvil compatibility mode, return only the raw transaction. A missing nonce is
        set to the sender's next nonce, which is not reserved.
        """
        request = self._fill_in_default_sender(Params(raw, 1).object(0))
        sender = parse_address(request["from"], "from")
        key = self._private_key_for(sender)
        sidecar = await self._parse_sidecar(request)
        async with self.sender_locks.lock_for_sender(sender):
            request = _fill_in_blob_hashes(request, sidecar)
            tx = await fill_transaction_with_fees(self._chain, request, self._gas_cap)
        raw_tx = _sign_and_encode_transaction(tx, key)
        tx_json = transaction_json(
            decode_transaction(raw_tx), sender, PENDING_TX_POSITION, None
        )
        if sidecar is not None:
            raw_tx = sidecar.network_encoding(raw_tx)
        if self._chain.compat_mode == "anvil":
            return hex_data(raw_tx)
        return {"raw": hex_data(raw_tx), "tx": tx_json}

    async def _submit_tx_under_sender_lock(
        self,
        request: Mapping[str, Any],
        encode: TransactionEncoder,
    ) -> Hash32 | TxError:
        request = self._fill_in_default_sender(request)
        sender = parse_address(request["from"], "from")
        request = _fill_in_blob_hashes(request, await self._parse_sidecar(request))
        if request.get("nonce") is not None:
            return await self._fill_and_submit_transaction(request, sender, encode)
        # Hold the sender's lock until this transaction is mined or in the pool. The
        # nonce and gas estimate of the sender's next transaction may depend on this
        # one.
        async with self.sender_locks.lock_for_sender(sender):
            return await self._fill_and_submit_transaction(request, sender, encode)

    async def _fill_and_submit_transaction(
        self,
        request: Mapping[str, Any],
        sender: Address,
        encode: TransactionEncoder,
    ) -> Hash32 | TxError:
        tx = await fill_transaction_with_fees(self._chain, request, self._gas_cap)
        [result] = await self._chain.submit_allowing_unsigned([encode(tx, sender)])
        return result

    async def _parse_sidecar(self, request: Mapping[str, Any]) -> Sidecar | None:
        """Return the request's verified blob sidecar, if any. Raises RpcError."""
        if not self._chain.supports_blobs or request.get("blobs") is None:
            return None
        return await asyncio.to_thread(Sidecar.from_request, request)

    def encode_raw_transaction(self, tx: Transaction, sender: Address) -> bytes:
        """Return the raw signed transaction. For an impersonated sender, it has a fake
        signature that contains the sender's address.
        """
        if self._is_impersonated(sender):
            return _encode_impersonated_transaction(tx, sender)
        return _sign_and_encode_transaction(tx, self._private_key_for(sender))

    def _is_impersonated(self, sender: Address) -> bool:
        chain = self._chain
        return chain.impersonates_all_accounts or sender in chain.impersonated_accounts

    async def sign(self, raw: Any) -> str:
        params = Params(raw, 2)
        return self._sign_personal_message(params.address(0), params.hex_bytes(1))

    async def personal_sign(self, raw: Any) -> str:
        """Return the EIP-191 signature of a message. Params: [data, address]."""
        params = Params(raw, 3)
        return self._sign_personal_message(params.address(1), params.hex_bytes(0))

    async def sign_typed_data(self, raw: Any) -> str:
        """Sign EIP-712 typed data, which ethers and wallets send as a JSON string.

        Numbers above 64 bits must be strings. The data may have 64 KiB of type
        definitions, and a million characters in total.
        """
        params = Params(raw, 2)
        key = self._private_key_for(params.address(0))
        try:
            digest = typed_data_digest(params.required(1))
        except ValueError as error:
            raise invalid_params(f"invalid typed data: {error}") from None
        return _sign_digest_to_hex(key, digest)

    def _sign_personal_message(self, address: Address, message: bytes) -> str:
        prefixed = PERSONAL_SIGN_PREFIX + str(len(message)).encode() + message
        return _sign_digest_to_hex(self._private_key_for(address), keccak256(prefixed))

    def _private_key_for(self, address: Address) -> PrivateKey:
        key = self._keys.get(address)
        if key is None:
            raise RpcError(
                -32602,
                f"no signer available for 0x{address.hex()}: it is not in "
                "eth_accounts; impersonate it, or sign and use eth_sendRawTransaction",
            )
        return key

    def _fill_in_default_sender(self, request: Mapping[str, Any]) -> Mapping[str, Any]:
        if request.get("from") is None:
            return {**request, "from": hex_data(next(iter(self._keys)))}
        return request


def _fill_in_blob_hashes(
    request: Mapping[str, Any], sidecar: Sidecar | None
) -> Mapping[str, Any]:
    """Return a copy of the transaction request with `blobVersionedHashes` filled in
    from the blob sidecar, if there is one.
    """
    if sidecar is None:
        return request
    return {**request, BLOB_HASHES_FIELD: list(map(hex_data, sidecar.versioned_hashes))}


def _transaction_hash_or_raise(result: Hash32 | TxError) -> str:
    if isinstance(result, TxError):
        raise transaction_rejection_error(result)
    return hex_data(result)


def _sign_and_encode_transaction(tx: Transaction, key: PrivateKey) -> bytes:
    signature = key.sign(keccak256(signing_payload(tx)))
    r, s = (int.from_bytes(signature[i : i + 32], "big") for i in (0, 32))
    return encode_signed_transaction(tx, signature[64], r, s)


def _encode_impersonated_transaction(tx: Transaction, sender: Address) -> bytes:
    typed_tx = replace(
        tx,
        type=tx.type
        if tx.type in (BLOB_TX_TYPE, SET_CODE_TX_TYPE)
        else DYNAMIC_FEE_TX_TYPE,
    )
    return encode_signed_transaction(
        typed_tx, 0, int.from_bytes(sender, "big"), IMPERSONATED_TX_S_VALUE
    )


def _sign_digest_to_hex(key: PrivateKey, digest: Hash32) -> str:
    signature = key.sign(digest)
    return hex_data(signature[:64] + bytes((27 + signature[64],)))
