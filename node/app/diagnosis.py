"""Diagnoses a node and its network from `qbft_status`.

`doctor`, `status`, `network status`, `/ready` and the log all use this diagnosis.

    for sentence in describe_faults(status): ...  # faults
    for sentence in informational_messages(status): ...  # not faults

Each sentence states the problem, its duration or size, and the remedy.
"""

import time
from collections.abc import Iterator, Mapping
from math import inf
from statistics import median_low
from typing import NamedTuple

from chandlery.node.app.reachability import explain_why_node_is_unreachable
from chandlery.node.app.status_types import (
    ChainSettingsJson,
    NodeStatusJson,
    ValidatorStatus,
)
from chandlery.node.chain.branches import NODE_FORK_REMEDY, describe_fork
from chandlery.node.chain.changes import ChainSettingsChange

# Each of the following constants identifies a diagnosed problem, or is the prefix of an
# identifier. `monitors.py` uses the identifiers to detect that a problem has ended.
MISSING_VALIDATOR_FINDING_PREFIX = "missing: "
CLOCK_SKEW_FINDING_PREFIX = "the clock of "
UPGRADE_NEEDED_FINDING_PREFIX = "left behind at block "
MISSING_PEER_LINKS_FINDING_ID = "links are missing"
NO_PEERS_FINDING_ID = "connected to nobody"
NOT_DIALLABLE_FINDING_ID = "nobody can dial this node"
CATCHING_UP_FINDING_ID = "catching up"
NEEDS_SNAPSHOT_FINDING_ID = "the peers have pruned the next block"
NOT_SIGNING_FINDING_ID = "this node does not sign"
DISK_NEARLY_FULL_FINDING_ID = "the disk will be full soon"
DAMAGE_FINDING_ID = "stored data is damaged"
TLS_CERTIFICATE_FINDING_ID = "the public certificate"

CLOCK_SKEW_FAULT_THRESHOLD_S = 5.0
"""A validator's clock is reported as faulty if it differs from the median of all
validators' clocks by more than this number of seconds. Blocks are refused only when the
difference exceeds `max_clock_drift_s`.
"""
CLOCK_SKEW_NOTICE_THRESHOLD_S = 2.0
"""The operator gets a notice if a validator's clock differs from the median of all
validators' clocks by more than this number of seconds. A difference of this size is
harmless, but clock drift tends to grow.
"""


def local_clock_offset_s(status: NodeStatusJson) -> float:
    """Return how many seconds this machine's clock is ahead of the median of the
    validators' clocks.
    """
    return -median_low([0.0, *_clock_offset_s_by_validator(status).values()])


def clock_skew_findings(
    status: NodeStatusJson,
    least_s: float = CLOCK_SKEW_FAULT_THRESHOLD_S,
    most_s: float = inf,
) -> Iterator[tuple[str, str]]:
    """Yield a (problem identifier, message) pair for each inaccurate validator clock.

    A clock is reported if its error in seconds is above `least_s` and at most
    `most_s`.
    """
    peer_offsets = _clock_offset_s_by_validator(status)
    median_s = -local_clock_offset_s(status)
    # Only two clocks are known: this node's and one peer's. There is no majority to
    # show which clock is wrong.
    if len(peer_offsets) == 1:
        remedy = "this machine's: set both by NTP"
        offsets = [
            (CLOCK_SKEW_FINDING_PREFIX + a, s, remedy) for a, s in peer_offsets.items()
        ]
    else:
        remedy = "most validators': set it by NTP"
        offsets = [(f"{CLOCK_SKEW_FINDING_PREFIX}this machine", -median_s, remedy)]
        offsets += [
            (CLOCK_SKEW_FINDING_PREFIX + a, s - median_s, f"{remedy} there")
            for a, s in peer_offsets.items()
        ]
    range_text = (
        f"{least_s:.0f} to {most_s:.0f}" if most_s < inf else f"over {least_s:.0f}"
    )
    limit_s = status["max_clock_drift_s"]
    for clock, offset_s, remedy in offsets:
        if least_s < abs(offset_s) <= most_s:
            side = "ahead of" if offset_s > 0 else "behind"
            yield (
                f"{clock} differs by {range_text} s",
                f"{clock} is {format_duration(abs(offset_s))} {side} {remedy}; blocks "
                f"dated more than {limit_s} s ahead are refused",
            )


HIGH_RTT_MS = 20
"""Threshold for the round-trip time between validators. Above it, network delay
dominates transaction latency, and the operator is told about the delay.
"""


def rtt_ms_by_validator_pair(status: NodeStatusJson) -> dict[tuple[str, str], float]:
    """Return the known round-trip times between pairs of validators."""
    rtts = dict[tuple[str, str], float]()
    local_address = status["node"]
    for row in status["validators"]:
        reported_rtts = dict(row.get("round_trips_ms") or {})
        if not row.get("self") and (rtt_ms := row.get("round_trip_ms")) is not None:
            reported_rtts[local_address] = rtt_ms
        for other, ms in reported_rtts.items():
            if other != row["address"]:
                pair = min(other, row["address"]), max(other, row["address"])
                rtts[pair] = min(ms, rtts.get(pair, ms))
    return rtts


def min_network_latency_ms(status: NodeStatusJson) -> float | None:
    """Return the minimum latency that network delays impose on a transaction sent to
    this node, averaged over the proposers. Return None if a round-trip time is unknown.

    The model is as follows. The transaction travels to the proposer. The PROPOSAL,
    PREPARE and COMMIT phases follow, and each ends as soon as the necessary messages
    can have arrived.
    """
    rtts = rtt_ms_by_validator_pair(status)
    quorum = int(status["quorum"])
    local_address = status["node"]
    members = [row["address"] for row in status["validators"] if row["connected"]]
    if len(members) < quorum:
        return None

    def one_way_delay_ms(source: str, target: str) -> float:
        return (
            0.0
            if source == target
            else rtts[min(source, target), max(source, target)] / 2
        )

    def quorum_arrival_ms(sent_ms: dict[str, float], receiver: str) -> float:
        """Return the time at which the validator `receiver` has received messages from
        a quorum. `sent_ms` gives the time at which each validator sent its message.
        """
        return sorted(
            ms + one_way_delay_ms(sender, receiver) for sender, ms in sent_ms.items()
        )[quorum - 1]

    latencies_ms = []
    try:
        for proposer in members:
            proposed_ms = one_way_delay_ms(local_address, proposer)
            prepared_ms = {
                node: proposed_ms + one_way_delay_ms(proposer, node) for node in members
            }
            committed_ms = {
                node: quorum_arrival_ms(prepared_ms, node) for node in members
            }
            latencies_ms.append(quorum_arrival_ms(committed_ms, local_address))
    except KeyError:
        return None
    return sum(latencies_ms) / len(latencies_ms)


def describe_latency(status: NodeStatusJson) -> str:
    """Describe the largest round-trip time between validators and its effect on
    latency.
    """
    rtts = rtt_ms_by_validator_pair(status)
    if not rtts or max(rtts.values()) < HIGH_RTT_MS:
        return ""
    (first, second), max_rtt_ms = min(
        rtts.items(), key=lambda item: (-item[1], item[0])
    )
    message = (
        f"{first} and {second} are farthest apart, with a round-trip time of "
        f"{max_rtt_ms:.0f} ms"
    )
    min_latency_ms = min_network_latency_ms(status)
    if min_latency_ms is None:
        return message
    return (
        f"{message}; network delay alone adds {min_latency_ms:.0f} ms to an order sent "
        "here"
    )


def format_bytes(count: int) -> str:
    """Format a number of bytes in MB or GB."""
    return f"{count / 1e9:.1f} GB" if count >= 1e9 else f"{count / 1e6:.0f} MB"


def format_duration(seconds: float) -> str:
    """Format a duration in seconds, minutes, hours or days."""
    if seconds < 120:
        return f"{seconds:.0f} s"
    if seconds < 7_200:
        return f"{seconds / 60:.0f} min"
    if seconds < 172_800:
        return f"{seconds / 3_600:.1f} h"
    return f"{seconds / 86_400:.0f} days"


def _clock_offset_s_by_validator(status: NodeStatusJson) -> dict[str, float]:
    """Return how far each other validator's clock is ahead of this one, if known."""
    others = [row for row in status["validators"] if not row.get("self")]
    clock_offsets = {row["address"]: row.get("clock_ahead_s") for row in others}
    return {address: s for address, s in clock_offsets.items() if s is not None}


def validators_not_ready_for_change(
    status: NodeStatusJson, change: ChainSettingsChange
) -> list[str]:
    """Return the validators that might not support a scheduled change to the chain's
    settings. Either their software is too old, or their version is unknown because they
    are not connected to this node.
    """
    return [
        row["address"]
        for row in status["validators"]
        if not change.is_supported_by_wire_version(row.get("wire_version"))
    ]


def describe_quorum_loss(status: NodeStatusJson, behind: list[str]) -> str:
    """Describe whether a quorum would remain if the validators listed in `behind`
    stopped.
    """
    remaining = len(status["validators"]) - len(behind)
    quorum = status["quorum"]
    if remaining < quorum:
        return f"{remaining} would be left, {quorum} are needed: the chain would halt"
    return "the others would continue without them"


def outdated_validator_findings(status: NodeStatusJson) -> Iterator[tuple[str, str]]:
    """Yield a (problem identifier, message) pair if some validators might not support
    the next scheduled change to the chain's settings.
    """
    next_settings = status.get("next_settings")
    if not next_settings or not (
        outdated := validators_not_ready_for_change(
            status, ChainSettingsChange.from_json(next_settings)
        )
    ):
        return
    height = next_settings["height"]
    yield (
        f"{UPGRADE_NEEDED_FINDING_PREFIX}{height}",
        f"the settings change at block {height}, where {', '.join(outdated)} "
        "would stop (earlier release, or not connected); "
        f"{describe_quorum_loss(status, outdated)}. "
        "Upgrade them first, or withdraw the change with `chandlery changes withdraw`",
    )


def next_settings_change_notices(status: NodeStatusJson) -> Iterator[tuple[str, str]]:
    """Yield an (identifier, message) pair that describes the next scheduled change to
    the chain's settings, if there is one.
    """
    next_settings = status.get("next_settings")
    if next_settings:
        height = next_settings["height"]
        blocks_left = next_settings["height"] - status["head"]["height"]
        yield (
            f"settings of block {height}",
            f"from block {height} on, {blocks_left} blocks from now: "
            f"{describe_settings_change(status['settings'], next_settings)}",
        )


def describe_settings_change(
    now: ChainSettingsJson,
    later: ChainSettingsJson,
    nothing: str = "the settings stay as they are",
) -> str:
    """Describe the differences between the current and the future chain settings.

    If there are no differences, return the text in the argument `nothing`.
    """
    changes = [
        f"{name} {later[name]} instead of {old_value}"
        for name, old_value in now.items()
        if name != "height" and later[name] != old_value
    ]
    return ", ".join(changes) or nothing


def describe_genesis_countdown(status: NodeStatusJson) -> str:
    """Describe when the chain starts, or return "" once the genesis time has passed."""
    left_s = status.get("starts_in_s")
    if not left_s:
        return ""
    timestamp = time.strftime(
        "%Y-%m-%d %H:%M:%S UTC", time.gmtime(status["head"]["timestamp"])
    )
    return (
        f"the chain starts in {format_duration(left_s)}, at {timestamp}; no block is "
        "produced before then"
    )


class GenesisCountdownMonitor:
    """Produces log messages that count down to the chain's start (the genesis time).

    A message is produced on the first call, whenever the remaining time has halved, and
    when the chain starts.
    """

    def __init__(self) -> None:
        self._last_logged_time_left_s = 0.0

    def due_log_message(self, status: NodeStatusJson) -> str | None:
        """Return the message to log now, if any."""
        left_s = status.get("starts_in_s") or 0.0
        if not left_s:
            was_reported = self._last_logged_time_left_s
            self._last_logged_time_left_s = 0.0
            return (
                "the genesis time has come: the chain starts" if was_reported else None
            )
        if self._last_logged_time_left_s and left_s > self._last_logged_time_left_s / 2:
            return None
        self._last_logged_time_left_s = left_s
        return describe_genesis_countdown(status)


DISK_FULL_WARNING_DAYS = 7.0
"""A warning is given if the node's disk is expected to be full within this number of
days.
"""
TLS_EXPIRY_WARNING_DAYS = 14.0
"""A warning is given when the public port's TLS certificate expires within this number
of days. Automatic renewal normally happens a month before expiry, so it has probably
failed by then.
"""
DUPLICATE_KEY_WARNING_DURATION_S = 600.0
"""Seconds for which the node warns that its key is in use elsewhere. The warning starts
when the node receives a message signed with its own key by someone else.
"""
PEER_NOT_ADMITTED_TEXT = "no validator, candidate or observer"
"""Part of the error message with which a node refuses an uninvited peer."""
BEFORE_GENESIS_FINDING_ID = "genesis time"
"""Identifier of the notice that the chain has not started yet."""
CHAIN_STALL_FINDING_ID = "no block"
"""Identifier of the warning that the chain has stopped producing blocks."""
NETWORK_STATUS_COMMAND_HINT = "`chandlery network status DIR` shows which nodes run"


class Finding(NamedTuple):
    """A diagnosed problem or notice.

    `message` is the message for the operator. `stable_id` is a stable identifier, which
    stays the same when the numbers in the message change.
    """

    stable_id: str
    message: str


def describe_faults(status: NodeStatusJson) -> list[str]:
    """Return a message for each problem that the node's status reveals, the most
    serious first.
    """
    messages = [finding.message for finding in find_all_faults(status)]
    if messages or status["ready"] or status.get("starts_in_s"):
        return messages
    return [
        "this node is not ready: too few peers confirm that block "
        f"{status['head']['height']} is the newest; check its connections"
    ]


def has_open_fork(status: NodeStatusJson) -> bool:
    """Return whether the node waits for its operator to choose a branch."""
    fork = status.get("fork")
    return fork is not None and not fork["decided"]


def is_chain_halted(status: NodeStatusJson) -> bool:
    """Return whether a block is overdue, or too few validators sign to produce one."""
    is_stopped = status["head"]["overdue"] or has_open_fork(status)
    return is_stopped or not has_signing_quorum(status)


def has_signing_quorum(status: NodeStatusJson) -> bool:
    """Return whether enough validators sign to produce a block."""
    signer_count = sum(row["has_log"] and row["signs"] for row in status["validators"])
    return signer_count >= status["quorum"]


def is_converging(status: NodeStatusJson) -> bool:
    """Return whether the node has a problem that is normal just after a start or a
    reconnection.
    """
    return (
        not status["ready"]
        or bool(_absent_validators(status))
        or any(_peer_and_sync_findings(status))
        or any(_diagnose_local_signing(status))
    )


def find_all_faults(status: NodeStatusJson) -> list[Finding]:
    """Return all problems that the node's status reveals: first those of the whole
    network, then those of this node alone.
    """
    return [*network_wide_faults(status), *local_node_faults(status)]


def network_wide_faults(status: NodeStatusJson) -> list[Finding]:
    """Return the faults that concern the whole network."""
    if has_open_fork(status):
        return []  # The stall and the silent validators are only its consequences.
    faults = [*_shared_validator_key_findings(status)]
    # A node that is stuck in the past cannot judge today's chain and validators.
    if not status.get("needs_snapshot"):
        faults += [*_stall_findings(status), *_missing_validator_findings(status)]
    faults += _disputed_transaction_findings(status)
    faults += _slow_transaction_findings(status)
    others = (*clock_skew_findings(status), *outdated_validator_findings(status))
    return faults + [Finding(*pair) for pair in others]


def local_node_faults(status: NodeStatusJson) -> list[Finding]:
    """Return the faults that concern only this node."""
    if has_open_fork(status):
        return [*_fork_findings(status)]
    if status.get("needs_snapshot"):
        return [
            _make_needs_snapshot_finding(status),
            *_disk_and_public_port_findings(status),
            *_double_signing_findings(status),
            *_damage_findings(status),
        ]
    return [
        *_fork_findings(status),
        *_peer_and_sync_findings(status),
        *_diagnose_local_signing(status),
        *_disk_and_public_port_findings(status),
        *_double_signing_findings(status),
        *_damage_findings(status),
    ]


def informational_messages(status: NodeStatusJson) -> list[str]:
    """Return informational messages about the node's status that do not indicate a
    problem.
    """
    return [notice.message for notice in informational_findings(status)]


def informational_findings(status: NodeStatusJson) -> list[Finding]:
    """Return the informational messages about the node's status. Each has a stable
    identifier, so that it can be logged only once.
    """
    results = [
        *_chain_not_started_findings(status),
        *_non_validator_notices(status),
        *_version_mismatch_notices(status),
        *_repair_notices(status),
    ]
    results += [*_future_timestamp_findings(status), *_chain_restart_notices(status)]
    results += [
        Finding("distance", text) for text in [describe_latency(status)] if text
    ]
    clock_skews = clock_skew_findings(
        status, CLOCK_SKEW_NOTICE_THRESHOLD_S, CLOCK_SKEW_FAULT_THRESHOLD_S
    )
    return results + [
        Finding(*pair) for pair in (*clock_skews, *next_settings_change_notices(status))
    ]


def unoptimized_python_notices(statuses: Mapping[str, NodeStatusJson]) -> list[str]:
    """Return one remark about all nodes whose Python is unoptimized, or an empty list.
    `statuses` maps the name of each node to its status.
    """
    names = [name for name, s in statuses.items() if s.get("python_optimized") is False]
    if not names:
        return []
    return [
        f"the Python of {', '.join(names)} is an unoptimized build, which needs more "
        "CPU time: reinstall chandlery with an optimized one, such as that of uv or "
        "conda-forge"
    ]


# Findings about the network


def _stall_findings(status: NodeStatusJson) -> Iterator[Finding]:
    head = status["head"]
    if not head["overdue"] or _is_isolated_follower(status):
        return
    since = time.strftime("%H:%M:%S UTC", time.gmtime(time.time() - head["age_s"]))
    yield Finding(
        CHAIN_STALL_FINDING_ID,
        f"no block for {format_duration(head['age_s'])} (since {since}), expected "
        f"every {head['expected_s']:g} s at most: {_stall_reason(status)}",
    )


def _stall_reason(status: NodeStatusJson) -> str:
    """Return why no blocks are produced, as far as this node knows."""
    absent = _absent_validators(status)
    if len(status["validators"]) - len(absent) < status["quorum"]:
        return "there is no quorum"
    if status.get("disk_full"):
        return "the disk of this node is full"
    if any(clock_skew_findings(status)):
        return "blocks are refused because clocks differ"
    if not _is_validator(status):
        return "this node only follows; ask a validator: `chandlery doctor URL`"
    return f"round {status['consensus']['round']}, a quorum of validators is responding"


def _missing_validator_findings(status: NodeStatusJson) -> Iterator[Finding]:
    """Report the validators that are missing, and the consequence for the quorum."""
    absent = _absent_validators(status)
    rows = status["validators"]
    present = len(rows) - len(absent)
    quorum = status["quorum"]
    if (
        not absent
        or _is_isolated_follower(status)
        or _is_own_key_used_elsewhere(status)
        or describe_genesis_countdown(status)
    ):
        return
    missing = ", ".join(_describe_absence(row, status) for row in absent)
    subject = MISSING_VALIDATOR_FINDING_PREFIX + ", ".join(
        row["address"] for row in absent
    )
    if present < quorum:
        sentence = (
            f"no quorum: {present} of {len(rows)} validators are present, {quorum} "
            f"are needed; missing: {missing}; {_describe_consensus_progress(status)}; "
            f"start the missing ones: {NETWORK_STATUS_COMMAND_HINT}. If their keys are "
            "permanently lost, the others can resume with `chandlery genesis continue`"
        )
    else:
        remedy = "start it, or read its log" if len(absent) == 1 else "start them"
        sentence = (
            f"{len(absent)} of {len(rows)} validators missing: {missing}; "
            f"{_describe_quorum_margin(status, present - quorum)}; "
            f"{_describe_consensus_progress(status)}; "
            f"{remedy}: {NETWORK_STATUS_COMMAND_HINT}"
        )
    yield Finding(subject, sentence)


def _describe_quorum_margin(status: NodeStatusJson, margin: int) -> str:
    """Describe whether the chain is still producing blocks while some validators are
    down. `margin` is the number of further validators that may fail before the quorum
    is lost.
    """
    if status["head"]["overdue"]:
        return (
            "the remaining validators form a quorum but produce no blocks; run "
            "`chandlery doctor` on each to find the broken links"
        )
    margin_text = (
        f"the chain tolerates the loss of {margin} more"
        if margin
        else "one more loss stops the chain"
    )
    return f"blocks are still produced, {margin_text}"


def is_validator_no_longer_missing(address: str, status: NodeStatusJson) -> bool:
    """Return whether a previously missing validator no longer counts as missing.

    That is the case if the validator signs blocks again, or if it has been removed from
    the validator set.
    """
    row = next((r for r in status["validators"] if r["address"] == address), None)
    if row is None:
        return True
    if _is_validator_absent(row, status, _is_validator(status)):
        return False
    # Require a recent signature, because being connected does not show that a validator
    # is voting.
    signed_height = row.get("signed_height")
    return bool(row.get("self") or (signed_height or 0) >= status["head"]["height"] - 1)


def _absent_validators(status: NodeStatusJson) -> list[ValidatorStatus]:
    """Return the status rows of the validators that do not take part in consensus."""
    is_validator = _is_validator(status)
    return [
        row
        for row in status["validators"]
        if _is_validator_absent(row, status, is_validator)
    ]


def _is_validator_absent(
    row: ValidatorStatus, status: NodeStatusJson, is_validator: bool
) -> bool:
    """Return whether the validator described by `row` is absent from consensus.

    `is_validator` says whether `status` comes from a validator. A validator can detect
    absent peers from the consensus messages that it receives. Other nodes may have only
    the finalized blocks as evidence.
    """
    if row.get("self"):
        return not row["has_log"]
    if not row["signs"]:
        return True
    is_observable = row["connected"] or is_validator
    is_silent = status["consensus"]["round"] > 0 and not row["present"]
    # Until the block is overdue, the validator's round change may still be on its way.
    return is_observable and is_silent and status["head"]["overdue"]


def _describe_absence(row: ValidatorStatus, status: NodeStatusJson) -> str:
    """Return a missing validator's address and what is known about its absence."""
    address = row["address"]
    evidence = []
    if not row["has_log"]:
        evidence.append(
            "lost its safety log and does not sign: it resumes automatically after "
            "`chandlery join --key`, and otherwise needs `chandlery recover`"
        )
    elif (age_s := row.get("signed_age_s")) is not None:
        connected = "connected, but " if row["connected"] else ""
        age = format_duration(age_s)
        height = row["signed_height"]
        evidence.append(f"{connected}signed nothing since block {height}, {age} ago")
    if reason := (status.get("unreachable") or {}).get(address):
        evidence.append(reason)
    return f"{address} ({'; '.join(evidence)})" if evidence else str(address)


def _shared_validator_key_findings(status: NodeStatusJson) -> Iterator[Finding]:
    """Report validator keys that are in use on two machines."""
    for row in status["validators"]:
        if row.get("is_doubled"):
            subject = "this node" if row.get("self") else row["address"]
            yield Finding(
                f"{row['address']} runs twice",
                f"two nodes with the key of {subject} replace each other's connection: "
                "stop one of them, because only one node may use a key",
            )


def _disputed_transaction_findings(status: NodeStatusJson) -> Iterator[Finding]:
    for row in status.get("disputed_transactions", ()):
        detail = f" ({row['reason']})" if row["reason"] else ""
        yield Finding(
            f"transaction {row['hash']} is disputed",
            f"the validators disagree about transaction {row['hash']}{detail}, so this "
            f"node gave up on it at block {row['height']}: run the same release and "
            "executor on all validators, report the bug, and submit it again",
        )


def _slow_transaction_findings(status: NodeStatusJson) -> Iterator[Finding]:
    for row in status.get("slow_transactions", ()):
        yield Finding(
            f"transaction {row['hash']} is too slow",
            f"transaction {row['hash']} needs more than its time budget of "
            f"{row['budget_ms']} ms of CPU time, so it was dropped at block "
            f"{row['height']}: split up its work, or raise txpool.time_budget_ms on "
            "all validators and submit it again",
        )


def _fork_findings(status: NodeStatusJson) -> Iterator[Finding]:
    if not (fork := status.get("fork")):
        return
    members = [row["address"] for row in status["validators"]]
    if not fork["decided"]:
        yield Finding("fork", f"{describe_fork(fork)}. {NODE_FORK_REMEDY}")
    elif signers := [address for address in fork["signers"] if address in members]:
        yield Finding(
            "signed both branches",
            f"{', '.join(signers)} signed both branches of the fork at block "
            f"{fork['height']}, and can do so again: remove them with `chandlery "
            "validators remove`, or delete this node's fork.json if they are blameless",
        )


def _double_signing_findings(status: NodeStatusJson) -> Iterator[Finding]:
    if status.get("evidence"):
        yield Finding(
            "evidence",
            f"{status['evidence']} double signatures are on record: a key is in use "
            "on two nodes, or a validator is Byzantine; see qbft_getEvidence, and "
            "remove the validator with `chandlery validators remove`",
        )


def _chain_not_started_findings(status: NodeStatusJson) -> Iterator[Finding]:
    """Before the genesis time, report how long it is until the chain starts and which
    validators are not running yet.
    """
    if not (time_left := describe_genesis_countdown(status)):
        return
    yield Finding(BEFORE_GENESIS_FINDING_ID, time_left)
    if absent := _absent_validators(status):
        missing = ", ".join(_describe_absence(row, status) for row in absent)
        yield Finding(
            "not here yet",
            f"{len(absent)} of {len(status['validators'])} validators have not started "
            f"yet: {missing}; {status['quorum']} are needed for the first block",
        )


# Findings about the node itself


def _peer_and_sync_findings(status: NodeStatusJson) -> Iterator[Finding]:
    """Report problems with this node's peer connections, and whether the node is still
    downloading old blocks.
    """
    if _is_validator(status) and (reason := explain_why_node_is_unreachable(status)):
        yield Finding(NOT_DIALLABLE_FINDING_ID, reason)
    if _is_isolated_follower(status):
        yield Finding(NO_PEERS_FINDING_ID, _explain_why_no_peers(status))
    elif _is_validator(status):
        reasons = status.get("unreachable") or {}
        unlinked = [
            r["address"]
            for r in status["validators"]
            if _is_signing_but_disconnected(r)
        ]
        if unlinked:
            labels = [f"{a} ({reasons[a]})" if a in reasons else a for a in unlinked]
            yield Finding(
                MISSING_PEER_LINKS_FINDING_ID,
                f"this node has no link to {', '.join(labels)}, though blocks show "
                "that "
                "it signs: check the network between them; other validators relay "
                "their messages meanwhile",
            )
    if peers := _peers_claiming_pruned_blocks(status):
        yield Finding(
            NEEDS_SNAPSHOT_FINDING_ID,
            f"according to {', '.join(peers)}, the chain is ahead and block "
            f"{status['head']['height'] + 1} is pruned, but too few validators confirm "
            "that: add more nodes to [p2p] peers; if it is true, this node needs "
            "`chandlery restore NODE_DIR FILE` with a newer snapshot",
        )
    elif syncing := status.get("syncing"):
        current, highest = (
            int(syncing[k], 16) for k in ("currentBlock", "highestBlock")
        )
        yield Finding(
            CATCHING_UP_FINDING_ID, f"catching up: block {current} of {highest}"
        )


def _peers_claiming_pruned_blocks(status: NodeStatusJson) -> list[str]:
    """Return the peers ahead of a syncing node, if all have pruned its next block."""
    if not status.get("syncing"):
        return []
    height = status["head"]["height"]
    ahead = [p for p in status.get("peers", ()) if (p.get("height") or 0) > height]
    if all((peer.get("oldest") or 0) > height + 1 for peer in ahead):
        return [peer["address"] for peer in ahead]
    return []


def _make_needs_snapshot_finding(status: NodeStatusJson) -> Finding:
    height = status["head"]["height"]
    syncing = status["syncing"]
    highest = int(syncing["highestBlock"], 16) if syncing else height
    return Finding(
        NEEDS_SNAPSHOT_FINDING_ID,
        f"this node is at block {height} of {highest} and cannot catch up, because its "
        f"peers have pruned block {height + 1}: run `chandlery snapshot NODE_DIR FILE` "
        "on one of them, stop this node, and run `chandlery restore NODE_DIR FILE`; or "
        "add an unpruned node to [p2p] peers",
    )


def _is_signing_but_disconnected(row: ValidatorStatus) -> bool:
    return bool(not row["connected"] and not row.get("self") and row.get("signs"))


def _explain_why_no_peers(status: NodeStatusJson) -> str:
    """Explain why this non-validator node has no peers, and how to fix that."""
    message = "this node is connected to nobody"
    reasons: dict[str, str] = status.get("unreachable") or {}
    if any(PEER_NOT_ADMITTED_TEXT in reason for reason in reasons.values()):
        node = status["node"]
        return (
            f"{message}: the other nodes do not admit it. The operator of one of them "
            f"can invite it with `chandlery peers allow NODE_DIR {node}`"
        )
    details = "; ".join(
        f"{peer} at {reason}" for peer, reason in list(reasons.items())[:3]
    )
    age = format_duration(status["head"]["age_s"])
    no_peers = "[p2p] peers in its node.toml is empty, and no node dials it"
    return f"{message}, and has received no block for {age}: {details or no_peers}"


def _diagnose_local_signing(status: NodeStatusJson) -> Iterator[Finding]:
    signing = status["consensus"]["signing"]
    age_s = status.get("foreign_signature_age_s")
    if (
        _is_validator(status)
        and age_s is not None
        and age_s < DUPLICATE_KEY_WARNING_DURATION_S
    ):
        yield Finding(
            "the key of this node signs elsewhere",
            "peers hold signatures of this validator that its safety log lacks (last "
            f"seen {format_duration(age_s)} ago): its key runs on another machine, or "
            "an older copy of its folder was restored; stop the other copy",
        )
    elif describe_genesis_countdown(status):
        return
    elif _is_validator(status) and signing not in ("yes", "observer"):
        yield Finding(NOT_SIGNING_FINDING_ID, f"this node does not sign: {signing}")


def _damage_findings(status: NodeStatusJson) -> Iterator[Finding]:
    if (damage := status.get("damage")) and damage["unrepaired"]:
        more = damage["unrepaired"] - 1
        suffix = f" ({more} more parts of the stored data are damaged)" if more else ""
        yield Finding(DAMAGE_FINDING_ID, damage["problems"][0] + suffix)


def _repair_notices(status: NodeStatusJson) -> Iterator[Finding]:
    if (damage := status.get("damage")) and damage["repaired"]:
        yield Finding(
            "repairs",
            f"repairs of stored data since the start: {damage['repaired']}; the log "
            "names each. Check the disk",
        )


def _disk_and_public_port_findings(status: NodeStatusJson) -> Iterator[Finding]:
    yield from _public_port_findings(status)
    if not (disk := status.get("disk")):
        return
    free = disk["free_bytes"]
    if disk["is_low"]:
        yield Finding(
            "disk",
            f"only {format_bytes(free)} ({free / disk['total_bytes']:.0%}) are free on "
            "the "
            "disk of this node: make room, because it stops signing when the disk is "
            "full",
        )
    elif (days := disk.get("days_left")) is not None and days < DISK_FULL_WARNING_DAYS:
        yield Finding(
            DISK_NEARLY_FULL_FINDING_ID,
            f"the disk of this node ({free / 1e9:.0f} GB free) will be full in "
            f"{days:.1f} days at the last day's rate: make room, or find out what "
            "fills it",
        )


def _public_port_findings(status: NodeStatusJson) -> Iterator[Finding]:
    """Report that the public port is closed, or that its certificate expires soon."""
    if reason := status.get("why_not_public"):
        yield Finding(
            "the public port is closed",
            f"the public port is closed: {reason}; it opens automatically within a "
            "minute once that is fixed",
        )
    days = status.get("certificate_days_left")
    if days is None or days > TLS_EXPIRY_WARNING_DAYS:
        return
    expiry_text = (
        f"expires in {days:.0f} days" if days > 0 else "has expired: browsers refuse it"
    )
    yield Finding(
        TLS_CERTIFICATE_FINDING_ID,
        f"the certificate of the public port {expiry_text}; renew it, and the node "
        "loads the new one without a restart",
    )


def _non_validator_notices(status: NodeStatusJson) -> Iterator[Finding]:
    if status["role"] == "removed":
        yield Finding(
            "removed",
            "this node was removed from the validators: it follows the chain and "
            f"signs nothing; `chandlery validators propose {status['node']}` proposes "
            "it again",
        )
    elif status["role"] == "follower":
        yield Finding("follower", "this node follows the chain; it is not a validator")


def _chain_restart_notices(status: NodeStatusJson) -> Iterator[Finding]:
    """Report each time that the chain was resumed with `chandlery genesis continue`.
    Operators run that command after too many validator keys were lost for a quorum.
    """
    for record in status.get("continued", ()):
        yield Finding(
            f"continued after block {record['after']}",
            f"after block {record['after']} this chain continued without "
            f"{', '.join(record['without'])}, whose keys were lost, by decision of "
            f"the other validators: record {record['record']}",
        )


def _version_mismatch_notices(status: NodeStatusJson) -> Iterator[Finding]:
    local_version = status.get("version")
    versions = {row["address"]: row.get("version") for row in status["validators"]}
    versions |= {
        peer["address"]: peer.get("version") for peer in status.get("peers", ())
    }
    for address, version in versions.items():
        if local_version and version and version != local_version:
            yield Finding(
                f"version of {address}",
                f"{address} runs version {version} and this node runs {local_version}: "
                "upgrade the nodes one at a time",
            )


def _future_timestamp_findings(status: NodeStatusJson) -> Iterator[Finding]:
    ahead_s = status["head"].get("ahead_s") or 0
    if ahead_s > CLOCK_SKEW_FAULT_THRESHOLD_S and not describe_genesis_countdown(
        status
    ):
        yield Finding(
            "early time",
            f"the newest block is dated {format_duration(ahead_s)} ahead of this "
            "clock: "
            "either this clock is behind, or the proposer's was ahead; new blocks "
            "repeat that timestamp until the clocks reach it",
        )


# Helpers


def _is_validator(status: NodeStatusJson) -> bool:
    return status["role"] == "validator"


def _is_own_key_used_elsewhere(status: NodeStatusJson) -> bool:
    """Return whether another node appears to be using this node's key.

    Peers then keep dropping the connection of one node in favour of the other. This
    node therefore cannot tell which validators are really offline.
    """
    return any(r.get("self") and r.get("is_doubled") for r in status["validators"])


def _is_isolated_follower(status: NodeStatusJson) -> bool:
    """Return whether this node is a non-validator that has no peers and cannot reach
    any.
    """
    is_isolated = status.get("peers") == [] and not _is_validator(status)
    return bool(
        is_isolated and (status["head"]["overdue"] or status.get("unreachable"))
    )


def _describe_consensus_progress(status: NodeStatusJson) -> str:
    consensus = status["consensus"]
    position = f"height {consensus['height']}, round {consensus['round']}"
    timer_s = consensus.get("next_timer_s")
    return position if timer_s is None else f"{position}; next timer in {timer_s:.1f} s"
