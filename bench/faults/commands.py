"""Injects and heals a fault with a scenario's shell commands.

    async with inject_fault_via_shell(fault, log, on_unhealed):
        await asyncio.sleep(10)

The shell for `heal` starts before `inject`, in its own session, and waits for its
standard input to close. It therefore runs when the block ends for any reason, and also
when the benchmark is killed.

The fault counts from the moment that `inject` starts. A failed `heal` ends that
target's trials. The output of both goes to the trial's LOG_FILE, with recognizable
secrets hidden.

Commands may contain secrets. They reach the shell through its environment, which other
users cannot read, and a run stores none of them. A stored run can therefore only be
resumed or reproduced with commands from a scenario file that the user names.
"""

import asyncio
import os
import re
import signal
import subprocess
import tempfile
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path

from chandlery.bench.errors import BenchError
from chandlery.bench.workload.scenario import Fault, Scenario
from chandlery.common.redaction import REDACTED, redact_arguments

LOG_FILE = "commands.log"
COMMAND_OUTPUT_BYTES_MAX = 1 << 20
COMMAND_EXIT_POLL_INTERVAL_S = 0.02
COMMAND_ENV_VAR = "CHANDLERY_FAULT_COMMAND"
# The command runs in a subshell and writes to standard error. Only the outer shell
# holds standard output, so servers that the command leaves running do not inherit it.
WAIT_THEN_RUN_SCRIPT = (
    f"read -r _; _c=${COMMAND_ENV_VAR}; unset {COMMAND_ENV_VAR}; "
    '(eval "$_c") </dev/null >&2; exit $?'
)
EXIT_CODE_HINTS = {126: " (not executable)", 127: " (command not found)"}
_SHELL_WORD_PATTERN = re.compile(r"[^\s'\"=;&|<>()]+")
# Matches the value after a word or an option that usually introduces a secret.
_NAMED_SECRET_PATTERN = re.compile(
    r"(?:(?:pass|pwd|secret|token|key|bearer|basic)\w*['\"]?[=:\s]+|\s-[pu]\s*"
    r"|--user[=\s]+|://[^\s/:@]*:)(?=('[^']+'|\"[^\"]+\"|[^\s'\"@;&|]{4,}))",
    re.IGNORECASE,
)


class CommandFailed(BenchError):
    """A fault's command failed or exceeded its time limit."""


class DeferredShellCommand:
    """A shell that runs one command as soon as its standard input closes. The shell
    `before` cannot start its command until this one has ended.
    """

    def __init__(
        self, name: str, command: str, before: DeferredShellCommand | None = None
    ) -> None:
        self._command_name = name
        self._command = command
        # A pipe would stay open in a server that the command leaves running.
        self._output = tempfile.TemporaryFile()  # noqa: SIM115
        self._process: subprocess.Popen[bytes] = subprocess.Popen(
            ["/bin/sh", "-c", WAIT_THEN_RUN_SCRIPT],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL if before is None else before._process.stdin,
            stderr=self._output,
            env={**os.environ, COMMAND_ENV_VAR: command},
            start_new_session=True,
        )

    def start_command(self) -> None:
        """Start the command."""
        assert self._process.stdin is not None
        self._process.stdin.close()

    async def wait_for_exit(self, end_s: float) -> None:
        """Wait until the command has ended, or until the monotonic time `end_s`."""
        while self._process.poll() is None and time.monotonic() < end_s:  # noqa: ASYNC110
            await asyncio.sleep(COMMAND_EXIT_POLL_INTERVAL_S)

    def close(self, log: Path) -> str | None:
        """Kill the command if it still runs, and append its output to `log`. Return
        what went wrong, or None if the command succeeded.
        """
        code = self._process.poll()
        problem = f"exited with code {code}{EXIT_CODE_HINTS.get(code or 0, '')}"
        if code is None:
            problem = "was stopped before it had finished"
            with suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()
        with self._output as output:
            data = os.pread(output.fileno(), COMMAND_OUTPUT_BYTES_MAX, 0)
        text = redact_output(self._command, data.decode(errors="replace"))
        with open(log, "a", encoding="utf-8", opener=_open_owner_only_file) as file:
            file.write(f"== {self._command_name} {problem}\n{text.rstrip()}\n")
        if code is None:
            problem = "exceeded command_timeout_s"
        log_name = "/".join(log.parts[-3:])
        return (
            None
            if code == 0
            else f"the {self._command_name} command {problem}; see {log_name}"
        )


def _open_owner_only_file(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)


def redact_output(command: str, output: str) -> str:
    """Return a command's output without the command's likely secrets, and without the
    values of the environment variables that it names.
    """
    secrets = [m.strip("'\"") for m in _NAMED_SECRET_PATTERN.findall(command)]
    secrets += [secret.partition(":")[2] for secret in secrets]
    secrets += [os.environ.get(name, "") for name in re.findall(r"\$\{?(\w+)", command)]
    for secret in sorted(secrets, key=len, reverse=True):
        output = output.replace(secret, REDACTED) if len(secret) > 3 else output
    return redact_arguments(_SHELL_WORD_PATTERN.findall(command), output)


@asynccontextmanager
async def inject_fault_via_shell(
    fault: Fault, log: Path, on_unhealed: Callable[[str], None]
) -> AsyncIterator[None]:
    """Run the fault's `inject` command, then the block, then its `heal` command.

    Raises CommandFailed, after healing, if `inject` fails. If `heal` fails, the
    callback `on_unhealed` receives the cause.
    """
    heal = DeferredShellCommand("heal", fault.heal)
    try:
        inject = DeferredShellCommand("inject", fault.inject, before=heal)
        try:
            inject.start_command()
            await inject.wait_for_exit(time.monotonic() + fault.command_timeout_s)
        finally:
            problem = inject.close(log)
        if problem is not None:
            raise CommandFailed(problem)
        yield
    finally:
        heal.start_command()
        deadline_s = time.monotonic() + fault.command_timeout_s
        try:
            await heal.wait_for_exit(deadline_s)
        finally:
            # If Ctrl-C arrives while the command runs, keep waiting for it.
            await heal.wait_for_exit(deadline_s)
            if (problem := heal.close(log)) is not None:
                on_unhealed(problem)


def redact_fault_commands(scenario: Scenario) -> Scenario:
    """Return the scenario with a placeholder instead of each command, for storage."""
    if not any(fault.inject for fault in scenario.faults):
        return scenario
    import tomlkit

    # Writing the text anew also drops its comments, which may hold older commands.
    tables = tomlkit.parse(scenario.source).unwrap()
    redacted = {"inject": REDACTED, "heal": REDACTED}
    tables["fault"] = [t | redacted if t.get("inject") else t for t in tables["fault"]]
    faults = tuple(
        replace(fault, inject=REDACTED, heal=REDACTED) if fault.inject else fault
        for fault in scenario.faults
    )
    return replace(scenario, faults=faults, source=tomlkit.dumps(tables))


def restore_fault_commands(stored: Scenario, named: Scenario | None) -> Scenario:
    """Return a stored run's scenario with the commands of the scenario that the user
    named. Commands in a stored run never run, because somebody else may have put them
    there. Raises BenchError if the run needs commands and `named` lacks them.
    """
    if not any(fault.inject for fault in stored.faults):
        return stored
    if named is None:
        raise BenchError(
            "this run injected faults with shell commands, which runs do not store; "
            "allow them by naming your scenario file with --scenario FILE"
        )
    if redact_fault_commands(named).faults != redact_fault_commands(stored).faults:
        raise BenchError("--scenario: its faults differ from those of the run")
    return replace(stored, faults=named.faults)


def find_external_target_errors(
    scenario: Scenario, external: list[str], where: str
) -> list[str]:
    """Return the errors in a scenario's commands and `[[external]]` tables. `external`
    names the run's targets that the benchmark does not start.
    """
    errors = []
    hint = f"this run's external targets are: {', '.join(external) or 'none'}"
    for number, fault in enumerate(scenario.faults):
        if REDACTED in (fault.inject, fault.heal):
            errors.append(
                f"{where}.fault[{number}]: runs store no commands; replace {REDACTED} "
                "with your own"
            )
        elif fault.inject and not set(fault.targets) <= set(external):
            errors.append(
                f"{where}.fault[{number}].targets: commands are for external targets; "
                f"{hint}"
            )
    declared_targets = [e.target for e in scenario.externals or ()]
    for number, name in enumerate(declared_targets):
        if name and (name not in external or name in declared_targets[:number]):
            errors.append(
                f"{where}.external[{number}].target: name one external target, once; "
                f"{hint}"
            )
    return errors
