"""Starts, observes, breaks and stops the shops in the chapters of the guided tour.

    chapter = RunningChapter(load_tour_content().chapter[3], folder, progress)
    await chapter.open()
    await chapter.state()
    await chapter.close()  # no process is left

Each shop is a deployment from the benchmark, under a light load of simulated customers
(see `session.py`). The page shows the same samples that are saved in the run's folder.
"""

import asyncio
from collections.abc import (
    AsyncIterator,
    Callable,
    Coroutine,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from importlib import import_module
from itertools import islice, takewhile
from pathlib import Path
from typing import Any
from urllib.parse import urljoin, urlsplit

from chandlery.bench.clients.interface import ProgressCallback
from chandlery.bench.errors import BenchError
from chandlery.bench.faults.injector import FaultInjector
from chandlery.bench.live.background_errors import BackgroundErrors
from chandlery.bench.live.customer_stats import LiveCustomerStats
from chandlery.bench.live.observer import (
    FAILED_COMPONENT_STATES,
    DeploymentObserver,
    validate_action_is_offered,
)
from chandlery.bench.results.descriptor import BACKUP, PRIMARY, component_label
from chandlery.bench.results.document import format_count
from chandlery.bench.results.samples import NS_PER_S, OperationRecord
from chandlery.bench.running.session import (
    SteadyLoadPlan,
    SteadyLoadSession,
    open_steady_load_session,
)
from chandlery.bench.targets.launch import (
    ACCOUNTS_FILE,
    RunningTarget,
    StorefrontAccess,
    copy_orders_between_shops,
    prepare_storefront,
)
from chandlery.bench.targets.spec import parse_target
from chandlery.bench.teaching.story.chapters import Chapter
from chandlery.bench.teaching.story.event import PresenterAction
from chandlery.bench.teaching.story.liar import (
    LIE_ACTION,
    begin_lie,
    finish_lie,
    judge_lie,
)
from chandlery.bench.teaching.story.mistake import (
    MISTAKE_ACTION,
    RESTORE_ACTION,
    Mistake,
)
from chandlery.bench.teaching.story.order_book import (
    OrderBook,
    OrderReader,
    describe_late_orders,
    describe_order_audit,
)
from chandlery.bench.teaching.story.order_trace import (
    STORAGE_ROLES,
    OrderTrace,
    trace_order,
)
from chandlery.bench.workload.fault_kinds import COMPROMISE_FAULT, MISTAKEN_WRITE_FAULT
from chandlery.shop_contract.jsonrpc import JsonRpcClient, ShopError

SESSIONS_PER_S = 4.0
# The load's duration, in effect unlimited. Sessions are generated lazily, so a long
# duration costs nothing.
LOAD_DURATION_S = 365 * 86_400.0
# Seconds for which the page keeps showing the same order trace, so that the audience
# has time to read the trace.
TRACE_INTERVAL_S = 10.0
# Number of recent orders from which one is picked for tracing. The order with the
# median latency is picked.
ORDERS_SAMPLED_FOR_TRACING = 3
# Minimum seconds between the presenter's action and the check for lost orders.
AUDIT_DELAY_AFTER_ACTION_S = 2.0
# An order can still go through after its shopper has given up. For this many seconds
# afterwards, the stored orders are therefore counted again at the given interval.
RECOUNT_WINDOW_S = 60.0
RECOUNT_INTERVAL_S = 3.0
FAULT_PHRASES = {
    "machine-loss": ("lost power", "the power cut"),
    "kill": ("died", "the crash"),
    "pause": ("froze", "the freeze"),
    "cut": ("was cut off", "the cut"),
}
DOUBLE_SPEND_ACTION = "double"  # the action that attempts a double spend at a node
COMPONENT_KINDS_BY_EXPERIMENT = {
    DOUBLE_SPEND_ACTION: ("validator",),
    LIE_ACTION: ("validator", "database"),
    MISTAKE_ACTION: ("database",),
}
# Number of the latest requests to search for acknowledged orders.
RECENT_OPERATIONS_TO_SEARCH = 200
# Number of customer sessions whose transactions are signed in advance, before a shop
# opens.
PRESIGNED_SESSIONS_MAX = 50
CHAIN_SHOP_MODULE_NAME = "chandlery.bench.shop.chain"
NEW_SHOP_MESSAGE = "This shop is new, so it started without orders."
RESTORING_MESSAGE = "The shop stays open while the orders are restored."
DOUBLE_SPEND_PREVENTED_OUTCOME = ("one-order", "Only one counts.")


class RunningShop:
    """One running architecture with its simulated customers."""

    def __init__(
        self,
        session: SteadyLoadSession,
        observer: DeploymentObserver,
        storefront: StorefrontAccess,
        order_book: OrderBook,
        failures: BackgroundErrors | None = None,
    ) -> None:
        self.descriptor = session.descriptor
        self._background_errors = failures or BackgroundErrors()
        self._session = session
        self._deployment_observer = observer
        self._customer_stats = LiveCustomerStats(session.folder)
        self._storefront = storefront
        self._order_book = order_book
        self._order_trace: OrderTrace | None = None
        self._last_order_traced_at_s = -TRACE_INTERVAL_S
        self._last_action: PresenterAction | None = None
        self._action_count = 0
        # The time of the presenter's last action, such as killing a server. It is None
        # if no check for lost orders is pending.
        self._audit_pending_since_s: float | None = None
        self._audit_task: asyncio.Task[None] | None = None
        self._recount_task: asyncio.Task[None] | None = None
        self._recounted_at_s = 0.0
        # The experiment in progress and its component. No other action may disturb it.
        self._experiment: tuple[str, str] | None = None
        self._mistake: Mistake | None = None

    async def migrate_orders(self, target: RunningTarget) -> int:
        """Stop this shop's load, and copy its orders and customers into the new shop
        `target`. Return the number of orders in the new shop. Raises BenchError.
        """
        await self._session.cancel_load()
        if self._experiment is not None and self._audit_task is not None:
            # The new shop must not inherit an experiment that is only half done.
            if self._mistake is not None:
                self._mistake.restore_request.set()
            await asyncio.wait({self._audit_task})
        components = await self._session.supervisor.components(sampled=False)
        primary = await self._session.component_with_role(PRIMARY)
        has_primary = any(
            p.name == primary and p.state == "running" for p in components
        )
        for component in components:
            if component.state == "running":
                continue
            if has_primary or component.role not in STORAGE_ROLES:
                # The copy would wait for a silent database, and cannot stop a silent
                # web server.
                if component.state == "paused":
                    await self._deployment_observer.apply_action(component.name, "kill")
            else:
                is_lost = self._deployment_observer.is_machine_lost(component.name)
                is_paused = component.state == "paused" and not is_lost
                await self._deployment_observer.apply_action(
                    component.name, "resume" if is_paused else "restart"
                )
        return await copy_orders_between_shops(
            self._session.running_target, target, self._session.folder
        )

    async def close(self) -> None:
        """Cancel any running check for lost orders. The shop's servers are stopped by
        `open_shop`, not here.
        """
        for task in filter(None, (self._audit_task, self._recount_task)):
            task.cancel()
            await asyncio.wait({task})

    async def state(self) -> dict[str, Any]:
        """Return the shop's current state for the guided tour's page.

        The keys `said`, `outcome` and `counted` describe the presenter's latest
        action. `event` is its sequence number, and `is_current` says whether it is
        still in force. The key `said_now` describes what customers experienced in the
        last few seconds. `orders` is the number of orders that the shop holds, and
        `late` explains those among them that their shoppers did not see confirmed.
        """
        session = self._session
        stats = self._customer_stats
        if session.background_error is not None:
            self._background_errors.record_error(
                "Simulating the shoppers", session.background_error
            )
        session.update_live_page_files()
        stats.read_new_operation_records()
        diagram = await self._read_diagram()
        leaders = [c["id"] for c in diagram["parts"] if c.get("leads")]
        if (order := next(self._recent_orders(), None)) is not None:
            with self._background_errors.catch_and_record_errors("Tracing an order"):
                await self._trace_recent_order(leaders[0] if leaders else None)
            self._audit_if_due(order)
            self._recount_if_due(order)
        action = self._last_action
        is_hit_broken = action is not None and any(
            part["id"] == action.component and part["state"] in FAILED_COMPONENT_STATES
            for part in diagram["parts"]
        )
        latency_s = stats.median_latency_s()
        diagram["shoppers"] = stats.customer_counts_for_diagram(
            action.began_at_s if action else None
        )
        order_count = self._order_book.count(session.records)
        diagram["shoppers"]["bought"] = order_count
        return {
            "picture": diagram,
            "sold": stats.order_count,
            "orders": order_count,
            "late": describe_late_orders(self._order_book.late_count),
            "wait_ms": latency_s and latency_s * 1000,
            "said_now": stats.describe_impact(),
            "event": self._action_count,
            "is_current": is_hit_broken or self._experiment is not None,
            "said": action.headline(stats) if action else stats.describe_impact(),
            "outcome": action.outcome(stats) if action else "",
            "counted": action.order_audit_sentence if action else "",
            "fate": self._availability_since_last_action(),
            "way": self._order_trace and self._order_trace.as_json(),
            "page": self._storefront_url(diagram),
        }

    async def _read_diagram(self) -> dict[str, Any]:
        """Return the diagram, with the experiments among the components' actions."""
        diagram = await self._deployment_observer.read_diagram_state()
        awaits_restore = self._last_action is not None and (
            self._last_action.outcome(self._customer_stats) == "spread"
        )
        for part in diagram["parts"]:
            if self._experiment is not None:
                is_backup = part["kind"] == BACKUP
                part["can"] = [RESTORE_ACTION] if is_backup and awaits_restore else []
                if self._experiment == (LIE_ACTION, part["id"]):
                    part["state"] = "lies"
                elif awaits_restore and part["kind"] == "database":
                    part["state"] = "emptied"
            elif "pause" in part.get("can", ()):
                part["can"] += [
                    experiment
                    for experiment, kinds in COMPONENT_KINDS_BY_EXPERIMENT.items()
                    if part["kind"] in kinds
                    if experiment != MISTAKE_ACTION or self.descriptor.has_backup
                ]
        return diagram

    def _storefront_url(self, diagram: Mapping[str, Any]) -> str:
        """Return the storefront's address at an endpoint that works, if any does."""
        working = {part["id"] for part in diagram["parts"] if part["state"] == "up"}
        endpoint = max(self.descriptor.endpoints, key=lambda e: e.component in working)
        path = urlsplit(self._storefront.url).path
        return urljoin(endpoint.url, path) + self._storefront.sign_in_url_fragment

    def _availability_since_last_action(self) -> str:
        """Return "shut" if the shop is down after the presenter's latest action, "open"
        if it is taking orders, or "" if that is not yet known.
        """
        if self._last_action is None:
            return ""
        if self._customer_stats.is_stalled:
            return "shut"
        return (
            "open"
            if self._customer_stats.has_completed_order_since(
                self._last_action.began_at_s
            )
            else ""
        )

    def _recent_orders(self) -> Iterator[OperationRecord]:
        """Yield the recently acknowledged orders, newest first."""
        newest = reversed(self._session.records[-RECENT_OPERATIONS_TO_SEARCH:])
        return (r for r in newest if r.order and r.outcome == "ok")

    async def _trace_recent_order(self, leader: str | None) -> None:
        """Trace a recent order through the shop's components, once every
        `TRACE_INTERVAL_S` seconds.

        The order with the median latency is chosen, to avoid outliers. For example, a
        shop's first order is slow because the caches are cold.
        """
        if self._session.now_s - self._last_order_traced_at_s < TRACE_INTERVAL_S:
            return
        newest = [*islice(self._recent_orders(), ORDERS_SAMPLED_FOR_TRACING)]
        if len(newest) < ORDERS_SAMPLED_FOR_TRACING:
            return
        median_order = sorted(newest, key=lambda order: order.latency_ns)[
            ORDERS_SAMPLED_FOR_TRACING // 2
        ]
        trace = await asyncio.to_thread(
            trace_order, self._session, median_order, leader
        )
        if trace is not None:
            self._order_trace, self._last_order_traced_at_s = trace, self._session.now_s

    def _audit_if_due(self, order: OperationRecord) -> None:
        """Start a check for lost orders once the shop is selling again after the
        presenter's last action.

        `order` is the newest acknowledged order. It must have been sent at least
        `AUDIT_DELAY_AFTER_ACTION_S` seconds after the action.
        """
        if (
            self._audit_pending_since_s is None
            or order.sent_ns / NS_PER_S
            < self._audit_pending_since_s + AUDIT_DELAY_AFTER_ACTION_S
        ):
            return
        self._audit_pending_since_s = None
        if self._last_action is not None:
            self._start_audit(self._audit_orders(self._last_action))

    def _recount_if_due(self, order: OperationRecord) -> None:
        """Count the stored orders again if a shopper has given up lately, and the shop
        is selling. `order` is the newest acknowledged order.
        """
        session = self._session
        is_due = order.final_ns / NS_PER_S > self._recounted_at_s + RECOUNT_INTERVAL_S
        is_running = self._recount_task is not None and not self._recount_task.done()
        if not is_due or is_running:
            return
        since_ns = (session.now_s - RECOUNT_WINDOW_S) * NS_PER_S
        recent = takewhile(lambda r: r.final_ns > since_ns, reversed(session.records))
        if any(record.outcome == "unknown" for record in recent):
            self._recounted_at_s = session.now_s
            self._recount_task = asyncio.create_task(self._recount())
            self._background_errors.watch_task(self._recount_task, "Counting orders")

    async def _recount(self) -> None:
        # The shop may fail during the read. The check after its repair counts again,
        # and reports a shop that cannot be read.
        with suppress(BenchError, OSError):
            await self._order_book.recount(self._session.records)

    def _start_audit(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run a check of the orders as a background task, and cancel any previous
        check.
        """
        if self._audit_task is not None:
            self._audit_task.cancel()
        self._audit_task = asyncio.create_task(coroutine)
        self._background_errors.watch_task(self._audit_task, "Checking the orders")

    async def _audit_orders(self, action: PresenterAction) -> None:
        """Check that the shop still has all orders confirmed before `action`."""
        before_ns = action.began_at_s * NS_PER_S
        verdict = await self._order_book.check(self._session.records, before_ns)
        sentence = describe_order_audit(
            verdict.acknowledged_count, len(verdict.lost), action.short_name
        )
        action.record_lost_orders(len(verdict.lost), sentence, self._customer_stats)

    async def _run_experiment(
        self, action: PresenterAction, measurement: Coroutine[Any, Any, None]
    ) -> None:
        try:
            await measurement
        except (BenchError, ShopError, TimeoutError) as error:
            action.record_failure(error)
        finally:
            self._experiment = self._mistake = None

    async def _measure_lie(
        self, injector: FaultInjector, action: PresenterAction
    ) -> None:
        """Record what a component's lying operator did to the shop."""
        lie = await finish_lie(self._session, injector, action.component)
        verdict = await self._order_book.check(self._session.records)
        self._order_book.written_off |= {*verdict.lost, *verdict.altered}
        # Earlier reads are left out, but not the orders that later reads refer to.
        began_ns = action.began_at_s * NS_PER_S
        records = [
            r for r in self._session.records if r.order or r.final_ns >= began_ns
        ]
        outcome, headline, action.order_audit_sentence = judge_lie(
            lie, records, verdict
        )
        action.freeze_outcome(outcome, headline)

    async def _attempt_double_spend(self, action: PresenterAction) -> None:
        """Attempt a double spend, and record which order became final."""
        # Imported here because the signing libraries load slowly.
        from chandlery.bench.teaching.story.double_spend import attempt_double_spend

        node_counts = await asyncio.to_thread(
            attempt_double_spend, self._session.running_target, action.component
        )
        node_count = len(self.descriptor.components)
        action.order_audit_sentence = describe_double_spend(node_counts, node_count)
        has_one_winner = sorted(node_counts.values()) == [0, node_count]
        action.freeze_outcome(
            *(DOUBLE_SPEND_PREVENTED_OUTCOME if has_one_winner else ("other", ""))
        )

    async def apply_action(self, part: str, action: str) -> int:
        """Apply the presenter's action to a component: break it, repair it, make it
        lie, or attempt a double spend.

        Return the sequence number of the shop's latest action. Raises BenchError if
        the action is not possible.
        """
        diagram = await self._read_diagram()
        validate_action_is_offered(diagram, part, action)
        if action == RESTORE_ACTION and self._mistake and self._last_action:
            self._mistake.restore_request.set()
            self._last_action.freeze_outcome("", RESTORING_MESSAGE)
        elif action in COMPONENT_KINDS_BY_EXPERIMENT:
            _validate_all_components_work(diagram)
            await self._begin_experiment(part, action)
        else:
            await self._deployment_observer.apply_action(part, action)
            if action in FAULT_PHRASES:
                verb, noun = FAULT_PHRASES[action]
                label = _component_label_with_article(part)
                self._record_action(f"{label} {verb}.", noun, part)
            elif self._last_action is not None:
                self._last_action.record_repair(self._customer_stats)
            self._audit_pending_since_s = self._session.now_s
        self._session.record_event(action, part, by="hand")
        return self._action_count

    async def _begin_experiment(self, part: str, action: str) -> None:
        """Announce an experiment once it has begun, and measure it in the background.
        Raises BenchError if it cannot be tried.
        """
        control = self._session.open_supervisor_client()
        assert control is not None, "the story has started this shop"
        injector = self._session.make_fault_injector(control, "")
        if action == MISTAKE_ACTION:
            before_s = self._session.now_s
            await injector.begin(MISTAKEN_WRITE_FAULT, part)
            event = self._record_action("All orders were deleted.", "the mistake", part)
            event.began_at_s = before_s
            event.freeze_outcome("", "Do the copies still have them?")
            self._mistake = Mistake(self._session, injector)
            measurement = self._mistake.measure(
                self._order_book, event, self._customer_stats
            )
        elif action == DOUBLE_SPEND_ACTION:
            event = self._record_action("Two orders use the same money.", "", part)
            event.freeze_outcome("", "Which will count?")
            measurement = self._attempt_double_spend(event)
        else:
            await begin_lie(self._session, injector, part)
            label = _component_label_with_article(part)
            event = self._record_action(f"{label} turned dishonest.", "", part)
            event.freeze_outcome("", "Will it fool anybody?")
            measurement = self._measure_lie(injector, event)
        self._experiment = action, part
        self._audit_pending_since_s = None
        self._start_audit(self._run_experiment(event, measurement))

    def _record_action(
        self, description: str, short_name: str, part: str
    ) -> PresenterAction:
        """Record a new action by the presenter, and cancel any running check for lost
        orders.
        """
        for task in filter(None, (self._audit_task, self._recount_task)):
            task.cancel()
        self._order_book.begin_event()
        self._last_action = PresenterAction(
            description, short_name, self._session.now_s, part
        )
        self._action_count += 1
        return self._last_action


def _validate_all_components_work(diagram: Mapping[str, Any]) -> None:
    """Raise BenchError if a component is broken. An experiment would wait for it."""
    for part in diagram["parts"]:
        if part["state"] in (*FAILED_COMPONENT_STATES, "starting"):
            raise BenchError(f"{part['label']} has to be repaired first.")


def _component_label_with_article(component: str) -> str:
    """Return a component's name as the subject of a sentence."""
    label = component_label(component)
    return label if label[-1].isdigit() else f"The {label[0].lower()}{label[1:]}"


@asynccontextmanager
async def open_shop(
    load: SteadyLoadPlan,
    progress: ProgressCallback,
    failures: BackgroundErrors,
    carried_count: Callable[[], int],
) -> AsyncIterator[RunningShop]:
    """Start a shop, yield it, and stop it afterwards.

    Simulated customers arrive only after the caller sets the asyncio event
    `load.load_start_event`. `carried_count` returns the number of orders that were
    copied into the shop while it started.
    """
    async with (
        open_steady_load_session(load, progress) as session,
        DeploymentObserver(
            session.descriptor.as_json(),
            partition_callback=session.partition_components
            if "split" in load.fault_kinds
            else None,
            failures=failures,
        ) as observer,
    ):
        storefront = await asyncio.to_thread(prepare_storefront, session.running_target)
        if session.descriptor.world == "chain":
            await asyncio.to_thread(_fund_demo_faucet, session.running_target)
        client = session.adapter
        assert isinstance(client, OrderReader), "the story runs only the built-in shop"
        stored = await client.read_stored_orders() if carried_count() else ()
        order_book = OrderBook(client, stored[: carried_count()])
        shop = RunningShop(session, observer, storefront, order_book, failures)
        try:
            yield shop
        finally:
            await shop.close()


def _fund_demo_faucet(target: RunningTarget) -> None:
    """Fund the storefront's demo faucet, so that visitors can buy on the chain without
    the presenter's key.
    """
    from chandlery.shop_contract.demo import fund_faucet
    from chandlery.shop_contract.keys import load_demo_accounts

    *_, funder = load_demo_accounts(target.folder / ACCOUNTS_FILE)
    fund_faucet(JsonRpcClient(target.descriptor.endpoints[0].url), funder)


class RunningChapter:
    """The running shops of one chapter."""

    def __init__(
        self,
        chapter: Chapter,
        folder: Path,
        progress: ProgressCallback,
        cuts: bool = False,
        on_change: Callable[[], None] = lambda: None,
    ) -> None:
        """Start the chapter's shops in the background.

        Set `cuts` if the presenter must be able to partition components from each
        other. `on_change` is called when a component fails or recovers.
        """
        self._on_component_state_change = on_change
        self.chapter = chapter
        self.error = ""
        self.background_errors = BackgroundErrors()
        self._fault_kinds = ["split"] if cuts else []
        actions = {trial.action for trial in chapter.trial}
        if LIE_ACTION in actions:
            self._fault_kinds.append(COMPROMISE_FAULT)
        self._has_backup = MISTAKE_ACTION in actions
        self._folder = folder
        self._report_progress = progress
        self._shops: dict[str, RunningShop] = {}
        self._shops_ready_event = asyncio.Event()
        self._open_requested_event = asyncio.Event()
        self._shops_opened_event = asyncio.Event()
        self._previous_chapter: RunningChapter | None = None
        self._migrated_order_count = (
            0  # the number of orders copied from the previous shop
        )
        kinds = [parse_target(target).kind for target in chapter.targets]
        self.can_migrate_orders = kinds == ["central"]
        """Whether this chapter's orders can be copied into the next chapter's shop."""
        self._run_shops_task = asyncio.create_task(self._run_shops())

    @property
    def shops(self) -> list[RunningShop]:
        """The shops that are ready, in the chapter's order."""
        return [self._shops[t] for t in self.chapter.targets if t in self._shops]

    @property
    def visible_shops(self) -> Sequence[RunningShop]:
        """The shops that the page displays. Empty until all of the chapter's shops are
        open.
        """
        if not self._shops_opened_event.is_set() or self.error:
            return ()
        return self.shops

    async def open(self, before: RunningChapter | None = None) -> None:
        """Wait until all of the chapter's shops have started, and then let customers
        in.

        The optional argument `before` is the previous chapter, whose orders are copied
        first. If any shop failed to start, no shop opens.
        """
        await self._shops_ready_event.wait()
        if not self._open_requested_event.is_set():
            self._previous_chapter = before
            self._open_requested_event.set()
        await self._shops_opened_event.wait()

    @property
    def is_ready(self) -> bool:
        """Whether the chapter's shops have started and can be opened."""
        return self._shops_ready_event.is_set()

    async def state(self) -> dict[str, Any]:
        """Return the chapter's state for the page. The list of shops is empty until all
        shops are open.
        """
        is_open = self._shops_opened_event.is_set()
        shops = [await shop.state() for shop in self.visible_shops]
        return {
            "is_open": is_open,
            "error": self.error,
            "shops": shops,
            "kept": self._describe_migrated_orders() if is_open else "",
        }

    def _describe_migrated_orders(self) -> str:
        """Return a sentence about the orders carried over from the previous shop."""
        if self._migrated_order_count:
            orders = format_count(self._migrated_order_count, "order")
            return f"The old shop's {orders} were carried over. {self.chapter.kept}"
        return NEW_SHOP_MESSAGE if self.can_migrate_orders else self.chapter.kept

    async def close(self) -> None:
        """Stop all of the chapter's processes."""
        self._run_shops_task.cancel()
        with suppress(asyncio.CancelledError):
            await self._run_shops_task

    async def _run_shops(self) -> None:
        try:
            async with asyncio.TaskGroup() as group:
                for target in self.chapter.targets:
                    group.create_task(self._run_shop(target))
        except* Exception as errors:
            self.error = "This shop is not running."
            self.background_errors.record_error("Running the shop", errors)
        self._shops_ready_event.set()
        await self._open_requested_event.wait()
        self._shops_opened_event.set()

    async def _prepare_shop(self, target: RunningTarget) -> None:
        """Prepare a shop whose servers have just started.

        If the chapter consists of one centralized shop, wait until the presenter opens
        the chapter. Then copy the previous chapter's orders into the new shop.
        """
        if target.descriptor.world == "chain":
            # Importing the signing libraries is slow. Do it in a thread, so that the
            # event loop keeps serving the other shops.
            await asyncio.to_thread(import_module, CHAIN_SHOP_MODULE_NAME)
        if self.can_migrate_orders:
            self._shops_ready_event.set()
            await self._open_requested_event.wait()
            if self._previous_chapter is not None:
                # If copying fails, the error is shown and the new shop opens without
                # the old orders.
                with self.background_errors.catch_and_record_errors(
                    "Copying the orders"
                ):
                    self._migrated_order_count = await self._previous_chapter.shops[
                        0
                    ].migrate_orders(target)

    async def _run_shop(self, target: str) -> None:
        load = SteadyLoadPlan(
            replace(parse_target(target), has_backup=self._has_backup),
            self._folder / target,
            LOAD_DURATION_S,
            SESSIONS_PER_S,
            load_start_event=self._open_requested_event,
            on_target_started=self._prepare_shop,
            fault_kinds=self._fault_kinds,
            # Simulate network partitions with TCP relays instead of cgroups, because
            # cgroups are not available on every machine.
            has_cgroups=False,
            presigned_session_count=PRESIGNED_SESSIONS_MAX,
            on_component_state_change=self._on_component_state_change,
        )
        async with open_shop(
            load,
            self._report_progress,
            self.background_errors,
            lambda: self._migrated_order_count,
        ) as shop:
            self._shops[target] = shop
            if len(self._shops) == len(self.chapter.targets):
                self._shops_ready_event.set()
                await self._open_requested_event.wait()
                self._shops_opened_event.set()
            await asyncio.Event().wait()  # run until cancelled


def describe_double_spend(found: Mapping[str, int], nodes: int) -> str:
    """Return a sentence that says how many nodes finalized each of the two orders."""
    phrases = {0: "none", nodes: f"all {nodes} nodes"}
    clauses = [
        f"at {component_label(name)} counts on "
        f"{phrases.get(count, f'{count} of {nodes} nodes')}"
        for name, count in sorted(found.items(), key=lambda item: -item[1])
    ]
    return f"The order {', the one '.join(clauses)}."
