"""Runs all checkers on one simulation and collects the violations."""

from collections.abc import Iterator
from dataclasses import dataclass

from chandlery.node.chain.validators import SigningDomain
from chandlery.node.driver.signatures import TooManyLostSafetyLogs
from chandlery.node.simulation.checkers import agreement, signatures, transactions
from chandlery.node.simulation.checkers.evidence import (
    check_all_equivocations_stored,
    check_evidence_valid,
)
from chandlery.node.simulation.history import SimulationHistory
from chandlery.node.simulation.machine.disk import DISK_ERROR_MARKER
from chandlery.node.simulation.world import SimulatedCluster, fault_recovery_timeout_s

MAX_FINDINGS = 12
"""Maximum number of violations reported per run. One bug usually causes many."""


@dataclass(frozen=True, slots=True)
class CheckerVerdict:
    """The result of the checkers. If there are no findings, all properties held."""

    findings: tuple[str, ...]

    @property
    def is_clean(self) -> bool:
        """Whether the checkers found no violation."""
        return not self.findings


def run_checkers(world: SimulatedCluster) -> CheckerVerdict:
    """Run all checkers on the honest hosts' behaviour."""
    findings = list(dict.fromkeys(_collect_violations(world)))
    return CheckerVerdict(tuple(findings[:MAX_FINDINGS]))


def _collect_violations(cluster: SimulatedCluster) -> Iterator[str]:
    history = cluster.history
    genesis = cluster.genesis
    honest = [host.name for host in cluster.honest_hosts]
    finals = [f for f in history.final_blocks if f.host in honest]
    signed = [s for s in history.signed_messages if s.host in honest]
    signed = signatures.exclude_messages_erased_by_recovery(
        signed, history.safety_log_recoveries
    )
    yield from agreement.check_agreement(finals)
    yield from agreement.check_certificates(genesis, finals)
    yield from agreement.check_block_validity(genesis, finals)
    yield from agreement.check_transactions_exactly_once(history, finals)
    yield from agreement.check_timestamps(genesis, finals, cluster.plan)
    yield from signatures.check_no_double_signing(signed)
    yield from signatures.check_commit_locks_preserved(signed)
    yield from signatures.check_persisted_before_sending(signed)
    yield from signatures.check_rounds_are_plausible(signed)
    chain = signatures.FinalizedChain(
        agreement.validators_by_height(genesis, finals),
        {0: genesis.header, **{f.block.header.number: f.block.header for f in finals}},
    )
    yield from signatures.check_proposals_justified(signed, chain)
    yield from signatures.check_prepares_justified(history, signed, chain)
    yield from check_equivocation_evidence(cluster)
    yield from check_node_exit_reasons(
        history, honest, cluster.plan.validators_with_wiped_safety_log
    )
    yield from check_no_wrongful_signing_bans(cluster)
    yield from check_no_honest_peer_penalties(history, honest)
    yield from transactions.check_drop_reasons(cluster)
    yield from transactions.check_delay_from_slow_transaction(cluster)
    yield from check_liveness(cluster)
    yield from check_hosts_agree_on_settings(cluster)
    for block in history.premature_state_commits:
        yield f"durability: the state of {block} was committed before its block"
    for repair in history.incomplete_repairs:
        yield f"repair: {repair}"
    for overflow in history.buffer_overflows:
        yield f"bounds: {overflow}"
    for lag in history.round_progress_violations:
        yield f"rounds: {lag}"
    for lost in history.silently_dropped_transactions:
        yield f"trace: a transaction left the pool of {lost} without a reason"
    for failure in cluster.loop.unhandled_exceptions:
        yield f"internal error: {failure}"


def check_liveness(world: SimulatedCluster) -> Iterator[str]:
    """Check that after the temporary faults end, every healthy host finalizes a block
    in time, restored validators sign again, and every client's transactions complete.
    """
    history = world.history
    timeout_s = fault_recovery_timeout_s(world.plan)
    for host in world.healthy_hosts:
        resumed_ms = history.finalization_resumed_at_ms.get(host.name)
        if resumed_ms is None:
            yield (f"liveness: {host.name} finalized no block in {timeout_s:g} s")
    for name in world.find_hosts_silent_since_restore():
        yield f"liveness: {name} was restored and did not sign again in {timeout_s:g} s"
    for pair in world.network.find_host_pairs_not_reconnected(
        host.name for host in world.honest_hosts
    ):
        yield f"addresses: {pair} have not found each other again"
    for request in history.unfinished_client_requests:
        yield f"liveness: {request}"


def check_hosts_agree_on_settings(world: SimulatedCluster) -> Iterator[str]:
    """Check that honest hosts at the same height have the same chain settings."""
    by_height: dict[int, object] = {}
    for host in world.honest_hosts:
        if host.driver is not None:
            status = host.driver.status()
            first = by_height.setdefault(status.height, status.consensus_config)
            if status.consensus_config != first:
                yield (
                    f"settings: {host.name} has different settings after block "
                    f"{status.height}"
                )


def check_equivocation_evidence(world: SimulatedCluster) -> Iterator[str]:
    """Check that honest hosts store valid evidence of every equivocation they saw."""
    domain = SigningDomain(world.genesis.chain_id, world.genesis.digest)
    faulty_hosts = (
        *world.plan.possible_equivocators,
        *world.plan.validators_with_wiped_safety_log,
    )
    for host in world.honest_hosts:
        stored_evidence = tuple(host.block_store.evidence())
        yield from check_evidence_valid(
            host.name, stored_evidence, domain, faulty_hosts
        )
        # A host with a permanent fault may never complete the write.
        if host in world.healthy_hosts:
            yield from check_all_equivocations_stored(
                world.history, host.name, stored_evidence
            )


def check_no_honest_peer_penalties(
    history: SimulationHistory, honest: list[str]
) -> Iterator[str]:
    """Check that no honest node penalizes another."""
    for penalty in history.peer_penalties:
        if penalty.penalizing_host in honest and penalty.penalized_peer in honest:
            yield (
                f"penalty: {penalty.penalizing_host} penalized honest "
                f"{penalty.penalized_peer}: {penalty.reason}"
            )


def check_no_wrongful_signing_bans(cluster: SimulatedCluster) -> Iterator[str]:
    """Check that no honest validator with an intact safety log stops signing."""
    for host in cluster.honest_hosts:
        if (
            host.name in cluster.history.hosts_banned_from_signing
            and host.has_original_safety_log
        ):
            yield f"halt: {host.name} stopped signing although its safety log is intact"


def check_node_exit_reasons(
    history: SimulationHistory, honest: list[str], wiped: tuple[str, ...]
) -> Iterator[str]:
    """Check that honest nodes exit only for a legitimate reason.

    A node may exit after an injected disk failure. It may also exit if the simulation
    deleted the safety logs of more than f validators, including its own.
    """
    for node_exit in history.node_exits:
        code = getattr(node_exit.error, "exit_code", None)
        is_expected = (code == 4 and DISK_ERROR_MARKER in str(node_exit.error)) or (
            isinstance(node_exit.error, TooManyLostSafetyLogs)
            and node_exit.host in wiped
        )
        # An error without an exit code is a bug, even on a faulty host.
        if (node_exit.host in honest or code is None) and not is_expected:
            yield (f"ending: {node_exit.host} exited unexpectedly: {node_exit.error!r}")
