"""Adds the services `backup` and `restore` to a Compose deployment.

Both mount the backup directory of the host. `restore` also mounts every volume, and
runs only on request.
"""

import json
from dataclasses import asdict
from pathlib import Path

from chandlery.central_baseline.backup.archiver import ArchiverSettings
from chandlery.central_baseline.backup.component import (
    NAME,
    SETTINGS_FILE,
    BackupChoice,
)
from chandlery.central_baseline.delivery_keys import key_files
from chandlery.central_baseline.errors import UsageError
from chandlery.central_baseline.manifests.blueprint import (
    CONFIG_DIR,
    POSTGRES_BIN_DIR,
    POSTGRES_PORT,
    SCRATCH_DIR,
    ConfigFile,
    Container,
    DeploymentModel,
    DeploymentUnit,
    FirewallRule,
    HealthProbe,
    ManifestOptions,
)
from chandlery.central_baseline.record import RECORD_FILE, SECRETS_FILE, read_record

BACKUP_DIR = "/backup"
PACKAGE = "chandlery.central_baseline.backup"


def check_can_back_up(options: ManifestOptions, form: str) -> None:
    """Raise UsageError unless the generated `restore` could restore the deployment."""
    if form != "compose" or options.etcd_hosts or options.database_dsn:
        raise UsageError(
            "a backup needs --format compose, without --etcd and --database-dsn; "
            "otherwise use --no-backup"
        )


def add_backup_units(
    model: DeploymentModel, choice: BackupChoice, folder: Path, password: str
) -> None:
    """Extend the model of the manifests in `folder`. `password` is the superuser's."""
    databases = [u.name for u in model.units if u.role in ("database", "server")]
    settings = ArchiverSettings(
        folder=BACKUP_DIR,
        keep_days=choice.keep_days,
        topology=model.topology_name,
        shop="",
        key_folder=CONFIG_DIR,
        state_folder=SCRATCH_DIR,
        bin_dir=POSTGRES_BIN_DIR,
        servers=[f"{name}:{POSTGRES_PORT}" for name in databases],
        password=password,
        identity=read_record(folder)[0],
    )
    file = ConfigFile(SETTINGS_FILE, json.dumps(asdict(settings), indent=2), True)
    path = f"{CONFIG_DIR}/{SETTINGS_FILE}"
    helper = ("python", "-m", f"{PACKAGE}.container")
    keys = sorted({folder / SECRETS_FILE, folder / RECORD_FILE, *key_files(folder)})
    archiver = Container(
        "archiver",
        ("python", "-m", f"{PACKAGE}.archiver", path),
        HealthProbe("command", 0, argv=(*helper, "check", path)),
        (file, *(ConfigFile(key.name, key.read_text(), True) for key in keys)),
        mounts=(("bind", choice.folder, BACKUP_DIR),),
    )
    # The database units come first in the model, and the first of them gets the data.
    volumes = [unit.name for unit in model.units if unit.has_persistent_volume]
    restore = Container(
        "restore",
        (*helper, "restore", path, *(f"/volumes/{name}" for name in volumes)),
        files=(file,),
        memory_mb=512,
        mounts=(
            *archiver.mounts,
            *(("volume", f"{name}-state", f"/volumes/{name}") for name in volumes),
        ),
    )
    model.units += [
        DeploymentUnit(NAME, NAME, (archiver,)),
        DeploymentUnit("restore", "restore", (restore,)),
    ]
    model.firewall_rules += [
        FirewallRule(NAME, name, (POSTGRES_PORT,)) for name in databases
    ]
