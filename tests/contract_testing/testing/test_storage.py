"""Checks named storage against the getters that the compilers generate."""

import copy
import random

import pytest

from chandlery.contract_testing.sources.solc import analyze_solidity
from chandlery.contract_testing.sources.solidity import syntax_trees
from chandlery.contract_testing.sources.solidity_layout import solidity_storage
from chandlery.contract_testing.testing.storage import Location
from chandlery.testing import ArgumentError, DevChain, DevChainError, SourcesError
from tests import programs
from tests.contract_testing.sources.conftest import no_compilers  # noqa: F401
from tests.contract_testing.sources.test_builds import install, write
from tests.contract_testing.testing.handmade import deploy_proxy

pytestmark = pytest.mark.slow

SOLIDITY = """
type Price is int40;
contract Base { uint8 private twin = 1; bool public active; }
contract Packed is Base {
    enum Stage { Open, Closed }
    struct Entry { int16 level; address owner; string note; bytes3 tag; }
    struct Tree { uint8 size; Tree[] children; mapping(uint => uint) marks; }
    /// @custom:storage-location erc7201:example.main
    struct Main { uint128 low; uint128 high; }
    uint8 private twin = 2;
    uint constant LENGTH = 3;
    uint immutable unstored = 1;
    Price public price;
    address public owner;
    bytes3 public tag;
    Stage public stage;
    int88[LENGTH] public triple;
    string public text;
    uint24[] public numbers;
    Entry[] public entries;
    mapping(string => mapping(int8 => Entry)) public nested;
    mapping(bytes3 => bytes) public blobs;
    Tree public tree;

    function grow() external { numbers.push(); entries.push(); }
    function high() external view returns (uint128) {
        Main storage main;
        assembly {
            main.slot :=
                0x183a6125c38840424c4a85fa12bab2ab606c4b6d0e7cc73c0c06ba5300eab500
        }
        return main.high;
    }
}
"""
VYPER_MODULE = """
LENGTH: constant(uint256) = 2**2 - 1
struct Entry:
    level: int16  # a comment
    owner: address
    note: String[LENGTH * 30]
    tag: bytes3
"""
VYPER = """
from ethereum.ercs import IERC20
import records
flag Stage:
    CLOSED
active: public(bool)
price: public(int40)
owner: public(IERC20)
tag: public(bytes3)
stage: public(Stage)
triple: public(int88[records.LENGTH])
text: public(String[70])
numbers: public(DynArray[uint24, 25])
entries: public(DynArray[records.Entry, 10**18])
nested: public(
    HashMap[String[70], HashMap[int8, records.Entry]]
)
blobs: public(HashMap[bytes3, Bytes[70]])
"""


@pytest.fixture(scope="module")
def chain(tmp_path_factory):
    pytest.importorskip("vyper", reason="the compiler is not installed")
    root = tmp_path_factory.mktemp("project")
    (root / "node_modules").symlink_to(programs.javascript("contracts")[1])
    write(root, {"Packed.sol": SOLIDITY, "Wide.vy": VYPER, "records.vy": VYPER_MODULE})
    with pytest.MonkeyPatch.context() as patch, DevChain(root) as opened:
        patch.setenv("XDG_CACHE_HOME", str(root / ".cache"))
        yield opened


def check_random_writes(contract, storage, seed, rounds):
    rng = random.Random(seed)

    def signed(bits):
        return rng.getrandbits(bits) - 2 ** (bits - 1)

    def text():
        return "".join(rng.choices("abc", k=rng.choice([0, 1, 31, 32, 33, 64, 70])))

    def entry():
        return signed(16), rng.randbytes(20), text(), rng.randbytes(3)

    for _ in range(rounds):
        values = {
            "active": rng.random() < 0.5,
            "price": signed(40),
            "owner": rng.randbytes(20),
            "tag": rng.randbytes(3),
            "stage": rng.randrange(2),
            "text": text(),
            "triple": [signed(88) for _ in range(3)],
            "numbers": [rng.getrandbits(24) for _ in range(rng.randrange(25))],
            "entries": [entry() for _ in range(rng.randrange(3))],
        }
        for name in rng.sample(list(values), len(values)):
            setattr(storage, name, values[name])
        word, number, tag, record = text(), signed(8), rng.randbytes(3), entry()
        storage.nested[word][number] = record
        storage.blobs[tag] = word.encode()

        assert contract.nested(word, number) == storage.nested[word][number] == record
        assert contract.blobs(tag) == storage.blobs[tag] == word.encode()
        for name, value in values.items():
            assert storage[name] == value
            if isinstance(value, list):
                assert list(map(contract[name], range(len(value)))) == value
            else:
                assert contract[name]() == value


@pytest.mark.parametrize("name", ["Packed", "Wide"])
def test_random_writes_match_the_getters_also_behind_a_proxy(chain, name):
    contract = chain.deploy(name)
    check_random_writes(contract, contract.storage, seed=1, rounds=4)
    before = copy.copy(contract.storage)
    proxy = chain.contract(name, deploy_proxy(chain, contract))
    check_random_writes(proxy, proxy.storage, seed=2, rounds=4)
    assert contract.storage == before != proxy.storage


@pytest.mark.parametrize("executor", ["auto", "pyevm"])
def test_storage_on_a_fork_is_read_upstream_and_written_locally(chain, executor):
    root = chain.project.root
    with DevChain(root) as upstream:
        original = upstream.deploy("Packed")
        original.grow()
        with DevChain(root, fork_url=upstream.serve(), executor=executor) as fork:
            contract = fork.contract("Packed", original)
            assert contract.storage.numbers == [0]
            check_random_writes(contract, contract.storage, seed=3, rounds=1)
            assert contract.storage["Base.twin"] == 1
        assert original.price() == 0


def test_a_layout_derived_from_syntax_trees_matches_the_getters(chain):
    root, contract = chain.project.root, chain.deploy("Packed")
    details = chain.project.find_contract("Packed").load_build_details()
    trees = syntax_trees(analyze_solidity(details.compiler_input(), root))
    kind = solidity_storage("Packed", details._replace(syntax_trees=trees), root)

    def read_slot(slot):
        return int(chain.request("eth_getStorageAt", contract, hex(slot), "latest"), 16)

    def write_slots(words):
        for slot, word in words.items():
            chain.request("anvil_setStorageAt", contract, hex(slot), hex(word))

    storage = Location(read_slot, write_slots, "Packed", kind).get()
    check_random_writes(contract, storage, seed=4, rounds=3)
    assert storage == contract.storage


@pytest.mark.parametrize(
    "tool",
    ["forge", *(pytest.param(f"hardhat{n}", marks=pytest.mark.long) for n in (2, 3))],
)
def test_a_build_tool_needs_no_setting_for_the_layout(tool, tmp_path, request):
    install(tool, tmp_path, request)
    base, separator, derived = SOLIDITY.partition("contract Packed")
    if tool == "forge":
        main = f'import "base/Base.sol"; {separator}{derived}'
        write(tmp_path, {"lib/base/src/Base.sol": base, "src/P.sol": main})
    else:
        write(tmp_path, {"contracts/P.sol": SOLIDITY})
    with DevChain(tmp_path) as chain:
        contract = chain.deploy("Packed")
        check_random_writes(contract, contract.storage, seed=5, rounds=2)


def test_an_artifact_without_sources_needs_its_own_layout(chain, tmp_path):
    compiled = chain.project.find_contract("Packed")
    compiler_input = compiled.load_build_details().compiler_input()
    output = analyze_solidity(compiler_input, chain.project.root)
    bare = {"abi": compiled.abi, "bytecode": compiled.creation_code_hex}
    full = bare | output["contracts"]["Packed.sol"]["Packed"]
    write(tmp_path, {"Bare.json": bare, "Full.json": full})
    with pytest.raises(SourcesError, match="without a storage layout"):
        _ = chain.deploy(tmp_path / "Bare.json").storage
    contract = chain.deploy(tmp_path / "Full.json")
    contract.storage.text = "stored"
    assert contract.text() == "stored"
    with pytest.raises(SourcesError, match="defines Price"):
        _ = contract.storage.price


def test_removed_items_are_zero_when_solidity_grows_the_array_again(chain):
    contract = chain.deploy("Packed")
    contract.storage.numbers = [1, 2, 3]
    contract.storage.numbers = [4]
    contract.storage.entries.append((-1, contract, "long" * 20, b"abc"))
    assert contract.storage.entries.pop().level == -1
    contract.grow()
    assert contract.storage.numbers == [4, 0]
    assert contract.entries(0) == (0, bytes(20), "", bytes(3))


def test_namespaces_recursive_structs_and_repeated_names_are_reachable(chain):
    contract = chain.deploy("Packed")
    storage = contract.storage
    storage.Main.high = 7
    storage.tree = {"size": 1, "children": [(2, [])]}
    assert (contract.high(), contract.tree(), storage.tree.children[0].size) == (
        7,
        1,
        2,
    )
    assert (storage["Base.twin"], storage["Packed.twin"]) == (1, 2)
    with pytest.raises(AttributeError, match="several variables"):
        _ = storage.twin


@pytest.mark.parametrize(
    ("name", "value", "cause"),
    [
        ("numbers", [1, 2**24], r"numbers\[1\].*out of range"),
        ("numbers", [1] * 26, "at most 25 items"),
        ("triple", [1], "exactly 3 items"),
        ("text", "é" * 36, "at most 70 bytes"),
        ("entries", [{"level": 1}], "exactly the fields"),
        ("blobs", {}, "is a mapping"),
    ],
)
def test_an_invalid_value_is_refused_and_changes_nothing(chain, name, value, cause):
    storage = chain.deploy("Wide").storage
    before = copy.copy(storage)
    with pytest.raises(ArgumentError, match=cause):
        storage[name] = value
    assert storage == before


def test_mistakes_with_views_raise_instead_of_passing_silently(chain):
    storage = chain.deploy("Wide").storage
    with pytest.raises(AttributeError, match="did you mean 'owner'"):
        storage.ownr = 1
    with pytest.raises(IndexError):
        storage.numbers[0] = 1
    with pytest.raises(TypeError, match="is a mapping"):
        assert storage.nested["key"]


def test_deal_keeps_packed_neighbours_and_refuses_what_does_not_fit(chain):
    token = chain.deploy_source("""
        import "./Packed.sol";
        contract Token is Base {
            struct Holder { uint8 before; uint96 balance; uint8 behind; }
            mapping(address => Holder) public holders;
            uint64 public totalSupply = 10;
            constructor() { holders[msg.sender] = Holder(1, 4, 2); }
            function balanceOf(address who) external view returns (uint) {
                return holders[who].balance;
            }
        }
    """)
    me = chain.accounts[0]
    chain.deal(token, me, 100)
    for amount, cause in ((2**96, "too large"), (2**64, "adjust_supply")):
        with pytest.raises(DevChainError, match=cause):
            chain.deal(token, me, amount)
    assert (token.holders(me), token.totalSupply()) == ((1, 100, 2), 106)
    chain.deal(token, me, 0, adjust_supply=False)
    assert (token.holders(me), token.totalSupply()) == ((1, 0, 2), 106)
    with pytest.raises(DevChainError, match="not an ERC-20"):
        chain.deal(me, token, 1)


COMPUTING_TOKEN = """
    contract Token {
        mapping(address => uint) units;
        uint totalUnits = 100;
        uint supply = 100;
        uint start = block.timestamp;
        address founder = msg.sender;
        function mint(address who) external { units[who] = 100; }
        function totalSupply() external view returns (uint) { return %s; }
        function balanceOf(address who) external view returns (uint) { %s; }
    }
"""
SHARES = "return units[who] * supply / totalUnits"


@pytest.mark.parametrize(
    ("supply", "balance"),
    [
        ("supply", SHARES),
        ("supply", f"if (units[who] == 0) return 0; {SHARES}"),
        ("supply", "return units[who] / (totalUnits / supply)"),
        ("supply", "return who == founder ? supply : units[who]"),
        ("supply * totalUnits / 100", "return units[who] * totalUnits / 100"),
    ],
    ids=["shares", "shortcut", "reflection", "remainder", "index"],
)
def test_deal_has_exactly_its_effect_or_none(chain, supply, balance):
    token = chain.deploy_source(COMPUTING_TOKEN % (supply, balance))
    alice, bob = chain.make_address("alice"), chain.make_address("bob")
    token.mint(alice)
    holders = (alice, bob, chain.accounts[0])

    def values():
        balances = {str(holder): token.balanceOf(holder) for holder in holders}
        return balances | {"supply": token.totalSupply()}

    for holder, amount in ((bob, 50), (alice, 200), (alice, 0)):
        for adjusts in (True, False):
            with chain.isolated():
                expected, storage = values(), copy.copy(token.storage)
                try:
                    chain.deal(token, holder, amount, adjust_supply=adjusts)
                except DevChainError:
                    assert adjusts
                    assert token.storage == storage
                else:
                    expected["supply"] += (amount - expected[holder]) * adjusts
                    expected[holder] = amount
                assert values() == expected


def test_deal_never_reaches_a_balance_by_changing_the_price_of_a_share(chain):
    balance = "if (units[who] == 0) return 0; return units[who] / 100 * supply"
    token = chain.deploy_source(COMPUTING_TOKEN % ("1", balance))
    token.mint(alice := chain.make_address("alice"))
    with pytest.raises(DevChainError, match="computes its balances"):
        chain.deal(token, alice, 150)
    with pytest.raises(DevChainError, match="single slot"):
        chain.request("anvil_dealERC20", alice, token, hex(150))
    assert token.balanceOf(alice) == 100


def test_deal_leaves_the_price_alone_if_one_unit_is_worth_nothing(chain):
    # This is the case if the low bits of a holder's slot hold a flag.
    balance = f"if (units[who] < 2) return 0; {SHARES}"
    token = chain.deploy_source(COMPUTING_TOKEN % ("supply", balance))
    alice, bob, carol = map(chain.make_address, ("alice", "bob", "carol"))
    token.mint(alice)
    token.mint(bob)
    for holder, amount in ((bob, 0), (bob, 150), (carol, 2)):
        with pytest.raises(DevChainError, match="balances depend on it"):
            chain.deal(token, holder, amount)
    assert (token.balanceOf(alice), token.totalSupply()) == (100, 100)


@pytest.mark.parametrize(
    "balance",
    [
        "for (uint i; i < locks[who].length; i++) sum += locks[who][i];"
        "sum += free[who]",
        "if (numbers[who] > 0) sum = register[numbers[who] - 1]",
    ],
    ids=["locks", "register"],
)
def test_deal_works_if_a_balance_is_in_an_array(chain, balance):
    token = chain.deploy_source(f"""
        contract Token {{
            mapping(address => uint) free;
            mapping(address => uint[]) locks;
            mapping(address => uint) numbers;
            uint[] register = [1e18 + 5];
            uint public totalSupply = 1e18 + 5;
            constructor() {{
                free[msg.sender] = 1e18;
                locks[msg.sender].push(5);
                numbers[msg.sender] = 1;
            }}
            function balanceOf(address who) external view returns (uint sum) {{
                {balance};
            }}
        }}""")
    chain.deal(token, chain.accounts[0], 50)
    assert (token.balanceOf(chain.accounts[0]), token.totalSupply()) == (50, 50)


def test_deal_verifies_the_balance_at_the_time_that_view_functions_see(chain):
    balance = "return units[who] * (1 + (block.timestamp - start) / 1 days)"
    with chain.isolated():
        token = chain.deploy_source(COMPUTING_TOKEN % ("supply", balance))
        chain.increase_time(86_400)
        with pytest.raises(DevChainError, match="computes its balances"):
            chain.deal(token, chain.accounts[1], 51)


@pytest.mark.long
def test_namespaces_are_found_in_the_libraries_that_a_contract_uses(chain):
    def library(name, namespace):
        return f"""library {name} {{
            /// @custom:storage-location erc7201:{namespace}
            struct Layout {{ uint count; }}
            function get() internal pure returns (Layout storage data) {{
                bytes32 seed = bytes32(uint(keccak256("{namespace}")) - 1);
                bytes32 slot = keccak256(abi.encode(seed)) & ~bytes32(uint(0xff));
                assembly {{ data.slot := slot }}
            }}
        }}"""

    libraries = "".join(library(name, name.lower()) for name in ("A", "B", "Unused"))
    contract = chain.deploy_source(
        libraries
        + """
        /// @custom:storage-location erc7201:free
        struct Free { uint count; }
        function free(Free storage) pure {}
        library Outer { function b() internal view returns (uint) {
            return B.get().count;
        } }
        contract Other { function f() external { Unused.get().count++; } }
        contract Counter {
            function counts() external view returns (uint, uint) {
                return (A.get().count, Outer.b());
            }
            function ask(Other other) external { other.f(); }
            function use(Free storage data) internal pure { free(data); }
        }"""
    )
    contract.storage["A.Layout"].count = 1
    contract.storage["B.Layout"].count = 2
    assert contract.counts() == (1, 2)
    assert sorted(dir(contract.storage)) == ["A.Layout", "B.Layout", "Free"]
