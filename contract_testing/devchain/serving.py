"""Serves a dev chain over JSON-RPC until a signal arrives, and prints its accounts."""

import asyncio
import gc
import logging
import os
import signal
import sys
from pathlib import Path

import uvloop

from chandlery.common.redaction import redact_url
from chandlery.contract_testing.devchain.dump import load_dump_file, write_dump_file
from chandlery.contract_testing.devchain.node import DevNode, DevSettings
from chandlery.node.config import ENV_PREFIX
from chandlery.node.execution.select import slow_executor_hint
from chandlery.node.networks.mnemonic import DEFAULT_MNEMONIC
from chandlery.node.primitives.keccak import to_checksum_address

RPC_TOKEN_ENV_VAR = f"{ENV_PREFIX}RPC_TOKEN"
NOISY_LOGGERS = ("eth", "aiohttp", "asyncio")
GC_THRESHOLDS = (20_000, 20, 50)
"""Thresholds that make Python's garbage collector run less often. The chain's blocks
stay in memory, and scanning them at the default rate would add about a tenth to each
transaction's time.
"""


def run_dev_chain(
    settings: DevSettings,
    quiet: bool,
    load: Path | None = None,
    dump: Path | None = None,
) -> int:
    """Serve until SIGINT or SIGTERM, and return the exit code.

    `load` and `dump` are state files in anvil's format, read at startup and written at
    shutdown.
    """
    level = logging.WARNING if quiet else logging.INFO
    logging.basicConfig(level=level, format="%(message)s", stream=sys.stdout)
    for name in NOISY_LOGGERS:
        logging.getLogger(name).setLevel(logging.WARNING)
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLDS)
    uvloop.run(_serve_until_stopped(settings, load, dump))
    return 0


async def _serve_until_stopped(
    settings: DevSettings, load: Path | None, dump: Path | None
) -> None:
    node = await DevNode.open(settings)
    if load is not None:
        await load_dump_file(node.chain, load)
    try:
        stopped = asyncio.Event()
        loop = asyncio.get_running_loop()
        # Install the signal handlers before printing the URL. A program that waits for
        # the URL may send a signal immediately afterwards.
        for signum in (signal.SIGINT, signal.SIGTERM):
            loop.add_signal_handler(signum, stopped.set)
        url = await node.serve()
        print(format_startup_banner(node, settings, url), flush=True)
        await stopped.wait()
        if dump is not None:
            await write_dump_file(node.chain, dump)
    finally:
        await node.close()


def format_startup_banner(node: DevNode, settings: DevSettings, url: str) -> str:
    """Return the startup banner: accounts, keys, settings and URL.

    The keys of a user's own mnemonic and a token from the environment are not shown.
    """
    lines = ["Accounts (everyone knows their keys: never send real value to them)"]
    is_custom = settings.mnemonic != DEFAULT_MNEMONIC
    if is_custom:
        lines = ["Accounts of your mnemonic"]
    for index, key in enumerate(node.account_private_keys):
        address = to_checksum_address(key.address)
        lines.append(f"({index}) {address} ({settings.balance // 10**18} ETH)")
    if is_custom:
        lines.append("")
    else:
        lines.append("\nPrivate keys")
        lines += [
            f"({i}) 0x{key.secret.hex()}"
            for i, key in enumerate(node.account_private_keys)
        ]
        lines.append(f"\nMnemonic:  {DEFAULT_MNEMONIC}")
    hardfork = node.chain.genesis.consensus.initial_evm_rules.fork
    lines += [
        f"Chain id:  {node.chain.chain_id}",
        f"Executor:  {node.chain.executor.name}{_format_slow_executor_hint(settings)}",
        f"Hardfork:  {hardfork.lowercase_name}",
        f"Sealing:   {_describe_mining_mode(settings)}",
        f"Height:    {node.chain.head.number}",
        *_fork_banner_lines(settings),
        *_token_banner_lines(settings),
        f"\nListening on {url}",
    ]
    return "\n".join(lines)


def _fork_banner_lines(settings: DevSettings) -> list[str]:
    fork = settings.fork
    return [f"Fork of:   {redact_url(fork.url)}"] if fork else []


def _token_banner_lines(settings: DevSettings) -> list[str]:
    """Return the banner line with the bearer token, if one is required."""
    return [format_token_line(settings.rpc.token)] if settings.rpc.token else []


def format_token_line(token: str) -> str:
    """Return the banner line that shows a token, unless the user has chosen it."""
    if token == os.environ.get(RPC_TOKEN_ENV_VAR):
        token = f"the value of {RPC_TOKEN_ENV_VAR}"
    return f"Token:     {token} (Authorization: Bearer TOKEN)"


def _format_slow_executor_hint(settings: DevSettings) -> str:
    hint = slow_executor_hint(settings.executor)
    return f" ({hint})" if hint else ""


def _describe_mining_mode(settings: DevSettings) -> str:
    if settings.block_time_s:
        prefix = "on every transaction, and " if settings.mixed_mining else ""
        return f"{prefix}every {settings.block_time_s:g} s"
    return ("on every transaction") if settings.automine else ("manual (evm_mine)")
