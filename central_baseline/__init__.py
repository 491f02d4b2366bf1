"""Runs the shop on centralized architectures, from a single server to a CDN.

Each architecture is a deployment topology. The code and the commands call a topology a
"rung".
"""

from chandlery.released import disable_assert_rewriting

disable_assert_rewriting()

# Earlier releases imported this package as `central_baseline`. Redirect such an import
# to `chandlery.central_baseline`.
if __name__ == "central_baseline":
    from chandlery.common.former import redirect_former_package

    redirect_former_package(__name__)
