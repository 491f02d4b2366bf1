"""Describes what a run compared, and under which settings.

    run = run_setup(result)
    for deployment in run.deployments:
        print(deployment.name, deployment.is_chain, deployment.staleness_s)

The parts of a run's findings share this description, which holds no measurements. The
shop's limits on staleness are those of its backend, which the benchmark does not
import. A test keeps both in agreement.
"""

import math
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from chandlery.bench.analysis.run import RunResult, TargetResult
from chandlery.bench.analysis.terms import workload_wording
from chandlery.bench.results.allowance import CpuAllowance
from chandlery.bench.results.descriptor import TargetDescriptor
from chandlery.bench.results.records import Manifest
from chandlery.bench.workload.profile import WorkloadProfile
from chandlery.bench.workload.scenario import Scenario
from chandlery.bench.workload.wording import WorkloadWording

SIDE_BY_SIDE_TARGETS_MAX = 4
"""A report with more targets than this opens with the scaling chart."""
WEB_SERVER_STALENESS_S = 0.1
STANDBY_STALENESS_S = 3.1
CACHE_STALENESS_S = 2.0
EDGE_STALENESS_S = 7.0

TITLE_BY_TOPOLOGY = {
    "single": "Single PostgreSQL server",
    "three-servers": "Three PostgreSQL servers",
    "database": "PostgreSQL on its own server",
    "vertical": "PostgreSQL on larger servers",
    "horizontal": "PostgreSQL behind a load balancer",
    "replicated": "Replicated PostgreSQL",
    "cached": "Replicated PostgreSQL with a cache",
    "cdn": "Replicated PostgreSQL with a CDN",
    "redundant": "Redundant PostgreSQL",
    "multi-region": "Redundant PostgreSQL in two regions",
}
TITLE_SUFFIX_BY_NAME_PATTERN = {
    r"-web-1\b": "1 web server",
    r"-web-(?!1\b)(\d+)\b": r"\1 web servers",
    r"-size-(\d+)\b": r"\1x CPU",
    r"-dbsize-(\d+)\b": r"\1x database CPU",
    r"-pyevm\b": "py-evm",
    r"-plain\b": "no TLS",
    r"-proven\b": "verifying clients",
    r"-nobackup\b": "no backup",
    r"-detect-(\d+)s\b": r"\1 s timeout",
}


@dataclass(frozen=True, slots=True)
class Deployment:
    """One target of a run. It has no `descriptor` if it never started."""

    name: str
    """The name that commands and files use."""
    title: str
    """The full name that reports show. It is unique within the run."""
    descriptor: TargetDescriptor | None
    is_external: bool
    is_chain: bool
    has_trials: bool
    staleness_s: float | None
    """The most that the main read may lag behind the latest write, or None if that is
    unknown. It is infinite on a chain, whose nodes have no limit on lag.
    """
    has_verifying_clients: bool = False


@dataclass(frozen=True, slots=True)
class RunSetup:
    """A run's scenario, manifest and targets."""

    scenario: Scenario
    manifest: Manifest
    deployments: Sequence[Deployment]

    def deployment(self, name: str) -> Deployment:
        """Return the target with this name."""
        return next(one for one in self.deployments if one.name == name)

    def title(self, name: str) -> str:
        """Return the full name of a target."""
        return self.deployment(name).title

    @property
    def measured(self) -> list[Deployment]:
        """The targets with at least one trial."""
        return [one for one in self.deployments if one.has_trials]

    @property
    def workload(self) -> WorkloadProfile:
        """The description of the workload that was run."""
        return self.scenario.workload

    @property
    def wording(self) -> WorkloadWording:
        """The words with which reports describe the workload."""
        return workload_wording(self.workload)

    @property
    def allowance(self) -> CpuAllowance:
        """The CPU that each server had during the load sweep."""
        return self.manifest.allowance

    @property
    def margin(self) -> float:
        """The factor within which two figures count as equivalent."""
        return self.scenario.trials.equivalence_ratio

    @property
    def is_scaling_run(self) -> bool:
        """Whether the run is about the throughput of many setups on equal servers."""
        is_ranked = bool(self.allowance.method) and not self.scenario.faults
        return is_ranked and len(self.deployments) > SIDE_BY_SIDE_TARGETS_MAX


def run_setup(result: RunResult) -> RunSetup:
    """Describe a run's settings and targets."""
    manifest = result.typed_manifest
    titles = _unique_titles(result)
    deployments = [
        Deployment(
            name=target.name,
            title=titles[target.name],
            descriptor=target.descriptor,
            is_external=target.name in manifest.external_targets,
            is_chain=_is_chain_target(result, target),
            has_trials=bool(target.trials),
            staleness_s=_staleness_s(manifest, target),
            has_verifying_clients=target.has_verifying_clients,
        )
        for target in result.targets
    ]
    return RunSetup(result.scenario, manifest, deployments)


def count_roles(descriptor: TargetDescriptor) -> Counter[str]:
    """Count a target's servers by role, including validators that it only declares."""
    counts = Counter(component.role for component in descriptor.components)
    if descriptor.consensus is not None and descriptor.consensus.validators:
        counts["validator"] = descriptor.consensus.validators
    return counts


def _unique_titles(result: RunResult) -> dict[str, str]:
    external = result.typed_manifest.external_targets
    titles = {t.name: _title(t, t.name in external) for t in result.targets}
    uses = Counter(titles.values())
    for name, title in titles.items():
        if title != name and (uses[title] > 1 or name in external):
            titles[name] = f"{title} ({name})"
    return titles


def _title(target: TargetResult, is_external: bool) -> str:
    descriptor = target.descriptor
    if descriptor is None or descriptor.rung == "synthetic":
        return target.name
    counts = count_roles(descriptor)
    software = " ".join([descriptor.durability, *descriptor.software]).lower()
    is_postgresql = counts and (not is_external or "postgres" in software)
    if counts["validator"]:
        title = f"{counts['validator']}-validator blockchain"
    elif descriptor.world == "chain":
        title = "External blockchain"
    elif is_postgresql and descriptor.rung in TITLE_BY_TOPOLOGY:
        title = TITLE_BY_TOPOLOGY[descriptor.rung]
    else:
        title = "External HTTP service"
    # Users name external targets freely, so those names say nothing about the setup.
    options = [
        match.expand(suffix)
        for pattern, suffix in TITLE_SUFFIX_BY_NAME_PATTERN.items()
        if not is_external and (match := re.search(pattern, target.name))
    ]
    if followers := counts["follower"]:
        options.append("1 follower" if followers == 1 else f"{followers} followers")
    return f"{title} ({', '.join(options)})" if options else title


def _is_chain_target(result: RunResult, target: TargetResult) -> bool:
    """Return whether a target is a blockchain. For a target that never started, the
    answer is derived from its name.
    """
    if target.descriptor is not None:
        return target.descriptor.world == "chain"
    text = result.typed_manifest.target_as_requested(target.name)
    return text.startswith("validators-") or "chain=" in text.partition("://")[0]


def _staleness_s(manifest: Manifest, target: TargetResult) -> float | None:
    descriptor = target.descriptor
    if descriptor is not None and descriptor.world == "chain":
        return math.inf
    if (
        descriptor is None
        or descriptor.rung == "synthetic"
        or not descriptor.components
        or target.name in manifest.services
        or target.name in manifest.external_targets
    ):
        return None
    roles = Counter(component.role for component in descriptor.components)
    if has_caching_edges(target):
        return EDGE_STALENESS_S
    if descriptor.count_running("cache"):
        return CACHE_STALENESS_S
    return STANDBY_STALENESS_S if roles["database"] > 1 else WEB_SERVER_STALENESS_S


def has_caching_edges(target: TargetResult) -> bool:
    """Return whether edges cached the catalogue."""
    return any(trial.edge_hit_ratio is not None for trial in target.trials)
