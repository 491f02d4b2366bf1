"""Generates a systemd unit, a Compose file or Kubernetes manifests for a node.

    print(render_manifest(directory, "systemd"))

All are derived from the node's settings, and restart the node after a crash, reboot or
update. A node stays down after a configuration error or a safety halt: systemd decides
by the exit code, and in a container the node decides by the files in its directory.

Source: systemd.service(5) and systemd.exec(5); Docker, "Start containers
automatically"; Kubernetes, "Pod Lifecycle" and "Service" (publishNotReadyAddresses).
"""

import json
import os
import pwd
from collections.abc import Callable, Mapping
from importlib.metadata import version
from pathlib import Path
from shlex import quote
from string import Template

from chandlery.common.install_info import PYTHON_MODULE_COMMAND
from chandlery.node.config import NodeConfig, load_config
from chandlery.node.networks.layout import NetworkError

METRICS_PORT = 9545
STOP_TIMEOUT_S = 60
SYSTEMD_WRITABLE_TMP_SETTING = "ReadWritePaths=/tmp"
"""The systemd setting used instead of `PrivateTmp` when the node's files are under
/tmp, because `PrivateTmp` would hide them.
"""
NO_RESTART_EXIT_CODES = (2, 3)
"""Exit codes of `chandlery start` for errors that a restart cannot fix."""

SYSTEMD_TEMPLATE = """\
# $folder/node.service: systemctl enable --now it after
#   cp FILE /etc/systemd/system/$name.service && systemctl daemon-reload
[Unit]
Description=chandlery node of $folder_plain
Wants=network-online.target
After=network-online.target
StartLimitIntervalSec=0

[Service]
$account
ExecStart=$command
Restart=always
RestartSec=2
RestartPreventExitStatus=$stays_down
TimeoutStopSec=$stop_s
LimitNOFILE=65536
NoNewPrivileges=yes
ProtectSystem=strict
$temporary
ReadWritePaths=$folder_quoted
$ports_below_1024
[Install]
WantedBy=multi-user.target
"""

COMPOSE_TEMPLATE = """\
# docker compose up --detach
# The image: `chandlery central manifests single --out image` writes its Dockerfile.
# Docker restarts the container after any exit. A node that halted for safety waits
# for its operator: `docker compose logs` says what to do.
# To dial peers by IPv6 it needs a network with `enable_ipv6`, which Docker's own lacks.
name: $name
services:
  node:
    image: $image
    command: ["chandlery", "start", "/node"]
    user: "$uid:$gid"
    environment:
      CHANDLERY_P2P_HOST: 0.0.0.0
      CHANDLERY_RPC_HOST: 0.0.0.0
      CHANDLERY_METRICS_PORT: "$metrics_port"
    volumes:
      - type: bind
        source: $folder_json
        target: /node
$certificates    ports:
      - "$p2p_port:$p2p_port"
      - "127.0.0.1:$rpc_port:$rpc_port"
$public_port    healthcheck:
      test: ["CMD", "python", "-c", "$probe"]
      interval: 30s
      start_period: 60s
    cap_drop: ["ALL"]
    read_only: true
    tmpfs: ["/tmp"]
    security_opt: ["no-new-privileges:true"]
    restart: unless-stopped
    logging: {driver: local}  # which deletes old lines; Docker's default keeps all
    stop_grace_period: ${stop_s}s
"""

KUBERNETES_TEMPLATE = """\
# kubectl apply -f FILE, then move the stopped node's folder into its volume, once:
#   kubectl cp $folder_shell $name-0:/node -c wait
#   kubectl exec $name-0 -c wait -- mv $copied_shell /node/data
# The image: `chandlery central manifests single --out image` writes its Dockerfile.
# Kubernetes restarts the container after any exit. A node that halted for safety
# waits for its operator: `kubectl logs $name-0` says what to do.
apiVersion: v1
kind: Service
metadata:
  name: $name
spec:
  type: LoadBalancer
  selector: {app: $name}
  # No node is ready while the chain is stalled, but peers must still reach it.
  publishNotReadyAddresses: true
  ports:
    - {name: peers, port: $p2p_port}
$public_port---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: $name
spec:
  serviceName: $name
  replicas: 1  # two processes with one key would contradict each other
  selector:
    matchLabels: {app: $name}
  template:
    metadata:
      labels: {app: $name}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: $stop_s
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
$ports_below_1024      initContainers:
        - name: wait
          image: $image
          command: [sh, -c, "until [ -e /node/data/genesis.json ]; do sleep 1; done"]
          securityContext: &closed
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts: &mounts
            - {name: node, mountPath: /node}
            - {name: tmp, mountPath: /tmp}
      containers:
        - name: node
          image: $image
          command: [chandlery, start, /node/data]
          env:
            - {name: CHANDLERY_P2P_HOST, value: 0.0.0.0}
            - {name: CHANDLERY_METRICS_HOST, value: 0.0.0.0}
            - {name: CHANDLERY_METRICS_PORT, value: "$metrics_port"}
          ports:
            - {name: peers, containerPort: $p2p_port}
            - {name: metrics, containerPort: $metrics_port}
$public_container_port          startupProbe:
            httpGet: {path: /live, port: metrics}
            periodSeconds: 5
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /live, port: metrics}
            periodSeconds: 30
            timeoutSeconds: 10  # a node that is busy is not dead
          readinessProbe:
            httpGet: {path: /ready, port: metrics}
          securityContext: *closed
          volumeMounts: *mounts
      volumes:
        - {name: tmp, emptyDir: {sizeLimit: 64Mi}}
  volumeClaimTemplates:
    - metadata: {name: node}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 20Gi}}
"""
ALLOW_PRIVILEGED_PORTS_SYSCTL = """\
        sysctls: [{name: net.ipv4.ip_unprivileged_port_start, value: "0"}]
"""
"""The pod setting that lets an unprivileged process listen on ports below 1024.
Kubernetes classifies this sysctl as safe. Docker sets it by default, but containerd
does so only from version 2.0.
"""
LIVENESS_PROBE_SCRIPT = (
    "import urllib.request as r; "
    f"r.urlopen('http://127.0.0.1:{METRICS_PORT}/live', timeout=3)"
)


def render_manifest(directory: Path, form: str) -> str:
    """Return a node's deployment manifest. `form` is "systemd", "compose" or
    "kubernetes". Raises NetworkError or ConfigError.
    """
    config = load_config(directory, environment={})
    if not (directory / "genesis.json").exists():
        raise NetworkError(f"{directory} belongs to no network yet: it has no genesis")
    return MANIFEST_RENDERERS[form](directory.resolve(), config)


def _template_values(directory: Path, config: NodeConfig) -> Mapping[str, object]:
    status = directory.stat()
    return {
        "name": service_name(directory),
        "image": f"chandlery:{version('chandlery')}",
        "folder": directory,
        "p2p_port": config.p2p.port,
        "rpc_port": config.rpc.port,
        "metrics_port": METRICS_PORT,
        "stop_s": STOP_TIMEOUT_S,
        "uid": status.st_uid,
        "gid": status.st_gid,
    }


def service_name(directory: Path) -> str:
    """Return the name of a node's service, made of letters, digits and hyphens."""
    name = directory.name.lower()
    sanitized = "".join(c if c.isascii() and c.isalnum() else "-" for c in name)
    return f"chandlery-{sanitized.strip('-')[:40] or 'node'}"


def _has_privileged_port(config: NodeConfig) -> bool:
    ports = (config.p2p.port, config.rpc.port, config.public.port)
    return any(0 < port < 1024 for port in ports)


def _systemd_unit(directory: Path, config: NodeConfig) -> str:
    argv = (*PYTHON_MODULE_COMMAND, "chandlery", "start", str(directory))
    is_in_tmp = any(arg.startswith(("/tmp/", "/var/tmp/")) for arg in argv)
    has_low_port = _has_privileged_port(config)
    return Template(SYSTEMD_TEMPLATE).substitute(
        _template_values(directory, config),
        account=_systemd_user_settings(directory),
        command=" ".join(_quote_for_systemd(arg).replace("$", "$$") for arg in argv),
        folder_quoted=_quote_for_systemd(str(directory)),
        folder_plain=str(directory).replace("%", "%%"),
        temporary=SYSTEMD_WRITABLE_TMP_SETTING if is_in_tmp else "PrivateTmp=yes",
        stays_down=" ".join(map(str, NO_RESTART_EXIT_CODES)),
        ports_below_1024="AmbientCapabilities=CAP_NET_BIND_SERVICE\n"
        if has_low_port
        else "",
    )


def _systemd_user_settings(directory: Path) -> str:
    """Return the systemd settings that run the node as the user who owns
    `directory`.
    """
    status = directory.stat()
    try:
        return f"User={pwd.getpwuid(status.st_uid).pw_name}"
    # The user has no passwd entry and thus no default group, so give both ids as
    # numbers.
    except KeyError:
        return f"User={status.st_uid}\nGroup={status.st_gid}"


def _quote_for_systemd(word: str) -> str:
    """Quote one word for a systemd unit file, and escape `%`, which starts a specifier.

    `$` is not escaped here, because systemd expands variables only in command lines.
    """
    escaped = word.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%")
    is_plain = all(c.isalnum() or c in "/._-+@:%$" for c in word)
    return escaped if is_plain else f'"{escaped}"'


def _compose_file(directory: Path, config: NodeConfig) -> str:
    port = config.public.port
    return Template(COMPOSE_TEMPLATE).substitute(
        _template_values(directory, config),
        folder_json=_quote_for_compose(directory),
        certificates="".join(
            f"      - type: bind\n        source: {_quote_for_compose(folder)}\n"
            f"        target: {_quote_for_compose(folder)}\n        read_only: true\n"
            for folder in _certificate_folders(directory, config)
        ),
        public_port=f'      - "{port}:{port}"\n' if port else "",
        probe=LIVENESS_PROBE_SCRIPT,
    )


def _quote_for_compose(path: Path) -> str:
    """Quote a path for a Compose file and escape $, which starts a variable."""
    return json.dumps(str(path)).replace("$", "$$")


def _certificate_folders(directory: Path, config: NodeConfig) -> list[Path]:
    """Return the folders that hold the node's TLS certificate and key, except those
    inside the node's directory.

    Let's Encrypt provides these files as symlinks. The result therefore includes the
    folders of both the links and their targets.
    """
    tls_files = filter(None, (config.public.certificate, config.public.key))
    files = [directory / name for name in tls_files]
    folders = {path.parent for file in files for path in (file, file.resolve())}
    return sorted(f for f in folders if not f.is_relative_to(directory))


def _kubernetes_manifests(directory: Path, config: NodeConfig) -> str:
    if external_dirs := _certificate_folders(directory, config):
        raise NetworkError(
            f"the certificate is in {external_dirs[0]}, but a volume holds the "
            "node's folder alone: copy certificate and key into that, and name them "
            "in node.toml"
        )
    port = config.public.port
    return Template(KUBERNETES_TEMPLATE).substitute(
        _template_values(directory, config),
        folder_shell=quote(os.fspath(directory)),
        copied_shell=quote(f"/node/{directory.name}"),
        ports_below_1024=ALLOW_PRIVILEGED_PORTS_SYSCTL
        if _has_privileged_port(config)
        else "",
        public_port=f"    - {{name: public, port: {port}}}\n" if port else "",
        public_container_port=(
            f"            - {{name: public, containerPort: {port}}}\n" if port else ""
        ),
    )


MANIFEST_RENDERERS: Mapping[str, Callable[[Path, NodeConfig], str]] = {
    "systemd": _systemd_unit,
    "compose": _compose_file,
    "kubernetes": _kubernetes_manifests,
}
