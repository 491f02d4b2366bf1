"""Code shared by all packages: file and argument parsing, Ethereum primitives and
process supervision.

Every package may import this one, and it imports none of them.
"""

# The package was imported from a checkout under its former top-level name.
if __name__ == "chandlery_common":
    from chandlery.common.former import hand_over

    hand_over(__name__)
