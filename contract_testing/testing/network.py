"""A network of real validator processes for tests, with fault injection.

Each validator runs `chandlery start` in its own process and directory, and all links
between them pass through TCP relays. `kill` sends SIGKILL, `pause` sends SIGSTOP, and
`partition` stops traffic silently. The accounts are those of the dev chain.
"""

import json
import os
import random
import signal
import subprocess
import sys
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import fields, replace
from functools import partial, update_wrapper
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from chandlery.common.endpoints import NO_PROXY_KWARGS
from chandlery.common.install_info import PYTHON_MODULE_COMMAND
from chandlery.common.jsonrpc import RpcResponseError, call
from chandlery.common.timing import wait_until
from chandlery.contract_testing.devchain.accounts import DEFAULT_BALANCE_WEI
from chandlery.contract_testing.testing.background import BackgroundLoop
from chandlery.contract_testing.testing.lazy_imports import (
    import_eth_account,
    import_web3,
)
from chandlery.contract_testing.testing.network_contracts import (
    DEADLINE_S,
    NetworkContractApiMixin,
)
from chandlery.node.chain.genesis import ConsensusConfig
from chandlery.node.networks.alloc import ImportedState, restart_warning
from chandlery.node.networks.layout import (
    LocalNode,
    NetworkPlan,
    create_network,
    update_node_toml,
)
from chandlery.node.networks.mnemonic import DEFAULT_MNEMONIC
from chandlery.node.networks.planning import plan_network
from chandlery.node.networks.relays import RelayMesh
from chandlery.node.networks.settings import (
    NetworkSettings,
    NetworkSettingsWithSources,
    read_network_settings,
)

if TYPE_CHECKING:
    from eth_account.signers.local import LocalAccount
    from web3 import AsyncWeb3, Web3

    from chandlery.contract_testing.testing.web3_clients import AccountSigner


# The timeout is long because a healthy validator can stall for seconds on a busy
# machine.
REQUEST_TIMEOUT_S = 10.0
STOP_TIMEOUT_S = 10.0
LOG_TAIL_LINES = 5


class NetworkFailed(Exception):
    """A validator failed to start or is not running.

    After a failed start, the message ends with the validator's last log lines.
    """


class Validator:
    """One validator of a test network: its directory and its process.

    `url` is its JSON-RPC endpoint, and `address` its validator address in hex.
    """

    def __init__(self, place: LocalNode) -> None:
        self.name = place.name
        self.url = place.rpc_url
        self.address = "0x" + place.address.hex()
        self._local_node = place
        self._log_path = place.directory / "logs" / "node.log"
        self._process: subprocess.Popen[bytes] | None = None
        self._is_paused = False

    # -- the process

    def start(self, is_liar: bool = False) -> None:
        """Start the validator's process unless it is already running.

        If `is_liar` is true, the validator signs conflicting consensus messages.
        """
        if self.is_running:
            return
        self._close_stdin()
        entry_args = (
            ["chandlery.contract_testing.testing.equivocator"]
            if is_liar
            else ["chandlery", "start"]
        )
        # The child_process wrapper makes the node exit when the test process exits,
        # even if the test process is killed.
        command = [
            *PYTHON_MODULE_COMMAND,
            "chandlery.contract_testing.testing.child_process",
            *entry_args,
        ]
        with self._log_path.open("ab") as log:
            self._process = subprocess.Popen(
                [*command, str(self._local_node.directory)],
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
            )

    @property
    def is_running(self) -> bool:
        """Whether the process exists, even if it is paused."""
        return self._process is not None and self._process.poll() is None

    @property
    def is_active(self) -> bool:
        """Whether the process exists and is not paused."""
        return self.is_running and not self._is_paused

    def kill(self) -> None:
        """Kill the process with SIGKILL, and wait until it has exited."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._is_paused = False
            self._close_stdin()

    def pause(self) -> None:
        """Pause the process with SIGSTOP. Raises NetworkFailed if it is not running."""
        self._send_signal(signal.SIGSTOP)
        self._is_paused = True

    def resume(self) -> None:
        """Resume the process with SIGCONT. Raises NetworkFailed if it has exited."""
        self._send_signal(signal.SIGCONT)
        self._is_paused = False

    def send_sigterm(self) -> None:
        """Send SIGTERM without waiting."""
        if self._process is not None:
            if self._is_paused:
                self.kill()
            self._process.terminate()

    def terminate(self) -> None:
        """Send SIGTERM, and SIGKILL after a timeout."""
        self.send_sigterm()
        if self._process is None:
            return
        try:
            self._process.wait(STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self.kill()
        self._close_stdin()

    def _close_stdin(self) -> None:
        """Close the stdin pipe of a process that has exited."""
        if self._process is not None and self._process.stdin is not None:
            self._process.stdin.close()

    def _send_signal(self, signum: signal.Signals) -> None:
        if self._process is None or self._process.poll() is not None:
            raise NetworkFailed(f"{self.name} is not running: restart it first")
        os.kill(self._process.pid, signum)

    # -- queries

    def request(self, method: str, *params: Any) -> Any:
        """Call a JSON-RPC method on this validator and return its result.

        Raises OSError if it does not respond, and RuntimeError for an error response.
        """
        try:
            return call(self.url, method, *params, timeout_s=REQUEST_TIMEOUT_S)
        except RpcResponseError as error:
            raise RuntimeError(f"{self.name}: {error.message}") from None

    def height(self) -> int | None:
        """Return the latest block number, or None if the node does not respond."""
        if self._is_paused or not self.is_running:
            return None
        try:
            return int(self.request("eth_blockNumber"), 16)
        except OSError:
            return None

    def evidence(self) -> list[dict[str, Any]]:
        """Return the proofs that this node has collected of validators signing
        conflicting messages (`qbft_getEvidence`).
        """
        evidence_list: list[dict[str, Any]] = self.request("qbft_getEvidence")
        return evidence_list

    def has_height(self, height: int) -> bool:
        """Return whether the node has reached `height`.

        Raises NetworkFailed if it is not running.
        """
        if not self.is_running:
            raise NetworkFailed(f"{self.name} is not running: restart it first")
        current_height = self.height()
        return current_height is not None and current_height >= height

    def status(self) -> dict[str, Any] | None:
        """Return the result of `qbft_status`, or None if the node does not respond."""
        if self._is_paused or not self.is_running:
            return None
        try:
            node_status: dict[str, Any] = self.request("qbft_status")
            return node_status
        except OSError:
            return None

    def block_hash(self, height: int) -> str | None:
        """Return the hex hash of the block at `height`, or None if there is none."""
        block = self.request("eth_getBlockByNumber", hex(height), False)
        return None if block is None else str(block["hash"])

    def wait_until_answering(self, within_s: float) -> None:
        """Wait until the node responds to JSON-RPC requests.

        Raises NetworkFailed if it exits, and TimeoutError after `within_s` seconds.
        """

        def probe() -> bool:
            if not self.is_running:
                tail = "\n".join(self._log_tail(LOG_TAIL_LINES))
                raise NetworkFailed(f"{self.name} ended:\n{tail}")
            return self.height() is not None

        wait_until(probe, f"{self.name} answers", within_s)

    def describe(self) -> str:
        """Return the node's height, peer count, consensus state and last log lines."""
        if not self.is_running:
            code = None if self._process is None else self._process.returncode
            return f"{self.name} {self.address}: not running (exit code {code})"
        if self._is_paused:
            return f"{self.name} {self.address}: paused"
        status = self.status()
        if status is None:
            text = f"{self.name} {self.address}: does not answer"
        else:
            consensus = json.dumps(status["consensus"], indent=1)
            peers = len(status["peers"])
            text = (
                f"{self.name} {self.address}: height {status['head']['height']}, "
                f"{peers} peers, consensus {consensus}"
            )
        return "\n".join(
            [text, *("  " + line for line in self._log_tail(LOG_TAIL_LINES))]
        )

    def _log_tail(self, lines: int) -> list[str]:
        try:
            with self._log_path.open(errors="replace") as log:
                return [line.rstrip() for line in deque(log, lines)]
        except OSError:
            return []


T = TypeVar("T")

CHAIN_ID = 31_337
HOST = "127.0.0.1"
MAX_START_ATTEMPTS = 3
"""Maximum number of attempts to start a network. Free ports are chosen before the nodes
bind them, so another process may take one first.
"""
DEFAULT_CONSENSUS_CONFIG = ConsensusConfig(
    gathering_ms=20,
    empty_block_period_ms=1_000,
    round_timeout_ms=1_000,
    round_timeout_cap_factor=4,
)
HOST_AND_PORT_SETTING_NAMES = ("host", "rpc_port", "p2p_port")
NETWORK_SETTING_NAMES = (
    "config",
    "consensus",
    *(
        key.name
        for key in fields(NetworkSettings)
        if key.name not in HOST_AND_PORT_SETTING_NAMES
    ),
)
NODE_ENDPOINT_OVERRIDES = {
    **dict.fromkeys(("rpc.host", "p2p.host", "metrics.host"), HOST),
    **dict.fromkeys(("rpc.port", "p2p.port", "metrics.port", "public.port"), 0),
    **dict.fromkeys(("rpc.token", "p2p.address"), ""),
}
"""These settings override a network file, so that tests can run in parallel, their
clients need no token, and no node bypasses the relays.
"""


def _build_network_plan(
    validators: int | None, settings: Mapping[str, Any]
) -> NetworkPlan:
    """Combine the defaults for tests, the network file and the keyword arguments."""
    overrides: dict[str, Any] = dict(
        settings, validators=validators, host=HOST, rpc_port=0, p2p_port=0
    )
    path = overrides.pop("config", None)
    consensus = overrides.pop("consensus", DEFAULT_CONSENSUS_CONFIG)
    values, source = read_network_settings(path and Path(path), overrides)
    if isinstance(values.alloc, ImportedState) and (
        warning := restart_warning(values.alloc)
    ):
        print(warning, file=sys.stderr)
    plan = plan_network(
        NetworkSettingsWithSources(
            replace(values, mnemonic=values.mnemonic or DEFAULT_MNEMONIC), source
        ),
        NetworkPlan(
            chain_id=CHAIN_ID, balance_wei=DEFAULT_BALANCE_WEI, consensus=consensus
        ),
    )
    nodes = {
        name: {**node_values, **NODE_ENDPOINT_OVERRIDES}
        for name, node_values in plan.node_settings.items()
    }
    return replace(plan, node_settings=nodes)


class _Web3ClientDescriptor:
    """Lets `network.w3` be used as a client, as on a dev chain, and as a method."""

    def __init__(self, method: "Callable[..., Web3]") -> None:
        self._client_factory = method
        update_wrapper(self, method)

    def __call__(self, *arguments: Any, **kwargs: Any) -> "Web3":
        return self._client_factory(*arguments, **kwargs)

    def __get__(self, network: QbftNetwork | None, owner: type | None = None) -> Any:
        return (
            self
            if network is None
            else _CallableWeb3Client(self._client_factory, network)
        )


class _CallableWeb3Client:
    def __init__(self, method: "Callable[..., Web3]", network: QbftNetwork) -> None:
        self._client_factory = method
        self._network = network

    def __call__(self, node: int = 0) -> "Web3":
        return self._client_factory(self._network, node)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._network.client(), name)


class QbftNetwork(NetworkContractApiMixin):
    """A network of real validator processes, as the `qbft_network` fixture provides.

    Methods take a node's index, starting from 0. `nodes` is the list of Validators,
    with any followers at its end, and `seed` is the seed of `random`.

    `deploy`, `contract`, `reverts`, `transact`, `balance` and `request` work as on a
    dev chain. They use a running node in the largest partition.
    """

    def __init__(
        self, directory: Path, validators: int | None, seed: int | None, settings: Any
    ) -> None:
        unknown = sorted(set(settings) - set(NETWORK_SETTING_NAMES))
        if unknown:
            raise TypeError(
                f"unknown settings {unknown} of a network; "
                f"known: {', '.join(NETWORK_SETTING_NAMES)}"
            )
        self._directory = directory
        self._network_plan = _build_network_plan(validators, settings)
        super().__init__(self._network_plan.consensus)
        self._selected_node_index = 0
        """The index of the node that the contract methods use."""
        self._partition_groups: list[set[int]] = []
        self._web3_clients_by_url: "dict[str, Web3]" = {}
        self.seed = random.randrange(2**32) if seed is None else seed
        self.random = random.Random(self.seed)
        """A seeded random generator for the test's own use. If the test fails, its
        report shows the seed.
        """
        self.nodes: list[Validator] = []
        self._tcp_relay_mesh = RelayMesh()
        self._background_loop: BackgroundLoop | None = None
        self._signer: "AccountSigner | None" = None

    # -- lifecycle

    @property
    def title(self) -> str:
        """The network's name in test reports."""
        return (
            f"network of {self._network_plan.validators} validators, seed={self.seed}"
        )

    def start(self) -> None:
        """Create and start the network, and wait until every node responds.

        Raises NetworkFailed if a node exits, and TimeoutError if one takes over 60 s.
        """
        for attempt in range(1, MAX_START_ATTEMPTS + 1):
            try:
                self._start_nodes(self._directory / f"net{attempt}")
                return
            except NetworkFailed as error:
                self.stop()
                if attempt == MAX_START_ATTEMPTS or "cannot listen" not in str(error):
                    raise

    def stop(self) -> None:
        """Stop all processes and relays."""
        if self._signer is not None:
            self._signer.close()
        for node in self.nodes:
            node.send_sigterm()
        for node in self.nodes:
            node.terminate()
        if self._background_loop is not None:
            self._background_loop.run(self._tcp_relay_mesh.close())
            self._background_loop.stop()
        self.nodes = []
        self._background_loop = None
        self._signer = None
        self._web3_clients_by_url = {}

    def _start_nodes(self, directory: Path) -> None:
        nodes = create_network(directory, self._network_plan)
        self._background_loop = BackgroundLoop()
        self._background_loop.run(
            self._tcp_relay_mesh.reconcile_relays(dict(enumerate(nodes)))
        )
        for index, local_node in enumerate(nodes):
            peers = self._tcp_relay_mesh.peer_addresses_via_relays(index)
            update_node_toml(local_node.directory / "node.toml", {"p2p.peers": peers})
        self.nodes = [Validator(local) for local in nodes]
        for node in self.nodes:
            node.start()
        for node in self.nodes:
            node.wait_until_answering(DEADLINE_S)

    # -- clients

    @_Web3ClientDescriptor
    def w3(self, node: int = 0) -> "Web3":
        """Return a web3.py client for a node, which signs for `accounts` locally.

        The first account is the default sender. Without a call, as in
        `network.w3.eth`, it is the client for the node that `deploy` uses.
        """
        import_web3()
        from web3 import Web3

        client = Web3(Web3.HTTPProvider(self.nodes[node].url, NO_PROXY_KWARGS))
        self._add_signing_middleware(client, node)
        return client

    def async_w3(self, node: int = 0) -> "AsyncWeb3[Any]":
        """Return an AsyncWeb3 client like `w3`. Disconnect its provider after use."""
        from web3 import AsyncHTTPProvider, AsyncWeb3

        client = AsyncWeb3(AsyncHTTPProvider(self.nodes[node].url))
        self._add_signing_middleware(client, node)
        return client

    def client(self) -> "Web3":
        if (url := self._select_node_url()) not in self._web3_clients_by_url:
            self._web3_clients_by_url[url] = self.w3(self._selected_node_index)
        return self._web3_clients_by_url[url]

    def _add_signing_middleware(
        self, client: "Web3 | AsyncWeb3[Any]", node: int
    ) -> None:
        middleware: Any = self._account_signer().middleware(self.nodes[node].url)
        client.middleware_onion.inject(middleware, layer=0)
        if accounts := self.accounts:
            client.eth.default_account = accounts[0].address

    def _account_signer(self) -> "AccountSigner":
        import_web3()
        from chandlery.contract_testing.testing.web3_clients import AccountSigner

        if self._signer is None:
            self._signer = AccountSigner(self.accounts)
        return self._signer

    @property
    def accounts(self) -> "list[LocalAccount]":
        """The funded accounts: by default the dev chain's ten, with 10,000 ether."""
        import_eth_account()
        from chandlery.contract_testing.testing.accounts import account_from_key

        return [account_from_key(key.secret) for key in self._network_plan.account_keys]

    @property
    def default_sender(self) -> str:
        if not self._network_plan.account_keys:
            raise NetworkFailed("this network has no funded account to send from")
        return f"0x{self._network_plan.account_keys[0].address.hex()}"

    def _sign_and_send_transaction(
        self, fields: Mapping[str, Any]
    ) -> Mapping[str, Any] | None:
        future = self._account_signer().make_transaction_submitter(
            self._select_node_url()
        )(fields)
        return None if future is None else future.result()

    def _select_node_url(self) -> str:
        """Stay with one node for as long as possible, so that reads see all writes."""
        active = {i for i, node in enumerate(self.nodes) if node.is_active}
        groups = [group & active for group in self._partition_groups]
        usable = max([active.difference(*groups), *groups], key=len)
        if not usable:
            raise NetworkFailed("no node is running: restart one first")
        if self._selected_node_index not in usable:
            self._selected_node_index = max(
                sorted(usable), key=lambda i: self.height(i) or 0
            )
            self.wait_for_height(
                self._last_transaction_height, [self._selected_node_index]
            )
        return self.nodes[self._selected_node_index].url

    # -- faults

    def kill(self, node: int) -> None:
        """Kill a node with SIGKILL. `restart` starts it again with its data."""
        self.nodes[node].kill()

    def restart(self, node: int) -> None:
        """Start a killed node, and wait until it responds.

        Raises NetworkFailed if it exits, and TimeoutError after 60 s.
        """
        self.nodes[node].start()
        self.nodes[node].wait_until_answering(DEADLINE_S)

    def pause(self, node: int) -> None:
        """Pause a node with SIGSTOP. Raises NetworkFailed if it is not running."""
        self.nodes[node].pause()

    def resume(self, node: int) -> None:
        """Resume a node with SIGCONT. Raises NetworkFailed if it is not running."""
        self.nodes[node].resume()

    def equivocate(self, node: int) -> None:
        """Restart a node as a Byzantine validator that signs conflicting messages.

        Half of its peers receive the conflicting messages. To make the node honest
        again, call `kill` and then `restart`.
        """
        self.nodes[node].terminate()
        self.nodes[node].start(is_liar=True)
        self.nodes[node].wait_until_answering(DEADLINE_S)

    def evidence(self, node: int) -> list[dict[str, Any]]:
        """Return a node's stored proofs that validators signed conflicting messages.

        Each item is a dict with the keys validator, height, round, kind and raw.
        """
        return self.nodes[node].evidence()

    def partition(self, *groups: Iterable[int]) -> None:
        """Split the network into `groups` of node indices, as in `[0, 1], [2, 3]`.

        Unlisted nodes form one more group. The call replaces any earlier partition.
        """
        self._partition_groups = [set(group) for group in groups]
        self._run_on_background_loop(
            partial(self._tcp_relay_mesh.set_partition, self._partition_groups)
        )

    def delay(self, seconds: float, nodes: Iterable[int] | None = None) -> None:
        """Set a one-way delay of `seconds` on all links of `nodes` (default: all)."""
        self._run_on_background_loop(
            partial(self._tcp_relay_mesh.set_delay, seconds, nodes)
        )

    def heal(self) -> None:
        """Remove partitions and delays. Killed and paused nodes stay as they are."""
        self.delay(0.0)
        self.partition()

    def _run_on_background_loop(self, action: Callable[[], None]) -> None:
        async def run() -> None:
            action()

        if self._background_loop is not None:
            self._background_loop.run(run())

    # -- waiting and checking

    def height(self, node: int = 0) -> int | None:
        """Return a node's latest block number, or None if it does not respond."""
        return self.nodes[node].height()

    def wait_for_height(
        self,
        height: int,
        nodes: Sequence[int] | None = None,
        within_s: float = DEADLINE_S,
    ) -> None:
        """Wait until each of `nodes` (default: all) has reached `height`.

        Raises TimeoutError if a node takes longer than `within_s` seconds, and
        NetworkFailed if it is not running.
        """
        for index in range(len(self.nodes)) if nodes is None else nodes:
            node = self.nodes[index]
            description = f"{node.name} at height {height}"
            wait_until(partial(node.has_height, height), description, within_s)

    def wait_until(
        self, probe: Callable[[], T | None], what: str, within_s: float = DEADLINE_S
    ) -> T:
        """Poll `probe` until it returns a truthy value, and return that value.

        Raises TimeoutError, with `what` in its message, after `within_s` seconds.
        """
        return wait_until(probe, what, within_s)

    def assert_agreement(self) -> int:
        """Assert that all responding nodes have the same blocks.

        Blocks are compared up to the lowest height among these nodes. Return that
        height.
        """
        nodes = [node for node in self.nodes if node.height() is not None]
        min_height = min(node.height() or 0 for node in nodes)
        for height in range(min_height + 1):
            hashes = {node.block_hash(height) for node in nodes}
            assert len(hashes) == 1, f"nodes disagree at height {height}: {hashes}"
        return min_height

    def describe(self) -> str:
        """Return the state of every node and link, for the report of a failed test."""
        lines = [node.describe() for node in self.nodes]
        cut_links = [
            f"{a}->{b}"
            for (a, b), link in self._tcp_relay_mesh.relays_by_node_pair.items()
            if link.is_cut
        ]
        if cut_links:
            lines.append(f"cut links: {' '.join(cut_links)}")
        return "\n".join(lines)
