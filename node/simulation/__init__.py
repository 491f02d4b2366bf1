"""Deterministic simulation of whole networks in virtual time, with seeded faults.

Consensus, the driver, gossip, block sync, the pool, the safety log, bans, `restore` and
`recover` are the real code. SQLite crashes, TLS, rate limits, pruning, a snapshot's
state, the executors and JSON-RPC are left to their own tests. After fixing a bug that a
seed has found, add the seed to `tests/node/simulation/failing_seeds.txt`.
"""
