"""The settings of one node, from flags, CHANDLERY_* variables, node.toml and defaults.

Sources take precedence in this order. The setting `port` of section `rpc` is `[rpc]
port` in node.toml, `CHANDLERY_RPC_PORT` in the environment, and `rpc.port` in the
overrides from command-line flags. Unknown keys and invalid values are errors that
suggest the nearest valid key, because ignoring a misspelt limit is worse than not
starting. Settings that validators must agree on are in the genesis file instead.
"""

import os
import re
from collections.abc import Mapping
from dataclasses import MISSING, Field, dataclass, field, fields
from ipaddress import ip_network
from pathlib import Path
from typing import Any

from chandlery.common.documents import Unreadable, did_you_mean, read_toml

PREFIX = "CHANDLERY_"
# Variables that are not node settings, but are read by other commands.
OTHER_VARIABLES = (
    *("CGROUP", "CLOCKS", "COMPONENT", "DEBUG", "DISTANCES", "EDGE_UPSTREAMS"),
    *("ENDPOINT", "ETCD_HOSTS", "INTERPRETED", "PASSWORD", "RELEASE"),
    *("HAPROXY_BIN", "NGINX_BIN", "POSTGRES_BIN", "VALKEY_BIN"),
)
_OF_A_SERVICE = re.compile(r".+_(?:SERVICE_(?:HOST|PORT)|PORT_\d+_(?:TCP|UDP)).*")


AUTO = "auto"
"""The `[p2p] address` that stands for where peers see this node, if it is its own."""


class ConfigError(ValueError):
    """A setting is wrong; says which, where it came from and what is expected."""

    exit_code = 2


@dataclass(frozen=True, slots=True)
class P2pConfig:
    """The peer-to-peer mesh."""

    host: str = "127.0.0.1"
    port: int = 30301
    address: str = ""
    """HOST:PORT under which other nodes reach this one, if not by `host`; AUTO: where
    they see it. Peers pass it on, so that nobody needs to edit `peers` when it
    changes."""
    peers: tuple[str, ...] = ()
    """Peers to dial, each as "0x<node address>@host:port"."""
    observers: tuple[str, ...] = ()
    """Node addresses that may connect without being validators."""
    tls: bool = True
    max_peers: int = 64
    max_followers: int = 16
    """Nodes that nobody invited, on a network that is open to them."""
    standby_ms: int = 25
    """Retired: accepted and ignored."""


@dataclass(frozen=True, slots=True)
class RpcConfig:
    """JSON-RPC over HTTP and WebSocket, on one port."""

    host: str = "127.0.0.1"
    port: int = 8545
    token: str = field(default="", repr=False)
    """If set, every client must send `Authorization: Bearer TOKEN`."""
    allowed_hosts: tuple[str, ...] = ("localhost", "127.0.0.1", "[::1]")
    cors_origins: tuple[str, ...] = ()
    max_body_bytes: int = 10_000_000
    """Twice what geth takes: a call with the code of many contracts laid over."""
    max_batch: int = 1_000
    """As geth, and as viem sends at most; ethers sends 100."""
    max_log_blocks: int = 100_000
    """Indexers ask for 2,000 to 10,000 at a time; a scan also ends after a while."""
    max_log_results: int = 50_000
    call_gas_cap: int = 50_000_000
    call_timeout_ms: int = 5_000
    max_websockets: int = 100
    max_subscriptions: int = 1_000
    """ethers makes one for each event that a page listens to."""
    rate_per_s: int = 200_000
    """Calls per second and client address, with a burst of as many. Each call of a
    batch counts."""
    trusted_proxies: tuple[str, ...] = ()
    """Addresses or CIDR ranges of proxies whose X-Forwarded-For names the client."""


@dataclass(frozen=True, slots=True)
class PublicConfig:
    """A second JSON-RPC port for everybody: reads and signed transactions only."""

    host: str = "0.0.0.0"
    port: int = 0
    """0: there is none."""
    certificate: str = ""
    key: str = ""
    """PEM files; with them the port speaks HTTPS. They are read again when renewed."""
    rate_per_s: int = 200
    """Calls per second and client address."""
    url: str = ""
    """Under which everybody reaches it; other nodes and the shop's page are told."""
    trusted_proxies: tuple[str, ...] = ()
    """As `[rpc] trusted_proxies`, for this port."""


@dataclass(frozen=True, slots=True)
class StorageConfig:
    """Which states remain readable: all (`archive`), or the last `state_window`."""

    archive: bool = True
    state_window: int = 128
    """Blocks."""
    keep_blocks: int = 0
    """Number of newest blocks to keep, with their receipts and logs; 0 keeps all."""


@dataclass(frozen=True, slots=True)
class ExecutorConfig:
    """Which executor runs, and whether a second one verifies it."""

    kind: str = "auto"
    verify_with: str = ""
    threads: int = 0
    """Threads of the native executor; 0 stands for one a core."""
    memory_mib: int = 1_024
    """Approximate memory limit of the native executor's state."""
    checkpoint_blocks: int = 128
    """After a crash at most about so many blocks are executed again (native)."""
    crypto: str = "avx2"
    """The native executor's code for signatures and keccak: "library" for libsecp256k1
    and alloy, or our vector code up to "avx2" or "avx512" if the processor has it."""


@dataclass(frozen=True, slots=True)
class TxpoolConfig:
    """Limits of the pool."""

    max_transactions: int = 20_000
    max_bytes: int = 64_000_000
    max_per_sender: int = 4_096
    lifetime_s: int = 3 * 3600
    min_priority_fee_wei: int = 0


@dataclass(frozen=True, slots=True)
class MetricsConfig:
    """The admin port: /live, /ready, /metrics. 0 chooses a free port."""

    host: str = "127.0.0.1"
    port: int = 0


@dataclass(frozen=True, slots=True)
class LogConfig:
    """JSON lines, or plain text on a terminal (`auto`)."""

    level: str = "info"
    format: str = "auto"
    events: bool = False
    """Also record every consensus event and effect, for `chandlery replay`."""


@dataclass(frozen=True, slots=True)
class NodeConfig:
    """All sections; `directory` is the node's directory."""

    directory: Path
    p2p: P2pConfig = field(default_factory=P2pConfig)
    rpc: RpcConfig = field(default_factory=RpcConfig)
    public: PublicConfig = field(default_factory=PublicConfig)
    storage: StorageConfig = field(default_factory=StorageConfig)
    executor: ExecutorConfig = field(default_factory=ExecutorConfig)
    txpool: TxpoolConfig = field(default_factory=TxpoolConfig)
    metrics: MetricsConfig = field(default_factory=MetricsConfig)
    log: LogConfig = field(default_factory=LogConfig)


CHOICES = {
    "executor.kind": ("auto", "native", "pyevm"),
    "executor.verify_with": ("", "native", "pyevm"),
    "executor.crypto": ("library", "avx2", "avx512"),
    "log.level": ("debug", "info", "warning", "error"),
    "log.format": ("auto", "json", "plain"),
}
SECRETS = ("rpc.token",)
MIN_KEPT_BLOCKS = 512
"""A snapshot needs the newest 257 blocks, and the node prunes while it is taken."""
MINIMUMS = {
    "storage.state_window": 1,
    "executor.memory_mib": 64,
    "executor.checkpoint_blocks": 1,
}
SECTIONS: dict[str, Any] = {
    f.name: f.default_factory for f in fields(NodeConfig) if f.name != "directory"
}


def load_config(
    directory: Path,
    overrides: Mapping[str, Any] | None = None,
    environment: Mapping[str, str] = os.environ,
    may_be_new: bool = False,
) -> NodeConfig:
    """Read DIRECTORY/node.toml and apply environment and flags. With `may_be_new`, a
    missing file stands for the defaults.

    Raises ConfigError, with what to do next.
    """
    path = directory / "node.toml"
    values = {} if may_be_new and not path.exists() else _read_toml(path)
    check_variables(environment)
    for name, text in environment.items():
        key = None if _is_of_a_service(name, text) else _key_of_variable(name)
        if key is not None:
            values[key] = (_parse_text(key, text, name), name)
    for key, value in (overrides or {}).items():
        if value is not None:
            values[key] = (value, f"--{key.replace('.', '-')}")
    sections = {
        section: factory(**_section_values(section, factory, values))
        for section, factory in SECTIONS.items()
    }
    _check_pruning(sections["storage"])
    return NodeConfig(directory, **sections)


def _check_pruning(storage: StorageConfig) -> None:
    least = max(MIN_KEPT_BLOCKS, storage.state_window)
    if 0 < storage.keep_blocks < least:
        raise ConfigError(f"[storage] keep_blocks must be 0, or {least} or more")
    if storage.keep_blocks and storage.archive:
        raise ConfigError(
            "[storage] keep_blocks needs archive = false: an archive keeps all blocks"
        )


def check_variables(environment: Mapping[str, str]) -> None:
    """Raises ConfigError for a variable that resembles one of ours. Others with our
    prefix may belong to another program; `foreign_variables` lists them."""
    for name in foreign_variables(environment):
        near = did_you_mean(name.removeprefix(PREFIX), _variables())
        if near.startswith("did"):
            right = PREFIX + near.split("'")[1]
            raise ConfigError(f"{name} names no setting; did you mean '{right}'?")


def foreign_variables(environment: Mapping[str, str]) -> list[str]:
    """Variables with our prefix that no command reads."""
    known = _variables()
    return [
        name
        for name, value in sorted(environment.items())
        if name.startswith(PREFIX) and not _is_of_a_service(name, value)
        if name.removeprefix(PREFIX).upper() not in known
    ]


def _is_of_a_service(name: str, value: str) -> bool:
    """Kubernetes sets such variables for a service named chandlery."""
    return value.startswith(("tcp://", "udp://")) or bool(_OF_A_SERVICE.fullmatch(name))


def _variables() -> list[str]:
    """All variables that are read, without the prefix."""
    settings = [
        f"{section}_{field.name}".upper()
        for section, factory in SECTIONS.items()
        for field in fields(factory)
    ]
    return [*settings, *OTHER_VARIABLES]


def _read_toml(path: Path) -> dict[str, tuple[Any, str]]:
    if not path.exists():
        raise ConfigError(
            f"{path.parent} is not a node directory: it has no node.toml; "
            "make one with `chandlery init`"
        )
    try:
        data = read_toml(path)
    except Unreadable as error:
        raise ConfigError(str(error)) from None
    values = {}
    for section, content in data.items():
        if section not in SECTIONS or not isinstance(content, dict):
            raise ConfigError(f"{path}: {_unknown(section, SECTIONS, 'section')}")
        known = {f.name for f in fields(SECTIONS[section])}
        for key, value in content.items():
            if key not in known:
                raise ConfigError(f"{path} [{section}]: {_unknown(key, known, 'key')}")
            values[f"{section}.{key}"] = (value, f"{path} [{section}] {key}")
    return values


def _unknown(name: str, known: Any, what: str) -> str:
    return f"unknown {what} '{name[:40]}'; {did_you_mean(name, known)}"


def _key_of_variable(name: str) -> str | None:
    """CHANDLERY_RPC_PORT -> rpc.port; None if it names none of our sections."""
    if not name.startswith(PREFIX):
        return None
    section, _, key = name.removeprefix(PREFIX).lower().partition("_")
    if section not in SECTIONS:
        return None  # CHANDLERY_DEBUG and others with a separate meaning
    known = {f.name for f in fields(SECTIONS[section])}
    if key not in known:
        raise ConfigError(f"environment {name}: {_unknown(key, known, 'key')}")
    return f"{section}.{key}"


def _parse_text(key: str, text: str, source: str) -> Any:
    expected = type(_default(key))
    if expected is bool:
        if text.lower() not in {"true", "false", "1", "0"}:
            raise ConfigError(f"{source}: expected true or false")
        return text.lower() in {"true", "1"}
    if expected is int:
        if not re.fullmatch(r"\s*[+-]?[0-9]{1,18}\s*", text):
            raise ConfigError(f"{source} is '{text}': expected a number in digits")
        return int(text)
    if expected is tuple:
        return tuple(part.strip() for part in text.split(",") if part.strip())
    return text


def _default(key: str) -> Any:
    section, name = key.split(".")
    found: Field[Any] = {f.name: f for f in fields(SECTIONS[section])}[name]
    return found.default if found.default is not MISSING else ()


def _section_values(
    section: str, factory: Any, values: Mapping[str, tuple[Any, str]]
) -> dict[str, Any]:
    return {
        f.name: _checked(f"{section}.{f.name}", *values[f"{section}.{f.name}"])
        for f in fields(factory)
        if f"{section}.{f.name}" in values
    }


def _is_network(text: str) -> bool:
    try:
        ip_network(text, strict=False)
    except ValueError:
        return False
    return True


def _checked(key: str, value: Any, source: str) -> Any:
    expected = type(_default(key))
    if isinstance(value, list):
        value = tuple(value)
    # The value may be an unquoted numeric token, so the error does not repeat it.
    got = "another type" if key in SECRETS else repr(value)
    if type(value) is not expected:
        wanted = "a list" if expected is tuple else expected.__name__
        raise ConfigError(f"{source}: expected {wanted}, got {got}")
    if expected is tuple and not all(isinstance(part, str) for part in value):
        raise ConfigError(f"{source}: expected texts in quotes, got {got}")
    if key.endswith(".host") and value.count(":") == 1:
        raise ConfigError(f"{source}: expected a host without its port, got {got}")
    if key.endswith(".trusted_proxies") and not all(map(_is_network, value)):
        raise ConfigError(f"{source}: expected IP addresses or CIDR ranges, got {got}")
    if key in CHOICES and value not in CHOICES[key]:
        raise ConfigError(f"{source}: expected one of {CHOICES[key]}, got {value!r}")
    if key.endswith(".port") and not 0 <= value <= 65_535:
        raise ConfigError(f"{source}: a port is between 0 and 65535, got {value}")
    if expected is int and value < 0:
        raise ConfigError(f"{source}: must not be negative, got {value}")
    if key in MINIMUMS and value < MINIMUMS[key]:
        raise ConfigError(f"{source}: must be {MINIMUMS[key]} or more, got {value}")
    return value
