"""Generates contracts and transactions, and records everything that a chain answers.

Only the public test API is used, so that two releases can be compared too.
"""

import io
import random
import warnings
from contextlib import redirect_stdout

from chandlery.testing import DevChainError
from tests.contract_testing.testing.handmade import function, write_artifact
from tests.node.execution.assembler import code

POOR = "0x" + "ab" * 20
CONSOLE = b"console.log".rjust(20, b"\0")
LOG_NUMBER_SELECTOR = 0xF82C50F1
GO = function("go", "uint256", "uint256", "payable")
CONTRACT_COUNT = 12

VALUES = [
    code(7),
    code(4, "CALLDATALOAD"),
    code(0, "SLOAD", 1, "ADD"),
    code("ORIGIN", "BALANCE"),
    code("ORIGIN", 1 << 200, "OR", "BALANCE"),  # BALANCE ignores the upper bits.
    code("COINBASE", "BALANCE"),
    code("SELFBALANCE"),
    code("GAS"),
    code("TIMESTAMP"),
    code("NUMBER"),
    code("GASPRICE"),
    code("BASEFEE"),
]
"""Code that leaves one word on the stack."""
USES = [
    code("POP"),
    code(0, "SSTORE"),
    code(0, "MSTORE"),
    code(0, 0, "LOG1"),
]
"""Code that takes one word from the stack."""
ENDINGS = [
    *[code(32, 0, "RETURN")] * 8,
    code(32, 0, "REVERT"),
    code(0, 0, "REVERT"),
    code("INVALID"),
    code("ORIGIN", "SELFDESTRUCT"),
]
PRINT = code(LOG_NUMBER_SELECTOR << 224, 64, "MSTORE", "NUMBER", 68, "MSTORE") + code(
    0, 0, 36, 64, CONSOLE, "GAS", "STATICCALL"
)
PAY_ORIGIN = code(0, 0, 0, 0, "SELFBALANCE", "ORIGIN", 50_000, "CALL")
CALL_P256 = code(0, 0, 32, 0, 0x100, 50_000, "STATICCALL")
CHEATS = [
    ("evm_increaseTime", 100),
    ("evm_mine",),
    ("anvil_setBalance", POOR, "1 ether"),
    ("anvil_setBalance", POOR, 0),
    ("anvil_setNextBlockBaseFeePerGas", "7 gwei"),
    ("anvil_setNextBlockBaseFeePerGas", 0),
]


def deploy_contracts(chain, folder, dice):
    """Deploy random contracts. A later one may call an earlier one."""
    contracts = []
    for number in range(CONTRACT_COUNT):
        values = [*VALUES, PRINT, PAY_ORIGIN, CALL_P256]
        for callee in dice.sample(contracts, min(3, number)):
            address = bytes.fromhex(callee.address[2:])
            values.append(code(32, 0, 0, 0, 0, address, 200_000, "CALL"))
        steps = [dice.choice(values) + dice.choice(USES) for _ in range(number % 3 + 1)]
        runtime = b"".join(steps) + dice.choice(ENDINGS)
        write_artifact(folder, f"Random{number}", [GO], runtime.hex())
        contracts.append(chain.deploy(f"Random{number}"))
    return contracts


def generated_history(chain, folder, seed, steps):
    """Return all results, errors, receipts, blocks, logs, output and warnings."""
    dice = random.Random(seed)
    with (
        redirect_stdout(io.StringIO()) as printed,
        warnings.catch_warnings(record=True) as warned,
    ):
        warnings.simplefilter("always")
        history = _act(chain, deploy_contracts(chain, folder, dice), dice, steps)
    hints = [
        str(each.message) for each in warned if each.category is not ResourceWarning
    ]
    return [*history, printed.getvalue(), hints]


def _act(chain, contracts, dice, steps):
    first, modest, rich, delegating = chain.accounts[:4]
    chain.set_balance(modest, "0.01 ether")
    chain.set_balance(rich, 2**256 - 2**62)
    chain.set_code(delegating, "0xef0100" + contracts[0].address[2:])
    senders = [first] * 4 + [POOR] * 3 + [modest, rich, delegating, contracts[1]]
    options = [{}] * 6 + [{"value": 5}, {"gas": 300_000}, {"gas": 23_000}, {"gas": 1}]
    filters = [
        chain.request("eth_newPendingTransactionFilter"),
        chain.request("eth_newFilter", {}),
    ]
    history, errors, snapshots = [], [], []
    for step in range(steps):
        contract = dice.choice(contracts)
        match dice.randrange(16):
            case 0 | 1:
                chain.request(*dice.choice(CHEATS))
            case 2:
                snapshots.append(chain.snapshot())
            case 3 if snapshots:
                chain.revert(snapshots.pop())
            case 4:  # Paying this out overflows the receiver's balance, or nearly.
                room = 2**256 - chain.balance(first)
                chain.set_balance(contract, max(0, room - dice.choice([2, 2**70])))
            case 5:
                query = {"fromBlock": "0x0", "address": dice.choice([None, contract])}
                history.append(chain.request("eth_getLogs", query))
        send = dice.choice([contract.go] * 5 + [contract.go.call])
        chain.last_receipt = None
        try:
            history.append(
                send(step, sender=dice.choice(senders), **dice.choice(options))
            )
        except DevChainError as error:
            errors.append(error)
        if receipt := chain.last_receipt:
            by_rpc = chain.request("eth_getTransactionReceipt", receipt.hash)
            history.append((receipt.raw, by_rpc, receipt.fee))
        # The header commits to the state, and to all transactions and receipts.
        history.append(chain.request("eth_getBlockByNumber", "latest", True))
        history += [chain.request("eth_getFilterChanges", each) for each in filters]
    # Errors are read last, when their state may have been undone.
    return history + [
        (type(error).__name__, error.code, error.data, str(error)) for error in errors
    ]
