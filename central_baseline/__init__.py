"""The shop on centralized architectures, from a single server to a CDN.

Code and commands call each topology a "rung".
"""

# The package was imported from a checkout under its former top-level name.
if __name__ == "central_baseline":
    from chandlery.common.former import hand_over

    hand_over(__name__)
