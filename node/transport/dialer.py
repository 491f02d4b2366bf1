"""Opens and maintains outbound peer connections, with one task per peer.

A node dials its configured peers. A validator or candidate also dials the other
validators and candidates that have announced an endpoint. Any other node also dials
other non-validators.

A disconnected peer is redialled with capped exponential backoff and jitter. The node
with the lower address dials first, so that two nodes that start together do not create
two connections. Refusals that need an operator's action are retried rarely and logged
once. A peer is dialled at its configured endpoint first, then at its announced ones.
"""

import asyncio
import os
import random
from collections.abc import Awaitable, Callable
from typing import Protocol

import aiohttp

from chandlery.node.chain.validators import SignatureVerifier, Signer
from chandlery.node.primitives.types import Address
from chandlery.node.transport import limits
from chandlery.node.transport.admission import (
    MIN_OUTBOUND_CONNECTIONS,
    FollowerConnectionPolicy,
)
from chandlery.node.transport.certificates import client_tls_context
from chandlery.node.transport.handshake import (
    ALTERNATIVE_PEERS_HEADER,
    LOW_PRIORITY_PEER_TAG,
    NONCE_BYTES,
    USER_AGENT,
    ChainIdentity,
    ClientProof,
    HandshakeRefused,
    Hello,
    PeerLimitReached,
    answer_challenge,
    decode_challenge,
    parse_wire_version,
)
from chandlery.node.transport.link import CertificateMismatch, WebSocketLink
from chandlery.node.transport.peer import Peer
from chandlery.node.transport.settings import DialTarget, MeshSettings


class DialerCallbacks(Protocol):
    """The methods of the connection manager (`Mesh`) that the dialer uses."""

    slots: FollowerConnectionPolicy
    settings: MeshSettings

    async def wait_until_dialable(self, address: Address) -> None:
        """Wait until the peer may be dialled and is not already connected."""
        ...

    async def next_extra_target(self) -> DialTarget:
        """Wait until this node needs an extra outbound connection, and return the node
        to dial. Only non-validators dial nodes beyond their configured peers in this
        way.
        """
        ...

    def endpoints(self, target: DialTarget) -> list[DialTarget]:
        """Return the peer's known endpoints, in the order in which to try them."""
        ...

    def on_peer_full(self, target: DialTarget, others: list[str]) -> None:
        """Handle a refusal by a peer that has reached its connection limit. `others`
        lists the nodes that the peer suggests dialling instead.
        """
        ...

    def on_dial_failed(self, target: DialTarget, reason: str, kind: str) -> None:
        """Count a failed connection attempt under the metric label `kind`, and log the
        reason the first time that it occurs.
        """
        ...


class Dialer:
    """Maintains a node's outbound connections between `start` and `stop`."""

    def __init__(
        self,
        identity: ChainIdentity,
        signer: Signer,
        verifier: SignatureVerifier,
        mesh: DialerCallbacks,
        run_peer: Callable[[Peer], Awaitable[None]],
    ) -> None:
        self._chain_identity = identity
        self._signer = signer
        self._verifier = verifier
        self._mesh = mesh
        self._serve_peer_connection = run_peer
        self._tls_context = client_tls_context() if identity.uses_tls else None
        self._random = random.Random(os.urandom(8))
        self._dial_tasks: dict[Address | int, asyncio.Task[None]] = {}

    def start(self, targets: tuple[DialTarget, ...]) -> None:
        """Start dialling the targets."""
        for target in targets:
            self.start_dialling_peer(target)
        for number in range(MIN_OUTBOUND_CONNECTIONS):
            self._dial_tasks[number] = asyncio.ensure_future(
                self._keep_dialling_discovered_peers()
            )

    def start_dialling_peer(self, target: DialTarget) -> None:
        """Start maintaining a connection to this peer, unless a task already does."""
        if target.address not in self._dial_tasks:
            self._dial_tasks[target.address] = asyncio.ensure_future(
                self._maintain_connection(target)
            )

    async def stop(self) -> None:
        """Stop dialling; existing connections are closed."""
        for task in self._dial_tasks.values():
            task.cancel()
        await asyncio.gather(*self._dial_tasks.values(), return_exceptions=True)

    async def _maintain_connection(self, target: DialTarget) -> None:
        backoff_s = limits.INITIAL_BACKOFF_S
        while True:
            await self._mesh.wait_until_dialable(target.address)
            if self._signer.address > target.address:
                await asyncio.sleep(limits.WAIT_FOR_PEER_TO_DIAL_FIRST_S)
                await self._mesh.wait_until_dialable(target.address)
            delay_s = await self._try_each_endpoint(target)
            if delay_s is None:
                backoff_s = min(backoff_s * 2, limits.BACKOFF_CAP_S)
            elif not delay_s:
                backoff_s = limits.INITIAL_BACKOFF_S
            await self._sleep_with_jitter(delay_s or backoff_s)

    async def _keep_dialling_discovered_peers(self) -> None:
        """Maintain one extra outbound connection, beyond the configured peers. Only a
        non-validator needs such a connection.
        """
        while True:
            target = await self._mesh.next_extra_target()
            try:
                await self._try_each_endpoint(target)
            finally:
                self._mesh.slots.on_dial_ended(target)
            await self._sleep_with_jitter(limits.INITIAL_BACKOFF_S)

    async def _sleep_with_jitter(self, wait_s: float) -> None:
        await asyncio.sleep(wait_s * self._random.uniform(0.5, 1.0))

    async def _try_each_endpoint(self, target: DialTarget) -> float | None:
        """Dial each endpoint of a peer in turn, and serve the connection until it ends.

        Return the seconds to wait before redialling: 0 after a successful connection,
        or None if the peer was unreachable and the usual backoff applies.
        """
        backoffs_s: list[float | None] = []
        for endpoint in self._mesh.endpoints(target):
            try:
                await self._connect_and_serve(endpoint)
                return 0.0
            except PeerLimitReached as refusal:
                self._mesh.on_peer_full(endpoint, list(refusal.alternative_peers))
                return limits.BACKOFF_AFTER_PEER_LIMIT_S
            except HandshakeRefused as refusal:
                if not refusal.is_permanent:
                    # The refusal is temporary, for example because the peer has already
                    # connected to this node.
                    return None
                self._mesh.on_dial_failed(endpoint, str(refusal), "refused there")
                backoffs_s.append(limits.BACKOFF_AFTER_REFUSAL_S)
            except (OSError, aiohttp.ClientError, TimeoutError) as error:
                reason = _describe_error(error)
                self._mesh.on_dial_failed(endpoint, reason, reason)
                backoffs_s.append(None)
        return (
            None
            if None in backoffs_s or not backoffs_s
            else limits.BACKOFF_AFTER_REFUSAL_S
        )

    async def _connect_and_serve(self, target: DialTarget) -> None:
        """Dial, authenticate, and serve the connection until it ends."""
        proof, fingerprint = await self._authenticate(target)
        agent = USER_AGENT
        if self._mesh.slots.is_follower_with_outbound_peer:
            agent = f"{agent} {LOW_PRIORITY_PEER_TAG}"
        headers = {"Authorization": proof.authorization_header(), "User-Agent": agent}
        async with asyncio.timeout(limits.HANDSHAKE_TIMEOUT_S):
            link, response = await WebSocketLink.dial(
                target, self._tls_context, fingerprint, headers
            )
        if response.status_code != 101:
            text = f"the upgrade was refused with status {response.status_code}"
            if suggested := response.headers.get_all(ALTERNATIVE_PEERS_HEADER):
                raise PeerLimitReached(text, tuple(suggested[0].split()))
            raise HandshakeRefused(text, response.status_code != 409)
        try:
            wire_version = parse_wire_version(
                " ".join(response.headers.get_all("Server"))
            )
        except HandshakeRefused as refusal:
            await link.close(str(refusal), limits.HANDSHAKE_TIMEOUT_S)
            raise
        await self._serve_peer_connection(
            Peer(target.address, target.endpoint, False, link, wire_version)
        )

    async def _authenticate(self, target: DialTarget) -> tuple[ClientProof, bytes]:
        """Send the handshake's hello request and verify the server's signed challenge.

        Return this node's signed proof of identity, and the fingerprint of the TLS
        certificate that the server must present.
        """
        scheme = "https" if self._tls_context else "http"
        hello = Hello(
            self._chain_identity, self._signer.address, os.urandom(NONCE_BYTES)
        )
        async with (
            asyncio.timeout(limits.HANDSHAKE_TIMEOUT_S),
            _new_http_session() as session,
            session.post(
                f"{scheme}://{target.endpoint}/hello",
                data=hello.encode(),
                ssl=self._tls_context or True,
                allow_redirects=False,
            ) as response,
        ):
            body = await _read_size_limited_body(
                response.content, limits.MAX_HELLO_BYTES
            )
            if response.status != 200:
                reason = body[: limits.MAX_REFUSAL_REASON_BYTES].decode(
                    "utf-8", "replace"
                )
                raise HandshakeRefused(reason, response.status != 409)
        challenge = decode_challenge(body)
        proof = answer_challenge(
            hello, challenge, target.address, self._signer, self._verifier
        )
        return proof, challenge.certificate_fingerprint


def _new_http_session() -> aiohttp.ClientSession:
    connector = aiohttp.TCPConnector(force_close=True)
    return aiohttp.ClientSession(connector=connector, auto_decompress=False)


async def _read_size_limited_body(
    stream: aiohttp.StreamReader, max_bytes: int
) -> bytes:
    body = b""
    while chunk := await stream.read(max_bytes + 1 - len(body)):
        body += chunk
        if len(body) > max_bytes:
            raise HandshakeRefused(f"an answer of more than {max_bytes} bytes")
    return body


def _describe_error(error: Exception) -> str:
    if isinstance(error, CertificateMismatch):
        return "another certificate than the one its node key signed"
    if isinstance(error, aiohttp.ClientSSLError):
        return "no TLS there: p2p.tls must be the same on all nodes"
    if isinstance(error, TimeoutError):
        return "no answer in time"
    if isinstance(error, aiohttp.ServerDisconnectedError):
        return "it closed the connection: p2p.tls must be the same on all nodes"
    cause = error.os_error if isinstance(error, aiohttp.ClientConnectorError) else error
    code = getattr(cause, "errno", None) or 0
    # Use only the OS error text. `str(error)` would repeat the endpoint and include the
    # memory addresses of Python objects.
    return (
        os.strerror(code)
        if code > 0
        else getattr(cause, "strerror", "") or (type(cause).__name__)
    )
