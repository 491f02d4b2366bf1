"""Tests of the journaled world state against a simple model that copies everything."""

import copy

import pytest
from hypothesis import given
from hypothesis import strategies as st

from chandlery.node.chain.genesis_state import GenesisAccount, compute_state_root
from chandlery.node.execution.reference.world import Account, WorldState
from chandlery.node.primitives.trie import EMPTY_TRIE_ROOT
from chandlery.node.primitives.types import Address

ADDRESSES = [Address(bytes((n,)) * 20) for n in (1, 2, 3)]


class MemorySource:
    def __init__(self) -> None:
        self.nodes: dict = {}
        self.codes: dict = {}

    def node(self, digest: bytes):
        return self.nodes[digest]

    def code(self, digest: bytes) -> bytes:
        return self.codes[digest]


class Model:
    """A model that keeps accounts in dictionaries and snapshots them by deep copy."""

    def __init__(self) -> None:
        self.accounts: dict = {}

    def account(self, at: Address) -> dict:
        blank = {"balance": 0, "nonce": 0, "code": b"", "storage": {}}
        return self.accounts.setdefault(at, blank)

    def root(self) -> bytes:
        return compute_state_root(
            {
                at: GenesisAccount(a["balance"], a["nonce"], a["code"], a["storage"])
                for at, a in self.accounts.items()
            }
        )


addresses = st.sampled_from(ADDRESSES)
small = st.integers(0, 3)
steps = st.one_of(
    st.tuples(st.just("balance"), addresses, small),
    st.tuples(st.just("nonce"), addresses, small),
    st.tuples(st.just("code"), addresses, st.sampled_from([b"", b"\1", b"\2"])),
    st.tuples(st.just("slot"), addresses, st.tuples(small, small)),
    st.tuples(st.just("delete"), addresses, st.none()),
    st.tuples(st.just("snapshot"), addresses, st.none()),
    st.tuples(st.just("revert"), addresses, st.none()),
    st.tuples(st.just("seal"), addresses, st.none()),
)


def apply(world: WorldState, model: Model, step: tuple) -> None:
    kind, at, value = step
    if kind == "balance":
        world.set_balance(at, value)
        model.account(at)["balance"] = value
    elif kind == "nonce":
        world.set_nonce(at, value)
        model.account(at)["nonce"] = value
    elif kind == "code":
        world.set_code(at, value)
        model.account(at)["code"] = value
    elif kind == "slot":
        if at in model.accounts:  # Only existing accounts have storage.
            world.set_slot(at, *value)
            model.account(at)["storage"][value[0]] = value[1]
    elif kind == "delete":
        world.delete_account(at)
        model.accounts.pop(at, None)


def sealed(source: MemorySource, world: WorldState) -> WorldState:
    """Commit the world state and return the one for the next block."""
    result = world.compute_root_and_new_nodes()
    source.nodes.update(result.nodes)
    source.codes.update(result.bytecodes_by_hash)
    return WorldState(source, result.root)


def test_reverting_account_deletion_restores_its_storage():
    source = MemorySource()
    world = WorldState(source, EMPTY_TRIE_ROOT)
    world.set_balance(ADDRESSES[0], 1)
    world.set_slot(ADDRESSES[0], 0, 7)
    world = sealed(source, world)
    mark = world.snapshot()
    world.delete_account(ADDRESSES[0])
    world.revert(mark)
    assert world.slot(ADDRESSES[0], 0) == 7
    assert world.compute_root_and_new_nodes().root == world.base_state_root


@given(st.lists(steps, max_size=40))
def test_world_state_matches_a_reference_model_after_random_edits_and_reverts(history):
    source, model = MemorySource(), Model()
    world = WorldState(source, EMPTY_TRIE_ROOT)
    snapshots: list = []
    for step in history:
        if step[0] == "snapshot":
            snapshots.append((world.snapshot(), copy.deepcopy(model.accounts)))
        elif step[0] == "revert" and snapshots:
            mark, kept = snapshots.pop()
            world.revert(mark)
            model.accounts = kept
        elif step[0] == "seal":
            assert world.compute_root_and_new_nodes().root == model.root()
            world, snapshots = sealed(source, world), []
        else:
            apply(world, model, step)
    assert world.compute_root_and_new_nodes().root == model.root()
    for at in ADDRESSES:
        known = model.accounts.get(at)
        assert (world.find_account(at) is not None) == (known is not None)
        if known:
            assert world.code(at) == known["code"]
            for slot in range(4):
                assert world.slot(at, slot) == known["storage"].get(slot, 0)


@pytest.fixture
def world():
    return WorldState(MemorySource(), EMPTY_TRIE_ROOT)


def test_touched_empty_accounts_are_deleted_at_end_of_transaction(world):
    at, other, third = ADDRESSES
    world.add_balance(at, 0)
    world.add_balance(other, 1)
    mark = world.snapshot()
    world.add_balance(third, 0)
    world.revert(mark)
    world.end_transaction()
    assert world.find_account(at) is None
    assert world.find_account(other) == Account(balance=1)


def test_original_slot_value_is_from_start_of_transaction(world):
    at = ADDRESSES[0]
    world.set_nonce(at, 1)
    world.set_slot(at, 0, 5)
    world.end_transaction()
    world.set_slot(at, 0, 6)
    mark = world.snapshot()
    world.set_slot(at, 0, 7)
    world.revert(mark)
    assert (world.slot(at, 0), world.original_slot_value(at, 0)) == (6, 5)
    world.end_transaction()
    assert world.original_slot_value(at, 0) == 6


def test_warm_set_and_transient_storage_are_cleared_per_transaction(world):
    world.set_item_with_undo(world.warm_addresses_and_slots, ADDRESSES[0], True)
    world.set_item_with_undo(world.transient_storage, (ADDRESSES[0], 1), b"\1")
    mark = world.snapshot()
    world.set_item_with_undo(world.warm_addresses_and_slots, ADDRESSES[1], True)
    world.revert(mark)
    assert list(world.warm_addresses_and_slots) == [ADDRESSES[0]]
    world.end_transaction()
    assert not world.warm_addresses_and_slots
    assert not world.transient_storage


def test_abandoned_transaction_leaves_state_unchanged(world):
    at = ADDRESSES[0]
    world.set_nonce(at, 1)
    world.set_slot(at, 0, 5)
    world.end_transaction()
    before = world.compute_root_and_new_nodes().root
    world.set_slot(at, 0, 6)
    world.add_balance(ADDRESSES[1], 9)
    world.delete_account(at)
    world.abandon_transaction()
    assert world.compute_root_and_new_nodes().root == before
    assert world.original_slot_value(at, 0) == 5
