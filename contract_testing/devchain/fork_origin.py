"""The upstream (origin) chain of a fork: the forked block, its state and its history.

    settings = ForkSettings("http://127.0.0.1:8545", block=7)
    origin = UpstreamChain.open(ForkClient(settings))
    known = origin.fetch_missing_state(missing)

Responses about the forked block and earlier blocks are cached on disk under the forked
block's hash. A run asks the upstream node only which block it has at that height, and
works without it if it is offline. Methods block on network I/O, so call them on a
worker thread.
"""

import contextlib
import hashlib
import logging
import sqlite3
import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

import orjson

from chandlery.common.documents import user_cache_subfolder
from chandlery.common.ethereum import rlp
from chandlery.contract_testing.devchain.blocks import SealedBlock
from chandlery.contract_testing.devchain.fork_client import (
    ForkClient,
)
from chandlery.contract_testing.devchain.history import remine_block
from chandlery.node.chain.block import Header
from chandlery.node.chain.hardforks import Hardfork
from chandlery.node.chain.transaction import (
    ACCESS_LIST_TX_TYPE,
    DYNAMIC_FEE_TX_TYPE,
    LEGACY_TX_TYPE,
    SET_CODE_TX_TYPE,
)
from chandlery.node.execution.dev import (
    IMPERSONATED_TX_SUFFIX,
    DevExecutor,
    FetchedRemoteState,
    MissingRemoteState,
    RemoteAccount,
    RemoteChainError,
)
from chandlery.node.execution.executor import BlockInvalid
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.trie import EMPTY_TRIE_ROOT
from chandlery.node.primitives.types import ZERO_HASH, Address, Hash32
from chandlery.node.upstream.client import (
    NodeUnreachable,
    RpcFailure,
    RpcRequest,
)

CACHE_SCHEMA_SQL = """
CREATE TABLE IF NOT EXISTS answers (
  block INTEGER, question TEXT, answer TEXT NOT NULL, PRIMARY KEY (block, question)
) WITHOUT ROWID;
"""
CACHE_FORMAT_VERSION = 1
SQLITE_LOCK_TIMEOUT_S = 10.0

CacheScope = Hash32 | int
"""What a response is cached under. A block's hash holds responses that can never
change. A height holds the block that was last seen there, for use while offline.
"""

log = logging.getLogger("chandlery.dev")


def fork_cache_folder() -> Path:
    """Return the directory that holds the cache files of all forks."""
    return user_cache_subfolder("forks")


def cache_file_path(url: str) -> Path:
    """Return the path of the cache file for the node at `url`."""
    name = hashlib.sha256(url.encode()).hexdigest()[:32]
    return fork_cache_folder() / f"{name}.sqlite"


class ForkCache:
    """An on-disk cache of one node's responses about past blocks.

    Each URL has one SQLite file, named by the URL's hash because the URL may contain an
    API key. Several processes may share the file. If it cannot be used or `path` is
    None, nothing is cached.
    """

    def __init__(self, path: Path | None) -> None:
        self._lock = threading.Lock()
        self._db: sqlite3.Connection | None = None
        self.path = path
        if path is None:
            return
        try:
            self._db = _open_database(path)
        except sqlite3.DatabaseError as error:
            if isinstance(error, sqlite3.OperationalError):
                self._disable_cache(error)
                return
            path.unlink()  # The file is corrupt, so a new cache replaces it.
            self._db = _open_database(path)
        except OSError as error:
            self._disable_cache(error)

    def close(self) -> None:
        """Close the database."""
        with self._lock:
            if self._db is not None:
                self._db.close()
            self._db = None

    def get_results(
        self, block: CacheScope, questions: Sequence[RpcRequest]
    ) -> list[bytes | None]:
        """Return each request's cached result as JSON, or None if it is not cached."""
        query = "SELECT answer FROM answers WHERE block = ? AND question = ?"
        responses: list[bytes | None] = []
        for request in questions:
            rows = self._query_rows(query, (block, _cache_key(request)))
            responses.append(rows[0][0].encode() if rows else None)
        return responses

    def put_results(
        self, block: CacheScope, answers: Iterable[tuple[RpcRequest, Any]]
    ) -> None:
        """Cache pairs of a request and its result under `block`."""
        rows = [
            (block, _cache_key(request), orjson.dumps(result).decode())
            for request, result in answers
        ]
        with self._lock:
            if self._db is None or not rows:
                return
            try:
                with self._db:
                    insert = "INSERT OR REPLACE INTO answers VALUES (?, ?, ?)"
                    self._db.executemany(insert, rows)
            except sqlite3.Error as error:
                self._disable_cache(error)

    def cached_results_for_block(
        self, block: Hash32, methods: Iterable[str]
    ) -> Iterator[tuple[RpcRequest, Any]]:
        """Yield the requests and results of `methods` that are cached for `block`."""
        query = (
            "SELECT question, answer FROM answers "
            "WHERE block = ? AND question BETWEEN ? AND ?"
        )
        # Query only each method's key range, so that large cached logs and traces are
        # not read.
        for name in methods:
            start = f'["{name}"'
            for request, result in self._query_rows(query, (block, start, start + "~")):
                method, params = orjson.loads(request)
                yield (method, params), orjson.loads(result)

    def has_accounts_for_block(self, block: Hash32) -> bool:
        """Return whether any account is cached for `block`."""
        query = "SELECT 1 FROM answers WHERE block = ? AND question LIKE ? LIMIT 1"
        return bool(self._query_rows(query, (block, '["eth_getBalance"%')))

    def highest_block_number(self) -> int | None:
        """Return the highest block number with a cache entry, or None."""
        query = "SELECT max(block) FROM answers WHERE block BETWEEN 0 AND ?"
        [(block,)] = self._query_rows(query, (2**63 - 1,)) or [(None,)]
        return cast("int | None", block)

    def forget_block(self, digest: Hash32) -> None:
        """Delete the responses about a block that its chain has replaced."""
        with self._lock:
            if self._db is not None:
                try:
                    with self._db:
                        self._db.execute(
                            "DELETE FROM answers WHERE block = ?", (digest,)
                        )
                except sqlite3.Error as error:
                    self._disable_cache(error)

    def _query_rows(self, query: str, values: tuple[Any, ...]) -> list[Any]:
        with self._lock:
            if self._db is None:
                return []
            try:
                return self._db.execute(query, values).fetchall()
            except sqlite3.Error as error:
                self._disable_cache(error)
                return []

    def _disable_cache(self, error: Exception) -> None:
        log.warning("fork: the disk cache is disabled: %s: %s", self.path, error)
        if self._db is not None:
            self._db.close()
        self._db = None


def _open_database(path: Path) -> sqlite3.Connection:
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    db = sqlite3.connect(path, timeout=SQLITE_LOCK_TIMEOUT_S, check_same_thread=False)
    try:
        db.execute("PRAGMA journal_mode = WAL")
        db.execute("PRAGMA synchronous = NORMAL")
        db.executescript(CACHE_SCHEMA_SQL)
        if db.execute("PRAGMA user_version").fetchone()[0] < CACHE_FORMAT_VERSION:
            _move_responses_from_heights_to_hashes(db)
    except sqlite3.Error:
        db.close()
        raise
    return db


def _move_responses_from_heights_to_hashes(db: sqlite3.Connection) -> None:
    """Upgrade a file of format 0, which keeps all responses under the block's height,
    and may hold nulls for state that the node had pruned.
    """
    query = "SELECT answer FROM answers WHERE block = ? AND question = ?"
    with db:
        db.execute("DELETE FROM answers WHERE answer = 'null'")
        heights = "SELECT DISTINCT block FROM answers WHERE typeof(block) = 'integer'"
        for (height,) in db.execute(heights).fetchall():
            key = _cache_key(_make_block_request(height))
            for (block,) in db.execute(query, (height, key)).fetchall():
                if (digest := _hash_of_block(orjson.loads(block))) is None:
                    continue
                move = "UPDATE OR REPLACE answers SET block = ? WHERE block = ?"
                db.execute(move, (digest, height))
                db.execute("INSERT INTO answers VALUES (?, ?, ?)", (height, key, block))
        db.execute(f"PRAGMA user_version = {CACHE_FORMAT_VERSION}")


def _cache_key(request: RpcRequest) -> str:
    return orjson.dumps(request, option=orjson.OPT_SORT_KEYS).decode()


BLOB_TRANSACTION_TYPE = 3
FEE_FIELDS_BY_TRANSACTION_TYPE: dict[int, Sequence[str]] = {
    LEGACY_TX_TYPE: ("gasPrice",),
    ACCESS_LIST_TX_TYPE: ("gasPrice",),
    DYNAMIC_FEE_TX_TYPE: ("maxPriorityFeePerGas", "maxFeePerGas"),
    SET_CODE_TX_TYPE: ("maxPriorityFeePerGas", "maxFeePerGas"),
}
"""The fee fields of each transaction type that can be replayed."""


@dataclass(frozen=True, slots=True)
class PartialBlockReplay:
    """The first transactions of an upstream block, for forking in the middle of it.

    The transactions are re-executed on the parent block with their original timestamp,
    base fee and coinbase. They keep their hashes in the resulting block.
    """

    header: Header
    """The upstream block's header, converted to the local header type."""
    transactions: tuple[bytes, ...]

    def run(self, executor: DevExecutor, parent: Header) -> SealedBlock:
        """Build and commit the block. Blocks on network I/O. Raises
        RemoteChainError.
        """
        try:
            return remine_block(executor, parent, self.header, self.transactions)
        except BlockInvalid as error:
            raise RemoteChainError(
                f"the transactions up to the fork point cannot be replayed ({error}): "
                "fork their block with --fork-block, or choose the --hardfork that "
                "applied to it"
            ) from None


def encode_transactions(transactions: Sequence[Mapping[str, Any]]) -> tuple[bytes, ...]:
    """Convert transactions from JSON to raw bytes, omitting unsupported types.

    Raises RemoteChainError if the last transaction has an unsupported type, and
    KeyError, TypeError or ValueError for malformed JSON.
    """
    *earlier_txs, last = transactions
    tx_type = _transaction_type(last)
    if tx_type not in FEE_FIELDS_BY_TRANSACTION_TYPE:
        raise RemoteChainError(
            f"the transaction to fork at is of type {tx_type:#x}, which cannot be "
            "replayed: use the one before it, or fork its block with --fork-block"
        )
    raw_txs = []
    for tx in (*earlier_txs, last):
        tx_type = _transaction_type(tx)
        if tx_type in FEE_FIELDS_BY_TRANSACTION_TYPE:
            raw_txs.append(encode_transaction(tx, tx_type))
            if keccak256(raw_txs[-1]) != _hex_to_bytes(tx["hash"]):
                raise ValueError(f"transaction {tx['hash']} does not match its hash")
        elif tx_type == BLOB_TRANSACTION_TYPE:
            # Replay it as an EIP-1559 transaction, without blobs.
            log.warning("fork: %s runs without its blobs", tx["hash"])
            sender = _hex_to_bytes(tx["from"]).lstrip(b"\0")
            raw_txs.append(
                _encode_typed_transaction(
                    tx, DYNAMIC_FEE_TX_TYPE, [b"", sender, IMPERSONATED_TX_SUFFIX]
                )
            )
        else:
            log.warning("fork: %s of type %#x is left out", tx["hash"], tx_type)
    return tuple(raw_txs)


def _transaction_type(tx: Mapping[str, Any]) -> int:
    """Return a JSON transaction's type. Old nodes omit it for legacy transactions."""
    return _hex_to_int(tx.get("type") or "0x0")


def encode_transaction(tx: Mapping[str, Any], kind: int) -> bytes:
    """Return the raw, signed encoding of a JSON transaction.

    Raises KeyError, TypeError or ValueError.
    """
    signature = [_hex_to_rlp_int(tx["r"]), _hex_to_rlp_int(tx["s"])]
    if kind == LEGACY_TX_TYPE:
        return rlp.encode(
            [
                *_common_transaction_fields(tx, kind),
                _hex_to_rlp_int(tx["v"]),
                *signature,
            ]
        )
    # Older nodes send `v` instead of `yParity`.
    parity = tx["v"] if tx.get("yParity") is None else tx["yParity"]
    return _encode_typed_transaction(tx, kind, [_hex_to_rlp_int(parity), *signature])


def _encode_typed_transaction(
    tx: Mapping[str, Any], tx_type: int, signature: list[rlp.RlpItem]
) -> bytes:
    access_list: list[rlp.RlpItem] = [
        [
            _hex_to_bytes(entry["address"]),
            [_hex_to_bytes(key) for key in entry["storageKeys"]],
        ]
        for entry in tx.get("accessList") or ()
    ]
    fields: list[rlp.RlpItem] = [
        _hex_to_rlp_int(tx["chainId"]),
        *_common_transaction_fields(tx, tx_type),
        access_list,
    ]
    if tx_type == SET_CODE_TX_TYPE:
        fields.append(
            [_authorization_rlp_fields(auth) for auth in tx["authorizationList"]]
        )
    return bytes([tx_type]) + rlp.encode([*fields, *signature])


def _common_transaction_fields(
    tx: Mapping[str, Any], tx_type: int
) -> list[rlp.RlpItem]:
    """Return the fields that all transaction types share, in encoding order."""
    fees = [
        _hex_to_rlp_int(tx[name]) for name in FEE_FIELDS_BY_TRANSACTION_TYPE[tx_type]
    ]
    to = _hex_to_bytes(tx.get("to") or "0x")
    value = _hex_to_rlp_int(tx["value"])
    data = _hex_to_bytes(tx["input"])
    return [
        _hex_to_rlp_int(tx["nonce"]),
        *fees,
        _hex_to_rlp_int(tx["gas"]),
        to,
        value,
        data,
    ]


def _authorization_rlp_fields(fields: Mapping[str, Any]) -> list[rlp.RlpItem]:
    parity = fields.get("yParity", fields.get("v"))
    return [
        _hex_to_rlp_int(fields["chainId"]),
        _hex_to_bytes(fields["address"]),
        _hex_to_rlp_int(fields["nonce"]),
        _hex_to_rlp_int(parity),
        _hex_to_rlp_int(fields["r"]),
        _hex_to_rlp_int(fields["s"]),
    ]


def _hex_to_int(text: Any) -> int:
    return int(text, 16)


def _hex_to_rlp_int(text: Any) -> bytes:
    return rlp.from_int(_hex_to_int(text))


def _hex_to_bytes(text: str) -> bytes:
    return bytes.fromhex(text[2:])


PLACEHOLDER_BLOCK_NUMBER = -1
"""A placeholder block number for the cache. It is used for responses that do not depend
on a block, such as the chain id.
"""
DEFAULT_BASE_FEE = 10**9
"""The base fee assumed for an upstream block that has none."""
MAX_UINT64 = 2**64 - 1
LATEST_BLOCK_TAG = "latest"
BYTECODE_TO_DETECT_CLZ_OPCODE = "0x60011e60005260206000f3"
"""Contract creation code that runs the CLZ (count leading zeros) opcode on 1. It is
used to test whether the upstream chain supports that opcode.
"""


class UpstreamChain:
    """The forked block with its state and history. Create it with `open`."""

    def __init__(self, client: ForkClient, cache: ForkCache) -> None:
        self.client = client
        self._cache = cache
        self._is_block_hash_unconfirmed = False
        """Whether only the cache vouches for the forked block."""
        self._was_offline_at_start = False
        self._partial_block_replay: PartialBlockReplay | None = None
        self.chain_id = self.l1_block_number_offset = 0
        self.fork_block_header = header_from_json({"hash": "0x" + "00" * 32})

    @classmethod
    def open(cls, client: ForkClient) -> UpstreamChain:
        """Look up the block to fork and return its chain. Raises RemoteChainError."""
        settings = client.settings
        cache = ForkCache(cache_file_path(settings.url) if settings.caches else None)
        upstream = cls(client, cache)
        try:
            number = settings.block
            if settings.transaction_hash is not None:
                number = upstream._prepare_partial_block_replay(
                    settings.transaction_hash
                )
            if number is None:
                number, block = upstream._latest_block()
            else:
                block = upstream._request_current(_make_block_request(number), number)
            upstream._adopt_fork_block(number, block)
            upstream.chain_id = settings.chain_id or upstream._find_chain_id()
        except BaseException:
            upstream.close()
            raise
        return upstream

    def close(self) -> None:
        """Close the connection and the cache."""
        self.client.close()
        self._cache.close()

    @property
    def fork_block_number(self) -> int:
        """The height of the forked block."""
        return self.fork_block_header.number

    def _latest_block(self) -> tuple[int, Any]:
        """Return the upstream head's number and the head, or the latest cached block if
        the node is offline.
        """
        try:
            [block] = self.client.request_batch(
                [("eth_getBlockByNumber", [LATEST_BLOCK_TAG, False])]
            )
        except NodeUnreachable as error:
            number = self._cache.highest_block_number()
            if number is None:
                raise
            log.warning("fork: %s; continuing offline at block %d", error, number)
            self._was_offline_at_start = True
            return number, self._request_current(_make_block_request(number), number)
        if not isinstance(block, Mapping):
            raise self._bad_response_error("eth_getBlockByNumber", block)
        with self._translate_parse_errors("eth_getBlockByNumber", block):
            return int(block["number"], 16), block

    def _request_current(self, request: RpcRequest, scope: CacheScope) -> Any:
        """Return a result that a reset of the upstream chain would change. The cache
        supplies it only if the node cannot. Raises RemoteChainError.
        """
        [cached] = self._cache.get_results(scope, [request])
        if cached and self._was_offline_at_start:
            return orjson.loads(cached)
        try:
            [result] = self.client.request_batch([request])
        except NodeUnreachable as error:
            if not cached:
                raise
            log.warning("fork: %s; continuing offline", error)
            self._was_offline_at_start = True
            return orjson.loads(cached)
        if cached and isinstance(result, RpcFailure):
            return orjson.loads(cached)  # The node may have pruned it.
        return result

    def _adopt_fork_block(self, number: int, block: Any) -> None:
        """Make `block` the forked block, and cache it as the one at its height."""
        if block is None:
            raise RemoteChainError(
                f"the chain at {self.client.masked_url} has no block {number}: pass an "
                "existing block as --fork-block, or omit it to fork the latest"
            )
        if isinstance(block, RpcFailure):
            raise self.missing_state_error(block, number)
        with self._translate_parse_errors("eth_getBlockByNumber", block):
            if self._partial_block_replay is None:
                self.l1_block_number_offset = _l1_block_number_offset(block)
            self.fork_block_header = header_from_json(block)
        self._is_block_hash_unconfirmed = self._was_offline_at_start
        request, digest = _make_block_request(number), self.fork_block_header.digest
        [cached] = self._cache.get_results(number, [request])
        replaced = _hash_of_block(orjson.loads(cached)) if cached else None
        if replaced is not None and replaced != digest:
            self._cache.forget_block(replaced)
        for scope in (digest, number):
            self._cache.put_results(scope, [(request, block)])

    def _prepare_partial_block_replay(self, tx_hash: str) -> int:
        """Prepare a fork that starts right after `tx_hash`.

        Fetch the transactions that must be replayed from its block. Return the number
        of that block's parent.
        """
        request: RpcRequest = "eth_getTransactionByHash", [tx_hash]
        tx_json = self._request_current(request, PLACEHOLDER_BLOCK_NUMBER)
        if isinstance(tx_json, RpcFailure):
            raise self._bad_response_error(request[0], tx_json)
        if tx_json is None or tx_json.get("blockHash") is None:
            raise RemoteChainError(
                f"the chain at {self.client.masked_url} has no block with the "
                f"transaction {tx_hash}: is it on another chain, or still pending?"
            )
        self._cache.put_results(PLACEHOLDER_BLOCK_NUMBER, [(request, tx_json)])
        request = "eth_getBlockByHash", [tx_json["blockHash"], True]
        [block] = self.request_batch_with_cache([request], PLACEHOLDER_BLOCK_NUMBER)
        with self._translate_parse_errors(request[0], block):
            end = [tx["hash"] for tx in block["transactions"]].index(
                tx_json["hash"]
            ) + 1
            fee = block.get("baseFeePerGas") or "0x0"
            header = header_from_json({**block, "baseFeePerGas": fee})
            self.l1_block_number_offset = _l1_block_number_offset(block)
            self._partial_block_replay = PartialBlockReplay(
                header, encode_transactions(block["transactions"][:end])
            )
        return header.number - 1

    def replay_block_up_to_fork_point(
        self, executor: DevExecutor
    ) -> SealedBlock | None:
        """Replay the upstream block up to the transaction at which the fork starts.

        Return the resulting block, or None if the fork does not start at a transaction.
        A replay sets the executor's chain id to that of the upstream chain. Raises
        RemoteChainError.
        """
        if self._partial_block_replay is None:
            return None
        if (
            self._partial_block_replay.header.parent_hash
            != self.fork_block_header.digest
        ):
            raise RemoteChainError(
                f"the chain at {self.client.masked_url} has replaced the block of the "
                "transaction to fork at: start the fork again"
            )
        executor.set_chain_id(self.chain_id)
        return self._partial_block_replay.run(executor, self.fork_block_header)

    def detect_hardfork(self) -> Hardfork:
        """Guess the upstream chain's hard fork by testing for Osaka's CLZ opcode.

        Return Osaka if the opcode works, and otherwise Prague. Prague can run the
        contracts of all earlier hard forks.

        The cache may hold the forked block's state but no test result. In that case
        Prague is assumed, so that a cached run needs no network.
        """
        request: RpcRequest = (
            "eth_call",
            [{"data": BYTECODE_TO_DETECT_CLZ_OPCODE}, hex(self.fork_block_number)],
        )
        [cached] = self._cache.get_results(self.fork_block_header.digest, [request])
        result = None if cached is None else orjson.loads(cached)
        if cached is None and not self._cache.has_accounts_for_block(
            self.fork_block_header.digest
        ):
            [result] = self.request_batch_with_cache([request])
        return Hardfork.OSAKA if result == f"0x{255:064x}" else Hardfork.PRAGUE

    def _find_chain_id(self) -> int:
        request: RpcRequest = "eth_chainId", []
        result = self._request_current(request, PLACEHOLDER_BLOCK_NUMBER)
        with self._translate_parse_errors("eth_chainId", result):
            chain_id = int(result, 16)
        self._cache.put_results(PLACEHOLDER_BLOCK_NUMBER, [(request, result)])
        return chain_id

    def request_batch_with_cache(
        self, questions: Sequence[RpcRequest], block: int | None = None
    ) -> list[Any]:
        """Return each request's result or RpcFailure, from the cache where possible.

        All requests must be about immutable blocks. Failures and null results are not
        cached. Raises RemoteChainError.
        """
        scope = self.fork_block_header.digest if block is None else block
        hits = self._cache.get_results(scope, questions)
        uncached = [r for r, hit in zip(questions, hits, strict=True) if hit is None]
        if not uncached:
            return [orjson.loads(hit or b"") for hit in hits]
        results = self._request_upstream(uncached)
        new_entries = zip(uncached, results, strict=True)
        self._cache.put_results(
            scope, [pair for pair in new_entries if _is_cacheable(pair[1])]
        )
        new_results = iter(results)
        return [next(new_results) if hit is None else orjson.loads(hit) for hit in hits]

    def _request_upstream(self, requests: Sequence[RpcRequest]) -> list[Any]:
        """Send requests to the upstream node. If the fork began offline, the first
        batch also verifies that the node has the forked block.
        """
        if not self._is_block_hash_unconfirmed:
            return self.client.request_batch(requests)
        block, *results = self.client.request_batch(
            [_make_block_request(self.fork_block_number), *requests]
        )
        digest = "0x" + self.fork_block_header.digest.hex()
        if isinstance(block, Mapping) and block.get("hash") != digest:
            raise RemoteChainError(
                f"the chain at {self.client.masked_url} is not the one in the disk "
                f"cache: its block {self.fork_block_number} has a different hash. "
                "Start the fork again"
            )
        self._is_block_hash_unconfirmed = False
        return results

    # -- state

    def fetch_missing_state(self, missing: MissingRemoteState) -> FetchedRemoteState:
        """Fetch the state that an executor is missing. Raises RemoteChainError."""
        at_block = hex(self.fork_block_number)
        requests: list[RpcRequest] = []
        for address in missing.accounts:
            requests += _make_account_requests(address, at_block)
        for address, slot in missing.slots:
            params = ["0x" + address.hex(), f"0x{slot:064x}", at_block]
            requests.append(("eth_getStorageAt", params))
        requests += [
            _make_block_request(number) for number in missing.block_hash_heights
        ]
        results = self.request_batch_with_cache(requests)
        for result in results:
            if isinstance(result, RpcFailure):
                raise self.missing_state_error(result, self.fork_block_number)
            if result is None:  # Besu reports pruned state as null.
                raise self.missing_state_error(
                    RpcFailure(0, "its answer is null"), self.fork_block_number
                )
        return self._to_remote_state(zip(requests, results, strict=True))

    def cached_state(self) -> FetchedRemoteState:
        """Return the part of the forked block's state that is in the disk cache."""
        return self._to_remote_state(
            self._cache.cached_results_for_block(
                self.fork_block_header.digest, STATE_FETCH_RPC_METHODS
            )
        )

    def _to_remote_state(self, results: Any) -> FetchedRemoteState:
        fields: dict[Address, dict[str, str]] = {}
        slots: dict[tuple[Address, int], int] = {}
        digests: dict[int, Hash32] = {}
        at_block = hex(self.fork_block_number)
        for (method, params), result in results:
            if result is None:
                continue
            with self._translate_parse_errors(method, result):
                if method in ACCOUNT_FETCH_RPC_METHODS and params[1] == at_block:
                    fields.setdefault(_parse_address(params[0]), {})[method] = result
                elif method == "eth_getStorageAt" and params[2] == at_block:
                    slot_key = _parse_address(params[0]), int(params[1], 16)
                    slots[slot_key] = _parse_quantity(result)
                elif method == "eth_getBlockByNumber":
                    digests[int(params[0], 16)] = _parse_hash(result["hash"])
        accounts = {}
        for address, account_fields in fields.items():
            if len(account_fields) == len(ACCOUNT_FETCH_RPC_METHODS):
                with self._translate_parse_errors(
                    ACCOUNT_FETCH_RPC_METHODS[0], account_fields
                ):
                    accounts[address] = _parse_remote_account(account_fields)
        return FetchedRemoteState(accounts, slots, digests)

    # -- errors

    def missing_state_error(self, failure: RpcFailure, number: int) -> RemoteChainError:
        """Return the error for a node that lacks the state of block `number`."""
        return RemoteChainError(
            f"{self.client.masked_url} does not provide the state of block {number} "
            f"({failure.message}): use an archive node or a newer --fork-block"
        )

    def _bad_response_error(self, method: str, result: object) -> RemoteChainError:
        detail = result.message if isinstance(result, RpcFailure) else repr(result)
        return RemoteChainError(
            f"{self.client.masked_url} does not answer as an Ethereum node does: "
            f"{method} gave {detail:.80}"
        )

    @contextlib.contextmanager
    def _translate_parse_errors(self, method: str, result: object) -> Iterator[None]:
        try:
            yield
        except KeyError, TypeError, ValueError, AttributeError, OverflowError:
            raise self._bad_response_error(method, result) from None


def _is_cacheable(result: Any) -> bool:
    """Return whether a result can be cached. Errors and null may change later."""
    return result is not None and not isinstance(result, RpcFailure)


ACCOUNT_FETCH_RPC_METHODS = ("eth_getBalance", "eth_getTransactionCount", "eth_getCode")
STATE_FETCH_RPC_METHODS = (
    *ACCOUNT_FETCH_RPC_METHODS,
    "eth_getStorageAt",
    "eth_getBlockByNumber",
)


def _make_account_requests(address: Address, block: str) -> list[RpcRequest]:
    return [
        (method, ["0x" + address.hex(), block]) for method in ACCOUNT_FETCH_RPC_METHODS
    ]


def _parse_remote_account(account_fields: Mapping[str, str]) -> RemoteAccount:
    balance, nonce, code = (
        account_fields[method] for method in ACCOUNT_FETCH_RPC_METHODS
    )
    return RemoteAccount(
        _parse_quantity(nonce), _parse_quantity(balance), bytes.fromhex(code[2:])
    )


def _make_block_request(number: int) -> RpcRequest:
    return "eth_getBlockByNumber", [hex(number), False]


def _parse_address(text: str) -> Address:
    return Address(bytes.fromhex(text[2:]))


def _parse_quantity(text: str) -> int:
    """Parse a hex quantity. Some nodes write zero as "0x"."""
    return 0 if text == "0x" else int(text, 16)


def _hash_of_block(block: Any) -> Hash32 | None:
    """Return the hash of a JSON block, or None if the value is not a block."""
    with contextlib.suppress(KeyError, TypeError, ValueError):
        return _parse_hash(block["hash"])
    return None


def _parse_hash(text: str) -> Hash32:
    raw = bytes.fromhex(text[2:])
    if len(raw) != 32:
        raise ValueError("a hash has 32 bytes")
    return Hash32(raw)


def _l1_block_number_offset(block: Mapping[str, Any]) -> int:
    """Return the offset from a block's real number to Solidity's `block.number`.

    The offset is 0 except on Arbitrum, where `block.number` is the L1 block number.
    """
    l1_number = block.get("l1BlockNumber")
    return 0 if l1_number is None else int(l1_number, 16) - int(block["number"], 16)


def header_from_json(block: Mapping[str, Any]) -> Header:
    """Convert an upstream block from JSON to a local header that keeps the real hash.

    The hash is copied instead of computed, because the upstream chain's headers may
    have different fields. Raises KeyError, TypeError or ValueError.
    """

    def quantity(name: str, default: int = 0) -> int:
        value = block.get(name)
        return default if value is None else min(int(value, 16), MAX_UINT64)

    header = Header(
        parent_hash=_parse_hash(block.get("parentHash") or "0x" + "00" * 32),
        coinbase=_parse_address(block.get("miner") or "0x" + "00" * 20),
        state_root=ZERO_HASH,
        transactions_root=EMPTY_TRIE_ROOT,
        receipts_root=EMPTY_TRIE_ROOT,
        logs_bloom=bytes(256),
        number=quantity("number"),
        gas_limit=quantity("gasLimit"),
        gas_used=quantity("gasUsed"),
        timestamp=quantity("timestamp"),
        extra_data=b"",
        prev_randao=_parse_hash(block.get("mixHash") or "0x" + "00" * 32),
        base_fee_per_gas=quantity("baseFeePerGas", DEFAULT_BASE_FEE),
    )
    object.__setattr__(header, "digest", _parse_hash(block["hash"]))
    return header
