"""Tests of the HTTP client, the retries and the audit against a scripted website."""

from collections import defaultdict
from contextlib import AsyncExitStack
from pathlib import Path
from textwrap import dedent, indent

import pytest
from aiohttp import web

from chandlery.bench.clients.interface import CustomerShard
from chandlery.bench.errors import BenchError
from chandlery.bench.harness.loading import load_workload
from chandlery.bench.harness.mistakes import WorkloadError
from chandlery.bench.load.factory import make_adapter
from chandlery.bench.results.descriptor import Endpoint, TargetDescriptor
from chandlery.workload import RequestError
from tests.bench.harness.files import perform, saved, serving, verdict_of

WORKLOAD = """
from asyncio import gather
from contextlib import suppress
from chandlery.workload import RequestError, ServiceWorkload, write

class Site(ServiceWorkload):
    headers = dict(Accept="text/html")
    memory = []

    async def setup_user(self, user):
        await user.post("/login", data=dict(name=user.id))
        user.headers["Authorization"] = "Bearer secret-of-" + user.id

    @write({options})
    async def note(self, user):
{method}

    async def read_back(self, service):
{read_back}
"""
WITH_KEY = 'await user.post("/notes", data={"key": user.key})'
WITH_ID = 'return (await user.put("/notes"))["id"]'
LIST = 'return await service.get("/notes")'
LOOK_UP = """
found = []
for id in service.ids:
    with suppress(RequestError):
        found.append(await service.get(f"/notes/{id}"))
return found
"""


class Website:
    """`script` holds what happens to the next requests, as in `"GET /page": [503]`."""

    def __init__(self, folder, stack):
        self.folder = folder
        self.stack = stack
        self.urls = []
        self.script = defaultdict(list)
        self.notes = []
        self.requests = []
        self.refused_host = None

    async def handle(self, request):
        form = await request.post()
        self.requests.append(request)
        script = self.script[f"{request.method} /{request.path.split('/')[1]}"]
        action = script.pop(0) if script else None
        if request.host == self.refused_host:
            action = 400
        if isinstance(action, int):
            return web.Response(status=action)
        if isinstance(action, dict):
            return web.json_response(action)
        if request.path == "/login":
            response = web.Response(status=302, headers={"Location": "page"})
            response.set_cookie("name", form["name"], httponly=True, max_age=3600)
            response.set_cookie("other", "1", path="/elsewhere")
            return response
        if request.path == "/logout":
            response = web.Response()
            response.del_cookie("name")
            return response
        if request.path == "/redirect":
            headers = {"Location": request.query["to"]}
            return web.Response(status=int(request.query["status"]), headers=headers)
        if request.path == "/add" and action != "lose":
            self.notes.append(request.query["key"])
        if request.path == "/echo":
            return web.Response(body=await request.read())
        if request.path == "/upload":
            with form["photo"].file as file:
                fields = [form.getall("tag"), form["photo"].filename, file.read().hex()]
            return web.json_response(fields)
        if not request.path.startswith("/notes"):
            return web.Response(text="café", charset="latin-1")
        if request.method == "GET":
            if wanted := request.path.partition("/notes/")[2]:
                is_stored = wanted in map(str, self.notes)
                return web.json_response(wanted, status=200 if is_stored else 404)
            return web.json_response(self.notes)
        id_ = form.get("key", len(self.notes) + 1)
        if action != "lose":
            self.notes.append(id_)
        if action == "hang up":
            request.transport.abort()
        if form:
            return web.Response(status=303, headers={"Location": "/page"})
        return web.json_response({"id": id_, "version": 1})

    async def adapter(self, method=WITH_KEY, read_back=LIST, options="", earlier=None):
        text = WORKLOAD.format(
            options=options,
            method=indent(dedent(method), " " * 8),
            read_back=indent(read_back, " " * 8),
        )
        return await self.set_up(text, earlier)

    async def set_up(self, text, earlier=None):
        endpoints = tuple(Endpoint(url, "http", url) for url in self.urls)
        descriptor = TargetDescriptor(
            "central", "by URL", endpoints, None, (), (), None, "", {}
        )
        workload = load_workload(saved(self.folder, text))
        adapter = make_adapter(descriptor, self.folder, "httptools", workload=workload)
        await adapter.open()
        self.stack.push_async_callback(adapter.close)
        self.setup = await adapter.setup(2, print, earlier)
        self.requests.clear()
        return adapter

    async def add_entrance(self):
        self.urls.append(await self.stack.enter_async_context(serving(self.handle)))


@pytest.fixture
async def site(tmp_path):
    async with AsyncExitStack() as stack:
        website = Website(tmp_path, stack)
        await website.add_entrance()
        yield website


@pytest.fixture
async def user(site):
    return (await site.adapter()).make_setup_user(1, is_write=True)


async def test_each_user_keeps_its_cookies_and_headers_in_another_generator(site):
    first = await site.adapter()
    second = await site.adapter(earlier=site.setup)
    await second.adopt_setup_result(site.setup, CustomerShard(1, 2))
    await perform(second, "note")
    assert site.requests[0].cookies == {"name": first.user_ids[1]}
    assert site.requests[0].headers["Authorization"].endswith(first.user_ids[1])


async def test_deleted_cookie_is_no_longer_sent(site, user):
    await user.get("/logout")
    await user.get("/page")
    assert not site.requests[-1].cookies
    assert user.cookies == {"other": "1"}


async def test_own_headers_replace_the_automatic_ones_whatever_their_case(site, user):
    own = {"accept": "a/b", "content-type": "c/d", "user-agent": "e", "cookie": "f=g"}
    await user.post("/echo", json={}, headers=own)
    for name, value in own.items():
        assert site.requests[-1].headers.getall(name) == [value]


async def test_bodies_keep_large_integers_files_and_character_sets(user):
    assert await user.post("/echo", [2**200 + 1]) == [2**200 + 1]
    files = {"photo": ("my photo.png", b"\x00\xff")}
    fields = await user.post("/upload", data={"tag": ["é", 2]}, files=files)
    assert fields == [["é", "2"], "my photo.png", "00ff"]
    page = await user.http.get("/redirect?status=301&to=/page")
    assert (page.status, page.path, page.text) == (200, "/page", "café")
    assert page.headers["content-type"].startswith("text/plain")


async def test_temporary_redirect_keeps_the_body_and_counts_as_one_write(user):
    assert (await user.http.post("/redirect?status=307&to=/echo", data="a")).text == "a"
    assert user.writes == 1


async def test_redirect_to_another_site_is_not_followed(site, user):
    async with serving(site.handle) as other:
        with pytest.raises(RequestError, match="another site"):
            await user.http.get("/redirect", params={"status": 302, "to": other})
    assert len(site.requests) == 1


async def test_form_is_not_resent_when_the_page_after_it_fails(site):
    adapter = await site.adapter()
    site.script.update({"POST /notes": ["lose"], "GET /page": [503, 503, 503]})
    record = await perform(adapter, "note")
    assert [request.method for request in site.requests] == [
        "POST",
        "GET",
        "GET",
        "GET",
    ]
    assert (await verdict_of(adapter, record)).lost == (record.reference,)


async def test_form_that_is_shown_again_is_not_acknowledged_with_expect(site):
    adapter = await site.adapter(WITH_KEY.replace("})", "}, expect=303)"))
    site.script["POST /notes"] = [200]
    verdict = await verdict_of(adapter, await perform(adapter, "note"))
    assert verdict.passes
    assert verdict.acknowledged_count == 0


@pytest.mark.parametrize(
    ("check", "is_lost"),
    [
        ("assert not reply", False),
        ('reply and reply["data"]["id"]', False),
        ('await user.get("/page"); assert not reply', True),
    ],
)
async def test_write_whose_response_fails_a_check_is_unknown(site, check, is_lost):
    adapter = await site.adapter(f"reply = {WITH_KEY}\n{check}")
    site.script["POST /notes"] = [{"data": None}]
    verdict = await verdict_of(adapter, await perform(adapter, "note"))
    assert len(verdict.lost) == is_lost
    assert len(verdict.in_doubt_and_not_stored) == (not is_lost)


@pytest.mark.parametrize("is_idempotent", [True, False])
async def test_unanswered_write_is_repeated_only_if_it_is_idempotent(
    site, is_idempotent
):
    adapter = await site.adapter(WITH_ID, options=f"idempotent={is_idempotent}")
    site.script["PUT /notes"] = [429, "hang up"]
    record = await perform(adapter, "note")
    verdict = await verdict_of(adapter, record)
    assert record.outcome == ("ok" if is_idempotent else "unknown")
    assert len(verdict.duplicated) == is_idempotent
    assert len(verdict.in_doubt_but_stored) == (not is_idempotent)
    assert ("idempotent=False" in str(verdict.findings)) == is_idempotent


async def test_request_that_only_mentions_the_key_is_not_reported_as_lost(site):
    adapter = await site.adapter(f'await user.post("/cart", [user.key])\n{WITH_KEY}')
    site.script["POST /notes"] = [422]
    verdict = await verdict_of(adapter, await perform(adapter, "note"))
    assert verdict.passes
    assert "POST /cart in note is not audited" in verdict.findings[0]


async def test_write_is_audited_if_a_concurrent_request_fails_first(site):
    adapter = await site.adapter(f'await gather(user.get("/a"), {WITH_KEY[6:]})')
    site.script.update({"GET /a": [404], "POST /notes": ["lose"]})
    assert (await verdict_of(adapter, await perform(adapter, "note"))).lost


async def test_operation_that_writes_with_a_get_is_audited_by_its_key(site):
    adapter = await site.adapter('await user.get("/add", params={"key": user.key})')
    site.script["GET /add"] = ["lose"]
    records = [await perform(adapter, "note") for _ in range(2)]
    verdict = await verdict_of(adapter, *records)
    assert (verdict.acknowledged_count, verdict.lost) == (2, (records[0].reference,))


async def test_one_operation_can_store_a_key_and_return_an_id(site):
    adapter = await site.adapter(f"{WITH_KEY}\n{WITH_ID}")
    site.script["PUT /notes"] = ["lose"]
    verdict = await verdict_of(adapter, await perform(adapter, "note"))
    assert verdict.acknowledged_count == 2
    assert [(k, w.request) for k, w in verdict.anomalies] == [("lost", "PUT /notes")]


async def test_lost_write_is_found_although_its_id_was_given_out_again(site):
    adapter = await site.adapter(WITH_ID, LOOK_UP)
    site.script["PUT /notes"] = ["lose"]
    records = [await perform(adapter, "note") for _ in range(2)]
    verdict = await verdict_of(adapter, *records)
    assert verdict.lost_operation_keys == [records[0].reference]


@pytest.mark.parametrize("statement", ["user.record_id(id)", "pass"])
async def test_computed_id_of_a_failed_operation_is_recorded_or_not_audited(
    site, statement
):
    method = f"""
        id = "n%d" % (await user.put("/notes"))["id"]
        {statement}
        await user.get("/notes/" + id[1:])
        return id
    """
    read_back = 'return ["n%d" % id for id in await service.get("/notes")]'
    adapter = await site.adapter(method, read_back)
    site.script["PUT /notes"] = ["lose"]
    verdict = await verdict_of(adapter, await perform(adapter, "note"))
    expected = (0, 1) if statement == "pass" else (1, 0)
    assert (len(verdict.lost), verdict.unidentified_count) == expected


@pytest.mark.parametrize("status", [404, 503])
async def test_write_that_only_one_read_misses_is_not_lost(site, status):
    adapter = await site.adapter(WITH_ID, LOOK_UP)
    record = await perform(adapter, "note")
    site.script["GET /notes"] = [status]
    assert (await verdict_of(adapter, record)).passes


@pytest.mark.parametrize(
    "script",
    [{"GET /notes": 503}, {"GET /notes": 401}, {"GET /notes": 404, "GET /health": 503}],
)
async def test_failing_target_is_not_audited_although_the_error_is_caught(site, script):
    adapter = await site.adapter(WITH_ID, LOOK_UP)
    record = await perform(adapter, "note")
    site.script.update({request: [status] * 50 for request, status in script.items()})
    with pytest.raises(BenchError, match=r"status (503|401)"):
        await verdict_of(adapter, record)


async def test_later_load_on_the_same_target_ignores_the_earlier_writes(site):
    await perform(await site.adapter(WITH_ID), "note")
    adapter = await site.adapter(WITH_ID, earlier=site.setup)
    verdict = await verdict_of(adapter, await perform(adapter, "note"))
    assert verdict.passes
    assert verdict.stored_count == 1


async def test_entrance_that_refuses_its_host_is_named_before_the_load(site):
    await site.add_entrance()
    await site.add_entrance()  # Neither of the two users prefers this one.
    site.refused_host = site.urls[2].removeprefix("http://")
    with pytest.raises(WorkloadError, match=f"{site.refused_host}.*ALLOWED_HOSTS"):
        await site.adapter()


async def test_read_back_from_memory_is_refused_if_other_generators_send_the_load(site):
    read_back = 'return [k for k in await service.get("/notes") if k in self.memory]'
    adapter = await site.adapter(f"{WITH_KEY}\nself.memory.append(user.key)", read_back)
    assert (await verdict_of(adapter, await perform(adapter, "note"))).passes
    with pytest.raises(WorkloadError, match=r"workload.py:\d+: .*in memory"):
        adapter.adopt({})


async def test_failed_read_back_does_not_show_its_credentials(site):
    read_back = (
        'service.headers["Authorization"] = "Bearer secret-of-admin"\n'
        f'assert not await service.get("/page"), service.headers\n{LIST}'
    )
    adapter = await site.adapter(read_back=read_back)
    site.script["GET /page"] = [{"error": "expired"}]
    with pytest.raises(BenchError, match=r"Bearer \*\*\*"):
        await verdict_of(adapter)


async def test_website_workload_of_the_guide_is_audited(site):
    posts = []

    async def blog(request):
        if request.path == "/api/posts":
            return web.json_response(posts)
        if request.method == "GET":
            page = web.Response(text="Sign out" if "name" in request.cookies else "")
            page.set_cookie("csrftoken", "token")
            return page
        assert request.headers["X-CSRFToken"] == "token"
        redirect = web.Response(status=302, headers={"Location": "/"})
        if request.path == "/login":
            redirect.set_cookie("name", (await request.post())["name"])
        else:
            posts.append({"id": len(posts) + 1})
            redirect.headers["Location"] = f"/posts/{len(posts)}"
        return redirect

    guide = (Path(__file__).parents[3] / "docs/workloads.md").read_text()
    code = guide.partition("## Websites")[2].split("```")[1].removeprefix("python")
    site.urls = [await site.stack.enter_async_context(serving(blog))]
    adapter = await site.set_up(f"from chandlery.workload import *{code}")
    records = [await perform(adapter, "publish") for _ in range(2)]
    dropped = posts.pop()
    verdict = await verdict_of(adapter, *records)
    assert verdict.acknowledged_count == 2
    assert verdict.lost == (str(dropped["id"]),)


async def test_error_does_not_show_a_users_credentials(site):
    adapter = await site.adapter(f"{WITH_KEY}\nassert not user.number, user.headers")
    record = await perform(adapter, "note", user=1)
    assert "Bearer ***" in record.attempts[-1].error


API_WORKLOAD = """
from chandlery.workload import ServiceWorkload, write

class Api(ServiceWorkload):
    async def setup(self, service):
        {}

    async def setup_user(self, user):
        await user.post("/login")

    @write
    async def note(self, user):
        await user.post("/notes", headers=dict(Authorization="Token t"))
"""


async def serve_api(site, accepts):
    async def api(request):
        site.requests.append(request)
        status = 200 if request.path != "/notes" or accepts(request) else 403
        response = web.json_response(request.headers.get("X-Token"), status=status)
        response.set_cookie("session", "s")
        return response

    site.urls = [await site.stack.enter_async_context(serving(api))]


@pytest.mark.parametrize("needs_cookie", [True, False])
async def test_cookies_are_sent_unless_the_workload_declares_otherwise(
    site, needs_cookie
):
    await serve_api(site, lambda request: bool(request.cookies) == needs_cookie)
    text = API_WORKLOAD.format("pass")
    with_cookies, without = text, f"{text}    keeps_cookies = False"
    right, wrong = (with_cookies, without) if needs_cookie else (without, with_cookies)
    assert (await perform(await site.set_up(right), "note")).outcome == "ok"
    with pytest.raises(WorkloadError, match="status 403"):
        await site.set_up(wrong)


@pytest.mark.parametrize(
    "statement",
    [
        'self.headers = {"X-Token": "long-secret"}',
        'self.headers["X-Token"] = "long-secret"',
        'Api.headers = {"X-Token": "long-secret"}',
    ],
)
async def test_headers_from_the_setup_reach_every_generator_and_no_message(
    site, statement
):
    await serve_api(site, lambda request: "X-Token" in request.headers)
    text = API_WORKLOAD.format(statement)
    await site.set_up(text)
    [notice] = site.setup.notices
    assert "self.headers goes with every request" in notice
    assert (await perform(await site.set_up(text, site.setup), "note")).outcome == "ok"
    with pytest.raises(WorkloadError, match="status 403"):
        await site.set_up(API_WORKLOAD.format("pass"))
    await serve_api(site, lambda request: False)
    with pytest.raises(WorkloadError, match=r'403: "\*\*\*"'):
        await site.set_up(text)


@pytest.mark.parametrize(
    ("hook", "statement"),
    [
        ("setup", 'self.headers = {name: "own" for name in self.users}'),
        ("setup", 'self.headers = {0: "own"}'),
        ("setup_user", 'self.headers = {"X-Token": "own"}'),
        ("setup_user", 'self.headers[user.id]["X-Token"] = "own"'),
    ],
)
async def test_headers_that_a_workload_keeps_for_single_users_are_not_sent(
    site, hook, statement
):
    await serve_api(site, lambda request: "own" not in request.headers.values())
    text = f"""{API_WORKLOAD.format("pass")}
    from collections import defaultdict
    headers = defaultdict(dict)

    async def {hook}(self, user):
        {statement}
"""
    assert (await perform(await site.set_up(text), "note")).outcome == "ok"
