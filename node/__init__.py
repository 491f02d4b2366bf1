"""The blockchain node: consensus, execution, networking, JSON-RPC, local networks."""

if __name__ == "node":  # The checkout's folder was imported under its former name.
    from chandlery.common.former import hand_over

    hand_over(__name__)
