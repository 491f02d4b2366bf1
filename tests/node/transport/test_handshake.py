"""Tests of both sides of the handshake, and of wire version negotiation."""

from dataclasses import replace
from pathlib import Path

import msgpack
import pytest

from chandlery.node.chain.changes import SINCE_WIRE, Change
from chandlery.node.chain.genesis import ConsensusConfig
from chandlery.node.chain.hardforks import Hardfork
from chandlery.node.chain.validators import Secp256k1Verifier
from chandlery.node.consensus.codec import WIRE_VERSION
from chandlery.node.gossip.messages import Unlinked
from chandlery.node.primitives.types import Address, Hash32, Signature
from chandlery.node.transport import dialer, listener
from chandlery.node.transport.handshake import (
    AGENT,
    AGENT_OF,
    NEWEST_WIRE,
    ChainIdentity,
    Challenge,
    ClientProof,
    HandshakeRefused,
    Hello,
    ServerSide,
    decode_challenge,
    decode_hello,
    decode_proof,
    prove,
    validate_identity,
    wire_version_of,
    wire_version_with,
)
from chandlery.node.transport.limits import NONCE_LIFETIME_MS
from chandlery.node.transport.settings import DialTarget
from tests.node.transport.loopback import KEYS, STATUS, genesis_of, loopback

IDENTITY = ChainIdentity.of(genesis_of(KEYS[:2]))
CLIENT, SERVER, OTHER = KEYS[:3]
FINGERPRINT = b"\xfe" * 32
VERIFIER = Secp256k1Verifier()
HELLO = Hello(IDENTITY, CLIENT.address, b"\x01" * 32)


def server(
    identity: ChainIdentity = IDENTITY, fingerprint: bytes = FINGERPRINT
) -> ServerSide:
    return ServerSide(identity, SERVER, VERIFIER, fingerprint, b"secret" * 5)


def proof_for(side: ServerSide, at_ms: int = 0, hello: Hello = HELLO) -> ClientProof:
    challenge = side.challenge(hello, at_ms)
    return prove(hello, challenge, SERVER.address, CLIENT, VERIFIER)


def test_both_sides_end_up_knowing_each_other() -> None:
    side = server()
    hello = decode_hello(HELLO.encode())
    assert hello == HELLO
    challenge = decode_challenge(side.challenge(hello, 5).encode())
    assert challenge.address == SERVER.address
    assert challenge.fingerprint == FINGERPRINT
    proof = prove(hello, challenge, SERVER.address, CLIENT, VERIFIER)
    assert decode_proof(proof.header()) == proof
    assert side.verify(decode_proof(proof.header()), 6) == CLIENT.address


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"wire_version": WIRE_VERSION + 1}, "different wire version: yours 3, here 2"),
        ({"tls": False}, "different TLS setting"),
        ({"chain_id": 1}, "different chain id: yours 1, here 7001"),
        ({"fork_digest": Hash32(bytes(32))}, "different fork schedule"),
        ({"genesis_hash": Hash32(bytes(32))}, "different genesis"),
    ],
)
def test_another_network_is_refused_with_the_first_difference(
    change: dict[str, object], reason: str
) -> None:
    theirs = replace(IDENTITY, **change)  # type: ignore[arg-type]
    hello = replace(HELLO, identity=theirs)
    with pytest.raises(HandshakeRefused, match=reason) as refused:
        server().validate(hello)
    assert refused.value.is_permanent
    validate_identity(IDENTITY, replace(IDENTITY))


def test_a_fork_schedule_is_part_of_the_identity() -> None:
    genesis = genesis_of(KEYS[:2])
    assert ChainIdentity.of(genesis).genesis_hash == genesis.digest
    assert ChainIdentity.of(genesis, tls=False) == replace(IDENTITY, tls=False)


def test_the_node_itself_is_no_peer() -> None:
    with pytest.raises(HandshakeRefused, match="the node itself"):
        server().validate(replace(HELLO, address=SERVER.address))
    challenge = server().challenge(HELLO, 0)
    with pytest.raises(HandshakeRefused, match="the node itself"):
        prove(HELLO, challenge, SERVER.address, SERVER, VERIFIER)


def test_a_server_must_have_the_expected_key() -> None:
    challenge = server().challenge(HELLO, 0)
    with pytest.raises(HandshakeRefused, match=r"p2p\.peers"):
        prove(HELLO, challenge, OTHER.address, CLIENT, VERIFIER)
    claimed = replace(challenge, address=OTHER.address)
    with pytest.raises(HandshakeRefused, match="not match the claimed address"):
        prove(HELLO, claimed, OTHER.address, CLIENT, VERIFIER)


@pytest.mark.parametrize("field", ["nonce", "fingerprint", "signature"])
def test_a_challenge_that_was_changed_on_the_way_is_refused(field: str) -> None:
    challenge = server().challenge(HELLO, 0)
    changed = bytes([getattr(challenge, field)[0] ^ 1]) + getattr(challenge, field)[1:]
    with pytest.raises(HandshakeRefused, match="the signature"):
        prove(
            HELLO,
            replace(challenge, **{field: changed}),
            SERVER.address,
            CLIENT,
            VERIFIER,
        )


def test_a_challenge_answers_one_hello_only() -> None:
    challenge = server().challenge(HELLO, 0)
    other = replace(HELLO, nonce=b"\x02" * 32)
    with pytest.raises(HandshakeRefused, match="not match the claimed address"):
        prove(other, challenge, SERVER.address, CLIENT, VERIFIER)


def test_a_proof_is_good_once_and_for_a_few_seconds() -> None:
    side = server()
    proof = proof_for(side, at_ms=1_000)
    with pytest.raises(HandshakeRefused, match="too late"):
        side.verify(proof, 1_001 + NONCE_LIFETIME_MS)
    with pytest.raises(HandshakeRefused, match="too late"):
        side.verify(proof, 999)
    assert side.verify(proof, 1_000 + NONCE_LIFETIME_MS) == CLIENT.address
    with pytest.raises(HandshakeRefused, match="used before") as refused:
        side.verify(proof, 1_000 + NONCE_LIFETIME_MS)
    assert not refused.value.is_permanent


def test_used_proofs_are_forgotten_after_their_lifetime() -> None:
    side = server()
    for at in range(20):
        hello = replace(HELLO, nonce=bytes([at]) * 32)
        at_ms = at * (NONCE_LIFETIME_MS + 1)
        side.verify(proof_for(side, at_ms, hello), at_ms)
        assert len(side._used) == 1


def test_a_proof_is_bound_to_this_servers_nonce_and_certificate() -> None:
    proof = proof_for(server())
    stranger = ServerSide(IDENTITY, SERVER, VERIFIER, FINGERPRINT, b"another secret")
    with pytest.raises(HandshakeRefused, match="nonce was not issued"):
        stranger.verify(proof, 0)
    renewed = server(fingerprint=b"\xfd" * 32)
    with pytest.raises(HandshakeRefused, match="not match the claimed address"):
        renewed.verify(proof, 0)


def test_a_proof_cannot_be_turned_into_somebody_elses() -> None:
    side = server()
    proof = proof_for(side)
    for changed in (
        replace(proof, hello=replace(HELLO, address=OTHER.address)),
        replace(proof, hello=replace(HELLO, nonce=b"\x09" * 32)),
        replace(proof, server_nonce=bytes(32)),
    ):
        with pytest.raises(HandshakeRefused, match="nonce was not issued"):
            side.verify(changed, 0)
    # The role is signed, so a server's signature cannot be reflected as a client's.
    challenge = side.challenge(replace(HELLO, address=OTHER.address), 0)
    reflected = ClientProof(
        replace(HELLO, address=OTHER.address), challenge.nonce, challenge.signature
    )
    with pytest.raises(HandshakeRefused, match="not match the claimed address"):
        side.verify(reflected, 0)
    broken = replace(proof, signature=Signature(bytes(65)))
    with pytest.raises(HandshakeRefused, match="the signature is invalid"):
        side.verify(broken, 0)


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


def test_malformed_proofs_are_refused() -> None:
    good = proof_for(server()).header()
    for header in ("", "Basic abc", "Chandlery " + "A" * 3_000):
        with pytest.raises(HandshakeRefused, match="no proof"):
            decode_proof(header)
    for header in (good[:-8], good + "AAAA", good + "!", "Chandlery \u00e9"):
        with pytest.raises(HandshakeRefused, match="malformed proof"):
            decode_proof(header)


def test_a_hello_fits_its_limit_with_the_largest_numbers() -> None:
    identity = ChainIdentity(
        2**63 - 1, Hash32(bytes(32)), Hash32(bytes(32)), True, 2**63 - 1
    )
    hello = Hello(identity, Address(b"\xff" * 20), b"\xff" * 32)
    assert decode_hello(hello.encode()) == hello
    challenge = Challenge(SERVER.address, bytes(32), bytes(32), Signature(b"\xff" * 65))
    assert decode_challenge(challenge.encode()) == challenge


# Peers announce which messages they understand, but the first release does not.

FIRST_RELEASE = "Python/3.11 aiohttp/3.12.15"
"""The first release's agent string, as client and as server."""


@pytest.mark.parametrize(
    ("agent", "version"),
    [
        (AGENT, NEWEST_WIRE),
        ("chandlery wire/7 more/1", 7),
        ("", WIRE_VERSION),
        (FIRST_RELEASE, WIRE_VERSION),
        ("wire/1", WIRE_VERSION),
        ("wire/x firewire/9", WIRE_VERSION),
        (f"wire/{'9' * 32}", WIRE_VERSION),
    ],
)
def test_whatever_a_peer_calls_itself_gives_a_version(agent: str, version: int) -> None:
    assert wire_version_of(agent) == version


@pytest.mark.parametrize("side", [dialer, listener])
async def test_a_peer_of_the_first_release_gets_only_what_it_knows(
    tmp_path: Path, side: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first release treats an unknown message as a violation and disconnects."""
    monkeypatch.setattr(side, "AGENT", FIRST_RELEASE)
    async with loopback(tmp_path) as network:
        one, other = await network.start_all()
        is_old = one.mesh.peers()[0].inbound == (side is listener)
        old, new = (one, other) if is_old else (other, one)
        assert new.mesh.peers()[0].wire_version == WIRE_VERSION
        assert old.mesh.peers()[0].wire_version == NEWEST_WIRE
        new.mesh.broadcast(Unlinked(()))
        new.mesh.send(old.address, Unlinked(()))
        new.mesh.broadcast(STATUS)
        old.mesh.broadcast(Unlinked(()))
        await old.inbox.until(lambda: bool(old.inbox.messages))
        await new.inbox.until(lambda: bool(new.inbox.messages))
        assert old.inbox.messages == [(new.address, STATUS)]
        assert new.inbox.messages == [(old.address, Unlinked(()))]


def test_who_cannot_run_a_hard_fork_does_not_look_as_if() -> None:
    """The native executor may be an older build than the node."""
    assert wire_version_with(max(Hardfork)) == NEWEST_WIRE >= max(SINCE_WIRE.values())
    change = Change.of(ConsensusConfig(), 50)
    for fork in (Hardfork.PRAGUE, Hardfork.OSAKA):
        told = wire_version_of(AGENT_OF.format(wire_version_with(fork)))
        assert change.is_followed_by(told)
        osaka = change._replace(fork=Hardfork.OSAKA)
        assert osaka.is_followed_by(told) == (fork == Hardfork.OSAKA)


async def test_a_node_calls_itself_what_its_settings_say(tmp_path: Path) -> None:
    """The agent string applies to both the client and the server role."""
    async with loopback(tmp_path, KEYS[:3]) as network:
        older = await network.start(KEYS[0])
        older.mesh.settings = replace(older.mesh.settings, agent=AGENT_OF.format(4))
        other = await network.start(KEYS[1], dial=[older])
        await other.inbox.until(lambda: other.sees(older))
        third = await network.start(KEYS[2])
        target = DialTarget(third.address, "127.0.0.1", third.mesh.port)
        older.mesh._dialer.aim(target)
        await third.inbox.until(lambda: third.sees(older))
        for node in (other, third):
            [told] = [peer.wire_version for peer in node.mesh.peers()]
            assert told == 4
