"""The folder of one run and the files in it.

    runs/ID/manifest.json            machine, versions, seed and requested options
    runs/ID/scenario.toml            the scenario, as it was read
    runs/ID/targets/NAME/target.json status, descriptor and provisioning figures
    runs/ID/targets/NAME/knee-N/     raw samples of the load sweep's rounds and steps
    runs/ID/targets/NAME/trial-N/    raw samples: history, lag, components, events, ...
    runs/ID/targets/NAME/*.log       the output of the target's commands
    runs/ID/targets/NAME/hosts/      the logs from each host, with --cluster
    runs/ID/figures.json             every figure of the report, for programs
    runs/ID/report.html              computed only from the files above
    runs/latest -> ID

A first report.html is written while the run is still going on, so that file is no sign
that the run has ended. figures.json is written only when the run ends or is stopped.

A trial's folder has these files. An interrupted trial lacks trial.json; `--resume`
keeps its folder and repeats the trial under the next number.

    history.jsonl       every operation, one per line
    audit.json          every order, balance and stock level, as read back afterwards
    started.json        what was known before the load
    events.jsonl        the course of each fault, or why it was not injected
    components.jsonl    the state and CPU time of the components, every second
    lag.jsonl           the lag and CPU time of each load generator
    observations.jsonl  the blocks of a chain
    places.json         the components at each site
    by-hand.jsonl       faults that somebody injected from the live view
    trial.json          the seed, the provisioning, the load and the generators

Times in history.jsonl are nanoseconds since the start of the load: `intended_ns` (when
the operation should have begun), `sent_ns`, `accepted_ns` (a server confirmed receipt)
and `final_ns` (the outcome was known). `outcome` is ok, failed or unknown, and
`attempts` lists the requests. Latency is `final_ns - intended_ns`. CPU time is the
difference between the samples labelled `baseline_start` and `baseline_end`.

Each run gets a new folder. JSON files are written atomically. Samples are JSON lines
that are written as the buffer fills, so a killed benchmark can truncate only the last
line. Readers skip a partial last line and reject a broken one in the middle. Samples
are flushed to disk after the load and before trial.json is written, so a trial that has
this file survives a power loss.
"""

import gzip
import secrets
import time
import typing
from collections.abc import Iterator
from dataclasses import is_dataclass
from enum import Enum
from functools import cache
from pathlib import Path
from types import NoneType, UnionType
from typing import Any, Union, get_args, get_origin

import orjson

from chandlery.bench.errors import BenchError, StorageError, read_errors_as_bench_errors
from chandlery.common import documents
from chandlery.common.commands import ExitCode
from chandlery.common.durable_files import (
    PRIVATE_MODE,
    flush_tree,
    make_folder,
    open_durably,
    rename_durably,
)
from chandlery.common.redaction import format_redacted_error

MANIFEST_FILE = "manifest.json"
SCENARIO_FILE = "scenario.toml"
FIGURES_FILE = "figures.json"
RESULTS_FILE = "results.json"  # a published run has this instead of its samples
TABLE_FILE = "table.json"  # the rows that the live page shows while the run goes on
CHECKLIST_FILE = "checklist.json"  # the folder of a check has this instead
# The files of one trial:
HISTORY_FILE = "history.jsonl"
GENERATOR_LAG_FILE = "lag.jsonl"
COMPONENT_SAMPLES_FILE = "components.jsonl"
EVENTS_FILE = "events.jsonl"
BLOCK_OBSERVATIONS_FILE = "observations.jsonl"
# The operations in progress, for the live web page. It exists only during the load.
LIVE_STATE_FILE = "now.json"
# The log of faults that a user injected manually from the live web page.
MANUAL_ACTIONS_FILE = "by-hand.jsonl"
SITES_FILE = "places.json"  # the components at each site, if there are sites
# Names of the two ways to emulate network delay: per byte stream or per packet.
LINKS_DELAYED_BY_RELAY = "relay"
LINKS_DELAYED_PER_PACKET = "packets"
AUDIT_FILE = "audit.json"
# Trial metadata written before the load. An interrupted trial has this file, but no
# trial.json.
TRIAL_START_FILE = "started.json"
TRIAL_FILE = "trial.json"  # written last, so its presence marks a complete trial
# The manifest's description of load generators that ran on a dask cluster.
REMOTE_WORKERS_LABEL = "workers of a scheduler"
# The same, if the targets ran on the cluster too.
CLUSTER_WORKERS_LABEL = "hosts of the cluster"
HOST_UNRESPONSIVE_TIME_KEY = "host_silence_s"
CORES_USED_AT_IDLE_KEY = "idle_cores"
# The key under which a trial stores the CPU time of one catalogue read.
CPU_MS_PER_READ_KEY = "shelf_cpu_ms"
TRIAL_FOLDER_PREFIX = "trial"
SWEEP_PROBE_FOLDER_PREFIX = "knee"
# Size limit for reading a JSON file. It is large because audit.json holds every order.
JSON_FILE_BYTES_MAX = 1024**3
# The events that record the failure of a scenario's `inject` or `heal` command.
INJECT_FAILED_EVENT = "inject_failed"
HEAL_FAILED_EVENT = "heal_failed"
# The name under which a fault that a command injected appears instead of a component.
COMMAND_FAULT_LABEL = "by command"


class RunFolder:
    """Paths below one run's folder."""

    def __init__(self, path: Path) -> None:
        self.path = path

    @classmethod
    def create(cls, root: Path, name: str) -> RunFolder:
        """Create a run folder in `root`, and point `latest` to it."""
        path = root / f"{_folder_name_timestamp()}-{name}-{secrets.token_hex(2)}"
        try:
            make_folder(path, exist_ok=False)
            make_folder(path / "targets")
        except OSError as error:
            raise BenchError(
                f"{path}: {error.strerror}; name another folder with --out",
                ExitCode.STORAGE_ERROR,
            ) from None
        _update_latest_link(root, path.name)
        return cls(path)

    @classmethod
    def open(cls, path: Path) -> RunFolder:
        """Open an existing run, or raise BenchError if the path is not a run."""
        if not (path / MANIFEST_FILE).is_file():
            raise BenchError(
                f"{path} is not a run: it has no {MANIFEST_FILE}; name a folder below "
                "runs/"
            )
        return cls(path)

    def target_folder(self, name: str) -> Path:
        """Return a target's folder, creating it if necessary."""
        return _ensure_folder(self.path / "targets" / name)

    def trial_folder(self, target: str, number: int) -> Path:
        """Return a trial's folder, creating it if necessary."""
        return self._numbered_folder(target, TRIAL_FOLDER_PREFIX, number)

    def sweep_probe_folder(self, target: str, number: int) -> Path:
        """Return the folder of one load sweep measurement, creating it if necessary."""
        return self._numbered_folder(target, SWEEP_PROBE_FOLDER_PREFIX, number)

    def finished_measurement_folders(
        self, target: str, kind: str
    ) -> list[tuple[int, Path]]:
        """Return the numbers and folders of a target's completed measurements. `kind`
        is TRIAL_FOLDER_PREFIX for trials, or SWEEP_PROBE_FOLDER_PREFIX for load sweep
        measurements.
        """
        folders = self.numbered_folders(target, kind)
        return [(n, path) for n, path in folders if (path / TRIAL_FILE).is_file()]

    def interrupted_trials(self, target: str) -> list[tuple[int, Path]]:
        """Return the trials that were interrupted under load and have partial data."""
        folders = self.numbered_folders(target, TRIAL_FOLDER_PREFIX)
        return [
            (n, path)
            for n, path in folders
            if (path / TRIAL_START_FILE).is_file() and not (path / TRIAL_FILE).is_file()
        ]

    def numbered_folders(self, target: str, kind: str) -> list[tuple[int, Path]]:
        """Return the numbers and paths of a target's folders named `kind`-N, sorted by
        N. Folders with any other suffix are ignored.
        """
        folders = (self.path / "targets" / target).glob(f"{kind}-*")
        numbers = [(path.name.removeprefix(f"{kind}-"), path) for path in folders]
        return sorted((int(n), p) for n, p in numbers if n.isascii() and n.isdecimal())

    def _numbered_folder(self, target: str, prefix: str, number: int) -> Path:
        return _ensure_folder(self.target_folder(target) / f"{prefix}-{number}")


def _ensure_folder(folder: Path) -> Path:
    try:
        make_folder(folder)
    except OSError as error:
        raise StorageError(folder, error) from None
    return folder


def _folder_name_timestamp() -> str:
    """Return the current local time, formatted for a folder name."""
    return time.strftime("%Y%m%d-%H%M%S")


def open_or_create_results_folder(kind: str, run: Path | None, root: Path) -> Path:
    """Return the folder for the results of a command such as `cost` or `spof`.

    This is `run` if given, and otherwise a new folder in `root`. The `latest` symlink
    is not changed.
    """
    if run is not None:
        return RunFolder.open(run).path
    path = root / f"{_folder_name_timestamp()}-{kind}-{secrets.token_hex(2)}"
    try:
        make_folder(path, exist_ok=False)
    except OSError as error:
        raise BenchError(
            f"{path}: {error.strerror}; name another folder with --out",
            ExitCode.STORAGE_ERROR,
        ) from None
    return path


def write_json(
    path: Path, data: Any, private: bool = False, *, flush: bool = True
) -> None:
    """Write an indented JSON file durably. If `private` is set, only the owner can read
    it. On failure, raises StorageError and leaves any existing file unchanged.

    Pass `flush=False` during a measurement, in which the disk belongs to the target.
    """
    try:
        with open_durably(path, PRIVATE_MODE if private else None, flush=flush) as file:
            file.write(orjson.dumps(data, option=orjson.OPT_INDENT_2))
    except OSError as error:
        raise StorageError(path, error) from None


def flush_files(folder: Path) -> None:
    """Flush the samples and logs in a folder to disk. Raises StorageError."""
    try:
        flush_tree(folder)
    except OSError as error:
        raise StorageError(folder, error) from None


def read_json(path: Path) -> Any:
    """Read a JSON file. Raises BenchError if the file is missing or invalid."""
    try:
        size = path.stat().st_size
    except OSError as error:
        raise BenchError(
            f"{path}: {error.strerror}; the run's folder is incomplete",
            ExitCode.STORAGE_ERROR,
        ) from None
    with read_errors_as_bench_errors(ExitCode.STORAGE_ERROR):
        return documents.read_json(path, min(size, JSON_FILE_BYTES_MAX))


def _update_latest_link(root: Path, name: str) -> None:
    temp_link = root / f".latest-{name}"
    temp_link.symlink_to(name)
    rename_durably(temp_link, root / "latest")


get_type_hints = cache(typing.get_type_hints)


def to_json_data(value: object) -> Any:
    """Convert a value to JSON types. Objects such as histograms become null."""
    encoded = orjson.dumps(
        value, default=lambda _: None, option=orjson.OPT_NON_STR_KEYS
    )
    return orjson.loads(encoded)


def from_json_data(kind: Any, data: Any) -> Any:
    """Rebuild a value of type `kind` from JSON data.

    Missing dataclass fields take their defaults. Some objects, such as histograms, are
    stored as null. Those objects are restored as empty instances.
    """
    # Most values are plain strings and numbers, and inspecting their type is slow.
    if kind is Any or kind is type(data):
        return data
    type_args = get_args(kind)
    origin = get_origin(kind)
    if origin in (Union, UnionType):
        (inner_type,) = [arg for arg in type_args if arg is not NoneType]
        return None if data is None else from_json_data(inner_type, data)
    if origin is dict:
        return {
            from_json_data(type_args[0], key): from_json_data(type_args[1], value)
            for key, value in data.items()
        }
    if origin is list:
        return [from_json_data(type_args[0], item) for item in data]
    if origin is tuple:
        if type_args[-1] is Ellipsis:
            type_args = (type_args[0],) * len(data)
        return tuple(
            from_json_data(k, item) for k, item in zip(type_args, data, strict=True)
        )
    if isinstance(kind, type) and is_dataclass(kind):
        hints = get_type_hints(kind)
        names = hints.keys() & data.keys()
        return kind(**{name: from_json_data(hints[name], data[name]) for name in names})
    if kind in (int, float) or (isinstance(kind, type) and issubclass(kind, Enum)):
        return kind(data)
    is_class = isinstance(kind, type) and kind is not Any
    return kind() if data is None and is_class else data


def convert_json_or_raise[ValueT](
    data: Any, value_type: type[ValueT], problem: str
) -> ValueT:
    """Convert JSON data to type `value_type`. If it does not fit, raise BenchError with
    a message that begins with `problem`.
    """
    try:
        value: ValueT = from_json_data(value_type, data)
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        raise BenchError(
            f"{problem}: {format_redacted_error(error)}", ExitCode.STORAGE_ERROR
        ) from None
    return value


def iterate_complete_lines(path: Path) -> Iterator[bytes]:
    """Yield the complete lines of samples, whose file may be compressed or absent."""
    gzip_path = path.with_name(path.name + ".gz")
    if not path.exists() and not gzip_path.exists():
        return
    with path.open("rb") if path.exists() else gzip.open(gzip_path, "rb") as source:
        for line in source:
            if line.endswith(b"\n"):
                yield line
