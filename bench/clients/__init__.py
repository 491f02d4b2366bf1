"""How one request reaches a target: HTTP, JSON-RPC, signing, nonces and failover.

The shop and users' workloads share these connections. `load` decides when to use them.
"""
