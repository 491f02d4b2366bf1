"""The genesis file: the configuration that all nodes of a network share.

The JSON is a superset of geth's genesis format. It has `config.chainId`, `alloc`,
`gasLimit`, `baseFeePerGas` and `timestamp`, and adds the consensus settings as
`config.qbft`. The hash of those settings is stored in the genesis header's prevRandao
field, so changing a setting changes the genesis hash. `extraData` is the hash of the
validator set that signs block 1. That set is read from the validator contract's storage
in `alloc` (see `node.chain.contracts`).
"""

import hashlib
import json
import logging
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields
from functools import cached_property
from pathlib import Path
from typing import Any

from chandlery.common.documents import (
    UnreadableInputError,
    did_you_mean_hint,
    parse_json,
    read_bytes,
)
from chandlery.common.durable_files import write_durably
from chandlery.common.user_files import write_with_backup
from chandlery.node.chain.block import Header, HeaderRules
from chandlery.node.chain.contracts import (
    MAX_VALIDATORS,
    VALIDATOR_CONTRACT_ADDRESS,
    padded_predeploys,
    predeploys,
    read_validators,
    validator_contract_code,
)
from chandlery.node.chain.genesis_state import (
    GenesisAccount,
    ProgressCallback,
    compute_state_root,
)
from chandlery.node.chain.hardforks import (
    HARDFORKS_FOR_NEW_NETWORKS,
    EvmRules,
    ForkActivation,
    genesis_evm_rules,
)
from chandlery.node.chain.validators import ChainRestartRecord, ValidatorSet
from chandlery.node.primitives.keccak import (
    keccak256,
    parse_address,
    to_checksum_address,
)
from chandlery.node.primitives.trie import EMPTY_TRIE_ROOT
from chandlery.node.primitives.types import ZERO_ADDRESS, ZERO_HASH, Address, Hash32

logger = logging.getLogger(__name__)

MAX_BLOCK_BYTES = 7_000_000
"""The highest allowed value of the `max_block_bytes` setting. A block and its commit
certificate must fit into one peer-to-peer message.
"""
MAX_GENESIS_FILE_BYTES = 64 * 1024 * 1024
STATE_ROOT_CACHE_FILE = ".genesis-root"
"""Holds the state root of a large genesis.json beside it, and then the SHA-256 hash of
that root and that file. It is ignored unless the hash matches. Each node checks the
root when it builds its state at the first start. Snapshots omit this file, and a node
without it computes the root at every start.
"""
MIN_BYTES_TO_CACHE_STATE_ROOT = 1_000_000
MAX_EXACT_FLOAT_INTEGER = 2**53
"""A JSON floating-point number represents every integer up to this value exactly."""
_NUMBER_PATTERN = re.compile(r"\s*(?:[0-9]{1,78}|0[xX][0-9a-fA-F]{1,64})\s*")


class GenesisError(ValueError):
    """The genesis file is invalid. The message names the field and what it expects."""

    exit_code = 2


@dataclass(frozen=True, slots=True)
class ConsensusConfig:
    """The consensus settings, on which all validators must agree. Changing any of them
    changes the genesis hash.
    """

    gathering_ms: int = 40
    """A fixed time that a proposer waits for more transactions after the first one.
    With 0, as on local networks, blocks are produced on demand: a proposer waits only
    under load.
    """
    min_block_interval_ms: int = 100
    """Minimum time between blocks. Local networks set it to 1. If `gathering_ms` is
    above 0, the default of 100 stands for blocks on demand, and neither delay applies.
    """
    empty_block_period_ms: int = 5_000
    """The time between blocks while there are no transactions."""
    round_timeout_ms: int = 2_000
    """How long validators wait for a block in the first consensus round, before another
    validator gets to propose. The timeout doubles when rounds fail.
    """
    round_timeout_cap_factor: int = 8
    """The longest round timeout, as a multiple of `round_timeout_ms`."""
    max_clock_drift_s: int = 15
    """Maximum time by which a proposal's timestamp may be ahead of a validator's clock.
    """
    gas_limit: int = 30_000_000
    """The block gas limit."""
    zero_base_fee: bool = False
    """Whether the base fee is always zero, which makes transactions free."""
    max_block_bytes: int = 4_000_000
    """Maximum size of a block's transactions. It may be at most 7,000,000."""
    build_time_ms: int = 1_000
    """The time that a proposer may spend executing transactions to build a block. The
    limit grows after failed consensus rounds.
    """
    min_validators: int = 1
    """Minimum number of validators. Votes cannot remove a validator if fewer would
    remain.
    """
    fork_schedule: tuple[ForkActivation, ...] = (ForkActivation(0, "osaka"),)
    """The hard forks with the block heights at which they start, in ascending order
    from height 0. This key is required.
    """
    allow_unprotected_txs: bool = False
    """Whether to accept legacy transactions without a chain id, which anyone can replay
    on any chain. Some contracts are deployed with such a transaction, so that they get
    the same address on every chain.
    """
    open_to_followers: bool = False
    """Whether anyone may connect a follower (a node that is not a validator) to the
    network. If false, only invited nodes may connect.
    """
    chain_id: int = 0
    """An optional copy of `config.chainId`. Setting it makes the genesis hash depend on
    the chain id, because `config.chainId` itself is not hashed.
    """
    max_code_bytes: int = 0
    """Maximum size of a contract's code; 0 selects the limit of EIP-170."""

    def canonical_json(self) -> bytes:
        """Return the canonical form for hashing: compact JSON with sorted keys."""
        table = self.to_json()
        return json.dumps(table, sort_keys=True, separators=(",", ":")).encode()

    def to_json(self) -> dict[str, Any]:
        """Return these settings as the genesis file's `config.qbft` object.

        Optional fields are omitted when they are not set, so that networks created
        without those fields keep their genesis hash.
        """
        table = asdict(self)
        optional_fields = ("allow_unprotected_txs", "open_to_followers", "chain_id")
        for name in (*optional_fields, "max_code_bytes"):
            if not table[name]:
                del table[name]
        return table

    @property
    def digest(self) -> Hash32:
        """The hash of these settings, which block 0 has as its prevRandao."""
        return keccak256(self.canonical_json())

    @property
    def initial_evm_rules(self) -> EvmRules:
        """The EVM rules of the first entry in the fork schedule."""
        return genesis_evm_rules(self.fork_schedule, self.max_code_bytes)

    @property
    def header_rules(self) -> HeaderRules:
        """The parameters for validating headers."""
        return HeaderRules(self.gas_limit, self.zero_base_fee, self.max_clock_drift_s)


NEW_NETWORK_CONSENSUS_CONFIG = ConsensusConfig(gathering_ms=0, min_block_interval_ms=1)
"""The settings with which local networks are created. The defaults of `ConsensusConfig`
cannot change, because they are part of the hash of a genesis file that omits a key. The
exception is `fork_schedule`, which no file may omit.
"""
LOCAL_CHAIN_ID = 7101
"""The chain id of networks that only their own machine can reach."""
OWN_CHAIN_IDS = range(10**9, 2 * 10**9)
"""The chain ids of other networks. Hardly any public chain uses them, and the `v` of an
EIP-155 signature still fits into the 32 bits that hardware wallets have for it.
"""


def derive_chain_id(seed: bytes) -> int:
    """Return a chain id that depends only on `seed`. With an id of its own, a network
    refuses transactions that were signed for another one.
    """
    return OWN_CHAIN_IDS[int.from_bytes(keccak256(seed)) % len(OWN_CHAIN_IDS)]


@dataclass(frozen=True)
class Genesis:
    """A parsed genesis file; `header` is block 0."""

    chain_id: int
    consensus: ConsensusConfig
    alloc: Mapping[Address, GenesisAccount]
    timestamp: int
    base_fee_per_gas: int
    chain_restarts: tuple[ChainRestartRecord, ...] = ()
    trusted_chain_restart_hashes: frozenset[Hash32] = frozenset()
    """The hashes of additional chain restarts that the user has chosen to trust.

    After too many validator keys are lost, the remaining validators can restart the
    chain with a `ChainRestartRecord` record. A record listed here is trusted even if
    the genesis file does not contain it.
    """
    validators: ValidatorSet = field(init=False, repr=False)
    _state_root: Hash32 | None = field(
        default=None, init=False, repr=False, compare=False
    )

    def __post_init__(self) -> None:
        contract = self.alloc.get(VALIDATOR_CONTRACT_ADDRESS)
        storage = contract.storage if contract else {}
        stored_members = read_validators(lambda slot: storage.get(slot, 0))
        if not stored_members:
            raise GenesisError("the validator contract in `alloc` names no validators")
        object.__setattr__(
            self, "validators", ValidatorSet.from_addresses(stored_members)
        )
        # The root is computed later, when the caller may have changed its mapping.
        object.__setattr__(self, "alloc", dict(self.alloc))

    def state_root(self, progress: ProgressCallback | None = None) -> Hash32:
        """Return the root of the initial state, which only the first call computes."""
        root = self._state_root or compute_state_root(self.alloc, progress)
        object.__setattr__(self, "_state_root", root)
        return root

    @property
    def digest(self) -> Hash32:
        """The genesis hash."""
        return self.header.digest

    @cached_property
    def header(self) -> Header:
        """The header of block 0."""
        return Header(
            parent_hash=ZERO_HASH,
            coinbase=ZERO_ADDRESS,
            state_root=self.state_root(logger.info),
            transactions_root=EMPTY_TRIE_ROOT,
            receipts_root=EMPTY_TRIE_ROOT,
            logs_bloom=bytes(256),
            number=0,
            gas_limit=self.consensus.gas_limit,
            gas_used=0,
            timestamp=self.timestamp,
            extra_data=self.validators.digest,
            prev_randao=self.consensus.digest,
            base_fee_per_gas=self.base_fee_per_gas,
        )

    def to_json(self) -> dict[str, Any]:
        """Return the content of the genesis file, as `parse_genesis` reads it.

        `chandlery init` and `chandlery genesis agree` write `genesis.json`, and every
        node of a network has the same copy. Its format extends geth's. Do not edit it;
        use `chandlery changes` to change the settings of a running network. Numbers may
        be JSON numbers, or decimal or hex strings.

        - `config.chainId`: the EIP-155 chain id.
        - `config.qbft`: the consensus settings.
        - `config.continued`: the records that `chandlery genesis continue` added, if
          any.
        - `alloc`: the initial accounts by address, including the system contracts. The
          validator contract's storage holds the initial validators.
        - `timestamp`: the Unix time of block 0. Validators produce no block before it.
        - `baseFeePerGas`: the base fee of block 0, in wei.
        - `gasLimit`: a copy of `config.qbft.gas_limit` for other tools; nodes ignore
          it.
        - `difficulty`: always zero; nodes ignore it.
        - `mixHash`: the hash of `config.qbft`, which nodes check.
        - `extraData`: the hash of the initial validator set, which nodes check.
        """
        return {
            "config": self._config_json(),
            "timestamp": hex(self.timestamp),
            "gasLimit": hex(self.consensus.gas_limit),
            "baseFeePerGas": hex(self.base_fee_per_gas),
            "difficulty": "0x0",
            "mixHash": "0x" + self.consensus.digest.hex(),
            "extraData": "0x" + self.validators.digest.hex(),
            "alloc": {
                to_checksum_address(address): _account_json(account)
                for address, account in sorted(self.alloc.items())
            },
        }

    @property
    def is_agreed(self) -> bool:
        """Whether independent operators made this genesis with `genesis agree`. Only
        that command copies the chain id into the consensus settings.
        """
        return bool(self.consensus.chain_id)

    @cached_property
    def encoded(self) -> bytes:
        """The content of genesis.json."""
        return json.dumps(self.to_json(), indent=1).encode() + b"\n"

    def _config_json(self) -> dict[str, Any]:
        records = [record.to_json() for record in self.chain_restarts]
        config: dict[str, Any] = {
            "chainId": self.chain_id,
            "qbft": self.consensus.to_json(),
        }
        return {**config, "continued": records} if records else config


def parse_genesis(
    text: str | bytes,
    name: str = "genesis file",
    forks: Iterable[str] = HARDFORKS_FOR_NEW_NETWORKS,
    state_root: Hash32 | None = None,
) -> Genesis:
    """Parse and validate a genesis file. Raises GenesisError.

    `name` identifies the file in error messages, and `forks` lists the allowed forks.
    `state_root` is the root of the file's accounts, if it was computed before.
    """
    try:
        data = parse_json(text, name)
    except UnreadableInputError as error:
        raise GenesisError(str(error)) from None
    try:
        config = _require_config_with_qbft(_require_object(data, "the file"))
        genesis = Genesis(
            chain_id=_parse_int(_require_field(config, "chainId"), "config.chainId"),
            consensus=_parse_consensus(_require_object(config["qbft"], "config.qbft")),
            alloc=parse_alloc(_require_object(_require_field(data, "alloc"), "alloc")),
            timestamp=_parse_int(_require_field(data, "timestamp"), "timestamp"),
            base_fee_per_gas=_parse_int(
                _require_field(data, "baseFeePerGas"), "baseFeePerGas"
            ),
        )
        _validate_genesis(genesis, data, forks)
        # These fields are set in place, because a copy would compute its root again.
        object.__setattr__(genesis, "_state_root", state_root)
        restarts = _parse_chain_restarts(config, genesis.digest)
        object.__setattr__(genesis, "chain_restarts", restarts)
    except ValueError as error:
        raise GenesisError(f"{name}: {error}") from None
    return genesis


def _parse_chain_restarts(
    config: Mapping[str, Any], genesis_hash: Hash32
) -> tuple[ChainRestartRecord, ...]:
    """Parse `config.continued` of the genesis file. Raises ValueError.

    Each entry records one restart of the chain after too many validator keys were lost.
    """
    restarts = []
    for record in config.get("continued", ()):
        try:
            restart = ChainRestartRecord(
                genesis_hash,
                int(record["block"]),
                Hash32(bytes.fromhex(record["hash"].removeprefix("0x"))),
                ValidatorSet.from_addresses(_parse_addresses(record["validators"])),
                tuple(_parse_addresses(record["lost"])),
            )
        except (LookupError, TypeError, AttributeError, ValueError) as error:
            raise ValueError(f"config.continued: {error!r}") from None
        if restart.to_json() != record:
            raise ValueError("config.continued: the file was edited")
        restarts.append(restart)
    return tuple(restarts)


def _parse_addresses(texts: Sequence[str]) -> list[Address]:
    return [Address(bytes.fromhex(text.removeprefix("0x"))) for text in texts]


def load_genesis(directory: Path) -> Genesis:
    """Load genesis.json from a node or network directory. Raises GenesisError."""
    path = directory / "genesis.json"
    if not path.exists():
        raise GenesisError(
            f"{path} is missing: copy it from another node of the network"
        )
    try:
        content = read_bytes(path, MAX_GENESIS_FILE_BYTES)
    except UnreadableInputError as error:
        raise GenesisError(str(error)) from None
    root = _cached_state_root(directory, content)
    return parse_genesis(content, str(path), state_root=root)


def save_genesis(directory: Path, genesis: Genesis) -> None:
    """Write genesis.json into a directory, and keep a backup of a different one."""
    write_with_backup(directory / "genesis.json", genesis.encoded)
    if len(genesis.encoded) >= MIN_BYTES_TO_CACHE_STATE_ROOT:
        entry = _state_root_cache_entry(genesis.state_root(), genesis.encoded)
        write_durably(directory / STATE_ROOT_CACHE_FILE, entry, 0o644)


def _state_root_cache_entry(root: Hash32, content: bytes) -> bytes:
    return root + hashlib.sha256(root + content).digest()


def _cached_state_root(directory: Path, content: bytes) -> Hash32 | None:
    try:
        entry = (directory / STATE_ROOT_CACHE_FILE).read_bytes()
    except OSError:
        return None  # The root is then computed again.
    root = Hash32(entry[:32])
    return root if entry == _state_root_cache_entry(root, content) else None


def _validate_genesis(
    genesis: Genesis, data: Mapping[str, Any], forks: Iterable[str]
) -> None:
    """Raise ValueError if the fields of the genesis file are inconsistent."""
    schedule = genesis.consensus.fork_schedule
    heights = [entry.height for entry in schedule]
    if not heights or heights[0] != 0 or heights != sorted(set(heights)):
        raise ValueError(
            "fork_schedule must start at height 0 and be in ascending order"
        )
    for entry in schedule:
        if entry.fork not in forks:
            raise ValueError(f"unknown fork {entry.fork!r}")
    for name, actual in (
        ("mixHash", genesis.consensus.digest),
        ("extraData", genesis.validators.digest),
    ):
        if name in data and _parse_bytes(data[name], name) != actual:
            raise ValueError(
                f"{name} does not match config.qbft and alloc, so the file was edited: "
                "create a new network with `chandlery init`"
            )
    if genesis.consensus.chain_id not in (0, genesis.chain_id):
        raise ValueError(
            f"config.chainId is {genesis.chain_id} but config.qbft.chain_id is "
            f"{genesis.consensus.chain_id}: the file was edited"
        )
    limit = genesis.consensus.gas_limit
    if _parse_int(data.get("gasLimit", limit), "gasLimit") != limit:
        # Only warn about the mismatch, because existing networks have genesis files in
        # which the two gas limits differ.
        logger.warning(
            "gasLimit is ignored: the limit in config.qbft applies (%d)", limit
        )
    if genesis.consensus.max_block_bytes > MAX_BLOCK_BYTES:
        raise ValueError(f"max_block_bytes is above {MAX_BLOCK_BYTES}")


def _require_config_with_qbft(data: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the genesis file's `config` object. Raise ValueError if it lacks
    chandlery's consensus settings, as another client's file would.
    """
    config = data.get("config")
    config = config if isinstance(config, dict) else {}
    qbft = config.get("qbft")
    if isinstance(qbft, dict) and "fork_schedule" in qbft:
        return config
    kind = "not a genesis file"
    if "chainId" in config:
        kind = "a genesis file of another client, such as geth or Besu"
    raise ValueError(
        f"it is {kind}: config.qbft is missing or was not written by `chandlery init`"
    )


def _parse_consensus(table: Mapping[str, Any]) -> ConsensusConfig:
    """Parse `config.qbft` into a ConsensusConfig. Raises ValueError."""
    defaults: dict[str, Any] = {f.name: f.default for f in fields(ConsensusConfig)}
    _reject_unknown_fields(table, defaults, "config.qbft")
    schedule = _require_field(table, "fork_schedule")
    if not isinstance(schedule, list):
        raise ValueError("config.qbft.fork_schedule: expected a list")
    values: dict[str, Any] = {"fork_schedule": tuple(map(_parse_fork_entry, schedule))}
    for name, value in table.items():
        if name == "fork_schedule":
            continue
        if isinstance(defaults[name], bool):
            if not isinstance(value, bool):
                raise ValueError(f"config.qbft.{name}: expected true or false")
            values[name] = value
        else:
            values[name] = _parse_int(value, f"config.qbft.{name}")
    return ConsensusConfig(**values)


def _parse_fork_entry(entry: object) -> ForkActivation:
    table = _require_object(entry, "config.qbft.fork_schedule")
    _reject_unknown_fields(table, ("height", "fork"), "config.qbft.fork_schedule")
    return ForkActivation(
        _parse_int(_require_field(table, "height"), "height"),
        str(_require_field(table, "fork")),
    )


def parse_alloc(table: Mapping[str, Any]) -> dict[Address, GenesisAccount]:
    """Parse the accounts of a genesis file. Raises ValueError."""
    accounts: dict[Address, GenesisAccount] = {}
    for text, account in table.items():
        try:
            address = parse_address(text)
        except ValueError as error:
            # Text that is much longer than an address may be a private key.
            key = text if len(text) <= 50 else f"account {len(accounts) + 1}"
            raise ValueError(f"alloc: {key}: {error}") from None
        if address in accounts:
            raise ValueError(f"alloc: {text} is listed twice")
        accounts[address] = _parse_account(
            _require_object(account, f"alloc.{text}"), f"alloc.{text}"
        )
    return accounts


def _parse_account(data: Mapping[str, Any], key_path: str) -> GenesisAccount:
    # Genesis files of other clients annotate accounts with these fields. They are
    # accepted and ignored.
    ignored_fields = ("comment", "privateKey", "secretKey")
    _reject_unknown_fields(data, (*GenesisAccount.__slots__, *ignored_fields), key_path)
    storage = _require_object(data.get("storage", {}), f"{key_path}.storage")
    return GenesisAccount(
        balance=_parse_int(data.get("balance", 0), f"{key_path}.balance"),
        nonce=_parse_int(data.get("nonce", 0), f"{key_path}.nonce"),
        code=_parse_bytes(data.get("code", "0x"), f"{key_path}.code"),
        storage={
            _parse_int(slot, f"{key_path}.storage"): _parse_int(
                value, f"{key_path}.storage"
            )
            for slot, value in storage.items()
        },
    )


def _account_json(account: GenesisAccount) -> dict[str, Any]:
    data: dict[str, Any] = {"balance": hex(account.balance)}
    if account.nonce:
        data["nonce"] = hex(account.nonce)
    if account.code:
        data["code"] = "0x" + account.code.hex()
    if account.storage:
        data["storage"] = {
            f"0x{slot:064x}": f"0x{value:064x}"
            for slot, value in sorted(account.storage.items())
        }
    return data


def _require_object(value: object, key_path: str) -> Mapping[str, Any]:
    if not isinstance(value, dict):
        raise ValueError(f"{key_path}: expected a JSON object")
    return value


def _require_field(table: Mapping[str, Any], name: str) -> Any:
    if name not in table:
        suggestion = did_you_mean_hint(name, table)
        hint = (
            f"; is it {suggestion.split()[-1]}" if suggestion.startswith("did") else ""
        )
        raise ValueError(f"{name} is missing{hint}")
    return table[name]


def _reject_unknown_fields(
    table: Iterable[str], allowed_names: Iterable[str], key_path: str
) -> None:
    for name in table:
        if name not in allowed_names:
            raise ValueError(
                f"{key_path}: unknown '{name[:40]}'; "
                f"{did_you_mean_hint(name, allowed_names)}"
            )


def _parse_int(value: object, key_path: str) -> int:
    """Parse a uint256 from a JSON number or a decimal or hex string."""
    if isinstance(value, str) and _NUMBER_PATTERN.fullmatch(value):
        value = int(value, 16 if "x" in value.lower() else 10)
    if (
        isinstance(value, float)
        and value.is_integer()
        and value <= MAX_EXACT_FLOAT_INTEGER
    ):
        value = int(value)  # Some tools write 7 as 7.0.
    if type(value) is not int or not 0 <= value < 2**256:
        raise ValueError(f'{key_path}: expected a whole number, such as 7 or "0x7"')
    return value


def _parse_bytes(value: object, key_path: str) -> bytes:
    try:
        return bytes.fromhex(str(value).removeprefix("0x"))
    except ValueError:
        raise ValueError(f"{key_path}: expected hex digits, such as 0x1f") from None


INITIAL_BASE_FEE = 1_000_000_000
MIN_VALIDATORS_SLOT = 65


def make_genesis(
    chain_id: int,
    validators: Iterable[Address],
    balances: Mapping[Address, int],
    consensus: ConsensusConfig,
    timestamp: int,
    exact_predeploys: bool = False,
) -> Genesis:
    """Return a genesis with the given balances and the system contracts.

    Balances are in wei and the timestamp is in seconds. Equal arguments give the same
    genesis hash in every release, so the default is `padded_predeploys`. Set
    `exact_predeploys` unless others must derive the same hash. Use `save_genesis` to
    save the result. Raises GenesisError.
    """
    alloc = {address: GenesisAccount(balance=wei) for address, wei in balances.items()}
    system_accounts = {
        entry.address: GenesisAccount(nonce=entry.nonce, code=entry.code)
        for entry in (predeploys() if exact_predeploys else padded_predeploys())
    }
    system_accounts[VALIDATOR_CONTRACT_ADDRESS] = GenesisAccount(
        nonce=1,
        code=validator_contract_code(),
        storage=initial_validator_contract_storage(
            validators, consensus.min_validators
        ),
    )
    for address, account in system_accounts.items():
        if address in alloc:
            raise GenesisError(
                f"0x{address.hex()} is a system contract and cannot be given a balance"
            )
        alloc[address] = account
    return Genesis(
        chain_id=chain_id,
        consensus=consensus,
        alloc=alloc,
        timestamp=timestamp,
        base_fee_per_gas=0 if consensus.zero_base_fee else INITIAL_BASE_FEE,
    )


def initial_validator_contract_storage(
    validators: Iterable[Address], minimum_size: int
) -> dict[int, int]:
    """Return the validator contract's initial storage. Raises GenesisError."""
    members = sorted(validators)
    if not 1 <= len(members) <= MAX_VALIDATORS:
        raise GenesisError(f"a network must have 1 to {MAX_VALIDATORS} validators")
    if len(set(members)) != len(members):
        raise GenesisError("a validator is listed twice")
    if not 1 <= minimum_size <= len(members):
        raise GenesisError(
            f"min_validators is {minimum_size}, but the network has {len(members)} "
            "validators"
        )
    slot_values = [int.from_bytes(member, "big") for member in members]
    if slot_values[0] == 0:
        raise GenesisError("the zero address cannot be a validator")
    return {
        0: len(slot_values),
        **{position: word for position, word in enumerate(slot_values, 1)},
        MIN_VALIDATORS_SLOT: minimum_size,
    }
