"""Tests that eth_keys uses the libsecp256k1 backend, with the same results as its pure
Python one.
"""

import pytest
from eth_keys import KeyAPI, keys
from eth_keys.backends import NativeECCBackend
from eth_keys.exceptions import BadSignature

from chandlery.common.ethereum import eth_keys_backend
from chandlery.common.ethereum.eth_keys_backend import Libsecp256k1Backend

SECRET, DIGEST = bytes(range(1, 33)), bytes(range(32))


def test_libsecp256k1_backend_matches_the_native_eth_keys_backend() -> None:
    ours, theirs = (b() for b in (Libsecp256k1Backend, NativeECCBackend))
    key = keys.PrivateKey(SECRET, backend=theirs)
    signature = theirs.ecdsa_sign(DIGEST, key)
    assert ours.ecdsa_sign(DIGEST, key) == signature
    assert ours.private_key_to_public_key(key) == key.public_key
    assert ours.ecdsa_recover(DIGEST, signature) == key.public_key


def test_unrecoverable_signature_raises_bad_signature() -> None:
    signature = keys.Signature(vrs=(0, 5, 1), backend=Libsecp256k1Backend())
    with pytest.raises(BadSignature):
        KeyAPI(Libsecp256k1Backend).ecdsa_recover(DIGEST, signature)


def test_installing_the_libsecp256k1_backend_makes_it_the_eth_keys_default(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delenv("ECC_BACKEND_CLASS", raising=False)
    eth_keys_backend.install_as_default_backend()
    assert isinstance(keys.PrivateKey(SECRET).backend, Libsecp256k1Backend)
    assert isinstance(keys.backend, Libsecp256k1Backend)


def test_eth_keys_backend_set_by_environment_variable_is_not_overridden(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("ECC_BACKEND_CLASS", "eth_keys.backends.NativeECCBackend")
    eth_keys_backend.install_as_default_backend()
    assert isinstance(keys.PrivateKey(SECRET).backend, NativeECCBackend)
    assert not isinstance(keys.PrivateKey(SECRET).backend, Libsecp256k1Backend)
