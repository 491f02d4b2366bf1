"""A validator whose operator can turn dishonest, for the benchmark's `compromise`.

    python -m chandlery.contract_testing.testing.dishonest NODE_DIR

It runs a real node with that node's key, and is honest until the control socket
`NODE_DIR.sock` receives the request `begin` with a `Plan`. Until the request `end`,
which returns the counts of what was done, the operator then works against the shop:

- It proposes one block in whose state a stored order has twice its total.
- It reports twice the total of every order, in calls, storage reads and proofs.
- It keeps one customer's orders out of its blocks, votes for no block that has one, and
  answers them with invented receipts.
- It signs conflicting messages, as the `equivocator` does.

Validators that are enough to fork the chain do that instead of the first and the last
of these, which would get them banned; see `collusion`. Use this only on test networks.
"""

import asyncio
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import orjson

from chandlery.common.ethereum import rlp
from chandlery.common.processes.children import ControlRequestError
from chandlery.common.processes.control import ControlServer
from chandlery.contract_testing.testing.collusion import Coalition, VerifyingClients
from chandlery.contract_testing.testing.equivocator import Equivocator
from chandlery.node.app import main
from chandlery.node.chain.transaction import Transaction, TxSummary, decode_transaction
from chandlery.node.chain.validators import SigningDomain
from chandlery.node.config import NodeConfig, load_config
from chandlery.node.consensus.codec import sign_draft_message
from chandlery.node.consensus.messages import (
    BlockReference,
    CommitMessage,
    PrepareMessage,
    ProposalDraft,
    ProposalMessage,
)
from chandlery.node.driver.ports import WireMessage
from chandlery.node.execution.executor import AccountOverride
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.secp256k1 import PrivateKey
from chandlery.node.primitives.trie import EMPTY_TRIE_ROOT
from chandlery.node.primitives.types import Address, Hash32, hex_data
from chandlery.node.rpc.dispatch import RpcMethodHandler
from chandlery.node.storage.keystore import load_node_key

MAX_MISREPORTED_ORDERS = 20_000
"""Number of orders, around the newest one, whose storage slots are falsified."""
MAX_DROPPED_ORDERS = 10_000
"""Maximum number of dropped orders that are remembered, and therefore counted."""
BLOCKS_WITH_INVENTED_RECEIPT = 32
"""A dropped order is reported in this many blocks, because a client may read any one
of them from an honest node instead.
"""
INVENTED_ORDER_ID = 10**9
TOTAL_SHIFT_IN_SLOT = 128
AMOUNT_WORDS_OF_ORDER = (5, 6)
"""The positions of the unit price and the total in the result of `order`."""


@dataclass(frozen=True, slots=True)
class Plan:
    """What the operator knows about the shop. Addresses and selectors are in hex."""

    shop: str
    customer: str
    """The account whose orders are dropped."""
    order_id: int
    """The order to change."""
    totals_slot: int
    """The storage slot of the mapping that holds the totals of the orders."""
    order_selector: str
    place_selector: str
    order_placed_topic: str
    coalition: Sequence[str] = ()
    """The names of the validators that cooperate, whose folders are side by side."""
    victims: Sequence[str] = ()
    """The addresses of the validators that get the conflicting block."""
    honest_urls: Sequence[str] = ()

    def slot_of_total(self, order_id: int) -> int:
        """Return the storage slot with an order's total."""
        key = self.totals_slot.to_bytes(32) + order_id.to_bytes(32)
        return int.from_bytes(keccak256(key))


def _from_hex(text: str) -> bytes:
    return bytes.fromhex(text.removeprefix("0x"))


def _with_doubled_total(word: int) -> int:
    return word + (word >> TOTAL_SHIFT_IN_SLOT << TOTAL_SHIFT_IN_SLOT)


def _patch(undo: ExitStack, owner: object, name: str, replacement: object) -> None:
    undo.callback(setattr, owner, name, getattr(owner, name))
    setattr(owner, name, replacement)


class Censor:
    """Recognizes the customer's orders, and keeps them out of this node's blocks."""

    def __init__(self, node: main.Node, plan: Plan, undo: ExitStack) -> None:
        self._driver = node.consensus_driver
        self._customer = _from_hex(plan.customer)
        self._selector = _from_hex(plan.place_selector)
        self.dropped: set[Hash32] = set()
        self._select = self._driver.pool.select_for_block
        _patch(undo, self._driver.pool, "select_for_block", self._select_others)

    def drops(self, raw: bytes) -> bool:
        """Return whether a transaction is an order of the customer, and note it."""
        entry = self._driver.pool.get_entry(keccak256(raw))
        info = entry.info if entry else self._driver.executor.recover_senders([raw])[0]
        if not isinstance(info, TxSummary) or info.sender != self._customer:
            return False
        is_order = decode_transaction(raw).data.startswith(self._selector)
        if is_order and len(self.dropped) < MAX_DROPPED_ORDERS:
            self.dropped.add(info.hash)
        return is_order

    def withholds(self, message: WireMessage) -> bool:
        """Return whether a message votes for a block with one of those orders."""
        if not isinstance(message, PrepareMessage | CommitMessage):
            return False
        bodies = self._driver.peer_dispatcher.context.body_cache
        body = bodies.get(message.signed.payload.digest)
        return body is not None and any(map(self.drops, body.raw_transactions))

    def _select_others(
        self,
        gas: int,
        max_bytes: int,
        base_fee: int,
        is_eligible: Callable[[Hash32], bool] | None = None,
    ) -> Any:
        def is_wanted(tx_hash: Hash32) -> bool:
            entry = self._driver.pool.get_entry(tx_hash)
            if entry is not None and self.drops(entry.raw):
                return False
            return is_eligible is None or is_eligible(tx_hash)

        return self._select(gas, max_bytes, base_fee, is_wanted)


class DishonestVoter(Equivocator):
    """Equivocates, withholds votes, and proposes one block with a changed order.

    It proposes only one such block, because its peers would ban it for several.
    """

    def __init__(
        self,
        node: main.Node,
        key: PrivateKey,
        plan: Plan,
        censor: Censor,
        coalition: Coalition | None,
        undo: ExitStack,
    ) -> None:
        mesh = node.peer_mesh
        genesis = node.consensus_driver.peer_dispatcher.context.genesis
        undo.callback(setattr, mesh, "broadcast", mesh.broadcast)
        super().__init__(mesh, key, SigningDomain(genesis.chain_id, genesis.digest))
        self._driver = node.consensus_driver
        self._plan = plan
        self._censor = censor
        self._coalition = coalition
        self.forged_block_count = 0
        self.conflict_count = 0
        self._original_send = mesh.send
        _patch(undo, mesh, "send", self._send)

    def broadcast(self, message: WireMessage) -> None:
        if self._withholds(message):
            return
        if self._coalition is not None:
            self._original_broadcast(message)
            return
        if isinstance(message, ProposalMessage) and not self.forged_block_count:
            self._propose_changed_order(message)
        super().broadcast(message)

    def _send(self, peer: Address, message: WireMessage) -> None:
        if not self._withholds(message):
            self._original_send(peer, message)

    def _withholds(self, message: WireMessage) -> bool:
        if self._coalition is not None and self._coalition.intercepts(message):
            return True
        return self._censor.withholds(message)

    def _conflicting_message(self, message: WireMessage) -> WireMessage | None:
        conflict = super()._conflicting_message(message)
        self.conflict_count += conflict is not None
        return conflict

    def _propose_changed_order(self, honest: ProposalMessage) -> None:
        """Send all peers a block without transactions that changes the order."""
        parent = self._driver.head.header
        if honest.block.header.parent_hash != parent.digest or honest.prepares:
            return
        state = self._driver.executor.view(parent.digest)
        shop = Address(_from_hex(self._plan.shop))
        slot = self._plan.slot_of_total(self._plan.order_id)
        if not (stored := state.slot(shop, slot)):
            return
        change = AccountOverride(state_diff={slot: _with_doubled_total(stored)})
        header = replace(
            honest.block.header,
            state_root=state.root({shop: change}),
            transactions_root=EMPTY_TRIE_ROOT,
            receipts_root=EMPTY_TRIE_ROOT,
            logs_bloom=bytes(256),
            gas_used=0,
        )
        payload = replace(honest.signed.payload, digest=header.digest)
        block = BlockReference(header, ())
        draft = ProposalDraft(payload, block, honest.round_changes, honest.prepares)
        forged = sign_draft_message(draft, self._signing_domain, self._key)
        for peer in self._mesh.peers():
            self._original_send(peer.address, forged)
        self.forged_block_count += 1


class DishonestRpc:
    """Falsifies the node's JSON-RPC responses about orders."""

    def __init__(
        self,
        node: main.Node,
        plan: Plan,
        censor: Censor,
        slots: frozenset[int],
        undo: ExitStack,
    ) -> None:
        """`slots` are the shop's storage slots with the totals to misreport."""
        self._chain = node.chain
        self._plan = plan
        self._censor = censor
        self._slots = slots
        self._swallowed: dict[str, tuple[Transaction, int]] = {}
        """The dropped orders by hash, each with the height at which it arrived."""
        self.false_response_count = 0
        dispatcher = node.rpc_service.dispatcher
        falsifiers: dict[str, Callable[[Any, Any], Any]] = {
            "eth_call": self._falsify_call,
            "eth_getStorageAt": self._falsify_slot,
            "eth_getProof": self._falsify_proof,
            "eth_getBlockReceipts": self._add_invented_receipts,
            "eth_getTransactionReceipt": self._invent_missing_receipt,
        }
        honest = dispatcher.handlers([*falsifiers, "eth_sendRawTransaction"])
        undo.callback(dispatcher.add_handlers, honest)
        handlers: dict[str, RpcMethodHandler] = {
            name: partial(self._respond, honest[name], falsify)
            for name, falsify in falsifiers.items()
        }
        handlers["eth_sendRawTransaction"] = partial(
            self._submit, honest["eth_sendRawTransaction"]
        )
        dispatcher.add_handlers(handlers)
        if (cache := dispatcher.response_cache) is not None:
            honest_key = cache.cache_key

            def cache_key(name: str, params: Any) -> Any:
                # Other calls, such as those of the catalogue, stay as fast as before.
                is_call = name == "eth_call"
                is_false = self._is_order_call(params) if is_call else name in honest
                return None if is_false else honest_key(name, params)

            _patch(undo, cache, "cache_key", cache_key)

    async def _respond(
        self, honest: RpcMethodHandler, falsify: Callable[[Any, Any], Any], params: Any
    ) -> Any:
        # The honest handler validates the parameters, and may return encoded JSON.
        truth = orjson.dumps(await honest(params))
        response = falsify(params, orjson.loads(truth))
        self.false_response_count += response != orjson.loads(truth)
        return response

    async def _submit(self, honest: RpcMethodHandler, params: Any) -> Any:
        try:
            raw = _from_hex(params[0])
        except LookupError, TypeError, ValueError, AttributeError:
            return await honest(params)  # It words the error.
        if not self._censor.drops(raw):
            return await honest(params)
        order = decode_transaction(raw)
        if order.hash in self._censor.dropped:
            entry = order, self._chain.head.number
            self._swallowed.setdefault(hex_data(order.hash), entry)
        return hex_data(order.hash)

    def _is_order_call(self, params: Any) -> bool:
        call = params[0] if isinstance(params, list) and params else None
        if not isinstance(call, dict) or not self._is_shop(call.get("to")):
            return False
        data = call.get("data") or call.get("input")
        return str(data).startswith(self._plan.order_selector)

    def _is_shop(self, address: object) -> bool:
        return str(address).lower() == self._plan.shop.lower()

    def _falsify_call(self, params: Any, result: str) -> str:
        if not self._is_order_call(params):
            return result
        words = bytearray(_from_hex(result))
        for position in AMOUNT_WORDS_OF_ORDER:
            word = slice(32 * position, 32 * position + 32)
            words[word] = (2 * int.from_bytes(words[word])).to_bytes(32)
        return hex_data(bytes(words))

    def _falsify_slot(self, params: Any, result: str) -> str:
        if not self._is_shop(params[0]) or int(params[1], 16) not in self._slots:
            return result
        return f"0x{_with_doubled_total(int(result, 16)):064x}"

    def _falsify_proof(self, params: Any, result: dict[str, Any]) -> dict[str, Any]:
        """Change the value in the proof's leaf too, so that only its hash tells."""
        for row in result["storageProof"] if self._is_shop(params[0]) else ():
            stored = int(row["value"], 16)
            if stored and int(row["key"], 16) in self._slots:
                value = _with_doubled_total(stored)
                path, _ = rlp.require_list(rlp.decode(_from_hex(row["proof"][-1])), 2)
                leaf = rlp.encode([rlp.require_bytes(path), rlp.encode_int(value)])
                row["value"], row["proof"][-1] = hex(value), hex_data(leaf)
        return result

    def _add_invented_receipts(self, params: Any, receipts: Any) -> Any:
        if not receipts:
            return receipts
        for receipt in receipts:  # Another node may have included an order after all.
            self._swallowed.pop(receipt["transactionHash"], None)
        number = int(receipts[0]["blockNumber"], 16)
        for order, height in self._swallowed.values():
            if height < number <= height + BLOCKS_WITH_INVENTED_RECEIPT:
                place = hex(number), receipts[0]["blockHash"], len(receipts)
                receipts.append(self._invent_receipt(order, *place))
        return receipts

    def _invent_missing_receipt(self, params: Any, receipt: Any) -> Any:
        if receipt is not None or params[0] not in self._swallowed:
            return receipt
        order, _ = self._swallowed[params[0]]
        head = self._chain.head
        return self._invent_receipt(order, hex(head.number), hex_data(head.digest), 0)

    def _invent_receipt(
        self, order: Transaction, number: str, block_hash: str, index: int
    ) -> dict[str, Any]:
        """Return the receipt that a successful call of `place` would have."""
        arguments = order.data[4:]
        design_and_quantity, reference = arguments[:128], arguments[160:192]
        topics = (
            _from_hex(self._plan.order_placed_topic),
            (INVENTED_ORDER_ID + order.nonce).to_bytes(32),
            _from_hex(self._plan.customer).rjust(32, b"\0"),
            reference,
        )
        data = design_and_quantity + order.value.to_bytes(32) + bytes(64)
        place = {
            "transactionHash": hex_data(order.hash),
            "transactionIndex": hex(index),
            "blockHash": block_hash,
            "blockNumber": number,
        }
        log = {
            **place,
            "address": self._plan.shop,
            "topics": [hex_data(topic) for topic in topics],
            "data": hex_data(data),
        }
        return {
            **place,
            "type": hex(order.type),
            "from": self._plan.customer,
            "to": self._plan.shop,
            "status": "0x1",
            "gasUsed": hex(order.gas_limit),
            "cumulativeGasUsed": hex(order.gas_limit),
            "logsBloom": hex_data(bytes(256)),
            "logs": [log],
        }


class Operator:
    """Handles the requests `begin`, `end` and `status` of the control socket."""

    def __init__(self, node: main.Node, key: PrivateKey, directory: Path) -> None:
        self._directory = directory
        self._fork: tuple[Coalition, VerifyingClients] | None = None
        self._node = node
        self._key = key
        self._undo = ExitStack()
        self._parts: tuple[Censor, DishonestVoter, DishonestRpc] | None = None

    async def handle_request(self, op: str, request: dict[str, Any]) -> dict[str, Any]:
        """Return the counts of what the operator has done since `begin`."""
        if op not in ("begin", "end", "status"):
            raise ControlRequestError("the operations are begin, end and status")
        if op == "begin":
            await self._begin(Plan(**request["plan"]))
        counts = self._counts()
        if op == "end":
            self._undo.close()
            fork, self._fork, self._parts = self._fork, None, None
            if fork is not None:
                coalition, clients = fork
                accepted = await clients.stop(coalition.forked_height)
                counts["conflicting_messages"] = coalition.conflict_count
                counts["conflicting_blocks"] = int(len(accepted) > 1)
        return {"counts": counts}

    async def _begin(self, plan: Plan) -> None:
        first = max(1, plan.order_id - MAX_MISREPORTED_ORDERS // 2)
        ids = range(first, first + MAX_MISREPORTED_ORDERS)
        slots = await asyncio.to_thread(lambda: frozenset(map(plan.slot_of_total, ids)))
        folders = [self._directory.with_name(name) for name in plan.coalition]
        keys = await asyncio.to_thread(lambda: list(map(load_node_key, folders)))
        if self._parts is not None:
            raise ControlRequestError(
                "this validator is already compromised; a restart makes it honest"
            )
        self._ignore_own_forgeries()
        coalition = None
        if keys:
            dispatcher = self._node.consensus_driver.peer_dispatcher
            urls = plan.honest_urls if keys[0].address == self._key.address else ()
            clients = VerifyingClients(dispatcher.context.genesis, urls)
            await clients.start()
            coalition = Coalition(self._node, keys, set(map(_from_hex, plan.victims)))
            _patch(self._undo, dispatcher, "on_message", coalition.on_message)
            self._fork = coalition, clients
        censor = Censor(self._node, plan, self._undo)
        self._parts = (
            censor,
            DishonestVoter(self._node, self._key, plan, censor, coalition, self._undo),
            DishonestRpc(self._node, plan, censor, slots, self._undo),
        )

    def _ignore_own_forgeries(self) -> None:
        """Switch off both guards against a key that runs on two machines.

        They would forbid signing at the current height once a peer returns or relays a
        forged message. With two such nodes, that height would never end. Peers can do
        this after `end` too, so the guards stay off.
        """
        driver = self._node.consensus_driver
        for guard, name in (
            (
                driver.peer_dispatcher.own_signature_checker,
                "_is_missing_from_safety_log",
            ),
            (driver._engine._signing_guard, "is_missing_from_safety_log"),
        ):
            _patch(ExitStack(), guard, name, lambda _: False)

    def _counts(self) -> dict[str, int]:
        if self._parts is None:
            return {}
        censor, voter, rpc = self._parts
        return {
            "change_attempts": voter.forged_block_count,
            "false_answers_sent": rpc.false_response_count,
            "dropped_orders": len(censor.dropped),
            "conflicting_messages": voter.conflict_count,
        }


def run_dishonest_node(directory: Path) -> int:
    """Run the node in `directory` like `chandlery start`, with an `Operator`."""
    open_honest_node = main.open_node

    @asynccontextmanager
    async def open_node(
        config: NodeConfig, genesis: Any, key: PrivateKey, *more: Any
    ) -> AsyncIterator[main.Node]:
        async with open_honest_node(config, genesis, key, *more) as node:
            socket = directory.with_name(f"{directory.name}.sock")
            server = ControlServer(
                socket, Operator(node, key, directory).handle_request
            )
            await server.open()
            try:
                yield node
            finally:
                await server.close()

    with ExitStack() as undo:
        _patch(undo, main, "open_node", open_node)
        return main.run_node(load_config(directory))


if __name__ == "__main__":
    sys.exit(run_dishonest_node(Path(sys.argv[1]).absolute()))
