"""Reads keystore passwords and lists the byte encodings to try for each.

Ethereum tools encode passwords as UTF-8, but they normalize Unicode differently. geth,
eth_account, web3j and chandlery use the text as typed, and ethers uses NFKC. Keyboards
may also produce "ä" as one code point (NFC) or as two (NFD). All of these forms are
tried, and so is Latin-1, which chandlery's first release used. An ASCII password has
only one encoding, so it needs only one key derivation.
"""

import getpass
import os
import unicodedata
import warnings
from contextlib import suppress
from pathlib import Path
from typing import Literal

from chandlery.common.documents import UnreadableInputError, decode_text, read_bytes

PASSWORD_ENV_VAR = "CHANDLERY_PASSWORD"
MAX_PASSWORD_FILE_BYTES = 64 * 1024
NORMALIZATION_FORMS: tuple[Literal["NFC", "NFKC", "NFD"], ...] = ("NFC", "NFKC", "NFD")
# This error handler preserves bytes that the system could not decode.
_ENCODING_ERROR_HANDLER = "surrogateescape"


def candidate_password_encodings(text: str) -> list[bytes]:
    """Return the possible encodings of a password, starting with the typed form."""
    if text.isascii():
        return [text.encode()]
    forms = [text, *(unicodedata.normalize(form, text) for form in NORMALIZATION_FORMS)]
    try:
        candidates = [form.encode(errors=_ENCODING_ERROR_HANDLER) for form in forms]
    except UnicodeEncodeError:
        raise UnreadableInputError("the password is not valid Unicode text") from None
    with suppress(UnicodeEncodeError):
        candidates.append(forms[1].encode("latin-1"))
    return list(dict.fromkeys(candidates))


def password_from_environment() -> list[bytes] | None:
    """Return the candidate byte encodings of the password in the environment variable
    CHANDLERY_PASSWORD, or None if the variable is not set.
    """
    text = os.environ.get(PASSWORD_ENV_VAR)
    return None if text is None else candidate_password_encodings(text)


def password_from_file(path: Path) -> list[bytes]:
    """Read a password from a file, and return the byte strings to try as the password.

    Trailing line endings are removed. The result includes two variants for
    compatibility. The first is the file's raw bytes with any byte-order mark, as geth
    reads them. The second is the password without surrounding spaces, as chandlery's
    first release read it.

    Raises UnreadableInputError if the file cannot be read or if other users can access
    it.
    """
    data = read_bytes(path, MAX_PASSWORD_FILE_BYTES, private=True)
    text = decode_text(data, str(path)).rstrip("\r\n")
    candidates = [
        *candidate_password_encodings(text),
        data.rstrip(b"\r\n"),
        *candidate_password_encodings(text.strip()),
    ]
    return list(dict.fromkeys(candidates))


def prompt_password(prompt: str) -> str:
    """Prompt for a password without echo.

    Raises UnreadableInputError if there is no input.
    """
    try:
        with warnings.catch_warnings():
            # getpass warns if it cannot disable echo, which does not matter for piped
            # input.
            warnings.simplefilter("ignore", getpass.GetPassWarning)
            return getpass.getpass(prompt)
    except EOFError, OSError:
        raise UnreadableInputError(
            f"no password: there is no terminal to ask on; set {PASSWORD_ENV_VAR}"
        ) from None
    except UnicodeDecodeError:
        raise UnreadableInputError(
            f"the password is not in the terminal's encoding; set {PASSWORD_ENV_VAR}"
        ) from None
