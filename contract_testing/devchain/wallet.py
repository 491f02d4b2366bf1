"""The JSON-RPC methods that sign and send with the dev chain's accounts."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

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
        raw = _sign_and_encode_transaction(tx, self._private_key_for(sender))
        self._chain.executor.remember_sender(keccak256(raw), sender)
        return raw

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
        from chandlery.contract_testing.devchain.typed_data import typed_data_digest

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
