"""An in-process chain for using contracts in tests, scripts and notebooks.

    import chandlery

    with chandlery.DevChain() as chain:
        vault = chain.deploy("Vault", chain.accounts[0], value=10)
        vault.deposit(value=5)
        assert vault.events.Deposited[-1].amount == 5
        with chain.reverts("too little"):
            vault.deposit(value=1)

| `DevChain` member | purpose |
|---|---|
| `deploy(name, *arguments, sender=, value=, gas=)` | deploy a project's contract |
| `deploy_blueprint(name)` | deploy a blueprint for `create_from_blueprint` |
| `contract(name, address)` | use a contract that is already deployed |
| `vault.deposit.calldata(*arguments)` | encode a call, as for a proxy's initializer |
| `reverts(reason)` | assert that the code in a `with` block reverts |
| `last_receipt` | gas, fee and events of the latest transaction |
| `accounts`, `balance(of)`, `set_balance(of, wei)` | ten accounts, with their keys |
| `mine()`, `increase_time(seconds)` | mine blocks and advance the clock |
| `snapshot()`, `revert(to)`, `isolated()` | undo changes |
| `w3`, `request(method, ...)`, `serve()` | access through web3.py, JSON-RPC or a URL |

The pytest plugin provides fixtures for it (see docs/testing.md).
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
