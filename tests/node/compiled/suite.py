"""Run pytest on the compiled node: `python -m tests.node.compiled.suite ARGS`."""

import sys

import pytest

from chandlery.node.compiled.loading import use_compiled

if __name__ == "__main__":
    sys.exit(pytest.main() if use_compiled() else "the node is not compiled")
