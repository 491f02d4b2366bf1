"""Decodes the logs of a contract or a transaction into events."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Protocol, Self, TypeAlias

from chandlery.contract_testing.sources.interfaces import Abi, AbiEntry, AbiParameter
from chandlery.contract_testing.testing import abi
from chandlery.contract_testing.testing.comparable import parse_hex_bytes
from chandlery.node.primitives.keccak import keccak256

Log: TypeAlias = Mapping[str, Any]
"""A log as JSON-RPC returns it."""
MAX_CACHED_ABIS = 2_000


class Event(Mapping[Any, Any]):
    """A decoded event, read as `event.amount`, `event["from"]` or `event[0]`.

    It equals a dict or a tuple of the same values, but never an event of another type.
    `event.emitter` is the address of the contract that emitted it, as is
    `event.address` unless a field has that name. `event.event_name` is its name.
    """

    __slots__ = ("__dict__", "__emitter", "__has_names", "__signature", "__title")

    def __init__(
        self,
        name: str,
        fields: Mapping[str, Any],
        emitter: str | None = None,
        has_names: bool = True,
        signature: str = "",
    ) -> None:
        self.__signature = signature
        self.__title = name
        self.__emitter = emitter
        self.__has_names = has_names
        # Event fields become attributes, so a field named `values` hides
        # Mapping.values.
        vars(self).update(fields)

    def __getattr__(self, name: str) -> Any:
        if name.startswith(("__", "_Event__")):
            raise AttributeError(name)
        if name == "event_name":
            return self.__title
        if name in ("address", "emitter") and self.__emitter is not None:
            return abi.to_address(self.__emitter)
        raise AttributeError(self.__missing(name))

    def __missing(self, name: str) -> str:
        if self.__has_names:
            return f"no field {name}; the fields are {', '.join(vars(self))}"
        return (
            f"the field names of this {self.__title} are unknown, because no ABI is "
            f"known for its emitter {self.__emitter}: read the fields by position, or "
            "name the ABI with contract(name, address)"
        )

    def __getitem__(self, key: Any) -> Any:
        fields = vars(self)
        if isinstance(key, str) and key not in fields:
            raise KeyError(self.__missing(key))
        return fields[key] if isinstance(key, str) else tuple(fields.values())[key]

    def __contains__(self, key: object) -> bool:
        return key in vars(self)

    def __iter__(self) -> Iterator[str]:
        return iter(vars(self))

    def __len__(self) -> int:
        return len(vars(self))

    def __eq__(self, other: object) -> bool:
        if isinstance(other, Event):
            # An event that a test has constructed has a name, but no signature.
            signatures = {self.__signature, other.__signature} - {""}
            if self.__title != other.__title or len(signatures) > 1:
                return False
        if isinstance(other, Mapping):
            if not self.__has_names and set(other) != set(self):
                raise TypeError(self.__missing(""))
            return vars(self) == {key: other[key] for key in other}
        if isinstance(other, tuple | list):
            return list(vars(self).values()) == list(other)
        return NotImplemented

    def __hash__(self) -> int:
        return hash(frozenset(vars(self)))

    def __repr__(self) -> str:
        fields = ", ".join(f"{key}={value!r}" for key, value in vars(self).items())
        return f"{self.__title}({fields})"


class HashedIndexedArgument(bytes):
    """An indexed event argument of which the log stores only the hash.

    That applies to strings, bytes, arrays and structs. The object compares equal to the
    hash, as bytes or as a hex string, and also to the original value.
    """

    _abi_parameter: AbiParameter

    def __new__(cls, word: bytes, field: AbiParameter | None = None) -> Self:
        hashed = super().__new__(cls, word)
        hashed._abi_parameter = field or AbiParameter("bytes", "", ())
        return hashed

    def __eq__(self, other: object) -> bool:
        raw = parse_hex_bytes(other) if isinstance(other, str) else other
        if isinstance(raw, bytes) and bytes(self) == bytes(raw):
            return True
        text = other.encode(errors="surrogateescape") if isinstance(other, str) else raw
        if isinstance(text, bytes) and bytes(self) == keccak256(bytes(text)):
            return True
        try:
            return bytes(self) == abi.hash_indexed_argument(self._abi_parameter, other)
        except abi.ArgumentError:
            return NotImplemented

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = bytes.__hash__


class _DeclaredEvent:
    """One event of an ABI."""

    def __init__(self, item: Mapping[str, Any]) -> None:
        self.abi_entry = entry = AbiEntry.from_json(item)
        is_anonymous = item.get("anonymous")
        digest = keccak256(entry.signature.encode())
        self.topic = None if is_anonymous else f"0x{digest.hex()}"
        self._indexed_inputs = [field for field in entry.inputs if field.is_indexed]
        self._unindexed_inputs = [
            field for field in entry.inputs if not field.is_indexed
        ]

    def matches_topics(self, log: Log) -> bool:
        """Return whether a log has this event's signature hash and number of topics."""
        topics = log["topics"]
        return (
            topics[:1] == [self.topic] and len(topics) == len(self._indexed_inputs) + 1
        )

    def decode(self, log: Log) -> Event | None:
        """Decode a log, or return None if it belongs to another event.

        Raises ValueError if the topics match this event but the data does not.
        """
        topics = list(log["topics"])
        data = bytes.fromhex(log["data"][2:])
        if self.topic is not None and topics[:1] != [self.topic]:
            return None
        indexed_topics = [
            bytes.fromhex(topic[2:]) for topic in topics[self.topic is not None :]
        ]
        if len(indexed_topics) != len(self._indexed_inputs):
            return None
        try:
            data_values = abi.decode(self._unindexed_inputs, data)
            indexed = list(
                map(_decode_indexed_argument, self._indexed_inputs, indexed_topics)
            )
        except ValueError as error:
            if self.topic is None:
                return None
            message = (
                f"a log does not fit the event {self.abi_entry.signature}: {error}"
            )
            raise ValueError(message) from None
        if (
            self.topic is None
            and abi.encode(self._unindexed_inputs, data_values) != data
        ):
            return None
        sources = iter(data_values), iter(indexed)
        values = [next(sources[field.is_indexed]) for field in self.abi_entry.inputs]
        keys = abi.parameter_names(self.abi_entry.inputs)
        return Event(
            self.abi_entry.name,
            dict(zip(keys, values, strict=True)),
            log.get("address"),
            signature=self.abi_entry.signature,
        )


def _decode_indexed_argument(field: AbiParameter, word: bytes) -> Any:
    is_hashed = (
        field.canonical_type in ("string", "bytes") or field.canonical_type[-1] in ")]"
    )
    return (
        HashedIndexedArgument(word, field)
        if is_hashed
        else abi.decode([field], word)[0]
    )


class _EventDecoder:
    """The events of one ABI."""

    def __init__(self, entries: Abi) -> None:
        self.abi_entries = entries
        self.events = [
            _DeclaredEvent(item) for item in entries if item.get("type") == "event"
        ]

    def find_events_by_name(self, name: str) -> list[_DeclaredEvent]:
        """Return the events with this name or signature."""
        return [
            e for e in self.events if name in (e.abi_entry.name, e.abi_entry.signature)
        ]

    def events_matching_log(
        self, log: Log, with_anonymous: bool = True
    ) -> list[_DeclaredEvent]:
        """Return the events that a log may be.

        Anonymous events are tried only if the log's first topic matches no other event.
        """
        if matches := [event for event in self.events if event.matches_topics(log)]:
            return matches
        first_topic = next(iter(log["topics"]), "")
        if not with_anonymous or any(
            event.topic == first_topic for event in self.events
        ):
            return []
        anonymous = (event for event in self.events if event.topic is None)
        return [event for event in anonymous if event.decode(log) is not None]


_event_decoder_cache: dict[int, _EventDecoder] = {}
"""Decoders by the `id` of their ABI, which each decoder keeps alive."""


def _event_decoder_for(entries: Abi) -> _EventDecoder:
    if (decoder := _event_decoder_cache.get(id(entries))) is None:
        if len(_event_decoder_cache) >= MAX_CACHED_ABIS:
            _event_decoder_cache.clear()
        decoder = _event_decoder_cache[id(entries)] = _EventDecoder(entries)
    return decoder


def decode_declared_event(entries: Abi, name: str, log: Log) -> Event | None:
    """Decode a log as the event `name` of an ABI, or return None if it is another one.

    Raises ValueError if the topics match the event but the data does not.
    """
    decoded = (
        event.decode(log)
        for event in _event_decoder_for(entries).find_events_by_name(name)
    )
    return next((event for event in decoded if event is not None), None)


class LogAbiSource(Protocol):
    """Finds the ABIs with which logs are decoded (see `emitters.LogAbiResolver`)."""

    def abi_candidates_by_likelihood(self, log: Log) -> Iterable[Sequence[Abi]]: ...

    def interface_abis(self) -> Sequence[Abi]: ...

    def iter_known_abis(self) -> Iterable[Abi]: ...

    def is_proxy(self) -> bool: ...


class Events:
    """The events of a contract or a transaction, looked up by name or signature.

    `events.Transfer` and `events["Transfer(address,address,uint256)"]` each return a
    list of Event, oldest first. A name includes all of its overloads. Iterating gives
    the events of all names in order, and `len` counts them. Each log is decoded with
    the ABI of the code that emitted it. An undeclared event raises AttributeError, and
    a log that cannot be decoded unambiguously raises ValueError.
    """

    def __init__(
        self,
        entries: Abi,
        logs: Callable[[Sequence[str] | None], Sequence[Log]],
        emitters: Callable[[], LogAbiSource] | None = None,
        is_receipt: bool = False,
    ) -> None:
        """Create a lookup for the events that the ABI `entries` declares.

        `logs` is a function that fetches logs. Its argument is a list of event
        signature hashes, or None for all events. The function may also return logs of
        other events. With `emitters`, a receipt or a proxy also has the events of other
        ABIs.
        """
        self.__own = _event_decoder_for(entries)
        self.__logs = logs
        self.__emitters = emitters
        self.__is_receipt = is_receipt

    def __getitem__(self, name: str) -> list[Event]:
        if not isinstance(name, str):
            raise TypeError("events are selected by name, as in events.Transfer[-1]")
        name = name.replace(" ", "")
        resolver = self.__emitters() if self.__emitters else None
        named_events = self.__own.find_events_by_name(name)
        if not (named_events or self.__is_foreign(name, resolver)):
            signatures = dict.fromkeys(
                event.abi_entry.signature for event in self.__own.events
            )
            raise AttributeError(
                f"there is no event {name}; known: {', '.join(signatures)}"
            )
        topics = [event.topic for event in named_events if event.topic is not None]
        logs = self.__logs(
            topics if topics and len(topics) == len(named_events) else None
        )
        decoded = (
            _decode_log_as_event(log, name, *self.__matching(log, resolver))
            for log in logs
        )
        return abi.DecodedArray(event for event in decoded if event is not None)

    def __getattr__(self, name: str) -> list[Event]:
        if name.startswith(("__", "_Events__")):
            raise AttributeError(name)
        return self[name]

    def __dir__(self) -> list[str]:
        return [event.abi_entry.name for event in self.__own.events]

    def __iter__(self) -> Iterator[Event]:
        resolver = self.__emitters() if self.__emitters else None
        for log in self.__logs(None):
            matching, has_names = self.__matching(log, resolver)
            name = matching[0].abi_entry.name if matching else ""
            if (event := _decode_log_as_event(log, name, matching, has_names)) is None:
                raise ValueError(
                    f"no known ABI declares an event that {log['address']} emitted: "
                    "name one with contract(name, address)"
                )
            yield event

    def __len__(self) -> int:
        return len(self.__logs(None))

    def __eq__(self, other: object) -> bool:
        if isinstance(other, list | tuple | dict):
            raise TypeError("compare events.Transfer or list(events) with a list")
        return self is other

    __hash__ = object.__hash__

    def __is_foreign(self, name: str, resolver: LogAbiSource | None) -> bool:
        """Return whether the logs may include an event that another ABI declares."""
        if resolver is None or not (self.__is_receipt or resolver.is_proxy()):
            return False
        return any(
            _event_decoder_for(entries).find_events_by_name(name)
            for entries in resolver.iter_known_abis()
        )

    def __matching(
        self, log: Log, resolver: LogAbiSource | None
    ) -> tuple[list[_DeclaredEvent], bool]:
        """Return the events that a log may be, and whether their names apply to it."""
        if resolver is None:
            return self.__own.events_matching_log(log), True
        for group in resolver.abi_candidates_by_likelihood(log):
            if matches := [
                event
                for entries in group
                for event in _event_decoder_for(entries).events_matching_log(log)
            ]:
                return matches, True
        if matches := _events_matching_topics(log, resolver.interface_abis()):
            return matches, True
        return _events_matching_topics(
            log, [self.__own.abi_entries, *resolver.iter_known_abis()]
        ), False


def _events_matching_topics(log: Log, abis: Iterable[Abi]) -> list[_DeclaredEvent]:
    return [
        event
        for entries in abis
        for event in _event_decoder_for(entries).events_matching_log(log, False)
    ]


def _decode_log_as_event(
    log: Log, name: str, matching: Sequence[_DeclaredEvent], has_names: bool
) -> Event | None:
    """Decode a log if it is the event `name`, and otherwise return None.

    If the `matching` events differ in their field names, the fields get no names.
    """
    if not any(name in (e.abi_entry.name, e.abi_entry.signature) for e in matching):
        return None
    if len(signatures := {e.abi_entry.signature for e in matching}) > 1:
        names = " or ".join(sorted(signatures))
        raise ValueError(f"an anonymous log may be {names}: read the raw logs")
    entries = {e.abi_entry for e in matching}
    if len({tuple(field.is_indexed for field in e.inputs) for e in entries}) > 1:
        raise ValueError(
            f"the known contracts index different fields of {name}, and no ABI is "
            f"known for its emitter {log['address']}: name one with contract(name, "
            "address)"
        )
    event = matching[0].decode(log)
    if event is None or (has_names and len(entries) == 1):
        return event
    fields = {f"_{i}": value for i, value in enumerate(vars(event).values())}
    return Event(
        matching[0].abi_entry.name,
        fields,
        log["address"],
        has_names=False,
        signature=signatures.pop(),
    )
