from aiohttp import encode_basic_auth as basic

from chandlery.workload import Service, ServiceUser, ServiceWorkload, read, write

PASSWORD = "only-for-benchmarks"
OPML = '<opml><body><outline text="News" xmlUrl="http://news.invalid"/></body></opml>'


class Miniflux(ServiceWorkload):
    name = "Miniflux"
    command = "env -u PORT LISTEN_ADDR=$HOST:$PORT DISABLE_SCHEDULER_SERVICE=1 miniflux"
    env = {"CREATE_ADMIN": "1", "ADMIN_USERNAME": "admin", "ADMIN_PASSWORD": PASSWORD}
    env["DATABASE_MIN_CONNS"] = "20"  # By default, it keeps only one idle connection.
    prepare = "miniflux -migrate"
    health_path = "/liveness"
    read_back = "SELECT title FROM entries"

    async def setup(self, service: Service) -> None:
        self.logins = []
        for name in self.users[:16]:  # Users share accounts, because sign-ups are slow.
            service.headers["Authorization"] = basic("admin", PASSWORD)
            await service.post("/v1/users", {"username": name, "password": PASSWORD})
            service.headers["Authorization"] = basic(name, PASSWORD)
            key = await service.post("/v1/api-keys", {"description": "benchmark"})
            headers = {"X-Auth-Token": key["token"]}
            await service.post("/v1/import", data=OPML, headers=headers)
            (feed,) = await service.get("/v1/feeds", headers=headers)
            self.logins.append((key["token"], feed["id"]))

    async def setup_user(self, user: ServiceUser) -> None:
        user.headers["X-Auth-Token"], user.state["feed"] = self.logins[user.number % 16]

    @write(weight=1)
    async def article(self, user: ServiceUser) -> None:
        entry = {"title": user.key, "url": f"http://news.invalid/{user.key}"}
        await user.post(f"/v1/feeds/{user.state['feed']}/entries/import", entry)

    @read(weight=3)
    async def feeds(self, user: ServiceUser) -> None:
        assert await user.get("/v1/feeds")
