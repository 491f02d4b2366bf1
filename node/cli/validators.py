"""`chandlery validators`: lists the validators, and adds or removes them by vote.

To add a validator, an existing validator proposes a candidate, a quorum votes for the
candidate, and the candidate accepts. Removing a validator also takes a quorum of votes.
Each step is a transaction to the validator contract, signed with a node's key. The
validator set changes by at most one member per block.
"""

import argparse
import re
import sys
import time
from pathlib import Path
from typing import Any

from chandlery.common.commands import (
    CommandError,
    ExitCode,
    add_json_flag,
    print_json,
    print_table,
)
from chandlery.common.documents import did_you_mean_hint
from chandlery.common.endpoints import NODE_URL_ENV_VAR, local_url
from chandlery.common.jsonrpc import NoResponseError, RpcResponseError, call
from chandlery.common.node_urls import NODE_ARGUMENT_HELP, resolve_node_rpc_url
from chandlery.node.app.reachability import (
    explain_why_node_is_unreachable,
    is_node_endpoint_reachable,
)
from chandlery.node.chain.contracts import VALIDATOR_CONTRACT_ADDRESS
from chandlery.node.cli.arguments import (
    add_node_argument,
    get_node_url_or_directory,
    parse_account_address,
)
from chandlery.node.networks.voting import (
    SYNC_TOLERANCE_IN_BLOCKS,
    ValidatorContractReader,
    encode_call_data,
    estimate_wei_needed_by_candidate,
    send_tx_with_node_key,
)
from chandlery.node.primitives.types import Address

POLL_INTERVAL_S = 0.2
CANDIDATE_READY_TIMEOUT_S = 30.0
PROPOSAL_ALREADY_OPEN_MESSAGE = "your last candidate still waits"
"""The contract's revert reason when a validator already has an open proposal."""
BLOCK_TAGS = ("latest", "earliest", "pending", "safe", "finalized")
VOTE_COMMANDS = {
    "propose": ("propose(address)", "propose a candidate, and vote for it"),
    "vote": ("vote_for(address)", "vote for a candidate"),
    "remove": ("vote_against(address)", "vote to remove a validator"),
    "retract": ("retract(address)", "retract your vote on a candidate or validator"),
    "drop": ("drop(address)", "drop a candidate for which no other validator votes"),
}


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `chandlery validators`."""
    parser.description = "List the validators, and vote to add or remove one."
    actions = parser.add_subparsers(metavar="ACTION", required=True)
    listing = actions.add_parser(
        "list", help="list the validators and candidates, with their votes"
    )
    add_node_argument(listing)
    listing.add_argument(
        "--block",
        default="latest",
        help="the block height or tag at which to read the list (default: latest)",
    )
    add_json_flag(listing)
    listing.set_defaults(run=run_list)
    for name, (signature, text) in VOTE_COMMANDS.items():
        action = actions.add_parser(name, help=text)
        action.add_argument("address", help="the address of the candidate or validator")
        add_vote_sender_arguments(action)
        action.set_defaults(run=run_vote, signature=signature)
    accept = actions.add_parser(
        "accept", help="become a validator after a quorum has voted for you"
    )
    add_vote_sender_arguments(accept)
    accept.add_argument(
        "--anyway",
        action="store_true",
        help="accept even if the node is behind or poorly connected, which can halt "
        "the chain",
    )
    accept.set_defaults(run=run_accept_validator_role)
    leave_parser = actions.add_parser("leave", help="vote to remove your own validator")
    add_vote_sender_arguments(leave_parser)
    leave_parser.set_defaults(run=run_leave_validator_set)


def add_vote_sender_arguments(action: argparse.ArgumentParser) -> None:
    """Add the options that select the key that signs a vote, and the JSON-RPC URL to
    which the vote is sent.
    """
    action.add_argument(
        "--node",
        type=Path,
        required=True,
        help="the directory of the node whose key signs the transaction",
    )
    action.add_argument(
        "--rpc",
        metavar="URL|DIR",
        help=f"{NODE_ARGUMENT_HELP} (default: {NODE_URL_ENV_VAR}, "
        "or the node of --node)",
    )
    add_json_flag(action)


def run_list(arguments: argparse.Namespace) -> int:
    """Print the validators and the candidates, with their votes."""
    arguments.url = resolve_node_rpc_url(get_node_url_or_directory(arguments))
    members = call(
        arguments.url,
        "qbft_getValidatorsByBlockNumber",
        _parse_block_argument(arguments.block),
    )
    status = call(arguments.url, "qbft_status")
    rows_by_address: dict[str, Any] = {
        row["address"]: row for row in status["validators"]
    }
    vote_reader = ValidatorContractReader(
        arguments.url, _parse_block_argument(arguments.block)
    )
    rows = [
        {
            "address": member,
            "connected": rows_by_address.get(member, {}).get("connected"),
            "removal": vote_reader.validators_who_voted(member, members),
        }
        for member in members
    ]
    peers = {peer["address"]: peer for peer in status["peers"]}
    candidates = [
        _describe_candidate(
            address,
            vote_reader.validators_who_voted(address, members),
            members,
            status,
            peers.get(address),
        )
        for address in vote_reader.candidates()
    ]
    if arguments.json:
        print_json(
            {"validators": rows, "quorum": status["quorum"], "candidates": candidates}
        )
        return 0
    print_table(
        ("validator", "connected", "votes to remove"),
        [
            (row["address"], "yes" if row["connected"] else "no", len(row["removal"]))
            for row in rows
        ],
    )
    print(f"\nquorum: {status['quorum']} of {len(rows)}")
    for row in candidates:
        _print_candidate(row, vote_reader.quorum())
    return 0


def _describe_candidate(
    address: str,
    voters: list[str],
    members: list[str],
    status: dict[str, Any],
    peer: dict[str, Any] | None,
) -> dict[str, Any]:
    """Describe a candidate for the validator set.

    The description lists the validators that voted for the candidate. It also says
    whether the candidate is connected to the queried node, and by how many blocks the
    candidate lags.
    """
    is_queried_node = address == status["node"]
    height = status["head"]["height"] if is_queried_node else peer and peer["height"]
    return {
        "address": address,
        "voted": voters,
        "missing": [member for member in members if member not in voters],
        "connected": is_queried_node or peer is not None,
        "height": height,
        "behind": None if height is None else max(0, status["head"]["height"] - height),
    }


def _print_candidate(row: dict[str, Any], quorum: int) -> None:
    count = len(row["voted"])
    print(f"\ncandidate {row['address']}: {count} of {quorum} votes")
    if count < quorum:
        print("  not yet voted: " + ", ".join(row["missing"]))
    else:
        print("  may accept: `chandlery validators accept --node DIR` on its machine")
    if not row["connected"]:
        print("  its node is not connected to this one")
    elif row["behind"] > SYNC_TOLERANCE_IN_BLOCKS:
        print(f"  its node is {row['behind']} blocks behind")
    else:
        print("  its node has all blocks")


def run_accept_validator_role(arguments: argparse.Namespace) -> int:
    """Make a candidate a validator by sending its `accept()` transaction.

    The command first waits until the candidate's node is ready to sign. A new validator
    that cannot sign could leave the chain without a quorum.
    """
    arguments.rpc = resolve_node_rpc_url(arguments.rpc, arguments.node)
    arguments.signature = "accept()"
    arguments.address = None
    deadline = time.monotonic() + CANDIDATE_READY_TIMEOUT_S
    last_reason = ""
    while not arguments.anyway and (reason := _why_candidate_is_not_ready(arguments)):
        if time.monotonic() > deadline:
            raise CommandError(
                f"{reason}: as a validator it could stop the chain. Fix that first, or "
                "add --anyway",
                ExitCode.CHECK_FAILED,
            )
        if reason != last_reason:
            print(f"waiting: {reason}", file=sys.stderr)
            last_reason = reason
        time.sleep(POLL_INTERVAL_S)
    _warn_if_candidate_unreachable(arguments)
    return run_vote(arguments)


def _warn_if_candidate_unreachable(arguments: argparse.Namespace) -> None:
    """Warn if this node's peer-to-peer port seems unreachable from other machines.

    As a test, this command connects to the node's public address. Some routers block
    such connections from inside their own network, so a failed test is only a warning.
    """
    try:
        status = _fetch_candidate_status(arguments)
    except NoResponseError:
        return
    if not is_node_endpoint_reachable(status):
        print(
            "No peer has dialled this node yet, and it cannot reach itself at "
            f"{status['endpoint']}: is the port open, and forwarded by your "
            "router? Some "
            "routers do not let a machine reach its own public address; in that "
            "case, ask a validator's operator to run `chandlery doctor`. The chain "
            "halts if the validators cannot reach a node that they need.",
            file=sys.stderr,
        )


def _fetch_candidate_status(arguments: argparse.Namespace) -> Any:
    """Return the `qbft_status` of the candidate's node. Raises NoResponseError."""
    from chandlery.node.config import load_config

    rpc = load_config(arguments.node).rpc
    return call(local_url(rpc.host, rpc.port), "qbft_status", token=rpc.token)


def _why_candidate_is_not_ready(arguments: argparse.Namespace) -> str:
    """Return why the candidate's node is not ready to sign, or "" if it is ready.
    Raises ExecutorUnavailable, which waiting would not cure.
    """
    from chandlery.node.chain.genesis import load_genesis
    from chandlery.node.chain.validators import quorum
    from chandlery.node.execution.select import check_executor_suits_validator

    try:
        status = _fetch_candidate_status(arguments)
    except NoResponseError as error:
        return f"the node in {arguments.node} does not answer ({error})"
    check_executor_suits_validator(status["executor"], load_genesis(arguments.node))
    if not status["consensus"]["can_sign"]:
        return f"the node cannot sign yet, because {status['consensus']['signing']}"
    # `--rpc` may be the candidate's own node, so its peers' heights count too.
    height = call(arguments.rpc, "qbft_status")["head"]["height"]
    members = {row.get("address") for row in status["validators"]}
    peers = [peer for peer in status.get("peers", ()) if peer["address"] in members]
    height = max([height, *(peer["height"] for peer in peers)])
    if status["head"]["height"] < height - SYNC_TOLERANCE_IN_BLOCKS:
        return f"the node has {status['head']['height']} of {height} blocks"
    others = [row for row in status["validators"] if not row["self"]]
    connected_count = sum(row["connected"] for row in others)
    needed = quorum(len(others) + 1) - 1
    if connected_count < needed:
        return (
            f"the node reaches {connected_count} of {len(others)} validators, but "
            f"needs {needed}"
        )
    return explain_why_node_is_unreachable(status)


def run_leave_validator_set(arguments: argparse.Namespace) -> int:
    """Vote to remove this validator, and print how many more votes are needed."""
    from chandlery.node.storage.keystore import read_node_key_address

    own_address = "0x" + read_node_key_address(arguments.node).hex()
    arguments.signature = VOTE_COMMANDS["remove"][0]
    arguments.address = own_address
    code = run_vote(arguments)
    vote_reader = ValidatorContractReader(arguments.rpc, "latest")
    members = call(arguments.rpc, "qbft_getValidatorsByBlockNumber", "latest")
    if own_address in members and not arguments.json:
        votes_needed = vote_reader.quorum() - vote_reader.vote_count(own_address)
        print(
            f"{votes_needed} more votes are needed; until then keep this node "
            "running. The others run: "
            f"chandlery validators remove {own_address} --node DIR"
        )
    return code


def run_vote(arguments: argparse.Namespace) -> int:
    """Send a vote to the validator contract, and wait until the transaction is
    final.
    """
    arguments.rpc = resolve_node_rpc_url(arguments.rpc, arguments.node)
    address = (
        arguments.address and "0x" + parse_account_address(arguments.address).hex()
    )
    if arguments.signature == VOTE_COMMANDS["drop"][0]:
        _retract_own_vote(arguments, address)
    data = bytes.fromhex(encode_call_data(arguments.signature, address)[2:])
    try:
        receipt = send_tx_with_node_key(
            arguments.rpc, arguments.node, VALIDATOR_CONTRACT_ADDRESS, data
        )
    except RpcResponseError as error:
        if PROPOSAL_ALREADY_OPEN_MESSAGE not in str(error):
            raise
        raise CommandError(
            f"{error}: see `chandlery validators list`; remove a mistaken candidate "
            "with `chandlery validators drop 0x... --node DIR`",
            ExitCode.CHECK_FAILED,
        ) from None
    if arguments.signature == VOTE_COMMANDS["propose"][0] and address is not None:
        _fund_candidate(arguments, address)
    if arguments.json:
        print_json(receipt)
    else:
        action = arguments.signature.split("(")[0].replace("_", " ")
        print(f"{action}: final in block {int(receipt['blockNumber'], 16)}")
    return int(ExitCode.OK)


def _retract_own_vote(arguments: argparse.Namespace, candidate: str) -> None:
    """Retract this validator's vote for a candidate. The contract can drop a candidate
    only after all votes for the candidate are retracted.

    Raises CommandError if other validators still vote for the candidate.
    """
    from chandlery.node.storage.keystore import read_node_key_address

    members = call(arguments.rpc, "qbft_getValidatorsByBlockNumber", "latest")
    voters = ValidatorContractReader(arguments.rpc, "latest").validators_who_voted(
        candidate, members
    )
    own_address = "0x" + read_node_key_address(arguments.node).hex()
    if others := [voter for voter in voters if voter != own_address]:
        raise CommandError(
            f"{', '.join(others)} voted for {candidate}: it is dropped once each of "
            f"them runs `chandlery validators retract {candidate} --node DIR`"
        )
    if own_address in voters:
        data = bytes.fromhex(
            encode_call_data(VOTE_COMMANDS["retract"][0], candidate)[2:]
        )
        send_tx_with_node_key(
            arguments.rpc, arguments.node, VALIDATOR_CONTRACT_ADDRESS, data
        )


def _fund_candidate(arguments: argparse.Namespace, candidate: str) -> None:
    """Send ether from the proposing validator to the candidate. The candidate needs the
    ether to pay transaction fees when it accepts its election and when it votes later.
    """
    wei = estimate_wei_needed_by_candidate(arguments.rpc)
    if int(call(arguments.rpc, "eth_getBalance", candidate, "latest"), 16) < wei:
        print(
            f"sending {candidate} {wei / 10**18:g} ether from this node's account "
            "to pay for its votes",
            file=sys.stderr,
        )
        to = Address(bytes.fromhex(candidate[2:]))
        send_tx_with_node_key(arguments.rpc, arguments.node, to, b"", wei)


def _parse_block_argument(text: str) -> str:
    """Convert a block height or tag to its JSON-RPC form. Raises CommandError."""
    text = text.strip().lower()
    if text.isascii() and text.isdecimal():
        return hex(int(text))
    if text in BLOCK_TAGS or re.fullmatch("0x[0-9a-f]{1,64}", text):
        return text
    raise CommandError(
        f"--block must be a height or one of {', '.join(BLOCK_TAGS)}; "
        f"{did_you_mean_hint(text, BLOCK_TAGS)}"
    )
