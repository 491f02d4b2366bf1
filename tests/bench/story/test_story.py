"""Tests of the story with real shops: changing chapters, killing components and
cleaning up.
"""

import asyncio
import base64
import gzip
import json
import re
import time
from dataclasses import replace
from importlib.metadata import version
from itertools import chain, repeat
from pathlib import Path
from typing import Any
from urllib.parse import urljoin, urlsplit

import aiohttp
import pytest

from chandlery.bench.analysis.audit.orders import OrderVerdict
from chandlery.bench.errors import BenchError
from chandlery.bench.results.samples import OperationRecord, StoredOrder
from chandlery.bench.teaching.lab.lesson_run import LOG_CONSENSUS_EVENTS_ENV_VAR
from chandlery.bench.teaching.story.chapters import (
    Chapter,
    ChapterExperiment,
    TourContent,
    load_tour_content,
)
from chandlery.bench.teaching.story.liar import Lie, judge_lie
from chandlery.bench.teaching.story.order_book import OrderBook, describe_order_audit
from chandlery.bench.teaching.story.recording import record_story
from chandlery.bench.teaching.story.server import page_files, serve_story_page
from chandlery.bench.teaching.story.shops import (
    NEW_SHOP_MESSAGE,
    describe_double_spend,
)
from chandlery.bench.teaching.story.story import Story, running_story
from tests.bench.made_run import record
from tests.browser import other_processes
from tests.common.wording import figures_in, mentions

BOOK = TourContent(
    tuple(Chapter(name, name, ("A shop.",), ("synthetic",)) for name in "abc"),
    "Which would you take?",
)
PATIENCE_S = 60.0


@pytest.fixture(autouse=True)
def patient_observers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raise the timeout, because the view is stale if the supervisor responds late."""
    monkeypatch.setattr(
        "chandlery.bench.live.observer.STATUS_QUERY_TIMEOUT_S", PATIENCE_S / 2
    )


async def until(story: Story, wanted: Any) -> dict[str, Any]:
    """Return the first state for which `wanted` is true."""
    async with asyncio.timeout(PATIENCE_S):
        while True:
            state = await story.wait_for_next_state()
            if wanted(state):
                return state


def sells(state: dict[str, Any]) -> bool:
    return bool(state.get("shops")) and state["shops"][0]["sold"] > 0


async def act(story: Story, part: str, action: str, shop: int = 0) -> None:
    """Apply an action as soon as the page offers it."""

    def is_offered(state: dict[str, Any]) -> bool:
        parts = state["shops"][shop]["picture"]["parts"]
        return any(one["id"] == part and action in one.get("can", ()) for one in parts)

    if not is_offered(story.page_state):
        await until(story, is_offered)
    await story.apply_action(shop, part, action)


async def test_tutorial_starts_the_shop_for_the_next_chapter_in_the_background(
    tmp_path: Path,
) -> None:
    before = other_processes()
    async with running_story(BOOK, tmp_path, lambda _: None) as story:
        state = await until(story, lambda s: sells(s) and s["is_next_ready"])
        assert state["at"] == 0
        await story.go_to_chapter(1)
        assert (await until(story, sells))["at"] == 1
    assert other_processes() <= before


async def test_killed_server_stays_down_until_the_user_restarts_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The crash counts from when `apply_action` returns, and nothing may be sold after
    # that.
    monkeypatch.setattr(
        "chandlery.bench.live.observer.ACTION_COMPLETION_WAIT_S", PATIENCE_S
    )

    def part(state: dict[str, Any]) -> str:
        return next(
            str(part["state"])
            for part in state["shops"][0]["picture"]["parts"]
            if part["id"] == "server"
        )

    async with running_story(BOOK, tmp_path, lambda _: None) as story:
        await until(story, sells)
        await story.apply_action(0, "server", "kill")
        told = await until(story, lambda s: s["shops"][0]["fate"] == "shut")
        assert part(told) == "down"
        assert mentions(told["shops"][0]["said"], "can buy")
        sold = told["shops"][0]["sold"]
        await act(story, "server", "restart")
        # The server may sell before the supervisor sees that it is ready.
        told = await until(
            story, lambda s: s["shops"][0]["counted"] and part(s) == "up"
        )
        assert told["shops"][0]["counted"] == describe_order_audit(sold, 0, "the crash")
        assert told["shops"][0]["outcome"] == "repaired"
        await act(story, "server", "kill")
        shop = story.page_state["shops"][0]
        assert (shop["event"], shop["outcome"], shop["counted"]) == (2, "", "")


async def test_externally_killed_server_is_shown_as_down_before_the_next_refresh(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running_story(
        TourContent(BOOK.chapter[:1], "?"), tmp_path, print
    ) as story:
        await until(story, sells)
        monkeypatch.setattr(
            "chandlery.bench.teaching.story.story.REFRESH_INTERVAL_S", 10 * PATIENCE_S
        )
        await story.wait_for_next_state()
        [shop] = story._running_chapters[0].shops
        told = asyncio.create_task(story.wait_for_next_state())
        await shop._session.supervisor.kill("server", -1)
        async with asyncio.timeout(PATIENCE_S):
            parts = (await told)["shops"][0]["picture"]["parts"]
        assert [part["state"] for part in parts if part["id"] == "server"] == ["down"]


def test_tutorial_reports_how_many_orders_survived_a_crash_or_are_missing() -> None:
    assert mentions(describe_order_audit(93, 0, "the crash"), "all 93", "the crash")
    assert mentions(
        describe_order_audit(93, 1, "the crash"), "1 of 93", "the crash", "missing"
    )
    assert "missing" not in describe_order_audit(93, 0, "the crash")


def test_double_spend_summary_first_names_the_node_whose_order_was_finalized() -> None:
    told = describe_double_spend({"node1": 0, "node3": 4}, 4)
    assert re.search(r"Node 3.* all 4.* Node 1.* none", told)


async def test_tutorial_is_recorded_as_a_self_contained_html_file(
    tmp_path: Path,
) -> None:
    file = tmp_path / "story.html"
    async with (
        running_story(BOOK, tmp_path, lambda _: None) as story,
        record_story(story, file, page_files()),
    ):
        await until(story, sells)
    text = file.read_text()
    packed = text.partition('id="recording">')[2].partition("<")[0]
    told = json.loads(gzip.decompress(base64.b64decode(packed)))
    assert told["book"]["question"] == BOOK.question
    assert not any(shop["page"] for frame in told["frames"] for shop in frame["shops"])
    assert sells(told["frames"][-1])
    assert "static/" not in text
    assert "http-equiv" in text
    assert f'content="chandlery {version("chandlery")}"' in text


async def test_tutorial_server_detects_that_its_browser_page_was_closed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "chandlery.bench.teaching.story.server.IDLE_SHUTDOWN_DELAY_S", 0.1
    )
    async with (
        running_story(BOOK, tmp_path, lambda _: None) as story,
        serve_story_page(story, 0) as (server, address),
        aiohttp.ClientSession() as page,
    ):
        async with page.get(f"{address}events") as events:
            assert (await events.content.readline()).startswith(b"data: {")
            left = asyncio.create_task(server.wait_for_idle_shutdown())
            assert (await page.get(address)).status == 200
            assert not left.done()
        await asyncio.wait_for(left, PATIENCE_S)


async def test_tutorial_server_rejects_invalid_requests_with_an_error_message(
    tmp_path: Path,
) -> None:
    async with (
        running_story(BOOK, tmp_path, lambda _: None) as story,
        serve_story_page(story, 0) as (_, address),
        aiohttp.ClientSession() as page,
    ):
        view = (await until(story, sells))["view"]
        kill = {"view": view, "shop": 0, "part": "server", "action": "kill"}
        wishes: list[tuple[object, int]] = [
            ([], 400),
            ({"chapter": 1}, 400),
            ({"view": view, "chapter": 7}, 409),
            ({"view": view - 1, "chapter": 1}, 409),
            ({**kill, "view": view - 1}, 409),
            ({**kill, "shop": 3}, 409),
            ({**kill, "part": "nobody"}, 409),
            ({**kill, "action": "shutdown"}, 409),
            ({**kill, "action": "restart"}, 409),
        ]
        for wish, status in wishes:
            answer = await page.post(f"{address}act", json=wish)
            assert (answer.status, bool((await answer.json())["error"])) == (
                status,
                True,
            )
        answer = await page.post(urljoin(address, "/act"), json={"chapter": 1})
        assert answer.status == 403
        twice = await asyncio.gather(
            *(page.post(f"{address}act", json=kill) for _ in range(2))
        )
        assert sorted(answer.status for answer in twice) == [200, 409]
        assert story.page_state["acts"] == ["kill 0 server"]


@pytest.mark.long
async def test_tutorial_copies_orders_to_the_next_chapter_even_from_a_killed_server(
    tmp_path: Path,
) -> None:
    chapters = (Chapter(t, t, (), (t,), kept="Copied.") for t in ("single", "database"))
    book = TourContent(tuple(chapters), "")
    async with running_story(book, tmp_path, lambda _: None) as story:
        first = await until(story, sells)
        assert first["kept"] == NEW_SHOP_MESSAGE
        await story.apply_action(0, "server", "kill")
        sold = (await story.wait_for_next_state())["shops"][0]["sold"]
        await story.go_to_chapter(1)
        second = await until(story, lambda state: state["at"] == 1 and sells(state))
        assert second["kept"].endswith("Copied.")
        [came] = figures_in(second["kept"])
        [shop] = second["shops"]
        assert came >= sold
        assert shop["picture"]["shoppers"]["bought"] == shop["orders"]
        assert shop["orders"] >= came + shop["sold"]
        await act(story, "app1", "pause")
        [audited] = figures_in(await audit_sentence_after(story, "app1", "resume"))
        assert audited >= came + shop["sold"]


@pytest.fixture
def endless_waits_for_replicas(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make a wait for a server that is down last longer than any test."""
    monkeypatch.setattr(
        "chandlery.bench.clients.nodes.CatchUpDeadline.has_expired", False
    )
    for name in (
        "clients.nodes.RESPONSE_TIMEOUT_S",
        "shop.central.ADMIN_REQUEST_TIMEOUT_S",
        "teaching.story.double_spend.FINALITY_TIMEOUT_S",
    ):
        monkeypatch.setattr(f"chandlery.bench.{name}", 10 * PATIENCE_S)


async def audit_sentence_after(story: Story, part: str, action: str) -> str:
    await act(story, part, action)
    state = await until(story, lambda state: state["shops"][0]["counted"])
    return str(state["shops"][0]["counted"])


@pytest.mark.usefixtures("endless_waits_for_replicas")
async def test_story_does_not_wait_for_a_validator_that_is_down(tmp_path: Path) -> None:
    book = TourContent((Chapter("chain", "", (), ("validators-4",)),), "")
    async with running_story(book, tmp_path, lambda _: None) as story:
        await until(story, sells)
        for fault in ("pause", "kill"):
            assert "still there" in await audit_sentence_after(story, "node1", fault)
        for experiment in ("double", "lie"):
            with pytest.raises(BenchError, match="Node 1 has to be repaired"):
                await act(story, "node2", experiment)
        [shop] = (await story.wait_for_next_state())["shops"]
        assert shop["said"].startswith("Node 1 died"), "no experiment is announced"
        assert urlsplit(shop["page"]).path == "/shop/"
        async with aiohttp.request("GET", shop["page"]) as storefront:
            assert storefront.status == 200


@pytest.mark.long
@pytest.mark.usefixtures("endless_waits_for_replicas")
async def test_story_does_not_wait_for_a_standby_or_app_server_that_is_down(
    tmp_path: Path,
) -> None:
    chapters = (Chapter(t, t, (), (t,)) for t in ("replicated", "single"))
    book = TourContent(tuple(chapters), "")

    def primary(state: dict[str, Any]) -> list[str]:
        parts = state["shops"][0]["picture"]["parts"]
        return [part["id"] for part in parts if part.get("leads")]

    async with running_story(book, tmp_path, lambda _: None) as story:
        state = await until(story, lambda state: sells(state) and primary(state))
        standby = min({"db1", "db2"} - {*primary(state)})
        for part in (standby, "app1"):
            sentence = await audit_sentence_after(story, part, "machine-loss")
            assert "still there" in sentence
        await story.go_to_chapter(1)
        state = await until(story, lambda state: state["at"] == 1 and sells(state))
    assert "carried over" in state["kept"]


class ShopWithScriptedReads:
    def __init__(self, *reads: tuple[StoredOrder, ...] | BenchError) -> None:
        self._reads = chain(reads, repeat(reads[-1]))

    async def read_stored_orders(self) -> tuple[StoredOrder, ...]:
        if isinstance(read := next(self._reads), BenchError):
            raise read
        return read


async def test_order_counts_as_lost_only_if_repeated_reads_miss_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(
        "chandlery.bench.teaching.story.order_book.AUDIT_RETRY_PAUSE_S", 0
    )
    order = record(1, 30.0, "ok")
    assert order.order
    assert order.reference
    stored = StoredOrder(order.order, order.reference, order.customer, "paid", 1, 1)
    error = BenchError("no primary")
    recovering = ShopWithScriptedReads(error, (), (stored,))
    assert not (await OrderBook(recovering).check([order])).lost
    assert (await OrderBook(ShopWithScriptedReads(())).check([order])).lost
    with pytest.raises(BenchError, match="no primary"):
        await OrderBook(ShopWithScriptedReads(error)).check([order])

    # An earlier chapter's order has the same reference, and hides no loss either way.
    carried = replace(stored, order_id="older")
    for kept in (carried, stored):
        book = OrderBook(ShopWithScriptedReads((kept,)), [carried])
        assert book.count([order]) == 2
        verdict = await book.check([order])
        assert (verdict.acknowledged_count, len(verdict.lost)) == (2, 1)
        assert book.count([order]) == 1


@pytest.mark.long
async def test_optional_chapter_reuses_the_previous_chapters_shop(
    tmp_path: Path,
) -> None:
    def fate(wanted: str) -> Any:
        return lambda state: state["shops"][0]["fate"] == wanted

    def node1_sends(state: dict[str, Any]) -> bool:
        links = state["shops"][0]["picture"]["links"]
        return any(link["per_s"] for link in links if link["from"] == "node1")

    cut = ChapterExperiment("Cut it off", "node4", (), 0, "", action="cut")
    chapters = (
        Chapter("chain", "A chain", (), ("validators-4",)),
        Chapter("cut", "The line is cut", (), beside=True, trial=(cut,)),
    )
    async with running_story(
        TourContent(chapters, ""), tmp_path, lambda _: None
    ) as story:
        await until(story, sells)
        await story.go_to_chapter(1)
        shown = await until(story, lambda state: state["at"] == 1)
        assert sells(shown), "its shoppers are still there"

        await story.apply_action(0, "node4", "cut")
        told = await until(story, fate("open"))
        links = told["shops"][0]["picture"]["links"]
        cut_links = {frozenset((one["from"], one["to"])) for one in links if one["cut"]}
        assert cut_links == {frozenset((f"node{n}", "node4")) for n in (1, 2, 3)}
        # Messages through relays count as those of the nodes. A rate covers about one
        # second, in which a stalled node sends nothing.
        await until(story, node1_sends)

        await story.apply_action(0, "node3", "cut")
        await until(story, fate("shut"))
        await story.apply_action(0, "node3", "join")
        await story.apply_action(0, "node4", "join")
        counted = (await until(story, lambda s: s["shops"][0]["counted"]))["shops"][0]
        assert mentions(counted["counted"], "all", "orders")
        assert "missing" not in counted["counted"]

        await act(story, "node1", "double")
        told = await until(story, lambda s: s["shops"][0]["outcome"] == "one-order")
        assert told["shops"][0]["counted"] in {
            describe_double_spend({"node1": 4, "node3": 0}, 4),
            describe_double_spend({"node1": 0, "node3": 4}, 4),
        }


@pytest.mark.parametrize(
    "failing",
    [
        "trace_order",
        "LiveCustomerStats.read_new_operation_records",
        "RunningShop._audit_orders",
    ],
)
async def test_tutorial_shows_a_background_task_error_and_keeps_running(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    failing: str,
) -> None:
    def fail(*_: object) -> None:
        raise ValueError("half a line")

    async def fail_later(*_: object) -> None:
        fail()

    async with running_story(
        TourContent(BOOK.chapter[:1], "?"), tmp_path, print
    ) as story:
        await until(story, sells)
        with monkeypatch.context() as patch:
            is_task = failing == "RunningShop._audit_orders"
            name = f"chandlery.bench.teaching.story.shops.{failing}"
            patch.setattr(name, fail_later if is_task else fail)
            if is_task:
                await story.apply_action(0, "server", "pause")
                await act(story, "server", "resume")
            failed = await until(story, lambda state: "half a line" in state["failure"])
        sold = failed["shops"][0]["sold"]
        await until(story, lambda state: state["shops"][0]["sold"] > sold)
    assert caplog.text.count("ValueError: half a line") == 1


@pytest.mark.long
@pytest.mark.timeout(600)
async def test_a_liar_fools_the_databases_but_is_caught_on_the_chain(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(LOG_CONSENSUS_EVENTS_ENV_VAR, "true")  # for an order's path
    [chapter] = [one for one in load_tour_content().chapter if one.name == "liar"]
    book = TourContent((chapter,), "?")
    async with (
        running_story(book, tmp_path, print) as story,
        record_story(story, tmp_path / "story.html", page_files()),
    ):
        while not (await story.wait_for_next_state()).get("is_open"):
            pass
        state = await until(story, lambda s: all(shop["way"] for shop in s["shops"]))
        for trial in chapter.trial:
            parts = state["shops"][trial.shop]["picture"]["parts"]
            leader = next(part["id"] for part in parts if part.get("leads"))
            liar = leader if trial.part == "primary" else trial.part
            await act(story, liar, trial.action, trial.shop)
            parts = story.page_state["shops"][trial.shop]["picture"]["parts"]
            assert [part["id"] for part in parts if part["state"] == "lies"] == [liar]
            state = await until(story, lambda s, n=trial.shop: s["shops"][n]["outcome"])
            shop = state["shops"][trial.shop]
            assert shop["outcome"] == trial.expect, (shop["said"], shop["counted"])
            assert state["failure"] == ""


@pytest.mark.long
@pytest.mark.timeout(900)
async def test_a_mistake_reaches_every_database_and_the_backup_undoes_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(f"{__name__}.PATIENCE_S", 240.0)
    [chapter] = [one for one in load_tour_content().chapter if one.name == "backup"]
    single = Chapter("single", "", (), ("single",))
    book = TourContent((single, chapter, single), "?")

    async def make_mistake() -> dict[str, Any]:
        await act(story, "db1", "mistake")
        state = await until(story, lambda s: s["shops"][0]["outcome"])
        shop: dict[str, Any] = state["shops"][0]
        assert shop["outcome"] == "spread", shop["counted"]
        return shop

    async with running_story(book, tmp_path, print) as story:
        await until(story, sells)
        await story.go_to_chapter(1)
        [carried] = figures_in((await until(story, sells))["kept"])
        shop = await make_mistake()
        assert figures_in(shop["said"]) == [3, 3]
        lost, confirmed = figures_in(shop["counted"])
        assert lost == confirmed > carried
        await act(story, "backup", "restore")
        [shop] = (await until(story, lambda s: s["shops"][0]["outcome"]))["shops"]
        assert shop["outcome"] == "restored", shop["counted"]
        assert figures_in(shop["counted"])[0] == confirmed <= shop["orders"]
        assert re.search(r"stayed open|could buy for \d+ s", shop["said"])

        # A presenter who moves on without the restore still takes the orders along.
        await make_mistake()
        await story.go_to_chapter(2)
        state = await until(story, sells)
        assert figures_in(state["kept"])[0] >= confirmed
        assert state["failure"] == ""


@pytest.mark.parametrize(
    ("lost", "amount", "is_proven", "outcome"),
    [
        ((), 5, True, "caught"),
        ((), 5, False, "other"),
        ((), 10, True, "fooled"),
        (("a",), 5, True, "fooled"),
    ],
)
def test_a_liar_counts_as_caught_only_with_proof_and_without_harm(
    lost: tuple[str, ...], amount: int, is_proven: bool, outcome: str
) -> None:
    order = OperationRecord(
        0, 0, 0, "place_order", "a", 1, 0, 0, 0, 1, "ok", "1", 5, ()
    )
    read = replace(order, operation="track", order=None, amount=amount)
    verdict = OrderVerdict(1, 1, lost, (), (), (), (), ())
    lie = Lie({"false_answers_sent": 1}, is_proven)
    assert judge_lie(lie, [order, read], verdict)[0] == outcome


@pytest.mark.long
@pytest.mark.timeout(2_400)
async def test_tutorial_server_keeps_streaming_new_orders_for_half_an_hour(
    tmp_path: Path,
) -> None:
    first = load_tour_content().chapter[0]
    async with (
        running_story(TourContent((first,), "?"), tmp_path, lambda _: None) as story,
        serve_story_page(story, 0) as (_, address),
        aiohttp.ClientSession(timeout=aiohttp.ClientTimeout()) as page,
    ):
        await until(story, lambda state: sells(state) and state["shops"][0]["way"])
        end_s, sold, traced = time.monotonic() + 30 * 60, 0, ""
        async with page.get(f"{address}events") as events:
            while time.monotonic() < end_s:
                # The page keeps receiving new orders and their paths.
                async with asyncio.timeout(PATIENCE_S):
                    async for line in events.content:
                        if line.startswith(b"data: "):
                            state = json.loads(line.removeprefix(b"data: "))
                            assert state["failure"] == ""
                            [shop] = state["shops"]
                            if shop["sold"] > sold and shop["way"]["order"] != traced:
                                break
                assert shop["sold"] > sold
                sold, traced = shop["sold"], shop["way"]["order"]
        await story.apply_action(0, "server", "kill")
        await until(story, lambda state: state["shops"][0]["outcome"] == "closed")
    print(f"{sold} orders")
