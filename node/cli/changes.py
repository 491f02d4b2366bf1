"""`chandlery changes`: changes the settings of a running chain by vote.

A validator proposes new settings that apply from a block height, and a quorum must vote
for the same proposal. Each vote is a transaction to a contract
(`node/chain/changes.py`), signed with a node's key. The first proposal deploys that
contract.
"""

import argparse
import re
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

from chandlery.common.commands import (
    CommandError,
    ExitCode,
    add_json_flag,
    print_json,
    print_table,
)
from chandlery.common.jsonrpc import RpcResponseError, call
from chandlery.common.node_urls import resolve_node_rpc_url
from chandlery.node.app.diagnosis import (
    describe_quorum_loss,
    describe_settings_change,
    validators_not_ready_for_change,
)
from chandlery.node.app.status_types import (
    NodeStatusJson,
    validate_node_status,
)
from chandlery.node.chain.changes import (
    CREATE2_DEPLOYER,
    CREATE2_SALT,
    MIN_ACTIVATION_DELAY_BLOCKS,
    MIN_WIRE_VERSION_BY_FORK,
    SETTINGS_CONTRACT_ADDRESS,
    ChainSettingsChange,
)
from chandlery.node.cli.arguments import (
    add_node_argument,
    flag_name,
    get_node_url_or_directory,
)
from chandlery.node.cli.validators import add_vote_sender_arguments
from chandlery.node.networks.voting import (
    encode_call_data,
    send_tx_with_node_key,
    split_abi_words,
)

if TYPE_CHECKING:
    from chandlery.node.networks.calibration import ExecutorCalibration


VOTING_CONTRACT_DEPLOY_GAS = 2_000_000
VOTE_GAS = 2_000_000
"""The gas limit of a vote transaction. It is enough for the contract to count the votes
of 64 validators.
"""
VOTE_TO_KEEP_CURRENT_SETTINGS = 0
NOT_VOTED_SENTINEL = 2**256 - 1
CHANGEABLE_SETTING_HELP = {
    "gas_limit": ("GAS", "the new block gas limit"),
    "empty_block_period_ms": (
        "MS",
        "the new time between blocks while there are no transactions",
    ),
    "min_block_interval_ms": (
        "MS",
        "the new minimum time between blocks; to return to on-demand blocks, give the "
        "default: 1 on a local network, and 100 on one from `genesis agree`",
    ),
    "round_timeout_ms": (
        "MS",
        "the new round timeout, after which another validator proposes",
    ),
}


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `chandlery changes`."""
    parser.description = "Vote on a running chain's gas limit, timers and hard fork."
    actions = parser.add_subparsers(metavar="ACTION", required=True)
    listing = actions.add_parser(
        "list",
        help="show the current settings, scheduled changes and open proposals",
    )
    add_node_argument(listing)
    add_json_flag(listing)
    listing.set_defaults(run=run_list_changes)
    propose = actions.add_parser(
        "propose",
        help="propose new settings; those that you do not give stay unchanged",
    )
    propose.add_argument(
        "--at",
        required=True,
        type=_check_height_argument,
        metavar="HEIGHT",
        help="the first block with the new settings, or +BLOCKS from now; the "
        f"deciding vote must come at least {MIN_ACTIVATION_DELAY_BLOCKS} blocks "
        "earlier",
    )
    for name, (metavar, text) in CHANGEABLE_SETTING_HELP.items():
        flag = flag_name(name)
        propose.add_argument(flag, type=int, metavar=metavar, help=text)
    propose.add_argument(
        "--hardfork",
        dest="fork",
        choices=tuple(MIN_WIRE_VERSION_BY_FORK),
        help="the hard fork to upgrade to; this cannot be undone",
    )
    propose.set_defaults(run=run_propose_change)
    vote = actions.add_parser("vote", help="vote for another validator's proposal")
    vote.add_argument(
        "height",
        nargs="?",
        type=int,
        help="the proposal's block height, if several proposals are open",
    )
    vote.set_defaults(run=run_vote_for_change)
    withdraw = actions.add_parser(
        "withdraw",
        help="vote to keep the current settings; a quorum cancels a scheduled change",
    )
    withdraw.set_defaults(run=run_withdraw_change)
    for action in (propose, vote, withdraw):
        add_vote_sender_arguments(action)
    for action in (propose, vote):
        action.add_argument(
            "--anyway",
            action="store_true",
            help="vote even if other validators or this machine could not handle the "
            "change",
        )


def run_list_changes(arguments: argparse.Namespace) -> int:
    """Print the current settings, the scheduled change and the open proposals."""
    arguments.url = resolve_node_rpc_url(get_node_url_or_directory(arguments))
    status = _fetch_node_status(arguments.url)
    next_settings = status["next_settings"]
    proposals = [
        _settings_proposal_json(word, voters, status)
        for word, voters in _votes_by_proposal(arguments.url).items()
        if _is_proposal_open(word, status)
    ]
    if arguments.json:
        print_json(
            {
                "settings": status["settings"],
                "next": next_settings,
                "proposals": proposals,
                "quorum": status["quorum"],
                "releases": {
                    row["address"]: row["version"] or None
                    for row in status["validators"]
                },
            }
        )
        return 0
    for name, value in status["settings"].items():
        if name != "height":
            print(f"{name:<24}{value}")
    if next_settings:
        print(
            f"\nfrom block {next_settings['height']} on: "
            f"{_describe_settings(next_settings, status)}"
        )
    for row in proposals:
        description = (
            f"proposed for block {row['height']}" if row["height"] else "to withdraw"
        )
        count = f"{len(row['voted'])} of {status['quorum']} votes"
        print(f"\n{description}, {count}: {row['change']}")
        print("  voted: " + ", ".join(row["voted"]))
        if outdated := row["left_behind"]:
            print(
                f"  would stop: {', '.join(outdated)}; "
                f"{describe_quorum_loss(status, outdated)}"
            )
    print()
    _print_validator_releases(status, next_settings)
    return 0


def _print_validator_releases(
    status: NodeStatusJson, next_settings: dict[str, Any] | None
) -> None:
    """Print each validator's software release, and whether the release supports the
    next scheduled change to the chain's settings.

    If no change is scheduled, show whether the release supports settings changes in
    general.
    """
    change = ChainSettingsChange.from_json(next_settings or status["settings"])
    outdated = validators_not_ready_for_change(status, change)
    rows = [
        (
            row["address"],
            row["version"] or "not connected",
            "no" if row["address"] in outdated else "yes",
        )
        for row in status["validators"]
    ]
    print_table(("validator", "release", "can follow"), rows)
    if outdated:
        print(f"\nOf {len(rows)} validators {len(outdated)} would stop: ", end="")
        print(describe_quorum_loss(status, outdated))


def run_propose_change(arguments: argparse.Namespace) -> int:
    """Propose new settings by voting for them."""
    arguments.rpc = resolve_node_rpc_url(arguments.rpc, arguments.node)
    status = _fetch_node_status(arguments.rpc)
    option_values = {
        name: getattr(arguments, name) for name in (*CHANGEABLE_SETTING_HELP, "fork")
    }
    new_settings = {
        name: value for name, value in option_values.items() if value is not None
    }
    height = _resolve_activation_height(arguments.at, status["head"]["height"])
    change = ChainSettingsChange.from_json(
        {**status["settings"], **new_settings, "height": height}
    )
    if not describe_settings_change(status["settings"], change.to_json(), nothing=""):
        raise CommandError(
            "give at least one setting that changes, such as --gas-limit; see --help"
        )
    if (
        change.fork
        < (current := ChainSettingsChange.from_json(status["settings"])).fork
    ):
        raise CommandError(
            f"the chain already runs {current.fork_name}, and cannot go back to an "
            "earlier hard fork"
        )
    _deploy_voting_contract(arguments)
    return _vote_for_settings_change(arguments, change, status)


def run_vote_for_change(arguments: argparse.Namespace) -> int:
    """Vote for another validator's open proposal."""
    arguments.rpc = resolve_node_rpc_url(arguments.rpc, arguments.node)
    status = _fetch_node_status(arguments.rpc)
    height = arguments.height
    head = status["head"]["height"]
    proposals = [
        ChainSettingsChange.decode(word)
        for word in _votes_by_proposal(arguments.rpc)
        if word != VOTE_TO_KEEP_CURRENT_SETTINGS
    ]
    candidates = [
        c for c in proposals if c.height > head and height in (None, c.height)
    ]
    if len(candidates) != 1:
        open_heights = (
            ", ".join(f"block {change.height}" for change in candidates) or "none"
        )
        raise CommandError(
            f"cannot tell which proposal to vote for (open: {open_heights}); "
            "`chandlery "
            "changes list` shows them. If several have the same height, `propose` "
            "the one you want with the same settings",
            ExitCode.CHECK_FAILED,
        )
    _check_voting_deadline(candidates[0].height, head, ExitCode.CHECK_FAILED)
    return _vote_for_settings_change(arguments, candidates[0], status)


def run_withdraw_change(arguments: argparse.Namespace) -> int:
    """Vote to keep the current settings."""
    arguments.rpc = resolve_node_rpc_url(arguments.rpc, arguments.node)
    if not _is_voting_contract_deployed(arguments.rpc):
        raise CommandError("nobody has proposed a change", ExitCode.CHECK_FAILED)
    return _send_vote(
        arguments, VOTE_TO_KEEP_CURRENT_SETTINGS, "keep the current settings"
    )


def _vote_for_settings_change(
    arguments: argparse.Namespace, change: ChainSettingsChange, status: NodeStatusJson
) -> int:
    if not arguments.anyway:
        _check_validators_support_change(change, status)
        _check_machine_speed(arguments.node, change, status)
    try:
        word = change.as_storage_word
    except ValueError as error:
        raise CommandError(str(error)) from None
    try:
        return _send_vote(arguments, word, _describe_settings(change.to_json(), status))
    # The vote may have been rejected because the voting deadline has just passed. If
    # so, report the missed deadline instead of the RPC error.
    except RpcResponseError:
        head = _fetch_node_status(arguments.rpc)["head"]["height"]
        _check_voting_deadline(change.height, head, ExitCode.CHECK_FAILED)
        raise


def _send_vote(arguments: argparse.Namespace, word: int, description: str) -> int:
    data = bytes.fromhex(encode_call_data("want(uint256)")[2:]) + word.to_bytes(
        32, "big"
    )
    receipt = send_tx_with_node_key(
        arguments.rpc, arguments.node, SETTINGS_CONTRACT_ADDRESS, data, gas=VOTE_GAS
    )
    status = _fetch_node_status(arguments.rpc)
    next_settings = status["next_settings"]
    voters = _votes_by_proposal(arguments.rpc).get(word, [])
    if arguments.json:
        print_json({"receipt": receipt, "next": next_settings, "votes": len(voters)})
        return int(ExitCode.OK)
    print(f"voted in block {int(receipt['blockNumber'], 16)}: {description}")
    is_decided = len(voters) >= status["quorum"]
    print(
        "decided: `chandlery changes list` shows the result"
        if is_decided
        else f"{len(voters)} of {status['quorum']} votes; the others run: chandlery "
        f"changes {'vote' if word else 'withdraw'} --node DIR"
    )
    return int(ExitCode.OK)


def _check_validators_support_change(
    change: ChainSettingsChange, status: NodeStatusJson
) -> None:
    """Check that the validators' software supports a change to the chain's settings.

    A hard fork needs the support of all validators, and any other change needs a
    quorum. Raises CommandError if there is too little support. Otherwise, print a
    warning about any validators that would stop.
    """
    outdated = validators_not_ready_for_change(status, change)
    if not outdated:
        return
    warning = (
        f"{', '.join(outdated)} would stop at block {change.height}: they run an "
        "earlier release, or are not connected to this node; "
        f"{describe_quorum_loss(status, outdated)}. Upgrade them first"
    )
    is_fork = change.fork_name != status["settings"]["fork"]
    if is_fork or len(status["validators"]) - len(outdated) < status["quorum"]:
        raise CommandError(f"{warning}, or add --anyway", ExitCode.CHECK_FAILED)
    print(warning, file=sys.stderr)


def _check_machine_speed(
    node_dir: Path, change: ChainSettingsChange, status: NodeStatusJson
) -> None:
    """Raise CommandError if this machine is too slow for the proposed chain settings.

    The speed is checked only if the proposal raises the ratio of block gas limit to
    round timeout.
    """
    current = status["settings"]
    if (
        change.gas_limit * current["round_timeout_ms"]
        <= current["gas_limit"] * change.round_timeout_ms
    ):
        return
    from chandlery.node.chain.genesis import load_genesis
    from chandlery.node.config import load_config
    from chandlery.node.networks.calibration import benchmark_executor

    factor = load_genesis(node_dir).consensus.round_timeout_cap_factor
    speed = benchmark_executor(load_config(node_dir).executor.kind)
    if problem := machine_too_slow_message(change, factor, speed):
        raise CommandError(problem, ExitCode.CHECK_FAILED)


def machine_too_slow_message(
    change: ChainSettingsChange, factor: int, speed: "ExecutorCalibration"
) -> str:
    """Return an error message if this machine is too slow for the new chain settings,
    or "" if it is fast enough.

    The machine must execute a full block in half of the longest consensus round. The
    longest round is the round timeout multiplied by the argument `factor`.
    """
    budget_s = change.round_timeout_ms * factor / 2_000
    needed_s = change.gas_limit / speed.gas_per_s
    if needed_s <= budget_s:
        return ""
    return (
        f"a block of {change.gas_limit} gas may take this machine {needed_s:.0f} s, "
        f"and rounds allow {budget_s:.0f} s: choose at most "
        f"{int(speed.gas_per_s * budget_s)}, a longer --round-timeout-ms, or --anyway"
    )


def _deploy_voting_contract(arguments: argparse.Namespace) -> None:
    """Deploy the voting contract unless the chain already has it."""
    if not _is_voting_contract_deployed(arguments.rpc):
        from chandlery.node.chain.contracts import settings_contract_initcode

        data = CREATE2_SALT + settings_contract_initcode()
        send_tx_with_node_key(
            arguments.rpc,
            arguments.node,
            CREATE2_DEPLOYER,
            data,
            gas=VOTING_CONTRACT_DEPLOY_GAS,
        )


def _is_voting_contract_deployed(url: str) -> bool:
    return (
        str(call(url, "eth_getCode", "0x" + SETTINGS_CONTRACT_ADDRESS.hex(), "latest"))
        != "0x"
    )


def _fetch_node_status(url: str) -> NodeStatusJson:
    return validate_node_status(call(url, "qbft_status"), url)


def _votes_by_proposal(url: str) -> dict[int, list[str]]:
    """Return the addresses of the validators that voted for each proposal. The keys are
    the proposals, each encoded as a 256-bit integer.
    """
    if not _is_voting_contract_deployed(url):
        return {}
    members = call(url, "qbft_getValidatorsByBlockNumber", "latest")
    call_object = {
        "to": "0x" + SETTINGS_CONTRACT_ADDRESS.hex(),
        "data": encode_call_data("get_wishes()"),
    }
    voters: dict[int, list[str]] = {}
    vote_words = split_abi_words(call(url, "eth_call", call_object, "latest"))[2:]
    for member, word in zip(members, vote_words, strict=False):
        if int(word, 16) != NOT_VOTED_SENTINEL:
            voters.setdefault(int(word, 16), []).append(member)
    return voters


def _is_proposal_open(word: int, status: NodeStatusJson) -> bool:
    """Return whether a proposal is still open for votes. A proposal is closed once it
    has been accepted, or once the chain has reached the height at which it would apply.
    """
    next_settings = status["next_settings"]
    if word == VOTE_TO_KEEP_CURRENT_SETTINGS:
        return next_settings is not None
    is_decided = (
        next_settings is not None
        and word == ChainSettingsChange.from_json(next_settings).as_storage_word
    )
    return (
        ChainSettingsChange.decode(word).height > status["head"]["height"]
        and not is_decided
    )


def _settings_proposal_json(
    word: int, voters: list[str], status: NodeStatusJson
) -> dict[str, Any]:
    change = ChainSettingsChange.decode(word)
    settings_json = change.to_json()
    outdated = validators_not_ready_for_change(status, change)
    description = _describe_settings(settings_json, status)
    if word == VOTE_TO_KEEP_CURRENT_SETTINGS:
        description = "no change"
        outdated = []
    return {
        **settings_json,
        "change": description,
        "voted": voters,
        "left_behind": outdated,
    }


def _describe_settings(settings: dict[str, Any], status: NodeStatusJson) -> str:
    return describe_settings_change(status["settings"], settings)


def _check_height_argument(text: str) -> str:
    """Check that an argument is a block height or has the form +BLOCKS."""
    if not re.fullmatch(r"\+?[0-9]{1,12}", text.strip()):
        raise argparse.ArgumentTypeError(
            "expected a height, or +BLOCKS from now, such as +1000"
        )
    return text.strip()


def _resolve_activation_height(text: str, head: int) -> int:
    """Convert the value of `--at` to a block height. Raises CommandError if that height
    is too close to the newest block to leave time for voting.
    """
    height = int(text) + (head if text.startswith("+") else 0)
    _check_voting_deadline(height, head, ExitCode.USAGE_ERROR)
    return height


def _check_voting_deadline(height: int, head: int, code: ExitCode) -> None:
    """Raise CommandError if it is too late to vote for a change at block `height`. The
    deciding vote must come at least `MIN_ACTIVATION_DELAY_BLOCKS` blocks before the
    change.
    """
    if height <= head + MIN_ACTIVATION_DELAY_BLOCKS:
        raise CommandError(
            f"block {height} is too soon: the chain is at {head}, and the deciding "
            f"vote must come {MIN_ACTIVATION_DELAY_BLOCKS} blocks before the change; "
            "use `chandlery changes propose` with a later block",
            code,
        )
