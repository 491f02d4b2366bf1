"""`chandlery dev --validators N`: a validator network with a dev chain's accounts.

The network has the same keys, balances and chain id as a dev chain. Tests written for a
dev chain can therefore run against real consensus unchanged. Cheat methods such as
`anvil_setBalance` are not available.
"""

import contextlib
import tempfile
from dataclasses import replace
from pathlib import Path

from chandlery.contract_testing.devchain.accounts import DEFAULT_BALANCE_WEI
from chandlery.contract_testing.devchain.serving import format_token_line
from chandlery.node.chain.genesis import NEW_NETWORK_CONSENSUS_CONFIG
from chandlery.node.config import load_config
from chandlery.node.networks.calibration import benchmark_executor
from chandlery.node.networks.creation import is_free_for_network
from chandlery.node.networks.layout import NetworkPlan, create_network, read_network
from chandlery.node.networks.mnemonic import DEFAULT_MNEMONIC, derive_accounts
from chandlery.node.networks.supervisor import (
    run_network_in_foreground,
    wait_for_abandoned_nodes,
)


def run_network(plan: NetworkPlan, directory: Path | None) -> int:
    """Run the validators until Ctrl-C, in a temporary directory if none is given."""
    with contextlib.ExitStack() as stack:
        if directory is None:
            temp_dir = stack.enter_context(
                tempfile.TemporaryDirectory(prefix="chandlery-")
            )
            directory = Path(temp_dir) / "net"
        wait_for_abandoned_nodes(directory)
        if is_free_for_network(directory):
            create_network(directory, plan)
        nodes = read_network(directory)
        # Like the dev chain, show a generated token: its folder may be a temporary one.
        if token := load_config(nodes[0].directory).rpc.token:
            print(format_token_line(token), flush=True)
        run_network_in_foreground(directory, nodes, keep_alive=False)
    return 0


def plan_validator_network(
    validators: int,
    chain_id: int,
    rpc_port: int = 0,
    executor: str = "auto",
    mnemonic: str = DEFAULT_MNEMONIC,
) -> NetworkPlan:
    """Return the configuration of a validator network with a dev chain's accounts.

    The peer-to-peer ports are chosen automatically.
    """
    consensus = benchmark_executor(executor).tune_gas_limit_and_timeouts(
        NEW_NETWORK_CONSENSUS_CONFIG, validators
    )
    return NetworkPlan(
        validators=validators,
        chain_id=chain_id,
        rpc_port=rpc_port,
        p2p_port=0,
        account_keys=tuple(derive_accounts(mnemonic)),
        balance_wei=DEFAULT_BALANCE_WEI,
        consensus=consensus,
        settings={"executor.kind": executor},
    )


def replace_listen_host(plan: NetworkPlan, host: str) -> NetworkPlan:
    """Return a copy of `plan` whose nodes listen on `host`."""
    return replace(plan, host=host)
