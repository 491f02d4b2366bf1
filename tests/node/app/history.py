"""Helpers that build a node directory with a log in every tenth block and a validator
change.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from chandlery.node.app.main import Node, open_node
from chandlery.node.chain.contracts import VALIDATOR_CONTRACT_ADDRESS
from chandlery.node.chain.genesis import load_genesis
from chandlery.node.chain.genesis_state import GenesisAccount
from chandlery.node.config import load_config
from chandlery.node.driver.heads import FinalBlock
from chandlery.node.networks.founding import create_node, install_genesis
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import Address
from chandlery.node.storage.keystore import load_node_key
from tests.node.execution.local_chain import genesis_for
from tests.node.execution.signing import Draft, address_of, key_of
from tools.chain_writer import ChainWriter

LOGGER = Address(b"\xa1" * 20)
"""A contract that stores the first word of its input in slot 0 and logs it as a topic.
"""
CHANGE_HEIGHT = 25
VALIDATORS = ("v1", "v2")
"""The first validator votes the second one in at CHANGE_HEIGHT."""
SETTINGS = {"rpc.port": 0, "metrics.port": 0}


@dataclass
class History:
    directory: Path
    blocks: dict[int, FinalBlock]


def new_node(directory: Path, **settings: Any) -> Path:
    """Create a node directory with no blocks and the first validator's key."""
    plain = genesis_for(("alice", "v2"))
    logger = GenesisAccount(nonce=1, code=bytes.fromhex("5f35805f555f5fa100"))
    genesis = replace(plain, alloc={**plain.alloc, LOGGER: logger})
    create_node(directory, "127.0.0.1:30301", {**SETTINGS, **settings}, key_of("v1"))
    install_genesis(directory, genesis, [])
    return directory


def write_history(directory: Path, count: int, **settings: Any) -> History:
    new_node(directory, **settings)
    blocks = {}
    with closing(ChainWriter(directory, [*map(key_of, VALIDATORS)])) as writer:
        for height in range(1, count + 1):
            blocks[height] = writer.append_block(_transactions(height))
    assert len(blocks[count].validators) == 1 + (count >= CHANGE_HEIGHT)
    return History(directory, blocks)


def _transactions(height: int) -> list[bytes]:
    if height == CHANGE_HEIGHT:
        propose = keccak256(b"propose(address)")[:4] + bytes(12) + address_of("v2")
        calls = {"v1": propose, "v2": keccak256(b"accept()")[:4]}
        return [
            Draft(VALIDATOR_CONTRACT_ADDRESS, data=data, gas=1_000_000).sign(word)
            for word, data in calls.items()
        ]
    if height % 10:
        return []
    draft = Draft(LOGGER, height // 10 - 1, data=height.to_bytes(32), gas=100_000)
    return [draft.sign("alice")]


@asynccontextmanager
async def opened(directory: Path, **settings: Any) -> AsyncIterator[Node]:
    """Open the node in this process. It serves requests but produces no blocks."""
    config = load_config(directory, {"p2p.port": 0, **settings})
    key = load_node_key(directory)
    async with open_node(config, load_genesis(directory), key) as node:
        yield node


async def rpc(node: Node, method: str, *params: Any) -> Any:
    """Call a JSON-RPC handler directly. Raises RpcError if the call fails."""
    return await node.rpc_service.dispatcher.handlers([method])[method](list(params))


def logs_filter(height: int, first: str = "earliest") -> dict[str, Any]:
    topics = [f"0x{height:064x}"]
    return {"address": f"0x{LOGGER.hex()}", "topics": topics, "fromBlock": first}
