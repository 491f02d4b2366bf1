"""Tests that no command leaks a secret from any argument into its output, its traceback
or a file.
"""

import argparse
import contextlib
import re
from pathlib import Path

import pytest

from chandlery.node.cli.main import main
from tests.secrets import marked
from tests.secrets.arguments import (
    ALIKE,
    AS_GIVEN,
    FILES,
    FOLDERS,
    OF_FORKS,
    TEXTS,
    commands,
    line,
    name_of,
)
from tests.secrets.marked import files_below, found_in, told_by
from tests.test_tidy import PACKAGES, sources

KNOWN = (FILES, FOLDERS, TEXTS, ALIKE, AS_GIVEN, OF_FORKS)


def takes_text(action: argparse.Action) -> bool:
    """Return False for flags, numbers, choices and subcommands."""
    is_flag = action.nargs == 0 or isinstance(action, argparse._SubParsersAction)
    return not (is_flag or action.choices or action.type in (int, float))


def test_secret_leak_tests_list_every_cli_text_argument_exactly_once() -> None:
    arguments = {
        name_of(words, action)
        for words, parser in commands()
        for action in parser._actions
        if takes_text(action)
    }
    listed = [argument for group in KNOWN for argument in group]
    assert arguments == set(listed), "put it into one of the sets of arguments.py"
    assert len(listed) == len(set(listed))


def test_invalid_option_value_is_not_echoed_in_the_error(
    capsys: pytest.CaptureFixture[str],
) -> None:
    for words, parser in commands():
        for action in parser._actions:
            is_option = action.option_strings and not takes_text(action)
            if is_option and not isinstance(action, argparse._HelpAction):
                option = action.option_strings[-1]
                with pytest.raises(SystemExit):
                    parser.parse_args([f"{option}={marked.TOKEN}"])
                assert not found_in(capsys.readouterr().err.encode()), (words, option)


# This pattern matches a class field that holds a plaintext secret.
SECRET_FIELD = re.compile(
    r"^    (?:\w+_)?(?:passwords?|secrets?|token|dsns?|mnemonic|private_key|superuser)"
    r": (?:str|bytes|tuple\[str, \.\.\.\])\b(?!.*repr=False)",
    re.MULTILINE,
)


def test_dataclasses_with_secret_fields_disable_their_repr() -> None:
    """Logs, tracebacks and --showlocals all print an object's repr."""
    for path in sources(*PACKAGES):
        # Check the text from each decorator to the first method.
        for text in path.read_text().split("\n@dataclass")[1:]:
            made, _, fields = text.partition("\n")
            told = SECRET_FIELD.search(re.split(r"\n *(?:async )?def ", fields)[0])
            assert told is None or "repr=False" in made, (path, told[0])


@pytest.fixture
def place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Prepare a working directory with the other files that commands need."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CHANDLERY_DEBUG", "1")
    monkeypatch.setenv("CHANDLERY_PASSWORD", marked.PASSWORD)
    marked.private(tmp_path / "own.txt", b"07" * 32)
    return tmp_path


def run(argument: str, value: str, capfd: pytest.CaptureFixture[str]) -> None:
    """Run a command that is expected to reject the value."""
    words = line(argument, value)
    with contextlib.suppress(SystemExit):
        main(words)
    told = capfd.readouterr()
    is_whole = "arguments are required" not in told.err
    assert is_whole, f"complete it in LINES: {told.err}"
    secrets = found_in((told.out + told.err).encode())
    assert not secrets, f"{words}: {told.out[-900:]} {told.err[-900:]}"


@pytest.mark.parametrize("argument", sorted(TEXTS))
def test_secret_passed_as_argument_text_is_not_leaked(
    argument: str, place: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    for text in marked.TEXTS.values():
        run(argument, text, capfd)
    assert not told_by(place)


@pytest.mark.parametrize("argument", sorted(FILES))
def test_secret_in_a_file_passed_as_cli_argument_is_not_leaked(
    argument: str, place: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    path = place / "planted"
    for data in marked.FILES.values():
        run(argument, str(marked.private(path, data)), capfd)
        path.unlink()
    assert not told_by(place)


@pytest.mark.parametrize("argument", sorted(FOLDERS))
def test_secret_in_a_directory_passed_as_cli_argument_is_not_leaked(
    argument: str, place: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    for number, data in enumerate(marked.FILES.values()):
        path = marked.folder(place / f"planted{number}", data)
        run(argument, str(path), capfd)
        for file in files_below(path):
            if file.read_bytes() == data:
                file.unlink()
        assert not told_by(path)
