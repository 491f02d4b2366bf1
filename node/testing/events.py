"""Decodes the logs of a contract or a transaction into events."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, TypeAlias

from chandlery.node.devchain.sources.interfaces import Abi, AbiEntry, Value
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.testing import abi

Log: TypeAlias = Mapping[str, Any]
"""A log as JSON-RPC returns it."""


class Event(Mapping[Any, Any]):
    """A decoded event, read as `event.amount`, `event["from"]` or `event[0]`.

    It equals a dict or a tuple of the same values.
    """

    __slots__ = ("__dict__", "__title")

    def __init__(self, name: str, fields: Mapping[str, Any]) -> None:
        self.__title = name
        # Event fields become attributes, so a field named `values` hides
        # Mapping.values.
        vars(self).update(fields)

    def __getitem__(self, key: Any) -> Any:
        fields = vars(self)
        return fields[key] if isinstance(key, str) else tuple(fields.values())[key]

    def __contains__(self, key: object) -> bool:
        return key in vars(self)

    def __iter__(self) -> Iterator[str]:
        return iter(vars(self))

    def __len__(self) -> int:
        return len(vars(self))

    def __eq__(self, other: object) -> bool:
        if isinstance(other, Mapping):
            return vars(self) == {key: other[key] for key in other}
        if isinstance(other, tuple | list):
            return list(vars(self).values()) == list(other)
        return NotImplemented

    def __hash__(self) -> int:
        return hash(frozenset(vars(self)))

    def __repr__(self) -> str:
        fields = ", ".join(f"{key}={value!r}" for key, value in vars(self).items())
        return f"{self.__title}({fields})"


class Hashed(bytes):
    """An indexed event argument of which the log stores only the hash.

    That applies to strings, bytes, arrays and structs. The object compares equal to the
    hash, and also to the original string or bytes value.
    """

    def __eq__(self, other: object) -> bool:
        raw = other.encode() if isinstance(other, str) else other
        if not isinstance(raw, bytes):
            return NotImplemented
        return bytes(self) in (bytes(raw), keccak256(bytes(raw)))

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = bytes.__hash__


class _Declared:
    """One event of an ABI."""

    def __init__(self, item: Mapping[str, Any]) -> None:
        self.entry = entry = AbiEntry.of(item)
        is_anonymous = item.get("anonymous")
        digest = keccak256(entry.signature.encode())
        self.topic = None if is_anonymous else f"0x{digest.hex()}"
        self._indexed = [field for field in entry.inputs if field.is_indexed]
        self._plain = [field for field in entry.inputs if not field.is_indexed]

    def decode(self, log: Log) -> Event | None:
        """Decode a log, or return None if it belongs to another event.

        Raises ValueError if the topics match this event but the data does not.
        """
        topics, data = list(log["topics"]), bytes.fromhex(log["data"][2:])
        if self.topic is not None and topics[:1] != [self.topic]:
            return None
        words = [bytes.fromhex(each[2:]) for each in topics[self.topic is not None :]]
        if len(words) != len(self._indexed):
            return None
        try:
            plain = abi.decode(self._plain, data)
            indexed = list(map(_indexed_value, self._indexed, words))
        except ValueError as error:
            if self.topic is None:
                return None
            message = f"a log does not fit the event {self.entry.signature}: {error}"
            raise ValueError(message) from None
        if self.topic is None and abi.encode(self._plain, plain) != data:
            return None
        sources = iter(plain), iter(indexed)
        values = [next(sources[field.is_indexed]) for field in self.entry.inputs]
        keys = abi.keys_of(self.entry.inputs)
        return Event(self.entry.name, dict(zip(keys, values, strict=True)))


def _indexed_value(field: Value, word: bytes) -> Any:
    is_hashed = field.kind in ("string", "bytes") or field.kind[-1] in ")]"
    return Hashed(word) if is_hashed else abi.decode([field], word)[0]


class Events:
    """The events of a contract or a transaction, looked up by name or signature.

    `events.Transfer` and `events["Transfer(address,address,uint256)"]` each return a
    list of Event, oldest first. A name includes all of its overloads. An undeclared
    event raises AttributeError, and a log that cannot be decoded unambiguously raises
    ValueError.
    """

    def __init__(
        self, entries: Abi, logs: Callable[[Sequence[str] | None], Sequence[Log]]
    ) -> None:
        """Create a lookup for the events that the ABI `entries` declares.

        `logs` is a function that fetches logs. Its argument is a list of event
        signature hashes, or None for all events. The function may also return logs of
        other events.
        """
        self.__declared = [
            _Declared(item) for item in entries if item.get("type") == "event"
        ]
        self.__logs = logs

    def __getitem__(self, name: str) -> list[Event]:
        if not isinstance(name, str):
            raise TypeError("events are selected by name, as in events.Transfer[-1]")
        name = name.replace(" ", "")
        wanted = [
            event
            for event in self.__declared
            if name in (event.entry.name, event.entry.signature)
        ]
        if not wanted:
            known = dict.fromkeys(event.entry.signature for event in self.__declared)
            raise AttributeError(f"there is no event {name}; known: {', '.join(known)}")
        topics = [event.topic for event in wanted if event.topic is not None]
        logs = self.__logs(topics if len(topics) == len(wanted) else None)
        found = (self.__decode(log, wanted) for log in logs)
        return [event for event in found if event is not None]

    def __getattr__(self, name: str) -> list[Event]:
        if name.startswith(("__", "_Events__")):
            raise AttributeError(name)
        return self[name]

    def __dir__(self) -> list[str]:
        return [event.entry.name for event in self.__declared]

    def __decode(self, log: Log, wanted: Sequence[_Declared]) -> Event | None:
        """Decode a log if it is one of the `wanted` events, and otherwise return None.

        Anonymous events are tried only if the log's first topic matches no other event.
        """
        first = next(iter(log["topics"]), "")
        candidates = [event for event in self.__declared if event.topic == first]
        candidates = candidates or [e for e in self.__declared if e.topic is None]
        fitting = {
            event.entry.signature: (event, decoded)
            for event in reversed(candidates)
            if (event in wanted or event.topic is None)
            and (decoded := event.decode(log)) is not None
        }
        found = [decoded for event, decoded in fitting.values() if event in wanted]
        if found and len(fitting) > 1:
            names = " or ".join(sorted(fitting))
            raise ValueError(f"an anonymous log may be {names}: read the raw logs")
        return found[0] if found else None
