"""Real measurements that do not change when new results are published.

The archive holds the data of docs/results at the release 70e6cac. A test that needs a
particular outcome, such as a failover that did not finish, reads it from here.
"""

import atexit
import shutil
import tempfile
from functools import cache
from pathlib import Path

from chandlery.bench.analysis.published import read_run
from chandlery.bench.results.folder import RunFolder

ARCHIVE = Path(__file__).with_name("report") / "released_results_v5.zip"
RELEASED_SCENARIO_NAMES = ("standard", "recovery", "scaling", "world")


@cache
def _unpacked_archive():
    folder = Path(tempfile.mkdtemp(prefix="released-results-"))
    atexit.register(shutil.rmtree, folder)
    shutil.unpack_archive(ARCHIVE, folder)
    return folder


def released_run(scenario):
    """Return the archived run of a scenario."""
    return read_run(RunFolder.open(_unpacked_archive() / scenario))
