"""`chandlery simulate` runs networks in virtual time, with faults generated from a
seed. `chandlery replay` steps through the event log of such a run, or of a real node.
"""

import argparse
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from chandlery.common.commands import CommandError, ExitCode, add_json_flag, print_json
from chandlery.common.documents import MAX_FILE_BYTES, did_you_mean_hint, parse_json
from chandlery.common.durable_files import flush_tree

if TYPE_CHECKING:
    from chandlery.node.simulation.plan import SimulationPlan
    from chandlery.node.simulation.run import SimulationResult


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `chandlery simulate`."""
    parser.description = "Simulate a network in virtual time, with faults from a seed."
    parser.add_argument(
        "--seed",
        type=int,
        required=True,
        help="the first seed; it determines the network and its faults",
    )
    parser.add_argument(
        "--count",
        type=int,
        default=1,
        help="number of consecutive seeds to run (default: 1)",
    )
    parser.add_argument(
        "--size",
        type=int,
        help="number of validators, 1 to 13 (default: chosen by the seed)",
    )
    parser.add_argument(
        "--keep",
        metavar="N,N",
        help="inject only the faults at these positions in the schedule, counted "
        "from 0",
    )
    parser.add_argument(
        "--shrink",
        action="store_true",
        help="reduce a failing seed to the faults that it needs to fail",
    )
    parser.add_argument(
        "--until-failure", action="store_true", help="stop at the first seed that fails"
    )
    parser.add_argument(
        "--log",
        metavar="FILE",
        help="write the event log to this file; needs a single seed",
    )
    add_json_flag(parser)
    parser.set_defaults(run=run)


def run(arguments: argparse.Namespace) -> int:
    """Simulate each seed. The exit code is 1 if any seed fails its checks."""
    if arguments.count < 1 or (arguments.log and arguments.count > 1):
        raise CommandError("--count must be 1 or more, and exactly 1 with --log")
    outcomes = list["SimulationResult"]()
    has_failed = False
    for seed in range(arguments.seed, arguments.seed + arguments.count):
        outcome = _simulate_with_optional_log(
            _build_simulation_plan(arguments, seed), arguments.log
        )
        outcomes.append(outcome)
        has_failed = has_failed or not outcome.verdict.is_clean
        if not arguments.json:
            _print_simulation_result(outcome, is_single_run=arguments.count == 1)
            if arguments.shrink and not outcome.verdict.is_clean:
                _print_minimized_plan(outcome)
        if has_failed and arguments.until_failure:
            break
    failures = [o for o in outcomes if not o.verdict.is_clean]
    if arguments.json:
        print_json([_simulation_result_json(outcome) for outcome in outcomes])
    elif arguments.count > 1:
        simulated_s = sum(o.simulated_duration_s for o in outcomes)
        rate = simulated_s / sum(o.cpu_time_s for o in outcomes)
        print(
            f"{len(outcomes) - len(failures)} of {len(outcomes)} seeds clean; "
            f"{simulated_s:.0f} simulated seconds, {rate:.0f} per CPU second"
        )
    return int(ExitCode.CHECK_FAILED if failures else ExitCode.OK)


def _build_simulation_plan(
    arguments: argparse.Namespace, seed: int
) -> "SimulationPlan":
    from chandlery.node.simulation.plan import plan_from_seed

    if arguments.size is not None and not 1 <= arguments.size <= 13:
        raise CommandError("--size must be 1 to 13 validators")
    plan = plan_from_seed(seed, arguments.size)
    if arguments.keep is None:
        return plan
    index_texts = [word.strip() for word in arguments.keep.split(",") if word.strip()]
    if not all(word.isascii() and word.isdecimal() for word in index_texts):
        raise CommandError("--keep takes positions like 0,3,5")
    kept_indexes = tuple(map(int, index_texts))
    count = len(plan.fault_descriptions())
    if any(position >= count for position in kept_indexes):
        raise CommandError(
            f"--keep: seed {seed} has {count} faults, and the first is at position 0"
        )
    return plan.with_faults(kept_indexes)


def _simulate_with_optional_log(
    plan: "SimulationPlan", log_path: str | None
) -> "SimulationResult":
    from chandlery.node.simulation.run import TraceWriter, simulate

    if log_path is None:
        return simulate(plan)
    with open(log_path, "w", encoding="utf-8") as file:
        trace = TraceWriter(file)
        outcome = simulate(plan, trace.write_entry)
        trace.finish(outcome.log_lines)
    flush_tree(Path(log_path))
    return outcome


def _print_simulation_result(outcome: "SimulationResult", is_single_run: bool) -> None:
    verdict = "clean" if outcome.verdict.is_clean else "FAILS"
    plan = outcome.plan
    print(
        f"seed {plan.seed}: {verdict}; {plan.validator_count} validators, height "
        f"{outcome.height}, {outcome.acknowledged_transaction_count} transactions "
        f"acknowledged, {outcome.simulated_duration_s:.1f} s in "
        f"{outcome.cpu_time_s:.2f} s, log {outcome.event_log_digest}"
    )
    if is_single_run or not outcome.verdict.is_clean:
        for position, line in enumerate(plan.fault_descriptions()):
            print(f"  {position:>2}  {line}")
        for finding in outcome.verdict.findings:
            print(f"  !   {finding}")


def _print_minimized_plan(outcome: "SimulationResult") -> None:
    from chandlery.node.simulation.run import find_minimal_failing_faults

    kept_indexes = find_minimal_failing_faults(outcome.plan)
    keep_option = ",".join(map(str, kept_indexes))
    print(
        f"  it still fails with --seed {outcome.plan.seed} --keep {keep_option or ','}"
    )


def _simulation_result_json(outcome: "SimulationResult") -> dict[str, Any]:
    plan = outcome.plan
    return {
        "seed": plan.seed,
        "clean": outcome.verdict.is_clean,
        "findings": list(outcome.verdict.findings),
        "validators": plan.validator_count,
        "schedule": plan.fault_descriptions(),
        "height": outcome.height,
        "acknowledged": outcome.acknowledged_transaction_count,
        "recovery_s": outcome.recovery_duration_s,
        "simulated_s": outcome.simulated_duration_s,
        "cpu_s": outcome.cpu_time_s,
        "log_digest": outcome.event_log_digest,
    }


STEPS_PER_PAGE = 20
MAX_PRINTED_VALUE_CHARS = 16


def configure_replay(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `chandlery replay`."""
    parser.description = "Step through the event log of a simulation or of a node."
    parser.add_argument(
        "log",
        help="a file written by `chandlery simulate --log`, or the events.jsonl of a "
        "node with `log.events` on",
    )
    parser.add_argument(
        "--host", help="show only the events and effects of this host, such as A"
    )
    parser.add_argument(
        "--from",
        dest="first",
        type=int,
        default=1,
        metavar="STEP",
        help="start at this step (default: 1)",
    )
    parser.add_argument(
        "--steps", type=int, help="print at most this many steps, without paging"
    )
    parser.set_defaults(run=run_replay)


def run_replay(arguments: argparse.Namespace) -> int:
    """Print the log's steps. On a terminal, pause after each page."""
    if arguments.first < 1 or (arguments.steps is not None and arguments.steps < 1):
        raise CommandError("--from and --steps must be 1 or more")
    is_paged = sys.stdin.isatty() and sys.stdout.isatty() and arguments.steps is None
    printed_count = 0
    for number, text in format_event_log_steps(arguments.log, arguments.host):
        if number < arguments.first:
            continue
        if arguments.steps is not None and printed_count >= arguments.steps:
            break
        print(f"{number:>6}  {text}")
        printed_count += 1
        if (
            is_paged
            and printed_count % STEPS_PER_PAGE == 0
            and input("-- Enter continues, q quits: ") == "q"
        ):
            break
    if not printed_count:
        raise CommandError(f"{arguments.log} ends before step {arguments.first}")
    return 0


def format_event_log_steps(path: str, host: str | None) -> Iterator[tuple[int, str]]:
    """Yield the number and text of every step in a log.

    Raises CommandError for an invalid log or an unknown host.
    """
    hosts: set[str] = set()
    with open(path, "rb") as file:
        # Limit the line length. A longer line is read in pieces, which are then
        # rejected as invalid JSON.
        lines = iter(partial(file.readline, MAX_FILE_BYTES), b"")
        for number, line in enumerate(lines, 1):
            try:
                document = parse_json(line, "it")
                if "line" in document and host is None:
                    yield number, document["line"]
                elif "entry" in document:
                    hosts.add(document["host"])
                    if host in (None, document["host"]):
                        entry = format_log_entry(document["entry"])
                        yield number, f"{document['host']:<2} {entry}"
                elif "type" in document:
                    # A real node's log (`log.events`) has bare entries.
                    if host is None:
                        yield number, format_log_entry(document)
                elif "line" not in document:
                    raise ValueError("it has neither a line nor an entry")
            except (ValueError, KeyError, TypeError, AttributeError) as error:
                raise CommandError(
                    f"{path}: line {number} is not a step of an event log ({error}); "
                    "`chandlery simulate --seed N --log FILE` writes such a log"
                ) from error
    if host is not None and host not in hosts:
        hint = did_you_mean_hint(host, hosts) if hosts else "leave out --host"
        raise CommandError(f"{path} has no host '{host}'; {hint}")


def format_log_entry(entry: dict[str, Any]) -> str:
    """Format a log entry (an input or output of the consensus engine) as one line, with
    long values truncated.
    """
    field_texts = [
        f"{name}={_abbreviate_value(v)}" for name, v in entry.items() if name != "type"
    ]
    return " ".join([entry["type"], *field_texts])


def _abbreviate_value(value: Any) -> str:
    if isinstance(value, dict):
        inner = [
            f"{name}={_abbreviate_value(v)}"
            for name, v in value.items()
            if name != "type"
        ]
        return f"{value.get('type', '')}({' '.join(inner)})"
    if isinstance(value, list):
        preview = ",".join(_abbreviate_value(item) for item in value[:4])
        return f"[{preview}{',...' if len(value) > 4 else ''}]"
    text = str(value)
    return (
        text
        if len(text) <= MAX_PRINTED_VALUE_CHARS
        else text[:MAX_PRINTED_VALUE_CHARS] + ".."
    )
