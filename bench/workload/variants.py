"""The names of variants: `redundant@old` and `redundant@new` share one topology."""

import re

VARIANT_SEPARATOR = "@"
VARIANT_NAME_PATTERN = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9._]{0,39}")
"""A name has no hyphen, so that no part of it reads as a suffix such as `-size-2`."""
VARIANT_NAME_RULE = "up to 40 letters, digits, dots and underscores"


def base_target_name(target: str) -> str:
    """Return a target's name without its variant."""
    return target.partition(VARIANT_SEPARATOR)[0]


def variant_name(target: str) -> str:
    """Return the variant in a target's name, or "" if it has none."""
    return target.partition(VARIANT_SEPARATOR)[2]
