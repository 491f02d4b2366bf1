"""Matches the write requests that clients sent with what the target has stored.

A write is identified by a key that it carries, by an id that the server gave it, or by
its transaction hash. A request may carry a key without storing it, as the request that
opens a shopping cart does. A missing key therefore counts against a request only if the
read-back has shown that requests of its kind store their keys.

Ids show less than keys do. A database that loses its newest records may give their ids
out again. That loss is found if two acknowledged writes got the same id, but not if the
id went to a write that got no response (`hidden_losses_max`). A duplicate has an id
that no client saw, and so may a write with an unknown outcome. Only the ids beyond the
number of those writes count as duplicates, and only if nobody else adds records. Later
loads on the same running target are not checked for such duplicates, because writes of
the previous load may still be arriving.

Nothing here talks to the target.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from chandlery.bench.harness.deletions import Deletion, record_name
from chandlery.bench.harness.keys import (
    IDEMPOTENCY_KEY_HEX_DIGITS,
    REQUEST_NUMBER_PATTERN,
    mask_numbers,
    normalize_reference,
)
from chandlery.bench.results.samples import (
    DELETED_WRITE_OUTCOME,
    REPEATED_WRITE_OUTCOME,
    AuditedWrite,
    WriteRecord,
)

OUTCOMES_BY_CERTAINTY = ("failed", "unknown", "ok")
COUNTED_ID_PATTERN = re.compile(r"\D*\d+")
"""An id from a counter, which goes back when its database loses the newest records."""


class KeyCarrier(NamedTuple):
    """A kind of request, and the way in which it carries its operation's key."""

    operation: str
    request: str
    is_header: bool
    suffix: str

    def without_numbers(self) -> KeyCarrier:
        """Return what the rounds of a loop over such requests have in common."""
        return self._replace(suffix=mask_numbers(self.suffix))


@dataclass(frozen=True, slots=True)
class SentOperation:
    """An audited operation and its write requests."""

    name: str
    key: str
    outcome: str
    writes: Sequence[WriteRecord] = ()
    user: int = 0
    sent_ns: int = 0
    ended_ns: int = 0

    @property
    def ids(self) -> list[str]:
        """The normalized ids of all records that the operation created."""
        return [normalize_reference(id_) for write in self.writes for id_ in write.ids]

    @property
    def deletions(self) -> list[Deletion]:
        """The deletions among the writes. A refused one is left out, because a 404 is
        just what the deletion of a lost record gets.
        """
        deletions = []
        for index, write in enumerate(self.writes):
            outcome = "unknown" if write.is_deferred else str(write.outcome)
            audited = AuditedWrite(
                "",
                outcome,
                0,
                write.request,
                self.name,
                self.key,
                self.user,
                self.sent_ns,
            )
            is_last = all(w.deletes or w.url_deletes for w in self.writes[index:])
            request = "" if write.deletes else write.request
            deletions += [
                Deletion(name, request, self.sent_ns, self.ended_ns, audited, is_last)
                for name in write.deletes or [write.url_deletes]
                if name and outcome != "failed"
            ]
        return deletions

    def carriers_by_suffix(self) -> dict[str, dict[int, KeyCarrier]]:
        """Map each suffix of the key to the writes that carry it, by their index."""
        carriers: dict[str, dict[int, KeyCarrier]] = defaultdict(dict)
        for index, write in enumerate(self.writes):
            for suffix in (write.header_suffix, *write.content_suffixes):
                if suffix is not None:
                    is_header = suffix not in write.content_suffixes
                    carriers[suffix][index] = KeyCarrier(
                        self.name, write.request, is_header, suffix
                    )
        return carriers


@dataclass(slots=True)
class AuditRules:
    """What the check before the load has found out about the read-back."""

    setup_keys: set[str] = field(default_factory=set)
    """The keys of the writes before the load."""
    keyed_operations: set[str] = field(default_factory=set)
    """The operations that store `user.key`."""
    id_operations: set[str] = field(default_factory=set)
    writing_operations: set[str] = field(default_factory=set)
    """The operations whose records came from an acknowledged write request."""
    sending_operations: set[str] = field(default_factory=set)
    """The operations that have sent a write request."""
    removing_requests: set[str] = field(default_factory=set)
    """The deleting requests after which the read-back lacked the record. Others may
    only mark it as deleted.
    """
    creating_requests: set[tuple[str, str]] = field(default_factory=set)
    """The operation and request of each write that got an id from the server."""
    storing_carriers: set[KeyCarrier] = field(default_factory=set)
    early_carriers: set[KeyCarrier] = field(default_factory=set)
    """Requests whose key was stored only after a later request."""
    unseen_carriers: set[KeyCarrier] = field(default_factory=set)
    """Requests whose key the read-back did not return."""
    known_suffixes: set[str] = field(default_factory=set)
    """The suffixes that were stored without a retry. Any other suffix that no request
    carried marks a write that was stored again under another key.
    """
    accepts_suffixes: bool = True
    """Whether the read-back can be asked for a key with a suffix."""
    needs_generator_state: bool = False
    """Whether the read-back relies on what operations keep in the workload's memory."""
    stored_before: Counter[str] | None = None
    """What was stored before the load, or None if others may add records."""
    findings: list[str] = field(default_factory=list)
    is_settled: bool = False
    """Whether `stored_before` includes all writes of an earlier load."""


class WriteMatcher:
    """Matches one trial's writes. `stored` counts what the read-back returned, and
    `transactions` holds the hashes that the chain has applied.
    """

    def __init__(
        self,
        rules: AuditRules,
        operations: Sequence[SentOperation],
        stored: Counter[str],
        transactions: Collection[str] = (),
        deletions: Sequence[Deletion] = (),
    ) -> None:
        self._deletions = deletions
        self._removing_requests = set(rules.removing_requests)
        self._rules = rules
        self._operations = operations
        self._transactions = transactions
        self._suffix_counts = {op.key: Counter[str]() for op in operations}
        self._unmatched = Counter[str]()
        for reference, copies in stored.items():
            key = reference[:IDEMPOTENCY_KEY_HEX_DIGITS]
            if key in self._suffix_counts:
                self._suffix_counts[key][reference[len(key) :]] = copies
            elif key not in rules.setup_keys:
                self._unmatched[reference] = copies
        self._storing = rules.storing_carriers | set(
            self._sole_carriers_of_stored_keys()
        )
        self._storing -= rules.early_carriers
        self._storing_kinds = {carrier.without_numbers() for carrier in self._storing}
        self.writes: list[AuditedWrite] = []
        self.unidentified_count = 0
        self.hidden_losses_max = 0
        self._counted_id_count = 0
        for operation in operations:
            self._match_keys_and_hashes(operation)
        self._match_ids()
        self._explain_unmatched_records()
        self.undone_deletions: list[AuditedWrite] = []
        """The acknowledged deletions whose records are stored. Each is a lost write."""
        if deletions:
            self._find_undone_deletions(self._mark_deleted_writes())

    @property
    def lost(self) -> list[AuditedWrite]:
        """The acknowledged writes that are not stored."""
        return [w for w in self.writes if w.outcome == "ok" and not w.copies]

    def untraced_deleting_requests(self) -> list[str]:
        """Return the requests that never named an audited record, if they could account
        for all missing writes.
        """
        names = {record_name(write.reference) for write in self.writes}
        traced = {d.request for d in self._deletions if d.name in names}
        untraced = [d for d in self._deletions if d.request not in traced]
        lost = self.lost
        counts = Counter(write.request for write in lost)
        requests = set()
        for request, reference in {w.request: w.reference for w in lost}.items():
            found = [
                d.request for d in untraced if d.may_be_alias_of(reference, request)
            ]
            if len(found) < counts[request]:
                return []
            requests.update(found)
        return sorted(requests)

    def _find_undone_deletions(self, unused: Mapping[str, list[Deletion]]) -> None:
        """Find the stored records that one of these deletions has certainly removed."""
        ended_ns = {op.key: op.ended_ns for op in self._operations}
        holders = Counter(write.reference for write in self.writes)
        # An id that is given out again may have gone to a write without a response.
        may_reuse_ids = max(holders.values(), default=0) > 1 and any(
            write.unanswered for op in self._operations for write in op.writes
        )
        for write in self.writes:
            is_reusable = may_reuse_ids and COUNTED_ID_PATTERN.fullmatch(
                write.reference
            )
            is_stored = write.outcome == "ok" and write.copies
            if not is_stored or holders[write.reference] > 1 or is_reusable:
                continue
            for deletion in unused.get(record_name(write.reference), ()):
                sent = deletion.write
                is_later = (
                    deletion.is_last
                    if sent.operation_key == write.operation_key
                    else deletion.sent_ns > ended_ns[write.operation_key]
                )
                if (
                    is_later
                    and sent.outcome == "ok"
                    and sent.request in self._removing_requests
                    and deletion.is_in_collection_of(write.request)
                ):
                    request = f"{sent.request} (the deleted record is back)"
                    self.undone_deletions.append(
                        replace(sent, reference=write.reference, request=request)
                    )
                    break

    def _mark_deleted_writes(self) -> dict[str, list[Deletion]]:
        """Let each deletion account for one missing write, which must have had the
        deleted id at that time. Return the other deletions, by their record's name.
        """
        unused = defaultdict(list)
        for deletion in sorted(self._deletions, key=lambda d: d.ended_ns):
            unused[deletion.name].append(deletion)
        ended_ns = {op.key: op.ended_ns for op in self._operations}
        acknowledged = [(i, w) for i, w in enumerate(self.writes) if w.outcome == "ok"]
        holders = defaultdict(list)
        for _, write in acknowledged:
            holders[write.reference, write.request].append(write)
        for index, write in sorted(acknowledged, key=lambda item: item[1].sent_ns):
            if write.copies:
                continue
            reused_ns = [
                ended_ns[other.operation_key]
                for other in holders[write.reference, write.request]
                if other.sent_ns > ended_ns[write.operation_key]
            ]
            candidates = unused[record_name(write.reference)]
            for deletion in candidates:
                if (
                    write.sent_ns <= deletion.ended_ns
                    and all(deletion.sent_ns <= time_ns for time_ns in reused_ns)
                    and deletion.is_in_collection_of(write.request)
                ):
                    candidates.remove(deletion)
                    self._removing_requests.add(deletion.write.request)
                    self.writes[index] = replace(write, outcome=DELETED_WRITE_OUTCOME)
                    break
        return unused

    def _sole_carriers_of_stored_keys(self) -> Iterable[KeyCarrier]:
        """Find the storing requests on paths that the check before the load missed."""
        for operation in self._operations:
            if operation.outcome == "ok":
                for suffix, carriers in operation.carriers_by_suffix().items():
                    if (
                        len(carriers) == 1
                        and self._suffix_counts[operation.key][suffix]
                    ):
                        yield from carriers.values()

    def _stores_key(self, carrier: KeyCarrier) -> bool:
        if carrier in self._storing:
            return True
        rules = self._rules
        if carrier in rules.early_carriers or carrier in rules.unseen_carriers:
            return False
        return carrier.without_numbers() in self._storing_kinds

    def _match_keys_and_hashes(self, operation: SentOperation) -> None:
        # An operation without a write request, such as one that changes the target
        # with a GET, counts as one write.
        writes = operation.writes or [WriteRecord("", operation.outcome)]
        carriers = {"": {}, **operation.carriers_by_suffix()}
        copies_by_suffix = self._count_copies(operation.key, carriers)
        may_have_written = operation.outcome != "failed"
        matched = set()
        for suffix, candidates in carriers.items():
            reference = operation.key + suffix
            copies = copies_by_suffix[suffix]
            storing = [i for i, kind in candidates.items() if self._stores_key(kind)]
            if not storing and not suffix and self._must_have_stored_key(operation):
                storing = [len(writes) - 1]
            if storing:
                index = max(
                    storing,
                    key=lambda i: OUTCOMES_BY_CERTAINTY.index(writes[i].outcome),
                )
                matched.add(index)
                write = writes[index]
                digest = write.transaction_hash
                if (
                    write.outcome == "ok"
                    and digest
                    and digest not in self._transactions
                ):
                    copies = 0
                self._add(operation, write, reference, copies)
            elif copies:
                outcome = "unknown" if may_have_written else "failed"
                self._add(operation, WriteRecord("", outcome), reference, copies)
        for index, write in enumerate(writes):
            digest = write.transaction_hash
            if digest and index not in matched and write.outcome != "failed":
                self._add(operation, write, digest, int(digest in self._transactions))

    def _count_copies(self, key: str, carried: Collection[str]) -> Counter[str]:
        counts = Counter[str]()
        for suffix, copies in self._suffix_counts[key].items():
            if suffix in carried:
                counts[suffix] += copies
            elif suffix in self._rules.known_suffixes or (
                REQUEST_NUMBER_PATTERN.fullmatch(suffix)
            ):
                # The target derived this record, so only its repetitions count.
                counts[""] += copies - 1
            else:
                counts[""] += copies
        return counts

    def _must_have_stored_key(self, operation: SentOperation) -> bool:
        """Return whether the key is due, whichever request may have carried it."""
        outcomes = {write.outcome for write in operation.writes}
        is_complete = operation.outcome == "ok" and outcomes <= {"ok"}
        return is_complete and operation.name in self._rules.keyed_operations

    def _match_ids(self) -> None:
        claims = defaultdict(list)
        for operation in self._operations:
            if operation.name not in self._rules.id_operations:
                continue
            for write in operation.writes:
                for id_ in write.ids:
                    claims[normalize_reference(id_)].append((operation, write))
        before = self._rules.stored_before or Counter()
        for reference, claimants in claims.items():
            copies = self._unmatched.pop(reference, 0)
            surplus = max(0, copies - len(claimants) - before[reference])
            if copies and COUNTED_ID_PATTERN.fullmatch(reference):
                self._counted_id_count += 1
                if before[reference] and copies < len(claimants) + before[reference]:
                    self.hidden_losses_max += 1
            # A server that has lost a record may give its id to a later one.
            claimants.sort(key=lambda claimant: claimant[0].ended_ns)
            for rank, (operation, write) in enumerate(reversed(claimants)):
                self._add(operation, write, reference, int(rank < copies) + surplus)
                surplus = 0

    def _explain_unmatched_records(self) -> None:
        """Account for the records whose ids no client received. Such a record cannot be
        traced to its request, so the most harmless explanations are used up first.
        """
        before = self._rules.stored_before
        records = [] if before is None else [*(self._unmatched - before).elements()]
        creating = {
            (op.name, write.request)
            for op in self._operations
            for write in op.writes
            if write.ids
        }
        creating |= self._rules.creating_requests
        repeats = 0
        untraced_sends = -len(records)
        for operation in self._operations:
            if operation.name not in self._rules.id_operations:
                continue
            gave_all_ids = operation.outcome == "ok" and bool(operation.ids)
            for index, write in enumerate(operation.writes):
                if (operation.name, write.request) not in creating:
                    continue
                repeats += write.unanswered
                untraced_sends += write.unanswered
                if write.outcome == "unknown":
                    repeats -= 1
                    reference = f"{operation.key}/{index}"
                    self._add(operation, write, reference, len(records[-1:]))
                    del records[-1:]
                elif write.outcome == "ok" and not write.ids and not gave_all_ids:
                    self.unidentified_count += 1
                    del records[-1:]
        # A send that left no record under a new id may have taken that of a lost one.
        untraced_sends = max(0, untraced_sends + self.unidentified_count)
        self.hidden_losses_max += min(untraced_sends, self._counted_id_count)
        for number, reference in enumerate(records):
            outcome = REPEATED_WRITE_OUTCOME if number < repeats else "failed"
            self.writes.append(AuditedWrite(reference, outcome, copies=1))

    def _add(
        self, operation: SentOperation, write: WriteRecord, reference: str, copies: int
    ) -> None:
        if write.outcome == "failed" and not copies:
            return
        audited = AuditedWrite(
            reference,
            str(write.outcome),
            copies,
            write.request,
            operation.name,
            operation.key,
            operation.user,
            operation.sent_ns,
        )
        if write.transaction_hash not in ("", reference):
            request = f"{write.request} {write.transaction_hash}"
            audited = replace(audited, request=request)
        self.writes.append(audited)
