"""Regenerates every page under docs/results from the data files in its directory.

    python -m tools.republish

Run it after changing the text of reports, and review the diff: the published pages are
the golden test of the reports' wording. The measured data is never changed.
"""

from pathlib import Path

from chandlery.bench.analysis.run import read_run
from chandlery.bench.report.page import publish
from chandlery.bench.results.folder import MANIFEST, RunFolder

RESULTS = Path(__file__).parents[1] / "docs" / "results"


def published_folders() -> list[Path]:
    """Return the folder of each published run."""
    return sorted(manifest.parent for manifest in RESULTS.rglob(MANIFEST))


def main() -> None:
    """Regenerate the pages and print their paths."""
    for folder in published_folders():
        print(publish(read_run(RunFolder.open(folder)), folder))


if __name__ == "__main__":
    main()
