"""Recognizes the requests that delete records, so that those do not count as lost.

Every table has a record 5, so an id alone does not show what a request deleted. Its URL
must also lie in the collection in which the record was created.

For a record from `POST /notes`, `POST /projects/1/notes` or `POST /notes/new`, the
recognized requests are `DELETE /notes/ID`, `DELETE /notes/ID.json` and
`POST /notes/ID/delete`. A deletion with an unknown outcome counts, and a refused one
does not.
"""

import hashlib
import re
from dataclasses import dataclass
from urllib.parse import unquote

from chandlery.bench.harness.keys import normalize_reference
from chandlery.bench.results.samples import AuditedWrite

FORMAT_SUFFIX_PATTERN = re.compile(r"\.(json|xml)$")
DIGEST_HEX_DIGITS = 32
CREATING_FORM_NAMES = ("new", "add", "create")
"""An HTML form often has a URL of its own within its collection, as `/notes/new`."""


def record_name(reference: object) -> str:
    """Return the form in which the history stores a deleted key or id. Anything but a
    number is hashed, because a URL such as `/sessions/TOKEN` holds a secret.
    """
    text = normalize_reference(reference)
    if text.isdecimal():
        return text
    return "#" + hashlib.sha256(text.encode()).hexdigest()[:DIGEST_HEX_DIGITS]


def name_deleted_by(method: str, path: str) -> str:
    """Return the `record_name` of what a request's URL deletes, or ""."""
    segments = _deleted_segments(method, path)
    return record_name(unquote(segments[-1])) if segments else ""


@dataclass(frozen=True, slots=True, eq=False)
class Deletion:
    """A request that has or may have deleted a record, with its operation's times."""

    name: str
    request: str
    """The method and route, or "" if the workload itself has named the record."""
    sent_ns: int
    ended_ns: int
    write: AuditedWrite
    """The request as the audit reports it, if its record is still there."""
    is_last: bool
    """Whether its operation sent nothing but deletions after it."""

    def is_in_collection_of(self, creating_request: str) -> bool:
        """Return whether `name` is that of a record which such a request creates."""
        if not self.request:
            return True
        segments = _deleted_segments(*self.request.split(" ", 1))
        return _is_same_collection(segments[:-1], creating_request)

    def may_be_alias_of(self, reference: str, creating_request: str) -> bool:
        """Return whether the request may have deleted a record under another name, as
        when it gives an id for a key, or names the record in its query.
        """
        if not self.request or (self.name.isdecimal() and reference.isdecimal()):
            return False
        segments = _deleted_segments(*self.request.split(" ", 1))
        return _is_same_collection(segments, creating_request)


def _segments(path: str) -> list[str]:
    path = FORMAT_SUFFIX_PATTERN.sub("", path.partition("?")[0])
    return [segment for segment in path.split("/") if segment]


def _deleted_segments(method: str, path: str) -> list[str]:
    segments = _segments(path)
    if segments[-1:] == ["delete"]:  # An HTML form cannot send a DELETE.
        return segments[:-1]
    return segments if method == "DELETE" else []


def _is_same_collection(segments: list[str], creating_request: str) -> bool:
    """Return whether a route is that of the creating request. It may omit parents, as
    `/issues` does for `/projects/*/issues`.
    """
    wanted = [segment for segment in segments if segment != "*"]
    created = [s for s in _segments(creating_request.partition(" ")[2]) if s != "*"]
    if created and created[-1] in CREATING_FORM_NAMES:
        del created[-1]
    remaining = iter(created)
    return wanted[-1:] == created[-1:] and all(s in remaining for s in wanted)
