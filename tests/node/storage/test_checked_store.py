"""Tests that a store with a damaged file returns true data or an error."""

import asyncio
import random
import shutil
import sqlite3
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from functools import cache, partial
from pathlib import Path

import pytest

from chandlery.common.timing import TokenBucket
from chandlery.node.chain.block import decode_receipt
from chandlery.node.chain.genesis import load_genesis
from chandlery.node.chain.validators import (
    CommitCertificate,
    MessageCode,
    SigningDomain,
    ValidatorSet,
    commit_payload,
)
from chandlery.node.damage import DamageLog, DataDamaged
from chandlery.node.driver.ports import PeerInfo, StorageFailed
from chandlery.node.execution.select import open_executor
from chandlery.node.gossip.messages import BlockCopy, Blocks, GetBlockCopy, GetBlocks
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Address
from chandlery.node.repair import blocks as block_repair
from chandlery.node.repair.blocks import BlockRepairer
from chandlery.node.repair.scrub import NodeFiles, check_blocks
from chandlery.node.storage import checked_store
from chandlery.node.storage.checked_store import BLOCK, CheckedBlockStore
from chandlery.node.storage.log_index import LogIndex
from chandlery.node.storage.store_rebuild import (
    copy_readable_rows,
    install_rebuilt_file,
)
from chandlery.node.transport.frames import message_rate_limit_cost
from chandlery.node.transport.rate_limits import (
    FRAME_BUCKET_CAPACITY,
    MAX_PEER_FRAMES_PER_S,
)
from tests.node.app.damaged_nodes import (
    PAGE_BYTES,
    flip_bit,
    truncate,
    zero_page,
    zero_page_at,
)
from tests.node.app.history import CHANGE_HEIGHT, LOGGER, History, write_history
from tests.node.execution.signing import key_of

pytestmark = pytest.mark.slow

HEIGHT = 40
PREIMAGES = [b"%d Wick Lane" % number for number in range(40)]


@pytest.fixture(scope="module")
def history(tmp_path_factory: pytest.TempPathFactory) -> History:
    history = write_history(tmp_path_factory.mktemp("checked") / "node", HEIGHT)
    with ExitStack() as stack:
        open_indexed(stack, history, history.directory / "blocks")[1].index_next_batch()
    return history


@pytest.fixture
def folder(history: History, tmp_path: Path) -> Path:
    return shutil.copytree(history.directory / "blocks", tmp_path / "blocks")


genesis_of = cache(load_genesis)


def open_store(stack: ExitStack, history: History, folder: Path) -> CheckedBlockStore:
    store = CheckedBlockStore(folder, genesis_of(history.directory), DamageLog())
    return stack.enter_context(closing(store))


def open_indexed(stack: ExitStack, history: History, folder: Path):
    """Open a store and its log index, and complete the indexes as a node would."""
    store = open_store(stack, history, folder)
    for height in range(store.indexed_height() + 1, HEIGHT + 1):
        final = history.blocks[height]
        hashes = tuple(final.block.transaction_hashes())
        store.stage(replace(final, transaction_hashes=hashes))
    store.flush()
    return store, stack.enter_context(closing(LogIndex(folder, store, store.damage)))


def verified_location(store: CheckedBlockStore, tx_hash):
    """Check a location against its block, as the store requires of its callers."""
    if location := store.transaction_location(tx_hash):
        height, position = location
        stored = store.block_and_receipts(height)
        hashes = list(stored.block.transaction_hashes()) if stored else []
        if hashes[position : position + 1] != [tx_hash]:
            raise store.transaction_index_error()
    return location


def questions(store: CheckedBlockStore, index: LogIndex, history: History):
    """Yield each read with its true result."""
    for height, final in history.blocks.items():
        digest = final.header.digest
        yield partial(store.header_at, height), final.header
        yield partial(store.height_of, digest), height
        yield partial(store.receipts, height), final.receipts
        yield lambda at=height: store.block_and_receipts(at).block, final.block
        yield lambda at=height: store.block_at(at).certificate, final.certificate
        for position, tx_hash in enumerate(final.block.transaction_hashes()):
            yield partial(verified_location, store, tx_hash), (height, position)
    logging = {10, 20, 30, 40}

    def finds(*criteria) -> set[int]:
        return logging & {*index.candidate_heights(*criteria, 1, HEIGHT)}

    yield partial(finds, [], []), logging
    yield partial(finds, [LOGGER], []), logging
    for height in logging:
        for log in decode_receipt(history.blocks[height].receipts[0]).logs:
            criteria = [log.address], [[topic] for topic in log.topics]
            yield lambda at=height, given=criteria: at in finds(*given), True
    yield lambda: logging & {*store.heights_with_transactions(1, HEIGHT)}, logging


def run_sql(path: Path, statement: str) -> None:
    with closing(sqlite3.connect(path)) as database, database:
        database.executescript(statement)


@pytest.mark.parametrize(
    ("name", "count"),
    [
        ("blocks.db", 40),
        ("index.db", 12),
        ("logs.db", 12),
        pytest.param("blocks.db", 3_000, marks=pytest.mark.long),
    ],
)
def test_every_read_of_a_damaged_file_is_true_or_an_error(
    history, tmp_path, name, count
):
    noticed = 0
    for seed in range(count):
        folder = shutil.copytree(history.directory / "blocks", tmp_path / "blocks")
        chance = random.Random(seed)
        chance.choice([flip_bit] * 8 + [zero_page, truncate])(folder / name, chance)
        with ExitStack() as stack:
            try:
                store, index = open_indexed(stack, history, folder)
            except StorageFailed:
                noticed += 1
            else:
                if seed % 2:
                    list(check_blocks(store, index))
                found = store.damage.status()["found"]
                for read, truth in questions(store, index, history):
                    try:
                        assert read() == truth, (seed, read)
                    except DataDamaged:
                        assert found or not seed % 2, f"the scrub missed {seed}"
                noticed += store.damage.status()["found"] > 0
        shutil.rmtree(folder)
    assert noticed > count / 2


def test_each_zeroed_page_of_the_block_database_is_noticed(history, folder):
    path = folder / "blocks.db"
    run_sql(path, "VACUUM")  # Now every page is in use.
    intact = path.read_bytes()
    for start in range(0, len(intact), PAGE_BYTES):
        path.write_bytes(intact)
        zero_page_at(path, start)
        with ExitStack() as stack, suppress(StorageFailed):
            store, index = open_indexed(stack, history, folder)
            list(check_blocks(store, index))
            assert store.damage.status()["found"], f"page {start // PAGE_BYTES + 1}"


@pytest.fixture
def forget_pages(monkeypatch):
    """Return a function that makes SQLite read every page from its file again."""
    connections, connect = [], sqlite3.connect

    def connect_and_record(*arguments, **options):
        connections.append(connect(*arguments, **options))
        return connections[-1]

    def forget() -> None:
        for connection in connections:
            with suppress(sqlite3.Error):  # It is closed.
                connection.execute("PRAGMA shrink_memory")
        connections.clear()

    monkeypatch.setattr(sqlite3, "connect", connect_and_record)
    return forget


def lose_entry(path: Path, chance: random.Random) -> None:
    """Lower the number of rows in the header of a B-tree's leaf, which leaves the page
    well-formed. Source: sqlite.org/fileformat.html, section 1.6.
    """
    data = bytearray(path.read_bytes())
    pages = range(PAGE_BYTES, len(data), PAGE_BYTES)
    leaves = [at for at in pages if data[at] in (0x0A, 0x0D) and data[at + 4] > 1]
    data[chance.choice(leaves) + 4] -= 1
    path.write_bytes(data)


@pytest.mark.parametrize("is_open", [True, False], ids=["open", "closed"])
@pytest.mark.parametrize("name", ["blocks.db", "index.db", "logs.db"])
@pytest.mark.parametrize("count", [10, pytest.param(500, marks=pytest.mark.long)])
def test_absence_is_true_or_an_error_without_a_scrub(
    history, folder, forget_pages, name, is_open, count
):
    with ExitStack() as stack:
        open_store(stack, history, folder).add_preimages(PREIMAGES)
    noticed = 0
    for seed in range(count):
        copy = shutil.copytree(folder, folder.with_name("copy"))
        damage = (lose_entry, flip_bit)[seed % 2]
        with ExitStack() as stack, suppress(StorageFailed):
            if not is_open:
                damage(copy / name, random.Random(seed))
            noticed += 1
            store, index = open_indexed(stack, history, copy)
            if is_open:
                damage(copy / name, random.Random(seed))
            forget_pages()
            # A store cannot know of newer blocks than it has. Its peers supply those.
            for read, truth in [
                *(
                    questions(store, index, history)
                    if store.newest_height == HEIGHT
                    else ()
                ),
                *((partial(store.preimage, keccak256(p)), p) for p in PREIMAGES),
                (partial(store.transaction_location, bytes(32)), None),
            ]:
                with suppress(DataDamaged):
                    assert read() == truth, (seed, read)
            noticed -= not store.damage.status()["found"]
        shutil.rmtree(copy)
    assert noticed >= count / 5


def test_what_a_store_has_written_and_pruned_is_absent_without_an_error(
    history, folder
):
    with ExitStack() as stack:
        store, _ = open_indexed(stack, history, folder)
        final = history.blocks[10]
        hashes = tuple(final.block.transaction_hashes())
        unknown = hashes[0][:-1] + bytes([hashes[0][-1] ^ 1])
        store.stage(replace(final, transaction_hashes=(*hashes, unknown)))
        store.flush()
        assert store.transaction_location(unknown) == (10, len(hashes))
        store.replace_block(store.check_block(10))
        store.set_oldest_height(11)
        for _ in range(2):
            store.add_preimages(PREIMAGES)
            store.unindex_transactions([*hashes, unknown])
            store.delete_pruned_blocks([10], 11)
            assert store.transaction_location(hashes[0]) is None
            assert store.height_of(final.header.digest) is None
            assert store.preimage(keccak256(PREIMAGES[0])[:-2] + bytes(2)) is None
    with ExitStack() as stack:
        assert open_store(stack, history, folder).damage.status()["found"] == 0


@pytest.mark.parametrize(
    ("name", "statement", "kind"),
    [
        ("index.db", "DELETE FROM transactions WHERE height = 20", "transaction index"),
        ("logs.db", "DELETE FROM logs WHERE entry % 4294967296 = 20", "log index"),
        ("blocks.db", "DELETE FROM blocks WHERE height = 20", "block"),
        ("blocks.db", "DELETE FROM validator_sets", "block"),
        ("blocks.db", "INSERT INTO evidence VALUES (x'00', x'00')", "block database"),
        (
            "blocks.db",
            "UPDATE blocks SET receipts = "
            "(SELECT receipts FROM blocks WHERE height = 10) WHERE height = 20",
            "block",
        ),
    ],
)
def test_scrub_finds_what_changes_while_the_store_is_open(
    history, folder, name, statement, kind
):
    with ExitStack() as stack:
        store, index = open_indexed(stack, history, folder)
        index.index_next_batch()
        list(check_blocks(store, index))
        assert store.damage.status()["found"] == 0
        run_sql(folder / name, statement)
        list(check_blocks(store, index))
        assert list(store.damage.counters()["damage_found"]) == [kind]


def test_indexes_without_a_checksum_are_migrated_and_not_rebuilt(history, folder):
    with ExitStack() as stack:
        open_indexed(stack, history, folder)[1].index_next_batch()
    for name in ("index.db", "logs.db"):
        run_sql(folder / name, "DROP TABLE checksum; PRAGMA user_version = 2")
    for _ in range(2):
        with ExitStack() as stack:
            store = open_store(stack, history, folder)
            index = stack.enter_context(closing(LogIndex(folder, store)))
            assert store.indexed_height() == index.indexed_height == HEIGHT


def test_damaged_prepared_block_counts_as_missing(history, folder):
    final = history.blocks[HEIGHT]
    run_sql(folder / "blocks.db", f"DELETE FROM blocks WHERE height = {HEIGHT}")
    encoded, digest = final.encoded_block, final.header.digest
    with ExitStack() as stack:
        store = open_store(stack, history, folder)
        store.put_body(HEIGHT, digest, encoded[:-9] + b"\xff" + encoded[-8:])
        assert store.body(digest) is None
        store.put_body(HEIGHT, digest, encoded)
        assert store.body(digest) == encoded


def test_rebuild_keeps_the_blocks_around_a_lost_page_and_the_old_file(history, folder):
    path = folder / "blocks.db"
    data = bytearray(path.read_bytes())
    start = data.index(history.blocks[20].certificate) // 4096 * 4096
    data[start : start + 4096] = bytes(4096)
    path.write_bytes(data)
    salvage = copy_readable_rows(
        folder, history.blocks[1].header.parent_hash, bytes(16)
    )
    assert (install_rebuilt_file(folder) / "blocks.db").read_bytes() == data
    assert not salvage.has_lost_newest_blocks
    assert 20 in salvage.missing_heights
    assert len(salvage.missing_heights) < HEIGHT / 2
    with ExitStack() as stack:
        store = open_store(stack, history, folder)
        missing = [h for h in history.blocks if store.is_row_missing(h)]
        assert missing == salvage.missing_heights


class Peers:
    """A network whose peers answer each request with a function of their own."""

    def __init__(self, version: int, *answers) -> None:
        self._answers = {Address(bytes([n]) * 20): f for n, f in enumerate(answers)}
        self._version = version
        self.handlers = {}

    def peers(self) -> list[PeerInfo]:
        return [
            PeerInfo(peer, "", False, HEIGHT, self._version) for peer in self._answers
        ]

    def send(self, peer: Address, request: GetBlocks | GetBlockCopy) -> None:
        answer = self._answers[peer](request)
        self.handlers[type(answer)](peer, answer)


async def inline(work):
    return work()


def repair(store: CheckedBlockStore, network: Peers, executor=None) -> int:
    repairer = BlockRepairer(store, network, inline, inline, executor)
    network.handlers = repairer.handlers()
    return asyncio.run(repairer.repair_blocks())


def test_peer_of_the_last_release_supplies_a_lost_block(history, folder):
    run_sql(folder / "blocks.db", "DELETE FROM blocks WHERE height = 20")
    final = history.blocks[20]

    def answer(request: GetBlocks) -> Blocks:
        assert (request.first, request.count) == (20, 1)
        return Blocks(request.request_id, ((final.encoded_block, final.certificate),))

    with ExitStack() as stack:
        store = open_store(stack, history, folder)
        with pytest.raises(DataDamaged, match="block 20"):
            store.receipts(20)
        assert repair(store, Peers(7, answer)) == 0  # The receipts need the state.
        executor = open_executor("auto", history.directory / "state", store.genesis)
        stack.callback(executor.close)
        assert repair(store, Peers(7, answer), executor) == 1
        assert store.receipts(20) == final.receipts


def test_false_copies_are_refused_and_the_next_peer_is_asked(history, folder):
    run_sql(folder / "blocks.db", "UPDATE blocks SET block = x'c0' WHERE height = 20")
    final, other = history.blocks[20], history.blocks[30]
    true = BlockCopy(0, final.encoded_block, final.certificate)
    block, seals = true.block, true.certificate
    false_copies = [
        BlockCopy(0, other.encoded_block, other.certificate),
        replace(true, certificate=other.certificate),
        replace(true, certificate=seals[:-9] + bytes([seals[-9] ^ 1]) + seals[-8:]),
        replace(true, block=block[:-9] + bytes([block[-9] ^ 1]) + block[-8:]),
    ]

    def peers(*copies: BlockCopy) -> Peers:
        return Peers(
            8, *(lambda r, c=c: replace(c, request_id=r.request_id) for c in copies)
        )

    with ExitStack() as stack:
        store = open_store(stack, history, folder)
        assert [stored.height for stored in store.blocks(18, 5, 10**6)] == [18, 19]
        assert repair(store, peers(*false_copies)) == 0
        assert store.damage.damaged_heights(BLOCK) == [20]
        assert repair(store, peers(*false_copies, true)) == 1
        assert store.block_at(20).block == final.encoded_block


@pytest.mark.parametrize("height", [CHANGE_HEIGHT, HEIGHT])
def test_lost_validator_set_comes_with_the_copy_of_one_block(history, folder, height):
    run_sql(folder / "blocks.db", "DELETE FROM validator_sets")
    final = history.blocks[height]

    def peer(validators) -> Peers:
        joined = b"".join(validators.addresses)
        copy = BlockCopy(0, final.encoded_block, final.certificate, b"", joined)
        return Peers(8, lambda request: replace(copy, request_id=request.request_id))

    with ExitStack() as stack:
        store = open_store(stack, history, folder)
        with pytest.raises(DataDamaged, match="validator set is missing"):
            store.check_block(height)
        assert repair(store, peer(history.blocks[1].validators)) == 0
        assert store.damage.damaged_heights(BLOCK) == [height]
        assert repair(store, peer(final.validators)) == 1
    with ExitStack() as stack:
        store = open_store(stack, history, folder)
        assert all(map(store.check_block, history.blocks))


def test_peer_cannot_replace_a_lost_validator_set_with_its_own(history, folder):
    run_sql(folder / "blocks.db", "DELETE FROM validator_sets")
    genesis, key = genesis_of(history.directory), key_of("mallory")
    true = history.blocks[32].block
    header = replace(true.header, extra_data=ValidatorSet((key.address,)).digest)
    signed = SigningDomain(genesis.chain_id, genesis.digest).hash_to_sign(
        MessageCode.COMMIT, commit_payload(32, 0, header.digest)
    )
    certificate = CommitCertificate(32, 0, header.digest, (key.sign(signed),))
    block = replace(true, header=header)
    forged = BlockCopy(0, block.encode(), certificate.encode(), b"", key.address)
    with ExitStack() as stack:
        store = open_store(stack, history, folder)
        with pytest.raises(DataDamaged, match="validator set is missing"):
            store.check_block(32)
        peer = Peers(8, lambda request: replace(forged, request_id=request.request_id))
        assert repair(store, peer) == 0
        assert store.header_at(32) == true.header


async def test_repair_of_many_blocks_stays_within_the_rate_limit_of_the_peer(
    history, folder
):
    run_sql(folder / "blocks.db", "UPDATE blocks SET block = x'c0'")
    limit = TokenBucket(MAX_PEER_FRAMES_PER_S, FRAME_BUCKET_CAPACITY)
    costs = []

    def answer(request: GetBlockCopy) -> BlockCopy:
        costs.append(message_rate_limit_cost(request))
        assert limit.try_take(costs[-1])
        return BlockCopy(request.request_id)

    network = Peers(8, answer)
    with ExitStack() as stack:
        store, index = open_indexed(stack, history, folder)
        list(check_blocks(store, index))
        repairer = BlockRepairer(store, network, inline, inline)
        network.handlers = repairer.handlers()
        for _ in range(4):
            await repairer.repair_blocks()
    assert sum(costs) > FRAME_BUCKET_CAPACITY


async def test_peer_that_is_slower_than_the_first_timeout_supplies_a_block(
    history, folder, monkeypatch
):
    monkeypatch.setattr(block_repair, "REQUEST_TIMEOUT_S", 0.01)
    run_sql(folder / "blocks.db", "UPDATE blocks SET block = x'c0' WHERE height = 20")
    final = history.blocks[20]
    network = Peers(
        8, lambda r: BlockCopy(r.request_id, final.encoded_block, final.certificate)
    )
    network.send = partial(asyncio.get_running_loop().call_later, 0.1, network.send)
    with ExitStack() as stack:
        store = open_store(stack, history, folder)
        with pytest.raises(DataDamaged, match="block 20"):
            store.block_at(20)
        repairer = BlockRepairer(store, network, inline, inline)
        network.handlers = repairer.handlers()
        assert sum([await repairer.repair_blocks() for _ in range(6)]) == 1


def test_one_read_for_a_peer_verifies_a_limited_number_of_seals(
    history, folder, monkeypatch
):
    with ExitStack() as stack:
        store = open_store(stack, history, folder)
        assert len(store.blocks(1, 16, 2**30)) == 16
        limit = 3 * len(store.block_at(1).certificate)
        monkeypatch.setattr(checked_store, "MAX_CERTIFICATE_BYTES_PER_READ", limit)
        assert [stored.height for stored in store.blocks(1, 16, 2**30)] == [1, 2, 3]


def test_scrub_does_not_take_a_write_to_the_safety_log_for_damage(history, monkeypatch):
    log = history.directory / "safety.log"
    intact, read_bytes = log.read_bytes(), Path.read_bytes
    torn = intact.rstrip(b"\0") + bytes(600) + b"a later record" * 50
    for contents, count in (([torn, intact], 0), ([torn, torn], 1)):
        damage = DamageLog()
        files = NodeFiles(history.directory, genesis_of(history.directory), damage)
        files.trust_current_contents()
        reads = iter([torn, *contents])
        with monkeypatch.context() as patch:
            patch.setattr(
                Path,
                "read_bytes",
                lambda path, reads=reads: (
                    next(reads) if path == log else read_bytes(path)
                ),
            )
            list(files.check())
        assert damage.status()["found"] == count
