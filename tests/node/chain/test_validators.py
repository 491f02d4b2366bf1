"""Tests of quorums, proposer selection and the validator contract."""

import hashlib
import json
from pathlib import Path

import pytest
from eth_abi import decode as abi_decode
from eth_abi import encode as abi_encode
from eth_utils import function_abi_to_4byte_selector
from hypothesis import given
from hypothesis import strategies as st

from chandlery.node.chain.block import decode_receipt
from chandlery.node.chain.contract.build import (
    VALIDATORS_ARTIFACT_PATH,
    VALIDATORS_SOURCE_PATH,
    compile_vyper_source,
)
from chandlery.node.chain.contracts import (
    MAX_VALIDATORS,
    VALIDATOR_CONTRACT_ADDRESS,
    read_validators,
    validator_contract_artifact,
)
from chandlery.node.chain.genesis import MIN_VALIDATORS_SLOT, ConsensusConfig
from chandlery.node.chain.validators import ValidatorSet, max_faulty, quorum
from chandlery.node.execution.executor import Call
from chandlery.node.execution.pyevm import PyEvmExecutor
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import ZERO_ADDRESS, Address
from tests.node.execution.local_chain import LocalChain, genesis_for
from tests.node.execution.signing import Draft, address_of


def address(number: int) -> Address:
    return Address(number.to_bytes(20, "big"))


A, B, C, D = (address(n) for n in (10, 20, 30, 40))
SET = ValidatorSet.from_addresses([C, A, D, B])


def test_quorum_and_max_faulty_match_qbft_values_for_one_to_ten_validators() -> None:
    sizes = range(1, 11)
    assert [max_faulty(n) for n in sizes] == [0, 0, 0, 1, 1, 1, 2, 2, 2, 3]
    assert [quorum(n) for n in sizes] == [1, 2, 2, 3, 4, 4, 5, 6, 6, 7]


@given(st.integers(1, 1_000))
def test_any_two_quorums_share_at_least_one_honest_validator(
    n: int,
) -> None:
    f = max_faulty(n)
    assert 2 * quorum(n) - n > f
    assert n - f >= quorum(n)


def test_validator_set_requires_sorted_and_distinct_addresses() -> None:
    assert SET.addresses == (A, B, C, D)
    assert (len(SET), SET.quorum, SET.max_faulty) == (4, 3, 1)
    assert B in SET
    assert address(5) not in SET
    with pytest.raises(ValueError, match="distinct"):
        ValidatorSet.from_addresses([A, A])
    with pytest.raises(ValueError, match="distinct"):
        ValidatorSet((B, A))
    with pytest.raises(ValueError, match="at least one"):
        ValidatorSet(())


def test_proposer_role_moves_to_the_next_validator_each_block_and_round() -> None:
    assert [SET.proposer(A, r) for r in range(5)] == [B, C, D, A, B]
    assert SET.proposer(D, 0) == A
    assert SET.proposer(ZERO_ADDRESS, 0) == A
    assert SET.proposer(A, 2**64) == B


def test_validator_with_next_higher_address_proposes_after_a_removed_one() -> None:
    assert SET.proposer(address(25), 0) == C
    assert SET.proposer(address(25), 1) == D
    assert SET.proposer(address(99), 0) == A


def test_validator_set_digest_is_keccak_of_concatenated_addresses() -> None:
    assert SET.digest == keccak256(A + B + C + D)


# The validator contract: its artifact, its layout, and every way the set changes.

MEMBERS = ("v1", "v2", "v3", "v4")
FUNDED = (*MEMBERS, "new", "other")
CODE_SHA256 = "3a33ec4e8db4fad325b94f70b7145775b729fb8d865639e4718ecfc0da30699a"


def test_validator_contract_source_and_bytecode_hashes_are_pinned():
    """Existing networks have this code in their genesis, so changes must
    be deliberate.
    """
    artifact = json.loads(VALIDATORS_ARTIFACT_PATH.read_text())
    assert (
        artifact["source_sha256"]
        == hashlib.sha256(VALIDATORS_SOURCE_PATH.read_bytes()).hexdigest()
    )
    code = bytes.fromhex(artifact["deployed_bytecode"].removeprefix("0x"))
    assert hashlib.sha256(code).hexdigest() == CODE_SHA256


@pytest.mark.long
def test_validator_contract_artifact_matches_compiled_source():
    compiled = compile_vyper_source(VALIDATORS_SOURCE_PATH.read_text())
    assert json.loads(VALIDATORS_ARTIFACT_PATH.read_text()) == json.loads(
        json.dumps(compiled)
    )


def test_contract_storage_layout_matches_slots_the_node_reads():
    layout = validator_contract_artifact()["storage_layout"]
    assert layout["validators"]["slot"] == 0
    assert layout["validators"]["type"] == f"DynArray[address, {MAX_VALIDATORS}]"
    assert layout["minimum_size"]["slot"] == MIN_VALIDATORS_SLOT


class Registry:
    """A test chain that runs the validator contract."""

    def __init__(self, directory: Path, minimum: int = 1) -> None:
        self.executor = PyEvmExecutor(
            directory,
            genesis_for(FUNDED, MEMBERS, ConsensusConfig(min_validators=minimum)),
        )
        self.chain = LocalChain(
            self.executor,
            genesis_for(FUNDED, MEMBERS, ConsensusConfig(min_validators=minimum)),
        )

    def send(self, word: str, function: str, *arguments: str) -> str:
        """Call the function in a new block. Return the revert reason, or ""
        on success.
        """
        data = encode(function, *arguments)
        _, receipt = self.chain.send(
            word, Draft(VALIDATOR_CONTRACT_ADDRESS, data=data, gas=10**6)
        )
        return "" if receipt.succeeded else self.reason(word, data)

    def together(self, *calls: tuple[str, ...]) -> list[bool]:
        """Send all calls in one block and return whether each succeeded."""
        raws = []
        for word, function, *arguments in calls:
            nonce = self.chain.view().nonce(address_of(word))
            data = encode(function, *arguments)
            draft = Draft(VALIDATOR_CONTRACT_ADDRESS, nonce, data, gas=10**6)
            raws.append(draft.sign(word))
        receipts = self.chain.add(*raws).receipts
        return [decode_receipt(raw).succeeded for raw in receipts]

    def reason(self, word: str, data: bytes) -> str:
        """Return the revert reason of the call on the current state."""
        call = Call(address_of(word), VALIDATOR_CONTRACT_ADDRESS, data)
        output = self.chain.view().call(call, self.chain.env(), {}).output
        return str(abi_decode(["string"], output[4:])[0])

    def read(self, function: str, *arguments: str) -> object:
        entry = entry_of(function)
        call = Call(bytes(20), VALIDATOR_CONTRACT_ADDRESS, encode(function, *arguments))
        result = self.chain.view().call(call, self.chain.env(), {})
        assert not result.error
        types = [item["type"] for item in entry["outputs"]]
        return abi_decode(types, result.output)[0]

    @property
    def members(self) -> set[str]:
        """Return the set as the node reads it, asserting that all other views agree."""
        slots = read_validators(
            lambda n: self.chain.view().slot(VALIDATOR_CONTRACT_ADDRESS, n)
        )
        assert slots is not None
        assert list(slots) == sorted(slots)
        assert [bytes.fromhex(a[2:]) for a in self.read("get_validators")] == list(
            slots
        )
        return {word for word in FUNDED if address_of(word) in slots}


def entry_of(function: str) -> dict:
    return next(
        item
        for item in validator_contract_artifact()["abi"]
        if item.get("name") == function
    )


def encode(function: str, *words: str) -> bytes:
    entry = entry_of(function)
    types = [item["type"] for item in entry["inputs"]]
    values = [address_of(word) for word in words]
    return function_abi_to_4byte_selector(entry) + abi_encode(types, values)


@pytest.fixture
def registry(tmp_path):
    registry = Registry(tmp_path)
    yield registry
    registry.executor.close()


def admit_new(registry: Registry) -> None:
    assert registry.send("v1", "propose", "new") == ""
    assert registry.send("v2", "vote_for", "new") == ""
    assert registry.send("v3", "vote_for", "new") == ""
    assert registry.send("new", "accept") == ""


def test_candidate_becomes_a_validator_only_by_confirming_after_a_quorum_vote(registry):
    assert registry.read("quorum") == 3
    registry.send("v1", "propose", "new")
    registry.send("v2", "vote_for", "new")
    assert registry.send("new", "accept") == "no quorum yet"
    registry.send("v3", "vote_for", "new")
    assert registry.members == set(MEMBERS)
    assert registry.send("new", "accept") == ""
    assert registry.members == {*MEMBERS, "new"}
    assert registry.read("get_candidates") == ()


def test_executed_block_reports_the_new_validator_set(registry):
    admit_new(registry)
    header = registry.chain.header
    expected = tuple(sorted(address_of(word) for word in (*MEMBERS, "new")))
    executed = registry.chain.executor.execute(registry.chain.blocks[-1])
    assert executed.validators == expected
    assert header.extra_data != registry.chain.genesis.header.extra_data


def test_quorum_vote_removes_a_validator(registry):
    for word in ("v1", "v2"):
        assert registry.send(word, "vote_against", "v4") == ""
    assert registry.members == set(MEMBERS)
    assert registry.send("v3", "vote_against", "v4") == ""
    assert registry.members == {"v1", "v2", "v3"}


def test_validator_set_cannot_shrink_below_its_minimum_size(tmp_path):
    registry = Registry(tmp_path, minimum=4)
    registry.send("v1", "vote_against", "v4")
    registry.send("v2", "vote_against", "v4")
    assert registry.send("v3", "vote_against", "v4") == "the set would be too small"
    assert registry.members == set(MEMBERS)
    registry.executor.close()


def test_at_most_one_validator_set_change_per_block(registry):
    for candidate, proposer in (("new", "v1"), ("other", "v2")):
        registry.send(proposer, "propose", candidate)
        for word in {"v1", "v2", "v3"} - {proposer}:
            registry.send(word, "vote_for", candidate)
    assert registry.together(("new", "accept"), ("other", "accept")) == [True, False]
    assert registry.members == {*MEMBERS, "new"}
    assert registry.send("v4", "vote_for", "other") == ""
    assert registry.send("other", "accept") == ""
    assert registry.members == set(FUNDED)


def test_votes_of_removed_validator_stay_void_after_it_rejoins(registry):
    registry.send("v4", "propose", "new")
    for word in ("v1", "v2", "v3"):
        registry.send(word, "vote_against", "v4")
    assert registry.read("votes_on", "new") == 0
    registry.send("v1", "propose", "v4")
    for word in ("v2", "v3"):
        registry.send(word, "vote_for", "v4")
    assert registry.send("v4", "accept") == ""
    assert registry.members == set(MEMBERS)
    assert registry.read("votes_on", "new") == 0
    assert registry.send("v4", "vote_for", "new") == ""
    assert registry.read("votes_on", "new") == 1


def test_old_votes_do_not_count_when_a_removed_validator_is_proposed_again(registry):
    admit_new(registry)
    for word in ("v1", "v2", "v3", "v4"):
        registry.send(word, "vote_against", "new")
    assert registry.members == set(MEMBERS)
    registry.send("v1", "propose", "new")
    assert registry.read("votes_on", "new") == 1
    assert registry.send("new", "accept") == "no quorum yet"


def test_validator_can_retract_its_vote(registry):
    registry.send("v1", "propose", "new")
    registry.send("v2", "vote_for", "new")
    assert registry.send("v2", "retract", "new") == ""
    assert registry.read("votes_on", "new") == 1
    assert registry.send("v2", "retract", "new") == "no vote"


def test_only_the_nominee_can_cancel_a_validator_nomination_that_has_votes(registry):
    registry.send("v1", "propose", "new")
    assert registry.send("other", "drop", "new") == "still has votes"
    registry.send("v1", "retract", "new")
    assert registry.send("other", "drop", "new") == ""
    registry.send("v1", "propose", "other")
    assert registry.send("other", "drop", "other") == ""
    assert registry.read("get_candidates") == ()


@pytest.mark.parametrize(
    ("word", "function", "argument", "reason"),
    [
        ("new", "propose", "other", "only a validator proposes"),
        ("new", "vote_for", "other", "only a validator votes"),
        ("new", "vote_against", "v1", "only a validator votes"),
        ("v1", "propose", "v2", "already a validator"),
        ("v1", "vote_for", "new", "not proposed"),
        ("v1", "vote_against", "new", "not a validator"),
        ("v1", "drop", "new", "not proposed"),
    ],
)
def test_unauthorized_or_invalid_validator_contract_call_reverts_with_a_reason(
    registry, word, function, argument, reason
):
    assert registry.send(word, function, argument) == reason


def test_repeated_vote_or_proposal_for_a_candidate_is_rejected(registry):
    registry.send("v1", "propose", "new")
    assert registry.send("v1", "vote_for", "new") == "already voted"
    assert registry.send("v2", "propose", "new") == "already proposed: vote for it"
    assert registry.send("v1", "propose", "other") == "your last candidate still waits"
    assert registry.send("other", "accept") == "not proposed"


def test_malformed_contract_storage_yields_no_validator_set():
    words = [int.from_bytes(address_of(word), "big") for word in MEMBERS]
    good = dict(enumerate([len(words), *sorted(words)]))
    assert read_validators(lambda slot: good.get(slot, 0)) is not None
    for change in ({0: 0}, {0: 65}, {1: 0}, {1: 1 << 160}, {2: good[3]}, {0: 5}):
        bad = good | change
        assert read_validators(lambda slot, bad=bad: bad.get(slot, 0)) is None
