"""Contracts in tests, scripts and notebooks, on a chain in the process.

    import chandlery

    with chandlery.DevChain() as chain:
        vault = chain.deploy("Vault", chain.accounts[0], value=10)
        vault.deposit(value=5)
        assert vault.events.Deposited[-1].amount == 5
        with chain.reverts("too little"):
            vault.deposit(value=1)

| of a chain | what |
|---|---|
| `deploy(name, *arguments, sender=, value=, gas=)` | a contract of the project |
| `deploy_blueprint(name)` | its creation code, for `create_from_blueprint` |
| `contract(name, address)` | a contract that is deployed already |
| `reverts(reason)` | a block in which a contract has to fail |
| `last_receipt` | gas, fee and events of the newest transaction |
| `accounts`, `balance(of)`, `set_balance(of, wei)` | ten accounts, with their keys |
| `mine()`, `increase_time(seconds)` | blocks and time |
| `snapshot()`, `revert(to)`, `isolated()` | undoing changes |
| `w3`, `request(method, ...)`, `serve()` | web3.py, JSON-RPC, a URL |

pytest has fixtures for it: see docs/testing.md.
"""

from chandlery.node.testing.abi import Address, ArgumentError
from chandlery.node.testing.chain import DevChain, HardforkWarning
from chandlery.node.testing.contracts import Contract, Receipt
from chandlery.node.testing.reverts import DevChainError, Reverted

__all__ = [
    "Address",
    "ArgumentError",
    "Contract",
    "DevChain",
    "DevChainError",
    "HardforkWarning",
    "Receipt",
    "Reverted",
]
