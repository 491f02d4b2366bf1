"""Creates and reads the files of a local network.

    DIR/ genesis.json  accounts.json  descriptor.json  nodeN/{node.toml, genesis.json,
         key.json, password, tls/, safety.log, blocks/, state/, logs/, VERSION, LOCK}

Each node directory is self-contained and can be moved to another machine.
`descriptor.json` lists the nodes and their endpoints for clients. `accounts.json` has
the keys of funded accounts for demonstrations and measurements; only the file's owner
can read it, and no node uses it.
"""

import json
import os
import re
import secrets
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from importlib.metadata import version
from itertools import permutations, product
from pathlib import Path
from typing import Any

from chandlery.common.disks import refuse_windows_drive
from chandlery.common.documents import (
    UnreadableInputError,
    read_json,
    read_text,
)
from chandlery.common.durable_files import PRIVATE_MODE, make_folder, write_durably
from chandlery.common.endpoints import format_host_port, local_url
from chandlery.common.jsonrpc import RPC_TOKEN_ENV_VAR
from chandlery.common.ports import describe_bind_error, find_free_ports, is_port_in_use
from chandlery.common.processes.control import CONTROL_SOCKET_FILE
from chandlery.common.processes.descriptor import write_deployment_descriptor
from chandlery.common.user_files import (
    add_to_gitignore,
    rewrite_file,
    write_private_file,
)
from chandlery.node.chain.genesis import (
    LOCAL_CHAIN_ID,
    MAX_GENESIS_FILE_BYTES,
    NEW_NETWORK_CONSENSUS_CONFIG,
    ConsensusConfig,
    Genesis,
    load_genesis,
    make_genesis,
    save_genesis,
)
from chandlery.node.chain.genesis_state import GenesisAccount
from chandlery.node.chain.validators import max_faulty, quorum
from chandlery.node.config import (
    CONFIG_SECTION_CLASSES,
    ConfigError,
    MetricsConfig,
    PublicRpcConfig,
    RpcConfig,
    check_config_is_complete,
    is_loopback_host,
    load_config,
)
from chandlery.node.networks.creation import creating_network, is_free_for_network
from chandlery.node.primitives.keccak import parse_address, to_checksum_address
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.primitives.types import Address, hex_data
from chandlery.node.storage.directory import StateDirectory
from chandlery.node.storage.keystore import (
    KeyFileError,
    create_node_key,
    read_node_key_address,
)
from chandlery.node.transport.certificates import create_certificate
from chandlery.node.transport.settings import PeerAllowlist

MAX_NODES = 64
DEMO_BALANCE_WEI = 1_000_000 * 10**18
INITIAL_NODE_BALANCE_WEI = 100 * 10**18
"""Each validator's initial balance, which pays the fees of its votes to add or remove
validators.
"""
METRICS_PORT_OFFSET = 1_000
MAX_PORT = 65_535
NODE_NAME_PATTERN = re.compile(r"node[0-9]+\Z")
VALIDATOR_ROLE = "validator"
FOLLOWER_ROLE = "follower"
REMOVED_NODES_FOLDER = "removed"
"""The subdirectory that keeps the directories of removed nodes."""
UNFINISHED_JOIN_MARKER_FILE = "joining"
"""The file that holds a node's intended role until `network add` has finished."""


class NetworkError(Exception):
    """The network directory cannot be created or used. The message gives the fix."""

    exit_code = 2


@dataclass(frozen=True, slots=True)
class NetworkPlan:
    """The options of `chandlery init`. A port of 0 selects free ports."""

    validators: int = 4
    chain_id: int = LOCAL_CHAIN_ID
    host: str = "127.0.0.1"
    rpc_port: int = 8545
    p2p_port: int = 30301
    accounts: int = 10
    account_keys: tuple[PrivateKey, ...] = ()
    """Private keys of the accounts to fund. If empty, new keys are generated."""
    balance_wei: int = DEMO_BALANCE_WEI
    consensus: ConsensusConfig = NEW_NETWORK_CONSENSUS_CONFIG
    settings: dict[str, Any] = field(default_factory=dict)
    """Settings for every node.toml, as "section.key": value."""
    followers: int = 0
    node_settings: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    """Settings that override `settings`, by node name."""
    alloc: Mapping[Address, GenesisAccount] = field(default_factory=dict)
    """Accounts of the initial state."""
    balances: Mapping[Address, int] = field(default_factory=dict)
    """Initial balances in wei, which override all others."""

    @property
    def node_names(self) -> list[str]:
        """The names of the validators, and then those of the followers."""
        return [f"node{n + 1}" for n in range(self.validators + self.followers)]

    @property
    def is_for_other_hosts(self) -> bool:
        """Whether a node accepts peers or clients from other machines."""
        hosts = []
        for name in self.node_names:
            settings = {**self.settings, **self.node_settings.get(name, {})}
            hosts += [settings.get(key, self.host) for key in ("p2p.host", "rpc.host")]
            if settings.get("public.port"):
                hosts.append(settings.get("public.host", PublicRpcConfig().host))
        return not all(map(is_loopback_host, hosts))


@dataclass(frozen=True, slots=True)
class LocalNode:
    """The name, directory and addresses of one node in a local network."""

    name: str
    directory: Path
    address: Address
    rpc_url: str
    p2p_address: str
    fault: str = ""
    """An error message if the node's settings or key file cannot be read, else "". If
    there is an error, this object's other fields are taken from the network's
    descriptor.json.
    """
    role: str = VALIDATOR_ROLE
    """`validator` or `follower`, as the network's descriptor.json lists the node."""

    @property
    def peer_line(self) -> str:
        """The text `0x<address>@HOST:PORT`, with which other nodes dial this one."""
        return f"{hex_data(self.address)}@{self.p2p_address}"


def create_network(directory: Path, plan: NetworkPlan) -> list[LocalNode]:
    """Create all files below `directory`, or none. Raises NetworkError."""
    _validate_network_plan(directory, plan)
    settings = _node_settings(plan)
    keys = {name: PrivateKey.generate() for name in plan.node_names}
    demo_keys = list(plan.account_keys)
    demo_keys = demo_keys or [PrivateKey.generate() for _ in range(plan.accounts)]
    genesis = _build_genesis(plan, [key.address for key in keys.values()], demo_keys)
    if len(genesis.encoded) > MAX_GENESIS_FILE_BYTES:
        raise NetworkError(
            f"alloc: genesis.json would have {len(genesis.encoded):,} bytes, and the "
            f"limit is {MAX_GENESIS_FILE_BYTES:,}"
        )
    genesis.state_root(lambda message: print(message, file=sys.stderr))
    peer_lines = {
        name: f"0x{keys[name].address.hex()}@"
        + format_host_port(values["p2p.host"], values["p2p.port"])
        for name, values in settings.items()
    }
    followers = plan.node_names[plan.validators :]
    with creating_network(directory):
        write_gitignore(directory)
        save_genesis(directory, genesis)
        _write_accounts(directory / "accounts.json", demo_keys, genesis)
        for name, key in keys.items():
            peers = {
                "p2p.peers": [
                    peer_lines[other] for other in peer_lines if other != name
                ]
            }
            write_node_directory(directory / name, key, peers | settings[name], genesis)
            for follower in followers:
                PeerAllowlist(directory / name).invite_peer(keys[follower].address)
        nodes = [
            replace(node, role=FOLLOWER_ROLE) if node.name in followers else node
            for node in read_network(directory)
        ]
        write_descriptor(directory, nodes, genesis)
    return nodes


def write_node_directory(
    node_dir: Path, key: PrivateKey, settings: dict[str, Any], genesis: Genesis
) -> None:
    """Create the directory of one node."""
    make_folder(node_dir, exist_ok=False)
    create_node_key(node_dir, key=key)
    write_node_toml(node_dir, settings)
    save_genesis(node_dir, genesis)
    create_certificate(node_dir / "tls")
    StateDirectory.create(node_dir, genesis.digest, key.address)


def write_node_toml(node_dir: Path, settings: dict[str, Any]) -> None:
    """Write a whole node.toml, with a token if its JSON-RPC port needs one. Only its
    owner can read a file that holds a token.
    """
    settings = _with_needed_token(settings, new_rpc_token())
    mode = PRIVATE_MODE if settings.get("rpc.token") else 0o666
    write_durably(node_dir / "node.toml", render_toml(settings), mode)


def new_rpc_token() -> str:
    """Return a token for node.toml. The one in the environment takes precedence,
    because the node and its clients would use that one.
    """
    return os.environ.get(RPC_TOKEN_ENV_VAR) or secrets.token_hex(16)


def _with_needed_token(settings: dict[str, Any], token: str) -> dict[str, Any]:
    host = settings.get("rpc.host", RpcConfig().host)
    if settings.get("rpc.token") or is_loopback_host(host):
        return settings
    return settings | {"rpc.token": token}


def add_rpc_token(node_dir: Path, token: str) -> None:
    """Write a token into an existing node.toml, and say so. Raises NetworkError."""
    path = node_dir / "node.toml"
    try:
        path.chmod(PRIVATE_MODE)
        update_node_toml(path, {"rpc.token": token})
    except OSError as error:
        raise NetworkError(
            f"the JSON-RPC port needs a token beyond loopback, but {path} cannot be "
            f"changed ({error.strerror}): set {RPC_TOKEN_ENV_VAR}"
        ) from None
    print(describe_rpc_token(node_dir), file=sys.stderr)


def protect_rpc_port(node_dir: Path) -> None:
    """Add a token to a node.toml whose JSON-RPC port other machines could use without
    one. Raises NetworkError or ConfigError.
    """
    if load_config(node_dir, environment={}).rpc.is_unprotected:
        add_rpc_token(node_dir, new_rpc_token())


def describe_rpc_token(node_dir: Path) -> str:
    """Say where clients find a node's token, without showing it."""
    return f"JSON-RPC clients need the [rpc] token in {node_dir / 'node.toml'}."


def _build_genesis(
    plan: NetworkPlan, nodes: Sequence[Address], demo_keys: Sequence[PrivateKey]
) -> Genesis:
    balances = {
        **{key.address: plan.balance_wei for key in demo_keys},
        **dict.fromkeys(nodes, INITIAL_NODE_BALANCE_WEI),
        **{address: account.balance for address, account in plan.alloc.items()},
        **plan.balances,
    }
    genesis = make_genesis(
        chain_id=plan.chain_id,
        validators=nodes[: plan.validators],
        balances={address: wei for address, wei in balances.items() if wei},
        consensus=plan.consensus,
        timestamp=int(time.time()),
        exact_predeploys=True,
    )
    imported = {
        address: replace(account, balance=balances[address])
        for address, account in plan.alloc.items()
        if balances[address] or account.nonce or account.code
    }
    return (
        replace(genesis, alloc={**genesis.alloc, **imported}) if imported else genesis
    )


def _node_settings(plan: NetworkPlan) -> dict[str, dict[str, Any]]:
    """Return each node's settings, except for its peers. Raises NetworkError."""
    count = len(plan.node_names)
    try:
        spare_ports = find_free_ports(2 * count, plan.host)
    except OSError as error:
        raise NetworkError(
            f"cannot listen on this host: {describe_bind_error(error)}"
        ) from None
    rpc_ports = _consecutive_ports(plan.rpc_port, count) or spare_ports[:count]
    p2p_ports = _consecutive_ports(plan.p2p_port, count) or spare_ports[count:]
    admin_ports = metrics_ports(rpc_ports, are_fixed=bool(plan.rpc_port))
    nodes = {}
    token = new_rpc_token()
    for index, name in enumerate(plan.node_names):
        node_settings = {
            "p2p.host": plan.host,
            "p2p.port": p2p_ports[index],
            "rpc.host": plan.host,
            "rpc.port": rpc_ports[index],
            "metrics.port": admin_ports[index],
            "executor.threads": _executor_threads_per_node(count),
            **plan.settings,
            **plan.node_settings.get(name, {}),
        }
        # Peers and clients must know these ports before the node starts.
        node_settings["rpc.port"] = node_settings["rpc.port"] or spare_ports[index]
        node_settings["p2p.port"] = (
            node_settings["p2p.port"] or spare_ports[count + index]
        )
        nodes[name] = _with_needed_token(node_settings, token)
    _check_ports_differ(nodes)
    return nodes


def _check_ports_differ(nodes: Mapping[str, Mapping[str, Any]]) -> None:
    users: dict[int, str] = {}
    for name, key in product(nodes, ("p2p.port", "rpc.port", "public.port")):
        port = nodes[name].get(key)
        user = f"{key} of {name}"
        if port and users.setdefault(port, user) != user:
            raise NetworkError(f"{users[port]} and {user} are both {port}")


def write_gitignore(directory: Path) -> None:
    """Write a .gitignore, so that `git add .` never stages the directory's keys."""
    add_to_gitignore(directory, ["*"])


def _executor_threads_per_node(node_count: int) -> int:
    """Return the number of executor threads per node, dividing this machine's cores
    among the validators and followers. A result of 0 means one thread per core.
    """
    cores = os.cpu_count() or 1
    return 0 if node_count == 1 else max(1, cores // node_count)


def _validate_network_plan(directory: Path, plan: NetworkPlan) -> None:
    if not 1 <= plan.validators <= MAX_NODES:
        raise NetworkError(f"--validators must be between 1 and {MAX_NODES}")
    if not 1 <= plan.chain_id < 2**53:
        raise NetworkError("--chain-id must be between 1 and 2^53 - 1")
    if directory.exists() and not directory.is_dir():
        raise NetworkError(f"{directory} is a file; name a directory")
    refuse_windows_drive(directory)
    if not is_free_for_network(directory):
        raise NetworkError(
            f"{directory} is not empty: name a new directory, or delete this one if "
            "its network is no longer wanted"
        )


def _consecutive_ports(first: int, count: int) -> list[int]:
    """Return `count` consecutive ports, or an empty list if `first` is 0."""
    return list(range(first, first + count)) if first else []


def metrics_ports(rpc_ports: Sequence[int], are_fixed: bool) -> list[int]:
    """Return a metrics port for each JSON-RPC port.

    If `are_fixed` is true, each metrics port is the JSON-RPC port plus
    `METRICS_PORT_OFFSET`. Such predictable ports suit a Prometheus configuration. If
    `are_fixed` is false, or if one of those ports is unavailable, arbitrary free ports
    are returned.
    """
    host = MetricsConfig().host
    preferred_ports = [port + METRICS_PORT_OFFSET for port in rpc_ports]
    if not are_fixed or any(
        p > MAX_PORT or is_port_in_use(host, p) for p in preferred_ports
    ):
        return find_free_ports(len(preferred_ports), host)
    return preferred_ports


def _write_accounts(path: Path, keys: Sequence[PrivateKey], genesis: Genesis) -> None:
    rows = [
        {
            "address": to_checksum_address(key.address),
            "private_key": "0x" + key.secret.hex(),
            "balance": hex(genesis.alloc.get(key.address, GenesisAccount()).balance),
        }
        for key in keys
    ]
    write_private_file(path, json.dumps(rows, indent=1).encode() + b"\n")


def render_toml(settings: dict[str, Any]) -> str:
    """Return the text of a node.toml that contains only the given settings."""
    # [rpc] comes first, so that a truncated file loses its peers before its token.
    # `check_config_is_complete` notices that loss.
    ordered = {
        name: settings[name]
        for section in sorted(CONFIG_SECTION_CLASSES, key=lambda name: name != "rpc")
        for key in fields(CONFIG_SECTION_CLASSES[section])
        if (name := f"{section}.{key.name}") in settings
    }
    heading = "# Settings of one node; omitted settings have their defaults.\n"
    return _with_settings(heading, ordered)


def update_node_toml(path: Path, settings: Mapping[str, Any]) -> None:
    """Update settings in a node.toml and preserve the rest of the file. Raises
    NetworkError.
    """
    rewrite_file(path, toml_with_updated_settings(path, settings))


def toml_with_updated_settings(path: Path, settings: Mapping[str, Any]) -> str:
    """Return the text of a node.toml with updated settings. Raises NetworkError."""
    try:
        return _with_settings(read_text(path), settings)
    except ValueError as error:
        raise NetworkError(f"{path} cannot be changed: {error}") from None


def _with_settings(toml: str, settings: Mapping[str, Any]) -> str:
    import tomlkit.items  # Few commands need it.

    document = tomlkit.parse(toml)
    for name, value in settings.items():
        section, _, key = name.partition(".")
        toml_item = tomlkit.item(value)
        if isinstance(toml_item, tomlkit.items.Array):
            toml_item.multiline(True)
        document.setdefault(section, tomlkit.table())[key] = toml_item
    return tomlkit.dumps(document)


def read_network(directory: Path) -> list[LocalNode]:
    """Return the nodes of a network directory in order. Raises NetworkError."""
    node_dirs = (
        [child for child in directory.iterdir() if NODE_NAME_PATTERN.match(child.name)]
        if directory.is_dir()
        else []
    )
    if not node_dirs:
        raise NetworkError(
            f"{directory} holds no network; make one with `chandlery init {directory}`"
        )
    roles = {name: node.role for name, node in nodes_from_descriptor(directory).items()}
    return [
        replace(
            read_node_directory(node),
            role=roles.get(node.name) or _infer_node_role(node),
        )
        for node in sorted(node_dirs, key=lambda path: node_number(path.name))
    ]


def _infer_node_role(node_dir: Path) -> str:
    return (
        FOLLOWER_ROLE
        if (node_dir / UNFINISHED_JOIN_MARKER_FILE).exists()
        else VALIDATOR_ROLE
    )


def node_number(name: str) -> int:
    """Return the number in a node's name, such as 2 for node2."""
    return int(name.removeprefix("node"))


def nodes_from_descriptor(directory: Path) -> dict[str, LocalNode]:
    """Return the nodes listed in descriptor.json, even if their folders are missing."""
    try:
        table = read_json(directory / "descriptor.json")
        urls = {row["component"]: str(row["url"]) for row in table["endpoints"]}
        peers = {row["to"]: str(row["address"]) for row in table["links"]}
        return {
            row["name"]: LocalNode(
                name=row["name"],
                directory=directory / row["name"],
                address=parse_address(row["address"]),
                rpc_url=urls[row["name"]],
                p2p_address=peers.get(row["name"], ""),
                role=row.get("role", VALIDATOR_ROLE),
            )
            for row in table["components"]
        }
    except ValueError, LookupError, TypeError:  # Includes UnreadableInputError.
        return {}


def read_node_directory(node: Path) -> LocalNode:
    """Return a node's name and addresses from the files in its directory. If those
    files are damaged, use the network's descriptor.json instead.
    """
    try:
        return _node_from_config(node)
    except (ConfigError, KeyFileError) as error:
        listed_node = nodes_from_descriptor(node.parent).get(node.name)
        if listed_node is None:
            raise
        return replace(listed_node, fault=str(error))


def _node_from_config(node_dir: Path) -> LocalNode:
    config = load_config(node_dir, environment={})
    check_config_is_complete(config)
    return LocalNode(
        name=node_dir.name,
        directory=node_dir,
        address=read_node_key_address(node_dir),
        rpc_url=local_url(config.rpc.host, config.rpc.port),
        p2p_address=format_host_port(config.p2p.host, config.p2p.port),
    )


def describe_durability(n: int) -> str:
    """Describe how durable an acknowledged write is on a chain of `n` validators."""
    return (
        f"acknowledged means final: {quorum(n)} of {n} validators hold the block's "
        f"body on disk (fsync) and have signed it; "
        f"Byzantine validators tolerated: {max_faulty(n)}"
    )


def write_descriptor(
    directory: Path, places: Sequence[LocalNode], genesis: Genesis
) -> None:
    """Write descriptor.json, which tells clients the network's endpoints."""
    n = sum(node.role == VALIDATOR_ROLE for node in places)
    write_deployment_descriptor(
        directory.resolve(),
        "chain",
        f"validators-{n}",
        protocol="jsonrpc",
        urls=[(node.name, node.rpc_url) for node in places],
        components=[
            {
                "name": node.name,
                "role": node.role,
                "address": hex_data(node.address),
            }
            for node in places
        ],
        links=[(a.name, b.name, b.p2p_address) for a, b in permutations(places, 2)],
        chain={
            "chain_id": genesis.chain_id,
            "genesis_hash": hex_data(genesis.digest),
            "genesis": str((directory / "genesis.json").resolve()),
        },
        durability=describe_durability(n),
        software={"chandlery": version("chandlery")},
    )


def rewrite_descriptor_if_moved(directory: Path, places: Sequence[LocalNode]) -> None:
    """Rewrite descriptor.json if the network directory has been moved."""
    try:
        control = read_json(directory / "descriptor.json")["control"]
    except UnreadableInputError, LookupError, TypeError:
        control = None
    if control != str((directory / CONTROL_SOCKET_FILE).resolve()):
        write_descriptor(
            directory,
            places,
            load_genesis(first_node_with_readable_config(places).directory),
        )


def first_node_with_readable_config(places: Sequence[LocalNode]) -> LocalNode:
    """Return a node with readable settings, or the first node if there is none."""
    return next((node for node in places if not node.fault), places[0])
