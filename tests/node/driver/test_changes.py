"""Tests of changing chain settings at a given height on running nodes."""

from dataclasses import replace
from pathlib import Path

import pytest
from eth_account import Account
from eth_utils.address import to_checksum_address

from chandlery.node.chain.changes import (
    CREATE2_DEPLOYER,
    CREATE2_SALT,
    MIN_ACTIVATION_DELAY_BLOCKS,
    SETTINGS_CONTRACT_ADDRESS,
    ChainSettingsChange,
    ReleaseTooOld,
)
from chandlery.node.chain.contracts import settings_contract_initcode
from chandlery.node.chain.hardforks import Hardfork
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Address
from tests.node.driver.cluster import (
    CHAIN_ID,
    CUSTOMERS,
    FAST,
    Cluster,
    TestNode,
    key_of,
    transfer,
)

FREE = replace(FAST, zero_base_fee=True, empty_block_period_ms=60_000)
"""Settings with free transactions and rare empty blocks."""

COUNTING = bytes.fromhex("60011e5f5260205ff3")
"""Initcode that deploys the number of leading zero bits of 1, using Osaka's CLZ."""
COUNTED = Address(
    keccak256(b"\xff" + CREATE2_DEPLOYER + CREATE2_SALT + keccak256(COUNTING))[12:]
)


def signed(node: TestNode, nonce: int, to: Address, data: bytes) -> bytes:
    made = Account.sign_transaction(
        {
            "type": 2,
            "chainId": CHAIN_ID,
            "nonce": nonce,
            "to": to_checksum_address(to),
            "value": 0,
            "data": data,
            "gas": 2_000_000,
            "maxFeePerGas": 0,
            "maxPriorityFeePerGas": 0,
        },
        node.key.secret,
    )
    return bytes(made.raw_transaction)


def code_at(node: TestNode, at: Address) -> bytes:
    return node.executor.view(node.driver.head.header.digest).code(at)


async def grow(node: TestNode, height: int) -> None:
    """Send one transaction per block until the chain reaches this height."""
    while (head := node.driver.head.header).number < height:
        nonce = node.executor.view(head.digest).nonce(CUSTOMERS[0].address)
        await node.include([transfer(0, nonce, tip=0, max_fee=0)])


async def decide(nodes: list[TestNode], **settings: int) -> ChainSettingsChange:
    """Have three of four validators vote for the settings, and return the change."""
    first = nodes[0]
    deployment = signed(
        first, 0, CREATE2_DEPLOYER, CREATE2_SALT + settings_contract_initcode()
    )
    await first.include([deployment])
    height = first.driver.head.header.number + MIN_ACTIVATION_DELAY_BLOCKS + 5
    change = ChainSettingsChange.from_consensus_config(FREE, height)._replace(
        **settings
    )
    data = keccak256(b"want(uint256)")[:4] + change.as_storage_word.to_bytes(32, "big")
    votes = [
        signed(node, int(node is first), SETTINGS_CONTRACT_ADDRESS, data)
        for node in nodes[:3]
    ]
    await first.include(votes)
    assert first.driver.status().next_settings_change == change
    return change


@pytest.mark.slow
async def test_live_and_syncing_nodes_apply_new_chain_config_at_activation_height(
    tmp_path: Path,
) -> None:
    cluster = Cluster(tmp_path, 4, FREE)
    late = cluster.nodes[3]
    async with cluster:
        change = await decide(
            cluster.nodes,
            gas_limit=7_000_000,
            empty_block_period_ms=100,
            fork=Hardfork.OSAKA,
        )
        height = change.height
        first = cluster.nodes[0]
        await first.include(
            [signed(first, 2, CREATE2_DEPLOYER, CREATE2_SALT + COUNTING)]
        )
        assert not code_at(first, COUNTED), "there is no such opcode yet"
        await grow(first, height - 3)
        await late.kill()
        await grow(first, height + 1)
        await first.include(
            [signed(first, 3, CREATE2_DEPLOYER, CREATE2_SALT + COUNTING)]
        )
        limits = [
            header.gas_limit
            for at in (height - 1, height, height + 1)
            if (header := first.store.header_at(at))
        ]
        assert limits == [FREE.gas_limit, 7_000_000, 7_000_000]
        assert (
            first.driver.header_rules.gas_limit == first.pool.limits.max_transaction_gas
        )
        assert first.pool.limits.max_transaction_gas == 7_000_000

        newest = first.driver.head.header.number  # There may be extra empty blocks.
        await late.start()  # Its chain ends before the change.
        await late.reach(newest)
        follower = TestNode(tmp_path / "new", cluster.genesis, key_of(9), cluster.hub)
        await follower.start()  # It syncs from the genesis.
        await follower.reach(newest)
        await first.kill()
        await first.start()  # Its head is past the change.
        cluster.nodes.append(follower)
        await first.reach(cluster.agree() + 2)
        settings = {node.driver.status().consensus_config for node in cluster.nodes}
        assert settings == {change.apply_to_config(FREE)}
        for node in cluster.nodes:
            assert code_at(node, COUNTED) == (255).to_bytes(32, "big")


async def test_node_stops_one_block_before_a_hardfork_that_it_does_not_support(
    tmp_path: Path,
) -> None:
    cluster = Cluster(tmp_path, 1, FREE)
    [node] = cluster.nodes
    async with cluster:
        deployment = signed(
            node, 0, CREATE2_DEPLOYER, CREATE2_SALT + settings_contract_initcode()
        )
        await node.include([deployment])
        change = ChainSettingsChange.from_consensus_config(
            FREE, node.driver.head.header.number + MIN_ACTIVATION_DELAY_BLOCKS + 5
        )
        data = keccak256(b"want(uint256)")[:4]
        data += change._replace(fork=77).as_storage_word.to_bytes(32, "big")
        await node.include([signed(node, 1, SETTINGS_CONTRACT_ADDRESS, data)])
        await grow(node, change.height - 2)
        await node.driver.submit_transactions([signed(node, 2, CREATE2_DEPLOYER, b"")])
        with pytest.raises(
            ReleaseTooOld, match=r"fork 77, which this release .* install a newer"
        ):
            await node.running
        assert node.driver.head.header.number == change.height - 1
