"""Limits for peers and for unauthenticated connections."""

MAX_HELLO_BYTES = 512
"""Body size of the only request allowed without authentication."""
MAX_HEADER_BYTES = 2_048
"""Size of one header line before authentication; the proof is sent in one."""
MAX_UNAUTHENTICATED_BYTES = 16_384
"""Bytes read before authentication, including TLS; one more ends it. An honest peer
sends about 3,000. MAX_UNAUTHENTICATED times as much is what all of them can make a node
hold."""
MAX_REFUSAL_BYTES = 256
"""Maximum length of a refusal's text."""
MAX_FRAME_BYTES = 8_000_000
"""One WebSocket message of an authenticated peer, which may hold several frames."""
MAX_FRAMES_PER_MESSAGE = 4_096
MAX_ITEM_BYTES = 131_072
"""One transaction in a batch."""

HANDSHAKE_TIMEOUT_S = 5.0
"""Time from accepting a connection to authentication."""
NONCE_LIFETIME_MS = 10_000
"""How long after its hello a proof is accepted."""
MAX_UNAUTHENTICATED = 64
"""Unauthenticated connections; beyond this, the oldest is closed."""
MAX_UNAUTHENTICATED_PER_ADDRESS = 32
MAX_ACCEPTS_PER_S = 64
"""New connections per second; others wait in the system's queue, so that TLS handshakes
cannot take the processor."""
HANDSHAKES_PER_S = 8
HANDSHAKES_BURST = 32
"""Connections per source address that do not authenticate. Further ones wait for a
token before anything is read."""
EARLY_DISCONNECT_COST = 4
"""Tokens charged for a peer that disconnects within CUT_SHORT_S: two for its
connections, and two for the signatures and greetings that every new peer costs."""
HANDSHAKE_QUEUE_TIMEOUT_S = 2.0
"""A connection that has waited this long for a token is closed."""
WAITING_AT_ONCE = 8
"""So many that must wait are accepted without a pause between them: waking for each
would cost more than all else that is done for it."""
HALF_OPEN_REPEATS = 1
"""Answers to a caller that does not complete the TCP handshake are repeated so often:
three seconds, then the system forgets it (by default after a minute)."""
ACCEPT_RETRY_S = 0.1
"""After an accept that failed, such as for want of descriptors."""

COALESCE_BYTES = 131_072
"""Frames are joined into one WebSocket message up to this size."""
WRITE_RETRY_S = 0.005
"""A connection that buffers more than COALESCE_BYTES is written to again after this."""
FOLLOWER_FLUSH_S = 0.02
"""Frames for an inbound follower are collected for this long, so that a block costs one
write per follower instead of one per vote."""
DROP_BYTES = 8_000_000
"""With more than this waiting, batches of transactions are dropped for that peer: it
asks for what a proposal needs."""
MAX_QUEUE_BYTES = 32_000_000
MAX_QUEUE_FRAMES = 16_384
"""Send queue of one peer; a peer that cannot keep up is disconnected."""

FRAMES_PER_S = 1_000
FRAMES_BURST = 1_000
"""Rate limit for a peer's frames; beyond it, reading pauses."""
PEAK_PER_S = 1_500.0
PEAK_BURST = 32
"""No block waits for a follower that dialled this node, so its burst is spread out:
read at once, it would hold up several. Above FRAMES_PER_S, so that a flood is still
found out."""
BYTES_PER_COST = 10_000
TRANSACTIONS_PER_COST = 4
"""Its bytes count for the peak too, as they arrive, and its transactions for what it
takes to find their senders."""
REFUSED_COST = 1
"""On top, for each that the pool refused: nobody pays for those."""
TRANSACTIONS_AT_ONCE = 64
"""Its batches are admitted in such parts, for clients wait behind each."""
PAUSE_S = 0.01
"""Shorter pauses are accumulated."""
FLOOD_S = 3.0
"""A peer that sends faster for so long floods and is disconnected: what gathered while
this node stood still is read in less. A frame that costs more counts more: each
signature of a justification JUSTIFICATION_COST times, a question QUESTION_COST times,
lists once for ITEMS_PER_COST transactions or hashes."""
QUESTION_COST = 8
COLLECTION_COST = 64
"""Cost of a question that makes its receiver ask others."""
JUSTIFICATION_COST = 8
VOTE_COST = 2
"""Cost of a consensus message signed by its sender: one signature to recover."""
REPEAT_COST = 4
"""The same again: a waiting validator repeats its few messages twice a timeout, which
is far less even with timeouts of a tenth of a second."""
FOREIGN_COST = 3
"""One that another signed: passed on to who has no link with its author. The votes of
ten validators over one link, ten blocks a second, are half of what is allowed."""
MAX_KEPT_MESSAGES = 256
MAX_KEPT_BYTES = 500_000
"""Consensus messages of a connection that are known when they come again."""
PING_COST = 100
"""Cost of a ping or a pong; peers send a few of them every ten seconds."""
ITEMS_PER_COST = 32
YIELD_FRAMES = 32
"""Frames processed for one peer before yielding to others and to timers."""
BYTES_PER_S = 16_000_000
BYTES_BURST = 32_000_000
"""Rate limit for a peer's bytes; beyond it, reading pauses."""

SLOW_S = 5.0
SLOW_BYTES_PER_S = 10_000
"""A message that comes more slowly than this for SLOW_S is not waited for."""

HEARTBEAT_S = 5.0
INTRODUCTION_S = 10.0
"""How often a peer is told this node's version and clock."""
INITIAL_PING_INTERVAL_S = 1.0
"""So often the first CLOCKS_COMPARED times; the way there is measured with it."""
MAX_TOLD_TRIPS = 8
MAX_KEPT_TRIPS = 64
"""Round trips to others in one message, since a pong has 125 bytes, and how many are
remembered of a peer."""
CLOCKS_COMPARED = 3
"""What a peer's clock showed the last times; the quickest of them counts."""
CONTESTED_REPLACEMENTS = 5
CONTESTED_S = 60.0
"""A peer whose connection is replaced so often within this time has a double."""
CUT_SHORT_S = 1.0
"""A node whose connections the same peer closes so soon, as often, has one itself."""
CLOSE_TIMEOUT_S = 1.0
BACKOFF_FIRST_S = 0.1
BACKOFF_CAP_S = 1.0
BACKOFF_REFUSED_S = 10.0
"""Delay after a refusal that only an operator can resolve."""
BACKOFF_FULL_S = 30.0
"""Delay after a node had no place for a follower."""
MAX_OFFERS = 8
MAX_KEPT_OFFERS = 64
"""Nodes that a full one names instead, and how many of them are remembered."""
PREFER_S = 2.0
"""So much earlier than validators a starting follower dials other followers."""
STALE_S = 15.0
"""Without a new block for so long, or three empty ones, a follower dials validators."""
ISOLATED_S = 5.0
"""A follower that reaches nobody of its list for so long dials any validator."""
YIELD_DIAL_S = 0.3
"""How long the node with the higher address waits for the other to dial first."""

MAX_SCORE = 100
REPORT_PENALTY = 20
FRAME_PENALTY = 60
SCORE_RECOVERY_PER_S = 1
BAN_MS = 60_000
MAX_STRANGERS = 1_024
"""Addresses whose misbehaviour is remembered: more than a network has members."""
MAX_LOGGED = 256
"""Different refusals that are remembered so that each is logged once."""
