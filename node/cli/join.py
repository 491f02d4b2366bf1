"""`chandlery join`: runs a follower (non-validating) node on an existing chain.

The first run creates the node's directory and key. The command can also replace a node
whose disk was lost. The replacement uses either a backup of the old key, or a new key
that the validators must then vote into the validator set.
"""

import argparse
import json
import sys
from contextlib import ExitStack
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING, Any

from chandlery.common.commands import CommandError
from chandlery.common.durable_files import write_durably
from chandlery.common.endpoints import local_url
from chandlery.node.cli.node import (
    add_rpc_arguments,
    mention_rpc_token,
    rpc_settings_from_arguments,
)

if TYPE_CHECKING:
    from chandlery.node.chain.genesis import Genesis
    from chandlery.node.networks.founding import FoundingValidator
    from chandlery.node.networks.node_files import FileRestorePlan
    from chandlery.node.networks.repair import NewNodePeersAndPorts
    from chandlery.node.primitives.secp256k1 import PrivateKey


REQUEST_TIMEOUT_S = 10.0
DEFAULT_RPC_PORT = 8545
DEFAULT_NODE_DIRECTORY = "my-node"


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `chandlery join`."""
    parser.description = "Join an existing chain with a follower node."
    parser.add_argument(
        "genesis",
        metavar="GENESIS",
        help="the network's genesis.json, a directory that has it, or a node's URL",
    )
    parser.add_argument(
        "--dir",
        dest="directory",
        type=Path,
        metavar="DIR",
        help=f"the new node's directory (default: {DEFAULT_NODE_DIRECTORY})",
    )
    parser.add_argument(
        "--peer",
        action="append",
        metavar="LINE",
        help="a node to connect to, as 0x...@HOST:PORT (repeatable; default: the "
        "nodes of the local network, if GENESIS is its directory)",
    )
    parser.add_argument(
        "--key",
        type=Path,
        metavar="FILE",
        help="use this backup of a lost node's key instead of a new key",
    )
    parser.add_argument(
        "--hash",
        metavar="0x...",
        help="the expected genesis hash, from a source that you trust",
    )
    parser.add_argument(
        "--address",
        metavar="HOST:PORT",
        help="the address at which other nodes reach this one; needed behind NAT "
        "(default: the address that peers see, with port 30301)",
    )
    parser.add_argument(
        "--snapshot",
        type=Path,
        metavar="FILE",
        help="start from a file written by `chandlery snapshot` instead of replaying "
        "the chain",
    )
    add_rpc_arguments(parser)
    parser.add_argument(
        "--no-start",
        action="store_true",
        help="create the node's directory, but do not run the node",
    )
    parser.set_defaults(run=run)


def run(arguments: argparse.Namespace) -> int:
    """Create the node if it does not exist, print its URLs, and run it."""
    from chandlery.node.app.main import run_node
    from chandlery.node.config import load_config
    from chandlery.node.networks.founding import parse_founders
    from chandlery.node.networks.layout import protect_rpc_port
    from chandlery.node.networks.repair import (
        addresses_for_new_node,
        genesis_with_restart_records,
    )
    from chandlery.node.storage.keystore import read_node_key_address

    directory: Path = arguments.directory or Path(DEFAULT_NODE_DIRECTORY)
    addresses = addresses_for_new_node(Path(arguments.genesis), directory)
    if addresses is None and not arguments.peer:
        raise CommandError("give a node to follow with --peer 0x...@HOST:PORT")
    peers = parse_founders(
        arguments.peer or (addresses.peer_lines if addresses else ())
    )
    genesis, shop_config = _load_genesis_and_shop_config(arguments.genesis)
    genesis = genesis_with_restart_records(genesis, directory, Path(arguments.genesis))
    _confirm_genesis(genesis, arguments.hash, is_file="://" not in arguments.genesis)
    _set_up_node_directory(arguments, directory, addresses, peers, genesis)
    if shop_config is not None:
        _save_shop_config(directory / "shop.json", shop_config)
    mention_rpc_token(directory)
    protect_rpc_port(directory)
    config = load_config(directory)
    url = local_url(config.rpc.host, config.rpc.port)
    address = f"0x{read_node_key_address(directory).hex()}"
    print(
        f"Your node {address} follows chain {genesis.chain_id}.\n"
        f"  JSON-RPC  {url}\n  explorer  {url}/explorer/\n  shop      {url}/shop/",
        flush=True,
    )
    if not genesis.consensus.open_to_followers and arguments.key is None:
        print(
            "This network needs an invitation. Ask the operator of one of your peers "
            f"to run:\n  chandlery peers allow NODE_DIR {address}",
            flush=True,
        )
    if arguments.no_start:
        return 0
    if addresses is not None and _delegate_to_supervisor_if_managed(
        Path(arguments.genesis), directory
    ):
        return 0
    print(
        "Ctrl-C stops the node. To start it again: chandlery start "
        f"{quote(str(directory))}",
        flush=True,
    )
    return run_node(config)


def _save_shop_config(path: Path, shop_config: dict[str, Any]) -> None:
    """Write shop.json, but keep one that already describes this shop."""
    from chandlery.common.user_files import write_with_backup

    address = shop_config["address"].lower().encode()
    if not path.exists() or address not in path.read_bytes().lower():
        write_with_backup(path, json.dumps(shop_config).encode() + b"\n")


def _set_up_node_directory(
    arguments: argparse.Namespace,
    directory: Path,
    addresses: "NewNodePeersAndPorts | None",
    peers: "list[FoundingValidator]",
    genesis: "Genesis",
) -> None:
    """Create whatever the node's directory lacks."""
    from chandlery.node.cli.snapshots import progress_printer
    from chandlery.node.networks.founding import install_genesis
    from chandlery.node.repair.restore import (
        has_stored_blocks,
        verify_and_stage_snapshot,
    )
    from chandlery.node.storage.directory import may_have_unlogged_signatures
    from chandlery.node.storage.keystore import KEY_FILE

    key = _load_backup_key(arguments.key, directory)
    snapshot = arguments.snapshot
    if snapshot and has_stored_blocks(directory, genesis):
        print(
            "the node has blocks, so the snapshot is not used; see `chandlery restore`"
        )
        snapshot = None
    file_plan = _select_files_to_restore(snapshot, directory, key, peers)
    with ExitStack() as stack:
        # Verify the snapshot before creating the node, so that an invalid snapshot does
        # not leave a half-created node directory.
        staged = snapshot and stack.enter_context(
            verify_and_stage_snapshot(
                snapshot,
                directory,
                genesis,
                file_plan.config(may_be_new=True).executor,
                progress_printer(),
            )
        )
        if not (directory / KEY_FILE).exists():
            _create_node(arguments, directory, addresses, peers, key)
        file_plan.write()
        install_genesis(
            directory, genesis, peers, may_have_unlogged_signatures(directory)
        )
        if staged:
            height = staged.install(distrust_log=False)
            print(
                f"verified the snapshot; the node starts at block {height}",
                *file_plan.change_descriptions,
                sep="\n",
            )
    shop_file = Path(arguments.genesis, "shop.json")
    if addresses and shop_file.exists() and not (directory / shop_file.name).exists():
        write_durably(directory / shop_file.name, shop_file.read_bytes())


def _load_backup_key(path: Path | None, directory: Path) -> "PrivateKey | None":
    """Load the key of `--key`, and refuse it if the directory has a different one."""
    from chandlery.node.storage.keystore import (
        KEY_FILE,
        load_key,
        read_node_key_address,
    )

    has_key = (directory / KEY_FILE).exists()
    if path is None or (has_key and not path.exists()):
        return None  # Users repeat the command after they have put the backup away.
    key = load_key(path, path.parent / "password")
    if has_key and read_node_key_address(directory) != key.address:
        raise CommandError(f"{directory} has another key: name a new folder with --dir")
    return key


def _select_files_to_restore(
    snapshot: Path | None,
    directory: Path,
    key: "PrivateKey | None",
    peers: "list[FoundingValidator]",
) -> "FileRestorePlan":
    """Select the files that the node takes from the snapshot: its own settings if it
    made the snapshot, or the shop's address if one of its peers did.
    """
    from chandlery.node.networks import node_files
    from chandlery.node.storage.snapshot_file import read_manifest

    backup = node_files.unpack_node_files(
        read_manifest(snapshot).packed_node_files if snapshot else b""
    )
    names: set[str] = set()
    if backup.signer_address == (
        key.address if key else node_files.read_node_address(directory)
    ):
        names = set(backup.contents_by_path) - {*node_files.KEY_FILES, "genesis.json"}
    elif any(peer.address == backup.signer_address for peer in peers):
        names = {"shop.json"}
    selected_files = {
        name: data for name, data in backup.contents_by_path.items() if name in names
    }
    return node_files.plan_restore_of_missing_files(selected_files, directory)


def _delegate_to_supervisor_if_managed(network_dir: Path, directory: Path) -> bool:
    """Return whether the node belongs to the local network in the directory
    `network_dir`.

    The network's supervisor process runs all of the network's nodes, so `chandlery
    join` must not run this node itself. If the supervisor is running, ask the
    supervisor to start the node now.
    """
    from chandlery.node.networks.repair import register_and_start_node

    if directory.parent.resolve() != network_dir.resolve():
        return False
    if not register_and_start_node(network_dir, directory):
        quoted_dir = quote(str(network_dir))
        print(f"To start it with the other nodes: chandlery network up {quoted_dir}")
    return True


def _create_node(
    arguments: argparse.Namespace,
    directory: Path,
    addresses: "NewNodePeersAndPorts | None",
    peers: "list[FoundingValidator]",
    key: "PrivateKey | None",
) -> None:
    """Create the node, choosing free ports where the default ones are unavailable."""
    from chandlery.common.ports import find_free_ports, is_port_in_use
    from chandlery.node.config import AUTO_DETECT_P2P_ADDRESS, load_config
    from chandlery.node.networks.founding import create_node

    settings = rpc_settings_from_arguments(arguments)
    # A node that has lost only its key keeps the addresses in its node.toml.
    existing = load_config(directory, environment={}, may_be_new=True)
    if existing.rpc.port != DEFAULT_RPC_PORT:
        settings.setdefault("rpc.port", existing.rpc.port)
    if addresses is not None and addresses.rpc_port:
        settings.setdefault("rpc.port", addresses.rpc_port)
    host = settings.get("rpc.host", "127.0.0.1")
    if "rpc.port" not in settings and is_port_in_use(host, DEFAULT_RPC_PORT):
        settings["rpc.port"] = find_free_ports(1, host)[0]
    endpoint = arguments.address or (
        addresses.p2p_endpoint if addresses else _default_p2p_endpoint(peers)
    )
    if existing.p2p.peers and not arguments.address:
        endpoint = AUTO_DETECT_P2P_ADDRESS
    if endpoint.endswith(":0"):
        host = endpoint.removesuffix(":0")
        endpoint = f"{host}:{find_free_ports(1, host.strip('[]'))[0]}"
    create_node(directory, endpoint, settings, key)


def _default_p2p_endpoint(peers: "list[FoundingValidator]") -> str:
    """Return the new node's default peer-to-peer endpoint. It is a loopback address if
    all peers run on this machine. Otherwise it is `AUTO_DETECT_P2P_ADDRESS`, which
    means the address at which the peers see this node.
    """
    from chandlery.node.config import AUTO_DETECT_P2P_ADDRESS
    from chandlery.node.gossip.records import is_local_host

    hosts = [peer.endpoint.rpartition(":")[0] for peer in peers]
    return "127.0.0.1:0" if all(map(is_local_host, hosts)) else AUTO_DETECT_P2P_ADDRESS


def _load_genesis_and_shop_config(
    source: str,
) -> "tuple[Genesis, dict[str, Any] | None]":
    """Load the genesis from a file or from a node's URL, and return (genesis, shop).

    `shop` holds the shop contract's address and deployment block. It is None if the
    source is a file, or if the node serves no shop.
    """
    from chandlery.common.documents import read_bytes
    from chandlery.node.chain.genesis import MAX_GENESIS_FILE_BYTES, parse_genesis

    if "://" not in source:
        path = Path(source)
        path = path / "genesis.json" if path.is_dir() else path
        return parse_genesis(read_bytes(path, MAX_GENESIS_FILE_BYTES), str(path)), None
    node_url = source.rstrip("/").removesuffix("/genesis.json")
    genesis = parse_genesis(
        _download_with_size_limit(f"{node_url}/genesis.json", MAX_GENESIS_FILE_BYTES),
        source,
    )
    return genesis, _fetch_shop_config(node_url)


def _fetch_shop_config(node_url: str) -> dict[str, Any] | None:
    from chandlery.common.documents import parse_json

    try:
        config = parse_json(
            _download_with_size_limit(f"{node_url}/shop/static/config.json", 65_536),
            node_url,
        )
        shop = config.get("shop")
        return {"address": str(shop["address"]), "block": int(shop["block"])}
    except CommandError, ValueError, LookupError, TypeError, AttributeError:
        return None  # The network has no shop.


def _download_with_size_limit(url: str, max_bytes: int) -> bytes:
    from chandlery.common.endpoints import parse_endpoint_url
    from chandlery.common.http_client import fetch
    from chandlery.common.redaction import redact_url

    url = parse_endpoint_url(url)
    try:
        response = fetch(url, timeout_s=REQUEST_TIMEOUT_S, max_bytes=max_bytes)
    except OSError as error:
        raise CommandError(f"{redact_url(url)} cannot be read: {error}") from None
    if not response.is_success:
        raise CommandError(f"{redact_url(url)} cannot be read: {response.reason}")
    return response.body


def _confirm_genesis(
    genesis: "Genesis", expected_hash: str | None, is_file: bool
) -> None:
    """Check that the genesis is the one that the user expects. Raises CommandError.

    The argument `expected_hash` is the expected genesis hash, if the user supplied one.
    Without it, the user is asked to confirm the hash of a downloaded genesis. The
    remote node could have served the genesis of another chain.
    """
    digest = "0x" + genesis.digest.hex()
    if expected_hash is not None:
        if (
            "".join(expected_hash.split()).lower().removeprefix("0x")
            != genesis.digest.hex()
        ):
            raise CommandError(f"the genesis has a different hash: {digest}")
        return
    print(f"genesis {digest}")
    if is_file:
        return
    if not sys.stdin.isatty():
        raise CommandError(
            "the node could be serving another chain: compare this hash with one "
            f"from a trusted source, and add --hash {digest}"
        )
    answer = input(
        "Does this genesis hash match the one you got from a trusted source? [y/N] "
    )
    if answer.strip().lower() not in ("y", "yes"):
        raise CommandError("the genesis was not confirmed, so no node was created")
