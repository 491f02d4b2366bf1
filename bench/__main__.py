"""`python -m chandlery.bench` runs the benchmark commands on their own."""

import sys

from chandlery.bench.cli import configure
from chandlery.bench.errors import BenchError
from chandlery.common.commands import RedactingArgumentParser


def main() -> int:
    """Run one bench command and return its exit code."""
    parser = RedactingArgumentParser(prog="python -m chandlery.bench")
    configure(parser)
    arguments = parser.parse_args()
    if not hasattr(arguments, "run"):
        parser.print_help(sys.stderr)
        return 2
    try:
        return int(arguments.run(arguments))
    except BenchError as error:
        print(f"bench: {error}", file=sys.stderr)
        return int(error.exit_code)
    except KeyboardInterrupt:
        print("\nbench: stopped by Ctrl-C", file=sys.stderr)
        return 130


if __name__ == "__main__":
    raise SystemExit(main())
