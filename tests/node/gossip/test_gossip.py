"""Tests that gossip pushes each transaction once, never echoes it, and repairs gaps at
a bounded rate.
"""

from collections import deque
from collections.abc import Iterable, Sequence

from chandlery.node.gossip.gossip import (
    MAX_CONCURRENT_FETCHES,
    MAX_PEER_BACKLOG_TRANSACTIONS,
    MAX_REQUEST_HASHES,
    MAX_TXS_AWAITING_RELAY,
    TXS_BETWEEN_BATCH_SIZE_CHECKS,
    GossipLimits,
    OutgoingMessage,
    SeenTransactionCache,
    TransactionFetcher,
    TransactionGossip,
)
from chandlery.node.gossip.messages import (
    MAX_BATCH_BYTES,
    MAX_BATCH_TRANSACTIONS,
    MAX_TRANSACTION_BYTES,
    GetTransactions,
    Status,
    TransactionBatch,
)
from chandlery.node.primitives.keccak import keccak256
from chandlery.node.primitives.types import ZERO_HASH, Address, Hash32

# The nodes in these tests exchange gossip messages in memory.


class ListPool:
    """A minimal pool that gossip can read."""

    def __init__(self) -> None:
        self.held: dict[Hash32, bytes] = {}

    def __len__(self) -> int:
        return len(self.held)

    def put(self, raw: bytes) -> bool:
        """Add the transaction and return whether it was new."""
        tx_hash = keccak256(raw)
        if tx_hash in self.held:
            return False
        self.held[tx_hash] = raw
        return True

    def get_many(self, hashes: Sequence[Hash32]) -> list[bytes | None]:
        return [self.held.get(tx_hash) for tx_hash in hashes]

    def oldest(self, count: int) -> list[tuple[Hash32, bytes]]:
        return list(self.held.items())[:count]

    def recent(self, count: int, at_ms: int) -> list[Hash32]:
        return list(self.held)[:count]


class GossipNode:
    """A node with a pool, its gossip, and a count of the copies that it received."""

    def __init__(self, name: int, limits: GossipLimits | None) -> None:
        self.address = Address(bytes([name]) * 20)
        self.pool = ListPool()
        self.gossip = TransactionGossip(self.pool, limits)
        self.copies = 0

    def admit(self, raws: Iterable[bytes], origin: Address | None, at_ms: int) -> None:
        news = [(keccak256(raw), raw) for raw in raws if self.pool.put(raw)]
        self.gossip.on_transactions_admitted(news, origin, at_ms)


class GossipMesh:
    """Nodes and the links between them, with a manual clock."""

    def __init__(self, count: int, limits: GossipLimits | None = None) -> None:
        self.nodes = [GossipNode(n + 1, limits) for n in range(count)]
        self.links: set[tuple[int, int]] = set()
        self.at_ms = 0

    def link(self, *pairs: tuple[int, int]) -> None:
        for a, b in pairs:
            self.links |= {(a, b), (b, a)}
            self.nodes[a].gossip.on_connected(self.nodes[b].address, self.at_ms)
            self.nodes[b].gossip.on_connected(self.nodes[a].address, self.at_ms)

    def cut(self, a: int, b: int) -> None:
        self.links -= {(a, b), (b, a)}
        self.nodes[a].gossip.on_disconnected(self.nodes[b].address)
        self.nodes[b].gossip.on_disconnected(self.nodes[a].address)

    def link_all(self) -> None:
        count = len(self.nodes)
        self.link(*((a, b) for a in range(count) for b in range(a + 1, count)))

    def submit(self, node: int, *raws: bytes) -> None:
        """Submit transactions to this node as a client would."""
        self.nodes[node].admit(raws, None, self.at_ms)

    def advance(self, by_ms: int, step_ms: int = 1) -> None:
        """Advance the clock. Messages are delivered without delay."""
        for _ in range(0, by_ms, step_ms):
            self.at_ms += step_ms
            for at, node in enumerate(self.nodes):
                self._deliver(at, node.gossip.tick(self.at_ms))

    def holders(self, raw: bytes) -> list[int]:
        tx_hash = keccak256(raw)
        return [at for at, n in enumerate(self.nodes) if tx_hash in n.pool.held]

    def _deliver(self, sender: int, outgoing: list[OutgoingMessage]) -> None:
        queue = deque(outgoing)
        origin = self.nodes[sender].address
        while queue:
            item = queue.popleft()
            for at, node in enumerate(self.nodes):
                wanted = item.peer is None or item.peer == node.address
                if not wanted or (sender, at) not in self.links:
                    continue
                assert isinstance(item.message, TransactionBatch)
                node.copies += len(item.message.transactions)
                news = node.gossip.filter_unseen_transactions(
                    origin, item.message.transactions
                )
                node.admit(news, origin, self.at_ms)


PEER = Address(b"\x07" * 20)
OTHER = Address(b"\x08" * 20)


def raws(count: int, prefix: bytes = b"tx") -> list[bytes]:
    return [prefix + b"%d" % n for n in range(count)]


def test_local_transaction_reaches_every_peer_exactly_once() -> None:
    mesh = GossipMesh(4)
    mesh.link_all()
    mesh.submit(0, *raws(10))
    mesh.advance(10)
    for raw in raws(10):
        assert mesh.holders(raw) == [0, 1, 2, 3]
    assert [node.copies for node in mesh.nodes] == [0, 10, 10, 10]


def test_promptly_included_transactions_are_not_relayed_again() -> None:
    mesh = GossipMesh(4)
    mesh.link_all()
    mesh.submit(0, *raws(10))
    mesh.advance(500)
    for node in mesh.nodes:
        node.pool.held.clear()
    mesh.advance(10_000, step_ms=50)
    assert [node.copies for node in mesh.nodes] == [0, 10, 10, 10]


def test_transactions_that_left_the_pool_are_not_scheduled_for_relay() -> None:
    pool = ListPool()
    gossip = TransactionGossip(pool)
    gossip.on_connected(PEER, 0)
    gossip.on_connected(OTHER, 0)
    pool.put(b"waits")
    for at_ms, raw in ((0, b"final"), (100, b"waits"), (200, b"final too")):
        gossip.on_transactions_admitted([(keccak256(raw), raw)], PEER, at_ms)
    assert gossip.tick(300) == []
    assert gossip.next_tick_at_ms() == 2_100
    assert gossip.tick(2_100) == [OutgoingMessage(OTHER, TransactionBatch((b"waits",)))]
    assert (gossip.next_tick_at_ms(), gossip.pending_relay_count) == (None, 0)


def test_transaction_batch_is_broadcast_when_full_or_after_the_maximum_delay() -> None:
    pool = ListPool()
    gossip = TransactionGossip(
        pool, GossipLimits(max_batch_delay_ms=5, txs_per_full_batch=3)
    )
    gossip.on_connected(PEER, 0)
    assert gossip.next_tick_at_ms() is None
    gossip.on_transactions_admitted([(ZERO_HASH, b"a")], None, 100)
    assert gossip.next_tick_at_ms() == 105
    gossip.on_transactions_admitted([(ZERO_HASH, b"b")], None, 103)
    assert gossip.tick(104) == []
    (sent,) = gossip.tick(105)
    assert sent.peer is None
    assert sent.message == TransactionBatch((b"a", b"b"))
    gossip.on_transactions_admitted(
        [(ZERO_HASH, raw) for raw in (b"c", b"d", b"e")], None, 200
    )
    assert gossip.next_tick_at_ms() == 200
    assert len(gossip.tick(200)) == 1


def test_flush_now_sends_pending_transactions_without_waiting_for_the_delay() -> None:
    gossip = TransactionGossip(ListPool(), GossipLimits(max_batch_delay_ms=5))
    gossip.on_connected(PEER, 0)
    gossip.on_transactions_admitted([(ZERO_HASH, b"a")], None, 1)
    gossip.flush_local_txs_on_next_tick()
    (sent,) = gossip.tick(1)
    assert sent.message == TransactionBatch((b"a",))
    gossip.on_transactions_admitted([(ZERO_HASH, b"b")], None, 2)
    assert gossip.tick(3) == []


def test_a_batch_too_large_for_one_message_is_split() -> None:
    gossip = TransactionGossip(ListPool())
    gossip.on_connected(PEER, 0)
    many = raws(MAX_BATCH_TRANSACTIONS + 1)
    gossip.on_transactions_admitted([(ZERO_HASH, raw) for raw in many], None, 0)
    parts = [sent.message.transactions for sent in gossip.tick(10)]
    assert [len(part) for part in parts] == [MAX_BATCH_TRANSACTIONS, 1]
    large = [bytes([n]) * (MAX_BATCH_BYTES // 2) for n in range(3)]
    gossip.on_transactions_admitted([(ZERO_HASH, raw) for raw in large], None, 20)
    parts = [sent.message.transactions for sent in gossip.tick(30)]
    assert [len(part) for part in parts] == [2, 1]


def test_transaction_is_not_relayed_back_to_its_sender() -> None:
    pool = ListPool()
    gossip = TransactionGossip(pool, GossipLimits(delay_before_relaying_ms=100))
    gossip.on_connected(PEER, 0)
    gossip.on_connected(OTHER, 0)
    pool.put(b"a")
    gossip.on_transactions_admitted([(keccak256(b"a"), b"a")], PEER, 0)
    sent = [item for at in range(0, 3_000, 50) for item in gossip.tick(at)]
    assert [(item.peer, item.message) for item in sent] == [
        (OTHER, TransactionBatch((b"a",)))
    ]


def test_transaction_received_from_two_peers_is_relayed_to_neither() -> None:
    pool = ListPool()
    gossip = TransactionGossip(pool, GossipLimits(delay_before_relaying_ms=100))
    gossip.on_connected(PEER, 0)
    gossip.on_connected(OTHER, 0)
    assert gossip.filter_unseen_transactions(PEER, [b"a", b"b"]) == [b"a", b"b"]
    pool.put(b"a")
    gossip.on_transactions_admitted([(keccak256(b"a"), b"a")], PEER, 0)
    assert gossip.filter_unseen_transactions(OTHER, [b"a", b"b"]) == [b"b"]
    assert [item for at in range(0, 3_000, 50) for item in gossip.tick(at)] == []


def test_own_transaction_echoed_by_a_peer_is_dropped_as_already_seen() -> None:
    gossip = TransactionGossip(ListPool())
    gossip.on_connected(PEER, 0)
    gossip.on_transactions_admitted([(ZERO_HASH, b"a")], None, 0)
    gossip.tick(10)
    assert gossip.filter_unseen_transactions(PEER, [b"a"]) == []


def test_periodic_resend_skips_peers_that_already_have_the_transaction() -> None:
    pool = ListPool()
    gossip = TransactionGossip(
        pool, GossipLimits(delay_before_relaying_ms=100, backlog_send_interval_ms=10)
    )
    gossip.on_connected(PEER, 0)
    pool.put(b"a")
    gossip.on_transactions_admitted([(keccak256(b"a"), b"a")], PEER, 0)
    # It gets the transaction now. The relay is due at 100.
    gossip.on_connected(OTHER, 50)
    sent = [item for at in range(50, 1_000, 10) for item in gossip.tick(at)]
    assert [item.peer for item in sent] == [OTHER]


def test_transactions_reach_nodes_not_directly_connected_to_the_sender() -> None:
    mesh = GossipMesh(4)
    mesh.link((0, 1), (1, 2), (2, 3))
    mesh.submit(0, *raws(5))
    mesh.advance(100)
    assert mesh.holders(b"tx0") == [0, 1]
    mesh.advance(6_000, step_ms=50)
    for raw in raws(5):
        assert mesh.holders(raw) == [0, 1, 2, 3]


def test_transaction_is_relayed_immediately_to_a_peer_not_linked_to_its_origin() -> (
    None
):
    mesh = GossipMesh(4)
    mesh.link((0, 1), (0, 2), (1, 2), (1, 3), (2, 3))
    first, last = mesh.nodes[0].address, mesh.nodes[3].address
    mesh.nodes[1].gossip.relay_targets_by_origin = {first: (last,)}
    mesh.submit(0, *raws(5))
    mesh.advance(20)
    assert mesh.holders(b"tx0") == [0, 1, 2, 3]
    mesh.advance(6_000, step_ms=50)
    assert sum(node.copies for node in mesh.nodes) <= 5 * 5


def test_reconnected_peer_is_sent_missing_transactions() -> None:
    mesh = GossipMesh(3)
    mesh.link_all()
    mesh.cut(0, 2)
    mesh.cut(1, 2)
    mesh.submit(0, *raws(3))
    mesh.submit(1, *raws(3, b"other"))
    mesh.advance(20)
    assert mesh.holders(b"tx0") == [0, 1]
    mesh.link((0, 2))
    mesh.advance(1_000, step_ms=50)
    for raw in raws(3) + raws(3, b"other"):
        assert mesh.holders(raw) == [0, 1, 2]


def test_pool_resend_to_a_new_peer_is_limited_in_transactions_per_interval() -> None:
    pool = ListPool()
    for raw in raws(25):
        pool.put(raw)
    gossip = TransactionGossip(
        pool,
        GossipLimits(max_txs_per_backlog_batch=10, backlog_send_interval_ms=100),
    )
    gossip.on_connected(PEER, 0)
    sizes = []
    while (deadline := gossip.next_tick_at_ms()) is not None:
        sent = gossip.tick(deadline)
        sizes.append((deadline, sum(len(s.message.transactions) for s in sent)))
    assert sizes == [(0, 10), (100, 10), (200, 5)]


def test_pool_resend_to_a_new_peer_is_limited_in_bytes_per_interval() -> None:
    pool = ListPool()
    for n in range(3 * TXS_BETWEEN_BATCH_SIZE_CHECKS):
        pool.put(bytes([n]) * 1_000)
    limits = GossipLimits(
        max_bytes_per_backlog_batch=TXS_BETWEEN_BATCH_SIZE_CHECKS * 1_000,
        backlog_send_interval_ms=100,
    )
    gossip = TransactionGossip(pool, limits)
    gossip.on_connected(PEER, 0)
    counts = [
        sum(len(s.message.transactions) for s in gossip.tick(at_ms))
        for at_ms in (0, 100, 200, 300)
    ]
    assert counts == [TXS_BETWEEN_BATCH_SIZE_CHECKS] * 3 + [0]


def test_new_peer_is_not_sent_transactions_that_already_left_the_pool() -> None:
    pool = ListPool()
    for raw in raws(4):
        pool.put(raw)
    gossip = TransactionGossip(pool)
    gossip.on_connected(PEER, 0)
    del pool.held[keccak256(b"tx1")]
    (sent,) = gossip.tick(0)
    assert sent.message == TransactionBatch((b"tx0", b"tx2", b"tx3"))


def test_node_with_a_large_pool_relays_no_transactions_until_the_pool_shrinks() -> None:
    limits = GossipLimits(
        delay_before_relaying_ms=50,
        backlog_send_interval_ms=10,
        max_pool_size_for_relay=8,
    )
    mesh = GossipMesh(3, limits)
    mesh.link((0, 1), (1, 2))  # Nodes 0 and 2 are linked only through node 1.
    wanted = raws(10)
    mesh.submit(0, *wanted)
    mesh.advance(500)
    assert mesh.holders(wanted[9]) == [0, 1]
    for raw in wanted[:4]:
        del mesh.nodes[1].pool.held[keccak256(raw)]
    mesh.advance(100)
    assert mesh.holders(wanted[9]) == [0, 1, 2]
    assert mesh.nodes[1].gossip.pending_relay_count == 0


def test_pending_relay_queue_is_bounded() -> None:
    pool = ListPool()
    gossip = TransactionGossip(pool, GossipLimits())
    for first in range(0, MAX_TXS_AWAITING_RELAY + 3_000, 1_000):
        new = [(keccak256(b"%d" % at), b"%d" % at) for at in range(first, first + 1000)]
        gossip.on_transactions_admitted(new, OTHER, first)
        assert gossip.pending_relay_count <= MAX_TXS_AWAITING_RELAY
    assert gossip.pending_relay_count > MAX_TXS_AWAITING_RELAY - 1_000


def test_pool_is_resent_to_peer_whose_pool_stays_much_smaller() -> None:
    pool = ListPool()
    for raw in raws(4):
        pool.put(raw)
    gossip = TransactionGossip(pool, GossipLimits(delay_before_resending_ms=1_000))
    gossip.on_connected(PEER, 0)
    gossip.tick(0)
    lacking = Status(9, ZERO_HASH, 1)
    gossip.on_status(PEER, lacking, 9, 1_000)
    gossip.on_status(PEER, Status(9, ZERO_HASH, 2), 9, 1_500)  # Half is close enough.
    gossip.on_status(PEER, lacking, 9, 2_000)
    gossip.on_status(PEER, lacking, 9, 2_999)
    assert gossip.tick(2_999) == []
    gossip.on_status(PEER, lacking, 9, 3_000)
    (sent,) = gossip.tick(3_000)
    assert sent.message == TransactionBatch(tuple(raws(4)))
    far = Status(50, ZERO_HASH, 0)
    for at_ms in (4_000, 5_000, 6_000):
        gossip.on_status(PEER, far, 9, at_ms)
    assert gossip.tick(6_000) == []


def test_transactions_response_is_truncated_to_byte_limit() -> None:
    pool, fitting = ListPool(), MAX_BATCH_BYTES // MAX_TRANSACTION_BYTES
    *pooled, proposed = [bytes([n]) * MAX_TRANSACTION_BYTES for n in range(fitting + 1)]
    for raw in pooled:
        pool.put(raw)
    gossip = TransactionGossip(pool)
    hashes = tuple(map(keccak256, pooled))
    answer = gossip.serve_transaction_request(
        GetTransactions(7, (keccak256(b"absent"), *hashes)), {}
    )
    assert answer.request_id == 7
    assert answer.transactions == tuple(pooled)
    body = {keccak256(proposed): proposed}
    answer = gossip.serve_transaction_request(
        GetTransactions(8, (*body, *hashes)), body
    )
    assert answer.transactions == (proposed, *pooled[:-1])


def test_restarted_peer_is_sent_transactions_again() -> None:
    mesh = GossipMesh(2)
    mesh.link_all()
    mesh.submit(0, b"tx0")
    mesh.advance(10)
    mesh.cut(0, 1)
    mesh.nodes[1].pool.held.clear()  # Simulate a restart with an empty pool.
    mesh.nodes[1].gossip = TransactionGossip(mesh.nodes[1].pool)
    mesh.link((0, 1))
    mesh.advance(300)
    assert mesh.holders(b"tx0") == [0, 1]


def test_peer_replacing_a_disconnected_peer_still_receives_all_transactions() -> None:
    """This holds even beyond the oldest transactions, which it is
    offered immediately.
    """
    mesh = GossipMesh(
        3,
        GossipLimits(max_pool_size_for_relay=10_000, max_txs_per_backlog_batch=10_000),
    )
    raws = [b"tx%d" % n for n in range(MAX_PEER_BACKLOG_TRANSACTIONS + 1)]
    mesh.link((0, 1))
    mesh.submit(1, *raws)
    mesh.advance(10)
    mesh.cut(0, 1)
    mesh.link((0, 2))
    mesh.advance(3_000, 50)
    assert mesh.holders(raws[0]) == mesh.holders(raws[-1]) == [0, 1, 2]


def test_node_forgets_which_pending_transactions_a_reconnected_peer_has_seen() -> None:
    mesh = GossipMesh(2)
    mesh.link_all()
    mesh.submit(0, b"final", b"waits")
    mesh.advance(10)
    for node in mesh.nodes:
        del node.pool.held[keccak256(b"final")]
    mesh.cut(0, 1)
    mesh.link((0, 1))
    seen = mesh.nodes[0].gossip._seen_transactions
    assert (
        seen.mask_of_peers_with_tx(b"final"),
        seen.mask_of_peers_with_tx(b"waits"),
    ) == (1, 0)


# These tests cover the bounded record of which peers have which transactions.


def test_seen_cache_remembers_every_peer_that_has_seen_a_transaction() -> None:
    seen = SeenTransactionCache(2, 1_000)
    seen.mark_seen([b"a", b"b"], 1)
    seen.mark_seen([b"c"], 1)  # a and b are the old generation now
    seen.mark_seen([b"a"], 2)
    assert seen.mask_of_peers_with_tx(b"a") == 3
    assert seen.mask_of_peers_with_tx(b"b") == 1
    assert seen.filter_unseen([b"a", b"c", b"x"], 4) == [b"x"]
    assert seen.mask_of_peers_with_tx(b"a") == 7
    assert seen.mask_of_peers_with_tx(b"c") == 5
    assert seen.mask_of_peers_with_tx(b"x") == 0


def test_seen_cache_is_bounded_by_count_and_bytes() -> None:
    seen = SeenTransactionCache(10, 1_000)
    for n in range(1_000):
        seen.mark_seen([b"%d" % n], 1)
        assert len(seen) <= 20
    assert seen.mask_of_peers_with_tx(b"999") == 1
    assert seen.mask_of_peers_with_tx(b"900") == 0
    for n in range(100):
        seen.mark_seen([bytes([n]) * 400], 1)
    assert len(seen) <= 4


def test_clearing_one_peer_from_the_seen_cache_keeps_the_other_peers() -> None:
    seen = SeenTransactionCache(1, 1_000)
    seen.mark_seen([b"a"], 3)
    seen.mark_seen([b"b"], 1)
    seen.mark_unseen_by_peers([b"a", b"b", b"x"], 1)
    assert seen.mask_of_peers_with_tx(b"a") == 2
    assert seen.mask_of_peers_with_tx(b"b") == 0
    assert seen.filter_unseen([b"a", b"b", b"x"], 0) == [b"x"]


# These tests cover fetching the transactions of proposed blocks.

A, B, C = (Address(bytes([n]) * 20) for n in (1, 2, 3))
PEERS = [A, B, C]
BLOCK = keccak256(b"block")
HASHES = [keccak256(b"%d" % n) for n in range(5)]


def asked(outgoing: list[OutgoingMessage]) -> tuple[Address, int, tuple[Hash32, ...]]:
    (one,) = outgoing
    assert one.peer is not None
    assert isinstance(one.message, GetTransactions)
    return one.peer, one.message.request_id, one.message.hashes


def fetcher() -> TransactionFetcher:
    return TransactionFetcher(GossipLimits(request_timeout_ms=100))


def test_missing_transactions_are_requested_from_the_proposer_first() -> None:
    fetch = fetcher()
    peer, request_id, hashes = asked(fetch.start_fetch(BLOCK, HASHES, B, 0))
    assert (peer, list(hashes)) == (B, HASHES)
    assert fetch.on_response(B, request_id, HASHES, 10, PEERS) == ([BLOCK], [])
    assert len(fetch) == 0
    assert fetch.next_tick_at_ms() is None


def test_missing_transactions_of_a_block_are_not_requested_twice_at_once() -> None:
    fetch = fetcher()
    fetch.start_fetch(BLOCK, HASHES, B, 0)
    assert fetch.start_fetch(BLOCK, HASHES, C, 0) == []
    assert fetch.start_fetch(keccak256(b"whole"), [], B, 0) == []
    assert len(fetch) == 1


def test_partial_response_triggers_request_for_remaining_transactions() -> None:
    fetch = fetcher()
    _, request_id, _ = asked(fetch.start_fetch(BLOCK, HASHES, B, 0))
    complete, more = fetch.on_response(B, request_id, HASHES[:3], 10, PEERS)
    assert complete == []
    peer, _, hashes = asked(more)
    assert (peer, list(hashes)) == (B, HASHES[3:])


def test_another_peer_is_asked_if_reply_lacks_the_first_requested_transaction() -> None:
    fetch = fetcher()
    _, request_id, _ = asked(fetch.start_fetch(BLOCK, HASHES, B, 0))
    _, more = fetch.on_response(B, request_id, HASHES[-1:], 10, PEERS)
    peer, _, hashes = asked(more)
    assert (peer, list(hashes)) == (A, HASHES[:-1])


def test_fetch_tries_next_peer_after_empty_response_or_timeout() -> None:
    fetch = fetcher()
    _, request_id, _ = asked(fetch.start_fetch(BLOCK, HASHES, B, 0))
    _, more = fetch.on_response(B, request_id, [], 10, PEERS)
    peer, _, _ = asked(more)
    assert peer == A
    assert fetch.next_tick_at_ms() == 110
    assert fetch.tick(109, PEERS) == []
    peer, _, _ = asked(fetch.tick(110, PEERS))
    assert peer == C
    # After all peers were asked, it starts over with a different peer than the last.
    peer, _, _ = asked(fetch.tick(210, PEERS))
    assert peer == A


def test_fetch_waits_before_retrying_when_all_peers_respond_empty() -> None:
    fetch = fetcher()
    sent = fetch.start_fetch(BLOCK, HASHES, B, 0)
    tried = []
    for _ in range(len(PEERS)):
        peer, request_id, _ = asked(sent)
        tried.append(peer)
        _, sent = fetch.on_response(peer, request_id, [], 1, PEERS)
    assert sent == []
    assert sorted(tried) == PEERS
    assert fetch.next_tick_at_ms() == 101
    asked(fetch.tick(101, PEERS))


def test_transaction_fetcher_ignores_unsolicited_responses() -> None:
    fetch = fetcher()
    _, request_id, _ = asked(fetch.start_fetch(BLOCK, HASHES, B, 0))
    assert fetch.is_response_expected(B, request_id)
    assert not fetch.is_response_expected(A, request_id)
    assert not fetch.is_response_expected(B, request_id + 1)
    assert not fetch.is_response_expected(B, 0)
    assert fetch.on_response(A, request_id, HASHES, 10, PEERS) == ([], [])
    assert len(fetch) == 1


def test_late_reply_with_transactions_is_accepted_after_asking_another_peer() -> None:
    fetch = fetcher()
    _, request_id, _ = asked(fetch.start_fetch(BLOCK, HASHES, B, 0))
    asked(fetch.tick(100, PEERS))
    assert fetch.is_response_expected(B, request_id)
    assert fetch.on_response(B, request_id, HASHES, 300, PEERS) == ([BLOCK], [])


def test_transactions_arriving_by_gossip_complete_a_pending_fetch() -> None:
    fetch = fetcher()
    fetch.start_fetch(BLOCK, HASHES, B, 0)
    other = keccak256(b"other block")
    fetch.start_fetch(other, HASHES[:2], B, 0)
    assert fetch.on_transactions_available(HASHES[:2]) == [other]
    assert fetch.on_transactions_available(HASHES[2:]) == [BLOCK]


def test_transaction_fetcher_limits_hashes_per_request_and_concurrent_fetches() -> None:
    fetch = fetcher()
    many = [keccak256(b"many%d" % n) for n in range(MAX_REQUEST_HASHES + 1)]
    _, _, hashes = asked(fetch.start_fetch(BLOCK, many, B, 0))
    assert len(hashes) == MAX_REQUEST_HASHES
    for n in range(MAX_CONCURRENT_FETCHES):
        fetch.start_fetch(keccak256(b"block%d" % n), HASHES, B, 0)
    assert len(fetch) == MAX_CONCURRENT_FETCHES
    fetch.cancel_fetch(keccak256(b"block0"))
    assert len(fetch) == MAX_CONCURRENT_FETCHES - 1
    fetch.cancel_all_fetches()
    assert fetch.tick(1_000, PEERS) == []


def test_node_with_a_large_pool_does_not_rebroadcast_transactions() -> None:
    mesh = GossipMesh(2, GossipLimits(max_pool_size_for_relay=1))
    mesh.link_all()
    here, there = mesh.nodes
    for raw, copies in ((b"first", 2), (b"second", 3)):
        mesh.submit(0, raw)
        mesh.advance(10)
        here.gossip.rebroadcast_transactions([keccak256(raw)])
        mesh.advance(1_000)
        assert there.copies == copies
