"""Runs whole trials against targets that misbehave at random and record what they did.

Each request's fate depends only on the seed and the request, and a planted loss hits
every attempt, so a timeout on a busy machine does not change the truth.
"""

import asyncio
import shutil
from collections import Counter
from dataclasses import replace
from importlib.metadata import version
from itertools import product
from pathlib import Path
from random import Random

import aiohttp
import pytest
from aiohttp import web

from chandlery.bench.analysis.trial import analyse_trial
from chandlery.bench.harness import paging
from chandlery.bench.harness.adapter import IDEMPOTENCY_KEY_PREFIX_DIGITS
from chandlery.bench.harness.loading import load_workload
from chandlery.bench.load.workers import LoadWorker, WorkerPool
from chandlery.bench.results.descriptor import Endpoint, TargetDescriptor
from chandlery.bench.results.folder import TRIAL_START_FILE
from chandlery.bench.results.history import read_trial
from chandlery.bench.running.trial import TrialPlan, run_trial
from chandlery.bench.targets.launch import RunningTarget
from chandlery.bench.targets.remote import make_launcher
from chandlery.bench.targets.spec import parse_target
from chandlery.bench.workload.profile import UserApplication
from chandlery.bench.workload.reading import load_scenario
from chandlery.common.ethereum.keccak import keccak256
from tests.bench.harness.files import saved, serving

SEEDS = [1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 5))]
QUICK_CASES = [
    ("body", False, 1),
    ("header", False, 1),
    ("id", False, 2),
    ("id", True, 1),
]
TIMEOUT_S = 1
SCENARIO = f"""
customers = 20
patience_ms = 120000
phases = {{ warmup_s = 0, baseline_s = 1 }}
arrivals.sessions_per_s = 70
retry = {{ attempts_max = 200, attempt_timeout_ms = {TIMEOUT_S}000, backoff_ms = 5 }}
"""
SERVICE_WORKLOAD = """
from chandlery.workload import RequestError, ServiceWorkload, write

class Notes(ServiceWorkload):
    @write
    async def note(self, user):
        ids = []
        steps = ["note", *user.random.choices(["note", "cart", "show"], k=3)]
        steps = steps[: user.random.randint(1, 4)]
        if MODE != "header":
            user.random.shuffle(steps)
        for step in steps:
            body = {"tag": user.random.random()}
            if step == "note":
                if MODE == "body":
                    body["key"] = f"{user.key}:{len(ids)}" if ids else user.key
                ids.append((await user.post("/notes", body))["id"])
            elif step == "cart":
                await user.post("/cart", body)
            else:
                await user.get(f"/notes/{ids[-1]}" if ids else "/health")
        return ids if MODE == "id" else None

    async def read_back(self, service):
        if MODE != "header":
            return await service.get("/notes")
        found = []
        for key in service.keys:
            try:
                found += await service.get(f"/notes/{key}")
            except RequestError:
                pass
        return found
"""
CHANGING_WORKLOAD = """
from chandlery.workload import ServiceWorkload, write

class Notes(ServiceWorkload):
    write_delay_s = 0.5

    @write(weight=3)
    async def note(self, user):
        id = (await user.post("/notes", {"tag": user.random.random()}))["id"]
        self.ids = [*getattr(self, "ids", []), id]
        return id

    @write(audit=False)
    async def discard(self, user):
        for id in self.ids:
            await user.delete(f"/drafts/{id}")
        ids, self.ids = self.ids, []
        await user.delete(f"/notes/{ids[0]}" if ids else "/drafts/0")

    async def read_back(self, service):
        return await service.get("/notes")
"""
CHAIN_WORKLOAD = """
from chandlery.workload import ChainWorkload, write

class Tokens(ChainWorkload):
    async def setup(self, chain):
        self.token = await chain.deploy("Token.json")

    async def setup_user(self, user):
        await user.transact(self.token.mint(1000))

    @write
    async def pay(self, user):
        steps = ["pay", *user.random.choices(["mint", "read", "revert"], k=3)]
        for step in steps[: user.random.randint(1, 4)]:
            if step == "pay":
                await user.transact(self.token.transfer(self.users[0], 1, user.key))
            elif step == "mint":
                await user.transact(self.token.mint(1))
            elif step == "revert" and user.number:
                await user.transact(self.token.transfer(user.id, 10**30, bytes(32)))
            else:
                await user.call(self.token.balanceOf(user.id))
"""
CHAIN_READ_BACK = """
    async def read_back(self, chain):
        return [event["key"] for event in await chain.events(self.token, "Transfer")]
"""


class Misbehaviour:
    """Chooses the faults, which begin after the check before the load."""

    def __init__(self, folder, seed, is_honest):
        self.folder = folder
        self.seed = seed
        self.is_honest = is_honest
        self.attempts = Counter()
        self.faults = Counter()
        self.lost = set()

    @property
    def is_active(self):
        return (self.folder / TRIAL_START_FILE).exists()

    def happens(self, event, tag, share):
        return self.is_active and Random(f"{self.seed}/{event}/{tag}").random() < share

    def next_fault(self, tag):
        self.attempts[tag] += 1
        for fault in ("drop", "repeat", "delay", "refuse", "hang up"):
            attempt = self.attempts[tag]
            if attempt <= 2 and self.happens(fault, (tag, attempt), 0.08):
                self.faults[fault] += 1
                return fault
        return None


class UnreliableService(Misbehaviour):
    def __init__(self, mode, *arguments):
        super().__init__(*arguments)
        self.mode = mode
        self.stored = []
        self.tag_by_id = {}
        self.id_by_tag = {}
        self.copies = Counter()
        self.accepted = set()
        self.load_prefix = None

    def is_in_load(self, request):
        """Return False for a write of the setup or of the audit."""
        if not self.is_active:
            return False
        prefix = request.headers["Idempotency-Key"][:IDEMPOTENCY_KEY_PREFIX_DIGITS]
        self.load_prefix = self.load_prefix or prefix
        return prefix == self.load_prefix

    def apply(self, request, body):
        is_in_load = self.is_in_load(request)
        tag = body["tag"]
        if self.is_honest and tag in self.id_by_tag:
            return self.id_by_tag[tag]
        id_ = {
            "body": body.get("key"),
            "header": request.headers["Idempotency-Key"],
            "id": len(self.tag_by_id) + 1,
        }[self.mode]
        self.id_by_tag[tag] = id_
        self.tag_by_id[str(id_).removeprefix("0x")] = tag
        if is_in_load and not self.is_honest and self.happens("lose", tag, 0.15):
            self.lost.add(tag)
        else:
            self.stored.append(id_)
            self.copies[tag] += is_in_load
        if is_in_load:
            self.accepted.add(tag)
        return id_

    async def handle(self, request):
        if request.method == "GET":
            if self.next_fault(request.path) == "refuse":
                return web.Response(status=503)
            wanted = request.path.partition("/notes/")[2]
            found = [id_ for id_ in self.stored if wanted in ("", str(id_))]
            return web.json_response(found, status=404 if wanted and not found else 200)
        body = await request.json()
        is_in_load = self.is_in_load(request)
        if is_in_load and self.happens("reject", body["tag"], 0.1):
            return web.Response(status=422)
        fault = self.next_fault(body["tag"]) if is_in_load else None
        if fault == "refuse":
            return web.Response(status=429)
        id_ = None
        if fault != "drop" and request.path == "/notes":
            id_ = self.apply(request, body)
            if fault == "repeat":
                self.apply(request, body)
        if fault == "delay":
            await asyncio.sleep(2 * TIMEOUT_S)
        if fault in ("drop", "hang up") and request.transport:
            request.transport.abort()
        return web.json_response({"id": id_}, status=201)


class ChangingService(Misbehaviour):
    """Deletes notes, stores some only during the audit, and lists the part `page`."""

    def __init__(self, page, *arguments):
        super().__init__(*arguments)
        self.page = page
        self.id_by_tag = {}
        self.stored = []
        self.queued = []
        self.deleted = set()
        self.accepted = set()
        self.reads = 0

    async def handle(self, request):
        if not request.path.startswith("/notes"):
            return web.Response(status=204)
        if request.method == "DELETE":
            return self.delete(int(request.path.rpartition("/")[2]))
        if request.method == "POST":
            return self.create((await request.json())["tag"])
        self.reads += self.is_active
        if self.reads == 3:  # Two reads are enough for a write that got a 201.
            self.stored += self.queued
        return web.json_response(self.stored[self.page])

    def create(self, tag):
        is_in_load = self.is_active and not self.reads
        is_deferred = is_in_load and self.happens("defer", tag, 0.3)
        if tag not in self.id_by_tag:
            id_ = self.id_by_tag[tag] = len(self.id_by_tag) + 1
            if is_in_load:
                self.accepted.add(id_)
            if is_in_load and not self.is_honest and self.happens("lose", tag, 0.2):
                self.lost.add(id_)
            else:
                (self.queued if is_deferred else self.stored).append(id_)
        status = 202 if is_deferred else 201
        return web.json_response({"id": self.id_by_tag[tag]}, status=status)

    def delete(self, id_):
        if id_ not in self.stored:
            return web.Response(status=404)
        self.stored.remove(id_)
        self.deleted.add(id_)
        return web.Response(status=503 if self.happens("fail", id_, 0.3) else 204)


class UnreliableChain(Misbehaviour):
    """A proxy before a real node. It forgets transactions whose blocks it has shown,
    and shows some events twice.
    """

    def __init__(self, session, url, *arguments):
        super().__init__(*arguments)
        self.session = session
        self.url = url
        self.sent = {}
        self.forwarded = set()
        self.doubled = set()

    async def forward(self, call):
        async with self.session.post(self.url, json=call) as response:
            return await response.json()

    async def handle(self, request):
        if request.method != "POST":
            return web.Response(status=405)
        body = await request.json()
        if isinstance(body, list):
            return web.json_response([await self.answer(request, c) for c in body])
        return web.json_response(await self.answer(request, body))

    async def answer(self, request, call):
        method = call["method"]
        refusal = {"id": call["id"], "error": {"code": -32603, "message": "not now"}}
        if method == "eth_sendRawTransaction" and self.is_active:
            digest = "0x" + keccak256(bytes.fromhex(call["params"][0][2:])).hex()
            tag = self.sent.setdefault(digest, len(self.sent))
            if not self.is_honest and self.happens("lose", tag, 0.15):
                self.lost.add(digest)
            fault = self.next_fault(tag)
            if fault == "refuse":
                return refusal
            # On a busy machine, forwarding every retry would swamp the node.
            is_surplus = digest in self.forwarded and self.attempts[tag] > 2
            if fault == "drop" or is_surplus:
                return {"id": call["id"], "result": digest}
            self.forwarded.add(digest)
            if fault == "repeat":
                await self.forward(call)
            if fault == "delay":
                await asyncio.sleep(2 * TIMEOUT_S)
            if fault == "hang up" and request.transport:
                request.transport.abort()
        response = await self.forward(call)
        if method == "eth_getTransactionReceipt":
            if self.next_fault(("read", self.sent.get(call["params"][0]))) == "refuse":
                return refusal
            if call["params"][0] in self.lost:
                response["result"] = None
        if method == "eth_getLogs" and not self.is_honest:
            for log in list(response["result"]):
                digest = log["transactionHash"]
                is_kept = digest in self.sent and digest not in self.lost
                if is_kept and self.happens("double", self.sent[digest], 0.2):
                    self.doubled.add(digest)
                    response["result"].append(log)
        return response

    async def applied(self):
        """Ask the real node which of the load's transactions have succeeded."""
        found = set()
        for digest in self.sent:
            call = {"jsonrpc": "2.0", "id": 1, "method": "eth_getTransactionReceipt"}
            receipt = (await self.forward({**call, "params": [digest]}))["result"]
            if receipt and receipt["status"] == "0x1":
                found.add(digest)
        return found


def service_target(url, folder):
    endpoints = (Endpoint(url, "http", "web1"),)
    descriptor = TargetDescriptor(
        "central", "by URL", endpoints, None, (), (), None, "", {}
    )
    return RunningTarget("notes", descriptor, folder)


async def run(target, folder, text, seed, generators, is_audited=True):
    # Debug mode records a stack for each callback, and causes timeouts under load.
    asyncio.get_running_loop().set_debug(False)
    workload = load_workload(saved(folder, text))
    scenario = load_scenario(
        saved(folder, SCENARIO, "truth.toml"), workload=workload.workload_profile
    )
    plan = TrialPlan(scenario, seed, target, folder, print, workload=workload)
    if generators == 1:
        await run_trial(plan)
    else:
        pool = WorkerPool([LoadWorker() for _ in range(generators)])
        try:
            await pool.collect_worker_info(version("chandlery"))
            await run_trial(replace(plan, worker_pool=pool))
        finally:
            await pool.close()
    result = analyse_trial(read_trial(folder), scenario, 1)
    assert bool(result.order_verdict) == is_audited, result.correctness_checks
    return result


@pytest.fixture(autouse=True)
def patient_generators(monkeypatch):
    """The targets share this process, so its CPU time must not cost sessions."""
    monkeypatch.setattr("chandlery.bench.load.generator.CPU_BURST_ALLOWANCE_S", 1000)
    monkeypatch.setattr(
        "chandlery.bench.load.workers.DistributedLoadGenerator.start_delay_s", 0.3
    )


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(
    ("mode", "is_honest", "generators"),
    [
        case if case in QUICK_CASES else pytest.param(*case, marks=pytest.mark.long)
        for case in product(["body", "header", "id"], [True, False], [1, 2])
    ],
)
async def test_audit_of_a_service_reports_exactly_the_planted_anomalies(
    tmp_path, monkeypatch, mode, is_honest, generators, seed
):
    if generators == 2:
        # By chance, the list can have the size of a page. The audit then writes too.
        monkeypatch.setattr(paging, "USUAL_PAGE_SIZES", range(10_000))
    service = UnreliableService(mode, tmp_path, seed, is_honest)
    async with serving(service.handle) as url:
        target = service_target(url, tmp_path)
        text = f"MODE = {mode!r}\n{SERVICE_WORKLOAD}"
        verdict = (await run(target, tmp_path, text, seed, generators)).order_verdict

    def tags(references):
        return sorted(service.tag_by_id[reference] for reference in references)

    surplus = service.copies - Counter(service.accepted)
    assert len(service.faults) == 5
    assert verdict.passes == is_honest == (not service.lost) == (not surplus)
    assert verdict.acknowledged_count == len(service.accepted)
    assert tags(verdict.lost) == sorted(service.lost)
    if mode == "id":
        # Without a key, a copy that no retry explains is an unexpected record.
        found = tags(verdict.duplicated + verdict.unexpected)
        assert Counter(found) <= surplus
        assert len(found) + len(verdict.in_doubt_but_stored) == surplus.total()
    else:
        assert tags(verdict.duplicated) == sorted(surplus)
        assert not verdict.unexpected


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(("is_honest", "generators"), [(True, 1), (False, 2)])
async def test_audit_finds_exactly_the_losses_among_deleted_and_delayed_writes(
    tmp_path, is_honest, generators, seed
):
    service = ChangingService(slice(None), tmp_path, seed, is_honest)
    async with serving(service.handle) as url:
        target = service_target(url, tmp_path)
        result = await run(target, tmp_path, CHANGING_WORKLOAD, seed, generators)
    verdict = result.order_verdict
    assert service.queued
    assert sorted(map(int, verdict.lost)) == sorted(service.lost)
    assert verdict.passes == is_honest
    assert verdict.deleted_count == len(service.accepted & service.deleted) > 0
    assert verdict.acknowledged_count == len(service.accepted - service.deleted)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(
    ("page", "is_honest"), [(slice(-20, None), True), (slice(20), False)]
)
async def test_single_page_is_neither_a_loss_nor_a_pass(
    tmp_path, page, is_honest, seed
):
    service = ChangingService(page, tmp_path, seed, is_honest)
    async with serving(service.handle) as url:
        target = service_target(url, tmp_path)
        result = await run(target, tmp_path, CHANGING_WORKLOAD, seed, 1, False)
    [check] = result.correctness_checks
    assert check.passed is False
    assert "single page" in check.detail


@pytest.mark.system
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("generators", [1, pytest.param(2, marks=pytest.mark.long)])
async def test_audit_of_a_chain_reports_exactly_the_planted_anomalies(
    tmp_path, generators, seed
):
    spec = replace(parse_target("validators-1"), application=UserApplication(tmp_path))
    launcher = make_launcher(spec, tmp_path)
    try:
        target = await launcher.start()
        for name in ("honest", "forgetful", "with read-back"):
            await check_chain(target, tmp_path / name, generators, seed)
    finally:
        await launcher.stop()


async def check_chain(target, folder, generators, seed):
    folder.mkdir()
    shutil.copy(Path(__file__).parents[3] / "examples/tokens/Token.json", folder)
    is_honest = folder.name == "honest"
    has_read_back = folder.name == "with read-back"
    text = CHAIN_WORKLOAD + (CHAIN_READ_BACK if has_read_back else "")
    [endpoint] = target.descriptor.endpoints
    async with aiohttp.ClientSession() as session:
        chain = UnreliableChain(session, endpoint.url, folder, seed, is_honest)
        async with serving(chain.handle) as url:
            endpoints = (replace(endpoint, url=url),)
            descriptor = replace(target.descriptor, endpoints=endpoints, control=None)
            proxied = replace(target, descriptor=descriptor)
            result = await run(proxied, folder, text, seed, generators)
        applied = await chain.applied()
    verdict = result.order_verdict
    found = [
        (kind, write.request.partition(" ")[2] or write.reference)
        for kind, write in verdict.anomalies
    ]
    planted = [("lost", digest) for digest in chain.lost & applied]
    planted += [("duplicated", digest) for digest in chain.doubled]
    assert sorted(found) == sorted(planted)
    assert verdict.acknowledged_count == len(applied)
    assert verdict.passes == is_honest
    assert bool(chain.doubled) == has_read_back
    assert len(chain.faults) == 5
    assert result.operations["pay"].mean_gas > 21_000
