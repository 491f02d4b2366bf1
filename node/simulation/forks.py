"""Simulates what QBFT cannot prevent: two final histories, and the operators' remedy.

Two quorums take turns to extend one chain. Their common validators get an old copy of
their disks back in between, so that they sign both branches. In a rollback, all
validators but one do that on purpose, and their operators record the decision. The
branches then meet through block sync, consensus or a snapshot, while nodes restart.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from random import Random

from chandlery.node.gossip.messages import Blocks
from chandlery.node.primitives.types import hex_data
from chandlery.node.repair.salvage import RestoreRefused
from chandlery.node.simulation.host import Host
from chandlery.node.simulation.machine.virtual_time import VirtualLoop
from chandlery.node.simulation.plan import plan_with_independent_faults, quorum_size
from chandlery.node.simulation.world import SimulatedCluster

PATHS = ("sync", "consensus", "snapshot")
STEP_TIMEOUT_S = 120.0
OPERATOR_DELAY_S = 5.0
"""A decision covers earlier blocks, so it must come later than the clocks differ."""


class ForkedCluster(SimulatedCluster):
    """A network whose `run` makes a fork, and lists the violations in `findings`."""

    def __init__(self, seed: int, loop: VirtualLoop) -> None:
        random = self._random = Random(f"{seed}/fork")
        size = random.randint(4, 7)
        plan = plan_with_independent_faults(seed, size).with_faults(())
        super().__init__(replace(plan, joining_validator="", genesis_at_s=-10), loop)
        self.path = random.choice(PATHS)
        self.is_rollback = random.random() < 0.3
        self._everyone = random.sample([*self.hosts.values()], size)
        # Those of the abandoned branch, and those of the surviving one.
        count = 1 if self.is_rollback else size - quorum_size(size)
        self._abandoned = self._everyone[:count]
        self._surviving = self._everyone[count:]
        self._on_both = self._surviving[0 if self.is_rollback else count :]
        self.findings: list[str] = []

    async def run(self) -> None:
        await self._make_branches()
        await self._let_branches_meet()
        self.findings += self._check_evidence()
        await self._check_nothing_is_confirmed()
        await self._follow_remedy()

    async def _until(self, what: str, condition: Callable[[], bool]) -> None:
        deadline_s = self.loop.time() + STEP_TIMEOUT_S
        while not condition():
            if self.loop.time() > deadline_s:
                self.findings.append(f"it was never true that {what}")
                return
            await asyncio.sleep(0.25)

    async def _start(self, hosts: Sequence[Host]) -> None:
        await asyncio.gather(*map(self._restart_host, hosts))

    async def _grow(self, hosts: Sequence[Host], height: int) -> None:
        await self._start(hosts)
        await self._until(
            f"block {height} is final", lambda: all(h.height >= height for h in hosts)
        )

    async def _make_branches(self) -> None:
        random, common = self._random, self._random.randint(1, 4)
        await self._grow(self._everyone, common)
        self._crash_all_hosts(True, "the backups are made")
        backups = [
            Host(h.name, self._shared_environment, random) for h in self._on_both
        ]
        for backup, host in zip(backups, self._on_both, strict=True):
            backup.copy_disk_from(host)
        # To meet in consensus, the surviving branch must pass the other one's head.
        first, second = random.randint(3, 8), random.randint(3, 8)
        first = second + 2 if self.path == "consensus" else first
        await self._grow([*self._abandoned, *self._on_both], common + first)
        self._crash_all_hosts(True, "the backups are copied back")
        await asyncio.sleep(OPERATOR_DELAY_S)
        for backup, host in zip(backups, self._on_both, strict=True):
            host.copy_disk_from(backup)
            if self.is_rollback:
                host.choose_branch(is_own=True)
        await self._grow(self._surviving, common + second)

    async def _let_branches_meet(self) -> None:
        first = self._abandoned[0]
        if self.path == "snapshot":
            with suppress(RestoreRefused):
                first.restore_snapshot(self._surviving[0].block_store.final_blocks)
        else:
            await self._start([first])
        if self.path == "consensus":
            for driver in filter(None, (host.driver for host in self._everyone)):
                driver.peer_dispatcher.set_handlers({Blocks: lambda *_: None})
        await self._until(
            f"{first.name} has evidence", lambda: bool(first.fork_record.open_fork)
        )
        # Without that filter, the others must find out too, whoever restarts.
        self._crash_all_hosts(self._random.random() < 0.5, "all nodes restart")
        await self._start(self._everyone)
        await self._until(
            "all undecided nodes know the fork's first block",
            lambda: all(
                (fork := host.fork_record.open_fork) and fork["is_first"]
                for host in self._undecided
            ),
        )

    @property
    def _undecided(self) -> list[Host]:
        return self._abandoned if self.is_rollback else self._everyone

    def _check_evidence(self) -> Iterator[str]:
        one, other = (
            hosts[0].block_store.final_blocks
            for hosts in (self._abandoned, self._surviving)
        )
        pairs = zip(one, other, strict=False)
        height = next(a.header.number for a, b in pairs if a.header != b.header)
        guilty = {hex_data(host.signer.address) for host in self._on_both}
        for host in self._everyone:
            fork = host.fork_record.open_fork
            if fork and host not in self._undecided:
                yield f"{host.name} stopped although its operator had decided"
            if fork and fork["height"] != height:
                yield f"{host.name} names block {fork['height']} instead of {height}"
            if fork and not (fork["signers"] and guilty.issuperset(fork["signers"])):
                yield f"{host.name} blames {fork['signers']}"

    async def _check_nothing_is_confirmed(self) -> None:
        def progress() -> list[tuple[int, int]]:
            signed = [record.host for record in self.history.signed_messages]
            return [(host.height, signed.count(host.name)) for host in self._undecided]

        before = progress()
        self._crash_all_hosts(True, "a restart must not end the dispute")
        await self._start(self._everyone)
        await asyncio.sleep(10)
        if progress() != before:
            self.findings.append("a node with evidence has signed or accepted a block")

    async def _follow_remedy(self) -> None:
        self._crash_all_hosts(False, "the operators choose a branch")
        await asyncio.sleep(OPERATOR_DELAY_S)
        chosen = self._surviving[0].block_store.final_blocks[-1].header
        height = max(host.height for host in self._everyone) + 3
        for host in self._undecided:
            host.choose_branch(is_own=host not in self._abandoned)
        await self._grow(self._everyone, height)
        for host in self._everyone:
            if host.block_store.height_of(chosen.digest) is None:
                self.findings.append(f"{host.name} lacks the chosen branch")
