"""Tests that a topic delivers every event to every subscriber."""

import asyncio
from typing import TYPE_CHECKING

import pytest

from chandlery.node.driver.heads import PubSubTopic

if TYPE_CHECKING:
    from collections.abc import Callable


def test_subscribers_are_called_in_order_until_they_unsubscribe() -> None:
    topic, heard = PubSubTopic[int](), list[tuple[str, int]]()
    stop = topic.subscribe(lambda news: heard.append(("first", news)))
    topic.subscribe(lambda news: heard.append(("second", news)))
    topic.publish(1)
    stop()
    stop()
    topic.publish(2)
    assert heard == [("first", 1), ("second", 1), ("second", 2)]


def test_callback_subscribed_twice_and_unsubscribed_once_is_called_once() -> None:
    topic, heard = PubSubTopic[int](), list[int]()
    stop = topic.subscribe(heard.append)
    topic.subscribe(heard.append)
    stop()
    topic.publish(7)
    assert heard == [7]


def test_unsubscribing_during_publish_does_not_skip_other_subscribers() -> None:
    topic, heard = PubSubTopic[int](), list[int]()
    stops: "list[Callable[[], None]]" = []

    def once(news: int) -> None:
        heard.append(news)
        stops[0]()

    stops.append(topic.subscribe(once))
    topic.subscribe(heard.append)
    topic.publish(1)
    topic.publish(2)
    assert heard == [1, 1, 2]


async def test_publish_soon_delivers_in_order_after_queued_callbacks() -> None:
    topic, heard = PubSubTopic[int](), list[int]()
    topic.subscribe(heard.append)
    asyncio.get_running_loop().call_soon(heard.append, 0)
    topic.publish_soon(1)
    topic.publish_soon(2)
    assert heard == []
    await asyncio.sleep(0)
    assert heard == [0, 1, 2]


def test_a_failing_subscriber_does_not_affect_the_others() -> None:
    topic, heard = PubSubTopic[int](), []
    topic.subscribe(lambda number: 1 // number)
    topic.subscribe(heard.append)
    with pytest.raises(ZeroDivisionError):
        topic.publish(0)
    assert heard == [0]
