"""Chooses where a deployment's Patroni keeps its leader lease, if no option says so.

A deployment gets its own etcd, unless it already uses one that the user provides.
"""

from base64 import b64decode
from dataclasses import replace
from pathlib import Path
from typing import Any

import yaml

from chandlery.central_baseline.config import read_json_if_exists
from chandlery.central_baseline.errors import UnsafeOperationError
from chandlery.central_baseline.manifests.blueprint import (
    ETCD_CLIENT_PORT,
    ETCD_MEMBER_NAMES,
    ManifestOptions,
    parse_etcd_hosts,
)
from chandlery.central_baseline.rungs import RUNGS
from chandlery.common.documents import UnreadableInputError, read_text

PATRONI_FILE_BY_FORMAT = {
    "compose": "secrets/db1/patroni-patroni.json",
    "kubernetes": "secrets.yaml",
}


def with_lease_store(
    options: ManifestOptions, form: str, folder: Path
) -> ManifestOptions:
    """Return the options with their store. Raises UnsafeOperationError if the store of
    the deployment in `folder` cannot be determined.
    """
    is_chosen = options.includes_etcd is not None or options.etcd_hosts
    if is_chosen or not options.topology.replica_count:
        return options
    if not _may_have_cluster(folder):
        return replace(options, includes_etcd=True)
    match _read_patroni_config(form, folder):
        case {"raft": _} | {"chandlery": {"has_own_etcd": True}}:
            return replace(options, includes_etcd=True)
        case {"etcd3": {"hosts": list(hosts)}}:
            if hosts == [
                f"{name}:{ETCD_CLIENT_PORT}" for name in ETCD_MEMBER_NAMES
            ] and _has_etcd_members(folder):
                return replace(options, includes_etcd=True)
            return replace(options, etcd_hosts=parse_etcd_hosts(list(map(str, hosts))))
    raise UnsafeOperationError(
        f"{folder / PATRONI_FILE_BY_FORMAT[form]} does not show where this deployment "
        "stores its leader lease; say so with --dcs own or --etcd"
    )


def _may_have_cluster(folder: Path) -> bool:
    if not (folder / "secrets.json").exists():
        return False
    descriptor = read_json_if_exists(folder / "descriptor.json") or {}
    topology = RUNGS.get(str(descriptor.get("rung")))
    return topology is None or topology.replica_count > 0


def _has_etcd_members(folder: Path) -> bool:
    """Tell the included etcd from a user's etcd with the same host names. Without
    the manifests, those names are taken to be the included members.
    """
    paths = (folder / "compose.yaml", folder / "kubernetes.yaml")
    texts = [read_text(path) for path in paths if path.exists()]
    return not texts or any("--initial-cluster" in text for text in texts)


def _read_patroni_config(form: str, folder: Path) -> Any:
    """Return the first node's configuration, or None if it is missing or unreadable."""
    for name in (PATRONI_FILE_BY_FORMAT[form], *PATRONI_FILE_BY_FORMAT.values()):
        if not (folder / name).exists():
            continue
        try:
            for document in yaml.safe_load_all(read_text(folder / name)):
                match document:
                    case {"data": {"patroni.json": str(encoded)}}:
                        return yaml.safe_load(b64decode(encoded))
                    case {"scope": _}:
                        return document
        except UnreadableInputError, yaml.YAMLError, ValueError:
            return None  # The parser's message could quote a password.
    return None
