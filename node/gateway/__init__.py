"""A light client: a JSON-RPC endpoint that verifies untrusted nodes' responses."""
