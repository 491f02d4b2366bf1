"""The table of fault kinds.

Scenario validation, help texts, report labels and `chandlery bench faults` are derived
from this table. A new kind needs one row here and one function in `faults.effects`.
"""

from dataclasses import dataclass
from enum import Enum, Flag, auto

MACHINE_LOSS_FAULT = "machine-loss"
DISK_LOSS_FAULT = "disk-loss"
POWER_LOSS_FAULT = "power-loss"
CORRUPTION_FAULT = "corruption"
COMPROMISE_FAULT = "compromise"
MISTAKEN_WRITE_FAULT = "mistaken-write"
STOLEN_CREDENTIALS_FAULT = "stolen-credentials"
CREDENTIAL_FAULTS = (MISTAKEN_WRITE_FAULT, STOLEN_CREDENTIALS_FAULT)
"""The kinds that use valid credentials, and so hit all replicas at once."""
NO_EVIDENCE_REASON = "nothing shows that the fault took effect"
NOT_HELD_BACK_REASON = "replication could not be held back"


class FaultScope(Flag):
    """What a fault can hit."""

    COMPONENT = auto()
    SITE = auto()
    HOST = auto()
    """All components on one host of a cluster."""
    COMPONENT_GROUP = auto()
    """Components that stay connected to each other. Scenarios cannot name a group."""
    ANY = COMPONENT | SITE | HOST


class InjectionTool(Enum):
    """The equipment that injects a fault. Results name it by its value."""

    SUPERVISOR = "supervisor"
    FREEZE_AND_FILTER = "freeze and kernel"
    FREEZE = "freeze"
    PACKET_FILTER = "kernel"
    TCP_PROXY = "relay"
    DISK = "small disk"
    STRACE = "strace"
    CLOCK = "preloaded clock"
    FLUSH = "preloaded fsync"
    DATA_FILES = "data files"
    LOOP_DISK = "loop device"
    OPERATOR = "dishonest operator"
    CREDENTIALS = "valid credentials"


@dataclass(frozen=True, slots=True)
class FaultKind:
    """One kind of fault. Users type its `name`, and reports show its `label`."""

    name: str
    label: str
    effect_description: str
    scopes: FaultScope
    injection_tools: tuple[InjectionTool, ...]
    """The tools that can inject the fault. The first available one is used."""
    takes_component_down: bool = False
    """Whether the component is dead while the fault lasts, and restarts afterwards."""
    is_disaster: bool = False
    """Whether the fault attacks stored data. A disaster counts only with evidence that
    it took effect.
    """
    needs_shop: bool = False
    """Whether the fault works only on the built-in shop."""

    @property
    def works_on_cluster(self) -> bool:
        """Whether the fault can be injected into components on other hosts."""
        return (
            FaultScope.HOST in self.scopes
            or InjectionTool.SUPERVISOR in self.injection_tools
        )


_TOOLS_FOR_NETWORK_FAULTS = (InjectionTool.PACKET_FILTER, InjectionTool.TCP_PROXY)
_ALL_FAULT_KINDS = (
    FaultKind(
        MACHINE_LOSS_FAULT,
        "machine loss",
        "nothing is answered or refused, and the processes later restart from disk",
        FaultScope.ANY,
        (InjectionTool.FREEZE_AND_FILTER, InjectionTool.FREEZE),
        takes_component_down=True,
    ),
    FaultKind(
        "kill",
        "process kill",
        "all processes get SIGKILL, so connections are refused immediately",
        FaultScope.ANY,
        (InjectionTool.SUPERVISOR,),
        takes_component_down=True,
    ),
    FaultKind(
        "crash",
        "process crash",
        "the server program gets SIGKILL and is restarted automatically",
        FaultScope.COMPONENT,
        (InjectionTool.SUPERVISOR,),
    ),
    FaultKind(
        "pause",
        "pause",
        "all processes are frozen, and later continue",
        FaultScope.ANY,
        (InjectionTool.SUPERVISOR,),
    ),
    FaultKind(
        "partition",
        "network partition",
        "all packets are dropped",
        FaultScope.ANY,
        _TOOLS_FOR_NETWORK_FAULTS,
    ),
    FaultKind(
        "split",
        "network split",
        "packets between two groups of components are dropped",
        FaultScope.COMPONENT_GROUP,
        _TOOLS_FOR_NETWORK_FAULTS,
    ),
    FaultKind(
        "one-way",
        "one-way partition",
        "outgoing packets are dropped",
        FaultScope.ANY,
        _TOOLS_FOR_NETWORK_FAULTS,
    ),
    FaultKind(
        "loss",
        "packet loss",
        "random packets are dropped",
        FaultScope.ANY,
        _TOOLS_FOR_NETWORK_FAULTS,
    ),
    FaultKind(
        "delay",
        "network delay",
        "all packets are delayed",
        FaultScope.COMPONENT | FaultScope.SITE,
        (InjectionTool.TCP_PROXY,),
    ),
    FaultKind(
        "disk-full",
        "full disk",
        "writes fail with ENOSPC",
        FaultScope.COMPONENT,
        (InjectionTool.DISK,),
    ),
    FaultKind(
        "fsync-error",
        "fsync error",
        "fsync fails with EIO",
        FaultScope.COMPONENT,
        (InjectionTool.STRACE,),
    ),
    FaultKind(
        "disk-stall",
        "disk stall",
        "fsync hangs, but reads and buffered writes continue",
        FaultScope.COMPONENT,
        (InjectionTool.FLUSH,),
    ),
    FaultKind(
        "clock-offset",
        "clock offset",
        "the wall clock jumps ahead",
        FaultScope.COMPONENT,
        (InjectionTool.CLOCK,),
    ),
    FaultKind(
        DISK_LOSS_FAULT,
        "disk loss",
        "replication lags, the processes are killed, and they start on an empty disk",
        FaultScope.COMPONENT,
        (InjectionTool.DATA_FILES,),
        takes_component_down=True,
        is_disaster=True,
    ),
    FaultKind(
        POWER_LOSS_FAULT,
        "power loss",
        "after a burst of orders, the processes and all unflushed writes are lost",
        FaultScope.COMPONENT,
        (InjectionTool.LOOP_DISK,),
        takes_component_down=True,
        is_disaster=True,
    ),
    FaultKind(
        CORRUPTION_FAULT,
        "data corruption",
        "bits flip in stored orders, which the server then reads",
        FaultScope.COMPONENT,
        (InjectionTool.DATA_FILES,),
        is_disaster=True,
        needs_shop=True,
    ),
    FaultKind(
        COMPROMISE_FAULT,
        "compromise",
        "an order is changed, others are misreported, and one customer's are dropped",
        FaultScope.COMPONENT,
        (InjectionTool.OPERATOR,),
        is_disaster=True,
        needs_shop=True,
    ),
    FaultKind(
        MISTAKEN_WRITE_FAULT,
        "mistaken write",
        "an administrator deletes all orders, or the contract's owner refunds them",
        FaultScope.COMPONENT,
        (InjectionTool.CREDENTIALS,),
        is_disaster=True,
    ),
    FaultKind(
        STOLEN_CREDENTIALS_FAULT,
        "stolen credentials",
        "a thief takes over the shop as its owner, and withdraws the escrow",
        FaultScope.COMPONENT,
        (InjectionTool.CREDENTIALS,),
        is_disaster=True,
        needs_shop=True,
    ),
)
KIND_BY_NAME = {kind.name: kind for kind in _ALL_FAULT_KINDS}
"""The table of fault kinds, from which `FAULT_KINDS` and `KINDS` are derived."""
CHAIN_ONLY_INJECTION_TOOLS = (InjectionTool.TCP_PROXY, InjectionTool.DISK)
"""The tools that cannot be set up for the components of the centralized shop."""


def fault_kinds_for_scope(scope: FaultScope) -> tuple[str, ...]:
    """Return the names of the kinds that can hit `scope`."""
    return tuple(kind.name for kind in _ALL_FAULT_KINDS if scope in kind.scopes)


def fault_kinds_injectable_by(*tools: InjectionTool) -> tuple[str, ...]:
    """Return the names of the kinds that one of `tools` can inject."""
    return tuple(
        kind.name for kind in _ALL_FAULT_KINDS if {*kind.injection_tools} & {*tools}
    )


def fault_kinds_injectable_only_by(*tools: InjectionTool) -> tuple[str, ...]:
    """Return the names of the kinds that nothing but `tools` can inject."""
    return tuple(
        kind.name for kind in _ALL_FAULT_KINDS if {*kind.injection_tools} <= {*tools}
    )


FAULT_KINDS_USING_CGROUPS = fault_kinds_injectable_by(
    InjectionTool.FREEZE_AND_FILTER, *_TOOLS_FOR_NETWORK_FAULTS
)
"""The kinds for which components are put into cgroups, if the machine allows it."""
