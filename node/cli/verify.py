"""`chandlery verify` and `chandlery gateway`: light-client verification, which trusts
only a genesis file and not any node.
"""

import argparse
import asyncio
import gc
import signal
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

from chandlery.common.commands import CommandError, ExitCode, add_json_flag, print_json
from chandlery.common.documents import (
    UnreadableInputError,
    parse_json,
    read_bytes,
    read_json,
    user_state_subfolder,
)
from chandlery.node.cli.arguments import (
    add_trusted_genesis_arguments,
    load_trusted_genesis,
    parse_account_address,
)

if TYPE_CHECKING:
    from chandlery.node.chain.genesis import Genesis
    from chandlery.node.chain.proofs import ProvenOrder


RECEIPT_CAVEAT = "A receipt does not show anything that happened after its last event."


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `chandlery verify`."""
    parser.description = (
        "Verify an order's receipt offline, using only the genesis file."
    )
    parser.add_argument(
        "receipt",
        type=Path,
        metavar="ORDER.json",
        help="a receipt from `chandlery shop receipt` or the storefront",
    )
    add_trusted_genesis_arguments(parser)
    parser.add_argument(
        "--shop",
        metavar="ADDRESS",
        help="the address of the shop that the receipt must belong to (default: the "
        "one in shop.json beside the genesis file)",
    )
    add_json_flag(parser)
    parser.set_defaults(run=run)


def run(arguments: argparse.Namespace) -> int:
    """Verify the receipt and print the result. The exit code is 1 if it is invalid."""
    from chandlery.node.chain.proofs import ProofInvalid, verify_order_receipt

    shop = None if arguments.shop is None else parse_account_address(arguments.shop)
    genesis = load_trusted_genesis(arguments)
    receipt = read_bytes(arguments.receipt)
    try:
        document = parse_json(receipt, str(arguments.receipt))
    except UnreadableInputError as error:
        raise CommandError(f"the receipt is not JSON: {error}") from None
    try:
        order = verify_order_receipt(document, genesis)
        if order.shop_address != (shop or _shop_beside(arguments.trust)):
            raise ProofInvalid(
                f"shop: the receipt belongs to the shop at 0x{order.shop_address.hex()}"
            )
    except ProofInvalid as error:
        if arguments.json:
            print_json({"valid": False, "reason": str(error)})
        else:
            print(f"INVALID  {error}")
        return int(ExitCode.CHECK_FAILED)
    if arguments.json:
        print_json({"valid": True, **_proven_order_json(order)})
    else:
        _print_proven_order(order, genesis.digest)
    return int(ExitCode.OK)


def _shop_beside(genesis: Path) -> bytes:
    """Return the address of the shop in a trusted genesis file's directory. A receipt
    cannot vouch for its shop, because anybody can deploy a contract with such events.
    """
    path = genesis.with_name("shop.json")
    config = read_json(path) if path.exists() else None
    if not isinstance(config, dict) or "address" not in config:
        raise CommandError(
            "any contract can issue such a receipt, so give the address of the shop's "
            "contract with --shop ADDRESS; it is in the link to the shop"
        )
    return parse_account_address(str(config["address"]))


def _proven_order_json(order: "ProvenOrder") -> dict[str, Any]:
    signer_count, validators = order.signer_and_validator_counts
    return {
        "shop": "0x" + order.shop_address.hex(),
        "order_id": order.order_id,
        "status": order.events[-1].get("status", "paid"),
        "events": list(order.events),
        "signatures": signer_count,
        "validators": validators,
        "note": RECEIPT_CAVEAT,
    }


def _print_proven_order(order: "ProvenOrder", genesis_hash: bytes) -> None:
    signers, validators = order.signer_and_validator_counts
    placed_event = order.events[0]
    print(
        f"VALID    order {order.order_id} of the shop at 0x{order.shop_address.hex()}"
    )
    print(f"buyer    {placed_event['buyer']}")
    print(
        f"candles  {placed_event['quantity']} of shape {placed_event['shape']}, size "
        f"{placed_event['size']}, scent {placed_event['scent']}; "
        f"{placed_event['total']} wei in all"
    )
    for event in order.events:
        timestamp = datetime.fromtimestamp(event["time"], UTC).isoformat(" ")
        status = event.get("status", "placed and paid")
        print(f"         {timestamp}  block {event['block']}: {status}")
    print(
        f"final    {signers} of {validators} validators signed the last of these "
        f"blocks; trusted: genesis 0x{genesis_hash.hex()}"
    )
    print(f"note     {RECEIPT_CAVEAT}")


DEFAULT_GATEWAY_PORT = 8555


def configure_gateway(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `chandlery gateway`."""
    parser.description = "Run a local JSON-RPC endpoint that verifies nodes' responses."
    add_trusted_genesis_arguments(parser)
    parser.add_argument(
        "--rpc",
        "--node",
        dest="node",
        action="append",
        required=True,
        metavar="URL|DIR",
        help="an upstream node's URL or directory (repeatable; the first is preferred)",
    )
    parser.add_argument(
        "--port",
        type=int,
        default=DEFAULT_GATEWAY_PORT,
        help="local port to listen on (default: 8555)",
    )
    parser.add_argument(
        "--dir",
        type=Path,
        metavar="DIR",
        help="where to remember the newest verified block (default: a folder for this "
        "chain and port in ~/.local/state/chandlery; none with --port 0)",
    )
    parser.add_argument(
        "--branch",
        metavar="HASH",
        help="after a fork or a rollback, accept the history with this block, which "
        "the gateway's error names",
    )
    parser.set_defaults(run=run_gateway)


def run_gateway(arguments: argparse.Namespace) -> int:
    """Run the gateway until Ctrl-C."""
    import uvloop

    from chandlery.common.node_urls import resolve_node_rpc_url
    from chandlery.node.app.logs import configure_logging
    from chandlery.node.config import LogConfig
    from chandlery.node.gateway.memory import choose_branch

    genesis = load_trusted_genesis(arguments)
    urls = [resolve_node_rpc_url(url) for url in arguments.node]
    configure_logging(LogConfig())
    directory = arguments.dir
    if directory is None and arguments.port:
        name = f"{genesis.digest.hex()[:16]}-{arguments.port}"
        directory = user_state_subfolder("gateways") / name
    if directory and arguments.branch:
        choose_branch(directory, arguments.branch.lower())
    uvloop.run(_serve_gateway(genesis, urls, arguments.port, directory))
    return 0


async def _serve_gateway(
    genesis: "Genesis", urls: list[str], port: int, directory: Path | None
) -> None:
    from chandlery.node.config import RpcConfig
    from chandlery.node.gateway.gateway import Gateway

    stop_event = asyncio.Event()
    loop = asyncio.get_running_loop()
    for signum in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(signum, stop_event.set)
    gateway = await Gateway.open(genesis, urls, RpcConfig(port=port), directory)
    gc.freeze()  # Otherwise each full collection would pause to scan all modules.
    print(f"http://127.0.0.1:{gateway.rpc_service.port}", flush=True)
    await stop_event.wait()
    await gateway.close()
