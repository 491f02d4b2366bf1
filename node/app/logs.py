"""Log formatting: JSON lines, or plain text on a terminal.

A record's `extra` fields `height`, `round` and `peer` become members of the JSON line.
A message that keeps repeating is logged once a minute, with a count. Secrets must never
be logged.
"""

import logging
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import orjson

from chandlery.node.config import LogConfig

EXTRA_LOG_RECORD_FIELDS = ("height", "round", "peer")
PLAIN_TEXT_LOG_FORMAT = "%(asctime)s %(levelname)-7s %(message)s"
REPEATS_BEFORE_THROTTLING = 10
"""Number of times that a message is logged before it is rate-limited."""
REPEATED_MESSAGE_INTERVAL_S = 60.0
MAX_TRACKED_LOG_MESSAGES = 1_000


class RepeatedMessageFilter(logging.Filter):
    """A logging filter that limits a frequently repeated message to once a minute.

    The next message that is logged says how many were suppressed. Messages count as
    repetitions if they have the same logger, format string and peer. The limit is
    lifted once a message has not occurred for a minute.
    """

    def __init__(self) -> None:
        super().__init__()
        self._repeat_state_by_message: dict[object, _RepeatedMessageState] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether to log the record."""
        key = record.name, str(record.msg), getattr(record, "peer", None)
        log_state = (
            self._repeat_state_by_message.pop(key, None) or _RepeatedMessageState()
        )
        # Reinserting keeps the most recent key last.
        self._repeat_state_by_message[key] = log_state
        if record.created - log_state.last_seen_at_s >= REPEATED_MESSAGE_INTERVAL_S:
            log_state.occurrence_count = 0
        if len(self._repeat_state_by_message) > MAX_TRACKED_LOG_MESSAGES:
            del self._repeat_state_by_message[next(iter(self._repeat_state_by_message))]
        log_state.last_seen_at_s = record.created
        log_state.occurrence_count += 1
        if (
            log_state.occurrence_count > REPEATS_BEFORE_THROTTLING
            and record.created - log_state.last_logged_at_s
            < REPEATED_MESSAGE_INTERVAL_S
        ):
            log_state.suppressed_count += 1
            return False
        if log_state.suppressed_count:
            record.msg = (
                f"{record.getMessage()} ({log_state.suppressed_count} similar messages "
                "suppressed)"
            )
            record.args = ()
        log_state.last_logged_at_s = record.created
        log_state.suppressed_count = 0
        return True


@dataclass(slots=True)
class _RepeatedMessageState:
    last_seen_at_s: float = 0.0
    last_logged_at_s: float = 0.0
    occurrence_count: int = 0
    suppressed_count: int = 0


class JsonFormatter(logging.Formatter):
    """A formatter that writes one JSON object per line. `at` is the time in UTC."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the record as JSON, with its extra fields and any traceback."""
        timestamp = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created))
        line: dict[str, Any] = {
            "at": f"{timestamp}.{int(record.msecs):03d}Z",
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
        }
        for name in EXTRA_LOG_RECORD_FIELDS:
            value = getattr(record, name, None)
            if value is not None:
                line[name] = "0x" + value.hex() if isinstance(value, bytes) else value
        if record.exc_info:
            line["traceback"] = self.formatException(record.exc_info)
        return orjson.dumps(line).decode()


def configure_logging(config: LogConfig) -> None:
    """Send all loggers to stderr in the configured format."""
    is_plain_format = config.format == "plain" or (
        config.format == "auto" and sys.stderr.isatty()
    )
    handler = logging.StreamHandler()
    handler.addFilter(RepeatedMessageFilter())
    handler.setFormatter(
        logging.Formatter(PLAIN_TEXT_LOG_FORMAT, "%H:%M:%S")
        if is_plain_format
        else JsonFormatter()
    )
    logging.basicConfig(level=config.level.upper(), handlers=[handler], force=True)
    # py-evm and web libraries log every opcode and request at debug level.
    for logger_name in ("eth", "aiohttp", "asyncio", "parso", "web3"):
        logging.getLogger(logger_name).setLevel(logging.WARNING)


class ConsensusEventLog:
    """A file with one JSON line for each input and output of the consensus engine,
    which `chandlery replay` reads.
    """

    def __init__(self, path: Path) -> None:
        self._file = path.open("ab")

    def write(self, entry: dict[str, object]) -> None:
        """Append an entry. Writes are buffered, so a crash loses the newest entries."""
        self._file.write(orjson.dumps(entry) + b"\n")

    def close(self) -> None:
        """Flush and close the file."""
        self._file.close()
