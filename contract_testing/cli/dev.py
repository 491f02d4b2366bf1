"""`chandlery dev`: a single-process chain for contract development.

It accepts anvil's arguments, including those for forking another chain.
"""

import argparse
import os
import secrets
from dataclasses import fields
from pathlib import Path
from typing import Any

from chandlery.common.commands import CommandError
from chandlery.contract_testing.devchain.fork_settings import (
    ForkSettings,
    split_url_and_block,
)
from chandlery.node.chain.hardforks import HARDFORKS, MAX_CODE_BYTES, Hardfork
from chandlery.node.cli.arguments import (
    check_option_in_range,
    first_conflicting_setting,
    flag_name,
    non_empty_arguments_by_name,
)
from chandlery.node.networks.mnemonic import normalize_mnemonic

ETHER = 10**18
MAX_INT64 = 2**63 - 1
UNLIMITED_BLOCK_GAS = 2**53 - 1
"""The largest block gas limit that JavaScript clients can hold in a number."""
NUMERIC_OPTIONS = {
    "accounts": (
        ("-a", "--accounts"),
        "N",
        1,
        1_000,
        "number of funded accounts (default: 10, or 20 with --compat hardhat)",
    ),
    "balance": (
        ("--balance",),
        "ETHER",
        0,
        10**9,
        "initial balance of each account (default: 10000)",
    ),
    "timestamp": (
        ("--timestamp",),
        "S",
        0,
        2**43,
        "Unix time of the first block (default: now)",
    ),
    "number": (
        ("--number",),
        "N",
        0,
        MAX_INT64,
        "number of the first block (default: 0)",
    ),
    "base_fee": (
        ("--base-fee", "--block-base-fee-per-gas"),
        "WEI",
        0,
        MAX_INT64,
        "base fee per gas of the first mined block",
    ),
    "gas_price": (
        ("--gas-price",),
        "WEI",
        0,
        MAX_INT64,
        "minimum price that eth_gasPrice suggests",
    ),
    "slots_in_an_epoch": (
        ("--slots-in-an-epoch",),
        "N",
        0,
        MAX_INT64,
        "make `safe` lag the head by N blocks and `finalized` by 2N (default: 0)",
    ),
}
"""The flags, metavar, minimum, maximum and help text of each numeric setting."""
BOOLEAN_OPTIONS = {
    "auto_impersonate": "let any account send transactions without its key",
    "mixed_mining": "with --block-time: also mine each transaction immediately",
    "print_traces": "log the call tree of every transaction",
}
GAS_CAP_SETTING = "enable_tx_gas_limit"
GAS_CAP_OPTIONS = (
    (
        "--enable-tx-gas-limit",
        True,
        "cap the gas of a transaction at 16,777,216 (EIP-7825); this is the default, "
        "except with --compat anvil or if foundry.toml names an older EVM version",
    ),
    ("--disable-tx-gas-limit", False, "lift that cap, which real networks enforce"),
)
STATE_FILE_OPTIONS = {
    "state": "load this state file if it exists, and write it at exit",
    "load_state": "load the accounts in this state file at startup",
    "dump_state": "write the accounts to this state file at exit",
}
ANVIL_OPTION_NAMES = (
    *NUMERIC_OPTIONS,
    *BOOLEAN_OPTIONS,
    GAS_CAP_SETTING,
    *STATE_FILE_OPTIONS,
)


FORK_NUMERIC_OPTIONS = {
    "block": ("--fork-block", "N", "fork at this block instead of the latest"),
    "chain_id": (
        "--fork-chain-id",
        "ID",
        "the upstream's chain id, so that it need not be requested",
    ),
    "timeout_ms": ("--timeout", "MS", "timeout of each upstream request"),
    "retries": (
        "--retries",
        "N",
        "maximum retries of an upstream request that gets no response",
    ),
    "retry_backoff_ms": ("--fork-retry-backoff", "MS", "delay before a retry"),
    "compute_units_per_second": (
        "--compute-units-per-second",
        "N",
        "the provider's rate limit, which paces retries",
    ),
}
"""The flag, metavar and help text of each numeric option for forking another chain."""
FORK_OPTION_ALIASES = {
    "block": "--fork-block-number",
    "compute_units_per_second": "--cups",
    "no_rate_limit": "--no-rpc-rate-limit",
}
FORK_BOOLEAN_OPTIONS = {
    "no_rate_limit": "do not pace retries by the provider's rate limit",
    "no_storage_caching": "do not cache upstream responses on disk",
}
FORK_HTTP_HEADER_FLAG = "--fork-header"
FORK_TRANSACTION_FLAG = "--fork-transaction-hash"
RPC_TOKEN_BYTES = 24
RPC_TOKEN_ENV_VAR = "CHANDLERY_RPC_TOKEN"
CHAIN_ID_MAX = 2**63 - 37  # EIP-2294 sets this maximum chain id.
# Duplicates the executor's constant, because importing the executor is slow.
MAX_TRANSACTION_BYTES = 131_072
IMMUTABLE_CHAIN_SETTINGS = (
    "chain_id",
    "gas_limit",
    "hardfork",
    "code_size_limit",
    "mnemonic",
    "derivation_path",
)
"""The settings that cannot be changed after a chain has been created with `--dir`."""
DEV_CHAIN_ONLY_OPTIONS = (
    "compat",
    "block_time",
    "no_mining",
    "allow_host",
    "cors",
    "gas_limit",
    "sources",
    "timestamps",
    "code_size_limit",
    "fork_url",
    "derivation_path",
    "clock",
    *ANVIL_OPTION_NAMES,
)


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `chandlery dev`."""
    parser.description = "Run a dev chain with ten funded accounts and instant mining."
    _add_server_arguments(parser)
    parser.add_argument(
        "--chain-id",
        type=int,
        help="the chain id (default: 31337, or the forked chain's)",
    )
    _add_hardfork_arguments(parser)
    _add_account_arguments(parser)
    parser.add_argument(
        "--executor",
        choices=("auto", "native", "pyevm"),
        help="the EVM implementation (default: auto, which is native if installed)",
    )
    parser.add_argument(
        "--compat",
        choices=("anvil", "hardhat"),
        help="imitate this dev chain's client version and behaviour, for tools that "
        "depend on it",
    )
    parser.add_argument(
        "--dir",
        type=Path,
        help="store the chain in this directory, and resume it from there",
    )
    _add_mining_arguments(parser)
    parser.add_argument(
        "--validators",
        type=int,
        metavar="N",
        help="run a real network of N validators with the same accounts, but without "
        "cheat methods",
    )
    parser.add_argument(
        "--sources",
        action="append",
        default=[],
        type=Path,
        metavar="FILE",
        help="output of `vyper -f combined_json` or solc, to log failures with their "
        "source line (repeatable)",
    )
    add_anvil_arguments(parser)
    add_fork_arguments(parser)
    parser.add_argument(
        "-q", "--quiet", "--silent", action="store_true", help="do not log transactions"
    )
    parser.set_defaults(run=run)


def _add_server_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments for the JSON-RPC server."""
    parser.add_argument(
        "--host",
        default="127.0.0.1",
        help="address to listen on (default: 127.0.0.1); on any but a loopback "
        f"address, clients need the token in {RPC_TOKEN_ENV_VAR}, or one that is "
        "generated and printed",
    )
    parser.add_argument(
        "--allow-host",
        action="append",
        default=[],
        metavar="NAME",
        help="also accept this name in the Host header (repeatable)",
    )
    parser.add_argument(
        "-p",
        "--port",
        type=int,
        default=8545,
        help="JSON-RPC port; 0 selects a free one (default: 8545)",
    )
    parser.add_argument(
        "--cors",
        action="append",
        default=[],
        metavar="ORIGIN",
        help="allow requests from web pages of this origin (repeatable or "
        "comma-separated)",
    )


def _add_account_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments that select the keys of the funded accounts."""
    parser.add_argument(
        "-m",
        "--mnemonic",
        help="the BIP-39 mnemonic of the funded accounts (default: test ... junk)",
    )
    parser.add_argument(
        "--derivation-path",
        metavar="PATH",
        help="derivation path of the accounts' keys (default: m/44'/60'/0'/0)",
    )


def _normalize_hardfork_name(text: str) -> str:
    """Normalise a hard fork's name, accepting spellings such as Cancun, merge and
    latest.
    """
    aliases = {"merge": Hardfork.PARIS.lowercase_name, "latest": HARDFORKS[-1]}
    return aliases.get(text.lower(), text.lower())


def _add_hardfork_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments for the hard fork and for the gas and code size limits."""
    gas_group = parser.add_mutually_exclusive_group()
    gas_group.add_argument(
        "--gas-limit", type=int, help="the block gas limit (default: 30000000)"
    )
    gas_group.add_argument(
        "--disable-block-gas-limit",
        action="store_const",
        const=UNLIMITED_BLOCK_GAS,
        dest="gas_limit",
        help="let a transaction ask for any amount of gas",
    )
    parser.add_argument(
        "--hardfork",
        type=_normalize_hardfork_name,
        choices=HARDFORKS,
        help="the EVM rules (default: osaka); giving osaka explicitly implies "
        "--enable-tx-gas-limit",
    )
    size_group = parser.add_mutually_exclusive_group()
    size_group.add_argument(
        "--code-size-limit",
        type=int,
        metavar="BYTES",
        help="maximum size of a contract's code; creation code may be twice as large "
        "(default: 24576)",
    )
    size_group.add_argument(
        "--disable-code-size-limit",
        action="store_const",
        const=MAX_TRANSACTION_BYTES,
        dest="code_size_limit",
        help="allow contracts as large as a transaction",
    )


def _add_mining_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments for mining and timestamps."""
    mining_group = parser.add_mutually_exclusive_group()
    mining_group.add_argument(
        "-b",
        "--block-time",
        type=float,
        metavar="S",
        help="mine a block every S seconds instead of one per transaction",
    )
    mining_group.add_argument(
        "--no-mining",
        "--no-mine",
        action="store_true",
        help="mine blocks only on request, with evm_mine",
    )
    parser.add_argument(
        "--timestamps",
        choices=("rising", "shared"),
        help="rising (default), or shared, which lets a block have its parent's "
        "timestamp, as on a validator network",
    )
    parser.add_argument(
        "--clock",
        choices=("wall", "virtual"),
        help="wall (default), or virtual, with which time moves only with blocks and "
        "on request",
    )


def run(arguments: argparse.Namespace) -> int:
    """Run the dev chain until Ctrl-C."""
    if arguments.validators is not None:
        return _run_validator_network(arguments)
    from chandlery.contract_testing.devchain.node import (
        DEFAULT_BLOCK_GAS_LIMIT,
        DEFAULT_CHAIN_ID,
        TIMESTAMP_MODE_INCREASING,
        DevSettings,
        dev_rpc_config,
    )
    from chandlery.contract_testing.devchain.serving import run_dev_chain
    from chandlery.contract_testing.sources.registry import ContractRegistry
    from chandlery.node.config import RpcConfig
    from chandlery.node.networks.mnemonic import DEFAULT_MNEMONIC

    if arguments.block_time is not None and arguments.block_time <= 0:
        raise CommandError("--block-time must be a number of seconds above 0")
    _validate_arguments(arguments)
    mnemonic = normalize_mnemonic(arguments.mnemonic) or DEFAULT_MNEMONIC
    _check_options_match_saved_chain(arguments, mnemonic)
    settings = DevSettings(
        chain_id=arguments.chain_id or DEFAULT_CHAIN_ID,
        executor=arguments.executor or "auto",
        block_time_s=arguments.block_time or 0.0,
        automine=not arguments.no_mining,
        timestamps=arguments.timestamps or TIMESTAMP_MODE_INCREASING,
        clock=arguments.clock or "wall",
        gas_limit=arguments.gas_limit or DEFAULT_BLOCK_GAS_LIMIT,
        hardfork=arguments.hardfork,
        derivation_path=arguments.derivation_path or "",
        code_size_limit=arguments.code_size_limit or MAX_CODE_BYTES,
        compat=arguments.compat or "",
        mnemonic=mnemonic,
        directory=arguments.dir,
        fork=fork_settings_from_arguments(arguments),
        sources=ContractRegistry.from_artifact_paths(arguments.sources),
        **anvil_settings_from_arguments(arguments),
        rpc=dev_rpc_config(
            host=arguments.host,
            port=arguments.port,
            token=_bearer_token(arguments.host),
            allowed_hosts=(
                *RpcConfig().allowed_hosts,
                arguments.host,
                *arguments.allow_host,
            ),
            cors_origins=_cors_origins(arguments.cors),
        ),
    )
    return run_dev_chain(
        settings, arguments.quiet, *state_files_to_load_and_dump(arguments)
    )


def _cors_origins(values: list[str]) -> tuple[str, ...]:
    """Return the CORS origins, splitting any comma-separated lists."""
    parts = [part.strip() for text in values for part in text.split(",")]
    return tuple(part for part in parts if part)


def _validate_arguments(arguments: argparse.Namespace) -> None:
    """Raise CommandError for a number out of range or an invalid derivation path."""
    check_option_in_range("--port", arguments.port, 0, 65_535)
    check_option_in_range("--chain-id", arguments.chain_id, 1, CHAIN_ID_MAX)
    check_option_in_range("--gas-limit", arguments.gas_limit, 21_000, MAX_INT64)
    size = arguments.code_size_limit
    check_option_in_range("--code-size-limit", size, 1, MAX_TRANSACTION_BYTES)
    _derivation_path(arguments)


def _derivation_path(arguments: argparse.Namespace) -> tuple[int, ...]:
    from chandlery.contract_testing.devchain.accounts import parse_derivation_path

    try:
        return parse_derivation_path(arguments.derivation_path or "")
    except ValueError as error:
        raise CommandError(f"--derivation-path: {error}") from None


def _check_options_match_saved_chain(
    arguments: argparse.Namespace, mnemonic: str
) -> None:
    """Raise CommandError for an option that conflicts with the chain in --dir."""
    from chandlery.contract_testing.devchain.journal import ChainJournal
    from chandlery.node.networks.mnemonic import derive_accounts

    requested = non_empty_arguments_by_name(arguments, IMMUTABLE_CHAIN_SETTINGS)
    if arguments.enable_tx_gas_limit is not None:
        requested[GAS_CAP_SETTING] = arguments.enable_tx_gas_limit
    journal = ChainJournal.open(arguments.dir) if requested and arguments.dir else None
    if journal is None or (genesis := journal.genesis) is None:
        return
    [first_account] = derive_accounts(mnemonic, 1, _derivation_path(arguments))
    is_funded = first_account.address in genesis.alloc
    existing = {
        "chain_id": genesis.chain_id,
        "gas_limit": genesis.consensus.gas_limit,
        "mnemonic": arguments.mnemonic if is_funded else None,
        "derivation_path": arguments.derivation_path if is_funded else None,
        "enable_tx_gas_limit": journal.has_gas_cap,
        "hardfork": genesis.consensus.initial_evm_rules.fork.lowercase_name,
        "code_size_limit": genesis.consensus.initial_evm_rules.max_code_bytes,
    }
    if name := first_conflicting_setting(requested, existing):
        raise CommandError(
            f"the chain in {arguments.dir} was created with another {flag_name(name)}, "
            f"which cannot be changed: leave out {flag_name(name)}, or use a new "
            "directory"
        )


def _bearer_token(host: str) -> str:
    """Return the bearer token that JSON-RPC clients must send, or "" for none.

    The token comes from the environment. If it is not set there and `host` is not a
    loopback address, a random token is generated.
    """
    from chandlery.node.config import is_loopback_host

    env_token = os.environ.get(RPC_TOKEN_ENV_VAR, "")
    return env_token or (
        "" if is_loopback_host(host) else secrets.token_urlsafe(RPC_TOKEN_BYTES)
    )


def _run_validator_network(arguments: argparse.Namespace) -> int:
    from chandlery.contract_testing.devchain.node import DEFAULT_CHAIN_ID
    from chandlery.contract_testing.devchain.validators import (
        plan_validator_network,
        replace_listen_host,
        run_network,
    )
    from chandlery.node.chain.hardforks import HARDFORKS_FOR_NEW_NETWORKS
    from chandlery.node.networks.mnemonic import DEFAULT_MNEMONIC
    from chandlery.node.networks.planning import (
        check_settings_match_network,
        plan_network,
    )
    from chandlery.node.networks.settings import read_network_settings

    _validate_arguments(arguments)
    if arguments.enable_tx_gas_limit is False:
        raise CommandError(
            "--disable-tx-gas-limit is for the dev chain; --validators runs a real "
            "network"
        )
    for name in DEV_CHAIN_ONLY_OPTIONS:
        value = getattr(arguments, name)
        if value or type(value) in (int, float):  # Zero counts as given.
            flag = flag_name(name)
            raise CommandError(
                f"{flag} is for the dev chain; --validators runs a real network"
            )
    if arguments.hardfork not in (None, *HARDFORKS_FOR_NEW_NETWORKS):
        raise CommandError(
            f"a network must start with {' or '.join(HARDFORKS_FOR_NEW_NETWORKS)}, "
            "because it needs their "
            f"system contracts: --hardfork {arguments.hardfork} is for the dev chain"
        )
    plan = plan_validator_network(
        arguments.validators,
        arguments.chain_id or DEFAULT_CHAIN_ID,
        arguments.port,
        arguments.executor or "auto",
        normalize_mnemonic(arguments.mnemonic) or DEFAULT_MNEMONIC,
    )
    names = ("validators", "chain_id", "hardfork", "executor")
    settings = read_network_settings(
        None, non_empty_arguments_by_name(arguments, names), flag_name
    )
    if arguments.dir is not None and (arguments.dir / "descriptor.json").exists():
        check_settings_match_network(arguments.dir, settings)
    plan = plan_network(settings, plan)
    return run_network(replace_listen_host(plan, arguments.host), arguments.dir)


def add_anvil_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options that anvil has for the initial state, mining and state dumps."""
    group = parser.add_argument_group("other anvil options")
    for name, (flags, metavar, *_, text) in NUMERIC_OPTIONS.items():
        group.add_argument(*flags, type=int, dest=name, metavar=metavar, help=text)
    for name, text in BOOLEAN_OPTIONS.items():
        flag = flag_name(name)
        group.add_argument(flag, action="store_true", help=text)
    for flag, value, text in GAS_CAP_OPTIONS:
        group.add_argument(
            flag, action="store_const", const=value, dest=GAS_CAP_SETTING, help=text
        )
    for name, text in STATE_FILE_OPTIONS.items():
        flag = flag_name(name)
        group.add_argument(flag, type=Path, metavar="FILE", help=text)
    group.add_argument(
        "--steps-tracing",
        action="store_true",
        help="has no effect: opcode traces are always available",
    )
    group.add_argument(
        "--version", action=_VersionAction, nargs=0, help="print the version"
    )


class _VersionAction(argparse.Action):
    """Implements `--version`. Tools that use this command in place of anvil check the
    version before they start the chain.
    """

    def __call__(self, parser: argparse.ArgumentParser, *_: Any, **__: Any) -> None:
        from importlib.metadata import version  # This import is slow.

        print(f"chandlery {version('chandlery')}")
        parser.exit()


def anvil_settings_from_arguments(arguments: argparse.Namespace) -> dict[str, Any]:
    """Return the anvil options that were given, as fields of DevSettings.

    Raises CommandError for invalid or conflicting options.
    """
    from chandlery.contract_testing.sources.build_tools import default_gas_cap_setting
    from chandlery.contract_testing.sources.folders import project_root

    settings: dict[str, Any] = {}
    for name, (flags, _, minimum, maximum, _) in NUMERIC_OPTIONS.items():
        value = getattr(arguments, name)
        flag = flags[-1] if name == "accounts" else flags[0]
        check_option_in_range(flag, value, minimum, maximum)
        if value is not None:
            settings[name] = value
    if "balance" in settings:
        settings["balance"] *= ETHER
    settings |= {name: True for name in BOOLEAN_OPTIONS if getattr(arguments, name)}
    if arguments.enable_tx_gas_limit is not None:
        settings[GAS_CAP_SETTING] = arguments.enable_tx_gas_limit
    elif arguments.gas_limit == UNLIMITED_BLOCK_GAS and arguments.hardfork is None:
        settings[GAS_CAP_SETTING] = False
    else:
        settings |= default_gas_cap_setting(
            project_root(Path.cwd()), arguments.hardfork
        )
    if arguments.mixed_mining and not arguments.block_time:
        raise CommandError("--mixed-mining needs --block-time")
    if arguments.dir and (arguments.number or arguments.accounts or arguments.state):
        raise CommandError(
            "a chain with --dir has ten accounts and starts at block 0: leave out "
            "--number, --accounts and --state"
        )
    if arguments.state and (arguments.load_state or arguments.dump_state):
        raise CommandError(
            "--state replaces --load-state and --dump-state: give only --state, or "
            "only those two"
        )
    return settings


def state_files_to_load_and_dump(
    arguments: argparse.Namespace,
) -> tuple[Path | None, Path | None]:
    """Return the state files to load at startup and to write at shutdown.

    Raises CommandError if the file of --load-state does not exist.
    """
    load = arguments.load_state
    dump = arguments.dump_state
    if arguments.state:
        dump = arguments.state
        load = dump if dump.exists() else None
    if load is not None and not load.exists():
        raise CommandError(f"--load-state: {load} does not exist")
    return load, dump


def add_fork_arguments(parser: argparse.ArgumentParser) -> None:
    """Add --fork-url and the options that depend on it."""
    group = parser.add_argument_group("forking another chain")
    group.add_argument(
        "-f",
        "--fork-url",
        "--rpc-url",
        metavar="URL",
        help="fork the chain of this node; URL@N also selects the block",
    )
    defaults = {f.name: f.default for f in fields(ForkSettings)}
    for name, (flag, metavar, text) in FORK_NUMERIC_OPTIONS.items():
        flags = _fork_option_flags(name, flag)
        note = f" (default: {defaults[name]})" if defaults[name] else ""
        group.add_argument(
            *flags, type=int, dest=f"fork_{name}", metavar=metavar, help=text + note
        )
    group.add_argument(
        FORK_TRANSACTION_FLAG,
        metavar="HASH",
        help="fork right after this transaction, by re-executing its block up to it",
    )
    group.add_argument(
        FORK_HTTP_HEADER_FLAG,
        action="append",
        dest="fork_headers",
        metavar="HEADER",
        help='send this "Name: value" header with each upstream request (repeatable)',
    )
    for name, text in FORK_BOOLEAN_OPTIONS.items():
        flags = _fork_option_flags(name, flag_name(name))
        group.add_argument(*flags, action="store_true", help=text)


def _fork_option_flags(name: str, flag: str) -> list[str]:
    return [flag, FORK_OPTION_ALIASES[name]] if name in FORK_OPTION_ALIASES else [flag]


def fork_settings_from_arguments(arguments: argparse.Namespace) -> ForkSettings | None:
    """Return the settings for forking another chain, or None without --fork-url.

    Raises CommandError or InvalidForkSettings.
    """
    settings: dict[str, Any] = {}
    for name, (flag, _, _) in FORK_NUMERIC_OPTIONS.items():
        value = getattr(arguments, f"fork_{name}")
        if value is not None and not 0 <= value <= MAX_INT64:
            raise CommandError(f"{flag} must be a whole number of at least 0")
        if value is not None:
            settings[name] = value
    if arguments.fork_transaction_hash is not None:
        settings["transaction_hash"] = arguments.fork_transaction_hash.strip()
    if arguments.fork_url is None:
        flags = [
            FORK_NUMERIC_OPTIONS[name][0]
            if name in FORK_NUMERIC_OPTIONS
            else FORK_TRANSACTION_FLAG
            for name in settings
        ]
        flags += [FORK_HTTP_HEADER_FLAG] if arguments.fork_headers else []
        flags += [flag_name(n) for n in FORK_BOOLEAN_OPTIONS if getattr(arguments, n)]
        if flags:
            raise CommandError(f"{flags[0]} needs --fork-url")
        return None
    if arguments.no_rate_limit:
        settings["compute_units_per_second"] = 0
    return ForkSettings(
        **split_url_and_block({"url": arguments.fork_url, **settings}),
        headers=tuple(arguments.fork_headers or ()),
        own_chain_id=arguments.chain_id,
        caches=not arguments.no_storage_caching,
    )
