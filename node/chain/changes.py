"""Changes to a running chain's settings that take effect at a scheduled block height.

Validators vote on a change in the contract `contract/Changes.vy`, which stores
the schedule. The settings for block h + 1 are read from the contract's storage after
block h, so all nodes agree on them. `read_settings_changes` reads the approved changes,
and `SettingsSchedule.settings_at` returns the settings for a given height.

The contract is deployed only at the first vote. Its address is known in advance,
because CREATE2 derives the address from the code.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, Protocol

from chandlery.node.chain.genesis import ConsensusConfig
from chandlery.node.chain.hardforks import ForkActivation, Hardfork
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Address

CREATE2_DEPLOYER = Address(bytes.fromhex("4e59b44847b379578588920ca78fbf26c0b4956c"))
"""The address of the CREATE2 factory contract, which is part of every genesis state.
The factory deploys a contract at an address derived from a salt and the contract's
code.
"""
CREATE2_SALT = bytes(32)
SETTINGS_CONTRACT_ADDRESS = Address(
    bytes.fromhex("bc0cd7e6d69f69d05b3d0daad4408d30e47d3313")
)
SETTINGS_CONTRACT_CODE_HASH = bytes.fromhex(
    "8a2fd5b3ff5dfc307b19539b515b124f76df4738ae106c3e884d85fb62f2fac8"
)
MAX_SETTINGS_CHANGES = 1_024
MIN_ACTIVATION_DELAY_BLOCKS = 20
"""A settings change takes effect at least this many blocks after the validators approve
it.
"""
BITS_PER_PACKED_SETTING = 40
"""Number of bits that each setting occupies when a settings change is packed into one
storage word.
"""


MIN_WIRE_VERSION_BY_FORK = {"prague": 7, "osaka": 7}
"""Maps each hard fork to the lowest peer protocol version that supports it.

When you add a fork, implement it in both EVM executors. Also increase
`node.transport.handshake.LATEST_WIRE_VERSION`, so that peers can tell which nodes
support the new fork.
"""


class ReleaseTooOld(Exception):
    """The chain has switched to rules that this release does not implement."""

    exit_code = 3


class StateReader(Protocol):
    """The subset of `node.execution.executor.StateView` that this module needs."""

    def code(self, account: Address) -> bytes: ...
    def slot(self, account: Address, slot: int) -> int: ...


class ChainSettingsChange(NamedTuple):
    """A scheduled settings change: the values of all changeable settings from block
    `height` on.

    The fields are in the order in which they are packed into the contract's storage
    word.
    """

    round_timeout_ms: int
    min_block_interval_ms: int
    empty_block_period_ms: int
    gas_limit: int
    fork: int
    """The hard fork, as a `Hardfork` value. It may also be the number of a newer fork
    that this release does not know.
    """
    height: int

    @classmethod
    def from_consensus_config(
        cls, consensus: ConsensusConfig, height: int
    ) -> ChainSettingsChange:
        """Return a `ChainSettingsChange` that takes effect at block `height`. Its
        values are copied from the settings in `consensus`.
        """
        return cls(
            round_timeout_ms=consensus.round_timeout_ms,
            min_block_interval_ms=consensus.min_block_interval_ms,
            empty_block_period_ms=consensus.empty_block_period_ms,
            gas_limit=consensus.gas_limit,
            fork=consensus.initial_evm_rules.fork,
            height=height,
        )

    @classmethod
    def decode(cls, word: int) -> ChainSettingsChange:
        """Unpack a change from the contract's storage word."""
        return cls(
            *(
                word >> BITS_PER_PACKED_SETTING * i & (1 << BITS_PER_PACKED_SETTING) - 1
                for i in range(6)
            )
        )

    @classmethod
    def from_json(cls, told: Mapping[str, Any]) -> ChainSettingsChange:
        """Parse the output of `to_json`."""
        fork_numbers = {fork.lowercase_name: int(fork) for fork in Hardfork}
        name = str(told["fork"])
        number = fork_numbers[name] if name in fork_numbers else int(name.split()[-1])
        return cls(**{**{field: told[field] for field in cls._fields}, "fork": number})

    def to_json(self) -> dict[str, Any]:
        """Return the change as `qbft_status` reports it."""
        return {**self._asdict(), "fork": self.fork_name}

    @property
    def as_storage_word(self) -> int:
        """This settings change packed into one storage word. Raises ValueError if a
        value does not fit.
        """
        if not all(0 <= value < 1 << BITS_PER_PACKED_SETTING for value in self):
            raise ValueError(
                "each setting must be an unsigned number of at most "
                f"{BITS_PER_PACKED_SETTING} bits"
            )
        return sum(value << BITS_PER_PACKED_SETTING * i for i, value in enumerate(self))

    @property
    def fork_name(self) -> str:
        """The fork's name as in genesis files, or "fork N" if it is unknown."""
        fork_labels = {int(fork): fork.lowercase_name for fork in Hardfork}
        return fork_labels.get(self.fork, f"fork {self.fork}")

    def is_supported_by_wire_version(self, wire_version: int | None) -> bool:
        """Return whether a peer supports this change's hard fork. `wire_version` is the
        peer's protocol version.
        """
        min_version = MIN_WIRE_VERSION_BY_FORK.get(self.fork_name)
        return min_version is not None and (wire_version or 0) >= min_version

    @property
    def hardfork(self) -> Hardfork:
        """The fork in effect from `height` on. Raises ReleaseTooOld if unknown."""
        try:
            return Hardfork(self.fork)
        except ValueError:
            raise ReleaseTooOld(
                f"from block {self.height} on, this chain runs {self.fork_name}, which "
                "this release does not support: install a newer version and restart"
            ) from None

    def apply_to_config(self, genesis: ConsensusConfig) -> ConsensusConfig:
        """Return the genesis consensus settings with this change's values applied.
        Raises ReleaseTooOld.
        """
        forks = genesis.fork_schedule
        if self.hardfork != genesis.initial_evm_rules.fork:
            forks = (ForkActivation(self.height, self.fork_name),)
        # Scale the time limit for building a block by the same factor as the consensus
        # round timeout.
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
class SettingsSchedule:
    """The genesis settings and all settings changes that the validators have approved
    so far.
    """

    genesis: ConsensusConfig
    changes: tuple[ChainSettingsChange, ...] = ()
    """The approved settings changes, in ascending order of activation height."""

    def settings_at(self, height: int) -> ConsensusConfig:
        """Return the settings for the block at `height`. Raises ReleaseTooOld."""
        activated = [change for change in self.changes if change.height <= height]
        return (
            activated[-1].apply_to_config(self.genesis) if activated else self.genesis
        )

    def next_change_after(self, height: int) -> ChainSettingsChange | None:
        """Return the first change that takes effect after `height`, if any."""
        return next((c for c in self.changes if c.height > height), None)

    @property
    def hardfork_activations(self) -> tuple[ForkActivation, ...]:
        """The past and scheduled hard forks, each with its activation height."""
        schedule = [self.genesis.fork_schedule[0]]
        for change in self.changes:
            if change.fork_name != schedule[-1].fork:
                schedule.append(ForkActivation(change.height, change.fork_name))
        return tuple(schedule)


def read_settings_changes(state: StateReader) -> tuple[ChainSettingsChange, ...]:
    """Return the approved settings changes from the voting contract in `state`. Return
    an empty tuple if the contract is not deployed yet.
    """
    if keccak256(state.code(SETTINGS_CONTRACT_ADDRESS)) != SETTINGS_CONTRACT_CODE_HASH:
        return ()
    return settings_changes_from_storage(
        lambda slot: state.slot(SETTINGS_CONTRACT_ADDRESS, slot)
    )


def settings_changes_from_storage(
    slot: Callable[[int], int],
) -> tuple[ChainSettingsChange, ...]:
    """Read the approved settings changes from the voting contract's storage. `slot`
    returns the value of a storage slot.

    The contract's variable `schedule: DynArray[uint256, MAX_CHANGES]` has its
    length in slot 0 and its elements in the following slots.
    """
    count = min(slot(0), MAX_SETTINGS_CHANGES)
    return tuple(ChainSettingsChange.decode(slot(i)) for i in range(1, count + 1))


def active_hardfork_from_storage(
    slot: Callable[[int], int], height: int
) -> Hardfork | None:
    """Return the hard fork of block `height`, or None if the genesis fork still
    applies. Raises ReleaseTooOld.

    The validators schedule hard forks by voting in a contract. `slot` returns the value
    of one of that contract's storage slots, as of the parent block. The search starts
    at the newest scheduled change. It reads few slots, because only the newest change
    can lie in the future.
    """
    for index in range(min(slot(0), MAX_SETTINGS_CHANGES), 0, -1):
        change = ChainSettingsChange.decode(slot(index))
        if change.height <= height:
            return change.hardfork
    return None
