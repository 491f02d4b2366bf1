"""Loads the settings of one node.

Each setting comes from the first of these sources that has it:

1. a flag of `chandlery start`, such as `--rpc-port 8600`;
2. an environment variable named after the section and key, such as
   `CHANDLERY_RPC_PORT=8600`, in which a list is comma-separated and a boolean is
   `true`, `false`, `1` or `0`;
3. `node.toml` in the node's directory, such as `port = 8600` under `[rpc]`;
4. the default.

An unknown key or an invalid value stops the node from starting, so that a misspelt
limit is never ignored. Settings on which all validators must agree are in
`genesis.json` instead.
"""

import math
import os
import re
from collections.abc import Mapping
from dataclasses import MISSING, Field, dataclass, field, fields
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Annotated, Any

from chandlery.common.documents import (
    UnreadableInputError,
    did_you_mean_hint,
    read_json,
    read_toml,
)
from chandlery.common.service_variables import DECLARATION_PREFIX
from chandlery.common.settings import (
    FieldCheck,
    FieldReader,
    NumberRange,
    OneOf,
    ZeroMeansDefaultRange,
)
from chandlery.node.primitives.keccak import parse_address

ENV_PREFIX = "CHANDLERY_"
NON_CONFIG_ENV_VAR_HELP = {
    "ENDPOINT": "The default node, as a URL or directory, of commands such as "
    "`status`, `validators` and `shop`. Unlike an argument, it is not visible to other "
    "users of the machine.",
    "WORKERS": "Set for a benchmarked service: the number of cores that it may use.",
    "READ_BACK_URL": "The PostgreSQL database on which an SQL read-back runs, if the "
    "target is `service=URL`.",
    "SERVICE_ENV": "The variables for `central up --service`, as a JSON object. "
    "`CHANDLERY_SERVICE_ENV_NAME` sets only the variable `NAME`.",
    "SERVICE_DISKS": "Set by the benchmark for `central up --service`: the disk of "
    "each web server.",
    "PASSWORD": "The password of key files, instead of a prompt or a password file.",
    "FEE_CAP": "The highest fee, in ether, that a command signs for a transaction or "
    "for a shop's whole deployment (default: 1).",
    "DEBUG": "If not empty, errors are printed with their traceback.",
    "INTERPRETED": "If not empty, the node runs from source even if it is compiled.",
    "POSTGRES_BIN": "The PostgreSQL program to use, or its directory.",
    "HAPROXY_BIN": "The HAProxy program to use, or its directory.",
    "NGINX_BIN": "The nginx program to use, or its directory.",
    "VALKEY_BIN": "The Valkey program to use, or its directory.",
    "ETCD_BIN": "The etcd program to use, or its directory.",
    "CONDA_MIRROR": "The URL of a conda-forge mirror, from which missing server "
    "programs are installed.",
    "ETCD_HOSTS": "The etcd cluster for `central up --dcs etcd3`, as comma-separated "
    "`HOST:PORT` addresses.",
    "CGROUP": "A cgroup v2 directory below which a supervisor gives each component its "
    "own cgroup. The benchmark sets it to inject network faults.",
    "RELEASE": "The version of a package being built, instead of the one from Git.",
    "CLOCKS": "Internal: the benchmark's table of clock offsets.",
    "STALLS": "Internal: the benchmark's folder that lists stalled disks.",
    "DISTANCES": "Internal: the benchmark's table of network delays between sites.",
    "EDGE_UPSTREAMS": "Internal: the relays through which edges reach their origin.",
    "ETCD_RELAYS": "Internal: the relays through which etcd members reach each other.",
    "PLACEMENT": "Internal: the file that assigns components to a cluster's hosts.",
    "FAULT_COMMAND": "Internal: passes a scenario's fault command to its shell.",
    "COMPONENT": "Internal: marks a component's processes for CPU measurements.",
}
"""The environment variables that are not node settings, without their prefix."""
NON_CONFIG_ENV_VAR_NAMES = tuple(NON_CONFIG_ENV_VAR_HELP)
_KUBERNETES_VARIABLE_PATTERN = re.compile(
    r".+_(?:SERVICE_(?:HOST|PORT)|PORT_\d+_(?:TCP|UDP)).*"
)


AUTO_DETECT_P2P_ADDRESS = "auto"
"""The value of `[p2p] address` that tells the node to advertise the IP address from
which its peers see it connect.
"""


class ConfigError(ValueError):
    """A setting is invalid. The message gives the setting's name, where it was set, and
    the expected value.
    """

    exit_code = 2


class ValidatedConfigSection(FieldReader):
    """Validates a table of settings, and raises ConfigError."""

    error = ConfigError


def _is_string(value: object) -> bool:
    return isinstance(value, str)


def _is_host(value: object) -> bool:
    return isinstance(value, str) and value.count(":") != 1


def is_loopback_host(host: str) -> bool:
    """Return whether a listening address is reachable only from this machine."""
    try:
        return ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return host.lower() == "localhost"


def _is_string_list(value: object) -> bool:
    return isinstance(value, list | tuple) and all(map(_is_string, value))


def _is_ip_network_list(value: Any) -> bool:
    try:
        return _is_string_list(value) and all(
            ip_network(v, strict=False) for v in value
        )
    except ValueError:
        return False


Host = Annotated[str, FieldCheck(_is_host, "a host without its port")]
Port = Annotated[int, NumberRange(0, 65_535)]
NonNegativeCount = Annotated[int, NumberRange(0, math.inf)]
LimitOrZeroForDefault = Annotated[int, ZeroMeansDefaultRange()]
Secret = Annotated[str, FieldCheck(_is_string, "a quoted string", is_secret=True)]
StringList = Annotated[
    tuple[str, ...], FieldCheck(_is_string_list, "a list of quoted strings")
]
IpNetworkList = Annotated[
    tuple[str, ...],
    FieldCheck(_is_ip_network_list, "a list of IP addresses or CIDR ranges"),
]
ExecutorKind = Annotated[str, OneOf("auto", "native", "pyevm")]
SettingsWithSources = dict[str, tuple[Any, str]]
"""Maps a key such as `rpc.port` to its value and the place where it was set."""


@dataclass(frozen=True, slots=True)
class P2pConfig:
    """Peer-to-peer connections."""

    host: Host = "127.0.0.1"
    """The address on which the node listens for peers."""
    port: Port = 30301
    """The TCP port on which the node listens for peers; 0 selects a free port."""
    address: str = ""
    """The `HOST:PORT` at which other nodes reach this one, if that differs from `host`
    and `port`. `auto` selects the IP address from which peers see this node connect.
    Nodes gossip this value, so other operators need not edit their `peers` setting when
    it changes.
    """
    peers: StringList = ()
    """The peers to dial, each as `0x<node address>@host:port`."""
    observers: StringList = ()
    """The addresses of nodes that may connect without being validators."""
    routes: str = ""
    """The path of a file with peer lines that replace all other endpoints of these
    peers. The running node applies changes to the file. The supervisor of a local
    network sets this, to send traffic through relays during a partition or delay.
    """
    tls: bool = True
    """Whether peer connections use TLS. Turn it off only to measure its cost."""
    max_peers: LimitOrZeroForDefault = 64
    """Maximum number of connected validators and invited nodes. 0 selects the default.
    """
    max_followers: NonNegativeCount = 16
    """Maximum number of connected non-validator nodes that have no invitation. It
    applies only if the network's genesis lets anyone connect. 0 allows none.
    """


@dataclass(frozen=True, slots=True)
class RpcConfig:
    """The private JSON-RPC port, which serves HTTP, WebSocket and the web pages."""

    host: Host = "127.0.0.1"
    """The address to listen on. Any but a loopback address needs a `token`."""
    port: Port = 8545
    """The TCP port to listen on; 0 selects a free port."""
    token: Secret = field(default="", repr=False)
    """A secret of at least 16 characters. If it is set, every client must send
    `Authorization: Bearer TOKEN`, or use the URL `http://token:TOKEN@HOST:PORT`. If
    node.toml has none and its `host` is not a loopback address, one is written into it.
    """
    allowed_hosts: StringList = ("localhost", "127.0.0.1", "[::1]")
    """The names that a request's Host header may have, as a defence against DNS
    rebinding. `*` allows any name.
    """
    cors_origins: StringList = ()
    """The origins of other web pages that may send requests. `*` allows any origin."""
    max_body_bytes: LimitOrZeroForDefault = 10_000_000
    """Maximum size of a request body or WebSocket message. The default is twice geth's
    limit, to allow for `eth_call` requests that override the code of many contracts. 0
    selects the default.
    """
    max_batch: LimitOrZeroForDefault = 1_000
    """Maximum number of requests in a JSON-RPC batch. The default equals geth's limit
    and the largest batch that the viem library sends. 0 selects the default.
    """
    max_log_blocks: LimitOrZeroForDefault = 100_000
    """Maximum number of blocks that one log query may scan. Indexers typically ask for
    2,000 to 10,000. A scan also has a time limit. 0 selects the default.
    """
    max_log_results: LimitOrZeroForDefault = 50_000
    """Maximum number of logs in one response. 0 selects the default."""
    call_gas_cap: LimitOrZeroForDefault = 50_000_000
    """Maximum gas for `eth_call`, gas estimation and other simulated calls. 0 selects
    the default.
    """
    call_timeout_ms: LimitOrZeroForDefault = 5_000
    """Maximum execution time of `eth_call`, gas estimation and other simulated calls. 0
    selects the default.
    """
    max_websockets: NonNegativeCount = 100
    """Maximum number of open WebSocket connections. 0 allows none."""
    max_subscriptions: NonNegativeCount = 1_000
    """Maximum number of subscriptions per WebSocket connection. The ethers library
    creates one subscription for each event that a web page listens to. 0 allows none.
    """
    rate_per_s: LimitOrZeroForDefault = 200_000
    """Maximum number of JSON-RPC calls per second from one client address. A client may
    make that many calls in one burst. Each call in a batch counts separately. 0 selects
    the default.
    """
    trusted_proxies: IpNetworkList = ()
    """The IP addresses or CIDR ranges of reverse proxies whose X-Forwarded-For header
    identifies the client.
    """

    @property
    def is_unprotected(self) -> bool:
        """Whether other machines could use the port without a secret."""
        return not (self.token or is_loopback_host(self.host))


@dataclass(frozen=True, slots=True)
class PublicRpcConfig:
    """An optional second JSON-RPC port for untrusted clients. It serves only reads and
    signed transactions, needs no token, and takes its other limits from `[rpc]`.
    """

    host: Host = "0.0.0.0"
    """The address to listen on."""
    port: Port = 0
    """The TCP port to listen on; 0 disables the public port."""
    certificate: str = ""
    """A PEM certificate file, relative to the node's directory, which enables HTTPS.
    The file is reloaded when it is renewed.
    """
    key: str = ""
    """The PEM file with the certificate's unencrypted private key."""
    rate_per_s: LimitOrZeroForDefault = 200
    """Maximum calls per second from one client address. 0 selects the default."""
    url: str = ""
    """The URL at which clients reach the public JSON-RPC port. The node announces this
    URL to other nodes and to the storefront.
    """
    trusted_proxies: IpNetworkList = ()
    """The IP addresses or CIDR ranges of reverse proxies whose X-Forwarded-For header
    identifies the client on the public port.
    """


@dataclass(frozen=True, slots=True)
class StorageConfig:
    """How much history the node keeps."""

    archive: bool = True
    """Whether the state of every block stays readable."""
    state_window: Annotated[int, NumberRange(1, math.inf)] = 128
    """Number of recent blocks whose state stays readable when `archive` is false. 0 is
    refused.
    """
    keep_blocks: NonNegativeCount = 0
    """Number of recent blocks to keep, with their receipts and logs; 0 keeps all. Any
    other value needs `archive = false`, and must be at least 512 and at least
    `state_window`.
    """


@dataclass(frozen=True, slots=True)
class ExecutorConfig:
    """The EVM implementation that executes blocks."""

    kind: ExecutorKind = "auto"
    """The executor: `native` (revm, in Rust) or `pyevm` (py-evm). `auto` selects the
    native executor if it is installed.
    """
    verify_with: Annotated[str, OneOf("", "native", "pyevm")] = ""
    """A second EVM implementation that re-executes every block as a cross-check. The
    node stops if the results of the two implementations differ.
    """
    threads: NonNegativeCount = 0
    """Number of threads of the native executor; 0 means one per core."""
    memory_mib: Annotated[int, NumberRange(64, math.inf)] = 1_024
    """Approximate memory limit of the native executor's state. 0 is refused."""
    checkpoint_blocks: Annotated[int, NumberRange(1, math.inf)] = 128
    """Approximate maximum number of blocks that the native executor re-executes after a
    crash. 0 is refused.
    """
    crypto: Annotated[str, OneOf("library", "avx2", "avx512")] = "avx2"
    """The implementation of signatures and Keccak hashing in the native executor.
    `library` selects libsecp256k1 and alloy. `avx2` and `avx512` select chandlery's own
    SIMD code, which uses at most the named instruction set and only instructions that
    the CPU supports.
    """


@dataclass(frozen=True, slots=True)
class TxpoolConfig:
    """Limits of the transaction pool (mempool)."""

    max_transactions: LimitOrZeroForDefault = 20_000
    """Maximum number of transactions in the pool. 0 selects the default."""
    max_bytes: LimitOrZeroForDefault = 64_000_000
    """Maximum total size of the transactions in the pool. 0 selects the default."""
    max_per_sender: LimitOrZeroForDefault = 4_096
    """Maximum number of transactions from one sender. 0 selects the default."""
    lifetime_s: LimitOrZeroForDefault = 3 * 3600
    """Time after which a transaction that is still in the pool is dropped. 0 selects
    the default.
    """
    min_priority_fee_wei: NonNegativeCount = 0
    """Minimum priority fee per gas that a transaction must offer to enter the pool. 0
    accepts any fee.
    """
    time_budget_ms: NonNegativeCount = 0
    """Raises the CPU time that one transaction may use above the chain's default. Set
    the same value on all validators. It affects no round timeout. 0 keeps the default.
    """
    allowed_senders: StringList = ()
    """The addresses of the only accounts whose transactions this node accepts, gossips
    and proposes. An empty list allows every account. Blocks from other validators are
    valid whichever senders they contain.
    """
    denied_senders: StringList = ()
    """The addresses of accounts whose transactions this node refuses, even if they are
    in `allowed_senders`.
    """


@dataclass(frozen=True, slots=True)
class MetricsConfig:
    """The HTTP port that serves `/metrics` (Prometheus), `/live` and `/ready`."""

    host: Host = "127.0.0.1"
    """The address to listen on."""
    port: Port = 0
    """The TCP port to listen on; 0 selects a free port."""


@dataclass(frozen=True, slots=True)
class LogConfig:
    """The node's log."""

    level: Annotated[str, OneOf("debug", "info", "warning", "error")] = "info"
    """The lowest severity that is logged."""
    format: Annotated[str, OneOf("auto", "json", "plain")] = "auto"
    """The format of log lines. `auto` selects plain text on a terminal, and JSON
    otherwise.
    """
    events: bool = False
    """Whether to also log every input and output of the consensus engine, for
    `chandlery replay`.
    """


@dataclass(frozen=True, slots=True)
class NodeConfig:
    """All settings of the node whose directory is `directory`."""

    directory: Path
    p2p: P2pConfig = field(default_factory=P2pConfig)
    rpc: RpcConfig = field(default_factory=RpcConfig)
    public: PublicRpcConfig = field(default_factory=PublicRpcConfig)
    storage: StorageConfig = field(default_factory=StorageConfig)
    executor: ExecutorConfig = field(default_factory=ExecutorConfig)
    txpool: TxpoolConfig = field(default_factory=TxpoolConfig)
    metrics: MetricsConfig = field(default_factory=MetricsConfig)
    log: LogConfig = field(default_factory=LogConfig)


MIN_RETAINED_BLOCKS = 512
"""Minimum value of `keep_blocks`. A snapshot needs the newest 257 blocks. The rest is a
margin, because the node keeps deleting old blocks while a snapshot is written.
"""
DROPPED_KEYS = {("p2p", "standby_ms")}
"""Keys that stored files may have, but that set nothing."""
CONFIG_SECTION_CLASSES: dict[str, Any] = {
    f.name: f.default_factory for f in fields(NodeConfig) if f.name != "directory"
}


def load_config(
    directory: Path,
    overrides: Mapping[str, Any] | None = None,
    environment: Mapping[str, str] = os.environ,
    may_be_new: bool = False,
) -> NodeConfig:
    """Read `directory`/node.toml, and apply environment variables and flags.

    `overrides` holds the flags, under keys such as `rpc.port`. With `may_be_new`, a
    missing file means the defaults. Raises ConfigError.
    """
    path = directory / "node.toml"
    values = {} if may_be_new and not path.exists() else _read_toml(path)
    check_environment_variables(environment)
    for name, text in environment.items():
        key = (
            None
            if _is_kubernetes_variable(name, text)
            else _setting_key_for_env_var(name)
        )
        if key is not None:
            values[key] = (_parse_setting_value(key, text, name), name)
    for key, value in (overrides or {}).items():
        if value is not None:
            values[key] = (value, f"--{key.replace('.', '-')}")
    return build_config(directory, values)


def check_config_is_complete(config: NodeConfig) -> None:
    """Raise ConfigError if the node's node.toml is valid, but empty or truncated. The
    node would otherwise run with the defaults, and so without its RPC token.
    """
    if config.p2p.peers:
        return
    path = config.directory / "node.toml"
    if not path.stat().st_size:
        raise ConfigError(
            f"{path} is empty: write the node's settings into it, including any [rpc] "
            "token, or get it from a backup with `chandlery restore`"
        )
    node_dir = config.directory.resolve()
    members = _node_names_in_descriptor(node_dir.parent)
    has_siblings = node_dir.name in members and len(members) > 1
    if has_siblings and "peers" not in read_toml(path).get("p2p", {}):
        raise ConfigError(
            f"{path} has no [p2p] peers, so it may be truncated; a node that dials no "
            "one needs `peers = []`"
        )


def _node_names_in_descriptor(network: Path) -> set[str]:
    try:
        rows = read_json(network / "descriptor.json")["components"]
        return {row["name"] for row in rows}
    except ValueError, LookupError, TypeError:  # Includes UnreadableInputError.
        return set()


def build_config(directory: Path, values: SettingsWithSources) -> NodeConfig:
    """Validate settings, and fill in the defaults. Raises ConfigError."""
    sections = {}
    for section, section_class in CONFIG_SECTION_CLASSES.items():
        table = {}
        sources = {}
        for key, (value, source) in values.items():
            if (name := key.removeprefix(f"{section}.")) != key:
                table[name] = value
                sources[name] = source
        sections[section] = ValidatedConfigSection(
            table, section, sources
        ).read_dataclass(section_class)
    _check_pruning_settings(sections["storage"])
    _check_sender_lists(values)
    return NodeConfig(directory, **sections)


def _check_pruning_settings(storage: StorageConfig) -> None:
    min_blocks = max(MIN_RETAINED_BLOCKS, storage.state_window)
    if 0 < storage.keep_blocks < min_blocks:
        raise ConfigError(f"[storage] keep_blocks must be 0, or {min_blocks} or more")
    if storage.keep_blocks and storage.archive:
        raise ConfigError(
            "[storage] keep_blocks needs archive = false: an archive keeps all blocks"
        )


def _check_sender_lists(values: SettingsWithSources) -> None:
    """Name an invalid entry by its position, because it may be a pasted private key."""
    for key in ("txpool.allowed_senders", "txpool.denied_senders"):
        texts, source = values.get(key, ((), ""))
        for position, text in enumerate(texts, start=1):
            try:
                parse_address(text)
            except ValueError as error:
                raise ConfigError(f"{source}, entry {position}: {error}") from None


def check_environment_variables(environment: Mapping[str, str]) -> None:
    """Raise ConfigError for an environment variable that looks like a misspelt setting.

    Other unknown `CHANDLERY_*` variables are allowed, because they may belong to
    another program. `unknown_environment_variables` lists them.
    """
    for name in unknown_environment_variables(environment):
        suggestion = did_you_mean_hint(
            name.removeprefix(ENV_PREFIX), _known_environment_variables()
        )
        if suggestion.startswith("did"):
            suggested_name = ENV_PREFIX + suggestion.split("'")[1]
            raise ConfigError(
                f"{name} is not a setting; did you mean '{suggested_name}'?"
            )


def unknown_environment_variables(environment: Mapping[str, str]) -> list[str]:
    """Return the names of the `CHANDLERY_*` environment variables that no command
    reads.
    """
    known_variables = _known_environment_variables()
    return [
        name
        for name, value in sorted(environment.items())
        if name.startswith(ENV_PREFIX) and not _is_kubernetes_variable(name, value)
        if name.removeprefix(ENV_PREFIX).upper() not in known_variables
        if not name.startswith(DECLARATION_PREFIX)
    ]


def _is_kubernetes_variable(name: str, value: str) -> bool:
    """Return whether this looks like one of the environment variables that Kubernetes
    sets automatically for a service named chandlery.
    """
    return value.startswith(("tcp://", "udp://")) or bool(
        _KUBERNETES_VARIABLE_PATTERN.fullmatch(name)
    )


def _known_environment_variables() -> list[str]:
    """Return the names of all variables that chandlery reads, without the prefix."""
    settings = [
        f"{section}_{field.name}".upper()
        for section, factory in CONFIG_SECTION_CLASSES.items()
        for field in fields(factory)
    ]
    return [*settings, *NON_CONFIG_ENV_VAR_NAMES]


def _read_toml(path: Path) -> SettingsWithSources:
    if not path.exists():
        raise ConfigError(
            f"{path.parent} is not a node directory: it has no node.toml; create one "
            "with `chandlery init`"
        )
    try:
        return flatten_sections(read_toml(path), str(path))
    except UnreadableInputError as error:
        raise ConfigError(str(error)) from None


def flatten_sections(data: Mapping[str, Any], source: str) -> SettingsWithSources:
    """Return the settings in the tables of a node.toml. Raises ConfigError for an
    unknown section or key.
    """
    values = {}
    for section, content in data.items():
        if section not in CONFIG_SECTION_CLASSES or not isinstance(content, dict):
            problem = _unknown_section_or_key_message(
                section, CONFIG_SECTION_CLASSES, "section"
            )
            raise ConfigError(f"{source}: {problem}")
        known_keys = {f.name for f in fields(CONFIG_SECTION_CLASSES[section])}
        for key, value in content.items():
            if (section, key) in DROPPED_KEYS:
                continue
            if key not in known_keys:
                raise ConfigError(
                    f"{source} [{section}]: "
                    f"{_unknown_section_or_key_message(key, known_keys, 'key')}"
                )
            values[f"{section}.{key}"] = (value, f"{source} [{section}] {key}")
    return values


def _unknown_section_or_key_message(name: str, known_keys: Any, label: str) -> str:
    return f"unknown {label} '{name[:40]}'; {did_you_mean_hint(name, known_keys)}"


def _setting_key_for_env_var(name: str) -> str | None:
    """Return the setting that a variable names, such as `rpc.port` for
    CHANDLERY_RPC_PORT, or None if the variable names no section.
    """
    if not name.startswith(ENV_PREFIX):
        return None
    section, _, key = name.removeprefix(ENV_PREFIX).lower().partition("_")
    if section not in CONFIG_SECTION_CLASSES:
        return None  # Not a node setting; it may be a variable such as CHANDLERY_DEBUG.
    known_keys = {f.name for f in fields(CONFIG_SECTION_CLASSES[section])}
    if key not in known_keys:
        problem = _unknown_section_or_key_message(key, known_keys, "key")
        raise ConfigError(f"environment {name}: {problem}")
    return f"{section}.{key}"


def _parse_setting_value(key: str, text: str, source: str) -> Any:
    expected_type = type(_field_default(key))
    if expected_type is bool:
        if text.lower() not in {"true", "false", "1", "0"}:
            raise ConfigError(f"{source}: expected true or false")
        return text.lower() in {"true", "1"}
    if expected_type is int:
        if not re.fullmatch(r"\s*[+-]?[0-9]{1,18}\s*", text):
            raise ConfigError(f"{source} is '{text}': expected a number in digits")
        return int(text)
    if expected_type is tuple:
        return tuple(part.strip() for part in text.split(",") if part.strip())
    return text


def _field_default(key: str) -> Any:
    section, name = key.split(".")
    config_field: Field[Any] = {
        f.name: f for f in fields(CONFIG_SECTION_CLASSES[section])
    }[name]
    return config_field.default if config_field.default is not MISSING else ()
