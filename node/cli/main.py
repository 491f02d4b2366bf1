"""The `chandlery` command, which finds its subcommands through entry points.

Any installed package can add a command to the entry point group `chandlery.commands`.
The entry point's name is the command. Its value is a function `configure(parser)` that
adds argparse arguments and calls `parser.set_defaults(run=function)`. That function
receives the parsed arguments and returns the exit code. The optional default `extras`
names the package extras that the command needs.
"""

import argparse
import os
import signal
import sys
from collections.abc import Callable, Sequence
from importlib.metadata import EntryPoint, entry_points, version
from importlib.util import find_spec

from chandlery.common.commands import CommandError, ExitCode, RedactingArgumentParser
from chandlery.common.containers import exit_on_sigterm_as_first_process
from chandlery.common.redaction import (
    format_redacted_error,
    format_redacted_traceback,
    redact_arguments,
)

COMMAND_ENTRY_POINT_GROUP = "chandlery.commands"
ENV_PREFIX = "CHANDLERY_"
GETTING_STARTED_COMMANDS = {
    "shop demo": "start a candle shop on four validators, to click through",
    "story": "take a guided tour in the browser, on real servers",
    "compare": "benchmark PostgreSQL against the chain, with failures",
    "bench example": "copy a workload, to benchmark your own application",
    "lab": "list short lessons that break a shop and explain it",
    "network up net": "start four validators in the directory net",
    "dev": "run a dev chain for Foundry, Hardhat or web3.py",
}
"""The commands that the overview suggests to a new user, with their descriptions."""
COMMAND_GROUPS = {
    "local networks": {
        "network": "start, stop, change or inspect a local network of validators",
        "dev": "run a dev chain with ten funded accounts and instant mining",
        "shop": "deploy the candle shop on a chain, try it, and save order receipts",
        "fault": "kill or pause a node or server, damage its data, or partition or "
        "delay a network",
        "init": "create the directories of a new local network",
        "start": "run one node in the foreground",
    },
    "operating a node": {
        "node": "create a node for a network with other operators",
        "genesis": "create a network's genesis together with other operators",
        "join": "join an existing chain with a follower node",
        "peers": "manage which followers may connect to your node",
        "validators": "list the validators, and vote to add or remove one",
        "changes": "vote on a running chain's gas limit, timers and hard fork",
        "keys": "create, import and inspect encrypted key files",
        "recover": "recover a validator whose safety log or blocks are lost",
        "snapshot": "back up a running or stopped node's chain and settings to a file",
        "restore": "restore what a stopped node has lost from a snapshot",
        "gateway": "run a local JSON-RPC endpoint that verifies nodes' responses",
        "compile": "compile the node with mypyc, to reduce its CPU time per block",
    },
    "inspection": {
        "status": "show a node's height, consensus round, peers and pool",
        "doctor": "diagnose a node or network, and suggest how to fix each problem",
        "trace": "show a transaction's calls, events and gas",
        "verify": "verify an order's receipt offline, using only the genesis file",
    },
    "benchmarks and teaching": {
        "compare": "benchmark the shop or your own application on PostgreSQL and on a "
        "chain, and write a report",
        "arena": "watch and break both backends side by side on a live page",
        "story": "take a guided tour in the browser: how a shop grows, on real servers",
        "lab": "run a short lesson that breaks a shop and explains what happens",
        "bench": "run benchmarks, and report, compare or publish their results",
        "central": "run the shop on PostgreSQL, in one of several topologies",
    },
    "simulation": {
        "simulate": "simulate a network in virtual time, with faults from a seed",
        "replay": "step through the event log of a simulation or of a node",
    },
}
"""The overview's line for each command. Loading a command to ask it would be slow."""
COMMANDS_USING_COMPILED_CODE = ("start", "simulate")
"""The commands that use the mypyc-compiled build of the node. The compiled build is
loaded only if the command is run from the command line, not if a program calls `main`.
"""
THIRD_PARTY_COMMANDS_HEADING = "commands from other packages"

CommandHandler = Callable[[argparse.Namespace], int]


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command and return its exit code. Errors print no traceback."""
    cli_args = list(sys.argv[1:] if argv is None else argv)
    if argv is None:
        exit_on_sigterm_as_first_process()
    try:
        if argv is None and cli_args and cli_args[0] in COMMANDS_USING_COMPILED_CODE:
            from chandlery.node.compiled.loading import enable_compiled_modules

            enable_compiled_modules()
        return _dispatch_command(cli_args)
    except BrokenPipeError:
        # The program reading our output (such as `head`) has exited. That is not an
        # error.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 128 + signal.SIGPIPE
    except KeyboardInterrupt:
        print("\nchandlery: stopped by Ctrl-C", file=sys.stderr)
        return 128 + signal.SIGINT
    except Exception as error:
        return _report_error(error, cli_args)


def _report_error(error: Exception, cli_args: list[str]) -> int:
    """Print an error and return its exit code. CHANDLERY_DEBUG adds the traceback."""
    if os.environ.get("CHANDLERY_DEBUG"):
        print(format_redacted_traceback(error, cli_args), file=sys.stderr)
    exit_code: int | None = getattr(error, "exit_code", None)
    if exit_code is not None:
        print(f"chandlery: {redact_arguments(cli_args, str(error))}", file=sys.stderr)
        return int(exit_code)
    if isinstance(error, OSError):
        file_note = f" ({error.filename})" if error.filename else ""
        print(f"chandlery: {error.strerror or error}{file_note}", file=sys.stderr)
        return int(ExitCode.STORAGE_ERROR)
    print(
        f"chandlery: internal error: {format_redacted_error(error, cli_args)}\n"
        "Please report it with the output of the same command and CHANDLERY_DEBUG=1.",
        file=sys.stderr,
    )
    return 70  # This is EX_SOFTWARE in sysexits.h.


def _dispatch_command(cli_args: list[str]) -> int:
    if sys.platform == "win32":
        raise CommandError("on Windows, install and run chandlery in WSL2")
    commands = {
        entry.name: entry for entry in entry_points(group=COMMAND_ENTRY_POINT_GROUP)
    }
    if not cli_args or cli_args[0] in {"-h", "--help", "help"}:
        _print_overview(commands)
        return int(ExitCode.OK if cli_args else ExitCode.USAGE_ERROR)
    if cli_args[0] == "--version":
        print(f"chandlery {version('chandlery')}")
        return int(ExitCode.OK)
    name = cli_args[0]
    if name not in commands:
        # Repeat the unknown command in the error only if it is alphabetic. Other text
        # could be a misplaced secret, such as TOKEN=abc.
        name_note = f" '{name}'" if name.isalpha() else ""
        raise CommandError(
            f"there is no command{name_note}; {_suggest_command(name, commands)}"
        )
    if any(variable.startswith(ENV_PREFIX) for variable in os.environ):
        # This import is slow.
        from chandlery.node.config import check_environment_variables

        check_environment_variables(os.environ)
    parser = _build_parser(name, commands[name])
    arguments = parser.parse_args(cli_args[1:])
    run: CommandHandler | None = getattr(arguments, "run", None)
    if run is None:
        parser.print_help(sys.stderr)
        return int(ExitCode.USAGE_ERROR)
    try:
        return run(arguments)
    except ModuleNotFoundError as error:
        raise _import_failure_error(
            error, name, getattr(arguments, "extras", "")
        ) from error


def _import_failure_error(
    error: ModuleNotFoundError, name: str, extras: str
) -> Exception:
    """Return the exception to raise when a command fails to import a module.

    If the command needs optional dependencies (`extras`) and the module's package is
    not installed, return an error with installation instructions. Otherwise return
    `error` unchanged.
    """
    module = (error.name or "").partition(".")[0]
    if not extras or find_spec(module):
        return error
    from chandlery.common.install_info import extras_install_hint

    names = extras.split(",")
    return CommandError(
        f"{module} is not installed, and `chandlery {name}` needs the optional "
        f"packages of {' and '.join(names)}: {extras_install_hint(*names)}"
    )


def _suggest_command(name: str, commands: dict[str, EntryPoint]) -> str:
    from chandlery.common.documents import did_you_mean_hint

    return did_you_mean_hint(name, commands)


def _build_parser(name: str, entry: EntryPoint) -> argparse.ArgumentParser:
    parser = RedactingArgumentParser(prog=f"chandlery {name}")
    configure: Callable[[argparse.ArgumentParser], None] = entry.load()
    configure(parser)
    return parser


def _summary(name: str, entry: EntryPoint) -> str:
    line = (_build_parser(name, entry).description or " ").splitlines()[0].rstrip(".")
    return line[:1].lower() + line[1:]


def _print_overview(commands: dict[str, EntryPoint]) -> None:
    """Print the suggested first commands, and then all commands by group."""
    grouped_names = {name for names in COMMAND_GROUPS.values() for name in names}
    others = {
        name: _summary(name, commands[name])
        for name in sorted(commands.keys() - grouped_names)
    }
    groups = {**COMMAND_GROUPS, THIRD_PARTY_COMMANDS_HEADING: others}
    print("usage: chandlery COMMAND [ARGUMENTS]\n\ngetting started:")
    for command_line, purpose in GETTING_STARTED_COMMANDS.items():
        if command_line.split()[0] in commands:
            print(f"  chandlery {command_line:<16}{purpose}")
    print(f"  {'pytest':<26}run your contract tests, with the fixture `devchain`")
    for title, names in groups.items():
        if installed := [name for name in names if name in commands]:
            print(f"\n{title}:")
        for name in installed:
            print(f"  {name:<12}{names[name]}")
    print("\nRun `chandlery COMMAND --help` for a command's arguments.")
