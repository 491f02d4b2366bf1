"""Mutation tests: each mutant still matches the source, and some test catches it.

Mutants match source text, which any refactoring may change, so only `make test-long`
checks them.
"""

import pytest

from tests.planted_errors import (
    PACKAGES,
    PlantedError,
    find_tests,
    notice,
    planted_errors,
)

pytestmark = pytest.mark.long

ALL = [error for package in PACKAGES for error in planted_errors(package)]
OUTDATED = "write into tests/*/planted_errors.txt what the code says now"


def test_each_mutant_pattern_matches_the_source_exactly_once() -> None:
    planted = {f"{error.package}: {error}": error.planted() for error in ALL}
    assert {name: len(p) for name, p in planted.items() if len(p) != 1} == {}, OUTDATED
    assert len({modules[0] for modules in planted.values()}) == len(ALL), "said twice"


def test_tests_named_by_each_mutant_exist() -> None:
    named = {(error.package, who) for error in ALL for who in error.noticed_by}
    for package, names in sorted(named):
        if "seeds" not in names:
            assert len(find_tests(package, names)) == len(names.split()), names


@pytest.mark.parametrize("name", ["body not durable", "safety log not synced"])
def test_smoke_test_mutants_are_caught_by_a_single_simulation_seed(name: str) -> None:
    assert notice(next(e for e in ALL if e.name == name), "seeds", seeds=1)


@pytest.mark.timeout(1_200)
@pytest.mark.parametrize("error", ALL, ids=str)
def test_each_mutant_is_caught_by_its_listed_tests(error: PlantedError) -> None:
    for noticed_by in error.noticed_by:
        assert notice(error, noticed_by), noticed_by
