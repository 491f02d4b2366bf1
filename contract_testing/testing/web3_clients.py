"""web3.py providers for in-process chains, and signing for networks of real nodes.

Requests to an in-process chain are encoded and dispatched as they are over HTTP, so
tests behave the same either way. Subscriptions need a WebSocket, which
`InProcessChain.serve` opens. This module works with web3.py 7 and 8.
"""

import asyncio
import contextlib
import json
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import TYPE_CHECKING, Any

from web3 import HTTPProvider, Web3
from web3.middleware import SignAndSendRawMiddlewareBuilder, Web3Middleware
from web3.providers.async_base import AsyncJSONBaseProvider
from web3.providers.base import JSONBaseProvider

from chandlery.common.endpoints import NO_PROXY_KWARGS
from chandlery.common.timing import wait_until

if TYPE_CHECKING:
    from eth_account.signers.local import LocalAccount
    from web3 import AsyncWeb3


class InProcessProvider(JSONBaseProvider):
    """A web3.py provider that passes each encoded request to the function
    `handle_request`.
    """

    def __init__(self, handle_request: Callable[[bytes], bytes]) -> None:
        super().__init__()
        self._handle_request = handle_request

    def make_request(self, method: Any, params: Any) -> Any:
        """Send one request and return its response."""
        raw = self._handle_request(self.encode_rpc_request(method, params))
        return self.decode_rpc_response(raw)

    def make_batch_request(self, requests: list[tuple[Any, Any]]) -> Any:
        """Send a batch and return the responses in request order."""
        raw = self._handle_request(self.encode_batch_rpc_request(requests))
        return _sort_responses_by_id(json.loads(raw))


class AsyncInProcessProvider(AsyncJSONBaseProvider):
    """The asynchronous counterpart of InProcessProvider."""

    def __init__(self, handle_request: Callable[[bytes], Awaitable[bytes]]) -> None:
        super().__init__()
        self._handle_request = handle_request

    async def make_request(self, method: Any, params: Any) -> Any:
        """Send one request and return its response."""
        raw = await self._handle_request(self.encode_rpc_request(method, params))
        return self.decode_rpc_response(raw)

    async def make_batch_request(self, requests: list[tuple[Any, Any]]) -> Any:
        """Send a batch and return the responses in request order."""
        raw = await self._handle_request(self.encode_batch_rpc_request(requests))
        return _sort_responses_by_id(json.loads(raw))


class InProcessWeb3(Web3):
    """A web3.py client for an in-process chain. Calling it returns a new client."""

    def __init__(self, answer: Callable[[bytes], bytes], sender: bytes) -> None:
        super().__init__(InProcessProvider(answer))
        self._constructor_arguments = answer, sender
        self.eth.default_account = Web3.to_checksum_address(sender)

    def __call__(self) -> InProcessWeb3:
        """Return a new client with its own default account and middleware."""
        return InProcessWeb3(*self._constructor_arguments)


def _sort_responses_by_id(responses: Any) -> Any:
    if isinstance(responses, dict):  # The whole batch was rejected.
        return responses
    return sorted(responses, key=lambda response: int(response["id"]))


SEND_TRANSACTION_METHOD = "eth_sendTransaction"
TX_PROPAGATION_TIMEOUT_S = 2.0
"""Seconds to wait for a transaction to propagate between nodes.

The wait happens when an account switches to a different node. If the account's previous
transaction does not reach that node in time, its nonce is reused.
"""

TransactionSubmitter = Callable[[Any], "Future[Any] | None"]
"""A function that sends a transaction and returns a future for the response. It returns
None if the sender is not one of the test network's funded accounts.
"""


class AccountSigner:
    """Signs and sends transactions for a network's accounts, safely under concurrency.

    Real nodes hold no keys, so clients must sign. web3.py's own middleware reads the
    next nonce and sends in a separate step, so concurrent threads or tasks can use the
    same nonce. This class sends each account's transactions one at a time, across all
    clients and nodes.
    """

    def __init__(self, accounts: "Sequence[LocalAccount]") -> None:
        self._accounts = list(accounts)
        self._thread_pools_by_account = {
            account.address: ThreadPoolExecutor(1, "signer") for account in accounts
        }
        self._url_and_next_nonce_by_account: dict[str, tuple[str, int]] = {}
        """Maps each account to a pair: the URL of the node that received the account's
        latest transaction, and the account's next nonce.
        """

    def middleware(
        self, url: str
    ) -> "Callable[[Web3 | AsyncWeb3[Any]], Web3Middleware]":
        """Return web3.py middleware that signs transactions for the node at `url`.

        Add it as the innermost middleware, with `inject(..., layer=0)`.
        """
        submit = self.make_transaction_submitter(url)
        return lambda client: _SigningMiddleware(client, submit)

    def make_transaction_submitter(self, url: str) -> TransactionSubmitter:
        """Return a function that signs transactions and sends them to `url`."""
        node = Web3(HTTPProvider(url, NO_PROXY_KWARGS))
        build: Any = SignAndSendRawMiddlewareBuilder.build(self._accounts)
        send = partial(self._sign_and_send_transaction, url, node, build(node))

        def submit(fields: Any) -> Future[Any] | None:
            thread = self._thread_pools_by_account.get(fields.get("from"))
            return None if thread is None else thread.submit(send, fields)

        return submit

    def close(self) -> None:
        """Cancel the queued transactions and stop the signing threads."""
        for thread in self._thread_pools_by_account.values():
            thread.shutdown(wait=False, cancel_futures=True)

    def _sign_and_send_transaction(
        self, url: str, node: Any, middleware: Any, fields: Any
    ) -> Any:
        """Sign and send a transaction on its account's thread; return the response."""
        if "nonce" in fields:
            return node.provider.make_request(
                *middleware.request_processor(SEND_TRANSACTION_METHOD, [fields])
            )
        sender = fields["from"]
        nonce = self._next_nonce(url, node, sender)
        signed = middleware.request_processor(
            SEND_TRANSACTION_METHOD, [{**fields, "nonce": nonce}]
        )
        response = node.provider.make_request(*signed)
        if "error" not in response:
            self._url_and_next_nonce_by_account[sender] = url, nonce + 1
        return response

    def _next_nonce(self, url: str, node: Any, sender: str) -> int:
        def count() -> int:
            return int(node.eth.get_transaction_count(sender, "pending"))

        last_url, min_nonce = self._url_and_next_nonce_by_account.get(sender, (url, 0))
        if last_url != url:
            with contextlib.suppress(TimeoutError):
                wait_until(
                    lambda: count() >= min_nonce, "gossip", TX_PROPAGATION_TIMEOUT_S
                )
        return count()


class _SigningMiddleware(Web3Middleware):
    """Middleware that routes eth_sendTransaction for known accounts to `submit`."""

    def __init__(
        self, client: "Web3 | AsyncWeb3[Any]", submit: TransactionSubmitter
    ) -> None:
        super().__init__(client)
        self._submit_transaction = submit

    def wrap_make_request(self, make_request: Any) -> Any:
        """Wrap the request function of a synchronous client."""

        def request(method: Any, params: Any) -> Any:
            future = (
                self._submit_transaction(params[0])
                if method == SEND_TRANSACTION_METHOD
                else None
            )
            return make_request(method, params) if future is None else future.result()

        return request

    async def async_wrap_make_request(self, make_request: Any) -> Any:
        """Wrap the request function of an asynchronous client."""

        async def request(method: Any, params: Any) -> Any:
            future = (
                self._submit_transaction(params[0])
                if method == SEND_TRANSACTION_METHOD
                else None
            )
            if future is None:
                return await make_request(method, params)
            return await asyncio.wrap_future(future)

        return request
