"""Coverage-guided fuzzing of the node's own parsers with atheris.

    python -m tests.node.hostile.fuzz TARGET [libFuzzer options, such as -runs=100000]

A target fails on any exception other than its parser's rejection error. The JSON-RPC
target fails on an internal error. libFuzzer prints the failing input and saves it in
the working directory.
"""

import asyncio
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import atheris
import orjson

with atheris.instrument_imports(include=["chandlery"]):
    from chandlery.contract_testing.devchain.node import DevNode, DevSettings
    from chandlery.node.config import RpcConfig
    from chandlery.node.rpc.cache import ResponseCache
    from chandlery.node.rpc.errors import INTERNAL_ERROR
    from chandlery.node.rpc.service import RpcService
    from chandlery.node.transport.handshake import HandshakeRefused
    from tests.node.hostile.parsers import REFUSED, parsers

PARSERS = {
    "rlp": (
        *("rlp", "rlp list", "header", "block"),
        *("certificate", "receipt", "transaction", "senders"),
    ),
    "consensus": ("consensus message",),
    "frames": ("frames", "hello", "challenge", "proof"),
}
ACCOUNT = "0xf39fd6e51aad88f6f4ce6ab8827279cfffb92266"
VALUES = (
    *(
        None,
        True,
        False,
        0,
        1,
        -1,
        2**63,
        2**64 - 1,
        1.5,
        1e308,
        "",
        "0x",
        "0x0",
        "0x1",
    ),
    *("latest", "pending", "earliest", "callTracer", "prestateTracer", "trace"),
    *("0x" + "f" * digits for digits in (15, 16, 17, 32, 33, 63, 64, 65)),
    *(ACCOUNT, "0x" + "00" * 19 + "01", "0x" + "00" * 32, "0x60ff5f525ff3"),
)
KEYS = (
    *("from", "to", "data", "input", "value", "gas", "gasPrice", "nonce", "type"),
    *("maxFeePerGas", "maxPriorityFeePerGas", "accessList", "authorizationList"),
    *("chainId", "address", "storageKeys", "topics", "fromBlock", "toBlock"),
    *("blockHash", "blockNumber", "balance", "code", "state", "stateDiff", "number"),
    *("time", "gasLimit", "baseFeePerGas", "feeRecipient", "prevRandao", "tracer"),
    *("tracerConfig", "timeout", "blockStateCalls", "calls", "stateOverrides"),
    *("blockOverrides", "validation", "movePrecompileToAddress", "yParity", "r", "s"),
    *("blobVersionedHashes", "maxFeePerBlobGas", ACCOUNT, "0x" + "00" * 32),
)

Target = tuple[Callable[[bytes], None], list[bytes]]
"""The function that libFuzzer calls, and its seed corpus."""


def of_bytes(node: DevNode, names: tuple[str, ...]) -> Target:
    """Return a target whose first input byte selects one of the named parsers."""
    chosen = [parser for parser in parsers(node) if parser.name in names]
    assert len(chosen) == len(names)

    def one(data: bytes) -> None:
        try:
            chosen[data[0] % len(chosen) if data else 0].read(data[1:])
        except (*REFUSED, HandshakeRefused):
            return

    return one, [bytes([n]) + s for n, each in enumerate(chosen) for s in each.sound]


def value_of(data: Any, depth: int = 0) -> Any:
    """Return a JSON value built mostly from words that the methods recognize."""
    kind = data.ConsumeIntInRange(0, 5 if depth < 6 else 2)
    size = data.ConsumeIntInRange(0, 4)
    if kind < 2:
        return data.PickValueInList(list(VALUES))
    if kind == 2:
        return "0x" + data.ConsumeBytes(data.ConsumeIntInRange(0, 40)).hex()
    if kind == 3:
        return [value_of(data, depth + 1) for _ in range(size)]
    keys = [data.PickValueInList(list(KEYS)) for _ in range(size)]
    return {key: value_of(data, depth + 1) for key in keys}


def of_rpc(node: DevNode, runner: asyncio.Runner) -> Target:
    """Return a JSON-RPC target. It omits dev methods, which may mine for hours or open
    a URL.
    """
    service = RpcService(node.chain, RpcConfig(call_gas_cap=100_000))
    dispatcher = service.dispatcher
    dispatcher.response_cache = ResponseCache(node.chain)
    methods = sorted(dispatcher.method_names - {"eth_sendRawTransactionSync"})

    def one(raw: bytes) -> None:
        data = atheris.FuzzedDataProvider(raw)
        method = data.PickValueInList(methods)
        params = [value_of(data) for _ in range(data.ConsumeIntInRange(0, 4))]
        request = {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}
        body = orjson.dumps([request] if data.ConsumeBool() else request)
        assert dispatcher.parse_message(body).methods == [method]
        answer = (
            runner.get_loop().run_until_complete(dispatcher.handle_message(body)) or b""
        )
        assert b'"code":%d' % INTERNAL_ERROR not in answer, body

    return one, [bytes([n]) * 64 for n in range(256)]


def main(target: str, options: list[str]) -> None:
    with asyncio.Runner() as runner, tempfile.TemporaryDirectory(dir=".") as corpus:
        node = runner.run(DevNode.open(DevSettings()))
        is_rpc = target == "rpc"
        one, seeds = of_rpc(node, runner) if is_rpc else of_bytes(node, PARSERS[target])
        for number, seed in enumerate(seeds):
            Path(corpus, str(number)).write_bytes(seed)
        atheris.Setup([sys.argv[0], corpus, *options], one)
        atheris.Fuzz()


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2:])
