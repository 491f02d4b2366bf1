"""`chandlery verify` and `chandlery gateway`: light-client verification, which trusts
only a genesis file and not any node.
"""

import argparse
import asyncio
import signal
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

from chandlery.common.commands import CommandError, ExitCode, add_json_flag, print_json
from chandlery.node.cli.arguments import (
    account,
    add_trust_arguments,
    load_trusted_genesis,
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
    add_trust_arguments(parser)
    parser.add_argument(
        "--shop",
        metavar="ADDRESS",
        help="also check that the receipt belongs to the shop with this address",
    )
    add_json_flag(parser)
    parser.set_defaults(run=run)


def run(arguments: argparse.Namespace) -> int:
    """Verify the receipt and print the result. The exit code is 1 if it is invalid."""
    from chandlery.common.documents import UnreadableInputError, parse_json, read_bytes
    from chandlery.node.chain.proofs import ProofInvalid, verify_order_receipt

    shop = None if arguments.shop is None else account(arguments.shop)
    genesis = load_trusted_genesis(arguments)
    receipt = read_bytes(arguments.receipt)
    try:
        document = parse_json(receipt, str(arguments.receipt))
    except UnreadableInputError as error:
        raise CommandError(f"the receipt is not JSON: {error}") from None
    try:
        proven = verify_order_receipt(document, genesis)
        if shop not in (None, proven.shop):
            raise ProofInvalid(
                f"shop: the receipt belongs to the shop at 0x{proven.shop.hex()}"
            )
    except ProofInvalid as error:
        if arguments.json:
            print_json({"valid": False, "reason": str(error)})
        else:
            print(f"INVALID  {error}")
        return int(ExitCode.CHECK_FAILED)
    if arguments.json:
        print_json({"valid": True, **_result_json(proven)})
    else:
        _print_verdict(proven, genesis.digest)
    return int(ExitCode.OK)


def _result_json(proven: "ProvenOrder") -> dict[str, Any]:
    signed, validators = proven.signatures
    return {
        "shop": "0x" + proven.shop.hex(),
        "order_id": proven.order_id,
        "status": proven.events[-1].get("status", "paid"),
        "events": list(proven.events),
        "signatures": signed,
        "validators": validators,
        "note": RECEIPT_CAVEAT,
    }


def _print_verdict(proven: "ProvenOrder", genesis_hash: bytes) -> None:
    signed, validators = proven.signatures
    placed = proven.events[0]
    print(f"VALID    order {proven.order_id} of the shop at 0x{proven.shop.hex()}")
    print(f"buyer    {placed['buyer']}")
    print(
        f"candles  {placed['quantity']} of shape {placed['shape']}, size "
        f"{placed['size']}, scent {placed['scent']}; {placed['total']} wei in all"
    )
    for event in proven.events:
        timestamp = datetime.fromtimestamp(event["time"], UTC).isoformat(" ")
        status = event.get("status", "placed and paid")
        print(f"         {timestamp}  block {event['block']}: {status}")
    print(
        f"final    {signed} of {validators} validators signed the last of these blocks;"
        f" trusted: genesis 0x{genesis_hash.hex()}"
    )
    print(f"note     {RECEIPT_CAVEAT}")


DEFAULT_PORT = 8555


def configure_gateway(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `chandlery gateway`."""
    parser.description = "Run a local JSON-RPC endpoint that verifies nodes' responses."
    add_trust_arguments(parser)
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
        default=DEFAULT_PORT,
        help="local port to listen on (default: 8555)",
    )
    parser.set_defaults(run=run_gateway)


def run_gateway(arguments: argparse.Namespace) -> int:
    """Run the gateway until Ctrl-C."""
    from chandlery.common.node_urls import rpc_url
    from chandlery.node.app.logs import configure_logging
    from chandlery.node.config import LogConfig

    genesis = load_trusted_genesis(arguments)
    urls = [rpc_url(url) for url in arguments.node]
    configure_logging(LogConfig())
    asyncio.run(_serve_gateway(genesis, urls, arguments.port))
    return 0


async def _serve_gateway(genesis: "Genesis", urls: list[str], port: int) -> None:
    from chandlery.node.config import RpcConfig
    from chandlery.node.gateway.gateway import Gateway

    stopped = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, stopped.set)
    gateway = await Gateway.open(genesis, urls, RpcConfig(port=port))
    print(f"http://127.0.0.1:{gateway.rpc.port}", flush=True)
    await stopped.wait()
    await gateway.close()
