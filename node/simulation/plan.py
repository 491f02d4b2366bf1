"""Derives a simulation's schedule of faults, the plan, from its seed.

A plan stays within the protocol's fault model. At most f validators in total are
Byzantine, share their key with a second host, or have a lost or outdated safety log
(the record of signed messages). Crashes, pauses, partitions and disk errors are
unlimited until `heal_s`. After that, a quorum of honest validators is free of faults,
while the faults of the other hosts may be permanent.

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

from chandlery.node.simulation.machine.keys import FOLLOWERS, NAMES

SIZES = (1, 4, 4, 4, 4, 5, 6, 7, 7, 10)
FAULTS_FROM_S, HEAL_S = 1.0, 16.0
MAX_FAULTS = 9
WIPED = 0.1
"""The probability that more than f validators lose their safety logs at once. It
applies only to simulations that have no other faulty validators.
"""
CHANGED = 0.2
"""The probability that the chain's settings change during a simulation."""
WRONG_TIME = 0.1
"""The probability that a simulation sets all clocks far ahead for a while."""
ONLY_INCIDENT, SMALL_SIZES = 0.45, (4, 4, 7)
"""The probability that a small network has only the correlated faults of one incident.
Many faults at once tend to mask each other.
"""
WITHOUT_INCIDENT = 0.15
"""The probability that a simulation has only independent, temporary faults."""


def liars_survived(count: int) -> int:
    """Return f, the number of Byzantine validators that `count` validators tolerate.

    It is computed independently of the code under test.
    """
    return (count - 1) // 3


def quorum_of(count: int) -> int:
    """Return the quorum size ceil(2n / 3), independently of the code under test."""
    return (2 * count + 2) // 3


PARTIAL, MISSING = 0.2, 0.6
"""PARTIAL is the probability that a simulated network is not fully connected. In such a
network, MISSING is the probability that a non-essential link is absent.
"""
MOVING = 0.12
"""The probability that some hosts change their IP address during a simulation."""


FAR, FARTHEST_MS = 0.2, 150
"""FAR is the probability that a simulation has geographically distant hosts.
FARTHEST_MS is the maximum one-way delay between them.
"""
NEAR, NEAR_FROM_SEED = 0.3, 1_000
"""NEAR is the probability that all hosts are on one local network. It applies only if
the simulation has no distant hosts and its seed is at least NEAR_FROM_SEED. Lower seeds
are excluded because tests and tutorials depend on their exact faults.
"""


class Kind(StrEnum):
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


RESTORES = (Kind.RESTORE, Kind.LOST_BLOCKS, Kind.LOST_DISK)
"""The faults after which a validator must resume signing automatically."""
IMPAIRMENTS = (
    *(Kind.KILL, Kind.PAUSE, Kind.SPLIT, Kind.LINK, Kind.ONE_WAY, Kind.DEAF),
    *(Kind.UNHEARD, Kind.FULL, Kind.SLOW_DISK, Kind.SLOW_EXECUTION),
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


LIES = (*Lie, *(Lie.UNJUSTIFIED, Lie.FALSE_SYNC) * 3, Lie.EQUIVOCATE, Lie.DOUBLE_SIGN)
"""The list from which Byzantine behaviours are drawn at random. Behaviours with many
variants are listed several times, so that they are drawn more often.
"""


@dataclass(frozen=True, slots=True)
class Fault:
    """One fault; the meaning of `value` depends on the kind."""

    at_s: float
    until_s: float
    kind: Kind
    hosts: tuple[str, ...] = ()
    value: float = 0.0
    trigger: str = ""
    """A consensus message type, such as "COMMIT". If set, the fault is postponed until
    one of `hosts` broadcasts such a message, or any host if `hosts` is empty.
    """

    @property
    def is_permanent(self) -> bool:
        """Whether the fault stays in place while liveness is checked."""
        return self.until_s == math.inf

    def __str__(self) -> str:
        where = f" {','.join(self.hosts)}" if self.hosts else ""
        value = f" ({self.value:g})" if self.value else ""
        until = "the end" if self.is_permanent else f"{self.until_s:5.2f} s"
        trigger = f", at the next {self.trigger}" if self.trigger else ""
        return f"{self.at_s:6.2f}-{until}  {self.kind}{where}{value}{trigger}"


@dataclass(frozen=True, slots=True)
class Plan:
    """The network and the faults of one simulation.

    `spare` is the name of an extra node that becomes a validator during the simulation,
    or "" if there is none. `twins` names the validators whose key also runs on a second
    host.
    """

    seed: int
    size: int
    spare: str
    liars: tuple[tuple[str, tuple[Lie, ...]], ...]
    twins: tuple[str, ...]
    rates: tuple[float, ...]
    """The clock speed of each initial validator, where 1.0 means no drift. One more
    entry at the end is for the `spare` node, which may become a validator later.
    """
    pool_limit: int
    clients: int
    faults: tuple[Fault, ...]
    heal_s: float = HEAL_S
    founded_s: int = -10  # The genesis time, relative to the simulation's start.

    @property
    def validators(self) -> tuple[str, ...]:
        """The names of the initial validators."""
        return tuple(NAMES[: self.size])

    @property
    def faulty(self) -> tuple[str, ...]:
        """The validators that may sign conflicting messages.

        A validator is included if it is Byzantine, if its key runs on two hosts, or if
        its log of signed messages is replaced by an old copy.
        """
        copied = self.hosts_with(Kind.OLD_LOG, Kind.CLONE)
        names = dict.fromkeys([*self.byzantine, *self.twins, *copied])
        return tuple(name for name in names if name not in FOLLOWERS)

    @property
    def byzantine(self) -> tuple[str, ...]:
        """The validators and followers that tamper with messages."""
        liars = [name for name, _ in self.liars]
        return tuple(dict.fromkeys([*liars, *self.hosts_with(Kind.FUZZ)]))

    @property
    def followers(self) -> tuple[str, ...]:
        """The hosts that never become validators, both honest and Byzantine."""
        names = self.hosts_with(Kind.FOLLOWER, Kind.FUZZ)
        return tuple(name for name in names if name in FOLLOWERS)

    @property
    def impaired(self) -> tuple[str, ...]:
        """The hosts with a permanent fault, which need not make progress."""
        faults = [f for f in self.faults if f.is_permanent and f.kind in IMPAIRMENTS]
        return tuple(dict.fromkeys(fault.hosts[0] for fault in faults))

    def hosts_with(self, *kinds: Kind) -> tuple[str, ...]:
        """Return the first host of each fault of these kinds, without duplicates."""
        return tuple(dict.fromkeys(f.hosts[0] for f in self.faults if f.kind in kinds))

    @property
    def wiped(self) -> tuple[str, ...]:
        """The validators that lose their logs of signed messages in a `Kind.WIPE`
        fault.

        That fault affects more than f validators at once. The affected nodes are
        allowed to exit with code 3.
        """
        lost = [fault.hosts for fault in self.faults if fault.kind is Kind.WIPE]
        return tuple(dict.fromkeys(name for names in lost for name in names))

    def with_faults(self, kept: tuple[int, ...]) -> "Plan":
        """Return a copy of the plan with only the faults whose indices are in `kept`.

        The indices refer to the concatenation of the fields `liars`, `twins` and
        `faults`.
        """
        liars, twins = len(self.liars), len(self.twins)
        return replace(
            self,
            liars=tuple(self.liars[i] for i in range(liars) if i in kept),
            twins=tuple(self.twins[i] for i in range(twins) if i + liars in kept),
            faults=tuple(
                fault for i, fault in enumerate(self.faults, liars + twins) if i in kept
            ),
        )

    def lines(self) -> list[str]:
        """Return one line of text per fault, in the index order that `with_faults`
        uses.
        """
        liars = [f"liar {name}: {', '.join(lies)}" for name, lies in self.liars]
        twins = [
            f"twin {name}2: the key of {name} on a second host" for name in self.twins
        ]
        return [*liars, *twins, *map(str, self.faults)]


def plan_of(seed: int, size: int | None = None) -> Plan:
    """Return the plan for `seed`; `size` fixes the number of validators."""
    random = Random(f"{seed}/incident")
    style = random.random()
    if style < ONLY_INCIDENT:
        small = random.choice(SMALL_SIZES)
        plan = base_plan(seed, size or small)
        plan = replace(plan, spare="", liars=(), twins=(), faults=(), clients=1)
    else:
        plan = base_plan(seed, size)
    if style > 1 - WITHOUT_INCIDENT:
        return plan
    # The faults of an incident begin together, because independent faults would rarely
    # hit the same block.
    at_s = round(random.uniform(FAULTS_FROM_S, HEAL_S - 4), 3)
    for draw in (_fuzzers, _restores, _permanent_faults, _slow_hosts, _timed_crashes):
        plan = replace(plan, faults=(*plan.faults, *draw(plan, random, at_s)))
    return plan


def base_plan(seed: int, size: int | None = None) -> Plan:
    """Return a seed's network with its independent, temporary faults."""
    random = Random(f"{seed}/plan")
    drawn = random.choice(SIZES)
    count = size or drawn
    names = list(NAMES[:count])
    budget = liars_survived(count)
    bad = random.sample(names, random.randrange(budget + 1)) if budget else []
    liars, twins, logs = _roles(bad, random)
    honest = [name for name in names if name not in bad]
    spare = NAMES[count] if count >= 4 and random.random() < 0.4 else ""
    faults = [
        _fault(random, names, honest) for _ in range(random.randrange(MAX_FAULTS))
    ]
    if any(Lie.UNJUSTIFIED in lies for _, lies in liars) and random.random() < 0.7:
        at_s = round(random.uniform(FAULTS_FROM_S, 8), 3)
        until_s = round(at_s + random.uniform(4, 8), 3)
        faults.append(Fault(at_s, until_s, Kind.LOCKS, (), 0.3))
    faults += [_dark(random, fault) for fault in faults if fault.kind is Kind.LOCKS][
        random.randrange(3) :
    ]
    for name in logs:
        faults += _log_faults(random, name, names)
    if not bad and random.random() < WIPED:
        faults.append(_wipe(random, names))
    faults += _wrong_time(seed, names)
    if spare:
        faults.append(Fault(random.uniform(1, 8), HEAL_S, Kind.JOIN, (spare,)))
        if random.random() < 0.5:
            left = random.choice(honest)
            faults.append(Fault(random.uniform(8, 15), HEAL_S, Kind.LEAVE, (left,)))
    faults.sort(key=lambda fault: fault.at_s)
    gone = [fault.hosts[0] for fault in faults if fault.kind is Kind.LEAVE]
    drifts = random.random() < 0.5
    rates = [1 + random.uniform(-0.02, 0.02) * drifts for _ in range(count + 1)]
    settled = [name for name in honest if name not in gone]
    unlinked = _missing_links(Random(f"{seed}/links"), names, bad, gone)
    unlinked = _without_hermits(unlinked, logs, settled)
    moves = () if unlinked else tuple(_moves(Random(f"{seed}/moves"), settled))
    return Plan(
        seed=seed,
        size=count,
        spare=spare,
        liars=tuple(liars),
        twins=tuple(twins),
        rates=tuple(round(rate, 4) for rate in rates),
        pool_limit=random.choice((12, 40, 2_000)),
        clients=random.randrange(1, 4),
        faults=(
            *(*faults, *unlinked, *_changes(Random(f"{seed}/settings"))),
            *(*moves, *_distances(seed, names)),
        ),
        founded_s=Random(f"{seed}/founding").choice([-10] * 18 + [3, 9]),
    )


def _missing_links(
    random: Random, names: list[str], bad: list[str], gone: list[str]
) -> list[Fault]:
    """Randomly choose links that are absent for the whole simulation, if any.

    The honest validators always stay connected without relying on faulty ones.
    """
    if random.random() >= PARTIAL:
        return []
    honest = [name for name in random.sample(names, len(names)) if name not in bad]
    # Some validators will leave the validator set. Sort them last, so that the
    # remaining validators never depend on them to relay messages.
    honest.sort(key=lambda name: name in gone)
    needed = {(random.choice(honest[:n]), honest[n]) for n in range(1, len(honest))}
    return [
        Fault(0.0, HEAL_S, Kind.UNLINKED, (one, other))
        for one, other in combinations(names, 2)
        if (one, other) not in needed and (other, one) not in needed
        if random.random() < MISSING
    ]


def _without_hermits(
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


def _changes(random: Random) -> Iterator[Fault]:
    """With probability CHANGED, yield one to three changes to the chain's settings."""
    if random.random() < CHANGED:
        for _ in range(random.randrange(1, 4)):
            at_s = round(random.uniform(FAULTS_FROM_S, HEAL_S), 3)
            yield Fault(at_s, HEAL_S, Kind.CHANGE, (), float(random.randrange(4)))


def _moves(random: Random, names: list[str]) -> Iterator[Fault]:
    """With probability MOVING, yield IP address changes for several hosts.

    At least two hosts keep their address, so that the others can find each other
    through them.
    """
    if random.random() >= MOVING or len(names) < 4:
        return
    for name in random.sample(names, random.randrange(2, len(names) - 1)):
        at_s = round(random.choice((4.0, random.uniform(FAULTS_FROM_S, 15))), 3)
        yield Fault(at_s, at_s, Kind.MOVE, (name,))


def _distances(seed: int, names: list[str]) -> Iterator[Fault]:
    """Randomly yield link delays that model the hosts' geography.

    The hosts are spread over up to three sites along a line, or share a local network,
    or keep the default delays.
    """
    random = Random(f"{seed}/places")
    if random.random() >= FAR:
        if seed >= NEAR_FROM_SEED and random.random() < NEAR:
            yield Fault(0.0, HEAL_S, Kind.NEAR)
        return
    places_ms = [0, FARTHEST_MS, random.randrange(FARTHEST_MS)]
    stands_ms = {name: random.choice(places_ms) for name in names}
    for one, other in combinations(names, 2):
        if way_ms := abs(stands_ms[one] - stands_ms[other]):
            yield Fault(0.0, HEAL_S, Kind.FAR, (one, other), float(way_ms))


def _roles(
    bad: list[str], random: Random
) -> tuple[list[tuple[str, tuple[Lie, ...]]], list[str], list[str]]:
    """Randomly divide the faulty validators into three groups.

    The first group is Byzantine. In the second group, each key also runs on a second
    host. In the third group, the log of signed messages is lost or replaced.
    """
    liars, twins, logs = list[tuple[str, tuple[Lie, ...]]](), list[str](), list[str]()
    for name in bad:
        role = random.random()
        if role < 0.6:
            lies = random.sample(LIES, random.randrange(1, 6))
            liars.append((name, tuple(dict.fromkeys(lies))))
        elif role < 0.7:
            twins.append(name)
        else:
            logs.append(name)
    return liars, twins, logs


def _log_faults(random: Random, name: str, names: list[str]) -> list[Fault]:
    """Return a random fault that deletes, replaces or copies a host's safety log.

    It is sometimes followed by a `chandlery recover` on that host.
    """
    kind = random.choice((Kind.LOST_LOG, Kind.FOREIGN_LOG, Kind.OLD_LOG, Kind.CLONE))
    at_s = round(random.uniform(2, 12), 3)
    until_s = at_s + round(random.uniform(0.1, 2), 3)
    hosts: tuple[str, ...] = (name,)
    if kind is Kind.FOREIGN_LOG:
        hosts = (name, random.choice([other for other in names if other != name]))
    faults = [Fault(at_s, until_s, kind, hosts)]
    if kind in (Kind.LOST_LOG, Kind.FOREIGN_LOG) and random.random() < 0.7:
        at_s = round(random.uniform(until_s + 0.1, HEAL_S - 1), 3)
        faults.append(Fault(at_s, at_s + 0.3, Kind.RECOVER, (name,)))
    return faults


def _dark(random: Random, locks: Fault) -> Fault:
    """Return a power cut of all hosts, at a random time during the fault `locks`.

    The fault `locks` drops COMMIT messages, so a block may be prepared but not final.
    After the power cut, such a block exists only on the hosts' disks.
    """
    at_s = round(random.uniform(locks.at_s, locks.until_s), 3)
    return Fault(at_s, at_s + round(random.uniform(0.1, 1), 3), Kind.BLACKOUT)


def _wrong_time(seed: int, names: list[str]) -> list[Fault]:
    """With probability WRONG_TIME, return a fault that sets all clocks ahead."""
    random = Random(f"{seed}/time")
    if random.random() >= WRONG_TIME:
        return []
    at_s = round(random.uniform(FAULTS_FROM_S, 8), 3)
    until_s = round(at_s + random.uniform(1, 6), 3)
    ahead_s = float(random.choice((60, 3_600, 86_400)))
    return [Fault(at_s, until_s, Kind.JUMP, tuple(names), ahead_s)]


def _wipe(random: Random, names: list[str]) -> Fault:
    lost = random.randrange(liars_survived(len(names)) + 1, len(names) + 1)
    at_s = round(random.uniform(2, 12), 3)
    until_s = at_s + round(random.uniform(0.1, 2), 3)
    return Fault(at_s, until_s, Kind.WIPE, tuple(sorted(random.sample(names, lost))))


MUTED = (0, 1, 2, 2, 2, 3)
"""The codes of the consensus message types that a fault may drop.

COMMIT (2) is listed three times so that it is chosen more often. Losing COMMITs leaves
blocks prepared but not final, which is an important case to test.
"""
POINT = (
    Kind.KILL,
    Kind.POWER,
    Kind.PAUSE,
    Kind.WRITE,
    Kind.FULL,
    Kind.SYNC,
    Kind.JUMP,
)


def _fault(random: Random, names: list[str], honest: list[str]) -> Fault:
    """Return a random benign fault, such as a crash, a partition or message loss.

    Such faults do not count toward the limit of f faulty validators.
    """
    kind = random.choice((*_BENIGN, Kind.MUTE, Kind.LOCKS))
    at_s = random.uniform(FAULTS_FROM_S, HEAL_S - 2)
    until_s = min(HEAL_S, at_s + random.choice((0.2, 1.0, 3.0, 8.0)) * random.random())
    hosts, value = tuple[str, ...](), 0.0
    if kind in POINT:
        hosts = (random.choice(honest),)
    if kind is Kind.WRITE:
        value = random.randrange(1, 12) + random.choice((0.0, 0.25, 0.5))
    elif kind is Kind.JUMP:
        value = float(random.choice((-3600, -60, -5, 5, 14, 60, 3600)))
        # This jump exceeds the allowed clock drift, so apply it to only one host. The
        # other hosts must still form a quorum that accepts block timestamps. A jump of
        # all clocks together is a separate fault (see `_wrong_time`).
        if value > 14:
            hosts, value = (honest[0],), value if len(names) >= 4 else 14.0
    elif kind is Kind.LOCKS:
        until_s = min(HEAL_S, at_s + random.uniform(4, 12))
        value = random.choice((0.3, 0.45))
    elif kind is Kind.MUTE:
        value = float(random.choice(MUTED))
    elif kind is Kind.SYNC:
        value = 1.0
    elif kind is Kind.SPLIT:
        hosts = tuple(sorted(random.sample(names, random.randrange(len(names)))))
    elif kind in (Kind.ONE_WAY, Kind.LINK):
        hosts = tuple(random.sample(names, 2)) if len(names) > 1 else ()
    elif kind in (Kind.LOSS, Kind.REPEAT):
        value = round(random.choice((0.02, 0.1, 0.3)), 3)
    elif kind is Kind.SLOW:
        value = float(random.choice((100, 400, 1500)))
    elif kind is Kind.BURST:
        value = float(random.choice((10, 30, 60)))
    return Fault(round(at_s, 3), round(until_s, 3), kind, hosts, value)


_BENIGN = (
    *(Kind.KILL, Kind.POWER, Kind.PAUSE, Kind.BLACKOUT, Kind.WRITE, Kind.SPLIT),
    *(Kind.ONE_WAY, Kind.LINK, Kind.LOSS, Kind.MUTE, Kind.LOCKS, Kind.REPEAT),
    *(Kind.SHUFFLE, Kind.SLOW, Kind.FULL, Kind.SYNC, Kind.JUMP, Kind.BURST),
)
TRIGGERS = ("PROPOSAL", "PREPARE", "COMMIT", "COMMIT", "COMMIT", "ROUND_CHANGE")
SLOW_S = {Kind.SLOW_DISK: (0.05, 0.5, 2.0), Kind.SLOW_EXECUTION: (1.0, 4.5, 6.0)}
"""The possible durations of a slow write and of a slow block. A simulated validator
allows four seconds for executing a proposed block.
"""


def _reliable(plan: Plan) -> list[str]:
    """Return the validators that are certain to vote after the temporary faults."""
    lost = plan.hosts_with(Kind.LOST_LOG, Kind.FOREIGN_LOG, *RESTORES)
    others = (*plan.faulty, *plan.wiped, *plan.impaired, *lost)
    return [name for name in plan.validators if name not in others]


def _expendable(plan: Plan, needed: int) -> list[str]:
    """Return the validators of which one more may fail if `needed` must remain."""
    reliable, leaving = _reliable(plan), plan.hosts_with(Kind.LEAVE)
    # In these plans, the validators depend on each other to stay connected or to be
    # recovered.
    kinds = (Kind.UNLINKED, Kind.MOVE, Kind.RESTORE_ALL)
    if len(reliable) <= needed or any(fault.kind in kinds for fault in plan.faults):
        return []
    return [name for name in reliable if name not in leaving]


def _fuzzers(plan: Plan, random: Random, _: float) -> Iterator[Fault]:
    """Yield the Byzantine nodes that mutate messages, and sometimes a follower."""
    names = [name for name, _ in plan.liars if random.random() < 0.5]
    free = _expendable(plan, plan.size - liars_survived(plan.size))
    if free and not names and random.random() < 0.6:
        names.append(random.choice(free))
    # A recovery of all validators needs the cooperation of every node that has blocks.
    if not (plan.wiped or plan.hosts_with(Kind.MOVE)):
        if random.random() < 0.35:
            names.append(FOLLOWERS[0])
        if random.random() < 0.15:
            yield Fault(0.0, math.inf, Kind.FOLLOWER, FOLLOWERS[1:])
    for name in names:
        yield Fault(0.0, math.inf, Kind.FUZZ, (name,))
        if random.random() < 0.7:
            yield Fault(0.0, math.inf, Kind.RUSH, (name,))
    # A careful attacker stays below the penalty limit, so no property may rely on bans.
    if (names or plan.liars) and random.random() < 0.7:
        yield Fault(0.0, math.inf, Kind.UNBANNABLE)


def _restores(plan: Plan, random: Random, at_s: float) -> Iterator[Fault]:
    """Sometimes yield a restore of one validator or of the whole network.

    The fault's value is the share of the chain that the snapshot holds.
    """
    free = _expendable(plan, plan.size - liars_survived(plan.size))
    share, trigger = random.choice((0.5, 1.0)), random.choice(TRIGGERS)
    is_intact = len(_reliable(plan)) == plan.size and not plan.byzantine
    if free and random.random() < (0.7 if plan.faulty else 0.2):
        kind = random.choice((Kind.RESTORE, *RESTORES))
        share *= kind is Kind.RESTORE
        yield Fault(at_s, at_s + 0.5, kind, (random.choice(free),), share, trigger)
    elif is_intact and random.random() < 0.2:
        yield Fault(at_s, at_s + 0.5, Kind.RESTORE_ALL, (), share, trigger)


def _permanent_faults(plan: Plan, random: Random, at_s: float) -> Iterator[Fault]:
    """Yield faults that never end, for validators that a quorum does not need."""
    while (free := _expendable(plan, quorum_of(plan.size))) and random.random() < 0.9:
        kind = random.choice((Kind.KILL, random.choice(IMPAIRMENTS)))
        hosts: tuple[str, ...] = (random.choice(free),)
        if kind in (Kind.LINK, Kind.ONE_WAY):
            hosts += (random.choice([n for n in plan.validators if n not in hosts]),)
        value = random.choice(SLOW_S.get(kind, (0.0,)))
        fault = Fault(at_s, math.inf, kind, hosts, value, random.choice(TRIGGERS))
        plan = replace(plan, faults=(*plan.faults, fault))
        yield fault


def _slow_hosts(plan: Plan, random: Random, at_s: float) -> Iterator[Fault]:
    """Sometimes yield a slow disk and slow execution."""
    for kind, durations_s in SLOW_S.items():
        if random.random() < (0.8 if plan.impaired else 0.25):
            name = random.choice(_reliable(plan) or plan.validators)
            until_s = round(at_s + random.uniform(1, 4), 3)
            yield Fault(at_s, until_s, kind, (name,), random.choice(durations_s))


def _timed_crashes(plan: Plan, random: Random, _: float) -> Iterator[Fault]:
    """Yield short power cuts that strike between two steps of a consensus round."""
    for _ in range(random.choice((0, 0, 1, 3, 4))):
        at_s = round(random.uniform(FAULTS_FROM_S, HEAL_S - 1), 3)
        hosts = random.choice(((), (), (random.choice(plan.validators),)))
        kind = Kind.POWER if hosts else Kind.BLACKOUT
        yield Fault(at_s, at_s + 0.2, kind, hosts, trigger=random.choice(TRIGGERS))
