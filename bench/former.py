"""Obsolete public names, kept for programs written against earlier releases."""

import json
import random
import re
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import Any, overload

MAX_CONTROL_RESPONSE_BYTES = 1 << 20
NODE_CATCH_UP_ATTEMPTS = 60
NODE_CATCH_UP_POLL_INTERVAL_S = 0.5
CLOCK_OFFSET_FAULT = "clock-offset"
DAY_S = 86_400
PROCESS_EXIT_TIMEOUT_S = 10.0
DISK_FULL_FAULT = "disk-full"
FSYNC_ERROR_FAULT = "fsync-error"
FAULTS_THAT_END_PROCESSES = (DISK_FULL_FAULT, FSYNC_ERROR_FAULT)
FUNDING_PER_ACCOUNT_WEI = 900 * 10**18
NOTICEABLE_DELAY_S = 1.0
PACKET_FAULTS = ("partition", "one-way", "loss")
LINK_FAULTS = ("partition", "split", "one-way", "loss", "delay")
PROCESS_FAULTS = ("kill", "crash", "pause")
SHOP_STARTUP_TIMEOUT_S = 30.0
RECOVERY_TIMEOUT_S = 120.0
SCENARIO_LINK_FAULTS = (*PACKET_FAULTS, "delay")
REQUEST_TIMEOUT_MS = 30_000.0
SIGNIFICANT_DIGITS = 3
GENERATOR_START_DELAY_S = 0.5
FAILURES_TABLE_HEADER = (
    "target",
    "unserved",
    "why",
    "while nothing was broken",
    "from the first fault on",
)
SETTING_TABLE_HEADER = (
    "target",
    "cores it may use",
    "it took",
    "the load generator took",
    "other programs took",
    "a block every",
    "a cache before it",
)
AsyncRequest = Callable[[], Awaitable[Any]]


def make_cgroup_join_callback(component: str) -> Callable[[], None] | None:
    """Return a function that moves the calling process into a component's cgroup, or
    None if the component has none.
    """
    from chandlery.common.processes.children import component_cgroup

    cgroup = component_cgroup(component)
    if cgroup is None:
        return None

    def enter() -> None:
        (cgroup / "cgroup.procs").write_text("0")

    return enter


def serve_synthetic_shop() -> None:
    """Serve the synthetic shop, configured by the JSON file in the first argument."""
    target = import_module("chandlery.bench.targets.synthetic_target")
    config = json.loads(Path(sys.argv[1]).read_text())
    truth = target.SyntheticSettings(**config["truth"])
    target.serve_shop(Path(config["folder"]), config["port"], truth)


def list_external_targets(manifest: dict[str, Any]) -> list[str]:
    """Return the targets of a run that the benchmark did not start or stop."""
    texts = manifest.get("target_texts", manifest["targets"])
    named = zip(manifest["targets"], texts, strict=False)
    return [name for name, text in named if "=" in text]


def find_remote_load_generators(manifest: dict[str, Any]) -> dict[str, Any] | None:
    """Return a manifest's description of remote load generators, if it has any."""
    pool: dict[str, Any] | None = manifest.get("generators")
    return pool if pool and pool["where"] == "workers of a scheduler" else None


class RandomlySampledSessions(Sequence[Any]):
    """A sequence of planned client sessions that yields only a random fraction of them
    when iterated. That fraction, `share`, may be changed at any time.
    """

    def __init__(self, plan: Sequence[Any], share: float) -> None:
        self._plan = plan
        self._random = random.Random(0)
        self.share = share

    def __iter__(self) -> Iterator[Any]:
        return (visit for visit in self._plan if self._random.random() < self.share)

    def __len__(self) -> int:
        return len(self._plan)

    @overload
    def __getitem__(self, at: int) -> Any: ...

    @overload
    def __getitem__(self, at: slice) -> Sequence[Any]: ...

    def __getitem__(self, at: int | slice) -> Any:
        return self._plan[at]


async def find_or_write_funded_accounts_file(
    url: str, named: str, beside: Path | None, folder: Path, limits: Any = None
) -> Path:
    """Return the path of a file of accounts that have money, or raise TargetError.

    The first choice is `named` ("" if none), and the second is `beside`. Otherwise the
    standard development accounts are written to a file in `folder`.
    """
    from chandlery.bench.clients.funds import LOW_FUNDS_HINT, read_balances
    from chandlery.bench.clients.nodes import open_node_client
    from chandlery.bench.clients.transactions import read_funders
    from chandlery.bench.targets.launch import TargetError
    from chandlery.bench.targets.remote import development_accounts
    from chandlery.common.documents import write_json

    path = Path(named) if named else beside
    if path is None or not (named or path.is_file()):
        write_json(path := folder / "development.json", development_accounts())
    async with open_node_client([url], limits) as nodes:
        addresses = [account.address for account in read_funders(path)]
        if not any(await read_balances(nodes, addresses)):
            raise TargetError(f"the accounts have no money there. {LOW_FUNDS_HINT}")
    return path


NETLINK_DUMP_FLAG = 0x300


@dataclass(frozen=True, slots=True)
class TcpSegmentCounts:
    """A TCP connection with the data segments that it has sent and received."""

    key: bytes
    target: tuple[str, int]
    inode: int
    sent: int
    got: int


@dataclass(frozen=True, slots=True)
class TcpBytesSent:
    """A TCP connection with the bytes that it has sent."""

    cookie: int
    inode: int
    sent_bytes: int


def read_tcp_segment_counts(
    keys: Sequence[bytes], flags: int = 0
) -> Iterator[TcpSegmentCounts]:
    """Yield the TCP connections with the socket ids `keys`, or all with
    `NETLINK_DUMP_FLAG`.
    """
    from chandlery.common.tcp_counters import read_connections

    for c in read_connections(None if flags else keys):
        yield TcpSegmentCounts(
            c.socket_id,
            c.destination_host_and_port,
            c.inode,
            c.segments_out,
            c.segments_in,
        )


def read_remote_tcp_connections() -> Iterator[TcpBytesSent]:
    """Yield the TCP connections whose two ends differ in address."""
    from chandlery.common.tcp_counters import read_connections

    for c in read_connections():
        if c.source_host != c.destination_host_and_port[0]:
            yield TcpBytesSent(c.cookie, c.inode, c.bytes_acked)


def table_as_html(
    header: Sequence[str],
    rows: Sequence[Sequence[Any]],
    sortable: bool = True,
    labelled: bool = False,
) -> str:
    """Render a table whose cells are strings or `ReportCell`s, even without rows."""
    from chandlery.bench.results.document import ReportTable, as_html

    # `as_html` omits an empty table, so render a blank row and remove it afterwards.
    blank_row = [""] * len(header)
    html = as_html([ReportTable(header, rows or [blank_row], sortable, labelled)])
    return html if rows else re.sub("<tbody>.*</tbody>", "<tbody></tbody>", html)


def read_arrival_rates(fields: Any, requests_per_session: float) -> tuple[Any, ...]:
    """Return the points of the arrival rate that a scenario's table describes."""
    from chandlery.bench.workload.reading import _read_arrivals

    return _read_arrivals(fields, requests_per_session, ())[0]


@asynccontextmanager
async def open_testbed(plan: Any, progress: Any) -> AsyncIterator[Any]:
    """Open a steady load session whose `control` and `injector` are its supervisor
    client and its fault injector. In other sessions, they are factory methods.
    """
    from chandlery.bench.running.session import (
        SteadyLoadSession,
        open_steady_load_session,
    )

    async with open_steady_load_session(plan, progress) as session:

        class Testbed(SteadyLoadSession):
            control = session.supervisor
            injector = session._injector

        session.__class__ = Testbed
        yield session
