"""Decides from where `increase_time` counts on a chain that tests share.

A test may take a deadline from the chain's time or from the wall clock. In the first
case, the seconds must count from the latest block, however long earlier tests took. So
the time of earlier tests is kept only if nothing has read the chain's time.
"""

from functools import partial
from typing import Any

from chandlery.contract_testing.devchain.node import DevNode
from chandlery.node.execution.executor import Observed
from chandlery.node.rpc.dispatch import RpcMethodHandler


class TimeReadWatcher:
    """Tells a chain's clock whether a client or a contract has read the time."""

    def __init__(self, node: DevNode) -> None:
        self._chain = node.chain
        self._calls = node.eth_call_methods
        handlers = node.dispatcher.handlers(node.dispatcher.method_names)
        wrappers = {
            "getBlockByNumber": self._get_block,
            "getBlockByHash": self._get_block,
            "increaseTime": self._increase_time,
        }
        for name, handler in handlers.items():
            if wrapper := wrappers.get(name.partition("_")[2]):
                node.dispatcher.add_handlers({name: partial(wrapper, handler)})

    def on_test_started(self) -> None:
        self._calls.observed_by_calls = 0
        self._chain.clock.on_test_started()

    async def _get_block(self, handler: RpcMethodHandler, params: Any) -> Any:
        self._chain.clock.on_time_read()
        return await handler(params)

    async def _increase_time(self, handler: RpcMethodHandler, params: Any) -> Any:
        clock = self._chain.clock
        if (
            clock.counts_from_test_start(self._chain.head.timestamp)
            and self._has_contract_read_time()
        ):
            clock.on_time_read()
        return await handler(params)

    def _has_contract_read_time(self) -> bool:
        """Return whether a mined transaction or a call of this test has read it. The
        contracts of an upstream chain may have.
        """
        return bool(
            self._chain.forked_block_header is not None
            or self._calls.observed_by_calls & Observed.TIME
            or any(block.observed & Observed.TIME for block in self._chain.mined_blocks)
        )
