"""Fetches blocks from untrusted nodes and verifies them, starting from the genesis.

A header is accepted if a quorum of its height's validators signed it. The validator set
is tracked from genesis through every change (`node.chain.proofs.verify_finality`).
Transactions and receipts must match the roots in the header. They are fetched only when
a client needs them, and concurrent requests for the same block share one fetch.
"""

import asyncio
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import islice
from statistics import median_low
from typing import Any, TypeVar, cast

from chandlery.node.chain.block import Block, Header, Log, Receipt, encode_receipt
from chandlery.node.chain.genesis import Genesis
from chandlery.node.chain.proofs import (
    CertifiedHeader,
    ProofInvalid,
    UntrustedChainRestart,
    ValidatorSetChange,
    search_validator_set_changes,
    verify_finality,
)
from chandlery.node.chain.validators import (
    CertificateError,
    CommitCertificate,
    Secp256k1Verifier,
    SigningDomain,
    ValidatorSet,
    validate_certificate,
    validator_set_hash,
    validators_after_chain_restart,
)
from chandlery.node.execution.dev import RemoteChainError
from chandlery.node.execution.select import ordered_trie_root
from chandlery.node.gateway.nodes import (
    FAILURE_DEMOTION_S,
    NodeResults,
    RpcBatchSender,
    UpstreamNode,
    UpstreamNodes,
    log,
    report_false_results,
)
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.trie import EMPTY_TRIE_ROOT
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.upstream.client import RpcFailure, RpcRequest

KeyT = TypeVar("KeyT")
ValueT = TypeVar("ValueT")

MIN_TRANSACTION_GAS = 21_000
"""The gas that the cheapest transaction uses."""
MAX_ENTRIES_PER_CACHE = 1_024
"""Maximum number of entries in each cache of headers, blocks and receipts."""
MAX_BYTES_PER_CACHE = 16_000_000
"""Maximum total size of the cached transactions, and of the cached receipts."""
MAX_INDEXED_TRANSACTIONS = 16_384
MAX_HEIGHT = 2**63 - 1
WORKER_THREAD_COUNT = 16
HEADER_BYTES_FIELDS = {
    "parentHash": "parent_hash",
    "sha3Uncles": "ommers_hash",
    "miner": "coinbase",
    "stateRoot": "state_root",
    "transactionsRoot": "transactions_root",
    "receiptsRoot": "receipts_root",
    "logsBloom": "logs_bloom",
    "extraData": "extra_data",
    "mixHash": "prev_randao",
    "nonce": "nonce",
    "withdrawalsRoot": "withdrawals_root",
    "parentBeaconBlockRoot": "parent_beacon_block_root",
    "requestsHash": "requests_hash",
}
HEADER_QUANTITY_FIELDS = {
    "difficulty": "difficulty",
    "number": "number",
    "gasLimit": "gas_limit",
    "gasUsed": "gas_used",
    "timestamp": "timestamp",
    "baseFeePerGas": "base_fee_per_gas",
    "blobGasUsed": "blob_gas_used",
    "excessBlobGas": "excess_blob_gas",
}


class BoundedCache(OrderedDict[KeyT, ValueT]):
    """A cache that holds only the most recently added entries, at most
    MAX_ENTRIES_PER_CACHE of them and MAX_BYTES_PER_CACHE in size. Any thread may call
    `get` and `put`.
    """

    def __init__(self, entries: Mapping[KeyT, ValueT] | None = None) -> None:
        super().__init__()
        self._lock = threading.Lock()
        self.held_bytes = 0
        for key, value in (entries or {}).items():
            self.put(key, value)

    @property
    def max_entries(self) -> int:
        return MAX_ENTRIES_PER_CACHE

    def size_in_bytes(self, value: ValueT) -> int:
        """Return a value's size, or 0 if all values are small."""
        return 0

    def put(self, key: KeyT, value: ValueT) -> ValueT:
        """Store and return `value`, evicting the oldest entries at a limit."""
        with self._lock:
            if key in self:
                self.held_bytes -= self.size_in_bytes(self[key])
            self[key] = value
            self.held_bytes += self.size_in_bytes(value)
            while len(self) > 1 and (
                len(self) > self.max_entries or self.held_bytes > MAX_BYTES_PER_CACHE
            ):
                self.held_bytes -= self.size_in_bytes(self.popitem(last=False)[1])
        return value


class _BlockCache(BoundedCache[int, Block]):
    def size_in_bytes(self, value: Block) -> int:
        return sum(map(len, value.transactions))


class _ReceiptCache(BoundedCache[int, tuple[bytes, ...]]):
    def size_in_bytes(self, value: tuple[bytes, ...]) -> int:
        return sum(map(len, value))


class _TransactionIndex(BoundedCache[Hash32, tuple[int, int]]):
    @property
    def max_entries(self) -> int:
        return MAX_INDEXED_TRANSACTIONS


class _SharedFetches:
    """Lets threads that need the same thing share one fetch."""

    def __init__(self) -> None:
        self._futures: dict[Hashable, Future[Any]] = {}

    def run(self, key: Hashable, fetch: Callable[[], ValueT]) -> ValueT:
        """Return the result of `fetch`, or of the running fetch for the same key."""
        own = Future[Any]()
        future = self._futures.setdefault(key, own)
        if future is own:
            try:
                own.set_result(fetch())
            except BaseException as error:  # `result` raises it in every thread.
                own.set_exception(error)
            finally:
                del self._futures[key]
        return cast("ValueT", future.result())


class VerifiedChain:
    """The verified part of the chain, extended on demand.

    Methods block on network I/O unless they state otherwise.
    """

    def __init__(self, genesis: Genesis, nodes: UpstreamNodes) -> None:
        self.genesis = genesis
        self.upstream_nodes = nodes
        self.head_header = genesis.header
        self.untrusted_chain_restart_error = ""
        """An error message about an unaccepted chain restart, or "" if there is none.

        A chain can be restarted without the signatures of a validator quorum. The
        gateway follows such a restart only if the user has accepted it.
        """
        self.median_upstream_height = 0
        """The median of the nodes' unverified heights. A minority cannot inflate it."""
        self.head_lag_reason = ""
        """Why the block at `median_upstream_height` cannot be verified, or "" if it
        can.
        """
        self.on_new_head: Callable[[], None] = lambda: None
        """Called on any thread after the head has advanced."""
        self.worker_threads = ThreadPoolExecutor(WORKER_THREAD_COUNT, "gateway")
        self._shared_fetches = _SharedFetches()
        self._lock = threading.Lock()
        self._signing_domain = SigningDomain(genesis.chain_id, genesis.digest)
        self._validator_history: list[tuple[int, ValidatorSet]] = [
            (0, genesis.validators)
        ]
        """The history of the validator set, as (height, validators) pairs. A pair means
        that these validators sign the blocks after that height, up to the height of the
        next pair.
        """
        self.header_cache = BoundedCache[int, Header]({0: genesis.header})
        self.block_numbers_by_hash = BoundedCache[Hash32, int]({genesis.digest: 0})
        self.block_cache = _BlockCache({0: Block(genesis.header, ())})
        self.receipt_cache = _ReceiptCache({0: ()})
        self.certificate_cache = BoundedCache[int, bytes]()
        self.transaction_index = _TransactionIndex()
        """The block number and position of the transactions of recent blocks."""

    def run_on_worker(self, work: Callable[[], ValueT]) -> "asyncio.Future[ValueT]":
        """Run a function that calls the blocking methods, from the event loop."""
        return asyncio.get_running_loop().run_in_executor(self.worker_threads, work)

    def update_head(self) -> bool:
        """Ask all nodes for their latest block, and verify the highest one that has a
        valid proof. Return whether the head advanced.

        Asking all nodes prevents a stalled or dishonest node from hiding new blocks.
        """
        old_height = self.head_header.number
        requests: list[RpcRequest] = [("eth_blockNumber", [])]
        heights = []
        for results in self.upstream_nodes.query_all_nodes(requests):
            heights.append(parse_height(results[0]))
            if isinstance(results, NodeResults):
                results.node.height = heights[-1]
        restart_error = failure = ""
        for number in sorted(set(heights) - {0}, reverse=True):
            if number <= self.head_header.number:
                # This node's latest block is not beyond the verified head. Clear any
                # error about an unaccepted chain restart.
                restart_error = ""
                break
            try:
                self.header(number)
                restart_error = ""
            except RemoteChainError as error:
                # No node has a valid proof for this height.
                failure = str(error)
                if isinstance(error.__cause__, UntrustedChainRestart):
                    restart_error = str(error)
        if restart_error not in ("", self.untrusted_chain_restart_error):
            log.error(restart_error)
        self.untrusted_chain_restart_error = restart_error
        if heights:
            self._record_head_lag(median_low(heights), failure)
        return self.head_header.number > old_height

    def _record_head_lag(self, reported_height: int, failure: str) -> None:
        reason = ""
        if reported_height > self.head_header.number:
            reason = (
                f"the nodes report block {reported_height}, but no block after "
                f"{self.head_header.number} can be verified: {failure}"
            )
        if (
            reason
            and not self.head_lag_reason
            and not self.untrusted_chain_restart_error
        ):
            log.warning(reason)
        self.median_upstream_height = reported_height
        self.head_lag_reason = reason

    def fetch_hash_preimage(self, digest: Hash32) -> bytes | None:
        """Return the value with this hash, or None if no node supplies it."""
        request: RpcRequest = ("chandlery_getPreimage", ["0x" + digest.hex()])
        return self.fetch_by_hash(request, digest)

    def fetch_by_hash(self, request: RpcRequest, digest: Hash32) -> bytes | None:
        """Return the first result of `request` that has this hash, or None."""
        for results in self.upstream_nodes.query_all_nodes([request]):
            if results[0] is None or isinstance(results[0], RpcFailure):
                continue
            with suppress(ValueError):
                if keccak256(value := parse_hex_data(results[0])) == digest:
                    return value
            report_false_results(results, f"{request[0]} does not match the hash")
        return None

    def has_node_with_same_genesis(self) -> bool:
        """Return whether any node has this chain's genesis block."""
        request: RpcRequest = ("eth_getBlockByNumber", ["0x0", False])
        expected_hash = "0x" + self.genesis.digest.hex()
        responses = [
            results[0] for results in self.upstream_nodes.query_all_nodes([request])
        ]
        return any(
            isinstance(b, Mapping) and b.get("hash") == expected_hash for b in responses
        )

    def header(self, number: int) -> Header:
        """Return the verified header at `number`. Raises RemoteChainError."""
        return self.cached_header(number) or self._fetch_header(number)[0]

    def cached_header(self, number: int) -> Header | None:
        """Return a verified header, or None. This method does no network I/O."""
        head = self.head_header
        if number == head.number:
            return head
        return self.header_cache.get(number) if number else self.genesis.header

    def _fetch_header(self, number: int) -> tuple[Header, CommitCertificate]:
        def fetch() -> tuple[Header, CommitCertificate]:
            header, certificate = self.upstream_nodes.try_each_node(
                partial(self._fetch_certified_header, number), number
            )
            return self._cache_verified_header(header, certificate), certificate

        return self._shared_fetches.run(("header", number), fetch)

    def _cache_verified_header(
        self, header: Header, certificate: CommitCertificate
    ) -> Header:
        number = header.number
        self.certificate_cache.put(number, certificate.encode())
        self.block_numbers_by_hash.put(header.digest, number)
        with self._lock:
            if number > self.head_header.number:
                # Advance the head immediately. A client may be about to get a receipt
                # from this block, and its later reads must not return an older state.
                self.head_header = header
                self.upstream_nodes.verified_height = number
                self.on_new_head()
        # Cache the header last, so that no other thread finds it ahead of the head.
        return self.header_cache.put(number, header)

    async def add_announced_block(
        self,
        node: UpstreamNode,
        header: Header,
        certificate: CommitCertificate,
        body: tuple[tuple[bytes, ...], tuple[bytes, ...]] | None,
    ) -> None:
        """Verify and cache a block that a node has announced. `body` holds its
        transactions and receipts.

        Raises ProofInvalid, or RemoteChainError if the node does not prove that the
        block's signers are the validators.
        """
        _check_certificate_names_header(header, certificate)
        if not self._is_signed_by_known_validators(header, certificate):
            prove = partial(self._check_signers, header, certificate)
            await self.run_on_worker(
                partial(self.upstream_nodes.try_each_node, prove, only=node)
            )
        self._check_no_conflict(header)
        self._cache_verified_header(header, certificate)
        if body is not None:
            block = _verify_transactions(header, body[0])
            self.receipt_cache.put(header.number, _verify_raw_receipts(header, body[1]))
            self._cache_block(block)

    def _check_no_conflict(self, header: Header) -> None:
        known = self.cached_header(header.number)
        if known is not None and known.digest != header.digest:
            raise ProofInvalid(f"block {header.number} conflicts with a final block")

    def validator_set_for_block(self, number: int) -> ValidatorSet:
        """Return the validators that sign block `number`, according to the validator
        set changes verified so far. This method does no network I/O.
        """
        return [
            members
            for change_height, members in self._validator_history
            if change_height < max(1, number)
        ][-1]

    def _fetch_certified_header(
        self, number: int, send_batch: RpcBatchSender
    ) -> tuple[Header, CommitCertificate]:
        header, certificate = _parse_certified_header(
            number, send_batch(_build_header_requests(number))
        )
        self._check_signers(header, certificate, send_batch)
        return header, certificate

    def _is_signed_by_known_validators(
        self, header: Header, certificate: CommitCertificate
    ) -> bool:
        signers = self.validator_set_for_block(header.number)
        if not self._follows_parent(signers, header.number):
            return False
        try:
            verifier = Secp256k1Verifier()
            validate_certificate(certificate, signers, self._signing_domain, verifier)
        except CertificateError:
            return False
        return True

    def _follows_parent(self, signers: ValidatorSet, number: int) -> bool:
        """Return False if the cached parent of block `number` names other validators,
        and the chain was not restarted there.
        """
        parent = self.cached_header(number - 1)
        if parent is None or parent.extra_data == signers.digest:
            return True
        restarted = validators_after_chain_restart(
            self.genesis.chain_restarts, parent.number, parent.digest
        )
        return (
            signers == restarted or (parent.number, signers) in self._validator_history
        )

    def _check_signers(
        self, header: Header, certificate: CommitCertificate, send_batch: RpcBatchSender
    ) -> None:
        self._fetch_validators_named_by_parent(header.number, send_batch)
        if not self._is_signed_by_known_validators(header, certificate):
            self._fetch_validator_changes(
                CertifiedHeader(header, certificate), send_batch
            )

    def _fetch_validators_named_by_parent(
        self, number: int, send_batch: RpcBatchSender
    ) -> None:
        """Learn a change of validators from the cached parent of block `number`. This
        needs no older blocks, which the nodes may have pruned.
        """
        parent = self.cached_header(number - 1)
        signers = self.validator_set_for_block(number)
        if parent is None or self._follows_parent(signers, number):
            return
        [members] = send_batch([_build_validators_request(parent.number)])
        named = ValidatorSet(_parse_addresses(members))
        if named.digest == parent.extra_data:
            self._record_validator_changes([(parent.number, named)])

    def _record_validator_changes(
        self, changes: Sequence[tuple[int, ValidatorSet]]
    ) -> None:
        with self._lock:
            sets_by_height = dict([*self._validator_history, *changes])
            self._validator_history = sorted(sets_by_height.items())

    def _fetch_validator_changes(
        self, block: CertifiedHeader, send_batch: RpcBatchSender
    ) -> None:
        """Fetch and verify the changes to the validator set up to `block`.

        `send_batch` sends requests to the node that supplied the block. Raises
        ProofInvalid.
        """

        def digest_after(height: int) -> bytes:
            if not height:
                return self.genesis.header.extra_data
            [members] = send_batch([_build_validators_request(height)])
            return validator_set_hash(_parse_addresses(members))

        def fetch_changes() -> Iterator[ValidatorSetChange]:
            """Fetch a change only after the previous one has been verified."""
            for height in search_validator_set_changes(digest_after, number):
                requests = _build_header_requests(height)
                requests.append(_build_validators_request(height))
                change = _parse_validator_set_change(height, send_batch(requests))
                yield change
                signer_sets.append((height, ValidatorSet(change.validators)))

        number = block.header.number
        signer_sets: list[tuple[int, ValidatorSet]] = []
        signers = verify_finality(block, fetch_changes(), self.genesis)
        self._record_validator_changes(signer_sets)
        if not self._follows_parent(signers, number):
            raise ProofInvalid(f"block {number} is signed by former validators")
        if number > 1 and self.validator_set_for_block(number) != signers:
            # The proof omits a change that was undone, but the history includes it.
            self._record_validator_changes([(number - 1, signers)])

    def block(self, number: int) -> Block:
        """Return the verified block with its transactions. Raises RemoteChainError."""
        return self.block_cache.get(number) or self._shared_fetches.run(
            ("block", number), partial(self._fetch_block, number)
        )

    def _fetch_block(self, number: int) -> Block:
        header = self.header(number)
        if header.transactions_root == EMPTY_TRIE_ROOT:
            return self._cache_block(Block(header, ()))

        def fetch_count(send_batch: RpcBatchSender) -> int:
            request = "eth_getBlockTransactionCountByNumber", [hex(number)]
            count = int(send_batch([request])[0], 16)
            if not 0 < count <= header.gas_used // MIN_TRANSACTION_GAS:
                raise ProofInvalid(f"block {number} cannot have {count} transactions")
            return count

        def fetch_verified(send_batch: RpcBatchSender) -> Block:
            count = len(self.receipt_cache.get(number, ())) or fetch_count(send_batch)
            return _verify_block_body(
                header, send_batch(_build_raw_transaction_requests(number, count))
            )

        return self._cache_block(
            self.upstream_nodes.try_each_node(fetch_verified, number)
        )

    def _cache_block(self, block: Block) -> Block:
        number = block.header.number
        for position, digest in enumerate(block.transaction_hashes()):
            self.transaction_index.put(digest, (number, position))
        return self.block_cache.put(number, block)

    def verified_receipts(self, number: int) -> tuple[bytes, ...]:
        """Return a block's verified, RLP-encoded receipts. Raises RemoteChainError."""
        cached = self.receipt_cache.get(number)
        if cached is not None:
            return cached
        return self._shared_fetches.run(
            ("receipts", number), partial(self._fetch_receipts, number)
        )

    def _fetch_receipts(self, number: int) -> tuple[bytes, ...]:
        header = self.header(number)
        if header.receipts_root == EMPTY_TRIE_ROOT:
            return self.receipt_cache.put(number, ())
        request = ("eth_getBlockReceipts", [hex(number)])
        receipts = self.upstream_nodes.query_until_valid(
            [request], lambda results: _verify_receipts(header, results[0]), number
        )
        return self.receipt_cache.put(number, receipts)

    def certificate(self, number: int) -> bytes:
        """Return a non-genesis block's encoded certificate. Raises RemoteChainError."""
        cached = self.certificate_cache.get(number)
        return cached or self._fetch_header(number)[1].encode()

    def prefetch_blocks_and_receipts(self, numbers: Sequence[int]) -> None:
        """Prefetch the given blocks and their receipts in two round trips.

        This speeds up clients that read consecutive blocks. Raises RemoteChainError.
        """
        prove = partial(self._fetch_blocks_and_receipts, numbers)
        height = max(numbers, default=0)
        fetch = partial(self.upstream_nodes.try_each_node, prove, height)
        for block, receipts in self._shared_fetches.run(tuple(numbers), fetch):
            self._cache_block(block)
            self.receipt_cache.put(block.header.number, receipts)

    def _fetch_blocks_and_receipts(
        self, numbers: Sequence[int], send_batch: RpcBatchSender
    ) -> list[tuple[Block, tuple[bytes, ...]]]:
        requests: list[RpcRequest] = []
        for number in numbers:
            requests += _build_header_requests(number)
            requests.append(("eth_getBlockReceipts", [hex(number)]))
        responses = iter(send_batch(requests))
        headers = []
        receipts = []
        tx_requests = list[RpcRequest]()
        for number in numbers:
            header, certificate = _parse_certified_header(
                number, (next(responses), next(responses))
            )
            self._check_signers(header, certificate, send_batch)
            headers.append(self._cache_verified_header(header, certificate))
            receipts.append(_verify_receipts(header, next(responses)))
            tx_requests += _build_raw_transaction_requests(number, len(receipts[-1]))
        raw_txs = iter(send_batch(tx_requests) if tx_requests else ())
        return [
            (
                _verify_block_body(header, list(islice(raw_txs, len(block_receipts)))),
                block_receipts,
            )
            for header, block_receipts in zip(headers, receipts, strict=True)
        ]

    def locate_transaction(self, transaction: Hash32) -> tuple[int, int] | None:
        """Return a transaction's verified block number and index in that block.

        Return None if no node supplies a valid proof of inclusion. The transaction may
        still be in a block, because nodes can withhold the proof.
        """
        if location := self.transaction_index.get(transaction):
            return location
        request: RpcRequest = ("eth_getTransactionReceipt", ["0x" + transaction.hex()])
        for responses in self.upstream_nodes.query_all_nodes([request]):
            if not isinstance(responses[0], Mapping):
                continue
            try:
                number = parse_height(responses[0]["blockNumber"])
                position = int(responses[0]["transactionIndex"], 16)
                self._advance_to_claimed_block(responses, number)
                hashes = self.block(number).transaction_hashes()
                if position >= 0 and hashes[position] == transaction:
                    return number, position
            except RemoteChainError:
                continue  # Another node may have the correct answer.
            except (LookupError, ValueError, TypeError):
                pass  # A malformed location is reported like a wrong one.
            report_false_results(
                responses, f"transaction 0x{transaction.hex()} is not in that block"
            )
        return self.transaction_index.get(transaction)

    def block_number_by_hash(self, digest: Hash32) -> int | None:
        """Return the number of the block with this hash, or None if no node has it."""
        cached = self.block_numbers_by_hash.get(digest)
        if cached is not None:
            return cached
        request: RpcRequest = ("eth_getBlockByHash", ["0x" + digest.hex(), False])
        for responses in self.upstream_nodes.query_all_nodes([request]):
            if isinstance(responses[0], Mapping):
                number = parse_height(responses[0].get("number"))
                with suppress(RemoteChainError):
                    self._advance_to_claimed_block(responses, number)
                    if self.header(number).digest == digest:
                        return number
                    report_false_results(responses, f"block {number} has another hash")
        return None

    def _advance_to_claimed_block(self, results: list[Any], number: int) -> None:
        """Verify a block beyond the head that a node's results refer to. Raises
        RemoteChainError.

        A node could delay every lookup by naming blocks that do not exist. After one
        such claim, its further ones are therefore ignored for a while.
        """
        if number <= self.head_header.number or not isinstance(results, NodeResults):
            return
        node = results.node
        if time.monotonic() < node.claims_ignored_until_s:
            raise RemoteChainError(f"block {number} has not been verified")
        try:
            self.header(number)
        except RemoteChainError:
            node.claims_ignored_until_s = time.monotonic() + FAILURE_DEMOTION_S
            raise


def parse_height(text: Any) -> int:
    """Parse a hex block number from a node; return 0 if it is malformed."""
    try:
        height = int(text, 16)
    except (TypeError, ValueError):
        return 0
    return height if 0 <= height <= MAX_HEIGHT else 0


def _build_header_requests(number: int) -> list[RpcRequest]:
    block_tag = hex(number)
    return [
        ("eth_getBlockByNumber", [block_tag, False]),
        ("qbft_getCommitCertificate", [block_tag]),
    ]


def _build_validators_request(number: int) -> RpcRequest:
    return "qbft_getValidatorsByBlockNumber", [hex(number)]


def _parse_addresses(texts: Sequence[str]) -> tuple[Address, ...]:
    return tuple(Address(parse_hex_data(text)) for text in texts)


def _build_raw_transaction_requests(number: int, count: int) -> list[RpcRequest]:
    method = "eth_getRawTransactionByBlockNumberAndIndex"
    return [(method, [hex(number), hex(index)]) for index in range(count)]


def _verify_block_body(header: Header, responses: Sequence[Any]) -> Block:
    return _verify_transactions(header, tuple(map(parse_hex_data, responses)))


def _verify_transactions(header: Header, raw_txs: tuple[bytes, ...]) -> Block:
    if not all(raw_txs) or ordered_trie_root(raw_txs) != header.transactions_root:
        raise ProofInvalid(
            f"the transactions of block {header.number} do not match its header"
        )
    return Block(header, raw_txs)


def _verify_receipts(header: Header, rows: Sequence[Any]) -> tuple[bytes, ...]:
    raw_receipts = tuple(encode_receipt(_receipt_from_json(row)) for row in rows)
    return _verify_raw_receipts(header, raw_receipts)


def _verify_raw_receipts(
    header: Header, raw_receipts: tuple[bytes, ...]
) -> tuple[bytes, ...]:
    # An empty item would leave the root unchanged, because a trie does not store it.
    if not all(raw_receipts) or ordered_trie_root(raw_receipts) != header.receipts_root:
        raise ProofInvalid(
            f"the receipts of block {header.number} do not match its header"
        )
    return raw_receipts


def _parse_certified_header(
    number: int, responses: Sequence[Any]
) -> tuple[Header, CommitCertificate]:
    header = header_from_json(responses[0])
    if header.number != number:
        raise ProofInvalid(f"block {header.number} is not block {number}")
    certificate = CommitCertificate.decode(parse_hex_data(responses[1]["raw"]))
    _check_certificate_names_header(header, certificate)
    return header, certificate


def _check_certificate_names_header(
    header: Header, certificate: CommitCertificate
) -> None:
    if (certificate.height, certificate.digest) != (header.number, header.digest):
        raise ProofInvalid(f"the certificate is not for block {header.number}")


def _parse_validator_set_change(
    height: int, responses: list[Any]
) -> ValidatorSetChange:
    members = _parse_addresses(responses[2])
    return ValidatorSetChange(
        CertifiedHeader(*_parse_certified_header(height, responses)), members
    )


def header_from_json(block: Mapping[str, Any]) -> Header:
    """Build a header from a JSON-RPC block, computing its hash locally.

    Raises KeyError or ValueError.
    """
    fields: dict[str, Any] = {
        field: parse_hex_data(block[name])
        for name, field in HEADER_BYTES_FIELDS.items()
    }
    fields |= {
        field: int(block[name], 16) for name, field in HEADER_QUANTITY_FIELDS.items()
    }
    return Header(**fields)


def _receipt_from_json(row: Mapping[str, Any]) -> Receipt:
    return Receipt(
        type=int(row["type"], 16),
        succeeded=int(row["status"], 16) == 1,
        cumulative_gas=int(row["cumulativeGasUsed"], 16),
        bloom=parse_hex_data(row["logsBloom"]),
        logs=tuple(
            Log(
                Address(parse_hex_data(log["address"])),
                tuple(Hash32(parse_hex_data(topic)) for topic in log["topics"]),
                parse_hex_data(log["data"]),
            )
            for log in row["logs"]
        ),
    )


def parse_hex_data(text: str) -> bytes:
    """Parse a JSON-RPC DATA string. Raises ValueError, also for a non-string."""
    if not isinstance(text, str):
        raise ValueError("expected a hex string")
    return bytes.fromhex(text.removeprefix("0x"))
