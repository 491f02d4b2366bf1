"""The peer-to-peer transport: message framing, the authentication handshake, and the
node's connections to its peers.
"""
