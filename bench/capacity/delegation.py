"""Obtains a cgroup in which this process may set CPU quotas, or says how to get one.

With cgroup v2, that cgroup may lie outside the systemd unit that started the run. The
unit's CPU limit is carried over, but its memory limit no longer applies.

Source: org.freedesktop.systemd1(5); logind.conf(5); systemd's "Control Group APIs and
Delegation".
"""

import atexit
import os
import secrets
import shutil
import signal
import subprocess
import time
from pathlib import Path

from chandlery.bench.machine.cgroups import (
    CgroupHierarchy,
    QuotaUnavailable,
    find_hierarchy,
)
from chandlery.bench.machine.cleanup import Watcher

CGROUP_PREFIX = "chandlery-cpu-"
SYSTEMD_RUNTIME_DIR = Path("/run/systemd/system")
"""This directory exists if the system was booted with systemd (sd_booted(3))."""
SYSTEMD_SCOPE_TIMEOUT_S = 15.0
SYSTEMD_SCOPE_POLL_INTERVAL_S = 0.05
DELEGATION_REMEDY = (
    "To enable CPU quotas, run these commands, log out everywhere and log in again:\n"
    "    sudo mkdir -p /etc/systemd/system/user@.service.d\n"
    "    printf '[Service]\\nDelegate=cpu memory pids\\n' | "
    "sudo tee /etc/systemd/system/user@.service.d/delegate-cpu.conf\n"
    "    sudo systemctl daemon-reload"
)
USER_MANAGER_REMEDY = (
    "To enable CPU quotas, start your systemd user instance (on Debian and Ubuntu, it "
    "needs the package dbus-user-session):\n"
    '    sudo loginctl enable-linger "$(id -un)"'
)
ROOT_REMEDY = (
    "To enable CPU quotas, run the benchmark as root:\n"
    # `make compare` leaves the program in the checkout, and not on the PATH.
    '    sudo "$(command -v chandlery || echo .venv/bin/chandlery)" compare'
)
CONTAINER_REMEDY = (
    "To enable CPU quotas, run the benchmark as root (sudo) with writable cgroups. "
    "These options provide them to a container, but end its isolation from the host:\n"
    "    docker run --user root --privileged --cgroupns=host ..."
)
# Stays in the unit that the benchmark leaves. logind stops a user's systemd instance,
# and with it our scope, ten seconds after their last login session has become empty.
# If the unit is a service, stopping it must still stop the benchmark.
PLACEHOLDER_SCRIPT = """
case "$0" in *.service) trap 'kill -TERM $PPID' TERM ;; esac
read -r _
"""


class DelegationUnavailable(QuotaUnavailable):
    """systemd gave this user no CPU controller. `remedy` says how to change that."""

    def __init__(self, reason: str, remedy: str) -> None:
        super().__init__(reason)
        self.remedy = remedy


def quota_remedy(error: QuotaUnavailable) -> str:
    """Return the instructions that enable CPU quotas after this error."""
    if isinstance(error, DelegationUnavailable):
        return error.remedy
    is_host_user = SYSTEMD_RUNTIME_DIR.is_dir() and os.geteuid() != 0
    return ROOT_REMEDY if is_host_user else CONTAINER_REMEDY


def acquire_cpu_controller(hierarchy: CgroupHierarchy) -> None:
    """Try to enable cgroup v2's CPU controller in a cgroup that holds only this
    process. Raises QuotaUnavailable or OSError.
    """
    pid = str(os.getpid())
    # A container may reach its host's systemd, to which our id names another process.
    if SYSTEMD_RUNTIME_DIR.is_dir() and shutil.which("busctl"):
        cgroup = _enter_delegated_scope(hierarchy)
        if not _has_cpu_controller(cgroup):
            raise DelegationUnavailable(
                "systemd does not delegate the CPU controller", DELEGATION_REMEDY
            )
    else:
        cgroup = hierarchy.cgroup_of(os.getpid())
        # Only the true root lacks this file. It may have both processes and children.
        is_root = (
            cgroup == hierarchy.mount_point and not (cgroup / "cgroup.type").exists()
        )
        if is_root and _has_cpu_controller(cgroup) and not os.geteuid():
            (cgroup / "cgroup.subtree_control").write_text("+cpu")
            return
        is_alone = (cgroup / "cgroup.procs").read_text().split() == [pid]
        if not (is_alone and _has_cpu_controller(cgroup)):
            return
    # A cgroup can pass a controller on only while it has no processes of its own.
    leaf = cgroup / "benchmark"
    leaf.mkdir()
    (leaf / "cgroup.procs").write_text(pid)
    (cgroup / "cgroup.subtree_control").write_text("+cpu")


def _has_cpu_controller(cgroup: Path) -> bool:
    return "cpu" in (cgroup / "cgroup.controllers").read_text().split()


def _enter_delegated_scope(hierarchy: CgroupHierarchy) -> Path:
    """Ask systemd for a delegated scope that holds this process, as `systemd-run
    --scope` does. systemd removes it when its last process exits. Root may need one
    too, because systemd enables the CPU controller only for units that use it.
    """
    origin = hierarchy.cgroup_of(os.getpid())
    if origin.name.startswith(CGROUP_PREFIX):
        return origin
    name = f"{CGROUP_PREFIX}{secrets.token_hex(4)}.scope"
    placeholder = Watcher(PLACEHOLDER_SCRIPT, origin.name)
    # Cron jobs and `su` do not set the variable that locates the user's instance.
    environment = {"XDG_RUNTIME_DIR": f"/run/user/{os.geteuid()}", **os.environ}
    reply = subprocess.run(
        _start_scope_command(name, hierarchy.inherited_quota_cores()),
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    if reply.returncode:
        placeholder.finish()
        raise DelegationUnavailable(
            f"systemd delegated no cgroup ({reply.stderr.strip()})",
            USER_MANAGER_REMEDY if os.geteuid() else CONTAINER_REMEDY,
        )
    atexit.register(placeholder.finish)
    deadline_s = time.monotonic() + SYSTEMD_SCOPE_TIMEOUT_S
    while (scope := hierarchy.cgroup_of(os.getpid())).name != name:
        if time.monotonic() > deadline_s:
            raise QuotaUnavailable("systemd did not move this process to a new cgroup")
        time.sleep(SYSTEMD_SCOPE_POLL_INTERVAL_S)
    return scope


def _start_scope_command(name: str, quota_cores: float | None) -> list[str]:
    properties = [
        ["PIDs", "au", "1", str(os.getpid())],
        ["Delegate", "b", "true"],
        ["CollectMode", "s", "inactive-or-failed"],
    ]
    if quota_cores is not None:
        # The limit of the unit that we leave continues to apply.
        properties.append(["CPUQuotaPerSecUSec", "t", str(round(quota_cores * 1e6))])
    return [
        "busctl",
        "--system" if os.geteuid() == 0 else "--user",
        f"--timeout={SYSTEMD_SCOPE_TIMEOUT_S:g}",
        "call",
        "org.freedesktop.systemd1",
        "/org/freedesktop/systemd1",
        "org.freedesktop.systemd1.Manager",
        "StartTransientUnit",
        "ssa(sv)a(sa(sv))",
        name,
        "fail",
        str(len(properties)),
        *(word for words in properties for word in words),
        "0",
    ]


def logout_warning() -> str:
    """Warn if a run under nohup or tmux was started by the user's systemd instance, as
    in a desktop's terminal. No login session keeps that instance alive after a logout.
    """
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN and "TMUX" not in os.environ:
        return ""
    try:
        cgroup = find_hierarchy().cgroup_of(os.getpid())
        if f"user@{os.geteuid()}.service" not in cgroup.parts:
            return ""
        command = ["loginctl", "show-user", str(os.geteuid()), "--property=Linger"]
        reply = subprocess.run(command, capture_output=True, text=True, check=False)
    except QuotaUnavailable, OSError:  # This system has no logind to stop the run.
        return ""
    if "Linger=no" not in reply.stdout:
        return ""
    return (
        "systemd may stop this terminal's programs when you log out. To prevent that, "
        "run: loginctl enable-linger"
    )
