"""The colours of charts. A backend has one colour, which means nothing else.

The colours are adapted from the Okabe-Ito palette. Colour-blind readers can distinguish
them, on both white and near-black backgrounds.
"""

from chandlery.bench.analysis.run import RunResult, TargetResult

BACKEND_COLOURS = {"centralized": "#2E86C9", "chain": "#E69F00"}
FAULT_COLOUR = "#C8374F"


def backend_of(target: TargetResult) -> str:
    """Return a target's key in BACKEND_COLOURS."""
    if target.descriptor is None:
        is_chain = target.name.startswith(("validators-", "chain"))
    else:
        is_chain = target.descriptor.world == "chain"
    return "chain" if is_chain else "centralized"


def target_colours(result: RunResult) -> dict[str, str]:
    """Return the colour of each target's backend, by target name."""
    return {
        target.name: BACKEND_COLOURS[backend_of(target)] for target in result.targets
    }
