"""Generates a systemd unit, a Compose file or Kubernetes manifests for a node, or
one Compose file for a local network.

    print(render_manifest(directory, "systemd"))

All are derived from the node's settings, and restart the node after a crash, reboot or
update. A node stays down after a configuration error or a safety halt: systemd decides
by the exit code, and in a container the node decides by the files in its directory.

The nodes of a local network dial each other on loopback, where a container reaches only
itself. Their manifests therefore override `[p2p] peers` and `address` with host names.
`chandlery network up` can therefore still run the same network.

A manifest publishes a port beyond loopback only if node.toml opens it to other hosts.
Under Compose, other containers can reach the private JSON-RPC port, so node.toml gets a
token.

Source: systemd.service(5) and systemd.exec(5); Docker, "Start containers
automatically"; Kubernetes, "Pod Lifecycle" and "Service" (publishNotReadyAddresses).
"""

import json
import logging
import os
import pwd
from collections.abc import Callable, Mapping, Sequence
from importlib.metadata import version
from itertools import count
from pathlib import Path
from shlex import quote
from string import Template

from chandlery.common.containers import (
    INIT_COMMAND,
    PROBE_TIMEOUT_S,
    probe_command,
    revoke_group_access_script,
)
from chandlery.common.install_info import PYTHON_MODULE_COMMAND
from chandlery.node.config import NodeConfig, is_loopback_host, load_config
from chandlery.node.gossip.records import is_local_host
from chandlery.node.networks.layout import (
    NODE_NAME_PATTERN,
    LocalNode,
    NetworkError,
    add_rpc_token,
    new_rpc_token,
    nodes_from_descriptor,
    read_network,
)
from chandlery.node.primitives.types import hex_data
from chandlery.node.transport.settings import parse_dial_target

log = logging.getLogger("chandlery")

MANIFEST_SUFFIXES = {
    "systemd": ".service",
    "compose": ".compose.yaml",
    "kubernetes": ".yaml",
}
NETWORK_COMPOSE_FILE = "compose.yaml"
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

IMAGE_INSTRUCTIONS = """\
# To build the image, run in a checkout of chandlery:
#   chandlery central manifests single --out image
#   docker build -t $image -f image/Dockerfile .
"""
COMPOSE_TEMPLATE = """\
# Save this file as $file_name, and run in its directory:
#   docker compose $arguments
$image_instructions\
# A node is healthy while it follows a running chain (`/ready`).
# Docker restarts the container after any exit. A node that halted for safety waits
# for its operator: `docker compose logs` says what to do.
# To dial peers by IPv6 it needs a network with `enable_ipv6`, which Docker's own lacks.
name: $name
services:
$services"""
COMPOSE_SERVICE_TEMPLATE = """\
  $service:
    image: $image
    command: ["chandlery", "start", "/node"]
    init: true  # A starting node would ignore SIGTERM as process 1.
    user: "$uid:$gid"
    environment:
      CHANDLERY_P2P_HOST: 0.0.0.0
      CHANDLERY_RPC_HOST: 0.0.0.0  # Clients need the [rpc] token in node.toml.
      CHANDLERY_METRICS_PORT: "$metrics_port"
$peers    volumes:
      - type: bind
        source: $folder_json
        target: /node
$certificates    ports:
      - "$p2p_host$p2p_port:$p2p_port"
      - "127.0.0.1:$rpc_port:$rpc_port"
$public_port    healthcheck:
      test: $probe
      interval: 5s
      timeout: ${probe_timeout_s}s
      start_period: 60s
    cap_drop: ["ALL"]
    read_only: true
    tmpfs: ["/tmp"]
    security_opt: ["no-new-privileges:true"]
    restart: unless-stopped
    logging: {driver: local}  # which deletes old lines; Docker's default keeps all
    stop_grace_period: ${stop_s}s
"""
COMPOSE_SHARED_NETWORK_TEMPLATE = """\
    networks:
      default: {aliases: [$alias]}
# The Compose files of all nodes of this local network share one Docker network.
networks:
  default: {name: $network}
"""

KUBERNETES_TEMPLATE = """\
# kubectl apply -f FILE, then move the stopped node's folder into its volume, once:
#   kubectl cp $folder_shell $name-0:/node -c wait
#   kubectl exec $name-0 -c wait -- mv $copied_shell /node/data
$image_instructions\
# Kubernetes restarts the container after any exit. A node that halted for safety
# waits for its operator: `kubectl logs $name-0` says what to do.
apiVersion: v1
kind: Service
metadata:
  name: $name
spec:
  type: $service_type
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
          # Waits for the node's folder, and makes it private again after fsGroup.
          command: $wait_command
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
          command: $start_command
          env:
            - {name: CHANDLERY_P2P_HOST, value: 0.0.0.0}
            - {name: CHANDLERY_METRICS_HOST, value: 0.0.0.0}
            - {name: CHANDLERY_METRICS_PORT, value: "$metrics_port"}
$peers          ports:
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
KUBERNETES_PUBLIC_SERVICE_TEMPLATE = """\
---
apiVersion: v1
kind: Service
metadata:
  name: $name-public
spec:
  type: LoadBalancer
  selector: {app: $name}
  publishNotReadyAddresses: true
  ports:
"""
"""The start of a second service, for a public port whose node keeps its peer port
inside the cluster.
"""
LOOPBACK_PREFIX = "127.0.0.1:"
"""Makes Compose publish a port on loopback instead of on all addresses."""
ALLOW_PRIVILEGED_PORTS_SYSCTL = """\
        sysctls: [{name: net.ipv4.ip_unprivileged_port_start, value: "0"}]
"""
"""The pod setting that lets an unprivileged process listen on ports below 1024.
Kubernetes classifies this sysctl as safe. Docker sets it by default, but containerd
does so only from version 2.0.
"""


def render_manifest(directory: Path, form: str) -> str:
    """Return the deployment manifest of a node or a local network. `form` is "systemd",
    "compose" or "kubernetes". Raises NetworkError or ConfigError.
    """
    if not is_network_directory(directory):
        return MANIFEST_RENDERERS[form](directory.resolve(), _load_member(directory))
    nodes = read_network(directory.resolve())
    if form != "compose":
        raise NetworkError(
            f"{directory} is a whole network: add --format compose, or name one node, "
            f"such as {directory / nodes[0].name}"
        )
    return _network_compose_file(directory.resolve(), nodes)


def is_network_directory(directory: Path) -> bool:
    """Return whether a directory holds a local network rather than one node."""
    has_nodes = any(NODE_NAME_PATTERN.match(p.name) for p in directory.glob("node*"))
    return has_nodes and not (directory / "node.toml").exists()


def manifest_file_name(directory: Path, form: str) -> str:
    """Return the name under which the manifest of a node or a network is saved."""
    if is_network_directory(directory):
        return NETWORK_COMPOSE_FILE
    return service_name(directory) + MANIFEST_SUFFIXES[form]


def _load_member(directory: Path) -> NodeConfig:
    config = load_config(directory, environment={})
    if not (directory / "genesis.json").exists():
        raise NetworkError(f"{directory} belongs to no network yet: it has no genesis")
    return config


def _peer_variables(
    directory: Path, config: NodeConfig, hosts: Mapping[LocalNode, str]
) -> dict[str, str]:
    """Return the environment with which a node dials the nodes in `hosts` by their host
    names, and announces its own. It is empty if none of them is the node's peer.
    """
    lines = {
        node.address: f"{hex_data(node.address)}@{host}:"
        + node.p2p_address.rpartition(":")[2]
        for node, host in hosts.items()
    }
    peers = []
    for line in config.p2p.peers:
        target = parse_dial_target(line)
        peers.append(lines.get(target.address, line))
        if target.address not in lines and is_local_host(target.host):
            log.warning(
                "%s dials a peer at %s, which a container cannot reach; give that peer "
                "another address under [p2p] peers",
                config.directory,
                target.endpoint,
            )
    if tuple(peers) == config.p2p.peers:
        return {}
    variables = {"CHANDLERY_P2P_PEERS": ",".join(peers)}
    # A validator that announces no address warns that no other machine can dial it.
    for node, host in hosts.items():
        if node.name == directory.name and not config.p2p.address:
            variables["CHANDLERY_P2P_ADDRESS"] = f"{host}:{config.p2p.port}"
    return variables


def _hosts_of_loopback_siblings(directory: Path) -> dict[LocalNode, str]:
    """Return the service name of each node that listens on loopback in the local
    network to which a node belongs.
    """
    if directory.name not in nodes_from_descriptor(directory.parent):
        return {}
    return {
        node: service_name(node.directory)
        for node in read_network(directory.parent)
        if is_local_host(node.p2p_address.rpartition(":")[0])
    }


def _image() -> str:
    return f"chandlery:{version('chandlery')}"


def _image_instructions() -> str:
    return Template(IMAGE_INSTRUCTIONS).substitute(image=_image())


def _metrics_port(config: NodeConfig) -> int:
    taken = (config.p2p.port, config.rpc.port, config.public.port)
    return next(port for port in count(METRICS_PORT) if port not in taken)


def _template_values(directory: Path, config: NodeConfig) -> Mapping[str, object]:
    status = directory.stat()
    return {
        "name": service_name(directory),
        "image": _image(),
        "folder": directory,
        "p2p_port": config.p2p.port,
        "rpc_port": config.rpc.port,
        "metrics_port": _metrics_port(config),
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


def _accepts_remote_peers(config: NodeConfig) -> bool:
    """Return whether a node listens on, or announces, an address beyond loopback."""
    announced = config.p2p.address.rpartition(":")[0] or config.p2p.address
    hosts = (config.p2p.host, announced or config.p2p.host)
    return not all(map(is_loopback_host, hosts))


def _add_missing_tokens(configs: Sequence[NodeConfig]) -> None:
    token = new_rpc_token()
    for config in configs:
        if not config.rpc.token:
            add_rpc_token(config.directory, token)


def _compose_file(directory: Path, config: NodeConfig) -> str:
    peers = _peer_variables(directory, config, _hosts_of_loopback_siblings(directory))
    p2p_host = "" if _accepts_remote_peers(config) else LOOPBACK_PREFIX
    service = _compose_service(config, directory, "node", peers, p2p_host)
    _add_missing_tokens([config])
    if peers:
        service += Template(COMPOSE_SHARED_NETWORK_TEMPLATE).substitute(
            alias=service_name(directory),
            network=f"{service_name(directory.parent)}-peers",
        )
    file_name = manifest_file_name(directory, "compose")
    return Template(COMPOSE_TEMPLATE).substitute(
        file_name=file_name,
        arguments=f"-f {file_name} up --detach",
        image_instructions=_image_instructions(),
        name=service_name(directory),
        services=service,
    )


def _network_compose_file(directory: Path, nodes: Sequence[LocalNode]) -> str:
    hosts = {node: node.name for node in nodes}
    services = []
    configs = [_load_member(node.directory) for node in nodes]
    for node, config in zip(nodes, configs, strict=True):
        peers = _peer_variables(node.directory, config, hosts)
        services.append(
            _compose_service(config, node.directory, node.name, peers, LOOPBACK_PREFIX)
        )
    _add_missing_tokens(configs)
    return Template(COMPOSE_TEMPLATE).substitute(
        file_name=NETWORK_COMPOSE_FILE,
        arguments="up --wait",
        image_instructions=_image_instructions(),
        name=service_name(directory),
        services="".join(services),
    )


def _compose_service(
    config: NodeConfig,
    directory: Path,
    service: str,
    peers: Mapping[str, str],
    p2p_host: str,
) -> str:
    """Return one node's service. `p2p_host` is the prefix that publishes its peer port
    on one address only, or "".
    """
    port = config.public.port
    public_host = ""
    if port and is_loopback_host(config.public.host):
        public_host = LOOPBACK_PREFIX
        peers = {**peers, "CHANDLERY_PUBLIC_HOST": "0.0.0.0"}
    probe = probe_command("http", _metrics_port(config), "/ready")
    return Template(COMPOSE_SERVICE_TEMPLATE).substitute(
        _template_values(directory, config),
        service=service,
        peers="".join(
            f"      {name}: {json.dumps(value)}\n" for name, value in peers.items()
        ),
        p2p_host=p2p_host,
        folder_json=_quote_for_compose(directory),
        certificates="".join(
            f"      - type: bind\n        source: {_quote_for_compose(folder)}\n"
            f"        target: {_quote_for_compose(folder)}\n        read_only: true\n"
            for folder in _certificate_folders(directory, config)
        ),
        public_port=f'      - "{public_host}{port}:{port}"\n' if port else "",
        probe=json.dumps(["CMD", *probe]),
        probe_timeout_s=PROBE_TIMEOUT_S,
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
    peers = _peer_variables(directory, config, _hosts_of_loopback_siblings(directory))
    is_published = _accepts_remote_peers(config)
    public_port = ""
    if port and not is_loopback_host(config.public.host):
        if not is_published:
            template = Template(KUBERNETES_PUBLIC_SERVICE_TEMPLATE)
            public_port = template.substitute(name=service_name(directory))
        public_port += f"    - {{name: public, port: {port}}}\n"
    wait_script = (
        "until [ -e /node/data/genesis.json ]; do sleep 1; done; "
        + revoke_group_access_script("/node")
    )
    return Template(KUBERNETES_TEMPLATE).substitute(
        _template_values(directory, config),
        image_instructions=_image_instructions(),
        wait_command=json.dumps([*INIT_COMMAND, "sh", "-c", wait_script]),
        start_command=json.dumps([*INIT_COMMAND, "chandlery", "start", "/node/data"]),
        peers="".join(
            f"            - {{name: {name}, value: {json.dumps(value)}}}\n"
            for name, value in peers.items()
        ),
        folder_shell=quote(os.fspath(directory)),
        copied_shell=quote(f"/node/{directory.name}"),
        ports_below_1024=ALLOW_PRIVILEGED_PORTS_SYSCTL
        if _has_privileged_port(config)
        else "",
        service_type="LoadBalancer" if is_published else "ClusterIP",
        public_port=public_port,
        public_container_port=(
            f"            - {{name: public, containerPort: {port}}}\n" if port else ""
        ),
    )


MANIFEST_RENDERERS: Mapping[str, Callable[[Path, NodeConfig], str]] = {
    "systemd": _systemd_unit,
    "compose": _compose_file,
    "kubernetes": _kubernetes_manifests,
}
