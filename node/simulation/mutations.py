"""Makes one small change to any field of a peer message, as ByzzFuzz does.

The changes follow from a message's structure, so new message types and fields are
covered automatically. `MessageMutator` descends through dataclasses, tuples and encoded
values to a random field. It then moves that field to a neighbouring value, to an
extreme, or to a value from earlier traffic. Where the node's own signature covers the
field, it signs again.
"""

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import fields, is_dataclass, replace
from enum import Enum
from functools import cache, partial
from random import Random
from typing import Any, TypeVar

from chandlery.node.chain.block import Block
from chandlery.node.chain.validators import CommitCertificate, Signer, SigningDomain
from chandlery.node.consensus import codec
from chandlery.node.consensus.messages import ProposalMessage, RoundChange, Signed
from chandlery.node.gossip.drop_notices import DropNotice
from chandlery.node.gossip.records import NodeRecord, sign_record
from chandlery.node.simulation.machine.keys import SimulatedVerifier

MessageT = TypeVar("MessageT")
DecoderEncoderPair = tuple[Callable[[bytes], Any], Callable[[Any], bytes]]

MAX_SAMPLES_PER_FIELD = 8
"""Maximum number of earlier values that are kept per field name."""
LARGE_NUMBERS = (1_000, 2**32, 2**63 - 1)
COPIES_TO_MAKE_LIST_OVERSIZED = 600
"""Number of copies with which a list is padded. That many transactions exceed the size
limit of a simulated block.
"""
MAX_SHORT_BYTE_STRING_LENGTH = 65
"""Byte strings up to this length are hashes, addresses, signatures or transactions."""


@cache
def transmitted_field_names(kind: type) -> tuple[str, ...]:
    """Return the fields of a dataclass that are transmitted.

    A message's author is not among them, because it is recovered from the signature.
    """
    return tuple(f.name for f in fields(kind) if f.init and f.name != "author")


class MessageMutator:
    """Changes messages for a Byzantine node, which has only its own key."""

    def __init__(self, random: Random, domain: SigningDomain, signer: Signer) -> None:
        self._random = random
        self._signing_domain = domain
        self._signer = signer
        self._samples_by_field_suffix: dict[str, deque[Any]] = {}
        decode = partial(
            codec.decode_message, domain=domain, verifier=SimulatedVerifier()
        )
        self._nested_value_codecs: list[DecoderEncoderPair] = [
            (Block.decode, Block.encode),
            (CommitCertificate.decode, CommitCertificate.encode),
            (decode, codec.encode_message),
        ]
        self.mutated_field_path: list[str] = []
        """The field names that lead to the latest change, for the event log."""

    def collect_field_samples(self, value: Any, name: str = "") -> None:
        """Remember the values in a message, for use in later changes."""
        if isinstance(value, tuple):
            for item in value[:2]:
                self._samples_of_similarly_named_fields(name).append(item)
        elif value is not None:
            self._samples_of_similarly_named_fields(name).append(value)
        if isinstance(value, Signed):
            # A vote is also a possible item of the lists named after its type.
            self._samples_of_similarly_named_fields(
                f"{value.payload.code.name.lower()}s"
            ).append(value)
        if is_dataclass(value):
            for field_name in transmitted_field_names(value.__class__):
                self.collect_field_samples(getattr(value, field_name), field_name)

    def mutate_random_field(self, message: MessageT) -> MessageT:
        """Return a copy of `message` with one random field changed."""
        self.mutated_field_path = [type(message).__name__]
        mutated: MessageT = self._mutate_dataclass(message)
        return mutated

    def _samples_of_similarly_named_fields(self, name: str) -> deque[Any]:
        """Return earlier values of the fields whose names end in the same word, such
        as `digest` and `prepared_digest`.
        """
        word = name.rpartition("_")[2]
        if word not in self._samples_by_field_suffix:
            self._samples_by_field_suffix[word] = deque(maxlen=MAX_SAMPLES_PER_FIELD)
        return self._samples_by_field_suffix[word]

    def _mutate_value(self, value: Any, name: str) -> Any:
        if isinstance(value, tuple):
            return self._mutate_list(value, name)
        if value is None or self._random.random() < (
            0.6 if _is_short_byte_string(value) else 0.1
        ):
            samples = self._samples_of_similarly_named_fields(name)
            same_type = [
                s
                for s in samples
                if value is None
                or _value_and_payload_types(s) == _value_and_payload_types(value)
            ]
            if others := [sample for sample in same_type if sample != value]:
                return self._random.choice(others)
        return (
            self._mutate_dataclass(value)
            if is_dataclass(value)
            else self._mutate_scalar(value)
        )

    def _mutate_scalar(self, value: Any) -> Any:
        choice = self._random.choice
        match value:
            case bool():
                return not value
            case Enum():
                return choice(list(type(value)))
            case int():
                return choice((0, abs(value - 1), value + 1, value + 2, *LARGE_NUMBERS))
            case str():
                return choice(("", value[:-1], value + "1"))
            case bytes():
                return self._mutate_bytes(value)
        return value

    def _mutate_dataclass(self, record: Any) -> Any:
        names = transmitted_field_names(record.__class__)
        weights = [
            _field_mutation_weight(name, getattr(record, name)) for name in names
        ]
        [name] = self._random.choices(names, weights)
        self.mutated_field_path.append(name)
        mutated = replace(
            record, **{name: self._mutate_value(getattr(record, name), name)}
        )
        return (
            mutated
            if name == "signature"
            else self._update_hashes_and_signatures(mutated)
        )

    def _mutate_list(self, items: tuple[Any, ...], name: str) -> tuple[Any, ...]:
        random = self._random
        index = random.randrange(len(items)) if items else 0
        before = items[:index]
        selected = items[index : index + 1]
        after = items[index + 1 :]
        if items and random.random() < (
            0.2 if _is_short_byte_string(items[index]) else 0.7
        ):
            return (*before, self._mutate_value(items[index], name), *after)
        if not (samples := self._samples_of_similarly_named_fields(name) or items):
            return items
        item = random.choice(samples)
        options = [(*items, item)]
        if isinstance(item, bytes):
            options += [
                (*items, b""),
                items + (selected or (item,)) * COPIES_TO_MAKE_LIST_OVERSIZED,
            ] * 2
        if items:
            shorter = random.choice(((), before + after))
            options += [shorter, items + selected, after + selected + before]
        return random.choice([option for option in options if option != items])

    def _mutate_bytes(self, raw: bytes) -> bytes:
        random = self._random
        if not _is_short_byte_string(raw) and random.random() < 0.9:
            for decode, encode in self._nested_value_codecs:
                # A ValueError means that the bytes are not in this format.
                with suppress(ValueError):
                    return encode(self._mutate_dataclass(decode(raw)))
        if not raw or random.random() < 0.2:
            return random.choice((b"", raw[:-1], raw + b"\0"))
        flipped = bytearray(raw)
        flipped[random.randrange(len(raw))] ^= 1 << random.randrange(8)
        return bytes(flipped)

    def _update_hashes_and_signatures(self, record: Any) -> Any:
        """Update the hashes and own signatures that depend on a changed field."""
        own_address = self._signer.address
        match record:
            case Signed() if (
                record.author == own_address or self._random.random() < 0.5
            ):
                return self._sign_payload(record.payload)
            case ProposalMessage(signed, block) if signed.author == own_address:
                payload = signed.payload
                if payload.digest != block.digest:
                    payload = replace(payload, digest=block.digest)
                    return replace(record, signed=self._sign_payload(payload))
            case RoundChange(prepared_round=None, prepared_digest=bytes()):
                return replace(record, prepared_round=max(0, record.round - 1))
            case DropNotice(validator) if validator == own_address:
                return record.signed_by(self._signer, self._signing_domain)
            case NodeRecord(address, kind, at_ms, location) if address == own_address:
                return sign_record(
                    self._signer, self._signing_domain, kind, at_ms, location
                )
        return record

    def _sign_payload(self, payload: Any) -> Signed[Any]:
        digest = self._signing_domain.hash_to_sign(
            payload.code, codec.encode_payload(payload)
        )
        return Signed(payload, self._signer.address, self._signer.sign(digest))


def _field_mutation_weight(name: str, value: object) -> int:
    """Return how likely a field is to be changed, relative to the other fields."""
    if isinstance(value, tuple):
        return 8 if value else 2
    # Most changes to a hash or a request id merely get the message ignored.
    return 1 if name.endswith("_id") or _is_short_byte_string(value) else 4


def _is_short_byte_string(value: object) -> bool:
    return isinstance(value, bytes) and len(value) <= MAX_SHORT_BYTE_STRING_LENGTH


def _value_and_payload_types(value: object) -> tuple[type, ...]:
    """Return a value's class, and for a signed message also that of its payload."""
    return (
        (Signed, type(value.payload)) if isinstance(value, Signed) else (type(value),)
    )
