"""Diagnoses a node and its network from `qbft_status`, for `doctor` and the log.

    for sentence in diagnose(status): ...   # faults
    for sentence in remarks(status): ...    # information that is not a fault

Each sentence states the problem, its duration or size, and the remedy. Statuses from
earlier releases lack some fields; a missing field counts as healthy.
"""

import time
from collections.abc import Iterator, Mapping
from math import inf
from statistics import median_low
from typing import NamedTuple

from chandlery.node.app.reachability import hindrance
from chandlery.node.app.status_types import (
    Settings,
    Status,
    ValidatorStatus,
)
from chandlery.node.chain.changes import Change

# Each of the following constants identifies a diagnosed problem, or is the prefix of an
# identifier. `watches.py` uses the identifiers to detect that a problem has ended.
MISSING = "missing: "
CLOCK = "the clock of "
LEFT_BEHIND = "left behind at block "
NO_LINKS = "links are missing"
NO_PEERS = "connected to nobody"
NOT_DIALLABLE = "nobody can dial this node"
CATCHING_UP = "catching up"
NEEDS_SNAPSHOT = "the peers have pruned the next block"
NOT_SIGNING = "this node does not sign"
DISK_FILLING = "the disk will be full soon"
CERTIFICATE = "the public certificate"

CLOCK_OFF_S = 5.0
"""A validator's clock is reported as faulty if it differs from the median of all
validators' clocks by more than this number of seconds. Blocks are refused only when the
difference exceeds `max_clock_drift_s`.
"""
CLOCK_REMARKED_S = 2.0
"""The operator gets a notice if a validator's clock differs from the median of all
validators' clocks by more than this number of seconds. A difference of this size is
harmless, but clock drift tends to grow.
"""


def clock_offset_s(status: Status) -> float:
    """Return how many seconds this machine's clock is ahead of the median of the
    validators' clocks.
    """
    return -median_low([0.0, *_ahead_s(status).values()])


def clocks_off(
    status: Status, least_s: float = CLOCK_OFF_S, most_s: float = inf
) -> Iterator[tuple[str, str]]:
    """Yield a (problem identifier, message) pair for each inaccurate validator clock.

    A clock is reported if its error in seconds is above `least_s` and at most `most_s`.
    """
    others, right_s = _ahead_s(status), -clock_offset_s(status)
    # Only two clocks are known: this node's and one peer's. There is no majority to
    # show which clock is wrong.
    if len(others) == 1:
        remedy = "this machine's: set both by NTP"
        off = [(CLOCK + a, s, remedy) for a, s in others.items()]
    else:
        remedy = "most validators': set it by NTP"
        off = [(f"{CLOCK}this machine", -right_s, remedy)]
        off += [(CLOCK + a, s - right_s, f"{remedy} there") for a, s in others.items()]
    size = f"{least_s:.0f} to {most_s:.0f}" if most_s < inf else f"over {least_s:.0f}"
    limit_s = status.get("max_clock_drift_s", 15)
    for clock, off_s, remedy in off:
        if least_s < abs(off_s) <= most_s:
            side = "ahead of" if off_s > 0 else "behind"
            yield (
                f"{clock} differs by {size} s",
                f"{clock} is {duration(abs(off_s))} {side} {remedy}; blocks dated more "
                f"than {limit_s} s ahead are refused",
            )


FAR_MS = 20
"""Threshold for the round-trip time between validators. Above it, network delay
dominates transaction latency, and the operator is told about the delay.
"""


def round_trips_ms(status: Status) -> dict[tuple[str, str], float]:
    """Return the known round-trip times between pairs of validators."""
    found = dict[tuple[str, str], float]()
    own = status.get("node", "")
    for row in status["validators"]:
        told = dict(row.get("round_trips_ms") or {})
        if not row.get("self") and (own_ms := row.get("round_trip_ms")) is not None:
            told[own] = own_ms
        for other, ms in told.items():
            if other != row["address"]:
                pair = min(other, row["address"]), max(other, row["address"])
                found[pair] = min(ms, found.get(pair, ms))
    return found


def least_wait_ms(status: Status) -> float | None:
    """Return the minimum latency that network delays impose on a transaction sent to
    this node, averaged over the proposers. Return None if a round-trip time is unknown.

    The model is as follows. The transaction travels to the proposer. The PROPOSAL,
    PREPARE and COMMIT phases follow, and each ends as soon as the necessary messages
    can have arrived.
    """
    trips, quorum = round_trips_ms(status), int(status["quorum"])
    own = status.get("node", "")
    members = [row["address"] for row in status["validators"] if row["connected"]]
    if len(members) < quorum:
        return None

    def way_ms(one: str, other: str) -> float:
        return 0.0 if one == other else trips[min(one, other), max(one, other)] / 2

    def heard_ms(sent_ms: dict[str, float], by: str) -> float:
        """Return the time at which the validator `by` has received messages from a
        quorum. `sent_ms` gives the time at which each validator sent its message.
        """
        return sorted(ms + way_ms(who, by) for who, ms in sent_ms.items())[quorum - 1]

    waits_ms = []
    try:
        for proposer in members:
            began_ms = way_ms(own, proposer)
            prepared_ms = {who: began_ms + way_ms(proposer, who) for who in members}
            committed_ms = {who: heard_ms(prepared_ms, who) for who in members}
            waits_ms.append(heard_ms(committed_ms, own))
    except KeyError:
        return None
    return sum(waits_ms) / len(waits_ms)


def distance(status: Status) -> str:
    """Describe the largest round-trip time between validators and its effect on
    latency.
    """
    trips = round_trips_ms(status)
    if not trips or max(trips.values()) < FAR_MS:
        return ""
    (one, other), farthest_ms = min(trips.items(), key=lambda item: (-item[1], item[0]))
    told = (
        f"{one} and {other} are farthest apart, with a round-trip time of "
        f"{farthest_ms:.0f} ms"
    )
    least_ms = least_wait_ms(status)
    if least_ms is None:
        return told
    return f"{told}; network delay alone adds {least_ms:.0f} ms to an order sent here"


def shown(count: int) -> str:
    """Format a number of bytes in MB or GB."""
    return f"{count / 1e9:.1f} GB" if count >= 1e9 else f"{count / 1e6:.0f} MB"


def duration(seconds: float) -> str:
    """Format a duration in seconds, minutes, hours or days."""
    if seconds < 120:
        return f"{seconds:.0f} s"
    if seconds < 7_200:
        return f"{seconds / 60:.0f} min"
    if seconds < 172_800:
        return f"{seconds / 3_600:.1f} h"
    return f"{seconds / 86_400:.0f} days"


def _ahead_s(status: Status) -> dict[str, float]:
    """Return how far each other validator's clock is ahead of this one, if known."""
    others = [row for row in status["validators"] if not row.get("self")]
    told = {row["address"]: row.get("clock_ahead_s") for row in others}
    return {address: s for address, s in told.items() if s is not None}


def left_behind(status: Status, change: Change) -> list[str]:
    """Return the validators that might not support a scheduled change to the chain's
    settings. Either their software is too old, or their version is unknown because they
    are not connected to this node.
    """
    return [
        row["address"]
        for row in status["validators"]
        if not change.is_followed_by(row.get("wire_version"))
    ]


def loss(status: Status, behind: list[str]) -> str:
    """Describe whether a quorum would remain if the validators listed in `behind`
    stopped.
    """
    left, quorum = len(status["validators"]) - len(behind), status["quorum"]
    if left < quorum:
        return f"{left} would be left, {quorum} are needed: the chain would halt"
    return "the others would continue without them"


def left_behind_at(status: Status) -> Iterator[tuple[str, str]]:
    """Yield a (problem identifier, message) pair if some validators might not support
    the next scheduled change to the chain's settings.
    """
    told = status.get("next_settings")
    if not told or not (behind := left_behind(status, Change.of_json(told))):
        return
    height = told["height"]
    yield (
        f"{LEFT_BEHIND}{height}",
        f"the settings change at block {height}, where {', '.join(behind)} would stop "
        f"(earlier release, or not connected); {loss(status, behind)}. Upgrade them "
        "first, or withdraw the change with `chandlery changes withdraw`",
    )


def announcements(status: Status) -> Iterator[tuple[str, str]]:
    """Yield an (identifier, message) pair that describes the next scheduled change to
    the chain's settings, if there is one.
    """
    told = status.get("next_settings")
    if told:
        height, ahead = told["height"], told["height"] - status["head"]["height"]
        yield (
            f"settings of block {height}",
            f"from block {height} on, {ahead} blocks from now: "
            f"{difference(status['settings'], told)}",
        )


def difference(
    now: Settings, later: Settings, nothing: str = "the settings stay as they are"
) -> str:
    """Describe the differences between the current and the future chain settings.

    If there are no differences, return the text in the argument `nothing`.
    """
    changed = [
        f"{name} {later[name]} instead of {was}"
        for name, was in now.items()
        if name != "height" and later[name] != was
    ]
    return ", ".join(changed) or nothing


def countdown(status: Status) -> str:
    """Describe when the chain starts, or return "" once the genesis time has passed."""
    left_s = status.get("starts_in_s")
    if not left_s:
        return ""
    at = time.strftime(
        "%Y-%m-%d %H:%M:%S UTC", time.gmtime(status["head"]["timestamp"])
    )
    return (
        f"the chain starts in {duration(left_s)}, at {at}; no block is produced "
        "before then"
    )


class StartWatch:
    """Produces log messages that count down to the chain's start (the genesis time).

    A message is produced on the first call, whenever the remaining time has halved, and
    when the chain starts.
    """

    def __init__(self) -> None:
        self._told_s = 0.0

    def sentence(self, status: Status) -> str | None:
        """Return the message to log now, if any."""
        left_s = status.get("starts_in_s") or 0.0
        if not left_s:
            was_told, self._told_s = self._told_s, 0.0
            return "the genesis time has come: the chain starts" if was_told else None
        if self._told_s and left_s > self._told_s / 2:
            return None
        self._told_s = left_s
        return countdown(status)


FEW_DAYS = 7.0
"""A warning is given if the node's disk is expected to be full within this number of
days.
"""
CERTIFICATE_DAYS = 14.0
"""A warning is given when the public port's TLS certificate expires within this number
of days. Automatic renewal normally happens a month before expiry, so it has probably
failed by then.
"""
FOREIGN_SIGNATURE_S = 600.0
"""Seconds for which the node warns that its key is in use elsewhere. The warning starts
when the node receives a message signed with its own key by someone else.
"""
NOT_ADMITTED = "no validator, candidate or observer"
"""Part of the error message with which a node refuses an uninvited peer."""
START = "genesis time"
"""Identifier of the notice that the chain has not started yet."""
STALL = "no block"
"""Identifier of the warning that the chain has stopped producing blocks."""
LOOK = "`chandlery network status DIR` shows which nodes run"


class Finding(NamedTuple):
    """A diagnosed problem or notice.

    `sentence` is the message for the operator. `subject` is a stable identifier, which
    stays the same when the numbers in the message change.
    """

    subject: str
    sentence: str


def diagnose(status: Status) -> list[str]:
    """Return a message for each problem that the node's status reveals, the most
    serious first.
    """
    return [finding.sentence for finding in findings(status)]


def findings(status: Status) -> list[Finding]:
    """Return all problems that the node's status reveals: first those of the whole
    network, then those of this node alone.
    """
    return [*network_findings(status), *own_findings(status)]


def network_findings(status: Status) -> list[Finding]:
    """Return the faults that concern the whole network."""
    found = [*_doubles(status)]
    # A node that is stuck in the past cannot judge today's chain and validators.
    if not status.get("needs_snapshot"):
        found += [*_stall(status), *_validators(status)]
    others = (*clocks_off(status), *left_behind_at(status))
    return found + [Finding(*told) for told in others]


def own_findings(status: Status) -> list[Finding]:
    """Return the faults that concern only this node."""
    if status.get("needs_snapshot"):
        return [_behind_pruned_peers(status), *_own_machine(status), *_evidence(status)]
    return [
        *_own_links(status),
        *_own_signing(status),
        *_own_machine(status),
        *_evidence(status),
    ]


def remarks(status: Status) -> list[str]:
    """Return informational messages about the node's status that do not indicate a
    problem.
    """
    return [remark.sentence for remark in remarks_by_subject(status)]


def remarks_by_subject(status: Status) -> list[Finding]:
    """Return the informational messages about the node's status. Each has a stable
    identifier, so that it can be logged only once.
    """
    found = [*_start(status), *_own_role(status), *_versions(status)]
    found += [*_early_time(status), *_continued(status)]
    found += [Finding("distance", told) for told in [distance(status)] if told]
    drifting = clocks_off(status, CLOCK_REMARKED_S, CLOCK_OFF_S)
    return found + [Finding(*told) for told in (*drifting, *announcements(status))]


def slow_python(statuses: Mapping[str, Status]) -> list[str]:
    """Return one remark about all nodes whose Python is unoptimized, or an empty list.
    `statuses` maps the name of each node to its status.
    """
    slow = [name for name, s in statuses.items() if s.get("python_optimized") is False]
    if not slow:
        return []
    return [
        f"the Python of {', '.join(slow)} is an unoptimized build, which needs more "
        "CPU time: reinstall chandlery with an optimized one, such as that of Debian "
        "or conda-forge"
    ]


# Findings about the network


def _stall(status: Status) -> Iterator[Finding]:
    head = status["head"]
    if not head["overdue"] or _is_cut_off(status):
        return
    since = time.strftime("%H:%M:%S UTC", time.gmtime(time.time() - head["age_s"]))
    yield Finding(
        STALL,
        f"no block for {duration(head['age_s'])} (since {since}), expected every "
        f"{head['expected_s']:g} s at most: {_reason(status)}",
    )


def _reason(status: Status) -> str:
    """Return why no blocks are produced, as far as this node knows."""
    gone = _gone(status)
    if len(status["validators"]) - len(gone) < status["quorum"]:
        return "there is no quorum"
    if status.get("disk_full"):
        return "the disk of this node is full"
    if any(clocks_off(status)):
        return "blocks are refused because clocks differ"
    if not _is_validator(status):
        return "this node only follows; ask a validator: `chandlery doctor URL`"
    return f"round {status['consensus']['round']}, a quorum of validators is responding"


def _validators(status: Status) -> Iterator[Finding]:
    """Report the validators that are missing, and the consequence for the quorum."""
    gone, rows = _gone(status), status["validators"]
    present, quorum = len(rows) - len(gone), status["quorum"]
    if not gone or _is_cut_off(status) or _has_a_double(status) or countdown(status):
        return
    missing = ", ".join(_shown_absence(row, status) for row in gone)
    subject = MISSING + ", ".join(row["address"] for row in gone)
    if present < quorum:
        sentence = (
            f"no quorum: {present} of {len(rows)} validators are present, {quorum} "
            f"are needed; missing: {missing}; {_where(status)}; start the missing "
            f"ones: {LOOK}. If their keys are permanently lost, the others can resume "
            "with `chandlery genesis continue`"
        )
    else:
        remedy = "start it, or read its log" if len(gone) == 1 else "start them"
        sentence = (
            f"{len(gone)} of {len(rows)} validators missing: {missing}; "
            f"{_margin(status, present - quorum)}; {_where(status)}; {remedy}: {LOOK}"
        )
    yield Finding(subject, sentence)


def _margin(status: Status, margin: int) -> str:
    """Describe whether the chain is still producing blocks while some validators are
    down. `margin` is the number of further validators that may fail before the quorum
    is lost.
    """
    if status["head"]["overdue"]:
        return (
            "the remaining validators form a quorum but produce no blocks; run "
            "`chandlery doctor` on each to find the broken links"
        )
    more = (
        f"the chain tolerates the loss of {margin} more"
        if margin
        else "one more loss stops the chain"
    )
    return f"blocks are still produced, {more}"


def is_taking_part(address: str, status: Status) -> bool:
    """Return whether a previously missing validator no longer counts as missing.

    That is the case if the validator signs blocks again, or if it has been removed from
    the validator set.
    """
    row = next((r for r in status["validators"] if r["address"] == address), None)
    if row is None:
        return True
    if _is_gone(row, status, _is_validator(status)):
        return False
    # Require a recent signature, because being connected does not show that a validator
    # is voting.
    signed = row.get("signed_height")
    return bool(row.get("self") or (signed or 0) >= status["head"]["height"] - 1)


def _gone(status: Status) -> list[ValidatorStatus]:
    """Return the status rows of the validators that do not take part in consensus."""
    is_validator = _is_validator(status)
    return [row for row in status["validators"] if _is_gone(row, status, is_validator)]


def _is_gone(row: ValidatorStatus, status: Status, is_validator: bool) -> bool:
    """Return whether the validator described by `row` is absent from consensus.

    `is_validator` says whether `status` comes from a validator. A validator can detect
    absent peers from the consensus messages that it receives. Other nodes may have only
    the finalized blocks as evidence.
    """
    if row.get("self"):
        return not row.get("has_log", True)
    if not row.get("signs", True):
        return True
    is_heard = row["connected"] or is_validator
    is_silent = status["consensus"]["round"] > 0 and not row["present"]
    if is_heard and is_silent:
        return True
    # Older releases do not report the `signs` field. In their status, a validator
    # counts as absent if it is not connected.
    return is_validator and not row["connected"] and "signs" not in row


def _shown_absence(row: ValidatorStatus, status: Status) -> str:
    """Return a missing validator's address and what is known about its absence."""
    address, known = row["address"], []
    if not row.get("has_log", True):
        known.append(
            "lost its safety log and does not sign: it resumes automatically after "
            "`chandlery join --key`, and otherwise needs `chandlery recover`"
        )
    elif (age_s := row.get("signed_age_s")) is not None:
        connected = "connected, but " if row["connected"] else ""
        age, height = duration(age_s), row["signed_height"]
        known.append(f"{connected}signed nothing since block {height}, {age} ago")
    if reason := (status.get("unreachable") or {}).get(address):
        known.append(reason)
    return f"{address} ({'; '.join(known)})" if known else str(address)


def _doubles(status: Status) -> Iterator[Finding]:
    """Report validator keys that are in use on two machines."""
    for row in status["validators"]:
        if row.get("is_doubled"):
            whose = "this node" if row.get("self") else row["address"]
            yield Finding(
                f"{row['address']} runs twice",
                f"two nodes with the key of {whose} replace each other's connection: "
                "stop one of them, because only one node may use a key",
            )


def _evidence(status: Status) -> Iterator[Finding]:
    if status.get("evidence"):
        yield Finding(
            "evidence",
            f"{status['evidence']} double signatures are on record: a key is in use "
            "on two nodes, or a validator is Byzantine; see qbft_getEvidence, and "
            "remove the validator with `chandlery validators remove`",
        )


def _start(status: Status) -> Iterator[Finding]:
    """Before the genesis time, report how long it is until the chain starts and which
    validators are not running yet.
    """
    if not (when := countdown(status)):
        return
    yield Finding(START, when)
    if gone := _gone(status):
        missing = ", ".join(_shown_absence(row, status) for row in gone)
        yield Finding(
            "not here yet",
            f"{len(gone)} of {len(status['validators'])} validators have not started "
            f"yet: {missing}; {status['quorum']} are needed for the first block",
        )


# Findings about the node itself


def _own_links(status: Status) -> Iterator[Finding]:
    """Report problems with this node's peer connections, and whether the node is still
    downloading old blocks.
    """
    if _is_validator(status) and (why := hindrance(status)):
        yield Finding(NOT_DIALLABLE, why)
    if _is_cut_off(status):
        yield Finding(NO_PEERS, _isolation(status))
    elif _is_validator(status):
        reasons = status.get("unreachable") or {}
        apart = [r["address"] for r in status["validators"] if _is_apart(r)]
        if apart:
            whom = [f"{a} ({reasons[a]})" if a in reasons else a for a in apart]
            yield Finding(
                NO_LINKS,
                f"this node has no link to {', '.join(whom)}, though blocks show that "
                "it signs: check the network between them; other validators relay "
                "their messages meanwhile",
            )
    if syncing := status.get("syncing"):
        now, goal = (int(syncing[k], 16) for k in ("currentBlock", "highestBlock"))
        yield Finding(CATCHING_UP, f"catching up: block {now} of {goal}")


def _behind_pruned_peers(status: Status) -> Finding:
    height, syncing = status["head"]["height"], status["syncing"]
    goal = int(syncing["highestBlock"], 16) if syncing else height
    return Finding(
        NEEDS_SNAPSHOT,
        f"this node is at block {height} of {goal} and cannot catch up, because its "
        f"peers have pruned block {height + 1}: run `chandlery snapshot NODE_DIR FILE` "
        "on one of them, stop this node, and run `chandlery restore NODE_DIR FILE`; or "
        "add an unpruned node to [p2p] peers",
    )


def _is_apart(row: ValidatorStatus) -> bool:
    return bool(not row["connected"] and not row.get("self") and row.get("signs"))


def _isolation(status: Status) -> str:
    """Explain why this non-validator node has no peers, and how to fix that."""
    alone = "this node is connected to nobody"
    reasons: dict[str, str] = status.get("unreachable") or {}
    if any(NOT_ADMITTED in reason for reason in reasons.values()):
        node = status["node"]
        return (
            f"{alone}: the other nodes do not admit it. The operator of one of them "
            f"can invite it with `chandlery peers allow NODE_DIR {node}`"
        )
    told = "; ".join(f"{who} at {why}" for who, why in list(reasons.items())[:3])
    age = duration(status["head"]["age_s"])
    no_peers = "[p2p] peers in its node.toml is empty, and no node dials it"
    return f"{alone}, and has received no block for {age}: {told or no_peers}"


def _own_signing(status: Status) -> Iterator[Finding]:
    signing = status["consensus"]["signing"]
    age_s = status.get("foreign_signature_age_s")
    if _is_validator(status) and age_s is not None and age_s < FOREIGN_SIGNATURE_S:
        yield Finding(
            "the key of this node signs elsewhere",
            "peers hold signatures of this validator that its safety log lacks (last "
            f"seen {duration(age_s)} ago): its key runs on another machine, or an "
            "older copy of its folder was restored; stop the other copy",
        )
    elif countdown(status):
        return
    elif _is_validator(status) and signing not in ("yes", "observer"):
        yield Finding(NOT_SIGNING, f"this node does not sign: {signing}")


def _own_machine(status: Status) -> Iterator[Finding]:
    yield from _certificate(status)
    if not (disk := status.get("disk")):
        return
    free = disk["free_bytes"]
    if disk["is_low"]:
        yield Finding(
            "disk",
            f"only {shown(free)} ({free / disk['total_bytes']:.0%}) are free on the "
            "disk of this node: make room, because it stops signing when the disk is "
            "full",
        )
    elif (days := disk.get("days_left")) is not None and days < FEW_DAYS:
        yield Finding(
            DISK_FILLING,
            f"the disk of this node ({free / 1e9:.0f} GB free) will be full in "
            f"{days:.1f} days at the last day's rate: make room, or find out what "
            "fills it",
        )


def _certificate(status: Status) -> Iterator[Finding]:
    """Report that the public port is closed, or that its certificate expires soon."""
    if why := status.get("why_not_public"):
        yield Finding(
            "the public port is closed",
            f"the public port is closed: {why}; it opens automatically within a "
            "minute once that is fixed",
        )
    days = status.get("certificate_days_left")
    if days is None or days > CERTIFICATE_DAYS:
        return
    when = (
        f"expires in {days:.0f} days" if days > 0 else "has expired: browsers refuse it"
    )
    yield Finding(
        CERTIFICATE,
        f"the certificate of the public port {when}; renew it, and the node loads the "
        "new one without a restart",
    )


def _own_role(status: Status) -> Iterator[Finding]:
    if status.get("role") == "removed":
        yield Finding(
            "removed",
            "this node was removed from the validators: it follows the chain and "
            f"signs nothing; `chandlery validators propose {status['node']}` proposes "
            "it again",
        )
    elif status.get("role") == "follower":
        yield Finding("follower", "this node follows the chain; it is not a validator")


def _continued(status: Status) -> Iterator[Finding]:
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


def _versions(status: Status) -> Iterator[Finding]:
    own = status.get("version")
    told = {row["address"]: row.get("version") for row in status["validators"]}
    told |= {peer["address"]: peer.get("version") for peer in status.get("peers", ())}
    for address, version in told.items():
        if own and version and version != own:
            words = (
                "an earlier version" if version == "earlier" else f"version {version}"
            )
            yield Finding(
                f"version of {address}",
                f"{address} runs {words} and this node runs {own}: upgrade the nodes "
                "one at a time",
            )


def _early_time(status: Status) -> Iterator[Finding]:
    ahead_s = status["head"].get("ahead_s") or 0
    if ahead_s > CLOCK_OFF_S and not countdown(status):
        yield Finding(
            "early time",
            f"the newest block is dated {duration(ahead_s)} ahead of this clock: "
            "either this clock is behind, or the proposer's was ahead; new blocks "
            "repeat that timestamp until the clocks reach it",
        )


# Helpers


def _is_validator(status: Status) -> bool:
    """Return whether the node is a validator.

    Older releases do not report the `role` field, so for them the answer is inferred
    from the `signing` text.
    """
    if "role" in status:
        return bool(status["role"] == "validator")
    return not str(status["consensus"]["signing"]).startswith(
        ("observer", "not one of")
    )


def _has_a_double(status: Status) -> bool:
    """Return whether another node appears to be using this node's key.

    Peers then keep dropping the connection of one node in favour of the other. This
    node therefore cannot tell which validators are really offline.
    """
    return any(r.get("self") and r.get("is_doubled") for r in status["validators"])


def _is_cut_off(status: Status) -> bool:
    """Return whether this node is a non-validator that has no peers and cannot reach
    any.
    """
    is_alone = status.get("peers") == [] and not _is_validator(status)
    return bool(is_alone and (status["head"]["overdue"] or status.get("unreachable")))


def _where(status: Status) -> str:
    consensus = status["consensus"]
    where = f"height {consensus['height']}, round {consensus['round']}"
    timer_s = consensus.get("next_timer_s")
    return where if timer_s is None else f"{where}; next timer in {timer_s:.1f} s"
