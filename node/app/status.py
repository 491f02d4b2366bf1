"""Builds the result of `qbft_status`, which `status`, `doctor` and the metrics use.

Hashes and addresses are 0x-prefixed hex, and times are in seconds.
"""

from collections.abc import Mapping
from enum import StrEnum
from importlib.metadata import version
from types import MappingProxyType

from chandlery.node.app.diagnosis import has_signing_quorum
from chandlery.node.app.status_types import (
    ChainRestartStatus,
    ConsensusStatus,
    NodeStatusJson,
    PeerStatus,
    ValidatorStatus,
)
from chandlery.node.chain.changes import ChainSettingsChange
from chandlery.node.chain.genesis import ConsensusConfig, Genesis
from chandlery.node.chain.validators import ChainRestartRecord, quorum
from chandlery.node.consensus.engine import EngineStatus
from chandlery.node.driver.driver import DriverStatus
from chandlery.node.driver.ports import PeerInfo
from chandlery.node.primitives.types import Address, hex_data
from chandlery.node.transport.handshake import LATEST_WIRE_VERSION
from chandlery.node.transport.mesh import PeerDetails

PACKAGE_VERSION = version("chandlery")
EMPTY_PEER_DETAILS = PeerDetails()
BLOCK_PERIODS_UNTIL_OVERDUE = 3
"""An idle chain produces an empty block at a fixed interval. After this number of
intervals without a block, the status reports the next block as overdue, unless a round
change may still be under way.
"""


class Role(StrEnum):
    """The node's role in consensus on the next block."""

    VALIDATOR = "validator"
    FOLLOWER = "follower"
    # The node used to be a validator, and now only follows the chain.
    REMOVED = "removed"


def status_json(
    status: DriverStatus,
    genesis: Genesis,
    own: Address,
    now_ms: int,
    wall_s: int | None = None,
    peers: Mapping[Address, PeerDetails] = MappingProxyType({}),
) -> NodeStatusJson:
    """Return a node's status as a JSON-serializable dict.

    `now_ms` is the current time on the node's monotonic clock. `peers` holds connection
    details for each peer, such as its version and round-trip time.
    """
    engine = status.engine_status
    expected_s = status.consensus_config.empty_block_period_ms / 1000
    age_s = status.last_commit_age_ms / 1000
    is_overdue = age_s > _overdue_after_s(status.consensus_config)
    result: NodeStatusJson = {
        "node": hex_data(own),
        "role": _node_role(status, own),
        "version": PACKAGE_VERSION,
        "chain_id": genesis.chain_id,
        "genesis_hash": hex_data(genesis.digest),
        "executor": status.executor_name,
        "head": {
            "height": status.height,
            "hash": hex_data(status.head_block_hash),
            "age_s": age_s,
            "expected_s": expected_s,
            "overdue": is_overdue,
            "restored": not status.has_committed_since_start,
            "timestamp": status.head_timestamp,
            "ahead_s": None if wall_s is None else status.head_timestamp - wall_s,
        },
        "continued": list(map(_chain_restart_json, genesis.chain_restarts)),
        "starts_in_s": status.time_until_genesis_s or None,
        "max_clock_drift_s": genesis.consensus.max_clock_drift_s,
        "settings": ChainSettingsChange.from_consensus_config(
            status.consensus_config, status.height + 1
        ).to_json(),
        "next_settings": status.next_settings_change.to_json()
        if status.next_settings_change
        else None,
        "consensus": _consensus_json(engine, status, now_ms),
        "quorum": engine.quorum if engine else quorum(len(status.validators)),
        "validators": _validators_json(engine, status, own, peers),
        "peers": [_peer_json(peer, peers) for peer in status.peers],
        "unreachable": _unreachable_peers_json(peers),
        "syncing": _syncing_json(status),
        "needs_snapshot": status.needs_snapshot,
        "ready": status.is_at_network_head,
        "pool": {
            "executable": status.executable_transaction_count,
            "gapped": status.nonce_gapped_transaction_count,
        },
        "disputed_transactions": [
            {"hash": hex_data(tx.hash), "height": tx.height, "reason": tx.reason}
            for tx in status.disputed_transactions
        ],
        "slow_transactions": [
            {"hash": hex_data(tx.hash), "height": tx.height, "budget_ms": tx.budget_ms}
            for tx in status.slow_transactions
        ],
        "fork": status.fork_record.to_json(),
        "disk_full": status.is_disk_full,
        "dropped_events": status.dropped_event_count,
        "evidence": status.equivocation_proof_count,
        "foreign_signature_age_s": _ms_to_seconds(status.unlogged_signature_age_ms),
    }
    # A heavy transaction delays the block on all nodes at once, so a load balancer
    # would lose them all. The block is still overdue, because the cause is a guess.
    is_stalled = is_overdue and not status.may_await_heavy_transaction
    if is_stalled or status.fork_record.open_fork or not has_signing_quorum(result):
        result["ready"] = False
    return result


def _unreachable_peers_json(peers: Mapping[Address, PeerDetails]) -> dict[str, str]:
    return {
        hex_data(address): details.unreachable_reason
        for address, details in peers.items()
        if details.unreachable_reason
    }


def _peer_json(peer: PeerInfo, details: Mapping[Address, PeerDetails]) -> PeerStatus:
    return {
        "address": hex_data(peer.address),
        "endpoint": peer.endpoint,
        "inbound": peer.inbound,
        "height": peer.height,
        "oldest": peer.oldest_block_height,
        "version": details.get(peer.address, EMPTY_PEER_DETAILS).version,
    }


def _chain_restart_json(record: ChainRestartRecord) -> ChainRestartStatus:
    return {
        "after": record.height,
        "without": list(map(hex_data, record.lost)),
        "record": hex_data(record.digest),
    }


def _node_role(status: DriverStatus, own_address: Address) -> Role:
    if own_address in status.validators:
        return Role.VALIDATOR
    return Role.REMOVED if status.was_ever_validator else Role.FOLLOWER


def _ms_to_seconds(age_ms: int | None) -> float | None:
    return None if age_ms is None else age_ms / 1000


def _consensus_json(
    engine: EngineStatus | None, status: DriverStatus, now_ms: int
) -> ConsensusStatus:
    if engine is None:
        return {
            "height": status.height + 1,
            "round": 0,
            "phase": (
                "waiting for the genesis time"
                if status.time_until_genesis_s
                else "asking peers which signatures of this node they hold"
            ),
            "proposer": None,
            "prepared_round": None,
            "next_timer_s": None,
            "signing": _signing_status(None, status),
            "can_sign": status.can_sign,
        }
    deadline = engine.next_timer_at_ms
    return {
        "height": engine.height,
        "round": engine.round,
        "phase": str(engine.phase),
        "proposer": hex_data(engine.proposer),
        "prepared_round": engine.prepared_round,
        "next_timer_s": None if deadline is None else (deadline - now_ms) / 1000,
        "signing": _signing_status(engine, status),
        "can_sign": status.can_sign,
    }


def _signing_status(engine: EngineStatus | None, status: DriverStatus) -> str:
    """Return the status field `signing`: "yes" if the node signs consensus messages,
    and otherwise the reason why it does not (or just "observer").
    """
    if status.fork_record.open_fork:
        return "the chain forked; see `chandlery doctor`"
    if status.is_disk_full:
        return "the disk is full: free some space, and signing resumes automatically"
    if not status.can_sign:
        return (
            "the safety log is missing or belongs to another node; see `chandlery "
            "recover`"
        )
    if status.time_until_genesis_s:
        return "not before the genesis time"
    if engine is None and status.is_copy:
        return (
            "its directory is a copy, which may lack its latest votes: it waits until "
            "the other validators have made two blocks without it, or have all started "
            "at its height; if they cannot, see `chandlery recover --help`"
        )
    if engine is None:
        return (
            "waiting for peers to report which signatures of this validator they hold"
        )
    return "yes" if engine.may_sign else engine.signing_refusal_reason or "observer"


def _overdue_after_s(consensus: ConsensusConfig) -> float:
    """Return the age of the newest block at which the next one is overdue. Replacing a
    failed proposer is normal operation, and can take longer than several short blocks.
    """
    period_ms = consensus.empty_block_period_ms
    longest_round_ms = consensus.round_timeout_ms * consensus.round_timeout_cap_factor
    limit_ms = max(
        BLOCK_PERIODS_UNTIL_OVERDUE * period_ms, period_ms + longest_round_ms
    )
    return limit_ms / 1000


def _validators_json(
    engine: EngineStatus | None,
    status: DriverStatus,
    own_address: Address,
    peer_details: Mapping[Address, PeerDetails],
) -> list[ValidatorStatus]:
    wire_versions = {peer.address: peer.wire_version for peer in status.peers}
    wire_versions[own_address] = LATEST_WIRE_VERSION
    members = engine.validators if engine else status.validators
    message_kinds = _received_message_kinds(engine) if engine else {}
    live_validators = engine.live_validators if engine else ()
    silent = (
        *status.validator_signing_report.silent_validators,
        *status.validators_without_safety_log,
    )
    rows: list[ValidatorStatus] = []
    for member in members:
        height, age_ms = (
            status.validator_signing_report.last_signature_by_validator.get(
                member, (None, None)
            )
        )
        peer = peer_details.get(member, EMPTY_PEER_DETAILS)
        rows.append(
            {
                "address": hex_data(member),
                "self": member == own_address,
                "connected": member in wire_versions,
                "present": member == own_address or member in live_validators,
                "heard": message_kinds.get(member, []),
                "signs": member not in silent,
                "signed_height": height,
                "signed_age_s": _ms_to_seconds(age_ms),
                "has_log": member not in status.validators_without_safety_log
                and (member != own_address or status.can_sign),
                "version": PACKAGE_VERSION if member == own_address else peer.version,
                "wire_version": wire_versions.get(member),
                "clock_ahead_s": 0.0 if member == own_address else peer.clock_ahead_s,
                "round_trip_ms": 0 if member == own_address else peer.round_trip_ms,
                "round_trips_ms": {
                    hex_data(other): ms for other, ms in peer.round_trips_ms.items()
                },
                "is_doubled": peer.is_doubled,
            }
        )
    return rows


def _received_message_kinds(engine: EngineStatus) -> dict[Address, list[str]]:
    """Return the kinds of messages received from each validator in this round."""
    kinds_by_sender: dict[Address, list[str]] = {}
    for kind, members in (
        ("round-change", engine.round_change_senders),
        ("prepare", engine.prepare_senders),
        ("commit", engine.commit_senders),
    ):
        for member in members:
            kinds_by_sender.setdefault(member, []).append(kind)
    return kinds_by_sender


def _syncing_json(status: DriverStatus) -> dict[str, str] | None:
    if not status.is_syncing:
        return None
    return {
        "startingBlock": "0x0",
        "currentBlock": hex(status.height),
        "highestBlock": hex(status.sync_target_height),
    }
