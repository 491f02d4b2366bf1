"""Test computers: namespaces with their own systemd, user and disk, on an isolated
network. They require root.
"""

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from chandlery.common.timing import wait_until
from tests.programs import judge

SYSTEMD = "/lib/systemd/systemd"
TARGETS = ("sysinit", "basic", "multi-user", "network-online", "shutdown")
"""The only units besides the test's own, so that systemd starts no system services."""
USER_ID = 2_345
COMMAND_S = 120
KEPT = (str(Path(__file__).parents[3]), sys.prefix, sys.base_prefix)
"""Paths that the computers run code from, kept visible even in a temporary directory.
"""

BOOT = """
set -e
cd "$DISK"
mount -t overlay etc -o "lowerdir=/etc,upperdir=$DISK/etc,workdir=$DISK/work/etc" /etc
for closed in $CLOSED; do
  mount -t overlay open -o \
    "lowerdir=$closed,upperdir=$DISK/open$closed,workdir=$DISK/work$closed" "$closed"
done
mount --bind units /etc/systemd/system
mount --bind home /home
mount --bind /dev/null /dev/console
mount --bind -o ro /proc/sys /proc/sys
mount -t cgroup2 groups /sys/fs/cgroup
for folder in /run /tmp /var/tmp; do
  cd $folder  # from here what is covered can still be reached
  mount -t tmpfs empty $folder
  for kept in $KEPT; do
    case $kept in $folder/*)
      mkdir -p $kept && mount --no-canonicalize --bind .${kept#$folder} $kept
    esac
  done
done
cd /
exec env -i container=test SYSTEMD_UNIT_PATH=/etc/systemd/system \
  SYSTEMD_GENERATOR_PATH=/none SYSTEMD_ENVIRONMENT_GENERATOR_PATH=/none \
  $SYSTEMD --system --unit=multi-user.target --log-target=null --show-status=no
"""
ROUTER = """
table inet router {
  chain in {
    type nat hook prerouting priority dstnat
    iifname wan tcp dport { 443, 30301 } dnat ip to 192.168.1.2
  }
  chain out {
    type nat hook postrouting priority srcnat
    meta nfproto ipv4 oifname wan masquerade
  }
  chain through {
    type filter hook forward priority filter
    iifname wan ct state new tcp dport != { 443, 30301 } drop
  }
}
"""


def _run(*words: str, text: str | None = None) -> None:
    ended = subprocess.run(words, input=text, capture_output=True, text=True)
    assert ended.returncode == 0, f"{words}: {ended.stderr}"


class Computer:
    """A computer with the host name NAME.example and the user NAME."""

    def __init__(self, name: str, space: str, disk: Path, group: Path) -> None:
        self.name, self.disk = name, disk
        self.home = disk / "home" / name
        self._space, self._group = space, group
        self._process: subprocess.Popen[bytes] | None = None
        self._first = 0
        """The process id of the computer's systemd."""
        python = Path(sys.executable)
        above = {*python.parents, *python.resolve().parents}
        self._closed = [at for at in above if not at.stat().st_mode & 1]
        """Private directories that the user must be able to enter to reach this Python.
        """
        for folder in ("etc", "units", "work/etc", f"home/{name}"):
            (disk / folder).mkdir(parents=True)
        for closed in self._closed:
            for folder in ("open", "work"):
                Path(f"{disk / folder}{closed}").mkdir(parents=True)
        os.chown(self.home, USER_ID, USER_ID)
        user = f"{name}:x:{USER_ID}:{USER_ID}::/home/{name}:/bin/sh"
        (disk / "etc/passwd").write_text(f"root:x:0:0::/root:/bin/sh\n{user}\n")
        (disk / "etc/group").write_text(f"root:x:0:\n{name}:x:{USER_ID}:\n")
        (disk / "etc/resolv.conf").write_text("nameserver 127.0.0.1\n")
        for target in TARGETS:
            unit = "[Unit]\nDefaultDependencies=no\n"
            (disk / f"units/{target}.target").write_text(unit)

    def boot(self) -> None:
        """Boot the computer and wait until its systemd accepts commands."""
        self._group.mkdir(exist_ok=True)
        closed = " ".join(map(str, self._closed))
        given = {"DISK": str(self.disk), "CLOSED": closed, "SYSTEMD": SYSTEMD}
        given["KEPT"] = " ".join(KEPT)
        joined = f'echo $$ > {self._group}/cgroup.procs && exec "$@"'
        self._process = subprocess.Popen(
            (
                *(
                    "sh",
                    "-c",
                    joined,
                    "-",
                    "nsenter",
                    f"--net=/run/netns/{self._space}",
                ),
                *("unshare", "--pid", "--uts", "--ipc", "--cgroup", "--mount-proc"),
                *("--kill-child", "sh", "-c", BOOT),
            ),
            env={"PATH": os.environ["PATH"], **given},
            stdin=subprocess.DEVNULL,
        )
        started = psutil.Process(self._process.pid)
        [first] = wait_until(started.children, f"{self.name} boots", COMMAND_S)
        self._first = first.pid
        socket = Path(f"/proc/{first.pid}/root/run/systemd/private")
        wait_until(
            lambda: first.name() == "systemd" and socket.exists(), "systemd", COMMAND_S
        )

    def cut_power(self) -> None:
        """Kill all of the computer's processes."""
        if self._process is not None:
            with contextlib.suppress(psutil.NoSuchProcess):
                for first in psutil.Process(self._process.pid).children():
                    first.kill()
            self._process.wait(COMMAND_S)
            self._process = None
        for folder, _, _ in os.walk(self._group, topdown=False):
            Path(folder).rmdir()

    def tried(self, line: str, as_root: bool = False) -> tuple[int, str, str]:
        """Run a shell line in the home directory. Return exit code, stdout
        and stderr.
        """
        user = str(0 if as_root else USER_ID)
        path = f"{Path(sys.executable).parent}:/usr/sbin:/usr/bin:/sbin:/bin"
        ended = subprocess.run(
            (
                *("nsenter", "-t", str(self._first), "-m", "-u", "-i", "-n", "-p"),
                *("-S", user, "-G", user, "sh", "-c", f"cd && {line}"),
            ),
            env={"PATH": path, "HOME": f"/home/{self.name}"},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=COMMAND_S,
        )
        return ended.returncode, ended.stdout, ended.stderr

    def run(self, line: str, as_root: bool = False) -> str:
        """Run a shell line, assert that it succeeds, and return its output."""
        code, output, errors = self.tried(line, as_root)
        assert code == 0, f"{self.name}: {line}\n{output}{errors}"
        return output


class Internet:
    """A network bridge that uses the address ranges reserved for documentation."""

    def __init__(self, folder: Path, groups: Path, undo: contextlib.ExitStack) -> None:
        self._folder, self._groups, self._undo = folder, groups, undo
        self._computers: list[Computer] = []
        self._hosts = "127.0.0.1 localhost\n::1 localhost\n"
        self._bridge = self._space("internet")
        self._ip(self._bridge, "link add bridge up type bridge")

    def _space(self, name: str) -> str:
        space = f"ch{os.getpid()}-{name}"
        _run("ip", "netns", "add", space)
        self._undo.callback(_run, "ip", "netns", "delete", space)
        self._ip(space, "link set lo up")
        return space

    def _ip(self, space: str, *lines: str) -> None:
        _run("ip", "-n", space, "-batch", "-", text="\n".join(lines) + "\n")

    def add(
        self, name: str, *, has_router: bool, has_4: bool = True, has_6: bool = True
    ) -> Computer:
        """Add a computer. Its optional router forwards only ports 443 and 30301."""
        number = len(self._computers) + 1
        space = self._space(name)
        outer = self._space(f"{name}-router") if has_router else space
        self._ip(
            self._bridge,
            f"link add {name} type veth peer wan netns {outer}",
            f"link set {name} master bridge up",
        )
        self._ip(outer, "link set wan up")
        if has_router:
            self._ip(outer, f"link add lan up type veth peer lan netns {space}")
            self._ip(space, "link set lan up")
            inside = ("ip", "netns", "exec", outer)
            forward = ("net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
            _run(*inside, "sysctl", *forward)
            _run(*inside, str(judge("nft")), "-f", "-", text=ROUTER)
        if has_4:
            self._hosts += f"203.0.113.{number} {name}.example\n"
            self._ip(outer, f"address add 203.0.113.{number}/24 dev wan")
        if has_4 and has_router:
            self._ip(outer, "address add 192.168.1.1/24 dev lan")
            own = "address add 192.168.1.2/24 dev lan"
            self._ip(space, own, "route add default via 192.168.1.1")
        if has_6:
            self._add_6(name, number, outer, space)
        made = Computer(name, space, self._folder / name, self._groups / space)
        self._undo.callback(made.cut_power)
        self._computers.append(made)
        return made

    def _add_6(self, name: str, number: int, outer: str, space: str) -> None:
        """Give the computer its own IPv6 subnet, whether or not it has a router."""
        net = f"2001:db8:{number}:"
        self._hosts += f"{net}:2 {name}.example\n"
        others = (at for at in range(1, 10) if at != number)
        self._ip(
            outer,
            f"address add fe80::{number}/64 dev wan nodad",
            *(f"route add 2001:db8:{at}::/64 via fe80::{at} dev wan" for at in others),
        )
        if outer == space:
            self._ip(space, f"address add {net}:2/64 dev wan nodad")
        else:
            self._ip(outer, f"address add {net}:1/64 dev lan nodad")
            own = f"address add {net}:2/64 dev lan nodad"
            self._ip(space, own, f"route add default via {net}:1")

    def boot(self) -> None:
        """Boot all computers, each with a hosts file that lists the others."""
        for computer in self._computers:
            (computer.disk / "etc/hosts").write_text(self._hosts)
            computer.boot()


@contextlib.contextmanager
def internet(folder: Path) -> Iterator[Internet]:
    """Yield an isolated network, or skip the test if one cannot be created."""
    judge("systemd-analyze")
    mounted = psutil.disk_partitions(all=True)
    groups = next((at.mountpoint for at in mounted if at.fstype == "cgroup2"), None)
    if os.geteuid() or groups is None or not os.access(groups, os.W_OK):
        pytest.skip("a systemd of one's own needs root and cgroup2")
    with contextlib.ExitStack() as undo:
        yield Internet(folder, Path(groups), undo)
