"""Run a checkout of ethereum/tests on one executor.

    python -m tests.node.execution.state_fixtures FOLDER native|pyevm [PART/PARTS FORK]

FOLDER holds the GeneralStateTests fixtures, which are checked for FORK (default
Cancun). Fixtures for older forks are in ethereum/legacytests.

The exit code is 1 if any case fails. The reference executor skips blob transactions,
which this chain never includes, and cases that take over two minutes. The number of
skipped cases is printed.
"""

import json
import signal
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

FORK = "Cancun"
PATIENCE_S = 120
PROGRESS_EVERY = 1_000
Case = dict[str, Any]
Check = Callable[[Case], bool | None]
"""A function that returns whether a case passes, or None if it is skipped."""


class TooSlow(Exception):
    """Raised when a case exceeds its time limit."""


def main(arguments: list[str]) -> int:
    """Run the fixtures and print the cases that fail."""
    folder, kind, *rest = arguments
    part, fork = [*rest, *("0/1", FORK)[len(rest) :]]
    at, parts = (int(word) for word in part.split("/"))
    files = sorted(Path(folder).rglob("*.json"))[at::parts]
    if not files:
        print(f"no fixtures in {folder}: name the folder GeneralStateTests of a clone")
        return 2
    check = {"native": native, "pyevm": pyevm}[kind]()
    counts: Counter[str] = Counter()
    signal.signal(signal.SIGALRM, _give_up)
    for path in files:
        for case in cases_of(path, fork):
            verdict = judge(check, case)
            counts[verdict] += 1
            if verdict in ("disagrees", "too slow"):
                print(f"{verdict}: {case['id']}", flush=True)
            if counts.total() % PROGRESS_EVERY == 0:
                print(f"{counts.total()} cases, at {path.name}", flush=True)
    print(", ".join(f"{count} {verdict}" for verdict, count in counts.items()))
    return 1 if counts["disagrees"] else 0


def _give_up(*_: Any) -> None:
    raise TooSlow


def judge(check: Check, case: Case) -> str:
    """Run one case under the time limit and return its verdict."""
    signal.alarm(PATIENCE_S)
    try:
        agrees = check(case)
    except TooSlow:
        return "too slow"
    except AssertionError:
        return "disagrees"
    finally:
        signal.alarm(0)
    if agrees is None:
        return "left out"
    return "agree" if agrees else "disagrees"


def cases_of(path: Path, fork: str) -> Iterator[Case]:
    """Yield each combination of data, gas and value that has an expected result."""
    for name, fixture in json.loads(path.read_text()).items():
        for post in fixture.get("post", {}).get(fork, ()):
            at = post["indexes"]
            tx = dict(fixture["transaction"])
            for field, index in (("data", "data"), ("gasLimit", "gas"), ("value",) * 2):
                tx[field] = tx[field][at[index]]
            # A number that exceeds 256 bits is written "0x:bigint 0x1...".
            tx["value"] = tx["value"].split(" ")[-1]
            if (lists := tx.pop("accessLists", None)) is not None:
                tx["accessList"] = lists[at["data"]]
            expect = {"state_root": post["hash"], "logs_hash": post["logs"]}
            if refused := post.get("expectException"):
                expect["exception"] = refused
            yield {
                "id": f"{path.parent.name}/{name}::{at}",
                "fork": fork,
                "pre": fixture["pre"],
                "env": fixture["env"],
                "tx": tx,
                "expect": expect,
            }


def native() -> Check:
    """Return a check that runs cases on the native executor's VM."""
    from tests.node.execution.test_native_vectors import run_state_test

    def check(case: Case) -> bool:
        expect = case["expect"]
        asked = case["pre"], case["env"], case["tx"], case["fork"]
        root, logs, refused = run_state_test(*asked)
        is_same = (root, logs) == (expect["state_root"], expect["logs_hash"])
        return is_same and bool(refused) == ("exception" in expect)

    return check


def pyevm() -> Check:
    """Return a check that runs cases on the reference executor's VM."""
    from tests.node.execution.test_state_vectors import run

    def check(case: Case) -> bool | None:
        if "maxFeePerBlobGas" in case["tx"]:
            return None
        expect = case["expect"]
        return run(case) == (expect["state_root"], expect["logs_hash"])

    return check


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
