"""Protocol bounds of the peer transport: sizes, queue lengths and timeouts.

Token bucket rates, message costs and penalties are in `rate_limits.py`.
"""

# Message sizes

MAX_HELLO_BYTES = 512
"""Maximum body size of a hello, the only request allowed before authentication."""
MAX_HEADER_BYTES = 2_048
"""Maximum size of one HTTP header line. The client's proof must fit into one."""
MAX_REFUSAL_BYTES = 256
"""Maximum length of a refusal's text."""
MAX_FRAME_BYTES = 8_000_000
"""Maximum size of a peer's WebSocket message, which may hold several frames."""
MAX_FRAMES_PER_MESSAGE = 4_096
MAX_ITEM_BYTES = 131_072
"""Maximum size of one transaction in a batch."""

# Unauthenticated connections

MAX_UNAUTHENTICATED_BYTES = 16_384
"""Maximum number of bytes read before authentication, including the TLS handshake. An
honest peer sends about 3,000. With MAX_UNAUTHENTICATED, this bounds the input that all
unauthenticated connections together can make a node buffer."""
HANDSHAKE_TIMEOUT_S = 5.0
"""Maximum time from accepting a connection to its authentication."""
NONCE_LIFETIME_MS = 10_000
"""Maximum time between a hello and its proof."""
MAX_UNAUTHENTICATED = 64
"""Maximum number of unauthenticated connections. Beyond it, the oldest is closed."""
MAX_UNAUTHENTICATED_PER_ADDRESS = 32
SYN_ACK_RETRIES = 1
"""Number of SYN-ACK retransmissions. The kernel drops a half-open connection after
three seconds instead of its default of about a minute."""
ACCEPT_RETRY_S = 0.1
"""Delay after a failed accept, for example when file descriptors have run out."""

# Sending

COALESCE_BYTES = 131_072
"""Frames are joined into one WebSocket message up to this size."""
WRITE_RETRY_S = 0.005
"""Delay before the next write to a connection that buffers over COALESCE_BYTES."""
FOLLOWER_FLUSH_S = 0.02
"""Interval at which frames for an inbound follower are flushed, so that a block costs
one write per follower instead of one per vote."""
DROP_BYTES = 8_000_000
"""Send queue size above which transaction batches for a peer are dropped. The peer
later requests the transactions that a proposal needs."""
MAX_QUEUE_BYTES = 32_000_000
MAX_QUEUE_FRAMES = 16_384
"""Maximum size of a peer's send queue. A peer that exceeds it is disconnected."""

# Receiving

MAX_KEPT_MESSAGES = 256
MAX_KEPT_BYTES = 500_000
"""Maximum size of the per-connection cache that detects repeated consensus messages."""
SLOW_S = 5.0
SLOW_BYTES_PER_S = 10_000
"""A peer is disconnected if a message arrives below this rate for SLOW_S seconds."""

# Liveness and diagnostics

HEARTBEAT_S = 5.0
"""A silent peer is pinged after half of this time, and has the other half to reply."""
INTRODUCTION_S = 10.0
"""Interval at which this node sends its version and clock to each peer."""
INITIAL_PING_INTERVAL_S = 1.0
"""Interval between a new connection's first CLOCK_SAMPLES round-trip measurements."""
CLOCK_SAMPLES = 3
"""Number of clock and round-trip samples kept per peer. The least delayed is used."""
MAX_RTTS_PER_PONG = 8
"""Maximum number of round-trip times in one pong, which holds at most 125 bytes."""
MAX_KEPT_RTTS = 64
"""Maximum number of reported round-trip times that are stored per peer."""
CONTESTED_REPLACEMENTS = 5
CONTESTED_S = 60.0
"""If a peer's connection is replaced CONTESTED_REPLACEMENTS times within CONTESTED_S
seconds, two nodes are assumed to share its key."""
EARLY_DISCONNECT_S = 1.0
"""A connection that ends within this time counts as an early disconnect. If one peer
does that CONTESTED_REPLACEMENTS times, another node is assumed to use our key."""
CLOSE_TIMEOUT_S = 1.0

# Dialling

BACKOFF_FIRST_S = 0.1
BACKOFF_CAP_S = 1.0
BACKOFF_REFUSED_S = 10.0
"""Redial delay after a refusal that only an operator can resolve."""
BACKOFF_FULL_S = 30.0
"""Redial delay after a node had no free slot for a follower."""
MAX_OFFERS = 8
"""Maximum number of alternative nodes that a full node suggests."""
MAX_KEPT_OFFERS = 64
"""Maximum number of suggested nodes that a follower stores."""
PREFER_S = 2.0
"""Time for which a starting follower dials other followers before any validator."""
STALE_S = 15.0
"""A follower dials validators after this time without a new block, or after three
empty-block periods if that is longer."""
ISOLATED_S = 5.0
"""A follower that has had no peer for this time dials any validator."""
YIELD_DIAL_S = 0.3
"""Time that the node with the higher address waits for the other to dial first."""

# Table sizes

MAX_STRANGERS = 1_024
"""Maximum number of addresses whose penalties, bans or handshake rates are tracked. It
exceeds the number of members that a network can have."""
MAX_LOGGED = 256
"""Maximum number of distinct refusals that are remembered, so each is logged once."""
