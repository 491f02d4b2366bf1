"""Tests that repeated log messages are rate-limited and reported with a count."""

import io
import json
import logging

from chandlery.node.app.logs import (
    REPEATED_MESSAGE_INTERVAL_S,
    REPEATS_BEFORE_THROTTLING,
    JsonFormatter,
    RepeatedMessageFilter,
)
from tests.common.wording import figures_in


class Log:
    """A node's log output, captured with a clock that the test controls."""

    def __init__(self) -> None:
        self._out = io.StringIO()
        self._handler = logging.StreamHandler(self._out)
        self._handler.addFilter(RepeatedMessageFilter())
        self._handler.setFormatter(JsonFormatter())

    def say(self, at_s: float, message: str, *args: object, **extra: object) -> None:
        fields = {"name": "node", "levelno": logging.INFO, "levelname": "INFO"}
        record = logging.makeLogRecord(
            {**fields, "msg": message, "args": args, "created": at_s, **extra}
        )
        self._handler.handle(record)

    @property
    def messages(self) -> list[str]:
        lines = self._out.getvalue().splitlines()
        return [json.loads(line)["message"] for line in lines]


def test_repeated_message_is_logged_once_a_minute_with_a_count() -> None:
    log = Log()
    hour_s, each_s = 3_600, 0.5
    for number in range(int(hour_s / each_s)):
        log.say(1_000 + number * each_s, "connected,%d", number)
    assert log.messages[:REPEATS_BEFORE_THROTTLING] == [
        f"connected,{n}" for n in range(10)
    ]
    assert 59 <= len(log.messages) - REPEATS_BEFORE_THROTTLING <= 60
    said = log.messages[REPEATS_BEFORE_THROTTLING]
    assert said.endswith(" (119 similar messages suppressed)")


def test_log_throttling_is_per_peer() -> None:
    log = Log()
    for number in range(64):
        log.say(1_000, "connected", peer=bytes([number]))
    assert len(log.messages) == 64


def test_log_throttling_resets_after_a_quiet_minute() -> None:
    log = Log()
    for number in range(2 * REPEATS_BEFORE_THROTTLING):
        log.say(1_000, "lost %d", number)
    assert len(log.messages) == REPEATS_BEFORE_THROTTLING
    log.say(1_000 + REPEATED_MESSAGE_INTERVAL_S, "lost %d", 99)
    assert log.messages[-1].startswith("lost 99")
    assert figures_in(log.messages[-1]) == [99, 10]
    log.say(1_000 + REPEATED_MESSAGE_INTERVAL_S, "lost %d", 100)
    assert log.messages[-1] == "lost 100"
