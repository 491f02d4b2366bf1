"""Runs the `chandlery` command as `python -m chandlery`."""

import sys

if __name__ == "__main__":
    if not sys.flags.safe_path:
        # Remove the working directory, so that the user's files cannot shadow modules.
        sys.path.pop(0)
    from chandlery.node.cli.main import main

    sys.exit(main())
