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
| `deploy_source(text, *arguments)` | deploy a mock from Vyper or Solidity source |
| `deploy_blueprint(name_or_text)` | deploy a blueprint for `create_from_blueprint` |
| `contract(name, address)` | use a contract that is already deployed |
| `vault.deposit.calldata(*arguments)` | encode a call, as for a proxy's initializer |
| `vault.storage`, `.immutables`, `.constants`, `.internal` | look inside a contract |
| `vyper_settings(optimize=...)` | change Vyper's settings in a `with` block |
| `reverts(reason)` | assert that the code in a `with` block reverts |
| `last_receipt` | gas, fee and events of the latest transaction |
| `accounts`, `balance(of)`, `set_balance(of, wei)` | ten accounts, with their keys |
| `deal(token, account, amount)` | set an ERC-20 balance |
| `prank(sender)` | change the default sender in a `with` block |
| `mine()`, `timestamp`, `increase_time(seconds)` | mine blocks and use the clock |
| `snapshot()`, `revert(to)`, `isolated()` | undo changes |
| `w3`, `request(method, ...)`, `serve()` | access through web3.py, JSON-RPC or a URL |

The pytest plugin provides fixtures for it (see docs/testing.md).
"""

from chandlery.contract_testing.devchain.fork_settings import (
    ForkSettings,
    InvalidForkSettings,
)
from chandlery.contract_testing.devchain.history import CheckpointRestoreError
from chandlery.contract_testing.devchain.node import DevSettings
from chandlery.contract_testing.sources.source_map import SourcesError
from chandlery.contract_testing.testing.abi import (
    Account,
    Address,
    Amount,
    ArgumentError,
    Struct,
)
from chandlery.contract_testing.testing.chain import (
    DevChain,
    HardforkWarning,
    InProcessChain,
)
from chandlery.contract_testing.testing.contracts import Contract, Function, Receipt
from chandlery.contract_testing.testing.events import Event, Events
from chandlery.contract_testing.testing.isolated import Isolated
from chandlery.contract_testing.testing.reverts import (
    CaughtRevert,
    DevChainError,
    Reason,
    Reverted,
)
from chandlery.contract_testing.testing.storage import (
    StorageArray,
    StorageMapping,
    StorageStruct,
)
from chandlery.node.config import RpcConfig
from chandlery.node.execution.dev import RemoteChainError

__all__ = [
    "Account",
    "Address",
    "Amount",
    "ArgumentError",
    "CaughtRevert",
    "CheckpointRestoreError",
    "Contract",
    "DevChain",
    "DevChainError",
    "DevSettings",
    "Event",
    "Events",
    "ForkSettings",
    "Function",
    "HardforkWarning",
    "InProcessChain",
    "InvalidForkSettings",
    "Isolated",
    "Reason",
    "Receipt",
    "RemoteChainError",
    "Reverted",
    "RpcConfig",
    "SourcesError",
    "StorageArray",
    "StorageMapping",
    "StorageStruct",
    "Struct",
]
