"""Flips bits in one server's stored copy of acknowledged orders, and reads them back.

    copy = stored_copy(storage, "db1")
    await copy.choose_orders(random)
    async with copy.only_on_disk():  # A node must be stopped meanwhile.
        flips = copy.flip_bits(random)
    evidence = await copy.observe_damage()

An order is found in the files by its reference, which is 32 random bytes, and in a
chain's state by its buyer's address, so this module knows no file format. The damage
must not stay hidden behind a cache. A database keeps running and keeps its role, but
its pages are evicted. A node holds its state in memory until it stops.
"""

import asyncio
import mmap
import shutil
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Mapping
from contextlib import (
    AbstractAsyncContextManager,
    asynccontextmanager,
    nullcontext,
    suppress,
)
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any

from chandlery.bench.clients.nodes import NodeClient, RpcRefusal
from chandlery.bench.clients.state import read_logs
from chandlery.bench.errors import BenchError
from chandlery.bench.faults.connections import (
    MAINTENANCE_DATABASE,
    RESPONSE_TIMEOUT_S,
    ServerUnavailable,
    database_session,
    node_client,
)
from chandlery.bench.faults.storage import ServerStorage
from chandlery.common.documents import read_json

DAMAGED_ORDERS_MAX = 5
CANDIDATE_ORDERS_MAX = 10_000
SEARCHED_BLOCKS_MAX = 10_000
RETRY_DELAY_S = 0.2
ORDER_SQL = "SELECT id, reference, quantity, unit_price FROM orders"
SALVAGE_STATEMENTS = ("SET ignore_checksum_failure = on", "VACUUM FULL orders")
ORDER_FILES_SQL = """
SELECT pg_relation_filenode(oid), pg_relation_filepath(oid), pg_current_wal_flush_lsn()
FROM pg_class WHERE oid = 'orders'::regclass
  OR oid IN (SELECT indexrelid FROM pg_index WHERE indrelid = 'orders'::regclass)
"""
EVICT_SQL = """
SELECT count(pg_buffercache_evict(bufferid)) FROM pg_buffercache
WHERE relfilenode = ANY($1)
"""


@dataclass(frozen=True, slots=True)
class ChosenOrder:
    """An order to damage. Reading `key` from the server returns `content`."""

    number: int
    reference: bytes
    key: Any
    content: object
    buyer: bytes = b""


@dataclass(frozen=True, slots=True)
class Reading:
    """How a server answered when it was asked for each damaged order."""

    intact: int = 0
    altered: int = 0
    refused: int = 0
    is_silent: bool = False

    @property
    def alerts_operator(self) -> bool:
        """Whether an operator would see a problem. Altered data shows none."""
        return self.is_silent or self.refused > 0

    def __str__(self) -> str:
        if self.is_silent:
            return f"it then gave no answer for {RESPONSE_TIMEOUT_S:g} s"
        return (
            f"asked for them, it returned {self.intact} intact, {self.altered} altered "
            f"and {self.refused} with an error"
        )


class StoredCopy(ABC):
    """One server's copy of the orders. Methods raise BenchError and OSError."""

    def __init__(self, storage: ServerStorage, name: str) -> None:
        self.name = name
        self.altered_reads = 0
        """Number of damaged orders that `observe_damage` got with a false content."""
        self._storage = storage
        self._folder = storage.folder_of(name)
        self._orders: list[ChosenOrder] = []

    @abstractmethod
    async def choose_orders(self, random: Random) -> None:
        """Choose the orders to damage, while the server runs."""

    @abstractmethod
    async def has_found_damage(self) -> bool:
        """Return whether the server reports damage, which it may have repaired."""

    def only_on_disk(self) -> AbstractAsyncContextManager[None]:
        """Keep the orders out of the server's memory while the block runs."""
        return nullcontext()

    @abstractmethod
    def _files(self) -> list[Path]:
        """Return the files that hold the orders."""

    def _field_in(self, path: Path, order: ChosenOrder) -> tuple[str, bytes]:
        """Return the name and the value of the order's field to damage in a file."""
        return "reference", order.reference

    @abstractmethod
    async def _read(self, order: ChosenOrder) -> object:
        """Return what the server has under an order's key, or None if it reports an
        error. Raises ServerUnavailable.
        """

    def _sample(self, orders: list[Any], random: Random) -> list[Any]:
        """Choose among the older half. The newest are not acknowledged for certain,
        and the server is still writing to their pages.
        """
        if not orders:
            raise BenchError(f"{self.name} stores no order yet")
        older = orders[: (len(orders) + 1) // 2]
        return random.sample(older, min(DAMAGED_ORDERS_MAX, len(older)))

    def flip_bits(self, random: Random) -> str:
        """Flip one bit of each chosen order in the server's files, wherever the order
        occurs. Return a description of the flips. The intact files are kept.
        """
        bits = [random.randrange(8 * len(order.reference)) for order in self._orders]
        flips: set[int] = set()
        places: dict[str, None] = {}
        paths = [path for path in self._files() if path.stat().st_size]
        for path in paths:  # A tablespace, for example, is a link.
            if not path.resolve().is_relative_to(self._folder.resolve()):
                raise BenchError(f"{path} leads out of the folder of {self.name}")
        originals = self._storage.new_removed_folder(self.name)
        for path in paths:
            shutil.copy(path, originals)
            with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as content:
                for order, bit in zip(self._orders, bits, strict=True):
                    field, value = self._field_in(path, order)
                    while (start := content.find(value, 0)) >= 0:
                        content[start + bit // 8 % len(value)] ^= 1 << bit % 8
                        flips.add(order.number)
                        places[f"the {field} in {path.relative_to(self._folder)}"] = (
                            None
                        )
                content.flush()
        self._orders = [order for order in self._orders if order.number in flips]
        if not flips:
            raise BenchError(f"the chosen orders are not in the files of {self.name}")
        return (
            f"on {self.name}, flipped a bit of {len(flips)} orders: {', '.join(places)}"
        )

    async def observe_damage(self) -> str:
        """Read the damaged orders, and describe the answers. Raises BenchError if
        nothing shows that the server has met the flipped bits.
        """
        reading = await self.read_orders()
        self.altered_reads = reading.altered
        if reading.intact < len(self._orders):
            return str(reading)
        if not await self.has_found_damage():
            raise BenchError(f"{self.name} never read the flipped bits")
        return f"it reported damage, and {reading}"

    async def read_orders(self) -> Reading:
        """Ask the server for the damaged orders, as soon as it responds."""
        with suppress(TimeoutError):
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                while True:
                    with suppress(ServerUnavailable):
                        return await self._read_once()
                    await asyncio.sleep(RETRY_DELAY_S)
        return Reading(is_silent=True)

    async def _read_once(self) -> Reading:
        answers = [(await self._read(order), order.content) for order in self._orders]
        intact = sum(answer == content for answer, content in answers)
        refused = sum(answer is None for answer, _ in answers)
        return Reading(intact, len(answers) - intact - refused, refused)


def stored_copy(storage: ServerStorage, name: str) -> StoredCopy:
    """Return the copy of the orders on a node or a database server."""
    return (NodeCopy if storage.is_node(name) else DatabaseCopy)(storage, name)


class NodeCopy(StoredCopy):
    """The orders in a node's state, and their transactions in its block store."""

    async def choose_orders(self, random: Random) -> None:
        # Only chains need the contract's ABI, which loads slowly.
        from chandlery.bench.shop.contract import ORDER_PLACED_TOPIC, ShopContract

        try:
            async with node_client(self._storage, self.name) as node:
                height = int(await node.call(0, "eth_blockNumber"), 16)
                first = max(0, height - SEARCHED_BLOCKS_MAX)
                orders = {"topics": [ORDER_PLACED_TOPIC]}
                logs = await read_logs(node, orders, first, height)
                for log in self._sample(logs, random):
                    _, word, buyer, reference = (
                        bytes.fromhex(topic[2:]) for topic in log["topics"]
                    )
                    number = int.from_bytes(word)
                    key = (
                        ("eth_getBlockByNumber", (log["blockNumber"], True)),
                        ShopContract(log["address"]).build_view_call("order", number),
                    )
                    content = await self._ask(node, key)
                    self._orders.append(
                        ChosenOrder(number, reference, key, content, buyer[-20:])
                    )
        except RpcRefusal as error:
            raise BenchError(f"{self.name} does not list its orders: {error}") from None

    async def has_found_damage(self) -> bool:
        async with node_client(self._storage, self.name) as node:
            return bool((await node.call(0, "qbft_status"))["damage"]["found"])

    def _files(self) -> list[Path]:
        state = filter(Path.is_file, self._folder.glob("state/*/*"))
        return sorted([*self._folder.glob("blocks/blocks.db*"), *state])

    def _field_in(self, path: Path, order: ChosenOrder) -> tuple[str, bytes]:
        if path.is_relative_to(self._folder / "state"):
            return "buyer", order.buyer
        return super()._field_in(path, order)

    async def _read(self, order: ChosenOrder) -> object:
        async with node_client(self._storage, self.name) as node:
            with suppress(RpcRefusal):
                return await self._ask(node, order.key)
        return None

    @staticmethod
    async def _ask(node: NodeClient, requests: Any) -> list[object]:
        return [await node.call(0, method, *params) for method, params in requests]


class DatabaseCopy(StoredCopy):
    """The pages of a PostgreSQL server's table of orders, and of the index by which
    every new order is checked for a duplicate.
    """

    _file_by_node: Mapping[int, str] = {}

    async def choose_orders(self, random: Random) -> None:
        if read_json(self._storage.root / "admin.json").get("service"):
            raise BenchError("only the shop's orders can be corrupted")
        async with database_session(self._storage, None) as primary:
            query = f"{ORDER_SQL} ORDER BY id LIMIT {CANDIDATE_ORDERS_MAX}"
            self._orders = [
                ChosenOrder(row["id"], row["reference"], row["id"], [tuple(row)])
                for row in self._sample(await primary.fetch(query), random)
            ]
            # Make the pages as old as most of a real shop's. Otherwise the next read
            # on a primary would set hint bits, and send every standby a fresh page.
            await primary.execute("VACUUM (FREEZE) orders")
            await primary.execute("CHECKPOINT")

    @asynccontextmanager
    async def only_on_disk(self) -> AsyncIterator[None]:
        async with database_session(self._storage, None, MAINTENANCE_DATABASE) as admin:
            await admin.execute("CREATE EXTENSION IF NOT EXISTS pg_buffercache")
        is_behind = "SELECT pg_is_in_recovery() AND pg_last_wal_replay_lsn() < $1"
        async with (
            database_session(self._storage, None) as primary,
            database_session(self._storage, self.name, MAINTENANCE_DATABASE) as server,
            primary.transaction(),
        ):
            # Without the lock, an order could load a page again before it is damaged.
            await primary.execute("LOCK TABLE orders")
            files = await primary.fetch(ORDER_FILES_SQL)
            self._file_by_node = {node: path for node, path, _ in files}
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                while await server.fetchval(is_behind, files[0][2]):  # noqa: ASYNC110
                    await asyncio.sleep(RETRY_DELAY_S)
            await server.execute(EVICT_SQL, list(self._file_by_node))
            yield

    async def has_found_damage(self) -> bool:
        if (self._folder / "damaged-data").exists():
            return True  # The node has been cloned again, which resets its count.
        async with database_session(self._storage, self.name) as server:
            query = "SELECT sum(checksum_failures) FROM pg_stat_database"
            return bool(await server.fetchval(query))

    async def salvage(self) -> None:
        """Rewrite the table on the primary from its damaged pages."""
        async with database_session(self._storage, None) as primary:
            for statement in SALVAGE_STATEMENTS:
                await primary.execute(statement)

    def _files(self) -> list[Path]:
        return [self._folder / "data" / path for path in self._file_by_node.values()]

    async def _read(self, order: ChosenOrder) -> object:
        import asyncpg

        async with database_session(self._storage, self.name) as server:
            with suppress(asyncpg.DataCorruptedError):
                rows = await server.fetch(f"{ORDER_SQL} WHERE id = $1", order.key)
                return [tuple(row) for row in rows]
        return None
