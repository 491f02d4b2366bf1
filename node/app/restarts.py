"""The two situations in which a running node restarts itself.

One is that a validator that lost its safety log (its on-disk list of signed messages)
can safely sign again. The other is that the public JSON-RPC port has become usable.
"""

import asyncio
import errno
import logging
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Protocol

from cryptography import x509

from chandlery.common.ports import find_bind_error
from chandlery.node.chain.genesis import Genesis
from chandlery.node.chain.validators import quorum
from chandlery.node.config import PublicRpcConfig
from chandlery.node.driver.driver import Driver
from chandlery.node.driver.ports import PeerInfo
from chandlery.node.primitives.types import Address
from chandlery.node.rpc.access import (
    AutoReloadingCertificate,
    CertificateUnusable,
)
from chandlery.node.storage.directory import StateDirectory

log = logging.getLogger("chandlery")

BLOCKS_TO_WAIT_BEFORE_SIGNING = 2
POLLS_BEFORE_TRUSTING_PEER_HEIGHT = 5
"""Number of consecutive status polls for which a validator must stay connected.
Only then is its reported block height trusted to be current.
Polls are one second apart, and peers report their height every two seconds.
"""
MAX_POLLS_AWAITING_PEER_BLOCKS = 10
"""Number of status polls that a validator has to deliver the blocks that it claims.
Only polls at which this node has caught up with a quorum are counted.
"""
SAFE_TO_SIGN_POLL_INTERVAL_S = 1.0
LOST_SAFETY_LOG_REASON = (
    "its safety log was lost: it resumes signing automatically once the other "
    f"validators have made {BLOCKS_TO_WAIT_BEFORE_SIGNING} blocks without it; if they "
    "cannot, see `chandlery recover --help`"
)


class ConsensusStatusForRecovery(Protocol):
    """The fields of `DriverStatus` that `LostSafetyLogRecovery` reads."""

    @property
    def height(self) -> int: ...

    @property
    def is_syncing(self) -> bool: ...

    @property
    def validators(self) -> tuple[Address, ...]: ...

    @property
    def peers(self) -> tuple[PeerInfo, ...]: ...


class LostSafetyLogRecovery:
    """Determines when a validator that lost its log of signed messages can safely sign
    again. `last_height_unsafe_to_sign` is called once a second.

    The validator waits for BLOCKS_TO_WAIT_BEFORE_SIGNING blocks above the heights that
    a quorum of other, directly connected validators reports. It does not count itself,
    so it is one of the f faulty validators until then.
    """

    def __init__(self, own: Address) -> None:
        self._own_address = own
        self._connected_poll_count_by_peer: dict[Address, int] = {}
        """The number of consecutive polls at which each validator was connected."""
        self._initial_local_height: int | None = None
        """This node's own height when the first claim was recorded."""
        self._claimed_height_by_peer: dict[Address, int] = {}
        """The lowest height that each other validator has reported after staying
        connected for POLLS_BEFORE_TRUSTING_PEER_HEIGHT status polls.
        """
        self._polls_awaiting_peer_blocks = 0

    def last_height_unsafe_to_sign(
        self, status: ConsensusStatusForRecovery
    ) -> int | None:
        """Return the block height above which this validator can safely sign, or None
        if that height is not known yet.

        The validator has lost its log of signed messages, so it must avoid every height
        at which it may have signed before.
        """
        claims = self._track_validator_heights(status)
        if not claims or status.is_syncing:
            return None
        passed_count = sum(
            claim + BLOCKS_TO_WAIT_BEFORE_SIGNING <= status.height for claim in claims
        )
        if passed_count < quorum(len(status.validators)):
            self._polls_awaiting_peer_blocks = 0
            return None
        self._polls_awaiting_peer_blocks += 1
        if (
            passed_count < len(claims)
            and self._polls_awaiting_peer_blocks <= MAX_POLLS_AWAITING_PEER_BLOCKS
        ):
            return None
        return status.height + 1

    def _track_validator_heights(self, status: ConsensusStatusForRecovery) -> list[int]:
        """Record the validators' heights, and return those that count so far."""
        others = set(status.validators) - {self._own_address}
        heights = {p.address: p.height for p in status.peers if p.address in others}
        has_quorum = len(heights) >= quorum(len(status.validators))
        self._connected_poll_count_by_peer = {
            peer: self._connected_poll_count_by_peer.get(peer, 0) + 1
            for peer in heights
        }
        for peer, height in heights.items():
            if (
                has_quorum
                and self._connected_poll_count_by_peer[peer]
                >= POLLS_BEFORE_TRUSTING_PEER_HEIGHT
            ):
                self._initial_local_height = (
                    status.height
                    if self._initial_local_height is None
                    else self._initial_local_height
                )
                lowest = min(height, self._claimed_height_by_peer.get(peer, height))
                self._claimed_height_by_peer[peer] = max(
                    lowest, self._initial_local_height
                )
        return [
            claim
            for peer, claim in self._claimed_height_by_peer.items()
            if peer in others
        ]


async def wait_until_safe_to_sign(driver: Driver, own: Address) -> int:
    """Wait until a validator that lost its log of signed messages can safely sign
    again. Then stop the node, and return the height above which it may sign.

    Pass the result to `resume_signing`. The result is safe for these reasons:

    - Before losing its log, the node signed only at heights whose parent block a quorum
      had committed.
    - Any quorum of other validators shares an honest validator with that earlier
      quorum. So the node signed at most two heights above the highest height that they
      report. The node must not count itself: it may be the only honest member of both
      quorums, and it has forgotten its height.
    - The function waits until the other validators have built the blocks up to there.
    - Any quorum suffices. Higher claims by the remaining validators are waited for too,
      but only for MAX_POLLS_AWAITING_PEER_BLOCKS, because they may be false.

    If the others cannot produce blocks without this validator, the wait never ends. An
    operator must then choose the height (`chandlery recover --above`).
    """
    recovery = LostSafetyLogRecovery(own)
    while True:
        safe_height = recovery.last_height_unsafe_to_sign(driver.status())
        if safe_height is not None:
            driver.stop()
            return safe_height
        await asyncio.sleep(SAFE_TO_SIGN_POLL_INTERVAL_S)


def resume_signing(directory: Path, genesis: Genesis, own: Address, above: int) -> None:
    """Create a new log of signed messages in a stopped node's directory, which allows
    the validator to sign again at heights greater than `above`.
    """
    state_dir = StateDirectory.open(directory)
    try:
        timestamp = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        above, _ = state_dir.recover_safety_log(genesis.digest, own, above, timestamp)
    finally:
        state_dir.close()
    log.info("this validator signs again, above height %d", above)


PUBLIC_PORT_RETRY_INTERVAL_S = 30.0
SECONDS_PER_DAY = 86_400.0


def tls_certificate_problem(directory: Path, public: PublicRpcConfig) -> str:
    """Return why the public port's certificate is unusable, or "" if it is usable or
    none is configured.
    """
    if not (public.port and public.certificate):
        return ""
    try:
        AutoReloadingCertificate(directory, public)
    except CertificateUnusable as error:
        return str(error)
    return ""


def public_port_bind_problem(public: PublicRpcConfig) -> str:
    """Return why the public port cannot be bound, or "" if it can or none is
    configured.
    """
    error = find_bind_error(public.host, public.port) if public.port else None
    if isinstance(error, PermissionError):
        return (
            f"port {public.port} needs a privilege that this process lacks: install "
            "the unit that `chandlery node manifests` now prints, or choose a port "
            "from 1024 upwards"
        )
    if error is not None and error.errno == errno.EADDRINUSE:
        return f"another program listens on port {public.port}"
    return ""


async def wait_until_public_port_bindable(public: PublicRpcConfig) -> None:
    """Log why the public port cannot be bound, and wait until it can."""
    if reason := public_port_bind_problem(public):
        log.error("the node runs without its public port: %s", reason)
    while public_port_bind_problem(public):  # noqa: ASYNC110
        await asyncio.sleep(PUBLIC_PORT_RETRY_INTERVAL_S)


async def wait_for_usable_tls_certificate(
    directory: Path, public: PublicRpcConfig
) -> None:
    """Log why the public port's certificate is unusable, and wait until it is usable.

    A bad certificate must not keep a validator down, so the node runs without its
    public port meanwhile.
    """
    if reason := tls_certificate_problem(directory, public):
        log.error(
            "%s: the node runs without its public port until this is fixed", reason
        )
    while tls_certificate_problem(directory, public):  # noqa: ASYNC110
        await asyncio.sleep(PUBLIC_PORT_RETRY_INTERVAL_S)


def tls_certificate_days_left(directory: Path, public: PublicRpcConfig) -> float | None:
    """Return the days until the certificate expires, which are negative afterwards.
    Return None if there is no readable certificate.
    """
    if not (public.port and public.certificate):
        return None
    try:
        certificate = x509.load_pem_x509_certificate(
            (directory / public.certificate).read_bytes()
        )
    except OSError, ValueError:
        return None
    return (
        certificate.not_valid_after_utc - datetime.now(UTC)
    ).total_seconds() / SECONDS_PER_DAY
