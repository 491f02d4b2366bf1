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

from chandlery.common.commands import CommandError, Exit, Parser
from chandlery.common.showing import shown_error, shown_traceback, shown_without

GROUP = "chandlery.commands"
PREFIX = "CHANDLERY_"
SUGGESTED_COMMANDS = {
    "shop demo": "start a candle shop on four validators, to click through",
    "story": "take a guided tour in the browser, on real servers",
    "compare": "benchmark PostgreSQL against the chain, with failures",
    "lab": "list short lessons that break a shop and explain it",
    "network up net": "start four validators in the directory net",
    "dev": "run a dev chain for contract tests",
}
"""The commands that the overview suggests to a new user, with their descriptions."""
GROUPS = {
    "local networks": ("network", "dev", "shop", "fault", "init", "start"),
    "operating a node": (
        *("node", "genesis", "join", "peers", "validators", "changes"),
        *("keys", "recover", "snapshot", "restore", "gateway", "compile"),
    ),
    "inspection": ("status", "doctor", "trace", "verify"),
    "benchmarks and teaching": ("compare", "arena", "story", "lab", "bench", "central"),
    "simulation": ("simulate", "replay"),
}
COMPILED_COMMANDS = ("start", "simulate")
"""The commands that use the mypyc-compiled build of the node. The compiled build is
loaded only if the command is run from the command line, not if a program calls `main`.
"""
OTHER_GROUP = "commands from other packages"

Run = Callable[[argparse.Namespace], int]


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command and return its exit code. Errors print no traceback."""
    words = list(sys.argv[1:] if argv is None else argv)
    try:
        if argv is None and words and words[0] in COMPILED_COMMANDS:
            from chandlery.node.compiled.loading import use_compiled

            use_compiled()
        return _dispatch(words)
    except BrokenPipeError:
        # The program reading our output (such as `head`) has exited. That is not an
        # error.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 128 + signal.SIGPIPE
    except KeyboardInterrupt:
        print("\nchandlery: stopped by Ctrl-C", file=sys.stderr)
        return 128 + signal.SIGINT
    except Exception as error:
        return _explain(error, words)


def _explain(error: Exception, words: list[str]) -> int:
    """Print an error and return its exit code. CHANDLERY_DEBUG adds the traceback."""
    if os.environ.get("CHANDLERY_DEBUG"):
        print(shown_traceback(error, words), file=sys.stderr)
    exit_code: int | None = getattr(error, "exit_code", None)
    if exit_code is not None:
        print(f"chandlery: {shown_without(words, str(error))}", file=sys.stderr)
        return int(exit_code)
    if isinstance(error, OSError):
        where = f" ({error.filename})" if error.filename else ""
        print(f"chandlery: {error.strerror or error}{where}", file=sys.stderr)
        return int(Exit.STORAGE)
    print(
        f"chandlery: internal error: {shown_error(error, words)}\n"
        "Please report it with the output of the same command and CHANDLERY_DEBUG=1.",
        file=sys.stderr,
    )
    return 70  # This is EX_SOFTWARE in sysexits.h.


def _dispatch(words: list[str]) -> int:
    commands = {entry.name: entry for entry in entry_points(group=GROUP)}
    if not words or words[0] in {"-h", "--help", "help"}:
        _print_overview(commands)
        return int(Exit.OK if words else Exit.USAGE)
    if words[0] == "--version":
        print(f"chandlery {version('chandlery')}")
        return int(Exit.OK)
    name = words[0]
    if name not in commands:
        # Repeat the unknown command in the error only if it is alphabetic. Other text
        # could be a misplaced secret, such as TOKEN=abc.
        said = f" '{name}'" if name.isalpha() else ""
        raise CommandError(f"there is no command{said}; {_nearest(name, commands)}")
    if any(variable.startswith(PREFIX) for variable in os.environ):
        from chandlery.node.config import check_variables  # This import is slow.

        check_variables(os.environ)
    parser = _parser(name, commands[name])
    arguments = parser.parse_args(words[1:])
    run: Run | None = getattr(arguments, "run", None)
    if run is None:
        parser.print_help(sys.stderr)
        return int(Exit.USAGE)
    try:
        return run(arguments)
    except ModuleNotFoundError as error:
        raise _explained(error, name, getattr(arguments, "extras", "")) from error


def _explained(error: ModuleNotFoundError, name: str, extras: str) -> Exception:
    """Return the exception to raise when a command fails to import a module.

    If the command needs optional dependencies (`extras`) and the module's package is
    not installed, return an error with installation instructions. Otherwise return
    `error` unchanged.
    """
    module = (error.name or "").partition(".")[0]
    if not extras or find_spec(module):
        return error
    from chandlery.common.installed import how_to_get_extras

    names = extras.split(",")
    return CommandError(
        f"{module} is not installed, and `chandlery {name}` needs the optional "
        f"packages of {' and '.join(names)}: {how_to_get_extras(*names)}"
    )


def _nearest(name: str, commands: dict[str, EntryPoint]) -> str:
    from chandlery.common.documents import did_you_mean

    return did_you_mean(name, commands)


def _parser(name: str, entry: EntryPoint) -> argparse.ArgumentParser:
    parser = Parser(prog=f"chandlery {name}")
    configure: Callable[[argparse.ArgumentParser], None] = entry.load()
    configure(parser)
    return parser


def _print_overview(commands: dict[str, EntryPoint]) -> None:
    """Print the suggested first commands, and then all commands by group."""
    known = {name for names in GROUPS.values() for name in names}
    groups = {**GROUPS, OTHER_GROUP: sorted(commands.keys() - known)}
    print("usage: chandlery COMMAND [ARGUMENTS]\n\ngetting started:")
    for words, purpose in SUGGESTED_COMMANDS.items():
        if words.split()[0] in commands:
            print(f"  chandlery {words:<16}{purpose}")
    for title, names in groups.items():
        if present := [name for name in names if name in commands]:
            print(f"\n{title}:")
        for name in present:
            description = _parser(name, commands[name]).description or " "
            line = description.splitlines()[0].rstrip(".")
            print(f"  {name:<12}{line[:1].lower()}{line[1:]}")
    print("\nRun `chandlery COMMAND --help` for a command's arguments.")
