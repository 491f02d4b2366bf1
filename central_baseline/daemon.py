"""Runs a shop deployment, as a daemon or in the foreground, until it is stopped.

A supervisor process locks the data directory, starts the servers, writes their
addresses to descriptor.json, and accepts commands on a control socket. The supervisor
stops every server before it exits, whether the cause is Ctrl-C, SIGTERM, `chandlery
central down` or a failed start.
"""

import asyncio
import json
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from chandlery.central_baseline.config import Layout, Settings
from chandlery.central_baseline.errors import CentralError, RefusedError, StartError
from chandlery.central_baseline.supervisor import Plan, Supervisor
from chandlery.common.documents import parse_json, write_json
from chandlery.common.installed import PYTHON_MODULE
from chandlery.common.processes.children import Processes
from chandlery.common.processes.control import call_control
from chandlery.common.processes.descriptor import publish_target
from chandlery.common.processes.meter import Meter, is_alive
from chandlery.common.processes.supervisor import sweep

DOWN_TIMEOUT_S = 60.0
POLL_S = 0.05
LOG_TAIL = 1500

OnReady = Callable[[Plan], None]


def up(settings: Settings, timeout_s: float) -> dict[str, Any]:
    """Start the process supervisor as a daemon, and wait until the shop is running.

    The result has the keys "rung" (the topology name), "urls", "folder" (the data
    directory) and "control" (the path of the supervisor's control socket).
    """
    layout = Layout(settings.folder)
    layout.claim(settings.rung)
    if layout.is_locked():
        raise RefusedError(
            f"{settings.rung} is already up in {settings.folder}; see "
            "'chandlery central status'"
        )
    settings.save(layout.settings)
    listening, reporting = os.pipe()
    argv = [
        *PYTHON_MODULE,
        "chandlery.central_baseline.daemon",
        str(layout.settings),
        str(reporting),
    ]
    with layout.log("supervisor").open("ab") as log:
        daemon = subprocess.Popen(
            argv,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            pass_fds=(reporting,),
            start_new_session=True,
        )
    os.close(reporting)
    try:
        reply = _await_report(listening, timeout_s)
    except BaseException:
        # Do not leave the daemon running after Ctrl-C or a timeout.
        daemon.send_signal(signal.SIGTERM)
        daemon.wait()
        raise
    finally:
        os.close(listening)
    if reply is None or "error" in reply:
        daemon.wait()
        raise _start_error(reply, layout)
    # Popen emits a ResourceWarning if its process is still running when the object is
    # discarded. The daemon is meant to keep running, so pretend that it exited.
    daemon.returncode = 0
    return {
        "rung": settings.rung,
        "urls": reply["urls"],
        "folder": str(layout.folder),
        "control": str(layout.control),
    }


def up_in_foreground(settings: Settings, as_json: bool) -> int:
    """Run the supervisor in this process until Ctrl-C, then print what was stopped."""

    def on_ready(plan: Plan) -> None:
        urls = [endpoint.url for endpoint in plan.endpoints]
        if as_json:
            print(json.dumps({"rung": plan.rung, "urls": urls}), flush=True)
        else:
            print(f"{plan.rung} is up at {', '.join(urls)}; Ctrl-C stops", flush=True)

    stopped = asyncio.run(run_rung(settings, on_ready))
    line = f"stopped {', '.join(stopped) or 'nothing'}"
    print(json.dumps({"stopped": stopped}) if as_json else line)
    return 0


def down(folder: Path) -> list[str] | None:
    """Stop a shop deployment, given its data directory.

    Return the names of the stopped servers, or None if nothing was running.
    """
    layout = Layout(folder)
    if not layout.is_locked():
        # No supervisor process is running. A killed supervisor may have left servers
        # running, so stop any such servers.
        return ["leftovers"] if sweep(layout.folder) else None
    pid = layout.supervisor_pid()
    reply = call_control(layout.control, "shutdown", DOWN_TIMEOUT_S)
    deadline = time.monotonic() + DOWN_TIMEOUT_S
    while layout.is_locked() or (pid is not None and is_alive(pid)):
        if time.monotonic() > deadline:
            raise CentralError(
                f"the supervisor in {folder} did not exit; see {layout.logs}"
            )
        time.sleep(POLL_S)
    stopped: list[str] = reply["stopped"]
    return stopped


def _await_report(listening: int, timeout_s: float) -> dict[str, Any] | None:
    """Read the JSON message in which the daemon reports whether it started.

    Return None if the daemon exited without sending the message.
    """
    ready, _, _ = select.select([listening], [], [], timeout_s)
    if not ready:
        raise StartError(f"the topology was not up after {timeout_s:.0f} s")
    line = os.read(listening, 65536)
    said = "the supervisor's report"
    reply: dict[str, Any] | None = parse_json(line, said) if line else None
    return reply


def _start_error(reply: dict[str, Any] | None, layout: Layout) -> CentralError:
    if reply is not None:
        error = StartError(str(reply["error"]))
        error.exit_code = int(reply.get("exit_code", 1))
        return error
    log = layout.log("supervisor")
    tail = log.read_text(errors="replace")[-LOG_TAIL:].strip()
    return StartError(f"the supervisor ended early; log {log}:\n{tail}")


async def run_rung(settings: Settings, on_ready: OnReady) -> list[str]:
    """Run a topology until shutdown, and return the names of the stopped components."""
    # Import `compose` inside this function, because the import loads all server
    # modules. At module level, the import would slow down commands that start no
    # servers.
    from chandlery.central_baseline.composition.compose import compose

    layout = Layout(settings.folder)
    layout.claim(settings.rung)
    lock = layout.lock()
    try:
        sweep(layout.folder)
        meter = Meter(str(layout.folder))
        plan = compose(settings, layout)

        def publish() -> None:
            _publish(plan, layout.folder)
            write_json(layout.admin, dict(plan.admin))
            on_ready(plan)

        supervisor = Supervisor(plan, Processes(meter.on_death), meter)
        return await supervisor.supervise(layout.control, publish)
    finally:
        lock.close()


def _publish(plan: Plan, folder: Path) -> None:
    publish_target(
        folder,
        "central",
        plan.rung,
        protocol="http",
        urls=[(endpoint.component, endpoint.url) for endpoint in plan.endpoints],
        components=[
            {"name": component.name, "role": component.role}
            for stage in plan.stages
            for component in stage
        ],
        links=[(link.source, link.target, link.address) for link in plan.links],
        durability=plan.durability,
        software=plan.software,
    )


def main(settings_file: Path, report_to: int) -> int:
    """Run the daemon. It writes one JSON line to the file descriptor `report_to` when
    the topology is up or has failed to start.
    """

    def report(document: dict[str, object]) -> None:
        os.write(report_to, json.dumps(document).encode() + b"\n")
        os.close(report_to)

    def on_ready(plan: Plan) -> None:
        report({"urls": [endpoint.url for endpoint in plan.endpoints]})

    try:
        asyncio.run(run_rung(Settings.load(settings_file), on_ready))
    except (CentralError, OSError) as error:
        code = getattr(error, "exit_code", 4)
        report({"error": str(error), "exit_code": code})
        return int(code)
    return 0


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), int(sys.argv[2])))
