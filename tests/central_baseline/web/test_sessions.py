"""Tests of an app server's session cache when another server ends a session."""

from typing import Any

import pytest
from aiohttp.test_utils import make_mocked_request

from chandlery.central_baseline.web.messages import Refusal
from chandlery.central_baseline.web.sessions import Sessions

REQUEST = make_mocked_request("GET", "/", {"Authorization": "Bearer word"})


class OneSession:
    """A fake database and read router, with accounts and a counter of their changes."""

    has_replicas = False

    def __init__(self) -> None:
        self.changes, self.changed = 7, [5]
        self.sessions = [{"id": 1, "name": "anna", "roles": []}]
        self.primary = self

    def reader(self, account_id: int) -> "OneSession":
        return self

    async def read(self, sql: str) -> list[Any]:
        return [{"changes": self.changes, "changed_accounts": self.changed}]

    async def read_row(self, sql: str, *values: Any) -> Any:
        return self.sessions[0] if self.sessions else None


@pytest.mark.parametrize(("times", "latest"), [(1, [5, 1]), (40, [5, 6]), (-7, [])])
async def test_a_session_that_ended_elsewhere_is_forgotten_at_the_next_look(
    times: int, latest: list[int]
) -> None:
    """This also holds after more changes than are listed, and after a
    database restore.
    """
    shop: Any = OneSession()
    sessions = Sessions(shop, shop)
    await sessions.look()
    assert (await sessions.account_of(REQUEST)).name == "anna"
    shop.sessions.clear()
    await sessions.look()
    # No change was announced.
    assert (await sessions.account_of(REQUEST)).name == "anna"
    shop.changes, shop.changed = shop.changes + 1, [5, 2]
    await sessions.look()
    # Another account changed.
    assert (await sessions.account_of(REQUEST)).name == "anna"
    shop.changes, shop.changed = shop.changes + times, latest
    await sessions.look()
    with pytest.raises(Refusal, match="ended"):
        await sessions.account_of(REQUEST)
