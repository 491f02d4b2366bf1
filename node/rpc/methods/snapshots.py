"""The methods by which `chandlery snapshot` reads the state of a running node.

They are not offered on the public port. The node exports only the account state. The
`chandlery snapshot` process reads the blocks directly from the node's directory and
writes the snapshot file.
"""

import asyncio
from base64 import b64encode
from typing import Any

from chandlery.node.execution.chunks import (
    EXPORT_START_CURSOR,
    TRIE_LEAVES_PER_CHUNK,
    ExportableState,
)
from chandlery.node.execution.executor import ExecutorFailed
from chandlery.node.primitives.types import hex_data
from chandlery.node.rpc.chain import Chain
from chandlery.node.rpc.dispatch import HandlersByMethod
from chandlery.node.rpc.errors import (
    LIMIT_EXCEEDED,
    RpcError,
    invalid_params,
    server_error,
)
from chandlery.node.rpc.formats import random_id
from chandlery.node.rpc.params import Params, parse_hex_bytes

MAX_CONCURRENT_STATE_EXPORTS = 4
STATE_EXPORT_IDLE_TIMEOUT_S = 60.0
"""A state export is cancelled after this many seconds without a request, because it
keeps the exported state in memory.
"""


class SnapshotMethods:
    """Handlers for admin_beginStateExport and admin_readStateExport."""

    def __init__(self, chain: Chain) -> None:
        self._chain = chain
        self._state_exports_by_id: dict[
            str, tuple[ExportableState, asyncio.TimerHandle]
        ] = {}

    def method_table(self) -> HandlersByMethod:
        """Return the handlers by method name."""
        return {
            "admin_beginStateExport": self.begin_state_export,
            "admin_readStateExport": self.read_state_export,
        }

    async def begin_state_export(self, raw: Any) -> dict[str, str]:
        """Start exporting the latest block's state for `chandlery snapshot`. Return the
        export's id and the block as {id, number, hash}.
        """
        Params(raw, 0)
        if len(self._state_exports_by_id) >= MAX_CONCURRENT_STATE_EXPORTS:
            message = (
                f"{MAX_CONCURRENT_STATE_EXPORTS} snapshots are in progress; "
                "retry in a minute"
            )
            raise RpcError(LIMIT_EXCEEDED, message)
        head = self._chain.head
        view = self._chain.state_after(head)
        if not isinstance(view, ExportableState):
            raise server_error("this chain cannot export its state")
        export_id = random_id()
        self._keep_export_alive(export_id, view)
        return {
            "id": export_id,
            "number": hex(head.number),
            "hash": hex_data(head.digest),
        }

    async def read_state_export(self, raw: Any) -> dict[str, Any]:
        """Return the next chunk of a state export as {accounts, codes, next}. Params:
        [id, cursor]. `accounts` and `codes` are in base64. `next` is the cursor of the
        following chunk. It is null in the last chunk, which ends the export.
        """
        params = Params(raw, 2)
        export_id = str(params.required(0))
        cursor = parse_hex_bytes(params.required(1), "cursor")
        if len(cursor) != len(EXPORT_START_CURSOR):
            raise invalid_params(
                f"invalid argument 1: a cursor has {len(EXPORT_START_CURSOR)} bytes"
            )
        if export_id not in self._state_exports_by_id:
            raise server_error("the export has ended; take the snapshot again")
        view, _ = self._state_exports_by_id[export_id]
        self._keep_export_alive(export_id, view)
        try:
            chunk = await self._chain.run_history_scan(
                lambda: view.export(cursor, TRIE_LEAVES_PER_CHUNK)
            )
        except ExecutorFailed as error:
            self._end_export(export_id)
            raise server_error(str(error)) from error
        if chunk.next_cursor is None:
            self._end_export(export_id)
        return {
            "accounts": b64encode(chunk.encoded_accounts).decode(),
            "codes": [b64encode(code).decode() for code in chunk.bytecodes],
            "next": chunk.next_cursor and hex_data(chunk.next_cursor),
        }

    def _keep_export_alive(self, export_id: str, view: ExportableState) -> None:
        self._end_export(export_id)
        timer = asyncio.get_running_loop().call_later(
            STATE_EXPORT_IDLE_TIMEOUT_S, self._end_export, export_id
        )
        self._state_exports_by_id[export_id] = view, timer

    def _end_export(self, export_id: str) -> None:
        if export := self._state_exports_by_id.pop(export_id, None):
            export[1].cancel()
