"""Parses and validates the peer-to-peer settings (`[p2p]` in node.toml)."""

import logging
import os
import re
from dataclasses import dataclass
from pathlib import Path

from chandlery.common.documents import UnreadableInputError, read_text
from chandlery.common.durable_files import open_durably, write_durably
from chandlery.node.config import P2pConfig
from chandlery.node.primitives.types import Address, address_from_bytes


class MeshError(Exception):
    """The peer-to-peer network cannot start with these settings. The message says what
    to change.
    """

    exit_code = 2


@dataclass(frozen=True, slots=True)
class DialTarget:
    """A peer to dial. The node that answers at `host` and `port` must prove that it
    holds the key of `address`.
    """

    address: Address
    host: str
    port: int

    @property
    def endpoint(self) -> str:
        """The endpoint in the form host:port, as in URLs."""
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{host}:{self.port}"


@dataclass(frozen=True, slots=True)
class MeshSettings:
    """The peer-to-peer settings: the address to listen on, the peers to dial, and the
    non-validators (`observer_addresses`) that are allowed to connect.
    """

    host: str
    port: int
    dial_targets: tuple[DialTarget, ...]
    observer_addresses: tuple[Address, ...]
    uses_tls: bool
    max_peers: int
    max_followers: int

    @classmethod
    def from_config(cls, config: P2pConfig, own: Address) -> MeshSettings:
        """Parse the `[p2p]` configuration. A peer entry with this node's own address is
        skipped. Raises MeshError.
        """
        targets = {
            target.address: target for target in map(parse_dial_target, config.peers)
        }
        targets.pop(own, None)
        return cls(
            host=config.host,
            port=config.port,
            dial_targets=tuple(targets.values()),
            observer_addresses=tuple(
                _parse_address(text, "observers") for text in config.observers
            ),
            uses_tls=config.tls,
            max_peers=config.max_peers,
            max_followers=config.max_followers,
        )


def parse_dial_target(text: str) -> DialTarget:
    """Parse "0x<address>@host:port"; IPv6 hosts in brackets. Raises MeshError."""
    address_text, at_sign, endpoint = text.rpartition("@")
    host, colon, port = endpoint.rpartition(":")
    if not (at_sign and colon and host and port.isascii() and port.isdigit()):
        raise MeshError(
            f"p2p.peers: '{text}' is not of the form 0x<node address>@host:port"
        )
    if not 0 < int(port) <= 65_535:
        raise MeshError(f"p2p.peers: '{text}': a port is between 1 and 65535")
    return DialTarget(
        _parse_address(address_text, "peers"), host.strip("[]"), int(port)
    )


def _parse_address(text: str, setting: str) -> Address:
    try:
        return address_from_bytes(bytes.fromhex(text.removeprefix("0x")))
    except ValueError:
        raise MeshError(
            f"p2p.{setting}: '{text}' is not a node address (0x and 40 hex digits)"
        ) from None


INVITED_PEERS_FILE = "invited"
REVOKED_PEERS_FILE = "revoked"
MAX_ADDRESS_FILE_BYTES = 1024 * 1024
_ADDRESS_PATTERN = re.compile(r"(?:0[xX])?([0-9a-fA-F]{40})")

log = logging.getLogger(__name__)


class NodeAddressListFile:
    """A file of node addresses that is read again whenever it changes.

    It has one address per line, and # starts a comment. A missing file is empty.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._last_file_stat: tuple[int, ...] | None = None
        self._addresses: frozenset[Address] = frozenset()

    def __call__(self) -> frozenset[Address]:
        """Return the current addresses, or the previous ones if the file is damaged."""
        try:
            status = os.stat(self.path)
        except FileNotFoundError:
            return frozenset()
        except OSError as error:
            if self._last_file_stat != ():
                log.warning("%s cannot be read: %s", self.path, error.strerror)
            self._last_file_stat = ()
            return self._addresses
        signature = (status.st_ino, status.st_ctime_ns, status.st_size)
        if signature != self._last_file_stat:
            self._last_file_stat = signature
            try:
                self._addresses = self.read()
            except UnreadableInputError as error:
                log.warning("%s; the invitations stay as they were", error)
        return self._addresses

    def read(self) -> frozenset[Address]:
        """Return the addresses in the file. Raises UnreadableInputError."""
        if not self.path.exists():
            return frozenset()
        addresses = set()
        for line_number, line in enumerate(
            read_text(self.path, MAX_ADDRESS_FILE_BYTES).splitlines(), 1
        ):
            text = line.partition("#")[0].strip()
            match = _ADDRESS_PATTERN.fullmatch(text)
            if match is not None:
                addresses.add(Address(bytes.fromhex(match[1])))
            elif text:
                raise UnreadableInputError(
                    f"{self.path}, line {line_number}, is not a node address"
                )
        return frozenset(addresses)

    def add(self, address: Address) -> bool:
        """Append an address; return False if already listed.

        Raises UnreadableInputError.
        """
        if address in self.read():
            return False
        # Reading inside the block keeps what a simultaneous command has added.
        with open_durably(self.path) as file:
            is_new = not self.path.exists()
            text = "" if is_new else read_text(self.path, MAX_ADDRESS_FILE_BYTES)
            separator = "" if text.endswith("\n") or not text else "\n"
            file.write(f"{text}{separator}0x{address.hex()}\n".encode())
        return True

    def remove(self, address: Address) -> bool:
        """Delete an address; return False if it is not listed.

        Raises UnreadableInputError.
        """
        if address not in self.read():
            return False
        lines = read_text(self.path, MAX_ADDRESS_FILE_BYTES).splitlines()
        remaining_lines = [
            x for x in lines if address.hex() not in x.partition("#")[0].lower()
        ]
        write_durably(self.path, "".join(f"{line}\n" for line in remaining_lines))
        return True


class PeerAllowlist(NodeAddressListFile):
    """The nodes that the operator has invited to connect, which are listed in the file
    `invited`.

    Removing a node from that file is not always enough to exclude it: former
    validators, configured observers and all nodes of an open network may connect
    without an invitation. Withdrawn invitations are therefore also recorded in a second
    file, `revoked`.
    """

    def __init__(self, directory: Path) -> None:
        super().__init__(directory / INVITED_PEERS_FILE)
        self._revoked_peers_file = NodeAddressListFile(directory / REVOKED_PEERS_FILE)

    def revoked_peers(self) -> frozenset[Address]:
        """Return the nodes whose invitation was revoked and not renewed."""
        return self._revoked_peers_file() - self()

    def invite_peer(self, address: Address) -> bool:
        """Invite a node; return False if it was invited already.

        Raises UnreadableInputError.
        """
        self._revoked_peers_file.remove(address)
        return self.add(address)

    def revoke_invitation(self, address: Address) -> bool:
        """Record a node as revoked, even if it was never invited, and remove any
        invitation. Return False if nothing changed. Raises UnreadableInputError.
        """
        # Raise UnreadableInputError now if the `invited` file is damaged, before either
        # file is changed.
        self.read()
        is_new = self._revoked_peers_file.add(address)
        return self.remove(address) or is_new
