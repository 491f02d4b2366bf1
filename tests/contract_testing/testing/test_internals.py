"""Tests of Vyper's immutables and internal functions, and of the everyday helpers."""

import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from chandlery.testing import DevChain, DevChainError, SourcesError
from tests.contract_testing.sources.test_builds import write
from tests.contract_testing.testing.handmade import deploy_proxy

pytestmark = pytest.mark.slow

LEDGER = """
from ethereum.ercs import IERC20
SIZE: constant(uint256) = 4
struct Entry:
    author: address
    amounts: DynArray[int8, SIZE]
event Added:
    author: address
TITLE: immutable(String[40])
entries: DynArray[Entry, SIZE]

@deploy
def __init__():
    TITLE = "a title of more than thirty-two bytes"

def _add(
    amounts: DynArray[int8, SIZE], token: IERC20 = empty(IERC20)
) -> (Entry, IERC20):
    assert len(amounts) > 0, "no amounts"
    entry: Entry = Entry(author=msg.sender, amounts=amounts)
    self.entries.append(entry)
    log Added(author=msg.sender)
    return entry, token
"""
BANK = """
from . import ledger as books
initializes: books
RATES: immutable(int128[2])
storage: public(uint256)

@deploy
def __init__(rate: int128):
    books.__init__()
    RATES = [1, rate]

@view
def _scale(amount: int128) -> int128:
    return amount * RATES[1]

@external
@view
def context() -> (address, uint256):
    return msg.sender, block.timestamp
"""


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    pytest.importorskip("vyper", reason="the compiler is not installed")
    folder = tmp_path_factory.mktemp("project")
    write(folder, {"src/Bank.vy": BANK, "src/ledger.vy": LEDGER})
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CACHE_HOME", str(folder / ".cache"))
        yield folder


@pytest.fixture
def chain(root):
    with DevChain(root, clock="virtual") as opened:
        yield opened


def check_internals(chain, bank):
    alice, code = chain.make_address("alice"), chain.code_at(bank)
    assert bank.immutables.RATES == [1, -3]
    assert bank.immutables.books.TITLE.endswith("thirty-two bytes")
    assert bank.internal._scale(amount=5) == -15
    assert bank.internal.books._add([-1], sender=alice) == ((alice, [-1]), bytes(20))
    assert chain.last_receipt.events.Added == [(alice,)]
    assert bank.internal.books._add.call([2], bank)[1] == bank
    with chain.reverts("no amounts") as caught:
        bank.internal.books._add([])
    assert "ledger.vy:19" in caught.value.line
    assert bank.storage_.books.entries == [(alice, [-1])]
    assert chain.code_at(bank) == code


@pytest.mark.parametrize("executor", ["auto", "pyevm"])
def test_internals_work_directly_behind_a_proxy_and_on_a_fork(root, executor):
    with DevChain(root, executor=executor) as chain:
        bank = chain.deploy("Bank", -3)
        with DevChain(root, fork_url=chain.serve(), executor=executor) as fork:
            check_internals(fork, fork.contract("Bank", bank))
        check_internals(chain, bank)
        check_internals(chain, chain.contract("Bank", deploy_proxy(chain, bank)))


def test_a_wrapper_adds_no_lines_of_its_own_to_coverage(chain):
    chain.deploy("Bank", 1).internal._scale(1)
    locations = set(chain.sources.statement_locations())
    lines = {line for path, line in locations if path == "src/Bank.vy"}
    assert 14 in lines
    assert max(lines) <= BANK.count("\n")


def test_text_with_a_byte_order_mark_and_no_external_function_works(chain):
    module = chain.deploy_source(
        "\N{BYTE ORDER MARK}RATE: immutable(uint256)\r\n"
        "@deploy\r\ndef __init__():\r\n    RATE = 3\r\n"
        "def _rate() -> uint256:\r\n    return RATE\r\n"
    )
    assert module.internal._rate() == module.immutables.RATE == 3


def test_a_function_takes_precedence_over_an_attribute_of_the_same_name(chain):
    bank = chain.deploy("Bank", 1)
    bank.storage_.storage = 7
    assert bank.storage() == 7


def test_misuse_of_internals_is_refused_with_its_cause(chain):
    bank = chain.deploy("Bank", 1)
    with pytest.raises(AttributeError, match="did you mean '_scale'"):
        bank.internal.scale(1)
    with pytest.raises(AttributeError, match="cannot be changed"):
        bank.immutables.RATES[0] = 2
    chain.request("evm_setAutomine", False)
    with pytest.raises(DevChainError, match="needs automine"):
        bank.internal.books._add([1])
    chain.set_code(bank, b"\0")
    with pytest.raises(DevChainError, match="neither this build"):
        bank.internal._scale(1)
    with pytest.raises(SourcesError, match="is empty"):
        chain.deploy_source("\n")


def test_prank_nests_ends_after_an_error_and_stays_in_its_thread(chain):
    bank, (me, friend) = chain.deploy("Bank", 1), chain.accounts[:2]
    alice = chain.make_address("alice")
    assert alice == "0x328809Bc894f92807417D2dAD6b7C998c1aFdac6"  # forge's makeAddr
    with chain.prank(alice), ThreadPoolExecutor(1) as pool:
        with pytest.raises(KeyError), chain.prank(friend):
            raise KeyError
        assert bank.context()[0] == alice
        assert bank.context(sender=friend)[0] == friend
        assert pool.submit(bank.context).result()[0] == me
        chain.deploy("Bank", 1)
        assert chain.last_receipt.raw["from"] == alice
    assert bank.context()[0] == me


def test_timestamp_is_the_time_that_view_functions_see(chain):
    bank = chain.deploy("Bank", 1)
    start = chain.timestamp
    assert bank.context()[1] == start
    chain.increase_time(60)
    assert bank.context()[1] == chain.timestamp == start + 60
    chain.set_time(start + 500)
    assert bank.context()[1] == chain.timestamp == start + 500
    chain.mine()
    assert chain.timestamp == start + 500


def test_the_examples_of_the_guide_pass(root, chain):
    guide = (Path(__file__).parents[3] / "docs/contract-internals.md").read_text()
    [source] = re.findall(r"```vyper\n(.*?)```", guide, re.S)
    write(root, {"Vault.vy": source})
    examples = {}
    exec("\n".join(re.findall(r"```python\n(.*?)```", guide, re.S)), {}, examples)
    assert len(examples) == 2
    for example in examples.values():
        example(chain)
