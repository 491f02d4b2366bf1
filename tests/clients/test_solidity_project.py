"""Tests of the Python contract API on a project compiled with forge."""

import pytest

from chandlery.testing import DevChain
from tests.clients.test_foundry import configure_forge, run

SOURCE = """
// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.31;
library Math { function twice(uint x) public pure returns (uint) { return 2 * x; } }
contract Child {
    error Denied(address who, uint[] codes);
    uint[20] slots;
    function fill() external { for (uint i; i < 20; i++) slots[i] = 1; }
    function deny() external view { revert Denied(msg.sender, new uint[](1)); }
}
contract Parent {
    struct Entry { address from; string note; }
    event Noted(Entry entry, string indexed tag, uint);
    event Quiet(address indexed who, uint value) anonymous;
    Child public child = new Child();
    string public name;
    constructor(string memory name_, uint value) { name = name_; value; }
    function relay() external returns (bool) {
        try child.fill() { return true; } catch { return false; }
    }
    function deny() external view { child.deny(); }
    function twice(uint x) external pure returns (uint) { return Math.twice(x); }
    function zeros(uint x) external pure returns (uint n) { assembly { n := clz(x) } }
    function note(Entry calldata entry) external returns (Entry memory same, uint count)
    { emit Noted(entry, "tag", 7); emit Quiet(msg.sender, 8); return (entry, 1); } }
"""


@pytest.mark.needs("forge")
def test_contract_api_deploys_and_calls_a_solidity_contract_built_with_forge(tmp_path):
    configure_forge(tmp_path)
    (tmp_path / "src").mkdir()
    (tmp_path / "src" / "Family.sol").write_text(SOURCE)
    run("forge", "build", "--evm-version", "osaka", cwd=tmp_path)
    with DevChain(tmp_path) as chain:
        me, text = chain.accounts[0], "0x" + "ab" * 20
        parent = chain.deploy("Parent", name_=text, value=5)
        height = chain.last_receipt.block_number
        chain.deploy("Parent", "the library is there already", 0)
        assert chain.last_receipt.block_number == height + 1
        assert (parent.name(), parent.zeros(1), parent.twice(2)) == (text, 255, 4)
        assert parent.relay() is True

        result = parent.note({"from": me, "note": text})
        assert (result.same["from"], result.count) == (me, 1)
        assert parent.events.Noted == [(result.same, "tag", 7)]
        assert parent.events.Quiet == [{"who": me, "value": 8}]

        with chain.reverts("Denied", parent, [0]):
            parent.deny()
        with chain.reverts(0x11) as caught:
            parent.twice(2**255)
        assert "Family.sol" in caught.value.line
