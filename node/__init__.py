"""The blockchain node: consensus, execution, networking, JSON-RPC, local networks."""

# True if a source checkout was imported as `node`, the former name of `chandlery.node`.
if __name__ == "node":
    from chandlery.common.former import hand_over

    hand_over(__name__)
