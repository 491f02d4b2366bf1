"""Feed hostile input to every parser of a node. `test_parsers` runs this script.

    python -m tests.node.hostile.parsers [SEED [ROUNDS]]

Memory is limited, and each input may use CPU_S of CPU time. py-evm is imported because
it raises the recursion limit beyond the stack size. Each input must be parsed, or be
rejected with the parser's own error. ROUNDS is the number of mutations per valid input.
"""

import asyncio
import contextlib
import gzip
import io
import resource
import signal
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any

import orjson

from chandlery.common.ethereum import rlp
from chandlery.common.processes.control import ControlServer
from chandlery.contract_testing.devchain.node import DevNode, DevSettings
from chandlery.node.chain.block import Block, Header, decode_receipt
from chandlery.node.chain.transaction import (
    UnsupportedTransactionType,
    decode_transaction,
)
from chandlery.node.chain.validators import CommitCertificate, Secp256k1Verifier
from chandlery.node.cli.main import main as run_command
from chandlery.node.consensus import codec
from chandlery.node.rpc.errors import INTERNAL_ERROR
from chandlery.node.transport.frames import FrameError, decode_frames, encode_frame
from chandlery.node.transport.handshake import (
    HandshakeRefused,
    decode_challenge,
    decode_hello,
    decode_proof,
)
from tests.node.chain.made_chain import MadeChain, placed_log, receipt_of
from tests.node.chain.test_proofs import document_of
from tests.node.execution.signing import Draft, authorization
from tests.node.transport.test_frames import DOMAIN, MESSAGES, consensus
from tests.node.transport.test_handshake import HELLO, proof_for, server

# Inputs are deep, wide or huge values in each format that a node reads, and seeded
# mutations of valid values. `size` is a shape's approximate size in bytes.

Shape = tuple[str, bytes]


def json_shapes(size: int) -> Iterator[Shape]:
    """Yield extreme JSON values, some of them truncated."""
    yield "open lists", b"[" * size
    yield "lists in lists", b"[" * (size // 2) + b"]" * (size // 2)
    yield "objects in objects", b'{"a":' * (size // 6) + b"1" + b"}" * (size // 6)
    yield "a thousand levels", b"[" * 1_000 + b"]" * 1_000
    yield "a text of lists", b'"' + b"[" * size + b'"'
    yield "many lists", b"[" + b"[]," * (size // 3) + b"[]]"
    yield "many objects", b"[" + b"{}," * (size // 3) + b"{}]"
    names = (b'"%x":0' % number for number in range(size // 10))
    yield "many names", b"{" + b",".join(names) + b"}"
    yield "one name many times", b"{" + b'"a":0,' * (size // 6) + b'"a":0}'
    yield "a long text", b'"' + b"a" * size + b'"'
    yield "a long hex text", b'"0x' + b"f" * size + b'"'
    yield "a text of escapes", b'"' + rb"\u0000" * (size // 6) + b'"'
    yield "a long number", b"9" * size
    yield "a long fraction", b"0." + b"3" * size
    yield "a large exponent", b"1e999999999"


def rlp_shapes(size: int) -> Iterator[Shape]:
    """Yield extreme RLP items, some of them malformed."""
    yield "lists in lists", _nested(size)
    yield "many lists", _list_of(b"\xc0" * size)
    yield "many strings", _list_of(b"\x80" * size)
    yield "a long string", _header(size, 0x80) + bytes(size)
    yield "a claimed list", b"\xff" + b"\xff" * 8
    yield "a claimed string", b"\xbf" + b"\x7f" * 8
    yield "open lists", b"\xc1" * size


def msgpack_shapes(size: int) -> Iterator[Shape]:
    """Yield extreme MessagePack frames, some of them malformed."""
    yield "arrays in arrays", b"\x91" * size
    yield "many arrays", b"\xdd" + size.to_bytes(4, "big") + b"\x90" * size
    yield "many frames", b"\x91\x04" * (size // 2)
    yield "a long binary", b"\xc6" + size.to_bytes(4, "big") + bytes(size)
    for first in b"\xc6\xc9\xdb\xdd\xdf":  # binary, extension, text, array, map
        yield f"a claimed 0x{first:x}", bytes([first]) + b"\xff" * 4
        yield f"0x{first:x} in a frame", b"\x92\x01" + bytes([first]) + b"\xff" * 4


def spoiled(random: Random, sound: bytes) -> bytes:
    """Mutate valid input by truncating, flipping, duplicating or inflating a length."""
    raw = bytearray(sound)
    for _ in range(random.randint(1, 4)):
        at = random.randrange(len(raw))
        match random.randrange(5):
            case 0:
                raw[at] = random.randrange(256)
            case 1:
                raw[at] = random.choice(b"\x00\x7f\x80\xb8\xbf\xc0\xc6\xdd\xf8\xff")
            case 2:
                del raw[at : at + random.randint(1, 40)]
            case 3:
                raw[at:at] = raw[at : at + random.randint(1, 40)]
            case _:
                raw[at:at] = random.randbytes(random.randint(1, 9))
        if not raw:
            return b""
    return bytes(raw)


def _header(size: int, offset: int) -> bytes:
    if size < 56:
        return bytes([offset + size])
    length = size.to_bytes((size.bit_length() + 7) // 8, "big")
    return bytes([offset + 55 + len(length)]) + length


def _list_of(payload: bytes) -> bytes:
    return _header(len(payload), 0xC0) + payload


def _nested(size: int) -> bytes:
    """Return nested RLP lists of about `size` bytes."""
    headers, inner = [b"\xc0"], 1
    while inner < size:
        headers.append(_header(inner, 0xC0))
        inner += len(headers[-1])
    return b"".join(reversed(headers))


MEMORY_BYTES = 400_000_000
CPU_S = 3.0
BODY_BYTES = 900_000
"""Slightly less than a node's default limit on request bodies."""
PACKED_BYTES = 8_000_000
FOR_DUMPS = ("lists in lists", "many lists")
"""Shapes for state dumps, which can expand a thousandfold when decompressed."""
MESSAGE_BYTES = 60_000
PARAMETER_BYTES = 40_000
FOR_METHODS = ("a text of lists", "many names", "a long hex text", "a long number")
"""Shapes for parameters. Deeply nested ones would be rejected before the method."""
CALL = b'{"jsonrpc":"2.0","id":1,"method":"%b","params":[%b]}'
AT = b'"0xf39fd6e51aad88f6f4ce6ab8827279cfffb92266"'
REFUSED = (rlp.RlpError, UnsupportedTransactionType, codec.MessageInvalid, FrameError)


class TooSlow(BaseException):
    """Raised when an input takes more than CPU_S."""


@dataclass(frozen=True)
class Parser:
    """A parser whose `read` must return, or raise REFUSED or HandshakeRefused."""

    name: str
    read: Callable[[bytes], object]
    shapes: Callable[[int], Iterable[Shape]]
    sound: Sequence[bytes] = ()


def parsers(node: DevNode) -> Iterator[Parser]:
    """Yield the parsers that take raw bytes."""
    chain = MadeChain()
    receipt = receipt_of(placed_log(7))
    chain.add(receipt)
    block, certificate = chain.block(1), chain.commit_certificate_at(1)
    assert block is not None
    assert certificate is not None
    slots = [(bytes(20), [1, 2, 3])] * 3
    transactions = [
        Draft(type=0).sign("alice"),
        Draft(type=1, access_list=slots).sign("alice"),
        Draft(data=bytes(40), access_list=slots).sign("alice"),
        Draft(type=4, authorizations=[authorization("bob", bytes(20), 0)]).sign(
            "alice"
        ),
    ]
    yield Parser("rlp", rlp.decode, rlp_shapes, [receipt])
    yield Parser("rlp list", rlp.split_list, rlp_shapes, [receipt])
    yield Parser("header", Header.decode, rlp_shapes, [block.header.encoded])
    yield Parser("block", Block.decode, rlp_shapes, [block.encode()])
    yield Parser("certificate", CommitCertificate.decode, rlp_shapes, [certificate])
    yield Parser("receipt", decode_receipt, rlp_shapes, [receipt])
    yield Parser("transaction", decode_transaction, rlp_shapes, transactions)
    recover = node.chain.executor.recover_senders
    yield Parser("senders", lambda raw: recover([raw]), rlp_shapes, transactions)
    votes = [codec.encode_message(m) for m in MESSAGES if hasattr(m, "signed")]
    verifier = Secp256k1Verifier()
    yield Parser(
        "consensus message",
        lambda raw: codec.decode_message(raw, DOMAIN, verifier),
        rlp_shapes,
        votes,
    )
    small = [frame for frame in map(encode_frame, MESSAGES) if len(frame) < 2_000]
    yield Parser(
        "frames", lambda d: list(decode_frames(d, consensus())), msgpack_shapes, small
    )
    challenge = server().create_challenge(HELLO, 0).encode()
    proof = proof_for(server()).authorization_header().encode()
    yield Parser("hello", decode_hello, msgpack_shapes, [HELLO.encode()])
    yield Parser("challenge", decode_challenge, msgpack_shapes, [challenge])
    yield Parser(
        "proof", lambda d: decode_proof(d.decode("latin-1")), msgpack_shapes, [proof]
    )


def feed_bytes(parser: Parser, random: Random, rounds: int) -> None:
    """Feed the parser every shape, then mutations of its valid inputs."""
    inputs = [shape for size in (1_000, MESSAGE_BYTES) for shape in parser.shapes(size)]
    inputs += [
        ("spoiled", spoiled(random, sound))
        for sound in parser.sound
        for _ in range(rounds)
    ]
    for name, data in inputs:
        with limited(f"{parser.name}: {name}", data):
            try:
                parser.read(data)
            except (*REFUSED, HandshakeRefused):
                continue


async def feed_rpc(node: DevNode) -> None:
    """Send every shape as a request body, and some as parameters of each method."""
    for name, value in json_shapes(BODY_BYTES):
        await ask(node, f"body: {name}", value)
        await ask(node, f"batch: {name}", b"[%b,%b]" % (value, value))
        signed = CALL % (b"eth_signTypedData_v4", AT + b"," + value)
        await ask(node, f"typed data: {name}", signed)
    for name, value in json_shapes(PACKED_BYTES):
        if name not in FOR_DUMPS:
            continue
        packed = b'"0x%b"' % gzip.compress(value, 1).hex().encode()
        await ask(node, f"state dump: {name}", CALL % (b"anvil_loadState", packed))
    others = ("evm_", "hardhat_")  # prefixes of method aliases
    for method in sorted(node.dispatcher.method_names):
        if method.startswith(others):
            continue
        for name, value in json_shapes(PARAMETER_BYTES):
            if name not in FOR_METHODS:
                continue
            for params in (value, AT + b"," + value):
                body = CALL % (method.encode(), params)
                await ask(node, f"{method}: {name}", body)


async def ask(node: DevNode, name: str, body: bytes) -> None:
    """Assert that the response is valid JSON-RPC and not an internal error."""
    with limited(name, body):
        answer = orjson.loads(await node.dispatcher.handle_message(body) or b"[]")
        for each in answer if isinstance(answer, list) else [answer]:
            assert each.get("error", {}).get("code") != INTERNAL_ERROR, each


async def feed_control(folder: Path) -> None:
    """Send hostile lines to a supervisor's control socket, one per connection."""

    async def handle(_: str, request: dict[str, Any]) -> dict[str, Any]:
        return {"op": request["op"]}

    path = folder / "control.sock"
    control = ControlServer(path, handle)
    await control.open()
    for size in (1_000, 60_000, BODY_BYTES):
        for name, value in json_shapes(size):
            with limited(f"control: {name}", value):
                reader, writer = await asyncio.open_unix_connection(path)
                with contextlib.suppress(ConnectionError):
                    writer.write(value + b"\n")
                    writer.write_eof()
                    answer = await reader.read()
                    assert not answer or orjson.loads(answer)["ok"] is False
                writer.close()
    await control.close()


def feed_commands(folder: Path) -> None:
    """Check that `chandlery verify` and `replay` reject hostile files in one line."""
    chain = MadeChain()
    chain.add(receipt_of(placed_log(7)))
    genesis, file = folder / "genesis.json", folder / "file"
    genesis.write_bytes(orjson.dumps(chain.genesis.to_json()))
    receipt = orjson.dumps(document_of(chain, (1, 0)))
    commands = (["verify", str(file), "--trust", str(genesis)], ["replay", str(file)])
    shapes = list(json_shapes(MESSAGE_BYTES))
    shapes += [
        (
            f"a receipt with {name}",
            receipt.replace(b'"events":', b'"events":%b,"a":' % v),
        )
        for name, v in json_shapes(PARAMETER_BYTES)
    ]
    for name, value in shapes:
        file.write_bytes(value)
        for words in commands:
            with limited(f"{words[0]}: {name}", value):
                said = io.StringIO()
                with contextlib.redirect_stderr(said), contextlib.redirect_stdout(said):
                    ended = run_command(words)
                assert ended in (1, 2), said.getvalue()[:500]
                assert said.getvalue().count("\n") == 1


@contextlib.contextmanager
def limited(name: str, data: bytes) -> Iterator[None]:
    """Limit one input to CPU_S, and add its name to any failure."""
    signal.setitimer(signal.ITIMER_PROF, CPU_S)
    try:
        yield
    except BaseException as error:
        raise SystemExit(f"{name}: {error!r:.500}; {data[:100]!r}") from error
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)


def _too_slow(*_: object) -> None:
    raise TooSlow


def limit_memory() -> None:
    """Limit the address space to its current size plus MEMORY_BYTES."""
    pages = int(Path("/proc/self/statm").read_text().split()[0])
    most = pages * resource.getpagesize() + MEMORY_BYTES
    resource.setrlimit(resource.RLIMIT_AS, (most, most))


async def run(seed: str, rounds: int, folder: Path) -> None:
    """Feed hostile input to everything that a node reads."""
    node = await DevNode.open(DevSettings(executor="pyevm"))
    limit_memory()
    for parser in parsers(node):
        feed_bytes(parser, Random(f"{seed}/{parser.name}"), rounds)
    await feed_rpc(node)
    await feed_control(folder)
    await node.close()


if __name__ == "__main__":
    signal.signal(signal.SIGPROF, _too_slow)
    words = sys.argv[1:] + ["1", "50"][len(sys.argv) - 1 :]
    with tempfile.TemporaryDirectory() as name:
        asyncio.run(run(words[0], int(words[1]), Path(name)))
        feed_commands(Path(name))
