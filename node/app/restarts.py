"""Reasons for which a running node starts again by itself."""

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
LOOKS_BEFORE_COUNTING = 5
"""Peers tell their heights every two seconds; a look is a second."""
LOOK_S = 1.0
WHY_SILENT = (
    "its safety log was lost: it signs again by itself once the others have made "
    f"{BLOCKS_WITHOUT_US} blocks without it"
)


class ObservedStatus(Protocol):
    """What is looked at of a `DriverStatus`."""

    @property
    def height(self) -> int: ...

    @property
    def is_syncing(self) -> bool: ...

    @property
    def validators(self) -> tuple[Address, ...]: ...

    @property
    def peers(self) -> tuple[PeerInfo, ...]: ...


class Returning:
    """Watches the status of one node, a second at a time."""

    def __init__(self, own: Address) -> None:
        self._own = own
        self._looks = 0
        self._found: int | None = None
        """The highest block that anybody had when enough of them were here."""

    def safe_height(self, status: ObservedStatus) -> int | None:
        """Above which height to sign; None while that is not known."""
        if self._found is None:
            self._found = self._highest(status)
        if self._found is None or status.is_syncing:
            return None
        if status.height < self._found + BLOCKS_WITHOUT_US:
            return None
        return status.height + 1

    def _highest(self, status: ObservedStatus) -> int | None:
        others = set(status.validators) - {self._own}
        heights = [peer.height for peer in status.peers if peer.address in others]
        is_enough = len(heights) + 1 >= quorum(len(status.validators))
        self._looks = self._looks + 1 if is_enough else 0
        if self._looks < LOOKS_BEFORE_COUNTING:
            return None
        return max([status.height, *heights])


async def until_safe(driver: Driver, own: Address) -> int:
    """Stop the driver once the validator may sign again; above which height.

        above = await until_safe(driver, own)         # stops the driver
        sign_again(directory, genesis, own, above)    # with a new log; then start again

    Nobody knows what the lost log held, so the node follows at first. It signed for no
    height whose parent the others had not agreed on: a quorum sent COMMITs for that
    one, and of any quorum that makes a block today at least one honest validator was
    among them and only moves forward. So once the others have made blocks beyond all
    that a quorum of them had when this node came, the next height is one that the lost
    log cannot name. In a set that makes no block without this validator that moment
    never comes: there an operator has to decide (`chandlery recover --above`).
    """
    returning = Returning(own)
    while True:
        above = returning.safe_height(driver.status())
        if above is not None:
            driver.stop()
            return above
        await asyncio.sleep(LOOK_S)


def sign_again(directory: Path, genesis: Genesis, own: Address, above: int) -> None:
    """Make a new safety log in the directory of a node that was stopped."""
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
    """Why the certificate cannot be used; empty if it can, or if there is none."""
    if not (public.port and public.certificate):
        return ""
    try:
        RenewedCertificate(directory, public)
    except CertificateUnusable as error:
        return str(error)
    return ""


def port_hindrance(public: PublicConfig) -> str:
    """Why the public port is not to be had; empty if it is, or if there is none."""
    error = refusal_of(public.host, public.port) if public.port else None
    if isinstance(error, PermissionError):
        return (
            f"port {public.port} needs a right that this process lacks: install the "
            "unit that `chandlery node manifests` prints now, or choose one from 1024"
        )
    if error is not None and error.errno == errno.EADDRINUSE:
        return f"another program listens on port {public.port}"
    return ""


async def until_port_usable(public: PublicConfig) -> None:
    """Return when the public port is to be had; says at once why it is not."""
    if why := port_hindrance(public):
        log.error("the node runs without its public port: %s", why)
    while port_hindrance(public):  # noqa: ASYNC110
        await asyncio.sleep(CERTIFICATE_LOOK_S)


async def until_certificate_usable(directory: Path, public: PublicConfig) -> None:
    """Return when the public port's certificate can be used; says at once why it
    cannot.

    A validator does not stay down because of it: without a usable one the node runs
    without its public port, and opens that when the files can be read.
    """
    if why := certificate_hindrance(directory, public):
        log.error("%s: the node runs without its public port until they can", why)
    while certificate_hindrance(directory, public):  # noqa: ASYNC110
        await asyncio.sleep(CERTIFICATE_LOOK_S)


def certificate_days_left(directory: Path, public: PublicConfig) -> float | None:
    """Until it expires, below zero afterwards; None where nobody can tell."""
    if not (public.port and public.certificate):
        return None
    try:
        found = x509.load_pem_x509_certificate(
            (directory / public.certificate).read_bytes()
        )
    except (OSError, ValueError):
        return None
    return (found.not_valid_after_utc - datetime.now(UTC)).total_seconds() / DAY_S
