"""Tests of both sides of the handshake, and of wire version negotiation."""

import asyncio
from dataclasses import replace
from pathlib import Path

import msgpack
import pytest

from chandlery.common.timing import wait_until
from chandlery.node.chain.changes import MIN_WIRE_VERSION_BY_FORK
from chandlery.node.chain.hardforks import HARDFORKS_FOR_NEW_NETWORKS
from chandlery.node.chain.validators import Secp256k1Verifier
from chandlery.node.consensus.codec import WIRE_VERSION
from chandlery.node.gossip.messages import GetBlockCopy
from chandlery.node.primitives.types import Address, Hash32, Signature
from chandlery.node.transport import dialer, listener
from chandlery.node.transport.handshake import (
    LATEST_WIRE_VERSION,
    USER_AGENT,
    ChainIdentity,
    Challenge,
    ClientProof,
    HandshakeRefused,
    Hello,
    ServerHandshake,
    answer_challenge,
    decode_challenge,
    decode_hello,
    decode_proof,
    parse_wire_version,
    validate_chain_identity,
)
from chandlery.node.transport.limits import NONCE_LIFETIME_MS
from tests.node.transport.loopback import KEYS, STATUS, genesis_of, loopback

IDENTITY = ChainIdentity.from_genesis(genesis_of(KEYS[:2]))
CLIENT, SERVER, OTHER = KEYS[:3]
FINGERPRINT = b"\xfe" * 32
VERIFIER = Secp256k1Verifier()
HELLO = Hello(IDENTITY, CLIENT.address, b"\x01" * 32)


def server(
    identity: ChainIdentity = IDENTITY, fingerprint: bytes = FINGERPRINT
) -> ServerHandshake:
    return ServerHandshake(identity, SERVER, VERIFIER, fingerprint, b"secret" * 5)


def proof_for(
    side: ServerHandshake, at_ms: int = 0, hello: Hello = HELLO
) -> ClientProof:
    challenge = side.create_challenge(hello, at_ms)
    return answer_challenge(hello, challenge, SERVER.address, CLIENT, VERIFIER)


def test_handshake_authenticates_both_sides() -> None:
    side = server()
    hello = decode_hello(HELLO.encode())
    assert hello == HELLO
    challenge = decode_challenge(side.create_challenge(hello, 5).encode())
    assert challenge.address == SERVER.address
    assert challenge.certificate_fingerprint == FINGERPRINT
    proof = answer_challenge(hello, challenge, SERVER.address, CLIENT, VERIFIER)
    assert decode_proof(proof.authorization_header()) == proof
    assert (
        side.verify_client_proof(decode_proof(proof.authorization_header()), 6)
        == CLIENT.address
    )


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"wire_version": WIRE_VERSION + 1}, "different wire version: yours 3, here 2"),
        ({"uses_tls": False}, "different TLS setting"),
        ({"chain_id": 1}, "different chain id: yours 1, here 7001"),
        ({"fork_digest": Hash32(bytes(32))}, "different fork schedule"),
        ({"genesis_hash": Hash32(bytes(32))}, "different genesis"),
    ],
)
def test_handshake_from_another_network_is_rejected_naming_the_mismatch(
    change: dict[str, object], reason: str
) -> None:
    theirs = replace(IDENTITY, **change)  # type: ignore[arg-type]
    hello = replace(HELLO, chain_identity=theirs)
    with pytest.raises(HandshakeRefused, match=reason) as refused:
        server().validate_hello(hello)
    assert refused.value.is_permanent
    validate_chain_identity(IDENTITY, replace(IDENTITY))


def test_chain_identity_is_derived_from_genesis_and_tls_setting() -> None:
    genesis = genesis_of(KEYS[:2])
    assert ChainIdentity.from_genesis(genesis).genesis_hash == genesis.digest
    assert ChainIdentity.from_genesis(genesis, tls=False) == replace(
        IDENTITY, uses_tls=False
    )


def test_handshake_with_own_address_is_rejected() -> None:
    with pytest.raises(HandshakeRefused, match="the node itself"):
        server().validate_hello(replace(HELLO, address=SERVER.address))
    challenge = server().create_challenge(HELLO, 0)
    with pytest.raises(HandshakeRefused, match="the node itself"):
        answer_challenge(HELLO, challenge, SERVER.address, SERVER, VERIFIER)


def test_client_rejects_a_server_with_an_unexpected_key() -> None:
    challenge = server().create_challenge(HELLO, 0)
    with pytest.raises(HandshakeRefused, match=r"p2p\.peers"):
        answer_challenge(HELLO, challenge, OTHER.address, CLIENT, VERIFIER)
    claimed = replace(challenge, address=OTHER.address)
    with pytest.raises(HandshakeRefused, match="not match the claimed address"):
        answer_challenge(HELLO, claimed, OTHER.address, CLIENT, VERIFIER)


@pytest.mark.parametrize("field", ["nonce", "certificate_fingerprint", "signature"])
def test_tampered_handshake_challenge_is_rejected(field: str) -> None:
    challenge = server().create_challenge(HELLO, 0)
    changed = bytes([getattr(challenge, field)[0] ^ 1]) + getattr(challenge, field)[1:]
    with pytest.raises(HandshakeRefused, match="the signature"):
        answer_challenge(
            HELLO,
            replace(challenge, **{field: changed}),
            SERVER.address,
            CLIENT,
            VERIFIER,
        )


def test_handshake_challenge_made_for_another_client_nonce_is_rejected() -> None:
    challenge = server().create_challenge(HELLO, 0)
    other = replace(HELLO, nonce=b"\x02" * 32)
    with pytest.raises(HandshakeRefused, match="not match the claimed address"):
        answer_challenge(other, challenge, SERVER.address, CLIENT, VERIFIER)


def test_handshake_proof_is_rejected_if_reused_or_expired() -> None:
    side = server()
    proof = proof_for(side, at_ms=1_000)
    with pytest.raises(HandshakeRefused, match="too late"):
        side.verify_client_proof(proof, 1_001 + NONCE_LIFETIME_MS)
    with pytest.raises(HandshakeRefused, match="too late"):
        side.verify_client_proof(proof, 999)
    assert side.verify_client_proof(proof, 1_000 + NONCE_LIFETIME_MS) == CLIENT.address
    with pytest.raises(HandshakeRefused, match="used before") as refused:
        side.verify_client_proof(proof, 1_000 + NONCE_LIFETIME_MS)
    assert not refused.value.is_permanent


def test_used_handshake_nonces_are_purged_after_they_expire() -> None:
    side = server()
    for at in range(20):
        hello = replace(HELLO, nonce=bytes([at]) * 32)
        at_ms = at * (NONCE_LIFETIME_MS + 1)
        side.verify_client_proof(proof_for(side, at_ms, hello), at_ms)
        assert len(side._used_nonces) == 1


def test_handshake_proof_is_rejected_by_server_with_other_nonce_or_certificate() -> (
    None
):
    proof = proof_for(server())
    stranger = ServerHandshake(
        IDENTITY, SERVER, VERIFIER, FINGERPRINT, b"another secret"
    )
    with pytest.raises(HandshakeRefused, match="nonce was not issued"):
        stranger.verify_client_proof(proof, 0)
    renewed = server(fingerprint=b"\xfd" * 32)
    with pytest.raises(HandshakeRefused, match="not match the claimed address"):
        renewed.verify_client_proof(proof, 0)


def test_handshake_proof_with_altered_address_nonce_or_signature_is_rejected() -> None:
    side = server()
    proof = proof_for(side)
    for changed in (
        replace(proof, hello=replace(HELLO, address=OTHER.address)),
        replace(proof, hello=replace(HELLO, nonce=b"\x09" * 32)),
        replace(proof, server_nonce=bytes(32)),
    ):
        with pytest.raises(HandshakeRefused, match="nonce was not issued"):
            side.verify_client_proof(changed, 0)
    # The role is signed, so a server's signature cannot be reflected as a client's.
    challenge = side.create_challenge(replace(HELLO, address=OTHER.address), 0)
    reflected = ClientProof(
        replace(HELLO, address=OTHER.address), challenge.nonce, challenge.signature
    )
    with pytest.raises(HandshakeRefused, match="not match the claimed address"):
        side.verify_client_proof(reflected, 0)
    broken = replace(proof, signature=Signature(bytes(65)))
    with pytest.raises(HandshakeRefused, match="the signature is invalid"):
        side.verify_client_proof(broken, 0)


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\x97",
        msgpack.packb([1]),
        HELLO.encode()[:-1],
        HELLO.encode() + b"\x00",
        bytes(600),
    ],
)
def test_malformed_handshakes_are_refused(data: bytes) -> None:
    with pytest.raises(HandshakeRefused, match="malformed hello"):
        decode_hello(data)
    with pytest.raises(HandshakeRefused, match="malformed challenge"):
        decode_challenge(data)


def test_malformed_handshake_authorization_header_is_rejected() -> None:
    good = proof_for(server()).authorization_header()
    for header in ("", "Basic abc", "Chandlery " + "A" * 3_000):
        with pytest.raises(HandshakeRefused, match="no proof"):
            decode_proof(header)
    for header in (good[:-8], good + "AAAA", good + "!", "Chandlery \u00e9"):
        with pytest.raises(HandshakeRefused, match="malformed proof"):
            decode_proof(header)


def test_hello_with_maximum_field_values_fits_size_limit() -> None:
    identity = ChainIdentity(
        2**63 - 1, Hash32(bytes(32)), Hash32(bytes(32)), True, 2**63 - 1
    )
    hello = Hello(identity, Address(b"\xff" * 20), b"\xff" * 32)
    assert decode_hello(hello.encode()) == hello
    challenge = Challenge(SERVER.address, bytes(32), bytes(32), Signature(b"\xff" * 65))
    assert decode_challenge(challenge.encode()) == challenge


# Peers announce which messages they understand, but the first release does not.


@pytest.mark.parametrize(
    ("agent", "version"),
    [(USER_AGENT, LATEST_WIRE_VERSION), ("chandlery wire/7 more/1", 7)],
)
def test_protocol_version_is_parsed_from_the_peer_user_agent_string(
    agent: str, version: int
) -> None:
    assert parse_wire_version(agent) == version


@pytest.mark.parametrize(
    "agent", ["", "chandlery wire/6", "wire/x firewire/9", f"wire/{'9' * 32}"]
)
def test_old_or_missing_protocol_version_is_refused(agent: str) -> None:
    with pytest.raises(HandshakeRefused, match="version 7 or newer"):
        parse_wire_version(agent)


@pytest.mark.parametrize("side", [dialer, listener])
async def test_peer_on_version_6_is_not_connected(
    tmp_path: Path,
    side: object,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(side, "USER_AGENT", "chandlery wire/6")
    caplog.set_level("INFO")
    async with loopback(tmp_path) as network:
        server = await network.start(KEYS[0])
        client = await network.start(KEYS[1], dial=[server])
        await asyncio.to_thread(
            wait_until, lambda: "version 7 or newer" in caplog.text, "the refusal", 60
        )
        assert not (server if side is dialer else client).mesh.peers()


@pytest.mark.parametrize("side", [dialer, listener])
async def test_peer_on_version_7_is_not_sent_newer_message_types(
    tmp_path: Path, side: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A peer treats an unknown message as a violation and disconnects."""
    monkeypatch.setattr(side, "USER_AGENT", "chandlery wire/7")
    request = GetBlockCopy(1, 1)
    async with loopback(tmp_path) as network:
        one, other = await network.start_all()
        is_old = one.mesh.peers()[0].inbound == (side is listener)
        old, new = (one, other) if is_old else (other, one)
        assert new.mesh.peers()[0].wire_version == 7
        assert old.mesh.peers()[0].wire_version == LATEST_WIRE_VERSION
        new.mesh.broadcast(request)
        new.mesh.send(old.address, request)
        new.mesh.broadcast(STATUS)
        old.mesh.broadcast(request)
        await old.inbox.until(lambda: bool(old.inbox.messages))
        await new.inbox.until(lambda: bool(new.inbox.messages))
        assert old.inbox.messages == [(new.address, STATUS)]
        assert new.inbox.messages == [(old.address, request)]


def test_this_protocol_version_supports_every_hard_fork() -> None:
    assert MIN_WIRE_VERSION_BY_FORK.keys() == set(HARDFORKS_FOR_NEW_NETWORKS)
    assert max(MIN_WIRE_VERSION_BY_FORK.values()) <= LATEST_WIRE_VERSION
