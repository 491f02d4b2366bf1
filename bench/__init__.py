"""The benchmark, which compares the shop on PostgreSQL with the shop on a blockchain.

Both backends get the same workload, the same faults and the same checks. The benchmark
is only a client of the systems under test, which it calls targets. It uses their public
endpoints, and injects faults through the control socket of their process supervisor. It
never imports the node or the centralized shop. Every reported result is computed from
the raw samples in a run's folder.
"""
