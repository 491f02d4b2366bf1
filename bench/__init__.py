"""Compares both backends with one workload, one fault injector and one set of checks.

The benchmark is a client of its targets: it uses their endpoints and, for faults, their
supervisor's control socket. It never imports the node or the centralized shop, and
computes everything it reports from the raw samples in a run's folder.
"""

if __name__ == "bench":  # imported from a checkout under its former top-level name
    from chandlery.common.former import hand_over

    hand_over(__name__)
