"""The blockchain node: consensus, execution, networking, JSON-RPC, local networks."""

from chandlery.released import disable_assert_rewriting

disable_assert_rewriting()

# True if a source checkout was imported as `node`, the former name of `chandlery.node`.
if __name__ == "node":
    from chandlery.common.former import redirect_former_package

    redirect_former_package(__name__)
