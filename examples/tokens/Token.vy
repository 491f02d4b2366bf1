#pragma version ^0.4.3
#pragma evm-version london
"""
@notice A token for benchmarks, which anybody may mint. Token.json is its build.
"""

# The audit reads the keys back. The sender's nonce already prevents duplicates.
event Transfer:
    sender: indexed(address)
    recipient: indexed(address)
    amount: uint256
    key: bytes32


balanceOf: public(HashMap[address, uint256])


@external
def mint(amount: uint256):
    self.balanceOf[msg.sender] += amount


@external
def transfer(recipient: address, amount: uint256, key: bytes32):
    assert self.balanceOf[msg.sender] >= amount, "insufficient balance"
    self.balanceOf[msg.sender] -= amount
    self.balanceOf[recipient] += amount
    log Transfer(sender=msg.sender, recipient=recipient, amount=amount, key=key)
