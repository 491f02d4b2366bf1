"""Handles `--workload` and `--service`, for a new run and for a stored one.

A run stores its workload's path and the digests of its files, but no code. Only
`--resume` and `reproduce` execute the file again. They name it first, and refuse it if
it has changed.
"""

import hashlib
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from chandlery.bench.clients.interface import ProgressCallback
from chandlery.bench.errors import BenchError
from chandlery.bench.harness.loading import (
    WorkloadFile,
    load_workload,
    workload_files_changed_since_run,
)
from chandlery.bench.targets.spec import (
    TargetSpec,
    explain_incompatible_targets,
    parse_target,
)
from chandlery.bench.workload.profile import UserApplication, WorkloadProfile

SERVICE_DIGEST_KEY = "service_sha256"
"""The manifest's key for the digest of `--service`, which may contain a secret."""


@dataclass(frozen=True, slots=True)
class WorkloadOptions:
    """The values of `--workload` and `--service`."""

    path: Path | None = None
    service_command: str = ""

    @property
    def service_digest(self) -> str | None:
        """The SHA-256 of `--service`, or None without that option."""
        return (
            hashlib.sha256(self.service_command.encode()).hexdigest()
            if self.service_command
            else None
        )


NO_WORKLOAD_OPTIONS = WorkloadOptions()


@dataclass(frozen=True, slots=True)
class ChosenWorkload:
    """A user's workload, with what the targets need to run its application."""

    loaded_file: WorkloadFile
    application: UserApplication
    service_digest: str | None = None

    def supports_target_backend(self, spec: TargetSpec) -> bool:
        """Return whether the file has a class for the target's backend."""
        classes = {
            "chain": self.loaded_file.chain_workload_class,
            "central": self.loaded_file.service_workload_class,
        }
        return not spec.backend or classes[spec.backend] is not None

    def supported_targets(self, texts: Sequence[str]) -> tuple[str, ...]:
        """Return those of a scenario's targets that can run the workload. If none can,
        return all, so that their errors are reported.
        """
        usable = [text for text in texts if not self._target_errors(parse_target(text))]
        return tuple(usable or texts)

    def _target_errors(self, spec: TargetSpec) -> list[str]:
        if not self.supports_target_backend(spec):
            class_name = (
                "ChainWorkload" if spec.backend == "chain" else "ServiceWorkload"
            )
            name = self.loaded_file.source.path.name
            return [f"the target {spec.name} needs a {class_name}, and {name} has none"]
        return explain_incompatible_targets(
            [replace(spec, application=self.application)]
        )

    def compatibility_errors(self, specs: Sequence[TargetSpec]) -> list[str]:
        """Return a message for each target that cannot run the workload."""
        return [error for spec in specs for error in self._target_errors(spec)]


def apply_workload_to_targets(
    specs: Sequence[TargetSpec], workload: ChosenWorkload | None
) -> list[TargetSpec]:
    """Return the targets with the workload's application. Raises BenchError if one of
    them cannot run the workload, or needs one and there is none.
    """
    errors = (
        workload.compatibility_errors(specs)
        if workload
        else explain_incompatible_targets(specs)
    )
    if errors:
        raise BenchError("; ".join(errors))
    if workload is None:
        return list(specs)
    key_files = tuple(
        {Path(spec.accounts_file) for spec in specs if spec.accounts_file}
    )
    application = replace(workload.application, private_files=key_files)
    return [replace(spec, application=application) for spec in specs]


def load_chosen_workload(options: WorkloadOptions) -> ChosenWorkload | None:
    """Execute the file that `--workload` names. Return None for the built-in shop."""
    if options.path is None:
        if options.service_command:
            raise BenchError("--service needs --workload")
        return None
    file = load_workload(options.path)
    application = UserApplication(file.source.path.parent)
    if file.service_workload_class is not None:
        try:
            command = tuple(
                shlex.split(
                    options.service_command or file.service_workload_class.command
                )
            )
        except ValueError as error:
            raise BenchError(f"the service's command is incomplete: {error}") from None
        health_path = file.service_workload_class.health_path
        application = replace(application, command=command, health_path=health_path)
    elif options.service_command:
        raise BenchError(f"--service: {options.path} defines no ServiceWorkload")
    return ChosenWorkload(file, application, options.service_digest)


def load_stored_workload(
    profile: WorkloadProfile,
    manifest: Mapping[str, Any],
    run: Path,
    options: WorkloadOptions,
    progress: ProgressCallback,
) -> ChosenWorkload | None:
    """Execute the workload of the stored run in the folder `run`, if it is unchanged.
    `options` may say where the file is now.
    """
    if not profile.file:
        if options != NO_WORKLOAD_OPTIONS:
            raise BenchError(
                f"{run} measured the {profile.name}: leave out --workload and --service"
            )
        return None
    path = options.path or Path(profile.file)
    is_supplied = not path.is_absolute() or path.resolve().is_relative_to(run.resolve())
    if options.path is None and (is_supplied or not path.is_file()):
        raise BenchError(
            f"{run} used the workload {path}, which is missing or came with the run; "
            "name the file to execute with --workload"
        )
    if changed := workload_files_changed_since_run(profile, path):
        raise BenchError(
            f"{', '.join(map(str, changed))} changed after {run} was begun, so it is "
            "not executed: restore it, or begin a new run"
        )
    if manifest.get(SERVICE_DIGEST_KEY) != options.service_digest:
        raise BenchError(f"{run} was begun with another --service; repeat that option")
    progress(f"executing the workload {path}, which is unchanged")
    return load_chosen_workload(replace(options, path=path))
