"""The fault-injection tools of one target, and the state that its faults share.

`Launcher` sets up the cgroups, relays, small disks and preloaded libraries before the
target starts.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from chandlery.bench.faults.cgroups import Cgroups
from chandlery.bench.faults.devices import ClockShifter, DiskStaller, FillableTmpfsDisk
from chandlery.bench.faults.processes import ProcessFaultTracker
from chandlery.bench.faults.storage import ServerStorage
from chandlery.bench.results.descriptor import ComponentLink
from chandlery.bench.results.folder import (
    LINKS_DELAYED_BY_RELAY,
    LINKS_DELAYED_PER_PACKET,
)
from chandlery.common.ports import LOOPBACK_HOST
from chandlery.common.relay import (
    HEALTHY_LINK,
    LinkConditions,
    ServerAddressLookup,
    TcpRelay,
)

if TYPE_CHECKING:
    from chandlery.common.emulated_network import EmulatedNetwork

ROUTING_TABLE_FILE = "distances"
"""The file beside a target's directory that routes connections between its sites."""
PARTITIONED_LINK_CONDITIONS = LinkConditions(is_partitioned=True)
LinkFaultFunction = Callable[[str, str], tuple[LinkConditions, LinkConditions] | None]
"""A function that returns a link's conditions in each direction under a fault, or None
if the fault does not affect the link.
"""


class LinkRelays:
    """The TCP proxies on a target's network links, and the faults that they apply. If
    `emulated_packet_links` is given, links between sites delay real packets instead of
    the byte stream.
    """

    delay_method = LINKS_DELAYED_BY_RELAY

    def __init__(self, emulated_packet_links: "EmulatedNetwork | None" = None) -> None:
        self._emulated_packet_links = emulated_packet_links
        if emulated_packet_links is not None:
            self.delay_method = LINKS_DELAYED_PER_PACKET
        self._relay_by_link: dict[tuple[str, str], TcpRelay] = {}
        self._active_link_faults: list[tuple[object, LinkFaultFunction]] = []

    async def add_relay(
        self,
        source: str,
        target: str,
        host: str,
        port: int,
        find: ServerAddressLookup | None = None,
        *,
        is_far: bool = True,
    ) -> int:
        """Create a TCP proxy for the link from `source` to `target`, and return the
        proxy's port.

        `find` is passed to `TcpRelay`. `is_far` marks a link between two geographic
        sites. Only such links may use packet-level emulation.
        """
        make_relay = (
            self._emulated_packet_links.create_emulated_relay
            if self._emulated_packet_links is not None and is_far
            else TcpRelay
        )
        relay = make_relay(f"{source}>{target}", host, port, find)
        await relay.start()
        self._relay_by_link[source, target] = relay
        return relay.port

    def proxied_links(
        self, links: Sequence[ComponentLink]
    ) -> tuple[ComponentLink, ...]:
        """Return the links with each address replaced by that of its TCP proxy."""
        relays = (self._relay_by_link[link.source, link.target] for link in links)
        return tuple(
            replace(link, address=f"{LOOPBACK_HOST}:{relay.port}")
            for link, relay in zip(links, relays, strict=True)
        )

    def relays_between(self, one: str, other: str) -> list[TcpRelay]:
        """Return the TCP proxies between two components, in both directions."""
        pairs = ((one, other), (other, one))
        return [
            self._relay_by_link[pair] for pair in pairs if pair in self._relay_by_link
        ]

    def has_link(self, end: str) -> bool:
        """Return whether any link of a component or site has a TCP proxy."""
        return any(end in link for link in self._relay_by_link)

    def partition_components(self, side: set[str], by: object = None) -> int:
        """Partition the components in `side` from all other components, and return the
        number of links cut.

        `by` is a tag for this fault. Pass the same tag to `heal` to undo only this
        fault.
        """
        return self._apply_link_fault(
            by,
            lambda *ends: (
                (PARTITIONED_LINK_CONDITIONS, PARTITIONED_LINK_CONDITIONS)
                if len(side.intersection(ends)) == 1
                else None
            ),
        )

    def drop_outgoing_traffic(self, component: str, by: object = None) -> int:
        """Drop everything that a component sends, but nothing that it receives."""
        conditions = {
            True: (PARTITIONED_LINK_CONDITIONS, HEALTHY_LINK),
            False: (HEALTHY_LINK, PARTITIONED_LINK_CONDITIONS),
        }
        return self._apply_link_fault(
            by,
            lambda *ends: (
                conditions[ends[0] == component] if component in ends else None
            ),
        )

    def degrade_links(
        self, component: str, conditions: LinkConditions, by: object = None
    ) -> int:
        """Apply delay or packet loss to all links of a component, both ways."""
        return self._apply_link_fault(
            by, lambda *ends: (conditions, conditions) if component in ends else None
        )

    def set_base_delays(self, way_s: Callable[[str, str], float]) -> None:
        """Set each link's base one-way delay, which is independent of faults."""
        for link, relay in self._relay_by_link.items():
            relay.link_to_server.one_way_delay_s = (
                relay.link_to_client.one_way_delay_s
            ) = way_s(*link)

    def heal(self, by: object = None) -> None:
        """Undo the link faults that carry the tag `by`, or all link faults if `by` is
        None.
        """
        self._active_link_faults = [
            f for f in self._active_link_faults if by not in (None, f[0])
        ]
        self._update_link_conditions()

    async def stop(self) -> None:
        """Close all TCP proxies and emulated packet links."""
        await asyncio.gather(*(relay.stop() for relay in self._relay_by_link.values()))
        if (packet_links := self._emulated_packet_links) is not None:
            self._emulated_packet_links = None
            await packet_links.close()

    def _apply_link_fault(self, tag: object, fault: LinkFaultFunction) -> int:
        self._active_link_faults.append((tag, fault))
        self._update_link_conditions()
        return sum(fault(*link) is not None for link in self._relay_by_link)

    def _update_link_conditions(self) -> None:
        """Update each link's conditions from all of its active faults."""
        for link, relay in self._relay_by_link.items():
            active = [
                pair for _, fault in self._active_link_faults if (pair := fault(*link))
            ]
            upstream, downstream = zip(
                (HEALTHY_LINK, HEALTHY_LINK), *active, strict=True
            )
            relay.link_to_server.conditions, relay.link_to_client.conditions = (
                _combine_link_conditions(upstream),
                _combine_link_conditions(downstream),
            )


def _combine_link_conditions(faults: Sequence[LinkConditions]) -> LinkConditions:
    return LinkConditions(
        any(fault.is_partitioned for fault in faults),
        max(fault.delay_s for fault in faults),
        max(fault.packet_loss_rate for fault in faults),
    )


@dataclass(frozen=True, slots=True)
class SiteFaultTools:
    """The geographic sites of a target, for faults that hit a whole site. It holds each
    site's components and the TCP proxies between the sites.
    """

    relays: LinkRelays
    components_by_site: Mapping[str, Sequence[str]]
    active_faults: list[tuple[str, str]] = field(default_factory=list)
    """The active site faults, as pairs of fault kind and site name."""


class ClusterFaultInjector(Protocol):
    """Injects network faults into components on other hosts. `fault` is a number
    that identifies the fault.
    """

    host_of: Mapping[str, str]
    can_filter_packets: bool
    """Whether every host of the target can drop packets."""

    async def drop(self, kind: str, component: str, fault: int) -> None:
        """Start dropping packets. Raises BenchError if a host does not allow it."""

    async def heal(self, component: str, fault: int) -> None:
        """Stop dropping packets."""


class SharedFaultEffect:
    """An effect that the first of several faults applies, and the last one undoes."""

    def __init__(self) -> None:
        self._holder_count = 0
        self._lock = asyncio.Lock()
        self._cleanup_stack = AsyncExitStack()

    async def acquire(self, apply: Callable[[AsyncExitStack], Awaitable[None]]) -> None:
        """Add a holder. For the first one, call `apply` with the cleanup stack."""
        async with self._lock:
            if not self._holder_count:
                try:
                    await apply(self._cleanup_stack)
                except BaseException:
                    await self._cleanup_stack.aclose()
                    raise
            self._holder_count += 1

    async def release(self) -> None:
        """Remove a holder, and undo the effect if it was the last."""
        async with self._lock:
            self._holder_count -= 1
            if not self._holder_count:
                await self._cleanup_stack.aclose()


@dataclass(slots=True)
class FaultReport:
    """What an effect has observed and done, in short sentences. An effect may add to it
    until it has been undone.
    """

    evidence: list[str] = field(default_factory=list)
    """Observations which show that the fault took effect."""
    record_step: Callable[..., None] = lambda step, restored_data=False: None
    """Receives each step of the manual as soon as the operator has taken it. With
    `restored_data`, the step brought back what the target could not serve by itself.
    """
    counts: dict[str, int | str] = field(default_factory=dict)
    """The numbers behind the evidence, by name. Amounts of money are strings."""


@dataclass(slots=True)
class FaultTools:
    """The fault-injection tools that were set up before the target started.

    Network faults need `cgroups` (kernel packet filters) or `relays` (TCP proxies).
    `sites` is set if the target spans several geographic sites, and
    `cluster_fault_injector` is set if its components run on other hosts.
    """

    relays: LinkRelays | None = None
    fillable_disk_by_component: dict[str, FillableTmpfsDisk] = field(
        default_factory=dict
    )
    clock_shifter: ClockShifter | None = None
    cgroups: Cgroups | None = None
    sites: SiteFaultTools | None = None
    cluster_fault_injector: ClusterFaultInjector | None = None
    process_fault_tracker: ProcessFaultTracker = field(
        default_factory=ProcessFaultTracker
    )
    disk_and_clock_fault_effects: defaultdict[tuple[str, str], SharedFaultEffect] = (
        field(default_factory=lambda: defaultdict(SharedFaultEffect))
    )
    """The disk and clock faults, by kind and component."""
    active_faults: list[tuple[str, tuple[str, ...]]] = field(default_factory=list)
    """The kind and the components of each fault that is in force."""
    disk_staller: DiskStaller | None = None
    folder: Path | None = None
    """The directory of a deployment that chandlery has started on this machine. Without
    it, no fault touches stored data.
    """
    storage: ServerStorage | None = None
    """The data folders in that directory."""

    def is_held_by_fault(self, component: str) -> bool:
        """Return whether a fault keeps a component from running or from starting."""
        return self.process_fault_tracker.has_active_fault(component) or (
            self.disk_staller is not None and self.disk_staller.is_stalled(component)
        )
