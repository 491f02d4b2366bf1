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

from chandlery.bench.clients.budget import assumed_workload_costs
from chandlery.bench.clients.http import RequestFailed
from chandlery.bench.clients.nodes import NodeClient, RpcRefusal, open_node_client
from chandlery.bench.clients.transactions import read_funders
from chandlery.bench.clients.wallets import Account
from chandlery.bench.errors import BenchError
from chandlery.bench.progress import Terminal
from chandlery.bench.results.descriptor import (
    ChainIdentity,
    Endpoint,
    TargetDescriptor,
    load_descriptor,
)
from chandlery.bench.shop.factory import shop_address
from chandlery.bench.shop.funds import shop_workload_costs
from chandlery.bench.targets.funds import ExternalChainFunds
from chandlery.bench.targets.launch import (
    ACCOUNTS_FILE,
    SHOP_DEPLOYMENT_FILE,
    Launcher,
    RunningTarget,
    deploy_shop,
    descriptor_with_node_versions,
)
from chandlery.bench.targets.processes import TargetError
from chandlery.bench.targets.service import RemoteService
from chandlery.bench.targets.spec import TargetSpec
from chandlery.bench.workload.chain_settings import (
    BFT_PROTOCOL,
    NO_NODE_LIMITS,
    ConsensusSettings,
    DeclaredNodeLimits,
)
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
VALIDATOR_SET_RPC_QUERIES = (
    # chandlery and Besu
    ("qbft_getValidatorsByBlockNumber", ("latest",), BFT_PROTOCOL),
    # Besu
    ("ibft_getValidatorsByBlockNumber", ("latest",), BFT_PROTOCOL),
    # GoQuorum
    ("istanbul_getValidators", ("latest",), BFT_PROTOCOL),
    # Besu, and geth before 1.14
    ("clique_getSigners", ("latest",), "clique"),
    # Nethermind
    ("clique_getSigners", (), "clique"),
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
        self._funds: ExternalChainFunds | None = None

    def configure_funds_check(self, scenario: Scenario, terminal: Terminal) -> None:
        """Name the first load, so that `start` can check the funds for it, and the
        terminal that shows what is spent.
        """
        self._scenario = scenario
        self._terminal = terminal

    async def start(self) -> RunningTarget:
        """Check the target and, on a chain, deploy a shop. Raises TargetError."""
        spec = self._spec
        settings = spec.external_chain_settings or ExternalChain(spec.name)
        if spec.kind == "url":
            descriptor = await describe_endpoints(
                spec.remote_location.split(","), settings.limits
            )
            return await self._prepare_chain(descriptor, settings, None)
        path = Path(spec.remote_location)
        descriptor = load_descriptor(path)
        if descriptor.control is not None and not os.path.exists(descriptor.control):
            # The descriptor was copied from the machine on which the supervisor runs.
            descriptor = replace(descriptor, control=None)
        if descriptor.world == "chain":
            return await self._prepare_chain(
                descriptor, settings, path.parent / ACCOUNTS_FILE
            )
        if spec.external_chain_settings is not None:
            raise TargetError(f"[[external]] is for chains, and {spec.name} is not one")
        admin_file = path.parent / "admin.json"
        if not admin_file.is_file():
            raise TargetError(
                f"{admin_file} is missing: provisioning and audits need it; copy it "
                "from the shop's folder to the descriptor's"
            )
        return RunningTarget(spec.name, descriptor, path.parent, is_external=True)

    async def _prepare_chain(
        self,
        descriptor: TargetDescriptor,
        settings: ExternalChain,
        accounts_file: Path | None,
    ) -> RunningTarget:
        url = descriptor.endpoints[0].url
        limits = settings.limits or descriptor.limits
        consensus = settings.consensus or descriptor.consensus
        consensus = consensus or await read_validator_set(url, limits)
        descriptor = replace(descriptor, consensus=consensus, limits=limits)
        with_versions = await descriptor_with_node_versions(descriptor)
        funds = self._funds = self._make_external_chain_funds(descriptor, accounts_file)
        await funds.prepare_funding(self._scenario, self._folder)
        if self._spec.application is None:
            options = (
                f"--calls-per-s={(limits or NO_NODE_LIMITS).calls_per_s or 0}",
                f"--pending-max={(limits or NO_NODE_LIMITS).pending_per_account or 0}",
            )
            files = (
                self._folder / ACCOUNTS_FILE,
                self._folder / SHOP_DEPLOYMENT_FILE,
                self._log_folder,
            )
            await deploy_shop(url, *files, options, DEPLOY_TIMEOUT_S)
            funds.record_shop_address(shop_address(self._folder))
        name = self._spec.name
        return RunningTarget(
            name,
            with_versions,
            self._folder,
            make_trial_funding_context=funds.trial_funding_context,
            is_external=True,
        )

    def _make_external_chain_funds(
        self, descriptor: TargetDescriptor, accounts_file: Path | None
    ) -> ExternalChainFunds:
        user_accounts = load_funded_accounts(self._spec.accounts_file, accounts_file)
        scenario = self._scenario
        accounts = user_accounts or [
            Account(bytes.fromhex(row["private_key"][2:]))
            for row in development_accounts()
        ]
        if self._spec.application is None:
            costs = shop_workload_costs(scenario.quantity_max if scenario else 1)
        else:
            costs = assumed_workload_costs(scenario)
        urls = [endpoint.url for endpoint in descriptor.endpoints]
        return ExternalChainFunds(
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
                await self._funds.refund_and_close()
        finally:
            shutil.rmtree(self._folder, ignore_errors=True)


async def read_validator_set(
    url: str, limits: DeclaredNodeLimits | None = None
) -> ConsensusSettings | None:
    """Ask a node for the chain's validators. Return None if it does not name any."""
    async with open_node_client([url], limits) as nodes:
        for method, params, protocol in VALIDATOR_SET_RPC_QUERIES:
            # Proxies refuse an unknown method in many ways, including HTTP errors.
            with suppress(RpcRefusal, RequestFailed):
                validator_list = await nodes.call(0, method, *params)
                if isinstance(validator_list, list) and validator_list:
                    return ConsensusSettings(
                        len(validator_list), protocol, f"read with {method}"
                    )
    return None


async def describe_endpoints(
    urls: Sequence[str], limits: DeclaredNodeLimits | None = None
) -> TargetDescriptor:
    """Build a descriptor from a chain's URLs. Raises TargetError if a node does not
    respond or belongs to another chain.
    """
    async with open_node_client(urls, limits) as nodes:
        identities = [
            await _read_chain_identity(nodes, number) for number in range(len(urls))
        ]
    for url, identity in zip(urls, identities, strict=True):
        if identity != identities[0]:
            raise TargetError(
                f"{redact_url(url)} is a node of another chain than "
                f"{redact_url(urls[0])}"
            )
    return TargetDescriptor(
        world="chain",
        rung="by URL",
        endpoints=tuple(
            Endpoint(url, "jsonrpc", f"node{number}")
            for number, url in enumerate(urls, start=1)
        ),
        control=None,
        components=(),
        links=(),
        chain=identities[0],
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
    return ChainIdentity(chain_id, _block_hash_or_unknown(genesis), "")


def _block_hash_or_unknown(block: Any) -> str:
    return str(block.get("hash", "unknown")) if isinstance(block, dict) else "unknown"


def apply_accounts_file_to_targets(
    specs: list[TargetSpec], accounts: str
) -> list[TargetSpec]:
    """Return the targets, with `accounts` (the path of a file of funded accounts) set
    on each remote target.
    """
    return [replace(s, accounts_file=accounts) if s.is_remote else s for s in specs]


def apply_external_chain_settings(
    spec: TargetSpec, externals: Sequence[ExternalChain]
) -> TargetSpec:
    """Return the target with the scenario's `[[external]]` table for it, if any."""
    matching = (external for external in externals if external.target == spec.name)
    return replace(spec, external_chain_settings=next(matching, None))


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


def load_funded_accounts(
    user_path: str, default_path: Path | None
) -> list[Account] | None:
    """Return the accounts in the file that the user named, or else in the file next to
    the target's descriptor. Return None if there is neither.
    """
    if user_path:
        return read_funders(Path(user_path))
    return (
        read_funders(default_path)
        if default_path is not None and default_path.is_file()
        else None
    )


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
