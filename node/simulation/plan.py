"""Derives a simulation's schedule of faults, the plan, from its seed.

A plan stays within the protocol's fault model. At most f validators in total are
Byzantine, share their key with a second host, or have a lost or outdated safety log
(the record of signed messages). Crashes, pauses, partitions and disk errors are
unlimited until `heal_at_s`. After that, a quorum of honest validators is free of
faults, while the faults of the other hosts may be permanent.

There is one exception. In a plan without Byzantine validators, more than f validators
may lose their safety logs together. The chain then halts until all are recovered
manually.

Links may be missing permanently, as long as the honest validators stay connected.
Faults are independent, so removing some (`with_faults`) does not change the others.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from enum import StrEnum
from itertools import combinations
from random import Random

from chandlery.node.simulation.machine.keys import FOLLOWER_HOST_NAMES, HOST_NAMES

NETWORK_SIZES = (1, 4, 4, 4, 4, 5, 6, 7, 7, 10)
FAULTS_START_AT_S, HEAL_AT_S = 1.0, 16.0
MAX_FAULTS_PER_PLAN = 9
SAFETY_LOG_WIPE_PROBABILITY = 0.1
"""The probability that more than f validators lose their safety logs at once. It
applies only to simulations that have no other faulty validators.
"""
SETTINGS_CHANGE_PROBABILITY = 0.2
"""The probability that the chain's settings change during a simulation."""
CLOCK_JUMP_PROBABILITY = 0.1
"""The probability that a simulation sets all clocks far ahead for a while."""
CORRELATED_FAULTS_ONLY_PROBABILITY, SMALL_NETWORK_SIZES = 0.45, (4, 4, 7)
"""The probability that a small network has only the correlated faults of one incident.
Many faults at once tend to mask each other.
"""
INDEPENDENT_FAULTS_ONLY_PROBABILITY = 0.15
"""The probability that a simulation has only independent, temporary faults."""


def max_byzantine_validators(count: int) -> int:
    """Return f, the number of Byzantine validators that `count` validators tolerate.

    It is computed independently of the code under test.
    """
    return (count - 1) // 3


def quorum_size(count: int) -> int:
    """Return the quorum size ceil(2n / 3), independently of the code under test."""
    return (2 * count + 2) // 3


PARTIAL_MESH_PROBABILITY, MISSING_LINK_PROBABILITY = 0.2, 0.6
"""PARTIAL_MESH_PROBABILITY is the probability that a simulated network is not fully
connected. In such a network, MISSING_LINK_PROBABILITY is the probability that a
non-essential link is absent.
"""
IP_CHANGE_PROBABILITY = 0.12
"""The probability that some hosts change their IP address during a simulation."""


WAN_PROBABILITY, MAX_WAN_DELAY_MS = 0.2, 150
"""WAN_PROBABILITY is the probability that a simulation has geographically distant
hosts. MAX_WAN_DELAY_MS is the maximum one-way delay between them.
"""
LAN_PROBABILITY, MIN_SEED_FOR_LAN = 0.3, 1_000
"""LAN_PROBABILITY is the probability that all hosts are on one local network. It
applies only if the simulation has no distant hosts and its seed is at least
MIN_SEED_FOR_LAN. Lower seeds are excluded because tests and tutorials depend on their
exact faults.
"""


class FaultKind(StrEnum):
    """The kinds of fault that a simulation can inject. Most are temporary."""

    KILL = "process killed"
    POWER = "power cut"
    PAUSE = "process paused"
    BLACKOUT = "power cut of all"
    WRITE = "power cut at a durable write"
    SPLIT = "partition"
    ONE_WAY = "one-way cut"
    LINK = "link cut"
    LOSS = "messages lost"
    MUTE = "one kind of message lost"
    LOCKS = "COMMITs lost, PREPAREs in part"
    REPEAT = "messages delivered twice"
    SHUFFLE = "messages reordered"
    SLOW = "slow links"
    FULL = "disk full"
    SYNC = "failing fsync"
    JUMP = "wall clock jumps"
    LOST_LOG = "safety log lost"
    FOREIGN_LOG = "safety log of another"
    OLD_LOG = "older safety log restored"
    RECOVER = "recovered by its operator"
    CLONE = "copy of the host started"
    WIPE = "more than f safety logs lost"
    JOIN = "spare joins"
    LEAVE = "validator leaves"
    BURST = "burst of transactions"
    UNLINKED = "never linked"
    CHANGE = "settings change"
    MOVE = "moves to another address"
    FAR = "far from each other"
    NEAR = "all near each other"
    FUZZ = "mutates and withholds messages"
    RUSH = "has the fastest links"
    UNBANNABLE = "Byzantine nodes evade bans"
    FOLLOWER = "honest follower"
    SLOW_DISK = "slow disk"
    SLOW_EXECUTION = "slow execution"
    RESTORE = "restored from a snapshot"
    RESTORE_ALL = "all restored from snapshots and recovered"
    LOST_BLOCKS = "blocks lost"
    LOST_DISK = "blocks and safety log lost"
    DEAF = "receives nothing"
    UNHEARD = "sends nothing"


RESTORE_FAULTS = (FaultKind.RESTORE, FaultKind.LOST_BLOCKS, FaultKind.LOST_DISK)
"""The faults after which a validator must resume signing automatically."""
PERMANENT_FAULT_KINDS = (
    *(
        FaultKind.KILL,
        FaultKind.PAUSE,
        FaultKind.SPLIT,
        FaultKind.LINK,
        FaultKind.ONE_WAY,
        FaultKind.DEAF,
    ),
    *(FaultKind.UNHEARD, FaultKind.FULL, FaultKind.SLOW_DISK, FaultKind.SLOW_EXECUTION),
)
"""The faults that can be permanent. Each counts against the first of its hosts."""


class Lie(StrEnum):
    """A misbehaviour that a Byzantine validator shows for the whole simulation."""

    SILENT = "silent"
    EQUIVOCATE = "two proposals a round"
    DOUBLE_SIGN = "signs every block"
    BAD_ROOT = "wrong state root"
    BAD_GAS = "wrong gas"
    BAD_SEAL = "wrong validators' hash"
    BAD_TIME = "block of the future"
    BAD_PROPOSER = "another's coinbase"
    BAD_BODY = "another body"
    UNJUSTIFIED = "bogus justification"
    REPLAY = "replays"
    OTHER_CHAIN = "signatures of another chain"
    FAR_ROUND = "rounds far away"
    WITHHOLD = "withholds bodies"
    FALSE_SYNC = "forged blocks to sync"


BYZANTINE_BEHAVIOURS = (
    *Lie,
    *(Lie.UNJUSTIFIED, Lie.FALSE_SYNC) * 3,
    Lie.EQUIVOCATE,
    Lie.DOUBLE_SIGN,
)
"""The list from which Byzantine behaviours are drawn at random. Behaviours with many
variants are listed several times, so that they are drawn more often.
"""


@dataclass(frozen=True, slots=True)
class Fault:
    """One fault; the meaning of `value` depends on the kind."""

    at_s: float
    until_s: float
    kind: FaultKind
    hosts: tuple[str, ...] = ()
    value: float = 0.0
    trigger_message_type: str = ""
    """A consensus message type, such as "COMMIT". If set, the fault is postponed until
    one of `hosts` broadcasts such a message, or any host if `hosts` is empty.
    """

    @property
    def is_permanent(self) -> bool:
        """Whether the fault stays in place while liveness is checked."""
        return self.until_s == math.inf

    def __str__(self) -> str:
        host_list = f" {','.join(self.hosts)}" if self.hosts else ""
        value = f" ({self.value:g})" if self.value else ""
        until = "the end" if self.is_permanent else f"{self.until_s:5.2f} s"
        trigger = (
            f", at the next {self.trigger_message_type}"
            if self.trigger_message_type
            else ""
        )
        return f"{self.at_s:6.2f}-{until}  {self.kind}{host_list}{value}{trigger}"


@dataclass(frozen=True, slots=True)
class Plan:
    """The network and the faults of one simulation.

    `joining_validator` is the name of an extra node that becomes a validator during the
    simulation, or "" if there is none. `duplicated_validators` names the validators
    whose key also runs on a second host.
    """

    seed: int
    size: int
    joining_validator: str
    misbehaviours_by_host: tuple[tuple[str, tuple[Lie, ...]], ...]
    duplicated_validators: tuple[str, ...]
    clock_rates: tuple[float, ...]
    """The clock speed of each initial validator, where 1.0 means no drift. One more
    entry at the end is for the `joining_validator` node, which may become a validator
    later.
    """
    pool_limit: int
    client_count: int
    faults: tuple[Fault, ...]
    heal_at_s: float = HEAL_AT_S
    genesis_at_s: int = -10  # The genesis time, relative to the simulation's start.

    @property
    def validators(self) -> tuple[str, ...]:
        """The names of the initial validators."""
        return tuple(HOST_NAMES[: self.size])

    @property
    def possible_equivocators(self) -> tuple[str, ...]:
        """The validators that may sign conflicting messages.

        A validator is included if it is Byzantine, if its key runs on two hosts, or if
        its log of signed messages is replaced by an old copy.
        """
        copied = self.hosts_with_fault(FaultKind.OLD_LOG, FaultKind.CLONE)
        names = dict.fromkeys(
            [*self.byzantine_hosts, *self.duplicated_validators, *copied]
        )
        return tuple(name for name in names if name not in FOLLOWER_HOST_NAMES)

    @property
    def byzantine_hosts(self) -> tuple[str, ...]:
        """The validators and followers that tamper with messages."""
        byzantine_names = [name for name, _ in self.misbehaviours_by_host]
        return tuple(
            dict.fromkeys([*byzantine_names, *self.hosts_with_fault(FaultKind.FUZZ)])
        )

    @property
    def followers(self) -> tuple[str, ...]:
        """The hosts that never become validators, both honest and Byzantine."""
        names = self.hosts_with_fault(FaultKind.FOLLOWER, FaultKind.FUZZ)
        return tuple(name for name in names if name in FOLLOWER_HOST_NAMES)

    @property
    def permanently_faulty_hosts(self) -> tuple[str, ...]:
        """The hosts with a permanent fault, which need not make progress."""
        faults = [
            f for f in self.faults if f.is_permanent and f.kind in PERMANENT_FAULT_KINDS
        ]
        return tuple(dict.fromkeys(fault.hosts[0] for fault in faults))

    def hosts_with_fault(self, *kinds: FaultKind) -> tuple[str, ...]:
        """Return the first host of each fault of these kinds, without duplicates."""
        return tuple(dict.fromkeys(f.hosts[0] for f in self.faults if f.kind in kinds))

    @property
    def wiped_validators(self) -> tuple[str, ...]:
        """The validators that lose their logs of signed messages in a `FaultKind.WIPE`
        fault.

        That fault affects more than f validators at once. The affected nodes are
        allowed to exit with code 3.
        """
        lost = [fault.hosts for fault in self.faults if fault.kind is FaultKind.WIPE]
        return tuple(dict.fromkeys(name for names in lost for name in names))

    def with_faults(self, kept: tuple[int, ...]) -> "Plan":
        """Return a copy of the plan with only the faults whose indices are in `kept`.

        The indices refer to the concatenation of the fields `byzantine_count`,
        `twin_count` and `faults`.
        """
        byzantine_count, twin_count = (
            len(self.misbehaviours_by_host),
            len(self.duplicated_validators),
        )
        return replace(
            self,
            misbehaviours_by_host=tuple(
                self.misbehaviours_by_host[i]
                for i in range(byzantine_count)
                if i in kept
            ),
            duplicated_validators=tuple(
                self.duplicated_validators[i]
                for i in range(twin_count)
                if i + byzantine_count in kept
            ),
            faults=tuple(
                fault
                for i, fault in enumerate(self.faults, byzantine_count + twin_count)
                if i in kept
            ),
        )

    def fault_descriptions(self) -> list[str]:
        """Return one line of text per fault, in the index order that `with_faults`
        uses.
        """
        byzantine_lines = [
            f"liar {name}: {', '.join(lies)}"
            for name, lies in self.misbehaviours_by_host
        ]
        twin_lines = [
            f"twin {name}2: the key of {name} on a second host"
            for name in self.duplicated_validators
        ]
        return [*byzantine_lines, *twin_lines, *map(str, self.faults)]


def plan_from_seed(seed: int, size: int | None = None) -> Plan:
    """Return the plan for `seed`; `size` fixes the number of validators."""
    random = Random(f"{seed}/incident")
    style = random.random()
    if style < CORRELATED_FAULTS_ONLY_PROBABILITY:
        small = random.choice(SMALL_NETWORK_SIZES)
        plan = base_plan(seed, size or small)
        plan = replace(
            plan,
            joining_validator="",
            misbehaviours_by_host=(),
            duplicated_validators=(),
            faults=(),
            client_count=1,
        )
    else:
        plan = base_plan(seed, size)
    if style > 1 - INDEPENDENT_FAULTS_ONLY_PROBABILITY:
        return plan
    # The faults of an incident begin together, because independent faults would rarely
    # hit the same block.
    at_s = round(random.uniform(FAULTS_START_AT_S, HEAL_AT_S - 4), 3)
    for draw in (
        _fuzzer_faults,
        _random_restore_faults,
        _permanent_faults,
        _random_slowdown_faults,
        _mid_round_power_cuts,
    ):
        plan = replace(plan, faults=(*plan.faults, *draw(plan, random, at_s)))
    return plan


def base_plan(seed: int, size: int | None = None) -> Plan:
    """Return a seed's network with its independent, temporary faults."""
    random = Random(f"{seed}/plan")
    drawn = random.choice(NETWORK_SIZES)
    count = size or drawn
    names = list(HOST_NAMES[:count])
    budget = max_byzantine_validators(count)
    bad = random.sample(names, random.randrange(budget + 1)) if budget else []
    byzantine, twins, logs = _assign_faulty_roles(bad, random)
    honest = [name for name in names if name not in bad]
    spare = HOST_NAMES[count] if count >= 4 and random.random() < 0.4 else ""
    faults = [
        _random_benign_fault(random, names, honest)
        for _ in range(random.randrange(MAX_FAULTS_PER_PLAN))
    ]
    if any(Lie.UNJUSTIFIED in lies for _, lies in byzantine) and random.random() < 0.7:
        at_s = round(random.uniform(FAULTS_START_AT_S, 8), 3)
        until_s = round(at_s + random.uniform(4, 8), 3)
        faults.append(Fault(at_s, until_s, FaultKind.LOCKS, (), 0.3))
    faults += [
        _all_hosts_power_cut(random, fault)
        for fault in faults
        if fault.kind is FaultKind.LOCKS
    ][random.randrange(3) :]
    for name in logs:
        faults += _random_safety_log_faults(random, name, names)
    if not bad and random.random() < SAFETY_LOG_WIPE_PROBABILITY:
        faults.append(_safety_log_wipe_fault(random, names))
    faults += _clock_jump_fault(seed, names)
    if spare:
        faults.append(Fault(random.uniform(1, 8), HEAL_AT_S, FaultKind.JOIN, (spare,)))
        if random.random() < 0.5:
            left = random.choice(honest)
            faults.append(
                Fault(random.uniform(8, 15), HEAL_AT_S, FaultKind.LEAVE, (left,))
            )
    faults.sort(key=lambda fault: fault.at_s)
    leavers = [fault.hosts[0] for fault in faults if fault.kind is FaultKind.LEAVE]
    drifts = random.random() < 0.5
    rates = [1 + random.uniform(-0.02, 0.02) * drifts for _ in range(count + 1)]
    settled = [name for name in honest if name not in leavers]
    unlinked = _random_missing_links(Random(f"{seed}/links"), names, bad, leavers)
    unlinked = _reconnect_isolated_hosts(unlinked, logs, settled)
    moves = (
        () if unlinked else tuple(_random_ip_changes(Random(f"{seed}/moves"), settled))
    )
    changes = _random_settings_changes(Random(f"{seed}/settings"))
    delays = _random_link_delays(seed, names)
    return Plan(
        seed=seed,
        size=count,
        joining_validator=spare,
        misbehaviours_by_host=tuple(byzantine),
        duplicated_validators=tuple(twins),
        clock_rates=tuple(round(rate, 4) for rate in rates),
        pool_limit=random.choice((12, 40, 2_000)),
        client_count=random.randrange(1, 4),
        faults=(*faults, *unlinked, *changes, *moves, *delays),
        genesis_at_s=Random(f"{seed}/founding").choice([-10] * 18 + [3, 9]),
    )


def _random_missing_links(
    random: Random, names: list[str], bad: list[str], leavers: list[str]
) -> list[Fault]:
    """Randomly choose links that are absent for the whole simulation, if any.

    The honest validators always stay connected without relying on faulty ones.
    """
    if random.random() >= PARTIAL_MESH_PROBABILITY:
        return []
    honest = [name for name in random.sample(names, len(names)) if name not in bad]
    # Some validators will leave the validator set. Sort them last, so that the
    # remaining validators never depend on them to relay messages.
    honest.sort(key=lambda name: name in leavers)
    needed = {(random.choice(honest[:n]), honest[n]) for n in range(1, len(honest))}
    return [
        Fault(0.0, HEAL_AT_S, FaultKind.UNLINKED, (one, other))
        for one, other in combinations(names, 2)
        if (one, other) not in needed and (other, one) not in needed
        if random.random() < MISSING_LINK_PROBABILITY
    ]


def _reconnect_isolated_hosts(
    unlinked: list[Fault], logs: list[str], settled: list[str]
) -> list[Fault]:
    """Restore links where necessary, so that every damaged host can still sync.

    `unlinked` lists the missing links; return the ones that stay missing. `logs` names
    the hosts whose log of signed messages gets damaged. Each of those hosts needs a
    link to at least one honest validator in `settled`.
    """
    for name in logs:
        cut = [f for f in unlinked if name in f.hosts and set(f.hosts) & set(settled)]
        if len(cut) == len(settled):
            unlinked = [fault for fault in unlinked if fault is not cut[0]]
    return unlinked


def _random_settings_changes(random: Random) -> Iterator[Fault]:
    """With probability SETTINGS_CHANGE_PROBABILITY, yield one to three changes to the
    chain's settings.
    """
    if random.random() < SETTINGS_CHANGE_PROBABILITY:
        for _ in range(random.randrange(1, 4)):
            at_s = round(random.uniform(FAULTS_START_AT_S, HEAL_AT_S), 3)
            yield Fault(
                at_s, HEAL_AT_S, FaultKind.CHANGE, (), float(random.randrange(4))
            )


def _random_ip_changes(random: Random, names: list[str]) -> Iterator[Fault]:
    """With probability IP_CHANGE_PROBABILITY, yield IP address changes for several
    hosts.

    At least two hosts keep their address, so that the others can find each other
    through them.
    """
    if random.random() >= IP_CHANGE_PROBABILITY or len(names) < 4:
        return
    for name in random.sample(names, random.randrange(2, len(names) - 1)):
        at_s = round(random.choice((4.0, random.uniform(FAULTS_START_AT_S, 15))), 3)
        yield Fault(at_s, at_s, FaultKind.MOVE, (name,))


def _random_link_delays(seed: int, names: list[str]) -> Iterator[Fault]:
    """Randomly yield link delays that model the hosts' geography.

    The hosts are spread over up to three sites along a line, or share a local network,
    or keep the default delays.
    """
    random = Random(f"{seed}/places")
    if random.random() >= WAN_PROBABILITY:
        if seed >= MIN_SEED_FOR_LAN and random.random() < LAN_PROBABILITY:
            yield Fault(0.0, HEAL_AT_S, FaultKind.NEAR)
        return
    sites_ms = [0, MAX_WAN_DELAY_MS, random.randrange(MAX_WAN_DELAY_MS)]
    positions_ms = {name: random.choice(sites_ms) for name in names}
    for one, other in combinations(names, 2):
        if one_way_ms := abs(positions_ms[one] - positions_ms[other]):
            yield Fault(0.0, HEAL_AT_S, FaultKind.FAR, (one, other), float(one_way_ms))


def _assign_faulty_roles(
    bad: list[str], random: Random
) -> tuple[list[tuple[str, tuple[Lie, ...]]], list[str], list[str]]:
    """Randomly divide the faulty validators into three groups.

    The first group is Byzantine. In the second group, each key also runs on a second
    host. In the third group, the log of signed messages is lost or replaced.
    """
    byzantine, twins, logs = (
        list[tuple[str, tuple[Lie, ...]]](),
        list[str](),
        list[str](),
    )
    for name in bad:
        role = random.random()
        if role < 0.6:
            behaviours = random.sample(BYZANTINE_BEHAVIOURS, random.randrange(1, 6))
            byzantine.append((name, tuple(dict.fromkeys(behaviours))))
        elif role < 0.7:
            twins.append(name)
        else:
            logs.append(name)
    return byzantine, twins, logs


def _random_safety_log_faults(
    random: Random, name: str, names: list[str]
) -> list[Fault]:
    """Return a random fault that deletes, replaces or copies a host's safety log.

    It is sometimes followed by a `chandlery recover` on that host.
    """
    kind = random.choice(
        (FaultKind.LOST_LOG, FaultKind.FOREIGN_LOG, FaultKind.OLD_LOG, FaultKind.CLONE)
    )
    at_s = round(random.uniform(2, 12), 3)
    until_s = at_s + round(random.uniform(0.1, 2), 3)
    hosts: tuple[str, ...] = (name,)
    if kind is FaultKind.FOREIGN_LOG:
        hosts = (name, random.choice([other for other in names if other != name]))
    faults = [Fault(at_s, until_s, kind, hosts)]
    if kind in (FaultKind.LOST_LOG, FaultKind.FOREIGN_LOG) and random.random() < 0.7:
        at_s = round(random.uniform(until_s + 0.1, HEAL_AT_S - 1), 3)
        faults.append(Fault(at_s, at_s + 0.3, FaultKind.RECOVER, (name,)))
    return faults


def _all_hosts_power_cut(random: Random, locks: Fault) -> Fault:
    """Return a power cut of all hosts, at a random time during the fault `locks`.

    The fault `locks` drops COMMIT messages, so a block may be prepared but not final.
    After the power cut, such a block exists only on the hosts' disks.
    """
    at_s = round(random.uniform(locks.at_s, locks.until_s), 3)
    return Fault(at_s, at_s + round(random.uniform(0.1, 1), 3), FaultKind.BLACKOUT)


def _clock_jump_fault(seed: int, names: list[str]) -> list[Fault]:
    """With probability CLOCK_JUMP_PROBABILITY, return a fault that sets all clocks
    ahead.
    """
    random = Random(f"{seed}/time")
    if random.random() >= CLOCK_JUMP_PROBABILITY:
        return []
    at_s = round(random.uniform(FAULTS_START_AT_S, 8), 3)
    until_s = round(at_s + random.uniform(1, 6), 3)
    ahead_s = float(random.choice((60, 3_600, 86_400)))
    return [Fault(at_s, until_s, FaultKind.JUMP, tuple(names), ahead_s)]


def _safety_log_wipe_fault(random: Random, names: list[str]) -> Fault:
    lost = random.randrange(max_byzantine_validators(len(names)) + 1, len(names) + 1)
    at_s = round(random.uniform(2, 12), 3)
    until_s = at_s + round(random.uniform(0.1, 2), 3)
    return Fault(
        at_s, until_s, FaultKind.WIPE, tuple(sorted(random.sample(names, lost)))
    )


DROPPABLE_MESSAGE_CODES = (0, 1, 2, 2, 2, 3)
"""The codes of the consensus message types that a fault may drop.

COMMIT (2) is listed three times so that it is chosen more often. Losing COMMITs leaves
blocks prepared but not final, which is an important case to test.
"""
SINGLE_HOST_FAULT_KINDS = (
    FaultKind.KILL,
    FaultKind.POWER,
    FaultKind.PAUSE,
    FaultKind.WRITE,
    FaultKind.FULL,
    FaultKind.SYNC,
    FaultKind.JUMP,
)


def _random_benign_fault(random: Random, names: list[str], honest: list[str]) -> Fault:
    """Return a random benign fault, such as a crash, a partition or message loss.

    Such faults do not count toward the limit of f faulty validators.
    """
    kind = random.choice((*_BENIGN_FAULT_KINDS, FaultKind.MUTE, FaultKind.LOCKS))
    at_s = random.uniform(FAULTS_START_AT_S, HEAL_AT_S - 2)
    until_s = min(
        HEAL_AT_S, at_s + random.choice((0.2, 1.0, 3.0, 8.0)) * random.random()
    )
    hosts, value = tuple[str, ...](), 0.0
    if kind in SINGLE_HOST_FAULT_KINDS:
        hosts = (random.choice(honest),)
    if kind is FaultKind.WRITE:
        value = random.randrange(1, 12) + random.choice((0.0, 0.25, 0.5))
    elif kind is FaultKind.JUMP:
        value = float(random.choice((-3600, -60, -5, 5, 14, 60, 3600)))
        # This jump exceeds the allowed clock drift, so apply it to only one host. The
        # other hosts must still form a quorum that accepts block timestamps. A jump of
        # all clocks together is a separate fault (see `_clock_jump_fault`).
        if value > 14:
            hosts, value = (honest[0],), value if len(names) >= 4 else 14.0
    elif kind is FaultKind.LOCKS:
        until_s = min(HEAL_AT_S, at_s + random.uniform(4, 12))
        value = random.choice((0.3, 0.45))
    elif kind is FaultKind.MUTE:
        value = float(random.choice(DROPPABLE_MESSAGE_CODES))
    elif kind is FaultKind.SYNC:
        value = 1.0
    elif kind is FaultKind.SPLIT:
        hosts = tuple(sorted(random.sample(names, random.randrange(len(names)))))
    elif kind in (FaultKind.ONE_WAY, FaultKind.LINK):
        hosts = tuple(random.sample(names, 2)) if len(names) > 1 else ()
    elif kind in (FaultKind.LOSS, FaultKind.REPEAT):
        value = round(random.choice((0.02, 0.1, 0.3)), 3)
    elif kind is FaultKind.SLOW:
        value = float(random.choice((100, 400, 1500)))
    elif kind is FaultKind.BURST:
        value = float(random.choice((10, 30, 60)))
    return Fault(round(at_s, 3), round(until_s, 3), kind, hosts, value)


_BENIGN_FAULT_KINDS = (
    *(
        FaultKind.KILL,
        FaultKind.POWER,
        FaultKind.PAUSE,
        FaultKind.BLACKOUT,
        FaultKind.WRITE,
        FaultKind.SPLIT,
    ),
    *(
        FaultKind.ONE_WAY,
        FaultKind.LINK,
        FaultKind.LOSS,
        FaultKind.MUTE,
        FaultKind.LOCKS,
        FaultKind.REPEAT,
    ),
    *(
        FaultKind.SHUFFLE,
        FaultKind.SLOW,
        FaultKind.FULL,
        FaultKind.SYNC,
        FaultKind.JUMP,
        FaultKind.BURST,
    ),
)
CRASH_TRIGGER_MESSAGE_TYPES = (
    "PROPOSAL",
    "PREPARE",
    "COMMIT",
    "COMMIT",
    "COMMIT",
    "ROUND_CHANGE",
)
SLOWDOWN_DURATIONS_S = {
    FaultKind.SLOW_DISK: (0.05, 0.5, 2.0),
    FaultKind.SLOW_EXECUTION: (1.0, 4.5, 6.0),
}
"""The possible durations of a slow write and of a slow block. A simulated validator
allows four seconds for executing a proposed block.
"""


def _reliable_validators(plan: Plan) -> list[str]:
    """Return the validators that are certain to vote after the temporary faults."""
    lost = plan.hosts_with_fault(
        FaultKind.LOST_LOG, FaultKind.FOREIGN_LOG, *RESTORE_FAULTS
    )
    others = (
        *plan.possible_equivocators,
        *plan.wiped_validators,
        *plan.permanently_faulty_hosts,
        *lost,
    )
    return [name for name in plan.validators if name not in others]


def _expendable_validators(plan: Plan, needed: int) -> list[str]:
    """Return the validators of which one more may fail if `needed` must remain."""
    reliable, leaving = (
        _reliable_validators(plan),
        plan.hosts_with_fault(FaultKind.LEAVE),
    )
    # In these plans, the validators depend on each other to stay connected or to be
    # recovered.
    kinds = (FaultKind.UNLINKED, FaultKind.MOVE, FaultKind.RESTORE_ALL)
    if len(reliable) <= needed or any(fault.kind in kinds for fault in plan.faults):
        return []
    return [name for name in reliable if name not in leaving]


def _fuzzer_faults(plan: Plan, random: Random, _: float) -> Iterator[Fault]:
    """Yield the Byzantine nodes that mutate messages, and sometimes a follower."""
    names = [name for name, _ in plan.misbehaviours_by_host if random.random() < 0.5]
    free = _expendable_validators(plan, plan.size - max_byzantine_validators(plan.size))
    if free and not names and random.random() < 0.6:
        names.append(random.choice(free))
    # A recovery of all validators needs the cooperation of every node that has blocks.
    if not (plan.wiped_validators or plan.hosts_with_fault(FaultKind.MOVE)):
        if random.random() < 0.35:
            names.append(FOLLOWER_HOST_NAMES[0])
        if random.random() < 0.15:
            yield Fault(0.0, math.inf, FaultKind.FOLLOWER, FOLLOWER_HOST_NAMES[1:])
    for name in names:
        yield Fault(0.0, math.inf, FaultKind.FUZZ, (name,))
        if random.random() < 0.7:
            yield Fault(0.0, math.inf, FaultKind.RUSH, (name,))
    # A careful attacker stays below the penalty limit, so no property may rely on bans.
    if (names or plan.misbehaviours_by_host) and random.random() < 0.7:
        yield Fault(0.0, math.inf, FaultKind.UNBANNABLE)


def _random_restore_faults(plan: Plan, random: Random, at_s: float) -> Iterator[Fault]:
    """Sometimes yield a restore of one validator or of the whole network.

    The fault's value is the share of the chain that the snapshot holds.
    """
    free = _expendable_validators(plan, plan.size - max_byzantine_validators(plan.size))
    share, trigger = (
        random.choice((0.5, 1.0)),
        random.choice(CRASH_TRIGGER_MESSAGE_TYPES),
    )
    is_intact = (
        len(_reliable_validators(plan)) == plan.size and not plan.byzantine_hosts
    )
    if free and random.random() < (0.7 if plan.possible_equivocators else 0.2):
        kind = random.choice((FaultKind.RESTORE, *RESTORE_FAULTS))
        share *= kind is FaultKind.RESTORE
        yield Fault(at_s, at_s + 0.5, kind, (random.choice(free),), share, trigger)
    elif is_intact and random.random() < 0.2:
        yield Fault(at_s, at_s + 0.5, FaultKind.RESTORE_ALL, (), share, trigger)


def _permanent_faults(plan: Plan, random: Random, at_s: float) -> Iterator[Fault]:
    """Yield faults that never end, for validators that a quorum does not need."""
    while (
        free := _expendable_validators(plan, quorum_size(plan.size))
    ) and random.random() < 0.9:
        kind = random.choice((FaultKind.KILL, random.choice(PERMANENT_FAULT_KINDS)))
        hosts: tuple[str, ...] = (random.choice(free),)
        if kind in (FaultKind.LINK, FaultKind.ONE_WAY):
            hosts += (random.choice([n for n in plan.validators if n not in hosts]),)
        value = random.choice(SLOWDOWN_DURATIONS_S.get(kind, (0.0,)))
        fault = Fault(
            at_s,
            math.inf,
            kind,
            hosts,
            value,
            random.choice(CRASH_TRIGGER_MESSAGE_TYPES),
        )
        plan = replace(plan, faults=(*plan.faults, fault))
        yield fault


def _random_slowdown_faults(plan: Plan, random: Random, at_s: float) -> Iterator[Fault]:
    """Sometimes yield a slow disk and slow execution."""
    for kind, durations_s in SLOWDOWN_DURATIONS_S.items():
        if random.random() < (0.8 if plan.permanently_faulty_hosts else 0.25):
            name = random.choice(_reliable_validators(plan) or plan.validators)
            until_s = round(at_s + random.uniform(1, 4), 3)
            yield Fault(at_s, until_s, kind, (name,), random.choice(durations_s))


def _mid_round_power_cuts(plan: Plan, random: Random, _: float) -> Iterator[Fault]:
    """Yield short power cuts that strike between two steps of a consensus round."""
    for _ in range(random.choice((0, 0, 1, 3, 4))):
        at_s = round(random.uniform(FAULTS_START_AT_S, HEAL_AT_S - 1), 3)
        hosts = random.choice(((), (), (random.choice(plan.validators),)))
        kind = FaultKind.POWER if hosts else FaultKind.BLACKOUT
        yield Fault(
            at_s,
            at_s + 0.2,
            kind,
            hosts,
            trigger_message_type=random.choice(CRASH_TRIGGER_MESSAGE_TYPES),
        )
