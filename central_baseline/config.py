"""The command-line settings of a shop deployment, and the files in its data directory.

The directory persists after the servers stop, and is tied to one topology (such as
"single" or "replicated"). Starting another topology in the directory is refused, so
that existing orders cannot be mistaken for those of a new shop.
"""

import fcntl
import math
import os
import re
import secrets
import shlex
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, fields
from pathlib import Path
from typing import IO, Any

from chandlery.central_baseline.addresses import (
    check_dsn,
    check_host,
    check_trusted_proxies,
    choose_free_port,
    is_port,
    parse_database_names,
)
from chandlery.central_baseline.delivery_keys import key_files
from chandlery.central_baseline.dsn import DatabaseAndRoleNames
from chandlery.central_baseline.errors import (
    StorageError,
    UnsafeOperationError,
    UsageError,
)
from chandlery.central_baseline.rungs import RUNGS, find_topology
from chandlery.common.documents import UnreadableInputError, read_json, write_json
from chandlery.common.durable_files import make_folder
from chandlery.common.ports import LOOPBACK_HOST, find_free_ports
from chandlery.common.processes.children import explain_why_shell_is_needed
from chandlery.common.processes.placement import MultiHostPlacement
from chandlery.common.service_variables import are_valid_variables
from chandlery.common.user_files import add_to_gitignore

MAX_CORES = 256
PREPARE_TIMEOUT_S = 600.0
# Maximum length of a Unix socket path, in bytes. The kernel allows 107, but HAProxy
# appends a suffix to the path to form a temporary name.
MAX_SOCKET_PATH_BYTES = 96
EXISTING_SERVER_TEXT = "committed by the existing PostgreSQL"
"""The words by which the descriptors of all releases say that the database is not the
shop's own.
"""
DIRECTORY_FORMAT_VERSION = 1
OWN_ETCD = "own"
EXTERNAL_ETCD = "etcd3"
ETCD_HOSTS_ENV_VAR = "CHANDLERY_ETCD_HOSTS"
SECRET_PATTERN = re.compile(r"[\w.~!$&()*+,;=-]+", re.ASCII)
"""Secrets are put into URLs and configuration files without escaping."""


@dataclass(frozen=True)
class DeploymentSettings:
    """The options of the command `chandlery central up`.

    An option that is None takes the default value of the chosen deployment topology.
    """

    rung: str
    folder: Path
    port: int | None = None
    servers: int | None = None
    replicas: int | None = None
    dcs: str = OWN_ETCD
    # Maximum number of web servers that the autoscaler may run. None disables
    # autoscaling.
    autoscale: int | None = None
    # This is an administrator's URL for an existing PostgreSQL server.
    database_dsn: str | None = field(default=None, repr=False)
    detection_s: float | None = None  # Failure detection timeout, in seconds.
    # Name of the database to use on an existing PostgreSQL server.
    database_name: str | None = None
    balancers: int | None = None
    host: str = (
        LOOPBACK_HOST  # The public port and the admin ports listen on this address.
    )
    trusted_proxies: Sequence[str] = ()
    cores: float | None = None  # The CPU allowance to which each server is sized.
    # The backup directory and its retention. None keeps the shop's present choice.
    backup: str | None = None
    backup_days: float | None = None
    no_backup: bool = False
    # A command that the web servers run instead of the shop, its working directory, and
    # the path of its health check.
    service: str | None = field(default=None, repr=False)
    service_dir: str | None = None
    service_health: str | None = None
    service_env: dict[str, str] = field(default_factory=dict, repr=False)
    service_worker: str | None = field(default=None, repr=False)
    # A command or an SQL file that fills the service's empty database.
    service_prepare: str | None = field(default=None, repr=False)
    service_sql: str | None = None
    service_prepare_timeout_s: float = PREPARE_TIMEOUT_S

    @property
    def database_names(self) -> DatabaseAndRoleNames:
        """The names of the shop's database and roles."""
        return parse_database_names(self.database_name, self.database_dsn)

    @property
    def uses_external_etcd(self) -> bool:
        """Whether the lease is in the user's etcd instead of the shop's own."""
        return self.dcs == EXTERNAL_ETCD

    @property
    def database_node_count(self) -> int:
        """The number of nodes of a database cluster, or 1 for a single server."""
        default = find_topology(self.rung).replica_count
        return 1 + (default if self.replicas is None else self.replicas)

    def validate(self) -> None:
        """Raise UsageError for a value out of range, or for an option that this
        topology would ignore.
        """
        topology = find_topology(self.rung).with_balancers(self.balancers)
        topology.check_counts(self.servers, self.replicas, self.autoscale)
        if self.port is not None and not is_port(self.port):
            raise UsageError(f"--port must be between 1 and 65535, not {self.port}")
        if self.cores is not None and not 0 < self.cores <= MAX_CORES:
            raise UsageError(
                f"--cores must be above 0 and at most {MAX_CORES}, not {self.cores:g}"
            )
        if self.uses_external_etcd and not topology.replica_count:
            raise UsageError(
                f"--dcs: {topology.name} has no database cluster, so it needs no lease"
            )
        if self.host != LOOPBACK_HOST:
            if topology.dns_regions:
                raise UsageError(
                    f"--host: {topology.name} emulates its regions on loopback "
                    "addresses; "
                    f"to deploy it, use `chandlery central manifests {topology.name}`"
                )
            check_host(self.host)
        check_trusted_proxies(self.trusted_proxies)
        if self.trusted_proxies and self.service is not None:
            raise UsageError("--trusted-proxy is for the shop; configure your service")
        if self.database_dsn is not None:
            check_dsn(self.database_dsn)
        parse_database_names(self.database_name, self.database_dsn)
        check_backup_options(
            self.backup, self.backup_days, self.no_backup, self.database_dsn
        )
        self._check_custom_app_options()

    def _check_custom_app_options(self) -> None:
        commands = {
            "--service": self.service,
            "--service-prepare": self.service_prepare,
            "--service-worker": self.service_worker,
        }
        if self.service is None:
            paths = (self.service_dir, self.service_health, self.service_sql)
            if self.service_env or {*paths, *commands.values()} != {None}:
                raise UsageError("the --service-* options need --service")
            return
        for flag, command in commands.items():
            if command is not None:
                split_custom_app_command(command, flag)
        if not are_valid_variables(self.service_env):
            raise UsageError("--service-env must be NAME=VALUE")
        if not 0 < self.service_prepare_timeout_s < math.inf:
            raise UsageError("--service-prepare-timeout-s must be a positive number")
        if self.service_sql is not None and self.service_prepare is not None:
            raise UsageError("give either --service-prepare or --service-sql")
        if not re.fullmatch(r"/[\w.~/?=&%:-]*", self.service_health or "/", re.ASCII):
            raise UsageError("the service's health check must be a path like /health")
        if self.database_dsn is not None:
            raise UsageError(
                "--service gets a database of the topology, so it cannot be combined "
                "with --database-dsn"
            )
        if self.service_dir is not None and not os.path.isdir(self.service_dir):
            raise UsageError(f"--service-dir: {self.service_dir} is not a directory")
        if self.service_sql is not None and not os.path.isfile(self.service_sql):
            raise UsageError(f"--service-sql: {self.service_sql} is not a file")

    def save(self, path: Path) -> None:
        document = {**asdict(self), "folder": str(self.folder)}
        # `write_json` makes the file readable only by its owner. This matters because
        # the database URL may contain a password.
        write_json(path, document)

    @classmethod
    def load(cls, path: Path) -> DeploymentSettings:
        stored = read_json_object(path)
        return cls(**{**stored, "folder": Path(stored["folder"])})


def check_backup_options(
    folder: str | None, days: float | None, is_off: bool, database_dsn: str | None
) -> None:
    """Raise UsageError unless the backup options fit together."""
    if days is not None and not 0 < days < math.inf:
        raise UsageError("--backup-days must be a positive number")
    if folder is not None and is_off:
        raise UsageError("give either --backup or --no-backup")
    if folder is not None and database_dsn is not None:
        raise UsageError(
            "--backup covers only the shop's own servers, not that of --database-dsn"
        )


def split_custom_app_command(command: str, flag: str = "--service") -> list[str]:
    """Split a service's command into words. Errors do not quote the command, because it
    may contain a secret.
    """
    try:
        argv = shlex.split(command)
    except ValueError as error:
        raise UsageError(f"the command of {flag} cannot be parsed: {error}") from None
    if not argv:
        raise UsageError(f"{flag} needs a command, such as 'node server.js'")
    if reason := explain_why_shell_is_needed(argv):
        raise UsageError(f"the command of {flag} {reason}")
    return argv


def read_json_object(path: Path) -> dict[str, Any]:
    """Read a JSON object. Raises StorageError if the file is missing or invalid."""
    try:
        document = read_json(path)
    except UnreadableInputError as error:
        raise StorageError(f"{path} is damaged: {error}") from None
    if not isinstance(document, dict):
        raise StorageError(f"{path} is damaged: it holds no JSON object")
    return document


def read_json_if_exists(path: Path) -> dict[str, Any] | None:
    """Read a JSON object from a file, or return None if the file does not exist."""
    return read_json_object(path) if path.exists() else None


@dataclass(frozen=True, repr=False)
class DatabasePasswords:
    """The database passwords of the superuser, the web tier and the auditor."""

    superuser: str
    shop: str
    auditor: str

    def for_role(self, role: str) -> str:
        return {"shop": self.shop, "auditor": self.auditor}.get(role, self.superuser)


@dataclass(frozen=True, repr=False)
class DeploymentSecrets(DatabasePasswords):
    """The passwords and tokens of a shop deployment. They are URL-safe, and are
    generated when the deployment first starts.
    """

    replication: str
    rewind: str
    admin_token: str

    @classmethod
    def generate(cls) -> DeploymentSecrets:
        return cls(*(secrets.token_urlsafe(24) for _ in range(6)))

    @classmethod
    def from_document(cls, document: object, path: Path) -> DeploymentSecrets:
        """Return the secrets that were read from `path`. Raises StorageError."""
        return cls(*(read_secret(document, key.name, path) for key in fields(cls)))


def read_secret(document: object, key: str, path: Path) -> str:
    """Return one secret of a JSON object. The StorageError names only the key."""
    value = document.get(key) if isinstance(document, dict) else None
    if not isinstance(value, str) or not SECRET_PATTERN.fullmatch(value):
        raise StorageError(
            f"{path}: {key}: a string of ASCII letters, digits and "
            "_.~!$&()*+,;=- is needed"
        )
    return value


class DirectoryLayout:
    """The paths of the files in a topology's directory."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder.absolute()
        self.runtime_dir = self.folder / "run"
        self.log_dir = self.folder / "logs"
        self.deployment_descriptor_file = self.folder / "descriptor.json"
        self.admin_config_file = self.folder / "admin.json"
        self.settings_file = self.runtime_dir / "settings.json"
        self.copy_lock_file = self.runtime_dir / "copy.lock"
        self.moved_file = self.folder / "moved.json"
        self._lock_file = self.runtime_dir / "lock"
        self._topology_file = self.folder / "rung.json"
        self._secrets_file = self.folder / "secrets.json"

    @property
    def control_socket(self) -> Path:
        """The path of the Unix socket on which the process supervisor accepts commands.

        Raises UsageError if the path is too long for a Unix socket.
        """
        default_path = self.runtime_dir / "control.sock"
        if len(os.fsencode(default_path)) <= MAX_SOCKET_PATH_BYTES:
            return default_path
        raise UsageError(
            f"{self.folder} is too deep for a Unix socket (at most "
            f"{MAX_SOCKET_PATH_BYTES} "
            "bytes with run/control.sock); choose a shorter --dir"
        )

    def log_file(self, name: str) -> Path:
        return self.log_dir / f"{name}.log"

    def stored_topology(self) -> str | None:
        """Return the name of the topology that uses this directory, or None if no
        topology has been started in it.
        """
        stored_name = (read_json_if_exists(self._topology_file) or {}).get("rung")
        if stored_name is None:
            return None
        if not isinstance(stored_name, str) or stored_name not in RUNGS:
            raise StorageError(
                f"{self._topology_file} is damaged: it names no topology"
            )
        return stored_name

    def stored_dcs(self) -> str:
        """Return whose etcd the shop has used, which is its own for a new shop."""
        configs = map(read_json_object, self.folder.glob("db*/patroni.json"))
        if (config := next(configs, None)) is not None:
            is_own = config.get("chandlery", {}).get("has_own_etcd")
            is_external = "etcd3" in config and not is_own
        else:
            is_external = self.dcs_of_last_start() == EXTERNAL_ETCD
        return EXTERNAL_ETCD if is_external else OWN_ETCD

    def dcs_of_last_start(self) -> object:
        """Return the lease store with which the shop was last up, or None."""
        return (read_json_if_exists(self.admin_config_file) or {}).get("dcs")

    def node_count_of_last_start(self) -> int:
        """Return the size of the cluster with which the shop was last up, or 0."""
        admin_config = read_json_if_exists(self.admin_config_file) or {}
        return len(admin_config.get("agents", ()))

    def has_run_own_database(self) -> bool:
        """Return whether the shop has been up, and not on an existing PostgreSQL."""
        try:
            descriptor = self.deployment_descriptor_file.read_bytes()
        except FileNotFoundError:
            return False
        return EXISTING_SERVER_TEXT.encode() not in descriptor

    def require_builtin_shop(self) -> None:
        """Raise UsageError if the topology runs a user's service."""
        if (read_json_if_exists(self.admin_config_file) or {}).get("service"):
            raise UsageError(
                f"the topology in {self.folder} runs a service, and this command needs "
                "the shop"
            )

    def claim_for_topology(self, rung: str) -> None:
        """Record that this data directory belongs to the deployment topology named in
        `rung`.

        Raises UnsafeOperationError if the directory is already used for something else.
        """
        try:
            make_folder(self.folder)
            record = read_json_if_exists(self._topology_file)
            if record is None:
                # An interrupted first start can leave the record's temporary file.
                draft = self.folder / f".{self._topology_file.name}.new"
                others = set(self.folder.iterdir()) - {draft} - key_files(self.folder)
                if not all(map(_is_empty_volume, others)):
                    raise UnsafeOperationError(
                        f"{self.folder} is not empty and not a topology's directory; "
                        "choose another --dir"
                    )
                write_json(
                    self._topology_file,
                    {"format": DIRECTORY_FORMAT_VERSION, "rung": rung},
                    0o644,
                )
            elif (
                self.stored_topology() != rung
                or record.get("format") != DIRECTORY_FORMAT_VERSION
            ):
                stored_name = self.stored_topology()
                mismatch = (
                    f"not '{rung}'" if stored_name != rung else "in another format"
                )
                raise UnsafeOperationError(
                    f"{self.folder} holds the topology '{stored_name}', {mismatch}; "
                    "choose another --dir"
                )
            if not self._secrets_file.exists():
                # Keep the passwords from being committed by accident.
                add_to_gitignore(self.folder, ["*"])
            self.runtime_dir.mkdir(exist_ok=True)
            self.log_dir.mkdir(exist_ok=True)
        except OSError as error:
            raise StorageError(
                f"{error.filename or self.folder} cannot be used: {error.strerror}"
            ) from error

    def lock(self) -> IO[str]:
        """Lock the directory for this supervisor process, and return the open lock
        file.

        Raises UnsafeOperationError if another supervisor already holds the lock.
        """
        lock_file = self._lock_file.open("a")
        try:
            fcntl.flock(lock_file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            lock_file.close()
            raise UnsafeOperationError(
                f"a supervisor already runs in {self.folder}; see "
                "'chandlery central status', or stop it with 'chandlery central down'"
            ) from error
        lock_file.truncate(0)
        lock_file.write(str(os.getpid()))
        lock_file.flush()
        return lock_file

    def supervisor_pid(self) -> int | None:
        """Return the pid of the supervisor running in this directory, or None."""
        if not self.is_locked():
            return None
        text = self._lock_file.read_text()
        return int(text) if text.isdigit() else None

    def is_locked(self) -> bool:
        """Return True if a supervisor is running in this directory."""
        if not self.runtime_dir.is_dir():
            return False
        with self._lock_file.open("a") as probe:
            try:
                fcntl.flock(probe, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return True
        return False

    def secrets(self, spread: MultiHostPlacement | None = None) -> DeploymentSecrets:
        """Load the topology's secrets, generating them on first use. If the shop has
        several hosts, they are derived from the secret that those hosts share.
        """
        document = read_json_if_exists(self._secrets_file)
        if document is not None:
            return DeploymentSecrets.from_document(document, self._secrets_file)
        if spread is None and any(self.folder.glob("*/data/global")):
            raise StorageError(
                f"{self._secrets_file} is missing: restore it, because new passwords "
                "would not open the existing database"
            )
        new_secrets = DeploymentSecrets.generate()
        if spread is not None:
            new_secrets = DeploymentSecrets(
                *map(spread.derive_password, asdict(new_secrets))
            )
        write_json(self._secrets_file, asdict(new_secrets))
        return new_secrets

    def load_or_allocate_ports(self, name: str, count: int) -> list[int]:
        """Return the ports of the named server. Free ports are chosen at the server's
        first start, and every later start reuses them.
        """
        path = self.folder / "ports.json"
        stored_ports: dict[str, list[int]] = read_json_if_exists(path) or {}
        if name in stored_ports:
            return _check_stored_ports(stored_ports[name], count, f"{path}: {name}")
        stored_ports[name] = find_free_ports(count)
        write_json(path, stored_ports, 0o644)
        return stored_ports[name]


def _is_empty_volume(path: Path) -> bool:
    """Return whether a path is a folder without data, such as a newly mounted disk."""
    return path.is_dir() and (
        path.name == "lost+found" or set(os.listdir(path)) <= {"lost+found"}
    )


def _check_stored_ports(ports: object, count: int, where: str) -> list[int]:
    if not (
        isinstance(ports, list) and len(ports) == count and all(map(is_port, ports))
    ):
        raise StorageError(f"{where}: a list of {count} port numbers is needed")
    for port in ports:
        try:
            choose_free_port(port)
        except UnsafeOperationError:
            raise UnsafeOperationError(
                f"{where}: port {port} is taken or forbidden; free it, because the "
                "cluster has stored its nodes' ports"
            ) from None
    return ports
