"""The full check of stored data that `chandlery doctor --full` runs.

A running node checks itself, because its state cannot be opened twice. A stopped node's
files are checked by this process. Both run the code of the background scrub.
"""

import time
from collections.abc import Callable

from chandlery.common.commands import CommandError
from chandlery.common.jsonrpc import NoResponseError, call
from chandlery.node.chain.genesis import GenesisError
from chandlery.node.config import ConfigError, load_config
from chandlery.node.driver.ports import StorageFailed
from chandlery.node.execution.executor import ExecutorFailed
from chandlery.node.networks.layout import LocalNode
from chandlery.node.repair.scrub import check_stopped_node
from chandlery.node.storage.directory import DirectoryInUse

POLL_INTERVAL_S = 0.2
MAX_SILENCE_S = 60.0
"""A node may restart during the check, to repair what it has found."""

Progress = Callable[[str], None]


def check_local_node(node: LocalNode, progress: Progress) -> list[str]:
    """Check a node's data, and return the findings that its status will not show."""
    directory = node.directory
    try:
        try:
            damage = check_stopped_node(
                directory, lambda step: progress(f"{node.name}: checking {step}")
            )
        except DirectoryInUse:
            token = load_config(directory).rpc.token
            check_running_node(node.rpc_url, token, progress)
            return []
    except (
        CommandError,
        ConfigError,
        GenesisError,
        StorageFailed,
        ExecutorFailed,
    ) as error:
        return [f"{node.name}: its stored data was not checked: {error}"]
    status = damage.status()
    findings = [f"{node.name}: {problem}" for problem in status["problems"]]
    if more := status["unrepaired"] - len(findings):
        findings.append(f"{node.name}: {more} more parts of its data are damaged")
    if findings:
        findings.append(
            f"{node.name}: when it is started, the node repairs its blocks, indexes "
            "and state, as far as its peers have the blocks"
        )
    return findings


def check_running_node(url: str, token: str | None, progress: Progress) -> None:
    """Have a node check all its data, and wait until it has. Raises CommandError."""
    target: int | None = None
    call(url, "qbft_status", token=token)
    answered_at_s = time.monotonic()
    while True:
        try:
            if target is None:
                target = call(url, "admin_checkStoredData", token=token)["scrubs"]
            if call(url, "qbft_status", token=token)["damage"]["scrubs"] >= target:
                return
            answered_at_s = time.monotonic()
        except NoResponseError:
            if time.monotonic() - answered_at_s > MAX_SILENCE_S:
                raise
            target = None
        progress(f"{url} is checking its stored data")
        time.sleep(POLL_INTERVAL_S)
