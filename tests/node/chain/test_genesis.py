"""Tests of creating, validating and continuing genesis files."""

import json
from collections.abc import Callable
from copy import deepcopy
from dataclasses import replace
from typing import Any

import pytest

from chandlery.node.chain.contracts import (
    MAX_VALIDATORS,
    VALIDATOR_CONTRACT_ADDRESS,
    predeploys,
    read_validators,
)
from chandlery.node.chain.genesis import (
    INITIAL_BASE_FEE,
    ConsensusConfig,
    Genesis,
    GenesisError,
    make_genesis,
    parse_genesis,
)
from chandlery.node.chain.genesis_state import GenesisAccount, compute_state_root
from chandlery.node.chain.hardforks import ForkActivation
from chandlery.node.chain.proofs import (
    ProofInvalid,
    UntrustedChainRestart,
    ValidatorSetChange,
    verify_finality,
)
from chandlery.node.chain.validators import (
    ChainRestartRecord,
    ValidatorSet,
    validators_after_chain_restart,
)
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.primitives.trie import EMPTY_TRIE_ROOT
from chandlery.node.primitives.types import Address, Hash32
from tests.node.chain.made_chain import FIRST, KEYS, RECORD, MadeChain, continued_chain
from tests.node.chain.test_proofs import certified, change
from tests.node.execution.local_chain import PRAGUE

MEMBERS = [Address(bytes([n]) * 20) for n in (1, 2, 3, 4)]
RICH = Address(b"\x77" * 20)
STORAGE = {0: 4} | {
    position: int.from_bytes(member, "big")
    for position, member in enumerate(MEMBERS, start=1)
}
GENESIS = Genesis(
    chain_id=7_001,
    consensus=ConsensusConfig(),
    alloc={
        VALIDATOR_CONTRACT_ADDRESS: GenesisAccount(
            nonce=1, code=b"\xfe", storage=STORAGE
        ),
        RICH: GenesisAccount(balance=10**24),
    },
    timestamp=1_700_000_000,
    base_fee_per_gas=7,
)


def edited(change: Callable[[dict[str, Any]], object]) -> str:
    """Return the genesis JSON after applying `change`."""
    data = json.loads(json.dumps(GENESIS.to_json()))
    change(data)
    return json.dumps(data)


def test_genesis_round_trips_through_json() -> None:
    again = parse_genesis(json.dumps(GENESIS.to_json()))
    assert again.digest == GENESIS.digest
    assert again == GENESIS
    assert again.to_json() == GENESIS.to_json()


def test_optional_setting_left_at_its_default_does_not_change_the_genesis_hash() -> (
    None
):
    assert "allow_unprotected_txs" not in GENESIS.to_json()["config"]["qbft"]
    first = "f8ec11469ac9f801156c13f20d0993fbafd80618e47890d45dae664b4bd529db"
    assert keccak256(PRAGUE.canonical_json()).hex() == first
    allowing = replace(GENESIS, consensus=ConsensusConfig(allow_unprotected_txs=True))
    assert allowing.digest != GENESIS.digest
    assert parse_genesis(json.dumps(allowing.to_json())) == allowing


def test_genesis_validators_are_read_from_contract_storage() -> None:
    assert list(GENESIS.validators.addresses) == MEMBERS
    assert GENESIS.header.extra_data == GENESIS.validators.digest


@pytest.mark.parametrize(
    "name",
    [
        "gathering_ms",
        "min_block_interval_ms",
        "empty_block_period_ms",
        "round_timeout_ms",
        "round_timeout_cap_factor",
        "max_clock_drift_s",
        "max_block_bytes",
        "build_time_ms",
        "min_validators",
    ],
)
def test_genesis_hash_covers_every_consensus_setting(name: str) -> None:
    value = getattr(GENESIS.consensus, name)
    other = replace(GENESIS.consensus, **{name: value + 1})
    assert replace(GENESIS, consensus=other).digest != GENESIS.digest


def test_genesis_hash_covers_forks_balances_and_zero_base_fee() -> None:
    forks = replace(GENESIS.consensus, fork_schedule=(ForkActivation(0, "prague"),) * 2)
    free = replace(GENESIS.consensus, zero_base_fee=True)
    richer = {**GENESIS.alloc, RICH: GenesisAccount(balance=1)}
    digests = [
        replace(GENESIS, consensus=forks).digest,
        replace(GENESIS, consensus=free).digest,
        replace(GENESIS, alloc=richer).digest,
        GENESIS.digest,
    ]
    assert len(set(digests)) == 4


def test_genesis_prev_randao_is_the_hash_of_the_consensus_settings() -> None:
    assert GENESIS.header.prev_randao == keccak256(GENESIS.consensus.canonical_json())


def test_empty_allocation_has_empty_trie_root() -> None:
    assert compute_state_root({}) == EMPTY_TRIE_ROOT


def test_state_root_of_one_account_matches_reference_trie() -> None:
    """The root of one funded account matches that of any Ethereum client."""
    from trie import HexaryTrie

    account = GenesisAccount(balance=1)
    trie = HexaryTrie({})
    empty_code = keccak256(b"")
    fields = b"\x80\x01\xa0" + EMPTY_TRIE_ROOT + b"\xa0" + empty_code
    trie[keccak256(RICH)] = b"\xf8" + bytes([len(fields)]) + fields
    assert compute_state_root({RICH: account}) == trie.root_hash


TYPED = "0xf39Fd6e51aad88F6F4ce6aB8827279cffFb92266"
EDITS: dict[str, tuple[Callable[[dict[str, Any]], object], str]] = {
    "a timer": (
        lambda d: d["config"]["qbft"].update(round_timeout_ms=1),
        "mixHash does not match",
    ),
    "the set's hash": (
        lambda d: d.update(extraData="0x" + "00" * 32),
        "extraData does not match",
    ),
    "an unknown setting": (
        lambda d: d["config"]["qbft"].update(colour="red"),
        "colour",
    ),
    "a missing setting": (lambda d: d["config"].pop("qbft"), "qbft"),
    "no contract": (
        lambda d: d.update(alloc={}),
        "names no validators",
    ),
    "a bad address": (lambda d: d["alloc"].update({"0x12": {}}), "20 bytes"),
    "an unknown fork": (
        lambda d: (
            d.pop("mixHash"),
            d["config"]["qbft"].update(fork_schedule=[{"height": 0, "fork": "x"}]),
        ),
        "unknown fork",
    ),
    "forks out of order": (
        lambda d: (
            d.pop("mixHash"),
            d["config"]["qbft"].update(fork_schedule=[{"height": 5, "fork": "prague"}]),
        ),
        "must start at height 0",
    ),
}


EDITS |= {
    "a number that is none": (lambda d: d["config"].update(chainId=4.99), "chainId"),
    "a flag as a number": (lambda d: d["config"].update(chainId=True), "chainId"),
    "grouped digits": (
        lambda d: d.update(timestamp="1_000"),
        "timestamp: expected a whole",
    ),
    "a negative number": (lambda d: d.update(timestamp=-1), "timestamp"),
    "a flag as text": (
        lambda d: d["config"]["qbft"].update(zero_base_fee="false"),
        "zero_base_fee: expected true or false",
    ),
    "a timer with its unit": (
        lambda d: d["config"]["qbft"].update(gathering_ms="40ms"),
        "gathering_ms: expected a whole number",
    ),
    "a misspelt setting": (
        lambda d: d["config"]["qbft"].update(gatherin_ms=40),
        "'gatherin_ms'; did you mean 'gathering_ms'",
    ),
    "a misspelt field": (
        lambda d: d.update(timestmp=d.pop("timestamp")),
        "missing.*'timestmp'",
    ),
    "a misspelt balance": (
        lambda d: d["alloc"].update({"0x" + "12" * 20: {"balence": "0x1"}}),
        "'balence'; did you mean 'balance'",
    ),
    "a digit less": (lambda d: d["alloc"].update({"0x" + "1" * 39: {}}), "not 39"),
    "a wrong digit": (
        lambda d: d["alloc"].update({TYPED[:-1] + "7": {}}),
        "mistyped.*EIP-55",
    ),
    "an address twice": (
        lambda d: d["alloc"].update({TYPED: {}, TYPED.lower(): {}}),
        "is listed twice",
    ),
}


@pytest.mark.parametrize("edit", EDITS)
def test_genesis_file_with_an_invalid_or_inconsistent_field_is_rejected(
    edit: str,
) -> None:
    change, expected = EDITS[edit]
    with pytest.raises(GenesisError, match=expected):
        parse_genesis(edited(change))


@pytest.mark.parametrize(
    "text", ["", "[]", "{}", "null", '{"config": 3}', '{"config": {"qbft": 3}}', "\x00"]
)
def test_malformed_genesis_file_is_rejected(text: str) -> None:
    with pytest.raises(GenesisError, match="genesis file"):
        parse_genesis(text)


def test_top_level_gas_limit_in_a_genesis_file_is_ignored_with_a_warning(
    caplog: pytest.LogCaptureFixture,
) -> None:
    changed = parse_genesis(edited(lambda d: d.update(gasLimit="0x1")))
    assert changed == parse_genesis(edited(lambda d: None))
    assert "gasLimit is ignored" in caplog.text


def test_geth_genesis_file_is_rejected_as_from_another_client() -> None:
    geth = {"config": {"chainId": 1337, "londonBlock": 0}, "alloc": {}}
    with pytest.raises(GenesisError, match=r"mine\.json: it is .* another client"):
        parse_genesis(json.dumps(geth), "mine.json")


def test_alternative_number_and_address_formats_give_same_genesis_hash() -> None:
    def change(data: dict[str, Any]) -> None:
        data["config"]["chainId"] = "7001"
        data["config"]["qbft"]["gathering_ms"] = 40.0
        data["timestamp"] = GENESIS.timestamp
        data["alloc"] = {at[2:].lower(): told for at, told in data["alloc"].items()}

    assert parse_genesis(edited(change)).digest == GENESIS.digest


def test_genesis_file_with_too_deeply_nested_json_is_rejected() -> None:
    with pytest.raises(GenesisError, match="genesis file"):
        parse_genesis("[" * 100_000 + "]" * 100_000)


# --- reading the set from storage ---


def test_validator_set_is_read_from_consecutive_storage_slots() -> None:
    asked: list[int] = []

    def slot(position: int) -> int:
        asked.append(position)
        return STORAGE.get(position, 0)

    assert read_validators(slot) == tuple(MEMBERS)
    assert asked == [0, 1, 2, 3, 4]


@pytest.mark.parametrize(
    "storage",
    [
        {},
        {0: MAX_VALIDATORS + 1},
        {0: 2**256 - 1},
        {0: 2, 1: 7},
        {0: 2, 1: 7, 2: 7},
        {0: 2, 1: 8, 2: 7},
        {0: 1, 1: 0},
        {0: 1, 1: 1 << 160},
    ],
    ids=["empty", "large", "huge", "missing", "twice", "order", "zero", "no address"],
)
def test_reading_validators_from_malformed_contract_storage_returns_none(
    storage: dict[int, int],
) -> None:
    assert read_validators(lambda position: storage.get(position, 0)) is None


def test_validator_set_of_maximum_size_is_read() -> None:
    full = {0: MAX_VALIDATORS} | {n: n for n in range(1, MAX_VALIDATORS + 1)}
    found = read_validators(lambda position: full[position])
    assert found is not None
    assert len(found) == MAX_VALIDATORS


# The contents of a new genesis, and its round trip through a file

VALIDATORS = [Address(bytes((n,)) * 20) for n in (3, 1, 2)]


def made(**changes):
    arguments = {
        "chain_id": 7001,
        "validators": VALIDATORS,
        "balances": {RICH: 5},
        "consensus": ConsensusConfig(),
        "timestamp": 1_700_000_000,
    } | changes
    return make_genesis(**arguments)


def test_new_genesis_contains_balances_validators_and_system_contracts():
    genesis = made(exact_predeploys=True)
    assert genesis.alloc[RICH].balance == 5
    assert genesis.validators.addresses == tuple(sorted(VALIDATORS))
    assert genesis.base_fee_per_gas == INITIAL_BASE_FEE
    for entry in predeploys():
        assert genesis.alloc[entry.address].code == entry.code
    assert genesis.alloc[VALIDATOR_CONTRACT_ADDRESS].code


def test_genesis_includes_the_standard_create2_deployer():
    deployer = Address(bytes.fromhex("4e59b44847b379578588920ca78fbf26c0b4956c"))
    code = next(p.code for p in predeploys() if p.address == deployer)
    assert keccak256(code).hex() == (
        "2fa86add0aed31f33a762c9d88e807c475bd51d0f52bd0955754b2608f7e4989"
    )


def test_genesis_creation_is_deterministic():
    genesis = made()
    assert made().digest == genesis.digest
    assert made(validators=VALIDATORS[::-1]).digest == genesis.digest
    assert parse_genesis(json.dumps(genesis.to_json())).digest == genesis.digest
    assert made(chain_id=7001, timestamp=1).digest != genesis.digest


def test_free_gas_genesis_has_zero_base_fee():
    assert made(consensus=ConsensusConfig(zero_base_fee=True)).base_fee_per_gas == 0


@pytest.mark.parametrize(
    ("changes", "says"),
    [
        ({"validators": []}, "1 to 64"),
        ({"validators": [VALIDATORS[0]] * 2}, "twice"),
        ({"validators": [Address(bytes(20))]}, "zero address"),
        ({"consensus": ConsensusConfig(min_validators=4)}, "min_validators is 4"),
        ({"consensus": ConsensusConfig(min_validators=0)}, "min_validators is 0"),
        ({"balances": {VALIDATOR_CONTRACT_ADDRESS: 1}}, "system contract"),
    ],
)
def test_genesis_creation_rejects_invalid_arguments(changes, says):
    with pytest.raises(GenesisError, match=says):
        made(**changes)


# The surviving validators restart the chain, and other nodes need their record.

LEFT, LOST = FIRST[:2], FIRST[2:]


@pytest.fixture
def chain() -> MadeChain:
    """Return a chain with blocks 1-2 from four validators and 3-5 from two of them."""
    return continued_chain()


def record_of(chain: MadeChain) -> ChainRestartRecord:
    left = ValidatorSet.from_addresses([key.address for key in LEFT])
    lost = tuple(sorted(key.address for key in LOST))
    parent = chain.header(2)
    return ChainRestartRecord(chain.genesis.digest, 2, parent.digest, left, lost)


def test_emergency_validator_change_verifies_only_if_the_genesis_file_lists_it(
    chain: MadeChain,
) -> None:
    changes = [change(chain, 3)]
    with pytest.raises(ProofInvalid):
        verify_finality(certified(chain, 5), changes, chain.genesis)
    record = record_of(chain)
    genesis = replace(chain.genesis, chain_restarts=(record,))
    assert verify_finality(certified(chain, 5), changes, genesis) == record.validators
    assert verify_finality(certified(chain, 3), [], genesis) == record.validators
    assert len(verify_finality(certified(chain, 2), [], genesis)) == 4


def test_proof_across_emergency_validator_change_fails_until_user_accepts_it(
    chain: MadeChain,
) -> None:
    changes = [change(chain, 2)]
    for number in (3, 5):
        block = certified(chain, number)
        with pytest.raises(
            UntrustedChainRestart, match=f"after block 2 .* 2 of 4 .*{RECORD}"
        ):
            verify_finality(block, changes, chain.genesis)
        digest = Hash32(bytes.fromhex(RECORD[2:]))
        for told in (
            replace(chain.genesis, trusted_chain_restart_hashes=frozenset([digest])),
            replace(chain.genesis, chain_restarts=(record_of(chain),)),
        ):
            assert len(verify_finality(block, changes, told)) == 2
        others = replace(
            chain.genesis,
            trusted_chain_restart_hashes=frozenset([chain.genesis.digest]),
        )
        with pytest.raises(UntrustedChainRestart):
            verify_finality(block, changes, others)


@pytest.mark.parametrize("left", [FIRST[:3], [FIRST[0], KEYS[5]]])
def test_emergency_validator_change_with_invalid_members_is_rejected(
    chain: MadeChain, left: list[PrivateKey]
) -> None:
    members = ValidatorSet.from_addresses([key.address for key in left]).addresses
    changes = [ValidatorSetChange(certified(chain, 2), members)]
    with pytest.raises(ProofInvalid, match="do not match its header"):
        verify_finality(certified(chain, 3), changes, chain.genesis)


def test_recording_an_emergency_validator_change_keeps_the_genesis_hash(
    chain: MadeChain,
) -> None:
    import json

    record = record_of(chain)
    told = replace(chain.genesis, chain_restarts=(record,)).to_json()
    found = parse_genesis(json.dumps(told))
    assert found.chain_restarts == (record,)
    assert found.digest == chain.genesis.digest
    assert (
        validators_after_chain_restart(found.chain_restarts, 2, record.parent)
        == record.validators
    )
    assert validators_after_chain_restart(found.chain_restarts, 2, found.digest) is None
    told["config"]["continued"][0]["storage"]["0x0"] = "0x1"
    with pytest.raises(GenesisError, match="the file was edited"):
        parse_genesis(json.dumps(told))


def test_hash_of_an_emergency_validator_change_covers_every_field(
    chain: MadeChain,
) -> None:
    record = record_of(chain)
    others = [
        replace(record, height=3),
        replace(record, parent=chain.header(1).digest),
        replace(record, lost=record.lost[:1]),
        replace(record, genesis_hash=record.parent),
    ]
    assert len({one.digest for one in (record, *others)}) == 5


def test_emergency_validator_change_puts_the_new_set_in_contract_storage(
    chain: MadeChain,
) -> None:
    record = record_of(chain)
    words = record.validator_contract_storage
    assert read_validators(lambda slot: words[slot]) == record.validators.addresses
    assert [words[slot] for slot in (3, 4)] == [0, 0], "those that are lost"


def test_edited_copy_of_the_accounts_gets_its_own_state_root() -> None:
    root = GENESIS.header.state_root
    alloc = deepcopy(GENESIS.alloc)
    alloc[RICH] = GenesisAccount(balance=1)
    assert replace(GENESIS, alloc=alloc).header.state_root != root
