"""Applies a user's settings to a new network, or compares them with an existing one."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from operator import attrgetter
from pathlib import Path
from typing import Any

from chandlery.common.documents import read_json
from chandlery.node.chain.genesis import (
    MAX_GENESIS_FILE_BYTES,
    ConsensusConfig,
    Genesis,
    load_genesis,
)
from chandlery.node.chain.genesis_state import GenesisAccount
from chandlery.node.chain.hardforks import ForkActivation
from chandlery.node.config import SettingsWithSources, build_config, load_config
from chandlery.node.networks.layout import (
    FOLLOWER_ROLE,
    MAX_NODES,
    MAX_PORT,
    REMOVED_NODES_FOLDER,
    LocalNode,
    NetworkError,
    NetworkPlan,
    first_node_with_readable_config,
    node_number,
    read_network,
)
from chandlery.node.networks.mnemonic import derive_accounts
from chandlery.node.networks.settings import (
    ALL_NODES_KEY,
    NetworkSettings,
    NetworkSettingsWithSources,
)
from chandlery.node.primitives.types import hex_data
from chandlery.node.storage.keystore import read_node_key_address

NETWORK_PLAN_OPTION_NAMES = (
    "validators",
    "followers",
    "chain_id",
    "accounts",
    "host",
    "rpc_port",
    "p2p_port",
)
CONSENSUS_OPTION_NAMES = (
    "gas_limit",
    "round_timeout_ms",
    "zero_base_fee",
    "allow_unprotected_txs",
)


def plan_network(
    settings: NetworkSettingsWithSources, defaults: NetworkPlan
) -> NetworkPlan:
    """Return `defaults` with the given settings applied. Raises NetworkError."""
    values = settings.values
    plan = replace(
        defaults, **_explicitly_set_values(values, NETWORK_PLAN_OPTION_NAMES)
    )
    _check_network_size(plan, settings)
    _check_configured_nodes_exist(settings, plan.node_names)
    if values.mnemonic is not None:
        keys = derive_accounts(values.mnemonic, plan.accounts)
        plan = replace(plan, account_keys=tuple(keys))
    return replace(
        plan,
        consensus=apply_consensus_settings(values, plan.consensus),
        alloc=values.alloc or {},
        balances=values.fund or {},
        node_settings={
            name: {
                key: value for key, (value, _) in _node_settings(settings, name).items()
            }
            for name in plan.node_names
        },
    )


def _explicitly_set_values(
    values: NetworkSettings, names: Sequence[str]
) -> dict[str, Any]:
    return {name: v for name in names if (v := getattr(values, name)) is not None}


def apply_consensus_settings(
    values: NetworkSettings, base: ConsensusConfig
) -> ConsensusConfig:
    """Return `base` with the given consensus settings applied."""
    changes = _explicitly_set_values(values, CONSENSUS_OPTION_NAMES)
    if values.block_time is not None:
        ms = round(values.block_time * 1000)
        changes |= {"min_block_interval_ms": ms, "empty_block_period_ms": ms}
    if values.hardfork is not None:
        changes["fork_schedule"] = (ForkActivation(0, values.hardfork),)
    if values.code_size_limit is not None:
        changes["max_code_bytes"] = values.code_size_limit
    return replace(base, **changes)


def _node_settings(
    settings: NetworkSettingsWithSources, name: str
) -> SettingsWithSources:
    """Return what the settings put into one node's node.toml."""
    values, source = settings
    nodes = values.nodes or {}
    shared = dict(nodes.get(ALL_NODES_KEY, {}))
    if values.executor is not None:
        shared["executor.kind"] = values.executor, source("executor")
    if values.no_peer_tls is not None:
        shared["p2p.tls"] = not values.no_peer_tls, source("no_peer_tls")
    return shared | nodes.get(name, {})


def _check_network_size(
    plan: NetworkPlan, settings: NetworkSettingsWithSources
) -> None:
    count = len(plan.node_names)
    source = settings.describe_source
    if count > MAX_NODES:
        raise NetworkError(
            f"{source('followers')}: a local network has at most {MAX_NODES} nodes"
        )
    max_port = MAX_PORT - count + 1
    for key in ("rpc_port", "p2p_port"):
        if (port := getattr(plan, key)) > max_port:
            raise NetworkError(
                f"{source(key)} must be between 0 and {max_port}, not {port}"
            )
    port_gap = abs(plan.rpc_port - plan.p2p_port)
    if plan.rpc_port and plan.p2p_port and port_gap < count:
        raise NetworkError(
            f"{source('rpc_port')} and {source('p2p_port')} are only {port_gap} apart, "
            f"but {count} nodes need that many consecutive ports from each"
        )


def _check_configured_nodes_exist(
    settings: NetworkSettingsWithSources, names: Sequence[str]
) -> None:
    for name in settings.values.nodes or ():
        if name not in (ALL_NODES_KEY, *names):
            raise NetworkError(
                f"{settings.describe_source('nodes')}: the network has no {name}, only "
                f"{', '.join(names)}"
            )


def check_settings_match_network(
    directory: Path, settings: NetworkSettingsWithSources
) -> None:
    """Raise NetworkError for a setting that contradicts the network in `directory`."""
    values, source = settings
    if values == NetworkSettings(fund={}, alloc={}, nodes={}):
        return
    nodes = read_network(directory)
    genesis = load_genesis(first_node_with_readable_config(nodes).directory)
    removed_dirs = sorted((directory / REMOVED_NODES_FOLDER).glob("node*"))
    _check_configured_nodes_exist(
        settings, [p.name for p in nodes] + [path.name for path in removed_dirs]
    )
    conflicts = (
        *_node_count_conflicts(values, genesis, nodes, removed_dirs),
        *_chain_config_conflicts(values, genesis),
        *_funded_account_conflicts(values, directory),
        *_genesis_alloc_conflicts(values, genesis),
        *_listener_conflicts(settings, nodes),
    )
    for key, actual in conflicts:
        advice = "use a new directory"
        if key in ("validators", "followers"):
            advice = (
                "change the running network with `chandlery network add` or `remove`"
            )
        raise NetworkError(
            f"the network in {directory} was created with another {source(key)} "
            f"({actual}), which cannot be changed here: leave it out, or {advice}"
        )
    for node in nodes:
        # A node that was added later has its settings from the other nodes.
        is_described = node.address in genesis.alloc or node.name in (
            values.nodes or ()
        )
        if is_described and not node.fault:
            _check_settings_match_node_toml(node, _node_settings(settings, node.name))


SettingConflicts = Iterator[tuple[str, object]]
"""The keys that contradict a network, each with what the network has instead."""


def _find_conflicting_settings(
    values: NetworkSettings, actual: Mapping[str, object]
) -> SettingConflicts:
    for key, value in _explicitly_set_values(values, list(actual)).items():
        if value != actual[key]:
            yield key, actual[key]


def _node_count_conflicts(
    values: NetworkSettings,
    genesis: Genesis,
    existing_nodes: Sequence[LocalNode],
    removed_dirs: Sequence[Path],
) -> SettingConflicts:
    """Accept the initial size as well as the current one, so that the command that
    created a network still starts it after nodes were added or removed.
    """
    followers = sum(node.role == FOLLOWER_ROLE for node in existing_nodes)
    if values.validators not in (
        None,
        len(genesis.validators),
        len(existing_nodes) - followers,
    ):
        yield "validators", len(genesis.validators)
    if values.followers not in (None, followers):
        # Only the nodes that a network began with have a balance in its genesis.
        nodes = {
            *(node.address for node in existing_nodes),
            *map(read_node_key_address, removed_dirs),
        }
        initial_followers = (nodes & genesis.alloc.keys()) - set(
            genesis.validators.addresses
        )
        yield from _find_conflicting_settings(
            values, {"followers": len(initial_followers)}
        )


def _chain_config_conflicts(
    values: NetworkSettings, genesis: Genesis
) -> SettingConflicts:
    consensus = genesis.consensus
    actual = {key: getattr(consensus, key) for key in CONSENSUS_OPTION_NAMES}
    actual |= {
        "chain_id": genesis.chain_id,
        "hardfork": consensus.initial_evm_rules.fork.lowercase_name,
        "code_size_limit": consensus.initial_evm_rules.max_code_bytes,
    }
    yield from _find_conflicting_settings(values, actual)
    if (
        apply_consensus_settings(
            NetworkSettings(block_time=values.block_time), consensus
        )
        != consensus
    ):
        ms = consensus.min_block_interval_ms
        is_fixed = ms == consensus.empty_block_period_ms
        yield "block_time", f"{ms / 1000:g} s" if is_fixed else "blocks on demand"


def _funded_account_conflicts(
    values: NetworkSettings, directory: Path
) -> SettingConflicts:
    if values.accounts is None and values.mnemonic is None:
        return
    rows = read_json(directory / "accounts.json", MAX_GENESIS_FILE_BYTES)
    yield from _find_conflicting_settings(values, {"accounts": len(rows)})
    if values.mnemonic is not None and rows:
        (first,) = derive_accounts(values.mnemonic, 1)
        if rows[0]["address"].lower() != hex_data(first.address):
            yield "mnemonic", f"its first account is {rows[0]['address']}"


def _genesis_alloc_conflicts(
    values: NetworkSettings, genesis: Genesis
) -> SettingConflicts:
    balances = values.fund or {}
    for address, wei in balances.items():
        if (actual := genesis.alloc.get(address, GenesisAccount()).balance) != wei:
            yield "fund", f"{hex_data(address)} began with {actual} wei"
    for address, account in (values.alloc or {}).items():
        expected = replace(account, balance=balances.get(address, account.balance))
        if genesis.alloc.get(address, GenesisAccount()) != expected:
            yield "alloc", f"the account {hex_data(address)} differs"


def _listener_conflicts(
    settings: NetworkSettingsWithSources, nodes: Sequence[LocalNode]
) -> SettingConflicts:
    first = first_node_with_readable_config(nodes)
    config = load_config(first.directory, environment={})
    offset = node_number(first.name) - 1
    node_settings = _node_settings(settings, first.name)
    for key, node_key, actual in (
        ("host", "rpc.host", config.rpc.host),
        ("rpc_port", "rpc.port", config.rpc.port - offset),
        ("p2p_port", "p2p.port", config.p2p.port - offset),
    ):
        if node_key not in node_settings and getattr(settings.values, key) not in (
            None,
            0,
            actual,
        ):
            yield key, actual


def _check_settings_match_node_toml(
    node: LocalNode, values: SettingsWithSources
) -> None:
    expected_config = build_config(node.directory, values)
    actual = load_config(node.directory, environment={})
    for key, (value, source) in values.items():
        is_free_port = key in ("rpc.port", "p2p.port") and value == 0
        if not is_free_port and attrgetter(key)(expected_config) != attrgetter(key)(
            actual
        ):
            raise NetworkError(
                f"{node.name} was created with another {source}: leave it out, or "
                f"change {key} in {node.directory / 'node.toml'}"
            )
