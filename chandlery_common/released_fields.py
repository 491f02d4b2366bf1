"""Gives a documented dataclass a field under two names, because releases used both.

    @mirror_released_fields
    @dataclass(frozen=True, slots=True)
    class Result(ReleasedFields):
        cpu_time_s: float
        cpu_s: float = released_field("cpu_time_s")

Both names are real fields with the same value, so type checkers and `asdict` see both.
The constructor and `dataclasses.replace` accept either name.
"""

from dataclasses import InitVar, dataclass, field, fields
from functools import wraps
from typing import Any, TypeVar

CURRENT_NAME_KEY = "current_name"


@dataclass(frozen=True, slots=True)
class ReleasedFields:
    """The base class of frozen dataclasses that have released fields."""

    _original: InitVar[Any] = field(default=None, kw_only=True)
    """The instance that `dataclasses.replace` is copying. That function passes a field
    under both names, so only a comparison shows which of them the caller changed.
    """


DataclassT = TypeVar("DataclassT", bound=ReleasedFields)


def released_field(current_name: str) -> Any:
    """Declare a field that mirrors the field `current_name`."""
    return field(
        default=None,
        kw_only=True,
        repr=False,
        compare=False,
        metadata={CURRENT_NAME_KEY: current_name},
    )


def mirror_released_fields(cls: type[DataclassT]) -> type[DataclassT]:
    """Keep each released field of a dataclass equal to the field that it mirrors."""
    current_names = {
        item.name: item.metadata[CURRENT_NAME_KEY]
        for item in fields(cls)
        if CURRENT_NAME_KEY in item.metadata
    }
    owner: Any = cls
    initialize = owner.__init__

    @wraps(initialize)
    def initialize_with_either_name(
        self: Any, /, *positional: Any, _original: Any = None, **keywords: Any
    ) -> None:
        for released in current_names.keys() & keywords.keys():
            value = keywords.pop(released)
            current = current_names[released]
            if _original is None and keywords.get(current, value) != value:
                raise TypeError(
                    f"{cls.__name__} got different values for {current!r} and its "
                    f"earlier name {released!r}; pass only one of them"
                )
            if _original is None or value is not getattr(_original, released):
                keywords[current] = value
        initialize(self, *positional, **keywords)

    owner.__init__ = initialize_with_either_name
    owner._original = property(lambda self: self)
    for released, current in current_names.items():
        setattr(owner, released, _mirror(current))
    return cls


def _mirror(name: str) -> property:
    # Only the generated constructor and pickle assign to a frozen field, and they
    # assign the mirrored field too, so the setter has nothing to store.
    return property(lambda self: getattr(self, name), lambda self, value: None)
