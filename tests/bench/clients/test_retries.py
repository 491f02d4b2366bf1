"""Tests of the retry rule that the shop and users' workloads share."""

from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from chandlery.bench.clients.http import JsonResponse
from chandlery.bench.clients.interface import AttemptResult, Operation, RequestError
from chandlery.bench.clients.retries import retry_delay_ns
from chandlery.bench.results.samples import NS_PER_MS, NS_PER_S, RequestOutcome
from chandlery.bench.running import preload
from chandlery.bench.shop.central import _body_of_successful_attempt
from chandlery.bench.workload.scenario import ClientRetryPolicy
from tests.bench.load.test_generator import OK, run, visits

RULE = ClientRetryPolicy(attempts_max=3, attempt_timeout_ms=1, backoff_ms=250, jitter=0)


@pytest.mark.parametrize("retry_after_s", [None, 0, 0.01])
def test_client_waits_at_least_the_backoff(retry_after_s: float | None) -> None:
    assert retry_delay_ns(RULE, "key", 1, retry_after_s) == 250 * NS_PER_MS


def test_retry_after_is_jittered_repeatably_up_to_twice_its_length() -> None:
    delays = [retry_delay_ns(RULE, str(key), 1, 3) for key in range(50)]
    assert all(3 * NS_PER_S <= delay <= 6 * NS_PER_S for delay in delays)
    assert len(set(delays)) == len(delays)
    assert retry_delay_ns(RULE, "0", 1, 3) == delays[0]


def test_last_attempt_is_not_retried() -> None:
    assert retry_delay_ns(RULE, "key", RULE.attempts_max, 1) is None


@pytest.mark.parametrize("reason", ["overloaded", "database_unavailable"])
async def test_shop_client_obeys_retry_after_whatever_the_reason(
    tmp_path: Path, reason: str
) -> None:
    reply = JsonResponse(503, {"error": {"reason": reason}}, {"Retry-After": "1"})
    with pytest.raises(RequestError) as refusal:
        _body_of_successful_attempt(reply, is_write=True)

    async def perform(operation: Operation) -> AttemptResult:
        return refusal.value.answer if operation.attempt_number == 1 else OK

    # The backoff of 10 ms would allow a retry within the patience, but the header not.
    (record,), _ = await run(tmp_path, perform, visits(1, 1), patience_ms=200)
    assert len(record.attempts) == 1


async def test_preloading_obeys_retry_after(monkeypatch: pytest.MonkeyPatch) -> None:
    refusal = AttemptResult(RequestOutcome.FAILED, retryable=True, retry_after_s=3)
    adapter = AsyncMock()
    adapter.perform.side_effect = [refusal, OK]
    with monkeypatch.context() as patch:
        patch.setattr(preload.asyncio, "sleep", sleep := AsyncMock())
        await preload._place_orders(adapter, visits(1, 1))
    [wait_s] = sleep.await_args.args
    assert 3 <= wait_s <= 6
