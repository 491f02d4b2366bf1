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

from chandlery.common.ports import refusal_of
from chandlery.node.chain.genesis import Genesis
from chandlery.node.chain.validators import quorum
from chandlery.node.config import PublicConfig
from chandlery.node.driver.driver import Driver
from chandlery.node.driver.ports import PeerInfo
from chandlery.node.primitives.types import Address
from chandlery.node.rpc.access import (
    CertificateUnusable,
    RenewedCertificate,
)
from chandlery.node.storage.directory import StateDirectory

log = logging.getLogger("chandlery")

BLOCKS_WITHOUT_US = 2
SETTLING_POLLS = 5
"""Number of consecutive status polls for which a validator must stay connected.
Only then is its reported block height trusted to be current.
Polls are one second apart, and peers report their height every two seconds.
"""
PROOF_POLLS = 10
"""Number of status polls that a validator has to deliver the blocks that it claims.
Only polls at which this node has caught up with a quorum are counted.
"""
LOOK_S = 1.0
WHY_SILENT = (
    "its safety log was lost: it resumes signing automatically once the other "
    f"validators have made {BLOCKS_WITHOUT_US} blocks without it; if they cannot, "
    "see `chandlery recover --help`"
)


class ObservedStatus(Protocol):
    """The fields of `DriverStatus` that `LostLogRecovery` reads."""

    @property
    def height(self) -> int: ...

    @property
    def is_syncing(self) -> bool: ...

    @property
    def validators(self) -> tuple[Address, ...]: ...

    @property
    def peers(self) -> tuple[PeerInfo, ...]: ...


class LostLogRecovery:
    """Determines when a validator that lost its log of signed messages can safely sign
    again. `safe_height` is called once a second.
    """

    def __init__(self, own: Address) -> None:
        self._own = own
        self._polls: dict[Address, int] = {}
        """The number of consecutive polls at which each validator was connected."""
        self._floor: int | None = None
        """This node's own height when the first claim was recorded."""
        self._claims: dict[Address, int] = {}
        """The lowest height that each other validator has reported after staying
        connected for SETTLING_POLLS status polls.
        """
        self._unproven_polls = 0

    def safe_height(self, status: ObservedStatus) -> int | None:
        """Return the block height above which this validator can safely sign, or None
        if that height is not known yet.

        The validator has lost its log of signed messages, so it must avoid every height
        at which it may have signed before.
        """
        claims = self._settled_claims(status)
        if not claims or status.is_syncing:
            return None
        passed = sum(claim + BLOCKS_WITHOUT_US <= status.height for claim in claims)
        if not passed or passed + 1 < quorum(len(status.validators)):
            self._unproven_polls = 0
            return None
        self._unproven_polls += 1
        if passed < len(claims) and self._unproven_polls <= PROOF_POLLS:
            return None
        return status.height + 1

    def _settled_claims(self, status: ObservedStatus) -> list[int]:
        """Record the validators' heights, and return those that count so far."""
        others = set(status.validators) - {self._own}
        heights = {p.address: p.height for p in status.peers if p.address in others}
        is_enough = len(heights) + 1 >= quorum(len(status.validators))
        self._polls = {peer: self._polls.get(peer, 0) + 1 for peer in heights}
        for peer, height in heights.items():
            if is_enough and self._polls[peer] >= SETTLING_POLLS:
                self._floor = status.height if self._floor is None else self._floor
                lowest = min(height, self._claims.get(peer, height))
                self._claims[peer] = max(lowest, self._floor)
        return [claim for peer, claim in self._claims.items() if peer in others]


async def until_safe(driver: Driver, own: Address) -> int:
    """Wait until a validator that lost its log of signed messages can safely sign
    again. Then stop the node, and return the height above which it may sign.

    Pass the result to `sign_again`. The result is safe for these reasons:

    - Before losing its log, the node signed only at heights whose parent block a quorum
      had committed.
    - Any quorum that is connected now shares an honest validator with that earlier
      quorum. So the node signed at most one height above the highest height that the
      connected quorum reports.
    - The function waits until the other validators have built blocks beyond that.
    - Any quorum suffices. Higher claims by the remaining validators are waited for too,
      but only for PROOF_POLLS, because they may be false.

    If the others cannot produce blocks without this validator, the wait never ends. An
    operator must then choose the height (`chandlery recover --above`).
    """
    returning = LostLogRecovery(own)
    while True:
        above = returning.safe_height(driver.status())
        if above is not None:
            driver.stop()
            return above
        await asyncio.sleep(LOOK_S)


def sign_again(directory: Path, genesis: Genesis, own: Address, above: int) -> None:
    """Create a new log of signed messages in a stopped node's directory, which allows
    the validator to sign again at heights greater than `above`.
    """
    opened = StateDirectory.open(directory)
    try:
        stamp = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        above, _ = opened.recover(genesis.digest, own, above, stamp)
    finally:
        opened.close()
    log.info("this validator signs again, above height %d", above)


CERTIFICATE_LOOK_S = 30.0
DAY_S = 86_400.0


def certificate_hindrance(directory: Path, public: PublicConfig) -> str:
    """Return why the public port's certificate is unusable, or "" if it is usable or
    none is configured.
    """
    if not (public.port and public.certificate):
        return ""
    try:
        RenewedCertificate(directory, public)
    except CertificateUnusable as error:
        return str(error)
    return ""


def port_hindrance(public: PublicConfig) -> str:
    """Return why the public port cannot be bound, or "" if it can or none is
    configured.
    """
    error = refusal_of(public.host, public.port) if public.port else None
    if isinstance(error, PermissionError):
        return (
            f"port {public.port} needs a privilege that this process lacks: install "
            "the unit that `chandlery node manifests` now prints, or choose a port "
            "from 1024 upwards"
        )
    if error is not None and error.errno == errno.EADDRINUSE:
        return f"another program listens on port {public.port}"
    return ""


async def until_port_usable(public: PublicConfig) -> None:
    """Log why the public port cannot be bound, and wait until it can."""
    if why := port_hindrance(public):
        log.error("the node runs without its public port: %s", why)
    while port_hindrance(public):  # noqa: ASYNC110
        await asyncio.sleep(CERTIFICATE_LOOK_S)


async def until_certificate_usable(directory: Path, public: PublicConfig) -> None:
    """Log why the public port's certificate is unusable, and wait until it is usable.

    A bad certificate must not keep a validator down, so the node runs without its
    public port meanwhile.
    """
    if why := certificate_hindrance(directory, public):
        log.error("%s: the node runs without its public port until this is fixed", why)
    while certificate_hindrance(directory, public):  # noqa: ASYNC110
        await asyncio.sleep(CERTIFICATE_LOOK_S)


def certificate_days_left(directory: Path, public: PublicConfig) -> float | None:
    """Return the days until the certificate expires, which are negative afterwards.
    Return None if there is no readable certificate.
    """
    if not (public.port and public.certificate):
        return None
    try:
        found = x509.load_pem_x509_certificate(
            (directory / public.certificate).read_bytes()
        )
    except (OSError, ValueError):
        return None
    return (found.not_valid_after_utc - datetime.now(UTC)).total_seconds() / DAY_S
