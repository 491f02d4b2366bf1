"""Run pytest on the compiled node: `python -m tests.node.compiled.suite ARGS`."""

import sys

import pytest

from chandlery.node.compiled.loading import enable_compiled_modules

if __name__ == "__main__":
    sys.exit(pytest.main() if enable_compiled_modules() else "the node is not compiled")
