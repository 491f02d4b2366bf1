"""Traces the ids that a write returns to the responses that contained them.

An operation that fails after an acknowledged request returns nothing, and that is just
what happens if it goes on to read a record that was lost. `IdLocator` therefore learns
from completed operations where the responses hold their ids.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from uuid import UUID

from chandlery.bench.clients.web import Response
from chandlery.bench.results.samples import WriteRecord

ServerId = str | int
FieldPath = tuple[str | int, ...]
JSON_INTEGER_BITS_MAX = 63


def parse_ids(value: object) -> list[ServerId]:
    """Return the ids in a value that is one id or a list of ids."""
    ids: list[ServerId] = []
    for item in value if isinstance(value, list | tuple) else [value]:
        if type(item) is int and item.bit_length() <= JSON_INTEGER_BITS_MAX:
            ids.append(item)
        elif isinstance(item, str | UUID) or type(item) is int:
            ids.append(str(item))
    return ids


class IdLocator:
    """The fields that hold ids, in the responses to the requests of one operation."""

    def __init__(self) -> None:
        self._always_returned: dict[str, set[FieldPath]] = {}
        self._unambiguous: set[tuple[str, FieldPath]] = set()
        """Fields that once held an id which was in no other write's response."""

    def assign(
        self, ids: Sequence[ServerId], writes: Sequence[tuple[WriteRecord, Response]]
    ) -> None:
        """Give each returned id to the first write whose response contains it, or else
        to the last write.
        """
        returned = {str(id_) for id_ in ids}
        fields = [
            {path: str(v) for path, v in _fields(response) if str(v) in returned}
            for _, response in writes
        ]
        responses_with = Counter(v for found in fields for v in set(found.values()))
        for (write, _), found in zip(writes, fields, strict=True):
            paths = self._always_returned.setdefault(write.request, set(found))
            paths.intersection_update(found)
            self._unambiguous.update(
                (write.request, path)
                for path in paths
                if responses_with[found[path]] == 1
            )
        recorded = {str(id_) for write, _ in writes for id_ in write.ids}
        for id_ in ids:
            if str(id_) not in recorded:
                holders = (i for i, f in enumerate(fields) if str(id_) in f.values())
                writes[next(holders, -1)][0].ids.append(id_)

    def locate(self, request: str, response: Response) -> list[ServerId]:
        """Return the id in a response, or nothing if it is not certain."""
        paths = self._always_returned.get(request, ())
        values = {
            str(value): value
            for path, value in _fields(response)
            if path in paths and (request, path) in self._unambiguous
        }
        return parse_ids([*values.values()]) if len(values) == 1 else []


def _fields(response: Response) -> Iterator[tuple[FieldPath, ServerId]]:
    segments = response.headers.get("Location", "").partition("?")[0].split("/")
    return _leaves({"location": segments, "body": response._json_or_none()}, ())


def _leaves(value: object, path: FieldPath) -> Iterator[tuple[FieldPath, ServerId]]:
    if isinstance(value, Mapping):
        for name, item in value.items():
            yield from _leaves(item, (*path, name))
    elif isinstance(value, list):
        for index, item in enumerate(value):
            yield from _leaves(item, (*path, index))
    elif isinstance(value, str | int):
        yield path, value
