"""Changes the files of a local network when a node joins or leaves it.

`node.networks.membership` calls these functions, each of which may be repeated.
"""

import secrets
import shutil
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from shlex import quote
from typing import Any

from chandlery.common.documents import read_json, write_json
from chandlery.common.durable_files import make_folder, rename_durably, write_durably
from chandlery.common.jsonrpc import RpcResponseError, call
from chandlery.common.node_urls import rpc_url_from_node_config
from chandlery.common.ports import find_free_ports, is_port_in_use
from chandlery.node.chain.genesis import load_genesis
from chandlery.node.config import (
    CONFIG_SECTION_CLASSES,
    ConfigError,
    NodeConfig,
    check_config_is_complete,
    load_config,
)
from chandlery.node.networks.layout import (
    FOLLOWER_ROLE,
    MAX_NODES,
    MAX_PORT,
    NODE_NAME_PATTERN,
    REMOVED_NODES_FOLDER,
    UNFINISHED_JOIN_MARKER_FILE,
    VALIDATOR_ROLE,
    LocalNode,
    NetworkError,
    first_node_with_readable_config,
    node_number,
    nodes_from_descriptor,
    read_network,
    read_node_directory,
    update_node_toml,
    write_descriptor,
    write_node_directory,
)
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.primitives.types import hex_data
from chandlery.node.transport.settings import PeerAllowlist

NEW_NODE_STAGING_FOLDER = ".adding"
"""The subdirectory in which a new node is built, so that it appears whole."""
CONFIG_SECTIONS_WITH_PORTS = ("p2p", "rpc", "metrics")
PER_NODE_SETTING_PREFIXES = ("p2p.peers", "p2p.address", "p2p.routes", "public.")


def known_nodes(directory: Path) -> list[LocalNode]:
    """Return a network's nodes in order, including those whose directory is lost."""
    nodes = nodes_from_descriptor(directory) | {
        p.name: p for p in read_network(directory)
    }
    return [nodes[name] for name in sorted(nodes, key=node_number)]


def read_roles_of_partly_added_nodes(directory: Path) -> dict[str, str]:
    """Return the intended role of each node whose addition has not finished."""
    return {
        path.parent.name: FOLLOWER_ROLE
        if path.read_text() == FOLLOWER_ROLE
        else VALIDATOR_ROLE
        for path in sorted(directory.glob(f"node*/{UNFINISHED_JOIN_MARKER_FILE}"))
    }


def resolve_new_node_name(directory: Path, name: str | None, role: str) -> str:
    """Return the node that `network add` is about. Raises NetworkError."""
    quoted_dir = quote(str(directory))
    nodes = known_nodes(directory)
    used_names = [node.name for node in nodes]
    removed = [
        p.name
        for p in (directory / REMOVED_NODES_FOLDER).glob("*")
        if NODE_NAME_PATTERN.match(p.name)
    ]
    if name is None:
        for other, pending_role in read_roles_of_partly_added_nodes(directory).items():
            if pending_role == role:
                return other
            flag = " --follower" if pending_role == FOLLOWER_ROLE else ""
            raise NetworkError(
                f"adding {other} as a {pending_role} was interrupted; finish it with "
                f"`chandlery network add {quoted_dir}{flag}`, or undo it with "
                f"`chandlery network remove {quoted_dir} {other}`"
            )
        name = f"node{max(map(node_number, used_names + removed)) + 1}"
    if (
        not NODE_NAME_PATTERN.match(name)
        or name != f"node{node_number(name) % 1_000 or 1}"
    ):
        raise NetworkError("a node's name must be one of node1 to node999")
    if name in removed:
        raise NetworkError(f"{name} was removed; leave the name out to add a new node")
    if name in used_names and not (directory / name).exists():
        raise NetworkError(
            f"{name} has lost its directory; `chandlery network remove {quoted_dir} "
            f"{name}` removes the node"
        )
    if name not in used_names and len(used_names) >= MAX_NODES:
        raise NetworkError(f"a local network has at most {MAX_NODES} nodes")
    return name


def create_node(
    source: LocalNode, name: str, role: str, say: Callable[[str], None]
) -> LocalNode:
    """Create the directory of a new node beside the running node `source`."""
    directory = source.directory.parent
    # The new node inherits the others' settings, and must not miss a token among them.
    if problems := invalid_settings_messages(directory):
        raise NetworkError("\n".join(problems))
    staging = directory / NEW_NODE_STAGING_FOLDER
    others = _nodes_with_readable_config(directory)
    shutil.rmtree(staging, ignore_errors=True)
    staging.mkdir()
    try:
        node_dir = staging / name
        settings = _new_node_settings(others, name)
        settings["p2p.peers"] = [peer.peer_line for peer in others]
        write_node_directory(
            node_dir, PrivateKey.generate(), settings, load_genesis(source.directory)
        )
        for other in others:
            PeerAllowlist(node_dir).invite_peer(other.address)
        if _node_may_lack_old_blocks(source):
            say(f"copying the state of {source.name}, which does not keep all blocks")
            _copy_state_via_snapshot(source, node_dir)
        if (shop := source.directory / "shop.json").exists():
            write_durably(node_dir / shop.name, shop.read_bytes())
        write_durably(node_dir / UNFINISHED_JOIN_MARKER_FILE, role)
        rename_durably(node_dir, directory / name)
    finally:
        shutil.rmtree(staging)
    return replace(read_node_directory(directory / name), role=FOLLOWER_ROLE)


def invalid_settings_messages(directory: Path) -> list[str]:
    """Return the error of each node of a network whose node.toml is invalid. A missing
    or empty file is not invalid, but lost.
    """
    messages = []
    for path in sorted(directory.glob("node*/node.toml")):
        if not NODE_NAME_PATTERN.match(path.parent.name) or not path.stat().st_size:
            continue
        try:
            check_config_is_complete(load_config(path.parent, environment={}))
        except ConfigError as error:
            reason = str(error) if str(path) in str(error) else f"{path}: {error}"
            messages.append(
                f"{reason}\nCorrect that file, or move it away so that `chandlery "
                "network up` rebuilds it."
            )
    return messages


def _nodes_with_readable_config(directory: Path) -> list[LocalNode]:
    return [node for node in read_network(directory) if not node.fault]


def _load_node_config(node: LocalNode) -> NodeConfig:
    return load_config(node.directory, environment={})


def settings_shared_by_most_nodes(configs: Collection[NodeConfig]) -> dict[str, Any]:
    """Return the settings that most of these nodes have. If at least half of them
    require a token but do not share one, the result has a new token.
    """
    counts = Counter(
        (f"{section}.{key}", tuple(value) if isinstance(value, list) else value)
        for config in configs
        for section, defaults in CONFIG_SECTION_CLASSES.items()
        for key, value in asdict(getattr(config, section)).items()
        if value != getattr(defaults(), key)
    )
    settings = {
        key: value
        for (key, value), count in counts.items()
        if 2 * count > len(configs) and not key.startswith(PER_NODE_SETTING_PREFIXES)
    }
    if 2 * sum(bool(config.rpc.token) for config in configs) >= len(configs):
        settings.setdefault("rpc.token", secrets.token_hex(16))
    return settings


def _new_node_settings(others: Sequence[LocalNode], name: str) -> dict[str, Any]:
    """Return the settings that most nodes have, with ports of the new node's own."""
    configs = {node_number(node.name): _load_node_config(node) for node in others}
    settings = settings_shared_by_most_nodes(configs.values())
    used_ports = {
        getattr(config, section).port
        for config in configs.values()
        for section in (*CONFIG_SECTIONS_WITH_PORTS, "public")
    }
    for section in CONFIG_SECTIONS_WITH_PORTS:
        host = settings.get(f"{section}.host", CONFIG_SECTION_CLASSES[section]().host)
        # Consecutive ports are continued, so that node5 listens after node4.
        base_ports = {
            getattr(c, section).port - number for number, c in configs.items()
        }
        port = min(base_ports) + node_number(name)
        is_consecutive = len(base_ports) == 1 and 1_024 <= port <= MAX_PORT
        if not is_consecutive or port in used_ports or is_port_in_use(host, port):
            # A node that is down has left its ports free, so they are skipped.
            while (port := find_free_ports(1, host)[0]) in used_ports:
                pass
        settings[f"{section}.port"] = port
        used_ports.add(port)
    return settings


def _node_may_lack_old_blocks(source: LocalNode) -> bool:
    """Return whether a new node may be unable to get every block from this node."""
    url = rpc_url_from_node_config(source.directory)
    if not int(call(url, "eth_blockNumber"), 16):
        return False
    try:
        # Pruning keeps block 1 itself, but a query for its logs is refused.
        call(url, "eth_getLogs", {"fromBlock": "0x1", "toBlock": "0x1"})
    except RpcResponseError:
        return True
    return _load_node_config(source).storage.keep_blocks > 0


def _copy_state_via_snapshot(source: LocalNode, node_dir: Path) -> None:
    from chandlery.node.repair.restore import verify_and_stage_snapshot
    from chandlery.node.repair.snapshot import take_snapshot

    file = node_dir.parent / "snapshot"
    executor = load_config(node_dir, environment={}).executor
    take_snapshot(
        _load_node_config(source),
        file,
        endpoint=rpc_url_from_node_config(source.directory),
    )
    with verify_and_stage_snapshot(
        file, node_dir, load_genesis(node_dir), executor
    ) as staged:
        staged.install(distrust_log=False)


def add_node_to_peer_lists(directory: Path, new_node: LocalNode) -> None:
    """Make every other node admit a node, and dial it after a restart."""
    for node in _nodes_with_readable_config(directory):
        if node.name != new_node.name:
            PeerAllowlist(node.directory).invite_peer(new_node.address)
            _update_peer_list(node, new_node, is_listed=True)


def retire_node(directory: Path, old_node: LocalNode) -> None:
    """Make the other nodes forget a stopped node, and move its directory away."""
    for node in read_network(directory):
        if node.name != old_node.name:
            PeerAllowlist(node.directory).revoke_invitation(old_node.address)
            if not node.fault:
                _update_peer_list(node, old_node, is_listed=False)
    if old_node.directory.exists():
        make_folder(directory / REMOVED_NODES_FOLDER)
        rename_durably(
            old_node.directory, directory / REMOVED_NODES_FOLDER / old_node.name
        )


def _update_peer_list(node: LocalNode, peer: LocalNode, is_listed: bool) -> None:
    old_peers = _load_node_config(node).p2p.peers
    prefix = f"{hex_data(peer.address)}@"
    others = [line for line in old_peers if not line.lower().startswith(prefix)]
    if (len(others) < len(old_peers)) != is_listed:
        peers = [*others, peer.peer_line] if is_listed else others
        update_node_toml(node.directory / "node.toml", {"p2p.peers": peers})


def publish_node_list(
    directory: Path, nodes: Sequence[LocalNode], validators: Collection[str]
) -> None:
    """List the nodes in descriptor.json and in the storefront's shop.json files.
    `validators` holds the addresses that the chain has as validators.
    """
    nodes = [
        replace(
            p,
            role=VALIDATOR_ROLE if hex_data(p.address) in validators else FOLLOWER_ROLE,
        )
        for p in sorted(nodes, key=lambda node: node_number(node.name))
    ]
    names = [node.name for node in nodes]
    removed = [path.name for path in (directory / REMOVED_NODES_FOLDER).glob("node*")]
    stale_names = {*nodes_from_descriptor(directory), *removed} - set(names)
    for path in (*directory.glob("shop.json"), *directory.glob("node*/shop.json")):
        shop = read_json(path)
        if isinstance(shop, dict) and shop.get("nodes"):
            rows = [row for row in shop["nodes"] if row.get("name") not in stale_names]
            listed_names = {row.get("name") for row in rows}
            rows += [
                {"name": p.name, "url": p.rpc_url, "address": hex_data(p.address)}
                for p in nodes
                if p.name not in listed_names
            ]
            write_json(path, shop | {"nodes": rows}, 0o644)
    genesis = load_genesis(
        first_node_with_readable_config(read_network(directory)).directory
    )
    write_descriptor(directory, nodes, genesis)
