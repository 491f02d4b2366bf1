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

from chandlery.common.documents import Unreadable, decode_text, read_bytes

VARIABLE = "CHANDLERY_PASSWORD"
MAX_BYTES = 64 * 1024
FORMS: tuple[Literal["NFC", "NFKC", "NFD"], ...] = ("NFC", "NFKC", "NFD")
# This error handler preserves bytes that the system could not decode.
_AS_IT_WAS = "surrogateescape"


def spellings(text: str) -> list[bytes]:
    """Return the possible encodings of a password, starting with the typed form."""
    if text.isascii():
        return [text.encode()]
    forms = [text, *(unicodedata.normalize(form, text) for form in FORMS)]
    try:
        found = [form.encode(errors=_AS_IT_WAS) for form in forms]
    except UnicodeEncodeError:
        raise Unreadable("the password is not valid Unicode text") from None
    with suppress(UnicodeEncodeError):
        found.append(forms[1].encode("latin-1"))
    return list(dict.fromkeys(found))


def from_environment() -> list[bytes] | None:
    """Return the candidate byte encodings of the password in the environment variable
    CHANDLERY_PASSWORD, or None if the variable is not set.
    """
    text = os.environ.get(VARIABLE)
    return None if text is None else spellings(text)


def from_file(path: Path) -> list[bytes]:
    """Read a password from a file, and return the byte strings to try as the password.

    Trailing line endings are removed. The result includes two variants for
    compatibility. The first is the file's raw bytes with any byte-order mark, as geth
    reads them. The second is the password without surrounding spaces, as chandlery's
    first release read it.

    Raises Unreadable if the file cannot be read or if other users can access it.
    """
    data = read_bytes(path, MAX_BYTES, private=True)
    try:
        text = decode_text(data, str(path))
    except Unreadable:
        if b"\0" in data:
            raise
        text = data.decode("cp1252", errors=_AS_IT_WAS)
    text = text.rstrip("\r\n")
    found = [*spellings(text), data.rstrip(b"\r\n"), *spellings(text.strip())]
    return list(dict.fromkeys(found))


def ask(prompt: str) -> str:
    """Prompt for a password without echo. Raises Unreadable if there is no input."""
    try:
        with warnings.catch_warnings():
            # getpass warns if it cannot disable echo, which does not matter for piped
            # input.
            warnings.simplefilter("ignore", getpass.GetPassWarning)
            return getpass.getpass(prompt)
    except (EOFError, OSError):
        raise Unreadable(
            f"no password: there is no terminal to ask on; set {VARIABLE}"
        ) from None
    except UnicodeDecodeError:
        raise Unreadable(
            f"the password is not in the terminal's encoding; set {VARIABLE}"
        ) from None
