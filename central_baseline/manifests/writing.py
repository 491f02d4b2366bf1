"""Writes a topology's deployment manifests and secrets into a directory.

    write_manifests(build_manifest_options("replicated"), "compose", folder)

Writing again keeps the passwords, the lease store and the user's edits (see
generated.py), so that a running shop can be reconfigured. Secrets go into separate
files, which `.gitignore` lists. A non-empty directory that holds no manifests is
rejected, unless it holds only the delivery keys of a shop that is being moved.
"""

import json
import shlex
import tempfile
from base64 import b64encode
from dataclasses import asdict, replace
from pathlib import Path

from jinja2 import Environment, FileSystemLoader, StrictUndefined

from chandlery.central_baseline.addresses import check_trusted_proxies
from chandlery.central_baseline.backup.component import CHOICE_FILE, choose_backup
from chandlery.central_baseline.config import (
    DeploymentSecrets,
    check_backup_options,
    read_json_object,
    read_secret,
)
from chandlery.central_baseline.delivery_keys import (
    key_files,
    public_key_for_delivery_addresses,
)
from chandlery.central_baseline.errors import UnsafeOperationError, UsageError
from chandlery.central_baseline.generated import GeneratedFile, write_generated_files
from chandlery.central_baseline.manifests.backup import (
    add_backup_units,
    check_can_back_up,
)
from chandlery.central_baseline.manifests.blueprint import (
    ADMIN_PORT,
    COMPOSE_SUBNET_PREFIX,
    CONFIG_DIR,
    LEASE_STORE_ID_FILE,
    LOOPBACK_HOST,
    PATRONI_API_PORT,
    SCRATCH_DIR,
    STATE_DIR,
    WEB_PORT,
    ConfigFile,
    Container,
    ContainerPort,
    DeploymentModel,
    DeploymentUnit,
    HealthProbe,
    ManifestOptions,
    ManifestSecrets,
    build_deployment_model,
    docker_compose_ip_by_region,
    reject_inapplicable_options,
)
from chandlery.central_baseline.manifests.image import (
    CONTAINER_UID,
    dockerfile,
    image_tag,
)
from chandlery.central_baseline.manifests.lease_store import with_lease_store
from chandlery.central_baseline.manifests.target import (
    admin_ports,
    shop_urls_for_compose,
    shop_urls_for_kubernetes,
    write_benchmark_target_files,
)
from chandlery.central_baseline.record import SECRETS_FILE, read_record, write_record
from chandlery.central_baseline.rungs import RUNGS
from chandlery.common.containers import (
    INIT_COMMAND,
    PROBE_TIMEOUT_S,
    revoke_group_access_script,
)
from chandlery.common.documents import write_json
from chandlery.common.durable_files import make_folder, remove_durably

NETWORK_NAMESPACE_CONTAINER = Container(
    "address", ("sleep", "infinity"), memory_mb=16, stop_grace_period_s=1
)
SLEEP_FOREVER_CONTAINER = Container(
    "done", ("sleep", "infinity"), memory_mb=16, stop_grace_period_s=1
)
PERMISSIONS_CONTAINER = Container(
    "permissions",
    ("sh", "-c", revoke_group_access_script(STATE_DIR)),
    has_persistent_volume=True,
    memory_mb=64,
)
ENDPOINT_REMOVAL_S = 5
"""How long a stopping pod keeps accepting connections. Kubernetes removes the pod from
its Service while it stops the pod, and the cluster's nodes learn of that with a delay.
"""
# Port offset that avoids conflicts when several containers publish the same port on one
# host. The first container keeps the port number, and the others get higher numbers
# based on this offset.
OFFSET_FOR_CONFLICTING_PORTS = 8000
LOOPBACK_IP_BY_HOST = {
    LOOPBACK_HOST: LOOPBACK_HOST,
    "localhost": LOOPBACK_HOST,
    "::1": "::1",
}
NETWORKS_BY_ROLE = {
    "setup": ("data",),
    "database": ("data",),
    "cache": ("data",),
    "backup": ("data",),
    "restore": ("data",),
    "etcd": ("lease",),
    "server": ("public", "data"),
    "web": ("web", "data"),
    "balancer": ("public", "web"),
    "edge": ("public",),
    "dns": ("public",),
}
JINJA_ENVIRONMENT = Environment(
    loader=FileSystemLoader(Path(__file__).parent),
    undefined=StrictUndefined,
    trim_blocks=True,
    lstrip_blocks=True,
    # Strip the trailing newline from each Jinja macro's output. The template line that
    # calls the macro already ends in a newline.
    finalize=lambda value: value.rstrip("\n") if isinstance(value, str) else value,
)
JINJA_ENVIRONMENT.filters["json"] = json.dumps
JINJA_ENVIRONMENT.filters["shell"] = shlex.join
JINJA_ENVIRONMENT.filters["base64"] = lambda text: b64encode(text.encode()).decode()
JINJA_ENVIRONMENT.globals |= {
    "ADDRESSES": COMPOSE_SUBNET_PREFIX,
    "ADMIN": ADMIN_PORT,
    "ENDPOINT_REMOVAL_S": ENDPOINT_REMOVAL_S,
    "FILES": CONFIG_DIR,
    "HOLDER": NETWORK_NAMESPACE_CONTAINER,
    "IDLE": SLEEP_FOREVER_CONTAINER,
    "INIT": INIT_COMMAND,
    "IS_PRIMARY": HealthProbe("http", PATRONI_API_PORT, "/primary"),
    "LEASE_STORE_ID_FILE": LEASE_STORE_ID_FILE,
    "PERMISSIONS": PERMISSIONS_CONTAINER,
    "PROBE_TIMEOUT_S": PROBE_TIMEOUT_S,
    "SCRATCH": SCRATCH_DIR,
    "STATE": STATE_DIR,
    "USER": CONTAINER_UID,
}
READABLE = 0o644
"""The mode of the files that containers read, because they run as another user."""
GITIGNORE_TEXT = (
    "secrets/\nsecrets.yaml\nsecrets.json\ndelivery.pem\ndelivery-*.pem\nadmin.json\n"
    "record.json\n"
)
SYSTEMD_UNIT_TEMPLATE = """\
# systemctl enable {folder}/{name}
# After a reboot Docker starts containers in any order, and skips those whose shared
# network namespace does not exist yet. This unit starts the skipped containers.
[Unit]
Description=chandlery {rung}
Wants=docker.service
After=docker.service

[Service]
Type=oneshot
RemainAfterExit=yes
WorkingDirectory={folder}
ExecStart=docker compose up --detach

[Install]
WantedBy=multi-user.target
"""


def write_manifests(options: ManifestOptions, form: str, folder: Path) -> list[Path]:
    """Write the manifests, and return the paths of the main files. The last one is the
    descriptor for the benchmark.
    """
    reject_inapplicable_options(options)
    check_trusted_proxies(options.trusted_proxies)
    options = replace(
        _resolve_region_ip_options(options, form), has_dynamic_ips=form == "compose"
    )
    _refuse_other_volumes(options, folder)
    options = with_lease_store(options, form, folder)
    check_backup_options(options.backup, options.backup_days, options.no_backup, None)
    backup = choose_backup(folder, options.backup, options.backup_days)
    if backup and not options.no_backup:
        check_can_back_up(options, form)
    # Find invalid options before the secrets make the directory a deployment's.
    _benchmark_files(
        build_deployment_model(options, ManifestSecrets.generate(), ""),
        options,
        form,
        "",
    )
    make_folder(folder)
    secrets = _load_or_create_secrets(folder)
    model = build_deployment_model(
        options, secrets, public_key_for_delivery_addresses(folder)
    )
    _record_options(options, folder)
    if options.no_backup:
        remove_durably(folder / CHOICE_FILE)
    elif backup:
        backup.remember(folder)
        add_backup_units(model, backup, folder, secrets.rung.superuser)
    files = {
        ".gitignore": GeneratedFile(GITIGNORE_TEXT, READABLE),
        "Dockerfile": GeneratedFile(dockerfile(), READABLE),
        **_benchmark_files(model, options, form, secrets.rung.admin_token),
    }
    if form == "compose":
        # The secret files must be world-readable, because the containers run as another
        # user. Protect them by restricting access to their directory instead.
        make_folder(folder / "secrets", 0o700)
        (folder / "secrets").chmod(0o700)
        files |= _compose_files(model, folder)
        main_files = ["compose.yaml"]
    else:
        files |= _kubernetes_files(model)
        main_files = ["kubernetes.yaml", "secrets.yaml"]
    write_generated_files(folder, files)
    return [folder / name for name in ("Dockerfile", *main_files, "descriptor.json")]


def _refuse_other_volumes(options: ManifestOptions, folder: Path) -> None:
    """Raise UnsafeOperationError if the orders are in a volume of another name."""
    old = RUNGS.get(read_record(folder)[1].get("rung", ""), options.topology)
    homes = {
        (one.is_single_machine, one.replica_count > 0)
        for one in (old, options.topology)
    }
    if len(homes) > 1:
        raise UnsafeOperationError(
            f"{folder} holds the topology '{old.name}', whose orders "
            f"'{options.topology.name}' would not find; choose another --out"
        )


def _record_options(options: ManifestOptions, folder: Path) -> None:
    recorded = {
        "rung": options.topology.name,
        "replicas": options.replica_count or None,
        "database_dsn": options.database_dsn,
        "database_name": options.database_dsn and options.database_names.database,
    }
    write_record(folder, recorded)


def _benchmark_files(
    model: DeploymentModel, options: ManifestOptions, form: str, token: str
) -> dict[str, GeneratedFile]:
    hosts = options.benchmark_target_hosts
    if form == "compose":
        urls = shop_urls_for_compose(
            model, hosts, ComposeNetworks(model).published_host_port
        )
        admin_host = model.admin_host or LOOPBACK_HOST
    else:
        urls = shop_urls_for_kubernetes(model, hosts)
        admin_host = LOOPBACK_HOST
    with tempfile.TemporaryDirectory() as staging:
        descriptor = write_benchmark_target_files(
            Path(staging), model, urls, admin_host, token
        )
        return {
            "descriptor.json": GeneratedFile(descriptor.read_text(), READABLE),
            "admin.json": GeneratedFile(Path(staging, "admin.json").read_text()),
        }


def _kubernetes_files(model: DeploymentModel) -> dict[str, GeneratedFile]:
    files = {
        "kubernetes.yaml": GeneratedFile(
            render_template("kubernetes", model), READABLE
        ),
        "secrets.yaml": GeneratedFile(render_template("secrets", model)),
    }
    if model.cluster_members:
        files["upgrade.sh"] = GeneratedFile(
            render_template("upgrade", model, "sh"), 0o755
        )
    return files


def render_template(
    template: str, blueprint: DeploymentModel, suffix: str = "yaml"
) -> str:
    """Render one of the Jinja templates in this directory."""
    return JINJA_ENVIRONMENT.get_template(f"{template}.{suffix}.j2").render(
        blueprint=blueprint,
        name=f"chandlery-{blueprint.topology_name}",
        units=blueprint.units,
        net=ComposeNetworks(blueprint),
        image=image_tag(),
        file_path=config_file_path,
    )


def config_file_path(
    unit: DeploymentUnit, container: Container, file: ConfigFile
) -> str:
    """Return the path of a container's configuration file, relative to the directory
    that contains compose.yaml.
    """
    kind = "secrets" if file.secret else "config"
    return f"{kind}/{unit.name}/{container.name}-{file.name}"


class ComposeNetworks:
    """Assigns containers to Docker Compose networks. Containers that share no network
    cannot connect to each other, so the networks act as a firewall.
    """

    def __init__(self, blueprint: DeploymentModel) -> None:
        self._model = blueprint
        self._units = blueprint.units
        self.has_fixed_addresses = any(map(self.has_fixed_address, self._units))
        self.admin_ports = admin_ports(blueprint) if blueprint.admin_host else {}
        # The address to which Docker binds all ports; None means every address.
        self.host_ip = LOOPBACK_IP_BY_HOST.get(blueprint.admin_host or LOOPBACK_HOST)

    def all_network_names(self) -> list[str]:
        return sorted(
            {name for unit in self._units for name in self.networks_of_unit(unit)}
        )

    def networks_of_unit(self, unit: DeploymentUnit) -> list[str]:
        names = list(NETWORKS_BY_ROLE[unit.role])
        if unit.is_public and "public" not in names:
            names.insert(0, "public")
        if unit.role == "database" and any(u.role == "etcd" for u in self._units):
            names.append("lease")
        if unit.name in self._model.egress_ports_by_unit:
            names.append("outside")
        # Docker publishes no port of a container that is only in internal networks.
        if unit.name in self.admin_ports and not unit.is_public:
            names.append("admin")
        has_balancer = any(other.role == "balancer" for other in self._units)
        return [name for name in names if has_balancer or name != "web"]

    def has_fixed_address(self, unit: DeploymentUnit) -> bool:
        """Return True if this group of containers has a fixed IP address in the local
        Docker Compose network.
        """
        return unit.fixed_ip is not None and unit.fixed_ip.startswith(
            COMPOSE_SUBNET_PREFIX
        )

    def host_ip_of_public_ports(self) -> str | None:
        """Return the address on which the public ports are published. A user who
        gives the name servers public addresses has asked for every address.
        """
        is_announced = any(
            other.fixed_ip and not self.has_fixed_address(other)
            for other in self._units
        )
        return None if is_announced else self.host_ip

    def published_host_port(self, unit: DeploymentUnit, port: ContainerPort) -> int:
        """Return the host port to which Docker maps a container's public port.

        If several containers want the same host port, the first container gets that
        port and the others get higher port numbers.
        """
        assert port.public_number is not None
        names = [
            other.name
            for other in sorted(self._units, key=lambda unit: unit.role != "balancer")
            if any(p.public_number == port.public_number for p in other.ports)
        ]
        unit_index = names.index(unit.name)
        # If all containers run on one machine, do not publish the DNS server on port
        # 53. Many machines already run a resolver on that port. Also, the DNS answers
        # would contain local addresses, which external clients cannot reach.
        is_taken = unit.role == "dns" and self.has_fixed_addresses
        return (
            OFFSET_FOR_CONFLICTING_PORTS + port.public_number + unit_index
            if unit_index or is_taken
            else port.public_number
        )

    def service_dependencies(
        self, unit: DeploymentUnit, container: Container
    ) -> dict[str, str]:
        """Return a container's `depends_on` services, each with its condition."""
        dependencies = {}
        if len(unit.containers) > 1:
            dependencies[unit.name] = "service_started"
        if unit.role == "setup":
            targets = {rule.target for rule in self._model.egress_rules_of(unit.name)}
            dependencies |= dict.fromkeys(sorted(targets), "service_started")
        if unit.role in {"web", "server"} and container.name.startswith("web"):
            dependencies["setup"] = "service_completed_successfully"
        return dependencies


def _compose_files(model: DeploymentModel, folder: Path) -> dict[str, GeneratedFile]:
    texts = {
        config_file_path(unit, container, file): file.text
        for unit in model.units
        for container in unit.containers
        for file in container.files
    }
    texts["compose.yaml"] = render_template("compose", model)
    name = f"chandlery-{model.topology_name}.service"
    escaped_dir = str(folder.resolve()).replace("%", "%%")
    texts[name] = SYSTEMD_UNIT_TEMPLATE.format(
        folder=escaped_dir, name=name, rung=model.topology_name
    )
    files = {path: GeneratedFile(text, READABLE) for path, text in texts.items()}
    if model.cluster_members:
        script = render_template("compose-upgrade", model, "sh")
        files["upgrade.sh"] = GeneratedFile(script, 0o755)
    return files


def _resolve_region_ip_options(
    options: ManifestOptions, platform: str
) -> ManifestOptions:
    if not options.topology.dns_regions:
        return options
    regions = set(docker_compose_ip_by_region(options))
    unknown = sorted(set(options.public_ip_by_region) - regions)
    if unknown:
        raise UsageError(
            f"--address accepts {', '.join(sorted(regions))}, not {unknown[0]}"
        )
    if set(options.public_ip_by_region) == regions:
        return options
    if options.public_ip_by_region or platform != "compose":
        missing = ", ".join(sorted(regions - set(options.public_ip_by_region)))
        raise UsageError(
            f"the name servers need public addresses for {missing} (--address "
            "eu=203.0.113.7 ...)"
        )
    # No `--address` option was given, so assume that all containers run on one machine.
    # Use their fixed IP addresses in the Docker Compose network.
    return replace(
        options,
        public_ip_by_region=docker_compose_ip_by_region(options),
        edge_port=WEB_PORT,
    )


def _load_or_create_secrets(folder: Path) -> ManifestSecrets:
    path = folder / SECRETS_FILE
    if not path.exists():
        if set(folder.iterdir()) - key_files(folder):
            raise UnsafeOperationError(
                f"{folder} is not empty and holds no manifests; choose another --out"
            )
        secrets = ManifestSecrets.generate()
        write_json(path, asdict(secrets))
        return secrets
    document = read_json_object(path)
    return ManifestSecrets(
        DeploymentSecrets.from_document(document.get("rung"), path),
        read_secret(document, "cache", path),
    )
