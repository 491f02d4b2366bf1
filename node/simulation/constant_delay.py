"""Checks that blocks return to round 0 under a sudden, constant message delay.

The check runs last, on the network that has recovered from the other faults. It exempts
the turns of dead validators, and of delayed ones if the others form a quorum: skipping
those is faster than waiting for them.
"""

import asyncio
from collections.abc import Sequence
from itertools import combinations, pairwise

from chandlery.node.simulation.history import SimulationHistory
from chandlery.node.simulation.host import Host
from chandlery.node.simulation.machine.network import SimulatedNetwork
from chandlery.node.simulation.plan import Fault, quorum_size

BLOCKS_TO_ADAPT = 5
"""Number of blocks that may need several rounds. Timeouts reach their cap in three
blocks, and the blocks that are under way when the delay begins do not count.
"""
ROTATIONS_TO_CHECK = 2
BLOCK_TIMEOUT_S = 60


async def check_constant_delay(
    fault: Fault,
    healthy_hosts: Sequence[Host],
    network: SimulatedNetwork,
    history: SimulationHistory,
) -> None:
    """Delay the links of the fault's hosts, and record violations in `history`."""
    for host, other in combinations(healthy_hosts, 2):
        if host.name in fault.hosts or other.name in fault.hosts:
            delay_s = fault.numeric_parameter / 1000
            network.set_link_delay(host.name, other.name, delay_s)
    history.log_event("", f"fault: {fault.kind} {','.join(fault.hosts)}")
    adapted_height = max(host.height for host in healthy_hosts) + BLOCKS_TO_ADAPT
    last_height = adapted_height + ROTATIONS_TO_CHECK * len(healthy_hosts)
    violations = history.round_progress_violations
    if not await _reaches_height(healthy_hosts, last_height):
        violations.append(f"no block for {BLOCK_TIMEOUT_S} s under a constant delay")
        return
    records = {record.certificate.height: record for record in history.final_blocks}
    checked = [records[height] for height in range(adapted_height, last_height + 1)]
    for parent, record in pairwise(checked):
        validators = parent.block.validators
        live = [host for host in healthy_hosts if host.signer.address in validators]
        fast = [host for host in live if host.name not in fault.hosts]
        awaited = fast if len(fast) >= quorum_size(len(validators)) else live
        proposer = validators.proposer(parent.block.header.coinbase, 0)
        certificate = record.certificate
        if certificate.round and any(h.signer.address == proposer for h in awaited):
            violations.append(
                f"block {certificate.height} still needed round {certificate.round} "
                "under a constant delay"
            )


async def _reaches_height(hosts: Sequence[Host], target: int) -> bool:
    """Wait until every host has the block at `target`. Return False on a stall."""
    previous_height = 0
    stalled_s = 0
    while (height := min(host.height for host in hosts)) < target:
        stalled_s = stalled_s + 1 if height == previous_height else 0
        if stalled_s >= BLOCK_TIMEOUT_S:
            return False
        previous_height = height
        await asyncio.sleep(1)
    return True
