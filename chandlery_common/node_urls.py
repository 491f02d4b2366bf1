"""Turns a node that a user named, by URL or directory, into its JSON-RPC URL.

    url = resolve_node_rpc_url(arguments.rpc, arguments.node)

The URL of a directory includes the node's token, so show it only with `redact_url`.
"""

import os
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote

from chandlery.common.commands import CommandError, ExitCode
from chandlery.common.documents import UnreadableInputError, read_toml
from chandlery.common.endpoints import NODE_URL_ENV_VAR, local_url, parse_endpoint_url
from chandlery.common.jsonrpc import call
from chandlery.common.ports import LOOPBACK_HOST
from chandlery.common.redaction import redact_url
from chandlery.common.settings import FieldReader

DEFAULT_RPC_PORT = 8545
DEFAULT_RPC_URL = local_url(LOOPBACK_HOST, DEFAULT_RPC_PORT)
NODE_ARGUMENT_HELP = (
    "a node's JSON-RPC URL, or the directory of a node or local network"
)
URL_ARGUMENT_HELP = (
    f"{NODE_ARGUMENT_HELP} (default: {NODE_URL_ENV_VAR}, or {DEFAULT_RPC_URL})"
)
HEIGHT_QUERY_TIMEOUT_S = 2.0


def node_argument_or_default(text: str | None, node_dir: Path | None = None) -> str:
    """Return the first that exists of the user's argument, CHANDLERY_ENDPOINT, the
    directory `node_dir` of the node that the command acts for, and the default URL.
    """
    if text is not None:
        return text
    default = (
        str(node_dir)
        if node_dir is not None and is_node_directory(node_dir)
        else DEFAULT_RPC_URL
    )
    return os.environ.get(NODE_URL_ENV_VAR) or default


def resolve_node_rpc_url(text: str | None, node_dir: Path | None = None) -> str:
    """Return the URL of the node that `node_argument_or_default` selects. A network's
    directory stands for its node with the most blocks. Raises CommandError or
    UnreadableInputError.
    """
    text = node_argument_or_default(text, node_dir)
    folder = parse_directory_argument(text)
    if folder is None:
        return parse_endpoint_url(text)
    if is_node_directory(folder):
        return rpc_url_from_node_config(folder)
    nodes = sorted(filter(is_node_directory, folder.glob("node[0-9]*")))
    if not nodes:
        raise CommandError(f"{folder} is not the directory of a node or local network")
    return rpc_url_from_node_config(max(nodes, key=_query_node_height))


def _query_node_height(node: Path) -> int:
    """Return a node's height, or -1 if it is damaged or does not respond."""
    with suppress(CommandError, UnreadableInputError):
        url = rpc_url_from_node_config(node)
        return int(call(url, "eth_blockNumber", timeout_s=HEIGHT_QUERY_TIMEOUT_S), 16)
    return -1


def rpc_url_from_node_config(node: Path) -> str:
    """Return the URL of the private port in a node's node.toml.

    Raises UnreadableInputError.
    """
    path = node / "node.toml"
    rpc = FieldReader(read_toml(path).get("rpc", {}), f"{path}: rpc")
    url = local_url(
        rpc.read_string("host", ""),
        rpc.read_integer("port", DEFAULT_RPC_PORT, 1, 65_535),
    )
    # A node that was started with the variable has no token in its file.
    secret = rpc.read_raw_value("token", "") or os.environ.get(
        "CHANDLERY_RPC_TOKEN", ""
    )
    token = quote(str(secret), safe="")
    return url.replace("://", f"://token:{token}@") if token else url


def check_node_genesis_hash(url: str, genesis_hash: str, directory: Path) -> None:
    """Raise CommandError unless `url` serves the chain with this genesis hash, to which
    the directory `directory` belongs. Call it before signing, because a signed
    transaction is valid on every chain that has the same chain id.
    """
    block = call(url, "eth_getBlockByNumber", "0x0", False)
    if not isinstance(block, dict) or block.get("hash") != genesis_hash:
        raise CommandError(
            f"{redact_url(url)} serves another chain than that of {directory} (genesis "
            f"{genesis_hash}), so nothing was signed; check --rpc and "
            f"{NODE_URL_ENV_VAR}",
            ExitCode.UNSAFE_OPERATION_REFUSED,
        )


def parse_directory_argument(text: str) -> Path | None:
    """Return the directory that an argument names, or None if it is a URL.

    Raises CommandError if it looks like a path but no such directory exists.
    """
    if os.path.isdir(text):
        return Path(text)
    if text.startswith(("/", "./", "../", "~")) or ":" not in text:
        raise CommandError(
            "there is no such folder; a node's URL has the form http://HOST:PORT"
        )
    return None


def is_node_directory(folder: Path) -> bool:
    """Return whether a directory holds a single node, as opposed to a local network."""
    return (folder / "node.toml").exists()
