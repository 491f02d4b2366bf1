"""Tests of reading archived state at every height, and of state export and import."""

import random
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from importlib.util import find_spec
from itertools import product
from pathlib import Path

import pytest

from chandlery.node.chain.block import Block, Header
from chandlery.node.chain.genesis import Genesis
from chandlery.node.chain.genesis_state import GenesisAccount
from chandlery.node.execution.chunks import (
    ANCESTOR_HASH_COUNT,
    EXPORT_START_CURSOR,
    ChunkInvalid,
    StateChunk,
)
from chandlery.node.execution.executor import (
    AccountOverride,
    BlockEnv,
    Call,
    StateSettings,
    TracerConfig,
    UnknownState,
)
from chandlery.node.execution.select import open_executor, open_snapshot_importer
from chandlery.node.primitives.types import Address
from tests.node.execution.local_chain import LocalChain, genesis_for
from tests.node.execution.signing import Draft, address_of

KINDS = ["pyevm", *(["native"] if find_spec("chandlery_native") else [])]
native = pytest.mark.skipif("native" not in KINDS, reason="needs the native executor")

STORE, HASHES, WIPED = (Address(bytes([byte]) * 20) for byte in (0xA1, 0xA2, 0xA3))
ALICE, NEWCOMER = address_of("alice"), address_of("newcomer")
SLOTS = range(6)
SHORT_WINDOW = StateSettings(state_retention_blocks=1, checkpoint_interval_blocks=7)


@pytest.fixture
def genesis() -> Genesis:
    """Return a genesis with three accounts. STORE sets the slot in word 0 to word 1,
    HASHES returns the hash of the block 256 back, and WIPED has storage but is removed
    when touched.
    """
    plain = genesis_for()
    filled = {slot: slot for slot in range(100, 800)}
    alloc = {
        STORE: GenesisAccount(0, 1, bytes.fromhex("6020355f355500"), filled),
        HASHES: GenesisAccount(0, 1, bytes.fromhex("6101004303405f5260205ff3")),
        WIPED: GenesisAccount(storage={1: 5}),
    }
    return replace(plain, alloc={**plain.alloc, **alloc})


def grow(chain: LocalChain, blocks: int) -> None:
    """Add blocks that write or clear a slot. Some also create or remove an account."""
    for _ in range(blocks):
        number = chain.header.number
        chance = random.Random(number)
        data = chance.choice(SLOTS).to_bytes(32) + chance.randrange(3).to_bytes(32)
        chain.send("alice", Draft(STORE, data=data, gas=100_000))
        if number in (5, 12):
            to = WIPED if number == 5 else NEWCOMER
            chain.send("bob", Draft(to, value=int(number == 12), gas=30_000))


def headers(chain: LocalChain) -> list[Header]:
    return [chain.genesis.header, *(Block.decode(raw).header for raw in chain.blocks)]


def values(view) -> list:
    accounts = (ALICE, NEWCOMER, STORE, WIPED)
    return [
        [(view.nonce(at), view.balance(at), view.code(at)) for at in accounts],
        [view.storage_root(at) for at in accounts],
        [view.slot(at, slot) for at in (STORE, WIPED) for slot in (*SLOTS, 100)],
    ]


def assert_same_history(chain: LocalChain, executor, folder: Path) -> None:
    """Compare the state at every height with py-evm, which keeps every trie node."""
    with closing(open_executor("pyevm", folder, chain.genesis)) as reference:
        for header, block in zip(headers(chain), chain.blocks, strict=False):
            ours, theirs = executor.view(header.digest), reference.view(header.digest)
            assert values(ours) == values(theirs), header.number
            tracer = TracerConfig("callTracer")
            assert ours.trace_block(block, tracer) == theirs.trace_block(block, tracer)
            assert ours.proof(STORE, SLOTS) == theirs.proof(STORE, SLOTS)
            richer = {ALICE: AccountOverride(balance=1)}
            assert ours.root(richer) == theirs.root(richer)
            reference.commit(reference.execute(block).digest)


@native
@pytest.mark.parametrize("is_restarted", [False, True])
def test_archived_states_match_the_reference_executor(tmp_path, genesis, is_restarted):
    executor = open_executor("native", tmp_path, genesis, "", SHORT_WINDOW)
    chain = LocalChain(executor, genesis)
    grow(chain, 24)
    if is_restarted:
        executor.close()
        executor = open_executor("native", tmp_path, genesis, "", SHORT_WINDOW)
    with closing(executor):
        assert not executor.view(genesis.digest)._native.has_trie  # Nothing is rewound.
        assert_same_history(chain, executor, tmp_path)


@native
@pytest.mark.parametrize("is_restarted", [False, True])
def test_old_state_is_readable_without_rebuilding_its_trie(
    tmp_path, genesis, monkeypatch, is_restarted
):
    executor = open_executor("native", tmp_path, genesis, "", SHORT_WINDOW)
    chain, accounts = LocalChain(executor, genesis), (ALICE, NEWCOMER, STORE, WIPED)
    grow(chain, 16)
    views = [executor.view(header.digest) for header in headers(chain)[:-1]]
    roots = [[view.proof(at, []).storage_root for at in accounts] for view in views]
    if is_restarted:
        executor.close()
        executor = open_executor("native", tmp_path, genesis, "", SHORT_WINDOW)
    monkeypatch.setattr(
        "chandlery.node.execution.native.MAX_STATE_CHANGES_TO_REWIND", 1
    )
    monkeypatch.setattr(
        executor, "_rebuild_historical_state_view", lambda _: pytest.fail("rewound")
    )
    with closing(executor):
        views = [executor.view(header.digest) for header in headers(chain)[:-1]]
        assert [[v.storage_root(at) for at in accounts] for v in views] == roots
        scratch = views[1].scratch(BlockEnv.from_header(headers(chain)[1]))
        assert (scratch.nonce(ALICE), scratch.root()) == (1, bytes(32))


@native
def test_unpruned_states_are_archived_when_archive_mode_is_enabled_again(
    tmp_path, genesis
):
    chain = LocalChain(None, genesis)
    plain = StateSettings(is_archive_node=False, state_retention_blocks=100)
    for settings in (SHORT_WINDOW, plain, SHORT_WINDOW):
        chain.executor = open_executor("native", tmp_path, genesis, "", settings)
        with closing(chain.executor):
            grow(chain, 7)
    with closing(open_executor("native", tmp_path, genesis, "", SHORT_WINDOW)) as again:
        assert not again.view(genesis.digest)._native.has_trie
        assert_same_history(chain, again, tmp_path)


@native
def test_pruned_states_stay_unavailable_after_enabling_archive_mode(tmp_path, genesis):
    plain = StateSettings(is_archive_node=False, state_retention_blocks=3)
    chain = LocalChain(open_executor("native", tmp_path, genesis, "", plain), genesis)
    with closing(chain.executor):
        grow(chain, 10)
    with closing(open_executor("native", tmp_path, genesis)) as archive:
        with pytest.raises(UnknownState):
            archive.view(headers(chain)[2].digest)
        assert archive.view(headers(chain)[-2].digest).nonce(ALICE) == 9


def hash_256_back(executor, header: Header) -> bytes:
    view = executor.view(header.digest)
    return view.call(Call(ALICE, HASHES), BlockEnv.from_header(header), {}).output


@pytest.mark.parametrize("archive", [True, False])
@pytest.mark.parametrize("kind", KINDS)
def test_blockhash_returns_hash_of_block_256_back(tmp_path, genesis, kind, archive):
    settings = StateSettings(is_archive_node=archive, state_retention_blocks=4)
    chain = LocalChain(open_executor(kind, tmp_path, genesis, "", settings), genesis)
    with closing(chain.executor):
        for _ in range(270):
            chain.add()
        known = headers(chain)
        assert hash_256_back(chain.executor, known[270]) == known[14].digest
    with closing(open_executor(kind, tmp_path, genesis, "", settings)) as executor:
        for number in (270, 268):
            assert hash_256_back(executor, known[number]) == known[number - 256].digest


def chunks_of(view, leaves: int) -> Iterator[StateChunk]:
    cursor = EXPORT_START_CURSOR
    while cursor is not None:
        yield (chunk := view.export(cursor, leaves))
        cursor = chunk.next_cursor


@pytest.mark.parametrize(("source", "target"), list(product(KINDS, KINDS)))
def test_executor_can_execute_later_blocks_on_top_of_an_imported_state(
    tmp_path, genesis, source, target
):
    chain = LocalChain(open_executor(source, tmp_path / "a", genesis), genesis)
    with closing(chain.executor):
        grow(chain, 3)
        known = headers(chain)
        with closing(
            open_snapshot_importer(target, tmp_path / "b", genesis)
        ) as importer:
            for chunk in chunks_of(chain.view(), 97):
                importer.add(chunk.encoded_accounts, chunk.bytecodes)
            digests = [header.digest for header in reversed(known)][
                :ANCESTOR_HASH_COUNT
            ]
            assert importer.finish(chain.header, digests) == chain.header.state_root
        first = values(chain.view())
        grow(chain, 12)
        with closing(open_executor(target, tmp_path / "b", genesis)) as imported:
            assert imported.head == (3, known[3].digest)
            for block in chain.blocks[3:]:
                imported.commit(imported.execute(block).digest)
        with closing(open_executor(target, tmp_path / "b", genesis)) as imported:
            assert values(imported.view(chain.header.digest)) == values(chain.view())
            assert values(imported.view(known[3].digest)) == first
            with pytest.raises(UnknownState):
                imported.view(known[2].digest)


@native
@pytest.mark.parametrize("leaves", [2, 61, 10_000])
def test_native_and_reference_executors_export_identical_state_snapshots(
    tmp_path, genesis, leaves
):
    exported = []
    for kind in KINDS:
        with closing(open_executor(kind, tmp_path, genesis)) as executor:
            exported.append(list(chunks_of(executor.view(genesis.digest), leaves)))
    assert exported[0] == exported[1]


@pytest.mark.parametrize("kind", KINDS)
def test_snapshot_import_rejects_a_truncated_chunk_or_missing_contract_code(
    tmp_path, genesis, kind
):
    with closing(open_executor(kind, tmp_path / "a", genesis)) as executor:
        [chunk] = chunks_of(executor.view(genesis.digest), 10_000)
    with closing(open_snapshot_importer(kind, tmp_path / "b", genesis)) as importer:
        with pytest.raises(ChunkInvalid):
            importer.add(chunk.encoded_accounts[:-1], chunk.bytecodes)
        with pytest.raises(ChunkInvalid):
            importer.add(chunk.encoded_accounts, chunk.bytecodes[1:])
