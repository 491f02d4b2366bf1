"""Tests that a failure is attributed to the frame and the statement that caused it."""

import pytest

from chandlery.testing import DevChain, Reverted
from tests import programs

pytestmark = [pytest.mark.slow, pytest.mark.needs("contracts")]

VYPER = """
interface Shop:
    def bare(): nonpayable
    def late(rounds: uint256): nonpayable

@external
def bare():
    assert msg.sender == self  # dev: inner

@external
def worded():
    assert msg.sender == self, "no"

@external
def passes_on(other: Shop):
    extcall other.bare()

@external
def rethrows(other: address):
    ok: bool = False
    data: Bytes[128] = b""
    ok, data = raw_call(
        other, method_id("worded()"), max_outsize=128, revert_on_failure=False
    )
    raw_revert(data)

@external
def catches(other: address):
    ok: bool = raw_call(other, method_id("bare()"), revert_on_failure=False)
    assert other == self  # dev: outer

@external
def catches_worded(other: address):
    ok: bool = raw_call(other, method_id("worded()"), revert_on_failure=False)
    assert other == self, "no"

@external
def several_lines(count: uint256):
    assert (
        count > 1  # a comment with a bracket (
        and count < 5
    )  # dev: out of range
    assert count != 2 and \\
        count != 3  # dev: taken

@external
def late(rounds: uint256):
    total: uint256 = 0
    for i: uint256 in range(rounds, bound=10**6):
        total += i
    assert total == 0  # dev: late

@external
def passes_on_late(other: Shop, rounds: uint256):
    extcall other.late(rounds)
"""
SOLIDITY = """
contract Shop {
    function bare() external {
        require(msg.sender == address(this)); // dev: inner
    }
    function worded() external {
        require(msg.sender == address(this), "no");
    }
    function passes_on(Shop other) external {
        other.bare();
    }
    function rethrows(Shop other) external {
        try other.worded() {} catch (bytes memory data) {
            assembly { revert(add(data, 32), mload(data)) }
        }
    }
    function catches(Shop other) external {
        try other.bare() {} catch {}
        require(other == this); // dev: outer
    }
    function catches_worded(Shop other) external {
        try other.worded() {} catch (bytes memory) {}
        require(other == this, "no");
    }
    function several_lines(uint count) external {
        require(
            count > 1 // a comment with a bracket (
            && count < 5
        ); // dev: out of range
        require(count != 2 &&
            count != 3); // dev: taken
    }
    function late(uint rounds) external {
        uint total;
        for (uint i; i < rounds; i += 4) total += i;
        require(total == 0); // dev: late
    }
    function passes_on_late(Shop other, uint rounds) external {
        other.late(rounds);
    }
}
"""


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    pytest.importorskip("vyper", reason="the compiler is not installed")
    folder = tmp_path_factory.mktemp("project")
    (folder / "node_modules").symlink_to(programs.javascript("contracts")[1])
    (folder / "Shop.vy").write_text(VYPER)
    (folder / "Shop.sol").write_text(SOLIDITY)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CACHE_HOME", str(folder / ".cache"))
        yield folder


@pytest.fixture(scope="module")
def chain(root):
    with DevChain(root) as opened:
        yield opened


@pytest.fixture(params=["Shop.vy", "Shop.sol"])
def shops(chain, request):
    return chain.deploy(request.param), chain.deploy(request.param)


def failures(function, *arguments):
    """Yield the failure of a call, of a trial run and of a mined transaction."""
    for run, gas in ((function.call, None), (function, None), (function, 15_000_000)):
        with pytest.raises(Reverted) as caught:
            run(*arguments, gas=gas)
        yield caught.value


@pytest.mark.parametrize(
    ("name", "reason", "is_passed_on"),
    [
        ("passes_on", "inner", True),
        ("rethrows", "no", True),
        ("catches", "outer", False),
        ("catches_worded", "no", False),
    ],
)
def test_a_subcall_is_the_cause_only_if_its_failure_is_passed_on(
    shops, name, reason, is_passed_on
):
    outer, inner = shops
    for failure in failures(outer[name], inner):
        assert failure.reason == reason
        assert failure.emitter == (inner if is_passed_on else outer)
        assert ("msg.sender" in failure.line) == is_passed_on


def test_a_check_of_several_lines_has_its_dev_comment(shops):
    for count, reason in {
        0: "out of range",
        9: "out of range",
        2: "taken",
        3: "taken",
    }.items():
        for failure in failures(shops[0].several_lines, count):
            assert failure.reason == reason


@pytest.mark.long
def test_a_failure_after_millions_of_gas_has_its_line(chain, shops):
    if chain.executor != "native":
        pytest.skip("py-evm takes minutes for this")
    outer, inner = shops
    for failure in failures(outer.passes_on_late, inner, 40_000):
        assert (failure.reason, failure.emitter) == ("late", inner)
        assert "other.late(rounds)" in failure.call_tree
    assert chain.last_receipt.gas_used > 3_000_000
