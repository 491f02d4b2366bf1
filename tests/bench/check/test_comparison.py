"""Tests of the comparison of two web servers, with workloads that assert nothing."""

import gzip
import json
from functools import partial
from itertools import count
from random import Random

import pytest
from aiohttp import web

from chandlery.bench.check.processes import compare_processes
from chandlery.bench.check.servers import compare_servers, patience_for
from tests.bench.check.two_servers import Server, routed_service
from tests.bench.harness.files import perform

CREATE = """
@write
async def create(self, user):
    await user.post("/notes", json={"key": user.key})
"""
EDIT = """
@write
async def edit(self, user):
    await user.post("/notes", json={"key": user.key})
    await user.http.get(f"/notes/{user.key}")
    for _ in range(PAGE_VIEWS):
        await user.http.get("/about")
    await user.put(f"/notes/{user.key}", json={"text": "edited"})
"""
LIKE = """
@write
async def like(self, user):
    await user.post("/notes", json={"key": user.key})
    await user.http.get(f"/notes/{user.key}")
    await user.post(f"/notes/{user.key}/likes")
"""


def reading(path):
    name = path.strip("/")
    return f"@read\nasync def {name}(self, user):\n    await user.http.get({path!r})\n"


def editing(page_views=1):
    return EDIT.replace("PAGE_VIEWS", str(page_views))


EVERYTHING = editing() + LIKE + "".join(map(reading, ["/notes", "/count", "/me"]))


async def compare(folder, operations, server_type, **options):
    async with routed_service(folder, operations, server_type, **options) as adapter:
        run = partial(perform, adapter)
        names = list(adapter.operations)
        return await compare_servers(
            adapter.router, names, run, adapter.redact, patience_s=0
        )


class StaleCache(Server):
    """A write clears only the cache of the server that gets it."""

    def read(self, request):
        key = request.path, request.cookies.get("session", "") * (request.path == "/me")
        if key not in self.memory:
            self.memory[key] = super().read(request)
        return self.memory[key]

    async def write(self, request):
        self.invalidate(request.path.removesuffix("/likes"))
        return await super().write(request)

    def invalidate(self, path):
        for stale in (path, "/notes", "/count"):
            self.memory.pop((stale, ""), None)


class SessionsInMemory(Server):
    def __init__(self, name, database):
        super().__init__(name, database)
        self.sessions = {}


class RedirectsToLogin(SessionsInMemory):
    def render(self, request, document):
        if document == {"menu": "Sign in"}:
            return web.Response(status=302, headers={"Location": "/about"})
        return super().render(request, document)


class LocalFiles(Server):
    """The text of a note is on the local disk, and a missing file shows as empty."""

    def read(self, request):
        document = super().read(request)
        if "text" in document:
            document["text"] = self.memory.get(request.path, "")
        return document

    async def write(self, request):
        if request.method == "PUT":
            self.memory[request.path] = (await request.json())["text"]
        return await super().write(request)


class NoisyPages(Server):
    """Its pages have all that differs between the responses of healthy servers."""

    def __init__(self, name, database):
        super().__init__(name, database)
        self.random = Random(name)
        self.clock = database.setdefault("clock", count())
        self.served = count(1000 * int(name[-1]))

    def render(self, request, document):
        random = self.random
        tick = next(self.clock)
        number = int(self.name[-1])
        menu = ["<li>home</li>", "<li>help</li>", "<li>news</li>"]
        letters = "".join(random.choices("abcXYZ019+/", k=random.randrange(2, 40)))
        fields = "".join(f'<td class="{k}">{v}</td>' for k, v in document.items())
        page = f"""<html><meta name="csrf-token" content="{letters}">
            <link href="/app.css?v={171234 + number}">
            <ul>{"".join(menu[:: 3 - 2 * number])}
            </ul><table>{fields}</table><p>Tip: {random.choice(["save", "share"])}</p>
            <p>It is 12:{tick // 90:02}, or minute {tick // 45} and second {tick // 3}.
            <p>Visitor {tick}, request {next(self.served)},
            id {random.getrandbits(32):x}
            <p>Queries: {random.choice([1, 1, 1, 2])}. Side {"AB"[tick % 2]} today.
            <footer>Served by {self.name} ({["alpha", "beta"][number - 1]}), worker
            {number} on 127.0.0.1:{8000 + number} in {number} ms</footer></html>"""
        response = web.Response(
            body=gzip.compress(page.encode()),
            content_type="text/html",
            headers={"Content-Encoding": "gzip", "ETag": f'"{self.name}"'},
        )
        response.set_cookie("visit", letters)
        return response


class BinaryPages(Server):
    def render(self, request, document):
        return web.Response(body=gzip.compress(json.dumps(document).encode(), mtime=0))


class SharedInvalidation(Server):
    """It caches correctly, and its cache keeps the time and id of the rendering."""

    def read(self, request):
        document = super().read(request)
        key = request.path, json.dumps(document)
        tick = next(self.database.setdefault("clock", count()))
        stamps = {
            "at": f"2027-01-04T08:{tick // 60:02}:{tick % 60:02}Z",
            "unix": 1_800_000_000 + tick,
            "id": f"{Random(tick).getrandbits(64):016x}",
        }
        return self.memory.setdefault(key, document | stamps)

    async def write(self, request):
        self.memory.clear()
        return await super().write(request)


class ExpiringCache(StaleCache):
    """An entry expires after it has been served three times."""

    def read(self, request):
        self.memory[request.path] = self.memory.get(request.path, 0) + 1
        if self.memory[request.path] % 3 == 0:
            self.invalidate(request.path)
        return super().read(request)


class RateLimited(Server):
    """One server refuses some reads."""

    def render(self, request, document):
        self.memory["reads"] = reads = self.memory.get("reads", 0) + 1
        if self.name == "app2" and self.is_refused(reads):
            return web.Response(status=429, text=f"slow down, {self.name}")
        return super().render(request, document)

    def is_refused(self, reads):
        return reads % 17 == 0


class OneTimeLinks(Server):
    def read(self, request):
        used = self.database.setdefault("used", set())
        if request.path.startswith("/notes/") and request.path in used:
            return None
        used.add(request.path)
        return super().read(request)


def mixed(*server_types):
    return type("Mixed", server_types, {})


@pytest.mark.parametrize(
    "server_type",
    [
        Server,
        NoisyPages,
        BinaryPages,
        SharedInvalidation,
        ExpiringCache,
        RateLimited,
        OneTimeLinks,
    ],
)
async def test_correct_service_is_compared_and_not_accused(tmp_path, server_type):
    result = await compare(tmp_path, EVERYTHING, server_type)
    assert (result.differences, result.not_tested) == ([], "")
    assert result.compared_reads >= 6
    assert ("was ignored" in "".join(result.notes)) == (server_type is NoisyPages)


@pytest.mark.parametrize("pages", [Server, NoisyPages])
@pytest.mark.parametrize(
    ("defect", "operations", "route"),
    [
        pytest.param(StaleCache, editing(), "/notes/*", id="edited text"),
        pytest.param(StaleCache, LIKE, "/notes/*", id="number in a record"),
        pytest.param(StaleCache, CREATE + reading("/notes"), "/notes", id="list"),
        pytest.param(StaleCache, CREATE + reading("/count"), "/count", id="total"),
        pytest.param(SessionsInMemory, reading("/me"), "/me", id="session"),
        pytest.param(LocalFiles, editing(), "/notes/*", id="file"),
    ],
)
async def test_defect_is_found_among_noise(tmp_path, pages, defect, operations, route):
    [difference] = (
        await compare(tmp_path, operations, mixed(defect, pages))
    ).differences
    assert (difference.route, difference.kind) == (f"GET {route}", "content")
    first, second = difference.requests
    assert (first.server, second.server) == ("app1", "app2")
    assert first.url == second.url
    assert first.excerpt != second.excerpt


@pytest.mark.parametrize("page_views", [0, 2, 5])
async def test_stale_cache_is_found_whatever_the_number_of_requests(
    tmp_path, page_views
):
    result = await compare(tmp_path, editing(page_views), StaleCache)
    [difference] = result.differences
    texts = {json.loads(request.excerpt)["text"] for request in difference.requests}
    assert (difference.operation, texts) == ("edit", {"draft", "edited"})


NEWEST = """
@write
async def create(self, user):
    await user.post("/notes", json={"key": user.key})
    user.state["note"] = user.key
@write
async def edit(self, user):
    await user.put(f"/notes/{user.state['note']}", json={"text": user.key[-9:]})
@read
async def show(self, user):
    await user.get(f"/notes/{user.state['note']}")
async def setup_user(self, user):
    await self.create(user)
"""


class CreationClearsAllCaches(StaleCache):
    async def write(self, request):
        caches = self.database.setdefault("caches", {})
        caches[self.name] = self.memory
        for memory in caches.values() if request.method == "POST" else ():
            memory.clear()
        return await super().write(request)


@pytest.mark.parametrize("defect", [StaleCache, CreationClearsAllCaches])
async def test_edit_of_the_newest_record_meets_filled_caches(tmp_path, defect):
    [difference] = (await compare(tmp_path, NEWEST, defect)).differences
    assert difference.operation == "show"


class RandomChoice(Server):
    def read(self, request):
        random = self.database.setdefault("random", Random(1))
        return {"featured": random.choice(list(self.notes)[:3] or [""])}


class ShowsProcessId(Server):
    """After a restart, only one process is up."""

    def read(self, request):
        ids = self.database.setdefault("process ids", count(100))
        pid = self.memory.setdefault("pid", next(ids))
        return {"process": pid}


async def compare_three_processes(folder, operations, process_type):
    servers = {}

    class Forked(Server):
        def __init__(self, name, database):
            super().__init__(name, database)
            self.random = Random(name)
            self.processes = [process_type(name, database) for _ in range(3)]
            servers[name] = self

        async def handle(self, request):
            return await self.random.choice(self.processes).handle(request)

    async def restart(name):
        server = servers[name]
        count = 1 if process_type is ShowsProcessId else 3
        server.processes = [process_type(name, server.database) for _ in range(count)]

    async with routed_service(folder, operations, Forked) as adapter:
        for name in [*adapter.operations] * 8:
            await perform(adapter, name, 0)
        return await compare_processes(adapter.router, restart, adapter.redact, 0)


@pytest.mark.parametrize("pages", [Server, NoisyPages])
@pytest.mark.parametrize("path", ["/notes", "/count"])
async def test_cache_in_each_process_is_found(tmp_path, path, pages):
    [difference] = await compare_three_processes(
        tmp_path, CREATE + reading(path), mixed(StaleCache, pages)
    )
    first, second = difference.requests
    assert (first.server, first.url) == (second.server, second.url)
    assert first.excerpt != second.excerpt


@pytest.mark.parametrize(
    "process_type", [NoisyPages, SharedInvalidation, RandomChoice, ShowsProcessId]
)
async def test_correct_processes_are_not_accused(tmp_path, process_type):
    operations = CREATE + reading("/notes")
    assert await compare_three_processes(tmp_path, operations, process_type) == []


async def test_stale_binary_body_is_found(tmp_path):
    result = await compare(tmp_path, editing(), mixed(StaleCache, BinaryPages))
    assert "binary data" in result.differences[0].requests[0].excerpt


async def test_redirect_to_the_login_page_is_a_difference_in_status(tmp_path):
    [difference] = (
        await compare(tmp_path, reading("/me"), RedirectsToLogin)
    ).differences
    assert (difference.kind, {r.status for r in difference.requests}) == (
        "status",
        {200, 302},
    )


async def test_get_request_that_is_an_operations_write_is_not_sent_again(tmp_path):
    keys = []

    class WritesOnGet(Server):
        def read(self, request):
            keys.append(request.query["key"])
            return {}

    operation = CREATE.replace('post("/notes", json', 'get("/add", params')
    result = await compare(tmp_path, operation, WritesOnGet)
    assert len(keys) == len(set(keys)) > 2
    assert "no read" in result.not_tested
    assert not result.is_undecided


async def test_comparison_with_a_server_that_is_down_is_undecided(tmp_path):
    result = await compare(tmp_path, editing(), StaleCache, down=["app2"])
    assert (result.differences, result.compared_reads) == ([], 0)
    assert "edit did not reach both" in result.not_tested
    assert result.is_undecided


async def test_comparison_under_a_strict_rate_limit_is_undecided(tmp_path):
    class Exhausted(RateLimited):
        def is_refused(self, reads):
            return True

    result = await compare(tmp_path, reading("/count"), Exhausted)
    assert (result.differences, result.is_undecided) == ([], True)
    assert "rate limit" in result.not_tested


@pytest.mark.parametrize(
    ("declaration", "patience_s"),
    [("", 10), ("write_delay_s = 30.0", 30), ("write_delay_s = 1", 10)],
)
async def test_declared_write_delay_extends_the_patience(
    tmp_path, declaration, patience_s
):
    async with routed_service(tmp_path, declaration + CREATE) as adapter:
        assert patience_for(adapter) == patience_s
