"""Tests of what filters and subscriptions report, and of their memory limits."""

from typing import Any

import orjson
import pytest

from chandlery.contract_testing.devchain.node import dev_rpc_config
from chandlery.node.config import RpcConfig
from chandlery.node.rpc import websocket as subscriptions_module
from chandlery.node.rpc.methods import logs
from chandlery.node.rpc.websocket import (
    MAX_LOG_FILTER_CRITERIA,
    Subscriptions,
    SubscriptionsCreatedByRequest,
)
from tests.contract_testing.devchain.asking import Asked, Asker, dev_chain

BLOCKS = 20
LOGGER, TOPIC, OTHER = "0x" + "77" * 20, "0x" + "0" * 63 + "5", "0x" + "0" * 63 + "6"
LOGS_TWICE = "0x5f5fa060055f5fa100"
"""Code that logs without a topic, then with TOPIC: PUSH0 PUSH0 LOG0 PUSH1 5 PUSH0 PUSH0
LOG1.
"""


async def topics_told(ask: Asker, name: str) -> list[tuple[int, bool]]:
    """Poll the filter and return each log's topic count and `removed` flag."""
    told = await ask("eth_getFilterChanges", name)
    return [(len(log["topics"]), log["removed"]) for log in told]


def heard_by(heard: list[bytes], name: str) -> list[Any]:
    messages = (orjson.loads(message)["params"] for message in heard)
    return [m["result"] for m in messages if m["subscription"] == name]


async def test_log_filter_reports_only_logs_in_its_block_range() -> None:
    async with dev_chain() as ask:
        await ask("anvil_setCode", LOGGER, LOGS_TWICE)
        await ask("anvil_mine", 2)
        heard: list[bytes] = []
        subscribe = Subscriptions(ask.node.chain, heard.append, 32).subscribe
        ranges = {
            "all": {},
            "from the first block": {"fromBlock": "earliest"},
            "until the newest": {"fromBlock": "0x0", "toBlock": "0x2"},
            "until the next": {"toBlock": "0x3"},
            "from the next but one": {"fromBlock": "0x4"},
            "newest": {"fromBlock": "latest", "toBlock": "safe"},
        }
        filters = {k: await ask("eth_newFilter", r) for k, r in ranges.items()}
        names = {k: await subscribe(["logs", r]) for k, r in ranges.items()}
        assert await ask("eth_getFilterLogs", filters["from the next but one"]) == []
        assert await ask("eth_getFilterLogs", filters["until the next"]) == []
        for _ in range(2):
            await ask.send(to=LOGGER)
        told = {
            k: {log["blockNumber"] for log in await ask("eth_getFilterChanges", name)}
            for k, name in filters.items()
        }
        for k, blocks in (
            ("until the next", set()),
            ("from the next but one", {"0x4"}),
            ("newest", {"0x4"}),
            ("from the first block", {"0x3", "0x4"}),
            ("until the newest", set()),
        ):
            found = await ask("eth_getFilterLogs", filters[k])
            assert {log["blockNumber"] for log in found} == blocks
        both = {"0x3", "0x4"}
        assert told == {
            "all": both,
            "from the first block": both,
            "until the newest": set(),
            "until the next": {"0x3"},
            "from the next but one": {"0x4"},
            "newest": both,
        }
        for k, name in names.items():
            assert {log["blockNumber"] for log in heard_by(heard, name)} == told[k]


@pytest.mark.parametrize(
    ("request_", "said"),
    [
        ({"fromBlock": "0x2", "toBlock": "0x1"}, "invalid block range params"),
        ({"toBlock": "0x0"}, "invalid block range params"),
        ({"toBlock": "earliest"}, "invalid block range params"),
        ({"blockHash": TOPIC, "toBlock": "0x0"}, "cannot specify both BlockHash"),
        ({"fromBlock": TOPIC}, "expected a height or a tag"),
    ],
)
async def test_filter_range_that_excludes_all_future_blocks_is_rejected(
    request_: dict[str, str], said: str
) -> None:
    async with dev_chain() as ask:
        await ask("evm_mine")
        subscribe = Subscriptions(ask.node.chain, lambda _: None, 32).subscribe
        with pytest.raises(Asked, match=said) as refused:
            await ask("eth_newFilter", request_)
        assert refused.value.code == -32602
        with pytest.raises(Exception, match=said):
            await subscribe(["logs", request_])


async def test_null_in_topic_filter_matches_any_topic() -> None:
    async with dev_chain() as ask:
        await ask("anvil_setCode", LOGGER, LOGS_TWICE)
        wanted = {
            "any": [[OTHER, None]],
            "first": [[None, OTHER]],
            "none": [[]],
            "other": [[OTHER]],
            "right": [[OTHER, TOPIC]],
            "more": [[TOPIC], None],
        }
        filters = {
            k: await ask("eth_newFilter", {"topics": t}) for k, t in wanted.items()
        }
        await ask.send(to=LOGGER)
        told = {k: await topics_told(ask, name) for k, name in filters.items()}
        one = [(1, False)]
        assert told == {
            "any": one,
            "first": one,
            "none": one,
            "other": [],
            "right": one,
            "more": [],
        }
        for k, topics in wanted.items():
            found = await ask("eth_getLogs", {"topics": topics})
            assert len(found) == len(told[k])


@pytest.mark.parametrize(
    "way", [["anvil_reorg", 1], ["anvil_rollback"], ["anvil_reset"], ["evm_revert"]]
)
async def test_reverted_blocks_resend_their_logs_marked_removed(
    way: list[Any],
) -> None:
    async with dev_chain() as ask:
        await ask("anvil_setCode", LOGGER, LOGS_TWICE)
        heard: list[bytes] = []
        subscribe = Subscriptions(ask.node.chain, heard.append, 32).subscribe
        name, subscribed = await ask("eth_newFilter", {}), await subscribe(["logs"])
        blocks = await ask("eth_newBlockFilter")
        snapshot = await ask("evm_snapshot")
        await ask.send(to=LOGGER)
        assert await topics_told(ask, name) == [(0, False), (1, False)]
        await ask("eth_getFilterChanges", blocks)
        await ask(*way, *([snapshot] if way == ["evm_revert"] else []))
        assert await topics_told(ask, name) == [(0, True), (1, True)]
        [*new, first, second] = heard_by(heard, subscribed)
        assert [first, second] == [{**log, "removed": True} for log in new]
        assert len(await ask("eth_getFilterChanges", blocks)) == (
            way[0] == "anvil_reorg"
        )


async def test_notifications_are_held_until_subscription_id_is_returned(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with dev_chain() as ask:
        heard: list[bytes] = []
        subscriptions = Subscriptions(ask.node.chain, heard.append, 32)

        async def batch(
            *requests: tuple[str, list[Any]],
        ) -> tuple[SubscriptionsCreatedByRequest, list[Any]]:
            opening = SubscriptionsCreatedByRequest(subscriptions)
            body = [
                {"jsonrpc": "2.0", "id": at, "method": method, "params": params}
                for at, (method, params) in enumerate(requests)
            ]
            answer = await ask.node.dispatcher.handle_message(
                orjson.dumps(body), opening.method_table()
            )
            return opening, [each["result"] for each in orjson.loads(answer or b"")]

        heads: tuple[str, list[Any]] = ("eth_subscribe", ["newHeads"])
        opening, (name, _) = await batch(heads, ("evm_mine", []))
        assert heard == []
        opening.release_notifications()
        assert [head["number"] for head in heard_by(heard, name)] == ["0x1"]
        await ask("evm_mine")
        assert len(heard_by(heard, name)) == 2
        heard.clear()
        monkeypatch.setattr(subscriptions_module, "MAX_HELD_NOTIFICATION_BYTES", 3_000)
        _, (name, *_) = await batch(heads, *[("evm_mine", [])] * 5)
        # They are sent early to bound the queue.
        assert len(heard_by(heard, name)) == 5


async def test_unpolled_filter_is_evicted_when_filter_memory_is_full(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(
        logs, "MAX_TOTAL_FILTER_MEMORY_BYTES", BLOCKS * logs.ESTIMATED_HASH_MEMORY_BYTES
    )
    async with dev_chain() as ask:
        forgotten = await ask("eth_newBlockFilter")
        polled = await ask("eth_newBlockFilter")
        for _ in range(BLOCKS + 1):
            await ask("evm_mine")
            assert len(await ask("eth_getFilterChanges", polled)) == 1
        with pytest.raises(Asked, match="filter not found"):
            await ask("eth_getFilterChanges", forgotten)


async def test_log_subscription_over_the_per_connection_address_limit_is_rejected() -> (
    None
):
    async with dev_chain() as ask:
        subscriptions = Subscriptions(ask.node.chain, lambda _: None, 32)
        subscribe = subscriptions.method_table()["eth_subscribe"]
        many = ["0x" + number.to_bytes(20, "big").hex() for number in range(1_000)]
        for _ in range(MAX_LOG_FILTER_CRITERIA // len(many)):
            await subscribe(["logs", {"address": many}])
        with pytest.raises(Exception, match="addresses and topics"):
            await subscribe(["logs", {"address": many}])
        assert await subscribe(["newHeads"])


async def test_unpolled_filter_expires_only_after_both_block_and_time_limits_pass(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(logs, "FILTER_LIFETIME_BLOCKS", 2)
    async with dev_chain() as ask:
        name = await ask("eth_newBlockFilter")
        await ask("anvil_mine", 5)
        assert len(await ask("eth_getFilterChanges", name)) == 5
        monkeypatch.setattr(logs, "FILTER_LIFETIME_S", 0.0)
        await ask("anvil_mine", 5)
        with pytest.raises(Asked, match="filter not found"):
            await ask("eth_getFilterChanges", name)


async def test_get_logs_is_limited_by_block_range_result_count_and_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    everything = {"fromBlock": "0x0"}
    async with dev_chain(
        rpc=dev_rpc_config(max_log_blocks=3, max_log_results=2)
    ) as ask:
        await ask("anvil_setCode", LOGGER, LOGS_TWICE)
        await ask.send(to=LOGGER)
        assert len(await ask("eth_getLogs", everything)) == 2
        await ask.send(to=LOGGER)
        with pytest.raises(Asked, match="query returned more than 2 results"):
            await ask("eth_getLogs", everything)
        await ask("evm_mine")
        with pytest.raises(Asked, match="range is too wide: 4 blocks, at most 3"):
            await ask("eth_getLogs", everything)
        monkeypatch.setattr(logs, "LOG_SCAN_TIME_LIMIT_S", -1.0)
        with pytest.raises(Asked, match="query timeout exceeded: 0 blocks of 2"):
            await ask("eth_getLogs", {"fromBlock": "0x2"})


def test_default_rpc_limits_allow_requests_of_common_clients() -> None:
    """geth accepts 5 MB and 1,000 requests per body, and viem sends that many. Indexers
    request the logs of 10,000 blocks at a time, and tests those of all blocks.
    """
    for limits in (RpcConfig(), dev_rpc_config()):
        assert limits.max_body_bytes > 5 * 2**20
        assert limits.max_batch >= 1_000
        assert limits.max_log_blocks > 10_000
        assert limits.max_subscriptions > 100
    assert dev_rpc_config().max_log_blocks > 1_000_000


async def test_filter_and_subscription_ids_survive_being_read_as_numbers() -> None:
    async with dev_chain() as ask:
        subscriptions = Subscriptions(ask.node.chain, lambda _: None, 10)
        for _ in range(200):
            filter_id = await ask("eth_newBlockFilter")
            subscription_id = await subscriptions.subscribe(["newHeads"])
            assert len(filter_id) == len(subscription_id) == 34
            assert await ask("eth_uninstallFilter", hex(int(filter_id, 16)))
            assert await subscriptions.unsubscribe([hex(int(subscription_id, 16))])
