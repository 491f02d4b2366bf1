"""Replaces a safety log that is lost or outdated, so that its validator can sign again.

    votes = read_merged_safety_state(folder, binding)
    node = NodeRecoveryInfo(name, address, height, votes)
    state = plan_safety_log_recovery(node, validators, above)
    install_safety_log(folder, binding, state, stamp)

The decisions are pure functions, and files are accessed through `FileSystem`, so all of
this also runs on a simulated disk.
"""

from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path

from chandlery.node.chain.validators import max_faulty
from chandlery.node.consensus.safety import SafetyLogContents
from chandlery.node.primitives.types import Address, Hash32
from chandlery.node.storage.safety_log import (
    FileSafetyLog,
    SafetyLogCorrupt,
    SafetyLogOwner,
    decode_safety_state,
    scan_safety_log,
)
from chandlery.node.storage.system import OS_FILE_SYSTEM, FileSystem

SAFETY_LOG_FILE = "safety.log"
PRE_RESTORE_SAFETY_LOG_FILE = f"{SAFETY_LOG_FILE}.before-restore"
"""The name of the safety log after a restore. Its votes still bind the validator, but
it may lack the most recent ones.
"""
RESTORE_FROM_NEWEST_NODE_HINT = (
    "Stop all nodes, restore this one from a snapshot of the node that has the newest "
    "block, and run again with --above and that block's height"
)


class RecoveryRefused(Exception):
    """The chain could not continue after this recovery. The message gives the next
    step.
    """

    exit_code = 3


@dataclass(frozen=True, slots=True)
class NodeRecoveryInfo:
    """What a node's directory contains: the height of its newest block, its votes, and
    the hashes of the blocks that it has prepared but that are not final.
    """

    name: str
    address: Address
    height: int
    safety_state: SafetyLogContents
    prepared_block_hashes: frozenset[Hash32] = frozenset()

    def can_sign(self, height: int) -> bool:
        """Return whether the node's safety log allows signing at this height."""
        state = self.safety_state
        return (
            state.can_sign
            and state.signs_only_above_height < height
            and state.height <= height
        )


def build_contents_of_new_safety_log(
    old_state: SafetyLogContents, head_height: int, above_height: int | None
) -> SafetyLogContents:
    """Return the contents of a new log that keeps the known votes and signing ban.

    The log forbids signing up to `above_height`, and at least up to `head_height`, the
    height of the node's newest block. The default is one height more, because the
    validator may already have voted on the next block.
    """
    limit = max(
        head_height + 1 if above_height is None else above_height,
        head_height,
        old_state.signs_only_above_height,
    )
    return SafetyLogContents(
        old_state.records if old_state.height > limit else (), limit
    )


def plan_safety_log_recovery(
    node: NodeRecoveryInfo,
    validators: Sequence[Address],
    above_height: int | None,
    others: Sequence[NodeRecoveryInfo] = (),
    discard: bool = False,
) -> SafetyLogContents:
    """Return the contents of the log that `chandlery recover` writes, or raise
    RecoveryRefused. `others` are the nodes whose directories are known.

    A signing ban is the node's estimate of how far its lost votes reach, so a height
    from the operator replaces it. Recorded votes stay, unless `discard` is set.
    """
    known_votes = node.safety_state
    if above_height is not None:
        known_votes = SafetyLogContents(() if discard else known_votes.records)
    state = build_contents_of_new_safety_log(known_votes, node.height, above_height)
    if above_height is not None:
        _refuse_votes_for_missing_blocks(state, node, others)
    if node.address in validators:
        limit = None if above_height is None else state.signs_only_above_height
        _refuse_ban_that_breaks_quorum(node, validators, limit, others)
    if known_votes.height > node.height + 1:
        # Even below the ban, these votes are the proof that the node lacks blocks.
        return replace(state, records=known_votes.records)
    return state


def non_signing_validators(
    others: Sequence[NodeRecoveryInfo], validators: Sequence[Address], height: int
) -> list[str]:
    """Return the names of the validators in `others` that cannot sign at a height."""
    able_to_sign = {other.address for other in others if other.can_sign(height)}
    names = {other.address: other.name for other in others}
    return [
        name
        for address, name in names.items()
        if address in set(validators) - able_to_sign
    ]


def _refuse_votes_for_missing_blocks(
    state: SafetyLogContents, node: NodeRecoveryInfo, others: Sequence[NodeRecoveryInfo]
) -> None:
    """Refuse if the votes refer to blocks that may be gone, because the validator would
    wait for those blocks forever.
    """
    lock = state.prepared_certificate
    is_block_lost = lock is not None and not any(
        lock.digest in info.prepared_block_hashes or info.height >= state.height
        for info in (node, *others)
    )
    if is_block_lost or state.height > state.signs_only_above_height + 1:
        raise RecoveryRefused(
            f"this validator signed at height {state.height}, but its blocks end at "
            f"{node.height}. {RESTORE_FROM_NEWEST_NODE_HINT}. Only if no node has "
            "the later blocks and you give them up, add --discard"
        )


def _refuse_ban_that_breaks_quorum(
    node: NodeRecoveryInfo,
    validators: Sequence[Address],
    limit: int | None,
    others: Sequence[NodeRecoveryInfo],
) -> None:
    """If the next block needs this validator, refuse any `limit` other than the height
    of the newest block.
    """
    newest = max((node, *others), key=lambda info: info.height)
    non_signers = non_signing_validators(others, validators, newest.height + 1)
    if len(non_signers) < max_faulty(len(validators)) or limit == newest.height:
        return
    unseen = set(validators) - {info.address for info in (node, *others)}
    if unseen and limit == newest.height + 1:
        return  # A validator on another machine may have stopped one block later.
    cause = f"the next block needs this validator ({len(validators)} in all)"
    if non_signers:
        cause = f"{', '.join(non_signers)} cannot sign block {newest.height + 1} either"
    raise RecoveryRefused(
        f"{cause}, so --above must be the height of the chain's newest block. The "
        f"newest block here is {newest.height}, in {newest.name}. Stop all nodes, and "
        f"run again with --above {newest.height}. If a node elsewhere has a newer "
        "block, first restore this node from a snapshot of that one"
    )


def read_safety_state(
    path: Path,
    genesis_hash: Hash32,
    validator: Address,
    files: FileSystem = OS_FILE_SYSTEM,
) -> SafetyLogContents:
    """Return the contents of a safety log. The result's `can_sign` is False if the file
    is missing, is corrupt, or belongs to another validator or chain.
    """
    try:
        parsed_log = scan_safety_log(files.read(path), str(path))
    except FileNotFoundError, SafetyLogCorrupt:
        return SafetyLogContents(can_sign=False)
    owner = parsed_log.owner.validator_address, parsed_log.owner.genesis_hash
    if owner != (validator, genesis_hash):
        return SafetyLogContents(can_sign=False)
    return decode_safety_state(parsed_log.record_payloads)


def read_merged_safety_state(
    folder: Path, owner: SafetyLogOwner, files: FileSystem = OS_FILE_SYSTEM
) -> SafetyLogContents:
    """Return the latest votes and the highest signing ban in a node's safety logs."""
    states = [
        read_safety_state(
            folder / name, owner.genesis_hash, owner.validator_address, files
        )
        for name in (SAFETY_LOG_FILE, PRE_RESTORE_SAFETY_LOG_FILE)
    ]
    latest = max(states, key=_safety_state_sort_key)
    return SafetyLogContents(
        latest.records, max(state.signs_only_above_height for state in states)
    )


def _safety_state_sort_key(state: SafetyLogContents) -> tuple[int, int, int]:
    round_ = max((record.round for record in state.records), default=0)
    return state.height, round_, len(state.records)


def set_aside_pre_restore_log(folder: Path, files: FileSystem = OS_FILE_SYSTEM) -> None:
    """Rename the safety log, so that the node stops signing until it has a new one."""
    _rename_if_present(
        folder / SAFETY_LOG_FILE, folder / PRE_RESTORE_SAFETY_LOG_FILE, files
    )
    files.sync_folder(folder)


def install_safety_log(
    folder: Path,
    owner: SafetyLogOwner,
    state: SafetyLogContents,
    suffix: str,
    files: FileSystem = OS_FILE_SYSTEM,
) -> Path | None:
    """Write a new safety log that contains `state`. The old logs get the suffix
    `suffix`. Return the new path of the old `safety.log`, if there was one.
    """
    # A crash must not leave an empty log, which would allow signing at any height.
    path = folder / SAFETY_LOG_FILE
    temp_path = folder / f"{SAFETY_LOG_FILE}.new"
    files.remove(temp_path)
    FileSafetyLog.create(temp_path, owner, files)
    with closing(FileSafetyLog(temp_path, owner, files)) as log:
        log.forbid_signing(state.signs_only_above_height)
        log.append(state.records)
    backup_path = _rename_if_present(
        path, folder / f"{SAFETY_LOG_FILE}.{suffix}", files
    )
    files.replace(temp_path, path)
    files.sync_folder(folder)
    old_log = folder / PRE_RESTORE_SAFETY_LOG_FILE
    _rename_if_present(old_log, Path(f"{old_log}.{suffix}"), files)
    files.sync_folder(folder)
    return backup_path


def _rename_if_present(path: Path, target: Path, files: FileSystem) -> Path | None:
    try:
        files.read(path)
    except FileNotFoundError:
        return None
    files.replace(path, target)
    return target
