"""Mutation testing: inject errors one at a time and check that the tests detect them.

    python -m tests.planted_errors PACKAGE [WORD ...]    # only names containing a WORD

`tests/PACKAGE/planted_errors.txt` lists each mutant below the tests that must catch it:

    [consensus and seeds]
    a forbidden height is signed
    - if height <= self._signing_banned_through_height:
    + if height < self._signing_banned_through_height:
          return (

The `-` lines are replaced by the `+` lines, and the other lines are context. The text
may be part of a line, in any module of the package and at any indentation, but it must
occur exactly once. If it does not, add a line of context or update the text.

The brackets name files or directories below `tests/PACKAGE`. `seeds` means simulated
networks. `hash seeds` runs each simulation twice and checks that its log does not
depend on string hashing. Each group joined by `and` must catch the mutant on its own.
Mutants are applied to a temporary copy, never to the checkout.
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

from chandlery.shop_contract.build import ARTIFACT_PATH, PACKAGE_DIR, compile_source

ROOT = Path(__file__).parents[1]
PACKAGES = ("node", "shop_contract")
SEEDS = 400
"""Number of seeds within which each mutant listed under `seeds` must be caught."""
TIMEOUT_S = 600
NOT_COPIED = shutil.ignore_patterns("rust", ".hypothesis")


@dataclass(frozen=True)
class PlantedError:
    """A mutant, which replaces the text `before` with `after` at one place in a
    package.
    """

    name: str
    package: str
    before: str
    after: str
    noticed_by: tuple[str, ...]

    def __str__(self) -> str:
        return self.name

    def planted(self) -> list[tuple[Path, str]]:
        """Return a mutated module for each occurrence of the text."""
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
    """Return the mutants listed for the package."""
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
    """Return the files and directories with these names below the package's tests."""
    tests = ROOT / "tests" / package
    return [
        path.relative_to(ROOT) for name in names.split() for path in tests.rglob(name)
    ]


@contextmanager
def copy_with(error: PlantedError) -> Iterator[Path]:
    """Yield a copy of the repository with the mutant applied. Unaffected parts are
    symlinked.

    Raises ValueError unless the mutant's text occurs exactly once.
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
            artifact = (
                copy / path.parent.parent / ARTIFACT_PATH.relative_to(PACKAGE_DIR)
            )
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
    """Return the test or seed that caught the mutant, or "" if none did."""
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
    # ERROR means that a fixture caught the mutant.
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
