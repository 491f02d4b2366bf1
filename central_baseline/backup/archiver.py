"""Keeps a backup directory (see `archive`) up to date with a shop's primary.

    python -m chandlery.central_baseline.backup.archiver FILE

pg_receivewal streams the WAL into the newest generation. A new generation begins every
day, after a restore, and whenever the primary's WAL does not contain the end of the
stored WAL, byte for byte.

pg_receivewal runs without a slot and without --synchronous. With either, it would count
as a synchronous standby while Patroni waits for any standby ("*"), and orders would be
acknowledged that no other node has. The servers keep WAL through `wal_keep_size`, and
this program flushes the file. It also commits a heartbeat, so that the index can name a
position and a time that a restore must reach, even if the shop is idle.

Source: PostgreSQL, src/bin/pg_basebackup/receivelog.c (reportFlushPosition).
"""

import asyncio
import fcntl
import hashlib
import logging
import os
import shutil
import signal
import sys
import time
from collections import deque
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import asyncpg

from chandlery.central_baseline.backup.archive import (
    ANOTHER_SHOP,
    DAY_S,
    SEGMENT_BYTES,
    Archive,
    Generation,
    find_last_commit,
)
from chandlery.central_baseline.config import read_json_object
from chandlery.central_baseline.db.database import STATEMENT_ERROR_TYPES
from chandlery.central_baseline.errors import CentralError
from chandlery.central_baseline.servers.postgres import SUPERUSER
from chandlery.central_baseline.servers.unfinished import FIRST_USER_OID
from chandlery.common.durable_files import flush_tree, make_folder, write_transient

LOG = logging.getLogger("chandlery.backup")
FLUSH_INTERVAL_S = 0.5
RESPONSE_TIMEOUT_S = 5.0
BASE_RETRY_INTERVAL_S = 60.0
"""Seconds before a failed base backup, which reads all the data, is tried again."""
MAX_UNCONFIRMED_HEARTBEATS = 1000
PROBLEM_FILE = "problem"
# A server without an application's database may still be reset by `first_start`.
IDENTITY_SQL = f"""
SELECT system_identifier::text AS system_id,
       coalesce(shobj_description(oid, 'pg_database'), '') AS lineage
FROM pg_control_system(), pg_database
WHERE datname = 'postgres' AND NOT pg_is_in_recovery()
  AND EXISTS (SELECT FROM pg_database WHERE oid >= {FIRST_USER_OID})
"""
HEARTBEAT_SQL = """
SELECT extract(epoch FROM now())::float8 AS time_s,
       ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int AS tli,
       pg_logical_emit_message(true, 'backup', '') AS lsn
"""
# The newest timeline's file of a segment also has the part before that timeline began.
WAL_DIGEST_SQL = """
SELECT sha256(pg_read_binary_file('pg_wal/' || max(name), 0, $2)) FROM pg_ls_waldir()
WHERE substr(name, 9) = substr($1, 9) AND pg_current_wal_lsn() >= $3
"""
TABLESPACE_SQL = f"SELECT spcname FROM pg_tablespace WHERE oid >= {FIRST_USER_OID}"
RECEIVED_SQL = "SELECT application_name, write_lsn FROM pg_stat_replication"
ERRORS = (CentralError, OSError, *STATEMENT_ERROR_TYPES)


@dataclass(frozen=True)
class ArchiverSettings:
    """The content of FILE. `servers` holds the HOST:PORT of each database server."""

    folder: str
    keep_days: float
    topology: str
    shop: str
    key_folder: str
    state_folder: str
    bin_dir: str
    servers: list[str]
    password: str = field(repr=False)
    identity: str
    start_count: int = 0


@dataclass
class _Stream:
    """A running pg_receivewal. `has_advanced` is set by each confirmed heartbeat."""

    generation: Generation
    name: str
    process: asyncio.subprocess.Process
    has_advanced: asyncio.Event = field(default_factory=asyncio.Event)


class _Session:
    """Archives from one primary, until the connection to it fails."""

    def __init__(
        self, settings: ArchiverSettings, server: str, connection: Any, lineage: str
    ) -> None:
        self._settings = settings
        self._server = server
        self._connection = connection
        self._lineage = lineage
        self._archive = Archive.load(Path(settings.folder))
        self._streams: list[_Stream] = []
        self._heartbeats: deque[Any] = deque(maxlen=MAX_UNCONFIRMED_HEARTBEATS)
        self._tablespace: str | None = None

    async def run(self, system_id: str) -> None:
        archive, settings = self._archive, self._settings
        if archive.generations and archive.system_id != system_id:
            raise CentralError(ANOTHER_SHOP.format(archive.folder))
        archive.system_id, archive.topology = system_id, settings.topology
        archive.shop, archive.start_count = settings.shop, settings.start_count
        archive.identity, archive.keep_days = settings.identity, settings.keep_days
        await self._delete_expired()
        last = archive.generations[-1] if archive.generations else None
        continued = last if last and await self._can_continue(last) else None
        tasks = [
            asyncio.create_task(self._record_progress()),
            asyncio.create_task(self._keep_generations(continued)),
        ]
        try:
            await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
            if self._connection.is_closed() and archive.generations:
                self._record_stop(archive.generations[-1])

    async def _can_continue(self, generation: Generation) -> bool:
        """Return whether the server has the stored WAL's last segment, up to the last
        confirmed position. Each record there refers to the one before it.
        """
        file = self._archive.wal_files([generation]).get(generation.segment)
        if not file or generation.lineage != self._lineage:
            return False
        length = (generation.lsn - 1) % SEGMENT_BYTES + 1
        stored = file.read_bytes()[:length]
        digest = await self._connection.fetchval(
            WAL_DIGEST_SQL, generation.segment, length, generation.lsn
        )
        is_same = bool(digest == hashlib.sha256(stored).digest())
        return is_same and self._archive.is_present(generation)

    async def _record_progress(self) -> None:
        while True:
            self._heartbeats.append(await self._connection.fetchrow(HEARTBEAT_SQL))
            received = dict(await self._connection.fetch(RECEIVED_SQL))
            self._tablespace = await self._connection.fetchval(TABLESPACE_SQL)
            for stream in self._streams:
                generation = stream.generation
                if generation.from_s and not self._archive.is_present(generation):
                    raise CentralError("the newest base backup has disappeared")
                self._flush(generation)
                position = received.get(stream.name) or 0
                if beats := [one for one in self._heartbeats if one["lsn"] < position]:
                    generation.until_s, generation.timeline, generation.lsn = beats[-1]
                    generation.stopped_lsn = 0
                    stream.has_advanced.set()
            self._save()
            await asyncio.sleep(FLUSH_INTERVAL_S)

    def _record_stop(self, generation: Generation) -> None:
        """Note the last commit of a server that has stopped. No heartbeat confirms the
        WAL of its last second.
        """
        files = self._archive.wal_files([generation])
        lsn, time_s = find_last_commit(Path(self._settings.bin_dir), files, generation)
        if lsn > max(generation.lsn, generation.stopped_lsn):
            generation.stopped_lsn, generation.until_s = lsn, time_s
            self._save()

    def _save(self) -> None:
        self._archive.store_keys(Path(self._settings.key_folder))
        self._archive.save()

    def _flush(self, generation: Generation) -> None:
        for path in self._archive.wal_of(generation).glob("*.partial"):
            with suppress(FileNotFoundError):  # It is complete, and has been flushed.
                flush_tree(path)

    async def _keep_generations(self, continued: Generation | None) -> None:
        """Continue a generation if there is one, and begin each next one."""
        async with AsyncExitStack() as receivers:
            stream = None
            if continued:
                stream = await receivers.enter_async_context(self._receiving(continued))
                if await self._advances(stream):
                    report_problem(self._settings, "")
                else:
                    stream = None
            due_s = stream.generation.from_s + DAY_S if stream else 0.0
            while True:
                while time.time() < due_s:
                    if stream and not await self._advances(stream):
                        raise CentralError("pg_receivewal has exited")
                    await self._delete_expired()
                    # No replay passes CREATE TABLESPACE, so a new base is needed.
                    if self._tablespace and due_s > time.time() + BASE_RETRY_INTERVAL_S:
                        due_s = 0.0
                    await asyncio.sleep(FLUSH_INTERVAL_S)
                try:
                    stream = await self._begin_generation(receivers, stream)
                except (CentralError, OSError) as error:
                    report_problem(self._settings, f"no new base backup: {error}")
                    due_s = time.time() + BASE_RETRY_INTERVAL_S
                else:
                    report_problem(self._settings, "")
                    due_s = stream.generation.from_s + DAY_S
                await self._delete_expired()

    async def _begin_generation(
        self, receivers: AsyncExitStack, previous: _Stream | None
    ) -> _Stream:
        """Take a base backup, and only then end the previous stream in `receivers`."""
        archive = self._archive
        number = max((one.number for one in archive.generations), default=0) + 1
        generation = Generation(number, self._lineage)
        base = archive.base_of(generation)
        make_folder(archive.wal_of(generation), 0o700)
        async with AsyncExitStack() as stack:
            stream = await stack.enter_async_context(self._receiving(generation))
            if await self._advances(stream):
                if self._tablespace:  # pg_basebackup would write to its directory.
                    raise CentralError(
                        f"the tablespace {self._tablespace} cannot be restored; move "
                        "its tables back, and drop it"
                    )
                options = (f"--pgdata={base}", "--checkpoint=fast", "--no-slot")
                await self._run("pg_basebackup", self._login("base"), *options)
                await self._run("pg_verifybackup", "--quiet", str(base))
            self._heartbeats.clear()
            if not await self._advances(stream):
                raise CentralError("pg_receivewal has exited")
            generation.from_s = generation.until_s
            generation.continues = bool(previous and await self._advances(previous))
            archive.generations.append(generation)
            self._save()
            await receivers.aclose()
            receivers.push_async_exit(stack.pop_all())
        return stream

    async def _delete_expired(self) -> None:
        """This comes before any write, because the disk may be full."""
        self._archive.expire(time.time() - self._settings.keep_days * DAY_S)
        for path in self._archive.unlisted_folders():
            await asyncio.to_thread(shutil.rmtree, path)

    async def _advances(self, stream: _Stream) -> bool:
        """Wait until a heartbeat is in the archive. Return False if the stream ends."""
        stream.has_advanced.clear()
        while stream.process.returncode is None:
            with suppress(TimeoutError):
                async with asyncio.timeout(FLUSH_INTERVAL_S):
                    return await stream.has_advanced.wait()
        return False

    @asynccontextmanager
    async def _receiving(self, generation: Generation) -> AsyncIterator[_Stream]:
        # pg_receivewal refuses a segment that a full disk has left short.
        for path in self._archive.wal_of(generation).glob("*.partial"):
            os.truncate(path, SEGMENT_BYTES)
        # The primary may still list the connection of an earlier process.
        name = f"backup-{os.urandom(4).hex()}"
        folder = f"--directory={self._archive.wal_of(generation)}"
        options = (self._login(name), folder, "--no-loop", "--status-interval=1")
        stream = _Stream(generation, name, await self._start("pg_receivewal", *options))
        self._streams.append(stream)
        try:
            yield stream
        finally:
            self._streams.remove(stream)
            # The last WAL of a failed primary may still be in the socket's buffer.
            await _kill_after(stream.process, FLUSH_INTERVAL_S)
            self._flush(generation)

    def _login(self, name: str) -> str:
        return (
            f"--dbname=postgresql://{SUPERUSER}@{self._server}/postgres"
            f"?sslmode=disable&application_name={name}"
        )

    async def _start(
        self, tool: str, *arguments: str, stderr: int | None = None
    ) -> asyncio.subprocess.Process:
        return await asyncio.create_subprocess_exec(
            Path(self._settings.bin_dir, tool),
            *arguments,
            stdin=asyncio.subprocess.DEVNULL,
            stderr=stderr,
            env={**os.environ, "PGPASSWORD": self._settings.password},
        )

    async def _run(self, tool: str, *arguments: str) -> None:
        process = await self._start(tool, *arguments, stderr=asyncio.subprocess.PIPE)
        try:
            _, output = await process.communicate()
        finally:
            await _kill_after(process, 0)
        if process.returncode:
            raise CentralError(" ".join(output.decode(errors="replace").split()[-60:]))


async def _kill_after(process: asyncio.subprocess.Process, patience_s: float) -> None:
    try:
        async with asyncio.timeout(patience_s):
            await process.wait()
    except TimeoutError:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()


def report_problem(settings: ArchiverSettings, problem: str) -> None:
    """Tell `status` why archiving fails, or with "" that it works."""
    path = Path(settings.state_folder, PROBLEM_FILE)
    if not path.exists() or path.read_text() != problem:
        LOG.warning("%s", problem or "archiving works")
        write_transient(path, problem)


async def _archive_from(settings: ArchiverSettings, server: str) -> None:
    """Archive until an error occurs. Return at once unless the server is a primary."""
    try:
        connection = await asyncpg.connect(
            f"postgresql://{SUPERUSER}@{server}/postgres",
            password=settings.password,
            ssl=False,
            timeout=RESPONSE_TIMEOUT_S,
            command_timeout=RESPONSE_TIMEOUT_S,
            server_settings={"synchronous_commit": "local"},
        )
    except asyncpg.InvalidAuthorizationSpecificationError:
        raise
    except STATEMENT_ERROR_TYPES:
        return  # If no server responds, `status` reports the backup's age.
    try:
        if identity := await connection.fetchrow(IDENTITY_SQL):
            session = _Session(settings, server, connection, identity["lineage"])
            await session.run(identity["system_id"])
    finally:
        connection.terminate()


async def archive_forever(settings: ArchiverSettings) -> None:
    """Follow the primary until cancelled."""
    while True:
        for server in settings.servers:
            try:
                await _archive_from(settings, server)
            except ERRORS as error:
                report_problem(settings, str(error) or f"{server} does not respond")
        await asyncio.sleep(FLUSH_INTERVAL_S)


def lock_archive(folder: Path) -> int:
    """Return a descriptor that keeps other archivers out. Raises CentralError."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(descriptor)
        raise CentralError(
            f"a running shop writes its backup to {folder}; choose another directory "
            "with --backup"
        ) from None
    return descriptor


async def main(path: Path) -> None:
    """Run until SIGTERM."""
    settings = ArchiverSettings(**read_json_object(path))
    os.umask(0o077)
    lock_archive(Path(settings.folder))
    Archive.claim(Path(settings.folder), settings.topology, settings.shop)
    task = asyncio.create_task(archive_forever(settings))
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    with suppress(asyncio.CancelledError):
        await task


if __name__ == "__main__":
    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s")
    try:
        asyncio.run(main(Path(sys.argv[1])))
    except (CentralError, OSError) as failure:
        sys.exit(f"backup: {failure}")
