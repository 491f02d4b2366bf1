"""The base class of workloads, and the decorators that mark their operations."""

import inspect
import math
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar, overload

from chandlery.bench.workload.profile import (
    READ_OPERATION_KIND,
    WRITE_OPERATION_KIND,
    Role,
)

OPERATION_WEIGHT_MIN = 1e-6
OPERATION_MARKER_ATTRIBUTE = "_chandlery_operation"
Function = Callable[..., Awaitable[Any]]
IdempotencyKey = str | bytes | int


class Workload[TargetT, UserT]:
    """An application's operations on one backend. Subclass `ChainWorkload` or
    `ServiceWorkload`, and mark methods with `@read` and `@write`.

    What the setup stores on `self` or in `user.state` is copied to every load
    generator, so `pickle` must be able to save it.
    """

    noun = ""
    """The word for one write in reports. The default is the name of the only write."""
    users: Sequence[str] = ()
    """The `id` of every user. It is set before `setup` runs."""
    roles: ClassVar[Mapping[str, float]] = {}
    """The kinds of user, each with its share of the users, such as
    `{"retailer": 1, "supplier": 3}`.
    """
    users_by_role: Mapping[str, Sequence[str]]
    """The `id` of each role's users. It is set before `setup` runs."""

    async def setup(self, target: TargetT, /) -> None:
        """Prepare the target before the load, such as by deploying a contract."""

    async def setup_user(self, user: UserT, /) -> None:
        """Prepare one user before the load, such as by signing in."""

    async def read_back(self, target: TargetT, /) -> Iterable[IdempotencyKey]:
        """Return the key or id of every write that the target has applied, once for
        each time that it was applied. Without this method, a service is not audited.
        A service may instead set `read_back` to an SQL query with one column.
        """
        raise NotImplementedError


@dataclass(frozen=True, slots=True)
class OperationDefinition:
    """A method that is marked with `@read` or `@write`."""

    function: Function
    kind: str
    weight: float
    is_audited: bool
    role: str = ""
    is_idempotent: bool = field(default=True, compare=False)
    """This may differ between backends, because a transaction can always be resent."""


@overload
def read[FunctionT: Function](function: FunctionT, /) -> FunctionT: ...
@overload
def read[FunctionT: Function](
    weight: float = 1, *, role: str = ""
) -> Callable[[FunctionT], FunctionT]: ...
def read(weight: Any = 1, *, role: str = "") -> Any:
    """Mark an `async` method as an operation that changes nothing. `weight` is how
    often the operation occurs, relative to the others. With `role`, only the users of
    that one of the workload's `roles` perform it.
    """
    return _operation_decorator(READ_OPERATION_KIND, weight, role, is_audited=False)


@overload
def write[FunctionT: Function](function: FunctionT, /) -> FunctionT: ...
@overload
def write[FunctionT: Function](
    weight: float = 1, *, role: str = "", audit: bool = True, idempotent: bool = True
) -> Callable[[FunctionT], FunctionT]: ...
def write(
    weight: Any = 1, *, role: str = "", audit: bool = True, idempotent: bool = True
) -> Any:
    """Mark an `async` method as an operation that changes the target's state.
    `weight` and `role` are as for `read`.

    For the audit, a write to a service stores `user.key`, or returns the id or ids of
    the records that it created. `audit=False` leaves a write out of the audit. With
    `idempotent=False`, an HTTP request that may have been applied is not sent again,
    and its outcome counts as unknown.
    """
    return _operation_decorator(WRITE_OPERATION_KIND, weight, role, audit, idempotent)


def _operation_decorator(
    kind: str, weight: Any, role: str, is_audited: bool, is_idempotent: bool = True
) -> Any:
    if callable(weight):  # The decorator was used without parentheses.
        return _operation_decorator(kind, 1, role, is_audited, is_idempotent)(weight)
    if not _is_weight(weight):
        raise ValueError(f"a weight must be a positive number, not {weight!r}")

    def decorate(function: Function) -> Function:
        if not inspect.iscoroutinefunction(function):
            raise TypeError(
                f"@{kind} needs an `async def` method without `yield`, because all "
                "users share one event loop"
            )
        definition = OperationDefinition(
            function, kind, float(weight), is_audited, role, is_idempotent
        )
        setattr(function, OPERATION_MARKER_ATTRIBUTE, definition)
        return function

    return decorate


def workload_operations(workload: type[Any]) -> dict[str, OperationDefinition]:
    """Return the operations of a class and its bases, by name, in definition order."""
    members: dict[str, Any] = {}
    for base in reversed(workload.__mro__):
        members |= vars(base)
    return {
        name: replace(op, function=member)
        for name, member in members.items()
        if inspect.isfunction(member)
        and (op := getattr(member, OPERATION_MARKER_ATTRIBUTE, None))
    }


def workload_roles(workload: type[Any]) -> tuple[Role, ...]:
    """Return the roles of a class, in an order that is the same on both backends. An
    operation or other data of the name `roles` declares none.
    """
    shares = workload.roles if isinstance(workload.roles, Mapping) else {}
    if not all(
        isinstance(name, str) and name and _is_weight(shares[name]) for name in shares
    ):
        return ()
    return tuple(Role(name, float(shares[name])) for name in sorted(shares))


def _is_weight(value: object) -> bool:
    return isinstance(value, int | float) and OPERATION_WEIGHT_MIN <= value < math.inf


def overrides_hook(workload: type[Any], method: str) -> bool:
    """Return whether a class overrides one of the optional methods of `Workload`."""
    return getattr(workload, method) is not getattr(Workload, method)
