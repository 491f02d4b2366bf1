"""The shops of the story: started while one reads, shown, broken, and stopped again.

    chapter = OpenChapter(load_book().chapter[3], folder, progress)
    await chapter.open()
    await chapter.state()
    await chapter.close()  # no process is left

Each is a target of the bench under a light load (`session.py`), so whatever the page
shows is what the run's folder holds.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Mapping
from contextlib import asynccontextmanager, suppress
from importlib import import_module
from itertools import combinations, islice
from pathlib import Path
from typing import Any

from chandlery.bench.analysis.orders import check_orders
from chandlery.bench.clients.interface import Progress
from chandlery.bench.document import listed, plural
from chandlery.bench.errors import BenchError
from chandlery.bench.lab.lesson_run import (
    LIAR,
    NAMES,
    EquivocationFindings,
    run_equivocation,
)
from chandlery.bench.live.picture import Observer, label_of
from chandlery.bench.live.shoppers import Shoppers
from chandlery.bench.results.descriptor import PRIMARY
from chandlery.bench.results.folder import NS_PER_S, Record
from chandlery.bench.session import SteadyLoad, SteadySession, steady_load
from chandlery.bench.story.chapters import Chapter
from chandlery.bench.story.way import KEEPERS, Way, way_of
from chandlery.bench.targets.launch import (
    Running,
    Storefront,
    copy_orders,
    open_storefront,
)
from chandlery.bench.targets.spec import parse_target
from chandlery.shop_contract.jsonrpc import ShopError

VISITS_PER_S = 4.0
LOAD_S = 2_400.0  # of a chapter; then everybody has gone home
WAY_EVERY_S = 10.0  # or nobody could read it
COMPARED = 3  # newest orders, of which the middle one has its way told
CALM_S = 2.0  # after a death, before orders are counted
BROKEN = {
    "kill": ("died", "the crash"),
    "pause": ("froze", "that"),
    "cut": ("was cut off", "the cut"),
}
DOUBLE = "double"  # somebody spends the same money twice, once at this part
ACTIONS = ("kill", "pause", "resume", "restart", "cut", "join")
RECENT = 200  # operations, among which there is an order
SIGNED = 50  # orders before a shop opens; the next ones when they are due
SIGNING = "chandlery.bench.clients.chain"
NEW = "This shop is new: it began without orders."


class Shop:
    """One running architecture with its shoppers."""

    def __init__(
        self, session: SteadySession, observer: Observer, page: Storefront
    ) -> None:
        self._session = session
        self._observer = observer
        self._shoppers = Shoppers(session.folder)
        self._page = page
        self._way: Way | None = None
        self._way_at_s = -WAY_EVERY_S
        self._broken, self._before = "", ""  # what happened, and how it is called then
        self._broken_s: float | None = None
        self._acted_s: float | None = None  # until orders were counted afterwards
        self._counting: asyncio.Task[None] | None = None
        self._counted = ""

    async def move(self, target: Running) -> int:
        """Shut the shop and copy its orders and customers into a new one; returns how
        many orders that has then. BenchError."""
        await self._session.send_home()
        parts = await self._session.supervisor.components(sampled=False)
        primary = await self._session.holder(PRIMARY)
        has_primary = any(p.name == primary and p.state == "running" for p in parts)
        for part in () if has_primary else parts:
            if part.role in KEEPERS and part.state != "running":
                is_paused = part.state == "paused"
                await self._observer.act(
                    part.name, "resume" if is_paused else "restart"
                )
        return await copy_orders(self._session.running, target, self._session.folder)

    async def close(self) -> None:
        """Count no longer; the shop itself is stopped by who started it."""
        if self._counting is not None:
            self._counting.cancel()
            await asyncio.gather(self._counting, return_exceptions=True)

    async def state(self) -> dict[str, Any]:
        """What a page shows of it now."""
        self._session.show()
        self._shoppers.read()
        picture = await self._observer.state()
        picture["shoppers"] = self._shoppers.drawn(self._broken_s)
        leaders = [part["id"] for part in picture["parts"] if part.get("leads")]
        if (order := next(self._orders(), None)) is not None:
            await self._follow(leaders[0] if leaders else None)
            self._count_if_due(order)
        wait_s = self._shoppers.wait_s()
        return {
            "picture": picture,
            "sold": self._shoppers.sold,
            "wait_ms": wait_s and wait_s * 1000,
            "said": f"{self._broken} {self._shoppers.told(self._broken_s)}".lstrip(),
            "fate": self._fate(),
            "way": self._way and self._way.as_json(),
            "counted": self._counted,
            "page": self._page.url + self._page.fragment,
        }

    def _fate(self) -> str:
        """What came of the last death so far; empty until that can be known."""
        if self._broken_s is None:
            return ""
        if self._shoppers.is_stuck:
            return "shut"
        return "open" if self._shoppers.sells_since(self._broken_s) else ""

    def _orders(self) -> Iterator[Record]:
        """The newest that were acknowledged, newest first."""
        newest = reversed(self._session.records[-RECENT:])
        return (r for r in newest if r.order and r.outcome == "ok")

    async def _follow(self, leader: str | None) -> None:
        """Tell the way of a newer order, now and then: of a usual one, not of a shop's
        first, which finds everything cold."""
        if self._session.now_s - self._way_at_s < WAY_EVERY_S:
            return
        newest = [*islice(self._orders(), COMPARED)]
        if len(newest) < COMPARED:
            return
        usual = sorted(newest, key=lambda order: order.latency_ns)[COMPARED // 2]
        found = await asyncio.to_thread(way_of, self._session, usual, leader)
        if found is not None:
            self._way, self._way_at_s = found, self._session.now_s

    def _count_if_due(self, order: Record) -> None:
        """Once it sells again after something was done to it."""
        if self._acted_s is None or order.sent_ns / NS_PER_S < self._acted_s + CALM_S:
            return
        self._acted_s = None
        self._find_out(self._count())

    def _find_out(self, work: Coroutine[Any, Any, None]) -> None:
        """What is asked last is answered."""
        if self._counting is not None:
            self._counting.cancel()
        self._counting = asyncio.create_task(work)

    async def _count(self) -> None:
        """Read every order back, and look for those that were confirmed before."""
        before_ns = (self._broken_s or 0.0) * NS_PER_S
        told = [r for r in self._session.records if r.final_ns <= before_ns]
        with suppress(BenchError, OSError):  # something died again
            found = check_orders(told, (await self._session.audit()).orders)
            self._counted = told_of_orders(
                found.acknowledged, len(found.lost), self._before
            )

    async def _spend_twice(self, part: str) -> None:
        """Tell which of the two orders counts."""
        # With all that signs for customers: it takes a while to load.
        from chandlery.bench.story.double import spend_twice

        begun_s = self._session.now_s
        try:
            found = await asyncio.to_thread(spend_twice, self._session.running, part)
        except (ShopError, TimeoutError) as error:
            self._counted = f"That could not be tried: {error}"
            return
        self._counted = told_of_two(found, len(self._session.descriptor.components))
        if sum(map(bool, found.values())) == 1:
            self._broken = "Two orders came with the same money; one counts."
            self._broken_s = begun_s

    async def act(self, part: str, action: str) -> None:
        """Break or mend a part, or have money spent twice. BenchError if there is none,
        or it cannot be done."""
        names = [each.name for each in self._session.descriptor.components]
        is_chain = self._session.descriptor.world == "chain"
        is_known = action in ACTIONS or (action == DOUBLE and is_chain)
        if not is_known or part not in names:
            raise BenchError(f"there is no {part} that could be told to {action}")
        if action == DOUBLE:
            self._session.event(action, part, by="hand")
            self._broken, self._counted = "", ""
            self._broken_s = self._acted_s = None
            self._find_out(self._spend_twice(part))
            return
        await self._observer.act(part, action)
        self._session.event(action, part, by="hand")
        self._acted_s, self._counted = self._session.now_s, ""
        if action in BROKEN:
            label = label_of(part)
            name = (
                label if label[-1].isdigit() else f"The {label[0].lower()}{label[1:]}"
            )
            happened, self._before = BROKEN[action]
            self._broken, self._broken_s = f"{name} {happened}.", self._session.now_s


@asynccontextmanager
async def open_shop(load: SteadyLoad, progress: Progress) -> AsyncIterator[Shop]:
    """Start it, and let shoppers come as soon as the doors are open; afterwards nothing
    is left of it."""
    async with (
        steady_load(load, progress) as session,
        Observer(
            session.descriptor.as_json(), split=session.split if load.faults else None
        ) as observer,
    ):
        page = await asyncio.to_thread(open_storefront, session.running)
        shop = Shop(session, observer, page)
        try:
            yield shop
        finally:
            await shop.close()


class OpenChapter:
    """The shops of one chapter, from their start to their end."""

    def __init__(
        self,
        chapter: Chapter,
        folder: Path,
        progress: Progress,
        cuts: bool = False,
        on_change: Callable[[], None] = lambda: None,
    ) -> None:
        """`cuts`: the links between its parts can be cut. `on_change` is called when a
        part has died or come back."""
        self._on_change = on_change
        self.chapter = chapter
        self.error = ""
        self._faults = ("split",) if cuts else ()
        self._folder = folder
        self._progress = progress
        self._shops: dict[str, Shop] = {}
        self._told: list[str] = []
        self._simulated: list[dict[str, Any]] = []
        self._is_ready, self._doors = asyncio.Event(), asyncio.Event()
        self._is_open = asyncio.Event()
        self._before: OpenChapter | None = None
        self._came = 0  # orders from the shop before
        kinds = [parse_target(target).kind for target in chapter.targets]
        self.keeps_orders = kinds == ["central"]
        """Whether the next shop can take them over."""
        self._task = asyncio.create_task(self._run())

    @property
    def shops(self) -> list[Shop]:
        """Those that are ready, in the chapter's order."""
        return [self._shops[t] for t in self.chapter.targets if t in self._shops]

    async def open(self, before: "OpenChapter | None" = None) -> None:
        """Open all doors at the same moment, once every shop is ready, with the orders
        of the shop before; nothing opens if one could not be started."""
        await self._is_ready.wait()
        if not self._doors.is_set():
            self._before = before
            self._doors.set()
        await self._is_open.wait()

    @property
    def is_ready(self) -> bool:
        """Whether it would open at once."""
        return self._is_ready.is_set()

    async def state(self) -> dict[str, Any]:
        """What a page shows of it now; no shops until all are open."""
        is_open = self._is_open.is_set()
        shops = [await shop.state() for shop in self.shops] if is_open else []
        return {
            "is_open": is_open,
            "error": self.error,
            "shops": [*shops, *(self._simulated if is_open else [])],
            "told": self._told,
            "kept": self._kept() if is_open else "",
        }

    def _kept(self) -> str:
        """Which orders came along."""
        if self._came:
            orders = plural(self._came, "order")
            return f"The old shop's {orders} came along. {self.chapter.kept}"
        return NEW if self.keeps_orders else self.chapter.kept

    async def close(self) -> None:
        """Stop every process of it."""
        self._task.cancel()
        with suppress(asyncio.CancelledError):
            await self._task

    async def _run(self) -> None:
        try:
            if not self.chapter.targets:
                await self._simulate()
            async with asyncio.TaskGroup() as group:
                for target in self.chapter.targets:
                    group.create_task(self._keep(target))
        except* (BenchError, OSError) as errors:
            self.error = f"This shop could not be started: {errors.exceptions[0]}"
            self._is_ready.set()
            self._is_open.set()

    async def _simulate(self) -> None:
        """What no real node does: the lab's lesson about a validator that lies."""
        self._folder.mkdir(parents=True, exist_ok=True)
        found = await asyncio.to_thread(run_equivocation, self._folder)
        *self._told, said = told_of_a_liar(found)
        self._simulated = [{"picture": picture_of_a_liar(), "said": said}]
        self._is_ready.set()
        await self._doors.wait()
        self._is_open.set()

    async def _furnish(self, running: Running) -> None:
        """Let the new shop wait for its orders until the one before can be shut."""
        if running.descriptor.world == "chain":
            # What signs for its customers takes a while to load: others sell meanwhile.
            await asyncio.to_thread(import_module, SIGNING)
        if self.keeps_orders:
            self._is_ready.set()
            await self._doors.wait()
            if self._before is not None:
                try:
                    self._came = await self._before.shops[0].move(running)
                except BenchError as error:  # this shop opens all the same
                    self._progress(f"no orders came along: {error}")

    async def _keep(self, target: str) -> None:
        load = SteadyLoad(
            *(target, self._folder / target, LOAD_S, VISITS_PER_S),
            doors=self._doors,
            furnish=self._furnish,
            faults=self._faults,
            has_cgroups=False,  # links lead through relays, on every machine
            signed=SIGNED,
            on_change=self._on_change,
        )
        async with open_shop(load, self._progress) as shop:
            self._shops[target] = shop
            if len(self._shops) == len(self.chapter.targets):
                self._is_ready.set()
                await self._doors.wait()
                self._is_open.set()
            await asyncio.Event().wait()  # until it is cancelled


def told_of_orders(confirmed: int, lost: int, event: str) -> str:
    """Whether the orders from before `event` are still there."""
    orders = f"{plural(confirmed, 'order')} from before {event}"
    if lost:
        return f"{lost:,} of {orders} {'is' if lost == 1 else 'are'} missing."
    if confirmed == 1:
        return f"The {orders} is still there."
    return f"All {orders} are still there." if confirmed else f"There were {orders}."


def told_of_two(found: Mapping[str, int], nodes: int) -> str:
    """On how many nodes each order counts, by the node that was asked for it."""
    words = {0: "none", nodes: f"all {nodes} nodes"}
    ends = [
        f"at {label_of(name)} counts on {words.get(count, f'{count} of {nodes} nodes')}"
        for name, count in sorted(found.items(), key=lambda item: -item[1])
    ]
    return f"The order {', the one '.join(ends)}."


def told_of_a_liar(found: EquivocationFindings) -> list[str]:
    """What its double blocks came to, without a word that only experts know; last what
    matters most."""
    twice = len(found.double)
    took = sum(found.heights[h].round == 0 for h in found.double if h in found.heights)
    forked = sum(len(final.digests) > 1 for final in found.heights.values())
    keepers = [name for name in found.evidence_by if name != LIAR]
    ends = [
        (took, "enough nodes signed the same one of the two. Only that one counts."),
        (
            twice - took,
            "neither was signed by enough nodes. Then the next node had its turn, and "
            "made an honest block.",
        ),
    ]
    return [
        f"{times(twice)}, {LIAR} showed two different blocks.",
        *(f"{times(count)}, {end}" for count, end in ends if count),
        f"{listed(keepers)} kept {LIAR}'s double signatures: a proof of the lie that "
        "anybody can check.",
        f"{plural(len(found.heights), 'block')} were written, and {forked or 'none'} "
        "of them in two versions.",
    ]


def times(count: int) -> str:
    """How often, in words."""
    return {1: "Once", 2: "Twice"}.get(count, f"{count:,} times")


def picture_of_a_liar() -> dict[str, Any]:
    """The simulator's four nodes, as `picture.js` draws them."""
    parts = [
        {
            "id": name,
            "kind": "validator",
            "label": f"{name}, the liar" if name == LIAR else name,
            "state": "lies" if name == LIAR else "up",
        }
        for name in NAMES
    ]
    links = [{"from": a, "to": b, "per_s": None} for a, b in combinations(NAMES, 2)]
    return {"parts": parts, "links": links}
