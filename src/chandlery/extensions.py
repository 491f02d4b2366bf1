"""The tables and classes that define the benchmark's topologies, targets and faults.

CONTRIBUTING.md says which of them to extend. This module needs the `bench` extra.
"""

from chandlery.bench.faults.effects import EFFECT_BY_KIND
from chandlery.bench.faults.injector import KINDS, FaultInjector, capabilities
from chandlery.bench.results.descriptor import COMPONENTS_BY_TOPOLOGY
from chandlery.bench.targets.launch import Launcher, up_command
from chandlery.bench.targets.spec import CENTRAL_RUNGS, TargetSpec
from chandlery.bench.workload.fault_kinds import KIND_BY_NAME
from chandlery.bench.workload.scenario import FAULT_KINDS
from chandlery.central_baseline.rungs import RUNGS

__all__ = [
    "CENTRAL_RUNGS",
    "COMPONENTS_BY_TOPOLOGY",
    "EFFECT_BY_KIND",
    "FAULT_KINDS",
    "KINDS",
    "KIND_BY_NAME",
    "RUNGS",
    "FaultInjector",
    "Launcher",
    "TargetSpec",
    "capabilities",
    "up_command",
]
