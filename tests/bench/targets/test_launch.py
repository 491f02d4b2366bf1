"""Tests of starting and stopping targets: readiness, failures and names."""

from pathlib import Path

import pytest

from chandlery.bench.errors import BenchError
from chandlery.bench.targets.launch import (
    TEMPORARY_BYTES_MAX,
    Child,
    Launcher,
    TargetError,
    network_words,
    short_folder,
    up_command,
)
from chandlery.bench.targets.spec import parse_target
from tests.browser import other_processes


@pytest.mark.slow
async def test_a_target_serves_when_it_is_said_to_and_is_gone_after(
    tmp_path: Path,
) -> None:
    launcher = Launcher("synthetic", tmp_path)
    before = other_processes()
    running = await launcher.start()
    assert running.descriptor.rung == "synthetic"
    family = other_processes() - before
    assert len(family) >= 2
    await launcher.stop()
    assert not running.folder.exists()
    assert [p for p in family if p.is_running()] == []


async def test_a_target_that_fails_says_what_it_printed(tmp_path: Path) -> None:
    launcher = Launcher("synthetic", tmp_path, truth='{"nonsense": 1}')
    try:
        with pytest.raises(TargetError, match=r"exit code 1; output: .*nonsense"):
            await launcher.start()
    finally:
        await launcher.stop()


def test_a_deep_temporary_folder_is_left_for_one_that_has_room_for_sockets(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    deep = tmp_path / ("d" * TEMPORARY_BYTES_MAX)
    deep.mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(deep))
    found = short_folder("chandlery-validators-4-")
    try:
        longest = found / "t/run/lb/ha.sock.1234567.tmp"
        assert len(str(longest)) <= 107
        assert deep not in found.parents
    finally:
        found.rmdir()


def test_names_become_the_commands_that_a_user_types(tmp_path: Path) -> None:
    central = up_command(parse_target("horizontal"), tmp_path)
    assert central[1:4] == ["central", "up", "horizontal"]
    chain = up_command(parse_target("validators-7"), tmp_path)
    assert chain[1:3] == ["network", "up"]
    assert chain[chain.index("--validators") + 1] == "7"
    slow = up_command(parse_target("validators-4-plain-detect-20s"), tmp_path)
    assert slow[slow.index("--round-timeout-ms") + 1] == "20000"
    assert "--no-peer-tls" in slow
    assert "--round-timeout-ms" not in chain
    rung = up_command(parse_target("replicated-detect-30s"), tmp_path)
    assert rung[1:4] == ["central", "up", "replicated"]
    assert rung[rung.index("--detection-s") + 1] == "30"
    for name in ("synthetic-detect-5s", "single-detect-5s-detect-6s"):
        with pytest.raises(BenchError, match="no detection timer"):
            parse_target(name)
    for name in ("validators-0", "validators-x", "moon"):
        with pytest.raises(BenchError, match="there is no target"):
            parse_target(name)


async def test_a_command_that_hangs_is_stopped_at_its_deadline(tmp_path: Path) -> None:
    child = Child(["sleep", "600"], tmp_path / "log")
    await child.start()
    with pytest.raises(TargetError, match="did not finish within"):
        await child.wait(0.05)
    assert child.exit_code is not None


async def test_output_that_is_not_json_is_quoted(tmp_path: Path) -> None:
    child = Child(["echo", "hello"], tmp_path / "log")
    await child.start()
    assert await child.wait(10) == 0
    with pytest.raises(TargetError, match="output: hello"):
        child.output_json()


def test_whether_shoppers_verify_changes_nothing_in_the_network() -> None:
    spec = parse_target("validators-4-native-proven")
    assert network_words(spec) == network_words(parse_target("validators-4-native"))
