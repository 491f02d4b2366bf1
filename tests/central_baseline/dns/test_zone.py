"""Tests of which edge is chosen for each client address, without sockets."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from chandlery.central_baseline.dns import (
    Edge,
    ZoneSettings,
    answer_for,
    main,
    region_of,
    settings_document,
    settings_from,
)
from chandlery.central_baseline.errors import UsageError

ZONE = ZoneSettings(
    name="shop.test",
    host="127.0.0.1",
    port=5300,
    edges=(
        Edge("eu", "127.0.1.1", 80),
        Edge("us", "127.0.1.2", 80),
        Edge("ap", "127.0.1.3", 80),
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
def test_a_region_is_the_narrowest_network_s(address: str, region: str) -> None:
    assert region_of(ZONE, address) == region


@pytest.mark.parametrize(
    ("healthy", "host"),
    [
        (ALL, "127.0.1.3"),
        ({"eu", "us"}, "127.0.1.2"),
        ({"eu"}, "127.0.1.1"),
        (set(), "127.0.0.1"),  # With all edges down, the origin is used.
    ],
)
def test_the_nearest_healthy_edge_is_answered(healthy: set[str], host: str) -> None:
    assert answer_for(ZONE, "127.2.9.5", healthy) == host


def test_ten_thousand_networks_cost_no_more_than_their_lengths() -> None:
    networks = {f"10.{n // 250}.{n % 250}.0/24": "us" for n in range(10_000)}
    zone = replace(
        ZONE, networks={"10.0.0.0/8": "ap", "2001:db8::/32": "eu", **networks}
    )
    assert [length for length, _ in zone.by_length[4]] == [24, 8]
    found = [region_of(zone, at) for at in ("10.39.9.9", "10.200.0.1", "2001:db8::1")]
    assert found == ["us", "ap", "eu"]


def test_a_shopper_on_a_socket_for_both_protocols_has_the_same_region() -> None:
    assert region_of(ZONE, "::ffff:127.2.0.5") == "us"


def test_settings_survive_their_file() -> None:
    assert settings_from(settings_document(ZONE)) == ZONE


def written(path: str, value: object) -> dict[str, Any]:
    """Return the settings document with the value at `path` replaced."""
    document: dict[str, Any] = json.loads(json.dumps(settings_document(ZONE)))
    *outer, last = path.split(" ")
    table: Any = document
    for name in outer:
        table = table[int(name) if name.isdigit() else name]
    table[last] = value
    return document


def test_a_network_may_be_written_by_an_address_in_it() -> None:
    zone = settings_from(written("networks 203.0.113.1/24", "us"))
    assert region_of(zone, "203.0.113.77") == "us"


@pytest.mark.parametrize("name", ["Shop.Test.", " shop.test "])
def test_the_name_is_answered_however_it_is_written(name: str) -> None:
    assert settings_from(written("name", name)).name == "shop.test"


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
def test_what_would_leave_shoppers_without_an_answer_is_refused(
    path: str, value: object, told: str
) -> None:
    with pytest.raises(UsageError, match=told):
        settings_from(written(path, value))


@pytest.mark.parametrize(
    ("content", "told"),
    [(b"[" * 100_000, "zone.json"), (b"{}", "zone.json: the zone: the field 'name'")],
    ids=["nested", "empty"],
)
def test_a_server_without_settings_does_not_start(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], content: bytes, told: str
) -> None:
    path = tmp_path / "zone.json"
    path.write_bytes(content)
    assert main(path) == 2
    assert told in capsys.readouterr().err
