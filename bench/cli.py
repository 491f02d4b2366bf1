"""Defines the arguments of `chandlery compare`, `arena`, `lab` and `bench`.

Each command's implementation is imported only when the command runs, because some
commands need optional packages.

The exit code is 0 if every check passed, 1 if a check failed or a target missed the
SLO, 2 for a usage error, and 5 if a measurement is invalid or a target could not be
measured.
"""

import argparse
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import Any

DEFAULT_SCENARIO = "choose"
CUSTOM_RUN_SCENARIO = "quick"
CUSTOM_RUN_OPTIONS = ("workload", "target", "sites", "cluster", "workers")
"""The default scenario's disasters and verifying clients need the shop on this machine,
so a run with one of these options gets CUSTOM_RUN_SCENARIO instead.
"""
# Required pip extras. `central` is needed to start the centralized shops.
REQUIRED_PIP_EXTRAS = "bench,central"
DEFAULT_ARENA_TARGETS = ("replicated", "validators-4")
DEFAULT_FAULT_DURATION_S_MAX = 30.0
DEFAULT_POWER_LOSS_DELAY_S = 10.0
DEFAULT_COMPROMISE_DURATION_S = 30.0
DISASTER_HELP = {
    "disk-loss": "kill servers and empty their data folders; the files are moved to "
    "DIRECTORY/before-faults",
    "power-loss": "restart servers on loop devices, cut their power, and restart them "
    "without their unflushed writes; needs root",
    "corruption": "flip bits in the shop's orders on servers' disks; the intact files "
    "are copied to DIRECTORY/before-faults",
    "compromise": "make the operators of validators or of the primary database "
    "dishonest for a while; a database keeps the order that they change, and loses "
    "those that they drop",
}


class _StoreExactRate(argparse.Action):
    """Stores `--rate`, which unlike its default is never lowered."""

    def __call__(
        self,
        parser: argparse.ArgumentParser,
        namespace: argparse.Namespace,
        values: Any,
        option_string: str | None = None,
    ) -> None:
        namespace.rate = values
        namespace.may_lower_rate = False


def _lazy_command(
    module: str, function: str = "run"
) -> Callable[[argparse.Namespace], int]:
    """Return a function that imports a command's module and runs the command."""

    def run(arguments: argparse.Namespace) -> int:
        command_module = import_module(f"chandlery.bench.{module}")
        return int(getattr(command_module, function)(arguments))

    return run


def configure_compare(parser: argparse.ArgumentParser) -> None:
    """Define the arguments of `chandlery compare`."""
    parser.description = (
        "Benchmark the shop or your own application on PostgreSQL and on a chain, and "
        "write a report."
    )
    parser.add_argument(
        "--scenario",
        help="the name of a shipped scenario, or a TOML file; `check` tests whether "
        f"your application is safe on several servers (default: {DEFAULT_SCENARIO}; "
        f"{CUSTOM_RUN_SCENARIO} with --{', --'.join(CUSTOM_RUN_OPTIONS)})",
        metavar="SCENARIO",
    )
    _add_run_arguments(parser)
    parser.add_argument(
        "--resume",
        type=Path,
        metavar="DIR",
        help="resume the interrupted run in this directory",
    )
    parser.add_argument(
        "--beside",
        type=int,
        default=0,
        metavar="PID",
        # The Makefile passes the process group of an installation that still runs. It
        # is paused during measurements, and must finish before a chain starts.
        help=argparse.SUPPRESS,
    )
    parser.set_defaults(
        run=_lazy_command("commands.compare"), extras=REQUIRED_PIP_EXTRAS
    )


def configure_arena(parser: argparse.ArgumentParser) -> None:
    """Define the arguments of `chandlery arena`."""
    parser.description = "Watch and break both backends side by side on a live page."
    parser.add_argument(
        "--target",
        action="append",
        metavar="NAME",
        help="a topology or validators-N (repeatable; default: "
        f"{' and '.join(DEFAULT_ARENA_TARGETS)})",
    )
    parser.add_argument(
        "--visits",
        type=float,
        default=4.0,
        metavar="N",
        help="initial number of client sessions per second (default: 4)",
    )
    parser.add_argument(
        "--minutes",
        type=int,
        default=30,
        metavar="N",
        help="stop after N minutes (default: 30)",
    )
    parser.add_argument(
        "--port",
        type=int,
        default=0,
        help="port of the arena's page (default: any free port)",
    )
    _add_sites_argument(parser)
    parser.add_argument(
        "--out",
        default="runs",
        help="parent directory for the run's files (default: runs)",
    )
    parser.set_defaults(run=_lazy_command("teaching.arena"), extras=REQUIRED_PIP_EXTRAS)


def configure_lab(parser: argparse.ArgumentParser) -> None:
    """Define the arguments of `chandlery lab`."""
    parser.description = (
        "Run a short lesson that breaks a shop and explains what happens."
    )
    parser.add_argument(
        "lesson",
        nargs="?",
        help="the lesson's name; without it, all lessons are listed",
    )
    parser.add_argument(
        "--out",
        default="runs",
        help="parent directory for the run's files (default: runs)",
    )
    parser.add_argument(
        "--json",
        action="store_true",
        help="print the measurements as JSON instead of the narration",
    )
    parser.set_defaults(
        run=_lazy_command("teaching.lab.lessons"), extras=REQUIRED_PIP_EXTRAS
    )


def configure(parser: argparse.ArgumentParser) -> None:
    """Define the subcommands of `chandlery bench`."""
    parser.description = "Run benchmarks, and report, compare or publish their results."
    parser.set_defaults(extras=REQUIRED_PIP_EXTRAS)
    commands = parser.add_subparsers(metavar="COMMAND")
    run = commands.add_parser("run", help="benchmark targets under a scenario")
    run.add_argument("scenario", help="the name of a shipped scenario, or a TOML file")
    _add_run_arguments(run)
    run.set_defaults(run=_lazy_command("commands.compare"))
    configure_sustained_load(
        commands.add_parser(
            "sustained", help="measure the order throughput of a running network"
        )
    )
    _add_example_command(commands)
    _add_stored_run_commands(commands)
    report = commands.add_parser("report", help="regenerate a run's report")
    report.add_argument(
        "folder",
        nargs="?",
        default="runs/latest",
        help="the directory of a run or of published results (default: runs/latest)",
    )
    report.add_argument(
        "--open", action="store_true", help="show the report in a browser"
    )
    report.add_argument("--json", action="store_true", help="print the results as JSON")
    report.set_defaults(run=_lazy_command("commands.runs", "report"))
    configure_cost(
        commands.add_parser("cost", help="measure and price the resources per order")
    )
    configure_faults(
        commands.add_parser(
            "faults", help="list the faults that this machine can inject"
        )
    )
    configure_spof(
        commands.add_parser(
            "spof", help="find single points of failure by breaking each component"
        )
    )


def _add_example_command(commands: argparse._SubParsersAction[Any]) -> None:
    example = commands.add_parser(
        "example", help="copy an example workload into a folder"
    )
    example.add_argument(
        "folder",
        nargs="?",
        type=Path,
        default="tokens",
        help="the directory for the files; one named consortium or miniflux gets that "
        "example, and any other a token contract and service (default: tokens)",
    )
    example.set_defaults(run=_lazy_command("commands.example"))


def _add_stored_run_commands(commands: argparse._SubParsersAction[Any]) -> None:
    """Define the subcommands that work on existing runs."""
    diff = commands.add_parser("diff", help="compare two runs, or two variants")
    diff.add_argument(
        "a", type=Path, help="the earlier run's directory, or DIR@VARIANT"
    )
    diff.add_argument("b", type=Path, help="the later run's directory, or DIR@VARIANT")
    diff.add_argument("--json", action="store_true", help="print one JSON document")
    diff.set_defaults(run=_lazy_command("commands.runs", "diff"))
    gate = commands.add_parser(
        "gate", help="exit with code 0 only if a run is valid and meets its SLO, for CI"
    )
    gate.add_argument(
        "folder",
        type=Path,
        nargs="?",
        default=Path("runs/latest"),
        help="the run's directory, or DIR@VARIANT (default: runs/latest)",
    )
    gate.add_argument(
        "--against",
        type=Path,
        metavar="DIR",
        help="also fail if throughput, latency or downtime is worse than in this "
        "earlier run, or in the variant DIR@VARIANT",
    )
    gate.add_argument(
        "--allow-unaudited",
        action="store_true",
        help="pass although the workload has no read-back, so losses are unknown",
    )
    gate.add_argument(
        "--max-downtime",
        type=float,
        metavar="SECONDS",
        help="also fail if the faults of any trial cause more downtime than this in "
        "total, or if a target does not recover",
    )
    gate.add_argument("--json", action="store_true", help="print one JSON document")
    gate.set_defaults(run=_lazy_command("commands.runs", "gate"))
    publish = commands.add_parser(
        "publish", help="write a run's results as a Markdown page"
    )
    publish.add_argument(
        "folder",
        type=Path,
        nargs="?",
        default=Path("runs/latest"),
        help="the run's directory (default: runs/latest)",
    )
    publish.add_argument(
        "--to",
        type=Path,
        required=True,
        metavar="DIR",
        help="output directory for the page and its data",
    )
    publish.set_defaults(run=_lazy_command("commands.runs", "publish"))
    _add_reproduce_arguments(
        commands.add_parser("reproduce", help="repeat a run from its manifest")
    )


def _add_reproduce_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "manifest", type=Path, help="a run's manifest.json, or its directory"
    )
    parser.add_argument(
        "--out", default="runs", help="parent directory for the new run (default: runs)"
    )
    parser.add_argument(
        "--workers",
        default="",
        metavar="ADDRESS",
        help="the dask.distributed scheduler to use, if the run had remote load "
        "generators",
    )
    _add_cluster_argument(parser)
    _add_workload_arguments(
        parser, "where the run's workload file is now, if it has moved"
    )
    parser.add_argument(
        "--scenario",
        metavar="FILE",
        help="the scenario file whose inject and heal commands may run, if the run had "
        "such commands",
    )
    parser.add_argument(
        "--target",
        action="append",
        metavar="NAME",
        help="one of the run's targets again, if its URL has credentials (repeatable)",
    )
    parser.add_argument("--json", action="store_true", help="print the results as JSON")
    parser.set_defaults(run=_lazy_command("commands.compare", "reproduce"))


def _add_workload_arguments(parser: argparse.ArgumentParser, help_text: str) -> None:
    parser.add_argument("--workload", type=Path, metavar="FILE", help=help_text)
    parser.add_argument(
        "--service",
        default="",
        metavar="COMMAND",
        help="start the workload's service with this command instead of its own",
    )
    parser.add_argument(
        "--variant",
        action="append",
        metavar="NAME=VALUE",
        help="a version of the service to measure on each topology: VALUE is the "
        "folder in which it runs, or the command that starts it (give two or more; the "
        "check takes the old version and then the new one)",
    )


def _add_run_arguments(parser: argparse.ArgumentParser) -> None:
    _add_workload_arguments(
        parser,
        "a Python file with the operations of your own contract or service "
        "(default: the built-in shop)",
    )
    parser.add_argument(
        "--target",
        action="append",
        metavar="NAME",
        help="a topology, validators-N, chain=URL, service=URL, chain=DESCRIPTOR or "
        "central=DESCRIPTOR; a topology takes the suffixes -web-N, -replicas-N "
        "and -dbsize-N, "
        "validators-N takes -pyevm, -native, -plain, -proven, -followers-N and "
        "-blocks-Nms, and both take -size-N, -detect-Ns and @VARIANT (repeatable; "
        "default: the scenario's targets)",
    )
    parser.add_argument(
        "--out", default="runs", help="parent directory for the run (default: runs)"
    )
    parser.add_argument(
        "--seed", type=int, help="use this random seed instead of the scenario's"
    )
    parser.add_argument(
        "--accounts",
        default="",
        metavar="FILE",
        help="a file of funded accounts for chain=URL (default: the well-known "
        "accounts of dev chains)",
    )
    parser.add_argument(
        "--generators",
        type=int,
        metavar="N",
        help="generate load from N local processes (default: as many as the "
        "throughput measurement needs and the machine has spare cores for)",
    )
    parser.add_argument(
        "--max-rate",
        type=float,
        metavar="SESSIONS",
        help="the highest load of any trial, in sessions per second (default: the "
        "scenario's rate, which is lowered if it would overload your service)",
    )
    parser.add_argument(
        "--server-cores",
        type=float,
        metavar="CORES",
        help="the CPU of each server while throughput is measured, or 0 for no limit "
        "(default: the scenario's, or else 0.2)",
    )
    parser.add_argument(
        "--workers",
        default="",
        metavar="ADDRESS",
        help="generate load on the workers of this dask.distributed scheduler, such "
        "as tls://HOST:8786",
    )
    _add_cluster_argument(parser)
    _add_sites_argument(parser)
    parser.add_argument("--json", action="store_true", help="print the results as JSON")


def _add_cluster_argument(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--cluster",
        default="",
        metavar="ADDRESS",
        help="run the targets and the load generators on the hosts of this "
        "dask.distributed scheduler, such as tls://HOST:8786",
    )


def _add_sites_argument(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--sites",
        default="",
        metavar="CITIES",
        help="spread clients and servers over these cities, with emulated network "
        "latency, such as frankfurt,virginia,tokyo,sydney",
    )


def configure_spof(parser: argparse.ArgumentParser) -> None:
    """Define the arguments of `chandlery bench spof`."""
    from chandlery.bench.workload.fault_kinds import FaultScope, fault_kinds_for_scope

    parser.description = (
        "Find single points of failure: break each component in turn, and report "
        "which operations still work."
    )
    parser.add_argument(
        "targets",
        nargs="+",
        metavar="TARGET",
        help="the targets to measure, such as single or validators-4",
    )
    parser.add_argument(
        "--fault",
        action="append",
        metavar="KIND",
        help=f"one of {', '.join(fault_kinds_for_scope(FaultScope.COMPONENT))} "
        "(repeatable; default: machine-loss, pause and partition)",
    )
    parser.add_argument(
        "--component",
        action="append",
        default=[],
        metavar="NAME",
        help="break only this component, or `primary` for the current primary "
        "database (repeatable; default: every component, and the primary if there is "
        "one)",
    )
    _add_sites_argument(parser)
    parser.add_argument(
        "--hold",
        type=float,
        default=DEFAULT_FAULT_DURATION_S_MAX,
        metavar="SECONDS",
        help="maximum duration of a fault; it ends earlier if the target recovers "
        f"(default: {DEFAULT_FAULT_DURATION_S_MAX:g})",
    )
    parser.add_argument(
        "--shopper",
        choices=("program", "browser"),
        default="program",
        help="browser also drives the storefront in Chromium, and reports how long "
        "buying and browsing were unavailable (default: program, which sends only "
        "API requests)",
    )
    _add_output_arguments(parser, "print the results as JSON")
    parser.set_defaults(run=_lazy_command("commands.spof"))


def configure_disasters(operations: Any) -> None:
    """Add the faults that attack stored data to `chandlery fault`."""
    for kind, text in DISASTER_HELP.items():
        parser = operations.add_parser(kind, help=text)
        parser.add_argument(
            "components",
            nargs="+",
            metavar="NAME",
            help="names from `network status` or `central status`, or `all`",
        )
        if kind == "power-loss":
            parser.add_argument(
                "--after",
                type=float,
                default=DEFAULT_POWER_LOSS_DELAY_S,
                metavar="SECONDS",
                help="how long the servers run on their new disks before the power is "
                f"cut (default: {DEFAULT_POWER_LOSS_DELAY_S:g})",
            )
        if kind == "compromise":
            parser.add_argument(
                "--duration",
                type=float,
                default=DEFAULT_COMPROMISE_DURATION_S,
                metavar="SECONDS",
                help="how long the operators are dishonest, unless Ctrl-C ends it "
                f"(default: {DEFAULT_COMPROMISE_DURATION_S:g})",
            )
            parser.add_argument(
                "--customer",
                default="",
                metavar="ACCOUNT",
                help="the address or account number whose orders are dropped (default: "
                "the buyer of the newest order)",
            )
        parser.add_argument(
            "--json", action="store_true", help="print the result as JSON"
        )
        if kind == "corruption":
            parser.add_argument(
                "--seed", type=int, default=0, help="selects the orders and the bits"
            )
        parser.set_defaults(
            run=_lazy_command("commands.fault"), op=kind, extras=REQUIRED_PIP_EXTRAS
        )


def _add_output_arguments(parser: argparse.ArgumentParser, json_help: str) -> None:
    """Add the options that choose the workload and where its results are stored."""
    _add_workload_arguments(
        parser,
        "a Python file with the operations of your own contract or service "
        "(default: the workload of --into, or else the built-in shop)",
    )
    parser.add_argument(
        "--into",
        type=Path,
        metavar="DIR",
        help="add the results to the run in this directory, so that its report shows "
        "them",
    )
    parser.add_argument(
        "--out",
        default="runs",
        help="without --into: parent directory for the results (default: runs)",
    )
    parser.add_argument("--json", action="store_true", help=json_help)


def configure_cost(parser: argparse.ArgumentParser) -> None:
    """Define the arguments of `chandlery bench cost`."""
    parser.description = (
        "Measure the CPU time, network traffic, fsyncs and disk writes per order for "
        "each component, and price them."
    )
    parser.add_argument(
        "targets",
        nargs="+",
        metavar="TARGET",
        help="the targets to measure, such as single or validators-4",
    )
    parser.add_argument(
        "--seconds", type=float, default=20.0, help="duration of the load (default: 20)"
    )
    parser.add_argument(
        "--rate",
        type=float,
        default=20.0,
        action=_StoreExactRate,
        help="offered load in sessions per second (default: 20, or less if that would "
        "overload your service)",
    )
    parser.add_argument(
        "--prices",
        type=Path,
        metavar="FILE",
        help="a price list in TOML (default: the shipped example prices)",
    )
    _add_output_arguments(parser, "print the results as JSON")
    parser.set_defaults(run=_lazy_command("commands.cost"), may_lower_rate=True)


def configure_sustained_load(parser: argparse.ArgumentParser) -> None:
    """Define the arguments of `chandlery bench sustained`."""
    parser.description = (
        "Send signed orders to a running network at a constant rate, and print the "
        "measurements as JSON."
    )
    parser.add_argument(
        "directory", type=Path, help="the directory of a running local network"
    )
    parser.add_argument(
        "--shop", required=True, help="the address of the shop's contract"
    )
    parser.add_argument(
        "--rate",
        type=float,
        default=80.0,
        help="offered load in orders per second (default: 80)",
    )
    parser.add_argument(
        "--seconds", type=float, default=30.0, help="duration of the load (default: 30)"
    )
    parser.add_argument(
        "--batch",
        type=int,
        default=1,
        help="number of orders per JSON-RPC batch; more than 1,000 are split into "
        "several requests (default: 1)",
    )
    mode_group = parser.add_mutually_exclusive_group()
    mode_group.add_argument(
        "--profile",
        action="store_true",
        help="also report CPU time by thread and phase, and page faults",
    )
    mode_group.add_argument(
        "--overload",
        type=float,
        metavar="FACTOR",
        help="afterwards offer FACTOR times the rate, from clients that retry; exit "
        "with code 1 if throughput falls below 80 percent or an accepted order is "
        "lost",
    )
    parser.set_defaults(run=_lazy_command("commands.sustained"))


def configure_faults(parser: argparse.ArgumentParser) -> None:
    """Define the arguments of `chandlery bench faults`."""
    parser.description = (
        "List the faults that this machine can inject, with the method or the reason "
        "why it cannot."
    )
    parser.add_argument("--json", action="store_true", help="print as JSON")
    parser.set_defaults(run=_lazy_command("faults.injector"))
