"""Runs a shop deployment, as a daemon or in the foreground, until it is stopped.

A supervisor process locks the data directory, starts the servers, writes their
addresses to descriptor.json, and accepts commands on a control socket. The supervisor
stops every server before it exits, whether the cause is Ctrl-C, SIGTERM, `chandlery
central down` or a failed start.
"""

import asyncio
import json
import logging
import os
import select
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from chandlery.central_baseline.composition.programs import provide_programs
from chandlery.central_baseline.composition.releases import ReleaseSupervisor
from chandlery.central_baseline.config import (
    ETCD_HOSTS_ENV_VAR,
    DeploymentSettings,
    DirectoryLayout,
)
from chandlery.central_baseline.errors import CentralError, UnsafeOperationError
from chandlery.central_baseline.record import record_settings
from chandlery.central_baseline.servers.environment import using_own_database
from chandlery.central_baseline.supervisor import DeploymentPlan
from chandlery.common.documents import parse_json, write_json
from chandlery.common.install_info import PYTHON_MODULE_COMMAND
from chandlery.common.processes.children import ProcessManager, ProcessStartError
from chandlery.common.processes.control import send_blocking_request
from chandlery.common.processes.descriptor import write_deployment_descriptor
from chandlery.common.processes.launching import (
    launch_supervisor,
    start_lock,
    wait_for_earlier_start,
)
from chandlery.common.processes.meter import ResourceMeter, is_process_alive
from chandlery.common.processes.placement import load_multi_host_placement
from chandlery.common.processes.supervisor import kill_leftover_processes, log_to_stderr
from chandlery.common.timing import wait_until

SHUTDOWN_TIMEOUT_S = 60.0
SHUTDOWN_POLL_INTERVAL_S = 0.05
CONTROL_SOCKET_TIMEOUT_S = 10.0
LOG_TAIL_CHARS = 1500

ReadyCallback = Callable[[DeploymentPlan], None]


def start_daemon(settings: DeploymentSettings, timeout_s: float) -> dict[str, Any]:
    """Start the process supervisor as a daemon, and wait until the shop is running.

    The result has the keys "rung" (the topology name), "urls", "folder" (the data
    directory) and "control" (the path of the supervisor's control socket).
    """
    with starting_daemon(settings, timeout_s) as result:
        return result


@contextmanager
def starting_daemon(
    settings: DeploymentSettings, timeout_s: float
) -> Iterator[dict[str, Any]]:
    """Yield the result of `start_daemon`. The shop stops again unless the block
    completes, even if this process is killed.
    """
    layout = DirectoryLayout(settings.folder)
    layout.claim_for_topology(settings.rung)
    with start_lock(layout.folder) as lock, ExitStack() as stack:
        if layout.is_locked():
            raise UnsafeOperationError(
                f"{settings.rung} is already up in {settings.folder}; see "
                "'chandlery central status'"
            )
        # A download shows its progress here, and does not count against the timeout.
        provide_programs(settings)
        settings.save(layout.settings_file)
        read_fd, write_fd = os.pipe()
        stack.callback(os.close, read_fd)
        argv = [
            *PYTHON_MODULE_COMMAND,
            "chandlery.central_baseline.daemon",
            str(layout.settings_file),
            str(write_fd),
            str(timeout_s),
        ]
        log = layout.log_file("supervisor")
        try:
            daemon = stack.enter_context(launch_supervisor(argv, log, lock, [write_fd]))
        finally:
            os.close(write_fd)
        # The daemon enforces the timeout itself, because it knows what it waits for. It
        # stops the servers before it reports a failure.
        reply = _wait_for_daemon_startup_result(read_fd, timeout_s + SHUTDOWN_TIMEOUT_S)
        if reply is None or "error" in reply:
            daemon.wait()
            raise _make_start_error(reply, layout)
        yield {
            "rung": settings.rung,
            "urls": reply["urls"],
            "folder": str(layout.folder),
            "control": str(layout.control_socket),
        }


def run_in_foreground(settings: DeploymentSettings, as_json: bool) -> int:
    """Run the supervisor in this process until Ctrl-C, then print what was stopped."""

    def on_ready(plan: DeploymentPlan) -> None:
        urls = [endpoint.url for endpoint in plan.endpoints]
        if as_json:
            print(json.dumps({"rung": plan.rung, "urls": urls}), flush=True)
        else:
            print(f"{plan.rung} is up at {', '.join(urls)}; Ctrl-C stops", flush=True)

    wait_for_earlier_start(settings.folder)
    stopped = asyncio.run(run_deployment_until_shutdown(settings, on_ready))
    line = f"stopped {', '.join(stopped) or 'nothing'}"
    print(json.dumps({"stopped": stopped}) if as_json else line)
    return 0


def stop_deployment(folder: Path) -> list[str] | None:
    """Stop a shop deployment, given its data directory.

    Return the names of the stopped servers, or None if nothing was running.
    """
    layout = DirectoryLayout(folder)
    # A supervisor has no control socket just after its start and just before its exit.
    with suppress(TimeoutError):  # The request below reports a missing socket.
        wait_until(
            lambda: not layout.is_locked() or layout.control_socket.exists(),
            "the control socket",
            CONTROL_SOCKET_TIMEOUT_S,
            SHUTDOWN_POLL_INTERVAL_S,
        )
    if not layout.is_locked():
        # No supervisor process is running. A killed supervisor may have left servers
        # running, so stop any such servers.
        return ["leftovers"] if kill_leftover_processes(layout.folder) else None
    pid = layout.supervisor_pid()
    reply = send_blocking_request(layout.control_socket, "shutdown", SHUTDOWN_TIMEOUT_S)
    deadline = time.monotonic() + SHUTDOWN_TIMEOUT_S
    while layout.is_locked() or (pid is not None and is_process_alive(pid)):
        if time.monotonic() > deadline:
            raise CentralError(
                f"the supervisor in {folder} did not exit; see {layout.log_dir}"
            )
        time.sleep(SHUTDOWN_POLL_INTERVAL_S)
    stopped: list[str] = reply["stopped"]
    return stopped


def _wait_for_daemon_startup_result(
    read_fd: int, timeout_s: float
) -> dict[str, Any] | None:
    """Read the JSON message in which the daemon reports whether it started, and print
    the warnings that precede it.

    Return None if the daemon exited without sending the message.
    """
    deadline = time.monotonic() + timeout_s
    with open(read_fd, "rb", buffering=0, closefd=False) as pipe:
        while select.select([pipe], [], [], max(0, deadline - time.monotonic()))[0]:
            if not (line := pipe.readline()):
                return None
            message: dict[str, Any] = parse_json(line, "the supervisor's report")
            if "warning" not in message:
                return message
            print(message["warning"], file=sys.stderr, flush=True)
    raise ProcessStartError(
        f"the supervisor did not respond for {timeout_s:.0f} s; see logs/supervisor.log"
    )


def _make_start_error(
    reply: dict[str, Any] | None, layout: DirectoryLayout
) -> CentralError:
    if reply is not None:
        error = ProcessStartError(str(reply["error"]))
        error.exit_code = int(reply.get("exit_code", 1))
        return error
    log = layout.log_file("supervisor")
    tail = log.read_text(errors="replace")[-LOG_TAIL_CHARS:].strip()
    return ProcessStartError(f"the supervisor ended early; log {log}:\n{tail}")


async def run_deployment_until_shutdown(
    settings: DeploymentSettings,
    on_ready: ReadyCallback,
    start_timeout_s: float | None = None,
) -> list[str]:
    """Run a topology until shutdown, and return the names of the stopped components."""
    # Import `compose` inside this function, because the import loads all server
    # modules. At module level, the import would slow down commands that start no
    # servers.
    from chandlery.central_baseline.composition.compose import build_deployment_plan
    from chandlery.central_baseline.servers.first_start import (
        discard_unusable_lease_store,
        refuse_lost_database,
        reset_unfinished_databases,
    )
    from chandlery.central_baseline.servers.lost_data import forget_data_of_new_shop

    layout = DirectoryLayout(settings.folder)
    layout.claim_for_topology(settings.rung)
    with layout.lock(), ExitStack() as stack:
        if settings.database_dsn is None:
            forget_data_of_new_shop(layout)
            if load_multi_host_placement() is None:
                refuse_lost_database(layout)
            stack.enter_context(using_own_database())
        kill_leftover_processes(layout.folder)
        etcd_hosts = os.environ.get(ETCD_HOSTS_ENV_VAR, "")
        reset_unfinished_databases(
            layout, etcd_hosts if settings.uses_external_etcd else None
        )
        plan = build_deployment_plan(settings, layout)
        if load_multi_host_placement() is None:
            discard_unusable_lease_store(layout, settings)
        meter = ResourceMeter(str(layout.folder))
        was_up = False

        def publish() -> None:
            nonlocal was_up
            was_up = True
            record_settings(settings)
            _publish_deployment_descriptor(plan, layout.folder)
            write_json(layout.admin_config_file, dict(plan.admin_config))
            on_ready(plan)

        supervisor = ReleaseSupervisor(
            plan, ProcessManager(meter.on_process_exit), meter, start_timeout_s
        )
        stopped = await supervisor.supervise(layout.control_socket, publish)
        if not was_up:
            error = ProcessStartError(f"{settings.rung} was stopped before it was up")
            if supervisor.received_signal is not None:
                error.exit_code = 128 + supervisor.received_signal
            raise error
        return stopped


def _publish_deployment_descriptor(plan: DeploymentPlan, folder: Path) -> None:
    write_deployment_descriptor(
        folder,
        "central",
        plan.rung,
        protocol="http",
        urls=[(endpoint.component_name, endpoint.url) for endpoint in plan.endpoints],
        components=[
            {"name": component.name, "role": component.role}
            for stage in plan.startup_stages
            for component in stage
        ],
        links=[
            (link.source, link.target, link.target_address)
            for link in plan.network_links
        ],
        durability=plan.durability_description,
        software=plan.software_versions,
    )


class _StartReport(logging.Handler):
    """Sends warnings, and then the result of the start, to the waiting command."""

    def __init__(self, pipe_fd: int) -> None:
        super().__init__(logging.WARNING)
        self._pipe_fd: int | None = pipe_fd

    def emit(self, record: logging.LogRecord) -> None:
        log_to_stderr(record.getMessage())
        self._send({"warning": record.getMessage()})

    def finish(self, result: dict[str, object]) -> None:
        self._send(result)
        if self._pipe_fd is not None:
            os.close(self._pipe_fd)
            self._pipe_fd = None

    def _send(self, message: dict[str, object]) -> None:
        if self._pipe_fd is not None:
            with suppress(BrokenPipeError):  # The waiting command was killed.
                os.write(self._pipe_fd, json.dumps(message).encode() + b"\n")


def main(settings_file: Path, report_to: int, timeout_s: float | None = None) -> int:
    """Run the daemon. It writes JSON lines to the file descriptor `report_to`. The last
    one says that the topology is up or has failed to start.
    """
    report = _StartReport(report_to)
    logging.getLogger("chandlery").addHandler(report)

    def on_ready(plan: DeploymentPlan) -> None:
        report.finish({"urls": [endpoint.url for endpoint in plan.endpoints]})

    try:
        settings = DeploymentSettings.load(settings_file)
        asyncio.run(run_deployment_until_shutdown(settings, on_ready, timeout_s))
    except (CentralError, OSError) as error:
        code = getattr(error, "exit_code", 4)
        log_to_stderr(str(error))
        report.finish({"error": str(error), "exit_code": code})
        return int(code)
    return 0


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), int(sys.argv[2]), *map(float, sys.argv[3:])))
