"""Selects an executor: native if installed, otherwise py-evm.

Each is imported only when selected, so that neither needs the other's dependencies.
What the native package does besides executing is here as well.
"""

import logging
import shutil
import sys
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path

from chandlery.common.installed import how_to_get, how_to_get_native
from chandlery.node.chain.block import Block, Header
from chandlery.node.chain.genesis import Genesis
from chandlery.node.execution.chunks import Importer
from chandlery.node.execution.dev import DevExecutor, ForkedExecutor
from chandlery.node.execution.executor import Executor, ExecutorFailed, StateSettings
from chandlery.node.primitives import trie
from chandlery.node.primitives.types import Address, Hash32

KINDS = ("auto", "native", "pyevm")
NATIVE_DISTRIBUTION = "chandlery_native"
DAMAGE = (
    *("corrupted", "malformed", "not a database", "not a redb database"),
    "failed to fill whole buffer",  # the file ends too soon
)

OWN_NUMBER = (
    "contracts see the rollup's own block numbers, not those of the chain below: for "
    "these take a newer build of the native executor, or the executor pyevm"
)

log = logging.getLogger("chandlery")


class ExecutorUnavailable(Exception):
    """The executor that was asked for is not installed; says how to get it."""

    exit_code = 2


def open_executor(
    kind: str,
    directory: Path,
    genesis: Genesis,
    verify_with: str = "",
    settings: StateSettings | None = None,
) -> Executor:
    """Open the state in a directory of its own for each kind.

    `kind` is one of KINDS, `verify_with` empty or a kind that runs beside it. Raises
    ExecutorUnavailable and ExecutorFailed.
    """
    chosen = choose(kind)
    settings = settings or StateSettings()
    executor = _open(chosen, directory / chosen, genesis, settings)
    if not verify_with:
        return executor
    from chandlery.node.execution.verifying import VerifyingExecutor

    second = choose(verify_with)
    if second == chosen:
        executor.close()
        raise ExecutorUnavailable(
            f"the executor {chosen} cannot verify itself: name another to verify with"
        )
    other = _open(second, directory / second, genesis, settings)
    return VerifyingExecutor(executor, other)


def open_importer(kind: str, directory: Path, genesis: Genesis) -> Importer:
    """Start a state that `open_executor` then finds in the same directory. Raises
    ExecutorUnavailable and ExecutorFailed."""
    chosen = choose(kind)
    if chosen == "native":
        from chandlery.node.execution.native import NativeImporter

        return NativeImporter(directory / chosen, genesis.digest)
    from chandlery.node.execution.reference.snapshot import ReferenceImporter

    return ReferenceImporter(directory / chosen, genesis.digest)


def open_dev_executor(
    kind: str, genesis: Genesis, has_gas_cap: bool = True
) -> DevExecutor:
    """An in-memory executor for a dev chain; `has_gas_cap` says whether EIP-7825
    applies from osaka on. Raises ExecutorUnavailable."""
    if choose(kind) == "native":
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
    """The same for a fork. `genesis` gives the rules; `first` stands in for the block
    that was forked, with its hash. `number_ahead` is that of ForkedExecutor. Raises
    ExecutorUnavailable."""
    if number_ahead and choose(kind) == "native" and _counts_own_blocks():
        if kind == "auto":
            kind = "pyevm"
        else:
            logging.getLogger("chandlery.dev").warning("fork: %s", OWN_NUMBER)
            number_ahead = 0
    if choose(kind) == "native":
        from chandlery.node.execution.native import ForkedNativeExecutor

        native: ForkedExecutor = ForkedNativeExecutor(
            genesis, first, number_ahead, has_gas_cap
        )
        return native
    from chandlery.node.execution.pyevm import ForkedPyEvmExecutor

    return ForkedPyEvmExecutor(genesis, first, number_ahead, has_gas_cap)


def choose(kind: str) -> str:
    """The kind that "auto" stands for here. Raises ExecutorUnavailable."""
    if kind not in KINDS:
        raise ExecutorUnavailable(
            f"unknown executor {kind!r}: choose one of {', '.join(KINDS)}"
        )
    if kind == "auto":
        has_native = find_spec(NATIVE_DISTRIBUTION) and not _is_outdated()
        return "native" if has_native else "pyevm"
    if kind == "native" and find_spec(NATIVE_DISTRIBUTION) is None:
        raise ExecutorUnavailable(
            f"the native executor is not installed: {how_to_get_native()}, or choose "
            "the executor pyevm"
        )
    if kind == "native" and _is_outdated():
        raise ExecutorUnavailable(
            f"the native executor here is an older build: {how_to_get_native()}, or "
            "choose the executor pyevm"
        )
    if kind == "pyevm" and find_spec("eth") is None:
        raise ExecutorUnavailable(
            f"py-evm is not installed: {how_to_get('py-evm')}, or choose native"
        )
    return kind


def _is_outdated() -> bool:
    """Whether the native executor is of a build from before this version's needs."""
    import chandlery_native

    return not hasattr(chandlery_native, "Scratch")


def _counts_own_blocks() -> bool:
    """Whether the native executor is of a build that knows no `number_ahead`."""
    import chandlery_native

    takes = chandlery_native.DevExecutor.__text_signature__ or ""
    return "number_ahead" not in takes


def slowness(kind: str) -> str:
    """What to tell whoever left the choice to us and has the slow one; else empty."""
    if kind != "auto" or choose(kind) == "native":
        return ""
    return f"plain Python; for one many times faster, {how_to_get_native()}"


def _open(
    kind: str, directory: Path, genesis: Genesis, settings: StateSettings
) -> Executor:
    """Open a state; a damaged one is put aside and computed again from the blocks."""
    try:
        return _open_as_it_is(kind, directory, genesis, settings)
    except BaseException as error:
        if not _is_damage(error):
            raise
        aside = directory.with_name(f"{directory.name}.damaged")
        shutil.rmtree(aside, ignore_errors=True)
        directory.rename(aside)
        log.warning(
            "the state in %s is damaged (%s): it is computed again from the blocks; "
            "the damaged files are in %s until you remove them",
            directory,
            error,
            aside,
        )
    return _open_as_it_is(kind, directory, genesis, settings)


def _is_damage(error: BaseException) -> bool:
    """What a store says of its file's content, as opposed to its disk. The native one
    may also meet a page that it holds impossible, which is a panic in Rust."""
    if type(error).__name__ == "PanicException":
        return True
    said = str(error).lower()
    return isinstance(error, ExecutorFailed) and any(word in said for word in DAMAGE)


def _open_as_it_is(
    kind: str, directory: Path, genesis: Genesis, settings: StateSettings
) -> Executor:
    if kind == "native":
        from chandlery.node.execution.native import NativeExecutor

        native: Executor = NativeExecutor(directory, genesis, settings)
        return native
    from chandlery.node.execution.pyevm import PyEvmExecutor

    return PyEvmExecutor(directory, genesis, settings=settings)


def select_crypto(wanted: str) -> None:
    """Apply `[executor] crypto`. Vector code that fails its self-test is not used."""
    native = sys.modules.get("chandlery_native")
    if native is None:
        return
    if not hasattr(native, "select_crypto"):
        if wanted == "library":
            remedy = how_to_get_native()
            log.warning("this native executor ignores [executor] crypto: %s", remedy)
        return
    chosen, failed = native.select_crypto(wanted)
    if failed:
        log.error("the %s code failed its self-test here; %s is used", failed, chosen)


def cpu_s() -> dict[str, float]:
    """CPU seconds of all threads of the native package since the process began:
    recover, execute, roots, commit, checkpoint; empty where it is not loaded."""
    native = sys.modules.get("chandlery_native")
    if native is None:
        return {}
    return {phase: ns / 1e9 for phase, ns in native.phases().items()}


def list_root(items: Sequence[bytes]) -> Hash32:
    """The root of a block's transactions or receipts, natively if that is loaded."""
    native = sys.modules.get("chandlery_native")
    return Hash32(getattr(native, "list_root", trie.list_root)(items))


def encoded_receipts(
    block: Block, receipts: Sequence[bytes], senders: Sequence[Address]
) -> bytes | None:
    """A JSON list, as `eth_getBlockReceipts` answers; None without the native package,
    and for a block with blobs: then callers use `node.rpc.formats`.

    Clients ask for the receipts of every block, and encoding them in Python costs as
    much as executing the orders. Runs without the interpreter's lock. Raises ValueError
    for what no block holds.
    """
    native = sys.modules.get("chandlery_native")
    if not hasattr(native, "receipts_json"):  # not installed, or an earlier one
        return None
    header = block.header
    if header.blob_gas_used:
        return None
    place = (header.number, header.digest, header.timestamp, header.base_fee_per_gas)
    assert native is not None
    try:
        encoded: bytes = native.receipts_json(
            place, block.transactions, receipts, senders
        )
    except native.Usage as error:
        raise ValueError(str(error)) from error
    return encoded
