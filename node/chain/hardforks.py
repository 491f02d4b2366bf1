"""The Ethereum hard forks that a chain can run, and the limits that they set.

A network starts with Prague or later, because it needs Prague's system contracts. Its
validators can vote to switch to a later fork at a given height (see
`node.chain.changes`). A development chain can run any of the forks, to test contracts
that will be deployed elsewhere.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import NamedTuple

MAX_CODE_BYTES = 24_576
"""Maximum size of a contract's runtime code (EIP-170)."""
MAX_INITCODE_BYTES = 2 * MAX_CODE_BYTES
"""Maximum size of a contract's creation code (EIP-3860)."""
MAX_TRANSACTION_GAS = 1 << 24
"""Maximum gas limit of a transaction from Osaka on (EIP-7825)."""
TRANSACTION_GAS_CAP_NOTE = (
    f"Osaka caps a transaction at {MAX_TRANSACTION_GAS:,} gas, whatever the block's "
    "gas limit (EIP-7825); a chain that is created with `--hardfork prague` has no "
    "cap, nor has a dev chain with `--disable-tx-gas-limit` (in pytest, "
    "`devchain_enable_tx_gas_limit = false`)"
)
UNLIMITED_GAS = 2**64
GAS_PER_BLOB = 2**17
"""The blob gas that one blob uses (EIP-4844)."""


class Hardfork(IntEnum):
    """The forks in chronological order, so that `fork >= Hardfork.SHANGHAI` works."""

    LONDON = 0
    PARIS = 1
    SHANGHAI = 2
    CANCUN = 3
    PRAGUE = 4
    OSAKA = 5

    @property
    def lowercase_name(self) -> str:
        """The fork's name in genesis files and command-line options."""
        return self.name.lower()


class BlobRules(NamedTuple):
    """A hard fork's blob parameters (EIP-4844): the target and maximum number of blobs
    per block, and the constant that sets how fast the blob base fee changes.
    """

    target_blobs_per_block: int
    max_blobs_per_block: int
    base_fee_update_fraction: int

    @classmethod
    def for_fork(cls, fork: Hardfork) -> BlobRules:
        """Return the blob parameters of EIP-4844, or of EIP-7691 from Prague on."""
        if fork < Hardfork.PRAGUE:
            return cls(3, 6, 3_338_477)
        return cls(6, 9, 5_007_716)

    def base_fee_per_blob_gas(self, excess_gas: int) -> int:
        """Return the blob base fee in wei per blob gas.

        It approximates e ** (excess_gas / fraction) in integer arithmetic.
        """
        total = 0
        term = self.base_fee_update_fraction
        step = 1
        while term > 0:
            total += term
            term = term * excess_gas // (self.base_fee_update_fraction * step)
            step += 1
        return total // self.base_fee_update_fraction


HARDFORKS_FOR_NEW_NETWORKS = (
    Hardfork.PRAGUE.lowercase_name,
    Hardfork.OSAKA.lowercase_name,
)
"""The forks that a network may start with. The last one is the default."""
HARDFORKS = tuple(fork.lowercase_name for fork in Hardfork)


@dataclass(frozen=True, slots=True)
class EvmRules:
    """The EVM rules of a chain: its fork and its limits."""

    fork: Hardfork = Hardfork.PRAGUE
    max_code_bytes: int = MAX_CODE_BYTES
    has_blobs: bool = False
    """Whether blob transactions (EIP-4844) are allowed, as they are on a dev chain."""

    @property
    def max_initcode_bytes(self) -> int:
        """Maximum size of creation code: twice the code size limit (EIP-3860)."""
        if self.fork < Hardfork.SHANGHAI:
            return UNLIMITED_GAS
        return MAX_INITCODE_BYTES * self.max_code_bytes // MAX_CODE_BYTES

    @property
    def max_transaction_gas(self) -> int:
        """Maximum gas limit of a transaction."""
        return MAX_TRANSACTION_GAS if self.fork >= Hardfork.OSAKA else UNLIMITED_GAS

    @property
    def max_blobs_per_transaction(self) -> int:
        """Maximum number of blobs in one transaction (EIP-7594)."""
        return (
            6
            if self.fork >= Hardfork.OSAKA
            else BlobRules.for_fork(self.fork).max_blobs_per_block
        )


@dataclass(frozen=True, slots=True)
class ForkActivation:
    """A fork and the height at which it activates."""

    height: int
    fork: str


def genesis_evm_rules(
    schedule: Sequence[ForkActivation], max_code_bytes: int
) -> EvmRules:
    """Return the rules of the first fork in `schedule`.

    A `max_code_bytes` of 0 selects the limit of EIP-170.
    """
    fork = Hardfork[schedule[0].fork.upper()]
    return EvmRules(fork, max_code_bytes or MAX_CODE_BYTES)


def hardfork_at_height(schedule: Sequence[ForkActivation], height: int) -> Hardfork:
    """Return the hard fork that is active at block `height`. The height must be at most
    one above the latest block.
    """
    activated = [entry for entry in schedule if entry.height <= height]
    return Hardfork[activated[-1].fork.upper()]
