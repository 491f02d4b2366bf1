"""The peer handshake: two nodes authenticate each other by their node keys. No I/O.

1. Hello. The client posts its chain parameters, its address and a nonce to /hello.
2. Challenge. The server replies with its own address, a nonce, the fingerprint of its
   TLS certificate, and a signature.
3. Proof. The client requests the WebSocket upgrade. A header of that request carries
   the hello, the server's nonce and the client's signature.

Both sides sign keccak(rlp([domain, role, fingerprint, both nonces, both addresses, wire
version, chain id, genesis hash, fork digest, TLS or not])).

The client opens the WebSocket only if the server's certificate matches the signed
fingerprint. That check prevents man-in-the-middle attacks, although certificates are
self-signed and clients have none. TLS can be turned off on both sides, for measurements
only. A random value then replaces the fingerprint, and such attacks are possible.

During the upgrade, both sides also advertise their protocol version (`USER_AGENT`).

The server keeps no state for unauthenticated clients, so a flood of hellos uses no
memory. Instead, the server's nonce consists of a timestamp and a keyed hash of the
hello. A proof can be used once, and expires after a few seconds. The caller supplies
the current time and the random values.
"""

import base64
import binascii
import hmac
import re
from dataclasses import dataclass

import msgpack

from chandlery.common.ethereum import rlp
from chandlery.node.chain.genesis import Genesis
from chandlery.node.chain.validators import SignatureVerifier, Signer
from chandlery.node.consensus.codec import WIRE_VERSION
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.secp256k1 import SignatureError
from chandlery.node.primitives.types import Address, Hash32, Signature
from chandlery.node.transport.frames import FrameError, MsgpackReader
from chandlery.node.transport.limits import (
    MAX_HEADER_BYTES,
    MAX_HELLO_BYTES,
    NONCE_LIFETIME_MS,
)

SIGNING_DOMAIN = b"chandlery/peer/1"
CLIENT_ROLE = b"client"
SERVER_ROLE = b"server"
ALTERNATIVE_PEERS_HEADER = "Chandlery-Others"
"""The HTTP response header in which a node at its connection limit lists other nodes to
dial instead, separated by spaces.
"""
AUTH_SCHEME = "Chandlery "
"""The prefix of the Authorization header that carries the client's signed proof of
identity.
"""
NONCE_BYTES = 32
HELLO_FIELD_COUNT = 7


LATEST_WIRE_VERSION = 8
"""The newest peer protocol version that this release understands.

Increase this number for each new message type
(`frames.MIN_WIRE_VERSION_BY_MESSAGE_TYPE`) and each hard fork
(`MIN_WIRE_VERSION_BY_FORK`). If older releases cannot safely ignore a change, increase
WIRE_VERSION instead. Nodes refuse peers with a different WIRE_VERSION.
"""
OLDEST_WIRE_VERSION = 7
"""The oldest version that a peer may have, so that nodes can be upgraded in turn."""
USER_AGENT = f"chandlery wire/{LATEST_WIRE_VERSION}"
"""The value of the User-Agent and Server headers in the WebSocket upgrade. It
advertises this node's peer protocol version.
"""
LOW_PRIORITY_PEER_TAG = "spare"
"""A word that a non-validator appends to its User-Agent header if it already has
another connection. The server then gives it a lower priority when connection slots are
scarce.
"""
WIRE_VERSION_PATTERN = re.compile(r"(?:^| )wire/([0-9]{1,9})(?= |$)", re.ASCII)


class HandshakeRefused(Exception):
    """The handshake was refused. The message gives the reason and is sent to the peer.

    `is_permanent` means that only an operator can fix the cause, so the client should
    retry rarely. `kind` is a short label for metrics and log deduplication. It contains
    no values chosen by the peer, so that a peer cannot create unlimited labels.
    """

    def __init__(self, reason: str, is_permanent: bool = True, kind: str = "") -> None:
        super().__init__(reason)
        self.is_permanent = is_permanent
        self.metric_label = kind or reason


class PeerLimitReached(HandshakeRefused):
    """The node has reached its connection limit. `alternative_peers` lists other nodes
    to dial, each as "0xADDRESS@HOST:PORT".
    """

    def __init__(self, reason: str, alternative_peers: tuple[str, ...] = ()) -> None:
        super().__init__(reason, is_permanent=False, kind="full")
        self.alternative_peers = alternative_peers


@dataclass(frozen=True, slots=True)
class ChainIdentity:
    """The chain parameters that two peers must share."""

    chain_id: int
    genesis_hash: Hash32
    fork_digest: Hash32
    uses_tls: bool = True
    wire_version: int = WIRE_VERSION

    @classmethod
    def from_genesis(cls, genesis: Genesis, tls: bool = True) -> ChainIdentity:
        """Return the identity of the network that a genesis defines."""
        schedule = [
            [rlp.from_int(entry.height), entry.fork.encode()]
            for entry in genesis.consensus.fork_schedule
        ]
        digest = keccak256(rlp.encode(schedule))
        return cls(genesis.chain_id, genesis.digest, digest, tls)


@dataclass(frozen=True, slots=True)
class Hello:
    """The client's first message."""

    chain_identity: ChainIdentity
    address: Address
    nonce: bytes

    def encode(self) -> bytes:
        """Encode the hello as a msgpack array, which `decode_hello` parses."""
        encoded: bytes = msgpack.packb(_hello_fields(self))
        return encoded


@dataclass(frozen=True, slots=True)
class Challenge:
    """The server's response to a hello."""

    address: Address
    nonce: bytes
    certificate_fingerprint: bytes
    signature: Signature

    def encode(self) -> bytes:
        """Encode the challenge as a msgpack array, which `decode_challenge` parses."""
        encoded: bytes = msgpack.packb(
            [self.address, self.nonce, self.certificate_fingerprint, self.signature]
        )
        return encoded


@dataclass(frozen=True, slots=True)
class ClientProof:
    """The client's signature that proves ownership of its node key. It is sent with the
    WebSocket upgrade request.
    """

    hello: Hello
    server_nonce: bytes
    signature: Signature

    def authorization_header(self) -> str:
        """Return the Authorization header's value, which `decode_proof` parses."""
        fields = [*_hello_fields(self.hello), self.server_nonce, self.signature]
        return AUTH_SCHEME + base64.b64encode(msgpack.packb(fields)).decode("ascii")


def decode_hello(data: bytes) -> Hello:
    """Parse a client's hello. Raises HandshakeRefused if it is malformed."""
    try:
        reader = MsgpackReader(data, MAX_HELLO_BYTES)
        reader.expect_array(HELLO_FIELD_COUNT)
        hello = _read_hello(reader)
        _expect_end_of_input(reader)
    except FrameError as error:
        text = f"malformed hello: {error}"
        raise HandshakeRefused(text, kind="malformed hello") from error
    return hello


def decode_challenge(data: bytes) -> Challenge:
    """Parse a server's challenge. Raises HandshakeRefused if it is malformed."""
    try:
        reader = MsgpackReader(data, MAX_HELLO_BYTES)
        reader.expect_array(4)
        challenge = Challenge(
            Address(reader.read_fixed_bytes(20)),
            reader.read_fixed_bytes(NONCE_BYTES),
            reader.read_fixed_bytes(32),
            Signature(reader.read_fixed_bytes(65)),
        )
        _expect_end_of_input(reader)
    except FrameError as error:
        raise HandshakeRefused(f"malformed challenge: {error}") from error
    return challenge


def decode_proof(header: str) -> ClientProof:
    """Parse an Authorization header. Raises HandshakeRefused if it is malformed."""
    if not header.startswith(AUTH_SCHEME) or len(header) > MAX_HEADER_BYTES:
        raise HandshakeRefused("no proof: POST /hello comes first")
    try:
        data = base64.b64decode(header.removeprefix(AUTH_SCHEME), validate=True)
        reader = MsgpackReader(data, MAX_HEADER_BYTES)
        reader.expect_array(HELLO_FIELD_COUNT + 2)
        hello = _read_hello(reader)
        nonce = reader.read_fixed_bytes(NONCE_BYTES)
        proof = ClientProof(hello, nonce, Signature(reader.read_fixed_bytes(65)))
        _expect_end_of_input(reader)
    except (FrameError, binascii.Error, ValueError) as error:
        text = f"malformed proof: {error}"
        raise HandshakeRefused(text, kind="malformed proof") from error
    return proof


def parse_wire_version(agent: str) -> int:
    """Return the peer protocol version that a peer advertises in its User-Agent or
    Server header. Raises HandshakeRefused if it is too old or missing.
    """
    match = WIRE_VERSION_PATTERN.search(agent)
    if match is None or int(match[1]) < OLDEST_WIRE_VERSION:
        raise HandshakeRefused(
            f"peer protocol version {OLDEST_WIRE_VERSION} or newer is needed: upgrade "
            "chandlery on the node with the older release",
            kind="old protocol version",
        )
    return int(match[1])


def validate_chain_identity(ours: ChainIdentity, theirs: ChainIdentity) -> None:
    """Refuse a peer of another network; the error names the first difference."""
    differences = (
        ("wire version", theirs.wire_version, ours.wire_version),
        ("TLS setting (p2p.tls)", theirs.uses_tls, ours.uses_tls),
        ("chain id", theirs.chain_id, ours.chain_id),
        ("fork schedule", theirs.fork_digest.hex(), ours.fork_digest.hex()),
        ("genesis", theirs.genesis_hash.hex(), ours.genesis_hash.hex()),
    )
    for name, peer_value, own_value in differences:
        if peer_value != own_value:
            text = f"different {name}: yours {peer_value}, here {own_value}"
            raise HandshakeRefused(text, kind=f"different {name}")


class ServerHandshake:
    """The server's side of the peer handshake. `secret` is the HMAC key from which the
    server's nonces are derived.
    """

    def __init__(
        self,
        identity: ChainIdentity,
        signer: Signer,
        verifier: SignatureVerifier,
        fingerprint: bytes,
        secret: bytes,
    ) -> None:
        self._chain_identity = identity
        self._signer = signer
        self._verifier = verifier
        self._certificate_fingerprint = fingerprint
        self._nonce_hmac_key = secret
        self._used_nonces: dict[bytes, int] = {}

    def create_challenge(self, hello: Hello, at_ms: int) -> Challenge:
        """Return a signed challenge for a hello that has passed `validate_hello`."""
        nonce = self._derive_nonce(hello, at_ms)
        digest = _handshake_digest(
            SERVER_ROLE,
            self._certificate_fingerprint,
            hello,
            nonce,
            self._signer.address,
        )
        signature = self._signer.sign(digest)
        return Challenge(
            self._signer.address, nonce, self._certificate_fingerprint, signature
        )

    def verify_client_proof(self, proof: ClientProof, at_ms: int) -> Address:
        """Verify a client's signed proof of identity, and return the client's address.
        Raises HandshakeRefused.

        To prevent replay, each used nonce is stored until it expires. The caller should
        first check that the client is allowed to connect. Otherwise unauthorized
        clients could fill the nonce store.
        """
        self.validate_hello(proof.hello)
        issued_ms = int.from_bytes(proof.server_nonce[:8], "big")
        expected = self._derive_nonce(proof.hello, issued_ms)
        if not hmac.compare_digest(expected, proof.server_nonce):
            raise HandshakeRefused(
                "the nonce was not issued by this node", is_permanent=False
            )
        if not 0 <= at_ms - issued_ms <= NONCE_LIFETIME_MS:
            raise HandshakeRefused("the proof came too late", is_permanent=False)
        if proof.server_nonce in self._used_nonces:
            raise HandshakeRefused("the proof was used before", is_permanent=False)
        digest = _handshake_digest(
            CLIENT_ROLE,
            self._certificate_fingerprint,
            proof.hello,
            proof.server_nonce,
            self._signer.address,
        )
        _validate_signature(
            self._verifier, digest, proof.signature, proof.hello.address
        )
        self._expire_nonces(at_ms)
        self._used_nonces[proof.server_nonce] = at_ms
        return proof.hello.address

    def validate_hello(self, hello: Hello) -> None:
        """Raise HandshakeRefused if the client's hello comes from another network, or
        claims this node's own address.
        """
        validate_chain_identity(self._chain_identity, hello.chain_identity)
        if hello.address == self._signer.address:
            raise HandshakeRefused("this is the node itself, or one with its key")

    def _derive_nonce(self, hello: Hello, issued_ms: int) -> bytes:
        timestamp = issued_ms.to_bytes(8, "big")
        mac = hmac.digest(self._nonce_hmac_key, timestamp + hello.encode(), "sha256")
        return timestamp + mac[: NONCE_BYTES - 8]

    def _expire_nonces(self, at_ms: int) -> None:
        expired = [
            n
            for n, used_ms in self._used_nonces.items()
            if at_ms - used_ms > NONCE_LIFETIME_MS
        ]
        for nonce in expired:
            del self._used_nonces[nonce]


def answer_challenge(
    hello: Hello,
    challenge: Challenge,
    expected: Address,
    signer: Signer,
    verifier: SignatureVerifier,
) -> ClientProof:
    """Verify the server's challenge and return the client's proof.

    Raises HandshakeRefused if the server has an unexpected key or an invalid signature.
    """
    if challenge.address == signer.address:
        raise HandshakeRefused("this is the node itself, or one with its key")
    if challenge.address != expected:
        raise HandshakeRefused(
            f"0x{challenge.address.hex()} answers there: "
            "correct the address in p2p.peers"
        )
    fingerprint = challenge.certificate_fingerprint
    nonce = challenge.nonce
    digest = _handshake_digest(
        SERVER_ROLE, fingerprint, hello, nonce, challenge.address
    )
    _validate_signature(verifier, digest, challenge.signature, expected)
    digest = _handshake_digest(
        CLIENT_ROLE, fingerprint, hello, nonce, challenge.address
    )
    return ClientProof(hello, nonce, signer.sign(digest))


def _validate_signature(
    verifier: SignatureVerifier, digest: Hash32, signature: bytes, expected: Address
) -> None:
    try:
        author = verifier.recover_signer(digest, signature)
    except SignatureError as error:
        raise HandshakeRefused(f"the signature is invalid: {error}") from error
    if author != expected:
        raise HandshakeRefused("the signature does not match the claimed address")


def _handshake_digest(
    role: bytes, fingerprint: bytes, hello: Hello, nonce: bytes, server: Address
) -> Hash32:
    identity = hello.chain_identity
    return keccak256(
        rlp.encode(
            [
                SIGNING_DOMAIN,
                role,
                fingerprint,
                hello.nonce,
                nonce,
                hello.address,
                server,
                rlp.from_int(identity.wire_version),
                rlp.from_int(identity.chain_id),
                identity.genesis_hash,
                identity.fork_digest,
                rlp.from_int(int(identity.uses_tls)),
            ]
        )
    )


def _hello_fields(hello: Hello) -> list[object]:
    identity = hello.chain_identity
    return [
        identity.wire_version,
        int(identity.uses_tls),
        identity.chain_id,
        identity.fork_digest,
        identity.genesis_hash,
        hello.address,
        hello.nonce,
    ]


def _read_hello(reader: MsgpackReader) -> Hello:
    wire_version = reader.read_int()
    tls = bool(reader.read_int(1))
    chain_id = reader.read_int()
    fork_digest = Hash32(reader.read_fixed_bytes(32))
    genesis_hash = Hash32(reader.read_fixed_bytes(32))
    identity = ChainIdentity(chain_id, genesis_hash, fork_digest, tls, wire_version)
    return Hello(
        identity,
        Address(reader.read_fixed_bytes(20)),
        reader.read_fixed_bytes(NONCE_BYTES),
    )


def _expect_end_of_input(reader: MsgpackReader) -> None:
    if not reader.is_at_end:
        raise FrameError("more than expected")
