"""Runs the `chandlery` command as `python -m chandlery.node`."""

import sys

from chandlery.node.cli.main import main

if __name__ == "__main__":
    sys.exit(main())
