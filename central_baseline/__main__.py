"""Runs `chandlery central` as `python -m chandlery.central_baseline`."""

import sys

from chandlery.central_baseline.cli import main

if __name__ == "__main__":
    sys.exit(main())
