"""Signs in to Django's admin site, and adds groups through its form."""

import re
from itertools import count

from chandlery.workload import ServiceWorkload, read, write


async def submit(client, path, **fields):
    await client.http.get(path)
    form = {"csrfmiddlewaretoken": client.cookies["csrftoken"], **fields}
    await client.http.post(path, data=form, expect=302)


class Admin(ServiceWorkload):
    command = "sh start.sh"
    noun = "group"

    async def setup(self, client):
        await submit(client, "/admin/login/?next=/admin/", username="a", password="b")

    setup_user = setup

    @write
    async def add_group(self, user):
        await submit(user, "/admin/auth/group/add/", name=user.key)

    @read
    async def index(self, user):
        assert "Site administration" in (await user.http.get("/admin/")).text

    async def read_back(self, service):
        keys = []
        for number in count(1):
            page = await service.http.get(f"/admin/auth/group/?p={number}", expect=200)
            keys += re.findall(r">(0x\w{64})</a></th>", page.text)
            if f'?p={number + 1}"' not in page.text:
                return keys
