"""One network of four validators for all tests of this folder."""

from collections.abc import Iterator

import pytest

from chandlery.node.gateway import nodes
from tools.cluster import Cluster

CHAIN_ID = 424_242


@pytest.fixture(autouse=True)
def patient_gateway(monkeypatch: pytest.MonkeyPatch) -> None:
    """The one honest node of a gateway is not given up because it stood still."""
    monkeypatch.setattr(nodes, "TIMEOUT_MS", 20_000)


@pytest.fixture(scope="package")
def started(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    made = Cluster(tmp_path_factory.mktemp("shared") / "net", chain_id=CHAIN_ID)
    yield made
    made.down()


@pytest.fixture
def cluster(started: Cluster) -> Iterator[Cluster]:
    """Four running validators with a history; what a test breaks is mended after it."""
    yield started
    started.mend()
