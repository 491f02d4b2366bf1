"""The commands that the manifests of both backends run inside containers.

Source: pid_namespaces(7); Kubernetes, "Configure a Security Context for a Pod".
"""

import os
import signal

from chandlery.common.ports import LOOPBACK_HOST

INIT_COMMAND = ("tini", "--")
"""The prefix of every command in Kubernetes, which lacks Compose's `init: true`.

The kernel discards a signal to a container's first process unless that process has a
handler, which no program has while it starts. Under an init process, the signal's
default action applies.
"""
PROBE_TIMEOUT_S = 5
_CONNECT = (
    "import socket, sys; host, port, subject = sys.argv[1:]; "
    f"socket.setdefaulttimeout({PROBE_TIMEOUT_S}); "
    "s = socket.socket(type=socket.{}); s.connect((host, int(port)))"
)
_PROBE_SCRIPT_BY_KIND = {
    "tcp": _CONNECT.format("SOCK_STREAM"),
    "http": _CONNECT.format("SOCK_STREAM")
    + r'; s.sendall(f"GET {subject} HTTP/1.0\r\nHost: localhost\r\n\r\n".encode()); '
    'reply = s.makefile(errors="replace").read(); '
    'sys.exit(0 if reply.split()[1:2] == ["200"] else reply)',
    # The query is a header that announces one question, the name, type A and class IN.
    "dns": _CONNECT.format("SOCK_DGRAM")
    + '; name = b"".join(bytes([len(x)]) + x for x in subject.encode().split(b".")); '
    r's.send(b"id\0\0\0\1" + bytes(6) + name + b"\0\0\1\0\1"); s.recv(512)',
}


def probe_command(
    kind: str, port: int, subject: str = "", host: str = LOOPBACK_HOST
) -> list[str]:
    """Return a health check's command, which exits with code 0 on success.

    The kind "http" expects status 200 for the path `subject`, "tcp" a connection, and
    "dns" a response to a query for the name `subject`. A check runs every few seconds
    in every container, so it imports only `socket`. `-S` skips site-packages.
    """
    script = _PROBE_SCRIPT_BY_KIND[kind]
    return ["python", "-I", "-S", "-c", script, host, str(port), subject]


def revoke_group_access_script(volume: str) -> str:
    """Return the shell command that undoes Kubernetes' `fsGroup` inside a volume.

    If the volume's root lacks the group's permissions, the kubelet grants them on every
    file. A node then refuses its keys, and PostgreSQL its data. The command leaves out
    the root, so that the kubelet need not repeat this, and other users' files, such as
    lost+found. A key that everybody can read stays so, and is still refused.
    """
    return (
        f"find {volume} -mindepth 1 ! -user `id -u` -prune "
        "-o ! -type l -perm /g=rwx -exec chmod g= {} +"
    )


def exit_on_sigterm_as_first_process() -> None:
    """Give SIGTERM its default effect in a container that has no init process."""
    if os.getpid() == 1:
        signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))
