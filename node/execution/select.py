"""Selects the EVM executor: the Rust ("native") one if it is installed, otherwise
py-evm.

Each executor is imported only when it is selected, so that neither needs the other's
dependencies. This module also exposes helper functions of the Rust package.
"""

import logging
import sys
from collections.abc import Callable, Sequence
from contextlib import closing
from importlib import import_module
from importlib.util import find_spec
from itertools import count
from pathlib import Path
from types import ModuleType

from chandlery.common.install_info import pip_install_hint, rust_extension_install_hint
from chandlery.node.chain.block import Block, Header
from chandlery.node.chain.genesis import Genesis
from chandlery.node.damage import DamageLog
from chandlery.node.execution.chunks import StateImporter
from chandlery.node.execution.dev import DevExecutor, ForkedExecutor
from chandlery.node.execution.executor import (
    CheckedExecutor,
    ExecutorFailed,
    StateDamaged,
    StateSettings,
)
from chandlery.node.primitives import trie
from chandlery.node.primitives.types import Address, Hash32

EXECUTOR_KINDS = ("auto", "native", "pyevm")
NATIVE_MODULE_NAME = "chandlery_native"
REQUIRED_NATIVE_VERSION = "0.9.1"
"""The version in `rust/Cargo.toml`. Any other build may compute or store other results.
"""
STATE_CORRUPTION_MESSAGES = (
    "corrupted",
    "malformed",
    "not a database",
    "not a redb database",
    "failed to fill whole buffer",  # This error means that the file is truncated.
)

log = logging.getLogger("chandlery")


class ExecutorUnavailable(Exception):
    """The requested executor is not installed; the message says how to get it."""

    exit_code = 2


def open_executor(
    kind: str,
    directory: Path,
    genesis: Genesis,
    verify_with: str = "",
    settings: StateSettings | None = None,
    damage: DamageLog | None = None,
) -> CheckedExecutor:
    """Open an executor. Its state is stored in the subdirectory "native" or "pyevm" of
    `directory`.

    `kind` is one of EXECUTOR_KINDS. `verify_with` optionally names a second executor
    that repeats every execution as a cross-check. A state that is too damaged to open
    is moved aside and entered in `damage`, and the executor starts from the genesis.
    Raises ExecutorUnavailable and ExecutorFailed.
    """
    resolved_kind = choose_executor(kind)
    settings = settings or StateSettings()
    damage = damage or DamageLog()
    executor = _open_executor_with_repair(
        resolved_kind, directory / resolved_kind, genesis, settings, damage
    )
    if not verify_with:
        return executor
    from chandlery.node.execution.verifying import VerifyingExecutor

    verifier_kind = choose_executor(verify_with)
    if verifier_kind == resolved_kind:
        executor.close()
        raise ExecutorUnavailable(
            f"the executor {resolved_kind} cannot verify itself: name another to "
            "verify with"
        )
    verifier = _open_executor_with_repair(
        verifier_kind, directory / verifier_kind, genesis, settings, damage
    )
    return VerifyingExecutor(executor, verifier)


def has_stored_state(kind: str, directory: Path) -> bool:
    """Return whether `directory` holds a state of the executor `kind`."""
    files = (directory / choose_executor(kind)).glob("state.*")
    return any(
        file.suffix in (".redb", ".sqlite") and file.stat().st_size for file in files
    )


def verify_stored_state(
    kind: str,
    directory: Path,
    genesis: Genesis,
    settings: StateSettings | None = None,
    progress: Callable[[], None] = lambda: None,
) -> None:
    """Check the whole state of a stopped node, and repair nothing. `progress` is called
    after each slice. Raises StateDamaged, ExecutorUnavailable and ExecutorFailed.
    """
    kind = choose_executor(kind)
    if not has_stored_state(kind, directory):
        raise StateDamaged(f"the state in {directory / kind} is missing")
    settings = settings or StateSettings()
    with closing(
        _open_checked_executor(kind, directory / kind, genesis, settings)
    ) as executor:
        cursor: bytes | None = b""
        while cursor is not None:
            cursor = executor.verify_slice(cursor)
            progress()


def open_snapshot_importer(
    kind: str, directory: Path, genesis: Genesis
) -> StateImporter:
    """Return an importer that writes a state snapshot into `directory`, where
    `open_executor` can later open it. Raises ExecutorUnavailable and ExecutorFailed.
    """
    resolved_kind = choose_executor(kind)
    if resolved_kind == "native":
        from chandlery.node.execution.native import NativeSnapshotImporter

        return NativeSnapshotImporter(directory / resolved_kind, genesis.digest)
    from chandlery.node.execution.reference.snapshot import PyEvmSnapshotImporter

    return PyEvmSnapshotImporter(directory / resolved_kind, genesis.digest)


def open_dev_executor(
    kind: str, genesis: Genesis, has_gas_cap: bool = True
) -> DevExecutor:
    """Return an in-memory executor for a development chain. `has_gas_cap` selects
    whether the Osaka hard fork's gas cap per transaction (EIP-7825) is enforced. Raises
    ExecutorUnavailable.
    """
    if choose_executor(kind) == "native":
        from chandlery.node.execution.native import NativeDevExecutor

        native: DevExecutor = NativeDevExecutor(genesis, has_gas_cap)
        return native
    from chandlery.node.execution.pyevm import PyEvmDevExecutor

    return PyEvmDevExecutor(genesis, has_gas_cap=has_gas_cap)


def open_forked_executor(
    kind: str,
    genesis: Genesis,
    first: Header,
    number_ahead: int = 0,
    has_gas_cap: bool = True,
) -> ForkedExecutor:
    """Return an in-memory executor for a development chain that is forked from a remote
    chain.

    `genesis` supplies the chain's rules. `first` is the local chain's first header, and
    represents the remote block at the fork point. `number_ahead` is the offset that the
    NUMBER opcode adds to the block height. Raises ExecutorUnavailable.
    """
    if choose_executor(kind) == "native":
        from chandlery.node.execution.native import ForkedNativeExecutor

        native: ForkedExecutor = ForkedNativeExecutor(
            genesis, first, number_ahead, has_gas_cap
        )
        return native
    from chandlery.node.execution.pyevm import ForkedPyEvmExecutor

    return ForkedPyEvmExecutor(genesis, first, number_ahead, has_gas_cap)


def choose_executor(kind: str) -> str:
    """Return the executor to use, "native" or "pyevm", for a setting that may also be
    "auto". Raises ExecutorUnavailable if the executor is unknown, not installed or
    of another version.
    """
    if kind not in EXECUTOR_KINDS:
        raise ExecutorUnavailable(
            f"unknown executor {kind!r}: choose one of {', '.join(EXECUTOR_KINDS)}"
        )
    if kind == "auto":
        if find_spec(NATIVE_MODULE_NAME) is None:
            return "pyevm"
        kind = "native"
    if kind == "native" and find_spec(NATIVE_MODULE_NAME) is None:
        raise ExecutorUnavailable(
            f"the native executor is not installed: {rust_extension_install_hint()}, "
            "or choose the executor pyevm"
        )
    if kind == "native":
        version = _version_of(import_module(NATIVE_MODULE_NAME))
        if version != REQUIRED_NATIVE_VERSION:
            raise ExecutorUnavailable(
                f"the native executor has version {version}, but chandlery needs "
                f"{REQUIRED_NATIVE_VERSION}: {rust_extension_install_hint()}"
            )
    if kind == "pyevm" and find_spec("eth") is None:
        raise ExecutorUnavailable(
            f"py-evm is not installed: {pip_install_hint('py-evm')}, or choose native"
        )
    return kind


def _version_of(native: ModuleType) -> str:
    return getattr(native, "__version__", "unknown")


def _loaded_native_module() -> ModuleType | None:
    """Return the Rust package if it is loaded and has the required version."""
    native = sys.modules.get(NATIVE_MODULE_NAME)
    is_usable = native is not None and _version_of(native) == REQUIRED_NATIVE_VERSION
    return native if is_usable else None


def check_executor_suits_validator(name: str, genesis: Genesis) -> None:
    """Raise ExecutorUnavailable if a validator of this network may not use the executor
    `name`. On py-evm, gas does not bound a transaction's time, so that anyone who has
    an account could stall the other operators' chain cheaply.
    """
    if genesis.is_agreed and name.startswith("pyevm"):
        remedy = (
            'set [executor] kind = "native"'
            if find_spec(NATIVE_MODULE_NAME)
            else rust_extension_install_hint()
        )
        raise ExecutorUnavailable(
            "a validator of a network from `genesis agree` needs the native executor, "
            f"because one cheap transaction can stall py-evm: {remedy}"
        )


def slow_executor_hint(kind: str) -> str:
    """Return a hint on how to install the fast Rust executor, or "" if no hint is
    needed.

    The hint is needed if `kind` is "auto" and the slow py-evm executor was selected.
    """
    if kind != "auto" or choose_executor(kind) == "native":
        return ""
    return (
        "the native executor is much faster; to get it, "
        f"{rust_extension_install_hint()}"
    )


def _open_executor_with_repair(
    kind: str,
    directory: Path,
    genesis: Genesis,
    settings: StateSettings,
    damage: DamageLog,
) -> CheckedExecutor:
    """Open an executor. If its state files are corrupt, move them aside and start from
    a fresh state. The node then rebuilds the state by re-executing its blocks.
    """
    try:
        return _open_checked_executor(kind, directory, genesis, settings)
    except StateDamaged as error:
        suffixes = (f".damaged.{n}" if n > 1 else ".damaged" for n in count(1))
        paths = map(directory.with_suffix, suffixes)
        damaged_dir = directory.rename(next(p for p in paths if not p.exists()))
        damage.found(
            "state",
            "the state cannot be opened, and is computed again from the blocks; the "
            f"damaged files are in {damaged_dir} until you remove them: {error}",
        )
    return _open_executor_without_repair(kind, directory, genesis, settings)


def _open_checked_executor(
    kind: str, directory: Path, genesis: Genesis, settings: StateSettings
) -> CheckedExecutor:
    """Open an executor, and raise StateDamaged for every sign of a corrupt file."""
    try:
        return _open_executor_without_repair(kind, directory, genesis, settings)
    except BaseException as error:
        if isinstance(error, StateDamaged) or not _is_corruption_error(error):
            raise
        raise StateDamaged(f"the state store is damaged ({error})") from error


def _is_corruption_error(error: BaseException) -> bool:
    """Return whether an error means a corrupt state file rather than a disk failure. In
    the native executor, a corrupt page can also cause a Rust panic.
    """
    if type(error).__name__ == "PanicException":
        return True
    message = str(error).lower()
    return isinstance(error, ExecutorFailed) and any(
        fragment in message for fragment in STATE_CORRUPTION_MESSAGES
    )


def _open_executor_without_repair(
    kind: str, directory: Path, genesis: Genesis, settings: StateSettings
) -> CheckedExecutor:
    if kind == "native":
        from chandlery.node.execution.native import NativeExecutor

        native: CheckedExecutor = NativeExecutor(directory, genesis, settings)
        return native
    from chandlery.node.execution.pyevm import PyEvmExecutor

    return PyEvmExecutor(directory, genesis, settings=settings)


def select_crypto_backend(wanted: str) -> None:
    """Select the Rust package's cryptography implementation according to the setting
    `[executor] crypto`. A SIMD implementation that fails its self-test is not used.
    """
    native = _loaded_native_module()
    if native is None:
        return
    selected, failed = native.select_crypto(wanted)
    if failed:
        log.error("the %s code failed its self-test here; %s is used", failed, selected)


def native_cpu_seconds() -> dict[str, float]:
    """Return the native package's CPU seconds per phase (recover, execute, roots,
    commit, checkpoint) over all threads, or {} if the package is not loaded.
    """
    native = _loaded_native_module()
    if native is None:
        return {}
    return {phase: ns / 1e9 for phase, ns in native.phases().items()}


def ordered_trie_root(items: Sequence[bytes]) -> Hash32:
    """Return the trie root of transactions or receipts, using Rust if it is loaded."""
    native = _loaded_native_module()
    return Hash32(native.list_root(items) if native else trie.ordered_trie_root(items))


def encode_receipts_as_json_in_rust(
    block: Block, receipts: Sequence[bytes], senders: Sequence[Address]
) -> bytes | None:
    """Encode a block's receipts as the JSON result of `eth_getBlockReceipts`.

    This runs in Rust without the GIL, because clients request the receipts of every
    block, and encoding them in Python costs as much as executing the transactions.
    Return None if the Rust package is not available or the block has blobs. The caller
    must then use `node.rpc.formats`. Raises ValueError for malformed input.
    """
    native = _loaded_native_module()
    if native is None:
        return None
    header = block.header
    if header.blob_gas_used:
        return None
    block_fields = (
        header.number,
        header.digest,
        header.timestamp,
        header.base_fee_per_gas,
    )
    try:
        encoded: bytes = native.receipts_json(
            block_fields, block.transactions, receipts, senders
        )
    except native.Usage as error:
        raise ValueError(str(error)) from error
    return encoded
