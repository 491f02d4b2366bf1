"""Tests that each Vyper release either reports the right lines or is refused."""

import pytest

from chandlery.contract_testing.sources.compilers import (
    INSTALLABLE_VYPER_RELEASES,
    select_vyper,
)
from chandlery.contract_testing.sources.source_map import SourcesError
from chandlery.testing import DevChain
from tests.session import online_environment

SOURCE = """
sold: public(uint256)
stock: uint256[3]

@internal
def _check(count: uint256):
    assert count != 7, "inner"  # fails with 7

@internal
def _double(count: uint256) -> uint256:
    return count * 2

@external
def buy(count: uint256):
    assert count != 0, "nothing"  # fails with 0
    self.sold += count
    assert count != 1  # fails with 1
    if count == 2:
        raise "two"  # fails with 2
    if count == 3:
        raise  # fails with 3
    if count == 4:
        self.sold = count - 5  # fails with 4
    if count == 5:
        self.stock[count] = 1  # fails with 5
    assert count != 6, UNREACHABLE  # fails with 6
    self._check(count)
    assert self._double(count) != 16, "doubled"  # fails with 8
    assert (  # fails with 9
        count != 9
    ), "long"
    if count == 10:
        self.sold = count**100  # fails with 10
    is_allowed: bool = count != 11
    self.sold = self.sold % (count - 10)
    assert is_allowed, "name"  # fails with 11
    is_allowed = count != 12
    assert is_allowed  # fails with 12
    if count == 13:
        send(msg.sender, count)  # fails with 13
    if count == 14:
        self.sold = count % self.stock[0]  # fails with 14
    assert self._double(count) != 30  # fails with 15
    assert count != 16, "nothing"  # fails with 16
"""


def check_failing_lines(folder, pragma):
    text = pragma + SOURCE
    (folder / "Shop.vy").write_text(text)
    expected = {
        int(line.split()[-1]): f"Shop.vy:{number}"
        for number, line in enumerate(text.splitlines(), 1)
        if "# fails with" in line
    }
    actual = {}
    with DevChain(folder, install_compilers=bool(pragma)) as chain:
        shop = chain.deploy("Shop")
        for count in expected:
            with chain.reverts() as caught:
                shop.buy(count)
            actual[count] = str(caught.value.line).split()[0]
        with chain.reverts() as caught:
            chain.request("eth_call", {"to": shop, "data": "0x12345678"})
        assert caught.value.line is None
    assert actual == expected


@pytest.mark.slow
def test_the_installed_release_gives_the_failing_lines(tmp_path):
    pytest.importorskip("vyper")
    check_failing_lines(tmp_path, "")


@pytest.mark.long
@pytest.mark.parametrize("version", INSTALLABLE_VYPER_RELEASES, ids=str)
def test_each_supported_release_gives_the_failing_lines(tmp_path, monkeypatch, version):
    monkeypatch.delenv("SSL_CERT_FILE")
    monkeypatch.delenv("SSL_CERT_DIR")
    for name, value in online_environment().items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / ".cache"))
    check_failing_lines(tmp_path, f"# @version {version}")


@pytest.mark.parametrize("pragma", ["0.3.0", "^0.1.0", "0.4.0b1", ">=0.9"])
@pytest.mark.parametrize("may_install", [False, True])
def test_other_releases_are_refused_by_version(tmp_path, pragma, may_install):
    with pytest.raises(SourcesError, match="supports Vyper"):
        select_vyper("Shop.vy", f"# @version {pragma}", tmp_path, may_install)
