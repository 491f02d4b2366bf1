"""Tests a whole run against a user's service that is given by URL."""

import json
from pathlib import Path

import pytest

from tests.bench.harness.files import NOTES, SCENARIO, notes_service, saved
from tests.bench.harness.test_service import chandlery


@pytest.mark.system
async def test_benchmark_of_a_service_url_does_not_leak_the_url_password(
    tmp_path: Path,
) -> None:
    saved(tmp_path, NOTES)
    saved(tmp_path, SCENARIO, "short.toml")
    async with notes_service() as service:
        url = service.url.replace("//", "//user:marked-password@")
        _, out, err = await chandlery(
            tmp_path,
            *("compare", "--workload=workload.py", "--scenario=short.toml"),
            f"--target=service={url}",
        )
    run = tmp_path / "runs/latest"
    (target,) = json.loads((run / "figures.json").read_text())["targets"]
    orders = target["trials"][-1]["orders"]
    assert orders["lost"] == 0 < orders["acknowledged"], err
    assert "marked-password" not in out + err
    files = (path for path in run.resolve().rglob("*") if path.is_file())
    leaks = {path.name for path in files if b"marked-password" in path.read_bytes()}
    assert not leaks
