"""Runs one node: opens its directory, connects its components, and shuts them down in
order.

The exit code is 0 after SIGINT or SIGTERM, 2 for a wrong setting or a port in use, 3 if
continuing would be unsafe, and 4 if the disk failed. The last line of output gives the
reason.
"""

import asyncio
import contextlib
import ctypes
import gc
import logging
import os
import platform
import resource
import threading
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import uvloop

from chandlery.common.log_files import reopen_logs_on_sighup
from chandlery.node.app.admin import AdminServer
from chandlery.node.app.admin_methods import private_port_rpc_methods
from chandlery.node.app.chain import NodeChain
from chandlery.node.app.diagnosis import (
    GenesisCountdownMonitor,
    find_all_faults,
    local_clock_offset_s,
    min_network_latency_ms,
)
from chandlery.node.app.logs import ConsensusEventLog, configure_logging
from chandlery.node.app.maintenance import BlockHistoryMaintenance
from chandlery.node.app.monitors import (
    DiskSpaceMonitor,
    PersistentFaultMonitor,
    StallMonitor,
)
from chandlery.node.app.reachability import (
    make_public_endpoint_finder,
    wait_for_listen_addresses,
)
from chandlery.node.app.restarts import (
    LOST_SAFETY_LOG_REASON,
    public_port_bind_problem,
    resume_signing,
    tls_certificate_days_left,
    tls_certificate_problem,
    wait_for_usable_tls_certificate,
    wait_until_public_port_bindable,
    wait_until_safe_to_sign,
)
from chandlery.node.chain.block import Block
from chandlery.node.chain.branches import NODE_FORK_REMEDY, ChainForked, describe_fork
from chandlery.node.chain.genesis import Genesis
from chandlery.node.chain.validators import (
    Secp256k1Verifier,
    SigningDomain,
    ValidatorSet,
)
from chandlery.node.config import (
    AUTO_DETECT_P2P_ADDRESS,
    ConfigError,
    NodeConfig,
    PublicRpcConfig,
    load_config,
)
from chandlery.node.damage import DamageLog
from chandlery.node.driver.context import DriverPorts, DriverSettings
from chandlery.node.driver.driver import Driver
from chandlery.node.driver.loop import ConsensusSafetyHalt
from chandlery.node.driver.ports import StorageFailed
from chandlery.node.execution.executor import CheckedExecutor
from chandlery.node.execution.select import (
    check_executor_suits_validator,
    choose_executor,
    select_crypto_backend,
)
from chandlery.node.gossip.gossip import TransactionGossip
from chandlery.node.gossip.records import RecordKind, is_valid_network_address
from chandlery.node.metrics import CountersByFamily, NodeCollector
from chandlery.node.primitives.keccak import parse_address
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.primitives.types import Address
from chandlery.node.repair.lost_blocks import (
    prepare_refill_or_refuse,
    refuse_requests_for_chain_data,
)
from chandlery.node.repair.peer_snapshots import (
    SnapshotServer,
)
from chandlery.node.repair.policy import BLOCK_STORE
from chandlery.node.repair.repairer import REPAIRABLE_ERRORS, Repairer
from chandlery.node.repair.scrub import NodeFiles, Scrub, check_stored_data
from chandlery.node.repair.state import (
    closing_state,
    executor_settings,
    open_executor_state,
)
from chandlery.node.repair.stop_signals import stopping_on_signal
from chandlery.node.rpc.cache import ResponseCache
from chandlery.node.rpc.overload import OverloadRule
from chandlery.node.rpc.service import RpcService
from chandlery.node.storage.block_store import SqliteBlockStore
from chandlery.node.storage.checked_store import TRANSACTION_INDEX, CheckedBlockStore
from chandlery.node.storage.directory import (
    RESTORED_FOLDERS,
    StateDirectory,
    check_file_access,
    check_no_halt_marker,
    chown_to_directory_owner,
    has_lost_safety_log_marker,
    is_copied_directory,
    record_identity,
    write_halt_marker,
)
from chandlery.node.storage.fork_files import load_fork_record, save_fork_evidence
from chandlery.node.storage.journals import (
    POOL_JOURNAL_FILE,
    KnownNodesFile,
    TxPoolJournalFile,
)
from chandlery.node.storage.keystore import load_node_key
from chandlery.node.storage.log_index import LogIndex
from chandlery.node.storage.spare_files import (
    CONFIG_FILE,
    VERSION_FILE,
    SpareFile,
    load_or_restore_genesis,
)
from chandlery.node.storage.system import SystemClock, start_worker_threads
from chandlery.node.transport.certificates import renew_certificate_if_damaged
from chandlery.node.transport.mesh import Mesh
from chandlery.node.transport.settings import PeerAllowlist
from chandlery.node.txpool.pool import TxPool
from chandlery.node.txpool.queues import PoolLimits

if TYPE_CHECKING:
    from chandlery.node.app.status_types import NodeStatusJson

GC_THRESHOLDS = 50_000, 20, 20
MEMORY_RELEASE_INTERVAL_S = 60.0
M_TRIM_THRESHOLD = -1
M_TOP_PAD = -2
M_MMAP_THRESHOLD = -3
MALLOC_OPTIONS = {
    M_TRIM_THRESHOLD: 32 << 20,
    M_TOP_PAD: 1 << 20,
    M_MMAP_THRESHOLD: 16 << 20,
}


def tune_garbage_collector() -> None:
    """Make Python's cyclic garbage collector run rarely, since reference counting frees
    almost everything.

    With the default thresholds, the collector scans a full transaction pool every few
    blocks. That takes a tenth of the node's time and finds no garbage.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLDS)


def tune_malloc() -> None:
    """Make glibc keep freed memory until `release_free_memory` releases it.

    By default, glibc returns the memory of each large block or response to the kernel,
    which must then map and clear it again for the next one. Source: mallopt(3).
    """
    if platform.libc_ver()[0] == "glibc":
        for option, size in MALLOC_OPTIONS.items():
            ctypes.CDLL(None).mallopt(option, size)


async def release_free_memory() -> None:
    """Return free memory to the operating system periodically, until cancelled.

    glibc keeps free memory between live allocations, which grows by a megabyte per ten
    thousand empty blocks. Other C libraries have no malloc_trim.
    """
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    while trim is not None:
        await asyncio.sleep(MEMORY_RELEASE_INTERVAL_S)
        await asyncio.to_thread(trim, 0)


log = logging.getLogger("chandlery")


HEALTH_POLL_INTERVAL_S = 5.0
IDENTITY_POLL_INTERVAL_S = 0.25
MAX_FILE_DESCRIPTORS = 65_536
FULL_DISK_BYTES = 4 << 20
"""A disk with less free space counts as full, because a failed write leaves some."""


def load_or_restore_config(
    directory: Path,
    overrides: Mapping[str, Any],
    damage: DamageLog,
    environment: Mapping[str, str] = os.environ,
) -> NodeConfig:
    """Like `load_config`, but first restore a damaged node.toml. Raises ConfigError."""
    spare = SpareFile(directory, CONFIG_FILE)
    try:
        config = load_config(spare.restore_if_damaged(damage), overrides, environment)
    except ConfigError as error:
        if hint := spare.mention_copy():
            raise ConfigError(f"{error}{hint}") from error
        raise
    return replace(config, directory=directory)


def run_node(config: NodeConfig, damage: DamageLog | None = None) -> int:
    """Run the node until a signal or a failure, and return the exit code."""
    configure_logging(config.log)
    reopen_logs_on_sighup()
    _raise_open_file_limit()
    tune_malloc()
    select_crypto_backend(config.executor.crypto)
    try:
        _refuse_unprotected_rpc_port(config)
        check_file_access(config.directory)
        check_no_halt_marker(config.directory)
        damage = damage or DamageLog()
        SpareFile(config.directory, VERSION_FILE).restore_if_damaged(damage)
        genesis = load_or_restore_genesis(config.directory, damage)
        key = load_node_key(config.directory)
        exit_signal = threading.Event()
        repairer = Repairer(config, genesis, key, damage)
        while not exit_signal.is_set():
            try:
                prepare_refill_or_refuse(config, genesis, key.address, damage)
                before_restart = uvloop.run(
                    _run_node_until_stopped(config, genesis, key, exit_signal, repairer)
                )
            except ChainForked as fork:
                save_fork_evidence(config.directory, fork.evidence)
                continue
            except REPAIRABLE_ERRORS as error:
                if not exit_signal.is_set():
                    uvloop.run(repairer.repair_stopped_node(error, exit_signal))
                continue
            if before_restart is None:
                break
            before_restart()
    # Exceptions with an exit code are expected errors; any other exception is a bug and
    # is shown with its traceback.
    except Exception as error:
        exit_code = getattr(error, "exit_code", None)
        # SQLite and the executors report a full disk as an ordinary I/O error.
        is_io_error = exit_code == StorageFailed.exit_code or isinstance(error, OSError)
        if is_io_error and (folder := _find_full_disk(config.directory)):
            log.error(
                "the node ends: the disk of %s is full; free some space, and start the "
                "node again",
                folder,
            )
            return StorageFailed.exit_code
        if exit_code is None:
            raise
        if type(error) is ConsensusSafetyHalt:
            write_halt_marker(config.directory, str(error))
        log.error("the node ends: %s", error)
        return int(exit_code)
    finally:
        chown_to_directory_owner(config.directory)
    return 0


def _find_full_disk(directory: Path) -> Path | None:
    """Return a folder of the node that has no room for more bytes or files."""
    for folder in filter(Path.is_dir, (directory / n for n in ("", *RESTORED_FOLDERS))):
        disk = os.statvfs(folder)
        has_no_inode = disk.f_files and not disk.f_favail
        if has_no_inode or disk.f_bavail * disk.f_frsize < FULL_DISK_BYTES:
            return folder
    return None


def _refuse_unprotected_rpc_port(config: NodeConfig) -> None:
    if config.rpc.is_unprotected:
        raise ConfigError(
            f"the private JSON-RPC port needs a token to listen on '{config.rpc.host}'"
            f": set CHANDLERY_RPC_TOKEN, or [rpc] token in "
            f"{config.directory / 'node.toml'}, to 16 or more random characters. For "
            "clients without a token, use [public] port"
        )


@dataclass(frozen=True, slots=True)
class Node:
    """The components of a running node."""

    chain: NodeChain
    consensus_driver: Driver
    peer_mesh: Mesh
    rpc_service: RpcService
    admin_server: AdminServer


async def _run_node_until_stopped(
    config: NodeConfig,
    genesis: Genesis,
    key: PrivateKey,
    exit_signal: threading.Event,
    repairer: Repairer,
) -> Callable[[], None] | None:
    """Run the node until it stops.

    Return None if the process should exit. If the node should restart, return a
    callback instead. The caller must run the callback before the restart.

    SIGINT and SIGTERM set `exit_signal`. They can arrive while the node is already
    stopping for a restart, and the caller must then exit instead.
    """
    await wait_for_listen_addresses(_listen_hosts(config))
    public = config.public
    problem = tls_certificate_problem(
        config.directory, public
    ) or public_port_bind_problem(public)
    if problem or repairer.damage.is_damaged(BLOCK_STORE):
        config = replace(config, public=replace(public, port=0))
    retry_tasks: list[asyncio.Task[Callable[[], None]]] = []
    async with contextlib.AsyncExitStack() as stack:
        node = await stack.enter_async_context(
            open_node(config, genesis, key, repairer)
        )
        stack.enter_context(stopping_on_signal(exit_signal, node.consensus_driver.stop))
        tune_garbage_collector()
        if warning := _unused_cores_warning(config):
            log.warning(warning)
        log.info("ready", extra={"height": node.consensus_driver.head.header.number})
        if has_lost_safety_log_marker(config.directory):
            retry_tasks.append(
                asyncio.create_task(
                    _recover_from_lost_safety_log(node, config, genesis, key)
                )
            )
        if problem:
            node.chain.public_port_error = problem
            retry_tasks.append(
                asyncio.create_task(
                    _wait_for_public_port(node, config.directory, public)
                )
            )
        try:
            await node.consensus_driver.run()
        finally:
            callbacks = [task.result() for task in retry_tasks if task.done()]
            for task in retry_tasks:
                task.cancel()
    log.info("stopped at height %d", node.consensus_driver.head.header.number)
    return callbacks[0] if callbacks else None


async def _recover_from_lost_safety_log(
    node: Node, config: NodeConfig, genesis: Genesis, key: PrivateKey
) -> Callable[[], None]:
    """Recover a validator that has lost its log of signed messages.

    Wait until signing is safe again, and then stop the node. Return a callback that
    creates a new log. The caller runs the callback and restarts the node.
    """
    safe_height = await wait_until_safe_to_sign(node.consensus_driver, key.address)
    return partial(resume_signing, config.directory, genesis, key.address, safe_height)


async def _wait_for_public_port(
    node: Node, directory: Path, public: PublicRpcConfig
) -> Callable[[], None]:
    """Wait until the public JSON-RPC port and its TLS certificate are usable, and then
    stop the node so that it restarts with that port open.
    """
    await wait_for_usable_tls_certificate(directory, public)
    await wait_until_public_port_bindable(public)
    log.info("restarting the node to open its public port")
    node.consensus_driver.stop()
    return lambda: None


@contextlib.asynccontextmanager
async def open_node(
    config: NodeConfig,
    genesis: Genesis,
    key: PrivateKey,
    repairer: Repairer | None = None,
) -> AsyncIterator[Node]:
    """Open a node's files, recover its state and start its servers. The caller must
    then start the main loop with `node.driver.run()`.
    """
    repairer = repairer or Repairer(config, genesis, key, DamageLog())
    damage = repairer.damage
    async with contextlib.AsyncExitStack() as stack:
        ports, mesh, maintenance = _open_node_components(
            stack, config, genesis, key, damage
        )
        driver = _create_driver(config, genesis, ports)
        await driver.start()
        height = driver.head.header.number
        damage.repaired("state", f"the new state has reached block {height}")
        damage.repaired(TRANSACTION_INDEX, "it was rebuilt from the blocks")
        scrub = await _start_maintenance(
            stack, config, maintenance, repairer, driver, mesh
        )
        disk = DiskSpaceMonitor(config.directory)
        chain = NodeChain(
            genesis,
            driver,
            key.address,
            ports.clock,
            disk,
            mesh.peer_details,
            maintenance.log_index,
        )
        chain.damage = damage
        chain.get_tls_certificate_days_left = partial(
            tls_certificate_days_left, config.directory, config.public
        )
        if has_lost_safety_log_marker(config.directory):
            chain.not_signing_reason = LOST_SAFETY_LOG_REASON
        rpc = _create_rpc_service(config, chain, driver, mesh, scrub)
        collector = _metrics_collector(chain, driver, rpc, mesh)
        allowed_hosts = config.rpc.allowed_hosts
        admin = AdminServer(config.metrics, chain.status, collector, allowed_hosts)
        stack.callback(chain.stop)
        monitor_job = _log_health_periodically(chain, disk, config.directory)
        identity_job = _record_identity_once_trusted(driver, config.directory)
        for job in (monitor_job, identity_job, release_free_memory()):
            stack.callback(asyncio.create_task(job).cancel)
        snapshots = SnapshotServer(config.directory, genesis, driver, mesh)
        await stack.enter_async_context(snapshots.serving())
        await mesh.start(driver.peer_dispatcher)
        stack.push_async_callback(mesh.stop)
        await rpc.start()
        stack.push_async_callback(rpc.stop)
        await admin.start()
        stack.push_async_callback(admin.stop)
        log.info(
            "node 0x%s of chain %d on executor %s: JSON-RPC %s:%d, admin port %d",
            key.address.hex(),
            genesis.chain_id,
            ports.executor.name,
            config.rpc.host,
            rpc.port,
            admin.port,
        )
        yield Node(chain, driver, mesh, rpc, admin)


async def _record_identity_once_trusted(driver: Driver, directory: Path) -> None:
    """Record the directory's identity, but that of a copy only once it may sign."""
    while (status := driver.status()).is_copy and status.engine_status is None:  # noqa: ASYNC110
        await asyncio.sleep(IDENTITY_POLL_INTERVAL_S)
    try:
        await asyncio.to_thread(record_identity, directory)
    except OSError as error:
        log.warning("the next start will treat %s as a copy: %s", directory, error)


async def _start_maintenance(
    stack: contextlib.AsyncExitStack,
    config: NodeConfig,
    maintenance: BlockHistoryMaintenance,
    repairer: Repairer,
    driver: Driver,
    mesh: Mesh,
) -> Scrub:
    """Start indexing, pruning, scrubbing and repairing; `stack` will stop them."""
    store, executor = maintenance.store, maintenance.executor
    assert isinstance(executor, CheckedExecutor)
    files = NodeFiles(config.directory, store.genesis, store.damage, may_write=True)
    files.trust_current_contents()
    check = partial(check_stored_data, files, store, maintenance.log_index, executor)
    scrub = Scrub(check, store.damage)
    disk_thread = maintenance.worker_threads.run_on_disk_thread
    await stack.enter_async_context(
        maintenance.run_in_background(
            driver.fail,
            repair=partial(repairer.watch, driver, store, mesh, disk_thread),
            scrub=scrub.run,
        )
    )
    return scrub


def _create_driver(config: NodeConfig, genesis: Genesis, ports: DriverPorts) -> Driver:
    """Create the driver with an empty transaction pool, but do not start it."""
    pool = TxPool(
        _pool_limits(config, genesis), zero_base_fee=_has_zero_base_fee(genesis)
    )
    return Driver(
        genesis,
        ports,
        pool,
        TransactionGossip(pool),
        _consensus_driver_settings(config),
    )


def _create_rpc_service(
    config: NodeConfig, chain: NodeChain, driver: Driver, mesh: Mesh, scrub: Scrub
) -> RpcService:
    """Create the JSON-RPC service with its response cache, but do not start it."""
    new_rule = partial(OverloadRule, chain, driver.metrics.event_loop_lag_s.observe)
    private_methods = private_port_rpc_methods(chain, mesh, scrub.request_full_speed)
    rpc = RpcService(
        chain, config.rpc, config.directory, config.public, new_rule, private_methods
    )
    scrub.must_wait = rpc.is_overloaded
    rpc.dispatcher.response_cache = ResponseCache(chain, rpc.try_eth_call_inline)
    if fork := driver.status().fork_record.open_fork:
        message = f"{describe_fork(fork)}. {NODE_FORK_REMEDY}"
        log.error(message)
        refuse_requests_for_chain_data(rpc.dispatcher, message)
    elif chain.damage.is_damaged(BLOCK_STORE):
        refuse_requests_for_chain_data(rpc.dispatcher)
    return rpc


def _raise_open_file_limit() -> None:
    """Raise the limit on open files, since each client and peer needs a descriptor."""
    soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    target_limit = (
        MAX_FILE_DESCRIPTORS
        if hard_limit < 0
        else min(hard_limit, MAX_FILE_DESCRIPTORS)
    )
    if 0 <= soft_limit < target_limit:
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (target_limit, hard_limit))


def _listen_hosts(config: NodeConfig) -> list[str]:
    """Return the hosts on which the node listens."""
    public_hosts = [config.public.host] if config.public.port else []
    return [config.p2p.host, config.rpc.host, config.metrics.host, *public_hosts]


def _unused_cores_warning(config: NodeConfig) -> str:
    """Return a warning if the `threads` setting leaves CPU cores unused, or else "".

    There is no warning if the parent directory contains other nodes. Those nodes
    probably share this machine, so the thread limit is intended.
    """
    threads = config.executor.threads
    cores = os.cpu_count() or 1
    directory = config.directory.resolve()
    if not 0 < threads < cores or len(list(directory.parent.glob("*/node.toml"))) > 1:
        return ""
    return (
        f"blocks are executed on {threads} of {cores} cores: remove `threads` from "
        f"{directory / 'node.toml'} unless the node shares this machine"
    )


def _open_node_components(
    stack: contextlib.AsyncExitStack,
    config: NodeConfig,
    genesis: Genesis,
    key: PrivateKey,
    damage: DamageLog | None = None,
) -> tuple[DriverPorts, Mesh, BlockHistoryMaintenance]:
    """Open the node's stores, executor and peer network; `stack` will close them."""
    damage = damage or DamageLog()
    directory = StateDirectory.open(config.directory)
    stack.callback(directory.close)
    workers, close_workers = start_worker_threads()
    stack.callback(close_workers)
    # The operator may have replaced genesis.json. If the node has not been used yet,
    # adopt the new genesis. Do so only if peers are configured; without peers, the
    # replacement is probably a mistake.
    if config.p2p.peers:
        directory.reset_for_genesis(genesis.digest, key.address)
    # The stores come before the executor, as they verify the directory's network.
    store, safety_log = directory.open_checked_stores(genesis, key.address, damage)
    stack.callback(store.close)
    stack.callback(safety_log.close)
    if key.address in _current_validators(store, genesis):
        check_executor_suits_validator(choose_executor(config.executor.kind), genesis)
    index = LogIndex(directory.path / "blocks", store, damage)
    stack.callback(index.close)
    settings = executor_settings(config)
    state_path = directory.account_state_path
    executor = open_executor_state(
        state_path, genesis, config.executor, settings, store, damage
    )
    stack.enter_context(closing_state(executor, damage))
    tls_dir = config.directory / "tls"
    if config.p2p.tls and renew_certificate_if_damaged(tls_dir):
        damage.found("TLS certificate", "the TLS certificate was damaged")
        damage.repaired("TLS certificate", "the node created a new one")
    invitations = PeerAllowlist(config.directory)
    known_nodes = KnownNodesFile(config.directory)
    verifier = Secp256k1Verifier()
    domain = SigningDomain(genesis.chain_id, genesis.digest)
    mesh = _create_peer_mesh(config, key, genesis, tls_dir, invitations, store)
    mesh.address_book.restore_saved_records(known_nodes.load(domain, verifier))
    on_event = None
    if config.log.events:
        event_log = ConsensusEventLog(directory.log_files_path / "events.jsonl")
        stack.callback(event_log.close)
        on_event = event_log.write
    journal = TxPoolJournalFile(config.directory / POOL_JOURNAL_FILE, damage)
    stack.callback(journal.close)
    ports = DriverPorts(
        SystemClock(),
        workers,
        store,
        safety_log,
        executor,
        mesh,
        key,
        verifier,
        on_event,
        journal,
        mesh.address_book,
        known_nodes,
        on_consensus_settings_changed=mesh.slots.apply_settings,
        on_rejected_transactions=mesh.on_rejected_transactions,
        fork_record=load_fork_record(config.directory),
        is_copy=is_copied_directory(config.directory),
    )
    keep_blocks = config.storage.keep_blocks
    return (
        ports,
        mesh,
        BlockHistoryMaintenance(genesis, store, index, executor, workers, keep_blocks),
    )


def _current_validators(store: CheckedBlockStore, genesis: Genesis) -> ValidatorSet:
    """Return the validators of the next block, without opening the state."""
    head = store.head()
    stored = head and store.validators_after(Block.decode(head.block).header)
    return stored or genesis.validators


def _create_peer_mesh(
    config: NodeConfig,
    key: PrivateKey,
    genesis: Genesis,
    tls_dir: Path,
    invitations: PeerAllowlist,
    store: SqliteBlockStore,
) -> Mesh:
    """Create the peer connection manager. `tls_dir` is the TLS certificate's folder."""

    def invited_peers() -> set[Address]:
        """Return who else may connect: invited nodes and all former validators."""
        return {
            *invitations(),
            *genesis.validators.addresses,
            *store.known_validator_addresses,
        }

    return Mesh(
        config.p2p,
        key,
        genesis,
        tls_dir,
        invited=invited_peers,
        revoked=invitations.revoked_peers,
    )


async def _log_health_periodically(
    chain: NodeChain, disk: DiskSpaceMonitor, folder: Path
) -> None:
    """Log stalls, faults and low disk space periodically, until cancelled."""
    countdown = GenesisCountdownMonitor()
    stalls = StallMonitor()
    problems = PersistentFaultMonitor()
    while True:
        status = cast("NodeStatusJson", chain.status())
        if warning := countdown.due_log_message(status):
            log.info(warning)
        messages = [
            disk.due_log_message(),
            stalls.due_log_message(status),
            *problems.due_log_messages(status),
        ]
        for message in filter(None, messages):
            log.warning(message)
        chown_to_directory_owner(folder)
        await asyncio.sleep(HEALTH_POLL_INTERVAL_S)


def _consensus_driver_settings(config: NodeConfig) -> DriverSettings:
    """Return the main loop's settings, which hold the endpoint and public URL that this
    node announces to peers. Raises ConfigError.
    """
    endpoint = config.p2p.address
    url = config.public.url
    if not is_valid_network_address(RecordKind.PUBLIC_RPC_URL, url):
        raise ConfigError(
            f"[public] url is '{url}': expected a URL such as https://anna.example"
        )
    if endpoint == AUTO_DETECT_P2P_ADDRESS:
        endpoint = ""
    if not is_valid_network_address(RecordKind.PEER_ENDPOINTS, endpoint):
        log.warning(
            "[p2p] address is not of the form HOST:PORT, so it is not announced"
        )
        endpoint = ""
    return DriverSettings(
        advertised_endpoint=endpoint,
        endpoint_for_observed_ip=make_public_endpoint_finder(config.p2p),
        public_url=url,
        time_budget_ms=config.txpool.time_budget_ms,
    )


def _has_zero_base_fee(genesis: Genesis) -> bool:
    return genesis.consensus.zero_base_fee


def _pool_limits(config: NodeConfig, genesis: Genesis) -> PoolLimits:
    return PoolLimits(
        max_transactions=config.txpool.max_transactions,
        max_total_bytes=config.txpool.max_bytes,
        max_transactions_per_sender=config.txpool.max_per_sender,
        transaction_lifetime_ms=config.txpool.lifetime_s * 1000,
        max_transaction_gas=genesis.consensus.gas_limit,
        max_transaction_bytes=genesis.consensus.max_block_bytes,
        min_priority_fee=config.txpool.min_priority_fee_wei,
        allowed_senders=frozenset(map(parse_address, config.txpool.allowed_senders)),
        denied_senders=frozenset(map(parse_address, config.txpool.denied_senders)),
    )


def _metrics_collector(
    chain: NodeChain, driver: Driver, rpc: RpcService, mesh: Mesh
) -> NodeCollector:
    def counters() -> CountersByFamily:
        return {
            "rpc_requests": rpc.dispatcher.request_counts,
            "rpc_refusals": rpc.refusal_counts,
            "pool_dropped": driver.status().dropped_transaction_counts,
            **driver.metrics.counters(),
            **driver.metrics.validator_counters(driver.head.validators),
            **mesh.counters(),
            **chain.damage.counters(),
        }

    def status() -> dict[str, Any]:
        chain_status = cast("NodeStatusJson", chain.status())
        return {
            **chain_status,
            "faults": len(find_all_faults(chain_status)),
            "clock_offset_s": local_clock_offset_s(chain_status),
            "least_wait_ms": min_network_latency_ms(chain_status),
        }

    return NodeCollector(status, counters, driver.metrics.histograms)
