"""The environment variables that a user declares for a service.

Values may refer to other variables as `$NAME` or `${NAME}`. A name that is not set
stays as it is, because a dollar sign can also be part of a password or a hash.
"""

import json
import os
import re
from collections.abc import Iterable, Mapping

from chandlery.common.redaction import REDACTED

DECLARATION_PREFIX = "CHANDLERY_SERVICE_ENV_"
"""A variable with this prefix declares one for the service. Unlike a command line, the
environment is hidden from the machine's other users.
"""
DECLARATIONS_ENV_VAR = "CHANDLERY_SERVICE_ENV"
"""Declares several variables as a JSON object. This keeps their order and any dots in
their names even if the `chandlery` script starts through /bin/sh, as in long paths.
"""
NAME_PATTERN = re.compile(r"[A-Za-z_][\w.]*", re.ASCII)
REFERENCE_PATTERN = re.compile(r"\$(?:(\w+)|\{(\w+)\})", re.ASCII)
SECRET_NAME_PATTERN = re.compile(
    "auth|credential|key|pass|.pwd|salt|secret|token", re.IGNORECASE
)
"""`DB_PWD` names a password, but `PWD` is the working directory."""
URL_PASSWORD_PATTERN = re.compile(r"://(?:[^/@:\s]*:)?([^/@\s]+)@|password=([^&;\s]+)")
SECRET_LENGTH_MIN = 6
"""Shorter values, such as `1` and `false`, also occur in harmless text."""
SERVICE_START_HINT = (
    "A service must stay in the foreground, serve HTTP on $HOST:$PORT and answer its "
    "health check with a status below 500."
)


def are_valid_variables(variables: object) -> bool:
    """Return whether `variables` maps names to strings that a process can be given."""
    return isinstance(variables, Mapping) and all(
        isinstance(name, str)
        and NAME_PATTERN.fullmatch(name)
        and isinstance(value, str)
        and "\0" not in value
        for name, value in variables.items()
    )


def exported_declarations() -> dict[str, str]:
    """Return the variables that the environment declares. Raises ValueError."""
    try:
        ordered = dict(json.loads(os.environ.get(DECLARATIONS_ENV_VAR, "{}")))
    except TypeError, ValueError:
        raise ValueError(f"{DECLARATIONS_ENV_VAR} must be a JSON object") from None
    prefixed = {
        name.removeprefix(DECLARATION_PREFIX): value
        for name, value in os.environ.items()
        if name.startswith(DECLARATION_PREFIX)
    }
    return prefixed | ordered


def expand_variables(text: str, variables: Mapping[str, str]) -> str:
    """Replace the references to these variables by their values."""
    return REFERENCE_PATTERN.sub(
        lambda match: variables.get(match[1] or match[2], match[0]), text
    )


def secret_values(declared: Mapping[str, str]) -> list[str]:
    """Return the passwords in URLs, and the values whose names suggest a secret. These
    include the inherited variables to which a declared one refers.
    """
    secrets = []
    known = dict(os.environ)
    for name, text in declared.items():
        for reference in map("".join, REFERENCE_PATTERN.findall(text)):
            if SECRET_NAME_PATTERN.search(reference):
                secrets.append(known.get(reference, ""))
        value = known[name] = expand_variables(text, known)
        if SECRET_NAME_PATTERN.search(name):
            secrets.append(value)
        secrets += map("".join, URL_PASSWORD_PATTERN.findall(value))
    return [secret for secret in secrets if len(secret) >= SECRET_LENGTH_MIN]


def remove_secrets(text: str, secrets: Iterable[str]) -> str:
    """Redact each secret, the longest first, because one may contain another."""
    for secret in sorted(secrets, key=len, reverse=True):
        text = text.replace(secret, REDACTED)
    return text
