"""Repairs a local network's directory: lost files, lost nodes and port conflicts.

    repairs = repair_network(directory)
    for sentence in (*repairs, *explain_how_to_recover_lost_nodes(directory)):
        print(sentence)
    reassign_busy_ports(directory, "rpc")

A lost genesis.json is copied from another node. A lost node.toml is rebuilt from
the others' settings and the network's descriptor.json. Keys, safety logs and blocks
are never touched: if they are damaged, the node itself prints recovery instructions.
A node's port is changed only if another program has taken it, so that URLs stay valid.
"""

from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from shlex import quote
from typing import Any

from chandlery.common.documents import read_toml
from chandlery.common.endpoints import format_host_port
from chandlery.common.ports import find_free_ports, is_port_in_use
from chandlery.common.processes.children import ControlRequestError
from chandlery.common.processes.control import (
    CONTROL_SOCKET_FILE,
    send_blocking_request,
)
from chandlery.node.chain.genesis import Genesis, GenesisError, load_genesis
from chandlery.node.config import ConfigError, NodeConfig, load_config
from chandlery.node.networks.layout import (
    NODE_NAME_PATTERN,
    LocalNode,
    nodes_from_descriptor,
    read_network,
    update_node_toml,
    write_descriptor,
    write_node_toml,
)
from chandlery.node.networks.roster import settings_shared_by_most_nodes
from chandlery.node.storage.keystore import read_node_key_address


def repair_network(directory: Path) -> list[str]:
    """Restore the lost files of a stopped network, and return a message per repair."""
    nodes = sorted(
        path for path in directory.iterdir() if NODE_NAME_PATTERN.match(path.name)
    )
    return [*_repair_genesis([directory, *nodes]), *_repair_settings(directory, nodes)]


def explain_how_to_recover_lost_nodes(directory: Path) -> list[str]:
    """Return a message with recovery steps for each node whose folder is missing."""
    quoted_dir = quote(str(directory))
    return [
        f"{name} (0x{node.address.hex()}) has no folder any more: `chandlery restore "
        f"{quoted_dir}/{name} BACKUP` brings it back from a snapshot with keys, and "
        f"`chandlery join {quoted_dir} --dir {quoted_dir}/{name} --key KEY_FILE` from "
        "the others' blocks; without its key leave out --key, and vote the new one in"
        for name, node in nodes_from_descriptor(directory).items()
        if not node.directory.exists()
    ]


def genesis_with_restart_records(
    genesis: Genesis, directory: Path, network: Path
) -> Genesis:
    """Return the genesis with the continuation records that the node in `directory` or
    the nodes of a local network have accepted since. Later blocks cannot be verified
    without them.
    """
    copies = [genesis]
    nodes = (
        filter(_is_node_directory_name, network.iterdir()) if network.is_dir() else ()
    )
    for node in (directory, *nodes):
        # If loading fails, the node is new or `repair_network` repairs its copy.
        with suppress(GenesisError):
            copies.append(load_genesis(node))
    same_chain = [copy for copy in copies if copy.digest == genesis.digest]
    return max(same_chain, key=lambda copy: len(copy.chain_restarts))


def _repair_genesis(folders: list[Path]) -> list[str]:
    digests: dict[Path, bytes] = {}
    for folder in folders:
        try:
            digests[folder] = load_genesis(folder).digest
        except GenesisError:
            continue
    damaged_dirs = [folder for folder in folders if folder not in digests]
    if not digests or not damaged_dirs:
        return []
    ((majority_digest, _),) = Counter(digests.values()).most_common(1)
    source_folder = max(
        (folder for folder, digest in digests.items() if digest == majority_digest),
        key=lambda folder: len(load_genesis(folder).chain_restarts),
    )
    text = (source_folder / "genesis.json").read_bytes()
    for folder in damaged_dirs:
        (folder / "genesis.json").write_bytes(text)
    return [
        f"{folder / 'genesis.json'} was damaged, and is copied from "
        f"{source_folder.name}"
        for folder in damaged_dirs
    ]


def _repair_settings(directory: Path, nodes: list[Path]) -> list[str]:
    configs = {node: _read_node_settings(node) for node in nodes}
    intact_configs = [
        config for config in configs.values() if config and config.p2p.peers
    ]
    messages = []
    for node, config in configs.items():
        listed_node = nodes_from_descriptor(directory).get(node.name)
        if config or not (intact_configs and listed_node):
            continue
        write_node_toml(node, _settings_from_peers(intact_configs, listed_node))
        messages.append(
            f"{node / 'node.toml'} was damaged, and was rebuilt from the settings of "
            "the other nodes: reapply any changes of your own"
        )
    return messages


def _read_node_settings(node: Path) -> NodeConfig | None:
    """Return a node's settings, or None if its node.toml is unreadable or cut short."""
    try:
        config = load_config(node, environment={})
    except ConfigError:
        return None
    # A network's only node has an empty list, also while a second one is being added.
    return config if "peers" in read_toml(node / "node.toml").get("p2p", {}) else None


def _settings_from_peers(others: list[NodeConfig], node: LocalNode) -> dict[str, Any]:
    """Return the settings for a node's lost node.toml.

    The argument `node` supplies the node's ports. The peers and the remaining settings
    are derived from `others`, the configurations of the network's other nodes.
    """
    other = others[0]
    host_port = format_host_port(other.p2p.host, other.p2p.port)
    peer_entry = f"0x{read_node_key_address(other.directory).hex()}@{host_port}"
    own_prefix = f"0x{node.address.hex()}@"
    peers = [peer for peer in other.p2p.peers if not peer.startswith(own_prefix)]
    common = settings_shared_by_most_nodes(others)
    # A guess about pruning would delete the history of a node that kept it.
    inherited = {k: v for k, v in common.items() if not k.startswith("storage.")}
    return inherited | {
        "p2p.host": other.p2p.host,
        "p2p.port": int(node.p2p_address.rpartition(":")[2]),
        "p2p.peers": [peer_entry, *peers],
        "rpc.host": other.rpc.host,
        "rpc.port": int(node.rpc_url.rpartition(":")[2]),
        "metrics.port": 0,
    }


@dataclass(frozen=True, slots=True)
class NewNodePeersAndPorts:
    """The peers and ports of a node that joins a local network."""

    peer_lines: tuple[str, ...]
    """The other nodes of the network, each as `0x<address>@HOST:PORT`."""
    p2p_endpoint: str
    """The node's peer endpoint as host:port. Port 0 selects a free port."""
    rpc_port: int


def addresses_for_new_node(
    network: Path, directory: Path
) -> NewNodePeersAndPorts | None:
    """Return the peers and ports for a node that joins a local network.

    `network` is the network's directory, and `directory` is the new node's directory.
    Return None if the network has no nodes.

    If the new node replaces a lost node, it gets the lost node's ports. The other nodes
    are already configured to dial those ports.
    """
    if not network.is_dir() or not any(map(_is_node_directory_name, network.iterdir())):
        return None
    others = [p for p in read_network(network) if p.directory != directory]
    peers = tuple(f"0x{node.address.hex()}@{node.p2p_address}" for node in others)
    lost_node = nodes_from_descriptor(network).get(directory.name)
    if lost_node is None or directory.parent.resolve() != network.resolve():
        return NewNodePeersAndPorts(peers, "127.0.0.1:0", 0)
    return NewNodePeersAndPorts(
        peers, lost_node.p2p_address, int(lost_node.rpc_url.rpartition(":")[2])
    )


def register_and_start_node(network: Path, directory: Path) -> bool:
    """Add the node in `directory` to the network's descriptor.json, and ask the
    network's supervisor process to start the node.

    Return False if no supervisor is running, or if the supervisor does not know the
    node.
    """
    write_descriptor(network, read_network(network), load_genesis(directory))
    try:
        send_blocking_request(
            network / CONTROL_SOCKET_FILE, "restart", component=directory.name
        )
    except ControlRequestError:
        return False
    return True


def _is_node_directory_name(path: Path) -> bool:
    return bool(NODE_NAME_PATTERN.match(path.name))


def reassign_busy_ports(directory: Path, section: str) -> None:
    """Move each node to a free port if its configured port is in use. `section` selects
    the port: "rpc", "p2p" or "metrics". Raises NetworkError.
    """
    nodes = [node.directory for node in read_network(directory)]
    replacements: dict[str, str] = {}
    for node in nodes:
        settings = getattr(load_config(node, environment={}), section)
        host, port = settings.host, settings.port
        if not is_port_in_use(host, port):
            continue
        (new_port,) = find_free_ports(1, host)
        update_node_toml(node / "node.toml", {f"{section}.port": new_port})
        prefix = "@" if section == "p2p" else "//"
        replacements[f'{prefix}{format_host_port(host, port)}"'] = (
            f'{prefix}{format_host_port(host, new_port)}"'
        )
    if not replacements:
        return
    for node in nodes:
        if section == "p2p":
            _replace_endpoints_in_file(node / "node.toml", replacements)
        # shop.json lists the nodes' JSON-RPC URLs for the storefront, so update it as
        # well.
        elif (node / "shop.json").exists():
            _replace_endpoints_in_file(node / "shop.json", replacements)
    write_descriptor(directory, read_network(directory), load_genesis(nodes[0]))


def _replace_endpoints_in_file(path: Path, replacements: dict[str, str]) -> None:
    """Replace each old node address in a file with its new one from `replacements`."""
    text = path.read_text(encoding="utf-8")
    for old, new in replacements.items():
        text = text.replace(old, new)
    path.write_text(text, encoding="utf-8")
