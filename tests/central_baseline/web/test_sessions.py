"""Tests of an app server's session cache."""

from typing import Any

import pytest
from aiohttp.test_utils import make_mocked_request

from chandlery.central_baseline.web.messages import ApiError
from chandlery.central_baseline.web.sessions import SessionStore

REQUEST = make_mocked_request("GET", "/", {"Authorization": "Bearer word"})


class OneSession:
    """A fake database and read router, with accounts and a counter of their changes."""

    has_replicas = False

    def __init__(self) -> None:
        self.changes, self.changed = 7, [5]
        self.sessions = [{"id": 1, "name": "anna", "roles": []}]
        self.primary = self

    def choose_reader(self, account_id: int) -> OneSession:
        return self

    async def read(self, sql: str) -> list[Any]:
        return [{"changes": self.changes, "changed_accounts": self.changed}]

    async def read_row(self, sql: str, *values: Any) -> Any:
        return self.sessions[0] if self.sessions else None


@pytest.mark.parametrize(("times", "latest"), [(1, [5, 1]), (40, [5, 6]), (-7, [])])
async def test_login_session_ended_on_another_server_is_evicted_from_the_cache(
    times: int, latest: list[int]
) -> None:
    """This also holds after more changes than are listed, and after a
    database restore.
    """
    shop: Any = OneSession()
    sessions = SessionStore(shop, shop)
    await sessions.evict_changed_accounts()
    assert (await sessions.authenticate(REQUEST)).name == "anna"
    shop.sessions.clear()
    await sessions.evict_changed_accounts()
    # No change was announced.
    assert (await sessions.authenticate(REQUEST)).name == "anna"
    shop.changes, shop.changed = shop.changes + 1, [5, 2]
    await sessions.evict_changed_accounts()
    # Another account changed.
    assert (await sessions.authenticate(REQUEST)).name == "anna"
    shop.changes, shop.changed = shop.changes + times, latest
    await sessions.evict_changed_accounts()
    with pytest.raises(ApiError, match="ended"):
        await sessions.authenticate(REQUEST)


@pytest.mark.parametrize("new_changes", [1, -7], ids=["logout", "restore"])
async def test_session_evicted_during_its_lookup_is_not_cached(
    new_changes: int,
) -> None:
    class EndsDuringLookup(OneSession):
        async def read_row(self, sql: str, *values: Any) -> Any:
            row = await super().read_row(sql, *values)
            self.sessions.clear()
            self.changes, self.changed = self.changes + new_changes, [1]
            await sessions.evict_changed_accounts()
            return row

    shop: Any = EndsDuringLookup()
    sessions = SessionStore(shop, shop)
    await sessions.evict_changed_accounts()
    await sessions.authenticate(REQUEST)
    with pytest.raises(ApiError, match="ended"):
        await sessions.authenticate(REQUEST)


@pytest.mark.parametrize("is_first_poll", [True, False], ids=["startup", "restore"])
async def test_lagging_replica_does_not_revive_a_session_after_unknown_changes(
    is_first_poll,
):
    replica = OneSession()
    replica.primary = primary = OneSession()
    sessions = SessionStore(primary, replica)
    if not is_first_poll:
        await sessions.evict_changed_accounts()
        sessions._account_changed_at_s -= 3_600
    primary.sessions.clear()
    primary.changes, primary.changed = 1, [1]
    await sessions.evict_changed_accounts()
    with pytest.raises(ApiError, match="ended"):
        await sessions.authenticate(REQUEST)
