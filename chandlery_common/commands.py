"""Code shared by all CLI commands: errors, exit codes, argument parsing and output.

Raise `CommandError` with a sentence that says what is wrong and what to do next. The
`chandlery` entry point prints an exception without a traceback if the exception has an
`exit_code` attribute. Other packages can therefore define their own error classes.

`RedactingArgumentParser` differs from argparse in two ways. First, its errors never
echo argument values, because a misspelt `--rcp URL` or an unquoted mnemonic would put a
secret into the logs. Second, its `int` and `float` types reject 1_0, non-ASCII digits,
NaN and infinity, which Python accepts.
"""

import argparse
import json
import math
import re
import sys
from collections.abc import Sequence
from enum import IntEnum
from typing import Any, NoReturn

_INTEGER_PATTERN = re.compile(r"\s*[+-]?[0-9]{1,80}\s*")
_DECIMAL_PATTERN = re.compile(
    r"\s*[+-]?(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][+-]?[0-9]+)?\s*"
)
_CLI_OPTION_NAME_PATTERN = re.compile(r"(?<!\S)--?[a-z][a-z-]*(?=[=\s]|$)")
_INVALID_CHOICE_PATTERN = re.compile(
    r"invalid choice: ['\"]?(.*?)['\"]?,? .*?\(choose from (.*)\)"
)
_ARGPARSE_ERROR_REDACTIONS = (
    (re.compile(r"(invalid \S+ value): .*"), r"\1"),
    (re.compile(r"ignored explicit argument .*"), "takes no value"),
    (re.compile(r"(ambiguous option: --?[\w-]+)=.*( could match)"), r"\1\2"),
)


class ExitCode(IntEnum):
    """Exit codes of every `chandlery` command."""

    OK = 0
    """The command succeeded."""
    CHECK_FAILED = 1
    """A check failed: for example, `doctor` found a problem or a target missed its SLO.
    """
    USAGE_ERROR = 2
    """An argument, a setting or an input file is invalid."""
    UNSAFE_OPERATION_REFUSED = 3
    """The command refused to continue, because that would be unsafe."""
    STORAGE_ERROR = 4
    """Stored data is damaged, or a file, a port or another resource is unavailable."""
    INVALID_MEASUREMENT = 5
    """A benchmark measurement is invalid or incomplete."""


class CommandError(Exception):
    """A user-facing error whose message says what is wrong and what to do next."""

    def __init__(
        self, message: str, exit_code: ExitCode = ExitCode.USAGE_ERROR
    ) -> None:
        super().__init__(message)
        self.exit_code = exit_code


class RedactingArgumentParser(argparse.ArgumentParser):
    """An argument parser that accepts only plain decimal numbers, and never includes
    argument values in its error messages.
    """

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.register("type", int, parse_integer_argument)
        self.register("type", float, parse_decimal_argument)

    def error(self, message: str) -> NoReturn:
        """Print the error without any argument values, and exit with code 2."""
        super().error(_redact_argument_values(message.replace("\n", " ")))

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        """Parse as argparse does, but reject a misspelt option and suggest the right
        one.
        """
        parsed, rest = super().parse_known_args(args, namespace)
        for arg in rest:
            if arg.startswith("--"):
                self._suggest_option(arg.partition("=")[0])
        return parsed, rest

    def _suggest_option(self, option: str) -> None:
        """Exit with a "did you mean" error if an unknown option resembles a known
        option.

        The error message omits the text that the user typed, because that text could be
        a secret that starts with hyphens.
        """
        from chandlery.common.documents import did_you_mean_hint

        suggestion = did_you_mean_hint(option, self._option_string_actions)
        if suggestion.startswith("did"):
            self.error(f"there is no such option; {suggestion}")


def parse_integer_argument(text: str) -> int:
    """Parse a decimal integer. Raises ArgumentTypeError for any other text."""
    if not _INTEGER_PATTERN.fullmatch(text):
        raise argparse.ArgumentTypeError(
            "invalid int value; write a whole number with digits only, such as 1000"
        )
    return int(text)


def parse_decimal_argument(text: str) -> float:
    """Parse a finite decimal number. Raises ArgumentTypeError for any other text."""
    if not _DECIMAL_PATTERN.fullmatch(text) or not math.isfinite(float(text)):
        raise argparse.ArgumentTypeError(
            "invalid float value; write a number without its unit, such as 2.5"
        )
    return float(text)


def _redact_argument_values(message: str) -> str:
    prefix, marker, raw_args = message.partition("unrecognized arguments")
    if marker:
        options = ", ".join(_CLI_OPTION_NAME_PATTERN.findall(raw_args))
        return f"{prefix}{marker}: {options or 'more words than it takes'}"
    if match := _INVALID_CHOICE_PATTERN.search(message):
        from chandlery.common.documents import did_you_mean_hint

        choices = [choice.strip(" '\"") for choice in match[2].split(",")]
        hint = did_you_mean_hint(match[1], choices)
        return f"{message[: match.start()]}invalid choice; {hint}"
    for pattern, replacement in _ARGPARSE_ERROR_REDACTIONS:
        message = pattern.sub(replacement, message)
    return message


def add_json_flag(parser: argparse.ArgumentParser) -> None:
    """Add the `--json` option to a parser."""
    parser.add_argument("--json", action="store_true", help="print one JSON document")


def print_json(document: Any) -> None:
    """Print one JSON document to stdout."""
    json.dump(document, sys.stdout, indent=1)
    print()


def print_table(titles: Sequence[object], rows: Sequence[Sequence[object]]) -> None:
    """Print a table whose columns are as wide as their content."""
    print("\n".join(format_table_lines([titles, *rows])))


def format_table_lines(
    rows: Sequence[Sequence[object]], text_columns: int = sys.maxsize
) -> list[str]:
    """Format rows as lines with aligned columns, without wrapping. The columns after
    the first `text_columns` are aligned to the right.
    """
    # Importing rich would add a tenth to the time of `status`, which scripts poll.
    cells = [[str(cell) for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    formats = [
        f"{'<' if index < text_columns else '>'}{width}"
        for index, width in enumerate(widths)
    ]
    return ["  ".join(map(format, row, formats)).rstrip() for row in cells]
