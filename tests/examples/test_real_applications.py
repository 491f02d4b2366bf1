"""Audits Django's admin site and Uniswap v2 through the loss of a machine.

    pytest -m long -s tests/examples/test_real_applications.py

Django is installed from the package index, and Uniswap comes with `make programs`.
"""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests import programs

pytestmark = [pytest.mark.long, pytest.mark.timeout(1500)]

SCENARIO = """
extends = "smoke"
customers = 6
patience_ms = 30000
arrivals.sessions_per_s = 2
retry.backoff_ms = 2000
objective = { success_share = 0.5, order_latency_ms = 30000, order_quantile = 0.5 }
phases = { warmup_s = 1, baseline_s = 30, guard_s = 1, after_fault_s = 50 }
fault = [{ kind = "machine-loss" }]
"""
# libpq takes the other connection settings from the PG variables.
DJANGO_SETTINGS = """
import os
ALLOWED_HOSTS = ["*"]
DEBUG = False
# On a busy machine, the default hasher outlasts the timeout of the load balancer.
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
DATABASES["default"] = {
    "ENGINE": "django.db.backends.postgresql",
    "NAME": os.environ["PGDATABASE"],
}
"""
DJANGO_START = """
export DJANGO_SUPERUSER_PASSWORD=b
.venv/bin/python manage.py migrate
.venv/bin/python manage.py createsuperuser --noinput --username a --email a@example.com
exec .venv/bin/gunicorn --threads 8 --bind "$HOST:$PORT" mysite.wsgi
"""


def json_lines(path):
    return [json.loads(line) for line in path.read_text().splitlines()]


def audited_trial(folder, workload, target):
    """Run a workload through the fault, and return the trial's figures."""
    text = Path(__file__).with_name(workload).read_text()
    assert len(text.splitlines()) <= 40
    (folder / workload).write_text(text)
    (folder / "loss.toml").write_text(SCENARIO)
    command = [sys.executable, "-m", "chandlery", "compare", "--workload", workload]
    options = ["--scenario", "loss.toml", "--target", target]
    subprocess.run(command + options, cwd=folder, check=True)
    figures = json.loads((folder / "runs/latest/figures.json").read_text())
    trial = figures["targets"][0]["trials"][-1]
    [fault] = trial["faults"]
    assert fault["not_run"] is None
    audit = trial["orders"]
    assert audit["lost"] == audit["duplicated"] == audit["unexpected"] == 0
    # How many writes succeed depends on the machine, but both sides must have some.
    path = max((folder / "runs/latest/targets" / target).glob("trial-*"))
    [fault_ns] = (
        event["at_ns"]
        for event in json_lines(path / "events.jsonl")
        if event["event"] == "dead"
    )
    sent_ns = [
        record["sent_ns"]
        for record in json_lines(path / "history.jsonl")
        for write in record.get("writes", ())
        if write["outcome"] == "ok"
    ]
    assert min(sent_ns) < fault_ns < max(sent_ns)
    assert audit["acknowledged"] == len(sent_ns)
    return trial


def test_django_admin_site_is_audited_through_the_loss_of_the_primary(tmp_path):
    for command in (
        [sys.executable, "-m", "venv", ".venv"],
        [
            ".venv/bin/pip",
            "-q",
            "install",
            "django~=5.2",
            "psycopg[binary]",
            "gunicorn",
        ],
        [".venv/bin/django-admin", "startproject", "mysite", "."],
    ):
        subprocess.run(command, cwd=tmp_path, check=True)
    with (tmp_path / "mysite/settings.py").open("a") as settings:
        settings.write(DJANGO_SETTINGS)
    (tmp_path / "start.sh").write_text(DJANGO_START)
    audited_trial(tmp_path, "django_workload.py", "redundant")


def test_uniswap_is_audited_through_the_loss_of_a_validator(tmp_path):
    _, packages = programs.javascript("contracts")
    for build in ("@uniswap/v2-core/build", "@uniswap/v2-periphery/build"):
        shutil.copytree(packages / build, tmp_path / "node_modules" / build)
    trial = audited_trial(tmp_path, "uniswap_workload.py", "validators-4")
    assert trial["checks"]["all copies agree"]["passed"]
    assert trial["operations"]["swap"]["gas"] > 90_000
