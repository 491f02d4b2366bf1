"""Tests of starting and stopping targets: readiness, failures and names."""

from pathlib import Path

import pytest

from chandlery.bench.errors import BenchError
from chandlery.bench.targets.launch import (
    Launcher,
    chain_network_cli_options,
    make_temp_folder_for_sockets,
    up_command,
)
from chandlery.bench.targets.processes import ChildProcess, TargetError
from chandlery.bench.targets.spec import parse_target
from chandlery.common.disks import TEMP_ROOT_PATH_BYTES_MAX
from tests.browser import other_processes


@pytest.mark.slow
async def test_target_serves_after_start_and_leaves_nothing_after_stop(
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


async def test_failed_start_error_includes_the_process_output(tmp_path: Path) -> None:
    launcher = Launcher("synthetic", tmp_path, synthetic_settings='{"nonsense": 1}')
    try:
        with pytest.raises(TargetError, match=r"exit code 1; output: .*nonsense"):
            await launcher.start()
    finally:
        await launcher.stop()


def test_long_temp_directory_is_avoided_so_socket_paths_fit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    deep = tmp_path / ("d" * TEMP_ROOT_PATH_BYTES_MAX)
    deep.mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(deep))
    found = make_temp_folder_for_sockets("chandlery-validators-4-")
    try:
        longest = found / "t/run/lb/ha.sock.1234567.tmp"
        assert len(str(longest)) <= 107
        assert deep not in found.parents
    finally:
        found.rmdir()


def test_target_names_map_to_their_start_commands(tmp_path: Path) -> None:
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
    child = ChildProcess(["sleep", "600"], tmp_path / "log")
    await child.start()
    with pytest.raises(TargetError, match="did not finish within"):
        await child.wait(0.05)
    assert child.exit_code is not None


async def test_error_for_non_json_process_output_includes_that_output(
    tmp_path: Path,
) -> None:
    child = ChildProcess(["echo", "hello"], tmp_path / "log")
    await child.start()
    assert await child.wait(10) == 0
    with pytest.raises(TargetError, match="output: hello"):
        child.read_json_output()


def test_client_side_verification_does_not_change_the_chain_startup_options() -> None:
    spec = parse_target("validators-4-native-proven")
    assert chain_network_cli_options(spec) == chain_network_cli_options(
        parse_target("validators-4-native")
    )


@pytest.mark.parametrize("method", ["log_tail", "read_json_output"])
async def test_child_output_excludes_earlier_content_of_its_log(
    tmp_path: Path, method: str
) -> None:
    log = tmp_path / "log"
    log.write_text('{"start": 1}\n')
    child = ChildProcess(["echo", '{"start": 2}'], log)
    await child.start()
    await child.wait(60)
    assert getattr(child, method)() == '{"start": 2}'
