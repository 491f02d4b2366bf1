"""Counts the errors in the logs of a user's application and of its PostgreSQL.

    errors = count_errors(read_logs(target_folder))

The saved logs lack the secrets that the benchmark knows. An error may also quote a
user's data or token, so values are masked here: literals in SQL, quoted text other than
names, credentials, and long words with digits.
"""

import re
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from chandlery.bench.workload.wording import replace_control_characters
from chandlery.common.redaction import REDACTED, redact_urls_in_text
from chandlery.common.service_variables import SECRET_NAME_PATTERN

APPLICATION = "application"
POSTGRESQL = "PostgreSQL"
LINE_LENGTH_MAX = 2000
QUOTE_LENGTH_MAX = 240
APPLICATION_LOG_PATTERN = re.compile(r"(service-)?(server|app\d+)(-worker)?\.log")
POSTGRESQL_LOG_PATTERN = re.compile(r"(database|db\d+)\.log")
POSTGRESQL_ENTRY_PATTERN = re.compile(
    r"^.{0,40} \[(\d+)\] \S* ?(ERROR|PANIC|STATEMENT):  (.*(?:\n\t.*)*)", re.MULTILINE
)
"""An entry with the servers' `log_line_prefix`. FATAL is left out, because that is how
a server turns away the health checks while it starts or stops.
"""
ERROR_PATTERN = re.compile(
    r"\b(ERROR|FATAL|CRITICAL|PANIC)\b|\b(?i:error|fatal|panic)(:|\]|\"[,}])"
    r"|\blevel=(error|fatal)|\[[EF]\] |^[\w.:$]+(Error|Exception)\b"
)
TRACEBACK_START = "Traceback (most recent call last):"
COLOUR_PATTERN = re.compile(r"\x1b\[[\d;]*m")
TIME_PATTERN = re.compile(
    r"(time=)?\[?\d{4}[-/]\d\d[-/]\d\d[T ]\d\d:\d\d:\d\d[\d.,]*(Z| ?[+-][\d:]{4,5})?\]?"
)
SQL_LITERAL_PATTERN = re.compile(
    r"\b[eE]'(\\.|[^'])*'?|'[^']*'?|\$[A-Za-z_]*\$.*|\b(?<!\$)\d{4,}\b"
    r"|/\*.*?\*/|--[^\n]*",  # An apostrophe in a comment starts no literal.
    re.DOTALL,
)
SQL_START_PATTERN = re.compile(r"\b(SELECT|INSERT INTO|UPDATE|DELETE FROM) ")
ROW_PATTERN = re.compile(
    r"(\)=|Failing row contains |\b(?:parameters|params|args)[\"']?(?::|=>?) ?)[(\[{].*"
)
"""A row or the parameters of a statement, as database drivers add them to an error."""
POSTGRESQL_VALUE_PATTERN = re.compile(r"(?:(?<=: )|(?<=value )|(?<=near ))\".*")
RELAYED_VALUE_PATTERN = re.compile(r"(?:(?<=[^\"]: )|(?<=value )|(?<=near ))\\?\".*")
"""The same in an application's log, where `"name": "text"` is a field of JSON."""
QUOTED_VALUE_PATTERN = re.compile(r"(?<!\w)'(?![A-Za-z_.]*')[^']*'")
CREDENTIAL_PATTERN = re.compile(
    r"(\b(?:bearer +(?!token\b)|(?:basic|token) +(?=\S*[^a-z\s:,.]))"
    rf"|(?:{SECRET_NAME_PATTERN.pattern}|cookie|session)[\w-]*"
    r"(?:\\?[\"']?(?: *=>?|:)|[\"'],(?= b?[\"'])) *)"
    r"\[?(?:(?:bearer|basic|token) +)?"
    r"(?:\\?\"[^\"]*\"|b?'[^']*'|(?:\S+; +(?=\S+=))*\S+)",
    re.IGNORECASE,
)
EXCEPTION_NAME_PATTERN = re.compile(r"[\w.]+(Error|Exception): ")
TOKEN_PATTERN = re.compile(r"(?=[\w+-]*\d)[\w+-]{16,}")


@dataclass(frozen=True, slots=True)
class LoggedError:
    """One kind of error. Messages that differ only in numbers are of the same kind."""

    source: str
    pattern: str
    text: str = field(compare=False)
    """The first such message."""


def log_source(name: str) -> str | None:
    """Return whose errors a topology's log file holds, or None if they do not count."""
    if APPLICATION_LOG_PATTERN.fullmatch(name):
        return APPLICATION
    return POSTGRESQL if POSTGRESQL_LOG_PATTERN.fullmatch(name) else None


def read_logs(folder: Path) -> Iterator[tuple[str, str]]:
    """Yield the source and text of each log that a run has saved for a target."""
    for path in sorted(folder.rglob("*.log")):
        if source := log_source(path.name):
            yield source, path.read_text(encoding="utf-8", errors="replace")


def count_errors(logs: Iterable[tuple[str, str]]) -> Counter[LoggedError]:
    """Count the errors in logs, each of which is given by its source and its text."""
    errors = Counter[LoggedError]()
    for source, log in logs:
        find = _postgresql_errors if source == POSTGRESQL else _application_errors
        for message, count in Counter(find(log)).items():
            text = _mask_values(message)[:QUOTE_LENGTH_MAX]
            errors[LoggedError(source, re.sub(r"\d+", "0", text), text)] += count
    return errors


def commonest_errors(
    errors: Counter[LoggedError], per_source: int
) -> list[tuple[LoggedError, int]]:
    """Return the application's commonest errors and PostgreSQL's, with their counts."""
    ranked = errors.most_common()
    return [
        item
        for source in (APPLICATION, POSTGRESQL)
        for item in [item for item in ranked if item[0].source == source][:per_source]
    ]


def _application_errors(log: str) -> Iterator[str]:
    """Yield the lines that report errors. A Python traceback ends with its message, and
    stands for the line that announces it.
    """
    lines = COLOUR_PATTERN.sub("", log).splitlines()
    is_in_traceback = False
    for line, following in zip(lines, [*lines[1:], ""], strict=False):
        if line == TRACEBACK_START:
            is_in_traceback = True
        elif line[:1].strip() and following != TRACEBACK_START:
            line = TIME_PATTERN.sub("", line[:LINE_LENGTH_MAX]).strip()
            if is_in_traceback or ERROR_PATTERN.search(line):
                yield _mask_database_values(line)
            is_in_traceback = False


def _mask_database_values(line: str) -> str:
    """Mask what an application repeats of a statement, or of the database's error."""
    line = ROW_PATTERN.sub(rf"\1{REDACTED}", RELAYED_VALUE_PATTERN.sub(REDACTED, line))
    start = match.start() if (match := SQL_START_PATTERN.search(line)) else len(line)
    return line[:start] + SQL_LITERAL_PATTERN.sub("?", line[start:])


def _postgresql_errors(log: str) -> list[str]:
    """Return each error with its statement. Its DETAIL line would quote whole rows."""
    errors: list[str] = []
    index_by_process: dict[str, int] = {}
    for process, level, text in POSTGRESQL_ENTRY_PATTERN.findall(log):
        text = text[:LINE_LENGTH_MAX]
        if level != "STATEMENT":
            text = " ".join(text.split())
            index_by_process[process] = len(errors)
            errors.append(POSTGRESQL_VALUE_PATTERN.sub(REDACTED, text))
        elif (index := index_by_process.pop(process, None)) is not None:
            errors[index] += f", in: {SQL_LITERAL_PATTERN.sub('?', text)}"
    return errors


def _mask_values(message: str) -> str:
    # The name of an exception, such as KeyError, announces no credential.
    name = match[0] if (match := EXCEPTION_NAME_PATTERN.match(message)) else ""
    text = redact_urls_in_text(replace_control_characters(message.removeprefix(name)))
    text = CREDENTIAL_PATTERN.sub(rf"\1{REDACTED}", text)
    text = QUOTED_VALUE_PATTERN.sub(REDACTED, text)
    return name + " ".join(TOKEN_PATTERN.sub(REDACTED, text).split())
