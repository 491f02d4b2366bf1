"""Starts objects ("actors") on Dask workers, and notices when either side is lost.

    async with connect_scheduler("tls://host:8786") as actors:
        remote = await actors.start_actor(LoadWorker, worker_address, "host2")
        async with actors.cancel_on_worker_loss():    # raises WorkerLost
            await remote.hello()

If the benchmark is killed or loses its connection, the scheduler releases its actors.
Each actor notices that within a second and closes itself. In the other direction, the
benchmark pings every actor once a second.

dask.distributed is an optional dependency, which is imported only when it is used.
"""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from importlib import import_module
from importlib.metadata import version
from ipaddress import ip_address
from typing import Any, TypeVar, cast

from chandlery.bench.errors import BenchError
from chandlery.common.commands import ExitCode
from chandlery.common.install_info import extras_install_hint
from chandlery.common.redaction import redact_urls_in_text

DASK_PRELOAD_MODULE = "chandlery.bench.load.dask_tls"
"""The module that every Dask process must import before it uses TLS."""
DASK_CONNECT_TIMEOUT_S = 30
PING_TIMEOUT_S = 30.0
"""A worker that does not answer a ping for this many seconds counts as lost."""
ACTOR_CLOSE_TIMEOUT_S = 60.0
LIVENESS_CHECK_INTERVAL_S = 1.0
PING_POLL_INTERVAL_S = 0.25


class WorkerLost(BenchError):
    """A worker has exited or is unreachable. This ends the run."""


class Actor:
    """The base class of objects that live on a worker for the length of a run."""

    async def now(self) -> tuple[int, int]:
        """Return this machine's monotonic and wall clock times in nanoseconds."""
        return time.monotonic_ns(), time.time_ns()

    async def close(self) -> None:
        """Stop everything that this actor started. It may be called more than once."""

    async def close_when_released(self) -> None:
        """Call `close` as soon as the scheduler releases this actor."""
        worker = import_distributed().get_worker()

        async def watch() -> None:
            while True:
                await asyncio.sleep(LIVENESS_CHECK_INTERVAL_S)
                if self not in worker.state.actors.values():
                    return await self.close()

        self._release_watch_task = asyncio.create_task(watch())


ActorT = TypeVar("ActorT", bound=Actor)


class RemoteWorker:
    """A proxy for an actor in another process. Once that process is lost, every call
    raises ConnectionError.
    """

    def __init__(self, actor: Any, name: str = "") -> None:
        self._actor = actor
        self.name = name
        self.is_lost = False
        self.longest_ping_wait_s = 0.0
        """The longest wait for an answer to a ping, since this field was last reset."""

    def __getattr__(self, method: str) -> Any:
        async def call(*arguments: object) -> Any:
            if self.is_lost:
                raise ConnectionError("its worker is lost")
            try:
                return await getattr(self._actor, method)(*arguments)
            except RuntimeError as error:
                raise ConnectionError(str(error)) from None

        return call

    async def ping(self) -> None:
        """Set `is_lost` unless the actor answers."""
        response = asyncio.ensure_future(self.now())
        try:
            # Count polls instead of using a deadline, so that a long computation in
            # this process is not mistaken for a silent worker.
            for polls in range(int(PING_TIMEOUT_S / PING_POLL_INTERVAL_S)):
                self.longest_ping_wait_s = max(
                    self.longest_ping_wait_s, polls * PING_POLL_INTERVAL_S
                )
                await asyncio.wait([response], timeout=PING_POLL_INTERVAL_S)
                if response.done() or self._is_worker_reported_lost():
                    break
            self.is_lost = not response.done() or response.exception() is not None
        finally:
            response.cancel()

    def _is_worker_reported_lost(self) -> bool:
        """Return whether the scheduler has reported the loss of the actor's worker."""
        try:
            # Dask checks the actor's status whenever a method is looked up.
            return self._actor.now is None
        except RuntimeError:
            return True


class ActorGroup:
    """A connection to a scheduler, and the actors that were started through it."""

    def __init__(self, client: Any) -> None:
        self.dask_client = client
        self._workers: list[RemoteWorker] = []

    async def wait_for_workers(self, count: int = 1) -> dict[str, dict[str, Any]]:
        """Wait for `count` workers. Return the scheduler's description of all workers,
        sorted by address.
        """
        try:
            await self.dask_client.wait_for_workers(
                count, timeout=DASK_CONNECT_TIMEOUT_S
            )
        except TimeoutError, OSError:
            raise BenchError(
                f"the scheduler has fewer than {count} worker(s) after "
                f"{DASK_CONNECT_TIMEOUT_S} s; start them with 'dask worker ADDRESS', "
                "or ask for fewer generators"
            ) from None
        identity = await self.dask_client.scheduler.identity(n_workers=-1)
        for address in identity["workers"]:
            _refuse_unencrypted(address)
        return dict(sorted(identity["workers"].items()))

    async def start_actor(self, kind: type[ActorT], worker: str, name: str) -> ActorT:
        """Create an actor on the worker with this address. Messages call it `name`."""
        future = self.dask_client.submit(
            kind, actor=True, pure=False, workers=[worker], allow_other_workers=False
        )
        try:
            async with asyncio.timeout(DASK_CONNECT_TIMEOUT_S):
                proxy = RemoteWorker(await future, name)
                await proxy.close_when_released()
        except (OSError, ImportError, RuntimeError, AttributeError) as error:
            raise BenchError(
                f"{name} did not start ({str(error) or 'no answer'}): check that its "
                f"worker still runs, and that chandlery[bench] {version('chandlery')} "
                "is installed where the scheduler and the workers run"
            ) from None
        self._workers.append(proxy)
        return cast("ActorT", proxy)

    @property
    def lost_worker_error(self) -> WorkerLost | None:
        """An error that names the workers known to be lost, or None."""
        names = dict.fromkeys(w.name for w in self._workers if w.is_lost)
        if not names:
            return None
        text = f"lost the Dask worker of {', '.join(names)}"
        if len(names) > 1 and all(w.is_lost for w in self._workers):
            text = "lost the Dask scheduler, or all of its workers"
        return WorkerLost(text, ExitCode.INVALID_MEASUREMENT)

    def read_and_reset_longest_silence_s(self) -> float:
        """Return the longest time for which a worker was silent since the last call."""
        longest_s = max((w.longest_ping_wait_s for w in self._workers), default=0.0)
        for worker in self._workers:
            worker.longest_ping_wait_s = 0.0
        return longest_s

    async def check_workers_alive(self) -> None:
        """Ping all actors, and raise WorkerLost unless all of them answer."""
        await asyncio.gather(*(worker.ping() for worker in self._workers))
        if (error := self.lost_worker_error) is not None:
            raise error

    @asynccontextmanager
    async def cancel_on_worker_loss(self) -> AsyncIterator[None]:
        """Cancel the `with` block and raise WorkerLost if a worker is lost."""
        task = asyncio.current_task()
        assert task is not None

        async def watch() -> None:
            try:
                while True:
                    await self.check_workers_alive()
                    await asyncio.sleep(LIVENESS_CHECK_INTERVAL_S)
            except WorkerLost:
                task.cancel()

        watcher = asyncio.create_task(watch())
        try:
            yield
        except asyncio.CancelledError:
            if watcher.done() and (error := self.lost_worker_error) is not None:
                task.uncancel()
                raise error from None
            raise
        finally:
            watcher.cancel()

    async def close(self) -> None:
        """Close all actors. One that fails to respond closes itself when released."""
        calls = [w.close() for w in self._workers]
        with suppress(TimeoutError):
            async with asyncio.timeout(ACTOR_CLOSE_TIMEOUT_S):
                await asyncio.gather(*calls, return_exceptions=True)


@asynccontextmanager
async def connect_scheduler(
    address: str, direct: bool = False, security: Any = None
) -> AsyncIterator[ActorGroup]:
    """Connect to a scheduler. With `direct`, calls go straight to its workers.

    TLS certificates come from `security`, or else from Dask's own configuration.
    """
    distributed = import_distributed()
    async with AsyncExitStack() as stack:
        try:
            _refuse_unencrypted(address)
            client = await distributed.Client(
                address,
                asynchronous=True,
                timeout=DASK_CONNECT_TIMEOUT_S,
                direct_to_workers=direct,
                security=security,
            )
        except (OSError, ValueError, TypeError, RuntimeError) as error:
            raise BenchError(
                redact_urls_in_text(f"no scheduler answers at {address} ({error})")
                + "; start one with 'dask scheduler', and its workers with 'dask "
                "worker ADDRESS'. For TLS, see docs/cluster.md"
            ) from None
        stack.push_async_callback(client.close)
        actors = ActorGroup(client)
        stack.push_async_callback(actors.close)
        yield actors


def _refuse_unencrypted(address: str) -> None:
    """Raise BenchError if a Dask address is beyond loopback, and has no TLS."""
    addressing = import_distributed().comm.addressing
    scheme, location = addressing.parse_address(address)
    host, _ = addressing.parse_host_port(location, default_port=0)
    try:
        is_local = ip_address(host).is_loopback
    except ValueError:
        is_local = host == "localhost"
    if scheme not in ("tls", "wss") and not is_local:
        raise BenchError(
            redact_urls_in_text(f"Dask at {address} has no TLS")
            + ", so passwords and keys would travel in the clear, and anybody could "
            "run code there; set up TLS as in docs/cluster.md, and use tls://",
            ExitCode.UNSAFE_OPERATION_REFUSED,
        )


def import_distributed() -> Any:
    """Return the module dask.distributed, or raise BenchError if it is missing."""
    try:
        import distributed
    except ImportError:
        raise BenchError(
            "load from several processes or machines needs dask.distributed: "
            + extras_install_hint("bench-dask")
        ) from None
    import_module(DASK_PRELOAD_MODULE)
    return distributed
