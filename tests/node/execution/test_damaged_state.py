"""Tests that a state is rebuilt after file corruption, but not after a disk failure."""

import os
from importlib.util import find_spec
from pathlib import Path

import pytest

from chandlery.node.execution import select
from chandlery.node.execution.executor import ExecutorFailed
from chandlery.node.execution.select import open_executor
from tests.node.execution.local_chain import genesis_for

GENESIS = genesis_for({})

NATIVE = pytest.param(
    "native",
    marks=pytest.mark.skipif(
        find_spec("chandlery_native") is None, reason="no native executor"
    ),
)


def torn(data: bytes) -> bytes:
    return data[: len(data) // 3 + 100]


def torn_between_pages(data: bytes) -> bytes:
    return data[: len(data) // 2 // 4_096 * 4_096]


def scribbled(data: bytes) -> bytes:
    half = len(data) // 2
    return data[:half] + bytes(byte ^ 0x5A for byte in data[half:])


def foreign(data: bytes) -> bytes:
    return b"?" * len(data)


@pytest.mark.parametrize("damage", [torn, torn_between_pages, scribbled, foreign])
@pytest.mark.parametrize("kind", [NATIVE, "pyevm"])
def test_damaged_state_is_moved_aside_and_recreated(
    kind: str, damage: object, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    open_executor(kind, tmp_path, GENESIS).close()
    (file,) = (path for path in (tmp_path / kind).iterdir() if path.stat().st_size)
    damaged = damage(file.read_bytes())  # type: ignore[operator]
    file.write_bytes(damaged)
    executor = open_executor(kind, tmp_path, GENESIS)
    assert executor.head == (0, GENESIS.digest)
    executor.close()
    assert (tmp_path / f"{kind}.damaged" / file.name).is_file()
    assert "computed again from the blocks" in caplog.text


def test_disk_io_error_is_not_treated_as_state_corruption(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise ExecutorFailed(f"state store: I/O error: {os.strerror(5)}")

    monkeypatch.setattr(select, "_open_executor_without_repair", fail)
    with pytest.raises(ExecutorFailed, match="Input/output"):
        open_executor("pyevm", tmp_path, GENESIS)
    assert not list(tmp_path.iterdir())
