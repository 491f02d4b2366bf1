"""Stores a `ForkRecord` in the directory of a node or gateway.

The evidence and the decision are separate files, so that an operator can delete
evidence that has been dealt with, and keep the decision.
"""

import json
from pathlib import Path

from chandlery.common.durable_files import write_durably
from chandlery.node.chain.branches import ForkEvidence, ForkRecord
from chandlery.node.driver.ports import StorageFailed
from chandlery.node.storage.system import OS_FILE_SYSTEM, FileSystem

FORK_EVIDENCE_FILE = "fork.json"
FORK_DECISION_FILE = "fork.decided"


def load_fork_record(directory: Path, files: FileSystem = OS_FILE_SYSTEM) -> ForkRecord:
    """Return the record, which is empty without the files. Raises StorageFailed."""
    values = []
    for path in (directory / FORK_EVIDENCE_FILE, directory / FORK_DECISION_FILE):
        try:
            values.append(json.loads(files.read(path)))
        except FileNotFoundError:
            values.append(None)
        except (OSError, ValueError) as error:
            raise StorageFailed(
                f"{path} records a fork of the chain, but cannot be read ({error}): "
                "ask the other operators which branch counts, and then remove the file"
            ) from error
    return ForkRecord(values[0], **(values[1] or {}))


def save_fork_evidence(directory: Path, evidence: ForkEvidence) -> None:
    """Store evidence, unless the operator's decision covers it."""
    if not load_fork_record(directory).is_decided(evidence):
        write_durably(directory / FORK_EVIDENCE_FILE, json.dumps(evidence, indent=1))


def save_fork_decision(
    directory: Path, now_s: float, abandoned: str | None = None
) -> None:
    """Record that the operator has chosen the history that this directory follows.
    Without `abandoned`, the block that an earlier decision gave up stays refused.
    """
    record = load_fork_record(directory)
    # The stored evidence must be covered even if this machine's clock is behind.
    evidence_s = record.evidence["timestamp"] if record.evidence else 0
    decision = {
        "decided_at_s": max(int(now_s), evidence_s),
        "abandoned": abandoned or record.abandoned,
    }
    write_durably(directory / FORK_DECISION_FILE, json.dumps(decision))
