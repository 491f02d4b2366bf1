"""Rate limits of the peer transport: token bucket rates, message costs and penalties.

Sizes, queue lengths and timeouts are in `limits.py`.
"""

# Inbound handshakes

MAX_ACCEPTS_PER_S = 64
"""Maximum number of connections accepted per second, so that TLS handshakes cannot
saturate the CPU. Further connections wait in the kernel's backlog."""
ACCEPT_BATCH_SIZE = 8
"""Number of rate-limited connections that are accepted in a row before the accept loop
sleeps. Sleeping after each one would cost more CPU time than handling it.
"""
HANDSHAKES_PER_S = 8
HANDSHAKES_BURST = 32
"""Token bucket rate and capacity for inbound connections, per source address. Tokens
are refunded when a peer authenticates. When none are left, a new connection is queued
and nothing is read from it.
"""
HANDSHAKE_QUEUE_TIMEOUT_S = 2.0
"""Maximum time for which an inbound connection is queued by the per-address rate limit.
After that, the connection is closed.
"""
EARLY_DISCONNECT_COST = 4
"""Number of tokens taken from a source address's connection rate limit when a peer from
that address disconnects within EARLY_DISCONNECT_S. Two pay for the handshake's two
connections, and two for the signatures and initial messages that every new peer causes.
"""

# Traffic from any peer

FRAMES_PER_S = 1_000
FRAMES_BURST = 1_000
"""Token bucket rate and capacity for the frames received from one peer. Most frames
cost one token. When the bucket is empty, reading from the peer pauses.
"""
BYTES_PER_S = 16_000_000
BYTES_BURST = 32_000_000
"""Token bucket rate and capacity for the bytes received from one peer. When the bucket
is empty, reading from the peer pauses.
"""
FLOOD_S = 3.0
"""A peer that exceeds the frame rate limit for longer than this is disconnected. The
time is long enough to read an honest peer's backlog after this node has stalled.
"""
PAUSE_S = 0.01
"""Minimum time for which reading from a rate-limited peer is paused. Shorter delays are
added up until they reach this value.
"""
YIELD_FRAMES = 32
"""After processing frames from one peer with this total cost in rate limit tokens, the
node yields to the event loop.
"""

# Frame costs in tokens; the default is 1

ITEMS_PER_COST = 32
"""A frame costs one additional rate limit token for each ITEMS_PER_COST transactions or
hashes that it contains.
"""
REQUEST_COST = 8
"""Cost, in rate limit tokens, of a peer's request for blocks, transactions or
signatures.
"""
COLLECTION_COST = 64
"""Cost, in rate limit tokens, of a CollectSignatures request. It is high because the
receiver must query other nodes to answer it.
"""
VOTE_COST = 2
"""Cost, in rate limit tokens, of a consensus message that the sending peer signed
itself. Checking the message takes one signature recovery.
"""
JUSTIFICATION_COST = 8
"""Additional cost, in rate limit tokens, of each signed PREPARE or ROUND_CHANGE that is
embedded in a consensus message.
"""
REPEAT_COST = 4
"""Cost, in rate limit tokens, of a consensus message that the peer has sent before. An
honest validator repeats a few messages twice per round timeout. That stays far below
the rate limit, even with 100 ms timeouts.
"""
FOREIGN_COST = 3
"""Cost, in rate limit tokens, of a consensus message that a peer relays for another
validator. Relaying the votes of ten validators at ten blocks per second uses about half
of a peer's rate limit.
"""
PING_COST = 100
"""Cost, in rate limit tokens, of a WebSocket ping or pong. It can be high because
honest peers send only a few every ten seconds.
"""

# --- Burst limit for non-validators that connect to this node ---

PEAK_PER_S = 1_500.0
PEAK_BURST = 32
"""Rate and capacity of an additional token bucket for each non-validator that connects
to this node. The small capacity spreads out bursts of messages, which would otherwise
delay several blocks. Slowing such a peer is harmless, because it does not vote. The
rate is above FRAMES_PER_S, so that a flooding peer still exceeds that limit and is
disconnected.
"""
BYTES_PER_COST = 10_000
"""Number of received bytes that cost one token of a non-validator peer's burst rate
limit.
"""
TRANSACTIONS_PER_COST = 4
"""Number of received transactions that cost one token of a non-validator peer's burst
rate limit. The charge accounts for recovering their senders.
"""
REFUSED_COST = 1
"""Additional tokens taken from a non-validator peer's burst rate limit for each of its
transactions that the pool refuses. Refused transactions pay no fee, so they would
otherwise be free to send.
"""
TRANSACTIONS_PER_CHUNK = 64
"""Transaction batches from a non-validator peer are added to the pool in chunks of this
size. Small chunks keep a large batch from delaying the transactions of this node's own
clients.
"""

# Penalties

MAX_SCORE = 100
"""Penalty score at which a peer is banned for BAN_MS."""
REPORT_PENALTY = 20
"""Penalty points for a peer that sent a well-formed but invalid message, such as an
invalid block, or that failed to answer a block request.
"""
FRAME_PENALTY = 60
"""Penalty points for a peer that sent a malformed frame or kept exceeding its frame
rate limit.
"""
SCORE_RECOVERY_PER_S = 1
BAN_MS = 60_000
