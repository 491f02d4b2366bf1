"""Writes finalized blocks directly into the directory of a stopped node.

    with closing(ChainWriter(directory, keys)) as writer:
        writer.append_block(raw_transactions)

This gives tests and benchmarks a long chain without running consensus. The blocks are
executed and signed like real ones. The node builds its indexes when it next starts.
"""

from collections.abc import Sequence
from contextlib import ExitStack, closing
from pathlib import Path

from chandlery.node.chain.block import Block
from chandlery.node.chain.genesis import load_genesis
from chandlery.node.chain.validators import (
    CommitCertificate,
    MessageCode,
    SigningDomain,
    ValidatorSet,
    commit_payload,
)
from chandlery.node.config import load_config
from chandlery.node.driver.heads import FinalBlock
from chandlery.node.execution.executor import BlockEnv, BuildLimits
from chandlery.node.execution.select import open_executor
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.repair.state import executor_settings
from chandlery.node.storage.block_store import SqliteBlockStore


class ChainWriter:
    """Appends blocks to the database of a stopped node, which must initially have no
    blocks.

    `keys` are the validators' private keys. For every block, they must include a quorum
    of that block's validators.
    """

    def __init__(self, directory: Path, keys: Sequence[PrivateKey]) -> None:
        self.genesis = genesis = load_genesis(directory)
        self.head_block = FinalBlock.from_genesis(genesis)
        self._validator_keys = keys
        config = load_config(directory)
        with ExitStack() as stack:
            self._store = SqliteBlockStore.open(directory / "blocks", genesis.digest)
            stack.enter_context(closing(self._store))
            kind = config.executor.kind
            settings = executor_settings(config)
            self.executor = open_executor(
                kind, directory / "state", genesis, "", settings
            )
            stack.enter_context(closing(self.executor))
            self._exit_stack = stack.pop_all()

    def append_block(self, raws: Sequence[bytes] = ()) -> FinalBlock:
        """Append a block that contains the given raw transactions. Raises RuntimeError
        if any of them cannot be included.
        """
        parent = self.head_block.header
        signers = self.head_block.validators
        consensus = self.genesis.consensus
        env = BlockEnv.for_next_block(
            parent,
            consensus.header_rules,
            timestamp=parent.timestamp,
            coinbase=signers.proposer(parent.coinbase, 0),
        )
        limits = BuildLimits(env.gas_limit, consensus.max_block_bytes, 600_000)
        build_result = self.executor.build(parent, env, raws, limits)
        if len(build_result.included_transaction_indexes) != len(raws):
            raise RuntimeError(
                f"not all transactions fit: {build_result.refused_transactions[:1]}"
            )
        digest = build_result.execution_result.digest
        domain = SigningDomain(self.genesis.chain_id, self.genesis.digest)
        commit_digest = domain.hash_to_sign(
            MessageCode.COMMIT, commit_payload(env.number, 0, digest)
        )
        keys = [key for key in self._validator_keys if key.address in signers][
            : signers.quorum
        ]
        seals = tuple(key.sign(commit_digest) for key in keys)
        self.head_block = FinalBlock(
            block=Block.decode(build_result.block),
            receipts=build_result.execution_result.receipts,
            validators=ValidatorSet(
                build_result.execution_result.validators or signers.addresses
            ),
            encoded_block=build_result.block,
            certificate=CommitCertificate(env.number, 0, digest, seals).encode(),
        )
        self._store.append(self.head_block)
        self.executor.commit(digest)
        return self.head_block

    def close(self) -> None:
        """Flush the state and release the files."""
        self._exit_stack.close()
