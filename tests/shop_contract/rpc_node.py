"""A JSON-RPC endpoint over the bare EVM: each raw transaction is its own block.

Signatures, nonces and chain ids are checked as a node does; there is no pool and no
consensus. It lets the deploy command run over a real socket without a network.
"""

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Self

import rlp
from eth.vm.forks.berlin import BerlinVM
from eth.vm.forks.prague import PragueVM
from eth_account import Account
from eth_hash.auto import keccak
from eth_utils.address import to_canonical_address, to_checksum_address

from tests.shop_contract.evm import Evm

CHAIN_ID = 7001
BASE_FEE = 1_000_000_000
BLOCK_HASH = "0x" + "b1" * 32


class RpcNode:
    """A context manager that serves JSON-RPC. `answers` overrides methods' responses.

    It follows Prague's rules, or with `is_old` Berlin's: no base fee, legacy
    transactions and no PUSH0.
    """

    def __init__(
        self, answers: dict[str, Any] | None = None, is_old: bool = False
    ) -> None:
        self.is_old = is_old
        self.evm = Evm(vm=BerlinVM if is_old else PragueVM)
        self.answers = answers or {}
        self.receipts: dict[str, dict[str, Any]] = {}
        self.nonces: dict[str, int] = {}
        node = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                length = int(self.headers["Content-Length"])
                body = json.dumps(node.answer(json.loads(self.rfile.read(length))))
                self.send_response(200)
                self.end_headers()
                self.wfile.write(body.encode())

            def log_message(self, format: str, *arguments: object) -> None:
                """Suppress the request log."""

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self._thread = threading.Thread(target=self._server.serve_forever)

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self._server.server_port}"

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._server.shutdown()
        self._thread.join()
        self._server.server_close()

    def answer(self, request: dict[str, Any]) -> dict[str, Any]:
        method, parameters = request["method"], request["params"]
        reply: dict[str, Any] = {"jsonrpc": "2.0", "id": request["id"]}
        try:
            if method in self.answers:
                reply["result"] = self.answers[method]
            else:
                reply["result"] = getattr(self, method)(*parameters)
        except ValueError as error:
            message, *data = error.args
            reply["error"] = {"code": -32000, "message": message}
            if data:
                reply["error"]["data"] = data[0]
        return reply

    def eth_chainId(self) -> str:
        return hex(CHAIN_ID)

    def eth_maxPriorityFeePerGas(self) -> str:
        return "0x1"

    def eth_getTransactionCount(self, account: str, block: str) -> str:
        return hex(self.nonces.get(account, 0))

    def eth_getBlockByNumber(self, block: str, full: bool) -> dict[str, str]:
        told = {"number": hex(len(self.receipts)), "timestamp": hex(self.evm.now_s)}
        told["hash"] = BLOCK_HASH
        return told if self.is_old else {**told, "baseFeePerGas": hex(BASE_FEE)}

    def eth_gasPrice(self) -> str:
        return hex(BASE_FEE)

    def eth_call(self, call: dict[str, str], block: str) -> str:
        trial = self.evm.copy()
        sender = to_canonical_address(call.get("from", "0x" + "00" * 20))
        value = int(call.get("value", "0x0"), 16)
        trial.fund(sender, value)
        data = bytes.fromhex(call["data"][2:])
        to = to_canonical_address(call["to"]) if "to" in call else b""
        result = trial.transact(sender, to, data, value)
        if not result.success:
            raise ValueError("execution reverted", "0x" + result.output.hex())
        return "0x" + result.output.hex()

    def eth_estimateGas(self, call: dict[str, str]) -> str:
        return hex(21_000)

    def eth_getTransactionReceipt(self, wanted: str) -> dict[str, Any] | None:
        return self.receipts.get(wanted)

    def eth_sendRawTransaction(self, raw: str) -> str:
        data = bytes.fromhex(raw[2:])
        sender = Account.recover_transaction(data)
        chain, nonce, price, gas, to, value, payload = _fields(data, self.is_old)
        if chain != CHAIN_ID:
            raise ValueError("wrong chain")
        if nonce != self.nonces.get(sender, 0):
            raise ValueError("nonce too low or too high")
        if price < BASE_FEE:
            raise ValueError("max fee per gas less than block base fee")
        self.nonces[sender] = nonce + 1
        account = to_canonical_address(sender)
        self.evm.fund(account, value)
        result = self.evm.transact(account, to, payload, value, gas)
        name = "0x" + keccak(data).hex()
        self.receipts[name] = {
            "transactionHash": name,
            "status": hex(result.success),
            "gasUsed": hex(result.gas_used),
            "blockNumber": hex(len(self.receipts) + 1),
            "contractAddress": to_checksum_address(result.created),
        }
        return name


def _fields(data: bytes, is_old: bool) -> tuple[int, int, int, int, bytes, int, bytes]:
    """Decode a transaction's chain id, nonce, gas price, gas, recipient, value and
    data.
    """
    if (data[0] == 2) is is_old:
        raise ValueError("transaction type not supported")
    if is_old:
        nonce, price, gas, to, value, payload, v, _, _ = rlp.decode(data)
        chain = (int.from_bytes(v, "big") - 35) // 2
    else:
        named, nonce, _, price, gas, to, value, payload, *_ = rlp.decode(data[1:])
        chain = int.from_bytes(named, "big")
    numbers = (int.from_bytes(each, "big") for each in (nonce, price, gas))
    return chain, *numbers, to, int.from_bytes(value, "big"), payload
