"""The typed contents of a run's manifest.json, target.json and trial.json.

    manifest = read_typed_json(run / MANIFEST_FILE, Manifest, "is not a run's manifest")
    TrialMetadata.from_json(raw.metadata).repetition

A field's default is what it means that an earlier release did not store the key. Keys
that no reader needs are ignored.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Self

from chandlery.bench.results.allowance import CpuAllowance
from chandlery.bench.results.folder import REMOTE_WORKERS_LABEL, convert_json_or_raise


@dataclass(frozen=True, slots=True)
class MachineInfo:
    """The machine on which the benchmark ran."""

    cpu: str
    cores: int
    kernel: str = ""


@dataclass(frozen=True, slots=True)
class HttpClientCalibration:
    """The speed of the load generator's client against a server that does nothing."""

    requests_per_cpu_s: float
    floor_ms_p50: float | None = None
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
    left_out: tuple[SkippedTrial, ...] = ()
    lost_workers: tuple[LostWorker, ...] = ()
    resumed: tuple[float, ...] = ()
    resumed_with: tuple[RunResumption, ...] = ()

    @classmethod
    def from_json(cls, data: Mapping[str, Any], where: str = "manifest.json") -> Self:
        """Return the record of decoded JSON, or raise BenchError."""
        return convert_json_or_raise(data, cls, f"{where} is not a run's manifest")

    def requested_target_text(self, target: str) -> str:
        """Return a target as it was requested, or its name if that was not stored."""
        texts = dict(zip(self.targets, self.target_texts, strict=False))
        return texts.get(target, target)

    @property
    def external_targets(self) -> list[str]:
        """The targets that the benchmark measured, but did not start or stop."""
        return [
            name for name in self.targets if "=" in self.requested_target_text(name)
        ]

    @property
    def remote_generator_pool(self) -> LoadGeneratorPoolInfo | None:
        """The load generators, if they ran on other machines than the targets."""
        pool = self.generators
        return pool if pool is not None and pool.where == REMOTE_WORKERS_LABEL else None


@dataclass(frozen=True, slots=True)
class TargetMetadata:
    """A target's target.json. `missing` says why it was not measured completely."""

    descriptor: dict[str, Any] | None = None
    missing: str | None = None
    start_s: float | None = None
    failures: tuple[Any, ...] = ()
    is_sweep_finished: bool | None = None
    """Whether a load sweep that began has also ended; None if that was not stored."""


@dataclass(frozen=True, slots=True)
class DetectionTimeout:
    """One timeout by which a target detects a failure, such as "balancer 2 x 1 s".
    `seconds` is None if the target described it in another form.
    """

    name: str
    seconds: float | None
    text: str


DETECTION_TIMEOUT_PATTERN = re.compile(r"(.+?) (?:(\d+) x )?(\d+(?:\.\d+)?) s")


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
    host_silence_s: float | None = None
    given_up_s: float | None = None
    interrupted_s: float | None = None
    audit_error: str | None = None
    detection: str | None = None
    """The failure detection timeouts as text."""
    timeouts: tuple[DetectionTimeout, ...] = ()
    """The same timeouts as numbers, which earlier releases did not store."""

    @classmethod
    def from_json(cls, data: Mapping[str, Any], where: str = "trial.json") -> Self:
        """Return the record of decoded JSON, or raise BenchError."""
        return convert_json_or_raise(data, cls, f"{where} is not a trial's record")

    @property
    def totals_per_generator(self) -> list[LoadTotals]:
        """The totals of each load generator."""
        return [generator.load for generator in self.generators or ()] or [self.load]

    def detection_timeouts(self, described: str) -> tuple[DetectionTimeout, ...]:
        """Return the trial's detection timeouts. `described` is the descriptor's text,
        which is all that the earliest releases stored.
        """
        return self.timeouts or parse_detection_timeouts(self.detection or described)
