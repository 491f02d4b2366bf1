"""Tests that a dev chain's indexes follow its blocks through reverts."""

import random

from tests.contract_testing.testing.handmade import function

EMITS_TWICE = "6024356004355f5fa2" + "6024355f5fa1"
"""Code that logs its two arguments as topics, and then only the second one."""


def scanned_logs(chain, query):
    """Answer a log query from the receipts of all blocks."""
    heights = range(int(query["fromBlock"], 16), int(query["toBlock"], 16) + 1)
    return [
        log
        for height in heights
        for receipt in chain.request("eth_getBlockReceipts", hex(height))
        for log in receipt["logs"]
        if (not query["address"] or log["address"] in query["address"])
        and len(log["topics"]) >= len(query["topics"])
        and all(
            not wanted or topic in wanted
            for wanted, topic in zip(query["topics"], log["topics"], strict=False)
        )
    ]


def test_log_queries_agree_with_the_receipts_across_reverts(project_chain, make):
    chain, dice = project_chain, random.Random(1)
    boxes = [make(EMITS_TWICE, function("go", "uint256, uint256")) for _ in range(3)]
    topics = [f"0x{number:064x}" for number in range(4)]
    snapshots, counts = [], set()
    chain.request("evm_setAutomine", False)
    for step in range(60):
        if step % 7 == 0:
            snapshots.append(chain.snapshot())
        for _ in range(dice.randrange(3)):
            dice.choice(boxes).go(dice.randrange(4), dice.randrange(4))
        chain.mine()
        if snapshots and dice.random() < 0.2:
            chain.revert(snapshots.pop())
        head = int(chain.request("eth_blockNumber"), 16)
        query = {
            "address": dice.sample(boxes, dice.randrange(3)),
            "topics": [
                dice.sample(topics, dice.randrange(3)) for _ in range(dice.randrange(3))
            ],
            "fromBlock": hex(dice.randint(0, head // 2)),
            "toBlock": hex(dice.randint(head - 1, head)),
        }
        logs = chain.request("eth_getLogs", query)
        assert logs == scanned_logs(chain, query)
        counts.add(len(logs))
    assert min(counts) == 0
    assert max(counts) > 10


def test_undoing_a_repeated_transaction_keeps_the_first_receipt(project_chain):
    chain = project_chain
    payer, payee = chain.accounts[:2]
    payment = {"from": payer, "to": payee, "gas": "0x5208", "gasPrice": "10 gwei"}

    def mined_in():
        receipt = chain.request("eth_getTransactionReceipt", sent)
        return receipt and receipt["blockNumber"]

    with chain.isolated():
        sent = chain.request("eth_sendTransaction", payment)
        with chain.isolated():
            chain.request("anvil_setNonce", payer, "0x0")
            assert chain.request("eth_sendTransaction", payment) == sent
            assert mined_in() == "0x2"
        assert mined_in() == "0x1"
    assert mined_in() is None
