"""Remote targets: a chain given by URLs, or any shop given by a descriptor file.

The benchmark neither starts nor stops a remote target. Trials therefore do not get
fresh processes, and the report says so. Without a process supervisor on this machine,
CPU time is not measured, and only a scenario's shell commands can inject faults. A
chain's validator set is taken from the scenario or the descriptor, or else read from
the chain.

On a chain, every trial deploys a new shop. Funds come from the first available source:
the file that the user names, the file next to the descriptor, or the ten standard
accounts of development chains (anvil, Hardhat, `chandlery dev`). If those ten accounts
are empty, as with geth --dev, the node is asked to fund them from an account that it
manages. That happens only on development chain ids, so no real money is spent.
"""

import asyncio
import json
import os
import shutil
import tempfile
import time
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from chandlery.bench.clients.http import RequestFailed
from chandlery.bench.clients.nodes import Nodes, RpcRefusal
from chandlery.bench.clients.transactions import PURSE_WEI, read_funders
from chandlery.bench.errors import BenchError
from chandlery.bench.results.descriptor import (
    ChainFacts,
    Descriptor,
    Endpoint,
    load_descriptor,
)
from chandlery.bench.targets.launch import (
    ACCOUNTS,
    SHOP,
    Launcher,
    Running,
    TargetError,
    deploy_shop,
    with_client_versions,
)
from chandlery.bench.targets.service import RemoteService
from chandlery.bench.targets.spec import TargetSpec
from chandlery.bench.workload.declared import BFT, NO_LIMITS, Consensus, Limits
from chandlery.bench.workload.scenario import External
from chandlery.common.showing import shown_url

if TYPE_CHECKING:
    from chandlery.bench.workload.sites import Site

DURABILITY_BY_URL = (
    "acknowledged means in the newest block of the node asked; whether that block can "
    "still be lost or replaced is a matter of the chain's own consensus"
)
DEVELOPMENT_MNEMONIC = "test test test test test test test test test test test junk"
DEVELOPMENT_ACCOUNTS = 10
# Chain ids of development chains: 1337 is geth --dev, and 31337 is anvil, Hardhat and
# `chandlery dev`.
DEVELOPMENT_CHAINS = (1337, 31337)
# Wei to send to each of the ten standard development accounts. The node's own account
# can afford all ten transfers.
GIFT_WEI = 900 * 10**18
PAID_TIMEOUT_S = 30.0
POLL_S = 0.1
DEPLOY_TIMEOUT_S = 600.0  # allows for slow blocks and rate limits
VALIDATOR_QUERIES = (
    ("qbft_getValidatorsByBlockNumber", ("latest",), BFT),  # chandlery and Besu
    ("ibft_getValidatorsByBlockNumber", ("latest",), BFT),  # Besu
    ("istanbul_getValidators", ("latest",), BFT),  # GoQuorum
    ("clique_getSigners", ("latest",), "clique"),  # Besu, and geth before 1.14
    ("clique_getSigners", (), "clique"),  # Nethermind
)
"""The method, the parameters and the consensus protocol of each known way to ask a
chain for its validators.
"""


class Remote:
    """One target that is already running."""

    def __init__(self, spec: TargetSpec, log_folder: Path) -> None:
        self._spec = spec
        self._log_folder = log_folder
        self._folder = Path(tempfile.mkdtemp(prefix="chandlery-remote-"))

    async def start(self) -> Running:
        """Check the target and, on a chain, deploy a shop. Raises TargetError."""
        spec = self._spec
        declared = spec.declared or External(spec.name)
        if spec.kind == "url":
            descriptor = await describe_endpoints(
                spec.where.split(","), declared.limits
            )
            return await self._chain(descriptor, declared, None)
        path = Path(spec.where)
        descriptor = load_descriptor(path)
        if descriptor.control is not None and not os.path.exists(descriptor.control):
            # The descriptor was copied from the machine on which the supervisor runs.
            descriptor = replace(descriptor, control=None)
        if descriptor.world == "chain":
            return await self._chain(descriptor, declared, path.parent / ACCOUNTS)
        if spec.declared is not None:
            raise TargetError(f"[[external]] is for chains, and {spec.name} is not one")
        admin = path.parent / "admin.json"
        if not admin.is_file():
            raise TargetError(
                f"{admin} is missing: provisioning and audits need it; copy it "
                "from the shop's folder to the descriptor's"
            )
        return Running(spec.name, descriptor, path.parent)

    async def _chain(
        self, descriptor: Descriptor, declared: External, beside: Path | None
    ) -> Running:
        url, limits = descriptor.endpoints[0].url, declared.limits or descriptor.limits
        accounts = await funded_accounts_file(
            url, self._spec.accounts, beside, self._folder, limits
        )
        shutil.copyfile(accounts, self._folder / ACCOUNTS)
        (self._folder / ACCOUNTS).chmod(0o600)
        consensus = declared.consensus or descriptor.consensus
        consensus = consensus or await read_consensus(url, limits)
        descriptor = replace(descriptor, consensus=consensus, limits=limits)
        described = await with_client_versions(descriptor)
        options = (
            f"--calls-per-s={(limits or NO_LIMITS).calls_per_s or 0}",
            f"--pending-max={(limits or NO_LIMITS).pending_per_account or 0}",
        )
        files = self._folder / ACCOUNTS, self._folder / SHOP, self._log_folder
        await deploy_shop(url, *files, options, DEPLOY_TIMEOUT_S)
        return Running(self._spec.name, described, self._folder)

    async def stop(self) -> None:
        """Delete the local temporary files. The remote target keeps running."""
        shutil.rmtree(self._folder, ignore_errors=True)


@asynccontextmanager
async def _connected(
    urls: Sequence[str], limits: Limits | None
) -> AsyncIterator[Nodes]:
    nodes = Nodes(urls, limits=limits).patient()
    await nodes.open()
    try:
        yield nodes
    finally:
        await nodes.close()


async def read_consensus(url: str, limits: Limits | None = None) -> Consensus | None:
    """Ask a node for the chain's validators. Return None if it does not name any."""
    async with _connected([url], limits) as nodes:
        for method, params, protocol in VALIDATOR_QUERIES:
            # Proxies refuse an unknown method in many ways, including HTTP errors.
            with suppress(RpcRefusal, RequestFailed):
                found = await nodes.call(0, method, *params)
                if isinstance(found, list) and found:
                    return Consensus(len(found), protocol, f"read with {method}")
    return None


async def describe_endpoints(
    urls: Sequence[str], limits: Limits | None = None
) -> Descriptor:
    """Build a descriptor from a chain's URLs. Raises TargetError if a node does not
    respond or belongs to another chain.
    """
    async with _connected(urls, limits) as nodes:
        facts = [await _facts_of(nodes, number) for number in range(len(urls))]
    for url, found in zip(urls, facts, strict=True):
        if found != facts[0]:
            raise TargetError(
                f"{shown_url(url)} is a node of another chain than {shown_url(urls[0])}"
            )
    return Descriptor(
        world="chain",
        rung="by URL",
        endpoints=tuple(
            Endpoint(url, "jsonrpc", f"node{number}")
            for number, url in enumerate(urls, start=1)
        ),
        control=None,
        components=(),
        links=(),
        chain=facts[0],
        durability=DURABILITY_BY_URL,
        software={},
    )


async def _facts_of(nodes: Nodes, node: int) -> ChainFacts:
    try:
        chain_id = int(await nodes.call(node, "eth_chainId"), 16)
        genesis = await nodes.call(node, "eth_getBlockByNumber", "0x0", False)
    except (BenchError, RequestFailed, ValueError, TypeError) as error:
        url = shown_url(nodes.urls[node])
        if isinstance(error, RpcRefusal) and error.limit:
            raise TargetError(
                f"{url} stays at its {error.limit} limit: {error}"
            ) from None
        raise TargetError(
            f"{url} does not answer as an Ethereum node: {error}"
        ) from None
    return ChainFacts(chain_id, _hash_of(genesis), "")


def _hash_of(block: Any) -> str:
    return str(block.get("hash", "unknown")) if isinstance(block, dict) else "unknown"


def with_accounts(specs: list[TargetSpec], accounts: str) -> list[TargetSpec]:
    """Return the targets, with `accounts` (the path of a file of funded accounts) set
    on each remote target.
    """
    return [replace(s, accounts=accounts) if s.is_remote else s for s in specs]


def with_declared(spec: TargetSpec, externals: Sequence[External]) -> TargetSpec:
    """Return the target with the scenario's `[[external]]` table for it, if any."""
    own = (external for external in externals if external.target == spec.name)
    return replace(spec, declared=next(own, None))


def make_launcher(
    spec: TargetSpec,
    log_folder: Path,
    faults: Collection[str] = (),
    has_cgroups: bool | None = None,
    sites: "Sequence[Site]" = (),
    cores: float | None = None,
) -> Launcher | Remote | RemoteService:
    """Return the launcher for a local target, or the connector for a remote one."""
    if spec.is_service_url:
        return RemoteService(spec)
    if spec.is_remote:
        return Remote(spec, log_folder)
    return Launcher(spec, log_folder, None, faults, has_cgroups, sites, cores)


# Funding a shop


async def funded_accounts_file(
    url: str,
    named: str,
    beside: Path | None,
    folder: Path,
    limits: Limits | None = None,
) -> Path:
    """Return the path of a file with at least two funded accounts, or raise
    TargetError.

    The first choice is `named`, the path that the user gave ("" if none). The second
    choice is `beside`, the accounts file next to the target's descriptor. If neither is
    available, the standard development accounts are written to a file in `folder`.
    """
    path = Path(named) if named else beside
    is_development = path is None or not (path.is_file() or named)
    if path is None or is_development:
        path = folder / "development.json"
        path.write_text(json.dumps(development_accounts()))
    addresses = [account.address for account in read_funders(path)]
    try:
        async with _connected([url], limits) as nodes:
            if is_development and not await _have_money(nodes, addresses):
                await _ask_the_node(nodes, addresses)
            has_money = len(addresses) > 1 and await _have_money(nodes, addresses)
    except BenchError as error:
        raise TargetError(f"{shown_url(url)} reports no balances: {error}") from None
    if not has_money:
        raise TargetError(
            f"{shown_url(url)}: the accounts of {path.name} have no money there (two "
            "at least are needed, a shop's owner and a giver); name a file of funded "
            'ones with --accounts: [{"private_key": "0x.."}, ..]'
        )
    return path


def development_accounts() -> list[dict[str, str]]:
    """Return the ten accounts of the mnemonic that development chains use."""
    from eth_account import Account

    Account.enable_unaudited_hdwallet_features()
    rows = []
    for number in range(DEVELOPMENT_ACCOUNTS):
        path = f"m/44'/60'/0'/0/{number}"
        account = Account.from_mnemonic(DEVELOPMENT_MNEMONIC, account_path=path)
        key = "0x" + bytes(account.key).hex()
        rows.append({"address": account.address, "private_key": key})
    return rows


async def _have_money(nodes: Nodes, addresses: list[str]) -> bool:
    calls: list[tuple[str, tuple[Any, ...]]] = [
        ("eth_getBalance", (address, "latest")) for address in addresses
    ]
    balances = await nodes.batch(0, calls)
    for balance in balances:
        if isinstance(balance, RpcRefusal):
            raise balance
    return all(int(balance, 16) >= PURSE_WEI for balance in balances)


async def _ask_the_node(nodes: Nodes, addresses: list[str]) -> None:
    """On a development chain, fund `addresses` from an account that the node manages. A
    refusal is ignored, because the caller checks the balances afterwards.
    """
    if int(await nodes.anywhere("eth_chainId"), 16) not in DEVELOPMENT_CHAINS:
        return
    with suppress(RpcRefusal):
        for own in (await nodes.anywhere("eth_accounts"))[:1]:
            for address in addresses:
                gift = {"from": own, "to": address, "value": hex(GIFT_WEI)}
                await nodes.anywhere("eth_sendTransaction", gift)
            await _until_paid(nodes, addresses)


async def _until_paid(nodes: Nodes, addresses: list[str]) -> None:
    end_s = time.monotonic() + PAID_TIMEOUT_S
    while time.monotonic() < end_s:
        if await _have_money(nodes, addresses):
            return
        await asyncio.sleep(POLL_S)
