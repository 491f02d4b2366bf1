"""The blockchain node: consensus, execution, networking, JSON-RPC, local networks."""
