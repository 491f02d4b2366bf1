"""A JSON-RPC endpoint of one's own, which verifies what other people's nodes say."""
