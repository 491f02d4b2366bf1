"""Validator networks for tests: real processes, or a simulation in virtual time.

    from chandlery.qbft import QbftSimulation

    simulation = QbftSimulation(validators=4, seed=7)
    simulation.kill(0, at_s=2, until_s=5)
    assert simulation.run().height > 0

The pytest plugin provides both as fixtures (see docs/testing.md).
"""

from chandlery.contract_testing.testing.network import (
    NetworkFailed,
    QbftNetwork,
    Validator,
)
from chandlery.contract_testing.testing.network_contracts import DEADLINE_S
from chandlery.contract_testing.testing.simulated import (
    QbftSimulation,
    SimulationFailed,
)
from chandlery.node.chain.genesis import ConsensusConfig
from chandlery.node.simulation.plan import FAULTS_END_AT_S, Misbehaviour
from chandlery.node.simulation.run import SimulationResult

__all__ = [
    "DEADLINE_S",
    "FAULTS_END_AT_S",
    "ConsensusConfig",
    "Misbehaviour",
    "NetworkFailed",
    "QbftNetwork",
    "QbftSimulation",
    "SimulationFailed",
    "SimulationResult",
    "Validator",
]
