"""A simulated network: hosts, links, clients and the injected faults.

A simulation has two phases. In the first, the scheduled faults occur. In the second,
only Byzantine behaviour, missing links and the permanent faults outside a quorum
remain. The clients must then finish, and every healthy host must finalize new blocks
before a deadline. Some plans then add a constant delay (`constant_delay`).
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextvars import Context
from dataclasses import replace
from functools import lru_cache, partial
from random import Random
from typing import Any

from chandlery.node.chain.genesis import (
    NEW_NETWORK_CONSENSUS_CONFIG,
    ConsensusConfig,
    Genesis,
    make_genesis,
)
from chandlery.node.chain.hardforks import ForkActivation
from chandlery.node.chain.validators import MessageCode, SigningDomain
from chandlery.node.driver.heads import FinalBlock
from chandlery.node.driver.ports import StorageFailed, WireMessage
from chandlery.node.simulation.clients import (
    SendOnceClient,
    SimulatedClient,
    client_account_address,
    submit_transaction_burst,
)
from chandlery.node.simulation.constant_delay import check_constant_delay
from chandlery.node.simulation.history import CONSENSUS_MESSAGE_TYPES, SimulationHistory
from chandlery.node.simulation.host import Host, SharedHostEnvironment
from chandlery.node.simulation.machine.disk import PowerCutTiming
from chandlery.node.simulation.machine.keys import HOST_NAMES, host_signer_address
from chandlery.node.simulation.machine.ledger import (
    TX_KIND_ADD_VALIDATOR,
    TX_KIND_CHANGE_SETTINGS,
    TX_KIND_REMOVE_VALIDATOR,
    ExecutionCache,
    ExecutionTimeModel,
    encode_settings_choice,
    transaction_cpu_ms,
)
from chandlery.node.simulation.machine.network import (
    IpReachabilityModel,
    SimulatedNetwork,
)
from chandlery.node.simulation.machine.virtual_time import (
    START_UNIX_TIME_S,
    VirtualLoop,
)
from chandlery.node.simulation.plan import (
    RESTORE_FAULTS,
    SEND_ONCE_FAULTS,
    SLOWDOWN_DURATIONS_S,
    Fault,
    FaultKind,
    SimulationPlan,
    max_byzantine_validators,
)
from chandlery.node.storage.log_recovery import NodeRecoveryInfo

CHAIN_ID = 7_001
OPERATOR_ACCOUNT_INDEX = 0
TRANSACTION_BURST_ACCOUNT_INDEX = 1
FIRST_CLIENT_ACCOUNT_INDEX = 2
SLOW_TRANSACTION_ACCOUNT_INDEX = 5
SEND_ONCE_ACCOUNT_INDEX = 6
FUNDED_ACCOUNT_COUNT = 8
LOAD_DURATION_AFTER_FAULTS_S = 2.0
FAULT_RECOVERY_SLACK_S = 6.0
"""Seconds added to the deadline by which the network must recover after the faults end.
They allow for reconnects, sync timeouts and clock drift.
"""
RESTORE_TIMEOUT_S = 30.0
"""Seconds that a restored validator gets to poll its peers, to give up on false heights
and to wait for the blocks that it must not sign.
"""
CALIBRATED_GAS_LIMIT = 240_000_000
MIN_TIME_BUDGET_MS = 8_000
"""The time budget that the manual promises for the gas limit CALIBRATED_GAS_LIMIT."""
TARGETED_MESSAGE_LOSS_RATE = 0.9
HOST_CHECK_INTERVAL_S = 1.0
SAFETY_LOG_BACKUP_COUNT = 4
IRREVERSIBLE_FAULT_KINDS = (
    FaultKind.ADD_VALIDATOR,
    FaultKind.REMOVE_VALIDATOR,
    FaultKind.TRANSACTION_BURST,
    FaultKind.CLONE_HOST,
    FaultKind.MISSING_LINK,
    FaultKind.SETTINGS_CHANGE,
    FaultKind.IP_CHANGE,
    FaultKind.WAN_LATENCY,
    FaultKind.LAN_LATENCY,
    *SEND_ONCE_FAULTS,
)
"""The kinds of fault that are never undone."""

TraceEntryCallback = Callable[[str, dict[str, object]], None]


def simulation_consensus_config(
    size: int, calibrated_timeout_ms: int = 0
) -> ConsensusConfig:
    """Return the settings that a new network gets with the round timeout
    `calibrated_timeout_ms`, or else a configuration with frequent blocks.

    In the latter, networks of even size get the block timing of new networks, and the
    others get that of `genesis agree`. The simulated ledger follows Prague's rules.
    """
    prague = (ForkActivation(0, "prague"),)
    if calibrated_timeout_ms:
        return replace(
            NEW_NETWORK_CONSENSUS_CONFIG,
            round_timeout_ms=calibrated_timeout_ms,
            build_time_ms=calibrated_timeout_ms // 4,
            gas_limit=CALIBRATED_GAS_LIMIT,
            fork_schedule=prague,
        )
    timing = ConsensusConfig() if size % 2 else NEW_NETWORK_CONSENSUS_CONFIG
    return ConsensusConfig(
        gathering_ms=timing.gathering_ms,
        min_block_interval_ms=timing.min_block_interval_ms,
        empty_block_period_ms=2_000,
        round_timeout_ms=1_000,
        min_validators=size,
        max_block_bytes=32_768,
        fork_schedule=prague,
    )


@lru_cache(maxsize=16)
def simulation_genesis(
    size: int, founded_s: int = -10, calibrated_timeout_ms: int = 0
) -> Genesis:
    """Return the genesis of a network with `size` validators and funded clients."""
    return make_genesis(
        chain_id=CHAIN_ID,
        validators=[host_signer_address(name) for name in HOST_NAMES[:size]],
        balances={
            client_account_address(number): 10**24
            for number in range(FUNDED_ACCOUNT_COUNT)
        },
        consensus=simulation_consensus_config(size, calibrated_timeout_ms),
        timestamp=START_UNIX_TIME_S + founded_s,
    )


def _genesis_of(plan: SimulationPlan) -> Genesis:
    timeout_ms = int(plan.parameter_of(FaultKind.CALIBRATED_TIMERS))
    return simulation_genesis(plan.validator_count, plan.genesis_at_s, timeout_ms)


def promised_time_budget_ms(config: ConsensusConfig) -> int:
    """Return the time budget, independently of the code under test."""
    by_gas_ms = MIN_TIME_BUDGET_MS * config.gas_limit // CALIBRATED_GAS_LIMIT
    return max(config.round_timeout_ms * config.round_timeout_cap_factor, by_gas_ms)


def slow_transaction_duration_s(plan: SimulationPlan) -> float:
    """Return how long one execution of the plan's slow transaction takes, if any."""
    budget_ms = promised_time_budget_ms(_genesis_of(plan).consensus)
    cpu_ms = min(plan.parameter_of(FaultKind.SLOW_TRANSACTION), budget_ms)
    return cpu_ms / 1000 / plan.parameter_of(FaultKind.CPU_QUOTA, 1.0)


def fault_recovery_timeout_s(plan: SimulationPlan) -> float:
    """Return the seconds that the network may take to recover after the faults end.

    The result is f+1 times the longest round timeout, plus the time for one block, plus
    FAULT_RECOVERY_SLACK_S. Slow work that is still in progress, restores and clients
    that send only once add their own time.
    """
    config = _genesis_of(plan).consensus
    cap_s = config.round_timeout_ms * config.round_timeout_cap_factor / 1000
    block_s = (config.empty_block_period_ms + config.round_timeout_ms) / 1000
    slow = [
        f for f in plan.faults if f.kind in SLOWDOWN_DURATIONS_S and not f.is_permanent
    ]
    # A slow block is executed twice: up to the time limit, and then in full.
    extra_s = sum(2 * fault.numeric_parameter for fault in slow)
    extra_s += RESTORE_TIMEOUT_S if plan.hosts_with_fault(*RESTORE_FAULTS) else 0.0
    if plan.hosts_with_fault(*SEND_ONCE_FAULTS):
        # A transaction that only one validator holds may have to wait for its turn.
        extra_s += plan.validator_count * block_s
    if duration_s := slow_transaction_duration_s(plan):
        # Every validator may have to build a block with it, and to execute another.
        extra_s += plan.validator_count * (2 * duration_s + cap_s + block_s)
    return (
        (max_byzantine_validators(plan.validator_count) + 1) * cap_s
        + block_s
        + FAULT_RECOVERY_SLACK_S
        + extra_s
    )


class SimulatedCluster:
    """The hosts, network and clients of one simulation. `run` executes the simulation
    and records its events in `history`.
    """

    def __init__(
        self,
        plan: SimulationPlan,
        loop: VirtualLoop,
        record: TraceEntryCallback | None = None,
    ) -> None:
        self.plan = plan
        self.loop = loop
        self.history = SimulationHistory(partial(getattr, loop, "now_ms"))
        self.genesis = _genesis_of(plan)
        domain = SigningDomain(CHAIN_ID, self.genesis.digest)
        random = self._seeded_random("wire")
        self.network = SimulatedNetwork(loop, random, domain, self.history)
        movers = [f.hosts[0] for f in plan.faults if f.kind is FaultKind.IP_CHANGE]
        if movers:
            self.network.ip_reachability = IpReachabilityModel(named=tuple(movers[2:]))
        untrusted = dict.fromkeys(
            (*plan.possible_equivocators, *plan.validators_with_wiped_safety_log)
        )
        self._shared_environment = SharedHostEnvironment(
            loop,
            self.network,
            self.history,
            self.genesis,
            domain,
            plan.max_pool_transactions,
            ExecutionCache(),
            tuple(map(host_signer_address, untrusted)),
            record,
            do_clients_resend=not plan.hosts_with_fault(*SEND_ONCE_FAULTS),
        )
        self.hosts: dict[str, Host] = {}
        self._safety_log_copies: dict[str, list[bytes]] = {}
        self._partitioned_hosts: dict[Fault, list[str]] = {}
        self._add_initial_hosts(plan)
        self._dishonest_host_names = (
            *plan.possible_equivocators,
            *plan.byzantine_hosts,
        )
        self._set_up_faults_before_start()
        self._faults_awaiting_trigger: list[Fault] = []
        """The faults that wait for their trigger."""
        self._permanently_killed_hosts: list[str] = []
        self.network.on_broadcast = self._on_broadcast
        self.clients = [
            self._new_client(FIRST_CLIENT_ACCOUNT_INDEX + number, f"client {number}")
            for number in range(plan.client_count)
        ]
        self.admin_client = self._new_client(OPERATOR_ACCOUNT_INDEX, "operator")
        self._transaction_burst_random = self._seeded_random("bursts")
        self._tasks: list[asyncio.Task[None]] = []
        self.run_fault_phase: Callable[[], Awaitable[None]] = (
            self._wait_until_faults_end
        )
        """An async function that runs while the faults are active; all faults end when
        it returns. By default it only waits. Tests replace it to inject their own
        actions.
        """

    def _add_initial_hosts(self, plan: SimulationPlan) -> None:
        """Add the plan's validators, their twins and the followers."""
        behaviours = dict(plan.misbehaviours_by_host)
        for position, name in enumerate(plan.validators):
            self._add_host(name, plan.clock_rates[position], behaviours.get(name, ()))
        for name in plan.duplicated_validators:
            self._add_host(name + "2", 1.0, ())
        for name in plan.followers:
            self._add_host(name, 1.0, ())

    @property
    def honest_hosts(self) -> list[Host]:
        """The hosts that are not faulty, which must never sign conflicting messages."""
        return [
            h
            for h in self.hosts.values()
            if h.name[0] not in self._dishonest_host_names
        ]

    @property
    def healthy_hosts(self) -> list[Host]:
        """The honest hosts without a permanent fault, which must make progress."""
        impaired = self.plan.permanently_faulty_hosts
        return [host for host in self.honest_hosts if host.name not in impaired]

    def running_honest_hosts(self) -> list[Host]:
        """Return the honest hosts that are up, which the clients use."""
        hosts = (
            self.healthy_hosts
            if self.history.faults_healed_at_ms
            else self.honest_hosts
        )
        return [host for host in hosts if host.is_up]

    def find_hosts_silent_since_restore(self) -> list[str]:
        """Return the restored validators that have signed nothing new since."""
        silent = []
        for name, at_ms in self.history.restart_time_ms_by_restored_host.items():
            signed_by_host = [
                record for record in self.history.signed_messages if record.host == name
            ]
            before = {
                record.message.signed
                for record in signed_by_host
                if record.at_ms <= at_ms
            }
            if all(record.message.signed in before for record in signed_by_host):
                silent.append(name)
        return silent

    async def run(self) -> None:
        """Run the simulation: inject the faults, end them and wait for recovery."""
        await asyncio.gather(*map(self._restart_host, list(self.hosts.values())))
        self._spawn_clients()
        for fault in self.plan.faults:
            if fault.kind is FaultKind.CONSTANT_DELAY:
                continue
            begin = (
                self._faults_awaiting_trigger.append
                if fault.trigger_message_type
                else self._begin_fault
            )
            self.loop.call_at(fault.at_s, begin, fault)
        self.loop.call_later(HOST_CHECK_INTERVAL_S, self._check_hosts_periodically)
        await self.run_fault_phase()
        healed_s = self.loop.time()
        await self._end_temporary_faults()
        await asyncio.sleep(LOAD_DURATION_AFTER_FAULTS_S)
        for client in (*self.clients, self.admin_client):
            client.is_stopping = True
        deadline_s = healed_s + fault_recovery_timeout_s(self.plan)
        while not (self.loop.time() >= deadline_s or self._can_simulation_end()):  # noqa: ASYNC110
            # This sleep is in virtual time, so polling costs no real time. It also
            # makes the simulation's end time deterministic.
            await asyncio.sleep(0.5)
        await asyncio.sleep(0.5)
        for client in (*self.clients, self.admin_client):
            if client.pending_transaction is not None or client.admin_transaction_queue:
                self.history.unfinished_client_requests.append(
                    f"account {client.account_address[0]:x} "
                    f"waits for nonce {client.nonce}"
                )
        self.history.unfinished_client_requests += self._find_kept_slow_transactions()
        self._record_when_finalization_resumed()
        for fault in self.plan.faults:
            # The extra time must not let a network pass that missed its deadline.
            if fault.kind is FaultKind.CONSTANT_DELAY and self._can_simulation_end():
                await self._run_constant_delay(fault)

    def _find_kept_slow_transactions(self) -> list[str]:
        """Describe the slow transactions that healthy hosts still report as pending."""
        return [
            f"{host.name} still holds the slow transaction {tx_hash.hex()[:8]}"
            for host in self.healthy_hosts
            if host.driver is not None
            for tx_hash, raw in host.driver.pool.oldest(len(host.driver.pool))
            if transaction_cpu_ms(raw)
        ]

    async def _run_constant_delay(self, fault: Fault) -> None:
        """Check the rounds under a constant delay, on an idle or a busy chain."""
        if self._seeded_random("load under delay").choice((False, True)):
            client = self._new_client(FUNDED_ACCOUNT_COUNT - 1, "client under delay")
            self._spawn_task(client.run(True))
        await check_constant_delay(
            fault, self.healthy_hosts, self.network, self.history
        )

    async def _wait_until_faults_end(self) -> None:
        await asyncio.sleep(self.plan.faults_end_at_s - self.loop.time())

    def _spawn_clients(self) -> None:
        runs = [client.run(True) for client in self.clients]
        runs.append(self.admin_client.run(False))
        self._tasks += [self.loop.create_task(run) for run in runs]

    def _seeded_random(self, purpose: str) -> Random:
        return Random(f"{self.plan.seed}/{purpose}")

    def _add_host(self, name: str, rate: float, behaviours: tuple[object, ...]) -> Host:
        random = self._seeded_random(f"host {name}")
        host = Host(name, self._shared_environment, random, rate, behaviours)  # type: ignore[arg-type]
        if self.plan.hosts_with_fault(FaultKind.SLOW_TRANSACTION, FaultKind.CPU_QUOTA):
            host.execution_time_model = ExecutionTimeModel()
        self.hosts[name] = host
        return host

    def _set_up_faults_before_start(self) -> None:
        """Set up the faults that must be in place before the nodes start."""
        plan = self.plan
        honest = [host.signer.address for host in self.honest_hosts]
        for name in plan.hosts_with_fault(FaultKind.FUZZ_MESSAGES):
            self.hosts[name].enable_fuzzing(
                self._seeded_random(f"fuzzer {name}"), honest
            )
        for name in plan.hosts_with_fault(FaultKind.SLOW_EXECUTION):
            self.hosts[name].execution_time_model = ExecutionTimeModel()
        self.network.low_latency_hosts += plan.hosts_with_fault(
            FaultKind.LOW_LATENCY_ATTACKER
        )
        if any(fault.kind is FaultKind.BAN_EVASION for fault in plan.faults):
            self.network.ban_exempt_peers += map(
                host_signer_address, plan.byzantine_hosts
            )

    def _check_hosts_periodically(self) -> None:
        for host in self.hosts.values():
            host.check_node_and_maybe_flush_state()
            copies = self._safety_log_copies.setdefault(host.name, [])
            copies.append(host.disk.durable_content("safety.log"))
            del copies[:-SAFETY_LOG_BACKUP_COUNT]
        for name in self.plan.hosts_with_fault(FaultKind.FALSE_DROP_NOTICES):
            self.hosts[name].send_false_drop_notices()
        if self.network.ip_reachability is not None:
            self.network.redial_all()
        self._record_when_finalization_resumed()
        self._restart_after_disk_errors()
        self.loop.call_later(HOST_CHECK_INTERVAL_S, self._check_hosts_periodically)

    # --- faults ---

    def _on_broadcast(self, sender: str, message: WireMessage) -> None:
        """Begin the faults that this message triggers, before it is delivered."""
        if not self._faults_awaiting_trigger or not isinstance(
            message, CONSENSUS_MESSAGE_TYPES
        ):
            return
        now_s = self.loop.time()
        kind = message.signed.payload.code.name
        for fault in [
            f for f in self._faults_awaiting_trigger if f.trigger_message_type == kind
        ]:
            if not fault.hosts or sender in fault.hosts:
                self._faults_awaiting_trigger.remove(fault)
                postponed = replace(fault, until_s=fault.until_s + now_s - fault.at_s)
                if fault.is_permanent or postponed.until_s < self.plan.faults_end_at_s:
                    self.loop.call_soon(self._begin_fault, postponed, context=Context())

    def _begin_fault(self, fault: Fault) -> None:
        self.history.log_event("", f"fault: {fault.kind} {','.join(fault.hosts)}")
        self._inject_fault(fault)
        if not fault.is_permanent:
            self.loop.call_at(fault.until_s, self._end_fault, fault)
        elif fault.kind is FaultKind.KILL:
            self._permanently_killed_hosts += fault.hosts

    def _new_client(self, account: int, label: str) -> SimulatedClient:
        random = self._seeded_random(label)
        return SimulatedClient(
            client_account_address(account),
            random,
            self.running_honest_hosts,
            self.history,
        )

    def _start_send_once_client(self, fault: Fault, account: int) -> None:
        host = self.hosts[fault.hosts[0]]
        client = SendOnceClient(
            client_account_address(account),
            self._seeded_random(fault.kind),
            lambda: [host] if host.is_up else [],
            self.history,
            cpu_ms=int(fault.numeric_parameter),
        )
        self.clients.append(client)
        self._spawn_task(client.run(True))

    def _inject_fault(self, fault: Fault) -> None:
        match fault.kind:
            case FaultKind.KILL | FaultKind.POWER_CUT | FaultKind.RECOVER_SAFETY_LOG:
                host = self.hosts[fault.hosts[0]]
                host.crash(fault.kind is FaultKind.POWER_CUT, fault.kind)
            case (
                FaultKind.LOST_SAFETY_LOG
                | FaultKind.FOREIGN_SAFETY_LOG
                | FaultKind.STALE_SAFETY_LOG
            ):
                self.hosts[fault.hosts[0]].crash(True, fault.kind)
            case kind if kind in RESTORE_FAULTS:
                self.hosts[fault.hosts[0]].crash(True, fault.kind)
            case (
                FaultKind.POWER_CUT_ALL_HOSTS
                | FaultKind.WIPE_SAFETY_LOGS
                | FaultKind.RESTORE_ALL_HOSTS
            ):
                self._crash_all_hosts(True, fault.kind)
            case FaultKind.PAUSE:
                self.loop.pause_host(fault.hosts[0])
            case FaultKind.CLONE_HOST:
                original = self.hosts[fault.hosts[0]]
                clone = self._add_host(original.name + "2", 1.0, ())
                clone.copy_disk_from(original)
                self._restart_host(clone)
            case FaultKind.POWER_CUT_AT_WRITE:
                self._schedule_power_cut(fault)
            case FaultKind.DISK_FULL:
                self.hosts[fault.hosts[0]].disk.is_full = True
            case FaultKind.FSYNC_FAILURE:
                self.hosts[fault.hosts[0]].disk.remaining_sync_failures = int(
                    fault.numeric_parameter
                )
            case FaultKind.CLOCK_JUMP:
                for name in fault.hosts:
                    self.hosts[name].clock.wall_clock_offset_s += int(
                        fault.numeric_parameter
                    )
            case FaultKind.ADD_VALIDATOR:
                name = fault.hosts[0]
                host = self._add_host(name, self.plan.clock_rates[-1], ())
                self._restart_host(host)
                self.admin_client.admin_transaction_queue.append(
                    (TX_KIND_ADD_VALIDATOR, host.signer.address)
                )
            case FaultKind.REMOVE_VALIDATOR:
                address = self.hosts[fault.hosts[0]].signer.address
                self.admin_client.admin_transaction_queue.append(
                    (TX_KIND_REMOVE_VALIDATOR, address)
                )
            case FaultKind.SETTINGS_CHANGE:
                argument = encode_settings_choice(int(fault.numeric_parameter))
                self.admin_client.admin_transaction_queue.append(
                    (TX_KIND_CHANGE_SETTINGS, argument)
                )
            case FaultKind.SEND_ONCE:
                self._start_send_once_client(fault, SEND_ONCE_ACCOUNT_INDEX)
            case FaultKind.SLOW_TRANSACTION:
                self._start_send_once_client(fault, SLOW_TRANSACTION_ACCOUNT_INDEX)
            case FaultKind.TRANSACTION_BURST:
                self._begin_transaction_burst(int(fault.numeric_parameter))
            case _:
                self._inject_network_fault(fault)

    def _inject_network_fault(self, fault: Fault) -> None:
        """Change a link or an address, or start a network fault or a slowdown."""
        match fault.kind:
            case FaultKind.MISSING_LINK:
                self.network.sever_link(*fault.hosts)
            case FaultKind.WAN_LATENCY:
                host_name, other = fault.hosts
                self.network.set_link_delay(
                    host_name, other, fault.numeric_parameter / 1000
                )
            case FaultKind.LAN_LATENCY:
                self.network.use_lan_latency()
            case FaultKind.IP_CHANGE:
                self.network.change_host_ip(fault.hosts[0])
            case _:
                self._toggle_network_fault(fault, 1)

    def _schedule_power_cut(self, fault: Fault) -> None:
        """Cut the host's power at a later disk write. The whole part of
        `fault.numeric_parameter` counts the writes until then, and its fraction selects
        the timing.
        """
        disk = self.hosts[fault.hosts[0]].disk
        timings = {
            0.0: PowerCutTiming.BEFORE,
            0.25: PowerCutTiming.DURING,
            0.5: PowerCutTiming.AFTER,
        }
        count = int(fault.numeric_parameter)
        timing = timings[fault.numeric_parameter - count]
        disk.scheduled_power_cut = (disk.write_count + count, timing)

    def _end_fault(self, fault: Fault) -> None:
        match fault.kind:
            case (
                FaultKind.KILL
                | FaultKind.POWER_CUT
                | FaultKind.POWER_CUT_AT_WRITE
                | FaultKind.FSYNC_FAILURE
            ):
                self._restart_host(self.hosts[fault.hosts[0]])
            case FaultKind.POWER_CUT_ALL_HOSTS:
                self._restart_all_hosts()
            case (
                FaultKind.LOST_SAFETY_LOG
                | FaultKind.FOREIGN_SAFETY_LOG
                | FaultKind.STALE_SAFETY_LOG
            ):
                host = self.hosts[fault.hosts[0]]
                host.crash(True, fault.kind)
                host.overwrite_safety_log(self._replacement_safety_log(fault))
                self._restart_host(host)
            case FaultKind.WIPE_SAFETY_LOGS:
                self._crash_all_hosts(True, fault.kind)
                for name in fault.hosts:
                    self.hosts[name].overwrite_safety_log(None)
                self._restart_all_hosts()
            case FaultKind.RECOVER_SAFETY_LOG:
                host = self.hosts[fault.hosts[0]]
                host.crash(False, fault.kind)
                host.recover_safety_log(None)
                self._restart_host(host)
            case kind if kind in RESTORE_FAULTS:
                self._restore_validator(fault)
            case FaultKind.RESTORE_ALL_HOSTS:
                self._restore_all_hosts(fault)
            case FaultKind.PAUSE:
                self.loop.resume_host(fault.hosts[0])
            case FaultKind.DISK_FULL:
                self.hosts[fault.hosts[0]].disk.is_full = False
            case FaultKind.CLOCK_JUMP:
                for name in fault.hosts:
                    self.hosts[name].clock.wall_clock_offset_s -= int(
                        fault.numeric_parameter
                    )
            case _ if fault.kind not in IRREVERSIBLE_FAULT_KINDS:
                self._toggle_network_fault(fault, -1)

    def _first_blocks_of_longest_chain(self, share: float) -> Sequence[FinalBlock]:
        """Return the first part of the longest chain."""
        chain = max(
            (host.block_store.final_blocks for host in self.hosts.values()), key=len
        )
        return chain[: math.ceil(len(chain) * share)]

    def _restore_validator(self, fault: Fault) -> None:
        """Repair one validator's storage, and start the validator again."""
        host = self.hosts[fault.hosts[0]]
        host.crash(True, fault.kind)
        if fault.kind is FaultKind.LOST_DISK:
            host.overwrite_safety_log(None)
        if fault.kind is FaultKind.RESTORE_SNAPSHOT:
            host.restore_snapshot(
                self._first_blocks_of_longest_chain(fault.numeric_parameter)
            )
        else:
            has_disk = fault.kind is FaultKind.LOST_BLOCKS
            host.lose_blocks(fault.numeric_parameter if has_disk else 0.0)
        self.history.restart_time_ms_by_restored_host[host.name] = self.loop.now_ms
        self._restart_host(host)

    def _restore_all_hosts(self, fault: Fault) -> None:
        """Restore every honest host, and let it sign above the newest block."""
        self._crash_all_hosts(True, fault.kind)
        snapshot = self._first_blocks_of_longest_chain(fault.numeric_parameter)
        max_height = max(host.height for host in self.hosts.values())
        for host in self.honest_hosts:
            host.restore_snapshot(snapshot)
            host.repair_commands.recover_safety_log(
                max_height, self._collect_recovery_info()
            )
        self._restart_all_hosts()

    def _collect_recovery_info(self) -> list[NodeRecoveryInfo]:
        return [host.repair_commands.recovery_info() for host in self.hosts.values()]

    def _replacement_safety_log(self, fault: Fault) -> bytes | None:
        """Return the content with which `fault` overwrites a host's log of signed
        messages. Return None if the fault deletes the log.
        """
        if fault.kind is FaultKind.FOREIGN_SAFETY_LOG:
            return self.hosts[fault.hosts[1]].disk.durable_content("safety.log") or None
        copies = self._safety_log_copies.get(fault.hosts[0], [])
        return (
            copies[0] if fault.kind is FaultKind.STALE_SAFETY_LOG and copies else None
        )

    def _recover_wiped_validators(self) -> None:
        """Simulate `chandlery recover` on the validators that lost their safety logs.

        All hosts are stopped first. The recovered validators may sign only above the
        highest block that any host has stored.
        """
        if self.plan.validators_with_wiped_safety_log:
            self._crash_all_hosts(False, "all operators stop their nodes")
            max_height = max(host.height for host in self.hosts.values())
            for name in self.plan.validators_with_wiped_safety_log:
                self.hosts[name].recover_safety_log(
                    max_height, self._collect_recovery_info()
                )

    def _toggle_network_fault(self, fault: Fault, sign: int) -> None:
        """Start (+1) or stop (-1) a network fault or a slowdown."""
        network = self.network
        match fault.kind:
            case FaultKind.PARTITION:
                # Remember which hosts are on the other side of the partition. A new
                # host may join during the partition, but ending the partition must
                # restore only the links that were cut.
                others = self._partitioned_hosts.setdefault(
                    fault, [n for n in self.hosts if n not in fault.hosts]
                )
                for host_name in fault.hosts:
                    for other in others:
                        self._toggle_link_failure(fault, host_name, other, sign)
            case FaultKind.LINK_FAILURE if fault.hosts:
                self._toggle_link_failure(fault, fault.hosts[0], fault.hosts[1], sign)
            case FaultKind.ONE_WAY_LINK_FAILURE if fault.hosts:
                network.toggle_link_blackhole(fault.hosts[0], fault.hosts[1], sign)
            case FaultKind.DROP_INBOUND_MESSAGES | FaultKind.DROP_OUTBOUND_MESSAGES:
                for other in self._partitioned_hosts.setdefault(
                    fault, list(self.hosts)
                ):
                    if fault.kind is FaultKind.DROP_INBOUND_MESSAGES:
                        network.toggle_link_blackhole(other, fault.hosts[0], sign)
                    else:
                        network.toggle_link_blackhole(fault.hosts[0], other, sign)
            case FaultKind.SLOW_DISK:
                self.hosts[fault.hosts[0]].disk.max_extra_latency_s = max(
                    0.0, sign * fault.numeric_parameter
                )
            case FaultKind.CPU_QUOTA:
                for name in fault.hosts:
                    time_model = self.hosts[name].execution_time_model
                    assert time_model is not None
                    time_model.cpu_share = fault.numeric_parameter if sign > 0 else 1.0
            case FaultKind.SLOW_EXECUTION:
                time_model = self.hosts[fault.hosts[0]].execution_time_model
                assert time_model is not None
                time_model.slow_block_duration_s = max(
                    0.0, sign * fault.numeric_parameter
                )
            case _:
                self._toggle_message_fault(fault, sign)

    def _toggle_message_fault(self, fault: Fault, sign: int) -> None:
        """Start (+1) or stop (-1) a fault that affects the messages on all links."""
        network = self.network
        match fault.kind:
            case FaultKind.MESSAGE_LOSS:
                network.message_loss_rate = max(
                    0.0,
                    round(
                        network.message_loss_rate + sign * fault.numeric_parameter, 6
                    ),
                )
            case FaultKind.DROP_MESSAGE_TYPE:
                network.drop_message_type(
                    int(fault.numeric_parameter), TARGETED_MESSAGE_LOSS_RATE, sign > 0
                )
            case FaultKind.DROP_COMMITS_AND_PREPARES:
                network.drop_message_type(
                    MessageCode.COMMIT, TARGETED_MESSAGE_LOSS_RATE, sign > 0
                )
                network.drop_message_type(
                    MessageCode.PREPARE, fault.numeric_parameter, sign > 0
                )
            case FaultKind.DUPLICATE_MESSAGES:
                network.message_duplication_rate = max(
                    0.0,
                    round(
                        network.message_duplication_rate
                        + sign * fault.numeric_parameter,
                        6,
                    ),
                )
            case FaultKind.REORDER_MESSAGES:
                network.active_reorder_fault_count += sign
            case FaultKind.SLOW_NETWORK:
                network.extra_delay_s = max(
                    0.0, network.extra_delay_s + sign * fault.numeric_parameter / 1000
                )
            case _:
                pass

    def _toggle_link_failure(
        self, fault: Fault, host: str, other: str, sign: int
    ) -> None:
        """Start (`sign` = +1) or end (-1) a link failure between two hosts.

        If the fault's start time in milliseconds is odd, the connection breaks. If it
        is even, the link silently drops messages.
        """
        if round(fault.at_s * 1000) % 2:
            if sign > 0:
                self.network.sever_link(host, other)
            elif self.network.severed_links.get((host, other)):
                self.network.heal_link(host, other)
        else:
            self.network.toggle_link_blackhole(host, other, sign)
            self.network.toggle_link_blackhole(other, host, sign)

    def _begin_transaction_burst(self, count: int) -> None:
        servers = self.running_honest_hosts()
        if servers:
            server = self._transaction_burst_random.choice(servers)
            work = submit_transaction_burst(
                server,
                client_account_address(TRANSACTION_BURST_ACCOUNT_INDEX),
                count,
                self._transaction_burst_random,
            )
            self._spawn_task(work)

    async def _end_temporary_faults(self) -> None:
        """End the temporary faults and restart crashed hosts."""
        # Let faults scheduled to end at this exact time finish first.
        await asyncio.sleep(0.001)
        self.history.log_event("", "healed")
        self.history.faults_healed_at_ms = self.loop.now_ms
        self._recover_wiped_validators()
        for host in list(self.hosts.values()):
            host.disk.is_full = False
            host.disk.remaining_sync_failures = 0
            host.disk.scheduled_power_cut = None
            self.loop.resume_host(host.name)
        untriggered = self._faults_awaiting_trigger
        self._faults_awaiting_trigger = []
        for fault in self.plan.faults:
            was_undone = fault.kind in (FaultKind.PAUSE, FaultKind.DISK_FULL)
            if fault.is_permanent and (was_undone or fault in untriggered):
                self._begin_fault(fault)
        self._restart_all_hosts()

    def _crash_all_hosts(self, is_power_cut: bool, reason: str) -> None:
        for host in list(self.hosts.values()):
            host.crash(is_power_cut, reason)

    def _restart_all_hosts(self) -> None:
        for host in list(self.hosts.values()):
            self._restart_host(host)

    def _restart_after_disk_errors(self) -> None:
        """Restart nodes that a leftover disk error has stopped.

        An injected disk error can take effect shortly after all faults were ended.
        """
        healed_ms = self.history.faults_healed_at_ms
        for node_exit in self.history.node_exits:
            is_late = (
                0
                < healed_ms
                <= node_exit.at_ms
                <= healed_ms + HOST_CHECK_INTERVAL_S * 1000
            )
            host = self.hosts[node_exit.host]
            if (
                is_late
                and isinstance(node_exit.error, StorageFailed)
                and not host.is_up
            ):
                self._restart_host(host)

    def _restart_host(self, host: Host) -> asyncio.Task[None]:
        return self._spawn_task(self._start_host(host), host.callback_context)

    async def _start_host(self, host: Host) -> None:
        if host.name not in self._permanently_killed_hosts:
            await host.start()

    def _spawn_task(
        self, work: Coroutine[Any, Any, None], context: Context | None = None
    ) -> asyncio.Task[None]:
        self._tasks = [task for task in self._tasks if not task.done()]
        self._tasks.append(self.loop.create_task(work, context=context))
        return self._tasks[-1]

    # --- detecting recovery after the faults end ---

    def _record_when_finalization_resumed(self) -> None:
        history = self.history
        if not history.faults_healed_at_ms:
            return
        heights = [
            f.block.header.number
            for f in history.final_blocks
            if f.at_ms <= history.faults_healed_at_ms
        ]
        highest = max(heights, default=0)
        for final in history.final_blocks:
            if final.block.header.number > highest:
                history.finalization_resumed_at_ms.setdefault(final.host, final.at_ms)

    def _can_simulation_end(self) -> bool:
        """Return whether the simulation can end.

        All clients must be done. The healthy hosts must have finalized a new block, be
        connected, and be within one block of each other.
        """
        self._record_when_finalization_resumed()
        clients = (*self.clients, self.admin_client)
        if any(
            client.pending_transaction is not None or client.admin_transaction_queue
            for client in clients
        ):
            return False
        if (
            self.find_hosts_silent_since_restore()
            or self._find_kept_slow_transactions()
        ):
            return False
        hosts = [host for host in self.healthy_hosts if not host.fatal_exit_reason]
        if not all(
            host.name in self.history.finalization_resumed_at_ms for host in hosts
        ):
            return False
        if self.network.find_host_pairs_not_reconnected(
            host.name for host in self.honest_hosts
        ):
            return False
        heights = [h.driver.head.header.number if h.driver else 0 for h in hosts]
        return max(heights, default=0) - min(heights, default=0) <= 1
