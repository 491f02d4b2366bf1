"""Code shared by all packages: file and argument parsing, Ethereum primitives and
process supervision.

Every package may import this one, and it imports none of them.
"""

from chandlery.released import disable_assert_rewriting

disable_assert_rewriting()

# Earlier releases imported this package as `chandlery_common`. Redirect such an import
# to `chandlery.common`.
if __name__ == "chandlery_common":
    from chandlery.common.former import redirect_former_package

    redirect_former_package(__name__)
