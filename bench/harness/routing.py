"""Chooses the web server of each request of a workload, and records what happened.

A request names its server in a header, which the load balancer obeys and removes. The
application therefore sees the same requests as in any other run. The load balancer's
response says which server really got the request, and only that counts as evidence.
"""

import asyncio
import hashlib
from collections import Counter, defaultdict, deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from copy import copy
from dataclasses import dataclass, replace
from enum import Enum, auto
from urllib.parse import unquote, unquote_plus

from chandlery.bench.clients.http import RequestFailed
from chandlery.bench.clients.web import (
    FORM_CONTENT_TYPE,
    ClientState,
    Response,
    WebClient,
    WebRequest,
)
from chandlery.bench.results.exchanges import Masker, RequestRecord, find_secret_fields
from chandlery.bench.results.samples import OperationRecord
from chandlery.common.ports import SERVER_HEADER

LOGGED_REQUESTS_MAX = 4000
LOGGED_BODY_LENGTH_MAX = 32_768
SINGLED_OUT_WRITES_MAX = 16
"""Number of an operation's writes that each get a run of `ONE_WRITE_THERE`."""
REPLAY_TIMEOUT_S = 30.0
WebSender = Callable[[WebRequest, ClientState, bool, int], Awaitable[Response]]
Redactor = Callable[[str], str]


class Pattern(Enum):
    """How the requests of one operation are spread over two servers, here and there."""

    SAME = auto()
    """All requests stay here."""
    OTHER = auto()
    """The server changes after every `number` requests."""
    WRITES_THERE = auto()
    """Reads stay here, and writes go there, past any cache of the reads."""
    ONE_WRITE_THERE = auto()
    """Only the write with the index `number` goes there."""
    BALANCED = auto()
    """The load balancer chooses."""


@dataclass(frozen=True, slots=True)
class Plan:
    """A pattern, and the index of the server that is here."""

    pattern: Pattern
    home: int = 0
    number: int = 1

    def goes_there(self, index: int, write_index: int | None) -> bool:
        """Return whether an operation's request with this index leaves the home."""
        match self.pattern:
            case Pattern.OTHER:
                return index // self.number % 2 == 1
            case Pattern.WRITES_THERE:
                return write_index is not None
            case Pattern.ONE_WRITE_THERE:
                return write_index == self.number
        return False


@dataclass(slots=True, eq=False)
class RoutedRun:
    """One run of an operation. Setups and read-backs have no `operation`."""

    operation: str = ""
    session: int | None = None
    user: int | None = None
    is_write_operation: bool = False
    public_words: tuple[str, ...] = ()
    plan: Plan | None = None
    request_count: int = 0
    write_count: int = 0
    latest: Exchange | None = None


@dataclass(slots=True, eq=False, repr=False)
class Exchange:
    """A request as it was sent, with its secrets. `state` has its cookies."""

    run: RoutedRun
    index: int
    request: WebRequest
    state: ClientState
    is_write: bool
    chosen_server: str
    server: str = ""
    status: int | None = None
    location: str = ""
    text: str = "the request timed out"
    """The response's body, or why there is none."""
    sets_cookie: bool = False

    @property
    def sent_text(self) -> str:
        """The request's path and the beginning of its body."""
        body = (self.request.body or b"")[:LOGGED_BODY_LENGTH_MAX]
        text = body.decode(errors="replace")
        if self.request.content_type == FORM_CONTENT_TYPE:
            text = unquote_plus(text)
        return f"{unquote(self.request.path)} {text}"


@dataclass(slots=True)
class _OperationShape:
    """The most requests and writes that a run of an operation has sent."""

    requests: int = 0
    writes: int = 0
    runs: int = 0


_chosen_plan: ContextVar[Plan | None] = ContextVar("chosen_plan", default=None)


class RequestRouter:
    """Sends a workload's requests to the web servers with these names, of which there
    are one or two. By default, successive runs of an operation follow all of its plans.
    """

    def __init__(self, client: WebClient, servers: Sequence[str]) -> None:
        self._client = client
        self.servers = tuple(servers)
        self.only_server: str | None = None
        """If it is set, every request goes to this server, whatever its plan."""
        self.log: deque[Exchange] = deque(maxlen=LOGGED_REQUESTS_MAX)
        """The workload's latest requests, in the order in which they were sent."""
        self.responses_by_server = Counter[str]()
        """The number of responses with a status below 500."""
        self._shapes: dict[str, _OperationShape] = defaultdict(_OperationShape)

    @contextmanager
    def following(self, plan: Plan) -> Iterator[None]:
        """Use one plan for the operations that this task and its new tasks start."""
        token = _chosen_plan.set(plan)
        try:
            yield
        finally:
            _chosen_plan.reset(token)

    def plans_for(self, operation: str, home: int) -> list[Plan]:
        """Return the plans that matter for an operation, judging by its runs so far.
        Any two of its requests reach different servers in at least one of them.
        """
        shape = self._shapes[operation]
        plans = [Plan(Pattern.SAME, home)]
        if 0 < shape.writes < shape.requests:
            plans.append(Plan(Pattern.WRITES_THERE, home))
        # Any two indices differ in some binary digit.
        digits = max(0, shape.requests - 1).bit_length()
        plans += [Plan(Pattern.OTHER, home, 2**digit) for digit in range(digits)]
        if shape.writes > 1:
            writes = range(min(shape.writes, SINGLED_OUT_WRITES_MAX))
            plans += [Plan(Pattern.ONE_WRITE_THERE, home, index) for index in writes]
        return plans

    async def send(
        self,
        run: RoutedRun,
        request: WebRequest,
        state: ClientState,
        is_write: bool,
        entrance: int,
    ) -> Response:
        """Send the next request of a run. The rest is as in `WebClient.send`."""
        latest = run.latest
        if latest is not None and latest.request is request:
            # A repeated request does most harm on a server that has not seen it.
            index = latest.index
            server = latest.chosen_server and self._other_than(latest.chosen_server)
        else:
            index = run.request_count
            server = self._choose_server(run, is_write)
        server = self.only_server or server
        run.latest = exchange = Exchange(
            run, index, request, copy(state), is_write, server
        )
        self.log.append(exchange)
        try:
            response = await self._send(exchange, state, entrance)
        finally:
            exchange.text = exchange.text[:LOGGED_BODY_LENGTH_MAX]
        if response.status < 500 and exchange.server:
            self.responses_by_server[exchange.server] += 1
        return response

    async def replay(
        self, read: Exchange, server: str, *, closes_connection: bool = False
    ) -> Exchange:
        """Send a read again, with the cookies that it had. The user's own cookies stay
        as they are, and the request is not logged.
        """
        # A validator such as an ETag may be valid on one server only.
        headers = {
            name: value
            for name, value in read.request.headers.items()
            if not name.lower().startswith("if-")
        }
        if closes_connection:
            headers["Connection"] = "close"
        request = replace(read.request, headers=headers)
        exchange = Exchange(read.run, read.index, request, read.state, False, server)
        try:
            async with asyncio.timeout(REPLAY_TIMEOUT_S):
                await self._send(exchange, copy(read.state), 0)
        except RequestFailed, TimeoutError:
            pass  # The exchange has no status, and its text says why.
        return exchange

    def _other_than(self, server: str) -> str:
        return self.servers[(self.servers.index(server) + 1) % len(self.servers)]

    def _choose_server(self, run: RoutedRun, is_write: bool) -> str:
        """Count a run's next request, and return its server, or "" for any."""
        shape = self._shapes[run.operation]
        if run.plan is None:
            turn, home = divmod(shape.runs, len(self.servers))
            plans = self.plans_for(run.operation, home)
            run.plan = _chosen_plan.get() or plans[turn % len(plans)]
            shape.runs += 1
        # An operation that writes without any write request does so with a GET.
        may_write = is_write or (run.is_write_operation and not shape.writes)
        goes_there = run.plan.goes_there(
            run.request_count, run.write_count if may_write else None
        )
        run.request_count += 1
        run.write_count += is_write
        shape.requests = max(shape.requests, run.request_count)
        shape.writes = max(shape.writes, run.write_count)
        if run.plan.pattern is Pattern.BALANCED:
            return ""
        home_server = self.servers[run.plan.home % len(self.servers)]
        return self._other_than(home_server) if goes_there else home_server

    async def _send(
        self, exchange: Exchange, state: ClientState, entrance: int
    ) -> Response:
        request = exchange.request
        if len(self.servers) == 1:
            exchange.server = self.servers[0]  # There may be no load balancer.
        else:
            headers = {
                **request.headers,
                SERVER_HEADER: exchange.chosen_server or "any",
            }
            request = replace(request, headers=headers)
        try:
            response = await self._client.send(
                request, state, exchange.is_write, entrance
            )
        except RequestFailed as failure:
            exchange.text = str(failure)
            raise
        if (server := response.headers.get(SERVER_HEADER)) in self.servers:
            exchange.server = str(server)
        exchange.status = response.status
        exchange.location = response.headers.get("Location", "")
        exchange.sets_cookie = "Set-Cookie" in response.headers
        exchange.text = _body_text(response)
        return response

    def records_of(
        self, operation: OperationRecord, redact: Redactor
    ) -> list[RequestRecord]:
        """Return the requests of one run of an operation, if the log still has them."""
        own = [one for one in self.log if one.run.session == operation.session]
        mask = self.masker(redact)
        return [record_exchange(one, mask) for one in own]

    def records_before(
        self, status: int | None, redact: Redactor
    ) -> list[RequestRecord]:
        """Return the requests of the latest run that got this status, or any status if
        it is None. They show how a setup came to fail.
        """
        runs = [one.run for one in self.log if status in (None, one.status)][-1:]
        mask = self.masker(redact)
        return [record_exchange(one, mask) for one in self.log if one.run in runs]

    def masker(self, redact: Redactor) -> Masker:
        """Return a masker that also knows the passwords that the workload has sent."""
        secrets = {s for one in self.log for s in find_secret_fields(one.sent_text)}
        public = {word for one in self.log for word in one.run.public_words}
        return Masker(redact, secrets, public)


def record_exchange(exchange: Exchange, mask: Masker, about: str = "") -> RequestRecord:
    """Return an exchange without its secrets. The excerpt shows the word `about`."""
    if exchange.location and 300 <= (exchange.status or 0) < 400:
        # Redaction would hide the whole path of an absolute URL.
        excerpt = "redirect to " + mask.excerpt(exchange.location.rpartition("//")[2])
    else:
        excerpt = mask.excerpt(exchange.text, about)
    url = mask.excerpt(unquote(exchange.request.path))
    server = exchange.server if exchange.status else exchange.chosen_server
    return RequestRecord(server, exchange.request.method, url, exchange.status, excerpt)


def _body_text(response: Response) -> str:
    """Return a response's text. A binary body is described by its size and checksum."""
    body = response._body
    if body is None:
        return "(a body that is too large to read)"
    text = response.text
    if "\0" in text or text.count("\ufffd") > len(text) / 20:
        checksum = int.from_bytes(hashlib.sha256(body).digest()[:3])
        return f"({len(body)} bytes of binary data, checksum {checksum})"
    return text
