"""A shop's record of what it is: its identity, and the options that decide where its
data is and what it serves.

The directories of `central up` and `central manifests` hold it in `record.json`. An
option that a command omits keeps its recorded value. A shop never changes between its
own and an existing database, or between the candle shop and a service, because it would
then serve an empty database.
"""

import hashlib
from dataclasses import replace
from pathlib import Path
from typing import Any

from chandlery.central_baseline.config import (
    DeploymentSettings,
    DirectoryLayout,
    read_json_if_exists,
)
from chandlery.central_baseline.errors import StorageError, UnsafeOperationError
from chandlery.common.documents import write_json

FORMAT_VERSION = 1
RECORD_FILE = "record.json"
SECRETS_FILE = "secrets.json"
DATA_OPTIONS = ("database_dsn", "database_name", "replicas")
SERVICE_OPTIONS = (
    *("service", "service_dir", "service_health", "service_env", "service_worker"),
    *("service_prepare", "service_sql", "service_prepare_timeout_s"),
)
UNKNOWN = ""
"""The value of an option that a shop was given before it had a record."""


def identity_from_secrets(secrets: dict[str, Any]) -> str:
    """Return the identity that a shop gets from its first `secrets.json`."""
    password = secrets.get("rung", secrets).get("superuser")  # Manifests nest it.
    return hashlib.sha256(f"identity {password}".encode()).hexdigest()[:32]


def read_record(folder: Path) -> tuple[str, dict[str, Any]]:
    """Return a shop's identity and options. Both are empty for a new shop. Raises
    StorageError.
    """
    match read_json_if_exists(folder / RECORD_FILE):
        case {"format": 1, "identity": str(identity), "options": dict(options)}:
            return identity, options
        case dict():
            raise StorageError(
                f"{folder / RECORD_FILE} is damaged, or needs a newer chandlery"
            )
    layout = DirectoryLayout(folder)
    options = {}
    if descriptor := read_json_if_exists(layout.deployment_descriptor_file):
        is_service = "service" in (read_json_if_exists(layout.admin_config_file) or {})
        options = {
            "rung": descriptor.get("rung"),
            "database_dsn": None if layout.has_run_own_database() else UNKNOWN,
            "service": UNKNOWN if is_service else None,
        }
    secrets = read_json_if_exists(folder / SECRETS_FILE)
    return (identity_from_secrets(secrets) if secrets else ""), options


def write_record(folder: Path, options: dict[str, Any]) -> None:
    """Record the options of a shop that has its secrets. They may be secret too."""
    identity, _ = read_record(folder)
    record = {"format": FORMAT_VERSION, "identity": identity, "options": options}
    if record != read_json_if_exists(folder / RECORD_FILE):
        write_json(folder / RECORD_FILE, record)


def complete_options(folder: Path, given: dict[str, Any]) -> dict[str, Any]:
    """Replace each None with the recorded value. Raises UnsafeOperationError if the
    options describe another kind of shop.
    """
    _, recorded = read_record(folder)
    options = {
        name: recorded.get(name) or None if value is None else value
        for name, value in given.items()
    }
    for name in {"database_dsn", "service"} & given.keys() & recorded.keys():
        if (options[name] is None) != (recorded[name] is None):
            raise UnsafeOperationError(
                f"the shop in {folder} was set up "
                f"{'with' if options[name] is None else 'without'} "
                f"--{name.replace('_', '-')}. Use it in the same way, or choose "
                "another directory for a new shop"
            )
    return options


def complete_settings(settings: DeploymentSettings) -> DeploymentSettings:
    """Return the settings of `up` with the recorded options. A new --service replaces
    all of the service's options. Raises like `complete_options`.
    """
    given = {name: getattr(settings, name) for name in (*DATA_OPTIONS, "service")}
    options = complete_options(settings.folder, given)
    if settings.service is not None:
        options["service_dir"] = settings.service_dir or str(Path.cwd())
    elif options["service"] is not None:
        settings.validate()  # It refuses the other options of a service on their own.
        _, recorded = read_record(settings.folder)
        options |= {name: recorded[name] for name in SERVICE_OPTIONS}
    return replace(settings, **options)


def record_settings(settings: DeploymentSettings) -> None:
    """Record the options with which a shop is up."""
    names = (*DATA_OPTIONS, *SERVICE_OPTIONS)
    write_record(settings.folder, {name: getattr(settings, name) for name in names})
