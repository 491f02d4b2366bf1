"""Rate limits of the peer transport: token bucket rates, message costs and penalties.

Sizes, queue lengths and timeouts are in `limits.py`.
"""

# Inbound handshakes

MAX_ACCEPTS_PER_S = 64
"""Maximum number of connections accepted per second, so that TLS handshakes cannot
saturate the CPU. Further connections wait in the kernel's backlog."""
ACCEPT_BATCH_SIZE = 8
"""Number of throttled connections that are accepted without a pause in between. Waking
up for each one would cost more than the rest of its handling."""
HANDSHAKES_PER_S = 8
HANDSHAKES_BURST = 32
"""Rate limit per source address for connections that do not authenticate. Further
connections wait for a token before anything is read."""
HANDSHAKE_QUEUE_TIMEOUT_S = 2.0
"""Maximum time that a connection waits for a token before it is closed."""
EARLY_DISCONNECT_COST = 4
"""Tokens charged for a peer that disconnects within EARLY_DISCONNECT_S: two for its
connections, and two for the signatures and greetings that every new peer costs."""

# Traffic from any peer

FRAMES_PER_S = 1_000
FRAMES_BURST = 1_000
"""Rate limit for a peer's frames, in tokens. Beyond it, reading pauses."""
BYTES_PER_S = 16_000_000
BYTES_BURST = 32_000_000
"""Rate limit for a peer's bytes. Beyond it, reading pauses."""
FLOOD_S = 3.0
"""A peer that exceeds the frame rate for longer than this is disconnected. A backlog
that built up while this node was stalled takes less time to read."""
PAUSE_S = 0.01
"""Minimum pause in reading. Shorter pauses accumulate until they reach it."""
YIELD_FRAMES = 32
"""Tokens' worth of frames processed for one peer before yielding to the event loop."""

# Frame costs in tokens; the default is 1

ITEMS_PER_COST = 32
"""Number of transactions or hashes in a frame that cost one additional token."""
REQUEST_COST = 8
"""Cost of a request for blocks, transactions or signatures."""
COLLECTION_COST = 64
"""Cost of a request that makes its receiver query other nodes."""
VOTE_COST = 2
"""Cost of a consensus message signed by its sender, which needs one ecrecover."""
JUSTIFICATION_COST = 8
"""Additional cost of each signature in a consensus message's justification."""
REPEAT_COST = 4
"""Cost of a repeated consensus message. A stalled validator resends its few messages
twice per timeout, which is far below the limit even with 100 ms timeouts."""
FOREIGN_COST = 3
"""Cost of a consensus message relayed for another validator. Relaying the votes of ten
validators over one link at ten blocks per second uses about half of the limit."""
PING_COST = 100
"""Cost of a ping or a pong. Peers send a few of them every ten seconds."""

# Burst pacing for inbound followers

PEAK_PER_S = 1_500.0
PEAK_BURST = 32
"""Rate limit that spreads out an inbound follower's bursts, which would otherwise delay
several blocks. Consensus never waits for a follower, so pacing it is harmless. The rate
is above FRAMES_PER_S, so that floods are still detected."""
BYTES_PER_COST = 10_000
"""Number of bytes from an inbound follower that cost one token as they arrive."""
TRANSACTIONS_PER_COST = 4
"""Number of a follower's transactions that cost one token, for sender recovery."""
REFUSED_COST = 1
"""Additional cost of each transaction that the pool rejects, since it pays no fee."""
TRANSACTIONS_PER_CHUNK = 64
"""Chunk size for admitting a follower's batches. Clients wait behind each chunk."""

# Penalties

MAX_SCORE = 100
"""Penalty score at which a peer is banned for BAN_MS."""
REPORT_PENALTY = 20
"""Penalty for misbehaviour that the driver reports."""
FRAME_PENALTY = 60
"""Penalty for a malformed frame or a flood."""
SCORE_RECOVERY_PER_S = 1
BAN_MS = 60_000
