"""Tests that DNS responses follow the RFCs, over UDP and TCP."""

import asyncio
from collections.abc import Sequence
from typing import Any

import pytest
from dnslib import CLASS, EDNS0, OPCODE, QTYPE, RCODE, DNSRecord, EDNSOption

from chandlery.central_baseline.dns import (
    EdgeHealthChecker,
    TcpDnsServer,
    build_response,
)
from tests.central_baseline.dns.test_zone import ALL, ZONE

SUBNET = 8
EMPTY = (RCODE.NOERROR, 0, 1)  # rcode, answer count, authority count


def asked(
    name: str = "shop.test",
    kind: str = "A",
    options: Sequence[EDNSOption] | None = None,
    **edns: Any,
) -> DNSRecord:
    """Return the response to one query from the region `us`."""
    question = DNSRecord.question(name, kind)
    if options is not None:
        question.add_ar(EDNS0(udp_len=1232, opts=list(options), **edns))
    packed = build_response(ZONE, question.pack(), "127.2.0.1", ALL)
    assert packed is not None
    return DNSRecord.parse(packed)


def test_dns_answer_is_authoritative_with_a_short_ttl() -> None:
    question = DNSRecord.question("SHOP.test", "A")
    packed = build_response(ZONE, question.pack(), "127.2.0.1", ALL)
    assert packed is not None
    reply = DNSRecord.parse(packed)
    assert (reply.header.id, reply.header.aa, reply.header.ra) == (
        question.header.id,
        1,
        0,
    )
    assert [(str(r.rdata), r.ttl) for r in reply.rr] == [("127.0.1.2", 1)]


def test_dns_refuses_names_outside_its_zone_and_answers_mx_with_no_records() -> None:
    other = build_response(
        ZONE, DNSRecord.question("example.org").pack(), "127.1.0.1", ALL
    )
    assert other is not None
    assert DNSRecord.parse(other).header.rcode == RCODE.REFUSED
    mail = build_response(
        ZONE, DNSRecord.question("shop.test", "MX").pack(), "::1", ALL
    )
    assert mail is not None
    parsed = DNSRecord.parse(mail)
    assert (parsed.header.rcode, parsed.rr) == (RCODE.NOERROR, [])
    assert parsed.q.qtype == QTYPE.MX


@pytest.mark.parametrize("data", [b"", b"\x00", b"x" * 500, b"\xff" * 12])
def test_malformed_dns_message_gets_no_response(data: bytes) -> None:
    assert build_response(ZONE, data, "127.1.0.1", ALL) is None


def test_incoming_dns_response_gets_no_reply() -> None:
    answer = DNSRecord.question("shop.test").reply()
    assert build_response(ZONE, answer.pack(), "127.1.0.1", ALL) is None


@pytest.mark.parametrize(
    ("name", "kind", "told"),
    [
        ("shop.test", "AAAA", EMPTY),
        ("www.shop.test", "A", (RCODE.NXDOMAIN, 0, 1)),
        ("shop.test", "SOA", (RCODE.NOERROR, 1, 0)),
        ("myshop.test", "A", (RCODE.REFUSED, 0, 0)),
    ],
)
def test_negative_dns_response_includes_soa_with_ttl(
    name: str, kind: str, told: tuple[int, int, int]
) -> None:
    """RFC 2308, section 3: the SOA in the authority section gives the negative TTL."""
    reply = asked(name, kind)
    assert (reply.header.rcode, len(reply.rr), len(reply.auth)) == told
    for record in (*reply.auth, *reply.rr):
        assert (str(record.rname), record.rtype) == ("shop.test.", QTYPE.SOA)
        assert record.ttl == record.rdata.times[4] > 0


def test_response_includes_edns_only_if_the_query_did() -> None:
    """See RFC 6891, sections 6.1.1 and 6.1.3."""
    assert asked().ar == []
    [extension] = asked(options=[]).ar
    assert (extension.rtype, extension.rclass) == (QTYPE.OPT, 1232)
    newer = asked(options=[], version=1)
    assert (newer.header.rcode, newer.rr, newer.ar[0].ttl >> 24) == (0, [], 1)


@pytest.mark.parametrize(
    ("subnet", "host", "scope"),
    [
        ("0001 18 00 7f0209", "127.0.1.3", 24),  # ap, by longest prefix
        ("0001 10 00 7f01", "127.0.1.1", 24),
        ("0002 20 00 20010db8", "127.0.1.1", 0),  # no match, so the default
        ("0001 00 00", "127.0.1.2", 0),  # no subnet, so the resolver's address decides
    ],
)
def test_edns_client_subnet_overrides_the_resolver_address(
    subnet: str, host: str, scope: int
) -> None:
    """RFC 7871, section 7.2.1: the response echoes the subnet and states its scope."""
    sent = bytes.fromhex(subnet)
    reply = asked(options=[EDNSOption(SUBNET, sent)])
    assert [str(record.rdata) for record in reply.rr] == [host]
    [option] = reply.ar[0].rdata
    assert (option.code, option.data) == (
        SUBNET,
        sent[:3] + bytes([scope]) + sent[4:],
    )


def test_response_echoes_the_dnssec_ok_bit() -> None:
    """RFC 3225, section 3: the response echoes the DO bit."""
    assert [asked(options=[], flags=f).ar[0].ttl for f in ("", "do")] == [0, 0x8000]


@pytest.mark.parametrize(
    ("changes", "code"),
    [
        ({"opcode": OPCODE.UPDATE}, RCODE.NOTIMP),
        ({"opcode": OPCODE.NOTIFY}, RCODE.NOTIMP),
        ({"qclass": CLASS.CH}, RCODE.REFUSED),
    ],
)
def test_unsupported_opcode_or_class_returns_an_error_code(
    changes: dict[str, int], code: int
) -> None:
    question = DNSRecord.question("shop.test")
    question.header.opcode = changes.get("opcode", OPCODE.QUERY)
    question.q.qclass = changes.get("qclass", CLASS.IN)
    packed = build_response(ZONE, question.pack(), "127.1.0.1", ALL)
    assert packed is not None
    reply = DNSRecord.parse(packed)
    assert (reply.header.rcode, reply.header.aa, reply.rr) == (code, 0, [])


@pytest.mark.parametrize(
    "subnet", ["0001", "0001 18 00 7f", "0003 08 00 7f", "0001 0f 00 7f01"]
)
def test_malformed_client_subnet_returns_formerr(subnet: str) -> None:
    reply = asked(options=[EDNSOption(SUBNET, bytes.fromhex(subnet))])
    assert (reply.header.rcode, reply.rr) == (RCODE.FORMERR, [])


async def test_several_dns_queries_are_answered_on_one_tcp_connection() -> None:
    """RFC 7766: each message is prefixed with its length."""
    conversations = TcpDnsServer(ZONE, EdgeHealthChecker(ZONE))
    listener = await asyncio.start_server(
        conversations.serve_connection, "127.0.0.1", 0
    )
    reader, writer = await asyncio.open_connection(*listener.sockets[0].getsockname())
    questions = [DNSRecord.question("shop.test", kind) for kind in ("A", "MX")]
    for question in questions:
        packed = question.pack()
        writer.write(len(packed).to_bytes(2) + packed)
    for question in questions:
        length = int.from_bytes(await reader.readexactly(2))
        reply = DNSRecord.parse(await reader.readexactly(length))
        assert reply.header.id == question.header.id
    writer.write(b"\x00\x02no")
    assert await reader.read() == b""  # The server closed the connection.
    writer.close()
    await writer.wait_closed()
    listener.close()
