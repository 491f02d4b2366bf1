"""User-facing errors of `chandlery central`.

Each error message is one line that tells the user what to do next. The exit codes are
the same as for all `chandlery` commands: 1 for a failed check, 2 for a usage error, 3
for a command refused as unsafe, and 4 for a storage error.
"""

from chandlery.common.processes.children import SupervisionError

CentralError = SupervisionError


class UsageError(CentralError):
    """The command asked for something that does not exist or is not possible."""

    exit_code = 2


class UnsafeOperationError(CentralError):
    """The command was refused because it could harm data or a running system."""

    exit_code = 3


class StorageError(CentralError):
    """A disk or a database failed."""

    exit_code = 4
