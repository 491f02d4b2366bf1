"""Tests of faults that a scenario's shell commands inject and heal."""

import asyncio
import json
import subprocess
import sys
from dataclasses import asdict, replace
from pathlib import Path

import pytest

from chandlery.bench.commands.compare import target_and_fault_errors
from chandlery.bench.errors import BenchError
from chandlery.bench.faults.commands import (
    CommandFailed,
    inject_fault_via_shell,
    redact_fault_commands,
    redact_output,
    restore_fault_commands,
)
from chandlery.bench.workload.reading import parse_scenario
from chandlery.bench.workload.scenario import ExternalChain, Fault
from chandlery.common.timing import wait_until

MINE = "mine:chain=http://127.0.0.1:1"
TEXT = """
# inject = "curl -u ada:hunter2"
[[fault]]
kind = "kill"
targets = ["mine"]
inject = "stop --password hunter2"
heal = '''start --password hunter2'''
"""


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def fault(inject: str, heal: str = "touch healed", timeout_s: float = 60) -> Fault:
    return Fault("kill", (), 0, inject=inject, heal=heal, command_timeout_s=timeout_s)


async def test_inject_and_heal_commands_run_in_order_with_their_output_logged(
    tmp_path,
) -> None:
    log = tmp_path / "log"
    async with inject_fault_via_shell(
        fault("echo down; touch broken", "rm broken; echo up >&2"), log, pytest.fail
    ):
        assert (tmp_path / "broken").exists()
    assert not (tmp_path / "broken").exists()
    assert log.read_text().splitlines()[1::2] == ["down", "up"]
    assert log.stat().st_mode & 0o777 == 0o600


async def test_heal_command_runs_even_if_the_inject_command_fails(tmp_path) -> None:
    with pytest.raises(CommandFailed, match="inject command exited with code 3"):
        async with inject_fault_via_shell(
            fault("exit 3"), tmp_path / "log", pytest.fail
        ):
            pytest.fail("the fault was not injected")
    assert (tmp_path / "healed").exists()


async def test_hanging_fault_injection_and_heal_commands_time_out(tmp_path) -> None:
    unhealed: list[str] = []
    hanging = fault("sleep 600", "sleep 600", 0.1)
    with pytest.raises(CommandFailed, match="inject command exceeded"):
        async with inject_fault_via_shell(hanging, tmp_path / "log", unhealed.append):
            pass
    assert ["heal command exceeded" in reason for reason in unhealed] == [True]


@pytest.mark.parametrize("inject", ["touch broken", "touch broken; sleep 600"])
async def test_heal_command_runs_when_the_fault_task_is_cancelled(
    tmp_path, inject
) -> None:
    async def hold() -> None:
        async with inject_fault_via_shell(fault(inject), tmp_path / "log", pytest.fail):
            await asyncio.Event().wait()

    task = asyncio.create_task(hold())
    await asyncio.to_thread(wait_until, (tmp_path / "broken").exists, "the fault", 60)
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    assert (tmp_path / "healed").exists()


KILLED = """
import asyncio, pathlib
from chandlery.bench.faults.commands import inject_fault_via_shell
from chandlery.bench.workload.scenario import Fault
inject = "touch began; until [ -e go ]; do sleep 0.05; done; touch broken"
async def main():
    fault = Fault("kill", (), 0, inject=inject, heal="mv broken healed")
    async with inject_fault_via_shell(fault, pathlib.Path("log"), print):
        pass
asyncio.run(main())
"""


def test_heal_command_runs_even_if_the_benchmark_is_killed_during_injection(
    tmp_path,
) -> None:
    with subprocess.Popen([sys.executable, "-c", KILLED]) as process:
        try:
            wait_until((tmp_path / "began").exists, "the injection", 60)
        finally:
            process.kill()
    (tmp_path / "go").touch()
    wait_until((tmp_path / "healed").exists, "the healing", 60)
    assert not (tmp_path / "broken").exists()


@pytest.mark.parametrize(
    "command",
    [
        "PGPASSWORD=hunter2 psql",
        "curl -u ada:hunter2 host",
        "curl -H 'Authorization: Bearer hunter2' host",
        "sshpass -p hunter2 ssh host",
        "curl https://ada:hunter2@host/stop",
        "stop --token='hunter2'",
        'stop "${FROM_ENVIRONMENT}"',
    ],
)
def test_secrets_that_a_command_prints_are_hidden(command, monkeypatch) -> None:
    monkeypatch.setenv("FROM_ENVIRONMENT", "hunter2")
    assert redact_output(command, "denied: hunter2") == "denied: ***"


def test_fault_shell_commands_are_neither_saved_in_nor_read_from_a_stored_run() -> None:
    named = parse_scenario(TEXT, "own.toml")
    stored = redact_fault_commands(named)
    assert "hunter2" not in json.dumps(asdict(stored)) + repr(named.faults)
    assert (
        restore_fault_commands(parse_scenario(stored.source, "run"), named).faults
        == named.faults
    )
    foreign = parse_scenario(TEXT.replace("stop", "rm -r"), "run")
    assert restore_fault_commands(foreign, named).faults == named.faults
    for scenario in (stored, foreign):
        with pytest.raises(BenchError, match="--scenario FILE"):
            restore_fault_commands(scenario, None)
    with pytest.raises(BenchError, match="faults differ"):
        restore_fault_commands(
            stored, parse_scenario(TEXT.replace("kill", "pause"), "other")
        )


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (TEXT.replace('"mine"', '"single"'), "for external targets"),
        (TEXT.replace('"stop --password hunter2"', '"***"'), "store no commands"),
        ("[[external]]\ntarget = 'yours'", "external targets are: mine"),
    ],
)
def test_scenario_settings_that_do_not_match_the_targets_are_reported(
    text, cause
) -> None:
    assert (
        target_and_fault_errors(parse_scenario(TEXT, "own"), [MINE, "single"], "own")
        == []
    )
    [error] = target_and_fault_errors(
        parse_scenario(text, "own"), [MINE, "single"], "own"
    )
    assert cause in error


@pytest.mark.parametrize("key", ["heal", "targets"])
def test_inject_command_requires_a_heal_command_and_a_target(key) -> None:
    with pytest.raises(BenchError, match=key):
        parse_scenario(TEXT.replace(f"\n{key}", "\n#"), "own.toml")


def test_external_table_index_in_an_error_counts_tables_without_a_target() -> None:
    externals = (ExternalChain(""), ExternalChain("yours"))
    scenario = replace(parse_scenario(TEXT, "own"), externals=externals)
    [error] = target_and_fault_errors(scenario, [MINE], "own")
    assert error.startswith("own.external[1].target")
