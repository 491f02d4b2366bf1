"""Reads text, JSON and TOML files as editors save them, and writes private files.

    settings = read_toml(path)
    rows = read_json(path)

Files must be UTF-8. A byte-order mark and Windows line endings are accepted. Errors
(`UnreadableInputError`) name the file, the position and the cause, but never the
content, which may be secret. Size and nesting depth are limited, because deep nesting
would crash a recursive parser.
"""

import difflib
import json
import os
import re
import stat
import tomllib
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import orjson

from chandlery.common.durable_files import write_durably

MAX_FILE_BYTES = 16 * 1024 * 1024
MAX_NESTING_DEPTH = 64
JSON_CONTAINER_TYPES = list, dict
_SAFE_TO_SHOW_KEY_PATTERN = re.compile(r"[A-Za-z_ -]{1,40}")


class UnreadableInputError(ValueError):
    """A file or message cannot be read or parsed. The error message says where and why,
    but does not quote the content, which may be secret.
    """

    exit_code = 2


class ExposedSecretError(UnreadableInputError):
    """A file that contains a secret is accessible to users other than its owner."""

    exit_code = 3


def decode_text(data: bytes, name: str) -> str:
    """Decode a text file's bytes, or raise UnreadableInputError. `name` is the file
    name to show in error messages.
    """
    remedy = "save it as UTF-8, not as UTF-16 or in a code page such as Windows-1252"
    try:
        text = data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise UnreadableInputError(
            f"{name} is not UTF-8 (line {line}): {remedy}"
        ) from None
    if "\0" in text:
        raise UnreadableInputError(f"{name} is not UTF-8 text: {remedy}")
    return text.replace("\r\n", "\n")


def read_bytes(
    path: Path, max_bytes: int = MAX_FILE_BYTES, private: bool = False
) -> bytes:
    """Read a file's bytes.

    Raises UnreadableInputError if the file is too large or cannot be read. Raises
    ExposedSecretError if `private` is true and other users can access the file.
    """
    try:
        with path.open("rb") as file:
            mode = stat.S_IMODE(os.fstat(file.fileno()).st_mode)
            if private and mode & (stat.S_IRWXG | stat.S_IRWXO):
                raise ExposedSecretError(
                    f"{path} can be read by others (mode {mode:04o}): run `chmod 600 "
                    f"{path}`, and replace the secret if it may have leaked"
                )
            data = file.read(max_bytes + 1)
    except OSError as error:
        raise UnreadableInputError(f"cannot read {path}: {error.strerror}") from None
    if len(data) > max_bytes:
        raise UnreadableInputError(f"{path} is larger than {max_bytes:,} bytes")
    return data


def read_text(path: Path, max_bytes: int = MAX_FILE_BYTES) -> str:
    """Read and decode a text file.

    Raises UnreadableInputError if the file is too large, cannot be read or is not text.
    """
    return decode_text(read_bytes(path, max_bytes), str(path))


def parse_json(text: str | bytes, name: str, depth: int = MAX_NESTING_DEPTH) -> Any:
    """Parse JSON, keeping integers of any size exact.

    Raises UnreadableInputError if the text is invalid, has a duplicate key in an
    object, or is nested deeper than `depth`.
    """
    if isinstance(text, bytes):
        text = decode_text(text, name)
    try:
        # Validate the text with orjson first. orjson rejects more than 1,024 levels of
        # nesting, which would crash the standard library's parser. The standard parser
        # then produces the result, because it keeps large integers exact.
        orjson.loads(text)
        document = json.loads(text, object_pairs_hook=_reject_duplicate_keys)
    except json.JSONDecodeError as error:
        raise UnreadableInputError(
            f"{name} is not valid JSON: {error.msg} "
            f"(line {error.lineno}, column {error.colno})"
        ) from None
    except RecursionError:
        raise _nesting_depth_error(name, depth) from None
    except ValueError as error:
        # The text has a duplicate key, or a number with thousands of digits.
        raise UnreadableInputError(f"{name} is not valid JSON: {error}") from None
    if exceeds_nesting_depth(document, depth):
        raise _nesting_depth_error(name, depth)
    return document


def read_json(
    path: Path, max_bytes: int = MAX_FILE_BYTES, depth: int = MAX_NESTING_DEPTH
) -> Any:
    """Read and parse a JSON file. Raises UnreadableInputError."""
    return parse_json(read_text(path, max_bytes), str(path), depth)


def parse_toml(text: str, name: str) -> dict[str, Any]:
    """Parse TOML. `name` identifies the text in errors. Raises UnreadableInputError."""
    try:
        document = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise UnreadableInputError(f"{name} is not valid TOML: {error}") from None
    except RecursionError:
        raise _nesting_depth_error(name, MAX_NESTING_DEPTH) from None
    if exceeds_nesting_depth(document, MAX_NESTING_DEPTH):
        raise _nesting_depth_error(name, MAX_NESTING_DEPTH)
    return document


def read_toml(path: Path) -> dict[str, Any]:
    """Read and parse a TOML file of at most 1 MiB. Raises UnreadableInputError."""
    return parse_toml(read_text(path, 1024 * 1024), str(path))


def write_json(path: Path, document: object, mode: int = 0o600) -> None:
    """Write `document` durably as JSON. By default, only the owner can read it."""
    write_durably(path, json.dumps(document, indent=2) + "\n", mode)


def exceeds_nesting_depth(document: object, depth: int) -> bool:
    """Return True if lists and dicts are nested more than `depth` levels deep."""
    level = [document] if isinstance(document, JSON_CONTAINER_TYPES) else []
    for _ in range(depth):
        level = [
            inner
            for outer in level
            for inner in (outer.values() if isinstance(outer, dict) else outer)
            if isinstance(inner, JSON_CONTAINER_TYPES)
        ]
        if not level:
            return False
    return bool(level)


def did_you_mean_hint(name: str, known: Iterable[str]) -> str:
    """Return a "did you mean" hint that suggests the closest match for `name`.

    If no name in `known` is close, the hint lists all known names.
    """
    names = sorted(known)
    by_casefold = {known_name.casefold(): known_name for known_name in names}
    matches = difflib.get_close_matches(name.casefold(), list(by_casefold), n=1)
    if matches:
        return f"did you mean '{by_casefold[matches[0]]}'?"
    return f"known: {', '.join(names)}"


def _reject_duplicate_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields = dict(pairs)
    if len(fields) < len(pairs):
        [(duplicate, _)] = Counter(name for name, _ in pairs).most_common(1)
        # Name the duplicate JSON key in the error only if it is a plain word. Anything
        # else could be a private key or a password.
        key_note = (
            f" ('{duplicate}')"
            if _SAFE_TO_SHOW_KEY_PATTERN.fullmatch(duplicate)
            else ""
        )
        raise ValueError(f"a key appears twice in one object{key_note}")
    return fields


def _nesting_depth_error(name: str, depth: int) -> UnreadableInputError:
    return UnreadableInputError(
        f"{name} is nested too deeply: at most {depth} levels are read"
    )


def user_state_subfolder(kind: str) -> Path:
    """Like `user_cache_subfolder`, but for files that must not be deleted."""
    base = os.environ.get("XDG_STATE_HOME") or Path.home() / ".local/state"
    return Path(base) / "chandlery" / kind


def user_cache_subfolder(kind: str) -> Path:
    """Return the path of the subdirectory named `kind` in chandlery's per-user cache
    directory. The subdirectory may not exist yet.
    """
    base = os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"
    return Path(base) / "chandlery" / kind
