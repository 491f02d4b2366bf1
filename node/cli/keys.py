"""`chandlery keys`: manages encrypted key files (Web3 Secret Storage v3)."""

import argparse
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from chandlery.common.commands import CommandError, add_json_flag, print_json

if TYPE_CHECKING:
    from chandlery.node.primitives.secp256k1 import PrivateKey
    from chandlery.node.primitives.types import Address


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `chandlery keys`."""
    parser.description = "Create, import and inspect encrypted key files."
    actions = parser.add_subparsers(metavar="ACTION", required=True)
    new_parser = actions.add_parser(
        "new", help="generate a key and write it to an encrypted key file"
    )
    import_parser = actions.add_parser(
        "import", help="encrypt an existing private key into a key file"
    )
    import_parser.add_argument(
        "--from",
        dest="source",
        type=Path,
        required=True,
        help="a file with the private key as 64 hex digits",
    )
    show_parser = actions.add_parser("show", help="print the address of a key file")
    for action, run in (
        (new_parser, run_generate_key),
        (import_parser, run_import_key),
        (show_parser, run_show_key_address),
    ):
        action.add_argument(
            "file",
            type=Path,
            help="the key file; its password is prompted for, or read from "
            "CHANDLERY_PASSWORD",
        )
        add_json_flag(action)
        action.set_defaults(run=run)


def run_generate_key(arguments: argparse.Namespace) -> int:
    """Generate a key and save it in a key file, encrypted with the standard scrypt
    parameters.
    """
    from chandlery.node.primitives.secp256k1 import PrivateKey

    return _save_key_file(arguments, PrivateKey.generate())


def run_import_key(arguments: argparse.Namespace) -> int:
    """Read a hex-encoded private key from a file, and save it in an encrypted key
    file.
    """
    from chandlery.common.documents import read_text
    from chandlery.common.keystore import parse_private_key
    from chandlery.node.primitives.secp256k1 import PrivateKey

    source: Path = arguments.source
    return _save_key_file(
        arguments, PrivateKey(parse_private_key(read_text(source), str(source)))
    )


def run_show_key_address(arguments: argparse.Namespace) -> int:
    """Decrypt the key file to check it, and print its address.

    If other users can read the file, this command only warns instead of failing,
    because it signs nothing with the key.
    """
    from chandlery.common.documents import ExposedSecretError, read_bytes
    from chandlery.common.keystore import read_private_key
    from chandlery.node.primitives.secp256k1 import PrivateKey

    path: Path = arguments.file
    try:
        read_bytes(path, private=True)
    except ExposedSecretError as error:
        print(f"chandlery: {error}", file=sys.stderr)
    return _print_key_address(
        arguments,
        PrivateKey(read_private_key(path, _read_password, private=False)).address,
    )


def _read_password() -> Sequence[bytes]:
    from chandlery.common.passwords import (
        candidate_password_encodings,
        password_from_environment,
        prompt_password,
    )

    env_password = password_from_environment()
    return (
        candidate_password_encodings(prompt_password("password: "))
        if env_password is None
        else env_password
    )


def _save_key_file(arguments: argparse.Namespace, key: "PrivateKey") -> int:
    from chandlery.common.passwords import PASSWORD_ENV_VAR, prompt_password
    from chandlery.node.storage.keystore import STRONG_SCRYPT_N, save_key

    path: Path = arguments.file
    if path.exists():
        raise CommandError(f"{path} exists; a key file is never overwritten")
    password = os.environ.get(PASSWORD_ENV_VAR)
    if not password:
        password = prompt_password("password: ")
        # Ask twice, because a typo in the password would make the key unusable.
        if (
            password
            and sys.stdin.isatty()
            and prompt_password("repeat the password: ") != password
        ):
            raise CommandError("the two passwords differ: nothing was written")
    if not password:
        raise CommandError("the password must not be empty")
    try:
        save_key(path, key, password, STRONG_SCRYPT_N)
    except FileExistsError:
        raise CommandError(f"{path} exists; a key file is never overwritten") from None
    return _print_key_address(arguments, key.address)


def _print_key_address(arguments: argparse.Namespace, address: "Address") -> int:
    from chandlery.node.primitives.keccak import to_checksum_address

    text = to_checksum_address(address)
    if arguments.json:
        print_json({"address": text, "file": str(arguments.file)})
    else:
        print(text)
    return 0
