"""Runs one member of the etcd cluster in which Patroni keeps its leader lease.

A member without data has forgotten its votes, so it must not simply start. It asks the
others first, and meanwhile tells them that it is empty:

- If all members are empty, the first one founds a new store with a random token, so
  that etcd never mixes it with an earlier store. The others read the token from their
  names in its member list. Patroni then elects the database node with the newest data
  (see `patroni_election`).
- If the store has seen this member run, the others remove it and add it as a new one.
  That needs a majority of them.

A member's data is deleted if a majority runs without listing it, because it belongs to
an earlier store, or to a member that was replaced while its disk was missing. A member
with data therefore also waits, until too few others are left to form such a majority.

Source: etcd documentation, "Runtime reconfiguration"; etcdserver/api/etcdhttp/peer.go;
wal/wal.go (Create).
"""

import asyncio
import re
import secrets
import shutil
import signal
import ssl
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

import aiohttp
from aiohttp import web

from chandlery.central_baseline.servers.binaries import (
    ETCD,
    ThirdPartyServer,
    read_executable_version,
)
from chandlery.central_baseline.servers.etcd_identity import CERTIFICATE_FILE, KEY_FILE
from chandlery.common.durable_files import rename_durably
from chandlery.common.processes.children import Command, ProcessStartError
from chandlery.common.processes.component import CommandRunner

STORE_FOLDER = "lease-store"
START_TIMEOUT_S = 90.0
"""A member is ready only once a majority of the members runs."""
REQUEST_TIMEOUT_S = 3.0
POLL_INTERVAL_S = 0.1
ELECTION_TIMEOUT_MS = 500
"""A new leader of etcd restarts every lease, so its election prolongs a failover."""
MULTI_REGION_ELECTION_TIMEOUT_MS = 1000
ENVIRONMENT = {"NO_PROXY": "*"}
UNDECIDED_VERSIONS = ("not_decided", "3.0.0")
"""A new store reports these until its leader has reached every member. Patroni would
choose an API that the server does not have.
"""
VARINT = rb"[\x80-\xff]*[\x00-\x7f]"
WAL_METADATA = re.compile(
    rb"\x08\x01\x10%b\x1a.\x08(%b)\x10(%b)" % (VARINT, VARINT, VARINT), re.DOTALL
)
"""The protobuf record of type 1 in a log file's header, with a `StoredIdentity`."""
WAL_HEADER_BYTES = 128
REQUEST_ERRORS = (aiohttp.ClientError, TimeoutError)

MemberRecord = dict[str, Any]
"""What the store knows of a member. Only one that has run has `clientURLs`."""


@dataclass(frozen=True)
class Member:
    """The name and the addresses of one member."""

    name: str
    host: str
    client_port: int
    peer_port: int
    # The port at which the others reach `peer_port`, if the benchmark emulates sites.
    relay_port: int | None = None

    @property
    def client_url(self) -> str:
        return f"https://{self.host}:{self.client_port}"

    @property
    def peer_url(self) -> str:
        return f"https://{self.host}:{self.relay_port or self.peer_port}"

    @property
    def member_list_url(self) -> str:
        """Unlike the client port, the peer port responds without a majority."""
        return f"https://{self.host}:{self.peer_port}/members"

    def find_in(self, records: list[MemberRecord]) -> MemberRecord | None:
        return next((one for one in records if self.peer_url in one["peerURLs"]), None)

    def has_run_in(self, records: list[MemberRecord]) -> bool:
        return bool((self.find_in(records) or {}).get("clientURLs"))


@dataclass(frozen=True)
class MemberConfig:
    """The settings of the member `own`, which is one of `members`."""

    own: Member
    members: tuple[Member, ...]
    listen_host: str
    data_dir: Path
    identity_dir: Path
    spans_regions: bool = False

    @property
    def others(self) -> list[Member]:
        return [member for member in self.members if member != self.own]

    def options(self, etcd: Path) -> list[str]:
        """Return the options for this executable, except for those of
        `Membership.wait_for_place`.
        """
        own = self.own
        is_old = read_executable_version(etcd).startswith(("3.4.", "3.5."))
        options = {
            "name": own.name,
            "data-dir": self.data_dir,
            "listen-client-urls": f"https://{self.listen_host}:{own.client_port}",
            "advertise-client-urls": own.client_url,
            "listen-peer-urls": f"https://{self.listen_host}:{own.peer_port}",
            "initial-advertise-peer-urls": own.peer_url,
            "election-timeout": MULTI_REGION_ELECTION_TIMEOUT_MS
            if self.spans_regions
            else ELECTION_TIMEOUT_MS,
            # A member that returns from a partition does not depose the leader.
            "pre-vote": "true",
            # The check refuses changes until all members have been connected for 5 s.
            "strict-reconfig-check": "false",
            # Patroni writes every second, which would fill the storage quota.
            "auto-compaction-retention": "1h",
            # A peer proves itself with the key. Its packets may come from another
            # address than the one in the certificate, as a pod's do.
            f"{'experimental-' * is_old}peer-skip-client-san-verification": "true",
            "logger": "zap",
            "log-outputs": "stderr",
            "log-level": "error",
        }
        for prefix in ("", "peer-"):
            options |= {
                f"{prefix}client-cert-auth": "true",
                f"{prefix}trusted-ca-file": self.identity_dir / CERTIFICATE_FILE,
                f"{prefix}cert-file": self.identity_dir / CERTIFICATE_FILE,
                f"{prefix}key-file": self.identity_dir / KEY_FILE,
            }
        return [f"--{name}={value}" for name, value in options.items()]


class StoredIdentity(NamedTuple):
    """The ids of the member that has written a log, and of its store."""

    member: int
    store: int


def read_identity(data_dir: Path) -> StoredIdentity | None:
    """Return whose log a directory has, or None if it has no readable one."""
    for log in sorted(data_dir.glob("member/wal/*.wal")):
        with log.open("rb") as file:
            if match := WAL_METADATA.search(file.read(WAL_HEADER_BYTES)):
                return StoredIdentity(*map(_decode_varint, match.groups()))
    return None


def _decode_varint(data: bytes) -> int:
    return sum((byte & 0x7F) << 7 * index for index, byte in enumerate(data))


def delete_member_data(data_dir: Path) -> None:
    """Delete a member's data, if any. If that is interrupted, no log remains."""
    for log in data_dir.glob("member/wal"):
        rename_durably(log, log.with_name("discarded"))
    if data_dir.exists():
        shutil.rmtree(data_dir)


class _NotYet(Exception):
    """The member must wait. The message says for what."""


class Membership:
    """Reads and changes the list of members, on behalf of one of them."""

    def __init__(self, config: MemberConfig) -> None:
        self._config = config
        self._client_tls = self._tls_context(ssl.PROTOCOL_TLS_CLIENT)

    def _tls_context(self, protocol: int) -> ssl.SSLContext:
        folder = self._config.identity_dir
        context = ssl.SSLContext(protocol)
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(folder / CERTIFICATE_FILE)
        context.load_cert_chain(folder / CERTIFICATE_FILE, folder / KEY_FILE)
        return context

    async def wait_for_place(self, timeout_s: float = START_TIMEOUT_S) -> list[str]:
        """Return the options with which the member may start, once it may. Raises
        ProcessStartError.
        """
        deadline_s = time.monotonic() + timeout_s
        async with self._saying_that_it_waits():
            while True:
                try:
                    if await self._may_keep_data():
                        return []  # etcd takes the members from its log.
                    await asyncio.to_thread(delete_member_data, self._config.data_dir)
                    return await self._find_place()
                except _NotYet as reason:
                    if time.monotonic() > deadline_s:
                        raise ProcessStartError(
                            f"{self._config.own.name} has no copy of the lease store "
                            f"that it may use, and {reason}. If most copies are lost, "
                            f"stop all members, delete the directory {STORE_FOLDER} of "
                            "each, and start them again; it holds no orders"
                        ) from None
                await asyncio.sleep(POLL_INTERVAL_S)

    async def _may_keep_data(self) -> bool:
        if (identity := read_identity(self._config.data_dir)) is None:
            return False
        views = await self._views_without(identity)
        half = len(self._config.members) / 2
        if sum(map(bool, views)) <= half < len(views):
            raise _NotYet("too few members confirm its data")
        return len(views) <= half

    async def _views_without(self, own: StoredIdentity) -> list[list[MemberRecord]]:
        """Return the lists that lack this member, and [] for each that may yet."""
        views = await self._ask_others(own.store)
        return [
            view
            for view in views
            if view is not None and all(record["id"] != own.member for record in view)
        ]

    async def is_denied(self) -> bool:
        """Return whether a running member does not list the owner of this one's data.
        If it has none, return whether one knows that it had some.
        """
        if identity := read_identity(self._config.data_dir):
            return any(await self._views_without(identity))
        views = await self._ask_others()
        return any(self._config.own.has_run_in(view or []) for view in views)

    @asynccontextmanager
    async def _saying_that_it_waits(self) -> AsyncIterator[None]:
        async def answer(request: web.BaseRequest) -> web.Response:
            own = read_identity(self._config.data_dir)
            agrees = own is None or request.query.get("store") == str(own.store)
            return web.json_response(None if agrees else [])

        loop = asyncio.get_running_loop()
        server = await loop.create_server(
            web.Server(answer, access_log=None),
            self._config.listen_host,
            self._config.own.peer_port,
            ssl=self._tls_context(ssl.PROTOCOL_TLS_SERVER),
        )
        try:
            yield
        finally:
            # asyncio leaks a connection that it has accepted in the last iteration
            # before `close`. No other may remain either, as etcd's peers would use it.
            for listener in server.sockets:
                loop.remove_reader(listener)
            await asyncio.sleep(0)
            server.close()
            server.abort_clients()
            await server.wait_closed()

    async def _find_place(self) -> list[str]:
        own, others = self._config.own, self._config.others
        answers = await self._ask_others()
        if own == self._config.members[0] and all(one is None for one in answers):
            return self._founding_options(secrets.token_hex(8))
        views = {one: view for one, view in zip(others, answers, strict=True) if view}
        if not views:
            raise _NotYet("not all other members respond")
        records = [own.find_in(view) or {} for view in views.values()]
        if all(one.get("name") and not one.get("clientURLs") for one in records):
            # The others have just founded the store.
            return self._founding_options(records[0]["name"].partition("@")[2])
        for member, view in views.items():
            try:
                return await self._join(member, view)
            except REQUEST_ERRORS:
                continue  # Another member may belong to a majority.
        raise _NotYet("no majority of the members admits it")

    async def _ask_others(self, store: int = 0) -> list[list[MemberRecord] | None]:
        """Return each other member's list. It is None for one that waits with no data
        or with that of `store`, and [] for one that has other data or does not respond.
        """

        async def ask(member: Member) -> Any:
            try:
                return await self._request(f"{member.member_list_url}?store={store}")
            except REQUEST_ERRORS:
                return []

        return list(await asyncio.gather(*map(ask, self._config.others)))

    async def _join(self, helper: Member, records: list[MemberRecord]) -> list[str]:
        own, members = self._config.own, self._config.members
        # etcd refuses to start if the list has changed since the member was added.
        for earlier in members[: members.index(own)]:
            if not earlier.has_run_in(records):
                raise _NotYet(f"{earlier.name} must join first")
        if (record := own.find_in(records)) is not None:
            await self._change(helper, "remove", {"ID": str(record["id"])})
        added = await self._change(helper, "add", {"peerURLs": [own.peer_url]})
        names = {member.peer_url: member.name for member in members}
        ids = {one["peerURLs"][0]: one["ID"] for one in added["members"]}
        cluster = ",".join(f"{names.get(url, ids[url])}={url}" for url in ids)
        return [f"--initial-cluster={cluster}", "--initial-cluster-state=existing"]

    def _founding_options(self, token: str) -> list[str]:
        own, members = self._config.own, self._config.members
        cluster = ",".join(f"{one.name}@{token}={one.peer_url}" for one in members)
        return [
            f"--name={own.name}@{token}",
            f"--initial-cluster={cluster}",
            f"--initial-cluster-token={token}",
        ]

    async def is_serving(self) -> bool:
        """Return whether the member and a majority can answer a request. The first
        member also removes those that the shop has given up, which count as failed.
        """
        url = self._config.own.client_url
        try:
            await self._request(f"{url}/v3/kv/range", {"key": "AA=="})
            version = await self._request(f"{url}/version")
            if self._config.own == self._config.members[0]:
                await self._remove_surplus_members()
        except REQUEST_ERRORS:
            return False
        return version["etcdcluster"] not in UNDECIDED_VERSIONS

    async def _remove_surplus_members(self) -> None:
        own = self._config.own
        urls = {member.peer_url for member in self._config.members}
        for record in await self._request(own.member_list_url):
            if urls.isdisjoint(record["peerURLs"]):
                await self._change(own, "remove", {"ID": str(record["id"])})

    async def _change(self, helper: Member, action: str, body: object) -> Any:
        url = f"{helper.client_url}/v3/cluster/member/{action}"
        return await self._request(url, body)

    async def _request(self, url: str, body: object = None) -> Any:
        async with aiohttp.request(
            "GET" if body is None else "POST",
            url,
            json=body,
            ssl=self._client_tls,
            timeout=aiohttp.ClientTimeout(total=REQUEST_TIMEOUT_S),
            raise_for_status=True,
        ) as response:
            return await response.json()


class EtcdServer(ThirdPartyServer):
    """The member on a database node. It starts before that node's Patroni."""

    name = "etcd"
    program = ETCD
    # On SIGTERM, a leader waits for a successor. Whatever it has confirmed is on disk.
    quit_signal = signal.SIGKILL
    start_timeout_s = START_TIMEOUT_S

    def __init__(
        self,
        config: MemberConfig,
        log: Path,
        prepare_node: Callable[[CommandRunner], Awaitable[None]],
    ) -> None:
        """`prepare_node` creates the node's directory, with the certificate."""
        own = config.own
        super().__init__(config.data_dir, log, f"{own.host}:{own.client_port}")
        self._config = config
        self._prepare_node = prepare_node
        self._cluster_options: list[str] = []

    async def prepare(self, run: CommandRunner) -> None:
        await self._prepare_node(run)
        self._membership = Membership(self._config)
        self._cluster_options = await self._membership.wait_for_place()

    def command(self) -> Command:
        options = *self._config.options(self.executable), *self._cluster_options
        return replace(self.build_command(*options), env=ENVIRONMENT)

    async def is_worth_restarting(self) -> bool:
        """etcd exits when it learns that it has been replaced, or that it has run
        before. The others cannot tell `prepare` so until they have replayed their logs.
        """
        return await self._membership.is_denied()

    async def is_ready(self) -> bool:
        return await self._membership.is_serving()
