"""The typed contents of a run's manifest.json, target.json and trial.json.

    manifest = Manifest.from_json(MANIFEST.read(run / MANIFEST_FILE))
    TrialMetadata.from_json(raw.metadata).repetition

A field's default is what it means that the key is absent. Keys that no reader needs are
ignored.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Self

from chandlery.bench.results.allowance import CpuAllowance
from chandlery.bench.results.folder import REMOTE_WORKERS_LABEL, convert_json_or_raise
from chandlery.bench.workload.fitting import LoadFit


@dataclass(frozen=True, slots=True)
class MachineInfo:
    """The machine on which the benchmark ran."""

    cpu: str
    cores: int
    """The number of usable hardware threads."""
    kernel: str = ""
    cores_by_kind: tuple[int, ...] = ()
    """The number of physical cores of each kind, fastest first, if recorded."""
    quota_cores: float | None = None
    """The CPU limit of the benchmark's container or service."""
    filesystem: str = ""
    """The type of the file system on which local targets kept their data."""


@dataclass(frozen=True, slots=True)
class HttpClientCalibration:
    """The speed of the load generator's client against a server that does nothing."""

    requests_per_cpu_s: float
    floor_ms_p50: float | None = None
    """The latency that the client itself adds."""
    floor_ms_p99: float | None = None


@dataclass(frozen=True, slots=True)
class LoadGeneratorPoolInfo:
    """The number of load generator processes, and where they ran."""

    count: int
    where: str


@dataclass(frozen=True, slots=True)
class SkippedTrial:
    """A planned trial that was not run."""

    target: str
    load: str
    repetition: int
    reason: str


@dataclass(frozen=True, slots=True)
class LostWorker:
    """A measurement that was discarded because a worker was lost."""

    target: str
    trial: str
    reason: str


@dataclass(frozen=True, slots=True)
class RunResumption:
    """The release with which a run was resumed, if it began with another."""

    chandlery: str


@dataclass(frozen=True, slots=True)
class ServiceRecord:
    """The user's service that a target ran. `command` has `***` for possible secrets,
    whereas its digest covers all of it.
    """

    command: str
    command_sha256: str
    sha256_by_file: dict[str, str]
    commit: str


@dataclass(frozen=True, slots=True)
class Manifest:
    """A run's manifest.json: what was requested, on which machine and release."""

    run: str
    started_at: float
    seed: int
    targets: tuple[str, ...]
    machine: MachineInfo
    packages: dict[str, str] = field(default_factory=dict)
    target_texts: tuple[str, ...] = ()
    """The targets as they were requested, without secrets."""
    allowance: CpuAllowance = field(default_factory=CpuAllowance)
    calibration: HttpClientCalibration | None = None
    generators: LoadGeneratorPoolInfo | None = None
    cluster: dict[str, Any] | None = None
    services: dict[str, ServiceRecord] = field(default_factory=dict)
    """The user's service on each target that started one, by the target's name."""
    left_out: tuple[SkippedTrial, ...] = ()
    not_run: tuple[str, ...] = ()
    """What the scenario asks for, but the run's workload or targets do not allow."""
    lost_workers: tuple[LostWorker, ...] = ()
    resumed: tuple[float, ...] = ()
    resumed_with: tuple[RunResumption, ...] = ()
    load_fit: LoadFit | None = None
    is_finished: bool = True

    @classmethod
    def from_json(cls, data: Mapping[str, Any], where: str = "manifest.json") -> Self:
        """Return the record of decoded JSON, or raise BenchError."""
        return convert_json_or_raise(data, cls, f"{where} is not a run's manifest")

    def target_as_requested(self, target: str) -> str:
        """Return a target as it was requested, or its name if that was not stored."""
        texts = dict(zip(self.targets, self.target_texts, strict=False))
        return texts.get(target, target)

    @property
    def external_targets(self) -> list[str]:
        """The targets that the benchmark measured, but did not start or stop."""
        return [name for name in self.targets if "=" in self.target_as_requested(name)]

    @property
    def remote_generator_pool(self) -> LoadGeneratorPoolInfo | None:
        """The load generators, if they ran on other machines than the targets."""
        pool = self.generators
        return pool if pool is not None and pool.where == REMOTE_WORKERS_LABEL else None


@dataclass(frozen=True, slots=True)
class TargetMetadata:
    """A target's target.json. `missing` says why its results are incomplete."""

    descriptor: dict[str, Any] | None = None
    missing: str | None = None
    start_s: float | None = None
    is_sweep_finished: bool = False
    warnings: tuple[str, ...] = ()
    """What a user's service did that the figures do not show."""


@dataclass(frozen=True, slots=True)
class DetectionTimeout:
    """One timeout by which a target detects a failure, such as "balancer 2 x 1 s".
    `seconds` is None if the target described it in another form.
    """

    name: str
    seconds: float | None
    text: str


DETECTION_TIMEOUT_PATTERN = re.compile(
    r"(.+?) (?:(\d+) x )?(\d+(?:\.\d+)?) s(?: \(experimental\))?"
)


def parse_detection_timeouts(text: str) -> tuple[DetectionTimeout, ...]:
    """Parse the failure detection timeouts that a target's descriptor lists."""
    timeouts = []
    for entry in filter(None, text.split(", ")):
        if match := DETECTION_TIMEOUT_PATTERN.fullmatch(entry):
            seconds = int(match[2] or 1) * float(match[3])
            timeouts.append(DetectionTimeout(match[1], seconds, entry))
        else:
            timeouts.append(DetectionTimeout(entry, None, entry))
    return tuple(timeouts)


@dataclass(frozen=True, slots=True)
class LoadTotals:
    """The number of sessions that were started, and that had to be dropped."""

    sessions: int = 0
    dropped: int = 0
    skipped: int = 0
    """Number of operations that found nothing to do."""

    @property
    def dropped_session_fraction(self) -> float:
        """The fraction of all arrivals that was dropped."""
        arrivals = self.sessions + self.dropped
        return self.dropped / arrivals if arrivals else 0.0


@dataclass(frozen=True, slots=True)
class LoadGeneratorMetadata:
    """One load generator's share of a trial, and the offset of its clock."""

    load: LoadTotals = LoadTotals()
    clock_offset_ms: float = 0.0
    clock_known_to_ms: float = 0.0


@dataclass(frozen=True, slots=True)
class Observation:
    """How a target performed for a short time with a fixed number of clients."""

    clients: int
    sessions_per_s: float
    latency_s: float
    """The clients' time per successful session, which refusals raise too."""
    is_rate_limited: bool
    """Whether `knee.sessions_per_s_max` held back most sessions."""
    operation_latencies_s: dict[str, float] = field(default_factory=dict)
    """The mean latency of each operation that ended in this time."""


@dataclass(frozen=True, slots=True)
class ClosedLoopMetadata:
    """The course of a closed-loop load, which counts a target's peak throughput."""

    mix: str
    round_number: int
    clients: int = 0
    """The number of clients that saturates the target, or 0 while it is unknown."""
    machine_speed: float | None = None
    counted_period_s: tuple[float, float] | None = None
    """When the count began and ended, or None if the planned sessions ran out."""
    limited_by: str = ""
    """The limit of the benchmark's own that the load reached, if any."""
    ladder: tuple[Observation, ...] = ()
    """The readings at rising numbers of clients, from the first round of this mix."""
    counts: tuple[Observation, ...] = ()
    """The readings during the count of each round since that ladder."""


@dataclass(frozen=True, slots=True)
class HealthChange:
    """What a target reported about itself from `at_ns` after the start of the load."""

    at_ns: int
    is_degraded: bool
    """Whether a server was down, or a copy of the data was missing or unusable."""
    alarms: tuple[str, ...] = ()
    """The reports of damaged data or of a dishonest server, even if it is repaired."""


@dataclass(frozen=True, slots=True)
class TrialMetadata:
    """The trial.json of a trial or of a load sweep's probe. Published results keep only
    some of its keys.
    """

    seed: int = 0
    load_name: str = "declared"
    repetition: int = 1
    sessions_per_s: float | None = None
    load: LoadTotals = LoadTotals()
    generators: tuple[LoadGeneratorMetadata, ...] | None = None
    generator_scheduling: str = "unknown"
    provisioning: dict[str, Any] = field(default_factory=dict)
    reads: str = ""
    """How the clients checked the responses to their reads."""
    links: str = ""
    """How the delays between sites were emulated."""
    server_cores: float | None = None
    """The CPU allowance of each server during the load, or None without a limit."""
    cores_by_server: dict[str, float] = field(default_factory=dict)
    """The allowances that differ from `server_cores`."""
    tier_counters: dict[str, int] = field(default_factory=dict)
    """The database transactions and cache lookups of a closed-loop load."""
    of_peak: float | None = None
    """The trial's rate as a share of `peak_sessions_per_s`, if it was defined so."""
    peak_sessions_per_s: float | None = None
    closed_loop: ClosedLoopMetadata | None = None
    peak_fraction: float | None = None
    """The entry of `knee.steps` for which an open-loop step was run."""
    host_silence_s: float | None = None
    """The time for which a host of the cluster was unresponsive."""
    given_up_s: float | None = None
    load_ended_s: float | None = None
    """When the arrivals of a trial with faults ended. A repair can end them early."""
    interrupted_s: float | None = None
    has_audit: bool = True
    """Whether reading the writes back was part of this load."""
    audit_error: str | None = None
    timeouts: tuple[DetectionTimeout, ...] = ()
    """The timeouts by which the target detects a failure."""
    health: tuple[HealthChange, ...] = ()
    """The target's own reports, which are polled only in trials with a disaster."""

    @classmethod
    def from_json(cls, data: Mapping[str, Any], where: str = "trial.json") -> Self:
        """Return the record of decoded JSON, or raise BenchError."""
        return convert_json_or_raise(data, cls, f"{where} is not a trial's record")

    @property
    def totals_per_generator(self) -> list[LoadTotals]:
        """The totals of each load generator."""
        return [generator.load for generator in self.generators or ()] or [self.load]
