"""Copies what a workload's setup has stored to the load generators.

A setup may store its results on `self`, in class attributes or in the global variables
of the workload's file. A generator executes the file anew, so it needs all three.
"""

import inspect
import pickle
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from chandlery.bench.errors import BenchError


def pickle_workload_state(workload: object, harness: Mapping[str, Any]) -> bytes:
    """Return the workload's state, together with the harness's own. Raises BenchError
    if `self` or a user's state holds something that cannot be copied.
    """
    stored = {f"self.{name}": value for name, value in vars(workload).items()}
    for name, value in {**stored, "user.state": harness}.items():
        if problem := _why_not_picklable(value):
            raise BenchError(
                f"{name} cannot be copied to the load generators ({problem}); store "
                "only plain data and contracts"
            )
    shared = [
        _picklable_variables(owner) for owner in _workload_module_and_classes(workload)
    ]
    return pickle.dumps((vars(workload), shared, harness))


def restore_workload_state(workload: object, state: bytes) -> Mapping[str, Any]:
    """Give a new workload object the saved state, and return the harness's part."""
    attributes, shared, harness = pickle.loads(state)
    vars(workload).update(attributes)
    for owner, variables in zip(
        _workload_module_and_classes(workload), shared, strict=True
    ):
        for name, value in variables.items():
            setattr(owner, name, value)
    return dict(harness)


@contextmanager
def temporary_state(workload: object, state: bytes) -> Iterator[None]:
    """Give a workload a saved state during the `with` block."""
    owners = _workload_module_and_classes(workload)
    attributes = dict(vars(workload))
    shared = [dict(vars(owner)) for owner in owners]
    vars(workload).clear()
    try:
        restore_workload_state(workload, state)
        yield
    finally:
        vars(workload).clear()
        vars(workload).update(attributes)
        for owner, variables in zip(owners, shared, strict=True):
            for name, value in variables.items():
                if vars(owner).get(name) is not value:
                    setattr(owner, name, value)


def _workload_module_and_classes(workload: object) -> list[object]:
    """Return the workload's module, and its classes that are defined there."""
    module = type(workload).__module__
    classes = [base for base in type(workload).__mro__ if base.__module__ == module]
    return [sys.modules[module], *classes]


def _picklable_variables(owner: object) -> dict[str, Any]:
    """Return the data in a module or class. A lock or the like stays behind."""
    return {
        name: value
        for name, value in vars(owner).items()
        if not (name.startswith("__") or callable(value) or inspect.ismodule(value))
        and not _why_not_picklable(value)
    }


def _why_not_picklable(value: object) -> str:
    try:
        pickle.loads(pickle.dumps(value))
    except Exception as error:  # `pickle` raises errors of many types.
        return str(error) or type(error).__name__
    return ""
