"""Errors planted into the code, one at a time: would the tests notice?

    python -m tests.planted_errors PACKAGE [WORD ...]    # those whose names hold a word

`tests/PACKAGE/planted_errors.txt` lists them, each below what must notice it:

    [consensus and seeds]
    a forbidden height is signed
      def permits(self, height: int) -> bool:
    -     if height <= self._sign_above:
    +     if height < self._sign_above:

The text of the lines with `-` becomes that of the lines with `+`; other lines only
tell the place. It is found in whatever module of the package and at whatever
indentation it stands, may be a part of a line, and must occur exactly once in the
package: when it does not, add the line above it, or write down what the code says now.

In brackets stand files or folders below `tests/PACKAGE`, found by their names. `seeds`
are whole simulated networks; `hash seeds` two runs of each, whose logs must not depend
on how strings are hashed. What `and` joins must notice alone. The shared tree is never
touched: each error goes into a copy in a temporary folder.
"""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

from chandlery.shop_contract.build import ARTIFACT, HERE, compile_source

ROOT = Path(__file__).parents[1]
PACKAGES = ("node", "shop_contract")
SEEDS = 400
"""Within so many seeds each error below `seeds` is noticed."""
TIMEOUT_S = 600
NOT_COPIED = shutil.ignore_patterns("rust", ".hypothesis")


@dataclass(frozen=True)
class PlantedError:
    """In one place of the package the text `before` becomes `after`."""

    name: str
    package: str
    before: str
    after: str
    noticed_by: tuple[str, ...]

    def __str__(self) -> str:
        return self.name

    def planted(self) -> list[tuple[Path, str]]:
        """The module with the error in it; as often as the text occurs."""
        return [
            (path, broken)
            for path, source in _sources(self.package)
            for broken in self._break(source)
        ]

    def _break(self, source: str) -> Iterator[str]:
        first_line = self.before.partition("\n")[0]
        for match in re.finditer(re.escape(first_line), source):
            start = match.start()
            line = source[source.rfind("\n", 0, start) + 1 :]
            margin = "\n" + " " * (len(line) - len(line.lstrip(" ")))
            before = self.before.replace("\n", margin)
            if source.startswith(before, start):
                after = self.after.replace("\n", margin)
                yield source[:start] + after + source[start + len(before) :]


@cache
def _sources(package: str) -> list[tuple[Path, str]]:
    paths = [p for kind in ("py", "vy") for p in (ROOT / package).rglob(f"*.{kind}")]
    return [(p.relative_to(ROOT), p.read_text()) for p in sorted(paths)]


def planted_errors(package: str) -> list[PlantedError]:
    """The package's list."""
    text = (ROOT / "tests" / package / "planted_errors.txt").read_text()
    noticed_by: tuple[str, ...] = ()
    entries: list[tuple[str, tuple[str, ...], list[str]]] = []
    for line in filter(None, text.splitlines()):
        if line.startswith("["):
            noticed_by = tuple(line.strip("[]").split(" and "))
        elif line[:2] in ("- ", "+ ", "  "):
            entries[-1][2].append(line)
        else:
            entries.append((line, noticed_by, []))
    return [
        PlantedError(
            name,
            package,
            before="\n".join(line[2:] for line in lines if line[0] != "+"),
            after="\n".join(line[2:] for line in lines if line[0] != "-"),
            noticed_by=noticed_by,
        )
        for name, noticed_by, lines in entries
    ]


def find_tests(package: str, names: str) -> list[Path]:
    """The files and folders of these names below the package's tests."""
    tests = ROOT / "tests" / package
    return [
        path.relative_to(ROOT) for name in names.split() for path in tests.rglob(name)
    ]


@contextmanager
def copy_with(error: PlantedError) -> Iterator[Path]:
    """A copy of the repository with the error in it; what is not needed is linked.

    Raises ValueError when the error's text does not occur exactly once.
    """
    if len(places := error.planted()) != 1:
        raise ValueError(f"{error.name}: its text occurs {len(places)} times")
    [(path, source)] = places
    with tempfile.TemporaryDirectory(prefix="planted-") as folder:
        copy = Path(folder)
        for part in ROOT.glob("[!.]*"):
            if part.name in (error.package, "tests", "src"):
                shutil.copytree(
                    part, copy / part.name, symlinks=True, ignore=NOT_COPIED
                )
            else:
                (copy / part.name).symlink_to(part)
        (copy / path).write_text(source)
        if path.suffix == ".vy":
            artifact = copy / path.parent.parent / ARTIFACT.relative_to(HERE)
            artifact.write_text(json.dumps(compile_source(source, for_older=False)))
        yield copy


def _run(
    copy: Path, *words: str, hash_seed: str = "1"
) -> subprocess.CompletedProcess[str]:
    """Run a module of the copy, which imports the copy's packages."""
    environment = {
        **os.environ,
        "PYTHONPATH": str(copy / "src"),
        "PYTHONHASHSEED": hash_seed,
        "SHOP_SHRINK": "0",
    }
    return subprocess.run(
        [sys.executable, "-m", *words],
        cwd=copy,
        env=environment,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )


def notice(error: PlantedError, noticed_by: str, seeds: int = SEEDS) -> str:
    """What noticed the error; empty when nothing did."""
    with copy_with(error) as copy:
        if noticed_by == "seeds":
            return _failing_seed(copy, seeds)
        if noticed_by == "hash seeds":
            return _differing_seed(copy, seeds // 4)
        return _failing_test(copy, find_tests(error.package, noticed_by))


def _failing_test(copy: Path, tests: list[Path]) -> str:
    options = ["-x", "-q", "-p", "no:cacheprovider", "--no-header", "--tb=line"]
    try:
        done = _run(copy, "pytest", *options, *map(str, tests))
    except subprocess.TimeoutExpired:
        return "the tests hang"
    if done.returncode not in (0, 1):
        raise RuntimeError(f"the tests did not run: {done.stdout}{done.stderr}")
    # ERROR: a test's fixture has noticed it.
    failed = re.search(r"(?m)^(?:FAILED|ERROR) (\S+::.*?)(?: - |$)", done.stdout)
    return failed[1] if failed else ""


def _failing_seed(copy: Path, seeds: int) -> str:
    for outcome in _simulate(copy, seeds, "1", "--until-failure"):
        if not outcome["clean"]:
            return f"seed {outcome['seed']}: {outcome['findings'][0]}"
    return ""


def _differing_seed(copy: Path, seeds: int) -> str:
    runs = [_simulate(copy, seeds, hash_seed) for hash_seed in ("1", "2")]
    for one, other in zip(*runs, strict=True):
        if one["log_digest"] != other["log_digest"]:
            return f"seed {one['seed']}: event logs differ"
    return ""


def _simulate(
    copy: Path, seeds: int, hash_seed: str, *more: str
) -> list[dict[str, Any]]:
    words = ["simulate", "--seed", "1", "--count", str(seeds), "--json", *more]
    done = _run(copy, "chandlery", *words, hash_seed=hash_seed)
    if done.returncode not in (0, 1):
        raise RuntimeError(done.stderr)
    outcomes: list[dict[str, Any]] = json.loads(done.stdout)
    return outcomes


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.planted_errors")
    parser.add_argument("package", choices=PACKAGES)
    parser.add_argument("word", nargs="*", help="only those whose names hold one")
    parser.add_argument("--by", help="instead of what the list names")
    arguments = parser.parse_args()
    survivors = 0
    for error in planted_errors(arguments.package):
        if arguments.word and not any(word in error.name for word in arguments.word):
            continue
        for noticed_by in [arguments.by] if arguments.by else error.noticed_by:
            found = notice(error, noticed_by)
            survivors += not found
            verdict = f"caught    {error}: {found}" if found else f"SURVIVES  {error}"
            print(verdict, flush=True)
    print(f"{survivors} survive")
    return 1 if survivors else 0


if __name__ == "__main__":
    sys.exit(main())
