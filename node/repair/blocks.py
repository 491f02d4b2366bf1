"""Replaces damaged blocks with copies from peers, and supplies such copies.

    repairer = BlockRepairer(store, network, run_blocking, run_on_disk_thread)
    dispatcher.set_handlers(repairer.handlers())
    await repairer.repair_blocks()

No peer is trusted: a copy must be certified by the validators after its parent, and
match its own header. A peer of an earlier release supplies only the block and its
certificate. The receipts are then the stored ones, or are computed again.
"""

import asyncio
import logging
import zlib
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import count
from typing import Any

from chandlery.common.ethereum import rlp
from chandlery.common.timing import TokenBucket
from chandlery.node.chain.binding import validate_body
from chandlery.node.chain.block import EMPTY_RLP_LIST, MAX_TRANSACTIONS_PER_BLOCK, Block
from chandlery.node.driver.heads import FinalBlock
from chandlery.node.driver.peers import PEER_UPLOAD_LIMIT_BYTES_PER_S
from chandlery.node.driver.ports import BlockingWorkRunner, Network, PeerInfo
from chandlery.node.execution.executor import (
    BlockEnv,
    BuildLimits,
    Executor,
    ExecutorFailed,
    UnknownState,
)
from chandlery.node.execution.select import ordered_trie_root
from chandlery.node.gossip.messages import (
    FIRST_VERSION_WITH_REPAIR,
    BlockCopy,
    Blocks,
    GetBlockCopy,
    GetBlocks,
)
from chandlery.node.primitives.types import Address
from chandlery.node.storage.block_store import StorageFileCorrupt, decode_validator_set
from chandlery.node.storage.checked_store import (
    BLOCK,
    DATABASE,
    DECODING_ERRORS,
    BlockDamaged,
    CheckedBlockStore,
)
from chandlery.node.transport.limits import MAX_FRAME_BYTES
from chandlery.node.transport.rate_limits import (
    DATA_REQUEST_TOKEN_COST,
    MAX_PEER_FRAMES_PER_S,
)

log = logging.getLogger("chandlery")

FIRST_REQUEST_ID = 2**48
"""Responses with a lower id belong to block sync, which also receives `Blocks`."""
REQUEST_TIMEOUT_S = 3.0
MAX_REQUEST_TIMEOUT_S = 24.0
"""A peer's timeout doubles up to this limit whenever it expires, because a large block,
a slow link or a busy peer would otherwise fail every time.
"""
MAX_REQUESTS_PER_S = MAX_PEER_FRAMES_PER_S / DATA_REQUEST_TOKEN_COST / 4
"""A peer bans a node that keeps exceeding its rate limit. Repairs use a quarter of that
limit, and leave the rest to consensus and gossip.
"""
MAX_COPY_BYTES = MAX_FRAME_BYTES - 1_000
MAX_RECEIPTS_BYTES = 128 << 20
"""Limit on the size to which a peer's receipts are decompressed."""
EXECUTION_TIMEOUT_MS = 600_000
UNAVAILABLE_BLOCK_ADVICE = (
    "no connected peer has supplied a copy, and the node keeps asking. If none has it, "
    "run `chandlery restore` with a snapshot that has this block"
)

MessageHandlers = dict[type, Callable[[Address, Any], None]]


class BlockRepairer:
    """Fetches the blocks that the store's `DamageLog` lists, one request at a time."""

    def __init__(
        self,
        store: CheckedBlockStore,
        network: Network,
        run_blocking: BlockingWorkRunner,
        run_on_disk_thread: BlockingWorkRunner,
        executor: Executor | None = None,
    ) -> None:
        self._store = store
        self._damage = store.damage
        self._network = network
        self._run_blocking = run_blocking
        self._run_on_disk_thread = run_on_disk_thread
        self._executor = executor
        self._request_ids = count(FIRST_REQUEST_ID)
        self._rate_limiters = defaultdict[Address, TokenBucket](
            lambda: TokenBucket(MAX_REQUESTS_PER_S)
        )
        self._awaited: tuple[Address, int, asyncio.Future[BlockCopy]] | None = None
        self._uploads: dict[Address, asyncio.Task[None]] = {}
        self._failure_counts: dict[Address, int] = {}
        """How often each peer has failed in this round. The others are asked first."""
        self._timeouts_s = defaultdict[Address, float](lambda: REQUEST_TIMEOUT_S)
        self._has_checked_structure = False

    def handlers(
        self, on_synced_blocks: Callable[[Address, Blocks], None] | None = None
    ) -> MessageHandlers:
        """Return the handlers by message type. Other `Blocks` than the requested ones
        go to `on_synced_blocks`.
        """

        def on_blocks(peer: Address, answer: Blocks) -> None:
            if answer.request_id >= FIRST_REQUEST_ID:
                block, certificate = answer.blocks[0] if answer.blocks else (b"", b"")
                self._on_copy(peer, BlockCopy(answer.request_id, block, certificate))
            elif on_synced_blocks is not None:
                on_synced_blocks(peer, answer)

        return {
            GetBlockCopy: self._on_request,
            BlockCopy: self._on_copy,
            Blocks: on_blocks,
        }

    def close(self) -> None:
        """Cancel the responses that are being prepared."""
        for task in self._uploads.values():
            task.cancel()

    async def repair_blocks(self) -> int:
        """Try once to repair each damaged block, and return how many are now intact.

        The oldest comes first, because a copy is verified against its parent. Raises
        StorageFailed, which is StorageFileCorrupt if the file itself must be rebuilt.
        """
        repaired_count = 0
        self._failure_counts.clear()
        heights = self._damage.damaged_heights(BLOCK)
        for height in heights:
            # The block waits for the next round if its parent is damaged too.
            with suppress(BlockDamaged):
                repaired_count += await self._repair_block(height)
        remaining = self._damage.damaged_heights(BLOCK)
        self._damage.unavailable_heights = frozenset(heights).intersection(remaining)
        if not remaining:
            self._has_checked_structure = False
        return repaired_count

    async def _repair_block(self, height: int) -> bool:
        store = self._store
        if await self._run_blocking(partial(self._is_intact_or_pruned, height)):
            self._damage.repaired(
                BLOCK, "it is intact again, or has been pruned", height
            )
            return True
        # A row that seems missing may only be misplaced, and must not be stored twice.
        if not self._has_checked_structure and store.is_row_missing(height):
            await self._run_blocking(store.check_structure)
            self._has_checked_structure = True
        peers = sorted(
            self._network.peers(),
            key=lambda peer: (
                self._failure_counts.get(peer.address, 0),
                self._timeouts_s[peer.address],
                peer.inbound,
            ),
        )
        for peer in peers:
            if final := await self._fetch_block(peer, height):
                await self._run_on_disk_thread(partial(store.replace_block, final))
                if not await self._run_blocking(
                    partial(self._is_intact_or_pruned, height)
                ):
                    problem = f"block {height} is still damaged after it was rewritten"
                    self._damage.found(DATABASE, problem)
                    raise StorageFileCorrupt(problem)
                self._damage.repaired(
                    BLOCK, f"from peer 0x{peer.address.hex()}", height
                )
                return True
            failures = self._failure_counts.get(peer.address, 0)
            self._failure_counts[peer.address] = failures + 1
        problem = f"block {height} is damaged; {UNAVAILABLE_BLOCK_ADVICE}"
        self._damage.found(BLOCK, problem, height)
        return False

    def _is_intact_or_pruned(self, height: int) -> bool:
        try:
            self._store.check_block(height)
        except BlockDamaged as error:
            if error.height != height:
                raise
            return False
        return True

    async def _fetch_block(self, peer: PeerInfo, height: int) -> FinalBlock | None:
        await asyncio.sleep(self._rate_limiters[peer.address].take_with_overdraft(1))
        request_id = next(self._request_ids)
        answer: asyncio.Future[BlockCopy] = asyncio.get_running_loop().create_future()
        self._awaited = peer.address, request_id, answer
        self._network.send(
            peer.address,
            GetBlockCopy(request_id, height)
            if peer.wire_version >= FIRST_VERSION_WITH_REPAIR
            else GetBlocks(request_id, height, 1),
        )
        timeout_s = self._timeouts_s[peer.address]
        await asyncio.wait([answer], timeout=timeout_s)
        if not answer.done():
            self._timeouts_s[peer.address] = min(2 * timeout_s, MAX_REQUEST_TIMEOUT_S)
            return None
        if not answer.result().block:
            return None
        try:
            return await self._run_blocking(
                partial(self._verify_copy, height, answer.result())
            )
        except DECODING_ERRORS as error:
            # The peer is not penalized: an earlier release sends its own damage.
            log.warning(
                "the copy of block %d from peer 0x%s is unusable: %s",
                height,
                peer.address.hex(),
                error,
            )
            return None

    def _on_copy(self, peer: Address, copy: BlockCopy) -> None:
        if self._awaited is not None:
            sender, request_id, answer = self._awaited
            if (sender, request_id) == (peer, copy.request_id) and not answer.done():
                answer.set_result(copy)

    def _verify_copy(self, height: int, copy: BlockCopy) -> FinalBlock:
        """Return the block with everything that is stored about it. Raises one of
        DECODING_ERRORS if the copy is false or incomplete.
        """
        block = Block.decode(copy.block)
        header = block.header
        if header.number != height:
            raise ValueError("it is another block")
        validators = self._store.validators_after(header)
        if validators is None:
            validators = decode_validator_set(copy.validators)
            if validators.digest != header.extra_data:
                raise ValueError("the validator set is not the one in its header")
        self._store.validate_finality(header, copy.certificate, validators)
        validate_body(block, copy.block, root_of=ordered_trie_root)
        receipts: tuple[bytes, ...] = ()
        if block.transactions:
            receipts = (
                self._store.salvage_receipts(header)
                or _decompress_receipts(copy.receipts)
                or self._compute_receipts(block)
            )
        validate_body(block, receipts=receipts, root_of=ordered_trie_root)
        return FinalBlock(block, receipts, validators, (), copy.block, copy.certificate)

    def _compute_receipts(self, block: Block) -> tuple[bytes, ...]:
        header = block.header
        parent = self._store.header_at(header.number - 1) or self._store.genesis.header
        limits = BuildLimits(header.gas_limit, MAX_FRAME_BYTES, EXECUTION_TIMEOUT_MS)
        with suppress(UnknownState, ExecutorFailed):
            if self._executor is not None and parent.digest == header.parent_hash:
                built, _ = self._executor.view(parent.digest).build(
                    parent, BlockEnv.from_header(header), block.transactions, limits
                )
                return built.execution_result.receipts
        raise ValueError("it lacks the receipts, and this node cannot compute them")

    def _on_request(self, peer: Address, request: GetBlockCopy) -> None:
        """Serve one request per peer at a time, and ignore others meanwhile."""
        if peer not in self._uploads:
            self._uploads[peer] = asyncio.create_task(self._send_copy(peer, request))

    async def _send_copy(self, peer: Address, request: GetBlockCopy) -> None:
        try:
            copy = await self._run_blocking(partial(self._read_copy, request))
            await asyncio.sleep(_size_of(copy) / PEER_UPLOAD_LIMIT_BYTES_PER_S)
            self._network.send(peer, copy)
        finally:
            del self._uploads[peer]

    def _read_copy(self, request: GetBlockCopy) -> BlockCopy:
        final = None
        with suppress(StorageFileCorrupt):  # The store has recorded the damage.
            final = self._store.check_block(request.height)
        if final is None:
            return BlockCopy(request.request_id)
        copy = BlockCopy(
            request.request_id,
            final.encoded_block,
            final.certificate,
            zlib.compress(rlp.encode(final.receipts), 1) if final.receipts else b"",
            b"".join(final.validators.addresses),
        )
        return copy if _size_of(copy) <= MAX_COPY_BYTES else replace(copy, receipts=b"")


def _size_of(copy: BlockCopy) -> int:
    return sum(map(len, (copy.block, copy.certificate, copy.receipts, copy.validators)))


def _decompress_receipts(compressed: bytes) -> tuple[bytes, ...]:
    if not compressed:
        return ()
    encoded = zlib.decompressobj().decompress(compressed, MAX_RECEIPTS_BYTES)
    items = rlp.split_list(encoded, MAX_TRANSACTIONS_PER_BLOCK)
    if any(item[:1] >= EMPTY_RLP_LIST for item in items):
        raise ValueError("a receipt is not a byte string")
    return tuple(rlp.require_bytes(rlp.decode(item)) for item in items)
