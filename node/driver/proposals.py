"""Builds new blocks, and fetches, executes and validates proposed blocks."""

import asyncio
import logging
import math
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from chandlery.common.ethereum import rlp
from chandlery.node.chain.block import (
    BASE_FEE_CHANGE_DENOMINATOR,
    ELASTICITY,
    Block,
    Header,
    HeaderInvalid,
)
from chandlery.node.chain.transaction import TxInfo
from chandlery.node.consensus.codec import MAX_PROPOSAL_TRANSACTIONS
from chandlery.node.consensus.effects import BuildBlock, ObtainBlock, ValidateBlock
from chandlery.node.consensus.events import BlockBuilt, BlockObtained, BlockValidated
from chandlery.node.consensus.messages import BlockReference
from chandlery.node.consensus.timers import MAX_HALVINGS
from chandlery.node.driver.context import Body, Context, Requests, reference_of
from chandlery.node.execution.executor import (
    BlockEnv,
    BlockInvalid,
    BuildLimits,
    BuiltBlock,
    ErrorKind,
    Executed,
    ExecutionTimeout,
    ExecutorFailed,
    TxError,
)
from chandlery.node.gossip.catch_up import body_matches
from chandlery.node.gossip.gossip import Fetcher, Outgoing
from chandlery.node.gossip.messages import BlockByDigest, GetBlockByDigest, Transactions
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.txpool.pool import TxPool
from chandlery.node.txpool.queues import MINIMUM_GAS, Dropped, DropReason, Selection

ADMISSION_S, ADMITTED_PER_WAIT = 0.005, 16
"""An estimate of the pool's speed: even a busy machine adds ADMITTED_PER_WAIT
transactions in ADMISSION_S seconds.

A proposed block's missing transactions may still be queued for the pool. The node uses
this estimate to wait for that queue before asking peers.
"""
MAX_ADMISSION_WAITS = 20
ROUNDS_BEFORE_WHOLE = 2
"""Number of request timeouts to wait for a block's missing transactions. After that
time, the node also requests the whole block.
"""

MAX_ANSWER_MS = 3_000
"""Maximum timeout of a request for a whole block."""
MAX_STASHED = 4
"""Maximum number of fetched blocks that are kept until they are executed."""


class _Wanted:
    """The missing transactions of one block, as they arrive."""

    def __init__(self, missing: Sequence[Hash32]) -> None:
        self.held: dict[Hash32, bytes] = {}
        self.missing = dict.fromkeys(missing)
        self.complete = asyncio.Event()


class BodyFetcher:
    """Fetches the transactions of blocks that other validators proposed or prepared.

    A proposal lists its transactions by hash. Missing ones are requested from the
    proposer, then from other peers (`node.gossip.gossip.Fetcher`). After a delay, the
    whole block is requested too: a peer that has restarted may have the block on disk
    but no longer have its transactions in the pool. A whole block is accepted only if
    its transactions match the header's transactions root. Requests continue until the
    caller cancels them.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self.requests = Requests[BlockByDigest](
            context.ports.network, context.settings.request_timeout_ms
        )
        self._fetcher = Fetcher()
        self._wanted: dict[Hash32, _Wanted] = {}
        self._stashed: dict[Hash32, Block] = {}
        self._alarm = context.alarm(self._on_due)

    async def body(
        self, reference: BlockReference, proposer: Address
    ) -> tuple[BlockReference, tuple[bytes, ...]]:
        """Wait until a block's transactions are available. Return the block's
        `BlockReference` (header and transaction hashes) and the raw transactions.

        If the whole block had to be fetched, the returned hashes come from that block
        and not from `reference`.
        """
        stashed = self._stashed.get(reference.digest)
        if stashed is not None:
            return reference_of(stashed), stashed.transactions
        hashes = reference.transaction_hashes
        found, missing = self._held(hashes)
        arrived = self._context.unadmitted() if missing else 0
        waits = min(math.ceil(arrived / ADMITTED_PER_WAIT), MAX_ADMISSION_WAITS)
        while missing and waits:
            await asyncio.sleep(ADMISSION_S)
            admitted, missing = self._held(missing)
            found |= admitted
            waits -= 1
        if missing:
            fetched = await self._fetch(reference, missing, proposer)
            if isinstance(fetched, Block):
                return reference_of(fetched), fetched.transactions
            found |= fetched
        raws = tuple(raw for raw in (found[h] for h in hashes) if raw is not None)
        return reference, raws

    def _held(
        self, hashes: Sequence[Hash32]
    ) -> tuple[dict[Hash32, bytes | None], list[Hash32]]:
        """Return the locally available transactions and the missing hashes."""
        found = dict(zip(hashes, self._context.pool.get_many(hashes), strict=True))
        missing = [h for h, raw in found.items() if raw is None]
        if missing:
            found |= self._context.bodies.find(dict.fromkeys(missing))
            missing = [h for h, raw in found.items() if raw is None]
        return found, missing

    async def whole(
        self, height: int, digest: Hash32, first: Address | None = None
    ) -> Block:
        """Fetch the block with this digest from any peer, and verify its body."""
        wait_ms = self._context.settings.request_timeout_ms
        while True:
            for peer in self._others(first):
                answer = await self.requests.ask(
                    peer,
                    lambda number: GetBlockByDigest(number, height, digest),
                    wait_ms,
                )
                if answer is None or not answer.block:
                    continue
                block = await self._checked(answer.block, digest)
                if block is not None:
                    self._stash(block)
                    return block
                reason = "it sent a block other than the requested one"
                self._context.ports.network.report(peer, reason)
            await asyncio.sleep(self._context.settings.request_timeout_ms / 1000)
            # Double the request timeout, in case the peers have high latency.
            wait_ms = min(2 * wait_ms, MAX_ANSWER_MS)

    def on_transactions(self, peer: Address, answer: Transactions) -> None:
        """Handle a peer's response to GetTransactions."""
        if not self._fetcher.is_expected(peer, answer.request_id):
            return
        held = {keccak256(raw): raw for raw in answer.transactions}
        self._hold(held)
        now_ms = self._context.now_ms
        done, outgoing = self._fetcher.on_answer(
            peer, answer.request_id, list(held), now_ms, self._peers()
        )
        self._send(outgoing)
        self._finish(done)

    def on_admitted(self, transactions: dict[Hash32, bytes]) -> None:
        """Handle transactions that just entered the pool. Blocks that are being fetched
        may be waiting for them.
        """
        if self._wanted:
            self._hold(transactions)
            self._finish(self._fetcher.on_held(transactions))

    async def _fetch(
        self, reference: BlockReference, missing: list[Hash32], proposer: Address
    ) -> dict[Hash32, bytes] | Block:
        """Return the missing transactions, or the whole block if it arrives first."""
        digest = reference.digest
        wanted = self._wanted[digest] = _Wanted(missing)
        first = next(iter(self._others(proposer)), proposer)
        now_ms = self._context.now_ms
        self._send(self._fetcher.want(digest, missing, first, now_ms))
        singly = asyncio.ensure_future(wanted.complete.wait())
        whole = asyncio.ensure_future(self._later_whole(reference, proposer))
        try:
            await asyncio.wait((singly, whole), return_when=asyncio.FIRST_COMPLETED)
            return wanted.held if singly.done() else whole.result()
        finally:
            singly.cancel()
            whole.cancel()
            self._wanted.pop(digest, None)
            self._fetcher.forget(digest)
            self._alarm.set(self._fetcher.deadline_ms())

    async def _later_whole(self, reference: BlockReference, proposer: Address) -> Block:
        wait_ms = ROUNDS_BEFORE_WHOLE * self._context.settings.request_timeout_ms
        await asyncio.sleep(wait_ms / 1000)
        return await self.whole(reference.header.number, reference.digest, proposer)

    async def _checked(self, raw: bytes, digest: Hash32) -> Block | None:
        try:
            block = Block.decode(raw)
        except rlp.RlpError:
            return None
        if block.digest != digest:
            return None
        lane = self._context.ports.lanes.background
        return block if await lane(lambda: body_matches(block)) else None

    def _stash(self, block: Block) -> None:
        """Cache a fetched block, so that validating it does not fetch it again."""
        if len(self._stashed) >= MAX_STASHED:
            del self._stashed[next(iter(self._stashed))]
        self._stashed[block.digest] = block

    def _hold(self, transactions: dict[Hash32, bytes]) -> None:
        for wanted in self._wanted.values():
            for transaction_hash, raw in transactions.items():
                if transaction_hash in wanted.missing:
                    wanted.held[transaction_hash] = raw

    def _finish(self, blocks: Sequence[Hash32]) -> None:
        for digest in blocks:
            if digest in self._wanted:
                self._wanted[digest].complete.set()

    def _on_due(self) -> None:
        self._send(self._fetcher.tick(self._context.now_ms, self._peers()))

    def _send(self, outgoing: Sequence[Outgoing]) -> None:
        network = self._context.ports.network
        for item in outgoing:
            if item.peer is not None:
                network.send(item.peer, item.message)
        self._alarm.set(self._fetcher.deadline_ms())

    def _peers(self) -> list[Address]:
        return [peer.address for peer in self._context.ports.network.peers()]

    def _others(self, first: Address | None) -> list[Address]:
        """Return all connected peers, with the peer `first` at the front if it is
        connected.
        """
        peers = self._peers()
        return [p for p in peers if p == first] + [p for p in peers if p != first]


MAX_DETAIL_CHARACTERS = 300
"""Maximum length of the error message that is stored for a dropped transaction. The
full message may quote the whole transaction.
"""

log = logging.getLogger(__name__)


def drop_refused(pool: TxPool, error: TxError) -> list[Dropped]:
    """Remove a transaction that the block builder refused."""
    detail = error.message[:MAX_DETAIL_CHARACTERS]
    if error.kind is ErrorKind.INSUFFICIENT_FUNDS:
        return pool.drop(error.hash, DropReason.UNPAYABLE, detail)
    if error.kind is ErrorKind.NONCE_TOO_LOW:
        return pool.drop(error.hash, DropReason.NONCE_USED, detail)
    if error.kind is ErrorKind.GAS_LIMIT:
        return pool.drop(error.hash, DropReason.INVALID, detail)
    return pool.quarantine(error.hash, detail)


def affordable_gas(waiting: Sequence[TxInfo], base_fee: int, gas_limit: int) -> int:
    """Return how much gas the next block may use. `waiting` holds the candidate
    transactions.

    A block above its gas target raises the base fee (EIP-1559). Transactions that
    cannot pay the higher fee would then be stuck until an empty block lowers it again.
    So if any candidate could not pay the higher fee, the result is the largest of these
    amounts, up to `gas_limit`:

    - the gas target;
    - the total gas limit of the candidates that could pay the higher fee;
    - the first candidate's gas limit plus half of the target.
    """
    step = max(1, base_fee // BASE_FEE_CHANGE_DENOMINATOR) if base_fee else 0
    able = [info.gas_limit for info in waiting if info.max_fee >= base_fee + step]
    if len(able) == len(waiting):
        return gas_limit
    target = gas_limit // ELASTICITY
    return min(gas_limit, max(target, sum(able), waiting[0].gas_limit + target // 2))


class Proposals:
    """Builds, validates and fetches blocks when the consensus engine requests it
    (BuildBlock, ValidateBlock and ObtainBlock).

    Results are sent to the engine as events. A header is validated before the body is
    fetched. No block is executed twice.

    A proposal's list of transaction hashes is not signed, so a relaying peer could
    alter it. If the list does not match the header, the block is not rejected; its real
    transactions are fetched instead.
    """

    def __init__(self, context: Context, fetching: BodyFetcher) -> None:
        self._context = context
        self._fetching = fetching
        self._checking: dict[Hash32, ValidateBlock] = {}

    def on_build(self, effect: BuildBlock) -> None:
        """Start building a block, and post BlockBuilt when it is done."""
        self._context.tasks.spawn(self._build(effect), effect.height)

    def on_validate(self, effect: ValidateBlock) -> None:
        """Start validating a block, and post BlockValidated when it is done."""
        self._context.tasks.spawn(self._validate(effect), effect.height)

    def on_obtain(self, effect: ObtainBlock) -> None:
        """Start fetching a block, and post BlockObtained when it has arrived."""
        self._context.tasks.spawn(self._obtain(effect), effect.height)

    async def _build(self, effect: BuildBlock) -> None:
        context = self._context
        parent = context.head.header
        if effect.height != parent.number + 1:
            return
        env = self._env(parent)
        selected, limits = self._select(effect, env)
        built = await self._build_without_breakers(parent, env, selected, limits)
        built = await self._retry_slow(parent, env, selected, limits, built)
        for _, error in built.refused:
            context.note_dropped(drop_refused(context.pool, error))
        header = Header.decode(rlp.split_list(built.block)[0])
        hashes = tuple(selected.hashes[position] for position in built.included)
        raws = tuple(selected.raws[position] for position in built.included)
        reference = BlockReference(header, hashes)
        self._keep(Body(reference, built.block, raws, built.executed))
        now_ms = context.now_ms
        context.post(BlockBuilt(now_ms, effect.height, effect.round, reference))

    def _select(
        self, effect: BuildBlock, env: BlockEnv
    ) -> tuple[Selection, BuildLimits]:
        """Choose the candidate transactions for a new block, and the block's gas, size
        and time limits.

        The block's gas budget is halved `effect.halvings` times. A transaction with a
        gas limit above that budget is still tried, because it may use much less gas.
        Such transactions are left out only after MAX_HALVINGS halvings.
        """
        pool, limits = self._context.pool, self._limits(effect)
        gas = env.gas_limit if effect.halvings < MAX_HALVINGS else limits.gas
        selected = pool.select(gas, limits.bytes, env.base_fee_per_gas)
        infos = [entry.info for entry in map(pool.get, selected.hashes) if entry]
        if limits.gas < gas and infos:
            largest = max(info.gas_limit for info in infos)
            gas = min(gas, limits.gas + largest - MINIMUM_GAS)
        most = affordable_gas(infos, env.base_fee_per_gas, env.gas_limit)
        return selected, replace(limits, gas=min(gas, most))

    async def _retry_slow(
        self,
        parent: Header,
        env: BlockEnv,
        selected: Selection,
        limits: BuildLimits,
        built: BuiltBlock,
    ) -> BuiltBlock:
        """Build the block again with a longer time limit if a transaction ran out of
        time.

        The rebuilt block ends with the slow transaction. The longer limit is the time
        that validators allow for executing a whole block. A transaction is dropped as
        too slow only if it exceeds the longer limit too.
        """
        slow = [
            at for at, error in built.refused if error.kind is ErrorKind.UNBUILDABLE
        ]
        if not slow or limits.time_ms >= self._execution_ms:
            return built
        if self._context.bodies.get(built.executed.digest) is None:
            await self._discard([built.executed.digest])
        shorter = Selection(
            selected.hashes[: slow[0] + 1], selected.raws[: slow[0] + 1]
        )
        limits = replace(limits, time_ms=self._execution_ms)
        return await self._build_without_breakers(parent, env, shorter, limits)

    @property
    def _execution_ms(self) -> int:
        """Return the time limit for executing a proposed block, which is half of the
        maximum round timeout.
        """
        consensus = self._context.consensus
        return consensus.round_timeout_ms * consensus.round_timeout_cap_factor // 2

    async def _build_without_breakers(
        self, parent: Header, env: BlockEnv, selected: Selection, limits: BuildLimits
    ) -> BuiltBlock:
        """Build a block. If a transaction crashes the executor, find it by bisection
        and quarantine it. An empty block is always possible.
        """
        executor, lane = self._context.ports.executor, self._context.executor_lane
        offered = list(selected.raws[:MAX_PROPOSAL_TRANSACTIONS])
        gas = self._context.gas_of(selected.hashes)
        while True:
            raws = tuple(offered)
            try:
                work = partial(executor.build, parent, env, raws, limits)
                return await lane(work, gas)
            except ExecutorFailed:
                raise
            # A hostile transaction may raise any exception, which must not stop
            # consensus.
            except Exception as error:
                if not raws:
                    raise ExecutorFailed(
                        f"building an empty block failed: {error!r}"
                    ) from error
                if len(raws) == 1:
                    is_slow = isinstance(error, ExecutionTimeout)
                    if is_slow and limits.time_ms < self._execution_ms:
                        limits = replace(limits, time_ms=self._execution_ms)
                        continue
                    found = selected.raws.index(raws[0])
                    why = f"building failed: {error!r}"
                    refusal = TxError(
                        selected.hashes[found], ErrorKind.UNBUILDABLE, why
                    )
                    self._context.note_dropped(
                        drop_refused(self._context.pool, refusal)
                    )
                    log.warning(
                        "the block builder crashed on a transaction", exc_info=error
                    )
                offered = offered[: len(offered) // 2]

    def _env(self, parent: Header) -> BlockEnv:
        ports = self._context.ports
        return BlockEnv.after(
            parent,
            self._context.rules,
            timestamp=max(parent.timestamp, ports.clock.wall_s()),
            coinbase=ports.signer.address,
        )

    def _limits(self, effect: BuildBlock) -> BuildLimits:
        consensus, halvings = self._context.consensus, effect.halvings
        return BuildLimits(
            gas=consensus.gas_limit >> halvings,
            bytes=consensus.max_block_bytes >> halvings,
            time_ms=max(1, consensus.build_time_ms << effect.patience >> halvings),
        )

    def _known_verdict(self, effect: ValidateBlock) -> BlockValidated | None:
        """Return the block's validation result if it is known without executing the
        block: either the header is invalid, or the block was executed before. Otherwise
        return None.
        """
        refused = self._refusal_of_header(effect)
        if refused:
            return self._verdict(effect, *refused)
        is_executed = self._context.bodies.get(effect.block.digest)
        return self._verdict(effect) if is_executed else None

    async def _validate(self, effect: ValidateBlock) -> None:
        digest = effect.block.digest
        if effect.height != self._context.height + 1:
            return
        if verdict := self._known_verdict(effect):
            self._context.post(verdict)
        elif digest in self._checking:
            # This block is already being validated, so do not start again. If the new
            # request says that a quorum has committed the block, keep that request, so
            # that the validation result carries its `certified` flag.
            if effect.certified:
                self._checking[digest] = effect
        else:
            self._checking[digest] = effect
            try:
                reason = await self._fetch_and_execute(effect)
                self._answer(self._checking[digest], reason)
            except ExecutionTimeout as error:
                # A timeout does not prove that the block is invalid, because other
                # nodes may be faster. So the proposer is not penalized.
                self._answer(self._checking[digest], str(error), True)
            finally:
                del self._checking[digest]

    async def _fetch_and_execute(self, effect: ValidateBlock) -> str:
        """Return why the block is invalid, or "" if it is valid. Raises
        ExecutionTimeout.
        """
        reference, raws = await self._body(effect.block, effect.proposer)
        if sum(map(len, raws)) > self._context.consensus.max_block_bytes:
            return "its body exceeds max_block_bytes"
        block = Block(reference.header, raws)
        reason = await self._execute(block, reference)
        if reason and not await self._is_true_body(block):
            # The proposal's transaction list does not match the block header, so fetch
            # the whole block from a peer and execute that instead.
            block = await self._fetching.whole(
                effect.height, block.digest, effect.proposer
            )
            reason = await self._execute(block, reference_of(block))
        return reason

    async def _body(
        self, reference: BlockReference, proposer: Address
    ) -> tuple[BlockReference, tuple[bytes, ...]]:
        prepared = self._context.ports.store.body(reference.digest)
        if prepared is not None:
            block = Block.decode(prepared)
            return reference_of(block), block.transactions
        return await self._fetching.body(reference, proposer)

    async def _execute(self, block: Block, reference: BlockReference) -> str:
        """Execute the block and keep the result. Return why it is invalid, or ""."""
        encoded = block.encode()
        try:
            gas = self._context.gas_of(reference.transaction_hashes)
            executed = await self._executed(encoded, block.digest, gas)
        except BlockInvalid as error:
            return str(error) or "its header does not match the result of executing it"
        except (ExecutorFailed, ExecutionTimeout):
            raise
        # A malicious block may make the executor raise any exception. Treat the block
        # as invalid, so that this node does not vote for it. If a quorum commits the
        # block anyway, this node stops.
        except Exception as error:
            log.error("the executor crashed on a block", exc_info=error)
            return f"executing it failed: {error!r}"
        self._keep(Body(reference, encoded, block.transactions, executed))
        return ""

    async def _executed(self, block: bytes, digest: Hash32, gas: float) -> Executed:
        """Execute a block. Raises ExecutionTimeout.

        Execution has a time limit, so that a malicious proposer cannot keep the
        executor busy. The limit does not apply to a block that a quorum has committed.
        """
        executor, lane = self._context.ports.executor, self._context.executor_lane
        if not self._checking[digest].certified:
            try:
                work = partial(executor.execute, block, self._execution_ms)
                return await lane(work, gas)
            except ExecutionTimeout:
                if not self._checking[digest].certified:
                    raise
        return await lane(partial(executor.execute, block))

    async def _is_true_body(self, block: Block) -> bool:
        lane = self._context.ports.lanes.background
        return await lane(lambda: body_matches(block))

    def _refusal_of_header(self, effect: ValidateBlock) -> tuple[str, bool] | None:
        """Return None if the block's header is valid. Otherwise return the reason, and
        a flag that is True if the only problem is the timestamp as judged by the local
        clock.
        """
        rules = self._context.rules
        header, parent = effect.block.header, self._context.head.header
        try:
            rules.validate(header, parent, now_s=None)
        except HeaderInvalid as error:
            return str(error), False
        if effect.certified or effect.prepared:
            return None
        try:
            rules.validate_time(header, parent, self._context.ports.clock.wall_s())
        except HeaderInvalid as error:
            return str(error), True
        return None

    def _answer(
        self, effect: ValidateBlock, reason: str = "", depends_on_clock: bool = False
    ) -> None:
        if effect.height == self._context.height + 1:
            self._context.post(self._verdict(effect, reason, depends_on_clock))

    def _verdict(
        self, effect: ValidateBlock, reason: str = "", depends_on_clock: bool = False
    ) -> BlockValidated:
        return BlockValidated(
            at_ms=self._context.now_ms,
            height=effect.height,
            digest=effect.block.digest,
            valid=not reason,
            reason=reason,
            certified=effect.certified,
            depends_on_clock=depends_on_clock,
        )

    async def _obtain(self, effect: ObtainBlock) -> None:
        context = self._context
        body = context.bodies.get(effect.digest)
        if body is not None:
            reference = body.reference
        else:
            prepared = context.ports.store.body(effect.digest)
            block = (
                Block.decode(prepared)
                if prepared is not None
                else await self._fetching.whole(effect.height, effect.digest)
            )
            reference = reference_of(block)
        context.post(BlockObtained(context.now_ms, effect.height, reference))

    def _keep(self, body: Body) -> None:
        gone = self._context.bodies.add(body)
        if gone:
            self._context.tasks.spawn(self._discard(gone))

    async def _discard(self, digests: Sequence[Hash32]) -> None:
        executor, lane = self._context.ports.executor, self._context.executor_lane
        for digest in digests:
            await lane(partial(executor.discard, digest))
