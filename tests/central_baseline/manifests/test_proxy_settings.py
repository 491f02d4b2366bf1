"""Tests that deployed proxies end their connections on a failover, as local ones do."""

import re
from pathlib import Path

import yaml

from chandlery.central_baseline.rungs import RUNGS
from chandlery.central_baseline.servers.haproxy import (
    RESOLVER_OPTIONS,
    database_proxy_config,
)
from chandlery.central_baseline.servers.patroni import DatabaseNodeConfig
from tests.central_baseline.manifests.test_compose_file import LOADER, Manifests

SECTION = "listen primary"


def forwarding_settings(config: str) -> set[str]:
    """Return the lines about timeouts and forwarding, without names and addresses."""
    text = config.partition("\ndefaults\n")[2].replace(RESOLVER_OPTIONS, "")
    text = re.sub(r"bind \S+|server \S+ \S+ port \d+", "", text)
    return {line.strip() for line in text.strip().splitlines()}


def assert_proxies_match_the_local_one(rung: str, texts: list[str]) -> None:
    node = DatabaseNodeConfig("db1", Path(), Path(), "127.0.0.1", 1, 2)
    local = forwarding_settings(database_proxy_config((4, 5), [node]))
    assert {"option abortonclose", "tcp-ut 20000ms"} <= local
    configs = [text for text in texts if SECTION in text]
    assert bool(configs) == bool(RUNGS[rung].replica_count)
    for config in configs:
        assert forwarding_settings(config) == local


def test_compose_proxies_have_the_local_settings(compose_folder: Manifests) -> None:
    rung, folder = compose_folder
    texts = [path.read_text() for path in folder.rglob("*.cfg")]
    assert_proxies_match_the_local_one(rung, texts)


def test_kubernetes_proxies_have_the_local_settings(
    kubernetes_folder: Manifests,
) -> None:
    rung, folder = kubernetes_folder
    texts = [
        text
        for path in folder.rglob("*.yaml")
        for document in yaml.load_all(path.read_text(), LOADER)
        for text in document.get("data", {}).values()
    ]
    assert_proxies_match_the_local_one(rung, texts)
