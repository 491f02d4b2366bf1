"""Deploys another version of a user's service on a web server, for the check."""

from dataclasses import replace
from pathlib import Path
from typing import Any

from chandlery.central_baseline.composition.preparation import Preparation
from chandlery.central_baseline.composition.service import CustomAppProcess
from chandlery.central_baseline.composition.worker import WorkerProcess
from chandlery.central_baseline.errors import UsageError
from chandlery.central_baseline.supervisor import Supervisor


class ReleaseSupervisor(Supervisor):
    """Adds two requests, which name a web server, a `command` and its `disk`.

    `deploy` makes the command the server's service from its next start, together with
    `worker`. `migrate` runs it for at most `timeout_s`, and returns any `failure`.
    """

    async def handle_request(self, op: str, request: dict[str, Any]) -> dict[str, Any]:
        """Handle one request from the control socket."""
        if op not in ("deploy", "migrate"):
            return await super().handle_request(op, request)
        component = self.find_component(request)
        processes = component.server_processes
        old = next((p for p in processes if isinstance(p, CustomAppProcess)), None)
        if old is None:
            raise UsageError(f"{component.name} does not run a user's service")
        new = replace(
            old,
            command_args=request["command"],
            folder=Path(request["disk"]["folder"]),
            command_prefix=request["disk"]["command_prefix"],
        )
        if op == "migrate":
            command = new.build_command(new.command_args, new.log_file.with_stem(op))
            migration = Preparation(command, "", request["timeout_s"])
            return {"failure": await migration.run(self._process_manager)}
        processes[processes.index(old)] = new
        if isinstance(processes[-1], WorkerProcess):
            log = new.log_file.with_stem(f"{component.name}-worker")
            command = new.build_command(request["worker"], log)
            processes[-1] = WorkerProcess(component.name, command)
        return {}
