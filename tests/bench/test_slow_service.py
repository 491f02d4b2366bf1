"""Runs `compare`, `bench spof` and `bench cost` on a real service that is slow."""

import json
import subprocess
import sys

import pytest

from tests.bench.report.test_workloads import SHOP_WORDS

pytestmark = [pytest.mark.long, pytest.mark.system]

# It takes at most ten notes per second, and forgets them all whenever it starts.
SERVICE = """
import asyncio, os
import asyncpg
from aiohttp import web

async def make_app():
    pool = await asyncpg.create_pool(os.environ["DATABASE_URL"], min_size=1, max_size=1)
    await pool.execute("CREATE TABLE IF NOT EXISTS notes (id serial); TRUNCATE notes")

    async def create(request):
        async with pool.acquire() as connection:
            await asyncio.sleep(0.1)
            query = "INSERT INTO notes DEFAULT VALUES RETURNING id"
            return web.json_response({"id": await connection.fetchval(query)})

    app = web.Application()
    app.add_routes([web.post("/notes", create)])
    return app

port = int(os.environ["PORT"])
web.run_app(make_app(), host=os.environ["HOST"], port=port, shutdown_timeout=1)
"""
WORKLOAD = """
from chandlery.workload import ServiceWorkload, write

class Notes(ServiceWorkload):
    command = "python service.py"
    read_back = "SELECT id FROM notes"

    @write(idempotent=False)
    async def note(self, user):
        return (await user.post("/notes"))["id"]
"""
SCENARIO = 'extends = "smoke"\nphases = { warmup_s = 0, baseline_s = 3 }\n'
PASSED_OR_UNDECIDED = (0, 5)  # A busy machine can leave the SLO undecided.


def test_slow_service_gets_a_lower_rate_and_its_own_spof_and_cost_tables(tmp_path):
    def chandlery(line, exit_codes=(0,)):
        command = [sys.executable, "-m", "chandlery", *line.split()]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
        assert done.returncode in exit_codes, done.stdout + done.stderr
        return done.stdout.replace(str(tmp_path), "")

    def stored(name):
        return json.loads((tmp_path / "runs/latest" / name).read_text())

    (tmp_path / "service.py").write_text(SERVICE)
    (tmp_path / "notes.py").write_text(WORKLOAD)
    (tmp_path / "short.toml").write_text(SCENARIO)
    run = "bench run short.toml --workload notes.py --target single"
    output = chandlery(run, PASSED_OR_UNDECIDED)
    assert "measurement valid · audit passed" in output
    fit = stored("manifest.json")["load_fit"]
    assert fit["sessions_per_s"] <= 4
    assert f"lowered to {fit['sessions_per_s']:g} sessions/s" in output

    spof = "bench spof single --fault kill --hold 5 --into runs/latest"
    output += chandlery(spof, (1,))
    [cell] = stored("spof.json")["targets"][0]["fault_results"]
    assert cell["verdicts_by_operation"]["note"]["impact"] == "loses data"
    output += chandlery("bench cost single --rate 5 --seconds 2 --into runs/latest")

    output += chandlery("compare --resume runs/latest", PASSED_OR_UNDECIDED)
    assert stored("manifest.json")["load_fit"] == fit
    page = (tmp_path / "runs/latest/report.html").read_text()
    assert "notes not served" in page
    assert "CPU ms/note" in page
    assert not SHOP_WORDS.findall(output)
