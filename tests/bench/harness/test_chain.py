"""Tests of a user's workload against a real validator."""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from chandlery.bench.clients.interface import CustomerShard, Operation, TargetAdapter
from chandlery.bench.harness.loading import load_workload
from chandlery.bench.harness.mistakes import WorkloadError
from chandlery.bench.load.factory import make_adapter
from chandlery.bench.targets.launch import RunningTarget
from chandlery.bench.targets.remote import make_launcher
from chandlery.bench.targets.spec import parse_target
from chandlery.bench.workload.profile import UserApplication
from chandlery.bench.workload.schedule import Session, SessionStep
from tests.bench.harness.files import line_of, perform, saved, verdict_of

pytestmark = pytest.mark.system

VAULT = """\
event Deposited:
    key: bytes32

is_member: public(HashMap[address, bool])
is_ready: HashMap[address, bool]

@external
def enrol():
    self.is_member[msg.sender] = True

@external
def announce():
    self.is_ready[msg.sender] = True

@external
@payable
def deposit(key: bytes32):
    assert self.is_member[msg.sender] and self.is_ready[msg.sender], "not announced"
    self.is_ready[msg.sender] = False
    log Deposited(key=key)

memo: Bytes[1000]

@external
def note(text: Bytes[1000]):
    self.memo = text

cells: HashMap[uint256, uint256]

@external
def fill(count: uint256):
    for i: uint256 in range(count, bound=100):
        self.cells[i] = 1
"""
WORKLOAD = """\
from chandlery.workload import ChainWorkload, read, write


class Deposits(ChainWorkload):
    async def setup(self, chain):
        deployed = await chain.deploy("contracts/Vault.vy")
        self.vault = chain.contract(deployed.address, "Vault")

    async def setup_user(self, user):
        await user.transact(self.vault.enrol())

    @write
    async def deposit(self, user):
        await user.transact(self.vault.announce())
        receipt = await user.transact(self.vault.deposit(user.key), value=10**15)
        assert len(receipt.events(self.vault, "Deposited")) == 1

    @read
    async def is_member(self, user):
        assert await user.call(self.vault.is_member(user.id))

    async def read_back(self, chain):
        return [event["key"] for event in await chain.events(self.vault, "Deposited")]
"""
PLAN = [
    Session(n, 0.0, 3, "deposit", (SessionStep("deposit", 0.0, 0, 1, f"{n:064x}"),))
    for n in range(3)
]


@asynccontextmanager
async def opened(
    running: RunningTarget, folder: Path, text: str
) -> AsyncIterator[TargetAdapter]:
    workload = load_workload(saved(folder, text))
    adapter = make_adapter(running.descriptor, running.folder, workload=workload)
    await adapter.open()
    try:
        yield adapter
    finally:
        await adapter.close()


async def check_deposits(running: RunningTarget, folder: Path) -> None:
    """Set up in one client, and send each deposit twice from another one."""
    async with opened(running, folder, WORKLOAD) as first:
        setup = await first.setup(4, print)
        lines: list[str] = []
        await first.prepare_for_sessions(PLAN, lines.append)
        assert "pay about 0.003 ether" in lines[0]
        keys = []
        async with opened(running, folder, WORKLOAD) as second:
            await second.adopt_setup_result(setup, CustomerShard(1, 2))
            await second.provision(PLAN, 2, print)
            for session in PLAN:
                inside = replace(session, customer=1)
                operation = Operation(inside, 0, session.steps[0], None)
                for operation.attempt_number in (1, 2):
                    answer = await second.perform(operation)
                    assert answer.outcome == "ok", answer
                keys.append(operation.idempotency_key)
        assert [fact.reference for fact in (await first.audit()).orders] == keys


async def check_costlier_calls(running: RunningTarget, folder: Path) -> None:
    """Send calls that cost more for user 3 than they did for user 0 in the setup."""
    for call, cause in (
        ('note(b"x" * 300 * user.number))', None),
        ("fill(30 * user.number))", "fill used up"),
        ("deposit(user.key), value=10**18 * user.number)", "wei_per_write"),
    ):
        text = WORKLOAD.partition("        receipt =")[0]
        text += f"        await user.transact(self.vault.{call}\n"
        async with opened(running, folder, text) as adapter:
            await adapter.setup(4, print)
            await adapter.prepare_for_sessions(PLAN, print)
            operation = Operation(PLAN[0], 0, PLAN[0].steps[0], None, attempt_number=1)
            error = (await adapter.perform(operation)).error
        if cause is None:
            assert error is None
        else:
            assert f"workload: workload.py:{line_of(text, call)}:" in str(error)
            assert cause in str(error)


WITHOUT_KEYS = """\
from asyncio import gather
from functools import partial
from chandlery.workload import ChainWorkload, write


class Deposits(ChainWorkload):
    async def setup(self, chain):
        self.vault, other = await gather(chain.deploy("Vault"), chain.deploy("Vault"))
        assert self.vault.address != other.address
        calls = [other.enrol(), other.announce(), other.deposit(bytes(32))]
        self.receipts = await gather(*map(chain.transact, calls))
        self.events = await chain.events(other, "Deposited")

    @write
    async def deposit(self, user):
        await user.transact(self.vault.enrol())
        if not user.number:
            await user.transact(self.vault.announce())
        await user.transact(self.vault.deposit(bytes(32)))

    @write(audit=False)
    async def race(self, user):
        if not user.number:
            await user.transact(self.vault.enrol())
            return
        # The second deposit would succeed both before and after its block.
        send = partial(user.transact, gas=100_000, expect="not announced")
        deposit, announce = self.vault.deposit(bytes(32)), self.vault.announce()
        await send(announce)
        receipts = await gather(*map(send, [deposit, deposit, announce]))
        self.refusals = [receipt.refusal for receipt in receipts]
"""


@pytest.mark.long
async def test_contract_without_keys_is_audited_by_hash_and_explains_reverts(tmp_path):
    saved(tmp_path / "contracts", VAULT, "Vault.vy")
    spec = parse_target("validators-1-blocks-1000ms")
    spec = replace(spec, application=UserApplication(tmp_path))
    launcher = make_launcher(spec, tmp_path)
    try:
        async with opened(await launcher.start(), tmp_path, WITHOUT_KEYS) as adapter:
            await adapter.setup(2, print)
            record = await perform(adapter, "deposit", user=1)
            verdict = await verdict_of(adapter, record)
            raced = await perform(adapter, "race", user=1)
    finally:
        await launcher.stop()
    first, second, dependent = adapter.workload.receipts
    assert first.block == second.block < dependent.block
    [event] = adapter.workload.events
    assert event == {"key": bytes(32)}
    assert event.transaction_hash == dependent.transaction_hash
    assert record.attempts[-1].error == "reverted: not announced"
    assert [write.outcome for write in record.writes] == ["ok", "failed"]
    assert verdict.acknowledged_count == verdict.stored_count == 1
    assert raced.outcome == "ok", raced.attempts
    assert adapter.workload.refusals == ["", "not announced", ""]


async def test_contract_workload_applies_retried_writes_only_once(
    tmp_path: Path,
) -> None:
    folder = tmp_path / "my app"
    saved(folder / "contracts", VAULT, "Vault.vy")
    spec = replace(parse_target("validators-1"), application=UserApplication(folder))
    launcher = make_launcher(spec, tmp_path)
    try:
        running = await launcher.start()
        # With this file, users get only the money they need, as on a chain by URL.
        funds = {"seed": "a test", "accounts": 4}
        (running.folder / "funds.json").write_text(json.dumps(funds))
        await check_deposits(running, folder)
        await check_costlier_calls(running, folder)

        text = WORKLOAD.replace("await user.transact(self.vault.announce())", "")
        line = line_of(text, "receipt =")
        with pytest.raises(
            WorkloadError, match=f"py:{line}: .*reverted: not announced"
        ):
            async with opened(running, folder, text) as adapter:
                await adapter.setup(2, print)
    finally:
        await launcher.stop()
