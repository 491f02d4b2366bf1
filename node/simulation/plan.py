"""Derives a simulation's schedule of faults, the plan, from its seed.

A plan stays within the protocol's fault model. At most f validators in total are
Byzantine, share their key with a second host, or have a lost or outdated safety log
(the record of signed messages). Crashes, pauses, partitions and disk errors are
unlimited until `faults_end_at_s`. After that, a quorum of honest validators is free of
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

VALIDATOR_COUNT_CHOICES = (1, 4, 4, 4, 4, 5, 6, 7, 7, 10)
FAULTS_START_AT_S = 1.0
FAULTS_END_AT_S = 16.0
MAX_FAULTS_PER_PLAN = 9
SAFETY_LOG_WIPE_PROBABILITY = 0.1
"""The probability that more than f validators lose their safety logs at once. It
applies only to simulations that have no other faulty validators.
"""
SETTINGS_CHANGE_PROBABILITY = 0.2
"""The probability that the chain's settings change during a simulation."""
CLOCK_JUMP_PROBABILITY = 0.1
"""The probability that a simulation sets all clocks far ahead for a while."""
SINGLE_INCIDENT_PROBABILITY, VALIDATOR_COUNTS_OF_SMALL_NETWORKS = 0.45, (4, 4, 7)
"""The probability that a small network has only the correlated faults of one incident.
Many faults at once tend to mask each other.
"""
INDEPENDENT_FAULTS_ONLY_PROBABILITY = 0.15
"""The probability that a simulation has only independent, temporary faults."""
FORK_SEED_DIGIT = 4
"""Seeds that end in this digit also simulate a fork."""
TRANSACTION_SEED_DIGITS = (3, 8)
"""Seeds that end in these digits test what becomes of transactions that are sent once.
They choose among all network sizes from one to seven.
"""
TUTORIAL_SEEDS = (558,)
"""Seeds that are exempt from TRANSACTION_SEED_DIGITS, as lessons need their faults."""
LONG_OUTAGE_NETWORK_SIZES = (2, 3, 3, 3, 4, 5, 6, 7)
"""Three validators are the most frequent. They continue without one of them although f
is 0, so a rule that waits for more than f validators acts on a single one.
"""
LONG_OUTAGE_ENDS_AT_S = 50.0
"""The end of an outage that lasts for many turns of every proposer."""
SLOW_TRANSACTION_CPU_MS = (300, 600, 1_500, 3_500, 7_900, 20_000, 60_000)
"""The possible CPU times of a slow transaction. The last two exceed the time budget."""
CALIBRATED_ROUND_TIMEOUTS_MS = (500, 500, 1_500)
"""The round timeouts of new networks, with the native executor and with py-evm."""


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


WAN_LATENCY_PROBABILITY, MAX_WAN_DELAY_MS = 0.2, 150
"""WAN_LATENCY_PROBABILITY is the probability that a simulation has geographically
distant hosts. MAX_WAN_DELAY_MS is the maximum one-way delay between them.
"""
LAN_LATENCY_PROBABILITY, MIN_SEED_FOR_LAN_LATENCY = 0.3, 1_000
"""LAN_LATENCY_PROBABILITY is the probability that all hosts are on one local network.
It applies only if the simulation has no distant hosts and its seed is at least
MIN_SEED_FOR_LAN_LATENCY. Lower seeds are excluded because tests and tutorials depend on
their exact faults.
"""
CONSTANT_DELAY_PROBABILITY = 0.5
"""The probability that a suitable simulation ends with a constant delay."""
MAX_CONSTANT_DELAY_MS = 2_000
"""The longest supported one-way delay: a quarter of the maximum round timeout."""


class FaultKind(StrEnum):
    """The kinds of fault that a simulation can inject. Most are temporary."""

    KILL = "process killed"
    POWER_CUT = "power cut"
    PAUSE = "process paused"
    POWER_CUT_ALL_HOSTS = "power cut of all"
    POWER_CUT_AT_WRITE = "power cut at a durable write"
    PARTITION = "partition"
    ONE_WAY_LINK_FAILURE = "one-way cut"
    LINK_FAILURE = "link cut"
    MESSAGE_LOSS = "messages lost"
    DROP_MESSAGE_TYPE = "one kind of message lost"
    DROP_COMMITS_AND_PREPARES = "COMMITs lost, PREPAREs in part"
    DUPLICATE_MESSAGES = "messages delivered twice"
    REORDER_MESSAGES = "messages reordered"
    SLOW_NETWORK = "slow links"
    DISK_FULL = "disk full"
    FSYNC_FAILURE = "failing fsync"
    CLOCK_JUMP = "wall clock jumps"
    LOST_SAFETY_LOG = "safety log lost"
    FOREIGN_SAFETY_LOG = "safety log of another"
    STALE_SAFETY_LOG = "older safety log restored"
    RECOVER_SAFETY_LOG = "recovered by its operator"
    CLONE_HOST = "copy of the host started"
    WIPE_SAFETY_LOGS = "more than f safety logs lost"
    ADD_VALIDATOR = "spare joins"
    REMOVE_VALIDATOR = "validator leaves"
    TRANSACTION_BURST = "burst of transactions"
    MISSING_LINK = "never linked"
    SETTINGS_CHANGE = "settings change"
    IP_CHANGE = "moves to another address"
    WAN_LATENCY = "far from each other"
    LAN_LATENCY = "all near each other"
    FUZZ_MESSAGES = "mutates and withholds messages"
    LOW_LATENCY_ATTACKER = "has the fastest links"
    BAN_EVASION = "Byzantine nodes evade bans"
    ADD_HONEST_FOLLOWER = "honest follower"
    SLOW_DISK = "slow disk"
    SLOW_EXECUTION = "slow execution"
    RESTORE_SNAPSHOT = "restored from a snapshot"
    RESTORE_ALL_HOSTS = "all restored from snapshots and recovered"
    LOST_BLOCKS = "blocks lost"
    LOST_DISK = "blocks and safety log lost"
    DROP_INBOUND_MESSAGES = "receives nothing"
    DROP_OUTBOUND_MESSAGES = "sends nothing"
    CONSTANT_DELAY = "constant delay after recovery"
    SEND_ONCE = "client that sends only once, to"
    SLOW_TRANSACTION = "slow transaction, sent to"
    CPU_QUOTA = "CPU quota"
    CALIBRATED_TIMERS = "timers of a real network"
    FALSE_DROP_NOTICES = "claims to have given up on every transaction"


SEND_ONCE_FAULTS = (FaultKind.SEND_ONCE, FaultKind.SLOW_TRANSACTION)
"""The faults that start a client which never resends a transaction."""
RESTORE_FAULTS = (
    FaultKind.RESTORE_SNAPSHOT,
    FaultKind.LOST_BLOCKS,
    FaultKind.LOST_DISK,
)
"""The faults after which a validator must resume signing automatically."""
PERMANENT_FAULT_KINDS = (
    FaultKind.KILL,
    FaultKind.PAUSE,
    FaultKind.PARTITION,
    FaultKind.LINK_FAILURE,
    FaultKind.ONE_WAY_LINK_FAILURE,
    FaultKind.DROP_INBOUND_MESSAGES,
    FaultKind.DROP_OUTBOUND_MESSAGES,
    FaultKind.DISK_FULL,
    FaultKind.SLOW_DISK,
    FaultKind.SLOW_EXECUTION,
)
"""The faults that can be permanent. Each counts against the first of its hosts."""


class Misbehaviour(StrEnum):
    """A misbehaviour that a Byzantine validator shows for the whole simulation."""

    SILENT = "silent"
    EQUIVOCATE = "two proposals a round"
    DOUBLE_SIGN = "signs every block"
    BAD_STATE_ROOT = "wrong state root"
    BAD_GAS = "wrong gas"
    BAD_VALIDATOR_SET_HASH = "wrong validators' hash"
    FUTURE_TIMESTAMP = "block of the future"
    BAD_PROPOSER = "another's coinbase"
    BAD_BODY = "another body"
    UNJUSTIFIED_PROPOSAL = "bogus justification"
    REPLAY = "replays"
    WRONG_CHAIN_SIGNATURE = "signatures of another chain"
    FAR_FUTURE_ROUND = "rounds far away"
    WITHHOLD_BLOCK_BODIES = "withholds bodies"
    FORGED_SYNC_BLOCKS = "forged blocks to sync"


BYZANTINE_BEHAVIOURS = (
    *Misbehaviour,
    *(Misbehaviour.UNJUSTIFIED_PROPOSAL, Misbehaviour.FORGED_SYNC_BLOCKS) * 3,
    Misbehaviour.EQUIVOCATE,
    Misbehaviour.DOUBLE_SIGN,
)
"""The list from which Byzantine behaviours are drawn at random. Behaviours with many
variants are listed several times, so that they are drawn more often.
"""


@dataclass(frozen=True, slots=True)
class Fault:
    """One fault; the meaning of `numeric_parameter` depends on the kind."""

    at_s: float
    until_s: float
    kind: FaultKind
    hosts: tuple[str, ...] = ()
    numeric_parameter: float = 0.0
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
        value = f" ({self.numeric_parameter:g})" if self.numeric_parameter else ""
        until = "the end" if self.is_permanent else f"{self.until_s:5.2f} s"
        trigger = (
            f", at the next {self.trigger_message_type}"
            if self.trigger_message_type
            else ""
        )
        return f"{self.at_s:6.2f}-{until}  {self.kind}{host_list}{value}{trigger}"


@dataclass(frozen=True, slots=True)
class SimulationPlan:
    """The network and the faults of one simulation.

    `joining_validator` is the name of an extra node that becomes a validator during the
    simulation, or "" if there is none. `duplicated_validators` names the validators
    whose key also runs on a second host.
    """

    seed: int
    validator_count: int
    joining_validator: str
    misbehaviours_by_host: tuple[tuple[str, tuple[Misbehaviour, ...]], ...]
    duplicated_validators: tuple[str, ...]
    clock_rates: tuple[float, ...]
    """The clock speed of each initial validator, where 1.0 means no drift. One more
    entry at the end is for the `joining_validator` node, which may become a validator
    later.
    """
    max_pool_transactions: int
    client_count: int
    faults: tuple[Fault, ...]
    faults_end_at_s: float = FAULTS_END_AT_S
    genesis_at_s: int = -10  # The genesis time, relative to the simulation's start.
    simulates_fork: bool = False
    """Whether `node.simulation.forks` runs with this seed afterwards."""

    @property
    def validators(self) -> tuple[str, ...]:
        """The names of the initial validators."""
        return tuple(HOST_NAMES[: self.validator_count])

    @property
    def possible_equivocators(self) -> tuple[str, ...]:
        """The validators that may sign conflicting messages.

        A validator is included if it is Byzantine, if its key runs on two hosts, or if
        its log of signed messages is replaced by an old copy.
        """
        copied = self.hosts_with_fault(FaultKind.STALE_SAFETY_LOG, FaultKind.CLONE_HOST)
        names = dict.fromkeys(
            [*self.byzantine_hosts, *self.duplicated_validators, *copied]
        )
        return tuple(name for name in names if name not in FOLLOWER_HOST_NAMES)

    @property
    def byzantine_hosts(self) -> tuple[str, ...]:
        """The validators and followers that tamper with messages."""
        byzantine_names = [name for name, _ in self.misbehaviours_by_host]
        return tuple(
            dict.fromkeys(
                [*byzantine_names, *self.hosts_with_fault(FaultKind.FUZZ_MESSAGES)]
            )
        )

    @property
    def followers(self) -> tuple[str, ...]:
        """The hosts that never become validators, both honest and Byzantine."""
        names = self.hosts_with_fault(
            FaultKind.ADD_HONEST_FOLLOWER, FaultKind.FUZZ_MESSAGES
        )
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
    def validators_with_wiped_safety_log(self) -> tuple[str, ...]:
        """The validators that lose their logs of signed messages in a
        `FaultKind.WIPE_SAFETY_LOGS` fault.

        That fault affects more than f validators at once. The affected nodes are
        allowed to exit with code 3.
        """
        lost = [
            fault.hosts
            for fault in self.faults
            if fault.kind is FaultKind.WIPE_SAFETY_LOGS
        ]
        return tuple(dict.fromkeys(name for names in lost for name in names))

    def parameter_of(self, kind: FaultKind, default: float = 0.0) -> float:
        """Return the numeric parameter of the first fault of this kind."""
        values = (f.numeric_parameter for f in self.faults if f.kind is kind)
        return next(values, default)

    def with_faults(self, kept: tuple[int, ...]) -> SimulationPlan:
        """Return a copy of the plan with only the faults whose indices are in `kept`.

        The indices refer to the concatenation of the fields `misbehaviours_by_host`,
        `duplicated_validators` and `faults`.
        """
        byzantine_count = len(self.misbehaviours_by_host)
        twin_count = len(self.duplicated_validators)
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
            f"liar {name}: {', '.join(behaviours)}"
            for name, behaviours in self.misbehaviours_by_host
        ]
        twin_lines = [
            f"twin {name}2: the key of {name} on a second host"
            for name in self.duplicated_validators
        ]
        return [*byzantine_lines, *twin_lines, *map(str, self.faults)]


def plan_from_seed(seed: int, size: int | None = None) -> SimulationPlan:
    """Return the plan for `seed`; `size` fixes the number of validators."""
    if seed % 10 in TRANSACTION_SEED_DIGITS and seed not in TUTORIAL_SEEDS:
        return _plan_with_send_once_clients(seed, size)
    plan = _plan_with_incident(seed, size)
    return replace(plan, simulates_fork=seed % 10 == FORK_SEED_DIGIT)


def _plan_with_send_once_clients(seed: int, size: int | None) -> SimulationPlan:
    """Return a long outage of the client's node, or else a slow transaction: on a
    healthy network, under a lasting CPU quota, or among the seed's other faults.
    """
    random = Random(f"{seed}/transactions")
    random_size = random.randint(1, 7)
    style = random.choice(("outage", "outage", "healthy", "quota", "faults", "faults"))
    if style == "outage":
        random_size = Random(f"{seed}/outage").choice(LONG_OUTAGE_NETWORK_SIZES)
    plan = _plan_with_incident(seed, size or random_size)
    if style != "faults":
        plan = replace(plan.with_faults(()), joining_validator="", client_count=1)
    leaving = plan.hosts_with_fault(FaultKind.REMOVE_VALIDATOR)
    names = [name for name in _list_reliable_validators(plan) if name not in leaving]
    if not names:
        return plan
    host = (random.choice(names),)
    faults = list(plan.faults)
    if style != "faults":
        faults += _random_timers_and_false_notices(random, plan, host[0])
    if random.random() < 0.5 and (style != "faults" or _allows_follower(plan)):
        faults += _follower_faults(random, plan, host[0], style != "faults")
        host = (FOLLOWER_HOST_NAMES[1],)
    at_s = round(random.uniform(FAULTS_START_AT_S, 8), 3)
    end_s = LONG_OUTAGE_ENDS_AT_S if style == "outage" else FAULTS_END_AT_S
    faults.append(Fault(FAULTS_START_AT_S, end_s, FaultKind.SEND_ONCE, host))
    if style == "outage":
        kind = random.choice((FaultKind.PARTITION, FaultKind.DROP_OUTBOUND_MESSAGES))
        faults.append(Fault(at_s, end_s, kind, host))
    else:
        cpu_ms = random.choice(SLOW_TRANSACTION_CPU_MS)
        faults.append(Fault(at_s, at_s, FaultKind.SLOW_TRANSACTION, host, cpu_ms))
    if style == "quota":
        share = random.choice((0.15, 0.5))
        faults.append(Fault(0.0, math.inf, FaultKind.CPU_QUOTA, plan.validators, share))
    return replace(plan, faults=tuple(dict.fromkeys(faults)), faults_end_at_s=end_s)


def _random_timers_and_false_notices(
    random: Random, plan: SimulationPlan, client_host: str
) -> Iterator[Fault]:
    """Yield a real network's timers, and sometimes a validator with false notices."""
    timeout_ms = random.choice(CALIBRATED_ROUND_TIMEOUTS_MS)
    yield Fault(0.0, math.inf, FaultKind.CALIBRATED_TIMERS, (), timeout_ms)
    others = [name for name in plan.validators if name != client_host]
    if others and random.random() < 0.5:
        liar = (random.choice(others),)
        yield Fault(0.0, math.inf, FaultKind.FALSE_DROP_NOTICES, liar)


def _follower_faults(
    random: Random, plan: SimulationPlan, peer: str, may_have_one_link: bool
) -> Iterator[Fault]:
    """Yield an honest follower, whose only link sometimes leads to `peer`."""
    follower = FOLLOWER_HOST_NAMES[1:]
    yield Fault(0.0, math.inf, FaultKind.ADD_HONEST_FOLLOWER, follower)
    if may_have_one_link and random.random() < 0.5:
        for name in plan.validators:
            if name != peer:
                yield Fault(0.0, math.inf, FaultKind.MISSING_LINK, (*follower, name))


def _allows_follower(plan: SimulationPlan) -> bool:
    # A recovery of all validators needs the cooperation of every node that has blocks.
    return not (
        plan.validators_with_wiped_safety_log
        or plan.hosts_with_fault(FaultKind.IP_CHANGE)
    )


def _plan_with_incident(seed: int, size: int | None) -> SimulationPlan:
    random = Random(f"{seed}/incident")
    style = random.random()
    if style < SINGLE_INCIDENT_PROBABILITY:
        small_size = random.choice(VALIDATOR_COUNTS_OF_SMALL_NETWORKS)
        plan = plan_with_independent_faults(seed, size or small_size)
        plan = replace(
            plan,
            joining_validator="",
            misbehaviours_by_host=(),
            duplicated_validators=(),
            faults=(),
            client_count=1,
        )
    else:
        plan = plan_with_independent_faults(seed, size)
    if style > 1 - INDEPENDENT_FAULTS_ONLY_PROBABILITY:
        return _maybe_add_constant_delay(plan)
    # The faults of an incident begin together, because independent faults would rarely
    # hit the same block.
    at_s = round(random.uniform(FAULTS_START_AT_S, FAULTS_END_AT_S - 4), 3)
    for draw in (
        _fuzzer_faults,
        _plan_random_storage_restores,
        _permanent_faults,
        _random_slowdown_faults,
        _mid_round_power_cuts,
    ):
        plan = replace(plan, faults=(*plan.faults, *draw(plan, random, at_s)))
    return _maybe_add_constant_delay(plan)


def _maybe_add_constant_delay(plan: SimulationPlan) -> SimulationPlan:
    """Sometimes delay all or some validators, if nothing else can make rounds fail."""
    random = Random(f"{plan.seed}/delay")
    lasting_kinds = (
        FaultKind.MISSING_LINK,
        FaultKind.SETTINGS_CHANGE,
        FaultKind.LOST_SAFETY_LOG,
        FaultKind.FOREIGN_SAFETY_LOG,
    )
    harmless_kinds = (FaultKind.KILL, FaultKind.ADD_HONEST_FOLLOWER)
    is_disturbed = plan.possible_equivocators or any(
        fault.kind in lasting_kinds
        or (fault.is_permanent and fault.kind not in harmless_kinds)
        for fault in plan.faults
    )
    if is_disturbed or random.random() >= CONSTANT_DELAY_PROBABILITY:
        return plan
    count = random.choice(
        (plan.validator_count, random.randint(1, plan.validator_count))
    )
    delay = Fault(
        plan.faults_end_at_s,
        math.inf,
        FaultKind.CONSTANT_DELAY,
        tuple(sorted(random.sample(plan.validators, count))),
        float(random.randint(MAX_WAN_DELAY_MS, MAX_CONSTANT_DELAY_MS)),
    )
    return replace(plan, faults=(*plan.faults, delay))


def plan_with_independent_faults(seed: int, size: int | None = None) -> SimulationPlan:
    """Return a seed's network with its independent, temporary faults."""
    random = Random(f"{seed}/plan")
    random_size = random.choice(VALIDATOR_COUNT_CHOICES)
    count = size or random_size
    names = list(HOST_NAMES[:count])
    max_faulty = max_byzantine_validators(count)
    faulty = (
        random.sample(names, random.randrange(max_faulty + 1)) if max_faulty else []
    )
    byzantine, twins, bad_log_hosts = _split_validators_by_fault_type(faulty, random)
    honest = [name for name in names if name not in faulty]
    joiner = HOST_NAMES[count] if count >= 4 and random.random() < 0.4 else ""
    faults = [
        _random_benign_fault(random, names, honest)
        for _ in range(random.randrange(MAX_FAULTS_PER_PLAN))
    ]
    proposes_unjustified = any(
        Misbehaviour.UNJUSTIFIED_PROPOSAL in behaviours for _, behaviours in byzantine
    )
    if proposes_unjustified and random.random() < 0.7:
        faults.append(_random_vote_loss(random))
    faults += _plan_power_cuts_during_vote_loss(random, faults)
    for name in bad_log_hosts:
        faults += _random_safety_log_faults(random, name, names)
    if not faulty and random.random() < SAFETY_LOG_WIPE_PROBABILITY:
        faults.append(_plan_wipe_of_safety_logs(random, names))
    faults += _plan_clock_jump(seed, names)
    if joiner:
        faults += _random_validator_changes(random, joiner, honest)
    faults.sort(key=lambda fault: fault.at_s)
    leavers = [
        fault.hosts[0] for fault in faults if fault.kind is FaultKind.REMOVE_VALIDATOR
    ]
    has_drift = random.random() < 0.5
    rates = [1 + random.uniform(-0.02, 0.02) * has_drift for _ in range(count + 1)]
    stable_hosts = [name for name in honest if name not in leavers]
    links = _random_missing_links(Random(f"{seed}/links"), names, faulty, leavers)
    missing_links = _reconnect_isolated_hosts(links, bad_log_hosts, stable_hosts)
    ip_changes: tuple[Fault, ...] = ()
    if not missing_links:
        ip_changes = tuple(_random_ip_changes(Random(f"{seed}/moves"), stable_hosts))
    changes = _random_settings_changes(Random(f"{seed}/settings"))
    delays = _random_link_delays(seed, names)
    return SimulationPlan(
        seed=seed,
        validator_count=count,
        joining_validator=joiner,
        misbehaviours_by_host=tuple(byzantine),
        duplicated_validators=tuple(twins),
        clock_rates=tuple(round(rate, 4) for rate in rates),
        max_pool_transactions=random.choice((12, 40, 2_000)),
        client_count=random.randrange(1, 4),
        faults=(*faults, *missing_links, *changes, *ip_changes, *delays),
        genesis_at_s=Random(f"{seed}/founding").choice([-10] * 18 + [3, 9]),
    )


def _random_vote_loss(random: Random) -> Fault:
    """Return a fault that drops COMMITs and some PREPAREs for several seconds."""
    at_s = round(random.uniform(FAULTS_START_AT_S, 8), 3)
    until_s = round(at_s + random.uniform(4, 8), 3)
    return Fault(at_s, until_s, FaultKind.DROP_COMMITS_AND_PREPARES, (), 0.3)


def _plan_power_cuts_during_vote_loss(
    random: Random, faults: list[Fault]
) -> list[Fault]:
    """Return power cuts of all hosts during some of the faults that drop votes."""
    power_cuts = [
        _plan_power_cut_on_all_hosts(random, fault)
        for fault in faults
        if fault.kind is FaultKind.DROP_COMMITS_AND_PREPARES
    ]
    return power_cuts[random.randrange(3) :]


def _random_validator_changes(
    random: Random, joiner: str, honest: list[str]
) -> list[Fault]:
    """Return faults that add `joiner`, and may then remove an honest validator."""
    at_s = random.uniform(1, 8)
    addition = Fault(at_s, FAULTS_END_AT_S, FaultKind.ADD_VALIDATOR, (joiner,))
    if random.random() >= 0.5:
        return [addition]
    leaver = random.choice(honest)
    at_s = random.uniform(8, 15)
    removal = Fault(at_s, FAULTS_END_AT_S, FaultKind.REMOVE_VALIDATOR, (leaver,))
    return [addition, removal]


def _random_missing_links(
    random: Random, names: list[str], faulty: list[str], leavers: list[str]
) -> list[Fault]:
    """Randomly choose links that are absent for the whole simulation, if any.

    The honest validators always stay connected without relying on faulty ones.
    """
    if random.random() >= PARTIAL_MESH_PROBABILITY:
        return []
    honest = [name for name in random.sample(names, len(names)) if name not in faulty]
    # Some validators will leave the validator set. Sort them last, so that the
    # remaining validators never depend on them to relay messages.
    honest.sort(key=lambda name: name in leavers)
    needed = {(random.choice(honest[:n]), honest[n]) for n in range(1, len(honest))}
    return [
        Fault(0.0, FAULTS_END_AT_S, FaultKind.MISSING_LINK, (host, other))
        for host, other in combinations(names, 2)
        if (host, other) not in needed and (other, host) not in needed
        if random.random() < MISSING_LINK_PROBABILITY
    ]


def _reconnect_isolated_hosts(
    missing_links: list[Fault], bad_log_hosts: list[str], stable_hosts: list[str]
) -> list[Fault]:
    """Restore links where necessary, so that every damaged host can still sync.

    `missing_links` lists the missing links; return the ones that stay missing.
    `bad_log_hosts` names the hosts whose log of signed messages gets damaged. Each of
    those hosts needs a link to at least one honest validator in `stable_hosts`.
    """
    for name in bad_log_hosts:
        cut = [
            f
            for f in missing_links
            if name in f.hosts and set(f.hosts) & set(stable_hosts)
        ]
        if len(cut) == len(stable_hosts):
            missing_links = [fault for fault in missing_links if fault is not cut[0]]
    return missing_links


def _random_settings_changes(random: Random) -> Iterator[Fault]:
    """With probability SETTINGS_CHANGE_PROBABILITY, yield one to three changes to the
    chain's settings.
    """
    if random.random() < SETTINGS_CHANGE_PROBABILITY:
        for _ in range(random.randrange(1, 4)):
            at_s = round(random.uniform(FAULTS_START_AT_S, FAULTS_END_AT_S), 3)
            yield Fault(
                at_s,
                FAULTS_END_AT_S,
                FaultKind.SETTINGS_CHANGE,
                (),
                float(random.randrange(4)),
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
        yield Fault(at_s, at_s, FaultKind.IP_CHANGE, (name,))


def _random_link_delays(seed: int, names: list[str]) -> Iterator[Fault]:
    """Randomly yield link delays that model the hosts' geography.

    The hosts are spread over up to three sites along a line, or share a local network,
    or keep the default delays.
    """
    random = Random(f"{seed}/places")
    if random.random() >= WAN_LATENCY_PROBABILITY:
        if (
            seed >= MIN_SEED_FOR_LAN_LATENCY
            and random.random() < LAN_LATENCY_PROBABILITY
        ):
            yield Fault(0.0, FAULTS_END_AT_S, FaultKind.LAN_LATENCY)
        return
    sites_ms = [0, MAX_WAN_DELAY_MS, random.randrange(MAX_WAN_DELAY_MS)]
    positions_ms = {name: random.choice(sites_ms) for name in names}
    for host, other in combinations(names, 2):
        if one_way_ms := abs(positions_ms[host] - positions_ms[other]):
            yield Fault(
                0.0,
                FAULTS_END_AT_S,
                FaultKind.WAN_LATENCY,
                (host, other),
                float(one_way_ms),
            )


def _split_validators_by_fault_type(
    faulty: list[str], random: Random
) -> tuple[list[tuple[str, tuple[Misbehaviour, ...]]], list[str], list[str]]:
    """Randomly divide the faulty validators into three groups.

    The first group is Byzantine. In the second group, each key also runs on a second
    host. In the third group, the log of signed messages is lost or replaced.
    """
    byzantine = list[tuple[str, tuple[Misbehaviour, ...]]]()
    twins = list[str]()
    bad_log_hosts = list[str]()
    for name in faulty:
        role = random.random()
        if role < 0.6:
            behaviours = random.sample(BYZANTINE_BEHAVIOURS, random.randrange(1, 6))
            byzantine.append((name, tuple(dict.fromkeys(behaviours))))
        elif role < 0.7:
            twins.append(name)
        else:
            bad_log_hosts.append(name)
    return byzantine, twins, bad_log_hosts


def _random_safety_log_faults(
    random: Random, name: str, names: list[str]
) -> list[Fault]:
    """Return a random fault that deletes, replaces or copies a host's safety log.

    It is sometimes followed by a `chandlery recover` on that host.
    """
    kind = random.choice(
        (
            FaultKind.LOST_SAFETY_LOG,
            FaultKind.FOREIGN_SAFETY_LOG,
            FaultKind.STALE_SAFETY_LOG,
            FaultKind.CLONE_HOST,
        )
    )
    at_s = round(random.uniform(2, 12), 3)
    until_s = at_s + round(random.uniform(0.1, 2), 3)
    hosts: tuple[str, ...] = (name,)
    if kind is FaultKind.FOREIGN_SAFETY_LOG:
        hosts = (name, random.choice([other for other in names if other != name]))
    faults = [Fault(at_s, until_s, kind, hosts)]
    if (
        kind in (FaultKind.LOST_SAFETY_LOG, FaultKind.FOREIGN_SAFETY_LOG)
        and random.random() < 0.7
    ):
        at_s = round(random.uniform(until_s + 0.1, FAULTS_END_AT_S - 1), 3)
        faults.append(Fault(at_s, at_s + 0.3, FaultKind.RECOVER_SAFETY_LOG, (name,)))
    return faults


def _plan_power_cut_on_all_hosts(random: Random, vote_loss: Fault) -> Fault:
    """Return a power cut of all hosts, at a random time during the fault `vote_loss`.

    The fault `vote_loss` drops COMMIT messages, so a block may be prepared but not
    final. After the power cut, such a block exists only on the hosts' disks.
    """
    at_s = round(random.uniform(vote_loss.at_s, vote_loss.until_s), 3)
    return Fault(
        at_s, at_s + round(random.uniform(0.1, 1), 3), FaultKind.POWER_CUT_ALL_HOSTS
    )


def _plan_clock_jump(seed: int, names: list[str]) -> list[Fault]:
    """With probability CLOCK_JUMP_PROBABILITY, return a fault that sets all clocks
    ahead.
    """
    random = Random(f"{seed}/time")
    if random.random() >= CLOCK_JUMP_PROBABILITY:
        return []
    at_s = round(random.uniform(FAULTS_START_AT_S, 8), 3)
    until_s = round(at_s + random.uniform(1, 6), 3)
    ahead_s = float(random.choice((60, 3_600, 86_400)))
    return [Fault(at_s, until_s, FaultKind.CLOCK_JUMP, tuple(names), ahead_s)]


def _plan_wipe_of_safety_logs(random: Random, names: list[str]) -> Fault:
    lost_count = random.randrange(
        max_byzantine_validators(len(names)) + 1, len(names) + 1
    )
    at_s = round(random.uniform(2, 12), 3)
    until_s = at_s + round(random.uniform(0.1, 2), 3)
    return Fault(
        at_s,
        until_s,
        FaultKind.WIPE_SAFETY_LOGS,
        tuple(sorted(random.sample(names, lost_count))),
    )


DROPPABLE_MESSAGE_CODES = (0, 1, 2, 2, 2, 3)
"""The codes of the consensus message types that a fault may drop.

COMMIT (2) is listed three times so that it is chosen more often. Losing COMMITs leaves
blocks prepared but not final, which is an important case to test.
"""
SINGLE_HOST_FAULT_KINDS = (
    FaultKind.KILL,
    FaultKind.POWER_CUT,
    FaultKind.PAUSE,
    FaultKind.POWER_CUT_AT_WRITE,
    FaultKind.DISK_FULL,
    FaultKind.FSYNC_FAILURE,
    FaultKind.CLOCK_JUMP,
)


def _random_benign_fault(random: Random, names: list[str], honest: list[str]) -> Fault:
    """Return a random benign fault, such as a crash, a partition or message loss.

    Such faults do not count toward the limit of f faulty validators.
    """
    kind = random.choice(
        (
            *_BENIGN_FAULT_KINDS,
            FaultKind.DROP_MESSAGE_TYPE,
            FaultKind.DROP_COMMITS_AND_PREPARES,
        )
    )
    at_s = random.uniform(FAULTS_START_AT_S, FAULTS_END_AT_S - 2)
    until_s = min(
        FAULTS_END_AT_S, at_s + random.choice((0.2, 1.0, 3.0, 8.0)) * random.random()
    )
    hosts = tuple[str, ...]()
    value = 0.0
    if kind in SINGLE_HOST_FAULT_KINDS:
        hosts = (random.choice(honest),)
    if kind is FaultKind.POWER_CUT_AT_WRITE:
        value = random.randrange(1, 12) + random.choice((0.0, 0.25, 0.5))
    elif kind is FaultKind.CLOCK_JUMP:
        value = float(random.choice((-3600, -60, -5, 5, 14, 60, 3600)))
        # This jump exceeds the allowed clock drift, so apply it to only one host. The
        # other hosts must still form a quorum that accepts block timestamps. A jump of
        # all clocks together is a separate fault (see `_plan_clock_jump`).
        if value > 14:
            hosts = (honest[0],)
            value = value if len(names) >= 4 else 14.0
    elif kind is FaultKind.DROP_COMMITS_AND_PREPARES:
        until_s = min(FAULTS_END_AT_S, at_s + random.uniform(4, 12))
        value = random.choice((0.3, 0.45))
    elif kind is FaultKind.DROP_MESSAGE_TYPE:
        value = float(random.choice(DROPPABLE_MESSAGE_CODES))
    elif kind is FaultKind.FSYNC_FAILURE:
        value = 1.0
    elif kind is FaultKind.PARTITION:
        hosts = tuple(sorted(random.sample(names, random.randrange(len(names)))))
    elif kind in (FaultKind.ONE_WAY_LINK_FAILURE, FaultKind.LINK_FAILURE):
        hosts = tuple(random.sample(names, 2)) if len(names) > 1 else ()
    elif kind in (FaultKind.MESSAGE_LOSS, FaultKind.DUPLICATE_MESSAGES):
        value = round(random.choice((0.02, 0.1, 0.3)), 3)
    elif kind is FaultKind.SLOW_NETWORK:
        value = float(random.choice((100, 400, 1500)))
    elif kind is FaultKind.TRANSACTION_BURST:
        value = float(random.choice((10, 30, 60)))
    return Fault(round(at_s, 3), round(until_s, 3), kind, hosts, value)


_BENIGN_FAULT_KINDS = (
    FaultKind.KILL,
    FaultKind.POWER_CUT,
    FaultKind.PAUSE,
    FaultKind.POWER_CUT_ALL_HOSTS,
    FaultKind.POWER_CUT_AT_WRITE,
    FaultKind.PARTITION,
    FaultKind.ONE_WAY_LINK_FAILURE,
    FaultKind.LINK_FAILURE,
    FaultKind.MESSAGE_LOSS,
    FaultKind.DROP_MESSAGE_TYPE,
    FaultKind.DROP_COMMITS_AND_PREPARES,
    FaultKind.DUPLICATE_MESSAGES,
    FaultKind.REORDER_MESSAGES,
    FaultKind.SLOW_NETWORK,
    FaultKind.DISK_FULL,
    FaultKind.FSYNC_FAILURE,
    FaultKind.CLOCK_JUMP,
    FaultKind.TRANSACTION_BURST,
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


def _list_reliable_validators(plan: SimulationPlan) -> list[str]:
    """Return the validators that are certain to vote after the temporary faults."""
    lost = plan.hosts_with_fault(
        FaultKind.LOST_SAFETY_LOG, FaultKind.FOREIGN_SAFETY_LOG, *RESTORE_FAULTS
    )
    unreliable = (
        *plan.possible_equivocators,
        *plan.validators_with_wiped_safety_log,
        *plan.permanently_faulty_hosts,
        *lost,
    )
    return [name for name in plan.validators if name not in unreliable]


def _validators_allowed_to_fail(plan: SimulationPlan, needed: int) -> list[str]:
    """Return the validators of which one more may fail if `needed` must remain."""
    reliable = _list_reliable_validators(plan)
    leaving = plan.hosts_with_fault(FaultKind.REMOVE_VALIDATOR)
    # In these plans, the validators depend on each other to stay connected or to be
    # recovered.
    kinds = (FaultKind.MISSING_LINK, FaultKind.IP_CHANGE, FaultKind.RESTORE_ALL_HOSTS)
    if len(reliable) <= needed or any(fault.kind in kinds for fault in plan.faults):
        return []
    return [name for name in reliable if name not in leaving]


def _fuzzer_faults(plan: SimulationPlan, random: Random, _: float) -> Iterator[Fault]:
    """Yield the Byzantine nodes that mutate messages, and sometimes a follower."""
    names = [name for name, _ in plan.misbehaviours_by_host if random.random() < 0.5]
    candidates = _validators_allowed_to_fail(
        plan, plan.validator_count - max_byzantine_validators(plan.validator_count)
    )
    if candidates and not names and random.random() < 0.6:
        names.append(random.choice(candidates))
    if _allows_follower(plan):
        if random.random() < 0.35:
            names.append(FOLLOWER_HOST_NAMES[0])
        if random.random() < 0.15:
            yield Fault(
                0.0, math.inf, FaultKind.ADD_HONEST_FOLLOWER, FOLLOWER_HOST_NAMES[1:]
            )
    for name in names:
        yield Fault(0.0, math.inf, FaultKind.FUZZ_MESSAGES, (name,))
        if random.random() < 0.7:
            yield Fault(0.0, math.inf, FaultKind.LOW_LATENCY_ATTACKER, (name,))
    # A careful attacker stays below the penalty limit, so no property may rely on bans.
    if (names or plan.misbehaviours_by_host) and random.random() < 0.7:
        yield Fault(0.0, math.inf, FaultKind.BAN_EVASION)


def _plan_random_storage_restores(
    plan: SimulationPlan, random: Random, at_s: float
) -> Iterator[Fault]:
    """Sometimes yield a restore of one validator or of the whole network.

    The fault's value is the share of the chain that the snapshot holds.
    """
    candidates = _validators_allowed_to_fail(
        plan, plan.validator_count - max_byzantine_validators(plan.validator_count)
    )
    share = random.choice((0.5, 1.0))
    trigger = random.choice(CRASH_TRIGGER_MESSAGE_TYPES)
    is_intact = (
        len(_list_reliable_validators(plan)) == plan.validator_count
        and not plan.byzantine_hosts
    )
    if candidates and random.random() < (0.7 if plan.possible_equivocators else 0.2):
        kind = random.choice((FaultKind.RESTORE_SNAPSHOT, *RESTORE_FAULTS))
        share *= kind is FaultKind.RESTORE_SNAPSHOT
        yield Fault(
            at_s, at_s + 0.5, kind, (random.choice(candidates),), share, trigger
        )
    elif is_intact and random.random() < 0.2:
        yield Fault(at_s, at_s + 0.5, FaultKind.RESTORE_ALL_HOSTS, (), share, trigger)


def _permanent_faults(
    plan: SimulationPlan, random: Random, at_s: float
) -> Iterator[Fault]:
    """Yield faults that never end, for validators that a quorum does not need."""
    while (
        candidates := _validators_allowed_to_fail(
            plan, quorum_size(plan.validator_count)
        )
    ) and random.random() < 0.9:
        kind = random.choice((FaultKind.KILL, random.choice(PERMANENT_FAULT_KINDS)))
        hosts: tuple[str, ...] = (random.choice(candidates),)
        if kind in (FaultKind.LINK_FAILURE, FaultKind.ONE_WAY_LINK_FAILURE):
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


def _random_slowdown_faults(
    plan: SimulationPlan, random: Random, at_s: float
) -> Iterator[Fault]:
    """Sometimes yield a slow disk and slow execution."""
    for kind, durations_s in SLOWDOWN_DURATIONS_S.items():
        if random.random() < (0.8 if plan.permanently_faulty_hosts else 0.25):
            name = random.choice(_list_reliable_validators(plan) or plan.validators)
            until_s = round(at_s + random.uniform(1, 4), 3)
            yield Fault(at_s, until_s, kind, (name,), random.choice(durations_s))


def _mid_round_power_cuts(
    plan: SimulationPlan, random: Random, _: float
) -> Iterator[Fault]:
    """Yield short power cuts that strike between two steps of a consensus round."""
    for _ in range(random.choice((0, 0, 1, 3, 4))):
        at_s = round(random.uniform(FAULTS_START_AT_S, FAULTS_END_AT_S - 1), 3)
        hosts = random.choice(((), (), (random.choice(plan.validators),)))
        kind = FaultKind.POWER_CUT if hosts else FaultKind.POWER_CUT_ALL_HOSTS
        yield Fault(
            at_s,
            at_s + 0.2,
            kind,
            hosts,
            trigger_message_type=random.choice(CRASH_TRIGGER_MESSAGE_TYPES),
        )
