"""Tests of the `simulate` and `replay` commands."""

import argparse
import json
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

from chandlery.common.commands import CommandError
from chandlery.node.app.logs import ConsensusEventLog
from chandlery.node.cli import simulate


def parsed(*words: str) -> argparse.Namespace:
    return _parsed(simulate.configure, words)


def replayed(*words: str) -> argparse.Namespace:
    return _parsed(simulate.configure_replay, words)


def _parsed(
    configure: Callable[[argparse.ArgumentParser], None], words: Sequence[str]
) -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    configure(parser)
    return parser.parse_args(words)


def test_simulate_prints_fault_schedule_and_result_for_a_seed(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert simulate.run(parsed("--seed", "5")) == 0
    printed = capsys.readouterr().out
    assert printed.startswith("seed 5: clean; ")
    assert " s  " in printed


def test_simulate_json_lists_the_outcome_of_every_seed(
    capsys: pytest.CaptureFixture[str],
) -> None:
    words = ("--seed", "5", "--count", "2", "--size", "4", "--json")
    assert simulate.run(parsed(*words)) == 0
    outcomes = json.loads(capsys.readouterr().out)
    assert [outcome["seed"] for outcome in outcomes] == [5, 6]
    assert all(outcome["clean"] for outcome in outcomes)
    assert all(outcome["validators"] == 4 for outcome in outcomes)


def test_replay_steps_through_a_simulation_log(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    log = str(tmp_path / "run.log")
    simulate.run(parsed("--seed", "5", "--size", "4", "--log", log))
    capsys.readouterr()
    assert simulate.run_replay(replayed(log, "--host", "B", "--steps", "3")) == 0
    lines = capsys.readouterr().out.splitlines()
    assert len(lines) == 3
    assert all(line.split()[1] == "B" for line in lines)
    assert "PeerConnected at_ms=" in lines[0]
    everything = [text for _, text in simulate.format_event_log_steps(log, None)]
    assert any("-> all COMMIT" in text for text in everything)


def test_simulator_commands_reject_an_unknown_host_step_or_fault_index(
    tmp_path: Path,
) -> None:
    log = tmp_path / "run.log"
    log.write_text('{"host": "A", "entry": {"type": "PeerConnected"}}\n')
    for words, said in (
        (("--host", "a"), "no host 'a'; did you mean 'A'"),
        (("--from", "2"), "ends before step 2"),
        (("--steps", "0"), "1 or more"),
    ):
        with pytest.raises(CommandError, match=said):
            simulate.run_replay(replayed(str(log), *words))
    with pytest.raises(CommandError, match="--keep: seed 5 has"):
        simulate.run(parsed("--seed", "5", "--keep", "0,99"))


def test_simulator_commands_reject_a_malformed_log_file_or_invalid_options(
    tmp_path: Path,
) -> None:
    path = tmp_path / "nonsense"
    path.write_text("no log\n")
    with pytest.raises(CommandError, match="simulate --seed N --log FILE"):
        simulate.run_replay(replayed(str(path)))
    for words in (("--count", "0"), ("--size", "40"), ("--keep", "x")):
        with pytest.raises(CommandError):
            simulate.run(parsed("--seed", "1", *words))


def test_replay_prints_the_event_log_of_a_real_node(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "events.jsonl"
    log = ConsensusEventLog(path)
    log.write({"type": "SetTimer", "height": 3})
    log.close()
    assert simulate.run_replay(replayed(str(path))) == 0
    assert capsys.readouterr().out.split() == ["1", "SetTimer", "height=3"]
    with pytest.raises(CommandError, match="leave out --host"):
        simulate.run_replay(replayed(str(path), "--host", "A"))
