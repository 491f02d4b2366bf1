"""An executor over another chain's state, which fetches what it lacks and runs again.

Whatever is asked of it is run on what is known. If something of the origin was missing,
all of that is fetched in one go, and the same is run again, until nothing is missing.
One that reads slot after slot would take as many requests: the origin's node is asked
for the access list that the call would have there. If the call reads something else
here, that is fetched when it is missing.

All this may wait for the network: `Chain.read` and `Chain.blocking` are for it. What a
short read needs is mostly known, so it is tried on the event loop first (`at_once`).
"""

import asyncio
import threading
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import count
from typing import Any, TypeVar, cast

from chandlery.node.chain.block import Block, Header
from chandlery.node.chain.genesis import Genesis
from chandlery.node.chain.hardforks import Hardfork
from chandlery.node.chain.transaction import TxInfo, decode_transaction
from chandlery.node.devchain.blocks import ForkBase
from chandlery.node.devchain.fork_client import Failure, OriginClient, Question
from chandlery.node.devchain.fork_origin import Origin
from chandlery.node.devchain.fork_settings import ForkSettings
from chandlery.node.execution.dev import (
    DevExecutor,
    ForkedExecutor,
    Known,
    Missing,
    RemoteFailed,
)
from chandlery.node.execution.executor import (
    BEACON_ROOTS,
    CONSOLIDATIONS,
    HISTORY,
    WITHDRAWALS,
    AccountOverride,
    AccountProof,
    BlockEnv,
    BuildLimits,
    BuiltBlock,
    Call,
    Executed,
    Scratch,
    StateView,
)
from chandlery.node.execution.select import open_forked_executor
from chandlery.node.primitives.types import Address, Hash32

T = TypeVar("T")

REQUESTS = (WITHDRAWALS, CONSOLIDATIONS)
REQUEST_SLOTS = range(4)
RING_SLOTS = 8_191
PREFETCH_TURN = 2
"""Most runs are complete after two fetches, code and slots: no access list."""
METHOD = "eth_createAccessList"
MAX_REFUSALS = 3
"""Nodes that do not make access lists are soon left in peace."""
RICH = hex(2**128)
"""Balance for senders in the origin's dry run: they may be funded only on the fork."""


class FetchingExecutor:
    """A `DevExecutor` that completes what it runs. Whatever is not here is the inner
    executor's own."""

    def __init__(self, inner: ForkedExecutor, origin: Origin) -> None:
        self._inner = inner
        self.origin = origin
        self._learning = threading.Lock()
        self._learned = 0
        """Rises before and after something is learned: who ran meanwhile runs again."""
        self._accounts: set[Address] = set()
        self._slots: set[tuple[Address, int]] = set()
        self._prefetch = AccessListPrefetch(origin)
        self._hurried: int | None = None
        """The thread of the event loop while it must not wait."""
        self._learn(origin.remembered())

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    def prepare(self, accounts: Sequence[Address]) -> None:
        """Fetch accounts, and what every block needs. Blocks."""
        named = dict.fromkeys((*accounts, BEACON_ROOTS, HISTORY, *REQUESTS))
        slots = tuple((at, slot) for at in REQUESTS for slot in REQUEST_SLOTS)
        self._fetch(Missing(tuple(named), slots))

    def _fetch(self, missing: Missing) -> None:
        known = Known()
        try:
            known = self.origin.fetch(missing)
        finally:
            self._learn(known)  # also nothing, or the next question would fail as well

    def _learn(self, known: Known) -> None:
        with self._learning:
            self._learned += 1
            self._inner.learn(known)
            self._accounts.update(known.accounts)
            self._slots.update(known.slots)
            self._learned += 1

    def settled(
        self,
        run: Callable[[], T],
        calls: Callable[[], Sequence[Call]] = tuple,
        undo: Callable[[T], object] | None = None,
    ) -> T:
        """The result on all that is needed. `calls` are those that it is of; `undo`
        drops one that does not count. Blocks. Raises RemoteFailed."""
        if self._hurried == threading.get_ident():
            return run()
        for turn in count():
            learned, failure = self._learned, None
            try:
                result = run()
            except Exception as error:  # it counts only if nothing was missing
                failure = error
            missing = self._inner.missing()
            if not missing and learned == self._learned:
                if failure is not None:
                    raise failure
                return result
            if failure is None and undo is not None:
                undo(result)
            if missing:
                self._fetch(missing)
            if turn == PREFETCH_TURN:
                self._fetch_touched(calls())
        raise AssertionError("the loop has no end")

    def at_once(
        self, work: Callable[[], T], undo: Callable[[T], object] | None = None
    ) -> tuple[T] | None:
        """The result of short work that waits for nothing; None if something of the
        origin was missing, and then `undo` drops it."""
        learned, failure = self._learned, None
        self._hurried = threading.get_ident()
        try:
            result = work()
        except Exception as error:  # it counts only if nothing was missing
            failure = error
        finally:
            self._hurried = None
        if self._inner.missing() or learned != self._learned:
            if failure is None and undo is not None:
                undo(result)
            return None
        if failure is not None:
            raise failure
        return (result,)

    def _fetch_touched(self, calls: Sequence[Call]) -> None:
        touched = self._prefetch.touched_by(calls)
        accounts = tuple(at for at in touched.accounts if at not in self._accounts)
        slots = tuple(place for place in touched.slots if place not in self._slots)
        if accounts or slots:
            self._fetch(Missing(accounts, slots))

    def calls_of(self, raws: Sequence[bytes]) -> list[Call]:
        """The calls that transactions make."""
        found = []
        for raw, info in zip(raws, self._inner.recover(raws), strict=True):
            if isinstance(info, TxInfo):
                tx = decode_transaction(raw)
                found.append(Call(info.sender, tx.to, tx.data, tx.value))
        return found

    def open_block(self, number: int, timestamp: int) -> None:
        """Every block overwrites these slots before any transaction reads them, so what
        the origin has there does not matter."""
        at = timestamp % RING_SLOTS
        ring = {(HISTORY, (number + self._inner.number_ahead - 1) % RING_SLOTS): 0}
        ring |= {(BEACON_ROOTS, at): 0, (BEACON_ROOTS, at + RING_SLOTS): 0}
        if not ring.keys() <= self._slots:
            self._learn(Known(slots=ring))

    def built_at_once(
        self, number: int, timestamp: int, build: Callable[[], BuiltBlock]
    ) -> BuiltBlock | None:
        """A block for which all is known already; None if it has to wait."""
        self.open_block(number, timestamp)
        found = self.at_once(build, self._drop)
        return found[0] if found else None

    def _drop(self, built: BuiltBlock) -> None:
        self._inner.discard(built.executed.digest)

    def build(
        self, parent: Header, env: BlockEnv, raws: Sequence[bytes], limits: BuildLimits
    ) -> BuiltBlock:
        self.open_block(env.number, env.timestamp)
        return self.settled(
            lambda: self._inner.build(parent, env, raws, limits),
            lambda: self.calls_of(raws),
            undo=self._drop,
        )

    def execute(self, block: bytes, time_ms: int | None = None) -> Executed:
        decoded = Block.decode(block)
        header = decoded.header
        self.open_block(header.number, header.timestamp)
        return self.settled(
            lambda: self._inner.execute(block, time_ms),
            lambda: self.calls_of(decoded.transactions),
            undo=lambda executed: self._inner.discard(executed.digest),
        )

    def view(self, digest: Hash32) -> StateView:
        return cast("StateView", FetchingView(self, self._inner.view(digest)))

    def close(self) -> None:
        self._inner.close()
        self.origin.close()

    def edit(self, changes: Mapping[Address, AccountOverride]) -> None:
        view = self._inner.view(self._inner.head[1])

        def replaced() -> None:
            """What an edit replaces has to be known, so that it can be put back."""
            view.accounts(list(changes))
            for at, change in changes.items():
                for slot in change.state_diff:
                    view.slot(at, slot)

        self.settled(replaced)
        self._inner.edit(changes)

    def dump(self) -> Any:
        """The accounts that were changed since the fork."""
        return self.settled(self._inner.dump)


class FetchingView:
    """A `StateView` of the inner executor, of which every read and call is settled."""

    def __init__(self, executor: FetchingExecutor, inner: StateView) -> None:
        self._executor, self._inner = executor, inner

    def __getattr__(self, name: str) -> Callable[..., Any]:
        method = getattr(self._inner, name)

        def settled(*given: Any) -> Any:
            return self._executor.settled(lambda: method(*given), lambda: _calls(given))

        return settled

    def proof(self, account: Address, slots: Sequence[int]) -> AccountProof:
        """What is here can prove nothing that anybody could check."""
        raise RemoteFailed(
            "a fork has no proofs of its own blocks, only of earlier ones"
        )

    def scratch(self, env: BlockEnv) -> "FetchingScratch":
        return FetchingScratch(self._executor, self._inner.scratch(env))

    def build(
        self, parent: Header, env: BlockEnv, raws: Sequence[bytes], limits: BuildLimits
    ) -> tuple[BuiltBlock, StateView]:
        self._executor.open_block(env.number, env.timestamp)
        built, after = self._executor.settled(
            lambda: self._inner.build(parent, env, raws, limits),
            lambda: self._executor.calls_of(raws),
        )
        return built, cast("StateView", FetchingView(self._executor, after))


class FetchingScratch:
    """A `Scratch` of the inner executor. What lacked something does not count: each try
    has a copy of its own."""

    def __init__(self, executor: FetchingExecutor, inner: Scratch) -> None:
        self._executor, self._inner = executor, inner
        self.max_gas = inner.max_gas

    def __getattr__(self, name: str) -> Callable[..., Any]:
        def settled(*given: Any) -> Any:
            def run() -> tuple[Any, Scratch]:
                tried = self._inner.copy()
                return getattr(tried, name)(*given), tried

            result, self._inner = self._executor.settled(run, lambda: _calls(given))
            return result

        return settled

    def begin_block(self, env: BlockEnv, *others: Hash32) -> None:
        self._executor.open_block(env.number, env.timestamp)
        self.__getattr__("begin_block")(env, *others)

    def copy(self) -> "FetchingScratch":
        return FetchingScratch(self._executor, self._inner.copy())


def _calls(given: Sequence[Any]) -> list[Call]:
    return [value for value in given if isinstance(value, Call)]


class AccessListPrefetch:
    """Asks the origin's node what calls would read there."""

    def __init__(self, origin: Origin) -> None:
        self._origin = origin
        self._refusals = 0
        self._takes_overrides = True

    def touched_by(self, calls: Sequence[Call]) -> Missing:
        """Accounts and slots. Blocks. Raises RemoteFailed."""
        if not calls or self._refusals >= MAX_REFUSALS:
            return Missing()
        answers = self._ask(calls)
        if self._takes_overrides and all(isinstance(a, Failure) for a in answers):
            self._takes_overrides = False
            answers = self._ask(calls)
        accounts: dict[Address, None] = {}
        slots: dict[tuple[Address, int], None] = {}
        for answer in answers:
            try:
                for item in answer["accessList"]:
                    at = Address(bytes.fromhex(item["address"][2:]))
                    accounts[at] = None
                    for key in item["storageKeys"]:
                        slots[at, int(key, 16)] = None
                self._refusals = 0
            except (KeyError, TypeError, ValueError):
                self._refusals += 1
        return Missing(tuple(accounts), tuple(slots))

    def _ask(self, calls: Sequence[Call]) -> list[Any]:
        return self._origin.ask([self._question(call) for call in calls])

    def _question(self, call: Call) -> Question:
        sender = "0x" + call.sender.hex()
        asked: dict[str, Any] = {"from": sender, "data": "0x" + call.data.hex()}
        if call.to is not None:
            asked["to"] = "0x" + call.to.hex()
        if call.value:
            asked["value"] = hex(call.value)
        params: list[Any] = [asked, hex(self._origin.number)]
        if self._takes_overrides:
            params.append({sender: {"balance": RICH}})
        return METHOD, params


MIN_GAS_LIMIT = 21_000
MAX_GAS_LIMIT = 2**53 - 1

MakeGenesis = Callable[[int, int, Callable[[], Hardfork]], Genesis]
"""From a chain id, a gas limit and a way to ask for the origin's hard fork to the rules
of a chain."""


async def open_fork(
    settings: ForkSettings,
    kind: str,
    make_genesis: MakeGenesis,
    accounts: Mapping[Address, int],
    number_ahead: int | None = None,
    has_gas_cap: bool = True,
) -> ForkBase:
    """The accounts get these balances, in wei, and keep their nonces. Code that they
    are delegated to (EIP-7702) is gone: everyone has their keys. `number_ahead` is that
    of ForkedExecutor, by itself as on the origin. Raises RemoteFailed, ForkRefused and
    ExecutorUnavailable."""
    client = OriginClient(settings)
    work = partial(
        _opened, client, kind, make_genesis, accounts, number_ahead, has_gas_cap
    )
    try:
        return await asyncio.to_thread(work)
    except BaseException:
        client.close()  # the thread may still wait for an answer
        raise


def _opened(
    client: OriginClient,
    kind: str,
    make_genesis: MakeGenesis,
    accounts: Mapping[Address, int],
    number_ahead: int | None,
    has_gas_cap: bool,
) -> ForkBase:
    origin = Origin.open(client)
    try:
        first = origin.header
        chain_id = client.settings.own_chain_id or origin.chain_id
        gas_limit = min(max(first.gas_limit, MIN_GAS_LIMIT), MAX_GAS_LIMIT)
        genesis = make_genesis(chain_id, gas_limit, origin.hardfork)
        ahead = origin.number_ahead if number_ahead is None else number_ahead
        inner = open_forked_executor(kind, genesis, first, ahead, has_gas_cap)
        executor = FetchingExecutor(inner, origin)
        executor.prepare((*accounts, genesis.validators.addresses[0]))
        rich = {
            at: AccountOverride(balance=wei, code=b"") for at, wei in accounts.items()
        }
        executor.edit(rich)
        replayed = origin.replayed(executor)
        if replayed is not None:
            executor.set_chain_id(genesis.chain_id)
    except BaseException:
        origin.close()
        raise
    return ForkBase.of(genesis, cast("DevExecutor", executor), first, replayed)
