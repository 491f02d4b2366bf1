"""Two web servers of a small application, behind a load balancer, in one process."""

from collections import Counter
from contextlib import asynccontextmanager
from itertools import cycle
from textwrap import dedent, indent

from aiohttp import web

from chandlery.bench.harness.loading import load_workload
from chandlery.bench.harness.routing import RequestRouter
from chandlery.bench.load.factory import make_adapter
from chandlery.bench.results.descriptor import Endpoint, TargetDescriptor
from chandlery.common.ports import SERVER_HEADER
from tests.bench.harness.files import saved, serving

SERVERS = ("app1", "app2")
WORKLOAD = """
from chandlery.workload import ServiceWorkload, read, write

class Notes(ServiceWorkload):
    async def setup_user(self, user):
        await user.post("/login", json={"name": user.id, "password": "open sesame"})

"""


class Server:
    """A correct web server. All servers share `database`. Subclasses add defects."""

    def __init__(self, name, database):
        self.name = name
        self.database = database
        self.notes = database.setdefault("notes", {})
        self.likes = database.setdefault("likes", Counter())
        self.sessions = database.setdefault("sessions", {})
        self.memory = {}

    async def handle(self, request):
        if request.method == "GET":
            return self.render(request, self.read(request))
        return await self.write(request)

    def render(self, request, document):
        if document is None:
            return web.json_response({"error": "not found"}, status=404)
        return web.json_response(document)

    def read(self, request):
        match request.path.split("/")[1:]:
            case ["notes", key] if key in self.notes:
                return {"text": self.notes[key], "likes": self.likes[key]}
            case ["notes"]:
                return {"latest": list(self.notes)[-5:]}
            case ["count"]:
                return {"count": len(self.notes)}
            case ["me"]:
                is_known = request.cookies.get("session") in self.sessions
                return {"menu": "Sign out" if is_known else "Sign in"}
            case ["about"]:
                return {"title": "Notes"}
        return None

    async def write(self, request):
        body = await request.json() if request.body_exists else {}
        response = web.json_response({})
        match request.path.split("/")[1:]:
            case ["login"]:
                token = f"s3ss10n{body['name'][::-1]}"
                self.sessions[token] = body["name"]
                response.set_cookie("session", token)
            case ["notes"]:
                self.notes[body["key"]] = "draft"
            case ["notes", key]:
                self.notes[key] = body["text"]
            case ["notes", key, "likes"]:
                self.likes[key] += 1
        return response


@asynccontextmanager
async def routed_service(folder, operations, server_type=Server, down=(), users=4):
    """Yield the adapter of a workload after its setup. Like HAProxy, the load balancer
    obeys a request's choice unless that server is `down`.
    """
    database = {}
    servers = {n: server_type(n, database) for n in SERVERS if n not in down}
    turns = cycle(servers.values())

    async def balance(request):
        server = servers.get(request.headers.get(SERVER_HEADER)) or next(turns)
        response = await server.handle(request)
        response.headers[SERVER_HEADER] = server.name
        return response

    workload = load_workload(
        saved(folder, WORKLOAD + indent(dedent(operations), " " * 4))
    )
    async with serving(balance) as url:
        endpoints = (Endpoint(url, "http", "balancer"),)
        descriptor = TargetDescriptor(
            "central", "by URL", endpoints, None, (), (), None, "", {}
        )
        adapter = make_adapter(descriptor, folder, "httptools", workload=workload)
        adapter.router = RequestRouter(adapter.client.web_client, SERVERS)
        await adapter.open()
        try:
            await adapter.setup(users, lambda text: None)
            yield adapter
        finally:
            await adapter.close()
