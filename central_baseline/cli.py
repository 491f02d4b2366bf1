"""The subcommands of `chandlery central`: arguments, dispatch and output.

Importing this module is cheap: each command loads its dependencies when it runs.
"""

import argparse
import json
import os
import signal
import sys
import tempfile
from dataclasses import replace
from pathlib import Path
from shlex import quote
from typing import TypeAlias

from chandlery.central_baseline.backup.cli import (
    add_backup_options,
    configure_restore,
    undelete_rows,
)

SHOP_STARTUP_TIMEOUT_S = 90.0
CUSTOM_APP_STARTUP_TIMEOUT_S = 600.0  # Up to eight copies start one at a time.
Subparsers: TypeAlias = "argparse._SubParsersAction[argparse.ArgumentParser]"


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the arguments and subcommands of `chandlery central` to `parser`."""
    parser.description = "Run the shop on PostgreSQL, in one of several topologies."
    parser.set_defaults(extras="central")
    commands = parser.add_subparsers(metavar="VERB", required=True)

    _add_up_command(commands)

    down = commands.add_parser("down", help="stop a topology and keep its data")
    add_deployment_selector(down)
    down.set_defaults(run=run_down)

    status = commands.add_parser(
        "status", help="show each component's state and resource usage"
    )
    add_deployment_selector(status)
    status.set_defaults(run=run_status)
    configure_utility_commands(commands)


def configure_utility_commands(verbs: Subparsers) -> None:
    """Add the subcommands other than `up`, `down` and `status`."""
    _add_manifests_command(verbs)
    _add_maintenance_commands(verbs)
    _add_bench_command(verbs)


def _add_up_command(commands: Subparsers) -> None:
    up = commands.add_parser("up", help="start a topology and print its URL")
    up.add_argument(
        "rung",
        metavar="TOPOLOGY",
        help="the topology: single, database, vertical, horizontal, replicated, "
        "cached, cdn, redundant, multi-region or three-servers",
    )
    add_dir_and_json_options(up)
    _add_server_count_options(up)
    up.add_argument(
        "--cores",
        type=float,
        help="size each server's workers for this many CPU cores, such as 0.5 or 4; "
        "it sets no limit (default: the web servers share all cores)",
    )
    _add_address_options(up)
    up.add_argument(
        "--dcs",
        choices=("own", "etcd3"),
        help="where Patroni stores its leader lease: own, an etcd that runs "
        "on the database nodes, or etcd3, the etcd named in CHANDLERY_ETCD_HOSTS "
        "(default: the shop's present choice, and own for a new shop)",
    )
    up.add_argument(
        "--autoscale",
        type=int,
        metavar="MOST",
        help="scale the web servers with the load, up to MOST servers, in topologies "
        "with a load balancer",
    )
    up.add_argument(
        "--database-dsn",
        metavar="DSN",
        help="use an existing PostgreSQL server instead of starting one, given the "
        "URL of a user with CREATEDB and CREATEROLE (for database, vertical and "
        "horizontal)",
    )
    _add_database_name_option(up)
    add_backup_options(up)
    _add_custom_app_options(up)
    up.add_argument(
        "--detection-s",
        type=float,
        metavar="SECONDS",
        help="failure detection timeout for unresponsive components, 1 to 600 "
        "seconds; needs a load balancer. With standbys it must be at least 3, and "
        "less than 20 is an experiment that lifts Patroni's minimum",
    )
    up.add_argument(
        "--foreground",
        action="store_true",
        help="run in the foreground instead of as a daemon; Ctrl-C stops everything",
    )
    up.set_defaults(run=run_up)


def _add_custom_app_options(up: argparse.ArgumentParser) -> None:
    up.add_argument(
        "--service",
        metavar="COMMAND",
        help="run this command on each web server instead of the shop; it must serve "
        "HTTP on $HOST:$PORT, and gets an empty database in $DATABASE_URL and the PG "
        "variables, its standbys in $DATABASE_REPLICA_URL, any cache in $REDIS_URL, "
        "and its number of cores in "
        "$CHANDLERY_WORKERS; {host}, {port} and {database_url} in the command are "
        "replaced, and a leading `python` is chandlery's Python",
    )
    up.add_argument(
        "--service-health",
        metavar="PATH",
        help="the path for the health checks of --service; any status below 500 "
        "passes, even 404 (default: /health)",
    )
    up.add_argument(
        "--service-dir",
        metavar="DIR",
        type=os.path.abspath,
        help="the working directory of --service (default: the current directory)",
    )
    up.add_argument(
        "--service-env",
        metavar="NAME=VALUE",
        action="append",
        help="set a variable for the service's commands; variables such as $PGHOST are "
        "expanded in the value; for a secret, export CHANDLERY_SERVICE_ENV_NAME",
    )
    up.add_argument(
        "--service-worker",
        metavar="COMMAND",
        help="also run this background worker on each web server, and restart it "
        "whenever it exits",
    )
    up.add_argument(
        "--service-prepare",
        metavar="COMMAND",
        help="run this command, such as migrations, once on the new database",
    )
    up.add_argument(
        "--service-sql",
        metavar="FILE",
        type=os.path.abspath,
        help="load this SQL file into the new database, instead of --service-prepare",
    )
    up.add_argument(
        "--service-prepare-timeout-s",
        metavar="SECONDS",
        type=float,
        default=600.0,
        help="the time allowed for --service-prepare or --service-sql (default: 600)",
    )


def _declared_service_variables(arguments: argparse.Namespace) -> dict[str, str]:
    """Return the service's variables from the environment and from --service-env."""
    from chandlery.central_baseline.errors import UsageError
    from chandlery.common.service_variables import exported_declarations

    try:
        has_service = arguments.service
        variables = exported_declarations() if has_service else {}
    except ValueError as error:
        raise UsageError(str(error)) from None
    for assignment in arguments.service_env or ():
        name, separator, value = assignment.partition("=")
        if not separator:
            raise UsageError("--service-env must be NAME=VALUE")
        variables[name] = value
    return variables


def _add_address_options(up: argparse.ArgumentParser) -> None:
    up.add_argument(
        "--host",
        default="127.0.0.1",
        type=str.lower,
        help="the IPv4 address on which the public port and the token-protected admin "
        "ports listen, or 0.0.0.0 for all addresses (default: 127.0.0.1)",
    )
    up.add_argument(
        "--port", type=int, help="public HTTP port (default: any free port)"
    )
    _add_trusted_proxy_option(up)


def _add_trusted_proxy_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--trusted-proxy",
        metavar="CIDR",
        action="append",
        default=[],
        help="the address or range of your proxy in front of the shop, whose "
        "X-Forwarded-For header names the client (repeatable)",
    )


def _add_manifests_command(commands: Subparsers) -> None:
    manifests = commands.add_parser(
        "manifests", help="write Docker Compose or Kubernetes manifests for a topology"
    )
    manifests.add_argument(
        "rung", metavar="TOPOLOGY", help="the topology, as for `chandlery central up`"
    )
    manifests.add_argument(
        "--format",
        default="compose",
        choices=("compose", "kubernetes"),
        help="the kind of manifests to write (default: compose)",
    )
    manifests.add_argument(
        "--out",
        type=Path,
        help="output directory (default: ./manifests-TOPOLOGY-FORMAT)",
    )
    _add_server_count_options(manifests)
    manifests.add_argument(
        "--dcs",
        choices=("own", "etcd3"),
        help="store Patroni's leader lease in the deployment's own etcd, unless --etcd "
        "is given; both values mean this (default: the choice of the manifests in "
        "--out, and own for new ones)",
    )
    manifests.add_argument(
        "--etcd",
        metavar="HOST:PORT",
        action="append",
        default=[],
        help="store Patroni's leader lease in an existing etcd at this address "
        "(repeatable)",
    )
    manifests.add_argument(
        "--database-dsn",
        metavar="DSN",
        help="use an existing PostgreSQL server instead of deploying one, given the "
        "URL of a user with CREATEDB and CREATEROLE (for database, vertical and "
        "horizontal)",
    )
    _add_database_name_option(manifests)
    manifests.add_argument(
        "--address",
        metavar="REGION=IP",
        action="append",
        default=[],
        help="public IPv4 address that the name servers return for a region "
        "(repeatable; for cdn and multi-region); cdn also needs origin=IP",
    )
    manifests.add_argument(
        "--domain",
        help="the shop's domain name, for cdn and multi-region (default: shop.test)",
    )
    _add_benchmark_host_option(manifests)
    _add_trusted_proxy_option(manifests)
    add_backup_options(manifests)
    manifests.set_defaults(run=run_manifests)


def _add_benchmark_host_option(manifests: argparse.ArgumentParser) -> None:
    manifests.add_argument(
        "--host",
        action="append",
        default=[],
        help="the address at which other machines reach the deployment, for "
        "descriptor.json (default: 127.0.0.1); for compose, it publishes the shop "
        "beyond loopback, and the token-protected admin port too; for kubernetes, "
        "repeat it for each public service",
    )


def _add_maintenance_commands(commands: Subparsers) -> None:
    switchover = commands.add_parser(
        "switchover", help="promote a standby to primary, without data loss"
    )
    add_deployment_selector(switchover)
    switchover.add_argument(
        "--to",
        metavar="NODE",
        help="the standby to promote, such as db2 (default: any synchronous standby)",
    )
    switchover.set_defaults(run=run_switchover)

    restart = commands.add_parser(
        "restart", help="restart components one by one, without an outage"
    )
    add_deployment_selector(restart)
    restart.add_argument(
        "--component",
        action="append",
        default=[],
        help="restart only this component (repeatable; default: all redundant "
        "components and the cache)",
    )
    restart.set_defaults(run=run_restart)

    copy = commands.add_parser(
        "copy",
        help="copy orders, customers and delivery keys into another topology that has "
        "no customers, and leave the source read-only",
    )
    add_deployment_selector(copy)
    copy.add_argument(
        "--to",
        metavar="DIR",
        type=Path,
        required=True,
        help="directory of the target topology; both topologies must be running",
    )
    copy.add_argument(
        "--no-backup",
        action="store_true",
        help="copy a shop that has a backup into a topology that has none",
    )
    copy.set_defaults(run=run_copy_orders)

    restore = commands.add_parser(
        "restore",
        help="restore a stopped shop from its backup, and keep the data it replaces",
    )
    configure_restore(restore)
    add_dir_and_json_options(restore)

    undelete = commands.add_parser(
        "undelete",
        help="copy deleted rows from the backup into the running shop, and keep all "
        "later orders",
    )
    add_deployment_selector(undelete)
    undelete.add_argument(
        "--time",
        required=True,
        help="a moment before the mistake that the backup covers, such as "
        "2027-01-31T14:05:00Z, or without Z for local time",
    )
    undelete.add_argument(
        "--transaction",
        metavar="ID",
        type=int,
        action="append",
        default=[],
        help="bring back only what this transaction has deleted; can be repeated. A "
        "--service needs it, and lists the candidates without it",
    )
    undelete.set_defaults(run=run_undelete)

    password = commands.add_parser(
        "password", help="issue a password reset code for a customer"
    )
    add_deployment_selector(password)
    password.add_argument("name", metavar="NAME", help="name of the customer's account")
    password.set_defaults(run=run_password_reset)


def _add_bench_command(commands: Subparsers) -> None:
    bench = commands.add_parser(
        "bench",
        help="compare order throughput with pgbench, and measure CPU time per route "
        "on a temporary shop of that topology (about 50 s)",
    )
    add_deployment_selector(bench)
    bench.add_argument(
        "--within",
        type=float,
        default=2.0,
        metavar="RATIO",
        help="exit with code 1 if pgbench is more than RATIO times as fast as the "
        "shop (default: 2)",
    )
    bench.set_defaults(run=run_bench)


def _add_server_count_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--servers",
        type=int,
        help="number of web servers, 1 to 8, in topologies with a load balancer "
        "(default: 2)",
    )
    parser.add_argument(
        "--replicas",
        type=int,
        help="number of standby databases, 2 to 4, in topologies with a database "
        "cluster (default: 2)",
    )
    parser.add_argument(
        "--balancers",
        type=int,
        help="number of load balancers, 1 or 2, for horizontal, replicated, cached "
        "and redundant (default: 2 for redundant, otherwise 1)",
    )


def _add_database_name_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--database-name",
        metavar="NAME",
        help="with --database-dsn: create the database NAME and the roles NAME and "
        "NAME_auditor (default: the database shop, the roles shop and auditor)",
    )


def add_dir_and_json_options(parser: argparse.ArgumentParser) -> None:
    """Add the `--dir` and `--json` options."""
    parser.add_argument(
        "--dir",
        type=Path,
        help="the topology's data directory (default: ./central-TOPOLOGY)",
    )
    parser.add_argument("--json", action="store_true", help="print the result as JSON")


def add_deployment_selector(parser: argparse.ArgumentParser) -> None:
    """Add the arguments that select an existing shop deployment, by topology name or by
    directory.
    """
    parser.add_argument(
        "rung",
        metavar="TOPOLOGY",
        nargs="?",
        help="the topology's name or its data directory; optional with --dir",
    )
    add_dir_and_json_options(parser)


def default_deployment_folder(rung: str) -> Path:
    """Return the default data directory for a deployment topology, such as "single".

    Raises UsageError if the topology name is unknown.
    """
    from chandlery.central_baseline.rungs import find_topology

    return Path(f"central-{find_topology(rung).name}")


def find_deployment(arguments: argparse.Namespace) -> tuple[str, Path]:
    """Find the shop deployment selected on the command line. Return its topology name
    and its data directory.
    """
    from chandlery.central_baseline.config import DirectoryLayout
    from chandlery.central_baseline.errors import UnsafeOperationError, UsageError
    from chandlery.central_baseline.rungs import RUNGS

    requested_name: str | None = arguments.rung
    folder: Path | None = arguments.dir
    if requested_name is not None and requested_name not in RUNGS and folder is None:
        if not Path(requested_name).is_dir():
            # The argument is neither a topology name nor a directory. This call raises
            # a UsageError that lists the valid topology names.
            default_deployment_folder(requested_name)
        folder = Path(requested_name)
        requested_name = None
    if folder is None:
        if requested_name is None:
            raise UsageError("name a topology, or give its directory with --dir")
        folder = default_deployment_folder(requested_name)
    stored_name = DirectoryLayout(folder).stored_topology()
    if requested_name is None and stored_name is None:
        raise UsageError(
            f"{folder} is not a topology's directory: 'chandlery central up' creates "
            "one"
        )
    if (
        requested_name is not None
        and stored_name is not None
        and requested_name != stored_name
    ):
        raise UnsafeOperationError(
            f"{folder} holds the topology '{stored_name}', not '{requested_name}'"
        )
    return requested_name or stored_name or "", folder.absolute()


def run_up(arguments: argparse.Namespace) -> int:
    """Start a topology, in the foreground or as a daemon."""
    from chandlery.central_baseline.servers.binaries import require_linux

    # Check the operating system before the imports below, because some of those modules
    # can only be imported on Linux.
    require_linux()
    from chandlery.central_baseline import daemon
    from chandlery.central_baseline.composition.detection import (
        derive_detection_timeouts,
    )
    from chandlery.central_baseline.config import (
        EXTERNAL_ETCD,
        OWN_ETCD,
        DeploymentSettings,
        DirectoryLayout,
    )
    from chandlery.central_baseline.record import complete_settings
    from chandlery.central_baseline.rungs import find_topology
    from chandlery.common.disks import refuse_windows_drive

    folder = (arguments.dir or default_deployment_folder(arguments.rung)).absolute()
    refuse_windows_drive(folder)
    has_cluster = find_topology(arguments.rung).replica_count > 0
    dcs = arguments.dcs or (has_cluster and DirectoryLayout(folder).stored_dcs())
    settings = DeploymentSettings(
        rung=arguments.rung,
        folder=folder,
        # `--port 0` means any free port, as in the other `chandlery` commands.
        port=arguments.port or None,
        servers=arguments.servers,
        replicas=arguments.replicas,
        dcs=EXTERNAL_ETCD if dcs == EXTERNAL_ETCD else OWN_ETCD,
        autoscale=arguments.autoscale,
        database_dsn=arguments.database_dsn,
        detection_s=arguments.detection_s,
        database_name=arguments.database_name,
        balancers=arguments.balancers,
        host=arguments.host,
        trusted_proxies=arguments.trusted_proxy,
        cores=arguments.cores,
        backup=arguments.backup,
        backup_days=arguments.backup_days,
        no_backup=arguments.no_backup,
        service=arguments.service,
        service_dir=arguments.service_dir,
        service_health=arguments.service_health,
        service_env=_declared_service_variables(arguments),
        service_worker=arguments.service_worker,
        service_prepare=arguments.service_prepare,
        service_sql=arguments.service_sql,
        service_prepare_timeout_s=arguments.service_prepare_timeout_s,
    )
    settings = complete_settings(settings)
    settings.validate()
    topology = find_topology(settings.rung)
    detection = derive_detection_timeouts(topology, settings.detection_s)
    if detection.has_experimental_lease(topology):
        print(
            f"chandlery: a lease of {detection.leader_lease_duration_s} s is an "
            "experiment that lifts Patroni's minimum; do not use it in production",
            file=sys.stderr,
        )
    if arguments.foreground:
        return daemon.run_in_foreground(settings, arguments.json)
    timeout_s = (
        SHOP_STARTUP_TIMEOUT_S
        if settings.service is None
        else CUSTOM_APP_STARTUP_TIMEOUT_S + settings.service_prepare_timeout_s
    )
    with daemon.starting_daemon(settings, timeout_s) as result:
        if arguments.json:
            print(json.dumps(result))
            return 0
        from chandlery.central_baseline.operations import (
            describe_moved_shop,
            owner_login_url,
        )

        lines = [f"{arguments.rung} is up at {', '.join(result['urls'])}"]
        if settings.service is None:
            lines.append(f"  owner  {owner_login_url(folder, result['urls'][0])}")
        if (layout := DirectoryLayout(folder)).moved_file.exists():
            lines.append(f"  note   {describe_moved_shop(layout)}")
    print(*lines, sep="\n")
    print(f"  folder {result['folder']}")
    print(
        "  stop   chandlery central down "
        f"{arguments.rung}{_format_dir_option(arguments)}"
    )
    return 0


def run_down(arguments: argparse.Namespace) -> int:
    """Stop a shop deployment, and print the names of the stopped servers."""
    from chandlery.central_baseline import daemon

    topology, folder = find_deployment(arguments)
    stopped = daemon.stop_deployment(folder)
    if arguments.json:
        print(json.dumps({"stopped": stopped}))
    elif stopped is None:
        print(f"{topology} was not running in {folder}")
    else:
        print(f"stopped {', '.join(stopped)}")
    return 0


def run_status(arguments: argparse.Namespace) -> int:
    """Print the state of each server component. Return the exit code, which is 0 if all
    components are running and no database or backup has a problem, and
    1 otherwise.
    """

    from chandlery.central_baseline import operations as operating

    topology, folder = find_deployment(arguments)
    status = operating.deployment_status(folder)
    if arguments.json:
        print(json.dumps(status))
    else:
        for line in operating.status_lines(topology, status):
            print(line)
    healthy = status["up"] and all(
        component["state"] == "running" for component in status["components"]
    )
    healthy = healthy and "problem" not in status.get("backup", {})
    return 0 if healthy and "database_problems" not in status else 1


def _format_dir_option(arguments: argparse.Namespace) -> str:
    return f" --dir {quote(str(arguments.dir))}" if arguments.dir else ""


def run_manifests(arguments: argparse.Namespace) -> int:
    """Write the deployment manifests and print their paths."""
    from chandlery.central_baseline.addresses import parse_database_names
    from chandlery.central_baseline.dns import normalize_domain
    from chandlery.central_baseline.manifests.blueprint import (
        SHOP_DOMAIN,
        build_manifest_options,
        parse_etcd_hosts,
        parse_region_addresses,
    )
    from chandlery.central_baseline.manifests.image import CONTAINER_UID
    from chandlery.central_baseline.manifests.target import benchmark_instructions
    from chandlery.central_baseline.manifests.writing import write_manifests
    from chandlery.central_baseline.record import DATA_OPTIONS, complete_options
    from chandlery.common.endpoints import parse_advertised_host

    name = f"manifests-{arguments.rung}-{arguments.format}"
    folder = arguments.out or Path(name)
    given = {option: getattr(arguments, option) for option in DATA_OPTIONS}
    vars(arguments).update(complete_options(folder, given))
    includes_etcd = None
    if arguments.dcs is not None:
        includes_etcd = not arguments.etcd
    options = replace(
        build_manifest_options(
            arguments.rung,
            arguments.servers,
            arguments.replicas,
            arguments.database_dsn,
            arguments.balancers,
        ),
        includes_etcd=includes_etcd,
        etcd_hosts=parse_etcd_hosts(arguments.etcd),
        public_ip_by_region=parse_region_addresses(arguments.address),
        domain=normalize_domain(arguments.domain or SHOP_DOMAIN),
        database_names=parse_database_names(
            arguments.database_name, arguments.database_dsn
        ),
        benchmark_target_hosts=tuple(map(parse_advertised_host, arguments.host)),
        trusted_proxies=tuple(arguments.trusted_proxy),
        backup=arguments.backup,
        backup_days=arguments.backup_days,
        no_backup=arguments.no_backup,
    )
    paths = write_manifests(options, arguments.format, folder)
    print(*paths, sep="\n", flush=True)
    if options.topology.replica_count:
        script = quote(os.path.join(paths[0].parent, "upgrade.sh"))
        print(
            "To update a running shop, whose databases must restart one at a time:\n"
            f"  {script}",
            file=sys.stderr,
        )
    if arguments.backup:
        print(
            "Before the first start, give the backup directory to the containers:\n"
            f"  sudo install -d -m 700 -o {CONTAINER_UID} {quote(arguments.backup)}",
            file=sys.stderr,
        )
    print(benchmark_instructions(options, arguments.format, paths[-1]), file=sys.stderr)
    return 0


def run_switchover(arguments: argparse.Namespace) -> int:
    """Move the primary role to another database node, and print the new primary."""
    from chandlery.central_baseline import operations as operating

    _, folder = find_deployment(arguments)
    old_primary, new_primary = operating.switchover(folder, arguments.to)
    if arguments.json:
        print(json.dumps({"from": old_primary, "to": new_primary}))
    else:
        print(f"{new_primary} is now the primary, and {old_primary} is a standby")
    return 0


def run_restart(arguments: argparse.Namespace) -> int:
    """Restart the server components one at a time, and print each component's name
    after its restart.
    """
    from chandlery.central_baseline import operations as operating

    _, folder = find_deployment(arguments)
    restarted_names = []
    for name in operating.rolling_restart(folder, arguments.component):
        restarted_names.append(name)
        if not arguments.json:
            print(f"restarted {name}", flush=True)
    if arguments.json:
        print(json.dumps({"restarted": restarted_names}))
    return 0


def run_copy_orders(arguments: argparse.Namespace) -> int:
    """Move a shop to another deployment, and print the number of orders."""
    from chandlery.central_baseline.config import DirectoryLayout
    from chandlery.central_baseline.copying import copy_orders_between_deployments
    from chandlery.central_baseline.operations import describe_moved_shop

    _, folder = find_deployment(arguments)
    count = copy_orders_between_deployments(folder, arguments.to, arguments.no_backup)
    summary = (
        f"copied {count:,} order{'' if count == 1 else 's'}; "
        f"{arguments.to / 'delivery.pem'} is now the source's delivery key\n"
        + describe_moved_shop(DirectoryLayout(folder))
    )
    print(json.dumps({"orders": count}) if arguments.json else summary)
    return 0


def run_undelete(arguments: argparse.Namespace) -> int:
    """Bring back deleted rows, and print their number."""
    return undelete_rows(find_deployment(arguments)[1], arguments)


def run_password_reset(arguments: argparse.Namespace) -> int:
    """Print a password reset code for a customer."""
    from chandlery.central_baseline import operations as operating

    _, folder = find_deployment(arguments)
    code = operating.request_password_reset_code(folder, arguments.name)
    print(
        json.dumps(code)
        if arguments.json
        else operating.format_reset_instructions(code)
    )
    return 0


def run_bench(arguments: argparse.Namespace) -> int:
    """Benchmark a temporary shop of the selected topology."""
    from chandlery.central_baseline.servers.binaries import require_linux

    require_linux()
    import uvloop

    from chandlery.central_baseline import benchmark, daemon
    from chandlery.central_baseline.config import DeploymentSettings
    from chandlery.central_baseline.errors import UsageError
    from chandlery.common.disks import find_data_root

    if not 0 < arguments.within < float("inf"):
        raise UsageError("--within must be a ratio above 0")
    topology, _ = find_deployment(arguments)
    with tempfile.TemporaryDirectory(
        prefix="chandlery-bench-", dir=find_data_root()
    ) as name:
        settings = DeploymentSettings(topology, Path(name, "rung"))
        daemon.start_daemon(settings, SHOP_STARTUP_TIMEOUT_S)
        try:
            results = uvloop.run(benchmark.run_benchmark(settings.folder))
        finally:
            daemon.stop_deployment(settings.folder)
    if arguments.json:
        print(json.dumps({"rung": topology, **results}))
    else:
        print(*benchmark.format_report(topology, results), sep="\n")
    return 0 if results["ratio"] <= arguments.within else 1


def main() -> int:
    """Run `python -m chandlery.central_baseline` and return its exit code."""
    from chandlery.central_baseline.errors import CentralError
    from chandlery.common.commands import CommandError, RedactingArgumentParser

    parser = RedactingArgumentParser(prog="central_baseline")
    configure(parser)
    arguments = parser.parse_args()
    try:
        return int(arguments.run(arguments))
    except (CentralError, CommandError) as error:
        print(f"central_baseline: {error}", file=sys.stderr)
        return error.exit_code
    except KeyboardInterrupt:
        print("\ncentral_baseline: stopped by Ctrl-C", file=sys.stderr)
        return 128 + signal.SIGINT
