"""Protocol bounds of the peer transport: sizes, queue lengths and timeouts.

Token bucket rates, message costs and penalties are in `rate_limits.py`.
"""

from chandlery.node.gossip.messages import MAX_TRANSACTION_BYTES

# Message sizes

MAX_HELLO_BYTES = 512
"""Maximum body size of the handshake's first request (POST /hello), which a client
sends before it is authenticated.
"""
MAX_HEADER_BYTES = 2_048
"""Maximum size of one HTTP header line. It must be large enough for the Authorization
header of the peer handshake.
"""
MAX_REFUSAL_REASON_BYTES = 256
"""Maximum length of the text that explains why a handshake was refused."""
MAX_FRAME_BYTES = 8_000_000
"""Maximum size of a peer's WebSocket message, which may hold several frames."""
MAX_FRAMES_PER_MESSAGE = 4_096
MAX_BATCHED_TRANSACTION_BYTES = MAX_TRANSACTION_BYTES
"""Maximum size of one transaction in a batch."""

# Unauthenticated connections

MAX_BYTES_BEFORE_AUTHENTICATION = 16_384
"""Maximum number of bytes read from a connection before it is authenticated, including
the TLS handshake. An honest peer sends about 3,000. Together with
MAX_UNAUTHENTICATED_CONNECTIONS, this limits the memory that unauthenticated clients can
use.
"""
HANDSHAKE_TIMEOUT_S = 5.0
"""Maximum time from accepting a connection to its authentication."""
NONCE_LIFETIME_MS = 10_000
"""Maximum time between the two steps of the peer handshake: the client's hello request
and its signed proof of identity.
"""
MAX_UNAUTHENTICATED_CONNECTIONS = 64
"""Maximum number of unauthenticated connections. Beyond it, the oldest is closed."""
MAX_PENDING_HANDSHAKES_PER_IP = 32
SYN_ACK_RETRIES = 1
"""Number of SYN-ACK retransmissions. The kernel drops a half-open connection after
three seconds instead of its default of about a minute."""
ACCEPT_RETRY_DELAY_S = 0.1
"""Delay after a failed accept, for example when file descriptors have run out."""

# Sending

MAX_COALESCED_WRITE_BYTES = 131_072
"""Queued outgoing frames are combined into one WebSocket message of up to this size."""
WRITE_RETRY_DELAY_S = 0.005
"""Delay before writing to a connection again when its write buffer holds more than
MAX_COALESCED_WRITE_BYTES.
"""
FOLLOWER_FLUSH_INTERVAL_S = 0.02
"""Interval at which queued frames are written to a non-validator that has connected to
this node. Batching reduces the writes to that peer from one per vote to about one per
block.
"""
GOSSIP_DROP_THRESHOLD_BYTES = 8_000_000
"""Size of a peer's send queue above which no more transaction batches are queued for
that peer. The peer can still request a missed transaction when a proposed block lists
it.
"""
MAX_SEND_QUEUE_BYTES = 32_000_000
MAX_SEND_QUEUE_FRAMES = 16_384
"""Limits on a peer's send queue, in bytes and in frames. A peer whose queue exceeds
either limit is disconnected.
"""

# Receiving

MAX_CONSENSUS_CACHE_MESSAGES = 256
MAX_CONSENSUS_CACHE_BYTES = 500_000
"""Limits, by count and by bytes, on the per-connection cache that detects repeated
consensus messages.
"""
TRANSFER_RATE_WINDOW_S = 5.0
MIN_TRANSFER_BYTES_PER_S = 10_000
"""Minimum transfer rate of an incoming message, measured over TRANSFER_RATE_WINDOW_S
seconds. A peer that sends more slowly is disconnected.
"""

# Liveness and diagnostics

HEARTBEAT_TIMEOUT_S = 5.0
"""Timeout for detecting a dead connection. A peer that sends nothing for half of this
time is pinged, and it is disconnected if it does not reply within the other half.
"""
VERSION_ANNOUNCE_INTERVAL_S = 10.0
"""Interval at which this node sends its software version and current time to each peer.
"""
INITIAL_PING_INTERVAL_S = 1.0
"""Interval between the first few pings on a new connection. It is short, so that the
round-trip time is known soon after connecting.
"""
CLOCK_OFFSET_SAMPLE_COUNT = 3
"""Number of recent clock offset and round-trip time samples kept per peer. The sample
with the least network delay is used.
"""
MAX_RTTS_PER_PONG = 8
"""Maximum number of round-trip times that are reported to a peer in one WebSocket pong
frame. A pong's payload is limited to 125 bytes.
"""
MAX_STORED_RTTS = 64
"""Maximum number of round-trip times that are stored per peer. Each peer reports its
own round-trip times to other nodes.
"""
DUPLICATE_KEY_RECONNECT_THRESHOLD = 5
DUPLICATE_KEY_WINDOW_S = 60.0
"""Time window for detecting two nodes that use the same key. Such nodes keep replacing
each other's connection. DUPLICATE_KEY_RECONNECT_THRESHOLD replacements within this
window count as a detection.
"""
EARLY_DISCONNECT_THRESHOLD_S = 1.0
"""A connection that ends within this time counts as an early disconnect.

DUPLICATE_KEY_RECONNECT_THRESHOLD early disconnects by the same peer suggest that
another node uses this node's key. The peer keeps only one connection per key, so the
two nodes keep displacing each other.
"""
CLOSE_TIMEOUT_S = 1.0

# Dialling

INITIAL_BACKOFF_S = 0.1
BACKOFF_CAP_S = 1.0
BACKOFF_AFTER_REFUSAL_S = 10.0
"""Redial delay after a refusal that only an operator can resolve."""
BACKOFF_AFTER_PEER_LIMIT_S = 30.0
"""Delay before redialling a node that refused the connection because it had reached its
connection limit.
"""
MAX_SUGGESTED_PEERS = 8
"""Maximum number of alternative nodes that this node suggests when it refuses a
connection for lack of a free slot.
"""
MAX_STORED_SUGGESTED_PEERS = 64
"""Maximum number of suggested nodes that a non-validator remembers. A peer with no free
connection slot suggests other nodes to dial instead.
"""
WAIT_BEFORE_DIALLING_VALIDATORS_S = 2.0
"""Time after startup during which a non-validator tries other non-validators before it
dials any validator.
"""
MIN_PEER_STALENESS_TIMEOUT_S = 15.0
"""Time without a new block after which a non-validator treats its peers as out of date.
The non-validator then dials the validators in its configuration. If three of the
chain's empty block periods are longer than this time, they apply instead.
"""
MAX_TIME_WITHOUT_PEERS_S = 5.0
"""A non-validator that has had no peer for this long dials any validator whose endpoint
it knows.
"""
WAIT_FOR_PEER_TO_DIAL_FIRST_S = 0.3
"""When two nodes should connect, the one with the higher address waits this long before
dialling. This avoids duplicate connections, because the other node dials first.
"""

# Table sizes

MAX_TRACKED_ADDRESSES = 1_024
"""Maximum number of addresses whose penalties, bans or handshake rates are tracked. It
exceeds the number of validators and candidates that a network can have.
"""
MAX_LOGGED_REFUSALS = 256
"""Maximum number of distinct connection refusals that are remembered to avoid logging
the same one twice.
"""
