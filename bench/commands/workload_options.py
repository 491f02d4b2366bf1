"""Handles `--workload`, `--service` and `--variant`, for a new or a stored run.

A run stores its workload's path and the digests of its files, but no code. Only
`--resume`, `--into` and `reproduce` execute the file again. They name it first, and
refuse it if it has changed.
"""

import argparse
import hashlib
import os
import shlex
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Self

from chandlery.bench.clients.interface import ProgressCallback
from chandlery.bench.errors import BenchError
from chandlery.bench.harness.loading import (
    WorkloadFile,
    load_workload,
    workload_files_changed_since_run,
)
from chandlery.bench.harness.settings import read_declarations
from chandlery.bench.targets.spec import (
    TargetSpec,
    explain_incompatible_targets,
    parse_target,
)
from chandlery.bench.workload.profile import UserApplication, WorkloadProfile
from chandlery.bench.workload.variants import (
    VARIANT_NAME_PATTERN,
    VARIANT_NAME_RULE,
    VARIANT_SEPARATOR,
)

SERVICE_DIGEST_KEY = "service_sha256"
"""The manifest's key for the digest of `--service`, which may contain a secret."""
VARIANTS_DIGEST_KEY = "variants_sha256"
"""The same for all `--variant` options."""


@dataclass(frozen=True, slots=True)
class WorkloadOptions:
    """The values of `--workload`, `--service` and `--variant`."""

    path: Path | None = None
    service_command: str = ""
    variants: tuple[str, ...] = ()

    @classmethod
    def from_arguments(cls, arguments: argparse.Namespace) -> Self:
        """Return the options of a command line."""
        return cls(
            getattr(arguments, "workload", None),
            getattr(arguments, "service", ""),
            tuple(getattr(arguments, "variant", None) or ()),
        )

    @property
    def service_digest(self) -> str | None:
        """The SHA-256 of `--service`, or None without that option."""
        return (
            hashlib.sha256(self.service_command.encode()).hexdigest()
            if self.service_command
            else None
        )

    @property
    def variants_digest(self) -> str | None:
        """The SHA-256 of the `--variant` options, or None without any."""
        if not self.variants:
            return None
        text = shlex.join(sorted(self.variants))
        return hashlib.sha256(os.fsencode(text)).hexdigest()


NO_WORKLOAD_OPTIONS = WorkloadOptions()


@dataclass(frozen=True, slots=True)
class ChosenWorkload:
    """A user's workload, with what the targets need to run its application."""

    loaded_file: WorkloadFile
    application: UserApplication
    service_digest: str | None = None
    variants: Mapping[str, UserApplication] = field(default_factory=dict)
    """The versions of the application that the run compares, by name."""
    variants_digest: str | None = None

    def application_for(self, spec: TargetSpec) -> UserApplication:
        """Return the version of the application that a target runs."""
        return self.variants.get(spec.variant, self.application)

    def check_variants_are_used(self, specs: Sequence[TargetSpec]) -> None:
        """Raise BenchError if no target would start one of the variants."""
        used = {spec.variant for spec in specs if spec.kind == "central"}
        if unused := [name for name in self.variants if name not in used]:
            raise BenchError(
                f"--variant: no target runs {' or '.join(unused)}; add a topology, "
                "such as --target single"
            )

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
        if self.variants and spec.variant and spec.variant not in self.variants:
            return [f"{spec.name}: the variants are {', '.join(self.variants)}"]
        return explain_incompatible_targets(
            [replace(spec, application=self.application_for(spec))]
        )

    def compatibility_errors(self, specs: Sequence[TargetSpec]) -> list[str]:
        """Return a message for each target that cannot run the workload."""
        return [error for spec in specs for error in self._target_errors(spec)]


def targets_for_variants(
    texts: Sequence[str], options: WorkloadOptions
) -> tuple[str, ...]:
    """Repeat each topology that names no variant once for each `--variant`."""
    names = _parse_variants(options.variants)
    targets = []
    for text in texts:
        if (
            names
            and (spec := parse_target(text)).kind == "central"
            and not spec.variant
        ):
            targets += [f"{text}{VARIANT_SEPARATOR}{name}" for name in names]
        else:
            targets.append(text)
    return tuple(targets)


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
    workload.check_variants_are_used(specs)
    targets = []
    for spec in specs:
        application = replace(workload.application_for(spec), private_files=key_files)
        targets.append(replace(spec, application=application))
    return targets


def load_chosen_workload(options: WorkloadOptions) -> ChosenWorkload | None:
    """Execute the file that `--workload` names. Return None for the built-in shop."""
    has_service_option = bool(options.service_command or options.variants)
    flag = "--service" if options.service_command else "--variant"
    if options.path is None:
        if has_service_option:
            raise BenchError(f"{flag} needs --workload")
        return None
    file = load_workload(options.path)
    application = UserApplication(file.source.path.parent)
    if (service := file.service_workload_class) is not None:
        declared = read_declarations(service)
        command = _split_command(options.service_command or service.command)
        application = replace(
            application,
            command=command,
            health_path=service.health_path,
            env=declared.values["env"],
            prepare=_split_command(declared.values.get("prepare", ""), "prepare"),
            prepare_timeout_s=declared.values.get(
                "prepare_timeout_s", application.prepare_timeout_s
            ),
            worker=_split_command(declared.values.get("worker", ""), "worker"),
            shared_folders=declared.values.get("shared_folders"),
        )
    elif has_service_option:
        raise BenchError(f"{flag}: {options.path} defines no ServiceWorkload")
    variants = {
        name: _variant_of(application, name, value)
        for name, value in _parse_variants(options.variants).items()
    }
    return ChosenWorkload(
        file, application, options.service_digest, variants, options.variants_digest
    )


def _split_command(command: str, name: str = "command") -> tuple[str, ...]:
    try:
        return tuple(shlex.split(command))
    except ValueError as error:
        raise BenchError(f"the service's {name} is incomplete: {error}") from None


def _parse_variants(texts: Sequence[str]) -> dict[str, str]:
    """Return each variant's folder or command by name. Errors do not repeat the text,
    which may contain a secret.
    """
    values: dict[str, str] = {}
    for text in texts:
        name, _, value = text.partition("=")
        if not (VARIANT_NAME_PATTERN.fullmatch(name) and value.strip()):
            raise BenchError(
                "--variant must be NAME=FOLDER or NAME=COMMAND, with a name of "
                f"{VARIANT_NAME_RULE}"
            )
        if name in values:
            raise BenchError("two --variant options have the same name")
        values[name] = value
    if len(values) == 1:
        raise BenchError("give --variant once for each version, so at least twice")
    return values


def _variant_of(application: UserApplication, name: str, value: str) -> UserApplication:
    """Return the application with another folder, or else with another command."""
    if os.path.isdir(folder := os.path.expanduser(value)):
        return replace(application, folder=Path(folder).resolve())
    program, *arguments = command = _split_command(value)
    is_program = shutil.which(program) or os.path.isfile(application.folder / program)
    if not (arguments or is_program):
        raise BenchError(f"--variant {name}: there is no such folder or program")
    return replace(application, command=command)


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
                f"{run} measured the {profile.name}: leave out --workload, --service "
                "and --variant"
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
    if manifest.get(VARIANTS_DIGEST_KEY) != options.variants_digest:
        raise BenchError(f"{run} was begun with other --variant options; repeat them")
    progress(f"executing the workload {path}, which is unchanged")
    return load_chosen_workload(replace(options, path=path))
