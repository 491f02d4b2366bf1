"""Tests of signed node address records and of the address book."""

import pytest

from chandlery.common.ethereum import rlp
from chandlery.node.chain.validators import Secp256k1Verifier, SigningDomain
from chandlery.node.gossip.records import (
    AGAIN_MS,
    FORWARD_DELAY_MS,
    KEPT_MS,
    MAX_AHEAD_MS,
    MAX_ENDPOINTS,
    MAX_OTHERS,
    MAX_RECORD_BYTES,
    AddressBook,
    NodeRecord,
    RecordKind,
    decode_record,
    ip_of,
    is_location,
    read_ip,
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


def record(kind: RecordKind = RecordKind.PUBLIC, location: str = URL) -> NodeRecord:
    return sign_record(KEY, DOMAIN, kind, 1_800_000_000_000, location)


def test_the_signed_bytes_are_those_that_browsers_check() -> None:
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


def test_a_record_is_of_one_node_kind_date_place_and_chain() -> None:
    good = record()
    assert good.is_signed(DOMAIN, VERIFIER)
    assert not good.is_signed(SigningDomain(7_001, Hash32(b"\x23" * 32)), VERIFIER)
    fields = (good.address, good.kind, good.at_ms, good.location, good.signature)
    others = (
        KEY.address[::-1],
        RecordKind.PEERS,
        good.at_ms + 1,
        URL + "/x",
        b"\x01" * 65,
    )
    for at, other in enumerate(others):
        changed = NodeRecord(*fields[:at], other, *fields[at + 1 :])  # type: ignore[arg-type]
        assert not changed.is_signed(DOMAIN, VERIFIER), at


def test_a_record_comes_back_as_it_was() -> None:
    longest = "a" * 63 + ".example:30301"
    for made in (
        record(),
        record(RecordKind.PEERS, f"{longest} [::2]:1"),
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
def test_peers_are_dialled_at_hosts_with_ports(text: str) -> None:
    assert is_location(RecordKind.PEERS, text)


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
def test_nothing_else_is_dialled(text: str) -> None:
    assert not is_location(RecordKind.PEERS, text)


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
def test_a_page_may_put_a_url_into_its_policy(text: str, is_url: bool) -> None:
    assert is_location(RecordKind.PUBLIC, text) == is_url


@pytest.mark.parametrize(
    ("kind", "location", "is_near"),
    [
        (RecordKind.PEERS, "127.0.0.1:1", True),
        (RecordKind.PEERS, "anna.example:1 [::1]:1", True),
        (RecordKind.PEERS, "0.0.0.0:1", True),
        (RecordKind.PEERS, "127.0.0.1.example:1", False),
        (RecordKind.PUBLIC, "http://localhost:8545", True),
        (RecordKind.PUBLIC, URL, False),
    ],
)
def test_what_only_this_machine_finds_is_known(
    kind: RecordKind, location: str, is_near: bool
) -> None:
    assert record(kind, location).is_near == is_near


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
def test_an_address_is_told_in_one_form(seen: str, told: str) -> None:
    """Peers treat any other form as a protocol violation."""
    assert ip_of(seen) == told
    assert read_ip(told.encode()) == told
    if seen != told:
        with pytest.raises(ValueError, match="expected an IP address"):
            read_ip(seen.encode())


@pytest.mark.parametrize("change", ["kind", "date", "place", "signature", "field"])
def test_a_damaged_record_is_refused(change: str) -> None:
    good = record()
    fields: list[rlp.Item] = [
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

ADDRESS_BOOK_DOMAIN = SigningDomain(7_001, Hash32(bytes(32)))
NOW = 1_800_000_000_000
A, B, C = (Address(bytes([n]) * 20) for n in range(1, 4))


def address_book_record(
    address: Address, at_ms: int = NOW, location: str = "a:1"
) -> NodeRecord:
    return NodeRecord(address, RecordKind.PEERS, at_ms, location, Signature(bytes(65)))


def book_of(*records: NodeRecord, members: tuple[Address, ...] = (A, B)) -> AddressBook:
    book = AddressBook()
    book.restore(records)
    book.set_members(members)
    return book


def test_the_newest_record_counts() -> None:
    book = book_of(address_book_record(A))
    assert not book.is_news(address_book_record(A), NOW)
    assert not book.is_news(address_book_record(A, NOW - 1, "old:1"), NOW)
    assert book.is_news(address_book_record(A, NOW + 1, "new:1"), NOW)
    book.note(address_book_record(A, NOW + 1, "new:1"), None, 0)
    found = book.get(A, RecordKind.PEERS)
    assert found
    assert found.endpoints == ("new:1",)


def test_a_date_from_the_future_hides_nothing() -> None:
    """This covers new records and those accepted while the clocks were wrong."""
    far = NOW + MAX_AHEAD_MS + 1
    assert not book_of().is_news(address_book_record(A, far), NOW)
    assert book_of().is_news(address_book_record(A, far - 1), NOW)
    assert book_of(address_book_record(A, far)).is_news(address_book_record(A), NOW)


def test_members_are_remembered_for_good_and_others_for_a_day() -> None:
    old = NOW - KEPT_MS - 1
    book = book_of(address_book_record(A, old), address_book_record(C, old))
    assert book.all(NOW) == [address_book_record(A, old)]
    assert book.is_news(address_book_record(B, old), NOW)
    assert not book_of().is_news(address_book_record(C, old), NOW)


def test_who_makes_many_keys_displaces_nobody() -> None:
    others = [Address(n.to_bytes(20, "big")) for n in range(MAX_OTHERS)]
    book = book_of(*map(address_book_record, others))
    assert not book.is_news(address_book_record(C), NOW)
    assert book.is_news(address_book_record(A), NOW)
    assert book.is_news(address_book_record(others[0], NOW + 1), NOW)
    # Once the old records expire, there is room again.
    later = NOW + KEPT_MS + 1
    assert book.is_news(address_book_record(C, later), later)
    assert len(book.all(later)) == 0


def test_news_are_passed_on_once_to_all_but_their_source() -> None:
    book = book_of()
    book.note(address_book_record(A), C, 1_000)
    assert book.deadline_ms() == 1_000 + FORWARD_DELAY_MS
    assert book.due(1_000 + FORWARD_DELAY_MS - 1) == []
    assert book.due(1_000 + FORWARD_DELAY_MS) == [(address_book_record(A), C)]
    assert book.due(10**9) == []
    assert book.deadline_ms() is None


def test_a_node_that_signs_all_the_time_is_told_of_now_and_then() -> None:
    book, told = book_of(), []
    for now_ms in range(0, 10 * AGAIN_MS, 100):
        book.note(address_book_record(A, NOW + now_ms), None, now_ms)
        told += [found.at_ms - NOW for found, _ in book.due(now_ms)]
    assert len(told) == 10
    assert told == sorted(told)
    assert told[-1] > 9 * AGAIN_MS - 100
