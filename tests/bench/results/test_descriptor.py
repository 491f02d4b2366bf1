"""Tests of the descriptor's schema and its error messages."""

import copy
import json
from pathlib import Path
from typing import Any

import pytest

from chandlery.bench.errors import BenchError
from chandlery.bench.results.descriptor import (
    describe_target,
    load_descriptor,
    parse_descriptor,
)
from tests.common.wording import mentions

CHAIN: dict[str, Any] = {
    "schema": 1,
    "world": "chain",
    "rung": "validators-2",
    "endpoints": [
        {"url": "http://127.0.0.1:8545/", "protocol": "jsonrpc", "component": "node1"}
    ],
    "control": "/tmp/n/control.sock",
    "components": [
        {"name": "node1", "role": "validator", "address": "0x01"},
        {"name": "node2", "role": "validator"},
    ],
    "links": [{"from": "node1", "to": "node2", "address": "127.0.0.1:30301"}],
    "chain": {"chain_id": 7001, "genesis_hash": "0xab", "genesis": "/tmp/n/g.json"},
    "durability": "three of four",
    "software": {"chandlery": "0.1.0"},
}


def changed(**changes: Any) -> dict[str, Any]:
    data = copy.deepcopy(CHAIN)
    for name, value in changes.items():
        if value is ...:
            del data[name]
        else:
            data[name] = value
    return data


def test_deployment_description_round_trips_through_json() -> None:
    descriptor = parse_descriptor(CHAIN)
    stored = json.loads(json.dumps(descriptor.as_json()))
    assert parse_descriptor(stored) == descriptor
    assert descriptor.endpoints[0].url == "http://127.0.0.1:8545"


def test_description_of_a_centralized_deployment_parses_without_chain_settings() -> (
    None
):
    central = parse_descriptor(changed(world="central", chain=...))
    assert central.chain is None
    assert parse_descriptor(central.as_json()) == central


@pytest.mark.parametrize(
    ("data", "words"),
    [
        ([], "a table is needed"),
        (changed(schema=2), "schema 2 is unknown"),
        (changed(schema=...), "'schema' is missing"),
        (changed(world="moon"), "world: one of chain, central"),
        (changed(chain=...), "'chain' is missing"),
        (changed(endpoints=[]), "without an endpoint"),
        (changed(control="relative.sock"), "absolute path"),
        (changed(control="/" + "x" * 100), "shorter path"),
        (changed(colour="red"), "unknown field 'colour'"),
        (changed(durability=""), "durability: a non-empty string"),
        (changed(components=CHAIN["components"][:1]), "'node2' is not in components"),
        (changed(components=CHAIN["components"] * 2), "the same name"),
        (
            changed(endpoints=[{**CHAIN["endpoints"][0], "url": "ftp://x"}]),
            "http:// or https:// is needed",
        ),
    ],
)
def test_invalid_deployment_description_raises_an_error_naming_the_problem(
    data: object, words: str
) -> None:
    with pytest.raises(BenchError, match=words):
        parse_descriptor(data)


def test_error_for_a_missing_deployment_file_says_the_supervisor_writes_it(
    tmp_path: Path,
) -> None:
    with pytest.raises(BenchError, match="supervisor writes it"):
        load_descriptor(tmp_path / "descriptor.json")


def test_component_lookup_falls_back_to_the_next_role_if_the_first_is_absent() -> None:
    descriptor = parse_descriptor(CHAIN)
    found = descriptor.find_component_by_role(("database", "validator"))
    assert found is not None
    assert found.name == "node1"
    assert descriptor.find_component_by_role(("balancer",)) is None


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("validators-2", ("chain", "2 validators")),
        ("validators-2-pyevm-plain", ("2 validators", "py-evm", "without TLS")),
        ("validators-2-detect-20s", ("2 validators", "detection", "20 s")),
        ("replicated", ("replicated database",)),
        ("replicated-detect-5s", ("replicated database", "detection", "5 s")),
        ("my-shop-detect-5s", ("my-shop-detect-5s",)),
    ],
)
def test_target_summary_mentions_options_such_as_tls_only_when_they_are_set(
    name: str, words: tuple[str, ...]
) -> None:
    rung = name.split("-")[0]
    described = CHAIN if rung == "validators" else {"world": "central", "rung": rung}
    plain = describe_target(described, name)
    assert mentions(plain, *words)
    for difference in ("py-evm", "TLS", "detection"):
        assert (difference in plain) == (difference in " ".join(words))
