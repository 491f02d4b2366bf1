"""Rate limits of the peer transport: token bucket rates, message costs and penalties.

Sizes, queue lengths and timeouts are in `limits.py`.
"""

# Inbound handshakes

MAX_ACCEPTS_PER_S = 64
"""Maximum number of connections accepted per second, so that TLS handshakes cannot
saturate the CPU. Further connections wait in the kernel's backlog."""
CONNECTIONS_ACCEPTED_PER_BATCH = 8
"""Number of connections that the rate-limited accept loop takes between two sleeps. A
sleep after every connection would cost more CPU time than accepting the connection.
"""
HANDSHAKES_PER_S = 8
HANDSHAKE_BUCKET_CAPACITY = 32
"""Token bucket rate and capacity for inbound connections, per source address. Tokens
are refunded when a peer authenticates. When none are left, a new connection is queued
and nothing is read from it.
"""
HANDSHAKE_QUEUE_TIMEOUT_S = 2.0
"""Maximum time for which an inbound connection is queued by the per-address rate limit.
After that, the connection is closed.
"""
EARLY_DISCONNECT_TOKEN_COST = 4
"""Penalty, in rate limit tokens, for a peer that disconnects within
EARLY_DISCONNECT_THRESHOLD_S of connecting.

The tokens are taken from the connection rate limit of the peer's IP address. Two tokens
cover the handshake's two connections. The other two cover the signatures and initial
messages for a new peer.
"""

# Traffic from any peer

MAX_PEER_FRAMES_PER_S = 1_000
FRAME_BUCKET_CAPACITY = 1_000
"""Token bucket rate and capacity for the frames received from one peer. Most frames
cost one token. When the bucket is empty, reading from the peer pauses.
"""
MAX_PEER_BYTES_PER_S = 16_000_000
BYTE_BUCKET_CAPACITY = 32_000_000
"""Token bucket rate and capacity for the bytes received from one peer. When the bucket
is empty, reading from the peer pauses.
"""
MAX_TIME_OVER_RATE_LIMIT_S = 3.0
"""A peer that exceeds the frame rate limit for longer than this time is disconnected.

An honest peer can exceed the limit briefly, because its frames pile up while this node
is stalled. This time is long enough to read such a backlog.
"""
MIN_READ_PAUSE_S = 0.01
"""Minimum time for which reading from a rate-limited peer is paused. Shorter delays are
added up until they reach this value.
"""
MAX_FRAME_COST_BEFORE_YIELDING = 32
"""Maximum amount of one peer's input, in rate limit tokens, that is processed before
the node yields to the event loop. Most frames cost one token.
"""

# Frame costs in tokens; the default is 1

TXS_OR_HASHES_PER_RATE_LIMIT_TOKEN = 32
"""A frame costs one additional rate limit token for each
TXS_OR_HASHES_PER_RATE_LIMIT_TOKEN transactions or hashes that it contains.
"""
DATA_REQUEST_TOKEN_COST = 8
"""Cost, in rate limit tokens, of a peer's request for blocks, transactions or
signatures.
"""
COLLECT_SIGNATURES_TOKEN_COST = 64
"""Cost, in rate limit tokens, of a CollectSignatures request. It is high because the
receiver must query other nodes to answer it.
"""
VOTE_TOKEN_COST = 2
"""Cost, in rate limit tokens, of a consensus message that the sending peer signed
itself. Checking the message takes one signature recovery.
"""
EMBEDDED_SIGNATURE_TOKEN_COST = 8
"""Additional cost, in rate limit tokens, of each signed PREPARE or ROUND_CHANGE that is
embedded in a consensus message.
"""
DUPLICATE_MESSAGE_TOKEN_COST = 4
"""Cost, in rate limit tokens, of a consensus message that the peer has sent before. An
honest validator repeats a few messages twice per round timeout. That stays far below
the rate limit, even with 100 ms timeouts.
"""
RELAYED_MESSAGE_TOKEN_COST = 3
"""Cost, in rate limit tokens, of a consensus message that a peer relays for another
validator. Relaying the votes of ten validators at ten blocks per second uses about half
of a peer's rate limit.
"""
PING_TOKEN_COST = 100
"""Cost, in rate limit tokens, of a WebSocket ping or pong. It can be high because
honest peers send only a few every ten seconds.
"""

# --- Burst limit for non-validators that connect to this node ---

NON_VALIDATOR_TOKENS_PER_S = 1_500.0
NON_VALIDATOR_BUCKET_CAPACITY = 32
"""Rate and capacity of the burst limit, an extra token bucket for each inbound
non-validator peer.

The small capacity spreads out bursts of messages, which could otherwise delay several
blocks. Slowing such a peer is harmless, because it does not vote.

The rate must stay above MAX_PEER_FRAMES_PER_S. Otherwise a flooding peer would be
slowed down too much to exceed MAX_PEER_FRAMES_PER_S, and would never be disconnected.
"""
BYTES_PER_BURST_LIMIT_TOKEN = 10_000
"""A non-validator peer is charged one token of its burst rate limit for every
BYTES_PER_BURST_LIMIT_TOKEN bytes that it sends.
"""
TXS_PER_BURST_LIMIT_TOKEN = 4
"""A non-validator peer is charged one token of its burst rate limit for every
TXS_PER_BURST_LIMIT_TOKEN transactions that it sends. The charge covers the CPU time for
checking the transactions' signatures.
"""
REFUSED_TRANSACTION_TOKEN_COST = 1
"""Extra rate limit tokens that a non-validator peer is charged when the pool refuses
one of its transactions. A refused transaction pays no fee, so sending it would
otherwise cost nothing.
"""
FOLLOWER_TXS_PER_CHUNK = 64
"""Transaction batches from a non-validator peer are added to the pool in chunks of this
size. Small chunks keep a large batch from delaying the transactions of this node's own
clients.
"""

# Penalties

BAN_SCORE_THRESHOLD = 100
"""Penalty score at which a peer is banned for BAN_DURATION_MS."""
INVALID_MESSAGE_PENALTY = 20
"""Penalty points for a peer that sent a well-formed but invalid message, such as an
invalid block.
"""
INVALID_FRAME_PENALTY = 60
"""Penalty points for a peer that sent a malformed frame or kept exceeding its frame
rate limit.
"""
PENALTY_DECAY_PER_S = 1
BAN_DURATION_MS = 60_000
