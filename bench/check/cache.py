"""Runs a Valkey for each target of the check, so that the user's own is not used."""

import asyncio
import secrets
import tempfile
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

from chandlery.bench.check.session import Subject
from chandlery.bench.targets.launch import READINESS_POLL_INTERVAL_S, accepts_connection
from chandlery.bench.targets.processes import ChildProcess, TargetError
from chandlery.bench.targets.programs import provide_programs
from chandlery.common.durable_files import write_durably
from chandlery.common.ports import LOOPBACK_HOST, find_free_ports

PROGRAM = "valkey-server"


@dataclass(frozen=True, slots=True)
class Cache:
    """A Valkey that all web servers share. It neither evicts nor persists keys."""

    port: int
    password: str = field(repr=False)

    @property
    def variables(self) -> Mapping[str, str]:
        """The environment variable with which the application finds it."""
        return {"REDIS_URL": f"redis://:{self.password}@{LOOPBACK_HOST}:{self.port}/0"}

    async def clear(self) -> None:
        """Delete all keys. Raises TargetError."""
        reader, writer = await asyncio.open_connection(LOOPBACK_HOST, self.port)
        writer.write(f"AUTH {self.password}\r\nFLUSHALL\r\nQUIT\r\n".encode())
        replies = await reader.read()
        writer.close()
        if replies.split() != [b"+OK"] * 3:
            raise TargetError(f"Valkey could not be cleared: {replies!r}")


@asynccontextmanager
async def run_cache(subject: Subject, log_folder: Path) -> AsyncIterator[Cache]:
    """Run an empty Valkey during the block. Raises TargetError."""
    program = (await provide_programs([PROGRAM]))[PROGRAM]
    if "problem" in program:
        raise TargetError(program["problem"])
    cache = Cache(find_free_ports(1)[0], secrets.token_hex(16))
    with tempfile.TemporaryDirectory(prefix="chandlery-") as folder:
        # The password is in a file because all users can see command lines.
        settings = Path(folder, "valkey.conf")
        write_durably(
            settings,
            f'bind {LOOPBACK_HOST}\nport {cache.port}\ndir "{folder}"\nsave ""\n'
            f"requirepass {cache.password}\n",
        )
        child = ChildProcess(
            [program["path"], str(settings)], log_folder / "valkey.log"
        )
        await child.start()
        try:
            while not await accepts_connection(cache.variables["REDIS_URL"]):
                if child.exit_code is not None:
                    raise TargetError(f"Valkey did not start: {child.log_tail()}")
                await asyncio.sleep(READINESS_POLL_INTERVAL_S)
            yield cache
        finally:
            await child.stop()
