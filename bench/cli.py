"""The bench on the command line: the arguments of `chandlery compare`, `arena`, `lab`
and `bench`, and the progress that they print.

What a command does is a function of its own module, imported when it is called, since
some need packages that not everybody has.

Exit codes: 0 measured and every check passed; 1 a check failed, or a target missed the
objective; 5 a measurement is invalid or a target is missing; 2 the command was not
understood.
"""

import argparse
import sys
import time
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import Any, TextIO

DEFAULT_SCENARIO = "quick"
EXTRAS = "bench,central"  # it starts what it measures
ARENA_TARGETS = ("replicated", "validators-4")
HOLD_S_MAX = 30.0


def _by(module: str, function: str = "run") -> Callable[[argparse.Namespace], int]:
    """What a command does, imported when it is called."""

    def run(arguments: argparse.Namespace) -> int:
        found = import_module(f"chandlery.bench.{module}")
        return int(getattr(found, function)(arguments))

    return run


def configure_compare(parser: argparse.ArgumentParser) -> None:
    """Arguments of `chandlery compare`."""
    parser.description = (
        "Compare throughput, latency and failure tolerance of the same shop on "
        "PostgreSQL and on a chain, and write a report."
    )
    parser.add_argument(
        "--scenario", help=f"name or TOML file ({DEFAULT_SCENARIO})", metavar="SCENARIO"
    )
    _run_arguments(parser)
    parser.add_argument(
        "--resume", type=Path, metavar="DIR", help="go on with a run that was stopped"
    )
    parser.add_argument(
        "--beside",
        type=int,
        default=0,
        metavar="PID",
        help="process group of an installation that still runs: frozen while a target "
        "is measured, waited for before a chain is started",
    )
    parser.set_defaults(run=_by("compare"), extras=EXTRAS)


def configure_arena(parser: argparse.ArgumentParser) -> None:
    """Arguments of `chandlery arena`."""
    parser.description = (
        "Both worlds side by side on a live page, to watch and to break."
    )
    parser.add_argument(
        "--target",
        action="append",
        metavar="NAME",
        help=f"a rung or validators-N; may be repeated ({' and '.join(ARENA_TARGETS)})",
    )
    parser.add_argument(
        "--visits", type=float, default=4.0, metavar="N", help="a second, at first (4)"
    )
    parser.add_argument(
        "--minutes", type=int, default=30, metavar="N", help="at most (30)"
    )
    _sites_argument(parser)
    parser.add_argument("--out", default="runs", help="folder for its files (runs)")
    parser.set_defaults(run=_by("arena"), extras=EXTRAS)


def configure_lab(parser: argparse.ArgumentParser) -> None:
    """Arguments of `chandlery lab`."""
    parser.description = "Short lessons for a class: break a shop, see and explain it."
    parser.add_argument("lesson", nargs="?", help="its name (none: list all)")
    parser.add_argument("--out", default="runs", help="folder for its files (runs)")
    parser.add_argument("--json", action="store_true", help="print figures, not words")
    parser.set_defaults(run=_by("lab.lessons"), extras=EXTRAS)


def configure(parser: argparse.ArgumentParser) -> None:
    """Arguments of `chandlery bench`."""
    parser.description = "Measure targets under a scenario; make reports of runs."
    parser.set_defaults(extras=EXTRAS)
    commands = parser.add_subparsers(metavar="COMMAND")
    run = commands.add_parser("run", help="measure targets under a scenario")
    run.add_argument("scenario", help="a shipped scenario's name, or a TOML file")
    _run_arguments(run)
    run.set_defaults(run=_by("compare"))
    configure_sustained(
        commands.add_parser(
            "sustained", help="orders a second that a running network sustains"
        )
    )
    _run_commands(commands)
    report = commands.add_parser("report", help="make a run's report again")
    report.add_argument(
        "folder", nargs="?", default="runs/latest", help="default: runs/latest"
    )
    report.add_argument("--json", action="store_true", help="print the results")
    report.set_defaults(run=_by("runs", "report"))
    configure_cost(commands.add_parser("cost", help="what an order takes and costs"))
    configure_faults(commands.add_parser("faults", help="which faults can be had here"))
    configure_spof(
        commands.add_parser("spof", help="which component stops what, by trying")
    )


def _run_commands(commands: "argparse._SubParsersAction[Any]") -> None:
    """Arguments of the subcommands that work on existing runs."""
    diff = commands.add_parser("diff", help="two runs beside each other")
    diff.add_argument("a", type=Path, help="a run's folder, the earlier one")
    diff.add_argument("b", type=Path, help="another run's folder")
    diff.add_argument("--json", action="store_true", help="print one JSON document")
    diff.set_defaults(run=_by("runs", "diff"))
    gate = commands.add_parser("gate", help="exit code 0 if a run is good enough")
    gate.add_argument("folder", type=Path, nargs="?", default=Path("runs/latest"))
    gate.add_argument(
        "--against", type=Path, metavar="DIR", help="an earlier run it may not be worse"
    )
    gate.add_argument("--json", action="store_true", help="print one JSON document")
    gate.set_defaults(run=_by("runs", "gate"))
    page = commands.add_parser("publish", help="a run as a page of documentation")
    page.add_argument("folder", type=Path, nargs="?", default=Path("runs/latest"))
    page.add_argument("--to", type=Path, required=True, metavar="DIR")
    page.set_defaults(run=_by("runs", "publish"))
    again = commands.add_parser("reproduce", help="do a run again by its manifest")
    again.add_argument("manifest", type=Path, help="manifest.json, or a run's folder")
    again.add_argument("--out", default="runs", help="folder of runs (runs)")
    again.add_argument(
        "--workers",
        default="",
        metavar="ADDRESS",
        help="scheduler of the generators, if the run had some elsewhere",
    )
    again.add_argument("--json", action="store_true", help="print the results")
    again.set_defaults(run=_by("compare", "reproduce"))


def _run_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--target",
        action="append",
        metavar="NAME",
        help="a rung, validators-N[-pyevm|-native][-plain], chain=URL, "
        "chain=DESCRIPTOR, central=DESCRIPTOR; may be repeated (default: the "
        "scenario's)",
    )
    parser.add_argument("--out", default="runs", help="folder of runs (runs)")
    parser.add_argument("--seed", type=int, help="instead of the scenario's")
    parser.add_argument(
        "--accounts",
        default="",
        metavar="FILE",
        help="funded accounts for chain=URL (default: those of development chains)",
    )
    parser.add_argument(
        "--generators",
        type=int,
        metavar="N",
        help="load from N processes of this machine (default: from this one)",
    )
    parser.add_argument(
        "--workers",
        default="",
        metavar="ADDRESS",
        help="load from the workers of a dask.distributed scheduler, tcp://HOST:8786",
    )
    _sites_argument(parser)
    parser.add_argument("--json", action="store_true", help="print the results")


def _sites_argument(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--sites",
        default="",
        metavar="CITIES",
        help="customers and machines in several places, with the time between them: "
        "frankfurt,virginia,tokyo,sydney",
    )


def configure_spof(parser: argparse.ArgumentParser) -> None:
    """Arguments of `chandlery bench spof`."""
    parser.description = (
        "Break each component of each target in turn and say what every operation does."
    )
    parser.add_argument("targets", nargs="+", metavar="TARGET", help="single, ...")
    parser.add_argument(
        "--fault",
        action="append",
        metavar="KIND",
        help="kill, pause, partition, one-way, loss, delay, disk-full, fsync-error or "
        "clock-offset; may be repeated (default: kill, pause and partition)",
    )
    parser.add_argument(
        "--component",
        action="append",
        default=[],
        metavar="NAME",
        help="only this one, or `primary`, whoever that is then; may be repeated "
        "(default: all, and the primary where there is one)",
    )
    _sites_argument(parser)
    parser.add_argument(
        "--hold",
        type=float,
        default=HOLD_S_MAX,
        metavar="SECONDS",
        help=f"the longest a fault is held ({HOLD_S_MAX:g}); it ends sooner when "
        "everything works again",
    )
    parser.add_argument(
        "--shopper",
        choices=("program", "browser"),
        default="program",
        help="browser: people at the shop's page come, too, and it is told how long "
        "they could not buy or look (Chromium; default: programs alone)",
    )
    _place_arguments(parser, "print the matrices")
    parser.set_defaults(run=_by("spof"))


def _place_arguments(parser: argparse.ArgumentParser, as_json: str) -> None:
    """Where to write what a report may show, and whether to print it."""
    parser.add_argument(
        "--into",
        type=Path,
        metavar="DIR",
        help="put it into this run's folder, so that its report shows it",
    )
    parser.add_argument("--out", default="runs", help="else: folder of runs (runs)")
    parser.add_argument("--json", action="store_true", help=as_json)


def configure_cost(parser: argparse.ArgumentParser) -> None:
    """Arguments of `chandlery bench cost`."""
    parser.description = (
        "CPU, bytes sent, fsyncs and disk of an order by component, priced by a list."
    )
    parser.add_argument("targets", nargs="+", metavar="TARGET", help="single, ...")
    parser.add_argument("--seconds", type=float, default=20.0, help="under load (20)")
    parser.add_argument(
        "--rate", type=float, default=20.0, help="sessions/s offered (20)"
    )
    parser.add_argument(
        "--prices", type=Path, metavar="FILE", help="price list (default: an example)"
    )
    _place_arguments(parser, "print the figures")
    parser.set_defaults(run=_by("cost"))


def configure_sustained(parser: argparse.ArgumentParser) -> None:
    """Arguments of `chandlery bench sustained`."""
    parser.description = (
        "Offer signed orders to a running network at a constant rate; print one JSON "
        "document of figures."
    )
    parser.add_argument("directory", type=Path, help="a running network's folder")
    parser.add_argument("--shop", required=True, help="the contract's address")
    parser.add_argument("--rate", type=float, default=80.0, help="orders/s offered")
    parser.add_argument("--seconds", type=float, default=30.0)
    parser.add_argument(
        "--batch",
        type=int,
        default=1,
        help="orders a request; above 1,000, several requests",
    )
    what = parser.add_mutually_exclusive_group()
    what.add_argument(
        "--profile",
        action="store_true",
        help="also where the CPU goes: by thread and phase, with page faults",
    )
    what.add_argument(
        "--overload",
        type=float,
        metavar="FACTOR",
        help="then offer FACTOR times the rate, by customers who try again; exit code "
        "1 if less than four fifths of the orders/s remain, or an accepted one is lost",
    )
    parser.set_defaults(run=_by("sustained"))


def configure_faults(parser: argparse.ArgumentParser) -> None:
    """Arguments of `chandlery bench faults`."""
    parser.description = "Which faults can be made on this machine, how, and why not."
    parser.add_argument("--json", action="store_true", help="print as JSON")
    parser.set_defaults(run=_by("faults.injector"))


PLAIN_PERIOD_S = 10.0
WIDTH = 78


class Terminal:
    """Progress on standard error, as standard output is for results: one updating line
    on a terminal, occasional lines elsewhere.

        terminal = Terminal()
        terminal("trial 3 of 18")  # replaces the line
        terminal.say("done")  # stays
    """

    def __init__(self, stream: TextIO | None = None) -> None:
        self._stream = sys.stderr if stream is None else stream
        self._is_terminal = self._stream.isatty()
        self._began_s = time.monotonic()
        self._last_plain_s = float("-inf")
        self.prefix = ""
        self.done_s: float | None = None
        """When all is expected to be done, by `time.monotonic`."""

    def __call__(self, text: str) -> None:
        """Replace the updating line; other streams get one line every
        PLAIN_PERIOD_S."""
        line = f"{self._head()}{text}"
        if self._is_terminal:
            self._stream.write("\r" + line[:WIDTH].ljust(WIDTH))
            self._stream.flush()
            return
        now_s = time.monotonic()
        if now_s - self._last_plain_s >= PLAIN_PERIOD_S:
            self._last_plain_s = now_s
            print(line, file=self._stream, flush=True)

    def say(self, text: str) -> None:
        """Print a permanent line."""
        if self._is_terminal:
            self._stream.write("\r" + " " * WIDTH + "\r")
        print(f"{self._head()}{text}", file=self._stream, flush=True)

    def _head(self) -> str:
        """How long it has taken, how long it will, and what is going on."""
        now_s = time.monotonic()
        elapsed_s = int(now_s - self._began_s)
        head = f"[{elapsed_s // 60}:{elapsed_s % 60:02d}] "
        if self.prefix and self.done_s is not None:
            head += f"{max(1, round((self.done_s - now_s) / 60))} min left, "
        return head + self.prefix
