"""Tests of signed node address records and of the address book."""

import pytest

from chandlery.common.ethereum import rlp
from chandlery.node.chain.validators import Secp256k1Verifier, SigningDomain
from chandlery.node.gossip.records import (
    MAX_ENDPOINTS,
    MAX_FUTURE_TIMESTAMP_SKEW_MS,
    MAX_NON_MEMBER_RECORDS,
    MAX_RECORD_BYTES,
    MIN_RECORD_FORWARD_INTERVAL_MS,
    RECORD_FORWARD_DELAY_MS,
    RECORD_TTL_MS,
    AddressBook,
    NodeRecord,
    RecordKind,
    canonical_ip,
    decode_ip,
    decode_record,
    is_valid_network_address,
    sign_record,
)
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.primitives.types import Address, Hash32, Signature

KEY = PrivateKey(b"\x11" * 32)
GENESIS = Hash32(b"\x22" * 32)
DOMAIN = SigningDomain(7_001, GENESIS)
VERIFIER = Secp256k1Verifier()
URL = "https://anna.example"


def record(
    kind: RecordKind = RecordKind.PUBLIC_RPC_URL, location: str = URL
) -> NodeRecord:
    return sign_record(KEY, DOMAIN, kind, 1_800_000_000_000, location)


def test_address_record_is_signed_in_the_format_that_web_clients_verify() -> None:
    """Web pages compute the same bytes, so any change would make them reject
    all nodes.
    """
    content = [
        *(b"chandlery/node/1", b"\x1b\x59", GENESIS, b"\x02"),
        [bytes.fromhex("01a3185c5000"), URL.encode()],
    ]
    signature = KEY.sign(keccak256(rlp.encode(content)))
    assert record().signature == signature
    assert signature.hex().startswith("8a1f599c639f1976f8fce45f1c655cbbbd1a4355")


def test_address_record_signature_covers_every_field_and_the_genesis_hash() -> None:
    good = record()
    assert good.has_valid_signature(DOMAIN, VERIFIER)
    assert not good.has_valid_signature(
        SigningDomain(7_001, Hash32(b"\x23" * 32)), VERIFIER
    )
    fields = (good.address, good.kind, good.at_ms, good.location, good.signature)
    others = (
        KEY.address[::-1],
        RecordKind.PEER_ENDPOINTS,
        good.at_ms + 1,
        URL + "/x",
        b"\x01" * 65,
    )
    for at, other in enumerate(others):
        changed = NodeRecord(*fields[:at], other, *fields[at + 1 :])  # type: ignore[arg-type]
        assert not changed.has_valid_signature(DOMAIN, VERIFIER), at


def test_address_record_encoding_round_trips() -> None:
    longest = "a" * 63 + ".example:30301"
    for made in (
        record(),
        record(RecordKind.PEER_ENDPOINTS, f"{longest} [::2]:1"),
        record(location=""),
    ):
        assert decode_record(made.encode()) == made
        assert len(made.encode()) <= MAX_RECORD_BYTES


@pytest.mark.parametrize(
    "text",
    [
        "anna.example:30301",
        "10.0.0.7:1 [2001:db8::1]:65535",
        "",
    ],
)
def test_host_and_port_is_accepted_as_a_peer_address(text: str) -> None:
    assert is_valid_network_address(RecordKind.PEER_ENDPOINTS, text)


@pytest.mark.parametrize(
    "text",
    [
        "anna.example",
        "anna.example:0",
        "anna.example:65536",
        "anna@ben.example:1",
        "a:1  b:1",
        "127.1:1",
        "2130706433:1",
        "[1.2]:1",
        "a:1 " * MAX_ENDPOINTS + "a:1",
        "a" * 300 + ":1",
        "ä.example:1",
    ],
)
def test_malformed_host_and_port_is_rejected_as_a_peer_address(text: str) -> None:
    assert not is_valid_network_address(RecordKind.PEER_ENDPOINTS, text)


@pytest.mark.parametrize(
    ("text", "is_url"),
    [
        ("http://[::1]:8545", True),
        ("https://anna.example:8443/rpc", True),
        ("https://anna:secret@ben.example", False),
        ("https://anna.example/?q", False),
        ("javascript:alert(1)", False),
        ("https://anna.example; script-src *", False),
        ("https://anna.example\n", False),
    ],
)
def test_announced_public_endpoint_must_be_a_well_formed_http_url(
    text: str, is_url: bool
) -> None:
    assert is_valid_network_address(RecordKind.PUBLIC_RPC_URL, text) == is_url


@pytest.mark.parametrize(
    ("kind", "location", "is_near"),
    [
        (RecordKind.PEER_ENDPOINTS, "127.0.0.1:1", True),
        (RecordKind.PEER_ENDPOINTS, "anna.example:1 [::1]:1", True),
        (RecordKind.PEER_ENDPOINTS, "0.0.0.0:1", True),
        (RecordKind.PEER_ENDPOINTS, "127.0.0.1.example:1", False),
        (RecordKind.PUBLIC_RPC_URL, "http://localhost:8545", True),
        (RecordKind.PUBLIC_RPC_URL, URL, False),
    ],
)
def test_address_record_with_a_loopback_or_wildcard_host_is_local_only(
    kind: RecordKind, location: str, is_near: bool
) -> None:
    assert record(kind, location).is_local_only == is_near


@pytest.mark.parametrize(
    ("seen", "told"),
    [
        ("10.0.0.7", "10.0.0.7"),
        ("::ffff:10.0.0.7", "10.0.0.7"),
        ("fe80::1%eth0", "fe80::1"),
        ("anna.example:1", ""),
        ("", ""),
    ],
)
def test_decoding_an_ip_address_in_non_canonical_form_fails(
    seen: str, told: str
) -> None:
    """Peers treat any other form as a protocol violation."""
    assert canonical_ip(seen) == told
    assert decode_ip(told.encode()) == told
    if seen != told:
        with pytest.raises(ValueError, match="expected an IP address"):
            decode_ip(seen.encode())


@pytest.mark.parametrize("change", ["kind", "date", "place", "signature", "field"])
def test_malformed_address_record_is_rejected(change: str) -> None:
    good = record()
    fields: list[rlp.RlpItem] = [
        *(good.address, b"\x02", rlp.from_int(good.at_ms), URL.encode(), good.signature)
    ]
    at, wrong = {
        "kind": (1, b"\x03"),
        "date": (2, b"\x20" + bytes(6)),
        "place": (3, b"ftp://anna.example"),
        "signature": (4, b"\x01" * 64),
        "field": (0, b"\x01" * 19),
    }[change]
    fields[at] = wrong
    with pytest.raises(ValueError, match=r"."):
        decode_record(rlp.encode(fields))


# The newest record wins, and memory and traffic stay bounded whatever peers send.

NOW = 1_800_000_000_000
A, B, C = (Address(bytes([n]) * 20) for n in range(1, 4))


def address_book_record(
    address: Address, at_ms: int = NOW, location: str = "a:1"
) -> NodeRecord:
    return NodeRecord(
        address, RecordKind.PEER_ENDPOINTS, at_ms, location, Signature(bytes(65))
    )


def book_of(*records: NodeRecord, members: tuple[Address, ...] = (A, B)) -> AddressBook:
    book = AddressBook()
    book.restore_saved_records(records)
    book.set_validators_and_candidates(members)
    return book


def test_address_book_keeps_only_the_newest_record() -> None:
    book = book_of(address_book_record(A))
    assert not book.should_store_record(address_book_record(A), NOW)
    assert not book.should_store_record(address_book_record(A, NOW - 1, "old:1"), NOW)
    assert book.should_store_record(address_book_record(A, NOW + 1, "new:1"), NOW)
    book.add_record(address_book_record(A, NOW + 1, "new:1"), None, 0)
    found = book.get_record(A, RecordKind.PEER_ENDPOINTS)
    assert found
    assert found.endpoints == ("new:1",)


def test_future_dated_address_record_can_be_replaced_by_a_current_one() -> None:
    """This covers new records and those accepted while the clocks were wrong."""
    far = NOW + MAX_FUTURE_TIMESTAMP_SKEW_MS + 1
    assert not book_of().should_store_record(address_book_record(A, far), NOW)
    assert book_of().should_store_record(address_book_record(A, far - 1), NOW)
    assert book_of(address_book_record(A, far)).should_store_record(
        address_book_record(A), NOW
    )


def test_only_address_records_of_non_members_expire() -> None:
    old = NOW - RECORD_TTL_MS - 1
    book = book_of(address_book_record(A, old), address_book_record(C, old))
    assert book.all_records(NOW) == [address_book_record(A, old)]
    assert book.should_store_record(address_book_record(B, old), NOW)
    assert not book_of().should_store_record(address_book_record(C, old), NOW)


def test_full_address_book_refuses_unknown_nodes_until_old_records_expire() -> None:
    others = [Address(n.to_bytes(20, "big")) for n in range(MAX_NON_MEMBER_RECORDS)]
    book = book_of(*map(address_book_record, others))
    assert not book.should_store_record(address_book_record(C), NOW)
    assert book.should_store_record(address_book_record(A), NOW)
    assert book.should_store_record(address_book_record(others[0], NOW + 1), NOW)
    # Once the old records expire, there is room again.
    later = NOW + RECORD_TTL_MS + 1
    assert book.should_store_record(address_book_record(C, later), later)
    assert len(book.all_records(later)) == 0


def test_new_address_record_is_forwarded_once_after_a_delay() -> None:
    book = book_of()
    book.add_record(address_book_record(A), C, 1_000)
    assert book.next_forwarding_time_ms() == 1_000 + RECORD_FORWARD_DELAY_MS
    assert book.pop_records_to_forward(1_000 + RECORD_FORWARD_DELAY_MS - 1) == []
    assert book.pop_records_to_forward(1_000 + RECORD_FORWARD_DELAY_MS) == [
        (address_book_record(A), C)
    ]
    assert book.pop_records_to_forward(10**9) == []
    assert book.next_forwarding_time_ms() is None


def test_forwarding_of_a_frequently_updated_address_record_is_rate_limited() -> None:
    book, told = book_of(), []
    for now_ms in range(0, 10 * MIN_RECORD_FORWARD_INTERVAL_MS, 100):
        book.add_record(address_book_record(A, NOW + now_ms), None, now_ms)
        told += [found.at_ms - NOW for found, _ in book.pop_records_to_forward(now_ms)]
    assert len(told) == 10
    assert told == sorted(told)
    assert told[-1] > 9 * MIN_RECORD_FORWARD_INTERVAL_MS - 100
