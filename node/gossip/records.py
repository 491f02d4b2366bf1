"""Signed, timestamped records in which a node announces its addresses.

    url = "https://a.example"
    record = sign_record(signer, domain, RecordKind.PUBLIC_RPC_URL, at_ms, url)
    record.has_valid_signature(domain, verifier)

A node announces its peer endpoints (`PEER_ENDPOINTS`) and its public JSON-RPC URL
(`PUBLIC_RPC_URL`) in separate records, so that clients of the public port learn nothing
about the peer network. The newest record of each kind is valid. An empty location
withdraws it.

The node key signs keccak(rlp([SIGNING_DOMAIN, chain id, genesis hash, kind, [at,
location]])).
"""

import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from enum import IntEnum
from ipaddress import ip_address
from types import MappingProxyType

from chandlery.common.ethereum import rlp
from chandlery.node.chain.validators import SignatureVerifier, Signer, SigningDomain
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.secp256k1 import SignatureError
from chandlery.node.primitives.types import Address, Hash32, Signature
from chandlery.node.primitives.types import address_from_bytes as to_address

SIGNING_DOMAIN = b"chandlery/node/1"
MAX_NETWORK_ADDRESS_BYTES = 256
MAX_TIMESTAMP_MS = 2**53
"""Upper bound of a record's timestamp. JavaScript clients cannot represent larger
integers exactly.
"""
MAX_ENDPOINTS = 3
MAX_RECORD_BYTES = 400
MAX_IP_BYTES = 45
_HOST_PATTERN = r"(\[[0-9a-fA-F:.]{2,45}\]|[\w-]{1,63}(?:\.[\w-]{1,63})*)"
_ENDPOINT_PATTERN = re.compile(rf"{_HOST_PATTERN}:([0-9]{{1,5}})", re.ASCII)
_URL_PATTERN = re.compile(
    rf"https?://{_HOST_PATTERN}(?::([0-9]{{1,5}}))?(?:/[\w.~/-]*)?", re.ASCII
)


class RecordKind(IntEnum):
    """The kind of address in a record. The numbers are part of the protocol."""

    PEER_ENDPOINTS = 1
    """The HOST:PORT endpoints for peers, separated by spaces."""
    PUBLIC_RPC_URL = 2
    """The URL of the public JSON-RPC port."""


@dataclass(frozen=True, slots=True)
class NodeRecord:
    """A node's signed announcement of its network addresses. `at_ms` is the Unix time
    of signing, in milliseconds.
    """

    address: Address
    kind: RecordKind
    at_ms: int
    location: str
    signature: Signature

    @property
    def endpoints(self) -> tuple[str, ...]:
        """Return the endpoints at which peers can dial the node."""
        return (
            tuple(self.location.split())
            if self.kind is RecordKind.PEER_ENDPOINTS
            else ()
        )

    @property
    def is_local_only(self) -> bool:
        """Return whether the record contains an address, such as localhost, that is
        reachable only from the announcing node's own machine.
        """
        pattern = (
            _ENDPOINT_PATTERN
            if self.kind is RecordKind.PEER_ENDPOINTS
            else _URL_PATTERN
        )
        matches = map(pattern.fullmatch, self.location.split())
        return any(match is not None and is_local_host(match[1]) for match in matches)

    def encode(self) -> bytes:
        """Return the RLP encoding, which `decode_record` reads."""
        numbers = rlp.from_int(self.kind), rlp.from_int(self.at_ms)
        fields = [self.address, *numbers, self.location.encode(), self.signature]
        return rlp.encode(fields)

    def has_valid_signature(
        self, domain: SigningDomain, verifier: SignatureVerifier
    ) -> bool:
        """Return whether the record is signed by the node that it describes."""
        digest = _record_digest(domain, self.kind, self.at_ms, self.location)
        try:
            return verifier.recover_signer(digest, self.signature) == self.address
        except SignatureError:
            return False


def decode_record(raw: bytes) -> NodeRecord:
    """Decode a record without checking its signature. Raises ValueError."""
    fields = list(map(rlp.require_bytes, rlp.require_list(rlp.decode(raw))))
    if len(fields) != 5 or len(fields[4]) != 65:
        raise ValueError("expected five fields, the last one a signature")
    kind = RecordKind(rlp.to_int(fields[1]))
    at_ms = rlp.to_int(fields[2])
    location = fields[3].decode("ascii")
    if not is_valid_network_address(kind, location) or at_ms >= MAX_TIMESTAMP_MS:
        raise ValueError("the record has an invalid location or time")
    signature = Signature(fields[4])
    return NodeRecord(to_address(fields[0]), kind, at_ms, location, signature)


def canonical_ip(text: str) -> str:
    """Return an IP address in canonical form, or "" for any other text."""
    try:
        address = ip_address(text.partition("%")[0])
    except ValueError:
        return ""
    return str(getattr(address, "ipv4_mapped", None) or address)


def decode_ip(raw: bytes) -> str:
    """Decode an IP address in the canonical form of `canonical_ip`. Raises
    ValueError.
    """
    text = raw.decode("ascii")
    if canonical_ip(text) != text:
        raise ValueError("expected an IP address")
    return text


def sign_record(
    signer: Signer, domain: SigningDomain, kind: RecordKind, at_ms: int, location: str
) -> NodeRecord:
    """Create and sign a record that announces `location` as the signer's network
    address.
    """
    signature = signer.sign(_record_digest(domain, kind, at_ms, location))
    return NodeRecord(signer.address, kind, at_ms, location, signature)


def is_valid_network_address(kind: RecordKind, text: str) -> bool:
    """Return whether `text` is valid as the address field of a record of this kind:
    HOST:PORT endpoints for PEER_ENDPOINTS, a URL for PUBLIC_RPC_URL, or empty.
    """
    if len(text) > MAX_NETWORK_ADDRESS_BYTES:
        return False
    if not text:
        return True
    if kind is RecordKind.PUBLIC_RPC_URL:
        return _is_valid_host_port(_URL_PATTERN.fullmatch(text))
    endpoints = text.split(" ")
    matches = map(_ENDPOINT_PATTERN.fullmatch, endpoints)
    return len(endpoints) <= MAX_ENDPOINTS and all(map(_is_valid_host_port, matches))


def is_local_host(host: str) -> bool:
    """Return whether a host is localhost, or a loopback or unspecified address."""
    try:
        address = ip_address(host.strip("[]"))
    except ValueError:
        return host.lower() == "localhost" or host.lower().endswith(".localhost")
    return address.is_loopback or address.is_unspecified


def _is_valid_host_port(match: re.Match[str] | None) -> bool:
    """Return whether the host and port in the regex match `match` are valid.

    A host whose last label starts with a digit must be a complete IP address. This
    rejects short forms such as 127.1, which resolvers would expand to 127.0.0.1.
    """
    if match is None or not 0 < int(match[2] or 80) <= 65_535:
        return False
    host = match[1]
    if not (host.startswith("[") or host.rpartition(".")[2][:1].isdigit()):
        return True
    try:
        ip_address(host.strip("[]"))
    except ValueError:
        return False
    return True


def _record_digest(
    domain: SigningDomain, kind: RecordKind, at_ms: int, location: str
) -> Hash32:
    chain = [rlp.from_int(domain.chain_id), domain.genesis_hash]
    record_fields = [rlp.from_int(at_ms), location.encode()]
    return keccak256(
        rlp.encode([SIGNING_DOMAIN, *chain, rlp.from_int(kind), record_fields])
    )


MAX_NON_MEMBER_RECORDS = 512
MAX_FUTURE_TIMESTAMP_SKEW_MS = 24 * 3_600_000
"""Maximum time by which an address record may be dated in the future. The newest record
wins, so without this limit a record signed with a wrong clock could never be replaced.
"""
RECORD_TTL_MS = 24 * 3_600_000
RECORD_RENEWAL_INTERVAL_MS = 3_600_000
"""Interval at which a node signs and announces fresh records of its network addresses.
"""
RECORD_FORWARD_DELAY_MS = 200
"""Time for which newly received address records are collected before they are forwarded
to peers in one batch.
"""
MIN_RECORD_FORWARD_INTERVAL_MS = 10_000

RecordKey = tuple[Address, RecordKind]


class AddressBook:
    """Stores each node's newest signed record of its network addresses, and schedules
    new records for forwarding to peers.

    At startup, `restore_saved_records` loads the saved records. When a record arrives,
    call `should_store_record` first, then verify the signature, and then store the
    record with `add_record`. `pop_records_to_forward` returns the records that should
    be forwarded now. Arguments named `wall_ms` are Unix times, and those named `now_ms`
    are monotonic times.

    Records of validators and validator candidates are kept indefinitely, because such
    nodes may return after months. Records of other nodes are kept for a day. At most
    MAX_NON_MEMBER_RECORDS of those are stored, and further ones are refused.

    Each record is forwarded once. Updates from the same node are forwarded at most
    once per MIN_RECORD_FORWARD_INTERVAL_MS.
    """

    def __init__(self) -> None:
        self._records: dict[RecordKey, NodeRecord] = {}
        self._validators_and_candidates: Mapping[Address, None] = MappingProxyType({})
        self._record_forward_schedule: dict[RecordKey, tuple[int, Address | None]] = {}
        """For each address record that is waiting to be forwarded: the time at which it
        is due, and the peer that it came from.
        """
        self._last_forward_ms_by_record: dict[RecordKey, int] = {}
        self.on_change: Callable[[], None] = _noop
        """Called after the set of validators and candidates has changed, or after new
        address records have arrived.
        """

    def restore_saved_records(self, records: Iterable[NodeRecord]) -> None:
        """Add the records that were saved before a restart, without forwarding them."""
        self._records.update({(r.address, r.kind): r for r in records})

    def set_validators_and_candidates(self, members: Iterable[Address]) -> None:
        """Set the current validators and candidates."""
        self._validators_and_candidates = dict.fromkeys(members)
        self.on_change()

    def is_validator_or_candidate(self, address: Address) -> bool:
        """Return whether an address is a validator or candidate."""
        return address in self._validators_and_candidates

    def get_record(self, address: Address, kind: RecordKind) -> NodeRecord | None:
        """Return a node's newest address record of the given kind, or None."""
        return self._records.get((address, kind))

    def all_records(self, wall_ms: int) -> list[NodeRecord]:
        """Return the known address records.

        Records of validators and candidates come first. Other nodes' records follow, if
        they are at most a day old. Each group is sorted newest first.
        """
        records = [
            r for r in self._records.values() if not self._is_expired(r, wall_ms)
        ]
        return sorted(
            records,
            key=lambda r: (not self.is_validator_or_candidate(r.address), -r.at_ms),
        )

    def should_store_record(self, record: NodeRecord, wall_ms: int) -> bool:
        """Return whether an address record should be stored.

        A record that is expired or dated too far in the future is refused. An update
        must be newer than the record that it replaces. A node's first record needs room
        in the table, unless the node is a validator or candidate.
        """
        key = (record.address, record.kind)
        latest_ms = wall_ms + MAX_FUTURE_TIMESTAMP_SKEW_MS
        existing = self._records.get(key)
        if record.at_ms > latest_ms or self._is_expired(record, wall_ms):
            return False
        if existing is not None:
            return record.at_ms > existing.at_ms or existing.at_ms > latest_ms
        return self.is_validator_or_candidate(
            record.address
        ) or self._has_room_for_non_member(wall_ms)

    def next_record_timestamp_ms(
        self, address: Address, kind: RecordKind, wall_ms: int
    ) -> int:
        """Return the timestamp to use for a node's next address record. It is later
        than that of the node's previous record, even if the clock has been set back.
        """
        existing = self._records.get((address, kind))
        if existing is None or existing.at_ms > wall_ms + MAX_FUTURE_TIMESTAMP_SKEW_MS:
            return wall_ms
        return max(wall_ms, existing.at_ms + 1)

    def add_record(
        self, record: NodeRecord, source: Address | None, now_ms: int
    ) -> None:
        """Store an address record whose signature has been verified. Schedule it to be
        forwarded to all peers except `source`.
        """
        key = record.address, record.kind
        self._records[key] = record
        resend_at_ms = (
            self._last_forward_ms_by_record.get(
                key, now_ms - MIN_RECORD_FORWARD_INTERVAL_MS
            )
            + MIN_RECORD_FORWARD_INTERVAL_MS
        )
        due_ms, _ = self._record_forward_schedule.get(
            key, (max(now_ms + RECORD_FORWARD_DELAY_MS, resend_at_ms), None)
        )
        self._record_forward_schedule[key] = due_ms, source

    def next_forwarding_time_ms(self) -> int | None:
        """Return when the next record is due to be forwarded, or None."""
        return min(
            (due_ms for due_ms, _ in self._record_forward_schedule.values()),
            default=None,
        )

    def pop_records_to_forward(
        self, now_ms: int
    ) -> list[tuple[NodeRecord, Address | None]]:
        """Return the records to forward now, each with the peer that it came from."""
        due_records = []
        for key, (due_ms, source) in list(self._record_forward_schedule.items()):
            if due_ms <= now_ms:
                del self._record_forward_schedule[key]
                if key in self._records:
                    self._last_forward_ms_by_record[key] = now_ms
                    due_records.append((self._records[key], source))
        return due_records

    def _is_expired(self, record: NodeRecord, wall_ms: int) -> bool:
        is_old = record.at_ms < wall_ms - RECORD_TTL_MS
        return is_old and not self.is_validator_or_candidate(record.address)

    def _has_room_for_non_member(self, wall_ms: int) -> bool:
        """Return whether the table has room for another address record. The limit does
        not count records of validators and candidates.

        If the table is full, expired records are deleted first.
        """
        non_member_keys = [
            key for key in self._records if not self.is_validator_or_candidate(key[0])
        ]
        if len(non_member_keys) < MAX_NON_MEMBER_RECORDS:
            return True
        for key in non_member_keys:
            if self._is_expired(self._records[key], wall_ms):
                del self._records[key]
                self._last_forward_ms_by_record.pop(key, None)
        return (
            sum(not self.is_validator_or_candidate(key[0]) for key in self._records)
            < MAX_NON_MEMBER_RECORDS
        )


def _noop() -> None:
    return None
