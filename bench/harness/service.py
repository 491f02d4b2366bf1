"""Workloads for an HTTP service."""

import asyncio
import re
import secrets
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import cached_property, partial
from http import HTTPStatus
from os import PathLike
from typing import Any, ClassVar
from urllib.parse import unquote, unquote_to_bytes

from chandlery.bench.clients.http import JsonResponse, RequestFailed
from chandlery.bench.clients.interface import (
    Operation,
    ProgressCallback,
    RequestError,
    SetupResult,
)
from chandlery.bench.clients.service import HEALTH_PATH, ServiceClient
from chandlery.bench.clients.web import (
    FORM_CONTENT_TYPE,
    ClientState,
    Response,
    WebRequest,
)
from chandlery.bench.harness.adapter import (
    NO_USER_CODE,
    SETUP_CONCURRENCY,
    SETUP_RETRY_POLICY,
    SETUP_TIMEOUT_S,
    WorkloadAdapter,
)
from chandlery.bench.harness.database import expect_database_use
from chandlery.bench.harness.definition import Workload
from chandlery.bench.harness.deletions import name_deleted_by, record_name
from chandlery.bench.harness.http import (
    REDIRECTS_AFTER_WRITE,
    REDIRECTS_MAX,
    REDIRECTS_OF_REQUEST,
    SAFE_METHODS,
    Headers,
    RequestRules,
    Requests,
    StatusError,
    are_valid_headers,
    describe_route,
    redirect_error,
)
from chandlery.bench.harness.ids import IdLocator, parse_ids
from chandlery.bench.harness.invariants import check_invariants, query_violations
from chandlery.bench.harness.keys import (
    REQUEST_NUMBER_SEPARATOR,
    find_key_suffixes,
    normalize_reference,
)
from chandlery.bench.harness.matching import SentOperation
from chandlery.bench.harness.mistakes import UserCode, WorkloadError
from chandlery.bench.harness.query import (
    database_url_from_environment,
    has_query,
    query_primary,
)
from chandlery.bench.harness.repeats import WriteRepeater
from chandlery.bench.harness.routing import (
    Pattern,
    Plan,
    RequestRouter,
    RoutedRun,
    WebSender,
)
from chandlery.bench.harness.service_files import ServiceFiles
from chandlery.bench.harness.settings import is_duration, read_declarations
from chandlery.bench.harness.user import TIMEOUT_RESULT, Sender, User
from chandlery.bench.results.samples import (
    AuditSnapshot,
    InvariantResult,
    RequestOutcome,
    WriteRecord,
)
from chandlery.bench.workload.profile import WRITE_OPERATION_KIND
from chandlery.common.redaction import redact_url, redact_urls_in_text
from chandlery.common.service_variables import remove_secrets, secret_values

IDEMPOTENCY_HEADER = "Idempotency-Key"
SECRET_HEADER_PATTERN = re.compile(
    "auth|key|token|secret|cookie|password", re.IGNORECASE
)
SECRET_LENGTH_TO_REDACT_MIN = 8
SETUP_BATCH_S = 2.0
"""Seconds of work that concurrent `setup_user` calls may queue at a service. Logins
hash passwords slowly on purpose, and too many would exceed a load balancer's timeout.
"""
SERVICE_CLIENT_NUMBER = -1
"""Stands for `setup` and `read_back` among the users' numbers."""
REFUSED_HOST_STATUSES = (
    HTTPStatus.BAD_REQUEST,
    HTTPStatus.FORBIDDEN,
    HTTPStatus.MISDIRECTED_REQUEST,
)


class _ServiceRequests(Requests):
    """Sends requests to the entrances of the adapter's service."""

    _adapter: ServiceWorkloadAdapter
    _entrance: int | None = None
    _has_ended = False

    @cached_property
    def _routed_run(self) -> RoutedRun:
        # A setup may read the files that the service wrote on the first server.
        return RoutedRun(plan=Plan(Pattern.SAME))

    async def _attempt(
        self,
        request: WebRequest,
        rules: RequestRules,
        is_write: bool,
        home: int,
        attempt: int,
    ) -> Response:
        """Send a request once, by the failover rule. Raises RequestError."""
        self._adapter.apply_workload_headers()
        send = partial(self._send_to_entrance, request, rules, is_write)
        endpoints = self._adapter.client.endpoints
        try:
            if self._entrance is not None:
                return await send(self._entrance)
            return await endpoints.send_with_failover(home, attempt, send)
        except RequestFailed as failure:
            raise RequestError(failure.as_attempt_result(is_write)) from None

    async def _send_to_entrance(
        self, request: WebRequest, rules: RequestRules, is_write: bool, entrance: int
    ) -> Response:
        adapter = self._adapter
        client = adapter.client
        state = self._client_state
        for _ in range(REDIRECTS_MAX):
            response = await self._exchange(request, is_write, entrance)
            has_moved = response.status in REDIRECTS_OF_REQUEST
            if not (has_moved and rules.follows_redirects):
                break
            path = self._redirect_path(request, response)
            request = replace(request, path=path, is_redirected=True)
        if response.status < 500:
            client.endpoints.record_activity(entrance)
        if rules.accepts(request, response):
            return response
        own_secrets = [*_find_secrets(request.headers.items()), *_state_secrets(state)]
        code = replace(adapter.code, secrets=[*adapter.code.secrets, *own_secrets])
        error = StatusError(request, response, is_write, code.redact)
        if entrance:
            url = redact_url(client.endpoints.urls[entrance])
            text = f"{error}, at the entrance {url}"
            if response.status in REFUSED_HOST_STATUSES:
                text += (
                    "; the service must accept every entrance's address as its Host "
                    "(in Django, set ALLOWED_HOSTS), and share its sessions"
                )
            error.args = (text,)
        raise error

    async def _exchange(
        self, request: WebRequest, is_write: bool, entrance: int
    ) -> Response:
        """Send a request, with the user's cookies if the workload keeps them."""
        adapter = self._adapter
        send: WebSender = adapter.client.web_client.send
        if adapter.router is not None:
            send = partial(adapter.router.send, self._routed_run)
        state = self._client_state
        if not adapter.workload.keeps_cookies:
            state = ClientState(state.headers)
        return await send(request, state, is_write, entrance)

    def _redirect_path(self, request: WebRequest, response: Response) -> str:
        shared = self._adapter.apply_workload_headers()
        headers = {**shared, **self.headers, **request.headers}
        host = {name.lower(): value for name, value in headers.items()}.get("host", "")
        path = self._adapter.client.web_client.redirect_path(response, host)
        if path is None:
            # Following it would send the load and the user's headers to a third party.
            raise redirect_error(
                request,
                "redirects to another site; to accept that, pass allow_redirects=False "
                f"and expect={response.status}",
            )
        return path


class Service(_ServiceRequests):
    """The service, as `setup` and `read_back` see it. Its requests are not measured."""

    def __init__(self, adapter: ServiceWorkloadAdapter) -> None:
        self._adapter = adapter

    @property
    def keys(self) -> Sequence[str]:
        """The keys that writes have sent, for a read-back that looks each one up."""
        return self._adapter.keys

    @property
    def ids(self) -> Sequence[str | int]:
        """The ids that writes have returned, in all load generators."""
        return self._adapter.ids

    @property
    def _client_state(self) -> ClientState:
        return self._adapter.client_states[SERVICE_CLIENT_NUMBER]

    async def _send_request(self, request: WebRequest, rules: RequestRules) -> Response:
        return await self._send_once(request, rules, 1)

    async def _send_once(
        self, request: WebRequest, rules: RequestRules, attempt: int
    ) -> Response:
        is_write = request.method not in SAFE_METHODS
        try:
            async with asyncio.timeout(SETUP_TIMEOUT_S):
                return await self._attempt(request, rules, is_write, 0, attempt)
        except TimeoutError:
            raise RequestError(TIMEOUT_RESULT, "no response arrived in time") from None


class _ReadBackService(Service):
    """The service during a read-back. It remembers a failed request, because a workload
    that catches the error would make a stored write look lost.
    """

    failure: RequestError | None = None

    async def _send_request(self, request: WebRequest, rules: RequestRules) -> Response:
        adapter = self._adapter
        attempt = 0
        while self.failure is None:
            attempt += 1
            try:
                return await self._send_once(request, rules, attempt)
            except RequestError as error:
                if error.status and not error.answer.retryable:
                    if adapter.is_checking:
                        adapter.statuses_of_missing_records.add(error.status)
                    if error.status in adapter.statuses_of_missing_records:
                        raise
                is_last = attempt == SETUP_RETRY_POLICY.attempts_max
                if (
                    is_last
                    or error.answer is TIMEOUT_RESULT
                    or not error.answer.retryable
                ):
                    self.failure = error
                    raise
                pause_s = error.retry_after_s or SETUP_RETRY_POLICY.backoff_ms / 1000
                await asyncio.sleep(min(pause_s, SETUP_TIMEOUT_S))
        raise RequestError(self.failure.answer, str(self.failure), self.failure.status)


class ServiceUser(User, _ServiceRequests):
    """A simulated user of the service, with its own cookies and headers. The requests
    of a write carry `key` in the header `Idempotency-Key`, with `-part2`, `-part3` and
    so on after the first one.
    """

    _adapter: ServiceWorkloadAdapter
    _used_key_count = 0
    _names_to_delete: Sequence[str] = ()

    @property
    def _client_state(self) -> ClientState:
        return self._adapter.client_states[self.number]

    @cached_property
    def _routed_run(self) -> RoutedRun:
        operation = self.operation
        return RoutedRun(
            operation.step.operation,
            operation.session.number,
            self.number,
            self._is_write_operation,
            public_words=(self.key, self.id),
        )

    @cached_property
    def _acknowledged(self) -> list[tuple[WriteRecord, Response]]:
        return []

    @cached_property
    def _repeatable(self) -> list[tuple[WriteRecord, Sender[Response]]]:
        return []

    @cached_property
    def _unchecked_writes(self) -> list[WriteRecord]:
        """The latest writes, whose responses the workload may yet find to be refusals.
        It accepts them by sending another request.
        """
        return []

    def record_id(self, record_id: str | int) -> None:
        """Give the audit the id of the record that the latest write created. Unlike a
        returned id, this always counts if the operation fails later.
        """
        if not self._acknowledged or not (ids := parse_ids(record_id)):
            raise ValueError("record_id needs a str or int, after a successful write")
        write, _ = self._acknowledged[-1]
        write.ids += ids

    def will_delete(self, *references: str | int) -> None:
        """Tell the audit that the next write request deletes the records with these
        keys or ids. A `DELETE` of a record's own URL needs no such call.
        """
        if not self._is_write_operation:
            raise ValueError("only a @write can delete records")
        self._names_to_delete = [*self._names_to_delete, *map(record_name, references)]

    async def send(
        self,
        method: str,
        path: str,
        body: object = None,
        headers: Headers = None,
        expected_key: bytes = b"",
    ) -> JsonResponse:
        """Send a request as it is, and return the response whatever its status."""
        operation = self.operation
        adapter = self._adapter
        self.requests += 1
        if adapter.code.files:
            headers = {**adapter.apply_workload_headers(), **(headers or {})}
        endpoint = await adapter.preferred_endpoint(operation.session.customer)
        try:
            return await adapter.client.request(
                endpoint,
                operation.attempt_number,
                method,
                path,
                body,
                headers,
                is_write=self._is_write_operation,
                expected_key=expected_key,
            )
        except RequestFailed as failure:
            raise RequestError(
                failure.as_attempt_result(self._is_write_operation)
            ) from None

    async def _send_request(self, request: WebRequest, rules: RequestRules) -> Response:
        self.requests += 1
        self._unchecked_writes.clear()
        home = await self._adapter.preferred_endpoint(self.operation.session.customer)
        if self._is_write_operation and request.method not in SAFE_METHODS:
            return await self._send_write(request, rules, home)
        send = partial(self._attempt, request, rules, False, home)
        return await self._retry(send)

    async def _send_write(
        self, request: WebRequest, rules: RequestRules, home: int
    ) -> Response:
        write = WriteRecord(describe_route(request))
        write.url_deletes = name_deleted_by(request.method, request.path)
        write.deletes = list(self._names_to_delete)
        self._names_to_delete = ()
        write.content_suffixes = find_key_suffixes(
            self.operation.idempotency_key, _searchable_content(request)
        )
        self._used_key_count += 1
        number = self._used_key_count
        if IDEMPOTENCY_HEADER.lower() not in map(str.lower, request.headers):
            suffix = f"{REQUEST_NUMBER_SEPARATOR}{number}" if number > 1 else ""
            write.header_suffix = suffix
            headers = {IDEMPOTENCY_HEADER: self.key + suffix, **request.headers}
            request = replace(request, headers=headers)
        is_idempotent = rules.is_idempotent
        if is_idempotent is None:
            definition = self._adapter.operations.get(self.operation.step.operation)
            is_idempotent = definition is None or definition.is_idempotent
        send = partial(self._attempt, request, rules, True, home)
        repeater = self._adapter.repeater
        send_first = partial(repeater.send_first, write, send) if repeater else send
        try:
            response = await self._write(write, send_first, is_idempotent)
        except RequestError:
            if not write.unanswered and number == self._used_key_count:
                self._used_key_count -= 1  # The refused request has left its key free.
            raise
        if response.status >= 300 and response.status not in REDIRECTS_AFTER_WRITE:
            # The workload expects this refusal, but it acknowledges nothing.
            self._expected_refusals += 1
            if not 400 <= response.status < 500:
                write.unanswered += 1
            write.outcome = "unknown" if write.unanswered else "failed"
            return response
        self.writes += 1
        write.is_deferred = response.status == HTTPStatus.ACCEPTED
        self._acknowledged.append((write, response))
        if response._body and rules.expect is None and not self._has_ended:
            self._unchecked_writes.append(write)
        if repeater is not None:
            locator = self._adapter.id_locators[self.operation.step.operation]
            find_ids = partial(locator.locate, write.request)
            await repeater.repeat(write, is_idempotent, response, send, find_ids)
        elif is_idempotent and self._adapter.is_checking:
            self._repeatable.append((write, send))
        return response

    def _on_method_end(self, result: object) -> None:
        adapter = self._adapter
        name = self.operation.step.operation
        has_ids = adapter.is_checking or name in adapter.audit_rules.id_operations
        if not (has_ids and self._acknowledged):
            return
        locator = adapter.id_locators[name]
        if ids := parse_ids(result):
            locator.assign(ids, self._acknowledged)
            return
        for write, response in self._acknowledged:
            write.ids = write.ids or locator.locate(write.request, response)

    def _on_failed_check(self) -> None:
        # Forms and GraphQL refuse a write in the body of a 2xx response.
        for write in self._unchecked_writes:
            if not write.ids:
                write.outcome = RequestOutcome.UNKNOWN
                write.unanswered += 1

    async def _repeat_write(self, write: WriteRecord) -> list[str] | None:
        send = next((send for sent, send in self._repeatable if sent is write), None)
        if send is None:
            return None
        try:
            async with asyncio.timeout(SETUP_TIMEOUT_S):
                response = await send(1)
        except RequestError, TimeoutError:
            return []  # Refusing a repeat is safe if the read-back shows no new record.
        name = self.operation.step.operation
        if name not in self._adapter.audit_rules.id_operations:
            return []
        ids = self._adapter.id_locators[name].locate(write.request, response)
        return [normalize_reference(id_) for id_ in ids]


def _searchable_content(request: WebRequest) -> bytes:
    """Return all parts of a request in which the workload may have put its key."""
    body = request.body or b""
    if request.content_type == FORM_CONTENT_TYPE:
        body = unquote_to_bytes(body.replace(b"+", b" "))
    texts = [unquote(request.path.replace("/", " ")), *request.headers.values()]
    return " ".join(texts).encode() + b" " + body


def _find_secrets(headers: Iterable[tuple[str, str]]) -> list[str]:
    return [
        word
        for name, value in headers
        if SECRET_HEADER_PATTERN.search(str(name)) and name != IDEMPOTENCY_HEADER
        for word in str(value).split()
        if len(word) >= SECRET_LENGTH_TO_REDACT_MIN
    ]


def _state_secrets(state: ClientState) -> list[str]:
    cookies = [("Cookie", cookie.value) for cookie in state.jar]
    return _find_secrets([*state.headers.items(), *cookies])


class ServiceWorkload(Workload[Service, ServiceUser]):
    """An application's operations on an HTTP service."""

    name = ""
    """The application's name in reports. The default is the name of the file."""
    command = ""
    """The command that starts one server of the service, in the workload's folder. It
    gets `HOST`, `PORT` and `DATABASE_URL` in its environment. A service that is given
    by URL needs no command.
    """
    env: ClassVar[Mapping[str, str | float | PathLike[str]]] = {}
    """Environment variables for `command`, `prepare` and `worker`. Numbers and paths
    become text. Variables such as `$PGHOST` are expanded in the values and commands.
    """
    prepare = ""
    """A command that prepares the empty database, such as by running migrations. It
    runs once, and every target starts with a copy of the resulting database.
    """
    prepare_timeout_s: float = 600
    """Seconds that `prepare` may take."""
    worker = ""
    """The command of a background worker. One copy runs on each web server."""
    migrate: str | None = None
    """The command with which the check upgrades a database that has data to a new
    version. The default is `prepare`, if that version has its own folder.
    """
    job_timeout_s: float = 30.0
    """Seconds that the check waits for a background job, also after a fault."""
    per_server_tables: ClassVar[Sequence[str]] = ()
    """Tables that each server writes on purpose, such as a log of heartbeats."""
    shared_folders: ClassVar[Sequence[str | PathLike[str]] | None] = None
    """The folders that all web servers share, as on a network file system. With this
    list, even an empty one, each has its own disk in every scenario, as in the check.
    """
    health_path = HEALTH_PATH
    """The path of the health checks. Any status below 500 counts as healthy."""
    headers: Mapping[str, str] = {}
    """Headers for every request of every user. `setup` may add some."""
    keeps_cookies: bool = True
    """Set this to False for an API that refuses requests with a session cookie."""
    read_back: Any
    """An SQL query with one column, or an `async def read_back(self, service)`. It
    returns the key or id of every applied write, as often as it was applied.
    """
    invariants: ClassVar[Mapping[str, str]] = {}
    """SQL queries by name, each of which selects the rows that violate a rule, such as
    a counter that differs from its records. Every audit fails if one returns a row.
    """
    write_delay_s: float = 30.0
    """Seconds that the audit waits for a write that was answered with 202, or for any
    write if there is a `worker`. The wait starts anew whenever a missing write arrives.
    The check lets web servers disagree for ten seconds, or for this long if that is
    longer and the workload sets this attribute or has a `worker`.
    """


class ServiceWorkloadAdapter(WorkloadAdapter):
    """Runs a `ServiceWorkload` against one service."""

    reads = "server"
    user_type = ServiceUser
    workload: ServiceWorkload
    repeater: WriteRepeater | None = None
    """If it is set, it repeats writes instead of the check before the load."""
    router: RequestRouter | None = None
    """If it is set, it chooses the web server of each request, and records it."""

    def __init__(
        self,
        workload: ServiceWorkload,
        client: ServiceClient,
        code: UserCode = NO_USER_CODE,
        database_dsn: str = "",
        files: ServiceFiles | None = None,
    ) -> None:
        """`database_dsn` names the database that the service was given, and `files` the
        copy of the workload's folder in which it runs, if any.
        """
        self._files = files
        self._credentials = _find_secrets(workload.headers.items())
        super().__init__(workload, replace(code, secrets=self._credentials))
        self._initial_headers = dict(workload.headers)
        self._initial_class_headers = dict(type(workload).headers)
        if "headers" not in vars(workload) and isinstance(workload.headers, dict):
            # Without a copy, a token from `setup` would also go to the next target.
            workload.headers = workload.headers.copy()
        self._setup_headers: dict[str, str] = {}
        self._is_in_workload_setup = False
        self.may_read_one_page = not has_query(workload)
        self.client = client
        self.entrance_count = len(client.endpoints.urls)
        self.is_private = bool(database_dsn)
        self._database_dsn = database_dsn
        self.is_checking = False
        """Whether the check before the load is running."""
        self.client_states: dict[int, ClientState] = defaultdict(ClientState)
        self.id_locators: dict[str, IdLocator] = defaultdict(IdLocator)
        self.statuses_of_missing_records: set[int] = {
            HTTPStatus.NOT_FOUND,
            HTTPStatus.GONE,
        }
        """The errors that a read-back may catch, with those seen before the load."""
        self._declared = read_declarations(type(workload))
        self.invariants: Mapping[str, str] = self._declared.values.get("invariants", {})
        self.latest_errors: dict[tuple[str, str | None], StatusError] = {}
        """The latest error with each status, by operation and recorded error."""

    async def open(self) -> None:
        """Connect to the service."""
        await self.client.open()

    async def close(self) -> None:
        """Close all connections."""
        await self.client.close()

    def observations(self) -> list[dict[str, Any]]:
        """Return the hits of the edge caches, if there are any."""
        return self.client.edge_hits.observations()

    def target(self) -> Service:
        """Return the argument of the workload's `setup` and `read_back`."""
        return Service(self)

    async def create_users(self, count: int, progress: ProgressCallback) -> list[str]:
        """Return names that a service which outlives the trial has not seen before."""
        run_id = secrets.token_hex(4)
        return [f"user-{run_id}-{number}" for number in range(count)]

    async def setup(
        self, users: int, progress: ProgressCallback, earlier: SetupResult | None = None
    ) -> SetupResult:
        """Run the workload's setup and the check before the load."""
        if earlier is None and has_query(self.workload):
            # A missing database is reported before anything is written.
            with self.code.add_location_to_errors(self.workload.read_back):
                await self._query("SELECT 1")
        async with self._files.shown_in_folder() if self._files else nullcontext():
            return await super().setup(users, progress, earlier)

    async def _run_workload_setup(self) -> None:
        self._is_in_workload_setup = True
        await super()._run_workload_setup()
        self.apply_workload_headers()
        self._is_in_workload_setup = False
        if self._setup_headers.items() - self._initial_headers.items():
            self.notices.append(
                "what setup has put into self.headers goes with every request of every "
                "user; for the requests of setup and read_back alone, use "
                "service.headers"
            )
        headers = self.workload.headers
        if headers and not self._are_shared_headers(headers):
            self.audit_rules.findings.append(
                "what setup has put into self.headers is not sent by itself, because "
                "it does not map header names to ASCII strings without line breaks"
            )

    def apply_workload_headers(self) -> Mapping[str, str]:
        """Pass the headers that `setup` has set on the workload or on its class to the
        client, and return all of the workload's headers. Later changes do not count,
        because they are made for one user.
        """
        if self._is_in_workload_setup:
            workload = self.workload
            self._setup_headers = {
                # An earlier setup may have changed the class in this process only.
                **self._initial_headers,
                **self._changed_headers(type(workload), self._initial_class_headers),
                **self._changed_headers(workload, self._initial_headers),
            }
        if self._setup_headers != self.client.web_client.added_headers:
            self._credentials += _find_secrets(self._setup_headers.items())
            self.client.web_client.added_headers = self._setup_headers
        return self._initial_headers | self._setup_headers

    def _changed_headers(
        self, owner: Any, initial: Mapping[str, str]
    ) -> dict[str, str]:
        if not self._are_shared_headers(owner.headers):
            return {}
        return {
            name: value
            for name, value in owner.headers.items()
            if value != initial.get(name)
        }

    def _are_shared_headers(self, headers: Any) -> bool:
        """Tell headers from a collection of each user's headers or tokens, which the
        workload passes to its requests itself.
        """
        return are_valid_headers(headers) and headers.keys().isdisjoint(self.user_ids)

    def write_delay_s(self, operations: Sequence[SentOperation]) -> float:
        """Return the seconds that the service may take to store acknowledged writes."""
        worker = type(self.workload).worker
        has_worker = isinstance(worker, str) and bool(worker)
        is_deferred = any(w.is_deferred for op in operations for w in op.writes)
        if not (has_worker or is_deferred):
            return 0.0
        delay_s = self.workload.write_delay_s
        return delay_s if is_duration(delay_s) else ServiceWorkload.write_delay_s

    def _setup_batch_size(self, first_user_s: float) -> int:
        if first_user_s * SETUP_CONCURRENCY <= SETUP_BATCH_S:
            return SETUP_CONCURRENCY
        return max(1, int(SETUP_BATCH_S / first_user_s))

    async def check_before_load(self, progress: ProgressCallback) -> None:
        """Try the workload, and verify that the service uses its database."""
        self.is_checking = True
        if self._database_dsn:
            kinds = {operation.kind for operation in self.operations.values()}
            async with expect_database_use(
                self._database_dsn,
                WRITE_OPERATION_KIND in kinds,
                self.audit_rules.findings,
            ):
                await super().check_before_load(progress)
        else:
            await super().check_before_load(progress)
        self.is_checking = False
        # A faulty query ends the run now. A violation is the audit's to report.
        with self.code.add_location_to_errors(type(self.workload)):
            await self._check_invariants(delay_s=None)

    async def audit(self) -> AuditSnapshot:
        """Look for this trial's writes, and check the workload's invariants."""
        async with self._files.shown_to_audit() if self._files else nullcontext():
            audit = await super().audit()
        delay_s = self.write_delay_s(self._sent or ())
        return replace(audit, invariants=await self._check_invariants(delay_s))

    async def _check_invariants(
        self, delay_s: float | None
    ) -> tuple[InvariantResult, ...]:
        async def query(name: str) -> list[str]:
            dsn = self._database_dsn or database_url_from_environment("an invariant")
            return await query_violations(dsn, name, self.invariants[name])

        return await check_invariants(self.invariants, query, self.redact, delay_s)

    def redact(self, text: str) -> str:
        """Return a text without the secrets of the workload and of its users."""
        return redact_urls_in_text(remove_secrets(text, self.known_secrets()))

    def known_secrets(self) -> list[str]:
        """Return the secrets in `env` and in all clients' headers and cookies."""
        known = [*secret_values(self._declared.values["env"]), *self.code.secrets]
        for state in self.client_states.values():
            known += _state_secrets(state)
        return known

    def _on_request_error(self, operation: Operation, error: RequestError) -> None:
        if isinstance(error, StatusError):
            self.latest_errors[operation.step.operation, error.answer.error] = error

    def state_for_load_generators(self) -> dict[str, Any]:
        """Return the attributes that `adopt_setup_result` sets in other generators."""
        return super().state_for_load_generators() | {
            "client_states": self.client_states,
            "id_locators": self.id_locators,
            "_setup_headers": self._setup_headers,
            "statuses_of_missing_records": self.statuses_of_missing_records,
        }

    def _user_secrets(self, user: User) -> list[str]:
        return _state_secrets(self.client_states[user.number])

    async def _query(self, query: str) -> list[object]:
        dsn = self._database_dsn or database_url_from_environment()
        return await query_primary(dsn, query)

    async def _call_read_back(self) -> object:
        if has_query(self.workload):
            return await self._query(str(self.workload.read_back))
        service = _ReadBackService(self)
        try:
            stored = await self.workload.read_back(service)
        except Exception as error:
            # The run stores this message, and the read-back may just have signed in.
            credentials = [*self.code.secrets, *_state_secrets(service._client_state)]
            code = replace(self.code, secrets=credentials)
            message = code.describe_error(error, self.workload.read_back)
            raise WorkloadError(message) from None
        if service.failure is not None:
            raise service.failure
        return stored

    async def require_healthy_target(self) -> None:
        """Raise BenchError unless the service passes its health check."""
        await _ReadBackService(self).get(self.workload.health_path, expect=range(500))

    async def preferred_endpoint(self, customer: int) -> int:
        """Return the index of the entrance that a user prefers."""
        return self.client.preferred_endpoint(customer)
