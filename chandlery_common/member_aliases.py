"""Keeps the members of a class usable under their names from older releases.

`chandlery.common.former` applies this to each class that `former.txt` lists.
"""

from collections.abc import Mapping
from enum import EnumType
from functools import wraps
from typing import Any

NewNameByOldName = Mapping[str, str]


def add_member_aliases(owner: Any, renames: NewNameByOldName) -> None:
    """Give a class's members their former names too: as attributes, as keys of an enum,
    as keywords for the fields of a dataclass or named tuple, and for overriding.
    """
    for old, new in renames.items():
        setattr(owner, old, _MemberAlias(old, new))
        if isinstance(owner, EnumType) and new in owner.__members__:
            # Python has no public way to add an alias before 3.13.
            owner._member_map_[old] = owner[new]
    if issubclass(owner, tuple):
        _accept_former_named_tuple_keywords(owner, renames)
    else:
        _accept_former_dataclass_keywords(owner, renames)
    _forward_overrides_of_former_names(owner, renames)


def _is_users_class(cls: type) -> bool:
    # Our own classes may use a former name for something else.
    return not cls.__module__.startswith("chandlery.")


def _forward_overrides_of_former_names(owner: Any, renames: NewNameByOldName) -> None:
    """Let a user's subclass override a method or property under its former name.

    The user's classes in one hierarchy must all use the same name for a member.
    """
    fields = getattr(owner, "__dataclass_fields__", ())
    overridable = {
        old: new
        for old, new in renames.items()
        if hasattr(owner, new) and new not in fields
    }
    if not overridable:
        return
    own_hook = vars(owner).get("__init_subclass__")

    def init_subclass(subclass: Any, /, **keywords: Any) -> None:
        if own_hook is None:
            super(owner, subclass).__init_subclass__(**keywords)
        else:
            own_hook.__func__(subclass, **keywords)
        if _is_users_class(subclass):
            for old, new in overridable.items():
                base = next(c for c in subclass.__mro__ if vars(c).keys() & {old, new})
                if new not in vars(base) and _is_users_class(base):
                    setattr(subclass, new, vars(base)[old])

    owner.__init_subclass__ = classmethod(init_subclass)


def _accept_former_named_tuple_keywords(owner: Any, renames: NewNameByOldName) -> None:
    fields = getattr(owner, "_fields", ())
    renamed_fields = {old: new for old, new in renames.items() if new in fields}
    if not renamed_fields:
        return
    construct = owner.__new__
    replace = owner._replace
    new_tuple = tuple.__new__
    former_names = frozenset(renamed_fields)
    defaults_by_argument_count: dict[int, tuple[Any, ...]] = {}
    if "_fields" in vars(owner):  # A subclass may have a constructor of its own.
        defaults = tuple(owner._field_defaults.values())
        for given in range(len(defaults) + 1):
            omitted = defaults[given:]
            defaults_by_argument_count[len(fields) - len(omitted)] = omitted

    def rename_keywords(keywords: dict[str, Any]) -> None:
        for old in former_names.intersection(keywords):
            new = renamed_fields[old]
            if new in keywords:
                raise TypeError(f"{owner.__name__} got multiple values for {new!r}")
            keywords[new] = keywords.pop(old)

    @wraps(construct)
    def construct_with_former_keywords(
        cls: Any, /, *positional: Any, **keywords: Any
    ) -> Any:
        if not keywords:
            # Building the tuple here saves positional construction a second call.
            remaining = defaults_by_argument_count.get(len(positional))
            if remaining is not None:
                return new_tuple(cls, positional + remaining)
        elif not former_names.isdisjoint(keywords):
            rename_keywords(keywords)
        return construct(cls, *positional, **keywords)

    @wraps(replace)
    def replace_with_former_keywords(instance: Any, /, **keywords: Any) -> Any:
        if not former_names.isdisjoint(keywords):
            rename_keywords(keywords)
        return replace(instance, **keywords)

    owner.__new__ = staticmethod(construct_with_former_keywords)
    owner._replace = owner.__replace__ = replace_with_former_keywords


def _accept_former_dataclass_keywords(owner: Any, renames: NewNameByOldName) -> None:
    fields = getattr(owner, "__dataclass_fields__", ())
    renamed_fields = {old: new for old, new in renames.items() if new in fields}
    if not renamed_fields:
        return
    initialize = owner.__init__

    @wraps(initialize)
    def initialize_with_former_keywords(*positional: Any, **keywords: Any) -> None:
        if keywords:
            for old in renamed_fields.keys() & keywords.keys():
                keywords[renamed_fields[old]] = keywords.pop(old)
        initialize(*positional, **keywords)

    owner.__init__ = initialize_with_former_keywords


class _MemberAlias:
    """A descriptor that forwards a member's former name to its current name."""

    def __init__(self, former_name: str, name: str) -> None:
        self._former_name = former_name
        self._target_name = name

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        receiver = owner if instance is None else instance
        classes: tuple[Any, ...] = (owner or type(instance)).__mro__
        forwarded = [vars(cls).get(self._target_name) for cls in classes]
        for cls in reversed(classes):
            override = vars(cls).get(self._former_name)
            if override is not None and any(override is item for item in forwarded):
                # An override under the former name has called super(). It also has the
                # current name, so skip it, or it would call itself.
                return getattr(super(cls, receiver), self._target_name)
        return getattr(receiver, self._target_name)

    def __set__(self, instance: object, value: object) -> None:
        setattr(instance, self._target_name, value)

    def __delete__(self, instance: object) -> None:
        delattr(instance, self._target_name)
