"""Generates the command-line reference from the help texts of all commands."""

import argparse
import pkgutil
import re
import tomllib
from collections.abc import Iterator

from chandlery.common.commands import ExitCode, RedactingArgumentParser
from chandlery.node.cli.main import COMMAND_ENTRY_POINT_GROUP, COMMAND_GROUPS
from tools.reference.markdown import format_code_spans, format_table
from tools.reference.source import (
    NO_DESCRIPTION_TEXT,
    REPOSITORY_ROOT,
    docstrings_by_name,
)


def command_parsers() -> dict[str, argparse.ArgumentParser]:
    """Return the argument parser of each command that pyproject.toml declares.

    The commands are read from pyproject.toml rather than from the installed entry
    points, so that commands from other packages do not appear in the reference.
    """
    project = tomllib.loads(
        (REPOSITORY_ROOT / "pyproject.toml").read_text(encoding="utf-8")
    )
    parsers: dict[str, argparse.ArgumentParser] = {}
    for name, configure in project["project"]["entry-points"][
        COMMAND_ENTRY_POINT_GROUP
    ].items():
        parsers[name] = RedactingArgumentParser(prog=f"chandlery {name}")
        pkgutil.resolve_name(configure)(parsers[name])
    return parsers


def markdown_blocks() -> Iterator[str]:
    """Yield the list of commands, the exit codes, and a section for each command."""
    commands = command_parsers()
    yield (
        "`chandlery --help` lists the commands, `chandlery COMMAND --help` describes "
        "one, and `chandlery --version` prints the version. Environment variables are "
        "in the [configuration reference](configuration.md)."
    )
    groups = {name: title for title, names in COMMAND_GROUPS.items() for name in names}
    order = sorted(commands, key=list(groups).index)
    yield format_table(
        ("Command", "Group", "Purpose"),
        (
            (
                f"[`{name}`](#chandlery-{name})",
                groups[name],
                (commands[name].description or NO_DESCRIPTION_TEXT).splitlines()[0],
            )
            for name in order
        ),
    )
    yield "## Exit codes"
    meanings = docstrings_by_name(ExitCode)
    yield format_table(
        ("Code", "Meaning"), ((str(c.value), meanings[c.name]) for c in ExitCode)
    )
    for name in order:
        yield from render_command_sections(
            commands[name], f"chandlery {name}", f"chandlery {name}"
        )


def render_command_sections(
    parser: argparse.ArgumentParser, title: str, usage: str, listed_as: str = ""
) -> Iterator[str]:
    """Yield the Markdown sections for a command and its subcommands.

    `usage` is the start of the command line, without the command's arguments.
    `listed_as` is the command's one-line summary from the parent command's help.
    """
    arguments = []
    subcommands = []
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            subcommands.append(action)
        elif action.dest != "help" and action.help != argparse.SUPPRESS:
            arguments.append(action)
    usage = " ".join(
        [usage, *map(_argument_usage, filter(_is_required_or_positional, arguments))]
    )
    yield f"{'#' * len(title.split())} {title}"
    sentence = listed_as and f"{listed_as[0].upper()}{listed_as[1:]}."
    yield parser.description or sentence or f"{title}: {NO_DESCRIPTION_TEXT}"
    if not subcommands:
        has_options = not all(map(_is_required_or_positional, arguments))
        yield f"Usage: `{usage}{' [OPTIONS]' if has_options else ''}`"
    yield format_table(
        ("Argument", "Description"),
        (
            (_format_argument_names(action), _argument_description(parser, action))
            for action in arguments
        ),
    )
    yield parser.epilog or ""
    for action in subcommands:
        helps = {choice.dest: choice.help for choice in action._choices_actions}
        for name, subparser in action.choices.items():
            args = f"{title} {name}", f"{usage} {name}", helps.get(name) or ""
            yield from render_command_sections(subparser, *args)


def _is_required_or_positional(action: argparse.Action) -> bool:
    return action.required or not action.option_strings


def _argument_placeholder(action: argparse.Action) -> str:
    return "" if action.nargs == 0 else str(action.metavar or action.dest.upper())


def _argument_usage(action: argparse.Action) -> str:
    templates: dict[object, str] = {"?": "[{}]", "*": "[{} ...]", "+": "{} ..."}
    placeholder = templates.get(action.nargs, "{}").format(
        _argument_placeholder(action)
    )
    return " ".join([*action.option_strings[:1], placeholder]).strip()


def _format_argument_names(action: argparse.Action) -> str:
    names = [
        f"{flag} {_argument_placeholder(action)}".strip()
        for flag in action.option_strings
    ]
    return format_code_spans(names or [_argument_placeholder(action)])


def _longest_flag_or_metavar(action: argparse.Action) -> str:
    """Return an option's longest flag, or a positional argument's placeholder."""
    positional = str(action.metavar or action.dest.upper())
    return max(action.option_strings, key=len, default=positional)


def _argument_description(
    parser: argparse.ArgumentParser, action: argparse.Action
) -> str:
    """Return an argument's help text, followed by its allowed values and any options
    that are mutually exclusive with it.
    """
    # A help text that is only "(default: ...)" does not count as a description.
    if not action.help or re.fullmatch(r"\(.*\)", action.help):
        return f"{parser.prog}: {NO_DESCRIPTION_TEXT}"
    parts = [action.help % vars(action)]
    if action.choices and not all(str(c) in parts[0] for c in action.choices):
        parts.append(f"one of {format_code_spans(action.choices)}")
    for group in parser._mutually_exclusive_groups:
        if action in group._group_actions:
            others = [a for a in group._group_actions if a is not action]
            flags = format_code_spans(
                _longest_flag_or_metavar(other) for other in others
            )
            required = f"required unless one of {flags} is given"
            parts.append(required if group.required else f"not with {flags}")
    return "; ".join(parts)
