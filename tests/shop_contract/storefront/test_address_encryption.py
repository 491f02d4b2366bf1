"""Tests that the page's encryption is compatible with shop_contract.keys, and that no
node stores an address in plaintext.
"""

import base64
import secrets
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest
from eth_account import Account

from chandlery.common.keystore import uncompressed_public_key
from chandlery.common.timing import wait_until
from chandlery.shop_contract.artifact import encode_call
from chandlery.shop_contract.deploy import TransactionSender
from chandlery.shop_contract.keys import (
    MAX_ADDRESS_TEXT_BYTES,
    DeliveryAddressEncryptionError,
    decrypt_delivery_address,
    encrypt_delivery_address,
    load_or_make_delivery_key,
)
from tests.browser import DEADLINE_S, Shopper
from tests.shop_contract.storefront.conftest import (
    ChainShop,
    design,
    notice,
    order_number,
)

SEAL = """
const [text, key, context] = given;
const { fromHex, toHex } = await load("bytes");
const { seal } = await load("delivery");
return toHex(await seal(text, fromHex(key), fromHex(context)));
"""
UNSEAL = """
const [envelope, pem, context] = given;
const { fromHex } = await load("bytes");
const { openingKey, unseal } = await load("delivery");
return unseal(fromHex(envelope), await openingKey(pem), fromHex(context));
"""
Run = Callable[..., str]


def test_storefront_and_python_library_decrypt_each_others_delivery_addresses(
    in_modules: Run, tmp_path: Path
) -> None:
    pem = tmp_path / "delivery.pem"
    key = load_or_make_delivery_key(pem)
    public = uncompressed_public_key(key.public_key())
    context = secrets.token_bytes(40)
    for text in ("a", "Zoë Dŵr\n1 Ćrnogorska", "x" * MAX_ADDRESS_TEXT_BYTES):
        sealed = in_modules(SEAL, text, public.hex(), context.hex())
        assert decrypt_delivery_address(bytes.fromhex(sealed[2:]), key, context) == text
        ours = encrypt_delivery_address(text, public, context)
        assert len(ours) == len(bytes.fromhex(sealed[2:]))
        assert in_modules(UNSEAL, ours.hex(), pem.read_text(), context.hex()) == text


def test_storefront_cannot_decrypt_address_with_wrong_key_or_cipher_context(
    in_modules: Run, tmp_path: Path
) -> None:
    key = load_or_make_delivery_key(tmp_path / "delivery.pem")
    other = load_or_make_delivery_key(tmp_path / "other.pem")
    context = bytes(40)
    sealed = encrypt_delivery_address(
        "12 Tallow Lane", uncompressed_public_key(key.public_key()), context
    )
    pem = (tmp_path / "delivery.pem").read_text()
    wrong = (tmp_path / "other.pem").read_text()
    assert "not sealed for this key" in in_modules(UNSEAL, sealed.hex(), pem, "01" * 40)
    assert "not sealed for this key" in in_modules(
        UNSEAL, sealed.hex(), wrong, context.hex()
    )
    by_page = in_modules(
        SEAL,
        "12 Tallow Lane",
        uncompressed_public_key(key.public_key()).hex(),
        "02" * 40,
    )
    with pytest.raises(DeliveryAddressEncryptionError):
        decrypt_delivery_address(bytes.fromhex(by_page[2:]), key, context)
    with pytest.raises(DeliveryAddressEncryptionError):
        decrypt_delivery_address(bytes.fromhex(by_page[2:]), other, b"\x02" * 40)


def test_storefront_rejects_an_overlong_delivery_address(in_modules: Run) -> None:
    said = in_modules(SEAL, "x" * (MAX_ADDRESS_TEXT_BYTES + 1), "04" * 65, "00")
    assert f"1 to {MAX_ADDRESS_TEXT_BYTES} bytes" in said


def files_with(directory: Path, needle: str) -> list[Path]:
    """Return the files that contain the text as UTF-8, UTF-16, hex or base64."""
    raw = needle.encode()
    spellings = [raw, needle.encode("utf-16-le"), raw.hex().encode()]
    spellings += [base64.b64encode(bytes(shift) + raw)[4:-4] for shift in range(3)]
    found = []
    for path in sorted(directory.rglob("*")):
        with suppress(FileNotFoundError):  # Running nodes rename temporary files.
            content = path.read_bytes() if path.is_file() else b""
            if any(spelling in content for spelling in spellings):
                found.append(path)
    return found


def test_delivery_address_is_not_stored_in_plaintext_on_any_node(
    chain_shop: ChainShop, buyer: Shopper
) -> None:
    planted = f"{secrets.token_hex(12)} Planted Lane"
    design(buyer, "pillar", "small", "none", 1)
    buyer.type("#address", planted)
    buyer.click("#buy")
    number = order_number(buyer)
    redirected = f"{secrets.token_hex(12)} Redirected Road"
    buyer.type("#redirect", redirected)
    buyer.click("form:has(#redirect) button")
    notice(buyer, "redirect")
    profile = f"{secrets.token_hex(12)} Profile Place"
    buyer.go("account")
    buyer.type("#profile-address", profile)
    buyer.click("#save-address")
    notice(buyer, "address-saved")
    for address in (planted, redirected, profile):
        assert files_with(chain_shop.directory, address) == []
    assert number > 0


def test_unencrypted_delivery_address_is_found_in_the_files_of_every_node(
    chain_shop: ChainShop,
) -> None:
    """This is the control for the test above: an unsealed address is found on every
    node.
    """
    planted = f"{secrets.token_hex(12)} Open Square"
    customer = Account.from_key(chain_shop.keys[4])
    sender = TransactionSender(chain_shop.rpc, customer, 30)
    call = encode_call("set_profile", b"\1\4" + planted.encode())
    sender.wait_for_receipt(
        sender.send(bytes.fromhex(chain_shop.shop[2:]), call, 200_000)
    )

    def is_on_every_node() -> bool:
        found = files_with(chain_shop.directory, planted)
        nodes = {path.relative_to(chain_shop.directory).parts[0] for path in found}
        return nodes == {"node1", "node2", "node3", "node4"}

    wait_until(is_on_every_node, "every node stores the address", DEADLINE_S)
