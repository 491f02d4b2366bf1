"""Writes `descriptor.json`, which lists the URLs and servers of a running deployment.

Clients, load generators and fault injectors read this file to find the system under
test.
"""

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from chandlery.common.documents import write_json
from chandlery.common.processes.control import control_socket_path

SCHEMA_VERSION = 1


def write_deployment_descriptor(
    folder: Path,
    world: str,
    rung: str,
    *,
    protocol: str,
    urls: Iterable[tuple[str, str]],
    components: Sequence[Mapping[str, str]],
    links: Iterable[tuple[str, str, str]] = (),
    durability: str,
    software: Mapping[str, str],
    **extra_fields: Any,
) -> None:
    """Write `descriptor.json`, which describes a running deployment, into `folder`.

    `urls` holds a (component name, URL) pair for each client endpoint. `links` holds
    (source, target, address) for each connection between components, where network
    faults can be injected. Each entry of `components` has a name and a role.
    """
    descriptor = {
        "schema": SCHEMA_VERSION,
        "world": world,
        "rung": rung,
        "endpoints": [
            {"url": url, "protocol": protocol, "component": name} for name, url in urls
        ],
        "control": str(control_socket_path(folder.absolute())),
        "components": [dict(component) for component in components],
        "links": [
            {"from": source, "to": target, "address": address}
            for source, target, address in links
        ],
        "durability": durability,
        "software": dict(software),
        **extra_fields,
    }
    write_json(folder / "descriptor.json", descriptor, 0o644)
