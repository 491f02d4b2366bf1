"""Tests of which Dask clusters the benchmark agrees to use."""

from types import SimpleNamespace

import pytest

from chandlery.bench.errors import BenchError
from chandlery.bench.load.actors import ActorGroup, connect_scheduler

distributed = pytest.importorskip("distributed")


class ReachedError(Exception):
    """The benchmark would have connected."""


@pytest.mark.parametrize(
    ("address", "outcome"),
    [
        ("tcp://192.0.2.1:8786", BenchError),
        ("scheduler.example:8786", BenchError),
        ("ws://[2001:db8::1]:8786", BenchError),
        ("tls://192.0.2.1:8786", ReachedError),
        ("tcp://[::1]:8786", ReachedError),
        ("localhost:8786", ReachedError),
    ],
)
async def test_scheduler_beyond_loopback_needs_tls(address, outcome, monkeypatch):
    def connect(*_, **__):
        raise ReachedError("TLS")

    monkeypatch.setattr(distributed, "Client", connect)
    with pytest.raises(outcome, match="TLS"):
        async with connect_scheduler(address):
            pass


async def test_worker_beyond_loopback_needs_tls_even_with_a_local_scheduler():
    async def describe(*_, **__):
        return {"workers": {"tcp://127.0.0.1:1": {}, "tcp://192.0.2.1:1": {}}}

    scheduler = SimpleNamespace(identity=describe)
    client = SimpleNamespace(wait_for_workers=describe, scheduler=scheduler)
    with pytest.raises(BenchError, match=r"192\.0\.2\.1:1 has no TLS"):
        await ActorGroup(client).wait_for_workers()
