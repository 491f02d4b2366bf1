"""Records an application's effects: the rows that it commits, and what it sends.

A trigger on every table announces each changed row with NOTIFY. That stores nothing,
and PostgreSQL delivers it only if the transaction commits.
"""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from time import time
from typing import Any

from chandlery.bench.check.database import POLL_INTERVAL_S, database_session
from chandlery.bench.targets.sinks import Sinks, accept_message

REPORTING_BODY = """
DECLARE
  kind text := TG_OP || ' ' || TG_TABLE_NAME;
  data jsonb := CASE TG_OP WHEN 'DELETE' THEN to_jsonb(OLD) ELSE to_jsonb(NEW) END;
BEGIN
  IF TG_OP = 'UPDATE' THEN
    kind := kind || ' SET ' || (
      SELECT string_agg(key, ', ') FROM jsonb_each(to_jsonb(OLD))
      WHERE value <> data -> key);
  END IF;
  IF kind IS NOT NULL THEN
    IF current_setting('chandlery.slept', true) IS DISTINCT FROM 'on' THEN
      PERFORM pg_sleep({delay_s}), set_config('chandlery.slept', 'on', true);
    END IF;
    PERFORM pg_advisory_xact_lock_shared(hashtext('chandlery'), hashtext(kind));
    PERFORM pg_notify('chandlery_effects', json_build_array(
      kind, extract(epoch FROM clock_timestamp()), TG_TABLE_NAME,
      (SELECT md5(string_agg(data ->> key, ' ')) FROM unnest(TG_ARGV) key),
      txid_current())::text);
  END IF;
  RETURN NULL;
END
"""
FUNCTION_SQL = """
CREATE SCHEMA IF NOT EXISTS chandlery_check;
CREATE OR REPLACE FUNCTION chandlery_check.report() RETURNS trigger
LANGUAGE plpgsql AS $${}$$
"""
TRIGGERS_QUERY = """
SELECT format('CREATE TRIGGER chandlery_check AFTER INSERT OR UPDATE OR DELETE ON %s '
  'FOR EACH ROW EXECUTE FUNCTION chandlery_check.report(%s)', oid::regclass, (
    SELECT string_agg(quote_literal(attname), ', ') FROM pg_attribute
    WHERE attrelid = t.oid AND attnum = ANY((
      SELECT indkey::int2[] FROM pg_index WHERE indrelid = t.oid AND indisunique
      ORDER BY indisprimary DESC LIMIT 1)::int2[])))
FROM pg_class t WHERE relkind = 'r' AND oid >= 16384 AND relpersistence <> 't'
AND oid NOT IN (SELECT tgrelid FROM pg_trigger WHERE tgname = 'chandlery_check')
"""
SLOW_DELAY_S = 0.05
GATE_QUERY = "SELECT pg_advisory_{}(hashtext('chandlery'), hashtext($1))"
HELD_CONNECTIONS = """
pg_locks WHERE locktype = 'advisory' AND pg_backend_pid() = ANY(pg_blocking_pids(pid))
"""


@dataclass(frozen=True, slots=True)
class Effect:
    """A changed row or a message. `kind` is like "INSERT jobs", or names a sink."""

    kind: str
    at_s: float
    table: str = ""
    row: str | None = None
    """A digest of the row's key, if its table has one."""
    transaction: int = 0


@dataclass(slots=True)
class EffectRecorder:
    """Collects effects, and can stop the application just before one kind of them."""

    connection: Any
    effects: list[Effect] = field(default_factory=list)
    _held_kind: str = ""
    _held_messages: list[asyncio.Future[bool]] = field(default_factory=list)

    async def on_message(self, kind: str) -> bool:
        """Record a message to a sink, and return whether it is accepted."""
        if kind == self._held_kind:
            verdict = asyncio.get_running_loop().create_future()
            self._held_messages.append(verdict)
            if not await asyncio.shield(verdict):
                return False
        self.effects.append(Effect(kind, time()))
        return True

    @asynccontextmanager
    async def slowed(self) -> AsyncIterator[None]:
        """Delay each transaction, so that even a quick job outlasts its request."""
        await self.connection.execute(_reporting_sql(SLOW_DELAY_S))
        yield
        await self.connection.execute(_reporting_sql(0))

    async def hold(self, kind: str) -> None:
        """Make effects of this kind wait until `release`."""
        self._held_kind = kind
        await self.connection.execute(GATE_QUERY.format("lock"), kind)

    async def wait_until_holding(self, timeout_s: float) -> bool:
        """Return whether an effect is waiting within this time."""
        query, deadline_s = f"SELECT pid FROM {HELD_CONNECTIONS}", time() + timeout_s
        while not (self._held_messages or await self.connection.fetch(query)):
            if time() > deadline_s:
                return False
            await asyncio.sleep(POLL_INTERVAL_S)
        return True

    async def release(self, *, discards: bool = False) -> None:
        """Let the waiting effects happen, or discard them."""
        if discards:
            query = f"SELECT pg_terminate_backend(pid) FROM {HELD_CONNECTIONS}"
            await self.connection.execute(query)
        kind, self._held_kind = self._held_kind, ""
        while self._held_messages:
            self._held_messages.pop().set_result(not discards)
        await self.connection.execute(GATE_QUERY.format("unlock"), kind)


def _reporting_sql(delay_s: float) -> str:
    return FUNCTION_SQL.format(REPORTING_BODY.format(delay_s=delay_s))


@asynccontextmanager
async def recording_effects(
    folder: Path, sinks: Sinks
) -> AsyncIterator[EffectRecorder]:
    """Record the effects during the block. Raises BenchError."""
    async with database_session(folder) as connection:
        recorder = EffectRecorder(connection)
        await connection.add_listener(
            "chandlery_effects",
            lambda *event: recorder.effects.append(Effect(*json.loads(event[-1]))),
        )
        await connection.execute(_reporting_sql(0))
        for (statement,) in await connection.fetch(TRIGGERS_QUERY):
            await connection.execute(statement)
        sinks.on_message = recorder.on_message
        try:
            yield recorder
        finally:
            sinks.on_message = accept_message
            # Dropping the triggers would have to wait for every open transaction.
            await connection.execute(FUNCTION_SQL.format("BEGIN RETURN NULL; END"))
