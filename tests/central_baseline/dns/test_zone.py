"""Tests of which edge is chosen for each client address, without sockets."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from chandlery.central_baseline.dns import (
    EdgeAddress,
    ZoneSettings,
    choose_answer_address,
    client_region,
    main,
    parse_zone_settings,
    zone_settings_to_json,
)
from chandlery.central_baseline.errors import UsageError

ZONE = ZoneSettings(
    name="shop.test",
    host="127.0.0.1",
    port=5300,
    edges=(
        EdgeAddress("eu", "127.0.1.1", 80),
        EdgeAddress("us", "127.0.1.2", 80),
        EdgeAddress("ap", "127.0.1.3", 80),
    ),
    networks={"127.1.0.0/16": "eu", "127.2.0.0/16": "us", "127.2.9.0/24": "ap"},
    distances={
        "eu": ("eu", "us", "ap"),
        "us": ("us", "eu", "ap"),
        "ap": ("ap", "us", "eu"),
    },
    default_region="eu",
    origin_host="127.0.0.1",
)
ALL = {"eu", "us", "ap"}


@pytest.mark.parametrize(
    ("address", "region"),
    [
        ("127.1.0.5", "eu"),
        ("127.2.0.5", "us"),
        ("127.2.9.5", "ap"),  # the longest prefix
        ("10.0.0.1", "eu"),  # no match, so the default
        ("::1", "eu"),
        ("nonsense", "eu"),
    ],
)
def test_client_region_is_chosen_by_longest_prefix_match(
    address: str, region: str
) -> None:
    assert client_region(ZONE, address) == region


@pytest.mark.parametrize(
    ("healthy", "host"),
    [
        (ALL, "127.0.1.3"),
        ({"eu", "us"}, "127.0.1.2"),
        ({"eu"}, "127.0.1.1"),
        (set(), "127.0.0.1"),  # With all edges down, the origin is used.
    ],
)
def test_dns_returns_the_nearest_healthy_edge(healthy: set[str], host: str) -> None:
    assert choose_answer_address(ZONE, "127.2.9.5", healthy) == host


def test_client_region_is_found_by_longest_prefix_among_ten_thousand_subnets() -> None:
    networks = {f"10.{n // 250}.{n % 250}.0/24": "us" for n in range(10_000)}
    zone = replace(
        ZONE, networks={"10.0.0.0/8": "ap", "2001:db8::/32": "eu", **networks}
    )
    assert [length for length, _ in zone.networks_by_prefix_length[4]] == [24, 8]
    found = [
        client_region(zone, at) for at in ("10.39.9.9", "10.200.0.1", "2001:db8::1")
    ]
    assert found == ["us", "ap", "eu"]


def test_ipv4_mapped_address_has_the_region_of_its_ipv4_address() -> None:
    assert client_region(ZONE, "::ffff:127.2.0.5") == "us"


def test_zone_settings_round_trip_through_json() -> None:
    assert parse_zone_settings(zone_settings_to_json(ZONE)) == ZONE


def written(path: str, value: object) -> dict[str, Any]:
    """Return the settings document with the value at `path` replaced."""
    document: dict[str, Any] = json.loads(json.dumps(zone_settings_to_json(ZONE)))
    *outer, last = path.split(" ")
    table: Any = document
    for name in outer:
        table = table[int(name) if name.isdigit() else name]
    table[last] = value
    return document


def test_zone_settings_accept_a_client_cidr_with_host_bits_set() -> None:
    zone = parse_zone_settings(written("networks 203.0.113.1/24", "us"))
    assert client_region(zone, "203.0.113.77") == "us"


@pytest.mark.parametrize("name", ["Shop.Test.", " shop.test "])
def test_domain_name_in_zone_settings_is_normalized(name: str) -> None:
    assert parse_zone_settings(written("name", name)).name == "shop.test"


@pytest.mark.parametrize(
    ("path", "value", "told"),
    [
        ("networks 203.0.113.0/33", "us", "use the form 203.0.113.0/24"),
        ("networks 127.2.0.9/16", "ap", "127.2.0.0/16 is assigned to two regions"),
        ("networks 10.0.0.0/8", "su", "'su'.*ap, eu, us"),
        ("networks", ["10.0.0.0/8"], "networks: regions by network"),
        ("default_region", "EU", "default_region: .* did you mean 'eu'"),
        ("distances eu", ["eu", "su"], "distances.eu: .* known: ap, eu, us"),
        ("distances eu", "us", "distances.eu"),
        ("edges 1 region", "eu", "a region has two"),
        ("edges 1 host", "::1", r"edges\[1\].host: an IPv4 address"),
        ("edges 1 prot", 80, "unknown field 'prot'"),
        ("edges 1 port", 80.5, r"port.* 1 to 65535.* 80\.5"),
        ("origin_host", "localhost", "origin_host: an IPv4 address"),
        ("port", 99999, "not 99999"),
        ("port", True, "not True"),
        ("look_every_s", float("nan"), "look_every_s"),
        ("look_every_s", "5s", "seconds.*'5s'"),
        ("look_evry_s", 1, "'look_evry_s'; did you mean 'look_every_s'"),
        ("name", "", "the shop's name"),
    ],
)
def test_invalid_zone_settings_raise_usage_error(
    path: str, value: object, told: str
) -> None:
    with pytest.raises(UsageError, match=told):
        parse_zone_settings(written(path, value))


@pytest.mark.parametrize(
    ("content", "told"),
    [(b"[" * 100_000, "zone.json"), (b"{}", "zone.json: the zone: the field 'name'")],
    ids=["nested", "empty"],
)
def test_name_server_exits_with_code_2_on_invalid_settings_file(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], content: bytes, told: str
) -> None:
    path = tmp_path / "zone.json"
    path.write_bytes(content)
    assert main(path) == 2
    assert told in capsys.readouterr().err
