"""Remote targets: a chain given by URLs, or any shop given by a descriptor file.

The benchmark neither starts nor stops a remote target. Trials therefore do not get
fresh processes, and the report says so. Without a process supervisor on this machine,
CPU time is not measured, and only a scenario's shell commands can inject faults. A
chain's validator set is taken from the scenario or the descriptor, or else read from
the chain.

On a chain, every trial deploys a new shop, unless the run has another workload. Funds
come from the first available source: the file that the user names, the file next to the
descriptor, or the ten standard accounts of development chains (anvil, Hardhat,
`chandlery dev`). The module `funds` checks and returns them.
"""

import os
import shutil
import tempfile
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from chandlery.bench.clients.budget import assumed_costs
from chandlery.bench.clients.http import RequestFailed
from chandlery.bench.clients.nodes import NodeClient, RpcRefusal, connect_nodes
from chandlery.bench.clients.transactions import read_funders
from chandlery.bench.clients.wallets import Account
from chandlery.bench.errors import BenchError
from chandlery.bench.progress import Terminal
from chandlery.bench.results.descriptor import (
    ChainIdentity,
    Descriptor,
    Endpoint,
    load_descriptor,
)
from chandlery.bench.shop.factory import shop_address
from chandlery.bench.shop.funds import shop_costs
from chandlery.bench.targets.funds import UserFunds
from chandlery.bench.targets.launch import (
    ACCOUNTS_FILE,
    SHOP_FILE,
    Launcher,
    RunningTarget,
    TargetError,
    deploy_shop,
    with_client_versions,
)
from chandlery.bench.targets.service import RemoteService
from chandlery.bench.targets.spec import TargetSpec
from chandlery.bench.workload.chain_settings import BFT, NO_LIMITS, Consensus, Limits
from chandlery.bench.workload.scenario import ExternalChain, Scenario
from chandlery.common.redaction import redact_url

if TYPE_CHECKING:
    from chandlery.bench.workload.sites import Site

REMOTE_CHAIN_DURABILITY_TEXT = (
    "acknowledged means in the newest block of the node asked; whether that block can "
    "still be lost or replaced is a matter of the chain's own consensus"
)
DEVELOPMENT_MNEMONIC = "test test test test test test test test test test test junk"
DEVELOPMENT_ACCOUNT_COUNT = 10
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


class RemoteTarget:
    """One target that is already running."""

    def __init__(self, spec: TargetSpec, log_folder: Path) -> None:
        self._spec = spec
        self._log_folder = log_folder
        self._folder = Path(tempfile.mkdtemp(prefix="chandlery-remote-"))
        self._scenario: Scenario | None = None
        self._terminal = Terminal()
        self._funds: UserFunds | None = None

    def set_first_scenario(self, scenario: Scenario, terminal: Terminal) -> None:
        """Name the first load, so that `start` can check the funds for it, and the
        terminal that shows what is spent.
        """
        self._scenario, self._terminal = scenario, terminal

    async def start(self) -> RunningTarget:
        """Check the target and, on a chain, deploy a shop. Raises TargetError."""
        spec = self._spec
        declared = spec.declared or ExternalChain(spec.name)
        if spec.kind == "url":
            descriptor = await describe_endpoints(
                spec.where.split(","), declared.limits
            )
            return await self._prepare_chain(descriptor, declared, None)
        path = Path(spec.where)
        descriptor = load_descriptor(path)
        if descriptor.control is not None and not os.path.exists(descriptor.control):
            # The descriptor was copied from the machine on which the supervisor runs.
            descriptor = replace(descriptor, control=None)
        if descriptor.world == "chain":
            return await self._prepare_chain(
                descriptor, declared, path.parent / ACCOUNTS_FILE
            )
        if spec.declared is not None:
            raise TargetError(f"[[external]] is for chains, and {spec.name} is not one")
        admin = path.parent / "admin.json"
        if not admin.is_file():
            raise TargetError(
                f"{admin} is missing: provisioning and audits need it; copy it "
                "from the shop's folder to the descriptor's"
            )
        return RunningTarget(spec.name, descriptor, path.parent)

    async def _prepare_chain(
        self,
        descriptor: Descriptor,
        declared: ExternalChain,
        descriptor_folder: Path | None,
    ) -> RunningTarget:
        url, limits = descriptor.endpoints[0].url, declared.limits or descriptor.limits
        consensus = declared.consensus or descriptor.consensus
        consensus = consensus or await read_validator_set(url, limits)
        descriptor = replace(descriptor, consensus=consensus, limits=limits)
        with_versions = await with_client_versions(descriptor)
        funds = self._funds = self._user_funds(descriptor, descriptor_folder)
        await funds.open(self._scenario, self._folder)
        if self._spec.application is None:
            options = (
                f"--calls-per-s={(limits or NO_LIMITS).calls_per_s or 0}",
                f"--pending-max={(limits or NO_LIMITS).pending_per_account or 0}",
            )
            files = (
                self._folder / ACCOUNTS_FILE,
                self._folder / SHOP_FILE,
                self._log_folder,
            )
            await deploy_shop(url, *files, options, DEPLOY_TIMEOUT_S)
            funds.record_shop_address(shop_address(self._folder))
        name = self._spec.name
        return RunningTarget(
            name, with_versions, self._folder, trial_context=funds.funded_trial
        )

    def _user_funds(
        self, descriptor: Descriptor, descriptor_folder: Path | None
    ) -> UserFunds:
        user_accounts, scenario = (
            find_accounts(self._spec.accounts, descriptor_folder),
            self._scenario,
        )
        accounts = user_accounts or [
            Account(bytes.fromhex(row["private_key"][2:]))
            for row in development_accounts()
        ]
        if self._spec.application is None:
            costs = shop_costs(scenario.quantity_max if scenario else 1)
        else:
            costs = assumed_costs(scenario)
        urls = [endpoint.url for endpoint in descriptor.endpoints]
        return UserFunds(
            urls,
            descriptor.limits,
            accounts,
            costs,
            self._terminal,
            user_accounts is None,
        )

    async def stop(self) -> None:
        """Return the user's funds, and delete the local temporary files. The remote
        target keeps running.
        """
        try:
            if self._funds is not None:
                await self._funds.close()
        finally:
            shutil.rmtree(self._folder, ignore_errors=True)


async def read_validator_set(
    url: str, limits: Limits | None = None
) -> Consensus | None:
    """Ask a node for the chain's validators. Return None if it does not name any."""
    async with connect_nodes([url], limits) as nodes:
        for method, params, protocol in VALIDATOR_QUERIES:
            # Proxies refuse an unknown method in many ways, including HTTP errors.
            with suppress(RpcRefusal, RequestFailed):
                validator_list = await nodes.call(0, method, *params)
                if isinstance(validator_list, list) and validator_list:
                    return Consensus(
                        len(validator_list), protocol, f"read with {method}"
                    )
    return None


async def describe_endpoints(
    urls: Sequence[str], limits: Limits | None = None
) -> Descriptor:
    """Build a descriptor from a chain's URLs. Raises TargetError if a node does not
    respond or belongs to another chain.
    """
    async with connect_nodes(urls, limits) as nodes:
        facts = [
            await _read_chain_identity(nodes, number) for number in range(len(urls))
        ]
    for url, identity in zip(urls, facts, strict=True):
        if identity != facts[0]:
            raise TargetError(
                f"{redact_url(url)} is a node of another chain than "
                f"{redact_url(urls[0])}"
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
        durability=REMOTE_CHAIN_DURABILITY_TEXT,
        software={},
    )


async def _read_chain_identity(nodes: NodeClient, node: int) -> ChainIdentity:
    try:
        chain_id = int(await nodes.call(node, "eth_chainId"), 16)
        genesis = await nodes.call(node, "eth_getBlockByNumber", "0x0", False)
    except (BenchError, RequestFailed, ValueError, TypeError) as error:
        url = redact_url(nodes.urls[node])
        if isinstance(error, RpcRefusal) and error.exceeded_limit:
            raise TargetError(
                f"{url} stays at its {error.exceeded_limit} limit: {error}"
            ) from None
        raise TargetError(
            f"{url} does not answer as an Ethereum node: {error}"
        ) from None
    return ChainIdentity(chain_id, _block_hash_of(genesis), "")


def _block_hash_of(block: Any) -> str:
    return str(block.get("hash", "unknown")) if isinstance(block, dict) else "unknown"


def with_accounts(specs: list[TargetSpec], accounts: str) -> list[TargetSpec]:
    """Return the targets, with `accounts` (the path of a file of funded accounts) set
    on each remote target.
    """
    return [replace(s, accounts=accounts) if s.is_remote else s for s in specs]


def with_external_settings(
    spec: TargetSpec, externals: Sequence[ExternalChain]
) -> TargetSpec:
    """Return the target with the scenario's `[[external]]` table for it, if any."""
    matching = (external for external in externals if external.target == spec.name)
    return replace(spec, declared=next(matching, None))


def make_launcher(
    spec: TargetSpec,
    log_folder: Path,
    faults: Collection[str] = (),
    has_cgroups: bool | None = None,
    sites: "Sequence[Site]" = (),
    cores: float | None = None,
) -> Launcher | RemoteTarget | RemoteService:
    """Return the launcher for a local target, or the connector for a remote one."""
    if spec.is_service_url:
        return RemoteService(spec)
    if spec.is_remote:
        return RemoteTarget(spec, log_folder)
    return Launcher(spec, log_folder, None, faults, has_cgroups, sites, cores)


def find_accounts(named: str, beside: Path | None) -> list[Account] | None:
    """Return the accounts in the file that the user named, or else in the file next to
    the target's descriptor. Return None if there is neither.
    """
    if named:
        return read_funders(Path(named))
    return read_funders(beside) if beside is not None and beside.is_file() else None


def development_accounts() -> list[dict[str, str]]:
    """Return the ten accounts of the mnemonic that development chains use."""
    from eth_account import Account

    Account.enable_unaudited_hdwallet_features()
    rows = []
    for number in range(DEVELOPMENT_ACCOUNT_COUNT):
        path = f"m/44'/60'/0'/0/{number}"
        account = Account.from_mnemonic(DEVELOPMENT_MNEMONIC, account_path=path)
        key = "0x" + bytes(account.key).hex()
        rows.append({"address": account.address, "private_key": key})
    return rows
