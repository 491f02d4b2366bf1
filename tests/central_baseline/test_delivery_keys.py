"""Tests of a shop whose delivery key is missing."""

import re
import shlex
import subprocess

import pytest

from chandlery.central_baseline.delivery_keys import public_key_for_delivery_addresses
from chandlery.central_baseline.errors import StorageError


@pytest.mark.needs("openssl")
def test_shop_that_lost_its_key_is_refused_until_it_gets_one(tmp_path):
    folder = tmp_path / "Ann's shop"
    folder.mkdir()
    lost_key = public_key_for_delivery_addresses(folder)
    (folder / "descriptor.json").write_text("{}")
    (folder / "delivery.pem").unlink()
    with pytest.raises(StorageError, match="Restore it") as refusal:
        public_key_for_delivery_addresses(folder)
    assert not (folder / "delivery.pem").exists()
    subprocess.run(shlex.split(re.findall("`(.*)`", str(refusal.value))[0]), check=True)
    assert public_key_for_delivery_addresses(folder) != lost_key


def test_shop_in_the_directory_of_a_service_gets_its_first_key(tmp_path):
    (tmp_path / "descriptor.json").write_text("{}")
    (tmp_path / "admin.json").write_text('{"service": true}')
    assert public_key_for_delivery_addresses(tmp_path).startswith("0x04")
