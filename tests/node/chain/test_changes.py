"""Tests of the settings contract and of how nodes read it."""

import hashlib
import json
from dataclasses import replace
from pathlib import Path

import pytest
from eth_abi import decode as abi_decode

from chandlery.node.chain.changes import (
    CREATE2_DEPLOYER,
    CREATE2_SALT,
    MAX_SETTINGS_CHANGES,
    MIN_ACTIVATION_DELAY_BLOCKS,
    SETTINGS_CONTRACT_ADDRESS,
    SETTINGS_CONTRACT_CODE_HASH,
    ChainSettingsChange,
    ReleaseTooOld,
    SettingsSchedule,
    active_hardfork_from_storage,
    read_settings_changes,
    settings_changes_from_storage,
)
from chandlery.node.chain.contract.build import (
    CONTRACT_SOURCE_PATHS,
    compile_vyper_source,
)
from chandlery.node.chain.contracts import (
    VALIDATOR_CONTRACT_ADDRESS,
    predeploys,
    settings_contract_code,
    settings_contract_initcode,
)
from chandlery.node.chain.hardforks import ForkActivation, Hardfork
from chandlery.node.execution.executor import Call
from chandlery.node.execution.pyevm import PyEvmExecutor
from chandlery.node.primitives.keccak import keccak256
from tests.node.execution.local_chain import PRAGUE, LocalChain, genesis_for
from tests.node.execution.signing import Draft, address_of

MEMBERS = ("v1", "v2", "v3", "v4")
CONSENSUS = PRAGUE
LATER = ChainSettingsChange.from_consensus_config(CONSENSUS, 40)._replace(
    gas_limit=60_000_000
)
WANT = keccak256(b"want(uint256)")[:4]
SOURCE = next(path for path in CONTRACT_SOURCE_PATHS if path.name == "Changes.vy")


STORED = json.loads(SOURCE.with_suffix(".json").read_text())


@pytest.mark.long
def test_settings_contract_artifact_matches_compiled_source():
    compiled = compile_vyper_source(SOURCE.read_text())
    assert json.loads(json.dumps(compiled)) == STORED


def test_compiled_settings_contract_has_expected_source_hash_and_storage_slot():
    """Any change to the bytecode would change the contract's address."""
    source = hashlib.sha256(SOURCE.read_bytes()).hexdigest()
    assert STORED["source_sha256"] == source
    schedule = STORED["storage_layout"]["schedule"]
    assert schedule["slot"] == 0
    assert schedule["type"] == f"DynArray[uint256, {MAX_SETTINGS_CHANGES}]"


def test_settings_contract_address_is_its_create2_address():
    made_of = (
        b"\xff"
        + CREATE2_DEPLOYER
        + CREATE2_SALT
        + keccak256(settings_contract_initcode())
    )
    assert keccak256(made_of)[12:] == SETTINGS_CONTRACT_ADDRESS
    assert keccak256(settings_contract_code()) == SETTINGS_CONTRACT_CODE_HASH
    assert CREATE2_DEPLOYER in {contract.address for contract in predeploys()}


class Votes:
    """A test chain on which a transaction has deployed the settings contract."""

    def __init__(self, directory: Path) -> None:
        genesis = genesis_for((*MEMBERS, "new"), MEMBERS, CONSENSUS)
        self.executor = PyEvmExecutor(directory, genesis)
        self.chain = LocalChain(self.executor, genesis)
        data = CREATE2_SALT + settings_contract_initcode()
        _, receipt = self.chain.send(
            "new", Draft(CREATE2_DEPLOYER, data=data, gas=2_000_000)
        )
        assert receipt.succeeded

    def want(self, word: str, change: ChainSettingsChange | int) -> str:
        """Vote in a new block. Return the revert reason, or "" on success."""
        number = change if isinstance(change, int) else change.as_storage_word
        data = WANT + number.to_bytes(32, "big")
        draft = Draft(SETTINGS_CONTRACT_ADDRESS, data=data, gas=2_000_000)
        _, receipt = self.chain.send(word, draft)
        if receipt.succeeded:
            return ""
        call = Call(address_of(word), SETTINGS_CONTRACT_ADDRESS, data)
        output = self.chain.view().call(call, self.chain.env(), {}).output
        return str(abi_decode(["string"], output[4:])[0])

    def about(self, word: str, function: str, subject: str) -> None:
        """Send a vote about a validator."""
        data = keccak256(f"{function}(address)".encode())[:4]
        data += address_of(subject).rjust(32, b"\0")
        draft = Draft(VALIDATOR_CONTRACT_ADDRESS, data=data, gas=10**6)
        assert self.chain.send(word, draft)[1].succeeded

    def grow(self, height: int) -> None:
        while self.chain.header.number < height:
            self.chain.add()

    @property
    def changes(self) -> tuple[ChainSettingsChange, ...]:
        return read_settings_changes(self.chain.view())


@pytest.fixture
def votes(tmp_path):
    votes = Votes(tmp_path)
    yield votes
    votes.executor.close()


def test_consensus_settings_change_is_scheduled_when_a_quorum_votes_for_it(votes):
    assert votes.want("v1", LATER) == ""
    assert votes.want("v2", LATER._replace(gas_limit=50_000_000)) == ""
    assert votes.want("v3", LATER) == ""
    assert votes.changes == ()
    assert votes.want("v2", LATER) == ""
    assert votes.changes == (LATER,)
    assert votes.want("v4", LATER) == ""
    assert votes.changes == (LATER,)


def test_later_quorum_vote_replaces_or_cancels_a_pending_settings_change(votes):
    sooner = LATER._replace(gas_limit=20_000_000, height=35)
    for change in (LATER, sooner, 0, LATER):
        for word in MEMBERS[:3]:
            assert votes.want(word, change) == ""
        assert votes.changes == ((change,) if change else ())
    votes.grow(40)
    again = LATER._replace(height=70)
    for word in MEMBERS[1:]:
        assert votes.want(word, again) == ""
    assert votes.changes == (LATER, again), "what is in force stays"


def test_only_votes_of_current_validators_count_toward_a_settings_change(votes):
    assert votes.want("new", LATER) == "only a validator votes"
    votes.want("v4", LATER)
    for word in MEMBERS[:3]:
        votes.about(word, "vote_against", "v4")
    votes.want("v1", LATER)
    assert votes.changes == (), "one of three: v4 has left"
    votes.about("v1", "propose", "v4")
    for word in ("v2", "v3"):
        votes.about(word, "vote_for", "v4")
    data = keccak256(b"accept()")[:4]
    accept = Draft(VALIDATOR_CONTRACT_ADDRESS, data=data, gas=10**6)
    assert votes.chain.send("v4", accept)[1].succeeded
    votes.want("v2", LATER)
    assert votes.changes == (), "what v4 wanted in its earlier term is void"
    votes.want("v4", LATER)
    assert votes.changes == (LATER,)


@pytest.mark.parametrize(
    ("wrong", "reason"),
    [
        ({"height": MIN_ACTIVATION_DELAY_BLOCKS + 1}, "too soon"),
        ({"height": 0}, "too soon"),
        ({"gas_limit": 4_999_999}, "gas limit: at least 5000000"),
        ({"gas_limit": 10**12}, "gas limit: more than a round can execute"),
        ({"empty_block_period_ms": 0}, "empty block period: 100 to 3600000 ms"),
        (
            {"empty_block_period_ms": 86_400_000},
            "empty block period: 100 to 3600000 ms",
        ),
        (
            {"min_block_interval_ms": 0},
            "block interval: 1 ms to the empty block period",
        ),
        (
            {"min_block_interval_ms": 5_001},
            "block interval: 1 ms to the empty block period",
        ),
        ({"round_timeout_ms": 99}, "round timeout: 100 to 60000 ms"),
        ({"round_timeout_ms": 60_001}, "round timeout: 100 to 60000 ms"),
        ({"fork": Hardfork.CANCUN}, "hard fork: prague or later"),
    ],
)
def test_vote_for_invalid_settings_is_rejected(votes, wrong, reason):
    assert votes.want("v1", LATER._replace(**wrong)) == reason


def test_vote_with_malformed_change_encoding_is_rejected(votes):
    assert votes.want("v1", LATER.as_storage_word | 1 << 240) == "no change"


def test_hardfork_downgrade_is_rejected(votes):
    later = LATER._replace(fork=Hardfork.OSAKA, height=30)
    for word in MEMBERS[:3]:
        votes.want(word, later)
    votes.grow(30)
    back = LATER._replace(height=60)
    assert [votes.want(word, back) for word in MEMBERS[:2]] == ["", ""]
    assert votes.want("v3", back) == "hard fork: never back"


def test_consensus_settings_change_applies_from_its_height_until_the_next_one():
    third = LATER._replace(round_timeout_ms=4_000, gas_limit=5_000_000, height=90)
    schedule = SettingsSchedule(CONSENSUS, (LATER, third))
    assert schedule.settings_at(39) == CONSENSUS
    assert (
        schedule.settings_at(40)
        == replace(CONSENSUS, gas_limit=60_000_000)
        == schedule.settings_at(89)
    )
    now = schedule.settings_at(90)
    assert (now.gas_limit, now.round_timeout_ms) == (5_000_000, 4_000)
    assert now.build_time_ms == 2 * CONSENSUS.build_time_ms, "its part of a round"
    assert [schedule.next_change_after(height) for height in (39, 40, 90)] == [
        LATER,
        third,
        None,
    ]


def test_scheduled_hardfork_activates_exactly_at_its_block_height():
    osaka = LATER._replace(fork=Hardfork.OSAKA, height=60)
    changes = (LATER, osaka, osaka._replace(gas_limit=5_000_000, height=90))
    words = (len(changes), *(change.as_storage_word for change in changes))
    schedule = SettingsSchedule(CONSENSUS, changes)
    for height in (1, 39, 40, 59, 60, 89, 90, 1_000):
        fork = schedule.settings_at(height).initial_evm_rules.fork
        assert fork == (Hardfork.OSAKA if height >= 60 else Hardfork.PRAGUE)
        # Executors derive the same fork from one or two storage slots.
        assert active_hardfork_from_storage(words.__getitem__, height) in (fork, None)
    assert active_hardfork_from_storage(words.__getitem__, 39) is None
    assert active_hardfork_from_storage(words.__getitem__, 60) == Hardfork.OSAKA
    assert schedule.hardfork_activations == (
        ForkActivation(0, "prague"),
        ForkActivation(60, "osaka"),
    )
    assert (
        ChainSettingsChange.from_consensus_config(schedule.settings_at(60), 70).fork
        == Hardfork.OSAKA
    )


def test_unknown_hardfork_raises_an_error_only_at_its_activation_height():
    schedule = SettingsSchedule(CONSENSUS, (LATER._replace(fork=77),))
    assert schedule.settings_at(39) == CONSENSUS
    with pytest.raises(ReleaseTooOld, match=r"block 40 .* fork 77"):
        schedule.settings_at(40)


def test_settings_change_round_trips_through_an_evm_storage_word_and_json():
    assert ChainSettingsChange.decode(LATER.as_storage_word) == LATER
    assert (
        ChainSettingsChange.from_json(json.loads(json.dumps(LATER.to_json()))) == LATER
    )
    strange = LATER._replace(fork=77)
    assert ChainSettingsChange.from_json(strange.to_json()) == strange
    with pytest.raises(ValueError, match="40 bits"):
        _ = LATER._replace(gas_limit=1 << 40).as_storage_word


def test_settings_changes_are_not_read_from_a_contract_with_unexpected_code():
    class Foreign:
        def code(self, _):
            return b"\x60"

        def slot(self, _, slot):
            return LATER.as_storage_word if slot else 1

    assert read_settings_changes(Foreign()) == ()
    assert settings_changes_from_storage(lambda slot: Foreign().slot(b"", slot)) == (
        LATER,
    )
