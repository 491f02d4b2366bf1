"""`chandlery node`, `start`, `peers` and `compile`: create and run a single node."""

import argparse
import os
import sys
from functools import partial
from pathlib import Path
from shlex import quote
from typing import Any

from chandlery.common.commands import CommandError, add_json_flag, print_json
from chandlery.node.compiled import loading


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `chandlery node`."""
    parser.description = "Create a node for a network with other operators."
    actions = parser.add_subparsers(metavar="ACTION", required=True)
    new_parser = actions.add_parser(
        "new", help="create a node with a new key, and print its peer line"
    )
    new_parser.add_argument(
        "directory", type=Path, help="the directory in which to create the node"
    )
    new_parser.add_argument(
        "--address",
        required=True,
        metavar="HOST:PORT",
        help="the address at which other nodes reach this one (default port: 30301)",
    )
    add_rpc_arguments(new_parser)
    add_json_flag(new_parser)
    new_parser.set_defaults(run=run_create_node)
    manifests = actions.add_parser(
        "manifests",
        help="print a systemd unit, Compose file or Kubernetes manifests for a node, "
        "or one Compose file for a local network",
    )
    manifests.add_argument(
        "directory",
        type=Path,
        help="the directory of a node, or of a network from `chandlery init`",
    )
    manifests.add_argument(
        "--format",
        choices=("systemd", "compose", "kubernetes"),
        default="systemd",
        help="the kind of manifest (default: systemd)",
    )
    manifests.add_argument(
        "--out",
        type=Path,
        metavar="DIR",
        help="write the manifest into this directory, and add its nodes to the "
        "descriptor.json there, for `--target chain=DIR/descriptor.json`",
    )
    manifests.add_argument(
        "--host",
        help="with --out: the address at which the benchmark reaches the node "
        "(default: the node's public URL, or else 127.0.0.1)",
    )
    manifests.set_defaults(run=run_generate_manifests)
    line_parser = actions.add_parser(
        "line", help="print a node's peer line, 0x...@HOST:PORT"
    )
    line_parser.add_argument("directory", type=Path, help="the node's directory")
    add_json_flag(line_parser)
    line_parser.set_defaults(run=run_print_connection_string)


def add_rpc_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options for a new node's JSON-RPC address."""
    parser.add_argument(
        "--rpc-port",
        type=int,
        metavar="PORT",
        help="port for JSON-RPC and the web pages (default: 8545)",
    )
    parser.add_argument(
        "--rpc-host",
        metavar="HOST",
        help="address on which that port listens (default: 127.0.0.1); beyond "
        "loopback, clients need the [rpc] token that is written into node.toml",
    )


def rpc_settings_from_arguments(arguments: argparse.Namespace) -> dict[str, Any]:
    """Return the values of --rpc-port and --rpc-host, if given, as node.toml
    settings.
    """
    overrides = {"rpc.port": arguments.rpc_port, "rpc.host": arguments.rpc_host}
    return {key: value for key, value in overrides.items() if value is not None}


def mention_rpc_token(node_dir: Path) -> None:
    """Say where the node's token is, if it has one."""
    from chandlery.node.config import load_config
    from chandlery.node.networks.layout import describe_rpc_token

    if load_config(node_dir, environment={}).rpc.token:
        print(describe_rpc_token(node_dir), file=sys.stderr)


def run_create_node(arguments: argparse.Namespace) -> int:
    """Create a node. Only its peer line (`0x<address>@HOST:PORT`) is printed to stdout,
    so that the output can be piped.
    """
    from chandlery.node.networks.founding import create_node

    directory: Path = arguments.directory
    founder = create_node(
        directory, arguments.address, rpc_settings_from_arguments(arguments)
    )
    _print_connection_string(arguments, founder.peer_line)
    mention_rpc_token(directory)
    print(
        "Send this line to the other founders; the key stays here. Once you have all "
        "lines:\n"
        f"  chandlery genesis agree LINES --time T --node {quote(str(directory))}",
        file=sys.stderr,
    )
    return 0


def run_generate_manifests(arguments: argparse.Namespace) -> int:
    """Print the manifests of a node or network, or write them and print their paths."""
    from chandlery.common.commands import CommandError
    from chandlery.common.endpoints import parse_advertised_host
    from chandlery.node.networks.manifests import render_manifest
    from chandlery.node.networks.target import add_node_to_deployment

    host = None if arguments.host is None else parse_advertised_host(arguments.host)
    if arguments.out is not None:
        paths = add_node_to_deployment(
            arguments.directory, arguments.format, arguments.out, host
        )
        print(*paths, sep="\n")
    elif host is not None:
        raise CommandError("--host is for the descriptor, so it needs --out DIR")
    else:
        print(render_manifest(arguments.directory, arguments.format), end="")
    return 0


def run_print_connection_string(arguments: argparse.Namespace) -> int:
    """Print the line with which other nodes connect to this one:
    `0x<address>@HOST:PORT`.
    """
    from chandlery.node.networks.founding import read_address_and_endpoint

    _print_connection_string(
        arguments, read_address_and_endpoint(arguments.directory).peer_line
    )
    return 0


def _print_connection_string(arguments: argparse.Namespace, line: str) -> None:
    if arguments.json:
        print_json({"line": line, "directory": str(arguments.directory)})
    else:
        print(line)


def configure_start(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `chandlery start`, which override node.toml."""
    parser.description = "Run one node in the foreground."
    parser.add_argument(
        "directory",
        type=Path,
        metavar="NODE_DIR",
        help="the node's directory, which holds node.toml",
    )
    parser.add_argument(
        "--rpc-port",
        type=int,
        metavar="PORT",
        help="JSON-RPC port; overrides [rpc] port",
    )
    parser.add_argument(
        "--rpc-host",
        metavar="HOST",
        help="JSON-RPC listening address; overrides [rpc] host, and needs [rpc] token "
        "beyond loopback",
    )
    parser.add_argument(
        "--p2p-port",
        type=int,
        metavar="PORT",
        help="port for peers; overrides [p2p] port",
    )
    parser.add_argument(
        "--metrics-port",
        type=int,
        metavar="PORT",
        help="port for metrics and health checks; overrides [metrics] port",
    )
    parser.add_argument(
        "--executor",
        choices=("auto", "native", "pyevm"),
        help="the EVM implementation; overrides [executor] kind",
    )
    parser.add_argument(
        "--verify-with",
        choices=("native", "pyevm"),
        help="a second executor that checks every block; overrides [executor] "
        "verify_with",
    )
    parser.add_argument(
        "--log-level",
        choices=("debug", "info", "warning", "error"),
        help="lowest severity to log; overrides [log] level",
    )
    parser.add_argument(
        "--log-format",
        choices=("auto", "json", "plain"),
        help="format of log lines; overrides [log] format",
    )
    parser.set_defaults(run=run_start)


def run_start(arguments: argparse.Namespace) -> int:
    """Run the node until it stops, and return its exit code."""
    from chandlery.common.ports import is_port_in_use
    from chandlery.node.app.main import load_or_restore_config, run_node
    from chandlery.node.config import (
        check_config_is_complete,
        unknown_environment_variables,
    )
    from chandlery.node.damage import DamageLog

    for name in unknown_environment_variables(os.environ):
        print(f"chandlery: {name} is not a setting and is ignored", file=sys.stderr)
    overrides = {
        "rpc.port": arguments.rpc_port,
        "rpc.host": arguments.rpc_host,
        "p2p.port": arguments.p2p_port,
        "metrics.port": arguments.metrics_port,
        "executor.kind": arguments.executor,
        "executor.verify_with": arguments.verify_with,
        "log.level": arguments.log_level,
        "log.format": arguments.log_format,
    }
    damage = DamageLog()
    config = load_or_restore_config(arguments.directory, overrides, damage)
    if not damage.status()["found"]:  # The node has accepted its spare copy before.
        check_config_is_complete(config)
    if config.rpc.is_unprotected:
        from chandlery.node.networks.layout import protect_rpc_port

        protect_rpc_port(arguments.directory)
        config = load_or_restore_config(arguments.directory, overrides, damage)
    host = config.metrics.host
    port = config.metrics.port
    if arguments.metrics_port is None and is_port_in_use(host, port):
        # If the configured metrics port is in use, pick a free port instead of failing
        # to start.
        print(f"port {port} is taken, so metrics use a free port", file=sys.stderr)
        overrides["metrics.port"] = 0
        config = load_or_restore_config(arguments.directory, overrides, damage)
    return run_node(config, damage)


def configure_peers(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `chandlery peers`."""
    parser.description = "Manage which followers may connect to your node."
    actions = parser.add_subparsers(metavar="ACTION", required=True)
    allow = actions.add_parser(
        "allow", help="invite a node to connect; takes effect without a restart"
    )
    allow.add_argument(
        "directory", type=Path, metavar="NODE_DIR", help="your node's directory"
    )
    allow.add_argument(
        "line", help="the other node's address, or its peer line 0x...@HOST:PORT"
    )
    add_json_flag(allow)
    allow.set_defaults(run=run_allow_peer)
    remove = actions.add_parser(
        "remove", help="disconnect and block a node; takes effect without a restart"
    )
    remove.add_argument(
        "directory", type=Path, metavar="NODE_DIR", help="your node's directory"
    )
    remove.add_argument(
        "line", help="the other node's address, or its peer line 0x...@HOST:PORT"
    )
    add_json_flag(remove)
    remove.set_defaults(run=run_remove_peer)
    listing = actions.add_parser("list", help="list the invited nodes")
    listing.add_argument(
        "directory", type=Path, metavar="NODE_DIR", help="your node's directory"
    )
    add_json_flag(listing)
    listing.set_defaults(run=run_list_allowed_peers)


def run_allow_peer(arguments: argparse.Namespace) -> int:
    """Add another node's address to the list of nodes that may connect to this node."""
    from chandlery.node.cli.arguments import parse_account_address
    from chandlery.node.storage.directory import chown_to_directory_owner
    from chandlery.node.transport.settings import PeerAllowlist

    _require_node_directory(arguments.directory)
    address = parse_account_address(arguments.line.partition("@")[0])
    is_new = PeerAllowlist(arguments.directory).invite_peer(address)
    chown_to_directory_owner(arguments.directory)
    if arguments.json:
        print_json({"address": f"0x{address.hex()}", "new": is_new})
    else:
        print(
            f"0x{address.hex()} {'may follow now' if is_new else 'was already invited'}"
        )
    return 0


def run_remove_peer(arguments: argparse.Namespace) -> int:
    """Withdraw another node's permission to connect to this node. If this node is
    running, the change takes effect within a second.
    """
    from chandlery.node.cli.arguments import parse_account_address
    from chandlery.node.storage.directory import chown_to_directory_owner
    from chandlery.node.transport.settings import PeerAllowlist

    _require_node_directory(arguments.directory)
    address = parse_account_address(arguments.line.partition("@")[0])
    is_new = PeerAllowlist(arguments.directory).revoke_invitation(address)
    chown_to_directory_owner(arguments.directory)
    if arguments.json:
        print_json({"address": f"0x{address.hex()}", "new": is_new})
    else:
        print(
            f"0x{address.hex()} may not connect to this node, except while it is a "
            "validator or candidate. Other nodes keep their own invitations."
        )
    return 0


def run_list_allowed_peers(arguments: argparse.Namespace) -> int:
    """Print the addresses of the nodes that are invited to connect, one per line."""
    from chandlery.node.transport.settings import PeerAllowlist

    _require_node_directory(arguments.directory)
    invited = sorted(f"0x{a.hex()}" for a in PeerAllowlist(arguments.directory).read())
    if arguments.json:
        print_json({"invited": invited})
    else:
        print("\n".join(invited) or "nobody is invited")
    return 0


def _require_node_directory(directory: Path) -> None:
    if not (directory / "node.toml").exists():
        raise CommandError(f"{directory} is not a node directory: it has no node.toml")


def configure_compile(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `chandlery compile`."""
    parser.description = (
        "Compile the node with mypyc, to reduce its CPU time per block."
    )
    parser.add_argument(
        "--quiet",
        action="store_true",
        help="print nothing if the node is already compiled",
    )
    parser.set_defaults(run=run_compile)


def run_compile(arguments: argparse.Namespace) -> int:
    """Compile the node. Only nodes that start afterwards use the compiled code."""
    from chandlery.node.compiled.building import (
        CompilationFailed,
        build_compiled_modules,
    )

    files = loading.read_build_sources()
    build_dir = loading.get_build_directory(files)
    try:
        already_built = build_compiled_modules(
            files, build_dir, partial(print, flush=True)
        )
    except (CompilationFailed, OSError) as error:
        raise CommandError(
            f"the node is not compiled: {error}. It runs from source instead, with "
            "the same results but more CPU time"
        ) from error
    if not (already_built and arguments.quiet):
        print(f"the node is compiled, in {build_dir}")
    return 0
