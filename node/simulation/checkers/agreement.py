"""Checks agreement, validity and certificates: exactly one valid block per height.

The rules are implemented here independently of the code under test. A quorum is
ceil(2n/3) of the validators that result from executing the parent block.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from chandlery.node.chain.block import Block, HeaderInvalid
from chandlery.node.chain.genesis import Genesis
from chandlery.node.chain.validators import (
    CertificateError,
    SigningDomain,
    recover_signers,
)
from chandlery.node.execution.executor import BlockInvalid
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.simulation.history import FinalBlockRecord, SimulationHistory
from chandlery.node.simulation.machine.keys import SimulatedVerifier
from chandlery.node.simulation.machine.ledger import (
    LedgerExecutor,
    PersistedLedgerStates,
)
from chandlery.node.simulation.machine.virtual_time import START_UNIX_TIME_S
from chandlery.node.simulation.plan import FaultKind, SimulationPlan, quorum_size

MAX_CLOCK_RATE = 1.02
"""Maximum speed of a host's clock relative to true time."""


def check_agreement(finals: Sequence[FinalBlockRecord]) -> Iterator[str]:
    """Check that honest hosts agree on each height and append blocks in order."""
    agreed: dict[int, tuple[str, Hash32]] = {}
    heights: dict[str, int] = {}
    for final in finals:
        header = final.block.header
        first = agreed.setdefault(header.number, (final.host, header.digest))
        if first[1] != header.digest:
            yield (
                f"agreement: height {header.number} is {first[1].hex()[:8]} at "
                f"{first[0]} and {header.digest.hex()[:8]} at {final.host}"
            )
        if header.number != heights.get(final.host, 0) + 1:
            yield f"agreement: {final.host} appended {header.number} out of order"
        heights[final.host] = header.number


def validators_by_height(
    genesis: Genesis, finals: Sequence[FinalBlockRecord]
) -> dict[int, tuple[Address, ...]]:
    """Return the validator set for each height, as determined by the previous block."""
    validator_sets = {1: genesis.validators.addresses}
    for final in finals:
        validator_sets.setdefault(
            final.block.header.number + 1, final.block.validators.addresses
        )
    return validator_sets


def check_certificates(
    genesis: Genesis, finals: Sequence[FinalBlockRecord]
) -> Iterator[str]:
    """Check that each commit certificate is signed by a quorum of the validators for
    its height.
    """
    domain = SigningDomain(genesis.chain_id, genesis.digest)
    validator_sets = validators_by_height(genesis, finals)
    checked: dict[bytes, None] = {}
    for final in finals:
        header = final.block.header
        certificate = final.certificate
        label = f"certificate of height {header.number} at {final.host}"
        if (certificate.height, certificate.digest) != (header.number, header.digest):
            yield (f"validity: the {label} is for another block")
        if final.block.certificate in checked:
            continue
        checked[final.block.certificate] = None
        members = validator_sets[header.number]
        try:
            recovered_signers = recover_signers(
                certificate, domain, SimulatedVerifier()
            )
        except CertificateError as error:
            yield f"validity: the {label}: {error}"
            continue
        signers = dict.fromkeys(recovered_signers)
        member_signers = [signer for signer in signers if signer in members]
        if len(member_signers) < quorum_size(len(members)):
            yield (
                f"validity: the {label} has {len(member_signers)} seals of "
                f"{len(members)}"
            )


def check_block_validity(
    genesis: Genesis, finals: Sequence[FinalBlockRecord]
) -> Iterator[str]:
    """Check that every final block is valid, by executing it again from the genesis."""
    ledger = LedgerExecutor(genesis, PersistedLedgerStates())
    validator_sets = validators_by_height(genesis, finals)
    parent = genesis.header
    for final in _longest_chain(finals):
        header = final.block.header
        try:
            rules = genesis.consensus.header_rules
            replace(rules, gas_limit=ledger.next_block_gas_limit).validate(
                header, parent, None
            )
            result = ledger.execute(final.block.encoded_block)
        except (BlockInvalid, HeaderInvalid, KeyError) as error:
            yield f"validity: block {header.number} is invalid: {error!r}"
            return
        ledger.commit(header.digest)
        if result.validators != final.block.validators.addresses:
            yield (f"validity: block {header.number} stores the wrong validator set")
        if header.coinbase not in validator_sets[header.number]:
            yield (
                f"validity: the coinbase of block {header.number} is not a validator"
            )
        if header.timestamp < parent.timestamp:
            yield f"validity: block {header.number} is older than its parent"
        parent = header


def check_timestamps(
    genesis: Genesis, finals: Sequence[FinalBlockRecord], plan: SimulationPlan
) -> Iterator[str]:
    """Check that no block's timestamp is ahead of the fastest validator clock.

    A block may always repeat its parent's timestamp, unless the parent is the genesis.
    If some validators are faulty, a timestamp may be ahead by up to
    `max_clock_drift_s`.
    """
    drift_s = genesis.consensus.max_clock_drift_s if plan.possible_equivocators else 0
    jumps = [fault for fault in plan.faults if fault.kind is FaultKind.CLOCK_JUMP]
    parent_time_s = 0
    for final in _longest_chain(finals):
        at_s = final.at_ms / 1000
        ahead_s = {name: 0.0 for name in plan.validators}
        for jump in jumps:
            for name in jump.hosts if jump.at_s <= at_s else ():
                ahead_s[name] += max(0.0, jump.numeric_parameter)
        now_s = START_UNIX_TIME_S + int(at_s * MAX_CLOCK_RATE + max(ahead_s.values()))
        header = final.block.header
        if header.timestamp > max(now_s + drift_s, parent_time_s):
            lead_s = header.timestamp - now_s
            yield (f"validity: block {header.number} is {lead_s} s in the future")
        parent_time_s = header.timestamp


def check_transactions_exactly_once(
    history: SimulationHistory, finals: Sequence[FinalBlockRecord]
) -> Iterator[str]:
    """Check that no acknowledged transaction is lost and none is included twice."""
    seen: dict[Hash32, int] = {}
    for final in _longest_chain(finals):
        block = Block.decode(final.block.encoded_block)
        for digest in block.transaction_hashes():
            if digest in seen:
                yield f"exactly once: {digest.hex()[:8]} is in two blocks"
            seen[digest] = block.header.number
    for digest, host in history.acknowledged_transactions.items():
        if digest not in seen:
            yield f"exactly once: {digest.hex()[:8]}, acknowledged by {host}, is lost"


def _longest_chain(finals: Sequence[FinalBlockRecord]) -> list[FinalBlockRecord]:
    """Return the chain of the host with the most blocks."""
    chains: dict[str, list[FinalBlockRecord]] = {}
    for final in finals:
        chains.setdefault(final.host, []).append(final)
    return max(chains.values(), key=len, default=[])
