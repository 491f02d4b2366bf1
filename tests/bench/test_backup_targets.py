"""Which targets have a backup, and how its CPU time is counted."""

from types import SimpleNamespace

import pytest

from chandlery.bench.analysis.throughput.sweep import server_and_machine_cpu_use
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


def test_archiver_is_not_a_server_and_adds_to_the_load_of_the_first_database():
    roles = {"backup": "backup", "app1": "web", "db1": "database", "db2": "database"}

    def sample(seconds):
        rows = [
            {"name": name, "role": role, "cpu_seconds": seconds / 4}
            for name, role in roles.items()
        ]
        return {"components": rows, "at_ns": seconds * 10**9, "label": ""}

    raw = SimpleNamespace(
        component_samples=[sample(0), sample(1)],
        typed_metadata=SimpleNamespace(cores_by_server={}, server_cores=1.0),
    )
    servers, _ = server_and_machine_cpu_use(raw, 0, 10**9)
    cores = {server.name: server.cores for server in servers}
    assert cores == {"app1": 0.25, "db1": 0.5, "db2": 0.25}
