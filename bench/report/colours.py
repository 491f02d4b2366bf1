"""The colours of charts. A backend has one colour, which means nothing else.

The colours are adapted from the Okabe-Ito palette. Colour-blind readers can distinguish
them, on both white and near-black backgrounds.
"""

from chandlery.bench.analysis.setups import RunSetup

CENTRAL_COLOUR = "#2E86C9"
CHAIN_COLOUR = "#E69F00"
FAULT_COLOUR = "#C8374F"


def target_colours(run: RunSetup) -> dict[str, str]:
    """Return the colour of each target's backend, by target name."""
    return {
        one.name: CHAIN_COLOUR if one.is_chain else CENTRAL_COLOUR
        for one in run.deployments
    }
