"""Tests of the command with which the owner resets a customer's password."""

import json
import re

from tests.central_baseline.cli.test_main import told
from tests.central_baseline.client import Client, UpRung
from tests.central_baseline.web.routes.test_accounts import PASSWORD, fresh_name


async def test_password_command_prints_a_working_reset_code(shop: Client) -> None:
    name = fresh_name()
    credentials = {"name": name, "password": PASSWORD}
    await shop.ask("POST", "/api/accounts", credentials)
    place = ("--dir", str(shop.rung.folder))
    answer = told("password", name.upper(), *place)
    assert answer.returncode == 0, answer.stderr
    assert re.match(rf"(\w{{4}}-){{3}}\w{{4}} lets {name} choose", answer.stdout)
    assert "under Account" in answer.stdout
    code = json.loads(told("password", "database", name, *place, "--json").stdout)
    body = {**credentials, "password": code["code"], "new_password": "another horse"}
    assert (await shop.ask("PUT", "/api/password", body)).status == 200


def test_password_command_fails_for_unknown_account_or_stopped_shop(
    database_rung: UpRung, tmp_path: object
) -> None:
    nobody = told("password", "nobody-here", "--dir", str(database_rung.folder))
    assert (nobody.returncode, "no open account" in nobody.stderr) == (2, True)
    closed = told("password", "single", "anna", "--dir", str(tmp_path))
    assert (closed.returncode, "central up" in closed.stderr) == (1, True)
