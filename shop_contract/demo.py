"""`chandlery shop demo`: starts a network with a shop and sample orders.

The network is started and stopped by running `chandlery network`, because this package
must not import the node.
"""

import argparse
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
from pathlib import Path
from typing import TYPE_CHECKING, Any

from chandlery.common.documents import read_json
from chandlery.common.install_info import PYTHON_MODULE_COMMAND
from chandlery.shop_contract.jsonrpc import ShopError

if TYPE_CHECKING:
    from eth_account.signers.local import LocalAccount

    from chandlery.shop_contract.jsonrpc import JsonRpcClient

FAUCET_KEY_SEED = "chandlery demo purse"
"""The private key of the demo's faucet account is the hash of this text, so the key is
public. The storefront funds new demo accounts from the faucet.
"""
FAUCET_BALANCE_WEI = 1_000 * 10**18
PLACE_ORDER_GAS = 400_000
ORDER_ACTION_GAS = 150_000
TRANSFER_GAS = 21_000
# Each sample order has a design, a quantity, a delivery address, and the fulfilment
# steps that the demo performs on it.
SAMPLE_ORDERS = (
    ((0, 1, 1), 2, "Ada Wick\n12 Tallow Lane\nBeeswax", ("mould", "ship")),
    ((3, 2, 4), 1, "Grace Taper\n3 Snuffer Row\nStearin", ("mould",)),
    ((1, 0, 2), 6, "Alan Flint\n7 Match Street\nTinder", ()),
)


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `chandlery shop demo`."""
    parser.description = (
        "Start a local network, deploy a shop with sample orders, and print its URLs."
    )
    parser.add_argument(
        "--validators", type=int, metavar="N", help="number of validators (default: 4)"
    )
    parser.add_argument(
        "--dir",
        type=Path,
        metavar="DIR",
        help="keep the network in this directory (default: a temporary one)",
    )
    parser.add_argument(
        "--rpc-port",
        type=int,
        default=0,
        metavar="PORT",
        help="JSON-RPC port of the first node (default: any free ports)",
    )
    parser.add_argument(
        "--leave-up",
        action="store_true",
        help="exit and leave the network running; needs --dir",
    )
    parser.set_defaults(run=run)


def run(arguments: argparse.Namespace) -> int:
    """Run the demo until Ctrl-C, and then stop and remove its network."""
    data_dir: Path | None = arguments.dir
    if data_dir is None and arguments.leave_up:
        raise ShopError(
            "--leave-up needs --dir, so that you can stop the network later", 2
        )
    directory = data_dir or Path(tempfile.mkdtemp(prefix="chandlery-demo-")) / "network"
    stop = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    # A network that was already running may be in use, so an error does not stop it.
    should_stop_network = False
    try:
        # A demo that was killed has left its network running.
        if _is_network_running(directory):
            _print_progress(f"using the running network in {directory} as it is")
        else:
            should_stop_network = True
            _start_network(directory, arguments.validators, arguments.rpc_port)
        if not (directory / "shop.json").exists():
            _deploy_demo_shop(directory)
        _print_urls(directory)
        if not arguments.leave_up:
            should_stop_network = True
            _wait_for_interrupt(stop)
    finally:
        if not arguments.leave_up:
            if should_stop_network and _is_network_running(directory):
                _run_chandlery("network", "down", str(directory))
            if data_dir is None:
                shutil.rmtree(directory.parent, ignore_errors=True)
    return 0


def _start_network(directory: Path, validators: int | None, rpc_port: int) -> None:
    options = ["--p2p-port", "0", "--rpc-port", str(rpc_port)]
    if validators is not None:
        options += ["--validators", str(validators)]
    _run_chandlery("network", "up", str(directory), *options)


def _is_network_running(directory: Path) -> bool:
    from chandlery.common.processes.children import ControlRequestError
    from chandlery.common.processes.control import (
        CONTROL_SOCKET_FILE,
        send_blocking_request,
    )
    from chandlery.common.processes.launching import wait_for_earlier_start

    wait_for_earlier_start(directory)
    try:
        send_blocking_request(directory / CONTROL_SOCKET_FILE, "list")
    except ControlRequestError:
        return False
    return True


def _wait_for_interrupt(stop: threading.Event) -> None:
    try:
        print("Ctrl-C stops all nodes.", flush=True)
        stop.wait()
    except KeyboardInterrupt:
        print()


def _run_chandlery(*cli_args: str) -> None:
    from chandlery.common.processes.children import Command, make_preexec_hook

    command = Command((*PYTHON_MODULE_COMMAND, "chandlery", *cli_args))
    # The hook ends the command if the demo is killed, so that it cannot race the next.
    completed = subprocess.run(
        command.argv,
        capture_output=True,
        text=True,
        check=False,
        preexec_fn=make_preexec_hook(command),
    )
    if completed.returncode:
        error_text = completed.stderr.strip().removeprefix("chandlery: ")
        raise ShopError(f"`chandlery {' '.join(cli_args)}` failed: {error_text}")


def _deploy_demo_shop(directory: Path) -> None:
    from chandlery.common.keystore import uncompressed_public_key
    from chandlery.shop_contract.deploy import (
        InitialShopState,
        deploy_shop,
        write_shop_json,
    )
    from chandlery.shop_contract.jsonrpc import JsonRpcClient
    from chandlery.shop_contract.keys import (
        load_demo_accounts,
        load_or_make_delivery_key,
    )
    from chandlery.shop_contract.rules.catalogue import (
        DEFAULT_STOREFRONT_INFO,
        default_catalogue,
    )

    rpc = JsonRpcClient(_read_endpoint_urls(directory)[0])
    owner, *customers = load_demo_accounts(directory / "accounts.json")
    key = uncompressed_public_key(
        load_or_make_delivery_key(directory / "delivery.pem").public_key()
    )
    staff = (owner.address,)
    initial_state = InitialShopState(default_catalogue(), staff, staff, key)
    deployment = deploy_shop(rpc, owner, initial_state, _print_progress)
    _place_sample_orders(
        rpc, bytes.fromhex(deployment.address[2:]), (owner, customers), key
    )
    fund_faucet(rpc, customers[-1])
    write_shop_json(directory, deployment, DEFAULT_STOREFRONT_INFO)


def _place_sample_orders(
    rpc: "JsonRpcClient",
    shop: bytes,
    accounts: "tuple[LocalAccount, list[LocalAccount]]",
    key: bytes,
) -> None:
    """Place a few orders as sample data."""
    from chandlery.shop_contract.artifact import encode_call
    from chandlery.shop_contract.deploy import TransactionSender
    from chandlery.shop_contract.keys import encrypt_delivery_address
    from chandlery.shop_contract.rules.catalogue import Design, default_catalogue

    owner, customers = accounts
    owner_sender = TransactionSender(rpc, owner, 60.0)
    skus = default_catalogue().skus
    for number, (design, quantity, address, steps) in enumerate(SAMPLE_ORDERS, start=1):
        buyer = customers[(number - 1) % len(customers)]
        price = skus[Design(*design)].price
        envelope = encrypt_delivery_address(
            address, key, shop + bytes.fromhex(buyer.address[2:])
        )
        order_args = (*design, quantity, price, secrets.token_bytes(32), envelope)
        sender = TransactionSender(rpc, buyer, 60.0)
        call = encode_call("place", *order_args)
        sender.wait_for_receipt(
            sender.send(shop, call, PLACE_ORDER_GAS, price * quantity)
        )
        for step in steps:
            tx_hash = owner_sender.send(
                shop, encode_call(step, number), ORDER_ACTION_GAS
            )
            owner_sender.wait_for_receipt(tx_hash)


def fund_faucet(rpc: "JsonRpcClient", giver: "LocalAccount") -> None:
    """Fund the demo's faucet account, from which the storefront gives play money to new
    visitors.
    """
    from eth_account import Account

    from chandlery.common.ethereum.keccak import keccak256
    from chandlery.shop_contract.deploy import TransactionSender

    faucet_address = Account.from_key(keccak256(FAUCET_KEY_SEED.encode())).address
    sender = TransactionSender(rpc, giver, 60.0)
    tx_hash = sender.send(
        bytes.fromhex(faucet_address[2:]), b"", TRANSFER_GAS, FAUCET_BALANCE_WEI
    )
    sender.wait_for_receipt(tx_hash)


def _print_urls(directory: Path) -> None:
    from chandlery.shop_contract.deploy import storefront_url

    endpoints = _read_endpoint_urls(directory)
    accounts: list[dict[str, Any]] = read_json(directory / "accounts.json")
    print(f"\nThe shop is open on a chain of {len(endpoints)} validators.\n")
    print(f"  look around     {endpoints[0]}/shop/")
    print(f"  as a customer   {endpoints[0]}/shop/#key={accounts[1]['private_key']}")
    print(f"  as the owner    {endpoints[-1]}/shop/#key={accounts[0]['private_key']}")
    print(f"  block explorer  {endpoints[0]}/explorer/")
    print(
        "\nThis link is for sharing. It also identifies the chain and the contract:\n"
    )
    print(f"  {storefront_url(directory)}")
    print(f"\nThe order board decrypts addresses with {directory / 'delivery.pem'}.")
    print("These keys are only for this demo: never send real funds to them.")


def _read_endpoint_urls(directory: Path) -> list[str]:
    descriptor = read_json(directory / "descriptor.json")
    return [endpoint["url"] for endpoint in descriptor["endpoints"]]


def _print_progress(line: str) -> None:
    print(line, file=sys.stderr)
