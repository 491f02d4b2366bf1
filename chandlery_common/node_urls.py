"""Turns a node that a user named, by URL or directory, into its JSON-RPC URL.

    url = rpc_url(arguments.rpc, arguments.node)

The URL of a directory includes the node's token, so show it only with `redact_url`.
"""

import os
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote

from chandlery.common.commands import CommandError, ExitCode
from chandlery.common.documents import UnreadableInputError, read_toml
from chandlery.common.endpoints import ENDPOINT_ENV_VAR, local_url, parse_endpoint_url
from chandlery.common.jsonrpc import call
from chandlery.common.ports import LOOPBACK
from chandlery.common.redaction import redact_url
from chandlery.common.settings import FieldReader

DEFAULT_PORT = 8545
DEFAULT_URL = local_url(LOOPBACK, DEFAULT_PORT)
NODE_ARGUMENT_HELP = (
    "a node's JSON-RPC URL, or the directory of a node or local network"
)
URL_ARGUMENT_HELP = (
    f"{NODE_ARGUMENT_HELP} (default: {ENDPOINT_ENV_VAR}, or {DEFAULT_URL})"
)
PROBE_TIMEOUT_S = 2.0


def select_node(text: str | None, own: Path | None = None) -> str:
    """Return the first that exists of the user's argument, CHANDLERY_ENDPOINT, the
    directory `own` of the node that the command acts for, and the default URL.
    """
    if text is not None:
        return text
    default = str(own) if own is not None and is_node_directory(own) else DEFAULT_URL
    return os.environ.get(ENDPOINT_ENV_VAR) or default


def rpc_url(text: str | None, own: Path | None = None) -> str:
    """Return the URL of the node that `select_node` selects. A network's directory
    stands for its node with the most blocks. Raises CommandError or
    UnreadableInputError.
    """
    text = select_node(text, own)
    folder = parse_directory_argument(text)
    if folder is None:
        return parse_endpoint_url(text)
    if is_node_directory(folder):
        return configured_url(folder)
    nodes = sorted(filter(is_node_directory, folder.glob("node[0-9]*")))
    if not nodes:
        raise CommandError(f"{folder} is not the directory of a node or local network")
    return configured_url(max(nodes, key=_query_height))


def _query_height(node: Path) -> int:
    """Return a node's height, or -1 if it is damaged or does not respond."""
    with suppress(CommandError, UnreadableInputError):
        url = configured_url(node)
        return int(call(url, "eth_blockNumber", timeout_s=PROBE_TIMEOUT_S), 16)
    return -1


def configured_url(node: Path) -> str:
    """Return the URL of the private port in a node's node.toml.

    Raises UnreadableInputError.
    """
    path = node / "node.toml"
    rpc = FieldReader(read_toml(path).get("rpc", {}), f"{path}: rpc")
    url = local_url(
        rpc.text("host", ""), rpc.read_integer("port", DEFAULT_PORT, 1, 65_535)
    )
    # A node that was started with the variable has no token in its file.
    secret = rpc.read_raw("token", "") or os.environ.get("CHANDLERY_RPC_TOKEN", "")
    token = quote(str(secret), safe="")
    return url.replace("://", f"://token:{token}@") if token else url


def check_genesis(url: str, genesis_hash: str, owner: Path) -> None:
    """Raise CommandError unless `url` serves the chain with this genesis hash, to which
    the directory `owner` belongs. Call it before signing, because a signed transaction
    is valid on every chain that has the same chain id.
    """
    block = call(url, "eth_getBlockByNumber", "0x0", False)
    if not isinstance(block, dict) or block.get("hash") != genesis_hash:
        raise CommandError(
            f"{redact_url(url)} serves another chain than that of {owner} (genesis "
            f"{genesis_hash}), so nothing was signed; check --rpc and "
            f"{ENDPOINT_ENV_VAR}",
            ExitCode.REFUSED_FOR_SAFETY,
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
