"""Tests that every package opens key files alike, whichever tool wrote them."""

import json
import unicodedata
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from eth_account import Account

from chandlery.common.documents import UnreadableInputError
from chandlery.common.keystore import (
    KeystoreError,
    decrypt,
    encrypt,
    parse_private_key,
    parse_private_keys,
)
from chandlery.node.storage.keystore import KeyFileError, load_key
from chandlery.shop_contract.jsonrpc import ShopError
from chandlery.shop_contract.keys import load_account
from tests.common.wording import mentions

SECRET = bytes([7]) * 32
ADDRESS = bytes.fromhex(Account.from_key(SECRET).address[2:])
LOW_COST = 2
# The first release wrote this file, encoding the password "pässword" as Latin-1.
RELEASED = {
    "version": 3,
    "id": "f614df7f-ec56-4d5d-80ed-073e3b5760bf",
    "address": "4a62316623ad457f02cdc5d997ded67a383ec569",
    "crypto": {
        "cipher": "aes-128-ctr",
        "cipherparams": {"iv": "3584ae854fefb6c5a26ef897f7437c29"},
        "ciphertext": (
            "1006e6509017059e9ca618b396915937ed776b58a430b4c118ed9497d11249b9"
        ),
        "kdf": "scrypt",
        "kdfparams": {
            "dklen": 32,
            "n": 2,
            "r": 8,
            "p": 1,
            "salt": "0979ec5d4fffe6e1373718bea6ef6cccf4873ec6f8675563513bd601c098e47f",
        },
        "mac": "badcaf56cd8112215f8da9599044772d8fab0fd462950fa5f3d1cda4aa273dee",
    },
}


@pytest.mark.parametrize("password", ["pässword", "10€", "密码", "pa\u0308ss", " a "])
def test_eth_account_decrypts_keystores_written_by_chandlery(password: str) -> None:
    keystore = encrypt(SECRET, ADDRESS, password, LOW_COST)
    assert Account.decrypt(keystore, password) == SECRET


@pytest.mark.parametrize("password", ["pässword", "10€", "密码", "pa\u0308ss", " a "])
@pytest.mark.parametrize("kdf", ["scrypt", "pbkdf2"])
def test_keystores_written_by_eth_account_can_be_decrypted(
    password: str, kdf: Any
) -> None:
    keystore = Account.encrypt(SECRET, password, kdf, iterations=LOW_COST)
    assert decrypt(keystore, password) == SECRET


def test_keystore_from_the_first_release_can_be_decrypted() -> None:
    for form in ("NFC", "NFD"):
        typed = unicodedata.normalize(form, "pässword")  # type: ignore[arg-type]
        assert decrypt(RELEASED, typed) == SECRET
    with pytest.raises(KeystoreError, match="the password is wrong"):
        decrypt(RELEASED, "passwörd")


def upper_case(keystore: dict[str, Any]) -> dict[str, Any]:
    crypto = keystore["crypto"]
    for name in ("ciphertext", "mac"):
        crypto[name] = crypto[name].upper()
    return {**keystore, "address": keystore["address"].upper()}


def capitalised(keystore: dict[str, Any]) -> dict[str, Any]:
    return {"Crypto": keystore.pop("crypto"), **keystore}


def with_0x(keystore: dict[str, Any]) -> dict[str, Any]:
    crypto = keystore["crypto"]
    crypto |= {name: "0x" + crypto[name] for name in ("ciphertext", "mac")}
    return {**keystore, "address": "0x" + keystore["address"]}


def without_address(keystore: dict[str, Any]) -> dict[str, Any]:
    del keystore["address"]
    return keystore


def from_node(path: Path) -> bytes:
    return load_key(path).secret


def from_shop(path: Path) -> bytes:
    return bytes(load_account(path).key)


ROOMS = pytest.mark.parametrize("load", [from_node, from_shop])


@ROOMS
@pytest.mark.parametrize(
    "rewritten", [upper_case, capitalised, with_0x, without_address]
)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_every_key_loader_accepts_all_keystore_variants_and_encodings(
    load: Callable[[Path], bytes],
    rewritten: Callable[[dict[str, Any]], dict[str, Any]],
    encoding: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("CHANDLERY_PASSWORD", "pässword")
    text = json.dumps(rewritten(encrypt(SECRET, ADDRESS, "pässword", LOW_COST)))
    path = written(tmp_path, text.replace(", ", ",\r\n").encode(encoding))
    assert load(path) == SECRET


@ROOMS
@pytest.mark.parametrize("before", ["", "0x", "\ufeff"])
def test_every_key_loader_accepts_a_plain_hex_key(
    load: Callable[[Path], bytes], before: str, tmp_path: Path
) -> None:
    text = before + SECRET.hex() + "\r\n"
    assert load(written(tmp_path, text.encode())) == SECRET


@ROOMS
@pytest.mark.parametrize("secret", [bytes(32), b"\xff" * 32])
def test_keystore_with_an_invalid_private_key_is_rejected(
    load: Callable[[Path], bytes],
    secret: bytes,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("CHANDLERY_PASSWORD", "plain")
    text = json.dumps(encrypt(secret, ADDRESS, "plain", LOW_COST))
    with pytest.raises((KeyFileError, ShopError), match="is not a private key"):
        load(written(tmp_path, text.encode()))


@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        ({"n": 1 << 30}, "more than 1 GiB"),
        ({"n": 1 << 20, "r": 1 << 20}, "more than 1 GiB"),
        ({"p": 10**9}, "minutes to hours"),
        ({"n": 1 << 20, "p": 64}, "minutes to hours"),
        ({"n": 3}, "not a power of two"),
        ({"n": 0}, "'n', a whole number above 0"),
        ({"r": -8}, "'r', a whole number above 0"),
        ({"p": None}, "'p', a whole number above 0"),
        ({"n": float("inf")}, "'n', a whole number above 0"),
        ({"dklen": 10**12}, "dklen 1000000000000 is too long"),
        ({"salt": "hunter2"}, "'salt', hexadecimal digits"),
    ],
)
def test_keystore_with_excessive_kdf_parameters_is_rejected(
    changes: dict[str, Any], cause: str
) -> None:
    keystore = encrypt(SECRET, ADDRESS, "plain", LOW_COST)
    keystore["crypto"]["kdfparams"] |= changes
    with pytest.raises(KeystoreError) as caught:
        decrypt(keystore, "plain")
    assert cause in str(caught.value)
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize("misplaced", [[], "hunter2", {"crypto": "hunter2"}, None])
def test_invalid_keystore_is_rejected_without_showing_its_content(
    misplaced: object,
) -> None:
    with pytest.raises(UnreadableInputError) as caught:
        decrypt(misplaced, "plain")
    assert "hunter2" not in str(caught.value)


def written(folder: Path, data: bytes) -> Path:
    path = folder / "key.json"
    path.touch(mode=0o600)
    path.write_bytes(data)
    return path


KEYS = ["ac" * 32, "59" * 32]
SECRETS = [bytes.fromhex(key) for key in KEYS]


@pytest.mark.parametrize(
    "document",
    [
        [{"address": "0x00", "private_key": "0x" + key} for key in KEYS],
        [{"name": "plain", "private_key": key} for key in KEYS],
        [{"privateKey": "0X" + key.upper()} for key in KEYS],
        [f" 0x{key}\n" for key in KEYS],
        {"available_accounts": [], "private_keys": KEYS},
        {"addresses": {}, "private_keys": {"0x01": KEYS[0], "0x02": KEYS[1]}},
        {"accounts": [{"private_key": key} for key in KEYS]},
    ],
    ids=["ours", "no 0x", "camel case", "plain list", "anvil", "ganache", "inside"],
)
def test_each_supported_accounts_file_format_yields_the_same_private_keys(
    document: object,
) -> None:
    assert parse_private_keys(document, "accounts.json") == SECRETS


@pytest.mark.parametrize(
    "text", [KEYS[0][:-1], KEYS[0] + "0", "0x" + KEYS[0][:-2] + "zz", "", 5, None]
)
def test_invalid_private_key_is_rejected_without_showing_it(text: object) -> None:
    with pytest.raises(UnreadableInputError) as caught:
        parse_private_key(text, "key.txt")
    assert mentions(str(caught.value), "key.txt", "private key", "64 hexadecimal")
    assert KEYS[0][8:24] not in str(caught.value)


@pytest.mark.parametrize("document", [[], {}, 5, {"private_keys": []}, {"crypto": {}}])
def test_error_for_an_accounts_file_without_keys_shows_the_expected_format(
    document: object,
) -> None:
    with pytest.raises(UnreadableInputError, match="what anvil writes"):
        parse_private_keys(document, "accounts.json")


def test_error_for_an_account_without_a_private_key_gives_its_list_position() -> None:
    rows = [{"private_key": KEYS[0]}, {"address": "0x00"}]
    with pytest.raises(
        UnreadableInputError, match=r"accounts\.json: account 2 is not a"
    ):
        parse_private_keys(rows, "accounts.json")
