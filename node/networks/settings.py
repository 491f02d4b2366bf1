"""Reads the settings of a local network from a TOML file, flags or keyword arguments.

    settings = read_network_settings(Path("network.toml"), {"validators": 7})

`node.networks.planning` applies them to a new network, or compares them with an
existing one.
"""

import os
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, NamedTuple

from chandlery.common.documents import read_toml
from chandlery.common.settings import NumberRange, OneOf
from chandlery.node.chain.genesis_state import GenesisAccount
from chandlery.node.chain.hardforks import HARDFORKS_FOR_NEW_NETWORKS
from chandlery.node.config import (
    ConfigError,
    ExecutorKind,
    Host,
    Port,
    Secret,
    SettingsWithSources,
    ValidatedConfigSection,
    build_config,
    flatten_sections,
)
from chandlery.node.networks.alloc import read_alloc
from chandlery.node.networks.layout import (
    DEMO_BALANCE_WEI,
    MAX_NODES,
    NODE_NAME_PATTERN,
)
from chandlery.node.networks.mnemonic import normalize_mnemonic
from chandlery.node.primitives.keccak import parse_address
from chandlery.node.primitives.types import Address, hex_data

MAX_ACCOUNTS = 100_000
ALL_NODES_KEY = "all"
DECIMALS_BY_ETHER_UNIT = {"ether": 18, "eth": 18, "gwei": 9, "wei": 0}
MAX_DIGITS_WITHOUT_UNIT = 15
"""An amount with more digits and no unit is probably meant in wei, so it is refused."""
_AMOUNT_PATTERN = re.compile(
    r"([0-9]{1,78})(?:\.([0-9]{1,78}))? *(ether|eth|gwei|wei)?"
)


@dataclass(frozen=True, slots=True)
class NetworkSettings:
    """The settings of a local network. A setting that was not given is None.

    `chandlery network up --config FILE`, `chandlery init --config FILE` and the pytest
    mark `qbft(config=FILE)` read these keys from a TOML file. All keys are optional.
    Each key except `nodes` is also a flag, which overrides the file and whose help
    gives the default. The pytest fixture always uses free loopback ports.
    """

    validators: Annotated[int, NumberRange(1, MAX_NODES)] | None = None
    """Number of validators."""
    followers: Annotated[int, NumberRange(0, MAX_NODES - 1)] | None = None
    """Number of nodes that do not vote. They are numbered after the validators."""
    chain_id: Annotated[int, NumberRange(1, 2**53 - 1)] | None = None
    """The EIP-155 chain id."""
    host: Host | None = None
    """The address on which the nodes listen."""
    rpc_port: Port | None = None
    """The JSON-RPC port of node1; 0 selects free ports."""
    p2p_port: Port | None = None
    """The peer port of node1; 0 selects free ports."""
    accounts: Annotated[int, NumberRange(0, MAX_ACCOUNTS)] | None = None
    """Number of funded accounts in `accounts.json`."""
    mnemonic: Secret | None = field(default=None, repr=False)
    """The BIP-39 mnemonic from which those accounts are derived."""
    fund: Mapping[Address, int] | None = None
    """Initial balances by address, which override those of `alloc`. A number is in
    ether. A string may have a unit, as in `"5 gwei"`, and a hex string is in wei.
    """
    alloc: Mapping[Address, GenesisAccount] | None = None
    """A geth or Besu genesis, or a dev chain's state dump, relative to this file. Its
    accounts become the initial state. Its chain id, validators and system contracts are
    not used.
    """
    block_time: Annotated[float, NumberRange(0.2, 3_600)] | None = None
    """Seconds from one block to the proposal of the next, with or without transactions.
    """
    hardfork: Annotated[str, OneOf(*HARDFORKS_FOR_NEW_NETWORKS)] | None = None
    """The EVM rules from block 0."""
    gas_limit: Annotated[int, NumberRange(21_000, 2**63 - 1)] | None = None
    """The block gas limit."""
    round_timeout_ms: Annotated[int, NumberRange(1, 24 * 3_600_000)] | None = None
    """The timeout of the first consensus round."""
    zero_base_fee: bool | None = None
    """Whether transactions are free."""
    allow_unprotected_txs: bool | None = None
    """Whether legacy transactions without a chain id are accepted."""
    executor: ExecutorKind | None = None
    """The nodes' EVM implementation."""
    no_peer_tls: bool | None = None
    """Whether TLS between peers is disabled."""
    nodes: Mapping[str, SettingsWithSources] | None = None
    """Sections of node.toml for one node, such as `[nodes.node2.storage]`, or for every
    node, such as `[nodes.all.rpc]`.
    """
    code_size_limit: Annotated[int, NumberRange(1, 2**31 - 1)] | None = None
    """Maximum size of a contract's code in bytes, like Besu's `contractSizeLimit`."""


class NetworkSettingsWithSources(NamedTuple):
    """A network's settings, and the flag or key that gave each of them."""

    values: NetworkSettings
    describe_source: Callable[[str], str]


def read_network_settings(
    path: Path | None,
    overrides: Mapping[str, Any],
    override_name: Callable[[str], str] = str,
) -> NetworkSettingsWithSources:
    """Read the network file at `path`, if any, and apply the overrides that are not
    None. `override_name` returns the name of an override for messages, such as its
    flag.

    Raises ConfigError, CommandError or UnreadableInputError.
    """
    file_values = {} if path is None else read_toml(path)
    set_overrides = {
        key: value for key, value in overrides.items() if value is not None
    }

    def source(key: str) -> str:
        return (
            f"{key} in {path}"
            if key in file_values and key not in set_overrides
            else override_name(key)
        )

    table = file_values | set_overrides
    for key in ("hardfork", "executor"):
        if isinstance(table.get(key), str):
            table[key] = table[key].strip().lower()
    sources = {key: source(key) for key in table}
    raw = ValidatedConfigSection(
        table, str(path or "settings"), sources
    ).read_dataclass(NetworkSettings)
    folder = Path() if path is None or "alloc" in set_overrides else path.parent
    values = replace(
        raw,
        mnemonic=_parse_mnemonic(raw.mnemonic, source("mnemonic")),
        fund=read_balances(file_values.get("fund", ()), f"fund in {path}")
        | read_balances(set_overrides.get("fund", ()), override_name("fund")),
        alloc=_load_alloc(table.get("alloc"), folder, source("alloc")),
        nodes=_parse_per_node_settings(table.get("nodes", {}), source("nodes")),
    )
    return NetworkSettingsWithSources(values, source)


def _parse_mnemonic(text: str | None, source: str) -> str | None:
    if text is None:
        return None
    from eth_account.hdaccount import seed_from_mnemonic  # This import is slow.
    from eth_utils.exceptions import ValidationError

    phrase = normalize_mnemonic(text.lower(), source) or ""
    try:
        seed_from_mnemonic(phrase, "")
    except ValidationError:
        raise ConfigError(
            f"{source}: not a BIP-39 mnemonic; check the number and order of the words"
        ) from None
    return phrase


def _load_alloc(
    name: object, folder: Path, source: str
) -> dict[Address, GenesisAccount]:
    if name is None:
        return {}
    if not isinstance(name, str | os.PathLike):
        raise ConfigError(f"{source}: the path of a JSON file is needed")
    try:
        return read_alloc(folder / os.path.expanduser(name))
    except ValueError as error:
        raise ConfigError(f"{source}: {error}") from None


def read_balances(entries: object, source: str) -> dict[Address, int]:
    """Return balances in wei, given a table of amounts by address or a list of
    `ADDRESS[=AMOUNT]`. Raises ConfigError.
    """
    balances: dict[Address, int] = {}
    for number, (text, amount) in enumerate(_address_amount_pairs(entries, source), 1):
        # Text that is much longer than an address may be a private key.
        key = text if len(text) <= 50 else f"entry {number}"
        try:
            address, wei = parse_address(text), _parse_wei(amount)
        except ValueError as error:
            raise ConfigError(f"{source}: {key}: {error}") from None
        if balances.setdefault(address, wei) != wei:
            raise ConfigError(f"{source}: {hex_data(address)} is listed twice")
    return balances


def _address_amount_pairs(entries: object, source: str) -> Iterable[tuple[str, object]]:
    if isinstance(entries, Mapping):
        return [(str(key), amount) for key, amount in entries.items()]
    if isinstance(entries, list | tuple) and all(isinstance(e, str) for e in entries):
        parts = [entry.partition("=") for entry in entries]
        default = hex(DEMO_BALANCE_WEI)
        return [(key, amount if sign else default) for key, sign, amount in parts]
    raise ConfigError(f"{source}: a table of amounts by address is needed")


def _parse_wei(amount: object) -> int:
    text = f"{Decimal(repr(amount)):f}" if isinstance(amount, float) else str(amount)
    text = " ".join(text.lower().replace("_", "").split())
    if re.fullmatch("0x[0-9a-f]{1,64}", text):
        return int(text, 16)
    if not (match := _AMOUNT_PATTERN.fullmatch(text)):
        raise ValueError('an amount is needed, such as 1.5 (ether) or "100 wei"')
    integer_part = match[1]
    fraction = (match[2] or "").rstrip("0")
    unit = match[3]
    if unit is None and len(integer_part) > MAX_DIGITS_WITHOUT_UNIT:
        raise ValueError(
            'a number is in ether; for wei, write a string such as "1 wei"'
        )
    decimals = DECIMALS_BY_ETHER_UNIT[unit or "ether"]
    wei = int(integer_part + fraction.ljust(decimals, "0"))
    if len(fraction) > decimals or wei >= 2**256:
        raise ValueError("the amount must be a whole number of wei below 2^256")
    return wei


def _parse_per_node_settings(
    tables: object, source: str
) -> dict[str, SettingsWithSources]:
    if not isinstance(tables, dict):
        raise ConfigError(f"{source}: tables such as [nodes.node2.rpc] are needed")
    nodes = {}
    for name, table in tables.items():
        label = f"{source}: {name[:40]}"
        if not (
            isinstance(table, dict)
            and (name == ALL_NODES_KEY or NODE_NAME_PATTERN.match(name))
        ):
            raise ConfigError(f"{label}: write [nodes.all.rpc] or [nodes.node2.rpc]")
        nodes[name] = flatten_sections(table, label)
        for key in nodes[name].keys() & {"p2p.peers", "p2p.routes", "p2p.tls"}:
            raise ConfigError(f"{label}: {key} is set by the network for all its nodes")
    for values in nodes.values():
        build_config(Path(), nodes.get(ALL_NODES_KEY, {}) | values)
        if "rpc.token" in values:
            _check_rpc_token_length(*values["rpc.token"])
    return nodes


def _check_rpc_token_length(token: str, source: str) -> None:
    from chandlery.node.rpc.access import MIN_TOKEN_CHARACTERS  # This import is slow.

    if 0 < len(token) < MIN_TOKEN_CHARACTERS:
        raise ConfigError(f"{source}: at least {MIN_TOKEN_CHARACTERS} characters")
