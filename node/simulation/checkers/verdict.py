"""Runs all checkers on one simulation and collects the violations."""

from collections.abc import Iterator
from dataclasses import dataclass

from chandlery.node.chain.validators import SigningDomain
from chandlery.node.driver.signatures import TooManyLostSafetyLogs
from chandlery.node.simulation.checkers import agreement, signatures
from chandlery.node.simulation.checkers.evidence import (
    check_evidence_complete,
    check_evidence_valid,
)
from chandlery.node.simulation.history import History
from chandlery.node.simulation.machine.disk import DISK_NAME
from chandlery.node.simulation.world import World, recovery_timeout_s

MAX_FINDINGS = 12
"""Maximum number of violations reported per run. One bug usually causes many."""


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of the checkers. If there are no findings, all properties held."""

    findings: tuple[str, ...]

    @property
    def is_clean(self) -> bool:
        """Whether the checkers found no violation."""
        return not self.findings


def run_checkers(world: World) -> Verdict:
    """Run all checkers on the honest hosts' behaviour."""
    findings = list(dict.fromkeys(_collect_violations(world)))
    return Verdict(tuple(findings[:MAX_FINDINGS]))


def _collect_violations(world: World) -> Iterator[str]:
    history, genesis = world.history, world.genesis
    honest = [host.name for host in world.honest_hosts]
    finals = [f for f in history.final_blocks if f.host in honest]
    signed = [s for s in history.signed_messages if s.host in honest]
    signed = signatures.exclude_recovered_signatures(
        signed, history.safety_log_recoveries
    )
    yield from agreement.check_agreement(finals)
    yield from agreement.check_certificates(genesis, finals)
    yield from agreement.check_block_validity(genesis, finals)
    yield from agreement.check_transactions_exactly_once(history, finals)
    yield from agreement.check_timestamps(genesis, finals, world.plan)
    yield from signatures.check_no_double_signing(signed)
    yield from signatures.check_commit_locks_kept(signed)
    yield from signatures.check_persisted_before_sending(signed)
    yield from signatures.check_rounds_are_plausible(signed)
    chain = signatures.AgreedChain(
        agreement.validators_by_height(genesis, finals),
        {0: genesis.header, **{f.block.header.number: f.block.header for f in finals}},
    )
    yield from signatures.check_proposals(signed, chain)
    yield from signatures.check_prepares(history, signed, chain)
    yield from check_equivocation_evidence(world)
    yield from check_node_exit_reasons(history, honest, world.plan.wiped_validators)
    yield from check_no_wrongful_signing_bans(world)
    yield from check_no_honest_peer_penalties(history, honest)
    yield from check_liveness(world)
    yield from check_chain_settings_agree(world)
    for block in history.premature_state_commits:
        yield f"durability: the state of {block} was committed before its block"
    for overflow in history.buffer_overflows:
        yield f"bounds: {overflow}"
    for lag in history.round_lags_and_missed_resends:
        yield f"rounds: {lag}"
    for lost in history.silently_dropped_transactions:
        yield f"trace: a transaction left the pool of {lost} without a reason"
    for failure in world.loop.unhandled_exceptions:
        yield f"internal error: {failure}"


def check_liveness(world: World) -> Iterator[str]:
    """Check that after the temporary faults end, every healthy host finalizes a block
    in time, restored validators sign again, and every client's transactions complete.
    """
    history, bound_s = world.history, recovery_timeout_s(world.plan)
    for host in world.healthy_hosts:
        resumed_ms = history.finalization_resumed_at_ms.get(host.name)
        if resumed_ms is None:
            yield (f"liveness: {host.name} finalized no block in {bound_s:g} s")
    for name in world.restored_hosts_not_signing():
        yield f"liveness: {name} was restored and did not sign again in {bound_s:g} s"
    for pair in world.network.unreconnected_host_pairs(
        host.name for host in world.honest_hosts
    ):
        yield f"addresses: {pair} have not found each other again"
    for client in history.unfinished_client_requests:
        yield f"liveness: {client}"


def check_chain_settings_agree(world: World) -> Iterator[str]:
    """Check that honest hosts at the same height have the same chain settings."""
    by_height: dict[int, object] = {}
    for host in world.honest_hosts:
        if host.driver is not None:
            status = host.driver.status()
            first = by_height.setdefault(status.height, status.consensus)
            if status.consensus != first:
                yield (
                    f"settings: {host.name} has different settings after block "
                    f"{status.height}"
                )


def check_equivocation_evidence(world: World) -> Iterator[str]:
    """Check that honest hosts store valid evidence of every equivocation they saw."""
    domain = SigningDomain(world.genesis.chain_id, world.genesis.digest)
    faulty_hosts = (*world.plan.possible_equivocators, *world.plan.wiped_validators)
    for host in world.honest_hosts:
        stored_evidence = tuple(host.store.evidence())
        yield from check_evidence_valid(
            host.name, stored_evidence, domain, faulty_hosts
        )
        # A host with a permanent fault may never complete the write.
        if host in world.healthy_hosts:
            yield from check_evidence_complete(
                world.history, host.name, stored_evidence
            )


def check_no_honest_peer_penalties(
    history: History, honest: list[str]
) -> Iterator[str]:
    """Check that no honest node penalizes another."""
    for penalty in history.penalties:
        if penalty.host in honest and penalty.peer in honest:
            yield (
                f"penalty: {penalty.host} penalized honest {penalty.peer}: "
                f"{penalty.reason}"
            )


def check_no_wrongful_signing_bans(world: World) -> Iterator[str]:
    """Check that no honest validator with an intact safety log stops signing."""
    for host in world.honest_hosts:
        if host.name in world.history.signing_bans and host.has_original_safety_log:
            yield f"halt: {host.name} stopped signing although its safety log is intact"


def check_node_exit_reasons(
    history: History, honest: list[str], wiped: tuple[str, ...]
) -> Iterator[str]:
    """Check that honest nodes exit only for a legitimate reason.

    A node may exit after an injected disk failure. It may also exit if the simulation
    deleted the safety logs of more than f validators, including its own.
    """
    for ending in history.node_exits:
        code = getattr(ending.error, "exit_code", None)
        is_expected = (code == 4 and DISK_NAME in str(ending.error)) or (
            isinstance(ending.error, TooManyLostSafetyLogs) and ending.host in wiped
        )
        # An error without an exit code is a bug, even on a faulty host.
        if (ending.host in honest or code is None) and not is_expected:
            yield (f"ending: {ending.host} exited unexpectedly: {ending.error!r}")
