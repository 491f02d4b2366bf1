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

FIELDS = ("height", "round", "peer")
PLAIN = "%(asctime)s %(levelname)-7s %(message)s"
UNTHROTTLED_REPEATS = 10
"""Number of times that a message is logged before it is rate-limited."""
REPEAT_S = 60.0
MAX_SENTENCES = 1_000


class Repetitions(logging.Filter):
    """A logging filter that limits a frequently repeated message to once a minute.

    The next message that is logged says how many were suppressed. Messages count as
    repetitions if they have the same logger, format string and peer. The limit is
    lifted once a message has not occurred for a minute.
    """

    def __init__(self) -> None:
        super().__init__()
        self._said: dict[object, _Said] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether to log the record."""
        key = record.name, str(record.msg), getattr(record, "peer", None)
        said = self._said.pop(key, None) or _Said()
        self._said[key] = said  # Reinserting keeps the most recent key last.
        if record.created - said.heard_s >= REPEAT_S:
            said.times = 0
        if len(self._said) > MAX_SENTENCES:
            del self._said[next(iter(self._said))]
        said.heard_s = record.created
        said.times += 1
        if said.times > UNTHROTTLED_REPEATS and record.created - said.said_s < REPEAT_S:
            said.unsaid += 1
            return False
        if said.unsaid:
            record.msg = (
                f"{record.getMessage()} ({said.unsaid} similar messages suppressed)"
            )
            record.args = ()
        said.said_s, said.unsaid = record.created, 0
        return True


@dataclass(slots=True)
class _Said:
    heard_s: float = 0.0
    said_s: float = 0.0
    times: int = 0
    unsaid: int = 0


class JsonFormatter(logging.Formatter):
    """A formatter that writes one JSON object per line. `at` is the time in UTC."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the record as JSON, with its extra fields and any traceback."""
        at = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created))
        line: dict[str, Any] = {
            "at": f"{at}.{int(record.msecs):03d}Z",
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
        }
        for name in FIELDS:
            value = getattr(record, name, None)
            if value is not None:
                line[name] = "0x" + value.hex() if isinstance(value, bytes) else value
        if record.exc_info:
            line["traceback"] = self.formatException(record.exc_info)
        return orjson.dumps(line).decode()


def configure_logging(config: LogConfig) -> None:
    """Send all loggers to stderr in the configured format."""
    plain = config.format == "plain" or (
        config.format == "auto" and sys.stderr.isatty()
    )
    handler = logging.StreamHandler()
    handler.addFilter(Repetitions())
    handler.setFormatter(
        logging.Formatter(PLAIN, "%H:%M:%S") if plain else JsonFormatter()
    )
    logging.basicConfig(level=config.level.upper(), handlers=[handler], force=True)
    # py-evm and web libraries log every opcode and request at debug level.
    for noisy in ("eth", "aiohttp", "asyncio", "parso", "web3"):
        logging.getLogger(noisy).setLevel(logging.WARNING)


class EventLog:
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
