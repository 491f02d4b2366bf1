"""Keeps a gateway's newest block and its evidence of a fork across restarts.

Without them, a restart would silently accept whichever history the nodes have by then.
"""

import asyncio
import json
import math
import threading
import time
from pathlib import Path

from chandlery.common.documents import UnreadableInputError, read_json
from chandlery.common.durable_files import make_folder, write_durably
from chandlery.node.chain.block import Header
from chandlery.node.chain.proofs import CertifiedHeader
from chandlery.node.chain.validators import CommitCertificate
from chandlery.node.gateway.chain import VerifiedChain
from chandlery.node.gateway.nodes import log
from chandlery.node.gateway.responses import parse_hex_data
from chandlery.node.primitives.types import hex_data
from chandlery.node.storage.fork_files import (
    load_fork_record,
    save_fork_decision,
    save_fork_evidence,
)

HEAD_FILE = "head.json"
SAVE_INTERVAL_S = 1.0
_SAVE_LOCK = threading.Lock()
"""The last save can begin while that of a cancelled task is still running."""


def choose_branch(directory: Path, block_hash: str) -> None:
    """Accept the branch with this block, if the stored evidence names it. Any other
    hash decides nothing, so an old decision cannot settle a new fork.
    """
    fork = load_fork_record(directory).open_fork
    if fork and block_hash in (fork["own"], fork["other"]):
        chosen = fork["proof"][0 if block_hash == fork["own"] else 1]
        write_durably(directory / HEAD_FILE, json.dumps(chosen))
        save_fork_decision(directory, time.time())


def load_memory(directory: Path, chain: VerifiedChain) -> None:
    """Let a new chain continue from what is stored. Raises UnreadableInputError."""
    make_folder(directory)
    chain.fork_record = load_fork_record(directory)
    path = directory / HEAD_FILE
    if path.exists():
        try:
            header, certificate = map(parse_hex_data, read_json(path))
            chain.advance_head(
                CertifiedHeader(
                    Header.decode(header), CommitCertificate.decode(certificate)
                )
            )
        except (ValueError, TypeError) as error:
            raise UnreadableInputError(
                f"{path} is damaged; remove it to trust the nodes' present history"
            ) from error


def save_memory(directory: Path, chain: VerifiedChain) -> None:
    """Store the chain's head and open fork. This blocks. Failures are logged."""
    try:
        with _SAVE_LOCK:
            if head := chain.certified_head:
                parts = map(hex_data, (head.header.encoded, head.certificate.encode()))
                write_durably(directory / HEAD_FILE, json.dumps([*parts]))
            if fork := chain.fork_record.open_fork:
                save_fork_evidence(directory, fork)
    except OSError as error:
        log.error("a restart would forget the verified chain: %s", error)


async def keep_saving(directory: Path, chain: VerifiedChain) -> None:
    """Store each change, at most every SAVE_INTERVAL_S, until cancelled."""
    saved = None

    def has_changed() -> bool:
        return saved != (chain.certified_head, chain.fork_record)

    while True:
        await chain.upstream_nodes.wait_until(has_changed, math.inf)
        saved = chain.certified_head, chain.fork_record
        await asyncio.to_thread(save_memory, directory, chain)
        await asyncio.sleep(SAVE_INTERVAL_S)
