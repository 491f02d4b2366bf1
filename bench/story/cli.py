"""`chandlery story`: how a shop grows, told in a browser by shops that really run.

Exit codes: 0 it was told, to its end or until somebody closed it; 2 it was not
understood; 4 its folder cannot be written.
"""

import argparse
from pathlib import Path

from chandlery.bench.errors import BenchError, Exit, within

PORT_MAX = 65_535


def configure(parser: argparse.ArgumentParser) -> None:
    """Arguments of `chandlery story`."""
    parser.description = (
        "How a candle shop grows: a story in the browser, told by servers that run."
    )
    parser.add_argument(
        "--port", type=int, default=0, help="port of the story's page (any free one)"
    )
    parser.add_argument(
        "--host",
        default="",
        metavar="ADDRESS",
        help="let pupils buy from their own devices at this address of this machine "
        "(0.0.0.0 for all); the story's page, which kills components, stays local",
    )
    parser.add_argument(
        "--shop-port",
        type=int,
        default=0,
        metavar="PORT",
        help="port for the pupils' devices, with --host (any free one)",
    )
    parser.add_argument("--out", default="runs", help="folder for its files (runs)")
    parser.add_argument(
        "--record",
        type=Path,
        metavar="FILE",
        help="record the story as one web page that replays it without servers",
    )
    parser.set_defaults(run=run, extras="bench,central")


def run(arguments: argparse.Namespace) -> int:
    """Tell it until Ctrl-C, or until its page was closed."""
    within("--port", arguments.port, 0, PORT_MAX)
    within("--shop-port", arguments.shop_port, 0, PORT_MAX)
    if arguments.shop_port and not arguments.host:
        raise BenchError("--shop-port needs --host")
    from chandlery.bench.results.folder import folder_for
    from chandlery.bench.session import run_loop
    from chandlery.bench.story.server import tell

    folder = folder_for("story", None, Path(arguments.out))
    classroom = arguments.host, arguments.shop_port
    run_loop(tell(folder, arguments.port, arguments.record, *classroom))
    return Exit.OK
