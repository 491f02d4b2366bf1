"""Builds the environment and the command lines of a user's service."""

import os
import re
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from urllib.parse import urlsplit

from chandlery.central_baseline.servers.environment import LIBPQ_VARIABLES, exported
from chandlery.common.processes.children import Command
from chandlery.common.service_variables import expand_variables

PLACEHOLDER_PATTERN = re.compile(r"(?<!\$)\{(host|port|database_url)\}")
ENV_ASSIGNMENT_PATTERN = re.compile(r"\w+=")
CACHE_VARIABLE = "REDIS_URL"


def build_service_command(
    argv: Sequence[str],
    folder: Path,
    provided: Mapping[str, str],
    declared: Mapping[str, str],
    log_file: Path,
) -> Command:
    """Return one of the service's commands. `provided` has the topology's variables.
    The user's `declared` ones are expanded in order, and may replace them.
    """
    # One declaration must work on all topologies, also on those without a cache.
    fallback = {CACHE_VARIABLE: os.environ.get(CACHE_VARIABLE, "")}
    environment = dict(provided)
    for name, value in declared.items():
        known = {**os.environ, **fallback, **environment}
        environment[name] = expand_variables(value, known)
    return Command(
        # `env` applies the assignments with which a command may begin.
        ("env", *expand_custom_app_command(argv, fallback | environment)),
        environment,
        folder,
        log_path=log_file,
        hidden_env=exported(LIBPQ_VARIABLES),
    )


def expand_custom_app_command(
    argv: Sequence[str], environment: Mapping[str, str]
) -> list[str]:
    """Return a command with `{port}`, `$PORT` and the like replaced by their values,
    and with chandlery's own Python in place of the program `python`.
    """

    def substitute(match: re.Match[str]) -> str:
        return environment[match[1].upper()]

    arguments = [PLACEHOLDER_PATTERN.sub(substitute, arg) for arg in argv]
    # A word with spaces is a script for `sh -c`, which expands variables itself.
    arguments = [
        arg if " " in arg else expand_variables(arg, environment) for arg in arguments
    ]
    program_index = next(
        (n for n, arg in enumerate(arguments) if not ENV_ASSIGNMENT_PATTERN.match(arg)),
        0,
    )
    if arguments[program_index] in ("python", "python3"):
        arguments[program_index] = sys.executable
    return arguments


def build_custom_app_environment(
    host: str, port: int, dsn: str, workers: int, replica_dsn: str = ""
) -> dict[str, str]:
    """Return the variables that tell a service where to listen and to connect.
    Without `replica_dsn`, reads also go to `dsn`.
    """
    replica_dsn = replica_dsn or dsn
    url = urlsplit(dsn)
    return {
        "HOST": host,
        "PORT": str(port),
        "DATABASE_URL": dsn,
        "DATABASE_REPLICA_URL": replica_dsn,
        "DATABASE_REPLICA_PORT": str(urlsplit(replica_dsn).port),
        "PGHOST": str(url.hostname),
        "PGPORT": str(url.port),
        "PGUSER": str(url.username),
        "PGPASSWORD": str(url.password),
        "PGDATABASE": url.path.removeprefix("/"),
        # Go's lib/pq requires TLS by default, and SQLAlchemy cannot pass this setting
        # from a URL to asyncpg.
        "PGSSLMODE": "disable",
        # WEB_CONCURRENCY is not used, because it makes `uvicorn.run(app)` exit.
        "CHANDLERY_WORKERS": str(workers),
        "PYTHONUNBUFFERED": "1",  # The log then has the last lines before a crash.
    }
