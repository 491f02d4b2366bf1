"""Adds a node to a running local network, or removes one, through the real votes.

    with lock_membership(DIR, print) as network:
        node = network.add_node(None, VALIDATOR_ROLE)
        network.remove_node("node2")

Every step first reads what the chain and the files say, and does only what is missing.
A command that was interrupted can therefore be repeated.
"""

import fcntl
import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from shlex import quote
from typing import Any

from chandlery.common.commands import CommandError, ExitCode
from chandlery.common.documents import UnreadableInputError
from chandlery.common.durable_files import remove_durably, write_durably
from chandlery.common.jsonrpc import call
from chandlery.common.node_urls import rpc_url_from_node_config
from chandlery.common.processes.control import (
    CONTROL_SOCKET_FILE,
    send_blocking_request,
)
from chandlery.common.timing import wait_until
from chandlery.node.chain.contracts import VALIDATOR_CONTRACT_ADDRESS
from chandlery.node.chain.genesis import load_genesis
from chandlery.node.chain.validators import quorum
from chandlery.node.networks import roster
from chandlery.node.networks.layout import (
    FOLLOWER_ROLE,
    REMOVED_NODES_FOLDER,
    UNFINISHED_JOIN_MARKER_FILE,
    VALIDATOR_ROLE,
    LocalNode,
    NetworkError,
    first_node_with_readable_config,
    read_network,
)
from chandlery.node.networks.link_faults import require_known_node_names
from chandlery.node.networks.supervisor import active_link_faults, node_exit_reason
from chandlery.node.networks.voting import (
    RECEIPT_TIMEOUT_S,
    SYNC_TOLERANCE_IN_BLOCKS,
    ValidatorContractReader,
    encode_call_data,
    estimate_wei_needed_by_candidate,
    send_tx_with_node_key,
)
from chandlery.node.primitives.types import hex_data

NODE_POLL_INTERVAL_S = 0.2
PROGRESS_REPORT_INTERVAL_S = 3.0
STATUS_TIMEOUT_S = 5.0
ProgressReporter = Callable[[str], None]


@contextmanager
def lock_membership(
    directory: Path, report_progress: ProgressReporter
) -> Iterator[RunningNetwork]:
    """Lock a network against other changes of its nodes. `report_progress` reports
    progress.
    """
    read_network(directory)
    handle = os.open(directory, os.O_RDONLY)
    try:
        try:
            fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise NetworkError(
                f"another command is adding or removing a node of {directory}; wait "
                "until it has finished"
            ) from None
        yield RunningNetwork(directory, report_progress)
    finally:
        os.close(handle)


def node_status(node: LocalNode) -> dict[str, Any] | None:
    """Return a node's `qbft_status`, or None if the node does not respond."""
    with suppress(CommandError, UnreadableInputError):
        url = rpc_url_from_node_config(node.directory)
        status: dict[str, Any] = call(url, "qbft_status", timeout_s=STATUS_TIMEOUT_S)
        # Another network may listen on the port of a node that is down.
        return status if status.get("node") == hex_data(node.address) else None
    return None


def _is_validator_signing(status: dict[str, Any]) -> bool:
    """Return whether a validator signs the next block, or is still starting up."""
    consensus = status["consensus"]
    # A validator with a safety log still abstains at heights that it may have signed.
    is_active = consensus["signing"] == "yes" or consensus["proposer"] is None
    return is_active and consensus["can_sign"]


class RunningNetwork:
    """A local network with a supervisor. Its methods raise CommandError,
    ControlRequestError and NetworkError.
    """

    def __init__(self, directory: Path, report_progress: ProgressReporter) -> None:
        self._directory = directory
        self._report_progress = report_progress
        self._quoted_directory = quote(str(directory))
        self._link_faults = active_link_faults(directory)
        self._nodes_by_name = {
            node.name: node for node in roster.known_nodes(directory)
        }
        self._consensus_config = load_genesis(
            first_node_with_readable_config(read_network(directory)).directory
        ).consensus
        self._sync_and_vote_timeout_s = (
            RECEIPT_TIMEOUT_S + self._consensus_config.min_block_interval_ms / 500
        )
        self._refresh_validators_and_voters()

    def _refresh_validators_and_voters(self) -> None:
        """Find the validators, and the most of them that can agree on a block."""
        states = self._process_states()
        self._statuses_by_node = {
            name: status
            for name, node in self._nodes_by_name.items()
            if states.get(name, {}).get("state") == "running"
            if (status := node_status(node)) is not None
        }
        if not self._statuses_by_node:
            raise CommandError(
                "no node responds; see `chandlery network status "
                f"{self._quoted_directory}`",
                ExitCode.CHECK_FAILED,
            )
        latest_node = max(
            self._statuses_by_node,
            key=lambda n: self._statuses_by_node[n]["head"]["height"],
        )
        self._validator_addresses = [
            row["address"] for row in self._statuses_by_node[latest_node]["validators"]
        ]
        signer_names = [
            name
            for name, status in self._statuses_by_node.items()
            if status["node"] in self._validator_addresses
            and _is_validator_signing(status)
        ]
        self._voting_nodes = [
            self._nodes_by_name[n]
            for n in self._link_faults.largest_connected_group(signer_names)
        ]
        self._select_rpc_node(self._voting_nodes or [self._nodes_by_name[latest_node]])

    def _select_rpc_node(self, nodes: Sequence[LocalNode]) -> None:
        """Send all further requests to the one of these nodes with the most blocks."""
        self._rpc_target_node = max(
            nodes, key=lambda node: self._statuses_by_node[node.name]["head"]["height"]
        )
        self._rpc_url = rpc_url_from_node_config(self._rpc_target_node.directory)
        self._vote_reader = ValidatorContractReader(self._rpc_url, "latest")

    # Adding

    def add_node(self, name: str | None, role: str) -> LocalNode:
        """Add a node, finish adding one, or make a follower a validator. Without a
        name, the node is the one whose addition was interrupted, or else a new one.
        """
        name = roster.resolve_new_node_name(self._directory, name, role)
        node = self._nodes_by_name.get(name)
        is_member = (
            node is not None and hex_data(node.address) in self._validator_addresses
        )
        if is_member and role == FOLLOWER_ROLE:
            raise NetworkError(f"{name} is a validator, and cannot become a follower")
        if role == VALIDATOR_ROLE and not is_member:
            self._require_voting_quorum(f"vote {name} in")
            self._require_candidate_can_sign(self._statuses_by_node.get(name), name)
        source_name = self._rpc_target_node.name
        if self._link_faults.with_node_added_to_partition(
            name, source_name
        ).is_link_cut(name, source_name):
            raise self._unsafe_membership_change_error(
                f"a partition separates {name} from the validators"
            )
        if node is None:
            self._report_progress(f"creating {name}")
            node = roster.create_node(
                self._rpc_target_node, name, role, self._report_progress
            )
            self._nodes_by_name[name] = node
        elif not is_member:
            write_durably(node.directory / UNFINISHED_JOIN_MARKER_FILE, role)
        roster.add_node_to_peer_lists(self._directory, node)
        self._publish_node_list()
        self._call_supervisor("add", component=name, beside=source_name)
        self._wait_until_synced(node, role)
        if role == VALIDATOR_ROLE:
            self._vote_validator_in(node)
        self._publish_node_list()
        remove_durably(node.directory / UNFINISHED_JOIN_MARKER_FILE)
        return node

    def _vote_validator_in(self, node: LocalNode) -> None:
        address = hex_data(node.address)
        self._wait_for_pending_votes([*self._voting_nodes, node])
        if address in self._read_validator_set():
            return
        richest = sorted(self._voting_nodes, key=self._account_balance, reverse=True)
        if address not in (candidates := self._vote_reader.candidates()):
            # The contract allows each validator one open proposal.
            proposer = min(
                richest,
                key=lambda p: (
                    self._vote_reader.candidate_proposed_by(hex_data(p.address))
                    in candidates
                ),
            )
            self._send_voting_transaction(
                proposer, "propose(address)", node, "proposes"
            )
        wei = min(
            estimate_wei_needed_by_candidate(self._rpc_url),
            self._account_balance(richest[0]) // 2,
        )
        if self._account_balance(node) < wei // 2:
            self._report_progress(
                f"{richest[0].name} sends {node.name} ether to pay for its votes"
            )
            send_tx_with_node_key(
                self._rpc_url, richest[0].directory, node.address, b"", wei
            )
        voted = self._vote_reader.validators_who_voted(
            address, self._validator_addresses
        )
        shortfall = max(0, quorum(len(self._validator_addresses)) - len(voted))
        for voter in [p for p in richest if hex_data(p.address) not in voted][
            :shortfall
        ]:
            self._send_voting_transaction(voter, "vote_for(address)", node, "votes for")
        # A fault may have begun meanwhile, and accepting raises the quorum.
        self._wait_until_synced(node, VALIDATOR_ROLE)
        self._require_candidate_can_sign(node_status(node), node.name)
        self._report_progress(f"{node.name} accepts")
        data = bytes.fromhex(encode_call_data("accept()")[2:])
        send_tx_with_node_key(
            self._rpc_url, node.directory, VALIDATOR_CONTRACT_ADDRESS, data
        )
        self._read_validator_set()
        self._wait_until_synced(node, VALIDATOR_ROLE, behind_max=0)

    def _require_candidate_can_sign(
        self, status: dict[str, Any] | None, name: str
    ) -> None:
        """Refuse a candidate that would raise the quorum without signing."""
        if status is not None and not status["consensus"]["can_sign"]:
            raise CommandError(
                f"{name} stays a follower, because it cannot sign and could halt the "
                f"chain: {status['consensus']['signing']}",
                ExitCode.UNSAFE_OPERATION_REFUSED,
            )

    def _wait_until_synced(
        self, node: LocalNode, role: str, behind_max: int = SYNC_TOLERANCE_IN_BLOCKS
    ) -> None:
        """Wait until a node has the chain's present blocks and, to be a validator, is
        connected to a quorum. The time limit restarts with each block it gets.
        """
        target = self._fetch_chain_height()
        best_height = -1
        progress_s = time.monotonic()
        reported_s = time.monotonic()
        min_peers = (
            quorum(len(self._validator_addresses) + 1) - 1
            if role == VALIDATOR_ROLE
            else 0
        )
        min_peers = min(
            min_peers, len([p for p in self._voting_nodes if p.name != node.name])
        )
        while True:
            status, now_s = node_status(node), time.monotonic()
            if status is None:
                self._raise_if_node_not_running(node)
                reason = "does not respond"
            elif (height := status["head"]["height"]) < target - behind_max:
                reason = f"has {height} of {target} blocks"
                if height > best_height:
                    best_height = height
                    progress_s = now_s
            elif (
                sum(p["address"] in self._validator_addresses for p in status["peers"])
                < min_peers
            ):
                reason = "is not connected to a quorum of the validators"
            else:
                return
            if now_s > progress_s + self._sync_and_vote_timeout_s:
                raise CommandError(
                    f"{node.name} {reason}; see `chandlery network logs "
                    f"{self._quoted_directory} "
                    f"{node.name}`, and then repeat this command",
                    ExitCode.CHECK_FAILED,
                )
            if now_s > reported_s + PROGRESS_REPORT_INTERVAL_S:
                self._report_progress(f"waiting: {node.name} {reason}")
                reported_s = now_s
            time.sleep(NODE_POLL_INTERVAL_S)

    def _raise_if_node_not_running(self, node: LocalNode) -> None:
        state = self._process_states().get(node.name, {}).get("state")
        if state == "dead":
            reason = node_exit_reason(node.directory / "logs" / "node.log")
            raise CommandError(f"{node.name}: {reason}", ExitCode.CHECK_FAILED)
        if state == "paused":
            raise CommandError(
                f"{node.name} is paused; run `chandlery fault {self._quoted_directory} "
                f"resume {node.name}`, and then repeat this command",
                ExitCode.CHECK_FAILED,
            )

    # Removing

    def remove_node(self, name: str) -> None:
        """Vote a node out if it is a validator, stop it, and move its directory into
        the network's subdirectory `removed`.
        """
        node = self._nodes_by_name.get(name)
        if node is None:
            removed_names = [
                path.name
                for path in (self._directory / REMOVED_NODES_FOLDER).glob("node*")
            ]
            if name not in removed_names:
                require_known_node_names([name], list(self._nodes_by_name))
            return
        address = hex_data(node.address)
        if name not in self._statuses_by_node and self._is_node_running_unsupervised(
            node
        ):
            raise self._unsafe_membership_change_error(
                f"{name} was started outside the network's supervisor, so stop it first"
            )
        if address in self._validator_addresses:
            self._vote_validator_out(node)
        elif address in self._vote_reader.candidates():
            self._withdraw_candidacy(node)
        self._report_progress(f"stopping {name}")
        self._call_supervisor("remove", component=name)
        roster.retire_node(self._directory, node)
        del self._nodes_by_name[name]
        self._publish_node_list()

    def _is_node_running_unsupervised(self, node: LocalNode) -> bool:
        has_process = self._process_states().get(node.name, {}).get("pid") is not None
        return not has_process and node_status(node) is not None

    def _vote_validator_out(self, node: LocalNode) -> None:
        address = hex_data(node.address)
        remaining = len(self._validator_addresses) - 1
        if remaining < (
            min_validators := max(1, self._consensus_config.min_validators)
        ):
            raise CommandError(
                f"{node.name} stays, because the network needs at least "
                f"{min_validators} validator{'s' if min_validators > 1 else ''}",
                ExitCode.UNSAFE_OPERATION_REFUSED,
            )
        self._require_voting_quorum(f"vote {node.name} out")
        others = [voter for voter in self._voting_nodes if voter.name != node.name]
        if len(others) < quorum(remaining):
            raise self._unsafe_membership_change_error(
                f"without {node.name}, {len(others)} of {remaining} validators would "
                f"sign and {quorum(remaining)} are needed, so the chain would halt"
            )
        self._select_rpc_node(others)
        self._wait_for_pending_votes(self._voting_nodes)
        while address in self._read_validator_set():
            voted = self._vote_reader.validators_who_voted(
                address, self._validator_addresses
            )
            non_voters = [
                p for p in self._voting_nodes if hex_data(p.address) not in voted
            ]
            if non_voters:
                voter = max(non_voters, key=self._account_balance)
                self._send_voting_transaction(
                    voter, "vote_against(address)", node, "votes to remove"
                )
            else:
                # The set has shrunk since these votes, and only a new vote counts them.
                self._send_voting_transaction(
                    others[0], "retract(address)", node, "renews its vote on"
                )
        for other in others:
            self._wait_until_synced(other, FOLLOWER_ROLE, behind_max=0)

    def _withdraw_candidacy(self, node: LocalNode) -> None:
        """End the candidacy of a node whose addition was interrupted."""
        self._require_voting_quorum(f"drop the candidate {node.name}")
        self._wait_for_pending_votes([*self._voting_nodes, node])
        address = hex_data(node.address)
        if address in self._read_validator_set():
            self._refresh_validators_and_voters()
            self._vote_validator_out(node)
            return
        voted = self._vote_reader.validators_who_voted(
            address, self._validator_addresses
        )
        for voter in self._nodes_by_name.values():
            if hex_data(voter.address) in voted:
                self._send_voting_transaction(
                    voter, "retract(address)", node, "retracts its vote on"
                )
        if address in self._vote_reader.candidates():
            self._send_voting_transaction(
                self._rpc_target_node, "drop(address)", node, "drops the candidate"
            )

    # Shared steps

    def _require_voting_quorum(self, purpose: str) -> None:
        count = len(self._validator_addresses)
        needed = quorum(len(self._validator_addresses))
        if len(self._voting_nodes) < needed:
            raise self._unsafe_membership_change_error(
                f"{len(self._voting_nodes)} of {count} validators sign and reach each "
                f"other, and {needed} are needed to {purpose}"
            )

    def _unsafe_membership_change_error(self, reason: str) -> CommandError:
        return CommandError(
            f"{reason}; nothing was changed. `chandlery network status "
            f"{self._quoted_directory}` shows the nodes and faults",
            ExitCode.UNSAFE_OPERATION_REFUSED,
        )

    def _send_voting_transaction(
        self, voter: LocalNode, signature: str, subject: LocalNode, verb: str
    ) -> None:
        self._report_progress(f"{voter.name} {verb} {subject.name}")
        data = bytes.fromhex(encode_call_data(signature, hex_data(subject.address))[2:])
        send_tx_with_node_key(
            self._rpc_url, voter.directory, VALIDATOR_CONTRACT_ADDRESS, data
        )

    def _wait_for_pending_votes(self, nodes: Sequence[LocalNode]) -> None:
        """Wait until the votes that an interrupted command has sent are final."""

        def is_settled(node: LocalNode) -> bool:
            nonce_at = partial(
                call, self._rpc_url, "eth_getTransactionCount", hex_data(node.address)
            )
            return bool(nonce_at("pending") == nonce_at("latest"))

        try:
            wait_until(
                lambda: all(map(is_settled, nodes)),
                "",
                self._sync_and_vote_timeout_s,
                NODE_POLL_INTERVAL_S,
            )
        except TimeoutError:
            raise CommandError(
                "an earlier vote is pending; run `chandlery doctor "
                f"{self._quoted_directory}`",
                ExitCode.CHECK_FAILED,
            ) from None

    def _read_validator_set(self) -> list[str]:
        self._validator_addresses = self._vote_reader.validators()
        return self._validator_addresses

    def _fetch_chain_height(self) -> int:
        return int(call(self._rpc_url, "eth_blockNumber"), 16)

    def _account_balance(self, node: LocalNode) -> int:
        address = hex_data(node.address)
        return int(call(self._rpc_url, "eth_getBalance", address, "latest"), 16)

    def _publish_node_list(self) -> None:
        roster.publish_node_list(
            self._directory,
            list(self._nodes_by_name.values()),
            self._validator_addresses,
        )

    def _process_states(self) -> dict[str, dict[str, Any]]:
        rows = self._call_supervisor("list", sampled=False)["components"]
        return {row["name"]: row for row in rows}

    def _call_supervisor(self, op: str, **fields: Any) -> dict[str, Any]:
        return send_blocking_request(
            self._directory / CONTROL_SOCKET_FILE, op, **fields
        )

    @property
    def validator_count(self) -> int:
        """The number of validators."""
        return len(self._validator_addresses)
