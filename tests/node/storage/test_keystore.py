"""Tests of key files: compatibility with other tools, validation and permissions."""

import json
from pathlib import Path
from typing import Any

import pytest

from chandlery.common.keystore import KeystoreError, decrypt, encrypt
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.storage.keystore import (
    KeyFileError,
    create_node_key,
    load_node_key,
    read_node_key_address,
)
from tests.vectors import PUBLIC_VECTORS

VECTORS = PUBLIC_VECTORS / "keystore/basic_tests.json"
LOW_COST = 2


def vectors() -> list[Any]:
    cases = json.loads(VECTORS.read_text()) if VECTORS.exists() else {}
    return [pytest.param(case, id=name) for name, case in cases.items()]


@pytest.mark.parametrize("case", vectors())
@pytest.mark.slow
def test_keystores_from_other_tools_can_be_decrypted(case: dict[str, str]) -> None:
    keystore: Any = case["json"]
    assert decrypt(keystore, case["password"]).hex() == case["priv"]
    with pytest.raises(KeystoreError, match="password is wrong"):
        decrypt(keystore, case["password"] + "x")


def test_keystore_encryption_round_trips() -> None:
    key = PrivateKey.generate()
    keystore = encrypt(key.secret, key.address, "pass", LOW_COST)
    assert decrypt(json.loads(json.dumps(keystore)), "pass") == key.secret
    assert key.secret.hex() not in json.dumps(keystore)


@pytest.mark.parametrize(
    ("path", "value", "message"),
    [
        (("version",), 4, "version 4"),
        (("crypto", "cipher"), "rot13", "unknown cipher"),
        (("crypto", "kdf"), "md5", "unknown key derivation"),
        (("crypto", "kdfparams", "n"), 1 << 30, "more than 1 GiB"),
        (("crypto", "kdfparams", "dklen"), 16, "too short"),
        (("crypto",), {}, "a v3 keystore needs"),
    ],
)
def test_invalid_keystore_is_rejected_with_a_reason(
    path: tuple[str, ...], value: Any, message: str
) -> None:
    key = PrivateKey.generate()
    keystore = encrypt(key.secret, key.address, "pass", LOW_COST)
    inner = keystore
    for name in path[:-1]:
        inner = inner[name]
    inner[path[-1]] = value
    with pytest.raises(KeystoreError, match=message):
        decrypt(keystore, "pass")


def test_new_node_key_file_is_owner_only_loadable_and_never_overwritten(
    tmp_path: Path,
) -> None:
    key = create_node_key(tmp_path, LOW_COST)
    assert (tmp_path / "key.json").stat().st_mode & 0o077 == 0
    assert (
        load_node_key(tmp_path).address
        == key.address
        == read_node_key_address(tmp_path)
    )
    with pytest.raises(FileExistsError):
        create_node_key(tmp_path, LOW_COST)


@pytest.mark.parametrize("name", ["key.json", "password"])
def test_loading_the_node_key_fails_if_its_files_are_group_readable(
    tmp_path: Path, name: str
) -> None:
    create_node_key(tmp_path, LOW_COST)
    (tmp_path / name).chmod(0o640)
    with pytest.raises(KeyFileError, match=r"read by others .*chmod 600"):
        load_node_key(tmp_path)


def test_password_is_read_from_the_environment_if_its_file_is_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    key = create_node_key(tmp_path, LOW_COST)
    password = (tmp_path / "password").read_text().strip()
    (tmp_path / "password").unlink()
    with pytest.raises(KeyFileError, match="CHANDLERY_PASSWORD"):
        load_node_key(tmp_path)
    monkeypatch.setenv("CHANDLERY_PASSWORD", "wrong")
    with pytest.raises(KeyFileError, match="password is wrong"):
        load_node_key(tmp_path)
    monkeypatch.setenv("CHANDLERY_PASSWORD", password)
    assert load_node_key(tmp_path).address == key.address


def test_password_file_is_used_despite_wrong_environment_password(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    key = create_node_key(tmp_path, LOW_COST)
    monkeypatch.setenv("CHANDLERY_PASSWORD", "of another key")
    assert load_node_key(tmp_path).address == key.address


def test_missing_key_error_suggests_init(tmp_path: Path) -> None:
    with pytest.raises(KeyFileError, match="chandlery init"):
        load_node_key(tmp_path)


def test_private_key_repr_hides_the_secret() -> None:
    key = PrivateKey.generate()
    assert key.secret.hex() not in repr(key)
