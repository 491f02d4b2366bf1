"""Tests of roles, and of operations that find nothing to do."""

import json
from collections import Counter

import pytest

from chandlery.bench.errors import BenchError
from chandlery.bench.harness.loading import load_workload
from chandlery.bench.workload.profile import Role, users_by_role
from chandlery.bench.workload.reading import load_scenario
from chandlery.bench.workload.schedule import make_schedule
from tests.bench.harness.files import NOTES, SCENARIO, notes_service, saved
from tests.bench.harness.test_service import chandlery

ROLES = NOTES.replace("weight=2", 'role="author"').replace(
    "    @read\n", '    roles = {"reader": 3, "author": 1}\n\n    @read\n'
)
SESSION = '[[session]]\nname = "own"\nweight = 1\n'
REVIEW = """
    @write(role="reader", audit=False)
    async def review(self, user):
        assert user.role == "reader" and user.id in self.users_by_role["reader"]
        notes = await user.get("/notes")
        assert {note["by"] for note in notes} <= {*self.users_by_role["author"]}
        if user.number % 2:
            await user.post("/topics")
"""


def schedule_of(folder, text, settings="", cities=""):
    profile = load_workload(saved(folder, text)).workload_profile
    path = saved(folder, "customers = 16\n" + settings, "own.toml")
    return make_schedule(load_scenario(path, cities, workload=profile), 1, 1)


@pytest.mark.parametrize(
    ("shares", "count", "sizes"),
    [((1, 3), 240, [60, 180]), ((1, 999), 20, [1, 19]), ((999, 1, 1), 3, [1, 1, 1])],
)
def test_every_role_gets_a_user_and_then_its_share(shares, count, sizes):
    roles = [Role(str(number), share) for number, share in enumerate(shares)]
    everyone, *users = users_by_role(roles, count).values()
    assert list(map(len, users)) == sizes
    assert [number for own in users for number in own] == list(everyone)


@pytest.mark.parametrize("cities", ["", "frankfurt,tokyo"])
def test_operation_goes_to_all_users_of_its_role_and_no_others(tmp_path, cities):
    users = {"add_note": set(), "count_notes": set()}
    for session in schedule_of(tmp_path, ROLES, cities=cities):
        users[session.kind].add(session.customer)
    assert users == {"add_note": {0, 1, 2, 3}, "count_notes": set(range(16))}


def test_session_goes_to_the_users_of_its_role(tmp_path):
    settings = SESSION + 'role = "reader"\nsteps = ["count_notes"]'
    sessions = schedule_of(tmp_path, ROLES, settings)
    assert {session.customer for session in sessions} == set(range(4, 16))


@pytest.mark.parametrize(
    ("text", "settings", "words"),
    [
        (ROLES.replace('"author": 1', '"autor": 1'), "", "role 'author'"),
        (ROLES.replace('"author": 1', '"author": 0'), "", "positive share"),
        (ROLES, SESSION + 'role = "x"\nsteps = ["count_notes"]', "none of author"),
        (ROLES + REVIEW, SESSION + 'steps = ["add_note", "review"]', "one user"),
        (NOTES, SESSION + 'role = "x"\nsteps = ["count_notes"]', "no `roles`"),
    ],
)
def test_role_that_no_user_could_have_is_refused(tmp_path, text, settings, words):
    with pytest.raises(BenchError, match=words):
        schedule_of(tmp_path, text, settings)


def test_other_attribute_of_the_name_roles_declares_none(tmp_path):
    assert schedule_of(tmp_path, NOTES + '\n    roles = ["admin"]')


@pytest.mark.long
@pytest.mark.system
async def test_write_that_finds_nothing_to_do_is_in_no_figure(tmp_path):
    saved(tmp_path, ROLES + REVIEW)
    saved(tmp_path, SCENARIO.replace("1.5", "3"), "short.toml")
    async with notes_service() as service:
        options = "--workload=workload.py", "--scenario=short.toml"
        target = f"--target=service={service.url}"
        code, _, err = await chandlery(tmp_path, "compare", *options, target)
    assert code == 0, err
    [history] = (tmp_path / "runs/latest/").rglob("history.jsonl")
    records = [json.loads(line) for line in history.read_text().splitlines()]
    reviewers = Counter(r["customer"] for r in records if r["operation"] == "review")
    assert set(reviewers) == {3, 5}
    assert "found nothing to do" in (tmp_path / "runs/latest/report.html").read_text()
