"""Tests of Uniswap v2, Safe and OpenZeppelin contracts from npm, as users write them.

Each scenario is an ordinary contract test. It runs by itself, in random order with
pauses between its steps, and on four validators.
"""

import itertools
import json
import random
import time
from types import SimpleNamespace

import pytest

from chandlery.contract_testing.sources.project import SmartContractProject
from chandlery.testing import DevChain, Reverted
from tests import programs

pytestmark = [pytest.mark.slow, pytest.mark.needs("contracts")]

ZERO, NO_HASH, NEVER, DAY_S = "0x" + "00" * 20, "0x" + "00" * 32, 2**64, 86_400
PACKAGES = (
    *("@uniswap/v2-core", "@uniswap/v2-periphery"),
    *("@safe-global/safe-contracts", "@openzeppelin/contracts"),
)
BOXES = """// SPDX-License-Identifier: MIT
pragma solidity ^0.8.22;
import "@openzeppelin/contracts/proxy/utils/Initializable.sol";
import "@openzeppelin/contracts/proxy/utils/UUPSUpgradeable.sol";

abstract contract Owned is Initializable, UUPSUpgradeable {
    error NotOwner(address caller);
    address public owner;
    uint256 public stored;

    function initialize(address first, uint256 amount) external initializer {
        (owner, stored) = (first, amount);
    }

    function _authorizeUpgrade(address) internal view override {
        if (msg.sender != owner) revert NotOwner(msg.sender);
    }
}

contract BoxV1 is Owned {
    event Stored(uint256 previous, uint256 current);

    function store(uint256 amount) external {
        emit Stored(stored, amount);
        stored = amount;
    }
}

contract BoxV2 is Owned {
    event Stored(uint256 current, uint256 previous);

    function store(uint256 amount) external {
        emit Stored(2 * amount, stored);
        stored = 2 * amount;
    }
}
"""


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    """Yield a project that has one Solidity file, npm packages and no build."""
    folder = tmp_path_factory.mktemp("project")
    (folder / "node_modules").symlink_to(programs.javascript("contracts")[1])
    listed = {"dependencies": dict.fromkeys(PACKAGES, "*")}
    (folder / "package.json").write_text(json.dumps(listed))
    (folder / "Boxes.sol").write_text(BOXES)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CACHE_HOME", str(folder / ".cache"))
        yield folder


@pytest.fixture(scope="module")
def chain(root):
    with DevChain(root, clock="virtual") as opened:
        yield opened


def uniswap_swap(chain, pause):
    me, trader = chain.accounts[:2]
    token = chain.deploy("@uniswap/v2-core/build/ERC20.json", "1000 ether")
    weth, factory = chain.deploy("WETH9"), chain.deploy("UniswapV2Factory", me)
    router = chain.deploy("UniswapV2Router02", factory, weth)
    token.approve(router, "100 ether")
    pause()
    router.addLiquidityETH(token, "100 ether", 0, 0, me, NEVER, value="10 ether")
    path = [weth, token]
    bought = router.getAmountsOut("1 ether", path)[-1]
    assert bought == 997 * 100 * 10**18 // (10 * 1000 + 997)
    pause()
    swap, paying = router.swapExactETHForTokens, {"sender": trader, "value": "1 ether"}
    receipt = swap.transact(bought, path, trader, NEVER, **paying)

    pair = factory.getPair(weth, token)
    paid, received = receipt.events.Transfer
    assert (paid.emitter, paid) == (
        weth,
        {"src": router, "dst": pair, "wad": "1 ether"},
    )
    assert received == {"from": pair, "to": trader, "value": token.balanceOf(trader)}
    [swapped] = receipt.events.Swap
    assert swapped.emitter == pair
    assert swapped.amount0Out + swapped.amount1Out == received.value == bought
    with chain.reverts("UniswapV2Router: INSUFFICIENT_OUTPUT_AMOUNT") as caught:
        swap(bought, path, trader, NEVER, **paying)
    assert "UniswapV2Pair.getReserves() static" in caught.value.call_tree


def safe_transaction(chain, pause):
    owners, payee = (
        sorted(chain.accounts[:3], key=lambda at: int(str(at), 16)),
        "ab" * 20,
    )
    singleton, factory = chain.deploy("Safe"), chain.deploy("SafeProxyFactory")
    setup = singleton.setup.calldata(owners, 2, ZERO, b"", ZERO, ZERO, 0, ZERO)
    created = factory.createProxyWithNonce.transact(singleton, setup, 1)
    [configured] = created.events.SafeSetup
    assert (configured.owners, configured.threshold) == (owners, 2)
    assert configured.emitter == created.events.ProxyCreation[0].proxy
    safe = chain.contract("Safe", configured.emitter)
    chain.transact({"to": safe, "value": "2 ether"})
    pause()

    payment = (payee, "1.5 ether", b"", 0, 0, 0, 0, ZERO, ZERO)
    digest = safe.getTransactionHash(*payment, safe.nonce())
    one, two = (bytes(at.unsafe_sign_hash(digest).signature) for at in owners[:2])
    with chain.reverts("GS020"):
        safe.execTransaction(*payment, one)
    pause()
    assert safe.execTransaction(*payment, one + two) is True
    assert safe.events.ExecutionSuccess == [(f"0x{digest.hex()}", 0)]
    assert (chain.balance(payee), chain.balance(safe)) == ("1.5 ether", "0.5 ether")


def proxy_upgrade(chain, pause):
    owner, other = chain.accounts[:2]
    first, second = chain.deploy("BoxV1"), chain.deploy("BoxV2")
    proxy = chain.deploy("ERC1967Proxy", first, first.initialize.calldata(owner, 1))
    assert chain.last_receipt.events.Initialized == [{"version": 1}]
    box = chain.contract("BoxV1", proxy)
    box.store(2)
    pause()
    with pytest.raises(Reverted) as caught:
        box.upgradeToAndCall(second, b"", sender=other)
    assert (caught.value.emitter, caught.value.arguments.caller) == (proxy, other)
    assert "ERC1967Proxy.upgradeToAndCall(newImplementation=" in str(caught.value)
    assert "at Boxes.sol:16 if (msg.sender != owner)" in caught.value.call_tree
    pause()
    box.upgradeToAndCall(second, second.store.calldata(5))
    stored = [{"previous": 1, "current": 2}, {"previous": 2, "current": 10}]
    assert box.events.Stored == proxy.events.Stored == stored
    assert (box.owner(), box.stored()) == (owner, 10)


def timelock(chain, pause):
    me, box = chain.accounts[0], chain.deploy("BoxV1")
    lock = chain.deploy("TimelockController", DAY_S, [me], [me], ZERO)
    operation = (box, 0, box.store.calldata(7), NO_HASH, NO_HASH)
    lock.schedule(*operation, DAY_S)
    pause()
    chain.increase_time(DAY_S - 1)
    pause()
    assert not lock.isOperationReady(key := lock.hashOperation(*operation))
    with chain.reverts("TimelockUnexpectedOperationState") as caught:
        lock.execute(*operation)
    assert caught.value.arguments.operationId == f"0x{key.hex()}"
    chain.increase_time(1)
    pause()
    assert (
        lock.execute.transact(*operation).events.Stored[0].current == box.stored() == 7
    )


def test_an_npm_artifact_is_linked_with_its_library(chain):
    name = "NonfungibleTokenPositionDescriptor"
    path = f"@uniswap/v3-periphery/artifacts/contracts/{name}.sol/{name}.json"
    with chain.isolated():
        descriptor = chain.deploy(path, ZERO, b"ETH".ljust(32, b"\0"))
        assert descriptor.nativeCurrencyLabel() == "ETH"
        assert chain.last_receipt.block_number == 2  # Block 1 has the library.


SCENARIOS = (uniswap_swap, safe_transaction, proxy_upgrade, timelock)


def last_block_of(scenario, chain, pause=lambda: None):
    with chain.isolated():
        scenario(chain, pause)
        return chain.request("eth_getBlockByNumber", "latest", False)["hash"]


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_third_party_contract_calls_succeed_despite_wall_clock_jumps(
    root, scenario, monkeypatch
):
    now = [time.time()]
    wall = SimpleNamespace(time=lambda: now[-1])
    monkeypatch.setattr("chandlery.contract_testing.devchain.clock.time", wall)
    with DevChain(root) as chain:
        scenario(chain, lambda: now.append(now[-1] + 3_600))


@pytest.mark.parametrize(
    "pause_s", [0, pytest.param(2.1, marks=pytest.mark.long)], ids=["fake", "real"]
)
def test_virtual_clock_makes_blocks_independent_of_test_order_and_real_time(
    root, chain, monkeypatch, pause_s
):
    expected = {scenario: last_block_of(scenario, chain) for scenario in SCENARIOS}
    if not pause_s:
        wall = SimpleNamespace(time=itertools.count(2 * 10**9, 3_600).__next__)
        monkeypatch.setattr("chandlery.contract_testing.devchain.clock.time", wall)
    with DevChain(root, clock="virtual") as other:
        for scenario in random.Random(85).sample(SCENARIOS * 2, 8):
            found = last_block_of(scenario, other, lambda: time.sleep(pause_s))
            assert found == expected[scenario]


@pytest.mark.long
@pytest.mark.system
@pytest.mark.qbft(validators=4, hardfork="osaka")
def test_uniswap_swap_multisig_call_and_proxy_upgrade_succeed_on_qbft_network(
    root, qbft_network
):
    network = qbft_network
    network.project = SmartContractProject(root, network.sources)
    uniswap_swap(network, lambda: None)
    safe_transaction(network, lambda: None)
    proxy_upgrade(network, lambda: network.kill(0))
    network.assert_agreement()
