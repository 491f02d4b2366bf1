"""Tests of what `status` reports when a component is down."""

import pytest

from chandlery.central_baseline.operations import Copies, meaning
from tests.common.wording import mentions

CDN = {
    "db1": "database",
    "db2": "database",
    "db3": "database",
    "app1": "web",
    "app2": "web",
    "balancer": "balancer",
    "cache": "cache",
    "edge-eu": "edge",
    "edge-us": "edge",
    "dns1": "dns",
    "dns2": "dns",
}
WHOLE = Copies("db1", ("db2", "db3"))


def said(
    dead: set[str], copies: Copies | None = WHOLE, roles: dict[str, str] | None = None
) -> str:
    components = [
        {"name": name, "role": role, "state": "dead" if name in dead else "running"}
        for name, role in (roles or CDN).items()
    ]
    return "; ".join(meaning(components, copies))


def test_where_everything_runs_nothing_is_said() -> None:
    assert said(set()) == ""
    assert said(set(), None, {"server": "server"}) == ""
    assert said(set(), None, {"app1": "web", "database": "database"}) == ""


@pytest.mark.parametrize(
    ("dead", "words"),
    [
        ({"app1"}, ("app1", "other app servers")),
        ({"app1", "app2"}, ("nothing is served", "app1", "app2")),
        ({"balancer"}, ("balancer", "static files")),
        ({"cache"}, ("cache", "all reads", "database")),
        ({"edge-us"}, ("edge-us", "nearest edge")),
        ({"edge-eu", "edge-us"}, ("origin",)),
        ({"dns1"}, ("dns1", "other name server")),
        ({"dns1", "dns2"}, ("does not resolve",)),
        ({"db3"}, ("db1 and db2", "one more")),
        ({"db1"}, ("no primary", "standby")),
        ({"db2", "db3"}, ("1 of 3", "need 2")),
    ],
)
def test_each_death_has_its_sentence(dead: set[str], words: tuple[str, ...]) -> None:
    assert mentions(said(dead), *words)


def test_what_has_no_second_one_stops() -> None:
    alone = said({"server"}, None, {"server": "server"})
    assert mentions(alone, "nothing is served", "server")
    roles = {"app1": "web", "database": "database"}
    assert mentions(said({"database"}, None, roles), "no order", "database")
    roles = {"app1": "web", "balancer": "balancer", "database": "database"}
    assert mentions(said({"balancer"}, None, roles), "nothing is served", "balancer")
    assert "static" not in said({"balancer"}, None, roles)


def test_a_standby_that_has_yet_to_catch_up_is_no_copy() -> None:
    behind = said(set(), Copies("db1", ("db3",)))
    assert mentions(behind, "db2", "catch up")
    assert "db3" not in behind
    nobody = said(set(), Copies("db1", ()))
    assert mentions(nobody, "no synchronous standby", "db1")
    # A standby that the agents still list may already be down.
    assert nobody in said({"db3"}, Copies("db1", ("db3",)))
    assert "no primary" in said(set(), None)
