// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.0;

/// @notice An ERC-20 token in Solidity, for the benchmark of contract tests.
contract SuiteCoin {
    event Transfer(address indexed sender, address indexed receiver, uint256 amount);
    event Approval(address indexed owner, address indexed spender, uint256 amount);

    uint256 public totalSupply;
    mapping(address => uint256) public balanceOf;
    mapping(address => mapping(address => uint256)) public allowance;

    constructor(uint256 supply) {
        totalSupply = balanceOf[msg.sender] = supply;
        emit Transfer(address(0), msg.sender, supply);
    }

    function transfer(address receiver, uint256 amount) external returns (bool) {
        move(msg.sender, receiver, amount);
        return true;
    }

    function transferFrom(address owner, address receiver, uint256 amount) external returns (bool) {
        allowance[owner][msg.sender] -= amount;
        move(owner, receiver, amount);
        return true;
    }

    function approve(address spender, uint256 amount) external returns (bool) {
        allowance[msg.sender][spender] = amount;
        emit Approval(msg.sender, spender, amount);
        return true;
    }

    function move(address owner, address receiver, uint256 amount) private {
        require(amount <= balanceOf[owner], "insufficient balance");
        balanceOf[owner] -= amount;
        balanceOf[receiver] += amount;
        emit Transfer(owner, receiver, amount);
    }
}
