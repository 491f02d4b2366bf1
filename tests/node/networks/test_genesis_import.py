"""Tests of other clients' genesis files, the predeploys, and large initial states."""

import json
from hashlib import sha256

import pytest

from chandlery.common.documents import UnreadableInputError
from chandlery.node.chain import genesis as genesis_module
from chandlery.node.chain import genesis_state
from chandlery.node.chain.contracts import padded_predeploys, predeploys
from chandlery.node.chain.genesis import ConsensusConfig, load_genesis
from chandlery.node.chain.genesis_state import GenesisAccount
from chandlery.node.networks.alloc import describe_import, read_alloc
from chandlery.node.networks.founding import FoundingValidator, build_founding_genesis
from chandlery.node.networks.layout import NetworkPlan, create_network
from tests.commands import called
from tests.common.wording import mentions
from tests.node.execution.local_chain import PRAGUE

DEVELOPER = b"\x34" * 20
SECRET = "5e" * 32


def test_predeploys_have_the_code_that_the_transactions_in_their_eips_deploy():
    assert [sha256(entry.code).hexdigest() for entry in predeploys()[:4]] == [
        "cb7bd3e115730f7d57c15cd892880ed517ff4421bf43dfc7591198868fffe31d",  # 4788
        "41cd74981e0201f79ebca054c4e8102a7e6faa28ce015d0048ab2250c1222c67",  # 2935
        "22ac79b68752353c9bfbc6213fee1ec168df0f5abd2336c9ec239fc324e370b7",  # 7002
        "99e3d84dc4a4440c78a64619a2b451c08654cc83b44441585cb6db159478d661",  # 7251
    ]


def test_founders_derive_the_same_genesis_hash_as_with_earlier_releases():
    founders = [FoundingValidator(b"\x11" * 20, "a:1")]
    genesis = build_founding_genesis(founders, 1_800_000_000, 7101, {}, PRAGUE)
    assert (
        genesis.digest.hex()
        == "3f5a858138960b3cde31330bec73f488a2f19c1695c0ed8e3879f1c7e5de5a6e"
    )


def import_genesis(folder, contracts, *options):
    alloc = {entry.address.hex(): {"code": entry.code.hex()} for entry in contracts}
    alloc[DEVELOPER.hex()] = {"balance": hex(2**256 - 9), "privateKey": SECRET}
    alloc["56" * 20] = {"balance": "0"}
    config = {"chainId": 1337, "zeroBaseFee": True, "qbft": {"blockperiodseconds": 2}}
    config["contractSizeLimit"] = 2**31 - 1
    path = folder / "besu.json"
    path.write_text(json.dumps({"config": config, "extraData": SECRET, "alloc": alloc}))
    options += ("--alloc", str(path), "--validators", "1", "--json")
    done = called("init", str(folder / "net"), *options)
    assert done.returncode == 0, done.stderr
    assert len(json.loads(done.stdout)) == 1
    return done.stderr


@pytest.mark.parametrize("contracts", [predeploys(), padded_predeploys()])
def test_import_reports_what_it_took_and_what_it_ignored(tmp_path, contracts):
    report = import_genesis(tmp_path, contracts)
    assert mentions(report, "imported accounts: 1", "empty accounts: 1", "extraData")
    assert mentions(report, "--chain-id 1337", "--zero-base-fee", "--block-time 2")
    assert "--code-size-limit 2147483647" in report
    assert "--hardfork prague" in report
    assert SECRET not in report
    assert "Warning" not in report
    alloc = load_genesis(tmp_path / "net").alloc
    assert alloc[DEVELOPER].balance == 2**256 - 9
    for entry in predeploys():
        assert alloc[entry.address].code == entry.code
        assert entry.address.hex() in report


def test_setting_that_an_option_applies_is_not_reported_as_ignored(tmp_path):
    options = ("--chain-id", "1337", "--zero-base-fee", "--block-time", "2")
    report = import_genesis(tmp_path, (), *options, "--code-size-limit", "2147483647")
    for key in ("chainId", "zeroBaseFee", "blockperiodseconds", "contractSizeLimit"):
        assert key not in report
    rules = load_genesis(tmp_path / "net").consensus.initial_evm_rules
    assert rules.max_code_bytes == 2**31 - 1


def read_and_describe(folder, document):
    (folder / "state.json").write_text(json.dumps(document))
    state = read_alloc(folder / "state.json")
    lines = describe_import(state, 1, ConsensusConfig())
    return state, " ".join(line.strip() for line in lines)


@pytest.mark.parametrize(
    ("fields", "origin"),
    [
        (
            {"block": {"number": "0x10e1", "timestamp": hex(1_800_000_000)}},
            "block 4,321 (2027-01-15 08:00:00 UTC)",
        ),
        ({"block": None, "best_block_number": "0x7"}, "block 7,"),
        ({"block": {"timestamp": 2**63}, "best_block_number": 7}, f"time {2**63}"),
    ],
)
def test_import_of_a_dump_warns_with_its_block_number_and_time(
    tmp_path, fields, origin
):
    accounts = {DEVELOPER.hex(): {"code": "0x00"}}
    _, report = read_and_describe(tmp_path, {"accounts": accounts, **fields})
    assert origin in report
    assert "block 0" in report


@pytest.mark.parametrize("address", ["0x19999", "19999", "19999".zfill(39)])
def test_short_address_is_padded_in_a_genesis_and_refused_elsewhere(tmp_path, address):
    alloc = {address: {"balance": 1}}
    state, report = read_and_describe(tmp_path, {"config": {}, "alloc": alloc})
    assert list(state) == [0x19999.to_bytes(20)]
    assert f"0x{0x19999:040x}" in report
    with pytest.raises(UnreadableInputError, match="40 hex digits"):
        read_and_describe(tmp_path, alloc)


@pytest.mark.parametrize("other", ["0x0abc", "ABC".zfill(40), "0x" + "abc".zfill(40)])
def test_short_address_that_repeats_another_account_is_refused(tmp_path, other):
    alloc = {"0xabc": {"balance": 1}, other: {"balance": 2}}
    with pytest.raises(UnreadableInputError, match="twice"):
        read_and_describe(tmp_path, {"config": {}, "alloc": alloc})


def test_state_root_is_computed_once_with_progress_and_again_after_an_edit(
    tmp_path, monkeypatch, capsys
):
    computed = []

    def compute(alloc, progress):
        computed.append(genesis_state.compute_state_root(alloc, progress))
        return computed[-1]

    monkeypatch.setattr(genesis_module, "compute_state_root", compute)
    monkeypatch.setattr(genesis_module, "MIN_BYTES_TO_CACHE_STATE_ROOT", 0)
    storage = {slot: 1 for slot in range(50)}
    alloc = {DEVELOPER: GenesisAccount(0xABCDEF, storage=storage)}
    with monkeypatch.context() as patch:
        patch.setattr(genesis_state, "LEAVES_PER_PROGRESS_REPORT", 7)
        nodes = create_network(tmp_path, NetworkPlan(validators=2, alloc=alloc))
    assert "state root" in capsys.readouterr().err
    for node in nodes:
        genesis = load_genesis(node.directory)
        assert [genesis.header.state_root] == computed
    assert [genesis_state.compute_state_root(genesis.alloc)] == computed

    path = tmp_path / "genesis.json"
    path.write_text(path.read_text().replace('"0xabcdef"', '"0x1"'))
    assert load_genesis(tmp_path).digest != genesis.digest
