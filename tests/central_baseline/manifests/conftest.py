"""Fixtures that write each topology's manifests once in each format."""

from dataclasses import replace
from pathlib import Path

import pytest

from chandlery.central_baseline.manifests.blueprint import (
    build_manifest_options,
    docker_compose_ip_by_region,
)
from chandlery.central_baseline.manifests.writing import write_manifests
from chandlery.central_baseline.rungs import RUNGS

ADDRESSES = {
    "origin": "203.0.113.1",
    "eu": "203.0.113.11",
    "us": "203.0.113.12",
    "ap": "203.0.113.13",
}


def write(rung: str, form: str, folder: Path) -> Path:
    options = build_manifest_options(rung)
    if form == "kubernetes" and options.topology.dns_regions:
        needed = {
            site: ADDRESSES[site] for site in docker_compose_ip_by_region(options)
        }
        options = replace(options, public_ip_by_region=needed)
    write_manifests(options, form, folder)
    return folder


@pytest.fixture(scope="session", params=RUNGS)
def compose_folder(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> tuple[str, Path]:
    folder = tmp_path_factory.mktemp(f"compose-{request.param}")
    return request.param, write(request.param, "compose", folder)


@pytest.fixture(scope="session", params=RUNGS)
def kubernetes_folder(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> tuple[str, Path]:
    folder = tmp_path_factory.mktemp(f"kubernetes-{request.param}")
    return request.param, write(request.param, "kubernetes", folder)
