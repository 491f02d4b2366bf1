"""Decides from where `increase_time` counts on a chain that tests share.

A test may take a deadline from the chain's time or from the wall clock. In the first
case, the seconds must count from the latest block, however long earlier tests took. So
the time of earlier tests is kept only if nothing has read the chain's time.
"""

from functools import partial
from typing import Any

from chandlery.contract_testing.devchain.node import DevNode
from chandlery.contract_testing.devchain.output import OPCODE_TRACER
from chandlery.node.rpc.dispatch import RpcMethodHandler
from chandlery.node.rpc.errors import RpcError

MAX_TRACES = 100
"""With more blocks or calls than this, the time counts as read without any tracing."""


class TimeReadWatcher:
    """Tells a chain's clock whether a client or a contract has read the time."""

    def __init__(self, node: DevNode) -> None:
        self._chain = node.chain
        self._handlers = node.dispatcher.handlers(node.dispatcher.method_names)
        self._calls_of_test: list[Any] = []
        self._has_read_by_head: dict[bytes, bool] = {}
        wrappers = {
            "getBlockByNumber": self._get_block,
            "getBlockByHash": self._get_block,
            "call": self._call,
            "increaseTime": self._increase_time,
        }
        for name, handler in self._handlers.items():
            if wrapper := wrappers.get(name.partition("_")[2]):
                node.dispatcher.add_handlers({name: partial(wrapper, handler)})

    def on_test_started(self) -> None:
        self._calls_of_test.clear()
        self._chain.clock.on_test_started()

    async def _get_block(self, handler: RpcMethodHandler, params: Any) -> Any:
        self._chain.clock.on_time_read()
        return await handler(params)

    async def _call(self, handler: RpcMethodHandler, params: Any) -> Any:
        result = await handler(params)
        if len(self._calls_of_test) <= MAX_TRACES:
            self._calls_of_test.append(params[0])
        return result

    async def _increase_time(self, handler: RpcMethodHandler, params: Any) -> Any:
        clock = self._chain.clock
        if (
            clock.counts_from_test_start(self._chain.head.timestamp)
            and await self._has_contract_read_time()
        ):
            clock.on_time_read()
        return await handler(params)

    async def _has_contract_read_time(self) -> bool:
        head = self._chain.head
        if self._chain.forked_block_header is not None:
            return True
        if head.digest not in self._has_read_by_head:
            self._has_read_by_head[head.digest] = (
                head.number > MAX_TRACES
                or await self._any_reads_time(
                    "debug_traceBlockByNumber",
                    [[hex(number)] for number in range(head.number, 0, -1)],
                )
            )
        return (
            self._has_read_by_head[head.digest]
            or len(self._calls_of_test) > MAX_TRACES
            or await self._any_reads_time(
                "debug_traceCall", [[call, "latest"] for call in self._calls_of_test]
            )
        )

    async def _any_reads_time(self, method: str, requests: list[list[Any]]) -> bool:
        for params in requests:
            try:
                result = await self._handlers[method]([*params, OPCODE_TRACER.options])
            except RpcError:  # The trace is too long to rule a read out.
                return True
            for trace in result if isinstance(result, list) else [{"result": result}]:
                steps = trace["result"]["structLogs"]
                if any(step["op"] == "TIMESTAMP" for step in steps):
                    return True
        return False
