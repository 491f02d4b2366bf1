"""Adds a node to a running local network, or removes one, through the real votes.

    with changing(DIR, say) as network:
        place = network.add(None, VALIDATOR)
        network.remove("node2")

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

from chandlery.common.commands import CommandError, Exit
from chandlery.common.documents import Unreadable
from chandlery.common.jsonrpc import call
from chandlery.common.node_urls import configured_url
from chandlery.common.processes.control import CONTROL_SOCKET, call_control
from chandlery.common.timing import wait_until
from chandlery.node.chain.contracts import VALIDATOR_CONTRACT
from chandlery.node.chain.genesis import load_genesis
from chandlery.node.chain.validators import quorum
from chandlery.node.networks import roster
from chandlery.node.networks.layout import (
    FOLLOWER,
    JOINING,
    REMOVED,
    VALIDATOR,
    NetworkError,
    NodePlace,
    read_network,
    whole_one,
)
from chandlery.node.networks.link_faults import check_names
from chandlery.node.networks.supervisor import active_faults, exit_reason
from chandlery.node.networks.voting import (
    BEHIND_MAX,
    RECEIPT_TIMEOUT_S,
    Ballots,
    data_of,
    endowment,
    send,
)
from chandlery.node.primitives.types import hex_data

POLL_S = 0.2
REPORT_S = 3.0
STATUS_TIMEOUT_S = 5.0
Say = Callable[[str], None]


@contextmanager
def changing(directory: Path, say: Say) -> Iterator["RunningNetwork"]:
    """Lock a network against other changes of its nodes. `say` reports progress."""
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
        yield RunningNetwork(directory, say)
    finally:
        os.close(handle)


def status_of(place: NodePlace) -> dict[str, Any] | None:
    """Return a node's `qbft_status`, or None if the node does not respond."""
    with suppress(CommandError, Unreadable):
        url = configured_url(place.directory)
        status: dict[str, Any] = call(url, "qbft_status", timeout_s=STATUS_TIMEOUT_S)
        # Another network may listen on the port of a node that is down.
        return status if status.get("node") == hex_data(place.address) else None
    return None


def _signs(status: dict[str, Any]) -> bool:
    """Return whether a validator signs the next block, or is still starting up."""
    consensus = status["consensus"]
    # A validator with a safety log still abstains at heights that it may have signed.
    is_active = consensus["signing"] == "yes" or consensus["proposer"] is None
    return is_active and consensus.get("can_sign", True)


class RunningNetwork:
    """A local network with a supervisor. Its methods raise CommandError, ControlError
    and NetworkError.
    """

    def __init__(self, directory: Path, say: Say) -> None:
        self._directory, self._say = directory, say
        self._where = quote(str(directory))
        self._faults = active_faults(directory)
        self._places = {place.name: place for place in roster.known_nodes(directory)}
        self._consensus = load_genesis(
            whole_one(read_network(directory)).directory
        ).consensus
        self._wait_s = RECEIPT_TIMEOUT_S + self._consensus.min_block_interval_ms / 500
        self._survey()

    def _survey(self) -> None:
        """Find the validators, and the most of them that can agree on a block."""
        states = self._states()
        self._statuses = {
            name: status
            for name, place in self._places.items()
            if states.get(name, {}).get("state") == "running"
            if (status := status_of(place)) is not None
        }
        if not self._statuses:
            raise CommandError(
                f"no node responds; see `chandlery network status {self._where}`",
                Exit.CHECK_FAILED,
            )
        newest = max(self._statuses, key=lambda n: self._statuses[n]["head"]["height"])
        self._members = [row["address"] for row in self._statuses[newest]["validators"]]
        signing = [
            name
            for name, status in self._statuses.items()
            if status["node"] in self._members and _signs(status)
        ]
        self._voters = [self._places[n] for n in self._faults.largest_group(signing)]
        self._ask(self._voters or [self._places[newest]])

    def _ask(self, places: Sequence[NodePlace]) -> None:
        """Send all further requests to the one of these nodes with the most blocks."""
        self._source = max(
            places, key=lambda place: self._statuses[place.name]["head"]["height"]
        )
        self._url = configured_url(self._source.directory)
        self._ballots = Ballots(self._url, "latest")

    # Adding

    def add(self, name: str | None, role: str) -> NodePlace:
        """Add a node, finish adding one, or make a follower a validator. Without a
        name, the node is the one whose addition was interrupted, or else a new one.
        """
        name = roster.name_to_add(self._directory, name, role)
        place = self._places.get(name)
        is_member = place is not None and hex_data(place.address) in self._members
        if is_member and role == FOLLOWER:
            raise NetworkError(f"{name} is a validator, and cannot become a follower")
        if role == VALIDATOR and not is_member:
            self._require_quorum(f"vote {name} in")
            self._require_signer(self._statuses.get(name), name)
        beside = self._source.name
        if self._faults.with_node(name, beside).is_cut(name, beside):
            raise self._refusal(f"a partition separates {name} from the validators")
        if place is None:
            self._say(f"creating {name}")
            place = roster.create_node(self._source, name, role, self._say)
            self._places[name] = place
        elif not is_member:
            (place.directory / JOINING).write_text(role)
        roster.introduce(self._directory, place)
        self._publish()
        self._control("add", component=name, beside=beside)
        self._wait_until_synced(place, role)
        if role == VALIDATOR:
            self._vote_in(place)
        self._publish()
        (place.directory / JOINING).unlink(missing_ok=True)
        return place

    def _vote_in(self, place: NodePlace) -> None:
        address = hex_data(place.address)
        self._wait_for_pending([*self._voters, place])
        if address in self._read_members():
            return
        richest = sorted(self._voters, key=self._balance, reverse=True)
        if address not in (candidates := self._ballots.candidates()):
            # The contract allows each validator one open proposal.
            proposer = min(
                richest,
                key=lambda p: self._ballots.proposal(hex_data(p.address)) in candidates,
            )
            self._transact(proposer, "propose(address)", place, "proposes")
        wei = min(endowment(self._url), self._balance(richest[0]) // 2)
        if self._balance(place) < wei // 2:
            self._say(
                f"{richest[0].name} sends {place.name} ether to pay for its votes"
            )
            send(self._url, richest[0].directory, place.address, b"", wei)
        voted = self._ballots.voters(address, self._members)
        missing = max(0, quorum(len(self._members)) - len(voted))
        for voter in [p for p in richest if hex_data(p.address) not in voted][:missing]:
            self._transact(voter, "vote_for(address)", place, "votes for")
        # A fault may have begun meanwhile, and accepting raises the quorum.
        self._wait_until_synced(place, VALIDATOR)
        self._require_signer(status_of(place), place.name)
        self._say(f"{place.name} accepts")
        data = bytes.fromhex(data_of("accept()")[2:])
        send(self._url, place.directory, VALIDATOR_CONTRACT, data)
        self._read_members()
        self._wait_until_synced(place, VALIDATOR, behind_max=0)

    def _require_signer(self, status: dict[str, Any] | None, name: str) -> None:
        """Refuse a candidate that would raise the quorum without signing."""
        if status is not None and not status["consensus"].get("can_sign", True):
            raise CommandError(
                f"{name} stays a follower, because it cannot sign and could halt the "
                f"chain: {status['consensus']['signing']}",
                Exit.REFUSED_FOR_SAFETY,
            )

    def _wait_until_synced(
        self, place: NodePlace, role: str, behind_max: int = BEHIND_MAX
    ) -> None:
        """Wait until a node has the chain's present blocks and, to be a validator, is
        connected to a quorum. The time limit restarts with each block it gets.
        """
        target = self._height()
        best, progress_s, reported_s = -1, time.monotonic(), time.monotonic()
        peers = quorum(len(self._members) + 1) - 1 if role == VALIDATOR else 0
        peers = min(peers, len([p for p in self._voters if p.name != place.name]))
        while True:
            status, now_s = status_of(place), time.monotonic()
            if status is None:
                self._raise_if_dead(place)
                why = "does not respond"
            elif (height := status["head"]["height"]) < target - behind_max:
                why = f"has {height} of {target} blocks"
                if height > best:
                    best, progress_s = height, now_s
            elif sum(p["address"] in self._members for p in status["peers"]) < peers:
                why = "is not connected to a quorum of the validators"
            else:
                return
            if now_s > progress_s + self._wait_s:
                raise CommandError(
                    f"{place.name} {why}; see `chandlery network logs {self._where} "
                    f"{place.name}`, and then repeat this command",
                    Exit.CHECK_FAILED,
                )
            if now_s > reported_s + REPORT_S:
                self._say(f"waiting: {place.name} {why}")
                reported_s = now_s
            time.sleep(POLL_S)

    def _raise_if_dead(self, place: NodePlace) -> None:
        state = self._states().get(place.name, {}).get("state")
        if state == "dead":
            reason = exit_reason(place.directory / "logs" / "node.log")
            raise CommandError(f"{place.name}: {reason}", Exit.CHECK_FAILED)
        if state == "paused":
            raise CommandError(
                f"{place.name} is paused; run `chandlery fault {self._where} resume "
                f"{place.name}`, and then repeat this command",
                Exit.CHECK_FAILED,
            )

    # Removing

    def remove(self, name: str) -> None:
        """Vote a node out if it is a validator, stop it, and move its directory into
        the network's subdirectory `removed`.
        """
        place = self._places.get(name)
        if place is None:
            removed = [path.name for path in (self._directory / REMOVED).glob("node*")]
            if name not in removed:
                check_names([name], list(self._places))
            return
        address = hex_data(place.address)
        if name not in self._statuses and self._runs_unsupervised(place):
            raise self._refusal(
                f"{name} was started outside the network's supervisor, so stop it first"
            )
        if address in self._members:
            self._vote_out(place)
        elif address in self._ballots.candidates():
            self._withdraw(place)
        self._say(f"stopping {name}")
        self._control("remove", component=name)
        roster.retire(self._directory, place)
        del self._places[name]
        self._publish()

    def _runs_unsupervised(self, place: NodePlace) -> bool:
        has_process = self._states().get(place.name, {}).get("pid") is not None
        return not has_process and status_of(place) is not None

    def _vote_out(self, place: NodePlace) -> None:
        address, left = hex_data(place.address), len(self._members) - 1
        if left < (least := max(1, self._consensus.min_validators)):
            raise CommandError(
                f"{place.name} stays, because the network needs at least {least} "
                f"validator{'s' * (least > 1)}",
                Exit.REFUSED_FOR_SAFETY,
            )
        self._require_quorum(f"vote {place.name} out")
        others = [voter for voter in self._voters if voter.name != place.name]
        if len(others) < quorum(left):
            raise self._refusal(
                f"without {place.name}, {len(others)} of {left} validators would sign "
                f"and {quorum(left)} are needed, so the chain would halt"
            )
        self._ask(others)
        self._wait_for_pending(self._voters)
        while address in self._read_members():
            voted = self._ballots.voters(address, self._members)
            fresh = [p for p in self._voters if hex_data(p.address) not in voted]
            if fresh:
                voter = max(fresh, key=self._balance)
                self._transact(voter, "vote_against(address)", place, "votes to remove")
            else:
                # The set has shrunk since these votes, and only a new vote counts them.
                self._transact(
                    others[0], "retract(address)", place, "renews its vote on"
                )
        for other in others:
            self._wait_until_synced(other, FOLLOWER, behind_max=0)

    def _withdraw(self, place: NodePlace) -> None:
        """End the candidacy of a node whose addition was interrupted."""
        self._require_quorum(f"drop the candidate {place.name}")
        self._wait_for_pending([*self._voters, place])
        address = hex_data(place.address)
        if address in self._read_members():
            self._survey()
            self._vote_out(place)
            return
        voted = self._ballots.voters(address, self._members)
        for voter in self._places.values():
            if hex_data(voter.address) in voted:
                self._transact(voter, "retract(address)", place, "retracts its vote on")
        if address in self._ballots.candidates():
            self._transact(self._source, "drop(address)", place, "drops the candidate")

    # Shared steps

    def _require_quorum(self, purpose: str) -> None:
        count, needed = len(self._members), quorum(len(self._members))
        if len(self._voters) < needed:
            raise self._refusal(
                f"{len(self._voters)} of {count} validators sign and reach each other, "
                f"and {needed} are needed to {purpose}"
            )

    def _refusal(self, reason: str) -> CommandError:
        return CommandError(
            f"{reason}; nothing was changed. `chandlery network status {self._where}` "
            "shows the nodes and faults",
            Exit.REFUSED_FOR_SAFETY,
        )

    def _transact(
        self, voter: NodePlace, signature: str, subject: NodePlace, verb: str
    ) -> None:
        self._say(f"{voter.name} {verb} {subject.name}")
        data = bytes.fromhex(data_of(signature, hex_data(subject.address))[2:])
        send(self._url, voter.directory, VALIDATOR_CONTRACT, data)

    def _wait_for_pending(self, places: Sequence[NodePlace]) -> None:
        """Wait until the votes that an interrupted command has sent are final."""

        def is_settled(place: NodePlace) -> bool:
            count = partial(
                call, self._url, "eth_getTransactionCount", hex_data(place.address)
            )
            return bool(count("pending") == count("latest"))

        try:
            wait_until(lambda: all(map(is_settled, places)), "", self._wait_s, POLL_S)
        except TimeoutError:
            raise CommandError(
                f"an earlier vote is pending; run `chandlery doctor {self._where}`",
                Exit.CHECK_FAILED,
            ) from None

    def _read_members(self) -> list[str]:
        self._members = self._ballots.validators()
        return self._members

    def _height(self) -> int:
        return int(call(self._url, "eth_blockNumber"), 16)

    def _balance(self, place: NodePlace) -> int:
        address = hex_data(place.address)
        return int(call(self._url, "eth_getBalance", address, "latest"), 16)

    def _publish(self) -> None:
        roster.publish(self._directory, list(self._places.values()), self._members)

    def _states(self) -> dict[str, dict[str, Any]]:
        rows = self._control("list", sampled=False)["components"]
        return {row["name"]: row for row in rows}

    def _control(self, op: str, **fields: Any) -> dict[str, Any]:
        return call_control(self._directory / CONTROL_SOCKET, op, **fields)

    @property
    def validators(self) -> int:
        """The number of validators."""
        return len(self._members)
