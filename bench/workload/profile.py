"""Describes a workload as plain data, which can be stored and read without its code.

A run stores the profile as the `[workload]` table of its scenario. The analysis and the
report take the names of operations from it, and never import the workload's file.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated

from chandlery.common.settings import FieldCheck, OneOf

READ_OPERATION_KIND = "read"
WRITE_OPERATION_KIND = "write"
AUDIT_UNSUPPORTED_MESSAGE = "the workload has no read-back"
"""The reason that a trial stores instead of an audit."""
STRING_FIELD_CHECK = FieldCheck(
    is_valid=lambda value: isinstance(value, str), valid_value_description="a string"
)
STRING_LIST_FIELD_CHECK = FieldCheck(
    is_valid=lambda value: (
        isinstance(value, list) and all(map(STRING_FIELD_CHECK.is_valid, value))
    ),
    valid_value_description="a list of strings",
)
"""Unlike the default rules of the settings reader, these two accept empty values."""


@dataclass(frozen=True, slots=True)
class OperationProfile:
    """One named operation of a workload."""

    name: str
    kind: Annotated[str, OneOf(READ_OPERATION_KIND, WRITE_OPERATION_KIND)]
    weight: float = 1.0
    """How often the operation occurs, relative to the others."""
    needs: str = ""
    """An operation that must come earlier in the same session."""
    role: Annotated[str, STRING_FIELD_CHECK] = ""
    """The kind of user who performs the operation, or "" for every user."""


@dataclass(frozen=True, slots=True)
class Role:
    """A kind of user."""

    name: str
    share: float
    """How many of the users have this role, relative to the other roles."""


def users_by_role(roles: Sequence[Role], count: int) -> dict[str, range]:
    """Return the numbers of each role's users, and under "" those of all users.

    Every role gets one user, and then its share. A role's users are consecutive, so
    that they are spread evenly over the sites and the load generators.
    """
    users = {"": range(count)}
    total = sum(role.share for role in roles)
    start, share = 0, 0.0
    for number, role in enumerate(roles, 1):
        share += role.share
        stop = max(round(count * share / total), start + 1)
        stop = min(stop, count - len(roles) + number)
        users[role.name] = range(start, stop)
        start = stop
    return users


@dataclass(frozen=True, slots=True)
class SourceFileDigest:
    """The SHA-256 of a source file, whose path is relative to the workload's folder."""

    path: str
    sha256: str


@dataclass(frozen=True, slots=True)
class WorkloadProfile:
    """What the benchmark knows about a workload without running it."""

    name: str
    operations: tuple[OperationProfile, ...]
    counted: tuple[str, ...]
    """The operations to which throughput, the SLO and outages refer."""
    audited: Annotated[tuple[str, ...], STRING_LIST_FIELD_CHECK]
    """The writes that the audit looks for. On a service, that needs a read-back."""
    main_read: Annotated[str, STRING_FIELD_CHECK]
    """The read whose latency and CPU time reports show, or "" if there is no read."""
    noun: str
    """The word for one counted operation, such as "transfer"."""
    plural: str
    compares_values: bool = False
    """Whether the audit also holds each write's user, amount and quantity."""
    file: str = ""
    """The absolute path of the workload's file, or "" for the built-in workload."""
    digests: tuple[SourceFileDigest, ...] = ()
    """The workload's file, followed by the files next to it that it uses."""
    declared_name: Annotated[str, STRING_FIELD_CHECK] = ""
    """The `name` of the workload's service, if it has one."""
    roles: tuple[Role, ...] = ()

    def roles_of(self, steps: Collection[str]) -> set[str]:
        """Return the roles that a user needs for these operations."""
        return {op.role for op in self.operations if op.role and op.name in steps}

    @property
    def operation_names(self) -> tuple[str, ...]:
        """The names of all operations, in the order of their definition."""
        return tuple(operation.name for operation in self.operations)

    @property
    def write_operation_names(self) -> tuple[str, ...]:
        """The names of the operations that change the target's state."""
        return tuple(
            op.name for op in self.operations if op.kind == WRITE_OPERATION_KIND
        )

    @property
    def application_name(self) -> str:
        """What a sentence calls the application: its declared name, if it has one."""
        return self.declared_name or "the application"

    @property
    def is_builtin(self) -> bool:
        """Whether the workload is part of chandlery, rather than a user's file."""
        return not self.file


@dataclass(frozen=True, slots=True, repr=False)
class PreparedApplication:
    """The result of an application's `prepare` command: the database as SQL, and the
    copy of the application's folder in which it ran. On a cluster, that is an archive.
    """

    sql: bytes
    archive: bytes | None = None
    folder: Path | None = None


@dataclass(frozen=True, slots=True)
class UserApplication:
    """What a target needs in order to run a user's application.

    `command` starts one server of the user's service in `folder`, and is empty if the
    workload names none. A server is healthy if it answers a GET request for
    `health_path` with a status below 500. `private_files` are never copied to a
    cluster's hosts. `env`, `prepare`, `worker` and `shared_folders` are those of
    `ServiceWorkload`.
    """

    folder: Path
    command: tuple[str, ...] = ()
    health_path: str = "/health"
    private_files: tuple[Path, ...] = ()
    env: Mapping[str, str] = field(default_factory=dict, repr=False, hash=False)
    prepare: tuple[str, ...] = ()
    prepare_timeout_s: float = 600.0
    worker: tuple[str, ...] = ()
    prepared_by_folder: dict[Path, PreparedApplication] = field(
        default_factory=dict, repr=False, compare=False
    )
    """Copies of this object share the results, so each version is prepared once."""
    shared_folders: tuple[str, ...] | None = None
    stand_in: Path | None = None
    """A copy of `folder` that gets what would otherwise be written there."""

    @property
    def source_folder(self) -> Path:
        """The folder of which each start gets a copy, with the files of `prepare`."""
        prepared_folder = self.prepared.folder if self.prepared else None
        return self.stand_in or prepared_folder or self.folder

    @property
    def commands(self) -> dict[str, tuple[str, ...]]:
        """The declared commands, by the name of their attribute."""
        all_commands = {
            "command": self.command,
            "prepare": self.prepare,
            "worker": self.worker,
        }
        return {name: words for name, words in all_commands.items() if words}

    @property
    def prepared(self) -> PreparedApplication | None:
        """The result of `prepare`, once it has run."""
        return self.prepared_by_folder.get(self.folder)

    @property
    def needs_preparing(self) -> bool:
        """Whether there is a `prepare` command that has not run yet."""
        return bool(self.prepare) and self.prepared is None
