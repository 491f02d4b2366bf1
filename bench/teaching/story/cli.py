"""`chandlery story` shows in a browser how a shop grows, using real running shops.

The exit code is 0 when the story ends or is closed, 2 for a usage error, and 4 if its
folder cannot be written.
"""

import argparse
from pathlib import Path

from chandlery.bench.errors import BenchError, check_range
from chandlery.common.commands import ExitCode

PORT_MAX = 65_535


def configure(parser: argparse.ArgumentParser) -> None:
    """Define the arguments of `chandlery story`."""
    parser.description = (
        "Take a guided tour in the browser: how a shop grows, on real servers."
    )
    parser.add_argument(
        "--port",
        type=int,
        default=0,
        help="port of the story's page (default: any free port)",
    )
    parser.add_argument(
        "--host",
        default="",
        metavar="ADDRESS",
        help="let pupils buy from their own devices at this address of this machine, "
        "or 0.0.0.0 for all addresses; the story's page, which can kill components, "
        "stays local",
    )
    parser.add_argument(
        "--shop-port",
        type=int,
        default=0,
        metavar="PORT",
        help="with --host: port for the pupils' devices (default: any free port)",
    )
    parser.add_argument(
        "--out",
        default="runs",
        help="parent directory for the run's files (default: runs)",
    )
    parser.add_argument(
        "--record",
        type=Path,
        metavar="FILE",
        help="record the story as one web page that replays it without servers",
    )
    parser.set_defaults(run=run, extras="bench,central")


def run(arguments: argparse.Namespace) -> int:
    """Serve the story until Ctrl-C, or until its page is closed."""
    check_range("--port", arguments.port, 0, PORT_MAX)
    check_range("--shop-port", arguments.shop_port, 0, PORT_MAX)
    if arguments.shop_port and not arguments.host:
        raise BenchError("--shop-port needs --host")
    from chandlery.bench.results.folder import open_or_create_results_folder
    from chandlery.bench.running.session import run_event_loop
    from chandlery.bench.targets.programs import check_platform
    from chandlery.bench.targets.spec import parse_target
    from chandlery.bench.teaching.story.server import run_story

    check_platform([parse_target("single")], "open the recorded tour, docs/story.html")
    folder = open_or_create_results_folder("story", None, Path(arguments.out))
    classroom = arguments.host, arguments.shop_port
    run_event_loop(run_story(folder, arguments.port, arguments.record, *classroom))
    return ExitCode.OK
