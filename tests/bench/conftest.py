"""Fixtures that shorten unchecked measurements, and isolate per-user files."""

import pytest

from chandlery.bench.load.generator import HttpClientCalibration, calibrate_http_client

SHORT = {
    "chandlery.bench.load.generator.CALIBRATION_DURATION_S": 0.1,
    "chandlery.bench.load.generator.CALIBRATION_SEQUENTIAL_REQUESTS": 50,
    "chandlery.bench.running.trial.IDLE_DURATION_S_MIN": 0.05,
    "chandlery.bench.running.trial.READ_MEASUREMENT_DURATION_S": 0.1,
}
CALIBRATION_BY_CLIENT: dict[str, HttpClientCalibration] = {}


async def calibrate_once(client: str) -> HttpClientCalibration:
    """Calibrate each HTTP client once per process, because that starts a server."""
    if client not in CALIBRATION_BY_CLIENT:
        CALIBRATION_BY_CLIENT[client] = await calibrate_http_client(client)
    return CALIBRATION_BY_CLIENT[client]


@pytest.fixture(autouse=True)
def short_measurements(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the client calibration and the page cost measurement before each run."""
    for name, value in SHORT.items():
        monkeypatch.setattr(name, value)
    monkeypatch.setattr(
        "chandlery.bench.commands.compare.calibrate_http_client", calibrate_once
    )


@pytest.fixture(autouse=True)
def private_funds_records(
    monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """Keep the records of lent funds out of the user's home directory."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path_factory.getbasetemp() / "state"))
