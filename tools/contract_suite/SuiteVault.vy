# pragma version ~=0.4.3
"""
@notice A vault that issues shares for a token, for the benchmark of contract tests.
"""

from ethereum.ercs import IERC20

event Deposit:
    owner: indexed(address)
    assets: uint256
    shares: uint256

event Withdraw:
    owner: indexed(address)
    receiver: indexed(address)
    assets: uint256
    shares: uint256

asset: public(immutable(IERC20))
totalSupply: public(uint256)
balanceOf: public(HashMap[address, uint256])


@deploy
def __init__(token: IERC20):
    asset = token


@external
def deposit(assets: uint256) -> uint256:
    shares: uint256 = assets * (self.totalSupply + 1) // (staticcall asset.balanceOf(self) + 1)
    assert extcall asset.transferFrom(msg.sender, self, assets)
    self.totalSupply += shares
    self.balanceOf[msg.sender] += shares
    log Deposit(owner=msg.sender, assets=assets, shares=shares)
    return shares


@external
def redeem(shares: uint256, receiver: address) -> uint256:
    assets: uint256 = shares * (staticcall asset.balanceOf(self) + 1) // (self.totalSupply + 1)
    self.balanceOf[msg.sender] -= shares
    self.totalSupply -= shares
    assert extcall asset.transfer(receiver, assets)
    log Withdraw(owner=msg.sender, receiver=receiver, assets=assets, shares=shares)
    return assets
