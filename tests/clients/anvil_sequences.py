"""Request sequences that anvil and the dev chain must answer identically.

`SEQUENCES` are fixed, and `sequence` generates random ones. A step is (method, params),
and a parameter `Earlier(n)` stands for the result of step n.
"""

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from random import Random
from typing import Any

A, B, C = (
    "0xf39fd6e51aad88f6f4ce6ab8827279cfffb92266",
    "0x70997970c51812dc3a010c7d01b50e0d17dc79c8",
    "0x3c44cdddb6a900fa2b585dd299e03d12fa4293bc",
)
STRANGER, CODED = "0x" + "ab" * 20, "0x" + "77" * 20
WORD = "0x" + "0" * 64
SEVEN = f"0x{7:064x}"
# This code stores the block's time, prevRandao, base fee, coinbase, gas limit and
# number in consecutive slots.
TELLS = "0x425f55446001554860025541600355456004554360055500"
# This code increments slot 0, then logs and returns the new value.
COUNTS = "0x5f546001018060005560005260206000a060206000f3"
TIME = "0x425f5260205ff3"
# This code reverts before the timestamp 4,000,000,000.
LATE = "0x63ee6b28004210600b57005b5f5ffd"
CREATES = "0x75" + COUNTS[2:] + "5f526016600af3"
SAYS_NO = (
    "0x7f08c379a0" + "0" * 56 + "5f5260206004526002602452"
    "7f6e6f" + "0" * 60 + "60445260645ffd"
)
HASHED = re.compile(r"0x[0-9a-f]{64}\Z")
FILTER_ID = re.compile(r"0x[0-9a-f]{32}\Z")
FEW_HASHES_BELOW = 2**64  # Smaller values are numbers, not hashes.
OF_THE_CHAIN = {
    # Hashes, signatures and values derived from the genesis block differ.
    *("hash", "parentHash", "stateRoot", "transactionsRoot", "receiptsRoot"),
    *("miner", "extraData", "size", "mixHash", "r", "s", "v", "yParity"),
    *("accountProof", "storageHash", "codeHash", "logsBloom", "difficulty"),
    # Timestamps depend on the clock.
    *("timestamp", "blockTimestamp"),
    # Default fees differ, and anvil's first block keeps the genesis base fee.
    "baseFeePerGas",
    *("gasPrice", "maxFeePerGas", "maxPriorityFeePerGas", "effectiveGasPrice"),
    # One of the two omits these fields or leaves them empty.
    *("blobGasPrice", "blobGasUsed", "excessBlobGas", "uncles", "withdrawals"),
    *("totalDifficulty", "revertReason", "refund", "removed"),
    # The default gas limit of a call differs. geth includes the intrinsic gas.
    *("gas", "gasCost"),
}


def comparable(answer: Any) -> Any:
    """Remove fields that depend on genesis, clock or default fees, and mask hashes."""
    if isinstance(answer, dict):
        return {
            key: comparable(value)
            for key, value in sorted(answer.items())
            if key not in OF_THE_CHAIN and value is not None
        }
    if isinstance(answer, list):
        return [comparable(item) for item in answer]
    if isinstance(answer, str) and HASHED.match(answer):
        return "hash" if int(answer, 16) >= FEW_HASHES_BELOW else answer
    if isinstance(answer, str) and FILTER_ID.match(answer):
        return "filter"
    return answer


@dataclass(frozen=True)
class Earlier:
    """A placeholder for the result of an earlier step."""

    step: int


def sends(**fields: Any) -> tuple[str, list[Any]]:
    return "eth_sendTransaction", [{"from": A, **fields}]


def tells() -> tuple[str, list[Any]]:
    """Return a step that calls the TELLS contract with a fixed fee."""
    fees = {"maxFeePerGas": "0x2540be400", "maxPriorityFeePerGas": "0x1"}
    return sends(to=CODED, gas="0x40000", **fees)


def told(*slots: int) -> list[tuple[str, list[Any]]]:
    """Return steps that read these slots of the TELLS contract."""
    return [("eth_getStorageAt", [CODED, hex(slot), "latest"]) for slot in slots]


def receipt(step: int) -> tuple[str, list[Any]]:
    return "eth_getTransactionReceipt", [Earlier(step)]


Step = tuple[str, list[Any]]
HEIGHT: Step = ("eth_blockNumber", [])
LATEST: Step = ("eth_getBlockByNumber", ["latest", False])

UNSIGNED = {
    **{"from": A, "to": B, "value": "0x5", "gas": "0x5208", "nonce": "0x0"},
    "chainId": "0x7a69",
}
TYPED = {
    "types": {
        "EIP712Domain": [
            {"name": "name", "type": "string"},
            {"name": "chainId", "type": "uint256"},
        ],
        "Order": [
            {"name": "to", "type": "address"},
            {"name": "amounts", "type": "uint256[]"},
            {"name": "note", "type": "string"},
        ],
    },
    "primaryType": "Order",
    "domain": {"name": "Shop", "chainId": 31_337},
    "message": {"to": B, "amounts": [1, 2], "note": "two candles"},
}

SEQUENCES: dict[str, Sequence[Step]] = {
    "sealing": [
        ("eth_accounts", []),
        ("anvil_getAutomine", []),
        sends(to=B, value="0x5"),
        HEIGHT,
        receipt(2),
        ("evm_mine", []),
        ("anvil_mine", ["0x3"]),
        ("hardhat_mine", ["0x2", "0x5"]),
        HEIGHT,
        ("evm_setAutomine", [False]),
        ("anvil_getAutomine", []),
        sends(to=B, value="0x1", gas="0x5208"),
        HEIGHT,
        receipt(11),
        ("txpool_status", []),
        ("eth_getTransactionCount", [A, "pending"]),
        ("eth_getTransactionCount", [A, "latest"]),
        ("evm_mine", []),
        ("txpool_status", []),
        ("eth_getTransactionByHash", [Earlier(11)]),
        ("anvil_setAutomine", [True]),
        ("anvil_getIntervalMining", []),
        ("evm_setIntervalMining", [0]),
        ("anvil_getAutomine", []),
    ],
    "accounts": [
        ("anvil_setBalance", [STRANGER, "0xde0b6b3a7640000"]),
        ("eth_getBalance", [STRANGER, "latest"]),
        ("anvil_addBalance", [STRANGER, "0x1"]),
        ("eth_getBalance", [STRANGER, "latest"]),
        ("hardhat_setBalance", [STRANGER, "0x0"]),
        ("eth_getBalance", [STRANGER, "latest"]),
        ("anvil_setNonce", [STRANGER, "0x7"]),
        ("eth_getTransactionCount", [STRANGER, "latest"]),
        ("anvil_setCode", [CODED, COUNTS]),
        ("eth_getCode", [CODED, "latest"]),
        ("anvil_setStorageAt", [CODED, "0x0", SEVEN]),
        ("eth_getStorageAt", [CODED, "0x0", "latest"]),
        ("eth_call", [{"to": CODED}, "latest"]),
        ("eth_getCode", [A, "latest"]),
        ("evm_setAccountNonce", [STRANGER, "0x9"]),
        ("eth_getTransactionCount", [STRANGER, "latest"]),
    ],
    "snapshots": [
        ("evm_snapshot", []),
        sends(to=B, value="0x5"),
        ("evm_snapshot", []),
        ("anvil_setBalance", [STRANGER, "0x5"]),
        ("evm_mine", []),
        HEIGHT,
        ("evm_revert", [Earlier(2)]),
        HEIGHT,
        ("eth_getBalance", [STRANGER, "latest"]),
        ("evm_revert", [Earlier(2)]),
        ("evm_revert", [Earlier(0)]),
        HEIGHT,
        ("eth_getTransactionByHash", [Earlier(1)]),
        ("evm_revert", ["0x99"]),
        ("eth_getBalance", [A, "latest"]),
    ],
    "impersonation": [
        ("anvil_setBalance", [STRANGER, "0xde0b6b3a7640000"]),
        ("eth_sendTransaction", [{"from": STRANGER, "to": B, "value": "0x1"}]),
        ("anvil_impersonateAccount", [STRANGER]),
        ("eth_sendTransaction", [{"from": STRANGER, "to": B, "value": "0x1"}]),
        receipt(3),
        ("anvil_stopImpersonatingAccount", [STRANGER]),
        ("eth_sendTransaction", [{"from": STRANGER, "to": B, "value": "0x1"}]),
        ("anvil_autoImpersonateAccount", [True]),
        ("eth_sendTransaction", [{"from": STRANGER, "to": B, "value": "0x2"}]),
        ("eth_getTransactionCount", [STRANGER, "latest"]),
        ("anvil_autoImpersonateAccount", [False]),
    ],
    "time": [
        ("evm_setNextBlockTimestamp", [4_000_000_000]),
        ("evm_mine", []),
        LATEST,
        ("evm_setNextBlockTimestamp", [3_999_999_999]),
        ("anvil_setBlockTimestampInterval", [7]),
        ("evm_mine", []),
        LATEST,
        ("anvil_removeBlockTimestampInterval", []),
        ("anvil_removeBlockTimestampInterval", []),
        ("evm_mine", [4_000_000_100]),
        LATEST,
        ("evm_mine", [{"timestamp": 4_000_000_200, "blocks": 2}]),
        HEIGHT,
    ],
    "environment": [
        ("anvil_setNextBlockBaseFeePerGas", ["0x77359400"]),
        ("evm_mine", []),
        LATEST,
        ("anvil_setCoinbase", [C]),
        ("evm_setBlockGasLimit", ["0x1312d00"]),
        ("anvil_setNextBlockBaseFeePerGas", ["0x0"]),
        ("evm_mine", []),
        LATEST,
        ("anvil_setChainId", [4242]),
        ("eth_chainId", []),
        ("net_version", []),
        ("anvil_setLoggingEnabled", [True]),
        ("anvil_setMinGasPrice", ["0x1"]),
        ("anvil_reset", []),
    ],
    "contracts": [
        sends(data=CREATES),
        receipt(0),
        ("anvil_setCode", [CODED, COUNTS]),
        sends(to=CODED),
        receipt(3),
        ("eth_getLogs", [{"fromBlock": "0x0", "address": CODED}]),
        ("eth_estimateGas", [{"from": A, "to": CODED}]),
        ("eth_createAccessList", [{"from": A, "to": CODED}]),
        ("anvil_setCode", [STRANGER, SAYS_NO]),
        ("eth_call", [{"from": A, "to": STRANGER}, "latest"]),
        ("eth_estimateGas", [{"from": A, "to": STRANGER}]),
        sends(to=STRANGER, gas="0x20000"),
        receipt(11),
        ("debug_traceTransaction", [Earlier(11), {"tracer": "callTracer"}]),
        ("debug_traceCall", [{"from": A, "to": CODED}, "latest", {}]),
        ("eth_call", [{"to": B}, "latest", {B: {"code": "0x602a5f5260205ff3"}}]),
        ("eth_getProof", [CODED, [WORD], "latest"]),
    ],
    "pool": [
        ("evm_setAutomine", [False]),
        sends(to=B, value="0x1", gas="0x5208"),
        sends(to=B, value="0x2", gas="0x5208", nonce="0x5"),
        ("txpool_status", []),
        ("txpool_content", []),
        ("anvil_dropTransaction", [Earlier(1)]),
        ("anvil_dropTransaction", [Earlier(1)]),
        ("txpool_status", []),
        ("anvil_removePoolTransactions", [A]),
        ("txpool_status", []),
        sends(to=B, value="0x3", gas="0x5208"),
        ("anvil_dropAllTransactions", []),
        ("txpool_status", []),
    ],
    "going back": [
        sends(to=B, value="0x1"),
        sends(to=B, value="0x1"),
        sends(to=B, value="0x1"),
        ("anvil_rollback", [1]),
        HEIGHT,
        ("eth_getTransactionByHash", [Earlier(2)]),
        ("anvil_rollback", [None]),
        HEIGHT,
        ("anvil_reorg", [1, []]),
        HEIGHT,
        ("anvil_reorg", [1, [[{"from": A, "to": C, "value": "0x9"}, 0]]]),
        HEIGHT,
        ("eth_getBlockTransactionCountByNumber", ["latest"]),
        ("eth_getBalance", [B, "latest"]),
        ("anvil_rollback", [99]),
    ],
    "what a block is told": [
        ("anvil_setCode", [CODED, TELLS]),
        ("evm_setNextBlockTimestamp", [4_000_000_000]),
        ("anvil_setNextBlockBaseFeePerGas", ["0x77359400"]),
        ("anvil_setCoinbase", [C]),
        tells(),
        *told(0, 2, 4, 5),
        ("evm_increaseTime", [100]),
        ("evm_setNextBlockTimestamp", ["0xee6b2864"]),
        ("hardhat_setNextBlockBaseFeePerGas", ["0x1"]),
        tells(),
        *told(0, 2, 5),
        ("evm_setNextBlockTimestamp", ["0x5"]),
        ("anvil_setBlockTimestampInterval", [10]),
        ("evm_setNextBlockTimestamp", [5_000_000_000]),
        ("evm_mine", []),
        tells(),
        *told(0, 5),
        ("anvil_removeBlockTimestampInterval", []),
        ("evm_increaseTime", ["abc"]),
    ],
    "setting the time": [
        ("evm_setNextBlockTimestamp", [4_000_000_000]),
        ("evm_mine", []),
        ("anvil_setTime", [3_900_000_000]),
        ("evm_mine", []),
        HEIGHT,
    ],
    "a fixed distance": [
        ("anvil_setCode", [CODED, TIME]),
        ("anvil_setBlockTimestampInterval", [12]),
        ("anvil_setTime", [4_000_000_000]),
        ("evm_mine", []),
        ("eth_call", [{"to": CODED}, "latest"]),
        ("anvil_setTime", [4_100_000_000]),
        ("anvil_setBlockTimestampInterval", [7]),
        ("anvil_mine", [2]),
        ("eth_call", [{"to": CODED}, "latest"]),
        ("anvil_removeBlockTimestampInterval", []),
    ],
    "signing": [
        ("eth_sign", [A, "0x1234"]),
        ("personal_sign", ["0x1234", A]),
        ("eth_signTypedData_v4", [A, TYPED]),
        ("eth_sign", [STRANGER, "0x12"]),
        ("eth_signTransaction", [{**UNSIGNED, "gasPrice": "0x77359400"}]),
        (
            "eth_signTransaction",
            [{**UNSIGNED, "gasPrice": "0x77359400", "accessList": []}],
        ),
        (
            "eth_signTransaction",
            [
                {
                    **UNSIGNED,
                    "maxFeePerGas": "0x77359400",
                    "maxPriorityFeePerGas": "0x1",
                }
            ],
        ),
        ("eth_sendRawTransaction", [Earlier(6)]),
        receipt(7),
        ("eth_sendRawTransaction", [Earlier(5)]),
        ("anvil_setBalance", [STRANGER, "0xde0b6b3a7640000"]),
        ("eth_sendUnsignedTransaction", [{**UNSIGNED, "from": STRANGER}]),
        ("eth_getTransactionCount", [STRANGER, "latest"]),
        ("eth_signTypedData_v4", [STRANGER, TYPED]),
    ],
    "filters": [
        ("anvil_setCode", [CODED, COUNTS]),
        ("eth_newFilter", [{"address": CODED}]),
        ("eth_newBlockFilter", []),
        ("eth_newPendingTransactionFilter", []),
        sends(to=CODED),
        ("eth_getFilterChanges", [Earlier(1)]),
        ("eth_getFilterChanges", [Earlier(1)]),
        ("eth_getFilterLogs", [Earlier(1)]),
        ("eth_getFilterChanges", [Earlier(2)]),
        ("eth_getFilterChanges", [Earlier(3)]),
        ("eth_uninstallFilter", [Earlier(1)]),
        ("eth_uninstallFilter", [Earlier(1)]),
        ("eth_getFilterChanges", [Earlier(1)]),
        ("eth_getLogs", [{"blockHash": SEVEN}]),
    ],
    "what comes next": [
        ("anvil_setCode", [CODED, LATE]),
        ("evm_setNextBlockTimestamp", [4_100_000_000]),
        ("eth_estimateGas", [{"from": A, "to": CODED}]),
        ("eth_estimateGas", [{"from": A, "to": CODED}, "latest"]),
        ("eth_call", [{"from": A, "to": CODED}, "pending"]),
        ("eth_call", [{"from": A, "to": CODED}, "latest"]),
        sends(to=CODED),
        receipt(6),
        ("evm_setAutomine", [False]),
        sends(to=B, value="0x1", gas="0x5208"),
        ("eth_getBlockTransactionCountByNumber", ["pending"]),
        ("eth_requestAccounts", []),
        ("evm_mine", []),
        ("eth_getRawTransactionByBlockNumberAndIndex", ["latest", "0x5"]),
        ("eth_getBlockTransactionCountByNumber", ["pending"]),
    ],
    "reading": [
        sends(to=B, value="0x1", gas="0x5208"),
        ("eth_getBlockReceipts", ["latest"]),
        ("eth_getBlockByNumber", ["0x1", True]),
        ("eth_getTransactionByBlockNumberAndIndex", ["0x1", "0x0"]),
        ("eth_getTransactionByBlockNumberAndIndex", ["0x1", "0x1"]),
        ("eth_getBlockTransactionCountByNumber", ["0x1"]),
        ("eth_getUncleCountByBlockNumber", ["0x1"]),
        ("eth_getUncleByBlockNumberAndIndex", ["0x1", "0x0"]),
        ("eth_syncing", []),
        ("net_listening", []),
        ("web3_sha3", ["0x1234"]),
        ("eth_blobBaseFee", []),
        ("eth_getBlockByNumber", ["earliest", False]),
        ("eth_getBalance", [B, {"blockNumber": "0x0"}]),
        ("eth_getBalance", [B, "pending"]),
        ("debug_getRawTransaction", [SEVEN]),
        ("eth_hashrate", []),
        ("txpool_inspect", []),
        ("eth_call", [{"from": STRANGER, "to": B, "value": "0x5"}, "latest"]),
        ("eth_call", [{"from": A, "data": "0x602a5f5260205ff3"}, "latest"]),
        (
            "eth_call",
            [
                {"to": B},
                "latest",
                {B: {"code": "0x435f5260205ff3"}},
                {"number": "0x99"},
            ],
        ),
        (
            "eth_call",
            [{"to": B}, "latest", {B: {"stateDiff": {}, "state": {}}}],
        ),
        ("eth_estimateGas", [{"from": A, "data": COUNTS}]),
        ("eth_sendRawTransactionSync", ["0x00"]),
    ],
    "tracing": [
        ("anvil_setCode", [CODED, COUNTS]),
        sends(to=CODED, gas="0x40000"),
        (
            "debug_traceTransaction",
            [Earlier(1), {"tracer": "callTracer", "tracerConfig": {"withLog": True}}],
        ),
        ("debug_traceTransaction", [Earlier(1), {"tracer": "4byteTracer"}]),
        ("debug_traceTransaction", [Earlier(1), {"tracer": "noopTracer"}]),
        (
            "debug_traceCall",
            [{"from": A, "to": CODED}, "latest", {"tracer": "callTracer"}],
        ),
        ("debug_traceBlockByNumber", ["latest", {"tracer": "callTracer"}]),
    ],
    "the state as a whole": [
        ("anvil_setCode", [CODED, COUNTS]),
        sends(to=CODED),
        ("anvil_reset", []),
        ("eth_getStorageAt", [CODED, "0x0", "latest"]),
        ("anvil_loadState", ["0x1234"]),
        HEIGHT,
    ],
    "names of other tools": [
        ("hardhat_impersonateAccount", [STRANGER]),
        ("hardhat_stopImpersonatingAccount", [STRANGER]),
        ("hardhat_setNonce", [STRANGER, "0x3"]),
        ("hardhat_setNonce", [STRANGER, "0x1"]),
        ("eth_getTransactionCount", [STRANGER, "latest"]),
        ("hardhat_setCode", [CODED, "0x00"]),
        ("hardhat_setStorageAt", [CODED, "0x1", SEVEN]),
        ("hardhat_setCoinbase", [C]),
        ("hardhat_setMinGasPrice", ["0x0"]),
        ("hardhat_setLoggingEnabled", [False]),
        ("hardhat_mine", []),
        ("hardhat_mine", ["0x0"]),
        HEIGHT,
        ("anvil_mine", [2]),
        ("anvil_mine", [2, 1]),
        HEIGHT,
        ("hardhat_getAutomine", []),
        ("hardhat_reset", []),
        HEIGHT,
        ("evm_setBlockGasLimit", [20_000_000]),
        ("anvil_setIntervalMining", [0]),
        ("anvil_setBlockGasLimit", [30_000_000]),
        ("evm_revert", ["zz"]),
        ("evm_mine", ["x"]),
        ("anvil_setBalance", [STRANGER]),
        ("anvil_setBalance", [STRANGER, 5]),
        ("eth_getBalance", [STRANGER, "latest"]),
        ("anvil_setBalance", ["0x12", "0x5"]),
        ("anvil_setCode", [STRANGER, "xyz"]),
        ("anvil_setStorageAt", [STRANGER, 1, SEVEN]),
        ("anvil_setNonce", [STRANGER, 5]),
        ("anvil_mine", ["x"]),
        ("anvil_getIntervalMining", []),
    ],
    "refusals": [
        ("eth_sendRawTransaction", ["0x00"]),
        sends(to=B, value="0x" + "f" * 30),
        sends(to=B, gas="0x1"),
        sends(to=B, nonce="0x99"),
        ("eth_sendTransaction", [{"from": A, "to": "0x12"}]),
        ("eth_getBalance", ["0x12", "latest"]),
        ("eth_getBlockByNumber", ["0x99999", False]),
        ("eth_call", [{"to": B}, "0x99999"]),
        ("eth_getTransactionByHash", [SEVEN]),
        ("no_such_method", []),
        ("eth_uninstallFilter", ["0x1"]),
    ],
}


# Random sequences avoid the differences listed in docs/devchain.md: the pool is empty
# at every revert, and the base fee is set again afterwards.

STEPS = 25
FEES = {"maxFeePerGas": "0x2540be400", "maxPriorityFeePerGas": "0x1"}
GWEI = "0x3b9aca00"
DROP_ALL: Step = ("anvil_dropAllTransactions", [])
SAME_FEE: Sequence[Step] = (
    ("anvil_setNextBlockBaseFeePerGas", [GWEI]),
    ("evm_mine", []),
)
START: Sequence[Step] = (*SAME_FEE, ("anvil_setCode", [CODED, COUNTS]))
READS: Sequence[Step] = (
    HEIGHT,
    ("txpool_status", []),
    ("anvil_getAutomine", []),
    ("eth_getTransactionCount", [A, "pending"]),
    ("eth_getTransactionCount", [B, "latest"]),
    ("eth_getBalance", [STRANGER, "latest"]),
    ("eth_getStorageAt", [CODED, "0x0", "latest"]),
)

Chance = Callable[[Random], Sequence[Step]]


def _send(random: Random) -> Sequence[Step]:
    what = random.choice(
        (
            {"to": STRANGER, "value": hex(random.randrange(9))},
            {"to": CODED},
            {"data": CREATES},
            {"to": A, "nonce": hex(random.randrange(6))},
        )
    )
    request = {"from": random.choice((A, B, C)), "gas": "0x30000", **FEES, **what}
    return [("eth_sendTransaction", [request])]


def _send_as_another(random: Random) -> Sequence[Step]:
    request = {"from": STRANGER, "to": B, "value": "0x1", "gas": "0x5208", **FEES}
    method = random.choice(("eth_sendTransaction", "eth_sendUnsignedTransaction"))
    return [(method, [request])]


def _impersonate(random: Random) -> Sequence[Step]:
    verb = random.choice(("impersonateAccount", "stopImpersonatingAccount"))
    return [("anvil_" + verb, [STRANGER])]


def _mine(random: Random) -> Sequence[Step]:
    way = random.choice((["evm_mine"], ["anvil_mine", 2, 10], ["hardhat_mine", "0x2"]))
    method, *params = way
    return [(str(method), params)]


def _seal_otherwise(random: Random) -> Sequence[Step]:
    return random.choice(
        (
            [("evm_setAutomine", [True])],
            [("evm_setAutomine", [False])],
            [("evm_setIntervalMining", [3600])],
        )
    )


def _edit(random: Random) -> Sequence[Step]:
    who = random.choice((A, B, STRANGER))
    return [
        DROP_ALL,
        random.choice(
            (
                ("anvil_setBalance", [who, hex(10 ** random.randrange(18, 23))]),
                ("anvil_setNonce", [who, hex(random.randrange(5))]),
                ("anvil_setStorageAt", [CODED, "0x0", SEVEN]),
            )
        ),
    ]


def _move_time(random: Random) -> Sequence[Step]:
    interval: Step = ("anvil_setBlockTimestampInterval", [random.randrange(1, 10**6)])
    return [interval, ("anvil_mine", [2]), ("anvil_removeBlockTimestampInterval", [])]


def _take_blocks_off(random: Random) -> Sequence[Step]:
    depth = random.randrange(1, 3)
    method, params = random.choice(
        (("anvil_rollback", [depth]), ("anvil_reorg", [depth, []]))
    )
    mined: Step = ("anvil_mine", [2])
    return [DROP_ALL, mined, (method, list(params)), *SAME_FEE]


CHANCES: Sequence[Chance] = (
    *(_send, _send, _send, _send, _mine, _mine, _edit, _edit, _seal_otherwise),
    *(_send_as_another, _impersonate, _move_time, _take_blocks_off),
)


def sequence(seed: int) -> list[Step]:
    """Return a seeded random sequence of steps, with reads between them."""
    random = Random(seed)
    steps = list(START)
    for _ in range(STEPS):
        if random.randrange(8) == 0:
            steps += _there_and_back(random, len(steps))
        else:
            steps += random.choice(CHANCES)(random)
        steps += READS
    return steps


def _there_and_back(random: Random, first: int) -> Sequence[Step]:
    between = [step for _ in range(3) for step in random.choice(CHANCES)(random)]
    snapshot: Step = ("evm_snapshot", [])
    back: Step = ("evm_revert", [Earlier(first + 1)])
    return [DROP_ALL, snapshot, *between, DROP_ALL, back, *SAME_FEE]
