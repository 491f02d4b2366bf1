"""Founds a network with several operators, and recovers it after keys are lost.

    line = create_node(directory, "node.example:30301")   # the key stays in `directory`
    founders = parse_founders(texts)  # the lines of all founders
    genesis = build_founding_genesis(founders, time, chain_id, funded, consensus)
    install_genesis(directory, genesis, founders)  # now `chandlery start`

Each founder creates a node and sends its public peer line,
"0x<node address>@HOST:PORT", to the others. The same keys and options produce the same
genesis on every machine, whatever the order of the lines. Endpoints are not part of the
genesis, so that nodes can move.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from socket import SOCK_DGRAM, getaddrinfo, socket
from typing import Any

from chandlery.common.disks import refuse_windows_drive
from chandlery.common.documents import (
    UnreadableInputError,
    decode_text,
    read_bytes,
    read_toml,
)
from chandlery.common.durable_files import make_folder
from chandlery.common.endpoints import format_host_port
from chandlery.common.ports import find_free_ports, is_port_in_use
from chandlery.common.user_files import BACKUP_SUFFIX
from chandlery.node.chain.block import Block
from chandlery.node.chain.genesis import (
    ConsensusConfig,
    Genesis,
    derive_chain_id,
    load_genesis,
    make_genesis,
    save_genesis,
)
from chandlery.node.chain.validators import (
    ChainRestartRecord,
    ValidatorSet,
    validators_after_chain_restart,
)
from chandlery.node.config import (
    AUTO_DETECT_P2P_ADDRESS,
    RpcConfig,
    check_config_is_complete,
    flatten_sections,
    load_config,
)
from chandlery.node.gossip.records import is_local_host
from chandlery.node.networks.layout import (
    INITIAL_NODE_BALANCE_WEI,
    NetworkError,
    metrics_ports,
    protect_rpc_port,
    update_node_toml,
    write_gitignore,
    write_node_toml,
)
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.storage.block_store import SqliteBlockStore
from chandlery.node.storage.data_folders import delete_blocks_and_state
from chandlery.node.storage.directory import StateDirectory, chown_to_directory_owner
from chandlery.node.storage.keystore import (
    KEY_FILE,
    create_node_key,
    read_node_key_address,
)
from chandlery.node.transport.certificates import renew_certificate_if_damaged
from chandlery.node.transport.settings import DialTarget, MeshError, parse_dial_target

DEFAULT_P2P_PORT = 30301
KNOWN_NAMES_IN_NODE_DIRECTORY = {
    "node.toml",
    "genesis.json",
    "accounts.json",
    "shop.json",
    "key.json",
    "password",
    "tls",
    "safety.log",
    "returning",
    "refilling",
    "blocks",
    "state",
    "spare",
    "logs",
    "pool.journal",
    "known_nodes",
    "VERSION",
    "LOCK",
    "HALTED",
    "identity",
    "fork.json",
    "fork.decided",
    "lost+found",
    "invited",
    "revoked",
    "delivery.pem",
}
"""The names of the files that a node creates. A directory counts as free for a new node
even if it contains these files, because they may be leftovers from a damaged node.
"""
ALL_INTERFACES = "0.0.0.0"
WILDCARD_HOSTS = ("0.0.0.0", "::", "*")
HOST_PLACEHOLDER = "HOST"
"""The placeholder for the host in `0x<address>@HOST:PORT`, used when the node cannot
determine its own IP address.
"""
MAX_FOUNDER_FILE_BYTES = 64 * 1024
_PEER_LINE_PATTERN = re.compile(
    r"(?<![0-9a-z])(?:0x)?[0-9a-f]{40}@(?:\[[0-9a-f:.]+\]|[\w.-]+):[0-9]{1,5}(?![\w.:])"
)
_HOST_PATTERN = re.compile(
    r"[\w-]{1,63}(?:\.[\w-]{1,63})*\.?|[0-9a-fA-F:.]{2,45}", re.ASCII
)


@dataclass(frozen=True, slots=True)
class FoundingValidator:
    """A founding validator's address and endpoint."""

    address: Address
    endpoint: str

    @property
    def peer_line(self) -> str:
        """The text `0x<address>@HOST:PORT`, with which other nodes connect to this
        one.
        """
        return f"0x{self.address.hex()}@{self.endpoint}"


def create_node(
    directory: Path,
    endpoint: str,
    settings: Mapping[str, Any] | None = None,
    key: PrivateKey | None = None,
) -> FoundingValidator:
    """Create the key, certificate and node.toml of a node that has no network yet.

    `endpoint` is the HOST[:PORT] at which other nodes reach this one, or
    AUTO_DETECT_P2P_ADDRESS to use the address that they observe. `settings` are written
    to node.toml, and an existing node.toml keeps its other settings. `key` is an
    existing key to reuse. Raises NetworkError or ConfigError.
    """
    config_path = directory / "node.toml"
    if (directory / KEY_FILE).exists():
        raise NetworkError(
            f"{directory} has a key already, which is never replaced; its line is "
            f"printed by `chandlery node line {directory}`"
        )
    if directory.exists() and not directory.is_dir():
        raise NetworkError(f"{directory} is a file; name a directory")
    refuse_windows_drive(directory)
    _require_unused_directory(directory)
    if config_path.exists():
        load_config(directory, environment={})
    is_explicit = endpoint != AUTO_DETECT_P2P_ADDRESS
    if not is_explicit:
        endpoint = f"localhost:{_default_or_free_port()}"
    target = _parse_dial_target(
        f"0x{'00' * 20}@{_endpoint_with_default_port(endpoint)}"
    )
    if not _HOST_PATTERN.fullmatch(target.host):
        raise NetworkError("--address is HOST:PORT, such as node.example:30301")
    if target.host in WILDCARD_HOSTS:
        raise NetworkError(
            f"{target.host} is an address to listen on: name one that others reach"
        )
    rpc_port = (settings or {}).get("rpc.port", RpcConfig().port)
    make_folder(directory)
    write_gitignore(directory)
    renew_certificate_if_damaged(directory / "tls")
    p2p_settings = {
        "p2p.host": target.host
        if is_explicit and is_local_host(target.host)
        else ALL_INTERFACES,
        "p2p.port": target.port,
        "p2p.address": target.endpoint.lower()
        if is_explicit
        else AUTO_DETECT_P2P_ADDRESS,
        "p2p.peers": [],
        "metrics.port": metrics_ports([rpc_port], are_fixed=True)[0],
    }
    if config_path.exists():
        existing = flatten_sections(read_toml(config_path), str(config_path))
        requested = ("p2p.port", "p2p.address") if is_explicit else ()
        for name in existing.keys() - requested:
            p2p_settings.pop(name, None)
        update_node_toml(config_path, {**p2p_settings, **(settings or {})})
        protect_rpc_port(directory)
    else:
        write_node_toml(directory, {**p2p_settings, **(settings or {})})
    # The key comes last, so that the command can be repeated until the node is whole.
    create_node_key(directory, key=key)
    return FoundingValidator(read_node_key_address(directory), target.endpoint.lower())


def _default_or_free_port() -> int:
    is_free = not is_port_in_use(ALL_INTERFACES, DEFAULT_P2P_PORT)
    return DEFAULT_P2P_PORT if is_free else find_free_ports(1, ALL_INTERFACES)[0]


def _require_unused_directory(directory: Path) -> None:
    """Raise NetworkError if the directory holds files that do not belong to a node. The
    directory could be a source tree, where the new node's key might be committed by
    accident.
    """
    if not directory.exists():
        return
    names = sorted(path.name for path in directory.iterdir())
    foreign_names = [
        name
        for name in names
        if name.partition(".")[0] and name not in KNOWN_NAMES_IN_NODE_DIRECTORY
        if not name.startswith(("safety.log.", "blocks.", "state."))
        if not name.endswith(BACKUP_SUFFIX)
    ]
    if foreign_names:
        raise NetworkError(
            f"{directory} holds something else ({', '.join(foreign_names[:3])}): "
            "name a new folder for the node"
        )


def find_local_ip_to_reach_peers(peers: Sequence[str]) -> str | None:
    """Return the local IP address from which this machine would reach the peers, or
    None if it has no route to any of them. No packet is sent to the peers.
    """
    for line in peers:
        with suppress(OSError):
            addrinfos = getaddrinfo(
                _parse_dial_target(line).host, DEFAULT_P2P_PORT, type=SOCK_DGRAM
            )
            for family, kind, _, _, address in addrinfos:
                with suppress(OSError), socket(family, kind) as probe:
                    probe.connect(address)
                    return str(probe.getsockname()[0]).partition("%")[0]
    return None


def read_address_and_endpoint(directory: Path) -> FoundingValidator:
    """Return the address and endpoint of the node in `directory`. Raises NetworkError,
    KeyFileError or ConfigError.
    """
    config = load_config(directory, environment={}).p2p
    if config.address == AUTO_DETECT_P2P_ADDRESS:
        host = find_local_ip_to_reach_peers(config.peers) or HOST_PLACEHOLDER
        return FoundingValidator(
            read_node_key_address(directory), format_host_port(host, config.port)
        )
    endpoint = config.address or format_host_port(config.host, config.port)
    if _parse_dial_target(f"0x{'00' * 20}@{endpoint}").host in WILDCARD_HOSTS:
        raise NetworkError(
            f"{directory / 'node.toml'} does not say at which address others reach "
            'this node: add address = "HOST:PORT" below [p2p]'
        )
    return FoundingValidator(read_node_key_address(directory), endpoint)


def parse_founders(words: Iterable[str]) -> list[FoundingValidator]:
    """Parse the founding validators. Each item of `words` is either text with lines of
    the form `0x<address>@HOST:PORT`, or the name of a file with such lines.

    Whitespace, case, order, comments (#) and surrounding text are ignored. Raises
    NetworkError for duplicate or conflicting lines.
    """
    founders: dict[Address, FoundingValidator] = {}
    endpoints: dict[str, FoundingValidator] = {}
    for line in _collect_peer_lines(words):
        target = _parse_dial_target(line)
        new_founder = FoundingValidator(target.address, target.endpoint.lower())
        duplicate = founders.get(new_founder.address)
        if duplicate is not None:
            text = f"the line {new_founder.peer_line} is there twice"
            if duplicate.endpoint != new_founder.endpoint:
                text = (
                    f"0x{new_founder.address.hex()} has two addresses, "
                    f"{duplicate.endpoint} and "
                    f"{new_founder.endpoint}: ask its owner which one is correct"
                )
            raise NetworkError(text)
        if new_founder.endpoint in endpoints:
            raise NetworkError(
                f"two nodes have the address {new_founder.endpoint}: each needs its "
                "own port"
            )
        founders[new_founder.address] = endpoints[new_founder.endpoint] = new_founder
    if not founders:
        raise NetworkError(
            "no peer line was given; expected 0x<node address>@HOST:PORT"
        )
    return sorted(founders.values(), key=lambda founder: founder.address)


def build_founding_genesis(
    founders: Sequence[FoundingValidator],
    timestamp: int,
    chain_id: int | None,
    funded: Mapping[Address, int],
    consensus: ConsensusConfig,
) -> Genesis:
    """Return the genesis of a new network whose validators are `founders`.

    `funded` maps accounts to their initial balances in wei. Each founder also gets a
    balance, to pay the fees of votes on the validator set. Without `chain_id`, the id
    is derived from the rest of the genesis. Raises GenesisError.
    """
    if chain_id is None:
        draft = build_founding_genesis(founders, timestamp, 0, funded, consensus)
        chain_id = derive_chain_id(draft.digest)
    voters = {founder.address: INITIAL_NODE_BALANCE_WEI for founder in founders}
    return make_genesis(
        chain_id=chain_id,
        validators=list(voters),
        balances={**voters, **funded},
        consensus=replace(consensus, chain_id=chain_id),
        timestamp=timestamp,
    )


def install_genesis(
    directory: Path,
    genesis: Genesis,
    peers: Sequence[FoundingValidator],
    is_returning: bool = False,
) -> None:
    """Write the network's genesis and peers into a node's directory.

    This function may be called again. While the node has no blocks, a later call may
    even pass a different genesis. Peers that the operator has added are kept.

    Set `is_returning` if the node reuses a validator key whose log of signed
    messages is lost. Raises NetworkError or ConfigError.
    """
    own_address = read_node_key_address(directory)
    config = load_config(directory, environment={})
    check_config_is_complete(config)
    former_founders = _remove_stale_databases(directory, genesis)
    save_genesis(directory, genesis)
    replaced = {*former_founders, *(peer.address for peer in peers)}
    peer_lines = [peer.peer_line for peer in peers if peer.address != own_address]
    peer_lines += [
        line
        for line in config.p2p.peers
        if _parse_dial_target(line).address not in replaced
    ]
    update_node_toml(directory / "node.toml", {"p2p.peers": peer_lines})
    if not (directory / "VERSION").exists():
        StateDirectory.create(directory, genesis.digest, own_address, is_returning)
    chown_to_directory_owner(directory)


def _remove_stale_databases(directory: Path, genesis: Genesis) -> Sequence[Address]:
    """Delete the node's databases if they were created for a different genesis, such as
    one with a mistyped start time, and return the validators of that genesis. Raises
    NetworkError if the databases contain blocks.
    """
    if not (directory / "VERSION").exists():
        return ()
    old_genesis = load_genesis(directory)
    if old_genesis.digest == genesis.digest:
        return ()
    # Opening the directory takes its lock, which ensures that no running node is using
    # it.
    state_dir = StateDirectory.open(directory)
    try:
        store, safety_log = state_dir.open_stores(
            old_genesis.digest, read_node_key_address(directory)
        )
        head = store.head()
        safety_log.close()
        store.close()
        if head is not None:
            raise NetworkError(
                f"{directory} has {head.height} blocks of the network "
                f"0x{old_genesis.digest.hex()}: make another node for this one"
            )
        (directory / "VERSION").unlink()
        (directory / "safety.log").unlink(missing_ok=True)
        delete_blocks_and_state(directory)
    finally:
        state_dir.close()
    return old_genesis.validators.addresses


def _collect_peer_lines(arguments: Iterable[str]) -> list[str]:
    lines: list[str] = []
    for argument in arguments:
        text = argument
        if "@" not in argument:
            try:
                text = decode_text(
                    read_bytes(Path(argument), MAX_FOUNDER_FILE_BYTES), argument
                )
            except UnreadableInputError as error:
                raise NetworkError(f"{error} (a line is 0x...@HOST:PORT)") from None
        for line in text.splitlines():
            visible = "".join(filter(str.isprintable, line.partition("#")[0].lower()))
            normalized = re.sub(r"\s*([@:])\s*", r"\1", visible).strip()
            matches = _PEER_LINE_PATTERN.findall(normalized)
            lines += matches or ([normalized] if normalized else [])
    return lines


def _endpoint_with_default_port(endpoint: str) -> str:
    endpoint = endpoint.strip()
    has_port = re.search(r"(?:^[^:]*|\]):\d+$", endpoint)
    return endpoint if has_port or not endpoint else f"{endpoint}:{DEFAULT_P2P_PORT}"


def _parse_dial_target(line: str) -> DialTarget:
    try:
        return parse_dial_target(line)
    except MeshError as error:
        # The line may be a secret pasted by mistake, so remove it from the error
        # message.
        text = re.sub(r"'.*'", "a line", str(error).removeprefix("p2p.peers: "))
        raise NetworkError(text) from None


def resume_without_lost_validators(
    directory: Path, lost: Sequence[Address]
) -> ChainRestartRecord:
    """Let the remaining validators resume a chain that has lost too many keys for a
    quorum.

    This function adds a continuation record to the node's genesis file. The record
    names the new validator set (see `node.chain.validators`). The node may then sign
    the next block, even if it already voted at that height with the old validator set.

    All nodes produce the same record if they have the same head block and the same
    `lost` list. Until a new block is added, the function may be called again with a
    different list. Raises NetworkError.
    """
    genesis = load_genesis(directory)
    state_dir = StateDirectory.open(directory)
    try:
        own_address = read_node_key_address(directory)
        store, safety_log = state_dir.open_stores(genesis.digest, own_address)
        try:
            record = _build_chain_restart_record(store, genesis, lost)
            if own_address in lost:
                raise NetworkError(
                    f"0x{own_address.hex()} is this node: name those that are lost"
                )
            if own_address in record.validators and safety_log.load().can_sign:
                safety_log.clear_prepared_block(record.height + 1)
        finally:
            safety_log.close()
            store.close()
        earlier_restarts = [
            c for c in genesis.chain_restarts if c.parent != record.parent
        ]
        new_genesis = replace(genesis, chain_restarts=(*earlier_restarts, record))
        save_genesis(directory, new_genesis)
    finally:
        state_dir.close()
    return record


def _build_chain_restart_record(
    store: SqliteBlockStore, genesis: Genesis, lost: Sequence[Address]
) -> ChainRestartRecord:
    head = store.head()
    if head is None:
        raise NetworkError(
            "the chain has no block yet: create it again with `chandlery genesis agree`"
        )
    header = Block.decode(head.block).header
    earlier_restarts = [c for c in genesis.chain_restarts if c.parent != header.digest]
    restart_set = validators_after_chain_restart(
        earlier_restarts, header.number, header.digest
    )
    members = restart_set or store.validators_by_hash(Hash32(header.extra_data))
    assert members is not None, "the store has the set of its newest block"
    if non_validators := [address for address in lost if address not in members]:
        raise NetworkError(f"0x{non_validators[0].hex()} is not a current validator")
    survivors = [address for address in members.addresses if address not in lost]
    if not survivors:
        raise NetworkError("no validator would remain")
    if len(survivors) >= members.quorum:
        raise NetworkError(
            f"the other {len(survivors)} are a quorum: vote the lost ones out with "
            "`chandlery validators remove`"
        )
    lost_sorted = tuple(sorted(set(lost)))
    return ChainRestartRecord(
        genesis.digest,
        header.number,
        header.digest,
        ValidatorSet.from_addresses(survivors),
        lost_sorted,
    )
