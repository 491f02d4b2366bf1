"""Replaces a safety log that is lost or outdated, so that its validator can sign again.

    votes = surviving_safety_state(folder, binding)
    node = NodeRecoveryInfo(name, address, height, votes)
    state = plan_recovery(node, validators, above)
    install_safety_log(folder, binding, state, stamp)

The decisions are pure functions, and files are accessed through `FileSystem`, so all of
this also runs on a simulated disk.
"""

from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from chandlery.node.chain.validators import max_faulty
from chandlery.node.consensus.safety import SafetyState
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
RESTORE_FROM_NEWEST_HINT = (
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
    votes: SafetyState
    prepared_block_hashes: frozenset[Hash32] = frozenset()

    def can_sign(self, height: int) -> bool:
        """Return whether the node's safety log allows signing at this height."""
        votes = self.votes
        return (
            votes.can_sign
            and votes.sign_above_height < height
            and votes.height <= height
        )


def resumed_safety_state(
    known: SafetyState, stored: int, above: int | None
) -> SafetyState:
    """Return the contents of a new log that keeps the known votes and signing ban.

    The log forbids signing up to `above`, and at least up to `stored`, the height of
    the node's newest block. The default is one height more, because the validator may
    already have voted on the next block.
    """
    limit = max(stored + 1 if above is None else above, stored, known.sign_above_height)
    return SafetyState(known.records if known.height > limit else (), limit)


def plan_recovery(
    node: NodeRecoveryInfo,
    validators: Sequence[Address],
    above: int | None,
    others: Sequence[NodeRecoveryInfo] = (),
    discard: bool = False,
) -> SafetyState:
    """Return the contents of the log that `chandlery recover` writes, or raise
    RecoveryRefused. `others` are the nodes whose directories are known.

    A signing ban is the node's estimate of how far its lost votes reach, so a height
    from the operator replaces it. Recorded votes stay, unless `discard` is set.
    """
    known_votes = node.votes
    if above is not None:
        known_votes = SafetyState(() if discard else known_votes.records)
    state = resumed_safety_state(known_votes, node.height, above)
    if above is not None:
        _validate_voted_blocks_exist(state, node, others)
    if node.address in validators:
        limit = None if above is None else state.sign_above_height
        _validate_signing_ban_for_quorum(node, validators, limit, others)
    return state


def non_signing_validators(
    others: Sequence[NodeRecoveryInfo], validators: Sequence[Address], height: int
) -> list[str]:
    """Return the names of the validators in `others` that cannot sign at a height."""
    able_to_sign = {other.address for other in others if other.can_sign(height)}
    names = {other.address: other.name for other in others}
    return [
        name for who, name in names.items() if who in set(validators) - able_to_sign
    ]


def _validate_voted_blocks_exist(
    state: SafetyState, node: NodeRecoveryInfo, others: Sequence[NodeRecoveryInfo]
) -> None:
    """Refuse if the votes refer to blocks that may be gone, because the validator would
    wait for those blocks forever.
    """
    lock = state.prepared_certificate
    is_block_lost = lock is not None and not any(
        lock.digest in one.prepared_block_hashes or one.height >= state.height
        for one in (node, *others)
    )
    if is_block_lost or state.height > state.sign_above_height + 1:
        raise RecoveryRefused(
            f"this validator signed at height {state.height}, but its blocks end at "
            f"{node.height}. {RESTORE_FROM_NEWEST_HINT}. Only if no node has the later "
            "blocks and you give them up, add --discard"
        )


def _validate_signing_ban_for_quorum(
    node: NodeRecoveryInfo,
    validators: Sequence[Address],
    limit: int | None,
    others: Sequence[NodeRecoveryInfo],
) -> None:
    """If the next block needs this validator, refuse any `limit` other than the height
    of the newest block.
    """
    newest = max((node, *others), key=lambda one: one.height)
    silent = non_signing_validators(others, validators, newest.height + 1)
    if len(silent) < max_faulty(len(validators)) or limit == newest.height:
        return
    unseen = set(validators) - {one.address for one in (node, *others)}
    if unseen and limit == newest.height + 1:
        return  # A validator on another machine may have stopped one block later.
    cause = f"the next block needs this validator ({len(validators)} in all)"
    if silent:
        cause = f"{', '.join(silent)} cannot sign block {newest.height + 1} either"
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
) -> SafetyState:
    """Return the contents of a safety log. The result's `can_sign` is False if the file
    is missing, is corrupt, or belongs to another validator or chain.
    """
    try:
        scanned = scan_safety_log(files.read(path), str(path))
    except (FileNotFoundError, SafetyLogCorrupt):
        return SafetyState(can_sign=False)
    owner = scanned.owner.validator, scanned.owner.genesis_hash
    if owner != (validator, genesis_hash):
        return SafetyState(can_sign=False)
    return decode_safety_state(scanned.payloads)


def surviving_safety_state(
    folder: Path, binding: SafetyLogOwner, files: FileSystem = OS_FILE_SYSTEM
) -> SafetyState:
    """Return the latest votes and the highest signing ban in a node's safety logs."""
    states = [
        read_safety_state(folder / name, binding.genesis_hash, binding.validator, files)
        for name in (SAFETY_LOG_FILE, PRE_RESTORE_SAFETY_LOG_FILE)
    ]
    latest = max(states, key=_signing_progress)
    return SafetyState(latest.records, max(state.sign_above_height for state in states))


def _signing_progress(state: SafetyState) -> tuple[int, int, int]:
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
    binding: SafetyLogOwner,
    state: SafetyState,
    stamp: str,
    files: FileSystem = OS_FILE_SYSTEM,
) -> Path | None:
    """Write a new safety log that contains `state`. The old logs get the suffix
    `stamp`. Return the new path of the old `safety.log`, if there was one.
    """
    # A crash must not leave an empty log, which would allow signing at any height.
    path, fresh = folder / SAFETY_LOG_FILE, folder / f"{SAFETY_LOG_FILE}.new"
    files.remove(fresh)
    FileSafetyLog.create(fresh, binding, files)
    with closing(FileSafetyLog(fresh, binding, files)) as log:
        log.forbid_signing(state.sign_above_height)
        log.append(state.records)
    backup_path = _rename_if_present(path, folder / f"{SAFETY_LOG_FILE}.{stamp}", files)
    files.replace(fresh, path)
    files.sync_folder(folder)
    distrusted = folder / PRE_RESTORE_SAFETY_LOG_FILE
    _rename_if_present(distrusted, Path(f"{distrusted}.{stamp}"), files)
    files.sync_folder(folder)
    return backup_path


def _rename_if_present(path: Path, target: Path, files: FileSystem) -> Path | None:
    try:
        files.read(path)
    except FileNotFoundError:
        return None
    files.replace(path, target)
    return target
