"""The options that shape a new local network, for `init` and `network up`."""

import argparse
import secrets
import sys
from dataclasses import fields, replace
from pathlib import Path
from typing import TYPE_CHECKING

from chandlery.node.chain.hardforks import HARDFORKS_FOR_NEW_NETWORKS, MAX_CODE_BYTES
from chandlery.node.cli.arguments import flag_name

if TYPE_CHECKING:
    from chandlery.node.networks.layout import NetworkPlan
    from chandlery.node.networks.settings import NetworkSettingsWithSources


def add_network_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options for a new network, which `init` and `network up` share.

    An option that is not given is None, and takes NetworkPlan's default.
    """
    parser.add_argument(
        "--config",
        type=Path,
        metavar="FILE",
        help="a TOML file with these options and settings per node; flags override it",
    )
    parser.add_argument(
        "--validators", type=int, metavar="N", help="number of validators (default: 4)"
    )
    parser.add_argument(
        "--followers",
        type=int,
        metavar="N",
        help="number of further nodes that do not vote (default: 0)",
    )
    parser.add_argument(
        "--chain-id",
        type=int,
        metavar="ID",
        help="the chain id (default: 7101, or a random ten-digit id if a node listens "
        "beyond loopback)",
    )
    parser.add_argument(
        "--host",
        help="address to listen on (default: 127.0.0.1); beyond loopback, clients need "
        "the [rpc] token that is written into node.toml",
    )
    parser.add_argument(
        "--rpc-port",
        type=int,
        metavar="PORT",
        help="JSON-RPC port of node1; the other nodes use the next ports, and 0 "
        "selects free ports (default: 8545)",
    )
    parser.add_argument(
        "--p2p-port",
        type=int,
        metavar="PORT",
        help="peer port of node1; the other nodes use the next ports, and 0 selects "
        "free ports (default: 30301)",
    )
    _add_genesis_account_arguments(parser)
    _add_chain_arguments(parser)
    parser.add_argument(
        "--executor",
        choices=("auto", "native", "pyevm"),
        help="the nodes' EVM implementation (default: auto, which is native if "
        "installed)",
    )
    parser.add_argument(
        "--no-peer-tls",
        action="store_true",
        help="disable TLS between peers; use this only to measure its cost",
    )


def _add_genesis_account_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options for a new network's initial accounts."""
    parser.add_argument(
        "--accounts",
        type=int,
        metavar="N",
        help="number of funded demo accounts (default: 10)",
    )
    parser.add_argument(
        "--mnemonic",
        metavar="WORDS",
        help="derive the demo accounts from this BIP-39 mnemonic (default: new keys)",
    )
    parser.add_argument(
        "--fund",
        action="append",
        metavar="ADDRESS[=ETHER]",
        help="give an account an initial balance (repeatable; default: 1000000 ether); "
        "an amount in hex, or one that ends in `wei`, is in wei",
    )
    parser.add_argument(
        "--alloc",
        "--load-state",
        type=Path,
        metavar="FILE",
        help="start with the accounts and contracts of a geth or Besu genesis, or of a "
        "dev chain's state dump; the file's chain id and other settings are not used",
    )


def _add_chain_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options for a new network's consensus settings."""
    parser.add_argument(
        "--block-time",
        type=float,
        metavar="S",
        help="propose each block S seconds after the last one (default: as soon as "
        "there is a transaction, or after 5 s)",
    )
    parser.add_argument(
        "--hardfork",
        metavar="FORK",
        help=f"the EVM rules: {' or '.join(HARDFORKS_FOR_NEW_NETWORKS)} (default: "
        f"{HARDFORKS_FOR_NEW_NETWORKS[-1]})",
    )
    parser.add_argument(
        "--zero-base-fee", action="store_true", help="make transactions free"
    )
    parser.add_argument(
        "--allow-unprotected-txs",
        action="store_true",
        help="accept legacy transactions without a chain id, as needed to deploy the "
        "ERC-1820 registry and the EIP-2470 factory",
    )
    parser.add_argument(
        "--gas-limit",
        type=int,
        metavar="GAS",
        help="the block gas limit (default: chosen from this machine's speed)",
    )
    parser.add_argument(
        "--code-size-limit",
        type=int,
        metavar="BYTES",
        help="maximum size of a contract's code; creation code may be twice as large "
        f"(default: {MAX_CODE_BYTES})",
    )
    parser.add_argument(
        "--round-timeout-ms",
        type=int,
        metavar="MS",
        help="timeout of the first consensus round (default: chosen from this "
        "machine's speed)",
    )


def network_settings_from_arguments(
    arguments: argparse.Namespace,
) -> "NetworkSettingsWithSources":
    """Read the network file, if one was given, and apply the flags."""
    from chandlery.node.networks.settings import NetworkSettings, read_network_settings

    flags = {f.name: getattr(arguments, f.name, None) for f in fields(NetworkSettings)}
    # A switch that was not given is False, and must not override the file.
    overrides = {name: value for name, value in flags.items() if value is not False}
    return read_network_settings(
        getattr(arguments, "config", None), overrides, flag_name
    )


def network_plan_from_arguments(arguments: argparse.Namespace) -> "NetworkPlan":
    """Return the plan of a new network. Unless they were given, its gas limit and round
    timeout suit the speed of its slowest executor on this machine. Print what the plan
    takes from an `--alloc` file.
    """
    from chandlery.node.chain.genesis import derive_chain_id
    from chandlery.node.networks.alloc import ImportedState, describe_import
    from chandlery.node.networks.calibration import benchmark_executor
    from chandlery.node.networks.layout import NetworkPlan
    from chandlery.node.networks.planning import apply_consensus_settings, plan_network

    settings = network_settings_from_arguments(arguments)
    plan = plan_network(settings, NetworkPlan())
    if settings.values.chain_id is None and plan.is_for_other_hosts:
        plan = replace(plan, chain_id=derive_chain_id(secrets.token_bytes()))
    kinds = {
        config.get("executor.kind", "auto") for config in plan.node_settings.values()
    }
    slowest = min(map(benchmark_executor, kinds), key=lambda speed: speed.gas_per_s)
    tuned_config = slowest.tune_gas_limit_and_timeouts(
        plan.consensus, len(plan.node_names)
    )
    consensus = apply_consensus_settings(settings.values, tuned_config)
    if isinstance(settings.values.alloc, ImportedState):
        for line in describe_import(settings.values.alloc, plan.chain_id, consensus):
            print(line, file=sys.stderr)
    return replace(plan, consensus=consensus)
