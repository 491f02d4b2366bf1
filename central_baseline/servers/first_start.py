"""Lets a shop begin again if its first start ended before it had created a database.

The nodes' directories and the state in the lease store belong together, so all of them
are reset. A shop that has ever been up, or that has a database on any node, is never
reset: the rest of its setup is repeated at every start.
"""

import os
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path

from chandlery.central_baseline.config import (
    DeploymentSettings,
    DirectoryLayout,
    read_json_object,
)
from chandlery.central_baseline.errors import UnsafeOperationError
from chandlery.central_baseline.servers.binaries import postgres_data_folders
from chandlery.central_baseline.servers.environment import (
    ETCD_LOGIN_VARIABLES,
    exported,
)
from chandlery.central_baseline.servers.etcd import (
    STORE_FOLDER,
    delete_member_data,
    read_identity,
)
from chandlery.central_baseline.servers.lost_data import (
    MAY_LEAD_FILE,
    mark_if_shop_has_run,
    refuse_if_all_data_is_lost,
)
from chandlery.central_baseline.servers.patroni import (
    CLUSTER_NAME,
    PATRONI_RETRY_TIMEOUT_S,
)
from chandlery.central_baseline.servers.unfinished import (
    has_user_data,
    is_unused_base_backup,
    paths_to_set_aside,
    read_system_id,
)
from chandlery.common.durable_files import write_durably
from chandlery.common.install_info import PYTHON_MODULE_COMMAND
from chandlery.common.processes.children import ProcessStartError
from chandlery.common.redaction import redact_urls_in_text
from chandlery.common.user_files import set_aside

ETCD_TIMEOUT_S = 30
"""Patroni's client would wait forever for an etcd that does not respond."""


def reset_unfinished_databases(layout: DirectoryLayout, etcd_hosts: str | None) -> None:
    """Set aside what an interrupted first start has left. The caller must hold the
    directory's lock. `etcd_hosts` is a comma-separated list, or None unless the user
    provides etcd. Raises ProcessStartError if etcd cannot be reset.
    """
    if layout.deployment_descriptor_file.exists():
        return
    nodes = [*layout.folder.glob("database"), *layout.folder.glob("db[0-9]")]
    if not nodes or any(has_user_data(node / "data") for node in nodes):
        return
    if etcd_hosts == "":
        return  # The start fails next, and names the missing variable.
    # The data goes last, because it proves that the keys in etcd are this shop's.
    if etcd_hosts is not None:
        reset_external_etcd(layout.folder, etcd_hosts)
    folders = [node / name for name in (STORE_FOLDER, "data") for node in nodes]
    paths = [path for folder in folders for path in paths_to_set_aside(folder)]
    set_aside(layout.folder, paths)


def discard_unusable_lease_store(
    layout: DirectoryLayout, settings: DeploymentSettings
) -> None:
    """Delete the data of the etcd members on this machine that cannot continue.

    The store continues if the shop was last up with it, and a majority of its members
    has data of one founding. Otherwise all members begin empty, which loses no order.
    After an interruption, the same condition holds again.

    If the only data is a base backup that the operator has put there, the store
    describes other data. It begins empty too, and that node may lead.

    Raises UnsafeOperationError if a new store would begin with another number of nodes,
    because its first election must compare the nodes that have taken the orders.
    """
    count = settings.database_node_count
    last_count = layout.node_count_of_last_start() or count
    wanted = [layout.folder / f"db{n}" / STORE_FOLDER for n in range(1, count + 1)]
    stores = {folder: ids.store for folder in wanted if (ids := read_identity(folder))}
    sizes = Counter(stores.values())
    kept = [folder for folder, store in stores.items() if 2 * sizes[store] > last_count]
    continues = settings.dcs == layout.dcs_of_last_start() and (
        settings.uses_external_etcd or bool(kept)
    )
    copies = [path.parent for path in layout.folder.glob("db[0-9]/data/PG_VERSION")]
    if not continues and count != last_count and len(copies) > 1:
        raise UnsafeOperationError(
            f"the shop needs a new lease store, which must compare the data of all its "
            f"{last_count} database nodes. Start it once with --replicas "
            f"{last_count - 1}, and change that number afterwards"
        )
    if len(copies) == 1 and is_unused_base_backup(copies[0]):
        write_durably(copies[0].with_name(MAY_LEAD_FILE), "")
        continues = False
    for folder in layout.folder.glob(f"db[0-9]/{STORE_FOLDER}"):
        if not (continues and folder in kept):
            delete_member_data(folder)


def refuse_lost_database(layout: DirectoryLayout) -> None:
    """Raise StorageError, before any server starts, if a shop on this machine has lost
    all copies of its database.
    """
    folders = [*layout.folder.glob("database"), *sorted(layout.folder.glob("db[0-9]"))]
    for folder in folders:
        mark_if_shop_has_run(folder, layout)
    refuse_if_all_data_is_lost(folders)


def reset_external_etcd(folder: Path, hosts: str) -> None:
    """Delete the shop's keys from the user's etcd. This uses a separate process,
    because Patroni's client starts threads, which a forking supervisor must not have.
    """
    result = subprocess.run(
        [*PYTHON_MODULE_COMMAND, __name__, str(folder)],
        input=hosts,
        capture_output=True,
        text=True,
        check=False,
    )
    if result.returncode:
        reason = result.stderr.strip().rpartition("\n")[2] or "it does not respond"
        raise ProcessStartError(f"etcd cannot be used: {redact_urls_in_text(reason)}")


def _delete_own_etcd_keys(folder: Path, hosts: list[str]) -> None:
    """Delete the cluster from etcd, unless it has another shop's data or members."""
    from patroni.dcs import get_dcs

    login = {
        name.removeprefix("PATRONI_ETCD3_").lower(): os.environ[name]
        for name in exported(ETCD_LOGIN_VARIABLES)
    }
    store = get_dcs(
        {
            "scope": CLUSTER_NAME,
            "name": "",
            "patronictl": True,
            "retry_timeout": PATRONI_RETRY_TIMEOUT_S,
            "etcd3": {"hosts": hosts, **login},
        }
    )
    cluster = store.get_cluster()
    own_ids = set(map(read_system_id, postgres_data_folders(folder)))
    own_urls = {
        f"http://{config['restapi']['connect_address']}/patroni"
        for config in map(read_json_object, folder.glob("db*/patroni.json"))
    }
    # The identifier is empty while a node is creating the cluster.
    has_other_data = cluster.initialize and cluster.initialize not in own_ids
    has_other_members = any(node.api_url not in own_urls for node in cluster.members)
    if not (has_other_data or has_other_members or store.delete_cluster()):
        sys.exit("the keys of an interrupted start could not be deleted")


if __name__ == "__main__":
    signal.alarm(ETCD_TIMEOUT_S)
    _delete_own_etcd_keys(Path(sys.argv[1]), sys.stdin.read().replace(",", " ").split())
