"""The types of the result of `qbft_status`. They are plain dictionaries at run time.

Hashes and addresses are 0x-prefixed hex.
"""

from typing import Any, NotRequired, TypedDict, cast

from chandlery.common.commands import CommandError
from chandlery.node.chain.branches import ForkStatus
from chandlery.node.damage import DamageStatus

ChainSettingsJson = dict[str, Any]
"""A chain's settings from some height on, as `ChainSettingsChange.to_json` returns
them.
"""


class HeadStatus(TypedDict):
    """The node's latest block."""

    height: int
    hash: str
    age_s: float
    expected_s: float
    overdue: bool
    restored: bool
    timestamp: int
    ahead_s: int | None


class ConsensusStatus(TypedDict):
    """The progress of consensus on the next block."""

    height: int
    round: int
    phase: str
    proposer: str | None
    prepared_round: int | None
    next_timer_s: float | None
    signing: str
    can_sign: bool


class ValidatorStatus(TypedDict):
    """What the node knows about one validator."""

    address: str
    self: bool
    connected: bool
    present: bool
    heard: list[str]
    signs: bool
    signed_height: int | None
    signed_age_s: float | None
    has_log: bool
    version: str | None
    wire_version: int | None
    clock_ahead_s: float | None
    round_trip_ms: int | None
    round_trips_ms: dict[str, int]
    is_doubled: bool


class PeerStatus(TypedDict):
    """One connected peer."""

    address: str
    endpoint: str
    inbound: bool
    height: int | None
    oldest: int | None
    version: str | None


class ChainRestartStatus(TypedDict):
    """One resumption of the chain without validators whose keys were lost."""

    after: int
    without: list[str]
    record: str


class PoolStatus(TypedDict):
    """The numbers of pending transactions."""

    executable: int
    gapped: int


class DisputeStatus(TypedDict):
    """A transaction on whose result the validators disagree."""

    hash: str
    height: int
    reason: str


class SlowTransactionStatus(TypedDict):
    """A transaction that exceeded its CPU time budget."""

    hash: str
    height: int
    budget_ms: int


class DiskStatus(TypedDict):
    """The space on the node's disk."""

    free_bytes: int
    total_bytes: int
    is_low: bool
    days_left: float | None


class NodeStatusJson(TypedDict):
    """The status of a validator or follower."""

    node: str
    role: str
    version: str
    chain_id: int
    genesis_hash: str
    executor: str
    head: HeadStatus
    continued: list[ChainRestartStatus]
    starts_in_s: float | None
    max_clock_drift_s: int
    settings: ChainSettingsJson
    next_settings: ChainSettingsJson | None
    consensus: ConsensusStatus
    quorum: int
    validators: list[ValidatorStatus]
    peers: list[PeerStatus]
    unreachable: dict[str, str]
    syncing: dict[str, str] | None
    needs_snapshot: bool
    ready: bool
    pool: PoolStatus
    disputed_transactions: NotRequired[list[DisputeStatus]]
    slow_transactions: NotRequired[list[SlowTransactionStatus]]
    fork: NotRequired[ForkStatus | None]
    disk_full: bool
    dropped_events: int
    evidence: int
    foreign_signature_age_s: float | None
    # `NodeChain.status` adds the following keys to those of `status_json`.
    endpoint: NotRequired[str]
    certificate_days_left: NotRequired[float | None]
    why_not_public: NotRequired[str]
    compiled: NotRequired[bool]
    python_optimized: NotRequired[bool | None]
    executor_cpu_s: NotRequired[float | None]
    disk: NotRequired[DiskStatus | None]
    damage: NotRequired[DamageStatus]


STATUS_FIELD_TYPES = {
    "head": dict,
    "consensus": dict,
    "pool": dict,
    "validators": list,
    "settings": dict,
}


def validate_node_status(status: Any, url: str) -> NodeStatusJson:
    """Return `status` if it comes from a validator or follower. Raises CommandError for
    a dev chain or any other server.
    """
    if isinstance(status, dict):
        if status.get("dev"):
            raise CommandError(
                f"{url} is a development chain, which has no validator network"
            )
        if all(
            isinstance(status.get(name), kind)
            for name, kind in STATUS_FIELD_TYPES.items()
        ):
            return cast("NodeStatusJson", status)
    raise CommandError(f"{url} returned a status that this version does not understand")
