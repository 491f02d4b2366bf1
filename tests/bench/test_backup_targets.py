"""The names and the scenario key that decide whether a target has a backup."""

import pytest

from chandlery.bench.errors import BenchError
from chandlery.bench.targets.spec import parse_target, spec_with_detection_timeout


@pytest.mark.parametrize(
    "name",
    [
        "single-nobackup",
        "single-nobackup@old",
        "replicated-nobackup-web-4-detect-5s",
        "replicated-web-4-nobackup",
        "validators-4-proven-nobackup",
    ],
)
def test_suffix_changes_nothing_but_the_backup(name):
    spec, plain = parse_target(name), parse_target(name.replace("-nobackup", ""))
    assert (spec.name, spec.has_backup, plain.has_backup) == (name, False, None)
    for field in ("topology", "web", "options", "detection_timeout_s"):
        assert getattr(spec, field) == getattr(plain, field)


def test_trial_with_its_own_detection_timeout_keeps_the_suffix():
    spec = spec_with_detection_timeout(parse_target("redundant-nobackup"), 5)
    assert spec.has_backup is False


@pytest.mark.parametrize(
    "name", ["single-nobackup-nobackup", "replicated-detect-5s-nobackup"]
)
def test_repeated_or_misplaced_suffix_is_refused(name):
    with pytest.raises(BenchError, match="comes once"):
        parse_target(name)
