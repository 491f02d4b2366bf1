"""Collects the manifests of a chain's nodes in a directory, together with the
`descriptor.json` and `accounts.json` with which the benchmark measures the chain.

Each call adds one node or a whole local network, so the nodes of one chain share the
directory.
"""

from importlib.metadata import version
from pathlib import Path
from typing import Any
from urllib.parse import quote

from chandlery.common.documents import read_bytes, read_json
from chandlery.common.durable_files import flush_tree, make_folder
from chandlery.common.endpoints import format_host_port
from chandlery.common.processes.descriptor import write_deployment_descriptor
from chandlery.common.user_files import (
    BACKUP_SUFFIX,
    add_to_gitignore,
    write_with_backup,
)
from chandlery.node.chain.genesis import load_genesis
from chandlery.node.config import NodeConfig, is_loopback_host, load_config
from chandlery.node.networks.layout import (
    NetworkError,
    describe_durability,
    read_network,
)
from chandlery.node.networks.manifests import (
    is_network_directory,
    manifest_file_name,
    render_manifest,
    service_name,
)
from chandlery.node.primitives.types import hex_data
from chandlery.node.rpc.access import HostAllowlist, is_ip_literal
from chandlery.node.storage.keystore import read_node_key_address

DEPLOYMENT_TOPOLOGY_NAME = "from manifests"


def add_node_to_deployment(
    directory: Path, form: str, folder: Path, host: str | None
) -> list[Path]:
    """Write the manifest of a node or a local network into `folder`, and add its nodes
    to the descriptor there.

    `host` is the address at which clients reach the node. Returns the paths of the
    written files. Raises NetworkError or ConfigError before anything is written.
    """
    directory = directory.resolve()
    text = render_manifest(directory, form)
    is_network = is_network_directory(directory)
    nodes = (
        [n.directory for n in read_network(directory)] if is_network else [directory]
    )
    genesis = load_genesis(nodes[0])
    urls, components = _read_descriptor(folder, hex_data(genesis.digest))
    if is_network:
        urls, components = {}, {}  # Nodes may have left the network since.
    for node in nodes:
        url = choose_rpc_url_for_benchmark(
            load_config(node, environment={}), form, host
        )
        name = service_name(node)
        address = read_node_key_address(node)
        role = "validator" if address in genesis.validators else "node"
        entry = {"name": name, "role": role, "address": hex_data(address)}
        if components.get(name, entry)["address"] != entry["address"]:
            raise NetworkError(f"{folder} has another node {name}; rename {node}")
        if any(other_url == url and other != name for other, other_url in urls.items()):
            raise NetworkError(f"{folder} has another node at that address; set --host")
        urls[name] = url
        components[name] = entry
    # The directory is private, because the descriptor's URLs may hold tokens.
    make_folder(folder)
    folder.chmod(0o700)
    add_to_gitignore(folder, ["accounts.json", "descriptor.json", f"*{BACKUP_SUFFIX}"])
    paths = [folder / manifest_file_name(directory, form), folder / "descriptor.json"]
    write_with_backup(paths[0], text.encode(), 0o644)
    write_deployment_descriptor(
        folder,
        "chain",
        DEPLOYMENT_TOPOLOGY_NAME,
        protocol="jsonrpc",
        urls=urls.items(),
        components=list(components.values()),
        durability=describe_durability(len(genesis.validators)),
        software={"chandlery": version("chandlery")},
        control=None,
        chain={
            "chain_id": genesis.chain_id,
            "genesis_hash": hex_data(genesis.digest),
            "genesis": str(nodes[0] / "genesis.json"),
        },
    )
    paths[1].chmod(0o600)
    flush_tree(paths[1])
    # A network from `chandlery init` has funded accounts next to its nodes.
    if (accounts := nodes[0].parent / "accounts.json").is_file():
        write_with_backup(folder / accounts.name, read_bytes(accounts), 0o600)
        paths.append(folder / accounts.name)
    return paths


def choose_rpc_url_for_benchmark(
    config: NodeConfig, form: str, host: str | None
) -> str:
    """Return the URL at which the benchmark reaches a node that runs from a manifest.
    Raises NetworkError if no port of the node would accept its requests.
    """
    public = config.public
    rpc = config.rpc
    if public.url and host is None:
        return public.url
    host = host or "127.0.0.1"
    if public.port and (is_loopback_host(host) or not is_loopback_host(public.host)):
        scheme = "https" if public.certificate else "http"
        return f"{scheme}://{format_host_port(host, public.port)}"
    # Container manifests offer the private port only on loopback: Compose publishes it
    # there, and `kubectl port-forward` reaches it.
    is_open = form == "systemd" and not is_loopback_host(rpc.host)
    is_allowed = is_ip_literal(host) or HostAllowlist(rpc.allowed_hosts).is_allowed(
        host
    )
    if not (is_allowed and (is_open or is_loopback_host(host))):
        raise NetworkError(
            f"the benchmark cannot use this node's private JSON-RPC port at {host}; "
            "set `port` under [public] in its node.toml"
        )
    login = f"token:{quote(rpc.token, safe='')}@" if rpc.token else ""
    return f"http://{login}{format_host_port(host, rpc.port)}"


def _read_descriptor(
    folder: Path, genesis_hash: str
) -> tuple[dict[str, str], dict[str, Any]]:
    """Return the URLs and the components of the nodes that `folder` already holds."""
    refusal = NetworkError(
        f"{folder} is not empty and holds no manifests of this chain; choose another "
        "--out"
    )
    if not folder.exists() or (folder.is_dir() and not any(folder.iterdir())):
        return {}, {}
    try:
        descriptor = read_json(folder / "descriptor.json")
        if (descriptor["rung"], descriptor["chain"]["genesis_hash"]) != (
            DEPLOYMENT_TOPOLOGY_NAME,
            genesis_hash,
        ):
            raise refusal
        urls = {row["component"]: row["url"] for row in descriptor["endpoints"]}
        return urls, {row["name"]: row for row in descriptor["components"]}
    except ValueError, LookupError, TypeError:
        raise refusal from None
