"""Describes a deployment whose components are spread over several hosts.

The benchmark writes a placement file on each host, and names it in the environment
variable CHANDLERY_PLACEMENT. The host's supervisor then runs only that host's
components. Every host derives the same ports and passwords from the file, so the hosts
need no other coordination.
"""

import hmac
import os
from dataclasses import dataclass, field
from pathlib import Path

from chandlery.common.documents import read_json

PLACEMENT_ENV_VAR = "CHANDLERY_PLACEMENT"
PORTS_PER_COMPONENT = 4
SHOP_ACCESS_KEY_HEADER = "X-Access-Key"
"""The request header that carries the password of a shop that is spread over hosts."""


@dataclass(frozen=True)
class MultiHostPlacement:
    """The IPv4 address of each component's host, and the settings that all hosts share.

    `cores` is the number of cores of each host, by address. `here` is the address of
    the host that reads the file.
    """

    hosts: dict[str, str]
    cores: dict[str, int]
    first_port: int
    secret: str = field(repr=False)
    here: str = ""

    def reserved_ports(self, component: str) -> range:
        """Return the ports that are reserved for a component."""
        first = self.first_port + PORTS_PER_COMPONENT * list(self.hosts).index(
            component
        )
        return range(first, first + PORTS_PER_COMPONENT)

    def derive_password(self, purpose: str) -> str:
        """Derive a URL-safe password, which is different for each purpose."""
        return hmac.digest(self.secret.encode(), purpose.encode(), "sha256").hex()[:40]


def load_multi_host_placement() -> MultiHostPlacement | None:
    """Read the file that CHANDLERY_PLACEMENT names, or return None if it is unset."""
    path = os.environ.get(PLACEMENT_ENV_VAR)
    return MultiHostPlacement(**read_json(Path(path))) if path else None
