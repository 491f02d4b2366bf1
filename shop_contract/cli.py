"""`chandlery shop`: deploys and uses the shop on any chain that has JSON-RPC."""

import argparse
import json
import os
import re
import sys
from dataclasses import asdict, replace
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING, Any

from chandlery.common.documents import UnreadableInputError, read_json
from chandlery.common.durable_files import write_durably
from chandlery.common.endpoints import NODE_URL_ENV_VAR
from chandlery.common.node_urls import (
    NODE_ARGUMENT_HELP,
    check_node_genesis_hash,
    resolve_node_rpc_url,
)
from chandlery.common.redaction import redact_url
from chandlery.shop_contract import demo, page
from chandlery.shop_contract.jsonrpc import EXIT_USAGE, ShopError

if TYPE_CHECKING:
    from chandlery.shop_contract.rules.catalogue import Catalogue


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `chandlery shop`."""
    parser.description = (
        "Deploy the candle shop on a chain, try it, and save order receipts."
    )
    actions = parser.add_subparsers(metavar="ACTION", required=True)
    _configure_deploy_parser(
        actions.add_parser("deploy", help="deploy a shop and stock its catalogue")
    )
    _configure_receipt_parser(
        actions.add_parser(
            "receipt", help="save an order's receipt, which can be verified offline"
        )
    )
    page_parser = actions.add_parser(
        "page", help="write the storefront as one HTML file"
    )
    page.configure(page_parser)
    page_parser.set_defaults(run=run_page_command)
    demo.configure(
        actions.add_parser("demo", help="start a local network with a shop to try")
    )


def _configure_receipt_parser(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--rpc",
        metavar="URL|DIR",
        help=f"{NODE_ARGUMENT_HELP} (default: a node of --network, or "
        "CHANDLERY_ENDPOINT)",
    )
    parser.add_argument(
        "--network",
        type=Path,
        metavar="DIR",
        help="the directory of a local network whose nodes to use",
    )
    parser.add_argument(
        "--shop",
        metavar="ADDRESS",
        help="the address of the shop's contract (default: the shop that the node "
        "serves)",
    )
    parser.add_argument(
        "--order", type=int, required=True, metavar="ID", help="the order's number"
    )
    parser.add_argument(
        "--out",
        type=Path,
        required=True,
        metavar="ORDER.json",
        help="the file to write the receipt to",
    )
    parser.set_defaults(run=run_receipt_command)


def _add_owner_options(parser: argparse.ArgumentParser) -> None:
    owner_group = parser.add_mutually_exclusive_group(required=True)
    owner_group.add_argument(
        "--key", type=Path, metavar="FILE", help="the owner's key file"
    )
    owner_group.add_argument(
        "--demo-key",
        "--accounts",
        type=Path,
        metavar="ACCOUNTS",
        help="a local network's accounts.json, whose first account becomes the "
        "owner; the shop is deployed on that network unless --rpc names another",
    )
    owner_group.add_argument(
        "--network",
        type=Path,
        metavar="DIR",
        help="the directory of a local network; the shop is deployed through one "
        "of its nodes, and its first demo account becomes the owner",
    )


def _configure_deploy_parser(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--rpc",
        metavar="URL|DIR",
        help=f"{NODE_ARGUMENT_HELP} (default: a node of --network, or "
        "CHANDLERY_ENDPOINT)",
    )
    _add_owner_options(parser)
    parser.add_argument(
        "--moulder",
        action="append",
        default=[],
        metavar="ADDRESS",
        help="an account that may mould candles (repeatable; default: the owner)",
    )
    parser.add_argument(
        "--courier",
        action="append",
        default=[],
        metavar="ADDRESS",
        help="an account that may ship and deliver orders (repeatable; default: the "
        "owner)",
    )
    parser.add_argument(
        "--catalogue",
        type=Path,
        metavar="FILE",
        help="a catalogue in JSON (default: the built-in catalogue)",
    )
    parser.add_argument(
        "--stock",
        type=int,
        metavar="N",
        help="initial stock of each design (default: as in the catalogue)",
    )
    parser.add_argument(
        "--delivery-key",
        type=Path,
        metavar="FILE",
        help="the P-256 private key (PEM) that decrypts delivery addresses; it is "
        "created if missing (default: delivery.pem in the directory of --network, or "
        "beside the owner's key file)",
    )
    _add_storefront_options(parser)
    _add_throttling_options(parser)
    parser.add_argument("--json", action="store_true", help="print one JSON document")
    parser.set_defaults(run=run_deploy_command)


def _add_throttling_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--calls-per-s",
        type=int,
        default=0,
        metavar="N",
        help="make at most N calls per second (default: wait only when the node "
        "reports a rate limit)",
    )
    parser.add_argument(
        "--pending-max",
        type=int,
        default=0,
        metavar="N",
        help="keep at most N transactions pending (default: wait only when the node "
        "reports a full pool)",
    )


def _add_storefront_options(parser: argparse.ArgumentParser) -> None:
    """Add the options for the information that the storefront shows to buyers."""
    parser.add_argument(
        "--rate",
        type=_parse_exchange_rate,
        metavar="EUR=2500",
        help="the price of one ether in a currency, which the storefront uses to "
        "show prices",
    )
    parser.add_argument(
        "--contact",
        metavar="ADDRESS",
        help="an email address or web page that the storefront offers for questions",
    )
    parser.add_argument(
        "--delivery-days",
        type=int,
        metavar="N",
        help="the usual delivery time that the storefront shows",
    )


def _parse_exchange_rate(text: str) -> dict[str, Any]:
    match = re.fullmatch(r"([A-Za-z]{3})\s*=\s*(\d{1,9}(?:\.\d{1,9})?)", text.strip())
    if match is None or not float(match[2]):
        raise argparse.ArgumentTypeError(
            "invalid rate: give a currency and the price of one ether, such as EUR=2500"
        )
    return {"currency": match[1].upper(), "per_coin": float(match[2])}


def run_deploy_command(arguments: argparse.Namespace) -> int:
    """Deploy and open the shop, and print its address."""
    from chandlery.common.rpc_limits import TOTAL_RETRY_TIMEOUT_S
    from chandlery.shop_contract.deploy import (
        InitialShopState,
        deploy_shop,
        storefront_url,
        write_shop_json,
    )
    from chandlery.shop_contract.jsonrpc import JsonRpcClient

    owner = _load_owner_account(arguments)
    arguments.network = _network_directory(arguments)
    endpoint = _require_rpc_url(arguments)
    if arguments.network is not None and (
        genesis := _read_genesis_hash(arguments.network)
    ):
        check_node_genesis_hash(endpoint, genesis, arguments.network)
    initial_state = InitialShopState(
        catalogue=_load_catalogue(arguments),
        moulders=_parse_addresses(arguments.moulder) or (owner.address,),
        couriers=_parse_addresses(arguments.courier) or (owner.address,),
        delivery_public_key=_load_delivery_key(arguments),
    )
    report = _discard_progress if arguments.json else _print_progress
    rpc = JsonRpcClient(
        endpoint, patience_s=TOTAL_RETRY_TIMEOUT_S, calls_per_s=arguments.calls_per_s
    )
    deployment = deploy_shop(
        rpc, owner, initial_state, report, pending_max=arguments.pending_max
    )
    if arguments.network is not None:
        info_keys = ("rate", "contact", "delivery_days")
        storefront_info = {
            name: info_value
            for name in info_keys
            if (info_value := getattr(arguments, name))
        }
        write_shop_json(arguments.network, deployment, storefront_info)
    document = asdict(deployment)
    if arguments.network is not None and not arguments.json:
        document["link"] = storefront_url(arguments.network)
    if arguments.json:
        print(json.dumps(document, indent=1))
    else:
        for name, value in document.items():
            print(f"{name.replace('_', ' '):<13}{value}")
    return 0


def run_receipt_command(arguments: argparse.Namespace) -> int:
    """Write an order's receipt to a file."""
    from chandlery.shop_contract.jsonrpc import JsonRpcClient
    from chandlery.shop_contract.receipt import find_shop_address, make_order_receipt

    endpoint = _require_rpc_url(arguments)
    if arguments.shop is not None:
        (shop,) = _parse_addresses([arguments.shop])
    else:
        shop = find_shop_address(endpoint)
    if not 1 <= arguments.order < 2**256:
        raise ShopError("--order: orders are numbered from 1", EXIT_USAGE)
    receipt = make_order_receipt(JsonRpcClient(endpoint), shop, arguments.order)
    write_durably(arguments.out, json.dumps(receipt, indent=1) + "\n")
    genesis = (arguments.network or Path()) / "genesis.json"
    print(f"wrote {arguments.out}; verify it offline with:\n")
    receipt_arg, genesis_arg = (quote(str(path)) for path in (arguments.out, genesis))
    print(f"    chandlery verify {receipt_arg} --trust {genesis_arg} --shop {shop}")
    if not genesis.exists():
        print(
            "\nGet the network's genesis.json from a source that you trust. This "
            f"node's copy is at {redact_url(endpoint.rstrip('/'))}/genesis.json"
        )
    return 0


def run_page_command(arguments: argparse.Namespace) -> int:
    """Write the storefront as one file, and print its hash."""
    from chandlery.shop_contract.receipt import fetch_shop_config

    endpoint = _require_rpc_url(arguments)
    shop = {"address": arguments.shop}
    if arguments.shop is None:
        shop = fetch_shop_config(endpoint)
    (shop["address"],) = _parse_addresses([shop["address"]])
    for line in page.write_storefront_html(
        endpoint, shop, arguments.node, arguments.out
    ):
        print(line)
    return 0


def _discard_progress(line: str) -> None:
    """Discard a progress line, because --json prints only the result."""


def _print_progress(line: str) -> None:
    print(line, file=sys.stderr)


def _load_owner_account(arguments: argparse.Namespace) -> Any:
    from chandlery.shop_contract.keys import load_account, load_demo_accounts

    if arguments.key is not None:
        return load_account(arguments.key)
    path = arguments.demo_key or arguments.network / "accounts.json"
    return load_demo_accounts(path)[0]


def _network_directory(arguments: argparse.Namespace) -> Path | None:
    """Return the directory of the local network on which the shop is deployed, or None.

    Normally the directory is given by --network. If --demo-key names a key file, the
    key file's directory is used instead. In that case, the result is None if the
    JSON-RPC endpoint serves a different chain.
    """
    from chandlery.shop_contract.jsonrpc import JsonRpcClient

    if arguments.demo_key is None:
        network_dir: Path | None = arguments.network
        return network_dir
    folder: Path = arguments.demo_key.parent
    if (genesis_hash := _read_genesis_hash(folder)) is None:
        return None
    endpoint = arguments.rpc or os.environ.get(NODE_URL_ENV_VAR)
    if endpoint is None:
        return folder
    genesis_block = JsonRpcClient(resolve_node_rpc_url(endpoint)).call(
        "eth_getBlockByNumber", "0x0", False
    )
    return folder if genesis_block["hash"] == genesis_hash else None


def _read_genesis_hash(network: Path) -> str | None:
    """Return the genesis hash in a network's descriptor.json, if it has one."""
    try:
        return str(read_json(network / "descriptor.json")["chain"]["genesis_hash"])
    except UnreadableInputError, LookupError, TypeError:
        return None


def _require_rpc_url(arguments: argparse.Namespace) -> str:
    try:
        return _rpc_url_from_arguments(arguments)
    except UnreadableInputError as error:
        raise ShopError(str(error), EXIT_USAGE) from None


def _rpc_url_from_arguments(arguments: argparse.Namespace) -> str:
    if arguments.rpc is not None:
        return resolve_node_rpc_url(arguments.rpc)
    if arguments.network is None:
        if NODE_URL_ENV_VAR in os.environ:
            return resolve_node_rpc_url(os.environ[NODE_URL_ENV_VAR])
        raise ShopError(
            f"give a node's URL with --rpc URL or {NODE_URL_ENV_VAR}", EXIT_USAGE
        )
    if (arguments.network / "genesis.json").exists():
        return resolve_node_rpc_url(str(arguments.network))
    # A directory of manifests has a descriptor, but no nodes.
    path = arguments.network / "descriptor.json"
    try:
        endpoint = read_json(path)["endpoints"][0]["url"]
    except ValueError, LookupError, TypeError:
        raise ShopError(
            f"{path} names no endpoint: is this a network's directory?", EXIT_USAGE
        ) from None
    return str(endpoint)


def _load_catalogue(arguments: argparse.Namespace) -> "Catalogue":
    from chandlery.shop_contract.rules.catalogue import (
        default_catalogue,
        parse_catalogue,
    )
    from chandlery.shop_contract.rules.reasons import MAX_STOCK

    if arguments.catalogue is None:
        catalogue = default_catalogue()
    else:
        try:
            catalogue = parse_catalogue(read_json(arguments.catalogue))
        except UnreadableInputError as error:
            raise ShopError(str(error), EXIT_USAGE) from None
        except ValueError as error:
            raise ShopError(f"{arguments.catalogue}: {error}", EXIT_USAGE) from None
    if arguments.stock is None:
        return catalogue
    if not 0 <= arguments.stock <= MAX_STOCK:
        raise ShopError(f"--stock must be between 0 and {MAX_STOCK}", EXIT_USAGE)
    skus = {d: replace(s, stock=arguments.stock) for d, s in catalogue.skus.items()}
    return replace(catalogue, skus=skus)


def _parse_addresses(texts: list[str]) -> tuple[str, ...]:
    from eth_utils.address import is_hex_address, to_checksum_address

    addresses = []
    for text in map(str.strip, texts):
        if not is_hex_address(text):
            # Text that does not look like an address may be a private key, so keep it
            # out of the error message.
            is_short = len(text) <= 42 and text.startswith("0x")
            label = text if is_short else "the value"
            raise ShopError(
                f"{label} is not an address (0x and 40 hex digits)", EXIT_USAGE
            )
        digits = text[-40:]
        address = to_checksum_address(text)
        if digits not in (digits.lower(), digits.upper(), address[2:]):
            raise ShopError(
                f"{text} is mistyped: its EIP-55 checksum is wrong; copy it again",
                EXIT_USAGE,
            )
        addresses.append(address)
    return tuple(addresses)


def _load_delivery_key(arguments: argparse.Namespace) -> bytes:
    from chandlery.common.keystore import uncompressed_public_key
    from chandlery.shop_contract.keys import load_or_make_delivery_key

    folder = arguments.network or (arguments.key or arguments.demo_key).parent
    path = arguments.delivery_key or folder / "delivery.pem"
    key = load_or_make_delivery_key(path)
    if not arguments.json:
        _print_progress(f"keep {path}: only this key decrypts delivery addresses")
    return uncompressed_public_key(key.public_key())
