"""Tests of the results and errors of `chandlery shop deploy` over a real socket."""

import argparse
import json
import os
import stat
from pathlib import Path
from typing import Any

import pytest
from eth_account import Account
from eth_utils.address import to_canonical_address

from chandlery.common.ethereum import rlp
from chandlery.shop_contract.artifact import decode_return_value, encode_call
from chandlery.shop_contract.cli import configure
from chandlery.shop_contract.jsonrpc import ShopError
from chandlery.shop_contract.rules import default_catalogue
from tests.closed_port import CLOSED_PORT
from tests.shop_contract.rpc_node import BLOCK_HASH, CHAIN_ID, RpcNode

OWNER = Account.from_key(b"\x07" * 32)
STAFF = "0x00000000000000000000000000000000000000AA"


def deploy(*words: object) -> int:
    parser = argparse.ArgumentParser()
    configure(parser)
    arguments = parser.parse_args(["deploy", *map(str, words)])
    code: int = arguments.run(arguments)
    return code


@pytest.fixture
def key(tmp_path: Path) -> Path:
    path = tmp_path / "owner.key"
    path.write_text("0x" + "07" * 32 + "\n")
    path.chmod(0o600)
    return path


def view(node: RpcNode, address: str, function: str, *arguments: object) -> Any:
    call = encode_call(function, *arguments)
    success, output = node.evm.call(to_canonical_address(address), call)
    assert success
    return decode_return_value(function, output)


def test_a_deployed_shop_sells_the_whole_catalogue(
    key: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    words = ("--moulder", STAFF, "--stock", "12", "--json")
    with RpcNode() as node:
        assert deploy("--rpc", node.url, "--key", key, *words) == 0
        document = json.loads(capsys.readouterr().out)
        address = document["address"]
        assert document["owner"] == OWNER.address
        assert document["chain_id"] == CHAIN_ID
        assert document["block"] == 1
        assert document["transactions"] == len(node.receipts)
        catalogue = default_catalogue()
        seen = view(node, address, "catalogue")
        assert tuple(seen["shapes"]) == catalogue.shapes
        assert tuple(seen["sizes"]) == catalogue.sizes
        assert tuple(seen["scents"]) == catalogue.scents
        for shape in range(len(catalogue.shapes)):
            skus = [s for d, s in sorted(catalogue.skus.items()) if d.shape == shape]
            expected = [{"price": sku.price, "stock": 12} for sku in skus]
            assert view(node, address, "shelf", shape) == expected
        assert view(node, address, "is_moulder", STAFF)
        assert not view(node, address, "is_moulder", OWNER.address)
        assert view(node, address, "is_courier", OWNER.address)
        assert len(view(node, address, "delivery_key")) == 65
    assert stat.S_IMODE(key.with_name("delivery.pem").stat().st_mode) == 0o600


def test_deploy_succeeds_on_a_chain_without_base_fee_or_cancun_opcodes(
    key: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The chain has no base fee and none of the Shanghai and Cancun opcodes."""
    buyer = b"\x0b" * 20
    with RpcNode(is_old=True) as node:
        assert deploy("--rpc", node.url, "--key", key, "--stock", "2", "--json") == 0
        shop = json.loads(capsys.readouterr().out)["address"]
        price = view(node, shop, "sku", 0, 0, 0)["price"]
        node.evm.fund(buyer, price)
        order = encode_call("place", 0, 0, 0, 1, price, b"r" * 32, b"\x01" * 192)
        assert node.evm.transact(
            buyer, to_canonical_address(shop), order, price
        ).success
        assert view(node, shop, "sku", 0, 0, 0)["stock"] == 1


@pytest.mark.slow
def test_deploy_uses_the_first_account_of_a_local_network(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    accounts = tmp_path / "accounts.json"
    accounts.write_text(json.dumps([{"private_key": "0x" + "07" * 32}]))
    accounts.chmod(0o600)
    with RpcNode() as node:
        descriptor = {"endpoints": [{"url": node.url, "protocol": "jsonrpc"}]}
        (tmp_path / "descriptor.json").write_text(json.dumps(descriptor))
        assert deploy("--network", tmp_path) == 0
        assert OWNER.address in capsys.readouterr().out
        for flag in ("--demo-key", "--accounts"):
            assert deploy(flag, accounts, "--rpc", node.url) == 0


@pytest.mark.slow
def test_deploy_writes_shop_address_to_local_nodes_only_if_on_the_same_chain(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    accounts = tmp_path / "accounts.json"
    accounts.write_text(json.dumps([{"private_key": "0x" + "07" * 32}]))
    accounts.chmod(0o600)
    (tmp_path / "node1").mkdir()
    (tmp_path / "node1/node.toml").touch()
    with RpcNode() as node:
        for genesis, rpc in ((BLOCK_HASH, ()), ("0x" + "0c" * 32, ("--rpc", node.url))):
            first = {"component": "node1", "url": node.url, "protocol": "jsonrpc"}
            network = {"chain": {"genesis_hash": genesis}, "endpoints": [first]}
            (tmp_path / "descriptor.json").write_text(json.dumps(network))
            assert deploy("--accounts", accounts, *rpc) == 0
            told = capsys.readouterr().out
            is_same = genesis == BLOCK_HASH
            assert (f"{node.url}/shop/?genesis={genesis}" in told) == is_same
            assert (tmp_path / "node1/shop.json").exists() == is_same
            (tmp_path / "node1/shop.json").unlink(missing_ok=True)


def test_deploy_with_an_unfunded_owner_explains_how_to_fund_it(key: Path) -> None:
    class Poor(RpcNode):
        def eth_sendRawTransaction(self, raw: str) -> str:
            raise ValueError("insufficient funds for gas * price + value")

    with Poor() as node, pytest.raises(ShopError, match=r"Send 0x.* money first"):
        deploy("--rpc", node.url, "--key", key)


def test_encrypted_key_file_requires_the_correct_password(
    key: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    keystore = Account.encrypt(OWNER.key, "candle", kdf="pbkdf2", iterations=2)
    key.write_text(json.dumps(keystore))
    with RpcNode() as node:
        monkeypatch.setenv("CHANDLERY_PASSWORD", "wax")
        with pytest.raises(ShopError, match="no usable key"):
            deploy("--rpc", node.url, "--key", key)
        monkeypatch.setenv("CHANDLERY_PASSWORD", "candle")
        assert deploy("--rpc", node.url, "--key", key) == 0
    assert OWNER.address in capsys.readouterr().out


def test_key_file_readable_by_others_exits_with_code_3(key: Path) -> None:
    key.chmod(0o644)
    with pytest.raises(ShopError, match="chmod 600") as refused:
        deploy("--rpc", f"http://{CLOSED_PORT}", "--key", key)
    assert refused.value.exit_code == 3


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (("--rpc", "127.0.0.1:8545"), "invalid endpoint"),
        ((), "--rpc URL"),
        (("--rpc", f"http://{CLOSED_PORT}"), "is the network up"),
        (("--rpc", f"http://{CLOSED_PORT}", "--moulder", "0x12"), "is not an address"),
        (
            ("--rpc", f"http://{CLOSED_PORT}", "--moulder", STAFF[:-1] + "a"),
            "is mistyped",
        ),
        (("--rpc", f"http://{CLOSED_PORT}", "--stock", "-1"), "--stock must be"),
        (("--rpc", f"http://{CLOSED_PORT}", "--catalogue", os.devnull), os.devnull),
    ],
)
def test_invalid_deploy_arguments_raise_a_descriptive_error(
    key: Path, words: tuple[str, ...], said: str
) -> None:
    with pytest.raises(ShopError, match=said):
        deploy("--key", key, *words)


@pytest.mark.parametrize(
    ("content", "said"),
    [
        ('{"sizes": ["ä"]}'.encode("cp1252"), "mine.json is not UTF-8"),
        (b"[" * 100_000 + b"]" * 100_000, "mine.json"),
        (b'{"sizes": [], "sizes": []}', "mine.json .*twice"),
        (b'{"sizes": "small"}', "mine.json: the catalogue: 'base_prices' is missing"),
    ],
    ids=["code page", "nested", "twice", "incomplete"],
)
def test_unreadable_catalogue_file_raises_a_descriptive_error(
    key: Path, tmp_path: Path, content: bytes, said: str
) -> None:
    path = tmp_path / "mine.json"
    path.write_bytes(content)
    with pytest.raises(ShopError, match=said):
        deploy("--key", key, "--rpc", f"http://{CLOSED_PORT}", "--catalogue", path)


@pytest.mark.parametrize("text", ["", "no hex", "ab" * 31, "{}", "00" * 32])
def test_deploy_rejects_a_key_file_that_contains_no_usable_key(
    key: Path, text: str
) -> None:
    key.write_text(text)
    with pytest.raises(ShopError, match="no usable key"):
        deploy("--key", key, "--rpc", f"http://{CLOSED_PORT}")
    with pytest.raises(ShopError, match="invalid accounts file"):
        deploy("--demo-key", key, "--rpc", f"http://{CLOSED_PORT}")


def test_deploy_rejects_a_directory_that_is_not_a_network(tmp_path: Path) -> None:
    with pytest.raises(ShopError, match="cannot read the key file"):
        deploy("--network", tmp_path)


def test_deploy_reports_the_rpc_error_from_the_node(key: Path) -> None:
    answers = {"eth_getBlockByNumber": {"baseFeePerGas": "0x0"}}
    with RpcNode(answers) as node, pytest.raises(ShopError, match="less than block"):
        deploy("--rpc", node.url, "--key", key)


def test_deploy_error_names_the_contract_address_if_a_setup_transaction_fails(
    key: Path,
) -> None:
    address = "0x" + "12" * 20
    receipt = {
        "status": "0x1",
        "contractAddress": address,
        "blockNumber": "0x1",
        "gasUsed": "0x1",
        "transactionHash": "0x01",
    }

    class Failing(RpcNode):
        def eth_getTransactionReceipt(self, wanted: str) -> dict[str, Any] | None:
            first = next(iter(self.receipts))
            return {**receipt, "status": "0x1" if wanted == first else "0x0"}

    with (
        Failing() as node,
        pytest.raises(ShopError, match="not fully set up") as failed,
    ):
        deploy("--rpc", node.url, "--key", key)
    assert "0x1212" in str(failed.value)


@pytest.mark.parametrize("text", ["", "-----BEGIN PRIVATE KEY-----\n"])
def test_deploy_rejects_an_encryption_key_file_without_a_p256_private_key(
    key: Path, tmp_path: Path, text: str
) -> None:
    pem = tmp_path / "delivery.pem"
    pem.write_text(text)
    pem.chmod(0o600)
    with pytest.raises(ShopError, match="no P-256 private key"):
        deploy("--key", key, "--rpc", f"http://{CLOSED_PORT}", "--delivery-key", pem)


def test_deploy_writes_the_shop_address_to_every_local_node(tmp_path: Path) -> None:
    accounts = [{"private_key": "0x" + "07" * 32}]
    with RpcNode() as node:
        (tmp_path / "descriptor.json").write_text(
            json.dumps({"endpoints": [{"url": node.url}]})
        )
        (tmp_path / "accounts.json").write_text(json.dumps(accounts))
        (tmp_path / "accounts.json").chmod(0o600)
        for name in ("node1", "node2"):
            (tmp_path / name).mkdir()
            (tmp_path / name / "node.toml").touch()
        assert deploy("--network", tmp_path) == 0
        notes = [
            json.loads((folder / "shop.json").read_text())
            for folder in (tmp_path, tmp_path / "node1", tmp_path / "node2")
        ]
        assert notes[0] == notes[1] == notes[2]
        assert view(node, notes[0]["address"], "delivery_key")
    assert stat.S_IMODE((tmp_path / "delivery.pem").stat().st_mode) == 0o600


def test_deploy_retries_on_rate_limits_and_adds_ten_percent_to_gas_estimates(
    monkeypatch: pytest.MonkeyPatch, key: Path
) -> None:
    refusals = ["account limit exceeded", "rate limit exceeded"]

    class Limited(RpcNode):
        def eth_estimateGas(self, call: dict[str, str]) -> str:
            return hex(3_000_000)

        def eth_sendRawTransaction(self, raw: str) -> str:
            if refusals:
                raise ValueError(refusals.pop())
            limits.append(rlp.decode(bytes.fromhex(raw[4:]))[4])
            return super().eth_sendRawTransaction(raw)

    limits: list[bytes] = []
    monkeypatch.setattr("chandlery.common.rpc_limits.INITIAL_BACKOFF_S", 0.001)
    with Limited() as node:
        assert deploy("--rpc", node.url, "--key", key) == 0
    assert {int.from_bytes(gas) for gas in limits[1:]} == {3_300_000}
