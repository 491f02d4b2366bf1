"""`chandlery dev --validators N`: a validator network with a dev chain's accounts.

Keys, balances and chain id are those of the dev chain, so that its tests can run
against consensus unchanged, as long as they use no cheat methods, which do not exist
here.
"""

import contextlib
import tempfile
from dataclasses import replace
from pathlib import Path

from chandlery.node.chain.genesis import ConsensusConfig
from chandlery.node.devchain.accounts import (
    BALANCE_WEI,
    MNEMONIC,
    derive_accounts,
)
from chandlery.node.networks.calibration import calibrate
from chandlery.node.networks.layout import NetworkPlan, create_network, read_network
from chandlery.node.networks.supervisor import run_foreground


def run_network(plan: NetworkPlan, directory: Path | None) -> int:
    """Run the validators until Ctrl-C, in a temporary directory if none is given."""
    with contextlib.ExitStack() as stack:
        if directory is None:
            made = stack.enter_context(tempfile.TemporaryDirectory(prefix="chandlery-"))
            directory = Path(made) / "net"
        if not directory.exists() or not any(directory.iterdir()):
            create_network(directory, plan)
        run_foreground(directory, read_network(directory), keep_alive=False)
    return 0


def network_plan(
    validators: int,
    chain_id: int,
    rpc_port: int = 0,
    executor: str = "auto",
    mnemonic: str = MNEMONIC,
) -> NetworkPlan:
    """Return the plan of a network with a dev chain's accounts, on free peer ports."""
    consensus = calibrate(executor).fit(ConsensusConfig(), validators)
    return NetworkPlan(
        validators=validators,
        chain_id=chain_id,
        rpc_port=rpc_port,
        p2p_port=0,
        account_keys=tuple(derive_accounts(mnemonic)),
        balance_wei=BALANCE_WEI,
        consensus=consensus,
        settings={"executor.kind": executor},
    )


def on_host(plan: NetworkPlan, host: str) -> NetworkPlan:
    """Return a copy of `plan` whose nodes listen on `host`."""
    return replace(plan, host=host)
