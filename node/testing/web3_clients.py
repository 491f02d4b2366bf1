"""web3.py on chains in the process, without a socket, and on networks of real nodes.

Requests to a chain in the process take the same path as over HTTP, from bytes to bytes,
so that tests behave alike. Subscriptions need a WebSocket, opened by
`InProcessChain.serve`. Works with web3.py 7 and 8.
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

from chandlery.common.endpoints import PAST_PROXIES
from chandlery.common.timing import wait_until

if TYPE_CHECKING:
    from eth_account.signers.local import LocalAccount
    from web3 import AsyncWeb3


class InProcessProvider(JSONBaseProvider):
    """`answer` takes a request's bytes and returns the response's."""

    def __init__(self, answer: Callable[[bytes], bytes]) -> None:
        super().__init__()
        self._answer = answer

    def make_request(self, method: Any, params: Any) -> Any:
        """One request."""
        raw = self._answer(self.encode_rpc_request(method, params))
        return self.decode_rpc_response(raw)

    def make_batch_request(self, requests: list[tuple[Any, Any]]) -> Any:
        """Several at once; the answers in their order."""
        raw = self._answer(self.encode_batch_rpc_request(requests))
        return _in_order(json.loads(raw))


class AsyncInProcessProvider(AsyncJSONBaseProvider):
    """The same for asynchronous callers."""

    def __init__(self, answer: Callable[[bytes], Awaitable[bytes]]) -> None:
        super().__init__()
        self._answer = answer

    async def make_request(self, method: Any, params: Any) -> Any:
        """One request."""
        raw = await self._answer(self.encode_rpc_request(method, params))
        return self.decode_rpc_response(raw)

    async def make_batch_request(self, requests: list[tuple[Any, Any]]) -> Any:
        """Several at once; the answers in their order."""
        raw = await self._answer(self.encode_batch_rpc_request(requests))
        return _in_order(json.loads(raw))


class InProcessWeb3(Web3):
    """A client of an in-process chain; when called, another one."""

    def __init__(self, answer: Callable[[bytes], bytes], sender: bytes) -> None:
        super().__init__(InProcessProvider(answer))
        self._made_of = answer, sender
        self.eth.default_account = Web3.to_checksum_address(sender)

    def __call__(self) -> "InProcessWeb3":
        """Independent of this one: with a default account and middleware of its own."""
        return InProcessWeb3(*self._made_of)


def _in_order(answers: Any) -> Any:
    if isinstance(answers, dict):  # the batch as a whole was refused
        return answers
    return sorted(answers, key=lambda answer: int(answer["id"]))


SEND = "eth_sendTransaction"
GOSSIP_S = 2.0
"""For a node to hear of a transaction that another one was given. One that was given to
a validator just before its end may be lost: its nonce is the next one again."""

Submit = Callable[[Any], "Future[Any] | None"]
"""From a transaction's fields to the answer; None for an account that is not ours."""


class AccountSigner:
    """Signs and sends transactions for a network's accounts, also concurrently.

    Real nodes hold no keys, so clients must sign. web3.py's own middleware reads the
    next nonce and sends afterwards, so that concurrent threads or tasks use the same
    one. Here each account sends one transaction after another, whichever client and
    node they are for.
    """

    def __init__(self, accounts: "Sequence[LocalAccount]") -> None:
        self._accounts = list(accounts)
        self._threads = {
            account.address: ThreadPoolExecutor(1, "signer") for account in accounts
        }
        self._sent: dict[str, tuple[str, int]] = {}
        """To which node each account sent last, and its next nonce."""

    def middleware(
        self, url: str
    ) -> "Callable[[Web3 | AsyncWeb3[Any]], Web3Middleware]":
        """The middleware for a client of this node; it must be last, at layer 0."""
        node = Web3(HTTPProvider(url, PAST_PROXIES))
        build: Any = SignAndSendRawMiddlewareBuilder.build(self._accounts)
        send = partial(self._send, url, node, build(node))

        def submit(fields: Any) -> "Future[Any] | None":
            thread = self._threads.get(fields.get("from"))
            return None if thread is None else thread.submit(send, fields)

        return lambda client: _Sending(client, submit)

    def close(self) -> None:
        """Stop sending."""
        for thread in self._threads.values():
            thread.shutdown(wait=False, cancel_futures=True)

    def _send(self, url: str, node: Any, signing: Any, fields: Any) -> Any:
        """The node's answer, from the account's own thread."""
        if "nonce" in fields:
            return node.provider.make_request(
                *signing.request_processor(SEND, [fields])
            )
        sender = fields["from"]
        nonce = self._next_nonce(url, node, sender)
        signed = signing.request_processor(SEND, [{**fields, "nonce": nonce}])
        answer = node.provider.make_request(*signed)
        if "error" not in answer:
            self._sent[sender] = url, nonce + 1
        return answer

    def _next_nonce(self, url: str, node: Any, sender: str) -> int:
        def count() -> int:
            return int(node.eth.get_transaction_count(sender, "pending"))

        last_url, least = self._sent.get(sender, (url, 0))
        if last_url != url:
            with contextlib.suppress(TimeoutError):
                wait_until(lambda: count() >= least, "gossip", GOSSIP_S)
        return count()


class _Sending(Web3Middleware):
    """Lets `submit` answer for the accounts that it knows."""

    def __init__(self, client: "Web3 | AsyncWeb3[Any]", submit: Submit) -> None:
        super().__init__(client)
        self._submit = submit

    def wrap_make_request(self, make_request: Any) -> Any:
        """For a synchronous client."""

        def request(method: Any, params: Any) -> Any:
            sent = self._submit(params[0]) if method == SEND else None
            return make_request(method, params) if sent is None else sent.result()

        return request

    async def async_wrap_make_request(self, make_request: Any) -> Any:
        """For an asynchronous one."""

        async def request(method: Any, params: Any) -> Any:
            sent = self._submit(params[0]) if method == SEND else None
            if sent is None:
                return await make_request(method, params)
            return await asyncio.wrap_future(sent)

        return request
