"""Settings that a running chain changes at a scheduled height.

Validators vote in the contract `contract/Changes.vy`, which stores the schedule. The
settings for height h + 1 are read from its storage slots in the state after block h, so
all nodes agree on them, however and whenever they joined. The contract need not exist
before the first vote, because CREATE2 derives its address from its code.

    schedule = Schedule(genesis.consensus, read_changes(view))
    schedule.at(height)              # ConsensusConfig
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, Protocol

from chandlery.node.chain.genesis import ConsensusConfig
from chandlery.node.chain.hardforks import ForkAt, Hardfork
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Address

DEPLOYER = Address(bytes.fromhex("4e59b44847b379578588920ca78fbf26c0b4956c"))
"""The CREATE2 deployer in every genesis state. It deploys a contract at an address
derived from a salt and the contract's code.
"""
SALT = bytes(32)
CHANGES_CONTRACT = Address(bytes.fromhex("bc0cd7e6d69f69d05b3d0daad4408d30e47d3313"))
CODE_HASH = bytes.fromhex(
    "8a2fd5b3ff5dfc307b19539b515b124f76df4738ae106c3e884d85fb62f2fac8"
)
MAX_CHANGES = 1_024
NOTICE = 20
"""Minimum number of blocks between the deciding vote and the change."""
CHANGE_FIELD_BITS = 40
"""Width of each field in a packed settings change."""


SINCE_WIRE = {"prague": 4, "osaka": 5}
"""The wire version of the first release that supports a switch to each fork. When you
add a fork, implement it in both executors and raise
`node.transport.handshake.NEWEST_WIRE`, so that peers can detect the support.
"""


class ReleaseTooOld(Exception):
    """The chain has switched to rules that this release does not implement."""

    exit_code = 3

    @classmethod
    def to_run(cls, fork: ForkAt, what: str) -> "ReleaseTooOld":
        """Return the error for an active `fork` that the component `what` lacks."""
        return cls(
            f"from block {fork.height} on, this chain runs {fork.fork}, which {what} "
            "does not support: install a newer version and restart"
        )


class StateReader(Protocol):
    """The subset of `node.execution.executor.StateView` that this module needs."""

    def code(self, account: Address) -> bytes: ...
    def slot(self, account: Address, slot: int) -> int: ...


class Change(NamedTuple):
    """The values of all changeable settings from `height` on.

    The fields are in the order of their bits in the contract's storage word.
    """

    round_timeout_ms: int
    min_block_interval_ms: int
    empty_block_period_ms: int
    gas_limit: int
    fork: int
    """A `Hardfork` value, or the number of a fork that only a later release knows."""
    height: int

    @classmethod
    def of(cls, consensus: ConsensusConfig, height: int) -> "Change":
        """Return a change at `height` that keeps the current settings."""
        return cls(
            round_timeout_ms=consensus.round_timeout_ms,
            min_block_interval_ms=consensus.min_block_interval_ms,
            empty_block_period_ms=consensus.empty_block_period_ms,
            gas_limit=consensus.gas_limit,
            fork=consensus.rules.fork,
            height=height,
        )

    @classmethod
    def decode(cls, word: int) -> "Change":
        """Unpack a change from the contract's storage word."""
        return cls(
            *(
                word >> CHANGE_FIELD_BITS * at & (1 << CHANGE_FIELD_BITS) - 1
                for at in range(6)
            )
        )

    @classmethod
    def of_json(cls, told: Mapping[str, Any]) -> "Change":
        """Parse the output of `to_json`."""
        names = {fork.label: int(fork) for fork in Hardfork}
        name = str(told["fork"])
        number = names[name] if name in names else int(name.split()[-1])
        return cls(**{**{field: told[field] for field in cls._fields}, "fork": number})

    def to_json(self) -> dict[str, Any]:
        """Return the change as `qbft_status` reports it."""
        return {**self._asdict(), "fork": self.fork_name}

    @property
    def word(self) -> int:
        """The change packed into a storage word. Raises ValueError on overflow."""
        if not all(0 <= value < 1 << CHANGE_FIELD_BITS for value in self):
            raise ValueError(
                "each setting must be an unsigned number of at most "
                f"{CHANGE_FIELD_BITS} bits"
            )
        return sum(value << CHANGE_FIELD_BITS * at for at, value in enumerate(self))

    @property
    def fork_name(self) -> str:
        """The fork's name as in genesis files, or "fork N" if it is unknown."""
        known = {int(fork): fork.label for fork in Hardfork}
        return known.get(self.fork, f"fork {self.fork}")

    def is_followed_by(self, wire_version: int | None) -> bool:
        """Return whether a release with `wire_version` supports this change's fork."""
        since = SINCE_WIRE.get(self.fork_name)
        return since is not None and (wire_version or 0) >= since

    @property
    def hardfork(self) -> Hardfork:
        """The fork in effect from `height` on. Raises ReleaseTooOld if unknown."""
        try:
            return Hardfork(self.fork)
        except ValueError:
            begun = ForkAt(self.height, self.fork_name)
            raise ReleaseTooOld.to_run(begun, "this release") from None

    def applied_to(self, genesis: ConsensusConfig) -> ConsensusConfig:
        """Return `genesis` with this change applied. Raises ReleaseTooOld."""
        forks = genesis.fork_schedule
        if self.hardfork != genesis.rules.fork:
            forks = (ForkAt(self.height, self.fork_name),)
        # The build time limit scales with the round timeout.
        build_ms = genesis.build_time_ms * self.round_timeout_ms
        return replace(
            genesis,
            round_timeout_ms=self.round_timeout_ms,
            min_block_interval_ms=self.min_block_interval_ms,
            empty_block_period_ms=self.empty_block_period_ms,
            gas_limit=self.gas_limit,
            build_time_ms=max(1, build_ms // max(1, genesis.round_timeout_ms)),
            fork_schedule=forks,
        )


@dataclass(frozen=True, slots=True)
class Schedule:
    """The genesis settings and all changes that have been decided so far."""

    genesis: ConsensusConfig
    changes: tuple[Change, ...] = ()
    """The decided changes, in ascending order of height."""

    def at(self, height: int) -> ConsensusConfig:
        """Return the settings for the block at `height`. Raises ReleaseTooOld."""
        begun = [change for change in self.changes if change.height <= height]
        return begun[-1].applied_to(self.genesis) if begun else self.genesis

    def after(self, height: int) -> Change | None:
        """Return the first change that takes effect after `height`, if any."""
        return next((c for c in self.changes if c.height > height), None)

    @property
    def forks(self) -> tuple[ForkAt, ...]:
        """The past and scheduled hard forks, each with its activation height."""
        found = [self.genesis.fork_schedule[0]]
        for change in self.changes:
            if change.fork_name != found[-1].fork:
                found.append(ForkAt(change.height, change.fork_name))
        return tuple(found)


def read_changes(state: StateReader) -> tuple[Change, ...]:
    """Return the changes stored in `state`; there are none before the first vote."""
    if keccak256(state.code(CHANGES_CONTRACT)) != CODE_HASH:
        return ()
    return changes_in(lambda slot: state.slot(CHANGES_CONTRACT, slot))


def changes_in(slot: Callable[[int], int]) -> tuple[Change, ...]:
    """Read the changes from the contract's storage, given a slot reader.

    The variable `schedule: DynArray[uint256, MAX_CHANGES]` has its length in slot 0 and
    its elements in the following slots.
    """
    count = min(slot(0), MAX_CHANGES)
    return tuple(Change.decode(slot(at)) for at in range(1, count + 1))


def fork_in(slot: Callable[[int], int], height: int) -> Hardfork | None:
    """Return the fork at `height`, from the contract's storage after the parent block.

    None means that the genesis fork still applies. Few slots are read, because only the
    latest change can be pending. Raises ReleaseTooOld.
    """
    for at in range(min(slot(0), MAX_CHANGES), 0, -1):
        change = Change.decode(slot(at))
        if change.height <= height:
            return change.hardfork
    return None
