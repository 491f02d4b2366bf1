"""The environment variables that a user declares for a service.

Values may refer to other variables as `$NAME` or `${NAME}`. A name that is not set
stays as it is, because a dollar sign can also be part of a password or a hash.
"""

import os
import re
from collections.abc import Iterable, Mapping

from chandlery.common.redaction import REDACTED

DECLARATION_PREFIX = "CHANDLERY_SERVICE_ENV_"
"""A variable with this prefix declares one for the service. Unlike a command line, the
environment is hidden from the machine's other users.
"""
NAME_PATTERN = re.compile(r"[A-Za-z_][\w.]*", re.ASCII)
REFERENCE_PATTERN = re.compile(r"\$(?:(\w+)|\{(\w+)\})", re.ASCII)
SECRET_NAME_PATTERN = re.compile(
    "auth|credential|key|pass|pwd|salt|secret|token", re.IGNORECASE
)
URL_PASSWORD_PATTERN = re.compile(r"://(?:[^/@:\s]*:)?([^/@\s]+)@|password=([^&;\s]+)")
SECRET_LENGTH_MIN = 6
"""Shorter values, such as `1` and `false`, also occur in harmless text."""


def are_valid_variables(variables: object) -> bool:
    """Return whether `variables` maps names to strings that a process can be given."""
    return isinstance(variables, Mapping) and all(
        isinstance(name, str)
        and NAME_PATTERN.fullmatch(name)
        and isinstance(value, str)
        and "\0" not in value
        for name, value in variables.items()
    )


def expand_variables(text: str, variables: Mapping[str, str]) -> str:
    """Replace the references to these variables by their values."""
    return REFERENCE_PATTERN.sub(
        lambda match: variables.get(match[1] or match[2], match[0]), text
    )


def secret_values(declared: Mapping[str, str]) -> list[str]:
    """Return the values whose names suggest a secret, and the passwords in URLs."""
    secrets = []
    known = dict(os.environ)
    for name, text in declared.items():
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
