"""Asks several nodes, of which some may be gone, behind, or lie.

    header = nodes.ask([("eth_getBlockByNumber", ["latest", False])], check)
    block = nodes.first(lambda ask: proven_block(ask))    # where it takes several steps

What proves a result comes from one node: it raises if the answers do not. Then the next
node is asked, and the one that answered wrongly is asked last from now on. A node that
does not have something is no liar: it may be behind.
"""

import logging
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import CancelledError, Future, as_completed
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

from chandlery.common.ethereum.rlp import RlpError
from chandlery.node.chain.proofs import NotAccepted, ProofInvalid
from chandlery.node.devchain.fork_client import Failure, OriginClient, Question
from chandlery.node.devchain.fork_settings import ForkSettings
from chandlery.node.execution.dev import RemoteFailed

T = TypeVar("T")
Ask = Callable[[Sequence[Question]], list[Any]]
"""Answers of one node, each of which is there."""

TIMEOUT_MS = 2_000
WRONG = (ProofInvalid, RlpError, ValueError, LookupError, TypeError)
"""What reading an answer raises that is not what it should be. No AttributeError: that
is a fault of ours, which must not be called a lie."""

log = logging.getLogger("chandlery.gateway")


class Absent(Exception):
    """The node does not have it, or does not tell."""


class Nodes:
    """The nodes, the preferred one first. Its methods block."""

    def __init__(self, urls: Sequence[str]) -> None:
        settings = [ForkSettings(url, timeout_ms=TIMEOUT_MS, retries=0) for url in urls]
        self._order = [OriginClient(one) for one in settings]
        self._turn = threading.Lock()
        self._silent: set[OriginClient] = set()

    def close(self) -> None:
        """Close all connections."""
        for client in self._order:
            client.close()

    def first(self, prove: Callable[[Ask], T]) -> T:
        """The result that the first node proves. Raises RemoteFailed, from NotAccepted
        where a node has shown a chain that went on without a quorum."""
        reason = "no node gives an answer that can be verified"
        unaccepted = None
        for client in tuple(self._order):
            try:
                return prove(partial(_told, client))
            except Absent as absence:
                reason = str(absence)
            except RemoteFailed as error:
                self._demote(client, str(error))
            except NotAccepted as error:
                unaccepted = error
                self._demote(client, "")
            except WRONG as error:
                log.error("%s answers falsely: %s", client.shown, error)
                self._demote(client, "")
        raise RemoteFailed(str(unaccepted or reason)) from unaccepted

    def ask(self, questions: Sequence[Question], check: Callable[[list[Any]], T]) -> T:
        """As `first`, for what one request proves."""
        return self.first(lambda ask: check(ask(questions)))

    def each(self, questions: Sequence[Question]) -> Iterator[list[Any]]:
        """What every node says, Failures included, as it comes. Who gave no answer the
        last time is asked, too, but not waited for: a paused node delays one request,
        not each."""
        asked = {client.begin(questions): client for client in tuple(self._order)}
        for future, client in asked.items():
            future.add_done_callback(partial(self._heard, client))
        awaited = {f for f, client in asked.items() if client not in self._silent}
        awaited = awaited or set(asked)
        for future in as_completed(asked):
            awaited.discard(future)
            with suppress(RemoteFailed, CancelledError):
                yield future.result()
            if not awaited:
                return

    def _heard(self, client: OriginClient, answer: "Future[list[Any]]") -> None:
        if answer.cancelled() or answer.exception() is not None:
            self._silent.add(client)
        else:
            self._silent.discard(client)

    def _demote(self, client: OriginClient, why: str) -> None:
        with self._turn:
            if len(self._order) > 1 and self._order[0] is client:
                self._order = [*self._order[1:], client]
                if why:
                    log.warning("%s; going on with %s", why, self._order[0].shown)


def _told(client: OriginClient, questions: Sequence[Question]) -> list[Any]:
    answers = client.ask(questions)
    for (method, _), answer in zip(questions, answers, strict=True):
        if isinstance(answer, Failure):
            raise Absent(answer.message)
        if answer is None:
            raise Absent(f"no node has what {method} was asked for")
    return answers
