"""Fetches blocks from untrusted nodes and verifies them, starting from the genesis.

A header is accepted if a quorum of its height's validators signed it. The validator set
is tracked from genesis through every change (`node.chain.proofs.verify_finality`).
The header must also be on the branch of those accepted before it. If it contradicts
one, the gateway stops answering (`node.chain.branches`).

Transactions and receipts must match the roots in the header. They are fetched only when
a client needs them, and concurrent requests for the same block share one fetch.
"""

import asyncio
import time
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import batched, islice
from typing import Any, NoReturn

from cachetools import FIFOCache

from chandlery.node.chain.block import Block, Header
from chandlery.node.chain.branches import (
    ForkRecord,
    contradicts,
    describe_fork,
    make_evidence,
)
from chandlery.node.chain.genesis import Genesis
from chandlery.node.chain.proofs import (
    CertifiedHeader,
    ProofInvalid,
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
from chandlery.node.driver.heads import BlockAndReceipts
from chandlery.node.execution.dev import RemoteChainError
from chandlery.node.execution.select import ordered_trie_root
from chandlery.node.gateway.nodes import (
    DataUnavailable,
    HistoryPruned,
    SharedFetches,
    UpstreamNode,
    UpstreamNodes,
)
from chandlery.node.gateway.responses import (
    encoded_receipt_from_json,
    header_from_json,
    parse_addresses,
    parse_hex_data,
)
from chandlery.node.primitives.trie import EMPTY_TRIE_ROOT
from chandlery.node.primitives.types import Hash32
from chandlery.node.upstream.client import MAX_REQUESTS_PER_BATCH, RpcRequest

MAX_CACHED_BLOCKS = 1_024
MAX_CACHED_BLOCK_BYTES = 32_000_000
"""Maximum total size of the cached transactions and receipts."""
MAX_INDEXED_TRANSACTIONS = 16_384


def peek[KeyT, ValueT](cache: Mapping[KeyT, ValueT], key: KeyT) -> ValueT | None:
    """Look up a key in a FIFOCache that another thread changes. The cache's own `get`
    looks twice, and fails if the entry is evicted in between.
    """
    try:
        return cache[key]
    except KeyError:
        return None


def _cached_size(block: BlockAndReceipts) -> int:
    size = sum(map(len, block.block.transactions)) + sum(map(len, block.receipts))
    share = MAX_CACHED_BLOCK_BYTES // MAX_CACHED_BLOCKS
    return min(max(size, share), MAX_CACHED_BLOCK_BYTES)


class VerifiedChain:
    """The verified part of the chain, extended on demand.

    The coroutines that choose a node themselves raise RemoteChainError. Those that are
    given a node also raise BAD_RESPONSE_ERRORS. Any thread may call the plain methods,
    which do no network I/O.
    """

    def __init__(self, genesis: Genesis, nodes: UpstreamNodes) -> None:
        self.genesis = genesis
        self.upstream_nodes = nodes
        self.head_header = genesis.header
        self.certified_head: CertifiedHeader | None = None
        self.fork_record = ForkRecord()
        self.head_arrived_at_s = 0.0
        """The Unix time at which the head was verified."""
        self._signing_domain = SigningDomain(genesis.chain_id, genesis.digest)
        self._validator_history: list[tuple[int, ValidatorSet]] = [
            (0, genesis.validators)
        ]
        """The history of the validator set, as (height, validators) pairs. A pair means
        that these validators sign the blocks after that height, up to the height of the
        next pair.
        """
        self.header_cache = FIFOCache[int, Header](MAX_CACHED_BLOCKS)
        self.block_numbers_by_hash = FIFOCache[Hash32, int](MAX_CACHED_BLOCKS)
        self.certificate_cache = FIFOCache[int, bytes](MAX_CACHED_BLOCKS)
        self.block_cache = FIFOCache[int, BlockAndReceipts](
            MAX_CACHED_BLOCK_BYTES, _cached_size
        )
        self.transaction_index = FIFOCache[Hash32, tuple[int, int]](
            MAX_INDEXED_TRANSACTIONS
        )
        """The block number and position of the transactions of recent blocks."""
        self._header_fetches = SharedFetches(nodes, self._fetch_header)
        self._block_fetches = SharedFetches(nodes, self._fetch_blocks)

    @property
    def fork_error(self) -> str:
        """Names a fork that awaits the user's decision, if there is one."""
        if not (fork := self.fork_record.open_fork):
            return ""
        return (
            f"{describe_fork(fork)}. Payments of either branch may be lost. Ask the "
            "operators which block counts, and start the gateway with --branch HASH"
        )

    def require_no_fork(self) -> None:
        """Raise RemoteChainError if a fork awaits the user's decision."""
        if error := self.fork_error:
            raise RemoteChainError(error)

    # -- Headers

    def cached_header(self, number: int) -> Header | None:
        """Return a verified header, or None."""
        head = self.head_header
        if number == head.number:
            return head
        return peek(self.header_cache, number) if number else self.genesis.header

    async def header(self, number: int) -> Header:
        """Return the verified header at `number`."""
        if header := self.cached_header(number):
            return header
        [certified] = await self._header_fetches.fetch([number])
        return certified.header

    async def certificate(self, number: int) -> bytes:
        """Return the encoded certificate of a block after the genesis."""
        if certificate := self.certificate_cache.get(number):
            return certificate
        [certified] = await self._header_fetches.fetch([number])
        return certified.certificate.encode()

    async def _fetch_header(self, numbers: list[int]) -> CertifiedHeader:
        [number] = numbers
        attempt = partial(self.fetch_header_from, number=number)
        return await self.upstream_nodes.first_valid(attempt, number)

    async def fetch_header_from(
        self, node: UpstreamNode, number: int
    ) -> CertifiedHeader:
        """Fetch a header from one node, and pass it to `add_header`."""
        certified = await _fetch_certified_header(node, number)
        await self.add_header(node, certified)
        return certified

    async def add_header(self, node: UpstreamNode, certified: CertifiedHeader) -> None:
        """Verify and cache a header, and advance the head to it. `node` must prove any
        change of the validators.
        """
        header, number = certified.header, certified.header.number
        await self._verify_certificate(node, certified)
        ancestors = await self._link_to_known_header(node, certified)
        self.require_no_fork()
        if number > self.head_header.number:
            # Advance the head immediately. A client may be about to get a receipt from
            # this block, and its later reads must not return an older state.
            self.head_arrived_at_s = time.time()
            self.advance_head(certified)
        self.certificate_cache[number] = certified.certificate.encode()
        for verified in (*ancestors, header):
            self._cache_header(verified)

    async def _verify_certificate(
        self, node: UpstreamNode, certified: CertifiedHeader
    ) -> None:
        header, certificate = certified.header, certified.certificate
        number = header.number
        if (certificate.height, certificate.digest) != (number, header.digest):
            raise ProofInvalid(f"the certificate is not for block {number}")
        await self._fetch_validators_named_by(node, self.cached_header(number - 1))
        if not self._is_signed_by_known_validators(certified):
            await self._fetch_validator_changes(node, certified)

    def advance_head(self, verified: CertifiedHeader) -> None:
        """Make a verified header the head."""
        self.certified_head, self.head_header = verified, verified.header
        self.upstream_nodes.verified_height = verified.header.number
        self.upstream_nodes.notify()

    async def compare_block_of(self, node: UpstreamNode, number: int) -> None:
        """Check that a node has the verified chain's block at a height."""
        own = await self.header(number)
        if [own] != await _fetch_headers(node, [number]):
            await self.fetch_header_from(node, number)  # The evidence, if there is any.
            raise ProofInvalid(f"block {number} was sent in two versions")

    async def _link_to_known_header(
        self, node: UpstreamNode, certified: CertifiedHeader
    ) -> list[Header]:
        """Raise unless a certified header is on the branch of the nearest verified one.
        Return some headers between the two, if they were fetched.

        Hashes prove that, or else half of the nodes must have both blocks. The second
        way is tried first if the hashes would take more than one request.
        """
        header = certified.header
        while (known := self._nearest_header(header.number)).number:
            if contradicts(known, header):
                self._refuse_other_branch(known, certified)
            first = partial(self._link_by_hashes, node, known, certified)
            second = partial(self._link_by_nodes, known, certified)
            if abs(known.number - header.number) > MAX_REQUESTS_PER_BATCH:
                first, second = second, first
            try:
                between = await first()
            except RemoteChainError:
                self.require_no_fork()
                between = await second()
            if not self._has_head_moved(known, header):
                return between
        return []

    def _has_head_moved(self, known: Header, header: Header) -> bool:
        """Return whether `header` was to follow `known`, which is the head no more."""
        return known.number < min(header.number, self.head_header.number)

    async def _link_by_hashes(
        self, node: UpstreamNode, known: Header, certified: CertifiedHeader
    ) -> list[Header]:
        low, child = sorted((known, certified.header), key=lambda one: one.number)
        between = deque[Header](maxlen=MAX_REQUESTS_PER_BATCH)
        numbers = range(child.number - 1, low.number, -1)
        for batch in batched(numbers, MAX_REQUESTS_PER_BATCH, strict=False):
            if self._has_head_moved(known, certified.header):
                return []  # The caller begins again at the new head.
            for parent in await _fetch_headers(node, batch):
                if parent.digest != child.parent_hash:
                    raise ProofInvalid(f"block {parent.number} is not in the chain")
                between.appendleft(parent)
                child = parent
        if contradicts(low, child):
            self._refuse_other_branch(known, certified)
        return [*between]

    async def _link_by_nodes(
        self, known: Header, certified: CertifiedHeader
    ) -> list[Header]:
        number = certified.header.number

        async def require_both(node: UpstreamNode) -> None:
            with suppress(HistoryPruned):  # It can vouch only for what it keeps.
                await self.compare_block_of(node, known.number)
            its = await _fetch_certified_header(node, number)
            if its.header != certified.header:
                await self._verify_certificate(node, its)
                # Neither is ours yet, and a decision covers the pair by the older one.
                pair = sorted((its, certified), key=lambda one: -one.header.timestamp)
                self._record_fork(*pair)
                raise DataUnavailable(f"{node.masked_url} has another block {number}")

        await self.upstream_nodes.ask_all(require_both)
        return []

    def _nearest_header(self, number: int) -> Header:
        """Return the lowest verified header from `number` on, or else the head."""
        if number >= self.head_header.number:
            return self.head_header
        later = (known for known in self.header_cache if known >= number)
        return self.cached_header(min(later, default=-1)) or self.head_header

    def _refuse_other_branch(self, known: Header, other: CertifiedHeader) -> NoReturn:
        # A header that was verified by its hash has no certificate here.
        certificate = CommitCertificate(known.number, 0, known.digest, ())
        if self.certified_head and known == self.head_header:
            certificate = self.certified_head.certificate
        elif encoded := self.certificate_cache.get(known.number):
            certificate = CommitCertificate.decode(encoded)
        self._record_fork(CertifiedHeader(known, certificate), other)
        self.require_no_fork()
        raise ProofInvalid(f"block {other.header.number} is on an abandoned branch")

    def _record_fork(self, own: CertifiedHeader, other: CertifiedHeader) -> None:
        evidence = make_evidence(own, other, self._signing_domain, Secp256k1Verifier())
        if not (self.fork_record.open_fork or self.fork_record.is_decided(evidence)):
            self.fork_record = replace(self.fork_record, evidence=evidence)
            self.upstream_nodes.notify()

    def _cache_header(self, header: Header) -> None:
        self.header_cache[header.number] = header
        self.block_numbers_by_hash[header.digest] = header.number

    async def headers(self, numbers: range) -> list[Header]:
        """Return consecutive headers. Only the last one needs its certificate, because
        each header holds the hash of the one before it.
        """
        last = await self.header(numbers[-1])
        known = {number: self.cached_header(number) for number in numbers[:-1]}
        missing = [number for number, header in known.items() if header is None]

        async def attempt(node: UpstreamNode) -> list[Header]:
            fetched = dict(
                zip(missing, await _fetch_headers(node, missing), strict=True)
            )
            headers = [last]
            for number in reversed(known):
                header = known[number] or fetched[number]
                if header.digest != headers[-1].parent_hash:
                    raise ProofInvalid(f"block {number} is not in the chain")
                headers.append(header)
            for header in fetched.values():
                self._cache_header(header)
            return headers[::-1]

        return await self.upstream_nodes.first_valid(attempt, last.number)

    # -- Validators

    def validator_set_for_block(self, number: int) -> ValidatorSet:
        """Return the validators that sign block `number`, according to the validator
        set changes verified so far.
        """
        return [
            members
            for change_height, members in self._validator_history
            if change_height < max(1, number)
        ][-1]

    async def validators_after(self, number: int) -> ValidatorSet:
        """Return the validators that sign the block after block `number`."""
        header = await self.header(number)

        async def attempt(node: UpstreamNode) -> None:
            await self._fetch_validators_named_by(node, header)
            if not self._may_sign_after(
                header, self.validator_set_for_block(number + 1)
            ):
                raise ProofInvalid(f"block {number} names other validators")

        if not self._may_sign_after(header, self.validator_set_for_block(number + 1)):
            await self.upstream_nodes.first_valid(attempt, number)
        return self.validator_set_for_block(number + 1)

    def _is_signed_by_known_validators(self, certified: CertifiedHeader) -> bool:
        number = certified.header.number
        signers = self.validator_set_for_block(number)
        if not self._may_sign_after(self.cached_header(number - 1), signers):
            return False
        try:
            validate_certificate(
                certified.certificate,
                signers,
                self._signing_domain,
                Secp256k1Verifier(),
            )
        except CertificateError:
            return False
        return True

    def _may_sign_after(self, parent: Header | None, signers: ValidatorSet) -> bool:
        """Return False if `parent` names other validators, and the chain was not
        restarted there.
        """
        if parent is None or parent.extra_data == signers.digest:
            return True
        restarted = validators_after_chain_restart(
            self.genesis.chain_restarts, parent.number, parent.digest
        )
        return (
            signers == restarted or (parent.number, signers) in self._validator_history
        )

    async def _fetch_validators_named_by(
        self, node: UpstreamNode, header: Header | None
    ) -> None:
        """Learn a change of validators from a verified header. This needs no older
        blocks, which the nodes may have pruned.
        """
        if header is None:
            return
        if self._may_sign_after(
            header, self.validator_set_for_block(header.number + 1)
        ):
            return
        [members] = await node.require([_validators_request(header.number)])
        named = ValidatorSet(parse_addresses(members))
        if self._may_sign_after(header, named):
            self._record_validator_changes([(header.number, named)])

    def _record_validator_changes(
        self, changes: Sequence[tuple[int, ValidatorSet]]
    ) -> None:
        sets_by_height = dict([*self._validator_history, *changes])
        self._validator_history = sorted(sets_by_height.items())

    async def _fetch_validator_changes(
        self, node: UpstreamNode, block: CertifiedHeader
    ) -> None:
        """Fetch and verify the changes to the validator set up to `block`. The search
        and the proof are blocking code, so they run on a thread.
        """

        def require(*requests: RpcRequest) -> list[Any]:
            if is_abandoned:
                raise RemoteChainError("another node was faster")
            return self.upstream_nodes.wait_for(partial(node.require, requests))

        def digest_after(height: int) -> bytes:
            if not height:
                return self.genesis.header.extra_data
            [members] = require(_validators_request(height))
            return validator_set_hash(parse_addresses(members))

        def fetch_changes() -> Iterator[ValidatorSetChange]:
            """Fetch a change only after the previous one has been verified."""
            for height in search_validator_set_changes(digest_after, number):
                rows = require(*_header_requests(height), _validators_request(height))
                members = parse_addresses(rows[2])
                yield ValidatorSetChange(_parse_certified_header(height, rows), members)
                signer_sets.append((height, ValidatorSet(members)))

        number = block.header.number
        signer_sets: list[tuple[int, ValidatorSet]] = []
        is_abandoned = False
        try:
            signers = await asyncio.to_thread(
                verify_finality, block, fetch_changes(), self.genesis
            )
        finally:
            is_abandoned = True
        self._record_validator_changes(signer_sets)
        if not self._may_sign_after(self.cached_header(number - 1), signers):
            raise ProofInvalid(f"block {number} is signed by former validators")
        if number > 1 and self.validator_set_for_block(number) != signers:
            # The proof omits a change that was undone, but the history includes it.
            self._record_validator_changes([(number - 1, signers)])

    # -- Transactions and receipts

    def cached_block(self, number: int) -> BlockAndReceipts | None:
        """Return a verified block, or None."""
        if not number:
            return BlockAndReceipts(Block(self.genesis.header, ()), ())
        return peek(self.block_cache, number)

    async def block(self, number: int) -> BlockAndReceipts:
        """Return the verified block at `number`."""
        if block := self.cached_block(number):
            return block
        [blocks] = await self._block_fetches.fetch([number])
        return blocks[number]

    async def prefetch_blocks(self, numbers: Sequence[int]) -> None:
        """Cache several blocks in two round trips, if their headers are cached."""
        await self._block_fetches.fetch(
            [n for n in numbers if not self.cached_block(n)]
        )

    async def _fetch_blocks(self, numbers: list[int]) -> dict[int, BlockAndReceipts]:
        headers = [await self.header(number) for number in numbers]
        used = [h for h in headers if h.transactions_root != EMPTY_TRIE_ROOT]

        async def attempt(node: UpstreamNode) -> list[BlockAndReceipts]:
            responses = await node.require(
                [("eth_getBlockReceipts", [hex(header.number)]) for header in used]
            )
            receipts = [tuple(map(encoded_receipt_from_json, r)) for r in responses]
            requests: list[RpcRequest] = []
            for header, its_receipts in zip(used, receipts, strict=True):
                # The receipts tell how many transactions to ask for.
                _check_root("receipts", header, its_receipts, header.receipts_root)
                requests += (
                    (
                        "eth_getRawTransactionByBlockNumberAndIndex",
                        [hex(header.number), hex(i)],
                    )
                    for i in range(len(its_receipts))
                )
            raws = map(parse_hex_data, await node.require(requests))
            return [
                self._add_transactions(header, tuple(islice(raws, len(its))), its)
                for header, its in zip(used, receipts, strict=True)
            ]

        blocks = await self.upstream_nodes.first_valid(attempt, max(numbers))
        blocks += (self.add_body(h, (), ()) for h in headers if h not in used)
        return {block.header.number: block for block in blocks}

    def add_body(
        self, header: Header, raws: tuple[bytes, ...], receipts: tuple[bytes, ...]
    ) -> BlockAndReceipts:
        """Verify and cache the transactions and receipts of a verified header. Call
        this on the event loop. Raises ProofInvalid.
        """
        _check_root("receipts", header, receipts, header.receipts_root)
        return self._add_transactions(header, raws, receipts)

    def _add_transactions(
        self, header: Header, raws: tuple[bytes, ...], receipts: tuple[bytes, ...]
    ) -> BlockAndReceipts:
        _check_root("transactions", header, raws, header.transactions_root)
        block = BlockAndReceipts(Block(header, raws), receipts)
        for position, digest in enumerate(block.block.transaction_hashes()):
            self.transaction_index[digest] = header.number, position
        self.block_cache[header.number] = block
        return block


def _check_root(
    name: str, header: Header, items: tuple[bytes, ...], root: Hash32
) -> None:
    # An empty item would leave the root unchanged, because a trie does not store it.
    if not all(items) or ordered_trie_root(items) != root:
        raise ProofInvalid(
            f"the {name} of block {header.number} do not match its header"
        )


def _header_requests(number: int) -> list[RpcRequest]:
    return [
        ("eth_getBlockByNumber", [hex(number), False]),
        ("qbft_getCommitCertificate", [hex(number)]),
    ]


async def _fetch_headers(node: UpstreamNode, numbers: Sequence[int]) -> list[Header]:
    """Return a node's headers, which are not verified."""
    responses = await node.require([_header_requests(n)[0] for n in numbers])
    return [*map(header_from_json, responses)]


async def _fetch_certified_header(node: UpstreamNode, number: int) -> CertifiedHeader:
    """Return a node's header and certificate, which are not verified."""
    return _parse_certified_header(number, await node.require(_header_requests(number)))


def _validators_request(number: int) -> RpcRequest:
    return "qbft_getValidatorsByBlockNumber", [hex(number)]


def _parse_certified_header(number: int, responses: Sequence[Any]) -> CertifiedHeader:
    header = header_from_json(responses[0])
    if header.number != number:
        raise ProofInvalid(f"block {header.number} is not block {number}")
    certificate = CommitCertificate.decode(parse_hex_data(responses[1]["raw"]))
    return CertifiedHeader(header, certificate)
