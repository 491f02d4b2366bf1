"""Queries several nodes, any of which may be offline, behind or dishonest.

    calls = [("eth_getBlockByNumber", ["latest", False])]
    header = nodes.query_until_valid(calls, check)
    block = nodes.try_each_node(lambda ask: proven_block(ask))    # for several requests

All data for one proof comes from a single node, and the callback raises if the proof
fails. The next node is then asked, and the failing node moves to the end of the list. A
node that lacks the data keeps its position, because it may only be behind.
"""

import logging
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import CancelledError, Future, as_completed
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

from chandlery.common.ethereum.rlp import RlpError
from chandlery.node.chain.proofs import ProofInvalid, UntrustedChainRestart
from chandlery.node.devchain.fork_client import (
    RpcFailure,
    RpcRequest,
    UpstreamRpcClient,
)
from chandlery.node.devchain.fork_settings import ForkSettings
from chandlery.node.execution.dev import RemoteChainError
from chandlery.node.rpc.errors import PRUNED_HISTORY_ERROR_CODE

ResultT = TypeVar("ResultT")
RpcBatchSender = Callable[[Sequence[RpcRequest]], list[Any]]
"""A function that sends a batch of requests to one node and returns the results. It
raises DataUnavailable or HistoryPruned if any result is null or an error.
"""

REQUEST_TIMEOUT_MS = 2_000
BAD_RESPONSE_ERRORS = (ProofInvalid, RlpError, ValueError, LookupError, TypeError)
"""The exceptions that indicate a false or malformed response from a node.
AttributeError is not listed, because it would indicate a bug in the gateway.
"""

log = logging.getLogger("chandlery.gateway")


class DataUnavailable(Exception):
    """The node returned null or an error instead of the requested data."""


class HistoryPruned(RemoteChainError):
    """A node has pruned the requested block, and no other node supplied it."""


class UpstreamNodes:
    """The upstream nodes in order of preference. Methods block on network I/O."""

    def __init__(self, urls: Sequence[str]) -> None:
        settings = [
            ForkSettings(url, timeout_ms=REQUEST_TIMEOUT_MS, retries=0) for url in urls
        ]
        self._clients = [UpstreamRpcClient(config) for config in settings]
        self._lock = threading.Lock()
        self._unresponsive_clients: set[UpstreamRpcClient] = set()

    def close(self) -> None:
        """Close all connections."""
        for client in self._clients:
            client.close()

    def try_each_node(self, prove: Callable[[RpcBatchSender], ResultT]) -> ResultT:
        """Call `prove` for each node in turn, and return the first successful result.

        The callback `prove` fetches data from one node, and raises if the data is
        invalid. If no node succeeds, this method raises RemoteChainError.

        A node may follow a chain that was restarted without a quorum's signatures. In
        that case the `__cause__` of RemoteChainError is a UntrustedChainRestart error.
        """
        reason = "no node gives an answer that can be verified"
        restart_error = pruned_error = None
        failures: list[str] = []
        for client in tuple(self._clients):
            try:
                return prove(partial(_send_rpc_batch_or_raise, client))
            except DataUnavailable as absent_error:
                reason = str(absent_error)
            except HistoryPruned as error:
                pruned_error = error
            except RemoteChainError as error:
                failures.append(str(error))
                self._demote_node(client, str(error))
            except UntrustedChainRestart as error:
                restart_error = error
                self._demote_node(client, "")
            except BAD_RESPONSE_ERRORS as error:
                log.error("%s sent a false response: %s", client.masked_url, error)
                self._demote_node(client, "")
        if len(failures) == len(self._clients):
            reason = f"{reason}: {failures[0]}"
        if pruned_error and not restart_error:
            raise pruned_error
        raise RemoteChainError(str(restart_error or reason)) from restart_error

    def query_until_valid(
        self, questions: Sequence[RpcRequest], check: Callable[[list[Any]], ResultT]
    ) -> ResultT:
        """Send `questions` to each node in turn, until `check` accepts a node's
        results.

        Return the value of `check`. Raises RemoteChainError if no node succeeds.
        """
        return self.try_each_node(lambda send_batch: check(send_batch(questions)))

    def query_all_nodes(self, questions: Sequence[RpcRequest]) -> Iterator[list[Any]]:
        """Send requests to all nodes, and yield each node's results as they arrive.

        The results may include RpcFailure objects. If a node did not respond last time,
        this method does not wait for that node. An unresponsive node therefore causes a
        delay only once.
        """
        clients_by_future = {
            client.start_batch(questions): client for client in tuple(self._clients)
        }
        for future, client in clients_by_future.items():
            future.add_done_callback(partial(self._record_node_responsiveness, client))
        pending = {
            f
            for f, client in clients_by_future.items()
            if client not in self._unresponsive_clients
        }
        pending = pending or set(clients_by_future)
        for future in as_completed(clients_by_future):
            pending.discard(future)
            with suppress(RemoteChainError, CancelledError):
                yield future.result()
            if not pending:
                return

    def _record_node_responsiveness(
        self, client: UpstreamRpcClient, future: "Future[list[Any]]"
    ) -> None:
        if future.cancelled() or future.exception() is not None:
            self._unresponsive_clients.add(client)
        else:
            self._unresponsive_clients.discard(client)

    def _demote_node(self, client: UpstreamRpcClient, reason: str) -> None:
        with self._lock:
            if len(self._clients) > 1 and self._clients[0] is client:
                self._clients = [*self._clients[1:], client]
                if reason:
                    log.warning(
                        "%s; switching to %s", reason, self._clients[0].masked_url
                    )


def _send_rpc_batch_or_raise(
    client: UpstreamRpcClient, requests: Sequence[RpcRequest]
) -> list[Any]:
    responses = client.request_batch(requests)
    for (method, _), response in zip(requests, responses, strict=True):
        if isinstance(response, RpcFailure):
            error_class = (
                HistoryPruned
                if response.code == PRUNED_HISTORY_ERROR_CODE
                else DataUnavailable
            )
            raise error_class(response.message)
        if response is None:
            raise DataUnavailable(f"no node has the data requested by {method}")
    return responses
