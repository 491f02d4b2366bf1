"""Runs all checkers on one simulation and collects the violations."""

from collections.abc import Iterator
from dataclasses import dataclass

from chandlery.node.chain.validators import SigningDomain
from chandlery.node.driver.signatures import TooManyLost
from chandlery.node.simulation.checkers import agreement, signatures
from chandlery.node.simulation.checkers.evidence import true_evidence, whole_evidence
from chandlery.node.simulation.history import History
from chandlery.node.simulation.machine.disk import DISK_NAME
from chandlery.node.simulation.world import World, resume_bound_s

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


def verdict_of(world: World) -> Verdict:
    """Run all checkers on the honest hosts' behaviour."""
    found = list(dict.fromkeys(_findings(world)))
    return Verdict(tuple(found[:MAX_FINDINGS]))


def _findings(world: World) -> Iterator[str]:
    history, genesis = world.history, world.genesis
    honest = [host.name for host in world.honest]
    finals = [f for f in history.finals if f.host in honest]
    signed = [s for s in history.signed if s.host in honest]
    signed = signatures.without_recovered(signed, history.recovered)
    yield from agreement.agreement(finals)
    yield from agreement.certificates(genesis, finals)
    yield from agreement.validity(genesis, finals)
    yield from agreement.exactly_once(history, finals)
    yield from agreement.timestamps(genesis, finals, world.plan)
    yield from signatures.contradictions(signed)
    yield from signatures.locks(signed)
    yield from signatures.durability(signed)
    yield from signatures.rounds(signed)
    chain = signatures.AgreedChain(
        agreement.validators_by_height(genesis, finals),
        {0: genesis.header, **{f.block.header.number: f.block.header for f in finals}},
    )
    yield from signatures.proposals(signed, chain)
    yield from signatures.prepares(history, signed, chain)
    yield from evidence(world)
    yield from endings(history, honest, world.plan.wiped)
    yield from signing_bans(world)
    yield from penalties(history, honest)
    yield from liveness(world)
    yield from settings(world)
    for block in history.ahead:
        yield f"durability: the state of {block} was committed before its block"
    for overflow in history.overflows:
        yield f"bounds: {overflow}"
    for lag in history.lags:
        yield f"rounds: {lag}"
    for lost in history.untraced:
        yield f"trace: a transaction left the pool of {lost} without a reason"
    for failure in world.loop.failures:
        yield f"internal error: {failure}"


def liveness(world: World) -> Iterator[str]:
    """Check that after the temporary faults end, every healthy host finalizes a block
    in time, restored validators sign again, and every client's transactions complete.
    """
    history, bound_s = world.history, resume_bound_s(world.plan)
    for host in world.healthy:
        resumed_ms = history.resumed_ms.get(host.name)
        if resumed_ms is None:
            yield (f"liveness: {host.name} finalized no block in {bound_s:g} s")
    for name in world.silent_after_restore():
        yield f"liveness: {name} was restored and did not sign again in {bound_s:g} s"
    for pair in world.wire.lost_links(host.name for host in world.honest):
        yield f"addresses: {pair} have not found each other again"
    for client in history.unfinished:
        yield f"liveness: {client}"


def settings(world: World) -> Iterator[str]:
    """Check that honest hosts at the same height have the same chain settings."""
    known: dict[int, object] = {}
    for host in world.honest:
        if host.driver is not None:
            status = host.driver.status()
            first = known.setdefault(status.height, status.consensus)
            if status.consensus != first:
                yield (
                    f"settings: {host.name} has different settings after block "
                    f"{status.height}"
                )


def evidence(world: World) -> Iterator[str]:
    """Check that honest hosts store valid evidence of every equivocation they saw."""
    domain = SigningDomain(world.genesis.chain_id, world.genesis.digest)
    guilty = (*world.plan.faulty, *world.plan.wiped)
    for host in world.honest:
        kept = tuple(host.store.evidence())
        yield from true_evidence(host.name, kept, domain, guilty)
        # A host with a permanent fault may never complete the write.
        if host in world.healthy:
            yield from whole_evidence(world.history, host.name, kept)


def penalties(history: History, honest: list[str]) -> Iterator[str]:
    """Check that no honest node penalizes another."""
    for found in history.penalties:
        if found.host in honest and found.peer in honest:
            yield f"penalty: {found.host} penalized honest {found.peer}: {found.reason}"


def signing_bans(world: World) -> Iterator[str]:
    """Check that no honest validator with an intact safety log stops signing."""
    for host in world.honest:
        if host.name in world.history.signing_bans and host.has_original_log:
            yield f"halt: {host.name} stopped signing although its safety log is intact"


def endings(
    history: History, honest: list[str], wiped: tuple[str, ...]
) -> Iterator[str]:
    """Check that honest nodes exit only for a legitimate reason.

    A node may exit after an injected disk failure. It may also exit if the simulation
    deleted the safety logs of more than f validators, including its own.
    """
    for ended in history.ended:
        code = getattr(ended.error, "exit_code", None)
        is_right = (code == 4 and DISK_NAME in str(ended.error)) or (
            isinstance(ended.error, TooManyLost) and ended.host in wiped
        )
        # An error without an exit code is a bug, even on a faulty host.
        if (ended.host in honest or code is None) and not is_right:
            yield (f"ending: {ended.host} exited unexpectedly: {ended.error!r}")
